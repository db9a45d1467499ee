//! The content of requests and responses, passed on as it comes. Each side can be HTTP/1 or HTTP/2.

use std::future::{pending, poll_fn};
use std::io::Write as _;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use conduct_io::tasks::lock;
use flate2::Compression;
use flate2::write::GzEncoder;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::time::timeout;

use crate::head::{Kind, Length, has_only_whole_line_ends};
use crate::http2::{Frame, Inbox};
use crate::memory::Charge;
use crate::stream::{Reader, Writer};

/// No chunk is longer than 12 hexadecimal digits can say.
const CHUNK_SIZE_DIGITS_MAX: usize = 12;
const CHUNK_LINE_BYTES_MAX: usize = 1024;
/// All lines behind the last chunk together.
const TRAILER_BYTES_MAX: usize = 8 * 1024;
const TRAILERS_MAX: usize = 32;
/// The state of gzip and one piece of its output.
const COMPRESSOR_BYTES: usize = 448 * 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Broken {
    /// The sender has gone before the end.
    Cut,
    Malformed,
    Idle,
    TooLarge,
    /// The receiver has gone, or reads nothing.
    Unread,
}

enum Piece<'a> {
    Data { bytes: &'a [u8], is_last: bool },
    End(Option<Box<HeaderMap>>),
    Missing,
}

pub(crate) enum Source<'c> {
    Empty,
    Http1 { reader: &'c mut Reader, stage: Stage, is_request: bool },
    Http2 { inbox: Arc<Mutex<Inbox>>, next: Option<Frame>, current: Bytes },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Data {
        left: u64,
        is_chunk: bool,
    },
    UntilClose,
    ChunkSize,
    /// The empty line behind a chunk.
    ChunkEnd,
    Trailers,
    Done,
}

impl<'c> Source<'c> {
    pub(crate) fn http1(reader: &'c mut Reader, length: Length, is_request: bool) -> Source<'c> {
        let stage = match length {
            Length::Exact(0) => Stage::Done,
            Length::Exact(left) => Stage::Data { left, is_chunk: false },
            Length::Chunked => Stage::ChunkSize,
            Length::UntilClose => Stage::UntilClose,
        };
        Source::Http1 { reader, stage, is_request }
    }

    pub(crate) fn http2(stream: RecvStream) -> Source<'c> {
        match stream.is_end_stream() {
            true => Source::Empty,
            false => Source::Http2 {
                inbox: Arc::new(Mutex::new(Inbox::new(stream))),
                next: None,
                current: Bytes::new(),
            },
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self, Source::Empty | Source::Http1 { stage: Stage::Done, .. })
    }

    /// Returns when a sender of HTTP/1 has closed its connection.
    pub(crate) async fn closed(&mut self) {
        match self {
            Source::Http1 { reader, .. } => reader.closed().await,
            _ => pending().await,
        }
    }

    /// Reads the rest, and drops it.
    pub(crate) async fn skip(&mut self) {
        loop {
            match self.next() {
                Ok(Piece::Data { .. }) => {}
                Ok(Piece::Missing) => {
                    if self.fill().await.is_err() {
                        return;
                    }
                }
                Ok(Piece::End(_)) | Err(_) => return,
            }
        }
    }

    fn next(&mut self) -> Result<Piece<'_>, Broken> {
        match self {
            Source::Empty => Ok(Piece::End(None)),
            Source::Http1 { reader, stage, is_request } => {
                next_of_http1(reader, stage, *is_request)
            }
            Source::Http2 { inbox, next, current } => {
                let mut inbox = lock(inbox);
                // The sender may go on as soon as the last piece is passed on.
                inbox.release_capacity(std::mem::take(current).len()).map_err(|_| Broken::Cut)?;
                let frame = match next.take() {
                    Some(frame) => Poll::Ready(frame),
                    None => inbox
                        .poll_frame(&mut Context::from_waker(Waker::noop()))
                        .map_err(|_| Broken::Cut)?,
                };
                Ok(match frame {
                    Poll::Pending => Piece::Missing,
                    Poll::Ready(Frame::End(trailers)) => Piece::End(trailers),
                    Poll::Ready(Frame::Data(bytes)) => {
                        *current = bytes;
                        Piece::Data { bytes: current, is_last: inbox.is_finished() }
                    }
                })
            }
        }
    }

    async fn fill(&mut self) -> Result<(), Broken> {
        match self {
            Source::Empty => {}
            Source::Http1 { reader, stage, .. } => match reader.fill().await {
                Ok(1..) => {}
                Ok(0) if *stage == Stage::UntilClose => *stage = Stage::Done,
                _ => return Err(Broken::Cut),
            },
            Source::Http2 { inbox, next, .. } => {
                let frame = poll_fn(|cx| lock(inbox).poll_frame(cx)).await;
                *next = Some(frame.map_err(|_| Broken::Cut)?);
            }
        }
        Ok(())
    }
}

