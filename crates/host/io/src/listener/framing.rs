//! Finds where each request of HTTP/1 ends, and refuses requests that two parsers could understand
//! in two ways.
//!
//! Parsers forgive different mistakes. Where a proxy forgives one that the server behind it does
//! not, a caller can hide a request in the content of another one (request smuggling).

/// Headers that matter are short. Of a longer line only the beginning is kept.
const KEPT_BYTES_MAX: usize = 256;
/// No content is longer than 18 decimal digits can say.
const LENGTH_DIGITS_MAX: usize = 18;
/// No chunk is longer than 12 hexadecimal digits can say.
const CHUNK_SIZE_DIGITS_MAX: usize = 12;
/// All lines behind the last chunk together.
const TRAILER_BYTES_MAX: usize = 8 * 1024;

/// Follows the bytes of one connection, in whatever pieces they come.
#[derive(Debug)]
pub(crate) struct Framing {
    state: State,
    /// Whether the server may agree to speak another protocol, such as web sockets.
    can_switch: bool,
    /// The beginning of the current line.
    line: Vec<u8>,
    line_bytes: usize,
    /// The last byte was a carriage return, so a newline has to follow.
    after_return: bool,
    head: Head,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    RequestLine,
    Header,
    Content {
        left: u64,
        in_chunk: bool,
    },
    ChunkSize,
    /// The empty line behind a chunk.
    ChunkEnd,
    Trailer,
    /// No HTTP/1 any more.
    Switched,
    Refused,
}

/// What the head of a request says about its content.
#[derive(Debug, Default)]
struct Head {
    is_connect: bool,
    has_upgrade: bool,
    has_host: bool,
    is_chunked: bool,
    length: Option<u64>,
}

impl Framing {
    pub(crate) fn new(can_switch: bool) -> Framing {
        Framing {
            state: State::RequestLine,
            can_switch,
            line: Vec::new(),
            line_bytes: 0,
            after_return: false,
            head: Head::default(),
        }
    }

    /// Whether the head of a request has begun and is not complete.
    pub(crate) fn is_within_head(&self) -> bool {
        self.state == State::Header || (self.state == State::RequestLine && self.line_bytes > 0)
    }

    /// How many of the next bytes may be parsed. If not all, the connection is refused from there.
    pub(crate) fn accept(&mut self, bytes: &[u8]) -> usize {
        let mut at = 0;
        while at < bytes.len() {
            match &mut self.state {
                State::Switched => return bytes.len(),
                State::Refused => return at,
                State::Content { left, in_chunk } => {
                    let taken =
                        (bytes.len() - at).min(usize::try_from(*left).unwrap_or(usize::MAX));
                    at += taken;
                    *left -= taken as u64;
                    if *left == 0 {
                        self.state = if *in_chunk { State::ChunkEnd } else { State::RequestLine };
                    }
                }
                _ => match self.read_line(&bytes[at..]) {
                    Some(taken) => at += taken,
                    None => self.state = State::Refused,
                },
            }
        }
        at
    }

    /// Takes bytes of a line, up to the next control character; none if they are refused.
    fn read_line(&mut self, bytes: &[u8]) -> Option<usize> {
        if self.after_return {
            self.after_return = false;
            if bytes[0] != b'\n' {
                return None;
            }
            self.state = self.end_line()?;
            self.line.clear();
            if self.state != State::Trailer {
                self.line_bytes = 0;
            }
            return Some(1);
        }
        let is_control = |byte: &u8| *byte < 0x20 && *byte != b'\t' || *byte == 0x7f;
        let count = bytes.iter().position(is_control).unwrap_or(bytes.len());
        if count == 0 {
            // A newline alone ends a line for some parsers, and NUL for others.
            self.after_return = bytes[0] == b'\r';
            return self.after_return.then_some(1);
        }
        self.line_bytes += count;
        let bytes_max = match self.state {
            State::ChunkSize => CHUNK_SIZE_DIGITS_MAX,
            State::ChunkEnd => 0,
            State::Trailer => TRAILER_BYTES_MAX,
            // The parser limits the head.
            _ => usize::MAX,
        };
        if self.line_bytes > bytes_max {
            return None;
        }
        let kept = count.min(KEPT_BYTES_MAX - self.line.len());
        self.line.extend(&bytes[..kept]);
        Some(count)
    }

