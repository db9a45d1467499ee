//! Own networks, service addresses and DNS.

use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::Command;
use std::time::Duration;

use conduct_tests::networks::{Outside, address, bundle, evaluate};
use conduct_tests::tools::have;
use conduct_tests::{
    Addresses, Bundle, Cluster, Node, eventually, holds, http, kill, run, wait_ended,
};

const PRIVATE: &str = "components.web.endpoints.web { service-name = null, acls = [] }";

fn have_tools() -> bool {
    have("nft", "nftables") && have("ip", "iproute2") && have("python3", "python3")
}

#[track_caller]
fn wait_value(at: SocketAddr, expression: &str, expected: &str) {
    eventually(expression, || {
        let value = evaluate(at, expression);
        holds(value == expected, value)
    });
}

fn start(node: &Node, bundle: &Bundle) -> (String, SocketAddr) {
    let id = node.load(bundle);
    node.scale(&id, 1);
    let address = address(node, &id, "web");
    (id, address)
}

fn shim_of(pid: u64) -> u32 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    status.lines().find_map(|it| it.strip_prefix("PPid:")?.trim().parse().ok()).expect("a parent")
}

/// The relay is the first of them.
fn children_of(shim: u32) -> Vec<u64> {
    let children = fs::read_to_string(format!("/proc/{shim}/task/{shim}/children"));
    children.expect("it runs").split(' ').filter_map(|it| it.parse().ok()).collect()
}

#[test]
fn instances_on_one_node_share_a_port_and_reach_only_what_is_declared_also_without_the_daemon() {
    if !have_tools() {
        return;
    }
    let mut cluster = Cluster::start(1);
    let (node, place) = (&cluster[0], cluster.folder());
    let echo = "components.web.endpoints.echo { bind-protocol = udp, bind-port = 53, service-name = echo }";
    let (id, front) =
        start(node, &bundle(place, "front", &format!("system = shop\nhostnames = [self]\n{echo}")));
    let (_, stranger) = start(node, &bundle(place, "stranger", ""));
    let db =
        node.load(&bundle(place, "store", &format!("system = shop\nhostnames = [db]\n{PRIVATE}")));
    wait_value(front, "socket.gethostbyname('db')[:4]", "127.");
    node.scale(&db, 1);
    assert_eq!(address(node, &db, "web").port(), 0, "it has no host port");

    let name_at = |target: &str| format!("call({target}, 'os.environ[\"BUNDLE_NAME\"]')");
    for (target, name) in [
        ("'db', 8080", "store"),
        ("'DB', 80", "store"),
        ("'self', 8080", "front"),
        ("'front', 8080", "front"),
        ("'stranger.conduct', 8080", "stranger"),
        ("*locate('stranger')", "stranger"),
    ] {
        wait_value(front, &name_at(target), name);
    }
    wait_value(stranger, &name_at("'front', 8080"), "front");
    assert_ne!(evaluate(front, &name_at("'stranger', 8080")), "stranger");
    assert_eq!(evaluate(front, "upload('db', 80, 100)"), "True");
    assert_eq!(evaluate(front, "call('db', 80, 'connection.getpeername()[0]')"), "10.254.254.3");
    let db_ip = evaluate(front, "socket.gethostbyname('db')");
    for target in [
        "'db.conduct', 8080",
        "'front', 80",
        &format!("'{db_ip}', 8080"),
        &format!("'{}', 9005", node.ip()),
    ] {
        let refusal = evaluate(stranger, &name_at(target));
        assert!(refusal.ends_with("rror"), "{target}: {refusal}");
    }
    let udp = UdpSocket::bind((node.ip(), 0)).unwrap();
    udp.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    eventually("a datagram comes back", || {
        udp.send_to(b"ping", address(node, &id, "echo")).unwrap();
        udp.recv(&mut [0; 4]).map_err(|it| it.to_string())
    });

    let instance = evaluate(front, "keep('db', 8080)");
    cluster[0].kill();
    assert_eq!(evaluate(front, "ask(kept[0], 'ME')"), instance);
    assert_eq!(evaluate(front, "kept.append(connect('db', 8080))"), "None");
    cluster.start_node(0);
    assert_eq!(evaluate(front, "ask(kept[1], 'ME')"), instance);
}

