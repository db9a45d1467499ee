//! Writes the configuration.
//!
//! Operators read it too: its order is stable, each route has a comment, and names say to which
//! endpoint they belong. Whatever comes from a descriptor has a type without syntax of HAProxy and is
//! quoted besides, so no bundle can add a line of its own.

use std::fmt::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::ops::Range;
use std::str::FromStr;

use conduct_model::{
    BundleName, Digest, HttpRule, PathMatch, Rate, RateLimit, RewritePart, SortedMap, SortedSet,
};
use conduct_routing::{EndpointId, HttpRoute, RequestPattern, RoutingTable, Share};

/// Requests that an instance gets at a time. More wait in HAProxy.
const INSTANCE_REQUESTS_MAX: u32 = 1024;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    pub bind_host: IpAddr,
    pub http_port: NonZeroU16,
    pub tls: Option<Tls>,
    /// Connections begin with a header of the PROXY protocol.
    pub accept_proxy: bool,
    /// Ports whose instances get a header of the PROXY protocol.
    pub send_proxy: SortedSet<NonZeroU16>,
    /// Passes `X-Forwarded-…` headers of callers on instead of replacing them.
    pub trust_forwarded: bool,
    /// Endpoints that ask for a name and a password.
    pub users: SortedMap<EndpointId, Vec<User>>,
    /// Where the statistics page is.
    pub stats: Option<SocketAddr>,
    /// The socket for commands to the running process.
    pub admin_socket: Quotable,
    /// HAProxy derives from it how many connections it accepts.
    pub file_descriptors_max: u32,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tls {
    pub port: NonZeroU16,
    /// A file with the certificate, its chain and its key.
    pub certificate: Quotable,
}

/// Someone who may call an endpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    name: Quotable,
    password: Quotable,
}

/// A text of the operator that can stand between single quotes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Quotable(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    #[error("it is empty")]
    Empty,
    #[error("it contains {0:?}")]
    Character(char),
    #[error("it has {0} characters, at most {CHARS_MAX} are allowed")]
    TooLong(usize),
    #[error("a user name is a word without a colon")]
    UserName,
}

const CHARS_MAX: usize = 1024;

impl Settings {
    pub fn new(bind_host: IpAddr, admin_socket: Quotable) -> Settings {
        const HTTP_PORT: NonZeroU16 = NonZeroU16::new(9000).expect("9000 is not 0");
        Settings {
            bind_host,
            http_port: HTTP_PORT,
            tls: None,
            accept_proxy: false,
            send_proxy: SortedSet::new(),
            trust_forwarded: false,
            users: SortedMap::new(),
            stats: None,
            admin_socket,
            file_descriptors_max: 20_000,
        }
    }

    /// The ports that no bundle gets.
    pub fn reserved_ports(&self) -> SortedSet<NonZeroU16> {
        let tls = self.tls.iter().map(|tls| tls.port);
        let stats = self.stats.and_then(|stats| NonZeroU16::new(stats.port()));
        tls.chain(stats).chain([self.http_port]).collect()
    }
}

impl User {
    /// `password` is plain or a hash as `crypt(3)` writes it (`$5$…`, `$6$…`).
    pub fn new(name: &str, password: &str) -> Result<User, SettingError> {
        if !name.chars().all(|c| c.is_ascii_graphic() && c != ':') {
            return Err(SettingError::UserName);
        }
        Ok(User { name: name.parse()?, password: password.parse()? })
    }
}

