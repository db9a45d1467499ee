//! The faults that `conduct cluster test --failover` injects. They can target only a test project.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use conduct_api::{Done, Fault, FaultKind, ReplicaStatus, paths};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::peers::PeerRequest;
use conduct_base::route::Route;
use conduct_io::tasks::{blocking, spawn_once};
use conduct_model::previews::is_test_project;
use conduct_model::{NodeKey, SortedSet, VolumeCopy, VolumeId};
use conduct_net::Sender;
use conduct_network::Isolation;
use conduct_node::{View, VolumeView};
use conduct_storage::volumes::replicas::describe_replica;
use conduct_storage::volumes::routes::allowed_id;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::nodes::firewall::has_firewall;
use crate::nodes::reboots::reboot_blockers;

/// How long a node waits before it isolates itself, so that its response still arrives.
const ISOLATION_DELAY: Duration = Duration::from_millis(500);
const ISOLATION_TIME: Duration = Duration::from_secs(Fault::ISOLATION_SECONDS);

pub fn routes() -> Vec<Route> {
    let purpose = "Injects a fault into the primary of a volume that a cluster test has created.";
    vec![
        Route::post(Role::Admin, paths::VOLUME_FAULT, inject, purpose)
            .error(409, "The volume is not a test volume, or the fault is not safe now"),
    ]
}

async fn inject(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(fault): Json<Fault>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let volume = allowed_id(&client, &name)?;
    if !is_test_project(volume.project.as_str()) {
        return Err(ApiError::conflict(format!("{volume} does not belong to a cluster test")));
    }

    let view = current_view(&app).await?;
    let has_replica = |state: &&VolumeView| {
        describe_replica(&view, state)
            .is_some_and(|replica| replica.status == ReplicaStatus::Current)
    };
    let primary = view.volumes.get(&volume).filter(has_replica).and_then(VolumeView::current);
    let Some(primary) = primary.filter(|primary| primary.epoch.to_string() == fault.copy) else {
        let text = format!("{volume} has failed over, or has no current replica");
        return Err(ApiError::conflict(text));
    };

    let host = host_of(&view, primary.node);
    let action = match fault.kind {
        FaultKind::Disk => format!("detach the disk of {volume} on {host}"),
        FaultKind::Isolation => {
            let problems = isolation_blockers(&view, primary.node, &volume).join("\n");
            if !problems.is_empty() {
                return Err(ApiError::conflict(format!(
                    "{host} cannot be isolated now\n{problems}"
                )));
            }
            format!("isolate {host}")
        }
    };

    let done = Done { request_id: client.request.to_string() };
    app.audit().record(client.author, action.clone()).await?;
    let request =
        InjectFault { kind: fault.kind, copy: VolumeCopy { volume, epoch: primary.epoch } };
    let injected = app.call(primary.node, request).await;
    injected.map_err(|error| ApiError::conflict(format!("could not {action}: {error}")))?;
    Ok(Json(done))
}

/// Lists the reasons why the cluster may not survive the loss of `node`.
fn isolation_blockers(view: &View, node: NodeKey, volume: &VolumeId) -> Vec<String> {
    let mut problems = reboot_blockers(view, node);
    if view.voters.len() < 3 {
        problems.push("the cluster has fewer than three voters".to_owned());
    }
    if node == view.node {
        problems.push("it serves this request".to_owned());
    }

    // The view comes from a quorum read, so at least one of two concurrent drills sees the other.
    let is_other_drill = |id: &&VolumeId| *id != volume && is_test_project(id.project.as_str());
    let others = view.volumes.keys().filter(is_other_drill);
    problems.extend(others.map(|id| format!("{} is running another drill", id.project)));
    problems
}

#[derive(Serialize, Deserialize)]
pub struct InjectFault {
    kind: FaultKind,
    copy: VolumeCopy,
}

impl PeerRequest for InjectFault {
    const NAME: &'static str = "injectFault";
    type Response = ();

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<()> {
        tracing::warn!(volume = %self.copy.volume, kind = ?self.kind, "injecting a fault for a drill");
        match self.kind {
            FaultKind::Disk => app.runtime.volumes().fail_disk(self.copy).await?,
            FaultKind::Isolation => {
                let isolation = isolation_of(app);
                let view = app.node.latest_view();
                let peers = view.members.values().filter_map(|member| member.address);
                let ports: SortedSet<u16> = peers.map(|address| address.port()).collect();
                blocking(move || isolation.prepare(&ports)).await?;
                spawn_once("isolation", isolate(isolation));
            }
        }
        Ok(())
    }
}

async fn isolate(isolation: Isolation) {
    sleep(ISOLATION_DELAY).await;
    match blocking(move || isolation.start(ISOLATION_TIME)).await {
        Ok(()) => sleep(ISOLATION_TIME).await,
        Err(error) => tracing::error!(%error, "could not isolate this node"),
    }
    remove_rules(isolation).await;
}

/// Removes the rules of an isolation during which the previous daemon exited.
pub(super) async fn remove_stale_rules(app: App) {
    if has_firewall(&app.settings) {
        remove_rules(isolation_of(&app)).await;
    }
}

async fn remove_rules(isolation: Isolation) {
    if let Err(error) = blocking(move || isolation.remove()).await {
        tracing::warn!(%error, "could not remove the rules of a failover drill");
    }
}

fn isolation_of(app: &App) -> Isolation {
    let settings = &app.settings;
    Isolation { cluster_address: settings.cluster_address(), tunnel_port: settings.tunnel_port }
}
