//! The way of an HTTP request: its route, an instance, and a second try where that is safe.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use conduct_model::{Digest, RouteOptions};
use conduct_routing::{EndpointId, RouteError, RouteMatch, Share};
use http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::caller::{Caller, Responder};
use crate::content::{Broken, Pump, Sink, Source};
use crate::head::{Head, Kind, Length};
use crate::instances::{Instance, Instances, Link, ReservedConnection, STREAM_WINDOW_BYTES, Tries};
use crate::memory::Charge;
use crate::metrics::{AccessLog, Meter, Metrics};
use crate::offload::Offload;
use crate::options::{self, Logins};
use crate::ports::Purpose;
use crate::routes::Routes;
use crate::settings::Settings;
use crate::stream::{Connection, Reader, TLS_SESSION_BYTES};
use crate::traces::{RequestTrace, Tracer};
use crate::traffic::{Attempt, TrafficCounter};

/// Unused connections that may turn out to be closed before that counts as a failure of the instance.
const CLOSED_CONNECTIONS_MAX: usize = 2;
/// Responses such as `103 Early Hints` before the real one.
const INTERIM_RESPONSES_MAX: usize = 16;
/// How long a request that has waited for an instance lets those go first that have waited too.
const RESUME_TIME_MAX: Duration = Duration::from_secs(10);
/// Regular expression steps of one request on an event loop: under a millisecond in the worst case.
const INLINE_STEPS_MAX: usize = 1 << 15;
/// The same limit for a request that waits in the queue of its project.
const OFFLOADED_STEPS_MAX: usize = 1 << 24;
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// The response of the proxy itself. It repeats nothing that a caller or a bundle said.
pub(crate) type Refusal = (StatusCode, &'static str);
pub(crate) const MALFORMED: Refusal = (StatusCode::BAD_REQUEST, "the request is malformed\n");
pub(crate) const CALLER_IDLE: Refusal =
    (StatusCode::REQUEST_TIMEOUT, "the request did not arrive in time\n");
pub(crate) const HEAD_TOO_LARGE: Refusal =
    (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the headers are too large\n");
const PARENT_SEGMENT: Refusal = (StatusCode::BAD_REQUEST, "the path contains a .. segment\n");
const PATH_TOO_LONG: Refusal = (StatusCode::URI_TOO_LONG, "the path is too long for this route\n");
const REGEX_TOO_LARGE: Refusal =
    (StatusCode::SERVICE_UNAVAILABLE, "the path-regex rules of this project are too large\n");
const TOO_MANY: Refusal = (StatusCode::TOO_MANY_REQUESTS, "too many requests; try again later\n");
const MOVED: Refusal = (StatusCode::PERMANENT_REDIRECT, "");
const NO_LOGIN: Refusal = (StatusCode::UNAUTHORIZED, "this needs a user and a password\n");
const NOT_ALLOWED: Refusal = (StatusCode::FORBIDDEN, "your address is not allowed here\n");
const CONNECT_REFUSED: Refusal = (StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported\n");
const NO_ROUTE: Refusal = (StatusCode::NOT_FOUND, "no service answers this request\n");
const TOO_LARGE: Refusal =
    (StatusCode::PAYLOAD_TOO_LARGE, "the body of the request is too large\n");
const INSTANCE_GONE: Refusal = (StatusCode::BAD_GATEWAY, "the instance closed the connection\n");
const BAD_ANSWER: Refusal = (StatusCode::BAD_GATEWAY, "the answer of the instance is not HTTP\n");
const NO_INSTANCE: Refusal =
    (StatusCode::SERVICE_UNAVAILABLE, "no ready instance can be reached\n");
const NO_ANSWER: Refusal = (StatusCode::GATEWAY_TIMEOUT, "the instance did not answer in time\n");
/// For the access log, as nginx has it.
const CALLER_GONE_STATUS: u16 = 499;

/// What all connections share.
pub(crate) struct Proxy {
    pub(crate) routes: watch::Receiver<Arc<Routes>>,
    pub(crate) settings: Settings,
    pub(crate) traffic: Arc<TrafficCounter>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) log: AccessLog,
    pub(crate) tracer: Tracer,
    pub(crate) logins: Logins,
    pub(crate) offload: Offload,
    /// The places for callers that wait for an instance.
    pub(crate) waiting: Semaphore,
}

impl Proxy {
    pub(crate) fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.borrow())
    }

    /// Waits while an endpoint is awaited. Returns `None` if that lasts too long, or too many wait.
    /// Otherwise the caller should keep the result until the new instance has answered.
    pub(crate) async fn wait_for(
        &self,
        awaited: &Instances,
        since: Instant,
    ) -> Option<Option<OwnedSemaphorePermit>> {
        let (_place, mut routes) = (self.waiting.try_acquire().ok()?, self.routes.clone());
        let has_come = |it: &Arc<Routes>| !it.routing.table.awaited.contains(&awaited.endpoint);
        let deadline = since + self.settings.limits.waiting_time_max;
        timeout_at(deadline, routes.wait_for(has_come)).await.ok()?.ok()?;
        let turn = timeout(RESUME_TIME_MAX, Arc::clone(&awaited.resumed).acquire_owned()).await;
        Some(turn.ok().and_then(Result::ok))
    }
}

