//! Event tracing for `conductd run --trace FILE`, as JSON lines in the simulator's format.
//! Timestamps count from the machine's boot, so nodes on the same machine share a time base. This
//! lets the simulator's checker merge their traces.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::Builder;

use anyhow::Context;
use conduct_io::errors::if_found;
use conduct_model::runtime::{Adopted, RuntimeEvent, RuntimeOrder};
use conduct_model::{
    InstanceId, NodeKey, SortedMap, SortedSet, SpecId, TraceEvent, TraceLine, VersionedProject,
};
use conduct_node::{ClientHandle, Command, Effect, Event, Input, Request};

use crate::clock;

/// Capacity of the trace writer's queue, in lines of a few hundred bytes each.
const QUEUED_LINES_MAX: usize = 64 * 1024;

pub struct Trace {
    node: NodeKey,
    lines: TraceWriter,
    /// Clients whose requests were traced, so that their replies are traced too.
    clients: SortedSet<ClientHandle>,
    /// Instances that were ordered to start but have no process yet.
    ordered: SortedMap<InstanceId, (SpecId, VersionedProject)>,
    /// Instances that the trace currently shows as running.
    running: SortedMap<InstanceId, Stage>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Starting,
    Ready,
    Stopping,
}

impl Trace {
    /// Opens a trace file for appending, creating it if needed.
    pub fn open(path: &Path, node: NodeKey) -> anyhow::Result<Trace> {
        let open = || {
            let running = read_running_instances(path, node)?;
            let file = File::options().create(true).append(true).open(path)?;
            Ok::<_, io::Error>((running, TraceWriter::write_to(file)?))
        };
        let (running, lines) =
            open().with_context(|| format!("could not write the trace {}", path.display()))?;

        let mut trace =
            Trace { node, lines, clients: SortedSet::new(), ordered: SortedMap::new(), running };
        trace.add(TraceEvent::DaemonStarted);
        Ok(trace)
    }

    /// Traces an input. Call this before the node processes it.
    pub(crate) fn record_input(&mut self, input: &Input) {
        match input {
            Input::Request(request) => {
                self.record_request(request);
                self.record_start_signal(&request.command);
            }
            Input::Runtime(event) => self.record_runtime_event(event),
            _ => {}
        }
    }

    pub(crate) fn record_effects(&mut self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Publish(event) => self.record_cluster_event(event),
                Effect::Reply { client, request, reply } if self.clients.remove(client) => {
                    self.add(TraceEvent::Responded { request: *request, response: reply.into() });
                }
                Effect::Runtime(RuntimeOrder::Start(start)) => {
                    let origin = (start.spec, start.descriptor.project.clone());
                    self.ordered.insert(start.instance, origin);
                }
                Effect::Exit(_) => self.add(TraceEvent::DaemonExited),
                _ => {}
            }
        }
    }

    fn record_request(&mut self, request: &Request) {
        let (command, spec, amount) = match &request.command {
            Command::Load(load) => ("load", Some(load.spec), None),
            Command::Unload { spec } => ("unload", Some(*spec), None),
            Command::Scale { spec, scale, .. } => ("scale", Some(*spec), Some(i64::from(*scale))),
            Command::Offset { spec, by, .. } => ("offset", Some(*spec), Some(i64::from(*by))),
            Command::Drain { .. } => ("drain", None, None),
            Command::Undrain { .. } => ("undrain", None, None),
            Command::Leave => ("leave", None, None),
            // Other commands come from instances, proxies and signals, and are not traced.
            _ => return,
        };

        self.clients.insert(request.client);
        self.add(TraceEvent::Requested {
            request: request.id,
            command: command.to_owned(),
            bundle: spec,
            amount,
        });
    }

    fn record_start_signal(&mut self, command: &Command) {
        if let Command::SignalStarted { instance } = command {
            self.record_stage(*instance, Stage::Ready);
        }
    }

    fn record_runtime_event(&mut self, event: &RuntimeEvent) {
        match event {
            RuntimeEvent::Launched { instance, .. } => self.record_fork(*instance),
            RuntimeEvent::Started { instance } => self.record_stage(*instance, Stage::Ready),
            RuntimeEvent::Stopping { instance, .. } => {
                self.record_stage(*instance, Stage::Stopping);
            }
            RuntimeEvent::Failed { instance, .. } | RuntimeEvent::Ended { instance, .. } => {
                self.record_exit(*instance);
            }
            RuntimeEvent::Adopted { instances } => self.record_adoption(instances),
            _ => {}
        }
    }

    fn record_fork(&mut self, instance: InstanceId) {
        let Some((spec, project)) = self.ordered.remove(&instance) else {
            return;
        };
        self.running.insert(instance, Stage::Starting);
        self.add(TraceEvent::Forked { instance, bundle: spec, system: project });
    }

    /// Records in the trace that an instance reached a lifecycle stage. Does nothing if the stage
    /// is already recorded or the instance is not in the trace.
    fn record_stage(&mut self, instance: InstanceId, stage: Stage) {
        let Some(current) = self.running.get_mut(&instance) else {
            return;
        };
        let event = match (*current, stage) {
            (Stage::Starting, Stage::Ready) => TraceEvent::Healthy { instance },
            (Stage::Starting | Stage::Ready, Stage::Stopping) => TraceEvent::Stopping { instance },
            _ => return,
        };
        *current = stage;
        self.add(event);
    }

    fn record_exit(&mut self, instance: InstanceId) {
        self.ordered.remove(&instance);
        if self.running.remove(&instance).is_some() {
            self.add(TraceEvent::Ended { instance });
        }
    }

    /// Updates the trace to match the instances that a restarted daemon found, since some may have
    /// exited while the daemon was down.
    fn record_adoption(&mut self, instances: &SortedMap<InstanceId, Adopted>) {
        let gone = |id: &InstanceId| !matches!(instances.get(id), Some(Adopted::Alive { .. }));
        let exited: Vec<InstanceId> = self.running.keys().copied().filter(gone).collect();
        for instance in exited {
            self.record_exit(instance);
        }
        for (instance, found) in instances {
            if matches!(found, Adopted::Alive { started: true, .. }) {
                self.record_stage(*instance, Stage::Ready);
            }
        }
    }

    fn record_cluster_event(&mut self, event: &Event) {
        self.add(TraceEvent::Published {
            sequence: event.sequence,
            event: event.kind.name().to_owned(),
            bundle: event.spec,
            text: event.to_string(),
        });
    }

    fn add(&mut self, what: TraceEvent) {
        let line = TraceLine { at_ms: clock::time().as_millis(), node: self.node, what };
        let text = serde_json::to_string(&line).expect("trace lines serialize to JSON");
        self.lines.send(text);
    }
}

