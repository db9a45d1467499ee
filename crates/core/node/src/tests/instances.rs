//! The instances of one node, with their owner, its disk and its runtime in the tester's hand.

use conduct_model::runtime::{Adopted, Health, RuntimeOrder};
use conduct_model::{Resources, Restart, SortedMap, Span, SystemName};
use conduct_scheduler::{
    Action, Assigned, Assignment, Cause, Closed, Content, Epoch, InstanceReport, InstanceState,
    Order, Phase, Rejection, Requirements, Resource, SchedulerMessage, Slot, StopReason,
    Termination, Updates, Version,
};
use conduct_state::codec;

use super::*;
use crate::archives::Archives;
use crate::local_instances::LocalInstances;
use crate::persistence::{AfterWrite, Settled, SettledMember};
use crate::shared::Shared;

const MIB: u64 = 1 << 20;

struct Host {
    now: Time,
    node: Node,
    effects: Vec<Effect>,
    updates: Vec<Updates>,
    web: Requirements,
    /// How long the disk takes for a write.
    write_span: Span,
    disk: SortedMap<Bytes, Bytes>,
}

fn id(n: u128) -> InstanceId {
    InstanceId::from_u128(n)
}

fn web() -> BundleId {
    BundleId::plain(Digest::of(b"web"))
}

fn shop() -> SystemName {
    descriptor("shop").system.name.clone()
}

fn version(sequence: u64) -> Version {
    Version { epoch: Epoch { number: 1, owner: key(9) }, sequence }
}

fn stop(instance: InstanceId, grace: Span) -> Effect {
    Effect::Runtime(RuntimeOrder::Stop { instance, grace })
}

fn is_start(effect: &Effect) -> bool {
    matches!(effect, Effect::Runtime(RuntimeOrder::Start(_)))
}

fn is_prepare(effect: &Effect) -> bool {
    matches!(effect, Effect::Runtime(RuntimeOrder::Prepare { .. }))
}

fn load(node: &mut Node, feature_level: u16) {
    let loaded = LoadedBundle {
        by: key(1),
        request: RequestId::from_u128(1),
        at: Wall::default(),
        bundle_bytes: 100,
        configuration_bytes: 0,
        feature_level,
        descriptor: descriptor("shop"),
    };
    let clock = Reading::Own(Wall::from_millis(1));
    let loaded = node.shared.state.load(clock, web(), loaded).expect("there is room");
    for change in loaded.applied.changes {
        let record = change.after.as_deref();
        node.shared.cluster.update(&change.key, record).expect("it can be read");
    }
}

impl Host {
    fn new() -> Host {
        let mut host = Host {
            now: Time::from_millis(10_000),
            node: Host::node(&SortedMap::new()),
            effects: Vec::new(),
            updates: Vec::new(),
            web: Requirements {
                system: descriptor("shop").system.clone(),
                name: "web".into(),
                resources: Resources {
                    cpu_millis: 100,
                    memory_bytes: 64 * MIB,
                    disk_bytes: 64 * MIB,
                },
                roles: conduct_model::Roles::new(),
                kinds: [conduct_model::runtime::ComponentKind::Universal].into_iter().collect(),
                max_per_node: 1,
                exclusive: false,
                start_timeout: Span::secs(60),
                stop_grace: Span::secs(8),
                restart: Restart::default(),
                constraints: Vec::new(),
                remote_volumes: Vec::new(),
                keeps_running: false,
                can_overlap: true,
                spread: conduct_model::Spread::default(),
                volumes: Vec::new(),
            },
            write_span: Span::ZERO,
            disk: SortedMap::new(),
        };
        host.begin();
        host.runtime(RuntimeEvent::Adopted { instances: SortedMap::new() });
        host
    }

    fn node(disk: &SortedMap<Bytes, Bytes>) -> Node {
        let capacity =
            Resources { cpu_millis: 1_000, memory_bytes: 200 * MIB, disk_bytes: 1 << 30 };
        let records = disk.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        let member =
            SettledMember { key: key(1), address: config(1).address, duty: Duty::Both, seed: 7 };
        let settled = Some(Settled { members: vec![member] });
        let restored = Restored { records, settled, ..Restored::default() };
        Node::new(Driver::now(0), Config { capacity, ..config(1) }, 7, restored)
    }

