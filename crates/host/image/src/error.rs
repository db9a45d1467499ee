//! Errors of reading and unpacking images.

use std::io;
use std::path::PathBuf;

use conduct_model::Digest;

use crate::Platform;

#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("could not read {path}")]
    Read {
        /// The folder, the tar, or a file in it.
        path: String,
        source: io::Error,
    },
    #[error("could not write {path}")]
    Write { path: PathBuf, source: io::Error },
    #[error("the disk has no room for the unpacked image; conduct node df shows what takes it")]
    NoRoom,
    #[error("a layer looks like a decompression bomb: it expands to more than {mebibytes} MiB")]
    Bomb { mebibytes: u64 },
    #[error("the image has no file {0}")]
    Missing(String),
    #[error("could not parse {file} of the image")]
    Json { file: String, source: serde_json::Error },
    /// The image exceeds a limit.
    #[error("{what} exceeds {max}")]
    TooLarge {
        what: String,
        /// The limit, with its unit.
        max: String,
    },
    /// The content of a blob does not match its digest.
    #[error("{blob} is damaged: its contents hash to {actual}, expected {expected}")]
    Digest { blob: String, expected: Digest, actual: Digest },
    #[error("the image has no tag {wanted}, only {}", list(.present))]
    NoTag { wanted: String, present: Vec<String> },
    #[error("the image layout contains no image")]
    Empty,
    #[error("the archive has no image {wanted}, only {}", list(.present))]
    NoImage { wanted: String, present: Vec<String> },
    #[error("the image is not made for {wanted}, only for {}", list(.present))]
    NoPlatform { wanted: Platform, present: Vec<String> },
    #[error("{what} is not supported: {why}")]
    Unsupported { what: String, why: String },
    #[error("a layer entry is rejected because {why}: {entry:?}")]
    Refused { entry: String, why: String },
}

impl ImageError {
    pub(crate) fn read(path: impl Into<String>) -> impl FnOnce(io::Error) -> ImageError {
        let path = path.into();
        // Readers wrap an ImageError into an io::Error. This unwraps it.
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
