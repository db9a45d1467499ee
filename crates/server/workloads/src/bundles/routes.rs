//! API routes to inspect, download, scale and unload bundles.

use std::sync::LazyLock;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use conduct_access::secrets::check_secrets_are_set;
use conduct_access::{claims, quotas};
use conduct_api::{Accepted, Bundle, Diagnosis, NodeDiagnosis, ScaleQuery, Variable, paths};
use conduct_base::app::{App, PerView, UNREADABLE, current_view, find_spec, host_of, schedule_of};
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::openapi::{List, SerializedList};
use conduct_base::previews::check_active;
use conduct_base::route::Route;
use conduct_bundle::archive::ArchiveName;
use conduct_bundle::conf::{Conf, ConfTexts};
use conduct_io::pool::{Pool, PoolLimits, Source};
use conduct_model::VolumeId;
use conduct_model::errors::with_causes;
use conduct_model::{Digest, NodeKey, ProjectName, ServiceSpec, SpecId};
use conduct_node::{Command, ProjectChange, QuotaRequest, View};
use conduct_runtime::BundleArchives;
use conduct_storage::snapshots::status::with_advice;
use conduct_storage::transfers::{OpenArchive, Transfers};
use conduct_storage::volumes::replicas::is_suspended;
use conduct_traffic::domains::routes::domain_problems;
use conduct_traffic::services::network_routes::describe_private_networks;
use conduct_traffic::services::proxies::{describe_conflicts, describe_ports_in_use};
use futures_util::future::OptionFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::io::AsyncReadExt as _;
use tokio_util::io::ReaderStream;

use crate::bundles::describe::describe_bundle;
use crate::instances::checks::add_checks;
use crate::previews::isolation;
use crate::projects::routes::change_project;

/// Chunk size for streaming an archive in a response.
const CHUNK_BYTES: usize = 128 * 1024;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::BUNDLES,
            list,
            "Lists all bundles with their desired and actual state.",
        ),
        Route::get(
            Role::Deploy,
            paths::BUNDLE,
            get,
            "Downloads a bundle. With `Accept: multipart/form-data`, the response contains the \
             bundle's archives. With `Accept: application/hocon`, it contains only `bundle.conf`, \
             merged with any overrides from the configuration archive.",
        )
        .text("application/hocon")
        .text("multipart/form-data")
        .error(406, "The client accepts neither media type"),
        Route::get(
            Role::Deploy,
            paths::SPEC,
            get,
            "Downloads a spec. With `Accept: application/hocon`, the response contains its \
             settings. With `Accept: multipart/form-data`, it contains its archives.",
        )
        .text("application/hocon")
        .text("multipart/form-data")
        .error(406, "The client accepts neither media type"),
        Route::get(Role::Deploy, paths::SPEC_ARCHIVE, get_archive, "Downloads a spec's archive.")
            .text("application/zip"),
        Route::get(
            Role::Deploy,
            paths::SPEC_CONFIGURATION,
            get_configuration,
            "Downloads a spec's configuration archive.",
        )
        .text("application/zip"),
        Route::put(
            Role::Deploy,
            paths::BUNDLE,
            scale,
            "Sets the desired number of instances. Specify either `scale` or `scaleOffset`. \
             Responds once a quorum of nodes has stored the request, without waiting for instances \
             to start or stop. To follow their progress, watch `/v2/bundles/events`.",
        )
        .error(
            400,
            "Both or neither of scale and scaleOffset were given, or the value is not a number",
        )
        .error(
            409,
            "A service name, path or port belongs to another system, or a quota would be exceeded",
        ),
        Route::delete(
            Role::Deploy,
            paths::BUNDLE,
            unload,
            "Removes a bundle and its archives from all nodes. Fails if the bundle still has \
             instances.",
        )
        .error(409, "The bundle still has instances"),
        Route::put(
            Role::Deploy,
            paths::SPEC,
            scale,
            "Sets the desired number of instances of a spec, such as a one-off job. Specify either \
             `scale` or `scaleOffset`. Responds without waiting for instances to start or stop.",
        )
        .error(
            400,
            "Both or neither of scale and scaleOffset were given, or the value is not a number",
        )
        .error(
            409,
            "A service name, path or port belongs to another project, or a quota would be exceeded",
        ),
        Route::delete(
            Role::Deploy,
            paths::SPEC,
            unload,
            "Removes a spec and its archives from all nodes. Fails if the spec still has instances.",
        )
        .error(409, "The spec still has instances"),
        Route::get(
            Role::View,
            paths::SPEC_WHY,
            why,
            "Explains why a spec has fewer instances than requested. For each node, the response \
             gives the first scheduling requirement that the node does not meet. It also lists \
             failing health checks, and any paths or ports that conflict with other services.",
        ),
        Route::get(
            Role::View,
            "/v2/specs/{spec}/environment",
            environment,
            "Lists the environment variables set by a spec. Values are \
             shown only to clients with at least the `deploy` role. Secret values, and values that \
             look like credentials, are never shown.",
        ),
    ]
}

