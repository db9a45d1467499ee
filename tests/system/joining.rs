//! Nodes that join with tokens, and the renewal of their certificates.

use std::fs;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use conduct_model::Digest;
use conduct_tests::{Addresses, Bundle, Cluster, Node, Ran, eventually, holds, run};
use serde_json::Value;

/// Time limit for a refusal.
const REFUSAL_MAX: Duration = Duration::from_secs(2);
const WITH_LOGIN: &str = "conduct.control.anonymous=off";
const AGENT: &str = "conduct.duty=agent";

fn create_token(node: &Node, options: &[&str]) -> String {
    run(node.conductd(&["token", "--quiet"]).args(options)).ok().trim().to_owned()
}

fn new_node(cluster: &Cluster, ip: Ipv4Addr, settings: &[&str]) -> Node {
    let settings: Vec<String> = settings.iter().map(|it| (*it).to_owned()).collect();
    let mut node = Node::new(ip, &cluster.folder().join(ip.to_string()), &settings);
    cluster[0].login().into_iter().for_each(|login| node.log_in(login));
    node
}

fn join_command(node: &Node, through: &Node, token: &str) -> Command {
    let mut command = node.conductd(&["join", &through.ip().to_string()]);
    command.env("CONDUCT_JOIN_TOKEN", token);
    command
}

fn join(node: &Node, through: &Node, token: &str) -> Ran {
    run(&mut join_command(node, through, token))
}

/// The host names and addresses in the certificate of a node.
fn names(node: &Node) -> Vec<String> {
    let mut openssl = Command::new("openssl");
    openssl.args(["x509", "-noout", "-ext", "subjectAltName", "-in"]);
    let shown = run(openssl.arg(node.folder().join("keys/node.pem")));
    let names = shown.ok().lines().last().expect("a line").split(',');
    names.filter_map(|it| Some(it.split_once(':')?.1.to_owned())).collect()
}

#[test]
fn a_token_works_at_any_core_node_until_it_is_used_up_or_revoked() {
    let (cluster, addresses) = (Cluster::with(3, &[WITH_LOGIN]), Addresses::reserve());
    let node = |number| new_node(&cluster, addresses.ip(number), &[]);
    let list = || {
        let listed = run(&mut cluster[1].conduct(&["node", "token", "list", "--output", "json"]));
        serde_json::from_str::<Vec<Value>>(listed.ok()).unwrap()
    };
    let token = create_token(&cluster[0], &["--nodes", "2"]);
    join(&node(1), &cluster[1], &token).ok();
    assert_eq!(list()[0]["nodesLeft"], 1);

    // Three machines want the last place, each at another node.
    let rivals = [2, 3, 4].map(node);
    let started = rivals.iter().zip(cluster.nodes()).map(|(rival, through)| {
        let mut command = join_command(rival, through, &token);
        command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    });
    let started: Vec<_> = started.collect();
    let admitted = started.into_iter().filter_map(|mut it| it.wait().ok()?.success().then_some(()));
    match admitted.count() {
        0 => _ = join(&rivals[0], &cluster[0], &token).ok(),
        count => assert_eq!(count, 1),
    }
    let (late, started_at) = (node(5), Instant::now());
    join(&late, &cluster[2], &token).failed(78, "was used already");
    assert!(started_at.elapsed() < REFUSAL_MAX, "refused after {:?}", started_at.elapsed());

    let token = create_token(&cluster[0], &[]);
    let [listed] = &list()[..] else { panic!("{:?}", list()) };
    run(&mut cluster[1].conduct(&["node", "token", "remove", listed["id"].as_str().unwrap()])).ok();
    assert!(list().is_empty());
    for _ in 0..4 {
        join(&late, &cluster[2], &token).failed(78, "was revoked");
    }
    join(&late, &cluster[2], &token).failed(78, "too many tries");
    let foreign = create_token(&Cluster::start(1)[0], &[]);
    join(&late, &cluster[0], &foreign).failed(78, "belongs to another cluster");
}

#[test]
fn an_access_token_and_a_token_for_agents_yield_no_keys_and_no_names_of_other_nodes() {
    let cluster = Cluster::with(1, &[WITH_LOGIN, "conduct.certificates.life=3s"]);
    let (core, addresses) = (&cluster[0], Addresses::reserve());
    let create = |options: &str| {
        run(core.conduct(&["node", "token", "create", "-q"]).args(options.split(' ')))
    };
    create("--duty core").failed(5, "an access token cannot admit one");
    create("--duty agent --name core.conduct").failed(2, "is no name for an agent");
    create("--duty agent --name CORE.CONDUCT").failed(2, "is no name for an agent");
    let token = create("--duty agent --name agent.example").ok().trim().to_owned();

    let greedy = new_node(&cluster, addresses.ip(1), &[]);
    join(&greedy, core, &token).failed(78, "conduct.duty must be agent");
    let body = token["conduct-join-".len()..][.."agent-".len() + 128].replace("agent", "core");
    let forged = format!("conduct-join-{body}{}", Digest::of(body.as_bytes()).short());
    join(&greedy, core, &forged)
        .failed(78, "the cluster refused: the join token is only for agents");
    let beside = new_node(&cluster, core.ip(), &[AGENT]);
    join(&beside, core, &token).failed(78, "is the address of another node");

    let wanted = format!(
        "conduct.control.names=[agent.example, CORE.conduct, other.example, \"{}\"]",
        core.ip()
    );
    let mut agent = new_node(&cluster, addresses.ip(2), &[AGENT, &wanted]);
    let joined = join(&agent, core, &token);
    assert!(joined.stderr.contains("clients refuse this agent as"), "{joined:?}");
    let allowed = ["node.conduct", &agent.ip().to_string(), "localhost", "agent.example"];
    assert_eq!(names(&agent), allowed);
    let first = fs::read(agent.folder().join("keys/node.pem")).unwrap();
    agent.start(&[]);
    eventually("the certificate is renewed", || {
        holds(fs::read(agent.folder().join("keys/node.pem")).unwrap() != first, "the first one")
    });
    assert_eq!(names(&agent), allowed);
    assert!(!agent.folder().join("keys/authority.key").exists());
    run(&mut agent.conductd(&["token"])).failed(78, "an agent makes no join tokens");
}

