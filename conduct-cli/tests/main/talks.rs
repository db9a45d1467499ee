//! `conduct` with servers that say what a script says: whom it asks, and what it makes of nonsense.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use conduct_client::fake::Fake;
use rustls::ServerConfig;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::world::{Ran, World};

const EMPTY: &str = "ID  NAME  TAG  #REP  #STR  #RUN  ROLES\n";

/// Runs `conduct` with nothing in its surroundings but this.
fn conduct(world: &World, variables: &[(&str, &str)], arguments: &[&str]) -> Ran {
    let mut command = world.command("conduct");
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        if name.starts_with("CONDUCT") || name.to_ascii_uppercase().ends_with("_PROXY") {
            command.env_remove(name);
        }
    }
    command.envs(variables.iter().copied()).args(arguments);
    world.finish(command.stdin(std::process::Stdio::null()))
}

#[test]
fn proxies_of_the_environment_are_asked_but_for_what_needs_none() {
    let world = World::new();
    let proxy = Fake::new(
        "> GET http://cluster.invalid:9005/v2/bundles\n< 200 application/json\n[]\n\
         > GET http://files.invalid/shop.zip\n< 410 text/plain\nsold out\n\
         > CONNECT cluster.invalid:9005\n< 403 text/plain\nno way through",
    );
    let address = format!("http://{}", proxy.address());
    let ask = |variables: &[(&str, &str)], more: &[&str]| {
        let arguments = [&["info", "-o", "columns", "--host", "cluster.invalid"], more].concat();
        conduct(&world, variables, &arguments)
    };
    let plain = ("HTTP_PROXY", address.as_str());
    let secure = ("HTTPS_PROXY", address.as_str());
    assert_eq!(ask(&[plain], &[]).text(), EMPTY);
    ask(&[secure], &["--scheme", "https"]).failed(6, "no node answers");
    let file = ["load", "http://files.invalid/shop.zip"];
    conduct(&world, &[plain], &file).failed(1, "410 Gone");
    let through = proxy.lines();
    let asked = |what: &str| through.iter().any(|line| line == what);
    assert!(asked("GET http://cluster.invalid:9005/v2/bundles"), "{through:?}");
    assert!(asked("CONNECT cluster.invalid:9005"), "{through:?}");
    assert!(asked("GET http://files.invalid/shop.zip"), "{through:?}");

    // Without a proxy nobody is called so.
    for variables in [&[][..], &[secure], &[plain, ("NO_PROXY", "other,cluster.invalid")]] {
        ask(variables, &[]).failed(6, "no node answers");
    }
    let node = Fake::new("> GET /v2/bundles\n< 200 application/json\n[]");
    let here = node.address().to_string();
    let ran = conduct(&world, &[plain], &["info", "--host", &here]);
    assert_eq!(ran.text(), EMPTY, "this machine needs no proxy");
    assert_eq!(proxy.lines().len(), through.len());
}

