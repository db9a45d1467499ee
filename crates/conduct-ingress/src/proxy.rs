//! The way of an HTTP request: its route, an instance, and a second try where that is safe.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conduct_listener::{ConnectionError, HttpSettings, serve_http};
use conduct_routing::Share;
use conduct_tls::Tls;
use http_body_util::{Either, Empty, Full};
use hyper::body::{Body, Incoming};
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, COOKIE, HOST, HeaderMap, HeaderValue, RETRY_AFTER,
    SET_COOKIE, UPGRADE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::uri::PathAndQuery;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, Uri, Version};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::body::{ContentIdle, RequestBody, RequestContent};
use crate::connection::{Caller, identify_caller, tunnel};
use crate::headers::{prepare_for_instance, remove_connection_headers, requested_protocol};
use crate::instances::{Instances, ReservedConnection, Tries};
use crate::metrics::{Meter, Metrics};
use crate::response::{LogEntry, ResponseBody, ResponseContent};
use crate::routes::Routes;
use crate::settings::Settings;
use crate::traces::{RequestTrace, Tracer};
use crate::traffic::{Attempt, TrafficCounter};

const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);
const REQUEST_HEADERS_MAX: usize = 128;
/// Unused connections that may turn out to be closed before a request is given up.
const CLOSED_CONNECTIONS_MAX: usize = 4;

/// The response of the proxy itself. It repeats nothing that a caller or a bundle said.
type Refusal = (StatusCode, &'static str);
const MALFORMED: Refusal = (StatusCode::BAD_REQUEST, "the request is malformed\n");
const CONNECT_REFUSED: Refusal = (StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported\n");
const NO_ROUTE: Refusal = (StatusCode::NOT_FOUND, "no service answers this request\n");
const CALLER_IDLE: Refusal = (StatusCode::REQUEST_TIMEOUT, "the request did not arrive in time\n");
const TOO_MANY: Refusal = (StatusCode::TOO_MANY_REQUESTS, "too many requests; try again later\n");
const INSTANCE_GONE: Refusal = (StatusCode::BAD_GATEWAY, "the instance closed the connection\n");
const NO_INSTANCE: Refusal =
    (StatusCode::SERVICE_UNAVAILABLE, "no ready instance can be reached\n");
const NO_ANSWER: Refusal = (StatusCode::GATEWAY_TIMEOUT, "the instance did not answer in time\n");

pub(crate) struct Proxy {
    pub(crate) routes: watch::Receiver<Arc<Routes>>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) traffic: Arc<TrafficCounter>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) tasks: TaskTracker,
    pub(crate) shutdown: CancellationToken,
}

/// What metrics and traces learn about a request on its way.
struct Observed<'t> {
    meter: Option<Arc<Meter>>,
    trace: Option<Box<RequestTrace<'t>>>,
}

impl Proxy {
    pub(crate) async fn serve_connection(
        self: Arc<Proxy>,
        mut socket: TcpStream,
        source: SocketAddr,
        tls: Option<Tls>,
    ) -> Result<(), ConnectionError> {
        let ends = identify_caller(&mut socket, source, &self.settings).await?;
        let caller = Caller { ends, is_secure: tls.is_some() };
        let limits = &self.settings.limits;
        let http = HttpSettings {
            is_proxy: true,
            session_protocol: None,
            head_bytes_max: limits.head_bytes_max,
            headers_max: REQUEST_HEADERS_MAX,
            head_time_max: limits.head_time_max,
            stall_time_max: limits.content_idle_max,
            shutdown_time_max: limits.shutdown_time_max,
        };
        let shutdown = self.shutdown.clone();
        let handler = |request| {
            let proxy = Arc::clone(&self);
            async move { proxy.respond(caller, request).await }
        };
        match tls {
            None => serve_http(socket, &http, shutdown, handler).await,
            Some(tls) => {
                let socket = timeout(HANDSHAKE_TIME_MAX, tls.acceptor().accept(socket)).await??;
                serve_http(socket, &http, shutdown, handler).await
            }
        }
    }

