//! What a bundle is made of. Its content decides what it is, its name does not matter.

use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::ValueEnum;
use conduct_bundle::archive::{
    Archive, CONF_NAME, Content as PackedContent, EntryPath, FileContent, Limits, Mode, Packing,
    SCRIPT_NAME,
};
use conduct_image::{DockerArchive, Files, ImageTexts, Kind, Layout, TarEntry, TarIndex, decode};
use tempfile::NamedTempFile;

use crate::{Exit, Failure, OrFail as _, Output};

/// A stream goes to the disk before it is read, unpacked.
const SPOOL_BYTES_MAX: u64 = 64 << 30;

/// As many bytes of a file tell what it is: a block of a tar.
const START_BYTES: usize = 512;

/// The largest `runtime-config.sh` that lines can be added to.
const SCRIPT_BYTES_MAX: u64 = 1 << 20;

/// How deep a folder is searched for its `bundle.conf`.
const ROOT_DEPTH_MAX: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A bundle: folder, zip, tar or bundle.conf
    Bundle,
    /// A configuration: folder, zip, tar, bundle.conf or nothing
    Configuration,
    /// The output of docker save: tar or folder
    Docker,
    /// An OCI image layout: tar or folder
    OciImage,
}

/// A SOURCE that has been opened.
#[derive(Debug)]
pub(crate) struct Source {
    /// As messages call it.
    pub name: String,
    pub(super) content: Content,
    /// What came through a pipe is deleted with this.
    pub(super) spool: Option<NamedTempFile>,
}

pub(super) enum Content {
    Folder(PathBuf),
    Zip(Archive<File>),
    /// With the folder that holds the bundle.
    Tar(Arc<TarIndex>, String),
    Conf(Vec<u8>),
    Nothing,
    Docker(DockerArchive),
    Image(Layout),
    /// The tag of an image whose layers the cluster stores, and its JSON for each platform.
    Texts(String, Vec<ImageTexts>),
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Content")
    }
}

impl Source {
    /// Opens a path, or stdin for `-` and nothing.
    pub(crate) fn open(
        path: Option<&str>,
        format: Option<Format>,
        output: &mut Output,
    ) -> Result<Source, Failure> {
        let Some(path) = path.filter(|path| *path != "-") else {
            let mut stdin = io::stdin().lock();
            if stdin.is_terminal() {
                let failure =
                    Failure::new(Exit::Usage, "no SOURCE is given, and stdin is a terminal");
                return Err(failure.hint(
                    "Name a folder or file, or pipe something in: docker save shop | bndl …",
                ));
            }
            return Source::from_stream("stdin", &mut stdin, format, output);
        };
        let (name, path) = (path.to_owned(), Path::new(path));
        let unreadable = || format!("could not read {name}");
        let metadata = std::fs::metadata(path).or_fail(Exit::Usage, unreadable())?;
        if metadata.is_dir() {
            let content = Content::of_folder(path, &name, format)?;
            return Ok(Source { name, content, spool: None });
        }
        let mut file = File::open(path).or_fail(Exit::Usage, unreadable())?;
        let start = start_of(&mut file).or_fail(Exit::Usage, unreadable())?;
        let is_compressed =
            start.starts_with(&[0x1f, 0x8b]) || start.starts_with(&[0x28, 0xb5, 0x2f, 0xfd]);
        if !metadata.is_file() || is_compressed {
            let mut whole = io::Cursor::new(&start).chain(&mut file);
            return Source::from_stream(&name, &mut whole, format, output);
        }
        let content = Content::of_file(path, &name, &start, format)?;
        Ok(Source { name, content, spool: None })
    }

    /// Options alone can make a configuration.
    pub(crate) fn nothing() -> Source {
        Source { name: "nothing".to_owned(), content: Content::Nothing, spool: None }
    }

    pub(crate) fn without_layers(name: &str, tag: String, variants: Vec<ImageTexts>) -> Source {
        Source { name: name.to_owned(), content: Content::Texts(tag, variants), spool: None }
    }

