//! Helpers for running external commands.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub(crate) struct Outcome {
    /// Whether the command exited with status 0.
    pub(crate) ok: bool,
    /// The command's interleaved stdout and stderr lines.
    pub(crate) lines: Vec<String>,
}

/// Returns the root directory of the repository.
pub(crate) fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// Returns Cargo's target directory.
pub(crate) fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// Builds a `cargo` command that uses the current toolchain and runs in the repository root.
pub(crate) fn cargo(args: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(args).current_dir(root());
    // Remove the variables set by `cargo run`, which would make some build scripts rerun.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Runs a command on the user's terminal, where Cargo can draw its progress bar. Returns `failure`
/// if the command fails.
pub(crate) fn run_on_terminal(command: &mut Command, failure: &str) -> Result<(), String> {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(failure.to_owned()),
        Err(error) => Err(format!("could not start {command:?}: {error}")),
    }
}

/// Runs a command, streaming its output to stdout while also capturing it.
pub(crate) fn run_streaming(command: Command) -> Result<Outcome, String> {
    run_filtered(command, |_| true)
}

/// Runs a command and captures its output as [`run_streaming`] does, but prints only the lines that
/// `should_print` accepts.
pub(crate) fn run_filtered(
    mut command: Command,
    should_print: fn(&str) -> bool,
) -> Result<Outcome, String> {
    let command_line = format!("{command:?}");
    let spawn_error = |error| format!("could not start {command_line}: {error}");
    let (output, writer) = std::io::pipe().map_err(spawn_error)?;
    command.stdin(Stdio::null()).stderr(writer.try_clone().map_err(spawn_error)?).stdout(writer);
    let mut child = command.spawn().map_err(spawn_error)?;
    // Close this process's write end of the pipe, or the reader would never see EOF.
    drop(command);

    let mut lines = Vec::new();
    let mut stdout = std::io::stdout();
    for line in BufReader::new(output).split(b'\n') {
        let line = line.map_err(|error| format!("could not read from {command_line}: {error}"))?;
        let line = String::from_utf8_lossy(&line).into_owned();
        if should_print(&line) {
            writeln!(stdout, "{line}").map_err(|error| format!("could not print: {error}"))?;
        }
        lines.push(line);
    }

    let status =
        child.wait().map_err(|error| format!("could not wait for {command_line}: {error}"))?;
    Ok(Outcome { ok: status.success(), lines })
}

/// Gives the current thread the lowest CPU priority. Processes that it spawns afterward inherit
/// this priority.
pub(crate) fn lower_thread_priority() -> Result<(), String> {
    // Priorities are per thread on Linux. Other systems have no `/proc/thread-self`.
    let Ok(link) = std::fs::read_link("/proc/thread-self") else { return Ok(()) };
    let thread = link.file_name().unwrap_or_default();
    output(Command::new("renice").args(["-n", "19", "-p"]).arg(thread)).map(drop)
}

pub(crate) fn is_installed(program: &str) -> bool {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths)
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .any(|dir| dir.join(program).is_file())
}

/// Runs a command and returns its stdout. If the command fails, the error includes its stderr.
pub(crate) fn output(command: &mut Command) -> Result<String, String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let result = command.stdin(Stdio::null()).output();
    let result = result.map_err(|error| format!("could not start {name}: {error}"))?;
    if !result.status.success() {
        let stderr = String::from_utf8_lossy(&result.stderr);
        return Err(format!("{command:?} failed with {}\n{}", result.status, stderr.trim_end()));
    }
    String::from_utf8(result.stdout).map_err(|_| format!("the output of {name} is not UTF-8"))
}

/// Returns the directory in `CONDUCT_BINARIES`, if set. The path is absolute, because Cargo runs a
/// test in its package directory.
pub(crate) fn prebuilt_binaries() -> Result<Option<PathBuf>, String> {
    let dir = std::env::var_os("CONDUCT_BINARIES").map(std::path::absolute).transpose();
    dir.map_err(|error| format!("CONDUCT_BINARIES is invalid: {error}"))
}
