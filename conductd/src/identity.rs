//! Who this node is: its key and certificate on disk, the cluster's authority, and the renewal of
//! certificates.
//!
//! `conductd init` creates the authority and the first node; it stays on that node's disk. Other nodes
//! get their certificate when they join. A certificate is renewed by the node itself where it has the
//! authority, otherwise by a member that has. The key stays for life. The certificate of an agent keeps
//! the names that the agent has joined with.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conduct_model::{NodeKey, Span, Wall};
use conduct_net::{Authority, Identity, Net, NetError};
use conduct_node::{Duty, MemberView, Status, View};
use conduct_tls::{CORE_NAME, ServerConfig, Tls};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::watch;

use crate::clock;
use crate::peers::{self, PeerRequest};
use crate::secrets_key::SecretsKey;
use crate::state_dir::{DiskError, create_folder, replace_file};

/// Dates are checked so often, because clocks are set and machines are suspended.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10 * 60);

/// Between two tries lies a tenth of the time that is left, within these limits.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60 * 60);

/// Before a certificate with other names is requested.
const NAMES_PAUSE: Duration = Duration::from_secs(2);

/// Members that are asked in one try.
const SIGNERS_ASKED_MAX: usize = 9;

const NODE_KEY: &str = "node.key";
const NODE_CERTIFICATES: &str = "node.pem";
const AUTHORITY_KEY: &str = "authority.key";
const AUTHORITY_CERTIFICATE: &str = "authority.pem";
const SECRETS_KEY: &str = "secrets.key";

#[derive(Debug, thiserror::Error)]
pub(crate) enum KeysError {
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
    #[error("{0} has no authority: run this command on a node that has it, such as the first one")]
    NoAuthority(PathBuf),
    #[error("{path} can be read by others (mode {mode:o}); run: chmod 600 {path}")]
    ReadableByOthers { path: PathBuf, mode: u32 },
    #[error("the keys in {folder} cannot be used")]
    Unusable { folder: PathBuf, source: NetError },
    #[error("{0} is damaged: copy it from another core node, or remove it")]
    Damaged(PathBuf),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// The folder `keys` below the state folder.
#[derive(Debug, Clone)]
pub(crate) struct Keys(PathBuf);

impl Keys {
    pub(crate) fn of(state_dir: &Path) -> Keys {
        Keys(state_dir.join("keys"))
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.0
    }

    pub(crate) fn identity(&self) -> Result<Identity, KeysError> {
        let key = self.read(NODE_KEY)?;
        let key = key.ok_or_else(|| KeysError::NoNode(self.0.clone()))?;
        let certificates = self.read(NODE_CERTIFICATES)?.unwrap_or_default();
        Identity::from_pem(&certificates, &key).map_err(self.unusable())
    }

    /// `None` where this node does not have it.
    pub(crate) fn authority(&self) -> Result<Option<Authority>, KeysError> {
        let Some(key) = self.read(AUTHORITY_KEY)? else {
            return Ok(None);
        };
        let certificate = self.read(AUTHORITY_CERTIFICATE)?.unwrap_or_default();
        let authority = Authority::from_pem(&certificate, &key);
        authority.map(Some).map_err(self.unusable())
    }

    /// `None` on an agent.
    pub(crate) fn secrets_key(&self) -> Result<Option<SecretsKey>, KeysError> {
        if let Some(authority) = self.authority()? {
            return Ok(Some(SecretsKey::of(&authority)));
        }
        let key = self.read(SECRETS_KEY)?.map(|text| serde_json::from_str(&text)).transpose();
        key.map_err(|_| KeysError::Damaged(self.0.join(SECRETS_KEY)))
    }

    pub(crate) fn store_secrets_key(&self, key: &SecretsKey) -> Result<(), DiskError> {
        self.write(SECRETS_KEY, &serde_json::to_string(key).expect("bytes are JSON"))
    }

    /// For commands that cannot do without.
    pub(crate) fn require_authority(&self) -> Result<Authority, KeysError> {
        let authority = self.authority()?;
        authority.ok_or_else(|| KeysError::NoAuthority(self.0.clone()))
    }

    pub(crate) fn refuse_existing(&self) -> Result<(), KeysError> {
        match self.read(NODE_KEY)?.is_some() || self.read(AUTHORITY_KEY)?.is_some() {
            true => Err(KeysError::Exists(self.0.clone())),
            false => Ok(()),
        }
    }

