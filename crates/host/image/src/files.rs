//! The files of an image, in a folder or in a tar.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Take};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use conduct_model::SortedMap;
use serde::de::DeserializeOwned;

use crate::ImageError;
use crate::spec::JSON_BYTES_MAX;
use crate::streams::HeaderLimit;

/// Links that are followed to reach one file.
const LINKS_MAX: usize = 8;

/// Files in the folder of tags.
const LISTED_FILES_MAX: usize = 10_000;

/// The files in a folder or in a tar, which is not unpacked. Names are relative and separated by
/// `/`.
#[derive(Debug, Clone)]
pub struct Files {
    place: Where,
    /// Prefix of all names in a tar: empty, or a folder and a slash.
    prefix: String,
}

#[derive(Debug, Clone)]
enum Where {
    Folder(PathBuf),
    Tar(Arc<TarIndex>),
}

#[derive(Debug)]
pub struct FileReader {
    content: Take<File>,
    size: u64,
}

impl Files {
    pub fn folder(path: impl Into<PathBuf>) -> Files {
        Files { place: Where::Folder(path.into()), prefix: String::new() }
    }

    /// The files of a tar below the folder `prefix`; all files if it is empty.
    pub fn tar(index: Arc<TarIndex>, prefix: &str) -> Files {
        let prefix = match prefix.trim_end_matches('/') {
            "" => String::new(),
            folder => format!("{folder}/"),
        };
        Files { place: Where::Tar(index), prefix }
    }

    pub fn contains(&self, name: &str) -> bool {
        match &self.place {
            Where::Folder(root) => root.join(name).is_file(),
            Where::Tar(index) => self.find(index, name).is_ok_and(|place| place.kind == Kind::File),
        }
    }

    pub fn open(&self, name: &str) -> Result<FileReader, ImageError> {
        match &self.place {
            Where::Folder(root) => open_below(root, name),
            Where::Tar(index) => {
                let place = self.find(index, name)?;
                index.open(place).map_err(ImageError::read(name))
            }
        }
    }

    /// Refuses files that are larger than `bytes_max`.
    pub fn read(&self, name: &str, bytes_max: u64) -> Result<Vec<u8>, ImageError> {
        let mut file = self.open(name)?;
        if file.size() > bytes_max {
            let max = format!("{bytes_max} bytes");
            return Err(ImageError::TooLarge { what: format!("the size of {name}"), max });
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(ImageError::read(name))?;
        Ok(bytes)
    }

    pub fn json<T: DeserializeOwned>(&self, name: &str) -> Result<T, ImageError> {
        parse(name, &self.read(name, JSON_BYTES_MAX)?)
    }

    /// All files below `folder`, relative to it and sorted. Empty if the folder is missing.
    pub fn below(&self, folder: &str) -> Result<Vec<String>, ImageError> {
        let mut names = match &self.place {
            Where::Folder(root) => walk(&root.join(folder)).map_err(ImageError::read(folder))?,
            Where::Tar(index) => {
                let prefix = format!("{}{folder}/", self.prefix);
                let inside = index.names().filter_map(|name| name.strip_prefix(&prefix));
                inside
                    .filter(|name| self.contains(&format!("{folder}/{name}")))
                    .map(str::to_owned)
                    .collect()
            }
        };
        if names.len() > LISTED_FILES_MAX {
            let max = format!("{LISTED_FILES_MAX} files");
            return Err(ImageError::TooLarge { what: folder.to_owned(), max });
        }
        names.sort();
        Ok(names)
    }

    /// Follows links inside the tar. Files behind other links count as missing.
    fn find<'a>(&self, index: &'a TarIndex, name: &str) -> Result<&'a TarEntry, ImageError> {
        let missing = || ImageError::Missing(name.to_owned());
        let mut full = format!("{}{name}", self.prefix);
        for _ in 0..LINKS_MAX {
            let place = index.get(&full).ok_or_else(missing)?;
            full = match &place.kind {
                Kind::File => return Ok(place),
                Kind::Link(target) => beside(&full, target).ok_or_else(missing)?,
                Kind::HardLink(target) => target.clone(),
                Kind::Folder | Kind::Other(_) => return Err(missing()),
            };
        }
        Err(missing())
    }
}

