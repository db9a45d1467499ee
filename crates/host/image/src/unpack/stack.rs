//! [`Stack`]: unpacked layers, as overlayfs shows them.

use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::geteuid;
use rustix::fs::{XattrFlags, fsetxattr, lgetxattr};
use serde::{Deserialize, Serialize};

use crate::unpack::root::LINKS_MAX;

/// Path components that one lookup visits, including those of symlink targets.
const RESOLVE_STEPS_MAX: usize = 1024;

/// Folders that nothing changes any more, the highest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Stack(Vec<PathBuf>);

/// A file, link or folder of a [`Stack`].
#[derive(Clone, Debug)]
pub struct Found {
    /// The highest first. Only a folder has several, whose entries are merged. None leads through a link.
    paths: Vec<PathBuf>,
    pub metadata: Metadata,
}

impl Stack {
    /// Leaves out the layers that have no effect: overlayfs refuses a folder that is named twice, and
    /// ignores that a root is opaque.
    pub fn new(lowest_first: impl DoubleEndedIterator<Item = PathBuf>) -> Stack {
        let mut folders: Vec<PathBuf> = Vec::new();
        for folder in lowest_first.rev() {
            if !folders.contains(&folder) && !folders.last().is_some_and(|it| is_opaque(it)) {
                folders.push(folder);
            }
        }
        Stack(folders)
    }

    pub fn folders(&self) -> &[PathBuf] {
        &self.0
    }

    /// Follows links as the container would. `None` if nothing is there.
    pub fn find(&self, path: &str) -> io::Result<Option<Found>> {
        Ok(self.resolve(Path::new(path))?.pop().and_then(|(_, found)| found))
    }

    /// Returns the absolute path in the image without symlinks. The path need not exist.
    pub fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(self.resolve(path)?.into_iter().map(|(name, _)| name).collect())
    }

    /// Returns the root and each component of the resolved path, with `None` for missing ones.
    fn resolve(&self, path: &Path) -> io::Result<Vec<(OsString, Option<Found>)>> {
        let top = self.0.first().map(fs::metadata).transpose()?;
        let root = top.map(|metadata| Found { paths: self.0.clone(), metadata });
        let mut resolved = vec![(OsString::from("/"), root)];
        let mut rest = path.to_owned();
        let mut links = 0;
        for _ in 0..RESOLVE_STEPS_MAX {
            let mut components = rest.components();
            let Some(next) = components.next() else { return Ok(resolved) };
            let mut after = components.as_path().to_owned();
            match next {
                Component::RootDir => resolved.truncate(1),
                Component::ParentDir => resolved.truncate(resolved.len().max(2) - 1),
                Component::CurDir | Component::Prefix(_) => {}
                Component::Normal(name) => {
                    let parent = resolved[resolved.len() - 1].1.as_ref();
                    match parent.map_or(Ok(None), |parent| parent.child(name))? {
                        Some(link) if link.metadata.is_symlink() && links < LINKS_MAX => {
                            after = fs::read_link(link.path())?.join(after);
                            links += 1;
                        }
                        Some(link) if link.metadata.is_symlink() => {
                            resolved.push((name.into(), None));
                        }
                        child => resolved.push((name.into(), child)),
                    }
                }
            }
            rest = after;
        }
        Err(Errno::ELOOP.into())
    }
}

impl Found {
    /// In the highest layer that has it.
    pub fn path(&self) -> &Path {
        &self.paths[0]
    }

    /// Lists a directory lazily and in no particular order. Follows no symlink.
    pub fn children(self) -> impl Iterator<Item = io::Result<(OsString, Found)>> {
        let mut directories = if self.metadata.is_dir() { self.paths.clone() } else { Vec::new() };
        let mut listing: Option<fs::ReadDir> = None;
        let mut next = move || loop {
            let Some(entry) = listing.as_mut().and_then(Iterator::next).transpose()? else {
                let Some(directory) = directories.pop() else { return Ok(None) };
                listing = Some(fs::read_dir(directory)?);
                continue;
            };
            // A name that several layers have is listed for the highest of them.
            let name = entry.file_name();
            if let Some(child) = self.child(&name)?.filter(|child| child.path() == entry.path()) {
                return Ok(Some((name, child)));
            }
        };
        std::iter::from_fn(move || next().transpose())
    }

    fn child(&self, name: &OsStr) -> io::Result<Option<Found>> {
        let mut found: Option<Found> = None;
        for path in self.paths.iter().filter(|_| self.metadata.is_dir()).map(|it| it.join(name)) {
            let metadata = match fs::symlink_metadata(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            let hides_lower = !metadata.is_dir() || is_opaque(&path);
            match &mut found {
                // Layers have no devices, so this is a whiteout.
                None if metadata.file_type().is_char_device() => {}
                None => found = Some(Found { paths: vec![path], metadata }),
                Some(higher) if metadata.is_dir() => higher.paths.push(path),
                Some(_) => {}
            }
            if hides_lower {
                break;
            }
        }
        Ok(found)
    }
}

/// Without root, overlayfs is mounted with the option `userxattr`.
fn opaque_attribute() -> &'static str {
    if geteuid().is_root() { "trusted.overlay.opaque" } else { "user.overlay.opaque" }
}

fn is_opaque(folder: &Path) -> bool {
    let mut value = [0];
    lgetxattr(folder, opaque_attribute(), &mut value).is_ok() && value == *b"y"
}

/// Makes a folder hide those of lower layers.
pub fn make_opaque(folder: impl AsFd) -> Result<(), Errno> {
    fsetxattr(folder, opaque_attribute(), b"y", XattrFlags::empty())
        .map_err(|errno| Errno::from_raw(errno.raw_os_error()))
}
