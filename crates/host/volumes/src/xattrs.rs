//! Copies the extended attributes that belong to an application: those in the `user` namespace, and
//! POSIX ACLs. The others belong to the host or grant privileges, so no other node may set them.

use std::io;
use std::path::Path;

use rustix::fs::{XattrFlags, getxattr, listxattr, listxattr_query, removexattr, setxattr};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// The kernel's limit for one value, and for the list of a file's attribute names.
const VALUE_BYTES_MAX: usize = 64 << 10;
const TOTAL_BYTES_MAX: usize = 16 << 20;

/// An ACL is a header followed by entries, each with a tag, permissions and an ID.
const ACL_HEADER_BYTES: usize = 4;
const ACL_ENTRY_BYTES: usize = 8;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Xattr {
    name: Vec<u8>,
    value: Vec<u8>,
}

/// Reads the attributes of `path`. Follows symlinks.
pub(crate) fn read(path: &Path) -> io::Result<Vec<Xattr>> {
    let mut xattrs = Vec::new();
    let mut total_bytes = 0;
    for name in list_names(path)? {
        let mut buffer = vec![0; VALUE_BYTES_MAX];
        let length = match getxattr(path, name.as_slice(), &mut buffer[..]) {
            // The application has just removed it.
            Err(Errno::NODATA) => continue,
            length => length?,
        };

        total_bytes += length;
        if total_bytes > TOTAL_BYTES_MAX {
            return Err(io::Error::other("its extended attributes are too large"));
        }
        xattrs.push(Xattr { name, value: buffer[..length].to_vec() });
    }
    Ok(xattrs)
}

/// Replaces the attributes of `path`, including an ACL that it has inherited. Follows symlinks.
pub(crate) fn replace(
    path: &Path,
    mut xattrs: Vec<Xattr>,
    map_id: impl Fn(u32) -> Option<u32>,
) -> io::Result<()> {
    if xattrs.iter().map(|xattr| xattr.name.len()).sum::<usize>() > VALUE_BYTES_MAX {
        return Err(io::Error::other("a file has too many extended attributes"));
    }
    for name in list_names(path)? {
        removexattr(path, name)?;
    }

    // An ACL can take away the write permission that a rootless daemon needs for the others.
    xattrs.sort_by_key(|xattr| is_acl(&xattr.name));
    for Xattr { name, mut value } in xattrs {
        if is_acl(&name) {
            map_acl_ids(&mut value, &map_id);
        }
        let result = if is_copied(&name) {
            setxattr(path, name.as_slice(), &value, XattrFlags::empty())
        } else {
            Err(Errno::PERM)
        };
        result.map_err(|error| {
            let name = name.escape_ascii();
            let file = path.canonicalize().unwrap_or_else(|_| path.to_owned());
            io::Error::other(format!("could not set {name} on {}: {error}", file.display()))
        })?;
    }
    Ok(())
}

/// Remaps the user and group IDs in the ACLs of `path`. Follows symlinks.
pub(crate) fn map_acls(path: &Path, map_id: impl Fn(u32) -> Option<u32>) -> io::Result<()> {
    for Xattr { name, mut value } in read(path)?.into_iter().filter(|xattr| is_acl(&xattr.name)) {
        map_acl_ids(&mut value, &map_id);
        setxattr(path, name, &value, XattrFlags::empty())?;
    }
    Ok(())
}

fn list_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    // Most files have none, and need no buffer.
    if matches!(listxattr_query(path), Ok(0) | Err(Errno::OPNOTSUPP)) {
        return Ok(Vec::new());
    }

    let mut buffer = vec![0_u8; VALUE_BYTES_MAX];
    let length = listxattr(path, &mut buffer[..])?;
    let names = buffer[..length].split(|byte| *byte == 0);
    Ok(names.filter(|name| is_copied(name)).map(<[u8]>::to_vec).collect())
}

fn is_copied(name: &[u8]) -> bool {
    name.starts_with(b"user.") || is_acl(name)
}

fn is_acl(name: &[u8]) -> bool {
    matches!(name, b"system.posix_acl_access" | b"system.posix_acl_default")
}

fn map_acl_ids(acl: &mut [u8], map_id: impl Fn(u32) -> Option<u32>) {
    let entries = acl.get_mut(ACL_HEADER_BYTES..).unwrap_or_default();
    for [_, _, _, _, id @ ..] in entries.as_chunks_mut::<ACL_ENTRY_BYTES>().0 {
        if let Some(local) = map_id(u32::from_le_bytes(*id)) {
            *id = local.to_le_bytes();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an ACL that lets the user `id` read a private file.
    fn acl(id: u32) -> Vec<u8> {
        let none = u32::MAX;
        let entries = [(1, 6, none), (2, 4, id), (4, 0, none), (16, 4, none), (32, 0, none)];
        let entries = entries.map(|(tag, mode, id)| [[tag, 0, mode, 0], id.to_le_bytes()].concat());
        [vec![2, 0, 0, 0], entries.concat()].concat()
    }

    #[test]
    fn an_acl_gets_local_ids_and_replaces_earlier_attributes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        setxattr(file.path(), "user.removed", b"old", XattrFlags::empty()).unwrap();

        let sent = Xattr { name: b"system.posix_acl_access".into(), value: acl(33) };
        replace(file.path(), vec![sent], |id| (id == 33).then_some(34)).unwrap();
        map_acls(file.path(), |id| (id == 34).then_some(35)).unwrap();

        let values = read(file.path()).unwrap().into_iter().map(|xattr| xattr.value);
        assert_eq!(Vec::from_iter(values), [acl(35)]);
    }

    #[test]
    fn privileged_attributes_are_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let sent = Xattr { name: b"trusted.overlay.redirect".into(), value: b"/etc".into() };
        assert!(replace(file.path(), vec![sent], Some).is_err());
    }
}
