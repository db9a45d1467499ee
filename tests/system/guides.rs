//! Runs the commands and checks the examples of all guides.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use conduct_bundle::conf;
use conduct_haproxy::config::Settings;
use conduct_haproxy::template::{Context, Template};
use conduct_model::{SortedSet, Wall};
use conduct_routing::{EndpointId, ExposedEndpoint, Router, RoutingTable};
use conduct_tests::networks::Outside;
use conduct_tests::receiver::Receiver;
use conduct_tests::tools::{have, have_root};
use conduct_tests::transcript::{self, Setting};
use conduct_tests::{Addresses, Cluster, all_programs, images, program, root, run, stripped};

fn guide(name: &str) -> PathBuf {
    root().join("docs/guide").join(name)
}

#[test]
fn the_guide_to_bundles_is_correct() {
    let tools = [("umoci", "umoci"), ("skopeo", "skopeo"), ("busybox", "busybox-static")];
    let missing = tools.iter().filter(|(tool, package)| !have(tool, package)).map(|it| it.0);
    transcript::run(&guide("bundles.md"), &missing.collect::<Vec<_>>(), &[]);
}

/// Runs a guide with a new cluster.
fn on_a_cluster(name: &str, nodes: u8, missing: &[&str]) {
    let cluster = Cluster::start(nodes);
    let host = [("CONDUCTR_HOST", cluster[0].ip().to_string())];
    transcript::run(&guide(name), missing, &host);
}

#[test]
fn the_guide_to_the_command_line_is_correct() {
    on_a_cluster("cli.md", 3, &[]);
}

#[test]
fn the_guide_to_the_console_is_correct() {
    if have("curl", "curl") && have("openssl", "openssl") {
        on_a_cluster("console.md", 1, &[]);
    }
}

#[test]
fn the_guide_to_deploying_is_correct() {
    if !have("curl", "curl") {
        return;
    }
    let (staging, production) =
        (Cluster::start(1), Cluster::with(1, &["conduct.control.anonymous=off"]));
    let login = production[0].login().expect("it is the first administrator's");
    let variables =
        [("CONDUCTR_HOST", staging[0].ip().to_string()), ("PRODUCTION", login.to_owned())];
    transcript::run(&guide("deploy.md"), &[], &variables);
    // The recipes for build servers have the command that has just run.
    let text = read("docs/guide/deploy.md");
    assert_eq!(text.matches("conduct deploy shop-1.1.zip --queue").count(), 4);
}

#[test]
fn the_guide_to_automation_is_correct() {
    if !have("curl", "curl")
        || !have("openssl", "openssl")
        || !have("docker-registry", "docker-registry")
    {
        return;
    }
    let (cluster, registry, receiver) =
        (Cluster::start(1), images::Registry::open(), Receiver::start());
    let variables = [
        ("CONDUCTR_HOST", cluster[0].ip().to_string()),
        ("REGISTRY", registry.address().to_string()),
        ("WEBHOOK", receiver.url("/")),
    ];
    transcript::run(&guide("automation.md"), &[], &variables);
}

#[test]
fn the_guide_to_observability_is_correct() {
    if !have("curl", "curl") || !have("prometheus", "prometheus") {
        return;
    }
    let (cluster, receiver) = (Cluster::start(1), Receiver::start());
    let variables = [
        ("CONDUCTR_HOST", cluster[0].ip().to_string()),
        ("PROMETHEUS", format!("{}:9090", cluster[0].ip())),
        ("LOKI", receiver.url("")),
        ("WEBHOOK", receiver.url("/chat")),
    ];
    transcript::run(&guide("observability.md"), &[], &variables);
    let alert = receiver
        .accepted()
        .into_iter()
        .find(|it| it.path == "/chat" && it.json()["event"] == "alertFiring");
    assert_eq!(
        alert.expect("an alert").json()["text"],
        "CrashLoop: The starts of shop fail again and again."
    );
}

