//! Tests that everyday operations (renames, scaling, jobs, closed sessions and `down`) cannot
//! corrupt a database.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use conduct_tests::images::{self, Registry};
use conduct_tests::{Cluster, CommandOutput, eventually, holds, run};

/// Python script that runs its arguments on a pseudo-terminal. Killing the script hangs up the
/// terminal.
const TERMINAL: &str = "import pty, sys; pty.spawn(sys.argv[1:])";

/// Compose file with a fake database, `db`, that exits if it detects a second writer and takes a
/// second to shut down.
const WRITERS: &str = "
x-idle: &idle {image: busybox, command: sleep 9999, stop_signal: KILL}
services:
  db:
    image: busybox
    restart: 'no'
    command: [sh, -ec, 'mkdir /data/lock; trap \"sleep 1; rmdir /data/lock; exit 0\" TERM; sleep 9999 & wait']
    volumes: ['data:/data', 'HOST:/host']
  backup: {<<: *idle, volumes: ['data:/data:ro']}
  cleanup: {<<: *idle, volumes: ['data:/data']}
volumes: {data: {x-conduct: {snapshots: false}}}
";

const POSTGRES: &str = "
services:
  db:
    image: postgres
    environment: {POSTGRES_PASSWORD: secret, PGUSER: postgres}
    healthcheck:
      test: 'if rm /tmp/hang; then /bin/sleep 987; fi; pg_isready -h 127.0.0.1 || exit 1'
      interval: 1s
      timeout: 2s
      retries: 100
";

struct Project {
    cluster: Cluster,
    registry: Registry,
}

impl Project {
    fn new(compose_file: &str) -> Project {
        let project = Project { cluster: Cluster::start(1), registry: images::registry() };
        fs::create_dir(project.cluster.dir().join("shop")).unwrap();
        project.write("compose.yaml", compose_file);
        project
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.cluster.dir().join("shop").join(name), text).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.cluster[0].conduct(&Vec::from_iter(line.split(' ')));
        command.current_dir(self.cluster.dir().join("shop"));
        command.envs([self.registry.mirror_env()]).stdin(Stdio::null());
        command
    }

    fn run(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line))
    }
}

#[test]
fn no_rename_scale_rollback_or_job_gives_a_database_a_second_writer() {
    if !images::available() {
        return;
    }
    let host_directory = tempfile::tempdir().unwrap();
    let file = WRITERS.replace("HOST", host_directory.path().to_str().unwrap());
    let project = Project::new(&file);
    project.run("up").ok();

    project.write("compose.yaml", &file.replace("  db:", "  postgres:"));
    project.run("up").failed(1, "If db was renamed or removed, deploy with --prune");
    project.run("up --prune").ok();

    project.run("scale postgres=2").failed(5, "2 instances of postgres would write");
    project.run("scale backup=2").ok();
    project.run("run --rm postgres").failed(5, "a second copy would write");
    project.run("run --rm postgres touch /host/file").ok();
    project.run("run --rm backup true").ok();

    project.run("rollback").ok();
    project.run("exec db touch /data/lock /host/file").ok();

    // Outside the project directory, the argument still names a service.
    run(&mut project.cluster[0].conduct(&["-p", "shop", "down", "backup", "--yes"])).ok();
    project.run("rm -sf shop").failed(3, "no service shop");
    project.run("exec db true").ok();

    project.write("compose.yaml", &file);
    project.run("stop db").ok();
    project.run("run -d db").ok();
    project.run("run --wait-timeout 6 db").failed(4, "shop/data allows one writer");
}

#[test]
fn a_volume_with_the_user_ids_of_another_node_stays_accessible() {
    if !images::available() {
        return;
    }
    let project = Project::new(&WRITERS.replace(", 'HOST:/host'", ""));
    project.run("run --rm cleanup mkdir -m 700 /data/private").ok();

    // A failover leaves such owners if the nodes have allocated different IDs to the project.
    let shift = "cd volumes/shop/data/*/data; id=$(($(stat -c %u .) + 65536)); chown -R $id:$id .";
    run(Command::new("sh").args(["-ec", shift]).current_dir(project.cluster[0].dir())).ok();

    project.run("run --rm cleanup touch /data/private/file").ok();
}

