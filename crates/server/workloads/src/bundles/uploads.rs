//! Loading bundles: from the body of a request to a record that the cluster keeps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::extract::Query;
use axum::http::{HeaderMap, StatusCode};
use bytes::{Bytes, BytesMut};
use conduct_access::claims::{self, Grant};
use conduct_api::{Accepted, Acl, LoadQuery, paths};
use conduct_base::app::App;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::host_access::{self, is_team};
use conduct_base::route::Route;
use conduct_base::settings::Settings;
use conduct_bundle::archive::{ArchiveName, find_trailer};
use conduct_bundle::conf::{self, ConfTexts};
use conduct_io::tasks::spawn_blocking;
use conduct_model::runtime::{ClaimedName, ComponentKind, Descriptor, Endpoint};
use conduct_model::{
    Annotation, Annotations, Blob, BundleId, Descriptor as Conf, Digest, FileSystemType, Mount,
    SortedMap, VolumeAccess,
};
use conduct_node::{Command, Load, View};
use conduct_runtime::{BundleArchives, UnpackError, Unpacker};
use conduct_storage::images::rights::Rights;
use conduct_storage::images::staged::Staged;
use conduct_storage::transfers::{Transfers, Upload, UploadError};
use conduct_traffic::services::network_routes;
use serde_json::{Map, Number, Value};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use utoipa::ToSchema;

use crate::bundles::multipart::Form;
use crate::bundles::routes::change_bundle;

/// Uploads at a time. Each needs a disk and a processor for its digest.
const UPLOADS_MAX: usize = 4;
const CONF_BYTES_MAX: usize = 32 * 1024;

pub fn routes() -> Vec<Route> {
    vec![
        Route::post(
            Role::Deploy, paths::BUNDLES,
            load,
            "Loads a bundle. Answers when a quorum has stored the record of the bundle, and two nodes \
             have its archives. The parts must come in the order of `LoadForm`. Loading a bundle \
             again does no harm.",
        )
        .upload()
        .header(
            "Idempotency-Key",
            "Names the request, so that it has no second effect when it is repeated",
        )
        .raw_body::<LoadForm>("multipart/form-data")
        .error(400, "A part is missing, misplaced, or malformed")
        .error(403, "No node has enough disk space, a container needs the role admin, or an external network does not allow the project")
        .error(408, "The body comes too slowly")
        .error(409, "A service name, path or port belongs to another system, or the node lacks layers (`layers-missing`)")
        .error(413, "The archives are too large")
        .error(429, "Too many uploads are in progress; see `Retry-After`"),
    ]
}

#[derive(ToSchema)]
#[schema(rename_all = "camelCase")]
#[expect(dead_code, reason = "it only describes the request")]
struct LoadForm {
    /// The `bundle.conf` of the bundle.
    bundle_conf: String,
    /// The `bundle.conf` of the configuration. May be empty or missing.
    bundle_conf_overlay: Option<String>,
    /// The archive. Its file name ends in its SHA-256: `shop-<64 hex digits>.zip`.
    #[schema(value_type = String, format = Binary)]
    bundle: Vec<u8>,
    /// The archive of the configuration, named likewise.
    #[schema(value_type = Option<String>, format = Binary)]
    configuration: Option<Vec<u8>>,
}

async fn load(
    app: App,
    caller: Caller,
    Query(query): Query<LoadQuery>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Accepted>, ApiError> {
    let mut form = Form::new(&headers, body, app.settings.archive_bytes_max)?;
    let loaded = receive(&app, caller, query, &mut form).await;
    if loaded.is_err() {
        form.linger(&headers);
    }
    loaded
}

async fn receive(
    app: &App,
    caller: Caller,
    query: LoadQuery,
    form: &mut Form,
) -> Result<Json<Accepted>, ApiError> {
    let _slot = reserve(app)?;
    let view = app.view().await?;
    app.check_quorum(&view)?;
    form.check_length()?;

    let described = read_confs(form, CONF_BYTES_MAX).await?;
    if let Some(conf) = &described {
        check_rights(&view, &app.settings, &caller, conf, query)?;
        check_room(&view, conf)?;
    }
    let archives = receive_archives(app, form).await?;
    Ok(store(app, caller, query, archives, described).await?.0)
}

pub(crate) struct UploadSlots(Semaphore);

impl Default for UploadSlots {
    fn default() -> UploadSlots {
        UploadSlots(Semaphore::new(UPLOADS_MAX))
    }
}

pub fn running_uploads(app: &App) -> usize {
    UPLOADS_MAX - app.part::<UploadSlots>().0.available_permits()
}

pub(crate) fn reserve(app: &App) -> Result<SemaphorePermit<'_>, ApiError> {
    app.part::<UploadSlots>().0.try_acquire().map_err(|_| {
        let text = format!("{UPLOADS_MAX} uploads are in progress, which is the most");
        ApiError::too_many("uploads-busy", text)
    })
}

