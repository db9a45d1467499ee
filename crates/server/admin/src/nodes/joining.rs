//! Join tokens and certificate issuance. A core node signs certificates for machines that present a
//! join token and for agents that are already admitted. The token limits the node type and the
//! certificate names, regardless of what the machine requests.

use std::collections::VecDeque;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, anyhow, bail, ensure};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Json};
use conduct_access::identity::{JoinRequest, JoinResponse, Keyring};
use conduct_access::keys::{Admission, Rotations, admit_members, published_ca};
use conduct_api::{
    AuditResult, Done, JoinNodeType, JoinToken, JoinTokenInfo, JoinTokenRequest, NewJoinToken,
    Timestamp, paths, quoted,
};
use conduct_base::app::App;
use conduct_base::audit::changes::change;
use conduct_base::audit::log::Audit;
use conduct_base::client::{Author, Client, Connection, Role};
use conduct_base::clock::{self, wall};
use conduct_base::error::ApiError;
use conduct_base::first_voter;
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_base::state_dir::{DiskError, replace_file};
use conduct_io::pool::{Pool, PoolLimits, Source};
use conduct_io::tls::CORE_NAME;
use conduct_model::{AddressRange, Digest, NodeKey, SortedMap, Time, TimeSpan, WallTime};
use conduct_net::{BoxFuture, JoinHandler, requesting_node};
use conduct_node::{Command, NodeType, Object, Objects, Status, View};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// How long expired join tokens are kept, so that a late attempt is reported as expired rather than
/// unknown.
const EXPIRED_TOKEN_RETENTION: TimeSpan = TimeSpan::secs(60 * 60);
const TOKENS_MAX: usize = 4096;
const NAMES_MAX: usize = 16;
/// Maximum number of core node addresses embedded in a join token.
const ADDRESSES_MAX: usize = 3;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::Admin,
            paths::JOIN_TOKENS,
            list,
            "Lists the join tokens that can be used.",
        ),
        Route::post(
            Role::Admin,
            paths::JOIN_TOKENS,
            create,
            "Creates a join token. All core nodes accept it.",
        )
        .error(400, "A number or a name is not valid")
        .error(
            403,
            "A token for core nodes can be created only over the local socket of a core node",
        ),
        Route::delete(Role::Admin, paths::JOIN_TOKEN, revoke, "Revokes a join token.")
            .error(404, "There is no join token with this ID"),
    ]
}

/// The replicated record of a join token, stored under [`StoredJoinToken::id`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredJoinToken {
    /// Digest of the token's secret.
    pub(crate) digest: Digest,
    pub(crate) node_type: JoinNodeType,
    pub(crate) nodes: u8,
    /// Host names allowed in the certificate of an agent that joins with this token. The agent's
    /// own IP address is always allowed.
    pub(crate) names: Vec<String>,
    pub(crate) created_by: String,
    pub(crate) expires_at: WallTime,
    /// The cluster's key rotation number when this join token was created. Any later rotation
    /// invalidates the token, so that a removed node cannot rejoin with a token that it created
    /// earlier.
    pub(crate) rotation: u64,
}

impl Object for StoredJoinToken {
    const KIND: &'static str = "join-token";
}

/// Record that a node has redeemed a join token, stored under `ID/NODE`.
#[derive(Serialize, Deserialize)]
pub struct JoinTokenUse {}

impl Object for JoinTokenUse {
    const KIND: &'static str = "join-token-use";
}

impl StoredJoinToken {
    pub(crate) fn id(&self) -> String {
        id_of(self.digest)
    }

