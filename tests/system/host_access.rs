//! Tests which host resources (network, directories and binaries) each kind of token can access.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use conduct_tests::client::TestUser;
use conduct_tests::images::{self, Registry};
use conduct_tests::networks::ExternalHost;
use conduct_tests::tools::have_root;
use conduct_tests::{Bundle, Cluster, CommandOutput, Node, eventually, holds};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::sys::statvfs::{FsFlags, statvfs};
use serde_json::json;

const WITH_TOKENS: &str = "conduct.control.anonymous=off";

/// Deploys a project with one idle container. `keys` are additional Compose keys for its service.
fn up(user: &TestUser<'_>, registry: &Registry, project: &str, keys: &str) -> CommandOutput {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("compose.yaml");
    let image = registry.image("busybox");
    let service = format!("image: '{image}', command: sleep 9999, stop_signal: KILL, {keys}");
    fs::write(&file, format!("services: {{app: {{{service}}}}}")).unwrap();
    user.conduct(&format!("up --no-wait --project {project} -f {}", file.display()))
}

fn bind(source: &Path) -> String {
    format!("volumes: ['{}:/data']", source.display())
}

#[track_caller]
fn wait_for_event(node: &Node, text: &str) {
    eventually(text, || {
        let events = node.get("/v2/events?count=100")?.text();
        holds(events.contains(text), events)
    });
}

#[test]
fn a_scoped_token_needs_a_grant_for_the_host_network() {
    if !images::available() {
        return;
    }

    let cluster = Cluster::with(1, &[WITH_TOKENS]);
    let registry = images::registry();
    let team = TestUser::scoped(&cluster[0], "team", &["shop-*"]);
    let partly = TestUser::scoped(&cluster[0], "partly", &["shop-*", "network:host"]);
    let granted = TestUser::team(&cluster[0], "granted", &["shop-*"]);

    for keys in ["network_mode: host", "extra_hosts: ['node:host-gateway']"] {
        up(&team, &registry, "shop", keys).failed(5, "--scope network:host");
    }
    let process = Bundle::ready(cluster.dir(), "shop-process", "");
    team.load(&process).failed(5, "--scope network:host");
    partly.load(&process).failed(5, "--scope process:host");

    granted.load(&process).ok();
    granted.conduct("run shop-process").ok();
    granted.conduct("exec shop-process true").ok();
    team.conduct("exec shop-process true").failed(5, "--scope network:host");
    partly.conduct("exec shop-process true").failed(5, "--scope process:host");
}

#[test]
fn no_instance_can_read_the_settings_or_the_hooks() {
    if !have_root() {
        return;
    }
    // Shared with instances, as /etc is.
    let etc = tempfile::tempdir().unwrap();
    fs::set_permissions(&etc, Permissions::from_mode(0o755)).unwrap();
    let [hooks, settings, other] =
        ["hooks", "conduct.conf", "other"].map(|name| etc.path().join(name));
    fs::create_dir(&hooks).unwrap();
    fs::write(hooks.join("dns"), "API_TOKEN=private\n").unwrap();
    fs::write(&settings, "# private\n").unwrap();
    fs::write(&other, "public\n").unwrap();

    let mut cluster = Cluster::start(1);
    cluster[0].kill();
    cluster[0].read_settings_from(&settings);
    let shared = [etc.path(), &conduct_tests::binary("ready")];
    let shared = format!("conduct.isolation.read-only-paths={shared:?}");
    cluster.start_node_with(0, &[&shared, &format!("conduct.hooks-dir={}", hooks.display())]);
    cluster.settle();
    let id = cluster.load(0, &Bundle::ready(cluster.dir(), "reader", ""));
    cluster.run(0, &id, 1);

    let line = format!("exec reader -- grep -rh . {}", etc.path().display());
    assert_eq!(conduct_tests::client::conduct(&cluster[0], &line).stdout, "public\n");
}

