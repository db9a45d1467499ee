use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// A node that did not answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    pub url: String,
    pub reason: String,
}

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("no node answers{}", attempts(tried))]
    Unreachable {
        /// In the order in which the nodes were asked.
        tried: Vec<Attempt>,
    },
    /// An answer began and did not end.
    #[error("the answer of {url} broke off: {reason}")]
    Broken { url: String, reason: String },
    #[error("{url} answered {status} {phrase}{}", after_colon(body))]
    Status {
        url: String,
        status: u16,
        /// The standard words for the status.
        phrase: String,
        /// What went wrong, for programs. Empty when the server does not say it.
        code: String,
        /// What went wrong, for people.
        body: String,
    },
    #[error("{url} answered what cannot be understood as {expected}")]
    Malformed { url: String, expected: &'static str, source: serde_json::Error },
    #[error("{url} answered with {found}, not with {expected}")]
    ContentType { url: String, expected: &'static str, found: String },
    #[error("the answer of {url} is larger than {bytes_max} bytes")]
    TooLarge { url: String, bytes_max: u64 },
    /// The server took the whole upload and did not answer.
    #[error("{url} said nothing for {} s after the upload", after.as_secs())]
    NoResponse { url: String, after: Duration },
    #[error("could not {action} {}", path.display())]
    File {
        path: PathBuf,
        /// `read` or `write`.
        action: &'static str,
        source: io::Error,
    },
    #[error("{} holds no certificates", path.display())]
    Certificate { path: PathBuf },
    #[error("could not set up HTTP: {0}")]
    Setup(String),
    #[error("{url} is not a valid address: {reason}")]
    Url { url: String, reason: String },
    #[error("{what} is not what its name says: expected {expected}, contents hash to {actual}")]
    Digest { what: String, expected: String, actual: String },
    #[error("{image}: {why}")]
    Image { image: String, why: String },
    /// The registry, or offline the cache, does not know the name.
    #[error("{image}: {why}")]
    ImageMissing { image: String, why: String },
    #[error("{program} failed")]
    Program { program: String, source: io::Error },
    #[error("{0}")]
    Settings(String),
    /// Many registries answer in the same way for an image that does not exist.
    #[error("{image}: the registry has none that {} may see", user.as_deref().unwrap_or("everybody"))]
    ImageHidden { image: String, user: Option<String> },
}

impl ClientError {
    /// Whether the connection to the node failed, and not the request itself.
    pub fn is_connection(&self) -> bool {
        matches!(self, ClientError::Unreachable { .. } | ClientError::Broken { .. })
    }

    /// What went wrong, for programs.
    pub fn code(&self) -> Option<&str> {
        match self {
            ClientError::Status { code, .. } => Some(code),
            _ => None,
        }
    }

    pub fn status(&self) -> Option<u16> {
        match self {
            ClientError::Status { status, .. } => Some(*status),
            _ => None,
        }
    }
}

fn attempts(tried: &[Attempt]) -> String {
    match tried {
        [] => String::new(),
        [one] => format!(" at {}: {}", one.url, one.reason),
        several => {
            let each = several.iter().map(|it| format!("{}: {}", it.url, it.reason));
            format!(" ({})", each.collect::<Vec<_>>().join("; "))
        }
    }
}

fn after_colon(body: &str) -> String {
    match body {
        "" => String::new(),
        body => format!(": {body}"),
    }
}

/// The innermost cause: `Connection refused` says more than `error sending request`.
pub(crate) fn reason(error: &reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let text = cause.to_string();
    match text.find(" (os error ") {
        Some(at) => text[..at].to_owned(),
        None => text,
    }
}

pub(crate) fn no_answer_within(time: Duration) -> String {
    format!("no answer within {} s", time.as_secs())
}
