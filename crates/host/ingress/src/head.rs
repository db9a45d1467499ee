//! The head of a request or a response, from either version of HTTP.
//!
//! Parsers forgive different mistakes. Where a proxy forgives one that the server behind it does not, a
//! caller can hide a request in the content of another one (request smuggling). So a request with two
//! possible meanings is refused, and no byte of framing is passed on: the ingress writes its own.

use std::mem::MaybeUninit;

use bytes::Bytes;
use conduct_io::listener::content_length;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use httparse::Status;

use crate::memory::Charge;

pub(crate) const REQUEST_FIELDS_MAX: usize = 128;
const RESPONSE_FIELDS_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Malformed;

/// Where the content ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Length {
    Exact(u64),
    /// With its last chunk, or its last frame of HTTP/2.
    Chunked,
    UntilClose,
}

impl Default for Length {
    fn default() -> Length {
        Length::Exact(0)
    }
}

/// The headers that the ingress looks at in every message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Other,
    Host,
    ContentLength,
    TransferEncoding,
    Connection,
    Upgrade,
    Expect,
    Cookie,
    /// It says who called, so only a trusted proxy may send it.
    Forwarded,
    /// It concerns one connection, or was replaced.
    Removed,
}

impl Kind {
    pub(crate) fn of(name: &[u8]) -> Kind {
        const NAMES: [(&str, Kind); 14] = [
            ("host", Kind::Host),
            ("content-length", Kind::ContentLength),
            ("transfer-encoding", Kind::TransferEncoding),
            ("connection", Kind::Connection),
            ("upgrade", Kind::Upgrade),
            ("expect", Kind::Expect),
            ("cookie", Kind::Cookie),
            ("forwarded", Kind::Forwarded),
            ("keep-alive", Kind::Removed),
            ("proxy-connection", Kind::Removed),
            ("http2-settings", Kind::Removed),
            ("te", Kind::Removed),
            // CGI turns it into `HTTP_PROXY`.
            ("proxy", Kind::Removed),
            ("transfer_encoding", Kind::Removed),
        ];
        // CGI makes no difference between a dash and an underscore.
        let begins_with = |start: &[u8]| {
            let normal = |it: &u8| if *it == b'_' { b'-' } else { it.to_ascii_lowercase() };
            name.len() >= start.len()
                && name.iter().zip(start).all(|(it, other)| normal(it) == *other)
        };
        match name.first() {
            Some(b'x' | b'X') if begins_with(b"x-forwarded-") || begins_with(b"x-real-ip") => {
                Kind::Forwarded
            }
            _ => {
                let known = NAMES.iter().find(|(it, _)| it.as_bytes().eq_ignore_ascii_case(name));
                known.map_or(Kind::Other, |(_, kind)| *kind)
            }
        }
    }
}

/// A part of [`Head::bytes`].
#[derive(Clone, Copy, Default)]
struct Place(u32, u32);

#[derive(Clone, Copy)]
struct Field {
    kind: Kind,
    name: Place,
    value: Place,
}

/// A connection uses the same one for all its messages, so a request allocates nothing.
#[derive(Default)]
pub(crate) struct Head {
    bytes: Vec<u8>,
    fields: Vec<Field>,
    /// The method, the path with its query, and the host with its port. All are ASCII.
    text: String,
    method_end: usize,
    path_end: usize,
    target_end: usize,
    pub(crate) status: u16,
    reason: Place,
    pub(crate) length: Length,
    pub(crate) is_http10: bool,
    /// No other message may follow on the connection.
    pub(crate) is_last: bool,
    pub(crate) expects_continue: bool,
    /// The protocol to switch to, such as `websocket`.
    upgrade: Option<Place>,
    charge: Charge,
}

impl Head {
    pub(crate) fn clear(&mut self) {
        let Head { mut bytes, mut fields, mut text, charge, .. } = std::mem::take(self);
        bytes.clear();
        fields.clear();
        text.clear();
        *self = Head { bytes, fields, text, charge, ..Head::default() };
    }

    fn update_charge(&mut self) {
        let field_bytes = self.fields.capacity() * size_of::<Field>();
        self.charge.set(self.bytes.capacity() + self.text.capacity() + field_bytes);
    }

