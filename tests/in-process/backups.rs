//! Tests of backup formats and destinations.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use conduct_tests::backups::{RECIPIENT, SECRET, bundles, has_secret, identity_file};
use conduct_tests::client::{conduct, set_secret};
use conduct_tests::tools::have;
use conduct_tests::{Bundle, CommandOutput, Node, eventually, holds, run};
use serde_json::Value;

use crate::harness::Cluster;
use crate::harness::clock::sleep;

const PASSPHRASE: (&str, &str) = ("CONDUCT_BACKUP_PASSPHRASE", "correct horse battery");

fn with_passphrase(node: &Node, line: &str) -> CommandOutput {
    run(node.conduct(&line.split(' ').collect::<Vec<_>>()).envs([PASSPHRASE]))
}

/// Starts an HTTP server that stores the last `PUT` body and serves it on `GET`. Returns its URL
/// and a channel that receives each request's headers.
fn file_server() -> (String, std::sync::mpsc::Receiver<String>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (heads, received) = std::sync::mpsc::channel();

    std::thread::spawn(move || {
        let mut file = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            if let Some(length) = length {
                file.resize(length.parse().unwrap(), 0);
                reader.read_exact(&mut file).unwrap();
            }

            let body = if length.is_some() { &[][..] } else { &file };
            let status = format!("HTTP/1.0 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
            stream.write_all(&[status.as_bytes(), body].concat()).unwrap();
            heads.send(head.join("\n")).unwrap();
        }
    });
    (url, received)
}

#[test]
fn backups_work_over_pipes_and_urls_and_restoring_into_a_nonempty_cluster_requires_merge() {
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

    // An unencrypted backup omits secrets.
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

    let (url, heads) = file_server();
    let s3 = |node: &Node, args: &[&str]| {
        let keys = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "key")];
        let mut command = node.conduct(args);
        command.env_remove("AWS_PROFILE").envs(keys).env("AWS_ENDPOINT_URL_S3", &url);
        run(&mut command)
    };
    s3(from, &["backup", "vault", "-o", "s3://bucket/vault", "-r", RECIPIENT]).ok();
    let head = heads.recv().unwrap();
    assert!(head.starts_with("PUT /bucket/vault ") && head.contains("Credential=id/"), "{head}");

    let identity = identity_file(new.dir());
    let restore = ["restore", "s3://bucket/vault", "--identity", &identity];
    s3(to, &restore).failed(5, "the cluster already has 2 bundles");
    assert!(!has_secret(to, "vault/key", SECRET));
    s3(to, &[&restore[..], &["--merge"]].concat()).ok();
    assert_eq!(bundles(to), bundles(from));

    conduct(from, &format!("backup {url}/all.zip")).ok();
    conduct(to, "stop app").ok();
    conduct(to, &format!("restore {url}/all.zip")).failed(5, "nothing was changed");
    conduct(to, &format!("restore {url}/all.zip --merge")).failed(2, "--yes");
    conduct(to, &format!("restore {url}/all.zip --merge --yes")).ok();
    assert_eq!(bundles(to), bundles(from));

    let home = from.dir().join("home");
    conduct(from, "backup -o plain.zip").ok();
    conduct(from, &format!("backup locked.backup -r {RECIPIENT}")).ok();
    assert!(conduct(from, "backup verify plain.zip").ok().contains("2 bundles, 1 token"));
    for name in ["plain.zip", "locked.backup"] {
        let mut bytes = fs::read(home.join(name)).unwrap();
        let middle = bytes.len() / 2;
        fs::write(home.join("cut"), &bytes[..middle]).unwrap();
        bytes[middle] ^= 1;
        fs::write(home.join("flipped"), bytes).unwrap();
        for command in ["backup verify cut", "backup verify flipped", "restore flipped"] {
            conduct(from, &format!("{command} --identity {identity}")).failed(1, "damaged");
        }
    }

    conduct(from, "backup nightly").failed(3, "If you meant a file, use ./nightly");
    conduct(from, "backup missing/a.zip").failed(1, "could not write missing/a.zip");
    assert!(conduct(from, "cluster audit").ok().contains("back up the cluster with its secrets"));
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
    in_project(&["backup", "shop.zip"]).ok();

    let saved = node.json("/v2/state").unwrap();
    sleep(Duration::from_secs(60));
    eventually("the release has a verdict", || {
        holds(node.json("/v2/state")?["objects"] != saved["objects"], ())
    });
    assert!(in_project(&["restore", "shop.zip"]).ok().contains("is already in this state"));
}

#[test]
fn encrypted_backups_interoperate_with_age() {
    if !have("age", "age") || !have("unzip", "unzip") || !have("script", "bsdutils") {
        return;
    }

    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let home = cluster[0].dir().join("home");
    set_secret(node, "app/password", SECRET);
    conduct(node, "backup plain.zip").ok();
    let shell = |line: &str| run(Command::new("sh").args(["-ec", line]).current_dir(&home));
    // `age` reads passphrases only from a terminal.
    let type_passphrase = |times: usize, line: &str| {
        let lines = format!("{}\n", PASSPHRASE.1).repeat(times);
        shell(&format!("printf '{lines}' | script -qec '{line}' /dev/null")).ok().to_owned()
    };
    assert!(!shell("unzip -l plain.zip").ok().contains("secrets.json"));

    shell("for name in anna ben eve; do age-keygen -o $name; done").ok();
    shell("echo '# the team' > team; age-keygen -y anna >> team; touch nobody").ok();
    let ben = shell("age-keygen -y ben").ok().trim().to_owned();
    conduct(node, &format!("backup keys.age -R team -r {ben}")).ok();
    shell("age -d -i anna keys.age > anna.zip; age -d -i ben keys.age | cmp - anna.zip").ok();
    let secrets = shell("unzip -p anna.zip secrets.json");
    let secrets: Value = serde_json::from_str(secrets.ok()).unwrap();
    let value = secrets["secrets"][0]["value"].as_str().unwrap();
    assert_eq!(shell(&format!("echo {value} | base64 -d")).ok(), SECRET);

    conduct(node, "backup verify keys.age --identity eve")
        .failed(1, "does not match any recipient");
    conduct(node, "backup verify keys.age --identity team")
        .failed(1, "team is not an age-keygen identity file");
    conduct(node, "backup a.age -R nobody").failed(2, "nobody has no recipient");
    let rejected = conduct(node, "backup a.age -R anna");
    rejected.failed(2, "anna:3 is not an age public key");
    assert!(!rejected.stderr.contains("AGE-SECRET-KEY"), "{rejected:?}");

    with_passphrase(node, "backup words.age").ok();
    assert!(shell("sed -n 2p words.age").ok().ends_with(" 18\n"), "the work factor of age");
    type_passphrase(1, "age -d -o words.zip words.age");
    conduct(node, "backup verify words.age").failed(2, "add --passphrase-file");
    let mut wrong = node.conduct(&["backup", "verify", "words.age"]);
    run(wrong.env(PASSPHRASE.0, "another passphrase")).failed(1, "the passphrase is wrong");

    type_passphrase(2, "age -p -o again.age words.zip");
    assert!(with_passphrase(node, "backup verify again.age").ok().contains("1 secret"));
    shell("age -e -i eve anna.zip > eve.age").ok();
    for backup in ["eve.age --identity anna --identity eve", "words.zip"] {
        conduct(node, "secret remove app/password").ok();
        conduct(node, &format!("restore {backup}")).ok();
        assert!(has_secret(node, "app/password", SECRET), "{backup}");
    }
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
