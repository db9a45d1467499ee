//! Parses component endpoints and their ACLs.

use std::num::NonZeroU16;

use conduct_hocon::{Diagnostic, Entry, Value, nearest_name};
use conduct_model::{
    Acl, BindProtocol, Endpoint, EndpointName, FieldName, FieldValue, ForwardAuth, HostPattern,
    HttpRule, Method, PathMatch, PathRegex, Rewrite, RouteOptions, RouteProtocol, ServiceName,
    SortedMap, TimeSpan as Duration, UriPath,
};

use crate::conf::values::{
    ACL_KEYS, ENDPOINT_KEYS, Fields, HTTP_RULE_KEYS, REQUESTS_KEYS, Reader, ValueError, bytes,
    choice, duration, error_at, items, list, parse_at, parse_key, text, value_error,
};

/// Reads a component's endpoints. Returns `None` if any of them is invalid.
pub(crate) fn read(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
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

    let mut endpoints = Some(SortedMap::new());
    for entry in object.entries().filter(|entry| !entry.value.is_null()) {
        let name = parse_key::<EndpointName>(reader, entry);
        let endpoint = read_endpoint(reader, entry.key, entry.value);
        match (name, endpoint, &mut endpoints) {
            (Some(name), Some(endpoint), Some(all)) => {
                all.insert(name, endpoint);
            }
            _ => endpoints = None,
        }
    }
    endpoints
}

pub(crate) fn read_endpoint(
    reader: &mut Reader<'_>,
    name: &str,
    value: &Value,
) -> Option<Endpoint> {
    let fields = reader.fields(name, value, ENDPOINT_KEYS)?;
    let bind_protocol = reader.required(fields, "bind-protocol", |value| {
        choice::<BindProtocol>("bind-protocol", BindProtocol::WORDS, value)
    });
    let bind_port = reader
        .required(fields, "bind-port", |value| value.as_i64_in(0..=65_535).map_err(value_error));
    let has_service_name = fields.object.get("service-name").is_some_and(|value| !value.is_null());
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

/// Reports use of the obsolete `services` key, which ACLs replaced. An empty list is accepted
/// because sample bundles still contain one.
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
        let message = "services is no longer supported";
        let help = "use service-name and acls instead";
        reader.report(Diagnostic::warning(value.span(), message).help(help));
    }
}

/// Reads an endpoint's ACLs. Returns `None` if any of them is invalid.
fn read_acls(reader: &mut Reader<'_>, fields: Fields<'_>) -> Option<Vec<Acl>> {
    let Some(value) = fields.object.get("acls").filter(|value| !value.is_null()) else {
        return Some(Vec::new());
    };
    // Collect first instead of short-circuiting, so that every error is reported.
    let acls: Vec<Option<Acl>> =
        items(reader, "acls", value)?.into_iter().map(|value| read_acl(reader, value)).collect();
    acls.into_iter().collect()
}

fn read_acl(reader: &mut Reader<'_>, value: &Value) -> Option<Acl> {
    let fields = reader.fields("an item of acls", value, ACL_KEYS)?;
    if !ACL_KEYS.iter().any(|family| fields.object.get(family).is_some()) {
        reader.error(value.span(), "an item of acls must have http, tcp or udp");
        return None;
    }

    let http = read_requests(reader, fields, "http", |reader, value| {
        Some((read_http_rule(reader, value)?, value.clone()))
    });
    let http = http.map(|rules| inherit_options(reader, rules));
    let tcp = read_requests(reader, fields, "tcp", read_port);
    let udp = read_requests(reader, fields, "udp", read_port);
    Some(Acl { http: http?, tcp: tcp?, udp: udp? })
}

