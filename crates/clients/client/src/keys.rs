//! Join tokens, the rotation of keys, and how a client learns the new fingerprint of its cluster.

use conduct_api::{Done, JoinTokenInfo, JoinTokenRequest, KeyStatus, NewJoinToken, paths};
use conduct_model::Digest;
use reqwest::Method;

use crate::client::{Client, Request};
use crate::error::ClientError;

impl Client {
    pub async fn join_tokens(&self) -> Result<Vec<JoinTokenInfo>, ClientError> {
        self.call(Request::get(paths::JOIN_TOKENS), "a list of join tokens").await
    }

    pub async fn create_join_token(
        &self,
        wanted: &JoinTokenRequest,
    ) -> Result<NewJoinToken, ClientError> {
        self.call(Request::new(Method::POST, paths::JOIN_TOKENS).json(wanted), "a join token").await
    }

    pub async fn revoke_join_token(&self, id: &str) -> Result<Done, ClientError> {
        let request = Request::new(Method::DELETE, self.path(paths::JOIN_TOKEN, id)?);
        self.call(request, "an acceptance").await
    }

    pub async fn keys(&self) -> Result<KeyStatus, ClientError> {
        self.call(Request::get(paths::KEYS), "the state of the keys").await
    }

    pub async fn rotate_keys(&self) -> Result<KeyStatus, ClientError> {
        self.call(Request::new(Method::POST, paths::KEY_ROTATION), "the state of the keys").await
    }

    /// The fingerprint that this client has and the one that replaces it, if a response has named one.
    pub fn replaced_authority(&self) -> Option<(Digest, Digest)> {
        self.replaced_authority.get().copied()
    }
}
