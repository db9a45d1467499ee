//! [`EventStore`]: the history of events on the disk of this node.
//!
//! It has the events of this node, and those that other nodes have sent
//! (`event_copies.rs`). Each file is named after its first position, and has lines of the form
//! `POSITION POSITION_ON_ITS_NODE NODE JSON`. The newest events are also in memory, so they can be read
//! while the disk is full.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conduct_base::clock::wall;
use conduct_io::tasks::{lock, spawn_blocking};
use conduct_model::{BundleId, NodeKey, SortedMap, Span, Wall};
use conduct_node::Event;
use memchr::memmem;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

const FILE_EVENTS: usize = 2_000;
/// 100,000 events, and the file that is being filled.
const FILES_MAX: usize = 51;
const AGE_MAX: Span = Span::secs(30 * 24 * 60 * 60);
const RECENT_MAX: usize = 2_048;

/// Positions follow the clock, so they also rise after the loss of a disk.
const POSITIONS_PER_MILLI: u64 = 1_000;

const WRITE_PAUSE: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct StoredEvent {
    /// In this store.
    pub(crate) position: u64,
    pub(crate) event: Arc<Event>,
}

/// Asks one node for its newest events.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EventRequest {
    pub(crate) bundle: Option<BundleId>,
    pub(crate) count: usize,
    pub(crate) since: Option<Wall>,
}

#[derive(Debug)]
pub struct EventStore {
    folder: PathBuf,
    memory: Mutex<Memory>,
    writer: Mutex<Writer>,
    /// The last position.
    newest: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Memory {
    /// With the position of each on its own node.
    recent: VecDeque<(StoredEvent, u64)>,
    /// Events up to this position are only on the disk.
    before_recent: u64,
    /// How far the events of each node have arrived, by its own positions.
    origins: SortedMap<NodeKey, u64>,
}

#[derive(Debug, Default)]
struct Writer {
    written: u64,
    /// The newest file, and the number of its lines.
    file: Option<(u64, usize)>,
    /// Its last line is incomplete.
    is_torn: bool,
}

struct Line<'a> {
    position: u64,
    origin: u64,
    node: &'a str,
    json: &'a str,
}

impl Line<'_> {
    fn parse(line: &str) -> Option<Line<'_>> {
        let mut parts = line.splitn(4, ' ');
        let (position, origin) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        Some(Line {
            position,
            origin,
            node: parts.next()?,
            json: parts.next().filter(|it| it.ends_with('}'))?,
        })
    }

    /// `None` if it is damaged, or of a kind that this version does not know.
    fn event(&self) -> Option<StoredEvent> {
        Some(StoredEvent { position: self.position, event: serde_json::from_str(self.json).ok()? })
    }
}

impl EventStore {
    pub fn open(folder: &Path) -> io::Result<Arc<EventStore>> {
        let (mut memory, mut writer) = (Memory::default(), Writer::default());
        for first in files(folder)? {
            let text = read(folder, first)?;
            let mut origins = SortedMap::new();
            for line in text.lines().filter_map(Line::parse) {
                origins.insert(line.node, line.origin);
                writer.written = writer.written.max(line.position);
            }
            memory.origins.extend(
                origins
                    .into_iter()
                    .filter_map(|(node, at)| Some((node.parse::<NodeKey>().ok()?, at))),
            );
            (writer.file, writer.is_torn) =
                (Some((first, text.lines().count())), !text.ends_with('\n'));
        }
        memory.before_recent = writer.written;
        let newest = watch::Sender::new(writer.written);
        Ok(Arc::new(EventStore {
            folder: folder.to_owned(),
            memory: memory.into(),
            writer: writer.into(),
            newest,
        }))
    }

    /// The position before all events that arrive from this time on.
    pub(crate) fn position_at(time: Wall) -> u64 {
        time.as_millis().saturating_mul(POSITIONS_PER_MILLI).saturating_sub(1)
    }

    pub(crate) fn time_of(position: u64) -> Wall {
        Wall::from_millis(position / POSITIONS_PER_MILLI)
    }

