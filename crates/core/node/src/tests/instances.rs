//! Tests of the local instance lifecycle, with a simulated owner, disk and runtime.

use conduct_model::runtime::{Adopted, Health, Lifecycle, RuntimeOrder, VolumeUses};
use conduct_model::{PlacementRules, ProjectName, Resources, SortedMap, TimeSpan};
use conduct_scheduler::{
    Action, AssignedInstance, Assignment, Cause, ClosedReason, Epoch, InstanceReport,
    InstanceState, Order, Phase, Rejection, Requirements, Resource, SchedulerMessage, Slot,
    SlotContent, StopReason, Termination, Updates, Version,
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
    /// Simulated latency of a disk write.
    write_latency: TimeSpan,
    disk: SortedMap<Bytes, Bytes>,
}

fn id(n: u128) -> InstanceId {
    InstanceId::from_u128(n)
}

fn web() -> SpecId {
    SpecId::plain(Digest::of(b"web"))
}

fn shop() -> ProjectName {
    descriptor("shop").project.name.clone()
}

fn version(sequence: u64) -> Version {
    Version { epoch: Epoch { number: 1, owner: key(9) }, sequence }
}

fn stop(instance: InstanceId, grace: TimeSpan) -> Effect {
    Effect::Runtime(RuntimeOrder::Stop { instance, grace })
}

fn is_start(effect: &Effect) -> bool {
    matches!(effect, Effect::Runtime(RuntimeOrder::Start(_)))
}

fn is_prepare(effect: &Effect) -> bool {
    matches!(effect, Effect::Runtime(RuntimeOrder::Prepare { .. }))
}

