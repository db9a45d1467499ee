//! Decides whether a peer may connect, after TLS has verified that the cluster issued its
//! certificate.
//!
//! The certificate is not always enough, because a removed core node still has the CA's private key
//! and could have signed it. The peer is therefore only trusted in two cases:
//!
//! - Its public key is on the list of admitted nodes. No one else has the matching private key.
//! - The current CA issued its certificate, and no removed node has that CA's key.

use std::io;
use std::sync::{Arc, Mutex, Weak};

use conduct_io::tasks::lock;
use conduct_io::tls::NODE_NAME;
use conduct_model::{Digest, NodeKey, SortedMap, SortedSet};
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::sync::watch;

use crate::error::NetError;
use crate::identity::{is_core, node_key_of, tls_error, verify};

/// Maximum number of streams and archive connections that one agent may have open to this node.
const AGENT_CONNECTIONS_MAX: usize = 512;

/// Allowlist of the public keys of nodes that the cluster has admitted, and whether unlisted nodes
/// may connect.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AdmissionList {
    /// Public keys of the admitted nodes. The value is `true` for a core node. A peer whose
    /// certificate states a different node type is rejected.
    pub nodes: SortedMap<NodeKey, bool>,
    /// Whether to reject nodes that are not on the allowlist, even if the current CA issued their
    /// certificate.
    pub is_closed: bool,
}

/// The identity of a peer, as authenticated by its certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sender {
    pub key: NodeKey,
    pub is_core: bool,
}

/// Counts each peer's open connections, so that an agent cannot use up this node's memory and file
/// descriptors.
#[derive(Default)]
pub(crate) struct ConnectionCounts(Mutex<SortedMap<NodeKey, Weak<()>>>);

/// Counts as an open connection until it is dropped.
pub(crate) struct ConnectionPermit {
    _count: Arc<()>,
}

impl ConnectionCounts {
    pub(crate) fn acquire(&self, peer: Sender) -> io::Result<ConnectionPermit> {
        let mut counts = lock(&self.0);
        counts.retain(|_, count| count.strong_count() > 0);
        let count = counts.get(&peer.key).and_then(Weak::upgrade).unwrap_or_default();
        if !peer.is_core && Arc::strong_count(&count) > AGENT_CONNECTIONS_MAX {
            return Err(io::Error::other("the agent has too many open connections"));
        }
        counts.insert(peer.key, Arc::downgrade(&count));
        Ok(ConnectionPermit { _count: count })
    }
}

pub(crate) struct PeerPolicy {
    /// Certificate of the CA that issued this node's certificate.
    pub(crate) ca: CertificateDer<'static>,
    pub(crate) revoked: SortedSet<NodeKey>,
    pub(crate) admitted: AdmissionList,
}

/// The identity and issuer that a peer presented in a TLS handshake.
#[derive(Clone, Copy)]
pub(crate) struct PeerCredentials {
    pub(crate) node: NodeKey,
    pub(crate) is_core: bool,
    /// Fingerprint of the CA that issued the peer's certificate. Only set if that CA was this
    /// node's current one at the time of the handshake, and `None` for an older CA.
    ca: Option<Digest>,
}

impl PeerPolicy {
    pub(crate) fn authenticate(
        &self,
        chain: &[CertificateDer<'_>],
    ) -> Result<PeerCredentials, NetError> {
        let (leaf, intermediates) =
            chain.split_first().ok_or(NetError::Protocol("no certificate was presented"))?;
        let name = ServerName::try_from(NODE_NAME).map_err(tls_error)?;
        let is_current_ca = verify(leaf, intermediates, &self.ca, &name).is_ok();
        let ca = is_current_ca.then(|| Digest::of(&self.ca));
        Ok(PeerCredentials { node: node_key_of(leaf)?, is_core: is_core(leaf), ca })
    }

    pub(crate) fn authorize(&self, credentials: PeerCredentials) -> Result<NodeKey, NetError> {
        if self.revoked.contains(&credentials.node) {
            return Err(NetError::Revoked(credentials.node));
        }
        let is_accepted = match self.admitted.nodes.get(&credentials.node) {
            Some(is_core) => *is_core == credentials.is_core,
            None => !self.admitted.is_closed && credentials.ca == Some(Digest::of(&self.ca)),
        };
        if is_accepted {
            Ok(credentials.node)
        } else {
            Err(NetError::NotAdmitted(credentials.node))
        }
    }

    /// Waits until `peer` is no longer authorized or the cluster transport shuts down, and returns
    /// the reason as an error.
    pub(crate) async fn wait_for_rejection(
        mut policy: watch::Receiver<PeerPolicy>,
        peer: PeerCredentials,
    ) -> NetError {
        loop {
            if let Err(rejection) = policy.borrow_and_update().authorize(peer) {
                return rejection;
            }
            if policy.changed().await.is_err() {
                return NetError::NotAdmitted(peer.node);
            }
        }
    }
}
