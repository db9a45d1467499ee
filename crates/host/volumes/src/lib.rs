//! The volumes on one node's disk. [`Volumes`] creates, transfers, replicates (DRBD) and deletes copies as
//! the node orders. A starting instance locates its copy with [`find_copy`] and holds a [`VolumeLock`].
//!
//! [`disk`] handles untrusted directory trees, and [`ids`] allocates the user IDs that own their files.

pub mod disk;
mod drbd;
mod error;
mod folder;
#[doc(hidden)]
pub mod fuzz;
pub mod ids;
mod mirror;
mod store;
mod transfer;
mod wire;

pub use drbd::test_mirrors;
pub use error::VolumeError;
pub use folder::{
    CopyFolder, CopyLock, CopyRecord, VolumeLock, find_copy, sync, test_volume_sizes,
};
pub use mirror::{Evictor, unmount_all};
pub use store::{HeldCopy, Volumes, VolumesConfig};
pub use wire::VolumeStream;
