//! Tests the `conduct` CLI against real nodes, in pipelines and on terminals.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Instant;

use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, all_binaries, binary, eventually, holds, kill, root, run, test_timeout, within,
};
use serde_json::{Value, json};

#[test]
fn a_failed_start_shows_the_last_lines_of_the_log_and_a_hint() {
    let cluster = Cluster::start(1);
    let shop = Bundle::failing(cluster.dir(), "shop");
    let id = cluster.load(0, &shop);

    let output = run(&mut cluster[0].conduct(&["run", "shop", "--wait-timeout", "40"]));
    output.failed(1, "error: shop exited with ");
    output.failed(1, "DATABASE_URL is not set");
    output.failed(1, "Fix it with: conduct load FILE --env DATABASE_URL=…");
    let reason = run(&mut cluster[0].conduct(&["why", &id]));
    assert!(reason.ok().contains("0 of 1 ready"), "{reason:?}");
}

#[test]
fn pending_instances_start_when_a_node_joins_and_cluster_test_cleans_up() {
    let mut cluster = Cluster::start(1);
    let hello = Bundle::web(cluster.dir(), "hello");
    let id = cluster.load(0, &hello);

    let output = run(&mut cluster[0].conduct(&["run", "hello", "--scale", "2"]));
    assert_eq!(output.code, 4, "{output:?}");
    let ip = cluster[0].ip();
    let reason = format!(
        "1 of 2 ready. No node has capacity for 1 more:\n  {ip}  already runs hello (max-per-node = 1)\n\
         They will start when capacity is available."
    );
    assert!(output.stderr.contains(&reason), "{output:?}");
    assert!(!output.stderr.contains("error"), "{output:?}");

    let second = cluster.add();
    cluster.start_node(second);
    cluster.wait_running(0, &id, 2);

    if have("nft", "nftables") && have("ip", "iproute2") {
        cluster.settle();
        check_cluster_test(&cluster, &id);
    }
}