/// Queue to the thread that writes trace lines, so that the node loop never blocks on the disk.
struct TraceWriter(Option<SyncSender<String>>);

impl TraceWriter {
    fn write_to(file: impl Write + Send + 'static) -> io::Result<TraceWriter> {
        let (lines, received) = sync_channel(QUEUED_LINES_MAX);
        let thread = Builder::new().name("trace".to_owned());
        thread.spawn(move || write(file, &received))?;
        Ok(TraceWriter(Some(lines)))
    }

    /// Queues a line. If the queue is full, tracing stops permanently, because a trace with gaps
    /// would be invalid.
    fn send(&mut self, line: String) {
        let sent = self.0.as_ref().map(|lines| lines.try_send(line));
        if let Some(Err(error)) = sent {
            if let TrySendError::Full(_) = error {
                tracing::error!(
                    lines_waiting = QUEUED_LINES_MAX,
                    "tracing stopped: the disk is too slow"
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
            tracing::error!(%error, "tracing stopped: failed to write the file");
            return;
        }
    }
}

/// Replays an existing trace file to find the instances that are still running at the end of the
/// trace.
fn read_running_instances(path: &Path, node: NodeKey) -> io::Result<SortedMap<InstanceId, Stage>> {
    let text = if_found(fs::read_to_string(path))?.unwrap_or_default();

    let mut running = SortedMap::new();
    for line in text.lines() {
        let line: TraceLine = serde_json::from_str(line).map_err(io::Error::other)?;
        if line.node != node {
            continue;
        }
        match line.what {
            TraceEvent::Forked { instance, .. } => running.insert(instance, Stage::Starting),
            TraceEvent::Healthy { instance } => running.insert(instance, Stage::Ready),
            TraceEvent::Stopping { instance } => running.insert(instance, Stage::Stopping),
            TraceEvent::Ended { instance } => running.remove(&instance),
            _ => None,
        };
    }
    Ok(running)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A writer that blocks until it receives a message or its channel closes.
    struct StuckDisk(Receiver<()>);

    impl Write for StuckDisk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // `recv` fails once the test drops the sender.
            let _ = self.0.recv();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn tracing_stops_when_the_queue_overflows() {
        let (_unblock, disk) = mpsc::channel();
        let mut lines = TraceWriter::write_to(StuckDisk(disk)).unwrap();
        for _ in 0..QUEUED_LINES_MAX {
            lines.send("{}".to_owned());
        }
        assert!(lines.0.is_some());

        // Send two more, because the writer thread may have dequeued one line already.
        lines.send("{}".to_owned());
        lines.send("{}".to_owned());
        assert!(lines.0.is_none());
    }
}
