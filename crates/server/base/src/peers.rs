//! Requests between daemons. A feature declares each as a type that implements [`PeerRequest`] or
//! [`StreamRequest`], and names it in its `start`. [`App::call`] and [`App::open`] send it to any
//! node, also to this one.
//!
//! A request travels as the JSON `{"NAME": fields}`, or as `"NAME"` if it has no fields.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use conduct_api::SILENT_HEADER;
use conduct_io::tasks::spawn_once;
use conduct_model::{NodeKey, SortedMap};
use conduct_net::{Net, NetError, Sender};
use conduct_node::{MemberView, Status, View};
use futures_util::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::app::{App, host_of};
use crate::error::SourceError;
use crate::peer_access::Need;

/// What a stream to this node holds until it is read.
const OWN_STREAM_BYTES: usize = 64 * 1024;

/// A request with one response, which travels as the JSON of a `Result<Response, String>`.
pub trait PeerRequest: Serialize + DeserializeOwned + Send + Sync + 'static {
    const NAME: &'static str;
    type Response: Serialize + DeserializeOwned + Send;

    /// What an agent needs to send it.
    fn need(&self) -> Need<'_>;

    fn answer(
        self,
        app: &App,
        from: Sender,
    ) -> impl Future<Output = anyhow::Result<Self::Response>> + Send;
}

/// What a byte stream between two daemons is for.
pub trait StreamRequest: Serialize + DeserializeOwned + Send + Sync + 'static {
    const NAME: &'static str;

    /// What an agent needs to open it.
    fn need(&self) -> Need<'_>;

    fn serve(
        self,
        app: &App,
        from: Sender,
        stream: ByteStream,
    ) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Tells the sender why it is refused, where a person waits for the answer. Other streams just end.
    fn refuse(
        &self,
        why: String,
        _: &mut ByteStream,
    ) -> impl Future<Output = anyhow::Result<()>> + Send {
        std::future::ready(Err(anyhow::Error::msg(why)))
    }
}

pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// To a peer, or within this daemon.
pub type ByteStream = Box<dyn Duplex>;

impl App {
    /// Sends a request to a node, which may be this one.
    pub async fn call<R: PeerRequest>(
        &self,
        node: NodeKey,
        request: R,
    ) -> Result<R::Response, SourceError> {
        if node == self.own {
            let answer = request.answer(self, self.sender()).await;
            return answer.map_err(|error| SourceError::Failed(error.into()));
        }
        ask(&self.net, node, &request).await.map_err(|error| match error {
            PeerError::Net(error) => {
                tracing::info!(peer = %node.short(), %error, "node does not answer");
                SourceError::Silent(node)
            }
            error => SourceError::Failed(Box::new(error)),
        })
    }

    /// Opens a stream to a node, which may be this one.
    pub async fn open<R: StreamRequest>(
        &self,
        node: NodeKey,
        request: R,
    ) -> Result<ByteStream, NetError> {
        if node != self.own {
            return open_stream(&self.net, node, &request).await;
        }
        let ((near, far), app) = (tokio::io::duplex(OWN_STREAM_BYTES), self.clone());
        spawn_once(R::NAME, async move {
            if let Err(error) = request.serve(&app, app.sender(), Box::new(far)).await {
                tracing::debug!(%error, "stream ended early");
            }
        });
        Ok(Box::new(near))
    }

    fn sender(&self) -> Sender {
        Sender { key: self.own, is_core: self.settings.duty.is_core() }
    }
}

pub fn encode(name: &str, request: &impl Serialize) -> Bytes {
    match serde_json::to_string(request).expect("requests are JSON").as_str() {
        "null" => format!("\"{name}\"").into(),
        fields => format!("{{\"{name}\":{fields}}}").into(),
    }
}

/// The name and the fields of a request.
pub(crate) fn decode<R: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<(String, R)> {
    if let Ok(name) = serde_json::from_slice(bytes) {
        return Ok((name, serde_json::from_slice(b"null")?));
    }
    let mut requests: SortedMap<String, R> = serde_json::from_slice(bytes)?;
    let only = requests.pop_first().filter(|_| requests.is_empty());
    only.ok_or_else(|| serde::de::Error::custom("a request has one name"))
}

