//! Sends requests to one or several nodes, in turn, and reads their answers.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Once, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use conduct_api::ERROR_CODE_HEADER;
use conduct_model::Digest;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rand::TryRng as _;
use reqwest::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE};
use reqwest::{Certificate, ClientBuilder, Method, RequestBuilder, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Attempt, ClientError, no_answer_within, reason};
use crate::target::{Scheme, Target};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Until a connection is open.
    pub connect: Duration,
    /// Until the answer to a `GET` begins, and between its pieces.
    pub answer: Duration,
    /// Until the answer to a change begins. A node waits up to ten seconds for a quorum.
    pub change: Duration,
    /// Until the node takes the next piece of an upload, or answers.
    pub upload: Duration,
    /// Between the pieces of an event stream, which has a heartbeat every second.
    pub stream: Duration,
    pub answer_bytes: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connect: Duration::from_secs(3),
            answer: Duration::from_secs(5),
            change: Duration::from_secs(15),
            upload: Duration::from_secs(60),
            stream: Duration::from_secs(10),
            answer_bytes: 64 * 1024 * 1024,
        }
    }
}

const USER_AGENT: &str = concat!("conduct/", env!("CARGO_PKG_VERSION"));
const JSON: &str = "application/json, */*;q=0.5";
/// Of the body of an error, so much is kept for people.
const ERROR_BYTES_MAX: u64 = 64 * 1024;
/// A node closes an unused connection after ten seconds. A client that packs an image meanwhile would
/// notice that only with its next request.
const UNUSED_TIME_MAX: Duration = Duration::from_secs(5);

/// A request with a small body, or none.
#[derive(Debug, Clone)]
pub struct Request {
    pub(crate) method: Method,
    /// As in [`conduct_api::paths`], with a query.
    pub(crate) path: String,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
}

impl Request {
    pub fn get(path: impl Into<String>) -> Request {
        Request::new(Method::GET, path)
    }

    pub(crate) fn new(method: Method, path: impl Into<String>) -> Request {
        Request { method, path: path.into(), headers: Vec::new(), body: Vec::new() }
    }

    pub(crate) fn query(mut self, query: &impl Serialize) -> Request {
        let query = serde_urlencoded::to_string(query).expect("a query has only plain fields");
        if !query.is_empty() {
            self.path = format!("{}?{query}", self.path);
        }
        self
    }

    pub(crate) fn json(self, body: &impl Serialize) -> Request {
        self.body("application/json", serde_json::to_vec(body).expect("a request is JSON"))
    }

    pub(crate) fn body(mut self, content_type: &str, body: Vec<u8>) -> Request {
        self.body = body;
        self.header("Content-Type", content_type)
    }

    pub(crate) fn header(mut self, name: &'static str, value: impl Into<String>) -> Request {
        self.headers.push((name, value.into()));
        self
    }
}

/// Makes a text from outside one segment of a path, or one value of a query.
pub(crate) fn encode(text: &str) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

/// A cluster, reached through one or several of its nodes.
#[derive(Debug)]
pub struct Client {
    nodes: Vec<Node>,
    /// The node that answered last is asked first.
    preferred: AtomicUsize,
    pub(crate) limits: Limits,
    pub(crate) replaced_authority: OnceLock<(Digest, Digest)>,
}

#[derive(Debug)]
struct Node {
    target: Target,
    http: OnceLock<reqwest::Client>,
}

/// Why there is no response.
pub(crate) enum Failed {
    /// Another node may answer.
    Node(String),
    /// No other node would change it.
    Request(ClientError),
}

/// The authority of the target and its successor, as a response says. With a fingerprint a client talks
/// only to core nodes, so no agent can name an authority of its own.
fn replacement(target: &Target, response: &Response) -> Option<(Digest, Digest)> {
    let names = response.headers().get(conduct_api::AUTHORITIES_HEADER)?.to_str().ok()?;
    let (new, replaced) = names.split_once(' ')?;
    let old =
        target.authority.filter(|old| replaced.split(' ').any(|it| it.parse() == Ok(*old)))?;
    Some((old, new.parse().ok()?))
}

impl Client {
    /// # Panics
    /// When there is no node.
    pub fn new(nodes: impl IntoIterator<Item = Target>, limits: Limits) -> Client {
        let nodes = nodes.into_iter().map(|target| Node { target, http: OnceLock::new() });
        let nodes: Vec<Node> = nodes.collect();
        assert!(!nodes.is_empty(), "a cluster has nodes");
        Client {
            nodes,
            preferred: AtomicUsize::new(0),
            limits,
            replaced_authority: OnceLock::new(),
        }
    }

    /// The node that will be asked first.
    pub fn target(&self) -> &Target {
        &self.nodes[self.preferred.load(Ordering::Relaxed)].target
    }

