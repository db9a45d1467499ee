//! Errors that can occur while reading or unpacking an image.

use std::io;
use std::path::PathBuf;

use conduct_model::Digest;

use crate::Platform;

#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("could not read {path}")]
    Read {
        /// Path of the image directory or tar archive, or of a file inside it.
        path: String,
        source: io::Error,
    },
    #[error("could not write {path}")]
    Write { path: PathBuf, source: io::Error },
    #[error("not enough disk space to unpack the image; run conduct node df to see disk usage")]
    NoSpace,
    #[error("a layer looks like a decompression bomb: it expands to more than {mebibytes} MiB")]
    DecompressionBomb { mebibytes: u64 },
    #[error("the image has no file {0}")]
    Missing(String),
    #[error("could not parse {file} in the image")]
    Json { file: String, source: serde_json::Error },
    /// The image exceeds a limit.
    #[error("{what} exceeds {max}")]
    TooLarge {
        what: String,
        /// The limit that the image exceeded, as text with a unit.
        max: String,
    },
    /// The content of a blob does not match its digest.
    #[error("{blob} is corrupt: its contents hash to {actual}, expected {expected}")]
    Digest { blob: String, expected: Digest, actual: Digest },
    #[error("the image has no tag {wanted}, only {}", list(.present))]
    NoTag { wanted: String, present: Vec<String> },
    #[error("the image layout contains no image")]
    Empty,
    #[error("the archive has no image {wanted}, only {}", list(.present))]
    NoImage { wanted: String, present: Vec<String> },
    #[error("the image is not available for {wanted}, only for {}", list(.present))]
    NoPlatform { wanted: Platform, present: Vec<String> },
    #[error("{what} is not supported: {reason}")]
    Unsupported { what: String, reason: String },
    #[error("a layer entry was rejected because {reason}: {entry:?}")]
    Rejected { entry: String, reason: String },
    #[error("the layer entry {0:?} is a hard link to a missing file")]
    MissingLinkTarget(String),
}

impl ImageError {
    pub(crate) fn read(path: impl Into<String>) -> impl FnOnce(io::Error) -> ImageError {
        let path = path.into();
        // Recover an `ImageError` that a reader has wrapped in an `io::Error`.
        move |source| match source.downcast::<ImageError>() {
            Ok(error) => error,
            Err(source) => ImageError::Read { path, source },
        }
    }
}

impl From<ImageError> for io::Error {
    fn from(error: ImageError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "nothing".to_owned() } else { names.join(", ") }
}
