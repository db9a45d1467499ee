//! Domains get certificates from a real authority, and one address survives its node.

use std::fmt::Write as _;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conduct_tests::authority::Authority;
use conduct_tests::images::Registry;
use conduct_tests::machines::{self, Machines};
use conduct_tests::networks::Outside;
use conduct_tests::tools::have;
use conduct_tests::transcript::{self, Setting};
use conduct_tests::{
    Bundle, Cluster, Load, Ran, eventually, holds, images, root, run, runs_long_tests, time_limit,
    within,
};
use serde_json::Value;

use crate::ingress::{check_no_failures, rate};

const YEAR_SECONDS: u64 = 365 * 24 * 3600;
const SETTINGS: [&str; 3] =
    ["conduct.ingress.enabled=on", "conduct.ingress.port=80", "conduct.ingress.https-port=443"];

#[track_caller]
fn conduct(cluster: &Cluster, line: &str) -> Ran {
    run(&mut cluster[0].conduct(&line.split_whitespace().collect::<Vec<_>>()))
}

/// Runs a service of this name on each node.
fn serve(cluster: &Cluster, name: &str, domain: &str) {
    let rule = format!(
        r#"max-per-node = 1, on-quarantine = keep, components.web.endpoints.web.acls = [
            {{ http.requests = [{{ host = "{domain}", path-beg = "/", https = true }}] }}]"#
    );
    let id = cluster.load(0, &Bundle::answerer(cluster.folder(), name, "1").with(&rule));
    cluster.run(0, &id, cluster.nodes().len());
}

fn fetch(ip: Ipv4Addr, url: &str, trusted: &Path) -> Ran {
    let mut curl = Command::new("curl");
    curl.args(["-fsSL", "--noproxy", "*", "--max-time", "10", "--connect-to", &format!("::{ip}:")]);
    run(curl.arg("--cacert").arg(trusted).arg(url))
}

#[track_caller]
fn wait_trusted(cluster: &Cluster, name: &str, trusted: &Path) {
    for node in cluster.nodes() {
        eventually("the node serves a trusted certificate", || {
            let ran = fetch(node.ip(), &format!("http://{name}/"), trusted);
            holds(ran.code == 0, (ran, conduct(cluster, "domain list").stdout))
        });
    }
}

#[track_caller]
fn wait_problem(cluster: &Cluster, service: &str, text: &str) {
    eventually("the reason is shown", || {
        let why = conduct(cluster, &format!("why {service}"));
        holds(why.ok().contains(text), &why)
    });
}

#[test]
fn a_cluster_orders_each_certificate_once_and_all_nodes_serve_it() {
    if !Authority::available() || !have("lego", "lego") {
        return;
    }
    let Some(_outside) = Outside::start() else { return };
    let public = tempfile::tempdir().unwrap();
    let hooks = format!("conduct.hooks-dir={}", public.path().display());
    let authority = Authority::start(Ipv4Addr::LOCALHOST, YEAR_SECONDS);
    let cluster = Cluster::with(3, &[&SETTINGS[..], &[hooks.as_str()]].concat());
    let (trusted, key) = (authority.file("root.pem"), authority.file("update.key"));
    conduct(&cluster, &authority.choice()).ok();

    serve(&cluster, "shop", "shop.example.com");
    let record = format!("create the records shop.example.com A {}", cluster[0].ip());
    wait_problem(&cluster, "shop", &record);
    assert_eq!(authority.orders(), 0);
    authority.add_records("shop.example.com", cluster.nodes().iter().map(conduct_tests::Node::ip));
    wait_trusted(&cluster, "shop.example.com", &trusted);
    assert_eq!(authority.orders(), 1);

    serve(&cluster, "blogs", "*.blogs.example.com");
    wait_problem(&cluster, "blogs", "a wildcard needs a record in DNS");
    conduct(&cluster, &format!("domain acme --rfc2136 127.0.0.1 --key-file {}", key.display()))
        .ok();
    wait_trusted(&cluster, "anna.blogs.example.com", &trusted);

    // Programs for DNS run without privileges, and get what they need as variables.
    let secret = fs::read_to_string(key).unwrap();
    let (hook, variables) = (public.path().join("hook"), authority.file("variables"));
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
        wait_trusted(&cluster, &format!("a.{name}.example.com"), &trusted);
    }
    assert_eq!(authority.orders(), 4);

    check_own_and_private(&cluster, &trusted);

    // A removed node would know the account and the keys.
    conduct(&cluster, &format!("domain acme --hook hook --env-file {}", variables.display())).ok();
    let before = conduct(&cluster, "domain list -o json").stdout;
    conduct(&cluster, "cluster rotate-keys --yes").ok();
    eventually("all four certificates are new", || {
        let now = conduct(&cluster, "domain list -o json").stdout;
        let ends = now.lines().filter(|it| it.contains("endsAt") && !before.contains(it));
        holds(ends.count() == 4, &now)
    });

    // A backup has the certificates, and no node has a key in the clear.
    authority.signal("STOP");
    let (backup, passphrase) = (authority.file("backup"), authority.file("account.key"));
    let backup = format!("{} --passphrase-file {}", backup.display(), passphrase.display());
    conduct(&cluster, &format!("backup {backup}")).ok();
    for node in cluster.nodes() {
        let found =
            run(Command::new("grep").args(["-rlF", "-D", "skip", secret]).arg(node.folder()));
        assert_eq!(found.stdout, "");
    }
    drop(cluster);
    let cluster = Cluster::with(3, &SETTINGS);
    conduct(&cluster, &format!("restore {backup} --yes")).ok();
    wait_trusted(&cluster, "shop.example.com", &trusted);
    assert_eq!(authority.orders(), 8);
}

