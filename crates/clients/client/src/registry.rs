//! Images and bundles in registries that speak the OCI distribution protocol.
//!
//! Everything that was fetched is kept by its digest, and so is what each name meant last. So an
//! image is fetched once, and can be used again without a network.

use std::fs;
use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use conduct_api::{ImagePart, ImageSource, RegistryLogin};
use conduct_model::{Blob, Digest, is_tag};
pub use conduct_model::{HUB, ImageName, ImageNameError, registry_name};
use reqwest::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, RANGE, WWW_AUTHENTICATE};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest as _, Sha256};

use crate::client::{Answer, Client};
use crate::error::ClientError;
use crate::target::Credentials;
use crate::transfer::{ByteCounter, FILE_ANSWER_MAX, PIECE_BYTES, file_body, is_plain_loopback};
pub use crate::web::AddressFilter;
use crate::web::{Web, location, parse_url, successful};

/// With this user name, Docker marks a password that is an OAuth 2 refresh token.
pub(crate) const IDENTITY_TOKEN_USER: &str = "<token>";

/// The type of a bundle as an artifact. It is the type of the empty config, too: registries older
/// than OCI 1.1 look for it there.
const BUNDLE_TYPE: &str = "application/vnd.conduct.bundle.v1+json";
const BUNDLE_LAYER: &str = "application/vnd.conduct.bundle.layer.v1+zip";
/// What `docker compose publish` pushes.
const COMPOSE_LAYER: &str = "application/vnd.docker.compose.file+yaml";

/// Also of the configuration of an image.
pub const MANIFEST_BYTES_MAX: u64 = 4 * 1024 * 1024;
const LAYERS_MAX: usize = 512;
/// A list of images may contain lists.
const LIST_DEPTH_MAX: usize = 3;

const LISTS: [&str; 2] = [
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
];
const MANIFESTS: [&str; 2] = [
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
];

/// Points to a blob. The fields are those of the OCI specification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    #[serde(with = "sha256")]
    digest: Digest,
    size: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    platform: Option<Platform>,
}

/// The kind of machine for which an image is built.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// For example `linux`.
    #[serde(default)]
    pub os: String,
    /// For example `amd64`.
    #[serde(default)]
    pub architecture: String,
    /// For example `v7`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

#[derive(Deserialize)]
struct List {
    manifests: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Manifest {
    config: Descriptor,
    layers: Vec<Descriptor>,
}

mod sha256 {
    use super::{Deserialize, Deserializer, Digest, Serializer};

    pub(super) fn serialize<S: Serializer>(
        digest: &Digest,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("sha256:{digest}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Digest, D::Error> {
        let text = String::deserialize(deserializer)?;
        let digest = text.strip_prefix("sha256:").and_then(|hex| hex.parse().ok());
        digest.ok_or_else(|| serde::de::Error::custom("a digest is a sha256"))
    }
}

/// A folder with what was fetched.
#[derive(Debug, Clone)]
pub struct ImageCache {
    folder: PathBuf,
}

impl ImageCache {
    pub fn new(folder: impl Into<PathBuf>) -> ImageCache {
        let folder = folder.into();
        ImageCache { folder }
    }

    pub fn blob(&self, digest: Digest) -> PathBuf {
        self.folder.join("blobs").join(digest.to_string())
    }

    /// Blobs get their names when they are complete, so the size proves enough.
    fn has(&self, blob: Blob) -> bool {
        let metadata = fs::metadata(self.blob(blob.digest));
        metadata.is_ok_and(|it| it.is_file() && it.len() == blob.bytes)
    }

    fn read(&self, digest: Digest) -> Option<Vec<u8>> {
        let bytes = fs::read(self.blob(digest)).ok()?;
        (Digest::of(&bytes) == digest).then_some(bytes)
    }

    fn write(&self, bytes: &[u8]) -> Result<(), ClientError> {
        let (folder, path) = (self.folder.join("blobs"), self.blob(Digest::of(bytes)));
        let write = || {
            fs::create_dir_all(&folder)?;
            let mut file = tempfile::Builder::new().prefix(".fetching-").tempfile_in(&folder)?;
            file.write_all(bytes)?;
            Ok(file.persist(&path).map(drop)?)
        };
        write().map_err(unwritable(&path))
    }

