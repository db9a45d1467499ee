//! Tests of `conduct node reboot`, with simulated machines.

use std::fs;
use std::thread::{self, JoinHandle};

use conduct_tests::audit::wait_entry;
use conduct_tests::client::conduct;
use conduct_tests::{CommandOutput, Node, eventually, holds, run};

use crate::harness::Cluster;
use crate::harness::machine::{BOOT_ID_FILE, REBOOTING_FILE};

fn set_boot_id(node: &Node, id: &str) {
    fs::write(node.dir().join(BOOT_ID_FILE), id).unwrap();
}

fn start(nodes: u8, instances: usize) -> (Cluster, String) {
    let (cluster, id) = Cluster::running(nodes, instances);
    cluster.nodes().iter().for_each(|node| set_boot_id(node, "first"));
    (cluster, id)
}

fn spawn_reboot(through: &Node, target: &str) -> JoinHandle<CommandOutput> {
    let mut command = through.conduct(&["node", "reboot", target, "--yes"]);
    thread::spawn(move || run(&mut command))
}

fn rebooting(cluster: &Cluster) -> Vec<usize> {
    let numbers = 0..cluster.nodes().len();
    numbers.filter(|number| cluster[*number].dir().join(REBOOTING_FILE).exists()).collect()
}

fn wait_for_shutdown(cluster: &Cluster, number: usize) {
    eventually("a machine reboots", || holds(!rebooting(cluster).is_empty(), "none does"));
    assert_eq!(rebooting(cluster), [number]);
}

fn boot(cluster: &mut Cluster, number: usize) {
    cluster[number].kill_all();
    fs::remove_file(cluster[number].dir().join(REBOOTING_FILE)).unwrap();
    set_boot_id(&cluster[number], "second");
    cluster.start_node(number);
}

fn wait_for_drained_nodes(cluster: &Cluster, count: usize) {
    eventually("the expected number of nodes is drained", || {
        let response = cluster[0].json("/v2/members")?;
        let members = response["members"].as_array().unwrap().iter();
        holds(members.filter(|member| member["draining"] == true).count() == count, &response)
    });
}

#[test]
fn nodes_reboot_one_at_a_time_when_empty_and_the_local_machine_is_last() {
    let (mut cluster, id) = start(3, 1);
    let local = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    set_boot_id(&cluster[1], local.trim());
    conduct(&cluster[0], &format!("node drain {}", cluster[2].ip())).ok();

    let command = spawn_reboot(&cluster[0], "--all");
    for number in [0, 2, 1] {
        wait_for_shutdown(&cluster, number);
        let host = cluster[number].ip().to_string();
        let instances = cluster[0].instances(&id).unwrap();
        assert!(matches!(&instances[..], [only] if only.is_ready && only.host != host));

        let other = &cluster[(number + 1) % 3];
        conduct(other, &format!("node reboot {} --yes", other.ip()))
            .failed(5, &format!("{host} is being rebooted"));
        conduct(other, &format!("node reboot {host} --cancel")).failed(5, "already shutting down");
        assert_eq!(rebooting(&cluster), [number]);
        boot(&mut cluster, number);
    }

    assert_eq!(command.join().unwrap().ok().matches("rebooted").count(), 3);
    wait_for_drained_nodes(&cluster, 1);
    wait_entry(&cluster[0], &[("change", &format!("reboot {}", cluster[1].ip()))]);
}

#[test]
fn a_reboot_stops_at_the_first_problem_and_can_be_canceled_or_continued() {
    let (mut cluster, _) = start(3, 3);
    let host = cluster[1].ip();
    let reboot = format!("node reboot {host} --yes");

    fs::remove_file(cluster[2].dir().join(BOOT_ID_FILE)).unwrap();
    conduct(&cluster[0], "node reboot --all --yes").failed(5, "cannot be rebooted");

    conduct(&cluster[0], &format!("{reboot} --wait-timeout 0")).failed(4, "To cancel");
    wait_for_drained_nodes(&cluster, 1);
    conduct(&cluster[0], &format!("node reboot {host} --cancel")).ok();
    wait_for_drained_nodes(&cluster, 0);
    assert!(rebooting(&cluster).is_empty());

    // The second run inherits the drain, which is undone although no client is waiting.
    conduct(&cluster[0], &format!("{reboot} --wait-timeout 0")).failed(4, "To continue");
    conduct(&cluster[0], &format!("{reboot} --wait-timeout 25")).failed(4, "has gone down");
    boot(&mut cluster, 1);
    wait_for_drained_nodes(&cluster, 0);
    cluster.settle();

    cluster[2].kill_all();
    eventually("the failure is detected", || {
        let members = cluster[0].json("/v2/members")?;
        holds(members["unreachable"][0].is_object(), &members)
    });
    conduct(&cluster[0], &reboot).failed(5, "the cluster is not healthy");
    assert!(rebooting(&cluster).is_empty());
}

#[test]
fn the_only_node_reboots_after_its_downtime_is_confirmed() {
    let (mut cluster, _) = start(1, 1);
    let unconfirmed = conduct(&cluster[0], "node reboot --all");
    unconfirmed.failed(2, "app will be down");
    unconfirmed.failed(2, "has no quorum");

    let path = format!("/v2/members/{}/reboot", cluster[0].ip());
    let send = |method: &str| {
        let headers = [("Content-Type", "application/json")];
        cluster[0].request(method, &path, &headers, br#"{"bootId": "first"}"#).unwrap()
    };
    assert_eq!(send("POST").status, 409);
    assert_eq!(send("PUT").status, 200);
    assert!(send("POST").text().contains("app would go down"));
    assert!(rebooting(&cluster).is_empty());

    let command = spawn_reboot(&cluster[0], "--all");
    wait_for_shutdown(&cluster, 0);
    boot(&mut cluster, 0);
    command.join().unwrap().ok();
}
