//! Tests of the replicated event history.

use conduct_tests::client::{conduct, json};
use conduct_tests::http::Events;
use conduct_tests::receiver::Receiver;
use conduct_tests::{Bundle, Node, eventually, holds};
use serde_json::Value;

use crate::harness::Cluster;

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("not a list: {value}"))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value}"))
}

#[test]
fn events_survive_restarts_and_the_loss_of_their_node() {
    let mut cluster = Cluster::start(3);
    let mut stream =
        Events::open(cluster[0].control(), "/v2/events/stream", &[]).expect("a stream");
    let first = cluster.load(0, &Bundle::web(cluster.dir(), "one"));
    let last = stream.next_event().expect("an event").id;
    let second = cluster.load(2, &Bundle::web(cluster.dir(), "two"));

    let wait_for_load = |node: &Node| {
        let mut stream =
            Events::open(node.control(), "/v2/events/stream", &[("Last-Event-ID", &last)])
                .expect("a stream");
        while !stream.next_event().expect("an event").data.contains("requested: load two") {}
    };
    cluster.nodes()[..2].iter().for_each(wait_for_load);

    let ids = |node: &Node, bundle: &str| -> Vec<String> {
        let events = json(node, &format!("events {bundle} -n 100"));
        list(&events)
            .iter()
            .filter(|event| event["event"] == "conductr.requests.requested")
            .map(|event| text(&event["id"]).to_owned())
            .collect()
    };
    let before = [ids(&cluster[0], &first), ids(&cluster[0], &second)];
    assert_eq!(before.each_ref().map(Vec::len), [1, 1]);

    cluster[2].kill();
    cluster[1].stop();
    cluster[0].stop();
    cluster.start_node(0);
    eventually("the node is back", || cluster[0].get("/healthz"));
    assert_eq!([ids(&cluster[0], &first), ids(&cluster[0], &second)], before);
    wait_for_load(&cluster[0]);
    assert_eq!(json(&cluster[0], "monitor alerts")[0]["name"], "NoQuorum");
}

#[test]
fn events_show_the_requests_of_users_but_not_internal_records() {
    let cluster = Cluster::start(1);
    let receiver = Receiver::start();
    conduct(&cluster[0], &format!("monitor notifier set team {}", receiver.url("/chat"))).ok();

    let events = eventually("the request is an event", || {
        let events = conduct(&cluster[0], "events --all -n 100").ok().to_owned();
        holds(events.contains("requested: set notifier team"), &events).map(|()| events.clone())
    });
    assert!(!events.contains("notifier-status"), "{events}");
}
