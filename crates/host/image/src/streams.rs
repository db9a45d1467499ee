//! Readers that decompress, compress and check layers.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, SeekFrom};
use std::rc::Rc;

use conduct_model::Digest;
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
    let mut start = Vec::with_capacity(6);
    layer.by_ref().take(6).read_to_end(&mut start)?;
    let kind = Compression::of(&start);
    let whole = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(start).chain(layer));
    match kind {
        Compression::None => Ok(Box::new(whole)),
        Compression::Gzip => Ok(Box::new(MultiGzDecoder::new(whole))),
        Compression::Zstd => Ok(Box::new(ZstdFrames::new(whole))),
        Compression::Other(name) => Err(ImageError::Unsupported {
            what: format!("a layer compressed with {name}"),
            why: "layers are plain tar, gzip or zstd".to_owned(),
        }
        .into()),
    }
}

/// Whether a layer that begins with these bytes is compressed.
pub fn is_compressed(start: &[u8]) -> bool {
    Compression::of(start) != Compression::None
}

#[derive(Debug, PartialEq, Eq)]
enum Compression {
    None,
    Gzip,
    Zstd,
    Other(&'static str),
}

impl Compression {
    fn of(start: &[u8]) -> Compression {
        match start {
            [0x1f, 0x8b, ..] => Compression::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Compression::Zstd,
            [b'B', b'Z', b'h', ..] => Compression::Other("bzip2"),
            [0xfd, b'7', b'z', b'X', b'Z', 0] => Compression::Other("xz"),
            _ => Compression::None,
        }
    }
}

/// Decoded bytes per step.
const STEP_BYTES: usize = 128 << 10;

/// The header of a frame with a window of 1 KiB. The decoder limits the window only in frames after
/// its first.
const FIRST_HEADER: [u8; 6] = [0x28, 0xb5, 0x2f, 0xfd, 0, 0];

/// Decompresses all frames. Skippable frames contain metadata of tools.
pub(crate) struct ZstdFrames<R> {
    inner: R,
    decoder: FrameDecoder,
    within: bool,
}

impl<R: BufRead> ZstdFrames<R> {
    pub(crate) fn new(inner: R) -> ZstdFrames<R> {
        let mut decoder = FrameDecoder::new();
        decoder.reset(&FIRST_HEADER[..]).expect("the header above is sound");
        ZstdFrames { inner, decoder, within: false }
    }

    /// Starts the next frame. `false` at the end of the data.
    fn begin(&mut self) -> io::Result<bool> {
        while !self.inner.fill_buf()?.is_empty() {
            match self.decoder.reset(&mut self.inner) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let mut note = self.inner.by_ref().take(u64::from(length));
                    io::copy(&mut note, &mut io::sink())?;
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(false)
    }

    /// Checks the checksum of a finished frame.
    fn end(&mut self) -> io::Result<()> {
        self.within = false;
        let expected = self.decoder.get_checksum_from_data();
        match expected
            .is_none_or(|expected| self.decoder.get_calculated_checksum() == Some(expected))
        {
            true => Ok(()),
            false => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the checksum of a zstd frame is wrong",
            )),
        }
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            if !self.within && !self.begin()? {
                return Ok(0);
            }
            self.within = true;
            if self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
                let step = BlockDecodingStrategy::UptoBytes(STEP_BYTES);
                self.decoder.decode_blocks(&mut self.inner, step).map_err(io::Error::other)?;
            }
            let count = self.decoder.read(buffer)?;
            if count > 0 {
                return Ok(count);
            }
            if self.decoder.is_finished() {
                self.end()?;
            }
        }
        Ok(0)
    }
}

/// Maximum size of an uncompressed block.
const BLOCK_BYTES: usize = 65_535;

/// Without name and time, so that it is always the same.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// Reads `inner` as a gzip file without compressing it. Equal content gives equal bytes.
#[derive(Debug)]
pub struct StoredGzip<R> {
    inner: R,
    /// The last block that was read. It is written when the next block is known, since the last one
    /// gets a mark.
    block: Vec<u8>,
    out: Vec<u8>,
    sent: usize,
    crc: Crc,
    ended: bool,
}

impl<R: Read> StoredGzip<R> {
    pub fn new(inner: R) -> StoredGzip<R> {
        StoredGzip {
            inner,
            block: Vec::new(),
            out: HEADER.to_vec(),
            sent: 0,
            crc: Crc::new(),
            ended: false,
        }
    }