    /// Where it is written what a name meant last.
    fn name(&self, image: &ImageName) -> PathBuf {
        let name = Digest::of(image.to_string().as_bytes());
        self.folder.join("names").join(name.to_string())
    }
}

fn unwritable(path: &Path) -> impl FnOnce(io::Error) -> ClientError {
    let path = path.to_owned();
    move |source| ClientError::File { path, action: "write", source }
}

fn unusable(image: &ImageName, why: impl Into<String>) -> ClientError {
    ClientError::Image { image: image.to_string(), why: why.into() }
}

fn parsed<T: serde::de::DeserializeOwned>(
    bytes: &[u8],
    expected: &'static str,
) -> Result<T, ClientError> {
    serde_json::from_slice(bytes).map_err(|source| ClientError::Malformed {
        url: "the registry".to_owned(),
        expected,
        source,
    })
}

/// Gets one image into the cache.
#[derive(Debug)]
pub struct Pull<'a> {
    image: &'a ImageName,
    cache: &'a ImageCache,
    way: Way<'a>,
}

#[derive(Debug)]
enum Way<'a> {
    /// Only the cache may be used.
    Offline,
    Registry(Box<Registry>),
    /// A node reads manifests and configurations.
    Cluster(&'a Client, ImageSource),
}

/// An image for one platform. Its manifest and its configuration are in the cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pulled {
    /// Digest of the manifest.
    pub digest: Digest,
    pub content: Content,
    pub config: Digest,
    pub layers: Vec<Blob>,
    tag: String,
    manifest: Descriptor,
}

/// What a name in a registry stands for. The digests are those of [`ImageCache::blob`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Image,
    /// The archive of a bundle or a configuration.
    Bundle(Digest),
    ComposeFile(Digest),
}

