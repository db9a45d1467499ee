//! Streaming readers that decompress, gzip and verify image layers.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, SeekFrom};
use std::rc::Rc;

use conduct_model::{Digest, FileKind};
use flate2::Crc;
use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use sha2::{Digest as _, Sha256};

use crate::ImageError;

const BUFFER_BYTES: usize = 64 << 10;

/// Decompresses a layer: plain tar, gzip or zstd. The format is detected from the content, because
/// media types are sometimes wrong.
pub fn decode<'a, R: Read + 'a>(mut layer: R) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::with_capacity(6);
    layer.by_ref().take(6).read_to_end(&mut magic)?;
    let kind = Compression::detect(&magic);

    let reader = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(magic).chain(layer));
    match kind {
        Compression::None => Ok(Box::new(reader)),
        Compression::Gzip => Ok(Box::new(MultiGzDecoder::new(reader))),
        Compression::Zstd => Ok(Box::new(ZstdFrames::new(reader))),
        Compression::Other(name) => Err(ImageError::Unsupported {
            what: format!("a layer compressed with {name}"),
            reason: "layers must be plain tar, gzip or zstd".to_owned(),
        }
        .into()),
    }
}

/// Whether a layer that begins with these bytes is compressed.
pub fn is_compressed(start: &[u8]) -> bool {
    Compression::detect(start) != Compression::None
}

#[derive(Debug, PartialEq, Eq)]
enum Compression {
    None,
    Gzip,
    Zstd,
    Other(&'static str),
}

impl Compression {
    fn detect(start: &[u8]) -> Compression {
        match start {
            [0x1f, 0x8b, ..] => Compression::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Compression::Zstd,
            [b'B', b'Z', b'h', ..] => Compression::Other("bzip2"),
            [0xfd, b'7', b'z', b'X', b'Z', 0] => Compression::Other("xz"),
            _ => Compression::None,
        }
    }
}

/// Number of bytes that the zstd decoder is asked to produce at a time.
const STEP_BYTES: usize = 128 << 10;

/// A dummy zstd frame header with a 1 KiB window. The decoder only enforces its window size limit
/// from the second frame on. Feeding it this header first makes the limit apply to all of the real
/// data.
const PRIMING_HEADER: [u8; 6] = [0x28, 0xb5, 0x2f, 0xfd, 0, 0];

/// A reader that decompresses concatenated zstd frames. Ignores skippable frames, which hold
/// tool-specific metadata.
pub(crate) struct ZstdFrames<R> {
    inner: R,
    decoder: FrameDecoder,
    in_frame: bool,
}

impl<R: BufRead> ZstdFrames<R> {
    pub(crate) fn new(inner: R) -> ZstdFrames<R> {
        let mut decoder = FrameDecoder::new();
        decoder.reset(&PRIMING_HEADER[..]).expect("the priming header is valid");
        ZstdFrames { inner, decoder, in_frame: false }
    }

    /// Starts decoding the next frame. Returns `false` at EOF.
    fn start_frame(&mut self) -> io::Result<bool> {
        while !self.inner.fill_buf()?.is_empty() {
            match self.decoder.reset(&mut self.inner) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let mut skippable = self.inner.by_ref().take(u64::from(length));
                    io::copy(&mut skippable, &mut io::sink())?;
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(false)
    }

    /// Verifies the checksum of a fully decoded frame.
    fn finish_frame(&mut self) -> io::Result<()> {
        self.in_frame = false;
        let expected = self.decoder.get_checksum_from_data();
        if expected.is_none_or(|expected| self.decoder.get_calculated_checksum() == Some(expected))
        {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidData, "zstd frame checksum mismatch"))
        }
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            if !self.in_frame && !self.start_frame()? {
                return Ok(0);
            }
            self.in_frame = true;
            if self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
                let step = BlockDecodingStrategy::UptoBytes(STEP_BYTES);
                self.decoder.decode_blocks(&mut self.inner, step).map_err(io::Error::other)?;
            }

            let count = self.decoder.read(buffer)?;
            if count > 0 {
                return Ok(count);
            }
            if self.decoder.is_finished() {
                self.finish_frame()?;
            }
        }
        Ok(0)
    }
}