#[test]
fn no_second_project_or_symlink_gives_a_bind_mount_a_second_writer() {
    if !images::available() {
        return;
    }
    let host = tempfile::tempdir().unwrap();
    fs::create_dir(host.path().join("data")).unwrap();
    std::os::unix::fs::symlink("data", host.path().join("link")).unwrap();
    let file = |mount: &str| {
        let text = format!(
            "services: {{db: {{image: busybox, command: sleep 9999, stop_signal: KILL, volumes: [{mount}]}}}}\n\
             volumes: {{all: {{driver_opts: {{type: none, o: bind, device: HOST}}}}}}"
        );
        text.replace("HOST", host.path().to_str().unwrap())
    };
    let project =
        Project::new(&file("{type: volume, source: all, target: /data, volume: {subpath: data}}"));
    project.run("up").ok();

    project.write("compose.yaml", &file("'HOST:/data'"));
    project.run("-p parent up").failed(1, "project shop already writes to");
    project.write("compose.yaml", &file("'HOST/link:/data'"));
    project.run("-p renamed up").failed(1, "project shop already writes to");
    project.run("run --rm db touch /data/file").failed(1, "project shop already writes to");
    project.run("down").ok();
    project.run("-p renamed up").ok();
}

#[test]
fn no_second_project_writes_to_an_nfs_share() {
    if !images::available() {
        return;
    }
    // No node has the label, so the share is never mounted.
    let file = |options: &str| {
        format!(
            "services: {{db: {{image: busybox, volumes: ['nas:/data'], deploy: {{placement: {{constraints: [node.labels.a==b]}}}}}}}}\n\
             volumes: {{nas: {{driver_opts: {{type: nfs, {options}}}}}}}"
        )
    };
    let project = Project::new(&file("device: '127.0.0.1:/db'"));
    project.run("up --no-wait").ok();

    project.write("compose.yaml", &file("device: ':/db/', o: 'rw,addr=127.0.0.1'"));
    project.run("-p renamed up --no-wait").failed(5, "127.0.0.1:/db");
}

