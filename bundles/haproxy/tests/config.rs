//! HAProxy accepts every configuration, and no bundle can write a line of it.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

#[path = "../../../crates/core/routing/tests/samples/mod.rs"]
mod samples;

use std::io::Write;
use std::net::SocketAddr;
use std::process::Command;

use conduct_haproxy::changes::Change;
use conduct_haproxy::config::{Quotable, Settings, Tls, User, render};
use conduct_haproxy::template::{Context, Template};
use conduct_model::{HttpRule, PathMatch, SortedSet};
use conduct_routing::{ExposedEndpoint, RoutingTable};
use proptest::prelude::*;
use samples::{endpoint, shop};

fn settings() -> Settings {
    let socket = "/run/conduct/haproxy.sock".parse().unwrap();
    Settings::new("127.0.10.1".parse().unwrap(), socket)
}

fn rendered(endpoints: &[ExposedEndpoint]) -> String {
    let settings = settings();
    render(&RoutingTable::new(endpoints, &settings.reserved_ports()), &settings)
}

/// What HAProxy objects to.
fn check(text: &str) -> Result<(), String> {
    if !conduct_tests::tools::have("haproxy", "haproxy") {
        return Ok(());
    }
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    let output = Command::new("haproxy").args(["-c", "-q", "-f"]).arg(file.path()).output();
    let output = output.expect("HAProxy starts");
    let objections = String::from_utf8_lossy(&output.stderr);
    if output.status.success() && !objections.contains("WARNING") {
        Ok(())
    } else {
        Err(format!("{objections}\n{text}"))
    }
}

#[test]
fn operators_can_read_the_configuration() {
    insta::assert_snapshot!(rendered(&shop()));
}

#[test]
fn a_new_instance_needs_no_reload_and_a_new_rule_does() {
    let mut endpoints = shop();
    let old = rendered(&endpoints);
    endpoints[0].instances.push("127.0.0.1:10009".parse().unwrap());
    let new = rendered(&endpoints);
    assert!(matches!(Change::between(&old, &new), Change::Servers(_)));
    let other = ["127.0.0.1:10003".parse().unwrap()];
    endpoints.push(endpoint("other", &["path-beg=/other"], &other));
    assert_eq!(Change::between(&old, &rendered(&endpoints)), Change::Reload);
}