    /// The archive of the bundle is here, and the node is in no quarantine.
    fn begin(&mut self) {
        self.act(|node| {
            node.archives.add(&mut node.shared, web().bundle, 100);
            load(node, 0);
            node.instances.set_closed(Closed::Quarantined, false);
        });
    }

    /// Does something, and then what waits for the disk.
    fn act(&mut self, act: impl FnOnce(&mut Node)) {
        self.node.shared.now.time = self.now;
        // As the only voter, it has contact with a quorum.
        self.node.shared.step_membership(conduct_membership::Input::Timer);
        act(&mut self.node);
        loop {
            let Node { shared, instances, .. } = &mut self.node;
            instances.tick(shared);
            instances.send_reports(shared);
            let mut released = shared.persistence.flush(self.now, &mut shared.effects);
            shared.outbox.flush(&mut shared.effects);
            for effect in std::mem::take(&mut shared.effects) {
                match &effect {
                    Effect::Persist { n, writes } => {
                        for write in writes.clone() {
                            match write.value {
                                Some(value) => self.disk.insert(write.key, value),
                                None => self.disk.remove(&write.key),
                            };
                        }
                        self.now += self.write_span;
                        shared.now.time = self.now;
                        released.extend(shared.persistence.stored(*n));
                    }
                    Effect::Frame { bytes, .. } => {
                        for message in codec::messages(bytes).expect("it is a packet") {
                            let message = codec::decode(&message).expect("it is a message");
                            self.updates.extend(updates(message));
                        }
                    }
                    _ => {}
                }
                self.effects.push(effect);
            }
            if released.is_empty() && !instances.has_reports() {
                return;
            }
            for effect in released {
                self.after_write(effect);
            }
        }
    }

    fn after_write(&mut self, effect: AfterWrite) {
        let Node { shared, instances, archives, .. } = &mut self.node;
        match effect {
            AfterWrite::Prepare(instance) => instances.prepare(shared, archives, instance),
            AfterWrite::Start { instance, ordered, seeds } => {
                instances.launch(shared, instance, ordered, seeds);
            }
            AfterWrite::Send { message, .. } => self.updates.extend(updates(*message)),
            _ => {}
        }
    }

    fn runtime(&mut self, event: RuntimeEvent) {
        self.with(|instances, shared, archives| {
            instances.handle_runtime_event(shared, archives, event);
        });
    }

    fn with(&mut self, act: impl FnOnce(&mut LocalInstances, &mut Shared, &mut Archives)) {
        self.act(|Node { instances, shared, archives, .. }| act(instances, shared, archives));
    }

    fn close(&mut self, why: Closed, closed: bool) {
        self.with(|instances, _, _| instances.set_closed(why, closed));
    }

    fn order(&mut self, version: Version, instance: InstanceId, action: Action) {
        let orders = vec![Order { system: shop(), version, instance, action }];
        self.with(|instances, shared, _| {
            instances.handle_orders(shared, version.epoch.owner, orders);
        });
    }

    fn prepare(&mut self, version: Version, instance: InstanceId) {
        let requirements = Arc::new(self.web.clone());
        self.order(
            version,
            instance,
            Action::Prepare { bundle: web(), requirements, volumes: SortedMap::new() },
        );
    }

    fn start(&mut self, version: Version, instance: InstanceId) {
        let prepared_at = self.now;
        self.order(version, instance, Action::Start { prepared_at, seeds: Vec::new() });
    }

    fn launched(&mut self, instance: InstanceId) {
        self.runtime(RuntimeEvent::Launched {
            instance,
            pid: 7,
            ports: SortedMap::new(),
            address: None,
        });
    }

    fn ended(&mut self, instance: InstanceId, status: ExitStatus) {
        let exit = Exit::seen(status, Wall::default());
        self.runtime(RuntimeEvent::Ended { instance, exit });
    }

    /// Brings an instance up to having a process.
    fn launch(&mut self, sequence: u64, instance: InstanceId) {
        self.prepare(version(sequence), instance);
        self.runtime(RuntimeEvent::Prepared { instance });
        self.start(version(sequence), instance);
    }

    /// Brings an instance up to being ready.
    fn run(&mut self, sequence: u64, instance: InstanceId) {
        self.launch(sequence, instance);
        self.launched(instance);
        self.runtime(RuntimeEvent::Started { instance });
    }