#[test]
fn postgresql_as_pid_1_survives_closed_sessions_and_a_health_check_timeout() {
    if !images::available() {
        return;
    }
    let project = Project::new(POSTGRES);
    project.run("up").ok();
    let shell = |script: &str| run(project.command("exec db sh -c").arg(script));
    let wait_for_processes = |pattern: &str, is_expected: bool| {
        eventually(&format!("a process matches {pattern}: {is_expected}"), || {
            let all = shell("cat /proc/[0-9]*/cmdline; true");
            holds(all.ok().replace('\0', " ").contains(pattern) == is_expected, &all)
        });
    };
    // Crash recovery empties unlogged tables.
    let assert_no_crash = || assert_eq!(shell("psql -Atc 'TABLE canary'").ok(), "1\n");
    shell("psql -c 'CREATE UNLOGGED TABLE canary AS SELECT 1'").ok();
    assert_eq!(shell("cat /proc/1/comm").ok(), "postgres\n");

    for (script, process) in [
        ("psql -c 'SELECT pg_sleep('$((986 + 1))')' | gzip; : > /tmp/continued", "pg_sleep(987)"),
        ("/bin/yes $((986 + 1)) | cat; : > /tmp/continued", "yes 987"),
        ("/bin/sleep 986 & /bin/sleep 986 & exec /bin/sleep $((986 + 1))", "sleep 987"),
        ("while :; do /bin/sleep $((986 + 1)); done", "sleep 987"),
    ] {
        let mut exec = project.command("exec -T db sh -c");
        let mut client = exec.arg(script).stdout(Stdio::piped()).spawn().unwrap();
        wait_for_processes(process, true);
        client.kill().and_then(|()| client.wait()).unwrap();
        wait_for_processes("986 + 1", false);
        wait_for_processes(process, false);
        assert_no_crash();
    }
    shell("test ! -e /tmp/continued").ok();

    let exec = project.command("exec db sh -s session");
    let mut terminal = Command::new("python3")
        .args(["-c", TERMINAL])
        .arg(exec.get_program())
        .args(exec.get_args())
        .envs(exec.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .current_dir(exec.get_current_dir().unwrap())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    wait_for_processes("-s session", true);
    let keys = b"(trap '' HUP; exec /bin/sleep 555) &\n/bin/sleep 987 &\npsql -U postgres\n";
    terminal.stdin.as_mut().unwrap().write_all(keys).unwrap();
    wait_for_processes("psql -U", true);
    wait_for_processes("sleep 555", true);
    terminal.kill().and_then(|()| terminal.wait()).unwrap();
    wait_for_processes("-s session", false);
    wait_for_processes("psql -U", false);
    wait_for_processes("sleep 555", true);
    assert_no_crash();

    // The second check starts only after the first has timed out.
    for _ in 0..2 {
        shell("touch /tmp/hang; timeout 60 sh -c 'while [ -e /tmp/hang ]; do sleep 0.1; done'")
            .ok();
    }
    assert_no_crash();
}

#[test]
fn a_checkout_with_only_placeholders_deletes_no_files() {
    if !images::available() {
        return;
    }
    let project = Project::new("services: {app: {image: busybox, volumes: ['./data:/data']}}");
    let uploads = project.cluster.dir().join("shop/data/uploads");
    fs::create_dir_all(&uploads).unwrap();
    project.write("data/uploads/.gitkeep", "");
    project.write("data/uploads/photo", "cat");
    project.run("run --rm app true").ok();

    fs::remove_file(uploads.join("photo")).unwrap();

    assert_eq!(project.run("run --rm app cat /data/uploads/photo").ok(), "cat");
}

#[test]
fn a_volume_that_awaits_its_restore_is_neither_recreated_nor_stranded() {
    if !images::available() {
        return;
    }
    let project = Project::new(
        "services: {app: {image: busybox, command: sleep 9999, volumes: ['a:/a', 'b:/b']}}\n\
         volumes: {a: {}, b: {}}",
    );
    project.run("volume create shop/a").ok();
    let json = [("Content-Type", "application/json")];
    let action = br#"{"action": "awaitRestore"}"#;
    project.cluster[0].request("POST", "/v2/volumes/shop/b", &json, action).unwrap();

    project.run("up").failed(5, "shop/b is not restored yet");
    let destination = tempfile::tempdir().unwrap();
    let enable = format!("backup enable {}", destination.path().display());
    project.run(&enable).failed(5, "shop/b is not restored yet");
}

#[test]
fn adding_or_removing_volumes_from_does_not_empty_a_volume() {
    if !images::available() {
        return;
    }
    // The image declares /data as a volume.
    let owner = |volumes: &str| format!("a: {{image: redis, volumes: [{volumes}]}}");
    let user = "b: {image: busybox, command: touch /data/file, restart: 'no', volumes_from: [a]}";
    let project = Project::new(&format!("services: {{{}}}", owner("/data")));
    project.run("up").ok();

    project.write("compose.yaml", &format!("services: {{{}, {user}}}", owner("/data")));
    for command in ["up", "run b"] {
        project.run(command).failed(5, "would replace an anonymous volume of a");
    }
    project.run("volume create shop/a.data").ok();
    project.run("up").ok();
    project.run("wait b").ok();

    for volumes in ["/data", ""] {
        project.write("compose.yaml", &format!("services: {{{}}}", owner(volumes)));
        project.run("up --prune").failed(5, "Mount a.data as a named volume");
    }

    let owner = owner("'a.data:/data'");
    project.write("compose.yaml", &format!("services: {{{owner}}}\nvolumes: {{a.data: {{}}}}"));
    project.run("up --prune").ok();
    run(project.command("exec a sh -c").arg("test -e /data/file")).ok();
}

#[test]
fn a_job_reproduces_its_output_exactly() {
    if !images::available() {
        return;
    }
    let project = Project::new(
        "services: {app: {image: busybox}, hooked: {image: busybox,
        post_start: [{command: sh -c 'seq 100000; (sleep 1; touch /done) >&- 2>&- &'}]}}",
    );

    // The hook prints more than a pipe holds.
    let script = "until [ -e /done ]; do sleep 0.1; done; echo done";
    assert_eq!(run(project.command("run --rm hooked sh -c").arg(script)).ok(), "done\n");

    let script = r"printf 'a\r\n\377\n'; head -c 40000 /dev/zero";
    let output = project.command("run --rm app sh -c").arg(script).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.stdout == [&b"a\r\n\xff\n"[..], &vec![0; 40_000]].concat());

    // This is far more than the log's rate limit allows.
    let lines = "y\n".repeat(5_000_000);
    project.write("input", &lines);
    let input = fs::File::open(project.cluster.dir().join("shop/input")).unwrap();
    let flood = project.command("run --rm -i app tee /dev/stderr").stdin(input).output().unwrap();
    assert!(flood.status.success());
    assert!(flood.stdout == lines.as_bytes() && flood.stderr.ends_with(lines.as_bytes()));
}