#[test]
fn haproxy_accepts_every_setting_of_an_operator() {
    let folder = tempfile::tempdir().unwrap();
    let pem = folder.path().join("it is mine.pem");
    let made = rcgen::generate_simple_self_signed(["shop.example.com".to_owned()]).unwrap();
    std::fs::write(&pem, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
    let endpoints = shop();
    let users = vec![
        User::new("me", "a b\" $HOME %[src] # \\").unwrap(),
        User::new("you", "$5$salt$0123456789").unwrap(),
    ];
    let settings = Settings {
        tls: Some(Tls {
            port: 9443.try_into().unwrap(),
            certificate: pem.to_str().unwrap().parse().unwrap(),
        }),
        accept_proxy: true,
        trust_forwarded: true,
        stats: Some("127.0.0.1:8999".parse().unwrap()),
        send_proxy: [7007.try_into().unwrap()].into(),
        users: [(endpoints[0].id.clone(), users)].into(),
        ..settings()
    };
    let table = RoutingTable::new(&endpoints, &settings.reserved_ports());
    check(&render(&table, &settings)).unwrap();
}

#[test]
fn no_setting_of_an_operator_ends_its_line() {
    for text in ["", "a'b", "a\nb", "a\0b"] {
        assert!(text.parse::<Quotable>().is_err(), "{text:?}");
    }
    for (name, password) in [("a:b", "c"), ("a b", "c"), ("a", "c'")] {
        assert!(User::new(name, password).is_err(), "{name} {password}");
    }
}

/// Texts of characters that mean something to HAProxy, its expressions or its variables.
const HOSTILE: &str = "[ -~\n\t\u{e4}]{0,12}";

/// Rules of hostile texts, as far as the types of descriptors accept them.
fn any_rule() -> impl Strategy<Value = Option<HttpRule>> {
    let path = "/([a-z0-9._~!&()*+,;=:@%/-]|%20){0,16}";
    let regex = prop_oneof![
        4 => "(\\^)?/[a-z(.)*+?|\\[\\]{}0-9,^$:=!%~@&;<>-]{0,24}",
        1 => HOSTILE,
        1 => Just("-i".to_owned()),
        1 => Just("--".to_owned()),
        1 => Just("^/(a|b)/(?:c)[0-9]{1,3}$".to_owned()),
    ];
    let matcher = prop_oneof![
        path.prop_map(|path| path.parse().ok().map(PathMatch::Exact)),
        path.prop_map(|path| path.parse().ok().map(PathMatch::Prefix)),
        HOSTILE.prop_map(|path| path.parse().ok().map(PathMatch::Prefix)),
        regex.prop_map(|regex| regex.parse().ok().map(PathMatch::Regex)),
    ];
    let method = proptest::option::of("[A-Z-]{1,8}");
    let host = proptest::option::of("(\\*\\.)?[a-z0-9-]{1,8}(\\.[a-z]{1,3})?");
    let rewrite = proptest::option::of("(/[a-z%20.&*()+-]{0,8}(\\\\[1-3])?|\\\\1)");
    (matcher, method, host, rewrite).prop_map(|(matcher, method, host, rewrite)| {
        let method = method.and_then(|method| method.parse().ok());
        let rewrite = rewrite.and_then(|rewrite| rewrite.parse().ok());
        let matcher = matcher?;
        // The rewrite may use groups that the path does not have.
        let rule = HttpRule::new(matcher.clone(), method.clone(), rewrite)
            .or_else(|_| HttpRule::new(matcher, method, None));
        Some(rule.ok()?.at_host(host.and_then(|host| host.parse().ok())))
    })
}

fn any_endpoint() -> impl Strategy<Value = ExposedEndpoint> {
    let name = prop_oneof![Just("shop".to_owned()), "[a-z\u{e4}\u{f6}.+~@_-]{1,8}"];
    let rules = proptest::collection::vec(any_rule(), 0..4);
    let ports = proptest::collection::vec(20_000_u16..20_050, 0..2);
    let instances =
        proptest::collection::btree_set(any::<SocketAddr>(), 0..3).prop_map(SortedSet::from_iter);
    (name, rules, ports, instances).prop_filter_map(
        "names are checked where they are made",
        |(name, rules, ports, instances)| {
            name.parse::<conduct_model::BundleName>().ok()?;
            name.parse::<conduct_model::SystemName>().ok()?;
            let ports: Vec<String> = ports.iter().map(|port| format!("tcp={port}")).collect();
            let ports: Vec<&str> = ports.iter().map(String::as_str).collect();
            let can_be_server = |at: &SocketAddr| {
                at.port() > 0 && !at.ip().is_unspecified() && !at.ip().is_multicast()
            };
            let instances = instances.into_iter().filter(can_be_server);
            let instances: Vec<_> =
                instances.map(|at| SocketAddr::new(at.ip(), at.port())).collect();
            let mut exposed = endpoint(&name, &ports, &instances);
            exposed.acls[0].http = rules.into_iter().flatten().collect();
            Some(exposed)
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..Default::default() })]

    #[test]
    fn haproxy_accepts_every_bundle_and_none_adds_a_section(
        endpoints in proptest::collection::vec(any_endpoint(), 0..6),
    ) {
        let settings = settings();
        let table = RoutingTable::new(&endpoints, &settings.reserved_ports());
        let text = render(&table, &settings);
        let keywords = ["global", "defaults", "frontend", "backend", "userlist", "listen"];
        let first_words = text.lines().filter_map(|line| line.split(' ').next());
        let sections = first_words.filter(|word| keywords.contains(word)).count();
        // Two general ones, the frontend, the backend for requests without a route, one backend per
        // route, and two sections per port.
        prop_assert_eq!(sections, 4 + table.http.len() + 2 * table.tcp.len());
        let checked = check(&text);
        prop_assert!(checked.is_ok(), "{}", checked.unwrap_err());
    }
}