#[test]
fn a_symlink_in_a_volume_does_not_make_root_truncate_a_file() {
    if !images::available() || !have_root() {
        return;
    }
    let cluster = Cluster::with(1, &[WITH_TOKENS]);
    let registry = images::registry();
    let admin = TestUser::admin(&cluster[0]);
    let file = cluster.dir().join("compose.yaml");
    let service =
        format!("image: '{}', command: sleep 9999, stop_signal: KILL", registry.image("busybox"));
    let text =
        format!("services: {{app: {{{service}, volumes: ['data:/data']}}}}\nvolumes: {{data: }}");
    fs::write(&file, text).unwrap();
    admin.conduct(&format!("up -p shop -f {}", file.display())).ok();

    // The peer of a replicated volume can write anywhere in its file system.
    let victim = cluster.dir().join("victim");
    fs::write(&victim, "precious").unwrap();
    let copy = fs::read_dir(cluster[0].dir().join("volumes/shop/data")).unwrap().next().unwrap();
    let marker = copy.unwrap().path().join("remapping-owners");
    std::os::unix::fs::symlink(&victim, &marker).unwrap();
    admin.conduct("-p shop restart app").ok();
    assert!(!marker.is_symlink());
    assert_eq!(fs::read_to_string(victim).unwrap(), "precious");
}

#[test]
fn a_service_with_a_volume_stays_on_the_node_that_has_its_read_only_directory() {
    if !images::available() {
        return;
    }

    let cluster = Cluster::with(2, &[WITH_TOKENS]);
    let registry = images::registry();
    // All nodes share a file system, but only one daemon can follow this link.
    let link = cluster.dir().join("certificates");
    std::os::unix::fs::symlink(format!("/proc/self/task/{}", cluster[1].pid()), &link).unwrap();

    let mounts = format!("volumes: ['./data:/data', '{}:/certificates:ro']", link.display());
    let output = up(&TestUser::admin(&cluster[0]), &registry, "shop", &mounts);

    let expected = format!("app: runs only on {}", cluster[1].ip());
    assert!(output.stderr.contains(&expected), "{output:?}");
}

