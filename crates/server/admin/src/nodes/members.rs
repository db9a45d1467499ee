//! Membership routes: listing members, agents and voters, and joining, draining and removing nodes.

use std::net::SocketAddr;
use std::time::Duration;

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
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::feed::{Change, ChangeDetector, differences, json_frame};
use conduct_base::members::{authority, find, is_gone, status_name, uid, unique_address};
use conduct_base::node::NodeGone;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::{NodeKey, Resources};
use conduct_node::{
    Command, EventKind, ForceMajority, MemberView, NodeType, Status, View, VolumeView,
};
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::ToSchema;

/// How long a removal waits for the node to lose its vote. The voters must first declare it down.
const VOTER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(45);

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::MEMBERS,
            list,
            "Lists the core nodes, as seen by the responding node.",
        ),
        Route::post(Role::Admin, paths::MEMBERS, join, "Makes this node join a cluster.")
            .error(400, "The address is invalid"),
        Route::get(
            Role::View,
            "/v2/members/events",
            member_events,
            "Streams membership events: `memberUp`, `memberReachable`, `memberUnreachable`, \
             `memberRestarting`, `memberDown` and `memberLeft`. Each event's `data` field \
             identifies the node.",
        )
        .event_stream(),
        Route::get(Role::View, "/v2/members/{member}", get, "Returns one member.")
            .error(404, "No such member"),
        Route::put(
            Role::Admin,
            "/v2/members/{member}",
            operate,
            "ConductR's request to mark a node as down, with `operation=down`. It is rejected, \
             because a node is marked as down only when a quorum of nodes cannot reach it.",
        )
        .error(404, "No such member")
        .error(409, "This operation requires a quorum"),
        Route::delete(
            Role::Admin,
            "/v2/members/{member}",
            leave,
            "Makes a node leave the cluster. Send the request to the node that is leaving. Its \
             instances move to other nodes first, and then it stops counting toward quorum. \
             Responds once the node has left, which requires a quorum.",
        )
        .error(404, "No such member")
        .error(409, "The member is not this node: send the request to the member itself"),
        Route::put(
            Role::Admin,
            paths::DRAIN,
            drain,
            "Drains a node: its instances move to other nodes, and no new instances are scheduled \
             on it. Instances that cannot run elsewhere stay on the node.",
        )
        .error(404, "No such member"),
        Route::delete(
            Role::Admin,
            paths::DRAIN,
            undrain,
            "Cancels a drain, so that the node accepts instances again.",
        )
        .error(404, "No such member"),
        Route::put(
            Role::Admin,
            paths::REVOCATION,
            remove,
            "Permanently removes another node from the cluster. The remaining nodes disconnect \
             from it, reject its connections and stop listing it. Responds once the node no \
             longer counts toward quorum. To remove a node that is no longer in the member list, \
             specify its full ID (node key).",
        )
        .error(404, "No such member")
        .error(
            409,
            "The node is not down, is the one serving this request, or is needed for quorum",
        )
        .error(
            504,
            "Not confirmed in time, or the node still counts toward quorum: retry with its full ID",
        ),
        Route::get(Role::View, paths::VOTERS, voters, "Lists the nodes that count toward quorum."),
        Route::put(
            Role::Admin,
            paths::VOTERS,
            force_majority,
            "Forces recovery after a permanent loss of quorum. List the surviving voting nodes in \
             `voters`; all other voters are declared permanently lost. `epoch` is the version of \
             the voter set, and must match the value from `GET /v2/voters`.",
        )
        .error(409, "The epoch or a key does not match this node's state"),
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
            "Streams `agentAdded` and `agentRemoved` events. Each event's `data` field identifies \
             the node.",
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
        members: members().map(|(key, state)| member(&view, *key, state)).collect(),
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
        let unreachable = view.members.iter().filter(|(_, other)| !is_reachable(other));
        let unreachable = unreachable.map(|(key, _)| unique_address(&view, *key).address);
        detail.detected_unreachable = unreachable.collect();
    }
    Ok(Json(detail))
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct JoinForm {
    /// Address of a cluster member, as `ip:port` or a URI.
    join_to: String,
}