/// Why the response of no instance was passed on completely.
enum Stop {
    Refused(Refusal),
    /// The same with one more header.
    With(Refusal, &'static str, String),
    Challenge(String),
    /// The caller has gone, or has a part of the response.
    Broken,
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Stop {
        Stop::Refused(refusal)
    }
}

/// Why one try has failed.
enum Failure {
    /// The instance has closed the connection before it answered.
    Closed,
    /// Its machine does not answer.
    Lost,
    Stop(Stop),
}

/// What follows a request on its connection.
pub(crate) enum Outcome {
    Complete,
    /// The caller has gone, or has only a part of the response.
    Broken,
    /// Both sides speak another protocol from now on.
    Switched(Connection, Duration),
}

/// One request and its response.
pub(crate) struct Exchange<'a> {
    pub(crate) proxy: &'a Proxy,
    pub(crate) caller: &'a Caller,
    pub(crate) request: &'a mut Head,
    pub(crate) response: &'a mut Head,
    pub(crate) content: Source<'a>,
    pub(crate) responder: Responder<'a>,
}

/// What metrics, traces and the access log learn about a request on its way.
struct Record<'a> {
    begun: Instant,
    route: Option<usize>,
    instance: Option<Arc<Instance>>,
    meter: Option<Arc<Meter>>,
    trace: Option<Box<RequestTrace<'a>>>,
    /// 0 until the response has begun.
    status: u16,
    bytes: u64,
    /// For a request that has waited for an instance.
    turn: Option<OwnedSemaphorePermit>,
}

impl Record<'_> {
    fn begin_response(&mut self, proxy: &Proxy, status: u16) {
        (self.status, self.turn) = (status, None);
        proxy.metrics.count(self.meter.as_deref(), status, self.begun.elapsed());
        if let Some(trace) = self.trace.take() {
            trace.end(status);
        }
    }
}

/// Where a request goes.
struct Target<'r> {
    instances: &'r Instances,
    options: &'r RouteOptions,
    /// The path for the instance, if it differs.
    path: Option<String>,
    is_secure: bool,
    /// The number of the request for a canary, if the caller should keep it.
    new_number: Option<u8>,
}

impl<'a> Exchange<'a> {
    pub(crate) async fn run(&mut self, refusal: Option<Refusal>) -> Outcome {
        let (proxy, mut routes) = (self.proxy, self.proxy.routes());
        let trace = routes.routing.trace_percent.map(|it| proxy.tracer.begin(self.request, it));
        let (begun, status, bytes) = (Instant::now(), 0, 0);
        let mut record = Record {
            begun,
            route: None,
            instance: None,
            meter: None,
            trace,
            status,
            bytes,
            turn: None,
        };
        let forwarded = match refusal {
            Some(refusal) => Err(refusal.into()),
            None => self.forward(&mut routes, &mut record).await,
        };
        let outcome = match forwarded {
            Ok(outcome) => outcome,
            Err(Stop::Broken) => Outcome::Broken,
            Err(_) if record.status != 0 => Outcome::Broken,
            Err(stop) => Box::pin(self.answer_itself(stop, &routes, &mut record)).await,
        };
        if proxy.settings.access_log {
            // The query may hold secrets.
            let (request, service) =
                (&*self.request, record.route.map(|it| &routes.http[it].endpoint.bundle));
            let service = service.map_or("", |it| it.as_str());
            let words = [
                &*self.caller.ip_text,
                request.method(),
                request.authority(),
                request.path(),
                service,
            ];
            let status = if record.status == 0 { CALLER_GONE_STATUS } else { record.status };
            let numbers = [status.into(), record.bytes, begun.elapsed().as_millis() as u64];
            proxy.log.add(&words, &numbers, record.instance.as_ref().map_or("-", |it| &it.name));
        }
        outcome
    }

