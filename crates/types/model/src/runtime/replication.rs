//! What a node does with its copy of a mirrored volume: the order that it has, the [`Device`] that it sees,
//! and the step that brings the two together. The runtime takes these steps with DRBD, the simulator with
//! its model of DRBD. `controllers/mirrors.rs` has the owner's side.
//!
//! DRBD holds all writes of a primary from the moment that it loses a peer which was in sync. The rules here
//! keep that safe:
//!
//! - Writes go on alone only under an order which says that the other copy is outdated.
//! - Otherwise held writes are let go only after their processes were killed, so nobody learns of them.
//! - A connection is made only to an outdated copy, which gives up whatever differs.
//!
//! DRBD does not hold writes when a *disk* fails: it continues on the other disk, and only that disk's
//! metadata records it. So a copy is [`Disk::Unverified`] after a reboot, whatever the assignment says, and a
//! replica with [newer data](Device::has_newer_data) is never overwritten.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// What the mirror of a volume is worth.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Standing {
    /// It does not exist yet.
    #[default]
    Blank,
    /// It may lack acknowledged writes.
    Outdated,
    /// It was in sync, and the primary is told to stop writing alone.
    Joining,
    /// It has every acknowledged write.
    Current,
    /// It has nothing that the rebooted primary lacks. It is outdated once that primary is promoted.
    Compared,
}

/// What the owner has decided for one of the two copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MirrorOrder {
    pub is_primary: bool,
    /// Of the copy that is not the primary.
    pub standing: Standing,
    /// Only copies with the same number connect.
    pub link: u64,
    pub size_bytes: u64,
    /// See `Mirror::seed` in the scheduler.
    pub seed: Option<u64>,
}

/// What a node reports of its copy.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MirrorState {
    /// The order that the node had when it looked. It will never act on an earlier one.
    pub order: Option<MirrorOrder>,
    pub device: Device,
    /// Why the last step has failed.
    pub problem: Option<Arc<str>>,
    pub is_full: bool,
}

/// The block device of one copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Device {
    pub disk: Disk,
    pub is_primary: bool,
    /// It holds all writes.
    pub is_suspended: bool,
    pub is_mounted: bool,
    /// The link that it has or tries to make.
    pub link: Option<u64>,
    pub peer: Peer,
    pub is_peer_primary: bool,
    /// The other copy lacks more than a few seconds can bring it.
    pub is_far_ahead: bool,
    /// A comparison has found blocks that differ.
    pub differs: bool,
    /// What it has of the node's disk.
    pub reserved_bytes: u64,
    /// What its file system is known to have.
    pub size_bytes: u64,
    /// As a replica, it accepted writes from a primary whose disk had failed.
    pub has_newer_data: bool,
    /// Its disk has stopped completing requests.
    pub is_stalled: bool,
}

