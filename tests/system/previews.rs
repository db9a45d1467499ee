//! Tests a preview with a real container, ingress and snapshot.

use std::fs;
use std::process::Command;
use std::time::Duration;

use conduct_model::Digest;
use conduct_tests::client::{TestUser, WITH_AUTH};
use conduct_tests::tools::{have, have_root};
use conduct_tests::{Cluster, eventually, holds, http, images, run, wait_exited, within};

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

/// Runs `conduct up` for the project `shop`, whose one service has these keys.
fn up(
    user: &TestUser<'_>,
    cluster: &Cluster,
    options: &str,
    image: &str,
    keys: &str,
) -> conduct_tests::CommandOutput {
    let file = cluster.dir().join("compose.yaml");
    let text = format!("services: {{web: {{image: '{image}', stop_signal: KILL, {keys}}}}}");
    fs::write(&file, text).unwrap();
    user.conduct(&format!("up -p shop -f {} {options}", file.display()))
}

#[test]
fn a_preview_that_stops_accepting_connections_does_not_fail_the_health_check_of_a_node() {
    if !images::available() {
        return;
    }
    let registry = images::registry();
    let cluster = Cluster::with(1, &["conduct.ingress.enabled=on", WITH_AUTH[0]]);
    let node = &cluster[0];
    let admin = TestUser::admin(node);
    // An ordinary project cannot do it either, and `/status` does not ignore those.
    let stall = "httpd -f -p 80 & a=$$!; httpd -f -p 9009 & b=$$!; until [ -e /stall ]; do sleep 0.1; done; \
                 kill -STOP $$a $$b; for i in $$(seq 20); do nc 127.0.0.1 80 & nc 127.0.0.1 9009 & done; \
                 sleep 1; touch /stalled; sleep 9999";
    let keys = format!(
        "command: [sh, -c, '{stall}'], expose: [80], x-conduct: {{routes: [{{path-beg: /}}]}}"
    );
    up(&admin, &cluster, "--yes", &registry.image("busybox"), &keys).ok();
    admin.conduct("-p shop exec web -- touch /stall").ok();
    eventually("the backlogs are full", || {
        let found = admin.conduct("-p shop exec web -- ls /stalled");
        holds(found.code == 0, found)
    });

    // The ingress probes while these requests time out.
    for _ in 0..2 {
        let response = http::request(node.ingress(), "GET", "/", &[], &[]).unwrap();
        assert!(response.status >= 500, "{}", response.text());
        let status = http::request((node.ip(), 9009).into(), "GET", "/status", &[], &[]).unwrap();
        assert_eq!(status.status, 200, "{}", status.text());
    }
}

#[test]
fn a_preview_is_limited_by_default_and_status_names_it() {
    if !images::available() || !have_root() {
        return;
    }
    let registry = images::registry();
    let cluster = Cluster::with(1, &[WITH_AUTH[0], "conduct.capacity.memory=512MiB"]);
    let admin = TestUser::admin(&cluster[0]);
    let image = registry.image("busybox");
    up(&admin, &cluster, "--preview pr-1", &image, "command: sleep 9999").ok();
    let limits = "cat /proc/1/oom_score_adj /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes";
    let limits = admin.conduct(&format!("-p shop~pr-1 exec web -- {limits}"));
    assert_eq!(limits.stdout, "1000\n1073741824\n", "{limits:?}");

    // All previews together get half of the node's memory, whatever they ask for.
    let keys = "mem_limit: 8g, restart: always, command: dd if=/dev/zero of=/dev/null bs=300M";
    up(&admin, &cluster, "--preview pr-2 --no-wait", &image, keys).ok();
    eventually("status names the preview", || {
        let status = admin.conduct("status");
        holds(status.stdout.contains("Preview shop~pr-2: shop~pr-2/web reached a limit"), status)
    });
}

/// Starts a node whose state directory is a file system of 1 GiB.
fn start_on_small_disk() -> Cluster {
    let mut cluster = Cluster::with(1, &[WITH_AUTH[0], "conduct.volumes.copy-on-write=on"]);
    cluster[0].kill();
    let state = cluster[0].dir().display().to_string();
    let script = format!(
        "truncate -s 1G {state}.img; mkfs.ext4 -q -m 0 -d {state} {state}.img; mount {state}.img {state}; chmod 700 {state}"
    );
    run(Command::new("sh").args(["-ec", &script])).ok();
    cluster.start_node(0);
    cluster.settle();
    cluster
}

fn free_mib(cluster: &Cluster) -> u64 {
    let disk = nix::sys::statvfs::statvfs(cluster[0].dir()).unwrap();
    (disk.blocks_available() * disk.fragment_size()) >> 20
}

