//! Validation of entry paths and archive file names, shared by the reader and the writer.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use conduct_model::{Digest, DigestError};

/// A validated path of an archive entry: relative, UTF-8 and `/`-separated. It cannot escape the
/// extraction directory on any platform.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct EntryPath(String);

impl EntryPath {
    /// Maximum length of a path in an archive, in bytes.
    pub const BYTES_MAX: usize = 1024;
    /// Maximum length of a path component, matching common file systems.
    pub const PART_BYTES_MAX: usize = 255;
    /// Maximum number of path components, including the file name.
    pub const DEPTH_MAX: usize = 32;

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Iterates over the path components, from the top-level directory to the file name.
    pub fn parts(&self) -> impl Iterator<Item = &str> {
        self.0.split('/')
    }

    /// Returns the last path component.
    pub fn name(&self) -> &str {
        self.0.rsplit('/').next().unwrap_or(&self.0)
    }

    /// Returns the parent directory, or `None` for a top-level entry.
    pub fn parent(&self) -> Option<&str> {
        self.0.rsplit_once('/').map(|(dir, _)| dir)
    }

    /// Returns the path relative to `base`, or `None` if it is not under `base`. An empty `base`
    /// means the top level.
    pub fn relative_to(&self, base: &str) -> Option<&str> {
        if base.is_empty() {
            return Some(&self.0);
        }
        self.0.strip_prefix(base)?.strip_prefix('/')
    }

    /// Parses and validates the raw name of an archive entry.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<EntryPath, EntryError> {
        std::str::from_utf8(bytes).map_err(|_| EntryError::NameEncoding)?.parse()
    }
}

impl FromStr for EntryPath {
    type Err = EntryError;

    fn from_str(text: &str) -> Result<EntryPath, EntryError> {
        if text.is_empty() {
            return Err(EntryError::NameEmpty);
        }
        if text.len() > EntryPath::BYTES_MAX {
            return Err(EntryError::NameTooLong { bytes: text.len(), max: EntryPath::BYTES_MAX });
        }
        if let Some(control) = text.chars().find(|c| c.is_control()) {
            return Err(EntryError::NameControl(control));
        }

        if has_drive(text) {
            return Err(EntryError::Drive);
        }
        if text.contains('\\') {
            return Err(EntryError::Backslash);
        }
        if text.starts_with('/') {
            return Err(EntryError::Absolute);
        }

        text.split('/').try_for_each(check_part)?;
        let depth = text.split('/').count();
        if depth > EntryPath::DEPTH_MAX {
            return Err(EntryError::TooDeep { depth, max: EntryPath::DEPTH_MAX });
        }
        Ok(EntryPath(text.to_owned()))
    }
}

fn check_part(part: &str) -> Result<(), EntryError> {
    match part {
        ".." => Err(EntryError::Traversal),
        "" | "." => Err(EntryError::EmptyPart),
        long if long.len() > EntryPath::PART_BYTES_MAX => {
            Err(EntryError::NameTooLong { bytes: long.len(), max: EntryPath::PART_BYTES_MAX })
        }
        _ => Ok(()),
    }
}

/// Returns whether a path starts with a drive letter (`c:x`) or, on Windows, names an alternate
/// data stream (`x:y`).
fn has_drive(text: &str) -> bool {
    let bytes = text.as_bytes();
    let drive = bytes.len() >= 2 && bytes[0].is_ascii_alphabetic() && bytes[1] == b':';
    drive || (cfg!(windows) && text.contains(':'))
}

/// Allows maps keyed by `EntryPath` to be queried with a `&str`.
impl Borrow<str> for EntryPath {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for EntryPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An archive entry's path and whether it is a directory. [`check_names`] uses these to detect name
/// conflicts.
pub(crate) struct EntryName<'a> {
    pub(crate) path: &'a EntryPath,
    pub(crate) is_dir: bool,
}