    async fn respond(&self, caller: Caller, request: Request<Incoming>) -> Response<ResponseBody> {
        let host = requested_host(&request);
        let is_logged =
            self.settings.access_log && tracing::enabled!(target: "access", tracing::Level::INFO);
        let mut log = is_logged.then(|| {
            let host = host.as_ref().and_then(|host| host.to_str().ok());
            Box::new(LogEntry {
                started: Instant::now(),
                caller: caller.ends.source,
                method: request.method().clone(),
                host: host.unwrap_or_default().to_owned(),
                path: request.uri().path().to_owned(),
                endpoint: None,
                instance: None,
                status: 0,
                bytes: 0,
                is_complete: true,
            })
        });
        let begun = Instant::now();
        let mut observed = Observed { meter: None, trace: self.tracer.begin(&request) };
        let forwarded = self.forward(caller, host, request, &mut log, &mut observed).await;
        let response = forwarded.unwrap_or_else(|refusal| refuse(refusal, &mut log));
        self.metrics.count(observed.meter.as_deref(), response.status(), begun.elapsed());
        if let Some(trace) = observed.trace {
            trace.end(response.status());
        }
        response
    }

    /// Behind a trusted proxy, the last address in `X-Forwarded-For` is the one that it has seen itself.
    fn client(&self, caller: Caller, headers: &HeaderMap) -> IpAddr {
        let line = headers
            .get_all("x-forwarded-for")
            .iter()
            .next_back()
            .filter(|_| self.settings.trust_forwarded);
        let forwarded =
            line.and_then(|it| it.to_str().ok()?.rsplit(',').next()?.trim().parse().ok());
        forwarded.unwrap_or(caller.ends.source.ip())
    }

