//! Container images as files, as written by `docker save`, `skopeo`, `umoci` and `buildah`.
//!
//! An image is read from [`Files`], a folder or a tar. It is an OCI [`Layout`] or a
//! [`DockerArchive`]. Both convert to an [`Export`]: the files of an OCI layout with exactly one
//! image. Bundles contain images in this form, with their layers or without. On Linux, `unpack` turns
//! layers into folders for a root file system. This crate knows neither registries nor container engines.
//!
//! Blobs are streamed and their digests are checked meanwhile: reading a damaged blob fails at its
//! end at the latest.

pub mod copy;
mod docker;
mod error;
mod export;
mod files;
mod layout;
mod platform;
mod spec;
mod streams;

#[cfg(target_os = "linux")]
pub mod unpack;

pub use docker::{DockerArchive, DockerChoice};
pub use error::ImageError;
pub use export::{Export, ExportFile, Image, ImageTexts, portable_config};
pub use files::{FileReader, Files, Kind, TarEntry, TarIndex};
pub use layout::{Layer, Layout, LayoutImage};
pub use platform::{Platform, PlatformError};
pub use spec::{
    Descriptor, Healthcheck, ImageConfig, Index, Manifest, Reference, RunConfig, or_null,
};
pub use streams::{StoredGzip, Verified, decode, is_compressed};
