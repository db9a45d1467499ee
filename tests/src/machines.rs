//! Fresh Debian servers with systemd as process 1 and sshd, each in namespaces of its own.
//!
//! The test's thread is the laptop, 10.0.0.254. Machine `n` is 10.0.0.`n`; `root` and `anna` log in
//! there. `tests/machines/build.sh` makes the root file system, once per machine that runs tests.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::tools::{have, have_that};
use crate::{Ran, eventually, holds, images, program, root, run};

/// Whether this machine can run such servers. If not, a test returns at once.
pub fn available() -> bool {
    let tools = [("mmdebstrap", "mmdebstrap"), ("ssh", "openssh-client"), ("ip", "iproute2")];
    have_that(cgroup_tree().is_some(), "it needs control groups of version 2")
        && images::available()
        && tools.iter().all(|(tool, package)| have(tool, package))
}

fn cgroup_tree() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mut lines = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    lines.find(|parts| parts.get(2) == Some(&"cgroup2")).map(|parts| parts[1].into())
}

/// The root file system with these additional packages.
fn image(packages: &[&str]) -> PathBuf {
    let recipe = root().join("tests/machines/build.sh");
    let mut key = DefaultHasher::new();
    (fs::read(&recipe).expect("the recipe"), packages).hash(&mut key);
    let cache = images::cache();
    let folder = cache.join(format!("machine-{:016x}", key.finish()));
    let lock = File::create(folder.with_extension("lock")).expect("a file");
    lock.lock().expect("a lock");
    if !folder.exists() {
        let unfinished = tempfile::tempdir_in(&cache).expect("a folder");
        let built = unfinished.path().join("root");
        run(Command::new("sh").arg(recipe).arg(&built).args(packages)).ok();
        fs::rename(built, &folder).expect("a new name");
    }
    folder
}

/// A release of the programs under test: a package, an archive, its SBOM and `install.sh`. Tests
/// share it.
pub fn release() -> PathBuf {
    let programs = crate::all_programs();
    let folder = programs.join("test-release");
    let _only_one = crate::lock("test-release");
    let changed = |path: PathBuf| path.metadata().and_then(|it| it.modified()).ok();
    let names = "conductd conduct bndl shazar sandbox conduct-logstore conduct-visualizer xtask";
    let files = ["packaging/install.sh", "Cargo.lock"].map(|it| root().join(it));
    let newest = names.split(' ').map(program).chain(files).map(changed).max().flatten();
    if changed(folder.join("SHA256SUMS.sig")) < newest {
        run(Command::new("rm").arg("-rf").arg(&folder)).ok();
        let mut pack = Command::new(program("xtask"));
        pack.args(["dist-all", "--only", "tar,deb,sbom", "--programs"]).arg(programs);
        run(pack.arg("--out").arg(&folder).env_remove("CONDUCT_RELEASE_KEY")).ok();
    }
    folder
}

/// Machines on one network. They end when this is dropped.
#[derive(Debug)]
pub struct Machines {
    image: PathBuf,
    /// For each machine `unshare`, and its child systemd.
    running: Vec<Option<(Child, u32)>>,
    cgroup: PathBuf,
    folder: TempDir,
}

impl Machines {
    /// Moves this thread to the new network, and boots the machines.
    pub fn start(count: u8, packages: &[&str]) -> Machines {
        let (image, release) = (image(packages), release());
        let folder = tempfile::tempdir().expect("a folder");
        let name = folder.path().file_name().expect("a name").display();
        let cgroup =
            cgroup_tree().expect("it is available").join(format!("conduct-machines{name}"));
        unshare(CloneFlags::CLONE_NEWNET).expect("root can create a network");
        let script = r#"
            ip link set lo up
            ip link add switch up type bridge
            ip address add 10.0.0.254/24 dev switch
            ssh-keygen -q -t ed25519 -N '' -f key
            mkdir bin laptop
            ln -s "$0" laptop/release
            for tool in ssh scp; do
                printf '#!/bin/sh\nexec %s -F %s/ssh.conf "$@"\n' "$(command -v $tool)" "$PWD" > bin/$tool
                chmod +x bin/$tool
            done
            cat > ssh.conf <<END
Host *
    IdentityFile $PWD/key
    UserKnownHostsFile /dev/null
    StrictHostKeyChecking no
    Ciphers aes128-gcm@openssh.com
    KexAlgorithms curve25519-sha256
    LogLevel ERROR
END"#;
        run(Command::new("sh").args(["-ec", script]).arg(release).current_dir(&folder)).ok();
        let running = (0..count).map(|_| None).collect();
        let mut machines = Machines { image, running, cgroup, folder };
        for number in 1..=count {
            machines.boot(number);
            machines.connect(number);
        }
        for number in 1..=count {
            machines.wait_for_unit(number, "ssh");
        }
        machines
    }

