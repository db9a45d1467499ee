//! The OCI distribution protocol, as far as `docker push`, `buildah push`, `skopeo copy` and `conduct`
//! need it. Blobs belong to no repository: [`Rights`] say who sees them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use conduct_api::UPLOADED_HEADER;
use conduct_base::app::App;
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::route::{BODY_TIME_MAX, query_values};
use conduct_client::registry::{MANIFEST_BYTES_MAX, media_type_of};
use conduct_image::{Descriptor, Index, Manifest};
use conduct_io::tasks::spawn_blocking;
use conduct_model::{Blob, Digest, ImageName};
use conduct_node::{Command, View};
use futures_util::StreamExt as _;
use serde_json::json;
use tokio::time::timeout;
use tokio_util::io::ReaderStream;

use crate::images::gather::bring;
use crate::images::rights::{PushedImage, Rights, project_of, visible_images};
use crate::images::staged::{Part, Staged};
use crate::transfers::upload_error;

const PIECE_BYTES: usize = 256 << 10;
/// Between two pieces of a blob.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Every node has the record of each.
const IMAGES_MAX: usize = 2000;
/// Of these, for one token with a scope.
const OWN_IMAGES_MAX: usize = 200;
const DIGEST_HEADER: &str = "docker-content-digest";

enum Resource<'p> {
    Root,
    /// Without a name, a new one.
    Upload(&'p str),
    Blob(&'p str),
    Manifest(&'p str),
}

/// The repository, and what is meant in it.
fn parse(path: &str) -> Option<(&str, Resource<'_>)> {
    let path = path.strip_prefix("/v2/")?;
    if path.is_empty() {
        return Some(("", Resource::Root));
    }
    let (rest, last) = path.rsplit_once('/')?;
    let below = |folder| rest.strip_suffix(folder);
    let upload = below("/blobs/uploads").map(|it| (it, Resource::Upload(last)));
    upload
        .or(below("/blobs").map(|it| (it, Resource::Blob(last))))
        .or(below("/manifests").map(|it| (it, Resource::Manifest(last))))
}

pub fn is_its_path(path: &str) -> bool {
    parse(path).is_some()
}

/// Gives errors the form that other tools understand.
pub async fn for_tools<F: Future<Output = Response>>(
    request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Response {
    let agent = request.headers().get(header::USER_AGENT);
    let is_own = agent.is_some_and(|it| it.as_bytes().starts_with(b"conduct/"));
    let (mut head, mut body) = answer(request).await.into_parts();
    let mut set = |name, value| head.headers.insert(name, HeaderValue::from_static(value));
    set("docker-distribution-api-version", "registry/2.0");
    if let Some(error) = head.extensions.get::<ApiError>().filter(|_| !is_own) {
        let code = match (error.status.as_u16(), error.code) {
            (401, _) => {
                set("www-authenticate", "Basic realm=\"conduct\"");
                "UNAUTHORIZED"
            }
            (403, _) => "DENIED",
            (429, _) => "TOOMANYREQUESTS",
            (_, "digest") => "DIGEST_INVALID",
            (_, "unknown-blob") => "BLOB_UNKNOWN",
            (_, "unknown-image") => "MANIFEST_UNKNOWN",
            _ => "UNSUPPORTED",
        };
        set("content-type", "application/json");
        body = json!({ "errors": [{ "code": code, "message": error.text }] }).to_string().into();
        head.headers.remove(header::CONTENT_LENGTH);
    }
    Response::from_parts(head, body)
}

pub async fn answer(app: App, caller: Caller, request: Request) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let (repository, resource) = parse(head.uri.path()).expect("the router has checked it");
    let view = app.view().await?;
    let rights = Rights::of(&view, &caller);
    let call = Call { app: &app, caller: &caller, view: &view, rights, head: &head, repository };
    match (resource, &head.method) {
        (Resource::Root, &Method::GET | &Method::HEAD) => Ok(axum::Json(json!({})).into_response()),
        (Resource::Blob(name), &Method::GET | &Method::HEAD) => call.read_blob(digest(name)?).await,
        (Resource::Blob(name), &Method::DELETE) => call.drop_blob(digest(name)?),
        (Resource::Manifest(name), &Method::GET | &Method::HEAD) => call.read_manifest(name).await,
        (Resource::Manifest(name), &Method::PUT) => call.write_manifest(name, body).await,
        (Resource::Upload(""), &Method::POST) => call.begin_upload(body).await,
        (
            Resource::Upload(name),
            &Method::GET | &Method::PATCH | &Method::PUT | &Method::DELETE,
        ) => call.upload(name, body).await,
        _ => Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "method-not-allowed",
            "a node only takes images, and removes by itself what no release uses",
        )),
    }
}