impl<'a> Pull<'a> {
    pub fn new(
        image: &'a ImageName,
        cache: &'a ImageCache,
        credentials: Option<Credentials>,
    ) -> Result<Pull<'a>, ClientError> {
        let registry = Registry::for_image(image, credentials)?;
        Ok(Pull { image, cache, way: Way::Registry(Box::new(registry)) })
    }

    /// Uses only what was fetched before.
    pub fn offline(image: &'a ImageName, cache: &'a ImageCache) -> Pull<'a> {
        Pull { image, cache, way: Way::Offline }
    }

    /// For an image that was pushed to a node, or whose registry only nodes reach. It gets no layers.
    pub fn through(
        cluster: &'a Client,
        (image, source): (&'a ImageName, ImageSource),
        cache: &'a ImageCache,
    ) -> Pull<'a> {
        Pull { image, cache, way: Way::Cluster(cluster, source) }
    }

    /// Gets the image with its layers.
    pub async fn run(
        &self,
        platform: &Platform,
        counter: &ByteCounter,
    ) -> Result<Pulled, ClientError> {
        let pulled = self.descend(self.named().await?, platform).await?;
        for layer in &pulled.layers {
            self.fetch_layer(*layer, counter).await?;
        }
        Ok(pulled)
    }

    /// Gets the image without its layers, for each of the platforms that it is made for. The tag is
    /// resolved once for all.
    pub async fn resolve(&self, platforms: &[Platform]) -> Result<Vec<Pulled>, ClientError> {
        let (named, mut found, mut misfit) = (self.named().await?, Vec::new(), None);
        for platform in platforms {
            match self.descend(named.clone(), platform).await {
                Ok(pulled) if found.contains(&pulled) => {}
                Ok(pulled) => found.push(pulled),
                Err(error @ ClientError::Image { .. }) => misfit = Some(error),
                Err(error) => return Err(error),
            }
        }
        misfit.filter(|_| found.is_empty()).map_or(Ok(found), Err)
    }

    async fn descend(
        &self,
        (mut manifest, mut bytes): (Descriptor, Vec<u8>),
        platform: &Platform,
    ) -> Result<Pulled, ClientError> {
        let mut depth = 0;
        while is_list(&manifest, &bytes) {
            depth += 1;
            if depth > LIST_DEPTH_MAX {
                return Err(unusable(self.image, "it is a list of lists of images"));
            }
            let list: List = parsed(&bytes, "a list of images")?;
            manifest = choose(self.image, &list, platform)?;
            bytes = self.fetch_text(ImagePart::Manifest(manifest.digest)).await?;
        }
        let Manifest { config, layers } = parsed(&bytes, "a manifest")?;
        if layers.len() > LAYERS_MAX {
            let why = format!("it has more than {LAYERS_MAX} layers");
            return Err(unusable(self.image, why));
        }
        let content = match layers.as_slice() {
            [one] if one.media_type == BUNDLE_LAYER => Content::Bundle(one.digest),
            [one] if one.media_type == COMPOSE_LAYER => Content::ComposeFile(one.digest),
            all if all.iter().any(|layer| layer.media_type == COMPOSE_LAYER) => {
                let why =
                    "Compose projects of several files are not supported; merge them into one";
                return Err(unusable(self.image, why));
            }
            _ => Content::Image,
        };
        self.fetch_text(ImagePart::Blob(config.digest)).await?;
        Ok(Pulled {
            digest: manifest.digest,
            content,
            config: config.digest,
            layers: layers.iter().map(|it| Blob { digest: it.digest, bytes: it.size }).collect(),
            tag: self.image.tag.clone(),
            manifest,
        })
    }

    fn never_fetched(&self) -> ClientError {
        let why = "it was never fetched, and --offline forbids to".to_owned();
        ClientError::ImageMissing { image: self.image.to_string(), why }
    }

    /// What the image's name means: a manifest or a list of them.
    async fn named(&self) -> Result<(Descriptor, Vec<u8>), ClientError> {
        let path = self.cache.name(self.image);
        let last = fs::read_to_string(&path).ok().and_then(|text| text.parse().ok());
        let known = match &self.way {
            _ if self.image.digest.is_some() => self.image.digest,
            Way::Offline => last,
            // Registries do not count this question as a pull. An error comes again below.
            Way::Registry(registry) if last.is_some() => {
                match registry.digest(&self.image.tag).await {
                    Err(error) if error.is_connection() => return Err(error),
                    digest => digest.ok(),
                }
            }
            Way::Registry(_) | Way::Cluster(..) => None,
        };
        let fetched = self.fetch_text(known.map_or(ImagePart::Named, ImagePart::Manifest)).await;
        let bytes = fetched.map_err(|error| match error.status() {
            Some(404) => {
                let why = "the registry has no such image".to_owned();
                ClientError::ImageMissing { image: self.image.to_string(), why }
            }
            _ => error,
        })?;
        let (digest, size) = (Digest::of(&bytes), bytes.len() as u64);
        fs::create_dir_all(self.cache.folder.join("names"))
            .and_then(|()| fs::write(&path, digest.to_string()))
            .map_err(unwritable(&path))?;
        let media_type = media_type_of(&bytes);
        Ok((Descriptor { media_type, digest, size, platform: None }, bytes))
    }

    /// A manifest or a configuration.
    async fn fetch_text(&self, part: ImagePart) -> Result<Vec<u8>, ClientError> {
        let expected = part.digest();
        if let Some(bytes) = expected.and_then(|it| self.cache.read(it)) {
            return Ok(bytes);
        }
        let mut answer = match &self.way {
            Way::Offline => return Err(self.never_fetched()),
            Way::Registry(registry) => registry.open(self.image, part, 0).await?,
            Way::Cluster(client, source) => client.image_part(source, part).await?,
        };
        answer.limits.answer_bytes = MANIFEST_BYTES_MAX;
        let bytes = answer.bytes().await?.to_vec();
        let digest = Digest::of(&bytes);
        self.check(&self.image.to_string(), expected.unwrap_or(digest), digest)?;
        self.cache.write(&bytes)?;
        Ok(bytes)
    }

    /// Goes on where an earlier try has stopped. Returns the file in the cache.
    pub async fn fetch_layer(
        &self,
        layer: Blob,
        counter: &ByteCounter,
    ) -> Result<PathBuf, ClientError> {
        let path = self.cache.blob(layer.digest);
        if self.cache.has(layer) {
            return Ok(path);
        }
        let Way::Registry(registry) = &self.way else { return Err(self.never_fetched()) };
        let (part, mut hash) = (path.with_extension("part"), Sha256::new());
        let mut open = || {
            let mut file = fs::File::options().read(true).append(true).create(true).open(&part)?;
            // Another command may fetch the same layer.
            file.lock()?;
            let (mut piece, mut bytes) = (vec![0; PIECE_BYTES], 0);
            while let count @ 1.. = file.read(&mut piece)? {
                hash.update(&piece[..count]);
                bytes += count as u64;
            }
            Ok((file, bytes))
        };
        let (mut file, offset) = open().map_err(unwritable(&part))?;
        if self.cache.has(layer) {
            return Ok(path);
        }
        let mut room = layer.bytes.saturating_sub(offset);
        let write = |piece: &[u8]| {
            room = room.checked_sub(piece.len() as u64).ok_or(io::ErrorKind::FileTooLarge)?;
            hash.update(piece);
            counter.add(piece.len());
            file.write_all(piece)
        };
        if offset < layer.bytes {
            registry
                .read(self.image, ImagePart::Blob(layer.digest), offset, (&part, write))
                .await?;
        }
        let actual = Digest::from_bytes(hash.finalize().into());
        let checked = self.check(&format!("a layer of {}", self.image), layer.digest, actual);
        if checked.is_ok() { fs::rename(&part, &path) } else { fs::remove_file(&part) }
            .map_err(unwritable(&part))?;
        checked.map(|()| path)
    }

    fn check(&self, what: &str, expected: Digest, actual: Digest) -> Result<(), ClientError> {
        if expected == actual {
            return Ok(());
        }
        Err(ClientError::Digest {
            what: what.to_owned(),
            expected: expected.to_string(),
            actual: actual.to_string(),
        })
    }
}