    /// Starts a machine, which has no network yet.
    pub fn boot(&mut self, number: u8) {
        let folder = self.folder.path().join(number.to_string());
        let cgroup = self.cgroup.join(number.to_string());
        for folder in [&folder, &cgroup] {
            fs::create_dir_all(folder).expect("a folder");
        }
        let log = File::create(folder.join("boot.log")).expect("a file");
        let script = r#"echo $$ > "$0/cgroup.procs" && exec setpriv --pdeathsig KILL \
            unshare --mount --uts --ipc --net --pid --cgroup --kill-child sh "$@""#;
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&cgroup).arg(root().join("tests/machines/boot.sh"));
        command.arg(&self.image).arg(&folder).arg(format!("machine{number}"));
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        let child = child.expect("a shell");
        let pid = eventually("systemd is process 1", || {
            let log = fs::read_to_string(folder.join("boot.log")).unwrap_or_default();
            let pids = fs::read_to_string(cgroup.join("init.scope/cgroup.procs"));
            let is_first = |pid: &&str| {
                let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
                status.lines().any(|line| line == format!("PPid:\t{}", child.id()))
            };
            pids.unwrap_or_default()
                .lines()
                .find(is_first)
                .and_then(|it| it.parse().ok())
                .ok_or(log)
        });
        self.running[usize::from(number) - 1] = Some((child, pid));
    }

    /// Gives a machine its interface and its address.
    pub fn connect(&self, number: u8) {
        let pid = self.pid(number);
        // The hardware address stays the same over boots, as the ARP caches of the others expect.
        let script = format!(
            "ip link add m{pid} up master switch type veth peer name eth0 address 02:00:00:00:00:{number:02x} netns {pid}"
        );
        run(Command::new("sh").args(["-ec", &script])).ok();
        let script = format!(
            "ip address add 10.0.0.{number}/24 dev eth0; ip link set eth0 up
            ip route add default via 10.0.0.254"
        );
        self.run(number, &script).ok();
    }

    /// Cuts the power of a machine. Its disk stays.
    pub fn switch_off(&mut self, number: u8) {
        if let Some((mut child, pid)) = self.running[usize::from(number) - 1].take() {
            // Errors mean that it has ended already.
            let _ = kill(Pid::from_raw(pid as i32), Signal::SIGKILL);
            let _ = child.wait();
            remove_cgroup(&self.cgroup.join(number.to_string()));
        }
    }

    fn pid(&self, number: u8) -> u32 {
        self.running[usize::from(number) - 1].as_ref().expect("the machine runs").1
    }

    /// Runs a script as root at the console of a machine, so it needs no network.
    #[track_caller]
    pub fn run(&self, number: u8, script: &str) -> Ran {
        let mut command = Command::new("nsenter");
        command.args([
            "--all",
            "--target",
            &self.pid(number).to_string(),
            "env",
            "-i",
            "HOME=/root",
        ]);
        command.arg("PATH=/usr/local/bin:/usr/sbin:/usr/bin");
        run(command.args(["sh", "-ec", script]))
    }

    #[track_caller]
    pub fn wait_for_unit(&self, number: u8, unit: &str) {
        eventually("the unit is active", || {
            let ran = self.run(number, &format!("systemctl is-active {unit}"));
            holds(ran.code == 0, ran)
        });
    }

    /// Copies a file or folder of the laptop to a path on a machine.
    pub fn copy(&self, from: &Path, number: u8, to: &str) {
        let to = format!("/proc/{}/root{to}", self.pid(number));
        run(Command::new("cp").arg("-rLT").arg(from).arg(to)).ok();
    }

    /// The home and working folder on the laptop. It has the folder `release`.
    pub fn laptop(&self) -> PathBuf {
        self.folder.path().join("laptop")
    }

    /// The `PATH` of the laptop: an `ssh` that has the key, and the programs under test.
    pub fn path(&self) -> String {
        let conduct = program("conduct");
        let programs = conduct.parent().expect("programs are in a folder").display();
        let others = std::env::var("PATH").unwrap_or_default();
        format!("{}/bin:{programs}:{others}", self.folder.path().display())
    }

    /// Runs a script on the laptop.
    #[track_caller]
    pub fn on_laptop(&self, script: &str) -> Ran {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(self.laptop()).env_clear();
        run(command.env("PATH", self.path()).env("HOME", self.laptop()).env("LC_ALL", "C.UTF-8"))
    }
}

impl Drop for Machines {
    #[expect(clippy::print_stderr, reason = "part of the output of a failing test")]
    fn drop(&mut self) {
        for number in 1..=self.running.len() as u8 {
            if std::thread::panicking() && self.running[usize::from(number) - 1].is_some() {
                let log =
                    self.run(number, "journalctl -u conductd -o cat | grep -v access | tail -20");
                eprintln!("machine {number}:\n{}", log.stdout);
            }
            self.switch_off(number);
        }
        remove_cgroup(&self.cgroup);
    }
}

fn remove_cgroup(group: &Path) {
    for entry in fs::read_dir(group).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|it| it.is_dir()) {
            remove_cgroup(&entry.path());
        }
    }
    // A group that stays does no harm.
    let _ = fs::remove_dir(group);
}
