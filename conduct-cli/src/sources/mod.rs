//! From an argument to a file on this machine: files, stdin, downloads, registries, and the cache.
//!
//! Of an image for a cluster, only the manifest and the configuration are fetched: `images`.

mod images;
pub(crate) mod registries;

use std::fs;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use conduct_bundle::archive::{Archive, ArchiveName, Limits};
use conduct_client::registry::{Content, ImageCache, ImageName};
use conduct_client::{
    ByteCounter, ClientError, S3Object, download, public_url, resolve_with_plugin,
};
use conduct_image::Platform;
use conduct_model::Digest;
use tempfile::{NamedTempFile, TempDir};

use crate::errors::{Error, transfer_failure};
use crate::layers::ThinImage;
use crate::progress::with_progress;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, Output, plain};
use images::{Found, ImageResolver};
use registries::{Registries, SHORTHAND_PREFIX, parse_name, pinned_digest, pull_failure};

/// Of each name, the newest archives stay in the cache.
const KEPT_OF_A_NAME: usize = 2;

/// In the cache, it has a folder for each URL whose file name has no digest.
const URLS_FOLDER: &str = "urls";

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Downloads")]
pub(crate) struct SourceOptions {
    /// Use earlier downloads only [env: CONDUCTR_OFFLINE_MODE]
    #[arg(long)]
    offline: bool,
    /// Folder for downloads [default: in the folder for settings]
    #[arg(
        long = "cache-dir",
        alias = "bundle-resolve-cache-dir",
        value_name = "DIR",
        hide_short_help = true
    )]
    bundle_resolve_cache_dir: Option<PathBuf>,
    /// Folder for downloaded configurations [env: CONDUCTR_CONFIGURATION_RESOLVE_CACHE_DIR]
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    configuration_resolve_cache_dir: Option<PathBuf>,
}

/// What the caller expects to get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Bundle,
    Configuration,
    /// An image or a bundle in a registry, even if a file has the same name.
    Image,
    Compose,
}

#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) path: PathBuf,
    /// As messages call it.
    pub(crate) name: String,
    /// If it is an image from a registry.
    pub(crate) image: Option<ImageName>,
    /// Whether it was downloaded. Then the files beside it have nothing to do with it.
    pub(crate) is_remote: bool,
    pub(crate) temporary: Vec<Temporary>,
    /// If it is set, there is nothing at `path`.
    pub(crate) thin: Option<ThinImage>,
}

