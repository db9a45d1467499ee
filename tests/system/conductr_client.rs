//! Compatibility tests with ConductR's own client, `conductr-cli` 1.2.25.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use conduct_tests::tools::{have, skip};
use conduct_tests::{Bundle, Cluster, CommandOutput, binary, run};

/// pip requirements for `conductr-cli`, with its dependencies capped at the last compatible
/// versions.
const PACKAGES: [&str; 6] =
    ["conductr-cli==1.2.25", "arrow<1", "urllib3<2", "semver<3", "requests<2.32", "pyparsing<3"];

/// Python module that restores the `collections` aliases removed in Python 3.10, which a dependency
/// of `conductr-cli` still uses.
const ALIASES: &str = "import collections
import collections.abc

for name in collections.abc.__all__:
    if not hasattr(collections, name):
        setattr(collections, name, getattr(collections.abc, name))
";

/// Returns the path of the `conductr-cli` executable, installing it on first use. Returns `None` if
/// the installation fails, for example because PyPI is unreachable.
fn client() -> Option<&'static Path> {
    static CLIENT: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    have("python3", "python3").then_some(())?;
    let installed = CLIENT.get_or_init(install).as_deref();
    installed.map_err(|error| skip(format!("cannot install conductr-cli: {error}"))).ok()
}

fn install() -> Result<PathBuf, String> {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("conductr-cli-1.2.25");
    let binary = dir.join("bin/conduct");
    let _lock = conduct_tests::lock("conductr-cli");
    // The marker file is written last, so that an interrupted installation is retried.
    let marker = dir.join("complete");
    if marker.exists() {
        return Ok(binary);
    }

    // Remove the leftovers of an interrupted installation.
    let _ = fs::remove_dir_all(&dir);
    let try_run = |command: &mut Command| match run(command) {
        CommandOutput { code: 0, stdout, .. } => Ok(stdout),
        output => Err(output.stderr),
    };
    try_run(Command::new("python3").args(["-m", "venv"]).arg(&dir))?;
    let mut pip = Command::new(dir.join("bin/pip"));
    // Skip precompiling: the client imports few modules, and Python compiles those on first use.
    pip.args(["install", "--quiet", "--disable-pip-version-check", "--no-compile"]);
    try_run(pip.args(PACKAGES))?;

    let script = "import sysconfig; print(sysconfig.get_path('purelib'))";
    let mut python = Command::new(dir.join("bin/python"));
    let packages = try_run(python.args(["-c", script]))?;
    let packages = Path::new(packages.trim());
    fs::write(packages.join("restored_aliases.py"), ALIASES).expect("a file");
    fs::write(packages.join("aliases.pth"), "import restored_aliases\n").expect("a file");

    fs::write(marker, "").expect("a file");
    Ok(binary)
}

/// Runs `conductr-cli` against a node, from the cluster's directory.
fn run_client(cluster: &Cluster, node: usize, arguments: &[&str]) -> CommandOutput {
    run(&mut client_command(cluster, node, arguments))
}

fn client_command(cluster: &Cluster, node: usize, arguments: &[&str]) -> Command {
    let client = client().expect("conductr-cli is installed");
    let mut command = Command::new(client);
    command
        .args(arguments)
        .current_dir(cluster.dir())
        // This variable would make every run recompile the modules.
        .env_remove("PYTHONDONTWRITEBYTECODE")
        .env("HOME", cluster.dir())
        .env("CONDUCTR_HOST", cluster[node].ip().to_string());
    command
}

/// Splits table output into rows of words.
fn rows(output: &CommandOutput) -> Vec<Vec<&str>> {
    let lines = output.ok().lines();
    lines.map(|line| line.split_whitespace().collect()).collect()
}

