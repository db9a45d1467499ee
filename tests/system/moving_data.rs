//! Tests for imports and exports of volumes, the move from Docker, and rollbacks with data.

use std::fs;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use conduct_model::SortedSet;
use conduct_tests::images::{self, Registry};
use conduct_tests::tools::have;
use conduct_tests::{Cluster, CommandOutput, eventually, holds, run};

use crate::containers::Engine;

const BOX: &str = "
services:
  box: {image: busybox, command: sleep 9999, stop_signal: KILL, volumes: ['data:/data']}
volumes: {data: }
";

/// Shell script that fills the current directory with every kind of file and metadata.
const FILL: &str = r#"
mkdir -m 700 private; echo secret > private/file; chown -R 999:998 private
echo shared > one; ln one two; ln -s /etc/passwd link; chown -h 7:7 link; mkfifo pipe
echo odd > "$(printf 'new\nline \377')"; echo tool > tool; chmod 4755 tool; touch -d 2001-02-03 tool
truncate -s 1G holes; echo end >> holes
python3 -c 'import os; os.setxattr("one", "user.color", b"blue\0")'
chown 33:33 .; chmod 750 ."#;

/// Python script that describes a tree, except for what no copy can keep.
const DESCRIBE: &str = r#"
import hashlib, os, stat
def describe(path):
    info = os.lstat(path)
    small = stat.S_ISREG(info.st_mode) and info.st_size < 1 << 28
    content = hashlib.sha256(open(path, "rb").read()).hexdigest() if small else os.path.islink(path) and os.readlink(path)
    attributes = [(name, os.getxattr(path, name)) for name in os.listxattr(path, follow_symlinks=False)]
    size = stat.S_ISREG(info.st_mode) and (info.st_size, info.st_nlink, info.st_blocks < 1 << 19)
    print(ascii(path), oct(info.st_mode), info.st_uid, info.st_gid, info.st_mtime_ns, size, content, attributes)
    if stat.S_ISDIR(info.st_mode):
        for name in sorted(os.listdir(path)):
            describe(f"{path}/{name}")
describe(".")"#;

struct Project {
    cluster: Cluster,
    registry: Registry,
}

impl Project {
    fn new(cluster: Cluster, compose_file: &str) -> Project {
        let project = Project { cluster, registry: images::registry() };
        fs::create_dir(project.path("")).unwrap();
        project.write(compose_file);
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join("shop").join(name)
    }

    fn write(&self, compose_file: &str) {
        fs::write(self.path("compose.yaml"), compose_file).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.cluster[0].conduct(&Vec::from_iter(line.split(' ')));
        // A test of the move from Docker has its wrapper script in this directory.
        let path = format!("{}:{}", self.path("engine").display(), std::env::var("PATH").unwrap());
        command.current_dir(self.path("")).env("PATH", path);
        command.envs([self.registry.mirror_env()]).stdin(Stdio::null());
        command
    }

    fn run(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line))
    }

    /// Starts an import whose archive never ends, and waits until the node has its first file.
    fn start_endless_import(&self) -> Child {
        let archive = shell(&self.path(""), "seq 500000 > partial; tar -c partial | head -c 2000k");
        let mut import = self.command("volume import shop/data - --yes");
        let import = import.stdin(Stdio::piped()).spawn().unwrap();
        import.stdin.as_ref().unwrap().write_all(archive.as_bytes()).unwrap();
        eventually("the node has a part of the archive", || {
            let found = shell(self.cluster[0].dir(), "find volumes -name partial || true");
            holds(!found.is_empty(), found)
        });
        import
    }
}

#[track_caller]
fn shell(dir: &Path, script: &str) -> String {
    run(Command::new("sh").args(["-ec", script]).current_dir(dir)).ok().to_owned()
}

