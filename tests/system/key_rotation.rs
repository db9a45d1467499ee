//! The rotation of a cluster's keys, with a removed core node as the attacker.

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
    Addresses, Bundle, Cluster, Node, Ran, eventually, holds, run, time_limit, within,
};
use serde_json::Value;

const SECRET: &str = "app/password";

/// `conduct` of a person who has logged in, with the home folder of `laptop`.
fn as_person(laptop: &Node, line: &str) -> Command {
    let mut command = laptop.conduct(&line.split(' ').collect::<Vec<_>>());
    command.env_remove("CONDUCT_TOKEN").env_remove("CONDUCTR_HOST").env("CONDUCT_CONTEXT", "it");
    command
}

fn curl(node: &Node, authority: &Path) -> Ran {
    let mut curl = Command::new("curl");
    curl.args(["-fsS", "--noproxy", "*", "--cacert"]).arg(authority);
    run(curl.arg(format!("https://{}/readyz", node.control())))
}

/// The private keys of the authorities on the disk of a node.
fn authority_keys(node: &Node) -> Vec<String> {
    let file = fs::read(node.folder().join("keys/authority.key")).expect("a core node");
    let keys: Value = serde_json::from_slice(&file).expect("JSON");
    let all = keys["authorities"].as_array().expect("a list").iter();
    all.map(|it| it["keyPem"].as_str().expect("a key").to_owned()).collect()
}