impl FileReader {
    pub(crate) fn at(tar: &Path, place: &TarEntry) -> io::Result<FileReader> {
        let mut file = File::open(tar)?;
        file.seek(SeekFrom::Start(place.offset))?;
        Ok(FileReader { content: file.take(place.size), size: place.size })
    }

    /// In bytes.
    pub fn size(&self) -> u64 {
        self.size
    }
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.content.read(buffer)
    }
}

pub(crate) fn parse<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, ImageError> {
    serde_json::from_slice(bytes)
        .map_err(|source| ImageError::Json { file: name.to_owned(), source })
}

/// Opens a file of a folder. Follows links only to files in the same folder: unpacked archives have
/// links between their layers.
fn open_below(root: &Path, name: &str) -> Result<FileReader, ImageError> {
    let read = || ImageError::read(name);
    let path = match root.join(name).canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(ImageError::Missing(name.to_owned()));
        }
        other => other.map_err(read())?,
    };
    if !path.starts_with(root.canonicalize().map_err(read())?) || !path.is_file() {
        return Err(ImageError::Missing(name.to_owned()));
    }
    let file = File::open(path).map_err(read())?;
    let size = file.metadata().map_err(read())?.len();
    Ok(FileReader { content: file.take(size), size })
}

fn walk(folder: &Path) -> io::Result<Vec<String>> {
    let mut files = Vec::new();
    let mut open: SortedMap<PathBuf, String> =
        SortedMap::from([(folder.to_owned(), String::new())]);
    while let Some((path, prefix)) = open.pop_first() {
        let entries = match fs::read_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other?,
        };
        for entry in entries {
            let entry = entry?;
            let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
            let kind = entry.file_type()?;
            if kind.is_dir() {
                open.insert(entry.path(), format!("{name}/"));
            } else if kind.is_file() {
                files.push(name);
            }
        }
    }
    Ok(files)
}

/// Resolves the target of a link at `from`. `None` if it leaves the tar.
fn beside(from: &str, target: &str) -> Option<String> {
    if target.starts_with('/') {
        return None;
    }
    let mut parts: Vec<&str> = from.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop()?;
            }
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// Entries of one tar.
const ENTRIES_MAX: usize = 200_000;

