//! The interface between a node and the runtime, which runs the instances.

mod descriptor;
mod replication;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    BundleId, InstanceId, NodeKey, SortedMap, Span, Time, VolumeCopy, VolumeEpoch, VolumeName, Wall,
};

pub use descriptor::{ClaimedName, ComponentKind, Descriptor, Endpoint};
pub use replication::{Device, Disk, MirrorOrder, MirrorState, MirrorStep, Peer, Standing};

/// An order may come twice (after a restart, or because an answer was lost), and must then have no
/// second effect. Answered by [`RuntimeEvent`]s.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RuntimeOrder {
    /// Make a new run directory: unpack the archives, which are on this disk and verified, and do
    /// all other work that needs no process. An instance that has ended begins again. Answered by
    /// `Prepared` or `Failed`.
    Prepare {
        instance: InstanceId,
        bundle: BundleId,
        descriptor: Arc<Descriptor>,
        /// The copies that it uses. They are complete on this disk.
        volumes: SortedMap<VolumeName, VolumeEpoch>,
    },
    /// Allocate ports, record the instance on disk, start its supervisor with its lease, and its
    /// components. Answered by `Launched` or `Failed`, later by `Started` and at the end by
    /// `Ended`.
    Start(Box<StartInstance>),
    /// Send SIGTERM and, after the grace, SIGKILL to the whole control group. Also for an instance
    /// that is only prepared. Answered by `Stopping` for each signal, and by `Ended`; at once with
    /// an unknown exit if the instance is gone.
    Stop {
        instance: InstanceId,
        grace: Span,
    },
    /// Give this time of contact with a quorum to the supervisors of all instances that have a
    /// lease: SIGTERM 12 s after it, SIGKILL after 15 s. The time only rises, except that
    /// [`Time::NEVER`] suspends the leases until the next time comes. Not answered.
    Lease {
        /// On the node's own steady clock.
        stamp: Time,
    },
    /// The record of the instance is not needed any more. Not answered.
    Forget {
        instance: InstanceId,
    },
    Volume(VolumeOrder),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartInstance {
    pub instance: InstanceId,
    pub bundle: BundleId,
    pub descriptor: Arc<Descriptor>,
    /// The ready instances of its system that it may join, oldest first: the `_OTHER_` variables
    /// list them. Without any the instance is the first one.
    pub seeds: Vec<Seed>,
    /// The last contact with a quorum, when its lease begins; `None` for bundles that keep running
    /// in quarantine.
    pub lease: Option<Time>,
    /// As in [`RuntimeOrder::Prepare`].
    pub volumes: SortedMap<VolumeName, VolumeEpoch>,
}

/// Where an instance is found by others of its system.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Seed {
    pub host: IpAddr,
    /// By name.
    pub endpoints: SortedMap<String, SeedEndpoint>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SeedEndpoint {
    /// `http`, `tcp` or `udp`.
    pub protocol: String,
    /// On its host.
    pub port: u16,
}

/// For the store of volumes. An order may come twice, and must then have no second effect. Each is
/// answered by one `VolumeEvent` about its new copy, unless a `Delete` cancels it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeOrder {
    /// Make a copy that is empty, or has the files of a snapshot. Answered by `Complete` or `Failed`.
    Create { copy: VolumeCopy, size_bytes: Option<u64>, snapshot: Option<String> },
    /// Make the copy `copy` on the node `to`, which may be this one, equal to this node's copy of the
    /// epoch `from`. Answered by `Sent` or `Failed`.
    Send {
        copy: VolumeCopy,
        size_bytes: Option<u64>,
        from: VolumeEpoch,
        to: NodeKey,
        /// No instance uses the volume, and none may start meanwhile. Afterwards the store of `to`
        /// reports `Complete`. Before that the copy is incomplete, and files may change while they are
        /// read.
        is_final: bool,
    },
    /// Cancel all work for a copy, and delete what this node has of it. Answered by `Deleted`.
    Delete { copy: VolumeCopy },
    /// Follow this order until the next one comes. A blank mirror is created first. Answered by
    /// `Mirrored` after each change, or by `Failed`.
    Mirror { copy: VolumeCopy, order: MirrorOrder },
    /// Make a plain copy of it. Answered by `Unmirrored`.
    Unmirror { copy: VolumeCopy },
}

impl VolumeOrder {
    pub const fn copy(&self) -> &VolumeCopy {
        let (VolumeOrder::Create { copy, .. }
        | VolumeOrder::Send { copy, .. }
        | VolumeOrder::Delete { copy }
        | VolumeOrder::Mirror { copy, .. }
        | VolumeOrder::Unmirror { copy }) = self;
        copy
    }
}

