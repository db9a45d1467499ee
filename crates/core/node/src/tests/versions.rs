//! Compatibility tests for mixed-version clusters.

use conduct_model::{RolloutPlan, TimeSpan};
use conduct_scheduler::{Epoch, ProjectService, Promise, Release};
use conduct_state::NodeRecordKind;
use conduct_state::codec::encode;

use super::*;
use crate::cluster::NodeReport;
use crate::features::FEATURE_LEVEL;
use crate::persistence::{Entries, Entry, to_disk};
use crate::{AdmissionError, Definition, Edit, ProjectChange, ServiceChange};

/// A feature level that lacks the test feature.
const OLD_LEVEL: u16 = FEATURE_LEVEL - 1;

fn shop() -> VersionedProject {
    VersionedProject { name: "shop".parse().unwrap(), version: "db".parse().unwrap() }
}

fn gated() -> SpecId {
    SpecId::plain(Digest::of(b"gated"))
}

impl Driver {
    fn load(&mut self, id: u128, spec: SpecId) -> Option<Reply> {
        let mut descriptor = Descriptor::plain("shop-db", shop());
        descriptor.service = Some(conduct_model::ServiceInfo::named("db"));
        if spec == gated() {
            descriptor.tags = vec!["gated".to_owned()];
        }
        self.step(Input::Archive(ArchiveEvent::Verified { digest: spec.archive, bytes: 100 }));
        let descriptor = Arc::new(descriptor);
        let load = Load { spec, descriptor, archive_bytes: 100, configuration_bytes: 0 };
        self.request(id, Command::Load(Box::new(load)))
    }

    fn receive_report(&mut self, from: &mut State, feature_level: u16) {
        let report = NodeReport { feature_level, ..self.node.own_report() };
        let key = RecordKey::Node(from.node(), NodeRecordKind::Report);
        let rank = from.version() + 1;
        let written = from.put(Draft::new(key, Rank::Counted(1, rank), report)).unwrap();
        self.receive(from.node(), gossip(from, &written));
    }

    fn admit_gated(&self) -> Result<Release, AdmissionError> {
        let service = ProjectService {
            policies: crate::Policies::default(),
            monitor: Release::MONITOR,
            spec: gated(),
            replicas: 1,
            declared_replicas: 1,
            is_staged: false,
            is_job: false,
            is_kept: false,
            is_scaled_manually: false,
            is_stopped: false,
            restart: 0,
            recreate: None,
            plan: RolloutPlan::default(),
            image: None,
            change: ServiceChange::Create,
            changes: Vec::new(),
        };
        let definition = Definition {
            services: [("db".to_owned(), service)].into(),
            retained_services: None,
            secrets: SortedMap::new(),
            rolls_back: true,
            deadline: TimeSpan::secs(60),
            commit: None,
            env_files: None,
            snapshot: Default::default(),
        };
        let change = ProjectChange::Up(Box::new(definition));
        let edit = Edit {
            change,
            stop_timeout: None,
            by: String::new(),
            at: WallTime::default(),
            checked_specs: Vec::new(),
        };
        self.node.view().edit(&shop().name, RequestId::from_u128(1), &edit)
    }

    fn owns_shop_within_20_seconds(&mut self) -> bool {
        (0..200).any(|_| {
            self.millis += 100;
            self.step(Input::Timer);
            self.node.shared.scheduler.owns(&shop().name)
        })
    }

    /// Starts a single-node cluster, scales `spec` to one instance, and waits until the node is
    /// elected to schedule the project.
    fn start_as_owner(spec: SpecId) -> Driver {
        let mut driver = Driver::single_node();
        driver.load(1, spec);
        driver.request(2, Command::Scale { spec, scale: 1, affinity: None });
        assert!(driver.owns_shop_within_20_seconds());
        driver
    }
}

#[test]
fn a_feature_is_rejected_until_all_members_have_reported_it() {
    let mut driver = Driver::member();
    let [mut second, mut third] = [2, 3].map(|n| State::new(key(n), WriterId::from_u64(n.into())));
    let rejection = |driver: &mut Driver| match driver.load(1, gated()) {
        Some(Reply::Rejected(CommandRejection::NodeTooOld(text))) => text,
        other => panic!("{other:?}"),
    };

    driver.receive_report(&mut second, FEATURE_LEVEL);
    assert!(rejection(&mut driver).contains("127.0.0.3 has not reported"));

    driver.receive_report(&mut third, OLD_LEVEL);
    let text = rejection(&mut driver);
    assert!(text.contains("needs the test feature, and the node 127.0.0.3 is too old"), "{text}");
    assert!(text.contains("conduct cluster upgrade 127.0.0.3"), "{text}");

    let plain = SpecId::plain(Digest::of(b"plain"));
    driver.load(2, plain);
    assert_eq!(Vec::from_iter(driver.node.view().specs.into_keys()), [plain]);
    driver.receive_report(&mut third, FEATURE_LEVEL);
    driver.load(1, gated());
    assert!(driver.admit_gated().is_ok());

    driver.receive_report(&mut third, OLD_LEVEL);
    let rejected = driver.admit_gated();
    assert!(
        matches!(&rejected, Err(AdmissionError::Conflict(message)) if message.contains("127.0.0.3"))
    );
}

