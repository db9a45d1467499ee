//! Reads and writes files, with errors that name the file.

use std::path::{Path, PathBuf};
use std::{fs, io};

pub(crate) fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> String {
    let what = format!("could not {action} {}", path.display());
    move |error| format!("{what}: {error}")
}

pub(crate) fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(failed("read", path))
}

pub(crate) fn size(path: &Path) -> Result<u64, String> {
    Ok(path.metadata().map_err(failed("read", path))?.len())
}

pub(crate) fn create_folder(path: &Path) -> Result<(), String> {
    fs::create_dir_all(path).map_err(failed("create", path))
}

/// Also creates the folder of the file.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), String> {
    path.parent().map_or(Ok(()), create_folder)?;
    fs::write(path, text).map_err(failed("write", path))
}

/// Also creates the folder of the copy.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<(), String> {
    to.parent().map_or(Ok(()), create_folder)?;
    fs::copy(from, to).map(drop).map_err(failed("copy", from))
}

/// All files below a folder, as sorted relative paths with `/`.
pub(crate) fn below(folder: &Path) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed("list", folder))? {
        let entry = entry.map_err(failed("list", folder))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_dir() {
            found.extend(below(&entry.path())?.iter().map(|inner| format!("{name}/{inner}")));
        } else {
            found.push(name);
        }
    }
    found.sort();
    Ok(found)
}

/// A new folder that is removed with this value.
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Scratch {
    pub(crate) fn inside(folder: &Path) -> Result<Scratch, String> {
        create_folder(folder)?;
        let path = folder.join(format!(".scratch-{}", std::process::id()));
        fs::create_dir(&path).map_err(failed("create", &path))?;
        Ok(Scratch(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("warning: could not remove {}: {error}", self.0.display());
        }
    }
}
