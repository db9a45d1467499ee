//! The `mounts` of a container's `config.json`.
//!
//! OCI runtimes differ in how they follow symlinks, which user opens the mount sources, and which
//! mount flags they keep. [`prepare_for_runtime`] settles all of this before the runtime runs, and
//! [`verify_mounts`] checks the result.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use conduct_helper::isolation::with_context;
use conduct_image::unpack::Stack;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::fstat;
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::sys::statvfs::{FsFlags, fstatvfs};

use crate::container::devices::OciMount;
use crate::container::plan::{MountSource, Plan};
use crate::container::rootfs::{
    KERNEL_DIRS, attach, clone_tree, create_runtime_directory, open_no_symlinks,
};

/// Mount flags that a bind mount inherits from its source.
const RESTRICTIONS: [(FsFlags, &str); 4] = [
    (FsFlags::ST_RDONLY, "ro"),
    (FsFlags::ST_NOSUID, "nosuid"),
    (FsFlags::ST_NODEV, "nodev"),
    (FsFlags::ST_NOEXEC, "noexec"),
];

/// Prepares a container's mounts for the OCI runtime: resolves their targets, sorts them by depth,
/// and mounts each bind source at a staging path. Must be called in the runtime's mount namespace.
/// If two mounts have the same target, the later one wins.
pub(super) fn prepare_for_runtime(
    mounts: &mut [OciMount],
    plan: &Plan,
    bundle: &Path,
) -> io::Result<()> {
    resolve_targets(mounts, &plan.root.layers)?;
    mounts.sort_by_key(|mount| mount.destination.components().count());

    let sources = create_runtime_directory("sources", bundle, plan.ids)?;
    mount(Some("tmpfs"), &sources, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    for (index, mount) in mounts.iter_mut().filter(|mount| mount.kind == "bind").enumerate() {
        let moved = stage_source(mount, sources.join(index.to_string()));
        with_context(&format!("mount {}", mount.destination.display()), moved)?;
    }
    Ok(())
}

/// Resolves each mount's container path by following the symlinks in the image. Symlinks that
/// another mount hides are not followed.
fn resolve_targets(mounts: &mut [OciMount], image: &Stack) -> io::Result<()> {
    let targets = Vec::from_iter(mounts.iter().map(|mount| mount.destination.clone()));
    for (mount, target) in mounts.iter_mut().zip(&targets) {
        // Runtimes reject an image whose /proc is a symlink, since it would evade the masked paths.
        if KERNEL_DIRS.iter().any(|directory| target.starts_with(directory)) {
            continue;
        }

        let outermost =
            targets.iter().filter(|other| target.starts_with(other)).min().unwrap_or(target);
        let resolved = image.canonicalize(outermost)?;
        if resolved.parent().is_none() || resolved.to_str().is_none() {
            let target = outermost.display();
            return Err(io::Error::other(format!(
                "cannot mount at {target}: in the image it is a symlink to {resolved:?}"
            )));
        }

        mount.destination = resolved;
        mount.destination.extend(target.iter().skip(outermost.iter().count()));
    }
    Ok(())
}

/// Mounts the source of a bind mount at the staging location `path`, and points `mount` there. Also
/// copies the source's restrictive flags, such as `nosuid`, into the mount options.
fn stage_source(mount: &mut OciMount, path: PathBuf) -> io::Result<()> {
    let tree = clone_tree(open_no_symlinks(AT_FDCWD, &mount.source.canonicalize()?)?)?;
    attach(&tree, &path)?;
    mount.source = path;

    let flags = fstatvfs(&tree)?.flags();
    let restrictions = RESTRICTIONS.iter().filter(|(flag, _)| flags.contains(*flag));
    mount.options.extend(restrictions.map(|(_, option)| (*option).to_owned()));
    Ok(())
}

/// Checks that each mount of a newly created container ended up at its target path. With a
/// misplaced mount, the container would write to another volume or to its writable layer, and the
/// data would be lost.
pub(super) fn verify_mounts(plan: &Plan, pid: u32) -> io::Result<()> {
    let root = with_context("open the container's root", File::open(format!("/proc/{pid}/root")))?;
    for (target, source) in &plan.mounts {
        let name = target.display();
        let problem = match open_in_root(&root, target) {
            Ok(found) if matches_source(&found, source)? => {
                if !source.is_read_only() || fstatvfs(&found)?.flags().contains(FsFlags::ST_RDONLY)
                {
                    continue;
                }
                format!("the OCI runtime made the read-only mount at {name} writable")
            }
            Ok(_) | Err(Errno::ENOENT | Errno::ENOTDIR) => {
                format!("another mount hides the mount at {name}; use targets without symlinks")
            }
            // An NFS server can deny root the access that it grants to the container's user.
            Err(Errno::EACCES) => continue,
            Err(errno) => format!("could not check the mount at {name}: {}", errno.desc()),
        };
        return Err(io::Error::other(problem));
    }
    Ok(())
}

fn matches_source(target: &OwnedFd, source: &MountSource) -> io::Result<bool> {
    let Some(path) = source.path() else {
        return Ok(fstatfs(target)?.filesystem_type() == TMPFS_MAGIC);
    };
    let expected = path.metadata()?;
    let found = fstat(target)?;
    Ok((found.st_dev, found.st_ino) == (expected.dev(), expected.ino()))
}

fn open_in_root(root: &File, path: &Path) -> nix::Result<OwnedFd> {
    // `openat2` fails with EAGAIN if a mount or rename happens concurrently anywhere on the
    // machine.
    const ATTEMPTS_MAX: usize = 1000;
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
    let how = how.resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let mut attempts = (0..ATTEMPTS_MAX).map(|_| openat2(root, path, how));
    attempts.find(|result| !matches!(result, Err(Errno::EAGAIN))).unwrap_or(Err(Errno::EAGAIN))
}
