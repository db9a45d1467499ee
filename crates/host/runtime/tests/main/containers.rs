//! Containers through the real runc.

use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use conduct_bundle::archive::{Mode, Packing};
use conduct_model::runtime::{Adopted, ExitStatus};
use conduct_model::{BundleId, FileSystemType};
use conduct_runtime::detect_component_support;
use serde_json::{Value, json};

use crate::host::{CONF, Host, Setup, packing, sigkill};
use crate::image::{pack_image, pack_image_with_layer, pack_runtime_bundle};
use crate::tools::{
    alive, eventually, groups_of, have, have_containers, have_groups, have_root, parent_of,
};

const DOCKER_CAPABILITIES: &str = "CapEff:\t00000000a80425fb";

/// A descriptor with one container.
fn conf(kind: &str, words: &[&str], more: &str) -> String {
    let words = json!(words);
    format!(
        r#"{CONF}
        components.web {{
          description = "", file-system-type = {kind}
          start-command = {words}
          endpoints.web {{ bind-protocol = http, bind-port = 0 }}
        }}
        {more}"#
    )
}

fn with_conf(conf: &str) -> Packing<'static> {
    let mut packing = packing();
    packing.bytes("bundle.conf", Mode::FILE, conf).expect("a path");
    packing
}

/// A bundle whose container runs a shell script.
pub(crate) fn image(host: &Host, script: &str, more: &str) -> BundleId {
    image_as_it_is(host, &json!({ "Cmd": ["/bin/sh", "-c", script] }), more)
}

/// A bundle whose image says itself how it is run.
pub(crate) fn image_as_it_is(host: &Host, run: &Value, more: &str) -> BundleId {
    let mut packing = with_conf(&conf("oci-image", &[], more));
    pack_image(&mut packing, "web", run);
    BundleId::plain(host.folder.store(&packing))
}

fn foreign(host: &Host, config: &Value) -> BundleId {
    let mut packing = with_conf(&conf("oci-bundle", &[], ""));
    pack_runtime_bundle(&mut packing, "web", config);
    BundleId::plain(host.folder.store(&packing))
}

#[tokio::test]
async fn a_container_can_give_up_all_capabilities_and_its_writable_root() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let script = r#"grep -E '^(CapEff|CapBnd|NoNewPrivs|Seccomp):' /proc/self/status
        touch /etc/mine || echo "root is read-only"
        touch /tmp/mine /run/mine && echo "scratch is not"
        unshare -m true || echo "no namespaces"
        mount -t tmpfs x /tmp || echo "no mounts"
        cat /proc/keys; ls /sys/firmware; echo $$
        exit 7"#;
    let bundle =
        image(&host, script, "components.web.container { read-only = true, cap-drop = [ALL] }");
    let (instance, ..) = host.start(bundle).await;
    assert_eq!(host.ended(instance).await.status, ExitStatus::Code(7));
    let output = host.output(instance);
    for line in [
        "CapEff:\t0000000000000000",
        "CapBnd:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
        "root is read-only",
        "scratch is not",
        "no namespaces",
        "no mounts",
        "1",
    ] {
        assert!(output.iter().any(|found| found == line), "{line}: {output:#?}");
    }
    let errors = ["touch:", "unshare:", "mount:", "CapEff", "CapBnd", "NoNew", "Seccomp"];
    let known = |line: &&String| {
        errors.iter().any(|start| line.starts_with(start))
            || line.starts_with("root is")
            || line.starts_with("scratch")
            || line.starts_with("no ")
            || *line == "1"
    };
    let rest: Vec<_> = output.iter().filter(|line| !known(line)).collect();
    assert!(rest.is_empty(), "what is masked is empty: {rest:?}");
}

#[tokio::test]
async fn root_in_a_container_is_an_unprivileged_user_on_the_host() {
    if !have_containers() || !have_root() {
        return;
    }
    let mut host = Host::new().await;
    let bundle = image(&host, "id; exec sleep 1000", "");
    let (instance, pid, _) = host.start(bundle).await;
    let output = host.lines(instance, 1).await;
    assert!(output[0].1.starts_with("uid=0(root)"), "{output:?}");
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let users = status.lines().find_map(|line| line.strip_prefix("Uid:\t")).unwrap();
    let user: u32 = users.split('\t').next().unwrap().parse().unwrap();
    assert!(user >= 0x8_0000, "{user}");
    host.kill_and_wait(instance).await;
}

