//! Reads the endpoints of components and their ACLs.

use std::num::NonZeroU16;

use conduct_hocon::{Diagnostic, Entry, Span, Value, nearest_name};
use conduct_model::{
    Acl, BindProtocol, Endpoint, EndpointName, FieldName, FieldValue, HostPattern, HttpRule,
    Method, PathMatch, PathRegex, Rewrite, RouteOptions, RouteProtocol, ServiceName, SortedMap,
    Span as Duration, UriPath,
};

use crate::conf::values::{
    ACL, ENDPOINT, Fields, HTTP_RULE, REQUESTS, Reader, Refusal, bytes, choice, duration, items,
    list, name, parsed, refusal, text, wrong,
};

/// The endpoints so far. Their names, and the environment variables made of them, must be unique in
/// a bundle.
#[derive(Default)]
pub(crate) struct Names {
    by_prefix: SortedMap<String, String>,
}

/// Prefixes of variables that every instance gets. An endpoint must not replace them.
const PREFIXES_TAKEN: &[&str] =
    &["BUNDLE", "CONDUCTR", "CONDUCTR_CONTROL", "CONDUCTR_STATUS", "SERVICE_LOCATOR"];

/// Reads the endpoints of one component. `None` if one of them is wrong.
pub(crate) fn read(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    names: &mut Names,
) -> Option<SortedMap<EndpointName, Endpoint>> {
    let Some(value) = fields.object.get("endpoints").filter(|value| !value.is_null()) else {
        return Some(SortedMap::new());
    };
    let object = match value.as_object() {
        Ok(object) => object,
        Err(error) => {
            reader.report(error.named("endpoints").into());
            return None;
        }
    };
    let mut all = Some(SortedMap::new());
    for entry in object.entries().filter(|entry| !entry.value.is_null()) {
        let name = name::<EndpointName>(reader, entry);
        let is_new = name.as_ref().is_none_or(|name| names.add(reader, name, entry.key_span));
        let endpoint = endpoint(reader, entry);
        match (name, endpoint, &mut all) {
            (Some(name), Some(endpoint), Some(all)) if is_new => {
                all.insert(name, endpoint);
            }
            _ => all = None,
        }
    }
    all
}

impl Names {
    /// Adds a name. Reports it and returns `false` if it conflicts with another one.
    fn add(&mut self, reader: &mut Reader<'_>, name: &EndpointName, span: &Span) -> bool {
        let prefix = name.env_prefix();
        if PREFIXES_TAKEN.contains(&prefix.as_str()) {
            let message = format!("an endpoint called {name} would hide the variables {prefix}_…");
            reader.error(span, message);
            return false;
        }
        let Some(other) = self.by_prefix.insert(prefix.clone(), name.to_string()) else {
            return true;
        };
        let message = if other == name.as_str() {
            format!("an endpoint called {name} is in another component already")
        } else {
            format!("the endpoints {other} and {name} both have the variables {prefix}_…")
        };
        reader.error(span, message);
        false
    }
}

fn endpoint(reader: &mut Reader<'_>, entry: Entry<'_>) -> Option<Endpoint> {
    let fields = reader.fields(entry.key, entry.value, ENDPOINT)?;
    let bind_protocol = reader.required(fields, "bind-protocol", |value| {
        choice::<BindProtocol>("bind-protocol", BindProtocol::WORDS, value)
    });
    let bind_port =
        reader.required(fields, "bind-port", |value| value.as_whole(0..=65_535).map_err(refusal));
    let has_service_name = fields.object.get("service-name").is_some_and(|it| !it.is_null());
    let service_name = reader.optional(fields, "service-name", text::<ServiceName>);
    let acls = read_acls(reader, fields);
    check_services(reader, fields);
    if has_service_name && service_name.is_none() {
        return None;
    }
    Some(Endpoint {
        bind_protocol: bind_protocol?,
        bind_port: u16::try_from(bind_port?).ok()?,
        service_name,
        acls: acls?,
    })
}

