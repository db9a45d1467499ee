//! Tests a preview with a real container, ingress and snapshot.

use std::fs;
use std::process::Command;
use std::time::Duration;

use conduct_tests::tools::have;
use conduct_tests::{Cluster, eventually, holds, images, run, within};

/// Appends the name of each deployment to a page on the volume.
const SHOP: &str = r#"
name: shop
services:
  web:
    image: busybox
    command:
      - sh
      - -c
      - |
        echo ${CONDUCT_PREVIEW:-production} >> /data/index.html
        exec httpd -f -p 8080 -h /data
    init: true
    expose: [8080]
    volumes: ['data:/data']
    secrets: [key]
    x-conduct: {domains: [shop.lan]}
volumes: {data: }
secrets: {key: {x-conduct: {generate: true}}}
"#;

#[test]
fn a_preview_serves_a_copy_of_the_production_data_over_https() {
    if !images::available() || !have("restic", "restic") || !have("curl", "curl") {
        return;
    }
    let registry = images::registry();
    let cluster = Cluster::with(1, &["conduct.ingress.enabled=on"]);
    let node = &cluster[0];
    let dir = cluster.dir().join("shop");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("compose.yaml"), SHOP).unwrap();
    let command = |line: &str| {
        let mut command = node.conduct(&Vec::from_iter(line.split(' ')));
        command.current_dir(&dir).envs([registry.mirror_env()]);
        command
    };
    let check_page = |host: &str, expected: &str| {
        eventually("the page is served with a trusted certificate", || {
            let mut curl = Command::new("curl");
            curl.args(["-fsS", "--noproxy", "*", "--max-time", "10", "--cacert", "ca.pem"]);
            curl.args(["--connect-to", &format!("::{}:9443", node.ip())]);
            let page = run(curl.arg(format!("https://{host}/")).current_dir(&dir));
            holds(page.stdout == expected, &page)
        });
    };

    run(&mut command("up")).ok();
    fs::write(dir.join("ca.pem"), run(&mut command("domain ca")).ok()).unwrap();
    let token =
        run(&mut command("token create pull --role deploy --scope preview:shop --scope data:shop"));
    let as_pull_request = |line: &str| run(command(line).env("CONDUCT_TOKEN", token.ok().trim()));

    let up = as_pull_request("up --preview pr-1 --data-from shop");
    assert!(up.ok().contains("https://pr-1.preview.shop.lan"), "{up:?}");
    for text in ["copying the data of shop from ", "--secrets-from shop"] {
        assert!(up.stderr.contains(text), "{up:?}");
    }
    as_pull_request("up --preview pr-1 --data-from shop --force-recreate").ok();
    check_page("pr-1.preview.shop.lan", "production\npr-1\npr-1\n");
    as_pull_request("volume snapshot shop/data").failed(5, "not the project shop");

    as_pull_request("down --preview pr-1").ok();
    let copies =
        run(Command::new("find").arg(node.dir().join("volumes")).args(["-path", "*pr-1/*/*"]));
    assert_eq!(copies.ok(), "");

    let again = as_pull_request("up --preview pr-1 --data-from shop");
    again.ok();
    check_page("pr-1.preview.shop.lan", "production\npr-1\n");
    assert!(!again.stderr.contains("first snapshot"), "{again:?}");

    as_pull_request("down --preview pr-1").ok();
    within(Duration::from_secs(150), "no path on the node names the preview", || {
        let names =
            ["-name", "shop*pr-1*", "-o", "-name", "*pr-1.preview*", "-o", "-lname", "*~pr-1*"];
        let found = run(Command::new("find").arg(node.dir()).args(names));
        holds(found.stdout.is_empty(), &found)
    });
    check_page("shop.lan", "production\n");
}
