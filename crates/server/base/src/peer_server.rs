//! Answers the requests and streams of other daemons, after `peer_access.rs` has let them pass.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conduct_io::tasks::{spawn_once, supervise};
use conduct_model::SortedMap;
use conduct_net::{IncomingStream, RequestHandler, Sender};
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::IgnoredAny;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::SetOnce;
use tokio::time::timeout;

use crate::app::App;
use crate::peers::{ByteStream, PeerRequest, StreamRequest, decode};

/// How long a stream stays open after it was refused.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(60);

type Respond = fn(App, Sender, Bytes) -> BoxFuture<'static, Bytes>;
type Serve = fn(App, IncomingStream) -> BoxFuture<'static, anyhow::Result<()>>;

/// The requests that the features have declared, by their names.
#[derive(Default)]
pub struct Handlers {
    requests: SortedMap<&'static str, Respond>,
    streams: SortedMap<&'static str, Serve>,
}

impl Handlers {
    pub fn answer<R: PeerRequest>(&mut self) {
        let respond: Respond = |app, from, bytes| {
            Box::pin(async move { json(&respond::<R>(&app, from, &bytes).await) })
        };
        assert!(self.requests.insert(R::NAME, respond).is_none(), "{} is taken", R::NAME);
    }

    pub fn serve<R: StreamRequest>(&mut self) {
        let serve: Serve = |app, incoming| Box::pin(serve::<R>(app, incoming));
        assert!(self.streams.insert(R::NAME, serve).is_none(), "{} is taken", R::NAME);
    }
}

/// The network and the runtime are opened before the features start. What they need of a feature waits
/// here for that.
#[derive(Clone, Default)]
pub struct PeerServer(Arc<SetOnce<(App, Handlers)>>);

impl PeerServer {
    pub fn start(&self, app: App, handlers: Handlers) {
        assert!(self.0.set((app, handlers)).is_ok(), "the features start once");
        supervise("peer-streams", self.clone(), PeerServer::accept_streams);
    }

    /// Waits until all features have started.
    pub async fn app(&self) -> &App {
        &self.0.wait().await.0
    }

    async fn accept_streams(self) {
        let (app, handlers) = self.0.wait().await;
        while let Some(incoming) = app.net.accept_stream().await {
            let (app, peer) = (app.clone(), incoming.from.key);
            let serve = find(&handlers.streams, &incoming.request).map_err(anyhow::Error::msg);
            spawn_once("peer-stream", async move {
                let served = async {
                    let serve = serve?;
                    serve(app, incoming).await
                };
                if let Err(error) = served.await {
                    tracing::debug!(peer = %peer.short(), %error, "stream ended early");
                }
            });
        }
    }
}

impl RequestHandler for PeerServer {
    fn respond(&self, from: Sender, bytes: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            let (app, handlers) = self.0.wait().await;
            match find(&handlers.requests, &bytes) {
                Ok(respond) => respond(app.clone(), from, bytes).await,
                Err(why) => json::<()>(&Err(why)),
            }
        })
    }
}

fn find<T: Copy>(handlers: &SortedMap<&str, T>, bytes: &[u8]) -> Result<T, String> {
    let (name, IgnoredAny) = decode(bytes).map_err(unknown)?;
    handlers.get(name.as_str()).copied().ok_or_else(|| unknown(name))
}

fn unknown(why: impl Display) -> String {
    format!("unknown request: {why}")
}

pub fn json<T: Serialize>(response: &Result<T, String>) -> Bytes {
    serde_json::to_vec(response).expect("responses are JSON").into()
}

async fn respond<R: PeerRequest>(
    app: &App,
    from: Sender,
    bytes: &[u8],
) -> Result<R::Response, String> {
    let (_, request) = decode::<R>(bytes).map_err(unknown)?;
    app.peer_access.check(from, &request.need(), bytes.len()).await?;
    request.answer(app, from).await.map_err(|error| format!("{error:#}"))
}

async fn serve<R: StreamRequest>(app: App, incoming: IncomingStream) -> anyhow::Result<()> {
    let IncomingStream { from, request: bytes, stream } = incoming;
    let (_, request) = decode::<R>(&bytes)?;
    let mut stream: ByteStream = Box::new(stream);
    let Err(why) = app.peer_access.check(from, &request.need(), bytes.len()).await else {
        return request.serve(&app, from, stream).await;
    };
    let refusal = async {
        request.refuse(why, &mut stream).await?;
        stream.shutdown().await?;
        // A socket that is closed with unread input drops what it has not delivered yet.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        Ok(())
    };
    timeout(REFUSAL_TIME_MAX, refusal).await?
}
