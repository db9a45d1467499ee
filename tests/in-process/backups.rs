//! Tests of backup files.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::time::Duration;

use conduct_tests::backups::{SECRET, bundles, has_secret};
use conduct_tests::client::{conduct, set_secret};
use conduct_tests::receiver::Receiver;
use conduct_tests::{Bundle, CommandOutput, eventually, holds, run};
use serde_json::Value;

use crate::harness::Cluster;
use crate::harness::clock::sleep;
use crate::harness::instances::CRASH_TAG;

#[test]
fn backups_work_over_pipes_and_restoring_into_a_nonempty_cluster_requires_merge() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let from = &old[0];
    let to = &new[0];
    let app = Bundle::ready(old.dir(), "app", "");
    conduct(from, &format!("load {} --env A=b", app.archive().display())).ok();
    conduct(from, "run app").ok();
    set_secret(from, "vault/key", SECRET);
    from.scale(&from.load(&Bundle::ready(old.dir(), "vault", "secrets.key {}")), 1);
    conduct(from, "token create anna --role admin").ok();
    let existing_token = conduct(to, "token create anna --role admin");

    // A backup file omits secrets.
    let mut backup = from.conduct(&["backup"]);
    let mut backup = backup.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let cloned =
        to.conduct(&["restore", "-"]).stdin(backup.stdout.take().unwrap()).output().unwrap();
    let warning = String::from_utf8(backup.wait_with_output().unwrap().stderr).unwrap();
    assert!(warning.contains("1 secret is not in the backup"), "{warning}");
    let stderr = String::from_utf8(cloned.stderr).unwrap();
    assert_eq!(cloned.status.code(), Some(4), "{stderr}");
    assert!(stderr.contains("vault stays stopped: the secret vault/key is not set"), "{stderr}");
    assert_eq!(bundles(to)["app"], bundles(from)["app"]);

    let token = format!("Bearer {}", existing_token.ok().split('@').next().unwrap());
    let access = to.request("GET", "/v2/access", &[("Authorization", &token)], b"").unwrap();
    assert_eq!(access.json()["name"], "anna", "the cluster keeps its own token");

    let home = from.dir().join("home");
    let restore = |name: &str| format!("restore {}", home.join(name).display());
    assert!(!has_secret(to, "vault/key", SECRET));
    set_secret(to, "vault/key", SECRET);
    conduct(from, "backup vault -o vault.zip").ok();
    conduct(to, &restore("vault.zip")).failed(5, "the cluster already has 2 bundles");
    conduct(to, &format!("{} --merge", restore("vault.zip"))).ok();
    assert_eq!(bundles(to), bundles(from));

    assert!(conduct(from, "backup all.zip").ok().contains("2 bundles, 1 token"));
    assert_eq!(fs::metadata(home.join("all.zip")).unwrap().permissions().mode() & 0o777, 0o600);
    conduct(to, "stop app").ok();
    conduct(to, &restore("all.zip")).failed(5, "nothing was changed");
    conduct(to, &format!("{} --merge", restore("all.zip"))).failed(2, "--yes");
    conduct(to, &format!("{} --merge --yes", restore("all.zip"))).ok();
    assert_eq!(bundles(to), bundles(from));

    let mut bytes = fs::read(home.join("all.zip")).unwrap();
    let middle = bytes.len() / 2;
    fs::write(home.join("cut"), &bytes[..middle]).unwrap();
    bytes[middle] ^= 1;
    fs::write(home.join("flipped"), bytes).unwrap();
    for command in ["restore cut --dry-run", "restore flipped --dry-run", "restore flipped"] {
        conduct(from, command).failed(1, "damaged");
    }

    conduct(from, "backup nightly").failed(3, "If you meant a file, use ./nightly");
    conduct(from, "backup missing/a.zip")
        .failed(1, "could not write missing/a.zip: No such file or directory");
    assert!(conduct(from, "cluster audit").ok().contains("back up the cluster"));
}