    /// What follows the line that has ended; nothing if it is ambiguous.
    fn end_line(&mut self) -> Option<State> {
        let is_empty = self.line.is_empty();
        match self.state {
            // Some clients send an empty line behind the content of a request.
            State::RequestLine | State::Trailer if is_empty => Some(State::RequestLine),
            State::RequestLine => {
                self.head =
                    Head { is_connect: self.line.starts_with(b"CONNECT "), ..Head::default() };
                is_token(self.line[0]).then_some(State::Header)
            }
            State::Header if is_empty => self.end_head(),
            State::Header => self.read_header().then_some(State::Header),
            State::ChunkSize => match chunk_size(&self.line)? {
                0 => Some(State::Trailer),
                left => Some(State::Content { left, in_chunk: true }),
            },
            State::ChunkEnd => Some(State::ChunkSize),
            State::Trailer => is_token(self.line[0]).then_some(State::Trailer),
            State::Content { .. } | State::Switched | State::Refused => None,
        }
    }

    /// Whether the header has one meaning for every parser.
    fn read_header(&mut self) -> bool {
        let Some(colon) = self.line.iter().position(|byte| *byte == b':') else {
            return false;
        };
        let (name, value) = (&self.line[..colon], self.line[colon + 1..].trim_ascii());
        // Also refuses a blank before the colon, and a line that continues the one before.
        if name.is_empty() || !name.iter().copied().all(is_token) {
            return false;
        }
        let is_whole = self.line.len() == self.line_bytes;
        let head = &mut self.head;
        if name.eq_ignore_ascii_case(b"content-length") {
            let is_first = head.length.is_none();
            head.length = content_length(value);
            is_first && is_whole && head.length.is_some()
        } else if name.eq_ignore_ascii_case(b"transfer-encoding") {
            let is_first = !std::mem::replace(&mut head.is_chunked, true);
            is_first && is_whole && value.eq_ignore_ascii_case(b"chunked")
        } else if name.eq_ignore_ascii_case(b"host") {
            !std::mem::replace(&mut head.has_host, true)
        } else {
            head.has_upgrade |= name.eq_ignore_ascii_case(b"upgrade");
            true
        }
    }

    fn end_head(&self) -> Option<State> {
        let Head { is_connect, has_upgrade, is_chunked, length, .. } = self.head;
        if is_chunked && length.is_some() {
            return None;
        }
        // A request with content stays HTTP: its content comes before the switch.
        let has_content = is_chunked || length.is_some_and(|length| length > 0);
        Some(if self.can_switch && (is_connect || has_upgrade && !has_content) {
            State::Switched
        } else if is_chunked {
            State::ChunkSize
        } else {
            match length {
                None | Some(0) => State::RequestLine,
                Some(left) => State::Content { left, in_chunk: false },
            }
        })
    }
}

fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

/// Reads the value of `Content-Length`: only digits, without a sign or a list.
#[inline]
pub fn content_length(digits: &[u8]) -> Option<u64> {
    let is_number =
        (1..=LENGTH_DIGITS_MAX).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    is_number.then(|| digits.iter().fold(0, |sum, it| sum * 10 + u64::from(it - b'0')))
}

