//! A container's root file system: a writable overlay on top of shared image layers.
//!
//! [`mount_rootfs`] runs in a new mount namespace that only runc inherits, so the mounts are
//! invisible to the host and disappear with the container.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use conduct_helper::isolation::{create_user_namespace, enter_user_namespace, with_context};
use conduct_image::unpack::{IdRange, Stack, make_opaque};
use conduct_model::{SECRET_BYTES_MAX, SortedSet};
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
use crate::disk_limit::record_baseline;
use crate::run_directory::RunDir;

/// Directory for container mount points when the daemon runs as root. All containers share it, and
/// the mount points look empty on the host.
///
/// The name contains a colon to work around a runc quirk. If a mount target starts with the rootfs
/// path, runc strips that prefix and mounts in the wrong place. Mount targets cannot contain
/// colons, so they never start with this path.
const SHARED_MOUNT_POINTS: &str = "/run/conduct:oci";

const NONE: Option<&str> = None;

/// Mount points of kernel pseudo file systems, whose file ownership is never remapped.
pub(super) const KERNEL_DIRS: &[&str] = &["/dev", "/proc", "/sys"];

/// Mounts the container's root file system and returns its path for runc. Even a read-only
/// container gets a writable layer, because runc has to create mount points in it.
///
/// Also replaces the mount sources in `plan` with paths that other processes cannot tamper with.
#[expect(clippy::print_stderr, reason = "standard error is the instance's log")]
pub(super) fn mount_rootfs(plan: &mut Plan, dir: &RunDir, component: &str) -> io::Result<PathBuf> {
    let bundle = dir.container_bundle(component);
    let ids = plan.ids;
    enter_mount_namespace()?;

    // Clone the sources first, so that they exclude the mounts made below and still receive
    // propagation from the host.
    let trees = plan.mounts.values().map(|source| clone_source(source, plan));
    let trees = trees.collect::<io::Result<Vec<_>>>()?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;

    for (index, (source, tree)) in plan.mounts.values_mut().zip(trees).enumerate() {
        let mut tree = tree;
        let pinned = bundle.join(format!("mount-{index}"));
        if let MountSource::Remote(remote) = source {
            let share = bundle.join(format!("server-{index}"));
            let mount = remote.mount.clone();
            let clone = remote.mount_at(&share).and_then(|()| {
                clone_dir(&share.canonicalize()?, mount.subpath.as_deref(), mount.read_only, None)
            });
            tree = Some(with_context(&format!("mount {}", mount.source), clone)?);
            let read_only = mount.read_only;
            *source = MountSource::Host {
                path: share,
                read_only,
                propagation: None,
                hidden: None,
                is_granted: false,
            };
        }

        // A writable secret gets its own tmpfs, so that it cannot fill the one that all projects use.
        if let MountSource::Own { path, read_only: false } = source
            && path.parent() == plan.secrets.as_deref().and_then(Path::parent)
        {
            fs::create_dir(&pinned)?;
            let options = format!("size={}", 2 * SECRET_BYTES_MAX);
            mount(Some("tmpfs"), &pinned, Some("tmpfs"), MsFlags::empty(), Some(&*options))?;
            copy_tree(path, &pinned.join("secret"))?;
            *path = pinned.join("secret");
        }

        let Some(tree) = tree else { continue };
        attach(&tree, &pinned)?;
        if let MountSource::Host { hidden: Some(hidden), .. } = source {
            with_context("hide the state directory", mask_directory(&pinned.join(hidden)))?;
        }
        if let MountSource::Host { path, .. } | MountSource::Volume { path, .. } = source {
            *path = pinned;
        }
    }

    let target = create_runtime_directory("rootfs", &bundle, ids)?;
    let image = &plan.root;
    // A layer is only usable with the user IDs that wrote it.
    let layer = dir.writable_layers().join(format!("{component}@layer-{}", ids.first));
    let copy = layer.join("copy");
    let durability = Durability::of(plan);
    if !copy.exists()
        && let Err(error) =
            mount_overlay(&image.layers, image.first_id, &layer, &target, ids, durability)
    {
        // A copy would hide what an earlier instance has written.
        if fs::read_dir(layer.join("upper")).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(error);
        }
        let ([image], true) = (image.layers.dirs(), ids.count == 1 || image.first_id == ids.first)
        else {
            return Err(error);
        };
        eprintln!(
            "conduct: copying the image, because overlayfs does not work in the state directory: {error}"
        );
        let staging = layer.join("staging");
        remove_tree(&staging)?;
        with_context("copy the image", copy_tree(image, &staging))?;
        fs::rename(staging, &copy)?;
        record_baseline(std::slice::from_ref(&copy), &dir.baseline_file(Some(component)))?;
    }
    if copy.exists() {
        mount(Some(&copy), &target, NONE, MsFlags::MS_BIND, NONE)?;
    }

    // overlayfs creates directories in `work` that a rootless daemon could not read to measure disk
    // usage.
    unlock_tree(&layer.join("work"))?;
    // Single-binary images have no /tmp, and applications detect a container by /.dockerenv.
    let created = create_missing(&target, "tmp", 0o1777, |path| fs::create_dir(path));
    with_context("create /tmp", created)?;
    let created =
        create_missing(&target, ".dockerenv", 0o755, |path| File::create_new(path).map(drop));
    with_context("create /.dockerenv", created)?;
    Ok(target)
}

