//! The state folder: everything of a node that survives a crash.
//!
//! | path | contents | code |
//! |---|---|---|
//! | `keys/` | the node's key and certificate, and on core nodes the keys of the cluster | `nodes/identity.rs` |
//! | `records.redb`, `records.witness` | the cluster's state as far as this node has it, and what the node has promised | `base/records.rs` |
//! | `archives/`, `incoming/` | archives and layers by digest, and those that are not complete yet | `bundles/archives.rs` |
//! | `staged/` | layers that wait for their release | `images/staged.rs` |
//! | `state-snapshots/`, `kept-archives/` | earlier desired states, and their archives | `backups/state_snapshots.rs` |
//! | `runs/`, `volumes/`, `images/` | instances, their data, their unpacked layers | `conduct-runtime`, `conduct-volumes` |
//! | `ids/` | which system has which user ids, and so owns which files | `conduct-volumes` |
//! | `bind-locks/` | keep a second project from writing to a bind mount | `conduct-volumes` |
//! | `granted-mounts/` | host paths that scoped tokens could write to | `conduct-runtime` |
//! | `seeds` | the members that this node joined by | here |
//! | `other-addresses` | where members behind NAT were last reached | here |
//! | `audit/` | who changed what, and who was refused | `audit/files.rs` |
//! | `curves` | what the node and its services have used in the last hour | `instances/history.rs` |
//! | `bootstrap` | exists from `conductd init` until the new cluster is in the records | `nodes/joining.rs` |
//! | `programs/` | the previous program, and how the last upgrade ended | `upgrades/` |
//! | `crashes` | inputs that the node panicked on | `base/node_loop.rs` |
//! | `unwritten.log` | last lines of a daemon that its standard error did not take | `base/log.rs` |
//! | `daemon.sock` | requests of administrators on this machine | `nodes/admin.rs` |
//! | `control.sock` | the control API for administrators on this machine | `servers.rs` |
//! | `first-login` | the first access token, until the cluster knows it | `access/first_login.rs` |
//! | `lock`, `reserve`, `left` | one daemon at a time, spare disk space, a node that has left | here |

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use conduct_model::Digest;
use conduct_net::OtherAddresses;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::statvfs::statvfs;
use nix::unistd::{Gid, Uid, getegid, geteuid, setegid, seteuid};

/// Only the daemon's user may read the state.
const FOLDER_MODE: u32 = 0o700;
pub const FILE_MODE: u32 = 0o600;

/// Enough for many thousand records when everything else is full.
pub const RESERVE_BYTES: u64 = 8 * 1024 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("another daemon uses {0}")]
    InUse(PathBuf),
    #[error("the disk is full: could not write {0}")]
    Full(PathBuf),
    #[error("could not {action} {path}")]
    File { action: &'static str, path: PathBuf, source: io::Error },
    #[error("could not use the records in {path}")]
    Records { path: PathBuf, source: Box<redb::Error> },
    #[error("the archive should be {expected}, its contents hash to {actual}")]
    WrongDigest { expected: Digest, actual: Digest },
    #[error("the archive is larger than {max_bytes} bytes")]
    TooLarge { max_bytes: u64 },
}

impl DiskError {
    pub fn at(action: &'static str, path: &Path) -> impl Fn(io::Error) -> DiskError {
        move |source| match source.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => DiskError::Full(path.to_owned()),
            _ => DiskError::File { action, path: path.to_owned(), source },
        }
    }
}

/// A state folder that no other daemon can use until this is dropped or the process ends.
#[derive(Debug)]
pub struct StateDir {
    path: PathBuf,
    _lock: Flock<File>,
}

