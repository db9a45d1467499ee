//! Proxies an HTTP request: matches a route, selects an instance, and retries when that is safe.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, SystemTime};

use conduct_io::pool;
use conduct_model::{Digest, RouteOptions};
use conduct_routing::{EndpointId, RouteError, RouteMatch, Share};
use http::StatusCode;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until, timeout};

use crate::body::{BodyError, Pump, Source};
use crate::client_connection::{ClientConnection, Responder};
use crate::clients::Admission;
use crate::forward_auth::{Verdict, check_forward_auth};
use crate::head::{BodyLength, Head, HeaderKind};
use crate::instances::{
    Instance, Instances, PooledConnection, RetryState, STREAM_WINDOW_BYTES, Transport,
};
use crate::memory::Charge;
use crate::metrics::Meter;
use crate::options;
use crate::outliers::Choice;
use crate::ports::ListenerKind;
use crate::proxy::{
    AttemptError, CLIENT_TIMEOUT, EarlyExit, INVALID_RESPONSE, MALFORMED, Proxy, Rejection,
    STALE_CONNECTIONS_MAX, start_request,
};
use crate::routes::Routes;
use crate::settings::is_in;
use crate::stream::{Connection, TLS_SESSION_BYTES};
use crate::traces::RequestTrace;
use crate::traffic::Attempt;

/// Maximum number of regex steps for which route matching runs directly on the event loop. This
/// many steps take under a millisecond. More expensive matches are offloaded to a blocking thread.
const INLINE_STEPS_MAX: usize = 1 << 15;
/// Maximum number of regex steps per request when matching is offloaded to a blocking thread.
const OFFLOADED_STEPS_MAX: usize = 1 << 24;
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

const PARENT_SEGMENT: Rejection = (StatusCode::BAD_REQUEST, "the path contains a .. segment\n");
const PATH_TOO_LONG: Rejection =
    (StatusCode::URI_TOO_LONG, "the path is too long for this route\n");
const REGEX_TOO_LARGE: Rejection =
    (StatusCode::SERVICE_UNAVAILABLE, "the path-regex rules of this project are too large\n");
const TOO_MANY_REQUESTS: Rejection =
    (StatusCode::TOO_MANY_REQUESTS, "too many requests; try again later\n");
const REDIRECT: Rejection = (StatusCode::PERMANENT_REDIRECT, "");
const UNAUTHORIZED: Rejection = (StatusCode::UNAUTHORIZED, "authentication required\n");
const FORBIDDEN: Rejection = (StatusCode::FORBIDDEN, "your IP address is not allowed\n");
const CONNECT_UNSUPPORTED: Rejection =
    (StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported\n");
const NO_ROUTE: Rejection = (StatusCode::NOT_FOUND, "no service matches this request\n");
const BODY_TOO_LARGE: Rejection =
    (StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large\n");
const UPSTREAM_CLOSED: Rejection =
    (StatusCode::BAD_GATEWAY, "the instance closed the connection\n");
const NO_INSTANCE: Rejection =
    (StatusCode::SERVICE_UNAVAILABLE, "no ready instance can be reached\n");
const UPSTREAM_TIMEOUT: Rejection =
    (StatusCode::GATEWAY_TIMEOUT, "the instance did not respond in time\n");
/// Status logged when the client disconnects before the response, as in nginx.
const CLIENT_CLOSED_STATUS: u16 = 499;

/// The result of a request, which determines what happens to the client connection.
pub(crate) enum Outcome {
    Complete,
    /// The client disconnected or received only part of the response.
    Aborted,
    /// The connection was upgraded to another protocol. Holds the upstream connection and its idle
    /// timeout.
    Upgraded(Connection, Duration),
}

/// One request and its response.
pub(crate) struct Exchange<'a> {
    pub(crate) proxy: &'a Proxy,
    pub(crate) client: &'a ClientConnection,
    pub(crate) request: &'a mut Head,
    pub(crate) response: &'a mut Head,
    pub(crate) body: Source<'a>,
    pub(crate) responder: Responder<'a>,
}

/// Per-request data collected for metrics, traces and the access log.
struct RequestRecord<'a> {
    started_at: Instant,
    route: Option<usize>,
    instance: Option<Arc<Instance>>,
    choice: Choice,
    meter: Option<Arc<Meter>>,
    trace: Option<Box<RequestTrace<'a>>>,
    /// Response status code, or 0 until the response starts.
    status: u16,
    bytes: u64,
    /// Permit that limits how many queued requests are sent to a newly ready instance at once. Held
    /// until the response starts.
    resume_permit: Option<OwnedSemaphorePermit>,
    /// Responses of the authentication services that approved the request.
    approvals: Vec<Head>,
}

