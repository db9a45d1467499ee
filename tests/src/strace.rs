//! Delays, fails or kills at system calls of a daemon, with `strace`.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::{Node, eventually, holds};

/// Runs `strace` on a daemon. The effect ends when this is dropped.
#[derive(Debug)]
pub struct Tracer(Child);

impl Tracer {
    /// Applies `effect` to these system calls of all threads, in the syntax of `strace -e inject`.
    pub fn attach(node: &Node, calls: &str, effect: &str) -> Tracer {
        let pid = node.pid();
        let tracer = Tracer::start(&["-f"], pid, calls, effect);
        eventually("all threads are traced", || {
            let tasks = fs::read_dir(format!("/proc/{pid}/task")).map_err(|it| it.to_string())?;
            let all = tasks.filter_map(Result::ok).all(|task| is_traced(&task.path()));
            holds(all, "not yet")
        });
        tracer
    }

    /// Applies `effect` to these system calls of the thread with this name.
    pub fn attach_to(node: &Node, thread: &str, calls: &str, effect: &str) -> Tracer {
        let tasks = fs::read_dir(format!("/proc/{}/task", node.pid())).expect("the daemon runs");
        let mut tasks = tasks.map(|task| task.expect("threads do not end").path());
        let has_name = |task: &std::path::PathBuf| {
            fs::read_to_string(task.join("comm")).is_ok_and(|name| name.trim() == thread)
        };
        let task = tasks.find(has_name).expect("the daemon has this thread");
        let id = task.file_name().and_then(|name| name.to_str()?.parse().ok());
        let tracer = Tracer::start(&[], id.expect("a number"), calls, effect);
        eventually("the thread is traced", || holds(is_traced(&task), "not yet"));
        tracer
    }

    fn start(options: &[&str], id: u32, calls: &str, effect: &str) -> Tracer {
        let child = Command::new("strace")
            .args(options)
            .args(["-qq", "-o", "/dev/null"])
            .args(["-e", &format!("trace={calls}")])
            .args(["-e", &format!("inject={calls}:{effect}")])
            .args(["-p", &id.to_string()])
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("strace starts");
        Tracer(child)
    }
}

/// Threads that have ended count as traced. A write in the background can get a daemon killed at once.
fn is_traced(task: &Path) -> bool {
    let status = fs::read_to_string(task.join("status")).unwrap_or_default();
    !status.contains("TracerPid:\t0\n") || status.contains("State:\tZ")
}

impl Drop for Tracer {
    fn drop(&mut self) {
        // The traced daemon continues, or has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
