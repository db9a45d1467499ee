//! `conduct apply` and its companions, with real nodes.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use conduct_tests::tools::have;
use conduct_tests::{
    Cluster, Instance, Load, Node, Ran, eventually, holds, http, images, root, run,
    runs_long_tests, variable_of,
};
use serde_json::Value;

fn conduct(node: &Node, folder: &Path, line: &str) -> Command {
    let mut command = node.conduct(&Vec::from_iter(line.split(' ')));
    command.current_dir(folder);
    command
}

/// The instances of all bundles with this name.
fn instances(node: &Node, name: &str) -> Vec<Instance> {
    let bundles = node.json("/v2/bundles").unwrap();
    let named =
        bundles.as_array().unwrap().iter().filter(|it| it["attributes"]["bundleName"] == name);
    named.flat_map(|it| node.instances(it["bundleId"].as_str().unwrap()).unwrap()).collect()
}

const PROCESS: &str = r#"
version = "1", name = app, compatibility-version = "1", system = app, system-version = "1"
nr-of-cpus = 0.01, memory = 32 MiB, disk-space = 10 MiB, roles = [web]
components.app { description = "", file-system-type = universal, start-command = [sh, run.sh] }
"#;

const PROCESSES: &str = "
name: shop
services:
  migrate:
    x-conduct: {bundle: ./app}
    environment: {EXIT: '${JOB_EXIT:-0}'}
  web:
    x-conduct: {bundle: ./app}
    environment: {EXIT: '${WEB_EXIT:-}', COLOUR: '${COLOUR:-pa$$word}'}
    healthcheck: {test: 'test -z \"$$EXIT\"'}
    secrets: [key]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {replicas: '${REPLICAS:-2}', update_config: {monitor: 0s}}
secrets:
  key: {file: key.txt}
";

#[test]
fn a_project_changes_only_where_its_files_change_and_a_failed_update_is_rolled_back() {
    let mut cluster = Cluster::with(1, &["conduct.control.anonymous=off"]);
    let folder = cluster.folder().join("project");
    fs::create_dir_all(folder.join("app")).unwrap();
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).unwrap();
    write("app/bundle.conf", PROCESS);
    write("app/run.sh", "[ -z \"$EXIT\" ] && exec sleep 9999\necho leaving\nexit $EXIT\n");
    write("compose.yaml", PROCESSES);
    write(
        "compose.override.yaml",
        "services: {extra: {extends: {file: compose.yaml, service: web}, deploy: !reset null}}",
    );
    write("key.txt", "first-secret");
    let token = run(&mut conduct(
        &cluster[0],
        &folder,
        "token create ci --role deploy --scope shop-* --scope network:host",
    ));
    cluster[0].log_in(token.ok().trim());
    let node = &cluster[0];
    let conduct = |line: &str| run(&mut conduct(node, &folder, line));
    let web = || BTreeSet::from_iter(instances(node, "shop-web").iter().map(|it| it.pid));
    let colours = || Vec::from_iter(web().into_iter().filter_map(|pid| variable_of(pid, "COLOUR")));

    conduct("apply --project bank").failed(5, "bank");
    conduct("apply --env JOB_EXIT=3").failed(1, "error: migrate exited with");
    assert!(web().is_empty());
    conduct("apply").ok();
    eventually("the variable arrives as it is", || holds(colours() == ["pa$word"; 2], colours()));

    let before = web();
    let again = conduct("apply");
    assert_eq!(
        again.stderr.split_once('\n').unwrap().1,
        "migrate: unchanged\nextra: unchanged\nweb: unchanged\n"
    );
    let exported = conduct("project export shop");
    assert!(!exported.ok().contains("first-secret"));
    write("exported.yaml", exported.ok());
    assert_eq!(conduct("diff --exit-code exported.yaml").ok(), "");

    let kept = conduct("apply compose.yaml --env REPLICAS=3");
    assert!(kept.stderr.contains("extra is no longer in the files"), "{kept:?}");
    assert!(web().len() == 3 && web().is_superset(&before));
    assert_eq!(instances(node, "shop-extra").len(), 1);
    fs::remove_file(folder.join("compose.override.yaml")).unwrap();
    write(".env", "COLOUR=blue");
    conduct("apply --prune").ok();
    eventually("all are replaced", || holds(colours() == ["blue"; 2], colours()));
    assert_eq!(node.bundles().unwrap().len(), 5, "the releases of the history stay loaded");

    let before = web();
    conduct("apply --env WEB_EXIT=7").failed(1, "Rolled back");
    let keys = "restart: 'no', healthcheck: !reset null, deploy: {update_config: {monitor: 1m}}";
    write("ends.yaml", &format!("services: {{web: {{{keys}}}}}"));
    conduct("apply compose.yaml -f ends.yaml --env WEB_EXIT=0").failed(1, "exited with 0");
    assert_eq!(web(), before);

    write("key.txt", "second-secret");
    assert_eq!(conduct("diff").ok(), "set secret shop/key\n");
    conduct("apply").ok();
    eventually("the new secret restarts its users", || holds(web().is_disjoint(&before), web()));

    let job = || node.json("/v2/projects/shop").unwrap()["services"][0].clone();
    let first = job();
    conduct("apply --env JOB_EXIT=00").ok();
    assert_ne!(job()["bundle"], first["bundle"]);
    conduct("rollback").ok();
    assert_eq!((&job()["bundle"], job()["scale"].as_u64()), (&first["bundle"], Some(0)));

    assert_eq!(
        conduct("down").stderr.split_once('\n').unwrap().1,
        "web: removed\nmigrate: removed\n"
    );
    assert!(node.bundles().unwrap().is_empty());
}

