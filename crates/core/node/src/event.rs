//! Events that a node publishes about its actions, decisions and observations, with
//! machine-readable names and human-readable messages.

use std::fmt;

use conduct_model::runtime::{Exit, StopStage};
use conduct_model::{
    Digest, InstanceId, NodeKey, ProjectName, RequestId, SpecId, TimeSpan, Uid, VolumeId, WallTime,
};
use conduct_scheduler::Decision;
use serde::{Deserialize, Serialize};

/// An action, decision or observation published by one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Gapless per-node sequence number, which resets when the daemon restarts.
    pub sequence: u64,
    pub at: WallTime,
    /// The node that published the event.
    pub node: NodeKey,
    /// ID of the client request that caused the event, if any.
    pub request: Option<RequestId>,
    pub spec: Option<SpecId>,
    pub instance: Option<InstanceId>,
    pub kind: EventKind,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EventKind {
    // Changes to the view.
    SpecAdded { name: String },
    SpecRemoved,
    // A node has all archives of the spec.
    InstallationAdded { on: NodeKey },
    InstallationRemoved { on: NodeKey },
    InstanceAdded { on: NodeKey },
    // The instance receives traffic if it is `active`.
    InstanceChanged { on: NodeKey, active: bool },
    InstanceRemoved { on: NodeKey },
    MemberJoined { member: NodeKey, uid: Uid },
    MemberReachable { member: NodeKey },
    MemberUnreachable { member: NodeKey },
    // The member's host is reachable, but its daemon is not.
    MemberRestarting { member: NodeKey },
    MemberDown { member: NodeKey },
    MemberLeft { member: NodeKey },
    VotersChanged { epoch: u64, voters: Vec<NodeKey> },

    // Actions and states of this node.
    Quarantined { reason: QuarantineReason },
    QuarantineLifted,
    // The cluster declared this node's previous generation down.
    GenerationStarted { uid: Uid },
    Requested { what: String },
    Rejected { reason: String },
    // A quorum has persisted the requested change.
    Written { durability: u32 },
    ReplicationStarted { archive: Digest, to: NodeKey },
    ArchiveVerified { archive: Digest },
    ReplicationFailed { archive: Digest, from: NodeKey, reason: String },
    // A local archive is corrupt or missing, and is being fetched again.
    ArchiveLost { archive: Digest },
    ArchiveDeleted { archive: Digest },
    // A scheduling decision that this node made as an owner.
    Scheduling(Decision),
    // An instance's process is being started. `seeds` is the number of instances that it can join.
    Starting { seeds: u32 },
    Launched { pid: u32 },
    // A signal was sent to an instance.
    Stopping { stage: StopStage },
    Exited { exit: Exit },
    ChildOutOfMemory,
    Draining { node: NodeKey, on: bool },
    // A local volume is nearly full, or has free space again.
    VolumeFull { volume: VolumeId, is_full: bool },
    // A local proxy reported a problem with a spec.
    Noted { what: String },
    SnapshotTaken { volume: VolumeId, what: String },
    SnapshotFailed { volume: VolumeId, reason: String },

    // Problems.
    //
    // This node cannot decode a record. It still replicates the record, but does not own its
    // project.
    Unreadable { record: String, reason: String },
    // Two nodes have the same version vector but different records, due to memory corruption or a
    // bug.
    Diverged { peer: NodeKey },
    // The local state predated this node's removal from the cluster, so the node discarded it and
    // resyncs from its peers.
    StateReset,
    StateDamaged { entries: u32, reason: String },
    WriteRejected { reason: String },
    // An input that crashed this node three times within a minute is skipped from now on.
    PoisonSkipped { fingerprint: u64 },
    Paused { span: TimeSpan },
    MajorityForced { epoch: u64 },
    // This node had changes that the survivors of a recovery did not have.
    LateChanges { count: u32 },
    SlowNetwork,
    NotAdmitted { key: NodeKey, reason: String },
    PeerDistrusted { peer: NodeKey },
    ClockSkew { peer: NodeKey, by: TimeSpan },
    DiskFailing,
    DiskRecovered,
    UnknownVersion { peer: NodeKey, version: u8 },
    // Two processes are using the same node key.
    CloneDetected { key: NodeKey },
    UnknownMessage { peer: NodeKey },
    // One of the project's records is unreadable or requires a newer version.
    ProjectUnsupported { project: ProjectName },
}

/// The reason why a node is quarantined and rejects changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum QuarantineReason {
    /// The node has just started or discarded its state, and has not heard from a quorum since.
    Starting,
    /// The node is joining the cluster and has not synced yet.
    Joining,
    /// The node has had no contact with a quorum for too long.
    ContactLost,
    /// The node probed all voters, and too few responded for a quorum.
    QuorumCheckFailed,
    /// The node's process was paused and has to resync.
    Paused,
    /// The cluster declared the node down, so it has to resync.
    DeclaredDown,
    Leaving,
    /// Another process is using this node's key.
    Clone,
    /// The node is a voter whose on-disk state was missing, corrupt or stale.
    Forgotten,
    /// The node is no longer a member, and exits once a quorum has stored that.
    Left,
}

