//! Tests for domain certificates, issued by a real ACME server, and for floating IP failover.

use std::fmt::Write as _;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conduct_tests::acme::TestCa;
use conduct_tests::backups::enable_offsite;
use conduct_tests::images::Registry;
use conduct_tests::machines::{self, Machines};
use conduct_tests::networks::ExternalHost;
use conduct_tests::tools::have;
use conduct_tests::transcript::{self, Options};
use conduct_tests::{
    Bundle, Cluster, CommandOutput, Load, eventually, holds, images, root, run, runs_long_tests,
    test_timeout, within,
};
use serde_json::Value;

use crate::ingress::{check_no_failures, rate};

const YEAR_SECONDS: u64 = 365 * 24 * 3600;
const SETTINGS: [&str; 3] =
    ["conduct.ingress.enabled=on", "conduct.ingress.port=80", "conduct.ingress.https-port=443"];

#[track_caller]
fn conduct(cluster: &Cluster, line: &str) -> CommandOutput {
    run(&mut cluster[0].conduct(&line.split_whitespace().collect::<Vec<_>>()))
}

/// Runs the service `name` on every node and routes HTTPS requests for `domain` to it.
fn serve(cluster: &Cluster, name: &str, domain: &str) {
    let rule = format!(
        r#"max-per-node = 1, on-quarantine = keep, components.web.endpoints.web.acls = [
            {{ http.requests = [{{ host = "{domain}", path-beg = "/", https = true }}] }}]"#
    );
    let id = cluster.load(0, &Bundle::responder(cluster.dir(), name, "1").with(&rule));
    cluster.run(0, &id, cluster.nodes().len());
}

fn fetch(ip: Ipv4Addr, url: &str, trusted: &Path) -> CommandOutput {
    let mut curl = Command::new("curl");
    curl.args(["-fsSL", "--noproxy", "*", "--max-time", "10", "--connect-to", &format!("::{ip}:")]);
    run(curl.arg("--cacert").arg(trusted).arg(url))
}

#[track_caller]
fn wait_until_trusted(cluster: &Cluster, name: &str, trusted: &Path) {
    for node in cluster.nodes() {
        eventually("the node serves a trusted certificate", || {
            let output = fetch(node.ip(), &format!("http://{name}/"), trusted);
            holds(output.code == 0, (output, conduct(cluster, "domain list").stdout))
        });
    }
}

#[track_caller]
fn wait_for_problem(cluster: &Cluster, service: &str, text: &str) {
    eventually("the reason is shown", || {
        let reason = conduct(cluster, &format!("why {service}"));
        holds(reason.ok().contains(text), &reason)
    });
}

#[test]
fn dns_records_follow_the_nodes_and_never_become_empty() {
    if !TestCa::available() || !have("nft", "nftables") {
        return;
    }
    let Some(_outside) = ExternalHost::start() else { return };
    let ca = TestCa::start(Ipv4Addr::LOCALHOST, YEAR_SECONDS);
    let mut cluster = Cluster::with(3, &SETTINGS);
    let records =
        Vec::from_iter((0..3).map(|node| format!("{}=192.0.2.{node}", cluster[node].ip())));
    let enable = format!("domain failover shop.example.com {}", records.join(" "));
    let wait_for = |nodes: &str| {
        eventually("the records have changed", || {
            let script = "dig +short @127.0.0.1 shop.example.com | cut -d. -f4 | sort | xargs";
            let found = run(Command::new("sh").args(["-c", script]));
            assert!(!found.ok().trim().is_empty());
            holds(found.ok().trim() == nodes, &found)
        });
    };

    conduct(&cluster, &enable).failed(2, "--rfc2136 or --hook");
    let key = ca.file("update.key");
    conduct(&cluster, &format!("domain acme --rfc2136 127.0.0.1 --key-file {}", key.display()))
        .ok();
    conduct(&cluster, "domain failover shop.example.com 10.1.1.1").failed(2, "no node has");
    conduct(&cluster, &enable.replace(".com", ".org")).failed(2, "has no zone");
    conduct(&cluster, &enable).ok();
    wait_for("0 1 2");

    conduct(&cluster, enable.rsplit_once(' ').unwrap().0).ok();
    wait_for("0 1");
    conduct(&cluster, "domain failover shop.example.com --off").ok();
    conduct(&cluster, "domain failover shop.example.com --off").failed(3, "has no DNS failover");
    conduct(&cluster, &enable).ok();
    assert!(conduct(&cluster, "domain failover").ok().contains("192.0.2.2"));

    let nft = |commands: &str| run(Command::new("nft").arg(commands)).ok().to_owned();
    // One of them makes the updates.
    for (node, others) in [(0, "1 2"), (1, "0 2"), (2, "0 1")] {
        let killed_at = Instant::now();
        // A dead machine does not even refuse connections.
        let rule = format!("ip daddr {} drop", cluster[node].ip());
        nft(&format!(
            "table ip dead {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
        ));
        cluster[node].kill_all();
        wait_for(others);
        println!("the record was removed after {:.1?}", killed_at.elapsed());
        nft("delete table ip dead");
        cluster.start_node(node);
        wait_for("0 1 2");
    }

    for node in [1, 2] {
        conduct(&cluster, &format!("node drain {} --force", cluster[node].ip())).ok();
    }
    wait_for("0");
    // Without a quorum, the nodes that remain must not react to the loss of the last address.
    cluster[0].kill_all();
    cluster[1].kill_all();
    eventually("the last node has no quorum", || holds(cluster[2].ready().is_err(), ()));
    wait_for("0");
}