const BUILT: &str = "
name: notes
services:
  app:
    build: {context: app, args: {VERSION: '${VERSION:-1}'}}
    volumes: ['./data:/data']
    healthcheck: {test: [CMD, /busybox, test, -e, /ready]}
    stop_signal: KILL
    deploy: {update_config: {monitor: 0s}}
";

const DOCKERFILE: &str = r#"FROM scratch
COPY busybox /busybox
ARG VERSION
ENV VERSION=$VERSION
CMD ["/busybox", "sh", "-ec", "[ $VERSION != bad ]; echo $VERSION >> /data/starts; : > /ready; exec /busybox sleep 9999"]
"#;

#[test]
fn a_built_service_keeps_its_volume_through_updates_and_a_host_mount_needs_the_role() {
    if !images::available() || !have("buildah", "buildah") {
        return;
    }
    let mut cluster = Cluster::with(2, &["conduct.control.anonymous=off"]);
    let folder = cluster.folder().join("project");
    fs::create_dir_all(folder.join("app")).unwrap();
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).unwrap();
    write("compose.yaml", BUILT);
    write("app/Dockerfile", DOCKERFILE);
    run(Command::new("sh").args(["-c", "cp $(command -v busybox) app"]).current_dir(&folder)).ok();
    let (graph, state) = (folder.join("graph"), folder.join("state"));
    write(
        "storage.conf",
        &format!("[storage]\ndriver = 'vfs'\ngraphroot = {graph:?}\nrunroot = {state:?}\n"),
    );
    let token = run(&mut conduct(&cluster[0], &folder, "token create ci --role deploy"));
    cluster[0].log_in(token.ok().trim());
    let conduct = |line: &str| -> Ran {
        let mut command = conduct(&cluster[0], &folder, line);
        run(command
            .env("CONDUCT_BUILDER", "buildah")
            .env("CONTAINERS_STORAGE_CONF", folder.join("storage.conf")))
    };

    conduct("apply").ok();
    assert_eq!(conduct("diff").ok(), "");
    let top: Value = serde_json::from_str(conduct("top -o json").ok()).unwrap();
    let usage = &top["instances"][0]["usage"];
    assert!(usage["memoryBytes"].is_u64() && usage["memoryLimitBytes"].is_null(), "{top}");
    conduct("apply --env VERSION=bad").failed(1, "Rolled back");
    conduct("apply --env VERSION=2").ok();
    let down = conduct("down");
    assert!(down.stderr.contains("app: removed\nvolume notes/folder.data: stays on"), "{down:?}");
    assert!(cluster[0].bundles().unwrap().is_empty());
    conduct("apply --env VERSION=3").ok();
    let app = instances(&cluster[0], "notes-app").remove(0);
    assert_eq!(
        fs::read_to_string(format!("/proc/{}/root/data/starts", app.pid)).unwrap(),
        "1\n1\n2\n3\n"
    );

    let change =
        |keys: &str| write("compose.override.yaml", &format!("services:\n  app:\n    {keys}"));
    change(&format!("deploy: {{placement: {{constraints: [node.ip != {}]}}}}", app.host));
    conduct("apply").failed(5, &format!("is on {}", app.host));
    conduct("scale app=2").failed(5, "2 instances of app would write to the volume folder.data");
    change("volumes: ['/etc:/host:ro']");
    conduct("apply").failed(5, "admin");
    assert_eq!(instances(&cluster[0], "notes-app"), [app]);

    change("volumes: !override ['./data/inner:/data']");
    conduct("apply").failed(5, "its data is with notes/folder.data");

    let other = "name: notes