/// Early tools wrote no type into their manifests.
pub fn media_type_of(manifest: &[u8]) -> String {
    let json: serde_json::Value = serde_json::from_slice(manifest).unwrap_or_default();
    let usual = if json["manifests"].is_array() { LISTS[0] } else { MANIFESTS[0] };
    json["mediaType"].as_str().unwrap_or(usual).to_owned()
}

/// Writes a part of an image to `out`, from `offset` on. Its digest is not checked. `filter` also applies
/// to redirects and token servers.
pub async fn read_part(
    ImageSource { image, login }: ImageSource,
    (part, offset): (ImagePart, u64),
    filter: Option<AddressFilter>,
    out: &mut impl Write,
) -> Result<(), ClientError> {
    let name = image
        .parse()
        .map_err(|why: ImageNameError| ClientError::Image { image, why: why.to_string() })?;
    let login =
        login.map(|RegistryLogin { username, password }| Credentials { username, password });
    let out = (Path::new("the output"), |piece: &[u8]| out.write_all(piece));
    let registry = Registry { web: Web::with_filter(filter), ..Registry::for_image(&name, login)? };
    registry.read(&name, part, offset, out).await
}

/// Whether a name leads to the machine that uses it.
pub fn is_on_loopback(image: &ImageName) -> bool {
    api_url(&image.registry).starts_with("http://")
}

fn is_list(manifest: &Descriptor, bytes: &[u8]) -> bool {
    let media_type = manifest.media_type.as_str();
    // Some registries send everything as plain JSON.
    LISTS.contains(&media_type)
        || !MANIFESTS.contains(&media_type) && serde_json::from_slice::<List>(bytes).is_ok()
}

/// The manifest of a list that fits the platform. When no variant is wanted, the plain one is best.
fn choose(image: &ImageName, list: &List, wanted: &Platform) -> Result<Descriptor, ClientError> {
    let offered = || {
        let all = list.manifests.iter();
        all.filter_map(|it| Some((it, it.platform.as_ref()?)))
    };
    let fitting = offered().filter(|(_, it)| {
        let is_variant = wanted.variant.is_none() || wanted.variant == it.variant;
        it.os == wanted.os && it.architecture == wanted.architecture && is_variant
    });
    let fitting: Vec<_> = fitting.collect();
    let is_plain = |it: &Platform| matches!(it.variant.as_deref(), None | Some("v8"));
    let plain = fitting.iter().find(|(_, it)| is_plain(it));
    if let Some((best, _)) = plain.or(fitting.last()) {
        return Ok((*best).clone());
    }
    let offered = offered().filter(|(_, it)| it.os != "unknown");
    let offered = offered.map(|(_, it)| {
        let variant = it.variant.as_ref().map(|it| format!("/{it}"));
        format!("{}/{}{}", it.os, it.architecture, variant.unwrap_or_default())
    });
    let offered = offered.collect::<Vec<_>>().join(", ");
    let Platform { os, architecture, .. } = wanted;
    let why = format!("it is made for {offered}, not for {os}/{architecture}");
    Err(unusable(image, why))
}

