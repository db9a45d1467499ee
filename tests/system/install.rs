//! Tests installing and operating a cluster on fresh Debian machines with systemd and sshd.

use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use conduct_tests::machines::{self, Machines};
use conduct_tests::tools::have;
use conduct_tests::transcript::{self, Options};
use conduct_tests::{Bundle, Load, eventually, holds, http, images, root, runs_long_tests};
use serde_json::Value;

const GUIDE: &str = "docs/getting-started/install.md";

/// Shell script that builds and signs a release with a modified `conductd`, and prints the public
/// key.
const MAKE_NEW_RELEASE: &str = "
    mkdir new-release; cd new-release
    tar -xzf ../release/*.tar.gz --wildcards '*/bin/conductd'
    echo new >> $(echo */bin/conductd)
    tar -c conduct-*/bin/conductd | gzip -1 > ../archive; rm -r conduct-*
    mv ../archive $(basename ../release/*.tar.gz); sha256sum *.tar.gz > SHA256SUMS
    openssl genpkey -algorithm ed25519 -out ../release.key
    openssl pkeyutl -sign -rawin -inkey ../release.key -in SHA256SUMS -out SHA256SUMS.sig
    openssl pkey -in ../release.key -pubout -outform DER | tail -c 32 | base64";

/// Shell command that gives the daemon more time to start after an upgrade, because test machines
/// are often under load.
const RAISE_START_TIMEOUT: &str =
    "echo 'conduct.upgrade.start-timeout = 60 s' >> /etc/conduct.conf";

/// Returns the first `sh` code block in the Markdown file `page` that contains `text`.
fn commands(page: &str, text: &str) -> String {
    let page = std::fs::read_to_string(root().join(page)).unwrap();
    let mut blocks = page.split("```sh\n").skip(1).map(|block| block.split("```").next().unwrap());
    blocks.find(|block| block.contains(text)).expect("a block with the text").to_owned()
}

/// Waits until the node on machine `number` sees `count` reachable members.
pub(crate) fn wait_for_members(machines: &Machines, number: u8, count: usize) {
    eventually("the members are alive", || {
        let output = machines.run(number, "curl -fsS --unix-socket /var/lib/conduct/control.sock localhost/readyz >&2; conduct members -o json");
        let members: Vec<Value> = serde_json::from_str(&output.stdout).unwrap_or_default();
        holds(
            members.iter().filter(|member| member["verdict"] == "reachable").count() == count,
            output,
        )
    });
}

fn unit_property(machines: &Machines, number: u8, name: &str) -> String {
    machines
        .run(number, &format!("systemctl show --value -p {name} conductd"))
        .ok()
        .trim()
        .to_owned()
}

fn wait_for_response(ingress: SocketAddr) {
    eventually("the application responds", || {
        let response = http::request(ingress, "GET", "/shop", &[], b"")?;
        holds(response.status == 200, response.text())
    });
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn install_guide_is_correct() {
    if !machines::available() || !have("curl", "curl") {
        return;
    }

    // Build the images first, because that needs the host network.
    images::layout("nginx");
    let machines = Machines::start(4, &[]);
    let registry = images::registry();
    let laptop = machines.laptop();
    let key = machines.on_laptop(MAKE_NEW_RELEASE);
    for number in 1..=4 {
        // A build from source has no release key built in.
        machines
            .run(
                number,
                &format!(
                    "echo 'conduct.release-key = \"{}\"' > /etc/conduct.conf",
                    key.ok().trim()
                ),
            )
            .ok();
        machines.run(number, RAISE_START_TIMEOUT).ok();
    }

    let setting = Options {
        variables: &[("PATH", machines.path()), registry.mirror_env()],
        dir: Some(&laptop),
        ..Options::default()
    };
    let started_at = Instant::now();
    transcript::run_with(&root().join(GUIDE), &setting);
    println!("the commands took {:.1?}", started_at.elapsed());

    // Only long test runs check the time, because other runs share the CPUs with parallel tests.
    assert!(!runs_long_tests() || started_at.elapsed() < Duration::from_secs(60));
    wait_for_members(&machines, 1, 3);
    assert_eq!(machines.run(1, "tail -c 4 /usr/bin/conductd").ok(), "new\n");
    assert_eq!(unit_property(&machines, 3, "ActiveState"), "inactive");

    // Uninstalling also stops the helper processes of a node that has not left the cluster.
    machines.run(2, "pgrep conduct-ingress; apt-get purge -y conduct").ok();
    eventually("no conduct process is left", || {
        let output = machines.run(2, "pgrep -l ^conduct");
        holds(output.code == 1, output)
    });
}

/// Shell command that exports the public key for verifying releases. Official builds of `conduct`
/// have this key built in.
const WITH_KEY: &str = "export CONDUCT_RELEASE_KEY=$(cat release/release-key.pub)";

/// Starts `count` machines, forms a cluster from the first three by following the README, and runs
/// an application on each node.
pub(crate) fn install_cluster(count: u8) -> Machines {
    let machines = Machines::start(count, &[]);
    for number in 1..=count {
        machines.run(number, RAISE_START_TIMEOUT).ok();
    }

    let readme = commands("README.md", "node add");
    assert!(readme.contains(&commands(GUIDE, "node add")));
    let added = machines.on_laptop(&format!("{WITH_KEY}\n{readme}"));
    assert!(added.ok().contains("Added 3 machines"), "{added:?}");

    let bundle = Bundle::responder(&machines.laptop(), "shop", "1").with("max-per-node = 1");
    let archive = bundle.archive().display();
    machines.on_laptop(&format!("conduct load {archive}; conduct run shop --scale 3")).ok();
    machines
}

/// Runs all systemd checks on one cluster, because setting it up takes longer than the checks.
#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn the_service_survives_restarts_and_boots_and_stays_stopped_after_a_drain() {
    if !machines::available() {
        return;
    }

    let mut machines = install_cluster(4);
    check_rejections(&machines);
    // The CLI context lists all nodes, so it still works while one is down.
    assert!(machines.on_laptop("cat .conductr/contexts.json").ok().contains("10.0.0.3:9005"));
    check_restarts(&machines);
    check_failed_upgrades(&machines);
    check_firewall(&machines);
    check_drain(&machines);
    check_late_boot(&mut machines, 2, Duration::ZERO);
    check_without_root(&machines);
}

fn check_rejections(machines: &Machines) {
    let again = machines.on_laptop("conduct node add anna@10.0.0.2");
    assert!(again.ok().contains("Added 0") && again.stderr.contains("already a node"), "{again:?}");

    let changed =
        "mkdir changed; cp release/SHA256SUMS* changed; echo 'touch /root/ran' > changed/install.sh
        conduct node add root@10.0.0.4 --from changed";
    machines.on_laptop(&format!("{WITH_KEY}; {changed}")).failed(1, "install.sh is not signed");
    machines.run(4, "test ! -e /root/ran").ok();

    // The installer rejects every release but the cluster's.
    let old = "mkdir old; cp release/install.sh old
        sed -i '1a echo \"$*\" >&2; exit 1' old/install.sh
        conduct node add root@10.0.0.4 --from old";
    machines.on_laptop(old).failed(1, &format!("--version {}", env!("CARGO_PKG_VERSION")));

    for (command, code, text) in [
        ("add root@10.0.0.4", 2, "conductd is not installed on root@10.0.0.4"),
        ("add root@10.0.0.4 --from http://10.0.0.254", 2, "has no key to verify it"),
        ("add nobody@10.0.0.4", 6, "Permission denied"),
        ("add root@10.0.0.2 --new", 5, "is a member of another cluster"),
        ("remove --ssh root@10.0.0.2", 2, "add --yes"),
    ] {
        machines.on_laptop(&format!("conduct node {command}")).failed(code, text);
    }
    machines.run(2, "conductd init").failed(78, "already contains node keys");
    machines.run(2, "runuser -u anna conductd init").failed(78, "with sudo");
}

fn check_restarts(machines: &Machines) {
    let ingress = SocketAddr::from(([10, 0, 0, 2], 9000));
    let instance = || {
        machines
            .run(2, "cat /sys/fs/cgroup/conductd-instances.service/*/*/run/cgroup.procs")
            .ok()
            .to_owned()
    };
    let before = instance();
    wait_for_response(ingress);
    let loads =
        [Load::start(ingress, "/shop", 100), Load::with_new_connections(ingress, "/shop", 100)];

    // The reload in between changes which process opened the sockets.
    for verb in ["restart", "reload", "restart"] {
        let pid = unit_property(machines, 2, "MainPID");
        machines.run(2, &format!("systemctl {verb} conductd")).ok();
        assert_eq!(unit_property(machines, 2, "MainPID") == pid, verb == "reload");
        wait_for_response(ingress);
    }

    for tally in loads.map(Load::finish) {
        println!("restarts: {}", tally.summary());
        assert!(tally.failed == 0 && tally.succeeded > 0, "{:?}", tally.failures);
    }
    assert_eq!(instance(), before);

    // The stored socket for the old address must be closed before the new address can be bound.
    machines
        .run(
            2,
            "echo 'conduct.ingress.ip = 0.0.0.0' >> /etc/conduct.conf; systemctl restart conductd",
        )
        .ok();
    wait_for_response(ingress);

    machines.run(2, "systemctl kill --kill-whom=main -s KILL conductd").ok();
    wait_for_response(ingress);
    // The ingress responds even without its daemon, so check the restart separately.
    eventually("systemd has started the daemon again", || {
        let state = ["NRestarts", "ActiveState"].map(|name| unit_property(machines, 2, name));
        holds(state == ["1", "active"], state)
    });
}

