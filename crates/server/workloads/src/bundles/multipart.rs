//! `multipart/form-data`, read as it arrives.
//!
//! Anybody may send it, so the headers of parts are limited in size, the body in size and speed.
//! The contents of parts are passed on and never kept.

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, header};
use bytes::{Buf, Bytes, BytesMut};
use conduct_base::error::ApiError;
use conduct_io::tasks::spawn_once;
use http_body_util::BodyExt;
use memchr::memmem::find;
use percent_encoding::percent_decode_str;

const PART_HEAD_BYTES_MAX: usize = 8 * 1024;
/// Clients send nothing before the first part.
const PREAMBLE_BYTES_MAX: usize = 1024;
/// RFC 2046.
const BOUNDARY_BYTES_MAX: usize = 70;
const PARTS_MAX: usize = 64;

/// Everything but the contents of the parts.
const OVERHEAD_BYTES_MAX: u64 = 64 * 1024;
/// How long a client may send nothing.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The slowest average.
const BYTES_PER_SECOND_MIN: u64 = 1024;
/// How much of a refused body is still read.
const LINGER_BYTES_MAX: u64 = 64 * 1024 * 1024;
const LINGER_TIME_MAX: Duration = Duration::from_secs(5);

/// The body of a request, part by part.
pub struct Form {
    body: Body,
    /// The length that the client announced.
    length: Option<u64>,
    /// The contents of all parts.
    contents_bytes_max: u64,
    /// Bytes that have arrived, and the time that was spent waiting for them.
    arrived: u64,
    waited: Duration,
    parser: Parser,
    /// The header of the next part, when it has arrived.
    next: Option<PartHead>,
    is_over: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartHead {
    pub name: String,
    pub(crate) file_name: String,
}

impl Form {
    pub fn new(headers: &HeaderMap, body: Body, contents_bytes_max: u64) -> Result<Form, ApiError> {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let boundary = text(header::CONTENT_TYPE).and_then(boundary);
        let boundary = boundary.ok_or_else(|| {
            ApiError::malformed("the body must be multipart/form-data with a boundary")
        })?;
        Ok(Form {
            body,
            length: text(header::CONTENT_LENGTH).and_then(|length| length.parse().ok()),
            contents_bytes_max,
            arrived: 0,
            waited: Duration::ZERO,
            parser: Parser::new(&boundary),
            next: None,
            is_over: false,
        })
    }

    /// Fails when the client announced more than it may send.
    pub(crate) fn check_length(&self) -> Result<(), ApiError> {
        self.check_size(self.length.unwrap_or(0))
    }

    fn check_size(&self, bytes: u64) -> Result<(), ApiError> {
        match bytes > self.contents_bytes_max.saturating_add(OVERHEAD_BYTES_MAX) {
            true => Err(ApiError::too_large(self.contents_bytes_max)),
            false => Ok(()),
        }
    }

    /// The name of the next part, if there is one. Skips what is left of the current part.
    pub(crate) async fn next_name(&mut self) -> Result<Option<&str>, ApiError> {
        while self.bytes().await?.is_some() {}
        Ok(self.next.as_ref().map(|head| head.name.as_str()))
    }

    /// Begins the next part.
    pub async fn next_part(&mut self) -> Result<Option<PartHead>, ApiError> {
        self.next_name().await?;
        Ok(self.next.take())
    }

    /// The next bytes of the current part, or nothing at its end.
    pub async fn bytes(&mut self) -> Result<Option<Bytes>, ApiError> {
        while self.next.is_none() && !self.is_over {
            match self.parser.next_piece()? {
                Some(Piece::Data(bytes)) => return Ok(Some(bytes)),
                Some(Piece::Part(head)) => self.next = Some(head),
                Some(Piece::End) => self.is_over = true,
                None => {
                    let bytes = self.receive().await?;
                    self.parser.buffer.extend_from_slice(&bytes);
                }
            }
        }
        Ok(None)
    }

    /// The rest of the current part.
    pub async fn text(&mut self, bytes_max: usize) -> Result<String, ApiError> {
        let mut text = Vec::new();
        while let Some(bytes) = self.bytes().await? {
            if text.len() + bytes.len() > bytes_max {
                let text = format!("a text has more than {bytes_max} bytes, which is the most");
                return Err(ApiError::malformed(text));
            }
            text.extend_from_slice(&bytes);
        }
        String::from_utf8(text).map_err(|_| ApiError::malformed("a text is not UTF-8"))
    }

