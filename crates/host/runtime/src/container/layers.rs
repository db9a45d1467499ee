//! [`UnpackedLayers`]: the folders from which the root file systems of containers are stacked.
//!
//! ```text
//! images/
//!   <digest>/      one layer, for the containers of all systems
//!   flat-<hash>/   a whole image with the ids of one system, where layers cannot be stacked
//!   <name>.json    its [`State`]; without it, a folder does not count
//!   .<random>/     being unpacked or removed
//! ```

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;

use conduct_image::Layer;
use conduct_image::unpack::{IdRange, Stack};
use conduct_model::{Blob, Digest, SortedMap, SortedSet};
use conduct_volumes::disk::remove_tree;
use nix::unistd::syncfs;
use serde::{Deserialize, Serialize};

use crate::config::RuntimeConfig;
use crate::container::plan::ContainerRoot;
use crate::error::{ImageFailure, RuntimeError};
use crate::folder::{RunFolder, boot_id, read_json, write_json};
use crate::unpacker::{LayerJob, Layers, UnpackError, Unpacker};

/// The names of more layers would not fit into the options of a mount.
const STACKED_MAX: usize = 200;
const THREADS_MAX: usize = 4;

pub(crate) struct UnpackedLayers {
    config: Arc<RuntimeConfig>,
    can_stack: OnceLock<bool>,
    /// Also locked while a state is changed.
    uses: Mutex<Uses>,
    has_unpacked: Condvar,
}

/// By the names of folders.
#[derive(Default)]
struct Uses {
    /// Needed by instances that no run folder shows yet.
    pinned: SortedMap<String, usize>,
    unpacking: SortedSet<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct State {
    bytes: u64,
    /// The folder stays while the node has these archives.
    archives: Vec<Digest>,
    /// The boot in which it was unpacked, until all of it is on the disk. No start waits for that.
    unsynced_boot: Option<String>,
}

/// Where the compressed layers of an image are.
pub(super) struct LayerStore {
    /// Its files are named by their digests.
    pub(super) directory: PathBuf,
    /// The bundle archive that they were extracted from. `None` if the node stores them separately.
    pub(super) bundle: Option<Digest>,
}

/// A directory that an image needs.
struct Wanted {
    name: String,
    job: LayerJob,
    archives: Vec<Digest>,
}

/// Keeps the folders that it has unpacked or found, until it is dropped.
pub(crate) struct Pins {
    all: Arc<UnpackedLayers>,
    names: Vec<String>,
}

impl Drop for Pins {
    fn drop(&mut self) {
        let mut uses = self.all.uses();
        for name in &self.names {
            uses.pinned.entry(name.clone()).and_modify(|count| *count -= 1);
        }
        uses.pinned.retain(|_, count| *count > 0);
    }
}

impl Pins {
    pub(crate) fn new(all: &Arc<UnpackedLayers>) -> Pins {
        Pins { all: Arc::clone(all), names: Vec::new() }
    }

    fn add(&mut self, name: &str) {
        *self.all.uses().pinned.entry(name.to_owned()).or_default() += 1;
        self.names.push(name.to_owned());
    }

    /// A new folder, which the next cleanup after this use removes.
    pub(crate) fn scratch(&mut self) -> Result<PathBuf, RuntimeError> {
        let images = self.all.config.images.clone();
        let mut create = || {
            // Files of layers belong to users of the node, who must not reach them.
            DirBuilder::new().recursive(true).mode(0o700).create(&images)?;
            let mut uses = self.all.uses();
            let path = tempfile::Builder::new().prefix(".").tempdir_in(&images)?.keep();
            uses.pinned.insert(name_of(&path), 1);
            self.names.push(name_of(&path));
            Ok(path)
        };
        create().map_err(RuntimeError::file("create a folder in", &images))
    }

