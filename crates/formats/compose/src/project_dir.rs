//! Restricts which local files a Compose file can access. An untrusted file must not be able to
//! copy `~/.ssh` into a container through `..` or a symlink.

use std::ffi::OsString;
use std::fmt::{Debug, Display};
use std::path::{Path, PathBuf};

use conduct_bundle::archive::EntryPath;
use conduct_hocon::Value;
use conduct_model::{FileAttributes, FileIndex, SortedSet};

use crate::yaml::{ComposeError, ComposeResult};

const TEXT_BYTES_MAX: usize = 1 << 20;
const BUNDLE_FILES_MAX: usize = 50_000;

/// Access to the local file system for loading a project. Errors are human-readable messages.
pub trait Disk: Debug {
    fn home(&self) -> Option<PathBuf>;

    /// Returns the absolute path with all symlinks resolved.
    fn canonicalize(&self, path: &Path) -> Result<PathBuf, String>;

    fn exists(&self, path: &Path) -> Result<bool, String>;

    fn is_file(&self, path: &Path) -> bool;

    /// Returns the mode and owner of a file, if Docker enforces them on this platform.
    fn attributes(&self, path: &Path) -> Option<FileAttributes>;

    /// Returns the names of the entries in a directory.
    fn list(&self, dir: &Path) -> Result<Vec<OsString>, String>;

    /// Reads up to `bytes_max` bytes from the start of a regular file.
    fn read(&self, path: &Path, bytes_max: usize) -> Result<Vec<u8>, String>;
}

/// The project directory, along with any other paths that a Compose file may access.
#[derive(Clone, Debug, Default)]
pub struct ProjectDir {
    /// The file system to read from. If `None`, the project cannot reference local files.
    pub disk: Option<&'static dyn Disk>,
    /// Base directory for relative paths, or `None` for a downloaded Compose file.
    pub base: Option<PathBuf>,
    /// Canonical paths of additional directories that the user has allowed access to.
    pub allowed: Vec<PathBuf>,
    /// Canonical paths of secret files. They are skipped when a bind-mounted project directory is
    /// copied to the cluster.
    pub secrets: SortedSet<PathBuf>,
    /// Canonical paths whose data is stored in a separate volume. They are skipped when a
    /// bind-mounted project directory is copied to the cluster.
    pub(crate) data: SortedSet<PathBuf>,
}

/// The files of one mount, which the client adds to the configuration archive.
#[derive(Clone, Debug)]
pub struct MountedFiles {
    pub source: FileSource,
    /// Overrides the mode and owner of the top-level file or directory.
    pub attributes: Option<FileAttributes>,
    /// Paths below the source that are skipped.
    pub excluded: SortedSet<PathBuf>,
}

#[derive(Clone, Debug)]
pub enum FileSource {
    Text(String),
    EmptyDirectory,
    ReadOnlyCopy(PathBuf),
    WritableCopy(PathBuf),
    /// Local files that are merged into a volume.
    Synced(PathBuf),
}

impl ProjectDir {
    /// Returns the canonical form of `path`, or `None` if it does not exist. Fails if the path is
    /// outside the allowed directories.
    pub fn find(&self, path: &Value) -> ComposeResult<Option<PathBuf>> {
        let text = path.as_str()?;
        let Some((base, disk)) = self.base.as_ref().zip(self.disk) else {
            let message = format!("a downloaded Compose file cannot use the local file {text}");
            return Err(ComposeError::at(path, message)
                .help("specify a directory with --project-directory"));
        };

        let joined = join(base, text, disk);
        let existing = joined
            .ancestors()
            .find_map(|ancestor| disk.canonicalize(ancestor).ok())
            .unwrap_or_default();
        self.check_inside(&existing, Path::new(text), path)?;
        Ok(disk.exists(&joined).map_err(read_error(Path::new(text), path))?.then_some(existing))
    }

    /// Returns the canonical form of a path in a Compose file. Unlike [`ProjectDir::find`], fails
    /// if the path does not exist.
    pub(crate) fn resolve(&self, path: &Value) -> ComposeResult<PathBuf> {
        let text = path.as_str()?;
        self.find(path)?
            .ok_or_else(|| ComposeError::at(path, format!("there is no file or directory {text}")))
    }

