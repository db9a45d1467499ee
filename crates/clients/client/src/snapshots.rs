//! Snapshots of volumes.

use std::time::Duration;

use bytes::BytesMut;
use conduct_api::{
    Done, SnapshotDestination, SnapshotEvent, SnapshotList, SnapshotPassword, SnapshotProgress,
    SnapshotQuery, SnapshotReason, SnapshotReport, paths,
};
use reqwest::Method;

use crate::client::{Client, Request};
use crate::error::ClientError;

/// A node may wait for a storage server that does not answer.
const LIST_TIME_MAX: Duration = Duration::from_secs(120);

impl Client {
    /// The snapshots of a volume such as `shop/data`, also if the volume is gone.
    pub async fn snapshots(&self, volume: &str) -> Result<SnapshotList, ClientError> {
        let request = Request::get(self.path(paths::SNAPSHOTS, volume)?);
        self.send_within(&request, LIST_TIME_MAX).await?.json("a list of snapshots").await
    }

    /// Takes a snapshot and waits for its end. The inner error says why the snapshot failed.
    pub async fn take_snapshot(
        &self,
        volume: &str,
        reason: SnapshotReason,
        mut show: impl FnMut(&SnapshotProgress),
    ) -> Result<Result<SnapshotReport, String>, ClientError> {
        let request = Request::new(Method::POST, self.path(paths::SNAPSHOTS, volume)?);
        let mut answer = self.send(&request.query(&SnapshotQuery { reason })).await?;
        let (mut unread, expected) = (BytesMut::new(), "the progress of a snapshot");
        while let Some(event) = answer.next_line(&mut unread, self.limits.stream, expected).await? {
            match event {
                SnapshotEvent::Progress(progress) => show(&progress),
                SnapshotEvent::Done(report) => return Ok(Ok(report)),
                SnapshotEvent::Failed(why) => return Ok(Err(why)),
            }
        }
        Ok(Err("the node of the volume stopped before the end".to_owned()))
    }

    pub async fn snapshot_destination(&self) -> Result<SnapshotDestination, ClientError> {
        self.send(&Request::get(paths::SNAPSHOT_DESTINATION)).await?.json("a destination").await
    }

    pub async fn set_snapshot_destination(
        &self,
        destination: &SnapshotDestination,
    ) -> Result<Done, ClientError> {
        let request = Request::new(Method::PUT, paths::SNAPSHOT_DESTINATION).json(destination);
        self.send(&request).await?.json("an acceptance").await
    }

    pub async fn snapshot_password(&self) -> Result<SnapshotPassword, ClientError> {
        let request = Request::get(paths::SNAPSHOT_PASSWORD);
        self.send_within(&request, self.limits.change).await?.json("a password").await
    }

    pub async fn set_snapshot_password(
        &self,
        password: &SnapshotPassword,
    ) -> Result<Done, ClientError> {
        let request = Request::new(Method::PUT, paths::SNAPSHOT_PASSWORD).json(password);
        self.send(&request).await?.json("an acceptance").await
    }
}