fn check_own_and_private(cluster: &Cluster, trusted: &Path) {
    let write = |name: &str| {
        let (made, path) = (
            rcgen::generate_simple_self_signed([name.to_owned()]).unwrap(),
            cluster.folder().join(name),
        );
        fs::write(&path, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
        path
    };
    let set = |path: &Path| {
        conduct(cluster, &format!("domain set shop.example.com --certificate {}", path.display()))
    };
    set(&write("other.example.com")).failed(2, "shop.example.com");
    let own = write("shop.example.com");
    set(&own).ok();
    wait_trusted(cluster, "shop.example.com", &own);
    conduct(cluster, "domain remove shop.example.com").ok();
    wait_trusted(cluster, "shop.example.com", trusted);

    serve(cluster, "wiki", "wiki.internal");
    let root = cluster.folder().join("root.pem");
    fs::write(&root, conduct(cluster, "domain authority").ok()).unwrap();
    wait_trusted(cluster, "wiki.internal", &root);
    serve(cluster, "bank", "bank.example.com");
    eventually("that root counts for no public name", || {
        let ran = fetch(cluster[0].ip(), "https://bank.example.com/", &root);
        holds(ran.stderr.contains("permitted subtree violation"), ran)
    });
}

/// Three callers keep fetching, each from its node, while one fault follows the other.
#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn short_certificates_are_renewed_in_time_while_nodes_are_killed_and_cut_off() {
    const LIFE: Duration = Duration::from_secs(120);
    const FAULT_TIME: Duration = Duration::from_secs(25);
    const FAULTS: u32 = 16;
    if !Authority::available() {
        return;
    }
    let Some(_outside) = Outside::start() else { return };
    let authority = Authority::start(Ipv4Addr::LOCALHOST, LIFE.as_secs());
    let (cut_file, trusted) = (authority.file("cut"), authority.file("root.pem"));
    let setting = format!("conduct.testing.cut-file={}", cut_file.display());
    let mut cluster = Cluster::with(3, &[&SETTINGS[..], &[&setting]].concat());
    let ips: Vec<_> = cluster.nodes().iter().map(conduct_tests::Node::ip).collect();
    authority.add_records("shop.example.com", ips.clone());
    conduct(&cluster, &authority.choice()).ok();
    serve(&cluster, "shop", "shop.example.com");
    wait_trusted(&cluster, "shop.example.com", &trusted);

    let (begun, is_over, faulty) = (Instant::now(), AtomicBool::new(false), Mutex::new((0, None)));
    let last = |time: Duration| {
        let end = Instant::now() + time;
        within(time * 2, "the time has passed", || holds(Instant::now() >= end, "not yet"));
    };
    std::thread::scope(|scope| {
        let call = |ip: Ipv4Addr| {
            let mut answers = 0;
            while !is_over.load(Ordering::Relaxed) && begun.elapsed() < LIFE * 10 {
                std::thread::sleep(Duration::from_millis(200));
                let before = *faulty.lock().unwrap();
                let ran = fetch(ip, "https://shop.example.com/", &trusted);
                if before == *faulty.lock().unwrap() && before.1 != Some(ip) {
                    // This is the code of curl for a certificate that it does not trust.
                    assert_ne!(ran.code, 60, "{ip} after {:?}: {ran:?}", begun.elapsed());
                    answers += u32::from(ran.code == 0);
                }
            }
            answers
        };
        let callers: Vec<_> = ips.iter().map(|ip| scope.spawn(move || call(*ip))).collect();
        for fault in 0..FAULTS {
            let number = fault as usize % 3;
            *faulty.lock().unwrap() = (fault, Some(ips[number]));
            match fault % 4 {
                0 => cluster[number].kill_all(),
                1 => fs::write(&cut_file, format!("{}:9004", ips[number])).unwrap(),
                2 => cluster[number].kill(),
                _ => authority.signal("STOP"),
            }
            last(FAULT_TIME);
            match fault % 4 {
                0 | 2 => cluster.start_node(number),
                1 => fs::write(&cut_file, "").unwrap(),
                _ => authority.signal("CONT"),
            }
            cluster.settle();
            wait_trusted(&cluster, "shop.example.com", &trusted);
            *faulty.lock().unwrap() = (fault, None);
            last(FAULT_TIME / 2);
        }
        is_over.store(true, Ordering::Relaxed);
        callers.into_iter().for_each(|it| assert!(it.join().unwrap() > 500));
    });
    let (orders, renewals) =
        (authority.orders() as u64, begun.elapsed().as_secs() / (LIFE.as_secs() * 2 / 3));
    println!(
        "{orders} orders for {renewals} renewals and {FAULTS} faults in {:.0?}",
        begun.elapsed()
    );
    assert!((renewals - 1..=1 + renewals + u64::from(FAULTS)).contains(&orders));
}