#[tokio::test]
async fn an_image_runs_with_its_own_settings_and_the_bundles_variables() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let run = json!({
        "Entrypoint": ["/bin/sh", "-c"],
        "Cmd": ["echo $OWN $WEB_HOST $BUNDLE_NAME [$HOME_OF_HOST]; id -u; id -g; echo $PWD; exec sleep 1000"],
        "Env": ["OWN=image", "BUNDLE_NAME=overridden"],
        "User": "web", "WorkingDir": "/data", "Labels": {"a": "b"},
    });
    let bundle = image_as_it_is(&host, &run, "");
    let (instance, _, ports) = host.start(bundle).await;
    let output: Vec<String> =
        host.lines(instance, 4).await.into_iter().map(|(_, text)| text).collect();
    let port = ports["web"].host;
    let own = nix::unistd::geteuid().is_root();
    let (user, group) = if own { ("7", "8") } else { ("0", "0") };
    assert_eq!(output, [&format!("image http://127.0.0.1:{port} shop []"), user, group, "/data"]);
    host.kill_and_wait(instance).await;
}

#[tokio::test]
async fn isolated_scripts_expand_the_command_and_choose_the_containers_variables() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let words = [
        "/bin/sh",
        "-c",
        "echo $0 $1; env; echo done; exec sleep 1000",
        "$WEB_BIND_PORT",
        "$(echo as process $$)",
    ];
    let mut packing = with_conf(&conf("oci-image", &words, ""));
    pack_image(&mut packing, "web", &json!({}));
    let script = "export MINE=mine KEPT=kept CONTAINER_ENV=$CONTAINER_ENV:MINE";
    packing.bytes("runtime-config.sh", Mode::FILE, script).unwrap();
    let bundle = BundleId::plain(host.folder.store(&packing));
    let (instance, _, ports) = host.start(bundle).await;
    let is_done = || host.output(instance).iter().any(|line| line == "done");
    eventually("it has told all", is_done).await;
    let output = host.output(instance);
    assert_eq!(output[0], format!("{} as process 2", ports["web"].bind));
    assert!(output.contains(&"MINE=mine".to_owned()), "{output:?}");
    assert!(!output.iter().any(|line| line.starts_with("KEPT=")), "{output:?}");
    host.kill_and_wait(instance).await;
}

#[tokio::test]
async fn a_volume_outlives_its_instances_and_is_shared_within_its_system_only() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let files = host.create_volume("shop/files", None).await;
    host.create_volume("other/files", None).await;
    let script = "cat /data/*; echo \"from $BUNDLE_TAGS\" >> /data/log; echo written";
    let run =
        |more: &str| json!({ "Cmd": ["/bin/sh", "-c", format!("{script}{more}")], "User": "web" });
    let volume = "components.web.volumes { files = /data }";
    let releases = [
        (format!("{volume}, tags = [first]"), vec!["written"]),
        (
            format!("{volume}, tags = [second], name = other, system-version = 2"),
            vec!["from first", "written"],
        ),
        (format!("{volume}, tags = [third], system = other"), vec!["written"]),
    ];
    for (more, expected) in releases {
        let bundle = image_as_it_is(&host, &run(""), &more);
        let (instance, ..) = host.start(bundle).await;
        assert_eq!(host.ended(instance).await.status, ExitStatus::Code(0), "{more}");
        let mut output = host.output(instance);
        output.retain(|line| !line.contains("No such file"));
        assert_eq!(output, expected, "{more}");
    }
    let found = std::fs::metadata(host.volume_folder(&files).await).unwrap();
    if nix::unistd::geteuid().is_root() {
        assert_eq!(found.uid() % 0x1_0000, 7, "it belongs to whom the image says");
        assert_eq!(found.mode() & 0o777, 0o700);
    }
}

#[tokio::test]
async fn an_image_is_unpacked_only_once() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let bundle = image(&host, "exit 0", "");
    for _ in 0..2 {
        let (instance, ..) = host.start(bundle).await;
        host.ended(instance).await;
    }
    let unpacked = std::fs::read_dir(host.folder.path().join("images")).unwrap();
    assert_eq!(unpacked.filter(|it| it.as_ref().unwrap().path().is_dir()).count(), 1);
}

#[tokio::test]
async fn a_bundle_cannot_use_an_unpacked_layer_by_naming_its_digest() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    host.run(image(&host, "exit 0", "")).await;

    let mut packing = with_conf(&conf("oci-image", &["/bin/sh"], "system = other"));
    pack_image_with_layer(&mut packing, "web", &json!({}), b"forged");
    let error = host.start_error(BundleId::plain(host.folder.store(&packing))).await;
    assert!(error.contains("is damaged"), "{error}");
}

