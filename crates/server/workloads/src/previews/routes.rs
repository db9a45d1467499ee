//! API routes for previews.

use axum::Json;
use axum::extract::Path;
use conduct_access::secrets;
use conduct_api as api;
use conduct_api::{Done, PreviewRequest, PreviewSource, SourceVolume, Timestamp, paths, quoted};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::audit::changes::change;
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::previews::{
    DATA_SCOPE, Preview, PreviewRemoval, SECRETS_SCOPE, check_active, check_source, describe,
    is_removing, removing_error,
};
use conduct_base::route::Route;
use conduct_compose::is_project_name;
use conduct_io::tasks::spawn_once;
use conduct_model::{ProjectName, SecretId, TimeSpan, WallTime, previews};
use conduct_node::{Command, Secret, View};
use conduct_storage::snapshots::status::{is_reachable, newest};
use conduct_traffic::domains::routes::{domain_url, plain_domain_url};

use crate::previews::isolation::choose_domain;
use crate::previews::removal::test_projects;

const TTL_DEFAULT: TimeSpan = TimeSpan::secs(7 * 24 * 3_600);
const TTL_MIN: TimeSpan = TimeSpan::secs(60);
const TTL_MAX: TimeSpan = TimeSpan::secs(30 * 24 * 3_600);
const PREVIEWS_PER_PROJECT_MAX: usize = 50;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::PREVIEWS, list, "Lists the previews of all projects."),
        Route::put(
            Role::Deploy,
            paths::PREVIEW,
            put,
            "Creates or renews the preview `PARENT~NAME`, which can then be deployed as a project.",
        )
        .error(
            409,
            "The project has too many previews, or this one is being removed (`preview-removing`)",
        ),
        Route::delete(
            Role::Deploy,
            paths::PREVIEW,
            remove,
            "Starts removing a preview, or the project of a cluster test, with all its data. Repeat \
             the request until it returns 404.",
        )
        .error(404, "The preview does not exist"),
        Route::post(
            Role::Deploy,
            paths::PREVIEW_SOURCES,
            find_sources,
            "Looks up the snapshots of another project's volumes, to clone them into a preview.",
        ),
        Route::post(
            Role::Deploy,
            paths::PREVIEW_SECRETS,
            copy_secrets,
            "Copies secrets that a preview lacks from another project, and returns their names.",
        ),
    ]
}

async fn list(app: App, client: Client) -> Result<List<api::Preview>, ApiError> {
    let view = app.view().await?;
    let visible = view.objects.iter::<Preview>().filter(|(id, _)| client.check_project(id).is_ok());
    let described: Vec<_> = visible.filter_map(|(id, _)| describe(&view, id)).collect();
    Ok(List(described))
}

/// Checks that the client may manage a preview, and returns its parent and its name.
fn authorize<'p>(client: &Client, project: &'p str) -> Result<(&'p str, &'p str), ApiError> {
    let parts = previews::split(project).filter(|(parent, _)| is_project_name(parent));
    let parts = parts.ok_or_else(|| {
        ApiError::malformed(format!("{} is not a preview name such as shop~pr-42", quoted(project)))
    })?;
    client.check_project(project)?;
    Ok(parts)
}

async fn put(
    app: App,
    client: Client,
    Path(project): Path<String>,
    Json(request): Json<PreviewRequest>,
) -> Result<Json<api::Preview>, ApiError> {
    // In a separate task, so that a client cannot skip the final checks by disconnecting.
    let stored = spawn_once("preview", create_or_renew(app, client, project, request));
    stored.await.map_err(ApiError::internal)?.map(Json)
}

async fn create_or_renew(
    app: App,
    client: Client,
    project: String,
    request: PreviewRequest,
) -> Result<api::Preview, ApiError> {
    let (parent, name) = authorize(&client, &project)?;
    let view = current_view(&app).await?;
    let existing = view.objects.get::<Preview>(&project);
    let has_expired = || existing.as_ref().is_some_and(|preview| preview.expires_at <= wall());
    if has_expired() || is_removing(&view, &project) {
        return Err(removing_error(&project));
    }

    let previous_ttl = existing.as_ref().map_or(TTL_DEFAULT, |preview| preview.ttl);
    let ttl = request.ttl_ms.map_or(previous_ttl, TimeSpan::millis);
    if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
        return Err(ApiError::malformed("a preview's TTL must be between 1 minute and 30 days"));
    }
    let expires_at = WallTime::from_millis(wall().as_millis() + ttl.as_millis());
    let url_of = if request.is_plain_http { plain_domain_url } else { domain_url };
    let (action, preview) = if let Some(preview) = existing.clone() {
        let url = url_of(&app, &preview.domain);
        ("renew preview", Preview { expires_at, ttl, url, ..preview })
    } else {
        check_creation(&view, parent, &project)?;
        let domain = choose_domain(&view, &client, parent, name, request.parent_domain.as_deref());
        let domain = domain.ok_or_else(|| {
            ApiError::conflict(format!("the domain of {project} is taken\nchoose another name"))
        })?;
        let domain = domain.to_string();
        let url = url_of(&app, &domain);
        ("create preview", Preview { created_at: wall(), expires_at, ttl, domain, url })
    };
    app.change(client, action, &project, Command::set(&project, &preview)).await?;

    // A renewal counts only if a quorum has it before the expiry; see `removal.rs`. Of two
    // concurrent creations, at least one now sees the other.
    let is_late = has_expired();
    let view = current_view(&app).await?;
    let verdict = match existing {
        Some(_) if is_late => Err(removing_error(&project)),
        Some(_) => Ok(()),
        None => check_creation(&view, parent, &project),
    };
    if verdict.is_err() {
        app.send(Command::set(&project, &PreviewRemoval { created_at: preview.created_at }))
            .await?;
    }
    verdict?;
    let active = describe(&view, &project).filter(|preview| !preview.is_removing);
    active.ok_or_else(|| removing_error(&project))
}

