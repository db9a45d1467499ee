//! Applications in Compose files. A service becomes the bundle `PROJECT-SERVICE` of the system `PROJECT`:
//! its image is the archive, and its settings and mounted files are the configuration.
//!
//! | step | files |
//! |---|---|
//! | from texts to one document | `yaml`, `syntax`, `folder`, `document` |
//! | from the document to `bundle.conf` | `project`, `service`, `overlay` |
//! | archives, compared with the cluster | `build`, `release`, `plan` |
//! | changing the cluster | `apply`, `retry` |

mod apply;
mod build;
mod document;
mod folder;
mod overlay;
mod plan;
mod project;
mod release;
mod retry;
mod service;
mod syntax;
mod yaml;

pub(crate) use apply::Applier;
pub(crate) use folder::read_text;
pub(crate) use plan::{Action, Plan, PlanOptions};
pub(crate) use project::{FileOptions, default_file, name_of_folder};
pub(crate) use release::{export, in_stop_order, releases_of};
pub(crate) use retry::retry;
