//! Runs the `console` blocks of a guide and compares their output.
//!
//! Lines that begin with `$ ` are commands, `> ` continues them, and the other lines are their
//! output, stdout and stderr together. In expected output, `[..]` matches any text within a line,
//! and a line `...` matches any lines. A command that fails must be followed by `$ echo $?`. All
//! blocks of a guide share one folder and the variables of the shell. `CONDUCT_TRANSCRIPTS=write`
//! writes the real output into the guide.
//!
//! Guides with real ids, times and ports are compared with placeholders; see [`shapes`].

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::programs::all_programs;
use crate::shapes::{self, Ids};

#[derive(Debug, PartialEq, Eq)]
struct Step {
    /// First line of the command, from 0.
    line: usize,
    command: String,
    /// First line of the expected output, and the line after it.
    expected: (usize, usize),
    section: usize,
}

/// Runs a guide with these environment variables. Skips sections that use one of the `missing` tools.
pub fn run(guide: &Path, missing: &[&str], variables: &[(&str, String)]) {
    run_with(guide, &Setting { missing, variables, ..Setting::default() });
}

#[derive(Debug, Default)]
pub struct Setting<'s> {
    /// Sections with one of these words in a command are skipped.
    pub missing: &'s [&'s str],
    /// Environment variables.
    pub variables: &'s [(&'s str, String)],
    /// Prefix of addresses in the guide, and in this run.
    pub addresses: Option<(&'s str, String)>,
    /// Whether the guide shows real ids, times and ports.
    pub is_real: bool,
    /// Runs at the end, also after a failure.
    pub finally: Option<&'s str>,
    /// Working folder. Default: a new one.
    pub folder: Option<&'s Path>,
}

impl Setting<'_> {
    /// Replaces addresses of the guide by those of this run.
    fn here(&self, text: &str) -> String {
        match &self.addresses {
            Some((shown, here)) => text.replace(shown, here),
            None => text.to_owned(),
        }
    }

    /// Replaces addresses of this run by those of the guide.
    fn shown(&self, text: &str) -> String {
        match &self.addresses {
            Some((shown, here)) => text.replace(here.as_str(), shown),
            None => text.to_owned(),
        }
    }

    fn matches(&self, expected: &[&str], actual: &[String], ids: &mut Ids) -> bool {
        if !self.is_real {
            return matches(expected, actual);
        }
        let shape = |line: &&str| match *line {
            "..." => "...".to_owned(),
            line => shapes::of(line),
        };
        let expected_shapes: Vec<String> = expected.iter().map(shape).collect();
        let actual_shapes: Vec<String> =
            actual.iter().map(|line| shapes::of_found(line, &expected_shapes)).collect();
        matches(&expected_shapes, &actual_shapes) && ids.agree(expected, actual)
    }
}

/// Like [`run`], with more settings.
#[expect(clippy::print_stderr, reason = "part of the output of a failing test")]
pub fn run_with(guide: &Path, setting: &Setting<'_>) {
    let text =
        fs::read_to_string(guide).unwrap_or_else(|error| panic!("{}: {error}", guide.display()));
    let lines: Vec<&str> = text.lines().collect();
    let steps = parse(&lines);
    assert!(!steps.is_empty(), "{} has no console blocks", guide.display());
    let skipped: Vec<usize> = steps
        .iter()
        .filter(|step| words(&step.command).any(|word| setting.missing.contains(&word)))
        .map(|step| step.section)
        .collect();
    let mut shell = Shell::new(setting);
    let mut found = Vec::new();
    for (at, step) in steps.iter().enumerate() {
        if skipped.contains(&step.section) {
            continue;
        }
        let begun = std::time::Instant::now();
        let (output, code) = shell.run(&setting.here(&step.command));
        // For finding slow commands and the reason of a failure.
        eprintln!("{:6.1} s  $ {}", begun.elapsed().as_secs_f64(), step.command);
        let output = setting.shown(&output);
        let next = steps.get(at + 1).map(|step| step.command.as_str());
        assert!(
            code == 0 || next == Some("echo $?"),
            "{}:{}: {} failed with {code}:\n{output}",
            guide.display(),
            step.line + 1,
            step.command
        );
        let lines = output.lines().filter(|it| !is_progress(it));
        found.push((step, lines.map(str::to_owned).collect::<Vec<_>>()));
    }
    if std::env::var("CONDUCT_TRANSCRIPTS").is_ok_and(|mode| mode == "write") {
        fs::write(guide, rewritten(&lines, &found, setting)).expect("write");
        return;
    }
    let mut ids = Ids::default();
    for (step, actual) in found {
        let expected = &lines[step.expected.0..step.expected.1];
        assert!(
            setting.matches(expected, &actual, &mut ids),
            "{}:{}: $ {}\nexpected:\n{}\nfound:\n{}",
            guide.display(),
            step.line + 1,
            step.command,
            expected.join("\n"),
            actual.join("\n")
        );
    }
}

