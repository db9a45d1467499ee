//! API error responses: an HTTP status, a machine-readable code and a human-readable message.

use std::error::Error;
use std::fmt::Display;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use conduct_api::{ERROR_CODE_HEADER, ResolveSpecError};
use conduct_model::NodeKey;
use conduct_model::errors::with_causes;
use conduct_node::{AdmissionError, CommandRejection};

use crate::node::NodeGone;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    pub status: StatusCode,
    pub code: &'static str,
    /// The human-readable message, one sentence per line.
    pub text: String,
    /// Whether the request is already recorded in the audit log.
    pub is_recorded: bool,
}

/// The code of an [`ApiError`] from a daemon that is shutting down.
pub const STOPPING: &str = "stopping";

impl ApiError {
    pub fn new(status: StatusCode, code: &'static str, text: impl Display) -> ApiError {
        ApiError { status, code, text: text.to_string(), is_recorded: false }
    }

    pub fn malformed(text: impl Display) -> ApiError {
        ApiError::new(StatusCode::BAD_REQUEST, "malformed", text)
    }

    pub fn not_found(text: impl Display) -> ApiError {
        ApiError::new(StatusCode::NOT_FOUND, "not-found", text)
    }

    pub fn conflict(text: impl Display) -> ApiError {
        ApiError::new(StatusCode::CONFLICT, "conflict", text)
    }

    /// Creates a 500 error, for bugs and host failures.
    pub fn internal(text: impl Display) -> ApiError {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", text)
    }

    pub fn too_many(code: &'static str, text: impl Display) -> ApiError {
        ApiError::new(StatusCode::TOO_MANY_REQUESTS, code, text)
    }

    pub fn too_large(bytes_max: u64) -> ApiError {
        let text = format!("the request exceeds the limit of {bytes_max} bytes");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "too-large", text)
    }

    pub fn too_slow() -> ApiError {
        let text = "timed out reading the request";
        ApiError::new(StatusCode::REQUEST_TIMEOUT, "slow", text)
    }

    /// Creates the error for a resource that could not be read locally or from another node.
    pub fn unreadable(what: impl Display, error: &SourceError) -> ApiError {
        let (status, code) = match error {
            SourceError::NotFound
            | SourceError::Unreachable(_)
            | SourceError::NoResponse { .. } => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
            SourceError::Failed(_) => (StatusCode::INTERNAL_SERVER_ERROR, "failed"),
        };
        let text = format!("could not read {what}: {}", with_causes(error));
        ApiError::new(status, code, text)
    }
}

impl From<NodeGone> for ApiError {
    fn from(error: NodeGone) -> ApiError {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, STOPPING, error)
    }
}

impl From<ResolveSpecError> for ApiError {
    fn from(error: ResolveSpecError) -> ApiError {
        let (status, code) = match error {
            ResolveSpecError::Unknown { .. } => (StatusCode::NOT_FOUND, "unknown-spec"),
            ResolveSpecError::Ambiguous { .. } => (StatusCode::MULTIPLE_CHOICES, "ambiguous-spec"),
        };
        ApiError::new(status, code, error)
    }
}

impl From<AdmissionError> for ApiError {
    fn from(error: AdmissionError) -> ApiError {
        match error {
            AdmissionError::Malformed(text) => ApiError::malformed(text),
            AdmissionError::Conflict(text) => ApiError::conflict(text),
            AdmissionError::InProgress(text) => {
                ApiError::new(StatusCode::CONFLICT, "rollout-running", text)
            }
            AdmissionError::Unchanged(text) => {
                ApiError::new(StatusCode::CONFLICT, "unchanged", text)
            }
            AdmissionError::Outdated => {
                ApiError::new(StatusCode::CONFLICT, "outdated", error.to_string())
            }
            AdmissionError::Ambiguous(reference, candidates) => {
                ResolveSpecError::Ambiguous { reference, candidates }.into()
            }
        }
    }
}