#[test]
fn the_guide_to_images_is_correct() {
    if !images::available() || !have("runc", "runc") || !have("curl", "curl") {
        return;
    }
    let registry = images::registry();
    let cluster = Cluster::with(1, &["conduct.ingress.enabled=on"]);
    let variables = [("CONDUCTR_HOST", cluster[0].ip().to_string()), registry.variable()];
    transcript::run(&guide("images.md"), &[], &variables);
}

#[test]
fn the_guide_to_debugging_is_correct() {
    if !images::available() || !have("curl", "curl") {
        return;
    }
    let (registry, cluster) = (images::registry(), Cluster::start(1));
    let variables = [("CONDUCTR_HOST", cluster[0].ip().to_string()), registry.variable()];
    transcript::run(&guide("debugging.md"), &[], &variables);
}

#[test]
fn the_guide_to_snapshots_is_correct() {
    if !images::available() || !have("runc", "runc") || !have("restic", "restic") {
        return;
    }
    let (registry, cluster) =
        (images::registry(), Cluster::with(3, &["conduct.snapshots.first-after=1h"]));
    let variables = [("CONDUCTR_HOST", cluster[0].ip().to_string()), registry.variable()];
    transcript::run(&guide("snapshots.md"), &[], &variables);
}

/// Packs the bundles of Chirper from the programs under test.
fn chirper(folder: &Path) {
    let xtask = program("xtask");
    let built = all_programs();
    let mut command = Command::new(&xtask);
    command.arg("bundles").arg("--built").arg(built);
    run(command.arg("--into").arg(folder)).ok();
}

#[test]
fn the_tour_is_correct() {
    let mut missing = Vec::new();
    if !have("curl", "curl") {
        return;
    }
    let has_tools = have("ip", "iproute2") && have("nsenter", "util-linux");
    if !has_tools || !have_root() {
        missing.push("--netns");
    }
    let folder = tempfile::tempdir().expect("a folder");
    chirper(folder.path());
    in_a_sandbox("tour.md", folder.path(), &missing);
}

/// Runs a guide that starts its own sandbox and shows real output.
fn in_a_sandbox(name: &str, folder: &Path, missing: &[&str]) {
    let addresses = Addresses::reserve();
    let first = addresses.ip(1).to_string();
    let prefix = first.strip_suffix('1').expect("the first address of a block");
    transcript::run_with(
        &guide(name),
        &Setting {
            missing,
            variables: &[("CONDUCTR_SANDBOX_ADDR_RANGE", format!("{prefix}0/24"))],
            addresses: Some(("127.0.10.", prefix.to_owned())),
            is_real: true,
            finally: Some("sandbox stop --all --purge"),
            folder: Some(folder),
        },
    );
}

/// Runs a guide that starts its own sandbox, with images and volumes.
fn in_a_sandbox_with_images(name: &str, is_real: bool) {
    if !images::available() || !have("runc", "runc") || !have("restic", "restic") {
        return;
    }
    // Builds and the reservation of addresses need the network of the machine.
    let _ = (images::layout("redis"), all_programs());
    let addresses = Addresses::reserve();
    // A sandbox that connects its containers to the outside may change the firewall.
    let Some(_outside) = Outside::start() else { return };
    let (registry, first) = (images::registry(), addresses.ip(1).to_string());
    let prefix = first.strip_suffix('1').expect("the first address of a block");
    let range = ("CONDUCTR_SANDBOX_ADDR_RANGE", format!("{prefix}0/24"));
    let setting = Setting {
        variables: &[range, registry.variable()],
        addresses: Some(("127.0.10.", prefix.to_owned())),
        is_real,
        finally: Some("sandbox stop --all --purge"),
        ..Setting::default()
    };
    transcript::run_with(&guide(name), &setting);
}

#[test]
fn the_guide_to_databases_is_correct() {
    in_a_sandbox_with_images("databases.md", false);
}

#[test]
fn the_readme_is_correct() {
    if have("curl", "curl") {
        in_a_sandbox_with_images("../../README.md", true);
    }
}

#[test]
fn the_guide_to_scripting_is_correct() {
    on_a_cluster("scripting.md", 2, if have("curl", "curl") { &[] } else { &["curl"] });
}

