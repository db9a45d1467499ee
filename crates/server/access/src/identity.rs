//! Who this node is: its key and certificate, the keys of the cluster, and the renewal of certificates.
//!
//! `conductd init` creates the authority and the first node. Every core node gets the authority when it
//! joins, and signs its own certificates. An agent asks any core node, and keeps the names that it has
//! joined with. The key of a node stays for life.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use conduct_api::SavedAuthority;
use conduct_base::clock;
use conduct_base::secrets_key::{KeyBytes, SecretsKey, key_of};
use conduct_base::settings::Settings;
use conduct_base::state_dir::{DiskError, create_folder, read_seeds, replace_file};
use conduct_io::tls::{ServerConfig, Tls};
use conduct_model::{AddressRange, Digest, SortedSet, Span, Wall};
use conduct_net::{Authority, Identity, Net, NetError};
use conduct_node::{Duty, Status, View};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Dates are checked so often, because clocks are set and machines are suspended.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10 * 60);

/// Between two tries lies a tenth of the time that is left, within these limits.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60 * 60);

/// Core nodes that are asked in one try.
const SIGNERS_ASKED_MAX: usize = 9;

/// Keys for secrets that are kept after their rotation, for values that a returning node brings.
const RETIRED_KEYS_MAX: usize = 4;

const NODE_KEY: &str = "node.key";
const NODE_CERTIFICATES: &str = "node.pem";
const CLUSTER_KEYS: &str = "authority.key";

#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    #[error(
        "{0} has no keys: this node belongs to no cluster yet\n  \
         create a cluster with: conductd init\n  \
         or join one with: conductd join"
    )]
    NoNode(PathBuf),
    #[error(
        "{0} has the keys of a node already\n  \
         a node keeps them for life; for a new node use another state folder"
    )]
    Exists(PathBuf),
    #[error("{0} has no authority: only core nodes have it")]
    NoAuthority(PathBuf),
    #[error("{path} can be read by others (mode {mode:o}); run: chmod 600 {path}")]
    ReadableByOthers { path: PathBuf, mode: u32 },
    #[error("the keys in {folder} cannot be used")]
    Unusable { folder: PathBuf, source: NetError },
    #[error("{0} is damaged: copy it from another core node")]
    Damaged(PathBuf),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// What only core nodes have. It is one file, so a crash leaves all of a change or nothing.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct ClusterKeys {
    /// The one that has signed the node's certificate, and during a rotation the other one.
    authorities: Vec<SavedAuthority>,
    /// The keys for secrets of replaced authorities, the oldest first.
    retired: Vec<KeyBytes>,
}

impl ClusterKeys {
    fn of(authority: &Authority) -> ClusterKeys {
        ClusterKeys { authorities: vec![save(authority)], retired: Vec::new() }
    }

    fn authorities(&self) -> impl Iterator<Item = Authority> {
        let read = |it: &SavedAuthority| Authority::from_pem(&it.certificate_pem, &it.key_pem).ok();
        self.authorities.iter().filter_map(read)
    }

    pub fn find(&self, digest: Digest) -> Option<Authority> {
        self.authorities().find(|it| it.digest() == digest)
    }

    fn add(&mut self, other: &ClusterKeys) {
        for authority in other.authorities() {
            if self.find(authority.digest()).is_none() {
                self.authorities.push(save(&authority));
            }
        }
        other.retired.iter().for_each(|key| self.retire(*key));
    }

    fn retire(&mut self, key: KeyBytes) {
        if !self.retired.contains(&key) {
            self.retired.push(key);
            self.retired.drain(..self.retired.len().saturating_sub(RETIRED_KEYS_MAX));
        }
    }
}

fn save(authority: &Authority) -> SavedAuthority {
    SavedAuthority { certificate_pem: authority.certificate_pem(), key_pem: authority.key_pem() }
}

/// The folder `keys` below the state folder.
#[derive(Debug, Clone)]
pub struct Keys(PathBuf);

