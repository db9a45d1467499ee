//! Unpacks image layers, either all into one directory or each into its own for overlayfs.
//! [`Stack`] provides the merged view that a container sees.
//!
//! Layers are untrusted, yet they are unpacked as root to preserve file ownership. Entry names are
//! therefore never used as host paths: every directory is opened with `openat2` and
//! `RESOLVE_IN_ROOT`, which resolves symlinks as if the image root were `/`. Files are created,
//! replaced and removed by a single path component relative to an open directory, which rules out
//! symlink races.
//!
//! Modes, timestamps and file capabilities are preserved, so **no other user of the host may be
//! able to reach the target directory**. Devices and other extended attributes are dropped.

mod layers;
mod root;
mod stack;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::Read as _;

use serde::{Deserialize, Serialize};

use crate::ImageError;

pub use layers::{Limits, unpack_for_overlay, unpack_layers};
pub use root::IdRange;
pub use stack::{Stack, StackEntry, make_opaque};

/// Maximum number of bytes read from `/etc/passwd` or `/etc/group`.
const ACCOUNTS_BYTES_MAX: u64 = 1 << 20;

/// The UID, GID and supplementary groups of a container process, as seen inside the container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Account {
    pub user: u32,
    pub group: u32,
    pub groups: Vec<u32>,
}

/// Resolves `user` or `user:group` using the image's `/etc/passwd` and `/etc/group`.
pub fn find_account(image: &Stack, user: &str) -> Result<Account, ImageError> {
    resolve_account(
        user,
        &read_accounts(image, "/etc/passwd")?,
        &read_accounts(image, "/etc/group")?,
    )
}

/// Resolves a group name or numeric ID to a GID using the image's `/etc/group`.
pub fn find_group(image: &Stack, group: &str) -> Result<u32, ImageError> {
    Ok(resolve_account(&format!(":{group}"), "", &read_accounts(image, "/etc/group")?)?.group)
}

/// Reads `/etc/passwd` or `/etc/group` from the image. Both are optional, so a missing file is
/// treated as empty.
fn read_accounts(image: &Stack, path: &str) -> Result<String, ImageError> {
    let found = image.find(path).map_err(ImageError::read(path))?;
    let mut bytes = Vec::new();
    if let Some(found) = found.filter(|entry| entry.metadata.is_file()) {
        File::open(found.path())
            .and_then(|file| file.take(ACCOUNTS_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(ImageError::read(path))?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// An entry in `/etc/passwd`.
struct User<'a> {
    name: &'a str,
    id: u32,
    group: u32,
}

/// An entry in `/etc/group`.
struct Group<'a> {
    name: &'a str,
    id: u32,
    members: &'a str,
}

/// Resolves an image's `User` setting, which is `user` or `user:group` by name or numeric ID. An
/// empty string means root.
fn resolve_account(text: &str, passwd: &str, group: &str) -> Result<Account, ImageError> {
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
        (None, None) => return Err(unknown_account_error("user", user_text)),
    };

    let name = user.as_ref().map(|user| user.name);
    let Some(group_text) = group_text.filter(|text| !text.is_empty()) else {
        let is_member =
            |group: &Group<'_>| group.members.split(',').any(|member| Some(member) == name);
        let supplementary = groups(group).filter(is_member).map(|group| group.id);
        return Ok(Account {
            user: id,
            group: user.map_or(0, |user| user.group),
            groups: supplementary.collect(),
        });
    };

    let number = group_text.parse::<u32>().ok();
    let found = groups(group).find(|group| group.name == group_text || Some(group.id) == number);
    let group = match (found, number) {
        (Some(group), _) => group.id,
        (None, Some(number)) => number,
        (None, None) => return Err(unknown_account_error("group", group_text)),
    };

    // An explicit group drops the user's supplementary groups.
    Ok(Account { user: id, group, groups: Vec::new() })
}

fn unknown_account_error(kind: &str, name: &str) -> ImageError {
    ImageError::Unsupported {
        what: format!("{kind} {name:?}"),
        reason: format!("the image must run as this {kind} but does not define it"),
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
