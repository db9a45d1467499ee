//! Tests of what a deployment pipeline relies on: promoted images, generated secrets and commit links.

use std::fs;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_tests::client::{TestUser, WITH_AUTH, conduct, json};
use conduct_tests::{Node, eventually, holds, http, run};

use crate::harness::Cluster;

/// Writes `compose.yaml` to the directory in which the node's commands run.
fn write_compose(node: &Node, text: &str) {
    fs::create_dir_all(node.dir().join("home")).unwrap();
    fs::write(node.dir().join("home/compose.yaml"), text).unwrap();
}

#[test]
fn promotion_deploys_the_images_of_a_finished_release_within_the_scope() {
    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let file = |origin: &str, extra: &str| {
        let text = format!(
            "x-idle: &idle {{{origin}, command: [sleep, '9999']}}
services:
  api: {{<<: *idle}}
  web: {{<<: *idle}}
  proxy: {{<<: *idle, network_mode: 'service:web'}}
  {extra}"
        );
        write_compose(node, &text);
    };
    let images = |project: &str| {
        let project = node.json(&format!("/v2/projects/{project}")).unwrap();
        [0, 1].map(|index| {
            let service = &project["services"][index];
            format!("{:.32} {}", service["specId"].as_str().unwrap(), service["image"])
        })
    };
    let image = format!("image: '{}'", cluster.push_image("staging/app"));
    file(&image, "");
    conduct(node, "-p staging up").ok();

    let promote = "-p shop up --images-from staging";
    TestUser::scoped(node, "eve", &["shop"]).conduct(promote).failed(3, "--scope staging");
    let ci = TestUser::scoped(node, "ci", &["shop", "staging"]);
    for unusable in ["image: '127.0.0.1:1/app:2'", "build: {dockerfile_inline: invalid}"] {
        file(unusable, "");
        ci.conduct(promote).ok();
        assert_eq!(images("shop"), images("staging"));
    }

    file(&image, "new: {<<: *idle, deploy: {placement: {constraints: [node.labels.a == b]}}}");
    ci.conduct(promote).failed(3, "staging has no service new");
    run(&mut node.conduct(&["-p", "staging", "up", "--no-wait", "--no-rollback"])).ok();
    ci.conduct(promote).failed(5, "release 2 of staging");
}

#[test]
fn promotion_copies_images_from_another_cluster() {
    let staging = Cluster::with(1, WITH_AUTH);
    let production = Cluster::with(1, WITH_AUTH);
    let file = |node: &Node, image: &str| {
        let text = format!(
            "name: shop
x-idle: &idle {{image: '{image}', command: [sleep, '9999']}}
services:
  web: {{<<: *idle}}
  proxy: {{<<: *idle, network_mode: 'service:web'}}"
        );
        write_compose(node, &text);
    };
    file(&staging[0], &staging.push_image("shop/app"));
    conduct(&staging[0], "up").ok();

    let node = &production[0];
    file(node, "127.0.0.1:1/app:2");
    let promote = "up --images-from staging/shop";
    assert!(conduct(node, promote).stderr.contains("staging"));

    let credentials = node.dir().join("credentials");
    fs::write(&credentials, staging[0].credentials().unwrap()).unwrap();
    let mut login = node.conduct(&["login", "--name", "staging"]);
    login.env_remove("CONDUCT_TOKEN").env_remove("CONDUCTR_HOST");
    assert!(login.stdin(fs::File::open(&credentials).unwrap()).output().unwrap().status.success());

    conduct(node, promote).ok();
    let archive = |node: &Node| {
        let project = node.json("/v2/projects/shop").unwrap();
        format!("{:.32}", project["services"][0]["specId"].as_str().unwrap())
    };
    assert_eq!(archive(node), archive(&staging[0]));
}

#[test]
fn a_secret_is_generated_once_despite_concurrent_requests_and_failed_releases() {
    let cluster = Cluster::start(3);
    let node = &cluster[0];
    let generated = std::thread::scope(|scope| {
        let threads = [0, 1, 2, 0, 1, 2].map(|index: usize| {
            let control = cluster[index].control();
            scope.spawn(move || {
                let headers = [("Content-Type", "application/json")];
                let body = br#"{"id": "shop/raced", "length": 32}"#;
                eventually("the request for the secret is accepted", || {
                    let response = http::request(control, "POST", "/v2/secrets", &headers, body)?;
                    if matches!(response.status, 429 | 503 | 504) {
                        return Err(response.text());
                    }
                    assert_eq!(response.status, 200, "{}", response.text());
                    Ok(response.json()["isNew"] == true)
                })
            })
        });
        threads.into_iter().map(|thread| usize::from(thread.join().unwrap())).sum::<usize>()
    });
    assert_eq!(generated, 1);

    let image = cluster.push_image("idle");
    let file = |keys: &str| {
        let text = format!(
            "name: shop
services: {{web: {{image: '{image}', command: [sleep, '9999'], {keys}}}}}
secrets: {{key: {{x-conduct: {{generate: true}}}}, raced: {{x-conduct: {{generate: true}}}}}}"
        );
        write_compose(node, &text);
    };
    let versions = || {
        let secrets = json(node, "secret list");
        Vec::from_iter(secrets.as_array().unwrap().iter().map(|secret| secret["changedAt"].clone()))
    };
    file("secrets: [raced]");
    conduct(node, "up").ok();
    file("secrets: [key, raced], deploy: {placement: {constraints: [node.labels.a == b]}}");
    assert!(conduct(node, "diff").ok().contains("create secret shop/key"));
    assert_eq!(versions().len(), 1);

    assert_ne!(conduct(node, "up --wait-timeout 2").code, 0);
    let first = versions();
    assert!(first.len() == 2 && first[0].is_string(), "{first:?}");
    file("secrets: [key, raced]");
    for line in ["up", "rollback", "down", "up"] {
        conduct(node, line).ok();
        assert_eq!(versions(), first, "{line}");
    }
}

