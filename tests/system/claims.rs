//! Tests for ownership claims: a service name, path or port belongs to the first project that runs
//! a service using it.

use conduct_tests::{Bundle, Cluster, CommandOutput, eventually, holds, http, run};

/// Builds a web server bundle, in its own project, that claims the given service name and path.
fn bundle_with_claims(cluster: &Cluster, name: &str, service: &str, path: &str) -> Bundle {
    let acls = format!("[{{ http.requests = [{{ path-beg = {path:?} }}] }}]");
    let more =
        format!("components.web.endpoints.web {{ service-name = {service}, acls = {acls} }}");
    Bundle::web_with(cluster.dir(), name, &more)
}

/// Waits until the ingress and the service locator on every node route `service` to the single
/// instance of `bundle`.
#[track_caller]
fn wait_for_owner(cluster: &Cluster, service: &str, bundle: &str) {
    for node in cluster.nodes() {
        eventually(&format!("{service} routes to {bundle}"), || {
            let get = |address, path: &str| http::request(address, "GET", path, &[], b"");
            let hosts = get(node.locator(), &format!("/service-hosts/{service}"))?.json();
            holds(hosts.as_array().is_some_and(|all| all.len() == 1), &hosts)?;
            let located = hosts[0].as_str().unwrap().parse().unwrap();
            [located, node.ingress(), node.ingress()].into_iter().try_for_each(|address| {
                let text = get(address, &format!("/{service}"))?.text();
                holds(text.starts_with(&format!("hello from {bundle} on")), text)
            })
        });
    }
}

#[test]
fn only_an_admin_can_take_over_a_name() {
    let cluster =
        Cluster::with(1, &["conduct.ingress.enabled=on", "conduct.control.anonymous=off"]);
    let conduct = |credentials: &str, line: &str| -> CommandOutput {
        let words: Vec<&str> = line.split(' ').collect();
        run(cluster[0].conduct(&words).env("CONDUCT_TOKEN", credentials))
    };
    let load = |bundle: &Bundle| format!("load {}", bundle.archive().display());
    let admin = cluster[0].credentials().unwrap();
    let scopes = "--scope eve-* --scope network:host --scope process:host --scope service:pay --scope path:/pay";
    let created = conduct(admin, &format!("token create eve --role deploy {scopes}"));
    let eve = created.ok().trim();
    const PORT: &str = "components.web.endpoints.raw \
                        { bind-protocol = tcp, bind-port = 0, acls = [{ tcp.requests = [7078] }] }";

    // Loading a bundle does not claim its names.
    let early = bundle_with_claims(&cluster, "eve-early", "pay", "/pay");
    conduct(eve, &load(&early)).ok();
    conduct(admin, &load(&bundle_with_claims(&cluster, "billing", "pay", "/pay").with(PORT))).ok();
    conduct(admin, "run billing").ok();
    let taken = "the service name pay belongs to billing";
    conduct(eve, "run eve-early").failed(5, taken);
    assert_eq!(cluster[0].put("/v2/bundles/eve-early?scaleOffset=1").status, 409);
    conduct(eve, "run eve-early --take-over").failed(5, "requires the admin role");

    for (service, path, more, reason) in [
        ("pay", "/eve", "", taken),
        ("eve", "/pay", "", "the path /pay… belongs to billing"),
        ("eve", "/eve", PORT, "the port 7078 belongs to billing"),
        ("eve", "/pay/login", "", "would take requests from the path /pay… of billing"),
        ("pay", "/pay", "system = billing", "not the project billing"),
    ] {
        let bundle = bundle_with_claims(&cluster, "eve-late", service, path).with(more);
        conduct(eve, &load(&bundle)).failed(5, reason);
    }
    wait_for_owner(&cluster, "pay", "billing");

    // The project keeps its claims between two versions.
    conduct(admin, "stop billing").ok();
    conduct(eve, "run eve-early").failed(5, taken);
    let next = bundle_with_claims(&cluster, "next", "pay", "/pay")
        .with("system = billing, system-version = 2");
    conduct(admin, &load(&next)).ok();
    conduct(admin, "run next").ok();
    wait_for_owner(&cluster, "pay", "next");

    conduct(admin, &load(&early)).failed(5, taken);
    conduct(admin, &format!("{} --take-over", load(&early))).ok();
    conduct(admin, "run eve-early --take-over").ok();
    wait_for_owner(&cluster, "pay", "eve-early");
    let reason = conduct(admin, "why next");
    assert!(reason.ok().contains("/pay… belongs to eve-early"), "{reason:?}");

    conduct(eve, "stop eve-early").ok();
    conduct(eve, "unload eve-early").ok();
    wait_for_owner(&cluster, "pay", "next");

    for (by, entry) in [("eve", "name-taken"), ("admin", "take over the names of eve-early")] {
        eventually("the audit log has the entry", || {
            let audit = conduct(admin, &format!("cluster audit -o json --by {by}"));
            holds(audit.ok().contains(entry), &audit)
        });
    }
}

#[test]
fn exactly_one_of_concurrent_claims_on_different_nodes_wins() {
    let cluster = Cluster::with(3, &["conduct.ingress.enabled=on"]);
    for service in ["red", "green", "blue"] {
        let names = [0, 1, 2].map(|node| format!("{service}-{node}"));
        for name in &names {
            cluster.load(0, &bundle_with_claims(&cluster, name, service, &format!("/{service}")));
        }

        let statuses = std::thread::scope(|scope| {
            let requests = [0, 1, 2].map(|number| {
                let node = &cluster[number];
                let name = &names[number];
                scope.spawn(move || node.put(&format!("/v2/bundles/{name}?scale=1")).status)
            });
            requests.map(|request| request.join().unwrap())
        });

        assert_eq!(statuses.iter().filter(|status| **status == 409).count(), 2, "{statuses:?}");
        let winner = statuses.iter().position(|status| *status == 200).expect("one is accepted");
        wait_for_owner(&cluster, service, &names[winner]);
    }
}
