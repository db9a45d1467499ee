//! Snapshots of the desired state on the disk of a core node, for `conduct restore --undo`.
//!
//! Each is a JSON file in `state-snapshots/`. The node deletes the archives of unloaded bundles, so
//! `kept-archives/` has a hard link to each archive that a snapshot names. A link costs nothing while its
//! bundle is loaded.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::{SavedBundle, SavedObject, SavedState, StateSnapshot, Timestamp};
use conduct_base::clock;
use conduct_base::error::SourceError;
use conduct_base::node::NodeHandle;
use conduct_base::secrets_key::SecretsKey;
use conduct_base::state_dir::{create_folder, free_bytes, replace_file, sync_folder};
use conduct_io::tasks::spawn_blocking;
use conduct_model::{Digest, SortedSet, Span, Wall};
use conduct_node::{Object as _, Objects, Secret};
use conduct_storage::archives::{KEPT_FOLDER, archive_path, list, remove};

use crate::backups::saved_state::saved_state;

const INTERVAL: Span = Span::secs(60 * 60);
/// So often the node checks whether a snapshot is due, and whether the disk needs room.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const HOURLY_MAX: usize = 24;
/// Of those that operators and restores ask for.
const REQUESTED_MAX: usize = 16;
/// Of archives that only snapshots keep.
const KEPT_BYTES_MAX: u64 = 4 << 30;
/// Archives are kept for snapshots only while the disk has so much room left.
const FREE_BYTES_MIN: u64 = 1 << 30;

#[derive(Clone)]
pub(crate) struct StateSnapshots(Arc<Mutex<Files>>);

struct Files {
    snapshots: PathBuf,
    archives: PathBuf,
    kept: PathBuf,
}

impl StateSnapshots {
    pub(crate) fn of(state_dir: &Path) -> StateSnapshots {
        StateSnapshots(Arc::new(Mutex::new(Files::of(state_dir))))
    }

