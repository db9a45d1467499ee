//! The main loop of the daemon: [`NodeLoop`] passes one input after the other to `conduct-node`, which
//! decides everything, and carries out the effects.
//!
//! A packet comes from `conduct-net` through [`Inputs::net`], becomes an `Input` in [`NodeLoop::run`],
//! and what the node answers leaves in [`NodeLoop::perform`]. Nothing here waits for a disk or a peer:
//! results come back as later inputs. What must not leave before it is on disk waits inside the node.
//!
//! This thread also answers probes, so callers must not occupy it. Answers that take long are computed
//! elsewhere, and requests wait in their queue when they have used up their share of its time.

use std::collections::VecDeque;
use std::fs;
use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use conduct_io::tasks::spawn_once;
use conduct_model::runtime::{RuntimeEvent, RuntimeOrder};
use conduct_model::{NodeKey, RequestId, SortedMap, Span, Wall};
use conduct_net::{LinkState, Net, NetEvent};
use conduct_node::{
    ArchiveEvent, ArchiveOrder, ClientHandle, Command, Config, Crash, Effect, End, Event,
    EventKind, Fingerprint, Input, LinkEvent, LinkOrder, Node, Reply, Request, Restored, View,
    ViewMark, Write,
};
use nix::time::ClockId;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use rand::TryRng as _;
use tokio::runtime::Handle;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock::{self, Alarm};
use crate::node::LoopRequest;
use crate::process::Heartbeat;
use crate::records::{Batch, Records, Written};
use crate::state_dir::replace_file;
use crate::trace::Trace;

/// Changes are shown to watchers at once, but not more often than this.
const VIEW_INTERVAL: Duration = Duration::from_millis(20);
/// Under overload, views come no more often than gossip does.
const VIEW_INTERVAL_PER_SLOWDOWN: Duration = Duration::from_millis(100);
const VIEW_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Many watchers go through all releases. With hundreds of them, they see changes of services less often.
const PAUSE_PER_RELEASE: Duration = Duration::from_micros(125);
const VIEW_PAUSE_MAX: Duration = Duration::from_millis(250);

/// How long a daemon that stops may take to tell its peers that it will be back.
const STOP_TIME_MAX: Duration = Duration::from_millis(500);

/// The loop turns at least so often, so that the watchdog can tell an idle one from a stuck one.
const HEARTBEAT_INTERVAL: Span = Span::secs(1);

/// Callers get at most one in so many parts of the processor time of the loop's thread.
const CALLER_TIME_PARTS: u32 = 2;
/// How far callers may get ahead of their share.
const CALLER_BURST: Duration = Duration::from_millis(40);

const CRASHES_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ended {
    /// Only the daemon has stopped. Its instances go on.
    Stopped,
    /// The node has given up its instances, and is expected back.
    ShutDown,
    /// The node has left its cluster for good.
    Left,
    /// The cluster will never accept this node, for this reason.
    Refused(String),
    /// The input that the node panicked on is on disk.
    Panicked,
}

/// Where inputs come from.
pub struct Inputs {
    pub net: mpsc::Receiver<NetEvent>,
    /// Peers whose machine says that their daemon does not run.
    pub closed_ports: mpsc::Receiver<NodeKey>,
    pub requests: mpsc::Receiver<LoopRequest>,
    pub runtime: mpsc::Receiver<RuntimeEvent>,
    pub archives: mpsc::Receiver<ArchiveEvent>,
    pub records: mpsc::UnboundedReceiver<Written>,
    pub shutdown: CancellationToken,
}

/// Executes an order for the runtime, without blocking.
pub type OrderHandler = Box<dyn FnMut(RuntimeOrder) + Send>;

