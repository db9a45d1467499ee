//! Software that replicates itself, from the Compose files in `bundles/`, on three nodes.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;

use conduct_tests::images::{self, Registry};
use conduct_tests::{Cluster, Ran, TIMEOUT, eventually, holds, root, run};
use serde_json::Value;

/// Each node has a client that notes its commits, and when it first sees a primary: by asking each server,
/// and behind the name.
const CLIENT: &str = r#"
import os, threading, time, urllib.request, psycopg2
def note(*words):
    with open("/notes/notes", "a") as file:
        file.write(" ".join(map(str, words)) + "\n")
def watch(host):
    seen = None
    while True:
        try:
            answer = urllib.request.urlopen(f"http://{host}:8008/primary", timeout=0.5).read().decode()
            timeline = answer.split('"timeline": ')[1].split(",")[0]
            if timeline != seen:
                note("primary", seen := timeline, host, time.time())
        except Exception:
            pass
        time.sleep(0.2)
for host in ["db-0", "db-1", "db-2", "db-primary"]:
    threading.Thread(target=watch, args=[host], daemon=True).start()
while True:
    try:
        connection = psycopg2.connect(host="db-primary", user="postgres", password="secret", connect_timeout=2)
        connection.autocommit = True
        connection.cursor().execute("CREATE TABLE IF NOT EXISTS writes (value bigint)")
        while True:
            connection.cursor().execute(f"INSERT INTO writes VALUES ({(value := time.time_ns())})")
            note("commit", value)
            time.sleep(0.1)
    except psycopg2.Error:
        time.sleep(0.2)
"#;

/// The images of the tests have the same packages as the ones that the file builds.
const PATRONI: &str = "
services:
  db: {build: !reset null, image: 'patroni:3'}
  etcd: {build: !reset null, image: 'etcd:3'}
  client:
    image: patroni:3
    user: root
    command: python3 /client.py
    stop_signal: KILL
    volumes: ['${HERE}/client.py:/client.py:ro', '${HERE}:/notes']
    deploy: {mode: global}
";

struct Site {
    cluster: Cluster,
    registry: Registry,
    sample: PathBuf,
}

impl Site {
    fn start(sample: &str, settings: &[&str]) -> Option<Site> {
        let settings = [&["conduct.snapshots.first-after=1h"], settings].concat();
        let cluster = images::available().then(|| Cluster::with(3, &settings))?;
        let site = Site {
            cluster,
            registry: images::registry(),
            sample: root().join("bundles").join(sample),
        };
        fs::create_dir(site.here()).unwrap();
        Some(site)
    }

    fn here(&self) -> PathBuf {
        self.cluster.folder().join("project")
    }

    fn conduct(&self, through: usize, words: &[&str]) -> Ran {
        let mut command = self.cluster[through].conduct(words);
        command.current_dir(&self.sample).env("HERE", self.here()).env("DB_PASSWORD", "secret");
        run(command.envs([self.registry.variable()]))
    }

    fn apply(&self, more: &str) -> Ran {
        let file = self.here().join("more.yaml");
        fs::write(&file, more).unwrap();
        self.conduct(0, &["apply", "-f", "compose.yaml", "-f", file.to_str().unwrap()])
    }

    /// The node of each volume whose name begins so, in the order of their numbers.
    fn nodes_of(&self, volumes: &str) -> Vec<usize> {
        let all = self.cluster[0].json("/v2/volumes").unwrap();
        let all = all
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["id"].as_str().unwrap().starts_with(volumes));
        let node = |it: &Value| {
            (0..3).find(|node| it["copy"]["host"] == self.cluster[*node].ip().to_string())
        };
        all.map(|it| node(it).unwrap()).collect()
    }

    /// The other words of the notes that begin so.
    fn notes(&self, start: &str) -> Vec<Vec<String>> {
        let text = fs::read_to_string(self.here().join("notes")).unwrap_or_default();
        let lines = text.lines().filter_map(|it| it.strip_prefix(start));
        lines.map(|it| it.split_whitespace().map(str::to_owned).collect()).collect()
    }

    fn wait_for_commits(&self) {
        let before = self.notes("commit").len();
        eventually("there are new commits", || {
            holds(self.notes("commit").len() > before + 30, self.notes("primary"))
        });
    }
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn patroni_survives_the_node_of_its_primary_and_the_name_follows() {
    let Some(mut site) = Site::start("patroni", &[]) else { return };
    fs::write(site.here().join("client.py"), CLIENT).unwrap();
    site.apply(PATRONI).ok();
    let nodes = site.nodes_of("patroni/data-");
    for nodes in [&nodes, &site.nodes_of("patroni/etcd-")] {
        assert_eq!(BTreeSet::from_iter(nodes).len(), 3, "{nodes:?}");
    }
    site.wait_for_commits();
    let leader = |site: &Site, timeline: &str| {
        let mut all = site.notes(&format!("primary {timeline} db-")).into_iter();
        all.find_map(|it| Some((it[0].parse::<usize>().ok()?, it[1].parse::<f64>().unwrap())))
    };
    let (first, _) =
        eventually("a client has seen the leader", || leader(&site, "1").ok_or(String::new()));

    site.cluster[nodes[first]].kill_all();
    let (second, promoted_at) =
        eventually("there is a new leader", || leader(&site, "2").ok_or(String::new()));
    let by_name = eventually("both clients have followed", || {
        let notes = site.notes("primary 2 db-primary");
        holds(notes.len() == 2, &notes).map(|()| notes[1][0].parse::<f64>().unwrap())
    });
    println!("db-primary has followed after {:.2} s", by_name - promoted_at);
    assert!(by_name - promoted_at < 2.0, "{:?}", site.notes("primary"));
    site.wait_for_commits();

    let acknowledged = site.notes("commit").concat();
    let query = |replica: usize| {
        let psql = ["psql", "-h", "/tmp", "-Atc", "TABLE writes"];
        site.conduct(
            nodes[second],
            &[&["exec", &format!("db-{replica}"), "--"][..], &psql].concat(),
        )
    };
    let lost = |stored: &Ran| {
        let stored: BTreeSet<&str> = stored.stdout.lines().collect();
        acknowledged.iter().filter(|it| !stored.contains(it.as_str())).count()
    };
    assert_eq!(lost(&query(second)), 0, "of {}", acknowledged.len());
}

