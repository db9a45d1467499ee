//! Join tokens: which machines may become nodes, and with which duty. The daemon redeems them.

use std::net::IpAddr;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use conduct_api::{
    Done, JoinDuty, JoinToken, JoinTokenInfo, JoinTokenRequest, NewJoinToken, Timestamp, paths,
    quoted,
};
use conduct_model::{Digest, NodeKey, Span, Wall};
use conduct_node::{Command, Object, Objects, Status};
use serde::{Deserialize, Serialize};

use crate::access::check::{Caller, Connection, Role};
use crate::base::app::App;
use crate::base::clock::wall;
use crate::base::error::ApiError;
use crate::base::node::random_id;
use crate::base::route::Route;
use crate::nodes::keys::{Rotations, admit_members, published_authority};
use crate::nodes::members::change;

/// Tokens are kept so long after their end, so that a late use is refused with the true reason.
const MEMORY: Span = Span::secs(60 * 60);
const TOKENS_MAX: usize = 4096;
const NAMES_MAX: usize = 16;
/// Core nodes whose addresses a token names.
const ADDRESSES_MAX: usize = 3;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::Admin,
            paths::JOIN_TOKENS,
            list,
            "Lists the join tokens that can be used.",
        )
        .json_list::<JoinTokenInfo>(),
        Route::post(
            Role::Admin,
            paths::JOIN_TOKENS,
            create,
            "Creates a join token. All core nodes accept it.",
        )
        .body::<JoinTokenRequest>("application/json")
        .json::<NewJoinToken>()
        .error(400, "A number or a name is not valid")
        .error(403, "A token for core nodes is made only on the socket of a core node"),
        Route::delete(Role::Admin, paths::JOIN_TOKEN, revoke, "Revokes a join token.")
            .json::<Done>()
            .error(404, "There is no join token with this id"),
    ]
}

/// What the cluster keeps of a join token. Its name is [`KnownJoinToken::id`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct KnownJoinToken {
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
pub(crate) struct JoinTokenUse {}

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

async fn list(State(app): State<App>) -> Result<Json<Vec<JoinTokenInfo>>, ApiError> {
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
    Ok(Json(tokens))
}

async fn create(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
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
    let token = JoinToken { cluster: published_authority(&app).digest, secret, duty, nodes };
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

async fn revoke(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Json<Done>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    if app.view().await?.objects.version::<KnownJoinToken>(&id).is_none() {
        let text =
            format!("there is no join token {}\nsee all: conduct join-token list", quoted(&id));
        return Err(ApiError::new(StatusCode::NOT_FOUND, "unknown-token", text));
    }
    change(&app, caller, "revoke join token", &id, Command::delete::<KnownJoinToken>(&id)).await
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
}