impl From<CommandRejection> for ApiError {
    fn from(rejection: CommandRejection) -> ApiError {
        use CommandRejection as R;
        use StatusCode as S;
        let (status, code) = match rejection {
            R::Edit(error) => return error.into(),
            R::NoOwner(_) => (S::SERVICE_UNAVAILABLE, "no-owner"),
            R::NotLoaded(_) | R::AffinityNotLoaded(_) => (S::NOT_FOUND, "unknown-spec"),
            R::StillRunning { .. } => (S::CONFLICT, "still-running"),
            R::ArchiveMissing(_) => (S::SERVICE_UNAVAILABLE, "archive-missing"),
            R::ExclusiveKeepsRunning => (S::BAD_REQUEST, "exclusive-kept"),
            R::RecordTooLarge { .. } | R::ScaleTooLarge { .. } | R::InvalidNameLength { .. } => {
                (S::BAD_REQUEST, "too-large")
            }
            R::NoSuchNode(_) => (S::NOT_FOUND, "unknown-node"),
            R::NodeUnresponsive(_) => (S::SERVICE_UNAVAILABLE, "node-silent"),
            R::SelfRemoval => (S::CONFLICT, "removes-itself"),
            R::NeededForQuorum(_) => (S::CONFLICT, "needed-for-quorum"),
            R::QuorumTimeout => (S::SERVICE_UNAVAILABLE, "quorum-silent"),
            R::RequestIdReused => (S::UNPROCESSABLE_ENTITY, "request-id-reused"),
            R::Busy { .. } => (S::TOO_MANY_REQUESTS, "busy"),
            R::NoSpaceForArchive(_) => (S::FORBIDDEN, "insufficient-capacity"),
            R::NameTaken(_) => (S::CONFLICT, "name-taken"),
            R::NodeTooOld(_) => (S::CONFLICT, "node-too-old"),
            R::Departing => (S::CONFLICT, "departing"),
            R::DepartureUnconfirmed => (S::CONFLICT, "departure-unconfirmed"),
            R::HasVolume(_) => (S::CONFLICT, "has-volume"),
            R::HasLastCopy(_) => (S::CONFLICT, "has-last-copy"),
            R::DiskFailed => (S::SERVICE_UNAVAILABLE, "disk-failed"),
            R::NoSuchInstance(_) => (S::NOT_FOUND, "unknown-instance"),
            R::SignalLate(_) => (S::GONE, "signal-late"),
            R::NotConfirmed { .. } => (S::CONFLICT, "not-confirmed"),
            R::MajorityPresent => (S::CONFLICT, "majority-present"),
            R::Full { .. } => (S::FORBIDDEN, "full"),
            R::SubnetContested(_) | R::NoSubnetLeft(_) => (S::CONFLICT, "conflict"),
            R::NotCore(_) => (S::SERVICE_UNAVAILABLE, "no-core"),
        };
        ApiError::new(status, code, with_causes(&rejection))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let ApiError { status, code, ref text, .. } = self;
        if status.is_server_error() {
            let line = text.replace('\n', "; ");
            tracing::warn!(code, status = status.as_u16(), "{line}");
        }

        let mut response = plain(status, format!("{text}\n"));
        let headers = response.headers_mut();
        headers.insert(ERROR_CODE_HEADER, HeaderValue::from_static(code));
        if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if status == StatusCode::UNAUTHORIZED {
            let schemes = HeaderValue::from_static("Bearer, Basic realm=\"conduct\"");
            headers.insert(header::WWW_AUTHENTICATE, schemes);
        }

        // Attach the error so that the middleware can record it in the audit log.
        response.extensions_mut().insert(self);
        response
    }
}

/// Content type of error responses. ConductR clients read the message only if the type matches
/// exactly.
const PLAIN: &str = "text/plain; charset=UTF-8";

pub fn plain(status: StatusCode, text: String) -> Response {
    (status, [(header::CONTENT_TYPE, PLAIN)], text).into_response()
}

/// Converts error responses generated by Axum to the [`ApiError`] format.
pub async fn normalize_error(mut response: Response) -> Response {
    let status = response.status();
    let is_error = status.is_client_error() || status.is_server_error();
    if !is_error || response.headers().contains_key(ERROR_CODE_HEADER) {
        return response;
    }

    if status == StatusCode::METHOD_NOT_ALLOWED {
        let text = "this method is not allowed for this path";
        let allow = response.headers_mut().remove(header::ALLOW);
        response = ApiError::new(status, "method-not-allowed", text).into_response();
        if let Some(allow) = allow {
            response.headers_mut().insert(header::ALLOW, allow);
        }
        return response;
    }

    let headers = response.headers_mut();
    headers.insert(ERROR_CODE_HEADER, HeaderValue::from_static("malformed"));
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PLAIN));
    response
}

pub type BoxError = Box<dyn Error + Send + Sync>;

/// An error reading a resource from this node or a peer.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("no reachable node has it")]
    NotFound,
    #[error("node {} does not respond", .0.short())]
    Unreachable(NodeKey),
    /// A request to the node failed or timed out.
    #[error("node {} does not respond: {reason}", node.short())]
    NoResponse { node: NodeKey, reason: String },
    #[error(transparent)]
    Failed(BoxError),
}
