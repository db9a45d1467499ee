//! The routes of projects. An apply is one record, which the owner of the project carries out without
//! its client: `conduct-scheduler`, `controllers/projects.rs`.

use std::sync::{Arc, PoisonError, Weak};

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_access::claims;
use conduct_access::secrets::{self, Version};
use conduct_api as api;
use conduct_api::{ProjectApply, ProjectRelease, ProjectRollback, ServiceApply, paths, quoted};
use conduct_base::app::{App, current_view, loaded_at};
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::route::{Route, read_json};
use conduct_compose::is_project_name;
use conduct_model::{
    BundleId, RequestId, RolloutPlan, SECRET_BYTES_MAX, SecretId, SecretName, SortedMap, SortedSet,
    Span, SystemName, Wall,
};
use conduct_node::{
    Apply, ApplyAsk, ApplyKind, Command, ProjectService, Secret, ServiceChange, View, rollout_name,
};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::projects::describe::{describe, describe_release, is_visible, visible};
use crate::rollouts::not_admitted;

/// The new values of secrets are in the request.
const BODY_BYTES_MAX: usize = 4 << 20;

/// Texts for people are cut, so that a project fits into one record.
const TEXT_CHARS_MAX: usize = 200;
const CHANGES_MAX: usize = 800;
const CHANGES_PER_SERVICE_MAX: usize = 20;

/// What a client has sent for an apply that never came is removed after this time.
const UNUSED_SPAN_MAX: Span = Span::secs(3_600);

/// For the deadline of a service, and for each time that it is watched.
const WAIT_MAX: Span = Span::secs(24 * 3_600);

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::PROJECTS, list, "Lists the projects, with their services and releases."),
        Route::get(Role::View, paths::PROJECT, get, "Describes a project.").error(404, "There is no such project"),
        Route::put(
            Role::Deploy,
            paths::PROJECT,
            apply,
            "Makes a new release of a project, which takes over from one that has not ended. The cluster \
             carries it out without the client, and goes back if a service fails.",
        )
        .upload()
        .raw_body::<ProjectApply>("application/json")
        .error(409, "A rollout runs, a name or port is taken, a secret is missing, or a quota has no room"),
        Route::delete(
            Role::Deploy,
            paths::PROJECT,
            down,
            "Stops all services, and then removes the project with its history. Volumes and secrets stay.",
        )
        .error(404, "There is no such project"),
        Route::post(
            Role::Deploy,
            paths::PROJECT_ROLLBACK,
            roll_back,
            "Makes a new release that goes back to an earlier one, for the project or for one service.",
        )
        .error(404, "There is no such project")
        .error(409, "There is no earlier release"),
    ]
}

/// The requests for one project take turns on a node, so that each release gets its own number.
#[derive(Default)]
pub(crate) struct Turns(std::sync::Mutex<SortedMap<String, Weak<Mutex<()>>>>);

async fn take_turn(app: &App, project: &str) -> OwnedMutexGuard<()> {
    let turn = {
        let mut all = app.part::<Turns>().0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, it| it.strong_count() > 0);
        let turn = all.get(project).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(project.to_owned(), Arc::downgrade(&turn));
        turn
    };
    turn.lock_owned().await
}

async fn list(app: App, caller: Caller) -> Result<List<api::Project>, ApiError> {
    Ok(List(visible(&*app.view().await?, &caller)))
}

pub(crate) fn find(view: &View, caller: &Caller, name: &str) -> Result<SystemName, ApiError> {
    let project = name.parse().ok().filter(|it| is_visible(&view.objects.applies(it), it, caller));
    project.ok_or_else(|| {
        let text = format!("there is no project {}", quoted(name));
        ApiError::new(StatusCode::NOT_FOUND, "unknown-project", text)
    })
}

