//! Bundles: the descriptor `bundle.conf`, and the archives that contain bundles.
//!
//! [`conf`] reads a `bundle.conf` into a [`conduct_model::Descriptor`] and reports all mistakes at
//! once. It has no side effects.
//!
//! [`archive`] writes zip files whose bytes depend only on their content, reads zip files of
//! strangers, and unpacks them safely. It streams, so it needs little memory for archives of any
//! size.
//!
//! ```
//! use std::io::Cursor;
//! use conduct_bundle::archive::{Archive, Limits, Mode, Packing, Stamp};
//! use conduct_bundle::conf;
//!
//! let mut packing = Packing::new("shop", Stamp::EARLIEST)?;
//! packing.bytes("bundle.conf", Mode::FILE, "name = shop, memory = much")?;
//! packing.bytes("shop/bin/shop", Mode::PROGRAM, "#!/bin/sh\nexec sleep 60\n")?;
//! let mut bytes = Vec::new();
//! let written = packing.write_to(&mut bytes)?;
//!
//! let archive = Archive::open(Cursor::new(bytes), Limits::default())?;
//! archive.verify(written.digest)?;
//! let reading = conf::read(&archive.conf()?.unwrap(), None);
//! assert!(reading.errors().any(|error| error.to_string().starts_with(
//!     "bundle.conf:1:23: memory must be a size such as 384 MiB"
//! )));
//! # Ok::<(), conduct_bundle::archive::ArchiveError>(())
//! ```

pub mod archive;
pub mod conf;
#[doc(hidden)]
pub mod fuzz;