/// Reads the `requests` list of an ACL's `http`, `tcp` or `udp` block.
fn read_requests<T>(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    family: &str,
    read: fn(&mut Reader<'_>, &Value) -> Option<T>,
) -> Option<Vec<T>> {
    let Some(value) = fields.object.get(family).filter(|value| !value.is_null()) else {
        return Some(Vec::new());
    };
    let inner = reader.fields(family, value, REQUESTS_KEYS)?;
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

fn read_port(reader: &mut Reader<'_>, value: &Value) -> Option<NonZeroU16> {
    let port = value.as_i64_in(1..=65_535).map_err(|error| value_error(error.named("a port")));
    let port = reader.ok_or_report(port)?;
    u16::try_from(port).ok().and_then(NonZeroU16::new)
}

pub(crate) fn read_http_rule(reader: &mut Reader<'_>, value: &Value) -> Option<HttpRule> {
    let fields = reader.fields("an HTTP rule", value, HTTP_RULE_KEYS)?;
    // A misspelled option could leave a path unprotected. ConductR rules, which have no host, may
    // still contain unknown keys.
    for Entry { key, key_span, .. } in
        fields.object.entries().filter(|entry| !HTTP_RULE_KEYS.contains(&entry.key)).take(1)
    {
        if fields.object.get("host").is_some()
            || nearest_name(key, ["allow", "basic-auth", "forward-auth"]).is_some()
        {
            reader.error(key_span, format!("unknown rule option {key}"));
        }
    }

    let matcher = read_matcher(reader, fields);
    let method = try_optional(reader, fields, "method", parse_method);
    let host = try_optional(reader, fields, "host", text::<HostPattern>);
    let rewrite = try_optional(reader, fields, "rewrite", text::<Rewrite>);
    let options = read_route_options(reader, fields);
    let host = host?;
    let rewrite = rewrite?;

    let rule = HttpRule::new(matcher?, method?, rewrite);
    let location = fields.object.get("rewrite").unwrap_or(value);
    let rule = reader.ok_or_report(rule.map_err(|error| error_at(location, &error)))?;
    Some(rule.with_host(host).with_options(options))
}

/// Makes each HTTP routing rule inherit its unset options from the rule for the closest parent
/// path. For example, setting a limit on `/upload` does not drop the password protection of `/`.
pub(crate) fn inherit_options(
    reader: &mut Reader<'_>,
    mut rules: Vec<(HttpRule, Value)>,
) -> Vec<HttpRule> {
    // The paths that a regex matches are unknown, so it is treated as a child of `/`.
    let sort_key = |rule: &HttpRule| match rule.matcher() {
        PathMatch::Prefix(path) => (path.to_string(), 0, rule.method().is_some()),
        PathMatch::Exact(path) => (path.to_string(), 1, rule.method().is_some()),
        PathMatch::Regex(_) => ("/".to_owned(), 2, rule.method().is_some()),
    };

    let mut order: Vec<usize> = (0..rules.len()).collect();
    order.sort_by_cached_key(|index| (rules[*index].0.host().cloned(), sort_key(&rules[*index].0)));
    // In this order, a rule's enclosing rules are already on the stack when it is visited.
    let mut enclosing = Vec::<(String, usize)>::new();
    let mut seen = SortedMap::new();
    for index in order {
        let (rule, value) = &rules[index];
        let (path, kind, has_method) = sort_key(&rules[index].0);
        let key = (rule.host().cloned(), format!("{:?}", (rule.matcher(), rule.method())));
        if seen
            .insert(key, rule.options().clone())
            .is_some_and(|previous| previous != *rule.options())
        {
            reader.error(
                value.span(),
                "another rule matches the same requests with different options; merge the two",
            );
        }

        enclosing.retain(|(prefix, outer)| {
            rules[*outer].0.host() == rule.host() && path.starts_with(prefix)
        });
        if let Some((_, outer)) = enclosing.last() {
            let options = merge_options(rule.options(), rules[*outer].0.options(), value);
            rules[index].0 = rule.clone().with_options(options);
        }
        enclosing.extend((kind == 0 && !has_method).then_some((path, index)));
    }
    rules.into_iter().map(|pair| pair.0).collect()
}

fn merge_options(own: &RouteOptions, outer: &RouteOptions, rule: &Value) -> RouteOptions {
    let from = |key: &str| if rule.get(key).is_some() { own } else { outer };
    let join = |outer: &SortedMap<_, _>, own: &SortedMap<_, _>| {
        outer.clone().into_iter().chain(own.clone()).collect()
    };
    RouteOptions {
        https: from("https").https,
        // Redirects are not inherited: a rule nested under one is meant to serve requests.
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
        forward_auth: from("forward-auth").forward_auth.clone(),
    }
}

/// Reads the options of an HTTP routing rule. An invalid option is reported as an error, so the
/// whole `bundle.conf` is rejected.
fn read_route_options(reader: &mut Reader<'_>, fields: Fields<'_>) -> RouteOptions {
    const DAY: Duration = Duration::secs(24 * 60 * 60);
    let flag = |value: &Value| value.as_bool().map_err(value_error);
    let hsts = |value: &Value| match value.as_bool() {
        Ok(is_on) => Ok(is_on.then_some(DAY.times(365))),
        Err(_) => duration(value).map(Some),
    };
    let protocol = |value: &Value| choice("protocol", &RouteProtocol::WORDS, value);

    RouteOptions {
        https: reader.optional(fields, "https", flag).unwrap_or_default(),
        redirect: reader.optional(fields, "redirect", text),
        headers: reader.optional(fields, "headers", parse_headers).unwrap_or_default(),
        request_headers: reader
            .optional(fields, "request-headers", parse_headers)
            .unwrap_or_default(),
        hsts_seconds: reader
            .optional(fields, "hsts", hsts)
            .flatten()
            .map(|max_age| max_age.as_millis() / 1000),
        compress: reader.optional(fields, "compress", flag).unwrap_or_default(),
        basic_auth: reader
            .optional(fields, "basic-auth", |value| parse_access_list("basic-auth", value))
            .unwrap_or_default(),
        allow: reader
            .optional(fields, "allow", |value| parse_access_list("allow", value))
            .unwrap_or_default(),
        max_body_bytes: reader.optional(fields, "max-body", bytes),
        timeout_ms: reader.optional(fields, "timeout", duration).map(Duration::as_millis),
        sticky: reader.optional(fields, "sticky", flag).unwrap_or_default(),
        protocol: reader.optional(fields, "protocol", protocol).unwrap_or_default(),
        error_page: reader.optional(fields, "error-page", text),
        forward_auth: reader.optional(fields, "forward-auth", parse_forward_auth).flatten(),
    }
}

/// Parses a non-empty access list, or `false` for no restriction. An empty list is rejected because
/// it reads as "deny all" but would allow all.
fn parse_access_list<T: std::str::FromStr<Err: std::error::Error>>(
    key: &str,
    value: &Value,
) -> Result<Vec<T>, ValueError> {
    if matches!(value.as_bool(), Ok(false)) {
        return Ok(Vec::new());
    }
    let all = list(key, value)?;
    let message = format!("{key} is empty; set it to false to allow all clients");
    if all.is_empty() { Err(Box::new(Diagnostic::error(value.span(), message))) } else { Ok(all) }
}

/// Parses a `forward-auth` block, or `false` for no authentication.
fn parse_forward_auth(value: &Value) -> Result<Option<ForwardAuth>, ValueError> {
    const KEYS: [&str; 3] = ["copy-headers", "path", "service"];
    if matches!(value.as_bool(), Ok(false)) {
        return Ok(None);
    }

    let invalid = |message: &str| {
        let help =
            "write forward-auth: {service: auth, path: /verify, copy-headers: [Remote-User]}";
        Box::new(Diagnostic::error(value.span(), message.to_owned()).help(help.to_owned()))
    };
    let object = value.as_object().map_err(|_| invalid("expected a service and a path"))?;
    if let Some(entry) = object.entries().find(|entry| !KEYS.contains(&entry.key)) {
        return Err(invalid(&format!("unknown option {}", entry.key)));
    }
    let service = object.get("service").ok_or_else(|| invalid("service is missing"))?;
    // There is no default, because many services respond to `/` with a login page and status 200.
    let target = object.get("path").ok_or_else(|| invalid("path is missing"))?;
    let mut parts = target.as_str().map_err(value_error)?.splitn(2, '?');

    let mut copy_headers = Vec::new();
    if let Some(names) = object.get("copy-headers") {
        for name in list::<String>("copy-headers", names)? {
            copy_headers.push(parse_at(names, &name.to_ascii_lowercase())?);
        }
    }
    Ok(Some(ForwardAuth {
        service: text(service)?,
        path: parse_at(target, parts.next().unwrap_or_default())?,
        query: parts.next().map(|query| parse_at(target, query)).transpose()?,
        copy_headers,
    }))
}

fn parse_headers(value: &Value) -> Result<SortedMap<FieldName, FieldValue>, ValueError> {
    let header = |Entry { key, value, .. }| {
        let text = if value.is_null() { "" } else { value.as_str().map_err(value_error)? };
        Ok((parse_at(value, &key.to_ascii_lowercase())?, parse_at(value, text.trim())?))
    };
    value.as_object().map_err(value_error)?.entries().map(header).collect()
}

/// Reads an optional field. Returns `Some(None)` if it is absent, and `None` if it is invalid.
fn try_optional<T>(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    key: &str,
    read: fn(&Value) -> Result<T, ValueError>,
) -> Option<Option<T>> {
    let is_present = fields.object.get(key).is_some_and(|value| !value.is_null());
    let read = reader.optional(fields, key, read);
    if is_present && read.is_none() { None } else { Some(read) }
}

fn parse_method(value: &Value) -> Result<Method, ValueError> {
    let word = value.as_str().map_err(value_error)?;
    word.to_ascii_uppercase().parse().map_err(|error| error_at(value, &error))
}

fn read_matcher(reader: &mut Reader<'_>, fields: Fields<'_>) -> Option<PathMatch> {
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