    fn state(&self, instance: InstanceId) -> Option<InstanceState> {
        let mut instances = self.node.instances.list();
        instances.find(|it| it.id() == instance).map(|it| it.scheduled.state)
    }

    fn end_of(&self, instance: InstanceId) -> Termination {
        match self.state(instance) {
            Some(InstanceState::Ended(termination)) => termination,
            other => panic!("{other:?}"),
        }
    }

    fn last_report(&self) -> Option<&InstanceReport> {
        self.updates.last()?.updates.last().map(|update| &update.report)
    }

    fn count(&self, is_it: impl Fn(&Effect) -> bool) -> usize {
        self.effects.iter().filter(|effect| is_it(effect)).count()
    }

    fn wait(&mut self, span: Span) {
        self.now += span;
        self.act(|_| ());
    }

    /// The node syncs an assignment that names these.
    fn assign(&mut self, sequence: u64, named: &[(InstanceId, Phase)]) -> Version {
        let assignment = Some(Arc::new(assignment(sequence, named)));
        self.with(|instances, shared, _| instances.handle_assignment(shared, &shop(), assignment));
        version(sequence)
    }

    /// The daemon comes back with what is on disk.
    fn restart(&mut self) {
        self.node = Host::node(&self.disk);
        self.effects.clear();
        self.begin();
    }
}

fn assignment(sequence: u64, named: &[(InstanceId, Phase)]) -> Assignment {
    let mut assignment = Assignment::empty(version(sequence));
    for (number, (instance, phase)) in (0..).zip(named) {
        let content = Content::Assigned(Assigned {
            node: key(1),
            instance: *instance,
            phase: *phase,
            since: 1,
            moving: false,
        });
        let bundle = assignment.bundles.entry(web()).or_default();
        bundle.slots.insert(number, Slot { content, quick_ends: 0 });
    }
    assignment
}

fn updates(message: Message) -> Option<Updates> {
    match message {
        Message::Scheduling(SchedulerMessage::Updates(updates)) => Some(updates),
        _ => None,
    }
}

#[test]
fn a_node_that_is_too_old_for_a_release_starts_no_instance_of_it_and_stops_none() {
    let mut host = Host::new();
    host.web.max_per_node = 3;
    host.run(1, id(1));
    host.prepare(version(2), id(2));
    host.runtime(RuntimeEvent::Prepared { instance: id(2) });
    host.effects.clear();
    host.act(|node| load(node, u16::MAX));
    host.start(version(2), id(2));
    assert!(matches!(host.end_of(id(2)).cause, Cause::NotLaunched(why) if why.contains("too old")));
    host.prepare(version(3), id(3));
    assert_eq!(host.last_report(), Some(&InstanceReport::Rejected(Rejection::TooOld)));
    assert_eq!(host.count(|it| is_start(it) || is_prepare(it)), 0);
    host.act(|node| {
        node.shared.cluster.leave_unread(&RecordKey::Assignment(shop()));
        node.apply_present_assignment(&shop());
    });
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));
}

#[test]
fn an_order_that_comes_again_does_nothing_new() {
    let mut host = Host::new();
    host.run(1, id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));
    host.effects.clear();
    host.prepare(version(2), id(1));
    host.start(version(2), id(1));
    assert_eq!(host.count(|it| is_start(it) || is_prepare(it)), 0);
    assert!(matches!(host.last_report(), Some(InstanceReport::Admitted { .. })));
}

#[test]
fn an_owner_that_was_replaced_is_not_obeyed_even_after_a_restart() {
    let mut host = Host::new();
    let later = Version { epoch: Epoch { number: 2, owner: key(8) }, sequence: 1 };
    host.order(later, id(9), Action::Report);
    assert_eq!(host.last_report(), Some(&InstanceReport::Unknown));
    for restarts in [false, true] {
        if restarts {
            host.restart();
            host.runtime(RuntimeEvent::Adopted { instances: SortedMap::new() });
        }
        host.prepare(version(7), id(1));
        assert_eq!(host.last_report(), Some(&InstanceReport::Superseded(later)));
        assert_eq!(host.state(id(1)), None);
    }
}

