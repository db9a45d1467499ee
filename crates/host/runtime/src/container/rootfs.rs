//! The root file system of a container: a writable layer over those of its image, which many containers
//! share.
//!
//! [`mount_rootfs`] works in a new mount namespace, which only runc inherits. So the node never sees
//! these mounts, and they end with the container.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use conduct_helper::isolation::{create_user_namespace, enter_user_namespace, step};
use conduct_image::unpack::{IdRange, Stack, make_opaque};
use conduct_model::SortedSet;
use conduct_volumes::disk::{copy_attributes, copy_tree, remove_tree, unlock_tree};
use conduct_volumes::ids::portable_ids;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::libc;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, fstat, mkdirat, mknod};
use nix::unistd::fchownat;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use crate::container::plan::{MountSource, Plan};
use crate::disk_limit::list_given_files;
use crate::folder::RunFolder;

/// Holds mount points that all containers of a daemon running as root share. They stay empty on the node.
/// runc strips the rootfs path from mount targets that start with it, but no target can contain a colon.
const SHARED_MOUNT_POINTS: &str = "/run/conduct:oci";

const NONE: Option<&str> = None;

/// Their files stand for devices and processes, whose owners stay as they are.
pub(super) const KERNEL_FOLDERS: &[&str] = &["/dev", "/proc", "/sys"];

/// Returns the path of the root file system for runc. A read-only container has a layer too: runc
/// creates its mount points there. Mounts in `plan` get paths that no other program can change.
#[expect(clippy::print_stderr, reason = "standard error is the instance's log")]
pub(super) fn mount_rootfs(
    plan: &mut Plan,
    folder: &RunFolder,
    component: &str,
) -> io::Result<PathBuf> {
    let (bundle, ids) = (folder.container_bundle(component), plan.ids);
    enter_mount_namespace(ids)?;
    // First, so that they contain none of the mounts below, and still follow those of the node.
    let trees = plan.mounts.values().map(|it| clone_source(it, plan));
    let trees = trees.collect::<io::Result<Vec<_>>>()?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    for (index, (source, tree)) in plan.mounts.values_mut().zip(trees).enumerate() {
        let (mut tree, pinned) = (tree, bundle.join(format!("mount-{index}")));
        if let MountSource::Remote(remote) = source {
            let (top, mount) = (bundle.join(format!("server-{index}")), remote.mount.clone());
            let clone = remote.mount_at(&top).and_then(|()| {
                clone_folder(&top.canonicalize()?, mount.subpath.as_deref(), mount.read_only, None)
            });
            tree = Some(step(&format!("mount {}", mount.source), clone)?);
            let read_only = mount.read_only;
            *source = MountSource::Host {
                path: top,
                read_only,
                propagation: None,
                hidden: None,
                is_granted: false,
            };
        }
        let Some(tree) = tree else { continue };
        attach(&tree, &pinned)?;
        if let MountSource::Host { hidden: Some(hidden), .. } = source {
            step("hide the state folder", cover(&pinned.join(hidden)))?;
        }
        if let MountSource::Host { path, .. } | MountSource::Volume { path, .. } = source {
            *path = pinned;
        }
    }
    let target = create_runtime_directory("rootfs", &bundle, ids)?;
    let (image, layer) = (&plan.root, folder.layers().join(component));
    if let Err(why) = mount_overlay((&image.layers, image.first_id), &layer, &target, ids) {
        let ([image], true) =
            (image.layers.folders(), ids.count == 1 || image.first_id == ids.first)
        else {
            return Err(why);
        };
        eprintln!(
            "conduct: copying the image, because overlayfs does not work in the state folder: {why}"
        );
        let copy = layer.join("copy");
        step("copy the image", copy_tree(image, &copy))?;
        list_given_files(std::slice::from_ref(&copy), &folder.given_files(Some(component)))
            .map_err(io::Error::other)?;
        mount(Some(&copy), &target, NONE, MsFlags::MS_BIND, NONE)?;
    }
    // The kernel creates folders there that a daemon without root could not measure.
    unlock_tree(&layer.join("work"))?;
    step("create /tmp", create_temporary_folder(&target))?;
    Ok(target)
}

/// Gives a namespace a path, as `ip netns` does. Call it after [`mount_rootfs`]. A path like
/// `/proc/PID/fd/N` does not work: runc takes it to mean the namespace of that process.
pub(super) fn mount_namespace_file(namespace: &OwnedFd, target: &Path) -> io::Result<()> {
    fs::write(target, "")?;
    Ok(mount(Some(path_of(namespace).as_str()), target, NONE, MsFlags::MS_BIND, NONE)?)
}

fn enter_mount_namespace(ids: IdRange) -> io::Result<()> {
    if ids.count == 1 {
        enter_user_namespace()?;
    }
    step("create a mount namespace", unshare(CloneFlags::CLONE_NEWNS))
}