    /// Returns the length of the head, if it is complete.
    pub(crate) fn parse_request(&mut self, input: &[u8]) -> Result<Option<usize>, Malformed> {
        let mut fields = [const { MaybeUninit::uninit() }; REQUEST_FIELDS_MAX];
        let mut parsed = httparse::Request::new(&mut []);
        let status = parsed.parse_with_uninit_headers(input, &mut fields).map_err(|_| Malformed)?;
        let Status::Complete(length) = status else { return Ok(None) };
        if !has_only_whole_line_ends(&input[..length]) {
            return Err(Malformed);
        }
        self.copy(&input[..length], parsed.headers);
        self.is_http10 = parsed.version == Some(0);
        let (method, mut target) = parsed.method.zip(parsed.path).ok_or(Malformed)?;
        let mut authority = None;
        if let Some(url) =
            target.strip_prefix("http://").or_else(|| target.strip_prefix("https://"))
        {
            let (host, path) = url.split_at(url.find(['/', '?']).unwrap_or(url.len()));
            (authority, target) = (Some(host), if path.is_empty() { "/" } else { path });
        }
        self.read_request(method, target, authority)?;
        // The content comes before the switch. Callers that speak HTTP/2 have to begin with it.
        let can_switch = self.length == Length::Exact(0) && !self.is_http10;
        self.upgrade = self.upgrade.filter(|it| {
            can_switch && !self.at(*it).windows(3).any(|it| it.eq_ignore_ascii_case(b"h2c"))
        });
        // Bytes behind a request to switch are no request, also if the protocol stays HTTP.
        self.is_last |= self.upgrade.is_some() || method == "CONNECT";
        Ok(Some(length))
    }

    pub(crate) fn of_http2_request(
        request: &http::request::Parts,
        has_content: bool,
    ) -> Result<Head, Malformed> {
        let mut head = Head::default();
        head.add_all(&request.headers);
        head.join_cookies();
        let target = request.uri.path_and_query().map_or("", |it| it.as_str());
        let (method, authority) = (request.method.as_str(), request.uri.authority());
        head.read_request(method, target, authority.map(http::uri::Authority::as_str))?;
        match (head.first(Kind::ContentLength), has_content) {
            (None, true) => head.length = Length::Chunked,
            (None, false) if matches!(method, "POST" | "PUT" | "PATCH") => {
                head.add("content-length", b"0");
            }
            (Some(_), false) if head.length != Length::Exact(0) => return Err(Malformed),
            _ => {}
        }
        Ok(head)
    }

    fn read_request(
        &mut self,
        method: &str,
        target: &str,
        authority: Option<&str>,
    ) -> Result<(), Malformed> {
        self.read_fields(true)?;
        let mut hosts = self.fields.iter().filter(|it| it.kind == Kind::Host).map(|it| it.value);
        let (field, second) = (hosts.next(), hosts.next());
        let host = match (authority, field) {
            (Some(authority), _) => authority.rsplit('@').next().unwrap_or_default(),
            (None, Some(Place(start, end))) => {
                std::str::from_utf8(&self.bytes[start as usize..end as usize])
                    .map_err(|_| Malformed)?
            }
            (None, None) if self.is_http10 => "",
            (None, None) => return Err(Malformed),
        };
        let path_bytes = memchr::memchr(b'?', target.as_bytes()).unwrap_or(target.len());
        let in_host = |it: u8| it.is_ascii_alphanumeric() || b"-.:_[]".contains(&it);
        let is_valid = second.is_none()
            && host.bytes().all(in_host)
            && (target.starts_with('/') || target == "*" || method == "CONNECT")
            && target[..path_bytes].bytes().all(|it| it.is_ascii_graphic() && it != b'#');
        if !is_valid {
            return Err(Malformed);
        }
        self.text.extend([method, target, host]);
        self.update_charge();
        self.method_end = method.len();
        (self.path_end, self.target_end) = (method.len() + path_bytes, method.len() + target.len());
        self.remove_kind(Kind::Host);
        // Servers end a name at its first colon.
        let name = self.host();
        if name.contains(':') && !(name.starts_with('[') && name.ends_with(']')) {
            return Err(Malformed);
        }
        Ok(())
    }

