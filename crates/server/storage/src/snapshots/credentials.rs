//! The password and the destination of snapshots. Both are secrets of the cluster, so a backup of the
//! cluster has them, and agents have to ask a core node.
//!
//! Each volume has a password of its own, made from that of the cluster. An agent gets only that.

use anyhow::{Context as _, anyhow, bail, ensure};
use conduct_api::SnapshotDestination;
use conduct_base::app::App;
use conduct_base::clock;
use conduct_base::node::random_id;
use conduct_base::peer_access::Need;
use conduct_base::peers::{self, PeerRequest};
use conduct_base::secrets_key::SecretsKey;
use conduct_model::{Digest, SecretId, VolumeId};
use conduct_net::Sender;
use conduct_node::{Command, Reply, Secret, View};
use serde::{Deserialize, Serialize};

use crate::snapshots::store::{Credentials, Snapshots};

const NO_KEY: &str = "the node has no key for secrets";

impl Snapshots {
    pub async fn credentials(
        &self,
        volume: &VolumeId,
        will_write: bool,
    ) -> anyhow::Result<Credentials> {
        if self.key.is_none() {
            let request = AskCredentials { volume: volume.clone(), will_write };
            let answer = peers::ask_core_nodes(&self.net, &self.node.latest_view(), &request).await;
            return answer.map_err(|why| {
                anyhow!("this agent could not get the password for snapshots: {why}")
            });
        }
        if will_write {
            // Another node may just have acknowledged a new destination. The caller checks for quorum.
            self.node.command(random_id(), Command::ReadQuorum).await?;
        }
        // People make the same with `sha256sum`, as the guide shows.
        let text = format!("{volume}\n{}\n", self.cluster_password(will_write).await?);
        let password = Digest::of(text.as_bytes()).to_string();
        Ok(Credentials { password, destination: self.destination()? })
    }

    /// With `will_write`, a cluster without a password gets one. Mere reading leaves it open, so that an
    /// administrator can still enter the password of a lost cluster.
    pub(super) async fn cluster_password(&self, will_write: bool) -> anyhow::Result<String> {
        let key = self.key.as_ref().context(NO_KEY)?;
        match decrypt(key, &*self.node.view().await?, &SecretId::snapshot_password())? {
            Some(password) => Ok(password),
            None if will_write => self.store_first_password(key).await,
            None => Ok(key.first_snapshot_password()),
        }
    }

    pub(super) fn destination(&self) -> anyhow::Result<SnapshotDestination> {
        let key = self.key.as_ref().context(NO_KEY)?;
        let json = decrypt(key, &self.node.latest_view(), &SecretId::snapshot_destination())?;
        Ok(json.map(|it| serde_json::from_str(&it)).transpose()?.unwrap_or_default())
    }

    /// All nodes compute the same first password, so two that store it at once do no harm.
    async fn store_first_password(&self, key: &SecretsKey) -> anyhow::Result<String> {
        const NO_QUORUM: &str =
            "could not store the password for snapshots: the node has no quorum";
        let id = SecretId::snapshot_password();
        // An administrator may just have set another one.
        ensure!(
            self.node.command(random_id(), Command::ReadQuorum).await? == Reply::Done,
            NO_QUORUM
        );
        let view = self.node.view().await?;
        if let Some(password) = decrypt(key, &view, &id)? {
            return Ok(password);
        }
        // Meanwhile nodes have different keys, and would compute different passwords.
        let is_rotating = conduct_access::keys::Rotations::of(&view.objects).running().is_some();
        ensure!(!is_rotating, "the cluster replaces its keys; try the first snapshot afterwards");
        let password = key.first_snapshot_password();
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

/// An agent asks for the password for the snapshots of its volume, and for their destination.
#[derive(Serialize, Deserialize)]
pub struct AskCredentials {
    volume: VolumeId,
    will_write: bool,
}

impl PeerRequest for AskCredentials {
    const NAME: &'static str = "snapshotCredentials";
    type Response = Credentials;

    fn need(&self) -> Need<'_> {
        Need::Volume(&self.volume)
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        ensure!(app.secrets_key.is_some(), NO_KEY);
        let mut credentials =
            app.part::<Snapshots>().credentials(&self.volume, self.will_write).await?;
        // The agent reaches the bucket through a core node.
        if let SnapshotDestination::S3 { access_key_id, secret_access_key, .. } =
            &mut credentials.destination
        {
            access_key_id.clear();
            secret_access_key.clear();
        }
        Ok(credentials)
    }
}