#[test]
fn each_certificate_is_requested_once_and_served_by_all_nodes() {
    if !TestCa::available() || !have("lego", "lego") || !have("restic", "restic") {
        return;
    }

    let Some(_outside) = ExternalHost::start() else { return };
    let public = tempfile::tempdir().unwrap();
    let hooks = format!("conduct.hooks-dir={}", public.path().display());
    let ca = TestCa::start(Ipv4Addr::LOCALHOST, YEAR_SECONDS);
    let cluster = Cluster::with(3, &[&SETTINGS[..], &[hooks.as_str()]].concat());
    let trusted = ca.file("root.pem");
    let key = ca.file("update.key");
    conduct(&cluster, &ca.configure_args()).ok();

    serve(&cluster, "shop", "shop.example.com");
    let record = format!("create the records shop.example.com A {}", cluster[0].ip());
    wait_for_problem(&cluster, "shop", &record);
    assert_eq!(ca.orders(), 0);
    ca.add_records("shop.example.com", cluster.nodes().iter().map(conduct_tests::Node::ip));
    wait_until_trusted(&cluster, "shop.example.com", &trusted);
    assert_eq!(ca.orders(), 1);

    serve(&cluster, "blogs", "*.blogs.example.com");
    wait_for_problem(&cluster, "blogs", "a wildcard requires a DNS-01 challenge");
    conduct(&cluster, &format!("domain acme --rfc2136 127.0.0.1 --key-file {}", key.display()))
        .ok();
    wait_until_trusted(&cluster, "anna.blogs.example.com", &trusted);

    // DNS-01 hooks and lego run unprivileged, and get their credentials from environment variables.
    let secret = fs::read_to_string(key).unwrap();
    let hook = public.path().join("hook");
    let variables = ca.file("variables");
    let secret = secret.split('"').nth(3).unwrap();
    let script = r#"#!/bin/sh
        [ "$(id -u)" != 0 ] || exit 1
        [ "$1" = present ] && verb=add || verb=delete
        printf 'server 127.0.0.1\nupdate %s %s 1 TXT "%s"\nsend\n' $verb "$2" "$3" |
            nsupdate -y "hmac-sha256:conduct:$RFC2136_TSIG_SECRET""#;
    fs::write(&hook, script).unwrap();
    for path in [public.path(), &hook] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let lines = format!(
        "RFC2136_NAMESERVER=127.0.0.1\nRFC2136_TSIG_KEY=conduct\nRFC2136_TSIG_ALGORITHM=hmac-sha256.\n\
         RFC2136_TSIG_SECRET='{secret}'"
    );
    fs::write(&variables, lines).unwrap();

    for (name, choice) in [("hook", "--hook hook"), ("lego", "--lego rfc2136")] {
        let shown = conduct(
            &cluster,
            &format!("domain acme {choice} --env-file {} -o json", variables.display()),
        );
        assert!(!shown.ok().contains(secret), "{shown:?}");
        serve(&cluster, name, &format!("*.{name}.example.com"));
        wait_until_trusted(&cluster, &format!("a.{name}.example.com"), &trusted);
    }
    assert_eq!(ca.orders(), 4);

    check_custom_and_internal_certificates(&cluster, &trusted);

    // Key rotation reissues all certificates, because a removed node would know the ACME account
    // and the private keys.
    conduct(&cluster, &format!("domain acme --hook hook --env-file {}", variables.display())).ok();
    let before = conduct(&cluster, "domain list -o json").stdout;
    conduct(&cluster, "cluster rotate-keys --yes").ok();
    eventually("the four ACME and two internal certificates are new", || {
        let now = conduct(&cluster, "domain list -o json").stdout;
        let new_expiries =
            now.lines().filter(|line| line.contains("expiresAt") && !before.contains(line));
        holds(new_expiries.count() == 6, &now)
    });
    let new_root = ca.file("internal-root.pem");
    fs::write(&new_root, conduct(&cluster, "domain ca").ok()).unwrap();
    assert_ne!(fs::read(&new_root).unwrap(), fs::read(cluster.dir().join("root.pem")).unwrap());
    wait_until_trusted(&cluster, "wiki.internal", &new_root);

    // Backups include the certificates, and no node stores a key in plaintext.
    ca.signal("STOP");
    let offsite = tempfile::tempdir().unwrap();
    let restore = enable_offsite(&cluster[0], offsite.path());
    for node in cluster.nodes() {
        let found = run(Command::new("grep").args(["-rlF", "-D", "skip", secret]).arg(node.dir()));
        assert_eq!(found.stdout, "");
    }

    drop(cluster);
    let cluster = Cluster::with(3, &SETTINGS);
    conduct(&cluster, &format!("{restore} --yes")).ok();
    wait_until_trusted(&cluster, "shop.example.com", &trusted);
    wait_until_trusted(&cluster, "wiki.internal", &new_root);
    assert_eq!(ca.orders(), 8);
}