/// Caches the serialized response to `GET /v2/bundles` until the cluster view changes.
#[derive(Default)]
pub(crate) struct BundleList(PerView<SerializedList<Bundle>>);

#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct ListQuery {
    /// Filter by bundle name or ID. The list is empty unless exactly one bundle matches.
    bundle: Option<String>,
    /// Fetch the latest state from a quorum before responding. Waits at most half a second.
    #[serde(default)]
    current: bool,
}

async fn list(
    app: App,
    client: Client,
    Query(query): Query<ListQuery>,
) -> Result<SerializedList<Bundle>, ApiError> {
    let render = |view: &View, ids: &mut dyn Iterator<Item = &SpecId>| {
        let dir = &app.settings.archive_dir();
        let spare = view.inactive_specs();
        let visible =
            ids.map(|id| (id, &view.specs[id])).filter(|(_, bundle)| client.can_see_spec(bundle));
        let bundles = visible.map(|(id, bundle)| Bundle {
            is_spare: spare.contains(id),
            ..describe_bundle(view, *id, bundle, dir)
        });
        SerializedList::new(&bundles.collect::<Vec<_>>())
    };
    let all = |view: &View| render(view, &mut view.specs.keys());

    if let Some(name) = query.bundle {
        let view = app.view_for(&client, &name).await?;
        return Ok(render(&view, &mut find_spec(&view, &client, &name).iter()));
    }

    let view = if query.current { app.caught_up_view().await? } else { app.view().await? };
    Ok(if client.is_unscoped() {
        (*app.extension::<BundleList>().0.get(&view, all)).clone()
    } else {
        all(&view)
    })
}

/// Looks up a bundle and records the download of `part` in the audit log, because bundle files can
/// contain credentials.
async fn audit_download(
    app: &App,
    client: Client,
    name: &str,
    part: &str,
) -> Result<(std::sync::Arc<View>, SpecId), ApiError> {
    let (view, id) = app.resolve_spec(&client, name).await?;
    let what = format!("download the {part} of {} {}", view.specs[&id].display_name(), id.short());
    app.audit().record_access(client.author, what).await;
    Ok((view, id))
}

async fn get(
    app: App,
    client: Client,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (view, bundle) = audit_download(&app, client, &name, "files").await?;
    let accepts = |kind: &str| {
        let accepted = headers.get_all(header::ACCEPT).iter();
        let mut accepted = accepted.filter_map(|value| value.to_str().ok());
        accepted.any(|value| value.contains(kind))
    };

    if accepts("application/hocon") {
        let texts = read_texts(&app, &view, bundle).await?;
        // The spec of a service is JSON, which is valid HOCON.
        let conf = match texts.spec {
            Some(spec) => spec,
            None => Conf::parse(&texts.bundle, texts.overlay.as_deref())
                .map_err(ApiError::internal)?
                .render(),
        };
        let hocon = [(header::CONTENT_TYPE, "application/hocon")];
        return Ok((hocon, conf).into_response());
    }
    if accepts("multipart/form-data") {
        return archives(&app, &view, bundle).await;
    }

    let text = "send Accept: application/hocon for the bundle.conf, or Accept: \
                multipart/form-data for the archives";
    Err(ApiError::new(StatusCode::NOT_ACCEPTABLE, "not-acceptable", text))
}