/// A copy of the mounts at a source, with the owners that the container should see. `None` if runc can
/// take the source as it is.
#[expect(clippy::print_stderr, reason = "standard error is the instance's log")]
fn clone_source(source: &MountSource, plan: &Plan) -> io::Result<Option<OwnedFd>> {
    let (path, subpath, read_only, propagation, first_id) = match source {
        MountSource::Volume { subpath: None, .. } if plan.ids == plan.system_ids => {
            return Ok(None);
        }
        MountSource::Volume { path, subpath, read_only } => {
            (path.canonicalize()?, subpath.as_deref(), read_only, None, plan.system_ids.first)
        }
        MountSource::Host { path, read_only, propagation, .. } => {
            (path.clone(), None, read_only, propagation.as_deref(), 0)
        }
        MountSource::Memory { .. } | MountSource::Own { .. } | MountSource::Remote(_) => {
            return Ok(None);
        }
    };
    let tree = clone_folder(&path, subpath, *read_only, propagation);
    let tree = step(&format!("mount {}", subpath.map_or(&*path, Path::new).display()), tree)?;
    if matches!(source, MountSource::Host { is_granted: true, .. }) {
        let attr_set = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV;
        set_attributes(&tree, true, libc::mount_attr { attr_set, ..NO_ATTRIBUTES })?;
    }
    if !KERNEL_FOLDERS.iter().any(|it| first_id == 0 && path.starts_with(it))
        && let Err(why) = show_owners(&tree, first_id, plan.ids)
        && !read_only
    {
        eprintln!(
            "conduct: files in {} show other owners here, because their file system cannot map users \
             ({why}); for a folder of the node, add userns_mode: host",
            path.display()
        );
    }
    Ok(Some(tree))
}

fn clone_folder(
    path: &Path,
    subpath: Option<&str>,
    is_read_only: bool,
    propagation: Option<&str>,
) -> io::Result<OwnedFd> {
    let parts = subpath.into_iter().flat_map(|it| it.split('/'));
    let tree = clone_tree(parts.into_iter().try_fold(open(AT_FDCWD, path)?, open_or_create)?)?;
    let propagation = match propagation {
        None => libc::MS_PRIVATE,
        Some("slave") => libc::MS_SLAVE,
        Some(_) => 0,
    };
    let attr_set = if is_read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
    set_attributes(&tree, true, libc::mount_attr { attr_set, propagation, ..NO_ATTRIBUTES })?;
    Ok(tree)
}

/// Fails at a link: the path had none when the daemon checked it.
pub(super) fn open(folder: impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
    Ok(openat2(folder, path, how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS))?)
}

/// A missing folder gets the owner of its parent.
fn open_or_create(parent: OwnedFd, name: &str) -> io::Result<OwnedFd> {
    if mkdirat(&parent, name, Mode::from_bits_truncate(0o755)).is_ok() {
        let owner = fstat(&parent)?;
        let (user, group) = (Some(owner.st_uid.into()), Some(owner.st_gid.into()));
        fchownat(&parent, name, user, group, AtFlags::AT_SYMLINK_NOFOLLOW)?;
    }
    open(parent, Path::new(name))
}

pub(super) fn clone_tree(source: impl AsFd) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(open_tree(source, "", flags | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE)?)
}

/// Creates `target`, and mounts a tree there.
pub(super) fn attach(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    let is_folder = fstat(tree)?.st_mode & libc::S_IFMT == libc::S_IFDIR;
    if is_folder { fs::create_dir(target) } else { fs::write(target, "") }?;
    Ok(move_mount(tree, "", AT_FDCWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Makes files whose owner is `first_id` belong to root of the container, and likewise for other users.
fn show_owners(tree: &OwnedFd, first_id: u32, ids: IdRange) -> io::Result<()> {
    if ids.count == 1 || first_id == ids.first {
        return Ok(());
    }
    let map = format!("{first_id} {} {}", ids.first, ids.count);
    let users = create_user_namespace(&map, CloneFlags::empty(), "user")?;
    let (attr_set, userns_fd) = (libc::MOUNT_ATTR_IDMAP, users.as_raw_fd() as u64);
    let attributes = libc::mount_attr { attr_set, userns_fd, ..NO_ATTRIBUTES };
    // One mount below that cannot do it, such as /proc, makes the first call fail.
    set_attributes(tree, true, attributes).or_else(|_| set_attributes(tree, false, attributes))
}

const NO_ATTRIBUTES: libc::mount_attr =
    libc::mount_attr { attr_set: 0, attr_clr: 0, propagation: 0, userns_fd: 0 };

#[expect(unsafe_code, reason = "no crate has a safe mount_setattr")]
fn set_attributes(tree: &OwnedFd, is_recursive: bool, all: libc::mount_attr) -> io::Result<()> {
    let flags = libc::AT_EMPTY_PATH | if is_recursive { libc::AT_RECURSIVE } else { 0 };
    let (fd, size) = (tree.as_raw_fd(), size_of_val(&all));
    // SAFETY: the kernel only reads the empty path and the attributes, which outlive the call.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, &raw const all, size)
    };
    Ok(Errno::result(result).map(drop)?)
}

/// Puts an empty folder in the place of another.
fn cover(folder: &Path) -> io::Result<()> {
    // A container would keep the file systems of volumes busy. Without root, there are none.
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1)).map(Path::new);
    let real = folder.canonicalize()?;
    for point in points.filter(|it| it.starts_with(&real) && *it != real) {
        // Fails for one that has gone with the mount above it.
        let _ = umount2(point, MntFlags::MNT_DETACH);
    }
    Ok(mount(Some("tmpfs"), folder, Some("tmpfs"), MsFlags::MS_RDONLY, Some("mode=555"))?)
}

