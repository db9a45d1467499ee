//! Carries out the rotation of the cluster's keys, and tells the network which nodes are admitted.
//! `keys.rs` has the records and the decisions.
//!
//! Every node follows the records: a core node fetches new keys from another one, and each node then
//! gets a certificate of the new authority. The first voter writes the next phase.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use conduct_access::identity::{ClusterKeys, Keyring};
use conduct_access::keys::{Admission, Rotation, RotationStep, Rotations, ask_participants};
use conduct_api::RotationPhase;
use conduct_base::app::App;
use conduct_base::clock;
use conduct_base::first_voter::{LOOK_INTERVAL, change};
use conduct_base::peer_access::Need;
use conduct_base::peers::{self, PeerRequest};
use conduct_model::{Digest, NodeKey, Voters};
use conduct_net::{Admitted, Identity, Sender};
use conduct_node::{Command, Secret, Status, View};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::backups::state_snapshots::StateSnapshots;
use crate::nodes::joining::KnownJoinToken;

/// The first voter deletes old records so often, and encrypts values that returning nodes have brought.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(60);
/// A step that waits for other nodes fails at first. The log says so after this time, and repeats it.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// A phase waits so long for agents. They catch up later, and one that lies must not keep old keys in use.
const AGENT_WAIT_MAX: Duration = Duration::from_secs(20);
/// Secrets that are encrypted again after one quorum read.
const BATCH_SECRETS_MAX: usize = 32;

/// The peers that a node with this certificate accepts.
pub fn admitted(view: &View, identity: &Identity) -> Admitted {
    let rotations = Rotations::of(&view.objects);
    let is_behind = rotations.in_use().is_some_and(|it| !identity.descends_from(it));
    let nodes = Admission::all(&view.objects).into_iter().map(|(node, it)| (node, it.is_core()));
    Admitted { nodes: nodes.collect(), is_closed: rotations.is_closed() || is_behind }
}

/// Asks for the keys of the cluster.
#[derive(Serialize, Deserialize)]
pub struct FetchKeys;

impl PeerRequest for FetchKeys {
    const NAME: &'static str = "clusterKeys";
    type Response = ClusterKeys;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        // The certificate of the sender proves nothing here, because a removed core node can sign any.
        let (node, view) = (from.key, app.node.latest_view());
        let is_core = Admission::all(&view.objects).get(&node).is_some_and(Admission::is_core);
        let was_removed =
            Rotations::of(&view.objects).latest().is_some_and(|it| it.removed.contains(&node));
        ensure!(is_core && !was_removed, "only admitted core nodes get the keys of the cluster");
        tracing::info!(target: "audit", node = %node.short(), "keys of the cluster sent");
        Ok(app.part::<Keyring>().authority()?.1)
    }
}

pub(super) async fn run(app: App) {
    let rotation = KeyRotation { keyring: Arc::clone(app.part::<Keyring>()), app };
    tokio::join!(rotation.follow_admissions(), rotation.follow_rotations());
}

struct KeyRotation {
    app: App,
    keyring: Arc<Keyring>,
}

