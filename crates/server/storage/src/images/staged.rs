//! [`Staged`]: layers that wait on one node for the load of their bundle.
//!
//! ```text
//! staged/
//!   <digest>                   a complete blob
//!   <digest>.<owner>           this caller has brought its bytes
//!   <upload>.<owner>.part      a blob that is arriving; it survives a restart
//! ```

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use conduct_api::LAYERS_MISSING;
use conduct_base::error::ApiError;
use conduct_base::state_dir::{DiskError, free_bytes, sync_folder};
use conduct_io::tasks::spawn_blocking;
use conduct_model::{Blob, Digest, SortedMap, SortedSet};
use conduct_node::View;
use conduct_volumes::disk::reserve_bytes;
use tokio::sync::OwnedMutexGuard;

use crate::archives::{Incoming, STAGED_FOLDER, archive_path, file_name, list, remove};
use crate::images::rights::{PushedImage, Rights, UNUSED_SPAN_MAX};
use crate::transfers::{Transfers, upload_error};

/// Blobs that arrive at a time. Each has an open file.
const PARTS_MAX: usize = 64;
/// Of these, for one token with a scope.
const OWN_PARTS_MAX: usize = 16;

/// An open file between two requests of an upload, which spares reading it again.
type Slot = Arc<tokio::sync::Mutex<Option<Incoming>>>;

pub struct Staged {
    folder: PathBuf,
    transfers: Transfers,
    parts: Mutex<SortedMap<PathBuf, Slot>>,
}

impl Staged {
    pub fn new(state_dir: &Path, transfers: Transfers) -> Staged {
        Staged { folder: state_dir.join(STAGED_FOLDER), transfers, parts: Mutex::default() }
    }

    fn parts(&self) -> MutexGuard<'_, SortedMap<PathBuf, Slot>> {
        self.parts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn proof(&self, rights: &Rights, digest: Digest) -> Option<PathBuf> {
        Some(self.folder.join(format!("{digest}.{}", rights.owner.as_ref()?)))
    }

    /// The file and the size of a blob, if it is on this node and the caller may use it.
    pub fn find(&self, rights: &Rights, digest: Digest) -> Option<(PathBuf, u64)> {
        let may_use = rights.visible.contains_key(&digest)
            || self.proof(rights, digest).is_none_or(|it| it.exists());
        self.transfers.archives().find(digest).filter(|_| may_use)
    }

    pub(super) fn has(&self, rights: &Rights, layer: Blob) -> bool {
        self.find(rights, layer.digest).is_some_and(|(_, bytes)| bytes == layer.bytes)
    }

    /// Hands the layers of a bundle to the node. It blocks.
    pub fn adopt(&self, rights: &Rights, layers: &[Blob]) -> Result<(), ApiError> {
        for layer in layers {
            if !self.has(rights, *layer) || !self.transfers.adopt(*layer)? {
                let text = format!(
                    "the bundle needs the layer {}, which this node lacks\nload the image by its name",
                    layer.digest.short()
                );
                return Err(ApiError::new(StatusCode::CONFLICT, LAYERS_MISSING, text));
            }
        }
        Ok(())
    }

    /// Keeps blobs here for a day, whatever else becomes of them. It blocks.
    pub fn keep(&self, blobs: impl Iterator<Item = Digest>) -> Result<(), DiskError> {
        for digest in blobs {
            let path = archive_path(&self.folder, digest);
            let failed = DiskError::at("write", &path);
            let (found, _) = self.transfers.archives().find(digest).unwrap_or_default();
            if !path.exists() {
                fs::hard_link(found, &path).map_err(&failed)?;
            }
            File::open(&path)
                .and_then(|it| it.set_modified(std::time::SystemTime::now()))
                .map_err(failed)?;
        }
        sync_folder(&self.folder)
    }

    /// The cluster has stored a bundle with these layers, and decides from now on how long they stay.
    pub fn release(&self, view: &View, layers: &[Blob]) -> Result<(), DiskError> {
        let pushed = pushed_here(view);
        let mut others = layers.iter().filter(|it| !pushed.contains(&it.digest));
        others.try_for_each(|it| remove(&archive_path(&self.folder, it.digest)))
    }

