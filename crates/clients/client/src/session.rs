//! Client side of a bidirectional connection to an instance. Used by `conduct exec`, `cp` and
//! `port-forward`.

use std::io;
use std::time::Duration;

use conduct_api::{SESSION_PROTOCOL, SessionAction, SessionFrame, SessionQuery, paths};
use reqwest::{Method, Upgraded};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::client::{Client, Request};
use crate::error::{ClientError, root_cause, timeout_message};

/// Idle timeout for an `exec`, `cp` or `port-forward` session. Several times longer than the node's
/// heartbeat interval.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The write half of a session, which sends frames to the instance.
#[derive(Debug)]
pub struct SessionSender(WriteHalf<Upgraded>);

/// The read half of a session, which receives frames from the instance.
#[derive(Debug)]
pub struct SessionReceiver {
    stream: ReadHalf<Upgraded>,
    received: Vec<u8>,
    url: String,
}

impl Client {
    pub async fn open_session(
        &self,
        bundle: &str,
        instance: &str,
        component: Option<&str>,
        action: &SessionAction,
    ) -> Result<(SessionSender, SessionReceiver), ClientError> {
        let query = SessionQuery {
            instance: instance.to_owned(),
            component: component.map(str::to_owned),
            action: serde_json::to_string(action).expect("actions serialize to JSON"),
        };
        self.switch_protocols(
            Request::new(Method::POST, self.path(paths::SESSION, bundle)?).query(&query),
        )
        .await
    }

    /// Opens a session that imports or exports a volume, depending on `route`.
    pub async fn open_volume_session(
        &self,
        route: &str,
        volume: &str,
    ) -> Result<(SessionSender, SessionReceiver), ClientError> {
        self.switch_protocols(Request::new(Method::POST, self.path(route, volume)?)).await
    }

    async fn switch_protocols(
        &self,
        request: Request,
    ) -> Result<(SessionSender, SessionReceiver), ClientError> {
        let request = request.header("Connection", "upgrade").header("Upgrade", SESSION_PROTOCOL);

        let response = self.send(&request).await?;
        let url = response.url;
        match response.inner.upgrade().await {
            Ok(stream) => {
                let (stream, sender) = tokio::io::split(stream);
                Ok((SessionSender(sender), SessionReceiver { stream, received: Vec::new(), url }))
            }
            Err(error) => Err(ClientError::Interrupted { url, reason: root_cause(&error) }),
        }
    }
}

impl SessionSender {
    /// Sends a frame to the instance. Returns `false` if the session is closed. The session's read
    /// half then reports the reason.
    pub async fn send(&mut self, frame: &SessionFrame) -> bool {
        self.0.write_all(&frame.encode()).await.is_ok() && self.0.flush().await.is_ok()
    }

    /// Sends all of `input`, followed by an empty frame to signal EOF. Only errors from reading
    /// `input` are returned.
    pub async fn send_all(&mut self, mut input: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut buffer = vec![0; SessionFrame::CONTENT_BYTES_MAX];
        loop {
            let count = input.read(&mut buffer).await?;
            if !self.send(&SessionFrame::Data(buffer[..count].to_vec())).await || count == 0 {
                return Ok(());
            }
        }
    }
}

impl SessionReceiver {
    pub async fn next(&mut self) -> Result<SessionFrame, ClientError> {
        let reason = loop {
            match SessionFrame::take(&mut self.received) {
                Ok(Some(frame)) => return Ok(frame),
                Ok(None) => self.received.reserve(SessionFrame::CONTENT_BYTES_MAX),
                Err(error) => break error.to_string(),
            }
            match tokio::time::timeout(IDLE_TIMEOUT, self.stream.read_buf(&mut self.received)).await
            {
                Ok(Ok(0) | Err(_)) => {
                    break "the session was closed: a node stopped, or the token is no longer valid"
                        .to_owned();
                }
                Ok(Ok(_)) => {}
                Err(_) => break timeout_message(IDLE_TIMEOUT),
            }
        };
        Err(ClientError::Interrupted { url: self.url.clone(), reason })
    }
}
