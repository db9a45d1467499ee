//! What nodes store and exchange: archives, images, volumes and snapshots.

pub mod archives;
pub mod images;
pub mod snapshots;
pub mod transfers;
pub mod volumes;
