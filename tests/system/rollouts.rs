//! Rollouts on real daemons, under requests: none fails because of the change, and a bad release goes
//! back by itself.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Instant;

use conduct_tests::client::{conduct, json};
use conduct_tests::{
    Bundle, Cluster, Load, Node, eventually, holds, http, run, runs_long_tests, time_limit,
    variable_of, within,
};
use serde_json::Value;

use crate::ingress::{TCP_PORT, check_no_failures, rate, start_full_load, start_load};

/// The archive of a release of the service `web`.
fn release(cluster: &Cluster, tag: &str) -> String {
    Bundle::answerer_on(cluster.folder(), "web", tag, TCP_PORT).archive().display().to_string()
}

/// The id of the release that the name `web` means, and the processes of its instances.
fn running(node: &Node) -> (String, BTreeSet<u64>) {
    let info = json(node, "info web");
    let ready =
        info["instances"].as_array().into_iter().flatten().filter(|it| it["isReady"] == true);
    (
        info["id"].as_str().expect("an id").to_owned(),
        ready.filter_map(|it| it["pid"].as_u64()).collect(),
    )
}

fn wait_percent(node: &Node, percent: u8) {
    eventually("the canary has its share", || {
        let status = json(node, "rollout show web");
        holds(status["percent"] == percent && status["newReady"].as_u64() > Some(0), status)
    });
}

/// Needs the release 1 of `web` with 3 instances, and a proxy on the node.
pub(crate) fn check_canaries(cluster: &Cluster, node: &Node) {
    let two = release(cluster, "2");
    let ask = |cookie: &str| {
        http::request(node.ingress(), "GET", "/web", &[("Cookie", cookie)], b"")
            .expect("a response")
    };
    let canary = "--strategy canary --steps 20 --interval 10m";
    conduct(node, &format!("deploy {two} {canary} --sticky --no-wait")).ok();
    wait_percent(node, 20);
    eventually("the proxy follows the cookie", || {
        let answers = ["conduct-canary=19", "a=b; conduct-canary=20"]
            .map(|it| [ask(it).text(), ask(it).text()]);
        holds(
            answers[0].iter().all(|it| it.starts_with("2 "))
                && answers[1].iter().all(|it| it.starts_with("1 ")),
            answers,
        )
    });
    let answers: Vec<_> = (0..400).map(|_| ask("")).collect();
    let new = answers.iter().filter(|it| it.text().starts_with("2 ")).count();
    assert!((40..=120).contains(&new), "{new} of 400");
    for answer in &answers[..20] {
        let cookie =
            answer.header("set-cookie").and_then(|it| it.split(';').next()).expect("a cookie");
        let again = ask(cookie);
        assert_eq!((&again.text()[..2], again.header("set-cookie")), (&answer.text()[..2], None));
    }
    conduct(node, "restart web").failed(5, "--queue");
    assert!(conduct(node, "rollout abort web").ok().contains("rolled back: it was aborted"));

    let (before, load) = (running(node), start_full_load(node));
    let failed = conduct(node, &format!("deploy {two} {canary} --env FAULT=errors"));
    failed.failed(1, "requests succeeded (old release: 100 %)");
    let tally = load.end();
    println!("a canary with errors: {}", tally.line());
    assert!(tally.failed >= 5 && tally.failed * 4 <= tally.succeeded, "{}", tally.line());
    assert_eq!(running(node), before);
}