impl KeyRotation {
    async fn follow_admissions(&self) {
        let (mut views, mut identities) = (self.app.node.views(), self.keyring.identities());
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            let identity = identities.borrow_and_update().clone();
            self.app.net.set_admitted(admitted(&view, &identity));
            sleep(LOOK_INTERVAL / 4).await;
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                _ = identities.changed() => {}
            }
        }
    }

    async fn follow_rotations(&self) {
        let mut views = self.app.node.views();
        let (mut cleaned_at, mut quiet_since) = (Instant::now(), Instant::now());
        let (mut phase, mut phase_since) = (None, Instant::now());
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            let rotations = Rotations::of(&view.objects);
            if rotations.latest() != phase.as_ref() {
                (phase, phase_since) = (rotations.latest().cloned(), Instant::now());
            }
            let followed = self.follow(&view, &rotations).await;
            let led = match rotations.running() {
                _ if !view.is_first_voter() => Ok(()),
                Some(_) => self.lead(phase_since.elapsed() < AGENT_WAIT_MAX).await,
                None if cleaned_at.elapsed() < CLEAN_UP_INTERVAL => Ok(()),
                None => {
                    cleaned_at = Instant::now();
                    self.clean_up(&view, &rotations).await
                }
            };
            let outcome = followed.and(led);
            if outcome.is_ok() || quiet_since.elapsed() > WARNING_INTERVAL {
                quiet_since = Instant::now();
                if let Err(error) = &outcome {
                    tracing::warn!(error = format!("{error:#}"), "rotation of keys is delayed");
                }
            }
            sleep(LOOK_INTERVAL).await;
            if outcome.is_ok()
                && rotations.running().is_none()
                && let Ok(Err(_)) = timeout(CLEAN_UP_INTERVAL, views.changed()).await
            {
                return;
            }
        }
    }

    /// Does the part of this node.
    async fn follow(&self, view: &View, rotations: &Rotations) -> anyhow::Result<()> {
        let Some(latest) = rotations.latest() else {
            return Ok(());
        };
        let is_core = self.keyring.identity().is_core();
        let is_new = |authority: &Digest| !self.keyring.identity().descends_from(*authority);
        if let Some(in_use) = rotations.in_use().filter(is_new) {
            if is_core {
                self.fetch(view, in_use).await?;
            }
            self.keyring.renew(view, Some(in_use)).await?;
        }
        if let Some(next) = latest.authority.filter(|it| is_core && is_new(it)) {
            self.fetch(view, next).await?;
        }
        if let Some(key) = self.keyring.secrets_key()
            && latest.phase == RotationPhase::Done
            && latest.authority == Some(self.keyring.identity().cluster())
            && self.keyring.has_replaced_keys()
        {
            self.app.part::<StateSnapshots>().reencrypt(key).await?;
            self.keyring.retire_others()?;
            tracing::info!("replaced authority deleted");
        }
        Ok(())
    }

    /// Gets the key of an authority from another core node, unless this node has it.
    async fn fetch(&self, view: &View, authority: Digest) -> anyhow::Result<()> {
        let is_held = || self.keyring.report().held.contains(&authority);
        let mut sources = Admission::all(&view.objects);
        sources.retain(|node, it| {
            let is_alive = view.members.get(node).is_some_and(|it| it.status == Status::Alive);
            it.is_core() && is_alive && *node != view.node
        });
        let mut why = "none is alive".to_owned();
        // The first voter has created the keys.
        let mut sources: Vec<NodeKey> = sources.into_keys().collect();
        sources.sort_by_key(|node| !view.voters.contains(node));
        for node in sources {
            if is_held() {
                break;
            }
            match peers::ask(&self.app.net, node, &FetchKeys).await {
                Ok(keys) if keys.find(authority).is_some() => self.keyring.add(&keys)?,
                Ok(_) => why = format!("node {} does not have them", node.short()),
                Err(error) => why = format!("node {}: {error}", node.short()),
            }
        }
        ensure!(is_held(), "no core node gives the new keys: {why}");
        Ok(())
    }

    /// Does the part of the first voter.
    async fn lead(&self, waits_for_agents: bool) -> anyhow::Result<()> {
        let view = self.read_quorum().await?;
        // A core node that has left must not get the new keys.
        self.end_admissions_of_left_nodes(&view).await?;
        let mut nodes = ask_participants(&self.app, &view).await;
        nodes.retain(|_, node| waits_for_agents || node.is_core);
        let voters =
            Voters { epoch: view.voters_epoch, keys: view.voters.iter().copied().collect() };
        let next = match Rotations::of(&view.objects).next_step(&nodes, &voters) {
            RotationStep::Wait => return Ok(()),
            RotationStep::CreateKeys(number) => Rotation {
                number,
                phase: RotationPhase::Distributing,
                authority: Some(self.keyring.create_successor()?),
                removed: view.objects.revoked_nodes(),
            },
            RotationStep::Write(next) => next,
            RotationStep::EncryptAndWrite(next) => {
                // The owner of a project may copy a value meanwhile, so the last pass must find none.
                if self.reencrypt(&view).await? > 0
                    && self.reencrypt(&*self.read_quorum().await?).await? > 0
                {
                    return Ok(());
                }
                next
            }
        };
        change(&self.app.node, next.command()).await?;
        tracing::info!(target: "audit", number = next.number, phase = ?next.phase, "keys are rotated");
        Ok(())
    }

    /// Gives all secrets the present key, and returns how many had another.
    async fn reencrypt(&self, view: &View) -> anyhow::Result<usize> {
        let key = self.keyring.secrets_key().context("this is no core node")?;
        let mut count = 0;
        for (name, secret) in view.objects.iter::<Secret>() {
            let encrypted =
                Secret::parse_name(name).and_then(|(id, _)| key.reencrypt(&id, &secret.encrypted));
            if let Some((encrypted, version)) = encrypted.zip(view.objects.version::<Secret>(name))
            {
                // The node skips the secrets of whose change or removal it knows.
                if count % BATCH_SECRETS_MAX == 0 {
                    self.read_quorum().await?;
                }
                count += 1;
                let command = Command::Reencrypt { name: name.to_owned(), version, encrypted };
                change(&self.app.node, command).await?;
            }
            tokio::task::yield_now().await;
        }
        Ok(count)
    }

    async fn end_admissions_of_left_nodes(&self, view: &View) -> anyhow::Result<()> {
        let left = view.members.iter().filter(|(_, it)| it.status == Status::Left);
        let left: Vec<_> = left.map(|(node, _)| node.to_string()).collect();
        for node in left.iter().filter(|node| view.objects.version::<Admission>(node).is_some()) {
            change(&self.app.node, Command::delete::<Admission>(node)).await?;
        }
        Ok(())
    }

    async fn clean_up(&self, view: &View, rotations: &Rotations) -> anyhow::Result<()> {
        self.end_admissions_of_left_nodes(view).await?;
        let mut commands = KnownJoinToken::clean_up(&view.objects, clock::wall());
        commands
            .extend(rotations.outdated().iter().map(|it| Command::delete::<Rotation>(&it.name())));
        for command in commands {
            change(&self.app.node, command).await?;
        }
        if rotations.in_use() == Some(self.keyring.identity().cluster()) {
            self.reencrypt(view).await?;
        }
        Ok(())
    }

    async fn read_quorum(&self) -> anyhow::Result<Arc<View>> {
        change(&self.app.node, Command::ReadQuorum).await?;
        Ok(self.app.node.view().await?)
    }
}
