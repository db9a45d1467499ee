//! Tests the package on stock Debian VMs. Run it with `cargo xtask test-servers [--hold] [NAME…]`.
//!
//! Booting takes minutes, so the cases share one server, which runs the host's Debian version. Each
//! case starts with no running instances and must leave none behind. To add a case, write a
//! function and list it in [`CASES`]. Only [`CLUSTER_CASE`] boots its own servers, with Debian 13.
#![expect(clippy::print_stdout, reason = "results go to stdout")]
#![expect(clippy::unwrap_used, reason = "test code")]

mod cluster;
mod drbd_model;
mod server;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Instant;

use conduct_tests::{root, transcript};
use drbd_model::the_drbd_model_matches_the_kernel;
use server::{HOST_REGISTRY, Server};

macro_rules! cases {
    ($($case:ident,)*) => { &[$((stringify!($case), $case)),*] };
}

type Case = (&'static str, fn(&Server));

const CASES: &[Case] = cases![
    readme_commands_work,
    the_kernel_enforces_limits_and_reservations,
    reboot_stops_dependents_first_and_restarts_everything,
    systemd_stops_instances_cleanly_without_the_daemon,
    container_egress_works_alongside_docker_ufw_and_firewalld,
    instances_are_isolated_and_see_the_same_sysfs_as_in_docker,
    nodes_use_kernel_wireguard_directly_and_through_a_relay,
    a_node_inside_of_a_container_has_limits,
    a_sandbox_without_root_has_limits,
    network_shares_are_mounted_and_a_hung_share_blocks_nothing_else,
    the_drbd_model_matches_the_kernel,
    volumes_grow_and_snapshots_do_not_stall_them,
    replicated_databases_lose_no_write,
    a_rollback_with_data_undoes_a_failed_migration,
    the_failover_drill_reports_a_planted_loss,
];

const CLUSTER_CASE: &str = "three_servers_follow_the_readme_and_survive_a_power_failure";

fn main() -> ExitCode {
    let (options, names): (Vec<String>, Vec<String>) =
        std::env::args().skip(1).partition(|word| word.starts_with('-'));
    let is_chosen =
        |name: &str| names.is_empty() || names.iter().any(|filter| name.contains(filter));
    let chosen: Vec<&Case> = CASES.iter().filter(|(name, _)| is_chosen(name)).collect();
    if (chosen.is_empty() && !is_chosen(CLUSTER_CASE))
        || options.iter().any(|option| option != "--hold")
    {
        println!("usage: cargo xtask test-servers [--hold] [NAME…]\ncases:");
        CASES.iter().for_each(|(name, _)| println!("  {name}"));
        println!("  {CLUSTER_CASE}");
        return ExitCode::FAILURE;
    }

    let should_hold = !options.is_empty();
    let mut all_passed = chosen.is_empty() || run_on_one_server(chosen, should_hold);
    // The cluster case runs last, because it leaves the host network namespace.
    if is_chosen(CLUSTER_CASE) {
        println!("{CLUSTER_CASE}");
        all_passed &= cluster::run_steps(should_hold);
    }
    if all_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_on_one_server(chosen: Vec<&Case>, should_hold: bool) -> bool {
    let server = Server::boot();
    let passes = |(name, case): &Case| {
        let started_at = Instant::now();
        let has_passed = catch_unwind(AssertUnwindSafe(|| case(&server))).is_ok();
        let result = if has_passed { "ok" } else { &format!("{}\nFAILED", server.logs()) };
        println!("{result}  {name}, {:.0?}", started_at.elapsed());
        has_passed
    };

    // Stop at the first failure, whose leftovers would make later cases fail spuriously.
    let all_passed = passes(&("install", install)) && chosen.into_iter().all(passes);
    if should_hold {
        println!("The server runs until you press Enter. Log in with: {:?}", server.ssh("root"));
        std::io::stdin().read_line(&mut String::new()).unwrap();
    }
    all_passed
}

fn install(server: &Server) {
    server.run("apt-get install -y /opt/conduct.deb");
    let doctor = server.run("conductd doctor");
    assert!(doctor.contains("0 errors") && doctor.contains(LIMITS_ENFORCED), "{doctor}");
    // Lower the process limit, because forking 1,000 processes takes minutes on an emulated CPU.
    server.run("conductd init -Dconduct.limits.processes=100; conduct load /opt/hello-shell");
}

fn readme_commands_work(server: &Server) {
    server.run("systemctl stop conductd");
    let output =
        server.run(&transcript::script(&root().join("docs/getting-started/quick-start.md")));
    let lines = ["web: 3 of 3 ready", "CREATE TABLE", "Version 2", "Version 1", "shop is down."];
    let found = Vec::from_iter(output.lines().filter(|line| lines.contains(line)));
    assert_eq!(found, lines, "{output}");
    server.run("systemctl start conductd");
}

const LIMITS_ENFORCED: &str = "memory, CPU and process limits are enforced";

const LIMITED_BOX: &str = "
services:
  box: {image: busybox, command: sleep 100000, cpus: 0.5, mem_limit: 96m, mem_reservation: 48m}";

const PLAIN_BOX: &str = "
services:
  box: {image: busybox, command: sleep 100000, stop_grace_period: 1s}";

/// Checks that processes in a [`LIMITED_BOX`] container are OOM-killed above the memory limit and
/// throttled to the CPU limit.
fn check_limits(server: &Server, user: &str, service: &str) {
    let script = r#"cd /sys/fs/cgroup
        busybox dd if=/dev/zero of=/dev/null bs=200M count=1; echo $?
        grep oom_kill memory.events | head -1; cat cpu.max
        usage() { grep usage_usec cpu.stat | cut -d" " -f2; }
        begin=$(date +%s); before=$(usage)
        for n in 1 2; do busybox timeout 20 sh -c "while :; do :; done" & done; wait
        echo $(( ($(usage) - before) / ($(date +%s) - begin) / 10000 ))"#;
    let output = server.run_as(user, &format!("conduct exec {service} -- sh -c '{script}'"));
    let (limits, percent) = output.ok().trim().rsplit_once('\n').unwrap();
    assert_eq!(limits, "137\noom_kill 1\n50000 100000", "{output:?}");
    assert!((1..=55).contains(&percent.parse().unwrap()), "{output:?}");
}

fn the_kernel_enforces_limits_and_reservations(server: &Server) {
    server.deploy("root", "limits", LIMITED_BOX);
    // On reload, systemd overwrites the settings of all cgroups that it has not delegated.
    server.run("systemctl daemon-reload");
    check_limits(server, "root", "limits-box");

    let top = "cd /sys/fs/cgroup/conductd-instances.service";
    let chain = "memory.low 10.*/memory.low 10.*/*/memory.low 10.*/*/*.container/memory.low";
    assert_eq!(server.run(&format!("{top}; echo $(cat {chain})")), ["50331648"; 4].join(" "));

    let forks = "conduct exec limits-box -- sh -c 'for n in $(busybox seq 150); do sleep 60 >&- 2>&- & done'";
    let forks = server.run_as("root", forks);
    assert!(forks.code != 0 && forks.stderr.contains("can't fork"), "{forks:?}");

    server.run("conduct down limits");
    server.wait_until("nothing is reserved", &format!("{top}; grep -x 0 memory.low"));
}

/// Compose file for the reboot test. On shutdown, `app` waits 20 s and then writes to the database.
/// The delay is long enough for an instance lease to expire and for systemd to send its final kill
/// signals.
const SHOP: &str = r#"
services:
  db:
    image: postgres:15
    environment: {POSTGRES_HOST_AUTH_METHOD: trust}
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 30s, timeout: 60s, start_period: 10m}
    stop_grace_period: 2m
  app:
    image: postgres:15
    depends_on: [db]
    stop_signal: SIGUSR1
    stop_grace_period: 3m
    command:
      - sh
      - -c
      - |
        trap 'sleep 20; psql -h db -U postgres -c "CREATE TABLE farewell AS SELECT 42"; exit 0' USR1
        while true; do sleep 1000 & wait; done
volumes:
  data: {driver_opts: {size: 256m}}"#;

fn reboot_stops_dependents_first_and_restarts_everything(server: &Server) {
    server.deploy("root", "shop", SHOP);
    server.run("conduct run hello-shell");
    server.reboot();

    let query = "conduct exec shop-db -- psql -U postgres -Atc";
    server.wait_until("the database is back", &format!("{query} 'SELECT 1'"));
    assert_eq!(server.run(&format!("{query} 'TABLE farewell'")), "42");
    let log = server.run("conduct logs shop-db -n 100");
    assert!(log.contains("database system was shut down at"), "{log}");
    assert!(!log.contains("was interrupted") && !log.contains("smart shutdown"), "{log}");
    let all_ready = "[ $(conduct info -o table | grep -c '1 of 1  *ready') = 3 ]";
    server.wait_until("everything runs again", all_ready);

    let journal = server.run("journalctl -b -1 -o cat _PID=1");
    let position = |text| journal.rfind(text).unwrap_or_else(|| panic!("no {text} in {journal}"));
    assert!(
        position("Stopped conductd.service") < position("Unmounted var-lib-conduct"),
        "{journal}"
    );
    server.run("conduct stop hello-shell; conduct down shop");
}

fn systemd_stops_instances_cleanly_without_the_daemon(server: &Server) {
    server.run("conduct run hello-shell; systemctl stop conductd conductd-instances");
    assert_eq!(server.run("pgrep -c -f '[c]onductd shim' || true"), "0");
    // The process exits with status 0, as if it had completed its work.
    server.run("grep -l 'Code\":0.*by_shutdown\":true' /var/lib/conduct/runs/*/exit.json");
    server.run("systemctl start conductd");
    server.wait_until(
        "the instance runs again",
        "conduct info -o table | grep 'hello-shell.*1 of 1  *ready'",
    );
    server.run("conduct stop hello-shell");
}

/// Shell script that starts Docker and imports an image, `host`, that runs the server's own
/// binaries.
const START_DOCKER: &str = "
    systemctl start docker; mkdir -p /tmp/image/usr
    tar -c -C / bin sbin lib lib64 -C /tmp/image usr | docker import - host";
const DOCKER_RUN: &str = "docker run --rm -v /usr:/usr:ro";
const STOP_DOCKER: &str =
    "systemctl stop docker.socket docker containerd; iptables -P FORWARD ACCEPT";

fn container_egress_works_alongside_docker_ufw_and_firewalld(server: &Server) {
    let fetch = format!("busybox wget -qO- http://{HOST_REGISTRY}/v2/");
    let check = |uplink: &str| {
        let doctor = server.run("conductd doctor");
        assert!(doctor.contains(&format!("external hosts through {uplink}")), "{doctor}");
        server.deploy("root", "outside", PLAIN_BOX);
        let inside = format!("{fetch}; busybox ip address | grep -o -e \"inet 10.224.\"");
        let output = server.run(&format!("conduct exec outside-box -- sh -c '{inside}'"));
        assert_eq!(output, "{}inet 10.224.");
        server.run("conduct down outside");
    };

    check("a veth pair");
    // Docker sets the FORWARD policy to DROP only if it enabled forwarding itself, as it does at
    // boot.
    server.run(&format!("sysctl net.ipv4.ip_forward=0; {START_DOCKER}"));
    server.run(
        "iptables -S FORWARD | grep -- '-P FORWARD DROP'; ufw allow 22/tcp; ufw --force enable",
    );
    check("pasta");
    assert_eq!(server.run(&format!("{DOCKER_RUN} host {fetch}")), "{}");

    server.run(&format!("ufw disable; {STOP_DOCKER}; systemctl start firewalld"));
    check("pasta");
    server.run("nft list table inet firewalld > /dev/null; systemctl stop firewalld");
}

/// Tests direct and relayed WireGuard connections by adding two nodes that can reach the server but
/// not each other. The second node has a smaller MTU.
fn nodes_use_kernel_wireguard_directly_and_through_a_relay(server: &Server) {
    server.run(
        r#"for n in 1 2; do
            ip netns add far$n; ip link add far$n up mtu $((1600 - n * 100)) type veth peer name eth0 mtu $((1600 - n * 100)) netns far$n
            ip address add 10.9.$n.1/24 dev far$n
            ip -n far$n -batch - <<END
link set lo up
link set eth0 up
address add 10.9.$n.2/24 dev eth0
route add 10.0.2.15 via 10.9.$n.1
END
            node="nsenter -n/run/netns/far$n conductd -Dconduct.ip=10.9.$n.2 -Dconduct.state-dir=/far$n -Dconduct.node-type=agent"
            CONDUCT_JOIN_TOKEN=$(conductd token --quiet) $node join 10.0.2.15:9004
            setsid $node run > /far$n.log 2>&1 < /dev/null &
        done"#,
    );

    server.deploy("root", "mesh", &PLAIN_BOX.replace("1s}", "1s, deploy: {mode: global}}"));
    let paths =
        "conduct node check > paths; cat paths; [ $(grep -c 'via 10.0.2.15.*1340' paths) = 2 ]
        [ $(grep -c 'direct.*1420' paths) = 2 ]; [ $(grep -c 'direct.*1340' paths) = 2 ]";
    server.wait_until("all paths are known", paths);
    let kinds = "for pid in $(pgrep -x conduct-router); do nsenter -t $pid -n ip -brief link show type wireguard; done";
    assert_eq!(server.run(&format!("{kinds} | grep -c ^wg0")), "3");

    let pings = r#"for pid in $(pgrep -f '^sleep 100000'); do echo $pid $(nsenter -t $pid -n ip -o address show eth0 | grep -o '10[0-9.]*/' | tr -d /); done > boxes
        [ $(wc -l < boxes) = 3 ]
        for pid in $(cut -d' ' -f1 boxes); do for ip in $(cut -d' ' -f2 boxes); do nsenter -t $pid -n busybox ping -c 2 -s 3000 -W 20 $ip; done; done"#;
    server.wait_until("all containers reach each other", pings);

    server.run("conduct down mesh; for n in 1 2; do conductd -Dconduct.ip=10.9.$n.2 -Dconduct.state-dir=/far$n leave; ip netns delete far$n; done");
    assert_eq!(server.run("pgrep -c -x conduct-router"), "1");
}

/// Shell command that lists the mounts under `/sys` and whether each is writable, ignoring the
/// empty tmpfs mounts that mask paths.
const SYS_MOUNTS: &str = r#"busybox awk '$2 ~ "^/sys" && $3 != "tmpfs" { print $2, $3, substr($4, 1, 2) }' /proc/mounts"#;

fn instances_are_isolated_and_see_the_same_sysfs_as_in_docker(server: &Server) {
    server.deploy("root", "isolated", PLAIN_BOX);
    server.run(&format!("conduct run hello-shell; {START_DOCKER}"));
    for probe in
        [SYS_MOUNTS, "busybox ls /sys /sys/class/net /sys/firmware /sys/kernel/debug /sys/fs/bpf"]
    {
        let ours = server.run(&format!("conduct exec isolated-box -- {probe}"));
        assert_eq!(ours, server.run(&format!("{DOCKER_RUN} host {probe}")));
    }

    let attacks = "grep -E \"^(Seccomp|NoNewPrivs):\" /proc/self/status | tr -d \"\\t\"
        cat /var/lib/conduct/keys/* /etc/shadow 2> /dev/null | grep -c -e PRIVATE -e ^sshd
        cat /proc/*/comm 2> /dev/null | grep -c systemd
        (echo max > /sys/fs/cgroup/pids.max) 2> /dev/null || echo rejected";
    for (service, flag) in [("isolated-box", 0), ("hello-shell", 1)] {
        let output = server.run(&format!("conduct exec {service} -- sh -c '{attacks}'"));
        assert_eq!(output, format!("NoNewPrivs:{flag}\nSeccomp:2\n0\n0\nrejected"), "{service}");
    }

    // Without the port guard, this would fail with "address in use" instead.
    let bind = server.run_as("root", "conduct exec hello-shell -- busybox nc -l -p 9005");
    assert!(bind.stderr.contains("not permitted"), "{bind:?}");
    let users = server.run("ps -o uid= -p $(pgrep -d, -f '[s]leep 100000|hello/bin/[h]ello')");
    assert!(users.lines().count() >= 2 && users.lines().all(|uid| uid.trim() != "0"), "{users}");

    server.run(&format!("conduct stop hello-shell; conduct down isolated; {STOP_DOCKER}"));
}

fn a_node_inside_of_a_container_has_limits(server: &Server) {
    server.run(START_DOCKER);
    let script = "conductd -Dconduct.state-dir=/state init > /dev/null
        conductd -Dconduct.state-dir=/state run >&2 &
        export CONDUCT_STATE_DIR=/state
        until conduct load /opt/hello-shell >&2; do sleep 3; done; conduct run hello-shell >&2
        cd /sys/fs/cgroup/conduct/*/*/run/..; cat memory.max pids.max cgroup.type";
    let mounts = "-v /opt:/opt:ro -v /etc/alternatives:/etc/alternatives:ro --tmpfs /tmp";
    let output = server.run(&format!("{DOCKER_RUN} --privileged {mounts} host sh -ec '{script}'"));
    assert_eq!(output, "33554432\n1024\ndomain");
    server.run(STOP_DOCKER);
}

fn a_sandbox_without_root_has_limits(server: &Server) {
    // The sandbox has to outlive the session that starts it.
    server.run("systemctl stop conductd; loginctl enable-linger anna");
    server.run_as("anna", "sandbox run -n 1").ok();
    server.deploy("anna", "limits", LIMITED_BOX);
    check_limits(server, "anna", "limits-box");

    let probe = "busybox find /sys/kernel/debug /sys/kernel/tracing /sys/fs/bpf -mindepth 1";
    assert_eq!(server.run_as("anna", &format!("conduct exec limits-box -- {probe}")).ok(), "");
    server.run_as("anna", "sandbox stop").ok();
    server.wait_until(
        "the sandbox's cgroups are removed",
        "! find /sys/fs/cgroup -name 'conduct-*.scope' | grep .",
    );
    server.run("loginctl disable-linger anna; systemctl start conductd");
}

const SHARES: &str = r#"
x-idle: &idle {image: busybox, command: sleep 100000, stop_grace_period: 1s, init: true}
services:
  nfs: {<<: *idle, volumes: ["exported:/data"], scale: 2}
  cifs: {<<: *idle, volumes: [{type: volume, source: shared, target: /data, volume: {subpath: inner}}]}
volumes:
  exported: {driver_opts: {type: nfs, o: "addr=localhost,nfsvers=4,rw", device: ":/srv/files"}, x-conduct: {shared: true}}
  shared: {driver_opts: {type: cifs, o: "username=anna,password=se,,cret", device: //10.0.2.15/files}}"#;

fn network_shares_are_mounted_and_a_hung_share_blocks_nothing_else(server: &Server) {
    server.run(
        r#"mkdir -m 777 /srv/files; echo '/srv/files 127.0.0.1(rw,no_root_squash,no_subtree_check)' > /etc/exports
        printf '[files]\npath = /srv/files\nwritable = yes\n' >> /etc/samba/smb.conf
        printf 'se,cret\nse,cret\n' | smbpasswd -sa anna; systemctl start nfs-server smbd"#,
    );

    server.deploy("root", "shares", SHARES);
    server.run("conduct exec shares-cifs -- sh -c 'echo one > /data/word'");
    let both =
        "conduct exec shares-nfs -- sh -c 'echo two >> /data/inner/word; cat /data/inner/word'";
    assert_eq!(server.run(both), "one\ntwo");
    assert_eq!(server.run("grep -c -e ' nfs4 ' -e ' cifs ' /proc/mounts || true"), "0");

    server.run(
        "nft 'table ip hang { chain input { type filter hook input priority 0; tcp dport { 445, 2049 } drop; }; }'
        for it in nfs cifs; do conduct exec shares-$it -- sh -c '(exec 3>> /data/held; echo x >&3; busybox sync /data/held) > /dev/null 2>&1 &'; done",
    );
    server.deploy("root", "beside", PLAIN_BOX);
    server.run("conduct stats --no-stream; conduct down beside; systemctl restart conductd");
    server.wait_until("the node responds", "conduct run hello-shell; conduct stop hello-shell");
    server.run("nft delete table ip hang");
    server.wait_until("the write has arrived", "grep x /srv/files/held");
    // Without the NFS server, nfsdcld would flood the journal and use a third of the CPU during
    // later cases.
    server.run("conduct down shares; systemctl stop nfs-server nfsdcld smbd");
}

fn env_number(name: &str, default: u32) -> u32 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

fn volumes_grow_and_snapshots_do_not_stall_them(server: &Server) {
    let size_mib = env_number("CONDUCT_DATABASE_MIB", 128);
    let steps = format!(
        "fast_writer space_returns 2048 many_volumes preallocation small_files full_disk \
         one_instant killed_daemon throughput load_database {size_mib} snapshots restore"
    );
    server.run_steps("volumes.py", &steps);
}

fn replicated_databases_lose_no_write(server: &Server) {
    let first = env_number("CONDUCT_FIRST_FAULT", 0);
    let count = env_number("CONDUCT_FAULTS", 100);
    let steps = format!("set_up regressions throughput random_faults {first} {count} tear_down");
    server.run_steps("replication.py", &steps);
}

fn the_failover_drill_reports_a_planted_loss(server: &Server) {
    server.run_steps("replication.py", "set_up drill tear_down");
}

fn a_rollback_with_data_undoes_a_failed_migration(server: &Server) {
    let size_mib = env_number("CONDUCT_DATABASE_MIB", 16);
    server.run_steps("replication.py", &format!("set_up data_rollback {size_mib} tear_down"));
}
