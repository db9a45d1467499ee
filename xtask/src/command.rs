//! Runs other programs.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub(crate) struct Outcome {
    /// Whether it exited with zero.
    pub(crate) ok: bool,
    /// Lines of its standard output and standard error.
    pub(crate) lines: Vec<String>,
}

/// The root of the repository.
pub(crate) fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// The folder that cargo builds into.
pub(crate) fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// `cargo` with the same toolchain, in the root folder.
pub(crate) fn cargo(words: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(words).current_dir(root());
    // Some build scripts run again when these variables change.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Runs a program, prints its output at once, and also returns it.
pub(crate) fn shown(command: Command) -> Result<Outcome, String> {
    filtered(command, |_| true)
}

/// Like [`shown`], but prints only some lines.
pub(crate) fn filtered(
    mut command: Command,
    is_shown: fn(&str) -> bool,
) -> Result<Outcome, String> {
    let named = format!("{command:?}");
    let not_started = |error| format!("could not start {named}: {error}");
    let (output, writer) = std::io::pipe().map_err(not_started)?;
    command.stdin(Stdio::null()).stderr(writer.try_clone().map_err(not_started)?).stdout(writer);
    let mut child = command.spawn().map_err(not_started)?;
    // The pipe has no end while this process can write to it.
    drop(command);
    let mut lines = Vec::new();
    let mut screen = std::io::stdout();
    for line in BufReader::new(output).split(b'\n') {
        let line = line.map_err(|error| format!("could not read from {named}: {error}"))?;
        let line = String::from_utf8_lossy(&line).into_owned();
        if is_shown(&line) {
            writeln!(screen, "{line}").map_err(|error| format!("could not print: {error}"))?;
        }
        lines.push(line);
    }
    let status = child.wait().map_err(|error| format!("could not wait for {named}: {error}"))?;
    Ok(Outcome { ok: status.success(), lines })
}

/// Programs that this thread starts from now on get only processor time that others leave.
pub(crate) fn lower_priority_of_thread() -> Result<(), String> {
    // On Linux each thread has its own priority. Other systems have no such link.
    let Ok(link) = std::fs::read_link("/proc/thread-self") else { return Ok(()) };
    let thread = link.file_name().unwrap_or_default();
    output(Command::new("renice").args(["-n", "19", "-p"]).arg(thread)).map(drop)
}

pub(crate) fn is_installed(program: &str) -> bool {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths)
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .any(|folder| folder.join(program).is_file())
}

/// Runs a program and returns its standard output. The error of a failure has its standard error.
pub(crate) fn output(command: &mut Command) -> Result<String, String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let ran = command.stdin(Stdio::null()).output();
    let ran = ran.map_err(|error| format!("could not start {name}: {error}"))?;
    if !ran.status.success() {
        let said = String::from_utf8_lossy(&ran.stderr);
        return Err(format!("{command:?} failed with {}\n{}", ran.status, said.trim_end()));
    }
    String::from_utf8(ran.stdout).map_err(|_| format!("the output of {name} is not UTF-8"))
}
