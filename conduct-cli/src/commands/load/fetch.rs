//! From an argument to a file of this machine: stdin, downloads, images, and the cache for them.

use std::fs;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use conduct_bundle::archive::{Archive, ArchiveName, Limits};
use conduct_client::registry::{self, ImageCache, ImageName, Pull};
use conduct_client::{ByteCounter, ClientError, Credentials, download};
use conduct_image::Platform;
use tempfile::{NamedTempFile, TempDir};

use super::{Args, SourceOptions, with_progress};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, plain};

/// Of each name, the newest archives stay in the cache.
const KEPT_OF_A_NAME: usize = 2;

/// ConductR's client kept passwords for registries here, in the home folder.
const CREDENTIALS_FOLDER: &str = ".lightbend";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Bundle,
    Configuration,
}

#[derive(Debug)]
pub(super) struct Fetched {
    pub(super) path: PathBuf,
    /// As messages call it.
    pub(super) name: String,
    /// If it is the layout of an image.
    pub(super) image: Option<ImageName>,
    pub(super) temporary: Vec<Temporary>,
}

/// A file or folder that is deleted with this.
#[derive(Debug)]
pub(super) enum Temporary {
    Folder(#[expect(dead_code, reason = "it is held for its end")] TempDir),
    File(#[expect(dead_code, reason = "it is held for its end")] NamedTempFile),
}

/// Folders for downloads. Nobody else may write there: what is in them is loaded into clusters.
#[derive(Debug)]
pub(super) struct Cache {
    bundles: PathBuf,
    configurations: PathBuf,
    is_offline: bool,
}

impl Fetched {
    pub(super) fn file(path: impl Into<PathBuf>, name: &str) -> Fetched {
        Fetched { path: path.into(), name: name.to_owned(), image: None, temporary: Vec::new() }
    }
}

impl Cache {
    pub(super) fn new(options: &SourceOptions, settings: &Path) -> Result<Cache, Failure> {
        let folder = |option: &Option<PathBuf>, variable: &str, usual: &str| {
            let variable = std::env::var_os(variable).filter(|value| !value.is_empty());
            let chosen = option.clone().or(variable.map(PathBuf::from));
            let path = chosen.clone().unwrap_or_else(|| settings.join("cache").join(usual));
            close_to_others(&path, chosen.is_some()).map(|()| path)
        };
        Ok(Cache {
            bundles: folder(
                &options.bundle_resolve_cache_dir,
                "CONDUCTR_BUNDLE_RESOLVE_CACHE_DIR",
                "bundle",
            )?,
            configurations: folder(
                &options.configuration_resolve_cache_dir,
                "CONDUCTR_CONFIGURATION_RESOLVE_CACHE_DIR",
                "configuration",
            )?,
            is_offline: options.offline || std::env::var_os("CONDUCTR_OFFLINE_MODE").is_some(),
        })
    }

    /// The file that an argument of `conduct load` names.
    pub(super) async fn fetch(
        &self,
        named: Option<&str>,
        kind: Kind,
        args: &Args,
        session: &mut Session<'_>,
    ) -> Result<Fetched, Error> {
        let Some(named) = named.filter(|named| *named != "-" || kind == Kind::Configuration) else {
            return Ok(stdin()?);
        };
        if named.starts_with("http://") || named.starts_with("https://") {
            return self.download(named, kind, session).await;
        }
        if let Some(rest) = named.strip_prefix("urn:x-bundle:") {
            let failure =
                Failure::new(Exit::Usage, "the service for urn:x-bundle no longer exists");
            return Err(failure
                .hint(format_args!("If {rest} is an image, leave the prefix out."))
                .into());
        }
        if let Some((scheme, _)) = named.split_once("://")
            && !matches!(scheme, "file" | "docker")
        {
            let failure = Failure::new(Exit::Usage, format_args!("{scheme}:// is not supported"));
            return Err(failure
                .hint("Use a file, a folder, http(s)://, an image, or - for stdin.")
                .into());
        }
        let path = named.strip_prefix("file://").unwrap_or(named);
        if Path::new(path).exists() {
            return Ok(Fetched::file(path, path));
        }
        if self.is_offline
            && let Some(path) = self.newest(kind, named)
        {
            return Ok(Fetched::file(path, named));
        }
        // Everything else is an image, unless it looks like a file.
        const ENDINGS: [&str; 6] = [".zip", ".tar", ".tgz", ".gz", ".conf", ".zst"];
        let looks_like_file = ENDINGS.iter().any(|ending| named.ends_with(ending))
            || named.starts_with(['.', '/', '~'])
            || named.ends_with('/');
        match named.strip_prefix("docker://").unwrap_or(named).parse::<ImageName>() {
            Ok(image) if kind == Kind::Bundle && !looks_like_file => {
                self.pull(image, args, session).await
            }
            _ => Err(Failure::new(
                Exit::NotFound,
                format_args!("there is no file or folder {named}"),
            )
            .into()),
        }
    }

    /// An earlier download is used if its name proves its content, or offline.
    async fn download(
        &self,
        url: &str,
        kind: Kind,
        session: &mut Session<'_>,
    ) -> Result<Fetched, Error> {
        let path = url.split(['?', '#']).next().unwrap_or(url);
        let name = path.rsplit('/').next().unwrap_or_default();
        let is_plain =
            |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_' | '+' | '~' | '%');
        let is_name = !name.is_empty() && !name.starts_with('.') && name.chars().all(is_plain);
        let name = if is_name { name } else { "bundle.zip" };
        let target = self.folder(kind)?.join(name);
        if target.is_file() && (self.is_offline || has_its_digest(&target, name)) {
            return Ok(Fetched::file(target, name));
        }
        if self.is_offline {
            let message = format!("{url} was never downloaded, and --offline allows no download");
            return Err(Failure::new(Exit::NotFound, message).into());
        }
        let part = target.with_file_name(format!("{name}.{}.tmp", std::process::id()));
        let counter = ByteCounter::default();
        let work = download(url, &part, &counter);
        let progress = session.output.progress(format!("downloading {name}"), None);
        if let Err(error) = with_progress(work, &counter, progress).await {
            // Without a name of its own it is never used, so it may as well stay.
            let _ = fs::remove_file(&part);
            return Err(match &error {
                ClientError::Unreachable { tried } => {
                    let reason = tried.first().map(|it| it.reason.clone()).unwrap_or_default();
                    Failure::new(
                        Exit::Failed,
                        plain(&format!("could not download {url}: {reason}")),
                    )
                    .into()
                }
                _ => error.into(),
            });
        }
        fs::rename(&part, &target)
            .or_fail(Exit::Failed, format_args!("could not write {}", target.display()))?;
        Ok(Fetched::file(target, name))
    }

    async fn pull(
        &self,
        image: ImageName,
        args: &Args,
        session: &mut Session<'_>,
    ) -> Result<Fetched, Error> {
        let platform = args.conf.image.platform.clone().unwrap_or_else(Platform::here);
        let Platform { architecture, os, variant } = platform;
        let wanted = registry::Platform { os, architecture, variant };
        let folder = self.bundles.join("images");
        make_folder(&folder)?;
        let cache = ImageCache::new(folder);
        let counter = ByteCounter::default();
        let pulled = if self.is_offline {
            Pull::offline(&image, &cache).run(&wanted, &counter).await?
        } else {
            let pull = Pull::new(&image, &cache, credentials(&image)?)?;
            let work = pull.run(&wanted, &counter);
            let progress = session.output.progress(format!("pulling {image}"), None);
            let pulled = with_progress(work, &counter, progress).await;
            pulled.map_err(|error| pull_failure(&image, error))?
        };
        let folder =
            tempfile::tempdir().or_fail(Exit::Failed, "could not make a temporary folder")?;
        pulled.lay_out(&cache, folder.path())?;
        let (path, name) = (folder.path().to_owned(), image.to_string());
        Ok(Fetched { path, name, image: Some(image), temporary: vec![Temporary::Folder(folder)] })
    }

    fn folder(&self, kind: Kind) -> Result<&Path, Failure> {
        let folder = match kind {
            Kind::Bundle => &self.bundles,
            Kind::Configuration => &self.configurations,
        };
        make_folder(folder)?;
        Ok(folder)
    }

    /// The newest file whose name begins so. Part of a path is never meant.
    fn newest(&self, kind: Kind, named: &str) -> Option<PathBuf> {
        if named.is_empty() || named.contains(['/', '\\', '.']) {
            return None;
        }
        let matches = |name: &str| name.starts_with(named) && !name.ends_with(".tmp");
        files(self.folder(kind).ok()?, matches).pop()
    }

    /// Removes old archives of the same name.
    pub(super) fn remove_old(&self, loaded: &ArchiveName) {
        let is_of_name =
            |name: &str| name.parse::<ArchiveName>().is_ok_and(|it| it.label == loaded.label);
        let files = files(&self.bundles, is_of_name);
        for path in files.iter().rev().skip(KEPT_OF_A_NAME) {
            // A copy that stays takes room and does no harm.
            let _ = fs::remove_file(path);
        }
    }
}

/// All of stdin, on disk: archives are read from their end.
fn stdin() -> Result<Fetched, Failure> {
    let mut stdin = io::stdin().lock();
    if stdin.is_terminal() {
        let failure = Failure::new(Exit::Usage, "no BUNDLE is given, and stdin is a terminal");
        return Err(
            failure.hint("Name a file or folder, or pipe something in: bndl shop | conduct load")
        );
    }
    let mut file = NamedTempFile::new().or_fail(Exit::Failed, "could not make a temporary file")?;
    let bytes =
        io::copy(&mut stdin, file.as_file_mut()).or_fail(Exit::Failed, "could not read stdin")?;
    if bytes == 0 {
        return Err(Failure::new(Exit::Usage, "no BUNDLE is given, and stdin is empty"));
    }
    let path = file.path().to_owned();
    Ok(Fetched { temporary: vec![Temporary::File(file)], ..Fetched::file(path, "stdin") })
}

/// Files with such names, the newest last.
fn files(folder: &Path, matches: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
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

fn make_folder(folder: &Path) -> Result<(), Failure> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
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

/// What is no file was taken for an image. Maybe a file was meant.
fn pull_failure(image: &ImageName, error: ClientError) -> Error {
    let (reason, exit) = match &error {
        ClientError::Unreachable { tried } => {
            (tried.first().map(|it| it.reason.clone()).unwrap_or_default(), Exit::Failed)
        }
        ClientError::Image { why, .. } => (why.clone(), Exit::NotFound),
        ClientError::ImageHidden { user, .. } => {
            let user = user.as_deref().unwrap_or("an anonymous user");
            (format!("{} shows no such image to {user}", image.registry), Exit::NotFound)
        }
        _ => return error.into(),
    };
    let failure = Failure::new(exit, plain(&format!("could not pull {image}: {reason}")));
    let failure = failure.hint("If a file is meant: there is none of this name here.");
    match error {
        ClientError::ImageHidden { .. } => {
            let file = format!("~/{CREDENTIALS_FOLDER}/docker.credentials-{}", image.registry);
            failure
                .hint(format_args!(
                    "If it needs a password: write user = … and password = … into {file}"
                ))
                .into()
        }
        _ => failure.into(),
    }
}

/// The user and password for a registry: `user = …` and `password = …`, a line each.
fn credentials(image: &ImageName) -> Result<Option<Credentials>, Failure> {
    let folder = std::env::home_dir().unwrap_or_default().join(CREDENTIALS_FOLDER);
    let files = [format!("docker.credentials-{}", image.registry), "docker.credentials".to_owned()];
    let Some(path) = files.map(|file| folder.join(file)).into_iter().find(|path| path.is_file())
    else {
        return Ok(None);
    };
    let text = fs::read_to_string(&path);
    let text = text.or_fail(Exit::Failed, format_args!("could not read {}", path.display()))?;
    let value = |keys: &[&str]| {
        let mut pairs = text.lines().filter_map(|line| line.split_once('='));
        pairs.find(|(key, _)| keys.contains(&key.trim())).map(|(_, value)| value.trim().to_owned())
    };
    match (value(&["user", "username"]), value(&["password"])) {
        (Some(username), Some(password)) => Ok(Some(Credentials { username, password })),
        _ => Err(Failure::new(
            Exit::Failed,
            format_args!("{} needs user and password", path.display()),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use conduct_model::Digest;

    #[test]
    fn one_old_archive_of_a_name_stays_beside_the_new_one() {
        let settings = tempfile::tempdir().expect("a folder");
        let cache = Cache::new(&SourceOptions::default(), settings.path()).expect("sound");
        let folder = cache.folder(Kind::Bundle).expect("made").to_owned();
        let name =
            |label: &str, content: &str| ArchiveName::new(label, Digest::of(content.as_bytes()));
        for (label, content, hours) in
            [("shop", "1", 9), ("shop", "2", 8), ("shop", "3", 7), ("other", "4", 10)]
        {
            let file =
                fs::File::create(folder.join(name(label, content).to_string())).expect("a file");
            let time = SystemTime::now() - std::time::Duration::from_secs(3600 * hours);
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
    }
}
