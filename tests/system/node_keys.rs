//! Attacks with the keys of nodes: those of a removed node, copied ones, and those of an agent.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use conduct_tests::{Addresses, Cluster, Node, eventually, holds, run};

/// The connections of a removed node end within this time.
const REVOCATION_MAX: Duration = Duration::from_secs(5);

fn copy_keys(from: &Node, to: &Path) {
    fs::create_dir(to).unwrap();
    run(Command::new("cp").arg("-a").arg(from.folder().join("keys")).arg(to)).ok();
}

fn seeds(node: &Node) -> [String; 1] {
    [format!("conduct.seeds=[\"{}:9004\"]", node.ip())]
}

#[track_caller]
fn wait_refused(node: &mut Node, reason: &str) {
    assert_eq!(node.wait_exit(), 78, "{}", node.log());
    assert!(node.log().contains(reason), "{}", node.log());
}

#[track_caller]
fn wait_listed(node: &Node, count: usize) {
    eventually("only the remaining nodes are listed", || {
        let (members, voters) = (node.json("/v2/members")?, node.json("/v2/voters")?);
        let lists = [&members["members"], &voters["voters"], &node.json("/v2/agents")?];
        holds(lists.iter().all(|list| list.as_array().unwrap().len() == count), lists)
    });
}

#[test]
fn a_removed_node_is_disconnected_and_cannot_return_with_its_old_certificate() {
    const REMOVED: &str = "an administrator has removed it";
    // Three of five are a quorum, also while the first removal still changes the voters.
    let mut cluster = Cluster::start(5);
    let remove = |cluster: &Cluster, node: usize, options: &[&str]| {
        run(cluster[0].conduct(&["node", "remove", &cluster[node].ip().to_string()]).args(options))
    };
    remove(&cluster, 0, &[]).failed(5, "cannot remove itself");
    remove(&cluster, 3, &[]).failed(5, "is not down");
    let begun = Instant::now();
    remove(&cluster, 3, &["--yes"]).ok();
    wait_refused(&mut cluster[3], REMOVED);
    println!("disconnected after {:?}", begun.elapsed());
    assert!(begun.elapsed() < REVOCATION_MAX, "after {:?}", begun.elapsed());
    (0..3).for_each(|node| wait_listed(&cluster[node], 4));

    // A dead node needs no confirmation.
    cluster[2].signal("STOP");
    eventually("the node is down", || {
        let member = cluster[0].json(&format!("/v2/members/{}", cluster[2].ip()))?;
        holds(member["status"] == "Down", member)
    });
    cluster[2].kill();
    remove(&cluster, 2, &[]).ok();
    (0..2).for_each(|node| wait_listed(&cluster[node], 3));

    cluster[1].stop();
    cluster.start_node(1);
    let (addresses, stolen) = (Addresses::reserve(), cluster.folder().join("stolen"));
    copy_keys(&cluster[3], &stolen);
    let mut thief = Node::new(addresses.ip(1), &stolen, &[]);
    thief.start(&seeds(&cluster[1]));
    wait_refused(&mut thief, REMOVED);
    cluster.start_node(2);
    wait_refused(&mut cluster[2], REMOVED);
    (0..2).for_each(|node| wait_listed(&cluster[node], 3));
}

#[test]
fn an_agent_has_a_certificate_for_its_own_names_and_cannot_pose_as_another_node() {
    let cluster = Cluster::with(1, &["conduct.control.anonymous=off"]);
    let addresses = Addresses::reserve();
    let settings =
        ["conduct.duty=agent", "conduct.control.names=[agent.example]"].map(String::from);
    let mut agent = Node::new(addresses.ip(1), &cluster.folder().join("agent"), &settings);
    cluster.join(&agent).ok();
    let local = Node::new(addresses.ip(3), &cluster.folder().join("local"), &settings);
    local.init(Some(cluster[0].folder()));
    for node in [&agent, &local] {
        assert!(!node.folder().join("keys/authority.key").exists());
        run(node.conductd(&["run"]).arg("-Dconduct.duty=both")).failed(78, "joined as an agent");
    }

    let mut core = Node::new(addresses.ip(4), &cluster.folder().join("core"), &[]);
    core.init(Some(cluster[0].folder()));
    core.start(&["conduct.duty=agent".to_owned()]);
    wait_refused(&mut core, "joined as a core node");

    let authority = cluster.folder().join("ca.pem");
    fs::write(&authority, cluster[0].get("/v2/authority").unwrap().body).unwrap();
    let (own, other) = (agent.ip().to_string(), addresses.ip(2).to_string());
    let curl = |name: &str, ip: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-fsS", "--noproxy", "*", "--connect-to", &format!("::{ip}:"), "--cacert"]);
        curl.arg(&authority);
        run(curl.arg(format!("https://{name}:9005/readyz")))
    };
    let members_at = |ip: &str| run(&mut cluster[0].conduct(&["members", "--host", ip]));
    agent.start(&[]);
    eventually("the agent is ready", || agent.ready());
    for name in [&own, "agent.example", "localhost"] {
        curl(name, &own).ok();
    }
    members_at(&own).failed(6, "this node is an agent, and gets no token");

    // The agent takes the address of another machine. Clients do not send it their tokens.
    agent.stop();
    agent.start(&[format!("conduct.control.ip={other}")]);
    eventually("the agent is ready", || {
        let ran = curl("agent.example", &other);
        holds(ran.code == 0, ran)
    });
    curl(&other, &other).failed(60, "certificate");
    members_at(&other).failed(6, "certificate");
}