fn digest(text: &str) -> Result<Digest, ApiError> {
    let hex = text.strip_prefix("sha256:").or(text.strip_prefix("sha256%3A"));
    hex.and_then(|it| it.parse().ok()).ok_or_else(|| {
        ApiError::new(StatusCode::BAD_REQUEST, "digest", "a digest is sha256: and 64 hex digits")
    })
}

struct Call<'a> {
    app: &'a App,
    caller: &'a Caller,
    view: &'a View,
    rights: Rights,
    head: &'a Parts,
    repository: &'a str,
}

impl Call<'_> {
    fn staged(&self) -> &Arc<Staged> {
        self.app.part::<Staged>()
    }

    fn query_digest(&self, key: &str) -> Result<Option<Digest>, ApiError> {
        query_values(self.head.uri.query(), key).next().map(|it| digest(&it)).transpose()
    }

    /// A blob of this node, or one that the caller sees on another.
    async fn find(&self, digest: Digest) -> Result<(PathBuf, u64), ApiError> {
        if let Some(found) = self.staged().find(&self.rights, digest) {
            return Ok(found);
        }
        let releases = self.view.bundles.values().filter_map(|it| it.descriptor.as_ref());
        let pushed = visible_images(self.view, self.caller);
        let pushed = pushed.flat_map(|(_, it)| [it.layers, it.texts, vec![it.top]].concat());
        let mut known = releases.flat_map(|it| it.layers.clone()).chain(pushed);
        let blob =
            known.find(|it| it.digest == digest && self.rights.visible.contains_key(&digest));
        drop(known);
        let text = format!("this node has no blob {}", digest.short());
        let unknown = ApiError::new(StatusCode::NOT_FOUND, "unknown-blob", text);
        let blob = blob.ok_or_else(|| unknown.clone())?;
        Ok((bring(self.app, &self.rights, blob).await.map_err(|_| unknown)?, blob.bytes))
    }

    async fn read_blob(&self, digest: Digest) -> Result<Response, ApiError> {
        let (path, bytes) = self.find(digest).await?;
        let file = tokio::fs::File::open(path).await.map_err(ApiError::internal)?;
        if self.head.method == Method::GET {
            let what = format!("download the layer {}", digest.short());
            self.app.audit().record_use(self.caller.author.clone(), what).await;
        }
        let headers = [
            ("content-type", "application/octet-stream".to_owned()),
            ("content-length", bytes.to_string()),
            (DIGEST_HEADER, format!("sha256:{digest}")),
        ];
        Ok((headers, Body::from_stream(ReaderStream::with_capacity(file, PIECE_BYTES)))
            .into_response())
    }

    /// What a release or a pushed image uses stays.
    fn drop_blob(&self, digest: Digest) -> Result<Response, ApiError> {
        if let Some((_, bytes)) = self.staged().find(&self.rights, digest) {
            let released = self.staged().release(self.view, &[Blob { digest, bytes }]);
            released.map_err(upload_error)?;
        }
        Ok(StatusCode::ACCEPTED.into_response())
    }

    fn created(&self, folder: &str, digest: Digest) -> Response {
        let location = format!("/v2/{}/{folder}/sha256:{digest}", self.repository);
        let headers = [("location", location), (DIGEST_HEADER, format!("sha256:{digest}"))];
        (StatusCode::CREATED, headers).into_response()
    }

    async fn begin_upload(&self, body: Body) -> Result<Response, ApiError> {
        if let Some(digest) = self.query_digest("mount")?
            && self.find(digest).await.is_ok()
        {
            return Ok(self.created("blobs", digest));
        }
        self.upload(&format!("{:032x}", random_id().as_u128()), body).await
    }

    /// A client can choose the name of its upload. With a digest, the request completes it.
    async fn upload(&self, name: &str, body: Body) -> Result<Response, ApiError> {
        if !(1..=64).contains(&name.len()) || !name.bytes().all(|it| it.is_ascii_hexdigit()) {
            return Err(ApiError::not_found("there is no such upload"));
        }
        let (method, mut part) = (&self.head.method, self.staged().open(&self.rights, name).await?);
        let range = self.head.headers.get(header::CONTENT_RANGE).and_then(|it| it.to_str().ok());
        let offset =
            range.and_then(|it| it.trim_start_matches("bytes ").split('-').next()?.parse().ok());
        if *method == Method::DELETE || offset == Some(0) && part.length_bytes() > 0 {
            part = part.discard().await?;
        } else if offset.is_some_and(|it: u64| it != part.length_bytes()) {
            let text = format!("the upload goes on at byte {}", part.length_bytes());
            return Err(ApiError::new(StatusCode::RANGE_NOT_SATISFIABLE, "range", text));
        }
        let is_write = [Method::POST, Method::PATCH, Method::PUT].contains(method);
        if is_write {
            part = receive(part, body).await?;
        }
        if let Some(digest) = self.query_digest("digest")?.filter(|_| is_write) {
            part.finish(&self.rights, digest).await?;
            return Ok(self.created("blobs", digest));
        }
        let headers = [
            ("location", format!("/v2/{}/blobs/uploads/{name}", self.repository)),
            ("range", format!("0-{}", part.length_bytes().saturating_sub(1))),
            ("docker-upload-uuid", name.to_owned()),
            (UPLOADED_HEADER, part.length_bytes().to_string()),
        ];
        Ok((if is_write { StatusCode::ACCEPTED } else { StatusCode::NO_CONTENT }, headers)
            .into_response())
    }

    /// As the client has written it.
    fn image(&self, tag: &str) -> Result<ImageName, ApiError> {
        let host = self.head.headers.get(header::HOST).and_then(|it| it.to_str().ok());
        let host = host.or(self.head.uri.authority().map(Authority::as_str)).unwrap_or_default();
        format!("{host}/{}:{tag}", self.repository).parse().map_err(ApiError::malformed)
    }

    async fn read_text(&self, digest: Digest) -> Result<Vec<u8>, ApiError> {
        match self.find(digest).await? {
            (path, ..=MANIFEST_BYTES_MAX) => {
                tokio::fs::read(path).await.map_err(ApiError::internal)
            }
            _ => Err(ApiError::too_large(MANIFEST_BYTES_MAX)),
        }
    }

    async fn read_manifest(&self, reference: &str) -> Result<Response, ApiError> {
        let unknown =
            ApiError::new(StatusCode::NOT_FOUND, "unknown-image", "there is no such image");
        let digest = match digest(reference) {
            Ok(digest) => digest,
            Err(_) => {
                let name = self.image(reference)?.to_string();
                let found = visible_images(self.view, self.caller).find(|(own, _)| *own == name);
                found.ok_or_else(|| unknown.clone())?.1.top.digest
            }
        };
        let text = self.read_text(digest).await.map_err(|_| unknown)?;
        let headers =
            [("content-type", media_type_of(&text)), (DIGEST_HEADER, format!("sha256:{digest}"))];
        Ok((headers, text).into_response())
    }

    async fn write_manifest(&self, reference: &str, body: Body) -> Result<Response, ApiError> {
        let expected = digest(reference).ok();
        let name = self.image(if expected.is_some() { "latest" } else { reference })?;
        self.caller.check_system(project_of(&name))?;
        // The name comes from the client, and would hide the image of another registry.
        let port =
            name.registry.rsplit_once(':').and_then(|(_, it)| it.parse().ok()).unwrap_or(443);
        if self.caller.person.role < Role::Admin && !self.app.settings.own_ports().contains(&port) {
            let text = format!(
                "only an administrator can push through the port {port}; use the control port"
            );
            return Err(ApiError::new(StatusCode::FORBIDDEN, "role", text));
        }
        let text = timeout(BODY_TIME_MAX, to_bytes(body, MANIFEST_BYTES_MAX as usize)).await;
        let text = text
            .map_err(|_| ApiError::too_slow())?
            .map_err(|_| ApiError::too_large(MANIFEST_BYTES_MAX))?;
        let top = Blob { digest: Digest::of(&text), bytes: text.len() as u64 };
        let (texts, layers) = (Vec::new(), Vec::new());
        let mut image = PushedImage { node: self.app.own, at: wall(), top, texts, layers };
        match serde_json::from_slice::<Index>(&text).ok().filter(|it| !it.manifests.is_empty()) {
            None => self.add_manifest(&text, &mut image).await?,
            Some(list) => {
                for named in &list.manifests {
                    let manifest = self.check_blob(named).await?;
                    self.add_manifest(&self.read_text(manifest.digest).await?, &mut image).await?;
                    image.texts.push(manifest);
                }
            }
        }
        let part =
            self.staged().open(&self.rights, &format!("{:032x}", random_id().as_u128())).await?;
        part.write(text).await?.finish(&self.rights, expected.unwrap_or(top.digest)).await?;
        if expected.is_none() {
            self.store(&name.to_string(), image).await?;
        }
        Ok(self.created("manifests", top.digest))
    }

    async fn add_manifest(&self, text: &[u8], image: &mut PushedImage) -> Result<(), ApiError> {
        let manifest: Manifest = serde_json::from_slice(text).map_err(|why| {
            ApiError::malformed(format!("this is no manifest of an image: {why}"))
        })?;
        if image.texts.len() + image.layers.len() + manifest.layers.len() > Blob::LAYERS_MAX {
            return Err(ApiError::malformed(format!(
                "an image has at most {} blobs",
                Blob::LAYERS_MAX
            )));
        }
        let config = self.check_blob(&manifest.config).await?;
        if config.bytes > MANIFEST_BYTES_MAX {
            return Err(ApiError::too_large(MANIFEST_BYTES_MAX));
        }
        image.texts.push(config);
        for layer in &manifest.layers {
            image.layers.push(self.check_blob(layer).await?);
        }
        Ok(())
    }

    async fn check_blob(&self, named: &Descriptor) -> Result<Blob, ApiError> {
        let blob = named.to_blob().map_err(ApiError::malformed)?;
        match self.find(blob.digest).await {
            Ok((_, bytes)) if bytes == blob.bytes => Ok(blob),
            _ => {
                Err(ApiError::malformed(format!("the blob {} was not pushed", blob.digest.short())))
            }
        }
    }

    async fn store(&self, name: &str, image: PushedImage) -> Result<(), ApiError> {
        let objects = &self.view.objects;
        let (count, most) =
            match self.caller.sees_all() || objects.count::<PushedImage>() >= IMAGES_MAX {
                true => (objects.count::<PushedImage>(), IMAGES_MAX),
                false => (visible_images(self.view, self.caller).count(), OWN_IMAGES_MAX),
            };
        if count >= most && objects.version::<PushedImage>(name).is_none() {
            let text =
                format!("there are {most} pushed images, which is the most: use a tag again");
            return Err(ApiError::new(StatusCode::FORBIDDEN, "full", text));
        }
        let (staged, command) = (Arc::clone(self.staged()), Command::set(name, &image));
        let kept = spawn_blocking(move || staged.keep(image.digests())).await;
        kept.map_err(ApiError::internal)?.map_err(upload_error)?;
        self.app.change(self.caller.clone(), "push", name, command).await.map(drop)
    }
}

/// What has come stays if the client goes away.
async fn receive(mut part: Part, body: Body) -> Result<Part, ApiError> {
    let (mut pieces, mut arrived) = (body.into_data_stream(), BytesMut::new());
    loop {
        let piece = timeout(PAUSE_MAX, pieces.next()).await.map_err(|_| ApiError::too_slow())?;
        let piece = piece.transpose().map_err(|_| ApiError::malformed("the upload broke off"))?;
        arrived.extend_from_slice(piece.as_deref().unwrap_or_default());
        if arrived.len() >= PIECE_BYTES || piece.is_none() && !arrived.is_empty() {
            part = part.write(arrived.split().freeze()).await?;
        }
        if piece.is_none() {
            return Ok(part);
        }
    }
}