/// What carries out effects.
pub struct EffectHandlers {
    pub net: Net,
    pub closed_ports: mpsc::Sender<NodeKey>,
    pub records: Records,
    pub runtime: OrderHandler,
    /// Carries out an order about an archive, without waiting.
    pub archives: Box<dyn Fn(&ArchiveOrder) + Send>,
    /// Gets each event about an archive just before the node does.
    pub confirm_archive: Box<dyn Fn(&ArchiveEvent) + Send>,
    pub events: broadcast::Sender<Arc<Event>>,
    pub views: watch::Sender<Arc<View>>,
    pub leases: watch::Sender<crate::node::HeldLeases>,
}

/// A node after its first step.
pub struct StartedNode {
    node: Node,
    crashes: CrashLog,
    /// Of the first step. Nobody has carried them out yet.
    effects: Vec<Effect>,
}

impl StartedNode {
    /// `None` when the first step panicked.
    pub fn start(config: Config, state_dir: &Path, restored: Restored) -> Option<StartedNode> {
        let crashes = CrashLog(state_dir.join("crashes"));
        let restored = Restored { crashes: crashes.read(), ..restored };
        let seed = rand::rngs::SysRng.try_next_u64();
        let seed = seed.expect("the kernel has randomness as soon as processes run");
        let mut node = Node::new(clock::now(), config, seed, restored);
        let effects = step(&mut node, &crashes, Input::Start)?;
        Some(StartedNode { node, crashes, effects })
    }

    pub fn view(&self) -> Arc<View> {
        Arc::new(self.node.view())
    }
}

/// `None` when the node panicked.
fn step(node: &mut Node, crashes: &CrashLog, input: Input) -> Option<Vec<Effect>> {
    let mut effects = Vec::new();
    let stepped = catch_unwind(AssertUnwindSafe(|| {
        node.step(clock::now(), input, &mut effects);
    }));
    if stepped.is_err() {
        crashes.add(node.current_input());
        return None;
    }
    Some(effects)
}

pub struct NodeLoop {
    node: Node,
    crashes: CrashLog,
    /// Dropped before the handlers: the watchdog must not count their wait for the disk.
    heartbeat: Heartbeat,
    handlers: EffectHandlers,
    alarm: Alarm,
    trace: Option<Trace>,
    metrics: Metrics,
    /// Runs the tasks that effects start.
    worker_runtime: Handle,
    /// Who waits for the reply to a command.
    clients: SortedMap<ClientHandle, oneshot::Sender<Reply>>,
    last_client: u64,
    /// When the node wants its next `Input::Timer`.
    timer: conduct_model::Time,
    end: Option<End>,
    /// The newest view, and what it was made of.
    view: Option<(ViewMark, Arc<View>)>,
    view_updated: Instant,
    view_shown: Instant,
    is_view_current: bool,
}

impl NodeLoop {
    /// Carries out the effects of the first step.
    pub fn new(
        started: StartedNode,
        handlers: EffectHandlers,
        alarm: Alarm,
        heartbeat: Heartbeat,
        trace: Option<Trace>,
        registry: &mut Registry,
    ) -> NodeLoop {
        let mut it = NodeLoop {
            node: started.node,
            crashes: started.crashes,
            handlers,
            alarm,
            heartbeat,
            trace,
            metrics: Metrics::new(registry),
            worker_runtime: Handle::current(),
            clients: SortedMap::new(),
            last_client: 0,
            timer: conduct_model::Time::NEVER,
            end: None,
            view: None,
            view_updated: Instant::now(),
            view_shown: Instant::now(),
            is_view_current: false,
        };
        // The node knows members from its disk, and announces only the addresses of those that it has
        // met since. Without these it could write to no member that it does not dial as a seed.
        let view = it.update_view();
        for (key, member) in view.members.iter().filter(|(key, _)| **key != view.node) {
            if let Some(address) = member.address {
                it.handlers.net.set_address(*key, address);
            }
        }
        it.perform_all(started.effects);
        it
    }