impl Quotable {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Quotable {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Quotable, SettingError> {
        let count = text.chars().count();
        match text.chars().find(|c| *c == '\'' || c.is_control()) {
            _ if text.is_empty() => Err(SettingError::Empty),
            _ if count > CHARS_MAX => Err(SettingError::TooLong(count)),
            Some(found) => Err(SettingError::Character(found)),
            None => Ok(Quotable(text.to_owned())),
        }
    }
}

/// The whole configuration.
pub fn render(table: &RoutingTable, settings: &Settings) -> String {
    let mut text = format!(
        "# Generated from the state of the cluster. Changes made here are overwritten.

global
    log stdout format raw local0 info
    fd-hard-limit {descriptors}
    stats socket {socket} mode 600 level admin expose-fd listeners
    hard-stop-after 60s
    ssl-default-bind-options ssl-min-ver TLSv1.2 no-tls-tickets
    ssl-default-bind-ciphers ECDHE+AESGCM:ECDHE+CHACHA20
    ssl-default-bind-ciphersuites TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256

defaults
    mode http
    log global
    option dontlognull
    timeout connect 5s
    timeout client 50s
    timeout server 50s
    timeout queue 5s
    timeout http-request 10s
    timeout http-keep-alive 50s
    timeout client-fin 10s
    timeout tunnel 1h
    # One more try, at another instance.
    retries 1
    option redispatch 1
    balance roundrobin

",
        descriptors = settings.file_descriptors_max,
        socket = quoted(settings.admin_socket.as_str()),
    );
    text += &render_routes(table, settings);
    if let Some(address) = settings.stats {
        text += &format!(
            "frontend statistics
    bind {address}
    stats enable
    stats uri /
    stats refresh 10s
"
        );
    }
    text
}

/// Only the sections that follow from the routing table.
pub fn render_routes(table: &RoutingTable, settings: &Settings) -> String {
    let mut text = String::new();
    write_routes(&mut text, table, settings).expect("a String accepts every text");
    text
}

fn write_routes(text: &mut String, table: &RoutingTable, settings: &Settings) -> fmt::Result {
    for clash in &table.clashes {
        writeln!(text, "# Left out: {clash}")?;
    }
    let has_route =
        |endpoint: &EndpointId| table.http.iter().any(|route| route.endpoint == *endpoint);
    for (endpoint, users) in settings.users.iter().filter(|(endpoint, _)| has_route(endpoint)) {
        writeln!(text, "userlist {}-users", section_name(endpoint))?;
        for User { name, password } in users {
            let is_hash = password.as_str().starts_with('$');
            let keyword = if is_hash { "password" } else { "insecure-password" };
            let (name, password) = (quoted(name.as_str()), quoted(password.as_str()));
            writeln!(text, "    user {name} {keyword} {password}")?;
        }
        writeln!(text)?;
    }

    let mut counts: SortedMap<&EndpointId, u32> = SortedMap::new();
    let mut backends = String::new();
    write_http_frontend(text, settings)?;
    for route in &table.http {
        let count = counts.entry(&route.endpoint).or_default();
        *count += 1;
        let name = section_name(&route.endpoint);
        let (acl, backend) = (format!("{name}-acl-{count}"), format!("{name}-backend-{count}"));
        write_rule(text, route, &acl, &backend)?;

        writeln!(backends, "backend {backend}")?;
        if settings.users.contains_key(&route.endpoint) {
            let users = format!("{name}-users");
            writeln!(
                backends,
                "    http-request auth realm {users} unless {{ http_auth({users}) }}"
            )?;
        }
        if let Some(limit) = table.rate_limits.get(&route.endpoint.bundle) {
            write_rate_limit(&mut backends, &route.endpoint.bundle, limit, settings)?;
        }
        // A request that may be repeated goes to another instance if the first goes away.
        backends += "    retry-on conn-failure empty-response\n";
        backends += "    http-request disable-l7-retry unless { method GET HEAD OPTIONS TRACE PUT DELETE }\n";
        write_rewrite(&mut backends, &route.rule)?;
        if table.is_sticky(&route.instances) {
            write_stickiness(&mut backends, &table.split(&route.instances))?;
        }
        write_instances(&mut backends, table, &route.instances, "")?;
    }
    *text += "    default_backend no-route\n\nbackend no-route\n    http-request return status 404 \
              content-type text/plain string 'no service answers this request'\n\n";
    *text += &backends;
    for (bundle, limit) in &table.rate_limits {
        for (_, name, rate) in counters(bundle, limit) {
            let period = rate.period().as_millis();
            writeln!(
                text,
                "backend {name}\n    stick-table type ipv6 size 50k expire {}ms store gpc0_rate({period}ms)\n",
                2 * period
            )?;
        }
    }

    let accept = if settings.accept_proxy { " accept-proxy" } else { "" };
    for (port, route) in &table.tcp {
        let send = if settings.send_proxy.contains(port) { " send-proxy-v2" } else { "" };
        let address = SocketAddr::new(settings.bind_host, port.get());
        let endpoint = &route.endpoint;
        let backend = format!("{}-tcp-{port}", section_name(endpoint));
        write!(
            text,
            "# port {port} goes to {endpoint}
frontend tcp-{port}
    mode tcp
    option tcplog
    timeout client 1h
    bind {address}{accept}
    default_backend {backend}

backend {backend}
    mode tcp
    timeout server 1h
"
        )?;
        write_instances(text, table, &route.instances, send)?;
    }
    Ok(())
}

/// The number of the sticky counter, the name of its table, and its limit.
fn counters(bundle: &BundleName, limit: &RateLimit) -> impl Iterator<Item = (usize, String, Rate)> {
    let name = &Digest::of(bundle.as_str().as_bytes()).to_string()[..12];
    let rates =
        [("client", limit.per_client), ("service", limit.per_service)].into_iter().enumerate();
    let counters = rates
        .filter_map(|(number, (kind, rate))| Some((number, format!("limit-{name}-{kind}"), rate?)));
    counters.collect::<Vec<_>>().into_iter()
}

/// Refused requests do not count, as in the embedded ingress.
fn write_rate_limit(
    text: &mut String,
    bundle: &BundleName,
    limit: &RateLimit,
    settings: &Settings,
) -> fmt::Result {
    if settings.trust_forwarded {
        *text += "    http-request set-var(txn.client) req.hdr_ip(X-Forwarded-For,-1)\n";
    }
    *text += "    http-request set-var(txn.client) src unless { var(txn.client) -m found }\n";
    for (number, table, rate) in counters(bundle, limit) {
        let key = ["var(txn.client),ipmask(32,64)", "ipv6(::)"][number];
        let wait = rate.period().as_millis().div_ceil(u64::from(rate.requests.get()) * 1_000);
        writeln!(text, "    http-request track-sc{number} {key} table {table}")?;
        writeln!(
            text,
            "    http-request return status 429 content-type text/plain string 'too many requests; try again later' \
             hdr Retry-After {wait} if {{ sc_gpc0_rate({number}) ge {} }}",
            rate.requests
        )?;
    }
    counters(bundle, limit)
        .try_for_each(|(number, ..)| writeln!(text, "    http-request sc-inc-gpc0({number})"))
}

fn write_http_frontend(text: &mut String, settings: &Settings) -> fmt::Result {
    let accept = if settings.accept_proxy { " accept-proxy" } else { "" };
    let http = SocketAddr::new(settings.bind_host, settings.http_port.get());
    writeln!(text, "frontend default-http-frontend\n    bind {http}{accept}")?;
    if let Some(Tls { port, certificate }) = &settings.tls {
        let https = SocketAddr::new(settings.bind_host, port.get());
        let certificate = quoted(certificate.as_str());
        writeln!(text, "    bind {https} ssl crt {certificate} alpn h2,http/1.1{accept}")?;
    }
    // With `idle-close-on-response`, a caller that sends another request on its connection while the
    // file is loaded gets its response.
    *text += "    option httplog\n    option idle-close-on-response\n    \
              http-request return status 405 if METH_CONNECT\n";
    // `/public/../internal` would reach a path that has no route.
    let parent_segment = r"(/|\\|%2f|%5c)(\.|%2e){2}(/|\\|;|%2f|%5c|%3b|$)";
    writeln!(text, "    http-request return status 400 if {{ path_reg -i '{parent_segment}' }}")?;
    if settings.trust_forwarded {
        *text += "    option forwardfor\n";
    } else {
        for header in [
            "X-Forwarded-For",
            "X-Forwarded-Proto",
            "X-Forwarded-Host",
            "X-Forwarded-Port",
            "Forwarded",
        ] {
            writeln!(text, "    http-request del-header {header}")?;
        }
        *text += "    http-request set-header X-Forwarded-For %[src]\n";
    }
    for (header, value, condition) in [
        ("X-Forwarded-Proto", "https", "{ ssl_fc }"),
        ("X-Forwarded-Proto", "http", "!{ ssl_fc }"),
        ("X-Forwarded-Host", "%[req.hdr(host)]", "{ req.hdr(host) -m found }"),
        ("X-Forwarded-Port", "%[dst_port]", "TRUE"),
    ] {
        let is_missing = format!("!{{ req.hdr({header}) -m found }}");
        writeln!(text, "    http-request set-header {header} {value} if {condition} {is_missing}")?;
    }
    writeln!(text)
}

fn write_rule(text: &mut String, route: &HttpRoute, acl: &str, backend: &str) -> fmt::Result {
    let HttpRoute { rule, endpoint, .. } = route;
    let (criterion, path) = match rule.matcher() {
        PathMatch::Exact(path) => ("path", path.as_str()),
        PathMatch::Prefix(path) => ("path_beg", path.as_str()),
        PathMatch::Regex(regex) => ("path_reg", regex.as_str()),
    };
    writeln!(text, "    # {} goes to {endpoint}", RequestPattern(rule))?;
    writeln!(text, "    acl {acl}-path {criterion} -- {}", quoted(path))?;
    let mut condition = format!("{acl}-path");
    if let Some(host) = rule.host() {
        let (how, name) = host.suffix().map_or(("str", host.as_str()), |suffix| ("end", suffix));
        let name = quoted(name);
        writeln!(text, "    acl {acl}-host req.hdr(host),field(1,:),lower -m {how} -- {name}")?;
        write!(condition, " {acl}-host")?;
    }
    if let Some(method) = rule.method() {
        writeln!(text, "    acl {acl}-method method -- {}", quoted(method.as_str()))?;
        write!(condition, " {acl}-method")?;
    }
    writeln!(text, "    use_backend {backend} if {condition}\n")
}

fn write_rewrite(text: &mut String, rule: &HttpRule) -> fmt::Result {
    let Some(rewrite) = rule.rewrite() else {
        return Ok(());
    };
    let to = without_variables(rewrite.as_str());
    let (from, to) = match rule.matcher() {
        PathMatch::Exact(_) => return writeln!(text, "    http-request set-path {}", quoted(&to)),
        PathMatch::Prefix(prefix) => {
            // Where both parts have the slash between them, one is left.
            let slash = if rewrite.as_str().ends_with('/') { "/?" } else { "" };
            (format!("^{}{slash}(.*)$", escape_regex(prefix.as_str())), format!("{to}\\1"))
        }
        PathMatch::Regex(regex) => {
            let part = |part: RewritePart<'_>| match part {
                RewritePart::Text(text) => without_variables(text),
                RewritePart::Group(number) => format!("\\{number}"),
            };
            let slash = if rewrite.as_str().starts_with('/') { "" } else { "/" };
            let to: String = rewrite.parts().map(part).collect();
            // The whole path is replaced, whichever part of it the expression matches.
            (format!("^.*?(?:{regex}).*$"), format!("{slash}{to}"))
        }
    };
    writeln!(text, "    http-request replace-path {} {}", quoted(&from), quoted(&to))?;
    if !rewrite.as_str().starts_with('/') {
        // The first group may have begun with a slash already.
        *text += "    http-request replace-path '^//(.*)$' '/\\1'\n";
    }
    Ok(())
}