    /// Creates a node of this authority, and stores the authority beside it unless it is an agent.
    pub(crate) fn create_node(
        &self,
        authority: &Authority,
        names: &[String],
    ) -> Result<Identity, KeysError> {
        self.refuse_existing()?;
        let identity = authority.create_node_named(names).map_err(self.unusable())?;
        if identity.is_core() {
            self.write(AUTHORITY_CERTIFICATE, &authority.certificate_pem())?;
            self.write(AUTHORITY_KEY, &authority.key_pem())?;
        }
        self.store(&identity)?;
        Ok(identity)
    }

    /// Stores a new node, or another certificate of the node that is here.
    pub(crate) fn store(&self, identity: &Identity) -> Result<(), KeysError> {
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
    pub(crate) fn check_writable(&self) -> Result<(), KeysError> {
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

/// The keys as a daemon starts with them. A certificate that should have been renewed while the daemon
/// did not run, or that lacks one of the `names` of the control API, is renewed before the first
/// handshake, if the authority is here.
pub(crate) fn load(
    keys: &Keys,
    certificate_life: Span,
    names: &[String],
) -> anyhow::Result<(Identity, Option<Arc<Authority>>)> {
    let identity = keys.identity()?;
    let authority = keys.authority()?;
    let authority = authority.map(|it| Arc::new(it.with_node_life(certificate_life)));
    if clock::wall() < identity.validity().renewal() && identity.is_valid_for(names) {
        return Ok((identity, authority));
    }
    if let Some(authority) = &authority {
        let renewed = renew_here(keys, &identity, authority, names)?;
        return Ok((renewed, Some(Arc::clone(authority))));
    }
    if !identity.is_core() && !identity.is_valid_for(names) {
        const HINT: &str =
            "make a token on a core node with: conductd token, and give it to: conductd join";
        anyhow::ensure!(
            !names.iter().any(|name| name == CORE_NAME),
            "this node has joined as an agent, so conduct.duty must be agent\n  to change that, {HINT}"
        );
        tracing::warn!(?names, "certificate of this agent lacks some of its names; {HINT}");
    }
    if clock::wall() >= identity.validity().end() {
        tracing::error!(
            "certificate expired: peers refuse this node until it joins again; make a token on a \
             member with: conductd token, and give it to: conductd join"
        );
    }
    Ok((identity, authority))
}

fn renew_here(
    keys: &Keys,
    identity: &Identity,
    authority: &Authority,
    names: &[String],
) -> anyhow::Result<Identity> {
    let request = identity.request_renewal(names)?;
    let certificate = authority.renew(identity.node(), request.der())?;
    let renewed = identity.with_certificate(certificate)?;
    keys.store(&renewed)?;
    Ok(renewed)
}

/// Signs new certificates for members.
pub(crate) struct Signer {
    pub(crate) authority: Arc<Authority>,
    pub(crate) views: watch::Receiver<Arc<View>>,
}

impl Signer {
    pub(crate) fn renew(
        &self,
        from: NodeKey,
        present: &[u8],
        request: &[u8],
    ) -> Result<Vec<u8>, String> {
        // A node that has left, or was removed, keeps its certificate to the end and no longer.
        let renewed = match self.views.borrow().members.contains_key(&from) {
            true => self.authority.renew_peer(from, present, request),
            false => Err(NetError::Protocol("the node is no member")),
        };
        match &renewed {
            Ok(_) => tracing::info!(target: "audit", node = %from.short(), "certificate renewed"),
            Err(error) => {
                tracing::warn!(target: "audit", node = %from.short(), %error, "certificate refused");
            }
        }
        renewed.map_err(|error| error.to_string())
    }
}

/// By what clients of the control API recognise this node.
pub(crate) struct ServerIdentity {
    pub(crate) tls: Tls,
    pub(crate) authority: conduct_http::Authority,
}

impl ServerIdentity {
    /// The certificate can be replaced through the sender.
    pub(crate) fn new(
        identity: &Identity,
    ) -> Result<(ServerIdentity, watch::Sender<Arc<ServerConfig>>), NetError> {
        let (server, receiver) = watch::channel(identity.server_config()?);
        let authority = conduct_http::Authority {
            digest: identity.cluster(),
            certificate_pem: identity.authority_pem(),
        };
        Ok((ServerIdentity { tls: Tls(receiver), authority }, server))
    }
}

/// Renews the certificate of this node as long as the daemon runs.
#[derive(Clone)]
pub(crate) struct Renewal {
    pub(crate) keys: Keys,
    /// Of the control API.
    pub(crate) names: Vec<String>,
    pub(crate) server: watch::Sender<Arc<ServerConfig>>,
    pub(crate) net: Net,
    pub(crate) authority: Option<Arc<Authority>>,
    pub(crate) views: watch::Receiver<Arc<View>>,
}

impl Renewal {
    pub(crate) async fn run(self, mut identity: Identity, end: Gauge) {
        loop {
            end.set((identity.validity().end().as_millis() / 1000) as i64);
            // The settings may have other names than at the last start.
            let has_names = !identity.is_core() || identity.is_valid_for(&self.names);
            let pause = pause(&identity, clock::wall());
            tokio::time::sleep(if has_names { pause } else { pause.min(NAMES_PAUSE) }).await;
            if has_names && clock::wall() < identity.validity().renewal() {
                continue;
            }
            match self.renew(&identity).await {
                Ok(renewed) => {
                    tracing::info!("certificate of this node renewed");
                    identity = renewed;
                }
                Err(error) => tracing::warn!(
                    error = format!("{error:#}"),
                    "certificate of this node not renewed; conductd doctor shows when it ends"
                ),
            }
        }
    }

    async fn renew(&self, identity: &Identity) -> anyhow::Result<Identity> {
        let renewed = match (self.newer_on_disk(identity), &self.authority) {
            (Some(newer), _) => newer,
            (None, Some(authority)) => renew_here(&self.keys, identity, authority, &self.names)?,
            (None, None) => {
                let renewed = self.ask_members(identity).await?;
                self.keys.store(&renewed)?;
                renewed
            }
        };
        self.net.use_certificate(&renewed)?;
        self.server.send_replace(renewed.server_config()?);
        Ok(renewed)
    }

    /// What `conductd join` has stored while the daemon ran.
    fn newer_on_disk(&self, identity: &Identity) -> Option<Identity> {
        let stored = self.keys.identity().ok()?;
        let is_newer = stored.validity().end() > identity.validity().end();
        (stored.node() == identity.node() && is_newer).then_some(stored)
    }

    async fn ask_members(&self, identity: &Identity) -> anyhow::Result<Identity> {
        let names = if identity.is_core() { self.names.clone() } else { identity.names() };
        let request = PeerRequest::RenewCertificate {
            present: identity.certificate_der().to_vec(),
            request: identity.request_renewal(&names)?.der().to_vec(),
        };
        for peer in self.possible_signers() {
            match peers::ask::<Vec<u8>>(&self.net, peer, &request).await {
                Ok(certificate) => return Ok(identity.with_certificate(certificate)?),
                Err(error) => {
                    tracing::debug!(peer = %peer.short(), %error, "certificate not signed");
                }
            }
        }
        anyhow::bail!("no member with the authority can be reached")
    }

    /// Members that may have the authority, in an order that differs from try to try.
    fn possible_signers(&self) -> Vec<NodeKey> {
        let may_sign = |member: &MemberView| {
            member.status == Status::Alive && member.duty.is_none_or(Duty::is_core)
        };
        let view = self.views.borrow();
        let others = view.members.iter().filter(|(key, _)| **key != view.node);
        let signers = others.filter(|(_, member)| may_sign(member));
        let mut signers: Vec<NodeKey> = signers.map(|(key, _)| *key).collect();
        let first = clock::time().as_millis() as usize % signers.len().max(1);
        signers.rotate_left(first);
        signers.truncate(SIGNERS_ASKED_MAX);
        signers
    }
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

/// Shows when the certificate of this node ends.
pub(crate) fn end_gauge(registry: &mut Registry) -> Gauge {
    let gauge = Gauge::default();
    let help = "When this node's certificate ends, since 1970";
    let registry = registry.sub_registry_with_prefix("conduct");
    registry.register_with_unit("certificate_end", help, Unit::Seconds, gauge.clone());
    gauge
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_created_once_and_keeps_its_key_with_a_new_certificate() {
        let folder = tempfile::tempdir().unwrap();
        let keys = Keys::of(folder.path());
        assert!(matches!(keys.identity(), Err(KeysError::NoNode(_))));
        let authority = Authority::create().unwrap().with_node_life(Span::secs(60));
        let created = keys.create_node(&authority, &[CORE_NAME.to_owned()]).unwrap();
        assert_eq!(keys.identity().unwrap().node(), created.node());
        let stored = keys.require_authority().unwrap();
        assert_eq!(stored.digest(), created.cluster());
        let again = keys.create_node(&authority, &[CORE_NAME.to_owned()]);
        assert!(matches!(again, Err(KeysError::Exists(_))));
        let other = keys.store(&authority.create_node().unwrap());
        assert!(matches!(other, Err(KeysError::Exists(_))));

        let renewed = renew_here(&keys, &created, &stored, &[]).unwrap();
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
