//! Results go to stdout, everything else to stderr.

use std::cell::RefCell;
use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use console::Term;
use serde_json::json;

use crate::terminal::errors::{Exit, Failure};

/// Whatever takes longer shows how far it is.
const PROGRESS_AFTER: Duration = Duration::from_secs(1);
const REDRAW: Duration = Duration::from_millis(100);
/// Between two lines about progress, where there is no terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);
const BAR_CHARS: usize = 24;

/// A last column that would get less than this is not wrapped.
const WRAPPED_CHARS_MIN: usize = 20;

#[derive(Debug)]
pub struct Output {
    /// Prints results and errors only.
    pub quiet: bool,
    /// Each error, warning and note is a line of JSON, for programs.
    pub is_json: bool,
    colour: bool,
    /// The last line of the terminal is a status, which the next output replaces.
    has_status: bool,
}

/// Runs a program to its exit code.
pub fn run<E: Into<ExitCode>>(program: fn(&mut Output) -> Result<E, Failure>) -> ExitCode {
    let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
        || std::env::var_os("TERM").is_some_and(|value| value == "dumb");
    let mut output = Output {
        quiet: false,
        is_json: false,
        colour: is_stderr_terminal() && !is_plain,
        has_status: false,
    };
    match program(&mut output) {
        Ok(ended) => {
            output.clear_status();
            ended.into()
        }
        Err(failure) => {
            output.failure(&failure);
            failure.exit.into()
        }
    }
}

/// What a command printed during [`capture`].
#[derive(Debug, Default)]
pub struct Captured {
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
}

thread_local! {
    /// Not a field of `Output`, because a [`Table`] also checks for a terminal.
    static CAPTURED: RefCell<Option<Captured>> = const { RefCell::new(None) };
}

/// Like [`run`], but collects what the command prints through its [`Output`], as pipes would.
pub fn capture(command: impl FnOnce(&mut Output) -> Result<Exit, Failure>) -> (Exit, Captured) {
    CAPTURED.set(Some(Captured::default()));
    let mut output = Output { quiet: false, is_json: false, colour: false, has_status: false };
    let exit = command(&mut output).unwrap_or_else(|failure| {
        output.failure(&failure);
        failure.exit
    });
    (exit, CAPTURED.take().unwrap_or_default())
}

pub fn is_stdout_terminal() -> bool {
    CAPTURED.with_borrow(Option::is_none) && io::stdout().is_terminal()
}

fn is_stderr_terminal() -> bool {
    CAPTURED.with_borrow(Option::is_none) && io::stderr().is_terminal()
}

impl Output {
    /// Prints a result.
    pub fn print(&mut self, text: &str) -> Result<(), Failure> {
        self.print_bytes(text.as_bytes())
    }

    pub fn print_bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.clear_status();
        let written = CAPTURED.with_borrow_mut(|captured| match captured {
            Some(captured) => captured.stdout.write_all(bytes),
            None => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(bytes).and_then(|()| stdout.flush())
            }
        });
        written.map_err(|error| stdout_failure(&error))
    }

    /// Overwrites the screen of a terminal, line by line so that nothing flickers.
    pub fn redraw(&mut self, text: &str) -> Result<(), Failure> {
        self.print(&format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n")))
    }

    /// Prints what is no result, unless the program is to be quiet.
    pub fn note(&mut self, text: impl Display) {
        match self.is_json {
            _ if self.quiet => {}
            true => {
                self.say(&format!("{}\n", json!({"level": "note", "message": text.to_string()})));
            }
            false => self.say(&format!("{text}\n")),
        }
    }

    pub fn warning(&mut self, text: impl Display) {
        self.say(&match self.is_json {
            true => format!("{}\n", json!({"level": "warning", "message": text.to_string()})),
            false => self.coloured(&format!("warning: {text}\n")),
        });
    }

    pub fn failure(&mut self, failure: &Failure) {
        let Failure { message, details, hints, .. } = failure;
        self.say(&match self.is_json {
            _ if message.is_empty() => return,
            true => {
                let line = json!({"level": "error", "message": message, "details": details, "hints": hints});
                format!("{line}\n")
            }
            false => self.coloured(&failure.to_string()),
        });
    }

    /// Asks on the terminal for something that nobody else should see.
    pub fn ask_secret(&mut self, question: &str) -> Result<String, Failure> {
        self.say(question);
        let answer = Term::stderr().read_secure_line();
        answer.map_err(|error| {
            Failure::new(Exit::Failed, format_args!("could not read from the terminal: {error}"))
        })
    }

    /// Asks for a line on the terminal. `None` without a terminal.
    pub fn ask(&mut self, question: &str) -> Result<Option<String>, Failure> {
        if !io::stdin().is_terminal() || !is_stderr_terminal() {
            return Ok(None);
        }
        self.say(question);
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).map_err(|error| {
            Failure::new(Exit::Failed, format_args!("could not read from the terminal: {error}"))
        })?;
        Ok(Some(answer.trim().to_owned()))
    }

    /// Shows one line at the bottom of a terminal, until something else is printed.
    pub fn status(&mut self, text: impl Display) {
        if self.quiet || !is_stderr_terminal() {
            return;
        }
        let width = Term::stderr().size_checked().map_or(80, |(_, width)| usize::from(width));
        let line: String = text.to_string().chars().take(width.saturating_sub(1)).collect();
        self.say(&line);
        self.has_status = true;
    }

    /// Shows how many of `total` bytes are done, if it takes a while.
    pub fn progress(&mut self, label: impl Into<String>, total: Option<u64>) -> Progress<'_> {
        Progress {
            output: self,
            label: label.into(),
            total,
            done: 0,
            next_draw: Instant::now()
                + if is_stderr_terminal() { PROGRESS_AFTER } else { PROGRESS_LINE_INTERVAL },
        }
    }

    fn clear_status(&mut self) {
        if self.has_status {
            self.has_status = false;
            self.say("\r\x1b[2K");
        }
    }

    fn say(&mut self, text: &str) {
        self.clear_status();
        // Without stderr nobody can be told that it is closed.
        let _ = CAPTURED.with_borrow_mut(|captured| match captured {
            Some(captured) => captured.stderr.write_all(text.as_bytes()),
            None => io::stderr().lock().write_all(text.as_bytes()),
        });
    }

    fn coloured(&self, text: &str) -> String {
        let colours = [("error:", "\x1b[1;31m"), ("warning:", "\x1b[1;33m")];
        let found = colours.iter().filter(|_| self.colour).find(|(word, _)| text.starts_with(word));
        match found {
            Some((word, colour)) => format!("{colour}{word}\x1b[0m{}", &text[word.len()..]),
            None => text.to_owned(),
        }
    }
}

