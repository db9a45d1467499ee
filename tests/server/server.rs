//! [`Server`]: a stock Debian server in QEMU, with its own kernel, control groups of version 2, and
//! systemd. `build.sh` makes its disk, once per machine. What the server writes is lost when it ends.
//!
//! The server is 10.0.2.15 and has no way out. Its outside is [`OUTSIDE`], a registry on this machine.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use conduct_tests::images::{self, Registry};
use conduct_tests::{Ran, holds, machines, root, run, within};
use tempfile::TempDir;

pub(crate) const OUTSIDE: &str = "10.0.2.100:5000";

/// Without KVM, and on a busy machine, everything takes fifty times as long.
const PATIENCE: Duration = Duration::from_secs(900);

/// With a KVM that works, the kernel prints its first line much sooner.
const KVM_START_MAX: Duration = Duration::from_secs(10);

pub(crate) struct Server {
    qemu: Child,
    image: PathBuf,
    ssh_port: u16,
    folder: TempDir,
    _registry: Registry,
}

impl Server {
    /// Boots a server that has the package under test and the sample `hello-shell` in `/opt`.
    pub(crate) fn boot() -> Server {
        let mut release = fs::read_dir(machines::release()).unwrap().map(|it| it.unwrap().path());
        let package = release.find(|it| it.extension().is_some_and(|it| it == "deb")).unwrap();
        let (image, registry) = (image(&package), images::registry());
        let folder = tempfile::tempdir().unwrap();
        // A second disk is much faster than SSH.
        let pack =
            r#"cp "$0" conduct.deb; tar -cf files conduct.deb -C "$1" hello-shell; rm conduct.deb"#;
        let mut shell = Command::new("sh");
        run(shell
            .args(["-ec", pack])
            .arg(package)
            .arg(root().join("bundles"))
            .current_dir(&folder))
        .ok();

        let ssh_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let (ip, port) = (registry.address().ip(), registry.address().port());
        let network = format!(
            "user,model=virtio-net-pci,restrict=on,hostfwd=tcp:127.0.0.1:{ssh_port}-:22,\
             guestfwd=tcp:{OUTSIDE}-cmd:busybox nc {ip} {port}"
        );
        let disk = format!("file={}/disk,format=raw,if=virtio,snapshot=on", image.display());
        let accelerator = if has_kvm(&image, folder.path()) { "kvm" } else { "tcg" };
        println!("booting with {accelerator}");
        let mut qemu = qemu(accelerator, &image, folder.path());
        qemu.arg("-initrd").arg(image.join("initrd")).args(["-nic", &network, "-drive", &disk]);
        qemu.args(["-drive", "file=files,format=raw,if=virtio,readonly=on"]);
        let qemu = qemu.spawn().expect("QEMU starts");
        let server = Server { qemu, image, ssh_port, folder, _registry: registry };
        // Otherwise each login would start root's own systemd.
        let prepare = "tar -xf /dev/vdb -C /opt; loginctl enable-linger";
        server.wait_until("the server has booted", prepare);
        server
    }

    pub(crate) fn ssh(&self, user: &str) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args(["-F", "none", "-i"]).arg(self.image.join("key"));
        ssh.args(["-oBatchMode=yes", "-oLogLevel=error", "-oKexAlgorithms=curve25519-sha256"]);
        ssh.args(["-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]);
        ssh.args(["-oConnectTimeout=60", "-oServerAliveInterval=60"]);
        ssh.arg(format!("-p{}", self.ssh_port)).arg(format!("{user}@127.0.0.1"));
        ssh
    }

    /// Runs a script in a login session. It ends at the first command that fails.
    #[track_caller]
    pub(crate) fn run_as(&self, user: &str, script: &str) -> Ran {
        let script = format!("export CONDUCT_REGISTRY_MIRROR=127.0.0.1:5000\n{script}");
        let script = script.replace('\'', r"'\''");
        run(self.ssh(user).arg(format!("timeout {} bash -ec '{script}'", PATIENCE.as_secs())))
    }

    /// Runs a script as root, which has to succeed. Returns its output.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        self.run_as("root", script).ok().trim().to_owned()
    }

