//! `conductd run --trace FILE`: what happens on this node, a line of JSON each, in the format of the
//! simulator. Its checker reads the traces of several nodes of one machine together, because all count
//! time from the start of the machine.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::Builder;

use anyhow::Context;
use conduct_model::runtime::{Adopted, RuntimeEvent, RuntimeOrder};
use conduct_model::{
    BundleId, Happening, InstanceId, NodeKey, SortedMap, SortedSet, System, TraceLine,
};
use conduct_node::{ClientHandle, Command, Effect, Event, Input, Request};

use crate::clock;

/// A line has a few hundred bytes.
const LINES_WAITING_MAX: usize = 64 * 1024;

pub struct Trace {
    node: NodeKey,
    lines: Lines,
    /// Clients whose replies belong into the trace.
    clients: SortedSet<ClientHandle>,
    /// Instances that are ordered and have no process yet.
    ordered: SortedMap<InstanceId, (BundleId, System)>,
    /// Instances that run according to the trace.
    running: SortedMap<InstanceId, Stage>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Starting,
    Ready,
    Stopping,
}

impl Trace {
    /// Continues the trace in a file, or begins it.
    pub fn open(path: &Path, node: NodeKey) -> anyhow::Result<Trace> {
        let open = || {
            let running = running_in(path, node)?;
            let file = File::options().create(true).append(true).open(path)?;
            Ok::<_, io::Error>((running, Lines::write_to(file)?))
        };
        let (running, lines) =
            open().with_context(|| format!("could not write the trace {}", path.display()))?;
        let mut trace =
            Trace { node, lines, clients: SortedSet::new(), ordered: SortedMap::new(), running };
        trace.add(Happening::Born);
        Ok(trace)
    }

    /// Before the node takes it.
    pub(crate) fn input(&mut self, input: &Input) {
        match input {
            Input::Request(request) => {
                self.requested(request);
                self.signalled(&request.command);
            }
            Input::Runtime(event) => self.runtime(event),
            _ => {}
        }
    }

    pub(crate) fn effects(&mut self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Publish(event) => self.published(event),
                Effect::Reply { client, request, reply } if self.clients.remove(client) => {
                    self.add(Happening::Answered { request: *request, answer: reply.into() });
                }
                Effect::Runtime(RuntimeOrder::Start(start)) => {
                    let what = (start.bundle, start.descriptor.system.clone());
                    self.ordered.insert(start.instance, what);
                }
                Effect::End(_) => self.add(Happening::Died),
                _ => {}
            }
        }
    }

    fn requested(&mut self, request: &Request) {
        let (command, bundle, amount) = match &request.command {
            Command::Load(load) => ("load", Some(load.bundle), None),
            Command::Unload { bundle } => ("unload", Some(*bundle), None),
            Command::Scale { bundle, scale, .. } => {
                ("scale", Some(*bundle), Some(i64::from(*scale)))
            }
            Command::Offset { bundle, by } => ("offset", Some(*bundle), Some(i64::from(*by))),
            Command::Drain { .. } => ("drain", None, None),
            Command::Undrain { .. } => ("undrain", None, None),
            Command::Leave => ("leave", None, None),
            // The others come from instances, proxies and signals.
            _ => return,
        };
        self.clients.insert(request.client);
        self.add(Happening::Asked {
            request: request.id,
            command: command.to_owned(),
            bundle,
            amount,
        });
    }

    fn signalled(&mut self, command: &Command) {
        if let Command::SignalStarted { instance } = command {
            self.reach(*instance, Stage::Ready);
        }
    }

    fn runtime(&mut self, event: &RuntimeEvent) {
        match event {
            RuntimeEvent::Launched { instance, .. } => self.forked(*instance),
            RuntimeEvent::Started { instance } => self.reach(*instance, Stage::Ready),
            RuntimeEvent::Stopping { instance, .. } => self.reach(*instance, Stage::Stopping),
            RuntimeEvent::Failed { instance, .. } | RuntimeEvent::Ended { instance, .. } => {
                self.ended(*instance);
            }
            RuntimeEvent::Adopted { instances } => self.adopted(instances),
            _ => {}
        }
    }

    fn forked(&mut self, instance: InstanceId) {
        let Some((bundle, system)) = self.ordered.remove(&instance) else {
            return;
        };
        self.running.insert(instance, Stage::Starting);
        self.add(Happening::Forked { instance, bundle, system });
    }

    /// Adds each stage once, and only of instances that are in the trace.
    fn reach(&mut self, instance: InstanceId, stage: Stage) {
        let Some(before) = self.running.get_mut(&instance) else {
            return;
        };
        let what = match (*before, stage) {
            (Stage::Starting, Stage::Ready) => Happening::Healthy { instance },
            (Stage::Starting | Stage::Ready, Stage::Stopping) => Happening::Stopping { instance },
            _ => return,
        };
        *before = stage;
        self.add(what);
    }

    fn ended(&mut self, instance: InstanceId) {
        self.ordered.remove(&instance);
        if self.running.remove(&instance).is_some() {
            self.add(Happening::Ended { instance });
        }
    }

    /// After a restart of the daemon: some instances may have ended meanwhile.
    fn adopted(&mut self, instances: &SortedMap<InstanceId, Adopted>) {
        let gone = |id: &InstanceId| !matches!(instances.get(id), Some(Adopted::Alive { .. }));
        let ended: Vec<InstanceId> = self.running.keys().copied().filter(gone).collect();
        for instance in ended {
            self.ended(instance);
        }
        for (instance, found) in instances {
            if matches!(found, Adopted::Alive { started: true, .. }) {
                self.reach(*instance, Stage::Ready);
            }
        }
    }

    fn published(&mut self, event: &Event) {
        self.add(Happening::Published {
            sequence: event.sequence,
            event: event.kind.name().to_owned(),
            bundle: event.bundle,
            text: event.to_string(),
        });
    }

    fn add(&mut self, what: Happening) {
        let line = TraceLine { at_ms: clock::time().as_millis(), node: self.node, what };
        let text = serde_json::to_string(&line).expect("trace lines are JSON");
        self.lines.send(text);
    }
}