/// Archives with the right digests, which no bundle uses yet.
pub(crate) struct Archives {
    pub(crate) bundle: Upload,
    pub(crate) configuration: Option<Upload>,
}

impl Archives {
    pub(crate) fn descriptor(&self, unpacker: &Unpacker) -> Result<Descriptor, ApiError> {
        let (texts, _) = read_archives(unpacker, &self.bundle, self.configuration.as_ref())?;
        Ok(descriptor(&parse(&texts)?, &[]))
    }
}

/// Reads the last parts of a form: `bundle`, and perhaps `configuration`.
pub(crate) async fn receive_archives(app: &App, form: &mut Form) -> Result<Archives, ApiError> {
    let bundle = receive_archive(app, form, "bundle").await?;
    let configuration = match form.next_name().await? {
        None => None,
        Some(_) => Some(receive_archive(app, form, "configuration").await?),
    };
    if let Some(name) = form.next_name().await? {
        return Err(misplaced("the end", Some(name)));
    }
    let complete = move || {
        let bundle = bundle.complete()?;
        Ok(Archives { bundle, configuration: configuration.map(Arrived::complete).transpose()? })
    };
    spawn_blocking(complete).await.map_err(ApiError::internal)?
}

/// Loads archives as a bundle. `described` is what the client has said about them.
pub(crate) async fn store(
    app: &App,
    caller: Caller,
    query: LoadQuery,
    Archives { bundle, configuration }: Archives,
    described: Option<Conf>,
) -> Result<(Json<Accepted>, BundleId), ApiError> {
    let id = BundleId {
        bundle: bundle.digest(),
        configuration: configuration.as_ref().map(Upload::digest),
    };
    let (owner, latest) = (caller.clone(), app.view().await?);
    // Loading the same bundle again takes no rights away.
    let known = latest.bundles.get(&id).and_then(|it| it.descriptor.as_deref());
    let is_trusted = trusts(&caller, query) || known.is_some_and(|it| it.is_trusted);
    let is_scoped =
        (is_team(&latest, &caller) || query.scoped) && known.is_none_or(|it| it.is_scoped);
    let (settings, staged) = (app.settings.clone(), Arc::clone(app.part::<Staged>()));
    let unpacker = app.runtime.unpacker();
    let finish = move || {
        let (texts, layers) = read_archives(&unpacker, &bundle, configuration.as_ref())?;
        let conf = parse(&texts)?;
        if described.is_some_and(|described| described != conf) {
            let text = "bundleConf and bundleConfOverlay differ from those in the archives";
            return Err(ApiError::malformed(text));
        }
        check_rights(&latest, &settings, &owner, &conf, query)?;
        staged.adopt(&Rights::of(&latest, &owner), &layers)?;
        let bundle_bytes = bundle.finish()?;
        let configuration_bytes = configuration.map(Upload::finish).transpose()?;
        Ok((conf, texts.digest(), layers, bundle_bytes, configuration_bytes.unwrap_or(0)))
    };
    let finished = spawn_blocking(finish).await.map_err(ApiError::internal)?;
    let (conf, conf_digest, layers, bundle_bytes, configuration_bytes) = finished?;

    let load = Load {
        bundle: id,
        descriptor: Arc::new(Descriptor {
            conf_digest: Some(conf_digest),
            is_trusted,
            is_scoped,
            layers: layers.clone(),
            ..descriptor(&conf, &app.settings.annotations)
        }),
        bundle_bytes,
        configuration_bytes,
    };
    let command = Command::Load(Box::new(load));
    let accepted = change_bundle(app, caller, "load", id, command).await?;
    let (staged, view) = (Arc::clone(app.part::<Staged>()), app.node.latest_view());
    if let Ok(Err(error)) = spawn_blocking(move || staged.release(&view, &layers)).await {
        tracing::warn!(%error, "staged layers stay for a day");
    }
    Ok((accepted, id))
}