    async fn forward(
        &self,
        caller: Caller,
        host: Option<HeaderValue>,
        mut request: Request<Incoming>,
        log: &mut Option<Box<LogEntry>>,
        observed: &mut Observed<'_>,
    ) -> Result<Response<ResponseBody>, Refusal> {
        if request.method() == Method::CONNECT {
            return Err(CONNECT_REFUSED);
        }
        let path = request.uri().path();
        if !path.is_ascii() || host.is_none() && request.version() > Version::HTTP_10 {
            return Err(MALFORMED);
        }
        let routes = Arc::clone(&self.routes.borrow());
        let host_name = host.as_ref().map(without_port).unwrap_or_default();
        let found = routes.router.find(request.method().as_str(), host_name, path);
        let found = found.ok_or(NO_ROUTE)?;
        let instances = &routes.http[found.route];
        if let Some(log) = log {
            log.endpoint = Some(instances.endpoint.clone());
        }
        if let Some(trace) = &mut observed.trace {
            trace.route_to(instances.endpoint.bundle.as_str());
        }
        if let Some(limit) = routes.limits.get(&instances.endpoint.bundle)
            && let Err(wait) = limit.admit(self.client(caller, request.headers()))
        {
            let mut response = refuse(TOO_MANY, log);
            response.headers_mut().insert(RETRY_AFTER, (wait.as_secs_f64().ceil() as u64).into());
            return Ok(response);
        }

        let protocol = requested_protocol(&request);
        let caller_upgrade = protocol.is_some().then(|| hyper::upgrade::on(&mut request));
        let (mut parts, content) = request.into_parts();
        parts.uri = uri_for_instance(&parts.uri, found.path.as_deref()).ok_or(MALFORMED)?;
        parts.version = Version::HTTP_11;
        parts.extensions.clear();
        let trust_forwarded = self.settings.trust_forwarded;
        prepare_for_instance(&mut parts.headers, host.as_ref(), caller, trust_forwarded);
        if let Some(protocol) = protocol {
            parts.headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
            parts.headers.insert(UPGRADE, protocol);
        }
        let idle_max = self.settings.limits.content_idle_max;
        let (body, sent) = if content.is_end_stream() {
            (Either::Left(Empty::new()), None)
        } else {
            let (content, sent) = RequestContent::new(content, idle_max);
            (Either::Right(content), Some(sent))
        };

        let request = Request::from_parts(parts, body);
        let kept = instances.is_sticky.then(|| number_in_cookie(request.headers())).flatten();
        let number = kept.unwrap_or_else(|| instances.next_number());
        let (mut response, connection) =
            self.send((&routes, instances, number), request, sent, observed).await?;
        if instances.is_sticky && kept.is_none() {
            let cookie = format!("{}={number}; {}", Share::COOKIE, Share::COOKIE_ATTRIBUTES);
            let cookie = HeaderValue::try_from(cookie).expect("it has only visible characters");
            response.headers_mut().append(SET_COOKIE, cookie);
        }
        if let Some(log) = log {
            log.instance = Some(connection.address());
            log.status = response.status().as_u16();
        }
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let caller_upgrade = caller_upgrade.ok_or(INSTANCE_GONE)?;
            return Ok(self.switch_protocols(response, connection, caller_upgrade));
        }
        let (mut parts, content) = response.into_parts();
        remove_connection_headers(&mut parts.headers);
        parts.version = Version::HTTP_11;
        parts.extensions.clear();
        let content = ResponseContent::new(content, idle_max, connection, log.take());
        Ok(Response::from_parts(parts, Either::Right(content)))
    }

    /// Sends a request to an instance. Another one gets it if the first refuses the connection, or
    /// goes away before it answers a request that can be repeated. `sent` completes when the content
    /// of the request was sent.
    async fn send(
        &self,
        (routes, instances, number): (&Routes, &Instances, u8),
        mut request: Request<RequestBody>,
        mut sent: Option<oneshot::Receiver<()>>,
        observed: &mut Observed<'_>,
    ) -> Result<(Response<Incoming>, ReservedConnection), Refusal> {
        let limits = &self.settings.limits;
        let mut copy = repeatable_copy(&request);
        let (mut tries, mut closed_connections) = (Tries::default(), 0);
        while closed_connections < CLOSED_CONNECTIONS_MAX {
            let instance = instances.choose_for(number, &tries).ok_or(NO_INSTANCE)?;
            observed.meter = routes.meters.get(&instance.address).cloned();
            if let Some(trace) = &mut observed.trace {
                trace.try_instance(instance.address, request.headers_mut());
            }
            let (begun, promptness) = (Instant::now(), &instances.promptness);
            let release = routes.release_at(instance.address);
            let mut attempt =
                release.map(|it| self.traffic.begin(it, &instance, promptness, begun));
            let mut connection = match instance.reserve(limits).await {
                Ok(connection) => connection,
                Err(error) => {
                    tracing::debug!(%error, instance = %instance.address, "could not connect");
                    if error.kind() == ErrorKind::ConnectionRefused {
                        count_failure(attempt);
                    }
                    tries.add_failure(instance);
                    continue;
                }
            };
            let response = tokio::select! {
                response = connection.sender.try_send_request(request) => response,
                () = wait_for_answer(&mut sent, attempt.as_mut(), limits.answer_time_max) => {
                    count_failure(attempt);
                    return Err(NO_ANSWER);
                }
            };
            let mut error = match response {
                Ok(response) => {
                    promptness.add_answer(begun.elapsed());
                    if let Some(attempt) = attempt {
                        attempt.count_answer(response.status().is_server_error());
                    }
                    return Ok((response, connection));
                }
                Err(error) => error,
            };
            if let Some(unsent) = error.take_message() {
                request = unsent;
                closed_connections += 1;
                continue;
            }
            if let Some(refusal) = fault_of_caller(error.error()) {
                return Err(refusal);
            }
            count_failure(attempt);
            request = copy.take().ok_or(INSTANCE_GONE)?;
            tries.add_failure(instance);
        }
        Err(if tries.have_failed() { NO_INSTANCE } else { INSTANCE_GONE })
    }

    /// Passes on that the instance speaks another protocol from now on, and joins both connections.
    fn switch_protocols(
        &self,
        mut response: Response<Incoming>,
        connection: ReservedConnection,
        caller_upgrade: OnUpgrade,
    ) -> Response<ResponseBody> {
        let instance_upgrade = hyper::upgrade::on(&mut response);
        // The connection may last for days, so it does not count as a request any more.
        let sender = connection.into_sender();
        let (limits, shutdown) = (self.settings.limits, self.shutdown.clone());
        self.tasks.spawn(async move {
            let join = async {
                let (caller, instance) = tokio::try_join!(caller_upgrade, instance_upgrade)?;
                drop(sender);
                tunnel(TokioIo::new(caller), TokioIo::new(instance), &limits, &shutdown).await?;
                Ok::<(), ConnectionError>(())
            };
            if let Err(error) = join.await {
                tracing::debug!(error, "connection with another protocol ended early");
            }
        });

        let mut switched = Response::new(Either::Left(Full::<Bytes>::default()));
        *switched.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = switched.headers_mut();
        *headers = std::mem::take(response.headers_mut());
        let protocol = headers.get(UPGRADE).cloned();
        remove_connection_headers(headers);
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        if let Some(protocol) = protocol {
            headers.insert(UPGRADE, protocol);
        }
        switched
    }
}

