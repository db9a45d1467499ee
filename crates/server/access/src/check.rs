//! Who may call. Every request passes [`admit`] before its handler runs. It
//!
//! 1. refuses web pages of others, and host names that this node does not have;
//! 2. finds out who calls: an administrator of this machine, or the owner of an access token or of
//!    a session in a browser;
//! 3. refuses callers without the role that the route needs;
//! 4. records in the audit log what it or the handler refuses.
//!
//! Which bundles a caller may see and change is decided by the handlers, with [`Caller::sees`].

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_base::audit::log::Audit;
use conduct_base::caller::{
    Caller, Connection, Person, Role, Transport, find_owner, invalid_token, user_name,
};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_io::listener::proxy_protocol::Ends;
use conduct_model::{AddressRange, Digest, RequestId, SortedMap};
use conduct_node::{AccessToken, View};
use futures_util::StreamExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::sessions::{Sessions, page_key};

/// Of the method and path of a request in the audit log.
const REQUEST_BYTES_MAX: usize = 256;

/// Lets a request pass to its handler, which finds the [`Caller`] among its extensions.
pub async fn admit(
    State((access, needed)): State<(Arc<AccessRules>, Option<Role>)>,
    Extension(audit): Extension<Audit>,
    Extension(connection): Extension<Connection>,
    mut request: Request,
    next: Next,
) -> Response {
    // Without the query, where careless clients put tokens.
    let line = format!("{} {}", request.method(), request.uri().path());
    let is_web_socket = request.headers().contains_key(header::SEC_WEBSOCKET_KEY);
    let is_change = needed.is_some() && (is_web_socket || !request.method().is_safe());
    let person = access.check(connection, request.uri(), request.headers(), needed).await;
    let id = request_id(request.headers(), person.as_ref().ok().and_then(|it| it.token));
    let mut author = connection.author(&line[..line.floor_char_boundary(REQUEST_BYTES_MAX)], id);
    let person = person.inspect(|person| author.by.clone_from(&person.name));
    let owner = person.as_ref().ok().filter(|person| person.token.is_some()).cloned();
    let is_console = page_key(request.headers()).is_some();
    let mut response = match (person, needed) {
        (Err(refused), _) => refused.into_response(),
        (Ok(person), Some(needed)) if person.role < needed => {
            access.missing_role(&person, needed).into_response()
        }
        (Ok(person), _) => {
            let author = author.clone();
            let caller = Caller { connection: connection.ends, request: id, person, author };
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
    };
    if let Some((code, reason)) = refusal(&response, is_change) {
        audit.record_refusal(author, code, reason);
    }
    if is_console {
        // The browser would open its own dialog for a password.
        response.headers_mut().remove(header::WWW_AUTHENTICATE);
    }
    match owner.filter(|_| is_event_stream(&response)) {
        Some(owner) => access.end_with_token(response, owner),
        None => response,
    }
}

/// The code and the reason of a refusal that the audit log should have, and does not have yet.
fn refusal(response: &Response, is_change: bool) -> Option<(&'static str, String)> {
    let (status, error) = (response.status(), response.extensions().get::<ApiError>());
    match error {
        Some(error) if error.is_recorded => None,
        Some(error) if matches!(status.as_u16(), 401 | 403 | 408 | 421 | 429) => {
            Some((error.code, error.text.lines().next().unwrap_or_default().to_owned()))
        }
        // The texts of other errors can quote the body of the request.
        Some(error) => is_change.then(|| (error.code, format!("{status} ({})", error.code))),
        None => (is_change && status.is_client_error()).then(|| ("malformed", status.to_string())),
    }
}

fn is_event_stream(response: &Response) -> bool {
    let kind = response.headers().get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes() == b"text/event-stream")
}

/// A name such as `deploy 7` is easy to guess, so it counts only for its token. Otherwise one team could
/// use up the requests of another.
fn request_id(headers: &HeaderMap, token: Option<Digest>) -> RequestId {
    let name = headers.get("idempotency-key").or_else(|| headers.get("x-request-id"));
    let name = name.map(|name| String::from_utf8_lossy(name.as_bytes()));
    match name.as_deref().map(|name| name.trim_matches('"')) {
        None | Some("") => random_id(),
        Some(name) => name.parse().unwrap_or_else(|_| match token {
            Some(token) => hashed(&format!("{token} {name}")),
            None => hashed(name),
        }),
    }
}

