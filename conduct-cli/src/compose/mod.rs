//! Client-side Compose support: locates the files, builds and packs their services, and diffs them
//! against the cluster. Parsing is implemented in `conduct-compose`.

mod build;
mod changes;
mod deletions;
mod files;
mod mounts;
mod plan;
mod promotion;
mod secrets;
mod volumes;
mod watch;

pub(crate) use build::{BuilderOption, ImageBuilder, image_name, local_tag};
pub(crate) use changes::{list_changes, warn_about_orphaned_volumes};
pub(crate) use deletions::{confirm_deletions, report_deletions};
pub(crate) use files::{
    FileOptions, LoadedProject, default_file, platform_of, read_text, service_not_found,
    usage_error,
};
pub(crate) use plan::{
    Plan, PlanOptions, Step, derive_service, fetch_record, prepare_one_off, pull_image,
};
pub(crate) use secrets::trim_line;
pub(crate) use volumes::{
    clone_volumes, create_volumes, prepare_volumes, report_bind_mounts, report_conflicts,
};
pub(crate) use watch::Watcher;