async fn get(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<api::Project>, ApiError> {
    let view = app.view().await?;
    Ok(Json(describe(&view, &find(&view, &caller, &name)?)))
}

async fn apply(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<ProjectRelease>, ApiError> {
    let asked: ProjectApply = read_json(body, BODY_BYTES_MAX).await?;
    let project: SystemName =
        name.parse().ok().filter(|_| is_project_name(&name)).ok_or_else(|| {
            ApiError::malformed(format!("{} cannot be the name of a project", quoted(&name)))
        })?;
    caller.check_system(project.as_str())?;
    if asked.services.is_empty() || asked.deadline_ms == Some(0) {
        return Err(ApiError::malformed("an apply needs a service, and a deadline above 0"));
    }
    let waits = asked.services.values().flat_map(|it| [Some(it.min_ready_ms), it.monitor_ms]);
    if waits.chain([asked.deadline_ms]).flatten().any(|it| it > WAIT_MAX.as_millis()) {
        return Err(ApiError::malformed("an apply waits for a service at most 24 hours"));
    }
    let _turn = take_turn(&app, &name).await;
    let view = current_view(&app).await?;
    let deadline = asked.deadline_ms.map_or(Apply::DEADLINE, Span::millis);
    let changes_max = (CHANGES_MAX / asked.services.len()).min(CHANGES_PER_SERVICE_MAX);
    let mut services = SortedMap::new();
    for (name, it) in &asked.services {
        let (_, release) = app.bundle(&caller, &it.bundle).await?;
        let service = service(it, release, deadline, changes_max)?;
        services.insert(name.clone(), (service, it.monitor_ms.is_some()));
    }
    let mut values = SortedMap::new();
    for (name, value) in &asked.secrets {
        let malformed =
            |why: &str| ApiError::malformed(format!("the secret {} {why}", quoted(name)));
        let value = value.as_ref().map(|it| BASE64_STANDARD.decode(it)).transpose();
        let value = value.map_err(|_| malformed("is not in Base64"))?;
        if value.as_ref().is_some_and(|it| !(1..=SECRET_BYTES_MAX).contains(&it.len())) {
            return Err(malformed("is empty, or larger than 64 KiB"));
        }
        values.insert(name.parse().map_err(|_| malformed("has no valid name"))?, value);
    }
    let ask = ApplyAsk {
        kind: ApplyKind::Files,
        services,
        keeps: asked.keep.map(SortedSet::from_iter),
        secrets: SortedMap::new(),
        rolls_back: !asked.no_rollback,
        deadline,
        by: caller.person.name.clone(),
        at: wall(),
        commit: asked.commit.as_deref().map(cut),
    };
    submit(&app, caller, (&view, &project), ask, values).await
}

fn cut(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_CHARS_MAX)].to_owned()
}

fn service(
    asked: &ServiceApply,
    release: BundleId,
    deadline: Span,
    changes_max: usize,
) -> Result<ProjectService, ApiError> {
    let (usual, min_ready) = (RolloutPlan::default(), Span::millis(asked.min_ready_ms));
    let batch = Some(asked.parallelism.unwrap_or(1)).filter(|it| *it > 0);
    let batch = batch.ok_or_else(|| ApiError::malformed("parallelism is at least 1"))?;
    let (max_surge, max_unavailable) = if asked.stops_first { (0, batch) } else { (batch, 0) };
    let monitor = asked.monitor_ms.map_or(usual.monitor, Span::millis);
    let deadline = Span::millis(deadline.as_millis().saturating_add(asked.min_ready_ms));
    Ok(ProjectService {
        release,
        replicas: asked.replicas,
        is_job: asked.is_job,
        is_kept: false,
        plan: RolloutPlan { max_surge, max_unavailable, min_ready, monitor, deadline, ..usual },
        image: asked.image.as_deref().map(cut),
        change: ServiceChange::default(),
        changes: asked.changes.iter().take(changes_max).map(|it| cut(it)).collect(),
    })
}

async fn roll_back(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(ProjectRollback { service, to }): Json<ProjectRollback>,
) -> Result<Json<ProjectRelease>, ApiError> {
    let _turn = take_turn(&app, &name).await;
    let view = current_view(&app).await?;
    let (project, author) = (find(&view, &caller, &name)?, (caller.person.name.clone(), wall()));
    let ask =
        view.rollback_ask(&project, (service.as_deref(), to), author).map_err(not_admitted)?;
    let mut values = SortedMap::new();
    for (name, version) in &ask.secrets {
        let id = SecretId { system: project.clone(), name: name.clone() };
        values.insert(name.clone(), Some(secrets::kept_value(&app, &view, &id, *version)?));
    }
    submit(&app, caller, (&view, &project), ask, values).await
}