/// A file or folder that is deleted with this.
#[derive(Debug)]
pub(crate) enum Temporary {
    Folder(#[expect(dead_code, reason = "it is held for its end")] TempDir),
    File(#[expect(dead_code, reason = "it is held for its end")] NamedTempFile),
}

#[derive(Debug)]
pub(crate) struct Sources {
    /// A cache folder. Nobody else may write there, because its files are loaded into clusters.
    bundles: PathBuf,
    configurations: PathBuf,
    is_offline: bool,
    registries: Registries,
    images: ImageResolver,
}

impl Fetched {
    pub(crate) fn file(path: impl Into<PathBuf>, name: &str) -> Fetched {
        Fetched {
            path: path.into(),
            name: name.to_owned(),
            image: None,
            is_remote: false,
            temporary: Vec::new(),
            thin: None,
        }
    }

    fn remote(path: impl Into<PathBuf>, name: &str) -> Fetched {
        Fetched { is_remote: true, ..Fetched::file(path, name) }
    }
}

impl Sources {
    pub(crate) fn new(options: &SourceOptions, session: &Session<'_>) -> Result<Sources, Failure> {
        let settings = session.folder();
        let folder = |option: &Option<PathBuf>, variable: &str, usual: &str| {
            let variable = std::env::var_os(variable).filter(|value| !value.is_empty());
            let chosen = option.clone().or(variable.map(PathBuf::from));
            let path = chosen.clone().unwrap_or_else(|| settings.join("cache").join(usual));
            close_to_others(&path, chosen.is_some()).map(|()| path)
        };
        let bundles = folder(
            &options.bundle_resolve_cache_dir,
            "CONDUCTR_BUNDLE_RESOLVE_CACHE_DIR",
            "bundle",
        )?;
        Ok(Sources {
            images: ImageResolver::new(ImageCache::new(bundles.join("images"))),
            bundles,
            configurations: folder(
                &options.configuration_resolve_cache_dir,
                "CONDUCTR_CONFIGURATION_RESOLVE_CACHE_DIR",
                "configuration",
            )?,
            is_offline: options.offline || std::env::var_os("CONDUCTR_OFFLINE_MODE").is_some(),
            registries: Registries::new(session.options.settings()?)?,
        })
    }

    /// The file or folder that an argument names. `-` is stdin. `platform` chooses among the variants
    /// of an image, by default those of the nodes.
    pub(crate) async fn fetch(
        &self,
        named: &str,
        kind: Kind,
        platform: Option<&Platform>,
        session: &mut Session<'_>,
    ) -> Result<Fetched, Error> {
        self.connect(kind, session)?;
        Ok(Box::pin(self.resolve(named, kind, platform, session.output)).await?)
    }

    fn connect(&self, kind: Kind, session: &mut Session<'_>) -> Result<(), Failure> {
        if matches!(kind, Kind::Bundle | Kind::Image) {
            self.images.connect(session.client()?);
        }
        Ok(())
    }

    /// The platforms of the nodes. `None` if images go into their bundles with their layers.
    pub(crate) async fn platforms(
        &self,
        session: &mut Session<'_>,
    ) -> Result<Option<Vec<Platform>>, Error> {
        self.connect(Kind::Image, session)?;
        Ok(self.images.platforms(None).await?)
    }

    /// Asks the registries about several images at once. [`Sources::fetch`] then has the answers.
    pub(crate) async fn look_up(
        &self,
        images: &[(&str, Option<Platform>)],
        session: &mut Session<'_>,
    ) -> Result<(), Error> {
        self.connect(Kind::Image, session)?;
        let mut wanted = Vec::new();
        for (name, platform) in images.iter().filter(|_| !self.is_offline) {
            wanted.push((self.registries.mirrored(&parse_name(name)?), platform.as_ref()));
        }
        make_folder(&self.bundles)?;
        Ok(self.images.look_up(&wanted, session.output).await?)
    }

    /// A folder for what this program remembers of the images that it has built.
    pub(crate) fn built_layers(&self) -> Result<PathBuf, Failure> {
        let folder = self.bundles.join("built-layers");
        make_folder(&folder).map(|()| folder)
    }

    async fn resolve(
        &self,
        named: &str,
        kind: Kind,
        platform: Option<&Platform>,
        output: &mut Output,
    ) -> Result<Fetched, Failure> {
        let scheme = scheme(named);
        if kind == Kind::Image || matches!(scheme, Some("oci" | "docker")) {
            return self.fetch_image(parse_name(named)?, kind, platform, output).await;
        }
        if let Some(scheme) = scheme.filter(|scheme| *scheme != "file") {
            return self.download(scheme, named, kind, output).await;
        }
        if named == "-" {
            return stdin(kind);
        }
        let path = named.strip_prefix("file://").unwrap_or(named);
        if let Ok(found) = fs::metadata(path) {
            if found.is_file() || found.is_dir() {
                return Ok(Fetched::file(path, path));
            }
            let pipe = fs::File::open(path);
            let pipe = pipe.or_fail(Exit::Failed, format_args!("could not read {path}"))?;
            return copy_pipe(pipe, kind, path, || format!("{path} is empty"));
        }
        let no_file =
            Failure::new(Exit::NotFound, format_args!("there is no file or folder {named}"));
        let has_registry = registries::has_registry(named);
        if looks_like_file(named) || kind == Kind::Compose && !has_registry {
            return Err(no_file);
        }
        let is_shorthand = named.starts_with(SHORTHAND_PREFIX);
        if let Some(name) = self.registries.shorthand(named, kind == Kind::Configuration) {
            let pinned = pinned_digest(&name);
            let may_be_image = kind == Kind::Bundle && !is_shorthand && pinned.is_none();
            match self.pull(&name, platform, output).await {
                Ok(pulled) if pinned.is_some_and(|it| pulled.content() != Content::Bundle(it)) => {
                    let message = format!("{name} is not the bundle with the digest in its tag");
                    return Err(Failure::new(Exit::Failed, message));
                }
                Ok(pulled) => return self.open(name, pulled, kind),
                // After any other error, a stranger's public image could replace a private bundle.
                Err(ClientError::ImageMissing { .. }) if may_be_image => {
                    output.note(format_args!("{name} was not found. Trying the image {named}."));
                }
                Err(error) if may_be_image => {
                    let hint = format!("If the public image is meant, write docker.io/{named}.");
                    return Err(pull_failure(&name, error).hint(hint));
                }
                Err(error) => return Err(pull_failure(&name, error)),
            }
        } else if is_shorthand {
            return Err(registries::no_bundle_registry(named));
        }
        if self.is_offline
            && let Some(path) = self.newest(kind, named)
        {
            // The image `redis` is a better match than `redis-admin.zip`.
            if kind == Kind::Bundle
                && !has_name(&path, named)
                && let Ok(image) = named.parse()
            {
                match self.fetch_image(image, kind, platform, output).await {
                    Err(failure) if failure.exit == Exit::NotFound => {}
                    fetched => return fetched,
                }
            }
            return Ok(Fetched::remote(path, named));
        }
        match named.parse() {
            Ok(image) if has_registry => self.fetch_image(image, kind, platform, output).await,
            Ok(image) if kind == Kind::Bundle => {
                let fetched = self.fetch_image(image, kind, platform, output).await;
                fetched
                    .map_err(|it| it.hint("If a file is meant: there is none of this name here."))
            }
            _ => Err(no_file),
        }
    }

    /// An earlier download is used if its name proves its content, or offline.
    async fn download(
        &self,
        scheme: &str,
        url: &str,
        kind: Kind,
        output: &mut Output,
    ) -> Result<Fetched, Failure> {
        let shown = plain(&public_url(url));
        let failed = |error| download_failure(scheme, &shown, error);
        let object = (scheme == "s3").then(|| S3Object::new(url)).transpose().map_err(failed)?;
        let name = file_name(&shown);
        let mut folder = self.folder(kind)?.to_owned();
        if name.parse::<ArchiveName>().is_err() {
            let key = object.as_ref().map_or_else(|| url.to_owned(), S3Object::http_url);
            folder = folder.join(URLS_FOLDER).join(Digest::of(key.as_bytes()).to_string());
        }
        let target = folder.join(name);
        if target.is_file() && (self.is_offline || has_its_digest(&target, name)) {
            return Ok(Fetched::remote(target, name));
        }
        if self.is_offline {
            let message = format!("{shown} was never downloaded, and --offline allows no download");
            return Err(Failure::new(Exit::NotFound, message));
        }
        make_folder(&folder)?;
        let part = tempfile::Builder::new().suffix(".tmp").tempfile_in(&folder);
        let part =
            part.or_fail(Exit::Failed, format_args!("could not write to {}", folder.display()))?;
        let counter = ByteCounter::default();
        let work = async {
            match (&object, scheme) {
                (Some(object), _) => object.download(part.path(), &counter).await,
                (None, "http" | "https") => download(url, part.path(), &counter).await,
                (None, _) => resolve_with_plugin(scheme, url, part.path(), &counter).await,
            }
        };
        let progress = output.progress(format!("downloading {name}"), None);
        with_progress(work, &counter, progress).await.map_err(failed)?;
        if name.parse::<ArchiveName>().is_ok() && !has_its_digest(part.path(), name) {
            let message = format!("{shown} is damaged: it does not have the digest in its name");
            return Err(Failure::new(Exit::Failed, message));
        }
        part.persist(&target)
            .or_fail(Exit::Failed, format_args!("could not write {}", target.display()))?;
        Ok(Fetched::remote(target, name))
    }

    async fn fetch_image(
        &self,
        image: ImageName,
        kind: Kind,
        platform: Option<&Platform>,
        output: &mut Output,
    ) -> Result<Fetched, Failure> {
        let source = self.registries.mirrored(&image);
        let pulled = self.pull(&source, platform, output).await;
        self.open(image, pulled.map_err(|error| pull_failure(&source, error))?, kind)
    }

    async fn pull(
        &self,
        name: &ImageName,
        platform: Option<&Platform>,
        output: &mut Output,
    ) -> Result<Found, ClientError> {
        let unwritable =
            |source| ClientError::File { path: self.bundles.clone(), action: "write", source };
        private_folder().create(&self.bundles).map_err(unwritable)?;
        self.images.find(name, platform, self.is_offline, output).await
    }

    /// Makes a file or folder of what a registry has sent, if it is of the expected kind.
    fn open(&self, image: ImageName, found: Found, kind: Kind) -> Result<Fetched, Failure> {
        let (cache, name) = (&self.images.cache, image.to_string());
        let pulled = match found {
            Found::Whole(pulled) => pulled,
            Found::Thin(thin) if matches!(kind, Kind::Bundle | Kind::Image) => {
                let thin = Some(ThinImage { tag: image.tag.clone(), ..thin });
                return Ok(Fetched { image: Some(image), thin, ..Fetched::remote("", &name) });
            }
            Found::Thin(_) => return Err(wrong_kind(&name, Content::Image)),
        };
        match (pulled.content, kind) {
            (Content::Bundle(digest), Kind::Bundle | Kind::Configuration | Kind::Image)
            | (Content::ComposeFile(digest), Kind::Compose) => {
                Ok(Fetched::remote(cache.blob(digest), &name))
            }
            (Content::Image, Kind::Bundle | Kind::Image) => {
                let folder = tempfile::tempdir()
                    .or_fail(Exit::Failed, "could not make a temporary folder")?;
                pulled
                    .lay_out(cache, folder.path())
                    .map_err(|error| pull_failure(&image, error))?;
                let fetched = Fetched::remote(folder.path(), &name);
                Ok(Fetched {
                    image: Some(image),
                    temporary: vec![Temporary::Folder(folder)],
                    ..fetched
                })
            }
            (content, _) => Err(wrong_kind(&name, content)),
        }
    }

    fn folder(&self, kind: Kind) -> Result<&Path, Failure> {
        let folder = match kind {
            Kind::Bundle | Kind::Image => &self.bundles,
            Kind::Configuration | Kind::Compose => &self.configurations,
        };
        make_folder(folder)?;
        Ok(folder)
    }

    /// The newest file of this name, or else whose name begins so. Part of a path is never meant.
    fn newest(&self, kind: Kind, named: &str) -> Option<PathBuf> {
        if named.is_empty() || named.contains(['/', '\\', '.']) {
            return None;
        }
        let matches = |name: &str| name.starts_with(named) && !name.ends_with(".tmp");
        let folder = self.folder(kind).ok()?;
        let of_urls = entries(&folder.join(URLS_FOLDER)).flat_map(|url| entries(&url.path()));
        let found = files(entries(folder).chain(of_urls), matches);
        found.iter().rfind(|path| has_name(path, named)).or(found.last()).cloned()
    }

    /// Removes old archives of the same name.
    pub(crate) fn remove_old(&self, loaded: &ArchiveName) {
        let is_of_name =
            |name: &str| name.parse::<ArchiveName>().is_ok_and(|it| it.label == loaded.label);
        let files = files(entries(&self.bundles), is_of_name);
        for path in files.iter().rev().skip(KEPT_OF_A_NAME) {
            // A copy that stays takes room and does no harm.
            let _ = fs::remove_file(path);
        }
    }
}

fn wrong_kind(name: &str, content: Content) -> Failure {
    let (found, command) = match content {
        Content::Image => ("an image", "load"),
        Content::Bundle(_) => ("a bundle", "load"),
        Content::ComposeFile(_) => ("a Compose file", "apply"),
    };
    Failure::new(Exit::Usage, format!("{name} is {found}, which cannot be used here"))
        .hint(format_args!("Use it with: conduct {command} {name}"))
}

/// The scheme of a URL. It becomes part of the name of a program, so it has only plain characters.
pub(crate) fn scheme(named: &str) -> Option<&str> {
    let (scheme, _) = named.split_once("://")?;
    let is_plain = scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    (is_plain && scheme.starts_with(|c: char| c.is_ascii_alphabetic())).then_some(scheme)
}

/// Whether a file is called `NAME[-vVERSION][-DIGEST].ENDING`.
fn has_name(path: &Path, name: &str) -> bool {
    let file = path.file_name().unwrap_or_default().to_string_lossy();
    let label = file.parse::<ArchiveName>().map_or_else(|_| file.to_string(), |it| it.label);
    let stem = label.split('.').next().unwrap_or_default();
    stem == name
        || stem
            .rsplit_once("-v")
            .is_some_and(|(it, version)| it == name && version.parse::<u64>().is_ok())
}

/// A mistyped file name should not be sent to a registry.
fn looks_like_file(named: &str) -> bool {
    const ENDINGS: [&str; 9] =
        [".zip", ".tar", ".tgz", ".gz", ".conf", ".zst", ".yaml", ".yml", "/"];
    ENDINGS.iter().any(|ending| named.ends_with(ending)) || named.starts_with(['.', '/', '~'])
}

fn file_name(url: &str) -> &str {
    const BYTES_MAX: usize = 255;
    let name = url.rsplit('/').next().unwrap_or_default();
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || ".-_+~%".contains(c));
    let is_name = is_plain && (1..=BYTES_MAX).contains(&name.len()) && !name.starts_with('.');
    if is_name { name } else { "download" }
}

/// All of stdin, on disk: archives are read from their end.
fn stdin(kind: Kind) -> Result<Fetched, Failure> {
    let (what, example) = match kind {
        Kind::Bundle | Kind::Image => ("BUNDLE", "bndl shop | conduct load"),
        Kind::Configuration => ("CONFIGURATION", "conduct load shop.zip - < live.zip"),
        Kind::Compose => ("Compose file", "conduct apply - < compose.yaml"),
    };
    let stdin = io::stdin().lock();
    if stdin.is_terminal() {
        let failure =
            Failure::new(Exit::Usage, format!("no {what} is given, and stdin is a terminal"));
        return Err(failure.hint(format!("Name a file or folder, or pipe something in: {example}")));
    }
    copy_pipe(stdin, kind, "stdin", || format!("no {what} is given, and stdin is empty"))
}

/// A pipe, such as `<(bndl shop)`, can be read only once and only from its beginning.
fn copy_pipe(
    pipe: impl io::Read,
    kind: Kind,
    name: &str,
    if_empty: impl FnOnce() -> String,
) -> Result<Fetched, Failure> {
    let mut file = NamedTempFile::new().or_fail(Exit::Failed, "could not make a temporary file")?;
    // The reader of Compose files refuses far less, and says so.
    let bytes_max = if kind == Kind::Compose { 64 << 20 } else { u64::MAX };
    let copied = io::copy(&mut pipe.take(bytes_max), file.as_file_mut());
    if copied.or_fail(Exit::Failed, format_args!("could not read {name}"))? == 0 {
        return Err(Failure::new(Exit::Usage, if_empty()));
    }
    let path = file.path().to_owned();
    Ok(Fetched { temporary: vec![Temporary::File(file)], ..Fetched::file(path, name) })
}

fn entries(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

/// Files with such names, the newest last.
fn files(
    entries: impl Iterator<Item = fs::DirEntry>,
    matches: impl Fn(&str) -> bool,
) -> Vec<PathBuf> {
    let entries = entries.filter(|entry| entry.file_name().to_str().is_some_and(&matches));
    let mut files: Vec<(SystemTime, PathBuf)> = entries
        .filter_map(|entry| {
            let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
            Some((metadata.modified().ok()?, entry.path()))
        })
        .collect();
    files.sort();
    files.into_iter().map(|(_, path)| path).collect()
}

fn private_folder() -> fs::DirBuilder {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
}

fn make_folder(folder: &Path) -> Result<(), Failure> {
    private_folder()
        .create(folder)
        .or_fail(Exit::Failed, format_args!("could not create {}", folder.display()))
}

/// Refuses a folder that others can write to, if a person chose it; the usual one is set right.
#[cfg(unix)]
fn close_to_others(folder: &Path, is_chosen: bool) -> Result<(), Failure> {
    use std::os::unix::fs::PermissionsExt as _;
    let is_open = |it: &fs::Metadata| it.permissions().mode() & 0o077 != 0;
    if !fs::metadata(folder).is_ok_and(|it| is_open(&it)) {
        return Ok(());
    }
    let path = folder.display();
    if is_chosen {
        let failure = Failure::new(
            Exit::Failed,
            format_args!("the cache {path} is not secure: others can use it"),
        );
        return Err(failure.hint(format_args!("Close it: chmod 700 {path}")));
    }
    let closed = fs::set_permissions(folder, fs::Permissions::from_mode(0o700));
    closed.or_fail(Exit::Failed, format_args!("could not close {path} to others"))
}

#[cfg(not(unix))]
fn close_to_others(_: &Path, _: bool) -> Result<(), Failure> {
    Ok(())
}

fn has_its_digest(path: &Path, name: &str) -> bool {
    let digest = name.parse::<ArchiveName>().map(|name| name.digest);
    let archive =
        fs::File::open(path).ok().and_then(|file| Archive::open(file, Limits::default()).ok());
    digest.is_ok_and(|digest| archive.is_some_and(|archive| archive.verify(digest).is_ok()))
}

fn download_failure(scheme: &str, url: &str, error: ClientError) -> Failure {
    if let ClientError::Program { program, source } = &error
        && source.kind() == io::ErrorKind::NotFound
    {
        let message = format!("{scheme}:// is not supported: {program} is not on the PATH");
        return Failure::new(Exit::Usage, message)
            .hint("Install it, or use a file, a folder, http(s)://, s3:// or a registry.");
    }
    let failure = transfer_failure(format_args!("download {url}"), error);
    match (scheme, failure.exit) {
        ("s3", Exit::Refused) => {
            failure.hint("Check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE.")
        }
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn one_old_archive_of_a_name_stays_beside_the_new_one() {
        let settings = tempfile::tempdir().expect("a folder");
        let cache = Sources {
            bundles: settings.path().join("bundle"),
            configurations: settings.path().join("configuration"),
            is_offline: true,
            registries: Registries::default(),
            images: ImageResolver::new(ImageCache::new(settings.path())),
        };
        let folder = cache.folder(Kind::Bundle).expect("made").to_owned();
        let name =
            |label: &str, content: &str| ArchiveName::new(label, Digest::of(content.as_bytes()));
        for (label, content, hours) in
            [("shop", "1", 9), ("shop", "2", 8), ("shop", "3", 7), ("other", "4", 10)]
        {
            let file =
                fs::File::create(folder.join(name(label, content).to_string())).expect("a file");
            let time = SystemTime::now() - Duration::from_secs(3600 * hours);
            file.set_modified(time).expect("old");
        }
        cache.remove_old(&name("shop", "3"));
        let left = |label: &str, content: &str| folder.join(name(label, content).to_string());
        assert!(
            !left("shop", "1").exists()
                && left("shop", "2").exists()
                && left("other", "4").exists()
        );
        assert_eq!(cache.newest(Kind::Bundle, "sh"), Some(left("shop", "3")));
        assert_eq!(cache.newest(Kind::Bundle, "../sh"), None);
        fs::write(left("shop-admin", "5"), "").expect("a file");
        assert_eq!(cache.newest(Kind::Bundle, "shop"), Some(left("shop", "3")));
        fs::write(left("shop-v2", "6"), "").expect("a file");
        assert_eq!(cache.newest(Kind::Bundle, "shop"), Some(left("shop-v2", "6")));
    }
}