#[test]
fn a_node_on_an_empty_disk_cannot_say_that_an_instance_has_ended() {
    let mut host = Host::new();
    host.node = Node::new(Driver::now(0), config(1), 7, Restored::default());
    host.runtime(RuntimeEvent::Adopted { instances: SortedMap::new() });
    host.order(version(1), id(9), Action::Report);
    assert_eq!(host.last_report(), Some(&InstanceReport::Orphaned));
}

#[test]
fn a_node_orders_only_in_its_own_name() {
    let mut host = Host::new();
    let (system, instance, action) = (shop(), id(1), Action::Report);
    let orders = vec![Order { system, version: version(1), instance, action }];
    host.with(|instances, shared, _| instances.handle_orders(shared, key(7), orders));
    assert!(host.updates.is_empty());
}

#[test]
fn an_instance_that_does_not_fit_is_rejected_with_present_numbers() {
    let mut host = Host::new();
    host.web.max_per_node = 9;
    host.web.resources.memory_bytes = 150 * MIB;
    host.prepare(version(1), id(1));
    host.prepare(version(1), id(2));
    let (needed, free) = (150 * MIB, 50 * MIB);
    let short = Rejection::Short { of: Resource::Memory, needed, free };
    assert_eq!(host.last_report(), Some(&InstanceReport::Rejected(short)));
    assert_eq!(host.updates.last().map(|updates| updates.free.memory_bytes), Some(free));
    host.runtime(RuntimeEvent::Failed { instance: id(1), why: "gone".to_owned() });
    host.prepare(version(2), id(2));
    assert_eq!(host.state(id(2)), Some(InstanceState::Preparing));
    for why in [Closed::Draining, Closed::Quarantined] {
        host.close(why, true);
        host.prepare(version(3), id(3));
        let closed = InstanceReport::Rejected(Rejection::Closed(why));
        assert_eq!(host.last_report(), Some(&closed));
        host.close(why, false);
    }
}

#[test]
fn an_order_to_start_that_was_long_on_its_way_starts_nothing() {
    let mut host = Host::new();
    host.prepare(version(1), id(1));
    host.runtime(RuntimeEvent::Prepared { instance: id(1) });
    let prepared_at = host.now;
    host.now += Action::PREPARED_SPAN_MAX + Span::millis(1);
    host.order(version(2), id(1), Action::Start { prepared_at, seeds: Vec::new() });
    assert_eq!(host.state(id(1)), Some(InstanceState::Prepared));
    let again = host.now;
    assert!(matches!(
        host.last_report(),
        Some(InstanceReport::Admitted { prepared_at: Some(at), .. }) if *at == again
    ));
    host.close(Closed::Quarantined, true);
    host.start(version(2), id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Prepared), "it lost the majority");
    host.close(Closed::Quarantined, false);
    host.start(version(2), id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Starting));
}

#[test]
fn an_instance_does_not_start_if_the_disk_took_three_seconds_to_note_it() {
    for (write_span, starts) in [(Span::secs(3), 1), (Span::millis(3_001), 0)] {
        let mut host = Host::new();
        host.prepare(version(1), id(1));
        host.runtime(RuntimeEvent::Prepared { instance: id(1) });
        host.write_span = write_span;
        host.start(version(2), id(1));
        assert_eq!(host.count(is_start), starts);
        if starts == 0 {
            host.ended(id(1), ExitStatus::Signal(9));
            assert_eq!(host.end_of(id(1)).cause, Cause::OrderExpired);
        }
    }
}

#[test]
fn an_instance_that_never_signals_is_killed_when_its_time_is_over() {
    let mut host = Host::new();
    host.launch(1, id(1));
    host.wait(Span::millis(59_999));
    assert_eq!(host.state(id(1)), Some(InstanceState::Starting));
    host.wait(Span::millis(1));
    assert!(host.effects.contains(&stop(id(1), Span::ZERO)));
    host.runtime(RuntimeEvent::Started { instance: id(1) });
    assert_eq!(host.state(id(1)), Some(InstanceState::Stopping), "the signal came too late");
    host.ended(id(1), ExitStatus::Signal(9));
    assert_eq!(host.end_of(id(1)).cause, Cause::StartTimedOut);
}

