//! The records of a node's state on disk: written in batches, reported when synced, checked when read.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{Builder, JoinHandle};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use conduct_node::Restored;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, TableError};

use crate::state_dir::{DiskError, FILE_MODE, Reserve, StateDir};

const TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("records");

/// One entry, the [`Origin`].
const ORIGIN_TABLE: TableDefinition<'_, (), Origin> = TableDefinition::new("origin");

/// Shows whether the records are a copy, by the times at which files were created: a copy cannot bring
/// those along. They are of the records, and of two witnesses.
///
/// Each daemon replaces the witness, an empty file, with its first write. So it is also noticed when an
/// earlier copy is written over the files. After a crash, either witness may be there.
type Origin = [u128; 3];

/// Of no file.
const DAMAGED: Origin = [u128::MAX; 3];

/// The node limits how many batches it has on their way.
const BATCHES_PER_SYNC_MAX: usize = 256;

/// The node has its state in memory, so the database needs little.
const CACHE_BYTES: usize = 4 * 1024 * 1024;

/// After so many failures in a row the disk is not tried any more.
const DISK_FAILURES_MAX: u32 = 2;

/// Writes that reach the disk together or not at all.
#[derive(Debug)]
pub struct Batch {
    /// Rises with each batch.
    pub number: u64,
    /// Keys with their new values; `None` removes a key.
    pub writes: Vec<(Bytes, Option<Bytes>)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Written {
    /// All batches up to this number are synced.
    Synced(u64),
    /// No batch from this number on may be relied on.
    Failed(u64),
}

/// A thread that writes records. Dropped, it writes what it was given and ends.
#[derive(Debug)]
pub struct Records {
    batches: Option<Sender<Batch>>,
    thread: Option<JoinHandle<()>>,
}

impl Records {
    /// Reads all records and starts the thread. It calls `report` after every sync.
    pub fn open(
        folder: &StateDir,
        reserve: Reserve,
        report: impl FnMut(Written) + Send + 'static,
    ) -> Result<(Records, Restored), DiskError> {
        let path = folder.path().join("records.redb");
        let (database, restored) = open_or_replace(&path)?;
        let (sender, batches) = channel();
        let (database, has_origin) = (Some(database), false);
        let writer = Writer { path, has_origin, database, reserve, report, failures: 0, batches };
        let thread = Builder::new().name("records".to_owned());
        let thread = thread.spawn(move || writer.run());
        let thread = thread.map_err(DiskError::at("start a thread for", folder.path()))?;
        let records = Records { batches: Some(sender), thread: Some(thread) };
        Ok((records, restored))
    }

    /// Never waits for the disk.
    pub fn write(&self, batch: Batch) {
        let batches = self.batches.as_ref().expect("only dropping takes it");
        let sent = batches.send(batch);
        sent.expect("the thread ends after this sender");
    }
}

impl Drop for Records {
    fn drop(&mut self) {
        self.batches = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("thread that writes records panicked");
        }
    }
}

struct Writer<Report> {
    path: PathBuf,
    /// The [`Origin`] goes into the first write, in which a node also notes that it has forgotten.
    has_origin: bool,
    database: Option<Database>,
    reserve: Reserve,
    report: Report,
    failures: u32,
    batches: Receiver<Batch>,
}

impl<Report: FnMut(Written)> Writer<Report> {
    fn run(mut self) {
        while let Ok(first) = self.batches.recv() {
            let mut batches = vec![first];
            batches.extend(self.batches.try_iter().take(BATCHES_PER_SYNC_MAX - 1));
            let written = self.write(&batches);
            (self.report)(written);
        }
    }

    fn write(&mut self, batches: &[Batch]) -> Written {
        let mut outcome = self.try_write(batches);
        if matches!(outcome, Err(DiskError::Full(_))) {
            self.reserve.release();
            outcome = self.try_write(batches);
        }
        match outcome {
            Ok(()) => {
                self.failures = 0;
                self.reserve.restore();
                Written::Synced(batches[batches.len() - 1].number)
            }
            Err(error) => {
                self.failures += u32::from(!matches!(error, DiskError::Full(_)));
                tracing::error!(%error, cause = ?error, "records not written");
                Written::Failed(batches[0].number)
            }
        }
    }