#[track_caller]
fn assert_same_trees(one: &Path, other: &Path) {
    let [one, other] = [one, other].map(|dir| {
        let files = run(Command::new("python3").args(["-c", DESCRIBE]).current_dir(dir));
        SortedSet::from_iter(files.ok().lines().map(str::to_owned))
    });
    let differences = Vec::from_iter(one.symmetric_difference(&other));
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn an_import_and_an_export_keep_all_files_and_metadata() {
    if !images::available() {
        return;
    }
    let project = Project::new(Cluster::start(2), BOX);
    shell(&project.path(""), &format!("mkdir source; cd source; {FILL}"));

    let other = project.cluster[1].ip();
    project.run(&format!("volume import shop/data source --node {other}")).ok();
    project.run("volume export shop/data copy").ok();
    assert_same_trees(&project.path("copy"), &project.path("source"));
    project.run("volume export shop/data copy").failed(5, "already exists");

    project.run("volume export shop/data data.tar").ok();
    shell(&project.path(""), "gzip data.tar");
    project.run("volume import shop/second data.tar.gz").ok();
    project.run("volume export shop/second second").ok();
    assert_same_trees(&project.path("second"), &project.path("source"));

    project.run("up").ok();
    let owners = project.run("exec box -- busybox stat -c %u:%g /data /data/private/file");
    assert_eq!(owners.ok(), "33:33\n999:998\n");
}

#[test]
fn an_import_replaces_all_data_or_none() {
    if !images::available() {
        return;
    }
    let mut project = Project::new(Cluster::start(1), BOX);
    let outside = project.path("outside");
    let prepare = "mkdir new outside hostile; seq 100000 > new/new; tar -cf new.tar -C new .
        head -c 10k new.tar > cut.tar; head -c 512 new.tar > between.tar; : > empty.tar
        ln -s $PWD/outside hostile/link; tar -cf hostile.tar -C hostile link
        tar -rPf hostile.tar -C new --transform s,new,link/new, new
        tar -rPf hostile.tar -C new --transform s,new,../../../../../../../new, new";
    shell(&project.path(""), prepare);
    project.run("up").ok();
    project.run("exec box touch /data/old").ok();
    let assert_files = |project: &Project, expected: &str| {
        eventually("the service runs", || {
            let files = project.run("exec box ls /data");
            holds(files.code == 0, &files).map(|()| assert_eq!(files.stdout, expected))
        });
    };

    project.run("volume import shop/data new").failed(2, "--yes");
    for archive in ["cut.tar", "between.tar", "empty.tar", "compose.yaml", "hostile.tar"] {
        project.run(&format!("volume import shop/data {archive} -y")).failed(1, "could not import");
    }
    assert_eq!(fs::read_dir(outside).unwrap().count(), 0);
    assert_files(&project, "old\n");

    let mut import = project.start_endless_import();
    import.kill().unwrap();
    import.wait().unwrap();
    assert_files(&project, "old\n");
    eventually("the partial copy is deleted", || {
        let found = shell(project.cluster[0].dir(), "find volumes -name partial || true");
        holds(found.is_empty(), found)
    });

    let mut import = project.start_endless_import();
    project.cluster[0].kill();
    assert!(!import.wait().unwrap().success());
    project.cluster.start_node(0);
    assert_files(&project, "old\n");

    project.run("volume import shop/data new.tar --yes").ok();
    assert_files(&project, "new\n");
}

/// A project whose job appends the release's version to both volumes, and fails for version 2.
const MIGRATING: &str = "
x-idle: &idle {image: busybox, command: sleep 9999, stop_signal: KILL}
services:
  db: {<<: *idle, volumes: ['data:/data']}
  migrate:
    image: busybox
    command: [sh, -ec, 'echo VERSION >> /data/log; test VERSION != 2']
    volumes: ['data:/data']
  web:
    <<: *idle
    environment: {CODE: 'VERSION'}
    volumes: ['uploads:/data']
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {data: , uploads: }
";

#[test]
fn a_rollback_with_data_restores_all_volumes_and_can_be_undone() {
    if !images::available() || !have("restic", "restic") {
        return;
    }
    let mut project = Project::new(Cluster::start(1), &MIGRATING.replace("VERSION", "1"));
    let state = |project: &Project| {
        let lines =
            ["exec web sh -c echo${IFS}$CODE", "exec db cat /data/log", "exec web ls /data"];
        lines.map(|line| project.run(line).ok().replace('\n', " ")).join("| ")
    };
    project.run("up").ok();
    project.run("exec web touch /data/early").ok();
    project.run("rollback --with-data --yes").failed(5, "there is no snapshot");

    project.write(&MIGRATING.replace("VERSION", "2"));
    project.run("up --snapshot").failed(1, "conduct rollback --with-data");
    project.run("exec web touch /data/late").ok();
    project.run("rollback --with-data").failed(2, "all writes to data, uploads since");
    assert_eq!(state(&project), "1 | 1 2 | early late ");

    project.run("rollback --with-data --yes --no-wait").ok();
    project.cluster[0].kill();
    project.cluster.start_node(0);
    project.cluster.settle();
    project.run("rollback --with-data --yes").ok();
    assert_eq!(state(&project), "1 | 1 | early ");
    for repeat in ["rollback --with-data --yes", "rollback --with-data --before 2 --yes"] {
        assert!(project.run(repeat).ok().starts_with("Nothing to do"));
    }
    project.run("rollback --with-data --before 3 --yes").ok();
    assert_eq!(state(&project), "1 | 1 2 | early late ");

    project.write(&MIGRATING.replace("VERSION", "3"));
    project.run("up --snapshot").ok();
    assert_eq!(state(&project), "3 | 1 2 3 | early late ");
    project.run("rollback --with-data --yes").ok();
    assert_eq!(state(&project), "1 | 1 2 | early late ");

    project.run("rollback").ok();
    project.run("exec web touch /data/later").ok();
    project.run("rollback --with-data --yes").ok();
    assert_eq!(state(&project), "1 | 1 2 | early late ");

    // Without its snapshot, a rollback changes neither the code nor the data.
    project.run("up --snapshot").ok();
    fs::remove_dir_all(project.cluster[0].dir().join("snapshots")).unwrap();
    project.run("rollback --with-data --yes").failed(1, "there is no snapshot");
    assert_eq!(state(&project), "3 | 1 2 3 | early late ");
}

const ON_DOCKER: &str = "
services:
  db:
    image: postgres
    environment: {POSTGRES_HOST_AUTH_METHOD: trust}
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 1s, retries: 100}
    volumes: ['data:/var/lib/postgresql/data']
  web: {image: busybox, command: sleep 9999, stop_signal: KILL, volumes: ['uploads:/uploads']}
