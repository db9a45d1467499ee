//! The archives that the arguments and options of `conduct load` ask for.

use super::Args;
use crate::archive::{Archive, is_zip, open, pack, pack_source};
use crate::bndl::{self, ConfOptions, Format, Source};
use crate::errors::Error;
use crate::session::Session;
use crate::sources::{Kind, Sources};

pub(super) async fn bundle(
    args: &Args,
    sources: &Sources,
    session: &mut Session<'_>,
) -> Result<Archive, Error> {
    let (named, platform) = (args.bundle.as_deref(), args.conf.image.platform.as_ref());
    let fetched = sources.fetch(named.unwrap_or("-"), Kind::Bundle, platform, session).await?;
    // The other options make a configuration.
    let mut options = ConfOptions {
        image: args.conf.image.clone(),
        with_defaults: args.conf.with_defaults,
        validation_exclude: args.conf.validation_exclude.clone(),
        ..ConfOptions::default()
    };
    options.keys.name = fetched.image.as_ref().map(|image| image.short().to_owned());
    Ok(Archive::of_bundle(fetched, options, session.output)?)
}

/// What an argument names, what options say, or both.
pub(super) async fn configuration(
    args: &Args,
    bundle: &Archive,
    sources: &Sources,
    session: &mut Session<'_>,
) -> Result<Option<Archive>, Error> {
    let mut options = args.conf.clone();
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
    let has_options = args.conf.make_a_configuration();
    let format = Some(Format::Configuration);
    let Some(named) = &args.configuration else {
        let packed =
            has_options.then(|| pack_source(&Source::nothing(), format, &options, session.output));
        return Ok(packed.transpose()?);
    };
    let fetched = sources.fetch(named, Kind::Configuration, None, session).await?;
    if is_zip(&fetched)? && !has_options {
        return Ok(Some(open(fetched, Some("config"))?));
    }
    Ok(Some(pack(fetched, format, &options, session.output)?))
}