    /// Opens the file again after any failure: what a failed sync has left in memory may be lost.
    fn try_write(&mut self, batches: &[Batch]) -> Result<(), DiskError> {
        if self.failures >= DISK_FAILURES_MAX {
            return Err(failed(&self.path)(redb::Error::PreviousIo));
        }
        let database = match self.database.take() {
            Some(database) => database,
            None => open(&self.path)?,
        };
        let (witness, next) = (witness_of(&self.path), self.path.with_extension("next"));
        let origin = (!self.has_origin).then(|| {
            // On a full disk the old witness stays.
            let _ = fs::remove_file(&next);
            let _ = File::options().write(true).create_new(true).mode(FILE_MODE).open(&next);
            [&self.path, &witness, &next].map(|it| creation(it))
        });
        write_all(&database, origin, batches).map_err(failed(&self.path))?;
        if origin.is_some() && next.exists() {
            fs::rename(&next, &witness).map_err(DiskError::at("replace", &witness))?;
        }
        (self.database, self.has_origin) = (Some(database), true);
        Ok(())
    }
}

fn write_all(
    database: &Database,
    origin: Option<Origin>,
    batches: &[Batch],
) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    if let Some(origin) = origin {
        transaction.open_table(ORIGIN_TABLE)?.insert((), origin)?;
    }
    {
        let mut table = transaction.open_table(TABLE)?;
        for (key, value) in batches.iter().flat_map(|batch| &batch.writes) {
            match value {
                Some(value) => table.insert(&**key, &**value)?,
                None => table.remove(&**key)?,
            };
        }
    }
    Ok(transaction.commit()?)
}

/// Opens the records, or moves a damaged file away and begins a new one: what is missing comes back
/// from the peers.
fn open_or_replace(path: &Path) -> Result<(Database, Restored), DiskError> {
    // A damaged page can also make the database panic.
    let opened = catch_unwind(AssertUnwindSafe(|| open_and_read(path)));
    let reason = match opened {
        Ok(Ok(opened)) => return Ok(opened),
        Ok(Err(error)) if !is_damage(&error) => return Err(error),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the database panicked".to_owned(),
    };
    let moved = (1..)
        .map(|number| path.with_extension(format!("damaged-{number}")))
        .find(|moved| !moved.exists())
        .expect("numbers are endless");
    tracing::error!(%reason, moved_to = %moved.display(), "records damaged");
    fs::rename(path, &moved).map_err(DiskError::at("move away", path))?;
    open_and_read(path)
}

fn open_and_read(path: &Path) -> Result<(Database, Restored), DiskError> {
    let mut database = open(path)?;
    let is_sound = database.check_integrity().map_err(|error| failed(path)(error.into()))?;
    if !is_sound {
        tracing::warn!(path = %path.display(), "records repaired");
        write_all(&database, Some(DAMAGED), &[]).map_err(failed(path))?;
    }
    let records = read_all(&database).map_err(failed(path))?;
    let origin = read_origin(&database).map_err(failed(path))?;
    let is_incomplete = origin.is_some_and(|[file, witnesses @ ..]| {
        file != creation(path) || !witnesses.contains(&creation(&witness_of(path)))
    });
    if is_incomplete {
        tracing::warn!(path = %path.display(), "records are repaired or a copy, and may be out of date");
    }
    Ok((database, Restored { records, is_incomplete, ..Restored::default() }))
}

fn witness_of(records: &Path) -> PathBuf {
    records.with_extension("witness")
}

/// 0 if the file does not exist, or its file system does not know the time.
fn creation(path: &Path) -> u128 {
    let created = fs::metadata(path).and_then(|it| it.created()).unwrap_or(UNIX_EPOCH);
    created.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos()
}

fn read_origin(database: &Database) -> Result<Option<Origin>, redb::Error> {
    match database.begin_read()?.open_table(ORIGIN_TABLE) {
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        opened => Ok(opened?.get(())?.map(|it| it.value())),
    }
}

fn open(path: &Path) -> Result<Database, DiskError> {
    let mut builder = Database::builder();
    let database = builder.set_cache_size(CACHE_BYTES).create(path);
    let database = database.map_err(|error| failed(path)(error.into()))?;
    fs::set_permissions(path, fs::Permissions::from_mode(FILE_MODE))
        .map_err(DiskError::at("restrict access to", path))?;
    Ok(database)
}

fn read_all(database: &Database) -> Result<Vec<(Bytes, Bytes)>, redb::Error> {
    let transaction = database.begin_read()?;
    let table = match transaction.open_table(TABLE) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
        opened => opened?,
    };
    let mut entries = Vec::new();
    for entry in table.iter()? {
        let (key, value) = entry?;
        let copy = Bytes::copy_from_slice;
        entries.push((copy(key.value()), copy(value.value())));
    }
    Ok(entries)
}