    pub async fn send(&self, request: &Request) -> Result<Answer, ClientError> {
        let time_max = match request.method == Method::GET {
            true => self.limits.answer,
            false => self.limits.change,
        };
        self.send_within(request, time_max).await
    }

    pub(crate) async fn send_within(
        &self,
        request: &Request,
        time_max: Duration,
    ) -> Result<Answer, ClientError> {
        let is_change = request.method != Method::GET;
        let has_accept = request.headers.iter().any(|(name, _)| *name == "Accept");
        self.send_with(&request.method, &request.path, |mut builder| {
            if !has_accept {
                builder = builder.header(ACCEPT, JSON);
            }
            if is_change {
                // Old servers want to know it even when there is no body.
                builder = builder.header(CONTENT_LENGTH, request.body.len());
                builder = builder.body(request.body.clone());
            }
            for (name, value) in &request.headers {
                builder = builder.header(*name, value);
            }
            async move {
                match tokio::time::timeout(time_max, builder.send()).await {
                    Ok(sent) => sent.map_err(|error| Failed::Node(reason(&error))),
                    Err(_) => Err(Failed::Node(no_answer_within(time_max))),
                }
            }
        })
        .await
    }

    /// Asks one node after the other until one answers. A node that accepts no changes now is
    /// skipped while there are others. `send` completes the request for one node and sends it.
    pub(crate) async fn send_with<F>(
        &self,
        method: &Method,
        path: &str,
        send: impl Fn(RequestBuilder) -> F,
    ) -> Result<Answer, ClientError>
    where
        F: Future<Output = Result<Response, Failed>>,
    {
        // All nodes get the same id: whichever of them has seen the change does not repeat it.
        let id = (*method != Method::GET).then(random_id);
        let (mut tried, mut unable) = (Vec::new(), None);
        let first = self.preferred.load(Ordering::Relaxed);
        for index in (first..self.nodes.len()).chain(0..first) {
            let node = &self.nodes[index];
            let http = node.http(&self.limits)?;
            let mut builder = http.request(method.clone(), node.target.url(path));
            if let Some(credentials) = &node.target.credentials {
                builder = builder.basic_auth(&credentials.username, Some(&credentials.password));
            }
            if let Some(id) = &id {
                builder = builder.header("Idempotency-Key", id);
            }
            let url = node.target.root();
            let response = match send(builder).await {
                Ok(response) => response,
                Err(Failed::Request(error)) => return Err(error),
                Err(Failed::Node(reason)) => {
                    tried.push(Attempt { url, reason });
                    continue;
                }
            };
            if let Some(authorities) = replacement(&node.target, &response) {
                self.replaced_authority.get_or_init(|| authorities);
            }
            match Answer::new(url, response, self.limits).await {
                Err(error) if error.status() == Some(503) => {
                    unable.get_or_insert(error);
                }
                result => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return result;
                }
            }
        }
        Err(unable.unwrap_or(ClientError::Unreachable { tried }))
    }
}

fn random_id() -> String {
    let number = || {
        let number = rand::rngs::SysRng.try_next_u64();
        number.expect("the kernel has randomness as soon as programs run")
    };
    format!("{:016x}{:016x}", number(), number())
}

impl Node {
    fn http(&self, limits: &Limits) -> Result<reqwest::Client, ClientError> {
        if let Some(http) = self.http.get() {
            return Ok(http.clone());
        }
        let Target { scheme, ca_file, authority, .. } = &self.target;
        let mut builder = http_builder(self.target.is_loopback(), limits.connect)
            .pool_idle_timeout(UNUSED_TIME_MAX);
        builder = match (ca_file, authority, scheme) {
            (None, _, Scheme::Http) => builder.tls_certs_only([]),
            (_, Some(authority), _) => {
                let tls = conduct_io::tls::client_config(*authority);
                let tls = tls.map_err(|error| ClientError::Setup(error.to_string()))?;
                builder.tls_backend_preconfigured(tls)
            }
            (Some(file), None, _) => builder.tls_certs_only(read_authorities(file)?),
            (None, None, _) => builder,
        };
        #[cfg(unix)]
        if let Some(socket) = &self.target.socket {
            builder = builder.unix_socket(socket.as_path());
        }
        let http = builder.build().map_err(|error| ClientError::Setup(reason(&error)))?;
        Ok(self.http.get_or_init(|| http).clone())
    }
}

fn read_authorities(file: &Path) -> Result<Vec<Certificate>, ClientError> {
    let path = file.to_owned();
    let bytes = std::fs::read(file).map_err(|source| ClientError::File {
        path: path.clone(),
        action: "read",
        source,
    })?;
    match Certificate::from_pem_bundle(&bytes) {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(ClientError::Certificate { path }),
    }
}