    async fn answer_itself(
        &mut self,
        stop: Stop,
        routes: &Routes,
        record: &mut Record<'_>,
    ) -> Outcome {
        let options = record.route.map(|it| routes.options(it));
        let (status, mut text, mut kind) = match &stop {
            Stop::Refused((status, text)) | Stop::With((status, text), ..) => {
                (*status, *text, "text/plain; charset=utf-8")
            }
            Stop::Challenge(text) => (StatusCode::OK, text.as_str(), "text/plain"),
            Stop::Broken => return Outcome::Broken,
        };
        if let Some(page) =
            options.and_then(|it| it.error_page.as_deref()).filter(|_| status.is_server_error())
        {
            (text, kind) = (page, "text/html; charset=utf-8");
        }
        let is_secure = self.is_secure();
        let response = &mut *self.response;
        response.begin_response(status);
        response.add("content-type", kind.as_bytes());
        response.add("content-length", text.len().to_string().as_bytes());
        response.add("cache-control", b"no-store");
        response.add("x-content-type-options", b"nosniff");
        response.add("date", httpdate::fmt_http_date(SystemTime::now()).as_bytes());
        let mut extra_header = Charge::default();
        if let Stop::With(_, name, value) = &stop {
            extra_header.set(value.capacity());
            response.add(name, value.as_bytes());
        }
        options.inspect(|it| options::set_headers(it, response, is_secure));
        let text = if self.request.method() == "HEAD" { "" } else { text };
        response.length = Length::Exact(text.len() as u64);
        record.begin_response(self.proxy, status.as_u16());
        record.bytes = text.len() as u64;
        if !self.content.is_done() || self.caller.closing.is_cancelled() {
            self.responder.close();
        }
        let send = async { self.responder.begin(response)?.write(text.as_bytes(), true).await };
        match timeout(self.proxy.settings.limits.content_idle_max, send).await {
            Ok(Ok(())) => Outcome::Complete,
            _ => Outcome::Broken,
        }
    }

    /// Behind a trusted proxy, the last address in `X-Forwarded-For` is the one that it has seen itself.
    fn client_ip(&self) -> IpAddr {
        let forwarded = || {
            self.request.all("x-forwarded-for").next_back()?.rsplit(',').next()?.trim().parse().ok()
        };
        let forwarded = self.proxy.settings.trust_forwarded.then(forwarded).flatten();
        forwarded.unwrap_or(self.caller.ends.source.ip())
    }

    fn is_secure(&self) -> bool {
        self.caller.has_tls()
            || self.proxy.settings.trust_forwarded
                && self.request.get("x-forwarded-proto") == Some("https")
    }

    async fn forward(
        &mut self,
        routes: &mut Arc<Routes>,
        record: &mut Record<'a>,
    ) -> Result<Outcome, Stop> {
        let mut is_counted = false;
        let mut rewritten_path = Charge::default();
        let found = loop {
            record.route = None;
            let found = self.find_route(routes).await?;
            rewritten_path.set(found.path.as_ref().map_or(0, String::capacity));
            record.route = Some(found.route);
            let instances = &routes.http[found.route];
            if !std::mem::replace(&mut is_counted, true) {
                self.limit_rate(routes, &instances.endpoint)?;
            }
            self.apply_options(routes, &found).await?;
            if !instances.is_awaited {
                break found;
            }
            tokio::select! {
                turn = Box::pin(self.proxy.wait_for(instances, record.begun)) => record.turn = turn.ok_or(NO_INSTANCE)?,
                () = self.content.closed() => return Err(Stop::Broken),
                () = self.responder.reset() => return Err(Stop::Broken),
            }
            *routes = self.proxy.routes();
        };
        let (instances, options) = (&routes.http[found.route], routes.options(found.route));
        if let Some(trace) = &mut record.trace {
            trace.route_to(instances.endpoint.bundle.as_str());
        }
        let kept = instances.is_sticky.then(|| self.request.cookie(Share::COOKIE)?.parse().ok());
        let kept = kept.flatten().filter(|it: &u8| *it < 100);
        let number = kept.unwrap_or_else(|| instances.next_number());
        let new_number = Some(number).filter(|_| instances.is_sticky && kept.is_none());
        let target = Target {
            instances,
            options,
            path: found.path,
            is_secure: self.is_secure(),
            new_number,
        };
        self.say_who_calls();
        for (name, value) in options.request_headers.iter().filter(|(it, _)| it.as_str() != "host")
        {
            self.request.set(name.as_str(), value.as_str());
        }
        self.send(routes, (&target, number), record).await
    }