impl Keys {
    pub fn of(state_dir: &Path) -> Keys {
        Keys(state_dir.join("keys"))
    }

    pub fn folder(&self) -> &Path {
        &self.0
    }

    pub fn identity(&self) -> Result<Identity, KeysError> {
        let key = self.read(NODE_KEY)?;
        let key = key.ok_or_else(|| KeysError::NoNode(self.0.clone()))?;
        let certificates = self.read(NODE_CERTIFICATES)?.unwrap_or_default();
        Identity::from_pem(&certificates, &key).map_err(self.unusable())
    }

    /// Empty on an agent.
    fn cluster_keys(&self) -> Result<ClusterKeys, KeysError> {
        let keys = self.read(CLUSTER_KEYS)?.map(|text| serde_json::from_str(&text)).transpose();
        Ok(keys.map_err(|_| KeysError::Damaged(self.0.join(CLUSTER_KEYS)))?.unwrap_or_default())
    }

    fn store_cluster_keys(&self, keys: &ClusterKeys) -> Result<(), DiskError> {
        self.write(CLUSTER_KEYS, &serde_json::to_string(keys).expect("keys are JSON"))
    }

    pub fn add_cluster_keys(&self, more: &ClusterKeys) -> Result<(), KeysError> {
        let mut keys = self.cluster_keys()?;
        keys.add(more);
        Ok(self.store_cluster_keys(&keys)?)
    }

    /// The authority that has signed the certificate of this core node.
    pub fn authority(&self) -> Result<Authority, KeysError> {
        let identity = self.identity()?;
        self.cluster_keys()?.find(identity.cluster()).ok_or_else(|| match identity.is_core() {
            true => KeysError::Damaged(self.0.join(CLUSTER_KEYS)),
            false => KeysError::NoAuthority(self.0.clone()),
        })
    }

    pub fn refuse_existing(&self) -> Result<(), KeysError> {
        match self.read(NODE_KEY)?.is_some() || self.read(CLUSTER_KEYS)?.is_some() {
            true => Err(KeysError::Exists(self.0.clone())),
            false => Ok(()),
        }
    }

    /// Creates a node of this authority, and stores the authority beside it unless it is an agent.
    pub fn create_node(
        &self,
        authority: &Authority,
        names: &[String],
    ) -> Result<Identity, KeysError> {
        self.refuse_existing()?;
        let identity = authority.create_node_named(names).map_err(self.unusable())?;
        if identity.is_core() {
            self.store_cluster_keys(&ClusterKeys::of(authority))?;
        }
        self.store(&identity)?;
        Ok(identity)
    }

    /// Stores a new node, or another certificate of the node that is here.
    pub fn store(&self, identity: &Identity) -> Result<(), KeysError> {
        let key = identity.key_pem();
        let stored = self.read(NODE_KEY)?;
        if stored.as_ref().is_some_and(|stored| *stored != key) {
            return Err(KeysError::Exists(self.0.clone()));
        }
        self.write(NODE_CERTIFICATES, &identity.certificates_pem())?;
        // The node exists once its key does.
        if stored.is_none() {
            self.write(NODE_KEY, &key)?;
        }
        Ok(())
    }

    /// Fails where keys could not be stored.
    pub fn check_writable(&self) -> Result<(), KeysError> {
        self.write("probe", "")?;
        let path = self.0.join("probe");
        Ok(fs::remove_file(&path).map_err(DiskError::at("remove", &path))?)
    }

    fn unusable(&self) -> impl Fn(NetError) -> KeysError {
        move |source| KeysError::Unusable { folder: self.0.clone(), source }
    }

    fn write(&self, name: &str, text: &str) -> Result<(), DiskError> {
        create_folder(&self.0)?;
        replace_file(&self.0.join(name), text)
    }

    fn read(&self, name: &str) -> Result<Option<String>, KeysError> {
        let path = self.0.join(name);
        let failed = DiskError::at("read", &path);
        let mode = match fs::metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            found => found.map_err(&failed)?.permissions().mode() & 0o777,
        };
        if name.ends_with(".key") && mode & 0o077 != 0 {
            let path = path.clone();
            return Err(KeysError::ReadableByOthers { path, mode });
        }
        Ok(Some(fs::read_to_string(&path).map_err(&failed)?))
    }
}