/// From the store of volumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VolumeEvent {
    /// After a start of the daemon, before [`RuntimeEvent::Adopted`]: all complete copies that are
    /// not mirrored. The store deletes incomplete ones by itself.
    Found { copies: Vec<VolumeCopy> },
    /// Another node, or this one, has begun to send the copy.
    Receiving { copy: VolumeCopy },
    /// The copy is whole and synced to this node's disk.
    Complete { copy: VolumeCopy },
    /// The target has all that was sent.
    Sent { copy: VolumeCopy },
    /// `why` is for people.
    Failed { copy: VolumeCopy, why: String },
    /// The copy is not on this disk, whether by an order or not.
    Deleted { copy: VolumeCopy },
    /// A copy has become nearly full, or has room again.
    Full { copy: VolumeCopy, is_full: bool },
    /// After each change of a mirrored copy, and for each of them before `Found`.
    Mirrored { copy: VolumeCopy, state: MirrorState },
    /// The copy is a plain one again.
    Unmirrored { copy: VolumeCopy },
}

/// The ports of one endpoint of a running instance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Ports {
    /// The port that the program binds.
    pub bind: u16,
    /// The port for requests from other hosts.
    pub host: u16,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RuntimeEvent {
    /// After a start of the daemon: the state of all instances. Until this event comes the node
    /// reports its earlier instances unchanged, and stops none of them.
    Adopted {
        /// A known instance that is missing here has ended, for an unknown reason.
        instances: SortedMap<InstanceId, Adopted>,
    },
    /// The run directory is ready.
    Prepared {
        instance: InstanceId,
    },
    /// Processes exist.
    Launched {
        instance: InstanceId,
        /// Its main process.
        pid: u32,
        /// By endpoint.
        ports: SortedMap<String, Ports>,
        /// Its own address. `None` in the network of its node.
        address: Option<Ipv4Addr>,
    },
    /// It could not be prepared or launched: no process of it is left.
    Failed {
        instance: InstanceId,
        /// For people: the file, the errno, the controller's name.
        why: String,
    },
    /// The instance is ready, according to a check of the runtime or to its supervisor. A signal of
    /// a client comes as `Command::SignalStarted`, which gets an
    /// answer.
    Started {
        instance: InstanceId,
    },
    /// A repeated health check failed, or works again.
    Health {
        instance: InstanceId,
        health: Health,
    },
    /// The names whose checks the instance passes now: one bit for each of
    /// [`Descriptor::checked_names`], the lowest first.
    Names {
        instance: InstanceId,
        passed: u8,
    },
    /// Whether the instance needs a restart to get the present values of its secrets.
    Outdated {
        instance: InstanceId,
        is_outdated: bool,
    },
    /// A signal was sent to it on the way to its end.
    Stopping {
        instance: InstanceId,
        stage: StopStage,
    },
    /// The instance has no process any more; its ports are free.
    Ended {
        instance: InstanceId,
        exit: Exit,
    },
    /// The kernel killed a child because of memory; the instance continues.
    ChildOutOfMemory {
        instance: InstanceId,
    },
    /// The machine can run this kind now: its program was installed or started after the daemon.
    KindAvailable(ComponentKind),
    Volume(VolumeEvent),
}

/// The state of an instance after the daemon was away.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Adopted {
    /// Its run directory exists, no process was ever started.
    Prepared,
    Alive {
        /// Its main process.
        pid: u32,
        /// By endpoint.
        ports: SortedMap<String, Ports>,
        /// Whether its supervisor saw the start signal.
        started: bool,
        /// Its own address. `None` in the network of its node.
        address: Option<Ipv4Addr>,
    },
    Ended(Exit),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Health {
    Good,
    /// The check failed, but not often enough yet to end the instance.
    Failing,
    /// It failed as often as the bundle allows: the instance is replaced.
    Bad,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum StopStage {
    /// SIGTERM was sent.
    Terminating,
    /// SIGKILL was sent to the whole control group.
    Killing,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Exit {
    /// The status of its main process.
    pub status: ExitStatus,
    /// The kernel's counter shows that memory ran out.
    pub out_of_memory: bool,
    /// It was killed because it exceeded its `disk-space`.
    pub out_of_disk: bool,
    pub at: Wall,
    /// The daemon did not run when the instance ended.
    pub while_away: bool,
    /// Its lease ended it.
    pub by_lease: bool,
    /// Its supervisor ended it without an order of the daemon, because the machine shut down.
    #[serde(default)]
    pub by_shutdown: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ExitStatus {
    Code(i32),
    Signal(i32),
    /// The status is lost.
    Unknown,
}

impl Exit {
    /// An ordinary end, seen by the daemon at `at`.
    pub const fn seen(status: ExitStatus, at: Wall) -> Exit {
        Exit {
            status,
            out_of_memory: false,
            out_of_disk: false,
            at,
            while_away: false,
            by_lease: false,
            by_shutdown: false,
        }
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.status {
            _ if self.out_of_memory => write!(f, "out of memory")?,
            _ if self.out_of_disk => write!(f, "exceeded its disk-space")?,
            _ if self.by_shutdown => write!(f, "its machine shut down")?,
            _ if self.by_lease => write!(f, "its lease ran out")?,
            ExitStatus::Code(code) => write!(f, "exited with {code}")?,
            ExitStatus::Signal(signal) => write!(f, "killed by signal {signal}")?,
            ExitStatus::Unknown => write!(f, "nobody saw how")?,
        }
        match self.while_away {
            true => f.write_str(" while the daemon was away"),
            false => Ok(()),
        }
    }
}