fn trusts(caller: &Caller, query: LoadQuery) -> bool {
    caller.person.role >= Role::Admin && !query.untrusted
}

/// On the network of the node, a fixed port could be that of another system.
fn check_fixed_ports(caller: &Caller, conf: &Conf) -> Result<(), ApiError> {
    let grants = || caller.person.scopes.iter().filter_map(|it| Grant::parse(it));
    let is_granted =
        |port: &u16| grants().any(|it| matches!(it, Grant::Ports(it) if it.contains(port)));
    let mut ports = conf.endpoints().map(|(_, it)| it.bind_port);
    ports.find(|port| *port != 0 && !is_granted(port)).map_or(Ok(()), |port| {
        let text = format!(
            "port {port} of the node is outside the scope of {}\nuse bind-port = 0 or network = own, \
             or a token that also has: --scope 'port:{port}'",
            caller.person.name
        );
        Err(ApiError::new(StatusCode::FORBIDDEN, "scope", text))
    })
}

fn check_rights(
    view: &View,
    settings: &Settings,
    caller: &Caller,
    conf: &Conf,
    query: LoadQuery,
) -> Result<(), ApiError> {
    caller.check_bundle(conf.name.as_str())?;
    caller.check_system(conf.system.name.as_str())?;
    let bundle = descriptor(conf, &[]);
    if let Some(privilege) = bundle.privilege.as_ref().filter(|_| query.untrusted) {
        let text = format!("an untrusted service cannot have {privilege}");
        return Err(ApiError::new(StatusCode::FORBIDDEN, "role", text));
    }
    if !caller.sees_all()
        && conf.components.values().any(|it| it.file_system_type == FileSystemType::Docker)
    {
        let text = "a component of type docker needs a token without a scope, because all projects share \
                    the images, volumes and networks of the Docker engine\nload it as an image instead";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "scope", text));
    }
    host_access::check_service(view, caller, &bundle)?;
    if is_team(view, caller) && !conf::wants_own_network(conf) {
        check_fixed_ports(caller, conf)?;
    }
    if is_team(view, caller) {
        network_routes::check_team(caller, &conf.networking)?;
    }
    network_routes::check_bundle(view, settings, &bundle)?;
    claims::check(view, caller, &bundle, query.take_over)
}

/// What clients of version 1 send instead of `bundleConf`. The archive says the same.
const FIELDS: [&str; 8] = [
    "system",
    "systemVersion",
    "compatibilityVersion",
    "bundleName",
    "nrOfCpus",
    "memory",
    "diskSpace",
    "roles",
];

/// Reads what comes before the archives.
async fn read_confs(form: &mut Form, bytes_max: usize) -> Result<Option<Conf>, ApiError> {
    let mut has_fields = false;
    while form.next_name().await?.is_some_and(|name| FIELDS.contains(&name)) {
        form.next_part().await?;
        form.text(bytes_max).await?;
        has_fields = true;
    }
    if has_fields {
        return Ok(None);
    }
    begin(form, "bundleConf").await?;
    let bundle = form.text(bytes_max).await?;
    let mut overlay = None;
    if form.next_name().await? == Some("bundleConfOverlay") {
        form.next_part().await?;
        overlay = Some(form.text(bytes_max).await?).filter(|text| !text.trim().is_empty());
    }
    parse(&ConfTexts { bundle, overlay }).map(Some)
}

/// Begins the next part, which must have this name. Returns the name of its file.
async fn begin(form: &mut Form, name: &str) -> Result<String, ApiError> {
    match form.next_part().await? {
        Some(head) if head.name == name => Ok(head.file_name),
        head => Err(misplaced(name, head.as_ref().map(|head| head.name.as_str()))),
    }
}

fn misplaced(expected: &str, found: Option<&str>) -> ApiError {
    let found = found.unwrap_or("the end").escape_debug();
    ApiError::malformed(format!(
        "expected {expected}, found {found}; the parts are bundleConf, bundleConfOverlay \
         (optional), bundle, and configuration (optional), in this order"
    ))
}