    fn refill(&mut self) -> io::Result<()> {
        self.out.clear();
        self.sent = 0;
        let mut next = Vec::with_capacity(BLOCK_BYTES);
        self.inner.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut next)?;
        self.crc.update(&next);
        if next.is_empty() {
            self.block_out(true);
            self.out.extend(self.crc.sum().to_le_bytes());
            self.out.extend(self.crc.amount().to_le_bytes());
            self.ended = true;
        } else if !self.block.is_empty() {
            self.block_out(false);
        }
        self.block = next;
        Ok(())
    }

    fn block_out(&mut self, last: bool) {
        let length = u16::try_from(self.block.len()).expect("a block has at most 65,535 bytes");
        self.out.push(u8::from(last));
        self.out.extend(length.to_le_bytes());
        self.out.extend((!length).to_le_bytes());
        self.out.append(&mut self.block);
    }
}

impl<R: Read> Read for StoredGzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.sent == self.out.len() && !self.ended {
            self.refill()?;
        }
        let count = buffer.len().min(self.out.len() - self.sent);
        buffer[..count].copy_from_slice(&self.out[self.sent..self.sent + count]);
        self.sent += count;
        Ok(count)
    }
}

/// All headers of one entry together, including extended attributes.
const HEADER_BYTES_MAX: u64 = 1 << 20;

/// The number of bytes that a [`HeaderLimit`] lets through. The reader of the tar sets it.
#[derive(Debug, Clone)]
pub(crate) struct Allowance(Rc<Cell<u64>>);

impl Allowance {
    /// Headers follow.
    pub(crate) fn headers_only(&self) {
        self.0.set(HEADER_BYTES_MAX);
    }

    /// Content of an entry follows, which has its own limit.
    #[cfg(target_os = "linux")]
    pub(crate) fn content(&self) {
        self.0.set(u64::MAX);
    }
}

/// Refuses tars with huge headers, which the `tar` crate would read into memory.
#[derive(Debug)]
pub(crate) struct HeaderLimit<R> {
    inner: R,
    left: Allowance,
}

impl<R> HeaderLimit<R> {
    pub(crate) fn new(inner: R) -> (HeaderLimit<R>, Allowance) {
        let left = Allowance(Rc::new(Cell::new(HEADER_BYTES_MAX)));
        (HeaderLimit { inner, left: left.clone() }, left)
    }
}

impl<R: Read> Read for HeaderLimit<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.left.0.get();
        if left == 0 && !buffer.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the headers of a tar entry exceed {HEADER_BYTES_MAX} bytes"),
            ));
        }
        let most = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
        let count = self.inner.read(&mut buffer[..most])?;
        self.left.0.set(left - count as u64);
        Ok(count)
    }
}

impl<R: Seek> Seek for HeaderLimit<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.inner.seek(to)
    }
}

/// Reads a blob and fails at its end if the content does not match the digest.
#[derive(Debug)]
pub struct Verified<R> {
    inner: R,
    name: String,
    expected: Digest,
    /// Remaining bytes of the expected size.
    left: Option<u64>,
    hasher: Sha256,
    checked: bool,
}

impl<R: Read> Verified<R> {
    /// Expects `size` bytes with this digest.
    pub fn new(inner: R, name: impl Into<String>, expected: Digest, size: u64) -> Verified<R> {
        Verified { left: Some(size), ..Verified::of_any_size(inner, name, expected) }
    }

    /// Expects any number of bytes with this digest.
    pub fn of_any_size(inner: R, name: impl Into<String>, expected: Digest) -> Verified<R> {
        let (name, hasher) = (name.into(), Sha256::new());
        Verified { inner, name, expected, left: None, hasher, checked: false }
    }

    /// Reads the rest, so that the whole blob is checked.
    pub fn finish(mut self) -> io::Result<()> {
        io::copy(&mut self, &mut io::sink()).map(drop)
    }

    fn actual(&self) -> Digest {
        Digest::from_bytes(self.hasher.clone().finalize().into())
    }

    fn damaged(&self) -> io::Error {
        let (blob, expected) = (self.name.clone(), self.expected);
        ImageError::Digest { blob, expected, actual: self.actual() }.into()
    }
}

