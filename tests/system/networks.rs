//! The network of containers: addresses, names, separation, published ports, and the paths between nodes.

use std::fs::{self, File, Permissions};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use conduct_tests::images::{self, Registry};
use conduct_tests::networks::{Outside, PROGRAM, Sites, address, bundle, evaluate};
use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, Instance, Node, Ran, eventually, holds, http, kill, lock, run,
    runs_long_tests, time_limit, variable_of, wait_ended, within,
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

/// Once, because a condition that only becomes true in the end would pass with `eventually`.
#[track_caller]
fn assert_value(at: SocketAddr, expression: &str, expected: &str) {
    assert_eq!(evaluate(at, expression), expected, "{expression}");
}

fn router_of(node: &Node) -> Option<u32> {
    let name = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/comm"));
    node.processes().into_iter().find(|pid| name(pid).is_ok_and(|it| it == "conduct-router\n"))
}

const OWN_ADDRESS: &str = "socket.gethostbyname(socket.gethostname())";
const CALLER: &str = "connection.getpeername()[0]";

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
    wait_value(front, "socket.gethostbyname('db')[:3]", "10.");
    assert_value(front, "attempt('db', 8080)", "refused");
    node.scale(&db, 1);
    assert_eq!(address(node, &db, "web").port(), 0, "it has no host port");
    cluster.run(0, &cluster.load(0, &Bundle::web(place, "original")), 1);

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
    for target in ["'original.conduct', 80", "*locate('original')"] {
        wait_value(front, &format!("call({target}, 'GET / HTTP/1.0\\r\\n\\r')[9:12]"), "200");
    }
    wait_value(stranger, &name_at("'front', 8080"), "front");
    assert_ne!(evaluate(front, &name_at("'stranger', 8080")), "stranger");
    assert_value(front, "upload('db', 80, 100)", "True");
    assert_value(front, "attempt('db', 81)", "refused");
    assert_value(front, &format!("call('db', 80, '{CALLER}') == {OWN_ADDRESS}"), "True");
    assert_value(front, "socket.create_server(('self', 7000)).close()", "None");
    let udp = UdpSocket::bind((node.ip(), 0)).unwrap();
    udp.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    eventually("a datagram comes back", || {
        udp.send_to(b"ping", address(node, &id, "echo")).unwrap();
        udp.recv(&mut [0; 4]).map_err(|it| it.to_string())
    });

    println!("a name does not lead to instances that wait for their start");
    let more =
        "network = own, system = shop, system-version = 2, hostnames = [slow], max-per-node = 3";
    let slow = node.load(&Bundle::python(place, "slow", "import time; time.sleep(1000)", more));
    node.scale(&slow, 3);
    start(node, &bundle(place, "later", ""));
    wait_value(front, "len(socket.gethostbyname_ex('tasks.slow')[2])", "1");
    node.scale(&slow, 0);

    println!("another router takes the place of one that is killed");
    let (instance, router) = (evaluate(front, "call('db', 8080)"), router_of(node).unwrap());
    kill(router, "KILL");
    wait_ended(router.into());
    wait_value(front, "keep('db', 8080)", &instance);

    println!("without the daemon, the router notices the end of an instance");
    let pid = node.instances(&db).unwrap()[0].pid;
    cluster[0].kill();
    assert_value(front, "ask(kept[-1], 'ME')", &instance);
    assert_value(front, "call('db', 8080)", &instance);
    kill(pid, "KILL");
    wait_value(front, "socket.gethostbyname_ex('tasks.db')", "gaierror");
}