fn check_firewall(machines: &Machines) {
    wait_for_members(machines, 1, 3);
    let rule =
        "table inet t { chain c { type filter hook input priority 0; tcp dport 9004 drop; }; }";
    machines.run(3, &format!("echo '{rule}' | nft -f -")).ok();
    let doctor = machines.run(1, "conductd doctor");
    machines.run(3, "nft delete table inet t").ok();
    assert_eq!(doctor.code, 1, "{doctor:?}");
    for text in ["a firewall blocks TCP to 10.0.0.3:9004", "10.0.0.2 is in sync"] {
        assert!(doctor.stdout.contains(text), "{doctor:?}");
    }
}

fn check_drain(machines: &Machines) {
    machines.run(3, "conductd drain --stop").ok();
    // A service that systemd restarts is never in this state.
    eventually("the service has stopped", || {
        let state = unit_property(machines, 3, "ActiveState");
        holds(state == "inactive", state)
    });
    eventually("its ports are closed", || {
        let connected = TcpStream::connect("10.0.0.3:9000");
        holds(connected.is_err(), connected)
    });
    assert_eq!(unit_property(machines, 3, "NRestarts"), "0");

    machines.run(3, "systemctl start conductd").ok();
    wait_for_members(machines, 3, 3);
}

/// Power-cycles a node and checks that it rejoins. The network comes up `delay` after the daemon
/// starts waiting for it.
fn check_late_boot(machines: &mut Machines, number: u8, delay: Duration) {
    machines.power_off(number);
    machines.boot(number);
    eventually("the daemon waits", || {
        let output = machines.run(number, "systemctl status conductd");
        holds(output.stdout.contains("Waiting for address"), output)
    });

    std::thread::sleep(delay);
    machines.connect(number);
    let started_at = Instant::now();
    wait_for_members(machines, number, 3);
    wait_for_members(machines, number % 3 + 1, 3);
    println!("machine {number}, network {delay:?} late: joined after {:.1?}", started_at.elapsed());
    wait_for_response(SocketAddr::from(([10, 0, 0, number], 9000)));
}