#[test]
fn an_instance_that_signals_before_its_address_is_known_is_not_ready_yet() {
    let mut host = Host::new();
    host.launch(1, id(1));
    host.runtime(RuntimeEvent::Started { instance: id(1) });
    assert_eq!(host.state(id(1)), Some(InstanceState::Starting));
    host.launched(id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));
    host.runtime(RuntimeEvent::Health { instance: id(1), health: Health::Bad });
    host.launched(id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Unhealthy));
}

#[test]
fn an_instance_gets_sigterm_when_no_caller_is_sent_to_it_or_after_the_time_limit() {
    for withdrawn in [true, false] {
        let mut host = Host::new();
        host.run(1, id(1));
        host.effects.clear();
        let stop = stop(id(1), host.web.stop_grace);
        host.order(version(2), id(1), Action::Stop);
        assert_eq!(host.state(id(1)), Some(InstanceState::Stopping));
        assert_eq!(host.count(|it| *it == stop), 0);
        match withdrawn {
            true => host.with(|instances, shared, _| instances.terminate(shared, id(1))),
            false => host.wait(Span::secs(2)),
        }
        host.wait(Span::secs(2));
        host.with(|instances, shared, _| instances.terminate(shared, id(1)));
        assert_eq!(host.count(|it| *it == stop), 1);
    }
}

#[test]
fn an_instance_ends_if_the_synced_assignment_stops_it_or_does_not_name_it() {
    let stopping = Phase::Stopping(StopReason::ScaledDown);
    for named in [vec![], vec![(id(1), stopping)]] {
        let mut host = Host::new();
        host.run(5, id(1));
        host.assign(4, &[]);
        assert_eq!(host.state(id(1)), Some(InstanceState::Ready), "the order was ahead of it");
        host.assign(6, &named);
        assert_eq!(host.state(id(1)), Some(InstanceState::Stopping));
        let is_surplus =
            |it: &Effect| matches!(it, Effect::Publish(event) if event.kind.name() == "surplus");
        assert_eq!(host.count(is_surplus), usize::from(named.is_empty()));
    }
}

#[test]
fn a_late_order_for_an_instance_that_was_dropped_since_is_refused() {
    let mut host = Host::new();
    host.run(1, id(1));
    let latest = host.assign(9, &[(id(1), Phase::Running)]);
    host.prepare(version(8), id(2));
    assert_eq!(host.last_report(), Some(&InstanceReport::Superseded(latest)));
}

#[test]
fn an_ended_instance_is_reported_for_thirty_seconds_after_its_assignment_dropped_it() {
    let mut host = Host::new();
    host.run(1, id(1));
    host.ended(id(1), ExitStatus::Code(1));
    host.assign(2, &[(id(1), Phase::Running)]);
    host.wait(Span::secs(100));
    assert!(host.state(id(1)).is_some());
    host.assign(3, &[]);
    host.wait(Span::millis(29_999));
    assert!(host.state(id(1)).is_some());
    host.wait(Span::millis(1));
    assert_eq!(host.state(id(1)), None);
    let forget = Effect::Runtime(RuntimeOrder::Forget { instance: id(1) });
    assert!(host.effects.contains(&forget));
    host.with(|instances, shared, _| instances.handle_assignment(shared, &shop(), None));
    assert!(host.node.instances.systems().is_empty());
    assert_eq!(host.disk.len(), 1, "only the count of writes is left");
}

#[test]
fn a_restarted_daemon_takes_over_what_the_runtime_finds() {
    let mut host = Host::new();
    host.web.resources = Resources::default();
    host.web.max_per_node = 9;
    for n in 1..=5 {
        host.run(1, id(n));
    }
    host.launch(1, id(6));
    host.prepare(version(1), id(7));
    host.restart();
    assert!(host.node.instances.is_adopting());
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready), "it is reported as it was");
    host.order(version(1), id(8), Action::Report);
    assert_eq!(host.last_report(), Some(&InstanceReport::Adopting));

    let alive = || Adopted::Alive { pid: 7, ports: SortedMap::new(), started: true, address: None };
    let ended = |code| Adopted::Ended(Exit::seen(ExitStatus::Code(code), Wall::default()));
    let instances = [
        (id(1), alive()),
        (id(2), ended(0)),
        (id(4), Adopted::Prepared),
        (id(6), ended(1)),
        (id(77), alive()),
    ];
    host.runtime(RuntimeEvent::Adopted { instances: instances.into() });
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));
    let end = host.end_of(id(2));
    assert_eq!((end.cause, end.was_ready), (Cause::Exited(0), true));
    assert_eq!(host.state(id(4)), Some(InstanceState::Prepared));
    assert_eq!(host.end_of(id(5)).cause, Cause::Lost);
    let end = host.end_of(id(6));
    assert!(end.daemon_away && !end.was_ready, "its signal may have been lost");
    assert_eq!(host.state(id(7)), Some(InstanceState::Preparing));
    let is_stop = |it: &Effect| matches!(it, Effect::Runtime(RuntimeOrder::Stop { instance, .. }) if *instance == id(77));
    assert_eq!(host.count(is_stop), 1, "nobody knows it");
}