/// `services` came before ACLs and is not supported any more. Sample bundles still have an empty
/// list.
fn check_services(reader: &mut Reader<'_>, fields: Fields<'_>) {
    let Some(value) = fields.object.get("services").filter(|value| !value.is_null()) else {
        return;
    };
    let is_empty = value.as_list().is_ok_and(|services| services.is_empty());
    let has_acls = fields.object.get("acls").is_some_and(|acls| !acls.is_null());
    if is_empty {
        return;
    }
    if has_acls {
        reader.error(value.span(), "services and acls cannot be combined");
    } else {
        let message = "services is not supported any more";
        let help = "use service-name and acls instead";
        reader.report(Diagnostic::warning(value.span(), message).help(help));
    }
}

/// Reads the ACLs of an endpoint. `None` if one of them is wrong.
fn read_acls(reader: &mut Reader<'_>, fields: Fields<'_>) -> Option<Vec<Acl>> {
    let Some(value) = fields.object.get("acls").filter(|value| !value.is_null()) else {
        return Some(Vec::new());
    };
    // Reads all of them first, to report all mistakes.
    let acls: Vec<Option<Acl>> =
        items(reader, "acls", value)?.into_iter().map(|value| acl(reader, value)).collect();
    acls.into_iter().collect()
}

fn acl(reader: &mut Reader<'_>, value: &Value) -> Option<Acl> {
    let fields = reader.fields("an item of acls", value, ACL)?;
    if !ACL.iter().any(|family| fields.object.get(family).is_some()) {
        reader.error(value.span(), "an item of acls must have http, tcp or udp");
        return None;
    }
    let http = family(reader, fields, "http", |reader, value| {
        Some((http_rule(reader, value)?, value.clone()))
    });
    let http = http.map(|rules| inherit_options(reader, rules));
    let tcp = family(reader, fields, "tcp", port);
    let udp = family(reader, fields, "udp", port);
    Some(Acl { http: http?, tcp: tcp?, udp: udp? })
}