/// What it means that stdout cannot be written to.
fn stdout_failure(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::closed_pipe(),
        _ => Failure::new(Exit::Failed, format_args!("could not write to stdout: {error}")),
    }
}

#[derive(Debug)]
pub struct Progress<'o> {
    output: &'o mut Output,
    label: String,
    total: Option<u64>,
    done: u64,
    next_draw: Instant,
}

impl Progress<'_> {
    pub fn add(&mut self, bytes: u64) {
        self.set(self.done + bytes, self.total);
    }

    pub fn set(&mut self, done: u64, total: Option<u64>) {
        (self.done, self.total) = (done, total);
        if Instant::now() < self.next_draw {
            return;
        }
        let of = total.map(|total| format!(" of {}", decimal_size(total)));
        let (label, amount) = (&self.label, decimal_size(done) + &of.unwrap_or_default());
        if !is_stderr_terminal() {
            self.next_draw = Instant::now() + PROGRESS_LINE_INTERVAL;
            return self.output.note(format_args!("{label}  {amount}"));
        }
        self.next_draw = Instant::now() + REDRAW;
        let bar = total.map(|total| {
            let filled = u128::from(done.min(total)) * BAR_CHARS as u128 / u128::from(total.max(1));
            format!("[{:BAR_CHARS$}]  ", "=".repeat(filled as usize))
        });
        self.output.status(format_args!("{label}  {}{amount}", bar.unwrap_or_default()));
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.output.clear_status();
    }
}

/// A table with two blanks between columns and none at the end of a line: scripts cut such columns.
#[derive(Debug)]
pub struct Table {
    headings: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A heading that begins with `>` is that of a column of numbers, which stand at the right.
    pub fn new(headings: &[&'static str]) -> Table {
        Table { headings: headings.to_vec(), rows: Vec::new() }
    }

    pub fn row<C: AsRef<str>>(&mut self, cells: impl IntoIterator<Item = C>) {
        let cells: Vec<String> = cells.into_iter().map(|cell| plain(cell.as_ref())).collect();
        assert_eq!(cells.len(), self.headings.len(), "a cell for each column");
        self.rows.push(cells);
    }

    pub fn text(&self) -> String {
        let headings =
            self.headings.iter().map(|it| it.trim_start_matches('>').to_owned()).collect();
        self.lines(std::iter::once(&headings).chain(&self.rows))
    }

    pub fn text_without_headings(&self) -> String {
        self.lines(self.rows.iter())
    }

    fn lines<'r>(&self, rows: impl Iterator<Item = &'r Vec<String>> + Clone) -> String {
        let chars = |cell: &String| cell.chars().count();
        let columns = 0..self.headings.len();
        let widths: Vec<usize> =
            columns.map(|at| rows.clone().map(|row| chars(&row[at])).max().unwrap_or(0)).collect();
        let screen = Term::stdout()
            .size_checked()
            .filter(|_| is_stdout_terminal())
            .map(|(_, width)| usize::from(width));
        let mut text = String::new();
        for row in rows {
            let mut line = String::new();
            for ((cell, width), heading) in row.iter().zip(&widths).zip(&self.headings) {
                let blanks = " ".repeat(width - chars(cell));
                line += &match heading.starts_with('>') {
                    true => format!("{blanks}{cell}  "),
                    false => format!("{cell}{blanks}  "),
                };
            }
            let last = widths.iter().rev().skip(1).map(|width| width + 2).sum();
            text += &wrapped(line.trim_end(), last, screen);
        }
        text
    }
}