fn load(node: &mut Node, feature_level: u16) {
    let loaded = LoadedSpec {
        by: key(1),
        request: RequestId::from_u128(1),
        at: WallTime::default(),
        archive_bytes: 100,
        configuration_bytes: 0,
        feature_level,
        descriptor: descriptor("shop"),
    };

    let clock = ClockReading::Own(WallTime::from_millis(1));
    let loaded = node.shared.state.load(clock, web(), loaded).expect("the state is not full");
    for change in loaded.applied.changes {
        let record = change.after.as_deref();
        node.shared.cluster.update(&change.key, record).expect("the record is readable");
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
                project: descriptor("shop").project.clone(),
                name: "web".into(),
                service: None,
                resources: Resources {
                    cpu_millis: 100,
                    memory_bytes: 64 * MIB,
                    disk_bytes: 64 * MIB,
                },
                placement: PlacementRules::default(),
                kinds: [conduct_model::runtime::ComponentKind::Universal].into_iter().collect(),
                max_per_node: 1,
                exclusive: false,
                start_timeout: TimeSpan::secs(60),
                stop_grace: TimeSpan::secs(8),
                lifecycle: Lifecycle::default(),
                keeps_running: false,
                hardware: Default::default(),
                has_anonymous_volumes: false,
                volumes: VolumeUses::default(),
            },
            write_latency: TimeSpan::ZERO,
            disk: SortedMap::new(),
        };

        host.set_up();
        host.send_runtime_event(RuntimeEvent::Adopted { instances: SortedMap::new() });
        host
    }

    fn node(disk: &SortedMap<Bytes, Bytes>) -> Node {
        let capacity =
            Resources { cpu_millis: 1_000, memory_bytes: 200 * MIB, disk_bytes: 1 << 30 };
        let records = disk.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        let member = SettledMember {
            key: key(1),
            address: config(1).address,
            node_type: NodeType::Both,
            seed: 7,
        };
        let settled = Some(Settled { members: vec![member] });
        let restored = Restored { records, settled, ..Restored::default() };
        Node::new(Driver::now(0), Config { capacity, ..config(1) }, 7, restored)
    }

    /// Stores the test spec's archive, loads the spec and takes the node out of quarantine.
    fn set_up(&mut self) {
        self.act(|node| {
            node.archives.add(&mut node.shared, web().archive, 100);
            load(node, 0);
            node.instances.set_closed(ClosedReason::Quarantined, false);
        });
    }

    /// Runs `act` on the node, then completes all disk writes and executes the deferred effects.
    fn act(&mut self, act: impl FnOnce(&mut Node)) {
        self.node.shared.now.time = self.now;
        // The node is the only voter, so a timer tick refreshes its quorum contact.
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
                        self.now += self.write_latency;
                        shared.now.time = self.now;
                        released.extend(shared.persistence.mark_stored(*n));
                    }
                    Effect::Frame { bytes, .. } => {
                        for message in codec::messages(bytes).expect("valid packet") {
                            let message = codec::decode(&message).expect("valid message");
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
            AfterWrite::Start { instance, ordered_at, seeds } => {
                instances.launch(shared, instance, ordered_at, seeds);
            }
            AfterWrite::Send { message, .. } => self.updates.extend(updates(*message)),
            _ => {}
        }
    }

    fn send_runtime_event(&mut self, event: RuntimeEvent) {
        self.with_instances(|instances, shared, archives| {
            instances.handle_runtime_event(shared, archives, event);
        });
    }

    fn with_instances(
        &mut self,
        act: impl FnOnce(&mut LocalInstances, &mut Shared, &mut Archives),
    ) {
        self.act(|Node { instances, shared, archives, .. }| act(instances, shared, archives));
    }

    fn set_closed(&mut self, reason: ClosedReason, closed: bool) {
        self.with_instances(|instances, _, _| instances.set_closed(reason, closed));
    }

    fn order(&mut self, version: Version, instance: InstanceId, action: Action) {
        let orders = vec![Order { project: shop(), version, instance, action }];
        self.with_instances(|instances, shared, _| {
            instances.handle_orders(shared, version.epoch.owner, orders);
        });
    }

    fn prepare(&mut self, version: Version, instance: InstanceId) {
        let requirements = Arc::new(self.web.clone());
        self.order(
            version,
            instance,
            Action::Prepare { spec: web(), replica: None, requirements, volumes: SortedMap::new() },
        );
    }

    fn start(&mut self, version: Version, instance: InstanceId) {
        let prepared_at = self.now;
        self.order(
            version,
            instance,
            Action::Start { prepared_at, seeds: Vec::new(), secrets_release: None },
        );
    }

    fn report_launch(&mut self, instance: InstanceId) {
        self.send_runtime_event(RuntimeEvent::Launched {
            instance,
            pid: 7,
            ports: SortedMap::new(),
            address: None,
        });
    }

    fn report_exit(&mut self, instance: InstanceId, status: ExitStatus) {
        let exit = Exit::observed(status, WallTime::default());
        self.send_runtime_event(RuntimeEvent::Ended { instance, exit });
    }

    /// Prepares and starts an instance, without signaling readiness.
    fn launch(&mut self, sequence: u64, instance: InstanceId) {
        self.prepare(version(sequence), instance);
        self.send_runtime_event(RuntimeEvent::Prepared { instance });
        self.start(version(sequence), instance);
    }

    /// Starts an instance and drives it to the ready state.
    fn run(&mut self, sequence: u64, instance: InstanceId) {
        self.launch(sequence, instance);
        self.report_launch(instance);
        self.send_runtime_event(RuntimeEvent::Started { instance });
    }

    fn state(&self, instance: InstanceId) -> Option<InstanceState> {
        let mut instances = self.node.instances.list();
        instances.find(|listed| listed.id() == instance).map(|listed| listed.scheduled.state)
    }

    fn termination_of(&self, instance: InstanceId) -> Termination {
        match self.state(instance) {
            Some(InstanceState::Ended(termination)) => termination,
            other => panic!("{other:?}"),
        }
    }

    fn last_report(&self) -> Option<&InstanceReport> {
        self.updates.last()?.updates.last().map(|update| &update.report)
    }

    fn count(&self, predicate: impl Fn(&Effect) -> bool) -> usize {
        self.effects.iter().filter(|effect| predicate(effect)).count()
    }

    fn wait(&mut self, span: TimeSpan) {
        self.now += span;
        self.act(|_| ());
    }

    /// Delivers an assignment that lists the given instances.
    fn assign(&mut self, sequence: u64, assigned: &[(InstanceId, Phase)]) -> Version {
        let assignment = Some(Arc::new(assignment(sequence, assigned)));
        self.with_instances(|instances, shared, _| {
            instances.handle_assignment(shared, &shop(), assignment);
        });
        version(sequence)
    }

    /// Simulates a daemon restart from the persisted state.
    fn restart(&mut self) {
        self.node = Host::node(&self.disk);
        self.effects.clear();
        self.set_up();
    }
}

