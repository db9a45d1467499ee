//! A backup names volumes, and their snapshots have the data.

use std::time::Duration;

use conduct_api::{SavedState, SavedVolume, SnapshotList, VolumeAction, VolumeChange};
use conduct_client::Client;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, plain, times};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The volumes of `wanted` that the cluster does not have.
pub(super) fn missing<'s>(present: &SavedState, wanted: &'s SavedState) -> Vec<&'s SavedVolume> {
    wanted.volumes.iter().filter(|it| !present.has_volume(&it.name)).collect()
}

/// From now on no start of a bundle creates these volumes empty.
pub(super) async fn reserve(volumes: &[&SavedVolume], client: &Client) -> Result<(), Error> {
    let known = client.volumes().await?;
    for SavedVolume { name, .. } in volumes {
        if !known.iter().any(|it| it.id == *name && it.next_copy.is_some()) {
            client.change_volume(name, &VolumeChange::new(VolumeAction::AwaitRestore)).await?;
        }
    }
    Ok(())
}

/// Restores each volume from its latest snapshot, and waits as long as that takes. Returns the names of
/// those that are still missing, with the reasons.
pub(super) async fn restore(
    volumes: &[&SavedVolume],
    session: &mut Session<'_>,
) -> Result<Vec<(String, String)>, Error> {
    let client = session.client()?;
    let (mut running, mut failed) = (Vec::new(), Vec::new());
    for volume in volumes {
        match begin(volume, session).await {
            Ok(()) => running.push(&volume.name),
            Err(error) if error.is_unreachable() => return Err(error),
            Err(error) => failed.push((volume.name.clone(), error.into_failure().message)),
        }
    }
    for name in running {
        let volume = loop {
            match client.volume(name).await? {
                volume if volume.next_copy.is_none() => break volume,
                _ => session.output.status(format_args!("restoring the volume {}", plain(name))),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        if volume.copy.is_none() {
            failed.push((name.clone(), plain(&volume.failure.unwrap_or(volume.state))));
        }
    }
    Ok(failed)
}

async fn begin(saved: &SavedVolume, session: &mut Session<'_>) -> Result<(), Error> {
    let (client, name) = (session.client()?, &saved.name);
    // An interrupted restore may have begun it.
    let volume = client.volume(name).await?;
    if volume.copy.or(volume.next_copy).is_some() {
        return Ok(());
    }
    let snapshots = client.snapshots(name).await?;
    let latest = snapshots.find(SnapshotList::LATEST);
    let latest = latest.map_err(|_| Failure::new(Exit::NotFound, "no snapshot of it was found"))?;
    let change = VolumeChange {
        snapshot: Some(latest.id.clone()),
        size_bytes: saved.size_bytes,
        ..VolumeChange::new(VolumeAction::Restore)
    };
    client.change_volume(name, &change).await?;
    let (id, age) = (latest.short_id(), times::age(&latest.taken_at.to_string()));
    session
        .output
        .note(plain(&format!("Restoring {name} from the snapshot {id}, which is {age} old.")));
    Ok(())
}
