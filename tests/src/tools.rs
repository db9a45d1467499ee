//! Checks test prerequisites on the host and reports skipped tests.
//!
//! Rust's test harness counts a test that returns early as passed, which would hide the skip. A
//! test must therefore only return early if a function in this module has reported the skip and
//! returned `false`.

use std::fmt::Display;
use std::fs::File;
use std::io::Write as _;

/// Environment variable that names the file in which `cargo verify` collects skipped tests.
const SKIPPED_VARIABLE: &str = "CONDUCT_SKIPPED";

/// Reports the current test, or part of it, as skipped: to the file named in `CONDUCT_SKIPPED`, or
/// under plain `cargo test` to the terminal. There, `CONDUCT_SKIPS=fail` makes it panic instead.
#[track_caller]
pub fn skip(reason: impl Display) {
    let thread = std::thread::current();
    let test = std::env::var("NEXTEST_TEST_NAME").ok().or(thread.name().map(str::to_owned));
    let test = test.unwrap_or_else(|| std::panic::Location::caller().to_string());
    let reason = reason.to_string().trim().replace('\n', " ");

    let written = match std::env::var_os(SKIPPED_VARIABLE) {
        Some(path) => {
            let file = File::options().append(true).create(true).open(path);
            file.and_then(|mut file| file.write_all(format!("{test}\t{reason}\n").as_bytes()))
        }
        None if std::env::var_os("CONDUCT_SKIPS").is_some_and(|value| value == "fail") => {
            panic!("this cannot run here: {reason}")
        }
        // The test harness would hide the output of `eprintln!`, because the test does not fail.
        None => std::io::stderr().write_all(format!("SKIPPED {test}: {reason}\n").as_bytes()),
    };
    written.expect("the skip is reported");
}

/// Returns `condition`. If it is false, reports the test as skipped with `reason`.
#[track_caller]
pub fn have_that(condition: bool, reason: impl Display) -> bool {
    if !condition {
        skip(reason);
    }
    condition
}

#[track_caller]
pub fn have_root() -> bool {
    have_that(nix::unistd::geteuid().is_root(), "it needs root")
}

/// Returns whether `tool` is on the `PATH`. If not, reports the test as skipped and names the
/// `package` to install.
#[track_caller]
pub fn have(tool: &str, package: &str) -> bool {
    let found = std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join(tool).is_file()));
    have_that(found, format_args!("it needs {tool} (package {package})"))
}
