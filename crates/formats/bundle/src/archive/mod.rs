//! Bundle archives: zip files that are identified by their digest.
//!
//! This module reads and writes the zip format itself. The digest identifies a bundle, so the same
//! content must give the same bytes for ever, which no library promises. And an archive from a
//! stranger must be refused when two readers could understand it differently, while libraries read
//! what they can. Only decompression is left to a library.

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
pub use format::{Entry, Mode, Stamp};
pub use path::{
    ArchiveName, ArchiveNameError, CONF_NAME, EntryPath, LAYERS_NAME, Rule, SCRIPT_NAME,
};
pub use reader::{Archive, Content, EntryReader, FileContent, Measure};
pub use trailer::{FoundTrailer, find_trailer, trailer_text};
pub use writer::{Item, Packing, Written};