#[test]
fn who_is_asked_is_said_by_flags_then_variables_then_files() {
    let world = World::new();
    let node = Fake::new(
        "> GET /v2/members\n< 200 application/json\n{\"members\": []}\n\
         > GET /below/members\n< 200 application/json\n{\"members\": []}",
    );
    let port = node.address().port().to_string();
    let ask = |variables: &[(&str, &str)], flags: &[&str]| {
        let ran = conduct(&world, variables, &[&["members", "-q"], flags].concat());
        assert_eq!(ran.code, 0, "{variables:?} {flags:?} {ran:?}");
        node.lines().pop()
    };
    let (port, right, wrong) = (port.as_str(), "127.0.0.1", "nobody.invalid");
    let usual = Some("GET /v2/members".to_owned());
    let below = Some("GET /below/members".to_owned());
    for (variables, flags) in [
        (&[("CONDUCTR_PORT", port)][..], &[][..]),
        (&[("CONDUCTR_PORT", port), ("CONDUCTR_IP", right)], &[]),
        (&[("CONDUCTR_HOST", right), ("CONDUCTR_IP", wrong)], &["--port", port]),
        (&[("CONDUCTR_HOST", wrong), ("CONDUCTR_PORT", "1")], &["--ip", right, "-p", port]),
        (
            &[("CONDUCTR_SCHEME", "https"), ("CONDUCTR_PORT", port)],
            &["--scheme", "http", "--host", right],
        ),
    ] {
        assert_eq!(ask(variables, flags), usual, "{variables:?} {flags:?}");
    }
    let variables =
        [("CONDUCTR_PORT", port), ("CONDUCTR_BASE_PATH", "/below"), ("CONDUCTR_API_VERSION", "1")];
    assert_eq!(ask(&variables, &[]), below);
    conduct(&world, &[("CONDUCTR_PORT", "many")], &["members"]).failed(2, "CONDUCTR_PORT");

    // A sandbox and a settings file say it where nobody else does.
    let sandbox = format!("{{\"hosts\": [\"127.0.0.1:{port}\"]}}");
    world.write(".conductr/tmp/sandbox.json", sandbox);
    assert_eq!(ask(&[], &[]), usual);
    world.write(".conductr/tmp/sandbox.json", r#"{"hosts": ["127.0.0.1:1"]}"#);
    assert_eq!(ask(&[], &["--port", port]), usual, "a flag counts for more");
    let settings = format!("conductr {{ hosts = \"127.0.0.1\", port = {port} }}");
    world.write(".conductr/settings.conf", &settings);
    assert_eq!(ask(&[], &[]), usual);
    world.write("mine.conf", &settings);
    let mine = world.path("mine.conf").display().to_string();
    let elsewhere =
        [("CONDUCTR_CLI_SETTINGS_DIR", "/nowhere"), ("CONDUCTR_CUSTOM_SETTINGS_FILE", &mine)];
    assert_eq!(ask(&elsewhere, &[]), usual);
    let flags = ["--custom-settings-file", &mine];
    assert_eq!(ask(&elsewhere[..1], &flags), usual);
    world.write("other/settings.conf", &settings);
    let other = world.path("other").display().to_string();
    assert_eq!(ask(&elsewhere[..1], &["--settings-dir", &other]), usual);
    let missing = conduct(&world, &[], &["members", "--custom-settings-file", "missing.conf"]);
    missing.failed(2, "the settings file missing.conf does not exist");
}

#[test]
fn the_error_page_of_a_proxy_is_not_printed() {
    let world = World::new();
    for page in ["text/html\n<h1>Bad Gateway</h1>", "text/plain\n<!DOCTYPE html><p>Bad Gateway"] {
        let proxy = Fake::new(&format!("> GET /v2/bundles\n< 502 {page}"));
        let ran = conduct(&world, &[], &["info", "--host", &proxy.address().to_string()]);
        ran.failed(1, "answered 502 Bad Gateway");
        assert!(!ran.stderr.contains('<'), "{ran:?}");
    }
}

#[test]
fn a_server_that_talks_nonsense_ends_every_command_soon_and_with_a_sentence() {
    let world = World::new();
    for answer in [
        "< 200 application/json\n[{]",
        "< 200 application/json\n{\"bundleId\": 7}",
        "< raw\nGARBAGE",
        "< broken\n[",
        "< endless",
        "< silence",
    ] {
        let script = ["GET /v2/bundles", "GET /v2/members", "GET /v2/agents"]
            .map(|request| format!("> {request}\n{answer}\n"));
        let node = Fake::new(&script.concat());
        let here = node.address().to_string();
        for command in ["info", "members", "agents"] {
            let begun = Instant::now();
            let ran = conduct(&world, &[], &[command, "--host", &here]);
            let took = begun.elapsed();
            assert!(ran.code > 0, "{answer} {ran:?}");
            ran.failed(ran.code, "error: ");
            assert!(!ran.stderr.contains("panicked"), "{answer} {ran:?}");
            // Five seconds are given to an answer; the rest is for a machine that is busy.
            assert!(took < Duration::from_secs(15), "{answer} {took:?}");
        }
    }
}

/// Gives a file to whoever asks, once for each of `times`.
fn file_server(file: PathBuf, times: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    thread::spawn(move || -> io::Result<()> {
        for _ in 0..times {
            let (stream, _) = listener.accept()?;
            let mut lines = BufReader::new(&stream).lines();
            while lines.next().transpose()?.is_some_and(|it| !it.is_empty()) {}
            let mut file = File::open(&file)?;
            let length = file.metadata()?.len();
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n");
            (&stream).write_all(head.as_bytes())?;
            io::copy(&mut file, &mut &stream)?;
        }
        Ok(())
    });
    address
}

const LOADED: &str = "{\"bundleId\": \"0a\", \"requestId\": \"r\"}";

#[test]
fn a_bundle_comes_from_the_web_and_the_next_time_from_where_it_was_kept() {
    let world = World::with_shop();
    world.made(&["shop", "-o", "shop.zip"]);
    let web = file_server(world.path("shop.zip"), 1);
    let node = Fake::new(&format!("> POST /v2/bundles\n< 200 application/json\n{LOADED}"));
    let here = node.address().to_string();
    let url = format!("http://{web}/shop.zip");
    let load = |variables: &[(&str, &str)], more: &[&str]| {
        let fixed = ["load", "-q", "--no-wait", "--host", &here, &url];
        conduct(&world, variables, &[&fixed, more].concat())
    };
    assert_eq!(load(&[], &[]).text(), "0a\n");
    assert_eq!(load(&[], &["--offline"]).text(), "0a\n");
    let offline = ("CONDUCTR_OFFLINE_MODE", "1");
    assert_eq!(load(&[offline], &[]).text(), "0a\n");
    let [first, second, third] = &node.seen()[..] else {
        panic!("it was loaded three times");
    };
    let parts = |body: &[u8]| body.windows(4).any(|it| it == b"PK\x03\x04");
    assert!(parts(&first.body) && parts(&second.body) && parts(&third.body));

    // A cache that others can write to is none.
    world.write("open/any", "");
    world.chmod("open", 0o777);
    let open = world.path("open").display().to_string();
    let chosen = ("CONDUCTR_BUNDLE_RESOLVE_CACHE_DIR", open.as_str());
    load(&[chosen], &[]).failed(1, "not secure");
    load(&[], &["--configuration-resolve-cache-dir", &open]).failed(1, "not secure");
    world.chmod("open", 0o700);
    load(&[chosen, offline], &[]).failed(3, "was never downloaded");
}

#[test]
fn the_first_version_of_the_api_is_told_in_fields_what_the_second_reads_in_texts() {
    let world = World::with_shop();
    let answer = format!("< 200 application/json\n{LOADED}\n");
    let node = Fake::new(&format!("> POST /bundles\n{answer}> POST /v2/bundles\n{answer}"));
    let here = node.address().to_string();
    let names = |version: &str| {
        let arguments = ["load", "shop", "--no-wait", "--memory", "1MiB", "--host"];
        let arguments = [&arguments[..], &[&here, "--api-version", version]].concat();
        let ran = conduct(&world, &[], &arguments);
        assert_eq!(ran.code, 0, "{ran:?}");
        let seen = node.seen().pop().expect("it was asked");
        let body = String::from_utf8_lossy(&seen.body).into_owned();
        let names = body.split("; name=\"").skip(1);
        let names = names.filter_map(|rest| rest.split('"').next());
        (names.collect::<Vec<_>>().join(" "), body)
    };
    let (first, body) = names("1");
    let fields = "nrOfCpus memory diskSpace roles bundleName system";
    assert_eq!(first, format!("{fields} bundle configuration"));
    assert!(body.contains("name=\"memory\"\r\n\r\n1048576\r\n"), "the overlay counts");
    let (second, _) = names("2");
    assert_eq!(second, "bundleConf bundleConfOverlay bundle configuration");
    let affinity = ["run", "a", "--affinity", "b", "--api-version", "1"];
    conduct(&world, &[], &affinity).failed(2, "--affinity needs version 2");
}

#[test]
fn a_password_of_the_settings_file_goes_over_tls_to_its_host_alone() {
    let world = World::new();
    let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("sound");
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(signed.signing_key.serialize_der()));
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("sound")
        .with_no_client_auth()
        .with_single_cert(vec![signed.cert.der().clone()], key)
        .expect("sound");
    let script = "> GET /v2/bundles\n< 200 application/json\n[]";
    let (node, other) = (Fake::with_tls(script, Arc::new(tls)), Fake::new(script));
    let (here, there) = (node.address().to_string(), other.address().to_string());
    world.write("ca.pem", signed.cert.pem());
    let entry = format!(
        "conductr.auth.\"{here}\" {{ enabled = true, username = me, password = secret, \
         server_ssl_verification_file = \"{}\" }}",
        world.path("ca.pem").display()
    );
    world.write(".conductr/settings.conf", &entry);
    let ran = conduct(&world, &[], &["info", "--host", &here, "--scheme", "http"]);
    assert_eq!(ran.text(), EMPTY, "{ran:?}");
    let seen = node.seen().pop().expect("it was asked");
    assert_eq!(seen.headers["authorization"], "Basic bWU6c2VjcmV0");
    let ran = conduct(&world, &[], &["info", "--host", &there]);
    assert_eq!(ran.text(), EMPTY, "{ran:?}");
    let seen = other.seen().pop().expect("it was asked");
    assert!(!seen.headers.contains_key("authorization"));

    world.write(".conductr/settings.conf", entry.replace("ca.pem", "gone.pem"));
    conduct(&world, &[], &["info", "--host", &here]).failed(1, "gone.pem");
}

