//! API calls for backup, restore, state snapshots and cluster recovery.

use std::path::Path;
use std::time::Duration;

use conduct_api::{
    AuditEntry, BackupDestination, BackupRequest, BackupResponse, Done, LateChange, OffsiteBackup,
    OffsiteEvent, OffsiteRun, OffsiteSource, RecoveryKey, RestoreEffect, RestoreItem,
    RestoreRequest, SavedState, StateSnapshot, Survey, Timestamp, Voters, paths,
};
use conduct_model::Digest;
use reqwest::Method;
use sha2::{Digest as _, Sha256};

use crate::backup::TOTAL_BYTES_MAX;
use crate::client::{Client, Request};
use crate::error::ClientError;
use crate::transfer::{ByteCounter, FILE_BYTES_MAX, save_body};

type ApiResult<T> = Result<T, ClientError>;

/// Timeout for requests during which the node waits for the backup destination.
const DESTINATION_TIMEOUT: Duration = Duration::from_secs(200);

impl Client {
    /// Fetches the cluster's desired state with a quorum read.
    pub async fn state(&self) -> ApiResult<SavedState> {
        let response =
            self.send_with_timeout(&Request::get(paths::STATE), self.limits.change).await?;
        response.json().await
    }

    pub async fn backup(&self, request: &BackupRequest) -> ApiResult<BackupResponse> {
        self.call(Request::new(Method::POST, paths::BACKUP).json(request)).await
    }

    pub async fn offsite_backup(&self) -> ApiResult<OffsiteBackup> {
        let request = Request::get(paths::OFFSITE);
        self.send_with_timeout(&request, self.limits.change).await?.json().await
    }

    pub async fn enable_offsite_backup(&self, destination: &BackupDestination) -> ApiResult<Done> {
        let request = Request::new(Method::PUT, paths::OFFSITE).json(destination);
        self.send_with_timeout(&request, DESTINATION_TIMEOUT).await?.json().await
    }

    pub async fn disable_offsite_backup(&self) -> ApiResult<Done> {
        self.call(Request::new(Method::DELETE, paths::OFFSITE)).await
    }

    /// Updates the off-site backup and waits for it. The inner error is the reason that it failed.
    pub async fn run_offsite_backup(
        &self,
        run: OffsiteRun,
        mut on_progress: impl FnMut(&str),
    ) -> ApiResult<Result<OffsiteBackup, String>> {
        let mut response =
            self.send(&Request::new(Method::POST, paths::OFFSITE).json(&run)).await?;
        while let Some(event) = response.next_line(self.limits.stream).await? {
            match event {
                OffsiteEvent::Progress(step) => on_progress(&step),
                OffsiteEvent::Done(backup) => return Ok(Ok(backup)),
                OffsiteEvent::Failed(reason) => return Ok(Err(reason)),
            }
        }
        Ok(Err("the node stopped before the backup finished".to_owned()))
    }

    /// Downloads the newest cluster state in an off-site backup as a backup file.
    pub async fn download_offsite_backup(
        &self,
        source: &OffsiteSource,
        path: &Path,
        counter: &ByteCounter,
    ) -> ApiResult<u64> {
        let request = Request::new(Method::POST, paths::OFFSITE_DOWNLOAD).json(source);
        let response = self.send_with_timeout(&request, DESTINATION_TIMEOUT).await?;
        save_body(response, path, TOTAL_BYTES_MAX, counter, &mut |_| {}).await
    }

    pub async fn recovery_key(&self) -> ApiResult<RecoveryKey> {
        let request = Request::get(paths::RECOVERY_KEY);
        self.send_with_timeout(&request, self.limits.change).await?.json().await
    }

    /// Downloads an archive to a new file with owner-only permissions, and verifies its digest.
    pub async fn archive(
        &self,
        digest: Digest,
        path: &Path,
        counter: &ByteCounter,
    ) -> ApiResult<()> {
        let request = Request::get(self.path(paths::ARCHIVE, &digest.to_string())?);
        // The node may have to fetch the archive first.
        let response = self.send_with_timeout(&request, self.limits.upload).await?;
        let mut hasher = Sha256::new();
        save_body(response, path, FILE_BYTES_MAX, counter, &mut |chunk| hasher.update(chunk))
            .await?;
        let actual = Digest::from_bytes(hasher.finalize().into());
        if actual == digest {
            return Ok(());
        }
        let what = format!("the archive from {}", self.target().root());
        Err(ClientError::Digest { what, expected: digest.to_string(), actual: actual.to_string() })
    }

    pub async fn restore(&self, item: &RestoreItem, dry_run: bool) -> ApiResult<RestoreEffect> {
        let body = RestoreRequest { item: item.clone(), dry_run };
        self.call(Request::new(Method::POST, paths::RESTORE).json(&body)).await
    }

    pub async fn restore_audit(&self, entries: &[AuditEntry]) -> ApiResult<()> {
        self.send(&Request::new(Method::POST, paths::RESTORE_AUDIT).json(&entries)).await.map(drop)
    }

    /// Lists the state snapshots stored on the responding node, oldest first.
    pub async fn state_snapshots(&self) -> ApiResult<Vec<StateSnapshot>> {
        self.call(Request::get(paths::STATE_SNAPSHOTS)).await
    }

    pub async fn take_state_snapshot(&self) -> ApiResult<StateSnapshot> {
        self.call(Request::new(Method::POST, paths::STATE_SNAPSHOTS)).await
    }

    pub async fn state_snapshot(&self, time: Timestamp) -> ApiResult<SavedState> {
        let path = self.path(paths::STATE_SNAPSHOT, &time.to_string())?;
        self.call(Request::get(path)).await
    }

    pub async fn survey(&self) -> ApiResult<Survey> {
        let response =
            self.send_with_timeout(&Request::get(paths::SURVEY), self.limits.change).await?;
        response.json().await
    }

    /// Forces a new voter set to recover from quorum loss. `voters` contains the surviving nodes,
    /// which become the new voters, and the epoch of the old voter set.
    pub async fn force_voters(&self, voters: &Voters) -> ApiResult<Done> {
        self.call(Request::new(Method::PUT, paths::VOTERS).json(voters)).await
    }

    pub async fn late_changes(&self) -> ApiResult<Vec<LateChange>> {
        self.call(Request::get(paths::LATE_CHANGES)).await
    }
}
