//! Messages about mistakes in a `bundle.conf`.

use std::time::Duration;

use conduct_bundle::conf::read;

use crate::conf::MINIMAL;
use crate::processor_time;

/// Messages, without places, about the minimal conf followed by `more`.
fn problems(more: &str) -> Vec<String> {
    let reading = read(&format!("{MINIMAL}\n{more}"), None);
    assert_eq!(reading.descriptor.is_none(), reading.errors().next().is_some());
    reading.diagnostics.iter().map(|it| it.message().to_owned()).collect()
}

#[test]
fn no_rule_loses_its_protection_by_accident() {
    let conf = |rules: &str| {
        let endpoint = format!(
            "bind-protocol = http, bind-port = 0, acls = [{{ http.requests = [{rules}] }}]"
        );
        format!("components.shop.endpoints.web {{ {endpoint} }}")
    };
    let top = r#"{ host = a.test, path-beg = "/", allow = ["10.0.0.0/8"], headers.a = 1 }"#;
    for (rule, problem) in [
        (r#"{ host = a.test, path-beg = "/" }"#, "another rule matches the same requests"),
        (r#"{ path-beg = "/", basicauth = [] }"#, "a rule has no option basicauth"),
        (r#"{ path-beg = "/", allow = [] }"#, "allow is empty"),
        (r#"{ host = b.test, path-beg = "/", redirect = b.test }"#, "b.test redirects to itself"),
    ] {
        let found = problems(&conf(&format!("{top}, {rule}")));
        assert!(found.iter().any(|it| it.contains(problem)), "{found:?}");
    }
    let rules = r#"{ host = a.test, path = "/open/x" }, { host = a.test, path-regex = "x$", headers.b = 2 }
        { host = a.test, path-beg = "/open", allow = false }, { host = a.test, path-beg = "/up" }
        { host = b.test, path-beg = "/up" }"#;
    let reading = read(&format!("{MINIMAL}\n{}", conf(&format!("{rules}, {top}"))), None);
    let descriptor = reading.descriptor.unwrap_or_else(|| panic!("{:?}", reading.diagnostics));
    let endpoints = descriptor.components.values().flat_map(|it| it.endpoints.values());
    let options = endpoints
        .flat_map(|it| &it.acls)
        .flat_map(|it| &it.http)
        .map(conduct_model::HttpRule::options);
    let found: Vec<_> = options.map(|it| (it.allow.len(), it.headers.len())).collect();
    assert_eq!(found, [(0, 1), (1, 2), (0, 1), (1, 1), (0, 0), (1, 1)]);
}

#[test]
fn all_mistakes_are_reported_at_once_in_the_order_of_the_text() {
    let conf = r#"
name = "my shop"
nr-of-cpu = 0.1
memory = much
roles = web
system-version = "1"
components {
  shop {
    file-system-type = universal
    start-command = "bin/shop -v"
    endpoints { web { bind-protocol = https, bind-port = 70000, service-nam = x } }
  }
}
"#;
    let reading = read(conf, None);
    let messages: Vec<String> = reading.diagnostics.iter().map(ToString::to_string).collect();
    assert_eq!(
        messages,
        [
            "bundle.conf:2:1: version is missing",
            "bundle.conf:2:1: compatibility-version is missing",
            "bundle.conf:2:1: system is missing",
            "bundle.conf:2:1: nr-of-cpus is missing",
            "bundle.conf:2:1: disk-space is missing",
            "bundle.conf:2:8: a bundle's name cannot hold ' '",
            "bundle.conf:3:1: unknown key nr-of-cpu, did you mean nr-of-cpus?",
            "bundle.conf:4:10: memory must be a size such as 384 MiB or 402653184, found the string \"much\"",
            "bundle.conf:5:9: roles must be a list of words, found a string",
            "bundle.conf:8:8: description is missing",
            "bundle.conf:10:21: start-command must be a list of words, found a string",
            "bundle.conf:11:39: bind-protocol must be one of http, tcp, udp, not \"https\"",
            "bundle.conf:11:58: bind-port must be a whole number from 0 to 65535, found the number 70000",
            "bundle.conf:11:65: unknown key service-nam, did you mean service-name?",
        ]
    );
    let shown = reading.diagnostics[10].render();
    assert_eq!(
        shown,
        "error: bundle.conf:10:21: start-command must be a list of words, found a string\n    \
         9 |     file-system-type = universal\n   \
         10 |     start-command = \"bin/shop -v\"\n      \
         |                     ^^^^^^^^^^^^^ write [\"bin/shop\", \"-v\"]"
    );
}

#[test]
fn each_mistake_has_its_own_message() {
    let component = |fields: &str| format!("components.shop {{ {fields} }}");
    let endpoint = |fields: &str| {
        component(&format!("endpoints.web {{ bind-protocol = http, bind-port = 0, {fields} }}"))
    };
    let http = |fields: &str| endpoint(&format!("acls = [{{ http.requests = [{{ {fields} }}] }}]"));
    let cases = [
        ("nr-of-cpus = -1", "nr-of-cpus must be a number from 0 to 1000, found the number -1"),
        ("nr-of-cpus = two", "nr-of-cpus must be a number, found the string \"two\""),
        ("memory = 2000 PiB", "memory must be at most 1 PiB, found the string \"2000 PiB\""),
        ("exclusive = maybe", "exclusive must be true or false, found the string \"maybe\""),
        ("on-quarantine = keeep", "on-quarantine must be one of stop, keep, not \"keeep\""),
        (
            "exclusive = true, on-quarantine = keep",
            "on-quarantine = keep cannot go with exclusive = true: a cut-off instance would run \
             beside its replacement",
        ),
        (
            "stop-grace = 10",
            "stop-grace must be a duration with its unit such as 10 s, found the number 10",
        ),
        (
            "stop-grace = 2 h",
            "stop-grace must be a duration from 0 ms to 60 min, found the string \"2 h\"",
        ),
        (
            "max-per-node = 0",
            "max-per-node must be a whole number from 1 to 1000, found the number 0",
        ),
        ("secrets.a.file = \"../b\"", "a secret's name cannot hold '/'"),
        ("secrets { a.env = X, b.env = X }", "a and b have the same file or variable"),
        ("secrets.a.env = \"A=b\"", "the name of a variable cannot hold '='"),
        ("roles = [\"a b\"]", "a role cannot hold ' '"),
        ("name = \"\"", "a bundle's name cannot be empty"),
        ("system = \"a\\nb\"", "a name cannot hold '\\n'"),
        ("components = null", "components is missing"),
        (
            "components = null, components {}",
            "components is empty, but a bundle needs at least one",
        ),
        ("components = [x]", "components must be an object, found a list"),
        (
            &component("start-command = []"),
            "start-command is empty, but only images have a default command",
        ),
        (
            &component("start-command = [\"a\\nb\"]"),
            "a word of a command cannot hold the control character '\\n'",
        ),
        (&component("start-command = [\"$(a\"]"), "the command that begins with $( has no end"),
        (&component("start-command = [check, --fast, x]"), "check has no option --fast"),
        (
            &component("start-command = [check, \"ftp://x\"]"),
            "\"ftp://x\" is no address to check: it begins with none of $NAME, http:// and tcp://",
        ),
        (
            &component("start-command = [check, \"$WEB_HOST\"]"),
            "no endpoint of this bundle sets WEB_HOST",
        ),
        (&component("liveness {}"), "liveness needs a start-command that runs check"),
        (&component("volumes {}, file-system-type = docker"), "volumes is empty"),
        (&component("volumes { a = /x, b = /x/ }"), "a and b have the same path"),
        (
            &component("volumes { a-b = /x, a_b = /y }"),
            "the volumes a-b and a_b have too similar names",
        ),
        (&component("volumes.data {}, file-system-type = docker"), "the volume data needs a path"),
        (
            &component("volumes.data { shared = true, per-node = true }"),
            "shared cannot go with per-node",
        ),
        (
            &component("volumes.data = \"/x:ro\", file-system-type = docker"),
            "a mount point cannot hold ':'",
        ),
        (&component("description = \"a\\u001b[2J\""), "description cannot hold '\\u{1b}'"),
        (
            &component(
                "endpoints { a-b { bind-protocol = tcp, bind-port = 1 }, a_b { bind-protocol = tcp, bind-port = 1 } }",
            ),
            "the endpoints a-b and a_b both have the variables A_B_…",
        ),
        (
            &component("endpoints.service-locator { bind-protocol = tcp, bind-port = 1 }"),
            "an endpoint called service-locator would hide the variables SERVICE_LOCATOR_…",
        ),
        (
            &component("endpoints.\"we b\" { bind-protocol = tcp, bind-port = 1 }"),
            "an endpoint's name cannot hold ' '",
        ),
        (&endpoint("service-name = \"a/b\""), "a service name cannot hold '/'"),
        (&endpoint("service-name = \"\""), "a service name cannot be empty"),
        (&endpoint("services = [\"http://:80/x\"]"), "services is not supported any more"),
        (
            &endpoint("services = [\"http://:80/x\"], acls = []"),
            "services and acls cannot be combined",
        ),
        (&endpoint("acls = [{}]"), "an item of acls must have http, tcp or udp"),
        (&endpoint("acls = [{ http {} }]"), "http has no requests"),
        (
            &endpoint("acls = [{ tcp.requests = [0] }]"),
            "a port must be a whole number from 1 to 65535, found the number 0",
        ),
        (&http(""), "a request must have path, path-beg or path-regex"),
        (
            &http("path = \"/a\", path-beg = \"/b\""),
            "a request can have only one of path and path-beg",
        ),
        (&http("path = a"), "a path begins with /"),
        (&http("path-beg = \"/a b\""), "a path cannot hold ' '; write it as %XX"),
        (&http("path-beg = \"/a\\nb\""), "a path cannot hold '\\n'; write it as %XX"),
        (&http("path = \"/{\""), "a path cannot hold '{'; write it as %XX"),
        (&http("path-regex = \"(\""), "it is no regular expression: unclosed group"),
        (
            &http("path-regex = \"{ src 0.0.0.0 }\""),
            "an expression cannot hold ' '; a path has it as %XX, if at all",
        ),
        (
            &http("path-beg = \"/a\", rewrite = \"/\\\\1\""),
            "the rewrite uses \\1, but the path has no groups",
        ),
        (
            &http("path-beg = \"/a\", rewrite = \"/a b\""),
            "the rewrite is wrong: a path cannot hold ' '; write it as %XX",
        ),
        (
            &http("path-beg = \"/a\", method = \"GET {\""),
            "a method is a word of up to 32 letters such as GET",
        ),
    ];
    for (more, message) in cases {
        assert_eq!(problems(more), [message], "{more}");
    }
}

#[test]
fn a_mistake_in_a_configuration_is_reported_with_its_place_there() {
    let reading = read(MINIMAL, Some("\nmemory = much"));
    let messages = reading.diagnostics[0].to_string();
    assert!(messages.starts_with("configuration/bundle.conf:2:10: memory must be"), "{messages}");
}

#[test]
fn text_that_is_not_hocon_is_refused_with_a_place() {
    let reading = read("name = [1, 2", None);
    assert!(reading.descriptor.is_none());
    assert!(reading.diagnostics[0].to_string().starts_with("bundle.conf:1:"), "{reading:?}");
}

#[test]
fn hostile_texts_are_refused_quickly() {
    let cycle = "a = ${b}, b = ${a}".to_owned();
    let deep = format!("a = {}", "[".repeat(10_000));
    let large = format!("a = \"{}\"", "x".repeat(10 << 20));
    let laughs = (1..40).fold("a0 = [lol, lol]".to_owned(), |text, n| {
        format!("{text}\na{n} = ${{a{m}}} ${{a{m}}}", m = n - 1)
    });
    let include = "include file(\"/etc/passwd\")".to_owned();
    let environment = "name = ${HOME}".to_owned();
    let unknown: String = (0..6000).map(|n| format!("nam{n}=1\n")).collect();
    for text in [cycle, deep, large, laughs, include, environment, unknown] {
        let (reading, took) = processor_time(|| read(&text, None));
        assert!(reading.descriptor.is_none());
        assert!(reading.errors().next().is_some());
        assert!(reading.diagnostics.len() <= 201);
        assert!(took < Duration::from_millis(500), "{took:?}: {}", &text[..40.min(text.len())]);
    }
}
