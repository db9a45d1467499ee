//! Gets the layers of an image to a node. The cluster fetches what it can by itself, and this program
//! sends only the rest.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use conduct_api::{ImageSource, LayersRequest, RegistryLogin, UnpackQuery};
use conduct_client::registry::{ImageCache, ImageName, Pull, is_on_loopback};
use conduct_client::{ByteCounter, Client, ClientError, Credentials};
use conduct_image::ImageTexts;
use conduct_model::{Blob, Digest, SortedMap};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tempfile::TempDir;

use crate::errors::Error;
use crate::progress::with_progress;
use crate::retry::retry;
use crate::session::Session;
use crate::sources::registries::pull_failure;
use crate::{Exit, Failure, OrFail as _, count, decimal_size, plain};

/// Layers at a time, as with Docker.
const TRANSFERS_MAX: usize = 3;
/// An upload that breaks off goes on, maybe to another node.
const TRIES_MAX: usize = 3;

/// An image without its layers.
#[derive(Debug)]
pub(crate) struct ThinImage {
    pub(crate) tag: String,
    /// One for each platform.
    pub(crate) variants: Vec<ImageTexts>,
    /// `None`: the cluster has them.
    pub(crate) origin: Option<Origin>,
}

/// Where layers are.
#[derive(Debug)]
pub(crate) enum Origin {
    Registry {
        image: ImageName,
        login: Option<Credentials>,
        cache: ImageCache,
        /// Only the cache may be asked.
        is_offline: bool,
    },
    /// Those that the cluster lacked a moment ago.
    Files(
        SortedMap<Digest, PathBuf>,
        #[expect(dead_code, reason = "it is held for its end")] TempDir,
    ),
    OtherCluster(Arc<Client>),
}

/// The layers of one image in a bundle.
#[derive(Debug, Clone)]
pub(crate) struct Layers {
    pub(crate) blobs: Vec<Blob>,
    pub(crate) origin: Option<Rc<Origin>>,
}

pub(crate) fn image_source(image: &ImageName, login: Option<&Credentials>) -> ImageSource {
    let login = login
        .cloned()
        .map(|Credentials { username, password }| RegistryLogin { username, password });
    ImageSource { image: image.to_string(), login }
}

/// `localhost` is another machine for a cluster elsewhere.
pub(crate) fn may_ask_cluster(image: &ImageName, client: &Client) -> bool {
    !is_on_loopback(image) || client.target().is_loopback()
}

/// Lets the node fetch layers. Returns those that it still lacks, and why it has not pulled them.
pub(crate) async fn gather(
    layers: &[Blob],
    source: Option<ImageSource>,
    label: &str,
    session: &mut Session<'_>,
) -> Result<(Vec<Blob>, Option<String>), Error> {
    if layers.is_empty() {
        return Ok((Vec::new(), None));
    }
    let (client, request) = (session.client()?, LayersRequest { layers: layers.to_vec(), source });
    let progress =
        std::cell::RefCell::new(session.output.progress(format!("{label}: pulling"), None));
    let ask = || {
        client.gather_layers(&request, |it| {
            progress.borrow_mut().set(it.done_bytes, Some(it.total_bytes));
        })
    };
    let mut last = ask().await;
    // The node has died. Another one answers the next request.
    if matches!(last, Err(ClientError::Broken { .. })) {
        last = ask().await;
    }
    let last = last?;
    drop(progress);
    if last.done_bytes > 0 && request.source.is_some() {
        session.output.note(format_args!(
            "{label}: the cluster has pulled {}",
            decimal_size(last.done_bytes)
        ));
    }
    let mut missing = request.layers;
    missing.retain(|it| last.missing.iter().flatten().any(|digest| *digest == it.digest));
    missing.sort_unstable();
    missing.dedup();
    Ok((missing, last.problem))
}

