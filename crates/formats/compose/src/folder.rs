//! The files of this machine that a Compose file may name. A file from a stranger must not be able to
//! copy `~/.ssh` into a container, neither by `..` nor by a link.

use std::ffi::OsString;
use std::fmt::{Debug, Display};
use std::path::{Path, PathBuf};

use conduct_bundle::archive::EntryPath;
use conduct_hocon::Value;
use conduct_model::{SortedMap, SortedSet};

use crate::yaml::{Mistake, Parsed};

const TEXT_BYTES_MAX: usize = 1 << 20;
const MOUNTED_FILES_MAX: usize = 50_000;
/// Tools leave these files in folders that people regard as empty.
const PLACEHOLDERS: [&str; 4] = [".DS_Store", ".gitignore", ".gitkeep", ".keep"];

/// The file system of whoever reads a project. Errors are reasons for people.
pub trait Disk: Debug {
    fn home(&self) -> Option<PathBuf>;

    /// The absolute path without links.
    fn canonicalize(&self, path: &Path) -> Result<PathBuf, String>;

    fn exists(&self, path: &Path) -> Result<bool, String>;

    fn is_file(&self, path: &Path) -> bool;

    /// The names in a folder.
    fn list(&self, folder: &Path) -> Result<Vec<OsString>, String>;

    /// The beginning of a regular file.
    fn read(&self, path: &Path, bytes_max: usize) -> Result<Vec<u8>, String>;
}

#[derive(Clone, Debug, Default)]
pub struct Folder {
    /// Without one, a project can name no file.
    pub disk: Option<&'static dyn Disk>,
    /// Where relative paths begin. A downloaded Compose file has no folder.
    pub base: Option<PathBuf>,
    /// More folders that the user has allowed. All paths here are canonical.
    pub allowed: Vec<PathBuf>,
    /// The files of secrets, which are left out of mounted folders.
    pub secrets: SortedSet<PathBuf>,
    /// What has a volume of its own, and is left out too.
    pub(crate) data: SortedSet<PathBuf>,
}

/// An entry of a configuration's archive.
#[derive(Clone, Debug)]
pub enum Entry {
    File(PathBuf),
    Text(String),
    Folder,
}

impl Folder {
    /// The canonical path that a value names, or `None` if nothing is there.
    pub fn find(&self, path: &Value) -> Parsed<Option<PathBuf>> {
        let text = path.as_str()?;
        let Some((base, disk)) = self.base.as_ref().zip(self.disk) else {
            let message = format!("a downloaded Compose file cannot use the local file {text}");
            return Err(
                Mistake::at(path, message).help("give it a folder with --project-directory")
            );
        };
        let joined = join(base, text, disk);
        let existing =
            joined.ancestors().find_map(|it| disk.canonicalize(it).ok()).unwrap_or_default();
        self.check_inside(&existing, Path::new(text), path)?;
        Ok(disk.exists(&joined).map_err(unreadable(Path::new(text), path))?.then_some(existing))
    }

    /// Like [`Folder::find`], for what has to exist.
    pub(crate) fn resolve(&self, path: &Value) -> Parsed<PathBuf> {
        let text = path.as_str()?;
        self.find(path)?
            .ok_or_else(|| Mistake::at(path, format!("there is no file or folder {text}")))
    }