/// The id for a name that is no UUID.
pub fn hashed(name: &str) -> RequestId {
    let digest = Digest::of(name.as_bytes());
    let half = digest.as_bytes().first_chunk().expect("it has 32 bytes");
    RequestId::from_u128(u128::from_be_bytes(*half))
}

/// Open event streams check at this interval whether their token has expired.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The rules for one port.
#[derive(Debug)]
pub struct AccessRules {
    /// Host names of this node.
    names: Vec<String>,
    /// Callers without a token may do everything.
    is_anonymous: bool,
    /// Where the access tokens are.
    views: watch::Receiver<Arc<View>>,
    failures: Failures,
    /// Only the control API has them.
    pub sessions: Option<Arc<Sessions>>,
    /// The addresses of containers, on the ports that they may call.
    pub range: Option<AddressRange>,
}

impl AccessRules {
    pub fn new(
        names: Vec<String>,
        is_anonymous: bool,
        views: watch::Receiver<Arc<View>>,
    ) -> AccessRules {
        AccessRules {
            names,
            is_anonymous,
            views,
            failures: Failures::default(),
            sessions: None,
            range: None,
        }
    }

    async fn check(
        &self,
        connection: Connection,
        uri: &Uri,
        headers: &HeaderMap,
        needed: Option<Role>,
    ) -> Result<Person, ApiError> {
        let Connection { ends, transport } = connection;
        match transport {
            // Web pages cannot reach the socket.
            Transport::Socket { user } => return Ok(Person::administrator(user_name(user))),
            Transport::Tls | Transport::Plain => self.check_page(ends, uri, headers)?,
        }
        if needed.is_none() {
            return Ok(Person::anyone(Role::View));
        }
        if transport == Transport::Plain && !is_from_here(ends) {
            let node = ends.destination;
            let text = format!("only https is accepted from other machines: use https://{node}");
            return Err(ApiError::new(StatusCode::FORBIDDEN, "https", text));
        }
        match self.find_known(ends, headers) {
            Some(person) => Ok(person),
            None => self.check_unknown_token(ends.source.ip(), headers).await,
        }
    }

    /// The caller, if this node knows them already.
    pub(crate) fn find_known(&self, ends: Ends, headers: &HeaderMap) -> Option<Person> {
        let person = match read_token(headers) {
            Some(token) => self.find(&token),
            None => {
                let session =
                    self.sessions.as_ref().and_then(|it| it.find(headers, ends.destination.port()));
                session.and_then(|id| self.owner_of_session(id))
            }
        };
        person.or_else(|| self.is_anonymous.then(|| Person::anyone(Role::Admin)))
    }

