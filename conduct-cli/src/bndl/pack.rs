//! From a source and options to an archive.

use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};

use conduct_bundle::archive::{
    CONF_NAME, Content as PackedContent, LAYERS_NAME, Measure, Mode, Packing, SCRIPT_NAME, Stamp,
    Written,
};
use conduct_bundle::conf::{Conf, ConfKind};
use conduct_hocon::Value;
use conduct_image::{DockerChoice, Export, ExportFile, Image, ImageError};
use conduct_model::BundleName;

use super::options::{ConfOptions, Defaults};
use super::source::{Content, Format, Source};
use super::{conf, validate};
use crate::{Exit, Failure, OrFail as _, Output, Progress};

const BUFFER_BYTES: usize = 256 << 10;

/// The folder in an archive whose `bundle.conf` has no name, and the component of such an image.
const NO_NAME: &str = "bundle";
const NO_COMPONENT: &str = "component";

/// Where an archive goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    Stdout,
    /// The file is replaced when the archive is complete.
    File(PathBuf),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    /// A zip with its digest behind it.
    Zip,
    Tar,
}

impl Target {
    /// The target of `-o`. Archives are not written to a terminal.
    pub(crate) fn new(option: Option<&Path>, program: &str) -> Result<Target, Failure> {
        match option {
            Some(path) if path != Path::new("-") => Ok(Target::File(path.to_owned())),
            _ if !io::stdout().is_terminal() => Ok(Target::Stdout),
            _ => Err(Failure::new(Exit::Usage, "an archive is not written to a terminal")
                .hint(format_args!("Write it to a file: {program} … -o bundle.zip"))
                .hint(format_args!("Or load it at once: {program} … | conduct load"))),
        }
    }
}

/// Makes a bundle or a configuration. Equal sources and options give equal bytes, on any machine.
pub(crate) fn pack(
    source: &Source,
    format: Option<Format>,
    options: &ConfOptions,
    target: &Target,
    style: Style,
    output: &mut Output,
) -> Result<(), Failure> {
    let export = export(source, options, output)?;
    let mut packing = packing(source, export.as_ref(), format, options, output)?;
    if let Some(previous) = place_inside(source, target).filter(|it| packing.remove(it)) {
        output.note(format_args!("left out {previous}, where the result goes"));
    }
    write(&packing, target, style, output)
}

/// The image in the source, if it is one. Its layers are read here for the first time.
fn export(
    source: &Source,
    options: &ConfOptions,
    output: &mut Output,
) -> Result<Option<Export>, Failure> {
    let wanted = &options.image;
    let (export, not_found) = match &source.content {
        Content::Docker(archive) => {
            let choice = DockerChoice {
                name: wanted.image_name.as_deref(),
                tag: wanted.image_tag.as_deref(),
                platform: wanted.platform.as_ref(),
            };
            let mut progress = output.progress(format!("reading {}", source.name), None);
            (Export::of_docker(archive, &choice, &mut |bytes| progress.add(bytes)), Exit::NotFound)
        }
        Content::Image(layout) => {
            let image = layout.resolve(wanted.image_tag.as_deref(), wanted.platform.as_ref());
            (image.and_then(|image| Export::of_layout(&image)), Exit::Usage)
        }
        Content::Texts(tag, variants) => {
            (Export::without_layers(tag, variants, LAYERS_NAME), Exit::Failed)
        }
        _ => return Ok(None),
    };
    let is_damaged = |error: &ImageError| {
        matches!(
            error,
            ImageError::Digest { .. } | ImageError::Json { .. } | ImageError::TooLarge { .. }
        )
    };
    let export = export.map_err(|error| {
        let exit = if is_damaged(&error) { Exit::Failed } else { not_found };
        Failure::new(exit, format_args!("{}: {:#}", source.name, anyhow::Error::from(error)))
    })?;
    note_choice(&export.image, options, output);
    Ok(Some(export))
}

/// Tells which of several images was taken, unless an option named it.
fn note_choice(image: &Image, options: &ConfOptions, output: &mut Output) {
    if !image.platforms.is_empty() && options.image.platform.is_none() {
        let (platforms, taken) = (image.platforms.join(", "), image.config.platform());
        output.note(format_args!("the image is made for {platforms}: took {taken}"));
    }
    let is_named = options.image.image_tag.is_some() || options.image.image_name.is_some();
    if !image.others.is_empty() && !is_named {
        let name = image.name.as_ref().map(|name| format!("{name}:")).unwrap_or_default();
        let others = image.others.join(", ");
        output.note(format_args!("took {name}{}, there is also {others}", image.tag));
    }
}