    async fn find_route(&self, routes: &Arc<Routes>) -> Result<RouteMatch, Stop> {
        let (method, host, path) =
            (self.request.method(), self.request.host(), self.request.path());
        if method == "CONNECT" {
            return Err(CONNECT_REFUSED.into());
        }
        if let Some(token) = path.strip_prefix(CHALLENGE_PATH)
            && routes.routing.domains.contains(&host.to_ascii_lowercase())
            && token.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
        {
            return Err(Stop::Challenge(format!("{token}.{}", routes.routing.acme_thumbprint)));
        }
        let is_only_for_domains = match self.caller.purpose {
            Purpose::Http { is_public: true, .. } | Purpose::Https { is_public: true } => {
                !routes.routing.own_ips.contains(&self.caller.local_ip)
            }
            _ => false,
        };
        let mut found = routes.router.find(method, host, path, INLINE_STEPS_MAX);
        if let Err(RouteError::StepLimit { route }) = found {
            let _charge = Charge::new(method.len() + host.len() + path.len());
            let [method, host, path] = [method, host, path].map(str::to_owned);
            let project = routes.project(route);
            let routes = Arc::clone(routes);
            let find = move || routes.router.find(&method, &host, &path, OFFLOADED_STEPS_MAX);
            found = Box::pin(self.proxy.offload.run(project, self.client_ip(), find))
                .await
                .ok_or(TOO_MANY)?;
        }
        match found {
            Ok(found) if !is_only_for_domains || routes.options(found.route).https => Ok(found),
            Ok(_) | Err(RouteError::NotFound) => Err(NO_ROUTE.into()),
            Err(RouteError::ParentSegment) => Err(PARENT_SEGMENT.into()),
            Err(RouteError::StepLimit { .. } | RouteError::RewriteTooLong) => {
                Err(PATH_TOO_LONG.into())
            }
            Err(RouteError::RegexTooLarge) => Err(REGEX_TOO_LARGE.into()),
        }
    }

    fn limit_rate(&self, routes: &Routes, endpoint: &EndpointId) -> Result<(), Stop> {
        let Some(limit) = routes.limits.get(&endpoint.bundle) else { return Ok(()) };
        let refuse = |wait: Duration| {
            Stop::With(TOO_MANY, "retry-after", wait.as_secs_f64().ceil().to_string())
        };
        limit.admit(self.client_ip()).map_err(refuse)
    }

    /// Fails if the request goes to no instance.
    async fn apply_options(&mut self, routes: &Routes, found: &RouteMatch) -> Result<(), Stop> {
        let (request, options) = (&*self.request, routes.options(found.route));
        // A password must not be asked for without TLS.
        if let Purpose::Http { https_port, .. } = self.caller.purpose
            && options.https
            && !self.is_secure()
        {
            return Err(Stop::With(
                MOVED,
                "location",
                options::secure_location(request, https_port),
            ));
        }
        for &route in &found.protected {
            let (RouteOptions { allow, basic_auth, .. }, ip) =
                (routes.options(route), self.client_ip());
            if !allow.is_empty() && !allow.iter().any(|it| it.contains(ip)) {
                return Err(NOT_ALLOWED.into());
            }
            let Proxy { logins, offload, .. } = self.proxy;
            let verify =
                || Box::pin(logins.verify(basic_auth, request, offload, routes.project(route), ip));
            if !basic_auth.is_empty() && !verify().await.ok_or(TOO_MANY)? {
                let challenge = r#"Basic realm="restricted", charset="UTF-8""#;
                return Err(Stop::With(NO_LOGIN, "www-authenticate", challenge.to_owned()));
            }
        }
        if let Some(target) = &options.redirect {
            let path = found.path.as_deref().unwrap_or(request.path());
            return Err(Stop::With(
                MOVED,
                "location",
                options::location(target, request, path, self.is_secure()),
            ));
        }
        match (request.length, options.max_body_bytes) {
            (Length::Exact(bytes), Some(max)) if bytes > max => Err(TOO_LARGE.into()),
            _ => Ok(()),
        }
    }

