//! The interface between a node and the runtime, which runs the instances.

mod descriptor;
mod holes;
mod replication;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    InstanceId, NodeKey, Replica, RequestId, SortedMap, SortedSet, SpecId, Time, TimeSpan,
    VolumeCopy, VolumeEpoch, VolumeName, WallTime,
};

pub use descriptor::{
    ClaimedName, ComponentKind, Descriptor, Endpoint, Hardware, Lifecycle, VolumeUses,
};
pub use holes::{Holes, PADDING_BYTES_MAX};
pub use replication::{
    Device, Disk, Peer, ReplicationOrder, ReplicationState, ReplicationStep, SyncState,
};

/// A command from the node's state machine to the instance runtime, which responds with
/// [`RuntimeEvent`]s. Commands must be idempotent, because they can be resent after a restart or a
/// lost response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RuntimeOrder {
    /// Prepare an instance: create its run directory, unpack the verified local archives, and do
    /// all other setup that needs no process. An instance that has exited is prepared again from
    /// scratch. Results in a `Prepared` or `Failed` event.
    Prepare {
        instance: InstanceId,
        spec: SpecId,
        descriptor: Arc<Descriptor>,
        replica: Option<Replica>,
        /// The on-disk copy to mount for each volume. All of these copies are fully present on this
        /// node.
        volumes: SortedMap<VolumeName, VolumeEpoch>,
    },
    /// Start an instance: allocate its ports, persist its state, and launch its components. Also
    /// launch the supervisor, which stops the instance if its lease expires.
    ///
    /// The result is a `Launched` or `Failed` event. `Launched` is followed by `Started` and
    /// eventually `Ended`.
    Start(Box<StartInstance>),
    /// Send SIGTERM, then SIGKILL to the whole cgroup after the grace period. Also valid for an
    /// instance that is only prepared. Results in `Stopping` for each signal, then `Ended`. If the
    /// instance no longer exists, `Ended` is sent immediately with an unknown exit status.
    Stop {
        instance: InstanceId,
        grace: TimeSpan,
    },
    /// Renew the leases of all instances, counting from the node's last contact with a quorum.
    /// Without another renewal, each instance gets SIGTERM 12 s after that contact and SIGKILL
    /// after 15 s. The runtime sends no response.
    ///
    /// A `stamp` of [`Time::NEVER`] disables expiry until the next renewal. Apart from that special
    /// value, `stamp` never decreases.
    Lease {
        /// Time of the last quorum contact, on the node's monotonic clock.
        stamp: Time,
    },
    /// Delete the state that the runtime stores about the instance. The runtime sends no response.
    Forget {
        instance: InstanceId,
    },
    Volume(VolumeOrder),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartInstance {
    pub instance: InstanceId,
    pub spec: SpecId,
    pub descriptor: Arc<Descriptor>,
    /// `None` for plain bundles, one-off jobs and cron jobs.
    pub replica: Option<Replica>,
    /// The ready instances of the same project, oldest first. A clustered application can use them
    /// as seed nodes. They are passed to the new instance in the `_OTHER_` environment variables.
    /// Empty for the first instance.
    pub seeds: Vec<Seed>,
    /// Start of the instance's lease, which is the time of the last quorum contact. `None` for
    /// specs that keep running without quorum.
    pub lease: Option<Time>,
    /// The on-disk copy to mount for each volume, as in [`RuntimeOrder::Prepare`].
    pub volumes: SortedMap<VolumeName, VolumeEpoch>,
    /// The release whose new secret values the instance gets. `None` selects the current
    /// values.
    pub secrets_release: Option<ReleaseId>,
}

/// Identifies a deployment and defines its order among the project's deployments.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ReleaseId {
    pub number: u64,
    /// Names the release's record. The owner chooses it.
    pub record: RequestId,
}

/// The address at which other instances of the same project can reach an instance.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Seed {
    pub host: IpAddr,
    /// Endpoints, keyed by name.
    pub endpoints: SortedMap<String, SeedEndpoint>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SeedEndpoint {
    /// Protocol of the endpoint: `http`, `tcp` or `udp`.
    pub protocol: String,
    /// Host port on which the existing (seed) instance serves this endpoint.
    pub port: u16,
}

