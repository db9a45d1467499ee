//! API routes for projects. Each request becomes an edit, which the project's owner turns into a
//! release and deploys, even if the client disconnects.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_access::claims;
use conduct_access::quotas;
use conduct_access::secrets::{self, TargetValue};
use conduct_api as api;
use conduct_api::{
    DownQuery, ProjectApply, ProjectRelease, ProjectRollback, ServiceApply, paths, quoted,
};
use conduct_base::app::{App, current_view};
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::route::{Route, read_json};
use conduct_compose::is_project_name;
use conduct_model::previews::is_preview;
use conduct_model::{
    ProjectName, RequestId, RolloutPlan, SECRET_BYTES_MAX, SecretId, SortedMap, SortedSet, SpecId,
    TimeSpan, VolumeId, WallTime,
};
use conduct_node::{
    Command, Definition, Edit, ProjectChange, ProjectService, QuotaRequest, Release, ReleaseKind,
    RolloutAction, RolloutCommand, Secret, ServiceChange, SnapshotChoice, View, rollout_name,
};

use crate::previews::isolation;
use crate::projects::describe::{describe, describe_release, visible};
use crate::projects::policies;

/// Maximum size of a deployment request, which includes any new secret values.
const BODY_BYTES_MAX: usize = 4 << 20;

/// Maximum length of a deployment's descriptive strings. Longer ones are truncated, because the
/// whole deployment must fit in one replicated record.
const TEXT_BYTES_MAX: usize = 200;
/// How long a new instance must stay ready before it replaces an old one. A misconfigured process
/// without a health check is ready as soon as it starts, but usually exits within this time.
const MIN_READY: TimeSpan = TimeSpan::secs(1);
const CHANGES_MAX: usize = 800;
const CHANGES_PER_SERVICE_MAX: usize = 20;
const GENERATED_SECRETS_MAX: usize = 200;
const ENV_FILES_MAX: usize = 16;
const STOP_TIMEOUT_SECONDS_MAX: u16 = 3_600;

/// How long specs and secret values are kept if the deployment that they were uploaded for never
/// happens.
const UNUSED_TTL: TimeSpan = TimeSpan::secs(3_600);

/// Upper limit on a service's deployment deadline, minimum ready time and monitoring period.
const WAIT_MAX: TimeSpan = TimeSpan::secs(24 * 3_600);

/// How often an edit is checked and sent while other releases change which specs it starts.
const ATTEMPTS_MAX: usize = 5;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::PROJECTS,
            list,
            "Lists the projects, with their services and releases.",
        ),
        Route::get(Role::View, paths::PROJECT, get, "Describes a project.")
            .error(404, "The project does not exist"),
        Route::put(
            Role::Deploy,
            paths::PROJECT,
            deploy,
            "Deploys a new release of a project, superseding any deployment in progress. A job \
             that is already running finishes first. The deployment continues even if the client \
             disconnects. If a service fails, the deployment is rolled back.",
        )
        .upload()
        .raw_body::<ProjectApply>("application/json")
        .error(
            409,
            "A rollout is in progress, a name or port is taken, a secret is missing, or a quota \
             would be exceeded",
        ),
        Route::delete(
            Role::Deploy,
            paths::PROJECT,
            down,
            "Removes all services of a project, and frees its names, routes and ports. Volumes and \
             secrets are kept. Without `purge`, so is the history, and a rollback restores the project.",
        )
        .error(404, "The project does not exist"),
        Route::post(
            Role::Deploy,
            paths::PROJECT_CHANGES,
            post_change,
            "Deploys, scales, stops, starts or restarts services by creating a new release. It takes \
             over the remaining work of a release in progress.",
        )
        .error(404, "The project does not exist")
        .error(409, "The change is impossible, or has no effect (`unchanged`)"),
        Route::post(
            Role::Deploy,
            paths::PROJECT_ROLLBACK,
            roll_back,
            "Rolls back the project or one service by creating a new release from an earlier one. \
             With `withData`, the volumes return to the snapshot from before a release too.",
        )
        .error(404, "The project does not exist")
        .error(409, "There is no earlier release, or the project is already rolling back"),
        Route::post(
            Role::Deploy,
            paths::PROJECT_ROLLOUT,
            promote_or_abort,
            "Promotes all canary and blue-green rollouts of the release in progress, or aborts \
             the release and rolls it back.",
        )
        .error(404, "The project does not exist")
        .error(409, "No release is in progress"),
    ]
}