async fn join(
    app: App,
    client: Client,
    Form(form): Form<JoinForm>,
) -> Result<Json<Done>, ApiError> {
    let seed = UniqueAddress::authority(&form.join_to).parse::<SocketAddr>();
    let invalid =
        |_| ApiError::malformed("joinTo must be the address of a member, such as 10.0.0.1:9004");
    let seed = seed.map_err(invalid)?;
    let command = Command::Join { seeds: vec![seed] };
    change(&app, client, "join", &seed.to_string(), command).await
}

#[derive(Debug, Deserialize, ToSchema)]
struct OperationForm {
    /// The operation to perform: `down`.
    operation: String,
}

async fn operate(
    app: App,
    Path(name): Path<String>,
    Form(form): Form<OperationForm>,
) -> Result<Json<Done>, ApiError> {
    if form.operation != "down" {
        let text = "operation must be down; to drain a node, use /v2/members/{member}/drain";
        return Err(ApiError::malformed(text));
    }

    find(&*app.view().await?, &name)?;
    Err(ApiError::conflict(
        "only a quorum that cannot reach a member can declare it down; drain it to \
         move its instances, or let it leave with DELETE on the node itself",
    ))
}

async fn leave(app: App, client: Client, Path(name): Path<String>) -> Result<Json<Done>, ApiError> {
    let view = app.view().await?;
    let node = find(&view, &name)?;
    if node != view.node {
        let host = host_of(&view, node);
        let text = format!("a leave request must go to the leaving node: send it to {host}");
        return Err(ApiError::conflict(text));
    }
    change(&app, client, "leave", &node.to_string(), Command::Leave).await
}

async fn remove(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(query): Query<RemovalQuery>,
) -> Result<Json<Done>, ApiError> {
    let view = app.view().await?;
    // Accept any full key: a node that has left is dropped from the member list after a day, but
    // its certificate stays valid.
    let node = name.parse().or_else(|_| find(&view, &name))?;

    let is_running = view.members.get(&node).is_some_and(|member| !is_gone(member));
    if is_running && !query.force && node != view.node {
        let host = host_of(&view, node);
        let text =
            format!("{host} is not down: removing it stops its instances, and cannot be undone");
        return Err(ApiError::new(StatusCode::CONFLICT, "not-down", text));
    }

    let is_on_node = |(_, volume): &(_, &VolumeView)| {
        volume.current().is_some_and(|location| location.node == node)
    };
    if !query.force
        && let Some((volume, _)) = view.volumes.iter().find(is_on_node)
    {
        let text = format!(
            "{} has the volume {volume}: once the node is removed, the data will exist only in snapshots",
            host_of(&view, node)
        );
        return Err(ApiError::new(StatusCode::CONFLICT, "has-volume", text));
    }

    conduct_access::keys::admit_members(&app).await?;
    let command = Command::RemoveNode { node };
    let done = change(&app, client, "remove node", &node.to_string(), command).await?;

    // The change is already in the audit log, whatever happens next.
    let voted_out = wait_until_voted_out(&app, node).await;
    voted_out.map(|()| done).map_err(|error| ApiError { is_recorded: true, ..error })
}

/// Waits until a removed node no longer counts toward quorum. While it does, the cluster tolerates
/// one failure fewer than its member list suggests.
async fn wait_until_voted_out(app: &App, node: NodeKey) -> Result<(), ApiError> {
    let mut views = app.node.views();
    let voted_out = views.wait_for(|view| !view.counts_toward_quorum(node));
    match timeout(VOTER_REMOVAL_TIMEOUT, voted_out).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(NodeGone.into()),
        Err(_) => {
            let text = format!(
                "the key of {} is revoked, but the node still counts toward quorum\n\
                 keep the other nodes running, and retry with the node's ID: {node}",
                host_of(&app.node.latest_view(), node)
            );
            Err(ApiError::new(StatusCode::GATEWAY_TIMEOUT, "still-voter", text))
        }
    }
}

