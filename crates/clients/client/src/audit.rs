//! Reads the audit log, which can be larger than the memory of a client.

use std::time::Duration;

use bytes::BytesMut;
use conduct_api::{AuditEntry, AuditQuery, AuditVerification, INCOMPLETE_HEADER, paths};

use crate::client::{Answer, Client, Request};
use crate::error::ClientError;

/// A node may read its whole log before it has something to send.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(120);

/// Entries of the audit log, oldest first.
#[derive(Debug)]
pub struct AuditStream {
    answer: Answer,
    unread: BytesMut,
}

impl Client {
    pub async fn audit(&self, query: &AuditQuery) -> Result<AuditStream, ClientError> {
        let request = Request::get(paths::AUDIT).query(query);
        let answer = self.send_within(&request, SEARCH_TIME_MAX).await?;
        Ok(AuditStream { answer, unread: BytesMut::new() })
    }

    pub async fn verify_audit(&self) -> Result<AuditVerification, ClientError> {
        let request = Request::get(paths::AUDIT_VERIFICATION);
        let answer = self.send_within(&request, SEARCH_TIME_MAX).await?;
        answer.json("a verification of the audit log").await
    }
}

impl AuditStream {
    /// False when the node has not caught up with a quorum.
    pub fn is_complete(&self) -> bool {
        !self.answer.response.headers().contains_key(INCOMPLETE_HEADER)
    }

    pub async fn next(&mut self) -> Result<Option<AuditEntry>, ClientError> {
        self.answer.next_line(&mut self.unread, SEARCH_TIME_MAX, "an entry of the audit log").await
    }
}