fn next_of_http1<'r>(
    reader: &'r mut Reader,
    stage: &mut Stage,
    is_request: bool,
) -> Result<Piece<'r>, Broken> {
    loop {
        let bytes = reader.bytes();
        let (used, next) = match *stage {
            Stage::Done => return Ok(Piece::End(None)),
            _ if bytes.is_empty() => return Ok(Piece::Missing),
            Stage::UntilClose => {
                return Ok(Piece::Data { bytes: reader.take(bytes.len()), is_last: false });
            }
            Stage::Data { left, is_chunk } => {
                let count = left.min(bytes.len() as u64);
                *stage = match left - count {
                    0 if is_chunk => Stage::ChunkEnd,
                    0 => Stage::Done,
                    left => Stage::Data { left, is_chunk },
                };
                return Ok(Piece::Data {
                    bytes: reader.take(count as usize),
                    is_last: *stage == Stage::Done,
                });
            }
            Stage::ChunkEnd => match bytes {
                [b'\r'] => return Ok(Piece::Missing),
                [b'\r', b'\n', ..] => (2, Stage::ChunkSize),
                _ => return Err(Broken::Malformed),
            },
            Stage::ChunkSize => match memchr::memchr(b'\n', bytes) {
                None if bytes.len() <= CHUNK_LINE_BYTES_MAX => return Ok(Piece::Missing),
                None => return Err(Broken::Malformed),
                Some(end) => {
                    match chunk_size(&bytes[..end], is_request).ok_or(Broken::Malformed)? {
                        0 => (end + 1, Stage::Trailers),
                        left => (end + 1, Stage::Data { left, is_chunk: true }),
                    }
                }
            },
            Stage::Trailers => {
                let Some((used, trailers)) = parse_trailers(bytes)? else {
                    return Ok(Piece::Missing);
                };
                reader.take(used);
                *stage = Stage::Done;
                // Some servers take the trailers of a request for headers, which the ingress has not checked.
                return Ok(Piece::End(
                    (!is_request && !trailers.is_empty()).then(|| Box::new(trailers)),
                ));
            }
        };
        reader.take(used);
        *stage = next;
    }
}

/// Requests cannot have chunk extensions: nobody uses them, and parsers disagree on where they end.
fn chunk_size(line: &[u8], is_request: bool) -> Option<u64> {
    let line = line.strip_suffix(b"\r")?;
    let digits =
        if is_request { line } else { line.split(|it| *it == b';').next()?.trim_ascii_end() };
    let is_number =
        digits.len() <= CHUNK_SIZE_DIGITS_MAX && digits.iter().all(u8::is_ascii_hexdigit);
    u64::from_str_radix(std::str::from_utf8(digits).ok().filter(|_| is_number)?, 16).ok()
}

fn parse_trailers(bytes: &[u8]) -> Result<Option<(usize, HeaderMap)>, Broken> {
    let mut fields = [httparse::EMPTY_HEADER; TRAILERS_MAX];
    match httparse::parse_headers(bytes, &mut fields) {
        Ok(httparse::Status::Partial) if bytes.len() <= TRAILER_BYTES_MAX => Ok(None),
        Ok(httparse::Status::Complete((used, fields)))
            if has_only_whole_line_ends(&bytes[..used]) =>
        {
            let plain = fields.iter().filter(|it| Kind::of(it.name.as_bytes()) == Kind::Other);
            let pair = |it: &httparse::Header<'_>| {
                HeaderName::try_from(it.name).ok().zip(HeaderValue::from_bytes(it.value).ok())
            };
            Ok(Some((used, plain.map(pair).collect::<Option<_>>().ok_or(Broken::Malformed)?)))
        }
        _ => Err(Broken::Malformed),
    }
}

pub(crate) enum Sink<'c> {
    /// The head has ended the stream of HTTP/2.
    Closed,
    /// With what is left of the length.
    Http1 { writer: &'c mut Writer, length: Length, has_trailers: bool },
    /// `copy` allocates the payload of a frame.
    Http2 { stream: SendStream<Bytes>, copy: fn(&[u8]) -> Bytes },
}

