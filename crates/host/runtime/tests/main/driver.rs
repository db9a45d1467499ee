//! A daemon in its own process, so that tests can kill it.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use conduct_model::{BundleId, InstanceId};

use crate::host::{Folder, program};
use crate::tools::TIMEOUT;

pub(crate) struct Driver {
    child: Child,
    orders: Option<ChildStdin>,
    lines: Receiver<String>,
}

/// The instances that a daemon found at its start.
pub(crate) struct Adoption {
    pub(crate) took: Duration,
    pub(crate) alive: Vec<(InstanceId, u32)>,
    pub(crate) others: Vec<String>,
}

impl Driver {
    /// `before` is the command line of a program that runs the daemon.
    pub(crate) fn start(folder: &Folder, first_port: u16, before: &[String]) -> Driver {
        let daemon = program("host").display().to_string();
        let place = folder.path().display().to_string();
        let own = [daemon, place, folder.name.clone(), first_port.to_string()];
        let words: Vec<&String> = before.iter().chain(&own).collect();
        let mut child = Command::new(words[0])
            .args(&words[1..])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let output = BufReader::new(child.stdout.take().expect("it is ours"));
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        let orders = child.stdin.take();
        Driver { child, orders, lines }
    }

    /// The daemon, or the program that runs it.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns `None` when the daemon is dead.
    pub(crate) fn line(&self) -> Option<String> {
        use std::sync::mpsc::RecvTimeoutError::{Disconnected, Timeout};
        match self.lines.recv_timeout(TIMEOUT) {
            Ok(line) => Some(line),
            Err(Disconnected) => None,
            Err(Timeout) => panic!("the daemon says nothing"),
        }
    }

    /// Waits until the daemon has reported the adopted instances. Returns `None` if it died before.
    pub(crate) fn adoption(&self) -> Option<Adoption> {
        let mut adoption = Adoption { took: Duration::ZERO, alive: Vec::new(), others: Vec::new() };
        loop {
            let line = self.line()?;
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                ["adopted", millis] => {
                    adoption.took = Duration::from_millis(millis.parse().expect("a number"));
                    return Some(adoption);
                }
                ["alive", instance, pid] => adoption
                    .alive
                    .push((instance.parse().expect("an instance"), pid.parse().expect("a number"))),
                _ => adoption.others.push(line),
            }
        }
    }

    /// Waits for a line with this prefix and returns the rest. Returns `None` if the daemon died
    /// before.
    pub(crate) fn until(&self, start: &str) -> Option<String> {
        loop {
            let line = self.line()?;
            if let Some(rest) = line.strip_prefix(start) {
                return Some(rest.trim().to_owned());
            }
        }
    }

    pub(crate) fn order(&mut self, line: &str) {
        // A dead daemon ignores it.
        if let Some(orders) = &mut self.orders {
            let _ = orders.write_all(format!("{line}\n").as_bytes());
        }
    }

    pub(crate) fn order_start(&mut self, instance: InstanceId, bundle: BundleId) {
        self.order(&format!("start {instance} {}", bundle.full()));
    }

    /// SIGKILL.
    pub(crate) fn kill(mut self) {
        // It may have died by itself.
        let _ = self.child.kill();
        self.child.wait().expect("it is ours");
    }
}