impl Device {
    pub fn has_disk_fault(&self) -> bool {
        self.disk == Disk::Failed || self.is_stalled
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Disk {
    /// It is new, or takes over the blocks of the other copy. No file system can be read from it.
    #[default]
    Incomplete,
    /// It has the volume as it was at one moment.
    Whole,
    /// The same, but DRBD knows that it has missed writes.
    Stale,
    /// Its node could not read or write it, so it may have missed writes.
    Failed,
    /// It was in sync until its node rebooted. Only the other copy knows whether writes followed. DRBD calls
    /// this `Consistent`.
    Unverified,
    /// A resync has finished, but its blocks may still be in the page cache. A reboot makes it incomplete.
    Unflushed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Peer {
    #[default]
    Apart,
    Copying {
        percent: u8,
    },
    /// Each write is on both disks before it is acknowledged.
    InSync,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MirrorStep {
    Disconnect,
    /// A copy that is not the primary gives up what differs.
    Connect,
    /// With `is_alone`, it writes without the other copy from now on.
    Promote {
        is_alone: bool,
    },
    /// Let the held writes and all later ones go on without the other copy.
    Resume,
    Mount,
    /// Kill all that uses the copy, and then resume.
    Evict,
    /// Kill all that uses the copy, write out what it has not synced, and then unmount it.
    Unmount,
    Demote,
    /// Take more of the node's disk.
    Reserve,
    /// Give the device and its file system what both nodes have reserved.
    Grow,
    /// Write the blocks of a resync to the disk.
    Flush,
}

impl MirrorOrder {
    /// Its steps leave a device that nothing uses.
    pub const RELEASE: MirrorOrder = MirrorOrder {
        is_primary: false,
        standing: Standing::Blank,
        link: 0,
        size_bytes: 0,
        seed: None,
    };

    pub const fn may_write_alone(&self) -> bool {
        self.is_primary
            && matches!(self.standing, Standing::Blank | Standing::Outdated | Standing::Compared)
    }

    /// Whether a primary with this disk has every acknowledged write.
    pub const fn trusts(&self, disk: Disk) -> bool {
        match disk {
            Disk::Whole => true,
            Disk::Unverified => matches!(self.standing, Standing::Blank | Standing::Compared),
            Disk::Incomplete | Disk::Stale | Disk::Failed | Disk::Unflushed => false,
        }
    }

    /// `None` if the device is as ordered, or has to wait for the other copy or for the owner.
    pub fn next_step(&self, device: &Device) -> Option<MirrorStep> {
        // The step would hang while it holds the kernel's generic netlink lock, which all volumes need.
        if device.is_stalled {
            return None;
        }
        if device.link.is_some_and(|it| it != self.link) {
            return Some(MirrorStep::Disconnect);
        }
        if device.disk == Disk::Unflushed {
            return Some(MirrorStep::Flush);
        }
        let step = match self.is_primary {
            true => self.next_step_of_primary(device),
            false => self.next_step_of_mirror(device),
        };
        let may_grow = self.is_primary && device.is_mounted && device.peer == Peer::InSync;
        step.or(match () {
            () if device.disk == Disk::Failed => None,
            () if device.reserved_bytes < self.size_bytes => Some(MirrorStep::Reserve),
            () if may_grow && device.size_bytes < self.size_bytes => Some(MirrorStep::Grow),
            () => None,
        })
    }

    fn next_step_of_primary(&self, device: &Device) -> Option<MirrorStep> {
        let is_alone = self.may_write_alone();
        let has_peer = device.peer == Peer::InSync && !device.is_peer_primary;
        match () {
            () if !self.trusts(device.disk) => None,
            // A promotion without the peer turns fencing off until the next `Connect`.
            () if !device.is_primary && is_alone && device.link.is_some() => {
                Some(MirrorStep::Disconnect)
            }
            () if !device.is_primary => {
                (is_alone || has_peer).then_some(MirrorStep::Promote { is_alone })
            }
            () if device.is_suspended => is_alone.then_some(MirrorStep::Resume),
            () if self.lacks_link(device) => Some(MirrorStep::Connect),
            () => (!device.is_mounted && (is_alone || has_peer)).then_some(MirrorStep::Mount),
        }
    }

    fn next_step_of_mirror(&self, device: &Device) -> Option<MirrorStep> {
        match () {
            // What it writes after the eviction must not reach the new primary.
            () if device.is_suspended && device.link.is_some() => Some(MirrorStep::Disconnect),
            () if device.is_suspended => Some(MirrorStep::Evict),
            () if device.is_mounted => Some(MirrorStep::Unmount),
            () if device.is_primary => Some(MirrorStep::Demote),
            // After a failed flush, DRBD would keep acknowledging writes.
            () if device.disk == Disk::Failed => device.link.map(|_| MirrorStep::Disconnect),
            () if device.has_newer_data => None,
            () => self.lacks_link(device).then_some(MirrorStep::Connect),
        }
    }

    /// DRBD lets a primary acknowledge its held writes when a peer connects that has restarted. So only
    /// an outdated peer may do that.
    fn lacks_link(&self, device: &Device) -> bool {
        device.link.is_none() && self.standing == Standing::Outdated
    }
}

impl MirrorStep {
    /// Whether it waits while the device holds writes. The steps that end such a wait must not queue
    /// behind it.
    pub const fn can_block(self) -> bool {
        use MirrorStep::{Demote, Flush, Grow, Mount, Reserve, Unmount};
        matches!(self, Mount | Unmount | Demote | Reserve | Grow | Flush)
    }
}

impl MirrorState {
    /// Whether its node fails to set up the device, and so knows nothing of the other copy.
    pub const fn is_stuck(&self) -> bool {
        self.problem.is_some() && !self.device.is_primary
    }

    /// Whether instances may start on it.
    pub fn is_serving(&self) -> bool {
        let is_guarded = |it: MirrorOrder| {
            it.may_write_alone() || it.is_primary && self.device.peer == Peer::InSync
        };
        self.device.is_primary && self.device.is_mounted && self.order.is_some_and(is_guarded)
    }
}