/// The commands of a guide, for a shell on another machine.
pub fn script(guide: &Path) -> String {
    let text = fs::read_to_string(guide).expect("the guide exists");
    parse(&Vec::from_iter(text.lines())).into_iter().map(|step| step.command + "\n").collect()
}

/// A line such as `web: pulling  3.0 MB of 9.1 MB`. Only a transfer that takes long prints them.
fn is_progress(line: &str) -> bool {
    let is_size = |it: &str| {
        it.split_once(' ').is_some_and(|(number, unit)| {
            number.parse::<f64>().is_ok() && unit.ends_with('B') && unit.len() < 3
        })
    };
    let (label, amount) = line.rsplit_once("  ").unwrap_or_default();
    ["loading", "pulling", "sending"].iter().any(|it| label.contains(it))
        && amount.split(" of ").all(is_size)
}

fn words(command: &str) -> impl Iterator<Item = &str> {
    command.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'))
}

fn parse(lines: &[&str]) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let (mut section, mut inside) = (0, false);
    let mut at = 0;
    while at < lines.len() {
        let line = lines[at];
        if !inside {
            section += usize::from(line.starts_with("## "));
            inside = line == "```console";
        } else if line.starts_with("```") {
            inside = false;
        } else if let Some(command) = line.strip_prefix("$ ") {
            let begin = at;
            let mut command = command.to_owned();
            while let Some(more) = lines.get(at + 1).and_then(|line| continuation(line)) {
                command += &format!("\n{more}");
                at += 1;
            }
            steps.push(Step { line: begin, command, expected: (at + 1, at + 1), section });
        } else {
            let step = steps.last_mut().expect("a block begins with a command");
            step.expected.1 = at + 1;
        }
        at += 1;
    }
    steps
}

fn continuation(line: &str) -> Option<&str> {
    line.strip_prefix("> ").or((line == ">").then_some(""))
}

/// Compares lines with wildcards.
fn matches<E: AsRef<str>, A: AsRef<str>>(expected: &[E], actual: &[A]) -> bool {
    match expected.split_first() {
        None => actual.is_empty(),
        Some((any, rest)) if any.as_ref() == "..." => {
            (0..=actual.len()).any(|skipped| matches(rest, &actual[skipped..]))
        }
        Some((line, rest)) => actual.split_first().is_some_and(|(first, others)| {
            line_matches(line.as_ref(), first.as_ref()) && matches(rest, others)
        }),
    }
}

fn line_matches(pattern: &str, line: &str) -> bool {
    match pattern.split_once("[..]") {
        None => pattern == line,
        Some((before, after)) => line.strip_prefix(before).is_some_and(|rest| {
            rest.char_indices()
                .map(|(at, _)| at)
                .chain([rest.len()])
                .any(|at| line_matches(after, &rest[at..]))
        }),
    }
}

/// The guide with the output of this run. Expected lines with matching wildcards are kept.
fn rewritten(lines: &[&str], found: &[(&Step, Vec<String>)], setting: &Setting<'_>) -> String {
    let mut text = String::new();
    let is_open = |line: &&str| *line == "..." || line.contains("[..]");
    let mut at = 0;
    let mut push = |line: &str| text += &format!("{line}\n");
    for (step, actual) in found {
        let (from, to) = step.expected;
        lines[at..from].iter().for_each(|line| push(line));
        let shown = &lines[from..to];
        // Real output is replaced as a whole, because its parts belong together.
        let may_stay = !setting.is_real || shown.iter().any(is_open);
        if may_stay && setting.matches(shown, actual, &mut Ids::default()) {
            lines[from..to].iter().for_each(|line| push(line));
        } else {
            actual.iter().for_each(|line| push(line));
        }
        at = to;
    }
    lines[at..].iter().for_each(|line| push(line));
    text
}

/// Runs commands one after the other. Each one gets folder, variables and exit code of the one
/// before.
struct Shell {
    home: TempDir,
    variables: Vec<(String, String)>,
    folder: PathBuf,
    code: i32,
    finally: Option<String>,
}