    async fn receive(&mut self) -> Result<Bytes, ApiError> {
        loop {
            let earned = Duration::from_secs(self.arrived / BYTES_PER_SECOND_MIN);
            let left = (SILENCE_MAX + earned).saturating_sub(self.waited);
            let began = tokio::time::Instant::now();
            let frame = tokio::time::timeout(left.min(SILENCE_MAX), self.body.frame()).await;
            self.waited += began.elapsed();
            let frame = frame.map_err(|_| ApiError::too_slow())?;
            let frame = frame
                .ok_or_else(|| ApiError::malformed("the body ends in the middle of a part"))?;
            let frame = frame.map_err(|_| ApiError::malformed("the request was cut off"))?;
            // Trailers are of no interest.
            let Ok(bytes) = frame.into_data() else {
                continue;
            };
            self.arrived += bytes.len() as u64;
            self.check_size(self.arrived)?;
            return Ok(bytes);
        }
    }

    /// Reads on for a while without looking: many clients read a response only after they have sent
    /// everything.
    pub(crate) fn linger(mut self, headers: &HeaderMap) {
        // This client sends nothing before it hears that it may.
        if headers.contains_key(header::EXPECT) {
            return;
        }
        spawn_once(
            "upload",
            tokio::time::timeout(LINGER_TIME_MAX, async move {
                let mut read = 0;
                while let Some(Ok(frame)) = self.body.frame().await {
                    read += frame.data_ref().map_or(0, |bytes| bytes.len() as u64);
                    if read > LINGER_BYTES_MAX {
                        return;
                    }
                }
            }),
        );
    }
}

#[derive(Debug)]
enum Piece {
    Part(PartHead),
    /// Content of the current part.
    Data(Bytes),
    End,
}

/// Cuts a body into its parts.
#[derive(Debug)]
struct Parser {
    /// The end of a line, two dashes, and the boundary.
    delimiter: Vec<u8>,
    buffer: BytesMut,
    state: State,
    parts: usize,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Preamble,
    /// After a boundary. Either the end of the line follows, or two dashes.
    Boundary,
    PartHead,
    Data,
}

const LINE_END: &[u8] = b"\r\n";
const HEAD_END: &[u8] = b"\r\n\r\n";

impl Parser {
    fn new(boundary: &str) -> Parser {
        Parser {
            delimiter: [b"\r\n--", boundary.as_bytes()].concat(),
            // The first boundary has no line before it. This stands for the end of one.
            buffer: BytesMut::from(LINE_END),
            state: State::Preamble,
            parts: 0,
        }
    }

    /// Returns nothing when more bytes are needed.
    fn next_piece(&mut self) -> Result<Option<Piece>, ApiError> {
        loop {
            match self.state {
                State::Preamble => {
                    let Some(at) = find(&self.buffer, &self.delimiter) else {
                        return self.wait(PREAMBLE_BYTES_MAX, "the body has no boundary");
                    };
                    self.buffer.advance(at + self.delimiter.len());
                    self.state = State::Boundary;
                }
                State::Boundary => {
                    if self.buffer.len() < 2 {
                        return Ok(None);
                    }
                    let mark = self.buffer.split_to(2);
                    if &mark[..] == b"--" {
                        return Ok(Some(Piece::End));
                    }
                    self.parts += 1;
                    if &mark[..] != LINE_END || self.parts > PARTS_MAX {
                        return Err(ApiError::malformed(format!(
                            "a boundary is malformed, or there are more than {PARTS_MAX} parts"
                        )));
                    }
                    self.state = State::PartHead;
                }
                State::PartHead => {
                    let Some(at) = find(&self.buffer, HEAD_END) else {
                        return self.wait(PART_HEAD_BYTES_MAX, "the header of a part is too long");
                    };
                    let head = part_head(&self.buffer[..at]);
                    let head = head
                        .ok_or_else(|| ApiError::malformed("the header of a part is malformed"))?;
                    self.buffer.advance(at + HEAD_END.len());
                    self.state = State::Data;
                    return Ok(Some(Piece::Part(head)));
                }
                State::Data => {
                    let end = find(&self.buffer, &self.delimiter);
                    if end == Some(0) {
                        self.buffer.advance(self.delimiter.len());
                        self.state = State::Boundary;
                        continue;
                    }
                    // The last bytes may be the beginning of a boundary.
                    let undecided = self.delimiter.len() - 1;
                    let sure = end.unwrap_or(self.buffer.len().saturating_sub(undecided));
                    let data = self.buffer.split_to(sure).freeze();
                    return Ok((sure > 0).then_some(Piece::Data(data)));
                }
            }
        }
    }

