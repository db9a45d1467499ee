//! Bundles: their desired and actual state, their files, and commands to change them.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use conduct_access::secrets::check_secrets_are_set;
use conduct_access::{claims, quotas};
use conduct_api::{Accepted, Bundle, ScaleQuery, Variable, Why, WhyNode, paths};
use conduct_base::app::{
    App, PerView, UNREADABLE, current_view, find_bundle, host_of, name_of, schedule_of,
};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::{ApiError, with_causes};
use conduct_base::node::random_id;
use conduct_base::openapi::{List, Rendered};
use conduct_base::route::Route;
use conduct_bundle::archive::ArchiveName;
use conduct_bundle::conf::Conf;
use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, Digest, NodeKey};
use conduct_node::{Amounts, Command, View};
use conduct_runtime::BundleArchives;
use conduct_storage::snapshots::status::with_advice;
use conduct_storage::transfers::{OpenArchive, Transfers};
use conduct_traffic::domains::routes::problems_of;
use conduct_traffic::services::proxies::{clashes_of, held_ports_of};
use futures_util::future::OptionFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::io::AsyncReadExt as _;
use tokio::sync::Semaphore;
use tokio_util::io::ReaderStream;

use crate::bundles::describe::describe_bundle;
use crate::instances::checks::add_checks;

/// Of an archive in a response.
const PIECE_BYTES: usize = 128 * 1024;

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
            "Returns the files of a bundle. With `Accept: application/hocon` its `bundle.conf`, \
             overridden by that of its configuration; with `Accept: multipart/form-data` its \
             archives.",
        )
        .text("application/hocon")
        .text("multipart/form-data")
        .error(406, "The client accepts neither of the two"),
        Route::get(
            Role::Deploy,
            paths::BUNDLE_ARCHIVE,
            get_archive,
            "Returns the archive of a bundle.",
        )
        .text("application/zip"),
        Route::get(
            Role::Deploy,
            paths::BUNDLE_CONFIGURATION,
            get_configuration,
            "Returns the archive of a bundle's configuration.",
        )
        .text("application/zip"),
        Route::put(
            Role::Deploy,
            paths::BUNDLE,
            scale,
            "Requests a number of instances; give either `scale` or `scaleOffset`. Answers as soon \
             as the request is on the disks of a quorum. `/v2/bundles/events` reports when \
             instances start and stop.",
        )
        .error(400, "Not exactly one of scale and scaleOffset, or not a number")
        .error(
            409,
            "A service name, path or port belongs to another system, or a quota has no room",
        ),
        Route::delete(
            Role::Deploy,
            paths::BUNDLE,
            unload,
            "Removes a bundle and its archives from all nodes. It must have no instances.",
        )
        .error(409, "The bundle still has instances"),
        Route::get(
            Role::View,
            paths::BUNDLE_WHY,
            why,
            "Explains why a bundle has fewer instances than requested: for each node the first \
             condition that is not met. Also lists health checks that fail, and paths and ports that \
             belong to other bundles.",
        ),
        Route::get(
            Role::View,
            "/v2/bundles/{bundle}/environment",
            environment,
            "Lists the variables that a bundle and its configuration set. The values need the role deploy; those of secrets, and those that look like credentials, are left out.",
        ),
    ]
}

/// The response to `GET /v2/bundles`.
#[derive(Default)]
pub(crate) struct BundleList(PerView<Rendered<Bundle>>);

#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct ListQuery {
    /// Only the bundle with this name or id. The list is empty unless exactly one bundle has it.
    bundle: Option<String>,
    /// The node first asks a quorum for its latest changes, for up to half a second.
    #[serde(default)]
    current: bool,
}

async fn list(
    app: App,
    caller: Caller,
    Query(query): Query<ListQuery>,
) -> Result<Rendered<Bundle>, ApiError> {
    let render = |view: &View, ids: &mut dyn Iterator<Item = &BundleId>| {
        let (folder, spare) = (&app.settings.archive_folder(), view.spare_releases());
        let seen = ids.map(|id| (id, &view.bundles[id])).filter(|(_, it)| caller.sees_bundle(it));
        let bundles = seen.map(|(id, it)| Bundle {
            is_spare: spare.contains(id),
            ..describe_bundle(view, *id, it, folder)
        });
        Rendered::new(&bundles.collect::<Vec<_>>())
    };
    let all = |view: &View| render(view, &mut view.bundles.keys());
    if let Some(name) = query.bundle {
        let view = app.view_for(&caller, &name).await?;
        return Ok(render(&view, &mut find_bundle(&view, &caller, &name).iter()));
    }
    let view = if query.current { app.caught_up_view().await? } else { app.view().await? };
    Ok(match caller.sees_all() {
        true => (*app.part::<BundleList>().0.get(&view, all)).clone(),
        false => all(&view),
    })
}