impl Drop for Shell {
    fn drop(&mut self) {
        if let Some(command) = self.finally.take() {
            self.run(&command);
        }
    }
}

impl Shell {
    fn new(setting: &Setting<'_>) -> Shell {
        let home = tempfile::tempdir().expect("a folder");
        let folder = match setting.folder {
            Some(folder) => folder.to_owned(),
            None => {
                let folder = home.path().join("work");
                fs::create_dir(&folder).expect("a folder");
                folder
            }
        };
        let variables = setting.variables.iter();
        Shell {
            home,
            finally: setting.finally.map(str::to_owned),
            variables: variables.map(|(name, value)| ((*name).to_owned(), value.clone())).collect(),
            folder,
            code: 0,
        }
    }

    fn run(&mut self, command: &str) -> (String, i32) {
        let place = self.home.path().join("folder");
        // Exports all variables for the next commands.
        let kept = self.home.path().join("variables");
        let script = format!(
            "exec 2>&1\numask 022\n[ ! -f '{kept}' ] || . '{kept}'\nset -a\n(exit {before})\n{command}\n\
             _code=$?\npwd > '{place}'\nexport -p | sed '/PWD=/d; /CONDUCT_OUTPUT=/d' > '{kept}'\n\
             exit $_code\n",
            before = self.code,
            place = place.display(),
            kept = kept.display(),
        );
        let mut shell = Command::new("sh");
        if is_on_screen(command) {
            // Guides show the output on a terminal.
            shell.env("CONDUCT_OUTPUT", "table");
        }
        let output = shell
            .args(["-c", &script])
            .env("PATH", path_with_programs())
            .env("HOME", self.home.path())
            .env("LC_ALL", "C")
            .env_remove("NO_COLOR")
            .envs(self.variables.iter().cloned())
            .current_dir(&self.folder)
            .stdin(Stdio::null())
            .output()
            .expect("a shell");
        if let Ok(folder) = fs::read_to_string(&place) {
            self.folder = PathBuf::from(folder.trim_end());
        }
        self.code = output.status.code().unwrap_or(-1);
        (String::from_utf8(output.stdout).expect("text"), self.code)
    }
}

/// Whether a command prints to the terminal and not into a pipe, file or variable.
fn is_on_screen(command: &str) -> bool {
    !["|", ">", "$("].iter().any(|redirection| command.contains(redirection))
}

/// Puts the programs under test first.
fn path_with_programs() -> OsString {
    let others = std::env::var_os("PATH").unwrap_or_default();
    let all = std::iter::once(all_programs()).chain(std::env::split_paths(&others));
    std::env::join_paths(all).expect("no colon in a path")
}

#[test]
fn commands_are_read_with_their_continuation_lines_and_output() {
    let text =
        "# T\n```console\n$ cat <<E\n> a\n>\n> E\na\n\n$ true\n```\n## S\n```console\n$ x\n```";
    let lines: Vec<&str> = text.lines().collect();
    let steps = parse(&lines);
    let commands: Vec<&str> = steps.iter().map(|step| step.command.as_str()).collect();
    assert_eq!(commands, ["cat <<E\na\n\nE", "true", "x"]);
    assert_eq!((steps[0].expected, steps[1].expected), ((6, 8), (9, 9)));
    assert_eq!((steps[1].section, steps[2].section), (0, 1));
}

#[test]
fn wildcards_match_parts_of_a_line_and_several_lines() {
    assert!(line_matches("a [..] c", "a b c") && line_matches("[..]", ""));
    assert!(!line_matches("a [..] c", "a b") && !line_matches("a", "ab"));
    assert!(matches(&["a", "...", "z"], &["a", "b", "c", "z"]) && matches(&["..."], &[""; 0]));
    assert!(!matches(&["a"], &["a", "b"]) && !matches(&["a", "b"], &["a"]));
}

#[test]
fn a_command_gets_folder_variables_and_exit_code_of_the_one_before() {
    let mut shell = Shell::new(&Setting::default());
    assert_eq!(shell.run("kept='a b'").1, 0);
    assert_eq!(shell.run("echo \"$kept\"").0, "a b\n");
    assert_eq!(shell.run("mkdir a; cd a; false").1, 1);
    let (output, code) = shell.run("echo $? $(basename \"$PWD\"); echo told >&2");
    assert_eq!((output.as_str(), code), ("1 a\ntold\n", 0));
}