fn check_creation(view: &View, parent: &str, project: &str) -> Result<(), ApiError> {
    let others = view.objects.iter::<Preview>().filter(|(id, _)| {
        *id != project && previews::split(id).is_some_and(|(other, _)| other == parent)
    });
    if others.count() >= PREVIEWS_PER_PROJECT_MAX {
        return Err(ApiError::conflict(format!(
            "a project can have at most {PREVIEWS_PER_PROJECT_MAX} previews\n\
             remove one: conduct down --preview NAME"
        )));
    }
    Ok(())
}

async fn remove(
    app: App,
    client: Client,
    Path(project): Path<String>,
) -> Result<Json<Done>, ApiError> {
    if previews::is_test_project(&project) {
        client.check_project(&project)?;
    } else {
        authorize(&client, &project)?;
    }
    let view = current_view(&app).await?;
    if is_removing(&view, &project) {
        return Ok(Json(Done { request_id: client.request.to_string() }));
    }
    let created_at = match view.objects.get::<Preview>(&project) {
        Some(preview) => preview.created_at,
        None if test_projects(&view).contains(&project) => WallTime::default(),
        None => return Err(ApiError::not_found(format!("there is no preview {project}"))),
    };
    let command = Command::set(&project, &PreviewRemoval { created_at });
    change(&app, client, "remove preview", &project, command).await
}

/// Checks that the client may copy from `source` into the preview `project`.
fn authorize_copy(
    view: &View,
    client: &Client,
    project: &str,
    scope: &str,
    source: &str,
) -> Result<ProjectName, ApiError> {
    authorize(client, project)?;
    check_active(view, project)?;
    let source: ProjectName = source.parse().map_err(ApiError::malformed)?;
    check_source(client, scope, source.as_str())?;

    let exists = view.objects.projects().contains(&source)
        || view.objects.of_project::<Secret>(&source).next().is_some()
        || view.volumes.keys().any(|id| id.project == source);
    if !exists {
        return Err(ApiError::not_found(format!("there is no project {source}")));
    }
    Ok(source)
}

async fn find_sources(
    app: App,
    client: Client,
    Path(project): Path<String>,
    Json(request): Json<PreviewSource>,
) -> Result<List<SourceVolume>, ApiError> {
    let view = current_view(&app).await?;
    let source = authorize_copy(&view, &client, &project, DATA_SCOPE, &request.project)?;
    let mut found = Vec::new();
    for (id, volume) in view.volumes.iter().filter(|(id, _)| id.project == source) {
        let name = id.name.to_string();
        if !request.names.contains(&name) {
            continue;
        }
        let Some(copy) = volume.current() else { continue };
        let snapshot = newest(&view, id);
        found.push(SourceVolume {
            name,
            host: is_reachable(&view, &copy.node).then(|| host_of(&view, copy.node)),
            size_bytes: volume.decided.as_ref().and_then(|record| record.size_bytes),
            snapshot_at: snapshot.as_ref().map(|snapshot| Timestamp(snapshot.taken_at)),
            snapshot: snapshot.map(|snapshot| snapshot.id),
        });
    }
    Ok(List(found))
}

async fn copy_secrets(
    app: App,
    client: Client,
    Path(project): Path<String>,
    Json(request): Json<PreviewSource>,
) -> Result<Json<PreviewSource>, ApiError> {
    let view = current_view(&app).await?;
    let source = authorize_copy(&view, &client, &project, SECRETS_SCOPE, &request.project)?;
    let mut names = Vec::new();
    for name in request.names {
        let id =
            SecretId { project: source.clone(), name: name.parse().map_err(ApiError::malformed)? };
        if secrets::copy_to_preview(&app, &client, &id, &project).await? {
            names.push(name);
        }
    }
    Ok(Json(PreviewSource { project: request.project, names }))
}
