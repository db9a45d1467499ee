//! How a machine gets a certificate from a core node: with a join token, or as an agent that is admitted
//! already. The token decides the duty and the names, whatever the machine asks for.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, anyhow, bail, ensure};
use conduct_api::{AuditResult, JoinDuty};
use conduct_model::{Digest, NodeKey, Span, Time};
use conduct_net::{BoxFuture, JoinHandler, requesting_node};
use conduct_node::{Command, Duty, Status, View};
use conduct_tls::CORE_NAME;
use tokio::sync::{Semaphore, watch};

use crate::audit::log::Audit;
use crate::base::clock;
use crate::base::first_voter::change;
use crate::base::node::{AuditLog as _, Author, NodeHandle, random_id};
use crate::base::state_dir::{DiskError, replace_file};
use crate::nodes::identity::{JoinRequest, Keyring, Welcome};
use crate::nodes::join_tokens::{JoinTokenUse, KnownJoinToken};
use crate::nodes::keys::{Admission, Rotations};

/// They lead to no other machine, so every agent may have them.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Joins that are handled at a time. Each begins with a quorum read, and anybody can ask for one.
const JOINS_MAX: usize = 8;

/// Refused tries of one address within a span of time.
const TRIES_MAX: usize = 5;
const TRIES_SPAN: Span = Span::secs(60);
/// Above this, the address whose last try is the oldest is forgotten.
const ADDRESSES_MAX: usize = 1024;

/// Signs the certificates of other machines, on a core node.
pub(crate) struct Signer {
    audit: Audit,
    keyring: Arc<Keyring>,
    node: NodeHandle,
    tries: RefusedTries,
    joins: Semaphore,
    /// Of several machines that want the last place of a token at this node, one gets it.
    redeeming: tokio::sync::Mutex<()>,
}

impl JoinHandler for Signer {
    fn respond(&self, from: SocketAddr, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            let from = from.ip().to_canonical();
            let response = match serde_json::from_slice(&request) {
                Ok(JoinRequest::Join { secret, request, names }) => {
                    self.join(from, secret, &request, names).await
                }
                Ok(JoinRequest::Renew { request, present }) => self.renew(&request, &present),
                Err(_) => Err(anyhow!("the request is not understood")),
            };
            let response = response.map_err(|error| format!("{error:#}"));
            serde_json::to_vec(&response).expect("responses are JSON")
        })
    }
}

impl Signer {
    pub(crate) fn new(audit: Audit, keyring: Arc<Keyring>, node: NodeHandle) -> Signer {
        let (tries, redeeming) = Default::default();
        Signer { audit, keyring, node, tries, joins: Semaphore::new(JOINS_MAX), redeeming }
    }

    fn renew(&self, request: &[u8], present: &[u8]) -> anyhow::Result<Welcome> {
        let (node, view) = (requesting_node(request)?, Arc::clone(&self.node.views().borrow()));
        let (authority, _) = self.keyring.authority()?;
        ensure!(!view.objects.revoked_nodes().contains(&node), "an administrator has removed it");
        let names = match view.objects.get::<Admission>(&node.to_string()) {
            Some(admission) => admission.names,
            // `conductd init --authority` asks no cluster.
            None if view.members.get(&node).is_some_and(|it| it.status != Status::Left)
                && !Rotations::of(&view.objects).is_closed() =>
            {
                authority.names_signed_for(node, present)?
            }
            None => bail!("the node is not admitted; join again with: conductd join"),
        };
        ensure!(!names.iter().any(|it| it == CORE_NAME), "a core node signs its own certificate");
        let certificates = authority.sign(request, &names)?;
        tracing::info!(target: "audit", node = %node.short(), "certificate renewed");
        Ok(Welcome { certificates, keys: None, members: Vec::new() })
    }

