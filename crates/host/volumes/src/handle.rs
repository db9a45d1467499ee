//! Access to the files in a volume, which a workload or a peer may have replaced with symlinks.
//!
//! Modules that work inside volumes deny `clippy::disallowed_methods`, which `clippy.toml` defines as
//! the calls that follow symlinks, and use [`Handle`] instead.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::Mode;

/// An open file, directory or symlink. Opening one has no effect on a FIFO or a device.
#[derive(Debug)]
pub struct Handle(File);

const FLAGS: OFlag = OFlag::O_PATH.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

impl Handle {
    /// Opens the last component of `path` without following it. Its parents must be trusted.
    pub fn open(path: &Path) -> io::Result<Handle> {
        Ok(Handle(nix::fcntl::open(path, FLAGS, Mode::empty())?.into()))
    }

    /// Opens a path below this directory. Fails if it leads through a symlink.
    pub fn at(&self, path: impl AsRef<Path>) -> io::Result<Handle> {
        Ok(Handle(self.open_below(path.as_ref(), FLAGS)?))
    }

    pub(crate) fn open_below(&self, path: &Path, flags: OFlag) -> io::Result<File> {
        let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
        Ok(openat2(&self.0, path, OpenHow::new().flags(flags).resolve(resolve))?.into())
    }

    /// Returns a path that leads to the open file for as long as the handle is open.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    pub fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    /// Opens a regular file or a directory for reading.
    pub fn read(&self) -> io::Result<File> {
        File::open(self.plain_path()?)
    }

    /// Opens a regular file for writing.
    pub fn write(&self) -> io::Result<File> {
        File::options().write(true).open(self.plain_path()?)
    }

    pub fn entries(&self) -> io::Result<fs::ReadDir> {
        fs::read_dir(self.path())
    }

    /// Fails for a symlink, and never changes its target.
    pub fn set_mode(&self, mode: u32) -> io::Result<()> {
        fs::set_permissions(self.path(), Permissions::from_mode(mode))
    }

    fn plain_path(&self) -> io::Result<PathBuf> {
        let kind = self.metadata()?.file_type();
        if kind.is_file() || kind.is_dir() {
            Ok(self.path())
        } else {
            Err(nix::errno::Errno::EACCES.into())
        }
    }
}

impl AsFd for Handle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_symlink_is_never_followed() {
        let [volume, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let secret = outside.path().join("secret");
        fs::write(&secret, "x").unwrap();
        let mode = secret.metadata().unwrap().permissions();
        std::os::unix::fs::symlink(&secret, volume.path().join("file")).unwrap();
        std::os::unix::fs::symlink(outside.path(), volume.path().join("dir")).unwrap();

        let top = Handle::open(volume.path()).unwrap();
        let link = top.at("file").unwrap();
        assert!(link.read().is_err() && link.write().is_err());
        drop(link.set_mode(0o777));
        assert_eq!(secret.metadata().unwrap().permissions(), mode);
        assert!(top.at("dir").unwrap().entries().is_err());
        assert!(top.at("dir/secret").is_err() && top.at("..").is_err());
    }
}