async fn get_archive(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    let (view, bundle) = audit_download(&app, client, &name, "archive").await?;
    Ok(zip(open_archive(&app, &view, bundle, bundle.archive).await?))
}

async fn get_configuration(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    let (view, bundle) = audit_download(&app, client, &name, "configuration").await?;
    let digest =
        bundle.configuration.ok_or_else(|| ApiError::not_found("the spec has no configuration"))?;
    Ok(zip(open_archive(&app, &view, bundle, digest).await?))
}

/// Returns a response that streams an archive.
pub fn zip(archive: OpenArchive) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/zip".to_owned()),
        (header::CONTENT_LENGTH, archive.bytes.to_string()),
    ];
    let file = tokio::fs::File::from_std(archive.file).take(archive.bytes);
    (headers, Body::from_stream(ReaderStream::with_capacity(file, CHUNK_BYTES))).into_response()
}

/// Translates a request to scale the bundle of a service into a change to its project.
fn service_change(
    view: &View,
    project: &ProjectName,
    bundle: SpecId,
    query: &ScaleQuery,
) -> Result<ProjectChange, ApiError> {
    if query.affinity.is_some() || query.take_over {
        return Err(ApiError::malformed(
            "affinity and takeOver do not apply to Compose services\nset placement and routes in the Compose file",
        ));
    }
    let Some((service, _)) = view.services(project).into_iter().find(|(_, id)| *id == bundle)
    else {
        return Err(ApiError::conflict(format_args!(
            "{} is not in the current release of {project}\nuse conduct up or conduct rollback",
            bundle.short()
        )));
    };

    if query.scale.is_some() == query.scale_offset.is_some() {
        return Err(ApiError::malformed("specify either scale or scaleOffset"));
    }
    Ok(ProjectChange::Run { service, scale: query.scale, offset: query.scale_offset.unwrap_or(0) })
}

async fn scale(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(query): Query<ScaleQuery>,
) -> Result<Json<Accepted>, ApiError> {
    let (view, bundle) = app.resolve_spec(&client, &name).await?;
    let affinity = match &query.affinity {
        Some(other) => Some(app.resolve_spec(&client, other).await?.1),
        None => None,
    };

    if let Some((project, _)) = view.project_service(bundle) {
        let request_id = client.request.to_string();
        let change = service_change(&*current_view(&app).await?, project, bundle, &query)?;
        if let Err(error) = change_project(&app, client, project.as_str(), change, None).await
            && error.code != "unchanged"
        {
            return Err(error);
        }
        // At least a quorum has stored an accepted release.
        let voters = view.voters.len() as u32;
        return Ok(Json(Accepted {
            request_id,
            bundle_id: bundle.to_string(),
            durability: voters.div_ceil(2),
        }));
    }

    let command = match (query.scale, query.scale_offset) {
        (Some(scale), None) => Command::Scale { spec: bundle, scale, affinity },
        (None, Some(by)) => Command::Offset { spec: bundle, by, affinity },
        _ => return Err(ApiError::malformed("specify either scale or scaleOffset")),
    };

    let loaded = view.specs.get(&bundle);
    let descriptor = loaded.and_then(|loaded| loaded.descriptor.as_deref());
    let may_grow =
        matches!(command, Command::Scale { scale: 1.., .. } | Command::Offset { by: 1.., .. });
    if may_grow
        && let Some(job) = descriptor
        && job.lifecycle.is_one_off
        && check_active(&view, job.project.name.as_str())?.is_some()
        && query.scale != Some(1)
    {
        return Err(isolation::violation(&job.name, "more than one replica"));
    }

    // Even a lower scale makes completed instances run again. A known request ID is no proof of an
    // earlier admission, so retries are checked too.
    let has_completed = loaded.is_some_and(|loaded| loaded.completed > 0);
    let admission = match descriptor {
        Some(descriptor) if may_grow || has_completed => {
            let offset = QuotaRequest::Offset(bundle, query.scale_offset.unwrap_or(0));
            let request = query.scale.map_or(offset, |scale| QuotaRequest::Scale(bundle, scale));
            quotas::admit(&app, &descriptor.project.name, request).await?
        }
        _ => None,
    };

    if may_grow {
        check_secrets_are_set(&app, bundle).await?;
        claims::acquire(&app, &view, &client, bundle, query.take_over).await?;
    }

    let accepted = change_bundle(&app, client, "scale", bundle, command).await;
    drop(admission);
    accepted
}