/// The time when a node's certificate expires, since 1970.
fn expiry(node: &Node) -> Result<Duration, String> {
    let metrics = node.get("/metrics")?.text();
    let mut lines = metrics.lines();
    let found = lines.find_map(|line| line.strip_prefix("conduct_certificate_end_seconds "));
    match found.and_then(|it| it.parse().ok()) {
        None | Some(0) => Err(metrics),
        Some(seconds) => Ok(Duration::from_secs(seconds)),
    }
}

/// What `conductd doctor` reports about a node's certificate: `ok`, `warning` or `error`.
fn certificate_state(node: &Node) -> String {
    let ran = run(&mut node.conductd(&["doctor", "--output", "json"]));
    let findings: Value = serde_json::from_str(&ran.stdout).expect("JSON");
    let mut all = findings.as_array().expect("a list").iter();
    let validity = all.find(|it| it["subject"] == "validity").expect("a check of the validity");
    validity["severity"].as_str().expect("a text").to_owned()
}

#[test]
fn certificates_are_renewed_before_they_expire_without_interruption() {
    // Long enough for a busy machine, which renews in the last third.
    let mut cluster = Cluster::with(2, &["conduct.certificates.life=15s"]);
    let guest = cluster.add_by_token();
    cluster.start_node(guest);
    cluster.settle();
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));
    cluster.run(0, &id, 3);
    let before = cluster[0].instances(&id).unwrap();

    let first = cluster.nodes().iter().map(|node| expiry(node).unwrap()).max().unwrap();
    eventually("the first certificates have expired and all nodes have new ones", || {
        let expiries: Result<Vec<Duration>, String> = cluster.nodes().iter().map(expiry).collect();
        let (expiries, now) = (expiries?, SystemTime::now().duration_since(UNIX_EPOCH).unwrap());
        let are_new = expiries.iter().all(|it| *it > first && *it > now);
        holds(now > first && are_new, format!("{expiries:?} at {now:?}, first {first:?}"))
    });
    for node in cluster.nodes() {
        let log = node.log();
        assert!(!log.contains("unreachable"), "{log}");
    }
    assert_eq!(cluster[0].instances(&id).unwrap(), before);

    cluster[guest].stop();
    cluster.start_node(guest);
    cluster.settle();
    cluster.wait_running(guest, &id, 3);
}

#[test]
fn a_cluster_outlives_its_first_node_and_all_certificates() {
    const LIFE: &str = "conduct.certificates.life=4s";
    let mut cluster = Cluster::with(1, &[WITH_LOGIN, LIFE]);
    let [second, third] = [(); 2].map(|()| cluster.add_by_token());
    [second, third].into_iter().for_each(|node| cluster.start_node(node));
    cluster.settle();
    let agent = cluster.add_agent();
    cluster.start_node(agent);
    eventually("the agent is ready", || cluster[agent].ready());
    let token = create_token(&cluster[0], &[]);
    cluster[0].kill();
    fs::remove_dir_all(cluster[0].folder()).unwrap();

    for _ in 0..2 {
        let ends = [second, third, agent].map(|node| expiry(&cluster[node]).unwrap());
        eventually("all have certificates from after the end of their last ones", || {
            let later =
                [second, third, agent].map(|node| expiry(&cluster[node]).unwrap_or_default());
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
            holds(ends.iter().all(|end| *end < now) && later.iter().all(|end| *end > now), later)
        });
    }
    // The token names the lost node first.
    let addresses = Addresses::reserve();
    let mut fourth = new_node(&cluster, addresses.ip(1), &[WITH_LOGIN, LIFE]);
    run(&mut fourth.conductd(&["join", &token])).ok();
    fourth.start(&[]);
    eventually("the new node is ready", || fourth.ready());

    // All are off until their certificates have expired.
    fourth.kill();
    [second, third, agent].into_iter().for_each(|node| cluster[node].kill());
    for node in [&cluster[second], &cluster[third], &cluster[agent], &fourth] {
        eventually("its certificate has expired", || {
            let state = certificate_state(node);
            holds(state == "error", &state)
        });
    }
    [agent, second, third].into_iter().for_each(|node| cluster[node].start(&[]));
    fourth.start(&[]);
    for node in [&cluster[second], &cluster[third], &cluster[agent], &fourth] {
        eventually("the node is ready", || node.ready());
    }
    let login = cluster.folder().join("login");
    fs::write(&login, fourth.login().unwrap()).unwrap();
    eventually("the first login works at the new node", || {
        let mut log_in = fourth.conduct(&["login", &fourth.ip().to_string()]);
        let ran = log_in.stdin(fs::File::open(&login).unwrap()).output().unwrap();
        holds(ran.status.success(), ran)
    });
    create_token(&fourth, &[]);
}
