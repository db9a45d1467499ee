//! Real PostgreSQL and Redis lose no acknowledged write and never have two writers, whatever happens
//! to their node. With `--show-output` the tests print what they have measured.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use conduct_tests::databases::{Engine, Writers, cut_power};
use conduct_tests::tools::have;
use conduct_tests::{
    Cluster, Node, Ran, eventually, holds, images, kill, program, run, runs_long_tests, time_limit,
    unmount_below, wait_ended, within,
};
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;

/// After this time without a majority, instances with a lease are gone. Those of an image have none.
const LEASE: Duration = Duration::from_secs(15);

/// From the return of the majority and of the volume's node to a ready database.
const RETURN_TIME_MAX: Duration = Duration::from_secs(15);

const SIZE_MIB: usize = 80;

/// Small WAL segments keep the volume small. `fsync` and `synchronous_commit` are on by default.
const POSTGRES: &str = "
    test -s $PGDATA/PG_VERSION || initdb --auth trust --no-locale --no-sync --wal-segsize 1
    exec postgres -h $BUNDLE_HOST_IP -c shared_buffers=8MB -c min_wal_size=2MB -c max_wal_size=8MB \
        -c recovery_init_sync_method=syncfs";

const REDIS: &str = "exec redis-server --bind $BUNDLE_HOST_IP --protected-mode no --save '' \
    --appendonly yes --appendfsync always";

struct Database {
    /// Of its image, its user, its bundle and its system.
    name: &'static str,
    id: String,
    writers: Writers,
}