fn parse(texts: &ConfTexts) -> Result<Conf, ApiError> {
    const PROBLEMS_MAX: usize = 10;
    let reading = texts.read();
    let mut problems: Vec<String> = reading.errors().map(ToString::to_string).collect();
    match reading.descriptor {
        Some(conf) if problems.is_empty() => Ok(conf),
        _ => {
            let more = problems.len().saturating_sub(PROBLEMS_MAX);
            if more > 0 {
                problems.truncate(PROBLEMS_MAX);
                problems.push(format!("and {more} more"));
            }
            Err(ApiError::malformed(problems.join("\n")))
        }
    }
}

/// Refuses a bundle that no node could ever unpack. Everything else that is missing may come later.
fn check_room(view: &View, conf: &Conf) -> Result<(), ApiError> {
    let needed = conf.resources.disk_bytes;
    // A member without a build has not reported its capacity yet.
    let capacity = view.members.values().map(|member| match member.build.is_empty() {
        false => member.capacity.disk_bytes,
        true => u64::MAX,
    });
    let largest = capacity.max().unwrap_or(0);
    if needed <= largest {
        return Ok(());
    }
    let text =
        format!("{} needs {needed} bytes of disk space, the largest node has {largest}", conf.name);
    Err(ApiError::new(StatusCode::FORBIDDEN, "no-room", text))
}

/// Bytes that go to the disk at once. A socket delivers a sixteenth of this.
const PIECE_BYTES: usize = 256 * 1024;
/// When a client is slow, less than a piece goes to the disk: other nodes already read the archive.
const PIECE_TIME_MAX: Duration = Duration::from_secs(1);
/// Pieces that wait for the disk. When there are more, the client waits.
const PIECES_MAX: usize = 8;
/// The end of an archive may be a trailer that does not belong to it.
const TRAILER_BYTES_MAX: usize = 100;

/// An archive on the disk, except for its last bytes.
struct Arrived {
    upload: Upload,
    rest: Bytes,
    digest: Digest,
}

async fn receive_archive(app: &App, form: &mut Form, part: &str) -> Result<Arrived, ApiError> {
    let name = begin(form, part).await?;
    let parsed = name.parse::<ArchiveName>().map_err(|error| {
        let name: String = name.escape_debug().take(160).collect();
        ApiError::malformed(format!(
            "the name of an archive ends in its SHA-256, as in shop-<64 hex digits>.zip; this one \
             is called '{name}': {error}"
        ))
    })?;
    let digest = parsed.digest;
    let store = Arc::clone(app.part::<Transfers>());
    let (pieces, mut to_write) = mpsc::channel::<Bytes>(PIECES_MAX);
    let writer = spawn_blocking(move || {
        let mut upload = store.begin(digest)?;
        while let Some(piece) = to_write.blocking_recv() {
            upload.write(&piece)?;
        }
        Ok::<_, UploadError>(upload)
    });
    let mut arrived = BytesMut::new();
    let mut sent_at = Instant::now();
    while let Some(bytes) = form.bytes().await? {
        if arrived.capacity() - arrived.len() < bytes.len() {
            arrived.reserve(PIECE_BYTES + bytes.len());
        }
        arrived.extend_from_slice(&bytes);
        let sure = arrived.len().saturating_sub(TRAILER_BYTES_MAX);
        let is_late = sure > 0 && sent_at.elapsed() >= PIECE_TIME_MAX;
        if sure >= PIECE_BYTES || is_late {
            sent_at = Instant::now();
            if pieces.send(arrived.split_to(sure).freeze()).await.is_err() {
                // The writer has failed and says why.
                break;
            }
        }
    }
    drop(pieces);
    let upload = writer.await.map_err(ApiError::internal)??;
    Ok(Arrived { upload, rest: arrived.freeze(), digest })
}

impl Arrived {
    /// Writes the last bytes, and checks the digest. It may be that of the archive with its trailer
    /// or without.
    fn complete(self) -> Result<Upload, UploadError> {
        let Arrived { mut upload, rest, digest: expected } = self;
        let trailer = find_trailer(&rest).map_or(0, |found| found.bytes as usize);
        let (contents, trailer) = rest.split_at(rest.len() - trailer);
        upload.write(contents)?;
        let actual = upload.digest();
        if actual != expected {
            upload.write(trailer)?;
            if upload.digest() != expected {
                return Err(UploadError::Digest { expected, actual });
            }
        }
        Ok(upload)
    }
}