    pub async fn run(mut self, mut inputs: Inputs) -> Ended {
        let mut stop_deadline = pin!(None::<tokio::time::Sleep>);
        let mut callers_paid_at = Instant::now();
        while self.end.is_none() {
            self.heartbeat.beat();
            let wake_at = self.timer.min(clock::time() + HEARTBEAT_INTERVAL);
            let show_at = tokio::time::sleep_until(self.view_updated + self.view_interval());
            let callers_pause = callers_paid_at.saturating_duration_since(Instant::now());
            let callers_pause = callers_pause.saturating_sub(CALLER_BURST);
            let input = tokio::select! {
                () = tokio::time::sleep(callers_pause), if !callers_pause.is_zero() => continue,
                Some(event) = inputs.net.recv() => match net_input(event) {
                    Ok(input) => input,
                    Err(ended) => return ended,
                },
                Some(peer) = inputs.closed_ports.recv() => Input::Link {
                    peer,
                    event: LinkEvent::PortClosed,
                },
                Some(request) = inputs.requests.recv(), if callers_pause.is_zero() => {
                    let before = thread_time();
                    // A client that loads a bundle relies on the archive that it has sent before.
                    while let Ok(event) = inputs.archives.try_recv() {
                        if !self.step(Input::Archive(event)) {
                            return Ended::Panicked;
                        }
                    }
                    if self.answer(request).is_some_and(|input| !self.step(input)) {
                        return Ended::Panicked;
                    }
                    let used = thread_time().saturating_sub(before);
                    let began = Instant::now().checked_sub(used).unwrap_or(callers_paid_at);
                    callers_paid_at = callers_paid_at.max(began) + CALLER_TIME_PARTS * used;
                    continue;
                }
                Some(event) = inputs.runtime.recv() => Input::Runtime(event),
                Some(event) = inputs.archives.recv() => Input::Archive(event),
                Some(written) = inputs.records.recv() => match written {
                    Written::Synced(number) => Input::Stored(number),
                    Written::Failed(n) => Input::StoreFailed { n },
                },
                () = self.alarm.wait(wake_at) => match wake_at == self.timer {
                    true => Input::Timer,
                    false => continue,
                },
                () = show_at, if !self.is_view_current => {
                    self.update_view();
                    continue;
                }
                () = inputs.shutdown.cancelled(), if stop_deadline.is_none() => {
                    stop_deadline.set(Some(tokio::time::sleep(STOP_TIME_MAX)));
                    Input::Request(Request {
                        client: ClientHandle(0),
                        id: RequestId::from_u128(0),
                        command: Command::StopDaemon,
                    })
                }
                () = async {
                    match stop_deadline.as_mut().as_pin_mut() {
                        Some(deadline) => deadline.await,
                        None => pending().await,
                    }
                } => return Ended::Stopped,
            };
            if !self.step(input) {
                return Ended::Panicked;
            }
        }
        match self.end {
            Some(End::Left) => Ended::Left,
            Some(End::Refused(reason)) => Ended::Refused(reason),
            Some(End::Stopped) if stop_deadline.is_none() => Ended::ShutDown,
            Some(End::Stopped) | None => Ended::Stopped,
        }
    }

    /// Returns false when the node panicked.
    fn step(&mut self, input: Input) -> bool {
        if let Some(trace) = &mut self.trace {
            trace.input(&input);
        }
        self.metrics.count_input(&input);
        if let Input::Archive(event) = &input {
            (self.handlers.confirm_archive)(event);
        }
        let Some(effects) = step(&mut self.node, &self.crashes, input) else {
            return false;
        };
        // The view of an idle node does not change: nothing has to wake up for it.
        self.is_view_current = self.is_view_current && self.is_newest_view();
        self.metrics.slowdown.set(self.node.slowdown().into());
        // Those who learn of a new member look its address up.
        if effects.iter().any(is_new_member) {
            self.update_view();
        }
        self.perform_all(effects);
        if !self.is_view_current && self.view_updated.elapsed() >= self.view_interval() {
            self.update_view();
        }
        true
    }