async fn list(app: App, client: Client) -> Result<List<api::Project>, ApiError> {
    Ok(List(visible(&*app.view().await?, &client)))
}

/// Checks the scope first, so that the error does not reveal whether another team's project exists.
pub(crate) fn find(view: &View, client: &Client, name: &str) -> Result<ProjectName, ApiError> {
    let project = name.parse::<ProjectName>().ok();
    if let Some(project) = &project {
        client.check_project(project.as_str())?;
    }
    let project = project.filter(|project| !view.objects.releases(project).0.is_empty());
    project.ok_or_else(|| {
        let text = format!("there is no project {}", quoted(name));
        ApiError::new(StatusCode::NOT_FOUND, "unknown-project", text)
    })
}

async fn get(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<api::Project>, ApiError> {
    let view = app.view().await?;
    Ok(Json(describe(&view, &find(&view, &client, &name)?)))
}

async fn deploy(
    app: App,
    client: Client,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<ProjectRelease>, ApiError> {
    let payload: ProjectApply = read_json(body, BODY_BYTES_MAX).await?;
    let project = match name.parse::<ProjectName>() {
        Ok(project) if is_project_name(&name) || is_preview(&name) => project,
        _ => {
            return Err(ApiError::malformed(format!(
                "{} is not a valid project name",
                quoted(&name)
            )));
        }
    };
    client.check_project(project.as_str())?;

    if payload.services.is_empty() && payload.keep.as_ref().is_none_or(Vec::is_empty)
        || payload.deadline_ms == Some(0)
    {
        return Err(ApiError::malformed(
            "a deployment requires at least one service and a deadline greater than 0",
        ));
    }
    let waits = payload
        .services
        .values()
        .flat_map(|requested| [Some(requested.min_ready_ms), requested.monitor_ms]);
    if waits.chain([payload.deadline_ms]).flatten().any(|millis| millis > WAIT_MAX.as_millis()) {
        return Err(ApiError::malformed("a deployment can wait at most 24 hours for a service"));
    }

    if payload.generated_secrets.len() > GENERATED_SECRETS_MAX {
        let text = format!("a deployment can generate at most {GENERATED_SECRETS_MAX} secrets");
        return Err(ApiError::malformed(text));
    }
    for (secret, length) in &payload.generated_secrets {
        let request = api::GenerateSecret { id: format!("{project}/{secret}"), length: *length };
        drop(secrets::generate(app.clone(), client.clone(), Json(request)).await?);
    }

    let view = current_view(&app).await?;
    let deadline = payload.deadline_ms.map_or(Release::DEADLINE, TimeSpan::millis);
    let changes_max = (CHANGES_MAX / payload.services.len().max(1)).min(CHANGES_PER_SERVICE_MAX);

    let mut services = SortedMap::new();
    for (name, requested) in &payload.services {
        let (loaded, spec) = app.resolve_spec(&client, &requested.spec_id).await?;
        let policies = policies::parse(&loaded, spec, &requested.policies)?;
        let service = parse_service(requested, spec, policies, deadline, changes_max)?;
        services.insert(name.clone(), service);
    }

    let mut values = SortedMap::new();
    for (name, value) in &payload.secrets {
        let malformed =
            |reason: &str| ApiError::malformed(format!("the secret {} {reason}", quoted(name)));
        let value = value.as_ref().map(|encoded| BASE64_STANDARD.decode(encoded)).transpose();
        let value = value.map_err(|_| malformed("is not valid Base64"))?;
        if value.as_ref().is_some_and(|bytes| !(1..=SECRET_BYTES_MAX).contains(&bytes.len())) {
            return Err(malformed("is empty or larger than 64 KiB"));
        }
        let name = name.parse().map_err(|_| malformed("has an invalid name"))?;
        values.insert(name, value.map_or(TargetValue::Current, TargetValue::New));
    }
    let versions = secrets::plan_versions(&app, &view, &client, &project, values)?;

    let definition = Definition {
        services,
        retained_services: payload.keep.map(SortedSet::from_iter),
        secrets: versions
            .iter()
            .map(|planned| (planned.id.name.clone(), planned.version))
            .collect(),
        rolls_back: !payload.no_rollback,
        deadline,
        commit: payload.commit.as_deref().map(truncate),
        env_files: payload
            .env_files
            .map(|paths| paths.iter().take(ENV_FILES_MAX).map(|path| truncate(path)).collect()),
        snapshot: match payload.snapshot {
            None => SnapshotChoice::Auto,
            Some(true) => SnapshotChoice::Always,
            Some(false) => SnapshotChoice::Never,
        },
    };
    let edit =
        new_edit(&client, ProjectChange::Up(Box::new(definition)), payload.stop_timeout_seconds)?;
    submit(&app, client, &view, &project, edit, versions).await.map(Json)
}

fn new_edit(
    client: &Client,
    change: ProjectChange,
    stop_timeout_seconds: Option<u16>,
) -> Result<Edit, ApiError> {
    if stop_timeout_seconds > Some(STOP_TIMEOUT_SECONDS_MAX) {
        return Err(ApiError::malformed(format!(
            "the timeout can be at most {STOP_TIMEOUT_SECONDS_MAX} s"
        )));
    }
    let stop_timeout = stop_timeout_seconds.map(|seconds| TimeSpan::secs(seconds.into()));
    Ok(Edit {
        change,
        stop_timeout,
        by: client.principal.name.clone(),
        at: wall(),
        checked_specs: Vec::new(),
    })
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

fn parse_service(
    request: &ServiceApply,
    spec: SpecId,
    policies: conduct_node::Policies,
    deadline: TimeSpan,
    changes_max: usize,
) -> Result<ProjectService, ApiError> {
    let defaults = RolloutPlan::default();
    let min_ready = TimeSpan::millis(request.min_ready_ms).max(MIN_READY);
    let batch = Some(request.parallelism.unwrap_or(1)).filter(|count| *count > 0);
    let batch = batch.ok_or_else(|| ApiError::malformed("parallelism must be at least 1"))?;
    let (max_surge, max_unavailable) = if request.stops_first { (0, batch) } else { (batch, 0) };
    let monitor = TimeSpan::ZERO;
    let deadline = TimeSpan::millis(deadline.as_millis().saturating_add(min_ready.as_millis()));

    Ok(ProjectService {
        spec,
        replicas: request.replicas,
        declared_replicas: request.replicas,
        is_staged: false,
        is_job: request.is_job,
        policies,
        is_kept: false,
        is_scaled_manually: false,
        is_stopped: request.is_stopped,
        // The owner replaces this with the number of the release.
        restart: request.reruns.into(),
        recreate: (request.recreates || request.renews_anonymous_volumes).then_some(
            conduct_node::Recreate {
                release_number: 0,
                renews_volumes: request.renews_anonymous_volumes,
            },
        ),
        plan: RolloutPlan { max_surge, max_unavailable, min_ready, monitor, deadline, ..defaults },
        monitor: request.monitor_ms.map_or(Release::MONITOR, TimeSpan::millis),
        image: request.image.as_deref().map(truncate),
        change: ServiceChange::default(),
        changes: request.changes.iter().take(changes_max).map(|change| truncate(change)).collect(),
    })
}

async fn promote_or_abort(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(change): Json<api::RolloutChange>,
) -> Result<Json<ProjectRelease>, ApiError> {
    let (verb, action) = match change.action {
        api::RolloutAction::Promote => ("promote", RolloutAction::Promote),
        api::RolloutAction::Abort => ("abort", RolloutAction::Abort),
        api::RolloutAction::Pause | api::RolloutAction::Resume => {
            return Err(ApiError::malformed(
                "only the rollout of a service can be paused or resumed",
            ));
        }
    };

    let view = current_view(&app).await?;
    let project = find(&view, &client, &name)?;
    let latest = view.objects.releases(&project).0.into_iter().max_by_key(|(id, _)| *id);
    let pending =
        latest.filter(|(_, release)| release.finished.is_none() && !release.kind.is_down());
    let (id, release) = pending.ok_or_else(|| {
        ApiError::conflict(format!(
            "no release of {project} is in progress\nsee its releases: conduct history"
        ))
    })?;

    let key = rollout_name(&project, id.record);
    let subject = format!("release {} of {project}", release.number);
    let previous = view.objects.get::<RolloutCommand>(&key).map(|command| command.action);
    if action == RolloutAction::Promote && previous == Some(RolloutAction::Abort) {
        return Err(ApiError::conflict(format!("{subject} was aborted")));
    }
    app.change(client, verb, &subject, Command::set(&key, &RolloutCommand { number: 1, action }))
        .await?;
    Ok(Json(describe_release(&view, &project, id.record, &release)))
}

async fn roll_back(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(request): Json<ProjectRollback>,
) -> Result<Json<ProjectRelease>, ApiError> {
    let change = match request {
        ProjectRollback { with_data: true, service: None, to: None, before, .. } => {
            ProjectChange::RollbackWithData { before }
        }
        ProjectRollback { with_data: false, before: None, ref service, to, .. } => {
            ProjectChange::Rollback { service: service.clone(), to }
        }
        _ => {
            return Err(ApiError::malformed("withData takes before, instead of service and to"));
        }
    };
    if !request.dry_run {
        return change_project(&app, client, &name, change, None).await.map(Json);
    }

    let view = current_view(&app).await?;
    let project = find(&view, &client, &name)?;
    let release = view.edit(&project, client.request, &new_edit(&client, change, None)?)?;
    check_limits(&app, &view, &project, &release)?;
    Ok(Json(describe_release(&view, &project, client.request, &release)))
}

async fn post_change(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(change): Json<api::ProjectChange>,
) -> Result<Json<ProjectRelease>, ApiError> {
    let (change, stop_timeout_seconds) = match change {
        api::ProjectChange::Deploy { service, spec_id } => {
            find(&*current_view(&app).await?, &client, &name)?;
            let (_, spec) = app.resolve_spec(&client, &spec_id).await?;
            (ProjectChange::Deploy { service, spec, replaces: None }, None)
        }
        api::ProjectChange::Scale { replicas } => (ProjectChange::Scale(replicas), None),
        api::ProjectChange::Stop { services, stop_timeout_seconds } => {
            (ProjectChange::Stop(services), stop_timeout_seconds)
        }
        api::ProjectChange::Start { services } => (ProjectChange::Start(services), None),
        api::ProjectChange::Restart { services, stop_timeout_seconds } => {
            (ProjectChange::Restart(services), stop_timeout_seconds)
        }
    };
    change_project(&app, client, &name, change, stop_timeout_seconds).await.map(Json)
}

/// Creates a release of an existing project.
pub(crate) async fn change_project(
    app: &App,
    client: Client,
    name: &str,
    change: ProjectChange,
    stop_timeout_seconds: Option<u16>,
) -> Result<ProjectRelease, ApiError> {
    let view = current_view(app).await?;
    let project = find(&view, &client, name)?;
    let is_purge = change == ProjectChange::Purge;
    let edit = new_edit(&client, change, stop_timeout_seconds)?;
    let release = submit(app, client, &view, &project, edit, Vec::new()).await?;
    if is_purge {
        crate::instances::replica_files::purge(app, &view, &project).await;
    }
    Ok(release)
}

pub(crate) async fn down(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(query): Query<DownQuery>,
) -> Result<Json<ProjectRelease>, ApiError> {
    let change = if query.purge { ProjectChange::Purge } else { ProjectChange::Down };
    change_project(&app, client, &name, change, query.stop_timeout_seconds).await.map(Json)
}

fn check_limits(
    app: &App,
    view: &View,
    project: &ProjectName,
    release: &Release,
) -> Result<(), ApiError> {
    quotas::check_release(view, project, release)?;
    isolation::check_release(view, &app.settings, project.as_str(), release)
}

/// Turns an edit into a release. `versions` are the secrets that the edit sets.
async fn submit(
    app: &App,
    client: Client,
    view: &View,
    project: &ProjectName,
    mut edit: Edit,
    versions: Vec<secrets::Version>,
) -> Result<ProjectRelease, ApiError> {
    let mut result = check_and_send(app, &client, view, project, &mut edit, versions).await;
    for _ in 1..ATTEMPTS_MAX {
        if !result.as_ref().is_err_and(|error| error.code == "outdated") {
            break;
        }
        let view = current_view(app).await?;
        result = check_and_send(app, &client, &view, project, &mut edit, Vec::new()).await;
    }
    result
}

/// Checks the release that an edit would create, stores the secrets and reserves the names that it
/// needs, and sends the edit to the project's owner.
async fn check_and_send(
    app: &App,
    client: &Client,
    view: &View,
    project: &ProjectName,
    edit: &mut Edit,
    mut versions: Vec<secrets::Version>,
) -> Result<ProjectRelease, ApiError> {
    // A repeated request gets the release that it has created.
    let current = view.deployments.get(project).map(|deployment| &deployment.release);
    if let Some((id, release)) = view.objects.releases(project).find(client.request)
        && (release.finished.is_some() || current == Some(id))
    {
        return Ok(describe_release(view, project, id.record, release));
    }

    let preview = view.edit(project, client.request, edit)?;
    if let (ProjectChange::Rollback { to, .. }, ReleaseKind::Rollback(target)) =
        (&mut edit.change, preview.kind)
    {
        // Two users who roll back the same release at the same time must not undo each other.
        *to = Some(target);
    }
    for name in preview.restores.iter().flat_map(|(_, snapshot)| snapshot.volumes.keys()) {
        let volume = VolumeId { project: project.clone(), name: name.clone() };
        conduct_storage::volumes::routes::check_replaceable(app, view, client, &volume).await?;
    }

    if let Err(error) = remove_unused_secret_versions(app, view).await {
        tracing::warn!("could not remove unused secret versions: {}", error.text);
    }
    // A rollback to this release needs the values of all its secrets.
    if preview.kind.changes_definition() {
        let mut others = preview.secrets.clone();
        others.retain(|name, _| versions.iter().all(|planned| planned.id.name != *name));
        let others = others.into_iter().map(|(name, version)| (name, TargetValue::Stored(version)));
        versions.extend(secrets::plan_versions(app, view, client, project, others.collect())?);
    }
    check_limits(app, view, project, &preview)?;

    edit.checked_specs = edit.change.started_specs(&preview);
    for &spec in &edit.checked_specs {
        secrets::check_secrets_will_be_set(view, spec, &preview.secrets)?;
    }
    for &spec in &edit.checked_specs {
        claims::acquire(app, view, client, spec, false).await?;
    }

    // Other projects may have used up a shared quota since `view` was read.
    let admission = quotas::admit(app, project, QuotaRequest::Release(&preview)).await?;
    secrets::store_versions(app, client, project, versions).await?;
    let (action, subject) = describe_for_audit(project, &edit.change, &preview);
    let command = Command::Edit { project: project.clone(), edit: Box::new(edit.clone()) };
    app.change(client.clone(), action, &subject, command).await?;
    drop(admission);

    let view = app.view().await?;
    let history = view.objects.releases(project);
    let Some((id, release)) = history.find(client.request) else {
        if preview.kind == ReleaseKind::Purge {
            return Ok(describe_release(&view, project, client.request, &preview));
        }
        let text = format!(
            "the release is stored, but has not reached this node yet\n\
             check its status: conduct history --project {project}"
        );
        return Err(ApiError::new(StatusCode::GATEWAY_TIMEOUT, "unknown", text));
    };
    Ok(describe_release(&view, project, id.record, release))
}

fn describe_for_audit(
    project: &ProjectName,
    change: &ProjectChange,
    release: &Release,
) -> (&'static str, String) {
    let action = match release.kind {
        ReleaseKind::Files | ReleaseKind::Deploy => "deploy",
        ReleaseKind::Rollback(_) => "roll back",
        ReleaseKind::Down => "remove",
        ReleaseKind::Purge => "purge",
        ReleaseKind::Scale => "scale",
        ReleaseKind::Stop => "stop",
        ReleaseKind::Start => "start",
        ReleaseKind::Restart => "restart",
    };

    let mut subject = format!("project {project} as release {}", release.number);
    if release.kind.is_operation() {
        let changed =
            release.services.iter().filter(|(name, new)| change.selects(name) && !new.is_kept);
        let names = Vec::from_iter(changed.map(|(name, _)| name.as_str()));
        subject = format!("{} in {subject}", names.join(", "));
    }
    if let Some((number, _)) = &release.restores {
        subject += &format!(", with the data from before release {number}");
    }
    for secret in &release.changed_secrets {
        subject += &format!(", with a new value of the secret {secret}");
    }
    (action, subject)
}

fn is_expired(at: WallTime) -> bool {
    wall().as_millis().saturating_sub(at.as_millis()) > UNUSED_TTL.as_millis()
}

/// Removes one-off jobs that have finished or cannot start, and uploads that no release uses
/// because the deployment was rejected or the client abandoned it.
pub(super) async fn remove_abandoned_uploads(app: App) {
    const INTERVAL: Duration = Duration::from_secs(30);
    let mut idle_jobs = SortedMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let view = app.node.latest_view();
        let jobs = expired_jobs(&view, &mut idle_jobs);
        if !view.is_first_voter() || jobs.is_empty() && abandoned_uploads(&view).is_empty() {
            continue;
        }

        // Without a quorum, nothing can be removed until a later round.
        let Ok(view) = current_view(&app).await else { continue };
        for spec in jobs.into_iter().chain(abandoned_uploads(&view)) {
            if let Err(error) = app.send(Command::Unload { spec }).await {
                tracing::warn!(spec = %spec.short(), "could not remove an unused upload: {}", error.text);
            }
        }
    }
}

/// Tracks since when each one-off job has not been running, and returns those to remove.
fn expired_jobs(
    view: &View,
    idle_since: &mut SortedMap<SpecId, tokio::time::Instant>,
) -> Vec<SpecId> {
    /// How long a job is kept for `conduct why` and `conduct logs`.
    const RETENTION: Duration = Duration::from_secs(600);
    let idle = view.specs.iter().filter(|(_, job)| {
        job.descriptor.as_ref().is_some_and(|descriptor| descriptor.lifecycle.is_one_off)
            && (job.is_crash_loop || job.instances.is_empty())
    });
    let now = tokio::time::Instant::now();
    *idle_since = idle.map(|(id, _)| (*id, idle_since.get(id).copied().unwrap_or(now))).collect();
    idle_since.iter().filter(|(_, since)| now - **since >= RETENTION).map(|(id, _)| *id).collect()
}

fn abandoned_uploads(view: &View) -> Vec<SpecId> {
    // A release that only a newer version can read may use any of them.
    if view.objects.iter::<Release>().count() < view.objects.count::<Release>() {
        return Vec::new();
    }

    let used = view.objects.specs_in_histories();
    let abandoned = view.specs.iter().filter(|(id, spec)| {
        view.project_service(**id).is_some()
            && !used.contains(*id)
            && spec.scale() == 0
            && spec.instances.is_empty()
            && spec.loads.iter().all(|(_, at)| is_expired(*at))
    });
    abandoned.map(|(id, _)| *id).collect()
}

/// Deletes secret versions left behind by rejected or abandoned deployments. It checks all
/// projects, not just the one being deployed. Otherwise a project that is never deployed again
/// would keep its unused versions forever.
async fn remove_unused_secret_versions(app: &App, view: &View) -> Result<(), ApiError> {
    let projects: SortedSet<ProjectName> =
        secrets::retained_versions(view).map(|(id, _)| id.project).collect();
    for project in projects {
        let releases = view.objects.releases(&project);
        let versions = view.objects.secret_versions(&project);
        let current =
            versions.iter().filter(|(.., is_kept)| !is_kept).map(|(_, version, _)| *version);
        let applied = releases.0.values().flat_map(|release| release.secrets.values().copied());
        let used: SortedSet<RequestId> = current.chain(applied).collect();

        for (name, version, _) in
            versions.into_iter().filter(|(_, version, _)| !used.contains(version))
        {
            let name =
                Secret::versioned_name(&SecretId { project: project.clone(), name }, version);
            if view.objects.get::<Secret>(&name).is_some_and(|secret| is_expired(secret.changed_at))
            {
                app.send(Command::delete::<Secret>(&name)).await?;
            }
        }
    }
    Ok(())
}