/// Finds a bundle, and records that the caller reads a `part` of it, which can contain passwords.
async fn download(
    app: &App,
    caller: Caller,
    name: &str,
    part: &str,
) -> Result<(std::sync::Arc<View>, BundleId), ApiError> {
    let (view, id) = app.bundle(&caller, name).await?;
    let what = format!("download the {part} of {} {}", name_of(&view.bundles[&id]), id.short());
    app.audit().record_use(caller.author, what).await;
    Ok((view, id))
}

async fn get(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (view, bundle) = download(&app, caller, &name, "files").await?;
    let accepts = |kind: &str| {
        let accepted = headers.get_all(header::ACCEPT).iter();
        let mut accepted = accepted.filter_map(|value| value.to_str().ok());
        accepted.any(|value| value.contains(kind))
    };
    if accepts("application/hocon") {
        let conf = conf(&app, &view, bundle).await?;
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
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    let (view, bundle) = download(&app, caller, &name, "archive").await?;
    Ok(zip(open_archive(&app, &view, bundle, bundle.bundle).await?))
}

async fn get_configuration(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    let (view, bundle) = download(&app, caller, &name, "configuration").await?;
    let digest = bundle
        .configuration
        .ok_or_else(|| ApiError::not_found("the bundle has no configuration"))?;
    Ok(zip(open_archive(&app, &view, bundle, digest).await?))
}

fn zip(archive: OpenArchive) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/zip".to_owned()),
        (header::CONTENT_LENGTH, archive.bytes.to_string()),
    ];
    let file = tokio::fs::File::from_std(archive.file).take(archive.bytes);
    (headers, Body::from_stream(ReaderStream::with_capacity(file, PIECE_BYTES))).into_response()
}

/// Says which apply would undo another scale of this release.
fn open_apply(view: &View, bundle: BundleId) -> Option<String> {
    let descriptor = view.bundles.get(&bundle)?.descriptor.as_ref()?;
    let (project, service) = (&descriptor.system.name, descriptor.service()?);
    let applies = view.objects.applies(project).0;
    let open =
        applies.values().rfind(|it| it.ended.is_none() && it.services.contains_key(service))?;
    Some(format!(
        "release {} of {project} has not ended, and would undo this\n\
         wait for it, or take over with conduct rollback or conduct down",
        open.number
    ))
}

/// Rejects a scale that the scheduler would never reach, because it starts no second writer.
fn check_writers(descriptor: &Descriptor, scale: u32) -> Result<(), ApiError> {
    let volume = descriptor.single_writer_volume();
    match descriptor.service().zip(volume) {
        Some((service, volume)) if scale > 1 => Err(ApiError::conflict(format_args!(
            "{scale} instances of {service} would write to the volume {volume}\n\
             if the application allows that, add x-conduct: {{shared: true}} to the top-level volume, \
             or to a bind mount in the long syntax"
        ))),
        _ => Ok(()),
    }
}

async fn scale(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<ScaleQuery>,
) -> Result<Json<Accepted>, ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    let affinity = match &query.affinity {
        Some(other) => Some(app.bundle(&caller, other).await?.1),
        None => None,
    };
    // The node that has just reported the end of the apply may be another one.
    if open_apply(&view, bundle).is_some()
        && let Some(text) = open_apply(&*current_view(&app).await?, bundle)
    {
        return Err(ApiError::conflict(text));
    }
    let is_autoscaled = view.bundles.get(&bundle).is_some_and(|it| it.autoscaled.is_some());
    let command = match (query.scale, query.scale_offset) {
        (Some(scale), None) => Command::Scale { bundle, scale, affinity },
        (None, Some(by)) if affinity.is_none() && !is_autoscaled => Command::Offset { bundle, by },
        // A command for an offset cannot change the affinity, and does not know of autoscaling.
        (None, Some(by)) => {
            let desired = view.bundles.get(&bundle).and_then(|it| it.desired);
            let scale = desired.map_or(0, |desired| desired.scale).saturating_add_signed(by);
            Command::Scale { bundle, scale, affinity }
        }
        _ => return Err(ApiError::malformed("give either scale or scaleOffset")),
    };
    if matches!(command, Command::Scale { scale: 1.., .. } | Command::Offset { by: 1.., .. }) {
        // A request that is repeated has been counted already.
        if app.audit().author(caller.request).is_none()
            && let Some(loaded) = view.bundles.get(&bundle)
            && let Some(descriptor) = &loaded.descriptor
        {
            let offset = || loaded.scale().saturating_add_signed(query.scale_offset.unwrap_or(0));
            let scale = query.scale.unwrap_or_else(offset);
            check_writers(descriptor, scale)?;
            if let more @ 1.. = scale.saturating_sub(loaded.wanted()) {
                quotas::check(
                    &view,
                    descriptor,
                    Amounts::of_descriptor(descriptor).times(more),
                    None,
                )?;
            }
        }
        check_secrets_are_set(&app, bundle).await?;
        claims::acquire(&app, &view, &caller, bundle, query.take_over).await?;
    }
    change_bundle(&app, caller, "scale", bundle, command).await
}