#[tokio::test]
async fn a_runtime_bundle_cannot_choose_its_capabilities() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let config = json!({
        "ociVersion": "1.0.2",
        "root": { "path": "rootfs", "readonly": false },
        "process": {
            "args": ["/bin/busybox", "sh", "-c", "/bin/busybox grep CapEff /proc/self/status
                      echo $OWN $WEB_BIND_PORT; /bin/busybox touch /x && echo writable; exit 3"],
            "env": ["OWN=own"], "cwd": "/",
            "user": { "uid": 0, "gid": 0 },
            "capabilities": { "effective": ["CAP_SYS_ADMIN"], "bounding": ["CAP_SYS_ADMIN"] },
        },
        "linux": { "namespaces": [{ "type": "pid" }] },
    });
    let bundle = foreign(&host, &config);
    let (instance, _, ports) = host.start(bundle).await;
    assert_eq!(host.ended(instance).await.status, ExitStatus::Code(3));
    let output = host.output(instance);
    assert!(output.contains(&DOCKER_CAPABILITIES.to_owned()), "{output:?}");
    assert!(output.contains(&format!("own {}", ports["web"].bind)), "{output:?}");
    assert!(output.contains(&"writable".to_owned()), "{output:?}");
}

#[tokio::test]
async fn the_script_of_a_container_changes_neither_the_node_nor_the_root_of_the_container() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let mark = host.folder.path().join("escaped");
    let mut packing = with_conf(&conf("oci-bundle", &["/bin/busybox", "ls", "/bin"], ""));
    pack_runtime_bundle(&mut packing, "web", &json!({ "process": { "cwd": "/" } }));
    let script = format!(
        "exec 2> /dev/null; touch {mark:?}; echo > ../../web.plan.json
         mv web/rootfs web/old; ln -s / web/rootfs; export LD_PRELOAD=/missing.so"
    );
    packing.bytes("runtime-config.sh", Mode::FILE, script).unwrap();
    let (instance, ..) = host.start(BundleId::plain(host.folder.store(&packing))).await;
    host.ended(instance).await;
    assert_eq!(host.output(instance), ["busybox"]);
    assert!(!mark.exists());
}

#[tokio::test]
async fn images_do_not_count_as_disk_space_and_all_systems_share_their_layers() {
    if !have_containers() {
        return;
    }
    let mut host = Host::with(Setup::default()).await;
    let script = "busybox head -c 1000000 /dev/zero > /new; echo written; exec sleep 1000";
    let (instance, ..) = host.start(image(&host, script, "disk-space = 1100000")).await;
    eventually("it has written", || host.output(instance) == ["written"]).await;
    let written = host.runtime.disk_use().unwrap()[&instance];
    assert!((1_000_000..1_100_000).contains(&written), "{written}");
    host.kill_and_wait(instance).await;

    // With root, each system has its own user ids.
    let (unpacked, script) = (
        host.runtime.unpacked_bytes().unwrap(),
        "busybox stat -c %u /bin/busybox; exec sleep 1000",
    );
    let mut running = Vec::new();
    for name in ["a", "b"] {
        let (instance, ..) = host.start(image(&host, script, &format!("system = {name}"))).await;
        eventually("root owns the files", || host.output(instance) == ["0"]).await;
        running.push(instance);
    }
    assert_eq!(host.runtime.unpacked_bytes().unwrap(), unpacked);

    std::fs::remove_dir_all(host.folder.path().join("archives")).unwrap();
    host.runtime.remove_unused_layers().unwrap();
    assert_eq!(host.runtime.unpacked_bytes().unwrap(), unpacked);
    for instance in running {
        host.kill_and_wait(instance).await;
    }
    let is_removed = || {
        host.runtime.remove_unused_layers().unwrap();
        host.runtime.unpacked_bytes().unwrap() == 0
    };
    eventually("the layer is removed", is_removed).await;
}

#[tokio::test]
async fn a_runtime_bundle_with_host_mounts_is_refused() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let bundle = foreign(
        &host,
        &json!({ "process": { "args": ["x"], "cwd": "/" },
            "mounts": [{ "destination": "/host", "type": "bind", "source": "/", "options": ["rbind"] }] }),
    );
    assert_eq!(
        host.start_error(bundle).await,
        "could not prepare the image of component web: \
         config.json mounts / of the host; only volumes may be mounted"
    );
}