    /// Returns a mount's source as a path relative to the project directory. This includes absolute
    /// paths inside the project, such as `${PWD}/conf`. Returns `None` if the source is a host path
    /// on the node.
    pub(crate) fn relative<'s>(&self, source: &'s str) -> Option<&'s str> {
        if !source.starts_with('/') {
            return Some(source);
        }

        let base = self.base.as_ref().filter(|base| base.parent().is_some())?;
        let path = Path::new(source);
        let disk = self.disk?;
        let start = path.ancestors().find(|ancestor| {
            disk.canonicalize(ancestor).is_ok_and(|canonical| canonical == *base)
        })?;
        path.strip_prefix(start).ok()?.to_str()
    }

    /// Returns whether `path` is missing or is a directory with only placeholder files such as
    /// `.gitignore`. The path may be outside the project, since no content is read from it.
    pub(crate) fn is_empty(&self, path: &Value) -> ComposeResult<bool> {
        let Some((base, disk)) = self.base.as_ref().zip(self.disk) else { return Ok(true) };
        let is_placeholder =
            |file_name: &OsString| FileIndex::PLACEHOLDERS.iter().any(|name| file_name == name);
        let joined = join(base, path.as_str()?, disk);
        let exists = disk.exists(&joined).map_err(read_error(&joined, path))?;
        Ok(!exists || disk.list(&joined).is_ok_and(|names| names.iter().all(is_placeholder)))
    }

    /// Resolves `path` against the project directory. The path does not need to exist.
    pub(crate) fn absolute(&self, path: &str) -> PathBuf {
        self.base.as_ref().zip(self.disk).map_or(path.into(), |(base, disk)| join(base, path, disk))
    }

    /// Resolves symlinks and `..` in `path` and returns it relative to the project directory, or
    /// `None` if it is outside the project.
    pub(crate) fn canonical_relative(&self, path: &str) -> Option<PathBuf> {
        let (base, disk) = self.base.as_ref().zip(self.disk)?;
        let joined = join(base, path, disk);
        let real = |start: &Path| {
            Some(disk.canonicalize(start).ok()?.join(joined.strip_prefix(start).ok()?))
        };
        Some(joined.ancestors().find_map(real)?.strip_prefix(base).ok()?.to_owned())
    }

    pub(crate) fn is_file(&self, found: &Path) -> bool {
        self.disk().is_file(found)
    }

    pub(crate) fn attributes(&self, found: &Path) -> Option<FileAttributes> {
        self.disk().attributes(found)
    }

    pub(crate) fn mounted(&self, source: FileSource) -> MountedFiles {
        let excluded = self.secrets.iter().chain(&self.data).cloned().collect();
        MountedFiles { source, attributes: None, excluded }
    }

    pub(crate) fn is_empty_file(&self, found: &Path) -> bool {
        self.disk().read(found, 1).is_ok_and(|bytes| bytes.is_empty())
    }

    /// Returns the paths to exclude when copying a directory: secrets, volume data and the
    /// project's top-level `.git`. Nested Git repositories are still copied.
    pub(crate) fn excluded_paths(&self, dir: &Path) -> SortedSet<PathBuf> {
        let git_dirs = self.base.iter().chain(&self.allowed).map(|root| root.join(".git"));
        self.secrets
            .iter()
            .chain(&self.data)
            .cloned()
            .chain(git_dirs)
            .filter(|path| path != dir)
            .collect()
    }

    fn disk(&self) -> &dyn Disk {
        self.disk.expect("a resolved path implies a disk")
    }

    fn check_inside(
        &self,
        real: &Path,
        display_path: &Path,
        location: &Value,
    ) -> ComposeResult<()> {
        if self.base.iter().chain(&self.allowed).any(|dir| real.starts_with(dir)) {
            return Ok(());
        }
        let message = format!("{} is outside the project directory", display_path.display());
        Err(ComposeError::at(location, message)
            .help("if you trust this file, add --allow-path DIR"))
    }

    pub(crate) fn read(&self, path: &Value, bytes_max: usize) -> ComposeResult<Vec<u8>> {
        let found = self.resolve(path)?;
        read_limited(self.disk(), &found, bytes_max)
            .map_err(read_error(path.as_str()?.as_ref(), path))
    }

    pub(crate) fn read_text(&self, path: &Value) -> ComposeResult<String> {
        let found = self.resolve(path)?;
        read_text(self.disk(), &found).map_err(read_error(path.as_str()?.as_ref(), path))
    }

    /// Checks that no symlink below `path` leads outside the allowed directories.
    pub(crate) fn check_tree(&self, path: &Value) -> ComposeResult<()> {
        let mut count = 0;
        let mut pending = vec![(self.resolve(path)?, "files".to_owned())];
        while let Some((real, name)) = pending.pop() {
            let copy_error = |reason: String| {
                ComposeError::at(path, format!("could not copy {}: {reason}", real.display()))
            };
            // The path depth limit also terminates symlink loops.
            name.parse::<EntryPath>().map_err(|rule| copy_error(rule.to_string()))?;
            count += 1;
            if count + pending.len() >= BUNDLE_FILES_MAX {
                return Err(copy_error(format!(
                    "a bundle can have at most {BUNDLE_FILES_MAX} files"
                )));
            }

            if self.disk().is_file(&real) {
                continue;
            }

            for child in self.disk().list(&real).map_err(read_error(&real, path))? {
                let link = real.join(&child);
                let target = self.disk().canonicalize(&link).map_err(read_error(&link, path))?;
                self.check_inside(&target, &link, path)?;
                if child != ".git"
                    && !self.secrets.contains(&target)
                    && !self.data.contains(&target)
                {
                    pending.push((target, format!("{name}/{}", child.display())));
                }
            }
        }
        Ok(())
    }
}

fn join(base: &Path, path: &str, disk: &dyn Disk) -> PathBuf {
    match Path::new(path).strip_prefix("~").ok().zip(disk.home()) {
        Some((rest, home)) => home.join(rest),
        None => base.join(path),
    }
}

fn read_error<E: Display>(path: &Path, location: &Value) -> impl FnOnce(E) -> ComposeError {
    move |error| {
        ComposeError::at(location, format_args!("could not read {}: {error}", path.display()))
    }
}

pub fn read_text(disk: &dyn Disk, path: &Path) -> Result<String, String> {
    String::from_utf8(read_limited(disk, path, TEXT_BYTES_MAX)?).map_err(|error| error.to_string())
}

fn read_limited(disk: &dyn Disk, path: &Path, bytes_max: usize) -> Result<Vec<u8>, String> {
    let bytes = disk.read(path, bytes_max + 1)?;
    if bytes.len() > bytes_max {
        Err(format!("it is larger than {} KiB", bytes_max >> 10))
    } else {
        Ok(bytes)
    }
}