#[test]
fn a_service_address_spreads_connections_over_nodes_and_skips_dead_instances() {
    if !have_tools() {
        return;
    }
    let mut cluster = Cluster::start(3);
    let (id, front) = start(&cluster[0], &bundle(cluster.folder(), "front", ""));
    let db = cluster.load(0, &bundle(cluster.folder(), "db", ""));
    cluster.run(0, &db, 3);
    wait_value(front, "len({keep('db', 8080) for _ in range(12)})", "3");

    evaluate(front, "kept.clear()");
    let near = cluster.number_of(&cluster[0].instances(&id).unwrap()[0]);
    let (dead, alive) = ((near + 1) % 3, (near + 2) % 3);
    let instances = cluster[0].instances(&db).unwrap();
    let victim = instances.iter().find(|it| cluster.number_of(it) == dead).unwrap();
    let host = r#"call('db', 8080, 'os.environ["BUNDLE_HOST_IP"]')"#;
    // Two instances refuse connections, while the cluster still takes them for ready.
    let close = format!(
        r#"os.environ["BUNDLE_HOST_IP"] == "{}" and listeners[0].shutdown(0)"#,
        cluster[near].ip()
    );
    wait_value(front, &format!("call('db', 8080, '{close}')"), "None");
    cluster[dead].kill();
    kill(victim.pid, "KILL");
    wait_value(front, host, &cluster[alive].ip().to_string());
    for _ in 0..8 {
        assert_eq!(evaluate(front, host), cluster[alive].ip().to_string());
    }
    wait_value(front, "upload('db', 8080, 100)", "True");
    eventually("the locator omits the dead instance", || {
        let hosts =
            http::request(cluster[near].locator(), "GET", "/service-hosts/db", &[], b"")?.text();
        holds(!hosts.contains(&victim.host), hosts)
    });
}

#[test]
fn a_published_fixed_port_serves_several_instances_and_names_the_program_that_holds_it() {
    if !have_tools() {
        return;
    }
    let cluster = Cluster::with(1, &["conduct.ingress.enabled=on"]);
    let node = &cluster[0];
    let holder = TcpListener::bind((node.ip(), 8080)).unwrap();
    let more = "max-per-node = 2\ncomponents.web.endpoints.web.acls = [{ tcp.requests = [8080] }]";
    let id = node.load(&bundle(cluster.folder(), "db", more));
    let own = fs::read_to_string("/proc/self/comm").unwrap();
    let warning = format!("db: port 8080 on {} is held by {} (process ", node.ip(), own.trim());
    for command in [&["run", "db"][..], &["info"], &["info", "db"]] {
        eventually("the command warns", || {
            let ran = run(&mut node.conduct(command));
            holds(ran.stderr.contains(&warning), ran)
        });
    }
    drop(holder);
    cluster.run(0, &id, 2);
    let mut seen = std::collections::BTreeSet::new();
    eventually("both instances respond", || {
        let response = evaluate((node.ip(), 8080).into(), "'is ' + ME");
        seen.extend(response.strip_prefix("is ").map(str::to_owned));
        holds(seen.len() == 2, response)
    });
    eventually("the warning is gone", || {
        let ran = run(&mut node.conduct(&["info"]));
        holds(ran.stderr.is_empty(), ran)
    });

    start(
        node,
        &bundle(
            cluster.folder(),
            "copy",
            "system = db\ncomponents.web.endpoints.web.service-name = db",
        ),
    );
    let listed = run(&mut node.conduct(&["service-names"]));
    assert!(listed.stderr.contains("the service name db: copy, db"), "{listed:?}");
}

/// A resolver on loopback that gives every name the address of [`Outside`].
fn resolve_on_loopback() -> tempfile::NamedTempFile {
    let socket = UdpSocket::bind("127.0.0.53:53").expect("the port is free");
    let conf = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&conf, "nameserver 127.0.0.53\n").expect("there is room");
    fs::set_permissions(&conf, Permissions::from_mode(0o644)).expect("its mode");
    run(Command::new("mount").arg("--bind").arg(conf.path()).arg("/etc/resolv.conf")).ok();
    let ip: Ipv4Addr = Outside::IP.parse().expect("an address");
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, caller)) = socket.recv_from(&mut query) {
            let header = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
            let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4];
            let response = [&query[..2], &header, &query[12..length], &record, &ip.octets()];
            socket.send_to(&response.concat(), caller).expect("it is sent");
        }
    });
    conf
}

