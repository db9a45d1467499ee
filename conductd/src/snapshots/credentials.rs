//! The password and the destination of snapshots. Both are secrets of the cluster, so a backup of the
//! cluster has them, and agents have to ask a core node.

use anyhow::{Context as _, bail, ensure};
use conduct_api::SnapshotDestination;
use conduct_http::{SecretCipher as _, random_id};
use conduct_model::{NodeKey, SecretId};
use conduct_node::{Command, Duty, Reply, Secret, Status, View};
use serde::{Deserialize, Serialize};

use crate::clock;
use crate::peers::{self, PeerRequest};
use crate::secrets_key::SecretsKey;
use crate::snapshots::Snapshots;

/// It has no `Debug`, so that no log line can show it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Credentials {
    pub(super) password: String,
    pub(super) destination: SnapshotDestination,
}

impl Snapshots {
    /// With `will_write`, a cluster without a password gets one. Mere reading leaves it open, so that an
    /// administrator can still enter the password of a lost cluster.
    pub(super) async fn credentials(&self, will_write: bool) -> anyhow::Result<Credentials> {
        let view = self.node.view().await?;
        let Some(key) = &self.key else {
            return self.ask_core_nodes(&view, will_write).await;
        };
        let mut password = decrypt(key, &view, &SecretId::snapshot_password())?;
        if password.is_none() && will_write {
            password = Some(self.store_first_password(key).await?);
        }
        let destination = decrypt(key, &view, &SecretId::snapshot_destination())?;
        Ok(Credentials {
            password: password.unwrap_or_else(|| key.first_snapshot_password()),
            destination: destination
                .map(|it| serde_json::from_str(&it))
                .transpose()?
                .unwrap_or_default(),
        })
    }

    /// Answers an agent.
    pub(crate) async fn credentials_for(
        &self,
        node: NodeKey,
        will_write: bool,
    ) -> anyhow::Result<Credentials> {
        ensure!(self.key.is_some(), "the node has no key for secrets");
        let view = self.node.view().await?;
        ensure!(view.volumes.values().any(|it| super::is_on(it, node)), "the node has no volume");
        self.credentials(will_write).await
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
        if let Some(password) = decrypt(key, &*self.node.view().await?, &id)? {
            return Ok(password);
        }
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

    async fn ask_core_nodes(&self, view: &View, will_write: bool) -> anyhow::Result<Credentials> {
        let mut why = "no core node answers".to_owned();
        for (node, member) in &view.members {
            if member.status == Status::Alive && member.duty.is_some_and(Duty::is_core) {
                match peers::ask(&self.net, *node, &PeerRequest::SnapshotCredentials { will_write })
                    .await
                {
                    Ok(credentials) => return Ok(credentials),
                    Err(error) => why = error.to_string(),
                }
            }
        }
        bail!("this agent could not get the password for snapshots: {why}")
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