#[tokio::test]
async fn an_invalid_image_and_a_missing_program_are_reported() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let mut packing = with_conf(&conf("oci-image", &["/bin/sh"], ""));
    packing.bytes("web/readme", Mode::FILE, "nothing").unwrap();
    let bundle = BundleId::plain(host.folder.store(&packing));
    let why = host.start_error(bundle).await;
    assert!(why.starts_with("could not prepare the image of component web: "), "{why}");

    let mut packing = with_conf(&conf("oci-image", &["/bin/nowhere"], ""));
    pack_image(&mut packing, "web", &json!({}));
    let bundle = BundleId::plain(host.folder.store(&packing));
    let why = host.start_error(bundle).await;
    assert!(why.contains("/bin/nowhere") && why.to_lowercase().contains("no such file"), "{why}");
    host.wait_until_nothing_is_left().await;
}

#[tokio::test]
async fn a_container_that_ignores_sigterm_is_killed_with_its_processes() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let script = "trap '' TERM; sleep 1000 & echo up; while true; do sleep 1000; done";
    let bundle = image(&host, script, "");
    let (instance, pid, _) = host.start(bundle).await;
    host.lines(instance, 1).await;
    host.stop(instance, conduct_model::Span::millis(200));
    assert_eq!(host.ended(instance).await.status, ExitStatus::Signal(9));
    assert!(!alive(pid));
    host.wait_until_nothing_is_left().await;
}

#[tokio::test]
async fn a_container_keeps_running_without_a_daemon_and_is_adopted() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let script = "trap 'exit 9' TERM; echo up; while true; do sleep 0.01; done";
    let bundle = image(&host, script, "");
    let (instance, pid, ports) = host.start(bundle).await;
    host.lines(instance, 1).await;
    let mut host = host.reopen().await;
    let Adopted::Alive { address, .. } = host.adopted[&instance] else { panic!("it has ended") };
    assert!(address.is_some());
    assert_eq!(host.adopted[&instance], Adopted::Alive { pid, ports, address, started: false });
    assert_eq!(host.stop_and_wait(instance).await.status, ExitStatus::Code(9));
    host.wait_until_nothing_is_left().await;
}

#[tokio::test]
async fn a_container_whose_shim_was_killed_is_removed() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let bundle = image(&host, "exec sleep 1000", "");
    let (instance, pid, _) = host.start(bundle).await;
    let shim = parent_of(pid);
    sigkill(shim);
    assert_eq!(host.ended(instance).await.status, ExitStatus::Unknown);
    assert!(!alive(pid));
    assert_eq!(host.folder.container_count(instance), 0);
    host.wait_until_nothing_is_left().await;
}

#[test]
fn containers_are_supported_only_with_runc() {
    if !have_containers() {
        return;
    }
    let none = std::path::Path::new("/nowhere/docker");
    let found = detect_component_support("runc".as_ref(), none);
    assert!(found.kinds.contains(&FileSystemType::OciImage), "{found:?}");
    let found = detect_component_support("/nowhere/runc".as_ref(), none);
    assert_eq!(found.kinds, [FileSystemType::Universal].into());
    assert!(
        found.warnings[0].contains("oci-image and oci-bundle: /nowhere/runc is not installed"),
        "{found:?}"
    );
}

#[tokio::test]
async fn a_container_changes_its_own_layer_and_its_user_and_still_opens_its_output() {
    if !have_containers() || !have_root() {
        return;
    }
    let mut host = Host::new().await;
    let script = "set -e; grep CapEff /proc/self/status; cat /seed/file; rm /seed/file
        touch /mine /etc/mine; chown 7 /mine
        su web -s /bin/sh -c 'touch /tmp/a /dev/shm/a; : > /dev/stderr; id -u > /dev/stdout'";
    let bundle = image(&host, script, "");
    for _ in 0..2 {
        assert_eq!(host.run(bundle).await, [DOCKER_CAPABILITIES, "of the image", "7"]);
    }
}

#[tokio::test]
async fn the_layer_counts_as_disk_space_with_its_deleted_open_files() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let script = "exec 3> /hidden; rm /hidden; head -c 8000000 /dev/zero >&3
        head -c 8000000 /dev/zero > /plain; exec sleep 1000";
    let (instance, ..) = host.start(image(&host, script, "disk-space = 12 MB")).await;
    assert!(host.ended(instance).await.out_of_disk);
    assert!(!host.folder.of(instance, "layers").exists());
}