    /// Returns the join token with this secret, or the reason why it is invalid. The caller must
    /// still check that the token has uses left.
    pub(crate) fn find(
        objects: &Objects,
        secret: Digest,
        now: WallTime,
    ) -> Result<Self, &'static str> {
        let digest = Digest::of(secret.as_bytes());
        let token = objects.get::<Self>(&id_of(digest)).filter(|token| token.digest == digest);
        let token = token.ok_or("the join token is not known to this cluster, or was revoked")?;
        token.check(Rotations::from_objects(objects).number(), now).map(|()| token)
    }

    fn check(&self, rotation: u64, now: WallTime) -> Result<(), &'static str> {
        if self.expires_at < now {
            return Err("the join token has expired");
        }
        if self.rotation != rotation {
            return Err("the join token was invalidated by a key rotation");
        }
        Ok(())
    }

    pub(crate) fn use_record_name(&self, node: NodeKey) -> String {
        format!("{}/{node}", self.id())
    }

    /// Returns how many more nodes can join with this token. `retrying` names a node that is
    /// repeating its join, whose earlier attempt does not count as a use.
    pub(crate) fn nodes_left(&self, objects: &Objects, retrying: Option<NodeKey>) -> usize {
        let id = self.id();
        let own = retrying.map(|node| self.use_record_name(node));
        let uses = objects.iter::<JoinTokenUse>().map(|(name, _)| name);
        let uses = uses.filter(|name| name.starts_with(&id) && Some(*name) != own.as_deref());
        usize::from(self.nodes).saturating_sub(uses.count())
    }

    /// Returns whether a valid token can still admit a machine, or has admitted one that is not a
    /// member yet.
    pub(crate) fn is_any_in_use(view: &View, now: WallTime) -> bool {
        let rotation = Rotations::from_objects(&view.objects).number();
        view.objects.iter::<Self>().any(|(_, token)| {
            let has_joined = |node: &&NodeKey| {
                view.objects.version::<JoinTokenUse>(&token.use_record_name(**node)).is_some()
            };
            token.check(rotation, now).is_ok()
                && view.members.keys().filter(has_joined).count() < usize::from(token.nodes)
        })
    }

    /// Returns the commands that clean up join tokens. They delete tokens that expired long ago,
    /// and the usage records of tokens that no longer exist.
    pub(crate) fn clean_up(objects: &Objects, now: WallTime) -> Vec<Command> {
        let is_old = |token: &Self| {
            token.expires_at.as_millis() + EXPIRED_TOKEN_RETENTION.as_millis() < now.as_millis()
        };
        let tokens = objects.iter::<Self>().filter(|(_, token)| is_old(token));
        let uses = objects.iter::<JoinTokenUse>().filter(|(name, _)| {
            name.split_once('/').is_none_or(|(id, _)| objects.version::<Self>(id).is_none())
        });
        let tokens = tokens.map(|(name, _)| Command::delete::<Self>(name));
        tokens.chain(uses.map(|(name, _)| Command::delete::<JoinTokenUse>(name))).collect()
    }
}

fn id_of(digest: Digest) -> String {
    digest.to_string()[..12].to_owned()
}

async fn list(app: App) -> Result<List<JoinTokenInfo>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    let view = app.view().await?;
    let rotation = Rotations::from_objects(&view.objects).number();
    let tokens = view.objects.iter::<StoredJoinToken>();
    let tokens = tokens.filter(|(_, token)| token.check(rotation, wall()).is_ok());
    let tokens = tokens.map(|(id, token)| JoinTokenInfo {
        id: id.to_owned(),
        nodes_left: token.nodes_left(&view.objects, None) as u32,
        node_type: token.node_type,
        names: token.names,
        created_by: token.created_by,
        expires_at: Timestamp(token.expires_at),
    });

    let mut tokens: Vec<_> = tokens.filter(|token| token.nodes_left > 0).collect();
    tokens.sort_by_key(|token| token.expires_at);
    Ok(List(tokens))
}