fn packing<'s>(
    source: &'s Source,
    export: Option<&'s Export>,
    format: Option<Format>,
    options: &ConfOptions,
    output: &mut Output,
) -> Result<Packing<'s>, Failure> {
    let kind = match format {
        Some(Format::Configuration) => ConfKind::Configuration,
        _ => ConfKind::Bundle,
    };
    let name = options.keys.name.as_deref().or(export.and_then(|it| it.image.name.as_deref()));
    let component = name.unwrap_or(NO_COMPONENT);
    let mut conf = match export {
        Some(export) => conf::of_image(&export.image, name.unwrap_or(NO_NAME), component, options),
        None => source_conf(source, kind, options)?,
    };
    conf::apply(&mut conf, options)?;
    let check = &options.check;
    if (check.initial_delay.is_some() || check.connection_timeout.is_some())
        && !conf::has_check(&conf)
    {
        let message =
            "--initial-delay and --connection-timeout belong to a check, and there is none";
        return Err(Failure::new(Exit::Usage, message).hint("Add one: --check '$WEB_HOST'"));
    }
    if let Some(kind) = options.with_defaults.or(export.map(|_| Defaults::Generic)) {
        conf::fill(&mut conf, kind);
    }
    validate::refuse_invalid(&conf, kind, options, output)?;

    let folder = conf.get("name").and_then(|name| name.as_str().ok());
    let folder = folder.filter(|name| name.parse::<BundleName>().is_ok()).unwrap_or(NO_NAME);
    let failed = &source.name;
    let mut packing = Packing::new(folder, stamp(source, export)).or_fail(Exit::Failed, failed)?;
    source.add_files(&mut packing)?;
    for file in export.iter().flat_map(|export| &export.files) {
        let path = format!("{component}/{}", file.path);
        packing
            .file(&path, Mode::FILE, Box::new(ImageContent(file)))
            .or_fail(Exit::Failed, failed)?;
    }
    if !options.env_expand.is_empty() {
        let script = source.script_bytes()?.unwrap_or_default();
        let script = conf::script_with_exports(script, &options.env_expand);
        packing.bytes(SCRIPT_NAME, Mode::FILE, script).or_fail(Exit::Failed, failed)?;
    }
    packing.bytes(CONF_NAME, Mode::FILE, conf::text(&conf, kind)).or_fail(Exit::Failed, failed)?;
    Ok(packing)
}

/// What the source's own `bundle.conf` says.
fn source_conf(source: &Source, kind: ConfKind, options: &ConfOptions) -> Result<Value, Failure> {
    let Some((name, bytes)) = source.conf_bytes()? else {
        if kind == ConfKind::Configuration
            || options.with_defaults.is_some()
            || options.make_a_configuration()
        {
            return Ok(Value::object());
        }
        let options = "--with-defaults generic --name … --start-command …";
        return Err(Failure::new(Exit::Failed, format_args!("{} has no bundle.conf", source.name))
            .hint(format_args!("Write one, or let options do it: {options}"))
            .hint("For a configuration: -f configuration"));
    };
    let conf = conduct_hocon::Source::from_bytes(&name, &bytes);
    let conf = conf.and_then(|source| Conf::parse_named(&name, source.text(), None));
    conf.map(|conf| conf.value().clone())
        .map_err(|error| Failure::new(Exit::Failed, error.render()))
}

/// The time of all entries: that of an image, or of a zip whose entries agree. The times of files in a
/// folder or a tar tell when somebody checked them out.
fn stamp(source: &Source, export: Option<&Export>) -> Stamp {
    match (export, &source.content) {
        (Some(export), _) => {
            export.image.config.created_seconds().map_or(Stamp::EARLIEST, Stamp::from_unix_secs)
        }
        (None, Content::Zip(archive)) => {
            let mut stamps = archive.entries().iter().map(|entry| entry.stamp);
            let first = stamps.next().unwrap_or(Stamp::EARLIEST);
            if stamps.all(|stamp| stamp == first) { first } else { Stamp::EARLIEST }
        }
        _ => Stamp::EARLIEST,
    }
}

struct ImageContent<'a>(&'a ExportFile);

impl PackedContent for ImageContent<'_> {
    fn open(&self) -> io::Result<Box<dyn Read + '_>> {
        self.0.open().map_err(io::Error::from)
    }

    fn measure(&self) -> Option<Measure> {
        Some(Measure { bytes: self.0.size, crc: self.0.crc? })
    }
}

