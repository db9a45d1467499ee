//! Event streams of the control API, and logs.

use std::time::{Duration, Instant};

use conduct_tests::http::{Event, Events};
use conduct_tests::{Bundle, Cluster, eventually, holds};

/// Reads events up to the first one with this name.
fn read_until(events: &mut Events, name: &str) -> Vec<Event> {
    let mut seen = Vec::new();
    loop {
        let event = events.next_event().expect("an event");
        let is_last = event.name == name;
        seen.push(event);
        if is_last {
            return seen;
        }
    }
}

#[test]
fn a_stream_contains_the_events_of_a_bundle_and_heartbeats() {
    let cluster = Cluster::start(1);
    let control = cluster[0].control();
    let mut all = Events::open(control, "/v2/bundles/events", &[]).expect("a stream");
    let mut some =
        Events::open(control, "/bundles/events?events=Installation", &[]).expect("a stream");
    assert_eq!(all.head.header("content-type"), Some("text/event-stream"));
    let first = all.next_of_any_kind().expect("a heartbeat");
    assert_eq!((first.name.as_str(), first.data.as_str()), ("", ""));
    let begun = Instant::now();
    for _ in 0..3 {
        all.next_of_any_kind().expect("a heartbeat");
    }
    assert!(begun.elapsed() < Duration::from_secs(10), "a heartbeat should come every second");

    let id = cluster.load(0, &Bundle::web(cluster.folder(), "hello"));
    let received = read_until(&mut all, "bundleInstallationAdded");
    assert!(received.iter().all(|event| event.data == id), "{received:?}");
    // Each event has an id from which a client can continue.
    let sequences: Vec<u64> =
        received.iter().filter_map(|event| event.id.rsplit_once('-')?.1.parse().ok()).collect();
    assert!(sequences.len() > 1, "{received:?}");
    assert!(sequences.is_sorted_by(|a, b| a < b), "{received:?}");
    let names: Vec<&str> = received.iter().map(|event| event.name.as_str()).collect();
    assert!(names.contains(&"bundleInfoAdded") && names.contains(&"bundleConfigAdded"));
    let only = some.next_event().expect("an event");
    assert_eq!((only.name.as_str(), only.data), ("bundleInstallationAdded", id.clone()));

    cluster.run(0, &id, 1);
    read_until(&mut all, "bundleExecutionAdded");
    read_until(&mut all, "bundleExecutionChanged");
}

#[test]
fn every_node_reports_an_error_mark_once_and_counts_only_the_copies_of_core_nodes() {
    let mut cluster = Cluster::start(2);
    let agent = cluster.add_agent();
    cluster.start_node(agent);
    eventually("the agent is ready", || cluster[agent].ready());
    let path = "/v2/bundles/events?events=error";
    let streams = cluster.nodes().iter().map(|it| Events::open(it.control(), path, &[]).unwrap());
    let mut streams: Vec<Events> = streams.collect();
    let mut expect = |name: &str, id: &str| {
        for stream in &mut streams {
            let event = stream.next_event().expect("an event");
            assert_eq!((event.name.as_str(), event.data.as_str()), (name, id));
        }
    };
    let failing = cluster.load(0, &Bundle::failing(cluster.folder(), "failing"));
    cluster[0].scale(&failing, 1);
    expect("bundleErrorOccurred", &failing);
    cluster[0].scale(&failing, 0);
    expect("bundleErrorCleared", &failing);

    // Another number of missing instances is the same mark.
    let app = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));
    for scale in [4, 5] {
        cluster[0].scale(&app, scale);
        let error = format!("no node can take {} more", scale - 3);
        eventually(&error, || {
            cluster[1].bundle(&app).and_then(|it| holds(it["error"] == error, it))
        });
    }
    expect("bundleErrorOccurred", &app);
    let bundle = cluster.run(0, &app, 3);
    expect("bundleErrorCleared", &app);
    assert_eq!(bundle["bundleInstallations"].as_array().map(Vec::len), Some(2), "{bundle}");
}

#[test]
fn a_client_that_reconnects_gets_the_events_that_it_missed() {
    let cluster = Cluster::start(1);
    let control = cluster[0].control();
    let mut before = Events::open(control, "/v2/bundles/events", &[]).expect("a stream");
    let first = cluster.load(0, &Bundle::web(cluster.folder(), "one"));
    let seen = read_until(&mut before, "bundleInstallationAdded");
    let last = seen.last().expect("an event").id.clone();
    assert!(!last.is_empty(), "{seen:?}");
    drop(before);
    let second = cluster.load(0, &Bundle::web(cluster.folder(), "two"));
    let headers = [("Last-Event-ID", last.as_str())];
    let mut after = Events::open(control, "/v2/bundles/events", &headers).expect("a stream");
    let missed = read_until(&mut after, "bundleInstallationAdded");
    assert!(missed.iter().all(|event| event.data == second && event.data != first), "{missed:?}");

    let headers = [("Last-Event-ID", "of-another-life-1")];
    let mut lost = Events::open(control, "/v2/bundles/events", &headers).expect("a stream");
    assert_eq!(lost.next_event().expect("an event").name, "lagged");
}

