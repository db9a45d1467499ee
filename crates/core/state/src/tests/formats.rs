//! The bytes around payloads and messages, which all versions have in common.

use super::*;
use crate::codec::{append_message, new_packet};
use crate::forget::Forgotten;
use crate::golden::{Golden, Rules};
use crate::record::Header;
use crate::state::Seal;

#[test]
fn headers_packets_and_disk_entries_have_their_golden_bytes() {
    let mut golden = Golden::of_crate(env!("CARGO_MANIFEST_DIR"), Rules::default());
    golden.add::<[Header; 1]>("record header");
    golden.add::<[RecordKey; 1]>("record key");
    golden.add::<Forgotten>("record of forgotten writers");
    golden.add::<Seal>("seal");

    let mut packet = new_packet();
    append_message(&mut packet, &"message");
    golden.add_fixed("packet", &packet);

    let mut state = State::new(key(1), writer(1));
    let (clock, web) = (Reading::Own(Wall::from_millis(7)), BundleId::plain(Sha::of(b"web")));
    let _ = state.load(clock, web, "load").unwrap();
    let _ = state.set_scale(clock, web, 3, "scale").unwrap();
    let _ = state.offset(clock, web, RequestId::from_u128(5), 2).unwrap();
    let _ = state.stored(state.version());
    golden.add_fixed("disk", &encode(&state.snapshot()));
    // Nodes compare these hashes.
    golden.add_fixed("summary", &encode(&[state.summary()]));
    golden.check();
}