#[tokio::test]
async fn a_container_sees_no_file_system_that_the_node_has_below_sys() {
    if !have_containers() || !nix::unistd::geteuid().is_root() {
        return;
    }
    let mut host = Host::new().await;
    // Control groups are mounted a second time if the node's are there too.
    let script = r#"busybox awk '$2 ~ "^/sys" && (seen[$2]++ || $4 !~ "^ro" && $3 != "tmpfs")' /proc/mounts
        busybox ls /sys/kernel/debug /sys/firmware | grep -v -e : -e '^$'; grep -c '^sysfs /sys ' /proc/mounts"#;
    assert_eq!(host.run(image(&host, script, "")).await, ["1"]);
}

#[tokio::test]
async fn the_settings_of_a_component_replace_those_of_its_image() {
    if !have_containers() || !have_groups() || !have("tini-static", "tini") {
        return;
    }
    let mut host = Host::new().await;
    let script = r#"echo $(id -u) $PWD $(hostname) $PPID $(ulimit -n) "$PW" $UID
        grep -o 'size=2048k' /proc/mounts; busybox strings /proc/$$/environ | grep ^a.b; cd /sys/fs/cgroup
        cat memory.max memory/memory.limit_in_bytes 2> /dev/null
        grep -sho ^150000 cpu.max cpu/cpu.cfs_quota_us; true"#;
    let more = format!(
        r#"cpu-limit = 1.5, memory-limit = 128 MiB
        environment {{ PW = "pa$$w0rd '", UID = 5, "a.b" = c }}
        components.web.container {{
          entrypoint = [sh, "-c"], command = [{script:?}], user = web, working-dir = /new
          hostname = box, init = true, shm-size = 2 MiB, ulimits.nofile = 500
        }}"#
    );
    let run = json!({ "Entrypoint": ["a"], "Cmd": ["b"], "User": "unknown", "Env": ["PW=image"] });
    assert_eq!(
        host.run(image_as_it_is(&host, &run, &more)).await,
        ["7 /new box 1 500 pa$$w0rd ' 5", "size=2048k", "a.b=c", "134217728", "150000"]
    );
}

#[tokio::test]
async fn a_volume_takes_over_the_folder_of_its_image_once_and_never_one_of_the_node() {
    if !have_containers() || !have_root() {
        return;
    }
    let mut host = Host::new().await;
    let script =
        "cat /seed/file; stat -c '%u %g %a %F' /seed/*; ls /outside/; echo new > /seed/file";
    host.create_volume("shop/a", Some(8 << 20)).await;
    let volumes = "components.web.volumes { a = /seed, b { path = /outside, per-node = true } }";
    let bundle = image(&host, script, volumes);
    for text in ["of the image", "new"] {
        assert_eq!(host.run(bundle).await, [text, "7 8 640 regular file", "0 0 777 symbolic link"]);
    }
}

#[tokio::test]
async fn hard_linked_files_keep_their_owner_when_they_fill_a_volume() {
    if !have_containers() || !have_root() {
        return;
    }
    let mut host = Host::new().await;
    host.create_volume("shop/a", None).await;
    let bundle = image(&host, "stat -c '%u %g %h' /linked/*", "components.web.volumes.a = /linked");
    assert_eq!(host.run(bundle).await, ["7 8 2", "7 8 2"]);
}

#[tokio::test]
async fn an_empty_volume_gets_the_declared_owner_and_mode_and_one_with_data_keeps_its_own() {
    if !have_containers() || !have_root() {
        return;
    }
    let mut host = Host::new().await;
    host.create_volume("shop/a", None).await;
    for settings in [r#"owner = "40:41", mode = 0750"#, "owner = 50, mode = 0700"] {
        let volumes = format!("components.web.volumes.a {{ path = /seed, {settings} }}");
        let bundle = image(&host, "stat -c '%u %g %a' $CONDUCT_VOLUME_A /seed/file", &volumes);
        assert_eq!(host.run(bundle).await, ["40 41 750", "40 41 640"]);
    }
}

