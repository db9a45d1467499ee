//! Logging in from a shell, and how fast tokens are revoked and rejected in real time.

use std::process::Command;
use std::time::{Duration, Instant};

use conduct_tests::client::{WITH_LOGIN, ask, create_token};
use conduct_tests::http::{Connection, Events};
use conduct_tests::{Cluster, Node, Ran, eventually, holds, program, run, time_limit, within};

/// All nodes refuse a revoked token within this time.
const REVOCATION_MAX: Duration = Duration::from_secs(5);

#[test]
fn a_token_works_at_once_on_all_nodes_until_it_is_revoked_or_expires() {
    let cluster = Cluster::with(3, WITH_LOGIN);
    let token = create_token(&cluster[0], "ci", "view", "");
    let status = |node: &Node, token: &str| ask(node, "GET", "/v2/members", Some(token)).status;
    for node in cluster.nodes() {
        assert_eq!(status(node, &token), 200, "{}", node.ip());
    }
    let headers = [("Authorization", token.as_str())];
    let mut events = Events::open(cluster[2].control(), "/v2/events/stream", &headers).unwrap();

    assert_eq!(cluster[1].delete("/v2/tokens/ci").status, 200);
    let revoked_at = Instant::now();
    for node in cluster.nodes() {
        within(time_limit(), "the token is refused", || {
            let status = status(node, &token);
            holds(status == 401, status)
        });
    }
    while events.next_of_any_kind().is_ok() {
        assert!(revoked_at.elapsed() < REVOCATION_MAX, "the event stream goes on");
    }
    assert!(revoked_at.elapsed() < REVOCATION_MAX, "after {:?}", revoked_at.elapsed());
    assert_eq!(cluster[0].delete("/v2/tokens/ci").status, 404);

    let short = create_token(&cluster[0], "short", "view", ", \"lifeSeconds\": 1");
    eventually("the token has expired", || {
        let status = status(&cluster[1], &short);
        holds(status == 401, status)
    });
}

#[test]
fn wrong_tokens_slow_down_their_address_and_no_other() {
    let cluster = Cluster::with(1, WITH_LOGIN);
    let control = cluster[0].control();
    let begun = Instant::now();
    let guess = |_| {
        let mut connection = Connection::open(control).unwrap();
        connection.request("GET", "/v2/members", &[("Authorization", "Bearer a.0")], b"").unwrap();
        connection
    };
    let guesses: Vec<Connection> = (0..40).map(guess).collect();
    let mut other = Command::new("curl");
    other.args(["-s", "--interface", "127.9.9.1", "-u", "a:a.0"]);
    assert!(run(other.arg(format!("http://{control}/v2/members"))).ok().contains("not valid"));
    cluster[0].json("/v2/members").unwrap();
    let others_took = begun.elapsed();
    guesses.into_iter().for_each(|mut it| assert_eq!(it.head().unwrap().status, 401));
    let (took, slowed) = (begun.elapsed(), Duration::from_secs(4));
    assert!(others_took < slowed && slowed <= took, "{others_took:?}, {took:?}");
}

#[test]
fn wrong_tokens_are_refused_after_the_same_time_whatever_is_wrong() {
    let cluster = Cluster::with(1, WITH_LOGIN);
    let token = create_token(&cluster[0], "anna", "view", "");
    let (right, _) = token.split_at(token.len() - 1);
    let time = |wrong: &str| {
        let begun = Instant::now();
        let head = ask(&cluster[0], "GET", "/v2/members", Some(wrong));
        assert_eq!((head.status, head.header("conduct-error")), (401, Some("token")), "{wrong}");
        begun.elapsed()
    };
    let wrong = [&format!("{right}x"), "Bearer nobody.0", "Bearer ", "Nonsense", "Basic eA=="];
    let mut fastest = [Duration::MAX; 5];
    // A busy machine only adds time.
    eventually("the fastest refusal of each kind takes 400 to 405 ms", || {
        fastest = std::array::from_fn(|at| fastest[at].min(time(wrong[at])));
        holds(fastest.iter().all(|it| (400..405).contains(&it.as_millis())), fastest)
    });
    assert_eq!(ask(&cluster[0], "GET", "/v2/members", Some(&token)).status, 200);
}

/// Runs a line of the shell as a person without any settings.
fn shell(node: &Node, line: &str) -> Ran {
    let programs = program("conduct");
    let path = std::env::var("PATH").unwrap_or_default();
    let home = node.folder().with_extension("person");
    std::fs::create_dir_all(&home).unwrap();
    let mut shell = Command::new("sh");
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("CONDUCT") {
            shell.env_remove(name);
        }
    }
    shell
        .args(["-c", line])
        .current_dir(&home)
        .env("PATH", format!("{}:{path}", programs.parent().unwrap().display()))
        .env("HOME", &home);
    run(&mut shell)
}

#[test]
fn a_person_logs_in_to_any_node_with_one_line_and_no_certificate() {
    let cluster = Cluster::with(2, WITH_LOGIN);
    let (login, ip) = (cluster[0].login().unwrap(), cluster[0].ip());
    let sh = |line: &str| shell(&cluster[0], line);
    let logged_in = sh(&format!("echo '{login}' | conduct login"));
    assert_eq!(logged_in.ok(), format!("Logged in to {ip} as admin with the role admin.\n"));
    assert!(sh("conduct members -o table").ok().contains("alive"));

    // Another cluster has another authority, so it never gets the token.
    let other = Cluster::with(1, WITH_LOGIN);
    let wrong = sh(&format!("echo '{login}' | conduct login {}", other[0].ip()));
    wrong.failed(6, "certificate");

    sh("conduct token create anna --role view > anna").ok();
    let second = cluster[1].ip();
    let anna = sh(&format!("conduct login {second} --name second < anna"));
    assert_eq!(anna.ok(), "Logged in to second as anna with the role view.\n");
    sh("conduct token list").failed(5, "this needs the role admin, and anna has the role view");
    sh("conduct token list").failed(5, "admin can create another token");
    assert!(sh(&format!("conduct --context {ip} token list")).ok().contains("anna"));
    assert!(sh("CONDUCT_TOKEN=$(cat anna) conduct members").ok().contains("replicator"));
    let contexts = sh("conduct context list");
    let mut rows = contexts.ok().lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let expected = ["second", "yes", &format!("{second}:9005")];
    assert!(rows.any(|row| row == expected), "{contexts:?}");
    sh(&format!("conduct context use {ip} && conduct token remove anna")).ok();
    sh("conduct context use second; conduct members").failed(5, "the token is not valid");
    assert_eq!(sh("conduct logout").ok(), "Logged out of second.\n");
    sh("conduct context use second").failed(3, "there is no context second");
}

#[test]
fn administrators_of_a_node_need_no_login_and_can_replace_a_lost_one() {
    let cluster = Cluster::with(1, WITH_LOGIN);
    let folder = cluster[0].folder().display();
    let sh = |line: &str| shell(&cluster[0], &format!("export CONDUCT_STATE_DIR={folder}; {line}"));
    sh("conduct token remove admin").ok();
    sh("conduct token create ops --role admin > ops").ok();
    let listed = sh("unset CONDUCT_STATE_DIR; conduct login < ops && conduct token list");
    assert!(listed.ok().contains("ops") && !listed.stdout.contains("conductd init"), "{listed:?}");
    let mode = std::fs::metadata(cluster[0].folder().join("control.sock")).unwrap();
    let mode = std::os::unix::fs::PermissionsExt::mode(&mode.permissions());
    assert_eq!(mode & 0o777, 0o600);
}