/// Maximum size of a stored (uncompressed) DEFLATE block.
const BLOCK_BYTES: usize = 65_535;

/// A gzip header without a file name or timestamp, so that the output is reproducible.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// A reader that wraps `inner` in the gzip format without compressing it. The output is
/// deterministic.
#[derive(Debug)]
pub struct StoredGzip<R> {
    inner: R,
    /// The most recently read block of input. DEFLATE marks the last block with a flag, so a block
    /// is held back until the next read shows whether more data follows.
    block: Vec<u8>,
    out: Vec<u8>,
    position: usize,
    crc: Crc,
    is_finished: bool,
}

impl<R: Read> StoredGzip<R> {
    pub fn new(inner: R) -> StoredGzip<R> {
        StoredGzip {
            inner,
            block: Vec::new(),
            out: HEADER.to_vec(),
            position: 0,
            crc: Crc::new(),
            is_finished: false,
        }
    }

    fn refill(&mut self) -> io::Result<()> {
        self.out.clear();
        self.position = 0;
        let mut next = Vec::with_capacity(BLOCK_BYTES);
        self.inner.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut next)?;
        self.crc.update(&next);

        if next.is_empty() {
            self.write_block(true);
            self.out.extend(self.crc.sum().to_le_bytes());
            self.out.extend(self.crc.amount().to_le_bytes());
            self.is_finished = true;
        } else if !self.block.is_empty() {
            self.write_block(false);
        }
        self.block = next;
        Ok(())
    }

    fn write_block(&mut self, is_final: bool) {
        let length = u16::try_from(self.block.len()).expect("a block has at most 65,535 bytes");
        self.out.push(u8::from(is_final));
        self.out.extend(length.to_le_bytes());
        self.out.extend((!length).to_le_bytes());
        self.out.append(&mut self.block);
    }
}

impl<R: Read> Read for StoredGzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.position == self.out.len() && !self.is_finished {
            self.refill()?;
        }
        let count = buffer.len().min(self.out.len() - self.position);
        buffer[..count].copy_from_slice(&self.out[self.position..self.position + count]);
        self.position += count;
        Ok(count)
    }
}

/// Maximum combined size of the headers of one tar entry, including extended attributes.
const HEADER_BYTES_MAX: u64 = 1 << 20;

/// Number of bytes that may still be read from a tar archive before [`HeaderLimit`] rejects a
/// header as too large. Reset for each tar entry.
#[derive(Debug, Clone)]
pub(crate) struct ReadBudget(Rc<Cell<u64>>);

impl ReadBudget {
    /// Limits further reads to the maximum size of a tar entry's headers. Call this before reading
    /// the next entry.
    pub(crate) fn limit_to_headers(&self) {
        self.0.set(HEADER_BYTES_MAX);
    }

    /// Disables the tar header size limit so that an entry's content can be read. The content has a
    /// separate size limit.
    #[cfg(target_os = "linux")]
    pub(crate) fn lift_limit(&self) {
        self.0.set(u64::MAX);
    }
}

/// A reader that rejects oversized tar headers, which the `tar` crate would otherwise load into
/// memory.
#[derive(Debug)]
pub(crate) struct HeaderLimit<R> {
    inner: R,
    budget: ReadBudget,
}

impl<R> HeaderLimit<R> {
    pub(crate) fn new(inner: R) -> (HeaderLimit<R>, ReadBudget) {
        let budget = ReadBudget(Rc::new(Cell::new(HEADER_BYTES_MAX)));
        (HeaderLimit { inner, budget: budget.clone() }, budget)
    }
}

impl<R: Read> Read for HeaderLimit<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining = self.budget.0.get();
        if remaining == 0 && !buffer.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the headers of a tar entry exceed {HEADER_BYTES_MAX} bytes"),
            ));
        }

        let limit = usize::try_from(remaining).unwrap_or(usize::MAX).min(buffer.len());
        let count = self.inner.read(&mut buffer[..limit])?;
        self.budget.0.set(remaining - count as u64);
        Ok(count)
    }
}

impl<R: Seek> Seek for HeaderLimit<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.inner.seek(to)
    }
}