#[test]
fn conductr_cli_loads_runs_shows_stops_and_unloads_a_bundle() {
    if client().is_none() {
        return;
    }

    let cluster = Cluster::start(3);
    let web = Bundle::web(cluster.dir(), "hello");
    let cli = |node, words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        run_client(&cluster, node, &words)
    };

    assert!(cli(0, "version").ok().starts_with("1.2.25\n"));
    assert_eq!(cli(0, "info").ok(), "ID  NAME  TAG  #REP  #STR  #RUN  ROLES\n");
    let loaded = cli(0, "load hello.zip");
    assert!(loaded.ok().contains("is installed\nBundle loaded.\n"), "{loaded:?}");
    let digest = web.file_name();
    let id = &digest["hello-".len()..][..32];
    let short = &id[..7];
    let again = cli(1, "load -q hello.zip");
    assert_eq!(again.ok().trim(), id, "the same archive must have the same ID");

    let running = cli(1, "run hello --scale 2");
    assert!(running.ok().contains("expected scale 2 is met"), "{running:?}");
    let info = cli(2, "info");
    assert_eq!(rows(&info)[1], [short, "hello", "1.0.0", "3", "0", "2", "web"]);
    let one = cli(2, "info hello");
    for text in [
        "Error                  No",
        "Scale              2",
        "HTTP ACLS\n---------\nMETHOD  PATH     REWRITE  STATUS\n*       ^/hello           Running",
    ] {
        assert!(one.ok().contains(text), "{text:?} is not in {one:?}");
    }
    assert_eq!(rows(&cli(0, "service-names"))[1], ["hello", short, "hello", "Running"]);
    assert_eq!(rows(&cli(0, "acls http"))[1], ["*", "^/hello", short, "hello", "Running"]);
    assert_eq!(cli(0, "acls tcp").ok(), "TCP/PORT  BUNDLE ID  BUNDLE NAME  STATUS\n");

    let members = cli(1, "members");
    let members = rows(&members);
    assert_eq!(members.len(), 4);
    assert!(members[1..].iter().all(|row| row[2..] == ["replicator", "Up", "Yes"]));
    let agents = cli(1, "agents");
    assert_eq!(agents.ok().lines().count(), 4, "{agents:?}");
    assert!(agents.ok().contains("OBSERVED BY"));

    let logs = cli(2, "logs hello");
    assert_eq!(logs.ok().matches("listening on port").count(), 2, "{logs:?}");
    let last = cli(2, "logs hello -n 1 --utc");
    assert_eq!(last.ok().lines().count(), 2, "{last:?}");
    let events = cli(0, "events hello -n 100");
    assert!(events.ok().contains("conductr.state.bundleInfoAdded"), "{events:?}");
    cli(0, "events hello -n 101").failed(1, "Error: 400 Bad Request");

    let stopped = cli(0, "stop hello");
    assert!(stopped.ok().contains("expected scale 0 is met"), "{stopped:?}");
    let unloaded = cli(2, "unload -q hello");
    assert_eq!(unloaded.ok().trim(), id);
    assert_eq!(cli(1, "info -q").ok(), "");
}

#[test]
fn conductr_cli_logs_in_with_basic_auth_and_the_cluster_ca() {
    if client().is_none() {
        return;
    }

    let cluster = Cluster::with(1, &["conduct.control.anonymous=off"]);
    let ca = cluster[0].get("/v2/ca").expect("a response");
    fs::write(cluster.dir().join("ca.pem"), ca.body).expect("a file");
    let token = cluster[0].credentials().expect("the initial admin credentials");
    let token = token.split('@').next().expect("a token");
    let info = |password: &str| {
        let dir = cluster.dir().join(".conductr");
        fs::create_dir_all(&dir).expect("a directory");
        let text = format!(
            "conductr.auth {{\n  \"{}\" {{\n    enabled = true\n    username = admin\n    \
             password = \"{password}\"\n  }}\n}}\n",
            cluster[0].ip()
        );
        fs::write(dir.join("settings.conf"), text).expect("a file");
        let mut info = client_command(&cluster, 0, &["info"]);
        run(info.env("REQUESTS_CA_BUNDLE", cluster.dir().join("ca.pem")))
    };

    run_client(&cluster, 0, &["info"]).failed(1, "401 Unauthorized");
    assert!(info(token).ok().starts_with("ID  NAME"));
    info("guess").failed(1, "401 Unauthorized");
}

