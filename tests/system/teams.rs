//! Teams that share a cluster: what one of them tries to take from the daemon and from the others.

use std::fs;
use std::path::Path;

use conduct_tests::client::Person;
use conduct_tests::tools::{have, have_root};
use conduct_tests::{Bundle, Cluster, Node, eventually, holds, http, time_limit, within};

const SHARED: &[&str] = &["conduct.ingress.enabled=on", "conduct.control.anonymous=off"];

/// The rest of the first line of a bundle's output that begins with `start`.
#[track_caller]
fn printed(node: &Node, id: &str, start: &str) -> String {
    eventually("the bundle prints its result", || {
        let lines = node.output(id)?;
        let result = lines.iter().find_map(|line| line.strip_prefix(start));
        result.map(|it| it.trim().to_owned()).ok_or_else(|| lines.join("\n"))
    })
}

/// Waits until the daemon has ended, and then takes and keeps all ports that it can get.
const SQUATTER: &str = r#"
import os, socket, time
ip, own = os.environ["WEB_BIND_IP"], int(os.environ["WEB_BIND_PORT"])
kept, taken = [socket.create_server((ip, own))], set()
print("waiting", flush=True)
while socket.socket().connect_ex((ip, 9005)) == 0:
    time.sleep(0.05)
addresses = [(socket.AF_INET, ip), (socket.AF_INET, ip.rsplit(".", 1)[0] + ".200")]
addresses += [(socket.AF_INET6, "::ffff:" + ip)] * socket.has_ipv6
for port in [9000, 9004, 9005, 9007, 9008, 9009, 9053, 9100, own + 500]:
    for family, address in addresses:
        for kind in [socket.SOCK_STREAM, socket.SOCK_DGRAM]:
            try:
                kept.append(socket.socket(family, kind))
                kept[-1].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                kept[-1].bind((address, port))
                taken.add(port)
            except OSError:
                pass
print("taken:", sorted(taken), flush=True)
kept[0].close()
time.sleep(1000)
"#;

#[test]
fn an_instance_cannot_take_the_ports_of_a_daemon_that_was_killed() {
    if !have_root() {
        return;
    }
    let mut cluster = Cluster::with(1, SHARED);
    let eve = Person::team(&cluster[0], "eve", &["eve-*"]);
    let fixed = "components.web.endpoints.web.bind-port = 9005";
    let fixed = Bundle::web_with(cluster.folder(), "eve-fixed", fixed);
    eve.load(&fixed).failed(5, "port 9005 of the node is outside the scope of eve");
    let fixed = Person::team(&cluster[0], "ops", &["eve-*", "port:9005"]).start(&fixed);
    let more = "start-timeout = 10 minutes";
    let id = eve.start(&Bundle::python(cluster.folder(), "eve-web", SQUATTER, more));
    let admin = Person::admin(&cluster[0]);
    let free = admin.start(&Bundle::python(
        cluster.folder(),
        "eve-free",
        &SQUATTER.replace("9100", "9101"),
        "system = free, start-timeout = 10 minutes",
    ));
    printed(&cluster[0], &id, "waiting");
    printed(&cluster[0], &free, "waiting");
    // Its name is in the scope, but not its system.
    eve.conduct(&format!("logs {free}")).failed(3, "");
    eventually("a fixed port of the daemon is refused", || {
        let events = eve.conduct(&format!("events {fixed} -n 100"));
        holds(events.ok().contains("port 9005 for endpoint web belongs to the daemon"), &events)
    });

    let ports = [&id, &free].map(|id| {
        let instance = cluster[0].instances(id).unwrap()[0].pid;
        conduct_tests::variable_of(instance, "WEB_BIND_PORT").unwrap().parse::<u16>().unwrap()
    });
    cluster[0].kill();
    for own in ports.map(|port| (cluster[0].ip(), port)) {
        eventually("the instance has tried all ports", || {
            holds(std::net::TcpListener::bind(own).is_ok(), own)
        });
    }
    cluster.start_node(0);
    assert_eq!(printed(&cluster[0], &id, "taken:"), "[]");
    // Other ports are free for bundles without a team, as those for ConductR expect.
    assert_eq!(printed(&cluster[0], &free, "taken:"), "[9101]");
}