    async fn check_unknown_token(
        &self,
        source: IpAddr,
        headers: &HeaderMap,
    ) -> Result<Person, ApiError> {
        let begun = Instant::now();
        let token = read_token(headers);
        let find = || token.as_deref().and_then(|token| self.find(token));
        if !headers.contains_key(header::AUTHORIZATION) {
            let text = "you are not logged in: this needs an access token";
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, "token", text));
        }
        let due = self.failures.reserve_answer(source, begun)? + NEW_TOKEN_TIME;
        sleep_until(due - FAILURE_INTERVAL / 2).await;
        // A token that another node has created a moment ago is known here by now.
        if let Some(person) = find() {
            return Ok(person);
        }
        // How long the search took would tell which names exist.
        sleep_until(due).await;
        Err(invalid_token())
    }

    /// The owner of a token, if it is valid.
    fn find(&self, token: &str) -> Option<Person> {
        let (name, _) = token.rsplit_once('.')?;
        let digest = Digest::of(token.as_bytes());
        let owner = find_owner(&self.views.borrow(), name, digest);
        owner.or_else(|| self.owner_of_session(digest))
    }

    fn owner_of_session(&self, id: Digest) -> Option<Person> {
        let session = self.sessions.as_ref()?.get(id)?;
        let owner = find_owner(&self.views.borrow(), &session.name, session.token)?;
        Some(Person { session: Some(id), ..owner })
    }

    fn is_still_valid(&self, person: &Person) -> bool {
        match (person.session, person.token) {
            (Some(id), _) => self.owner_of_session(id).is_some(),
            (None, token) => {
                token.is_none_or(|it| find_owner(&self.views.borrow(), &person.name, it).is_some())
            }
        }
    }

    fn missing_role(&self, person: &Person, needed: Role) -> ApiError {
        const NAMES_MAX: usize = 5;
        let view = self.views.borrow();
        let tokens = view.objects.iter::<AccessToken>();
        let administrators =
            tokens.filter(|(_, it)| it.role == Role::Admin && wall() < it.expires_at);
        let names: Vec<&str> = administrators.map(|(name, _)| name).take(NAMES_MAX).collect();
        let helpers = match names.as_slice() {
            [] => "an administrator of a node".to_owned(),
            names => names.join(" or "),
        };
        let Person { name, role, .. } = person;
        let text = format!(
            "this needs the role {needed}, and {name} has the role {role}\n{helpers} can create \
             another token: conduct token create NAME --role {needed}"
        );
        ApiError::new(StatusCode::FORBIDDEN, "role", text)
    }

    /// Ends an event stream as soon as its token is revoked or expires, or its session ends.
    fn end_with_token(self: Arc<AccessRules>, response: Response, owner: Person) -> Response {
        let mut views = self.views.clone();
        let invalid = async move {
            while self.is_still_valid(&owner) {
                if let Ok(Err(_)) = timeout(EXPIRY_CHECK_INTERVAL, views.changed()).await {
                    // The daemon stops.
                    return;
                }
            }
        };
        response.map(|body| Body::from_stream(body.into_data_stream().take_until(invalid)))
    }

    /// Refuses web pages of others, and names that this node does not have.
    fn check_page(&self, ends: Ends, uri: &Uri, headers: &HeaderMap) -> Result<(), ApiError> {
        let local = ends.destination.ip().to_canonical();
        let mut hosts = headers.get_all(header::HOST).iter();
        let host = hosts.next().map(|host| host.to_str().unwrap_or_default());
        if hosts.next().is_some() {
            return Err(ApiError::malformed("a request names one host"));
        }
        // Requests of web pages always name a host, so one without any is not from a page.
        let named = host.into_iter().chain(uri.authority().map(Authority::as_str));
        let named: Vec<&str> = named.map(|it| split_port(it).0).collect();
        for name in &named {
            // A cloud translates a public address that the node itself does not know.
            let is_translated =
                !local.is_loopback() && name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
            if !is_translated && !self.is_own_name(name, local) {
                let text = "this node does not have this name; use its address";
                return Err(ApiError::new(StatusCode::MISDIRECTED_REQUEST, "host", text));
            }
        }
        // Other pages may link to the console. It does nothing before the person acts.
        let is_link = uri.path() == "/"
            && self.sessions.is_some()
            && headers.get("sec-fetch-mode").is_some_and(|it| it == "navigate");
        if !is_link
            && !self.is_from_own_page(ends, &named, headers)
            && !self.is_from_console_of_member(ends, headers)
        {
            let text = "web pages of others may not call this node";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "origin", text));
        }
        Ok(())
    }

    /// An attacker can make a host name point to this node, but not an address. So the address that
    /// was called is always right, and names have to be known.
    fn is_own_name(&self, name: &str, local: IpAddr) -> bool {
        let bare = name.trim_start_matches('[').trim_end_matches(']');
        if let Ok(ip) = bare.parse::<IpAddr>() {
            let ip = ip.to_canonical();
            // The router passes on what instances send to their gateway.
            let is_gateway =
                matches!((ip, self.range), (IpAddr::V4(ip), Some(range)) if range.contains(ip));
            return ip == local || ((ip.is_loopback() || is_gateway) && local.is_loopback());
        }
        let is_name = |known: &str| known.eq_ignore_ascii_case(name);
        (is_name("localhost") && local.is_loopback()) || self.names.iter().any(|it| is_name(it))
    }

    /// Whether the request is from no web page, or from one that this port served. `named` are the hosts
    /// that the request has called.
    fn is_from_own_page(&self, ends: Ends, named: &[&str], headers: &HeaderMap) -> bool {
        let site = headers.get("sec-fetch-site").map(HeaderValue::as_bytes);
        if !matches!(site, None | Some(b"none" | b"same-origin")) {
            return false;
        }
        let Some(origin) = headers.get(header::ORIGIN) else {
            return true;
        };
        let origin = origin.to_str().unwrap_or_default();
        let Some(("http" | "https", host)) = origin.split_once("://") else {
            return false;
        };
        let local = ends.destination;
        let (name, port) = split_port(host);
        let is_port = port.is_some_and(|port| port == local.port().to_string());
        is_port && (named.contains(&name) || self.is_own_name(name, local.ip().to_canonical()))
    }

    /// Whether the request is from the console of another node, which continues here if that node dies.
    fn is_from_console_of_member(&self, ends: Ends, headers: &HeaderMap) -> bool {
        let origin = headers.get(header::ORIGIN).and_then(|it| it.to_str().ok());
        let Some(("http" | "https", host)) = origin.and_then(|it| it.split_once("://")) else {
            return false;
        };
        let (name, port) = split_port(host);
        let is_member = |ip: IpAddr| {
            // The page of an agent could act with the session of its visitor.
            let view = self.views.borrow();
            let mut cores = view.members.iter().filter(|(key, _)| !view.is_agent(**key));
            cores.any(|(_, it)| it.address.is_some_and(|it| it.ip() == ip))
        };
        self.sessions.is_some()
            && port.is_some_and(|port| port == ends.destination.port().to_string())
            // Several nodes can share a name.
            && (name.trim_matches(['[', ']']).parse().is_ok_and(is_member) || self.names.iter().any(|it| it.eq_ignore_ascii_case(name)))
    }
}