#[test]
fn no_request_fails_in_any_kind_of_rollout_and_bad_releases_go_back() {
    let cluster = Cluster::with(3, &["conduct.ingress.enabled=on"]);
    let (node, [one, two, three]) =
        (&cluster[1], ["1", "2", "3"].map(|tag| release(&cluster, tag)));
    conduct(node, &format!("deploy {one} --scale 3 --env COLOUR=red --monitor 0")).ok();
    check_canaries(&cluster, node);

    let loads = [
        start_load(node),
        Load::with_new_connections((node.ip(), TCP_PORT).into(), "/", rate() / 4),
    ];
    let mut before = running(node);
    for line in [
        format!("deploy {two} --monitor 1s"),
        format!("deploy {three} --strategy blue-green --monitor 1s"),
        format!("deploy {one} --strategy canary --steps 10,50 --interval 1s"),
        "restart web".to_owned(),
        "rollback web".to_owned(),
        "deploy web --env SIZE=2 --max-surge 3 --monitor 1s".to_owned(),
    ] {
        conduct(node, &line).ok();
        let now = eventually("only new instances are ready", || {
            let now = running(node);
            holds(now.1.len() == 3 && now.1.is_disjoint(&before.1), (&line, &now)).map(|()| now)
        });
        assert!(
            now.1.iter().all(|pid| variable_of(*pid, "COLOUR").as_deref() == Some("red")),
            "{line}"
        );
        before = now;
    }
    assert_eq!(json(node, "info web")["tags"][0], "3");
    assert!(conduct(node, &format!("deploy {three}")).ok().contains("runs already"));

    std::fs::create_dir(cluster.folder().join("web")).expect("a folder");
    run(node.conduct(&["deploy", "web", "--env", "A=b"]).current_dir(cluster.folder()))
        .failed(3, "Write ./web");
    std::fs::remove_dir(cluster.folder().join("web")).expect("it is empty");

    let begin = Instant::now();
    let crashed = conduct(node, "deploy web --env FAULT=crash");
    println!("a crash is reported after {:?}", begin.elapsed());
    crashed.failed(1, "exited with 1");
    crashed.failed(1, "the database refuses");
    conduct(node, "deploy web --env FAULT=hang --deadline 2s").failed(1, "within the deadline");
    assert_eq!(running(node), before);
    loads.into_iter().for_each(|load| drop(check_no_failures(load)));

    let slow = Bundle::python(
        cluster.folder(),
        "slow",
        "import time; time.sleep(1.5); exit('no licence')",
        "",
    );
    let begin = Instant::now();
    conduct(node, &format!("run {}", cluster.load(1, &slow))).failed(1, "no licence");
    println!("a slow crash is reported after {:?}", begin.elapsed());
    assert!(
        json(node, "info slow")["restarts"].as_u64() < Some(3),
        "it has waited for the crash loop"
    );

    let history = json(node, "history web");
    assert_eq!(history.as_array().map(Vec::len), Some(10), "{history}");
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn a_rollout_ends_with_one_release_when_its_client_and_a_daemon_are_killed() {
    let mut cluster = Cluster::start(3);
    let releases = ["1", "2"].map(|tag| release(&cluster, tag));
    conduct(&cluster[0], &format!("deploy {} --scale 3 --monitor 0", releases[0])).ok();
    // One of the three nodes is the owner.
    for round in 0..if runs_long_tests() { 21 } else { 3 } {
        let (victim, witness, step) = (round % 3, (round + 1) % 3, (round + round / 3) % 3);
        let (old, _) = running(&cluster[witness]);
        let mut tags = ["2", "1"].into_iter().zip(releases.iter().rev());
        let tag = json(&cluster[witness], "info web")["tags"][0].clone();
        let (_, archive) = tags.find(|(it, _)| tag != *it).expect("one is another");
        let mut client = cluster[victim].conduct(&[
            "deploy",
            archive,
            "--min-ready",
            "500ms",
            "--monitor",
            "2s",
        ]);
        let mut client =
            client.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");
        within(time_limit(), "the rollout has reached the step", || {
            let status = json(&cluster[witness], "rollout show web");
            holds(
                status["old"] == old
                    && status["state"] != "queued"
                    && status["newReady"].as_u64() >= Some(step as u64),
                status,
            )
        });
        client.kill().and_then(|()| client.wait()).expect("it ends");
        cluster[victim].kill();
        let ended = conduct(&cluster[witness], "rollout show web --wait --output json");
        let ended: Value = serde_json::from_str(&ended.stdout).expect("JSON");
        let winner = if ended["state"] == "succeeded" { &ended["new"] } else { &ended["old"] };
        cluster.start_node(victim);
        cluster.settle();
        eventually("three instances of one release are left", || {
            let bundles = cluster[victim].json("/v2/bundles")?;
            let left = |it: &Value| it["bundleExecutions"].as_array().map_or(0, Vec::len);
            let mut all = bundles.as_array().into_iter().flatten();
            holds(all.all(|it| left(it) == if it["bundleId"] == *winner { 3 } else { 0 }), &bundles)
        });
    }
}