#[test]
fn run_waits_on_after_an_error_that_is_no_failed_start() {
    let list = |rest: &str| {
        format!(
            "< 200 application/json\n[{{\"bundleId\": \"0a1b2c3\", \"attributes\": {{\"bundleName\": \"shop\"}}{rest}}}]\n"
        )
    };
    let states = [
        "",
        r#", "hasError": true, "error": "no node can take 1 more""#,
        r#", "bundleExecutions": [{"host": "10.0.0.1", "isStarted": true}]"#,
    ];
    let node = Fake::new(&format!(
        "> GET /v2/bundles\n{}\
         > PUT /v2/bundles/0a1b2c3?scale=1\n< 200 application/json\n{{\"bundleId\": \"0a1b2c3\"}}\n\
         > GET /v2/bundles/0a1b2c3/why\n< 200 application/json\n{{}}",
        states.map(list).concat()
    ));
    let ran = conduct(&World::new(), &[], &["run", "shop", "--host", &node.address().to_string()]);
    assert_eq!((ran.code, ran.text()), (0, "1 of 1 ready\n"), "{ran:?} {:?}", node.lines());
    assert!(node.lines().iter().any(|it| it.ends_with("/why")), "it has seen the error");
}

#[test]
fn apply_refuses_a_mirror_without_drbd_and_names_the_nodes_and_the_package() {
    let world = World::new();
    let file = "name: shop\nservices: {db: {image: redis, volumes: [data:/data]}}\n\
                volumes: {data: {x-conduct: {copies: 2, size: 1 GiB}}}";
    world.write("compose.yaml", file);
    let agent = |number: u8| {
        let address = format!("akka.tcp://conductr-agent@10.0.0.{number}:9004");
        serde_json::json!({"address": address, "hasDrbd": number == 1})
    };
    for (nodes, versions, expected) in [
        (1, r#"[{"host": "10.0.0.2", "problem": "down"}]"#, "DRBD, and 10.0.0.2 is down"),
        (1, "[]", "shop/data needs two nodes with DRBD, and the cluster has no second node"),
        (3, "[]", "which is missing on 10.0.0.2, 10.0.0.3\nInstall the package drbd-utils there"),
    ] {
        let agents: serde_json::Value = (1..=nodes).map(agent).collect();
        let node = Fake::new(&format!(
            "> GET /v2/agents\n< 200 application/json\n{agents}\n\
             > GET /v2/versions\n< 200 application/json\n{versions}"
        ));
        conduct(&world, &[], &["apply", "--host", &node.address().to_string()]).failed(5, expected);
        assert!(node.lines().iter().all(|it| it.starts_with("GET")), "{:?}", node.lines());
    }
}
