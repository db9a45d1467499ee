//! Tests that stop, kill or upgrade a daemon while its instances are running.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conduct_tests::strace::Tracer;
use conduct_tests::tools::{have, have_root, skip};
use conduct_tests::{
    Bundle, Cluster, eventually, holds, is_alive, kill, run, runs_long_tests, wait_exited,
};
use nix::errno::Errno;
use nix::libc;
use nix::sys::signal;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

const INSTANCES: usize = 10;

/// Maximum time for a restarted daemon to adopt its instances. The target is 2 s on an idle
/// machine.
const ADOPTION_TIME_MAX: Duration = Duration::from_secs(10);

#[test]
fn repeatedly_killed_daemon_adopts_its_instances_each_time() {
    let mut cluster = Cluster::start(1);
    let more = format!("max-per-node = {INSTANCES}");
    let id = cluster.load(0, &Bundle::ready(cluster.dir(), "app", &more));
    cluster.run(0, &id, INSTANCES);
    let before = cluster[0].instances(&id).unwrap();
    let processes = cluster[0].processes().len();

    let kills = if runs_long_tests() { 50 } else { 5 };
    let mut slowest = Duration::ZERO;
    for _ in 0..kills {
        cluster[0].kill();
        cluster.start_node(0);
        let started_at = Instant::now();
        cluster[0].wait_instances(&id, &before);
        slowest = slowest.max(started_at.elapsed());
        eventually("the daemon accepts commands", || cluster[0].ready());
    }

    println!("{INSTANCES} instances were adopted within {slowest:?}");
    assert!(slowest <= ADOPTION_TIME_MAX, "{slowest:?}");
    eventually("there are no additional processes", || {
        let now = cluster[0].processes().len();
        holds(now == processes, format!("{now} processes, {processes} before"))
    });
    let events = cluster[0].events(&id).unwrap();
    let launched = events.iter().filter(|event| event.contains(".launched")).count();
    assert!(launched <= INSTANCES, "instances were restarted: {events:#?}");
}

#[test]
fn instances_together_cannot_use_all_process_ids() {
    if !have_root() {
        return;
    }

    let (cluster, id) = Cluster::running(1, 1);
    let pid = cluster[0].instances(&id).unwrap()[0].pid;
    let number = |file: &str| std::fs::read_to_string(file).unwrap().trim().parse::<u64>().unwrap();
    let cap = number(&node_cgroup_file(pid, "pids", ["max", "max"]));
    assert!(cap < number("/proc/sys/kernel/pid_max").min(number("/proc/sys/kernel/threads-max")));
}

/// Returns the path of a setting of the cgroup that contains all instances on the node of `pid`.
fn node_cgroup_file(pid: u64, controller: &str, [v1, v2]: [&str; 2]) -> String {
    // The cgroup of the process is NODE/INSTANCE/run.
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let group = |marker: &str| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
    match group(&format!(":{controller}:")) {
        Some(group) => format!("/sys/fs/cgroup/{controller}{group}/../../{controller}.{v1}"),
        None => format!("/sys/fs/cgroup{}/../../{controller}.{v2}", group("0::").unwrap()),
    }
}

#[test]
fn memory_capacity_is_the_same_after_a_restart_and_caps_all_instances() {
    if !have_root() {
        return;
    }

    let (mut cluster, id) = Cluster::running(1, 1);
    let capacity = |cluster: &Cluster| {
        eventually("the node reports its capacity", || {
            cluster[0].ready()?;
            let agents = cluster[0].json("/v2/agents")?;
            let bytes = agents[0]["resourceCapacity"]["memory"].as_u64();
            bytes.filter(|bytes| *bytes > 0).ok_or_else(|| agents.to_string())
        })
    };
    let before = capacity(&cluster);
    let pid = cluster[0].instances(&id).unwrap()[0].pid;

    let _used_memory = std::hint::black_box(vec![1_u8; 64 << 20]);
    cluster[0].kill();
    cluster.start_node(0);
    assert_eq!(capacity(&cluster), before);

    let file = node_cgroup_file(pid, "memory", ["limit_in_bytes", "max"]);
    let cap: u64 = std::fs::read_to_string(file).unwrap().trim().parse().unwrap();
    assert_eq!(cap >> 20, before >> 20);
}