/// Installed nodes, with their default settings and ports.
#[test]
fn the_guide_leads_from_a_domain_to_https_at_an_address_that_survives_its_node() {
    if !machines::available() || !Authority::available() {
        return;
    }
    // The images are built with the network of this machine.
    images::layout("nginx");
    let mut machines = crate::install::cluster(3);
    let (authority, registry) =
        (Authority::start([10, 0, 0, 254].into(), YEAR_SECONDS), images::registry());
    let (laptop, mut curl) =
        (machines.laptop(), format!("cacert {}\n", authority.file("root.pem").display()));
    for name in ["shop.example.com", "www.shop.example.com"] {
        authority.add_records(name, (1..=3).map(|it| [10, 0, 0, it].into()));
    }
    writeln!(curl, "--connect-to ::10.0.0.2:").unwrap();
    fs::write(laptop.join(".curlrc"), curl).unwrap();
    for file in ["update.key", "root.pem"] {
        fs::copy(authority.file(file), laptop.join(file)).unwrap();
    }
    machines.on_laptop(&format!("conduct {}", authority.choice())).ok();
    let setting = Setting {
        variables: &[
            ("PATH", machines.path()),
            ("HOME", laptop.display().to_string()),
            registry.variable(),
        ],
        folder: Some(&laptop),
        ..Setting::default()
    };
    transcript::run_with(&root().join("docs/guide/https.md"), &setting);
    check_ipv6_and_hook(&machines);
    check_own_proxy(&machines, &registry);
    check_floating_address(&mut machines);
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
        conduct address add fd00::100 --hook move";
    let holder = machines.on_laptop(script).ok().split(' ').next().unwrap().to_owned();
    let number = holder.rsplit('.').next().unwrap().parse().unwrap();
    eventually("the hook has run, and all addresses answer", || {
        let moved = machines.run(number, "cat /run/moved");
        holds(moved.stdout == format!("fd00::100 {holder}\n"), moved)?;
        let ran = machines.on_laptop(
            "for ip in 10.0.0.1 10.0.0.3 10.0.0.100 [fd00::1] [fd00::100]; do
                curl -q -fsSL --max-time 5 --cacert root.pem --connect-to ::$ip: shop.example.com
            done",
        );
        holds(ran.code == 0, ran)
    });
    machines.on_laptop("conduct address remove fd00::100").ok();
}

fn check_own_proxy(machines: &Machines, registry: &Registry) {
    let (name, value) = registry.variable();
    let apply = format!(
        "echo '{{name: proxy, services: {{web: {{image: nginx, ports: [80:80]}}}}}}' > proxy.yaml
        {name}={value} conduct apply proxy.yaml"
    );
    let refused = machines.on_laptop(&apply);
    assert!(refused.code != 0 && refused.stderr.contains("domain"), "{refused:?}");
    machines.on_laptop(&format!("conduct down\n{apply}")).ok();
    eventually("the project has the port", || {
        let ran = machines.on_laptop("curl -q -fsS 10.0.0.1 10.0.0.100");
        holds(ran.code == 0, ran)
    });
}

fn check_floating_address(machines: &mut Machines) {
    let address = SocketAddr::from(([10, 0, 0, 100], 9000));
    let holder = |machines: &Machines, before: u8| {
        eventually("another node holds the address", || {
            let listed = machines.on_laptop("conduct address list -o json");
            let all: Value = serde_json::from_str(&listed.stdout).unwrap_or_default();
            let holder =
                all[0]["holder"].as_str().and_then(|it| it.rsplit('.').next()?.parse().ok());
            holder.filter(|it: &u8| *it != before).ok_or(format!("{listed:?}"))
        })
    };
    let has_it = |machines: &Machines, number| {
        machines.run(number, "ip address").ok().contains("10.0.0.100/")
    };

    let (first, load) = (holder(machines, 0), Load::with_new_connections(address, "/shop", rate()));
    machines.on_laptop(&format!("conduct node drain 10.0.0.{first} --force")).ok();
    let second = holder(machines, first);
    check_no_failures(load);
    assert!(has_it(machines, second) && !has_it(machines, first));
    machines.on_laptop(&format!("conduct node undrain 10.0.0.{first}")).ok();

    machines.switch_off(second);
    let lost_at = Instant::now();
    within(time_limit(), "the address answers again", || {
        let ran = machines.on_laptop("curl -q -fsS --max-time 0.3 10.0.0.100:9009/status");
        holds(ran.code == 0, ran)
    });
    println!("the address answered again after {:.1?}", lost_at.elapsed());
    // Other tests take the processors away.
    assert!(!runs_long_tests() || lost_at.elapsed() < Duration::from_secs(10));
    holder(machines, second);
}
