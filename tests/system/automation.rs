//! What the cluster does by itself: autoscaling, rate limits, rebalancing, schedules, triggers and
//! notifiers. `docs/guide/automation.md` covers the commands.

use std::collections::BTreeSet;
use std::process::Command;

use conduct_tests::client::{conduct, json};
use conduct_tests::images::Registry;
use conduct_tests::prometheus::Prometheus;
use conduct_tests::receiver::Receiver;
use conduct_tests::tools::have;
use conduct_tests::{Bundle, Cluster, Load, Node, eventually, holds, http, program, run};
use serde_json::Value;

use crate::ingress::{FULL_RATE, check_no_failures, start_load};

#[test]
fn services_grow_by_requests_by_cpu_and_by_a_query_and_spread_without_a_failed_request() {
    if !have("prometheus", "prometheus") {
        return;
    }
    let (mut cluster, prometheus) =
        (Cluster::with(1, &["conduct.ingress.enabled=on"]), Prometheus::start("{}"));
    let query =
        |text| format!("--prometheus http://{} --query {text} --target 10", prometheus.address());
    for (name, target) in [
        ("web", "--requests 1".to_owned()),
        ("busy", "--cpu 1".to_owned()),
        ("queue", query("vector(15)")),
        ("blind", query("absent_metric")),
    ] {
        let id = cluster.load(0, &Bundle::answerer(cluster.folder(), name, "1"));
        cluster.run(0, &id, if name == "blind" { 2 } else { 1 });
        conduct(&cluster[0], &format!("service autoscale set {name} --max 2 --calm 0 {target}"))
            .ok();
    }
    // Fewer requests may cost `busy` too little processor time to exceed its target.
    let loads = [start_load(&cluster[0]), Load::start(cluster[0].ingress(), "/busy", FULL_RATE)];
    let all = eventually("each service has two instances", || {
        let all = json(&cluster[0], "service autoscale list");
        holds(all.as_array().into_iter().flatten().all(|it| it["scale"] == 2), &all)
            .map(|()| all.to_string())
    });
    for reason in
        ["the service got", "the instances used", "the query returned 15, and the target is 10"]
    {
        assert!(all.contains(&format!("scaled from 1 to 2: {reason}")), "{all}");
    }
    assert!(
        conduct(&cluster[0], "events blind -n 100")
            .ok()
            .contains("the query for autoscaling fails: it has no result")
    );

    let new = cluster.add();
    cluster.start_node(new);
    cluster.settle();
    eventually("one instance of each service would move", || {
        let moves = json(&cluster[0], "cluster rebalance --dry-run");
        holds(moves.as_array().is_some_and(|it| it.len() == 4), moves)
    });
    conduct(&cluster[0], "cluster rebalance").ok();
    let web = json(&cluster[new], "info web");
    assert!(web["instances"].to_string().contains(&format!("\"{}\"", cluster[new].ip())), "{web}");
    loads.into_iter().for_each(|load| drop(check_no_failures(load)));
    check_rate_limits(&cluster[0]);
}

/// Needs the service `web`, and a proxy on the node.
pub(crate) fn check_rate_limits(node: &Node) {
    let ask = || http::request(node.ingress(), "GET", "/web", &[], b"");
    for (limit, allowed) in [("--per-client 3/h", 3), ("--per-client 100/s --per-service 2/h", 2)] {
        conduct(node, &format!("service rate-limit set web {limit}")).ok();
        let refused = eventually("a request is refused", || {
            let response = ask()?;
            holds(response.status == 429, response.status).map(|()| response)
        });
        let wait: u32 =
            refused.header("retry-after").and_then(|it| it.parse().ok()).expect("seconds");
        assert!((3_600 / allowed - 120..=3_600 / allowed).contains(&wait), "{wait}");
        conduct(node, "service rate-limit remove web").ok();
        eventually("no request is refused", || {
            (0..10).try_for_each(|_| ask().and_then(|it| holds(it.status == 200, it.status)))
        });
    }
}

fn hmac(secret: &str, message: &[u8]) -> String {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, message).expect("it is written");
    let ran = run(Command::new("openssl")
        .args(["dgst", "-sha256", "-r", "-hmac", secret])
        .arg(file.path()));
    format!("sha256={}", &ran.ok()[..64])
}

/// The number of the node that acts for all.
fn first_voter(cluster: &Cluster) -> usize {
    let acts = |it: &Node| it.log().contains("trigger: ");
    eventually("a node has acted", || cluster.nodes().iter().position(acts).ok_or_else(String::new))
}

