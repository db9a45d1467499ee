//! How a program ends: an exit code for scripts, a message for people.

use std::fmt::{self, Display};
use std::process::ExitCode;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Done,
    Failed,
    /// Wrong usage, or input that is not what it has to be.
    Usage,
    /// What was named does not exist, or several things match.
    NotFound,
    /// The cluster accepted the request, and its effect did not come in time.
    Timeout,
    /// The cluster refused: no quorum, not allowed, or a conflict.
    Refused,
    /// No node answers.
    Unreachable,
    /// The exit status of a command that ran in the cluster.
    Remote(u8),
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.code())
    }
}

impl Exit {
    pub fn code(self) -> u8 {
        match self {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::NotFound => 3,
            Exit::Timeout => 4,
            Exit::Refused => 5,
            Exit::Unreachable => 6,
            Exit::Remote(status) => status,
        }
    }
}

/// Why a program ends early: what happened and why in one line, then details, then what to do next.
#[derive(Debug)]
pub struct Failure {
    pub exit: Exit,
    /// Printed behind `error:`, unless it says so itself, as a mistake in a file does that is shown
    /// with its line. Nothing is printed where it is empty.
    pub message: String,
    is_error: bool,
    pub details: Vec<String>,
    pub hints: Vec<String>,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Display) -> Failure {
        Failure {
            exit,
            message: without_error_numbers(message.to_string()),
            is_error: true,
            details: Vec::new(),
            hints: Vec::new(),
        }
    }

    /// The cluster accepted the request and still works on it.
    pub fn unfinished(message: impl Display) -> Failure {
        Failure { is_error: false, ..Failure::new(Exit::Timeout, message) }
    }

    /// The reader of the output has closed the pipe, as `head` does. That is no error.
    pub fn closed_pipe() -> Failure {
        Failure::new(Exit::Done, "")
    }

    #[must_use]
    pub fn detail(mut self, line: impl Display) -> Failure {
        self.details.push(line.to_string());
        self
    }

    /// Says what to do next.
    #[must_use]
    pub fn hint(mut self, line: impl Display) -> Failure {
        self.hints.push(line.to_string());
        self
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_complete = !self.is_error
            || ["error: ", "warning: "].iter().any(|word| self.message.starts_with(word));
        let word = if is_complete { "" } else { "error: " };
        writeln!(f, "{word}{}", self.message.trim_end())?;
        self.details.iter().try_for_each(|line| writeln!(f, "  {line}"))?;
        self.hints.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

/// Adds the exit code and what was attempted to an error, where it happens.
pub trait OrFail<T> {
    fn or_fail(self, exit: Exit, attempt: impl Display) -> Result<T, Failure>;
}

impl<T, E: Into<anyhow::Error>> OrFail<T> for Result<T, E> {
    fn or_fail(self, exit: Exit, attempt: impl Display) -> Result<T, Failure> {
        self.map_err(|error| Failure::new(exit, format_args!("{attempt}: {:#}", error.into())))
    }
}

/// `No such file or directory (os error 2)` says the same twice.
fn without_error_numbers(mut message: String) -> String {
    while let Some(at) = message.find(" (os error ") {
        match message[at..].find(')') {
            Some(length) => message.replace_range(at..=at + length, ""),
            None => break,
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_names_its_causes_without_the_numbers_of_the_system() {
        let missing = Err::<(), _>(std::io::Error::from_raw_os_error(2));
        let failure = missing.or_fail(Exit::Usage, "could not read x").expect_err("missing");
        let failure = failure.detail("a detail").hint("Do this: y");
        let expected =
            "error: could not read x: No such file or directory\n  a detail\nDo this: y\n";
        assert_eq!(failure.to_string(), expected);
        assert_eq!(without_error_numbers("a (os error ".to_owned()), "a (os error ");
    }
}