async fn unload(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Accepted>, ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    if let Some(name) = schedule_of(&view, bundle) {
        return Err(ApiError::conflict(format_args!(
            "a schedule runs this job\nremove both: conduct schedule remove {name}"
        )));
    }
    change_bundle(&app, caller, "unload", bundle, Command::Unload { bundle }).await
}

pub async fn change_bundle(
    app: &App,
    caller: Caller,
    action: &'static str,
    bundle: BundleId,
    command: Command,
) -> Result<Json<Accepted>, ApiError> {
    let (bundle_id, request_id) = (bundle.to_string(), caller.request.to_string());
    let subject = describe(&*app.view().await?, bundle, &command);
    let durability = app.change(caller, action, &subject, command).await?;
    Ok(Json(Accepted { request_id, bundle_id, durability }))
}

/// The bundle and what a command changes of it, for the audit log.
fn describe(view: &View, id: BundleId, command: &Command) -> String {
    let bundle = view.bundles.get(&id);
    let named = format!("{} {}", bundle.map_or(UNREADABLE, |it| name_of(it)), id.short());
    let before = bundle.and_then(|it| it.desired).map_or(0, |desired| desired.scale);
    match command {
        Command::Load(load) => format!("{} {}", load.descriptor.name, id.short()),
        Command::Scale { scale, affinity, .. } => {
            let beside = affinity.map(|other| format!(" beside {}", other.short()));
            format!("{named} from {before} to {scale}{}", beside.unwrap_or_default())
        }
        Command::Offset { by, .. } => format!("{named} from {before} by {by:+}"),
        _ => named,
    }
}

async fn why(app: App, caller: Caller, Path(name): Path<String>) -> Result<Json<Why>, ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    let descriptor = view.bundles.get(&bundle).and_then(|it| it.descriptor.as_deref());
    let clashes = descriptor.map(|it| clashes_of(&view, it, &app.settings));
    let mut answer = Why {
        bundle_id: bundle.to_string(),
        clashes: clashes.unwrap_or_default(),
        domains: descriptor.map(|it| problems_of(&app, &view, it)).unwrap_or_default(),
        ..Why::default()
    };
    // At once: each may wait for a silent node nearly as long as a client waits.
    let held = OptionFuture::from(descriptor.map(|it| held_ports_of(&app, &view, it)));
    let (held, ()) = tokio::join!(held, add_checks(&app, &caller, &view, bundle, &mut answer));
    answer.clashes.extend(held.into_iter().flatten());
    if let Some(why) = app.node.why(bundle).await? {
        let on_node = |(node, reason): (NodeKey, String)| WhyNode {
            node: node.to_string(),
            host: host_of(&view, node),
            reason,
        };
        answer.nodes = why.nodes.into_iter().map(on_node).collect();
        answer.stays = why.stays.into_iter().map(on_node).collect();
        answer.missing = why.missing;
        answer.overall = why.overall;
        let advised = |wait| match view.bundles.get(&bundle) {
            Some(bundle) => with_advice(&view, bundle, wait),
            None => wait,
        };
        answer.waits = why.waits.into_iter().map(advised).collect();
        answer.unplaceable = why.unplaceable;
        answer.archive = why.archive;
    }
    Ok(Json(answer))
}