impl Database {
    fn volume(&self) -> String {
        format!("{}/data", self.name)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Storage {
    /// Each volume has a size, and so a file system of its own.
    Sized,
    /// The volumes are folders on the small disk of the first node.
    SmallDisk,
}

/// Three nodes, and both databases on one of them, so that each fault hits both.
struct Site {
    // The order matters when this is dropped: writers end when their databases have ended.
    cluster: Cluster,
    databases: Vec<Database>,
    storage: Storage,
}

fn shell(script: &str) {
    run(Command::new("sh").args(["-ec", script])).ok();
}

impl Site {
    /// Moves this thread to its own network and mounts. There the databases have their usual ports, a
    /// firewall can split the cluster, and no other test keeps a volume mounted.
    fn start(storage: Storage) -> Option<Site> {
        let tools = [("runc", "runc"), ("ip", "iproute2"), ("nft", "nftables")];
        if !images::available() || !tools.iter().all(|(tool, package)| have(tool, package)) {
            return None;
        }
        // Builds and the reservation of addresses need the network of the machine.
        let _ = (images::layout("redis"), program("conductd"));
        // A snapshot at a random moment would change the pauses and the free space that these tests measure.
        let mut cluster = Cluster::with(0, &["conduct.snapshots.first-after=1h"]);
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        shell("mount --make-rprivate /; ip link set lo up");
        if storage == Storage::SmallDisk {
            let folder = cluster.folder().join("n1");
            shell(&format!("mkdir {folder:?}; mount -t tmpfs -o size=1g,mode=700 disk {folder:?}"));
        }
        for _ in 0..3 {
            let node = cluster.add();
            cluster.start_node(node);
        }
        cluster.settle();
        let mut site = Site { cluster, databases: Vec::new(), storage };
        for (name, engine) in [("postgres", Engine::Postgres), ("redis", Engine::Redis)] {
            let id = site.deploy(engine, "data", 0);
            let writers = Writers::start(engine, site.cluster.nodes().iter().map(Node::ip));
            site.databases.push(Database { name, id, writers });
        }
        site.check();
        // In place of the thousand syncs of initdb.
        run(Command::new("sync").arg("-f").arg(site.folder_of(&site.databases[0]))).ok();
        Some(site)
    }

    fn deploy(&self, engine: Engine, volume: &str, node: usize) -> String {
        let (image, script, path) = match engine {
            Engine::Postgres => ("postgres", POSTGRES, "/var/lib/postgresql/data"),
            Engine::Redis => ("redis", REDIS, "/data"),
        };
        let size = match self.storage {
            Storage::Sized => format!("--size {SIZE_MIB}MiB"),
            Storage::SmallDisk => String::new(),
        };
        self.change(&format!("volume create {image}/{volume} --node {} {size}", self.ip(node)));
        let mut load = self.cluster[node].conduct(&["load", "-q", "--name", image]);
        load.arg(images::layout(image)).args(["--volume", &format!("{volume}={path}")]);
        load.args(["--user", image, "--network", "host", "--disk-space", "300MiB"]);
        let loaded = run(load.args(["--command", &format!("[sh, \"-ec\", {script:?}]")]));
        let id = loaded.ok().trim().to_owned();
        self.cluster[node].scale(&id, 1);
        id
    }

    fn ip(&self, node: usize) -> String {
        self.cluster[node].ip().to_string()
    }

    fn conduct(&self, line: &str) -> Ran {
        run(&mut self.cluster[0].conduct(&Vec::from_iter(line.split_whitespace())))
    }

    /// Runs a command that has to succeed.
    #[track_caller]
    fn change(&self, line: &str) {
        self.conduct(line).ok();
    }

    fn volume(&self, through: usize, database: &Database) -> Result<Value, String> {
        self.cluster[through].json(&format!("/v2/volumes/{}", database.volume()))
    }

    fn node_of(&self, database: &Database) -> usize {
        let volume = eventually("the volume is known", || self.volume(0, database));
        (0..3).find(|node| volume["copy"]["host"] == self.ip(*node)).unwrap()
    }

    /// The node of both databases.
    fn home(&self) -> usize {
        self.node_of(&self.databases[0])
    }

    /// Where the node keeps the files of a database.
    fn folder_of(&self, database: &Database) -> PathBuf {
        let volume = self.volume(0, database).unwrap();
        let volumes = self.cluster[self.node_of(database)].folder().join("volumes");
        let copy = volumes.join(database.volume()).join(volume["copy"]["epoch"].as_str().unwrap());
        copy.join(if self.storage == Storage::Sized { "mount/data" } else { "data" })
    }

    fn processes(&self) -> Vec<u32> {
        self.databases.iter().flat_map(|it| it.writers.processes()).collect()
    }

    /// Waits until each database is ready and has acknowledged a new write.
    #[track_caller]
    fn wait_for_writes(&self, through: usize) {
        let (since, node) = (Instant::now(), &self.cluster[through]);
        for Database { name, id, writers } in &self.databases {
            within(time_limit(), &format!("{name} acknowledges writes"), || {
                let (last, errors) = {
                    let history = writers.history();
                    (history.last_write, history.errors.clone())
                };
                // Asking the node in each round would keep the processors busy.
                if last.is_none_or(|(at, _)| at < since) && since.elapsed() < LEASE * 6 {
                    return Err(String::new());
                }
                let instances = node.instances(id)?;
                let is_ready = matches!(&instances[..], [it] if it.is_ready);
                holds(is_ready && last.is_some_and(|(at, _)| at >= since), "")
                    .map_err(|_| format!("{errors:?} {:?} {:?}", node.events(id), node.output(id)))
            });
        }
    }

    /// Writes work, all acknowledged ones are on the node of the volume, and there was one writer.
    #[track_caller]
    fn check(&self) {
        self.cluster.settle();
        self.wait_for_writes(0);
        for database @ Database { name, writers, .. } in &self.databases {
            let ip = || self.cluster[self.node_of(database)].ip();
            let lost = eventually("the database can be read", || writers.lost_writes(ip()));
            assert!(lost.is_empty(), "{name} has lost the writes {lost:?}");
            let history = writers.history();
            let (positions, pids) = (&history.repeated_positions, &history.concurrent_processes);
            assert!(positions.is_empty(), "{name} has acknowledged twice: {positions:?}");
            assert!(pids.is_empty(), "{name} had two instances at once: {pids:?}");
        }
    }

    /// Repeats a fault, which gets the number of the run and the node of the databases, and repairs
    /// what it has broken.
    fn repeat(&mut self, name: &str, mut fault: impl FnMut(&mut Site, usize, usize)) {
        let count = |site: &Site| {
            Vec::from_iter(site.databases.iter().map(|it| it.writers.history().acknowledged.len()))
        };
        let (before, runs) = (count(self), if runs_long_tests() { 20 } else { 2 });
        let mut pauses = [Vec::new(), Vec::new()];
        for run in 0..runs {
            println!("{name}: run {run}");
            for database in &self.databases {
                // This forgives earlier failures. Otherwise restarts would wait up to a minute.
                self.cluster[0].scale(&database.id, 1);
                let mut history = database.writers.history();
                history.longest_pause = Duration::ZERO;
                history.errors.clear();
            }
            let (home, begin) = (self.home(), count(self));
            eventually("there are fresh writes to lose", || {
                let now = count(self);
                holds(now.iter().zip(&begin).all(|(now, begin)| now - begin >= 20), now)
            });
            fault(self, run, home);
            self.check();
            for (database, pauses) in self.databases.iter().zip(&mut pauses) {
                pauses.push(database.writers.history().longest_pause);
            }
        }
        for (at, after) in count(self).into_iter().enumerate() {
            println!(
                "{name}, {runs} runs: {} has all {} acknowledged writes; it paused for {}",
                self.databases[at].name,
                after - before[at],
                summary(&mut pauses[at])
            );
        }
    }

    fn wait_until_down(&self, home: usize) {
        for database in &self.databases {
            eventually("the other nodes have given up the node of the volume", || {
                std::thread::sleep(Duration::from_millis(200));
                let volume = self.volume((home + 1) % 3, database)?;
                holds(volume["state"] == "node down", volume)
            });
        }
    }

    fn signal_node(&self, node: usize, signal: &str) {
        self.cluster[node].processes().into_iter().for_each(|pid| kill(pid, signal));
    }

    /// Like a power failure: volumes with their own file system lose what was not synced.
    fn cut_power(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.signal_node(*node, "STOP"));
        nodes.iter().for_each(|node| cut_power(&mut self.cluster[*node]));
    }

    /// Changes each volume at the same time.
    fn change_volumes(&self, verb: &str, rest: &str) {
        std::thread::scope(|scope| {
            for volume in self.databases.iter().map(Database::volume) {
                scope.spawn(move || self.change(&format!("volume {verb} {volume} {rest}")));
            }
        });
    }

    /// Waits until the databases have failed to write, and the cluster says why.
    fn expect_no_space(&self, folders: &[PathBuf]) {
        for database in &self.databases {
            let Database { name, id, writers } = database;
            eventually(&format!("{name} finds no space"), || {
                let errors = format!("{:?}", writers.history().errors);
                // The node gives up its reserve, and PostgreSQL removes old files. Redis would need many
                // minutes to use that space.
                folders.iter().for_each(|folder| drop(fill(folder)));
                // Redis exits, and only its log says why. A node with a full disk cannot keep the log.
                let says_why = || match self.storage {
                    // The code of PostgreSQL for a full disk.
                    _ if errors.contains("C53100") => true,
                    Storage::Sized => {
                        // A write of which only a part fits is short, and has no error code.
                        let pattern = "No.space.left|Short.write|AOF.write.error";
                        let logs = self.conduct(&format!("logs {id} --previous --grep {pattern}"));
                        ["No space left", "AOF"].iter().any(|it| logs.stdout.contains(it))
                    }
                    Storage::SmallDisk => *name == "redis",
                };
                holds(errors != "{}" && says_why(), &errors)
            });
            let text = format!("the volume {} is nearly full", database.volume());
            for command in [format!("why {id}"), "info".to_owned()] {
                eventually(&format!("conduct {command} names the volume"), || {
                    let said = self.conduct(&command);
                    holds(said.stdout.contains(&text) || said.stderr.contains(&text), said)
                });
            }
        }
    }

    fn last_full_event(&self, node: usize, database: &Database) -> Option<Value> {
        let text = format!("the volume {} is nearly full", database.volume());
        let events = self.cluster[node].json("/v2/events?count=100").unwrap();
        events.as_array().unwrap().iter().rfind(|it| it.to_string().contains(&text)).cloned()
    }

    /// Fills the file systems of these folders, and returns the files that do it.
    fn fill_up(&self, home: usize, folders: &[PathBuf]) -> Vec<PathBuf> {
        let before = Vec::from_iter(self.databases.iter().map(|it| self.last_full_event(home, it)));
        let fillers = Vec::from_iter(folders.iter().map(|folder| fill(folder)));
        for (database, before) in self.databases.iter().zip(before) {
            eventually("an event names the volume", || {
                let event = self.last_full_event(home, database);
                holds(event.is_some() && event != before, event)
            });
        }
        // The node still writes changes to its own store.
        for command in ["drain", "undrain"] {
            let ip = self.ip((home + 1) % 3);
            run(&mut self.cluster[home].conduct(&["node", command, &ip])).ok();
        }
        // This comes last, because it also takes the space that the node had in reserve.
        self.expect_no_space(folders);
        fillers
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if self.storage == Storage::SmallDisk {
            self.cluster[0].kill_all();
            unmount_below(self.cluster[0].folder());
        }
    }
}

fn fill(folder: &Path) -> PathBuf {
    let path = folder.join("filler");
    let mut file = File::options().create(true).append(true).open(&path).unwrap();
    let owner = folder.metadata().unwrap();
    std::os::unix::fs::fchown(&file, Some(owner.uid()), Some(owner.gid())).unwrap();
    for bytes in [1 << 24, 1 << 18, 1 << 12] {
        let end = || file.metadata().unwrap().len() as i64;
        while nix::fcntl::posix_fallocate(&file, end(), bytes).is_ok() {}
    }
    while file.write_all(&[0; 512]).is_ok() {}
    path
}

fn summary(times: &mut [Duration]) -> String {
    times.sort();
    format!("{:.1?} (median), {:.1?} (most)", times[times.len() / 2], times[times.len() - 1])
}

#[test]
fn databases_survive_kills_and_power_failures() {
    let Some(mut site) = Site::start(Storage::Sized) else { return };
    site.repeat("killed instance", |site, _, home| {
        for Database { id, .. } in &site.databases {
            let pid = site.cluster[home].instances(id).unwrap()[0].pid;
            kill(pid, "KILL");
            wait_ended(pid);
        }
    });
    site.repeat("killed daemon", |site, _, home| {
        let before = site.processes();
        site.cluster[home].kill();
        site.wait_for_writes((home + 1) % 3);
        site.cluster.start_node(home);
        site.check();
        assert_eq!(site.processes(), before, "the new daemon takes the instances over");
    });
    site.repeat("killed node", |site, run, home| {
        site.cut_power(&[home]);
        if run % 3 == 1 {
            site.wait_until_down(home);
        }
        site.cluster.start_node(home);
    });

    let mut times = Vec::new();
    site.repeat("power failure of all nodes", |site, run, home| {
        const ORDERS: [[usize; 3]; 6] =
            [[0, 1, 2], [1, 2, 0], [2, 0, 1], [0, 2, 1], [2, 1, 0], [1, 0, 2]];
        site.cut_power(&[0, 1, 2]);
        let order = ORDERS[run % ORDERS.len()];
        let needed = if order[2] == home { 2 } else { 1 };
        for (at, node) in order.into_iter().enumerate() {
            let started_at = Instant::now();
            site.cluster.start_node(node);
            within(time_limit(), "the node answers", || site.cluster[node].get("/readyz"));
            if at == needed {
                site.wait_for_writes(node);
                times.push(started_at.elapsed());
                assert!(started_at.elapsed() <= RETURN_TIME_MAX, "{order:?}: {times:?}");
            } else if at == 1 {
                eventually("the majority works", || site.cluster[node].ready());
            }
        }
    });
    println!("ready after the return of the majority and the node: {}", summary(&mut times));

    // The checks can fail: each of them notices a second Redis on an empty volume.
    site.deploy(Engine::Redis, "second", 1);
    let writers = &site.databases[1].writers;
    eventually("the second writer is noticed", || {
        let lost = writers.lost_writes(site.cluster[1].ip())?.len();
        let history = writers.history();
        let counts = [lost, history.repeated_positions.len(), history.concurrent_processes.len()];
        holds(!counts.contains(&0), counts)
    });
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn databases_keep_running_without_their_majority_and_lose_nothing() {
    let Some(mut site) = Site::start(Storage::Sized) else { return };
    let outlast_leases = |site: &Site, home, pids: Vec<u32>| {
        let since = Instant::now();
        site.wait_until_down(home);
        eventually("the databases write although a lease would have ended", || {
            let is_late = |it: &Database| {
                it.writers.history().last_write.is_some_and(|(at, _)| at > since + LEASE)
            };
            holds(site.databases.iter().all(is_late), "not yet")
        });
        assert_eq!(site.processes(), pids);
    };
    site.repeat("split", |site, _, home| {
        let (pids, ip) = (site.processes(), site.ip(home));
        let others = [1, 2].map(|step| site.ip((home + step) % 3)).join(", ");
        // Clients still reach both sides.
        shell(&format!(
            "nft 'table ip split {{ chain input {{ type filter hook input priority 0
                ip saddr {ip} ip daddr {{ {others} }} drop
                ip daddr {ip} ip saddr {{ {others} }} drop; }}; }}'"
        ));
        outlast_leases(site, home, pids);
        shell("nft delete table ip split");
    });
    site.repeat("frozen daemon", |site, _, home| {
        let pids = site.processes();
        site.cluster[home].signal("STOP");
        outlast_leases(site, home, pids);
        site.cluster[home].signal("CONT");
    });
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn databases_survive_a_frozen_node_and_its_full_disk() {
    let Some(mut site) = Site::start(Storage::SmallDisk) else { return };
    site.repeat("frozen node", |site, _, home| {
        let pids = site.processes();
        site.signal_node(home, "STOP");
        site.wait_until_down(home);
        // The databases wake up first, and acknowledge writes although their node is down.
        pids.iter().for_each(|pid| kill(*pid, "CONT"));
        site.signal_node(home, "CONT");
        site.check();
        assert_eq!(site.processes(), pids);
    });
    site.repeat("full disk of the node", |site, _, home| {
        let fillers = site.fill_up(home, &[site.cluster[home].folder().to_owned()]);
        fillers.iter().for_each(|it| fs::remove_file(it).unwrap());
        wait_for_room(site);
    });
}