/// Gives each caller a number in a cookie, and each instance a part of the numbers of its release.
fn write_stickiness(text: &mut String, releases: &[(Range<u8>, Vec<SocketAddr>)]) -> fmt::Result {
    let (cookie, attributes) = (Share::COOKIE, Share::COOKIE_ATTRIBUTES);
    write!(
        text,
        "    http-request set-var(txn.kept) req.cook_val({cookie}) if {{ req.cook({cookie}) -m reg '^[0-9]{{1,2}}$' }}
    http-request set-var(txn.number) rand(100)
    http-request set-var(txn.number) var(txn.kept) if {{ var(txn.kept) -m found }}
    http-response add-header Set-Cookie '{cookie}=%[var(txn.number)]; {attributes}' unless {{ var(txn.kept) -m found }}
"
    )?;
    for (numbers, instances) in releases {
        let numbers: Vec<u8> = numbers.clone().collect();
        for (part, instance) in
            numbers.chunks(numbers.len().div_ceil(instances.len()).max(1)).zip(instances)
        {
            let (name, first, last) = (server_name(*instance), part[0], part[part.len() - 1]);
            writeln!(text, "    use-server {name} if {{ var(txn.number) -m int {first}:{last} }}")?;
        }
    }
    Ok(())
}

fn write_instances(
    text: &mut String,
    table: &RoutingTable,
    instances: &SortedSet<SocketAddr>,
    options: &str,
) -> fmt::Result {
    const WEIGHT_MAX: f64 = 256.0;
    let releases = table.split(instances);
    let share =
        |(numbers, part): &(Range<u8>, Vec<SocketAddr>)| numbers.len() as f64 / part.len() as f64;
    let largest = releases.iter().map(share).fold(1.0, f64::max);
    for instance in instances {
        let release = releases.iter().find(|(_, part)| part.contains(instance));
        let weight = release.map(|it| (share(it) / largest * WEIGHT_MAX).round().max(1.0));
        let weight = weight.map(|it| format!(" weight {it}")).unwrap_or_default();
        let name = server_name(*instance);
        let address = SocketAddr::new(instance.ip().to_canonical(), instance.port());
        let limit = INSTANCE_REQUESTS_MAX;
        writeln!(text, "    server {name} {address} maxconn {limit}{weight}{options}")?;
    }
    writeln!(text)
}