/// Bind-mounts a namespace at `target`, as `ip netns` does, so that runc can join it by path. Call
/// this after [`mount_rootfs`].
///
/// Passing `/proc/PID/fd/N` to runc would not work: runc would use the namespace of process `PID`
/// instead of the one that the file descriptor refers to.
pub(super) fn mount_namespace_file(namespace: &OwnedFd, target: &Path) -> io::Result<()> {
    fs::write(target, "")?;
    Ok(mount(Some(proc_fd_path(namespace).as_str()), target, NONE, MsFlags::MS_BIND, NONE)?)
}

fn enter_mount_namespace() -> io::Result<()> {
    with_context("create a mount namespace", unshare(CloneFlags::CLONE_NEWNS))
}

/// Creates an ID-mapped clone of a mount source, so that its files have the right owners inside the
/// container. Returns `None` if runc can mount the source directly.
#[expect(clippy::print_stderr, reason = "standard error is the instance's log")]
fn clone_source(source: &MountSource, plan: &Plan) -> io::Result<Option<OwnedFd>> {
    let (path, subpath, read_only, propagation, first_id) = match source {
        MountSource::Volume { subpath: None, first_id: None, .. }
            if plan.ids == plan.project_ids =>
        {
            return Ok(None);
        }
        MountSource::Volume { path, subpath, read_only, first_id } => (
            path.canonicalize()?,
            subpath.as_deref(),
            read_only,
            None,
            first_id.unwrap_or(plan.project_ids.first),
        ),
        MountSource::Host { path, read_only, propagation, .. } => {
            (path.clone(), None, read_only, propagation.as_deref(), 0)
        }
        MountSource::Memory { .. } | MountSource::Own { .. } | MountSource::Remote(_) => {
            return Ok(None);
        }
    };

    let tree = clone_dir(&path, subpath, *read_only, propagation);
    let tree =
        with_context(&format!("mount {}", subpath.map_or(&*path, Path::new).display()), tree)?;
    if matches!(source, MountSource::Host { is_granted: true, .. }) {
        let attr_set = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV;
        set_attributes(&tree, true, libc::mount_attr { attr_set, ..NO_ATTRIBUTES })?;
    }

    if !KERNEL_DIRS.iter().any(|directory| first_id == 0 && path.starts_with(directory))
        && let Err(error) = idmap_mount(&tree, first_id, plan.ids)
        && !read_only
    {
        eprintln!(
            "conduct: files in {} have different owners in the container, because their file \
             system does not support ID-mapped mounts ({error}); for a bind mount, add \
             userns_mode: host",
            path.display()
        );
    }
    Ok(Some(tree))
}

fn clone_dir(
    path: &Path,
    subpath: Option<&str>,
    is_read_only: bool,
    propagation: Option<&str>,
) -> io::Result<OwnedFd> {
    let parts = subpath.into_iter().flat_map(|subpath| subpath.split('/'));
    let tree =
        clone_tree(parts.into_iter().try_fold(open_no_symlinks(AT_FDCWD, path)?, open_or_create)?)?;
    let propagation = match propagation {
        None => libc::MS_PRIVATE,
        Some("slave") => libc::MS_SLAVE,
        Some(_) => 0,
    };

    let attr_set = if is_read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
    set_attributes(&tree, true, libc::mount_attr { attr_set, propagation, ..NO_ATTRIBUTES })?;
    Ok(tree)
}

/// Opens `path` with `O_PATH` and fails on any symlink. The path had no symlinks when the daemon
/// validated it, so a symlink means that it has been changed since.
pub(super) fn open_no_symlinks(dir: impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
    Ok(openat2(dir, path, how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS))?)
}

/// Opens `name` in `parent`. If it is missing, creates it as a directory with the parent's owner.
fn open_or_create(parent: OwnedFd, name: &str) -> io::Result<OwnedFd> {
    if mkdirat(&parent, name, Mode::from_bits_truncate(0o755)).is_ok() {
        let owner = fstat(&parent)?;
        let user = Some(owner.st_uid.into());
        let group = Some(owner.st_gid.into());
        fchownat(&parent, name, user, group, AtFlags::AT_SYMLINK_NOFOLLOW)?;
    }
    open_no_symlinks(parent, Path::new(name))
}