#[test]
fn conductr_cli_understands_error_responses() {
    if client().is_none() {
        return;
    }

    let cluster = Cluster::start(1);
    let _hello = Bundle::web(cluster.dir(), "hello");
    let overlay = cluster.dir().join("overlay");
    fs::create_dir(&overlay).expect("a directory");
    fs::write(overlay.join("bundle.conf"), "nr-of-cpus = 0.02\n").expect("a file");
    let mut bndl = Command::new(binary("bndl"));
    bndl.args(["-f", "configuration", "overlay", "-o", "overlay.zip"]).current_dir(cluster.dir());
    run(&mut bndl).ok();
    let cli = |words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        run_client(&cluster, 0, &words)
    };

    cli("run nothing").failed(1, "Error: 404 Not Found");
    let plain = cli("load -q hello.zip");
    let configured = cli("load -q hello.zip overlay.zip");
    let plain = plain.ok().trim();
    let configured = configured.ok().trim();
    assert_eq!(configured.split_once('-').map(|(half, _)| half), Some(plain));
    let ambiguous = cli("run hello");
    ambiguous.failed(1, "Error: 300 Multiple Choices");
    ambiguous.failed(1, &format!("{plain},{configured}"));
    let license = cli("load-license --offline");
    assert!(license.ok().contains("only supported by ConductR 2.1+"));
}

#[test]
fn conductr_cli_deploys_and_each_release_keeps_its_configuration() {
    if client().is_none() {
        return;
    }

    let cluster = Cluster::start(1);
    let cli = |words: &str| run_client(&cluster, 0, &words.split(' ').collect::<Vec<_>>());
    let conduct = |words: &str| {
        run(cluster[0].conduct(&words.split(' ').collect::<Vec<_>>()).current_dir(cluster.dir()))
    };
    // `conductr-cli` derives the bundle name from the file name.
    let [one, two] = ["1", "2"].map(|tag| {
        let bundle = Bundle::responder(cluster.dir(), "web", tag);
        fs::copy(bundle.archive(), cluster.dir().join(bundle.file_name())).expect("a file");
        bundle.file_name()
    });

    assert!(cli(&format!("deploy -y {one}")).ok().contains("Deployment batch id"));
    let blue = conduct(&format!("load -q {one} --env COLOUR=blue"));
    cluster.run(0, blue.ok().trim(), 2);
    cli(&format!("deploy -y {two} --env COLOUR=red")).failed(1, "ambiguous");
    cli(&format!("deploy -y {two} --target-tag 9")).failed(1, "404");
    cli(&format!("deploy -y {two} --target-tag 1")).ok();

    let bundles = cluster[0].json("/v2/bundles").expect("a list");
    let running = bundles
        .as_array()
        .into_iter()
        .flatten()
        .filter(|bundle| bundle["bundleScale"]["scale"] != 0);
    let mut running: Vec<_> = running
        .map(|bundle| {
            (
                bundle["attributes"]["tags"][0].as_str(),
                bundle["bundleScale"]["scale"].as_u64(),
                bundle["configurationDigest"].is_string(),
            )
        })
        .collect();
    running.sort_unstable();
    assert_eq!(running, [(Some("2"), Some(1), false), (Some("2"), Some(2), true)]);
}

#[test]
fn conductr_cli_restores_its_backups() {
    if client().is_none() {
        return;
    }

    let cluster = Cluster::start(1);
    let web = Bundle::web(cluster.dir(), "hello");
    let id = cluster.load(0, &web);
    cluster.run(0, &id, 1);
    let cli = |words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        run_client(&cluster, 0, &words)
    };

    cli("backup -o all.zip").ok();
    cli("stop hello").ok();
    cli("unload hello").ok();
    let restored = cli("restore all.zip");
    assert!(restored.ok().contains(&format!("Scaled {id} to : 1.")), "{restored:?}");
    cluster.wait_running(0, &id, 1);

    // `conduct` can restore these backups too.
    let file = cluster.dir().join("for-us.zip").display().to_string();
    cli(&format!("backup -o {file}")).ok();
    cli("stop hello").ok();
    cli("unload hello").ok();
    assert!(run(&mut cluster[0].conduct(&["restore", &file])).ok().contains("1 instance ready"));
}