impl Pulled {
    /// Writes the image into `folder` as an OCI image layout.
    pub fn lay_out(&self, cache: &ImageCache, folder: &Path) -> Result<(), ClientError> {
        let to = folder.join("blobs").join("sha256");
        fs::create_dir_all(&to).map_err(unwritable(&to))?;
        // An image may have the same layer twice.
        let blobs = self.layers.iter().map(|it| it.digest).chain([self.digest, self.config]);
        for digest in blobs.collect::<conduct_model::SortedSet<_>>() {
            let (from, to) = (cache.blob(digest), to.join(digest.to_string()));
            fs::hard_link(&from, &to)
                .or_else(|_| fs::copy(&from, &to).map(drop))
                .map_err(unwritable(&to))?;
        }
        let index = serde_json::json!({
            "schemaVersion": 2,
            "manifests": [{
                "mediaType": self.manifest.media_type,
                "digest": format!("sha256:{}", self.digest),
                "size": self.manifest.size,
                "annotations": { "org.opencontainers.image.ref.name": self.tag },
            }],
        });
        let layout = serde_json::json!({ "imageLayoutVersion": "1.0.0" });
        for (name, value) in [("index.json", index), ("oci-layout", layout)] {
            let path = folder.join(name);
            fs::write(&path, value.to_string()).map_err(unwritable(&path))?;
        }
        Ok(())
    }
}

/// The archive of a bundle or a configuration, to be stored in a registry as an artifact.
#[derive(Debug)]
pub struct Push<'a> {
    pub path: &'a Path,
    /// The size without the trailer, so that the layer has the digest of the bundle.
    pub bytes: u64,
    pub digest: Digest,
    /// What tools such as `oras pull` call the file.
    pub file_name: String,
}

impl Push<'_> {
    /// Returns the digest of the manifest, which depends only on the archive.
    pub async fn run(
        &self,
        name: &ImageName,
        more_tags: &[String],
        credentials: Option<Credentials>,
        counter: &ByteCounter,
    ) -> Result<Digest, ClientError> {
        const CONFIG: &[u8] = b"{}";
        if let Some(tag) = more_tags.iter().find(|tag| !is_tag(tag)) {
            return Err(unusable(name, format!("{tag} is too long for a tag")));
        }
        let registry = Registry::for_image(name, credentials)?;
        if let Some(upload) = registry.begin_upload(Digest::of(CONFIG)).await? {
            registry.answer(registry.web.send(upload.body(CONFIG)).await?).await?;
        }
        if let Some(upload) = registry.begin_upload(self.digest).await? {
            let body = file_body(self.path, 0..self.bytes, counter).await?;
            let upload = upload.header(CONTENT_LENGTH, self.bytes).body(body);
            registry.answer(registry.web.upload(upload, counter).await?).await?;
        }
        let manifest = serde_json::json!({
            "schemaVersion": 2,
            "mediaType": MANIFESTS[0],
            "artifactType": BUNDLE_TYPE,
            "config": {
                "mediaType": BUNDLE_TYPE,
                "digest": format!("sha256:{}", Digest::of(CONFIG)),
                "size": CONFIG.len(),
            },
            "layers": [{
                "mediaType": BUNDLE_LAYER,
                "digest": format!("sha256:{}", self.digest),
                "size": self.bytes,
                "annotations": { "org.opencontainers.image.title": self.file_name },
            }],
        });
        let manifest = manifest.to_string();
        for tag in std::iter::once(&name.tag).chain(more_tags) {
            let request = registry.request(Method::PUT, &format!("manifests/{tag}"))?;
            let request = request.header(CONTENT_TYPE, MANIFESTS[0]).body(manifest.clone());
            registry.answer(registry.send(request).await?).await?;
        }
        Ok(Digest::of(manifest.as_bytes()))
    }
}

/// All tags of the repository of an image.
pub async fn tags(
    image: &ImageName,
    credentials: Option<Credentials>,
) -> Result<Vec<String>, ClientError> {
    const PAGES_MAX: usize = 100;
    #[derive(Deserialize)]
    struct Page {
        tags: Option<Vec<String>>,
    }
    let (registry, mut tags) = (Registry::for_image(image, credentials)?, Vec::new());
    let mut query = "n=1000".to_owned();
    for _ in 0..PAGES_MAX {
        let answer = registry.get(&format!("tags/list?{query}"), "application/json").await?;
        // Only the query of the link is used, so that the login goes to no other place.
        let link = answer.response.headers().get("link").and_then(|it| it.to_str().ok());
        let next = link.and_then(|it| Some(it.split_once('?')?.1.split_once('>')?.0.to_owned()));
        tags.extend(answer.json::<Page>("a list of tags").await?.tags.unwrap_or_default());
        match next {
            Some(next) => query = next,
            None => return Ok(tags),
        }
    }
    Err(registry.error("the registry has too many tags to list"))
}