fn assignment(sequence: u64, assigned: &[(InstanceId, Phase)]) -> Assignment {
    let mut assignment = Assignment::empty(version(sequence));
    for (number, (instance, phase)) in (0..).zip(assigned) {
        let content = SlotContent::Assigned(AssignedInstance {
            replica: None,
            node: key(1),
            instance: *instance,
            phase: *phase,
            since: 1,
            moving: false,
            ejection: None,
            volumes: conduct_scheduler::VolumeFilter::default(),
        });
        let spec = assignment.specs.entry(web()).or_default();
        spec.slots.insert(number, Slot { content, early_exits: 0 });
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
fn an_outdated_node_neither_starts_nor_stops_instances_of_an_unsupported_spec() {
    let mut host = Host::new();
    host.web.max_per_node = 3;
    host.run(1, id(1));
    host.prepare(version(2), id(2));
    host.send_runtime_event(RuntimeEvent::Prepared { instance: id(2) });
    host.effects.clear();

    host.act(|node| load(node, u16::MAX));
    host.start(version(2), id(2));
    assert!(
        matches!(host.termination_of(id(2)).cause, Cause::NotLaunched(reason) if reason.contains("too old"))
    );

    host.prepare(version(3), id(3));
    assert_eq!(host.last_report(), Some(&InstanceReport::Rejected(Rejection::TooOld)));
    assert_eq!(host.count(|effect| is_start(effect) || is_prepare(effect)), 0);

    host.act(|node| {
        node.shared.cluster.mark_unreadable(&RecordKey::Assignment(shop()));
        node.enforce_assignment(&shop());
    });
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));
}

#[test]
fn orders_are_idempotent() {
    let mut host = Host::new();
    host.run(1, id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));

    host.effects.clear();
    host.prepare(version(2), id(1));
    host.start(version(2), id(1));
    assert_eq!(host.count(|effect| is_start(effect) || is_prepare(effect)), 0);
    assert!(matches!(host.last_report(), Some(InstanceReport::Admitted { .. })));
}

#[test]
fn orders_from_a_superseded_owner_are_rejected_even_after_a_restart() {
    let mut host = Host::new();
    let later = Version { epoch: Epoch { number: 2, owner: key(8) }, sequence: 1 };
    host.order(later, id(9), Action::Report);
    assert_eq!(host.last_report(), Some(&InstanceReport::Unknown));

    for restarts in [false, true] {
        if restarts {
            host.restart();
            host.send_runtime_event(RuntimeEvent::Adopted { instances: SortedMap::new() });
        }
        host.prepare(version(7), id(1));
        assert_eq!(host.last_report(), Some(&InstanceReport::Superseded(later)));
        assert_eq!(host.state(id(1)), None);
    }
}

#[test]
fn a_node_with_an_empty_disk_reports_unknown_instances_as_orphaned() {
    let mut host = Host::new();
    host.node = Node::new(Driver::now(0), config(1), 7, Restored::default());
    host.send_runtime_event(RuntimeEvent::Adopted { instances: SortedMap::new() });
    host.order(version(1), id(9), Action::Report);
    assert_eq!(host.last_report(), Some(&InstanceReport::Orphaned));
}

#[test]
fn orders_sent_in_the_name_of_another_owner_are_ignored() {
    let mut host = Host::new();
    let project = shop();
    let instance = id(1);
    let action = Action::Report;
    let orders = vec![Order { project, version: version(1), instance, action }];
    host.with_instances(|instances, shared, _| instances.handle_orders(shared, key(7), orders));
    assert!(host.updates.is_empty());
}