    /// Puts a stream on disk: archives are read from their end, and images in two passes.
    fn from_stream(
        name: &str,
        stream: &mut dyn Read,
        format: Option<Format>,
        output: &mut Output,
    ) -> Result<Source, Failure> {
        let unreadable = || format!("could not read {name}");
        let mut spool =
            NamedTempFile::new().or_fail(Exit::Failed, "could not make a temporary file")?;
        let mut progress = output.progress(format!("reading {name}"), None);
        let mut plain =
            decode(stream).or_fail(Exit::Usage, unreadable())?.take(SPOOL_BYTES_MAX + 1);
        let (mut buffer, mut bytes) = (vec![0; 256 << 10], 0);
        loop {
            let count = plain.read(&mut buffer).or_fail(Exit::Usage, unreadable())?;
            if count == 0 {
                break;
            }
            let written = io::Write::write_all(spool.as_file_mut(), &buffer[..count]);
            written.or_fail(
                Exit::Failed,
                format_args!("could not write {}", spool.path().display()),
            )?;
            progress.add(count as u64);
            bytes += count as u64;
        }
        if bytes > SPOOL_BYTES_MAX {
            return Err(Failure::new(
                Exit::Usage,
                format_args!("{name} is larger than {SPOOL_BYTES_MAX} bytes"),
            ));
        }
        let start = spool
            .reopen()
            .and_then(|mut file| start_of(&mut file))
            .or_fail(Exit::Failed, unreadable())?;
        let content = Content::of_file(spool.path(), name, &start, format)?;
        Ok(Source { name: name.to_owned(), content, spool: Some(spool) })
    }

    /// The `bundle.conf`, with its name for messages.
    pub(super) fn conf_bytes(&self) -> Result<Option<(String, Vec<u8>)>, Failure> {
        let name = match &self.content {
            Content::Conf(bytes) => return Ok(Some((self.name.clone(), bytes.clone()))),
            Content::Folder(folder) => folder.join(CONF_NAME).display().to_string(),
            _ => format!("{}/{CONF_NAME}", self.name),
        };
        let bytes = self.read(CONF_NAME, Limits::default().conf_bytes)?;
        Ok(bytes.map(|bytes| (name, bytes)))
    }

    pub(super) fn script_bytes(&self) -> Result<Option<Vec<u8>>, Failure> {
        self.read(SCRIPT_NAME, SCRIPT_BYTES_MAX)
    }

    /// A file of the bundle's folder, if it is there.
    fn read(&self, file: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, Failure> {
        let unreadable = || format!("could not read {file} of {}", self.name);
        let content: Box<dyn PackedContent + '_> = match &self.content {
            Content::Folder(folder) if folder.join(file).is_file() => {
                Box::new(FileContent(folder.join(file)))
            }
            Content::Zip(archive) => {
                let entry = archive.find(file).map(|entry| archive.read(entry, bytes_max));
                return entry.transpose().or_fail(Exit::Failed, unreadable());
            }
            Content::Tar(index, root) => {
                let path = if root.is_empty() { file.to_owned() } else { format!("{root}/{file}") };
                match index.get(&path).filter(|place| place.kind == Kind::File) {
                    Some(place) => Box::new(TarContent(index, place)),
                    None => return Ok(None),
                }
            }
            _ => return Ok(None),
        };
        let mut bytes = Vec::new();
        let read =
            content.open().and_then(|reader| reader.take(bytes_max + 1).read_to_end(&mut bytes));
        read.or_fail(Exit::Usage, unreadable())?;
        if bytes.len() as u64 > bytes_max {
            return Err(Failure::new(
                Exit::Failed,
                format_args!("{}: it has more than {bytes_max} bytes", unreadable()),
            ));
        }
        Ok(Some(bytes))
    }

    /// Adds the files of a bundle or configuration. Those of an image depend on which one is taken.
    pub(super) fn add_files<'s>(&'s self, packing: &mut Packing<'s>) -> Result<(), Failure> {
        match &self.content {
            Content::Folder(folder) => packing.tree(folder).or_fail(Exit::Failed, &self.name),
            Content::Zip(archive) => packing.archive(archive).or_fail(Exit::Failed, &self.name),
            Content::Tar(index, root) => add_tar(packing, index, root, &self.name),
            Content::Conf(_)
            | Content::Nothing
            | Content::Docker(_)
            | Content::Image(_)
            | Content::Texts(..) => Ok(()),
        }
    }
}

