//! Finds the route of a request, and the path that the instance sees.

use conduct_model::{HttpRule, PathMatch, Rewrite, RewritePart};
use regex::bytes::{Captures, Regex, RegexBuilder};

use crate::table::{HttpRoute, RoutingTable};

/// Memory of one compiled expression. Those of descriptors are limited to far less than this.
const REGEX_BYTES_MAX: usize = 16 << 20;

/// The HTTP routes of a table, compiled for searching.
#[derive(Debug, Default)]
pub struct Router {
    routes: Vec<CompiledRoute>,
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
        Router { routes: table.http.iter().map(compile).collect() }
    }

    /// The first route that matches. `host` has no port, `path` no query.
    pub fn find(&self, method: &str, host: &str, path: &str) -> Option<RouteMatch> {
        self.routes.iter().enumerate().find_map(|(index, route)| {
            let path = route.match_request(method, host, path)?;
            Some(RouteMatch { route: index, path })
        })
    }
}

impl CompiledRoute {
    /// The rewritten path, if there is a rewrite, of a request that matches.
    fn match_request(&self, method: &str, host: &str, path: &str) -> Option<Option<String>> {
        let CompiledRoute { rule, regex } = self;
        let is_same_method = rule.method().is_none_or(|known| known.as_str() == method);
        if !is_same_method || !rule.host().is_none_or(|known| known.matches(host)) {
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
