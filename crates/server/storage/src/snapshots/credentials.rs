//! The recovery key and the backup destination. Both are stored as cluster secrets, so they are
//! included in cluster backups.
//!
//! Each volume has its own password, derived from the recovery key. Agents request the destination
//! and a volume's password from a core node. They never receive the recovery key.

use anyhow::{Context as _, anyhow, bail, ensure};
use conduct_api::BackupDestination;
use conduct_base::app::App;
use conduct_base::clock;
use conduct_base::node::random_id;
use conduct_base::peer_access::PeerPermission;
use conduct_base::peers::{self, PeerRequest};
use conduct_base::secrets_key::SecretsKey;
use conduct_model::{Digest, SecretId, VolumeId};
use conduct_net::Sender;
use conduct_node::{Command, Reply, Secret, View};
use serde::{Deserialize, Serialize};

use crate::snapshots::store::{Credentials, Snapshots};

const NO_KEY: &str = "the node has no secret encryption key";

impl Snapshots {
    pub async fn credentials(
        &self,
        volume: &VolumeId,
        will_write: bool,
    ) -> anyhow::Result<Credentials> {
        if self.key.is_none() {
            let request = CredentialsRequest { volume: volume.clone(), will_write };
            let response =
                peers::call_any_core_node(&self.net, &self.node.latest_view(), &request).await;
            return response.map_err(|error| {
                anyhow!("this agent could not get the snapshot password: {error}")
            });
        }

        // Users can reproduce this derivation with `sha256sum`, as the guide describes.
        let text = format!("{volume}\n{}\n", self.recovery_key(will_write).await?);
        let password = Digest::of(text.as_bytes()).to_string();
        Ok(Credentials { password, destination: self.destination()? })
    }

    /// Returns the recovery key, or a default derived from the cluster's key if none is stored.
    ///
    /// The default is only stored if `will_write` is set. Until then, a restore can still add the
    /// key of a lost cluster.
    pub async fn recovery_key(&self, will_write: bool) -> anyhow::Result<String> {
        let key = self.key.as_ref().context(NO_KEY)?;
        match decrypt(key, &*self.node.view().await?, &SecretId::snapshot_password())? {
            Some(password) => Ok(password),
            None if will_write => self.store_first_password(key).await,
            None => Ok(key.initial_snapshot_password()),
        }
    }

    /// Returns the off-site backup that this cluster reads from. It may belong to another cluster.
    pub(super) fn destination(&self) -> anyhow::Result<Option<BackupDestination>> {
        let key = self.key.as_ref().context(NO_KEY)?;
        let json = decrypt(key, &self.node.latest_view(), &SecretId::snapshot_destination())?;
        Ok(json.map(|json| serde_json::from_str(&json)).transpose()?)
    }

    /// Stores the initial password for snapshots as a cluster secret. All nodes derive the same
    /// password from `key`, so it is harmless if several do this at once.
    async fn store_first_password(&self, key: &SecretsKey) -> anyhow::Result<String> {
        const NO_QUORUM: &str = "could not store the recovery key: the node has no quorum";
        let id = SecretId::snapshot_password();
        // A restore may have just added a different key.
        ensure!(
            self.node.command(random_id(), Command::ReadQuorum).await? == Reply::Done,
            NO_QUORUM
        );
        let view = self.node.view().await?;
        if let Some(password) = decrypt(key, &view, &id)? {
            return Ok(password);
        }

        // During a key rotation, nodes have different keys and would derive different passwords.
        let is_rotating =
            conduct_access::keys::Rotations::from_objects(&view.objects).in_progress().is_some();
        ensure!(
            !is_rotating,
            "a key rotation is in progress; take the first snapshot after it has finished"
        );

        let password = key.initial_snapshot_password();
        let secret = Secret {
            encrypted: key.encrypt(&id, password.as_bytes()),
            changed_at: clock::wall(),
            changed_by: "conductd".to_owned(),
        };
        match self.node.command(random_id(), Command::set(&id.to_string(), &secret)).await? {
            Reply::Acknowledged { .. } | Reply::Done => Ok(password),
            _ => bail!(NO_QUORUM),
        }
    }
}

fn decrypt(key: &SecretsKey, view: &View, id: &SecretId) -> anyhow::Result<Option<String>> {
    let Some(secret) = view.objects.get::<Secret>(&id.to_string()) else {
        return Ok(None);
    };
    let value = key.decrypt(id, &secret.encrypted);
    Ok(Some(String::from_utf8(
        value.with_context(|| format!("{id} was encrypted with another key"))?,
    )?))
}

/// An agent's request for the snapshot password and destination of one of its volumes.
#[derive(Serialize, Deserialize)]
pub struct CredentialsRequest {
    volume: VolumeId,
    will_write: bool,
}

impl PeerRequest for CredentialsRequest {
    const NAME: &'static str = "snapshotCredentials";
    type Response = Credentials;

    fn permission(&self) -> PeerPermission<'_> {
        PeerPermission::Volume(&self.volume)
    }

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        ensure!(app.secrets_key.is_some(), NO_KEY);
        let mut credentials =
            app.extension::<Snapshots>().credentials(&self.volume, self.will_write).await?;
        // The agent reaches the bucket through a core node.
        if let Some(BackupDestination::S3 { access_key_id, secret_access_key, .. }) =
            &mut credentials.destination
        {
            access_key_id.clear();
            secret_access_key.clear();
        }
        Ok(credentials)
    }
}