/// Adds the files of a tar that are below `root`.
pub(crate) fn add_tar<'t>(
    packing: &mut Packing<'t>,
    index: &'t TarIndex,
    root: &str,
    name: &str,
) -> Result<(), Failure> {
    for place in index.entries().iter().filter(|place| !place.name.is_empty()) {
        // Also what is not packed has to be sound: it decides what the others mean.
        let path: EntryPath = place.name.parse().map_err(|rule| {
            Failure::new(Exit::Failed, format_args!("{name}: {:?} is refused: {rule}", place.name))
        })?;
        let path = if root.is_empty() { Some(path.as_str()) } else { path.below(root) };
        let Some(path) = path else { continue };
        let what = match &place.kind {
            Kind::Folder => {
                packing.folder(path).or_fail(Exit::Failed, name)?;
                continue;
            }
            Kind::File => {
                let mode = Mode::from_unix(place.mode).plain();
                packing
                    .file(path, mode, Box::new(TarContent(index, place)))
                    .or_fail(Exit::Failed, name)?;
                continue;
            }
            Kind::Link(_) | Kind::HardLink(_) => "a link",
            Kind::Other(what) => what,
        };
        let message =
            format!("{name}: {} is {what}, and bundles hold files and folders only", place.name);
        return Err(Failure::new(Exit::Failed, message));
    }
    Ok(())
}

struct TarContent<'t>(&'t TarIndex, &'t TarEntry);

impl PackedContent for TarContent<'_> {
    fn open(&self) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(self.0.open(self.1)?))
    }
}

fn start_of(file: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::with_capacity(START_BYTES);
    file.take(START_BYTES as u64).read_to_end(&mut start)?;
    Ok(start)
}

impl Content {
    fn of_folder(path: &Path, name: &str, format: Option<Format>) -> Result<Content, Failure> {
        let files = Files::folder(path);
        match format.or_else(|| image_format(&files)) {
            Some(image @ (Format::Docker | Format::OciImage)) => {
                Content::of_image(files, name, image)
            }
            _ => {
                let root = folder_root(path)
                    .or_fail(Exit::Usage, format_args!("could not read {name}"))?;
                Ok(Content::Folder(root))
            }
        }
    }

    fn of_file(
        path: &Path,
        name: &str,
        start: &[u8],
        format: Option<Format>,
    ) -> Result<Content, Failure> {
        let is_image = matches!(format, Some(Format::Docker | Format::OciImage));
        let is_zip = start.starts_with(b"PK\x03\x04") || start.starts_with(b"PK\x05\x06");
        if is_zip && !is_image {
            let file =
                File::open(path).or_fail(Exit::Usage, format_args!("could not read {name}"))?;
            return Archive::open(file, Limits::default())
                .map(Content::Zip)
                .or_fail(Exit::Failed, name);
        }
        let is_tar = start.get(257..262) == Some(b"ustar") || has_tar_checksum(start);
        if is_tar {
            let index = TarIndex::read(path).or_fail(Exit::Usage, name)?;
            if !index.entries().is_empty() || start.iter().all(|byte| *byte == 0) {
                return Content::of_tar(index, name, format);
            }
        }
        if let Some(image) = format.filter(|_| is_image) {
            return Err(no_image(name, image));
        }
        if start.is_empty() {
            let hint = "Options alone make a configuration: bndl -f configuration …";
            return match format {
                Some(_) => Ok(Content::Nothing),
                None => Err(Failure::new(Exit::Usage, format_args!("{name} is empty")).hint(hint)),
            };
        }
        if !start.contains(&0) {
            let conf = read_conf(path, name)?;
            let parses =
                || std::str::from_utf8(&conf).is_ok_and(|text| conduct_hocon::parse(text).is_ok());
            if format.is_some() || name.ends_with(".conf") || parses() {
                return Ok(Content::Conf(conf));
            }
        }
        let message = format!("could not detect what {name} is");
        Err(Failure::new(Exit::Usage, message)
            .detail("a bundle.conf, a zip or tar of a bundle, the output of docker save, or an OCI layout")
            .hint("Name its type: -f bundle, configuration, docker or oci-image"))
    }

    fn of_tar(index: TarIndex, name: &str, format: Option<Format>) -> Result<Content, Failure> {
        let index = Arc::new(index);
        // The image may be at the top, or in the only folder there.
        for top in [Some(String::new()), only_top(&index)].into_iter().flatten() {
            let files = Files::tar(Arc::clone(&index), &top);
            let image = match format {
                None => image_format(&files),
                Some(Format::Docker) => format.filter(|_| DockerArchive::is_one(&files)),
                Some(Format::OciImage) => format.filter(|_| files.contains("oci-layout")),
                Some(Format::Bundle | Format::Configuration) => None,
            };
            if let Some(image) = image {
                return Content::of_image(files, name, image);
            }
        }
        match format {
            Some(image @ (Format::Docker | Format::OciImage)) => Err(no_image(name, image)),
            _ => {
                let root = tar_root(&index);
                Ok(Content::Tar(index, root))
            }
        }
    }