    /// Repeats a script until it succeeds. Returns its output.
    #[track_caller]
    pub(crate) fn wait_until(&self, condition: &str, script: &str) -> String {
        within(PATIENCE, condition, || {
            let ran = self.run_as("root", script);
            // Logins would take the processor from what the script waits for.
            holds(ran.code == 0, &ran)
                .inspect_err(|_| std::thread::sleep(Duration::from_secs(3)))?;
            Ok(ran.stdout.trim().to_owned())
        })
    }

    /// Writes the Compose file of a project into the home of a user, and applies it.
    #[track_caller]
    pub(crate) fn apply(&self, user: &str, project: &str, compose: &str) {
        let write =
            format!("mkdir -p {project}; cat > {project}/compose.yaml <<'END'\n{compose}\nEND");
        self.run_as(user, &format!("{write}\nconduct apply --wait-timeout 800 {project}")).ok();
    }

    pub(crate) fn reboot(&self) {
        const BOOT: &str = "cat /proc/sys/kernel/random/boot_id";
        let before = self.run(BOOT);
        // The connection can end before the command does.
        self.run_as("root", "systemctl reboot");
        self.wait_until("the server has booted again", &format!("[ $({BOOT}) != {before} ]"));
    }

    /// The last lines of the console and of the daemon's log.
    pub(crate) fn logs(&self) -> String {
        let console = run(Command::new("tail").arg(self.folder.path().join("console"))).stdout;
        console
            + &self
                .run_as(
                    "root",
                    "journalctl -u 'conductd*' -o cat | grep -v access | cut -c-200 | tail -30",
                )
                .stdout
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        end(&mut self.qemu);
    }
}

fn end(qemu: &mut Child) {
    // Errors mean that it has ended already.
    let _ = qemu.kill();
    let _ = qemu.wait();
}

/// Its console is the file `console` in `folder`. It ends with this process.
fn qemu(accelerator: &str, image: &Path, folder: &Path) -> Command {
    let mut qemu = Command::new("setpriv");
    qemu.args(["--pdeathsig", "KILL", "qemu-system-x86_64", "-accel", accelerator, "-smp", "2"]);
    qemu.args(
        "-m 3072 -display none -vga none -device virtio-rng-pci -serial file:console".split(' '),
    );
    // The emulator translates a program anew for each address, which triples the time of a start.
    let options = if accelerator == "tcg" { "norandmaps mitigations=off" } else { "" };
    let options = format!("root=/dev/vda console=ttyS0 tsc=reliable {options}");
    qemu.arg("-kernel").arg(image.join("kernel")).args(["-append", &options]);
    // Without these, an emulated processor spends its time on encryption.
    qemu.args(["-cpu", "qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt"]);
    qemu.current_dir(folder).stdin(Stdio::null());
    qemu
}

/// Inside of other virtual machines, `/dev/kvm` can open and never run a guest.
fn has_kvm(image: &Path, folder: &Path) -> bool {
    let mut probe = qemu("kvm", image, folder);
    let mut probe =
        probe.args(["-nic", "none"]).stderr(Stdio::null()).spawn().expect("QEMU starts");
    let deadline = Instant::now() + KVM_START_MAX;
    let has_started = || fs::metadata(folder.join("console")).is_ok_and(|it| it.len() > 0);
    while !has_started() && Instant::now() < deadline && probe.try_wait().unwrap().is_none() {
        std::thread::sleep(Duration::from_millis(100));
    }
    end(&mut probe);
    has_started()
}

/// The server cannot download, so its disk has what apt would install together with the package.
fn image(package: &Path) -> PathBuf {
    let recommended = run(Command::new("dpkg-deb").arg("--field").arg(package).arg("Recommends"));
    let packages: Vec<&str> = recommended.ok().trim().split(", ").collect();
    let recipe = root().join("tests/server/build.sh");
    let mut key = DefaultHasher::new();
    (fs::read(&recipe).unwrap(), &packages).hash(&mut key);
    let folder = images::cache().join(format!("server-{:016x}", key.finish()));
    let lock = File::create(folder.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    if !folder.exists() {
        println!("building {}, which takes some minutes", folder.display());
        let unfinished = tempfile::tempdir_in(images::cache()).unwrap();
        run(Command::new("sh").arg(recipe).arg(unfinished.path()).args(packages)).ok();
        fs::rename(unfinished.keep(), &folder).unwrap();
    }
    folder
}
