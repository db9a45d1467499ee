//! Which peers a node accepts, after TLS has shown that their certificates are of the cluster.
//!
//! Every core node can sign certificates, also after its removal. So a certificate alone counts only
//! while its authority is the present one and no removed node has it. A key that the cluster has
//! admitted always counts: nobody but its node has it.

use conduct_io::tls::NODE_NAME;
use conduct_model::{Digest, NodeKey, SortedMap, SortedSet};
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::sync::watch;

use crate::error::NetError;
use crate::identity::{is_core, node_of, unusable, verify};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Admitted {
    /// With `true` for core nodes. A certificate with the other duty is refused.
    pub nodes: SortedMap<NodeKey, bool>,
    /// All other keys are refused, also with a certificate of the present authority.
    pub is_closed: bool,
}

/// A peer, as its certificate proves it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sender {
    pub key: NodeKey,
    pub is_core: bool,
}

pub(crate) struct Gate {
    /// It has signed the certificate of this node.
    pub(crate) authority: CertificateDer<'static>,
    pub(crate) revoked: SortedSet<NodeKey>,
    pub(crate) admitted: Admitted,
}

/// What a peer has shown in a handshake.
#[derive(Clone, Copy)]
pub(crate) struct Proof {
    pub(crate) node: NodeKey,
    pub(crate) is_core: bool,
    /// This node's authority at that time, unless the certificate is of an older one.
    authority: Option<Digest>,
}

impl Gate {
    pub(crate) fn examine(&self, chain: &[CertificateDer<'_>]) -> Result<Proof, NetError> {
        let (own, links) =
            chain.split_first().ok_or(NetError::Protocol("no certificate was shown"))?;
        let name = ServerName::try_from(NODE_NAME).map_err(unusable)?;
        let is_present = verify(own, links, &self.authority, &name).is_ok();
        let authority = is_present.then(|| Digest::of(&self.authority));
        Ok(Proof { node: node_of(own)?, is_core: is_core(own), authority })
    }

    pub(crate) fn check(&self, proof: Proof) -> Result<NodeKey, NetError> {
        if self.revoked.contains(&proof.node) {
            return Err(NetError::Revoked(proof.node));
        }
        let is_accepted = match self.admitted.nodes.get(&proof.node) {
            Some(is_core) => *is_core == proof.is_core,
            None => {
                !self.admitted.is_closed && proof.authority == Some(Digest::of(&self.authority))
            }
        };
        if is_accepted { Ok(proof.node) } else { Err(NetError::NotAdmitted(proof.node)) }
    }

    /// Also ends with the network.
    pub(crate) async fn wait_for_refusal(mut gate: watch::Receiver<Gate>, peer: Proof) -> NetError {
        loop {
            if let Err(refusal) = gate.borrow_and_update().check(peer) {
                return refusal;
            }
            if gate.changed().await.is_err() {
                return NetError::NotAdmitted(peer.node);
            }
        }
    }
}
