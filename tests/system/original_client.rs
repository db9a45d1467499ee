//! The original client, `conductr-cli` 1.2.25, works with our nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use conduct_tests::{Bundle, Cluster, Ran, program, run};

/// The client, and the last releases of its libraries that work with it.
const PACKAGES: [&str; 6] =
    ["conductr-cli==1.2.25", "arrow<1", "urllib3<2", "semver<3", "requests<2.32", "pyparsing<3"];

/// A library of the client uses names that Python 3.10 has removed from `collections`.
const ALIASES: &str = "import collections
import collections.abc

for name in collections.abc.__all__:
    if not hasattr(collections, name):
        setattr(collections, name, getattr(collections.abc, name))
";

/// Installs the client once for all test runs. `None` if the package index cannot be reached.
fn client() -> Option<&'static Path> {
    static CLIENT: OnceLock<Option<PathBuf>> = OnceLock::new();
    let client = CLIENT.get_or_init(|| {
        let installed = install();
        if let Err(why) = &installed {
            conduct_tests::tools::skip(format!(
                "the original client could not be installed: {why}"
            ));
        }
        installed.ok()
    });
    client.as_deref()
}

fn install() -> Result<PathBuf, String> {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("conductr-cli-1.2.25");
    let program = folder.join("bin/conduct");
    let _only_one = conduct_tests::lock("conductr-cli");
    // Written last, so that an interrupted installation is repeated.
    let is_complete = folder.join("complete");
    if is_complete.exists() {
        return Ok(program);
    }
    // The rest of an interrupted installation.
    let _ = fs::remove_dir_all(&folder);
    let done = |command: &mut Command| match run(command) {
        Ran { code: 0, stdout, .. } => Ok(stdout),
        ran => Err(ran.stderr),
    };
    done(Command::new("python3").args(["-m", "venv"]).arg(&folder))?;
    let mut pip = Command::new(folder.join("bin/pip"));
    // The client imports few of the modules, and Python compiles these at its first run.
    pip.args(["install", "--quiet", "--disable-pip-version-check", "--no-compile"]);
    done(pip.args(PACKAGES))?;
    let sentence = "import sysconfig; print(sysconfig.get_path('purelib'))";
    let mut python = Command::new(folder.join("bin/python"));
    let packages = done(python.args(["-c", sentence]))?;
    let packages = Path::new(packages.trim());
    fs::write(packages.join("restored_aliases.py"), ALIASES).expect("a file");
    fs::write(packages.join("aliases.pth"), "import restored_aliases\n").expect("a file");
    fs::write(is_complete, "").expect("a file");
    Ok(program)
}

/// Runs the client with a node, in the folder of the cluster.
fn original(cluster: &Cluster, node: usize, arguments: &[&str]) -> Ran {
    run(&mut original_command(cluster, node, arguments))
}

fn original_command(cluster: &Cluster, node: usize, arguments: &[&str]) -> Command {
    let client = client().expect("it was installed");
    let mut command = Command::new(client);
    command
        .args(arguments)
        .current_dir(cluster.folder())
        // With it, each run would compile the modules again.
        .env_remove("PYTHONDONTWRITEBYTECODE")
        .env("HOME", cluster.folder())
        .env("CONDUCTR_HOST", cluster[node].ip().to_string());
    command
}

/// The words of each row of a table.
fn rows(ran: &Ran) -> Vec<Vec<&str>> {
    let lines = ran.ok().lines();
    lines.map(|line| line.split_whitespace().collect()).collect()
}