fn wait_for_room(site: &Site) {
    for database in &site.databases {
        eventually("the volume has room again", || {
            let volume = site.volume(0, database)?;
            holds(volume["state"] == "ready", volume)
        });
    }
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn databases_survive_drains_moves_and_full_volumes() {
    let Some(mut site) = Site::start(Storage::Sized) else { return };
    site.repeat("drain", |site, _, home| {
        let (pids, ip) = (site.processes(), site.ip(home));
        site.conduct(&format!("node drain {ip}")).failed(4, "--move-volumes");
        assert_eq!(site.processes(), pids);
        // With one node left, the databases stay together.
        let other = site.ip((home + 2) % 3);
        site.change(&format!("node drain {other}"));
        site.change(&format!("node drain {ip} --move-volumes"));
        assert!(site.databases.iter().all(|it| site.node_of(it) == (home + 1) % 3));
        [ip, other].iter().for_each(|ip| site.change(&format!("node undrain {ip}")));
    });
    site.repeat("move", |site, _, home| {
        site.change_volumes("move", &format!("--to {}", site.ip((home + 1) % 3)));
        assert!(site.databases.iter().all(|it| site.node_of(it) == (home + 1) % 3));
    });
    site.repeat("power failure during a move", |site, run, home| {
        let target = (home + 1) % 3;
        site.change_volumes("move", &format!("--to {} --no-wait", site.ip(target)));
        within(time_limit(), "the move reaches the stage of this run", || {
            let volume = site.volume(0, &site.databases[0])?;
            let is_late = volume["isSwitching"] == true || volume["nextCopy"].is_null();
            holds(is_late || run % 3 == 2, volume)
        });
        let victim = [home, target][run % 2];
        site.cut_power(&[victim]);
        site.cluster.start_node(victim);
        site.cluster.settle();
        for database in &site.databases {
            eventually("the move has finished or failed", || {
                let volume = site.volume(0, database)?;
                holds(volume["nextCopy"].is_null(), volume)
            });
        }
        site.check();
        site.change(&format!("volume move redis/data --to {}", site.ip(site.home())));
    });

    let mut size_mib = SIZE_MIB;
    site.repeat("full volume", |site, run, home| {
        let folders =
            |site: &Site| Vec::from_iter(site.databases.iter().map(|it| site.folder_of(it)));
        site.fill_up(home, &folders(site));
        if run % 3 == 1 {
            size_mib += 24;
            site.change_volumes("resize", &format!("{size_mib}MiB"));
            site.check();
        }
        folders(site).iter().for_each(|it| fs::remove_file(it.join("filler")).unwrap());
        wait_for_room(site);
    });
}
