//! Benchmarks `conduct up` on three nodes that already have the image.

use std::fs;
use std::time::Instant;

use conduct_tests::load::Load;
use conduct_tests::{Cluster, images, run};

use crate::{env_number, median, report};

const REQUESTS_PER_SECOND: u32 = 100;

const COMPOSE: &str = "
name: shop
x-other: &other {image: nginx, environment: {RELEASE: '${OTHERS}'}}
services:
  web:
    image: nginx
    environment: {RELEASE: '${WEB}'}
    x-conduct: {routes: [{path-beg: /}]}
  a: *other
  b: *other
  c: *other
  d: *other
  e: *other
";

/// Measures deploying one changed service, and six independent ones, under load.
pub(crate) fn changed_services() {
    if !images::available() {
        return;
    }

    let registry = images::registry();
    let cluster = Cluster::with(3, &["conduct.ingress.enabled=on"]);
    fs::write(cluster.dir().join("compose.yaml"), COMPOSE).expect("a file");
    let deploy = |web: usize, others: usize| {
        let mut up = cluster[0].conduct(&["up"]);
        up.current_dir(cluster.dir()).envs([registry.mirror_env()]);
        let started_at = Instant::now();
        run(up.env("WEB", web.to_string()).env("OTHERS", others.to_string())).ok();
        started_at.elapsed()
    };
    deploy(0, 0);

    let runs = env_number("CONDUCT_RUNS", 5);
    let load = Load::start(cluster[0].ingress(), "/", REQUESTS_PER_SECOND);
    let one = median((1..=runs).map(|release| deploy(release, 0)).collect());
    let six = median((1..=runs).map(|release| deploy(runs + release, release)).collect());
    let requests = load.finish();

    report("deploy one changed service", &format!("{one:.2?}"), "2 s");
    let result = format!("{six:.2?}, {:.2}x", six.div_duration_f64(one));
    report("deploy six independent services", &result, "1.5x");
    let result = format!("{} of {}", requests.failed, requests.failed + requests.succeeded);
    report("... failed requests", &result, "0");
}
