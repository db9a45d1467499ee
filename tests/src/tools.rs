//! What tests need of their machine, and how they report that it is missing.
//!
//! Rust's test harness counts a test that returns early as passed. So a test returns early only
//! after a function of this file has said `false`.

use std::fmt::Display;
use std::fs::File;
use std::io::Write as _;

/// The file from which `cargo verify` learns which tests were skipped.
const SKIPPED_VARIABLE: &str = "CONDUCT_SKIPPED";

/// Reports that this test, or a part of it, cannot run. If nobody collects such reports, the test
/// fails.
#[track_caller]
pub fn skip(why: impl Display) {
    let Some(file) = std::env::var_os(SKIPPED_VARIABLE) else {
        panic!("this test cannot run here: {why}. `cargo verify` reports it as skipped");
    };
    let thread = std::thread::current();
    let test = std::env::var("NEXTEST_TEST_NAME").ok().or(thread.name().map(str::to_owned));
    let test = test.unwrap_or_else(|| std::panic::Location::caller().to_string());
    let line = format!("{test}\t{}\n", why.to_string().trim().replace('\n', " "));
    let file = File::options().append(true).create(true).open(file);
    file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the skip is reported");
}

/// Returns `condition`. If it is false, the test is skipped for this reason.
#[track_caller]
pub fn have_that(condition: bool, why: impl Display) -> bool {
    if !condition {
        skip(why);
    }
    condition
}

#[track_caller]
pub fn have_root() -> bool {
    have_that(nix::unistd::geteuid().is_root(), "it needs root")
}

/// Whether a program of the system is installed. `package` is that of Debian.
#[track_caller]
pub fn have(tool: &str, package: &str) -> bool {
    let found = std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|folder| folder.join(tool).is_file()));
    have_that(found, format_args!("it needs {tool}: apt-get install {package}"))
}