/// Sends a request to another node.
pub async fn ask<R: PeerRequest>(
    net: &Net,
    peer: NodeKey,
    request: &R,
) -> Result<R::Response, PeerError> {
    let response = net.request(peer, encode(R::NAME, request)).await?;
    let response: Result<R::Response, String> = serde_json::from_slice(&response)?;
    response.map_err(PeerError::Refused)
}

/// Asks one core node after the other, until one answers with a value.
pub async fn ask_core_nodes<R: PeerRequest>(
    net: &Net,
    view: &View,
    request: &R,
) -> Result<R::Response, String> {
    let mut why = "no core node answers".to_owned();
    for core in view.alive_cores() {
        match ask(net, core, request).await {
            Ok(value) => return Ok(value),
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}

/// Opens a stream to another node.
pub async fn open_stream<R: StreamRequest>(
    net: &Net,
    peer: NodeKey,
    request: &R,
) -> Result<ByteStream, NetError> {
    Ok(Box::new(net.open_stream(peer, encode(R::NAME, request)).await?))
}

#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error(transparent)]
    Net(#[from] NetError),
    #[error("the response is not understood")]
    Response(#[from] serde_json::Error),
    #[error("{0}")]
    Refused(String),
}

/// Nodes that one request asks.
const NODES_MAX: usize = 64;
const NODE_TIME_MAX: Duration = Duration::from_secs(4);

pub type Answers<T> = Vec<(NodeKey, Result<T, SourceError>)>;

/// The members that can be expected to answer.
pub fn reachable(view: &View, is_wanted: impl Fn(&NodeKey, &MemberView) -> bool) -> Vec<NodeKey> {
    let members = view.members.iter();
    let members = members.filter(|(key, member)| {
        let is_reachable = **key == view.node || member.status == Status::Alive;
        is_reachable && is_wanted(key, member)
    });
    members.map(|(key, _)| *key).collect()
}

/// Asks the first 64 of these nodes at the same time.
pub async fn ask_nodes<T, F>(nodes: Vec<NodeKey>, ask: impl Fn(NodeKey) -> F) -> Answers<T>
where
    F: Future<Output = Result<T, SourceError>>,
{
    let ask = async |node: NodeKey| {
        let answer = tokio::time::timeout(NODE_TIME_MAX, ask(node)).await;
        (node, answer.unwrap_or(Err(SourceError::Silent(node))))
    };
    join_all(nodes.into_iter().take(NODES_MAX).map(ask)).await
}

/// The header of a response that names the hosts that did not answer, or are known not to.
pub fn silent_nodes<T>(view: &View, answers: &Answers<T>) -> HeaderMap {
    let silent = answers.iter().filter(|(_, answer)| answer.is_err());
    let is_away = |member: &MemberView| !matches!(member.status, Status::Alive | Status::Left);
    let away = view.members.iter().filter(|(key, it)| **key != view.node && is_away(it));
    let silent = silent.map(|(node, _)| node).chain(away.map(|(node, _)| node));
    let silent: Vec<String> = silent.map(|node| host_of(view, *node)).collect();
    let mut headers = HeaderMap::new();
    if !silent.is_empty()
        && let Ok(silent) = HeaderValue::from_str(&silent.join(","))
    {
        headers.insert(SILENT_HEADER, silent);
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_exactly_one_name() {
        assert_eq!(encode("usage", &()), r#""usage""#);
        assert_eq!(decode::<()>(br#""usage""#).unwrap(), ("usage".to_owned(), ()));
        let ports = encode("heldPorts", &[80]);
        assert_eq!(decode::<Vec<u16>>(&ports).unwrap(), ("heldPorts".to_owned(), vec![80]));
        for wrong in ["{}", r#"{"a":[],"b":[]}"#, r#""heldPorts""#, "7"] {
            assert!(decode::<Vec<u16>>(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
