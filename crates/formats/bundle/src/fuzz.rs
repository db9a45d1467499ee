//! Properties that hold for any input, used by fuzz targets and property tests.

use std::io::Cursor;

use crate::archive::{Archive, ArchiveError, Limits, Packing, Rule, Stamp};
use crate::conf;

/// Reads any text as `bundle.conf`. A valid descriptor must be equal after it was written and read
/// again.
pub fn conf(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (below, above) = match text.split_once('\0') {
        Some((below, above)) => (below, Some(above)),
        None => (&*text, None),
    };
    let reading = conf::read(below, above);
    for diagnostic in &reading.diagnostics {
        assert!(!diagnostic.render().contains('\u{1b}'), "an escape sequence in a message");
    }
    let Ok(conf) = conf::Conf::parse(below, above) else {
        return;
    };
    let rendered = conf.render();
    let Some(descriptor) = reading.descriptor else {
        return;
    };
    // Read as a configuration, since only that can request privileges.
    let again = conf::read("", Some(&rendered));
    assert_eq!(again.descriptor, Some(descriptor), "{rendered}");
}

/// Reads any bytes as an archive within the limits. The content must be equal after it was packed
/// and read again.
pub fn archive(bytes: &[u8]) {
    let limits = Limits { total_bytes: 1 << 20, entries: 500, ..Limits::default() };
    let Ok(archive) = Archive::open(Cursor::new(bytes), limits.clone()) else {
        return;
    };
    let Ok(contents) = contents(&archive) else {
        return;
    };
    assert!(contents.iter().map(|content| content.len() as u64).sum::<u64>() <= limits.total_bytes);

    let mut packing = Packing::new("", Stamp::EARLIEST).expect("the top folder is optional");
    for (entry, content) in archive.entries().iter().zip(&contents) {
        let path = entry.path.as_str();
        let added = if entry.is_folder {
            packing.folder(path)
        } else {
            packing.bytes(path, entry.mode, content.clone())
        };
        added.expect("readable paths are writable");
    }
    let mut packed = Vec::new();
    packing.write_to(&mut packed).expect("writing to memory succeeds");
    let again = match Archive::open(Cursor::new(packed), limits) {
        // Without a top folder the entries are only sorted, so another `bundle.conf` can be first.
        Err(ArchiveError::Entry { rule: Rule::SecondRoot(_), .. }) => return,
        opened => opened.expect("our archives are valid"),
    };
    for entry in again.entries().iter().filter(|entry| !entry.is_folder) {
        let same = archive.entries().iter().zip(&contents).find(|(it, _)| it.path == entry.path);
        let read = again.read(entry, entry.bytes).expect("our archives are valid");
        assert_eq!(Some(&read), same.map(|(_, content)| content));
    }
}

fn contents(archive: &Archive<Cursor<&[u8]>>) -> Result<Vec<Vec<u8>>, ArchiveError> {
    archive.entries().iter().map(|entry| archive.read(entry, entry.bytes)).collect()
}