/// Runs `conduct cluster test` so that it passes, is interrupted and fails. Each run must clean up
/// and leave the bundle `id` undisturbed.
fn check_cluster_test(cluster: &Cluster, id: &str) {
    let node = &cluster[0];
    let before = node.instances(id).unwrap();
    let assert_nothing_is_left = |bundles: usize| {
        assert_eq!(node.json("/v2/projects").unwrap(), json!([]));
        assert_eq!(node.bundles().unwrap().len(), bundles);
        node.wait_instances(id, &before);
    };
    let results = |stdout: &str| {
        let report: Value = serde_json::from_str(stdout).expect(stdout);
        let steps = report["steps"].as_array().unwrap().iter();
        steps.map(|step| step["result"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    };
    let test = || node.conduct(&["cluster", "test", "-o", "json"]);

    let passed = run(&mut test());
    assert_eq!(results(passed.ok()), ["passed"; 7].join(" "));
    let report: Value = serde_json::from_str(&passed.stdout).unwrap();
    assert_eq!(report["steps"][0]["detail"], "release 1 is ready on 2 nodes");
    assert_eq!(report["links"].as_array().unwrap().len(), 2);
    let reference = std::fs::read_to_string(root().join("docs/reference/json.md")).unwrap();
    let fields: BTreeSet<String> =
        documented_fields(&reference, "cluster test").into_keys().collect();
    assert_eq!(field_names(&report), fields);
    assert_nothing_is_left(1);

    for (signal, code) in [("INT", 130), ("HUP", 129), ("QUIT", 131)] {
        let running = test().stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        within(test_timeout(), "the cluster test has created its project", || {
            let projects = node.json("/v2/projects")?;
            holds(projects != json!([]), projects)
        });
        kill(running.id(), signal);
        let interrupted = running.wait_with_output().unwrap();
        assert_eq!(interrupted.status.code(), Some(code), "{interrupted:?}");
        assert_nothing_is_left(1);
    }
    let drill = run(test().arg("--failover"));
    drill.failed(1, "DRBD");
    assert_eq!(results(&drill.stdout), format!("failed {}passed", "skipped ".repeat(4)));
    assert_eq!(node.json("/v2/volumes").unwrap(), json!([]));
    assert_nothing_is_left(1);
    run(test().args(["--failover", "--isolate-node"])).failed(2, "add --yes");

    run(test().args(["--image", "./app.tar"])).failed(2, "expected an image name");

    // A test instance needs 16 MiB, so fill one node until at most 8 MiB are free.
    let free = eventually("the test instances have released their memory", || {
        let agents = node.json("/v2/agents")?;
        let memory = |index: usize, kind: &str| agents[index][kind]["memory"].as_u64().unwrap();
        let reserved =
            |index| memory(index, "resourceCapacity") - memory(index, "resourceAvailable");
        let bundle_memory = node.bundle(id)?["attributes"]["memory"].as_u64().unwrap();
        holds(reserved(0) == bundle_memory && reserved(1) == bundle_memory, &agents)?;
        Ok(memory(0, "resourceAvailable").max(memory(1, "resourceAvailable")))
    });

    let size = format!("memory = {}", free - (8 << 20));
    let filler = cluster.load(0, &Bundle::ready(cluster.dir(), "filler", &size));
    cluster.run(0, &filler, 1);
    let full = node.instances(&filler).unwrap();
    let reason = format!("  {}: needs 16 MiB", cluster[cluster.number_of(&full[0])].ip());
    // On a busy machine, the timeout can expire before the scheduler has tried to place the
    // instance.
    eventually("the cluster test reports the node without capacity", || {
        let failed = run(test().args(["--wait-timeout", "3"]));
        failed.failed(4, "error: step start failed: timed out after 3 s");
        assert_eq!(results(&failed.stdout), format!("failed {}passed", "skipped ".repeat(5)));
        assert_nothing_is_left(2);
        holds(failed.stderr.contains(&reason), failed)
    });
}

#[test]
fn printed_ids_work_as_arguments_of_other_commands() {
    let cluster = Cluster::start(1);
    let _hello = Bundle::web(cluster.dir(), "hello");
    let conduct = cluster[0].conduct(&[]);
    let dir = binary("conduct");
    let directory = dir.parent().expect("a directory").display().to_string();

    let mut shell = Command::new("sh");
    let line = format!(
        "PATH={directory}:$PATH; conduct load -q {}/hello.zip | xargs conduct run --scale 1 && \
         conduct info -q | xargs -n 1 conduct stop && cat {0}/hello.zip | conduct load -q - && \
         conduct info | true",
        cluster.dir().display()
    );
    shell.args(["-c", &line]);
    for (name, value) in conduct.get_envs() {
        if let Some(value) = value {
            shell.env(name, value);
        }
    }

    let output = run(&mut shell);
    assert!(output.ok().starts_with("1 of 1 ready\nStopped "), "{output:?}");
    assert!(!output.stderr.contains("error"), "{output:?}");
}

#[test]
fn command_fails_when_its_node_dies() {
    let mut cluster = Cluster::start(1);
    let mut following = cluster[0].conduct(&["events", "-f"]);
    let mut following =
        following.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("conduct starts");
    // Past events are printed once the stream is open.
    let mut lines = BufReader::new(following.stdout.take().expect("stdout is piped"));
    let mut first = String::new();
    lines.read_line(&mut first).expect("text");
    assert!(!first.is_empty());

    cluster[0].kill();
    let started_at = Instant::now();
    let output = following.wait_with_output().expect("conduct exits");

    assert!(!output.status.success());
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("the node is not responding"), "{error}");
    assert!(error.contains("error: "), "{error}");
    assert!(started_at.elapsed() < conduct_tests::TIMEOUT);
}

#[test]
fn followed_logs_continue_when_an_instance_moves_to_another_node() {
    let cluster = Cluster::start(2);
    let web = Bundle::web(cluster.dir(), "hello");
    let id = cluster.load(0, &web);
    let host = |bundle: &Value| {
        let host = bundle["bundleExecutions"][0]["host"].as_str();
        host.expect("an address").to_owned()
    };
    let before = host(&cluster.run(0, &id, 1));

    let mut following = cluster[0].conduct(&["logs", "hello", "-f"]);
    let mut following = following.stdout(Stdio::piped()).spawn().expect("conduct starts");
    let lines = BufReader::new(following.stdout.take().expect("stdout is piped")).lines();
    let mut lines = lines.map(|line| line.expect("text"));
    let mut next_line_from =
        |host: &str| lines.find(|line| line.contains(host) && line.contains("listening"));
    assert!(next_line_from(&before).is_some());

    let drained = run(&mut cluster[1].conduct(&["node", "drain", &before]));
    assert!(drained.ok().contains("is drained"), "{drained:?}");
    let after = host(&cluster.wait_running(1, &id, 1));
    eventually("the list of nodes shows where the instance is", || {
        let listed = run(&mut cluster[1].conduct(&["node", "ls"]));
        let has = |row: [&str; 4]| {
            listed.ok().lines().any(|line| line.split_whitespace().take(4).eq(row))
        };
        let is_shown = has([&before, "draining", "core+agent", "0"])
            && has([&after, "alive", "core+agent", "1"]);
        holds(is_shown, &listed)
    });
    assert_ne!(after, before);
    assert!(next_line_from(&after).is_some(), "the log of the new instance is missing");
    following.kill().expect("conduct is running");
    following.wait().expect("conduct exits");

    let undrained = run(&mut cluster[0].conduct(&["node", "undrain", &before]));
    assert_eq!(undrained.ok(), format!("{before} accepts instances again.\n"));
    run(&mut cluster[0].conduct(&["node", "drain", "nobody"])).failed(3, "no node matches nobody");
}

/// Extracts all command names from the `--help` output.
fn commands(help: &str) -> Vec<&str> {
    let (list, _) = help.split_once("Options:\n").unwrap();
    let rows = list.lines().filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
    rows.flat_map(|names| names.split(", ")).collect()
}

/// Returns the completions that `shell` offers for `line`, or `None` if the shell is not installed.
fn completions(shell: &str, line: &str) -> Option<Vec<String>> {
    let script = match shell {
        "bash" => {
            r#"source <(conduct completions bash); COMP_LINE=$LINE COMP_POINT=${#LINE}
            _conduct conduct; printf '%s\n' "${COMPREPLY[@]}""#
        }
        // Stub out zsh's completion functions, which only work at an interactive prompt.
        "zsh" => {
            r#"compdef() { : }; _files() { : }; _describe() { print -l -- ${${(P)2}%%:*} }
            source <(conduct completions zsh); words=("${(@s/ /)LINE}"); CURRENT=$#words; _conduct"#
        }
        _ => r#"conduct completions fish | source; complete -C "$LINE""#,
    };
    if shell != "bash" && !have(shell, shell) {
        return None;
    }

    let home = tempfile::tempdir().unwrap();
    let empty = tempfile::tempdir().unwrap();
    let path = format!("{}:{}", all_binaries().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new(shell);
    command.args(["-c", script]).env_clear().current_dir(&empty);
    let output = run(command.env("HOME", home.path()).env("PATH", path).env("LINE", line));
    assert!(!output.stderr.contains("error"), "{shell}: {line}: {output:?}");
    Some(
        output
            .ok()
            .lines()
            .filter_map(|line| line.split_whitespace().next())
            .map(str::to_owned)
            .collect(),
    )
}

#[test]
fn shells_complete_commands_options_services_and_nodes() {
    let cluster = Cluster::start(1);
    cluster.load(0, &Bundle::ready(cluster.dir(), "shop", ""));
    let ip = cluster[0].ip().to_string();
    let host = format!("--host {}", cluster[0].control());
    let help = run(Command::new(binary("conduct")).arg("--help"));
    let mut commands = commands(help.ok());
    commands.sort_unstable();
    commands.dedup();

    // A server that accepts connections but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for shell in ["bash", "zsh", "fish"] {
        for (line, expected) in [
            (String::new(), commands.as_slice()),
            ("node un".to_owned(), &["undrain"]),
            ("node drain --mo".to_owned(), &["--move-volumes"]),
            ("status -o j".to_owned(), &["json"]),
            (format!("{host} node drain "), &[ip.as_str()]),
            (format!("volume move shop/data {host} --to "), &[ip.as_str()]),
            (format!("logs {host} -n 5 sh"), &["shop"]),
            (format!("stats --no-stream -v {host} "), &["shop"]),
            (format!("load {host} sh"), &[]),
            (format!("logs --host {} ", silent.local_addr().unwrap()), &[]),
        ] {
            eventually(&format!("{shell} completes conduct {line}"), || {
                let Some(mut found) = completions(shell, &format!("conduct {line}")) else {
                    return Ok(());
                };
                found.sort_unstable();
                holds(found == expected, found)
            });
        }
    }

    let conduct = |shell| run(Command::new(binary("conduct")).args(["completions", shell]));
    conduct("tcsh").failed(2, "tcsh");
}

#[test]
fn output_is_colored_only_on_terminals_without_no_color() {
    let cluster = Cluster::start(1);
    let app = Bundle::ready(cluster.dir(), "app", "");
    cluster.load(0, &app);

    let failing = ["run", "nothing"];
    let piped = run(&mut cluster[0].conduct(&failing));
    assert!(!piped.stderr.contains('\x1b'), "{piped:?}");
    for command in [&["info"][..], &["events"], &["members"], &["why", "app"]] {
        let output = run(&mut cluster[0].conduct(command));
        assert!(!output.ok().contains('\x1b'), "{command:?} {output:?}");
    }

    if !have("script", "bsdutils") {
        return;
    }
    let on_a_terminal = |no_color: &str| {
        let words = format!("{} run nothing", binary("conduct").display());
        let mut script = Command::new("script");
        script.args(["-qec", &words, "/dev/null"]);
        script.env("CONDUCTR_HOST", cluster[0].ip().to_string());
        run(script.env("NO_COLOR", no_color).env("TERM", "xterm")).stdout
    };

    let colored = on_a_terminal("");
    assert!(colored.contains("\x1b["), "{colored:?}");
    let plain = on_a_terminal("1");
    assert!(plain.contains("no service matches nothing"), "{plain:?}");
    assert!(!plain.contains("\x1b["), "{plain:?}");
}

#[test]
fn command_exits_cleanly_when_stdout_is_closed() {
    let cluster = Cluster::start(1);
    let app = Bundle::ready(cluster.dir(), "app", "");
    let id = cluster.load(0, &app);
    for arguments in [&["events", "-f"][..], &["events", "-f", "--output", "json"]] {
        let mut conduct = cluster[0].conduct(arguments);
        conduct.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut conduct = conduct.spawn().unwrap();
        let mut lines = BufReader::new(conduct.stdout.take().unwrap());
        let mut line = String::new();
        lines.read_line(&mut line).unwrap();
        assert!(!line.is_empty(), "{arguments:?}");

        // Close the pipe like `head -1` does, so that the next write fails.
        drop(lines);
        let mut scale = 0;
        let status = eventually("conduct exits", || {
            scale = 1 - scale;
            let path = format!("/v2/bundles/{id}?scale={scale}");
            conduct_tests::http::request(cluster[0].control(), "PUT", &path, &[], b"")?;
            let exit_status = conduct.try_wait().map_err(|error| error.to_string())?;
            exit_status.ok_or_else(|| "still running".to_owned())
        });

        let stderr = std::io::read_to_string(conduct.stderr.take().unwrap()).unwrap();
        assert_eq!((status.code(), stderr.as_str()), (Some(0), ""), "{arguments:?}");
    }
}

#[test]
fn printed_ids_and_hints_work_for_bundles_with_a_configuration() {
    let cluster = Cluster::start(1);
    let conduct = |words: &str| run(&mut cluster[0].conduct(&words.split(' ').collect::<Vec<_>>()));
    let load = |bundle: &Bundle, options: &str| {
        let output = conduct(&format!("load {}{options}", bundle.archive().display()));
        output.ok();
        let (_, id) = output.stderr.split_once("conduct run ").unwrap();
        id.split_whitespace().next().unwrap().to_owned()
    };
    let follow_hint = |output: conduct_tests::CommandOutput, before: &str| {
        let (_, rest) = output.stderr.split_once(before).unwrap_or_else(|| panic!("{output:?}"));
        let followed = conduct(rest.lines().next().unwrap().trim_start_matches("conduct "));
        assert_ne!(followed.code, 3, "{followed:?}");
    };

    let app = Bundle::ready(cluster.dir(), "app", "");
    let ids = [load(&app, ""), load(&app, " --env A=b")];
    assert!(ids[1].starts_with(&format!("{}-", ids[0])), "{ids:?}");
    for id in &ids {
        follow_hint(conduct(&format!("exec {id} true")), "See why: ");
        follow_hint(conduct(&format!("run {id} --scale 2")), "Details: ");
        for command in
            ["run", "info", "why", "logs", "events", "restart", "history", "rollout show"]
        {
            conduct(&format!("{command} {id}")).ok();
        }
        assert!(conduct(&format!("stats --no-stream {id}")).ok().contains("app"));
        cluster[0].json(&format!("/v2/bundles/{id}/events")).unwrap();
        conduct(&format!("stop {id}")).ok();
    }

    let failing = Bundle::failing(cluster.dir(), "broken");
    let id = [load(&failing, " --env A=b"), load(&failing, "")];
    follow_hint(conduct(&format!("run {}", id[1])), "Full logs: ");
    ids.iter().for_each(|id| drop(conduct(&format!("unload {id}")).ok().to_owned()));
}

/// Returns the JSON output fields, including nested ones, that the reference documentation lists
/// for `command`. Each name maps to whether the field is optional.
fn documented_fields(reference: &str, command: &str) -> BTreeMap<String, bool> {
    let heading = format!("## `conduct {command} --output json`");
    let (_, section) = reference
        .split_once(&heading)
        .unwrap_or_else(|| panic!("the reference does not describe conduct {command}"));
    let rows = section
        .lines()
        .skip(1)
        .skip_while(|line| !line.starts_with('|'))
        .take_while(|line| line.starts_with('|'));

    let mut documented = BTreeMap::new();
    for row in rows.skip(2) {
        let is_optional = row.contains("\\|null");
        for name in row.split('|').nth(1).into_iter().flat_map(|cell| cell.split(',')) {
            documented.insert(name.trim().trim_matches('`').to_owned(), is_optional);
        }
    }
    documented
}

fn field_names(value: &Value) -> BTreeSet<String> {
    let object = value.as_object().unwrap_or_else(|| panic!("not an object: {value}"));
    object.keys().cloned().collect()
}

#[test]
fn json_output_has_exactly_the_documented_fields() {
    let path = root().join("docs/reference/json.md");
    let reference = std::fs::read_to_string(path).unwrap();
    let cluster = Cluster::start(1);
    let web = Bundle::web(cluster.dir(), "hello");
    let archive = web.archive().to_str().unwrap();

    for (arguments, command) in [
        (&["version"][..], "version"),
        (&["load", archive], "load"),
        (&["run", "hello"], "run"),
        (&["info"], "info"),
        (&["info", "hello"], "info"),
        (&["why", "hello"], "why"),
        (&["status"], "status"),
        (&["members"], "members"),
        (&["agents"], "agents"),
        (&["events", "hello"], "events"),
        (&["logs", "hello"], "logs"),
        (&["service-names"], "service-names"),
        (&["acls", "http"], "acls http"),
        (&["stop", "hello"], "run"),
        (&["unload", "hello"], "unload"),
        (&["token", "create", "anna", "--role", "view"], "token create"),
        (&["token", "list"], "token list"),
        (&["node", "list"], "node list"),
    ] {
        let mut all = arguments.to_vec();
        all.extend(["--output", "json"]);
        let found = eventually("the output is not empty", || {
            let output = run(&mut cluster[0].conduct(&all));
            let value: Value =
                serde_json::from_str(output.ok()).map_err(|error| error.to_string())?;
            match value {
                Value::Array(list) => list.first().cloned().ok_or_else(|| "nothing".to_owned()),
                object => Ok(object),
            }
        });

        let names = field_names(&found);
        let documented = documented_fields(&reference, command);
        for name in &names {
            assert!(documented.contains_key(name), "{command}: {name} is not documented");
        }
        for (name, is_optional) in documented {
            assert!(is_optional || names.contains(&name), "{command}: no {name} in {found}");
        }
    }
}