#[test]
fn an_instance_that_does_not_fit_is_rejected_with_the_current_free_capacity() {
    let mut host = Host::new();
    host.web.max_per_node = 9;
    host.web.resources.memory_bytes = 150 * MIB;

    host.prepare(version(1), id(1));
    host.prepare(version(1), id(2));
    let needed = 150 * MIB;
    let free = 50 * MIB;
    let short = Rejection::Insufficient { resource: Resource::Memory, needed, free };
    assert_eq!(host.last_report(), Some(&InstanceReport::Rejected(short)));
    assert_eq!(host.updates.last().map(|updates| updates.free.memory_bytes), Some(free));

    host.send_runtime_event(RuntimeEvent::Failed { instance: id(1), reason: "gone".to_owned() });
    host.prepare(version(2), id(2));
    assert_eq!(host.state(id(2)), Some(InstanceState::Preparing));

    for reason in [ClosedReason::Draining, ClosedReason::Quarantined] {
        host.set_closed(reason, true);
        host.prepare(version(3), id(3));
        let closed = InstanceReport::Rejected(Rejection::Closed(reason));
        assert_eq!(host.last_report(), Some(&closed));
        host.set_closed(reason, false);
    }
}

#[test]
fn a_stale_start_order_is_ignored() {
    let mut host = Host::new();
    host.prepare(version(1), id(1));
    host.send_runtime_event(RuntimeEvent::Prepared { instance: id(1) });
    let prepared_at = host.now;

    host.now += Action::PREPARED_AGE_MAX + TimeSpan::millis(1);
    host.order(
        version(2),
        id(1),
        Action::Start { prepared_at, seeds: Vec::new(), secrets_release: None },
    );
    assert_eq!(host.state(id(1)), Some(InstanceState::Prepared));
    let refreshed_at = host.now;
    assert!(matches!(
        host.last_report(),
        Some(InstanceReport::Admitted { prepared_at: Some(at), .. }) if *at == refreshed_at
    ));

    host.set_closed(ClosedReason::Quarantined, true);
    host.start(version(2), id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Prepared), "the node is quarantined");

    host.set_closed(ClosedReason::Quarantined, false);
    host.start(version(2), id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Starting));
}

#[test]
fn a_start_order_expires_if_persisting_it_takes_over_three_seconds() {
    for (write_latency, starts) in [(TimeSpan::secs(3), 1), (TimeSpan::millis(3_001), 0)] {
        let mut host = Host::new();
        host.prepare(version(1), id(1));
        host.send_runtime_event(RuntimeEvent::Prepared { instance: id(1) });
        host.write_latency = write_latency;
        host.start(version(2), id(1));
        assert_eq!(host.count(is_start), starts);
        if starts == 0 {
            host.report_exit(id(1), ExitStatus::Signal(9));
            assert_eq!(host.termination_of(id(1)).cause, Cause::OrderExpired);
        }
    }
}

#[test]
fn an_instance_that_never_signals_is_killed_after_the_start_timeout() {
    let mut host = Host::new();
    host.launch(1, id(1));
    host.wait(TimeSpan::millis(59_999));
    assert_eq!(host.state(id(1)), Some(InstanceState::Starting));

    host.wait(TimeSpan::millis(1));
    assert!(host.effects.contains(&stop(id(1), TimeSpan::ZERO)));

    host.send_runtime_event(RuntimeEvent::Started { instance: id(1) });
    assert_eq!(host.state(id(1)), Some(InstanceState::Stopping), "the signal came too late");
    host.report_exit(id(1), ExitStatus::Signal(9));
    assert_eq!(host.termination_of(id(1)).cause, Cause::StartTimedOut);
}

#[test]
fn an_instance_that_signals_before_its_address_is_known_is_not_ready_yet() {
    let mut host = Host::new();
    host.launch(1, id(1));
    host.send_runtime_event(RuntimeEvent::Started { instance: id(1) });
    assert_eq!(host.state(id(1)), Some(InstanceState::Starting));

    host.report_launch(id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));

    host.send_runtime_event(RuntimeEvent::Health { instance: id(1), health: Health::Bad });
    host.report_launch(id(1));
    assert_eq!(host.state(id(1)), Some(InstanceState::Unhealthy));
}

