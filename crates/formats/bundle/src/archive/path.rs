//! Names in archives, and names of archives. Reading and writing use the same checks.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use conduct_model::{Digest, DigestError};

/// The path of an entry: relative, UTF-8, separated by `/`. It leads out of the target folder on no
/// system.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct EntryPath(String);

impl EntryPath {
    /// Maximum length of a path.
    pub const BYTES_MAX: usize = 1024;
    /// Maximum length of one part, as in common file systems.
    pub const PART_BYTES_MAX: usize = 255;
    /// Maximum number of parts, including the file name.
    pub const DEPTH_MAX: usize = 32;

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// From the outermost folder to the file name.
    pub fn parts(&self) -> impl Iterator<Item = &str> {
        self.0.split('/')
    }

    /// The last part.
    pub fn name(&self) -> &str {
        self.0.rsplit('/').next().unwrap_or(&self.0)
    }

    /// `None` at the top level.
    pub fn folder(&self) -> Option<&str> {
        self.0.rsplit_once('/').map(|(folder, _)| folder)
    }

    /// The path relative to `folder`. An empty folder means the top level.
    pub fn below(&self, folder: &str) -> Option<&str> {
        if folder.is_empty() {
            return Some(&self.0);
        }
        self.0.strip_prefix(folder)?.strip_prefix('/')
    }

    /// Parses a name of an archive.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<EntryPath, Rule> {
        std::str::from_utf8(bytes).map_err(|_| Rule::NameEncoding)?.parse()
    }
}

impl FromStr for EntryPath {
    type Err = Rule;

    fn from_str(text: &str) -> Result<EntryPath, Rule> {
        if text.is_empty() {
            return Err(Rule::NameEmpty);
        }
        if text.len() > EntryPath::BYTES_MAX {
            return Err(Rule::NameLong { bytes: text.len(), max: EntryPath::BYTES_MAX });
        }
        if let Some(control) = text.chars().find(|c| c.is_control()) {
            return Err(Rule::NameControl(control));
        }
        if has_drive(text) {
            return Err(Rule::Drive);
        }
        if text.contains('\\') {
            return Err(Rule::Backslash);
        }
        if text.starts_with('/') {
            return Err(Rule::Absolute);
        }
        text.split('/').try_for_each(check_part)?;
        let depth = text.split('/').count();
        if depth > EntryPath::DEPTH_MAX {
            return Err(Rule::Deep { depth, max: EntryPath::DEPTH_MAX });
        }
        Ok(EntryPath(text.to_owned()))
    }
}

fn check_part(part: &str) -> Result<(), Rule> {
    match part {
        ".." => Err(Rule::Outside),
        "" | "." => Err(Rule::EmptyPart),
        long if long.len() > EntryPath::PART_BYTES_MAX => {
            Err(Rule::NameLong { bytes: long.len(), max: EntryPath::PART_BYTES_MAX })
        }
        _ => Ok(()),
    }
}

/// On Windows, `c:x` names a drive and `x:y` a hidden stream of the file `x`.
fn has_drive(text: &str) -> bool {
    let bytes = text.as_bytes();
    let drive = bytes.len() >= 2 && bytes[0].is_ascii_alphabetic() && bytes[1] == b':';
    drive || (cfg!(windows) && text.contains(':'))
}

/// For searching maps by text.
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

/// An entry for [`check_names`].
pub(crate) struct Named<'a> {
    pub(crate) path: &'a EntryPath,
    pub(crate) is_folder: bool,
}