#[test]
fn the_guide_to_networking_is_correct() {
    let tools = [
        ("curl", "curl"),
        ("nft", "nftables"),
        ("dig", "bind9-dnsutils"),
        ("busybox", "busybox-static"),
    ];
    if tools.iter().all(|(tool, package)| have(tool, package)) {
        on_a_cluster("networking.md", 1, &[]);
    }
}

#[test]
fn the_guide_to_compose_files_is_correct() {
    if !have("curl", "curl") || !images::available() {
        return;
    }
    let registry = images::registry();
    let cluster = Cluster::with(1, &["conduct.ingress.enabled=on"]);
    let ip = cluster[0].ip().to_string();
    let setting = Setting {
        variables: &[("CONDUCTR_HOST", ip.clone()), registry.variable()],
        addresses: Some(("127.0.10.1", ip)),
        ..Setting::default()
    };
    transcript::run_with(&guide("compose.md"), &setting);
}

#[test]
fn the_guide_for_users_of_conductr_is_correct() {
    on_a_cluster("from-conductr.md", 1, &[]);
}

#[test]
fn the_guides_for_users_of_docker_are_correct() {
    for name in ["from-compose.md", "from-swarm.md"] {
        transcript::run(&guide(name), &[], &[]);
    }
}

#[test]
fn the_guide_to_sources_is_correct() {
    if !have("docker-registry", "docker-registry") {
        return;
    }
    let (cluster, registry) = (Cluster::start(1), images::Registry::with_password());
    let shop = conduct_tests::Bundle::web(cluster.folder(), "shop").bytes();
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::create_dir(folder.path().join("releases")).expect("a folder");
    for file in ["shop.zip", "releases/shop.zip"] {
        std::fs::write(folder.path().join(file), &shop).expect("a file");
    }
    let files = format!("http://{}", serve_file(shop));
    // The guide must not use or change the logins of the person who runs the test.
    let variables = [
        ("DOCKER_CONFIG", String::new()),
        ("AWS_PROFILE", String::new()),
        ("AWS_ENDPOINT_URL_S3", String::new()),
        ("CONDUCTR_HOST", cluster[0].ip().to_string()),
        ("REGISTRY", registry.address().to_string()),
        ("FILES", files),
    ];
    let setting =
        Setting { variables: &variables, folder: Some(folder.path()), ..Setting::default() };
    transcript::run_with(&guide("sources.md"), &setting);
}

/// Answers every HTTP request with this file.
fn serve_file(file: Vec<u8>) -> std::net::SocketAddr {
    use std::io::{BufRead as _, BufReader};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let head = format!("HTTP/1.0 200 OK\r\ncontent-length: {}\r\n\r\n", file.len());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            stream.write_all(&[head.as_bytes(), &file].concat()).expect("the client reads");
        }
    });
    address
}

/// Stops the daemons that the guide has started, also after a failure.
const END_DAEMONS: &str = r#"
for node in first second third new; do
    pid=$(cat $node/lock) && grep -q conductd /proc/$pid/cmdline && kill $pid
done 2> /dev/null
"#;

#[test]
fn the_guide_to_operations_is_correct() {
    if !have("openssl", "openssl") {
        return;
    }
    // The guide replaces its daemon, so it gets a copy.
    let folder = tempfile::tempdir().unwrap();
    let daemon = stripped(&program("conductd"));
    run(Command::new("cp").arg(daemon).arg(folder.path().join("conductd"))).ok();
    let (own, built) = (folder.path().display(), all_programs());
    let path = format!("{own}:{}:{}", built.display(), std::env::var("PATH").unwrap());
    let variables = [("PATH", path), ("CONDUCT_UPGRADE_START_TIMEOUT", "100s".to_owned())];
    with_own_daemons("operations.md", &variables);
}

#[test]
fn the_guide_to_security_is_correct() {
    with_own_daemons("security.md", &[]);
}

#[test]
fn the_guide_to_disasters_is_correct() {
    with_own_daemons("disaster.md", &[]);
}