#[test]
fn a_downgraded_node_does_not_own_a_project_with_an_unsupported_feature() {
    let disk = Driver::start_as_owner(gated()).disk;
    for (feature_level, owns) in [(FEATURE_LEVEL, true), (OLD_LEVEL, false)] {
        let restored = Restored { records: Vec::from_iter(disk.clone()), ..Restored::default() };
        let config = Config { feature_level, ..config(1) };
        let mut driver = Driver::from_node(Node::new(Driver::now(0), config, 8, restored));
        assert_eq!(driver.owns_shop_within_20_seconds(), owns);
        assert_eq!(driver.events.contains(&"projectUnsupported"), !owns);
    }
}

#[test]
fn the_only_node_keeps_its_state_when_recovered_from_an_unreadable_voter_list() {
    let mut disk = Driver::start_as_owner(gated()).disk;
    let voters = Entry::Membership(&conduct_membership::DiskKey::Voters).key();
    disk.insert(voters, Bytes::from_static(b"corrupt"));
    let restored = Restored { records: Vec::from_iter(disk), ..Restored::default() };
    let mut driver = Driver::from_node(Node::new(Driver::now(0), config(1), 8, restored));
    assert!(!driver.owns_shop_within_20_seconds());

    let force = crate::ForceMajority { epoch: 0, survivors: [key(1)].into() };
    assert_eq!(driver.request(3, Command::ForceMajority(force)), Some(Reply::Done));
    assert!(driver.owns_shop_within_20_seconds());
    assert_eq!(Vec::from_iter(driver.node.view().specs.into_keys()), [gated()]);
}

#[test]
fn an_owner_steps_down_while_a_request_is_unreadable() {
    let mut driver = Driver::start_as_owner(SpecId::plain(Digest::of(b"plain")));
    let name = format!("shop/{}", RequestId::from_u128(3));
    // A deployment number, followed by an enum variant unknown to this version.
    let value = Some(encode(&(1_u64, 200_u8)));
    driver.request(3, Command::Set { kind: Release::KIND.to_owned(), name: name.clone(), value });
    assert!(driver.events.contains(&"projectUnsupported"), "{:?}", driver.events);
    assert!(!driver.owns_shop_within_20_seconds());

    driver.request(4, Command::delete::<Release>(&name));
    assert!(driver.owns_shop_within_20_seconds());
}

#[test]
fn changes_and_their_retries_are_on_hold_while_a_project_is_unreadable() {
    let spec = SpecId::plain(Digest::of(b"plain"));
    let mut driver = Driver::start_as_owner(spec);
    let deploy = |id| Command::Set {
        kind: Release::KIND.to_owned(),
        name: format!("shop/{}", RequestId::from_u128(id)),
        value: Some(encode(&(1_u64, 200_u8))),
    };
    driver.request(4, deploy(4));

    for reply in [driver.request(4, deploy(4)), driver.request(5, deploy(5))] {
        assert_eq!(reply, Some(Reply::OnHold(shop().name)));
    }
    assert!(driver.node.view().projects_on_hold.contains(&shop().name));
}

#[test]
fn messages_tolerate_extra_and_missing_trailing_fields() {
    let mut driver = Driver::member();
    let whole = encode(&Message::PullResponse(1, None));
    let without_last: [u8; 2] = whole[..whole.len() - 1].try_into().unwrap();
    driver.receive(key(2), packet(&without_last));
    driver.receive(key(2), packet(&(Message::Outdated, "added")));
    assert!(driver.events.contains(&"stateReset"), "{:?}", driver.events);
    assert!(!driver.events.contains(&"unknownMessage"));
}

#[test]
fn disk_entries_tolerate_extra_and_missing_trailing_fields() {
    let project = shop().name;
    let epoch = Epoch { number: 3, owner: key(2) };
    let promise = Promise { epoch, resigned: false };
    for value in [to_disk(&epoch), to_disk(&(promise, "added"))] {
        let read = Entries::read(vec![(Entry::Promise(&project).key(), value)]);
        assert_eq!(read.promises.promises, [(project.clone(), promise)]);
    }
}
