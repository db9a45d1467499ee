//! A daemon goes on when one of its tasks panics, and when nobody reads its log.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use conduct_tests::{Bundle, Cluster, eventually, holds, kill, run};

/// More than a pipe holds.
const LONG_LINE_BYTES: usize = 200_000;

#[test]
fn a_daemon_whose_log_nobody_reads_starts_a_panicked_task_again_and_tells_of_both() {
    let mut cluster = Cluster::start(1);
    cluster[0].stop();
    let (node, cuts) = (&cluster[0], cluster.folder().join("cuts"));
    let (reader, writer) = std::io::pipe().unwrap();
    let same_pipe = writer.try_clone().unwrap();
    let mut command = node.conductd(&["run"]);
    command.arg(format!("-Dconduct.testing.cut-file={}", cuts.display()));
    let mut daemon = command.stdin(Stdio::null()).stderr(writer).spawn().unwrap();
    drop(command);
    eventually("the daemon is ready", || node.ready());
    let has_metric = |text: &str| {
        let metrics = node.get("/metrics")?.text();
        holds(metrics.contains(text), text)
    };
    // The daemon logs a wrong line of this file as an error.
    let write_cuts = |text: &str| {
        fs::write(cuts.with_extension("new"), text).unwrap();
        fs::rename(cuts.with_extension("new"), &cuts).unwrap();
    };

    write_cuts("panic");
    eventually("the panic is counted", || {
        has_metric("conduct_task_panics_total{task=\"cut-file\"} 1")
    });
    // Only the task that has panicked can fill the log.
    eventually("lines are dropped", || {
        write_cuts(&"x".repeat(LONG_LINE_BYTES));
        let metrics = node.get("/metrics")?.text();
        let dropped = metrics.lines().find(|it| it.starts_with("conduct_daemon_log_dropped_total"));
        holds(dropped.is_some_and(|it| !it.ends_with(" 0")), dropped)
    });
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));
    cluster.run(0, &id, 1);
    eventually("both alerts fire", || {
        let alerts = run(&mut node.conduct(&["monitor", "alerts", "--output", "json"])).stdout;
        let names = ["TaskPanicked", "cut-file", "DaemonLogDropped"];
        holds(names.iter().all(|it| alerts.contains(it)), alerts)
    });

    let (sender, received) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let (mut reader, mut log) = (BufReader::new(reader), String::new());
        while !log.contains("log lines dropped") && reader.read_line(&mut log).unwrap() > 0 {}
        sender.send((log, reader)).unwrap();
    });
    let (log, _stalled) = eventually("the log tells of the dropped lines", || {
        received.try_recv().map_err(|it| it.to_string())
    });
    let has_line = |words: [&str; 2]| log.lines().any(|it| words.iter().all(|w| it.contains(w)));
    assert!(has_line(["task panicked", "the cut file asks for a panic"]));
    assert!(has_line(["\"audit\"", "from 0 to 1"]), "an audit line is lost");

    // The reader stalls again.
    let mut filler = std::process::Command::new("head");
    filler.args(["-c", &LONG_LINE_BYTES.to_string(), "/dev/zero"]).stdout(same_pipe);
    let mut filler = filler.spawn().unwrap();
    eventually("the pipe is full", || {
        let stat = fs::read_to_string(format!("/proc/{}/stat", filler.id())).unwrap();
        holds(stat.contains("(head) S"), stat)
    });
    kill(daemon.id(), "TERM");
    let status = eventually("the daemon ends", || daemon.try_wait().unwrap().ok_or(String::new()));
    filler.kill().and_then(|()| filler.wait()).unwrap();
    assert!(status.success(), "{status}");
    let unwritten = fs::read_to_string(node.folder().join("unwritten.log")).unwrap();
    assert!(unwritten.contains("daemon stops"));
}