#[test]
fn a_stopping_instance_receives_one_sigterm_after_draining() {
    for withdrawn in [true, false] {
        let mut host = Host::new();
        host.run(1, id(1));
        host.effects.clear();
        let stop = stop(id(1), host.web.stop_grace);

        host.order(version(2), id(1), Action::Stop { grace: None });
        assert_eq!(host.state(id(1)), Some(InstanceState::Stopping));
        assert_eq!(host.count(|effect| *effect == stop), 0);

        if withdrawn {
            host.with_instances(|instances, shared, _| instances.terminate(shared, id(1)));
        } else {
            host.wait(TimeSpan::secs(2));
        }
        host.wait(TimeSpan::secs(2));
        host.with_instances(|instances, shared, _| instances.terminate(shared, id(1)));
        assert_eq!(host.count(|effect| *effect == stop), 1);
    }
}

#[test]
fn an_instance_stops_if_the_synced_assignment_stops_or_omits_it() {
    let stopping = Phase::Stopping(StopReason::ScaledDown);
    for assigned in [vec![], vec![(id(1), stopping)]] {
        let mut host = Host::new();
        host.run(5, id(1));
        host.assign(4, &[]);
        assert_eq!(
            host.state(id(1)),
            Some(InstanceState::Ready),
            "the order is newer than the assignment"
        );

        host.assign(6, &assigned);
        assert_eq!(host.state(id(1)), Some(InstanceState::Stopping));
        let is_surplus = |effect: &Effect| matches!(effect, Effect::Publish(event) if event.kind.name() == "surplus");
        assert_eq!(host.count(is_surplus), usize::from(assigned.is_empty()));
    }
}

#[test]
fn a_stale_order_for_an_unassigned_instance_is_rejected() {
    let mut host = Host::new();
    host.run(1, id(1));
    let latest = host.assign(9, &[(id(1), Phase::Running)]);
    host.prepare(version(8), id(2));
    assert_eq!(host.last_report(), Some(&InstanceReport::Superseded(latest)));
}

#[test]
fn an_exited_instance_is_reported_for_thirty_seconds_after_being_unassigned() {
    let mut host = Host::new();
    host.run(1, id(1));
    host.report_exit(id(1), ExitStatus::Code(1));
    host.assign(2, &[(id(1), Phase::Running)]);
    host.wait(TimeSpan::secs(100));
    assert!(host.state(id(1)).is_some());

    host.assign(3, &[]);
    host.wait(TimeSpan::millis(29_999));
    assert!(host.state(id(1)).is_some());
    host.wait(TimeSpan::millis(1));
    assert_eq!(host.state(id(1)), None);
    let forget = Effect::Runtime(RuntimeOrder::Forget { instance: id(1) });
    assert!(host.effects.contains(&forget));

    host.with_instances(|instances, shared, _| instances.handle_assignment(shared, &shop(), None));
    assert!(host.node.instances.projects().is_empty());
    assert_eq!(host.disk.len(), 1, "only the write counter remains");
}

#[test]
fn a_restarted_daemon_adopts_the_instances_that_the_runtime_finds() {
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
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready), "the persisted state is reported");
    host.order(version(1), id(8), Action::Report);
    assert_eq!(host.last_report(), Some(&InstanceReport::Adopting));

    let alive = || Adopted::Alive { pid: 7, ports: SortedMap::new(), started: true, address: None };
    let ended = |code| Adopted::Ended(Exit::observed(ExitStatus::Code(code), WallTime::default()));
    let instances = [
        (id(1), alive()),
        (id(2), ended(0)),
        (id(4), Adopted::Prepared),
        (id(6), ended(1)),
        (id(77), alive()),
    ];
    host.send_runtime_event(RuntimeEvent::Adopted { instances: instances.into() });

    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));
    let end = host.termination_of(id(2));
    assert_eq!((end.cause, end.was_ready), (Cause::Exited(0), true));
    assert_eq!(host.state(id(4)), Some(InstanceState::Prepared));
    assert_eq!(host.termination_of(id(5)).cause, Cause::Lost);
    let end = host.termination_of(id(6));
    assert!(end.daemon_was_down && !end.was_ready, "the start signal may have been lost");
    assert_eq!(host.state(id(7)), Some(InstanceState::Preparing));
    let is_stop = |effect: &Effect| matches!(effect, Effect::Runtime(RuntimeOrder::Stop { instance, .. }) if *instance == id(77));
    assert_eq!(host.count(is_stop), 1, "the unknown instance is stopped");
}