/// Runs the script `$0` with a connection to NATS as its input and output.
const CONNECT_TO_NATS: &str = r#"exec nc -w 5 nats 4222 -e sh -c "$0" sh "$@" 3>&1"#;

/// Sends a request with a subject and a body, and prints the answer.
const ASK_NATS: &str = r#"
printf 'CONNECT {"verbose":false}\r\nSUB answer 1\r\n'
printf 'PUB %s answer %d\r\n%s\r\n' "$1" "${#2}" "$2"
while read -r -t 5 line; do
  case $line in MSG*) read -r -t 5 line; printf '%s\n' "$line" >&3; exit;; esac
done
"#;

/// Further keys of the servers can follow.
const NATS: &str = "
services:
  client: {image: busybox, command: sleep 9999, stop_signal: KILL}
  nats:
    ports: ['4223:4222']
";

/// A server of NATS begins with its name.
fn server_at(address: SocketAddr) -> Result<String, Box<dyn std::error::Error>> {
    let mut greeting = String::new();
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    BufReader::new(stream).read_line(&mut greeting)?;
    let info: Value = serde_json::from_str(greeting.trim_start_matches("INFO"))?;
    Ok(info["server_name"].as_str().ok_or("no name")?.to_owned())
}

#[test]
fn numbered_replicas_keep_their_data_through_a_release_and_a_lower_scale() {
    let Some(site) = Site::start("nats", &["conduct.ingress.enabled=on"]) else { return };
    let applied = site.apply(NATS);
    assert!(!applied.ok().is_empty() && !applied.stderr.contains("warning"), "{applied:?}");
    let mut servers = BTreeSet::new();
    eventually("the published port has led to each replica", || {
        servers
            .insert(server_at((site.cluster[0].ip(), 4223).into()).map_err(|it| it.to_string())?);
        holds(servers.len() == 3, &servers)
    });
    site.apply(&format!("{NATS}    x-conduct: {{numbered: false}}\n    deploy: {{replicas: 1}}"))
        .failed(5, "its data is with nats/data-0");
    let nodes = site.nodes_of("nats/data-");
    let ask = |subject: &str, body: &str, expected: &str| {
        eventually(&format!("{subject} answers"), || {
            let script = ["sh", "-c", CONNECT_TO_NATS, ASK_NATS, subject, body];
            let ran = site.conduct(0, &[&["exec", "client", "--"][..], &script].concat());
            holds(ran.stdout.contains(expected) && !ran.stdout.contains("error"), ran)
        });
    };
    ask(
        "$JS.API.STREAM.CREATE.orders",
        r#"{"name":"orders","subjects":["orders"],"num_replicas":3}"#,
        "created",
    );
    ask("orders", "tea", "seq");

    let fewest_ready = std::thread::scope(|scope| {
        let release = scope.spawn(|| site.apply(&format!("{NATS}    environment: [RELEASE=2]")));
        let mut fewest = usize::MAX;
        while !release.is_finished() {
            let all = site.cluster[0].json("/v2/bundles").unwrap();
            let servers = all
                .as_array()
                .unwrap()
                .iter()
                .filter(|it| it["attributes"]["bundleName"] != "nats-client");
            let instances = servers.flat_map(|it| it["bundleExecutions"].as_array().unwrap());
            fewest = fewest.min(instances.filter(|it| it["isStarted"] == true).count());
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        release.join().unwrap().ok();
        fewest
    });
    assert_eq!(fewest_ready, 2);

    let scaled =
        site.apply(&format!("{NATS}    environment: [RELEASE=2]\n    deploy: {{replicas: 2}}"));
    assert!(scaled.stderr.contains("nats-2: removed"), "{scaled:?}");
    assert_eq!(site.nodes_of("nats/data-"), nodes);
    // "tea" in Base64.
    ask("$JS.API.STREAM.MSG.GET.orders", r#"{"seq":1}"#, "dGVh");
}
