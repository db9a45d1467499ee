//! Bundle archives: content-addressed zip files.
//!
//! This module implements the zip format directly and uses a library only for decompression. A
//! bundle is identified by its digest, so the output must stay byte-for-byte reproducible across
//! versions, which no zip library guarantees. Libraries also parse leniently, whereas an untrusted
//! archive must be rejected if two readers could interpret it differently.

mod error;
#[cfg(unix)]
mod extract;
mod format;
mod path;
mod reader;
mod trailer;
mod writer;

pub use error::{ArchiveError, Defect, Limits};
#[cfg(unix)]
pub use extract::{Extracted, extract};
pub use format::{Entry, Mode, ZipTime};
pub use path::{
    ArchiveName, ArchiveNameError, CONF_NAME, EntryError, EntryPath, LAYERS_NAME, SCRIPT_NAME,
    SPEC_NAME,
};
pub use reader::{Archive, Content, ContentInfo, EntryReader, FileContent};
pub use trailer::{Trailer, find_trailer, trailer_text};
pub use writer::{ArchiveBuilder, Item, WrittenArchive};
