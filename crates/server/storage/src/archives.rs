//! Archives and the layers of images on disk, by their digest. One is visible only after its bytes were verified and synced.
//! Everything here waits for the disk, except [`Archives::order_delete`] and
//! [`Archives::confirm_arrival`].

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, JoinHandle};

use conduct_base::state_dir::{
    DiskError, RESERVE_BYTES, StateDir, create_folder, free_bytes, open_file, sync_folder,
};
use conduct_model::{Blob, Digest, SortedMap};
use conduct_volumes::disk::reserve_bytes;
use sha2::{Digest as _, Sha256};

/// Incomplete uploads are removed at the next start, incomplete fetches are continued.
const UPLOAD: &str = "upload-";
const FETCH: &str = "fetch-";

/// Has archives for state snapshots. The node does not know them, but they can be read.
pub const KEPT_FOLDER: &str = "kept-archives";
/// The same for layers that wait for the load of their bundle.
pub(crate) const STAGED_FOLDER: &str = "staged";

const CHUNK_BYTES: usize = 256 * 1024;

/// An archive is synced each time that so much of it has come, so that little is left for the end.
const SYNC_BYTES: u64 = 8 * 1024 * 1024;

#[derive(Debug)]
pub struct Archives {
    complete: PathBuf,
    incomplete: PathBuf,
    kept: PathBuf,
    staged: PathBuf,
    bytes_max: u64,
    uploads: AtomicU64,
    files: Arc<Files>,
}

/// What [`Archives::verify`] found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Integrity {
    Intact,
    /// It was removed.
    Damaged,
    Absent,
}

impl Archives {
    pub fn open(folder: &StateDir, bytes_max: u64) -> Result<Archives, DiskError> {
        let archives = Archives {
            complete: folder.path().join("archives"),
            incomplete: folder.path().join("incoming"),
            kept: folder.path().join(KEPT_FOLDER),
            staged: folder.path().join(STAGED_FOLDER),
            bytes_max,
            uploads: AtomicU64::new(0),
            files: Arc::default(),
        };
        create_folder(&archives.complete)?;
        create_folder(&archives.incomplete)?;
        create_folder(&archives.staged)?;
        for path in list(&archives.incomplete)? {
            if file_name(&path).starts_with(UPLOAD) {
                fs::remove_file(&path).map_err(DiskError::at("remove", &path))?;
            }
        }
        Ok(archives)
    }