    /// Unpacks the missing layers of an image. Also returns root's user ID in the unpacked directories.
    pub(super) fn unpack(
        &mut self,
        store: &LayerStore,
        layers: &[Blob],
        ids: IdRange,
    ) -> Result<(Stack, u32), ImageFailure> {
        // A bundle can put any digest on a file. That must neither reveal nor replace another project's layer.
        if store.bundle.is_some() {
            for blob in SortedSet::from_iter(layers) {
                Layer::stored(&store.directory, *blob).open()?.finish()?;
            }
        }

        let (all, scratch) = (Arc::clone(&self.all), self.scratch()?);
        let is_stacked = (1..=STACKED_MAX).contains(&layers.len()) && all.can_stack(&scratch);
        let ids = if is_stacked { IdRange { first: 0, ..ids } } else { ids };
        let want = |name: String, layers: Layers| {
            let digests = || layers.blobs().iter().map(|blob| blob.digest).collect();
            let archives = store.bundle.map_or_else(digests, |bundle| vec![bundle]);
            let target = scratch.join(&name);
            Wanted {
                name,
                archives,
                job: LayerJob { store: store.directory.clone(), layers, target, ids },
            }
        };
        let wanted: Vec<Wanted> = if is_stacked {
            layers
                .iter()
                .map(|blob| want(blob.digest.to_string(), Layers::Overlay(*blob)))
                .collect()
        } else {
            let digests = Vec::from_iter(layers.iter().map(|blob| blob.digest.to_string()));
            let key = Digest::of(format!("{ids:?} {digests:?}").as_bytes());
            vec![want(format!("flat-{key}"), Layers::Flattened(layers.to_vec()))]
        };
        wanted.iter().for_each(|it| self.add(&it.name));

        // Layers are claimed one by one, so a slow one does not block other images with the same base.
        let unpacked = in_parallel(&wanted, |directory| {
            if !all.claim(directory)? {
                return Ok(());
            }
            let unpacked = all.unpack(directory);
            all.uses().unpacking.remove(&directory.name);
            all.has_unpacked.notify_all();
            unpacked
        });
        // Fails after an error. The cleanup removes what is left then.
        let _ = fs::remove_dir(&scratch);
        unpacked?;
        all.sync_in_background(wanted.iter().map(|it| it.name.clone()).collect());
        Ok((Stack::new(wanted.iter().map(|it| all.config.images.join(&it.name))), ids.first))
    }
}

impl UnpackedLayers {
    pub(crate) fn new(config: Arc<RuntimeConfig>) -> UnpackedLayers {
        let (can_stack, uses, has_unpacked) = Default::default();
        UnpackedLayers { config, can_stack, uses, has_unpacked }
    }

    fn uses(&self) -> MutexGuard<'_, Uses> {
        self.uses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn can_stack(&self, scratch: &Path) -> bool {
        *self.can_stack.get_or_init(|| {
            let (mut test, folder) = (Command::new(&self.config.program), scratch.join("test"));
            let why = match test.arg("test-layers").arg(folder).stdin(Stdio::null()).output() {
                Ok(output) if output.status.success() => return true,
                Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
                Err(error) => error.to_string(),
            };
            tracing::warn!(why, "images cannot share unpacked layers; that needs Linux 5.19");
            false
        })
    }

    fn state_file(&self, name: &str) -> PathBuf {
        self.config.images.join(format!("{name}.json"))
    }

    /// `None` if the folder is missing, or may have lost files when the machine went down.
    fn state(&self, name: &str) -> Option<State> {
        let state: State = read_json(&self.state_file(name)).ok()??;
        let is_whole = state.unsynced_boot.as_ref().is_none_or(|boot| *boot == boot_id());
        (is_whole && self.config.images.join(name).is_dir()).then_some(state)
    }

    /// Returns whether the caller has to unpack the directory. Waits while another thread does.
    fn claim(&self, wanted: &Wanted) -> Result<bool, RuntimeError> {
        let is_busy = |uses: &mut Uses| uses.unpacking.contains(&wanted.name);
        let uses = self.has_unpacked.wait_while(self.uses(), is_busy);
        let mut uses = uses.unwrap_or_else(PoisonError::into_inner);
        let Some(state) = self.state(&wanted.name) else {
            uses.unpacking.insert(wanted.name.clone());
            return Ok(true);
        };
        if !self.is_stored(&state) {
            let archives = wanted.archives.clone();
            write_json(&self.state_file(&wanted.name), &State { archives, ..state })?;
        }
        Ok(false)
    }

    fn is_stored(&self, state: &State) -> bool {
        state.archives.iter().all(|it| self.config.archives.join(it.to_string()).exists())
    }

    fn unpack(&self, wanted: &Wanted) -> Result<(), ImageFailure> {
        let scratch = &wanted.job.target;
        let unpack = || Unpacker::new(&self.config).unpack_layers(wanted.job.clone());
        let mut unpacked = unpack();
        if matches!(unpacked, Err(UnpackError::DiskFull)) && self.remove(|_| false)? > 0 {
            remove_tree(scratch)?;
            unpacked = unpack();
        }
        if unpacked.is_err() {
            remove_tree(scratch)?;
            // The node fetches an archive again that it finds damaged or missing.
            wanted.archives.iter().for_each(|digest| _ = (self.config.archive)(*digest));
        }

        let state = State {
            bytes: unpacked?,
            archives: wanted.archives.clone(),
            unsynced_boot: Some(boot_id()),
        };
        let target = self.config.images.join(&wanted.name);
        remove_tree(&target)?;
        write_json(&self.state_file(&wanted.name), &state)?;
        Ok(move_folder(scratch, &target)?)
    }

