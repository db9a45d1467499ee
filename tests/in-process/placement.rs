//! Where the services of a Compose project are placed.

use std::collections::BTreeSet;
use std::fs;

use conduct_tests::{Instance, Node, Ran, eventually, holds, run};

use crate::harness::Cluster;

fn apply(cluster: &Cluster, text: &str, variables: &[&str]) -> Ran {
    let file = cluster.folder().join("compose.yaml");
    fs::write(&file, text).unwrap();
    let mut command = cluster[0].conduct(&["apply"]);
    command.arg(file).args(variables.iter().flat_map(|variable| ["--env", variable]));
    run(&mut command)
}

/// The ready instances of all releases of a service.
fn ready(node: &Node, name: &str) -> Vec<Instance> {
    let bundles = node.json("/v2/bundles").unwrap_or_default();
    let all = bundles.as_array().into_iter().flatten();
    let named = all.filter(|bundle| bundle["attributes"]["bundleName"] == name);
    let instances = named.flat_map(|bundle| node.instances(bundle["bundleId"].as_str().unwrap()));
    instances.flatten().filter(|instance| instance.is_ready).collect()
}

fn hosts(instances: &[Instance]) -> BTreeSet<&str> {
    instances.iter().map(|instance| instance.host.as_str()).collect()
}

const MEMBERS: &str = "
name: kv
x-idle: &idle {image: '${IMAGE}', command: [sleep, '9999'], stop_signal: KILL}
services:
  one: {<<: *idle, volumes: ['one:/data']}
  two: {<<: *idle, volumes: ['two:/data']}
  three: {<<: *idle, volumes: ['three:/data']}
  probe:
    <<: *idle
    environment: [RELEASE]
    deploy: {mode: global, update_config: {monitor: 0s}}
  pair:
    <<: *idle
    environment: [RELEASE]
    deploy: {replicas: 2, update_config: {monitor: 0s}}
  client: {<<: *idle, depends_on: [one, two, three], x-conduct: {apart-from: [one, two]}}
volumes: {one: , two: , three: }
";

#[test]
fn members_replicas_and_global_services_are_spread_over_nodes_and_zones() {
    let mut cluster = Cluster::start(0);
    let join = |cluster: &mut Cluster, zone| {
        let node = cluster.add();
        cluster.start_node_with(node, &[&format!("conduct.zone={zone}")]);
        cluster.settle();
    };
    ["east", "east", "west"].into_iter().for_each(|zone| join(&mut cluster, zone));
    let image = format!("IMAGE={}", cluster.push_image("kv/idle"));
    for release in ["RELEASE=1", "RELEASE=2"] {
        let applied = apply(&cluster, MEMBERS, &[&image, release]);
        assert!(applied.ok().contains("3 of 3"), "{applied:?}");
        let of =
            |names: &[&str]| Vec::from_iter(names.iter().flat_map(|it| ready(&cluster[0], it)));
        assert_eq!(hosts(&of(&["kv-one", "kv-two", "kv-three"])).len(), 3);
        assert_eq!(hosts(&of(&["kv-probe"])).len(), 3);
        let (pair, west) = (of(&["kv-pair"]), cluster[2].ip().to_string());
        assert!(hosts(&pair).len() == 2 && hosts(&pair).contains(&*west), "{pair:?}");
        assert!(hosts(&of(&["kv-client"])).is_disjoint(&hosts(&of(&["kv-one", "kv-two"]))));
    }
    join(&mut cluster, "west");
    eventually("the new node has its instance", || {
        let probes = ready(&cluster[0], "kv-probe");
        holds(hosts(&probes).len() == 4, &probes)
    });
    let again = apply(&cluster, MEMBERS, &[&image, "RELEASE=2"]);
    assert!(
        again.stderr.contains("probe: unchanged") && again.stdout.contains("4 of 4"),
        "{again:?}"
    );
}
