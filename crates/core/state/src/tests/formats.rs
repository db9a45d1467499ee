//! Golden tests for the framing around payloads and messages, which must be identical in all
//! versions.

use super::*;
use crate::codec::{append_message, new_packet};
use crate::golden::{Golden, Rules};
use crate::record::Header;
use crate::state::Seal;
use crate::writer_gc::PrunedWriters;

#[test]
fn headers_packets_and_disk_entries_match_golden_bytes() {
    let mut golden = Golden::for_crate(env!("CARGO_MANIFEST_DIR"), Rules::default());
    golden.add::<[Header; 1]>("record header");
    golden.add::<[RecordKey; 1]>("record key");
    golden.add::<PrunedWriters>("record of forgotten writers");
    golden.add::<Seal>("seal");

    let mut packet = new_packet();
    append_message(&mut packet, &"message");
    golden.add_fixed("packet", &packet);

    let mut state = State::new(key(1), writer(1));
    let clock = ClockReading::Own(WallTime::from_millis(7));
    let web = SpecId::plain(Sha::of(b"web"));
    let _ = state.load(clock, web, "load").unwrap();
    let _ = state.set(clock, object_key(1), 3).unwrap();
    let _ = state.set(clock, object_key(1), 4).unwrap();
    let _ = state.mark_stored(state.version());
    golden.add_fixed("disk", &encode(&state.snapshot()));
    // Nodes compare these hashes.
    golden.add_fixed("summary", &encode(&[state.summary()]));
    golden.check();
}