/// Returns when the time for an answer is over. It begins when the request was sent.
async fn wait_for_answer(
    sent: &mut Option<oneshot::Receiver<()>>,
    attempt: Option<&mut Attempt>,
    time_max: Duration,
) {
    if let Some(receiver) = sent {
        // Completes with an error, as the sender is only dropped.
        let _ = receiver.await;
        *sent = None;
    }
    let end = Instant::now() + time_max;
    if let Some(attempt) = attempt {
        sleep_until(attempt.begin_wait().min(end)).await;
        attempt.count_hang();
    }
    sleep_until(end).await;
}

fn count_failure(attempt: Option<Attempt>) {
    if let Some(attempt) = attempt {
        attempt.count_end(true);
    }
}

fn refuse((status, text): Refusal, log: &mut Option<Box<LogEntry>>) -> Response<ResponseBody> {
    if let Some(log) = log {
        log.status = status.as_u16();
        log.bytes = text.len() as u64;
    }
    let mut response = Response::new(Either::Left(Full::from(text)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    headers.insert(CONTENT_TYPE, plain);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// A copy for a second try, if the method may be repeated and there is no content, which is gone once
/// it was sent.
fn repeatable_copy(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    let has_content = matches!(request.body(), Either::Right(_));
    (!has_content && request.method().is_idempotent()).then(|| {
        let mut copy = Request::new(Either::Left(Empty::new()));
        *copy.method_mut() = request.method().clone();
        *copy.uri_mut() = request.uri().clone();
        *copy.headers_mut() = request.headers().clone();
        copy
    })
}

fn number_in_cookie(headers: &HeaderMap) -> Option<u8> {
    let lines = headers.get_all(COOKIE).iter().filter_map(|it| it.to_str().ok());
    let mut cookies =
        lines.flat_map(|line| line.split(';')).filter_map(|it| it.trim().split_once('='));
    let (_, number) = cookies.find(|(name, _)| *name == Share::COOKIE)?;
    number.parse().ok().filter(|it| *it < 100)
}

fn requested_host(request: &Request<Incoming>) -> Option<HeaderValue> {
    match request.uri().authority() {
        Some(authority) => {
            let authority = authority.as_str();
            let host = authority.rsplit_once('@').map_or(authority, |(_user, host)| host);
            HeaderValue::from_str(host).ok()
        }
        None => request.headers().get(HOST).cloned(),
    }
}

fn without_port(host: &HeaderValue) -> &str {
    let host = host.to_str().unwrap_or_default();
    match host.rsplit_once(':') {
        // Not the colons of [::1].
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

/// Only path and query, with `path` instead of the requested one.
fn uri_for_instance(uri: &Uri, path: Option<&str>) -> Option<Uri> {
    let path_and_query = match (path, uri.query()) {
        (None, _) => uri.path_and_query()?.clone(),
        (Some(path), None) => PathAndQuery::try_from(path).ok()?,
        (Some(path), Some(query)) => PathAndQuery::try_from(format!("{path}?{query}")).ok()?,
    };
    Some(Uri::from(path_and_query))
}

/// The refusal, if the request failed because the caller did not send its content properly.
fn fault_of_caller(error: &hyper::Error) -> Option<Refusal> {
    let mut cause = std::error::Error::source(error);
    while let Some(error) = cause {
        if error.is::<ContentIdle>() {
            return Some(CALLER_IDLE);
        }
        cause = error.source();
    }
    error.is_user().then_some(MALFORMED)
}
