//! Events: what a node did, decided or noticed, for programs and people.

use std::fmt;

use conduct_model::runtime::{Exit, StopStage};
use conduct_model::{
    BundleId, Digest, InstanceId, NodeKey, RequestId, Span, SystemName, Uid, VolumeId, Wall,
};
use conduct_scheduler::Decision;
use serde::{Deserialize, Serialize};

/// Something that happened or was decided, as one node saw it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Counts the events of the node since its daemon started, without gaps.
    pub sequence: u64,
    pub at: Wall,
    /// The node that reports it.
    pub node: NodeKey,
    /// The client's command that led to it.
    pub request: Option<RequestId>,
    pub bundle: Option<BundleId>,
    pub instance: Option<InstanceId>,
    pub kind: EventKind,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EventKind {
    // The difference between two views.
    BundleAdded { name: String },
    BundleRemoved,
    // A node has all archives of the bundle.
    InstallationAdded { on: NodeKey },
    InstallationRemoved { on: NodeKey },
    InstanceAdded { on: NodeKey },
    // The instance gets requests if it is `active`.
    InstanceChanged { on: NodeKey, active: bool },
    InstanceRemoved { on: NodeKey },
    MemberJoined { member: NodeKey, uid: Uid },
    MemberReachable { member: NodeKey },
    MemberUnreachable { member: NodeKey },
    // Its host answers, its daemon does not.
    MemberRestarting { member: NodeKey },
    MemberDown { member: NodeKey },
    MemberLeft { member: NodeKey },
    VotersChanged { epoch: u64, voters: Vec<NodeKey> },

    // Actions and states of this node.
    Quarantined { reason: QuarantineReason },
    Released,
    // The others had declared the previous generation down.
    GenerationBegan { uid: Uid },
    Requested { what: String },
    Rejected { why: String },
    // The requested change is on the disks of a quorum.
    Written { durability: u32 },
    // Another request replaced this one, or its bundle was unloaded meanwhile.
    Superseded { by: String },
    ReplicationStarted { archive: Digest, to: NodeKey },
    ArchiveVerified { archive: Digest },
    ReplicationFailed { archive: Digest, from: NodeKey, why: String },
    // An archive on this disk is damaged or missing; a good copy is fetched.
    ArchiveLost { archive: Digest },
    ArchiveDeleted { archive: Digest },
    // An owner on this node decided it.
    Scheduling(Decision),
    // An instance gets a process. It may join `seeds` others.
    Starting { seeds: u32 },
    Launched { pid: u32 },
    // A signal was sent to an instance.
    Stopping { stage: StopStage },
    Exited { exit: Exit },
    ChildOutOfMemory,
    Draining { node: NodeKey, on: bool },
    // A volume on this node is nearly full, or has room again.
    VolumeFull { volume: VolumeId, is_full: bool },
    // A proxy on this node reports something about a bundle.
    Noted { what: String },
    SnapshotTaken { volume: VolumeId, what: String },
    SnapshotFailed { volume: VolumeId, why: String },

    // Problems.
    //
    // A record is unreadable here: this node passes it on, and leaves its system to others.
    Unreadable { record: String, why: String },
    // Two nodes know the same writes and have different records, because of broken memory or a bug.
    Diverged { peer: NodeKey },
    // The state was from before this node was removed from the cluster. The node gets it anew from
    // the others.
    StateBegunAnew,
    StateDamaged { entries: u32, why: String },
    WriteRefused { why: String },
    // An input that crashed this node three times within a minute is skipped from now on.
    PoisonSkipped { fingerprint: u64 },
    Paused { span: Span },
    MajorityForced { epoch: u64 },
    // This node had changes that the survivors of a recovery did not have.
    LateChanges { count: u32 },
    SlowNetwork,
    NotAdmitted { key: NodeKey, why: String },
    PeerDistrusted { peer: NodeKey },
    ClockSkew { peer: NodeKey, by: Span },
    DiskFailing,
    DiskRecovered,
    UnknownVersion { peer: NodeKey, version: u8 },
    // Two processes use one key.
    CloneDetected { key: NodeKey },
    UnknownMessage { peer: NodeKey },
    // A record of the system is unreadable here, or needs a feature of a newer version.
    SystemBarred { system: SystemName },
}

/// Why a node accepts no changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum QuarantineReason {
    /// It has just started, and no quorum has answered it yet.
    Starting,
    /// It asks to join and has not synced yet.
    Joining,
    /// Its last contact with a quorum is too old.
    ContactLost,
    /// It probed all voters, and no quorum answered.
    QuorumCheckFailed,
    /// It was paused itself, and must sync first.
    Paused,
    /// The others had declared it down, and it must sync first.
    DeclaredDown,
    Leaving,
    /// Another process uses its key.
    Clone,
    /// It is a voter whose disk was empty, damaged or older.
    Forgotten,
}