fn check_custom_and_internal_certificates(cluster: &Cluster, trusted: &Path) {
    let write = |name: &str| {
        let generated = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let path = cluster.dir().join(name);
        fs::write(&path, generated.cert.pem() + &generated.signing_key.serialize_pem()).unwrap();
        path
    };
    let set = |path: &Path| {
        conduct(cluster, &format!("domain set shop.example.com --certificate {}", path.display()))
    };

    set(&write("other.example.com")).failed(2, "shop.example.com");
    let custom = write("shop.example.com");
    set(&custom).ok();
    wait_until_trusted(cluster, "shop.example.com", &custom);
    conduct(cluster, "domain remove shop.example.com").ok();
    wait_until_trusted(cluster, "shop.example.com", trusted);

    serve(cluster, "wiki", "wiki.internal");
    let root = cluster.dir().join("root.pem");
    fs::write(&root, conduct(cluster, "domain ca").ok()).unwrap();
    wait_until_trusted(cluster, "wiki.internal", &root);

    serve(cluster, "bank", "bank.example.com");
    eventually("the internal CA is not valid for public names", || {
        let output = fetch(cluster[0].ip(), "https://bank.example.com/", &root);
        holds(output.stderr.contains("permitted subtree violation"), output)
    });
}

/// Tests certificate renewal during a series of crashes and partitions, while one client per node
/// keeps sending HTTPS requests.
#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn short_lived_certificates_are_renewed_despite_crashes_and_partitions() {
    const LIFETIME: Duration = Duration::from_secs(120);
    const FAULT_TIME: Duration = Duration::from_secs(25);
    const FAULTS: u32 = 16;
    if !TestCa::available() {
        return;
    }

    let Some(_outside) = ExternalHost::start() else { return };
    let ca = TestCa::start(Ipv4Addr::LOCALHOST, LIFETIME.as_secs());
    let partition_file = ca.file("cut");
    let trusted = ca.file("root.pem");
    let setting = format!("conduct.testing.partition-file={}", partition_file.display());
    let mut cluster = Cluster::with(3, &[&SETTINGS[..], &[&setting]].concat());
    let ips: Vec<_> = cluster.nodes().iter().map(conduct_tests::Node::ip).collect();
    ca.add_records("shop.example.com", ips.clone());
    conduct(&cluster, &ca.configure_args()).ok();
    serve(&cluster, "shop", "shop.example.com");
    wait_until_trusted(&cluster, "shop.example.com", &trusted);

    let started_at = Instant::now();
    let is_over = AtomicBool::new(false);
    let faulty = Mutex::new((0, None));
    let wait = |time: Duration| {
        let end = Instant::now() + time;
        within(time * 2, "the time has passed", || holds(Instant::now() >= end, "not yet"));
    };
    std::thread::scope(|scope| {
        let call = |ip: Ipv4Addr| {
            let mut responses = 0;
            while !is_over.load(Ordering::Relaxed) && started_at.elapsed() < LIFETIME * 10 {
                std::thread::sleep(Duration::from_millis(200));
                let before = *faulty.lock().unwrap();
                let output = fetch(ip, "https://shop.example.com/", &trusted);
                if before == *faulty.lock().unwrap() && before.1 != Some(ip) {
                    // curl exits with status 60 if it does not trust the certificate.
                    assert_ne!(
                        output.code,
                        60,
                        "{ip} after {:?}: {output:?}",
                        started_at.elapsed()
                    );
                    responses += u32::from(output.code == 0);
                }
            }
            responses
        };

        let clients: Vec<_> = ips.iter().map(|ip| scope.spawn(move || call(*ip))).collect();
        for fault in 0..FAULTS {
            let number = fault as usize % 3;
            *faulty.lock().unwrap() = (fault, Some(ips[number]));
            match fault % 4 {
                0 => cluster[number].kill_all(),
                1 => fs::write(&partition_file, format!("{}:9004", ips[number])).unwrap(),
                2 => cluster[number].kill(),
                _ => ca.signal("STOP"),
            }
            wait(FAULT_TIME);
            match fault % 4 {
                0 | 2 => cluster.start_node(number),
                1 => fs::write(&partition_file, "").unwrap(),
                _ => ca.signal("CONT"),
            }
            cluster.settle();
            wait_until_trusted(&cluster, "shop.example.com", &trusted);
            *faulty.lock().unwrap() = (fault, None);
            wait(FAULT_TIME / 2);
        }

        is_over.store(true, Ordering::Relaxed);
        clients.into_iter().for_each(|client| assert!(client.join().unwrap() > 500));
    });

    let orders = ca.orders() as u64;
    let renewals = started_at.elapsed().as_secs() / (LIFETIME.as_secs() * 2 / 3);
    println!(
        "{orders} certificate requests for {renewals} renewals and {FAULTS} faults in {:.0?}",
        started_at.elapsed()
    );
    assert!((renewals - 1..=1 + renewals + u64::from(FAULTS)).contains(&orders));
}