    /// The source of a mount as a path from the project, or `None` if it is a path of the node.
    /// `${PWD}/conf` is absolute, and still means a part of the project.
    pub(crate) fn relative<'s>(&self, source: &'s str) -> Option<&'s str> {
        if !source.starts_with('/') {
            return Some(source);
        }
        let base = self.base.as_ref().filter(|it| it.parent().is_some())?;
        let (path, disk) = (Path::new(source), self.disk?);
        let start =
            path.ancestors().find(|it| disk.canonicalize(it).is_ok_and(|it| it == *base))?;
        path.strip_prefix(start).ok()?.to_str()
    }

    /// Whether nothing is there, or a folder with nothing but placeholders. That may be anywhere, because
    /// nothing is taken from it.
    pub(crate) fn is_empty(&self, path: &Value) -> Parsed<bool> {
        let Some((base, disk)) = self.base.as_ref().zip(self.disk) else { return Ok(true) };
        let is_placeholder = |it: &OsString| PLACEHOLDERS.iter().any(|name| it == name);
        let joined = join(base, path.as_str()?, disk);
        let exists = disk.exists(&joined).map_err(unreadable(&joined, path))?;
        Ok(!exists || disk.list(&joined).is_ok_and(|all| all.iter().all(is_placeholder)))
    }

    /// Whether or not it exists.
    pub(crate) fn absolute(&self, path: &str) -> PathBuf {
        self.base.as_ref().zip(self.disk).map_or(path.into(), |(base, disk)| join(base, path, disk))
    }

    /// A path from the project without links and detours, if it leads into the project.
    pub(crate) fn direct(&self, path: &str) -> Option<PathBuf> {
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

    pub(crate) fn is_empty_file(&self, found: &Path) -> bool {
        self.disk().read(found, 1).is_ok_and(|it| it.is_empty())
    }

    /// What does not go with the files of a folder. The history of the project stays here, unlike a
    /// repository among data.
    pub(crate) fn left_out(&self, folder: &Path) -> SortedSet<PathBuf> {
        let history = self.base.iter().chain(&self.allowed).map(|it| it.join(".git"));
        self.secrets
            .iter()
            .chain(&self.data)
            .cloned()
            .chain(history)
            .filter(|it| it != folder)
            .collect()
    }

    fn disk(&self) -> &dyn Disk {
        self.disk.expect("a path was found on it")
    }

    fn check_inside(&self, real: &Path, shown: &Path, place: &Value) -> Parsed<()> {
        if self.base.iter().chain(&self.allowed).any(|folder| real.starts_with(folder)) {
            return Ok(());
        }
        let message = format!("{} is outside the folder of the project", shown.display());
        Err(Mistake::at(place, message).help("if you trust this file, add --allow-path FOLDER"))
    }

    pub(crate) fn read(&self, path: &Value, bytes_max: usize) -> Parsed<Vec<u8>> {
        let found = self.resolve(path)?;
        read_limited(self.disk(), &found, bytes_max)
            .map_err(unreadable(path.as_str()?.as_ref(), path))
    }

    pub(crate) fn read_text(&self, path: &Value) -> Parsed<String> {
        let found = self.resolve(path)?;
        read_text(self.disk(), &found).map_err(unreadable(path.as_str()?.as_ref(), path))
    }

    /// Adds a file, or a folder with its content, to `found` under `name`.
    pub(crate) fn collect(
        &self,
        path: &Value,
        name: &str,
        found: &mut SortedMap<String, Entry>,
    ) -> Parsed<()> {
        let mut pending = vec![(self.resolve(path)?, name.to_owned())];
        while let Some((real, name)) = pending.pop() {
            let refuse = |why: String| {
                Mistake::at(path, format!("could not copy {}: {why}", real.display()))
            };
            // The limit for the depth of a name also ends circles of links.
            name.parse::<EntryPath>().map_err(|rule| refuse(rule.to_string()))?;
            if found.len() + pending.len() >= MOUNTED_FILES_MAX {
                return Err(refuse(format!("a service mounts at most {MOUNTED_FILES_MAX} files")));
            }
            if self.disk().is_file(&real) {
                found.insert(name, Entry::File(real));
                continue;
            }
            for child in self.disk().list(&real).map_err(unreadable(&real, path))? {
                let link = real.join(&child);
                let target = self.disk().canonicalize(&link).map_err(unreadable(&link, path))?;
                self.check_inside(&target, &link, path)?;
                if child != ".git"
                    && !self.secrets.contains(&target)
                    && !self.data.contains(&target)
                {
                    pending.push((target, format!("{name}/{}", child.display())));
                }
            }
            found.insert(name, Entry::Folder);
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

fn unreadable<E: Display>(path: &Path, place: &Value) -> impl FnOnce(E) -> Mistake {
    move |error| Mistake::at(place, format_args!("could not read {}: {error}", path.display()))
}

pub fn read_text(disk: &dyn Disk, path: &Path) -> Result<String, String> {
    String::from_utf8(read_limited(disk, path, TEXT_BYTES_MAX)?).map_err(|it| it.to_string())
}

fn read_limited(disk: &dyn Disk, path: &Path, bytes_max: usize) -> Result<Vec<u8>, String> {
    let bytes = disk.read(path, bytes_max + 1)?;
    match bytes.len() > bytes_max {
        true => Err(format!("it is larger than {} KiB", bytes_max >> 10)),
        false => Ok(bytes),
    }
}