fn read_archives(
    unpacker: &Unpacker,
    bundle: &Upload,
    overlay: Option<&Upload>,
) -> Result<(ConfTexts, Vec<Blob>), ApiError> {
    let archives =
        BundleArchives { bundle: bundle.path(), configuration: overlay.map(Upload::path) };
    match unpacker.read_bundle(archives) {
        Ok(contents) => Ok((contents.texts(), contents.layers)),
        Err(UnpackError::Failed(reason)) => Err(ApiError::malformed(reason)),
        Err(error) => Err(ApiError::internal(error)),
    }
}

/// What the cluster keeps of a `bundle.conf`. Of the annotations it keeps only those at
/// `annotation_paths`: every node has a copy.
fn descriptor(conf: &Conf, annotation_paths: &[String]) -> Descriptor {
    let kinds = conf.main_components().map(|(_, it)| match it.file_system_type {
        FileSystemType::Universal => ComponentKind::Universal,
        FileSystemType::OciImage => ComponentKind::OciImage,
        FileSystemType::OciBundle => ComponentKind::OciBundle,
        FileSystemType::Docker => ComponentKind::Docker,
    });
    let record = compose_record(&conf.annotations).unwrap_or_default();
    let per_node_volumes =
        conf.volumes().into_iter().filter(|(_, volume)| volume.access == VolumeAccess::PerNode);
    let descriptor = Descriptor {
        name: conf.name.to_string(),
        compatibility_version: conf.compatibility_version.to_string(),
        system: conf.system.clone(),
        needs: conf.resources,
        roles: conf.roles.clone(),
        tags: conf.tags.iter().map(ToString::to_string).collect(),
        annotations: kept_annotations(&conf.annotations, annotation_paths),
        kinds: kinds.collect(),
        endpoints: endpoints(conf),
        exclusive: conf.exclusive,
        on_quarantine: conf.on_quarantine,
        max_per_node: conf.max_per_node.get(),
        start_timeout: conf.start_timeout,
        stop_grace: conf.stop_grace,
        secrets: conf.secrets.clone(),
        restart: conf.restart,
        constraints: conf.constraints.clone(),
        spread: conf.spread.clone(),
        volumes: conf.volume_uses(),
        remote_volumes: conf.remote_volumes.clone(),
        snapshots: conf.snapshot_policies(),
        can_overlap: conf.can_overlap(),
        burst: conduct_access::quotas::burst(conf),
        hostnames: conf.hostnames.iter().map(ToString::to_string).collect(),
        checked_names: conf.checked_names().iter().map(ToString::to_string).collect(),
        networking: conf.networking.clone(),
        has_own_network: conf::wants_own_network(conf),
        privilege: conf
            .components
            .values()
            .find_map(|component| conf::extra_privilege(&component.container)),
        bind_mounts: conf::bind_mounts(conf).map(|mount| mount.path.clone()).collect(),
        per_node_volumes: per_node_volumes.map(|(name, _)| name.clone()).collect(),
        conf_digest: None,
        is_trusted: false,
        is_scoped: false,
        depends_on: record.depends_on(),
        starts_after: record.starts_after(),
        layers: Vec::new(),
        names: Vec::new(),
    };
    let mut names = claims::names_of(&descriptor);
    names.extend(exclusive_shares(conf));
    Descriptor { names, ..descriptor }
}

fn exclusive_shares(conf: &Conf) -> impl Iterator<Item = ClaimedName> {
    let mounts = conf.components.values().flat_map(|component| component.container.mounts.values());
    mounts.filter_map(|mount| match mount {
        Mount::Remote(share) if share.is_exclusive => Some(ClaimedName::Share(share.location())),
        _ => None,
    })
}

fn compose_record(annotations: &Annotations) -> Option<conduct_compose::Record> {
    let record = Annotation::find(annotations, &[conduct_compose::ANNOTATION])?;
    serde_json::from_str(record.as_text()?).ok()
}