    async fn join(
        &self,
        from: IpAddr,
        secret: Digest,
        request: &[u8],
        names: Vec<String>,
    ) -> anyhow::Result<Welcome> {
        let _permit = self.joins.acquire().await?;
        let now = clock::time();
        ensure!(
            !self.tries.are_too_many(from, now),
            "too many tries from this address; wait a minute"
        );
        // Another node may just have made the token, or revoked it.
        let view = self.read_quorum().await?;
        let author = Author::anyone(from, "conductd join", random_id());
        let (node, token, admission) = check_join(&view, from, secret, request, &names)
            .inspect_err(|reason| {
                self.audit.record_refusal(author.clone(), "join", reason.to_string());
                self.tries.add(from, now);
            })?;
        // Signed before the token is used up: a request that cannot be signed costs no token.
        let (authority, keys) = self.keyring.authority()?;
        let keys = admission.is_core().then_some(keys);
        let names = if admission.is_core() { &names } else { &admission.names };
        let certificates = authority.sign(request, names)?;

        let (id, duty) = (token.id(), admission.duty.as_str());
        let what = format!("join with the join token {id} as {duty} node {}", node.short());
        let pending = self.audit.begin(author, what, None).await?;
        let admitted = self.admit(node, secret, &token, &admission).await;
        let result = if admitted.is_ok() { AuditResult::Done } else { AuditResult::Refused };
        self.audit.finish(pending, result, admitted.as_ref().err().map(ToString::to_string)).await;
        admitted?;
        let mut members: Vec<_> = view.members.iter().collect();
        members.sort_by_key(|(key, it)| (**key != view.node, !it.duty.is_some_and(Duty::is_core)));
        let members = members.iter().filter_map(|(_, it)| it.address).collect();
        Ok(Welcome { certificates, keys, members })
    }

    /// Takes a place of the token, and then counts on a quorum. Of two nodes that do this at once, at
    /// least one sees the use of the other.
    async fn admit(
        &self,
        node: NodeKey,
        secret: Digest,
        token: &KnownJoinToken,
        admission: &Admission,
    ) -> anyhow::Result<()> {
        let _redeeming = self.redeeming.lock().await;
        change(&self.node, Command::set(&token.use_by(node), &JoinTokenUse {})).await?;
        if let Err(reason) = find_token(&*self.read_quorum().await?, secret, node) {
            change(&self.node, Command::delete::<JoinTokenUse>(&token.use_by(node))).await?;
            return Err(reason);
        }
        change(&self.node, Command::set(&node.to_string(), admission)).await
    }

    async fn read_quorum(&self) -> anyhow::Result<Arc<View>> {
        let read = change(&self.node, Command::ReadQuorum).await;
        read.context("this node accepts no new nodes now; ask another one")?;
        Ok(self.node.view().await?)
    }
}

fn find_token(view: &View, secret: Digest, node: NodeKey) -> anyhow::Result<KnownJoinToken> {
    KnownJoinToken::find(&view.objects, secret, clock::wall())
        .and_then(|token| match token.nodes_left(&view.objects, Some(node)) {
            0 => Err("the join token was used already"),
            _ => Ok(token),
        })
        .map_err(|reason| anyhow!("{reason}; make a new one with: conductd token"))
}

