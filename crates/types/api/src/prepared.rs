//! What `conduct` prints when a node runs it with `--prepare`. The archives that these documents
//! refer to are files in the working directory, named after their digests.

use conduct_model::BundleId;
use serde::{Deserialize, Serialize};

use crate::projects::ProjectApply;
use crate::volumes::VolumeChange;

/// The output of `conduct up --prepare`.
#[derive(Debug, Serialize, Deserialize)]
pub struct PreparedRelease {
    pub request: ProjectApply,
    /// IDs of the bundles that the cluster does not have yet.
    pub uploads: Vec<BundleId>,
    pub volumes: Vec<NewVolume>,
}

/// A volume to create before a release starts.
#[derive(Debug, Serialize, Deserialize)]
pub struct NewVolume {
    /// Volume name, without the project prefix.
    pub name: String,
    pub change: VolumeChange,
    /// Name of an earlier volume in the list whose node this one must share.
    pub beside: Option<String>,
}