#[test]
fn a_release_whose_monitoring_has_finished_since_the_backup_is_no_conflict() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let image = cluster.push_image("idle");
    let deploy = "deploy: {update_config: {monitor: 60s}}";
    let compose = format!(
        "name: shop\nservices: {{web: {{image: '{image}', command: [sleep, '9999'], {deploy}}}}}"
    );
    fs::write(cluster.dir().join("compose.yaml"), compose).unwrap();
    let in_project = |args: &[&str]| run(node.conduct(args).current_dir(cluster.dir()));
    in_project(&["up"]).ok();
    in_project(&["backup", "shop.zip", "-p", "shop"]).failed(2, "--project does not apply");
    in_project(&["backup", "shop.zip"]).ok();

    let saved = node.json("/v2/state").unwrap();
    sleep(Duration::from_secs(60));
    eventually("the release has a verdict", || {
        holds(node.json("/v2/state")?["objects"] != saved["objects"], ())
    });
    assert!(in_project(&["restore", "shop.zip"]).ok().contains("is already in this state"));
}

#[test]
fn backup_files_have_no_secrets_and_are_never_mistaken_for_offsite_backups() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    set_secret(node, "app/password", SECRET);
    let headers = [("Content-Type", "application/json")];
    let exported = node.request("POST", "/v2/backup", &headers, b"{}").unwrap().json();
    assert_eq!(exported.as_object().unwrap().len(), 2, "only state and isCurrent: {exported}");
    assert!(exported["state"]["secrets"].to_string().contains("app/password"), "{exported}");
    let objects = exported["state"]["objects"].as_array().unwrap();
    assert!(objects.iter().all(|object| object["kind"] != "secret"), "{objects:?}");

    let mut backup = node.conduct(&["backup", "a.zip"]);
    run(backup.env("CONDUCT_BACKUP_PASSPHRASE", "correct horse")).failed(2, "not encrypted");
    conduct(node, "backup s3://bucket/a.zip").failed(2, "conduct backup enable");
    conduct(node, "restore s3://bucket/production").failed(2, "--recovery-key-file");
}

#[test]
fn restore_names_the_service_that_does_not_start() {
    let source = Cluster::start(1);
    let image = source.push_image("idle");
    let deploy = format!("{{placement: {{constraints: [node.ip == {}]}}}}", source[0].ip());
    let compose = format!(
        "name: shop\nservices: {{web: {{image: '{image}', command: [idle], deploy: {deploy}}}}}"
    );
    fs::write(source.dir().join("compose.yaml"), compose).unwrap();
    for args in [&["up"][..], &["backup", "shop.zip"]] {
        run(source[0].conduct(args).current_dir(source.dir())).ok();
    }

    let target = Cluster::start(1);
    conduct(&target[0], &format!("restore {}/shop.zip", source.dir().display()))
        .failed(4, "conduct why web --project shop");
}

#[test]
fn restore_names_the_triggers_and_notifiers_that_lack_their_credentials() {
    let source = Cluster::start(1);
    let image = source.push_image("idle");
    let compose = format!("name: shop\nservices: {{web: {{image: '{image}', command: [idle]}}}}");
    fs::write(source.dir().join("compose.yaml"), compose).unwrap();
    let in_project = |args: &[&str]| run(source[0].conduct(args).current_dir(source.dir()));
    let receiver = Receiver::start();
    in_project(&["up"]).ok();
    set_secret(&source[0], "vault/key", SECRET);
    conduct(&source[0], "rollout trigger set shop/web 127.0.0.1:1/web:1.*").ok();
    conduct(&source[0], &format!("monitor notifier set team {}", receiver.url("/chat"))).ok();
    let backup = in_project(&["backup", "shop.zip"]);
    assert!(backup.stderr.contains("1 secret is not in the backup"), "{backup:?}");

    let target = Cluster::start(1);
    let restore = format!("restore {}/shop.zip", source.dir().display());
    let restored = conduct(&target[0], &restore);
    restored.failed(4, "the notifier team has no URL");
    for repair in ["rollout trigger set shop/web IMAGE", "monitor notifier set team URL"] {
        assert!(restored.stderr.contains(repair), "{restored:?}");
    }
}

const STRICT: &str = "rate_limit: {per_client: 2/m}";
const LENIENT: &str = "rate_limit: {per_client: 9/s}";

/// A project with one service.
struct Shop {
    cluster: Cluster,
}

impl Shop {
    fn start() -> Shop {
        Shop { cluster: Cluster::start(1) }
    }

