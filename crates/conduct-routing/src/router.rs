//! Finds the route of a request, and the path that the instance sees.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;

use conduct_model::{HttpRule, PathMatch, Rewrite, RewritePart};
use regex::bytes::{Captures, Regex, RegexBuilder};

use crate::table::{HttpRoute, RoutingTable};

/// Memory of one compiled expression. Those of descriptors are limited to far less than this.
const REGEX_BYTES_MAX: usize = 16 << 20;

/// The HTTP routes of a table, compiled for searching. Only expressions are tried one by one.
#[derive(Debug, Default)]
pub struct Router {
    routes: Vec<CompiledRoute>,
    by_host: BTreeMap<String, Paths>,
    /// By the ending of a wildcard, with its dot.
    by_ending: BTreeMap<String, Paths>,
    any_host: Paths,
    has_protected: bool,
}

/// The routes for one pattern of hosts. Each list is in the order of the table.
#[derive(Debug, Default)]
struct Paths {
    exact: BTreeMap<String, Vec<usize>>,
    regexes: Vec<usize>,
    /// By the length of the prefix.
    prefixes: BTreeMap<usize, BTreeMap<String, Vec<usize>>>,
    /// Rules without a host, which may be another team's, get none of its requests and cookies.
    is_domain: bool,
}

impl Paths {
    /// The routes that may match, in the order of the table.
    fn candidates(&self, path: &str) -> impl Iterator<Item = &usize> {
        let prefixes = self.prefixes.iter().rev();
        let prefixes = prefixes.filter_map(move |(length, all)| all.get(path.get(..*length)?));
        self.exact.get(path).into_iter().flatten().chain(&self.regexes).chain(prefixes.flatten())
    }
}

#[derive(Debug)]
struct CompiledRoute {
    rule: HttpRule,
    /// None if the rule has no expression.
    regex: Option<Regex>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouteMatch {
    /// Index in [`RoutingTable::http`].
    pub route: usize,
    /// The path for the instance, if it differs from the requested one.
    pub path: Option<String>,
}

impl Router {
    pub fn new(table: &RoutingTable) -> Router {
        let compile = |route: &HttpRoute| {
            let rule = route.rule.clone();
            let regex = match rule.matcher() {
                // Bytes and not letters: that is how HAProxy reads paths.
                PathMatch::Regex(regex) => RegexBuilder::new(regex.as_str())
                    .unicode(false)
                    .size_limit(REGEX_BYTES_MAX)
                    .build()
                    .ok(),
                PathMatch::Exact(_) | PathMatch::Prefix(_) => None,
            };
            CompiledRoute { rule, regex }
        };
        let mut router =
            Router { routes: table.http.iter().map(compile).collect(), ..Router::default() };
        for (index, HttpRoute { rule, .. }) in table.http.iter().enumerate() {
            router.has_protected |= rule.options().is_protected();
            let paths = match rule.host().map(|it| (it, it.suffix())) {
                Some((_, Some(ending))) => router.by_ending.entry(ending.to_owned()).or_default(),
                Some((host, None)) => router.by_host.entry(host.to_string()).or_default(),
                None => &mut router.any_host,
            };
            paths.is_domain |= rule.options().https;
            let list = match rule.matcher() {
                PathMatch::Exact(path) => paths.exact.entry(path.to_string()).or_default(),
                PathMatch::Regex(_) => &mut paths.regexes,
                PathMatch::Prefix(path) => {
                    let of_length = paths.prefixes.entry(path.as_str().len()).or_default();
                    of_length.entry(path.to_string()).or_default()
                }
            };
            list.push(index);
        }
        router
    }

    /// The first route that matches. `host` has no port, `path` no query.
    pub fn find(&self, method: &str, host: &str, path: &str) -> Option<RouteMatch> {
        self.find_among((method, host, path), |_| true)
    }

    fn find_among(
        &self,
        (method, host, path): (&str, &str, &str),
        counts: impl Fn(&HttpRule) -> bool,
    ) -> Option<RouteMatch> {
        let host = match host.strip_suffix('.').unwrap_or(host) {
            host if host.bytes().any(|it| it.is_ascii_uppercase()) => {
                host.to_ascii_lowercase().into()
            }
            host => Cow::Borrowed(host),
        };
        let is_domain = Cell::new(false);
        let find_in = |paths: &Paths| {
            is_domain.set(is_domain.get() || paths.is_domain);
            paths.candidates(path).filter(|it| counts(&self.routes[**it].rule)).find_map(|&route| {
                Some(RouteMatch { route, path: self.routes[route].match_request(method, path)? })
            })
        };
        let by_ending = || {
            let dots = host.match_indices('.').filter(|(at, _)| *at > 0);
            dots.filter_map(|(at, _)| self.by_ending.get(&host[at..])).find_map(find_in)
        };
        (self.by_host.get(&*host).and_then(find_in))
            .or_else(|| (!self.by_ending.is_empty()).then(by_ending).flatten())
            .or_else(|| (!is_domain.get()).then(|| find_in(&self.any_host)).flatten())
    }