impl fmt::Display for QuarantineReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            QuarantineReason::Starting => "it has just started",
            QuarantineReason::Joining => "it is joining",
            QuarantineReason::ContactLost => "it lost contact with the majority",
            QuarantineReason::QuorumCheckFailed => "no majority responded to its probes",
            QuarantineReason::Paused => "it was paused and has to catch up",
            QuarantineReason::DeclaredDown => "the cluster declared it down",
            QuarantineReason::Forgotten => {
                "its state was lost, damaged or copied, so a majority of the other voters has \
                 to readmit it"
            }
            QuarantineReason::Leaving => "it is leaving",
            QuarantineReason::Left => "it has left the cluster",
            QuarantineReason::Clone => "its identity is in use elsewhere",
        })
    }
}

impl EventKind {
    /// Returns the event's machine-readable name.
    pub const fn name(&self) -> &'static str {
        use EventKind as K;
        match self {
            K::SpecAdded { .. } => "specAdded",
            K::SpecRemoved => "specRemoved",
            K::InstallationAdded { .. } => "specCopyAdded",
            K::InstallationRemoved { .. } => "specCopyRemoved",
            K::InstanceAdded { .. } => "instanceAdded",
            K::InstanceChanged { .. } => "instanceChanged",
            K::InstanceRemoved { .. } => "instanceRemoved",
            K::MemberJoined { .. } => "memberUp",
            K::MemberReachable { .. } => "memberReachable",
            K::MemberUnreachable { .. } => "memberUnreachable",
            K::MemberRestarting { .. } => "memberRestarting",
            K::MemberDown { .. } => "memberDown",
            K::MemberLeft { .. } => "memberLeft",
            K::VotersChanged { .. } => "votersChanged",
            K::Quarantined { .. } => "quarantined",
            K::QuarantineLifted => "quarantineLifted",
            K::GenerationStarted { .. } => "generationStarted",
            K::Requested { .. } => "requested",
            K::Rejected { .. } => "rejected",
            K::Written { .. } => "written",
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
            K::VolumeFull { .. } => "volumeHasFreeSpace",
            K::Noted { .. } => "noted",
            K::SnapshotTaken { .. } => "snapshotTaken",
            K::SnapshotFailed { .. } => "snapshotFailed",
            K::Unreadable { .. } => "unreadable",
            K::Diverged { .. } => "diverged",
            K::StateReset => "stateReset",
            K::StateDamaged { .. } => "stateDamaged",
            K::WriteRejected { .. } => "writeRejected",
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
            K::ProjectUnsupported { .. } => "projectUnsupported",
        }
    }

    fn message(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        use EventKind as K;
        match self {
            K::SpecAdded { name } => format!("{name} is loaded"),
            K::SpecRemoved => "unloaded".to_owned(),
            K::InstallationAdded { on } => format!("{} has a copy", name(*on)),
            K::InstallationRemoved { on } => format!("{} no longer has a copy", name(*on)),
            K::InstanceAdded { on } => format!("new instance on {}", name(*on)),
            K::InstanceChanged { on, active: true } => {
                format!("the instance on {} is receiving traffic", name(*on))
            }
            K::InstanceChanged { on, active: false } => {
                format!("the instance on {} is not receiving traffic", name(*on))
            }
            K::InstanceRemoved { on } => format!("the instance on {} is gone", name(*on)),
            K::MemberJoined { member, uid } => format!("{} joined as {uid}", name(*member)),
            K::MemberReachable { member } => format!("{} is reachable again", name(*member)),
            K::MemberUnreachable { member } => format!("{} is unreachable", name(*member)),
            K::MemberRestarting { member } => {
                format!("the daemon on {} is not running, but its host is reachable", name(*member))
            }
            K::MemberDown { member } => format!("{} is down", name(*member)),
            K::MemberLeft { member } => format!("{} left", name(*member)),
            K::VotersChanged { epoch, voters } => {
                let voters = pluralize(voters.len() as u32, "voter", "voters");
                format!("{voters} as of epoch {epoch}")
            }
            K::Quarantined { reason } => format!("is not accepting changes: {reason}"),
            K::QuarantineLifted => "is accepting changes again".to_owned(),
            K::GenerationStarted { uid } => {
                format!("rejoined as {uid} after being declared down")
            }
            K::Requested { what } => format!("requested: {what}"),
            K::Rejected { reason } => format!("rejected: {reason}"),
            K::Written { durability } => {
                format!("written to {}", pluralize(*durability, "disk", "disks"))
            }
            K::ReplicationStarted { archive, to } => {
                format!("copying {} to {}", archive.short(), name(*to))
            }
            K::ArchiveVerified { archive } => format!("{} arrived, verified", archive.short()),
            K::ReplicationFailed { archive, from, reason } => {
                format!("could not copy {} from {}: {reason}", archive.short(), name(*from))
            }
            K::ArchiveLost { archive } => {
                format!("{} is corrupt or missing on this node, fetching it again", archive.short())
            }
            K::ArchiveDeleted { archive } => {
                format!("deleted {}, no release needs it", archive.short())
            }
            K::Scheduling(decision) => decision.describe(name),
            K::Starting { seeds: 0 } => "starting as the first instance".to_owned(),
            K::Starting { seeds } => {
                format!("starting alongside {}", pluralize(*seeds, "other", "others"))
            }
            K::Launched { pid } => format!("launched as pid {pid}"),
            K::Stopping { stage: StopStage::Terminating } => "sent SIGTERM".to_owned(),
            K::Stopping { stage: StopStage::Killing } => "sent SIGKILL".to_owned(),
            K::Exited { exit } => format!("terminated: {exit}"),
            K::ChildOutOfMemory => "a child process was OOM-killed".to_owned(),
            K::Draining { node, on: true } => format!("{} is being drained", name(*node)),
            K::Draining { node, on: false } => format!("{} is no longer drained", name(*node)),
            K::VolumeFull { volume, is_full: true } => {
                format!("the volume {volume} is nearly full")
            }
            K::VolumeFull { volume, .. } => format!("the volume {volume} has free space again"),
            K::Noted { what } => what.clone(),
            K::SnapshotTaken { volume, what } => format!("took a snapshot of {volume}: {what}"),
            K::SnapshotFailed { volume, reason } => {
                format!("could not take a snapshot of {volume}: {reason}")
            }
            K::Unreadable { record, reason } => {
                format!(
                    "cannot read {record} ({reason}); replicating it and leaving it to other nodes"
                )
            }
            K::Diverged { peer } => {
                format!("state diverged from {}: same writes, different records", name(*peer))
            }
            K::StateReset => "discarded its stale state, resyncing from peers".to_owned(),
            K::StateDamaged { entries, reason } => {
                let entries = pluralize(*entries, "entry", "entries");
                format!("corrupt data in the state directory: {entries}, first error: {reason}")
            }
            K::WriteRejected { reason } => format!("could not write a record: {reason}"),
            K::PoisonSkipped { fingerprint } => {
                format!("skipping input {fingerprint:016x}, which crashed this node three times")
            }
            K::Paused { span } => format!("was paused for {span}"),
            K::MajorityForced { epoch } => {
                format!("an operator forced the voters of epoch {epoch}")
            }
            K::LateChanges { count } => format!(
                "rejoined with changes that the recovered cluster did not have ({count}); see: \
                 conduct cluster late-changes"
            ),
            K::SlowNetwork => {
                "acks are arriving late: the network needs the WAN profile".to_owned()
            }
            K::NotAdmitted { key, reason } => format!("{} was not admitted: {reason}", name(*key)),
            K::PeerDistrusted { peer } => {
                format!(
                    "{} is not trusted: it suspects reachable members, or its messages are invalid",
                    name(*peer)
                )
            }
            K::ClockSkew { peer, by } => {
                format!("clock skew between this node and {} is {by}", name(*peer))
            }
            K::DiskFailing => "could not write this node's state to disk".to_owned(),
            K::DiskRecovered => {
                "the disk has recovered, and this node can persist its state again".to_owned()
            }
            K::UnknownVersion { peer, version } => {
                format!("{} uses unsupported protocol version {version}", name(*peer))
            }
            K::CloneDetected { key } => format!("two processes are using the key {}", name(*key)),
            K::UnknownMessage { peer } => {
                format!("skipping messages from {} that this version does not support", name(*peer))
            }
            K::ProjectUnsupported { project } => format!(
                "cannot read all records of {project} and is leaving it to other nodes; if a \
                 newer version wrote them, upgrade this node"
            ),
        }
    }
}

/// Formats a count with the matching singular or plural noun, such as `1 disk` or `2 disks`.
fn pluralize(number: u32, singular: &str, plural: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural })
}

impl Event {
    /// Formats the event as a human-readable message. `name` maps a node key to a display name,
    /// typically the node's host.
    #[must_use]
    pub fn describe(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let mut message = self.kind.message(name);
        let mut add = |name: &str, value: Option<String>| {
            message.extend(value.map(|value| format!(" {name}={value}")));
        };
        add("spec", self.spec.map(|spec| spec.short()));
        add("instance", self.instance.map(|instance| instance.short()));
        add("requestId", self.request.map(|request| request.to_string()));
        message
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(&|node| node.short()))
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message(&|node| node.short()))
    }
}