#[test]
fn triggers_notifiers_and_schedules_go_on_when_their_node_dies() {
    if !have("docker-registry", "docker-registry") || !have("openssl", "openssl") {
        return;
    }
    let (mut cluster, registry, receiver) = (
        Cluster::with(3, &["conduct.control.anonymous=off"]),
        Registry::with_password(),
        Receiver::start(),
    );
    let (image, docker) =
        (format!("{}/team/web", registry.address()), cluster.folder().join("docker"));
    std::fs::create_dir(&docker).expect("a folder");
    let login =
        serde_json::json!({"auths": {registry.address().to_string(): {"auth": "bWU6c2VjcmV0"}}});
    std::fs::write(docker.join("config.json"), login.to_string()).expect("a file");
    let releases =
        ["1.9.0", "1.10.0", "1.11.0"].map(|tag| Bundle::answerer(cluster.folder(), "web", tag));
    let push = |release: usize, tag: &str| {
        let mut bndl = Command::new(program("bndl"));
        run(bndl
            .args(["push", &format!("{image}:{tag}")])
            .arg(releases[release].archive())
            .env("DOCKER_CONFIG", &docker))
        .ok();
    };
    let wait_tag = |node: &Node, tag: &str| {
        eventually("the release runs", || {
            let last = json(node, "rollout show web");
            holds(
                last["tag"] == tag && last["state"] == "succeeded",
                (last, json(node, "rollout trigger list")),
            )
        });
    };
    conduct(
        &cluster[0],
        &format!("deploy {} --monitor 0 --env COLOUR=red", releases[0].archive().display()),
    )
    .ok();
    let notifier =
        json(&cluster[0], &format!("monitor notifier set team {}", receiver.url("/T0/password")));
    let job = Bundle::answerer(cluster.folder(), "tick", "1");
    run(&mut cluster[0].conduct(&[
        "schedule",
        "set",
        "tick",
        "*/2 * * * * *",
        &job.archive().to_string_lossy(),
        "--",
        "true",
    ]))
    .ok();

    // Polling finds the highest version, and the new release keeps the configuration.
    for (release, tag) in [(0, "1.9"), (1, "1.10"), (2, "1.11-rc1")] {
        push(release, tag);
    }
    let set = |node: &Node, poll: &str| {
        let line =
            format!("rollout trigger set web {image}:1.* --with-login {poll}-q -- --monitor 0");
        run(node.conduct(&line.split(' ').collect::<Vec<_>>()).env("DOCKER_CONFIG", &docker))
            .ok()
            .trim()
            .to_owned()
    };
    let secret = set(&cluster[0], "--poll 1s ");
    wait_tag(&cluster[0], "1.10.0");
    let last = json(&cluster[0], "rollout show web");
    assert_eq!(
        (&last["by"], last["new"].as_str().map(str::len)),
        (&Value::from("trigger-web"), Some(65)),
        "{last}"
    );
    let audit = run(&mut cluster[0].conduct(&["cluster", "audit", "--by", "trigger"]));
    assert!(audit.ok().contains("create token trigger-web with the role deploy"), "{audit:?}");
    assert_eq!(set(&cluster[0], ""), secret);

    receiver.answer_with(503);
    let victim = first_voter(&cluster);
    cluster[victim].kill();
    let node = &cluster[(victim + 1) % 3];
    let runs_before =
        json(node, "schedule history tick").as_array().and_then(|it| it.last()?["number"].as_u64());
    push(2, "1.11");
    let call = |body: &str, key: &str| {
        let time = std::time::UNIX_EPOCH.elapsed().expect("a time").as_secs().to_string();
        let signature = hmac(key, format!("{time}.{body}").as_bytes());
        let headers = [("X-Conduct-Timestamp", time.as_str()), ("X-Conduct-Signature", &signature)];
        http::request(node.control(), "POST", "/v2/hooks/web", &headers, body.as_bytes())
            .expect("a response")
    };
    call(r#"{"tag":"1.11"}"#, "guess").check_error(401, "signature", "wrong");
    assert!(call(r#"{"tag":"2.0"}"#, &secret).text().starts_with("ignored"));
    assert_eq!(call(r#"{"tag":"1.11"}"#, &secret).status, 202);
    wait_tag(node, "1.11.0");

    // A repeated webhook does not undo a rollback.
    conduct(node, "rollback web --monitor 0").ok();
    for (tag, message) in [
        ("1.11", "deployed 1.11; no new image since"),
        ("1.9", "ignored 1.9, which is older than 1.11"),
    ] {
        assert_eq!(call(&format!(r#"{{"tag":"{tag}"}}"#), &secret).status, 202);
        eventually("the call is handled", || {
            let triggers = json(node, "rollout trigger list");
            holds(triggers[0]["message"] == message, triggers)
        });
    }
    assert_eq!(json(node, "rollout show web")["tag"], "1.10.0");

    eventually("the failed delivery is shown", || {
        let all = conduct(node, "monitor notifier list").ok().to_owned();
        holds(all.contains("answered 503") && !all.contains("password"), all)
    });
    receiver.answer_with(200);
    eventually("the start and the end of three rollouts have arrived", || {
        let ids: BTreeSet<_> = receiver
            .accepted()
            .iter()
            .map(|it| it.header("x-conduct-delivery").to_owned())
            .collect();
        holds(ids.iter().filter(|it| it.contains("/rollout")).count() == 6, ids)
    });
    let last = receiver
        .accepted()
        .into_iter()
        .rfind(|it| it.json()["event"] == "rolloutSucceeded")
        .expect("one");
    assert_eq!(last.json()["text"], "The rollout of web 1.10.0 has succeeded.");
    let signed = [last.header("x-conduct-timestamp").as_bytes(), b".", &last.body].concat();
    assert_eq!(
        last.header("x-conduct-signature"),
        hmac(notifier["secret"].as_str().expect("a secret"), &signed)
    );

    eventually("the job runs on", || {
        let runs = json(node, "schedule history tick");
        let is_new = |it: &Value| {
            it["state"] == "succeeded" && it["number"].as_u64() > runs_before.map(|it| it + 1)
        };
        holds(runs.as_array().into_iter().flatten().any(is_new), &runs)
    });
}