fn endpoints(conf: &Conf) -> SortedMap<String, Endpoint> {
    let endpoints = conf.endpoints().map(|(name, it)| {
        let acls: Vec<Acl> = it.acls.iter().map(Acl::from).collect();
        let acls = match acls.as_slice() {
            [] => String::new(),
            acls => serde_json::to_string(acls).expect("texts and numbers are JSON"),
        };
        let endpoint = Endpoint {
            protocol: it.bind_protocol.to_string(),
            bind_port: it.bind_port,
            service_name: it.service_name.as_ref().map(ToString::to_string),
            acls,
        };
        (name.to_string(), endpoint)
    });
    endpoints.collect()
}

/// A JSON object, or an empty text.
fn kept_annotations(annotations: &Annotations, paths: &[String]) -> String {
    let mut kept = Map::new();
    for path in paths.iter().map(String::as_str).chain([conduct_compose::SIDECARS_ANNOTATION]) {
        let names: Vec<&str> = path.split('.').collect();
        if let Some(found) = Annotation::find(annotations, &names) {
            insert(&mut kept, &names, json(found));
        }
    }
    match kept.is_empty() {
        true => String::new(),
        false => Value::Object(kept).to_string(),
    }
}

fn insert(object: &mut Map<String, Value>, path: &[&str], value: Value) {
    let [name, rest @ ..] = path else { return };
    if rest.is_empty() {
        object.insert((*name).to_owned(), value);
        return;
    }
    let inner = object.entry(*name).or_insert_with(|| Map::new().into());
    if let Value::Object(inner) = inner {
        insert(inner, rest, value);
    }
}

fn json(annotation: &Annotation) -> Value {
    match annotation {
        Annotation::Null => Value::Null,
        Annotation::Bool(yes) => Value::Bool(*yes),
        // A number that JSON cannot express stays a text.
        Annotation::Number(text) => match text.parse::<Number>() {
            Ok(number) => Value::Number(number),
            Err(_) => Value::String(text.clone()),
        },
        Annotation::Text(text) => Value::String(text.clone()),
        Annotation::List(items) => items.iter().map(json).collect(),
        Annotation::Map(fields) => {
            fields.iter().map(|(name, value)| (name.clone(), json(value))).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use conduct_model::Span;

    const CONF: &str = r#"
        version = "1", name = orders, compatibility-version = "2", system = shop
        system-version = "3", nr-of-cpus = 0.5, memory = 256 MiB, disk-space = 50 MB
        roles = [web], tags = ["2.4.0"], exclusive = true, max-per-node = 2, stop-grace = 7s
        annotations { com.lightbend.conductr.application-ids = [shop], big = megabytes }
        components.orders {
            description = "", file-system-type = oci-image, start-command = []
            endpoints {
                web {
                    bind-protocol = http, bind-port = 0, service-name = orders
                    acls = [{ http { requests = [{ path-beg = "/orders" }] } }]
                }
                remote { bind-protocol = tcp, bind-port = 0 }
            }
        }
    "#;

    #[test]
    fn the_cluster_keeps_what_nodes_decide_by() {
        let paths = ["com.lightbend.conductr.application-ids".to_owned(), "absent".to_owned()];
        let descriptor = descriptor(
            &parse(&ConfTexts { bundle: CONF.to_owned(), overlay: None }).unwrap(),
            &paths,
        );

        assert_eq!(descriptor.name, "orders");
        assert_eq!(descriptor.system.to_string(), "shop@3");
        assert_eq!(descriptor.needs.cpu_millis, 500);
        assert_eq!(descriptor.kinds, [ComponentKind::OciImage].into());
        assert!(descriptor.exclusive);
        assert_eq!(descriptor.max_per_node, 2);
        assert_eq!(descriptor.stop_grace, Some(Span::secs(7)));
        assert_eq!(
            descriptor.annotations,
            r#"{"com":{"lightbend":{"conductr":{"application-ids":["shop"]}}}}"#
        );
        let web = &descriptor.endpoints["web"];
        assert_eq!(web.service_name.as_deref(), Some("orders"));
        assert_eq!(web.acls, r#"[{"http":{"requests":[{"pathBeg":"/orders"}]}}]"#);
        assert_eq!(descriptor.endpoints["remote"].acls, "");
    }
}