/// What the tag of an image means now. Registries do not count this as a pull.
pub async fn digest(
    image: &ImageName,
    credentials: Option<Credentials>,
) -> Result<Digest, ClientError> {
    Registry::for_image(image, credentials)?.digest(&image.tag).await
}

/// Fails with [`ClientError::ImageHidden`] if the registry refuses the login.
pub async fn check_login(registry: &str, credentials: Credentials) -> Result<(), ClientError> {
    let (subject, url) = (registry.to_owned(), api_url(registry));
    Registry::new(subject, &url, Some(credentials))?.get("", "*/*").await.map(drop)
}

fn api_url(registry: &str) -> String {
    let host = if registry == HUB { "registry-1.docker.io" } else { registry };
    // A registry on this machine has no certificate that anybody could verify.
    let plain = format!("http://{host}/v2/");
    if is_plain_loopback(&plain) { plain } else { format!("https://{host}/v2/") }
}

/// Sends requests to a registry, and logs in when the registry asks for it.
#[derive(Debug)]
struct Registry {
    /// The image or registry that errors name.
    subject: String,
    credentials: Option<Credentials>,
    web: Web,
    /// `https://host/v2/repository/`
    url: Url,
    /// Known once the registry has refused a request without it.
    authorization: Mutex<Option<Authorization>>,
}

#[derive(Debug, Clone)]
enum Authorization {
    Password,
    Token(String),
}

/// How a registry wants to know who asks.
#[derive(Debug, PartialEq, Eq)]
enum Challenge {
    /// By name and password.
    Basic,
    /// By a token that `realm` gives, for these parameters.
    Bearer { realm: String, parameters: Vec<(String, String)> },
}

impl Challenge {
    /// Reads a value of `WWW-Authenticate`.
    fn parse(text: &str) -> Option<Challenge> {
        let (scheme, mut rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
        if scheme.eq_ignore_ascii_case("basic") {
            return Some(Challenge::Basic);
        }
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        let (mut realm, mut parameters) = (None, Vec::new());
        while let Some((name, after)) = rest.split_once('=') {
            let (value, next) = match after.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
                None => after.split_once(',').unwrap_or((after, "")),
            };
            match name.trim_matches([' ', ',']).to_ascii_lowercase().as_str() {
                "realm" => realm = Some(value.to_owned()),
                name @ ("service" | "scope") => {
                    parameters.push((name.to_owned(), value.to_owned()));
                }
                _ => {}
            }
            rest = next;
        }
        Some(Challenge::Bearer { realm: realm?, parameters })
    }
}

/// Reads any text as `WWW-Authenticate`, for fuzz targets.
#[doc(hidden)]
pub fn fuzz_challenge(text: &str) {
    let _ = Challenge::parse(text);
}

impl Registry {
    fn new(
        subject: String,
        url: &str,
        credentials: Option<Credentials>,
    ) -> Result<Registry, ClientError> {
        let (web, url) = (Web::default(), parse_url(url)?);
        Ok(Registry { subject, credentials, web, url, authorization: Mutex::new(None) })
    }

    fn for_image(
        image: &ImageName,
        credentials: Option<Credentials>,
    ) -> Result<Registry, ClientError> {
        let url = format!("{}{}/", api_url(&image.registry), image.repository);
        Registry::new(image.to_string(), &url, credentials)
    }

    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder, ClientError> {
        self.web.request(method, &parse_url(&format!("{}{path}", self.url))?)
    }

    async fn get(&self, path: &str, accept: &str) -> Result<Answer, ClientError> {
        let request = self.request(Method::GET, path)?.header(ACCEPT, accept);
        self.answer(self.send(request).await?).await
    }

    async fn digest(&self, tag: &str) -> Result<Digest, ClientError> {
        let (path, accept) = (format!("manifests/{tag}"), [LISTS, MANIFESTS].concat().join(", "));
        let request = self.request(Method::HEAD, &path)?.header(ACCEPT, &accept);
        let answer = self.answer(self.send(request).await?).await?;
        let named = answer.response.headers().get("docker-content-digest");
        match named.and_then(|it| it.to_str().ok()?.strip_prefix("sha256:")?.parse().ok()) {
            Some(digest) => Ok(digest),
            None => Ok(Digest::of(&self.get(&path, &accept).await?.bytes().await?)),
        }
    }