/// Whether the key of this authority opens the secret in a state snapshot.
fn opens(authority_key: &str, node: &Node, time: &str) -> bool {
    let state = node.json(&format!("/v2/state/snapshots/{time}")).expect("a snapshot");
    let mut objects = state["objects"].as_array().expect("a list").iter();
    let stored = objects.find(|it| it["name"] == SECRET).expect("the secret")["value"].as_str();
    let stored = BASE64_STANDARD.decode(stored.expect("a text")).expect("Base64");
    let (nonce, msg) =
        stored[1..=usize::from(stored[0])].split_first_chunk::<24>().expect("a nonce");
    let key = Digest::of(format!("conduct secrets 1\n{authority_key}").as_bytes());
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
fn wait_listed(node: &Node, voters: usize, alive: usize) {
    eventually("the node knows the voters, and who is alive", || {
        let (keys, all) = (node.json("/v2/keys")?, node.json("/v2/voters")?);
        let nodes = keys["nodes"].as_array().expect("a list").iter();
        let counts = (
            all["voters"].as_array().expect("a list").len(),
            nodes.filter(|it| it["isDown"] == false).count(),
        );
        holds(counts == (voters, alive), (&keys, &all)).and(node.ready())
    });
}

/// Waits until a node with a certificate of the old authority has been turned away once more.
#[track_caller]
fn check_kept_out(intruder: &mut Node, cluster: &Cluster) {
    let refusals = |node: &Node| node.log().matches("peer does not know the key").count();
    let before = refusals(intruder);
    intruder.kill();
    intruder.start(&[format!("conduct.seeds=[\"{}:9004\"]", cluster[0].ip())]);
    within(time_limit(), "the intruder is refused", || {
        assert!(intruder.ready().is_err(), "it has become a member");
        holds(refusals(intruder) > before, "no refusal")
    });
    let members = cluster[0].json("/v2/members").expect("members").to_string();
    assert!(!members.contains(&format!("{}:", intruder.ip())), "{members}");
}

#[test]
fn a_rotation_fails_no_request_and_leaves_a_removed_core_node_with_keys_that_open_nothing() {
    let mut cluster = Cluster::with(1, &["conduct.control.anonymous=off"]);
    let [second, away, removed] = [(); 3].map(|()| cluster.add_by_token());
    [second, away, removed].into_iter().for_each(|node| cluster.start_node(node));
    cluster.settle();
    let [agent, agent_away] = [(); 2].map(|()| cluster.add_agent());
    [agent, agent_away].into_iter().for_each(|node| cluster.start_node(node));
    wait_listed(&cluster[0], 4, 6);
    eventually("the agent is ready", || cluster[agent_away].ready());
    let (first_login, file) =
        (cluster[0].login().unwrap().to_owned(), cluster.folder().join("login"));
    fs::write(&file, &first_login).unwrap();
    let mut log_in = as_person(&cluster[0], "login --name it");
    assert!(log_in.stdin(fs::File::open(&file).unwrap()).output().unwrap().status.success());
    let old_authority = cluster.folder().join("ca.pem");
    fs::write(&old_authority, cluster[0].get("/v2/authority").unwrap().body).unwrap();
    let old_token = run(&mut cluster[0].conductd(&["token", "-q"])).ok().trim().to_owned();

    // The removed node signs a certificate for a new key, which no revocation names.
    let ip = cluster[removed].ip();
    let removal = run(&mut as_person(&cluster[0], &format!("node remove {ip} --yes")));
    assert!(removal.stderr.contains("conduct cluster rotate-keys"), "{removal:?}");
    assert_eq!(cluster[removed].wait_exit(), 78);
    let (addresses, stolen) = (Addresses::reserve(), authority_keys(&cluster[removed]).remove(0));
    let mut intruder = Node::new(addresses.ip(1), &cluster.folder().join("intruder"), &[]);
    intruder.init(Some(cluster[removed].folder()));
    wait_listed(&cluster[0], 3, 5);
    check_kept_out(&mut intruder, &cluster);
    let intruder_ip = intruder.ip();
    let call_intruder =
        |laptop: &Node| run(&mut as_person(laptop, &format!("members --host {intruder_ip}")));
    call_intruder(&cluster[0]).ok();

    wait_listed(&cluster[away], 3, 5);
    // A closed port would count as a restart, for which the others wait much longer.
    [away, agent_away].into_iter().for_each(|node| cluster[node].signal("STOP"));
    wait_listed(&cluster[0], 3, 3);
    [away, agent_away].into_iter().for_each(|node| cluster[node].kill());
    set_secret(&cluster[0], SECRET, "first");
    let bundle = Bundle::ready(cluster.folder(), "app", "secrets.password {}");
    let id = run(cluster[0].conduct(&["load", "-q"]).arg(bundle.archive())).ok().trim().to_owned();
    cluster.run(0, &id, 3);
    let (instances, before) = (cluster[0].instances(&id).unwrap(), take_snapshot(&cluster[0]));
    assert!(opens(&stolen, &cluster[0], &before));
    let snapshot_password = cluster[0].json("/v2/snapshot-password").unwrap();

    run(&mut as_person(&cluster[0], "cluster rotate-keys")).failed(2, "add --yes");
    let is_done = AtomicBool::new(false);
    let until_done = |work: &(dyn Fn(usize) + Sync)| {
        for round in (0..10_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            work(round);
            // The callers leave processor time for the rotation.
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    let rotated: Ran = std::thread::scope(|scope| {
        scope.spawn(|| {
            until_done(&|round| {
                let host = cluster[[0, second][round % 2]].ip();
                run(&mut as_person(&cluster[0], &format!("members --host {host}"))).ok();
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
        let rotated = run(&mut as_person(&cluster[0], "cluster rotate-keys --yes"));
        is_done.store(true, Ordering::Relaxed);
        rotated
    });
    assert!(rotated.ok().contains("The cluster has new keys"), "{rotated:?}");
    assert_eq!(cluster[0].instances(&id).unwrap(), instances);
    assert_eq!(cluster[0].json("/v2/keys").unwrap()["isExposed"], false);

    // The old keys open nothing.
    check_kept_out(&mut intruder, &cluster);
    assert_eq!(authority_keys(&intruder), std::slice::from_ref(&stolen));
    call_intruder(&cluster[0]).failed(6, "certificate");
    let joiner = Node::new(addresses.ip(2), &cluster.folder().join("joiner"), &[]);
    run(&mut joiner.conductd(&["join", &old_token])).failed(78, "older than the keys");
    let new =
        eventually("the old authority is deleted", || match &authority_keys(&cluster[0])[..] {
            [only] if *only != stolen => Ok(only.clone()),
            keys => Err(format!("{} keys", keys.len())),
        });
    for time in [before, take_snapshot(&cluster[0])] {
        assert!(opens(&new, &cluster[0], &time) && !opens(&stolen, &cluster[0], &time));
    }
    intruder.kill();

    // The cluster finishes a rotation without its client, and through a crash of all core nodes.
    run(&mut as_person(&cluster[0], "cluster rotate-keys --yes --no-wait")).ok();
    within(time_limit(), "there are new keys", || {
        holds(authority_keys(&cluster[second]) != [new.clone()], "")
    });
    [0, second].into_iter().for_each(|node| cluster[node].kill());
    [0, second].into_iter().for_each(|node| cluster.start_node(node));
    let fingerprint = eventually("the second rotation is done", || {
        let keys = cluster[0].json("/v2/keys")?;
        let is_done = keys["phase"] == "done" && keys["rotation"].as_u64() >= Some(2);
        holds(is_done, &keys).map(|()| keys["authority"].as_str().unwrap().to_owned())
    });

    // Nodes that have missed both rotations catch up.
    let new_authority = cluster.folder().join("new.pem");
    fs::write(&new_authority, cluster[0].get("/v2/authority").unwrap().body).unwrap();
    [away, agent_away].into_iter().for_each(|node| cluster.start_node(node));
    for node in [agent, away, agent_away] {
        eventually("it is ready, with a certificate of the new authority", || {
            let ran = curl(&cluster[node], &new_authority);
            holds(ran.code == 0, ran)
        });
    }
    eventually("it reads secrets", || has_secret(&cluster[away], SECRET, "first"));
    assert_eq!(cluster[away].json("/v2/snapshot-password").unwrap(), snapshot_password);
    // Clients that know only the first authority still work.
    let outdated = run(&mut cluster[0].conduct(&["members"]));
    assert!(outdated.code == 0 && outdated.stderr.contains(&fingerprint), "{outdated:?}");
    curl(&cluster[away], &old_authority).ok();
    cluster.join(&joiner).ok();
}