    /// Digest and length of each archive.
    pub fn list(&self) -> Result<Vec<(Digest, u64)>, DiskError> {
        let mut found = Vec::new();
        for path in list(&self.complete)? {
            if let Ok(digest) = file_name(&path).parse() {
                let file = fs::metadata(&path).map_err(DiskError::at("read", &path))?;
                found.push((digest, file.len()));
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    pub fn free_bytes(&self) -> Result<u64, DiskError> {
        free_bytes(&self.complete)
    }

    /// `None` if it is not here.
    pub fn path(&self, digest: Digest) -> Option<PathBuf> {
        Some(archive_path(&self.complete, digest)).filter(|path| path.is_file())
    }

    /// The path and length of any copy, also of one that the node does not know.
    pub fn find(&self, digest: Digest) -> Option<(PathBuf, u64)> {
        let paths = [&self.complete, &self.staged, &self.kept].map(|it| archive_path(it, digest));
        paths
            .into_iter()
            .find_map(|path| Some((fs::metadata(&path).ok()?.len(), path)))
            .map(|it| (it.1, it.0))
    }

    /// Makes an archive of any copy of a layer, and returns whether there is one. The node has to be
    /// told, and then [`Archives::confirm_arrival`].
    pub fn adopt(&self, layer: Blob) -> Result<bool, DiskError> {
        let _moving = self.files.lock_folder();
        let Some((found, _)) = self.find(layer.digest).filter(|it| it.1 == layer.bytes) else {
            return Ok(false);
        };
        let path = archive_path(&self.complete, layer.digest);
        if found != path {
            fs::hard_link(found, &path).map_err(DiskError::at("write", &path))?;
            sync_folder(&self.complete)?;
        }
        self.files.change(layer.digest, FileState::arrive);
        Ok(true)
    }

    /// Opens an archive at an offset and returns its whole length. `None` when it is not here, or
    /// shorter than the offset.
    pub fn read(&self, digest: Digest, offset: u64) -> Result<Option<(File, u64)>, DiskError> {
        let Some((path, _)) = self.find(digest) else {
            return Ok(None);
        };
        let open = || {
            let mut file = File::open(&path)?;
            let length = file.metadata()?.len();
            file.seek(SeekFrom::Start(offset))?;
            Ok((offset <= length).then_some((file, length)))
        };
        open().map_err(DiskError::at("read", &path))
    }

    /// Begins to write an archive that a client sends.
    pub(crate) fn begin_upload(&self) -> Result<Incoming, DiskError> {
        // A released reserve is free space too, but only for the node's records.
        if self.free_bytes()? < 2 * RESERVE_BYTES {
            return Err(DiskError::Full(self.incomplete.clone()));
        }
        self.begin_copy(self.bytes_max)
    }

    /// Begins a file that is not continued after a break.
    pub(crate) fn begin_copy(&self, bytes_max: u64) -> Result<Incoming, DiskError> {
        let number = self.uploads.fetch_add(1, Ordering::Relaxed);
        self.begin(self.incomplete.join(format!("{UPLOAD}{number}")), bytes_max, false)
    }

    /// Begins to write an archive that a peer sends, or continues after what has come before. The limit
    /// of the node holds unless the size is known.
    pub(crate) fn begin_fetch(&self, digest: Digest, bytes: u64) -> Result<Incoming, DiskError> {
        self.begin(
            self.incomplete.join(format!("{FETCH}{digest}")),
            self.bytes_max.max(bytes),
            true,
        )
    }

    pub fn begin(
        &self,
        path: PathBuf,
        bytes_max: u64,
        is_resumable: bool,
    ) -> Result<Incoming, DiskError> {
        let mut file = open_file(&path)?;
        let mut hasher = Sha256::new();
        let length_bytes = hash(&mut file, &mut hasher).map_err(DiskError::at("read", &path))?;
        Ok(Incoming {
            path,
            folder: self.complete.clone(),
            files: Arc::clone(&self.files),
            file,
            syncer: None,
            unsynced_bytes: 0,
            hasher,
            length_bytes,
            bytes_max,
            keeps_file: is_resumable,
        })
    }

    /// Removes what has come of an archive that is not fetched any more.
    pub(crate) fn discard_fetch(&self, digest: Digest) -> Result<(), DiskError> {
        remove(&self.incomplete.join(format!("{FETCH}{digest}")))
    }

    /// Notes that the node wants an archive deleted. If it arrives again before
    /// [`Archives::delete`], it stays.
    pub(crate) fn order_delete(&self, digest: Digest) {
        let order = |state: &mut FileState| state.is_unwanted = state.unconfirmed_arrivals == 0;
        self.files.change(digest, order);
    }

    /// Notes that the node knows of an archive that has arrived. Until then it cannot have meant this
    /// archive by an order to delete.
    pub(crate) fn confirm_arrival(&self, digest: Digest) {
        self.files.change(digest, FileState::confirm_arrival);
    }

    /// Deletes an archive if that was ordered and it has not arrived again. Returns whether it did.
    pub fn delete(&self, digest: Digest) -> Result<bool, DiskError> {
        let _moving = self.files.lock_folder();
        let take = |state: &mut FileState| std::mem::take(&mut state.is_unwanted);
        if !self.files.change(digest, take) {
            return Ok(false);
        }
        remove(&archive_path(&self.complete, digest))?;
        sync_folder(&self.complete)?;
        Ok(true)
    }

    /// Reads an archive and removes it if its bytes do not have its digest any more.
    pub(crate) fn verify(&self, digest: Digest) -> Result<Integrity, DiskError> {
        let Some(path) = self.path(digest) else {
            return Ok(Integrity::Absent);
        };
        let failed = DiskError::at("read", &path);
        let mut file = File::open(&path).map_err(&failed)?;
        let mut hasher = Sha256::new();
        hash(&mut file, &mut hasher).map_err(&failed)?;
        if Digest::from_bytes(hasher.finalize().into()) == digest {
            return Ok(Integrity::Intact);
        }
        let _moving = self.files.lock_folder();
        let current = fs::metadata(&path).map_err(&failed)?;
        if current.ino() != file.metadata().map_err(&failed)?.ino() {
            // An intact one has replaced it meanwhile.
            return Ok(Integrity::Intact);
        }
        remove(&path)?;
        remove(&archive_path(&self.kept, digest))?;
        remove(&archive_path(&self.staged, digest))?;
        sync_folder(&self.complete)?;
        Ok(Integrity::Damaged)
    }
}

pub fn archive_path(folder: &Path, digest: Digest) -> PathBuf {
    folder.join(digest.to_string())
}

pub fn list(folder: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let failed = DiskError::at("list", folder);
    let entries = fs::read_dir(folder).map_err(&failed)?;
    let path = |entry: io::Result<fs::DirEntry>| entry.map(|it| it.path()).map_err(&failed);
    entries.map(path).collect()
}

pub(crate) fn file_name(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str());
    name.unwrap_or_default()
}

pub fn remove(path: &Path) -> Result<(), DiskError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(DiskError::at("remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Hashes a file from its position to its end, and returns how long that was.
fn hash(file: &mut impl Read, hasher: &mut Sha256) -> io::Result<u64> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut length = 0;
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok(length),
            read => {
                hasher.update(&chunk[..read]);
                length += read as u64;
            }
        }
    }
}

/// Archives that arrive and that are to be deleted. The node decides about deletions without waiting
/// for the disk, and hears later of what has arrived. So both can cross.
#[derive(Debug, Default)]
struct Files {
    /// Locked while files are moved and removed, which may take long.
    folder: Mutex<()>,
    /// Locked for a moment only. Most archives have no entry.
    states: Mutex<SortedMap<Digest, FileState>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct FileState {
    is_unwanted: bool,
    /// How often it has arrived without the node knowing yet.
    unconfirmed_arrivals: usize,
}

impl FileState {
    fn arrive(&mut self) {
        self.is_unwanted = false;
        self.unconfirmed_arrivals += 1;
    }