    fn wait(&self, bytes_max: usize, otherwise: &str) -> Result<Option<Piece>, ApiError> {
        match self.buffer.len() > bytes_max {
            true => Err(ApiError::malformed(otherwise)),
            false => Ok(None),
        }
    }
}

/// The boundary that a `Content-Type` header names.
fn boundary(content_type: &str) -> Option<String> {
    let (kind, rest) = content_type.split_once(';')?;
    let mut parameters = parameters(rest);
    let (_, boundary) = parameters.find(|(name, _)| name.eq_ignore_ascii_case("boundary"))?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "'()+_,-./:=? ".contains(c);
    let is_boundary = kind.trim().eq_ignore_ascii_case("multipart/form-data")
        && (1..=BOUNDARY_BYTES_MAX).contains(&boundary.len())
        && boundary.chars().all(is_allowed)
        && !boundary.ends_with(' ');
    is_boundary.then_some(boundary)
}

fn part_head(text: &[u8]) -> Option<PartHead> {
    let lines = std::str::from_utf8(text).ok()?.split("\r\n");
    let fields: Option<Vec<_>> = lines.map(|line| line.split_once(':')).collect();
    let is_disposition = |name: &str| name.trim().eq_ignore_ascii_case("content-disposition");
    let mut dispositions = fields?.into_iter().filter(|(name, _)| is_disposition(name));
    let (Some((_, disposition)), None) = (dispositions.next(), dispositions.next()) else {
        return None;
    };
    let (kind, rest) = disposition.split_once(';')?;
    let (mut name, mut file_name, mut encoded) = (None, None, None);
    for (parameter, value) in parameters(rest) {
        match parameter.to_ascii_lowercase().as_str() {
            "name" => name = Some(value),
            "filename" => file_name = Some(value),
            // A name beyond ASCII: `UTF-8''caf%C3%A9.zip`.
            "filename*" => {
                let (_, value) = value.rsplit_once('\'')?;
                encoded = percent_decode_str(value).decode_utf8().ok().map(String::from);
            }
            _ => {}
        }
    }
    let name = name.filter(|name| !name.is_empty())?;
    let file_name = file_name.or(encoded).unwrap_or_default();
    let is_form_data = kind.trim().eq_ignore_ascii_case("form-data");
    is_form_data.then_some(PartHead { name, file_name })
}

/// Reads `name=value; name="quoted value"`. Skips everything else.
fn parameters(text: &str) -> impl Iterator<Item = (String, String)> {
    let mut rest = text;
    std::iter::from_fn(move || {
        loop {
            rest = rest.trim_start_matches([' ', '\t', ';']);
            let at = rest.find(['=', ';'])?;
            let name = rest[..at].trim().to_owned();
            let has_value = rest[at..].starts_with('=');
            rest = &rest[at + 1..];
            if has_value {
                let (value, after) = parameter_value(rest);
                rest = after;
                return Some((name, value));
            }
        }
    })
}

/// A value, and the text after it.
fn parameter_value(text: &str) -> (String, &str) {
    let Some(quoted) = text.strip_prefix('"') else {
        let end = text.find(';').unwrap_or(text.len());
        return (text[..end].trim().to_owned(), &text[end..]);
    };
    let mut value = String::new();
    let mut chars = quoted.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return (value, &quoted[at + 1..]),
            '\\' => value.extend(chars.next().map(|(_, c)| c)),
            _ => value.push(c),
        }
    }
    (value, "")
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;

    const BODY: &str = "--XX\r\n\
        Content-Disposition: form-data; name=\"bundleConf\"; filename=\"bundle.conf\"\r\n\r\n\
        name = shop\r\n\
        --XX\r\n\
        Content-Disposition: form-data; name=\"bundleConfOverlay\"\r\n\r\n\
        \r\n\
        --XX\r\n\
        Content-Disposition: form-data; name=\"bundle\"; filename=\"a.zip\"\r\n\
        Content-Type: application/octet-stream\r\n\r\n\
        PK\r\n--X\r--XX\r\r\n--\r\n\
        --XX--\r\nwhatever";

    /// Reads a body that arrives in pieces of `size` bytes. Returns the names and contents of its
    /// parts.
    fn read(body: &[u8], size: usize) -> Result<Vec<(String, Vec<u8>)>, ApiError> {
        let pieces = body.chunks(size).map(|piece| Ok::<_, std::io::Error>(piece.to_vec()));
        let pieces: Vec<_> = pieces.collect();
        let read = async {
            let content_type = "multipart/form-data; boundary=XX".parse().unwrap();
            let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, content_type)]);
            let body = Body::from_stream(stream::iter(pieces));
            let mut form = Form::new(&headers, body, u64::MAX)?;
            let mut parts = Vec::new();
            while let Some(head) = form.next_part().await? {
                let mut content = Vec::new();
                while let Some(bytes) = form.bytes().await? {
                    content.extend_from_slice(&bytes);
                }
                parts.push((head.name, content));
            }
            Ok(parts)
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        runtime.unwrap().block_on(read)
    }

    #[test]
    fn the_parts_are_the_same_however_the_body_is_cut() {
        for size in 1..BODY.len() {
            let parts = read(BODY.as_bytes(), size).unwrap();
            let part = |name: &str, content: &str| (name.to_owned(), content.as_bytes().to_vec());
            let expected = [
                part("bundleConf", "name = shop"),
                part("bundleConfOverlay", ""),
                part("bundle", "PK\r\n--X\r--XX\r\r\n--"),
            ];
            assert_eq!(parts, expected);
        }
    }

    #[test]
    fn a_body_that_was_cut_off_is_refused() {
        let whole = BODY.find("--XX--").unwrap() + 6;
        for length in 0..whole {
            let error = read(&BODY.as_bytes()[..length], 100).unwrap_err();
            assert!(error.text.contains("ends in the middle"), "{length}");
        }
    }

    #[test]
    fn everything_but_the_contents_has_a_limit() {
        let refused = |body: &[u8], expected: &str| {
            let text = read(body, 1000).unwrap_err().text;
            assert!(text.contains(expected), "{text}");
        };
        refused(&[b'x'; 5000], "no boundary");
        let head = [b"--XX\r\nA: ".as_slice(), &[b'x'; 20_000]].concat();
        refused(&head, "too long");
        let part = "--XX\r\nContent-Disposition: form-data; name=a\r\n\r\nx\r\n";
        refused(part.repeat(1000).as_bytes(), "more than 64 parts");
        refused(b"--XXx\r\n", "a boundary is malformed");
        refused(b"--XX\r\nnonsense\r\n\r\n", "header of a part is malformed");
    }

    #[test]
    fn a_boundary_is_quoted_or_not() {
        let found = |text| boundary(text).unwrap_or_default();
        assert_eq!(found("multipart/form-data; boundary=a1-b"), "a1-b");
        let quoted = "Multipart/Form-Data; charset=x; Boundary=\"a b\"";
        assert_eq!(found(quoted), "a b");
        let long = format!("multipart/form-data; boundary={}", "x".repeat(71));
        for text in [
            "",
            "multipart/form-data",
            "multipart/form-data; boundary=",
            "multipart/mixed; boundary=a",
            "multipart/form-data; boundary=\"a\r\nb\"",
            &long,
        ] {
            assert_eq!(boundary(text), None, "{text}");
        }
    }

    #[test]
    fn the_header_of_a_part_has_two_names() {
        let found = |text: &str| part_head(text.as_bytes()).map(|it| (it.name, it.file_name));
        let names = |name: &str, file: &str| Some((name.to_owned(), file.to_owned()));
        let plain = "Content-Disposition: form-data; name=\"bundle\"; filename=\"a-1.zip\"";
        assert_eq!(found(plain), names("bundle", "a-1.zip"));
        let bare = "content-type: x/y\r\ncontent-disposition:form-data;filename=a;name=b";
        assert_eq!(found(bare), names("b", "a"));
        let escaped =
            "Content-Disposition: form-data; name=\"a;b\\\"c\"; filename*=UTF-8''caf%C3%A9";
        assert_eq!(found(escaped), names("a;b\"c", "café"));
        for text in [
            "",
            "Content-Type: text/plain",
            "Content-Disposition: attachment; name=\"a\"",
            "Content-Disposition: form-data; filename=\"a\"",
            "no colon",
            "Content-Disposition: form-data; name=a\r\nContent-Disposition: form-data; name=b",
        ] {
            assert_eq!(found(text), None, "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_can_be_read(
            bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..400),
            size in 1..50_usize,
        ) {
            let _ = read(&bytes, size);
            let _ = read(&[BODY.as_bytes(), &bytes].concat(), size);
        }
    }
}
