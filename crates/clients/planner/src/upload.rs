//! Prepares and uploads bundles and configurations for `conduct load` and `conduct deploy`.

use std::time::{Duration, Instant};

use conduct_api::{Accepted, Bundle, LAYERS_MISSING, LoadQuery};
use conduct_bndl::{self as bndl, ConfOptions, Format, Source};
use conduct_client::{ByteCounter, Client, Upload};
use conduct_model::Blob;

use crate::archive::{Archive, is_zip, open, pack, pack_source, upload_parts};
use crate::errors::Error;
use crate::progress::with_progress;
use crate::retry::Retries;
use crate::session::Session;
use crate::sources::{FetchedSource, Kind, Sources, Temporary};
use crate::{Failure, Output, temporary};

pub async fn bundle(
    source: &str,
    conf: &ConfOptions,
    sources: &Sources,
    session: &mut Session<'_>,
) -> Result<Archive, Error> {
    let fetched =
        sources.fetch(source, Kind::Bundle, conf.image.platform.as_ref(), session).await?;
    // The remaining options go into the configuration instead.
    let mut options = ConfOptions {
        image: conf.image.clone(),
        with_defaults: conf.with_defaults,
        validation_exclude: conf.validation_exclude.clone(),
        ..ConfOptions::default()
    };
    options.keys.name = fetched.image.as_ref().map(|image| image.short().to_owned());
    Ok(Archive::from_bundle(fetched, options, session.output)?)
}

/// Builds a bundle's configuration archive. The content comes from a user-supplied configuration,
/// from command-line options such as `--env`, or from both.
pub async fn configuration(
    source: Option<&str>,
    conf: &ConfOptions,
    bundle: &Archive,
    sources: &Sources,
    session: &mut Session<'_>,
) -> Result<Option<Archive>, Error> {
    let base = match source {
        Some(source) => Some(sources.fetch(source, Kind::Configuration, None, session).await?),
        None => None,
    };
    Ok(configure(base, conf, bundle, session.output)?)
}

/// Builds a configuration archive by applying command-line options to a base configuration. Returns
/// `None` if there are no options and no base configuration.
pub fn configure(
    base: Option<FetchedSource>,
    conf: &ConfOptions,
    bundle: &Archive,
    output: &mut Output,
) -> Result<Option<Archive>, Failure> {
    let mut options = conf.clone();
    options.with_defaults = None;
    // Volumes are scoped to the system, and two databases from one image must not share data.
    if options.keys.system.is_none()
        && bundle.conf.as_ref().is_some_and(bndl::is_image_with_own_system)
    {
        options.keys.system = options.keys.name.clone();
    }

    // Options without `--component` apply to the bundle's first component.
    let component = bundle.conf.as_ref().and_then(|conf| bndl::component_names(conf).next());
    for edit in &mut options.components.edits {
        edit.component = edit.component.take().or(component.map(str::to_owned));
    }
    if let Some(conf) = &bundle.conf {
        bndl::replace_inherited_endpoints(conf, &mut options.components);
    }

    let has_options = conf.requires_configuration();
    let format = Some(Format::Configuration);
    match base {
        None => has_options.then(|| pack_source(&Source::empty(), format, &options, output)),
        Some(base) if is_zip(&base)? && !has_options => Some(open(base, Some("config"))),
        Some(base) => Some(pack(base, format, &options, output)),
    }
    .transpose()
}

/// Uploads a bundle and its configuration. Returns the server's response and the number of bytes
/// sent.
pub async fn send(
    bundle: &Archive,
    configuration: Option<&Archive>,
    take_over: bool,
    session: &mut Session<'_>,
) -> Result<(Accepted, u64), Error> {
    let query = LoadQuery { take_over, ..LoadQuery::default() };
    let (sent, bytes) =
        match load(bundle, configuration, query, &bundle.file_name.label, session).await {
            Ok((accepted, bytes)) => (Ok(accepted), bytes),
            Err(Error::Client(error)) => (Err(*error), 0),
            Err(failure) => return Err(failure),
        };

    let accepted = session.request(std::future::ready(sent)).await.map_err(|error| {
        let is_out_of_space = matches!(&error, Error::Client(error) if error.status() == Some(403)
            && !matches!(error.code(), Some("role" | "scope")));
        let failure = session.explain(error);
        if is_out_of_space {
            failure.hint(format_args!("Free disk space: {}", session.command("agents")))
        } else {
            failure
        }
    })?;
    Ok((accepted, bytes))
}

/// Loads a bundle as [`load`] does, and retries while the node is busy or unavailable.
pub async fn load_with_retries(
    bundle: &Archive,
    configuration: &Archive,
    label: &str,
    session: &mut Session<'_>,
) -> Result<Accepted, Error> {
    let mut retries = Retries::default();
    loop {
        let result = load(bundle, Some(configuration), LoadQuery::default(), label, session).await;
        match &result {
            Err(Error::Client(cause)) if retries.wait_for_retry(cause).await => {}
            _ => return result.map(|(accepted, _)| accepted),
        }
    }
}

/// Transfers a bundle's image layers and then loads the bundle. Returns the server's response and
/// the number of bytes sent.
pub async fn load(
    bundle: &Archive,
    configuration: Option<&Archive>,
    query: LoadQuery,
    label: &str,
    session: &mut Session<'_>,
) -> Result<(Accepted, u64), Error> {
    /// Maximum number of attempts to load a bundle. The image layers are uploaded first, so the
    /// load fails if the node that received them crashes in between.
    const ATTEMPTS_MAX: usize = 3;
    /// Minimum expected throughput between nodes. Loading a bundle includes copying its image
    /// layers to a second node, so the timeout is computed from this rate.
    const REPLICATION_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

    let cluster = session.cluster()?;
    let upload = Upload { parts: upload_parts(bundle, configuration, cluster.api), query };
    let layer_bytes = Blob::total_bytes(bundle.layers.iter().flat_map(|layers| &layers.blobs));
    let timeout = Duration::from_secs(layer_bytes / REPLICATION_BYTES_PER_SECOND_MIN);
    let mut bytes = upload.bytes();
    let mut attempts = 1;

    loop {
        for layers in &bundle.layers {
            bytes += layers.ensure_on_node(label, session).await?;
        }

        let counter = ByteCounter::default();
        let started_at = Instant::now();
        let sending = async {
            loop {
                match cluster.client.load(&upload, &counter).await {
                    Err(error) if error.status() == Some(504) && started_at.elapsed() < timeout => {
                    }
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
            Err(error) if error.code() == Some(LAYERS_MISSING) && attempts < ATTEMPTS_MAX => {
                attempts += 1;
            }
            loaded => return Ok((loaded?, bytes)),
        }
    }
}

pub async fn download(
    bundle: &Bundle,
    api_path: &str,
    session: &mut Session<'_>,
) -> Result<FetchedSource, Error> {
    download_from(&*session.client()?, bundle, api_path, session).await
}

pub(crate) async fn download_from(
    client: &Client,
    bundle: &Bundle,
    api_path: &str,
    session: &Session<'_>,
) -> Result<FetchedSource, Error> {
    let dir = temporary::directory()?;
    let path = dir.path().join("archive.zip");
    client.save_archive(&bundle.bundle_id, api_path, &path).await?;
    let name = format!("{} {}", bundle.display_name(), session.id(&bundle.bundle_id));
    Ok(FetchedSource {
        temporary: vec![Temporary::Directory(dir)],
        ..FetchedSource::file(path, &name)
    })
}