async fn drain(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(query): Query<DrainQuery>,
) -> Result<Json<Done>, ApiError> {
    let node = find(&*app.view().await?, &name)?;
    let command = Command::Drain { node, is_forced: query.force };
    change(&app, client, "drain", &node.to_string(), command).await
}

async fn undrain(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let node = find(&*app.view().await?, &name)?;
    change(&app, client, "undrain", &node.to_string(), Command::Undrain { node }).await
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
    client: Client,
    Json(voters): Json<Voters>,
) -> Result<Json<Done>, ApiError> {
    let keys: Result<Vec<NodeKey>, _> = voters.voters.iter().map(|key| key.parse()).collect();
    let survivors = keys.map_err(ApiError::malformed)?;
    let epoch = voters.epoch;
    let subject = format!("{} survivors of epoch {epoch}", survivors.len());
    let command = Command::ForceMajority(ForceMajority { epoch, survivors });
    change(&app, client, "force majority", &subject, command).await
}

async fn agents(app: App) -> Result<List<Agent>, ApiError> {
    let view = app.view().await?;
    let own = unique_address(&view, view.node);
    let observer =
        AgentObserver { node: TextUid { address: own.address, uid: own.uid.to_string() } };

    let agents = view.members.iter().filter(|(_, member)| {
        member.node_type.is_some_and(NodeType::runs_instances) && !is_gone(member)
    });
    let agent = |(key, member): (&NodeKey, &MemberView)| Agent {
        has_drbd: member.has_drbd,
        address: Agent::uri(&authority(member), uid(member)),
        roles: member.roles.iter().map(ToString::to_string).collect(),
        observed_by: if is_reachable(member) { vec![observer.clone()] } else { Vec::new() },
        resource_available: Some(resources(&member.free)),
        resource_capacity: Some(resources(&member.capacity)),
        key: key.to_string(),
        draining: member.draining,
    };
    Ok(List(agents.map(agent).collect()))
}

async fn member_events(app: App, client: Client, headers: HeaderMap) -> Result<Response, ApiError> {
    let views = app.node.views();
    app.feed.subscribe(&client, &headers, move |change| {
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

async fn agent_events(app: App, client: Client, headers: HeaderMap) -> Result<Response, ApiError> {
    app.feed.subscribe(&client, &headers, |change| match change {
        Change::AgentAdded(node) => vec![json_frame("agentAdded", node)],
        Change::AgentRemoved(node) => vec![json_frame("agentRemoved", node)],
        _ => Vec::new(),
    })
}

/// Returns a function that compares successive cluster views and reports the agent nodes that have
/// joined or left.
pub fn agent_changes() -> ChangeDetector {
    let agents = |view: &View| {
        let members = view.members.values().filter(|member| is_reachable(member));
        let agents =
            members.filter(|member| member.node_type.is_some_and(NodeType::runs_instances));
        let address = |member| Agent::uri(&authority(member), uid(member));
        agents.map(|agent| UniqueAddress { address: address(agent), uid: uid(agent) }).collect()
    };
    let mut known = conduct_model::SortedSet::new();
    Box::new(move |view| {
        let before = std::mem::replace(&mut known, agents(view));
        differences(&before, &known, Change::AgentAdded, Change::AgentRemoved)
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
        verdict: status_name(member.status).to_owned(),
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
        _ if member.node_type.is_none() || !member.ready => "Joining",
        Status::Alive | Status::Unreachable | Status::Restarting => "Up",
    }
}

/// Returns the roles that ConductR clients expect every core node to have.
fn core_roles() -> Vec<String> {
    vec!["replicator".to_owned()]
}