/// Rejects names that conflict on some file system: duplicates, names that differ only in case, and
/// paths used as both a file and a directory. Returns the number of files and directories,
/// including implicit parent directories.
///
/// Sorting by lowercased components makes entries with common parents adjacent. Each entry is
/// therefore compared only with its predecessor, and no directory table is needed.
pub(crate) fn check_names<'a>(
    entries: impl IntoIterator<Item = EntryName<'a>>,
) -> Result<u64, (&'a EntryPath, EntryError)> {
    let mut sorted: Vec<(String, EntryName<'a>)> =
        entries.into_iter().map(|entry| (sort_key(entry.path), entry)).collect();
    sorted.sort_by(|(a, _), (b, _)| a.cmp(b));

    let mut count = 0;
    let mut previous: Option<&(String, EntryName<'a>)> = None;
    for current in &sorted {
        let shared = match previous {
            None => 0,
            Some(before) => {
                check_adjacent(before, current).map_err(|rule| (current.1.path, rule))?
            }
        };
        count += (current.1.path.parts().count() - shared) as u64;
        previous = Some(current);
    }
    Ok(count)
}

/// Checks two archive entries that are adjacent in sort order for a name conflict. Returns the
/// number of leading path components that they share.
fn check_adjacent(
    before: &(String, EntryName<'_>),
    current: &(String, EntryName<'_>),
) -> Result<usize, EntryError> {
    let folded_parts = before.0.split(SEPARATOR).zip(current.0.split(SEPARATOR));
    let shared = folded_parts.take_while(|(a, b)| a == b).count();
    let first = before.1.path;
    let second = current.1.path;
    for (a, b) in first.parts().zip(second.parts()).take(shared) {
        if a != b {
            return Err(EntryError::CaseConflict(format!("{a:?}")));
        }
    }

    let first_depth = first.parts().count();
    let second_depth = second.parts().count();
    if shared == first_depth && shared == second_depth {
        return Err(EntryError::Duplicate);
    }
    if shared == first_depth && !before.1.is_dir {
        return Err(EntryError::FileAndDir);
    }
    Ok(shared)
}

/// Path separator used in sort keys. It sorts before any valid character, so a directory
/// immediately precedes its contents.
const SEPARATOR: char = '\0';

fn sort_key(path: &EntryPath) -> String {
    path.as_str().to_lowercase().replace('/', "\0")
}

/// The file name of an archive: `<label>-<digest>.zip` or `<digest>.zip`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ArchiveName {
    /// The part of the file name before the digest. May be empty.
    pub label: String,
    pub digest: Digest,
}

/// An error from parsing an archive file name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveNameError {
    #[error("the file name does not end in .zip")]
    Extension,
    #[error("the file name has no digest before .zip")]
    Digest(#[source] DigestError),
}

impl ArchiveName {
    pub fn new(label: impl Into<String>, digest: Digest) -> ArchiveName {
        ArchiveName { label: label.into(), digest }
    }
}

impl FromStr for ArchiveName {
    type Err = ArchiveNameError;

    fn from_str(text: &str) -> Result<ArchiveName, ArchiveNameError> {
        let stem = text.strip_suffix(".zip").ok_or(ArchiveNameError::Extension)?;
        let (label, digest) = stem.rsplit_once('-').unwrap_or(("", stem));
        let digest = digest.parse().map_err(ArchiveNameError::Digest)?;
        Ok(ArchiveName::new(label, digest))
    }
}

impl fmt::Display for ArchiveName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.label.is_empty() {
            write!(f, "{}-", self.label)?;
        }
        write!(f, "{}.zip", self.digest)
    }
}

/// File name of the bundle descriptor. The directory that contains it is the bundle root.
pub const CONF_NAME: &str = "bundle.conf";
/// The encoded spec in the configuration archive of a service.
pub const SPEC_NAME: &str = "conduct-service.json";

/// Name of the file, inside an image directory, that lists the layers omitted from the bundle
/// archive. The cluster stores those layers separately. Each line holds a layer's digest and size.
pub const LAYERS_NAME: &str = "cluster-layers";
/// File name of the script that runs before an instance starts.
pub const SCRIPT_NAME: &str = "runtime-config.sh";

/// The reason an archive entry was rejected. Each check guards against a known archive attack.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    #[error("its name is empty")]
    NameEmpty,
    #[error("its name is too long: {bytes} bytes, at most {max}")]
    NameTooLong {
        bytes: usize,
        /// The length limit that was exceeded, for either the whole path or one path component.
        max: usize,
    },
    #[error("its name is not UTF-8")]
    NameEncoding,
    #[error("its name contains the control character {0:?}")]
    NameControl(char),
    /// The path is absolute, such as `/etc/passwd`.
    #[error("its name is absolute")]
    Absolute,
    /// The path starts with a drive letter, such as `C:\Windows`.
    #[error("its name begins with a drive letter")]
    Drive,
    /// The name contains a backslash. `a\b` is a file name on Linux but a nested path on Windows.
    #[error("its name contains a backslash")]
    Backslash,
    /// The path contains a `..` component, such as `a/../../b`.
    #[error("its name contains ..")]
    Traversal,
    /// The path is not in canonical form, such as `a//b` or `./a`.
    #[error("its path has an empty or . component")]
    EmptyPart,
    #[error("it is {depth} levels deep, at most {max} are allowed")]
    TooDeep { depth: usize, max: usize },
    #[error("its name is a duplicate")]
    Duplicate,
    /// Two names, such as `README` and `readme`, collide on case-insensitive file systems.
    #[error("its name differs from {0} only in case")]
    CaseConflict(String),
    /// A path is used as both a file and a directory, as with the files `a` and `a/b`.
    #[error("it is both a file and a directory")]
    FileAndDir,
    /// The bundle's root directory is ambiguous, for example because the archive lists
    /// `a/bundle.conf` and then `bundle.conf`.
    #[error("it is outside the bundle root set by {0}; remove one of the two")]
    AmbiguousRoot(String),
    /// The archive entry is a symbolic or hard link.
    #[error("it is a link, and links are not allowed in bundles")]
    Link,
    /// A symlink points to one of its own ancestor directories.
    #[error("it is a link to a directory that contains it")]
    Loop,
    #[error("it is a {0}, only files and directories are allowed in bundles")]
    Special(&'static str),
    #[error("it is a directory entry with a nonzero size")]
    DirContent,
    #[error("it is encrypted")]
    Encrypted,
    /// The compression method is unsupported. Entries must be stored or deflated.
    #[error("its compression method {0} is not supported")]
    Method(u16),
    /// Several entries share the same data, which lets a zip bomb expand to any size.
    #[error("its content overlaps another entry")]
    Overlap,
    /// The entry's local header does not match its central directory header.
    #[error("its {0} differs between the local header and the central directory")]
    HeaderMismatch(&'static str),
    /// The content size differs from the size declared in the central directory.
    #[error("it has {found} than the declared {stated} bytes")]
    Size {
        /// Whether the entry has `more` or `fewer` bytes than declared, as a word for the error
        /// message.
        found: &'static str,
        stated: u64,
    },
    #[error("its checksum does not match")]
    Checksum,
    #[error("its compressed content is corrupt")]
    Corrupt,
    #[error("it unpacks to more than {0} times its size")]
    Ratio(u64),
    /// The total uncompressed size, up to and including this entry, exceeds the limit.
    #[error("the archive unpacks to more than {0} bytes")]
    TotalTooLarge(u64),
    /// The archive entry is larger than the caller's size limit for reading it into memory.
    #[error("it has more than {0} bytes")]
    TooLarge(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(all: &[&str]) -> Result<u64, EntryError> {
        let paths: Vec<(EntryPath, bool)> = all
            .iter()
            .map(|text| (text.trim_end_matches('/').parse().unwrap(), text.ends_with('/')))
            .collect();
        check_names(paths.iter().map(|(path, is_dir)| EntryName { path, is_dir: *is_dir }))
            .map_err(|(_, rule)| rule)
    }

    #[test]
    fn unsafe_paths_are_rejected() {
        let cases = [
            ("", EntryError::NameEmpty),
            ("/etc/passwd", EntryError::Absolute),
            ("a/../../b", EntryError::Traversal),
            ("..", EntryError::Traversal),
            ("a//b", EntryError::EmptyPart),
            ("./a", EntryError::EmptyPart),
            ("a/", EntryError::EmptyPart),
            ("C:/x", EntryError::Drive),
            ("c:x", EntryError::Drive),
            ("a\\b", EntryError::Backslash),
            ("a\0b", EntryError::NameControl('\0')),
            ("a\nb", EntryError::NameControl('\n')),
            ("a\u{1b}[2J", EntryError::NameControl('\u{1b}')),
        ];

        for (text, rule) in cases {
            assert_eq!(text.parse::<EntryPath>(), Err(rule), "{text:?}");
        }
        assert!("a/".repeat(40).trim_end_matches('/').parse::<EntryPath>().is_err());
        assert!("x".repeat(256).parse::<EntryPath>().is_err());
        assert!("x/".repeat(600).parse::<EntryPath>().is_err());
        assert!("shop/lib/a b…c.jar".parse::<EntryPath>().is_ok());
    }

    #[test]
    fn conflicting_names_are_rejected() {
        assert_eq!(names(&["a", "b", "a"]), Err(EntryError::Duplicate));
        assert_eq!(names(&["a/", "a"]), Err(EntryError::Duplicate));
        assert_eq!(
            names(&["a/README", "b", "a/readme"]),
            Err(EntryError::CaseConflict("\"README\"".into()))
        );
        assert_eq!(names(&["A/x", "a/y"]), Err(EntryError::CaseConflict("\"A\"".into())));
        assert_eq!(names(&["ä/x", "Ä/y"]), Err(EntryError::CaseConflict("\"ä\"".into())));
        assert_eq!(names(&["a/b", "a", "a!"]), Err(EntryError::FileAndDir));
    }

    #[test]
    fn implicit_directories_are_counted_once() {
        assert_eq!(names(&["a/b/c", "a/b/d", "a/e", "a/"]), Ok(5));
        assert_eq!(names(&[]), Ok(0));
    }

    #[test]
    fn the_digest_follows_the_last_dash() {
        let digest = Digest::of(b"shop");
        for label in ["shop", "shop-1.4.0", "shop-v1", "a-b-c", ""] {
            let name = ArchiveName::new(label, digest);
            assert_eq!(name.to_string().parse(), Ok(name));
        }
    }

    #[test]
    fn a_name_without_digest_is_rejected() {
        assert_eq!("shop".parse::<ArchiveName>(), Err(ArchiveNameError::Extension));
        for text in ["shop.zip", "shop-1.zip", ".zip"] {
            let parsed = text.parse::<ArchiveName>();
            assert!(matches!(parsed, Err(ArchiveNameError::Digest(_))), "{text}");
        }
    }
}
