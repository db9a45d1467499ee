//! Nodes: who is a member, who runs instances, who votes, and who is to leave.

use std::net::SocketAddr;

use axum::Json;
use axum::extract::{Form, Path, Query};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use conduct_api::{
    Agent, AgentObserver, AgentResources, Cpus, Done, DrainQuery, Member, MemberDetail, Members,
    RemovalQuery, TextUid, UniqueAddress, Unreachable, Voters, paths,
};
use conduct_base::app::{App, host_of};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::feed::{Change, FindChanges, differences, json_frame};
use conduct_base::members::{authority, find, is_gone, uid, unique_address, verdict_name};
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::{NodeKey, Resources};
use conduct_node::{Command, Duty, EventKind, ForceMajority, MemberView, Status, View, VolumeView};
use serde::Deserialize;
use utoipa::ToSchema;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::MEMBERS,
            list,
            "Lists the nodes that keep the cluster's state, as the node that answers sees them.",
        ),
        Route::post(Role::Admin, paths::MEMBERS, join, "Makes this node join a cluster.")
            .error(400, "Not an address"),
        Route::get(
            Role::View,
            "/v2/members/events",
            member_events,
            "Reports `memberUp`, `memberReachable`, `memberUnreachable`, `memberRestarting`, \
             `memberDown` and `memberLeft`; `data` is the node.",
        )
        .event_stream(),
        Route::get(Role::View, "/v2/members/{member}", get, "Returns one member.")
            .error(404, "No such member"),
        Route::put(
            Role::Admin,
            "/v2/members/{member}",
            operate,
            "Starts or ends a drain. `down` is refused: only a quorum that gets no answer from a \
             member can declare it down.",
        )
        .error(404, "No such member")
        .error(409, "Only a quorum can do this"),
        Route::delete(
            Role::Admin,
            "/v2/members/{member}",
            leave,
            "Makes this node leave the cluster: its instances move to others, then it gives up its \
             vote. Answers when it has left.",
        )
        .error(404, "No such member")
        .error(409, "It is another node: send the request to that one"),
        Route::put(
            Role::Admin,
            paths::DRAIN,
            drain,
            "Moves the instances of a node to others and gives it no new ones. Instances that can \
             run nowhere else stay.",
        )
        .error(404, "No such member"),
        Route::delete(
            Role::Admin,
            paths::DRAIN,
            undrain,
            "Ends a drain: the node gets instances again.",
        )
        .error(404, "No such member"),
        Route::put(
            Role::Admin,
            paths::REVOCATION,
            remove,
            "Removes another node for good: all nodes close their connections with it, refuse its \
             key, and no longer list it. A whole key is accepted also if no member has it.",
        )
        .error(404, "No such member")
        .error(409, "The node is not down, answers this request, or is needed for a quorum"),
        Route::get(Role::View, paths::VOTERS, voters, "Lists the nodes that count for a quorum."),
        Route::put(
            Role::Admin,
            paths::VOTERS,
            force_majority,
            "Declares that all voters that are not listed are lost for good, when no quorum can \
             ever come back. The epoch must be the one that `GET` returns.",
        )
        .error(409, "The epoch or a key is not what this node knows"),
        Route::get(
            Role::View,
            paths::AGENTS,
            agents,
            "Lists the nodes that run instances, with their free resources.",
        ),
        Route::get(
            Role::View,
            "/v2/agents/events",
            agent_events,
            "Reports `agentAdded` and `agentRemoved`; `data` is the node.",
        )
        .event_stream(),
    ]
}

async fn list(app: App) -> Result<Json<Members>, ApiError> {
    let view = app.view().await?;
    let own = unique_address(&view, view.node);
    let members = || view.members.iter().filter(|(_, member)| member.counts_as_core());
    let unreachable = members().filter(|(_, member)| !is_reachable(member));
    Ok(Json(Members {
        members: members().map(|(key, it)| member(&view, *key, it)).collect(),
        unreachable: unreachable
            .map(|(key, _)| Unreachable {
                node: unique_address(&view, *key),
                observed_by: vec![own.clone()],
            })
            .collect(),
        self_node: own,
    }))
}

