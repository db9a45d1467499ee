//! [`Server`]: a stock Debian server in QEMU, with its own kernel, control groups of version 2, and
//! systemd. A script builds its disk, once per host. What the server writes is lost when it stops.
//!
//! A single server is 10.0.2.15 and reaches only [`OUTSIDE`], a registry on the host. The servers of a
//! cluster reach only their bridge.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use conduct_tests::images::{self, Registry};
use conduct_tests::{Ran, holds, machines, root, run, within};
use tempfile::TempDir;

pub(crate) const OUTSIDE: &str = "10.0.2.100:5000";

pub(crate) const SSH_OPTIONS: &str = "-Fnone -oBatchMode=yes -oLogLevel=error \
    -oKexAlgorithms=curve25519-sha256 -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null \
    -oConnectTimeout=60 -oServerAliveInterval=60";

/// Without KVM, and on a busy machine, everything takes fifty times as long.
const PATIENCE: Duration = Duration::from_secs(900);

/// With a KVM that works, the kernel prints its first line much sooner.
const KVM_START_MAX: Duration = Duration::from_secs(10);

pub(crate) struct Server {
    qemu: Child,
    image: PathBuf,
    sshd: SocketAddr,
    folder: TempDir,
    _registry: Option<Registry>,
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
        let mut qemu = qemu(choose_accelerator(&image), &image, folder.path(), "");
        qemu.args(["-smp", "2", "-m", "3072", "-nic", &network]);
        qemu.args(["-drive", "file=files,format=raw,if=virtio,readonly=on"]);
        let qemu = qemu.spawn().expect("QEMU starts");
        let sshd = ([127, 0, 0, 1], ssh_port).into();
        let server = Server { qemu, image, sshd, folder, _registry: Some(registry) };
        // Otherwise each login would start root's own systemd.
        let prepare = "tar -xf /dev/vdb -C /opt; loginctl enable-linger";
        server.wait_until("the server has booted", prepare);
        server
    }

    /// Boots servers without conduct. Server N is 10.0.0.N, on the existing tap device `portN`.
    pub(crate) fn boot_on_bridge(image: &Path, count: u8) -> Vec<Server> {
        let accelerator = choose_accelerator(image);
        let start = |number: u8| {
            let folder = tempfile::tempdir().unwrap();
            let options = format!(
                "quiet cryptomgr.notests systemd.ssh_auto=no systemd.hostname=server{number} \
                 net.ifnames=0 ip=10.0.0.{number}::10.0.0.254:255.255.255.0::eth0:off"
            );
            let network = format!(
                "tap,model=virtio-net-pci,script=no,downscript=no,ifname=port{number},\
                 mac=02:00:00:00:00:{number:02x}"
            );
            let mut qemu = qemu(accelerator, image, folder.path(), &options);
            qemu.args(["-nodefaults", "-m", "1536", "-nic", &network]);
            Server {
                qemu: qemu.spawn().expect("QEMU starts"),
                image: image.to_owned(),
                sshd: ([10, 0, 0, number], 22).into(),
                folder,
                _registry: None,
            }
        };

        let servers: Vec<Server> = (1..=count).map(start).collect();
        for server in &servers {
            server.wait_until("the server has booted", "true");
        }
        servers
    }

    pub(crate) fn power_off(&mut self) {
        end(&mut self.qemu);
    }

    pub(crate) fn ssh(&self, user: &str) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args(SSH_OPTIONS.split(' ')).arg("-i").arg(self.image.join("key"));
        ssh.arg(format!("-p{}", self.sshd.port())).arg(format!("{user}@{}", self.sshd.ip()));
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
fn qemu(accelerator: &str, image: &Path, folder: &Path, kernel_options: &str) -> Command {
    let mut qemu = Command::new("setpriv");
    qemu.args(["--pdeathsig", "KILL", "qemu-system-x86_64", "-accel", accelerator]);
    qemu.args("-display none -vga none -device virtio-rng-pci -serial file:console".split(' '));
    // The emulator translates a program anew for each address, which triples the time of a start.
    let options = if accelerator == "tcg" { "norandmaps mitigations=off" } else { "" };
    let options = format!("root=/dev/vda console=ttyS0 tsc=reliable {options} {kernel_options}");
    qemu.arg("-kernel").arg(image.join("kernel")).args(["-append", &options]);
    let disk = format!("file={}/disk,format=raw,if=virtio,snapshot=on", image.display());
    qemu.arg("-initrd").arg(image.join("initrd")).args(["-drive", &disk]);
    // Without these, an emulated processor spends its time on encryption.
    qemu.args(["-cpu", "qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt"]);
    qemu.current_dir(folder).stdin(Stdio::null());
    qemu
}

fn choose_accelerator(image: &Path) -> &'static str {
    let directory = tempfile::tempdir().unwrap();
    let accelerator = if has_kvm(image, directory.path()) { "kvm" } else { "tcg" };
    println!("booting with {accelerator}");
    accelerator
}

/// Inside of other virtual machines, `/dev/kvm` can open and never run a guest.
fn has_kvm(image: &Path, folder: &Path) -> bool {
    let mut probe = qemu("kvm", image, folder, "");
    let mut probe = probe
        .args(["-m", "1024", "-nic", "none"])
        .stderr(Stdio::null())
        .spawn()
        .expect("QEMU starts");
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
    build_image("build.sh", &packages)
}

/// Runs a build script unless its result is cached. Returns the directory with the disk.
pub(crate) fn build_image(script: &str, packages: &[&str]) -> PathBuf {
    let recipe = root().join("tests/server").join(script);
    let mut key = DefaultHasher::new();
    (fs::read(&recipe).unwrap(), packages).hash(&mut key);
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
