//! Kills a daemon at different system calls of one command. Afterwards the command has either taken
//! effect or not, and it can be repeated.
//!
//! `strace` kills at the n-th call of a kind. It counts for each thread separately.

use std::fs;
use std::path::Path;

use conduct_tests::strace::Tracer;
use conduct_tests::tools::have;
use conduct_tests::{Bundle, Cluster, Node, eventually, holds, http, runs_long_tests};

/// Kinds of calls in the syntax of `strace`. `?` marks calls that some kernels do not have.
const SYNC: &str = "?fsync,?fdatasync";
const RENAME: &str = "?rename,?renameat,?renameat2";
const RECORD: &str = "?pwrite64";
const WRITE: &str = "?write";

/// A call at which the daemon is killed: its kind and its number.
type CrashPoint = (&'static str, u32);

/// A few points of each kind, or all of them in long test runs.
fn crash_points() -> Vec<CrashPoint> {
    if runs_long_tests() {
        let all = [(SYNC, 12), (RENAME, 6), (RECORD, 24), (WRITE, 40)];
        return all.iter().flat_map(|&(call, count)| (1..=count).map(move |n| (call, n))).collect();
    }
    vec![(SYNC, 1), (SYNC, 2), (RENAME, 1), (RECORD, 3), (WRITE, 2), (WRITE, 9)]
}

/// A node for these tests. `None` without strace.
fn start() -> Option<Cluster> {
    have("strace", "strace").then(|| Cluster::with(1, &["conduct.archives.retain=1s"]))
}

/// Sends a request. Returns the status unless the daemon died before.
fn request(node: &Node, method: &str, path: &str) -> Option<u16> {
    let response = http::request(node.control(), method, path, &[], b"");
    response.ok().map(|response| response.status)
}

/// Kills the daemon while `command` runs, and restarts it. Returns the result of `command`.
fn crash<T>(cluster: &mut Cluster, point: CrashPoint, command: impl FnOnce(&Node) -> T) -> T {
    let (call, number) = point;
    let tracer = Tracer::attach(&cluster[0], call, &format!("signal=SIGKILL:when={number}"));
    let result = command(&cluster[0]);
    // If the command has fewer calls, the daemon dies now.
    cluster[0].kill();
    drop(tracer);
    cluster.start_node(0);
    eventually("the daemon is ready again", || cluster[0].ready());
    result
}

/// Waits until the requested number of instances runs, without additional processes. Returns it.
fn wait_consistent(cluster: &Cluster, id: &str, case: &str) -> usize {
    let bundle = cluster[0].bundle(id).unwrap_or_else(|error| panic!("{case}: {error}"));
    let scale = bundle["bundleScale"]["scale"].as_u64().unwrap_or_default() as usize;
    cluster.wait_running(0, id, scale);
    eventually(&format!("{case}: only the shown processes run"), || {
        let processes = instance_processes(&cluster[0]);
        let shown = cluster[0].instances(id)?;
        let all_shown = shown.iter().all(|it| processes.contains(&it.pid));
        holds(processes.len() == shown.len() && all_shown, (&processes, &shown))
    });
    scale
}

/// Processes that run the program of [`Bundle::ready`].
fn instance_processes(node: &Node) -> Vec<u64> {
    let is_instance = |pid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "ready")
    };
    node.processes().into_iter().filter(is_instance).map(u64::from).collect()
}

#[track_caller]
fn wait_empty(folder: &Path, case: &str) {
    eventually(&format!("{case}: {} is empty", folder.display()), || {
        let entries = fs::read_dir(folder).map_err(|error| error.to_string())?;
        let names: Vec<_> = entries.filter_map(|entry| Some(entry.ok()?.file_name())).collect();
        holds(names.is_empty(), &names)
    });
}

#[test]
fn an_interrupted_load_is_complete_or_leaves_nothing_and_can_be_repeated() {
    let Some(mut cluster) = start() else {
        return;
    };
    for (number, point) in crash_points().into_iter().enumerate() {
        let case = format!("load, {point:?}");
        let app = Bundle::ready(cluster.folder(), &format!("app{number}"), "");
        let response = crash(&mut cluster, point, |node| app.load(node.control()).ok());
        let is_acknowledged = response.is_some_and(|response| response.status == 200);
        let loaded = cluster[0].bundles().unwrap();
        assert!(loaded.len() == 1 || (loaded.is_empty() && !is_acknowledged), "{case}: {loaded:?}");
        wait_empty(&cluster[0].folder().join("incoming"), &case);

        let id = cluster.load(0, &app);
        assert!(app.file_name().contains(&id), "{case}: {id}");
        cluster.run(0, &id, 1);
        cluster.run(0, &id, 0);
        cluster[0].unload(&id);
        wait_empty(&cluster[0].folder().join("archives"), &case);
    }
}

#[test]
fn an_interrupted_start_runs_one_instance_or_none() {
    let Some(mut cluster) = start() else {
        return;
    };
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));
    for point in crash_points() {
        let case = format!("start, {point:?}");
        let status = crash(&mut cluster, point, |node| {
            let status = request(node, "PUT", &format!("/v2/bundles/{id}?scale=1"));
            // The crash can also come while the instance starts.
            while node.is_running()
                && node.instances(&id).is_ok_and(|it| !it.iter().any(|it| it.is_ready))
            {
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            status
        });
        let scale = wait_consistent(&cluster, &id, &case);
        assert!(scale == 1 || status != Some(200), "{case}: an acknowledged change is lost");
        cluster.run(0, &id, 1);
        cluster.run(0, &id, 0);
        wait_consistent(&cluster, &id, &case);
    }
}

#[test]
fn an_interrupted_stop_is_completed() {
    let Some(mut cluster) = start() else {
        return;
    };
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));
    for point in crash_points() {
        let case = format!("stop, {point:?}");
        cluster.run(0, &id, 1);
        let status = crash(&mut cluster, point, |node| {
            let status = request(node, "PUT", &format!("/v2/bundles/{id}?scale=0"));
            while node.is_running() && node.instances(&id).is_ok_and(|it| !it.is_empty()) {
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            status
        });
        let scale = wait_consistent(&cluster, &id, &case);
        assert!(scale == 0 || status != Some(200), "{case}: an acknowledged change is lost");
    }
}

#[test]
fn an_interrupted_unload_is_complete_or_has_no_effect() {
    let Some(mut cluster) = start() else {
        return;
    };
    let app = Bundle::ready(cluster.folder(), "app", "");
    for point in crash_points() {
        let case = format!("unload, {point:?}");
        let id = cluster.load(0, &app);
        let path = format!("/v2/bundles/{id}");
        let status = crash(&mut cluster, point, |node| request(node, "DELETE", &path));
        if cluster[0].bundle(&id).is_ok() {
            assert_ne!(status, Some(200), "{case}: the bundle is loaded again");
            cluster.run(0, &id, 1);
            cluster.run(0, &id, 0);
            cluster[0].unload(&id);
        }
        wait_empty(&cluster[0].folder().join("archives"), &case);
    }
}