#[test]
fn logs_contain_the_lines_of_all_instances_and_can_be_followed() {
    let cluster = Cluster::start(2);
    let id = cluster.load(0, &Bundle::web(cluster.folder(), "hello"));
    cluster.run(0, &id, 2);
    let path = "/v2/bundles/hello/logs?count=100";
    let lines = eventually("the log has the lines of both instances", || {
        let lines = cluster[1].json(path)?;
        let lines = lines.as_array().cloned().unwrap_or_default();
        if lines.len() == 4 { Ok(lines) } else { Err(format!("{lines:?}")) }
    });
    let times: Vec<&str> = lines.iter().filter_map(|line| line["timestamp"].as_str()).collect();
    assert!(times.is_sorted(), "{times:?}");
    let errors = cluster[0].json("/v2/bundles/hello/logs?stream=stderr").expect("lines");
    let errors = errors.as_array().expect("a list");
    assert_eq!(errors.len(), 2);
    assert!(errors.iter().all(|line| line["message"] == "this goes to the other stream"));
    for (since, expected) in [("2001-01-01T00:00:00.000Z", 4), ("2999-01-01T00:00:00.000Z", 0)] {
        let path = format!("/v2/bundles/hello/logs?count=100&since={since}");
        let lines = cluster[1].json(&path).expect("lines");
        assert_eq!(lines.as_array().map(Vec::len), Some(expected), "{lines}");
    }
    let path = "/v2/bundles/hello/logs?follow=true&count=100";
    let mut following = Events::open(cluster[0].control(), path, &[]).expect("a stream");
    for _ in 0..4 {
        assert_eq!(following.next_event().expect("a line").name, "line");
    }
    cluster.run(0, &id, 0);
    cluster.run(0, &id, 1);
    let next = following.next_event().expect("a line");
    assert!(next.data.contains("listening on port"), "{next:?}");
    let previous = cluster[0].json("/v2/bundles/hello/logs?previous=true&count=100");
    assert_eq!(previous.expect("lines").as_array().map(Vec::len), Some(4));
}

/// Writes two megabytes and then no more.
const CHATTY: &str = r#"
import os, time, urllib.request
for number in range(20000):
    print(number, "x" * 90)
print("that is all", flush=True)
status = "%s/bundles/%s?isStarted=true" % (os.environ["CONDUCTR_STATUS"], os.environ["BUNDLE_ID"])
urllib.request.urlopen(urllib.request.Request(status, method="PUT")).read()
time.sleep(1000)
"#;

#[test]
fn following_a_log_does_not_read_its_files_repeatedly() {
    let cluster = Cluster::start(1);
    let id = cluster.load(0, &Bundle::python(cluster.folder(), "chatty", CHATTY, ""));
    cluster.run(0, &id, 1);
    let path = "/v2/bundles/chatty/logs?follow=true&count=1";
    let mut following = Events::open(cluster[0].control(), path, &[]).expect("a stream");
    while !following.next_event().expect("a line").data.contains("that is all") {}

    let bytes_read = || {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", cluster[0].pid()));
        let counters = counters.expect("the node runs");
        let bytes = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
        bytes.expect("Linux counts it").parse::<u64>().expect("a number")
    };
    let before = bytes_read();
    for _ in 0..4 {
        let heartbeat = following.next_of_any_kind().expect("a heartbeat");
        assert_eq!(heartbeat.name, "");
    }
    let bytes = bytes_read() - before;
    assert!(bytes < 1_000_000, "{bytes} bytes were read again");
}

#[test]
fn members_and_agents_have_their_own_event_streams() {
    let mut cluster = Cluster::start(2);
    let control = cluster[0].control();
    let mut members = Events::open(control, "/v2/members/events", &[]).expect("a stream");
    let mut agents = Events::open(control, "/agents/events", &[]).expect("a stream");
    let third = cluster.add();
    cluster.start_node(third);
    let ip = cluster[third].ip().to_string();
    let check_event = |events: &mut Events, name: &str| {
        let received = read_until(events, name).pop().expect("an event");
        let node: serde_json::Value = serde_json::from_str(&received.data).expect("JSON");
        assert!(node["uid"].is_i64(), "{received:?}");
        assert!(received.data.contains(&format!("@{ip}:9004")), "{received:?}");
    };
    check_event(&mut members, "memberUp");
    check_event(&mut agents, "agentAdded");

    let path = format!("/v2/members/{ip}");
    let member = eventually("the node is up", || {
        let member = cluster[0].json(&path)?;
        (member["status"] == "Up").then(|| member.clone()).ok_or_else(|| member.to_string())
    });
    assert_eq!(member["isUnreachableFrom"], serde_json::json!([]));
    let operate = |operation: &str| {
        let kind = [("Content-Type", "application/x-www-form-urlencoded")];
        let body = format!("operation={operation}");
        conduct_tests::http::request(control, "PUT", &path, &kind, body.as_bytes())
            .expect("a response")
    };
    assert_eq!(operate("drain").status, 200);
    assert_eq!(operate("undrain").status, 200);
    let down = operate("down");
    assert_eq!(down.status, 409, "{}", down.text());

    cluster[third].kill();
    check_event(&mut members, "memberDown");
    check_event(&mut agents, "agentRemoved");
}