impl<R: Read> Read for Verified<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() || self.checked {
            return Ok(0);
        }
        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        match self.left.map(|left| left.checked_sub(count as u64)) {
            None => {}
            Some(Some(left)) => self.left = Some(left),
            // Too long: hash the rest too, so that the message shows the real digest.
            Some(None) => loop {
                match self.inner.read(buffer)? {
                    0 => return Err(self.damaged()),
                    more => self.hasher.update(&buffer[..more]),
                }
            },
        }
        if count == 0 {
            if self.left.is_some_and(|left| left > 0) || self.actual() != self.expected {
                return Err(self.damaged());
            }
            self.checked = true;
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::io::Write as _;

    fn decoded(bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        decode(bytes).expect("known").read_to_end(&mut out).expect("sound");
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
        assert_eq!(decoded(&text), text);
        assert_eq!(decoded(&gzip(&text)), text);
        let zstd = zstd::stream::encode_all(&text[..], 3).expect("in memory");
        assert_eq!(decoded(&zstd), text);
        assert_eq!(decoded(b""), b"");
        assert!(decode(&b"BZh91AY"[..]).is_err());
    }

    #[test]
    fn all_members_of_a_gzip_file_are_read() {
        let both = [gzip(b"first "), gzip(b"second")].concat();
        assert_eq!(decoded(&both), b"first second");
    }

    fn read(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        ZstdFrames::new(bytes).read_to_end(&mut out).map(|_| out)
    }

    fn encoded(content: &[u8], level: i32) -> Vec<u8> {
        let mut encoder = zstd::stream::Encoder::new(Vec::new(), level).expect("in memory");
        encoder.include_checksum(true).expect("a setting");
        io::copy(&mut &content[..], &mut encoder).expect("in memory");
        encoder.finish().expect("in memory")
    }

    #[test]
    fn all_zstd_frames_are_read_except_for_skippable_ones() {
        let note = [&[0x50, 0x2a, 0x4d, 0x18, 3, 0, 0, 0][..], b"toc"].concat();
        let all = [encoded(b"first ", 3), note, encoded(b"", 1), encoded(b"last", 19)].concat();
        assert_eq!(read(&all).expect("sound"), b"first last");
        assert_eq!(read(b"").expect("nothing"), b"");
    }

    #[test]
    fn damaged_or_truncated_zstd_data_is_never_accepted() {
        let content = b"some content that is long enough".repeat(100);
        let sound = encoded(&content, 3);
        for at in 0..sound.len() {
            let mut damaged = sound.clone();
            damaged[at] ^= 1;
            // Some bits of a header have no meaning, so the content can be intact.
            assert!(read(&damaged).map_or(true, |read| read == content), "byte {at}");
            assert!(read(&sound[..at]).is_err() || at == 0, "cut at {at}");
        }
    }

    #[test]
    fn a_huge_zstd_window_is_refused() {
        // A frame with a window of 1 TiB and one empty block.
        let greedy = [0x28, 0xb5, 0x2f, 0xfd, 0x00, 30 << 3, 1, 0, 0];
        assert!(read(&greedy).is_err());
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
            prop_assert_eq!(read(&encoded(&content, level)).expect("sound"), content);
        }
    }

    /// Returns at most `most` bytes per call.
    struct Slow<'a>(&'a [u8], usize);

    impl Read for Slow<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let most = self.1.min(buffer.len());
            self.0.read(&mut buffer[..most])
        }
    }

    fn stored(content: impl Read) -> Vec<u8> {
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
            let bytes = stored(&content[..]);
            prop_assert_eq!(&stored(Slow(&content, piece)), &bytes);
            let mut back = Vec::new();
            flate2::read::GzDecoder::new(&bytes[..]).read_to_end(&mut back).expect("is gzip");
            prop_assert_eq!(back, content);
        }
    }

    fn read_verified(bytes: &[u8], digest: Digest, size: u64) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        Verified::new(bytes, "blob", digest, size).read_to_end(&mut out).map(|_| out)
    }

    #[test]
    fn only_content_of_the_expected_digest_and_size_is_accepted() {
        let digest = Digest::of(b"layer");
        assert_eq!(read_verified(b"layer", digest, 5).expect("right"), b"layer");
        for (bytes, size) in [(&b"lay"[..], 5), (b"layer", 6), (b"layer", 4), (b"other", 5)] {
            assert!(read_verified(bytes, digest, size).is_err(), "{bytes:?} {size}");
        }
    }

    #[test]
    fn finish_checks_the_bytes_that_were_not_read() {
        let digest = Digest::of(b"layer");
        let mut blob = Verified::new(&b"layeR"[..], "blob", digest, 5);
        blob.read_exact(&mut [0; 2]).expect("two bytes");
        let error = blob.finish().expect_err("one byte differs");
        assert!(error.to_string().contains("damaged"), "{error}");
    }
}