impl Layers {
    /// Returns how many bytes this program has sent. Layers without an origin can stay missing.
    pub(crate) async fn supply(
        &self,
        label: &str,
        session: &mut Session<'_>,
    ) -> Result<u64, Error> {
        let (client, origin) = (session.client()?, self.origin.as_deref());
        let source = match origin {
            Some(Origin::Registry { image, login, is_offline: false, .. })
                if may_ask_cluster(image, &client) =>
            {
                Some(image_source(image, login.as_ref()))
            }
            _ => None,
        };
        let (missing, problem) = gather(&self.blobs, source, label, session).await?;
        let Some(origin) = origin.filter(|_| !missing.is_empty()) else { return Ok(0) };
        if let Some(why) = problem {
            let why = plain(&why);
            session.output.note(format_args!(
                "{label}: sending the image from here, because the node could not pull it: {why}"
            ));
        }
        let (counter, folder) = (ByteCounter::default(), tempfile::tempdir());
        let folder = folder.or_fail(Exit::Failed, "could not make a temporary folder")?;
        let progress = session
            .output
            .progress(format!("{label}: downloading"), Some(Blob::total_bytes(&missing)));
        let files = match origin {
            Origin::Registry { image, login, cache, is_offline } => {
                let pull = match is_offline {
                    true => Pull::offline(image, cache),
                    false => Pull::new(image, cache, login.clone())?,
                };
                let fetch = async |it: Blob| Ok((it, pull.fetch_layer(it, &counter).await?));
                let all = stream::iter(missing).map(fetch).buffer_unordered(TRANSFERS_MAX);
                let fetched = with_progress(all.try_collect(), &counter, progress).await;
                fetched.map_err(|error| pull_failure(image, error))?
            }
            Origin::OtherCluster(other) => {
                let fetch = async |it: Blob| {
                    let path = folder.path().join(it.digest.to_string());
                    other.save_layer(it.digest, &path, &counter).await.map(|()| (it, path))
                };
                with_progress(stream::iter(missing).then(fetch).try_collect(), &counter, progress)
                    .await?
            }
            Origin::Files(files, _) => {
                drop(progress);
                missing
                    .into_iter()
                    .filter_map(|it| Some((it, files.get(&it.digest)?.clone())))
                    .collect::<Vec<_>>()
            }
        };
        push(&files, label, session).await
    }
}

/// Returns how many bytes it has sent.
pub(crate) async fn push(
    files: &[(Blob, PathBuf)],
    label: &str,
    session: &mut Session<'_>,
) -> Result<u64, Error> {
    let (client, counter) = (session.client()?, ByteCounter::default());
    let push = async |(layer, path): &(Blob, PathBuf)| {
        let mut tries = 1;
        loop {
            match retry(|| client.push_layer(*layer, path, &counter)).await {
                Err(error) if tries < TRIES_MAX && may_work_again(&error) => tries += 1,
                pushed => return pushed,
            }
        }
    };
    let all = stream::iter(files).map(Ok).try_for_each_concurrent(TRANSFERS_MAX, push);
    let total = Blob::total_bytes(files.iter().map(|(layer, _)| layer));
    with_progress(
        all,
        &counter,
        session.output.progress(format!("{label}: uploading"), Some(total)),
    )
    .await?;
    let (size, layers) = (decimal_size(counter.bytes()), count(files.len(), "layer", "layers"));
    session.output.note(format_args!("{label}: uploaded {layers}, {size}"));
    Ok(counter.bytes())
}

/// Another node has another part of the layer, and a part from an earlier try can be damaged.
fn may_work_again(error: &ClientError) -> bool {
    error.is_connection() || matches!(error.code(), Some("range" | "digest" | "slow"))
}

/// Waits until the nodes that run the old release of a service have unpacked the images of the new one.
pub(crate) async fn unpack(
    (label, bundle): (&str, &str),
    stops_first: bool,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    loop {
        let state = match retry(|| client.unpack(bundle, UnpackQuery { stops_first })).await {
            // ConductR has no such request, and another node may not know the release yet.
            Err(error) if error.status() == Some(404) => return Ok(()),
            state => state?,
        };
        if !state.failures.is_empty() {
            let failure = Failure::new(
                Exit::Failed,
                format!("{label}: could not prepare the new image, so the old release goes on"),
            );
            return Err(state
                .failures
                .iter()
                .map(|it| plain(it))
                .fold(failure, Failure::detail)
                .into());
        }
        if state.busy.is_empty() {
            return Ok(());
        }
        session.output.status(plain(&format!("{label}: unpacking on {}", state.busy.join(", "))));
    }
}