/// Runs a guide that starts its own daemons.
fn with_own_daemons(name: &str, variables: &[(&str, String)]) {
    if !have("curl", "curl") {
        return;
    }
    let addresses = Addresses::reserve();
    let first = addresses.ip(1).to_string();
    let prefix = first.strip_suffix('1').expect("the first address of a block");
    transcript::run_with(
        &guide(name),
        &Setting {
            addresses: Some(("127.0.10.", prefix.to_owned())),
            finally: Some(END_DAEMONS),
            variables,
            ..Setting::default()
        },
    );
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).expect("a file of the repository")
}

/// Kind and text of all code blocks.
fn examples() -> Vec<(String, String)> {
    let guide = read("docs/guide/ingress.md");
    let mut examples = Vec::new();
    let mut lines = guide.lines();
    while let Some(line) = lines.next() {
        let Some(kind) = line.strip_prefix("```") else {
            continue;
        };
        let inside = lines.by_ref().take_while(|line| *line != "```");
        let text: Vec<&str> = inside.collect();
        examples.push((kind.to_owned(), text.join("\n")));
    }
    examples
}

/// An endpoint of a bundle with these lines in its descriptor.
fn bundle(name: &str, acls: &str) -> ExposedEndpoint {
    let text = format!(
        "version = \"1\"\nname = {name}\ncompatibility-version = \"1\"\nsystem = {name}\n\
         system-version = \"1\"\nnr-of-cpus = 0.1\nmemory = 64 MiB\ndisk-space = 10 MiB\n\
         roles = [web]\ncomponents {{ web {{ description = \"\", file-system-type = universal, \
         start-command = [run], endpoints {{ web {{ bind-protocol = http, bind-port = 0\n{acls}\n\
         }} }} }} }}\n"
    );
    let reading = conf::read(&text, None);
    let diagnostics = &reading.diagnostics;
    assert!(diagnostics.is_empty(), "{acls}: {diagnostics:?}");
    let descriptor = reading.descriptor.expect("a valid descriptor");
    let (endpoint, described) = descriptor.endpoints().next().expect("an endpoint");
    ExposedEndpoint {
        id: EndpointId { bundle: descriptor.name.clone(), endpoint: endpoint.clone() },
        bundle_id: name.to_owned(),
        system: descriptor.system.clone(),
        replica_of: None,
        loaded_at: Wall::default(),
        acls: described.acls.clone(),
        instances: vec![([127, 0, 0, 1], 10_001).into()],
        is_wanted: true,
        is_awaited: false,
        share: None,
        rate_limit: None,
    }
}

/// Checks an example: `GET host/path?query -> /seen?query`, or `-> nobody`.
fn check_request(table: &RoutingTable, line: &str) {
    let (asked, expected) = line.split_once("->").expect("an arrow");
    let (method, uri) = asked.trim().split_once(' ').expect("a method");
    let uri = uri.trim();
    let (host, rest) = uri.split_at(uri.find('/').expect("a path"));
    let (path, query) = rest.split_once('?').map_or((rest, ""), |(path, query)| (path, query));
    let host = host.split(':').next().expect("a first piece");
    let found = Router::new(table).find(method, host, path, usize::MAX).ok();
    let seen = found.map(|chosen| {
        let path = chosen.path.unwrap_or_else(|| path.to_owned());
        if query.is_empty() { path } else { format!("{path}?{query}") }
    });
    assert_eq!(seen.as_deref().unwrap_or("nobody"), expected.trim(), "{line}");
}

#[test]
fn the_guide_to_the_ingress_is_correct() {
    let mut last: Option<ExposedEndpoint> = None;
    let mut counts = [0; 3];
    for (kind, text) in examples() {
        match kind.as_str() {
            "hocon acls" => last = Some(bundle("shop", &text)),
            "requests" => {
                let table = RoutingTable::new(&last, &SortedSet::new());
                text.lines().for_each(|line| check_request(&table, line));
                counts[0] += 1;
            }
            "hocon settings" => {
                check_settings(&text);
                counts[1] += 1;
            }
            "sh" => check_variables(&text),
            "handlebars" => {
                check_template(&text);
                counts[2] += 1;
            }
            other => panic!("no test for {other:?}"),
        }
        if kind == "hocon acls" && text.contains("tcp") {
            assert_eq!(RoutingTable::new(&last, &SortedSet::new()).tcp.len(), 1);
        }
    }
    assert_eq!(counts, [3, 4, 2], "the number of examples has changed");
}

