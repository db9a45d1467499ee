//! The kernel passes up to 64 KiB of a TCP connection through `wg0` at once. The tunnel cuts these frames
//! into packets for the path, and joins the packets that arrive.
//!
//! A frame is a `virtio_net_hdr` and a packet of IPv4. Instances and peers choose its bytes.

use std::ops::Range;

/// Flags, the kind of frame, and four numbers: the bytes of the headers and of each segment, where the
/// checksum begins to count, and its place from there.
pub(super) const VIRTIO_BYTES: usize = 10;
pub(super) const FRAME_BYTES_MAX: usize = VIRTIO_BYTES + u16::MAX as usize;
const NEEDS_CHECKSUM: u8 = 1;
const ONE_PACKET: u8 = 0;
const TCP_SEGMENTS: u8 = 1;

/// Without options. With them, each of the two has up to 60 bytes.
const IP_BYTES: usize = 20;
const TCP_BYTES: usize = 20;
const HEADERS_BYTES_MAX: usize = 120;
const TCP: u8 = 6;
const DONT_FRAGMENT: u8 = 0x40;
/// Places in the header of TCP, and flags.
const SEQUENCE: usize = 4;
const FLAGS: usize = 13;
const CHECKSUM: usize = 16;
const FIN: u8 = 0x01;
const PUSH: u8 = 0x08;
const ACK: u8 = 0x10;
/// What joined packets have in common: all but length, id, sequence number, flags and checksums. The
/// options of TCP come after these.
const SHARED: [Range<usize>; 5] = [0..2, 6..10, 12..24, 28..33, 34..36];

/// Passes on each packet of the frame. All but the last have the same length. A malformed frame has none.
pub(super) fn split(frame: &mut [u8], mut send: impl FnMut(&[u8])) {
    let Some((virtio, packet)) = frame.split_first_chunk_mut::<VIRTIO_BYTES>() else { return };
    let number = |at: usize| usize::from(u16::from_ne_bytes([virtio[at], virtio[at + 1]]));
    let (segment_bytes, start, place) = (number(4), number(6), number(6) + number(8));
    match virtio[1] {
        ONE_PACKET if virtio[0] & NEEDS_CHECKSUM == 0 => send(packet),
        ONE_PACKET if place + 2 <= packet.len() => {
            // For UDP, zero would mean that there is no checksum.
            let checksum = Some(!sum(&packet[start..], 0)).filter(|it| *it != 0);
            put(packet, place, checksum.unwrap_or(u16::MAX).to_ne_bytes());
            send(packet);
        }
        TCP_SEGMENTS if segment_bytes > 0 => split_tcp(packet, segment_bytes, send),
        _ => {}
    }
}

fn split_tcp(whole: &mut [u8], segment_bytes: usize, mut send: impl FnMut(&[u8])) {
    let Some((tcp, data)) = find_tcp(whole) else { return };
    let mut headers = [0; HEADERS_BYTES_MAX];
    headers[..data].copy_from_slice(&whole[..data]);
    let (mut id, first) = (u16::from_be_bytes([whole[4], whole[5]]), sequence(whole, tcp));
    for offset in (0..whole.len() - data).step_by(segment_bytes) {
        let end = whole.len().min(offset + data + segment_bytes);
        let is_last = end == whole.len();
        // The headers overwrite data that is sent already.
        let packet = &mut whole[offset..end];
        packet[..data].copy_from_slice(&headers[..data]);
        put(packet, 4, id.to_be_bytes());
        put(packet, tcp + SEQUENCE, first.wrapping_add(offset as u32).to_be_bytes());
        if !is_last {
            packet[tcp + FLAGS] &= !(FIN | PUSH);
        }
        finish_headers(packet, tcp);
        let checksum = !sum(&packet[tcp..], 0);
        put(packet, tcp + CHECKSUM, checksum.to_ne_bytes());
        send(packet);
        id = id.wrapping_add(1);
    }
}

/// Joins packets that follow each other in a TCP connection, and passes frames to `write` in the order of
/// their packets. It does not test checksums: WireGuard has shown that the packets are unchanged.
pub(super) struct Joiner<W> {
    write: W,
    frame: Vec<u8>,
    /// Where the data of the first packet begins, and its length. `None` if no packet can follow.
    segment: Option<(usize, usize)>,
}