    fn sync_in_background(self: &Arc<Self>, mut names: Vec<String>) {
        names.retain(|name| self.state(name).is_some_and(|it| it.unsynced_boot.is_some()));
        if names.is_empty() {
            return;
        }
        let mut pins = Pins::new(self);
        names.iter().for_each(|name| pins.add(name));
        let sync = move || -> Result<(), ImageFailure> {
            syncfs(File::open(&pins.all.config.images)?)?;
            let _changing = pins.all.uses();
            for (name, state) in names.iter().filter_map(|it| Some((it, pins.all.state(it)?))) {
                write_json(&pins.all.state_file(name), &State { unsynced_boot: None, ..state })?;
            }
            Ok(())
        };
        let warn =
            |why: ImageFailure| tracing::warn!(%why, "unpacked layers are not on the disk yet");
        if let Err(error) = thread::Builder::new().spawn(move || sync().map_err(warn)) {
            warn(error.into());
        }
    }

    /// Removes the folders that no instance needs and whose archives are gone.
    pub(crate) fn remove_unused(&self) -> Result<(), RuntimeError> {
        self.remove(|state| self.is_stored(state)).map(drop)
    }

    /// Returns how many folders it has removed.
    fn remove(&self, keeps: impl Fn(&State) -> bool) -> Result<usize, RuntimeError> {
        let images = &self.config.images;
        let mut uses = self.uses();
        let mut unused = self.names()?;
        unused.retain(|it| {
            !uses.pinned.contains_key(it) && !self.state(it).is_some_and(|it| keeps(&it))
        });
        if !unused.is_empty() {
            let running = folders_of_instances(&self.config.runs)?;
            unused.retain(|name| !running.contains(&images.join(name)));
        }
        // An instance that needs one of them now waits, and unpacks it again.
        unused.retain(|name| uses.unpacking.insert(name.clone()));
        drop(uses);
        let removed = unused.iter().try_for_each(|name| {
            match fs::remove_file(self.state_file(name)) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            // After a crash, no state may vouch for half a folder.
            File::open(images)?.sync_all()?;
            remove_tree(&images.join(name))
        });
        self.uses().unpacking.retain(|name| !unused.contains(name));
        self.has_unpacked.notify_all();
        removed.map(|()| unused.len()).map_err(RuntimeError::file("remove layers in", images))
    }

    fn names(&self) -> Result<Vec<String>, RuntimeError> {
        let list = || {
            let paths = fs::read_dir(&self.config.images)?.map(|entry| Ok(entry?.path()));
            paths.collect::<io::Result<Vec<_>>>()
        };
        let paths = match list() {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            paths => paths.map_err(RuntimeError::file("list", &self.config.images))?,
        };
        Ok(paths.iter().filter(|it| it.is_dir()).map(|it| name_of(it)).collect())
    }

    pub(crate) fn bytes(&self) -> Result<u64, RuntimeError> {
        Ok(self.names()?.iter().filter_map(|name| self.state(name)).map(|it| it.bytes).sum())
    }
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Without root, a folder can change its parent only while it is writable.
fn move_folder(from: &Path, to: &Path) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    let mode = from.metadata()?.permissions().mode();
    fs::set_permissions(from, fs::Permissions::from_mode(mode | 0o700))?;
    fs::rename(from, to)
}

/// What the instances use that have not ended.
fn folders_of_instances(runs: &Path) -> Result<SortedSet<PathBuf>, RuntimeError> {
    let mut used = SortedSet::new();
    for (_, folder) in RunFolder::all(runs)? {
        if folder.record().exists() && !folder.exit().exists() {
            for file in folder.container_roots() {
                let root: ContainerRoot = read_json(&file)?.unwrap_or_default();
                used.extend(root.layers.folders().iter().cloned());
            }
        }
    }
    Ok(used)
}

/// Returns the first error. Work that has begun is finished.
fn in_parallel<T: Sync>(
    items: &[T],
    work: impl Fn(&T) -> Result<(), ImageFailure> + Sync,
) -> Result<(), ImageFailure> {
    let waiting = Mutex::new(items.iter());
    let next = || waiting.lock().unwrap_or_else(PoisonError::into_inner).next();
    let run = || std::iter::from_fn(next).try_for_each(&work);
    let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    thread::scope(|scope| {
        let all: Vec<_> = (0..threads.min(items.len())).map(|_| scope.spawn(run)).collect();
        let results: Vec<_> = all.into_iter().map(thread::ScopedJoinHandle::join).collect();
        results
            .into_iter()
            .try_for_each(|it| it.unwrap_or_else(|_| Err("unpacking panicked".into())))
    })
}
