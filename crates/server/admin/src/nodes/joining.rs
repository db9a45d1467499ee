//! Join tokens, and how a machine gets a certificate from a core node: with such a token, or as an agent
//! that is admitted already. The token decides the duty and the names, whatever the machine asks for.

use std::collections::VecDeque;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, anyhow, bail, ensure};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Json};
use conduct_access::identity::{JoinRequest, Keyring, Welcome};
use conduct_access::keys::{Admission, Rotations, admit_members, published_authority};
use conduct_api::{
    AuditResult, Done, JoinDuty, JoinToken, JoinTokenInfo, JoinTokenRequest, NewJoinToken,
    Timestamp, paths, quoted,
};
use conduct_base::app::App;
use conduct_base::audit::changes::change;
use conduct_base::audit::log::Audit;
use conduct_base::caller::{Author, Caller, Connection, Role};
use conduct_base::clock::{self, wall};
use conduct_base::error::ApiError;
use conduct_base::first_voter;
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_base::state_dir::{DiskError, replace_file};
use conduct_io::tls::CORE_NAME;
use conduct_model::{AddressRange, Digest, NodeKey, SortedMap, Span, Time, Wall};
use conduct_net::{BoxFuture, JoinHandler, requesting_node};
use conduct_node::{Command, Duty, Object, Objects, Status, View};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};

/// Tokens are kept so long after their end, so that a late use is refused with the true reason.
const MEMORY: Span = Span::secs(60 * 60);
const TOKENS_MAX: usize = 4096;
const NAMES_MAX: usize = 16;
/// Core nodes whose addresses a token names.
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
        .error(403, "A token for core nodes is made only on the socket of a core node"),
        Route::delete(Role::Admin, paths::JOIN_TOKEN, revoke, "Revokes a join token.")
            .error(404, "There is no join token with this id"),
    ]
}

/// What the cluster keeps of a join token. Its name is [`KnownJoinToken::id`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KnownJoinToken {
    /// Of its secret.
    pub(crate) digest: Digest,
    pub(crate) duty: JoinDuty,
    pub(crate) nodes: u8,
    /// What an agent may have in its certificate besides its own address.
    pub(crate) names: Vec<String>,
    pub(crate) created_by: String,
    pub(crate) expires_at: Wall,
    /// The next rotation of the keys ends the token: a removed node may have made it.
    pub(crate) rotation: u64,
}

impl Object for KnownJoinToken {
    const KIND: &'static str = "join-token";
}

/// A node has used a join token. Its name is `ID/NODE`.
#[derive(Serialize, Deserialize)]
pub struct JoinTokenUse {}

impl Object for JoinTokenUse {
    const KIND: &'static str = "join-token-use";
}

impl KnownJoinToken {
    pub(crate) fn id(&self) -> String {
        id_of(self.digest)
    }

    /// The token with this secret, or why it admits nobody. The caller checks the number of its uses.
    pub(crate) fn find(objects: &Objects, secret: Digest, now: Wall) -> Result<Self, &'static str> {
        let digest = Digest::of(secret.as_bytes());
        let token = objects.get::<Self>(&id_of(digest)).filter(|it| it.digest == digest);
        let token = token.ok_or("the join token is not known to this cluster, or was revoked")?;
        token.check(Rotations::of(objects).number(), now).map(|()| token)
    }

    fn check(&self, rotation: u64, now: Wall) -> Result<(), &'static str> {
        if self.expires_at < now {
            return Err("the join token has expired");
        }
        if self.rotation != rotation {
            return Err("the join token is older than the keys of the cluster");
        }
        Ok(())
    }

    pub(crate) fn use_by(&self, node: NodeKey) -> String {
        format!("{}/{node}", self.id())
    }

    /// How many more nodes can join. `retrying` may have taken its place already.
    pub(crate) fn nodes_left(&self, objects: &Objects, retrying: Option<NodeKey>) -> usize {
        let (id, own) = (self.id(), retrying.map(|node| self.use_by(node)));
        let uses = objects.iter::<JoinTokenUse>().map(|(name, _)| name);
        let uses = uses.filter(|name| name.starts_with(&id) && Some(*name) != own.as_deref());
        usize::from(self.nodes).saturating_sub(uses.count())
    }

    /// Deletes the tokens that have ended long ago, and the uses of deleted tokens.
    pub(crate) fn clean_up(objects: &Objects, now: Wall) -> Vec<Command> {
        let is_old = |it: &Self| it.expires_at.as_millis() + MEMORY.as_millis() < now.as_millis();
        let tokens = objects.iter::<Self>().filter(|(_, it)| is_old(it));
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
    let rotation = Rotations::of(&view.objects).number();
    let tokens = view.objects.iter::<KnownJoinToken>();
    let tokens = tokens.filter(|(_, it)| it.check(rotation, wall()).is_ok());
    let tokens = tokens.map(|(id, token)| JoinTokenInfo {
        id: id.to_owned(),
        nodes_left: token.nodes_left(&view.objects, None) as u32,
        duty: token.duty,
        names: token.names,
        created_by: token.created_by,
        expires_at: Timestamp(token.expires_at),
    });
    let mut tokens: Vec<_> = tokens.filter(|it| it.nodes_left > 0).collect();
    tokens.sort_by_key(|it| it.expires_at);
    Ok(List(tokens))
}

