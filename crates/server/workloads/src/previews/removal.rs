//! Expires and removes previews and the projects of cluster tests. The first voter derives each step
//! from the replicated state, so another node can continue at any point.
//!
//! A renewal succeeds only if a quorum stored it before the expiry, and a preview is marked only
//! after a quorum read that started later than that. A successful renewal is therefore never missed.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query};
use conduct_api::{DownQuery, VolumeAction, VolumeChange};
use conduct_base::app::{App, current_view};
use conduct_base::client::{Author, Client, Principal};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::first_voter;
use conduct_base::node::random_id;
use conduct_base::previews::{Preview, PreviewRemoval, is_removing};
use conduct_io::listener::proxy_protocol::AddressPair;
use conduct_model::{
    ProjectName, SortedMap, SortedSet, SpecId, TimeSpan, VolumeId, WallTime, previews,
};
use conduct_node::{Command, ReleaseKind, View, VolumeView};
use conduct_storage::snapshots::status::is_reachable;
use conduct_traffic::domains::ca::delete_certificates;
use tokio::time::{Instant, sleep};

use crate::projects::routes::down;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How far this node's clock may be ahead of the node that renews a preview.
const CLOCK_SKEW_MAX: TimeSpan = TimeSpan::secs(60);
/// How long a cluster test may take before its project counts as abandoned.
const TEST_TIME_MAX: Duration = Duration::from_mins(30);
const STEP_DELAY_MIN: Duration = Duration::from_millis(100);
const STEP_DELAY_MAX: Duration = Duration::from_secs(10);
/// The data is deleted anyway, so a graceful shutdown is not worth waiting for.
const STOP_TIMEOUT_SECONDS: u16 = 1;

pub(super) async fn mark_expired(app: App) {
    let mut tests = TestAges::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        let abandoned =
            tests.find_abandoned(test_projects(&app.node.latest_view()), Instant::now());
        if let Err(error) = mark_all(&app, &abandoned).await {
            tracing::warn!("could not expire a preview: {}", error.text);
        }
    }
}

async fn mark_all(app: &App, abandoned: &[String]) -> Result<(), ApiError> {
    let now = wall();
    let view = app.node.latest_view();
    if !view.is_first_voter() || find_expired(&view, now, abandoned).is_empty() {
        return Ok(());
    }
    let view = current_view(app).await?;
    for (project, created_at) in find_expired(&view, now, abandoned) {
        let command = Command::set(&project, &PreviewRemoval { created_at });
        app.change(daemon_client(), "expire preview", &project, command).await?;
    }
    Ok(())
}

/// Returns the projects of cluster tests that have a release, a spec or a volume.
pub(super) fn test_projects(view: &View) -> SortedSet<String> {
    let descriptors = view.specs.values().filter_map(|spec| spec.descriptor.as_ref());
    let with_specs = descriptors.map(|descriptor| descriptor.project.name.clone());
    let with_volumes = view.volumes.keys().map(|id| id.project.clone());
    let all = view.objects.projects().into_iter().chain(with_specs).chain(with_volumes);
    all.map(String::from).filter(|project| previews::is_test_project(project)).collect()
}

/// When this node first saw each test project. Not replicated: a restart only delays the removal.
#[derive(Default)]
struct TestAges(SortedMap<String, Instant>);

impl TestAges {
    fn find_abandoned(&mut self, projects: SortedSet<String>, now: Instant) -> Vec<String> {
        self.0.retain(|project, _| projects.contains(project));
        let is_abandoned =
            |project: &String| now - *self.0.entry(project.clone()).or_insert(now) >= TEST_TIME_MAX;
        projects.into_iter().filter(is_abandoned).collect()
    }
}

/// Returns the projects to mark for removal, each with its creation time.
fn find_expired(view: &View, now: WallTime, abandoned: &[String]) -> Vec<(String, WallTime)> {
    let cutoff = WallTime::from_millis(now.as_millis().saturating_sub(CLOCK_SKEW_MAX.as_millis()));
    let expired =
        view.objects.iter::<Preview>().filter(|(_, preview)| preview.expires_at <= cutoff);
    // A release that was in flight during a removal can outlive the preview's record.
    let orphans = view.objects.projects().into_iter().map(String::from).filter(|project| {
        previews::is_preview(project) && view.objects.version::<Preview>(project).is_none()
    });
    expired
        .map(|(project, preview)| (project.to_owned(), preview.created_at))
        .chain(
            orphans.chain(abandoned.iter().cloned()).map(|project| (project, WallTime::default())),
        )
        .filter(|(project, _)| !is_removing(view, project))
        .collect()
}

pub(super) async fn remove_marked(app: App) {
    let node = app.node.clone();
    first_voter::for_each(node, move |name, _: PreviewRemoval| remove(app.clone(), name)).await;
}

async fn remove(app: App, name: String) {
    if !previews::is_temporary(&name) {
        return;
    }
    let Ok(project) = name.parse::<ProjectName>() else { return };
    let started_at = Instant::now();
    loop {
        match Box::pin(advance(&app, &project)).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => {
                tracing::info!(%project, reason = error.text, "retrying a preview's removal");
            }
        }
        sleep((started_at.elapsed() / 10).clamp(STEP_DELAY_MIN, STEP_DELAY_MAX)).await;
    }
}

