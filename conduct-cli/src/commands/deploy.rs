//! `conduct deploy`: finds the releases to replace, loads the new one with their configurations, and
//! starts a rollout for each.

use std::path::Path;

use conduct_api::{Bundle, paths};
use conduct_model::BundleId;
use serde_json::json;

use crate::archive::{Archive, open};
use crate::bndl::ConfOptions;
use crate::errors::Error;
use crate::rollouts::RolloutOptions;
use crate::session::Session;
use crate::sources::{SourceOptions, Sources};
use crate::{Exit, Failure, bundles, plain, upload};

/// Replace the running release of a service, and go back if the new one fails
///
/// The release to replace has the same name and compatibility version. The new one gets its scale and its
/// configuration. Options such as --env change that configuration; the argument CONFIGURATION replaces it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct deploy shop.zip --strategy canary")]
pub(crate) struct Args {
    /// The new release: a file or an image as for conduct load, or a loaded bundle
    #[arg(value_hint = clap::ValueHint::AnyPath)]
    bundle: String,
    #[command(flatten)]
    deployment: Deployment,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Deployment {
    /// Configuration instead of the present one: a file, a folder, a URL or a name in a registry
    configuration: Option<String>,
    /// Replace this running release, whatever its compatibility version is
    #[arg(long, value_name = "BUNDLE")]
    replace: Option<String>,
    /// Replace only releases with this tag
    #[arg(long, value_name = "TAG", conflicts_with = "replace")]
    target_tag: Vec<String>,
    /// Do not carry the present configuration over
    #[arg(long, conflicts_with = "configuration")]
    reset_configuration: bool,
    /// Scripts for ConductR pass it; without effect.
    #[arg(short, long, hide = true)]
    yes: bool,
    #[command(flatten)]
    rollout: RolloutOptions,
    #[command(flatten)]
    sources: SourceOptions,
    #[command(flatten)]
    conf: ConfOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (deployment, all) = (&args.deployment, session.bundles().await?);
    let sources = Sources::new(&deployment.sources, session)?;
    let Some(loaded) = loaded(args, &all, session)? else {
        let archive = upload::bundle(&args.bundle, &deployment.conf, &sources, session).await?;
        return deployment.deploy(&archive, None, session).await;
    };
    let olds =
        deployment.olds(loaded.name(), &loaded.attributes.compatibility_version, &all, session)?;
    let needs_no_configuration = loaded.configuration_digest.is_some()
        || olds.iter().all(|it| it.configuration_digest.is_none());
    if needs_no_configuration && olds.len() <= 1 && !deployment.changes_configuration() {
        return deployment.replace(olds.first(), &loaded.bundle_id, session).await;
    }
    let archive = open(upload::download(&loaded, paths::BUNDLE_ARCHIVE, session).await?, None)?;
    deployment.deploy(&archive, Some(&loaded), session).await
}

/// The loaded bundle that an argument names. A tag in a registry can move, so `NAME:TAG` means none.
fn loaded(args: &Args, all: &[Bundle], session: &Session<'_>) -> Result<Option<Bundle>, Error> {
    let named = args.bundle.as_str();
    let is_named = |it: &&Bundle| {
        it.name() == named
            || (named.len() >= 7
                && it.bundle_id.starts_with(&named[..named.floor_char_boundary(7)]))
    };
    if !bundles::find(all, named).iter().any(is_named) {
        return Ok(None);
    }
    if !Path::new(named).exists() {
        return session.one_of(all, named).map(Some);
    }
    // Who only wants to change a variable must not deploy a working folder by accident.
    if args.deployment.changes_configuration() {
        let (id, named) = (session.id(&session.one_of(all, named)?.bundle_id), plain(named));
        let failure = Failure::new(
            Exit::NotFound,
            format_args!("{named} is both a file and a loaded bundle"),
        );
        return Err(failure
            .hint(format_args!("Write ./{named} for the file, or {id} for the bundle."))
            .into());
    }
    Ok(None)
}

impl Deployment {
    pub(super) fn changes_configuration(&self) -> bool {
        self.configuration.is_some() || self.reset_configuration || self.conf.make_a_configuration()
    }

