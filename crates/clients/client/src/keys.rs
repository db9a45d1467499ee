//! API calls for join tokens and key rotation, and detection of a rotated CA fingerprint.

use conduct_api::{JoinTokenInfo, JoinTokenRequest, KeyStatus, NewJoinToken, paths};
use conduct_model::Digest;
use reqwest::Method;

use crate::client::{Client, Request};
use crate::error::ClientError;

impl Client {
    pub async fn join_tokens(&self) -> Result<Vec<JoinTokenInfo>, ClientError> {
        self.call(Request::get(paths::JOIN_TOKENS)).await
    }

    pub async fn create_join_token(
        &self,
        request: &JoinTokenRequest,
    ) -> Result<NewJoinToken, ClientError> {
        self.call(Request::new(Method::POST, paths::JOIN_TOKENS).json(request)).await
    }

    pub async fn keys(&self) -> Result<KeyStatus, ClientError> {
        self.call(Request::get(paths::KEYS)).await
    }

    pub async fn rotate_keys(&self) -> Result<KeyStatus, ClientError> {
        self.call(Request::new(Method::POST, paths::KEY_ROTATION)).await
    }

    /// Returns the old, pinned CA fingerprint and the new one, if a node has announced that the
    /// cluster's CA was rotated.
    pub fn rotated_ca(&self) -> Option<(Digest, Digest)> {
        self.rotated_ca.get().copied()
    }
}