/// Runs the HTTPS guide against installed nodes with default settings and ports.
#[test]
fn https_guide_is_correct_and_the_floating_ip_fails_over() {
    if !machines::available() || !TestCa::available() {
        return;
    }

    // Build the images first, because that needs the host network.
    images::layout("nginx");
    let mut machines = crate::install::install_cluster(3);
    let ca = TestCa::start([10, 0, 0, 254].into(), YEAR_SECONDS);
    let registry = images::registry();
    let laptop = machines.laptop();
    let mut curl = format!("cacert {}\n", ca.file("root.pem").display());
    for name in ["shop.example.com", "www.shop.example.com"] {
        ca.add_records(name, (1..=3).map(|number| [10, 0, 0, number].into()));
    }
    writeln!(curl, "--connect-to ::10.0.0.2:").unwrap();
    fs::write(laptop.join(".curlrc"), curl).unwrap();
    for file in ["update.key", "root.pem"] {
        fs::copy(ca.file(file), laptop.join(file)).unwrap();
    }
    machines.on_laptop(&format!("conduct {}", ca.configure_args())).ok();

    let setting = Options {
        variables: &[
            ("PATH", machines.path()),
            ("HOME", laptop.display().to_string()),
            registry.mirror_env(),
        ],
        dir: Some(&laptop),
        ..Options::default()
    };
    transcript::run_with(&root().join("docs/guides/https.md"), &setting);
    check_ipv6_and_hook(&machines);
    check_custom_proxy(&machines, &registry);
    check_floating_ip(&mut machines);
}