/// Reads `family { requests = […] }`.
fn family<T>(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    family: &str,
    read: fn(&mut Reader<'_>, &Value) -> Option<T>,
) -> Option<Vec<T>> {
    let Some(value) = fields.object.get(family).filter(|value| !value.is_null()) else {
        return Some(Vec::new());
    };
    let inner = reader.fields(family, value, REQUESTS)?;
    let Some(requests) = inner.object.get("requests") else {
        let missing = Diagnostic::error(value.span(), format!("{family} has no requests"));
        let example = if family == "http" { "{ path-beg = \"/\" }" } else { "7000" };
        reader.report(missing.help(format!("add requests = [{example}]")));
        return None;
    };
    let requests: Vec<Option<T>> = items(reader, "requests", requests)?
        .into_iter()
        .map(|request| read(reader, request))
        .collect();
    requests.into_iter().collect()
}

fn port(reader: &mut Reader<'_>, value: &Value) -> Option<NonZeroU16> {
    let port = value.as_whole(1..=65_535).map_err(|error| refusal(error.named("a port")));
    let port = reader.kept(port)?;
    u16::try_from(port).ok().and_then(NonZeroU16::new)
}

fn http_rule(reader: &mut Reader<'_>, value: &Value) -> Option<HttpRule> {
    let fields = reader.fields("a request of http", value, HTTP_RULE)?;
    // A misspelt option would leave a path open. Rules of ConductR have no host, and may have other keys.
    for Entry { key, key_span, .. } in
        fields.object.entries().filter(|it| !HTTP_RULE.contains(&it.key)).take(1)
    {
        if fields.object.get("host").is_some()
            || nearest_name(key, ["allow", "basic-auth"]).is_some()
        {
            reader.error(key_span, format!("a rule has no option {key}"));
        }
    }
    let matcher = matcher(reader, fields);
    let method = maybe(reader, fields, "method", method);
    let host = maybe(reader, fields, "host", text::<HostPattern>);
    let rewrite = maybe(reader, fields, "rewrite", text::<Rewrite>);
    let options = route_options(reader, fields);
    let (host, rewrite) = (host?, rewrite?);
    if options.https {
        check_domain(reader, value, host.as_ref());
    }
    if let Some((target, host)) = options.redirect.as_ref().zip(host.as_ref())
        && target.as_str() == host.as_str()
        && rewrite.is_none()
    {
        reader.error(value.span(), format!("{host} redirects to itself"));
    }
    let rule = HttpRule::new(matcher?, method?, rewrite);
    let place = fields.object.get("rewrite").unwrap_or(value);
    let rule = reader.kept(rule.map_err(|error| wrong(place, &error)))?;
    Some(rule.at_host(host).with_options(options))
}

/// A rule gets the options that it does not name from the closest rule around it, so that a limit for
/// `/upload` does not remove the password of `/`.
fn inherit_options(reader: &mut Reader<'_>, mut rules: Vec<(HttpRule, Value)>) -> Vec<HttpRule> {
    // The text of an expression says nothing about its paths.
    let place = |rule: &HttpRule| match rule.matcher() {
        PathMatch::Prefix(path) => (path.to_string(), 0, rule.method().is_some()),
        PathMatch::Exact(path) => (path.to_string(), 1, rule.method().is_some()),
        PathMatch::Regex(_) => ("/".to_owned(), 2, rule.method().is_some()),
    };
    let mut order: Vec<usize> = (0..rules.len()).collect();
    order.sort_by_cached_key(|it| (rules[*it].0.host().cloned(), place(&rules[*it].0)));
    // In this order, those around a rule are on the stack when it comes.
    let (mut around, mut seen) = (Vec::<(String, usize)>::new(), SortedMap::new());
    for index in order {
        let ((rule, value), (path, kind, has_method)) = (&rules[index], place(&rules[index].0));
        let key = (rule.host().cloned(), format!("{:?}", (rule.matcher(), rule.method())));
        if seen.insert(key, rule.options().clone()).is_some_and(|it| it != *rule.options()) {
            reader.error(
                value.span(),
                "another rule matches the same requests, with other options; join the two",
            );
        }
        around
            .retain(|(prefix, it)| rules[*it].0.host() == rule.host() && path.starts_with(prefix));
        if let Some((_, outer)) = around.last() {
            let options = inherited(rule.options(), rules[*outer].0.options(), value);
            rules[index].0 = rule.clone().with_options(options);
        }
        around.extend((kind == 0 && !has_method).then_some((path, index)));
    }
    rules.into_iter().map(|it| it.0).collect()
}

fn inherited(own: &RouteOptions, outer: &RouteOptions, rule: &Value) -> RouteOptions {
    let from = |key: &str| if rule.get(key).is_some() { own } else { outer };
    let join = |outer: &SortedMap<_, _>, own: &SortedMap<_, _>| {
        outer.clone().into_iter().chain(own.clone()).collect()
    };
    RouteOptions {
        https: from("https").https,
        // A rule below a redirect is there to be served.
        redirect: own.redirect.clone(),
        headers: join(&outer.headers, &own.headers),
        request_headers: join(&outer.request_headers, &own.request_headers),
        hsts_seconds: from("hsts").hsts_seconds,
        compress: from("compress").compress,
        basic_auth: from("basic-auth").basic_auth.clone(),
        allow: from("allow").allow.clone(),
        max_body_bytes: from("max-body").max_body_bytes,
        timeout_ms: from("timeout").timeout_ms,
        sticky: from("sticky").sticky,
        protocol: from("protocol").protocol,
        error_page: from("error-page").error_page.clone(),
    }
}

fn check_domain(reader: &mut Reader<'_>, rule: &Value, host: Option<&HostPattern>) {
    /// Records have the domain as their name.
    const CHARS_MAX: usize = 200;
    let place = rule.get("host").unwrap_or(rule).span();
    match host.map(HostPattern::as_str) {
        None => reader.error(place, "https needs a host"),
        Some(host) if host.len() > CHARS_MAX => {
            reader.error(place, format!("a domain has at most {CHARS_MAX} characters"));
        }
        Some(_) => {}
    }
}

/// A wrong option is reported, which refuses the whole descriptor.
fn route_options(reader: &mut Reader<'_>, fields: Fields<'_>) -> RouteOptions {
    const DAY: Duration = Duration::secs(24 * 60 * 60);
    const PAGE_BYTES_MAX: usize = 8 * 1024;
    let flag = |value: &Value| value.as_bool().map_err(refusal);
    let hsts = |value: &Value| match value.as_bool() {
        Ok(is_on) => Ok(is_on.then_some(DAY.times(365))),
        Err(_) => duration(Duration::ZERO, DAY.times(730), value).map(Some),
    };
    let page = |value: &Value| match value.as_str().map_err(refusal)? {
        page if page.len() <= PAGE_BYTES_MAX => Ok(page.to_owned()),
        _ => Err(refusal(value.not("a page of at most 8 KiB"))),
    };
    let timeout = |value: &Value| duration(Duration::millis(100), DAY, value);
    let protocol = |value: &Value| choice("protocol", &RouteProtocol::WORDS, value);
    RouteOptions {
        https: reader.optional(fields, "https", flag).unwrap_or_default(),
        redirect: reader.optional(fields, "redirect", text),
        headers: reader.optional(fields, "headers", headers).unwrap_or_default(),
        request_headers: reader.optional(fields, "request-headers", headers).unwrap_or_default(),
        hsts_seconds: reader
            .optional(fields, "hsts", hsts)
            .flatten()
            .map(|it| it.as_millis() / 1000),
        compress: reader.optional(fields, "compress", flag).unwrap_or_default(),
        basic_auth: reader
            .optional(fields, "basic-auth", |it| some("basic-auth", it))
            .unwrap_or_default(),
        allow: reader.optional(fields, "allow", |it| some("allow", it)).unwrap_or_default(),
        max_body_bytes: reader.optional(fields, "max-body", bytes),
        timeout_ms: reader.optional(fields, "timeout", timeout).map(Duration::as_millis),
        sticky: reader.optional(fields, "sticky", flag).unwrap_or_default(),
        protocol: reader.optional(fields, "protocol", protocol).unwrap_or_default(),
        error_page: reader.optional(fields, "error-page", page),
    }
}

/// An empty list would let everybody in, and its author means the opposite.
fn some<T: std::str::FromStr<Err: std::error::Error>>(
    key: &str,
    value: &Value,
) -> Result<Vec<T>, Refusal> {
    if matches!(value.as_bool(), Ok(false)) {
        return Ok(Vec::new());
    }
    let (all, message) =
        (list(key, value)?, format!("{key} is empty; write false to let everybody in"));
    if all.is_empty() { Err(Box::new(Diagnostic::error(value.span(), message))) } else { Ok(all) }
}

fn headers(value: &Value) -> Result<SortedMap<FieldName, FieldValue>, Refusal> {
    let header = |Entry { key, value, .. }| {
        let text = if value.is_null() { "" } else { value.as_str().map_err(refusal)? };
        Ok((parsed(value, &key.to_ascii_lowercase())?, parsed(value, text.trim())?))
    };
    value.as_object().map_err(refusal)?.entries().map(header).collect()
}

/// Reads an optional field. The outer `None` means that it exists and is wrong.
fn maybe<T>(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    key: &str,
    read: fn(&Value) -> Result<T, Refusal>,
) -> Option<Option<T>> {
    let is_there = fields.object.get(key).is_some_and(|value| !value.is_null());
    let read = reader.optional(fields, key, read);
    if is_there && read.is_none() { None } else { Some(read) }
}

fn method(value: &Value) -> Result<Method, Refusal> {
    let word = value.as_str().map_err(refusal)?;
    word.to_ascii_uppercase().parse().map_err(|error| wrong(value, &error))
}

fn matcher(reader: &mut Reader<'_>, fields: Fields<'_>) -> Option<PathMatch> {
    let found: Vec<&str> = ["path", "path-beg", "path-regex"]
        .into_iter()
        .filter(|key| fields.object.get(key).is_some_and(|value| !value.is_null()))
        .collect();
    match found.as_slice() {
        [] => {
            let missing = "a request must have path, path-beg or path-regex";
            reader.report(Diagnostic::error(fields.span, missing).help("add path-beg = \"/\""));
            None
        }
        ["path"] => reader.optional(fields, "path", text::<UriPath>).map(PathMatch::Exact),
        ["path-beg"] => reader.optional(fields, "path-beg", text::<UriPath>).map(PathMatch::Prefix),
        ["path-regex"] => {
            reader.optional(fields, "path-regex", text::<PathRegex>).map(PathMatch::Regex)
        }
        several => {
            let message = format!("a request can have only one of {}", several.join(" and "));
            reader.error(fields.span, message);
            None
        }
    }
}