/// No proxy is used on the way to this machine itself.
pub(crate) fn http_builder(is_loopback: bool, connect: Duration) -> ClientBuilder {
    // reqwest panics unless the process has a default provider of cryptography.
    static PROVIDER: Once = Once::new();
    PROVIDER.call_once(|| {
        // It fails when there is one already, which is as good.
        let _ = rustls::crypto::ring::default_provider().install_default();
    });
    let builder = reqwest::Client::builder().user_agent(USER_AGENT).connect_timeout(connect);
    if is_loopback { builder.no_proxy() } else { builder }
}

/// A successful response whose body is still to be read.
#[derive(Debug)]
pub struct Answer {
    pub(crate) url: String,
    pub(crate) response: Response,
    pub(crate) limits: Limits,
}

impl Answer {
    /// Any status but success is an error.
    pub(crate) async fn new(
        url: String,
        response: Response,
        limits: Limits,
    ) -> Result<Answer, ClientError> {
        let status = response.status();
        let code = response.headers().get(ERROR_CODE_HEADER);
        let code = code.and_then(|code| code.to_str().ok());
        let code = code.unwrap_or_default().to_owned();
        let mut answer = Answer { url, response, limits };
        if status.is_success() || status == reqwest::StatusCode::SWITCHING_PROTOCOLS {
            return Ok(answer);
        }
        answer.limits.answer_bytes = limits.answer_bytes.min(ERROR_BYTES_MAX);
        let url = answer.url.clone();
        // If the body cannot be read, the status is still worth reporting.
        let is_page = answer.content_type() == "text/html";
        let body = answer.bytes().await.unwrap_or_default();
        let body = String::from_utf8_lossy(&body).trim().to_owned();
        // The error page of a proxy says no more than its status.
        let start = body.to_ascii_lowercase();
        let is_page = is_page || start.starts_with("<!doctype html") || start.starts_with("<html");
        Err(ClientError::Status {
            url,
            status: status.as_u16(),
            phrase: status.canonical_reason().unwrap_or_default().to_owned(),
            code,
            body: if is_page { String::new() } else { body },
        })
    }

    /// In lower case and without parameters.
    pub(crate) fn content_type(&self) -> String {
        let value = self.response.headers().get(CONTENT_TYPE);
        let text = value.and_then(|value| value.to_str().ok());
        let kind = text.and_then(|text| text.split(';').next());
        kind.unwrap_or_default().trim().to_ascii_lowercase()
    }

    pub(crate) async fn bytes(mut self) -> Result<Bytes, ClientError> {
        let mut body = BytesMut::new();
        while let Some(piece) = self.piece(self.limits.answer).await? {
            if (body.len() + piece.len()) as u64 > self.limits.answer_bytes {
                return Err(ClientError::TooLarge {
                    url: self.url,
                    bytes_max: self.limits.answer_bytes,
                });
            }
            body.extend_from_slice(&piece);
        }
        Ok(body.freeze())
    }

    /// The next piece of the body. It is an error when none comes within `time_max`.
    pub(crate) async fn piece(&mut self, time_max: Duration) -> Result<Option<Bytes>, ClientError> {
        let reason = match tokio::time::timeout(time_max, self.response.chunk()).await {
            Ok(Ok(piece)) => return Ok(piece),
            Ok(Err(error)) => reason(&error),
            Err(_) => format!("nothing more within {} s", time_max.as_secs()),
        };
        Err(ClientError::Broken { url: self.url.clone(), reason })
    }

    /// Reads the next line of the body as JSON. `unread` keeps what has arrived behind it.
    pub(crate) async fn next_line<T: DeserializeOwned>(
        &mut self,
        unread: &mut BytesMut,
        time_max: Duration,
        expected: &'static str,
    ) -> Result<Option<T>, ClientError> {
        let (url, bytes_max) = (self.url.clone(), self.limits.answer_bytes);
        let line = loop {
            if let Some(at) = unread.iter().position(|byte| *byte == b'\n') {
                break unread.split_to(at + 1);
            }
            if unread.len() as u64 > bytes_max {
                return Err(ClientError::TooLarge { url, bytes_max });
            }
            match self.piece(time_max).await? {
                Some(piece) => unread.extend_from_slice(&piece),
                None if unread.is_empty() => return Ok(None),
                None => break unread.split(),
            }
        };
        let parsed = serde_json::from_slice(&line);
        parsed.map(Some).map_err(|source| ClientError::Malformed { url, expected, source })
    }

    /// Reads the body as JSON. `expected` names what it should be.
    pub(crate) async fn json<T: DeserializeOwned>(
        self,
        expected: &'static str,
    ) -> Result<T, ClientError> {
        let url = self.url.clone();
        let bytes = self.bytes().await?;
        let parsed = serde_json::from_slice(&bytes);
        parsed.map_err(|source| ClientError::Malformed { url, expected, source })
    }
}
