//! `conduct` with real nodes, in pipes, and on terminals.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Instant;

use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, all_programs, eventually, holds, kill, program, root, run, time_limit, within,
};
use serde_json::{Value, json};

#[test]
fn a_failed_start_shows_the_last_lines_of_the_log_and_a_hint() {
    let cluster = Cluster::start(1);
    let shop = Bundle::failing(cluster.folder(), "shop");
    let id = cluster.load(0, &shop);
    let ran = run(&mut cluster[0].conduct(&["run", "shop", "--wait-timeout", "40"]));
    ran.failed(1, "error: shop exited with ");
    ran.failed(1, "DATABASE_URL is not set");
    ran.failed(1, "Fix it with: conduct load FILE --env DATABASE_URL=…");
    let why = run(&mut cluster[0].conduct(&["why", &id]));
    assert!(why.ok().contains("0 of 1 ready"), "{why:?}");
}

#[test]
fn instances_without_a_node_start_when_one_joins_and_cluster_tests_leave_only_them() {
    let mut cluster = Cluster::start(1);
    let hello = Bundle::web(cluster.folder(), "hello");
    let id = cluster.load(0, &hello);
    let ran = run(&mut cluster[0].conduct(&["run", "hello", "--scale", "2"]));
    assert_eq!(ran.code, 4, "{ran:?}");
    let ip = cluster[0].ip();
    let reason = format!(
        "1 of 2 ready. No node has room for 1 more:\n  {ip}  already runs hello (max-per-node = 1)\n\
         They start when a node has room."
    );
    assert!(ran.stderr.contains(&reason), "{ran:?}");
    assert!(!ran.stderr.contains("error"), "{ran:?}");

    let second = cluster.add();
    cluster.start_node(second);
    cluster.wait_running(0, &id, 2);

    if have("nft", "nftables") && have("ip", "iproute2") {
        cluster.settle();
        test_cluster_beside(&cluster, &id);
    }
}

