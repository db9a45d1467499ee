//! The client's side of a session in an instance.

use std::io;
use std::time::Duration;

use conduct_api::{SESSION_PROTOCOL, SessionAction, SessionFrame, SessionQuery, paths};
use reqwest::{Method, Upgraded};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::client::{Client, Request};
use crate::error::{ClientError, no_answer_within, reason};

/// Several heartbeats of the node.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Frames to the instance.
#[derive(Debug)]
pub struct SessionSender(WriteHalf<Upgraded>);

/// Frames from the instance.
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
            action: serde_json::to_string(action).expect("an action is JSON"),
        };
        let request = Request::new(Method::POST, self.path(paths::SESSION, bundle)?).query(&query);
        let request = request.header("Connection", "upgrade").header("Upgrade", SESSION_PROTOCOL);
        let answer = self.send(&request).await?;
        let url = answer.url;
        match answer.response.upgrade().await {
            Ok(stream) => {
                let (stream, sender) = tokio::io::split(stream);
                Ok((SessionSender(sender), SessionReceiver { stream, received: Vec::new(), url }))
            }
            Err(error) => Err(ClientError::Broken { url, reason: reason(&error) }),
        }
    }
}

impl SessionSender {
    /// Returns `false` if the session has ended. The receiver knows why.
    pub async fn send(&mut self, frame: &SessionFrame) -> bool {
        self.0.write_all(&frame.encode()).await.is_ok() && self.0.flush().await.is_ok()
    }

    /// Sends all bytes of `input`, and their end. Errors are those of `input`.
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
            match tokio::time::timeout(SILENCE_MAX, self.stream.read_buf(&mut self.received)).await
            {
                Ok(Ok(0) | Err(_)) => {
                    break "the session was closed: a node stopped, or the token has ended"
                        .to_owned();
                }
                Ok(Ok(_)) => {}
                Err(_) => break no_answer_within(SILENCE_MAX),
            }
        };
        Err(ClientError::Broken { url: self.url.clone(), reason })
    }
}