    /// Answers a request to see something at once. A command becomes an input, and is answered by an
    /// effect.
    fn answer(&mut self, request: LoopRequest) -> Option<Input> {
        // A client that is gone needs no answer.
        match request {
            LoopRequest::View(reply) => {
                let _ = reply.send(self.update_view());
                None
            }
            LoopRequest::Why { bundle, reply } => {
                let why = self.node.why(clock::now(), bundle);
                self.worker_runtime
                    .spawn_blocking(move || reply.send(why.and_then(|it| it())).is_ok());
                None
            }
            LoopRequest::Rebalance(reply) => {
                let moves = self.node.rebalance(clock::now());
                self.worker_runtime.spawn_blocking(move || reply.send(moves()).is_ok());
                None
            }
            LoopRequest::Command { id, command, reply } => {
                self.last_client += 1;
                let client = ClientHandle(self.last_client);
                self.clients.insert(client, reply);
                Some(Input::Request(Request { client, id, command }))
            }
        }
    }

    fn perform_all(&mut self, effects: Vec<Effect>) {
        if let Some(trace) = &mut self.trace {
            trace.effects(&effects);
        }
        // Tasks that effects start must not run on the thread of the loop.
        let worker_runtime = self.worker_runtime.clone();
        let _entered = worker_runtime.enter();
        for effect in effects {
            self.metrics.count_effect(&effect);
            self.perform(effect);
        }
    }

    fn perform(&mut self, effect: Effect) {
        let EffectHandlers { net, records, .. } = &self.handlers;
        match effect {
            Effect::Datagram { to, bytes } => net.send_datagram(to, bytes),
            Effect::Frame { to, bytes } => net.send_frame(to, bytes),
            Effect::Link(LinkOrder::Address { peer, address }) => net.set_address(peer, address),
            Effect::Link(LinkOrder::Keep { peer }) => net.keep(peer),
            Effect::Link(LinkOrder::Release { peer }) => net.release(peer),
            Effect::Link(LinkOrder::Dial { address }) => net.dial(address),
            Effect::Link(LinkOrder::AskKernel { peer }) => self.check_port(peer),
            Effect::Persist { n, writes } => {
                let writes = writes.into_iter().map(|Write { key, value }| (key, value));
                records.write(Batch { number: n, writes: writes.collect() });
            }
            Effect::Runtime(order) => (self.handlers.runtime)(order),
            Effect::Archive(order) => (self.handlers.archives)(&order),
            Effect::Publish(event) => {
                log(&event);
                // Fails when nobody listens.
                let _ = self.handlers.events.send(Arc::new(*event));
            }
            Effect::Reply { client, request, reply } => {
                tracing::debug!(%request, ?reply, "request answered");
                if let Some(waiting) = self.clients.remove(&client) {
                    // The client may be gone. Its command is carried out all the same.
                    let _ = waiting.send(reply);
                }
            }
            Effect::Lease { name, held } => self.handlers.leases.send_modify(|all| match held {
                Some(held) => _ = all.insert(name, held),
                None => _ = all.remove(&name),
            }),
            Effect::Arm(at) => self.timer = at,
            Effect::End(end) => self.end = Some(end),
        }
    }

    fn check_port(&self, peer: NodeKey) {
        let (net, closed_ports) = (self.handlers.net.clone(), self.handlers.closed_ports.clone());
        spawn_once("port-check", async move {
            if net.is_port_closed(peer).await {
                // Fails only when the daemon ends.
                let _ = closed_ports.send(peer).await;
            }
        });
    }

    fn view_interval(&self) -> Duration {
        let slowed = VIEW_INTERVAL_PER_SLOWDOWN * (self.node.slowdown() - 1);
        slowed.clamp(VIEW_INTERVAL, VIEW_INTERVAL_MAX)
    }