    fn confirm_arrival(&mut self) {
        self.unconfirmed_arrivals = self.unconfirmed_arrivals.saturating_sub(1);
    }
}

impl Files {
    fn lock_folder(&self) -> MutexGuard<'_, ()> {
        self.folder.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, digest: Digest, change: impl FnOnce(&mut FileState) -> T) -> T {
        let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        let state = states.entry(digest).or_default();
        let result = change(state);
        if *state == FileState::default() {
            states.remove(&digest);
        }
        result
    }
}

/// An archive that is being written. Dropped incomplete, an upload is removed; what has come from a
/// peer stays, so that the rest can be fetched later.
#[derive(Debug)]
pub struct Incoming {
    path: PathBuf,
    folder: PathBuf,
    files: Arc<Files>,
    file: File,
    syncer: Option<Syncer>,
    unsynced_bytes: u64,
    hasher: Sha256,
    length_bytes: u64,
    bytes_max: u64,
    keeps_file: bool,
}

impl Incoming {
    pub(crate) fn length_bytes(&self) -> u64 {
        self.length_bytes
    }

    /// The file that is being written, for those who read it meanwhile.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        let length_bytes = self.length_bytes + bytes.len() as u64;
        if length_bytes > self.bytes_max {
            self.keeps_file = false;
            return Err(DiskError::TooLarge { max_bytes: self.bytes_max });
        }
        let written = self.file.write_all(bytes).and_then(|()| self.sync_later(bytes.len() as u64));
        // The room is worth more than the part that has come.
        self.keeps_file &= written.is_ok();
        written.map_err(DiskError::at("write", &self.path))?;
        self.hasher.update(bytes);
        self.length_bytes = length_bytes;
        Ok(())
    }

