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

/// A database, and a client that records the time of each of its commits.
const DATABASE: &str = r"
name: shop
services:
  db:
    image: postgres:15
    environment: {POSTGRES_HOST_AUTH_METHOD: trust}
    volumes: ['data:/var/lib/postgresql/data']
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 1s, start_period: 1m}
  writer:
    image: postgres:15
    init: true
    depends_on: {db: {condition: service_healthy}}
    command:
      - sh
      - -c
      - |
        psql -q -h db -U postgres <<'SQL'
        CREATE TABLE IF NOT EXISTS commits (at timestamptz);
        INSERT INTO commits VALUES (now()) \watch 0.02
        SQL
volumes: {data: }
";

/// Number of rows that fill a table of 1 GiB.
const ROWS: u32 = 2_000_000;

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

/// Measures how long a preview takes to respond with a copy of a 1 GiB database, and how long
/// production's commits stall meanwhile.
pub(crate) fn preview() {
    if !images::available() {
        return;
    }

    let registry = images::registry();
    let cluster = Cluster::start(3);
    fs::write(cluster.dir().join("compose.yaml"), DATABASE).expect("a file");
    let conduct = |args: &[&str]| {
        let mut command = cluster[0].conduct(args);
        run(command.current_dir(cluster.dir()).envs([registry.mirror_env()])).ok().trim().to_owned()
    };
    let query = |project: &str, sql: &str| {
        conduct(&["exec", &format!("{project}/db"), "--", "psql", "-U", "postgres", "-Atc", sql])
    };

    conduct(&["up"]);
    let fill = format!(
        "CREATE TABLE orders AS SELECT id, repeat(md5(id::text), 15) note \
         FROM generate_series(1, {ROWS}) id"
    );
    query("shop", &fill);
    query("shop", "CHECKPOINT");
    conduct(&["volume", "snapshot", "shop/data"]);
    query("shop", "DELETE FROM commits");

    let deploy = |_| {
        let started_at = Instant::now();
        conduct(&["up", "--preview", "pr", "--data-from", "shop"]);
        query("shop~pr", "SELECT id FROM orders LIMIT 1");
        let elapsed = started_at.elapsed();
        assert_eq!(query("shop~pr", "SELECT count(*) FROM orders"), ROWS.to_string());
        conduct(&["down", "--preview", "pr"]);
        elapsed
    };
    let elapsed = median((0..env_number("CONDUCT_RUNS", 3)).map(deploy).collect());

    let size = query("shop", "SELECT pg_size_pretty(pg_database_size('postgres'))");
    report(&format!("preview with a database of {size}"), &format!("{elapsed:.1?}"), "15 s");
    let stall = "SELECT round(extract(epoch FROM max(gap)), 2) || 's' \
                 FROM (SELECT lead(at, 1, now()) OVER (ORDER BY at) - at gap FROM commits) gaps";
    report("... longest time between production's commits", &query("shop", stall), "1 s");
}
