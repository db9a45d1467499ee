//! The root file system of a container: a writable layer over its image, which many containers share.
//!
//! [`mount_rootfs`] works in a new mount namespace, which only runc inherits. So the node never sees
//! these mounts, and they end with the container.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::container::plan::{MountSource, Plan};
use crate::disk::{copy_attributes, copy_tree, unlock_tree};
use crate::disk_limit::list_given_files;
use crate::folder::RunFolder;
use crate::isolation::{enter_user_namespace, step};

/// Possible mount points for the root file system: these folders exist on every machine, and every
/// user may enter them. Root in a container is an unprivileged user outside, who may not enter the
/// daemon's folders.
const MOUNT_POINTS: &[&str] = &["/mnt", "/media", "/srv", "/opt", "/var/tmp", "/tmp"];

const NONE: Option<&str> = None;

/// Returns the path of the root file system for runc. A read-only container has a layer too: runc
/// creates its mount points there. Host mounts in `plan` get paths that no other program can change.
#[expect(clippy::print_stderr, reason = "standard error is the instance's log")]
pub(super) fn mount_rootfs(
    plan: &mut Plan,
    folder: &RunFolder,
    component: &str,
) -> io::Result<&'static Path> {
    let is_rootless = plan.ids.count == 1;
    if is_rootless {
        enter_user_namespace()?;
    }
    step("create a mount namespace", unshare(CloneFlags::CLONE_NEWNS))?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    let bundle = folder.container_bundle(component);
    for (index, source) in plan.mounts.values_mut().enumerate() {
        if let MountSource::Host { path, .. } = source {
            let pinned = bundle.join(format!("host-{index}"));
            step(&format!("mount {}", path.display()), bind_without_links(path, &pinned))?;
            *path = pinned;
        }
    }
    let target = free_mount_point(plan, folder.path())?;
    let (image, layer) = (&plan.root.rootfs, folder.layers().join(component));
    if let Err(why) = mount_overlay(image, &layer, target, is_rootless) {
        eprintln!(
            "conduct: copying the image, because overlayfs does not work in the state folder: {why}"
        );
        let copy = layer.join("copy");
        step("copy the image", copy_tree(image, &copy))?;
        list_given_files(std::slice::from_ref(&copy), &folder.given_files(Some(component)))
            .map_err(io::Error::other)?;
        mount(Some(&copy), target, NONE, MsFlags::MS_BIND, NONE)?;
    }
    // The kernel creates folders there that a daemon without root could not measure.
    unlock_tree(&layer.join("work"))?;
    step("create /tmp", create_temporary_folder(target))?;
    Ok(target)
}

/// Mounts the container's `/sys` at `target`, after [`mount_rootfs`]. As with Docker, it is read-only
/// and has none of the file systems that the node mounts below its own, such as debugfs.
pub(super) fn mount_sys(target: &Path) -> io::Result<()> {
    fs::create_dir(target)?;
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    match mount(Some("sysfs"), target, Some("sysfs"), flags, NONE) {
        Err(Errno::EPERM) => {}
        mounted => return Ok(mounted?),
    }
    // Without root the kernel allows only a copy with all mounts below it. Empty folders cover them.
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let below = mounts.lines().filter_map(|line| line.split(' ').nth(1)?.strip_prefix("/sys/"));
    mount(Some("/sys"), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    // Sorted, so a mount below another one has vanished when its turn comes.
    for path in below.map(|path| target.join(path)).collect::<BTreeSet<_>>() {
        if path.is_dir() {
            mount(Some("tmpfs"), &path, Some("tmpfs"), flags, Some("mode=555"))?;
        }
    }
    Ok(())
}

fn mount_overlay(image: &Path, layer: &Path, target: &Path, is_rootless: bool) -> io::Result<()> {
    let (upper, work) = (layer.join("upper"), layer.join("work"));
    fs::create_dir(&upper)?;
    fs::create_dir(&work)?;
    copy_attributes(&image.metadata()?, &upper)?;
    // Commas and colons in the real paths would have a meaning.
    let folders = [File::open(image)?, File::open(upper)?, File::open(work)?];
    let [lower, upper, work] = folders.each_ref().map(path_of);
    // No layer is used after a reboot. Without `volatile`, each stop would sync the whole disk.
    let more = if is_rootless { "volatile,userxattr" } else { "volatile" };
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work},{more}");
    Ok(mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?)
}

/// Fails if a part of `source` has become a link since the daemon checked the path.
fn bind_without_links(source: &Path, target: &Path) -> io::Result<()> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
    let source =
        File::from(openat2(AT_FDCWD, source, how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS))?);
    if source.metadata()?.is_dir() { fs::create_dir(target) } else { fs::write(target, "") }?;
    // Mounts below the source are left out, since runc would not make them read-only.
    Ok(mount(Some(path_of(&source).as_str()), target, NONE, MsFlags::MS_BIND, NONE)?)
}

fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Images of a single program have no `/tmp`.
fn create_temporary_folder(root: &Path) -> io::Result<()> {
    let (path, owner) = (root.join("tmp"), root.metadata()?);
    match fs::create_dir(&path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        created => created?,
    }
    chown(&path, Some(owner.uid()), Some(owner.gid()))?;
    fs::set_permissions(path, Permissions::from_mode(0o1777))
}

/// Returns a mount point that hides no folder that runc needs.
fn free_mount_point(plan: &Plan, folder: &Path) -> io::Result<&'static Path> {
    let needed = plan.mounts.values().filter_map(MountSource::path).chain([&plan.runc, folder]);
    let with_real = |path: &Path| path.canonicalize().into_iter().chain([path.to_owned()]);
    let needed: Vec<PathBuf> = needed.flat_map(with_real).collect();
    let is_free = |mount_point: &&Path| {
        mount_point.symlink_metadata().is_ok_and(|found| found.is_dir())
            && needed.iter().all(|path| !path.starts_with(mount_point))
    };
    MOUNT_POINTS.iter().map(Path::new).find(is_free).ok_or_else(|| {
        io::Error::other(format!("none of {} can be used as mount point", MOUNT_POINTS.join(", ")))
    })
}