    fn of_image(files: Files, name: &str, format: Format) -> Result<Content, Failure> {
        if format == Format::OciImage {
            return Layout::open(files).map(Content::Image).or_fail(Exit::Usage, name);
        }
        if !DockerArchive::is_one(&files) {
            return Err(no_image(name, format));
        }
        DockerArchive::open(files).map(Content::Docker).or_fail(Exit::NotFound, name)
    }
}

fn no_image(name: &str, format: Format) -> Failure {
    match format {
        Format::Docker => Failure::new(Exit::NotFound, format_args!("{name} is no docker image"))
            .detail("it has no manifest.json with an image in it, as docker save writes it"),
        _ => Failure::new(Exit::Usage, format_args!("{name} is no OCI image layout"))
            .detail("it has no file oci-layout"),
    }
}

/// The kind of image that these files are. With a `bundle.conf` beside it an image is part of a bundle.
fn image_format(files: &Files) -> Option<Format> {
    if files.contains(CONF_NAME) || files.contains(SCRIPT_NAME) {
        None
    } else if DockerArchive::is_one(files) {
        // Current engines write a layout as well; only the manifest knows the names.
        Some(Format::Docker)
    } else {
        files.contains("oci-layout").then_some(Format::OciImage)
    }
}

fn read_conf(path: &Path, name: &str) -> Result<Vec<u8>, Failure> {
    let max = Limits::default().conf_bytes;
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(max + 1).read_to_end(&mut bytes));
    read.or_fail(Exit::Usage, format_args!("could not read {name}"))?;
    if bytes.len() as u64 > max {
        let message =
            format!("{name} is no archive, and larger than the {max} bytes of a bundle.conf");
        return Err(Failure::new(Exit::Usage, message));
    }
    Ok(bytes)
}

/// Whether this is the header of a tar from before `ustar`.
fn has_tar_checksum(start: &[u8]) -> bool {
    if start.len() < START_BYTES || start[0] == 0 {
        return false;
    }
    let text = std::str::from_utf8(&start[148..156]).unwrap_or_default();
    let checksum = u32::from_str_radix(text.trim_matches(['\0', ' ']), 8).ok();
    let sum = |range: &[u8]| range.iter().map(|byte| u32::from(*byte)).sum::<u32>();
    checksum == Some(sum(&start[..148]) + 8 * u32::from(b' ') + sum(&start[156..START_BYTES]))
}

/// The one folder that everything is in, if there is one.
fn only_top(index: &TarIndex) -> Option<String> {
    let names = index.names().filter(|name| !name.is_empty());
    let mut tops = names.map(|name| name.split_once('/').map_or(name, |(top, _)| top));
    let first = tops.next()?;
    tops.all(|top| top == first).then(|| first.to_owned())
}

/// The folder of the `bundle.conf` that is least deep, or of the script, or the only one at the top.
fn tar_root(index: &TarIndex) -> String {
    let folder_of = |file: &str| {
        let found = index.names().filter(|name| name.rsplit('/').next() == Some(file));
        let found = found.min_by_key(|name| name.matches('/').count())?;
        Some(found.rsplit_once('/').map_or("", |(folder, _)| folder).to_owned())
    };
    let is_folder = |top: &String| index.get(top).is_none_or(|place| place.kind == Kind::Folder);
    folder_of(CONF_NAME)
        .or_else(|| folder_of(SCRIPT_NAME))
        .or_else(|| only_top(index).filter(is_folder))
        .unwrap_or_default()
}

/// The same for a folder of the file system.
fn folder_root(path: &Path) -> io::Result<PathBuf> {
    for file in [CONF_NAME, SCRIPT_NAME] {
        let mut level = vec![path.to_owned()];
        for _ in 0..ROOT_DEPTH_MAX {
            if let Some(found) = level.iter().find(|folder| folder.join(file).is_file()) {
                return Ok(found.clone());
            }
            let mut next = Vec::new();
            for folder in level {
                for entry in std::fs::read_dir(folder)? {
                    let entry = entry?;
                    if entry.file_type()?.is_dir() {
                        next.push(entry.path());
                    }
                }
            }
            next.sort();
            level = next;
        }
    }
    Ok(path.to_owned())
}