/// Fails if the setting `conduct.duty` asks for another duty than the certificate has.
pub fn check_duty(identity: &Identity, duty: Duty) -> anyhow::Result<()> {
    anyhow::ensure!(
        identity.is_core() || !duty.is_core(),
        "this node has joined as an agent, so conduct.duty must be agent\n  \
         to make it a core node, run on a core node: conductd token, and here: conductd join"
    );
    anyhow::ensure!(
        !identity.is_core() || duty.is_core(),
        "this node has joined as a core node and has the keys of the cluster, so conduct.duty must \
         be both or core\n  \
         to make it an agent, remove it, move its state folder away, and let it join again"
    );
    Ok(())
}

/// The keys of a running daemon. Each change goes to the disk, then to the servers.
pub struct Keyring {
    files: Keys,
    state_dir: PathBuf,
    certificate_life: Span,
    /// Of the control API.
    names: Vec<String>,
    /// Locked for the whole of a change, also on an agent.
    cluster: Mutex<ClusterKeys>,
    identity: watch::Sender<Identity>,
    server: watch::Sender<Arc<ServerConfig>>,
    secrets_key: Option<SecretsKey>,
    /// The network needs the keys to answer requests, so it comes later.
    net: OnceLock<Net>,
    end: Gauge,
}

impl Keyring {
    /// A core node renews a certificate that is due, or that lacks one of its names, before the first
    /// handshake.
    pub fn load(settings: &Settings) -> anyhow::Result<Arc<Keyring>> {
        let files = Keys::of(&settings.state_dir);
        let identity = files.identity()?;
        check_duty(&identity, settings.duty)?;
        let authority = identity.is_core().then(|| files.authority()).transpose()?;
        let keyring = Keyring {
            state_dir: settings.state_dir.clone(),
            certificate_life: settings.certificate_life,
            names: settings.certificate_names(),
            cluster: Mutex::new(files.cluster_keys()?),
            identity: watch::Sender::new(identity.clone()),
            server: watch::Sender::new(identity.server_config()?),
            secrets_key: authority.as_ref().map(SecretsKey::of),
            net: OnceLock::new(),
            end: Gauge::default(),
            files,
        };
        keyring.publish(&keyring.lock());
        let is_due = clock::wall() >= identity.validity().renewal();
        if identity.is_core() && (is_due || !identity.is_valid_for(&keyring.names)) {
            keyring.sign_own(None)?;
        }
        if let Some(advice) = advise_on_names(&keyring.identity(), settings) {
            tracing::warn!("{advice}");
        }
        Ok(Arc::new(keyring))
    }

    pub fn connect(&self, net: Net, registry: &mut Registry) {
        assert!(self.net.set(net).is_ok(), "the keys are connected once");
        let help = "When this node's certificate ends, since 1970";
        let registry = registry.sub_registry_with_prefix("conduct");
        registry.register_with_unit("certificate_end", help, Unit::Seconds, self.end.clone());
    }

    pub fn identity(&self) -> Identity {
        self.identity.borrow().clone()
    }

    pub fn identities(&self) -> watch::Receiver<Identity> {
        self.identity.subscribe()
    }

    /// For the control API.
    pub fn tls(&self) -> Tls {
        Tls(self.server.subscribe())
    }

    /// `None` on an agent.
    pub fn secrets_key(&self) -> Option<SecretsKey> {
        self.secrets_key.clone()
    }

    /// The authority that this core node signs with, and all keys that another core node needs.
    pub fn authority(&self) -> anyhow::Result<(Authority, ClusterKeys)> {
        let keys = self.lock();
        let authority = keys.find(self.identity().cluster()).context("this is no core node")?;
        Ok((authority.with_node_life(self.certificate_life), keys.clone()))
    }