async fn create(
    app: App,
    client: Client,
    Extension(connection): Extension<Connection>,
    Json(request): Json<JoinTokenRequest>,
) -> Result<Json<NewJoinToken>, ApiError> {
    validate(&request)?;
    let JoinTokenRequest { node_type, nodes, minutes, names } = request;
    if node_type == JoinNodeType::Core && !connection.is_socket() {
        let text = "a core node gets the cluster keys, so an access token cannot admit one\n\
                    run on any core node: sudo conductd token\n\
                    or create a token for agents: --node-type agent";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "socket", text));
    }

    // Record the first node's admission before there is a second node that could be removed.
    admit_members(&app).await?;
    let view = app.view().await?;
    if view.objects.count::<StoredJoinToken>() >= TOKENS_MAX {
        let text = format!(
            "a cluster can have at most {TOKENS_MAX} join tokens: reuse one token for several nodes"
        );
        return Err(ApiError::conflict(text));
    }

    let secret = Digest::of(format!("{}{}", random_id(), random_id()).as_bytes());
    let record = StoredJoinToken {
        digest: Digest::of(secret.as_bytes()),
        node_type,
        nodes,
        names,
        created_by: client.principal.name.clone(),
        expires_at: WallTime::from_millis(wall().as_millis() + u64::from(minutes) * 60_000),
        rotation: Rotations::from_objects(&view.objects).number(),
    };
    let id = record.id();
    let subject = format!("{id} with the node type {}", node_type.as_str());
    app.change(client, "create join token", &subject, Command::set(&id, &record)).await?;

    let others = view.voters.iter().filter(|voter| **voter != view.node);
    let cores = std::iter::once(&view.node).chain(others).filter_map(|key| view.members.get(key));
    let nodes =
        cores.filter(|member| member.status == Status::Alive).filter_map(|member| member.address);
    let nodes = nodes.take(ADDRESSES_MAX).collect();
    let token = JoinToken { cluster: published_ca(&app).0, secret, node_type, nodes };
    Ok(Json(NewJoinToken {
        id,
        token: token.to_string(),
        expires_at: Timestamp(record.expires_at),
    }))
}

fn validate(request: &JoinTokenRequest) -> Result<(), ApiError> {
    let nodes_max = JoinTokenRequest::NODES_MAX;
    let minutes_max = JoinTokenRequest::MINUTES_MAX;
    if !(1..=nodes_max).contains(&request.nodes)
        || !(1..=minutes_max).contains(&request.minutes)
        || request.names.len() > NAMES_MAX
    {
        return Err(ApiError::malformed(format!(
            "a join token must allow 1 to {nodes_max} nodes, 1 to {minutes_max} minutes and at most \
             {NAMES_MAX} names"
        )));
    }

    // Require the canonical form, so that names can be compared with those of other nodes.
    let is_name = |name: &String| match name.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().to_string() == *name,
        Err(_) => {
            let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
            name.split('.').all(|label| !label.is_empty() && label.chars().all(is_valid))
                && !name.ends_with(".conduct")
        }
    };
    match request.names.iter().find(|name| !is_name(name)) {
        None => Ok(()),
        Some(name) => Err(ApiError::malformed(format!(
            "{} is not a valid agent name: use an IP address, or a lowercase host name that \
             does not end with .conduct",
            quoted(name)
        ))),
    }
}

async fn revoke(app: App, client: Client, Path(id): Path<String>) -> Result<Json<Done>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    if app.view().await?.objects.version::<StoredJoinToken>(&id).is_none() {
        let text =
            format!("there is no join token {}\nsee all: conduct node token list", quoted(&id));
        return Err(ApiError::new(StatusCode::NOT_FOUND, "unknown-token", text));
    }
    change(&app, client, "revoke join token", &id, Command::delete::<StoredJoinToken>(&id)).await
}

/// Names that any agent certificate may contain, because they never refer to another machine.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Limits of the cluster join requests that are handled concurrently. Each request triggers a quorum
/// read before the client is authenticated, so without a limit, anyone could overload the voters.
const JOINS: PoolLimits = PoolLimits { slots: 8, share: 1, reserve: 0 };

/// Maximum number of failed join attempts per IP address within [`ATTEMPT_WINDOW`].
const ATTEMPTS_MAX: usize = 5;
const ATTEMPT_WINDOW: TimeSpan = TimeSpan::secs(60);
/// Maximum number of IP addresses that the join rate limiter tracks. The least recently seen is
/// evicted first.
const TRACKED_ADDRESSES_MAX: usize = 1024;

/// Handles join and renewal requests on a core node by signing node certificates.
pub struct Signer {
    audit: Audit,
    keyring: Arc<Keyring>,
    node: NodeHandle,
    rate_limiter: JoinRateLimiter,
    joins: Pool,
    /// Ensures that this node redeems one join token at a time. A join first records its use of the
    /// token, then checks that the token is not used up. Without the lock, two joins racing for the
    /// last use could see each other's record and both be rejected.
    redeem_lock: tokio::sync::Mutex<()>,
}