/// Mounts the container's `/sys` at `target`, after [`mount_rootfs`]. As with Docker, it is read-only
/// without `privileged`, and has none of the file systems that the node mounts below its own.
pub(super) fn mount_sys(target: &Path, is_writable: bool) -> io::Result<()> {
    fs::create_dir(target)?;
    let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    flags.set(MsFlags::MS_RDONLY, !is_writable);
    match mount(Some("sysfs"), target, Some("sysfs"), flags, NONE) {
        Err(Errno::EPERM) => {}
        mounted => return Ok(mounted?),
    }
    // Without root the kernel allows only a copy with all mounts below it. Empty folders cover them.
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let below = mounts.lines().filter_map(|line| line.split(' ').nth(1)?.strip_prefix("/sys/"));
    mount(Some("/sys"), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    // Sorted, so a mount below another one has vanished when its turn comes.
    for path in below.map(|path| target.join(path)).collect::<SortedSet<_>>() {
        if path.is_dir() {
            mount(Some("tmpfs"), &path, Some("tmpfs"), flags, Some("mode=555"))?;
        }
    }
    Ok(())
}

/// `first_id` is that of root in the image's folders, which all have one parent.
fn mount_overlay(
    (image, first_id): (&Stack, u32),
    layer: &Path,
    target: &Path,
    ids: IdRange,
) -> io::Result<()> {
    let (upper, work) = (layer.join("upper"), layer.join("work"));
    fs::create_dir(&upper)?;
    fs::create_dir(&work)?;
    let mut lower = image.folders().to_vec();
    let parent = lower.first().and_then(|it| it.parent()).ok_or(io::ErrorKind::NotFound)?;
    let mapped = (ids.count > 1 && first_id != ids.first).then(|| layer.join("lower"));
    if let Some(mapped) = &mapped {
        let tree = clone_tree(File::open(parent)?)?;
        show_owners(&tree, first_id, ids)?;
        attach(&tree, mapped)?;
        lower = lower.iter().filter_map(|it| Some(mapped.join(it.file_name()?))).collect();
    }
    copy_attributes(&lower[0].metadata()?, &upper)?;
    // Commas and colons in the real paths would have a meaning.
    let lower = lower.iter().map(File::open).collect::<io::Result<Vec<_>>>()?;
    let (upper, work) = (File::open(upper)?, File::open(work)?);
    let options = format!(
        // No layer is used after a reboot. Without `volatile`, each stop would sync the whole disk.
        "lowerdir={},upperdir={},workdir={},volatile{}",
        lower.iter().map(path_of).collect::<Vec<_>>().join(":"),
        path_of(&upper),
        path_of(&work),
        if ids.count == 1 { ",userxattr" } else { "" }
    );
    mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
    Ok(mapped.map_or(Ok(()), |it| umount2(&it, MntFlags::MNT_DETACH))?)
}

/// Finds out in a new `folder` whether containers can stack layers that belong to no system.
#[expect(clippy::print_stderr, reason = "the daemon reads it")]
pub(crate) fn test_layers_main(folder: &Path) -> ExitCode {
    let test = || {
        let [low, high, target] = ["low", "high", "target"].map(|name| folder.join(name));
        for path in [low.join("gone"), low.join("opaque/gone"), high.join("opaque"), target.clone()]
        {
            fs::create_dir_all(path)?;
        }
        mknod(&high.join("gone"), SFlag::S_IFCHR, Mode::empty(), 0)?;
        make_opaque(File::open(high.join("opaque"))?)?;
        let ids = portable_ids();
        enter_mount_namespace(ids)?;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
        mount_overlay((&Stack::new([low, high].into_iter()), 0), folder, &target, ids)?;
        fs::write(target.join("opaque/new"), "")?;
        let hides = !target.join("gone").exists() && !target.join("opaque/gone").exists();
        umount2(&target, MntFlags::MNT_DETACH)?;
        remove_tree(folder)?;
        if hides { Ok(()) } else { Err(io::Error::other("a layer hides no files of lower ones")) }
    };
    test().inspect_err(|why| eprintln!("{why}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn path_of(file: &impl AsRawFd) -> String {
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

/// Creates a mount point that the runtime can still reach after it has become the container's root user.
/// It also exists outside of this mount namespace, which `runc exec` requires of the rootfs.
pub(super) fn create_runtime_directory(
    name: &str,
    bundle: &Path,
    ids: IdRange,
) -> io::Result<PathBuf> {
    // Only the daemon's own user may enter the state directory.
    let parent = if ids.count == 1 { bundle } else { Path::new(SHARED_MOUNT_POINTS) };
    let path = parent.join(name);
    step(&format!("create {}", path.display()), fs::create_dir_all(&path))?;
    path.canonicalize()
}