    /// The authority of this core node with its private key, for a backup.
    pub fn export_authority(&self) -> Option<SavedAuthority> {
        self.authority().ok().map(|(authority, _)| save(&authority))
    }

    /// The digest and the certificate of the authority of this node, then of those that it has replaced.
    pub(crate) fn authorities(&self) -> Vec<(Digest, String)> {
        self.identity.borrow().authorities().collect()
    }

    pub fn report(&self) -> NodeKeys {
        let keys = self.lock();
        let held = keys.authorities().map(|it| it.digest()).collect();
        NodeKeys { authority: self.identity().cluster(), held }
    }

    /// Stores keys that the node does not use yet.
    pub fn add(&self, more: &ClusterKeys) -> anyhow::Result<()> {
        self.change_cluster_keys(|keys| keys.add(more))
    }

    /// Creates the next authority and stores it. Returns its digest.
    pub fn create_successor(&self) -> anyhow::Result<Digest> {
        let successor = self.authority()?.0.create_successor()?;
        self.add(&ClusterKeys::of(&successor)).map(|()| successor.digest())
    }

    /// Whether the node has the key of an authority that [`Keyring::retire_others`] deletes.
    pub fn has_replaced_keys(&self) -> bool {
        let own = self.identity().cluster();
        self.lock().authorities().any(|it| !it.descends_from(own))
    }

    /// Deletes all authorities but the present one and its successors.
    pub fn retire_others(&self) -> anyhow::Result<()> {
        let own = self.identity().cluster();
        self.change_cluster_keys(|keys| {
            let (kept, replaced): (Vec<_>, Vec<_>) =
                keys.authorities().partition(|it| it.descends_from(own));
            keys.authorities = kept.iter().map(save).collect();
            replaced.iter().for_each(|it| keys.retire(key_of(it)));
        })
    }

    fn change_cluster_keys(&self, change: impl FnOnce(&mut ClusterKeys)) -> anyhow::Result<()> {
        let mut keys = self.lock();
        let mut changed = keys.clone();
        change(&mut changed);
        self.files.store_cluster_keys(&changed)?;
        *keys = changed;
        self.publish(&keys);
        Ok(())
    }

    /// Gets a new certificate: of this authority, or of the one that is in use.
    pub async fn renew(&self, view: &View, authority: Option<Digest>) -> anyhow::Result<()> {
        let identity = self.identity();
        if identity.is_core() {
            return self.sign_own(authority);
        }
        let net = self.net.get().context("this node is starting")?;
        let mut last_error = anyhow::anyhow!("no core node is known");
        // A node that has never run knows only the members of its welcome.
        let signers = possible_signers(view, net).into_iter().chain(read_seeds(&self.state_dir)?);
        for address in signers.take(SIGNERS_ASKED_MAX) {
            let renewed = request_renewal(net, address, &identity).await;
            let installed = renewed.and_then(|renewed| {
                let is_wanted = authority.is_none_or(|it| renewed.descends_from(it));
                anyhow::ensure!(is_wanted, "it does not use the new authority yet");
                self.install(&self.lock(), renewed)
            });
            match installed {
                Ok(()) => return Ok(()),
                Err(error) => last_error = error.context(format!("{address} signs no certificate")),
            }
        }
        Err(last_error)
    }

    fn sign_own(&self, authority: Option<Digest>) -> anyhow::Result<()> {
        let (keys, identity) = (self.lock(), self.identity());
        let authority = keys.find(authority.unwrap_or(identity.cluster()));
        let authority = authority.context("this node does not have the new authority yet")?;
        let renewed = authority.with_node_life(self.certificate_life).renew(&identity, &self.names);
        self.install(&keys, renewed?)
    }