    /// The last position, and its changes.
    pub(crate) fn positions(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// Adds an event of this node.
    pub fn add(&self, event: Arc<Event>) {
        self.push(&mut lock(&self.memory), event, None);
    }

    /// Adds the events of another node, unless some before them are missing. Returns the position on that
    /// node after which it should continue.
    pub(crate) fn add_copies(&self, from: NodeKey, after: u64, events: Vec<StoredEvent>) -> u64 {
        let mut memory = lock(&self.memory);
        let mut known = memory.origins.get(&from).copied().unwrap_or(0);
        if after <= known {
            for StoredEvent { position, event } in events {
                if position > known && event.node == from {
                    self.push(&mut memory, event, Some(position));
                    known = position;
                }
            }
        }
        known
    }

    fn push(&self, memory: &mut Memory, event: Arc<Event>, origin: Option<u64>) {
        let position = EventStore::position_at(wall()).max(*self.newest.borrow()).saturating_add(1);
        let origin = origin.unwrap_or(position);
        memory.origins.insert(event.node, origin);
        memory.recent.push_back((StoredEvent { position, event }, origin));
        if memory.recent.len() > RECENT_MAX
            && let Some((oldest, _)) = memory.recent.pop_front()
        {
            memory.before_recent = oldest.position;
        }
        self.newest.send_replace(position);
    }

    /// Writes new events to the disk, until the daemon stops.
    pub(crate) async fn keep_writing(self: Arc<Self>) {
        let mut positions = self.positions();
        positions.mark_changed();
        while positions.changed().await.is_ok() {
            let store = Arc::clone(&self);
            if let Err(error) = blocking(move || store.write()).await {
                tracing::warn!(%error, "could not write events to the disk");
                tokio::time::sleep(RETRY_PAUSE).await;
                positions.mark_changed();
            }
            tokio::time::sleep(WRITE_PAUSE).await;
        }
    }

    pub fn write(&self) -> io::Result<()> {
        let mut writer = lock(&self.writer);
        let new: Vec<_> = lock(&self.memory)
            .recent
            .iter()
            .filter(|(it, _)| it.position > writer.written)
            .cloned()
            .collect();
        let mut rest = &new[..];
        while let Some((next, _)) = rest.first() {
            let open = writer.file.filter(|(_, lines)| *lines < FILE_EVENTS);
            let (first, lines) = open.unwrap_or((next.position, 0));
            let part;
            (part, rest) = rest.split_at(rest.len().min(FILE_EVENTS - lines));
            let mut text = Vec::from_iter(writer.is_torn.then_some(b'\n'));
            for (StoredEvent { position, event }, origin) in part {
                writeln!(
                    text,
                    "{position} {origin} {} {}",
                    event.node,
                    serde_json::to_string(event)?
                )?;
            }
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
            let mut file =
                File::options().create(true).append(true).open(path(&self.folder, first))?;
            (writer.file, writer.is_torn) = (Some((first, lines)), true);
            file.write_all(&text)?;
            let written = part.last().map_or(first, |(it, _)| it.position);
            *writer = Writer { written, file: Some((first, lines + part.len())), is_torn: false };
        }
        let files = files(&self.folder)?;
        let too_old = EventStore::position_at(oldest_time());
        for (index, pair) in files.windows(2).enumerate() {
            if files.len() - index > FILES_MAX || pair[1] <= too_old {
                fs::remove_file(path(&self.folder, pair[0]))?;
            }
        }
        Ok(())
    }

    /// The next events after a position, at most `count`.
    pub(crate) async fn after(
        self: &Arc<Self>,
        position: u64,
        count: usize,
    ) -> io::Result<Vec<StoredEvent>> {
        let in_memory = |memory: &Memory| {
            let start = memory.recent.partition_point(|(it, _)| it.position <= position);
            memory.recent.range(start..).take(count).map(|(it, _)| it.clone()).collect()
        };
        if let Some(memory) = Some(lock(&self.memory)).filter(|it| position >= it.before_recent) {
            return Ok(in_memory(&memory));
        }
        let store = Arc::clone(self);
        let found = blocking(move || {
            let files = files(&store.folder)?;
            for first in &files[files.partition_point(|it| *it <= position).saturating_sub(1)..] {
                let text = read(&store.folder, *first)?;
                let lines =
                    text.lines().filter_map(Line::parse).filter(|it| it.position > position);
                let found: Vec<_> = lines.filter_map(|it| it.event()).take(count).collect();
                if !found.is_empty() {
                    return Ok(found);
                }
            }
            Ok(Vec::new())
        });
        let found = found.await?;
        Ok(if found.is_empty() { in_memory(&lock(&self.memory)) } else { found })
    }

    /// Whether the events after a position are still all here.
    pub(crate) async fn reaches_back_to(self: &Arc<Self>, position: u64) -> io::Result<bool> {
        let store = Arc::clone(self);
        let in_memory = lock(&self.memory).recent.front().map(|(it, _)| it.position);
        let first = blocking(move || Ok(files(&store.folder)?.first().copied())).await?;
        Ok(first.or(in_memory).is_some_and(|it| it <= position))
    }

    /// The newest events that `is_wanted` accepts, oldest first.
    pub(crate) async fn newest(
        self: &Arc<Self>,
        request: EventRequest,
        is_wanted: impl Fn(&Event) -> bool + Send + 'static,
    ) -> io::Result<Vec<Arc<Event>>> {
        let store = Arc::clone(self);
        blocking(move || store.find_newest(&request, is_wanted)).await
    }

    fn find_newest(
        &self,
        request: &EventRequest,
        is_wanted: impl Fn(&Event) -> bool,
    ) -> io::Result<Vec<Arc<Event>>> {
        let since = request.since.unwrap_or_default().max(oldest_time());
        let mut found: VecDeque<Arc<Event>> = VecDeque::new();
        // Copies can arrive long after they happened, but not before. Returns whether to go on.
        let mut offer = |position: u64, event: Option<Arc<Event>>| {
            let is_match = |it: &Arc<Event>| {
                it.at >= since
                    && request.bundle.is_none_or(|id| it.bundle == Some(id))
                    && is_wanted(it)
            };
            if let Some(event) = event.filter(is_match) {
                found.insert(found.partition_point(|it| it.at < event.at), event);
                found.drain(..found.len().saturating_sub(request.count));
            }
            let oldest = found.front().filter(|_| found.len() == request.count);
            EventStore::time_of(position) >= oldest.map_or(since, |it| it.at)
        };
        let (recent, before_recent) = {
            let memory = lock(&self.memory);
            (memory.recent.clone(), memory.before_recent)
        };
        if recent.into_iter().rev().all(|(it, _)| offer(it.position, Some(it.event))) {
            let bundle = request
                .bundle
                .map(|it| serde_json::to_string(&it))
                .transpose()?
                .unwrap_or_default();
            let bundle = memmem::Finder::new(&bundle);
            for first in files(&self.folder)?.into_iter().rev().filter(|it| *it <= before_recent) {
                let text = read(&self.folder, first)?;
                let lines = text.lines().rev().filter(|it| bundle.find(it.as_bytes()).is_some());
                let mut lines =
                    lines.filter_map(Line::parse).filter(|it| it.position <= before_recent);
                if !lines.all(|it| offer(it.position, it.event().map(|it| it.event)))
                    || !offer(first, None)
                {
                    break;
                }
            }
        }
        Ok(found.into())
    }
}

fn oldest_time() -> Wall {
    Wall::from_millis(wall().as_millis().saturating_sub(AGE_MAX.as_millis()))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}

fn path(folder: &Path, first: u64) -> PathBuf {
    folder.join(format!("{first}.log"))
}

/// The first position of each file, oldest first.
fn files(folder: &Path) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let first =
        |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_suffix(".log")?.parse().ok();
    let mut files: Vec<u64> = entries.iter().filter_map(first).collect();
    files.sort_unstable();
    Ok(files)
}

