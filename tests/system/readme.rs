//! Tests of the README's examples and promises, in a sandbox with default settings.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;

use conduct_model::Digest;
use conduct_tests::networks::ExternalHost;
use conduct_tests::tools::{have, have_root};
use conduct_tests::transcript::{self, Options};
use conduct_tests::{SandboxHome, eventually, holds, http, root, run};
use serde_json::Value;

#[test]
fn bundle_example_is_correct() {
    if have("curl", "curl") {
        let home = SandboxHome::default();
        let options =
            Options { home: Some(&home), section: Some("Run a bundle"), ..Options::default() };
        transcript::run_with(&root().join("README.md"), &options);
    }
}

#[test]
fn compose_example_is_correct() {
    let options = Options { section: Some("Run a Compose file"), ..Options::default() };
    crate::guides::run_with_images("../README.md", &options);
}

#[test]
fn the_project_that_the_demo_suggests_needs_no_registry() {
    let home = SandboxHome::default();
    let options = Options { home: Some(&home), ..Options::default() };
    transcript::run_with(&root().join("bundles/hello-compose/README.md"), &options);
}

/// Builds the sample image and pushes it to the registry of a node. Returns its reference.
fn push_image(dir: &Path, node: SocketAddr) -> String {
    run(Command::new(root().join("bundles/hello-image/make-image")).arg(dir)).ok();
    let send = |method, path: &str, content: &[u8]| {
        let response = http::request(node, method, path, &[], content).unwrap();
        assert_eq!(response.status, 201, "{path}: {}", response.text());
    };
    let read_blob = |descriptor: &Value| {
        fs::read(dir.join("blobs").join(descriptor["digest"].as_str().unwrap().replace(':', "/")))
    };

    let index: Value = serde_json::from_slice(&fs::read(dir.join("index.json")).unwrap()).unwrap();
    let manifest = read_blob(&index["manifests"][0]).unwrap();
    let parts: Value = serde_json::from_slice(&manifest).unwrap();
    for part in [&parts["config"], &parts["layers"][0]] {
        let blob = read_blob(part).unwrap();
        send(
            "POST",
            &format!("/v2/shop/web/blobs/uploads/?digest=sha256:{}", Digest::of(&blob)),
            &blob,
        );
    }
    send("PUT", "/v2/shop/web/manifests/1", &manifest);
    format!("{node}/shop/web:1")
}

const PROJECT: &str = r#"
name: shop
services:
  web:
    image: ${IMAGE}
    command: [/bin/busybox, sh, -ec, "[ ${VERSION} != broken ]; echo ${VERSION} > /tmp/index.html; exec /bin/busybox httpd -f -p 80 -h /tmp"]
    ports: ["8080:80"]
    stop_signal: KILL
    deploy: {replicas: 3}
"#;

#[test]
fn containers_are_updated_rolled_back_and_replaced_when_their_node_fails() {
    let tools = [("runc", "runc"), ("busybox", "busybox-static"), ("nft", "nftables")];
    if !have_root() || !tools.iter().all(|(tool, package)| have(tool, package)) {
        return;
    }
    let home = SandboxHome::default();
    // Container egress may change the firewall.
    let Some(_external_host) = ExternalHost::start() else { return };

    home.run_ok("sandbox run");
    let image = push_image(&home.path().join("image"), (home.ip(1), 9005).into());
    fs::write(home.path().join("compose.yaml"), PROJECT).unwrap();
    fs::write(home.path().join(".env"), format!("IMAGE={image}\nVERSION=unset\n")).unwrap();
    let up = |version: &str| home.run(&format!("conduct up --env VERSION={version}"));
    let wait_for_page = |version: &str, nodes: &[Ipv4Addr]| {
        eventually(&format!("all replicas serve version {version}"), || {
            nodes.repeat(3).into_iter().try_for_each(|ip| {
                let page = http::request((ip, 8080).into(), "GET", "/", &[], b"")?.text();
                holds(page.trim() == version, page)
            })
        });
    };
    let nodes = [1, 2, 3].map(|node| home.ip(node));

    up("1").ok();
    wait_for_page("1", &nodes);
    up("2").ok();
    wait_for_page("2", &nodes);
    up("broken").failed(1, "Rolled back");
    wait_for_page("2", &nodes);
    home.run_ok("conduct rollback");
    wait_for_page("1", &nodes);

    home.run_ok("sandbox kill 3 --with-instances");
    eventually("three replicas run on the other nodes", || {
        let instances = home.run("conduct ps").stdout;
        let is_replacement =
            |line: &&str| line.contains(" running ") && !line.contains(&format!("{} ", nodes[2]));
        holds(instances.lines().filter(is_replacement).count() == 3, &instances)
    });
    wait_for_page("1", &nodes[..2]);
}