    /// Takes the hourly snapshots, as long as the daemon runs.
    pub(crate) async fn run(self, node: NodeHandle) {
        let mut views = node.views();
        // The records on the disk may be old.
        while views.wait_for(|view| view.quarantine.is_none()).await.is_ok() {
            let view = Arc::clone(&views.borrow());
            let maintain = move |files: &Files| {
                if !view.bundles.is_empty() && is_due(&files.list()?, clock::wall()) {
                    files.write(&saved_state(&view), true)?;
                }
                files.remove_surplus()
            };
            if let Err(error) = self.on_disk(maintain).await {
                let error = format!("{:#}", anyhow::Error::from(error));
                tracing::warn!(error, "state snapshot not taken");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    pub(crate) async fn take(&self, state: SavedState) -> Result<StateSnapshot, SourceError> {
        let take = move |files: &Files| {
            let taken = files.write(&state, false)?;
            files.remove_surplus().map(|()| taken)
        };
        self.on_disk(take).await
    }

    /// Oldest first.
    pub(crate) async fn list(&self) -> Result<Vec<StateSnapshot>, SourceError> {
        self.on_disk(Files::list).await
    }

    pub(crate) async fn read(&self, time: Timestamp) -> Result<SavedState, SourceError> {
        let read = self.on_disk(move |files| {
            files.list()?.iter().find(|it| it.taken_at == time).map(|it| files.read(it)).transpose()
        });
        read.await?.ok_or(SourceError::Absent)
    }

    /// Gives the secrets in all snapshots the present key.
    pub(crate) async fn reencrypt(&self, key: SecretsKey) -> Result<(), SourceError> {
        let reencrypt = move |object: &SavedObject| {
            let secret: Secret = Objects::decode(&BASE64_STANDARD.decode(&object.value).ok()?)?;
            let encrypted = key.reencrypt(&object.name.parse().ok()?, &secret.encrypted)?;
            Some(BASE64_STANDARD.encode(Objects::encode(&Secret { encrypted, ..secret })))
        };
        self.on_disk(move |files| {
            for snapshot in files.list()? {
                let mut state = files.read(&snapshot)?;
                for object in state.objects.iter_mut().filter(|it| it.kind == Secret::KIND) {
                    if let Some(value) = reencrypt(object) {
                        object.value = value;
                    }
                }
                replace_file(&files.path(&snapshot), &serde_json::to_string(&state)?)?;
            }
            Ok(())
        })
        .await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Files) -> anyhow::Result<T> + Send + 'static,
    ) -> Result<T, SourceError> {
        let files = Arc::clone(&self.0);
        let done =
            spawn_blocking(move || work(&files.lock().unwrap_or_else(PoisonError::into_inner)));
        let done = done.await.unwrap_or_else(|error| Err(error.into()));
        done.map_err(|error| SourceError::Failed(error.into()))
    }
}

/// A snapshot from the future, after the clock was set back, does not stop new ones.
fn is_due(snapshots: &[StateSnapshot], now: Wall) -> bool {
    let hourly = snapshots.iter().filter(|it| it.is_hourly);
    let mut ages = hourly.filter_map(|it| now.as_millis().checked_sub(it.taken_at.0.as_millis()));
    ages.all(|age| age >= INTERVAL.as_millis())
}

/// Which of the archives that only snapshots keep have to go. They come with their sizes, those of the
/// newest snapshot first.
fn beyond_limit(unloaded: Vec<(Digest, u64)>, free_bytes: u64) -> Vec<Digest> {
    let used: u64 = unloaded.iter().map(|(_, bytes)| bytes).sum();
    let mut room = (used + free_bytes).saturating_sub(FREE_BYTES_MIN).min(KEPT_BYTES_MAX);
    let mut fits = |bytes| room.checked_sub(bytes).map(|left| room = left).is_some();
    unloaded.into_iter().filter(|(_, bytes)| !fits(*bytes)).map(|(digest, _)| digest).collect()
}

impl Files {
    fn of(state_dir: &Path) -> Files {
        Files {
            snapshots: state_dir.join("state-snapshots"),
            archives: state_dir.join("archives"),
            kept: state_dir.join(KEPT_FOLDER),
        }
    }

    fn path(&self, snapshot: &StateSnapshot) -> PathBuf {
        let kind = if snapshot.is_hourly { "hourly" } else { "requested" };
        self.snapshots.join(format!("{}-{kind}.json", snapshot.taken_at.0.as_millis()))
    }

    /// Oldest first.
    fn list(&self) -> anyhow::Result<Vec<StateSnapshot>> {
        if !self.snapshots.try_exists()? {
            return Ok(Vec::new());
        }
        let parse = |path: &PathBuf| {
            let (millis, kind) = path.file_name()?.to_str()?.split_once('-')?;
            let taken_at = Timestamp(Wall::from_millis(millis.parse().ok()?));
            let snapshot = StateSnapshot { taken_at, is_hourly: kind == "hourly.json" };
            (self.path(&snapshot) == *path).then_some(snapshot)
        };
        let mut all: Vec<_> = list(&self.snapshots)?.iter().filter_map(parse).collect();
        all.sort_by_key(|it| it.taken_at);
        Ok(all)
    }

    fn read(&self, snapshot: &StateSnapshot) -> anyhow::Result<SavedState> {
        let path = self.path(snapshot);
        let state = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        state.map_err(|error| anyhow::anyhow!("could not read {}: {error}", path.display()))
    }

    fn write(&self, state: &SavedState, is_hourly: bool) -> anyhow::Result<StateSnapshot> {
        create_folder(&self.kept)?;
        create_folder(&self.snapshots)?;
        for digest in state.bundles.iter().flat_map(SavedBundle::archives) {
            self.keep(digest)?;
        }
        sync_folder(&self.kept)?;
        let snapshot = StateSnapshot { taken_at: state.taken_at, is_hourly };
        replace_file(&self.path(&snapshot), &serde_json::to_string(state)?)?;
        Ok(snapshot)
    }

    fn keep(&self, digest: Digest) -> io::Result<()> {
        let (archive, link) =
            (archive_path(&self.archives, digest), archive_path(&self.kept, digest));
        let inode = match fs::metadata(&archive) {
            // Other core nodes have it, and keep it for their own snapshots.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            found => found?.ino(),
        };
        match fs::metadata(&link) {
            Ok(found) if found.ino() == inode => return Ok(()),
            // The archive was loaded again, or was damaged and has been replaced.
            Ok(_) => fs::remove_file(&link)?,
            Err(_) => {}
        }
        fs::hard_link(archive, link)
    }

    fn remove_surplus(&self) -> anyhow::Result<()> {
        let (mut hourly, mut requested) = (0, 0);
        let (mut named, mut unloaded) = (SortedSet::new(), Vec::new());
        let snapshots = self.list()?;
        for snapshot in snapshots.iter().rev() {
            let (count, max) = match snapshot.is_hourly {
                true => (&mut hourly, HOURLY_MAX),
                false => (&mut requested, REQUESTED_MAX),
            };
            *count += 1;
            if *count > max {
                remove(&self.path(snapshot))?;
                continue;
            }
            // One damaged file must not stop the removal of archives.
            let state = self.read(snapshot).inspect_err(|error| tracing::warn!("{error}"));
            for digest in state.iter().flat_map(|it| &it.bundles).flat_map(SavedBundle::archives) {
                let link = archive_path(&self.kept, digest);
                if named.insert(link.clone())
                    && let Some(file) = fs::metadata(link).ok().filter(|it| it.nlink() == 1)
                {
                    unloaded.push((digest, file.len()));
                }
            }
        }
        if snapshots.is_empty() {
            return Ok(());
        }
        for path in list(&self.kept)?.iter().filter(|path| !named.contains(*path)) {
            remove(path)?;
        }
        for digest in beyond_limit(unloaded, free_bytes(&self.kept)?) {
            tracing::info!(archive = %digest.short(), "archive of a state snapshot removed for room");
            remove(&archive_path(&self.kept, digest))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::BundleId;

    use super::*;

    fn hour(number: u64) -> Wall {
        Wall::from_millis(number * INTERVAL.as_millis())
    }

    #[test]
    fn a_day_of_hourly_snapshots_is_kept_with_the_archives_that_they_name() {
        let folder = tempfile::tempdir().unwrap();
        let files = Files::of(folder.path());
        create_folder(&files.archives).unwrap();
        let digest = |number: u64| Digest::of(&number.to_be_bytes());
        for number in 1..=30 {
            let archive = archive_path(&files.archives, digest(number));
            fs::write(&archive, "zip").unwrap();
            let bundle = serde_json::json!({"id": BundleId::plain(digest(number)), "name": "shop"});
            let bundles = vec![serde_json::from_value(bundle).unwrap()];
            let taken_at = Timestamp(hour(number));
            assert!(is_due(&files.list().unwrap(), hour(number)));
            files.write(&SavedState { taken_at, bundles, ..SavedState::default() }, true).unwrap();
            let just_before = Wall::from_millis(hour(number + 1).as_millis() - 1);
            assert!(!is_due(&files.list().unwrap(), just_before));
            files.remove_surplus().unwrap();
        }
        let times: Vec<Wall> = files.list().unwrap().iter().map(|it| it.taken_at.0).collect();
        assert_eq!(times, (7..=30).map(hour).collect::<Vec<_>>());
        let kept: SortedSet<PathBuf> = list(&files.kept).unwrap().into_iter().collect();
        assert_eq!(kept, (7..=30).map(|it| archive_path(&files.kept, digest(it))).collect());
        assert!(is_due(&files.list().unwrap(), hour(2)), "the clock was set back");
    }

    #[test]
    fn archives_of_older_snapshots_go_first_when_room_is_short() {
        let [new, old] = [b"new", b"old"].map(|it| Digest::of(it));
        let gone = |bytes, free| beyond_limit(vec![(new, bytes), (old, bytes)], free);
        assert_eq!(gone(100, FREE_BYTES_MIN), []);
        assert_eq!(gone(100, FREE_BYTES_MIN - 1), [old]);
        assert_eq!(gone(100, 0), [new, old]);
        assert_eq!(gone(KEPT_BYTES_MAX, 1 << 50), [old]);
    }
}