impl<W: FnMut(&[u8])> Joiner<W> {
    pub(super) fn new(write: W) -> Joiner<W> {
        Joiner { write, frame: Vec::new(), segment: None }
    }

    pub(super) fn push(&mut self, packet: &[u8]) {
        let data = find_tcp(packet).filter(|&(tcp, data)| {
            (tcp, packet[6], packet[7]) == (IP_BYTES, DONT_FRAGMENT, 0)
                && packet[tcp + FLAGS] & !PUSH == ACK
                && data < packet.len()
        });
        match data {
            Some((_, data)) if self.is_next(packet, data) => {
                self.frame.extend_from_slice(&packet[data..]);
                self.frame[VIRTIO_BYTES + IP_BYTES + FLAGS] = packet[IP_BYTES + FLAGS];
            }
            _ => {
                self.flush();
                self.frame.extend_from_slice(&[0; VIRTIO_BYTES]);
                self.frame.extend_from_slice(packet);
                self.segment = data.map(|(_, data)| (data, packet.len() - data));
            }
        }
    }

    fn is_next(&self, packet: &[u8], data: usize) -> bool {
        let Some((_, segment_bytes)) = self.segment.filter(|it| it.0 == data) else { return false };
        let (whole, bytes) = (&self.frame[VIRTIO_BYTES..], packet.len() - data);
        let (joined, options) = (whole.len() - data, IP_BYTES + TCP_BYTES..data);
        bytes <= segment_bytes
            && joined.is_multiple_of(segment_bytes)
            && self.frame.len() + bytes <= FRAME_BYTES_MAX
            && whole[IP_BYTES + FLAGS] == ACK
            && sequence(packet, IP_BYTES) == sequence(whole, IP_BYTES).wrapping_add(joined as u32)
            && SHARED.into_iter().chain([options]).all(|it| whole[it.clone()] == packet[it])
    }

    /// Call it before waiting for more packets.
    pub(super) fn flush(&mut self) {
        let Some((virtio, whole)) = self.frame.split_at_mut_checked(VIRTIO_BYTES) else { return };
        if let Some((data, bytes)) = self.segment.take().filter(|it| it.0 + it.1 < whole.len()) {
            put(virtio, 0, [NEEDS_CHECKSUM, TCP_SEGMENTS]);
            for (at, number) in [(2, data), (4, bytes), (6, IP_BYTES), (8, CHECKSUM)] {
                put(virtio, at, (number as u16).to_ne_bytes());
            }
            finish_headers(whole, IP_BYTES);
        }
        (self.write)(&self.frame);
        self.frame.clear();
    }
}

/// Where the header of TCP begins, and where its data begins.
fn find_tcp(packet: &[u8]) -> Option<(usize, usize)> {
    let tcp = usize::from(packet.first()? & 0xf) * 4;
    let data = tcp + usize::from(packet.get(tcp + 12)? >> 4) * 4;
    let is_whole = tcp >= IP_BYTES && data >= tcp + TCP_BYTES && data <= packet.len();
    (is_whole && packet[0] >> 4 == 4 && packet[9] == TCP).then_some((tcp, data))
}

fn sequence(packet: &[u8], tcp: usize) -> u32 {
    let at = tcp + SEQUENCE;
    u32::from_be_bytes([packet[at], packet[at + 1], packet[at + 2], packet[at + 3]])
}

/// Sets the length and the checksum of IP. The checksum of TCP gets only the sum of the pseudo header.
fn finish_headers(packet: &mut [u8], tcp: usize) {
    let bytes = packet.len() as u16;
    put(packet, 2, bytes.to_be_bytes());
    put(packet, 10, [0, 0]);
    let rest = u32::from(u16::from(TCP).to_be()) + u32::from(((packet.len() - tcp) as u16).to_be());
    let (of_ip, of_tcp) = (!sum(&packet[..tcp], 0), sum(&packet[12..IP_BYTES], rest));
    put(packet, 10, of_ip.to_ne_bytes());
    put(packet, tcp + CHECKSUM, of_tcp.to_ne_bytes());
}

fn put<const N: usize>(bytes: &mut [u8], at: usize, value: [u8; N]) {
    bytes[at..at + N].copy_from_slice(&value);
}