    /// Returns the length of the head, if it is complete.
    pub(crate) fn parse_response(
        &mut self,
        input: &[u8],
        method: &str,
    ) -> Result<Option<usize>, Malformed> {
        let mut fields = [const { MaybeUninit::uninit() }; RESPONSE_FIELDS_MAX];
        let mut parsed = httparse::Response::new(&mut []);
        let status = httparse::ParserConfig::default()
            .allow_spaces_after_header_name_in_responses(true)
            .allow_multiple_spaces_in_response_status_delimiters(true)
            .parse_response_with_uninit_headers(&mut parsed, input, &mut fields);
        let Status::Complete(length) = status.map_err(|_| Malformed)? else { return Ok(None) };
        self.copy(&input[..length], parsed.headers);
        self.status = parsed.code.filter(|it| *it >= 100).ok_or(Malformed)?;
        self.reason = self.store(parsed.reason.unwrap_or_default().as_bytes());
        self.is_http10 = parsed.version == Some(0);
        self.length = Length::UntilClose;
        self.read_response(method)?;
        self.is_last |= self.length == Length::UntilClose;
        Ok(Some(length))
    }

    pub(crate) fn read_http2_response(
        &mut self,
        response: &http::response::Parts,
        method: &str,
        has_content: bool,
    ) -> Result<(), Malformed> {
        self.begin_response(response.status);
        self.add_all(&response.headers);
        self.length = if has_content { Length::Chunked } else { Length::Exact(0) };
        self.read_response(method)
    }

    pub(crate) fn begin_response(&mut self, status: StatusCode) {
        self.clear();
        self.status = status.as_u16();
        self.reason = self.store(status.canonical_reason().unwrap_or_default().as_bytes());
    }

    fn read_response(&mut self, method: &str) -> Result<(), Malformed> {
        self.read_fields(false)?;
        if method == "HEAD" || matches!(self.status, ..200 | 204 | 304) {
            self.length = Length::Exact(0);
        } else if self.length == Length::Exact(0) && self.first(Kind::ContentLength).is_none() {
            // HTTP/2 needs no length for that, but a caller with HTTP/1 does.
            self.add("content-length", b"0");
        }
        if matches!(self.status, ..200 | 204) {
            self.remove_kind(Kind::ContentLength);
        }
        Ok(())
    }

    /// Notes what the headers say about the connection and the content, and removes those that end here.
    fn read_fields(&mut self, is_request: bool) -> Result<(), Malformed> {
        let (mut length, mut is_chunked, mut asks_to_switch, mut named) =
            (None, false, false, Vec::new());
        let mut is_kept_alive = !self.is_http10;
        for field in &mut self.fields {
            let value = &self.bytes[field.value.0 as usize..field.value.1 as usize];
            match field.kind {
                Kind::ContentLength => {
                    let this = content_length(value).ok_or(Malformed)?;
                    match length.replace(this) {
                        None => continue,
                        Some(before) if is_request || before != this => return Err(Malformed),
                        Some(_) => {}
                    }
                }
                Kind::TransferEncoding => {
                    let is_second = std::mem::replace(&mut is_chunked, true);
                    if !value.eq_ignore_ascii_case(b"chunked")
                        || is_request && (is_second || self.is_http10)
                    {
                        return Err(Malformed);
                    }
                }
                Kind::Connection => {
                    for option in value.split(|it| *it == b',').map(<[u8]>::trim_ascii) {
                        match option {
                            _ if option.eq_ignore_ascii_case(b"keep-alive") => is_kept_alive = true,
                            _ if option.eq_ignore_ascii_case(b"close") => self.is_last = true,
                            _ if option.eq_ignore_ascii_case(b"upgrade") => asks_to_switch = true,
                            _ if named.len() < REQUEST_FIELDS_MAX => named.push(option),
                            _ => return Err(Malformed),
                        }
                    }
                }
                Kind::Upgrade => self.upgrade = Some(field.value),
                // The ingress itself tells the caller to continue.
                Kind::Expect => {
                    self.expects_continue =
                        !self.is_http10 && value.eq_ignore_ascii_case(b"100-continue");
                }
                _ => continue,
            }
            field.kind = Kind::Removed;
        }
        for field in self.fields.iter_mut().filter(|it| !named.is_empty() && it.kind == Kind::Other)
        {
            let name = &self.bytes[field.name.0 as usize..field.name.1 as usize];
            if named.iter().any(|it| it.eq_ignore_ascii_case(name)) {
                field.kind = Kind::Removed;
            }
        }
        self.is_last |= !is_kept_alive;
        self.upgrade = self.upgrade.filter(|_| asks_to_switch || !is_request);
        match (length, is_chunked) {
            (Some(_), true) if is_request => return Err(Malformed),
            (Some(_), true) => {
                self.remove_kind(Kind::ContentLength);
                (self.length, self.is_last) = (Length::Chunked, true);
            }
            (None, true) => self.length = Length::Chunked,
            (Some(bytes), false) => self.length = Length::Exact(bytes),
            (None, false) => {}
        }
        Ok(())
    }

