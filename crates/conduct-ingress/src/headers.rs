//! Headers that end at the proxy, and those that tell an instance who called.

use hyper::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue, TE,
    TRANSFER_ENCODING, UPGRADE,
};
use hyper::{Request, Version};

use crate::connection::Caller;

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
const HTTP2_SETTINGS: HeaderName = HeaderName::from_static("http2-settings");
const FORWARDED: HeaderName = HeaderName::from_static("forwarded");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");

/// The protocol that a request asks to switch to, such as `websocket`. Only a request without content
/// can switch.
pub(crate) fn requested_protocol<B>(request: &Request<B>) -> Option<HeaderValue> {
    let headers = request.headers();
    let asks = connection_options(headers).any(|option| option.eq_ignore_ascii_case("upgrade"));
    let has_content = headers.contains_key(TRANSFER_ENCODING)
        || headers.get(CONTENT_LENGTH).is_some_and(|length| length != "0");
    let can_switch = asks && !has_content && request.version() == Version::HTTP_11;
    let protocol = headers.get(UPGRADE).filter(|_| can_switch)?;
    // Callers that speak HTTP/2 have to begin with it.
    let is_http2 = protocol.as_bytes().eq_ignore_ascii_case(b"h2c");
    (!is_http2).then(|| protocol.clone())
}

fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(CONNECTION).into_iter();
    values.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(',')).map(str::trim)
}

/// Removes the headers that concern a single connection.
pub(crate) fn remove_connection_headers(headers: &mut HeaderMap) {
    if headers.contains_key(CONNECTION) {
        let named: Vec<HeaderName> = connection_options(headers)
            .filter_map(|option| option.parse().ok())
            .filter(|name| *name != HOST && *name != CONTENT_LENGTH)
            .collect();
        for name in named {
            headers.remove(name);
        }
    }
    for name in
        [CONNECTION, KEEP_ALIVE, PROXY_CONNECTION, HTTP2_SETTINGS, TE, TRANSFER_ENCODING, UPGRADE]
    {
        headers.remove(name);
    }
}

/// Turns the headers of any request into those of a request of HTTP/1.1 to an instance.
pub(crate) fn prepare_for_instance(
    headers: &mut HeaderMap,
    host: Option<&HeaderValue>,
    caller: Caller,
    trust_forwarded: bool,
) {
    remove_connection_headers(headers);
    // The proxy itself tells the caller to continue.
    headers.remove(EXPECT);
    join_cookies(headers);
    if !trust_forwarded {
        for name in [FORWARDED, FORWARDED_FOR, FORWARDED_PROTO, FORWARDED_HOST, FORWARDED_PORT] {
            headers.remove(name);
        }
    }
    let source = caller.ends.source.ip().to_canonical().to_string();
    let source = match headers.get(FORWARDED_FOR).map(HeaderValue::to_str) {
        Some(Ok(before)) => format!("{before}, {source}"),
        _ => source,
    };
    if let Ok(source) = HeaderValue::from_str(&source) {
        headers.insert(FORWARDED_FOR, source);
    }
    let scheme = if caller.is_secure { "https" } else { "http" };
    headers.entry(FORWARDED_PROTO).or_insert(HeaderValue::from_static(scheme));
    headers.entry(FORWARDED_PORT).or_insert(caller.ends.destination.port().into());
    if let Some(host) = host {
        headers.entry(FORWARDED_HOST).or_insert_with(|| host.clone());
        headers.insert(HOST, host.clone());
    }
}

/// HTTP/2 may send each cookie in a header of its own, HTTP/1.1 has one header for all.
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}

#[cfg(test)]
mod tests {
    use conduct_listener::proxy_protocol::Ends;

    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let pairs = lines
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        pairs.collect()
    }

    fn caller() -> Caller {
        let ends = Ends {
            source: "[::ffff:10.0.0.7]:50000".parse().unwrap(),
            destination: "10.0.0.1:9000".parse().unwrap(),
        };
        Caller { ends, is_secure: false }
    }

    #[test]
    fn headers_of_one_connection_are_not_passed_on() {
        let mut given = headers(&[
            ("connection", "keep-alive, X-Mine, host"),
            ("keep-alive", "5"),
            ("x-mine", "1"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("host", "a"),
            ("accept", "*/*"),
        ]);
        remove_connection_headers(&mut given);
        let left: Vec<&str> = given.keys().map(HeaderName::as_str).collect();
        assert_eq!(left.len(), 2, "{left:?}");
        assert!(given.contains_key(HOST) && given.contains_key("accept"));
    }

    #[test]
    fn forwarded_headers_of_callers_are_replaced_unless_trusted() {
        let claims = &[
            ("x-forwarded-for", "1.2.3.4"),
            ("x-forwarded-proto", "https"),
            ("forwarded", "for=x"),
        ];
        let host = HeaderValue::from_static("shop");
        let mut given = headers(claims);
        prepare_for_instance(&mut given, Some(&host), caller(), false);
        assert_eq!(given["x-forwarded-for"], "10.0.0.7");
        assert_eq!(given["x-forwarded-proto"], "http");
        assert_eq!(given["x-forwarded-host"], "shop");
        assert_eq!(given["x-forwarded-port"], "9000");
        assert!(!given.contains_key("forwarded"));

        let mut given = headers(claims);
        prepare_for_instance(&mut given, Some(&host), caller(), true);
        assert_eq!(given["x-forwarded-for"], "1.2.3.4, 10.0.0.7");
        assert_eq!(given["x-forwarded-proto"], "https");
    }

    #[test]
    fn cookies_are_joined_in_one_header() {
        let mut given = HeaderMap::new();
        given.append(COOKIE, HeaderValue::from_static("a=1"));
        given.append(COOKIE, HeaderValue::from_static("b=2"));
        join_cookies(&mut given);
        assert_eq!(given.get_all(COOKIE).iter().count(), 1);
        assert_eq!(given[COOKIE], "a=1; b=2");
    }

    #[test]
    fn only_a_request_without_content_can_switch_protocols() {
        let request = |lines: &[(&'static str, &'static str)]| {
            let mut request = Request::new(());
            *request.headers_mut() = headers(lines);
            requested_protocol(&request)
        };
        let plain = [("connection", "Upgrade"), ("upgrade", "websocket")];
        assert_eq!(request(&plain).unwrap(), "websocket");
        assert_eq!(request(&[("upgrade", "websocket")]), None);
        assert_eq!(request(&[("connection", "upgrade"), ("upgrade", "h2c")]), None);
        let mut with_content = plain.to_vec();
        with_content.push(("content-length", "3"));
        assert_eq!(request(&with_content), None);
    }
}