/// A tar on disk and the positions of its entries.
#[derive(Debug)]
pub struct TarIndex {
    path: PathBuf,
    entries: Vec<TarEntry>,
    by_name: SortedMap<String, usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TarEntry {
    /// Without `./` and without a slash at the end.
    pub name: String,
    pub kind: Kind,
    /// Start of the content, in bytes from the start of the tar.
    pub offset: u64,
    /// In bytes.
    pub size: u64,
    pub mode: u32,
    pub modified: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    File,
    Folder,
    /// The target is relative to the folder of the link.
    Link(String),
    /// The name of an earlier entry.
    HardLink(String),
    /// A description of anything else, such as "a device".
    Other(&'static str),
}

impl TarIndex {
    /// Reads only the headers and skips the contents.
    pub fn read(path: &Path) -> Result<TarIndex, ImageError> {
        let shown = || path.display().to_string();
        let file = File::open(path).map_err(ImageError::read(shown()))?;
        let mut index =
            TarIndex { path: path.to_owned(), entries: Vec::new(), by_name: SortedMap::new() };
        index.scan(file).map_err(ImageError::read(shown()))?;
        Ok(index)
    }

    fn scan(&mut self, file: File) -> io::Result<()> {
        let (guard, allowance) = HeaderLimit::new(BufReader::with_capacity(4096, file));
        let mut archive = tar::Archive::new(guard);
        for entry in archive.entries_with_seek()? {
            let entry = entry?;
            allowance.headers_only();
            if entry.header().entry_type() == tar::EntryType::XGlobalHeader {
                continue;
            }
            if self.entries.len() == ENTRIES_MAX {
                return Err(ImageError::TooLarge {
                    what: "the number of entries".to_owned(),
                    max: format!("{ENTRIES_MAX}"),
                }
                .into());
            }
            let place = place(&entry)?;
            self.by_name.insert(place.name.clone(), self.entries.len());
            self.entries.push(place);
        }
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// In the order of the tar.
    pub fn entries(&self) -> &[TarEntry] {
        &self.entries
    }

    /// The last entry of this name, since later entries replace earlier ones.
    pub fn get(&self, name: &str) -> Option<&TarEntry> {
        self.by_name.get(name).map(|&at| &self.entries[at])
    }

    pub fn open(&self, place: &TarEntry) -> io::Result<FileReader> {
        FileReader::at(&self.path, place)
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.by_name.keys().map(String::as_str)
    }
}

fn place<R: Read>(entry: &tar::Entry<'_, R>) -> io::Result<TarEntry> {
    let header = entry.header();
    let kind = match header.entry_type() {
        tar::EntryType::Regular | tar::EntryType::Continuous => Kind::File,
        tar::EntryType::Directory => Kind::Folder,
        tar::EntryType::Symlink => Kind::Link(link_target(entry)?),
        tar::EntryType::Link => Kind::HardLink(plain(&link_target(entry)?)),
        tar::EntryType::GNUSparse => Kind::Other("a sparse file"),
        tar::EntryType::Block | tar::EntryType::Char => Kind::Other("a device"),
        tar::EntryType::Fifo => Kind::Other("a pipe"),
        _ => Kind::Other("an entry of unknown type"),
    };
    Ok(TarEntry {
        name: plain(&text(&entry.path_bytes())?),
        kind,
        offset: entry.raw_file_position(),
        size: entry.size(),
        mode: header.mode()? & 0o7777,
        modified: header.mtime()?,
    })
}

fn link_target<R: Read>(entry: &tar::Entry<'_, R>) -> io::Result<String> {
    text(&entry.link_name_bytes().unwrap_or_default())
}

fn text(bytes: &[u8]) -> io::Result<String> {
    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.map(str::to_owned).ok_or_else(|| {
        let shown = String::from_utf8_lossy(bytes);
        io::Error::new(io::ErrorKind::InvalidData, format!("the name {shown:?} is not UTF-8"))
    })
}

/// Removes `./`, doubled slashes and a slash at the end. Keeps `..` and a leading slash, which
/// callers must refuse.
fn plain(name: &str) -> String {
    let root = if name.starts_with('/') { "/" } else { "" };
    let parts: Vec<&str> =
        name.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    format!("{root}{}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    #[test]
    fn a_link_that_leaves_its_tar_is_not_followed() {
        assert_eq!(beside("img/abc/layer.tar", "../def.tar").as_deref(), Some("img/def.tar"));
        assert_eq!(beside("layer.tar", "../../etc/passwd"), None);
        assert_eq!(beside("a/layer.tar", "/etc/passwd"), None);
    }

    #[cfg(unix)]
    #[test]
    fn a_link_that_leaves_its_folder_is_not_followed() {
        let outside = tempfile::tempdir().expect("a folder");
        fs::write(outside.path().join("secret"), "x").expect("write");
        let folder = tempfile::tempdir().expect("a folder");
        let link = |to: PathBuf, name: &str| {
            std::os::unix::fs::symlink(to, folder.path().join(name)).expect("link");
        };
        fs::write(folder.path().join("layer"), "x").expect("write");
        link(outside.path().join("secret"), "out");
        link("layer".into(), "in");
        let files = Files::folder(folder.path());
        assert!(files.open("in").is_ok());
        assert!(matches!(files.open("out"), Err(ImageError::Missing(_))));
        assert!(matches!(files.open("../x"), Err(ImageError::Missing(_))));
    }

    #[test]
    fn names_are_normalised_but_keep_dot_dot_and_a_leading_slash() {
        for (name, expected) in
            [("./a/b/", "a/b"), ("a//b", "a/b"), ("/etc/x", "/etc/x"), ("../x", "../x"), (".", "")]
        {
            assert_eq!(plain(name), expected);
        }
    }

    #[test]
    fn an_extended_header_that_claims_to_be_huge_is_not_read_into_memory() {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::XHeader);
        header.set_size(64 << 20);
        header.set_cksum();
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        file.write_all(header.as_bytes()).expect("write");
        file.as_file().set_len(65 << 20).expect("a hole is enough");
        let refused = TarIndex::read(file.path()).expect_err("64 MiB of header");
        let cause = std::error::Error::source(&refused).expect("a cause").to_string();
        assert!(cause.contains("exceed"), "{cause}");
    }
}
