//! The calls for backups, restores, state snapshots and recovery.

use std::path::Path;

use conduct_api::{
    AuditEntry, BackupRequest, BackupResponse, Done, LateChange, RestoreEffect, RestoreItem,
    RestoreRequest, SavedState, StateSnapshot, Survey, Timestamp, Voters, paths,
};
use conduct_model::Digest;
use reqwest::Method;
use sha2::{Digest as _, Sha256};

use crate::client::{Client, Request};
use crate::error::ClientError;
use crate::transfer::{ByteCounter, FILE_BYTES_MAX, save};

type Answer<T> = Result<T, ClientError>;

impl Client {
    /// The desired state, as a quorum knows it.
    pub async fn state(&self) -> Answer<SavedState> {
        let answer = self.send_within(&Request::get(paths::STATE), self.limits.change).await?;
        answer.json("the desired state").await
    }

    pub async fn backup(&self, request: &BackupRequest) -> Answer<BackupResponse> {
        self.call(Request::new(Method::POST, paths::BACKUP).json(request), "a backup").await
    }

    /// Fetches an archive into a new file that nobody else can read, and checks its digest.
    pub async fn archive(&self, digest: Digest, path: &Path, counter: &ByteCounter) -> Answer<()> {
        let request = Request::get(self.path(paths::ARCHIVE, &digest.to_string())?);
        // The node may have to fetch the archive first.
        let answer = self.send_within(&request, self.limits.upload).await?;
        let mut hasher = Sha256::new();
        save(answer, path, FILE_BYTES_MAX, counter, &mut |piece| hasher.update(piece)).await?;
        let actual = Digest::from_bytes(hasher.finalize().into());
        if actual == digest {
            return Ok(());
        }
        let what = format!("the archive from {}", self.target().root());
        Err(ClientError::Digest { what, expected: digest.to_string(), actual: actual.to_string() })
    }

    pub async fn restore(&self, item: &RestoreItem, dry_run: bool) -> Answer<RestoreEffect> {
        let body = RestoreRequest { item: item.clone(), dry_run };
        self.call(Request::new(Method::POST, paths::RESTORE).json(&body), "an effect").await
    }

    pub async fn restore_audit(&self, entries: &[AuditEntry]) -> Answer<()> {
        self.send(&Request::new(Method::POST, paths::RESTORE_AUDIT).json(&entries)).await.map(drop)
    }

    /// Those of the node that answers, oldest first.
    pub async fn state_snapshots(&self) -> Answer<Vec<StateSnapshot>> {
        self.call(Request::get(paths::STATE_SNAPSHOTS), "a list of state snapshots").await
    }

    pub async fn take_state_snapshot(&self) -> Answer<StateSnapshot> {
        self.call(Request::new(Method::POST, paths::STATE_SNAPSHOTS), "a state snapshot").await
    }

    pub async fn state_snapshot(&self, time: Timestamp) -> Answer<SavedState> {
        let path = self.path(paths::STATE_SNAPSHOT, &time.to_string())?;
        self.call(Request::get(path), "a state snapshot").await
    }

    pub async fn survey(&self) -> Answer<Survey> {
        let answer = self.send_within(&Request::get(paths::SURVEY), self.limits.change).await?;
        answer.json("a survey of the nodes").await
    }

    /// `voters` has the epoch that the node knows, and the survivors.
    pub async fn force_voters(&self, voters: &Voters) -> Answer<Done> {
        self.call(Request::new(Method::PUT, paths::VOTERS).json(voters), "an acceptance").await
    }

    pub async fn late_changes(&self) -> Answer<Vec<LateChange>> {
        self.call(Request::get(paths::LATE_CHANGES), "a list of changes").await
    }
}
