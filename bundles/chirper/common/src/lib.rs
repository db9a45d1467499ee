//! What the services of Chirper share: how they start and end, how they call each other, and data
//! that all instances of a service have.

mod call;
mod replica;
mod service;

pub use call::{ACTIVITY, CHIRP, Callee, FRIEND, Services};
pub use replica::{Event, Replica};
pub use service::Service;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

/// An answer that is no success: a status, and `{"error": "…"}` for people.
#[derive(Debug)]
pub struct Error(pub StatusCode, pub String);

impl Error {
    /// The caller sent something invalid.
    pub fn bad_request(message: impl Into<String>) -> Error {
        Error(StatusCode::BAD_REQUEST, message.into())
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        (self.0, Json(serde_json::json!({ "error": self.1 }))).into_response()
    }
}

/// Checks the name of a user: 1 to 20 of `a`–`z`, digits, `-` and `_`.
///
/// # Errors
/// If it has other letters, none, or too many.
pub fn check_user(name: &str) -> Result<(), Error> {
    let is_allowed = |letter| matches!(letter, 'a'..='z' | '0'..='9' | '-' | '_');
    if (1..=20).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(Error::bad_request(format!(
        "{name:?} is not a valid user name: use 1 to 20 small letters, digits, - and _"
    )))
}