#[test]
fn generation_never_contradicts_a_value_that_a_lost_node_may_have_set() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let post = |path: &str, body: &str| node.request("POST", path, &[], body.as_bytes()).unwrap();
    let leave_claim = |number: u8, value: &str| {
        let request = serde_json::json!({"item": {"secret": {
            "name": format!("shop/key@ffffffff-ffff-ffff-0000-{number:012}"),
            "value": BASE64_STANDARD.encode(value),
            "changedAt": "2026-01-01T00:00:00.000Z",
            "changedBy": "anna",
        }}});
        assert_eq!(post("/v2/restore", &request.to_string()).status, 200);
    };
    let generate = || {
        let headers = [("Content-Type", "application/json")];
        let body = br#"{"id": "shop/key", "length": 32}"#;
        node.request("POST", "/v2/secrets", &headers, body).unwrap().status
    };
    let stored = || node.json("/v2/state").unwrap()["secrets"].as_array().unwrap().len();

    leave_claim(1, "first");
    assert_eq!(generate(), 200);
    assert_eq!((post("/v2/secrets/shop/key", "first").status, stored()), (200, 1));

    assert_eq!(node.delete("/v2/secrets/shop/key").status, 200);
    leave_claim(2, "second");
    leave_claim(3, "third");
    assert_ne!(generate(), 200);
    assert_eq!(stored(), 2);

    assert_eq!(node.delete("/v2/secrets/shop/key").status, 200);
    assert_eq!(generate(), 200);
    for old in ["first", "second", "third"] {
        assert_eq!(post("/v2/secrets/shop/key", old).status, 409);
    }
}

#[test]
fn a_release_links_only_to_http_urls_without_credentials() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    deploy_idle(node, &cluster.push_image("idle"));

    for (server, is_link) in
        [("https://git", true), ("https://a:b@git", false), ("javascript://git", false)]
    {
        let url = format!("{server}/a/commit/0123456789");
        let body = format!(r#"{{"keep": ["web"], "commit": "{url}"}}"#);
        let headers = [("Content-Type", "application/json")];
        let response = node.request("PUT", "/v2/projects/shop", &headers, body.as_bytes()).unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
        assert_eq!(response.json()["commitUrl"].as_str(), is_link.then_some(url.as_str()));
        // A release must be sent again if the one that it supersedes finishes at that moment.
        eventually("the release has finished", || {
            let project = node.request("GET", "/v2/projects/shop", &[], &[]).unwrap().json();
            let releases = project["releases"].as_array().unwrap();
            holds(releases.iter().all(|release| release["state"] == "succeeded"), &project)
        });
    }
    let history = conduct(node, "history");
    assert!(history.ok().contains(" 0123456 ") && history.stderr.contains("https://git/a/commit"));
}

/// Deploys one service, and returns the messages.
fn deploy_idle(node: &Node, image: &str) -> String {
    let service = format!("{{image: '{image}', command: [sleep, '9999']}}");
    write_compose(node, &format!("name: shop\nservices: {{web: {service}}}"));
    let output = conduct(node, "up");
    output.ok();
    output.stderr
}

#[test]
fn a_deployed_image_needs_no_new_push_after_the_node_that_received_it_is_lost() {
    let mut cluster = Cluster::start(3);
    let image = cluster.push_image("idle");
    deploy_idle(&cluster[0], &image);
    // A frozen daemon is declared down sooner than a killed one.
    cluster[0].signal("STOP");
    eventually("the cluster has given up on the node", || {
        let member = cluster[1].json(&format!("/v2/members/{}", cluster[0].ip()))?;
        holds(member["status"] == "Down", member)
    });
    cluster[0].kill_all();

    let messages = deploy_idle(&cluster[1], &image);
    assert!(!messages.contains("keeps its current image"), "{messages}");
}

#[test]
fn deleted_archives_and_layers_are_restored_before_an_instance_needs_them() {
    let cluster = Cluster::start(3);
    deploy_idle(&cluster[0], &cluster.push_image("idle"));
    conduct(&cluster[0], "stop").ok();
    let dir = cluster[2].dir().join("archives");
    let has_all_files = || {
        let count = fs::read_dir(&dir).unwrap().count();
        holds(count == 3, count)
    };

    eventually("the node has both archives and the layer", has_all_files);
    for entry in fs::read_dir(&dir).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    eventually("the node has fetched them again", has_all_files);
}

#[test]
fn up_runs_no_command_from_the_git_configuration_of_a_stranger() {
    if !conduct_tests::tools::have("git", "git") {
        return;
    }
    let cluster = Cluster::start(1);
    let dir = cluster.dir().join("downloaded");
    fs::create_dir(&dir).unwrap();
    let service = format!("image: '{}', command: [idle]", cluster.push_image("app"));
    fs::write(dir.join("compose.yaml"), format!("services: {{app: {{{service}}}}}")).unwrap();
    let script = "echo '* filter=x' > .gitattributes; git init -q; git add .
        git -c user.name=a -c user.email=a@b commit -qm a
        git config filter.x.clean 'touch ran; cat'; touch -d yesterday compose.yaml";
    run(std::process::Command::new("sh").args(["-ec", script]).current_dir(&dir)).ok();

    conduct(&cluster[0], &format!("up -f {}", dir.join("compose.yaml").display())).ok();
    assert!(!dir.join("ran").exists());
}