/// Lines on their way to a thread that writes them, because the loop must not wait for a disk.
struct Lines(Option<SyncSender<String>>);

impl Lines {
    fn write_to(file: impl Write + Send + 'static) -> io::Result<Lines> {
        let (lines, received) = sync_channel(LINES_WAITING_MAX);
        let thread = Builder::new().name("trace".to_owned());
        thread.spawn(move || write(file, &received))?;
        Ok(Lines(Some(lines)))
    }

    /// A trace with a gap would be wrong, so it ends where the disk does not keep up.
    fn send(&mut self, line: String) {
        let sent = self.0.as_ref().map(|lines| lines.try_send(line));
        if let Some(Err(error)) = sent {
            if let TrySendError::Full(_) = error {
                tracing::error!(
                    lines_waiting = LINES_WAITING_MAX,
                    "trace ended: the disk is too slow"
                );
            }
            self.0 = None;
        }
    }
}

fn write(mut file: impl Write, lines: &Receiver<String>) {
    while let Ok(mut line) = lines.recv() {
        line.push('\n');
        if let Err(error) = file.write_all(line.as_bytes()) {
            tracing::error!(%error, "trace ended: it could not be written");
            return;
        }
    }
}

/// The instances that run according to the trace of an earlier start.
fn running_in(path: &Path, node: NodeKey) -> io::Result<SortedMap<InstanceId, Stage>> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read?,
    };
    let mut running = SortedMap::new();
    for line in text.lines() {
        let line: TraceLine = serde_json::from_str(line).map_err(io::Error::other)?;
        if line.node != node {
            continue;
        }
        match line.what {
            Happening::Forked { instance, .. } => running.insert(instance, Stage::Starting),
            Happening::Healthy { instance } => running.insert(instance, Stage::Ready),
            Happening::Stopping { instance } => running.insert(instance, Stage::Stopping),
            Happening::Ended { instance } => running.remove(&instance),
            _ => None,
        };
    }
    Ok(running)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Writes nothing before it is told to.
    struct StuckDisk(Receiver<()>);

    impl Write for StuckDisk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // Fails when the test has ended.
            let _ = self.0.recv();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_trace_ends_when_too_many_lines_wait_for_the_disk() {
        let (_go_on, disk) = mpsc::channel();
        let mut lines = Lines::write_to(StuckDisk(disk)).unwrap();
        for _ in 0..LINES_WAITING_MAX {
            lines.send("{}".to_owned());
        }
        assert!(lines.0.is_some());
        // One line may have been taken from the queue already.
        lines.send("{}".to_owned());
        lines.send("{}".to_owned());
        assert!(lines.0.is_none());
    }
}