/// Tells browsers that the consoles of other members may call this node (CORS).
pub async fn allow_consoles(
    State(access): State<Arc<AccessRules>>,
    Extension(connection): Extension<Connection>,
    request: Request,
    next: Next,
) -> Response {
    let origin = request.headers().get(header::ORIGIN).cloned();
    let Some(origin) =
        origin.filter(|_| access.is_from_console_of_member(connection.ends, request.headers()))
    else {
        return next.run(request).await;
    };
    let mut response = match request.method() == Method::OPTIONS {
        true => StatusCode::NO_CONTENT.into_response(),
        false => next.run(request).await,
    };
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    for (name, value) in [
        (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
        (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, PUT, POST, DELETE"),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, "authorization, conduct-console, content-type"),
        (header::ACCESS_CONTROL_EXPOSE_HEADERS, "conduct-incomplete"),
        (header::ACCESS_CONTROL_MAX_AGE, "600"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Whether both ends of a connection are on this machine, so that nobody else can read it.
fn is_from_here(ends: Ends) -> bool {
    let source = ends.source.ip().to_canonical();
    source.is_loopback() || source == ends.destination.ip().to_canonical()
}

/// The token of `Bearer`, or the password of `Basic`: old clients can send nothing else.
fn read_token(headers: &HeaderMap) -> Option<String> {
    let authorization = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, value) = authorization.split_once(' ')?;
    let value = value.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.to_owned());
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let pair = String::from_utf8(BASE64_STANDARD.decode(value).ok()?).ok()?;
    let (_, password) = pair.split_once(':')?;
    // People paste their whole login, which ends in the fingerprint of the cluster.
    password.split('@').next().map(str::to_owned)
}

/// Nodes outside the quorum that stored a token learn of it with the next rounds of gossip.
const NEW_TOKEN_TIME: Duration = Duration::from_millis(300);
/// Between two answers to wrong tokens from one address.
const FAILURE_INTERVAL: Duration = Duration::from_millis(100);
/// An address that would have to wait longer is refused at once.
const FAILURE_WAIT_MAX: Duration = Duration::from_secs(10);
/// Addresses that are slowed down at a time.
const FAILING_ADDRESSES_MAX: usize = 1024;

/// When the last answer to a wrong token from each address is due.
#[derive(Debug, Default)]
struct Failures(Mutex<SortedMap<IpAddr, Instant>>);

impl Failures {
    /// When a wrong token that came `now` from this address may be answered.
    fn reserve_answer(&self, source: IpAddr, now: Instant) -> Result<Instant, ApiError> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.retain(|_, due| *due > now);
        let due = last.get(&source).copied().unwrap_or(now) + FAILURE_INTERVAL;
        if due > now + FAILURE_WAIT_MAX {
            let text = "too many wrong tokens come from this address";
            return Err(ApiError::too_many("token", text));
        }
        if last.len() < FAILING_ADDRESSES_MAX || last.contains_key(&source) {
            last.insert(source, due);
        }
        Ok(due)
    }
}

/// Splits `host:port`, where the host may be an IPv6 address in brackets.
fn split_port(host: &str) -> (&str, Option<&str>) {
    match host.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') && !name.is_empty() => (name, Some(port)),
        _ => (host, None),
    }
}

/// Adds headers that keep web pages of others from using a response.
pub async fn protect_response(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        ("x-content-type-options", "nosniff"),
        ("content-security-policy", "default-src 'none'; frame-ancestors 'none'"),
        ("cross-origin-resource-policy", "same-origin"),
        ("cache-control", "no-store"),
    ] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::middleware::from_fn_with_state;
    use conduct_api::AuditQuery;
    use conduct_base::audit::files::AuditFiles;
    use conduct_base::caller::ANYONE;
    use conduct_base::fixtures::view_with_token;
    use conduct_base::node::NodeHandle;
    use conduct_base::state_dir::{Reserve, StateDir};
    use conduct_model::{NodeKey, Wall};
    use conduct_node::{Duty, MemberView};
    use futures_util::TryStreamExt as _;
    use tempfile::TempDir;
    use tower::Service as _;

    use super::*;
    use crate::sessions::SESSION_LIFE;

    const TOKEN: &str = "anna.secret";

    fn view_with(token: &str) -> View {
        view_with_token(Digest::of(token.as_bytes()), Role::Deploy, Wall::from_millis(u64::MAX))
    }

    fn access(names: &[&str], is_anonymous: bool) -> AccessRules {
        let (_, views) = watch::channel(Arc::new(view_with(TOKEN)));
        AccessRules::new(names.iter().map(|&name| name.to_owned()).collect(), is_anonymous, views)
    }

    fn header_map(headers: &[(&'static str, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, value.parse().unwrap());
        }
        map
    }

    fn from_other_machine() -> Connection {
        let (source, destination) = (([10, 0, 0, 9], 50000).into(), ([10, 0, 0, 1], 9005).into());
        Connection { ends: Ends { source, destination }, transport: Transport::Tls }
    }

    /// The control API of the node 10.0.0.1, without its routes.
    struct Api {
        access: Arc<AccessRules>,
        audit: Audit,
        views: watch::Sender<Arc<View>>,
        _folder: TempDir,
    }

    impl Api {
        fn new(view: View) -> Api {
            let folder = tempfile::tempdir().unwrap();
            let reserve = Reserve::new(&StateDir::lock(folder.path()).unwrap());
            let files = AuditFiles::open(folder.path().join("audit"), view.node, reserve).unwrap();
            let (node, ends) = NodeHandle::new(Arc::new(view));
            let mut access = AccessRules::new(vec!["nodes.example".into()], false, node.views());
            access.sessions = Some(Arc::default());
            let audit = Audit::new(files, node, [10, 0, 0, 1].into(), Duty::Both);
            Api { access: Arc::new(access), audit, views: ends.views, _folder: folder }
        }

        /// Calls a route that needs this role, and whose handler gives this answer.
        async fn call(
            &self,
            line: &str,
            headers: &[(&'static str, &str)],
            needed: Option<Role>,
            answer: impl IntoResponse + Clone + Send + Sync + 'static,
        ) -> Response {
            let mut router: Router = Router::new()
                .fallback(move || std::future::ready(answer))
                .layer(from_fn_with_state((Arc::clone(&self.access), needed), admit))
                .layer(from_fn_with_state(Arc::clone(&self.access), allow_consoles))
                .layer(Extension(self.audit.clone()))
                .layer(Extension(from_other_machine()));
            let (method, path) = line.split_once(' ').unwrap();
            let mut request = Request::new(Body::empty());
            *request.method_mut() = method.parse().unwrap();
            *request.uri_mut() = path.parse().unwrap();
            *request.headers_mut() = header_map(headers);
            router.call(request).await.unwrap()
        }
    }

    /// The code of the refusal; nothing for a caller that may call.
    async fn check_from(
        access: &AccessRules,
        (source, local, transport): (&str, &str, Transport),
        headers: &[(&'static str, &str)],
    ) -> &'static str {
        let ends = Ends { source: source.parse().unwrap(), destination: local.parse().unwrap() };
        let uri = "/v2/bundles".parse().unwrap();
        let connection = Connection { ends, transport };
        let checked = access.check(connection, &uri, &header_map(headers), Some(Role::View)).await;
        checked.map_or_else(|refused| refused.code, |_| "")
    }

    async fn check(
        access: &AccessRules,
        local: &str,
        headers: &[(&'static str, &str)],
    ) -> &'static str {
        check_from(access, ("127.0.0.1:50000", local, Transport::Plain), headers).await
    }

    #[tokio::test]
    async fn a_node_accepts_its_address_and_its_configured_names() {
        let access = access(&["node1.example"], true);
        let called = async |local, host| check(&access, local, &[("host", host)]).await;
        for host in [
            "127.0.10.1",
            "127.0.10.1:9005",
            "localhost:9005",
            "[::1]",
            "[::1]:9005",
            "Node1.Example",
        ] {
            assert_eq!(called("127.0.10.1:9005", host).await, "", "{host}");
        }
        for host in
            ["evil.com", "evil.com:9005", "10.0.0.1", "0.0.0.0:9005", "localhost.evil.com", ""]
        {
            assert_eq!(called("127.0.10.1:9005", host).await, "host", "{host}");
        }
        assert_eq!(called("10.0.0.1:9005", "10.0.0.1").await, "");
        assert_eq!(called("10.0.0.1:9005", "localhost").await, "host");
        let translated = async |origin| {
            check(&access, "10.0.0.1:9005", &[("host", "203.0.113.1:9005"), ("origin", origin)])
                .await
        };
        assert_eq!(translated("https://203.0.113.1:9005").await, "");
        assert_eq!(translated("https://203.0.113.2:9005").await, "origin");
        assert_eq!(check(&access, "127.0.0.1:9005", &[]).await, "");
        let two = [("host", "localhost"), ("host", "localhost")];
        assert_eq!(check(&access, "127.0.0.1:9005", &two).await, "malformed");
    }

    #[tokio::test]
    async fn web_pages_of_others_are_refused() {
        let access = access(&[], true);
        let from = async |name, value| {
            let host = ("host", "127.0.0.1:9005");
            check(&access, "127.0.0.1:9005", &[host, (name, value)]).await
        };
        for origin in [
            "http://evil.com",
            "null",
            "http://127.0.0.1",
            "http://127.0.0.1:3000",
            "http://localhost:9005.evil.com",
            "file://",
        ] {
            assert_eq!(from("origin", origin).await, "origin", "{origin}");
        }
        for site in ["cross-site", "same-site"] {
            assert_eq!(from("sec-fetch-site", site).await, "origin", "{site}");
        }
        assert_eq!(from("origin", "http://127.0.0.1:9005").await, "");
        assert_eq!(from("origin", "http://localhost:9005").await, "");
        assert_eq!(from("sec-fetch-site", "none").await, "");
    }

    #[test]
    fn web_pages_of_others_may_link_only_to_the_console() {
        for (has_console, path, mode, is_allowed) in [
            (true, "/", "navigate", true),
            (true, "/", "cors", false),
            (true, "/v2/bundles", "navigate", false),
            (false, "/", "navigate", false),
        ] {
            let mut access = access(&[], false);
            access.sessions = has_console.then(Arc::default);
            let headers = header_map(&[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", mode)]);
            let (ends, uri) = (from_other_machine().ends, Uri::from_static(path));
            let checked = access.check_page(ends, &uri, &headers);
            assert_eq!(checked.is_ok(), is_allowed, "{has_console} {path} {mode}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_console_of_a_core_node_may_call_and_that_of_an_agent_may_not() {
        let mut view = view_with(TOKEN);
        for (host, duty) in [(2, Duty::Core), (3, Duty::Agent)] {
            let (address, duty) = (Some(([10, 0, 0, host], 9004).into()), Some(duty));
            let member = MemberView { address, duty, ..view.members[&view.node].clone() };
            view.members.insert(NodeKey::from_digest(Digest::of(&[host])), member);
        }
        let api = Api::new(view);
        for (line, origin, status) in [
            ("OPTIONS /", "https://10.0.0.2:9005", 204),
            ("GET /", "https://10.0.0.2:9005", 200),
            ("GET /", "https://nodes.example:9005", 200),
            ("GET /", "https://10.0.0.2:3000", 403),
            ("GET /", "https://10.0.0.3:9005", 403),
            ("GET /", "https://10.0.0.4:9005", 403),
        ] {
            let headers = [("origin", origin), ("sec-fetch-site", "cross-site")];
            let response = api.call(line, &headers, ANYONE, "data").await;
            assert_eq!(response.status().as_u16(), status, "{line} {origin}");
            let allowed = response.headers().get(header::ACCESS_CONTROL_ALLOW_ORIGIN);
            assert_eq!(allowed.is_some_and(|it| it == origin), status != 403, "{line} {origin}");
        }
        api.audit.close().await;
    }

    #[tokio::test]
    async fn other_machines_need_https_and_everybody_needs_a_token() {
        let access = access(&[], false);
        let (node, other) = ("10.0.0.1:9005", "10.0.0.2:50000");
        for (source, transport, expected) in [
            (other, Transport::Plain, "https"),
            (other, Transport::Tls, "token"),
            // The node calls itself.
            ("10.0.0.1:50000", Transport::Plain, "token"),
            ("127.0.0.1:50000", Transport::Plain, "token"),
            (other, Transport::Socket { user: 0 }, ""),
        ] {
            let found = check_from(&access, (source, node, transport), &[]).await;
            assert_eq!(found, expected, "{source} {transport:?}");
        }
    }

    #[test]
    fn a_token_is_accepted_in_two_forms() {
        let read = |value: &str| {
            read_token(&HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]))
        };
        let token = Some("open sesame".to_owned());
        assert_eq!(read("Bearer open sesame"), token);
        // `conduct:open sesame`
        assert_eq!(read("Basic Y29uZHVjdDpvcGVuIHNlc2FtZQ=="), token);
        assert_eq!(read("Digest open sesame"), None);
    }

    #[test]
    fn an_address_gets_ten_answers_a_second_to_wrong_tokens_and_others_do_not_wait() {
        let failures = Failures::default();
        let (one, other) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let now = Instant::now();
        let wait = |source| Some(failures.reserve_answer(source, now).ok()? - now);
        for answers in 1..=100 {
            assert_eq!(wait(one), Some(answers * FAILURE_INTERVAL));
        }
        assert_eq!(wait(one), None);
        assert_eq!(wait(other), Some(FAILURE_INTERVAL));
    }

    #[test]
    fn only_so_many_addresses_are_slowed_down_and_each_makes_room_when_it_is_answered() {
        let (failures, now) = (Failures::default(), Instant::now());
        for number in 0..FAILING_ADDRESSES_MAX as u32 {
            failures.reserve_answer(number.to_be_bytes().into(), now).unwrap();
        }
        let is_slowed_down = |now| {
            let due = || failures.reserve_answer([10, 0, 0, 1].into(), now).unwrap();
            let first = due();
            first < due()
        };
        assert!(!is_slowed_down(now));
        assert!(is_slowed_down(now + FAILURE_INTERVAL));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_token_has_300_ms_to_arrive_and_a_wrong_one_is_refused_after_400_ms() {
        for (headers, expected) in [
            (&[("authorization", "Bearer anna.new")][..], ("", 350)),
            (&[("authorization", "Bearer anna.wrong")][..], ("token", 400)),
            (&[][..], ("token", 0)),
        ] {
            let (new_views, views) = watch::channel(Arc::new(view_with(TOKEN)));
            let (access, begun) = (AccessRules::new(Vec::new(), false, views), Instant::now());
            let answer = async {
                let code = check(&access, "127.0.0.1:9005", headers).await;
                (code, begun.elapsed().as_millis())
            };
            let gossip = async {
                sleep_until(begun + Duration::from_millis(300)).await;
                new_views.send_replace(Arc::new(view_with("anna.new")));
            };
            let (answer, ()) = tokio::join!(answer, gossip);
            assert_eq!(answer, expected, "{headers:?}");
        }
    }

    #[tokio::test]
    async fn an_event_stream_ends_with_its_session_or_token_and_a_download_does_not() {
        let api = Api::new(view_with(TOKEN));
        let open = async |token: &str, kind: &'static str| {
            let login = format!("Bearer {token}");
            let headers = [("authorization", login.as_str())];
            let answer = ([(header::CONTENT_TYPE, kind)], "data");
            api.call("GET /", &headers, Some(Role::View), answer).await.into_body()
        };
        let read = async |body: Body| axum::body::to_bytes(body, 1024).await.unwrap();
        let sessions = api.access.sessions.as_ref().unwrap();
        let session = sessions.delegate("anna", Digest::of(TOKEN.as_bytes()), SESSION_LIFE);
        assert_eq!(read(open(&session.token, "text/event-stream").await).await, "data");
        assert_eq!(read(open(TOKEN, "text/event-stream").await).await, "data");

        let stream = open(&session.token, "text/event-stream").await;
        drop(session);
        assert_eq!(read(stream).await, "");

        let stream = open(TOKEN, "text/event-stream").await;
        let download = open(TOKEN, "application/zip").await;
        api.views.send_replace(Arc::new(view_with("anna.new")));
        assert_eq!(read(stream).await, "");
        assert_eq!(read(download).await, "data");
    }

    #[test]
    fn a_caller_without_the_role_is_sent_only_to_administrators_with_a_valid_token() {
        for (role, expiry_millis, helper) in [
            (Role::Admin, u64::MAX, "anna"),
            (Role::Admin, 0, "an administrator of a node"),
            (Role::Deploy, u64::MAX, "an administrator of a node"),
        ] {
            let view = view_with_token(Digest::of(b"anna"), role, Wall::from_millis(expiry_millis));
            let access = AccessRules::new(Vec::new(), false, watch::channel(Arc::new(view)).1);
            let text = access.missing_role(&Person::anyone(Role::View), Role::Logs).text;
            assert!(text.contains(&format!("\n{helper} can create")), "{text}");
        }
    }

    // The paused clock keeps `close` waiting for a slow disk.
    #[tokio::test(start_paused = true)]
    async fn a_failed_change_or_web_socket_is_recorded_and_a_failed_read_is_not() {
        let (api, login) = (Api::new(view_with(TOKEN)), format!("Bearer {TOKEN}"));
        for (line, name, needed) in [
            ("GET /read", "accept", Some(Role::View)),
            ("GET /socket", "sec-websocket-key", Some(Role::View)),
            ("PUT /change", "accept", Some(Role::View)),
            ("PUT /start-signal", "accept", ANYONE),
        ] {
            let headers = [("authorization", login.as_str()), (name, "any")];
            api.call(line, &headers, needed, ApiError::not_found("nothing")).await;
        }
        api.audit.close().await;
        let batches = api.audit.read(AuditQuery::default()).await.unwrap().batches;
        let entries = batches.try_concat().await.unwrap();
        let mut found = Vec::from_iter(entries.iter().map(|it| (&*it.by, &*it.request)));
        found.sort_unstable();
        assert_eq!(found, [("anna", "GET /socket"), ("anna", "PUT /change")]);
    }

    #[test]
    fn a_refusal_is_recorded_once_and_without_texts_that_can_quote_the_request() {
        let denied = ApiError::new(StatusCode::FORBIDDEN, "role", "reason\nadvice");
        let recorded = ApiError { is_recorded: true, ..denied.clone() };
        let quoting = ApiError::conflict("password");
        // What is recorded for a read, and for a change.
        for (response, expected) in [
            (denied.into_response(), ["role: reason"; 2]),
            (recorded.into_response(), [""; 2]),
            (quoting.into_response(), ["", "conflict: 409 Conflict (conflict)"]),
            (StatusCode::BAD_REQUEST.into_response(), ["", "malformed: 400 Bad Request"]),
            (StatusCode::OK.into_response(), [""; 2]),
        ] {
            let found = [false, true].map(|is_change| {
                let refusal = refusal(&response, is_change);
                refusal.map(|(code, reason)| format!("{code}: {reason}")).unwrap_or_default()
            });
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn the_same_name_is_the_same_request_of_one_token() {
        let of = |token: &[u8], name: &str| {
            let header = ("idempotency-key".parse().unwrap(), name.parse().unwrap());
            request_id(&HeaderMap::from_iter([header]), Some(Digest::of(token)))
        };
        let named = |name: &str| of(b"anna", name);
        assert_ne!(named("deploy 7"), of(b"bert", "deploy 7"));
        assert_eq!(named("deploy 7"), named("\"deploy 7\""));
        assert_ne!(named("deploy 7"), named("deploy 8"));
        assert_ne!(named(""), named(""));
        let uuid = "123e4567-e89b-42d3-a456-426614174000";
        assert_eq!(named(uuid).to_string(), uuid);
    }
}