    fn install(&self, keys: &MutexGuard<'_, ClusterKeys>, new: Identity) -> anyhow::Result<()> {
        let old = self.identity();
        anyhow::ensure!(
            new.cluster() == old.cluster() || !old.descends_from(new.cluster()),
            "the certificate is of a replaced authority"
        );
        // `conductd join` may have made this agent a core node, which counts from the next start on.
        if self.files.identity().is_ok_and(|stored| stored.is_core() != old.is_core())
            || new.is_core() != old.is_core()
        {
            anyhow::bail!("the duty of this node has changed; restart the daemon");
        }
        self.files.store(&new)?;
        if let Some(net) = self.net.get() {
            net.use_certificate(&new)?;
        }
        self.server.send_replace(new.server_config()?);
        tracing::info!(authority = %new.cluster().short(), "certificate of this node renewed");
        self.identity.send_replace(new);
        self.publish(keys);
        Ok(())
    }

    fn publish(&self, keys: &ClusterKeys) {
        let identity = self.identity();
        self.end.set((identity.validity().end().as_millis() / 1000) as i64);
        if let Some((key, present)) = self.secrets_key.as_ref().zip(keys.find(identity.cluster())) {
            let others = keys.authorities().map(|it| key_of(&it));
            key.replace(key_of(&present), others.chain(keys.retired.iter().copied()));
        }
    }

    fn lock(&self) -> MutexGuard<'_, ClusterKeys> {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Renews the certificate of this node as long as the daemon runs.
    pub async fn keep_valid(self: Arc<Keyring>, views: watch::Receiver<Arc<View>>) {
        loop {
            let view = Arc::clone(&views.borrow());
            if let Err(error) = self.renew_if_due(&view).await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "certificate of this node not renewed; conductd doctor shows when it ends"
                );
            }
            tokio::time::sleep(pause(&self.identity(), clock::wall())).await;
        }
    }

    async fn renew_if_due(&self, view: &View) -> anyhow::Result<()> {
        let validity = self.identity().validity();
        if clock::wall() < validity.renewal() {
            return Ok(());
        }
        match self.files.identity() {
            // `conductd join` has stored it while the daemon ran.
            Ok(stored) if !stored.is_core() && stored.validity().end() > validity.end() => {
                self.install(&self.lock(), stored)
            }
            _ => self.renew(view, None).await,
        }
    }
}

/// Each is answered with the JSON of a `Result<Welcome, String>`. `request` is a certificate request.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum JoinRequest {
    /// With [`conduct_io::tls::CORE_NAME`] among the names, the machine asks to be a core node.
    Join {
        secret: Digest,
        request: Vec<u8>,
        names: Vec<String>,
        /// Of its containers, if they have own networks.
        range: Option<AddressRange>,
    },
    /// The answer is public: only the owner of the key can use it.
    Renew { request: Vec<u8>, present: Vec<u8> },
}

#[derive(Serialize, Deserialize)]
pub struct Welcome {
    pub certificates: String,
    /// Only for core nodes.
    pub keys: Option<ClusterKeys>,
    pub members: Vec<SocketAddr>,
}

impl JoinRequest {
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("requests are JSON")
    }
}

impl Welcome {
    pub fn decode(response: &[u8]) -> anyhow::Result<Welcome> {
        let response: Result<Welcome, String> =
            serde_json::from_slice(response).context("the answer is not understood")?;
        response.map_err(|reason| anyhow!("the cluster refused: {reason}"))
    }
}

/// Asks a core node for a new certificate for this agent.
async fn request_renewal(
    net: &Net,
    address: SocketAddr,
    identity: &Identity,
) -> anyhow::Result<Identity> {
    let (request, present) = (identity.request_renewal()?, identity.certificate_der().to_vec());
    let message = JoinRequest::Renew { request: request.der().to_vec(), present };
    let response = net.request_certificate(address, &message.encode()).await?;
    Ok(request.complete(&Welcome::decode(&response)?.certificates)?)
}

/// What to do if clients cannot call an agent by a name in its settings.
pub fn advise_on_names(identity: &Identity, settings: &Settings) -> Option<String> {
    let mut missing = settings.control_names.clone();
    missing.push(settings.control_address().ip().to_string());
    let names = identity.names();
    missing.retain(|name| !identity.is_core() && !names.contains(&name.to_ascii_lowercase()));
    (!missing.is_empty()).then(|| {
        format!(
            "clients refuse this agent as {}; to change that, join again with a token from: \
             conductd token --duty agent --name {}",
            missing.join(" and "),
            missing.join(" --name ")
        )
    })
}

