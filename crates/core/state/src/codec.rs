//! The one encoding of values, on disks and between nodes: bincode, where fields go by position.
//!
//! Because of that `skip_serializing_if`, `flatten` and `untagged` corrupt what follows, and
//! `default` does nothing. An enum may get variants at its end, and a whole message, payload or
//! disk entry may get fields at its end ([`decode_any_version`]). See "Versions" in
//! `docs/protocol.md`.

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bytes::Bytes;
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The longest datagram: what a connection surely carries before it has probed its path.
pub const DATAGRAM_BYTES_MAX: usize = 1_100;

/// The longest packet on a stream, and the longest encoded value.
pub const FRAME_BYTES_MAX: usize = 1 << 20;

/// The first byte of a packet. It changes when older nodes could decode messages wrongly.
pub const PACKET_FORMAT: u8 = 1;

/// Flag beside the format: the rest of the packet is compressed.
const COMPRESSED: u8 = 0x80;

/// Compressing shorter packets saves too little.
const COMPRESSED_BYTES_MIN: usize = 16 << 10;

/// Room for most values, so that few grow while they are encoded.
const USUAL_BYTES: usize = 128;

/// Values of older versions may lack this many bytes at their end.
const ADDED_BYTES_MAX: usize = 32;

/// Why bytes are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("malformed: {0}")]
    Malformed(String),
    #[error("{0} bytes follow the value")]
    Trailing(usize),
    #[error("format {0} is unknown")]
    Format(u8),
}

pub(crate) fn malformed(why: &str) -> CodecError {
    CodecError::Malformed(why.to_owned())
}

const fn config() -> Configuration<LittleEndian, Varint, Limit<FRAME_BYTES_MAX>> {
    bincode::config::standard().with_limit::<FRAME_BYTES_MAX>()
}

/// # Panics
///
/// If the value is longer than [`FRAME_BYTES_MAX`]. Callers limit their values.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    append(&mut bytes, value);
    bytes
}

/// Appends a value, and returns how many bytes it takes.
fn append<T: Serialize + ?Sized>(bytes: &mut Vec<u8>, value: &T) -> usize {
    let taken = bincode::serde::encode_into_std_write(value, bytes, bincode::config::standard())
        .expect("every type that is sent or stored can be encoded");
    assert!(taken <= FRAME_BYTES_MAX, "{taken} bytes");
    taken
}

/// Decodes a value that takes all of `bytes`, such as a key. Needs no more memory than a small
/// multiple of the longest value, even if `bytes` contain wrong lengths.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let (value, taken) = decode_first(bytes)?;
    match bytes.len() - taken {
        0 => Ok(value),
        trailing => Err(CodecError::Trailing(trailing)),
    }
}

/// Decodes the value at the beginning of `bytes`, and returns how many bytes it takes.
pub fn decode_first<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    bincode::serde::decode_from_slice(bytes, config())
        .map_err(|error| CodecError::Malformed(error.to_string()))
}

/// Decodes a value whose type may have had fewer or more fields at its end. Missing fields are read
/// as zeros: `None`, `false`, 0, or an empty list. So only a checksum or a length around `bytes`
/// notices that they are cut off.
pub fn decode_any_version<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let padded = |_| decode_first(&[bytes, &[0; ADDED_BYTES_MAX]].concat());
    decode_first(bytes).or_else(padded).map(|(value, _)| value)
}

/// A packet without messages.
pub fn new_packet() -> Vec<u8> {
    let mut packet = Vec::with_capacity(USUAL_BYTES);
    packet.push(PACKET_FORMAT);
    packet
}

/// Appends a message with its length before it, so that a reader can skip unknown messages.
pub fn append_message<T: Serialize>(packet: &mut Vec<u8>, message: &T) {
    let start = packet.len();
    let length = append(packet, message);
    // The length is known after the message is encoded, but belongs before it.
    let taken = append(packet, &(length as u32));
    packet[start..].rotate_right(taken);
}

/// Compresses a long packet. The records that a joining node gets are very similar to each other.
pub fn finish_packet(packet: Vec<u8>) -> Bytes {
    if packet.len() < COMPRESSED_BYTES_MIN {
        return packet.into();
    }
    // No compressed packet is longer than this, so one call is enough.
    let mut compressed = Vec::with_capacity(packet.len() / 8 * 9 + 64);
    compressed.push(PACKET_FORMAT | COMPRESSED);
    let status = Compress::new(Compression::default(), false).compress_vec(
        &packet[1..],
        &mut compressed,
        FlushCompress::Finish,
    );
    match status {
        Ok(Status::StreamEnd) if compressed.len() < packet.len() => compressed.into(),
        _ => packet.into(),
    }
}

