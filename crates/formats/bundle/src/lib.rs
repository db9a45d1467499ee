//! The bundle format: the `bundle.conf` descriptor and bundle archives.
//!
//! [`conf`] parses a `bundle.conf` into a [`conduct_model::ServiceSpec`], reporting all errors at
//! once. It has no side effects. [`spec`] encodes a spec, and [`rules`] validates one.
//!
//! [`archive`] writes reproducible zip files, and safely reads and extracts untrusted ones. Content
//! is streamed, so memory use stays low regardless of archive size.
//!
//! ```
//! use std::io::Cursor;
//! use conduct_bundle::archive::{Archive, ArchiveBuilder, Limits, Mode, ZipTime};
//! use conduct_bundle::conf;
//!
//! let mut builder = ArchiveBuilder::new("shop", ZipTime::EARLIEST)?;
//! builder.add_bytes("bundle.conf", Mode::FILE, "name = shop, memory = much")?;
//! builder.add_bytes("shop/bin/shop", Mode::EXECUTABLE, "#!/bin/sh\nexec sleep 60\n")?;
//! let mut bytes = Vec::new();
//! let written = builder.write_to(&mut bytes)?;
//!
//! let archive = Archive::open(Cursor::new(bytes), Limits::default())?;
//! archive.verify(written.digest)?;
//! let outcome = conf::read(&archive.conf()?.unwrap(), None);
//! assert!(outcome.errors().any(|error| error.to_string().starts_with(
//!     "bundle.conf:1:23: memory must be a size such as 384 MiB"
//! )));
//! # Ok::<(), conduct_bundle::archive::ArchiveError>(())
//! ```

pub mod archive;
pub mod conf;
#[doc(hidden)]
pub mod fuzz;
pub mod rules;
pub mod spec;