async fn get(app: App, Path(name): Path<String>) -> Result<Json<MemberDetail>, ApiError> {
    let view = app.view().await?;
    let key = find(&view, &name)?;
    let member = &view.members[&key];
    let mut detail = MemberDetail {
        node: unique_address(&view, key),
        status: status(member).to_owned(),
        roles: core_roles(),
        key: key.to_string(),
        ..MemberDetail::default()
    };
    if !is_reachable(member) {
        detail.is_unreachable_from = vec![unique_address(&view, view.node)];
    }
    if key == view.node {
        let silent = view.members.iter().filter(|(_, it)| !is_reachable(it));
        let silent = silent.map(|(key, _)| unique_address(&view, *key).address);
        detail.detected_unreachable = silent.collect();
    }
    Ok(Json(detail))
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct JoinForm {
    /// `ip:port` or URI of a member.
    join_to: String,
}

async fn join(
    app: App,
    caller: Caller,
    Form(form): Form<JoinForm>,
) -> Result<Json<Done>, ApiError> {
    let seed = UniqueAddress::authority(&form.join_to).parse::<SocketAddr>();
    let refused = |_| ApiError::malformed("joinTo is the address of a member, as 10.0.0.1:9004");
    let seed = seed.map_err(refused)?;
    let command = Command::Join { seeds: vec![seed] };
    change(&app, caller, "join", &seed.to_string(), command).await
}

#[derive(Debug, Deserialize, ToSchema)]
struct OperationForm {
    /// `drain` or `undrain`.
    operation: String,
}

async fn operate(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Form(form): Form<OperationForm>,
) -> Result<Json<Done>, ApiError> {
    match form.operation.as_str() {
        "drain" => drain(app, caller, Path(name), Query::default()).await,
        "undrain" => undrain(app, caller, Path(name)).await,
        "down" => {
            find(&*app.view().await?, &name)?;
            Err(ApiError::conflict(
                "only a quorum that gets no answer from a member declares it down; drain it to \
                 move its instances, or let it leave with DELETE on the node itself",
            ))
        }
        _ => Err(ApiError::malformed("operation is drain or undrain")),
    }
}

async fn leave(app: App, caller: Caller, Path(name): Path<String>) -> Result<Json<Done>, ApiError> {
    let view = app.view().await?;
    let node = find(&view, &name)?;
    if node != view.node {
        let host = host_of(&view, node);
        let text = format!("a node leaves only when it is asked itself: ask {host}");
        return Err(ApiError::conflict(text));
    }
    change(&app, caller, "leave", &node.to_string(), Command::Leave).await
}

async fn remove(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<RemovalQuery>,
) -> Result<Json<Done>, ApiError> {
    let view = app.view().await?;
    // A node that has left is forgotten after a day, but its certificate stays valid.
    let node = name.parse().or_else(|_| find(&view, &name))?;
    let is_running = view.members.get(&node).is_some_and(|member| !is_gone(member));
    if is_running && !query.force && node != view.node {
        let host = host_of(&view, node);
        let text =
            format!("{host} is not down: removing it ends its instances, and cannot be undone");
        return Err(ApiError::new(StatusCode::CONFLICT, "not-down", text));
    }
    let is_there = |(_, it): &(_, &VolumeView)| it.present().is_some_and(|at| at.node == node);
    if let Some((volume, _)) = view.volumes.iter().find(is_there).filter(|_| !query.force) {
        let text = format!(
            "{} has the volume {volume}: after its removal only snapshots have the data",
            host_of(&view, node)
        );
        return Err(ApiError::new(StatusCode::CONFLICT, "has-volume", text));
    }
    conduct_access::keys::admit_members(&app).await?;
    change(&app, caller, "remove node", &node.to_string(), Command::RemoveNode { node }).await
}

async fn drain(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<DrainQuery>,
) -> Result<Json<Done>, ApiError> {
    let node = find(&*app.view().await?, &name)?;
    let command = Command::Drain { node, is_forced: query.force };
    change(&app, caller, "drain", &node.to_string(), command).await
}

async fn undrain(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let node = find(&*app.view().await?, &name)?;
    change(&app, caller, "undrain", &node.to_string(), Command::Undrain { node }).await
}

async fn voters(app: App) -> Result<Json<Voters>, ApiError> {
    let view = app.view().await?;
    Ok(Json(Voters {
        epoch: view.voters_epoch,
        voters: view.voters.iter().map(ToString::to_string).collect(),
    }))
}

async fn force_majority(
    app: App,
    caller: Caller,
    Json(voters): Json<Voters>,
) -> Result<Json<Done>, ApiError> {
    let keys: Result<Vec<NodeKey>, _> = voters.voters.iter().map(|key| key.parse()).collect();
    let survivors = keys.map_err(ApiError::malformed)?;
    let epoch = voters.epoch;
    let subject = format!("{} survivors of epoch {epoch}", survivors.len());
    let command = Command::ForceMajority(ForceMajority { epoch, survivors });
    change(&app, caller, "force majority", &subject, command).await
}

async fn agents(app: App) -> Result<List<Agent>, ApiError> {
    let view = app.view().await?;
    let own = unique_address(&view, view.node);
    let observer =
        AgentObserver { node: TextUid { address: own.address, uid: own.uid.to_string() } };
    let agents = view
        .members
        .iter()
        .filter(|(_, member)| member.duty.is_some_and(Duty::runs_instances) && !is_gone(member));
    let agent = |(key, member): (&NodeKey, &MemberView)| Agent {
        has_drbd: member.has_drbd,
        address: Agent::uri(&authority(member), uid(member)),
        roles: member.roles.iter().map(ToString::to_string).collect(),
        observed_by: match is_reachable(member) {
            true => vec![observer.clone()],
            false => Vec::new(),
        },
        resource_available: Some(resources(&member.free)),
        resource_capacity: Some(resources(&member.capacity)),
        key: key.to_string(),
        draining: member.draining,
    };
    Ok(List(agents.map(agent).collect()))
}

async fn member_events(app: App, headers: HeaderMap) -> Result<Response, ApiError> {
    let views = app.node.views();
    app.feed.follow(&headers, move |change| {
        let Change::Event(event) = change else {
            return Vec::new();
        };
        use EventKind as K;
        let member = match &event.kind {
            K::MemberJoined { member, .. }
            | K::MemberReachable { member }
            | K::MemberUnreachable { member }
            | K::MemberRestarting { member }
            | K::MemberDown { member }
            | K::MemberLeft { member } => unique_address(&views.borrow(), *member),
            _ => return Vec::new(),
        };
        vec![json_frame(event.kind.name(), &member)]
    })
}

async fn agent_events(app: App, headers: HeaderMap) -> Result<Response, ApiError> {
    app.feed.follow(&headers, |change| match change {
        Change::AgentAdded(node) => vec![json_frame("agentAdded", node)],
        Change::AgentRemoved(node) => vec![json_frame("agentRemoved", node)],
        _ => Vec::new(),
    })
}

/// Finds agents that have joined or left.
pub fn agent_changes() -> FindChanges {
    let agents = |view: &View| {
        let members = view.members.values().filter(|member| is_reachable(member));
        let agents = members.filter(|member| member.duty.is_some_and(Duty::runs_instances));
        let address = |member| Agent::uri(&authority(member), uid(member));
        agents.map(|it| UniqueAddress { address: address(it), uid: uid(it) }).collect()
    };
    let mut known = conduct_model::SortedSet::new();
    Box::new(move |view| {
        let before = std::mem::replace(&mut known, agents(view));
        differences((&before, &known), Change::AgentAdded, Change::AgentRemoved)
    })
}

pub fn resources(resources: &Resources) -> AgentResources {
    AgentResources {
        nr_of_cpus: Cpus { millis: resources.cpu_millis },
        memory: resources.memory_bytes,
        disk_space: resources.disk_bytes,
    }
}

fn member(view: &View, key: NodeKey, member: &MemberView) -> Member {
    Member {
        node: unique_address(view, key),
        status: status(member).to_owned(),
        roles: core_roles(),
        key: key.to_string(),
        build: member.build.clone(),
        voter: view.voters.contains(&key),
        verdict: verdict_name(member.status).to_owned(),
        draining: member.draining,
    }
}

fn is_reachable(member: &MemberView) -> bool {
    member.status == Status::Alive
}

fn status(member: &MemberView) -> &'static str {
    match member.status {
        Status::Down => "Down",
        Status::Left => "Removed",
        _ if member.duty.is_none() || !member.ready => "Joining",
        Status::Alive | Status::Unreachable | Status::Restarting => "Up",
    }
}

/// The role that old clients expect of every node that keeps state.
fn core_roles() -> Vec<String> {
    vec!["replicator".to_owned()]
}
