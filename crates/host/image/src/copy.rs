//! The archive in which `conduct cp` moves a file or folder into an instance or out of it.
//!
//! The sender can be hostile. So the receiver alone chooses the name, and nothing is moved to its place
//! before the archive is complete.

use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

/// The entry with the file or folder.
const CONTENT: &str = "content";
/// The last entry. An archive that is cut between two entries would look complete without it.
const END: &str = "end";

/// Follows `source` if it is a link, but no link inside it. Leaves out sockets, pipes and devices.
pub fn pack(source: &Path, output: impl Write) -> io::Result<()> {
    let source = source.canonicalize()?;
    let mut archive = tar::Builder::new(output);
    archive.follow_symlinks(false);
    if !source.is_dir() && !source.is_file() {
        return Err(io::Error::other("it is neither a file nor a folder"));
    }
    append(&mut archive, &source, Path::new(CONTENT))?;
    let mut end = tar::Header::new_gnu();
    end.set_size(0);
    end.set_mode(0o600);
    archive.append_data(&mut end, END, io::empty())?;
    archive.into_inner()?.flush()
}

fn append(archive: &mut tar::Builder<impl Write>, path: &Path, name: &Path) -> io::Result<()> {
    let kind = path.symlink_metadata()?.file_type();
    if kind.is_dir() || kind.is_file() || kind.is_symlink() {
        archive.append_path_with_name(path, name)?;
    }
    if kind.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            append(archive, &entry.path(), &name.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// As `cp -r`: if `target` is a folder, the copy gets `name` inside it.
pub fn unpack(input: impl Read, target: &Path, name: &str) -> io::Result<()> {
    let target = if target.is_dir() { target.join(name) } else { Path::new(".").join(target) };
    let folder = if target.is_dir() { &target } else { target.parent().unwrap_or(&target) };
    if !folder.is_dir() {
        let text = format!("the folder {} does not exist", folder.display());
        return Err(io::Error::new(ErrorKind::NotFound, text));
    }
    let staging = tempfile::Builder::new().prefix(".conduct-cp").tempdir_in(folder);
    // Without the name of the temporary folder.
    let staging = staging.map_err(|error| error.kind())?;
    tar::Archive::new(input).unpack(staging.path())?;
    let content = staging.path().join(CONTENT);
    if !staging.path().join(END).exists() || content.is_symlink() {
        return Err(io::Error::new(ErrorKind::UnexpectedEof, "the copy is incomplete"));
    }
    merge(&content, &target)
}

/// Replaces files and links, and never follows a link.
fn merge(from: &Path, to: &Path) -> io::Result<()> {
    let is_folder = |path: &Path| path.symlink_metadata().is_ok_and(|it| it.is_dir());
    if !is_folder(from) || !is_folder(to) {
        let is_mount = |error: &io::Error| {
            matches!(error.kind(), ErrorKind::CrossesDevices | ErrorKind::ResourceBusy)
        };
        match fs::rename(from, to) {
            // The target is a mounted file, or lies in a volume.
            Err(error) if is_mount(&error) && !from.is_symlink() && !to.is_symlink() => {
                if !is_folder(from) {
                    return fs::copy(from, to).map(drop);
                }
                fs::create_dir(to)?;
                fs::set_permissions(to, from.metadata()?.permissions())?;
            }
            moved => return moved,
        }
    }
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        merge(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_merged_and_an_archive_that_is_cut_changes_nothing() {
        let place = tempfile::tempdir().unwrap();
        let path = |name: &str| place.path().join(name);
        for (file, text) in [("from/a", "new"), ("to/from/a", "old"), ("to/from/b", "kept")] {
            fs::create_dir_all(path(file).parent().unwrap()).unwrap();
            fs::write(path(file), text).unwrap();
        }
        std::os::unix::net::UnixListener::bind(path("from/socket")).unwrap();
        let mut archive = Vec::new();
        pack(&path("from"), &mut archive).unwrap();
        let read = || ["to/from/a", "to/from/b"].map(|it| fs::read_to_string(path(it)).unwrap());
        unpack(&archive[..3 * 512], &path("to"), "from").unwrap_err();
        assert_eq!(read(), ["old", "kept"]);
        unpack(&archive[..], &path("to"), "from").unwrap();
        assert_eq!(read(), ["new", "kept"]);
        assert_eq!(fs::read_dir(path("to/from")).unwrap().count(), 2);
    }

    #[test]
    fn a_hostile_archive_cannot_write_through_a_link() {
        let (target, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        header.set_entry_type(tar::EntryType::Symlink);
        archive.append_link(&mut header, "content/link", outside.path()).unwrap();
        header.set_entry_type(tar::EntryType::Regular);
        for name in ["content/link/planted", END] {
            archive.append_data(&mut header, name, io::empty()).unwrap();
        }
        unpack(&archive.into_inner().unwrap()[..], target.path(), "copy").unwrap_err();
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}
