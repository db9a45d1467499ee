//! The file system that holds the container files of all previews on a node.
//!
//! On the node's own disk, one `fallocate` would take all free space at once. This file system is in
//! a sparse file, which grows only as fast as data is written, so the node can stop a preview before
//! production runs out of space. The file has no name, and disappears when it is unmounted.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use conduct_io::tasks::lock;
use nix::unistd::syncfs;

use crate::block::open_loop_device;
use crate::command::run;
use crate::directory::{
    FileSystemStats, MKFS_OPTIONS, check_volume_size_support, detach, is_mount_point, mount,
};
use crate::disk::remove_tree;

/// A larger file system would take long to create.
const SIZE_BYTES_MAX: u64 = 512 << 30;

pub fn previews_dir(state: &Path) -> PathBuf {
    state.join("previews")
}

/// Mounts [`previews_dir`] if necessary. It stays a plain directory on a node without loop devices.
pub fn mount_previews(state: &Path) -> io::Result<()> {
    static LOCK: Mutex<()> = Mutex::new(());

    let _guard = lock(&LOCK);
    let dir = previews_dir(state);
    DirBuilder::new().recursive(true).mode(0o711).create(&dir)?;
    if is_mount_point(&dir)? || check_volume_size_support().is_err() {
        return Ok(());
    }

    let disk = FileSystemStats::of(state)?;
    let path = dir.with_extension("ext4");
    let image = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
    image.set_len(SIZE_BYTES_MAX.min(disk.used_bytes + disk.free_bytes))?;
    run("mkfs.ext4", &format!("{MKFS_OPTIONS},^has_journal,^resize_inode -b 4096"), &[&path])?;
    let device = open_loop_device(&path)?;
    fs::remove_file(path)?;
    // With `discard`, deleted files return their space to the node.
    mount(device.path(), &dir, "discard,nobarrier,noinit_itable")
}

pub fn sync_previews(state: &Path) -> io::Result<()> {
    let dir = previews_dir(state);
    if is_mount_point(&dir)? { Ok(syncfs(File::open(dir)?)?) } else { Ok(()) }
}

/// Deletes the container files of all previews. No instance may be running.
pub fn remove_previews(state: &Path) -> io::Result<()> {
    let dir = previews_dir(state);
    detach(&dir)?;
    remove_tree(&dir)
}