/// A line that is wider than the screen goes on below its last column.
fn wrapped(line: &str, last_column: usize, screen: Option<usize>) -> String {
    let screen = screen.filter(|screen| *screen >= last_column + WRAPPED_CHARS_MIN);
    let mut rest: Vec<char> = line.chars().collect();
    let mut text = String::new();
    while let Some(screen) = screen.filter(|screen| rest.len() > *screen) {
        let blank = rest[last_column..screen].iter().rposition(|c| *c == ' ');
        let end = blank.map_or(screen, |at| last_column + at).max(last_column + 1);
        text.extend(&rest[..end]);
        text.push('\n');
        let next = rest[end..].iter().copied().skip_while(|c| *c == ' ');
        rest = std::iter::repeat_n(' ', last_column).chain(next).collect();
    }
    text.extend(rest);
    text + "\n"
}

/// One line without anything that a terminal would take for a command: bundles and peers wrote it.
pub fn plain(text: &str) -> String {
    let is_direction = |c| matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{2028}' | '\u{2029}');
    let shown = |c: char| match c {
        '\t' => ' ',
        c if c.is_control() || is_direction(c) => '\u{fffd}',
        c => c,
    };
    text.chars().map(shown).collect()
}

/// `31.2 MB`
pub fn decimal_size(bytes: u64) -> String {
    size(bytes, 1000.0, ["kB", "MB", "GB", "TB", "PB"])
}

/// `384.0 MiB`
pub fn binary_size(bytes: u64) -> String {
    size(bytes, 1024.0, ["KiB", "MiB", "GiB", "TiB", "PiB"])
}

fn size(bytes: u64, step: f64, units: [&str; 5]) -> String {
    let mut amount = bytes as f64;
    let mut unit = None;
    for larger in units {
        // What would be rounded up to 1000.0 is 1.0 of the next unit.
        if amount < step - if unit.is_some() { 0.05 } else { 0.0 } {
            break;
        }
        amount /= step;
        unit = Some(larger);
    }
    match unit {
        Some(unit) => format!("{amount:.1} {unit}"),
        None => format!("{bytes} B"),
    }
}

/// `0.4 s`
pub fn seconds(span: Duration) -> String {
    format!("{:.1} s", span.as_secs_f64())
}

/// `1 copy`, `2 copies`
pub fn count(number: usize, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_longest_cell_or_heading() {
        let mut table = Table::new(&["ID", ">#REP", "X"]);
        table.row(["! 878acb8", "3", ""]);
        table.row(["a", "12345", "é\u{1b}"]);
        let rows = "! 878acb8      3\na          12345  é\u{fffd}\n";
        assert_eq!(table.text(), format!("ID          #REP  X\n{rows}"));
        assert_eq!(table.text_without_headings(), rows);
    }

    #[test]
    fn a_line_that_is_too_long_goes_on_below_its_last_column() {
        let line = "a  one two three four five six seven eight";
        assert_eq!(wrapped(line, 3, Some(25)), "a  one two three four\n   five six seven eight\n");
        assert_eq!(wrapped(line, 3, None), format!("{line}\n"));
        assert_eq!(wrapped(line, 9, Some(25)), format!("{line}\n"), "no room to wrap");
        let digits = format!("a  {}", "7".repeat(40));
        assert_eq!(wrapped(&digits, 3, Some(33)).replace(['\n', ' '], ""), digits.replace(' ', ""));
    }

    #[test]
    fn nothing_in_a_text_is_a_command_to_a_terminal() {
        assert_eq!(plain("a\u{1b}[31mb\u{9b}0m\n"), "a\u{fffd}[31mb\u{fffd}0m\u{fffd}");
        assert_eq!(plain("x\u{202e}y\tz é"), "x\u{fffd}y z é");
    }

    #[test]
    fn sizes_have_one_digit_behind_the_point() {
        let decimal = [0, 999, 1000, 1049, 1050, 31_234_567, 999_999_999].map(decimal_size);
        assert_eq!(decimal, ["0 B", "999 B", "1.0 kB", "1.0 kB", "1.1 kB", "31.2 MB", "1.0 GB"]);
        let binary = [1000, 512 << 20, 5_028_888_576, u64::MAX].map(binary_size);
        assert_eq!(binary, ["1000 B", "512.0 MiB", "4.7 GiB", "16384.0 PiB"]);
    }
}