impl JoinHandler for Signer {
    fn respond(&self, from: SocketAddr, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            let from = from.ip().to_canonical();
            let response = match serde_json::from_slice(&request) {
                Ok(JoinRequest::Join { secret, request, names, range }) => {
                    self.join(from, secret, &request, names, range).await
                }
                Ok(JoinRequest::Renew { request, present }) => self.renew(&request, &present),
                Err(_) => Err(anyhow!("invalid request")),
            };
            let response = response.map_err(|error| format!("{error:#}"));
            serde_json::to_vec(&response).expect("responses serialize to JSON")
        })
    }
}

impl Signer {
    pub fn new(audit: Audit, keyring: Arc<Keyring>, node: NodeHandle) -> Signer {
        let (rate_limiter, redeem_lock) = Default::default();
        Signer { audit, keyring, node, rate_limiter, joins: Pool::new(JOINS), redeem_lock }
    }

    fn renew(&self, request: &[u8], current_certificate: &[u8]) -> anyhow::Result<JoinResponse> {
        let node = requesting_node(request)?;
        let view = self.node.latest_view();
        let (ca, _) = self.keyring.ca()?;
        ensure!(!view.objects.revoked_nodes().contains(&node), "an administrator removed it");

        let names = match view.objects.get::<Admission>(&node.to_string()) {
            Some(admission) => admission.names,
            // `conductd init --ca` does not contact the cluster, so such a node has no admission
            // record.
            None if view.members.get(&node).is_some_and(|member| member.status != Status::Left)
                && !Rotations::from_objects(&view.objects).requires_admission() =>
            {
                ca.names_signed_for(node, current_certificate)?
            }
            None => bail!("the node is not admitted; join again with: conductd join"),
        };
        ensure!(
            !names.iter().any(|name| name == CORE_NAME),
            "a core node signs its own certificate"
        );

        let certificates = ca.sign(request, &names)?;
        tracing::info!(target: "audit", node = %node.short(), "certificate renewed");
        Ok(JoinResponse { certificates, keys: None, members: Vec::new() })
    }

    async fn join(
        &self,
        from: IpAddr,
        secret: Digest,
        request: &[u8],
        names: Vec<String>,
        range: Option<AddressRange>,
    ) -> anyhow::Result<JoinResponse> {
        let _permit = self.joins.acquire(&Source::stranger(from)).await;
        let now = clock::time();
        ensure!(
            !self.rate_limiter.is_limited(from, now),
            "too many attempts from this address; wait a minute"
        );

        // Another node may have just created or revoked the token.
        let view = self.read_quorum().await?;
        let author = Author::anonymous(from, "conductd join", random_id());
        let (node, token, admission) = check_join(&view, from, secret, request, &names)
            .inspect_err(|reason| {
                self.audit.record_rejection(author.clone(), "join", reason.to_string());
                self.rate_limiter.record_failure(from, now);
            })?;

        let used = view
            .members
            .get(&view.node)
            .and_then(|member| member.tunnel)
            .map(|tunnel| tunnel.range);
        if let Some((range, used)) = range.zip(used).filter(|(range, used)| range != used) {
            bail!(
                "the container IP range is {used} in the cluster, and {range} on this node; join \
                 again with -Dconduct.network.range={used}"
            );
        }

        // Sign before redeeming the token, so that an invalid request does not consume it.
        let (ca, keys) = self.keyring.ca()?;
        let keys = admission.is_core().then_some(keys);
        let names = if admission.is_core() { &names } else { &admission.names };
        let certificates = ca.sign(request, names)?;

        let id = token.id();
        let node_type = admission.node_type.as_str();
        let description =
            format!("join with the join token {id} as {node_type} node {}", node.short());
        let pending = self.audit.begin(author, description, None).await?;
        let admitted = self.admit(node, secret, &token, &admission).await;
        let result = if admitted.is_ok() { AuditResult::Done } else { AuditResult::Rejected };
        self.audit.finish(pending, result, admitted.as_ref().err().map(ToString::to_string)).await;
        admitted?;

        let mut members: Vec<_> = view.members.iter().collect();
        members.sort_by_key(|(key, member)| {
            (**key != view.node, !member.node_type.is_some_and(NodeType::is_core))
        });
        let members = members.iter().filter_map(|(_, member)| member.address).collect();
        Ok(JoinResponse { certificates, keys, members })
    }