impl Sink<'_> {
    /// After the last piece, the content is complete.
    pub(crate) async fn write(&mut self, mut bytes: &[u8], is_last: bool) -> Result<(), Broken> {
        match self {
            Sink::Closed => Ok(()),
            Sink::Http1 { writer, length, .. } => {
                let is_chunk = *length == Length::Chunked && !bytes.is_empty();
                if let Length::Exact(left) = length {
                    *left = left.checked_sub(bytes.len() as u64).ok_or(Broken::Malformed)?;
                } else if is_chunk {
                    write!(writer.waiting, "{:x}\r\n", bytes.len()).map_err(|_| Broken::Unread)?;
                }
                writer.write(bytes).await.map_err(|_| Broken::Unread)?;
                if is_chunk {
                    writer.waiting.extend_from_slice(b"\r\n");
                }
                if is_last { self.finish(None).await } else { Ok(()) }
            }
            Sink::Http2 { stream, copy } => {
                while !bytes.is_empty() {
                    stream.reserve_capacity(bytes.len());
                    let mut count = stream.capacity();
                    while count == 0 {
                        let more = poll_fn(|cx| stream.poll_capacity(cx)).await;
                        count = more.and_then(Result::ok).ok_or(Broken::Unread)?;
                    }
                    let now;
                    (now, bytes) = bytes.split_at(count.min(bytes.len()));
                    stream
                        .send_data(copy(now), is_last && bytes.is_empty())
                        .map_err(|_| Broken::Unread)?;
                    if bytes.is_empty() {
                        return Ok(());
                    }
                }
                if is_last { self.finish(None).await } else { Ok(()) }
            }
        }
    }

    async fn finish(&mut self, trailers: Option<Box<HeaderMap>>) -> Result<(), Broken> {
        match self {
            Sink::Closed => Ok(()),
            Sink::Http1 { length: Length::Exact(1..), .. } => Err(Broken::Malformed),
            Sink::Http1 { writer, length, has_trailers } => {
                if *length == Length::Chunked {
                    writer.waiting.extend_from_slice(b"0\r\n");
                    for (name, value) in
                        trailers.iter().filter(|_| *has_trailers).flat_map(|it| it.iter())
                    {
                        writer.waiting.extend(
                            [name.as_ref(), &b": "[..], value.as_bytes(), b"\r\n"].concat(),
                        );
                    }
                    writer.waiting.extend_from_slice(b"\r\n");
                }
                writer.flush().await.map_err(|_| Broken::Unread)
            }
            Sink::Http2 { stream, .. } => match trailers {
                Some(trailers) => stream.send_trailers(*trailers),
                None => stream.send_data(Bytes::new(), true),
            }
            .map_err(|_| Broken::Unread),
        }
    }

    /// Returns when a receiver of HTTP/2 has reset the stream.
    async fn reset(&mut self) {
        match self {
            Sink::Http2 { stream, .. } => _ = poll_fn(|cx| stream.poll_reset(cx)).await,
            _ => pending().await,
        }
    }
}

/// Passes the content of one message on.
pub(crate) struct Pump {
    pub(crate) idle_max: Duration,
    pub(crate) bytes_max: u64,
    /// What has come so far.
    pub(crate) bytes: u64,
    /// What piles up in a shared HTTP/2 connection to the instance while the sink is blocked.
    pub(crate) backlog_bytes: usize,
    compressor: Option<(Box<GzEncoder<Vec<u8>>>, Charge)>,
}

impl Pump {
    pub(crate) fn new(idle_max: Duration) -> Pump {
        Pump { idle_max, bytes_max: u64::MAX, bytes: 0, backlog_bytes: 0, compressor: None }
    }

    pub(crate) fn compress(&mut self) {
        // Higher levels take several times as long for a few per cent.
        let encoder = Box::new(GzEncoder::new(Vec::new(), Compression::new(2)));
        self.compressor = Some((encoder, Charge::new(COMPRESSOR_BYTES)));
    }

    pub(crate) async fn run(
        &mut self,
        source: &mut Source<'_>,
        sink: &mut Sink<'_>,
    ) -> Result<(), Broken> {
        loop {
            let piece = source.next()?;
            let (is_missing, is_end) = match &piece {
                Piece::Missing => (true, false),
                Piece::End(_) => (false, true),
                Piece::Data { bytes, is_last } => {
                    self.bytes += bytes.len() as u64;
                    (false, *is_last)
                }
            };
            if self.bytes > self.bytes_max {
                return Err(Broken::TooLarge);
            }
            let Pump { idle_max, backlog_bytes, .. } = *self;
            {
                let mut backlog = Charge::default();
                let mut pass = pin!(timeout(idle_max, self.pass(piece, sink)));
                let pass =
                    poll_fn(|cx| backlog.set_if_pending(backlog_bytes, pass.as_mut().poll(cx)));
                pass.await.map_err(|_| Broken::Unread)??;
            }
            if is_end {
                return Ok(());
            } else if is_missing {
                tokio::select! {
                    biased;
                    filled = timeout(idle_max, source.fill()) => filled.map_err(|_| Broken::Idle)??,
                    () = sink.reset() => return Err(Broken::Unread),
                }
            }
        }
    }

    async fn pass(&mut self, mut piece: Piece<'_>, sink: &mut Sink<'_>) -> Result<(), Broken> {
        if let Some((compressor, _)) = &mut self.compressor {
            match piece {
                Piece::Data { bytes, is_last: false } => compressor.write_all(bytes),
                Piece::Data { bytes, is_last: true } => {
                    piece = Piece::End(None);
                    compressor.write_all(bytes).and_then(|()| compressor.try_finish())
                }
                Piece::End(_) => compressor.try_finish(),
                Piece::Missing => compressor.flush(),
            }
            .map_err(|_| Broken::Unread)?;
            sink.write(&std::mem::take(compressor.get_mut()), false).await?;
        }
        match piece {
            Piece::Data { .. } if self.compressor.is_some() => Ok(()),
            Piece::Data { bytes, is_last } => sink.write(bytes, is_last).await,
            Piece::End(trailers) => sink.finish(trailers).await,
            Piece::Missing => match sink {
                Sink::Http1 { writer, .. } => writer.flush().await.map_err(|_| Broken::Unread),
                _ => Ok(()),
            },
        }
    }
}
