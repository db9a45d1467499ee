//! Tests cluster key rotation, with a removed core node as the attacker.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use chacha20poly1305::aead::{Aead as _, Payload};
use chacha20poly1305::{KeyInit as _, XChaCha20Poly1305};
use conduct_model::Digest;
use conduct_tests::client::set_secret;
use conduct_tests::{
    Addresses, Bundle, Cluster, CommandOutput, Node, eventually, holds, run, test_timeout, within,
};
use serde_json::Value;

const SECRET: &str = "app/password";

/// Returns a `conduct` command that runs as the user of `laptop`, with the credentials saved in
/// that user's home directory.
fn as_user(laptop: &Node, line: &str) -> Command {
    let mut command = laptop.conduct(&line.split(' ').collect::<Vec<_>>());
    command.env_remove("CONDUCT_TOKEN").env_remove("CONDUCTR_HOST").env("CONDUCT_CONTEXT", "it");
    command
}

fn curl(node: &Node, ca: &Path) -> CommandOutput {
    let mut curl = Command::new("curl");
    curl.args(["-fsS", "--noproxy", "*", "--cacert"]).arg(ca);
    run(curl.arg(format!("https://{}/readyz", node.control())))
}

/// Reads the CA private keys from the disk of `node`.
fn ca_keys(node: &Node) -> Vec<String> {
    let file = fs::read(node.dir().join("keys/ca.key")).expect("a core node");
    let keys: Value = serde_json::from_slice(&file).expect("JSON");
    let all = keys["cas"].as_array().expect("a list").iter();
    all.map(|ca| ca["keyPem"].as_str().expect("a key").to_owned()).collect()
}

/// Returns whether `ca_key` can decrypt the test secret in the state snapshot taken at `time`.
fn can_decrypt(ca_key: &str, node: &Node, time: &str) -> bool {
    let state = node.json(&format!("/v2/state/snapshots/{time}")).expect("a snapshot");
    let mut objects = state["objects"].as_array().expect("a list").iter();
    let stored =
        objects.find(|object| object["name"] == SECRET).expect("the secret")["value"].as_str();
    let stored = BASE64_STANDARD.decode(stored.expect("a string")).expect("Base64");
    let (nonce, msg) =
        stored[1..=usize::from(stored[0])].split_first_chunk::<24>().expect("a nonce");
    let key = Digest::of(format!("conduct secrets 1\n{ca_key}").as_bytes());
    let cipher = XChaCha20Poly1305::new(&(*key.as_bytes()).into());
    cipher.decrypt(nonce.into(), Payload { msg, aad: SECRET.as_bytes() }).is_ok()
}

fn take_snapshot(node: &Node) -> String {
    let taken = node.request("POST", "/v2/state/snapshots", &[], b"").expect("a response");
    taken.json()["takenAt"].as_str().expect("a time").to_owned()
}

fn has_secret(node: &Node, name: &str, value: &str) -> Result<(), String> {
    let compared = node.request("POST", &format!("/v2/secrets/{name}"), &[], value.as_bytes())?;
    holds(compared.status == 200, compared.text())
}

#[track_caller]
fn wait_for_membership(node: &Node, voters: usize, alive: usize) {
    eventually("the node sees the expected voters and live members", || {
        let keys = node.json("/v2/keys")?;
        let all = node.json("/v2/voters")?;
        let nodes = keys["nodes"].as_array().expect("a list").iter();
        let counts = (
            all["voters"].as_array().expect("a list").len(),
            nodes.filter(|member| member["isDown"] == false).count(),
        );
        holds(counts == (voters, alive), (&keys, &all)).and(node.ready())
    });
}

