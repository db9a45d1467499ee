//! Tests volume scenarios that the guide does not cover, such as lost nodes and rejected commands.

use conduct_tests::{Bundle, Cluster, CommandOutput, eventually, holds, run};
use serde_json::Value;

fn conduct(cluster: &Cluster, node: usize, line: &str) -> CommandOutput {
    run(&mut cluster[node].conduct(&line.split(' ').collect::<Vec<_>>()))
}

fn inspect(cluster: &Cluster, node: usize) -> Value {
    let shown = conduct(cluster, node, "volume show db/data --output json");
    serde_json::from_str(shown.ok()).expect("JSON")
}

#[test]
fn an_instance_waits_for_its_node_and_never_starts_on_an_empty_directory() {
    let mut cluster = Cluster::start(3);
    let volume = "components.ready.volumes.data { path = /data, snapshots = off }";
    let bundle = Bundle::ready(cluster.dir(), "db", volume);
    let id = cluster.load(0, &bundle);

    conduct(&cluster, 0, &format!("volume create db/data --node {}", cluster[2].ip())).ok();
    conduct(&cluster, 0, "volume create db/data").failed(5, "it already exists");
    conduct(&cluster, 0, "volume move db/dada").failed(3, "there is no volume db/dada");
    conduct(&cluster, 0, "volume move db/data --to 10.9.9.9").failed(3, "no member");
    conduct(&cluster, 0, "volume resize db/data 10").failed(2, "at least 1 MiB");
    // Only a daemon that runs as root preallocates the space.
    if conduct_tests::tools::have_root() {
        conduct(&cluster, 0, "volume resize db/data 500TiB").failed(1, "db/data is unchanged");
    }
    conduct(&cluster, 0, "volume remove db/data").failed(2, "--yes");
    cluster.run(0, &id, 1);
    run(&mut cluster[2].conductd(&["leave"])).failed(78, "the volume db/data is on this node");

    // The machine shuts down, and loses its volumes while it is off.
    run(&mut cluster[2].conductd(&["drain", "--stop"])).ok();
    assert_eq!(cluster[2].wait_exit(), 0);
    let down = format!("the volume db/data is on {}, which is down", cluster[2].ip());
    eventually("why, info and an event name the volume", || {
        let [reason, info] = ["why db", "info"].map(|line| conduct(&cluster, 0, line));
        let events = conduct(&cluster, 0, "events db -n 100");
        let texts = [reason.stdout, info.stderr];
        let helps = |text: &String| {
            text.contains(&down)
                && text.contains("volume remove db/data")
                && !text.contains("restore")
        };
        holds(texts.iter().all(helps) && events.stdout.contains(&down), (&texts, &events))
    });
    assert_eq!(inspect(&cluster, 0)["state"], "node down");
    conduct(&cluster, 0, "volume move db/data").failed(5, "is down");
    conduct(&cluster, 0, &format!("volume recover {} --yes", cluster[2].ip()))
        .failed(1, "could not recover all volumes");
    conduct(&cluster, 0, &format!("node remove {}", cluster[2].ip())).failed(5, "has the volume");

    let volumes = cluster[2].dir().join("volumes");
    let aside = cluster.dir().join("aside");
    std::fs::rename(&volumes, &aside).expect("the node has volumes");
    cluster.start_node(2);
    eventually("the volume is missing", || {
        let reason = conduct(&cluster, 0, "why db").stdout;
        holds(reason.contains("is missing on the disk"), &reason)
    });
    assert_eq!(cluster[0].instances(&id), Ok(Vec::new()));

    cluster[2].stop();
    std::fs::rename(&aside, &volumes).expect("the directory was not recreated");
    cluster.start_node(2);
    cluster.wait_running(0, &id, 1);
    let first = inspect(&cluster, 0)["copy"].clone();
    assert_eq!(first["host"], cluster[2].ip().to_string());

    // The operator abandons the node and starts over with an empty volume. Then the node returns
    // with the only copy of the data.
    run(&mut cluster[2].conductd(&["drain", "--stop"])).ok();
    assert_eq!(cluster[2].wait_exit(), 0);
    eventually("the node is down", || holds(inspect(&cluster, 0)["state"] == "node down", ()));
    conduct(&cluster, 0, "stop db").ok();
    let kept = format!("--copy {}", first["epoch"].as_str().expect("an epoch"));
    assert!(conduct(&cluster, 0, "volume remove db/data --yes").ok().contains(&kept));
    conduct(&cluster, 0, "run db").ok();

    cluster.start_node(2);
    cluster.settle();
    let listed = conduct(&cluster, 0, "volume list");
    assert!(listed.ok().contains(&kept.replace("--copy", "unused copy")), "{listed:?}");
    conduct(&cluster, 0, &format!("volume restore db/data {kept} --no-snapshot --yes")).ok();
    assert_eq!(inspect(&cluster, 0)["copy"], first);
    assert_eq!(cluster.number_of(&cluster[0].instances(&id).expect("a list")[0]), 2);
}