#[test]
fn restarted_daemon_adopts_its_instances_even_without_seeds() {
    let (mut cluster, id) = Cluster::running(3, 3);
    let before = cluster[0].instances(&id).unwrap();
    cluster[2].stop();
    cluster.start_node(2);
    cluster[0].kill();
    cluster.start_node_with(0, &["conduct.seeds=[]"]);
    cluster.settle();
    cluster[0].wait_instances(&id, &before);
}

#[test]
fn an_upgrade_fails_no_request_and_restarts_no_instance() {
    let (cluster, id) = Cluster::running(1, 1);
    let node = &cluster[0];
    let before = node.instances(&id).unwrap();

    let is_upgraded = AtomicBool::new(false);
    let requests = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let mut requests = 0;
            while !is_upgraded.load(Ordering::Relaxed) {
                assert_eq!(node.get("/v2/bundles").unwrap().status, 200);
                requests += 1;
                // Sleep to save CPU, but only after the minimum number of requests has been sent.
                if requests > 10 {
                    std::thread::sleep(Duration::from_millis(2));
                }
            }
            requests
        });
        for _ in 0..3 {
            let upgraded = run(&mut node.conductd(&["upgrade"]));
            assert!(upgraded.ok().contains("is now running conductd"));
        }
        eventually("the daemon accepts commands", || node.ready());
        is_upgraded.store(true, Ordering::Relaxed);
        client.join().unwrap()
    });

    assert!(requests > 10, "only {requests} requests");
    node.wait_instances(&id, &before);
}

#[test]
fn a_cluster_whose_daemons_were_all_killed_runs_its_bundles_again() {
    let mut cluster = Cluster::traced(3, &[]);
    let id = cluster.load(0, &Bundle::ready(cluster.dir(), "app", ""));
    cluster.run(0, &id, 2);

    for number in 0..3 {
        cluster[number].kill();
    }
    // Restart in a different order. The first node waits for quorum.
    for number in [2, 0, 1] {
        cluster.start_node(number);
    }
    cluster.settle();

    cluster.wait_running(1, &id, 2);
    let checked = cluster.check_traces();
    assert!(checked.contains("of 3 nodes"), "{checked}");
}

#[test]
fn instance_that_exits_while_its_daemon_is_down_is_reported_and_replaced() {
    let (mut cluster, id) = Cluster::running(1, 1);
    let first = cluster[0].instances(&id).unwrap()[0].clone();

    cluster[0].kill();
    kill(first.pid, "KILL");
    wait_exited(first.pid);
    cluster.start_node(0);

    eventually("an event reports the exit", || {
        let events = cluster[0].events(&id)?;
        let is_reported = |event: &String| {
            event.contains("signal 9") && event.contains("while the daemon was down")
        };
        holds(events.iter().any(is_reported), &events)
    });
    cluster.wait_running(0, &id, 1);
    assert_ne!(cluster[0].instances(&id).unwrap()[0].pid, first.pid);
}

#[test]
fn daemon_aborts_when_its_main_loop_hangs_and_instances_keep_running() {
    if !have("strace", "strace") {
        return;
    }

    let (mut cluster, id) = Cluster::running(1, 1);
    let before = cluster[0].instances(&id).unwrap();
    let tracer = Tracer::attach_to(
        &cluster[0],
        "loop",
        "epoll_wait,epoll_pwait,futex",
        "delay_enter=9000000",
    );
    assert_eq!(cluster[0].wait_exit(), -1, "terminated by a signal");
    drop(tracer);
    let log = cluster[0].log();
    assert!(log.contains("node loop stuck"), "{log}");

    cluster.start_node(0);
    cluster[0].wait_instances(&id, &before);
}