#[test]
fn it_loads_runs_shows_stops_and_unloads_a_bundle() {
    if client().is_none() {
        return;
    }
    let cluster = Cluster::start(3);
    let web = Bundle::web(cluster.folder(), "hello");
    let ask = |node, words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        original(&cluster, node, &words)
    };
    assert!(ask(0, "version").ok().starts_with("1.2.25\n"));
    assert_eq!(ask(0, "info").ok(), "ID  NAME  TAG  #REP  #STR  #RUN  ROLES\n");
    let loaded = ask(0, "load hello.zip");
    assert!(loaded.ok().contains("is installed\nBundle loaded.\n"), "{loaded:?}");
    let digest = web.file_name();
    let id = &digest["hello-".len()..][..32];
    let short = &id[..7];
    let again = ask(1, "load -q hello.zip");
    assert_eq!(again.ok().trim(), id, "the same archive must have the same id");

    let running = ask(1, "run hello --scale 2");
    assert!(running.ok().contains("expected scale 2 is met"), "{running:?}");
    let info = ask(2, "info");
    assert_eq!(rows(&info)[1], [short, "hello", "1.0.0", "3", "0", "2", "web"]);
    let one = ask(2, "info hello");
    for text in [
        "Error                  No",
        "Scale              2",
        "HTTP ACLS\n---------\nMETHOD  PATH     REWRITE  STATUS\n*       ^/hello           Running",
    ] {
        assert!(one.ok().contains(text), "{text:?} is not in {one:?}");
    }
    assert_eq!(rows(&ask(0, "service-names"))[1], ["hello", short, "hello", "Running"]);
    assert_eq!(rows(&ask(0, "acls http"))[1], ["*", "^/hello", short, "hello", "Running"]);
    assert_eq!(ask(0, "acls tcp").ok(), "TCP/PORT  BUNDLE ID  BUNDLE NAME  STATUS\n");

    let members = ask(1, "members");
    let members = rows(&members);
    assert_eq!(members.len(), 4);
    assert!(members[1..].iter().all(|row| row[2..] == ["replicator", "Up", "Yes"]));
    let agents = ask(1, "agents");
    assert_eq!(agents.ok().lines().count(), 4, "{agents:?}");
    assert!(agents.ok().contains("OBSERVED BY"));

    let logs = ask(2, "logs hello");
    assert_eq!(logs.ok().matches("listening on port").count(), 2, "{logs:?}");
    let last = ask(2, "logs hello -n 1 --utc");
    assert_eq!(last.ok().lines().count(), 2, "{last:?}");
    let events = ask(0, "events hello -n 100");
    assert!(events.ok().contains("conductr.state.bundleInfoAdded"), "{events:?}");
    ask(0, "events hello -n 101").failed(1, "Error: 400 Bad Request");

    let stopped = ask(0, "stop hello");
    assert!(stopped.ok().contains("expected scale 0 is met"), "{stopped:?}");
    let unloaded = ask(2, "unload -q hello");
    assert_eq!(unloaded.ok().trim(), id);
    assert_eq!(ask(1, "info -q").ok(), "");
}

#[test]
fn it_logs_in_with_basic_authentication_and_the_authority_of_the_cluster() {
    if client().is_none() {
        return;
    }
    let cluster = Cluster::with(1, &["conduct.control.anonymous=off"]);
    let authority = cluster[0].get("/v2/authority").expect("a response");
    fs::write(cluster.folder().join("ca.pem"), authority.body).expect("a file");
    let token = cluster[0].login().expect("it is the first administrator's");
    let token = token.split('@').next().expect("a token");
    let info = |password: &str| {
        let folder = cluster.folder().join(".conductr");
        fs::create_dir_all(&folder).expect("a folder");
        let text = format!(
            "conductr.auth {{\n  \"{}\" {{\n    enabled = true\n    username = admin\n    \
             password = \"{password}\"\n  }}\n}}\n",
            cluster[0].ip()
        );
        fs::write(folder.join("settings.conf"), text).expect("a file");
        let mut info = original_command(&cluster, 0, &["info"]);
        run(info.env("REQUESTS_CA_BUNDLE", cluster.folder().join("ca.pem")))
    };
    original(&cluster, 0, &["info"]).failed(1, "401 Unauthorized");
    assert!(info(token).ok().starts_with("ID  NAME"));
    info("guess").failed(1, "401 Unauthorized");
}

