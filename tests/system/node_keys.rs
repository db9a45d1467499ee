//! Tests attacks that use node keys: the keys of a removed node, stolen keys, and agent keys.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use conduct_tests::{Addresses, Cluster, Node, eventually, holds, run};

/// Maximum time until a removed node is disconnected.
const REVOCATION_MAX: Duration = Duration::from_secs(5);

fn copy_keys(from: &Node, to: &Path) {
    fs::create_dir(to).unwrap();
    run(Command::new("cp").arg("-a").arg(from.dir().join("keys")).arg(to)).ok();
}

fn seeds(node: &Node) -> [String; 1] {
    [format!("conduct.seeds=[\"{}:9004\"]", node.ip())]
}

#[track_caller]
fn wait_until_rejected(node: &mut Node, reason: &str) {
    assert_eq!(node.wait_exit(), 78, "{}", node.log());
    assert!(node.log().contains(reason), "{}", node.log());
}

#[track_caller]
fn wait_for_member_count(node: &Node, count: usize) {
    eventually("only the remaining nodes are listed", || {
        let members = node.json("/v2/members")?;
        let voters = node.json("/v2/voters")?;
        let lists = [&members["members"], &voters["voters"], &node.json("/v2/agents")?];
        holds(lists.iter().all(|list| list.as_array().unwrap().len() == count), lists)
    });
}

#[test]
fn a_removed_node_is_disconnected_and_cannot_return_with_its_old_certificate() {
    const REMOVED: &str = "an administrator removed it";
    let mut cluster = Cluster::start(5);
    let remove = |cluster: &Cluster, node: usize| {
        cluster[0].conduct(&["node", "remove", &cluster[node].ip().to_string()])
    };
    run(&mut remove(&cluster, 0)).failed(5, "cannot remove itself");
    run(&mut remove(&cluster, 3)).failed(5, "is not down");

    // The command returns only after the voter set has changed, which takes longer.
    let mut removal = remove(&cluster, 3);
    let started_at = Instant::now();
    let removal = std::thread::spawn(move || run(removal.arg("--yes")));
    wait_until_rejected(&mut cluster[3], REMOVED);
    println!("disconnected after {:?}", started_at.elapsed());
    assert!(started_at.elapsed() < REVOCATION_MAX, "after {:?}", started_at.elapsed());
    removal.join().unwrap().ok();
    (0..3).for_each(|node| wait_for_member_count(&cluster[node], 4));

    // Removing a dead node needs no confirmation.
    cluster[2].signal("STOP");
    eventually("the node is down", || {
        let member = cluster[0].json(&format!("/v2/members/{}", cluster[2].ip()))?;
        holds(member["status"] == "Down", member)
    });
    cluster[2].kill();
    run(&mut remove(&cluster, 2)).ok();
    (0..2).for_each(|node| wait_for_member_count(&cluster[node], 3));

    cluster[1].stop();
    cluster.start_node(1);
    let addresses = Addresses::reserve();
    let stolen = cluster.dir().join("stolen");
    copy_keys(&cluster[3], &stolen);
    let mut thief = Node::new(addresses.ip(1), &stolen, &[]);
    thief.start(&seeds(&cluster[1]));
    wait_until_rejected(&mut thief, REMOVED);
    cluster.start_node(2);
    wait_until_rejected(&mut cluster[2], REMOVED);
    (0..2).for_each(|node| wait_for_member_count(&cluster[node], 3));
}

#[test]
fn agent_certificate_covers_only_its_own_names() {
    let cluster = Cluster::with(1, &["conduct.control.anonymous=off"]);
    let addresses = Addresses::reserve();
    let settings =
        ["conduct.node-type=agent", "conduct.control.names=[agent.example]"].map(String::from);
    let mut agent = Node::new(addresses.ip(1), &cluster.dir().join("agent"), &settings);
    cluster.join(&agent).ok();
    let local = Node::new(addresses.ip(3), &cluster.dir().join("local"), &settings);
    local.init(Some(cluster[0].dir()));
    for node in [&agent, &local] {
        assert!(!node.dir().join("keys/ca.key").exists());
        run(node.conductd(&["run"]).arg("-Dconduct.node-type=both"))
            .failed(78, "joined as an agent");
    }

    let mut core = Node::new(addresses.ip(4), &cluster.dir().join("core"), &[]);
    core.init(Some(cluster[0].dir()));
    core.start(&["conduct.node-type=agent".to_owned()]);
    wait_until_rejected(&mut core, "joined as a core node");

    let ca = cluster.dir().join("ca.pem");
    fs::write(&ca, cluster[0].get("/v2/ca").unwrap().body).unwrap();
    let own = agent.ip().to_string();
    let other = addresses.ip(2).to_string();
    let curl = |name: &str, ip: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-fsS", "--noproxy", "*", "--connect-to", &format!("::{ip}:"), "--cacert"]);
        curl.arg(&ca);
        run(curl.arg(format!("https://{name}:9005/readyz")))
    };
    let members_at = |ip: &str| run(&mut cluster[0].conduct(&["members", "--host", ip]));

    agent.start(&[]);
    eventually("the agent is ready", || agent.ready());
    for name in [&own, "agent.example", "localhost"] {
        curl(name, &own).ok();
    }
    members_at(&own).failed(6, "this node is an agent and cannot be trusted with a token");

    // The agent spoofs another machine's address. Clients must not send it their tokens.
    agent.stop();
    agent.start(&[format!("conduct.control.ip={other}")]);
    eventually("the agent is ready", || {
        let output = curl("agent.example", &other);
        holds(output.code == 0, output)
    });
    curl(&other, &other).failed(60, "certificate");
    members_at(&other).failed(6, "certificate");
}
