use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// A failed attempt to reach a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    pub url: String,
    pub reason: String,
}

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("no node responds{}", format_attempts(tried))]
    Unreachable {
        /// The failed attempts to reach a node, in the order in which they were made.
        tried: Vec<Attempt>,
    },
    /// The connection failed before the response was complete.
    #[error("the response from {url} was interrupted: {reason}")]
    Interrupted { url: String, reason: String },
    #[error("{url} returned {status} {phrase}{}", body_suffix(body))]
    Status {
        url: String,
        status: u16,
        /// The canonical reason phrase for the HTTP status.
        phrase: String,
        /// Machine-readable error code. Empty if the server did not send one.
        code: String,
        /// Human-readable error message from the response body.
        body: String,
    },
    #[error("the response from {url} cannot be parsed")]
    Malformed { url: String, source: serde_json::Error },
    #[error("{url} returned {found} instead of {expected}")]
    ContentType { url: String, expected: &'static str, found: String },
    #[error("the response from {url} is larger than {bytes_max} bytes")]
    TooLarge { url: String, bytes_max: u64 },
    /// The server received the entire upload but did not respond.
    #[error("{url} did not respond within {} s after the upload", after.as_secs())]
    NoResponse { url: String, after: Duration },
    #[error("could not {action} {}", path.display())]
    File {
        path: PathBuf,
        /// The operation that failed: `read` or `write`.
        action: &'static str,
        source: io::Error,
    },
    #[error("{} contains no certificates", path.display())]
    Certificate { path: PathBuf },
    #[error("could not set up HTTP: {0}")]
    Setup(String),
    #[error("{url} is not a valid address: {reason}")]
    Url { url: String, reason: String },
    #[error("{what} does not match its digest: expected {expected}, contents hash to {actual}")]
    Digest { what: String, expected: String, actual: String },
    #[error("{image}: {reason}")]
    Image { image: String, reason: String },
    /// The image does not exist in the registry or, in offline mode, in the cache.
    #[error("{image}: {reason}")]
    ImageMissing { image: String, reason: String },
    #[error("{program} failed")]
    Plugin { program: String, source: io::Error },
    #[error("{0}")]
    Settings(String),
    /// The registry denied access to the image. Many registries also respond this way if the image
    /// does not exist.
    #[error("{image}: the registry has no such image, or denies access to {}", user.as_deref().unwrap_or("anonymous users"))]
    ImageAccessDenied { image: String, user: Option<String> },
}

impl ClientError {
    /// Returns whether this is a connection failure rather than a problem with the request.
    pub fn is_connection(&self) -> bool {
        matches!(self, ClientError::Unreachable { .. } | ClientError::Interrupted { .. })
    }

    /// Returns the machine-readable error code, if this is an HTTP error response.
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

fn format_attempts(tried: &[Attempt]) -> String {
    match tried {
        [] => String::new(),
        [one] => format!(" at {}: {}", one.url, one.reason),
        several => {
            let each = several.iter().map(|attempt| format!("{}: {}", attempt.url, attempt.reason));
            format!(" ({})", each.collect::<Vec<_>>().join("; "))
        }
    }
}

fn body_suffix(body: &str) -> String {
    match body {
        "" => String::new(),
        body => format!(": {body}"),
    }
}

/// Returns the root cause of an error, since `Connection refused` is more useful than
/// `error sending request`.
pub(crate) fn root_cause(error: &reqwest::Error) -> String {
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

pub(crate) fn timeout_message(time: Duration) -> String {
    format!("no response within {} s", time.as_secs())
}