#[tokio::test]
async fn a_container_mounts_its_configuration_and_any_path_of_the_node_but_its_state() {
    if !have_containers() {
        return;
    }
    let shared = tempfile::tempdir().unwrap();
    let (file, link) = (shared.path().join("file"), shared.path().join("link"));
    std::fs::write(&file, "of the host\n").unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o666)).unwrap();
    let mut host = Host::new().await;
    symlink(host.folder.path(), &link).unwrap();
    let script = "exec 2> /dev/null; cat /etc/one /all/one /memory/host
        for file in /etc/one /all/one /memory/host /memory/new; do touch $file && echo $file; done";
    let with = |host: &Host, mount: String| {
        let mut packing = with_conf(&format!(
            "components.web.container.mounts {{
              /etc/one {{ type = configuration, source = files/one, read-only = true }}
              /all {{ type = configuration, source = files }}
              /memory.type = tmpfs
              /memory/host {{ type = host, {mount} }}
            }}"
        ));
        packing.bytes("files/one", Mode::FILE, "one\n").unwrap();
        let attack = "ln -sf /etc/passwd ${BASH_SOURCE%/*}/files/one";
        packing.bytes("runtime-config.sh", Mode::FILE, attack).unwrap();
        BundleId { configuration: Some(host.folder.store(&packing)), ..image(host, script, "") }
    };
    assert_eq!(
        host.run(with(&host, format!("source = {file:?}, read-only = true"))).await,
        ["one", "one", "of the host", "/all/one", "/memory/new"]
    );
    for path in [host.folder.path().join("new"), link] {
        let why =
            host.start_error(with(&host, format!("source = {path:?}, read-only = true"))).await;
        assert!(why.contains("is in the state folder"), "{why}");
    }
    host.wait_until_nothing_is_left().await;
}

#[tokio::test]
async fn a_symlink_in_the_image_cannot_make_one_mount_hide_another() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let uploads = host.create_volume("shop/uploads", None).await;
    // In the image, /app/uploads is a symlink to /storage/uploads.
    let with_tmpfs_at = |host: &Host, target: &str| {
        let mounts = format!(
            "components.web {{ volumes.uploads = /app/uploads, container.mounts.{target}.type = tmpfs }}"
        );
        image(host, "busybox mkdir -p /storage/uploads; touch /app/uploads/photo", &mounts)
    };

    host.run(with_tmpfs_at(&host, "/storage")).await;
    assert!(host.volume_folder(&uploads).await.join("photo").exists());

    let error = host.start_error(with_tmpfs_at(&host, "/storage/uploads")).await;
    assert!(error.contains("another mount hides the mount at /app/uploads"), "{error}");
    host.wait_until_nothing_is_left().await;
}

#[tokio::test]
async fn a_mount_at_etc_does_not_hide_the_files_for_name_resolution() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let bundle = image(&host, "ls /etc", "components.web.container.mounts./etc.type = tmpfs");
    assert_eq!(host.run(bundle).await, ["hosts", "resolv.conf"]);
}

/// crun takes annotations as instructions, for example to load a plugin or to write to a host file.
#[tokio::test]
async fn image_labels_never_reach_the_oci_runtime() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let run =
        json!({ "Cmd": ["sleep", "1000"], "Labels": { "run.oci.hooks.stdout": "/dev/null" } });
    let (instance, ..) = host.start(image_as_it_is(&host, &run, "")).await;
    let config = std::fs::read_to_string(host.folder.of(instance, "web.oci/config.json")).unwrap();
    assert!(!config.contains("run.oci"));
    host.kill_and_wait(instance).await;
}

#[tokio::test]
async fn a_container_of_an_administrator_can_mount_file_systems() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    for setting in ["privileged = true", "cap-add = [SYS_ADMIN]"] {
        let more = format!("components.web.container.{setting}");
        host.run(image(&host, "unshare -m mount -t tmpfs x /tmp", &more)).await;
    }
}

#[tokio::test]
async fn a_container_gets_the_stop_signal_of_its_bundle_or_else_of_its_image() {
    if !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let script = "trap 'exit 3' USR1; trap 'exit 4' 37; echo up; sleep 1000 & wait";
    let run = json!({ "Cmd": ["sh", "-c", script], "StopSignal": "SIGUSR1" });
    for (more, code) in [("", 3), (r#"components.web.stop-signal = "SIGRTMIN+3""#, 4)] {
        let (instance, ..) = host.start(image_as_it_is(&host, &run, more)).await;
        host.lines(instance, 1).await;
        host.stop(instance, conduct_model::Span::secs(100));
        assert_eq!(host.ended(instance).await.status, ExitStatus::Code(code));
    }
}

impl Host {
    /// No process, no group, no container.
    pub(crate) async fn wait_until_nothing_is_left(&self) {
        let folder = &self.folder;
        eventually("no process is left", || folder.processes().is_empty()).await;
        eventually("no group is left", || groups_of(&folder.name).is_empty()).await;
    }
}
