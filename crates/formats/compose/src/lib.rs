//! Reads Compose files into a [`Project`]. A service becomes the bundle `PROJECT-SERVICE` of the system
//! `PROJECT`: its image is the archive, and its settings and mounted files are the configuration.
//!
//! A [`Reader`] makes one document of the texts (`yaml`, `syntax`, `document`, `numbered`). `project`, `service`, `mounts`,
//! `kernel` and `networking` say what its keys mean, and [`overlay()`] writes that as `bundle.conf`. The files that a
//! project names come through a [`Disk`], so this crate opens none itself.

mod build;
mod document;
mod folder;
mod kernel;
mod mounts;
mod networking;
mod normal;
mod numbered;
mod overlay;
mod project;
mod record;
mod service;
mod sidecars;
mod syntax;
mod yaml;

pub use build::{Build, Dockerfile};
pub use document::{Problems, Reader};
pub use folder::{Disk, Entry, Folder, read_text};
pub use mounts::replaced_volume;
pub use overlay::{Base, overlay};
pub use project::{Project, is_project_name, name_of_folder};
pub use record::{ANNOTATION, Record, export};
pub use service::{
    FirstFiles, IMAGE_COMPONENT, Origin, PullPolicy, Service, TrackedVolume, Update,
    sidecar_component,
};
pub use sidecars::{SIDECARS_ANNOTATION, add_sidecar_image};
pub use syntax::{Environment, Variables};
pub use yaml::{Mistake, field};