/// The beginning of the names of an endpoint's sections. HAProxy accepts fewer characters than names
/// of bundles have; the others are written as `:code:`. No name of a bundle contains a colon.
fn section_name(endpoint: &EndpointId) -> String {
    let mut name = String::new();
    for c in endpoint.bundle.as_str().chars() {
        if c.is_ascii_alphanumeric() || "-_.".contains(c) {
            name.push(c);
        } else {
            name += &format!(":{:x}:", u32::from(c));
        }
    }
    format!("{name}:{}", endpoint.endpoint)
}

/// An instance has the same name in every configuration, so that it can be added to a running process
/// and removed from it.
pub fn server_name(instance: SocketAddr) -> String {
    let ip = match instance.ip().to_canonical() {
        IpAddr::V4(ip) => ip.to_string().replace('.', "-"),
        IpAddr::V6(ip) => ip.to_string().replace(':', "_"),
    };
    format!("s-{ip}-{}", instance.port())
}

/// A word between single quotes, in which only the closing quote has a meaning.
fn quoted(text: &str) -> String {
    assert!(
        !text.contains('\'') && !text.chars().any(char::is_control),
        "types of descriptors and settings allow neither quotes nor control characters"
    );
    format!("'{text}'")
}

/// HAProxy looks for variables behind a percent sign.
fn without_variables(text: &str) -> String {
    text.replace('%', "%%")
}

fn escape_regex(path: &str) -> String {
    let mut regex = String::new();
    for c in path.chars() {
        if !c.is_ascii_alphanumeric() && !"/-_~!&,;=:@%".contains(c) {
            regex.push('\\');
        }
        regex.push(c);
    }
    regex
}