    /// `origin` is the loaded bundle that the archive is from. Its configuration may give it its name.
    pub(super) async fn deploy(
        &self,
        archive: &Archive,
        origin: Option<&Bundle>,
        session: &mut Session<'_>,
    ) -> Result<Exit, Error> {
        let sources = Sources::new(&self.sources, session)?;
        let given = upload::configuration(
            self.configuration.as_deref(),
            &self.conf,
            archive,
            &sources,
            session,
        )
        .await?;
        let conf = conduct_bundle::conf::read(
            archive.text.as_deref().unwrap_or_default(),
            given.as_ref().and_then(|it| it.text.as_deref()),
        );
        let all = session.bundles().await?;
        let olds = match (origin, conf.descriptor) {
            (Some(it), _) => {
                self.olds(it.name(), &it.attributes.compatibility_version, &all, session)?
            }
            (None, Some(it)) => {
                self.olds(it.name.as_str(), it.compatibility_version.as_str(), &all, session)?
            }
            // The cluster says what is wrong with the bundle.
            (None, None) => Vec::new(),
        };
        let keeps_configuration = self.configuration.is_none() && !self.reset_configuration;
        if let Some(old) = olds.get(1).filter(|_| !keeps_configuration) {
            let failure = Failure::new(
                Exit::NotFound,
                format_args!(
                    "{} releases of {} run, so the configuration is ambiguous",
                    olds.len(),
                    plain(old.name())
                ),
            );
            let failure =
                olds.iter().map(|it| session.id(&it.bundle_id)).fold(failure, Failure::detail);
            return Err(failure
                .hint("Choose one with --replace BUNDLE or --target-tag TAG.")
                .into());
        }
        let first_release = olds.is_empty().then_some(None);
        for old in olds.iter().map(Some).chain(first_release) {
            // A release that is not running any more still has its configuration.
            let base =
                old.or(origin.filter(|it| all.iter().any(|own| own.bundle_id == it.bundle_id)));
            if let Some(base) = base.filter(|it| {
                keeps_configuration
                    && origin.is_none()
                    && it.attributes.annotations.contains_key(conduct_compose::SIDECARS_ANNOTATION)
            }) {
                let message =
                    format!("{} has sidecars, so it has several images", plain(base.name()));
                let hint =
                    format!("Change the Compose file, and run: {}", session.command("apply"));
                return Err(Failure::new(Exit::Refused, message).hint(hint).into());
            }
            let carried = match base
                .filter(|it| keeps_configuration && it.configuration_digest.is_some())
            {
                Some(base) => {
                    let base = upload::download(base, paths::BUNDLE_CONFIGURATION, session).await?;
                    upload::configure(Some(base), &self.conf, archive, session.output)?
                }
                None => None,
            };
            let configuration = carried.as_ref().or(given.as_ref());
            let id = BundleId {
                bundle: archive.file_name.digest,
                configuration: configuration.map(|it| it.file_name.digest),
            }
            .to_string();
            if !all.iter().any(|it| it.bundle_id == id) {
                upload::send(archive, configuration, false, session).await?;
                sources.remove_old(&archive.file_name);
            }
            self.replace(old, &id, session).await?;
        }
        Ok(Exit::Done)
    }

    /// The running releases to replace.
    fn olds(
        &self,
        name: &str,
        compatibility: &str,
        all: &[Bundle],
        session: &mut Session<'_>,
    ) -> Result<Vec<Bundle>, Error> {
        if let Some(named) = &self.replace {
            return Ok(vec![session.one_of(all, named)?]);
        }
        let running = all.iter().filter(|it| it.name() == name && it.scale() > 0);
        let (mut olds, others): (Vec<_>, Vec<_>) =
            running.cloned().partition(|it| it.attributes.compatibility_version == compatibility);
        olds.retain(|it| self.target_tag.iter().all(|tag| it.attributes.tags.contains(tag)));
        if olds.is_empty() && !self.target_tag.is_empty() {
            let text = format!(
                "no running release of {} has the tag {}",
                name,
                self.target_tag.join(" and ")
            );
            return Err(Failure::new(Exit::NotFound, plain(&text))
                .hint(format_args!("All bundles: {}", session.command("info")))
                .into());
        }
        if let Some(other) = others.first().filter(|_| olds.is_empty()) {
            let id = session.id(&other.bundle_id);
            session.output.warning(format_args!("{} {id} has another compatibility version and keeps running; --replace {id} replaces it", plain(name)));
        }
        Ok(olds)
    }

    async fn replace(
        &self,
        old: Option<&Bundle>,
        new: &str,
        session: &mut Session<'_>,
    ) -> Result<Exit, Error> {
        let Some(same) = old.filter(|it| it.bundle_id == new) else {
            if let Some(old) = old {
                crate::layers::unpack((&plain(old.name()), new), false, session).await?;
            }
            return self.rollout.carry_out(old.map(|it| it.bundle_id.as_str()), new, session).await;
        };
        let (name, client) = (plain(same.name()), session.client()?);
        // It does not stay the running release if a rollout is replacing it.
        if client
            .rollouts()
            .await?
            .iter()
            .any(|it| it.service == same.name() && it.ended_at.is_none())
        {
            return self.rollout.carry_out(None, new, session).await;
        }
        let text = if session.output.quiet {
            String::new()
        } else {
            format!("{name} {} runs already.\n", session.id(new))
        };
        session.show(
            &text,
            &json!({"service": same.name(), "old": new, "new": new, "state": "unchanged"}),
        )?;
        Ok(Exit::Done)
    }
}