/// A blob reader that fails at EOF if the content does not match the expected digest.
#[derive(Debug)]
pub struct VerifyingReader<R> {
    inner: R,
    name: String,
    expected: Digest,
    /// Number of bytes still expected, if the blob size is known.
    remaining: Option<u64>,
    hasher: Sha256,
    is_verified: bool,
}

impl<R: Read> VerifyingReader<R> {
    /// Creates a reader that verifies both the digest and the size.
    pub fn new(
        inner: R,
        name: impl Into<String>,
        expected: Digest,
        size: u64,
    ) -> VerifyingReader<R> {
        VerifyingReader {
            remaining: Some(size),
            ..VerifyingReader::with_unknown_size(inner, name, expected)
        }
    }

    /// Creates a reader that verifies only the digest.
    pub fn with_unknown_size(
        inner: R,
        name: impl Into<String>,
        expected: Digest,
    ) -> VerifyingReader<R> {
        let name = name.into();
        let hasher = Sha256::new();
        VerifyingReader { inner, name, expected, remaining: None, hasher, is_verified: false }
    }

    /// Consumes the remaining bytes, so that the whole blob is verified.
    pub fn finish(mut self) -> io::Result<()> {
        io::copy(&mut self, &mut io::sink()).map(drop)
    }

    fn actual_digest(&self) -> Digest {
        Digest::from_bytes(self.hasher.clone().finalize().into())
    }

    fn mismatch_error(&self) -> io::Error {
        let blob = self.name.clone();
        let expected = self.expected;
        ImageError::Digest { blob, expected, actual: self.actual_digest() }.into()
    }
}

impl<R: Read> Read for VerifyingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() || self.is_verified {
            return Ok(0);
        }

        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        match self.remaining.map(|left| left.checked_sub(count as u64)) {
            None => {}
            Some(Some(left)) => self.remaining = Some(left),
            // The blob is too long. Hash the rest, so that the error shows the actual digest.
            Some(None) => loop {
                match self.inner.read(buffer)? {
                    0 => return Err(self.mismatch_error()),
                    more => self.hasher.update(&buffer[..more]),
                }
            },
        }

        if count == 0 {
            if self.remaining.is_some_and(|left| left > 0) || self.actual_digest() != self.expected
            {
                return Err(self.mismatch_error());
            }
            self.is_verified = true;
        }
        Ok(count)
    }
}

