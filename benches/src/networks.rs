//! What own networks cost: service addresses against a plain veth pair and against WireGuard that is set
//! up by hand, a change of the rules, and veth against pasta.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use conduct_tests::networks::{Outside, PROGRAM, address, bundle, evaluate};
use conduct_tests::tools::have;
use conduct_tests::{Cluster, eventually, holds, program, run};

use crate::report;

/// Blocks of 128 KiB.
const BLOCKS: u32 = 512;
const ROUNDS: usize = 31;
/// The other machine, through the tunnel that is set up by hand.
const TUNNEL_IP: &str = "192.0.2.2";

struct Speed {
    round_trip_millis: f64,
    mebibytes_per_second: f64,
}

struct Process(Child);

impl Process {
    fn start(command: &mut Command) -> Process {
        Process(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("it ends");
    }
}

fn start(cluster: &Cluster, name: &str, more: &str) -> SocketAddr {
    let id = cluster.load(0, &bundle(cluster.folder(), name, more));
    cluster.run(0, &id, 1);
    address(&cluster[0], &id, "web")
}

/// Each path has a name, a caller and the host that it calls. They take turns, so that other work of the
/// machine slows all of them alike.
fn measure<const N: usize>(paths: [(&str, SocketAddr, &str); N]) -> [Speed; N] {
    let mut paths = paths.map(|(name, from, host)| {
        let to = format!("'{}', 8080", evaluate(from, &format!("socket.gethostbyname('{host}')")));
        eventually("the service answers", || {
            holds(evaluate(from, &format!("keep({to})[:0]")).is_empty(), name)
        });
        let kept = evaluate(from, "len(kept) - 1");
        let works = [
            format!("call({to}), 20"),
            format!("ask(kept[{kept}], '1'), 300"),
            format!("upload({to}, {BLOCKS}), 1"),
        ];
        (name, from, works.map(|work| (work, Vec::<f64>::new())))
    });
    for _ in 0..ROUNDS {
        for (name, from, works) in &mut paths {
            for (work, seconds) in works {
                let median = evaluate(*from, &format!("median_seconds(lambda: {work})"));
                seconds.push(median.parse().unwrap_or_else(|_| panic!("{name}: {work}: {median}")));
            }
        }
    }
    paths.map(|(name, _, works)| {
        let [connect, round_trip_millis, upload] = works.map(|(_, mut seconds)| {
            seconds.sort_by(f64::total_cmp);
            seconds[ROUNDS / 2] * 1000.0
        });
        let mebibytes_per_second = f64::from(BLOCKS / 8) * 1000.0 / upload;
        let result =
            format!("{connect:.2} ms, {round_trip_millis:.3} ms, {mebibytes_per_second:.0} MiB/s");
        report(&format!("{name}: connect, round trip, throughput"), &result, "");
        Speed { round_trip_millis, mebibytes_per_second }
    })
}

fn report_share(name: &str, own: &Speed, other: &Speed) {
    let share = 100.0 * own.mebibytes_per_second / other.mebibytes_per_second;
    report(name, &format!("{share:.0} %"), "at least 90 %");
}

pub(crate) fn service_address() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut plans = Command::new("python3");
    plans.args(["-c", include_str!("plans.py")]).arg(program("conductd")).arg(folder.path());
    let millis = format!("{} ms", run(&mut plans).ok().trim());
    report("a change among 1,000 instances reaches the rules", &millis, "100 ms");
    // The thread leaves the machine's network.
    let measured = std::thread::spawn(move || match Outside::start() {
        Some(_outside) => compare_paths(folder.path()),
        None => report("service addresses", "needs root", ""),
    });
    measured.join().expect("the measurement works");
}

fn compare_paths(folder: &Path) {
    let _program = Process::start(Command::new("python3").args(["-c", PROGRAM]));
    let from = SocketAddr::from(([127, 0, 0, 1], 8080));
    eventually("the program listens", || holds(evaluate(from, "1") == "1", "not yet"));
    let mut cluster = Cluster::with(1, &["conduct.match-roles=all"]);
    let client = start(&cluster, "client", "");
    start(&cluster, "near", "");
    let [direct, near] =
        measure([("plain veth pair", from, Outside::IP), ("same node", client, "near")]);
    let delay = near.round_trip_millis - direct.round_trip_millis;
    report("a service address adds to a round trip", &format!("{delay:.3} ms"), "0.02 ms");
    report_share("throughput on one node, of a plain veth pair", &near, &direct);

    // Nodes that share a machine have their tunnels in user space.
    if !have("wireguard-go", "wireguard-go") || !have("wg", "wireguard-tools") {
        return report("between nodes", "needs wireguard-go and wg", "");
    }
    let second = cluster.add();
    cluster.start_node_with(second, &["conduct.roles=[far]"]);
    cluster.settle();
    start(&cluster, "far", "roles = [far]");
    let _ends = start_wireguard(folder);
    let [by_hand, far] =
        measure([("wireguard-go", from, TUNNEL_IP), ("other node", client, "far")]);
    report_share("throughput between nodes, of wireguard-go", &far, &by_hand);
}

/// Between this machine and the other one, as the quick start of WireGuard has it.
fn start_wireguard(folder: &Path) -> [Process; 2] {
    let shell = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(folder);
        command
    };
    // Its control sockets stay in the mounts of this thread.
    let keys = "mkdir -p /run/wireguard; mount -t tmpfs wireguard /run/wireguard
        umask 077; wg genkey > here; wg genkey > there";
    run(&mut shell(keys)).ok();
    let other = evaluate(format!("{}:80", Outside::IP).parse().expect("an address"), "os.getpid()");
    let ends = [
        ("here", "192.0.2.1", "there", Outside::IP, String::new()),
        ("there", TUNNEL_IP, "here", Outside::OWN_IP, format!("nsenter -t {other} -n")),
    ];
    ends.map(|(name, ip, peer, endpoint, enter)| {
        let process = Process::start(&mut shell(&format!("exec {enter} wireguard-go -f {name}")));
        let script = format!(
            "until {enter} wg show {name}; do kill -0 {}; sleep 0.1; done
            {enter} wg set {name} listen-port 51820 private-key {name} \\
                peer $(wg pubkey < {peer}) allowed-ips 192.0.2.0/24 endpoint {endpoint}:51820
            {enter} ip address add {ip}/24 dev {name}
            {enter} ip link set {name} up",
            process.0.id()
        );
        run(&mut shell(&script)).ok();
        process
    })
}

pub(crate) fn uplinks() {
    // The thread leaves the machine's network.
    let measured = std::thread::spawn(|| {
        let Some(_outside) = Outside::start() else {
            return report("veth against pasta", "needs root", "");
        };
        for mode in ["veth", "pasta"] {
            let cluster = Cluster::with(1, &[&format!("conduct.network.mode={mode}")]);
            measure([(mode, start(&cluster, "client", ""), Outside::IP)]);
        }
    });
    measured.join().expect("the measurement works");
}