/// The sum of RFC 1071, in the byte order of this machine.
fn sum(bytes: &[u8], start: u32) -> u16 {
    // Two sums of 32-bit words run side by side, each with room for its carries.
    const WORDS: u128 = 0xffff_ffff_0000_0000_ffff_ffff;
    let (mut blocks, rest) = bytes.as_chunks::<16>();
    let mut last = [0; 16];
    last[..rest.len()].copy_from_slice(rest);
    let (mut block, mut sums) = (u128::from_ne_bytes(last), u128::from(start));
    loop {
        sums += (block & WORDS) + (block >> 32 & WORDS);
        let [next, later @ ..] = blocks else { break };
        (block, blocks) = (u128::from_ne_bytes(*next), later);
    }
    let mut sum = sums as u64 + (sums >> 64) as u64;
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With options of TCP. Its id and its sequence number soon wrap around.
    fn frame(data_bytes: usize, segment_bytes: u16) -> Vec<u8> {
        let mut frame = vec![NEEDS_CHECKSUM, TCP_SEGMENTS];
        frame.extend([44, segment_bytes, 20, 16].into_iter().flat_map(u16::to_ne_bytes));
        frame.extend([0x45, 0, 0, 0, 255, 255, 0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 1, 10, 0, 4, 2]);
        frame.extend([1, 2, 3, 4, 255, 255, 255, 0, 0, 0, 0, 7, 0x60, ACK | PUSH, 9, 9]);
        frame.extend([0, 0, 0, 0, 1, 1, 1, 1]);
        frame.extend((0..data_bytes).map(|it| (it % 251) as u8));
        finish_headers(&mut frame[VIRTIO_BYTES..], IP_BYTES);
        frame
    }

    fn packets(mut frame: Vec<u8>) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        split(&mut frame, |it| packets.push(it.to_vec()));
        packets
    }

    fn join(packets: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        let mut joiner = Joiner::new(|it: &[u8]| frames.push(it.to_vec()));
        for packet in packets {
            joiner.push(packet);
        }
        joiner.flush();
        frames
    }

    #[test]
    fn each_packet_of_a_frame_has_correct_checksums() {
        let is_correct = |bytes: &[u8]| {
            let words = bytes.iter().zip([256, 1].iter().cycle());
            words.map(|(byte, weight)| u64::from(*byte) * weight).sum::<u64>() % 0xffff == 0
        };
        let mut single = frame(33, 0);
        single[1] = ONE_PACKET;
        let packets = [packets(frame(2501, 1000)), packets(single)].concat();
        assert_eq!(packets.iter().map(Vec::len).collect::<Vec<_>>(), [1044, 1044, 545, 77]);
        for it in packets {
            let length = (it.len() as u16 - 20).to_be_bytes();
            assert!(is_correct(&it[..20]));
            assert!(is_correct(&[&it[12..20], &[0, TCP], &length, &it[20..]].concat()));
        }
    }

    #[test]
    fn the_packets_of_a_frame_join_to_the_same_frame() {
        for frame in [frame(2501, 1000), frame(65_491, 1368), frame(100, 1)] {
            assert_eq!(join(&packets(frame.clone())), [frame]);
        }
    }

    #[test]
    fn packets_stay_apart_after_a_gap_or_with_other_headers() {
        let packets = packets(frame(3000, 1000));
        assert_eq!(join(&[packets[0].clone(), packets[2].clone()]).len(), 2);
        for at in [1, 6, 7, 8, 9, 15, 19, 21, 23, 27, 31, 33, 35, 43] {
            let mut two = packets[..2].to_vec();
            two[1][at] ^= 1;
            let apart: Vec<_> = two.iter().map(|it| [&[0; 10], &it[..]].concat()).collect();
            assert_eq!(join(&two), apart, "byte {at}");
        }
    }

    #[test]
    fn malformed_frames_and_packets_cause_no_panic() {
        let good = frame(70, 30);
        for (at, value) in (0..54).flat_map(|at| [0, 1, 0x4f, 0xf0, 0xff].map(|it| (at, it))) {
            for (length, kind) in (0..=good.len()).flat_map(|it| [(it, 0), (it, 1)]) {
                let mut bad = good.clone();
                (bad[1], bad[at]) = (kind, value);
                bad.truncate(length);
                let packet = bad.get(VIRTIO_BYTES..).unwrap_or_default().to_vec();
                join(&[packets(bad), vec![packet; 2]].concat());
            }
        }
    }
}