/// Where the result will be in the folder that is packed, if it goes there: a previous result must not
/// become part of the next.
fn place_inside(source: &Source, target: &Target) -> Option<String> {
    let (Content::Folder(folder), Target::File(file)) = (&source.content, target) else {
        return None;
    };
    let (folder, file) = (folder.canonicalize().ok()?, file.canonicalize().ok()?);
    let inside = file.strip_prefix(folder).ok()?.to_str()?;
    Some(inside.replace(std::path::MAIN_SEPARATOR, "/"))
}

pub(crate) fn write(
    packing: &Packing<'_>,
    target: &Target,
    style: Style,
    output: &mut Output,
) -> Result<(), Failure> {
    let progress = output.progress("packing", None);
    let Target::File(path) = target else {
        return match write_to(io::stdout().lock(), packing, style, progress) {
            Err(error) if is_closed_pipe(&error) => Err(Failure::closed_pipe()),
            done => done.map(drop).or_fail(Exit::Failed, "could not write to stdout"),
        };
    };
    // A link stays a link, and a pipe or /dev/null stays what it is.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.clone());
    if fs::metadata(path).is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        let done = File::create(path).map_err(anyhow::Error::from);
        let done = done.and_then(|file| write_to(file, packing, style, progress));
        return done
            .map(drop)
            .or_fail(Exit::Failed, format_args!("could not write {}", path.display()));
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    write_new(folder.unwrap_or(Path::new(".")), packing, style, progress, |_| path.clone())
        .map(drop)
}

/// Writes a file and gives it its name when it is complete: the name may depend on the digest.
pub(crate) fn write_new(
    folder: &Path,
    packing: &Packing<'_>,
    style: Style,
    progress: Progress<'_>,
    name: impl FnOnce(Option<Written>) -> PathBuf,
) -> Result<PathBuf, Failure> {
    let failed = || format!("could not write to {}", folder.display());
    let mut builder = tempfile::Builder::new();
    builder.prefix(".bndl-");
    // The umask applies, as for any new file.
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o666));
    let file = builder.tempfile_in(folder).or_fail(Exit::Failed, failed())?;
    let written =
        write_to(file.as_file(), packing, style, progress).or_fail(Exit::Failed, failed())?;
    let path = name(written);
    let persisted = file.persist(&path).map_err(|error| error.error);
    persisted.or_fail(Exit::Failed, format_args!("could not write {}", path.display()))?;
    Ok(path)
}

fn write_to(
    out: impl Write,
    packing: &Packing<'_>,
    style: Style,
    progress: Progress<'_>,
) -> anyhow::Result<Option<Written>> {
    let mut out = Counting { out: BufWriter::with_capacity(BUFFER_BYTES, out), progress };
    let written = match style {
        Style::Zip => Some(packing.write_to(&mut out)?),
        Style::Tar => {
            write_tar(packing, &mut out)?;
            None
        }
    };
    out.flush()?;
    Ok(written)
}

fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    causes.any(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}

struct Counting<'o, W: Write> {
    out: BufWriter<W>,
    progress: Progress<'o>,
}

impl<W: Write> Write for Counting<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.out.write(bytes)?;
        self.progress.add(count as u64);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Equal packings give equal bytes here, too: nobody owns the files, and all have the same time.
fn write_tar(packing: &Packing<'_>, out: &mut impl Write) -> io::Result<()> {
    let mut builder = tar::Builder::new(out);
    for (path, item) in packing.items() {
        let mut header = tar::Header::new_gnu();
        header.set_mode(item.mode.bits());
        header.set_mtime(u64::try_from(packing.stamp().unix_secs()).unwrap_or_default());
        let Some(content) = &item.content else {
            header.set_entry_type(tar::EntryType::Directory);
            header.set_size(0);
            builder.append_data(&mut header, format!("{path}/"), io::empty())?;
            continue;
        };
        let bytes = match content.measure() {
            Some(measure) => measure.bytes,
            None => Measure::of(&mut content.open()?)?.bytes,
        };
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(bytes);
        let reader = Exact { inner: content.open()?, left: bytes };
        builder.append_data(&mut header, path.as_str(), reader)?;
    }
    builder.into_inner()?.flush()
}

/// A file that another program changes meanwhile must not shift all that follows in the tar.
struct Exact<R> {
    inner: R,
    left: u64,
}

impl<R: Read> Read for Exact<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let changed = || io::Error::other("a file changed while it was packed");
        if count == 0 && !buffer.is_empty() && self.left > 0 {
            return Err(changed());
        }
        self.left = self.left.checked_sub(count as u64).ok_or_else(changed)?;
        Ok(count)
    }
}