fn filled(template: &str) -> Result<String, String> {
    let template: Template = template.parse().map_err(|error| format!("{error}"))?;
    let (endpoints, settings) = (shop(), settings());
    let context = Context {
        endpoints: &endpoints,
        settings: &settings,
        override_config_dir: "/etc/override",
    };
    template.fill(context).map_err(|error| error.to_string())
}

#[test]
fn a_template_replaces_the_usual_rules_of_an_endpoint() {
    let text = filled(
        "global\n{{! a comment }}\n{{#eachAcls bundles defaultHttpPort=9100}}\n\
         {{#ifAcl 'shop' '1' 'web'}}\nfrontend mine\n  bind {{haproxyHost}}:5444 ssl crt \
         {{overrideConfigDir}}/cert.pem\n  default_backend mine\nbackend mine\n\
         {{#eachBackendServer}}\n  server {{serverName}} {{host}}:{{port}} maxconn 1024\n\
         {{/eachBackendServer}}\n{{/ifAcl}}\n\
         {{#ifAcl ['bundles'] 'nobody' '1' 'web'}}never{{else}}otherwise{{/ifAcl}}{{/eachAcls}}\n",
    )
    .unwrap();
    for part in [
        "bind 127.0.10.1:5444 ssl crt /etc/override/cert.pem",
        "  server s-127-0-0-1-10001 127.0.0.1:10001 maxconn 1024",
        "bind 127.0.10.1:9100",
        "otherwise",
        "feed:web-acl-1",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
    assert!(!text.contains("shop:web-acl") && !text.contains("never"), "{text}");
}

#[test]
fn outside_of_each_acls_an_endpoint_keeps_its_usual_rules() {
    let template =
        "{{#ifAcl bundles 'shop' '1' 'web'}}yes{{/ifAcl}} {{~#eachAcls bundles}}{{/eachAcls}}";
    let text = filled(template).unwrap();
    assert!(text.starts_with("yes\n") && text.contains("shop:web-acl-1"), "{text}");
}

#[test]
fn a_template_that_listens_nowhere_is_still_a_configuration() {
    assert!(filled("global\n").unwrap().contains("bind 127.0.0.1:65535"));
}

#[test]
fn mistakes_in_a_template_are_reported_with_their_line() {
    for (template, message) in [
        ("a\n{{b", "line 2: {{ without }}"),
        ("{{#ifAcl 'a' 'b' 'c'}}", "line 1: {{#ifAcl}} has no {{/ifAcl}}"),
        ("{{/ifAcl}}", "line 1: {{/ifAcl}} closes no open block"),
        ("{{else}}", "line 1: {{else}} closes no open block"),
        ("{{#eachAcls bundles}}\n{{/ifAcl}}", "line 2: {{/ifAcl}} does not close {{#eachAcls}}"),
        ("{{#ifAcl 'a}}{{/ifAcl}}", "line 1: ' is not closed"),
        ("\n\n{{host}}", "line 3: there is no value host here"),
        ("{{#each bundles}}{{/each}}", "line 1: there is no block each"),
        ("{{#ifAcl 'a'}}{{/ifAcl}}", "line 1: ifAcl needs 'system'"),
        ("{{#eachAcls port=1}}{{/eachAcls}}", "line 1: eachAcls has one option"),
    ] {
        let refused = filled(template).unwrap_err();
        assert!(refused.starts_with(message), "{refused} should begin with {message}");
    }
    let deep = "{{#haproxyConf b}}".repeat(20) + &"{{/haproxyConf}}".repeat(20);
    assert!(filled(&deep).unwrap_err().contains("nested"));
}