/// The addresses of core nodes, those that answer first, in an order that differs from try to try.
fn possible_signers(view: &View, net: &Net) -> Vec<SocketAddr> {
    let others = view.members.iter().filter(|(key, _)| **key != view.node);
    let mut signers: Vec<_> = others.filter(|(_, it)| it.counts_as_core()).collect();
    let first = clock::time().as_millis() as usize % signers.len().max(1);
    signers.rotate_left(first);
    signers.sort_by_key(|(_, it)| it.status != Status::Alive);
    signers.iter().filter_map(|(key, it)| net.address_of(**key).ok().or(it.address)).collect()
}

/// How long to wait before the certificate is checked again.
fn pause(identity: &Identity, now: Wall) -> Duration {
    let validity = identity.validity();
    let until =
        |date: Wall| Duration::from_millis(date.as_millis().saturating_sub(now.as_millis()));
    if now < validity.renewal() {
        return until(validity.renewal()).min(CHECK_INTERVAL_MAX);
    }
    (until(validity.end()) / 10).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX)
}

/// What a node says of its keys.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct NodeKeys {
    /// It has signed the node's certificate. A core node encrypts with its key for secrets.
    pub authority: Digest,
    /// The authorities whose keys are on the node's disk.
    pub held: SortedSet<Digest>,
}

#[cfg(test)]
mod tests {
    use conduct_io::tls::CORE_NAME;

    use super::*;

    #[test]
    fn a_node_is_created_once_and_keeps_its_key_with_a_new_certificate() {
        let folder = tempfile::tempdir().unwrap();
        let keys = Keys::of(folder.path());
        assert!(matches!(keys.identity(), Err(KeysError::NoNode(_))));
        let authority = Authority::create().unwrap().with_node_life(Span::secs(60));
        let created = keys.create_node(&authority, &[CORE_NAME.to_owned()]).unwrap();
        assert_eq!(keys.identity().unwrap().node(), created.node());
        let stored = keys.authority().unwrap();
        assert_eq!(stored.digest(), created.cluster());
        let again = keys.create_node(&authority, &[CORE_NAME.to_owned()]);
        assert!(matches!(again, Err(KeysError::Exists(_))));
        let other = keys.store(&authority.create_node().unwrap());
        assert!(matches!(other, Err(KeysError::Exists(_))));

        let renewed = stored.renew(&created, &[]).unwrap();
        keys.store(&renewed).unwrap();
        assert!(renewed.validity().end() > created.validity().end());
        let read = keys.identity().unwrap();
        assert_eq!(read.node(), created.node());
        assert_eq!(read.validity(), renewed.validity());

        let path = keys.folder().join(NODE_KEY);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = keys.identity().err().unwrap().to_string();
        assert!(error.contains("node.key can be read by others (mode 644)"), "{error}");
    }

    #[test]
    fn a_certificate_is_checked_often_before_it_is_due_and_then_tried_until_its_end() {
        let day = Span::secs(24 * 60 * 60);
        let authority = Authority::create().unwrap().with_node_life(day.times(30));
        let identity = authority.create_node().unwrap();
        let before = |date: Wall, span: Span| {
            let now = date.as_millis() - span.as_millis();
            pause(&identity, Wall::from_millis(now))
        };
        let (renewal, end) = (identity.validity().renewal(), identity.validity().end());
        assert_eq!(before(end, day.times(29)), CHECK_INTERVAL_MAX);
        assert_eq!(before(renewal, Span::secs(60)), Duration::from_secs(60));
        assert_eq!(before(end, day.times(9)), RETRY_PAUSE_MAX);
        assert_eq!(before(end, Span::secs(100)), Duration::from_secs(10));
        assert_eq!(before(end, Span::ZERO), RETRY_PAUSE_MIN);
    }
}