fn failed(path: &Path) -> impl Fn(redb::Error) -> DiskError {
    move |error| match error {
        redb::Error::Io(source) => DiskError::at("write", path)(source),
        source => DiskError::Records { path: path.to_owned(), source: Box::new(source) },
    }
}

/// Whether the content of the file is wrong, rather than the disk or another process.
fn is_damage(error: &DiskError) -> bool {
    match error {
        DiskError::Records { source, .. } => {
            !matches!(**source, redb::Error::DatabaseAlreadyOpen | redb::Error::PreviousIo)
        }
        DiskError::File { source, .. } => {
            matches!(source.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    struct Opened {
        records: Records,
        written: Receiver<Written>,
        restored: Restored,
        _folder: StateDir,
    }

    fn open(path: &Path) -> Opened {
        let folder = StateDir::lock(path).unwrap();
        let (sender, written) = channel();
        let report = move |written| sender.send(written).unwrap();
        let reserve = Reserve::new(&folder);
        let (records, restored) = Records::open(&folder, reserve, report).unwrap();
        Opened { records, written, restored, _folder: folder }
    }

    impl Opened {
        fn write(&self, number: u64, key: &str, value: Option<&str>) {
            let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
            let writes = vec![(bytes(key), value.map(bytes))];
            self.records.write(Batch { number, writes });
        }

        fn wait_synced(&self, number: u64) {
            loop {
                match self.written.recv_timeout(Duration::from_secs(10)).unwrap() {
                    Written::Synced(synced) if synced >= number => return,
                    Written::Synced(_) => {}
                    failed @ Written::Failed(_) => panic!("{failed:?}"),
                }
            }
        }
    }

    #[test]
    fn what_was_synced_is_there_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let opened = open(folder.path());
        opened.write(1, "a", Some("1"));
        opened.write(2, "b", Some("2"));
        opened.write(3, "a", None);
        for number in 4..=1000 {
            opened.write(number, &format!("c{number}"), Some("value"));
        }
        opened.wait_synced(1000);
        assert!(opened.written.try_recv().is_err(), "reported twice");
        drop(opened);
        let entries = open(folder.path()).restored.records;
        assert_eq!(entries.len(), 998);
        assert_eq!(entries[0].0, "b");
    }

    const VALUE: &str = "a value of some length";

    /// A folder with some records, and the bytes of their file.
    fn some_records() -> (tempfile::TempDir, Vec<u8>) {
        let folder = tempfile::tempdir().unwrap();
        let opened = open(folder.path());
        for number in 1..=20 {
            opened.write(number, &format!("key {number}"), Some(VALUE));
        }
        opened.wait_synced(20);
        drop(opened);
        let bytes = fs::read(folder.path().join("records.redb")).unwrap();
        (folder, bytes)
    }

    fn opens_and_invents_nothing(folder: &Path, bytes: &[u8]) {
        fs::write(folder.join("records.redb"), bytes).unwrap();
        let opened = open(folder);
        for (key, value) in &opened.restored.records {
            assert!(key.starts_with(b"key ") && *value == VALUE.as_bytes());
        }
        opened.write(21, "key after", Some(VALUE));
        opened.wait_synced(21);
    }

    #[test]
    fn a_copy_counts_as_incomplete_until_it_is_written() {
        let (folder, old) = some_records();
        let (path, copy) = (folder.path().join("records.redb"), folder.path().join("copy"));
        let run = || {
            let opened = open(folder.path());
            opened.write(1, "key", None);
            opened.wait_synced(1);
            opened.restored.is_incomplete
        };
        let can_notice = creation(&path) > 0;
        assert_eq!([run(), run()], [false; 2]);
        fs::write(&path, old).unwrap();
        assert_eq!(open(folder.path()).restored.is_incomplete, can_notice);
        assert_eq!([run(), run()], [can_notice, false]);
        fs::copy(&path, &copy).unwrap();
        fs::rename(&copy, &path).unwrap();
        assert_eq!([run(), run()], [can_notice, false]);
    }

    #[test]
    fn a_file_that_was_cut_short_does_not_stop_the_daemon() {
        let (folder, bytes) = some_records();
        for part in 0..24 {
            opens_and_invents_nothing(folder.path(), &bytes[..bytes.len() * part / 24]);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn a_flipped_bit_is_never_believed(place in 0.0..1.0f64, bit in 0..8u8) {
            let (folder, mut bytes) = some_records();
            let at = (place * bytes.len() as f64) as usize;
            bytes[at] ^= 1 << bit;
            opens_and_invents_nothing(folder.path(), &bytes);
        }
    }
}