#[test]
fn a_directory_grant_gives_access_to_nothing_outside_the_directory() {
    if !(images::available() && have_root()) {
        return;
    }

    let cluster = Cluster::with(1, &[WITH_TOKENS]);
    let node = &cluster[0];
    let registry = images::registry();
    let host = tempfile::tempdir_in("/var/tmp").unwrap();
    fs::set_permissions(&host, Permissions::from_mode(0o755)).unwrap();
    let granted = host.path().join("shop");
    let data = granted.join("data");
    let grants = [&*granted, cluster.dir()].map(|path| format!("dir:{}", path.display()));
    let ci = TestUser::scoped(node, "ci", &["shop*", &grants[0], &grants[1]]);
    let admin = TestUser::admin(node);

    for scope in ["dir:/", "dir:srv", "dir:/srv/..", "dir:/srv/*"] {
        admin.conduct(&format!("token create a --role deploy --scope {scope}")).failed(1, "dir:");
    }
    for outside in [host.path().join("shopping"), granted.join("../other")] {
        up(&ci, &registry, "shop", &bind(&outside)).failed(5, "outside the scope of ci");
    }
    let shared = format!("volumes: ['{}:/data:rshared']", data.display());
    up(&ci, &registry, "shop", &shared).failed(5, "needs the admin role");

    up(&ci, &registry, "shop", &bind(&data)).ok();
    eventually("the container plants a symlink", || {
        let output =
            ci.conduct(&format!("exec shop-app ln -s {} /data/link", host.path().display()));
        holds(data.join("link").is_symlink(), output)
    });
    assert_eq!(granted.metadata().unwrap().mode() & 0o777, 0o700);
    mknod(&data.join("null"), SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).unwrap();
    ci.conduct("exec shop-app cat /data/null").failed(1, "Permission denied");

    for (user, project) in [(&ci, "shopci"), (&admin, "shopadmin")] {
        up(user, &registry, project, &bind(&data.join("link").join(project))).ok();
        wait_for_event(node, &format!("{project}: link is a symlink"));
        assert!(!host.path().join(project).exists());
    }

    assert_eq!(ci.request(node, "POST", "/v2/node-paths", r#"["/etc"]"#).status, 403);
    let probe = json!([data, data.join("link/shop")]).to_string();
    let found = ci.request(node, "POST", "/v2/node-paths", &probe).json();
    assert_eq!(found[0]["present"], json!([data]));

    up(&ci, &registry, "shopstate", &bind(cluster.dir())).ok();
    wait_for_event(node, "which no scope can grant");

    // The container could change the mode of this directory, and expose its setuid files.
    if !statvfs(&granted).unwrap().flags().contains(FsFlags::ST_NOSUID) {
        up(&ci, &registry, "shopsetuid", &bind(&granted)).ok();
        wait_for_event(node, "could run setuid files");
    }
}

#[test]
fn reading_the_time_zone_of_a_node_needs_no_grant() {
    if !images::available() {
        return;
    }
    let cluster = Cluster::with(1, &[WITH_TOKENS]);
    let registry = images::registry();
    let ci = TestUser::scoped(&cluster[0], "ci", &["shop*"]);

    up(&ci, &registry, "shop", "volumes: ['/etc/localtime:/zone']").failed(5, "outside the scope");
    up(&ci, &registry, "shop", "volumes: ['/etc/localtime:/zone:ro']").ok();
    eventually("the container runs", || {
        let output = ci.conduct("exec shop-app true");
        holds(output.code == 0, output)
    });
}

#[test]
fn a_scoped_token_cannot_pull_from_a_floating_ip() {
    let Some(_outside) = ExternalHost::start() else { return };
    let cluster = Cluster::with(1, &[WITH_TOKENS]);
    let node = &cluster[0];
    let path = format!("/v2/floating-ips/{}", ExternalHost::IP);
    let added = TestUser::admin(node).request(node, "PUT", &path, r#"{"interface": "missing"}"#);
    assert_eq!(added.status, 200, "{}", added.text());

    let team = TestUser::scoped(node, "team", &["shop-*"]);
    let body =
        json!({"source": {"image": format!("{}:1/app:1", ExternalHost::IP)}, "part": "named"});
    let response = team.request(node, "POST", "/v2/image-part", &body.to_string());
    response.check_error(424, "pull-failed", "is not allowed");
}

#[test]
fn up_warns_of_root_access_and_a_node_can_deny_it_to_administrators() {
    if !images::available() {
        return;
    }

    let cluster = Cluster::with(1, &[WITH_TOKENS, "conduct.isolation.host-access=off"]);
    let registry = images::registry();
    let admin = TestUser::admin(&cluster[0]);

    for (project, keys, setting, is_root) in [
        ("capability", "cap_add: [SYS_ADMIN]", "the capability SYS_ADMIN", true),
        ("writer", "volumes: ['/etc:/host']", "the bind mount /etc", true),
        ("reader", "volumes: ['/usr:/host:ro']", "the bind mount /usr", false),
    ] {
        let output = up(&admin, &registry, project, keys);
        output.ok();
        assert_eq!(
            output.stderr.contains("app gets root access to its node"),
            is_root,
            "{output:?}"
        );
        wait_for_event(&cluster[0], &format!("this node does not allow {setting}"));
    }
}

#[test]
fn a_scoped_token_cannot_probe_the_ports_of_a_node_through_pulls() {
    let cluster = Cluster::with(1, &[WITH_TOKENS]);
    let team = TestUser::scoped(&cluster[0], "team", &["shop-*"]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();

    for host in ["0.0.0.0", "127.0.0.1", "127.1", "0x7f.1", "localhost"] {
        let body = json!({"source": {"image": format!("{host}:{port}/app:1")}, "part": "named"});
        let response = team.request(&cluster[0], "POST", "/v2/image-part", &body.to_string());
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "{host}");
        response.check_error(424, "pull-failed", "is not allowed");
    }
}