/// Restarts `intruder`, whose certificate comes from the old CA, and checks that the cluster
/// rejects it.
#[track_caller]
fn check_intruder_is_rejected(intruder: &mut Node, cluster: &Cluster) {
    let rejections = |node: &Node| node.log().matches("peer does not know the key").count();
    let before = rejections(intruder);
    intruder.kill();
    intruder.start(&[format!("conduct.seeds=[\"{}:9004\"]", cluster[0].ip())]);
    within(test_timeout(), "the intruder is rejected", || {
        assert!(intruder.ready().is_err(), "it has become a member");
        holds(rejections(intruder) > before, "no rejection")
    });
    let members = cluster[0].json("/v2/members").expect("members").to_string();
    assert!(!members.contains(&format!("{}:", intruder.ip())), "{members}");
}

#[test]
fn rotation_drops_no_requests_and_invalidates_the_keys_of_a_removed_node() {
    let mut cluster = Cluster::with(1, &["conduct.control.anonymous=off"]);
    let [second, offline, removed] = [(); 3].map(|()| cluster.add_by_token());
    [second, offline, removed].into_iter().for_each(|node| cluster.start_node(node));
    cluster.settle();
    let [agent, offline_agent] = [(); 2].map(|()| cluster.add_agent());
    [agent, offline_agent].into_iter().for_each(|node| cluster.start_node(node));
    wait_for_membership(&cluster[0], 4, 6);
    eventually("the agent is ready", || cluster[offline_agent].ready());

    let credentials = cluster[0].credentials().unwrap().to_owned();
    let file = cluster.dir().join("login");
    fs::write(&file, &credentials).unwrap();
    let mut log_in = as_user(&cluster[0], "login --name it");
    assert!(log_in.stdin(fs::File::open(&file).unwrap()).output().unwrap().status.success());
    let old_ca = cluster.dir().join("ca.pem");
    fs::write(&old_ca, cluster[0].get("/v2/ca").unwrap().body).unwrap();
    let old_token = run(&mut cluster[0].conductd(&["token", "-q"])).ok().trim().to_owned();

    // The removed node issues a certificate for a fresh key, which is not on the revocation list.
    let ip = cluster[removed].ip();
    let removal = run(&mut as_user(&cluster[0], &format!("node remove {ip} --yes")));
    assert!(removal.stderr.contains("conduct cluster rotate-keys"), "{removal:?}");
    assert_eq!(cluster[removed].wait_exit(), 78);
    let addresses = Addresses::reserve();
    let stolen = ca_keys(&cluster[removed]).remove(0);
    let mut intruder = Node::new(addresses.ip(1), &cluster.dir().join("intruder"), &[]);
    intruder.init(Some(cluster[removed].dir()));
    wait_for_membership(&cluster[0], 3, 5);
    check_intruder_is_rejected(&mut intruder, &cluster);
    let intruder_ip = intruder.ip();
    let call_intruder =
        |laptop: &Node| run(&mut as_user(laptop, &format!("members --host {intruder_ip}")));
    call_intruder(&cluster[0]).ok();

    wait_for_membership(&cluster[offline], 3, 5);
    // Freeze the nodes first: a closed port looks like a restart, which has a much longer grace
    // period.
    [offline, offline_agent].into_iter().for_each(|node| cluster[node].signal("STOP"));
    wait_for_membership(&cluster[0], 3, 3);
    [offline, offline_agent].into_iter().for_each(|node| cluster[node].kill());

    set_secret(&cluster[0], SECRET, "first");
    let bundle = Bundle::ready(cluster.dir(), "app", "secrets.password {}");
    let id = run(cluster[0].conduct(&["load", "-q"]).arg(bundle.archive())).ok().trim().to_owned();
    cluster.run(0, &id, 3);
    let instances = cluster[0].instances(&id).unwrap();
    let before = take_snapshot(&cluster[0]);
    assert!(can_decrypt(&stolen, &cluster[0], &before));
    let recovery_key = cluster[0].json("/v2/recovery-key").unwrap();

    run(&mut as_user(&cluster[0], "cluster rotate-keys")).failed(2, "add --yes");
    let is_done = AtomicBool::new(false);
    let until_done = |work: &(dyn Fn(usize) + Sync)| {
        for round in (0..10_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            work(round);
            // Throttle the clients to leave CPU time for the rotation.
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    let rotated: CommandOutput = std::thread::scope(|scope| {
        scope.spawn(|| {
            until_done(&|round| {
                let host = cluster[[0, second][round % 2]].ip();
                run(&mut as_user(&cluster[0], &format!("members --host {host}"))).ok();
            });
        });
        scope.spawn(|| {
            until_done(&|round| {
                set_secret(&cluster[round % 2], "app/busy", &round.to_string());
                has_secret(&cluster[round % 2], "app/busy", &round.to_string()).unwrap();
                eventually("the other node has the value", || {
                    has_secret(&cluster[1 - round % 2], "app/busy", &round.to_string())
                });
            });
        });
        let rotated = run(&mut as_user(&cluster[0], "cluster rotate-keys --yes"));
        is_done.store(true, Ordering::Relaxed);
        rotated
    });

    assert!(rotated.ok().contains("Rotated the cluster keys"), "{rotated:?}");
    assert_eq!(cluster[0].instances(&id).unwrap(), instances);
    assert_eq!(cluster[0].json("/v2/keys").unwrap()["isExposed"], false);

    // The old keys are now useless.
    check_intruder_is_rejected(&mut intruder, &cluster);
    assert_eq!(ca_keys(&intruder), std::slice::from_ref(&stolen));
    call_intruder(&cluster[0]).failed(6, "certificate");
    let joiner = Node::new(addresses.ip(2), &cluster.dir().join("joiner"), &[]);
    run(&mut joiner.conductd(&["join", &old_token])).failed(78, "invalidated by a key rotation");

    let new = eventually("the old CA is deleted", || match &ca_keys(&cluster[0])[..] {
        [only] if *only != stolen => Ok(only.clone()),
        keys => Err(format!("{} keys", keys.len())),
    });
    for time in [before, take_snapshot(&cluster[0])] {
        assert!(can_decrypt(&new, &cluster[0], &time) && !can_decrypt(&stolen, &cluster[0], &time));
    }
    intruder.kill();

    // A rotation completes without its client, even if all core nodes crash.
    run(&mut as_user(&cluster[0], "cluster rotate-keys --yes --no-wait")).ok();
    within(test_timeout(), "there are new keys", || {
        holds(ca_keys(&cluster[second]) != [new.clone()], "")
    });
    [0, second].into_iter().for_each(|node| cluster[node].kill());
    [0, second].into_iter().for_each(|node| cluster.start_node(node));
    let fingerprint = eventually("the second rotation is done", || {
        let keys = cluster[0].json("/v2/keys")?;
        let is_done = keys["phase"] == "done" && keys["rotation"].as_u64() >= Some(2);
        holds(is_done, &keys).map(|()| keys["ca"].as_str().unwrap().to_owned())
    });

    // Nodes that have missed both rotations catch up.
    let new_ca = cluster.dir().join("new.pem");
    fs::write(&new_ca, cluster[0].get("/v2/ca").unwrap().body).unwrap();
    [offline, offline_agent].into_iter().for_each(|node| cluster.start_node(node));
    for node in [agent, offline, offline_agent] {
        eventually("the node is ready and has a certificate from the new CA", || {
            let output = curl(&cluster[node], &new_ca);
            holds(output.code == 0, output)
        });
    }
    eventually("the node can read secrets", || has_secret(&cluster[offline], SECRET, "first"));
    assert_eq!(cluster[offline].json("/v2/recovery-key").unwrap(), recovery_key);

    // Clients that only trust the original CA still work.
    let outdated = run(&mut cluster[0].conduct(&["members"]));
    assert!(outdated.code == 0 && outdated.stderr.contains(&fingerprint), "{outdated:?}");
    curl(&cluster[offline], &old_ca).ok();
    cluster.join(&joiner).ok();
}