    fn sync_later(&mut self, bytes: u64) -> io::Result<()> {
        self.unsynced_bytes += bytes;
        if self.unsynced_bytes >= SYNC_BYTES {
            self.unsynced_bytes = 0;
            if free_bytes(&self.path).map_err(io::Error::other)? < reserve_bytes(&self.path)? {
                return Err(ErrorKind::StorageFull.into());
            }
            let syncer = match &self.syncer {
                Some(syncer) => syncer,
                None => self.syncer.insert(Syncer::start(self.file.try_clone()?)?),
            };
            // Fails while an earlier sync runs, which the next one makes up for.
            let _ = syncer.requests.try_send(());
        }
        Ok(())
    }

    /// The digest of what has come so far.
    pub fn digest(&self) -> Digest {
        Digest::from_bytes(self.hasher.clone().finalize().into())
    }

    /// Makes the archive visible if it has this digest, and removes it otherwise. Returns its length.
    /// The node has to be told, and then [`Archives::confirm_arrival`].
    pub fn finish(mut self, expected: Digest) -> Result<u64, DiskError> {
        self.sync(expected)?;
        let (files, folder) = (Arc::clone(&self.files), self.folder.clone());
        let _moving = files.lock_folder();
        files.change(expected, FileState::arrive);
        self.move_into(&folder, expected)
            .inspect_err(|_| files.change(expected, FileState::confirm_arrival))
    }

    /// The same in a folder that the node does not know.
    pub(crate) fn finish_in(mut self, folder: &Path, expected: Digest) -> Result<u64, DiskError> {
        self.sync(expected)?;
        self.move_into(folder, expected)
    }

    fn sync(&mut self, expected: Digest) -> Result<(), DiskError> {
        let actual = self.digest();
        if actual != expected {
            self.keeps_file = false;
            return Err(DiskError::WrongDigest { expected, actual });
        }
        // The kernel reports a failed write once: a sync of the other thread may have got it.
        let earlier = self.syncer.take().map_or(Ok(()), Syncer::finish);
        let synced = earlier.and_then(|()| self.file.sync_all());
        self.keeps_file &= synced.is_ok();
        synced.map_err(DiskError::at("sync", &self.path))
    }

    fn move_into(mut self, folder: &Path, digest: Digest) -> Result<u64, DiskError> {
        fs::rename(&self.path, archive_path(folder, digest))
            .map_err(DiskError::at("move", &self.path))?;
        // Nothing is left to remove.
        self.keeps_file = true;
        sync_folder(folder).map(|()| self.length_bytes)
    }

    /// Removes what has come.
    pub(crate) fn discard(mut self) {
        self.keeps_file = false;
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.keeps_file
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "incomplete archive not removed");
        }
    }
}

/// A thread that syncs a file while it is being written.
#[derive(Debug)]
struct Syncer {
    requests: SyncSender<()>,
    thread: JoinHandle<io::Result<()>>,
}

impl Syncer {
    fn start(file: File) -> io::Result<Syncer> {
        let (requests, received) = sync_channel(1);
        let thread = Builder::new().name("sync".to_owned()).spawn(move || {
            while received.recv().is_ok() {
                file.sync_data()?;
            }
            Ok(())
        })?;
        Ok(Syncer { requests, thread })
    }