/// A command for the volume store. Commands can be resent and must be idempotent. Each reports its
/// result in one `VolumeEvent`, unless a `Delete` cancels it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeOrder {
    /// Create a volume copy, either empty or restored from a snapshot. Results in `Complete` or
    /// `Failed`.
    Create { copy: VolumeCopy, size_bytes: Option<u64>, snapshot: Option<String> },
    /// Transfer a volume's data to node `to`, which may be this node. `from` is the epoch of the
    /// local source copy, and `copy` identifies the copy to create. Results in a `Sent` or `Failed`
    /// event.
    Send {
        copy: VolumeCopy,
        size_bytes: Option<u64>,
        from: VolumeEpoch,
        to: NodeKey,
        /// Whether this is the final pass of a volume transfer. Files may change during earlier
        /// passes, so those leave the new copy incomplete. No instance may use the volume during
        /// the final pass, and the target node reports `Complete` afterwards.
        is_final: bool,
    },
    /// Cancel all work on a volume copy and delete its local data. Results in `Deleted`.
    Delete { copy: VolumeCopy },
    /// Bring a volume copy into the desired replication state, `order`, and keep it there until
    /// another state is requested. The replica is created if it does not exist yet. Each state
    /// change produces a `ReplicationChanged` event, and a failure produces `Failed`.
    Replicate { copy: VolumeCopy, order: ReplicationOrder },
    /// Stop replicating a volume copy and convert it back to a regular one. Results in a
    /// `ReplicationStopped` event.
    StopReplication { copy: VolumeCopy },
}

impl VolumeOrder {
    pub const fn copy(&self) -> &VolumeCopy {
        let (VolumeOrder::Create { copy, .. }
        | VolumeOrder::Send { copy, .. }
        | VolumeOrder::Delete { copy }
        | VolumeOrder::Replicate { copy, .. }
        | VolumeOrder::StopReplication { copy }) = self;
        copy
    }
}

/// An event reported by the volume store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VolumeEvent {
    /// Lists all complete, unreplicated volume copies at daemon startup, before
    /// [`RuntimeEvent::Adopted`]. The store deletes incomplete copies automatically.
    Found { copies: Vec<VolumeCopy> },
    /// This node has started receiving the data of a volume copy. The sender may be this node
    /// itself.
    Receiving { copy: VolumeCopy },
    /// The volume copy is complete and synced to the local disk.
    Complete { copy: VolumeCopy },
    /// The target node has received all data of the transfer.
    Sent { copy: VolumeCopy },
    /// An operation on the volume copy failed, with a human-readable reason.
    Failed { copy: VolumeCopy, reason: String },
    /// The volume copy no longer exists on this node, whether or not its deletion was ordered.
    Deleted { copy: VolumeCopy },
    /// A volume copy has become nearly full, or has free space again.
    Full { copy: VolumeCopy, is_full: bool },
    /// Reports approximately how much data a volume copy holds.
    Measured { copy: VolumeCopy, used_bytes: u64 },
    /// Reports the replication state of a volume copy. Sent after every change, and at daemon
    /// startup before the `Found` event.
    ReplicationChanged { copy: VolumeCopy, state: ReplicationState },
    /// The volume copy is no longer replicated.
    ReplicationStopped { copy: VolumeCopy },
}