impl StateDir {
    /// Creates the folder where there is none.
    pub fn lock(path: &Path) -> Result<StateDir, DiskError> {
        create_folder(path)?;
        let lock_path = path.join("lock");
        let file = open_file(&lock_path)?;
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock);
        let mut lock = lock.map_err(|_| DiskError::InUse(path.to_owned()))?;
        lock.set_len(0)
            .and_then(|()| writeln!(lock, "{}", std::process::id()))
            .map_err(DiskError::at("write", &lock_path))?;
        Ok(StateDir { path: path.to_owned(), _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// The process number of the daemon that uses this folder.
pub fn daemon_pid(path: &Path) -> Result<Option<u32>, DiskError> {
    let path = path.join("lock");
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(DiskError::at("read", &path))?,
    };
    if Flock::lock(file, FlockArg::LockSharedNonblock).is_ok() {
        return Ok(None);
    }
    let text = fs::read_to_string(&path).map_err(DiskError::at("read", &path))?;
    // Root sends signals to this process, and a daemon without root can write any number here.
    let owner = fs::metadata(&path).map_err(DiskError::at("read", &path))?.uid();
    let is_of_owner = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let users = status.lines().find_map(|line| line.strip_prefix("Uid:"));
        let user = users.and_then(|it| it.split_whitespace().next()?.parse().ok());
        user.is_some_and(|user: u32| user == owner || owner == 0)
    };
    Ok(text.trim().parse().ok().filter(is_of_owner))
}

/// Lets root write into the state folder of a daemon without root, so that the daemon can read the files.
pub fn as_owner<T>(path: &Path, write: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let (user, group) = (geteuid(), getegid());
    let Some(folder) = fs::metadata(path).ok().filter(|it| user.is_root() && it.uid() != 0) else {
        return write();
    };
    setegid(Gid::from_raw(folder.gid()))?;
    seteuid(Uid::from_raw(folder.uid()))?;
    let written = write();
    seteuid(user)?;
    setegid(group)?;
    written
}

/// Creates a folder, and those above it, that only the daemon's user may read.
pub fn create_folder(path: &Path) -> Result<(), DiskError> {
    let create = || {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(FOLDER_MODE).create(path)?;
        if fs::metadata(path)?.permissions().mode() & 0o077 != 0 {
            fs::set_permissions(path, fs::Permissions::from_mode(FOLDER_MODE))?;
        }
        Ok(())
    };
    create().map_err(DiskError::at("create", path))
}

/// Opens a file that only the daemon's user may read, and creates it where there is none.
pub fn open_file(path: &Path) -> Result<File, DiskError> {
    OpenOptions::new()
        .create(true)
        .read(true)
        .write(true)
        .truncate(false)
        .mode(FILE_MODE)
        .custom_flags(nix::libc::O_NOFOLLOW)
        .open(path)
        .map_err(DiskError::at("open", path))
}

/// Replaces a file as a whole: after a crash it has the one content or the other.
pub fn replace_file(path: &Path, content: &str) -> Result<(), DiskError> {
    let fresh = path.with_added_extension("new");
    let mut file = open_file(&fresh)?;
    file.set_len(0)
        .and_then(|()| file.write_all(content.as_bytes()))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&fresh, path))
        .map_err(DiskError::at("write", path))?;
    sync_folder(path.parent().unwrap_or(path))
}

/// Makes created, renamed and removed files last: without it a crash can undo them.
pub fn sync_folder(path: &Path) -> Result<(), DiskError> {
    File::open(path).and_then(|folder| folder.sync_all()).map_err(DiskError::at("sync", path))
}

/// What the daemon may still write into the file system of `path`.
pub fn free_bytes(path: &Path) -> Result<u64, DiskError> {
    let found = statvfs(path).map_err(|errno| DiskError::at("measure", path)(errno.into()))?;
    Ok(found.blocks_available() * found.fragment_size())
}

/// Disk space that is occupied in good times, so that records can be written when the disk is full.
#[derive(Clone, Debug)]
pub struct Reserve(PathBuf);

impl Reserve {
    pub fn new(folder: &StateDir) -> Reserve {
        let reserve = Reserve(folder.path().join("reserve"));
        if let Err(error) = reserve.fill() {
            tracing::warn!(%error, "disk has no room for a reserve");
            reserve.release();
        }
        reserve
    }

    pub fn is_full(&self) -> bool {
        fs::metadata(&self.0).is_ok_and(|file| file.len() == RESERVE_BYTES)
    }

    pub fn release(&self) {
        match fs::remove_file(&self.0) {
            Ok(()) => tracing::warn!("disk full, reserve released"),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "reserve not released"),
        }
    }

    /// Occupies the space again once twice as much is free.
    pub fn restore(&self) {
        let folder = self.0.parent().unwrap_or(&self.0);
        let has_room = || free_bytes(folder).is_ok_and(|free| free >= 2 * RESERVE_BYTES);
        if !self.is_full() && has_room() {
            // A disk that fills up meanwhile is asked again after the next write.
            let _ = self.fill();
        }
    }

    fn fill(&self) -> Result<(), DiskError> {
        if self.is_full() {
            return Ok(());
        }
        let mut file = open_file(&self.0)?;
        // A file that is only made long has holes, which occupy nothing.
        let zeros = vec![0; 1024 * 1024];
        for _ in 0..RESERVE_BYTES / zeros.len() as u64 {
            let written = file.write_all(&zeros);
            written.map_err(DiskError::at("write", &self.0))?;
        }
        file.sync_all().map_err(DiskError::at("sync", &self.0))
    }
}