/// A file that has just been removed is empty.
fn read(folder: &Path, first: u64) -> io::Result<String> {
    match fs::read(path(folder, first)).map(String::from_utf8) {
        Ok(text) => {
            Ok(text.unwrap_or_else(|it| String::from_utf8_lossy(it.as_bytes()).into_owned()))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;
    use conduct_node::EventKind;

    use super::*;

    fn event(sequence: u64) -> Arc<Event> {
        Arc::new(Event {
            sequence,
            at: wall(),
            node: NodeKey::from_digest(Digest::of(b"node")),
            request: None,
            bundle: (sequence == 7).then(|| BundleId::plain(Digest::of(b"rare"))),
            instance: None,
            kind: EventKind::Released,
        })
    }

    async fn newest(store: &Arc<EventStore>, bundle: Option<BundleId>, count: usize) -> Vec<u64> {
        let events = store.newest(EventRequest { bundle, count, since: None }, |_| true).await;
        events.unwrap().iter().map(|it| it.sequence).collect()
    }

    #[tokio::test]
    async fn events_survive_a_restart_and_a_torn_line() {
        let folder = tempfile::tempdir().unwrap();
        let store = EventStore::open(folder.path()).unwrap();
        for sequence in 0..4_500 {
            store.add(event(sequence));
            if sequence % 700 == 299 {
                store.write().unwrap();
            }
        }
        let last = path(folder.path(), *files(folder.path()).unwrap().last().unwrap());
        File::options().append(true).open(last).unwrap().write_all(b"17 17 ab {\"seq").unwrap();
        for sequence in [4_500, 4_501] {
            let store = EventStore::open(folder.path()).unwrap();
            store.add(event(sequence));
            assert_eq!(newest(&store, None, 3).await, [sequence - 2, sequence - 1, sequence]);
            assert_eq!(newest(&store, event(7).bundle, 3).await, [7]);
            let (mut position, mut all) = (0, Vec::new());
            while let events @ [.., last] = &store.after(position, 900).await.unwrap()[..] {
                all.extend(events.iter().map(|it| it.event.sequence));
                position = last.position;
            }
            assert_eq!(all, (0..=sequence).collect::<Vec<_>>());
            store.write().unwrap();
        }
    }

    #[tokio::test]
    async fn copies_are_stored_once_and_without_a_gap() {
        let folder = tempfile::tempdir().unwrap();
        let from = event(0).node;
        let copies = |range: std::ops::Range<u64>| {
            range.map(|it| StoredEvent { position: it, event: event(it) }).collect()
        };
        let store = EventStore::open(folder.path()).unwrap();
        assert_eq!(store.add_copies(from, 0, copies(1..3)), 2);
        store.write().unwrap();
        assert_eq!(store.add_copies(from, 2, copies(3..5)), 4);
        let store = EventStore::open(folder.path()).unwrap();
        assert_eq!(store.add_copies(from, 4, copies(5..6)), 2);
        assert_eq!(
            store.add_copies(NodeKey::from_digest(Digest::of(b"other")), 0, copies(3..6)),
            0
        );
        assert_eq!(store.add_copies(from, 0, copies(1..6)), 5);
        assert_eq!(newest(&store, None, 9).await, [1, 2, 3, 4, 5]);
    }

    #[test]
    fn old_files_and_files_beyond_the_limit_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let recent = EventStore::position_at(wall());
        let create = |first| fs::write(path(folder.path(), first), "").unwrap();
        [1, 2, recent].into_iter().for_each(create);
        let store = EventStore::open(folder.path()).unwrap();
        store.write().unwrap();
        assert_eq!(files(folder.path()).unwrap(), [2, recent]);
        (recent..recent + 60).for_each(create);
        store.write().unwrap();
        assert_eq!(files(folder.path()).unwrap(), (recent + 9..recent + 60).collect::<Vec<_>>());
    }
}