    fn say_who_calls(&mut self) {
        let (request, caller) = (&mut *self.request, self.caller);
        let is_trusted = self.proxy.settings.trust_forwarded;
        if is_trusted {
            let all: Vec<&str> = request.all("x-forwarded-for").chain([&*caller.ip_text]).collect();
            request.set("x-forwarded-for", &all.join(", "));
        } else {
            request.remove_kind(Kind::Forwarded);
            request.add("x-forwarded-for", caller.ip_text.as_bytes());
        }
        let scheme = if caller.has_tls() { "https" } else { "http" };
        for (name, value) in
            [("x-forwarded-proto", scheme), ("x-forwarded-port", &caller.port_text)]
        {
            if !is_trusted || request.get(name).is_none() {
                request.add(name, value.as_bytes());
            }
        }
        if !request.authority().is_empty()
            && (!is_trusted || request.get("x-forwarded-host").is_none())
        {
            request.add_authority("x-forwarded-host");
        }
    }

    /// Sends a request to an instance. Another one gets it if the first refuses the connection, or
    /// goes away before it answers a request that can be repeated.
    async fn send(
        &mut self,
        routes: &Routes,
        (target, number): (&Target<'_>, u8),
        record: &mut Record<'a>,
    ) -> Result<Outcome, Stop> {
        let (limits, Target { instances, options, .. }) = (&self.proxy.settings.limits, target);
        let is_idempotent = matches!(
            self.request.method(),
            "GET" | "HEAD" | "OPTIONS" | "TRACE" | "PUT" | "DELETE"
        );
        let can_repeat = is_idempotent && self.content.is_done();
        let tag = options
            .sticky
            .then(|| self.request.cookie(&sticky_cookie(&instances.endpoint)))
            .flatten();
        let mut kept = tag.and_then(|it| instances.with_tag(it));
        let (mut tries, mut closed_connections) = (Tries::default(), 0);
        loop {
            let instance =
                kept.take().or_else(|| instances.choose_for(number, &tries)).ok_or(NO_INSTANCE)?;
            record.meter = routes.meters.get(&instance.address).cloned();
            record.instance = Some(Arc::clone(&instance));
            if let Some(trace) = &mut record.trace {
                trace.try_instance(instance.address, self.request);
            }
            let (begun, release) = (Instant::now(), routes.release_at(instance.address));
            let mut attempt = release
                .map(|it| self.proxy.traffic.begin(it, &instance, &instances.promptness, begun));
            let connection =
                match instance.reserve((options.protocol, self.request.host()), limits).await {
                    Ok(connection) => connection,
                    Err(error) => {
                        if let Some(attempt) =
                            attempt.filter(|_| error.kind() == ErrorKind::ConnectionRefused)
                        {
                            attempt.count_end(true);
                        }
                        tries.add_failure(instance);
                        continue;
                    }
                };
            let may_be_stale = connection.is_reused && closed_connections < CLOSED_CONNECTIONS_MAX;
            let failure = match self
                .try_once(connection, (target, &instance, begun), &mut attempt, record)
                .await
            {
                Ok(outcome) => return Ok(outcome),
                Err(Failure::Closed) if may_be_stale && can_repeat => {
                    closed_connections += 1;
                    continue;
                }
                Err(Failure::Stop(stop @ Stop::Refused(NO_ANSWER))) => {
                    instance.note_timeout();
                    Some(stop)
                }
                Err(Failure::Stop(stop @ Stop::Refused(BAD_ANSWER))) => Some(stop),
                Err(Failure::Stop(stop)) => return Err(stop),
                Err(Failure::Closed | Failure::Lost) => {
                    instance.note_failure(begun);
                    (!can_repeat).then_some(INSTANCE_GONE.into())
                }
            };
            if let Some(attempt) = attempt {
                attempt.count_end(true);
            }
            tries.add_failure(instance);
            if let Some(stop) = failure {
                return Err(stop);
            }
        }
    }

    /// The content of the request and the response flow at the same time.
    async fn try_once(
        &mut self,
        mut connection: ReservedConnection,
        (target, instance, begun): (&Target<'_>, &Instance, Instant),
        attempt: &mut Option<Attempt>,
        record: &mut Record<'a>,
    ) -> Result<Outcome, Failure> {
        let Exchange { proxy, caller, request, response, content, responder } = self;
        let (limits, options) = (&proxy.settings.limits, target.options);
        let is_call = options.protocol.is_http2();
        let time = |usual| match options.timeout_ms {
            Some(millis) => Duration::from_millis(millis),
            None if is_call => limits.tunnel_idle_max,
            None => usual,
        };
        let has_own_session = options.protocol.has_tls() && !is_call;
        let _session = has_own_session.then(|| Charge::new(TLS_SESSION_BYTES));
        let has_content = !content.is_done();
        if has_content && std::mem::take(&mut request.expects_continue) {
            responder.ask_for_content().await.map_err(|_| Failure::Stop(Stop::Broken))?;
        }
        let request = &**request;
        let (mut sink, answer) = begin_request(&mut connection.link, request, target, has_content)?;
        let (has_ended, is_sent) = (AtomicBool::new(false), AtomicBool::new(false));
        let upload = async {
            let mut pump = Pump::new(time(limits.content_idle_max));
            pump.bytes_max = options.max_body_bytes.unwrap_or(u64::MAX);
            let sent = match has_content && !is_call {
                true => {
                    Box::pin(caller.admitted.client.unless_too_slow(pump.run(content, &mut sink)))
                        .await
                }
                false => Some(pump.run(content, &mut sink).await),
            };
            match sent.unwrap_or(Err(Broken::Idle)) {
                Ok(()) => is_sent.store(true, Ordering::Relaxed),
                // The instance may have answered without reading all.
                Err(Broken::Unread) => {}
                Err(Broken::Cut) => return Stop::Broken,
                Err(Broken::Malformed) => return MALFORMED.into(),
                Err(Broken::Idle) => return CALLER_IDLE.into(),
                Err(Broken::TooLarge) => return TOO_LARGE.into(),
            }
            has_ended.store(true, Ordering::Relaxed);
            content.closed().await;
            Stop::Broken
        };
        let download = async {
            let late = async {
                // The upload is polled just before, so no waker is needed.
                poll_fn(|_| {
                    if has_ended.load(Ordering::Relaxed) { Poll::Ready(()) } else { Poll::Pending }
                })
                .await;
                wait_for_answer(attempt.as_mut(), time(limits.answer_time_max)).await;
            };
            let mut source = tokio::select! {
                biased;
                source = answer.head(response, request.method()) => source?,
                () = responder.reset() => return Err(Failure::Stop(Stop::Broken)),
                () = late => return Err(Failure::Stop(NO_ANSWER.into())),
            };
            if response.status == 101
                && (request.upgrade().is_none() || response.upgrade().is_none())
            {
                return Err(Failure::Stop(BAD_ANSWER.into()));
            }
            instance.note_answer();
            target.instances.promptness.add_answer(begun.elapsed());
            if let Some(attempt) = attempt.take() {
                attempt.count_answer(response.status >= 500);
            }
            record.begin_response(proxy, response.status);
            let mut pump = Pump::new(time(limits.content_idle_max));
            set_cookies(target, instance, request, response);
            options::set_headers(options, response, target.is_secure);
            if is_call {
                pump.backlog_bytes = STREAM_WINDOW_BYTES as usize;
            }
            if options.compress
                && caller.admitted.has_spare_memory()
                && options::announce_compression(request, response)
            {
                pump.compress();
            }
            if has_content && !is_sent.load(Ordering::Relaxed) || caller.closing.is_cancelled() {
                responder.close();
            }
            let passed =
                async { pump.run(&mut source, &mut responder.begin(response)?).await }.await;
            record.bytes = pump.bytes;
            passed.map_err(|_| Failure::Stop(Stop::Broken))
        };
        tokio::select! {
            biased;
            stop = upload => return Err(Failure::Stop(stop)),
            passed = download => passed?,
        }
        drop(sink);
        if response.status == 101 {
            // The connection may last for days, so it does not count as a request any more.
            let Link::Http1(connection) = connection.link else { return Ok(Outcome::Broken) };
            return Ok(Outcome::Switched(
                connection,
                time(limits.tunnel_idle_max).max(limits.tunnel_idle_max),
            ));
        }
        // After a refused switch, the instance may take the next bytes for anything.
        if is_sent.into_inner() && !response.is_last && request.upgrade().is_none() {
            connection.release(limits.unused_max);
        }
        Ok(Outcome::Complete)
    }
}

/// Where the response of an instance comes from.
enum Answer<'c> {
    Http1(&'c mut Reader),
    Http2(h2::client::ResponseFuture),
}

fn begin_request<'c>(
    link: &'c mut Link,
    request: &Head,
    target: &Target<'_>,
    has_content: bool,
) -> Result<(Sink<'c>, Answer<'c>), Failure> {
    let path = target.path.as_deref().unwrap_or(request.path());
    let authority =
        target.options.request_headers.get("host").map_or(request.authority(), |it| it.as_str());
    match link {
        Link::Http1(Connection { reader, writer }) => {
            request.write_request((path, authority), &mut writer.waiting);
            Ok((
                Sink::Http1 { writer, length: request.length, has_trailers: false },
                Answer::Http1(reader),
            ))
        }
        Link::Http2(sender) => {
            let scheme = if target.options.protocol.has_tls() { "https" } else { "http" };
            let uri = format!("{scheme}://{authority}{path}{}", request.query());
            let head = http::Request::builder().method(request.method()).uri(uri).body(());
            let (mut head, headers) = head
                .ok()
                .zip(request.header_map(Bytes::copy_from_slice).ok())
                .ok_or(Failure::Stop(MALFORMED.into()))?;
            *head.headers_mut() = headers;
            head.headers_mut().insert("te", http::HeaderValue::from_static("trailers"));
            let (answer, stream) =
                sender.send_request(head, !has_content).map_err(|_| Failure::Closed)?;
            Ok((
                if has_content {
                    Sink::Http2 { stream, copy: Bytes::copy_from_slice }
                } else {
                    Sink::Closed
                },
                Answer::Http2(answer),
            ))
        }
    }
}

impl<'c> Answer<'c> {
    /// Reads the head of the response, and returns its content.
    async fn head(self, response: &mut Head, method: &str) -> Result<Source<'c>, Failure> {
        const NOT_HTTP: Failure = Failure::Stop(Stop::Refused(BAD_ANSWER));
        let reader = match self {
            Answer::Http1(reader) => reader,
            Answer::Http2(answer) => {
                let (head, stream) = answer.await.map_err(|_| Failure::Closed)?.into_parts();
                response
                    .read_http2_response(&head, method, !stream.is_end_stream())
                    .map_err(|_| NOT_HTTP)?;
                return Ok(Source::http2(stream));
            }
        };
        for _ in 0..INTERIM_RESPONSES_MAX {
            let length = loop {
                if !reader.bytes().is_empty()
                    && let Some(length) =
                        response.parse_response(reader.bytes(), method).map_err(|_| NOT_HTTP)?
                {
                    break length;
                }
                match reader.fill().await {
                    Ok(1..) => {}
                    Err(error) if error.kind() == ErrorKind::HostUnreachable => {
                        return Err(Failure::Lost);
                    }
                    _ if reader.is_full() => return Err(NOT_HTTP),
                    _ => return Err(Failure::Closed),
                }
            };
            reader.take(length);
            if response.status >= 200 || response.status == 101 {
                return Ok(Source::http1(reader, response.length, false));
            }
        }
        Err(NOT_HTTP)
    }
}

/// Returns when the time for an answer is over.
async fn wait_for_answer(attempt: Option<&mut Attempt>, time_max: Duration) {
    let end = Instant::now() + time_max;
    if let Some(attempt) = attempt {
        sleep_until(attempt.begin_wait().min(end)).await;
        attempt.count_hang();
    }
    sleep_until(end).await;
}

/// Several services can share a host.
fn sticky_cookie(endpoint: &EndpointId) -> String {
    format!("conduct-{}", Digest::of(endpoint.to_string().as_bytes()).short())
}

fn set_cookies(target: &Target<'_>, instance: &Instance, request: &Head, response: &mut Head) {
    let secure = if target.is_secure { "; Secure" } else { "" };
    if let Some(number) = target.new_number {
        response.add(
            "set-cookie",
            format!("{}={number}; {}", Share::COOKIE, Share::COOKIE_ATTRIBUTES).as_bytes(),
        );
    }
    if target.options.sticky {
        let name = sticky_cookie(&target.instances.endpoint);
        if request.cookie(&name) != Some(&instance.tag) {
            response.add(
                "set-cookie",
                format!("{name}={}; {}{secure}", instance.tag, Share::COOKIE_ATTRIBUTES).as_bytes(),
            );
        }
    }
}