impl RequestRecord<'_> {
    /// Passes on the cookies of authentication services, which use them to refresh sessions.
    fn add_auth_cookies(&mut self, response: &mut Head) {
        for approval in std::mem::take(&mut self.approvals) {
            for cookie in approval.get_all("set-cookie") {
                response.add("set-cookie", cookie.as_bytes());
            }
        }
    }

    fn start_response(&mut self, proxy: &Proxy, status: u16) {
        self.status = status;
        self.resume_permit = None;
        proxy.metrics.record_response(self.meter.as_deref(), status, self.started_at.elapsed());
        if let Some(trace) = self.trace.take() {
            trace.end(status);
        }
    }
}

/// The upstream instances and route options selected for a request.
struct Target<'r> {
    instances: &'r Instances,
    options: &'r RouteOptions,
    /// The rewritten path, if the route changes it.
    path: Option<&'r str>,
    is_secure: bool,
    /// The traffic bucket (0 to 99) just assigned to the client, which determines the spec that
    /// serves it. It is stored in a cookie, so that the client stays on that spec during a sticky
    /// canary rollout.
    new_bucket: Option<u8>,
}

impl<'a> Exchange<'a> {
    pub(crate) async fn run(&mut self, rejection: Option<Rejection>) -> Outcome {
        let proxy = self.proxy;
        let mut routes = self.proxy.routes();
        let trace = routes
            .routing
            .node
            .trace_percent
            .map(|percent| proxy.tracer.start_trace(self.request, percent));
        let started_at = Instant::now();
        let status = 0;
        let bytes = 0;
        let mut record = RequestRecord {
            started_at,
            route: None,
            instance: None,
            choice: Choice::Balanced,
            meter: None,
            trace,
            status,
            bytes,
            resume_permit: None,
            approvals: Vec::new(),
        };

        let forwarded = match rejection {
            Some(rejection) => Err(rejection.into()),
            None => self.forward(&mut routes, &mut record).await,
        };
        let outcome = match forwarded {
            Ok(outcome) => outcome,
            Err(EarlyExit::Aborted) => Outcome::Aborted,
            Err(_) if record.status != 0 => Outcome::Aborted,
            Err(exit) => Box::pin(self.respond_locally(exit, &routes, &mut record)).await,
        };

        if proxy.settings.access_log {
            // Omit the query string, which may contain secrets.
            let request = &*self.request;
            let service = record.route.map(|route| &routes.http[route].endpoint.service);
            let service = service.map_or("", |name| name.as_str());
            let words = [
                &*self.client.ip_text,
                request.method(),
                request.authority(),
                request.path(),
                service,
            ];
            let status = if record.status == 0 { CLIENT_CLOSED_STATUS } else { record.status };
            let numbers = [status.into(), record.bytes, started_at.elapsed().as_millis() as u64];
            proxy.log.add(
                &words,
                &numbers,
                record.instance.as_ref().map_or("-", |instance| &instance.name),
            );
        }
        outcome
    }

    async fn respond_locally(
        &mut self,
        exit: EarlyExit,
        routes: &Routes,
        record: &mut RequestRecord<'_>,
    ) -> Outcome {
        let options = record.route.map(|route| routes.options(route));
        let (status, mut text, mut content_type) = match &exit {
            EarlyExit::Rejected((status, text)) | EarlyExit::WithHeader((status, text), ..) => {
                (*status, *text, "text/plain; charset=utf-8")
            }
            EarlyExit::AcmeChallenge(text) => (StatusCode::OK, text.as_str(), "text/plain"),
            EarlyExit::Denied(body) => {
                let _charge = Charge::new(body.capacity());
                return self.send_local_response(body, options, record).await;
            }
            EarlyExit::Aborted => return Outcome::Aborted,
        };
        if status.is_server_error()
            && let Some(page) = options.and_then(|options| options.error_page.as_deref())
        {
            text = page;
            content_type = "text/html; charset=utf-8";
        }

        let response = &mut *self.response;
        response.init_response(status);
        response.add("content-type", content_type.as_bytes());
        response.add("content-length", text.len().to_string().as_bytes());
        response.add("cache-control", b"no-store");
        response.add("x-content-type-options", b"nosniff");
        response.add("date", httpdate::fmt_http_date(SystemTime::now()).as_bytes());
        let mut extra_header = Charge::default();
        if let EarlyExit::WithHeader(_, name, value) = &exit {
            extra_header.set(value.capacity());
            response.add(name, value.as_bytes());
        }
        self.send_local_response(text.as_bytes(), options, record).await
    }