    /// The names and values of `fields` are parts of `head`.
    fn copy(&mut self, head: &[u8], fields: &[httparse::Header<'_>]) {
        self.clear();
        self.bytes.extend_from_slice(head);
        let place = |part: &[u8]| match part.as_ptr().addr().checked_sub(head.as_ptr().addr()) {
            Some(start) if !part.is_empty() => Place(start as u32, (start + part.len()) as u32),
            _ => Place::default(),
        };
        self.fields.extend(fields.iter().map(|httparse::Header { name, value }| Field {
            kind: Kind::of(name.as_bytes()),
            name: place(name.as_bytes()),
            value: place(value),
        }));
        self.update_charge();
    }

    fn add_all(&mut self, headers: &HeaderMap) {
        self.bytes.reserve(1024);
        self.fields.reserve(headers.len() + 8);
        for (name, value) in headers {
            let (name, value) = (name.as_str().as_bytes(), value.as_bytes().trim_ascii());
            let field =
                Field { kind: Kind::of(name), name: self.store(name), value: self.store(value) };
            self.fields.push(field);
        }
    }

    /// HTTP/2 may send each cookie in a header of its own, HTTP/1.1 has one header for all.
    fn join_cookies(&mut self) {
        if self.of_kind(Kind::Cookie).nth(1).is_some() {
            let joined = self.of_kind(Kind::Cookie).collect::<Vec<_>>().join(&b"; "[..]);
            self.remove_kind(Kind::Cookie);
            let field = Field {
                kind: Kind::Cookie,
                name: self.store(b"cookie"),
                value: self.store(&joined),
            };
            self.fields.push(field);
        }
    }

    fn store(&mut self, bytes: &[u8]) -> Place {
        self.bytes.extend_from_slice(bytes);
        self.update_charge();
        Place((self.bytes.len() - bytes.len()) as u32, self.bytes.len() as u32)
    }

    fn at(&self, Place(start, end): Place) -> &[u8] {
        &self.bytes[start as usize..end as usize]
    }

    pub(crate) fn method(&self) -> &str {
        &self.text[..self.method_end]
    }

    pub(crate) fn path(&self) -> &str {
        &self.text[self.method_end..self.path_end]
    }

    /// With its question mark.
    pub(crate) fn query(&self) -> &str {
        &self.text[self.path_end..self.target_end]
    }

    /// With its port, if the caller has named one.
    pub(crate) fn authority(&self) -> &str {
        &self.text[self.target_end..]
    }

    pub(crate) fn host(&self) -> &str {
        match self.authority().rsplit_once(':') {
            // Not the colons of [::1].
            Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
            _ => self.authority(),
        }
    }

    pub(crate) fn upgrade(&self) -> Option<&[u8]> {
        self.upgrade.map(|it| self.at(it))
    }

    fn first(&self, kind: Kind) -> Option<&[u8]> {
        self.of_kind(kind).next()
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &[u8]> {
        self.fields.iter().filter(move |it| it.kind == kind).map(|it| self.at(it.value))
    }

    fn pairs(&self) -> impl DoubleEndedIterator<Item = (&[u8], &[u8])> {
        let kept = self.fields.iter().filter(|it| it.kind != Kind::Removed);
        kept.map(|it| (self.at(it.name), self.at(it.value)))
    }

    /// The values of a header that are text.
    pub(crate) fn all(&self, name: &str) -> impl DoubleEndedIterator<Item = &str> {
        let named = self.pairs().filter(move |(it, _)| it.eq_ignore_ascii_case(name.as_bytes()));
        named.filter_map(|(_, value)| std::str::from_utf8(value).ok())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    pub(crate) fn cookie(&self, name: &str) -> Option<&str> {
        let cookies = self.all("cookie").flat_map(|it| it.split(';'));
        cookies
            .filter_map(|it| it.trim().split_once('='))
            .find(|(it, _)| *it == name)
            .map(|it| it.1)
    }

    /// `value` must be one line.
    pub(crate) fn add(&mut self, name: &str, value: &[u8]) {
        let field = Field {
            kind: Kind::Other,
            name: self.store(name.as_bytes()),
            value: self.store(value),
        };
        self.fields.push(field);
    }

    pub(crate) fn add_authority(&mut self, name: &str) {
        let (name, start) = (self.store(name.as_bytes()), self.bytes.len() as u32);
        self.bytes.extend_from_slice(&self.text.as_bytes()[self.target_end..]);
        self.update_charge();
        self.fields.push(Field {
            kind: Kind::Other,
            name,
            value: Place(start, self.bytes.len() as u32),
        });
    }

    /// An empty value only removes the header, also in its spelling with underscores.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        let normal = |it: &u8| if *it == b'_' { b'-' } else { it.to_ascii_lowercase() };
        for field in &mut self.fields {
            let own = &self.bytes[field.name.0 as usize..field.name.1 as usize];
            if own.iter().map(normal).eq(name.as_bytes().iter().map(normal)) {
                field.kind = Kind::Removed;
            }
        }
        if !value.is_empty() {
            self.add(name, value.as_bytes());
        }
    }

    pub(crate) fn remove_kind(&mut self, kind: Kind) {
        self.fields.iter_mut().filter(|it| it.kind == kind).for_each(|it| it.kind = Kind::Removed);
    }

    /// Writes it as HTTP/1.1, with this path and this host.
    pub(crate) fn write_request(&self, (path, authority): (&str, &str), out: &mut Vec<u8>) {
        for part in
            [self.method(), " ", path, self.query(), " HTTP/1.1\r\nhost: ", authority, "\r\n"]
        {
            out.extend_from_slice(part.as_bytes());
        }
        self.write_fields(self.length, None, out);
    }

    /// Writes it as HTTP/1.1. `connection` is the value of that header.
    pub(crate) fn write_response(
        &self,
        length: Length,
        connection: Option<&str>,
        out: &mut Vec<u8>,
    ) {
        let digits = [100, 10, 1].map(|it| b'0' + (self.status / it % 10) as u8);
        for part in [b"HTTP/1.1 ", &digits[..], b" ", self.at(self.reason), b"\r\n"] {
            out.extend_from_slice(part);
        }
        self.write_fields(length, connection, out);
    }

    fn write_fields(&self, length: Length, connection: Option<&str>, out: &mut Vec<u8>) {
        let mut write = |name: &[u8], value: &[u8]| {
            for part in [name, b": ", value, b"\r\n"] {
                out.extend_from_slice(part);
            }
        };
        self.pairs().for_each(|(name, value)| write(name, value));
        if length == Length::Chunked {
            write(b"transfer-encoding", b"chunked");
        }
        match (self.upgrade().filter(|_| matches!(self.status, 0 | 101)), connection) {
            (Some(protocol), _) => {
                write(b"connection", b"upgrade");
                write(b"upgrade", protocol);
            }
            (None, Some(connection)) => write(b"connection", connection.as_bytes()),
            (None, None) => {}
        }
        out.extend_from_slice(b"\r\n");
    }

    /// The headers for HTTP/2. `copy` allocates their values.
    pub(crate) fn header_map(&self, copy: fn(&[u8]) -> Bytes) -> Result<HeaderMap, Malformed> {
        let mut headers = HeaderMap::with_capacity(self.fields.len());
        // All values share one allocation.
        let bytes = copy(&self.bytes);
        for Field { name, value, .. } in self.fields.iter().filter(|it| it.kind != Kind::Removed) {
            let name = HeaderName::from_bytes(self.at(*name)).map_err(|_| Malformed)?;
            let value =
                HeaderValue::from_maybe_shared(bytes.slice(value.0 as usize..value.1 as usize));
            headers.append(name, value.map_err(|_| Malformed)?);
        }
        Ok(headers)
    }
}

/// A newline alone ends a line for some parsers, and not for others.
pub(crate) fn has_only_whole_line_ends(bytes: &[u8]) -> bool {
    memchr::memchr_iter(b'\n', bytes).all(|at| at > 0 && bytes[at - 1] == b'\r')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// What an instance gets of a request.
    fn passed_on(request: &str) -> Result<Option<String>, Malformed> {
        let (mut head, mut out) = (Head::default(), Vec::new());
        Ok(head.parse_request(request.as_bytes())?.map(|_| {
            head.remove_kind(Kind::Forwarded);
            head.write_request((head.path(), head.authority()), &mut out);
            String::from_utf8(out).unwrap()
        }))
    }

    #[test]
    fn headers_of_one_connection_and_forged_callers_are_not_passed_on() {
        let request = "GET http://me@b/?q HTTP/1.1\r\nHost: a\r\nConnection: X-Mine, content-length\r\nx-mine: 1\r\n\
                       Keep-Alive: 5\r\nX_Forwarded_For: 1\r\nX-Real-IP: 1\r\nContent-Length: 1\r\nEmpty:\r\n\
                       Upgrade: x\r\n\r\n";
        let expected = "GET /?q HTTP/1.1\r\nhost: b\r\nContent-Length: 1\r\nEmpty: \r\n\r\n";
        assert_eq!(passed_on(request), Ok(Some(expected.to_owned())));
    }

    /// Requests inside such a tunnel would bypass all routes and their protection.
    #[test]
    fn no_spelling_of_an_h2c_upgrade_reaches_an_instance() {
        for (protocols, is_forwarded) in
            [("websocket", true), ("h2c", false), ("websocket, H2C", false)]
        {
            let request = format!(
                "GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: {protocols}\r\n\r\n"
            );
            let forwarded = passed_on(&request).unwrap().unwrap();
            assert_eq!(forwarded.contains(protocols), is_forwarded, "{forwarded}");
        }
    }

    #[test]
    fn a_route_cannot_set_a_framing_header_by_spelling_it_with_underscores() {
        for (name, is_allowed) in
            [("x_team", true), ("content_length", false), ("transfer_encoding", false)]
        {
            assert_eq!(name.parse::<conduct_model::FieldName>().is_ok(), is_allowed, "{name}");
        }
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        for lines in [
            "A: b\n",
            "A: b\rC: d\r\n",
            "A: b\r\n c\r\n",
            "A: b\0c\r\n",
            ": nameless\r\n",
            "Host: b\r\n",
            "Content-Length:\r\n",
            "Content-Length: -5\r\n",
            "Content-Length: 5\r\nContent-Length: 5\r\n",
            "Content-Length: 99999999999999999999\r\n",
            "Transfer-Encoding: gzip, chunked\r\n",
        ] {
            assert_eq!(
                passed_on(&format!("GET / HTTP/1.1\r\nHost: a\r\n{lines}\r\n")),
                Err(Malformed),
                "{lines:?}"
            );
        }
        for request in [
            "POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n",
            "GET /a#b HTTP/1.1\r\nHost: a\r\n\r\n",
            "GET a HTTP/1.1\r\nHost: a\r\n\r\n",
            "GET / HTTP/1.1\r\nHost: a/b\r\n\r\n",
        ] {
            assert_eq!(passed_on(request), Err(Malformed), "{request:?}");
        }
    }

    #[test]
    fn a_response_ends_where_its_status_and_its_request_say() {
        let length = |method, response: &str| {
            let mut head = Head::default();
            head.parse_response(format!("HTTP/1.{response}\r\n\r\n").as_bytes(), method)?;
            Ok((head.length, head.is_last))
        };
        assert_eq!(length("GET", "1 200 OK\r\nContent-Length: 5"), Ok((Length::Exact(5), false)));
        assert_eq!(length("HEAD", "1 200 OK\r\nContent-Length: 5"), Ok((Length::Exact(0), false)));
        assert_eq!(length("GET", "1 304"), Ok((Length::Exact(0), false)));
        assert_eq!(length("GET", "1 200 OK"), Ok((Length::UntilClose, true)));
        assert_eq!(length("GET", "0 200 OK\r\nContent-Length: 5"), Ok((Length::Exact(5), true)));
        assert_eq!(
            length("GET", "1 200 OK\r\nContent-Length: 5\r\nContent-Length: 6"),
            Err(Malformed)
        );
    }

    proptest! {
        #[test]
        fn what_is_passed_on_has_the_same_meaning_when_it_is_read_again(
            lines in "((Content-Length|Transfer-Encoding|Connection|Upgrade|A)[ :]{1,2}(5|chunked|upgrade|A|[ \t,\r\n]){0,3}\r\n){0,4}",
        ) {
            if let Ok(Some(once)) = passed_on(&format!("POST / HTTP/1.1\r\nHost: a\r\n{lines}\r\n")) {
                prop_assert_eq!(passed_on(&once), Ok(Some(once)));
            }
        }
    }
}
