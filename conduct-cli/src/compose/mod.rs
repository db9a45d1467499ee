//! Compose files on this machine: finding them, building and packing their services, and comparing those
//! with the cluster. What the files mean is in `conduct-compose`.

mod build;
mod files;
mod plan;
mod volumes;

pub(crate) use files::{FileOptions, default_file, no_service, read_text, usage};
pub(crate) use plan::{Plan, PlanOptions, Step, changed_secrets, pack_service, record_of};
pub(crate) use volumes::{create_volumes, say_host_folders};
