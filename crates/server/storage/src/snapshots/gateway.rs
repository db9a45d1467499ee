//! Serves restic's REST protocol to a single restic process, and forwards its requests to the
//! [`Replicas`].
//!
//! The server listens on loopback, because restic in Debian 12 does not support Unix sockets. Any
//! local user could connect there, so the server requires a random password, which restic receives
//! through its environment.

use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use conduct_io::listener::{HttpSettings, Listener, OverflowPolicy, serve_http};
use conduct_io::tasks::spawn_once;
use conduct_model::Digest;
use futures_util::TryStreamExt as _;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{
    AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderValue, RANGE,
};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::snapshots::replicas::{FileName, Kind, Replicas};

const CONNECTIONS_MAX: usize = 64;
const HTTP: HttpSettings = HttpSettings {
    session_protocol: None,
    head_bytes_max: 128 * 1024,
    headers_max: 32,
    head_timeout: Duration::from_secs(120),
    stall_timeout: Duration::from_secs(120),
    shutdown_timeout: Duration::ZERO,
};

/// A local restic REST server that runs until it is dropped.
pub(super) struct Gateway {
    /// Repository URL for restic, including the password.
    pub(super) url: String,
    /// Receives errors from the snapshot storage backend, so that the caller can abort restic.
    /// restic does not see the cause of these errors, and would keep retrying for many minutes.
    pub(super) failures: mpsc::Receiver<anyhow::Error>,
    _running: DropGuard,
}

struct Handler {
    replicas: Replicas,
    /// Digest of the expected `Authorization` header.
    authorization: Digest,
    /// Round-robin counter for reads, so that restic gets a different replica when it retries a
    /// corrupt file.
    next_replica: AtomicUsize,
    failures: mpsc::Sender<anyhow::Error>,
}

impl Gateway {
    pub(super) async fn open(replicas: Replicas) -> anyhow::Result<Gateway> {
        let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let credentials = format!("restic:{}", conduct_base::node::random_id());
        let url = format!("rest:http://{credentials}@{}/", socket.local_addr()?);
        let authorization =
            Digest::of(format!("Basic {}", BASE64_STANDARD.encode(credentials)).as_bytes());

        let (sender, failures) = mpsc::channel(1);
        let handler = Arc::new(Handler {
            replicas,
            authorization,
            next_replica: AtomicUsize::new(0),
            failures: sender,
        });

        let shutdown = CancellationToken::new();
        let running = shutdown.clone().drop_guard();
        let listener = Listener {
            socket,
            connections_max: CONNECTIONS_MAX,
            overflow_policy: OverflowPolicy::Wait,
            tasks: TaskTracker::new(),
            shutdown: shutdown.clone(),
        };
        spawn_once(
            "snapshot-gateway",
            listener.run(move |socket, _| {
                let handler = Arc::clone(&handler);
                serve_http(socket, &HTTP, shutdown.clone(), move |request| {
                    Arc::clone(&handler).handle(request)
                })
            }),
        );
        Ok(Gateway { url, failures, _running: running })
    }
}

impl Handler {
    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let given = request.headers().get(AUTHORIZATION).map(|value| Digest::of(value.as_bytes()));
        if given != Some(self.authorization) {
            return empty(StatusCode::UNAUTHORIZED);
        }
        self.respond(request).await.unwrap_or_else(|error| {
            // Only the first failure needs to be reported.
            let _ = self.failures.try_send(error);
            empty(StatusCode::BAD_GATEWAY)
        })
    }

    async fn respond(&self, request: Request<Incoming>) -> anyhow::Result<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let path = head.uri.path().trim_matches('/');
        let (kind, digest) = path.split_once('/').unwrap_or((path, ""));
        let Some(kind) = Kind::from_name(kind) else {
            // `restic init` asks for the directories to be created, but that happens lazily with
            // their first files.
            return Ok(empty(if path.is_empty() { StatusCode::OK } else { StatusCode::NOT_FOUND }));
        };

        if digest.is_empty() && kind != Kind::Config {
            let files = self.replicas.list(kind).await?.into_iter();
            let files = files.filter_map(|(digest, size)| {
                Some(json!({"name": digest?.to_string(), "size": size}))
            });
            let response =
                Response::builder().header(CONTENT_TYPE, "application/vnd.x.restic.rest.v2");
            return Ok(response.body(serde_json::to_vec(&files.collect::<Vec<_>>())?.into())?);
        }

        let name = FileName(kind, digest.parse().ok());
        match head.method {
            Method::POST => {
                let bytes =
                    body.size_hint().exact().context("restic sent a file without its size")?;
                self.replicas.write(name, bytes, body.into_data_stream().err_into()).await?;
            }
            Method::DELETE => self.replicas.delete(name).await?,
            Method::HEAD => return self.read(name, None).await,
            _ => return self.read(name, Some(parse_range(head.headers.get(RANGE))?)).await,
        }
        Ok(empty(StatusCode::OK))
    }

    /// Serves a byte range of a file, or only its size if `range` is `None`.
    async fn read(
        &self,
        name: FileName,
        range: Option<Range<u64>>,
    ) -> anyhow::Result<Response<Full<Bytes>>> {
        let first_replica = self.next_replica.fetch_add(1, Ordering::Relaxed);
        let read = self.replicas.read(name, range.clone().unwrap_or(0..0), first_replica).await?;
        let Some((size, content)) = read else {
            return Ok(empty(StatusCode::NOT_FOUND));
        };

        let response = match (range, content.len() as u64) {
            (Some(Range { start, .. }), count) if count < size => {
                Response::builder().status(StatusCode::PARTIAL_CONTENT).header(
                    CONTENT_RANGE,
                    format!("bytes {start}-{}/{size}", (start + count).saturating_sub(1)),
                )
            }
            _ => Response::builder().header(CONTENT_LENGTH, size),
        };
        Ok(response.body(content.into())?)
    }
}

fn parse_range(header: Option<&HeaderValue>) -> anyhow::Result<Range<u64>> {
    let text = header.map_or(Ok("bytes=0-"), HeaderValue::to_str)?;
    let (first, last) =
        text.trim_start_matches("bytes=").split_once('-').context("the range is not valid")?;
    Ok(first.parse()?..if last.is_empty() {
        u64::MAX
    } else {
        last.parse::<u64>()?.saturating_add(1)
    })
}

fn empty(status: StatusCode) -> Response<Full<Bytes>> {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}
