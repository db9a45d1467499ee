//! Regularly verifies the snapshots that the nodes store of this node's volumes.

use std::sync::Arc;
use std::time::Duration;

use conduct_model::{SortedMap, VolumeCopy};
use tokio::time::{Instant, sleep};

use crate::snapshots::replicas::Replicas;
use crate::snapshots::restic::{Coverage, Location};
use crate::snapshots::store::{SCHEDULE_CHECK_INTERVAL, Snapshots, local_copy};

/// How often per interval the node looks for volumes that are new, damaged or due.
const ROUNDS_PER_INTERVAL: u32 = 24;

impl Snapshots {
    pub(super) async fn verify_local(self: Arc<Self>) {
        let interval = Duration::from_millis(self.settings.verify_interval.as_millis());
        let mut verified: SortedMap<VolumeCopy, Instant> = SortedMap::new();
        loop {
            sleep(SCHEDULE_CHECK_INTERVAL.max(interval / ROUNDS_PER_INTERVAL)).await;
            verified.retain(|_, at| at.elapsed() < interval);

            let view = self.node.latest_view();
            for copy in view.volumes.keys().filter_map(|volume| local_copy(&view, volume)) {
                if verified.contains_key(&copy) {
                    continue;
                }
                match Box::pin(self.verify_replicas(&copy)).await {
                    Ok(true) => _ = verified.insert(copy, Instant::now()),
                    Ok(false) => {}
                    Err(error) => {
                        let error = format!("{error:#}");
                        tracing::warn!(volume = %copy.volume, error, "could not verify snapshots");
                    }
                }
            }
        }
    }

    /// Verifies each replica separately, records the result, and returns whether all are intact.
    async fn verify_replicas(&self, copy: &VolumeCopy) -> anyhow::Result<bool> {
        let volume = &copy.volume;
        let _guard = self.update(volume, |state| Arc::clone(&state.write_lock)).lock_owned().await;
        let is_local = || local_copy(&self.node.latest_view(), volume).as_ref() == Some(copy);
        if !is_local() {
            return Ok(false);
        }

        // Only reading everything proves that the damage is gone.
        let coverage = if self.update_status(copy, |status| status.damage.is_some()) {
            Coverage::All
        } else {
            Coverage::Rotating(self.settings.verify_interval)
        };
        let credentials = self.credentials(volume, false).await?;
        let client = self.replica_client(volume).await?;
        let mut found = Vec::new();
        for (id, holders) in client.find().await.repositories {
            for holder in holders {
                let replica = Replicas { client: client.clone(), id, holders: vec![holder] };
                let repository = self.repository(volume, Location::Nodes(replica), &credentials);
                if let Some(damage) = repository.find_damage(coverage).await? {
                    found.push(format!("on {}: {damage}", repository.locations().concat()));
                }
            }
        }

        if is_local() {
            let damage = (!found.is_empty()).then(|| found.join("; "));
            self.update_status(copy, |status| status.damage = damage);
        }
        Ok(found.is_empty())
    }
}