async fn down(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<ProjectRelease>, ApiError> {
    let _turn = take_turn(&app, &name).await;
    let view = current_view(&app).await?;
    let project = find(&view, &caller, &name)?;
    let ask = ApplyAsk {
        kind: ApplyKind::Down,
        services: SortedMap::new(),
        keeps: Some(SortedSet::new()),
        secrets: SortedMap::new(),
        rolls_back: false,
        deadline: Apply::DEADLINE,
        by: caller.person.name.clone(),
        at: wall(),
        commit: None,
    };
    submit(&app, caller, (&view, &project), ask, SortedMap::new()).await
}

/// Nothing that runs changes before the last write here, which is the apply itself. A secret without a
/// value keeps the one that it has.
async fn submit(
    app: &App,
    caller: Caller,
    (view, project): (&View, &SystemName),
    mut ask: ApplyAsk,
    values: SortedMap<SecretName, Option<Vec<u8>>>,
) -> Result<Json<ProjectRelease>, ApiError> {
    let (id, name) = (caller.request, rollout_name(project, caller.request));
    if let Some(repeated) = view.objects.get::<Apply>(&name) {
        return Ok(Json(describe_release(view, project, id, &repeated)));
    }
    if let Err(error) = remove_unused_values(app, view).await {
        tracing::warn!("could not remove unused values of secrets: {}", error.text);
    }
    let versions = secrets::plan_versions(app, view, &caller, project, values)?;
    ask.secrets = versions.iter().map(|it| (it.id.name.clone(), it.version)).collect();
    let apply = view.admit_apply(project, ask).map_err(not_admitted)?;
    for service in apply.services.keys().chain(&apply.removed) {
        caller.check_bundle(&format!("{project}-{service}"))?;
    }
    let started = apply.services.values().filter(|it| !it.is_kept && it.replicas > 0);
    for release in started.clone().map(|it| it.release) {
        secrets::check_secrets_will_be_set(view, release, &apply.secrets)?;
    }
    for release in started.map(|it| it.release) {
        claims::acquire(app, view, &caller, release, false).await?;
    }
    for Version { id, writes, .. } in versions {
        for write in writes {
            app.change(another(&caller), "keep a value of the secret", &id.to_string(), write)
                .await?;
        }
    }
    let action = match apply.kind {
        ApplyKind::Files => "apply",
        ApplyKind::Rollback(_) => "roll back",
        ApplyKind::Down => "remove",
    };
    let changed =
        apply.changed_secrets.iter().map(|it| format!(", with a new value of the secret {it}"));
    let subject =
        format!("project {project} as release {}{}", apply.number, changed.collect::<String>());
    app.change(caller.clone(), action, &subject, Command::set(&name, &apply)).await?;
    if let Err(error) = remove_unused_releases(app, &caller, project).await {
        tracing::warn!(%project, "could not remove unused releases: {}", error.text);
    }
    Ok(Json(describe_release(view, project, id, &apply)))
}

/// The id of the caller's request is for the apply.
fn another(caller: &Caller) -> Caller {
    let mut caller = caller.clone();
    caller.author.request_id = random_id();
    caller
}

fn is_old(at: Wall) -> bool {
    wall().as_millis().saturating_sub(at.as_millis()) > UNUSED_SPAN_MAX.as_millis()
}

/// Removes the releases that were sent for an apply that was refused, or whose client died.
async fn remove_unused_releases(
    app: &App,
    caller: &Caller,
    project: &SystemName,
) -> Result<(), ApiError> {
    let view = app.view().await?;
    let (spare, used) = (view.spare_releases(), view.objects.releases_in_histories());
    for release in view.releases_by_service(project).into_values().flatten() {
        let bundle = &view.bundles[&release];
        if spare.contains(&release)
            && !used.contains(&release)
            && bundle.instances.is_empty()
            && loaded_at(bundle).is_some_and(is_old)
        {
            let unload = Command::Unload { bundle: release };
            app.change(another(caller), "unload the unused release", &release.short(), unload)
                .await?;
        }
    }
    Ok(())
}

/// Removes the values of secrets that were sent for such an apply, of any project: there may be no other
/// apply of the same.
async fn remove_unused_values(app: &App, view: &View) -> Result<(), ApiError> {
    let projects: SortedSet<SystemName> = secrets::kept(view).map(|(id, _)| id.system).collect();
    for project in projects {
        let (applies, versions) =
            (view.objects.applies(&project), view.objects.secret_versions(&project));
        let present = versions.iter().filter(|(.., is_kept)| !is_kept).map(|(_, it, _)| *it);
        let applied = applies.0.values().flat_map(|it| it.secrets.values().copied());
        let before =
            view.projects.get(&project).into_iter().flat_map(|it| it.secrets_before.values());
        let used: SortedSet<RequestId> =
            present.chain(applied).chain(before.flatten().copied()).collect();
        for (name, version, _) in versions.into_iter().filter(|(_, it, _)| !used.contains(it)) {
            let name = Secret::kept_name(&SecretId { system: project.clone(), name }, version);
            if view.objects.get::<Secret>(&name).is_some_and(|it| is_old(it.changed_at)) {
                app.send(Command::delete::<Secret>(&name)).await?;
            }
        }
    }
    Ok(())
}