/// Checks that the reference describes all settings of an example.
fn check_settings(text: &str) {
    use conduct_hocon::{Document, Limits, Object, Source};
    fn leaves(object: &Object, above: &str, found: &mut Vec<String>) {
        for entry in object.entries() {
            let path = format!("{above}{}", entry.key);
            match entry.value.as_object() {
                Ok(section) => leaves(section, &format!("{path}."), found),
                Err(_) => found.push(path),
            }
        }
    }
    let source = Source::new("the guide", text.to_owned());
    let document = Document::parse(&source, &Limits::default()).expect("valid HOCON");
    let value = document.resolve(&Limits::default()).expect("valid HOCON");
    let mut paths = Vec::new();
    leaves(value.as_object().expect("settings"), "", &mut paths);
    assert!(!paths.is_empty());
    let reference = read("docs/reference/settings.md");
    for path in paths {
        assert!(reference.contains(&format!("| `{path}` |")), "the setting {path} does not exist");
    }
}

/// Checks that `conduct-haproxy` reads all variables of the example and of the table.
fn check_variables(text: &str) {
    let program = read("bundles/haproxy/src/settings.rs");
    let exports = text.lines().filter_map(|line| line.strip_prefix("export "));
    let exports = exports.filter_map(|line| line.split('=').next());
    let guide = read("docs/guide/ingress.md");
    let table = guide.split('`').filter(|word| {
        let known = ["HAPROXY_", "STATUS_BIND", "CONDUCTR_"];
        known.iter().any(|begin| word.starts_with(begin))
            && word.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
    });
    for name in exports.chain(table) {
        assert!(program.contains(&format!("\"{name}\"")), "{name} has no effect");
    }
}

/// Fills the template and lets HAProxy check the result.
fn check_template(text: &str) {
    let template: Template = text.parse().expect("a valid template");
    let folder = tempfile::tempdir().expect("a folder");
    let made = rcgen::generate_simple_self_signed(["shop.example.com".to_owned()]);
    let made = made.expect("a certificate");
    let pem = format!("{}{}", made.cert.pem(), made.signing_key.serialize_pem());
    std::fs::write(folder.path().join("shop.pem"), pem).expect("written");
    let rules = "acls = [{ http { requests = [{ path-beg = \"/\" }] } }]";
    let endpoints = ["shop", "blog"].map(|name| bundle(name, rules));
    let socket = folder.path().join("admin.sock").display().to_string();
    let settings = Settings::new([127, 0, 0, 1].into(), socket.parse().expect("a path"));
    let context = Context {
        endpoints: &endpoints,
        settings: &settings,
        override_config_dir: folder.path().to_str().expect("a path"),
    };
    let filled = template.fill(context).expect("a valid template");
    assert!(filled.contains("server s-127-0-0-1-10001 127.0.0.1:10001"), "{filled}");
    if !have("haproxy", "haproxy") {
        return;
    }
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(filled.as_bytes()).expect("written");
    let output = Command::new("haproxy").args(["-c", "-f"]).arg(file.path()).output();
    let output = output.expect("HAProxy starts");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}\n{filled}");
}

#[test]
fn the_guide_to_volumes_is_correct() {
    if !have("curl", "curl") || !have("restic", "restic") {
        return;
    }
    let cluster = Cluster::start(3);
    let first = cluster[0].ip().to_string();
    let prefix = first.strip_suffix('1').expect("the first address of a block").to_owned();
    let variables = [("CONDUCTR_HOST", first)];
    let addresses = Some(("127.0.10.", prefix));
    let setting = Setting { variables: &variables, addresses, ..Setting::default() };
    transcript::run_with(&guide("volumes.md"), &setting);
}
