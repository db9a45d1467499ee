//! Unpacks layers: all into one folder, or each into its own for overlayfs. A [`Stack`] reads such
//! folders as a container sees them.
//!
//! Layers are untrusted, and are unpacked as root to keep their owners. So no name in a layer
//! reaches the kernel as a path of the host: every folder is opened below the root with `openat2`
//! and `RESOLVE_IN_ROOT`, which follows links as if the root were `/`. Files are created, replaced
//! and removed by a single name in an open folder. Links that change meanwhile have no effect.
//!
//! Modes and times are kept. Setuid bits, devices and extended attributes are dropped, since
//! containers get none of the rights that they stand for.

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
pub use stack::{Found, Stack, make_opaque};

/// The largest `/etc/passwd` or `/etc/group` that is read.
const ACCOUNTS_BYTES_MAX: u64 = 1 << 20;

/// User and groups of a container's process, as ids inside the container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Account {
    pub user: u32,
    pub group: u32,
    pub groups: Vec<u32>,
}

/// Looks up `user` or `user:group` in a root file system.
pub fn find_account(image: &Stack, user: &str) -> Result<Account, ImageError> {
    account(user, &read_accounts(image, "/etc/passwd")?, &read_accounts(image, "/etc/group")?)
}

/// Looks up a group by its name or id.
pub fn find_group(image: &Stack, group: &str) -> Result<u32, ImageError> {
    Ok(account(&format!(":{group}"), "", &read_accounts(image, "/etc/group")?)?.group)
}

/// Images need no `/etc/passwd` or `/etc/group`; a missing file counts as empty.
fn read_accounts(image: &Stack, path: &str) -> Result<String, ImageError> {
    let found = image.find(path).map_err(ImageError::read(path))?;
    let mut bytes = Vec::new();
    if let Some(found) = found.filter(|it| it.metadata.is_file()) {
        File::open(found.path())
            .and_then(|file| file.take(ACCOUNTS_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(ImageError::read(path))?;
    }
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
