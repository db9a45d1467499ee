//! The replicated objects that describe the off-site backup. Backups exclude them, so a restored
//! cluster can read the destination, but never writes to it.

use conduct_model::{VolumeEpoch, VolumeId, WallTime};
use conduct_node::{Object, View};
use serde::{Deserialize, Serialize};

/// Name of the cluster state in the backup. It cannot collide with a volume, which has a slash.
pub const CLUSTER: &str = "cluster";

/// Stored under [`CLUSTER`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OffsiteSettings {
    /// Random ID that marks this cluster's backups. The recovery key and the CA cannot do that,
    /// because a restore copies them.
    pub writer: String,
    /// Where to write, or `None` if backups are disabled. The credentials are in a secret.
    pub location: Option<String>,
    pub changed_at: WallTime,
}

impl Object for OffsiteSettings {
    const KIND: &'static str = "offsite-settings";
}

impl OffsiteSettings {
    pub fn enabled(view: &View) -> Option<OffsiteSettings> {
        view.objects.get::<OffsiteSettings>(CLUSTER).filter(|settings| settings.location.is_some())
    }
}

/// What the destination has of the cluster state or of one volume. Stored under [`item_name`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OffsiteRecord {
    location: Option<String>,
    /// Epoch at which the volume was created.
    origin: Option<VolumeEpoch>,
    /// Time of the newest snapshot in the destination.
    pub taken_at: Option<WallTime>,
    pub verified_at: Option<WallTime>,
    /// Error message of the last attempt, if it failed.
    pub failure: Option<String>,
    /// The error that the last verification found.
    pub damage: Option<String>,
}

impl Object for OffsiteRecord {
    const KIND: &'static str = "offsite-record";
}

impl OffsiteRecord {
    /// Returns the record of a volume, or of the cluster state for `None`. It is empty if the stored
    /// one describes an earlier destination or a removed volume with the same name.
    pub fn get(view: &View, volume: Option<&VolumeId>) -> OffsiteRecord {
        let location = OffsiteSettings::enabled(view).and_then(|settings| settings.location);
        let origin = volume.and_then(|volume| view.volumes.get(volume)?.decided.as_ref()?.origin);
        view.objects
            .get::<OffsiteRecord>(&item_name(volume))
            .filter(|record| record.location == location && record.origin == origin)
            .unwrap_or(OffsiteRecord { location, origin, ..OffsiteRecord::default() })
    }
}

pub fn item_name(volume: Option<&VolumeId>) -> String {
    volume.map_or_else(|| CLUSTER.to_owned(), ToString::to_string)
}