volumes: {data: , uploads: }
";

/// Shell script that lets user 33 read the files that are created in the current directory from now on.
const ADD_DEFAULT_ACL: &str = r#"python3 -c 'import os, struct
entries = [(1, 7, -1), (2, 4, 33), (4, 5, -1), (16, 5, -1), (32, 5, -1)]
os.setxattr(".", "system.posix_acl_default", struct.pack("<I" + "HHi" * 5, 2, *sum(entries, ())))'"#;

/// Starts the services of [`ON_DOCKER`] as Docker Compose would, and returns the uploads directory.
fn start_on_docker(engine: &Engine) -> PathBuf {
    let services = [
        ("db", "postgres", "data:/var/lib/postgresql/data -e POSTGRES_HOST_AUTH_METHOD=trust", ""),
        ("web", "busybox", "uploads:/uploads --stop-signal KILL", " sleep 9999"),
    ];
    for (name, image, options, command) in services {
        let mut skopeo = Command::new("skopeo");
        skopeo.args(["copy", "--dest-daemon-host", &engine.socket]);
        skopeo.arg(format!("oci:{}:latest", images::layout(image).display()));
        run(skopeo.arg(format!("docker-daemon:{image}:latest"))).ok();
        let line = format!(
            "run -d --network none --name {name} -l com.docker.compose.project=shop \
             -v shop_{options} {image}{command}"
        );
        engine.run(&Vec::from_iter(line.split(' '))).ok();
    }
    eventually("PostgreSQL runs on Docker", || {
        let created = query_docker(engine, "CREATE TABLE writes (id int PRIMARY KEY)");
        holds(created.code == 0, created)
    });
    engine.run(&["volume", "inspect", "-f", "{{.Mountpoint}}", "shop_uploads"]).ok().trim().into()
}

fn query_docker(engine: &Engine, query: &str) -> CommandOutput {
    engine.run(&["exec", "db", "psql", "-h", "127.0.0.1", "-U", "postgres", "-c", query])
}

