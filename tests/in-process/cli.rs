//! Output, exit codes and hints of `conduct`.

use conduct_tests::{Bundle, eventually, run};
use serde_json::Value;

use crate::harness::Cluster;

#[test]
fn a_name_that_was_just_loaded_means_no_longer_name_at_any_node() {
    let cluster = Cluster::start(3);
    for (round, query) in
        ["bundle=web0", "current=true", "bundle=web2", "current=true"].into_iter().enumerate()
    {
        let [old, new] = ["-old", ""]
            .map(|end| Bundle::ready(cluster.folder(), &format!("web{round}{end}"), ""));
        cluster.load(0, &old);
        let id = cluster[0].load(&new);
        for node in [1, 2] {
            let list = cluster[node].json(&format!("/v2/bundles?{query}")).unwrap().to_string();
            assert!(list.contains(&id), "{query}: {list}");
        }
    }
}

#[test]
fn a_bundle_is_loaded_run_restarted_stopped_and_unloaded() {
    let cluster = Cluster::start(2);
    let web = Bundle::web(cluster.folder(), "hello");
    let archive = web.archive().to_str().expect("a path");
    let conduct = |node: usize, arguments: &[&str]| run(&mut cluster[node].conduct(arguments));
    let loaded = conduct(0, &["load", archive]);
    assert!(loaded.ok().starts_with("hello 1.0.0  "), "{loaded:?}");
    assert!(loaded.stdout.contains("  on "), "{loaded:?}");
    assert!(loaded.stderr.contains("Run it with: conduct run "), "{loaded:?}");
    let id = conduct(1, &["load", "-q", archive]);
    let id = id.ok().trim();
    let short = &id[..7];

    let running = conduct(1, &["run", "hello", "--scale", "2"]);
    assert_eq!(running.ok(), "2 of 2 ready\n");
    assert!(
        running.stderr.starts_with(&format!("hello {short}  0 → 2 instances\n")),
        "{running:?}"
    );
    assert!(running.stderr.contains("  ready after "), "{running:?}");
    // Another node shows changes a moment later.
    let shows_it_running = |node: usize| {
        let row = [short, "hello", "1.0.0", "2", "0", "2", "web"];
        eventually("a node shows two instances", || {
            let info = conduct(node, &["info"]);
            let rows: Vec<Vec<&str>> =
                info.ok().lines().map(|line| line.split_whitespace().collect()).collect();
            match rows.as_slice() {
                [_, found] if *found == row => Ok(()),
                _ => Err(info.stdout.clone()),
            }
        });
    };
    shows_it_running(0);
    let json = conduct(0, &["info", "hello", "--output", "json"]);
    let json: Value = serde_json::from_str(json.ok()).expect("JSON");
    assert_eq!((&json["ready"], &json["scale"]), (&2.into(), &2.into()));

    let instance = json["instances"][0]["id"].as_str().unwrap();
    conduct(0, &["stop", instance]).failed(2, "is one instance");

    let again = conduct(0, &["restart", "hello"]);
    assert!(again.ok().starts_with(&format!("hello {short} runs with 2 instances")), "{again:?}");
    conduct(0, &["unload", "hello"]).failed(5, &format!("Stop it first: conduct stop {short}"));
    shows_it_running(1);
    let stopped = conduct(1, &["stop", "hello"]);
    assert_eq!(stopped.ok(), "Stopped hello.\n");
    assert!(
        stopped.stderr.starts_with(&format!("hello {short}  2 → 0 instances\n")),
        "{stopped:?}"
    );
    let unloaded = conduct(1, &["unload", "hello"]);
    assert_eq!(unloaded.ok(), format!("Removed hello {short}.\n"));
}

#[test]
fn errors_have_an_exit_code_and_a_hint() {
    let cluster = Cluster::start(1);
    let _hello = Bundle::web(cluster.folder(), "hello");
    let archive = cluster.folder().join("hello.zip");
    let archive = archive.to_str().expect("a path");
    let conduct = |arguments: &[&str]| run(&mut cluster[0].conduct(arguments));
    conduct(&["load", "-q", archive]).ok();
    let near = conduct(&["run", "helo"]);
    near.failed(3, "error: no service matches helo\nDid you mean hello?\n");
    conduct(&["info", "nothing"]).failed(3, "no service matches nothing");
    conduct(&["runn", "hello"]).failed(2, "'run'");
    conduct(&["cordon", "a"]).failed(2, "conduct node drain NODE");
    conduct(&["load", "missing.zip"]).failed(3, "missing.zip");
    conduct(&["deploy", "hello", "--steps", "5"]).failed(2, "need the strategy canary");
    let nobody = conduct(&["info", "--host", "127.0.0.1", "--port", "1"]);
    nobody.failed(6, "127.0.0.1");
    let ip = cluster[0].ip().to_string();
    let second = conduct(&["info", "-q", "--host", "127.255.255.1", "--host", &ip]);
    assert_eq!(second.ok().len(), 8, "the second host is used if the first does not respond");
}