    fn finish(self) -> io::Result<()> {
        drop(self.requests);
        let panicked = |_| Err(io::Error::other("the thread that syncs it panicked"));
        self.thread.join().unwrap_or_else(panicked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: u64 = 1 << 20;

    fn open(path: &Path) -> (StateDir, Archives) {
        let folder = StateDir::lock(path).unwrap();
        let archives = Archives::open(&folder, BYTES_MAX).unwrap();
        (folder, archives)
    }

    fn add(archives: &Archives, bytes: &[u8]) -> Digest {
        let digest = Digest::of(bytes);
        let mut upload = archives.begin_upload().unwrap();
        upload.write(bytes).unwrap();
        assert_eq!(upload.finish(digest).unwrap(), bytes.len() as u64);
        digest
    }

    fn incomplete(folder: &Path) -> usize {
        fs::read_dir(folder.join("incoming")).unwrap().count()
    }

    #[test]
    fn an_upload_is_visible_only_when_it_is_complete_and_has_its_digest() {
        let folder = tempfile::tempdir().unwrap();
        let (_lock, archives) = open(folder.path());
        let mut upload = archives.begin_upload().unwrap();
        upload.write(b"an ").unwrap();
        upload.write(b"archive").unwrap();
        assert_eq!(archives.list().unwrap(), []);
        let digest = Digest::of(b"an archive");
        upload.finish(digest).unwrap();
        assert_eq!(archives.list().unwrap(), [(digest, 10)]);

        let mut wrong = archives.begin_upload().unwrap();
        wrong.write(b"something else").unwrap();
        let refused = wrong.finish(digest);
        assert!(matches!(refused, Err(DiskError::WrongDigest { .. })));
        let mut large = archives.begin_upload().unwrap();
        let refused = large.write(&vec![0; BYTES_MAX as usize + 1]);
        assert!(matches!(refused, Err(DiskError::TooLarge { .. })));
        drop(large);
        archives.begin_upload().unwrap().write(b"half").unwrap();
        assert_eq!(incomplete(folder.path()), 0, "something is left");
    }

    #[test]
    fn a_fetch_continues_after_a_crash_and_an_upload_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let digest = Digest::of(b"first half, second half");
        {
            let (_lock, archives) = open(folder.path());
            let mut fetch = archives.begin_fetch(digest, 0).unwrap();
            fetch.write(b"first half, ").unwrap();
            std::mem::forget(archives.begin_upload().unwrap());
        }
        let (_lock, archives) = open(folder.path());
        assert_eq!(incomplete(folder.path()), 1);
        let mut fetch = archives.begin_fetch(digest, 0).unwrap();
        assert_eq!(fetch.length_bytes(), 12);
        fetch.write(b"second half").unwrap();
        fetch.finish(digest).unwrap();
        assert_eq!(archives.list().unwrap(), [(digest, 23)]);
    }

    #[test]
    fn a_damaged_archive_is_removed_when_it_is_verified() {
        let folder = tempfile::tempdir().unwrap();
        let (_lock, archives) = open(folder.path());
        let digest = add(&archives, b"fresh");
        assert_eq!(archives.verify(digest).unwrap(), Integrity::Intact);
        fs::write(archives.path(digest).unwrap(), b"rotten").unwrap();
        assert_eq!(archives.verify(digest).unwrap(), Integrity::Damaged);
        assert_eq!(archives.verify(digest).unwrap(), Integrity::Absent);
        assert!(archives.read(digest, 0).unwrap().is_none());
    }

    #[test]
    fn an_archive_is_read_from_any_offset() {
        let folder = tempfile::tempdir().unwrap();
        let (_lock, archives) = open(folder.path());
        let digest = add(&archives, b"0123456789");
        let (mut file, length) = archives.read(digest, 7).unwrap().unwrap();
        assert_eq!(length, 10);
        let mut rest = String::new();
        file.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "789");
        assert!(archives.read(digest, 11).unwrap().is_none());
    }

    #[test]
    fn an_archive_that_arrives_again_is_not_deleted_by_an_earlier_order() {
        let folder = tempfile::tempdir().unwrap();
        let (_lock, archives) = open(folder.path());
        let digest = add(&archives, b"an archive");
        archives.confirm_arrival(digest);
        archives.order_delete(digest);
        add(&archives, b"an archive");
        assert!(!archives.delete(digest).unwrap());
        // The node does not know of the second arrival yet: it means the first.
        archives.order_delete(digest);
        archives.confirm_arrival(digest);
        assert!(!archives.delete(digest).unwrap());
        assert_eq!(archives.list().unwrap(), [(digest, 10)]);

        archives.order_delete(digest);
        let mut failed = archives.begin_upload().unwrap();
        failed.write(b"another").unwrap();
        assert!(failed.finish(digest).is_err());
        assert!(archives.delete(digest).unwrap());
        assert_eq!(archives.list().unwrap(), []);
        assert!(archives.files.states.lock().unwrap().is_empty());
    }

    #[test]
    fn a_failed_sync_of_the_other_thread_is_reported_at_the_end() {
        // A pipe can be written and not synced.
        let (_reader, writer) = io::pipe().unwrap();
        let syncer = Syncer::start(File::from(std::os::fd::OwnedFd::from(writer))).unwrap();
        syncer.requests.send(()).unwrap();
        assert!(syncer.finish().is_err());
    }
}