fn check_ipv6_and_hook(machines: &Machines) {
    for number in 1..=3 {
        let script = format!(
            r"ip address add fd00::{number}/64 dev eth0 nodad
            mkdir -p /etc/conduct/hooks; cd /etc/conduct/hooks
            printf '#!/bin/sh\necho $@ > /run/moved\n' > move; chmod +x move"
        );
        machines.run(number, &script).ok();
    }

    let script = "ip address add fd00::254/64 dev switch nodad
        conduct floating-ip add fd00::100 --hook move";
    let holder = machines.on_laptop(script).ok().split(' ').next().unwrap().to_owned();
    let number = holder.rsplit('.').next().unwrap().parse().unwrap();

    eventually("the hook has run, and all addresses respond", || {
        let moved = machines.run(number, "cat /run/moved");
        holds(moved.stdout == format!("present fd00::100 {holder}\n"), moved)?;
        let output = machines.on_laptop(
            "for ip in 10.0.0.1 10.0.0.3 10.0.0.100 [fd00::1] [fd00::100]; do
                curl -q -fsSL --max-time 5 --cacert root.pem --connect-to ::$ip: shop.example.com
            done",
        );
        holds(output.code == 0, output)
    });
    machines.on_laptop("conduct floating-ip remove fd00::100").ok();
}

fn check_custom_proxy(machines: &Machines, registry: &Registry) {
    let (name, value) = registry.mirror_env();
    let apply = format!(
        "echo '{{name: proxy, services: {{web: {{image: nginx, ports: [80:80]}}}}}}' > proxy.yaml
        {name}={value} conduct up proxy.yaml"
    );
    let rejected = machines.on_laptop(&apply);
    assert!(rejected.code != 0 && rejected.stderr.contains("domain"), "{rejected:?}");
    machines.on_laptop(&format!("conduct down\n{apply}")).ok();
    eventually("the project has the port", || {
        let output = machines.on_laptop("curl -q -fsS 10.0.0.1 10.0.0.100");
        holds(output.code == 0, output)
    });
}

fn check_floating_ip(machines: &mut Machines) {
    let address = SocketAddr::from(([10, 0, 0, 100], 9000));
    let holder = |machines: &Machines, before: u8| {
        eventually("another node holds the floating IP", || {
            let listed = machines.on_laptop("conduct floating-ip list -o json");
            let all: Value = serde_json::from_str(&listed.stdout).unwrap_or_default();
            let holder =
                all[0]["holder"].as_str().and_then(|ip| ip.rsplit('.').next()?.parse().ok());
            holder.filter(|number: &u8| *number != before).ok_or(format!("{listed:?}"))
        })
    };
    let has_floating_ip = |machines: &Machines, number| {
        machines.run(number, "ip address").ok().contains("10.0.0.100/")
    };

    let first = holder(machines, 0);
    let load = Load::with_new_connections(address, "/shop", rate());
    machines.on_laptop(&format!("conduct node drain 10.0.0.{first} --force")).ok();
    let second = holder(machines, first);
    check_no_failures(load);
    assert!(has_floating_ip(machines, second) && !has_floating_ip(machines, first));
    machines.on_laptop(&format!("conduct node undrain 10.0.0.{first}")).ok();

    machines.power_off(second);
    let lost_at = Instant::now();
    within(test_timeout(), "the floating IP responds again", || {
        let output = machines.on_laptop("curl -q -fsS --max-time 0.3 10.0.0.100:9009/status");
        holds(output.code == 0, output)
    });
    println!("the floating IP responded again after {:.1?}", lost_at.elapsed());
    // Only long test runs check the time, because other runs share the CPUs with parallel tests.
    assert!(!runs_long_tests() || lost_at.elapsed() < Duration::from_secs(10));
    holder(machines, second);

    machines.boot(second);
    machines.connect(second);
    crate::install::wait_for_members(machines, second, 3);
    let third = holder(machines, 0);
    let load = Load::with_new_connections(address, "/shop", rate());
    machines.run(third, "conductd leave").ok();
    assert!(!has_floating_ip(machines, third));
    holder(machines, third);
    check_no_failures(load);
}
