//! Teams that share a cluster: what one of them tries to take from the daemon and from the others.

use std::path::Path;

use conduct_tests::client::Person;
use conduct_tests::tools::{have, have_root};
use conduct_tests::{Bundle, Cluster, Node, eventually, holds, http};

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