    /// Sends [`Exchange::response`] with a body that is in memory.
    async fn send_local_response(
        &mut self,
        body: &[u8],
        options: Option<&RouteOptions>,
        record: &mut RequestRecord<'_>,
    ) -> Outcome {
        let is_secure = self.is_secure();
        let response = &mut *self.response;
        record.add_auth_cookies(response);
        options.inspect(|options| options::set_headers(options, response, is_secure));

        let body: &[u8] = if self.request.method() == "HEAD" { &[] } else { body };
        response.length = BodyLength::Exact(body.len() as u64);
        record.start_response(self.proxy, response.status);
        record.bytes = body.len() as u64;

        if !self.body.is_done() || self.client.closing.is_cancelled() {
            self.responder.disable_keep_alive();
        }
        let send = async { self.responder.start_response(response)?.write(body, true).await };
        match timeout(self.proxy.settings.limits.content_idle_max, send).await {
            Ok(Ok(())) => Outcome::Complete,
            _ => Outcome::Aborted,
        }
    }

    /// Returns the client IP address. Each trusted proxy appends its own client to
    /// `X-Forwarded-For`, so this is the last address that is not a trusted proxy.
    fn client_ip(&self) -> IpAddr {
        let mut client = self.client.addresses.source.ip();
        if self.is_from_proxy() {
            let hops =
                self.request.get_all("x-forwarded-for").rev().flat_map(|list| list.rsplit(','));
            for hop in hops.map_while(|hop| hop.trim().parse().ok()) {
                client = hop;
                if !is_in(&self.proxy.settings.trusted_proxies, hop) {
                    break;
                }
            }
        }
        client
    }

    fn is_from_proxy(&self) -> bool {
        self.client.admission.client.is_proxy
    }

    fn is_secure(&self) -> bool {
        self.client.has_tls()
            || self.is_from_proxy() && self.request.get("x-forwarded-proto") == Some("https")
    }