pub(super) fn clone_tree(source: impl AsFd) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(open_tree(source, "", flags | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE)?)
}

/// Creates `target` and attaches the detached mount `tree` there.
pub(super) fn attach(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    let is_dir = fstat(tree)?.st_mode & libc::S_IFMT == libc::S_IFDIR;
    if is_dir { fs::create_dir(target) } else { fs::write(target, "") }?;
    Ok(move_mount(tree, "", AT_FDCWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Applies a UID mapping to a mount, so that files owned by the host UID `first_id + N` appear to
/// belong to UID N in the container.
fn idmap_mount(tree: &OwnedFd, first_id: u32, ids: IdRange) -> io::Result<()> {
    if ids.count == 1 || first_id == ids.first {
        return Ok(());
    }
    let map = format!("{first_id} {} {}", ids.first, ids.count);
    let users = create_user_namespace(&map, CloneFlags::empty(), "user")?;
    let attr_set = libc::MOUNT_ATTR_IDMAP;
    let userns_fd = users.as_raw_fd() as u64;
    let attributes = libc::mount_attr { attr_set, userns_fd, ..NO_ATTRIBUTES };
    // The recursive call fails if any submount, such as /proc, does not support ID mapping.
    set_attributes(tree, true, attributes).or_else(|_| set_attributes(tree, false, attributes))
}

const NO_ATTRIBUTES: libc::mount_attr =
    libc::mount_attr { attr_set: 0, attr_clr: 0, propagation: 0, userns_fd: 0 };

#[expect(unsafe_code, reason = "no crate has a safe mount_setattr")]
fn set_attributes(
    tree: &OwnedFd,
    is_recursive: bool,
    attributes: libc::mount_attr,
) -> io::Result<()> {
    let flags = libc::AT_EMPTY_PATH | if is_recursive { libc::AT_RECURSIVE } else { 0 };
    let fd = tree.as_raw_fd();
    let size = size_of_val(&attributes);
    // SAFETY: the kernel only reads the empty path and the attributes, which outlive the call.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, &raw const attributes, size)
    };
    Ok(Errno::result(result).map(drop)?)
}

/// Hides a directory by mounting an empty, read-only tmpfs over it.
fn mask_directory(dir: &Path) -> io::Result<()> {
    // Detach volume mounts first, or the container would keep them busy. A rootless daemon has
    // none.
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1)).map(Path::new);
    let real = dir.canonicalize()?;
    for point in points.filter(|point| point.starts_with(&real) && *point != real) {
        // Fails if the mount was already detached along with its parent.
        let _ = umount2(point, MntFlags::MNT_DETACH);
    }
    Ok(mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::MS_RDONLY, Some("mode=555"))?)
}

/// Mounts the container's `/sys` at `target`. Call this after [`mount_rootfs`]. As with Docker, it
/// is read-only unless the container is `privileged`, and excludes the host's submounts.
pub(super) fn mount_sys(target: &Path, is_writable: bool) -> io::Result<()> {
    fs::create_dir(target)?;
    let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    flags.set(MsFlags::MS_RDONLY, !is_writable);
    match mount(Some("sysfs"), target, Some("sysfs"), flags, NONE) {
        Err(Errno::EPERM) => {}
        mounted => return Ok(mounted?),
    }

    // Without root, the kernel only allows a recursive bind mount, so mask each submount with an
    // empty tmpfs.
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let submounts = mounts.lines().filter_map(|line| line.split(' ').nth(1)?.strip_prefix("/sys/"));
    mount(Some("/sys"), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    // Parents sort first, so nested mounts are already hidden and get skipped.
    for path in submounts.map(|path| target.join(path)).collect::<SortedSet<_>>() {
        if path.is_dir() {
            mount(Some("tmpfs"), &path, Some("tmpfs"), flags, Some("mode=555"))?;
        }
    }
    Ok(())
}

/// Whether `fsync` works in a writable layer. If so, its unmount syncs the whole file system.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Synced,
    Volatile,
}

impl Durability {
    /// A container with data returns to its layer after a power loss. PostgreSQL, for example, would
    /// then fail to start if the lock file that it had synced were empty.
    fn of(plan: &Plan) -> Durability {
        let has_data = plan.mounts.values().any(|source| {
            matches!(source, MountSource::Volume { .. } | MountSource::Host { .. })
                && !source.is_read_only()
        });
        if has_data { Durability::Synced } else { Durability::Volatile }
    }
}

