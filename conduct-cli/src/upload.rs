//! From the arguments and options of `conduct load` and `conduct deploy` to a loaded bundle.

use std::time::{Duration, Instant};

use conduct_api::{Accepted, Bundle, LAYERS_MISSING, LoadQuery};
use conduct_client::{ByteCounter, Upload};
use conduct_model::Blob;

use crate::archive::{Archive, is_zip, open, pack, pack_source, parts};
use crate::bndl::{self, ConfOptions, Format, Source};
use crate::errors::Error;
use crate::progress::with_progress;
use crate::session::Session;
use crate::sources::{Fetched, Kind, Sources, Temporary};
use crate::{Exit, Failure, OrFail as _, Output, plain};

pub(crate) async fn bundle(
    named: &str,
    conf: &ConfOptions,
    sources: &Sources,
    session: &mut Session<'_>,
) -> Result<Archive, Error> {
    let fetched = sources.fetch(named, Kind::Bundle, conf.image.platform.as_ref(), session).await?;
    // The other options make a configuration.
    let mut options = ConfOptions {
        image: conf.image.clone(),
        with_defaults: conf.with_defaults,
        validation_exclude: conf.validation_exclude.clone(),
        ..ConfOptions::default()
    };
    options.keys.name = fetched.image.as_ref().map(|image| image.short().to_owned());
    Ok(Archive::of_bundle(fetched, options, session.output)?)
}

/// The configuration that an argument names, what options say, or both.
pub(crate) async fn configuration(
    named: Option<&str>,
    conf: &ConfOptions,
    bundle: &Archive,
    sources: &Sources,
    session: &mut Session<'_>,
) -> Result<Option<Archive>, Error> {
    let base = match named {
        Some(named) => Some(sources.fetch(named, Kind::Configuration, None, session).await?),
        None => None,
    };
    Ok(configure(base, conf, bundle, session.output)?)
}

/// A configuration, changed by options.
pub(crate) fn configure(
    base: Option<Fetched>,
    conf: &ConfOptions,
    bundle: &Archive,
    output: &mut Output,
) -> Result<Option<Archive>, Failure> {
    let mut options = conf.clone();
    options.with_defaults = None;
    // Volumes belong to the system. Two databases of one image must not share their files.
    if options.keys.system.is_none()
        && bundle.conf.as_ref().is_some_and(bndl::is_image_with_own_system)
    {
        options.keys.system = options.keys.name.clone();
    }
    // Options without a component are for the first one of the bundle.
    let component = bundle.conf.as_ref().and_then(|conf| bndl::component_names(conf).next());
    for edit in &mut options.components.edits {
        edit.component = edit.component.take().or(component.map(str::to_owned));
    }
    if let Some(conf) = &bundle.conf {
        bndl::replace_endpoints_of(conf, &mut options.components);
    }
    let (has_options, format) = (conf.make_a_configuration(), Some(Format::Configuration));
    match base {
        None => has_options.then(|| pack_source(&Source::nothing(), format, &options, output)),
        Some(base) if is_zip(&base)? && !has_options => Some(open(base, Some("config"))),
        Some(base) => Some(pack(base, format, &options, output)),
    }
    .transpose()
}

/// Returns the number of bytes too.
pub(crate) async fn send(
    bundle: &Archive,
    configuration: Option<&Archive>,
    take_over: bool,
    session: &mut Session<'_>,
) -> Result<(Accepted, u64), Error> {
    let query = LoadQuery { take_over, ..LoadQuery::default() };
    let (sent, bytes) =
        match load((bundle, configuration), query, &bundle.file_name.label, session).await {
            Ok((accepted, bytes)) => (Ok(accepted), bytes),
            Err(Error::Client(error)) => (Err(*error), 0),
            Err(failure) => return Err(failure),
        };
    let accepted = session.answer(std::future::ready(sent)).await.map_err(|error| {
        let has_no_room = matches!(&error, Error::Client(error) if error.status() == Some(403)
            && !matches!(error.code(), Some("role" | "scope")));
        let failure = session.explain(error);
        match has_no_room {
            true => failure.hint(format_args!("Free disk space: {}", session.command("agents"))),
            false => failure,
        }
    })?;
    Ok((accepted, bytes))
}

/// Loads a bundle after the layers that it needs. Returns the number of bytes that were sent, too.
pub(crate) async fn load(
    (bundle, configuration): (&Archive, Option<&Archive>),
    query: LoadQuery,
    label: &str,
    session: &mut Session<'_>,
) -> Result<(Accepted, u64), Error> {
    /// The node that got the layers can die before the load.
    const TRIES_MAX: usize = 3;
    /// The answer comes when a second node has the layers too.
    const COPIED_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
    let cluster = session.cluster()?;
    let upload = Upload { parts: parts(bundle, configuration, cluster.api), query };
    let layer_bytes = Blob::total_bytes(bundle.layers.iter().flat_map(|it| &it.blobs));
    let patience = Duration::from_secs(layer_bytes / COPIED_BYTES_PER_SECOND_MIN);
    let (mut bytes, mut tries) = (upload.bytes(), 1);
    loop {
        for layers in &bundle.layers {
            bytes += layers.supply(label, session).await?;
        }
        let (counter, began_at) = (ByteCounter::default(), Instant::now());
        let sending = async {
            loop {
                match cluster.client.load(&upload, &counter).await {
                    Err(error) if error.status() == Some(504) && began_at.elapsed() < patience => {}
                    loaded => return loaded,
                }
            }
        };
        let loaded = if layer_bytes > upload.bytes() {
            session.output.status(format_args!("{label}: copying to a second node"));
            sending.await
        } else {
            let progress =
                session.output.progress(format!("{label}: uploading"), Some(upload.bytes()));
            with_progress(sending, &counter, progress).await
        };
        match loaded {
            Err(error) if error.code() == Some(LAYERS_MISSING) && tries < TRIES_MAX => tries += 1,
            loaded => return Ok((loaded?, bytes)),
        }
    }
}

pub(crate) async fn download(
    bundle: &Bundle,
    which: &str,
    session: &mut Session<'_>,
) -> Result<Fetched, Error> {
    let folder = tempfile::tempdir().or_fail(Exit::Failed, "could not make a temporary folder")?;
    let path = folder.path().join("archive.zip");
    session.client()?.save_archive(&bundle.bundle_id, which, &path).await?;
    let name = format!("{} {}", plain(bundle.name()), session.id(&bundle.bundle_id));
    Ok(Fetched { temporary: vec![Temporary::Folder(folder)], ..Fetched::file(path, &name) })
}