/// Chunk extensions are refused: nobody uses them, and parsers disagree on where they end.
fn chunk_size(digits: &[u8]) -> Option<u64> {
    let is_number = digits.iter().all(u8::is_ascii_hexdigit);
    let text = std::str::from_utf8(digits).ok().filter(|_| is_number)?;
    u64::from_str_radix(text, 16).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Whether all of a connection may be parsed, in one piece and in small pieces alike.
    fn passes(text: &str, can_switch: bool) -> bool {
        let whole = Framing::new(can_switch).accept(text.as_bytes()) == text.len();
        for size in 1..5 {
            let mut framing = Framing::new(can_switch);
            let mut pieces = text.as_bytes().chunks(size);
            let in_pieces = pieces.all(|piece| framing.accept(piece) == piece.len());
            assert_eq!(whole, in_pieces, "{text:?} in pieces of {size}");
        }
        whole
    }

    #[test]
    fn requests_with_one_meaning_pass() {
        for text in [
            "GET / HTTP/1.1\r\nHost: a\r\n\r\n",
            "GET /a:b HTTP/1.1\r\nHost: a:1\r\n\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n",
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\na\nb\rcGET / HTTP/1.1\r\nHost: a\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\na\nb\r\n0\r\n\r\nGET / HTTP/1.1\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: Chunked\r\n\r\nA\r\n0123456789\r\n0\r\nSum: 1\r\n\r\nGET / HTTP/1.1\r\n\r\n",
            "PUT / HTTP/1.1\r\ncontent-length:\t0 \r\n\r\nGET / HTTP/1.1\r\n\r\n",
            "\r\nGET / HTTP/1.1\r\n\r\n",
            "GET / HTTP/1.1\r\nName: \u{e4}\u{f6}\r\n\r\n",
        ] {
            assert!(passes(text, true) && passes(text, false), "{text:?}");
        }
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        for text in [
            "GET / HTTP/1.1\nHost: a\r\n\r\n",
            "GET / HTTP/1.1\r\nHost: a\n\r\n",
            "GET / HTTP/1.1\r\nHost: a\n\n",
            "GET / HTTP/1.1\r\nA: b\rC: d\r\n\r\n",
            "GET / HTTP/1.1\r\nA: b\r\n c\r\n\r\n",
            "GET / HTTP/1.1\r\n A: b\r\n\r\n",
            "GET / HTTP/1.1\r\nA: b\0c\r\n\r\n",
            "GET / HTTP/1.1\r\nno colon\r\n\r\n",
            "GET / HTTP/1.1\r\n: nameless\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length : 5\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length: +5\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length: -5\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length: 5, 5\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length: 0x5\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length:\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length: 99999999999999999999\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length: 5\r\nContent-Length: 5\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length: 0\r\nContent-Length: 5\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n",
            "GET / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n",
            "GET / HTTP/1.1\r\nTransfer-Encoding: x\r\nTransfer-Encoding: chunked\r\n\r\n",
            "GET / HTTP/1.1\r\nTransfer-Encoding: gzip, chunked\r\n\r\n",
            "GET / HTTP/1.1\r\nTransfer-Encoding: xchunked\r\n\r\n",
            "GET / HTTP/1.1\r\nTransfer-Encoding: identity\r\n\r\n",
            "GET / HTTP/1.1\r\nTransfer_Encoding\x0b: chunked\r\n\r\n",
            "GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3;a=b\r\nabc\r\n0\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\nabc\r\n0\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n+3\r\nabc\r\n0\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0x3\r\nabc\r\n0\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabcd\r\n0\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n\r\nabc\r\n0\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nfffffffffffffffff\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nA: b\n\r\n",
            "POST / HTTP/1.1\r\nContent-Length: 1\r\n\r\nabGET / HTTP/1.1\nHost: a\r\n\r\n",
            "PRI * HTTP/1.1\nHost: a\r\n\r\n",
            "POST / HTTP/1.1\r\nUpgrade: h2c\r\nContent-Length: 1\r\n\r\na\n",
        ] {
            assert!(!passes(text, true) && !passes(text, false), "{text:?}");
        }
        let padded = format!("GET / HTTP/1.1\r\nContent-Length: 5{}5\r\n\r\n", " ".repeat(300));
        assert!(!passes(&padded, true));
    }

    #[test]
    fn only_a_server_that_can_switch_protocols_gets_bytes_that_are_not_http() {
        for head in [
            "GET /chat HTTP/1.1\r\nUpgrade: x\r\nConnection: Upgrade\r\n\r\n",
            "CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n",
        ] {
            let text = format!("{head}\x01\n\0");
            assert!(passes(&text, true), "{text:?}");
            assert!(!passes(&text, false), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn the_request_behind_any_content_is_checked(
            content in proptest::collection::vec(any::<u8>(), 0..300),
        ) {
            let head = format!("POST / HTTP/1.1\r\nContent-Length: {}\r\n\r\n", content.len());
            let mut bytes = head.into_bytes();
            bytes.extend(&content);
            bytes.extend(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n");
            for chunk in content.chunks(17) {
                bytes.extend(format!("{:x}\r\n", chunk.len()).bytes());
                bytes.extend(chunk);
                bytes.extend(b"\r\n");
            }
            bytes.extend(b"0\r\n\r\n");
            let mut framing = Framing::new(true);
            prop_assert_eq!(framing.accept(&bytes), bytes.len());
            prop_assert_eq!(framing.accept(b"GET / HTTP/1.1\n"), 14);
        }

        #[test]
        fn pieces_make_no_difference(text in "[PRI* /HTP1.0\r\n:a5\0]{0,60}") {
            passes(&text, true);
        }
    }
}