impl fmt::Display for QuarantineReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            QuarantineReason::Starting => "it has just started",
            QuarantineReason::Joining => "it is joining",
            QuarantineReason::ContactLost => "it lost contact with the majority",
            QuarantineReason::QuorumCheckFailed => "no majority answered its probes",
            QuarantineReason::Paused => "it was paused and has to catch up",
            QuarantineReason::DeclaredDown => "the others had declared it down",
            QuarantineReason::Forgotten => {
                "its state was lost, damaged or copied, so a majority of the others has to take it in again"
            }
            QuarantineReason::Leaving => "it is leaving",
            QuarantineReason::Clone => "its identity is in use elsewhere",
        })
    }
}

impl EventKind {
    /// The name by which programs know it.
    pub const fn name(&self) -> &'static str {
        use EventKind as K;
        match self {
            K::BundleAdded { .. } => "bundleInfoAdded",
            K::BundleRemoved => "bundleInfoRemoved",
            K::InstallationAdded { .. } => "bundleInstallationAdded",
            K::InstallationRemoved { .. } => "bundleInstallationRemoved",
            K::InstanceAdded { .. } => "bundleExecutionAdded",
            K::InstanceChanged { .. } => "bundleExecutionChanged",
            K::InstanceRemoved { .. } => "bundleExecutionRemoved",
            K::MemberJoined { .. } => "memberUp",
            K::MemberReachable { .. } => "memberReachable",
            K::MemberUnreachable { .. } => "memberUnreachable",
            K::MemberRestarting { .. } => "memberRestarting",
            K::MemberDown { .. } => "memberDown",
            K::MemberLeft { .. } => "memberLeft",
            K::VotersChanged { .. } => "votersChanged",
            K::Quarantined { .. } => "quarantined",
            K::Released => "released",
            K::GenerationBegan { .. } => "generationBegan",
            K::Requested { .. } => "requested",
            K::Rejected { .. } => "rejected",
            K::Written { .. } => "written",
            K::Superseded { .. } => "superseded",
            K::ReplicationStarted { .. } => "replicationStarted",
            K::ArchiveVerified { .. } => "archiveVerified",
            K::ReplicationFailed { .. } => "replicationFailed",
            K::ArchiveLost { .. } => "archiveLost",
            K::ArchiveDeleted { .. } => "archiveDeleted",
            K::Scheduling(decision) => decision.name(),
            K::Starting { .. } => "starting",
            K::Launched { .. } => "launched",
            K::Stopping { .. } => "stopping",
            K::Exited { .. } => "exited",
            K::ChildOutOfMemory => "childOutOfMemory",
            K::Draining { .. } => "draining",
            K::VolumeFull { is_full: true, .. } => "volumeFull",
            K::VolumeFull { .. } => "volumeHasRoom",
            K::Noted { .. } => "noted",
            K::SnapshotTaken { .. } => "snapshotTaken",
            K::SnapshotFailed { .. } => "snapshotFailed",
            K::Unreadable { .. } => "unreadable",
            K::Diverged { .. } => "diverged",
            K::StateBegunAnew => "stateBegunAnew",
            K::StateDamaged { .. } => "stateDamaged",
            K::WriteRefused { .. } => "writeRefused",
            K::PoisonSkipped { .. } => "poisonSkipped",
            K::Paused { .. } => "paused",
            K::MajorityForced { .. } => "majorityForced",
            K::LateChanges { .. } => "lateChanges",
            K::SlowNetwork => "slowNetwork",
            K::NotAdmitted { .. } => "notAdmitted",
            K::PeerDistrusted { .. } => "peerDistrusted",
            K::ClockSkew { .. } => "clockSkew",
            K::DiskFailing => "diskFailing",
            K::DiskRecovered => "diskRecovered",
            K::UnknownVersion { .. } => "unknownVersion",
            K::CloneDetected { .. } => "cloneDetected",
            K::UnknownMessage { .. } => "unknownMessage",
            K::SystemBarred { .. } => "systemBarred",
        }
    }

    fn sentence(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        use EventKind as K;
        match self {
            K::BundleAdded { name } => format!("{name} is loaded"),
            K::BundleRemoved => "unloaded".to_owned(),
            K::InstallationAdded { on } => format!("{} has a copy", name(*on)),
            K::InstallationRemoved { on } => format!("{} has no copy any more", name(*on)),
            K::InstanceAdded { on } => format!("new instance on {}", name(*on)),
            K::InstanceChanged { on, active: true } => {
                format!("the instance on {} gets requests", name(*on))
            }
            K::InstanceChanged { on, active: false } => {
                format!("the instance on {} gets no requests", name(*on))
            }
            K::InstanceRemoved { on } => format!("the instance on {} is gone", name(*on)),
            K::MemberJoined { member, uid } => format!("{} joined as {uid}", name(*member)),
            K::MemberReachable { member } => format!("{} answers again", name(*member)),
            K::MemberUnreachable { member } => format!("{} does not answer", name(*member)),
            K::MemberRestarting { member } => {
                format!("the daemon of {} is gone, its host answers", name(*member))
            }
            K::MemberDown { member } => format!("{} is down", name(*member)),
            K::MemberLeft { member } => format!("{} left", name(*member)),
            K::VotersChanged { epoch, voters } => {
                let voters = counted(voters.len() as u32, "voter counts", "voters count");
                format!("{voters} from epoch {epoch} on")
            }
            K::Quarantined { reason } => format!("accepts no changes: {reason}"),
            K::Released => "accepts changes again".to_owned(),
            K::GenerationBegan { uid } => {
                format!("goes on as {uid}, the others had declared it down")
            }
            K::Requested { what } => format!("requested: {what}"),
            K::Rejected { why } => format!("refused: {why}"),
            K::Written { durability } => {
                format!("written to {}", counted(*durability, "disk", "disks"))
            }
            K::Superseded { by } => format!("superseded: {by}"),
            K::ReplicationStarted { archive, to } => {
                format!("copying {} to {}", archive.short(), name(*to))
            }
            K::ArchiveVerified { archive } => format!("{} arrived, verified", archive.short()),
            K::ReplicationFailed { archive, from, why } => {
                format!("could not copy {} from {}: {why}", archive.short(), name(*from))
            }
            K::ArchiveLost { archive } => {
                format!("{} is damaged or missing here, fetching it again", archive.short())
            }
            K::ArchiveDeleted { archive } => {
                format!("deleted {}, no release needs it", archive.short())
            }
            K::Scheduling(decision) => decision.sentence(name),
            K::Starting { seeds: 0 } => "starting as the first instance".to_owned(),
            K::Starting { seeds } => {
                format!("starting beside {}", counted(*seeds, "other", "others"))
            }
            K::Launched { pid } => format!("launched as pid {pid}"),
            K::Stopping { stage: StopStage::Terminating } => "sent SIGTERM".to_owned(),
            K::Stopping { stage: StopStage::Killing } => "sent SIGKILL".to_owned(),
            K::Exited { exit } => format!("ended: {exit}"),
            K::ChildOutOfMemory => "a child was killed for memory".to_owned(),
            K::Draining { node, on: true } => format!("{} is being drained", name(*node)),
            K::Draining { node, on: false } => format!("{} is drained no more", name(*node)),
            K::VolumeFull { volume, is_full: true } => {
                format!("the volume {volume} is nearly full")
            }
            K::VolumeFull { volume, .. } => format!("the volume {volume} has room again"),
            K::Noted { what } => what.clone(),
            K::SnapshotTaken { volume, what } => format!("took a snapshot of {volume}: {what}"),
            K::SnapshotFailed { volume, why } => {
                format!("could not take a snapshot of {volume}: {why}")
            }
            K::Unreadable { record, why } => {
                format!("cannot read {record} ({why}); it is passed on and left to others")
            }
            K::Diverged { peer } => {
                format!("knows the same writes as {} and has other records", name(*peer))
            }
            K::StateBegunAnew => "its state was outdated and is filled by the others".to_owned(),
            K::StateDamaged { entries, why } => {
                let entries = counted(*entries, "entry", "entries");
                format!("damaged in the state folder: {entries}, the first: {why}")
            }
            K::WriteRefused { why } => format!("could not write a record: {why}"),
            K::PoisonSkipped { fingerprint } => {
                format!("skips input {fingerprint:016x}, which crashed it three times")
            }
            K::Paused { span } => format!("stood still for {span}"),
            K::MajorityForced { epoch } => {
                format!("an operator declared the voters of epoch {epoch}")
            }
            K::LateChanges { count } => format!(
                "came back with changes that the recovered cluster did not have ({count}); see: \
                 conduct cluster late-changes"
            ),
            K::SlowNetwork => "acks come late: the network needs the WAN profile".to_owned(),
            K::NotAdmitted { key, why } => format!("{} was not let in: {why}", name(*key)),
            K::PeerDistrusted { peer } => {
                format!(
                    "{} is not believed: it suspects members that answer, or its messages are invalid",
                    name(*peer)
                )
            }
            K::ClockSkew { peer, by } => {
                format!("the clocks of this node and {} are {by} apart", name(*peer))
            }
            K::DiskFailing => "could not write the state of this node to its disk".to_owned(),
            K::DiskRecovered => "writes the state of this node to its disk again".to_owned(),
            K::UnknownVersion { peer, version } => {
                format!("{} speaks version {version}, which is unknown here", name(*peer))
            }
            K::CloneDetected { key } => format!("two processes use the key {}", name(*key)),
            K::UnknownMessage { peer } => {
                format!("skips messages of {} that this version does not know", name(*peer))
            }
            K::SystemBarred { system } => format!(
                "does not understand all records of {system}, and leaves it to other nodes; if a \
                 newer version wrote them, upgrade this node"
            ),
        }
    }
}

/// `1 other`, `2 others`.
fn counted(number: u32, one: &str, more: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { more })
}

impl Event {
    /// The sentence for people, who know nodes by their hosts: `name` says how a node is called.
    #[must_use]
    pub fn describe(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let mut sentence = self.kind.sentence(name);
        let mut add = |name: &str, value: Option<String>| {
            sentence.extend(value.map(|value| format!(" {name}={value}")));
        };
        add("bundle", self.bundle.map(|bundle| bundle.short()));
        add("instance", self.instance.map(|instance| instance.short()));
        add("requestId", self.request.map(|request| request.to_string()));
        sentence
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(&|node| node.short()))
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence(&|node| node.short()))
    }
}