/// Upgrades a node to a broken daemon that only runs `script`. Checks that the upgrade is rolled
/// back with the error `reason`, and that the systemd service keeps its main PID.
fn check_upgrade_rolls_back(machines: &Machines, number: u8, script: &str, reason: &str) {
    let pid = unit_property(machines, number, "MainPID");
    let started_at = Instant::now();
    let install = format!(
        r#"program=$(command -v conductd); [ -e /usr/lib/real ] || ln $program /usr/lib/real
        printf '#!/bin/sh\n[ "$1" = run ] || exec /usr/lib/real "$@"\n{script}\n' > $program.part
        chmod 755 $program.part; mv $program.part $program"#
    );
    machines.run(number, &install).ok();

    machines.run(number, "systemctl reload conductd").failed(1, "conductd.service failed");
    println!("rolled back after {:.1?}: {reason}", started_at.elapsed());
    assert!(!runs_long_tests() || started_at.elapsed() < Duration::from_secs(30));

    let history = machines.run(number, "cat /var/lib/conduct/programs/history.json");
    assert!(history.ok().contains(reason), "{history:?}");
    eventually("the service is active", || {
        let state = unit_property(machines, number, "ActiveState");
        holds(state == "active", state)
    });
    assert_eq!(unit_property(machines, number, "MainPID"), pid);
}

