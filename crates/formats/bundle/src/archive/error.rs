//! Errors and limits of archives.

use std::io;
use std::path::PathBuf;

use conduct_model::Digest;

use crate::archive::path::Rule;

#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// An entry breaks a rule. Nothing was unpacked.
    #[error("the archive is refused because of {entry}: {rule}")]
    Entry {
        /// Its name: quoted, shortened, without control characters.
        entry: String,
        rule: Rule,
    },
    #[error("the archive is refused: {0}")]
    Archive(Defect),
    /// The archive has another digest than its name or its sender stated.
    #[error("the archive has the digest {actual}, expected {expected}")]
    Digest { expected: Digest, actual: Digest },
    #[error("could not read the archive")]
    Read(#[source] io::Error),
    #[error("could not write the archive")]
    Write(#[source] io::Error),
    /// A file that is packed or unpacked.
    #[error("could not {doing} {path}", path = path.display())]
    File {
        /// A verb: `read`, `create` …
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A file changed while it was packed.
    #[error("{entry} changed while it was packed")]
    Changed { entry: String },
}

/// Errors of the archive as a whole.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    #[error("it is not a zip file")]
    NoZip,
    /// Readers could use different end records.
    #[error("it has more than one end record")]
    Ambiguous,
    #[error("it is split into several parts")]
    Disks,
    #[error("its {0} is damaged")]
    Damaged(&'static str),
    /// Counts also folders without an entry.
    #[error("it has more than {0} files and folders")]
    Entries(u64),
    #[error("its directory has {bytes} bytes, at most {max} are allowed")]
    Directory { bytes: u64, max: u64 },
    #[error("it has no bundle.conf")]
    NoConf,
    #[error("its bundle.conf is not UTF-8")]
    ConfEncoding,
    #[error("it names more than {0} layers")]
    Layers(usize),
}

impl ArchiveError {
    pub(crate) fn entry(entry: &[u8], rule: Rule) -> ArchiveError {
        ArchiveError::Entry { entry: quoted(entry), rule }
    }

    pub(crate) fn file(
        doing: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> ArchiveError {
        let path = path.into();
        move |source| ArchiveError::File { doing, path, source }
    }
}

/// Quotes and shortens a name, since names from strangers appear on terminals and in logs.
pub(crate) fn quoted(name: &[u8]) -> String {
    const SHOWN_CHARS_MAX: usize = 120;
    let text = String::from_utf8_lossy(name);
    if text.chars().count() <= SHOWN_CHARS_MAX {
        return format!("{text:?}");
    }
    let start: String = text.chars().take(SHOWN_CHARS_MAX).collect();
    format!("{start:?}…")
}

/// Limits for reading and unpacking an archive. Sizes are checked against the real content; the
/// stated sizes only allow to refuse earlier.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Total size of all files.
    pub total_bytes: u64,
    /// Unpacked bytes per packed byte, for each file and for the archive. Does not apply to the
    /// first [`Limits::RATIO_FREE_BYTES`].
    pub ratio: u64,
    /// Files and folders, including folders without an entry.
    pub entries: u64,
    /// Parts of a path. At most [`super::EntryPath::DEPTH_MAX`].
    pub depth: usize,
    /// Size of the archive's directory, which is read into memory.
    pub directory_bytes: u64,
    /// Size of `bundle.conf`.
    pub conf_bytes: u64,
}

impl Limits {
    /// Small files can compress to any ratio.
    pub const RATIO_FREE_BYTES: u64 = 1024 * 1024;
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            total_bytes: 4 << 30,
            ratio: 200,
            entries: 100_000,
            depth: super::EntryPath::DEPTH_MAX,
            directory_bytes: 16 << 20,
            conf_bytes: 64 * 1024,
        }
    }
}

/// Counts packed and unpacked bytes of one entry or of all.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Meter {
    pub(crate) packed: u64,
    pub(crate) unpacked: u64,
}

impl Meter {
    pub(crate) fn check(&self, limits: &Limits) -> Result<(), Rule> {
        if self.unpacked > limits.total_bytes {
            return Err(Rule::Total(limits.total_bytes));
        }
        let allowed = self.packed.saturating_mul(limits.ratio).max(Limits::RATIO_FREE_BYTES);
        if self.unpacked > allowed {
            return Err(Rule::Ratio(limits.ratio));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_content_with_a_high_compression_ratio_is_refused() {
        let limits = Limits::default();
        let check = |packed, unpacked| Meter { packed, unpacked }.check(&limits);
        assert_eq!(check(1000, 1 << 20), Ok(()));
        assert_eq!(check(1000, (1 << 20) + 1), Err(Rule::Ratio(200)));
        assert_eq!(check(10_000, 2_000_000), Ok(()));
        assert_eq!(check(u64::MAX, 4 << 30), Ok(()));
        assert_eq!(check(u64::MAX, (4 << 30) + 1), Err(Rule::Total(4 << 30)));
    }
}
