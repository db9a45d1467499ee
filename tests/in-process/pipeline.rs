//! Tests of what a deployment pipeline relies on: promoted images, generated secrets and commit links.

use std::fs;

use conduct_tests::client::{TestUser, WITH_AUTH, conduct};
use conduct_tests::{Node, run};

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
            format!("{:.32} {}", service["bundle"].as_str().unwrap(), service["image"])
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
