//! `--images-from`: deploys the images that another project runs, in this cluster or another one.
//! They are read from that project's specs, so its cluster checks that the client may access them.

use std::fs::File;
use std::sync::Arc;

use anyhow::Context as _;
use conduct_api::{Bundle, MonitoringState, ReleaseState};
use conduct_bundle::archive::{self as zip, Limits};
use conduct_client::Client;
use conduct_client::registry::MANIFEST_BYTES_MAX;
use conduct_compose::{IMAGE_COMPONENT, Project, PromotedImage, Service, sidecar_component};
use conduct_image::ImageJson;
use serde_json::Value;

use crate::archive::Archive;
use crate::errors::Error;
use crate::layers::{Origin, ThinImage};
use crate::retry::retry;
use crate::session::Session;
use crate::sources::FetchedSource;
use crate::{Exit, Failure};

/// Maximum number of platforms of one image.
const PLATFORMS_MAX: usize = 32;

/// The project whose images are promoted.
pub(super) struct ImageSource {
    pub(super) client: Arc<Client>,
    /// The context of its cluster, if that is another one.
    context: Option<String>,
    project: String,
}

impl ImageSource {
    /// Resolves `PROJECT` or `CONTEXT/PROJECT`.
    pub(super) fn new(reference: &str, session: &mut Session<'_>) -> Result<ImageSource, Failure> {
        let (context, project) = reference.rsplit_once('/').unzip();
        let client = match context {
            Some(context) => session.context_client(context)?,
            None => session.client()?,
        };
        let project = project.unwrap_or(reference).to_owned();
        Ok(ImageSource { client, context: context.map(str::to_owned), project })
    }

    /// Returns where the target cluster gets the layers from, unless it already has them.
    pub(super) fn layer_origin(&self) -> Option<Origin> {
        self.context.is_some().then(|| Origin::OtherCluster(Arc::clone(&self.client)))
    }
}

/// Gives each service the image of the service with the same name in another project.
pub(super) async fn promote_images(
    project: &mut Project,
    ImageSource { client, context, project: source }: &ImageSource,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let deployed = retry(|| client.project_in_scope(source)).await?.ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no project {source} to take images from"))
            .hint(format_args!("If it exists, your token needs: --scope {source}"))
    })?;

    // A release that was rolled back has left the project as the one before it did.
    let current =
        deployed.releases.iter().rfind(|release| release.state != ReleaseState::RolledBack);
    if let Some(release) = current {
        let subject = format!("release {} of {source}", release.number);
        let problem = match release.state {
            ReleaseState::Deploying | ReleaseState::RollingBack => Some("is still in progress"),
            ReleaseState::Failed => Some("has failed"),
            _ if release.monitoring == Some(MonitoringState::Failed) => {
                Some("has failed monitoring")
            }
            _ => None,
        };
        if let Some(problem) = problem {
            let history = match context {
                Some(context) => format!("conduct history --context {context} --project {source}"),
                None => session.command_in(source, "history").await,
            };
            let message = format!("{subject} {problem}, so its images cannot be promoted");
            return Err(Failure::new(Exit::Rejected, message)
                .hint(format_args!("Check its status: {history}"))
                .into());
        }
        if release.monitoring == Some(MonitoringState::Running) {
            session.output.warning(format_args!("{subject} has not passed monitoring yet"));
        }
    }

    let mut specs = retry(|| client.bundles()).await?;
    specs.retain(|spec| deployed.services.iter().any(|service| service.spec_id == spec.bundle_id));
    let promote = |service: &mut Service| -> Result<(), Failure> {
        let image = find_image(&specs, &service.name).ok_or_else(|| {
            Failure::new(Exit::NotFound, format!("{source} has no service {}", service.name))
                .hint(format_args!("Deploy it to {source} first, or list the services to promote."))
        })?;
        service.promote(image);
        Ok(())
    };
    for service in &mut project.services {
        promote(service)?;
        for sidecar in &mut service.sidecars {
            promote(sidecar)?;
        }
    }
    Ok(())
}

fn find_image(specs: &[Bundle], name: &str) -> Option<PromotedImage> {
    let services = || specs.iter().filter_map(|spec| Some((spec, spec.service.as_ref()?)));
    // The other project may have fewer numbered replicas.
    let parent = name.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok());
    let sibling = parent.and_then(|(parent, _)| {
        services()
            .find(|(_, info)| info.replica.as_ref().is_some_and(|slot| slot.service == parent))
    });
    let same = services().find(|(_, info)| info.name == name || info.sidecars.contains_key(name));

    let (spec, info) = same.or(sibling)?;
    let (component, reference) = match info.sidecars.get(name) {
        Some(image) => (sidecar_component(name), (image != "built").then(|| image.clone())),
        None => (IMAGE_COMPONENT.to_owned(), info.image.clone()),
    };
    let component = (!info.sidecars.is_empty()).then_some(component);
    Some(PromotedImage { bundle: spec.bundle_id.clone(), component, reference })
}

/// Reads one image from the archive of a service with sidecars.
pub(super) fn extract_image(
    archive: &Archive,
    component: &str,
    tag: &str,
    origin: Option<Origin>,
) -> anyhow::Result<FetchedSource> {
    let files = zip::Archive::open(File::open(&archive.path)?, Limits::default())?;
    let read = |name: &str| -> anyhow::Result<Vec<u8>> {
        let entry = files.find(&format!("{component}/{name}")).context("a file is missing")?;
        Ok(files.read(entry, MANIFEST_BYTES_MAX)?)
    };
    let read_blob = |descriptor: &Value| -> anyhow::Result<Vec<u8>> {
        let digest = descriptor["digest"].as_str().context("a digest is missing")?;
        read(&format!("blobs/{}", digest.replace(':', "/")))
    };

    let index: Value = serde_json::from_slice(&read("index.json")?)?;
    let descriptors = index["manifests"].as_array().filter(|all| all.len() <= PLATFORMS_MAX);
    let mut variants = Vec::new();
    for descriptor in descriptors.context("its index is not valid")? {
        let manifest = read_blob(descriptor)?;
        let config = read_blob(&serde_json::from_slice::<Value>(&manifest)?["config"])?;
        variants.push(ImageJson { manifest, config });
    }

    let thin = Some(ThinImage { tag: tag.to_owned(), variants, origin });
    Ok(FetchedSource { thin, ..FetchedSource::file("", component) })
}