    /// Consumes one use of a join token and admits the node to the cluster. The use is recorded
    /// first, and only then are all uses counted with a quorum read. If two nodes race for the last
    /// use, at least one of them therefore sees the other's record and is rejected.
    async fn admit(
        &self,
        node: NodeKey,
        secret: Digest,
        token: &StoredJoinToken,
        admission: &Admission,
    ) -> anyhow::Result<()> {
        let _guard = self.redeem_lock.lock().await;
        first_voter::commit(
            &self.node,
            Command::set(&token.use_record_name(node), &JoinTokenUse {}),
        )
        .await?;
        if let Err(reason) = find_token(&*self.read_quorum().await?, secret, node) {
            first_voter::commit(
                &self.node,
                Command::delete::<JoinTokenUse>(&token.use_record_name(node)),
            )
            .await?;
            return Err(reason);
        }
        first_voter::commit(&self.node, Command::set(&node.to_string(), admission)).await
    }

    async fn read_quorum(&self) -> anyhow::Result<Arc<View>> {
        let read = first_voter::commit(&self.node, Command::ReadQuorum).await;
        read.context("this node cannot accept new nodes right now; try another one")?;
        Ok(self.node.view().await?)
    }
}

fn find_token(view: &View, secret: Digest, node: NodeKey) -> anyhow::Result<StoredJoinToken> {
    StoredJoinToken::find(&view.objects, secret, wall())
        .and_then(|token| match token.nodes_left(&view.objects, Some(node)) {
            0 => Err("the join token has already been used"),
            _ => Ok(token),
        })
        .map_err(|reason| anyhow!("{reason}; create a new one with: conductd token"))
}

/// Validates a request to join the cluster. Returns the joining node's key, its join token, and the
/// admission record to store.
fn check_join(
    view: &View,
    from: IpAddr,
    secret: Digest,
    request: &[u8],
    requested_names: &[String],
) -> anyhow::Result<(NodeKey, StoredJoinToken, Admission)> {
    let node = requesting_node(request)?;
    let token = find_token(view, secret, node)?;
    ensure!(!view.objects.revoked_nodes().contains(&node), "an administrator removed this node");

    if requested_names.iter().any(|name| name == CORE_NAME) {
        ensure!(token.node_type == JoinNodeType::Core, "the join token is only for agents");
        let admission =
            Admission { node_type: JoinNodeType::Core, address: from, names: Vec::new() };
        return Ok((node, token, admission));
    }

    let admitted = Admission::all(&view.objects);
    // A former core node still holds the cluster keys, but removing it as an agent would not flag
    // them as exposed.
    let was_core = admitted.get(&node).is_some_and(Admission::is_core)
        || view
            .members
            .get(&node)
            .and_then(|member| member.node_type)
            .is_some_and(NodeType::is_core);
    ensure!(!was_core, "a core node cannot become an agent");

    let mut names: Vec<String> =
        requested_names.iter().map(|name| name.to_ascii_lowercase()).collect();
    names.retain(|name| !name.trim_end_matches('.').ends_with(".conduct"));
    // Restrict names only for agent tokens, since the holder of a core node token could sign any
    // name anyway.
    if token.node_type == JoinNodeType::Agent {
        let source_ip = from.to_string();
        names.retain(|name| {
            *name == source_ip || token.names.contains(name) || LOOPBACK_NAMES.contains(&&**name)
        });
        let members = view.members.iter().filter(|(_, member)| match member.status {
            Status::Left => false,
            Status::Down => member.node_type.is_some_and(NodeType::is_core),
            _ => true,
        });
        let members = members.filter_map(|(key, member)| Some((*key, member.address?.ip())));
        let absent_cores = admitted
            .iter()
            .filter(|(key, admission)| admission.is_core() && !view.members.contains_key(key));
        let mut taken =
            members.chain(absent_cores.map(|(key, admission)| (*key, admission.address)));
        let is_requested = |ip: IpAddr| ip == from || token.names.contains(&ip.to_string());
        if let Some((other, ip)) = taken.find(|(key, ip)| *key != node && is_requested(*ip)) {
            bail!(
                "{ip} is the address of another node; if that node is permanently lost: conduct node \
                 remove {other}"
            );
        }
    }
    Ok((node, token, Admission { node_type: JoinNodeType::Agent, address: from, names }))
}

