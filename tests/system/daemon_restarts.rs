//! Daemons that are stopped, killed or upgraded while their instances run.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conduct_tests::strace::Tracer;
use conduct_tests::tools::{have, have_root, skip};
use conduct_tests::{
    Bundle, Cluster, eventually, holds, is_alive, kill, run, runs_long_tests, wait_ended,
};
use nix::errno::Errno;
use nix::libc;
use nix::sys::signal;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

const INSTANCES: usize = 10;

/// The limit is 2 s on an idle machine.
const TAKEOVER_MAX: Duration = Duration::from_secs(10);

#[test]
fn a_daemon_that_is_killed_repeatedly_takes_over_its_instances_each_time() {
    let mut cluster = Cluster::start(1);
    let more = format!("max-per-node = {INSTANCES}");
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", &more));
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
    println!("{INSTANCES} instances were taken over within {slowest:?}");
    assert!(slowest <= TAKEOVER_MAX, "{slowest:?}");
    eventually("there are no additional processes", || {
        let now = cluster[0].processes().len();
        holds(now == processes, format!("{now} processes, {processes} before"))
    });
    let events = cluster[0].events(&id).unwrap();
    let launched = events.iter().filter(|it| it.contains(".launched")).count();
    assert!(launched <= INSTANCES, "instances were restarted: {events:#?}");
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

    // The cgroup of the process is NODE/INSTANCE/run.
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let group = |marker: &str| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
    let file = match group(":memory:") {
        Some(group) => format!("/sys/fs/cgroup/memory{group}/../../memory.limit_in_bytes"),
        None => format!("/sys/fs/cgroup{}/../../memory.max", group("0::").unwrap()),
    };
    let cap: u64 = std::fs::read_to_string(file).unwrap().trim().parse().unwrap();
    assert_eq!(cap >> 20, before >> 20);
}

#[test]
fn a_stopped_daemon_takes_over_its_instances_also_without_seeds() {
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
                // The pause saves processor time, but must not be why there are too few requests.
                if requests > 10 {
                    std::thread::sleep(Duration::from_millis(2));
                }
            }
            requests
        });
        for _ in 0..3 {
            let upgraded = run(&mut node.conductd(&["upgrade"]));
            assert!(upgraded.ok().contains("now runs conductd"));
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
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));
    cluster.run(0, &id, 2);
    for number in 0..3 {
        cluster[number].kill();
    }
    // In another order than before. The first one has no quorum and waits.
    for number in [2, 0, 1] {
        cluster.start_node(number);
    }
    cluster.settle();
    cluster.wait_running(1, &id, 2);
    let checked = cluster.check_traces();
    assert!(checked.contains("of 3 nodes"), "{checked}");
}

#[test]
fn an_instance_that_ended_without_its_daemon_is_reported_and_replaced() {
    let (mut cluster, id) = Cluster::running(1, 1);
    let first = cluster[0].instances(&id).unwrap()[0].clone();
    cluster[0].kill();
    kill(first.pid, "KILL");
    wait_ended(first.pid);
    cluster.start_node(0);
    eventually("its end is among the events", || {
        let events = cluster[0].events(&id)?;
        let is_reported =
            |it: &String| it.contains("signal 9") && it.contains("while the daemon was away");
        holds(events.iter().any(is_reported), &events)
    });
    cluster.wait_running(0, &id, 1);
    assert_ne!(cluster[0].instances(&id).unwrap()[0].pid, first.pid);
}

#[test]
fn a_daemon_whose_main_loop_hangs_ends_itself_and_its_instances_keep_running() {
    if !have("strace", "strace") {
        return;
    }
    let (mut cluster, id) = Cluster::running(1, 1);
    let before = cluster[0].instances(&id).unwrap();
    let tracer = Tracer::attach_to(&cluster[0], "loop", "epoll_wait,futex", "delay_enter=9000000");
    assert_eq!(cluster[0].wait_exit(), -1, "ended by a signal");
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
        let new = now.iter().filter(|it| !before.contains(it)).count();
        holds(now.len() == 3 && new == 1 && now.iter().all(|it| it.is_ready), (&now, &before))
    });
    let now = cluster[0].instances(&id).unwrap();
    assert!(now.iter().all(|it| is_alive(it.pid)), "{now:?}");
}

/// A process that has nothing to do with the cluster, and waits until it is dropped.
struct Bystander(Pid);

impl Bystander {
    /// The kernel gives the id in one step. Setting its counter back would let any other program take the
    /// id first, and would give other tests ids again that they take for ended.
    #[expect(unsafe_code, reason = "neither nix nor the standard library has clone3")]
    fn with_pid(pid: u64) -> nix::Result<Bystander> {
        let wanted = [pid as libc::pid_t];
        let words = [c"/bin/sleep".as_ptr(), c"1000".as_ptr(), std::ptr::null()];
        // `struct clone_args` up to `set_tid` and `set_tid_size`. The fifth field is `exit_signal`.
        let args: [u64; 10] =
            [0, 0, 0, 0, libc::SIGCHLD as u64, 0, 0, 0, wanted.as_ptr() as u64, 1];
        // SAFETY: the call works like fork, and the child only calls what is allowed after a fork.
        let child = unsafe {
            let child = libc::syscall(libc::SYS_clone3, args.as_ptr(), size_of_val(&args));
            if child == 0 {
                libc::execv(words[0], words.as_ptr());
                libc::_exit(127);
            }
            child
        };
        Errno::result(child).map(|child| Bystander(Pid::from_raw(child as libc::pid_t)))
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        // Errors mean that it has ended already.
        let _ = signal::kill(self.0, signal::SIGKILL);
        let _ = waitpid(self.0, None);
    }
}

#[test]
fn processes_that_have_the_old_pids_of_an_instance_and_its_shim_are_not_killed() {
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
        // An id is free only when its process has been reaped.
        eventually(&format!("the id {pid} is free"), || match Bystander::with_pid((*pid).into()) {
            Err(Errno::EEXIST) => Err("it is in use".to_owned()),
            result => Ok(result),
        })
    };
    let bystanders = match old.iter().map(take).collect::<nix::Result<Vec<_>>>() {
        Ok(bystanders) => bystanders,
        Err(why) => return skip(format!("process ids cannot be chosen here: {why}")),
    };
    cluster.start_node(0);
    cluster.settle();
    cluster.wait_running(0, &id, 1);
    let now = cluster[0].instances(&id).unwrap()[0].clone();
    assert_ne!(now.pid, before.pid);
    cluster.run(0, &id, 0);
    wait_ended(now.pid);
    for Bystander(pid) in &bystanders {
        assert!(is_alive(pid.as_raw() as u64), "{pid} was killed");
    }
}
