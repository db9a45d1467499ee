//! The files of this machine that a Compose file may name. A file from a stranger must not be able to
//! copy `~/.ssh` into a container, neither by `..` nor by a link.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use conduct_bundle::archive::EntryPath;
use conduct_hocon::Value;

use super::yaml::{Mistake, Parsed};

const TEXT_BYTES_MAX: usize = 1 << 20;
const MOUNTED_FILES_MAX: usize = 50_000;
/// Tools leave these files in folders that people regard as empty.
const PLACEHOLDERS: [&str; 4] = [".DS_Store", ".gitignore", ".gitkeep", ".keep"];

#[derive(Debug, Default)]
pub(super) struct Folder {
    /// Where relative paths begin. A downloaded Compose file has no folder.
    pub base: Option<PathBuf>,
    /// More folders that the user has allowed. All paths here are canonical.
    pub allowed: Vec<PathBuf>,
    /// The files of secrets, which are left out of mounted folders.
    pub secrets: BTreeSet<PathBuf>,
}

/// An entry of a configuration's archive.
#[derive(Debug)]
pub(super) enum Entry {
    File(PathBuf),
    Text(String),
    Folder,
}

impl Folder {
    /// The canonical path that a value names, or `None` if nothing is there.
    pub(super) fn find(&self, path: &Value) -> Parsed<Option<PathBuf>> {
        let text = path.as_str()?;
        let Some(base) = &self.base else {
            let message = format!("a downloaded Compose file cannot use the local file {text}");
            return Err(
                Mistake::at(path, message).help("give it a folder with --project-directory")
            );
        };
        let joined = match Path::new(text).strip_prefix("~").ok().zip(std::env::home_dir()) {
            Some((rest, home)) => home.join(rest),
            None => base.join(text),
        };
        let existing = joined.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
        self.check_inside(&existing, Path::new(text), path)?;
        Ok(joined.try_exists().map_err(unreadable(Path::new(text), path))?.then_some(existing))
    }

    /// Like [`Folder::find`], for what has to exist.
    pub(super) fn resolve(&self, path: &Value) -> Parsed<PathBuf> {
        let text = path.as_str()?;
        self.find(path)?
            .ok_or_else(|| Mistake::at(path, format!("there is no file or folder {text}")))
    }

    /// The source of a mount as a path from the project, or `None` if it is a path of the node.
    /// `${PWD}/conf` is absolute, and still means a part of the project.
    pub(super) fn relative<'s>(&self, source: &'s str) -> Option<&'s str> {
        if !source.starts_with('/') {
            return Some(source);
        }
        let base = self.base.as_ref().filter(|it| it.parent().is_some())?;
        let path = Path::new(source);
        let start = path.ancestors().find(|it| it.canonicalize().is_ok_and(|it| it == *base))?;
        path.strip_prefix(start).ok()?.to_str()
    }

    /// Whether nothing is there, or a folder with nothing but placeholders.
    pub(super) fn is_empty(&self, path: &Value) -> Parsed<bool> {
        let is_placeholder =
            |it: fs::DirEntry| PLACEHOLDERS.iter().any(|name| it.file_name() == *name);
        Ok(self.find(path)?.is_none_or(|found| {
            found.read_dir().is_ok_and(|mut all| all.all(|it| it.is_ok_and(is_placeholder)))
        }))
    }

    fn check_inside(&self, real: &Path, shown: &Path, place: &Value) -> Parsed<()> {
        if self.base.iter().chain(&self.allowed).any(|folder| real.starts_with(folder)) {
            return Ok(());
        }
        let message = format!("{} is outside the folder of the project", shown.display());
        Err(Mistake::at(place, message).help("if you trust this file, add --allow-path FOLDER"))
    }

    pub(super) fn read(&self, path: &Value, bytes_max: usize) -> Parsed<Vec<u8>> {
        read_limited(&self.resolve(path)?, bytes_max)
            .map_err(unreadable(path.as_str()?.as_ref(), path))
    }

    pub(super) fn read_text(&self, path: &Value) -> Parsed<String> {
        read_text(&self.resolve(path)?).map_err(unreadable(path.as_str()?.as_ref(), path))
    }

    /// Adds a file, or a folder with its content, to `found` under `name`.
    pub(super) fn collect(
        &self,
        path: &Value,
        name: &str,
        found: &mut BTreeMap<String, Entry>,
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
            if real.is_file() {
                found.insert(name, Entry::File(real));
                continue;
            }
            for child in fs::read_dir(&real).map_err(unreadable(&real, path))? {
                let child = child.map_err(unreadable(&real, path))?;
                let target =
                    child.path().canonicalize().map_err(unreadable(&child.path(), path))?;
                self.check_inside(&target, &child.path(), path)?;
                if child.file_name() != ".git" && !self.secrets.contains(&target) {
                    pending.push((target, format!("{name}/{}", child.file_name().display())));
                }
            }
            found.insert(name, Entry::Folder);
        }
        Ok(())
    }
}

fn unreadable(path: &Path, place: &Value) -> impl FnOnce(io::Error) -> Mistake {
    move |error| Mistake::at(place, format_args!("could not read {}: {error}", path.display()))
}

pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    String::from_utf8(read_limited(path, TEXT_BYTES_MAX)?).map_err(io::Error::other)
}

fn read_limited(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    // Opening a named pipe would wait for ever.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    if File::open(path)?.take(bytes_max as u64 + 1).read_to_end(&mut bytes)? > bytes_max {
        return Err(io::Error::other(format!("it is larger than {} KiB", bytes_max >> 10)));
    }
    Ok(bytes)
}