/// The messages of a packet, still encoded; an error if their lengths do not fit the packet.
pub fn messages(packet: &Bytes) -> Result<Vec<Bytes>, CodecError> {
    let mut rest = match packet.first() {
        Some(&PACKET_FORMAT) => packet.slice(1..),
        Some(&format) if format == PACKET_FORMAT | COMPRESSED => decompressed(&packet[1..])?,
        Some(&format) => return Err(CodecError::Format(format)),
        None => return Err(CodecError::Malformed("an empty packet".to_owned())),
    };
    let mut messages = Vec::new();
    while !rest.is_empty() {
        let (length, taken) = decode_first::<u32>(&rest)?;
        let mut message = rest.split_off(taken);
        if length as usize > message.len() {
            return Err(CodecError::Malformed("a message is cut off".to_owned()));
        }
        rest = message.split_off(length as usize);
        messages.push(message);
    }
    Ok(messages)
}

fn decompressed(bytes: &[u8]) -> Result<Bytes, CodecError> {
    let mut decompress = Decompress::new(false);
    let mut row = Vec::with_capacity(FRAME_BYTES_MAX + 1);
    let status = decompress
        .decompress_vec(bytes, &mut row, FlushDecompress::Finish)
        .map_err(|error| CodecError::Malformed(error.to_string()))?;
    if status != Status::StreamEnd || row.len() > FRAME_BYTES_MAX {
        return Err(malformed("a compressed packet is cut off or too long"));
    }
    match decompress.total_in() == bytes.len() as u64 {
        true => Ok(row.into()),
        false => Err(malformed("something follows a compressed packet")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    type Message = (u64, Option<String>, Vec<(u16, Vec<u8>)>);

    fn packet(messages: &[Message]) -> Bytes {
        let mut packet = new_packet();
        for message in messages {
            append_message(&mut packet, message);
        }
        finish_packet(packet)
    }

    proptest! {
        #[test]
        fn a_packet_reads_back_at_every_length(
            messages in vec(any::<Message>(), 0..4), long in 0..40_000usize,
        ) {
            let mut sent = messages;
            sent.push((7, Some("endpoint ".repeat(long / 9)), Vec::new()));
            let read: Vec<Message> = super::messages(&packet(&sent))
                .unwrap()
                .iter()
                .map(|message| decode(message).unwrap())
                .collect();
            prop_assert_eq!(read, sent);
        }

        #[test]
        fn any_bytes_are_refused_or_read_without_harm(
            mut bytes in vec(any::<u8>(), 0..300), format in prop::sample::select(vec![1, 0x81]),
        ) {
            if let Some(first) = bytes.first_mut() {
                *first = format;
            }
            if let Ok(messages) = messages(&bytes.into()) {
                messages.iter().for_each(|it| drop(decode_any_version::<Message>(it)));
            }
        }
    }

    #[test]
    fn a_packet_that_is_cut_has_no_message_at_all() {
        let whole = packet(&[(1, None, Vec::new()), (2, Some("web".to_owned()), Vec::new())]);
        let first = packet(&[(1, None, Vec::new())]).len();
        for cut in (2..whole.len()).filter(|cut| *cut != first) {
            assert!(messages(&whole.slice(..cut)).is_err(), "cut at {cut}");
        }
    }

    #[test]
    fn another_format_is_refused_by_its_number() {
        let mut bytes = packet(&[]).to_vec();
        bytes[0] = PACKET_FORMAT + 1;
        let refused = messages(&bytes.into()).err();
        assert_eq!(refused, Some(CodecError::Format(PACKET_FORMAT + 1)));
    }

    #[test]
    fn a_compressed_packet_that_would_fill_the_memory_is_refused() {
        let mut packet = new_packet();
        packet.extend(vec![7; 20 * FRAME_BYTES_MAX]);
        let bomb = finish_packet(packet);
        assert!(bomb.len() < FRAME_BYTES_MAX);
        assert!(messages(&bomb).is_err());
    }

    #[test]
    fn a_length_that_claims_gigabytes_takes_no_memory() {
        // The marker of an eight-byte number, then a length of 2^63 - 1.
        let claim = [0xfd, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
        assert!(decode_any_version::<Vec<u64>>(&claim).is_err());
        assert!(decode_any_version::<String>(&claim).is_err());
        assert!(matches!(decode::<u8>(&[7, 0]), Err(CodecError::Trailing(1))));
    }

    #[test]
    fn a_value_may_have_got_fields_at_its_end_since_or_lack_some() {
        type Older = (u64, String);
        type Newer = (u64, String, Option<u64>, Vec<u8>, bool);
        let older: Older = (7, "web".to_owned());
        let newer: Newer = (7, "web".to_owned(), Some(9), vec![1, 2], true);
        assert_eq!(decode_any_version::<Older>(&encode(&newer)), Ok(older.clone()));
        let read = decode_any_version::<Newer>(&encode(&older));
        assert_eq!(read, Ok((7, "web".to_owned(), None, Vec::new(), false)));
    }
}
