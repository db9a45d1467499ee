//! Tests of quotas for teams that share a cluster.

use std::fs;

use conduct_tests::client::{TestUser, WITH_AUTH, conduct};
use conduct_tests::{Bundle, eventually, holds, run, test_timeout, within};
use serde_json::{Value, json};

use crate::harness::Cluster;

#[test]
fn a_quota_covers_all_projects_of_a_team_through_all_nodes() {
    let cluster = Cluster::with(3, WITH_AUTH);
    let node = &cluster[0];
    let directory = cluster.dir();
    let admin = TestUser::admin(node);
    let eve = TestUser::team(node, "eve", &["eve-*"]);
    let load_small = |name: &str, extra_conf: &str| {
        let bundle = Bundle::ready(directory, name, &format!("max-per-node = 10\n{extra_conf}"));
        eve.load(&bundle).ok().trim().to_owned()
    };

    eve.conduct("quota set eve-* --instances 100").failed(5, "requires the admin role");
    admin.conduct("quota set eve-* --instances 3 --memory 100MiB").ok();
    admin.conduct("quota set eve-* --secrets 2").ok();
    admin.conduct("quota set other --cpus 0.5").ok();

    load_small("eve-greedy", "memory-limit = 101 MiB");
    eve.conduct("run eve-greedy").failed(5, "the quota eve-* allows 100 MiB of memory");
    let ids = ["eve-a", "eve-b", "eve-c"].map(|name| load_small(name, ""));
    eve.conduct("run eve-a --scale 4").failed(5, "the quota eve-* allows 3 instances");
    assert_eq!(eve.request(node, "PUT", "/v2/bundles/eve-a?scaleOffset=4", "").status, 409);

    std::thread::scope(|scope| {
        for (node, name) in cluster.nodes().iter().zip(["a", "b", "c"]) {
            let eve = &eve;
            scope.spawn(move || {
                eve.request(node, "PUT", &format!("/v2/bundles/eve-{name}?scale=3"), "");
                for key in ["x", "y"] {
                    eve.request(node, "PUT", &format!("/v2/secrets/eve-{name}/{key}"), "value");
                }
            });
        }
    });
    for key in ["p", "q", "r"] {
        eve.request(node, "PUT", &format!("/v2/secrets/eve-new/{key}"), "value");
    }
    let rejected = eve.request(node, "PUT", "/v2/secrets/eve-other/key", "value");
    rejected.check_error(409, "quota", "the quota eve-* allows 2 secrets");

    let running = || ids.iter().map(|id| node.instances(id).unwrap().len()).sum::<usize>();
    within(test_timeout(), "the quota is used up", || {
        let list = eve.conduct("quota list");
        assert!(running() <= 3 && !list.ok().contains("other"), "{list:?}");
        let has = |cell| list.ok().contains(cell);
        holds(running() == 3 && has("3 of 3") && has("2 of 2"), &list)
    });

    // With no quota left for a surge instance, a rollout must stop old instances first.
    for id in &ids {
        eve.conduct(&format!("stop {id}")).ok();
    }
    eve.conduct("run eve-a --scale 3").ok();
    let next = Bundle::ready(directory, "eve-a", "max-per-node = 10, tags = [next]");
    let deploy = format!("deploy {} --monitor 0", next.archive().display());
    eve.conduct(&deploy).failed(5, "--max-surge 0");
    eve.conduct(&format!("{deploy} --max-surge 0")).ok();

    admin.conduct("quota set eve-* --instances 1").ok();
    eve.conduct("run eve-b").failed(5, "allows 1 instance");
    assert!(eve.conduct("quota list").ok().contains("3 of 1"));
    admin.conduct("quota remove eve-*").ok();
    eve.conduct("run eve-b").ok();
}