async fn create(
    app: App,
    caller: Caller,
    Extension(connection): Extension<Connection>,
    Json(wanted): Json<JoinTokenRequest>,
) -> Result<Json<NewJoinToken>, ApiError> {
    check(&wanted)?;
    let JoinTokenRequest { duty, nodes, minutes, names } = wanted;
    if duty == JoinDuty::Core && !connection.is_socket() {
        let text = "a core node gets the keys of the cluster, so an access token cannot admit one\n\
                    run on any core node: sudo conductd token\n\
                    or make a token for agents: --duty agent";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "socket", text));
    }
    // So the first node is admitted too, before there is a second one that could be removed.
    admit_members(&app).await?;
    let view = app.view().await?;
    if view.objects.count::<KnownJoinToken>() >= TOKENS_MAX {
        let text =
            format!("a cluster has at most {TOKENS_MAX} join tokens: use one for more nodes");
        return Err(ApiError::conflict(text));
    }
    let secret = Digest::of(format!("{}{}", random_id(), random_id()).as_bytes());
    let known = KnownJoinToken {
        digest: Digest::of(secret.as_bytes()),
        duty,
        nodes,
        names,
        created_by: caller.person.name.clone(),
        expires_at: Wall::from_millis(wall().as_millis() + u64::from(minutes) * 60_000),
        rotation: Rotations::of(&view.objects).number(),
    };
    let id = known.id();
    let subject = format!("{id} with the duty {}", duty.as_str());
    app.change(caller, "create join token", &subject, Command::set(&id, &known)).await?;

    let others = view.voters.iter().filter(|it| **it != view.node);
    let cores = std::iter::once(&view.node).chain(others).filter_map(|it| view.members.get(it));
    let nodes = cores.filter(|it| it.status == Status::Alive).filter_map(|it| it.address);
    let nodes = nodes.take(ADDRESSES_MAX).collect();
    let token = JoinToken { cluster: published_authority(&app).0, secret, duty, nodes };
    Ok(Json(NewJoinToken { id, token: token.to_string(), expires_at: Timestamp(known.expires_at) }))
}

fn check(wanted: &JoinTokenRequest) -> Result<(), ApiError> {
    let (nodes_max, minutes_max) = (JoinTokenRequest::NODES_MAX, JoinTokenRequest::MINUTES_MAX);
    if !(1..=nodes_max).contains(&wanted.nodes)
        || !(1..=minutes_max).contains(&wanted.minutes)
        || wanted.names.len() > NAMES_MAX
    {
        return Err(ApiError::malformed(format!(
            "a join token is for 1 to {nodes_max} nodes, 1 to {minutes_max} minutes and at most \
             {NAMES_MAX} names"
        )));
    }
    // One spelling for each name, so that it can be compared with those of other nodes.
    let is_name = |name: &String| match name.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().to_string() == *name,
        Err(_) => {
            let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
            name.split('.').all(|label| !label.is_empty() && label.chars().all(is_valid))
                && !name.ends_with(".conduct")
        }
    };
    match wanted.names.iter().find(|name| !is_name(name)) {
        None => Ok(()),
        Some(name) => Err(ApiError::malformed(format!(
            "{} is no name for an agent: use an IP address, or a host name in lower case that does \
             not end with .conduct",
            quoted(name)
        ))),
    }
}