fn check_failed_upgrades(machines: &Machines) {
    // systemd would not restart a daemon that exits with status 78.
    check_upgrade_rolls_back(machines, 2, "exit 78", "exit status: 78");
    if runs_long_tests() {
        check_upgrade_rolls_back(machines, 2, "kill -ABRT $$", "SIGABRT");
        machines
            .run(2, "sed -i /start-timeout/d /etc/conduct.conf; systemctl reload conductd")
            .ok();
        check_upgrade_rolls_back(machines, 2, "exec sleep 1000", "the new daemon hangs");
    }
    machines.run(2, "cmp /usr/lib/real $(command -v conductd)").ok();

    // An outdated unit file is replaced, and the watchdog timeout is restored.
    let older =
        "sed -i /^OOMPolicy/d $(systemctl show -P FragmentPath conductd); systemctl daemon-reload";
    machines.run(2, &format!("{older}; systemctl reload conductd")).ok();
    eventually("the unit file is up to date", || {
        let found = ["OOMPolicy", "WatchdogUSec"].map(|name| unit_property(machines, 2, name));
        holds(found == ["continue", "10s"], found)
    });
    wait_for_members(machines, 1, 3);
}

fn check_without_root(machines: &Machines) {
    machines.copy(&machines.laptop().join("release"), 4, "/root/release");
    // A manually copied binary comes without a systemd unit.
    machines.run(4, "tar -xzf /root/release/*.tar.gz -C /usr/local --strip-components=1 --wildcards '*/bin/conduct*'").ok();
    let token = machines.run(1, "conductd token --quiet");
    machines
        .run(4, &format!("conductd join --no-root -Dconduct.node-type=core {}", token.ok()))
        .ok();
    wait_for_members(machines, 4, 4);

    machines.run(4, "systemctl reload conductd").ok();
    let pid = unit_property(machines, 4, "MainPID");
    let privileges =
        machines.run(4, &format!("stat -c %U /proc/{pid}; grep CapBnd /proc/{pid}/status"));
    assert_eq!(privileges.ok(), "conduct\nCapBnd:\t0000000000000000\n");

    // An unprivileged daemon cannot restore the installed binary, so it runs the copy in its state
    // directory.
    check_upgrade_rolls_back(machines, 4, "exit 1", "install a working version");
    machines.run(4, "mv /usr/lib/real /usr/local/bin/conductd").ok();
    wait_for_members(machines, 4, 4);

    machines.on_laptop("conduct node remove --ssh anna@10.0.0.4 --yes").ok();
    assert_eq!(unit_property(machines, 4, "UnitFileState"), "disabled");
    machines.on_laptop("conduct node add anna@10.0.0.4").failed(5, "has left a cluster");

    // Initialize a new cluster on a machine with two addresses, and pick the second at the prompt.
    let empty = "rm -r /var/lib/conduct/* /etc/conduct.conf; ip address add 10.1.0.4/24 dev eth0";
    machines.run(4, empty).ok();
    let init = machines.run(4, "echo 2 | script -qec 'conductd init --no-root' /dev/null");
    assert!(init.ok().contains("The cluster is running on 10.1.0.4"), "{init:?}");
    assert_eq!(machines.run(4, "find /var/lib/conduct ! -user conduct").ok(), "");
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn a_node_joins_after_each_of_twenty_boots_with_a_late_network() {
    if !machines::available() {
        return;
    }
    let mut machines = install_cluster(3);
    for boot in 0..20 {
        let delay = Duration::from_secs(60) * u32::from(boot) / 19;
        check_late_boot(&mut machines, boot % 3 + 1, delay);
    }
    // The daemon times out before systemd does, and is restarted.
    check_late_boot(&mut machines, 1, Duration::from_secs(95));
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn the_recipes_for_ansible_cloud_init_and_firewalls_work() {
    if !machines::available() {
        return;
    }
    let mut machines = Machines::start(4, &["ansible-core", "cloud-init", "firewalld", "ufw"]);
    let laptop = machines.laptop();

    // Machine 4 runs Ansible.
    machines.copy(&laptop.join("release"), 4, "/root/release");
    machines.copy(&laptop.join("../key"), 4, "/root/.ssh/id_ed25519");
    machines.copy(&root().join("packaging/ansible"), 4, "/root/ansible");
    let play = format!(
        "cd /root; export LC_ALL=C.UTF-8 ANSIBLE_HOST_KEY_CHECKING=no; {}",
        commands(GUIDE, "ansible-playbook")
    );
    machines.run(4, &play).ok();
    wait_for_members(&machines, 2, 2);
    assert_eq!(machines.run(4, &play).ok().matches("changed=0").count(), 2);
    let credentials = machines.run(4, "cat /root/ansible/admin.login");
    machines.on_laptop(&format!("echo '{}' | conduct login", credentials.ok().trim())).ok();

    machines.run(1, &commands(GUIDE, "ufw allow")).ok();
    machines
        .run(2, &format!("systemctl start firewalld; {}", commands(GUIDE, "firewall-cmd")))
        .ok();

    let mut server = Command::new("python3");
    server.args(["-m", "http.server", "80"]).current_dir(&laptop).stderr(Stdio::null());
    let _server = KillOnDrop(server.stdout(Stdio::null()).spawn().unwrap());
    std::fs::copy(root().join("packaging/cloud-init.yaml"), laptop.join("cloud-init.yaml"))
        .unwrap();
    let fill = commands(GUIDE, "user-data");
    machines.on_laptop(&format!("RELEASE_URL=http://10.0.0.254/release; {fill}")).ok();
    machines.copy(&laptop.join("user-data"), 3, "/root/user-data");

    let seed = "cloud-init schema --config-file /root/user-data
        rm /etc/cloud/cloud-init.disabled
        mkdir -p /var/lib/cloud/seed/nocloud; cd /var/lib/cloud/seed/nocloud
        mv /root/user-data .; echo 'instance-id: three' > meta-data
        echo '{datasource_list: [NoCloud], network: {config: disabled}}' > /etc/cloud/cloud.cfg.d/99.cfg";
    machines.run(3, seed).ok();
    machines.power_off(3);
    machines.boot(3);
    machines.connect(3);

    wait_for_members(&machines, 3, 3);
    let doctor = machines.run(3, "conductd doctor");
    assert_eq!(doctor.ok().matches("responds over UDP and TCP").count(), 2, "{doctor:?}");
    // Verify that both firewalls are active: other ports must be filtered, not merely closed.
    for host in [1, 2] {
        let address = SocketAddr::from(([10, 0, 0, host], 7777));
        let error = TcpStream::connect_timeout(&address, Duration::from_secs(1)).unwrap_err();
        assert_ne!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    }

    // Adding a node also works with credentials that did not come from `conduct node add`.
    let add = "conduct node add root@10.0.0.4 --from http://10.0.0.254/release";
    machines.on_laptop(&format!("{WITH_KEY}; {add}")).ok();
    wait_for_members(&machines, 4, 4);
}

struct KillOnDrop(std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