services:
  one: {build: {context: app, args: {VERSION: 4}}, volumes: ['old:/data'], stop_signal: KILL}
  two: {build: {context: app, args: {VERSION: 4}}, volumes: ['old:/data'], stop_signal: KILL}
volumes: {old: {external: true, name: '${OLD}'}}";
    write("other.yaml", other);
    conduct("apply --prune other.yaml --env OLD=typo").failed(3, "notes/typo does not exist");
    let pruned = conduct("apply --prune other.yaml --env OLD=folder.data");
    assert!(pruned.code == 0 && pruned.stderr.contains("app: removed"), "{pruned:?}");
    let starts = format!("/proc/{}/root/data/starts", instances(&cluster[0], "notes-two")[0].pid);
    assert_eq!(fs::read_to_string(starts).unwrap(), "1\n1\n2\n3\n4\n4\n");
    write("other.yaml", &other.replacen("volumes: ['old:/data']", "tmpfs: [/data]", 1));
    conduct("apply other.yaml --env OLD=folder.data").ok();

    let has_volume = || conduct("volume list").ok().contains("notes/folder.data");
    conduct("down -v other.yaml --env OLD=folder.data").ok();
    assert!(has_volume(), "it is external");
    conduct("down -v compose.yaml").failed(2, "these volumes are deleted: notes/folder.data");
    assert!(has_volume());
    let down = conduct("down -v --yes compose.yaml");
    assert!(down.code == 0 && down.stderr.contains("Removed notes/folder.data"), "{down:?}");
    assert!(!down.stderr.contains("stays on"), "{down:?}");
}

const UNCHECKED: &str = r#"
services:
  web:
    image: busybox
    command: [nc, -ll, -p, '80', -e, sh, -c, 'while read -r line && [ $${#line} -gt 1 ]; do :; done; ${ANSWER:-printf "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"}']
    stop_signal: KILL
"#;

#[test]
fn a_broken_release_without_a_check_goes_back_and_a_failing_check_is_named() {
    if !images::available() {
        return;
    }
    let registry = images::registry();
    let mut cluster =
        Cluster::with(2, &["conduct.ingress.enabled=on", "conduct.control.anonymous=off"]);
    let viewer = run(&mut cluster[0].conduct(&["token", "create", "vera", "--role", "view"]));
    cluster[1].log_in(viewer.ok().trim());
    let (node, ip) = (&cluster[0], cluster[0].ip());
    let apply = |project: &str, keys: &str| {
        let folder = cluster.folder().join(project);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("compose.yaml"), format!("{UNCHECKED}    {keys}\n")).unwrap();
        let mut command = conduct(node, &folder, "apply");
        command.envs([registry.variable()]);
        command
    };
    let break_release = |project: &str, keys: &str, at: SocketAddr, answer: &str| {
        let works = || {
            let response = http::request(at, "GET", "/", &[], b"")?;
            holds(response.status == 200, response)
        };
        run(&mut apply(project, keys)).ok();
        (0..10).for_each(|_| eventually("the first release answers", works));
        let load = Load::with_new_connections(at, "/", 9);
        let applied = run(apply(project, keys).env("ANSWER", answer));
        println!("{project}: {}{}", applied.stderr, load.end().line());
        applied.failed(1, "requests succeeded (old release: 100 %)");
        (0..4).for_each(|_| works().unwrap());
    };
    let errors = r#"printf "HTTP/1.1 500 No\r\nConnection: close\r\nContent-Length: 0\r\n\r\n""#;
    let mut ports = (8080..9000).filter(|port| TcpListener::bind((ip, *port)).is_ok());
    let break_release = &break_release;
    std::thread::scope(|scope| {
        // A node takes four uploads at once.
        for cases in [vec![("errors", errors), ("closes", "exit")], vec![("hangs", "sleep 999")]] {
            let cases: Vec<_> = cases.into_iter().zip(&mut ports).collect();
            scope.spawn(move || {
                for ((project, answer), port) in cases {
                    let keys = format!("ports: ['{port}:80']");
                    break_release(project, &keys, (ip, port).into(), answer);
                }
            });
        }
        let route = "x-conduct: {routes: [{path-beg: /, port: 80}]}";
        scope.spawn(move || break_release("routed", route, node.ingress(), "sleep 999"));

        run(&mut apply("private", "expose: [80]")).ok();
        let unseen = run(apply("private", "expose: [80]").env("ANSWER", "exit"));
        assert!(
            unseen.code == 0 && unseen.stderr.contains("web: has no health check"),
            "{unseen:?}"
        );

        let notes = cluster.folder().join("notes");
        let mut stuck = apply("private", "healthcheck: {test: 'cat /no/database'}");
        stuck.stdout(Stdio::null()).stderr(fs::File::create(&notes).unwrap());
        let mut stuck = stuck.spawn().unwrap();
        let (name, output) =
            ("the health check (cat) of the", "has not passed yet: the command exited");
        eventually("apply names the check", || {
            let notes = fs::read_to_string(&notes).unwrap();
            holds(notes.contains(name) && notes.contains(output), notes)
        });
        let [why, viewed] = [0, 1].map(|it| run(&mut cluster[it].conduct(&["why", "private-web"])));
        assert!(why.ok().contains(name) && why.stdout.contains(output), "{why:?}");
        assert!(viewed.ok().contains(name) && !viewed.stdout.contains("exited"), "{viewed:?}");
        run(&mut node.conduct(&["rollout", "abort", "private-web"])).ok();
        assert_eq!(stuck.wait().unwrap().code(), Some(1));
    });
}