#[test]
fn it_understands_errors() {
    if client().is_none() {
        return;
    }
    let cluster = Cluster::start(1);
    let _hello = Bundle::web(cluster.folder(), "hello");
    let overlay = cluster.folder().join("overlay");
    fs::create_dir(&overlay).expect("a folder");
    fs::write(overlay.join("bundle.conf"), "nr-of-cpus = 0.02\n").expect("a file");
    let mut bndl = Command::new(program("bndl"));
    bndl.args(["-f", "configuration", "overlay", "-o", "overlay.zip"])
        .current_dir(cluster.folder());
    run(&mut bndl).ok();
    let ask = |words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        original(&cluster, 0, &words)
    };
    ask("run nothing").failed(1, "Error: 404 Not Found");
    let plain = ask("load -q hello.zip");
    let configured = ask("load -q hello.zip overlay.zip");
    let (plain, configured) = (plain.ok().trim(), configured.ok().trim());
    assert_eq!(configured.split_once('-').map(|(half, _)| half), Some(plain));
    let ambiguous = ask("run hello");
    ambiguous.failed(1, "Error: 300 Multiple Choices");
    ambiguous.failed(1, &format!("{plain},{configured}"));
    let license = ask("load-license --offline");
    assert!(license.ok().contains("only supported by ConductR 2.1+"));
}

#[test]
fn it_deploys_and_each_release_keeps_its_configuration() {
    if client().is_none() {
        return;
    }
    let cluster = Cluster::start(1);
    let ask = |words: &str| original(&cluster, 0, &words.split(' ').collect::<Vec<_>>());
    let own = |words: &str| {
        run(cluster[0].conduct(&words.split(' ').collect::<Vec<_>>()).current_dir(cluster.folder()))
    };
    // The client takes the name of the bundle from that of the file.
    let [one, two] = ["1", "2"].map(|tag| {
        let bundle = Bundle::answerer(cluster.folder(), "web", tag);
        fs::copy(bundle.archive(), cluster.folder().join(bundle.file_name())).expect("a file");
        bundle.file_name()
    });
    assert!(ask(&format!("deploy -y {one}")).ok().contains("Deployment batch id"));
    let blue = own(&format!("load -q {one} --env COLOUR=blue"));
    cluster.run(0, blue.ok().trim(), 2);
    ask(&format!("deploy -y {two} --env COLOUR=red")).failed(1, "ambiguous");
    ask(&format!("deploy -y {two} --target-tag 9")).failed(1, "404");
    ask(&format!("deploy -y {two} --target-tag 1")).ok();
    let bundles = cluster[0].json("/v2/bundles").expect("a list");
    let running =
        bundles.as_array().into_iter().flatten().filter(|it| it["bundleScale"]["scale"] != 0);
    let mut running: Vec<_> = running
        .map(|it| {
            (
                it["attributes"]["tags"][0].as_str(),
                it["bundleScale"]["scale"].as_u64(),
                it["configurationDigest"].is_string(),
            )
        })
        .collect();
    running.sort_unstable();
    assert_eq!(running, [(Some("2"), Some(1), false), (Some("2"), Some(2), true)]);
}

#[test]
fn it_restores_its_backups() {
    if client().is_none() {
        return;
    }
    let cluster = Cluster::start(1);
    let web = Bundle::web(cluster.folder(), "hello");
    let id = cluster.load(0, &web);
    cluster.run(0, &id, 1);
    let ask = |words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        original(&cluster, 0, &words)
    };
    ask("backup -o all.zip").ok();
    ask("stop hello").ok();
    ask("unload hello").ok();
    let restored = ask("restore all.zip");
    assert!(restored.ok().contains(&format!("Scaled {id} to : 1.")), "{restored:?}");
    cluster.wait_running(0, &id, 1);

    // Our client restores them too.
    let file = cluster.folder().join("for-us.zip").display().to_string();
    ask(&format!("backup -o {file}")).ok();
    ask("stop hello").ok();
    ask("unload hello").ok();
    assert!(run(&mut cluster[0].conduct(&["restore", &file])).ok().contains("1 instance ready"));
}