/// Notes that this node has left its cluster: its peers will not accept it again.
pub fn mark_left(path: &Path) -> Result<(), DiskError> {
    replace_file(&path.join("left"), "")
}

pub fn refuse_left(path: &Path) -> anyhow::Result<()> {
    match path.join("left").try_exists() {
        Ok(true) => anyhow::bail!(
            "the node of {folder} has left its cluster\n  \
             to use this machine again, move {folder} away, then: conductd join",
            folder = path.display()
        ),
        Ok(false) => Ok(()),
        // The next file that is opened gives the better error.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error).with_context(|| format!("could not read {}", path.display())),
    }
}

/// Writes down the members that a new node was told of. After its first start it knows them from its
/// records.
pub fn write_seeds(state_dir: &Path, members: &[SocketAddr]) -> Result<(), DiskError> {
    let lines = members.iter().map(|member| format!("{member}\n"));
    replace_file(&state_dir.join("seeds"), &lines.collect::<String>())
}

pub fn read_seeds(state_dir: &Path) -> Result<Vec<SocketAddr>, DiskError> {
    read_lines(&state_dir.join("seeds"), |line| line.parse().ok())
}

pub fn write_other_addresses(
    state_dir: &Path,
    addresses: &OtherAddresses,
) -> Result<(), DiskError> {
    let lines = addresses.iter().map(|(node, address)| format!("{node} {address}\n"));
    replace_file(&state_dir.join("other-addresses"), &lines.collect::<String>())
}

pub fn read_other_addresses(state_dir: &Path) -> Result<OtherAddresses, DiskError> {
    read_lines(&state_dir.join("other-addresses"), |line| {
        let (node, address) = line.split_once(' ')?;
        Some((node.parse().ok()?, address.parse().ok()?))
    })
}

/// A missing file counts as empty.
fn read_lines<T, All: FromIterator<T> + Default>(
    path: &Path,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<All, DiskError> {
    match File::open(path).and_then(io::read_to_string) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(All::default()),
        Err(error) => Err(DiskError::at("read", path)(error)),
        Ok(text) => Ok(text.lines().filter_map(parse).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_daemon_is_refused_until_the_first_has_ended() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        fs::create_dir(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        let first = StateDir::lock(&path).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, FOLDER_MODE, "others can read it");
        assert!(matches!(StateDir::lock(&path), Err(DiskError::InUse(_))));
        assert_eq!(daemon_pid(&path).unwrap(), Some(std::process::id()));
        drop(first);
        assert_eq!(daemon_pid(&path).unwrap(), None);
        assert!(StateDir::lock(&path).is_ok());
    }

    #[test]
    fn a_daemon_without_root_cannot_make_root_signal_the_process_of_another_user() {
        let folder = tempfile::tempdir().unwrap();
        let _locked = StateDir::lock(folder.path()).unwrap();
        let lock = folder.path().join("lock");
        if geteuid().is_root() {
            std::os::unix::fs::chown(&lock, Some(65_533), None).unwrap();
        }
        fs::write(&lock, "1\n").unwrap();
        assert_eq!(daemon_pid(folder.path()).unwrap(), None);
    }

    #[test]
    fn the_reserve_is_released_and_occupied_again() {
        let folder = tempfile::tempdir().unwrap();
        let reserve = Reserve::new(&StateDir::lock(folder.path()).unwrap());
        assert!(reserve.is_full());
        reserve.release();
        assert!(!reserve.is_full());
        reserve.restore();
        assert!(reserve.is_full());
    }

    #[test]
    fn the_folder_of_a_node_that_has_left_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        refuse_left(folder.path()).unwrap();
        mark_left(folder.path()).unwrap();
        let error = refuse_left(folder.path()).unwrap_err().to_string();
        assert!(error.contains("has left its cluster"), "{error}");
    }

    #[test]
    fn the_members_of_a_welcome_are_read_back() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read_seeds(folder.path()).unwrap(), []);
        let members = ["127.0.0.1:9004", "[::1]:9004"].map(|text| text.parse().unwrap());
        write_seeds(folder.path(), &members).unwrap();
        assert_eq!(read_seeds(folder.path()).unwrap(), members);
    }
}