/// The ports of one endpoint of a running instance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Ports {
    /// The port that the application binds to.
    pub bind: u16,
    /// The port that other hosts connect to.
    pub host: u16,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RuntimeEvent {
    /// The state of all instances found at daemon startup. Until this event arrives, the node keeps
    /// reporting each instance's last known state and does not stop any.
    Adopted {
        /// The instances found at daemon startup. A previously known instance that is not listed
        /// has exited for an unknown reason.
        instances: SortedMap<InstanceId, Adopted>,
    },
    /// The instance's run directory is ready.
    Prepared {
        instance: InstanceId,
    },
    /// The instance's processes have been spawned.
    Launched {
        instance: InstanceId,
        /// PID of the main process.
        pid: u32,
        /// Ports, keyed by endpoint name.
        ports: SortedMap<String, Ports>,
        /// IP address of the instance, or `None` if it uses the host network.
        address: Option<Ipv4Addr>,
    },
    /// The instance could not be prepared or launched. None of its processes remain.
    Failed {
        instance: InstanceId,
        /// Human-readable cause, including details such as the file, errno or cgroup controller.
        reason: String,
    },
    /// The instance is ready, according to a health check or the instance's supervisor.
    ///
    /// This event is not used when an application reports its own readiness over the API. That call
    /// needs a response, so it arrives as `Command::SignalStarted`.
    Started {
        instance: InstanceId,
    },
    /// A periodic health check failed or recovered.
    Health {
        instance: InstanceId,
        health: Health,
    },
    /// Reports the results of the health checks that belong to individual host names, such as
    /// `db-primary`. Bit N of `passed` is set if the instance passes the check for entry N of
    /// [`Descriptor::checked_names`]. Bit 0 is the least significant.
    Names {
        instance: InstanceId,
        passed: u8,
    },
    /// Reports whether the instance must restart to pick up the current values of its secrets.
    Outdated {
        instance: InstanceId,
        is_outdated: bool,
    },
    /// A stop signal was sent to the instance.
    Stopping {
        instance: InstanceId,
        stage: StopStage,
    },
    /// All of the instance's processes have exited, and its ports are free.
    Ended {
        instance: InstanceId,
        exit: Exit,
    },
    /// The OOM killer terminated a child process, but the instance keeps running.
    ChildOutOfMemory {
        instance: InstanceId,
    },
    /// The node can now run another component type, because the required runtime was installed or
    /// started after daemon startup.
    KindAvailable(ComponentKind),
    /// The node can no longer start a component type, because its runtime has stopped.
    KindUnavailable(ComponentKind),
    /// Lists the devices that loaded specs need and that this node has.
    Devices(SortedSet<String>),
    /// Lists the core nodes with DRBD that are close enough for replication by default.
    Nearby(SortedSet<NodeKey>),
    /// The disk space that is left for instances and volumes has changed.
    DiskFree {
        bytes: u64,
    },
    Volume(VolumeEvent),
}

/// The state in which a restarted daemon finds an instance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Adopted {
    /// The run directory exists, but no process was started.
    Prepared,
    Alive {
        /// PID of the main process.
        pid: u32,
        /// Ports, keyed by endpoint name.
        ports: SortedMap<String, Ports>,
        /// Whether the supervisor received the instance's readiness signal.
        started: bool,
        /// IP address of the instance, or `None` if it uses the host network.
        address: Option<Ipv4Addr>,
    },
    Ended(Exit),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Health {
    Good,
    /// The health check is failing but has not reached the failure threshold.
    Failing,
    /// The health check reached the failure threshold, so the instance is replaced.
    Bad,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum StopStage {
    /// SIGTERM was sent.
    Terminating,
    /// SIGKILL was sent to the whole cgroup.
    Killing,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Exit {
    /// Exit status of the main process.
    pub status: ExitStatus,
    /// Whether the kernel's OOM counter shows that the instance ran out of memory.
    pub out_of_memory: bool,
    /// Whether the instance was killed for exceeding its `disk-space` limit.
    pub out_of_disk: bool,
    pub at: WallTime,
    /// Whether the instance exited while the daemon was not running.
    pub while_away: bool,
    /// Whether the instance was stopped because its lease expired.
    pub by_lease: bool,
    /// Whether the supervisor stopped the instance on its own because the machine was shutting
    /// down.
    #[serde(default)]
    pub by_shutdown: bool,
    /// Whether a daemon ordered the stop. A daemon that was restored from a backup does not
    /// remember that.
    #[serde(default)]
    pub by_request: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ExitStatus {
    Code(i32),
    Signal(i32),
    /// The exit status could not be determined.
    Unknown,
}

impl Exit {
    /// Creates the exit record for an instance whose ordinary exit the daemon observed at time
    /// `at`.
    pub const fn observed(status: ExitStatus, at: WallTime) -> Exit {
        Exit {
            status,
            out_of_memory: false,
            out_of_disk: false,
            at,
            while_away: false,
            by_lease: false,
            by_shutdown: false,
            by_request: false,
        }
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.status {
            _ if self.out_of_memory => write!(f, "out of memory")?,
            _ if self.out_of_disk => write!(f, "exceeded its disk-space")?,
            _ if self.by_shutdown => write!(f, "its machine shut down")?,
            _ if self.by_lease => write!(f, "its lease expired")?,
            ExitStatus::Code(code) => write!(f, "exited with status {code}")?,
            ExitStatus::Signal(signal) => write!(f, "killed by signal {signal}")?,
            ExitStatus::Unknown => write!(f, "exit status unknown")?,
        }

        if self.while_away { f.write_str(" while the daemon was down") } else { Ok(()) }
    }
}