#[test]
fn simultaneous_deployments_cannot_exceed_the_secrets_quota_together() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let image = cluster.push_image("idle");
    let compose = format!("services: {{web: {{image: '{image}', command: [sleep, '9999']}}}}");
    fs::write(cluster.dir().join("compose.yaml"), compose).unwrap();
    let projects = ["eve-a", "eve-b"];
    for project in projects {
        run(node.conduct(&["up", "--project", project]).current_dir(cluster.dir())).ok();
    }
    conduct(node, "quota set eve-* --secrets 30").ok();

    let secrets: Value = (0..20).map(|number| (format!("key{number}"), "eA==")).collect();
    let body = json!({"keep": ["web"], "secrets": secrets}).to_string();
    let deploy = |project: &str| {
        let headers = [("Content-Type", "application/json")];
        let path = format!("/v2/projects/{project}");
        let response = node.request("PUT", &path, &headers, body.as_bytes()).unwrap();
        if response.status != 200 {
            response.check_error(409, "quota", "the quota eve-* allows 30 secrets");
        }
        response.status == 200
    };
    let accepted = std::thread::scope(|scope| {
        let first = scope.spawn(|| deploy(projects[0]));
        [deploy(projects[1]), first.join().unwrap()]
    });
    assert_ne!(accepted, [true, true]);

    // Both may have been rejected, but a rejected deployment uses no quota.
    assert!(accepted.contains(&true) || deploy(projects[0]));
    eventually("only one deployment counts", || {
        let list = conduct(node, "quota list");
        holds(list.ok().contains("20 of 30"), &list)
    });
}

#[test]
fn team_without_a_quota_cannot_exhaust_secrets_or_the_audit_log() {
    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let admin = TestUser::admin(node);
    let eve = TestUser::team(node, "eve", &["eve-*"]);
    let id = eve.load(&Bundle::ready(cluster.dir(), "eve-web", "")).ok().trim().to_owned();
    let set =
        |number: usize| eve.request(node, "PUT", &format!("/v2/secrets/eve-{number}/key"), "x");
    assert_eq!(set(0).status, 200);

    let traffic = format!(r#"{{"{id}": {{"requests": 9, "errors": 9}}}}"#);
    for (method, path, body, entry) in [
        ("POST", "/v2/login", "", "log in to the console"),
        ("POST", "/v2/secrets/eve-0/key", "x", "confirm the value of the secret eve-0/key"),
        ("GET", "/v2/bundles/eve-web", "", "download the files of eve"),
        ("POST", "/v2/traffic", &traffic, "report the traffic of eve"),
    ] {
        for _ in 0..3 {
            let response = eve.request(node, method, path, body);
            assert!(response.status < 300, "{path}: {}", response.text());
        }
        let audit = admin.conduct("cluster audit --by eve");
        assert_eq!(audit.ok().matches(entry).count(), 1, "{entry}: {audit:?}");
    }

    for number in 1..512 {
        assert_eq!(set(number).status, 200);
    }
    set(512).check_error(409, "quota", "512 secrets");
    admin.conduct("quota set eve-* --secrets 513").ok();
    assert_eq!(set(512).status, 200);

    // Once eve exceeds her share, her entries no longer go to the shared audit files.
    let files = |kind: &str| {
        let all = fs::read_dir(node.dir().join("audit")).unwrap().map(|entry| entry.unwrap());
        let all = all.filter(|entry| entry.file_name().to_string_lossy().starts_with(kind));
        all.map(|entry| fs::read_to_string(entry.path()).unwrap()).collect::<String>()
    };
    eventually("eve's share is used up", || {
        (0..50).for_each(|_| assert_eq!(set(0).status, 200));
        holds(files("surplus").contains("set secret eve-0/key"), ())
    });

    let before = files("changes");
    assert_eq!(set(1).status, 200);
    assert_eq!(files("changes"), before);
    admin.conduct("token remove eve").ok();
    assert!(files("changes").contains("revoke token eve"));
    admin.conduct("cluster audit verify").ok();
}