#[test]
fn unused_uploads_of_previews_are_bounded_and_yield_to_production() {
    if !have_root() || !have("mkfs.ext4", "e2fsprogs") {
        return;
    }
    let cluster = start_on_small_disk();
    let node = &cluster[0];
    let pull = TestUser::scoped(node, "pull", &["preview:shop"]);
    let admin = TestUser::admin(node);
    let upload = |user: &TestUser<'_>, number: u32| {
        let body = number.to_string() + &"x".repeat(8 << 20);
        // Every other upload stays unfinished.
        let digest = format!("?digest=sha256:{}", Digest::of(body.as_bytes()));
        let query = if number.is_multiple_of(2) { &digest } else { "" };
        let headers = [("Authorization", &*user.bearer())];
        let path = format!("/v2/shop/web/blobs/uploads/{query}");
        let response = http::request(node.control(), "POST", &path, &headers, body.as_bytes());
        response.is_ok_and(|response| response.status < 300)
    };

    let accepted = (0..100).take_while(|number| upload(&pull, *number)).count();
    assert!((20..=32).contains(&accepted), "{accepted}");
    assert!(upload(&admin, 100));

    admin.conduct("volume create shop/data --size 550MiB").ok();
    eventually("the uploads are gone", || holds(free_mib(&cluster) > 300, free_mib(&cluster)));
}

#[test]
fn the_project_files_of_a_preview_are_not_unpacked_into_the_reserve() {
    if !images::available() || !have_root() {
        return;
    }
    let registry = images::registry();
    let cluster = start_on_small_disk();
    let admin = TestUser::admin(&cluster[0]);
    fs::create_dir(cluster.dir().join("files")).unwrap();
    fs::write(cluster.dir().join("files/big"), vec![1; 100 << 20]).unwrap();
    // The reserve is about 240 MiB, so the files can be uploaded but not unpacked.
    let ballast = format!("{}M", free_mib(&cluster) - 380);
    run(Command::new("fallocate").args(["-l", &ballast, "ballast"]).current_dir(cluster[0].dir()))
        .ok();

    let keys = "command: sleep 9999, volumes: ['./files:/files:ro']";
    up(&admin, &cluster, "--preview pr-1 --no-wait", &registry.image("busybox"), keys).ok();
    let least_free_mib = std::thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            eventually("the preview has reached the reserve", || {
                let status = admin.conduct("status");
                holds(status.stdout.contains("Preview shop~pr-1"), status)
            });
        });
        let samples = std::iter::repeat_with(|| {
            std::thread::sleep(Duration::from_millis(5));
            free_mib(&cluster)
        });
        samples.take_while(|_| !waiter.is_finished()).min()
    });
    assert!(least_free_mib > Some(240), "{least_free_mib:?}");
}

#[test]
fn previews_leave_a_quarter_of_the_disk_to_production() {
    if !images::available() || !have_root() {
        return;
    }
    let registry = images::registry();
    let cluster = start_on_small_disk();
    let state = cluster[0].dir().display().to_string();
    let free_mib = || free_mib(&cluster);

    let admin = TestUser::admin(&cluster[0]);
    let image = registry.image("busybox");
    up(&admin, &cluster, "--preview pr-1", &image, "command: sleep 9999").ok();
    admin.conduct("volume create shop~pr-1/small").ok();
    let images = run(Command::new("find").args([&state, "-name", "disk.ext4"]));
    assert_eq!(images.ok().lines().count(), 1, "a plain directory has no hard limit");
    // The volume fits on the disk, so only the reserve can be the obstacle.
    let size = free_mib() - 128;
    let large = admin.conduct(&format!("volume create shop~pr-1/large --size {size}MiB"));
    assert!(large.code != 0 && large.stderr.contains("reserved for production"), "{large:?}");

    let attacks = [
        "fallocate -l 2G /big",
        "fallocate -l 2G /etc/hosts",
        "fallocate -l 2G /anonymous/big",
        "dd if=/dev/zero of=/big bs=1M count=2000",
    ];
    for (attack, number) in attacks.into_iter().zip(2..) {
        let keys = "command: sleep 9999, volumes: [/anonymous]";
        up(&admin, &cluster, &format!("--preview pr-{number}"), &image, keys).ok();
        let least_free_mib = std::thread::scope(|scope| {
            let command = format!("-p shop~pr-{number} exec web -- busybox {attack}");
            let admin = &admin;
            let attacker = scope.spawn(move || admin.conduct(&command));
            std::iter::repeat_with(free_mib).take_while(|_| !attacker.is_finished()).min()
        });
        // A disk this small has no reserve for what `dd` writes between two checks.
        assert!(attack.starts_with("dd") || least_free_mib > Some(500), "{least_free_mib:?}");

        eventually("the preview is stopped and its file is gone", || {
            let status = admin.conduct("status");
            let is_named = status.stdout.contains(&format!("Preview shop~pr-{number}"));
            holds(is_named && free_mib() > 500, (attack, free_mib(), status))
        });
    }
    eventually("the node has reported the free space", || {
        let created = admin.conduct("volume create shop/data --size 450MiB");
        holds(created.code == 0, created)
    });
}

