//! How the values of secrets reach the instances of this node.
//!
//! Every node has the encrypted values. A core node decrypts them itself. An agent asks a core node,
//! which answers only for bundles that are assigned to that agent. It keeps them in memory as long as
//! they are, so that it can restart instances while it is cut off. The runtime gets the values before each
//! start, and again whenever one of them changes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use conduct_model::{BundleId, InstanceId, NodeKey, RequestId, SecretId, SecretUse};
use conduct_net::Net;
use conduct_node::{Duty, InstanceState, Secret, Status, View};
use conduct_runtime::{Runtime, SecretValue};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::base::node::SecretCipher as _;
use crate::base::peers;
use crate::base::peers::PeerRequest;
use crate::base::secrets_key::SecretsKey;

/// How long a start waits for gossip that brings a secret or an assignment.
const START_WAIT_MAX: Duration = Duration::from_secs(5);
const START_RETRY_PAUSE: Duration = Duration::from_millis(50);
const UPDATE_RETRY_PAUSE: Duration = Duration::from_secs(1);
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Decrypts secrets on a core node.
#[derive(Clone)]
pub(crate) struct Decrypter {
    pub(crate) key: SecretsKey,
    pub(crate) views: watch::Receiver<Arc<View>>,
}

impl Decrypter {
    /// Answers an agent that may have the secret.
    pub(crate) fn decrypt_for(
        &self,
        node: NodeKey,
        id: &SecretId,
        version: RequestId,
    ) -> Result<Vec<u8>, String> {
        let value = self.decrypt(id, version)?;
        tracing::info!(secret = %id, node = %node.short(), "secret sent to an agent");
        Ok(value)
    }

    fn decrypt(&self, id: &SecretId, version: RequestId) -> Result<Vec<u8>, String> {
        let view = self.views.borrow().clone();
        if id.is_of_cluster() {
            return Err("it belongs to the cluster".to_owned());
        }
        let secret = view.objects.get::<Secret>(&id.to_string());
        let secret = secret.filter(|_| version_of(&view, id) == Some(version));
        let secret = secret.ok_or("its value is changing")?;
        Ok(self.key.decrypt(id, &secret.encrypted).ok_or("it was encrypted with another key")?)
    }
}

#[derive(Clone)]
pub(crate) struct Secrets {
    /// `None` on an agent.
    pub(crate) decrypter: Option<Decrypter>,
    pub(crate) views: watch::Receiver<Arc<View>>,
    pub(crate) net: Net,
    pub(crate) received: Arc<Mutex<Received>>,
}

/// What an agent got from core nodes, with the version of each value.
type Received = BTreeMap<SecretId, (RequestId, Vec<u8>)>;

impl Secrets {
    fn received(&self) -> MutexGuard<'_, Received> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The values for an instance that starts.
    pub(crate) async fn fetch_for_start(
        self,
        bundle: BundleId,
    ) -> Result<Vec<SecretValue>, String> {
        let deadline = Instant::now() + START_WAIT_MAX;
        loop {
            let view = self.views.borrow().clone();
            match self.fetch(&view, &bundle).await {
                Err(_) if Instant::now() < deadline => sleep(START_RETRY_PAUSE).await,
                outcome => return outcome,
            }
        }
    }

    /// Gives the runtime the present values for each ready instance, until the daemon stops. An
    /// instance that is still starting may not handle signals yet.
    pub(crate) async fn keep_current(mut self, runtime: Runtime) {
        let mut delivered: BTreeMap<InstanceId, Vec<Option<RequestId>>> = BTreeMap::new();
        loop {
            let view = self.views.borrow_and_update().clone();
            self.received().retain(|id, _| is_needed(&view, id));
            let before = std::mem::take(&mut delivered);
            let mut has_failed = false;
            for (bundle, instance) in ready_with_secrets(&view) {
                let secrets = secrets_of(&view, bundle).iter();
                let versions: Vec<_> = secrets.map(|it| version_of(&view, &it.id)).collect();
                // An instance keeps the value of a secret that was removed.
                if before.get(&instance) != Some(&versions) && !versions.contains(&None) {
                    match self.fetch(&view, bundle).await {
                        Ok(values) => runtime.update_secrets(instance, values).await,
                        Err(why) => {
                            tracing::warn!(instance = %instance.short(), why, "secrets not updated yet");
                            has_failed = true;
                            continue;
                        }
                    }
                }
                delivered.insert(instance, versions);
            }
            if has_failed {
                sleep(UPDATE_RETRY_PAUSE).await;
            } else if self.views.changed().await.is_err() {
                return;
            }
        }
    }

    async fn fetch(&self, view: &View, bundle: &BundleId) -> Result<Vec<SecretValue>, String> {
        if !view.bundles.contains_key(bundle) {
            return Err(format!("the bundle {} is not loaded", bundle.short()));
        }
        let mut values = Vec::new();
        for secret in secrets_of(view, bundle) {
            let id = &secret.id;
            let version = version_of(view, id);
            let version = version.ok_or_else(|| format!("the secret {id} is not set"))?;
            let value = match &self.decrypter {
                Some(decrypter) => decrypter.decrypt(id, version),
                None => self.ask_core_nodes(view, id, version).await,
            };
            let value = value.map_err(|why| format!("could not get the secret {id}: {why}"))?;
            values.push(SecretValue { secret: secret.clone(), value });
        }
        Ok(values)
    }

    async fn ask_core_nodes(
        &self,
        view: &View,
        id: &SecretId,
        version: RequestId,
    ) -> Result<Vec<u8>, String> {
        if let Some((_, value)) = self.received().get(id).filter(|it| it.0 == version) {
            return Ok(value.clone());
        }
        let request = PeerRequest::Secret { id: id.clone(), version };
        let mut why = "no core node answers".to_owned();
        for (node, member) in &view.members {
            if member.status == Status::Alive && member.duty.is_some_and(Duty::is_core) {
                match timeout(PEER_TIMEOUT, peers::ask::<Vec<u8>>(&self.net, *node, &request)).await
                {
                    Ok(Ok(value)) => {
                        self.received().insert(id.clone(), (version, value.clone()));
                        return Ok(value);
                    }
                    Ok(Err(error)) => why = error.to_string(),
                    Err(_) => {
                        why =
                            format!("node {} did not answer within {PEER_TIMEOUT:?}", node.short());
                    }
                }
            }
        }
        Err(why)
    }
}

fn secrets_of<'a>(view: &'a View, bundle: &BundleId) -> &'a [SecretUse] {
    let descriptor = view.bundles.get(bundle).and_then(|bundle| bundle.descriptor.as_ref());
    descriptor.map_or(&[], |descriptor| &descriptor.secrets)
}

fn is_needed(view: &View, id: &SecretId) -> bool {
    let mut own = view.bundles.iter().filter(|(_, it)| it.assigned.contains(&view.node));
    own.any(|(bundle, _)| secrets_of(view, bundle).iter().any(|it| it.id == *id))
}

fn version_of(view: &View, id: &SecretId) -> Option<RequestId> {
    view.objects.version::<Secret>(&id.to_string())
}

/// The ready instances on this node that have secrets.
fn ready_with_secrets(view: &View) -> Vec<(&BundleId, InstanceId)> {
    let bundles = view.bundles.iter().filter(|(id, _)| !secrets_of(view, id).is_empty());
    let instances = bundles.flat_map(|(id, bundle)| {
        let own = bundle.instances.iter().filter(|(_, it)| it.node == view.node);
        own.filter(|(_, it)| it.state == InstanceState::Ready).map(move |(it, _)| (id, *it))
    });
    instances.collect()
}