/// Takes the next step of a removal, and returns whether the removal has finished.
async fn advance(app: &App, project: &ProjectName) -> Result<bool, ApiError> {
    let name = project.as_str();
    let view = current_view(app).await?;
    let Some(removal) = view.objects.get::<PreviewRemoval>(name) else { return Ok(true) };
    let preview = view.objects.get::<Preview>(name);
    if preview.as_ref().is_none_or(|preview| preview.created_at == removal.created_at) {
        if !remove_services(app, &view, project).await? {
            return Ok(false);
        }
        // Volumes go last, because one on a node that is down has to wait for that node.
        if let Some(preview) = preview {
            let deleted = delete_certificates(app, &view, &preview.domain).await;
            deleted.map_err(|error| ApiError::internal(format!("{error:#}")))?;
        }
        for command in object_deletions(&view, name) {
            app.send(command).await?;
        }
        if !remove_volumes(app, &view, project).await? {
            return Ok(false);
        }
        app.send(Command::delete::<Preview>(name)).await?;
        tracing::info!(%project, "preview removed");
    }
    app.send(Command::delete::<PreviewRemoval>(name)).await?;
    Ok(true)
}

/// Purges the project, then unloads what no release used. Returns whether nothing was left.
async fn remove_services(app: &App, view: &View, project: &ProjectName) -> Result<bool, ApiError> {
    let history = view.objects.releases(project);
    if let Some((_, last)) = history.0.last_key_value() {
        let is_purging = last.kind == ReleaseKind::Purge && last.finished.is_none();
        if !is_purging && !history.is_purged() {
            let query = DownQuery { purge: true, stop_timeout_seconds: Some(STOP_TIMEOUT_SECONDS) };
            down(app.clone(), daemon_client(), Path(project.to_string()), Query(query))
                .await
                .map(drop)?;
        }
        return Ok(false);
    }

    let specs = specs_of(view, project);
    for &spec in &specs {
        if view.specs[&spec].scale() > 0 {
            app.send(Command::Scale { spec, scale: 0, affinity: None }).await?;
        } else {
            app.send(Command::Unload { spec }).await?;
        }
    }
    Ok(specs.is_empty())
}

fn specs_of(view: &View, project: &ProjectName) -> Vec<SpecId> {
    let own = view.specs.iter().filter(|(_, spec)| {
        spec.descriptor.as_ref().is_some_and(|descriptor| descriptor.project.name == *project)
    });
    own.map(|(id, _)| *id).collect()
}

/// Returns the commands that delete a preview's secrets and all other objects in its namespace.
fn object_deletions(view: &View, project: &str) -> Vec<Command> {
    let prefix = format!("{project}/");
    let own = view.objects.encoded().filter(|(_, name, _)| name.starts_with(&prefix));
    own.map(|(kind, name, _)| Command::Set {
        kind: kind.to_owned(),
        name: name.to_owned(),
        value: None,
    })
    .collect()
}

/// Returns whether no volume was left.
async fn remove_volumes(app: &App, view: &View, project: &ProjectName) -> Result<bool, ApiError> {
    let ids: Vec<VolumeId> =
        view.volumes.keys().filter(|id| id.project == *project).cloned().collect();
    for id in &ids {
        if let Some(change) = next_change(view, &view.volumes[id]) {
            let name = Path(id.to_string());
            conduct_storage::volumes::routes::change(
                app.clone(),
                daemon_client(),
                name,
                Json(change),
            )
            .await
            .map(drop)?;
        }
    }
    Ok(ids.is_empty())
}

/// Returns the next request on the way to deleting all copies of a volume, or `None` to wait.
fn next_change(view: &View, volume: &VolumeView) -> Option<VolumeChange> {
    let record = volume.decided.clone().unwrap_or_default();
    if record.operation.is_some() {
        return Some(VolumeChange::new(VolumeAction::Cancel));
    }
    let removal = VolumeChange::new(VolumeAction::Remove);
    if !record.is_removed() {
        return Some(removal);
    }
    let (copy, _) = volume.copies.iter().find(|(copy, state)| {
        state.is_complete()
            && is_reachable(view, &copy.node)
            && !record.obsolete.contains(&copy.epoch)
    })?;
    Some(VolumeChange { copy: Some(copy.epoch.to_string()), ..removal })
}

/// Returns the identity under which a removal appears in the audit log.
fn daemon_client() -> Client {
    const NAME: &str = "conductd";
    let request = random_id();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    Client {
        connection: AddressPair { source: address, destination: address },
        request,
        principal: Principal::administrator(NAME),
        author: Author {
            by: NAME.to_owned(),
            ..Author::anonymous("local", "preview removal", request)
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_project_is_abandoned_half_an_hour_after_it_appeared() {
        let mut ages = TestAges::default();
        let start = Instant::now();
        let mut abandoned = |minute: u64, projects: &[&str]| {
            let projects = projects.iter().map(|project| (*project).to_owned()).collect();
            ages.find_abandoned(projects, start + Duration::from_mins(minute))
        };

        assert!(abandoned(0, &["old"]).is_empty());
        assert!(abandoned(29, &["old", "new"]).is_empty());
        assert_eq!(abandoned(30, &["old", "new"]), ["old"]);
        assert_eq!(abandoned(59, &["new"]), ["new"]);
    }
}