#[test]
fn the_address_of_an_instance_is_listed_through_a_restart_of_the_daemon() {
    let (mut host, instance) = (Host::new(), id(1));
    let listed = |host: &Host| host.node.instances.list().next().unwrap().address;
    let [first, second] = [4, 5].map(|it| Some([10, 224, 0, it].into()));
    host.launch(1, instance);
    let ports = SortedMap::new;
    host.runtime(RuntimeEvent::Launched { instance, pid: 7, ports: ports(), address: first });
    host.restart();
    assert!(host.node.instances.is_adopting());
    assert_eq!(listed(&host), first);
    let alive = Adopted::Alive { pid: 7, ports: ports(), started: true, address: second };
    host.runtime(RuntimeEvent::Adopted { instances: [(instance, alive)].into() });
    assert_eq!(listed(&host), second);
}

#[test]
fn an_instance_whose_record_cannot_be_read_stops_only_if_no_assignment_names_it() {
    let mut host = Host::new();
    host.web.resources = Resources::default();
    host.web.max_per_node = 9;
    host.run(1, id(1));
    host.run(1, id(2));
    for (_, record) in host.disk.iter_mut().filter(|(key, _)| key.starts_with(b"x")) {
        *record = Bytes::from_static(b"of another version");
    }
    host.restart();
    host.close(Closed::Quarantined, true);
    let alive = || Adopted::Alive { pid: 7, ports: SortedMap::new(), started: true, address: None };
    let instances = [(id(1), alive()), (id(2), alive())].into();
    host.runtime(RuntimeEvent::Adopted { instances });
    let is_stop = |it: &Effect| matches!(it, Effect::Runtime(RuntimeOrder::Stop { .. }));
    assert_eq!(host.count(is_stop), 0, "the assignment is not known yet");

    let named = Arc::new(assignment(2, &[(id(1), Phase::Running)]));
    host.act(|node| {
        node.shared.cluster.assignments.insert(shop(), named);
    });
    host.close(Closed::Quarantined, false);
    host.with(LocalInstances::handle_delayed_events);
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));
    let is_stop_of_2 = |it: &Effect| matches!(it, Effect::Runtime(RuntimeOrder::Stop { instance, .. }) if *instance == id(2));
    assert_eq!((host.count(is_stop), host.count(is_stop_of_2)), (1, 1));
}

#[test]
fn an_owner_with_an_impossible_epoch_is_refused_and_binds_nobody() {
    let mut host = Host::new();
    host.prepare(version(1), id(1));
    host.assign(1, &[(id(1), Phase::Pending)]);
    for number in [u64::MAX, Epoch::NUMBER_MAX, Epoch::JUMP_MAX + 2] {
        let epoch = Epoch { number, owner: key(6) };
        host.order(Version { epoch, sequence: 1 }, id(1), Action::Stop);
    }
    assert_eq!(host.state(id(1)), Some(InstanceState::Preparing));
    host.prepare(version(2), id(1));
    assert!(matches!(host.last_report(), Some(InstanceReport::Admitted { .. })));
}

#[test]
fn a_node_that_knows_no_assignment_obeys_an_owner_far_ahead_that_asks_again() {
    let mut host = Host::new();
    let epoch = Epoch { number: 3 * Epoch::JUMP_MAX, owner: key(9) };
    for expected in [None, None, Some(InstanceState::Preparing)] {
        host.prepare(Version { epoch, sequence: 1 }, id(1));
        assert_eq!(host.state(id(1)), expected);
    }
}