async fn revoke(app: App, caller: Caller, Path(id): Path<String>) -> Result<Json<Done>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    if app.view().await?.objects.version::<KnownJoinToken>(&id).is_none() {
        let text =
            format!("there is no join token {}\nsee all: conduct node token list", quoted(&id));
        return Err(ApiError::new(StatusCode::NOT_FOUND, "unknown-token", text));
    }
    change(&app, caller, "revoke join token", &id, Command::delete::<KnownJoinToken>(&id)).await
}

/// They lead to no other machine, so every agent may have them.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Joins that are handled at a time. Each begins with a quorum read, and anybody can ask for one.
const JOINS_MAX: usize = 8;

/// Refused tries of one address within a span of time.
const TRIES_MAX: usize = 5;
const TRIES_SPAN: Span = Span::secs(60);
/// Above this, the address whose last try is the oldest is forgotten.
const TRYING_ADDRESSES_MAX: usize = 1024;

/// Signs the certificates of other machines, on a core node.
pub struct Signer {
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
                Ok(JoinRequest::Join { secret, request, names, range }) => {
                    self.join(from, secret, &request, names, range).await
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
    pub fn new(audit: Audit, keyring: Arc<Keyring>, node: NodeHandle) -> Signer {
        let (tries, redeeming) = Default::default();
        Signer { audit, keyring, node, tries, joins: Semaphore::new(JOINS_MAX), redeeming }
    }

    fn renew(&self, request: &[u8], present: &[u8]) -> anyhow::Result<Welcome> {
        let (node, view) = (requesting_node(request)?, self.node.latest_view());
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
        range: Option<AddressRange>,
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
        let used = view.members.get(&view.node).and_then(|it| it.tunnel).map(|it| it.range);
        if let Some((range, used)) = range.zip(used).filter(|(range, used)| range != used) {
            bail!(
                "containers have the range {used} in the cluster, and {range} on this node; join \
                 again with -Dconduct.network.range={used}"
            );
        }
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
        first_voter::change(&self.node, Command::set(&token.use_by(node), &JoinTokenUse {}))
            .await?;
        if let Err(reason) = find_token(&*self.read_quorum().await?, secret, node) {
            first_voter::change(&self.node, Command::delete::<JoinTokenUse>(&token.use_by(node)))
                .await?;
            return Err(reason);
        }
        first_voter::change(&self.node, Command::set(&node.to_string(), admission)).await
    }

    async fn read_quorum(&self) -> anyhow::Result<Arc<View>> {
        let read = first_voter::change(&self.node, Command::ReadQuorum).await;
        read.context("this node accepts no new nodes now; ask another one")?;
        Ok(self.node.view().await?)
    }
}

fn find_token(view: &View, secret: Digest, node: NodeKey) -> anyhow::Result<KnownJoinToken> {
    KnownJoinToken::find(&view.objects, secret, wall())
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
pub(crate) struct RefusedTries(Mutex<SortedMap<IpAddr, VecDeque<Time>>>);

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
        if tries.len() > TRYING_ADDRESSES_MAX {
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
    pub fn of(state_dir: &std::path::Path) -> BootstrapPermit {
        BootstrapPermit(state_dir.join("bootstrap"))
    }

    pub fn create(&self) -> Result<(), DiskError> {
        replace_file(&self.0, "")
    }

    pub fn exists(&self) -> Result<bool, DiskError> {
        self.0.try_exists().map_err(DiskError::at("read", &self.0))
    }

    /// Removes the file when the node leaves quarantine: then its voters are on disk.
    pub async fn remove_after_use(self, mut views: watch::Receiver<Arc<View>>) {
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
    fn a_token_ends_with_its_time_and_with_the_next_rotation() {
        let token = KnownJoinToken {
            digest: Digest::of(b"secret"),
            duty: JoinDuty::Agent,
            nodes: 1,
            names: Vec::new(),
            created_by: "anna".to_owned(),
            expires_at: Wall::from_millis(1000),
            rotation: 1,
        };
        assert_eq!(token.check(1, Wall::from_millis(1000)), Ok(()));
        assert_eq!(token.check(1, Wall::from_millis(1001)), Err("the join token has expired"));
        assert!(token.check(2, Wall::from_millis(1000)).is_err());
    }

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
        assert_eq!(tries.0.lock().unwrap().len(), TRYING_ADDRESSES_MAX);
    }
}