/// Who joins by which token, and as what.
fn check_join(
    view: &View,
    from: IpAddr,
    secret: Digest,
    request: &[u8],
    wanted: &[String],
) -> anyhow::Result<(NodeKey, KnownJoinToken, Admission)> {
    let node = requesting_node(request)?;
    let token = find_token(view, secret, node)?;
    ensure!(
        !view.objects.revoked_nodes().contains(&node),
        "an administrator has removed this node"
    );
    if wanted.iter().any(|name| name == CORE_NAME) {
        ensure!(token.duty == JoinDuty::Core, "the join token is only for agents");
        let admission = Admission { duty: JoinDuty::Core, address: from, names: Vec::new() };
        return Ok((node, token, admission));
    }
    let admitted = Admission::all(&view.objects);
    // Its removal would not count as that of a node with the keys.
    let was_core = admitted.get(&node).is_some_and(Admission::is_core)
        || view.members.get(&node).and_then(|it| it.duty).is_some_and(Duty::is_core);
    ensure!(!was_core, "a core node cannot become an agent");
    let mut names: Vec<String> = wanted.iter().map(|it| it.to_ascii_lowercase()).collect();
    names.retain(|name| !name.trim_end_matches('.').ends_with(".conduct"));
    // The owner of a token for core nodes could sign any names.
    if token.duty == JoinDuty::Agent {
        let own = from.to_string();
        names
            .retain(|it| *it == own || token.names.contains(it) || LOOPBACK_NAMES.contains(&&**it));
        let members = view.members.iter().filter(|(_, it)| match it.status {
            Status::Left => false,
            Status::Down => it.duty.is_some_and(Duty::is_core),
            _ => true,
        });
        let members = members.filter_map(|(key, it)| Some((*key, it.address?.ip())));
        let away =
            admitted.iter().filter(|(key, it)| it.is_core() && !view.members.contains_key(key));
        let mut taken = members.chain(away.map(|(key, it)| (*key, it.address)));
        let is_wanted = |ip: IpAddr| ip == from || token.names.contains(&ip.to_string());
        if let Some((other, ip)) = taken.find(|(key, ip)| *key != node && is_wanted(*ip)) {
            bail!(
                "{ip} is the address of another node; if that is gone for good: conduct node \
                 remove {other}"
            );
        }
    }
    Ok((node, token, Admission { duty: JoinDuty::Agent, address: from, names }))
}

/// Refused tries to join, by address.
#[derive(Default)]
pub(crate) struct RefusedTries(Mutex<BTreeMap<IpAddr, VecDeque<Time>>>);

impl RefusedTries {
    fn are_too_many(&self, from: IpAddr, now: Time) -> bool {
        let mut tries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(times) = tries.get_mut(&from) else {
            return false;
        };
        times.retain(|at| now.since(*at) < TRIES_SPAN);
        times.len() >= TRIES_MAX
    }

    fn add(&self, from: IpAddr, now: Time) {
        let mut tries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tries.entry(from).or_default().push_back(now);
        if tries.len() > ADDRESSES_MAX {
            let oldest = tries.iter().min_by_key(|(_, times)| times.back().copied());
            let oldest = oldest.map(|(address, _)| *address);
            oldest.and_then(|address| tries.remove(&address));
        }
    }
}

/// The file that lets a node begin a new cluster, once. It is outside `keys/`, so that a copy of the
/// keys cannot begin a second one.
pub struct BootstrapPermit(PathBuf);

impl BootstrapPermit {
    pub fn of(state_dir: &Path) -> BootstrapPermit {
        BootstrapPermit(state_dir.join("bootstrap"))
    }

    pub fn create(&self) -> Result<(), DiskError> {
        replace_file(&self.0, "")
    }

    pub(crate) fn exists(&self) -> Result<bool, DiskError> {
        self.0.try_exists().map_err(DiskError::at("read", &self.0))
    }

    /// Removes the file when the node leaves quarantine: then its voters are on disk.
    pub(crate) async fn remove_after_use(self, mut views: watch::Receiver<Arc<View>>) {
        if views.wait_for(|view| view.quarantine.is_none()).await.is_ok()
            && let Err(error) = fs::remove_file(&self.0)
        {
            tracing::warn!(%error, path = %self.0.display(), "file not removed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_guesses_has_to_wait_and_others_do_not() {
        let tries = RefusedTries::default();
        let (guesser, other) = (IpAddr::from([127, 0, 0, 9]), IpAddr::from([127, 0, 0, 8]));
        let at = |seconds: u64| Time::from_millis(seconds * 1000);
        for second in 0..5 {
            assert!(!tries.are_too_many(guesser, at(second)));
            tries.add(guesser, at(second));
        }
        assert!(tries.are_too_many(guesser, at(59)));
        assert!(!tries.are_too_many(other, at(59)));
        assert!(!tries.are_too_many(guesser, at(61)));
        for number in 0..3000_u32 {
            tries.add(IpAddr::from(number.to_be_bytes()), at(100));
        }
        assert_eq!(tries.0.lock().unwrap().len(), ADDRESSES_MAX);
    }
}