/// Writes rows, and adds, changes, renames and deletes uploads. Returns the acknowledged rows.
fn write_to_docker(engine: &Engine, is_done: &AtomicBool) -> Vec<u32> {
    let write = |id: &u32| {
        let script = format!(
            "cd /uploads; echo {id} > new-{id}; echo {id} >> many/1; rm many/1{id}; \
             mv moves* moves-{id}; busybox chmod 600 many/2{id}"
        );
        engine.run(&["exec", "web", "sh", "-c", &script]);
        query_docker(engine, &format!("INSERT INTO writes VALUES ({id})")).code == 0
    };
    (0..10_000).take_while(|_| !is_done.load(Ordering::Relaxed)).filter(write).collect()
}

#[test]
fn a_project_moves_from_docker_without_losing_a_write() {
    if !images::available() || !have("skopeo", "skopeo") {
        return;
    }
    // Builds and address reservation need the host network, so they come first.
    let _ = (images::layout("postgres"), conduct_tests::binary("conductd"));
    let mut cluster = Cluster::start(0);
    let dir = tempfile::tempdir().unwrap();
    let Some(engine) = Engine::start(dir.path()) else { return };
    let node = cluster.add();
    cluster.start_node(node);
    let project = Project::new(cluster, ON_DOCKER);
    std::os::unix::fs::symlink(dir.path(), project.path("engine")).unwrap();
    let uploads = start_on_docker(&engine);
    let files =
        "mkdir many moves; (cd many; seq 2000 | xargs touch); cd moves; touch '\"a\\b -> c?'";
    shell(&uploads, &format!("{files}; {FILL}"));
    shell(&uploads.join("many"), ADD_DEFAULT_ACL);
    let running = || engine.run(&["ps", "--quiet"]).ok().lines().count();

    let empty = project.run("up web");
    assert!(empty.stderr.contains("uploads starts empty, but Docker has"), "{empty:?}");
    project.run("up --import-from-docker").failed(5, "already runs in the cluster");
    project.run("down").ok();
    project.run("up --import-from-docker").failed(2, "shop/uploads will be replaced");

    project.write(&ON_DOCKER.replace("sleep 9999", "'false'"));
    project.run("up --import-from-docker --yes").failed(1, "Restarting shop on Docker");
    assert_eq!(running(), 2);

    project.write(ON_DOCKER);
    let mut import =
        project.command("up --import-from-docker --yes").process_group(0).spawn().unwrap();
    eventually("Docker has stopped a container", || holds(running() < 2, ()));
    shell(&uploads, &format!("kill -KILL -{}", import.id()));
    import.wait().unwrap();
    let is_done = AtomicBool::new(false);
    eventually("Docker serves again", || {
        let ready = query_docker(&engine, "SELECT 1");
        holds(ready.code == 0 && running() == 2, ready)
    });

    let (moved, acknowledged) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_to_docker(&engine, &is_done));
        let moved = project.run("up --import-from-docker --yes");
        is_done.store(true, Ordering::Relaxed);
        (moved, writer.join().unwrap())
    });
    moved.ok();
    let changes = moved.stderr.lines().find(|line| line.contains("shop/uploads: copied"));
    assert!(changes.unwrap().ends_with("kB of changes"), "{moved:?}");
    assert_eq!(running(), 0);
    let rows = project.run("exec db -- psql -U postgres -Atc table/**/writes");
    let rows = Vec::from_iter(rows.ok().lines().flat_map(str::parse::<u32>));
    assert!(acknowledged.len() > 1 && acknowledged.iter().all(|id| rows.contains(id)), "{rows:?}");

    assert!(project.run("up --import-from-docker").stderr.contains("has already moved"));
    project.run("stop web").ok();
    project.run("volume export shop/uploads copy").ok();
    assert_same_trees(&project.path("copy"), &uploads);

    project.run("exec db -- psql -U postgres -c insert/**/into/**/writes/**/values(-1)").ok();
    project.run("stop").ok();
    project.run("volume export shop/data data.tar").ok();
    let data = uploads.join("../../shop_data/_data");
    let archive = project.path("data.tar");
    shell(&data, &format!("rm -r ./*; tar -xf {archive:?} --numeric-owner --xattrs"));
    engine.run(&["start", "db"]).ok();
    eventually("Docker has the row that the cluster has written", || {
        let row = query_docker(&engine, "SELECT * FROM writes WHERE id = -1");
        holds(row.stdout.contains("(1 row)"), row)
    });
}