#[test]
fn an_instance_address_and_start_time_stay_listed_across_a_daemon_restart() {
    let mut host = Host::new();
    let instance = id(1);
    let listed = |host: &Host| host.node.instances.list().next().unwrap().address;
    let [first, second] = [4, 5].map(|octet| Some([10, 224, 0, octet].into()));
    host.launch(1, instance);
    let ports = SortedMap::new;
    host.send_runtime_event(RuntimeEvent::Launched {
        instance,
        pid: 7,
        ports: ports(),
        address: first,
    });

    let started_at = |host: &Host| host.node.instances.list().next().unwrap().started_at;
    let launched_at = started_at(&host);
    assert_ne!(launched_at, WallTime::default());

    host.restart();
    assert!(host.node.instances.is_adopting());
    assert_eq!(listed(&host), first);
    assert_eq!(started_at(&host), launched_at);

    let alive = Adopted::Alive { pid: 7, ports: ports(), started: true, address: second };
    host.send_runtime_event(RuntimeEvent::Adopted { instances: [(instance, alive)].into() });
    assert_eq!(listed(&host), second);
    assert_eq!(started_at(&host), launched_at);
}

#[test]
fn an_instance_with_an_unreadable_record_stops_only_if_it_is_unassigned() {
    let mut host = Host::new();
    host.web.resources = Resources::default();
    host.web.max_per_node = 9;
    host.run(1, id(1));
    host.run(1, id(2));
    for (_, record) in host.disk.iter_mut().filter(|(key, _)| key.starts_with(b"x")) {
        *record = Bytes::from_static(b"of another version");
    }

    host.restart();
    host.set_closed(ClosedReason::Quarantined, true);
    let alive = || Adopted::Alive { pid: 7, ports: SortedMap::new(), started: true, address: None };
    let instances = [(id(1), alive()), (id(2), alive())].into();
    host.send_runtime_event(RuntimeEvent::Adopted { instances });
    let is_stop = |effect: &Effect| matches!(effect, Effect::Runtime(RuntimeOrder::Stop { .. }));
    assert_eq!(host.count(is_stop), 0, "the assignment is not known yet");

    let synced = Arc::new(assignment(2, &[(id(1), Phase::Running)]));
    host.act(|node| {
        node.shared.cluster.assignments.insert(shop(), synced);
    });
    host.set_closed(ClosedReason::Quarantined, false);
    host.with_instances(LocalInstances::handle_delayed_events);
    assert_eq!(host.state(id(1)), Some(InstanceState::Ready));
    let is_stop_of_2 = |effect: &Effect| matches!(effect, Effect::Runtime(RuntimeOrder::Stop { instance, .. }) if *instance == id(2));
    assert_eq!((host.count(is_stop), host.count(is_stop_of_2)), (1, 1));
}

#[test]
fn an_implausible_epoch_is_rejected_and_does_not_fence_the_real_owner() {
    let mut host = Host::new();
    host.prepare(version(1), id(1));
    host.assign(1, &[(id(1), Phase::Pending)]);

    for number in [u64::MAX, Epoch::NUMBER_MAX, Epoch::JUMP_MAX + 2] {
        let epoch = Epoch { number, owner: key(6) };
        host.order(Version { epoch, sequence: 1 }, id(1), Action::Stop { grace: None });
    }
    assert_eq!(host.state(id(1)), Some(InstanceState::Preparing));

    host.prepare(version(2), id(1));
    assert!(matches!(host.last_report(), Some(InstanceReport::Admitted { .. })));
}

#[test]
fn an_unsynced_node_accepts_a_much_higher_epoch_after_retries() {
    let mut host = Host::new();
    let epoch = Epoch { number: 3 * Epoch::JUMP_MAX, owner: key(9) };
    for expected in [None, None, Some(InstanceState::Preparing)] {
        host.prepare(Version { epoch, sequence: 1 }, id(1));
        assert_eq!(host.state(id(1)), expected);
    }
}
