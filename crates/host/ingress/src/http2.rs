//! Accounts for the input that `h2` buffers. Flow control does not bound its memory: a tiny frame can
//! keep a whole read buffer alive, and headers grow a hundredfold when they are decoded.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;

use crate::hpack::TableMeter;
use crate::memory::Charge;

/// The frame buffers and HPACK tables of a connection.
const CONNECTION_BYTES: usize = 32 * 1024;
/// The worst case of a header block that waits for its CONTINUATION frame.
const PARTIAL_HEADERS_BYTES: usize = 256 * 1024;
/// An entry in the stream and frame tables of `h2`, which never shrink.
pub(crate) const TABLE_ENTRY_BYTES: usize = 512;
/// An entry in a [`HeaderMap`], with spare capacity.
const FIELD_BYTES: usize = 192;
/// DATA frames are merged up to this size.
const CHUNK_BYTES_MAX: usize = 64 * 1024;

/// Estimates the memory of a connection from the frame headers in its input.
pub(crate) struct InputMeter {
    header: [u8; 9],
    header_bytes: usize,
    /// What remains of the current payload, or of the connection preface.
    skip_bytes: usize,
    /// Size of the current frame, or of all frames of the current header block.
    block_bytes: usize,
    expects_continuation: bool,
    /// Frames that `h2` has queued since [`InputMeter::note_drained`].
    queued_frames: usize,
    buffers: Charge,
    queue: Charge,
    partial_headers: Charge,
    table: TableMeter,
    pinned_buffers: Charge,
}

impl InputMeter {
    pub(crate) fn new() -> InputMeter {
        InputMeter {
            header: [0; 9],
            header_bytes: 0,
            skip_bytes: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len(),
            block_bytes: 0,
            expects_continuation: false,
            queued_frames: 0,
            buffers: Charge::new(CONNECTION_BYTES),
            queue: Charge::default(),
            partial_headers: Charge::default(),
            table: TableMeter::default(),
            pinned_buffers: Charge::default(),
        }
    }

    pub(crate) fn scan(&mut self, mut input: &[u8]) {
        while !input.is_empty() {
            let skipped = self.skip_bytes.min(input.len());
            self.skip_bytes -= skipped;
            self.table.scan(&input[..skipped]);
            input = &input[skipped..];

            let count = input.len().min(self.header.len() - self.header_bytes);
            self.header[self.header_bytes..][..count].copy_from_slice(&input[..count]);
            self.header_bytes += count;
            input = &input[count..];
            if self.header_bytes == self.header.len() {
                self.start_frame();
            }
        }
        self.pinned_buffers.set(self.table.pinned_bytes());
    }

    pub(crate) fn note_drained(&mut self) {
        self.queued_frames = 0;
    }

    fn start_frame(&mut self) {
        const DATA: u8 = 0;
        const HEADERS: u8 = 1;
        const PUSH_PROMISE: u8 = 5;
        const CONTINUATION: u8 = 9;
        const END_HEADERS: u8 = 4;
        /// `h2` rejects larger frames before it allocates anything.
        const FRAME_BYTES_MAX: usize = 16 * 1024;

        let [high, middle, low, kind, flags, ..] = self.header;
        self.header_bytes = 0;
        self.skip_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
        self.table.start_frame(self.header, self.skip_bytes);

        let is_continuation = self.expects_continuation;
        self.expects_continuation =
            matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION) && flags & END_HEADERS == 0;
        let is_partial = is_continuation || self.expects_continuation;
        self.partial_headers.set(if is_partial { PARTIAL_HEADERS_BYTES } else { 0 });

        if !is_continuation {
            self.block_bytes = 0;
        }
        self.block_bytes += self.skip_bytes.min(FRAME_BYTES_MAX);
        self.buffers.raise_to(CONNECTION_BYTES + 2 * self.block_bytes);

        self.queued_frames += usize::from(matches!(kind, DATA | HEADERS));
        self.queue.raise_to(self.queued_frames * TABLE_ENTRY_BYTES);
    }
}

pub(crate) enum Frame {
    Data(Bytes),
    End(Option<Box<HeaderMap>>),
}

/// The received part of a body that has not been forwarded yet.
pub(crate) struct Inbox {
    stream: RecvStream,
    chunks: VecDeque<Vec<u8>>,
    /// What follows the chunks: the end of the body, or an error.
    end: Option<Result<Frame, h2::Error>>,
    trailer_bytes: usize,
    /// Size of the chunk that the reader is forwarding.
    taken_bytes: usize,
    reader: Waker,
    charge: Charge,
}

impl Inbox {
    pub(crate) fn new(stream: RecvStream) -> Inbox {
        Inbox {
            stream,
            chunks: VecDeque::new(),
            end: None,
            trailer_bytes: 0,
            taken_bytes: 0,
            reader: Waker::noop().clone(),
            charge: Charge::default(),
        }
    }

    /// Moves the queued frames out of `h2` into memory of a known size.
    pub(crate) fn drain(&mut self) {
        // `h2` keeps one waker per stream, which has to remain that of the reader.
        let mut cx = Context::from_waker(&self.reader);
        while self.end.is_none()
            && let Poll::Ready(frame) = poll_stream(&mut self.stream, &mut cx)
        {
            match (frame, self.chunks.back_mut()) {
                (Ok(Frame::Data(data)), Some(last))
                    if last.len() + data.len() <= CHUNK_BYTES_MAX =>
                {
                    last.extend_from_slice(&data);
                }
                (Ok(Frame::Data(data)), _) => self.chunks.push_back(data.to_vec()),
                (end, _) => {
                    if let Ok(Frame::End(Some(trailers))) = &end {
                        let sizes =
                            trailers.iter().map(|(name, value)| name.as_str().len() + value.len());
                        self.trailer_bytes = sizes.sum::<usize>() + trailers.len() * FIELD_BYTES;
                    }
                    self.end = Some(end);
                }
            }
        }
        self.update_charge();
    }

    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Frame, h2::Error>> {
        let chunk = self.chunks.pop_front();
        self.taken_bytes = chunk.as_ref().map_or(0, Vec::capacity);
        self.update_charge();
        if let Some(frame) =
            chunk.map(|chunk| Ok(Frame::Data(chunk.into()))).or_else(|| self.end.take())
        {
            return Poll::Ready(frame);
        }
        self.reader.clone_from(cx.waker());
        poll_stream(&mut self.stream, cx)
    }

    /// Whether neither data nor trailers follow.
    pub(crate) fn is_finished(&self) -> bool {
        self.chunks.is_empty()
            && matches!(self.end, None | Some(Ok(Frame::End(None))))
            && self.stream.is_end_stream()
    }

    /// Lets the peer send this many more bytes.
    pub(crate) fn release_capacity(&mut self, bytes: usize) -> Result<(), h2::Error> {
        self.stream.flow_control().release_capacity(bytes)
    }

    fn update_charge(&mut self) {
        let queued_bytes: usize = self.chunks.iter().map(Vec::capacity).sum();
        self.charge.set(queued_bytes + self.taken_bytes + self.trailer_bytes);
    }
}

fn poll_stream(stream: &mut RecvStream, cx: &mut Context<'_>) -> Poll<Result<Frame, h2::Error>> {
    Poll::Ready(match ready!(stream.poll_data(cx)) {
        Some(data) => data.map(Frame::Data),
        None => ready!(stream.poll_trailers(cx)).map(|trailers| Frame::End(trailers.map(Box::new))),
    })
}