/// Mounts the layers of `image` at `target` with overlayfs. All layer directories must have the
/// same parent. `first_id` is the host UID that owns the image's root-owned files.
fn mount_overlay(
    image: &Stack,
    first_id: u32,
    layer: &Path,
    target: &Path,
    ids: IdRange,
    durability: Durability,
) -> io::Result<()> {
    let upper = layer.join("upper");
    let work = layer.join("work");
    fs::create_dir_all(&upper)?;
    // The kernel rejects the work directory of an earlier volatile mount.
    remove_tree(&work)?;
    remove_tree(&layer.join("lower"))?;
    fs::create_dir(&work)?;

    let mut lower = image.dirs().to_vec();
    let parent = lower.first().and_then(|path| path.parent()).ok_or(io::ErrorKind::NotFound)?;
    let mapped = (ids.count > 1 && first_id != ids.first).then(|| layer.join("lower"));
    if let Some(mapped) = &mapped {
        let tree = clone_tree(File::open(parent)?)?;
        idmap_mount(&tree, first_id, ids)?;
        attach(&tree, mapped)?;
        lower = lower.iter().filter_map(|path| Some(mapped.join(path.file_name()?))).collect();
    }
    if fs::read_dir(&upper)?.next().is_none() {
        copy_attributes(&lower[0].metadata()?, &upper)?;
    }

    // Pass the directories by file descriptor, because commas and colons in their paths would be
    // parsed as separators.
    let lower = lower.iter().map(File::open).collect::<io::Result<Vec<_>>>()?;
    let upper = File::open(upper)?;
    let work = File::open(work)?;
    let options = format!(
        // An index would tie the layer to the inodes of the image, which may be unpacked again before
        // a restart.
        "lowerdir={},upperdir={},workdir={},index=off{}{}",
        lower.iter().map(proc_fd_path).collect::<Vec<_>>().join(":"),
        proc_fd_path(&upper),
        proc_fd_path(&work),
        if durability == Durability::Volatile { ",volatile" } else { "" },
        if ids.count == 1 { ",userxattr" } else { "" }
    );
    mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
    Ok(mapped.map_or(Ok(()), |path| umount2(&path, MntFlags::MNT_DETACH))?)
}

/// Entry point of the `test-layers` helper process. Uses a scratch directory to test whether
/// overlayfs on this machine supports sharing image layers between projects.
#[expect(clippy::print_stderr, reason = "the daemon captures stderr")]
pub(crate) fn test_layers_main(dir: &Path) -> ExitCode {
    let test = || {
        let [low, high, target] = ["low", "high", "target"].map(|name| dir.join(name));
        for path in [low.join("gone"), low.join("opaque/gone"), high.join("opaque"), target.clone()]
        {
            fs::create_dir_all(path)?;
        }
        mknod(&high.join("gone"), SFlag::S_IFCHR, Mode::empty(), 0)?;
        make_opaque(File::open(high.join("opaque"))?)?;

        let ids = portable_ids();
        if ids.count == 1 {
            enter_user_namespace()?;
        }
        enter_mount_namespace()?;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
        mount_overlay(
            &Stack::new([low, high].into_iter()),
            0,
            dir,
            &target,
            ids,
            Durability::Volatile,
        )?;

        fs::write(target.join("opaque/new"), "")?;
        let whiteouts_work = !target.join("gone").exists() && !target.join("opaque/gone").exists();
        umount2(&target, MntFlags::MNT_DETACH)?;
        remove_tree(dir)?;
        if whiteouts_work {
            Ok(())
        } else {
            Err(io::Error::other("overlayfs whiteouts do not hide files in lower layers"))
        }
    };

    test()
        .inspect_err(|error| eprintln!("{error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn proc_fd_path(file: &impl AsRawFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Creates an entry in the top directory of the rootfs, unless it exists.
fn create_missing(
    root: &Path,
    name: &str,
    mode: u32,
    create: fn(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let path = root.join(name);
    let owner = root.metadata()?;
    match create(&path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        created => created?,
    }
    chown(&path, Some(owner.uid()), Some(owner.gid()))?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Creates a mount point in a location that the container's root user can access, since runc
/// switches to that user. The directory is also visible outside this mount namespace, because
/// `runc exec` fails if it cannot find the rootfs path.
pub(super) fn create_runtime_directory(
    name: &str,
    bundle: &Path,
    ids: IdRange,
) -> io::Result<PathBuf> {
    // Only the daemon's own user may enter the state directory.
    let parent = if ids.count == 1 { bundle } else { Path::new(SHARED_MOUNT_POINTS) };
    let path = parent.join(name);
    with_context(&format!("create {}", path.display()), fs::create_dir_all(&path))?;
    path.canonicalize()
}