#[test]
fn connections_and_names_work_across_nodes_while_no_daemon_runs_and_leave_dead_instances() {
    if !have_tools() {
        return;
    }
    let mut cluster = Cluster::start(3);
    let place = cluster.folder();
    eventually("the check works before any container runs", || {
        let checked = run(&mut cluster[0].conduct(&["node", "check"]));
        holds(checked.code == 0, checked)
    });
    // Like the services of a Compose file, they have no lease.
    let [front, db] = ["front", "db"].map(|name| {
        let more = format!("system = shop, hostnames = [{name}], on-quarantine = keep");
        bundle(place, name, &more)
    });
    let ((id, front), db) = (start(&cluster[0], &front), cluster.load(0, &db));
    cluster.run(0, &db, 3);
    wait_value(front, "len({call('db', 8080) for _ in range(3)})", "3");
    assert_value(front, "len({keep('db', 8080) for _ in range(6)})", "3");
    let tasks = "socket.gethostbyname_ex('tasks.db')[2]";
    let by_name = format!("len({{call(socket.gethostbyaddr(it)[0], 80) for it in {tasks}}})");
    assert_value(front, &by_name, "3");
    assert_value(
        front,
        &format!("{{call(it, 80, '{CALLER}') for it in {tasks}}} == {{{OWN_ADDRESS}}}"),
        "True",
    );
    assert_value(front, &format!("all(upload(it, 80, 100) for it in {tasks})"), "True");
    // Too large for the tunnel, and too large for any interface. Already the first ones arrive.
    for bytes in [1400, 4000] {
        let answers = format!("len({{datagram(it, 53, '?' * {bytes}, 30) for it in {tasks}}})");
        assert_value(front, &answers, "3");
    }
    let checked = run(&mut cluster[0].conduct(&["node", "check"]));
    assert_eq!(
        checked.ok().lines().filter(|it| it.contains("direct") && it.contains("1420")).count(),
        6,
        "{checked:?}"
    );

    println!("all daemons are killed");
    (0..3).for_each(|node| cluster[node].kill());
    let (began, time) =
        (Instant::now(), Duration::from_secs(if runs_long_tests() { 60 } else { 4 }));
    let assert_all_work = || {
        assert_value(front, "len({ask(it, 'ME') for it in kept})", "3");
        assert_value(front, "len({call('db', 8080) for _ in range(6)})", "3");
        assert_value(front, &by_name, "3");
    };
    within(time * 10, "the daemons were away", || {
        assert_all_work();
        holds(began.elapsed() > time, "not yet")
    });
    let assert_all_recover = |cluster: &Cluster| {
        cluster.settle();
        assert_value(front, "len({ask(it, 'ME') for it in kept})", "3");
        wait_value(front, "len({call('db', 8080) for _ in range(6)})", "3");
    };
    (0..3).for_each(|node| cluster.start_node(node));
    assert_all_recover(&cluster);

    println!("all daemons hang, are stopped, and are upgraded");
    cluster.nodes().iter().for_each(|it| it.signal("STOP"));
    assert_all_work();
    cluster.nodes().iter().for_each(|it| it.signal("CONT"));
    assert_all_recover(&cluster);
    cluster.nodes().iter().for_each(|it| it.signal("TERM"));
    (0..3).for_each(|node| assert_eq!(cluster[node].wait_exit(), 0));
    assert_all_work();
    (0..3).for_each(|node| cluster.start_node_with(node, &["conduct.upgrade.start-timeout=100s"]));
    assert_all_recover(&cluster);
    let upgrade = |it: &Node| _ = run(&mut it.conductd(&["upgrade"])).ok();
    std::thread::scope(|scope| {
        let upgrades = scope.spawn(|| cluster.nodes().iter().for_each(upgrade));
        within(time_limit(), "the upgrades are done", || {
            assert_all_work();
            holds(upgrades.is_finished(), "not yet")
        });
    });
    assert_all_recover(&cluster);

    println!("a node with another range cannot join");
    let range = ["conduct.network.range=172.28.0.0/14".to_owned()];
    let ip = Ipv4Addr::from_bits(cluster[2].ip().to_bits() + 1);
    let refused = cluster.join(&Node::new(ip, &cluster.folder().join("other"), &range));
    assert!(refused.stderr.contains("-Dconduct.network.range=10.224.0.0/12"), "{refused:?}");
    assert_all_work();

    println!("a flow of UDP leaves a machine that is switched off");
    let near = cluster[cluster.number_of(&cluster[0].instances(&id).unwrap()[0])].ip().to_string();
    let instances = cluster[0].instances(&db).unwrap();
    let victim = eventually("the flow goes to another node", || {
        let chosen = evaluate(front, "flows.clear() or datagram('db')");
        let is_chosen =
            |it: &&Instance| variable_of(it.pid, "CONDUCT_INSTANCE").as_ref() == Some(&chosen);
        instances.iter().find(is_chosen).filter(|it| it.host != near).ok_or(chosen.clone())
    });
    let (dead, lost) = (cluster.number_of(victim), evaluate(front, "datagram('db')"));
    let caller = evaluate(front, &format!("[it for it in {tasks} if call(it, 80) == '{lost}'][0]"));
    let both = "socket.create_server(('::', 7000), family=socket.AF_INET6, dualstack_ipv6=True)";
    assert_value(front, &format!("threading.Thread(target=accept, args=[{both}]).start()"), "None");
    for port in [80, 7000] {
        evaluate(front, &format!("call('{caller}', 80, 'keep(\"front\", {port})')"));
    }
    let peer = u32::from_ne_bytes(caller.parse::<Ipv4Addr>().unwrap().octets());
    let sockets = "map(str.split, [*open('/proc/net/tcp'), *open('/proc/net/tcp6')])";
    let calls = format!("sum(it[2][-13:-5] + it[3] == '{peer:08X}01' for it in {sockets})");
    wait_value(front, &calls, "2");
    // Without its router, the machine cannot tell anybody of the end of its instances.
    cluster[dead].kill();
    kill(router_of(&cluster[dead]).unwrap(), "KILL");
    cluster[dead].kill_all();
    eventually("another instance answers", || {
        let answer = evaluate(front, "datagram('db')");
        holds(answer.len() == lost.len() && answer != lost, answer)
    });
    assert_value(front, "attempts(*[('db', 8080)] * 4)", "open open open open");
    let checked = run(&mut cluster[(dead + 1) % 3].conduct(&["node", "check"]));
    let advice = cluster[dead].ip().to_string();
    assert!(checked.code == 1 && checked.stdout.contains("broken"), "{checked:?}");
    assert!(
        [&checked.stdout, &checked.stderr]
            .iter()
            .any(|it| it.contains(&advice) && it.contains("9003")),
        "{checked:?}"
    );

    println!("the calls of its instances end when the cluster has given them up");
    wait_value(front, &calls, "0");

    println!("its daemon returns, and its tunnel does not");
    let _holder = UdpSocket::bind((cluster[dead].ip(), 9003)).unwrap();
    cluster.start_node(dead);
    eventually("the metric of the alert names the port", || {
        let metrics = cluster[(dead + 1) % 3].get("/metrics")?.text();
        let line = format!("conduct_tunnel_broken{{member=\"{advice}\",port=\"9003\"}} 1");
        holds(metrics.contains(&line), metrics)
    });
    eventually("the node without a tunnel says why", || {
        let (metrics, log) = (cluster[dead].get("/metrics")?.text(), cluster[dead].log());
        let is_logged = log
            .lines()
            .any(|it| it.contains("no working tunnel") && it.contains("could not open UDP"));
        holds(is_logged && metrics.contains("\nconduct_tunnel_missing 1"), log + &metrics)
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

/// Only there does the control API work without a login.
const ON_LOOPBACK: &str = "conduct.control.ip=127.0.0.1";

/// A node at the address of this thread's machine.
fn start_public_node(place: &Path, settings: &[&str], user: u32) -> Node {
    chown(place, Some(user), Some(user)).unwrap();
    let settings = Vec::from_iter(settings.iter().chain([&ON_LOOPBACK]).map(|it| (*it).to_owned()));
    let mut node = Node::new(Outside::OWN_IP.parse().unwrap(), &place.join("state"), &settings);
    if user != 0 {
        node.run_as(user);
    }
    node.init(None);
    node.start(&[]);
    eventually("the node is ready", || node.ready());
    node
}

/// The tests of real software share the address of [`Outside::OWN_IP`], and with it control groups.
fn start_outside() -> Option<(File, Outside)> {
    let only_one = lock("outside");
    Some((only_one, Outside::start()?))
}

fn has_left_nothing(node: &Node) -> Result<(), String> {
    let script = "ip link; ip route; nft list tables; cat /proc/sys/net/ipv4/ip_forward";
    let left = run(Command::new("sh").args(["-c", script])).stdout;
    holds(router_of(node).is_none() && !left.contains("conduct") && left.ends_with("\n0\n"), left)
}

/// `front` and `other` are instances of two systems.
fn check_ipv6(node: &Node, place: &Path, front: SocketAddr, other: SocketAddr) {
    assert_value(front, &format!("call('2001:db8::2', 80, '{CALLER}')"), Outside::OWN_IPV6);
    assert_value(front, "upload('2001:db8::2', 80, 100)", "True");
    for _ in 0..2 {
        wait_value(front, "datagram('2001:db8::2', 53, '?' * 4000)", "outside");
    }
    let at = |ips: &str, port| {
        ips.split(' ').map(|ip| format!("('{ip}', {port}, '', 30),")).collect::<String>()
    };
    let refused =
        [at("2001:db8::2", 81), at(Outside::OWN_IPV6, 7000), at(Outside::FORBIDDEN_IPV6, 80)];
    assert_value(front, &format!("set(attempts({}).split())", refused.concat()), "{'refused'}");

    println!("an instance reaches no other one, and not the router");
    assert_value(
        other,
        "kept.append(socket.create_server(('::', 81), family=family(':')))",
        "None",
    );
    let neighbour = format!("fd63:6f6e:6475::{}", evaluate(other, OWN_ADDRESS));
    assert_value(other, &format!("attempt('{neighbour}', 81)"), "open");
    let closed =
        format!("('{neighbour}', 81), ('fd63:6f6e:6475::10.224.0.1', 53), ('fe80::1%eth0', 53)");
    assert_value(front, &format!("'open' in attempts({closed})"), "False");

    println!("an internal network has no way out, also not from the address of a neighbour");
    let (_, internal) =
        start(node, &bundle(place, "internal", "networking.networks.back = internal"));
    assert_value(internal, "attempt('2001:db8::2', 80, '', 30)", "refused");
    assert_value(internal, "datagram('2001:db8::2')", "TimeoutError");
    let outside = SocketAddr::new(Outside::IP.parse().expect("an address"), 80);
    assert_value(outside, "heard.clear()", "None");
    assert_value(internal, &format!("forge('{neighbour}', '2001:db8::2')"), "1");
    assert_value(front, "attempt('2001:db8::2', 80, '', 30)", "open");
    assert_value(outside, "heard", "set()");

    println!("an instance has a limited number of connections");
    assert_value(other, "fill('2001:db8::2', 80)", "1024");
    assert_value(front, "call('2001:db8::2', 80)", "outside");
}

#[test]
fn flushed_nftables_rules_are_restored() {
    let Some(_outside) = have_tools().then(start_outside).flatten() else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let node = start_public_node(directory.path(), &["conduct.network.mode=veth"], 0);
    let (_, front) = start(&node, &bundle(directory.path(), "front", ""));
    let egress = format!("call('{}', 80, '{CALLER}')", Outside::IP);
    // This thread has its own network namespace.
    let nft = |command: &str| run(Command::new("nft").arg(command)).ok().to_owned();
    let before = nft("list ruleset");
    assert!(before.contains("masquerade") && before.contains("\"wire\""), "{before}");

    for flush in ["flush ruleset", "flush chain ip conduct forward"] {
        nft(flush);
        within(Duration::from_secs(20), "the host's rules are back", || {
            let after = nft("list ruleset");
            holds(after == before, after)
        });
        assert_value(front, &egress, Outside::OWN_IP);
    }
}

#[test]
fn each_uplink_reaches_the_outside_but_not_the_node_and_leaves_nothing_behind() {
    let tools =
        [("pasta", "passt"), ("runc", "runc"), ("umoci", "umoci"), ("busybox", "busybox-static")];
    let has_tools = have_tools() && tools.iter().all(|(tool, package)| have(tool, package));
    let Some(_outside) = has_tools.then(start_outside).flatten() else {
        return;
    };
    let _conf = resolve_on_loopback();
    let _on_node = TcpListener::bind("[::]:7000").unwrap();
    let has_tun = File::open("/dev/net/tun").is_ok();
    let uplinks = [("veth", 0), ("pasta", 0), ("auto", 65_534)];
    for (mode, user) in uplinks.into_iter().filter(|it| it.0 == "veth" || has_tun) {
        eprintln!("{mode} as user {user}");
        let folder = tempfile::tempdir().unwrap();
        let (place, mode) = (folder.path(), format!("conduct.network.mode={mode}"));
        let mut node =
            start_public_node(place, &[&mode, "conduct.isolation.read-only-paths=[]"], user);
        let doctor = run(&mut node.conductd(&["doctor"])).stdout;
        assert!(doctor.contains("reach the outside through"), "{doctor}");

        let (_, front) = start(&node, &bundle(place, "front", ""));
        let seen_as = format!("call(socket.gethostbyname('example.org'), 80, '{CALLER}')");
        wait_value(front, &seen_as, Outside::OWN_IP);
        let forbidden =
            "('127.0.0.1', 7000), ('host.docker.internal', 7000), ('169.254.169.254', 80)";
        assert_value(front, &format!("attempts({forbidden})"), "refused refused refused");
        let (_, local) =
            start(&node, &bundle(place, "local", "networking.host-gateways = [machine]"));
        assert_value(local, "attempts(('machine', 7000), ('169.254.169.254', 80))", "open refused");

        check_ipv6(&node, place, front, local);

        let container = Bundle::sample(place, "hello-image").with(
            "hostnames = [page], stop-grace = 1s
            components.hello.container { hostname = box, extra-hosts.mail = \"192.0.2.9\" }",
        );
        let page = node.load(&container);
        node.scale(&page, 1);
        address(&node, &page, "hello");
        let fetch = "call('hello-image', 80, 'GET / HTTP/1.0\\r\\n\\r')[9:12]";
        wait_value(front, fetch, "200");
        let pid = node.instances(&page).unwrap()[0].pid;
        let hosts = fs::read_to_string(format!("/proc/{pid}/root/etc/hosts")).unwrap();
        assert!(hosts.contains("192.0.2.9 mail\n10.224.") && hosts.contains(" box\n"), "{hosts}");
        // The host name of another system is an outside name.
        wait_value(front, "socket.gethostbyname('page')", Outside::IP);

        let router = router_of(&node).unwrap();
        kill(router, "KILL");
        wait_ended(router.into());
        wait_value(front, fetch, "200");
        assert_value(front, &seen_as, Outside::OWN_IP);
        assert_value(front, "call('2001:db8::2', 80)", "outside");

        println!("without nft, nothing new starts, and what runs goes on");
        node.stop();
        let hide = "nft=$(command -v nft); mount --bind /dev/null $nft; echo $nft";
        let nft = run(Command::new("sh").args(["-ec", hide])).ok().to_owned();
        node.start(&[]);
        eventually("the node is ready", || node.ready());
        let remedy = "nft is not installed (package nftables)";
        assert!(run(&mut node.conductd(&["doctor"])).stdout.contains(remedy));
        node.load(&bundle(place, "late", ""));
        run(&mut node.conduct(&["run", "late"])).failed(1, remedy);
        assert_value(front, fetch, "200");
        assert_eq!(node.instances(&page).unwrap()[0].pid, pid);

        node.kill();
        run(Command::new("umount").arg(nft.trim())).ok();
        fs::remove_dir_all(node.folder().join("network")).unwrap();
        eventually("a router without its folder has left nothing in the kernel", || {
            has_left_nothing(&node)
        });
    }

    println!("a node that leaves its cluster leaves nothing in the kernel");
    let mut cluster = Cluster::start(1);
    let agent = cluster.add_agent();
    cluster.start_node_with(agent, &["conduct.network.mode=veth"]);
    eventually("the agent is ready", || cluster[agent].ready());
    cluster.run(0, &cluster.load(0, &bundle(cluster.folder(), "front", "")), 2);
    assert!(has_left_nothing(&cluster[agent]).is_err());
    run(&mut cluster[agent].conductd(&["leave"])).ok();
    assert_eq!(cluster[agent].wait_exit(), 0);
    assert_eq!(has_left_nothing(&cluster[agent]), Ok(()));

    run(Command::new("ip").args(["route", "add", "10.230.0.0/16", "dev", "wire"])).ok();
    let folder = tempfile::tempdir().unwrap();
    let node =
        Node::new(Outside::OWN_IP.parse().unwrap(), folder.path(), &[ON_LOOPBACK.to_owned()]);
    let doctor = run(&mut node.conductd(&["doctor"]));
    assert!(
        doctor.code == 1 && doctor.stdout.contains("overlap the route to 10.230.0.0/16 on wire"),
        "{doctor:?}"
    );
}

fn apply(node: &Node, registry: &Registry, text: &str) -> Ran {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("compose.yaml"), text).unwrap();
    fs::write(folder.path().join("program.py"), PROGRAM).unwrap();
    run(node.conduct(&["apply", "--prune"]).arg(folder.path()).envs([registry.variable()]))
}

/// Runs `networks.py`.
const PYTHON: &str = "x-python: &python
  image: python:3
  command: [python3, /program.py]
  volumes: ['./program.py:/program.py:ro']
  stop_signal: KILL";

const SEPARATED: &str = "
name: shop
services:
  web: {<<: *python, networks: [front, back, proxy], ports: ['7001:80']}
  db: {<<: *python, networks: [back], ports: ['7002:80'], sysctls: {net.ipv4.tcp_syn_retries: 3}}
  cache: {<<: *python, networks: [front], ports: ['7003:80'], deploy: {mode: global}}
networks: {front: , back: {internal: true}, proxy: {external: true}}";

const HOSTILE: &str = "
name: evil
services:
  box: {<<: *python, ports: ['7004:80'], cap_add: [NET_ADMIN]}
  edge: {<<: *python, ports: ['7005:80'], networks: [proxy]}
networks: {proxy: {external: true}}";

#[test]
fn a_hostile_container_reaches_nothing_beyond_its_networks_even_with_forged_addresses() {
    if !have_tools() || !have("runc", "runc") || !images::available() {
        return;
    }
    let (registry, mut cluster) =
        (images::registry(), Cluster::with(1, &["conduct.ingress.enabled=on"]));
    let agent = cluster.add_agent();
    cluster.start_node(agent);
    eventually("the agent is ready", || cluster[agent].ready());
    let node = &cluster[0];
    let [shop, evil] = [SEPARATED, HOSTILE].map(|it| format!("{PYTHON}{it}"));
    run(&mut node.conduct(&["network", "create", "proxy", "--allow", "shop"])).ok();
    apply(node, &registry, &shop).ok();
    let refused = apply(node, &registry, &evil);
    assert!(
        refused.code != 0 && refused.stderr.contains("does not allow the project evil"),
        "{refused:?}"
    );
    run(&mut node.conduct(&["network", "create", "proxy", "--allow", "shop", "evil"])).ok();
    apply(node, &registry, &evil).ok();
    let in_use = run(&mut node.conduct(&["network", "remove", "proxy"]));
    assert!(in_use.code != 0 && in_use.stderr.contains("evil-edge, shop-web"), "{in_use:?}");

    let [web, db, cache, hostile, edge] =
        [7001, 7002, 7003, 7004, 7005].map(|it| SocketAddr::from((node.ip(), it)));
    wait_value(web, "len(socket.gethostbyname_ex('tasks.cache')[2])", "2");
    wait_value(
        web,
        "attempts(('db', 80), ('cache', 80), ('cache', 80), ('edge', 80))",
        "open open open open",
    );
    wait_value(edge, "attempts(('web', 80))", "open");
    assert_value(db, "open('/proc/sys/net/ipv4/tcp_syn_retries').read(1)", "3");
    assert_value(
        web,
        "os.system('busybox ping -c 1 -W 5 db && busybox ping -c 1 -W 5 tasks.cache')",
        "0",
    );

    let addresses = |service: &str| {
        let all = evaluate(
            web,
            &format!(
                "' '.join(socket.gethostbyname_ex('tasks.{service}')[2] + [call('edge', 80, 'socket.gethostbyname(\"web\")') if '{service}' == 'web' else socket.gethostbyname('{service}')])"
            ),
        );
        all.split(' ').map(|it| it.parse().expect(&all)).collect::<Vec<Ipv4Addr>>()
    };
    let [of_web, of_db, of_cache] = ["web", "db", "cache"].map(addresses);
    let assert_closed = |from, targets: Vec<String>| {
        let results = evaluate(from, &format!("attempts({})", targets.join(", ")));
        let is_closed = |it| it == "silent" || it == "refused";
        assert!(results.split(' ').all(is_closed), "{from}: {targets:?}: {results}");
    };
    let at = |ips: &[Ipv4Addr], port| {
        ips.iter().map(|ip| format!("('{ip}', {port})")).collect::<Vec<_>>()
    };
    assert_closed(cache, at(&of_db, 80));
    assert_closed(db, at(&of_cache, 80));
    assert_closed(edge, [at(&of_db, 80), at(&of_cache, 80)].concat());
    let all = [of_web.clone(), of_db, of_cache.clone()].concat();
    let of_router = |last| {
        of_cache[..2]
            .iter()
            .map(|it| Ipv4Addr::from_bits(it.to_bits() & !1023 | last))
            .collect::<Vec<_>>()
    };
    let routers = [of_router(1), of_router(2), of_router(3)].concat();
    let nodes = [node.ip(), cluster[agent].ip()];
    assert_closed(
        hostile,
        [at(&all, 80), at(&routers, 9), at(&routers, 9005), at(&nodes, 9004), at(&nodes, 9005)]
            .concat(),
    );
    assert_value(db, "socket.gethostbyname('cache')", "gaierror");

    println!("addresses are forged, which shows in what the targets have heard");
    let send = |source: &Ipv4Addr| {
        let sent = format!(
            "[s.sendto(b'?', (it, 53)) for s in [socket.socket(type=socket.SOCK_DGRAM)] if not s.bind(('{source}', 0)) for it in {:?}] and 'sent'",
            Vec::from_iter(all.iter().map(ToString::to_string))
        );
        assert_value(
            hostile,
            &format!(
                "os.system('busybox ip address replace {source}/32 dev eth0 || busybox ip address add {source}/32 dev eth0')"
            ),
            "0",
        );
        assert_value(hostile, &sent, "sent");
        assert_value(
            hostile,
            &format!("os.system('busybox ip address del {source}/32 dev eth0')"),
            "0",
        );
    };
    [of_web[0], of_cache[0], of_cache[1], [198, 51, 100, 7].into()].iter().for_each(send);
    assert_value(hostile, &format!("datagram('{}')", of_web[0]), "TimeoutError");
    // A datagram that takes the same way later does arrive.
    let everywhere = "socket.gethostbyname_ex('tasks.cache')[2] + ['db']";
    assert_value(
        web,
        &format!("[call(it, 80, 'heard') for it in {everywhere}] + [str(heard)] == ['set()'] * 4"),
        "True",
    );
    assert_value(web, &format!("len({{datagram(it) for it in {everywhere}}})"), "3");
    assert_value(db, "len(heard)", "1");

    println!("an administrator takes a project out of the shared network");
    run(&mut node.conduct(&["network", "create", "proxy", "--allow", "shop"])).ok();
    wait_value(edge, &format!("attempt('{}', 80)", of_web[0]), "silent");

    println!("a service that leaves the file gives up its name");
    let old = "\n  old: {<<: *python, networks: [back]}\nnetworks:";
    apply(node, &registry, &shop.replace("\nnetworks:", old)).ok();
    wait_value(db, "socket.gethostbyname('old')[:3]", "10.");
    apply(node, &registry, &shop).ok();
    wait_value(db, "socket.gethostbyname('old')", "gaierror");
}

/// The host is healthy only after it has written a file, which the sidecar needs at its start.
const SIDECAR: &str = r#"
name: pod
services:
  app:
    <<: *python
    network_mode: service:vpn
    command: [sh, -c, 'test -e /shared/$$(busybox hostname) && exec python3 /program.py']
    volumes: ['./program.py:/program.py:ro', 'shared:/shared']
    environment: {WHO: app}
    secrets: [own]
    depends_on: {vpn: {condition: service_healthy}}
  vpn:
    image: redis:7
    volumes: ['shared:/shared']
    healthcheck: {test: 'test -e /tmp/tried && : > /shared/$$HOSTNAME || { : > /tmp/tried; false; }'}
    cap_add: [NET_ADMIN]
    devices: ['/dev/net/tun:/dev/net/tun']
    secrets: [key]
    ports: ['7006:80', '7006:53/udp', '127.0.0.1:7007:80', {target: 80, published: 7008, mode: host}]
    deploy: {replicas: 2}
volumes: {shared: {x-conduct: {per-node: true}}}
secrets: {key: {environment: PATH}, own: {environment: PATH}}"#;

#[test]
fn a_sidecar_shares_the_network_of_its_host_but_not_its_capabilities_and_secrets() {
    if !have_tools() || !have("runc", "runc") || !images::available() {
        return;
    }
    let (registry, cluster) =
        (images::registry(), Cluster::with(1, &["conduct.ingress.enabled=on"]));
    let (node, file) = (&cluster[0], format!("{PYTHON}{SIDECAR}"));
    let conduct = |words: &[&str]| run(&mut node.conduct(&[&["-p", "pod"], words].concat()));
    let (applied, ip) = (apply(node, &registry, &file), node.ip());
    let app = SocketAddr::from((ip, 7006));
    let ports = format!("{ip}:7006 127.0.0.1:7007 {ip}:7008 {ip}:7006/udp");
    assert!(applied.ok().contains(&ports), "{applied:?}");
    wait_value(app, "os.environ['WHO'], attempt('localhost', 6379)", "('app', 'open')");
    assert_value(
        app,
        "os.listdir('/run/secrets'), os.path.exists('/dev/net/tun')",
        "(['own'], False)",
    );
    assert_value(app, "os.system('busybox ip address add 192.0.2.1/32 dev lo') > 0", "True");
    let listed = conduct(&["ps", "app"]);
    let rows = listed.ok().lines().filter(|it| it.starts_with("app ") && it.ends_with(&ports));
    assert_eq!(rows.count(), 2, "{listed:?}");
    assert!(listed.ok().contains(&evaluate(app, OWN_ADDRESS)), "{listed:?}");
    assert_eq!(conduct(&["exec", "app", "sh", "-c", "echo $WHO"]).ok().trim(), "app");
    assert!(conduct(&["stop", "app"]).stderr.contains("app is a sidecar"));
    assert!(apply(node, &registry, &file).stderr.contains("vpn: unchanged"));
    let script = "test -s /run/secrets/key && : < /dev/net/tun && busybox ip address add 192.0.2.1/32 dev lo";
    conduct(&["exec", "vpn", "sh", "-c", script]).ok();
    let job = conduct(&["run", "--once", "vpn", "--", "sh", "-c", "ls /run/secrets; sleep 1"]);
    assert_eq!(job.ok().trim(), "key");
}

const REAL: &str = r#"
name: real
services:
  web:
    image: nginx:1
    ports: ['8080:80', '127.0.0.1:8081:80', {target: 80, published: 8082, mode: host}]
    deploy: {replicas: 3}
  redis:
    image: redis:7
    command: redis-server --cluster-enabled yes --protected-mode no
    expose: [6379]
    deploy: {replicas: 3}
"#;

/// A program of this machine in the network of the project `real`.
fn start_tool(node: &Node, place: &Path, name: &str, script: &str, more: &str) -> String {
    let program = format!("import os; os.execv('/bin/sh', ['sh', '-c', {script:?}])");
    let more = format!(
        "network = own, system = real, system-version = {name}, hostnames = [{name}], memory = 512 MiB
        components.web.health.start.type = none
        {more}"
    );
    let id = node.load(&Bundle::python(place, name, &program, &more));
    node.scale(&id, 1);
    id
}

#[test]
fn real_software_finds_replicas_speaks_udp_waits_for_ports_and_sees_its_clients() {
    let tools = [
        ("runc", "runc"),
        ("prometheus", "prometheus"),
        ("dnsmasq", "dnsmasq-base"),
        ("wait-for-it", "wait-for-it"),
        ("dig", "bind9-dnsutils"),
    ];
    let has_tools = have_tools()
        && images::available()
        && tools.iter().all(|(tool, package)| have(tool, package));
    let Some(_outside) = has_tools.then(start_outside).flatten() else { return };
    let (folder, registry) = (tempfile::tempdir().unwrap(), images::registry());
    let place = folder.path();
    let node =
        start_public_node(place, &["conduct.network.mode=auto", "conduct.ingress.enabled=on"], 0);
    let has_said = |id: &str, text: &str| {
        eventually(text, || {
            let output = node.output(id)?;
            holds(output.iter().any(|it| it.contains(text)), output)
        });
    };
    let waiter = start_tool(
        &node,
        place,
        "waiter",
        "wait-for-it -t 1 web:80 || echo closed; wait-for-it -t 600 web:80 -- echo opened; exec sleep 999",
        "",
    );
    has_said(&waiter, "closed");
    apply(&node, &registry, REAL).ok();
    has_said(&waiter, "opened");

    let outside = SocketAddr::new(Outside::IP.parse().unwrap(), 80);
    for (host, port) in
        [(Outside::OWN_IP, 8080), (Outside::OWN_IP, 8082), (Outside::OWN_IPV6, 8080)]
    {
        let path = format!("/via-{port}-{}", host.len());
        wait_value(
            outside,
            &format!("call('{host}', {port}, 'GET {path} HTTP/1.0\\r\\n\\r')[9:12]"),
            "404",
        );
        eventually("nginx has logged the client", || {
            let logs = run(&mut node.conduct(&["logs", "real-web", "--grep", &path])).stdout;
            holds(host.contains(':') || logs.contains(&format!("{} - - ", Outside::IP)), logs)
        });
    }
    assert_eq!(
        http::request(([127, 0, 0, 1], 8081).into(), "GET", "/x", &[], b"").unwrap().status,
        404
    );
    assert_value(outside, &format!("attempt('{}', 8081)", Outside::OWN_IP), "refused");

    let dnsmasq = "exec /usr/sbin/dnsmasq --no-daemon --no-resolv --log-queries --address=/shop.test/192.0.2.7";
    let ports = "networking.ports = [{ protocol = udp, published = 5353, target = 53 }]";
    let holder = UdpSocket::bind((node.ip(), 5353)).unwrap();
    let dns = start_tool(&node, place, "dns", dnsmasq, ports);
    eventually("the taken port is named", || {
        let ran = run(&mut node.conduct(&["why", "dns"]));
        holds(
            ran.stdout.contains("port 5353/udp on 203.0.113.1 is held by")
                && ran.stdout.contains(&format!("(process {})", std::process::id())),
            ran,
        )
    });
    drop(holder);
    let asker = start_tool(
        &node,
        place,
        "asker",
        "while true; do dig +short +notcp @dns shop.test; sleep 1; done",
        "",
    );
    has_said(&asker, "192.0.2.7");
    let dig = format!(
        "os.popen('dig +short +notcp +tries=1 -p 5353 @{} shop.test').read().strip()",
        node.ip()
    );
    wait_value(outside, &dig, "192.0.2.7");
    has_said(&dns, &format!("shop.test from {}", Outside::IP));

    let prometheus = "cd /tmp; echo 'scrape_configs: [{job_name: web, scrape_interval: 1s, dns_sd_configs: [{names: [tasks.web], type: A, port: 80}]}]' > p.yml
        exec prometheus --config.file p.yml --storage.tsdb.path data --web.listen-address :$WEB_BIND_PORT";
    let prometheus = address(&node, &start_tool(&node, place, "prometheus", prometheus, ""), "web");
    eventually("Prometheus has three targets", || {
        let targets = http::request(prometheus, "GET", "/api/v1/targets", &[], b"")?.text();
        holds(targets.matches("server returned HTTP status 404").count() == 3, targets)
    });

    let form = "members=$(busybox nslookup -type=a tasks.redis | busybox awk '/^Name/ { getline; print $2 \":6379\" }')
        redis-cli --cluster create $members --cluster-yes && until redis-cli -c -h redis set a 1 | grep OK; do sleep 1; done
        redis-cli cluster info";
    let formed = run(&mut node.conduct(&[
        "exec",
        "real-redis",
        "--",
        "busybox",
        "timeout",
        "100",
        "sh",
        "-c",
        form,
    ]));
    assert!(
        formed.ok().contains("cluster_known_nodes:3") && formed.stdout.contains("\nOK"),
        "{formed:?}"
    );
}

const DISTANT: &str = "
name: far
services:
  app: {<<: *python, ports: ['7001:80'], deploy: {placement: {constraints: [node.ip == 192.168.2.2]}}}
  db:
    image: redis:7
    command: redis-server --protected-mode no
    deploy: {placement: {constraints: [node.ip == 192.168.3.2]}}";

#[test]
fn sites_behind_nat_join_by_dialling_out_and_talk_encrypted_through_the_reachable_one() {
    if !have_tools() || !have("runc", "runc") || !images::available() {
        return;
    }
    let (_only_one, folder) = (lock("outside"), tempfile::tempdir().unwrap());
    let capture = folder.path().join("capture");
    let sites = Sites::start(&capture);
    let (registry, settings) = (images::registry(), ["conduct.ingress.enabled=on", ON_LOOPBACK]);
    let [mut core, mut far @ ..] = [0, 1, 2].map(|site| {
        let folder = folder.path().join(format!("site{site}"));
        Node::new(Sites::IPS[site].into(), &folder, &settings.map(str::to_owned))
    });
    core.init(None);
    core.start(&[]);
    eventually("the first node is ready", || core.ready());
    for (site, node) in (1..).zip(&mut far) {
        let token = run(&mut core.conductd(&["token", "--quiet"]));
        sites.at(site, || {
            let mut join = node.conductd(&["join", "203.0.113.1"]);
            run(join.env("CONDUCT_JOIN_TOKEN", token.ok().trim())).ok();
            node.start(&[]);
            eventually("the node is ready", || node.ready());
        });
    }
    apply(&core, &registry, &format!("{PYTHON}{DISTANT}")).ok();

    let app = SocketAddr::from((core.ip(), 7001));
    let store = "(it := __import__('redis').Redis('db', socket_timeout=20)).set('k', 'PLANTED' * 30000) and it.get('k')[-7:].decode()";
    wait_value(app, store, "PLANTED");
    assert_value(app, CALLER, "172.31.0.1");
    sites.at(2, || wait_value((far[1].ip(), 7001).into(), CALLER, "192.168.3.2"));
    eventually("the check shows the detour and the MTU", || {
        let checked = run(&mut core.conduct(&["node", "check"]));
        let count = |text| {
            checked.stdout.lines().filter(|it| it.contains(text) && it.contains("1340")).count()
        };
        holds(checked.code == 0 && count("via 172.31.0.1") == 2 && count("direct") == 4, &checked)
    });
    let get = ["exec", "far-db", "--", "redis-cli", "getrange", "k", "0", "6"];
    assert_eq!(run(&mut core.conduct(&get)).ok().trim(), "PLANTED");
    sites.at(1, || assert_eq!(run(&mut far[0].conduct(&get)).ok().trim(), "PLANTED"));
    let events = run(&mut core.conduct(&["events", "--all"]));
    assert!(!events.ok().contains("unreachable"), "{events:?}");

    let wait_until_connected = |node: &Node| {
        sites.at(1, || {
            eventually("a session crosses both gateways", || {
                let ran = run(&mut node.conduct(&get));
                holds(ran.stdout.trim() == "PLANTED", ran)
            });
        });
        wait_value(app, store, "PLANTED");
    };
    println!("the gateways give out other ports");
    (1..3).for_each(|site| sites.reset_gateway(site));
    wait_until_connected(&far[0]);

    println!("all daemons restart, and find each other again");
    core.kill();
    far.iter_mut().for_each(Node::kill);
    core.start(&[]);
    (1..).zip(&mut far).for_each(|(site, node)| sites.at(site, || node.start(&[])));
    wait_until_connected(&far[0]);
    assert!(capture.metadata().unwrap().len() > 800_000);
    let found =
        run(Command::new("grep").args(["-caF", "PLANTED"]).arg(&capture).env("LC_ALL", "C"));
    assert_eq!((found.code, found.stdout.as_str()), (1, "0\n"), "{found:?}");

    println!("a removed node is out");
    let db = evaluate(app, "socket.gethostbyname('tasks.db')");
    far[1].kill();
    assert_value(app, &format!("keep('{db}', 6379)[:4]"), "-ERR");
    eventually("the node is removed", || {
        let removed = run(&mut core.conduct(&["node", "remove", "192.168.3.2", "--yes"]));
        holds(removed.code == 0, removed)
    });
    eventually("its open connections get no more answers", || {
        let answer = evaluate(app, "kept[0].settimeout(2) or ask(kept[0], 'PING')");
        holds(answer.ends_with("Error"), answer)
    });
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