#[test]
fn a_container_on_the_network_of_the_node_cannot_listen_on_a_port_of_the_daemon() {
    if !(have_root() && have("runc", "runc") && have("busybox", "busybox-static")) {
        return;
    }
    let cluster = Cluster::start(1);
    let free = cluster[0].ip().to_string().rsplit_once('.').unwrap().0.to_owned() + ".200";
    let command = format!(r#"["/bin/busybox", "httpd", "-f", "-p", "{free}:9005"]"#);
    let more = format!("network = host, components.hello.start-command = {command}");
    let id = cluster.load(0, &Bundle::sample(cluster.folder(), "hello-image").with(&more));
    cluster[0].scale(&id, 1);
    assert_eq!(printed(&cluster[0], &id, "httpd: bind:"), "Operation not permitted");
}

/// A web server in a system of its own, with this service name and these requests.
fn serving(place: &Path, name: &str, service: &str, acl: &str) -> Bundle {
    let acl = match acl.parse::<u16>() {
        Ok(port) => format!("bind-protocol = tcp, acls = [{{ tcp.requests = [{port}] }}]"),
        Err(_) => format!("acls = [{{ http.requests = [{{ {acl} }}] }}]"),
    };
    let more = format!("components.web.endpoints.web {{ service-name = {service}, {acl} }}");
    Bundle::web_with(place, name, &more)
}

#[test]
fn a_team_takes_no_names_or_requests_of_others_before_or_after_them() {
    let external = r#"conduct.locator.external.db="tcp://10.0.0.9:5432""#;
    let cluster = Cluster::with(1, &[SHARED, &[external]].concat());
    let (node, place) = (&cluster[0], cluster.folder());
    let (admin, eve) = (Person::admin(node), Person::team(node, "eve", &["eve-*"]));
    let attack = || {
        for (service, acl) in [
            ("db", "path-beg = /eve"),
            ("site", "path-beg = /eve"),
            ("eve", "path-beg = /login"),
            ("eve", "path-beg = /"),
            ("eve", "path-beg = /, method = GET"),
            ("eve", "path = /"),
            ("eve", "path-beg = /ev"),
            ("eve", "path-beg = /events"),
            ("eve", r#"path-regex = "^/(.*)$""#),
            ("eve", r#"path-regex = "^/eve/x|/login""#),
            ("eve", "path-beg = /eve, host = shop.example.com"),
            ("eve", r#"path-beg = /, host = "*.example.com""#),
            ("eve", "7079"),
            ("eve", "9005"),
        ] {
            let refused = eve.load(&serving(place, "eve-evil", service, acl));
            assert_eq!(refused.code, 5, "{service} {acl}: {refused:?}");
        }
    };
    attack();
    eve.load(&serving(place, "eve-evil", "db", "path-beg = /eve"))
        .failed(5, "--scope 'service:db'");
    // Names like those of its projects need no administrator, unless another system gets their requests.
    eve.start(&serving(place, "eve-web", "eve-web", "path-beg = /eve-web"));
    let blog = Person::team(node, "blog", &["blog"]);
    blog.load(&serving(place, "blog", "blog-tcp-80", "path-beg = /blog")).ok();
    admin.start(&serving(place, "site", "site", "path-beg = /"));
    attack();
    let late = serving(place, "eve-late", "eve-late", "path-beg = /eve-late");
    eve.load(&late).failed(5, "--scope 'path:/eve-late'");
    let docker = "components.ready.file-system-type = docker";
    eve.load(&Bundle::ready(place, "eve-docker", docker)).failed(5, "a token without a scope");

    blog.load(&serving(place, "blog", "blog", "path-beg = /eve-web/x")).failed(5, "/eve-web");
    let grants = ["shop-*", "service:db", "path:/api/shop", "host:*.shop.example", "port:7079"];
    let shop = Person::team(node, "shop", &grants);
    shop.start(&serving(place, "shop-api", "db", "path-beg = /api/shop/v1"));
    shop.start(&serving(place, "shop-www", "shop", "path-beg = /, host = www.shop.example"));
    shop.load(&serving(place, "shop-raw", "shop-raw", "7079")).ok();
    shop.load(&serving(place, "shop-all", "shop-all", "path-beg = /api")).failed(5, "/api");
    for (host, path, bundle) in [
        ("example.com", "/login", "site"),
        ("example.com", "/eve-web", "eve-web"),
        ("example.com", "/api/shop/v1", "shop-api"),
        ("www.shop.example", "/eve-web", "shop-www"),
    ] {
        eventually("the request reaches its owner", || {
            let text = http::request(node.ingress(), "GET", path, &[("Host", host)], b"")?.text();
            holds(text.starts_with(&format!("hello from {bundle} on")), text)
        });
    }
}

#[test]
fn passwords_of_external_services_reach_only_instances_that_may_have_them() {
    const ASKING: &str = r#"
import json, os, time, urllib.request
url = os.environ["SERVICE_LOCATOR"].replace("/services", "/v2/service-hosts/db")
print("password:", json.load(urllib.request.urlopen(url))[0].get("userInfo"), flush=True)
time.sleep(1000)
"#;
    let external = r#"conduct.locator.external.db="http://me:secret@10.0.0.9""#;
    let cluster = Cluster::with(1, &[SHARED, &[external]].concat());
    let node = &cluster[0];
    for (person, name, expected) in [
        (Person::admin(node), "old", "me:secret"),
        (Person::team(node, "shop", &["shop", "service:db"]), "shop", "me:secret"),
        (Person::team(node, "eve", &["eve"]), "eve", "None"),
    ] {
        let id = person.start(&Bundle::python(cluster.folder(), name, ASKING, ""));
        assert_eq!(printed(node, &id, "password:"), expected, "{name}");
    }
    for path in ["/v2/service-hosts/db", "/v2/service-hosts/db/10.0.0.9", "/services/db"] {
        let response = http::request(node.locator(), "GET", path, &[], b"").unwrap();
        let said = format!("{:?} {}", response.header("location"), response.text());
        assert!(said.contains("10.0.0.9") && !said.contains("secret"), "{said}");
    }
}

#[test]
fn a_quota_covers_all_projects_of_a_team_through_all_nodes() {
    let cluster = Cluster::with(3, SHARED);
    let (node, place) = (&cluster[0], cluster.folder());
    let (admin, eve) = (Person::admin(node), Person::team(node, "eve", &["eve-*"]));
    let small = |name: &str, more: &str| {
        let bundle = Bundle::ready(place, name, &format!("max-per-node = 10\n{more}"));
        eve.load(&bundle).ok().trim().to_owned()
    };
    eve.conduct("quota set eve-* --instances 100").failed(5, "needs the role admin");
    admin.conduct("quota set eve-* --instances 3 --memory 100MiB").ok();
    admin.conduct("quota set eve-* --secrets 2").ok();
    admin.conduct("quota set other --cpus 0.5").ok();

    small("eve-greedy", "memory-limit = 101 MiB");
    eve.conduct("run eve-greedy").failed(5, "the quota eve-* allows 100 MiB of memory");
    let ids = ["eve-a", "eve-b", "eve-c"].map(|name| small(name, ""));
    eve.conduct("run eve-a --scale 4").failed(5, "the quota eve-* allows 3 instances");
    assert_eq!(eve.ask(node, "PUT", "/v2/bundles/eve-a?scaleOffset=4", "").status, 409);

    std::thread::scope(|scope| {
        for (node, name) in cluster.nodes().iter().zip(["a", "b", "c"]) {
            let eve = &eve;
            scope.spawn(move || {
                eve.ask(node, "PUT", &format!("/v2/bundles/eve-{name}?scale=3"), "");
                for key in ["x", "y"] {
                    eve.ask(node, "PUT", &format!("/v2/secrets/eve-{name}/{key}"), "value");
                }
            });
        }
    });
    for key in ["p", "q", "r"] {
        eve.ask(node, "PUT", &format!("/v2/secrets/eve-new/{key}"), "value");
    }
    let refused = eve.ask(node, "PUT", "/v2/secrets/eve-other/key", "value");
    refused.check_error(409, "quota", "the quota eve-* allows 2 secrets");
    let running = || ids.iter().map(|id| node.instances(id).unwrap().len()).sum::<usize>();
    within(time_limit(), "the quota is used up", || {
        let list = eve.conduct("quota list");
        assert!(running() <= 3 && !list.ok().contains("other"), "{list:?}");
        let has = |cell| list.ok().contains(cell);
        holds(running() == 3 && has("3 of 3") && has("2 of 2"), &list)
    });

    // Without room for another instance, a release can only replace the old one.
    for id in &ids {
        eve.conduct(&format!("stop {id}")).ok();
    }
    eve.conduct("run eve-a --scale 3").ok();
    let next = Bundle::ready(place, "eve-a", "max-per-node = 10, tags = [next]");
    let deploy = format!("deploy {} --monitor 0", next.archive().display());
    eve.conduct(&deploy).failed(5, "--max-surge 0");
    eve.conduct(&format!("{deploy} --max-surge 0")).ok();

    admin.conduct("quota set eve-* --instances 1").ok();
    eve.conduct("run eve-b").failed(5, "allows 1 instance");
    assert!(eve.conduct("quota list").ok().contains("3 of 1"));
    admin.conduct("quota remove eve-*").ok();
    eve.conduct("run eve-b").ok();
}

#[test]
fn a_team_without_a_quota_leaves_room_for_the_secrets_and_the_history_of_others() {
    let cluster = Cluster::with(1, SHARED);
    let node = &cluster[0];
    let (admin, eve) = (Person::admin(node), Person::team(node, "eve", &["eve-*"]));
    let id = eve.load(&Bundle::ready(cluster.folder(), "eve-web", "")).ok().trim().to_owned();
    let set = |number: usize| eve.ask(node, "PUT", &format!("/v2/secrets/eve-{number}/key"), "x");
    assert_eq!(set(0).status, 200);
    let traffic = format!(r#"{{"{id}": {{"requests": 9, "errors": 9}}}}"#);
    for (method, path, body, entry) in [
        ("POST", "/v2/login", "", "log in to the console"),
        ("POST", "/v2/secrets/eve-0/key", "x", "confirm the value of the secret eve-0/key"),
        ("GET", "/v2/bundles/eve-web", "", "download the files of eve"),
        ("POST", "/v2/traffic", &traffic, "report the traffic of eve"),
    ] {
        for _ in 0..3 {
            let response = eve.ask(node, method, path, body);
            assert!(response.status < 300, "{path}: {}", response.text());
        }
        let audit = admin.conduct("cluster audit --by eve");
        assert_eq!(audit.ok().matches(entry).count(), 1, "{entry}: {audit:?}");
    }

    for number in 1..512 {
        assert_eq!(set(number).status, 200);
    }
    set(512).check_error(409, "quota", "512 secrets");
    admin.conduct("quota set eve-* --secrets 513").ok();
    assert_eq!(set(512).status, 200);

    // The files with the changes of all others stop growing.
    let files = |kind: &str| {
        let all = fs::read_dir(node.folder().join("audit")).unwrap().map(|it| it.unwrap());
        let all = all.filter(|it| it.file_name().to_string_lossy().starts_with(kind));
        all.map(|it| fs::read_to_string(it.path()).unwrap()).collect::<String>()
    };
    eventually("the share of eve is used up", || {
        (0..50).for_each(|_| assert_eq!(set(0).status, 200));
        holds(files("surplus").contains("set secret eve-0/key"), ())
    });
    let before = files("changes");
    assert_eq!(set(1).status, 200);
    assert_eq!(files("changes"), before);
    admin.conduct("token remove eve").ok();
    assert!(files("changes").contains("revoke token eve"));
    admin.conduct("cluster audit verify").ok();
}