    fn is_newest_view(&self) -> bool {
        let mark = self.view.as_ref().map(|(mark, _)| mark);
        mark == Some(&self.node.view_mark())
    }

    /// Makes the newest view, and shows it to all watchers unless it can wait.
    fn update_view(&mut self) -> Arc<View> {
        self.view_updated = Instant::now();
        let mark = self.node.view_mark();
        let view = match self.view.take() {
            Some((known, view)) if known == mark => view,
            last => {
                let view = self.node.next_view(last.as_ref().map(|(_, it)| &**it));
                self.handlers.net.set_revoked(view.objects.revoked_nodes());
                Arc::new(view)
            }
        };
        let pause = (PAUSE_PER_RELEASE * view.bundles.len() as u32).min(VIEW_PAUSE_MAX);
        let is_early = pause > VIEW_INTERVAL && self.view_shown.elapsed() < pause;
        self.is_view_current = true;
        self.handlers.views.send_if_modified(|shown| {
            if *shown == view {
                *shown = Arc::clone(&view);
                return false;
            }
            self.is_view_current = !(is_early && view.differs_only_in_services(shown));
            if self.is_view_current {
                (*shown, self.view_shown) = (Arc::clone(&view), Instant::now());
            }
            self.is_view_current
        });
        self.view = Some((mark, Arc::clone(&view)));
        view
    }
}

/// The processor time that this thread has used. Waiting for a processor is not the fault of a caller.
fn thread_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().expect("Linux has this clock").into()
}

fn net_input(event: NetEvent) -> Result<Input, Ended> {
    Ok(match event {
        NetEvent::Revoked => {
            let reason = "an administrator has removed it\n  \
                          to use this machine again, move its state folder away, then: conductd join";
            return Err(Ended::Refused(reason.to_owned()));
        }
        NetEvent::Datagram { from, bytes } => {
            Input::Datagram { from: from.key, is_from_core: from.is_core, bytes }
        }
        NetEvent::Frame { from, bytes } => {
            Input::Frame { from: from.key, is_from_core: from.is_core, bytes }
        }
        NetEvent::DialFailed { address } => Input::DialFailed { address },
        NetEvent::Link { peer, state } => Input::Link {
            peer,
            event: match state {
                LinkState::Connecting => LinkEvent::Connecting,
                LinkState::Connected(address) => LinkEvent::Connected { address },
                LinkState::Lost => LinkEvent::Lost,
            },
        },
    })
}

fn is_new_member(effect: &Effect) -> bool {
    matches!(effect, Effect::Publish(event) if matches!(event.kind, EventKind::MemberJoined { .. }))
}

fn log(event: &Event) {
    tracing::info!(
        target: "cluster",
        node = %event.node.short(),
        bundle = event.bundle.map(|bundle| bundle.short()),
        instance = event.instance.map(|instance| instance.short()),
        request = event.request.map(|request| request.to_string()),
        "{event}"
    );
}

/// The file `crashes`: inputs that the node panicked on, with their times. After three panics within a
/// minute the node skips an input, so it has to remember them across restarts.
struct CrashLog(PathBuf);

impl CrashLog {
    fn read(&self) -> Vec<Crash> {
        let text = fs::read_to_string(&self.0).unwrap_or_default();
        let crash = |line: &str| {
            let (at, handling) = line.split_once(' ')?;
            Some(Crash {
                at: Wall::from_millis(at.parse().ok()?),
                handling: Fingerprint(handling.parse().ok()?),
            })
        };
        text.lines().filter_map(crash).collect()
    }

    fn add(&self, handling: Option<Fingerprint>) {
        let Some(handling) = handling else {
            return;
        };
        let at = clock::wall();
        let mut crashes = self.read();
        crashes.push(Crash { handling, at });
        let newest = crashes.iter().rev().take(CRASHES_MAX).rev();
        let lines = newest.map(|it| format!("{} {}\n", it.at.as_millis(), it.handling.0));
        if let Err(error) = replace_file(&self.0, &lines.collect::<String>()) {
            tracing::error!(%error, "panic of the node not written down");
        }
    }
}