    /// A registry may ignore `offset`.
    async fn open(
        &self,
        image: &ImageName,
        part: ImagePart,
        offset: u64,
    ) -> Result<Answer, ClientError> {
        let manifests = [LISTS, MANIFESTS].concat().join(", ");
        let (path, accept) = match part {
            ImagePart::Named => (format!("manifests/{}", image.tag), &*manifests),
            ImagePart::Manifest(digest) => (format!("manifests/sha256:{digest}"), &*manifests),
            ImagePart::Blob(digest) => (format!("blobs/sha256:{digest}"), "*/*"),
        };
        let mut request = self.request(Method::GET, &path)?.header(ACCEPT, accept);
        if offset > 0 {
            request = request.header(RANGE, format!("bytes={offset}-"));
        }
        self.answer(self.send(request).await?).await
    }

    /// `file` names in errors where the bytes go.
    async fn read(
        &self,
        image: &ImageName,
        part: ImagePart,
        offset: u64,
        (file, mut write): (&Path, impl FnMut(&[u8]) -> io::Result<()>),
    ) -> Result<(), ClientError> {
        let mut answer = self.open(image, part, offset).await?;
        let is_whole = answer.response.status() != StatusCode::PARTIAL_CONTENT;
        let mut surplus = if is_whole { offset } else { 0 };
        while let Some(piece) = answer.piece(FILE_ANSWER_MAX).await? {
            let skipped = surplus.min(piece.len() as u64);
            surplus -= skipped;
            write(&piece[skipped as usize..]).map_err(unwritable(file))?;
        }
        Ok(())
    }

    /// The request that uploads a blob, without its body. `None` if the registry has the blob.
    async fn begin_upload(&self, digest: Digest) -> Result<Option<RequestBuilder>, ClientError> {
        let request = self.request(Method::HEAD, &format!("blobs/sha256:{digest}"))?;
        if self.send(request).await?.status().is_success() {
            return Ok(None);
        }
        let request = self.request(Method::POST, "blobs/uploads/")?.header(CONTENT_LENGTH, 0);
        let answer = self.answer(self.send(request).await?).await?;
        let url = location(&answer.response).filter(|url| self.is_confidential(url));
        let mut url =
            url.ok_or_else(|| self.error("the registry names no https URL for the upload"))?;
        url.query_pairs_mut().append_pair("digest", &format!("sha256:{digest}"));
        let request = self.web.request(Method::PUT, &url)?;
        let request = request.header(CONTENT_TYPE, "application/octet-stream");
        Ok(Some(if url.origin() == self.url.origin() { self.authorized(request) } else { request }))
    }

    async fn send(&self, request: RequestBuilder) -> Result<Response, ClientError> {
        let copy = request.try_clone().expect("the body is in memory");
        let response = self.web.send(self.authorized(request)).await?;
        // A server to which the registry redirects must not choose where the password goes.
        if response.status() != StatusCode::UNAUTHORIZED
            || response.url().origin() != self.url.origin()
        {
            return Ok(response);
        }
        let mut challenges = response.headers().get_all(WWW_AUTHENTICATE).iter();
        let authorization = match challenges.find_map(|it| Challenge::parse(it.to_str().ok()?)) {
            None => return Ok(response),
            Some(Challenge::Basic) => Authorization::Password,
            Some(Challenge::Bearer { realm, parameters }) => {
                Authorization::Token(self.fetch_token(&realm, parameters).await?)
            }
        };
        *self.authorization.lock().unwrap_or_else(PoisonError::into_inner) = Some(authorization);
        self.web.send(self.authorized(copy)).await
    }