/// Runs `conduct cluster test` to a pass, to Ctrl-C and to a failure, beside the bundle `id`.
fn test_cluster_beside(cluster: &Cluster, id: &str) {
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
        steps.map(|it| it["result"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    };
    let test = || node.conduct(&["cluster", "test", "-o", "json"]);

    let passed = run(&mut test());
    assert_eq!(results(passed.ok()), ["passed"; 7].join(" "));
    let report: Value = serde_json::from_str(&passed.stdout).unwrap();
    assert_eq!(report["steps"][0]["detail"], "release 1 is ready on 2 nodes");
    assert_eq!(report["links"].as_array().unwrap().len(), 2);
    let reference = std::fs::read_to_string(root().join("docs/reference/json.md")).unwrap();
    let fields: BTreeSet<String> = documented(&reference, "cluster test").into_keys().collect();
    assert_eq!(names(&report), fields);
    assert_nothing_is_left(1);

    for (signal, code) in [("INT", 130), ("HUP", 129)] {
        let running = test().stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        within(time_limit(), "the test has made its project", || {
            let projects = node.json("/v2/projects")?;
            holds(projects != json!([]), projects)
        });
        kill(running.id(), signal);
        let interrupted = running.wait_with_output().unwrap();
        assert_eq!(interrupted.status.code(), Some(code), "{interrupted:?}");
        assert_nothing_is_left(1);
    }
    run(test().args(["--image", "./app.tar"])).failed(2, "expected the name of an image");

    // An instance of the test needs 16 MiB, and one node keeps at most 8 MiB.
    let free = eventually("the instances of the test have given their memory back", || {
        let agents = node.json("/v2/agents")?;
        let memory = |at: usize, kind: &str| agents[at][kind]["memory"].as_u64().unwrap();
        let taken = |at| memory(at, "resourceCapacity") - memory(at, "resourceAvailable");
        let own = node.bundle(id)?["attributes"]["memory"].as_u64().unwrap();
        holds(taken(0) == own && taken(1) == own, &agents)?;
        Ok(memory(0, "resourceAvailable").max(memory(1, "resourceAvailable")))
    });
    let size = format!("memory = {}", free - (8 << 20));
    let filler = cluster.load(0, &Bundle::ready(cluster.folder(), "filler", &size));
    cluster.run(0, &filler, 1);
    let full = node.instances(&filler).unwrap();
    let reason = format!("  {}: needs 16 MiB", cluster[cluster.number_of(&full[0])].ip());
    // On a busy machine, the time can be over before the cluster has looked for room.
    eventually("the test names the node without room", || {
        let failed = run(test().args(["--wait-timeout", "3"]));
        failed.failed(4, "error: the step start failed: it has not ended within 3 s");
        assert_eq!(results(&failed.stdout), format!("failed {}passed", "skipped ".repeat(5)));
        assert_nothing_is_left(2);
        holds(failed.stderr.contains(&reason), failed)
    });
}

#[test]
fn printed_ids_work_as_arguments_of_other_commands() {
    let cluster = Cluster::start(1);
    let _hello = Bundle::web(cluster.folder(), "hello");
    let conduct = cluster[0].conduct(&[]);
    let folder = program("conduct");
    let folder = folder.parent().expect("a folder").display().to_string();
    let mut shell = Command::new("sh");
    let line = format!(
        "PATH={folder}:$PATH; conduct load -q {}/hello.zip | xargs conduct run --scale 1 && \
         conduct info -q | xargs -n 1 conduct stop && cat {0}/hello.zip | conduct load -q - && \
         conduct info | true",
        cluster.folder().display()
    );
    shell.args(["-c", &line]);
    for (name, value) in conduct.get_envs() {
        if let Some(value) = value {
            shell.env(name, value);
        }
    }
    let ran = run(&mut shell);
    assert!(ran.ok().starts_with("1 of 1 ready\nStopped "), "{ran:?}");
    assert!(!ran.stderr.contains("error"), "{ran:?}");
}

#[test]
fn a_command_whose_node_dies_ends_with_an_error() {
    let mut cluster = Cluster::start(1);
    let mut following = cluster[0].conduct(&["events", "-f"]);
    let mut following =
        following.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
    // Earlier events are printed when the stream is open.
    let mut lines = BufReader::new(following.stdout.take().expect("it is piped"));
    let mut first = String::new();
    lines.read_line(&mut first).expect("text");
    assert!(!first.is_empty());
    cluster[0].kill();
    let started_at = Instant::now();
    let ended = following.wait_with_output().expect("it ends");
    assert!(!ended.status.success());
    let error = String::from_utf8_lossy(&ended.stderr);
    assert!(error.contains("the node does not answer"), "{error}");
    assert!(error.contains("error: "), "{error}");
    assert!(started_at.elapsed() < conduct_tests::TIMEOUT);
}

#[test]
fn followed_logs_continue_when_an_instance_moves_to_another_node() {
    let cluster = Cluster::start(2);
    let web = Bundle::web(cluster.folder(), "hello");
    let id = cluster.load(0, &web);
    let host = |bundle: &Value| {
        let host = bundle["bundleExecutions"][0]["host"].as_str();
        host.expect("an address").to_owned()
    };
    let before = host(&cluster.run(0, &id, 1));
    let mut following = cluster[0].conduct(&["logs", "hello", "-f"]);
    let mut following = following.stdout(Stdio::piped()).spawn().expect("it starts");
    let lines = BufReader::new(following.stdout.take().expect("it is piped")).lines();
    let mut lines = lines.map(|line| line.expect("text"));
    let mut next_of =
        |host: &str| lines.find(|line| line.contains(host) && line.contains("listening"));
    assert!(next_of(&before).is_some());

    let drained = run(&mut cluster[1].conduct(&["node", "drain", &before]));
    assert!(drained.ok().contains("is drained"), "{drained:?}");
    let after = host(&cluster.wait_running(1, &id, 1));
    eventually("the list of nodes shows where the instance is", || {
        let listed = run(&mut cluster[1].conduct(&["node", "ls"]));
        let has =
            |row: [&str; 4]| listed.ok().lines().any(|it| it.split_whitespace().take(4).eq(row));
        let is_shown = has([&before, "draining", "core+agent", "0"])
            && has([&after, "alive", "core+agent", "1"]);
        holds(is_shown, &listed)
    });
    assert_ne!(after, before);
    assert!(next_of(&after).is_some(), "the log of the new instance is missing");
    following.kill().expect("it runs");
    following.wait().expect("it ends");
    let given = run(&mut cluster[0].conduct(&["node", "undrain", &before]));
    assert_eq!(given.ok(), format!("{before} gets instances again.\n"));
    run(&mut cluster[0].conduct(&["node", "drain", "nobody"])).failed(3, "no node matches nobody");
}

/// The names of all commands in the help.
fn commands(help: &str) -> Vec<&str> {
    let (list, _) = help.split_once("Options:\n").unwrap();
    let rows = list.lines().filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
    rows.flat_map(|names| names.split(", ")).collect()
}

/// What a shell offers at the end of a line. `None` if the shell is missing.
fn completions(shell: &str, line: &str) -> Option<Vec<String>> {
    let script = match shell {
        "bash" => {
            r#"source <(conduct completions bash); COMP_LINE=$LINE COMP_POINT=${#LINE}
            _conduct conduct; printf '%s\n' "${COMPREPLY[@]}""#
        }
        // Its own functions for completion work only at a prompt.
        "zsh" => {
            r#"compdef() { : }; _files() { : }; _describe() { print -l -- ${${(P)2}%%:*} }
            source <(conduct completions zsh); words=("${(@s/ /)LINE}"); CURRENT=$#words; _conduct"#
        }
        _ => r#"conduct completions fish | source; complete -C "$LINE""#,
    };
    if shell != "bash" && !have(shell, shell) {
        return None;
    }
    let (home, empty) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let path = format!("{}:{}", all_programs().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new(shell);
    command.args(["-c", script]).env_clear().current_dir(&empty);
    let ran = run(command.env("HOME", home.path()).env("PATH", path).env("LINE", line));
    assert!(!ran.stderr.contains("error"), "{shell}: {line}: {ran:?}");
    Some(
        ran.ok().lines().filter_map(|it| it.split_whitespace().next()).map(str::to_owned).collect(),
    )
}

#[test]
fn shells_complete_commands_options_services_and_nodes() {
    let cluster = Cluster::start(1);
    cluster.load(0, &Bundle::ready(cluster.folder(), "shop", ""));
    let (ip, host) = (cluster[0].ip().to_string(), format!("--host {}", cluster[0].control()));
    let help = run(Command::new(program("conduct")).arg("--help"));
    let mut commands = commands(help.ok());
    commands.sort_unstable();
    // It accepts connections and never answers.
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
            (format!("top -v {host} "), &["shop"]),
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
    let conduct = |shell| run(Command::new(program("conduct")).args(["completions", shell]));
    assert!(conduct("powershell").ok().contains("undrain"));
    conduct("tcsh").failed(2, "tcsh");
}

#[test]
fn only_terminals_without_no_color_get_colours() {
    let cluster = Cluster::start(1);
    let app = Bundle::ready(cluster.folder(), "app", "");
    cluster.load(0, &app);
    let failing = ["run", "nothing"];
    let piped = run(&mut cluster[0].conduct(&failing));
    assert!(!piped.stderr.contains('\x1b'), "{piped:?}");
    for command in [&["info"][..], &["events"], &["members"], &["why", "app"]] {
        let ran = run(&mut cluster[0].conduct(command));
        assert!(!ran.ok().contains('\x1b'), "{command:?} {ran:?}");
    }
    if !have("script", "bsdutils") {
        return;
    }
    let on_a_terminal = |no_colour: &str| {
        let words = format!("{} run nothing", program("conduct").display());
        let mut script = Command::new("script");
        script.args(["-qec", &words, "/dev/null"]);
        script.env("CONDUCTR_HOST", cluster[0].ip().to_string());
        run(script.env("NO_COLOR", no_colour).env("TERM", "xterm")).stdout
    };
    let coloured = on_a_terminal("");
    assert!(coloured.contains("\x1b["), "{coloured:?}");
    let plain = on_a_terminal("1");
    assert!(plain.contains("no service matches nothing"), "{plain:?}");
    assert!(!plain.contains("\x1b["), "{plain:?}");
}

#[test]
fn a_command_ends_without_an_error_when_its_output_is_closed() {
    let cluster = Cluster::start(1);
    let app = Bundle::ready(cluster.folder(), "app", "");
    let id = cluster.load(0, &app);
    for arguments in
        [&["events", "-f"][..], &["events", "-f", "--output", "json"], &["cluster", "watch"]]
    {
        let mut conduct = cluster[0].conduct(arguments);
        conduct.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut conduct = conduct.spawn().unwrap();
        let mut lines = BufReader::new(conduct.stdout.take().unwrap());
        let mut line = String::new();
        lines.read_line(&mut line).unwrap();
        assert!(!line.is_empty(), "{arguments:?}");
        // As `head -1` does. The next line cannot be written.
        drop(lines);
        let mut scale = 0;
        let status = eventually("it ends", || {
            scale = 1 - scale;
            let path = format!("/v2/bundles/{id}?scale={scale}");
            conduct_tests::http::request(cluster[0].control(), "PUT", &path, &[], b"")?;
            let ended = conduct.try_wait().map_err(|it| it.to_string())?;
            ended.ok_or_else(|| "it goes on".to_owned())
        });
        let said = std::io::read_to_string(conduct.stderr.take().unwrap()).unwrap();
        assert_eq!((status.code(), said.as_str()), (Some(0), ""), "{arguments:?}");
    }
}

#[test]
fn ids_and_hints_that_commands_print_work_when_a_bundle_has_a_configuration() {
    let cluster = Cluster::start(1);
    let conduct = |words: &str| run(&mut cluster[0].conduct(&words.split(' ').collect::<Vec<_>>()));
    let load = |bundle: &Bundle, options: &str| {
        let ran = conduct(&format!("load {}{options}", bundle.archive().display()));
        ran.ok();
        let (_, id) = ran.stderr.split_once("conduct run ").unwrap();
        id.split_whitespace().next().unwrap().to_owned()
    };
    let follow_hint = |ran: conduct_tests::Ran, before: &str| {
        let (_, rest) = ran.stderr.split_once(before).unwrap_or_else(|| panic!("{ran:?}"));
        let ran = conduct(rest.lines().next().unwrap().trim_start_matches("conduct "));
        assert_ne!(ran.code, 3, "{ran:?}");
    };
    let app = Bundle::ready(cluster.folder(), "app", "");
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
        assert!(conduct(&format!("top {id}")).ok().contains("app"));
        conduct(&format!("service rate-limit set {id} --per-client 9/s")).ok();
        conduct(&format!("service rate-limit remove {id}")).ok();
        cluster[0].json(&format!("/v2/bundles/{id}/events")).unwrap();
        conduct(&format!("stop {id}")).ok();
    }
    let failing = Bundle::failing(cluster.folder(), "broken");
    let id = [load(&failing, " --env A=b"), load(&failing, "")];
    follow_hint(conduct(&format!("run {}", id[1])), "All output: ");
    ids.iter().for_each(|id| drop(conduct(&format!("unload {id}")).ok().to_owned()));
}

#[test]
fn watch_prints_the_list_after_each_change() {
    let cluster = Cluster::start(1);
    let mut watch = cluster[0].conduct(&["cluster", "watch", "--output", "json"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut lists = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next = || -> Value { serde_json::from_str(&lists.next().unwrap().unwrap()).unwrap() };
    assert_eq!(next(), json!([]));
    let app = Bundle::ready(cluster.folder(), "app", "");
    let id = cluster.load(0, &app);
    assert_eq!(next()[0]["id"], id.as_str());
    cluster.run(0, &id, 1);
    while next()[0]["ready"] != 1 {}
    watch.kill().unwrap();
    watch.wait().unwrap();
}

/// The names in the reference for the output of a command, including nested ones.
///
/// The value tells whether the name is optional.
fn documented(reference: &str, command: &str) -> BTreeMap<String, bool> {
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

fn names(value: &Value) -> BTreeSet<String> {
    let object = value.as_object().unwrap_or_else(|| panic!("not an object: {value}"));
    object.keys().cloned().collect()
}

#[test]
fn json_output_has_exactly_the_documented_names() {
    let path = root().join("docs/reference/json.md");
    let reference = std::fs::read_to_string(path).unwrap();
    let cluster = Cluster::start(1);
    let web = Bundle::web(cluster.folder(), "hello");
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
        (&["cluster", "audit", "verify"], "cluster audit verify"),
    ] {
        let mut all = arguments.to_vec();
        all.extend(["--output", "json"]);
        let found = eventually("the output is not empty", || {
            let ran = run(&mut cluster[0].conduct(&all));
            let value: Value = serde_json::from_str(ran.ok()).map_err(|it| it.to_string())?;
            match value {
                Value::Array(list) => list.first().cloned().ok_or_else(|| "nothing".to_owned()),
                object => Ok(object),
            }
        });
        let (names, documented) = (names(&found), documented(&reference, command));
        for name in &names {
            assert!(documented.contains_key(name), "{command}: {name} is not documented");
        }
        for (name, is_optional) in documented {
            assert!(is_optional || names.contains(&name), "{command}: no {name} in {found}");
        }
    }
}
