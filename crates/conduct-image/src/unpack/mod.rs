//! Unpacks images to root file systems.
//!
//! Layers come from strangers and are unpacked with the rights of the daemon. So no name in a layer
//! reaches the kernel as a path of the host: every folder is opened below the root with `openat2`
//! and `RESOLVE_IN_ROOT`, which follows links as if the root were `/`. Files are created, replaced
//! and removed by a single name in an open folder. Links that change meanwhile have no effect.
//!
//! Modes and times are kept. Setuid bits, devices and extended attributes are dropped, since
//! containers get none of the rights that they stand for.

mod layers;
mod root;

pub use root::IdRange;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use conduct_model::Digest;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::syncfs;
use root::open_in_root;
use serde::{Deserialize, Serialize};

use crate::{Files, ImageError, Layer, Layout, Platform, RunConfig};

pub use layers::{Limits, unpack_layers};
pub use root::find_folder;

/// The largest `/etc/passwd` or `/etc/group` that is read.
const ACCOUNTS_BYTES_MAX: u64 = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub struct ImageRequest<'a> {
    /// Folder of the OCI image layout.
    pub layout: &'a Path,
    /// `None`: the only or first image.
    pub tag: Option<&'a str>,
    /// Ids that own the files.
    pub ids: IdRange,
}

#[derive(Clone, Debug)]
pub struct UnpackedImage {
    /// Several containers use this folder, so nothing may change it.
    pub rootfs: PathBuf,
    pub config: RunConfig,
}

/// User and groups of a container's process, as ids inside the container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Account {
    pub user: u32,
    pub group: u32,
    pub groups: Vec<u32>,
}

/// Unpacks an image below `cache` unless it is there already. Refuses images for other platforms.
pub fn unpack_image(cache: &Path, request: &ImageRequest<'_>) -> Result<UnpackedImage, ImageError> {
    let layout = Layout::open(Files::folder(request.layout))?;
    let image = layout.resolve(request.tag, Some(&Platform::here()))?;
    let rootfs = unpack_cached(&image.layers()?, cache, request.ids)?;
    Ok(UnpackedImage { rootfs, config: image.config.config })
}

/// Looks up `user` or `user:group` in a root file system.
pub fn find_account(rootfs: &Path, user: &str) -> Result<Account, ImageError> {
    let read = |path: &str| read_accounts(rootfs, Path::new(path));
    account(user, &read("/etc/passwd")?, &read("/etc/group")?)
}

/// Images need no `/etc/passwd` or `/etc/group`; a missing file counts as empty.
fn read_accounts(rootfs: &Path, path: &Path) -> Result<String, ImageError> {
    let Ok(file) = open_in_root(rootfs, path) else {
        return Ok(String::new());
    };
    let mut bytes = Vec::new();
    file.take(ACCOUNTS_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(ImageError::read(path.display().to_string()))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A line of `/etc/passwd`.
struct User<'a> {
    name: &'a str,
    id: u32,
    group: u32,
}

/// A line of `/etc/group`.
struct Group<'a> {
    name: &'a str,
    id: u32,
    members: &'a str,
}

/// Finds the account for an image's `User`: `user` or `user:group`, names or ids. Empty means root.
fn account(text: &str, passwd: &str, group: &str) -> Result<Account, ImageError> {
    let (user_text, group_text) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (text, None),
    };
    let user_text = if user_text.is_empty() { "0" } else { user_text };
    let number = user_text.parse::<u32>().ok();
    let user = users(passwd).find(|user| user.name == user_text || Some(user.id) == number);
    let id = match (&user, number) {
        (Some(user), _) => user.id,
        (None, Some(number)) => number,
        (None, None) => return Err(no_account("user", user_text)),
    };
    let name = user.as_ref().map(|user| user.name);
    let Some(group_text) = group_text.filter(|text| !text.is_empty()) else {
        let is_member =
            |group: &Group<'_>| group.members.split(',').any(|member| Some(member) == name);
        let further = groups(group).filter(is_member).map(|group| group.id);
        return Ok(Account {
            user: id,
            group: user.map_or(0, |user| user.group),
            groups: further.collect(),
        });
    };
    let number = group_text.parse::<u32>().ok();
    let found = groups(group).find(|group| group.name == group_text || Some(group.id) == number);
    let group = match (found, number) {
        (Some(group), _) => group.id,
        (None, Some(number)) => number,
        (None, None) => return Err(no_account("group", group_text)),
    };
    // A named group replaces the further groups of the user.
    Ok(Account { user: id, group, groups: Vec::new() })
}

