//! Stores this node's copies of the cluster's volumes. [`Volumes`] creates, transfers, replicates
//! (DRBD) and deletes them on command. A starting instance locates its volume with [`find_copy`]
//! and holds a [`VolumeLock`].
//!
//! [`disk`] handles untrusted directory trees, and [`ids`] allocates the user IDs that own their
//! files.

mod balloon;
mod block;
mod command;
mod directory;
pub mod disk;
mod drbd;
mod error;
mod fencing;
mod fsck;
#[doc(hidden)]
pub mod fuzz;
mod growth;
mod handle;
pub mod ids;
mod previews;
mod project_files;
mod replication;
mod snapshot;
mod store;
mod transfer;
mod wire;
pub mod writeback;
mod xattrs;

pub use directory::{
    CopyDir, CopyLock, CopyRecord, VolumeLock, check_copy_on_write_support,
    check_volume_size_support, find_copy, has_replicated_copies, remove_empty_projects, sync,
};
pub use drbd::check_replication_support;
pub use error::VolumeError;
pub use fencing::ReplicatedDevice;
pub use growth::{GrowthMonitor, grow_for};
pub use handle::Handle;
pub use previews::{mount_previews, previews_dir, remove_previews, sync_previews};
pub use project_files::{ProjectFiles, last_sync};
pub use replication::{Evictor, unmount_all};
pub use snapshot::VolumeSnapshot;
pub use store::{HeldCopy, Volumes, VolumesConfig};
pub use wire::VolumeStream;