#[test]
fn commands_use_the_chosen_env_file_and_down_protects_unknown_services() {
    if !images::available() {
        return;
    }
    let project = Project::new(
        "services: {app: {image: busybox, command: sleep 9999, stop_signal: KILL, environment: [DB]}}",
    );
    project.write(".env", "DB=dev");
    project.write("prod.env", "DB=prod\nCOMPOSE_PROJECT_NAME=live");

    let up = project.run("--env-file prod.env up");
    assert!(up.code == 0 && up.stderr.contains("Deploying live to cluster "), "{up:?}");
    for line in ["--env-file prod.env run --rm app env", "exec --env-file prod.env app env"] {
        assert!(project.run(line).ok().contains("DB=prod"));
    }
    let job = run(project.command("run --rm app env").env("COMPOSE_ENV_FILES", ".env,prod.env"));
    assert!(job.ok().contains("DB=prod"), "{job:?}");
    project.run("--env-file prod.env run --rm busybox:1").failed(2, "--env-file has no effect");

    project.write("compose.yaml", "name: live\nservices: {other: {image: busybox}}");
    project.run("down").failed(2, "not in the Compose file: app");
    project.run("exec app true").ok();
    let down = project.run("down --yes");
    assert_eq!(down.ok(), "live is down.\n");
    assert!(down.stderr.starts_with("Removing live from cluster "), "{down:?}");
}

#[test]
fn a_volume_whose_initialization_was_interrupted_is_not_reused_silently() {
    if !images::available() {
        return;
    }
    let file = |volume: &str, check: &str| {
        format!(
            "
services:
  db:
    image: busybox
    command: sleep 9999
    stop_signal: KILL
    healthcheck: {{test: '{check}', interval: 1s, retries: 1000}}
    volumes: ['{volume}:/{volume}']
volumes: {{{volume}: {{x-conduct: {{snapshots: false}}}}}}
"
        )
    };
    let warning = "the first start on the volume shop/new was interrupted";
    let project = Project::new(&file("old", "true"));
    project.run("up").ok();

    project.write("compose.yaml", &file("new", "false"));
    project.run("up --no-wait").ok();
    eventually("db runs on the new volume", || {
        holds(project.run("exec db -- test -d /new").code == 0, ())
    });
    project.write("compose.yaml", &file("new", "true"));
    project.run("up").failed(5, "conduct rollout abort --project shop");

    project.run("rollout abort --project shop").ok();
    project.run("up").failed(2, warning);
    project.run("up --yes").ok();
    project.run("up --force-recreate").ok();
}