async fn unload(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Accepted>, ApiError> {
    let (view, bundle) = app.resolve_spec(&client, &name).await?;
    if let Some(name) = schedule_of(&view, bundle) {
        return Err(ApiError::conflict(format_args!(
            "a schedule runs this job\n\
             remove {name} from its Compose file, and run: conduct up --remove-orphans"
        )));
    }
    change_bundle(&app, client, "unload", bundle, Command::Unload { spec: bundle }).await
}

pub async fn change_bundle(
    app: &App,
    client: Client,
    action: &'static str,
    bundle: SpecId,
    command: Command,
) -> Result<Json<Accepted>, ApiError> {
    let bundle_id = bundle.to_string();
    let request_id = client.request.to_string();
    let subject = describe(&*app.view().await?, bundle, &command);
    let durability = app.change(client, action, &subject, command).await?;
    Ok(Json(Accepted { request_id, bundle_id, durability }))
}

/// Describes a command and the bundle that it changes, for the audit log.
fn describe(view: &View, id: SpecId, command: &Command) -> String {
    let bundle = view.specs.get(&id);
    let named =
        format!("{} {}", view.display_name_of(id).as_deref().unwrap_or(UNREADABLE), id.short());
    let before = bundle.and_then(|loaded| loaded.desired).map_or(0, |desired| desired.scale);
    match command {
        Command::Load(load) => format!("{} {}", load.descriptor.display_name(), id.short()),
        Command::Scale { scale, affinity, .. } => {
            let beside = affinity.map(|other| format!(" beside {}", other.short()));
            format!("{named} from {before} to {scale}{}", beside.unwrap_or_default())
        }
        Command::Offset { by, .. } => format!("{named} from {before} by {by:+}"),
        _ => named,
    }
}

async fn why(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Diagnosis>, ApiError> {
    let (view, bundle) = app.resolve_spec(&client, &name).await?;
    let descriptor = view.specs.get(&bundle).and_then(|loaded| loaded.descriptor.as_deref());
    let conflicts =
        descriptor.map(|descriptor| describe_conflicts(&view, descriptor, &app.settings));
    let mut response = Diagnosis {
        spec_id: bundle.to_string(),
        conflicts: conflicts.unwrap_or_default(),
        networks: descriptor
            .map_or_default(|descriptor| describe_private_networks(&view, descriptor)),
        domains: descriptor.map_or_default(|descriptor| domain_problems(&app, &view, descriptor)),
        ..Diagnosis::default()
    };

    // Run both concurrently: each can wait for an unresponsive node for almost the client's whole
    // timeout.
    let held = OptionFuture::from(
        descriptor.map(|descriptor| describe_ports_in_use(&app, &view, descriptor)),
    );
    let (held, ()) = tokio::join!(held, add_checks(&app, &client, &view, bundle, &mut response));
    let held = held.unwrap_or_default();
    // On the host network, the process that holds the port can be the service itself.
    response.has_closed_port =
        !held.is_empty() && descriptor.is_some_and(|descriptor| descriptor.has_own_network);
    response.conflicts.extend(held);

    if let Some(reason) = app.node.why(bundle).await? {
        let on_node = |(node, reason): (NodeKey, String)| NodeDiagnosis {
            node: node.to_string(),
            host: host_of(&view, node),
            reason,
        };
        response.nodes = reason.nodes.into_iter().map(on_node).collect();
        response.stays = reason.blocked_drains.into_iter().map(on_node).collect();
        response.missing = reason.missing;
        response.overall = reason.overall;
        let advised = |wait| match view.specs.get(&bundle) {
            Some(bundle) => with_advice(&view, bundle, wait),
            None => wait,
        };
        response.waits = reason.waits.into_iter().map(advised).collect();
        response.unplaceable = reason.unplaceable;
        response.archive = reason.archive;
    }

    // A frozen instance remains ready.
    let volumes = descriptor.iter().flat_map(|descriptor| {
        let id = |name| VolumeId { project: descriptor.project.name.clone(), name };
        descriptor.volumes.local.iter().map(move |used| id(used.name.clone()))
    });
    for id in volumes {
        if view.volumes.get(&id).is_some_and(|volume| is_suspended(&view, volume)) {
            response.waits.push(format!(
                "its instances are frozen: the volume {id} needs its replica or a quorum to accept writes"
            ));
        }
    }

    Ok(Json(response))
}

async fn environment(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<List<Variable>, ApiError> {
    let (view, bundle) = app.resolve_spec(&client, &name).await?;
    let descriptor = read_spec(&app, &view, bundle).await?;

    let mut variables = Vec::new();
    for (component, spec) in &descriptor.components {
        variables.extend(spec.environment.iter().map(|(name, value)| {
            Variable {
                name: name.clone(),
                component: Some(component.to_string()),
                value: (client.principal.role >= Role::Deploy
                    && !looks_like_credential(name, value))
                .then(|| value.clone()),
                secret: None,
            }
        }));
    }

    variables.extend(descriptor.secrets.iter().filter_map(|reference| {
        let name = reference.env.as_ref()?.to_string();
        let secret = Some(reference.id.to_string());
        Some(Variable { name, component: None, value: None, secret })
    }));
    Ok(List(variables))
}

/// Guesses whether an environment variable holds a credential. Users often put passwords in plain
/// variables, and these should not appear on screen.
fn looks_like_credential(name: &str, value: &str) -> bool {
    const WORDS: [&str; 10] =
        ["auth", "credential", "dsn", "key", "pass", "private", "pw", "salt", "secret", "token"];
    let name = name.to_lowercase();
    let value = value.to_lowercase();
    let has_userinfo = value.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
    let has_parameter = value
        .rsplit_once('=')
        .is_some_and(|(keys, _)| WORDS.iter().any(|word| keys.contains(word)));
    has_userinfo || has_parameter || WORDS.iter().any(|word| name.contains(word))
}

/// Limits the number of concurrent helper processes started by read-only requests.
static CONF_READERS: LazyLock<Pool> =
    LazyLock::new(|| Pool::new(PoolLimits { slots: 5, share: 2, reserve: 1 }));

pub(crate) async fn read_spec(
    app: &App,
    view: &View,
    bundle: SpecId,
) -> Result<ServiceSpec, ApiError> {
    let spec = read_texts(app, view, bundle).await?.read().descriptor;
    spec.ok_or_else(|| ApiError::internal("could not read the settings"))
}

async fn read_texts(app: &App, view: &View, bundle: SpecId) -> Result<ConfTexts, ApiError> {
    // The archives were validated on upload, so a failure here is an internal error.
    fn unreadable(error: &dyn std::error::Error) -> ApiError {
        ApiError::internal(format!("could not read the settings: {}", with_causes(error)))
    }

    let archives = BundleArchives {
        bundle: archive_path(app, view, bundle, bundle.archive).await?,
        configuration: match bundle.configuration {
            Some(digest) => Some(archive_path(app, view, bundle, digest).await?),
            None => None,
        },
    };

    let unpacker = app.runtime.unpacker();
    let descriptor = view.specs.get(&bundle).and_then(|loaded| loaded.descriptor.as_deref());
    let project = descriptor.map_or("", |descriptor| descriptor.project.name.as_str());
    let permit = CONF_READERS.acquire(&Source::project(project)).await;
    let read = move || {
        let _permit = permit;
        Ok(unpacker.read_bundle(archives).map_err(|error| unreadable(&error))?.texts())
    };
    conduct_io::tasks::spawn_blocking(read).await.map_err(|error| unreadable(&error))?
}

/// Fetches one of the archives of a bundle if this node lacks it, and returns its path.
pub(crate) async fn archive_path(
    app: &App,
    view: &View,
    bundle: SpecId,
    digest: Digest,
) -> Result<std::path::PathBuf, ApiError> {
    open_archive(app, view, bundle, digest).await?;
    let found = app.extension::<Transfers>().archives().find(digest).map(|(path, _)| path);
    found.ok_or_else(|| ApiError::not_found(format!("archive {} was removed", digest.short())))
}

/// Opens one of a bundle's archives, fetching it from another node if necessary.
pub(crate) async fn open_archive(
    app: &App,
    view: &View,
    bundle: SpecId,
    digest: Digest,
) -> Result<OpenArchive, ApiError> {
    let replicas = view.specs.get(&bundle).map(|loaded| loaded.installations.clone());
    let opened = app.extension::<Transfers>().open(digest, replicas.unwrap_or_default()).await;
    opened.map_err(|error| ApiError::unreadable(format!("archive {}", digest.short()), &error))
}

/// Builds a multipart response that streams a bundle's archives.
async fn archives(app: &App, view: &View, bundle: SpecId) -> Result<Response, ApiError> {
    let descriptor = view.specs.get(&bundle).and_then(|loaded| loaded.descriptor.as_ref());
    let label = descriptor.map_or("bundle", |descriptor| &descriptor.name);
    let boundary = random_id().to_string();
    let mut length = 0;
    let mut pieces: Vec<BoxStream<'static, std::io::Result<Bytes>>> = Vec::new();
    let digests = [("bundle", Some(bundle.archive)), ("configuration", bundle.configuration)];

    for (name, digest) in digests {
        let Some(digest) = digest else { continue };
        let file_name = ArchiveName::new(label, digest).to_string();
        let archive = open_archive(app, view, bundle, digest).await?;
        let line_end = if pieces.is_empty() { "" } else { "\r\n" };
        let head = format!(
            "{line_end}--{boundary}\r\n\
             Content-Disposition: form-data; name=\"{name}\"; filename=\"{}\"\r\n\
             Content-Type: application/octet-stream\r\n\r\n",
            file_name.replace(['"', '\\', '\r', '\n'], "_")
        );
        length += head.len() as u64 + archive.bytes;
        let file = tokio::fs::File::from_std(archive.file).take(archive.bytes);
        pieces.push(stream::iter([Ok(Bytes::from(head))]).boxed());
        pieces.push(ReaderStream::with_capacity(file, CHUNK_BYTES).boxed());
    }

    let end = format!("\r\n--{boundary}--\r\n");
    length += end.len() as u64;
    pieces.push(stream::iter([Ok(Bytes::from(end))]).boxed());

    let content_type = format!("multipart/form-data; boundary={boundary}");
    let headers =
        [(header::CONTENT_TYPE, content_type), (header::CONTENT_LENGTH, length.to_string())];
    let body = Body::from_stream(stream::iter(pieces).flatten());
    Ok((headers, body).into_response())
}
