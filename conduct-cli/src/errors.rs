//! Errors between this program and a cluster: what happened, what to do next, and the exit code.

use conduct_client::ClientError;

use crate::{Exit, Failure, plain};

const SHOWN_LINES_MAX: usize = 40;
const SHOWN_CHARS_MAX: usize = 1000;

/// Why a command ends early. `?` takes both kinds, and [`Session::explain`](crate::session::Session::explain) makes a message of them.
#[derive(Debug)]
pub(crate) enum Error {
    Failure(Failure),
    Client(Box<ClientError>),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error::Failure(failure)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        Error::Client(Box::new(error))
    }
}

impl Error {
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self, Error::Client(error) if matches!(**error, ClientError::Unreachable { .. }))
    }

    pub(crate) fn into_failure(self) -> Failure {
        let error = match self {
            Error::Failure(failure) => return failure,
            Error::Client(error) => *error,
        };
        let exit = match &error {
            ClientError::Unreachable { tried } if tried.len() != 1 => {
                let reasons = tried.iter().map(|it| plain(&format!("{}: {}", it.url, it.reason)));
                let failure = Failure::new(Exit::Unreachable, "no node answers");
                return reasons.fold(failure, Failure::detail);
            }
            ClientError::Status { status, phrase, code, body, url } => {
                return refusal(*status, phrase, code, body, url);
            }
            ClientError::Unreachable { .. } | ClientError::Broken { .. } => Exit::Unreachable,
            ClientError::NoResponse { .. } => Exit::Timeout,
            ClientError::Url { .. } => Exit::Usage,
            _ => Exit::Failed,
        };
        Failure::new(exit, plain(&format!("{:#}", anyhow::Error::from(error))))
    }
}

/// A failure of a registry or a file server. Hints and exit codes about nodes would mislead here.
pub(crate) fn transfer_failure(action: impl std::fmt::Display, error: ClientError) -> Failure {
    let exit = match &error {
        ClientError::ImageMissing { .. } | ClientError::Status { status: 404, .. } => {
            Exit::NotFound
        }
        ClientError::Status { status: 401 | 403, .. } => Exit::Refused,
        ClientError::Url { .. } => Exit::Usage,
        _ => Exit::Failed,
    };
    let cause = match error {
        ClientError::Unreachable { tried } => tried.into_iter().map(|it| it.reason).collect(),
        ClientError::Image { why, .. } | ClientError::ImageMissing { why, .. } => why,
        error => format!("{:#}", anyhow::Error::from(error)),
    };
    let cause: String = cause.chars().take(SHOWN_CHARS_MAX).collect();
    Failure::new(exit, plain(&format!("could not {action}: {cause}")))
}

fn refusal(status: u16, phrase: &str, code: &str, body: &str, url: &str) -> Failure {
    let exit = match (status, code) {
        (_, "volume-failed") => Exit::Failed,
        (_, "quarantined" | "still-running" | "no-room" | "not-recorded")
        | (401 | 403 | 409 | 421, _) => Exit::Refused,
        (300 | 404, _) => Exit::NotFound,
        (504, _) => Exit::Timeout,
        _ => Exit::Failed,
    };
    let lines = body.lines().filter(|line| !line.trim().is_empty()).take(SHOWN_LINES_MAX);
    let mut lines =
        lines.map(|line| plain(&line.chars().take(SHOWN_CHARS_MAX).collect::<String>()));
    let answer = plain(format!("{url} answered {status} {phrase}").trim_end());
    let message = match lines.next() {
        // Our nodes write a sentence, and its code into a header. Others write anything, or nothing.
        Some(first) if !code.is_empty() => first,
        Some(first) => format!("{answer}: {first}"),
        None => answer,
    };
    let failure = lines.fold(Failure::new(exit, message), Failure::detail);
    match (status, code) {
        (401, _) | (_, "https") => failure
            .hint("Log in: conduct login")
            .hint("On a node, its administrators need no login: sudo conduct …"),
        (429, _) => failure.hint("Try again in a moment."),
        (504, _) => failure.hint("It may still take effect: see conduct info"),
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_has_its_exit_code() {
        for (status, code, exit) in [
            (404, "", Exit::NotFound),
            (300, "ambiguous-bundle", Exit::NotFound),
            (503, "quarantined", Exit::Refused),
            (503, "", Exit::Failed),
            (409, "still-running", Exit::Refused),
            (409, "volume-failed", Exit::Failed),
            (401, "token", Exit::Refused),
            (403, "", Exit::Refused),
            (504, "unknown", Exit::Timeout),
            (400, "malformed", Exit::Failed),
        ] {
            assert_eq!(
                refusal(status, "X", code, "why", "http://a/").exit,
                exit,
                "{status} {code}"
            );
        }
    }

    #[test]
    fn the_text_of_a_server_is_shown_without_commands_to_the_terminal() {
        let failure = refusal(500, "Bad", "", "one\u{1b}[2J\ntwo", "http://a/");
        assert_eq!(
            failure.to_string(),
            "error: http://a/ answered 500 Bad: one\u{fffd}[2J\n  two\n"
        );
        let failure = refusal(409, "Conflict", "still-running", "stop it", "http://a/");
        assert_eq!(failure.to_string(), "error: stop it\n");
        let failure = refusal(502, "Bad Gateway", "", "", "http://a/");
        assert_eq!(failure.to_string(), "error: http://a/ answered 502 Bad Gateway\n");
    }
}
