//! Restores volumes. A backup only lists them; their data comes from volume snapshots.

use std::time::Duration;

use conduct_api::{SavedState, SavedVolume, SnapshotList, Timestamp, VolumeAction, VolumeChange};
use conduct_client::Client;
use conduct_model::{SortedMap, SortedSet};

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, sanitize, times};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the volumes in `desired` that do not exist in the cluster.
pub(super) fn missing<'s>(current: &SavedState, desired: &'s SavedState) -> Vec<&'s SavedVolume> {
    desired.volumes.iter().filter(|volume| !current.has_volume(&volume.name)).collect()
}

/// Marks the volumes as awaiting a restore, so that starting a bundle does not create them empty.
pub(super) async fn reserve(volumes: &[&SavedVolume], client: &Client) -> Result<(), Error> {
    let known = client.volumes().await?;
    for SavedVolume { name, .. } in volumes {
        if !known.iter().any(|volume| volume.id == *name && volume.next_copy.is_some()) {
            client.change_volume(name, &VolumeChange::new(VolumeAction::AwaitRestore)).await?;
        }
    }
    Ok(())
}

/// Restores each volume from its latest snapshot and waits without a timeout. Returns the name and
/// error message of each volume that could not be restored.
pub(super) async fn restore(
    volumes: &[&SavedVolume],
    desired: &SavedState,
    session: &mut Session<'_>,
) -> Result<Vec<(String, String)>, Error> {
    let client = session.client()?;
    let mut running = SortedMap::new();
    let mut failed = Vec::new();
    for volume in volumes {
        match start_restore(volume, session).await {
            Ok(taken_at) => _ = running.insert(volume.name.clone(), taken_at),
            Err(error) if error.is_unreachable() => return Err(error),
            Err(error) => failed.push((volume.name.clone(), error.into_failure().message)),
        }
    }

    // The intervals of the volumes differ, or the cluster was lost between their uploads.
    for bundle in desired.bundles.iter().filter(|bundle| bundle.scale > Some(0)) {
        let times: SortedSet<Timestamp> =
            bundle.volumes.iter().filter_map(|name| *running.get(name)?).collect();
        if times.len() > 1 {
            let command = session.command(&format!("volume restore {}", bundle.volumes.join(" ")));
            session.output.warning(sanitize(&format!(
                "the volumes of {} are from different times; if they must match, run: {command}",
                bundle.name
            )));
        }
    }

    for name in running.keys() {
        let volume = loop {
            match client.volume(name).await? {
                volume if volume.next_copy.is_none() => break volume,
                _ => session.output.status(format_args!("restoring the volume {}", sanitize(name))),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        if volume.copy.is_none() {
            failed.push((name.clone(), sanitize(&volume.failure.unwrap_or(volume.state))));
        }
    }
    Ok(failed)
}

/// Returns the time of the snapshot, unless the restore had already started.
async fn start_restore(
    saved: &SavedVolume,
    session: &mut Session<'_>,
) -> Result<Option<Timestamp>, Error> {
    let client = session.client()?;
    let name = &saved.name;
    // An earlier, interrupted run may already have started this restore.
    let volume = client.volume(name).await?;
    if volume.copy.or(volume.next_copy).is_some() {
        return Ok(None);
    }

    let snapshots = client.snapshots(name).await?;
    let latest = snapshots.find(SnapshotList::LATEST);
    let latest = latest.map_err(|_| Failure::new(Exit::NotFound, "no snapshot was found"))?;
    let change = VolumeChange {
        snapshot: Some(latest.id.clone()),
        size_bytes: saved.size_bytes,
        ..VolumeChange::new(VolumeAction::Restore)
    };
    client.change_volume(name, &change).await?;

    let id = latest.short_id();
    let age = times::age(&latest.taken_at.to_string());
    session
        .output
        .note(sanitize(&format!("Restoring {name} from the snapshot {id}, which is {age} old.")));
    Ok(Some(latest.taken_at))
}
