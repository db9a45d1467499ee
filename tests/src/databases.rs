//! Clients that continuously write to PostgreSQL and Redis, with black-box checks for lost writes
//! and split brain.
//!
//! Each database stores one list. A write appends a unique value and returns its position. A
//! database that runs on a duplicate or stale volume copy is missing some values, so it returns a
//! position that was already used.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use crate::{Node, kill, run, unmount_below};

const WRITE_INTERVAL: Duration = Duration::from_millis(25);
const CONNECT_INTERVAL: Duration = Duration::from_millis(200);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for database responses. Longer than any injected freeze, so that late acknowledgments
/// are recorded too.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Python script that issues `EXT4_IOC_SHUTDOWN` without a flush, discarding all unsynced writes.
/// To protect the host's disks, it accepts only loop devices (major number 7).
const SHUTDOWN_SCRIPT: &str = "
import fcntl, os, struct, sys
directory = os.open(sys.argv[1], os.O_RDONLY)
assert os.path.ismount(sys.argv[1]) and os.major(os.fstat(directory).st_dev) == 7
fcntl.ioctl(directory, 0x8004587D, struct.pack('I', 2))
";

/// Simulates a power failure: kills all of the node's processes and discards unsynced writes on
/// volumes that have their own filesystem.
pub fn cut_power(node: &mut Node) {
    node.processes().into_iter().for_each(|pid| kill(pid, "STOP"));
    let volumes = node.dir().join("volumes");
    let mounts = fs::read_to_string("/proc/thread-self/mounts").expect("/proc is mounted");
    let paths = mounts.lines().filter_map(|line| line.split(' ').nth(1).map(Path::new));
    let paths = Vec::from_iter(paths.filter(|path| path.starts_with(&volumes)));
    for path in &paths {
        run(Command::new("python3").args(["-ISc", SHUTDOWN_SCRIPT]).arg(path)).ok();
    }

    node.kill_all();
    unmount_below(&volumes);
    // Other nodes' shims hold copies of the mounts, which only removing the mount point releases.
    for path in paths {
        fs::remove_dir(path).expect("a mount point is empty");
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Engine {
    Postgres,
    Redis,
}

impl Engine {
    fn port(self) -> u16 {
        match self {
            Engine::Postgres => 5432,
            Engine::Redis => 6379,
        }
    }

    /// Returns the process name of the database server.
    fn process_name(self) -> &'static str {
        match self {
            Engine::Postgres => "postgres",
            Engine::Redis => "redis-server",
        }
    }
}

/// A database connection for appending to and reading the test list.
#[derive(Debug)]
pub struct Connection {
    engine: Engine,
    stream: BufReader<TcpStream>,
}

impl Connection {
    fn open(engine: Engine, ip: Ipv4Addr) -> io::Result<Connection> {
        Connection::open_with_timeout(engine, ip, RESPONSE_TIMEOUT)
    }

    /// Connects to the database. `timeout` applies to connecting and to each response.
    pub fn open_with_timeout(
        engine: Engine,
        ip: Ipv4Addr,
        timeout: Duration,
    ) -> io::Result<Connection> {
        let stream = TcpStream::connect_timeout(&(ip, engine.port()).into(), timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut connection = Connection { engine, stream: BufReader::new(stream) };
        if engine == Engine::Postgres {
            connection.send_postgres(b"", b"\0\x03\0\0user\0postgres\0\0")?;
            // Pad the rows, so that writes hit a full disk within a second.
            connection.query(
                "CREATE TABLE IF NOT EXISTS writes \
                 (place int PRIMARY KEY, value int, filling char(300) DEFAULT '')",
            )?;
        }
        Ok(connection)
    }

    /// Appends `value` to the list and returns its 1-based position.
    pub fn append(&mut self, value: u64) -> io::Result<u64> {
        let response = match self.engine {
            Engine::Postgres => self.query(&format!(
                "INSERT INTO writes SELECT coalesce(max(place), 0) + 1, {value} FROM writes \
                 RETURNING place"
            )),
            Engine::Redis => self.send_redis(&format!("RPUSH writes {value:064}")),
        };
        response?.pop().ok_or_else(|| io::Error::other("the response is empty"))
    }

    pub fn count(&mut self) -> io::Result<u64> {
        let response = match self.engine {
            Engine::Postgres => self.query("SELECT count(*) FROM writes"),
            Engine::Redis => self.send_redis("LLEN writes"),
        };
        response?.pop().ok_or_else(|| io::Error::other("the response is empty"))
    }

    pub fn read_all(&mut self) -> io::Result<Vec<u64>> {
        match self.engine {
            Engine::Postgres => self.query("SELECT value FROM writes ORDER BY place"),
            Engine::Redis => self.send_redis("LRANGE writes 0 -1"),
        }
    }

    fn query(&mut self, sql: &str) -> io::Result<Vec<u64>> {
        self.send_postgres(b"Q", format!("{sql}\0").as_bytes())
    }

    /// Sends a PostgreSQL protocol message and waits for the transaction to commit. Returns the
    /// result rows, each a single number.
    fn send_postgres(&mut self, kind: &[u8], body: &[u8]) -> io::Result<Vec<u64>> {
        let length = (body.len() as u32 + 4).to_be_bytes();
        self.stream.get_mut().write_all(&[kind, &length, body].concat())?;

        let mut rows = Vec::new();
        loop {
            let mut head = [0; 5];
            self.stream.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
            self.stream.read_exact(&mut body)?;
            match kind {
                // Skip the column count and the length of the first column.
                b'D' => rows.push(number(&String::from_utf8_lossy(&body[6..]))?),
                b'E' => {
                    return Err(io::Error::other(
                        String::from_utf8_lossy(&body).replace('\0', " "),
                    ));
                }
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }

    /// Sends a Redis command whose response must be a number or a list of numbers.
    fn send_redis(&mut self, command: &str) -> io::Result<Vec<u64>> {
        self.stream.get_mut().write_all(format!("{command}\r\n").as_bytes())?;
        let mut lines = self.stream.by_ref().lines();
        let mut next = || lines.next().unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()));
        let first = next()?;
        match first.split_at_checked(1) {
            Some((":", text)) => Ok(vec![number(text)?]),
            // Each element follows a line with its length.
            Some(("*", count)) => {
                (0..number(count)?).map(|_| next().and_then(|_| number(&next()?))).collect()
            }
            _ => Err(io::Error::other(first)),
        }
    }
}

fn number(text: &str) -> io::Result<u64> {
    text.parse().map_err(io::Error::other)
}

/// Observations recorded by the clients of one database.
#[derive(Default, Debug)]
pub struct History {
    /// The values that the database acknowledged appending to the test list, keyed by their
    /// position in the list.
    pub acknowledged: BTreeMap<u64, u64>,
    /// When the latest acknowledged write was sent, and to which node.
    pub last_write: Option<(Instant, Ipv4Addr)>,
    /// The longest time between two acknowledged writes.
    pub longest_pause: Duration,
    /// Error messages of failed writes, excluding "connection refused".
    pub errors: BTreeSet<String>,
    /// List positions that the database assigned to more than one write. The test only appends to
    /// the list, so a repeated position indicates a lost write or split brain.
    pub repeated_positions: Vec<u64>,
    /// PIDs of database instances that were seen running simultaneously.
    pub concurrent_processes: BTreeSet<u32>,
    sent: u64,
}

#[derive(Default, Debug)]
struct Shared {
    history: Mutex<History>,
    is_stopped: AtomicBool,
}

impl Shared {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sleeps for `duration`, then returns whether the writers should keep running.
    fn pause(&self, duration: Duration) -> bool {
        sleep(duration);
        !self.is_stopped.load(Ordering::Relaxed)
    }

    fn write_to(&self, engine: Engine, ip: Ipv4Addr) -> io::Result<()> {
        let mut connection = Connection::open(engine, ip)?;
        while self.pause(WRITE_INTERVAL) {
            let value = self.next_value();
            let sent_at = Instant::now();
            let position = connection.append(value)?;

            let mut history = self.history();
            if history.acknowledged.contains_key(&position) {
                history.repeated_positions.push(position);
            }
            history.acknowledged.entry(position).or_insert(value);
            if let Some((before, _)) = history.last_write.replace((sent_at, ip)) {
                history.longest_pause = history.longest_pause.max(before.elapsed());
            }
        }
        Ok(())
    }

    fn next_value(&self) -> u64 {
        let mut history = self.history();
        history.sent += 1;
        history.sent
    }
}

/// Background threads that write to the database through each node, and check that the database
/// never runs twice at the same time. They stop on drop.
#[derive(Debug)]
pub struct Writers {
    engine: Engine,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Writers {
    /// Starts one database writer per node. The calling thread must be in a dedicated network
    /// namespace. The database must share that namespace by running with `network = host`.
    pub fn start(engine: Engine, nodes: impl Iterator<Item = Ipv4Addr>) -> Writers {
        let mut writers = Writers { engine, shared: Arc::default(), threads: Vec::new() };
        for ip in nodes {
            writers.repeat(CONNECT_INTERVAL, move |shared| match shared.write_to(engine, ip) {
                Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => {
                    shared.history().errors.insert(error.to_string());
                }
                _ => {}
            });
        }

        let mut foreign = HashSet::new();
        writers.repeat(SAMPLE_INTERVAL, move |shared| {
            let found = instances(engine, &mut foreign);
            // Recheck the PIDs: one process may exit and its successor start during the /proc scan.
            if found.len() > 1 && found.iter().all(|(pid, seen)| namespace(*pid, "pid") == *seen) {
                shared.history().concurrent_processes.extend(found.into_keys());
            }
        });
        writers
    }

    fn repeat(&mut self, interval: Duration, mut work: impl FnMut(&Shared) + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        self.threads.push(std::thread::spawn(move || {
            while shared.pause(interval) {
                work(&shared);
            }
        }));
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.shared.history()
    }

    /// Returns the main PID of each database instance across all nodes.
    pub fn processes(&self) -> Vec<u32> {
        instances(self.engine, &mut HashSet::new()).into_keys().collect()
    }

    /// Returns the acknowledged writes that are missing from the database at `ip`. Each test write
    /// appends to a list, so writes are identified by their position in that list.
    pub fn lost_writes(&self, ip: Ipv4Addr) -> Result<Vec<u64>, String> {
        let acknowledged = self.history().acknowledged.clone();
        let stored =
            Connection::open(self.engine, ip).and_then(|mut connection| connection.read_all());
        let stored = stored.map_err(|error| error.to_string())?;
        let is_lost = |(at, value): &(u64, u64)| stored.get(*at as usize - 1) != Some(value);
        Ok(acknowledged.into_iter().filter(is_lost).map(|(at, _)| at).collect())
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let panics = self.threads.drain(..).filter_map(|thread| thread.join().err()).count();
        assert!(panics == 0 || std::thread::panicking(), "a client has panicked");
    }
}

/// Returns the identifier of one of a process's namespaces, or `None` if the process has exited.
fn namespace(pid: u32, kind: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok()
}

/// Returns when a process started, in clock ticks since boot, or `None` if it has exited.
fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()
}

/// Finds the containers that run the database `engine`, and returns the main PID and the PID
/// namespace of each. Only searches this thread's network namespace. PIDs from other namespaces are
/// cached in `foreign`, so that later calls can skip them.
fn instances(engine: Engine, foreign: &mut HashSet<u32>) -> BTreeMap<u32, Option<PathBuf>> {
    let network = fs::read_link("/proc/thread-self/ns/net").ok();
    let entries = fs::read_dir("/proc").expect("/proc is mounted");
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let (own, others): (Vec<u32>, _) =
        pids.partition(|pid| !foreign.contains(pid) && namespace(*pid, "net") == network);
    *foreign = HashSet::from_iter(others);

    let is_server = |pid: &u32| {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        name.trim_end() == engine.process_name()
    };
    // The main process is the oldest. It does not have the lowest PID after PIDs wrap around.
    let by_age: BTreeSet<(u64, u32)> =
        own.into_iter().filter(is_server).filter_map(|pid| Some((start_time(pid)?, pid))).collect();
    let mut seen = BTreeSet::new();
    by_age
        .into_iter()
        .map(|(_, pid)| (pid, namespace(pid, "pid")))
        .filter(|(_, pid_namespace)| pid_namespace.is_some() && seen.insert(pid_namespace.clone()))
        .collect()
}