    fn up(&self, tag: &str, policies: &str, options: &str) -> CommandOutput {
        let image = self.cluster.push_tag("idle", tag);
        let web = format!("image: '{image}', command: [{tag}], x-conduct: {{{policies}}}");
        let compose = format!("name: shop\nservices: {{web: {{{web}}}}}");
        fs::write(self.cluster.dir().join("compose.yaml"), compose).unwrap();
        self.run(&format!("up {options}"))
    }

    fn run(&self, line: &str) -> CommandOutput {
        let words: Vec<&str> = line.split_whitespace().collect();
        run(self.cluster[0].conduct(&words).current_dir(self.cluster.dir()))
    }

    /// Returns the specs that should run, and the policies of the service.
    fn target(&self) -> (Vec<Value>, Value) {
        let state = self.cluster[0].json("/v2/state").unwrap();
        let specs = state["specs"].as_array().unwrap().iter();
        let running = specs.filter(|spec| spec["scale"].as_u64() > Some(0));
        let project = self.cluster[0].json("/v2/projects/shop").unwrap();
        let policies = project["services"][0]["policies"].clone();
        (running.map(|spec| spec["id"].clone()).collect(), policies)
    }
}

#[test]
fn a_restore_returns_a_project_to_the_saved_release_although_later_ones_exist() {
    let shop = Shop::start();
    shop.up("v1", STRICT, "").ok();
    let first = shop.target();
    shop.run("backup shop.zip").ok();
    // Enough releases that the saved one has been pruned.
    for version in 2..=12 {
        shop.up(&format!("v{version}"), LENIENT, "").ok();
    }
    let latest = shop.target();

    let restored = shop.run("restore shop.zip --merge --yes");
    restored.ok();
    assert_eq!(shop.target(), first);
    assert!(shop.run("restore shop.zip").ok().contains("already in this state"));

    let (_, undo) = restored.stderr.split_once("conduct restore --undo ").unwrap();
    let time = undo.split_whitespace().next().unwrap();
    shop.run(&format!("restore --undo {time} --yes")).ok();
    assert_eq!(shop.target(), latest);
}

#[test]
fn a_restore_starts_a_stopped_service_only_with_merge() {
    let shop = Shop::start();
    shop.up("v1", LENIENT, "").ok();
    shop.run("backup shop.zip").ok();
    shop.run("stop").ok();
    shop.run("restore shop.zip").failed(5, "--merge");
    assert!(shop.target().0.is_empty());
}

#[test]
fn a_restore_changes_nothing_during_a_deployment() {
    let shop = Shop::start();
    shop.up("v1", STRICT, "").ok();
    shop.run("backup shop.zip").ok();
    shop.up("v2", "rollout: {strategy: blue-green, manual: true}", "--no-wait").ok();
    shop.run("restore shop.zip --merge --yes").failed(5, "a release of shop is in progress");
}

#[test]
fn a_project_that_was_restored_after_down_rolls_back_a_failed_release() {
    let shop = Shop::start();
    shop.up("v1", STRICT, "").ok();
    let first = shop.target();
    shop.run("backup shop.zip").ok();
    shop.run("down").ok();
    shop.run("restore shop.zip --merge --yes").ok();

    shop.up(CRASH_TAG, LENIENT, "").failed(1, "Rolled back: shop is running release 1");
    assert_eq!(shop.target(), first);
}

#[test]
fn repeating_a_restore_fails_again_while_the_service_does_not_start() {
    let shop = Shop::start();
    shop.up(CRASH_TAG, STRICT, "").failed(1, "");
    shop.run("backup shop.zip").ok();
    shop.up("v2", STRICT, "").ok();

    for _ in 0..2 {
        shop.run("restore shop.zip --merge --yes").failed(4, "shop/web has 0 of 1 instances");
    }
}

#[test]
fn a_restore_does_not_start_a_saved_spec_beside_a_deployment_that_began_after_it() {
    let shop = Shop::start();
    let node = &shop.cluster[0];
    shop.up("v1", STRICT, "").ok();
    let saved = node.json("/v2/state").unwrap()["specs"][0].clone();
    shop.up("v2", STRICT, "").ok();
    shop.up("v3", "rollout: {strategy: blue-green, manual: true}", "--no-wait").ok();

    let body = serde_json::json!({"item": {"spec": saved}}).to_string();
    let headers = [("Content-Type", "application/json")];
    let response = node.request("POST", "/v2/restore", &headers, body.as_bytes()).unwrap();
    assert!(response.text().contains("a release of shop is in progress"), "{}", response.text());
}