fn no_account(kind: &str, name: &str) -> ImageError {
    ImageError::Unsupported {
        what: format!("{kind} {name:?}"),
        why: format!("the image must run as this {kind} but does not define it"),
    }
}

fn users(passwd: &str) -> impl Iterator<Item = User<'_>> {
    passwd.lines().filter_map(|line| {
        let mut fields = line.split(':');
        Some(User {
            name: fields.next()?,
            id: fields.nth(1)?.parse().ok()?,
            group: fields.next()?.parse().ok()?,
        })
    })
}

fn groups(group: &str) -> impl Iterator<Item = Group<'_>> {
    group.lines().filter_map(|line| {
        let mut fields = line.split(':');
        Some(Group {
            name: fields.next()?,
            id: fields.nth(1)?.parse().ok()?,
            members: fields.next().unwrap_or_default(),
        })
    })
}

/// Name prefix of folders that are still being unpacked or removed.
const UNFINISHED: &str = ".unpacking-";

/// Returns the folder below `cache` that holds the root file system of these layers, and unpacks
/// them if it is missing. Callers at the same time, also from other processes, get the same folder.
fn unpack_cached(layers: &[Layer], cache: &Path, ids: IdRange) -> Result<PathBuf, ImageError> {
    let target = cache.join(cache_key(layers, ids).to_string());
    if target.is_dir() {
        return Ok(target);
    }
    fs::create_dir_all(cache).map_err(ImageError::write(cache))?;
    let scratch = tempfile::Builder::new().prefix(UNFINISHED).tempdir_in(cache);
    let scratch = scratch.map_err(ImageError::write(cache))?;
    let rootfs = scratch.path().join("rootfs");
    unpack_layers(layers, &rootfs, ids, Limits::default())?;
    // After a power failure the folder must not exist with empty files.
    sync(&rootfs).map_err(ImageError::write(&rootfs))?;
    match fs::rename(&rootfs, &target) {
        Ok(()) => sync(cache).map_err(ImageError::write(cache))?,
        // Another caller was faster and unpacked the same content.
        Err(_) if target.is_dir() => {}
        Err(source) => return Err(ImageError::write(&target)(source)),
    }
    Ok(target)
}

/// The root file systems below `cache` that are complete.
pub fn unpacked_images(cache: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(cache) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let is_complete =
        |it: &&fs::DirEntry| !it.file_name().to_string_lossy().starts_with(UNFINISHED);
    Ok(entries.iter().filter(is_complete).map(fs::DirEntry::path).collect())
}

/// Removes all unpacked images except for `used`, and what killed daemons left half unpacked. No
/// image may be unpacked meanwhile.
pub fn remove_unused(cache: &Path, used: &[PathBuf]) -> Result<(), ImageError> {
    let entries = match fs::read_dir(cache) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(ImageError::write(cache))?,
    };
    for entry in entries {
        let mut path = entry.map_err(ImageError::write(cache))?.path();
        if used.contains(&path) {
            continue;
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if !name.starts_with(UNFINISHED) {
            // After a crash in the middle, the rest must not count as an unpacked image.
            let removed = cache.join(format!("{UNFINISHED}{name}"));
            fs::rename(&path, &removed).map_err(ImageError::write(&path))?;
            path = removed;
        }
        fs::remove_dir_all(&path).map_err(ImageError::write(&path))?;
    }
    Ok(())
}

/// Raise it when the same layers give other files or owners than before.
const CACHE_VERSION: u32 = 2;

fn cache_key(layers: &[Layer], ids: IdRange) -> Digest {
    let mut text = format!("{CACHE_VERSION} {ids:?}\n");
    for layer in layers {
        text += &format!("{}\n", layer.digest());
    }
    Digest::of(text.as_bytes())
}

fn sync(folder: &Path) -> io::Result<()> {
    let fd = open(folder, OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    Ok(syncfs(fd)?)
}