    async fn forward(
        &mut self,
        routes: &mut Arc<Routes>,
        record: &mut RequestRecord<'a>,
    ) -> Result<Outcome, EarlyExit> {
        let mut is_counted = false;
        let mut rewritten_path = Charge::default();
        let mut _preview_permit = None;
        let route_match = loop {
            record.route = None;
            let route_match = self.find_route(routes).await?;
            rewritten_path.set(route_match.path.as_ref().map_or(0, String::capacity));
            record.route = Some(route_match.route);
            let instances = &routes.http[route_match.route];
            if !std::mem::replace(&mut is_counted, true) {
                self.check_rate_limit(routes, &instances.endpoint)?;
                if instances.is_preview() {
                    let source = pool::Source::project(routes.project(route_match.route).as_str());
                    let permit = self.proxy.preview_requests.try_acquire(&source);
                    _preview_permit = Some(Box::new(permit.ok_or(TOO_MANY_REQUESTS)?));
                }
            }
            self.apply_options(routes, &route_match).await?;
            if !instances.is_awaited {
                break route_match;
            }

            Box::pin(self.queue(instances, record)).await?;
            *routes = self.proxy.routes();
        };

        let instances = &routes.http[route_match.route];
        let options = routes.options(route_match.route);
        if let Some(trace) = &mut record.trace {
            trace.set_service(instances.endpoint.service.as_str());
        }

        self.set_forwarded_headers();
        // A pull request must not learn the password that protects all previews.
        if instances.is_preview() && !self.proxy.settings.preview_access.basic_auth.is_empty() {
            self.request.set("authorization", "");
        }
        for name in routes.auth.identity_headers(&instances.endpoint.service).into_iter().flatten()
        {
            self.request.set(name.as_str(), "");
        }
        let has_forward_auth =
            route_match.protected.iter().any(|&route| routes.options(route).forward_auth.is_some());
        if has_forward_auth {
            Box::pin(self.authenticate(routes, &route_match, record)).await?;
        }

        let cookie_bucket =
            instances.is_sticky.then(|| self.request.cookie(Share::COOKIE)?.parse().ok());
        let cookie_bucket = cookie_bucket.flatten().filter(|bucket: &u8| *bucket < 100);
        let bucket = cookie_bucket.unwrap_or_else(|| instances.next_bucket());
        let new_bucket = (instances.is_sticky && cookie_bucket.is_none()).then_some(bucket);
        let target = Target {
            instances,
            options,
            path: route_match.path.as_deref(),
            is_secure: self.is_secure(),
            new_bucket,
        };

        for (name, value) in
            options.request_headers.iter().filter(|(name, _)| name.as_str() != "host")
        {
            self.request.set(name.as_str(), value.as_str());
        }
        // The instances may have been replaced during the authentication.
        let result = if has_forward_auth && instances.is_any_removed() {
            Err(NO_INSTANCE.into())
        } else {
            self.send(routes, &target, bucket, record).await
        };
        match result {
            Err(EarlyExit::Rejected(NO_INSTANCE)) => {
                Box::pin(self.send_to_replacement(routes, &route_match, target, bucket, record))
                    .await
            }
            result => result,
        }
    }

    async fn authenticate(
        &mut self,
        routes: &Routes,
        route_match: &RouteMatch,
        record: &mut RequestRecord<'a>,
    ) -> Result<(), EarlyExit> {
        let verdict = tokio::select! {
            verdict = check_forward_auth(self.proxy, routes, route_match, self.request) => verdict?,
            () = self.body.closed() => return Err(EarlyExit::Aborted),
            () = self.responder.wait_for_reset() => return Err(EarlyExit::Aborted),
        };
        match verdict {
            Verdict::Approved(approvals) => {
                record.approvals = approvals;
                Ok(())
            }
            Verdict::Denied(response, body) => {
                *self.response = *response;
                Err(EarlyExit::Denied(body))
            }
        }
    }

    /// Holds the request until one of the service's instances is ready.
    async fn queue(
        &mut self,
        instances: &Instances,
        record: &mut RequestRecord<'a>,
    ) -> Result<(), EarlyExit> {
        record.resume_permit = None;
        tokio::select! {
            permit = self.proxy.wait_for_instance(instances, record.started_at) => {
                record.resume_permit = permit.ok_or(NO_INSTANCE)?;
                Ok(())
            }
            () = self.body.closed() => Err(EarlyExit::Aborted),
            () = self.responder.wait_for_reset() => Err(EarlyExit::Aborted),
        }
    }

    /// Retries a request that no instance has responded to, if the instances have changed since it
    /// was matched in `old_routes`.
    async fn send_to_replacement(
        &mut self,
        old_routes: &Routes,
        old_match: &RouteMatch,
        target: Target<'_>,
        bucket: u8,
        record: &mut RequestRecord<'a>,
    ) -> Result<Outcome, EarlyExit> {
        let mut has_changed = false;
        loop {
            let routes = self.proxy.routes();
            if std::ptr::eq(Arc::as_ptr(&routes), old_routes) {
                return Err(NO_INSTANCE.into());
            }
            let new_match = self.find_route(&routes).await.map_err(|_| NO_INSTANCE)?;
            // A replacement can have the address of its predecessor.
            has_changed |= target.instances.is_any_removed()
                || routes.processes(new_match.route) != old_routes.processes(old_match.route);
            // The request's headers have been rewritten, so it cannot be checked against new rules.
            if !has_changed || !routes.has_same_rules(&new_match, old_routes, old_match) {
                return Err(NO_INSTANCE.into());
            }

            let instances = &routes.http[new_match.route];
            if !instances.is_awaited {
                return self.send(&routes, &Target { instances, ..target }, bucket, record).await;
            }
            self.queue(instances, record).await?;
        }
    }

