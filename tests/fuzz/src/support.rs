//! What the targets share: examples, inputs of several parts, and a folder that nothing may leave.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

pub(crate) type Seeds = Vec<Vec<u8>>;

pub(crate) struct Target {
    pub(crate) name: &'static str,
    pub(crate) run: fn(&[u8]),
    /// Valid inputs, from which the fuzzer begins.
    pub(crate) seeds: fn() -> Seeds,
}

pub(crate) fn seeds_of(texts: &[&str]) -> Seeds {
    texts.iter().map(|it| it.as_bytes().to_vec()).collect()
}

/// The files below a folder of the repository whose names have this ending.
pub(crate) fn examples(folder: &str, ending: &str) -> Seeds {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let mut found = Vec::new();
    for entry in fs::read_dir(root.join(folder)).expect(folder) {
        let entry = entry.expect(folder);
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_dir() {
            found.extend(examples(&format!("{folder}/{name}"), ending));
        } else if name.ends_with(ending) {
            found.push(fs::read(entry.path()).expect(&name));
        }
    }
    found.sort();
    found
}

/// Splits an input at zero bytes. Missing parts are empty.
pub(crate) fn parts<const N: usize>(bytes: &[u8]) -> [String; N] {
    let mut parts = bytes.splitn(N, |it| *it == 0);
    std::array::from_fn(|_| String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned())
}

/// Runs `work` with an empty folder, and panics if anything beside that folder changes.
/// Examples aim at the file `../victim`.
pub(crate) fn confined(work: impl FnOnce(&Path)) {
    let home = tempfile::tempdir().expect("a temporary folder");
    // An input can make programs that run as their owner.
    fs::set_permissions(home.path(), Permissions::from_mode(0o700)).expect("it is ours");
    let (inside, victim) = (home.path().join("inside"), home.path().join("victim"));
    fs::create_dir(&inside).expect("it is ours");
    fs::write(&victim, "alive").expect("it is ours");
    let outside = || {
        let attributes = [home.path(), victim.as_path()].map(|path| {
            let it = path.symlink_metadata().expect("a file outside of the folder was removed");
            (it.ino(), it.mode(), it.uid(), it.nlink())
        });
        let names = fs::read_dir(home.path()).map(Iterator::count).ok();
        (attributes, names, fs::read(&victim).ok())
    };
    let before = outside();
    work(&inside);
    assert_eq!(outside(), before, "something outside of the folder has changed");
    // A path can be too long for this. `cargo xtask fuzz` removes what is left.
    let _ = make_removable(&inside);
}

fn make_removable(path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() {
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
        for entry in fs::read_dir(path)? {
            make_removable(&entry?.path())?;
        }
    }
    Ok(())
}
