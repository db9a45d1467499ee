//! The archives of a bundle and its configuration, found or made.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;

use conduct_bundle::archive::{self as zip, ArchiveName, Limits};
use conduct_bundle::conf::Conf;
use conduct_hocon::Value;
use conduct_model::BundleName;

use super::Args;
use crate::bndl::{self, ConfOptions, Format, Source, Style, Target};
use crate::errors::Error;
use crate::session::Session;
use crate::sources::{Fetched, Kind, Sources, Temporary};
use crate::{Exit, Failure, OrFail as _, Output};

/// What an upload is called whose `bundle.conf` has no name.
const NO_NAME: &str = "bundle";

#[derive(Debug)]
pub(super) struct Archive {
    pub(super) path: PathBuf,
    /// Without the trailer.
    pub(super) bytes: u64,
    /// The name of the upload, by which the server checks its digest.
    pub(super) file_name: ArchiveName,
    /// Its `bundle.conf`.
    pub(super) text: Option<String>,
    conf: Option<Value>,
    _temporary: Vec<Temporary>,
}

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
    let mut format = None;
    if let Some(image) = &fetched.image {
        options.keys.name = Some(image.short().to_owned());
        options.image.image_tag = Some(image.tag.clone());
        format = Some(Format::OciImage);
    }
    let name = fetched.name.clone();
    let archive = if is_zip(&fetched)? {
        open(fetched, None)?
    } else {
        pack(fetched, format, &options, session.output)?
    };
    if archive.text.is_none() {
        let failure = Failure::new(
            Exit::Failed,
            format_args!("{name} has no bundle.conf, so it is no bundle"),
        );
        return Err(failure.hint(format_args!("See what is in it: bndl inspect {name}")).into());
    }
    Ok(archive)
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

fn is_zip(fetched: &Fetched) -> Result<bool, Failure> {
    if fetched.path.is_dir() {
        return Ok(false);
    }
    let mut start = Vec::new();
    let read = File::open(&fetched.path).and_then(|file| file.take(4).read_to_end(&mut start));
    read.or_fail(Exit::Failed, format_args!("could not read {}", fetched.name))?;
    Ok(start == *b"PK\x03\x04" || start == *b"PK\x05\x06")
}

/// Reads an archive. `label` is the beginning of the upload's name, instead of the bundle's.
fn open(fetched: Fetched, label: Option<&str>) -> Result<Archive, Failure> {
    let (path, name) = (fetched.path, &fetched.name);
    let file = File::open(&path).or_fail(Exit::Failed, format_args!("could not read {name}"))?;
    let archive = zip::Archive::open(file, Limits::default()).or_fail(Exit::Failed, name)?;
    let digest = archive.digest().or_fail(Exit::Failed, name)?;
    let in_name = || Some(path.file_name()?.to_str()?.parse::<ArchiveName>().ok()?.digest);
    if let Some(expected) = archive.trailer().or_else(in_name).filter(|it| *it != digest) {
        let message = format!("{name} is damaged: expected {expected}, contents hash to {digest}");
        return Err(Failure::new(Exit::Failed, message).hint("Download or pack it again."));
    }
    let text = archive.conf().or_fail(Exit::Failed, name)?;
    let conf =
        text.as_ref().map(|text| Conf::parse_named(&format!("{name}/bundle.conf"), text, None));
    let conf = conf.transpose().map_err(|error| Failure::new(Exit::Failed, error.render()))?;
    let conf = conf.map(|conf| conf.value().clone());
    let own = conf.as_ref().and_then(|conf| conf.get("name")?.as_str().ok());
    let own = own.filter(|own| own.parse::<BundleName>().is_ok());
    let file_name = ArchiveName::new(label.or(own).unwrap_or(NO_NAME), digest);
    let bytes = archive.bytes();
    Ok(Archive { path, bytes, file_name, text, conf, _temporary: fetched.temporary })
}

fn pack(
    fetched: Fetched,
    format: Option<Format>,
    options: &ConfOptions,
    output: &mut Output,
) -> Result<Archive, Failure> {
    let path = fetched.path.display().to_string();
    let mut source = Source::open(Some(&path), format, output).map_err(|mut failure| {
        // A person knows the name, not the temporary file.
        failure.message = failure.message.replace(&path, &fetched.name);
        failure
    })?;
    source.name = fetched.name;
    pack_source(&source, format, options, output)
}

fn pack_source(
    source: &Source,
    format: Option<Format>,
    options: &ConfOptions,
    output: &mut Output,
) -> Result<Archive, Failure> {
    let folder = tempfile::tempdir().or_fail(Exit::Failed, "could not make a temporary folder")?;
    let path = folder.path().join("packed.zip");
    bndl::pack(source, format, options, &Target::File(path.clone()), Style::Zip, output)?;
    let label = (format == Some(Format::Configuration)).then_some("config");
    open(
        Fetched { temporary: vec![Temporary::Folder(folder)], ..Fetched::file(path, &source.name) },
        label,
    )
}

impl Archive {
    /// Version 1 of the control API wants some keys as fields.
    pub(super) fn fields(&self, overlay: Option<&Archive>) -> Vec<(&'static str, String)> {
        const KEYS: [(&str, &str); 6] = [
            ("nrOfCpus", "nr-of-cpus"),
            ("memory", "memory"),
            ("diskSpace", "disk-space"),
            ("roles", "roles"),
            ("bundleName", "name"),
            ("system", "system"),
        ];
        let confs = [overlay.and_then(|it| it.conf.as_ref()), self.conf.as_ref()];
        let fields = KEYS.into_iter().map(|(field, key)| {
            let value =
                confs.iter().flatten().find_map(|conf| conf.get(key)).filter(|it| !it.is_null());
            let text = value.map(|value| match key {
                "memory" | "disk-space" => value.as_bytes().map(|bytes| bytes.to_string()),
                "roles" => value.as_strings().map(|roles| roles.join(" ")),
                "nr-of-cpus" => Ok(value.to_line()),
                _ => value.as_str().map(str::to_owned),
            });
            (field, text.and_then(Result::ok).unwrap_or_default())
        });
        fields.collect()
    }
}