    async fn fetch_token(
        &self,
        realm: &str,
        mut parameters: Vec<(String, String)>,
    ) -> Result<String, ClientError> {
        let mut url = parse_url(realm)?;
        if !self.is_confidential(&url) {
            return Err(self.error("the registry wants the password to be sent without encryption"));
        }
        let request = match &self.credentials {
            Some(Credentials { username, password }) if username == IDENTITY_TOKEN_USER => {
                let grant = [
                    ("grant_type", "refresh_token"),
                    ("refresh_token", password),
                    ("client_id", "conduct"),
                ];
                parameters.extend(grant.map(|(name, value)| (name.to_owned(), value.to_owned())));
                let form = serde_urlencoded::to_string(parameters).expect("pairs of texts");
                let request = self.web.request(Method::POST, &url)?;
                request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form)
            }
            _ => {
                url.query_pairs_mut().extend_pairs(parameters);
                self.with_password(self.web.request(Method::GET, &url)?)
            }
        };
        let answer = self.answer(self.web.send(request).await?).await?;
        let tokens: serde_json::Value = answer.json("a token").await?;
        // Docker Hub sends both keys, others only one.
        let token = tokens["token"].as_str().or(tokens["access_token"].as_str());
        token.map(str::to_owned).ok_or_else(|| self.error("the registry sent no token"))
    }

    /// Only a registry on this machine may name a URL without encryption, and only on this machine.
    fn is_confidential(&self, url: &Url) -> bool {
        let is_local = |url: &Url| is_plain_loopback(&url.origin().ascii_serialization());
        url.scheme() == "https" || is_local(url) && is_local(&self.url)
    }

    fn error(&self, why: &str) -> ClientError {
        ClientError::Image { image: self.subject.clone(), why: why.to_owned() }
    }

    fn authorized(&self, request: RequestBuilder) -> RequestBuilder {
        let known = self.authorization.lock();
        match &*known.unwrap_or_else(PoisonError::into_inner) {
            None => request,
            Some(Authorization::Password) => self.with_password(request),
            Some(Authorization::Token(token)) => request.bearer_auth(token),
        }
    }

    fn with_password(&self, request: RequestBuilder) -> RequestBuilder {
        match &self.credentials {
            Some(Credentials { username, password }) => {
                request.basic_auth(username, Some(password))
            }
            None => request,
        }
    }

    async fn answer(&self, response: Response) -> Result<Answer, ClientError> {
        successful(response).await.map_err(|error| match error.status() {
            Some(401 | 403) => ClientError::ImageHidden {
                image: self.subject.clone(),
                user: self.credentials.as_ref().map(|it| it.username.clone()),
            },
            _ => error,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_parts_of_a_name_are_filled_in() {
        let digest = Digest::of(b"x");
        let cases = [
            ("nginx", "docker.io/library/nginx:latest".to_owned()),
            ("nginx:1.27", "docker.io/library/nginx:1.27".to_owned()),
            ("team/feed:4.2", "docker.io/team/feed:4.2".to_owned()),
            ("localhost:5000/feed", "localhost:5000/feed:latest".to_owned()),
            ("ghcr.io/a/b/c:v1", "ghcr.io/a/b/c:v1".to_owned()),
            (
                &format!("nginx:1@sha256:{digest}"),
                format!("docker.io/library/nginx@sha256:{digest}"),
            ),
        ];
        for (text, complete) in cases {
            let name: ImageName = text.parse().expect(text);
            assert_eq!(name.to_string(), complete);
        }
        let hub: ImageName = "nginx".parse().expect("a name");
        assert_eq!(hub.short(), "nginx");
        assert_eq!(api_url(&hub.registry), "https://registry-1.docker.io/v2/");
        assert_eq!("index.docker.io/nginx".parse(), Ok(hub));
    }

    #[test]
    fn an_invalid_name_is_refused() {
        for text in [
            "",
            "/",
            "a/",
            "/a",
            "A",
            "a:",
            "a:b:c",
            "a b",
            "a@x",
            "a@sha256:1",
            "a.io:x/b",
            "-a",
            "a..",
            "../a",
            "a/../b",
            "a?b",
            "localhost:5000/",
        ] {
            assert_eq!(text.parse::<ImageName>(), Err(ImageNameError), "{text:?}");
        }
    }

    #[test]
    fn challenges_are_understood() {
        assert_eq!(Challenge::parse("Basic realm=\"x\""), Some(Challenge::Basic));
        let text = "Bearer realm=\"https://auth.docker.io/token\",service=\"registry.docker.io\", \
                    scope=\"repository:library/nginx:pull,push\",error=none";
        let parameter = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(
            Challenge::parse(text),
            Some(Challenge::Bearer {
                realm: "https://auth.docker.io/token".to_owned(),
                parameters: vec![
                    parameter("service", "registry.docker.io"),
                    parameter("scope", "repository:library/nginx:pull,push"),
                ],
            })
        );
        for text in ["", "Bearer", "Bearer service=\"x\"", "Digest realm=\"x\""] {
            assert_eq!(Challenge::parse(text), None, "{text}");
        }
    }
}