async fn environment(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<List<Variable>, ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    // Only a configuration can have all keys.
    let read = conduct_bundle::conf::read("", Some(&conf(&app, &view, bundle).await?));
    let descriptor =
        read.descriptor.ok_or_else(|| ApiError::internal("could not read bundle.conf"))?;
    let mut variables = Vec::new();
    for (component, it) in &descriptor.components {
        variables.extend(it.environment.iter().map(|(name, value)| {
            Variable {
                name: name.clone(),
                component: Some(component.to_string()),
                value: (caller.person.role >= Role::Deploy && !looks_like_credential(name, value))
                    .then(|| value.clone()),
                secret: None,
            }
        }));
    }
    variables.extend(descriptor.secrets.iter().filter_map(|it| {
        let (name, secret) = (it.env.as_ref()?.to_string(), Some(it.id.to_string()));
        Some(Variable { name, component: None, value: None, secret })
    }));
    Ok(List(variables))
}

/// People put passwords into plain variables, and others can see their screens.
fn looks_like_credential(name: &str, value: &str) -> bool {
    const WORDS: [&str; 10] =
        ["auth", "credential", "dsn", "key", "pass", "private", "pw", "salt", "secret", "token"];
    let (name, value) = (name.to_lowercase(), value.to_lowercase());
    let has_login = value.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
    let has_parameter =
        value.rsplit_once('=').is_some_and(|(keys, _)| WORDS.iter().any(|it| keys.contains(it)));
    has_login || has_parameter || WORDS.iter().any(|it| name.contains(it))
}

/// Limits the helper processes that read-only requests can start at a time.
static CONF_READERS: Semaphore = Semaphore::const_new(4);

/// The `bundle.conf` of a bundle, overridden by that of its configuration.
async fn conf(app: &App, view: &View, bundle: BundleId) -> Result<String, ApiError> {
    // The archives were read when they were loaded, so an error now is one of this machine.
    fn unreadable(error: &dyn std::error::Error) -> ApiError {
        ApiError::internal(format!("could not read bundle.conf: {}", with_causes(error)))
    }
    let archives = BundleArchives {
        bundle: archive_path(app, view, bundle, bundle.bundle).await?,
        configuration: match bundle.configuration {
            Some(digest) => Some(archive_path(app, view, bundle, digest).await?),
            None => None,
        },
    };
    let unpacker = app.runtime.unpacker();
    let permit = CONF_READERS.acquire().await.map_err(ApiError::internal)?;
    let merge = move || {
        let _permit = permit;
        let texts = unpacker.read_bundle(archives).map_err(|error| unreadable(&error))?.texts();
        let merged = Conf::parse(&texts.bundle, texts.overlay.as_deref());
        Ok(merged.map_err(|error| unreadable(&error))?.render())
    };
    let merged = conduct_io::tasks::spawn_blocking(merge).await;
    merged.map_err(|error| unreadable(&error))?
}

/// Fetches one of the archives of a bundle if this node lacks it, and returns its path.
async fn archive_path(
    app: &App,
    view: &View,
    bundle: BundleId,
    digest: Digest,
) -> Result<std::path::PathBuf, ApiError> {
    open_archive(app, view, bundle, digest).await?;
    let found = app.part::<Transfers>().archives().find(digest).map(|(path, _)| path);
    found.ok_or_else(|| ApiError::not_found(format!("archive {} was removed", digest.short())))
}

/// Opens one of the archives of a bundle.
pub(crate) async fn open_archive(
    app: &App,
    view: &View,
    bundle: BundleId,
    digest: Digest,
) -> Result<OpenArchive, ApiError> {
    let replicas = view.bundles.get(&bundle).map(|it| it.installations.clone());
    let opened = app.part::<Transfers>().open(digest, replicas.unwrap_or_default()).await;
    opened.map_err(|error| ApiError::unreadable(format!("archive {}", digest.short()), &error))
}

/// A multipart response with the archives of a bundle.
async fn archives(app: &App, view: &View, bundle: BundleId) -> Result<Response, ApiError> {
    let descriptor = view.bundles.get(&bundle).and_then(|it| it.descriptor.as_ref());
    let label = descriptor.map_or("bundle", |it| &it.name);
    let boundary = random_id().to_string();
    let mut length = 0;
    let mut pieces: Vec<BoxStream<'static, std::io::Result<Bytes>>> = Vec::new();
    let digests = [("bundle", Some(bundle.bundle)), ("configuration", bundle.configuration)];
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
        pieces.push(ReaderStream::with_capacity(file, PIECE_BYTES).boxed());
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