    /// Whether a path leads upwards where that could reach a protected one. Servers differ in where it ends.
    pub fn is_risky(&self, path: &str) -> bool {
        self.has_protected && segments(&decoded(path)).any(|it| it == "..")
    }

    /// The protected routes whose requests a server may take this one for. Many servers read
    /// `//admin`, `/./%61dmin` and `/Admin` as `/admin`, and `HEAD` as `GET`.
    pub fn find_protected(&self, method: &str, host: &str, path: &str) -> Vec<usize> {
        if !self.has_protected {
            return Vec::new();
        }
        let normal = normal_path(path);
        let paths = [path, &normal, &normal.to_ascii_lowercase(), normal.trim_end_matches('/')];
        let methods = [Some(method), (method == "HEAD").then_some("GET")].into_iter().flatten();
        let found = methods.flat_map(|method| paths.map(|path| self.find(method, host, path)));
        // An expression such as `\.html$` comes before `/admin`, and is not meant to open it.
        let is_below_top =
            |it: &HttpRule| matches!(it.matcher(), PathMatch::Prefix(it) if it.as_str() != "/");
        let is_by_regex =
            self.find(method, host, path).is_some_and(|it| self.routes[it.route].regex.is_some());
        let hidden = is_by_regex.then(|| self.find_among((method, host, &normal), is_below_top));
        let mut routes: Vec<usize> = found.chain(hidden).flatten().map(|it| it.route).collect();
        routes.retain(|it| self.routes[*it].rule.options().is_protected());
        routes.sort_unstable();
        routes.dedup();
        routes
    }
}

fn decoded(path: &str) -> String {
    let mut pieces = path.split('%');
    let mut decoded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.get(..2).and_then(|it| u8::from_str_radix(it, 16).ok()).filter(u8::is_ascii) {
            Some(byte) => decoded.extend([char::from(byte)].into_iter().chain(piece[2..].chars())),
            None => decoded.extend(["%", piece]),
        }
    }
    decoded
}

/// Without their parameters.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split(['/', '\\']).filter_map(|it| it.split(';').next())
}

/// Without escapes, empty segments, single dots and parameters.
fn normal_path(path: &str) -> String {
    let (decoded, is_empty) = (decoded(path), |it: &str| matches!(it, "" | "."));
    let mut kept: Vec<&str> = segments(&decoded).filter(|it| !is_empty(it)).collect();
    kept.extend(segments(&decoded).last().is_some_and(is_empty).then_some(""));
    format!("/{}", kept.join("/"))
}

impl CompiledRoute {
    /// The rewritten path, if there is a rewrite, of a request that matches.
    fn match_request(&self, method: &str, path: &str) -> Option<Option<String>> {
        let CompiledRoute { rule, regex } = self;
        if rule.method().is_some_and(|known| known.as_str() != method) {
            return None;
        }
        let rewrite = rule.rewrite();
        match rule.matcher() {
            PathMatch::Exact(known) => {
                (known.as_str() == path).then(|| rewrite.map(ToString::to_string))
            }
            PathMatch::Prefix(prefix) => {
                let rest = path.strip_prefix(prefix.as_str())?;
                Some(rewrite.map(|rewrite| replace_prefix(rewrite.as_str(), rest)))
            }
            PathMatch::Regex(_) => {
                let groups = regex.as_ref()?.captures(path.as_bytes())?;
                Some(rewrite.map(|rewrite| insert_groups(rewrite, &groups)))
            }
        }
    }
}

/// Joins both parts with one slash where both have one.
fn replace_prefix(prefix: &str, rest: &str) -> String {
    let rest = match rest.strip_prefix('/') {
        Some(behind) if prefix.ends_with('/') => behind,
        _ => rest,
    };
    format!("{prefix}{rest}")
}

fn insert_groups(rewrite: &Rewrite, groups: &Captures<'_>) -> String {
    let mut path = String::new();
    for part in rewrite.parts() {
        match part {
            RewritePart::Text(text) => path.push_str(text),
            RewritePart::Group(number) => {
                let group = groups.get(usize::from(number)).map(|group| group.as_bytes());
                path.push_str(&String::from_utf8_lossy(group.unwrap_or_default()));
            }
        }
    }
    if !path.starts_with('/') {
        path.insert(0, '/');
    }
    path
}