    /// Removes what nobody has come back for. It blocks.
    pub(super) fn sweep(&self, view: &View) -> Result<(), DiskError> {
        let age_max = Duration::from_millis(UNUSED_SPAN_MAX.as_millis());
        let is_old = |path: &PathBuf| {
            let changed = fs::metadata(path).and_then(|it| it.modified());
            changed.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > age_max))
        };
        self.parts().retain(|_, slot| Arc::strong_count(slot) > 1);
        let (old, pushed) = (list(&self.folder)?.into_iter().filter(is_old), pushed_here(view));
        let is_pushed =
            |path: &PathBuf| file_name(path).parse().is_ok_and(|it| pushed.contains(&it));
        old.filter(|it| !is_pushed(it)).try_for_each(|it| remove(&it))
    }

    /// Waits until nobody else writes this upload of the caller. `name` has only letters and digits.
    pub async fn open(self: &Arc<Self>, rights: &Rights, name: &str) -> Result<Part, ApiError> {
        let owner = rights.owner.as_deref().unwrap_or("all");
        let path = self.folder.join(format!("{name}.{owner}.part"));
        let slot = {
            let mut parts = self.parts();
            let ending = rights.owner.as_ref().map(|it| format!(".{it}.part"));
            let is_own =
                |it: &&PathBuf| ending.as_ref().is_some_and(|own| file_name(it).ends_with(own));
            let is_full = |parts: &SortedMap<PathBuf, Slot>| {
                parts.len() >= PARTS_MAX || parts.keys().filter(is_own).count() >= OWN_PARTS_MAX
            };
            if is_full(&parts) {
                parts.retain(|_, slot| Arc::strong_count(slot) > 1);
            }
            if is_full(&parts) {
                return Err(ApiError::too_many(
                    "uploads-busy",
                    "too many layers are arriving at a time",
                ));
            }
            Arc::clone(parts.entry(path.clone()).or_default())
        };
        Ok(Part { staged: Arc::clone(self), path, incoming: slot.lock_owned().await })
    }
}

fn pushed_here(view: &View) -> SortedSet<Digest> {
    let here = view.objects.iter::<PushedImage>().filter(|(_, it)| it.node == view.node);
    here.flat_map(|(_, it)| it.digests().collect::<Vec<_>>()).collect()
}

/// A blob that is arriving. Each step takes it to a blocking task and returns it, so that it stays locked
/// until the disk is done, also if the request ends before.
pub struct Part {
    staged: Arc<Staged>,
    path: PathBuf,
    incoming: OwnedMutexGuard<Option<Incoming>>,
}

impl Part {
    pub(super) fn length_bytes(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |it| it.len())
    }

    fn take(&mut self) -> Result<Incoming, DiskError> {
        let begin = || {
            // Many small blobs never reach the check that a large one makes on its way.
            let (folder, failed) = (&self.staged.folder, DiskError::at("write", &self.path));
            if free_bytes(folder)? < reserve_bytes(folder).map_err(&failed)? {
                return Err(failed(std::io::ErrorKind::StorageFull.into()));
            }
            self.staged.transfers.archives().begin(self.path.clone(), u64::MAX, true)
        };
        self.incoming.take().map_or_else(begin, Ok)
    }

    async fn on_disk(
        mut self,
        work: impl FnOnce(Incoming, &Staged) -> Result<Option<Incoming>, DiskError> + Send + 'static,
    ) -> Result<Part, ApiError> {
        let done = spawn_blocking(move || {
            *self.incoming = work(self.take()?, &self.staged)?;
            Ok(self)
        });
        Ok(done.await.map_err(ApiError::internal)?.map_err(upload_error)?)
    }

    pub async fn write(self, bytes: Bytes) -> Result<Part, ApiError> {
        self.on_disk(move |mut incoming, _| incoming.write(&bytes).map(|()| Some(incoming))).await
    }

    /// Begins again with no byte.
    pub(super) async fn discard(self) -> Result<Part, ApiError> {
        let discard = |incoming: Incoming, _: &Staged| {
            incoming.discard();
            Ok(None)
        };
        self.on_disk(discard).await
    }

    /// Keeps the blob if it has this digest, and removes it otherwise.
    pub async fn finish(self, rights: &Rights, digest: Digest) -> Result<(), ApiError> {
        let proof = self.staged.proof(rights, digest);
        let finish = move |incoming: Incoming, staged: &Staged| {
            incoming.finish_in(&staged.folder, digest)?;
            if let Some(proof) = proof {
                fs::write(&proof, "").map_err(DiskError::at("write", &proof))?;
                sync_folder(&staged.folder)?;
            }
            Ok(None)
        };
        self.on_disk(finish).await.map(drop)
    }
}
