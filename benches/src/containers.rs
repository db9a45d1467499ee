//! The start of a container, against `runc run` with runc's default settings and the same image.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use conduct_tests::{Cluster, TIMEOUT, images, run};

use crate::report;

const ROUNDS: usize = 15;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Our time runs from the request until the API shows the instance as ready. So it includes
/// scheduling, unpacking the bundle, the writable layer and the own network. That of runc ends with
/// the first line of the program.
pub(crate) fn start() {
    if !images::available() {
        return;
    }
    let cluster = Cluster::start(1);
    let (node, layout) = (&cluster[0], images::layout("busybox"));
    let command = r#"[sh, "-c", "echo up; exec sleep 1000"]"#;
    let mut load = node.conduct(&["load", "-q", "--stop-grace", "0", "--command", command]);
    let id = run(load.arg(&layout)).ok().trim().to_owned();
    let ours = median(|| {
        let started_at = Instant::now();
        node.scale(&id, 1);
        while !node.instances(&id).is_ok_and(|all| all.iter().any(|it| it.is_ready)) {
            assert!(started_at.elapsed() < TIMEOUT, "the container does not start");
            std::thread::sleep(POLL_INTERVAL);
        }
        let took = started_at.elapsed();
        cluster.run(0, &id, 0);
        took
    });

    let prepare = r#"umoci raw unpack --image "$0:latest" rootfs && runc spec &&
        sed -i 's/"terminal": true/"terminal": false/; s/"sh"/"sh", "-c", "echo up"/' config.json"#;
    run(Command::new("sh").args(["-c", prepare]).arg(&layout).current_dir(cluster.folder())).ok();
    let plain = median(|| {
        let mut runc = Command::new("runc");
        runc.args(["--root", "runc", "run", "conduct-figure"]).current_dir(cluster.folder());
        let started_at = Instant::now();
        let mut runc = runc.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("runc");
        BufReader::new(runc.stdout.as_mut().expect("a pipe")).lines().next();
        let took = started_at.elapsed();
        assert!(runc.wait().expect("runc ends").success());
        took
    });
    let name = format!("container start ({ours:.0?}) against runc run ({plain:.0?})");
    report(&name, &format!("{:.0?} more", ours.saturating_sub(plain)), "150 ms");
}

fn median(measure: impl FnMut() -> Duration) -> Duration {
    let mut times: Vec<_> = std::iter::repeat_with(measure).take(ROUNDS).collect();
    times.sort();
    times[ROUNDS / 2]
}
