//! The programs under test, built from the current sources.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Mutex;

/// Folder with programs that are tested instead of building them, for example those of a release.
const FOLDER_VARIABLE: &str = "CONDUCT_PROGRAMS";

/// The result of a program.
#[derive(Debug)]
pub struct Ran {
    /// -1 after a signal.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// The folder of the workspace.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The path of a workspace binary. The first call for each name builds it, because Cargo does not build the
/// binaries of other packages for a test.
pub fn program(name: &str) -> PathBuf {
    if name == "sandbox" {
        build("--bin=conductd");
    }
    build(&format!("--bin={name}"));
    build_directory().join(name)
}

/// The directory with all workspace binaries, for tests that use it as `PATH` or package it.
pub fn all_programs() -> PathBuf {
    build("--bins");
    build_directory()
}

fn build_directory() -> PathBuf {
    if let Some(directory) = std::env::var_os(FOLDER_VARIABLE) {
        return PathBuf::from(directory);
    }
    let test = std::env::current_exe().expect("the path of this test");
    test.ancestors().nth(2).expect("tests are in target/PROFILE/deps").to_owned()
}

/// Builds the targets that a Cargo option selects, once per process.
fn build(targets: &str) {
    static BUILT: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut built = BUILT.lock().expect("no earlier build has failed");
    if std::env::var_os(FOLDER_VARIABLE).is_some() || !built.insert(targets.to_owned()) {
        return;
    }

    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Cargo sets variables about the package of this test. With them, build scripts would run again
    // and their dependents would be rebuilt.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    // With `--workspace`, dependencies have the same features as in tests, so nothing is built twice.
    cargo.args(["build", "--quiet", "--workspace", targets]).current_dir(root());
    if let Some(profile) = build_directory().file_name().filter(|name| *name != "debug") {
        cargo.arg("--profile").arg(profile);
    }
    assert!(cargo.status().expect("cargo starts").success(), "cargo build {targets} failed");
}

/// Runs a program without input and waits for its end.
#[track_caller]
pub fn run(command: &mut Command) -> Ran {
    let ran = command.stdin(Stdio::null()).output();
    let Output { status, stdout, stderr } =
        ran.unwrap_or_else(|error| panic!("could not run {command:?}: {error}"));
    Ran {
        code: status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&stdout).into_owned(),
        stderr: String::from_utf8_lossy(&stderr).into_owned(),
    }
}

impl Ran {
    /// Checks that it succeeded. Returns its stdout.
    #[track_caller]
    pub fn ok(&self) -> &str {
        assert_eq!(self.code, 0, "{self:?}");
        &self.stdout
    }

    /// Checks its exit code and a part of its stderr.
    #[track_caller]
    pub fn failed(&self, code: i32, message: &str) {
        assert_eq!(self.code, code, "{self:?}");
        assert!(self.stderr.contains(message), "{message:?} is not in {self:?}");
    }
}

/// Waits until no other test has the lock with this name. Tests run in threads or in processes.
pub fn lock(name: &str) -> File {
    let file = File::create(build_directory().join(format!("{name}.lock"))).expect("a file");
    file.lock().expect("a lock");
    file
}

/// The file `$1` that a shell script makes of the file `$0`, in an empty folder. The script runs
/// again only when `from` has changed. All tests share the result, so none may change it.
#[track_caller]
pub fn derived(from: &Path, script: &str) -> PathBuf {
    let mut key = DefaultHasher::new();
    (from, script).hash(&mut key);
    let name = format!("test-file-{:016x}", key.finish());
    let (file, _only_one) = (build_directory().join(&name), lock(&name));
    let changed = |path: &Path| path.metadata().and_then(|it| it.modified());
    // The result gets the time of its source, so that an older source is noticed too.
    let time = changed(from).expect("the source exists");
    if changed(&file).ok() != Some(time) {
        let folder = tempfile::tempdir_in(build_directory()).expect("a folder");
        let made = folder.path().join("made");
        run(Command::new("sh").args(["-ec", script]).arg(from).arg(&made).current_dir(&folder))
            .ok();
        File::open(&made).and_then(|it| it.set_modified(time)).expect("the script makes a file");
        fs::rename(made, &file).expect("a new name");
    }
    file
}

/// A program without its symbols, which are most of it. All tests share it, so none may change it.
#[track_caller]
pub fn stripped(from: &Path) -> PathBuf {
    derived(from, r#"strip -o "$1" "$0""#)
}