#[test]
fn the_instances_of_a_restarted_machine_are_replaced() {
    let (mut cluster, id) = Cluster::running(3, 3);
    let before = cluster[0].instances(&id).unwrap();

    cluster[2].processes().into_iter().for_each(|pid| kill(pid, "KILL"));
    cluster[2].kill();
    cluster.start_node(2);
    cluster.settle();

    eventually("one of three instances is new", || {
        let now = cluster[0].instances(&id)?;
        let new = now.iter().filter(|instance| !before.contains(instance)).count();
        holds(
            now.len() == 3 && new == 1 && now.iter().all(|instance| instance.is_ready),
            (&now, &before),
        )
    });
    let now = cluster[0].instances(&id).unwrap();
    assert!(now.iter().all(|instance| is_alive(instance.pid)), "{now:?}");
}

/// An idle process that is unrelated to the cluster. The process is killed on drop.
struct Bystander(Pid);

impl Bystander {
    /// Spawns a process with the given PID, which `clone3` assigns atomically.
    ///
    /// Rewinding the kernel's PID counter instead would race with other processes, and would reuse
    /// PIDs that other tests believe to be dead.
    #[expect(unsafe_code, reason = "neither nix nor the standard library has clone3")]
    fn with_pid(pid: u64) -> nix::Result<Bystander> {
        let wanted = [pid as libc::pid_t];
        let argv = [c"/bin/sleep".as_ptr(), c"1000".as_ptr(), std::ptr::null()];
        // `struct clone_args` up to `set_tid` and `set_tid_size`. The fifth field is `exit_signal`.
        let args: [u64; 10] =
            [0, 0, 0, 0, libc::SIGCHLD as u64, 0, 0, 0, wanted.as_ptr() as u64, 1];
        // SAFETY: the call behaves like fork, and the child only calls async-signal-safe functions.
        let child = unsafe {
            let child = libc::syscall(libc::SYS_clone3, args.as_ptr(), size_of_val(&args));
            if child == 0 {
                libc::execv(argv[0], argv.as_ptr());
                libc::_exit(127);
            }
            child
        };
        Errno::result(child).map(|child| Bystander(Pid::from_raw(child as libc::pid_t)))
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = signal::kill(self.0, signal::SIGKILL);
        let _ = waitpid(self.0, None);
    }
}

#[test]
fn processes_that_reuse_instance_and_shim_pids_are_not_killed() {
    if !have_root() {
        return;
    }

    let (mut cluster, id) = Cluster::running(1, 1);
    let before = cluster[0].instances(&id).unwrap()[0].clone();
    cluster[0].kill();
    let old = cluster[0].processes();
    assert!(old.len() > 1 && old.contains(&(before.pid as u32)), "{old:?}");
    old.iter().for_each(|pid| kill(*pid, "KILL"));

    let take = |pid: &u32| {
        // A PID can only be reused once its process has been reaped.
        eventually(&format!("PID {pid} is free"), || match Bystander::with_pid((*pid).into()) {
            Err(Errno::EEXIST) => Err("it is in use".to_owned()),
            result => Ok(result),
        })
    };
    let bystanders = match old.iter().map(take).collect::<nix::Result<Vec<_>>>() {
        Ok(bystanders) => bystanders,
        Err(error) => return skip(format!("cannot choose PIDs here: {error}")),
    };

    cluster.start_node(0);
    cluster.settle();
    cluster.wait_running(0, &id, 1);
    let now = cluster[0].instances(&id).unwrap()[0].clone();
    assert_ne!(now.pid, before.pid);
    cluster.run(0, &id, 0);
    wait_exited(now.pid);

    for Bystander(pid) in &bystanders {
        assert!(is_alive(pid.as_raw() as u64), "{pid} was killed");
    }
}
