//! The archives of bundles and configurations, ready for an upload.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::rc::Rc;

use conduct_bundle::archive::{self as zip, ArchiveName, Limits};
use conduct_bundle::conf::Conf;
use conduct_client::{ApiVersion, Part};
use conduct_hocon::Value;
use conduct_model::BundleName;

use crate::bndl::{self, ConfOptions, Format, Source, Style, Target};
use crate::layers::{Layers, Origin, ThinImage};
use crate::sources::{Fetched, Temporary};
use crate::{Exit, Failure, OrFail as _, Output};

/// What an upload is called whose `bundle.conf` has no name.
const NO_NAME: &str = "bundle";

#[derive(Debug)]
pub(crate) struct Archive {
    pub(crate) path: PathBuf,
    /// Without the trailer.
    pub(crate) bytes: u64,
    /// The name of the upload, by which the server checks its digest.
    pub(crate) file_name: ArchiveName,
    /// Its `bundle.conf`.
    pub(crate) text: Option<String>,
    pub(crate) conf: Option<Value>,
    /// For each image whose layers are not in it.
    pub(crate) layers: Vec<Layers>,
    _temporary: Vec<Temporary>,
}

pub(crate) fn is_zip(fetched: &Fetched) -> Result<bool, Failure> {
    if fetched.path.is_dir() {
        return Ok(false);
    }
    let mut start = Vec::new();
    let read = File::open(&fetched.path).and_then(|file| file.take(4).read_to_end(&mut start));
    read.or_fail(Exit::Failed, format_args!("could not read {}", fetched.name))?;
    Ok(start == *b"PK\x03\x04" || start == *b"PK\x05\x06")
}

/// Reads an archive. `label` is the beginning of the upload's name, instead of the bundle's.
pub(crate) fn open(fetched: Fetched, label: Option<&str>) -> Result<Archive, Failure> {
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
    let layers =
        vec![Layers { blobs: archive.layers().or_fail(Exit::Failed, name)?, origin: None }];
    Ok(Archive { path, bytes, file_name, text, conf, layers, _temporary: fetched.temporary })
}

pub(crate) fn pack(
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

pub(crate) fn pack_source(
    source: &Source,
    format: Option<Format>,
    options: &ConfOptions,
    output: &mut Output,
) -> Result<Archive, Failure> {
    let label = (format == Some(Format::Configuration)).then_some("config");
    write_temporary(&source.name, label, |target| {
        bndl::pack(source, format, options, target, Style::Zip, output)
    })
}

fn write_temporary(
    name: &str,
    label: Option<&str>,
    write: impl FnOnce(&Target) -> Result<(), Failure>,
) -> Result<Archive, Failure> {
    let folder = tempfile::tempdir().or_fail(Exit::Failed, "could not make a temporary folder")?;
    let path = folder.path().join("packed.zip");
    write(&Target::File(path.clone()))?;
    open(Fetched { temporary: vec![Temporary::Folder(folder)], ..Fetched::file(path, name) }, label)
}

impl Archive {
    /// Opens a bundle, or packs one with these options.
    pub(crate) fn of_bundle(
        mut fetched: Fetched,
        mut options: ConfOptions,
        output: &mut Output,
    ) -> Result<Archive, Failure> {
        if let Some(ThinImage { tag, variants, origin }) = fetched.thin.take() {
            let source = Source::without_layers(&fetched.name, tag, variants);
            return Ok(pack_source(&source, None, &options, output)?.with_origin(origin));
        }
        let mut format = None;
        if let Some(image) = &fetched.image {
            options.image.image_tag = Some(image.tag.clone());
            format = Some(Format::OciImage);
        }
        let name = fetched.name.clone();
        let archive = if is_zip(&fetched)? {
            open(fetched, None)?
        } else {
            pack(fetched, format, &options, output)?
        };
        if archive.text.is_none() {
            let failure = Failure::new(
                Exit::Failed,
                format_args!("{name} has no bundle.conf, so it is no bundle"),
            );
            return Err(failure.hint(format_args!("See what is in it: bndl inspect {name}")));
        }
        Ok(archive)
    }

    /// Says where its layers are.
    pub(crate) fn with_origin(mut self, origin: Option<Origin>) -> Archive {
        self.layers[0].origin = origin.map(Rc::new);
        self
    }

    pub(crate) fn of_packing(
        packing: &zip::Packing<'_>,
        name: &str,
        output: &mut Output,
    ) -> Result<Archive, Failure> {
        write_temporary(name, None, |target| bndl::write(packing, target, Style::Zip, output))
    }

    pub(crate) fn of_configuration(
        packing: &zip::Packing<'_>,
        name: &str,
        output: &mut Output,
    ) -> Result<Archive, Failure> {
        write_temporary(name, Some("config"), |target| {
            bndl::write(packing, target, Style::Zip, output)
        })
    }

    /// Version 1 of the control API wants some keys as fields.
    fn fields(&self, overlay: Option<&Archive>) -> Vec<(&'static str, String)> {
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

/// Servers insist on this order.
pub(crate) fn parts(
    bundle: &Archive,
    configuration: Option<&Archive>,
    api: ApiVersion,
) -> Vec<Part> {
    let mut parts = Vec::new();
    match api {
        ApiVersion::One => {
            let fields = bundle.fields(configuration).into_iter();
            parts.extend(fields.map(|(name, text)| Part::Field { name, text }));
        }
        ApiVersion::Two => {
            let overlay = configuration.and_then(|it| it.text.clone());
            for (name, text) in
                [("bundleConf", bundle.text.clone()), ("bundleConfOverlay", overlay)]
            {
                let file_name = "bundle.conf".to_owned();
                parts.extend(text.map(|text| Part::Text { name, file_name, text }));
            }
        }
    }
    for (name, archive) in [("bundle", Some(bundle)), ("configuration", configuration)] {
        parts.extend(archive.map(|it| Part::File {
            name,
            file_name: it.file_name.to_string(),
            path: it.path.clone(),
            bytes: it.bytes,
        }));
    }
    parts
}