/// Returns the id of a confirmed order.
fn order(shop: SocketAddr) -> u64 {
    eventually("the shop confirms an order", || {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        let begin = Instant::now();
        let response = http::request(shop, "POST", "/orders", &form, b"item=tea");
        eprintln!(
            "order: {:?} after {:.1?}",
            response.as_ref().map(|it| it.status),
            begin.elapsed()
        );
        let response = response?;
        holds(response.status == 201, response.text())?;
        Ok(response.json()["id"].as_u64().unwrap())
    })
}

/// In long tests, nodes die meanwhile.
#[test]
fn the_example_application_ships_each_confirmed_order() {
    if !images::available() {
        return;
    }
    let registry = images::registry();
    let mut cluster = Cluster::with(3, &["conduct.ingress.enabled=on"]);
    // The addresses belong to this cluster, but another program may listen on all addresses.
    let port =
        (8080..9000).find(|port| TcpListener::bind((cluster[0].ip(), *port)).is_ok()).unwrap();
    let line = format!("apply bundles/shop --env PORT={port} --env DB_PASSWORD=pa$$w0rd");
    let begin = Instant::now();
    let applied = run(conduct(&cluster[0], &root(), &line).envs([registry.variable()]));
    assert!(applied.ok().contains(&format!("{}:{port}", cluster[0].ip())), "{applied:?}");
    assert!(!applied.stderr.contains("warning"), "{applied:?}");

    let node_of = |name| cluster.number_of(&instances(&cluster[0], name)[0]);
    let database = node_of("shop-db");
    let others = [node_of("shop-queue"), node_of("shop-worker"), (database + 1) % 3];
    let victim = others.into_iter().find(|node| *node != database).unwrap();
    let shop = SocketAddr::from((cluster[3 - database - victim].ip(), port));
    eventually("the page answers", || {
        let page = http::request(shop, "GET", "/", &[], b"")?.text();
        holds(page.contains("<h1>Shop</h1>"), page)
    });
    eprintln!("{}the page answers after {:.1?}", applied.stderr, begin.elapsed());

    let mut confirmed = Vec::new();
    let all_are_shipped = |confirmed: &[u64]| {
        assert_eq!(BTreeSet::from_iter(confirmed).len(), confirmed.len(), "an id was given twice");
        eventually("each confirmed order has its parcel", || {
            let response = http::request(shop, "GET", "/orders", &[], b"")?;
            let orders: Vec<Value> =
                serde_json::from_slice(&response.body).map_err(|_| response.text())?;
            let is_shipped =
                |id: &u64| orders.iter().any(|it| it["id"] == *id && it["parcel"].is_string());
            holds(confirmed.iter().all(is_shipped), &orders)
        });
    };
    std::thread::scope(|scope| {
        let customer = scope.spawn(|| Vec::from_iter((0..10).map(|_| order(shop))));
        confirmed.extend((0..3).map(|_| order(shop)));
        if runs_long_tests() {
            cluster[victim].kill_all();
        }
        confirmed.extend(customer.join().unwrap());
    });
    confirmed.push(order(shop));
    all_are_shipped(&confirmed);

    if runs_long_tests() {
        cluster.start_node(victim);
        cluster.settle();
        confirmed.push(order(shop));
        cluster[database].kill_all();
        cluster.start_node(database);
        confirmed.push(order(shop));
        all_are_shipped(&confirmed);
    }
}
