//! API calls for volume snapshots.

use std::time::Duration;

use conduct_api::{
    SnapshotEvent, SnapshotList, SnapshotProgress, SnapshotQuery, SnapshotReason, SnapshotReport,
    paths,
};
use reqwest::Method;

use crate::client::{Client, Request};
use crate::error::ClientError;

/// Timeout for listing snapshots. The node may be waiting on an unresponsive storage server.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);

impl Client {
    /// Lists the snapshots of a volume such as `shop/data`, even if the volume has been deleted.
    pub async fn snapshots(&self, volume: &str) -> Result<SnapshotList, ClientError> {
        let request = Request::get(self.path(paths::SNAPSHOTS, volume)?);
        self.send_with_timeout(&request, LIST_TIMEOUT).await?.json().await
    }

    /// Takes a volume snapshot and waits for it to finish. The inner error is the reason that the
    /// snapshot failed.
    pub async fn take_snapshot(
        &self,
        volume: &str,
        reason: SnapshotReason,
        mut on_progress: impl FnMut(&SnapshotProgress),
    ) -> Result<Result<SnapshotReport, String>, ClientError> {
        let request = Request::new(Method::POST, self.path(paths::SNAPSHOTS, volume)?);
        let mut response = self.send(&request.query(&SnapshotQuery { reason })).await?;
        while let Some(event) = response.next_line(self.limits.stream).await? {
            match event {
                SnapshotEvent::Progress(progress) => on_progress(&progress),
                SnapshotEvent::Done(report) => return Ok(Ok(report)),
                SnapshotEvent::Failed(message) => return Ok(Err(message)),
            }
        }
        Ok(Err("the volume's node stopped before the snapshot finished".to_owned()))
    }
}