    async fn find_route(&self, routes: &Arc<Routes>) -> Result<RouteMatch, EarlyExit> {
        let method = self.request.method();
        let host = self.request.host();
        let path = self.request.path();
        if method == "CONNECT" {
            return Err(CONNECT_UNSUPPORTED.into());
        }

        if let Some(token) = path.strip_prefix(CHALLENGE_PATH)
            && routes.routing.node.domains.contains(&host.to_ascii_lowercase())
            && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        {
            return Err(EarlyExit::AcmeChallenge(format!(
                "{token}.{}",
                routes.routing.node.acme_thumbprint
            )));
        }

        let is_only_for_domains = match self.client.listener_kind {
            ListenerKind::Http { is_public: true, .. }
            | ListenerKind::Https { is_public: true } => {
                !routes.routing.node.own_ips.contains(&self.client.local_ip)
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
                .ok_or(TOO_MANY_REQUESTS)?;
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

    fn check_rate_limit(&self, routes: &Routes, endpoint: &EndpointId) -> Result<(), EarlyExit> {
        let Some(limit) = routes.rate_limiters.get(&endpoint.service) else { return Ok(()) };
        let reject = |wait: Duration| {
            EarlyExit::WithHeader(
                TOO_MANY_REQUESTS,
                "retry-after",
                wait.as_secs_f64().ceil().to_string(),
            )
        };
        limit.admit(self.client_ip()).map_err(reject)
    }

    /// Enforces the route's redirects, access control and body size limit. Returns an error if the
    /// request must not be forwarded.
    async fn apply_options(
        &mut self,
        routes: &Routes,
        route_match: &RouteMatch,
    ) -> Result<(), EarlyExit> {
        let request = &*self.request;
        let options = routes.options(route_match.route);
        // Redirect first, so that a password is never requested without TLS.
        if let ListenerKind::Http { https_port, .. } = self.client.listener_kind
            && options.https
            && !self.is_secure()
        {
            return Err(EarlyExit::WithHeader(
                REDIRECT,
                "location",
                options::https_location(request, https_port),
            ));
        }

        let preview_access = routes.http[route_match.route]
            .is_preview()
            .then_some((route_match.route, &self.proxy.settings.preview_access));
        let protected = route_match.protected.iter().map(|&route| (route, routes.options(route)));
        for (route, access) in preview_access.into_iter().chain(protected) {
            let RouteOptions { allow, basic_auth, forward_auth, .. } = access;
            let ip = self.client_ip();
            if !allow.is_empty() && !is_in(allow, ip) {
                return Err(FORBIDDEN.into());
            }
            let Proxy { passwords, offload, .. } = self.proxy;
            let verify = || {
                Box::pin(passwords.verify(basic_auth, request, offload, routes.project(route), ip))
            };
            let needs_password = !basic_auth.is_empty() && forward_auth.is_none();
            if needs_password && !verify().await.ok_or(TOO_MANY_REQUESTS)? {
                let challenge = r#"Basic realm="restricted", charset="UTF-8""#;
                return Err(EarlyExit::WithHeader(
                    UNAUTHORIZED,
                    "www-authenticate",
                    challenge.to_owned(),
                ));
            }
        }

        if let Some(target) = &options.redirect {
            let path = route_match.path.as_deref().unwrap_or(request.path());
            return Err(EarlyExit::WithHeader(
                REDIRECT,
                "location",
                options::redirect_location(target, request, path, self.is_secure()),
            ));
        }

        match (request.length, options.max_body_bytes) {
            (BodyLength::Exact(bytes), Some(max)) if bytes > max => Err(BODY_TOO_LARGE.into()),
            _ => Ok(()),
        }
    }

    fn set_forwarded_headers(&mut self) {
        let is_trusted = self.is_from_proxy();
        let request = &mut *self.request;
        let client = self.client;
        if is_trusted {
            let hops: Vec<&str> =
                request.get_all("x-forwarded-for").chain([&*client.ip_text]).collect();
            request.set("x-forwarded-for", &hops.join(", "));
        } else {
            request.remove_kind(HeaderKind::Forwarded);
            request.add("x-forwarded-for", client.ip_text.as_bytes());
        }

        let scheme = if client.has_tls() { "https" } else { "http" };
        for (name, value) in
            [("x-forwarded-proto", scheme), ("x-forwarded-port", &client.port_text)]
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

    /// Sends the request to an instance, and retries on another instance if connecting fails. An
    /// idempotent request without a body is also retried if the instance disconnects before
    /// responding.
    async fn send(
        &mut self,
        routes: &Routes,
        target: &Target<'_>,
        bucket: u8,
        record: &mut RequestRecord<'a>,
    ) -> Result<Outcome, EarlyExit> {
        let limits = &self.proxy.settings.limits;
        let Target { instances, options, .. } = target;
        let is_idempotent = matches!(
            self.request.method(),
            "GET" | "HEAD" | "OPTIONS" | "TRACE" | "PUT" | "DELETE"
        );
        let can_retry = is_idempotent && self.body.is_done();

        let tag = options
            .sticky
            .then(|| self.request.cookie(&sticky_cookie_name(&instances.endpoint)))
            .flatten();
        let mut sticky_instance = tag.and_then(|tag| instances.find_by_tag(tag));
        let mut retries = RetryState::default();
        let mut stale_connections = 0;
        loop {
            record.choice =
                if sticky_instance.is_some() { Choice::Pinned } else { Choice::Balanced };
            let instance = sticky_instance
                .take()
                .or_else(|| instances.choose_for_attempt(bucket, &retries))
                .ok_or(NO_INSTANCE)?;
            record.meter = routes.meters.get(&instance.address).cloned();
            record.instance = Some(Arc::clone(&instance));
            if let Some(trace) = &mut record.trace {
                trace.start_attempt(instance.address, self.request);
            }

            let started_at = Instant::now();
            let spec = routes.spec_at(instance.address);
            let mut attempt = spec.map(|spec| {
                self.proxy.traffic.start_attempt(
                    spec,
                    &instances.route,
                    &instance,
                    &instances.responsiveness,
                    started_at,
                )
            });
            let connection =
                match instance.checkout(options.protocol, self.request.host(), limits).await {
                    Ok(connection) => connection,
                    Err(error) => {
                        if let Some(attempt) = attempt
                            && error.kind() == ErrorKind::ConnectionRefused
                        {
                            attempt.record_no_response(true);
                        }
                        retries.add_failure(instance);
                        continue;
                    }
                };

            let may_be_stale = connection.is_reused && stale_connections < STALE_CONNECTIONS_MAX;
            let failure = match self
                .try_once(connection, target, &instance, started_at, &mut attempt, record)
                .await
            {
                Ok(outcome) => return Ok(outcome),
                Err(AttemptError::Closed) if may_be_stale && can_retry => {
                    stale_connections += 1;
                    continue;
                }
                Err(AttemptError::Fatal(exit @ EarlyExit::Rejected(UPSTREAM_TIMEOUT))) => {
                    instance.record_timeout();
                    Some(exit)
                }
                Err(AttemptError::Fatal(exit @ EarlyExit::Rejected(INVALID_RESPONSE))) => {
                    Some(exit)
                }
                Err(AttemptError::Fatal(exit)) => return Err(exit),
                Err(AttemptError::Closed | AttemptError::HostDown) => {
                    instance.record_failure(started_at);
                    (!can_retry).then_some(UPSTREAM_CLOSED.into())
                }
            };

            if !instance.is_host_down() && !attempt.as_ref().is_some_and(Attempt::is_counted) {
                instance.record_request(record.choice, true, started_at.elapsed());
            }
            if let Some(attempt) = attempt {
                attempt.record_no_response(true);
            }
            retries.add_failure(instance);
            if let Some(exit) = failure {
                return Err(exit);
            }
        }
    }

    /// Makes one attempt to forward the request to an instance, streaming the request and response
    /// bodies concurrently.
    async fn try_once(
        &mut self,
        mut connection: PooledConnection,
        target: &Target<'_>,
        instance: &Instance,
        started_at: Instant,
        attempt: &mut Option<Attempt>,
        record: &mut RequestRecord<'a>,
    ) -> Result<Outcome, AttemptError> {
        let Exchange { proxy, client, request, response, body, responder } = self;
        let limits = &proxy.settings.limits;
        let options = target.options;
        let is_http2 = options.protocol.is_http2();
        let timeout_or = |default| match options.timeout_ms {
            Some(millis) => Duration::from_millis(millis),
            None if is_http2 => limits.tunnel_idle_max,
            None => default,
        };
        let has_own_session = options.protocol.has_tls() && !is_http2;
        let _session = has_own_session.then(|| Charge::new(TLS_SESSION_BYTES));

        let has_body = !body.is_done();
        if has_body && std::mem::take(&mut request.expects_continue) {
            responder.send_continue().await.map_err(|_| AttemptError::Fatal(EarlyExit::Aborted))?;
        }

        let request = &**request;
        let path = target.path.unwrap_or(request.path());
        let (mut sink, pending_response) =
            start_request(&mut connection.transport, request, path, options, has_body)?;
        let is_upload_done = AtomicBool::new(false);
        let is_sent = AtomicBool::new(false);
        let uploaded_at = OnceLock::new();

        let upload = async {
            let mut pump = Pump::new(timeout_or(limits.content_idle_max));
            pump.bytes_max = options.max_body_bytes.unwrap_or(u64::MAX);
            let sent = if has_body && !is_http2 {
                Box::pin(client.admission.client.limit_slow_read(pump.run(body, &mut sink))).await
            } else {
                Some(pump.run(body, &mut sink).await)
            };
            match sent.unwrap_or(Err(BodyError::IdleTimeout)) {
                Ok(()) => is_sent.store(true, Ordering::Relaxed),
                // The instance may have responded without reading the whole body.
                Err(BodyError::WriteFailed) => {}
                Err(BodyError::Truncated) => return EarlyExit::Aborted,
                Err(BodyError::Malformed) => return MALFORMED.into(),
                Err(BodyError::IdleTimeout) => return CLIENT_TIMEOUT.into(),
                Err(BodyError::TooLarge) => return BODY_TOO_LARGE.into(),
            }
            is_upload_done.store(true, Ordering::Relaxed);
            if has_body {
                uploaded_at.get_or_init(Instant::now);
            }
            body.closed().await;
            EarlyExit::Aborted
        };

        let mut pump = Pump::new(timeout_or(limits.content_idle_max));
        let mut has_length = false;
        let mut is_truncated = false;
        let mut is_success = false;
        let download = async {
            let response_timeout = async {
                // The upload is polled just before, so no waker is needed.
                poll_fn(|_| {
                    if is_upload_done.load(Ordering::Relaxed) {
                        Poll::Ready(())
                    } else {
                        Poll::Pending
                    }
                })
                .await;
                wait_for_response_timeout(attempt.as_mut(), timeout_or(limits.response_timeout))
                    .await;
            };
            let mut source = tokio::select! {
                biased;
                source = pending_response.read_head(response, request.method()) => source?,
                () = responder.wait_for_reset() => return Err(AttemptError::Fatal(EarlyExit::Aborted)),
                () = response_timeout => return Err(AttemptError::Fatal(UPSTREAM_TIMEOUT.into())),
            };
            if is_invalid_upgrade(request, response) {
                return Err(AttemptError::Fatal(INVALID_RESPONSE.into()));
            }

            instance.record_success();
            let latency = started_at.elapsed();
            // A slow upload must not count against the instance.
            let own_latency =
                if has_body { uploaded_at.get().map_or_default(Instant::elapsed) } else { latency };
            if !attempt.as_ref().is_some_and(Attempt::is_counted) {
                instance.record_request(record.choice, response.status >= 500, own_latency);
                is_success = response.status < 500;
            }
            target.instances.responsiveness.record_response(latency);
            if let Some(attempt) = attempt.as_mut() {
                attempt.record_response(response.status >= 500);
            }
            record.start_response(proxy, response.status);

            has_length = matches!(response.length, BodyLength::Exact(_));
            set_cookies(target, instance, request, response);
            record.add_auth_cookies(response);
            options::set_headers(options, response, target.is_secure);
            configure_download(&mut pump, options, &client.admission, request, response);
            if has_body && !is_sent.load(Ordering::Relaxed) || client.closing.is_cancelled() {
                responder.disable_keep_alive();
            }

            let result =
                async { pump.run(&mut source, &mut responder.start_response(response)?).await }
                    .await;
            record.bytes = pump.bytes;
            is_truncated = matches!(result, Err(BodyError::Truncated | BodyError::Malformed));
            result.map_err(|_| AttemptError::Fatal(EarlyExit::Aborted))
        };

        let result = tokio::select! {
            biased;
            exit = upload => Err(AttemptError::Fatal(exit)),
            result = download => result,
        };
        // A body of unknown length may be an event stream, which is allowed to pause.
        let is_stalled =
            has_length && pump.waiting_since.is_some_and(|at| at.elapsed() >= limits.silence_max);
        if (is_truncated || is_stalled) && is_success {
            instance.record_broken_body(record.choice);
            attempt.take().into_iter().for_each(Attempt::record_broken_body);
        }
        result?;
        drop(sink);

        Ok(match ConnectionFate::after(request, response, is_sent.into_inner()) {
            ConnectionFate::Tunnel => match connection.transport {
                // An upgraded connection may last for days, so it no longer counts as an in-flight
                // request.
                Transport::Http1(connection) => Outcome::Upgraded(
                    connection,
                    timeout_or(limits.tunnel_idle_max).max(limits.tunnel_idle_max),
                ),
                Transport::Http2(_) => Outcome::Aborted,
            },
            ConnectionFate::Reuse => {
                connection.release(limits.unused_max);
                Outcome::Complete
            }
            ConnectionFate::Close => Outcome::Complete,
        })
    }
}

/// What happens to an upstream connection once its response has been forwarded.
enum ConnectionFate {
    Tunnel,
    Reuse,
    Close,
}

impl ConnectionFate {
    /// `is_sent` is whether the instance was sent the whole request.
    fn after(request: &Head, response: &Head, is_sent: bool) -> ConnectionFate {
        if response.status == 101 {
            return ConnectionFate::Tunnel;
        }

        // Never reuse a connection after a declined upgrade: the instance may not parse further
        // bytes as HTTP.
        if is_sent && !response.is_last && request.upgrade().is_none() {
            ConnectionFate::Reuse
        } else {
            ConnectionFate::Close
        }
    }
}

/// Returns whether an instance switches protocols without being asked to, or without naming one.
fn is_invalid_upgrade(request: &Head, response: &Head) -> bool {
    response.status == 101 && (request.upgrade().is_none() || response.upgrade().is_none())
}

/// Sets up the memory accounting and the compression of a response body.
fn configure_download(
    pump: &mut Pump,
    options: &RouteOptions,
    admission: &Admission,
    request: &Head,
    response: &mut Head,
) {
    if options.protocol.is_http2() {
        pump.backlog_bytes = STREAM_WINDOW_BYTES as usize;
    }
    if options.compress
        && admission.has_spare_memory()
        && options::negotiate_compression(request, response)
    {
        pump.enable_compression();
    }
}

/// Sleeps until the response timeout expires. Partway through, checks whether the instance is hung,
/// meaning that it is not responding to any request.
async fn wait_for_response_timeout(attempt: Option<&mut Attempt>, response_timeout: Duration) {
    let deadline = Instant::now() + response_timeout;
    if let Some(attempt) = attempt {
        sleep_until(attempt.mark_sent().min(deadline)).await;
        attempt.check_for_hang();
    }
    sleep_until(deadline).await;
}

/// Returns the name of the sticky session cookie. The name is unique per endpoint, because several
/// services can share a host.
fn sticky_cookie_name(endpoint: &EndpointId) -> String {
    format!("conduct-{}", Digest::of(endpoint.to_string().as_bytes()).short())
}

fn set_cookies(target: &Target<'_>, instance: &Instance, request: &Head, response: &mut Head) {
    let secure = if target.is_secure { "; Secure" } else { "" };
    if let Some(number) = target.new_bucket {
        response.add(
            "set-cookie",
            format!("{}={number}; {}", Share::COOKIE, Share::COOKIE_ATTRIBUTES).as_bytes(),
        );
    }
    if target.options.sticky {
        let name = sticky_cookie_name(&target.instances.endpoint);
        if request.cookie(&name) != Some(&instance.tag) {
            response.add(
                "set-cookie",
                format!("{name}={}; {}{secure}", instance.tag, Share::COOKIE_ATTRIBUTES).as_bytes(),
            );
        }
    }
}