#[test]
fn each_uplink_reaches_the_outside_but_not_the_node_and_leaves_nothing_after_a_kill() {
    let addresses = Addresses::reserve();
    let tools =
        [("pasta", "passt"), ("runc", "runc"), ("umoci", "umoci"), ("busybox", "busybox-static")];
    let has_tools = have_tools() && tools.iter().all(|(tool, package)| have(tool, package));
    let Some(_outside) = has_tools.then(Outside::start).flatten() else {
        return;
    };
    let _conf = resolve_on_loopback();
    let _on_loopback = TcpListener::bind("127.0.0.1:7000").unwrap();
    let has_tun = fs::File::open("/dev/net/tun").is_ok();
    let uplinks = [(1, "veth", 0), (2, "pasta", 0), (3, "auto", 65_534)];
    for (number, mode, user) in uplinks.into_iter().filter(|it| it.1 == "veth" || has_tun) {
        eprintln!("{mode} as user {user}");
        let folder = tempfile::tempdir().unwrap();
        let place = folder.path();
        chown(place, Some(user), Some(user)).unwrap();
        let settings = [
            format!("conduct.network.mode={mode}"),
            "conduct.isolation.read-only-paths=[]".to_owned(),
        ];
        let mut node = Node::new(addresses.ip(number), &place.join("state"), &settings);
        if user != 0 {
            node.run_as(user);
        }
        node.init(None);
        node.start(&[]);
        eventually("the node is ready", || node.ready());
        let doctor = run(&mut node.conductd(&["doctor"])).stdout;
        assert!(doctor.contains("reach the outside through"), "{doctor}");

        let (id, front) = start(&node, &bundle(place, "front", ""));
        let seen_as =
            "call(socket.gethostbyname('example.org'), 80, 'connection.getpeername()[0]')";
        wait_value(front, seen_as, Outside::OWN_IP);
        assert_eq!(evaluate(front, "connect('127.0.0.1', 7000)"), "ConnectionRefusedError");

        let container = Bundle::sample(place, "hello-image").with(
            "hostnames = [page], stop-grace = 1s
            components.hello.container { hostname = box, extra-hosts.mail = \"192.0.2.9\" }",
        );
        let page = node.load(&container);
        node.scale(&page, 1);
        address(&node, &page, "hello");
        wait_value(front, "call('hello-image', 80, 'GET / HTTP/1.0\\r\\n\\r')[9:12]", "200");
        let pid = node.instances(&page).unwrap()[0].pid;
        let hosts = fs::read_to_string(format!("/proc/{pid}/root/etc/hosts")).unwrap();
        assert!(hosts.contains("192.0.2.9 mail\n10.254.254.2 box\n"), "{hosts}");
        // The host name of another system is an outside name.
        wait_value(front, "socket.gethostbyname('page')", Outside::IP);
        node.scale(&page, 0);
        node.wait_instances(&page, &[]);

        let pid = node.instances(&id).unwrap()[0].pid;
        kill(children_of(shim_of(pid))[0], "KILL");
        wait_ended(pid);
        let shim = shim_of(eventually("an instance without its relay is replaced", || {
            let new = node.instances(&id)?.into_iter().find(|it| it.is_ready && it.pid != pid);
            Ok(new.ok_or("none is ready")?.pid)
        }));

        let children = children_of(shim);
        node.kill();
        kill(shim, "KILL");
        eventually("no interface and no process is left", || {
            let links = run(Command::new("ip").arg("link")).stdout;
            // A process that has ended has no command line.
            let words = |pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok();
            let left: String = children.iter().filter_map(words).collect();
            holds(!links.contains("conduct") && left.is_empty(), (links, left))
        });
    }
}

#[test]
fn a_node_without_own_networks_says_so() {
    let cluster = Cluster::with(1, &["conduct.network.mode=host"]);
    let doctor = run(&mut cluster[0].conductd(&["doctor"])).stdout;
    assert!(doctor.contains("containers use the node's network: conduct.network.mode"), "{doctor}");
    cluster.load(0, &bundle(cluster.folder(), "front", ""));
    run(&mut cluster[0].conduct(&["run", "front"]))
        .failed(1, "own network: conduct.network.mode is host");
}