/// Describes a regular file with the given content.
pub fn hash_file(mut content: impl Read) -> io::Result<FileKind> {
    let mut hasher = Sha256::new();
    let mut buffer = [0; 16 << 10];
    let mut bytes = 0;
    while let count @ 1.. = content.read(&mut buffer)? {
        hasher.update(&buffer[..count]);
        bytes += count as u64;
    }
    Ok(FileKind::File { digest: Digest::from_bytes(hasher.finalize().into()), bytes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::io::Write as _;

    fn decode_all(bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        decode(bytes).expect("a supported format").read_to_end(&mut out).expect("valid data");
        out
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).expect("in memory");
        encoder.finish().expect("in memory")
    }

    #[test]
    fn the_compression_is_detected_from_the_content() {
        let text = b"a layer".repeat(1000);
        assert_eq!(decode_all(&text), text);
        assert_eq!(decode_all(&gzip(&text)), text);
        let zstd = zstd::stream::encode_all(&text[..], 3).expect("in memory");
        assert_eq!(decode_all(&zstd), text);
        assert_eq!(decode_all(b""), b"");
        assert!(decode(&b"BZh91AY"[..]).is_err());
    }

    #[test]
    fn all_members_of_a_gzip_file_are_read() {
        let both = [gzip(b"first "), gzip(b"second")].concat();
        assert_eq!(decode_all(&both), b"first second");
    }

    fn read(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        ZstdFrames::new(bytes).read_to_end(&mut out).map(|_| out)
    }

    fn encode_zstd(content: &[u8], level: i32) -> Vec<u8> {
        let mut encoder = zstd::stream::Encoder::new(Vec::new(), level).expect("in memory");
        encoder.include_checksum(true).expect("enable checksums");
        io::copy(&mut &content[..], &mut encoder).expect("in memory");
        encoder.finish().expect("in memory")
    }

    #[test]
    fn all_zstd_frames_are_read_except_for_skippable_ones() {
        let skippable = [&[0x50, 0x2a, 0x4d, 0x18, 3, 0, 0, 0][..], b"toc"].concat();
        let all =
            [encode_zstd(b"first ", 3), skippable, encode_zstd(b"", 1), encode_zstd(b"last", 19)]
                .concat();
        assert_eq!(read(&all).expect("valid data"), b"first last");
        assert_eq!(read(b"").expect("empty input is valid"), b"");
    }

    #[test]
    fn corrupt_or_truncated_zstd_data_is_never_accepted() {
        let content = b"some content that is long enough".repeat(100);
        let valid = encode_zstd(&content, 3);
        for at in 0..valid.len() {
            let mut corrupt = valid.clone();
            corrupt[at] ^= 1;
            // Some header bits are unused, so flipping them leaves the content intact.
            assert!(read(&corrupt).map_or(true, |read| read == content), "byte {at}");
            assert!(read(&valid[..at]).is_err() || at == 0, "truncated at {at}");
        }
    }

    #[test]
    fn a_huge_zstd_window_is_rejected() {
        // A frame with a window of 1 TiB and one empty block.
        let frame = [0x28, 0xb5, 0x2f, 0xfd, 0x00, 30 << 3, 1, 0, 0];
        assert!(read(&frame).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn output_of_the_reference_encoder_is_decoded(
            words in prop::collection::vec(0..40_u8, 0..3000),
            repeat in 1..60_usize,
            level in prop::sample::select(vec![-5, 1, 3, 9, 19]),
        ) {
            let content = words.repeat(repeat);
            prop_assert_eq!(read(&encode_zstd(&content, level)).expect("valid data"), content);
        }
    }

    /// A reader that returns at most the given number of bytes per call.
    struct ChunkedReader<'a>(&'a [u8], usize);

    impl Read for ChunkedReader<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let limit = self.1.min(buffer.len());
            self.0.read(&mut buffer[..limit])
        }
    }

    fn stored_gzip(content: impl Read) -> Vec<u8> {
        let mut bytes = Vec::new();
        StoredGzip::new(content).read_to_end(&mut bytes).expect("in memory");
        bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn stored_gzip_decodes_to_its_input_and_does_not_depend_on_read_sizes(
            length in prop_oneof![0..10usize, 65_530..65_540usize, 131_068..131_074usize, 0..300_000usize],
            piece in 1..70_000usize,
        ) {
            let content: Vec<u8> = (0..length).map(|at| (at * 7 + at / 251) as u8).collect();
            let bytes = stored_gzip(&content[..]);
            prop_assert_eq!(&stored_gzip(ChunkedReader(&content, piece)), &bytes);
            let mut back = Vec::new();
            flate2::read::GzDecoder::new(&bytes[..]).read_to_end(&mut back).expect("is gzip");
            prop_assert_eq!(back, content);
        }
    }

    fn read_verified(bytes: &[u8], digest: Digest, size: u64) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        VerifyingReader::new(bytes, "blob", digest, size).read_to_end(&mut out).map(|_| out)
    }

    #[test]
    fn only_content_of_the_expected_digest_and_size_is_accepted() {
        let digest = Digest::of(b"layer");
        assert_eq!(read_verified(b"layer", digest, 5).expect("the digest matches"), b"layer");
        for (bytes, size) in [(&b"lay"[..], 5), (b"layer", 6), (b"layer", 4), (b"other", 5)] {
            assert!(read_verified(bytes, digest, size).is_err(), "{bytes:?} {size}");
        }
    }

    #[test]
    fn finish_checks_the_bytes_that_were_not_read() {
        let digest = Digest::of(b"layer");
        let mut blob = VerifyingReader::new(&b"layeR"[..], "blob", digest, 5);
        blob.read_exact(&mut [0; 2]).expect("two bytes");
        let error = blob.finish().expect_err("one byte differs");
        assert!(error.to_string().contains("corrupt"), "{error}");
    }
}