/// Refuses names that cannot exist together on every file system: equal names, names that differ
/// only in case, and a file where another entry needs a folder. Returns the number of files and
/// folders, including folders without an entry.
///
/// After sorting by lower-case parts, entries with the same parent folders are neighbours. So each
/// is compared only with the one before it, and no table of folders is needed.
pub(crate) fn check_names<'a>(
    entries: impl IntoIterator<Item = Named<'a>>,
) -> Result<u64, (&'a EntryPath, Rule)> {
    let mut sorted: Vec<(String, Named<'a>)> =
        entries.into_iter().map(|entry| (folded(entry.path), entry)).collect();
    sorted.sort_by(|(a, _), (b, _)| a.cmp(b));

    let mut count = 0;
    let mut previous: Option<&(String, Named<'a>)> = None;
    for current in &sorted {
        let shared = match previous {
            None => 0,
            Some(before) => compare(before, current).map_err(|rule| (current.1.path, rule))?,
        };
        count += (current.1.path.parts().count() - shared) as u64;
        previous = Some(current);
    }
    Ok(count)
}

/// The number of parts that two neighbours share.
fn compare(before: &(String, Named<'_>), current: &(String, Named<'_>)) -> Result<usize, Rule> {
    let folded_parts = before.0.split(SEPARATOR).zip(current.0.split(SEPARATOR));
    let shared = folded_parts.take_while(|(a, b)| a == b).count();
    let (first, second) = (before.1.path, current.1.path);
    for (a, b) in first.parts().zip(second.parts()).take(shared) {
        if a != b {
            return Err(Rule::Twin(format!("{a:?}")));
        }
    }
    let (first_depth, second_depth) = (first.parts().count(), second.parts().count());
    if shared == first_depth && shared == second_depth {
        return Err(Rule::Twice);
    }
    if shared == first_depth && !before.1.is_folder {
        return Err(Rule::FileAndFolder);
    }
    Ok(shared)
}

/// Sorts before every character of a name, so that a folder comes right before its content.
const SEPARATOR: char = '\0';

fn folded(path: &EntryPath) -> String {
    path.as_str().to_lowercase().replace('/', "\0")
}

/// The file name of an archive: `<label>-<digest>.zip` or `<digest>.zip`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ArchiveName {
    /// Text before the digest. Can be empty.
    pub label: String,
    pub digest: Digest,
}

/// Why a file name contains no digest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveNameError {
    #[error("the file name does not end in .zip")]
    Ending,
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
        let stem = text.strip_suffix(".zip").ok_or(ArchiveNameError::Ending)?;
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

/// File name of the descriptor. It also marks the root of a bundle.
pub const CONF_NAME: &str = "bundle.conf";

/// In the folder of an image whose layers are not in the archive. Each line has the digest and the size
/// of a layer that the cluster stores.
pub const LAYERS_NAME: &str = "cluster-layers";
/// The script that runs before a start.
pub const SCRIPT_NAME: &str = "runtime-config.sh";

/// Rules for entries. Attacks with archives have used each of them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rule {
    #[error("its name is empty")]
    NameEmpty,
    #[error("its name is too long: {bytes} bytes, at most {max}")]
    NameLong {
        bytes: usize,
        /// The limit for a path or one of its parts.
        max: usize,
    },
    #[error("its name is not UTF-8")]
    NameEncoding,
    #[error("its name contains the control character {0:?}")]
    NameControl(char),
    /// `/etc/passwd`.
    #[error("its name is absolute")]
    Absolute,
    /// `C:\Windows`.
    #[error("its name begins with a drive letter")]
    Drive,
    /// `a\b`: one name on Linux, a path on Windows.
    #[error("its name contains a backslash")]
    Backslash,
    /// `a/../../b`.
    #[error("its name contains ..")]
    Outside,
    /// `a//b` or `./a`: other spellings of a path.
    #[error("its name has an empty part or a lone dot")]
    EmptyPart,
    #[error("it is {depth} levels deep, at most {max} are allowed")]
    Deep { depth: usize, max: usize },
    #[error("its name occurs twice")]
    Twice,
    /// `README` and `readme`: the same file on some file systems.
    #[error("its name differs from {0} only in upper and lower case")]
    Twin(String),
    /// The file `a` and the file `a/b`.
    #[error("it is a file and a folder at once")]
    FileAndFolder,
    /// `bundle.conf` after `a/bundle.conf`.
    #[error("it is outside of the folder of {0}, which comes first; remove one of the two")]
    SecondRoot(String),
    /// A symbolic or hard link.
    #[error("it is a link, and links are not allowed in bundles")]
    Link,
    /// A folder that contains itself through a link.
    #[error("it is a link to a folder that contains it")]
    Loop,
    #[error("it is a {0}, only files and folders are allowed in bundles")]
    Special(&'static str),
    #[error("it is a folder with content")]
    FolderContent,
    #[error("it is encrypted")]
    Encrypted,
    /// Only uncompressed and deflated entries are supported.
    #[error("its compression method {0} is not supported")]
    Method(u16),
    /// Bytes that several entries share. Such archives can unpack to any size.
    #[error("its content overlaps another entry")]
    Overlap,
    /// An entry is described in two places, which must agree.
    #[error("its header and the directory disagree about its {0}")]
    Disagree(&'static str),
    /// The directory states another size.
    #[error("it has {found} than the {stated} bytes that the directory states")]
    Size {
        /// `more` or `fewer`.
        found: &'static str,
        stated: u64,
    },
    #[error("its checksum is wrong")]
    Checksum,
    #[error("its compressed content is damaged")]
    Damaged,
    #[error("it unpacks to more than {0} times its size")]
    Ratio(u64),
    /// The total size of the unpacked archive, up to this entry.
    #[error("the archive unpacks to more than {0} bytes")]
    Total(u64),
    /// More than the caller reads into memory.
    #[error("it has more than {0} bytes")]
    Large(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(all: &[&str]) -> Result<u64, Rule> {
        let paths: Vec<(EntryPath, bool)> = all
            .iter()
            .map(|text| (text.trim_end_matches('/').parse().unwrap(), text.ends_with('/')))
            .collect();
        check_names(paths.iter().map(|(path, is_folder)| Named { path, is_folder: *is_folder }))
            .map_err(|(_, rule)| rule)
    }

    #[test]
    fn a_path_that_can_leave_the_target_folder_is_refused() {
        let cases = [
            ("", Rule::NameEmpty),
            ("/etc/passwd", Rule::Absolute),
            ("a/../../b", Rule::Outside),
            ("..", Rule::Outside),
            ("a//b", Rule::EmptyPart),
            ("./a", Rule::EmptyPart),
            ("a/", Rule::EmptyPart),
            ("C:/x", Rule::Drive),
            ("c:x", Rule::Drive),
            ("a\\b", Rule::Backslash),
            ("a\0b", Rule::NameControl('\0')),
            ("a\nb", Rule::NameControl('\n')),
            ("a\u{1b}[2J", Rule::NameControl('\u{1b}')),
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
    fn names_that_cannot_exist_together_are_refused() {
        assert_eq!(names(&["a", "b", "a"]), Err(Rule::Twice));
        assert_eq!(names(&["a/", "a"]), Err(Rule::Twice));
        assert_eq!(names(&["a/README", "b", "a/readme"]), Err(Rule::Twin("\"README\"".into())));
        assert_eq!(names(&["A/x", "a/y"]), Err(Rule::Twin("\"A\"".into())));
        assert_eq!(names(&["ä/x", "Ä/y"]), Err(Rule::Twin("\"ä\"".into())));
        assert_eq!(names(&["a/b", "a", "a!"]), Err(Rule::FileAndFolder));
    }

    #[test]
    fn folders_without_an_entry_are_counted_once() {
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
    fn a_name_without_digest_is_refused() {
        assert_eq!("shop".parse::<ArchiveName>(), Err(ArchiveNameError::Ending));
        for text in ["shop.zip", "shop-1.zip", ".zip"] {
            let parsed = text.parse::<ArchiveName>();
            assert!(matches!(parsed, Err(ArchiveNameError::Digest(_))), "{text}");
        }
    }
}