/// In seconds. A disk that needs longer than the last is about to fail.
const SYNC_BUCKETS: [f64; 8] = [0.001, 0.0025, 0.005, 0.01, 0.05, 0.25, 1.0, 5.0];

struct Metrics {
    bytes_sent: Counter,
    bytes_received: Counter,
    sync_seconds: Histogram,
    writes_waiting: Gauge,
    slowdown: Gauge,
    /// Writes that are not synced yet, by their numbers, and since when.
    waiting_since: VecDeque<(u64, Instant)>,
}

impl Metrics {
    fn new(registry: &mut Registry) -> Metrics {
        let metrics = Metrics {
            bytes_sent: Counter::default(),
            bytes_received: Counter::default(),
            sync_seconds: Histogram::new(SYNC_BUCKETS),
            writes_waiting: Gauge::default(),
            slowdown: Gauge::default(),
            waiting_since: VecDeque::new(),
        };
        let registry = registry.sub_registry_with_prefix("conduct");
        let mut bytes = |name: &str, help: &str, counter: &Counter| {
            registry.register_with_unit(name, help, Unit::Bytes, counter.clone());
        };
        let help = "State that this node has sent to others, without archives";
        bytes("gossip_sent", help, &metrics.bytes_sent);
        let help = "State that this node has received from others, without archives";
        bytes("gossip_received", help, &metrics.bytes_received);
        let help = "Time until a change of the state is on disk";
        let sync_seconds = metrics.sync_seconds.clone();
        registry.register_with_unit("sync", help, Unit::Seconds, sync_seconds);
        let help = "Changes of the state that are not on disk yet";
        registry.register("waiting_writes", help, metrics.writes_waiting.clone());
        let help = "How many times less often this node gossips, because of overload";
        registry.register("gossip_slowdown", help, metrics.slowdown.clone());
        metrics
    }

    fn count_input(&mut self, input: &Input) {
        match input {
            Input::Datagram { bytes, .. } | Input::Frame { bytes, .. } => {
                self.bytes_received.inc_by(bytes.len() as u64);
            }
            Input::Stored(number) => {
                for since in self.end_writes(|it| it <= *number) {
                    self.sync_seconds.observe(since.elapsed().as_secs_f64());
                }
            }
            Input::StoreFailed { n } => drop(self.end_writes(|it| it <= *n)),
            _ => {}
        }
    }

    fn count_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Datagram { bytes, .. } | Effect::Frame { bytes, .. } => {
                self.bytes_sent.inc_by(bytes.len() as u64);
            }
            Effect::Persist { n, .. } => {
                self.waiting_since.push_back((*n, Instant::now()));
                self.writes_waiting.set(self.waiting_since.len() as i64);
            }
            _ => {}
        }
    }

    /// Numbers rise, so those that match are the first.
    fn end_writes(&mut self, has_ended: impl Fn(u64) -> bool) -> Vec<Instant> {
        let mut ended = Vec::new();
        while let Some((_, since)) = self.waiting_since.pop_front_if(|(n, _)| has_ended(*n)) {
            ended.push(since);
        }
        self.writes_waiting.set(self.waiting_since.len() as i64);
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_crashes_are_remembered() {
        let folder = tempfile::tempdir().unwrap();
        let crashes = CrashLog(folder.path().join("crashes"));
        assert_eq!(crashes.read(), []);
        for number in 0..20 {
            crashes.add(Some(Fingerprint(number)));
        }
        let read = crashes.read().into_iter().map(|it| it.handling.0);
        assert_eq!(read.collect::<Vec<_>>(), (4..20).collect::<Vec<_>>());
    }
}