/// Rate limiter that tracks failed join attempts per IP address.
#[derive(Default)]
pub(crate) struct JoinRateLimiter(Mutex<SortedMap<IpAddr, VecDeque<Time>>>);

impl JoinRateLimiter {
    fn is_limited(&self, from: IpAddr, now: Time) -> bool {
        let mut attempts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(times) = attempts.get_mut(&from) else {
            return false;
        };
        times.retain(|at| now.since(*at) < ATTEMPT_WINDOW);
        times.len() >= ATTEMPTS_MAX
    }

    fn record_failure(&self, from: IpAddr, now: Time) {
        let mut attempts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        attempts.entry(from).or_default().push_back(now);
        if attempts.len() > TRACKED_ADDRESSES_MAX {
            let oldest = attempts.iter().min_by_key(|(_, times)| times.back().copied());
            let oldest = oldest.map(|(address, _)| *address);
            oldest.and_then(|address| attempts.remove(&address));
        }
    }
}

/// Marker file that allows a node to bootstrap a new cluster once. It is stored outside `keys/`, so
/// that copying that directory to another machine does not let that machine bootstrap a second
/// cluster.
pub struct BootstrapPermit(PathBuf);

impl BootstrapPermit {
    pub fn new(state_dir: &std::path::Path) -> BootstrapPermit {
        BootstrapPermit(state_dir.join("bootstrap"))
    }

    pub fn create(&self) -> Result<(), DiskError> {
        replace_file(&self.0, "")
    }

    pub fn exists(&self) -> Result<bool, DiskError> {
        self.0.try_exists().map_err(DiskError::at("read", &self.0))
    }

    /// Waits until the node first has quorum, then deletes the marker file that lets it bootstrap a
    /// new cluster. By then the voter set is persisted, so the marker is no longer needed.
    pub async fn remove_after_use(self, mut views: watch::Receiver<Arc<View>>) {
        if views.wait_for(|view| view.quarantine.is_none()).await.is_ok()
            && let Err(error) = fs::remove_file(&self.0)
        {
            tracing::warn!(%error, path = %self.0.display(), "failed to remove file");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_invalid_after_expiry_or_key_rotation() {
        let token = StoredJoinToken {
            digest: Digest::of(b"secret"),
            node_type: JoinNodeType::Agent,
            nodes: 1,
            names: Vec::new(),
            created_by: "anna".to_owned(),
            expires_at: WallTime::from_millis(1000),
            rotation: 1,
        };

        assert_eq!(token.check(1, WallTime::from_millis(1000)), Ok(()));
        assert_eq!(token.check(1, WallTime::from_millis(1001)), Err("the join token has expired"));
        assert!(token.check(2, WallTime::from_millis(1000)).is_err());
    }

    #[test]
    fn failed_joins_are_rate_limited_per_address() {
        let limiter = JoinRateLimiter::default();
        let guesser = IpAddr::from([127, 0, 0, 9]);
        let other = IpAddr::from([127, 0, 0, 8]);
        let at = |seconds: u64| Time::from_millis(seconds * 1000);

        for second in 0..5 {
            assert!(!limiter.is_limited(guesser, at(second)));
            limiter.record_failure(guesser, at(second));
        }
        assert!(limiter.is_limited(guesser, at(59)));
        assert!(!limiter.is_limited(other, at(59)));
        assert!(!limiter.is_limited(guesser, at(61)));

        for number in 0..3000_u32 {
            limiter.record_failure(IpAddr::from(number.to_be_bytes()), at(100));
        }
        assert_eq!(limiter.0.lock().unwrap().len(), TRACKED_ADDRESSES_MAX);
    }
}