/// Starts a preview that ignores its stop signal, and returns the PID of its process.
fn start_stubborn_preview(cluster: &Cluster, image: &str) -> u64 {
    let file = cluster.dir().join("compose.yaml");
    let keys = "command: sleep 9999, stop_signal: SIGWINCH, stop_grace_period: 10m";
    fs::write(&file, format!("services: {{web: {{image: '{image}', {keys}}}}}")).unwrap();
    let command = format!("up -p shop -f {} --preview pr-1", file.display());
    TestUser::admin(&cluster[0]).conduct(&command).ok();
    let is_sleep = |pid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "sleep\n")
    };
    cluster[0].processes().into_iter().find(is_sleep).unwrap().into()
}

#[test]
fn a_preview_is_killed_at_the_reserve_while_it_stops_and_while_the_daemon_is_down() {
    if !images::available() || !have_root() {
        return;
    }
    let registry = images::registry();
    for is_daemon_down in [false, true] {
        let mut cluster = start_on_small_disk();
        let pid = start_stubborn_preview(&cluster, &registry.image("busybox"));
        if is_daemon_down {
            cluster[0].kill();
        } else {
            let admin = TestUser::admin(&cluster[0]);
            admin.conduct("-p shop~pr-1 stop web --no-wait").ok();
            eventually("the instance is stopping", || {
                let instances = admin.conduct("-p shop~pr-1 ps");
                holds(instances.stdout.contains("stopping"), instances)
            });
        }

        let ballast = format!("{}M", free_mib(&cluster) - 100);
        let mut fill = Command::new("fallocate");
        run(fill.args(["-l", &ballast, "ballast"]).current_dir(cluster[0].dir())).ok();
        wait_exited(pid);
        let mut logs = Command::new("grep");
        logs.args(["-rqs", "-D", "skip", "--exclude=ballast", "reserved for production", "."]);
        run(logs.current_dir(cluster[0].dir())).ok();
    }
}

#[test]
fn a_preview_does_not_get_the_grace_period_that_it_asks_for() {
    if !images::available() {
        return;
    }
    let registry = images::registry();
    let cluster = Cluster::with(1, WITH_AUTH);
    let pid = start_stubborn_preview(&cluster, &registry.image("busybox"));
    TestUser::admin(&cluster[0]).conduct("-p shop~pr-1 stop web --no-wait").ok();
    wait_exited(pid);
}

#[test]
fn the_volumes_of_previews_do_not_lower_the_capacity_of_a_restarted_node() {
    if !images::available() || !have_root() {
        return;
    }
    let registry = images::registry();
    let image = registry.image("busybox");
    let mut cluster = start_on_small_disk();
    let admin = TestUser::admin(&cluster[0]);
    up(&admin, &cluster, "--preview pr-1", &image, "command: sleep 9999").ok();
    admin.conduct("volume create shop~pr-1/data --size 450MiB").ok();
    admin.conduct("-p shop~pr-1 stop web").ok();

    cluster[0].kill();
    cluster.start_node(0);
    cluster.settle();
    let keys = "command: sleep 9999, deploy: {replicas: 3}";
    up(&TestUser::admin(&cluster[0]), &cluster, "--yes", &image, keys).ok();
}

#[test]
fn previews_leave_half_of_the_host_ports_to_production() {
    if !images::available() {
        return;
    }
    let registry = images::registry();
    let cluster = Cluster::with(1, &[WITH_AUTH[0], "conduct.endpoints.last-port=10001"]);
    let admin = TestUser::admin(&cluster[0]);
    let image = registry.image("busybox");
    let keys = "command: sleep 9999, healthcheck: {disable: true}, \
        x-conduct: {component: {endpoints: {web: {bind-protocol: http, bind-port: 0}}}}";
    up(&admin, &cluster, "--preview pr-1", &image, keys).ok();
    up(&admin, &cluster, "--preview pr-2 --no-wait", &image, keys).ok();
    eventually("the second preview has reached the limit", || {
        let status = admin.conduct("status");
        holds(status.stdout.contains("host ports are reserved for production"), status)
    });
    up(&admin, &cluster, "--yes", &image, keys).ok();
}

#[test]
fn the_name_of_a_secret_variable_cannot_run_code_on_the_host() {
    if !images::available() {
        return;
    }
    let registry = images::registry();
    let cluster = Cluster::with(1, WITH_AUTH);
    let admin = TestUser::admin(&cluster[0]);
    // Bash evaluates what is assigned to this variable.
    let value = "x[$(echo ESCAPED >&2)]";
    conduct_tests::client::set_secret(&cluster[0], "shop/key", value);
    let keys = "command: sleep 9999, x-conduct: {conf: {secrets: {key: {env: RANDOM}}}}";
    up(&admin, &cluster, "--yes", &registry.image("busybox"), keys).ok();
    let environment = admin.conduct("-p shop exec web -- cat /proc/1/environ");
    assert!(environment.ok().contains(&format!("RANDOM={value}")), "{environment:?}");
}
