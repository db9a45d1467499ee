//! Tests that the cluster finds, names and replaces a replica that passes its health check but fails
//! its requests.

use std::fs;
use std::net::SocketAddr;
use std::process::Stdio;

use conduct_tests::receiver::Receiver;
use conduct_tests::{Cluster, eventually, holds, http, images, run};

/// A web server that fails once its container has the file `/broken`.
const SHOP: &str = r#"
name: shop
services:
  web:
    image: python
    scale: 3
    stop_signal: KILL
    ports: ["18080:80"]
    deploy: {update_config: {monitor: 0s}}
    command:
      - python3
      - -c
      - |
        import http.server, os
        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            def do_GET(self):
                self.send_response(500 if os.path.exists("/broken") else 200)
                self.send_header("Content-Length", "0")
                self.end_headers()
        http.server.ThreadingHTTPServer(("", 80), Handler).serve_forever()
"#;

#[test]
fn a_failing_replica_is_ejected_named_and_replaced_with_a_fresh_container() {
    if !images::available() {
        return;
    }
    let registry = images::registry();
    let cluster = Cluster::with(2, &["conduct.ingress.enabled=on"]);
    fs::write(cluster.dir().join("compose.yaml"), SHOP).unwrap();
    let conduct = |line: &str| {
        let mut command = cluster[0].conduct(&Vec::from_iter(line.split(' ')));
        run(command.current_dir(cluster.dir()).envs([registry.mirror_env()]).stdin(Stdio::null()))
    };
    let count_failures = |node: usize| {
        let address = SocketAddr::from((cluster[node].ip(), 18080));
        let status =
            || http::request(address, "GET", "/", &[], b"").map(|response| response.status);
        std::iter::repeat_with(status).take(90).filter(|status| *status != Ok(200)).count()
    };
    let receiver = Receiver::start();
    conduct(&format!("monitor notifier set team {}", receiver.url("/chat"))).ok();
    conduct("up").ok();
    eventually("both nodes serve", || holds(count_failures(0) + count_failures(1) == 0, ()));

    let instance = conduct("exec web -- sh -c touch${IFS}/broken;echo${IFS}$CONDUCT_INSTANCE");
    let named = format!("The instance {:.7} of shop/web", instance.ok());
    for node in 0..2 {
        assert!((8..=10).contains(&count_failures(node)));
    }
    eventually("why names the instance", || {
        let reason = conduct("why web");
        holds(reason.ok().contains(&named), &reason)
    });
    conduct("status").failed(1, "");
    let stats: serde_json::Value = conduct("stats --no-stream -o json").ok().parse().unwrap();
    let instances = stats["instances"].as_array().unwrap().iter();
    let failing = Vec::from_iter(instances.filter(|own| own["traffic"]["errors"] != 0));
    assert!(failing.len() == 1 && failing[0]["id"] == instance.ok().trim(), "{stats}");
    assert!(cluster[0].get("/metrics").unwrap().text().contains("conduct_instance_ejected{"));

    conduct("exec web -- busybox nc databse 80");
    assert!(conduct("why web").ok().contains("It has failed to resolve: databse\n"));

    let count_alerts = |event: &str| {
        let alerts = receiver.accepted().into_iter().map(|request| request.json());
        alerts
            .filter(|own| own["event"] == event && own["data"]["name"] == "InstanceEjected")
            .count()
    };
    eventually("the instance is replaced", || {
        // Only an instance that keeps failing its trials is replaced.
        count_failures(0);
        let reason = conduct("why web");
        holds(reason.ok().contains("3 of 3 ready") && count_alerts("alertResolved") > 0, &reason)
    });
    assert_eq!([count_alerts("alertFiring"), count_failures(0), count_failures(1)], [1, 0, 0]);
}
