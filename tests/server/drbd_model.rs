//! Checks the model of DRBD, on which the simulator and the model checker rely, against the kernel.
//! This file plays operations on the model. `drbd_model.py` repeats them on two real devices, and
//! waits for the model's state after each.

use std::fmt::Write as _;

use conduct_drbd_model::Drbd;
use conduct_model::runtime::{ReplicationOrder, ReplicationStep};

use crate::server::Server;

/// Operations on the devices `a` and `b`. Each sequence continues from the previous one, which ends
/// with both in sync and `a` as the primary.
const SEQUENCES: &[(&str, &str)] = &[
    (
        "an interrupted first sync suspends nothing, and its source is up to date after a reboot",
        "a.promote-alone a.write b.promote-alone a.connect b.connect a.handshake a.partition a.write
         a.reboot a.promote-alone a.connect a.handshake a.resync a.write",
    ),
    (
        "a write is held during a partition, and resent afterwards",
        "a.dropped-write a.partition b.promote a.handshake",
    ),
    (
        "a resumed primary completes the write alone",
        "a.dropped-write a.partition a.resume a.write a.handshake a.resync",
    ),
    (
        "a switchover needs no resync",
        "b.promote a.demote b.promote b.write b.demote a.promote",
    ),
    (
        "a forced disconnect suspends the primary",
        "b.disconnect a.disconnect a.resume a.connect b.connect a.handshake a.resync",
    ),
    (
        "a rebooted replica releases held writes by connecting",
        "a.dropped-write a.partition b.reboot b.connect a.handshake a.resync",
    ),
    (
        "after a failover, the old primary discards its unacknowledged write",
        "a.dropped-write a.partition b.disconnect b.promote-alone b.write a.disconnect a.resume
         a.demote a.connect b.connect a.handshake b.resync b.demote a.promote",
    ),
    (
        "a crashed primary is resynced from the new one",
        "a.reboot a.promote b.disconnect b.promote-alone a.connect b.connect a.handshake b.resync
         b.demote a.promote",
    ),
    (
        "neither copy is up to date after both reboot",
        "b.reboot a.reboot a.promote-alone a.connect b.connect a.handshake a.resync",
    ),
    (
        "a primary continues without the replica's disk",
        "b.fail a.write b.disconnect a.resume b.reboot b.connect a.handshake a.resync",
    ),
    (
        "a diskless replica releases held writes by connecting",
        "a.dropped-write a.partition b.fail a.handshake a.write a.reboot b.reboot a.promote-alone
         a.connect b.connect a.handshake a.resync",
    ),
    (
        "only the replica records that the primary's disk has failed",
        "a.fail a.write a.partition a.handshake a.write a.reboot b.reboot b.promote-alone a.connect
         b.connect a.handshake b.resync b.demote a.promote",
    ),
    (
        "DRBD itself does not protect a replica with newer data",
        "a.fail a.write a.reboot b.disconnect a.promote-alone a.connect b.connect a.handshake
         a.resync",
    ),
    (
        "a diskless primary resumes when it reconnects",
        "a.partition a.fail a.handshake a.write a.reboot b.disconnect b.promote-alone a.connect
         b.connect a.handshake b.resync b.demote a.promote",
    ),
    (
        "a write that only a failed disk has is held",
        "a.dropped-write a.fail-unnoticed a.partition a.disconnect a.resume a.reboot b.disconnect
         b.promote-alone a.connect b.connect a.handshake b.resync b.demote a.promote",
    ),
    ("a primary without any disk suspends writes", "b.disconnect a.resume a.fail a.resume a.demote"),
];

pub(crate) fn the_drbd_model_matches_the_kernel(server: &Server) {
    let mut devices = [Drbd::up_to_date(0, 0), Drbd::blank(0, 0)];
    let mut plan = String::new();
    let mut data = 0;
    for (name, operations) in SEQUENCES {
        for word in operations.split_whitespace() {
            let (device, operation) = word.split_once('.').unwrap();
            let [a, b] = &mut devices;
            let (own, other) = if device == "a" { (a, b) } else { (b, a) };
            data += u8::from(operation.ends_with("write"));
            play(operation, own, other, data);

            let [a, b] = devices.map(|drbd| {
                let pending = if drbd.pending.is_some() { " pending" } else { "" };
                format!("{drbd} data={}{pending}", drbd.data)
            });
            writeln!(plan, "{name}|{device}|{operation}|{data}|{a}|{b}").unwrap();
        }
    }

    server.run(&format!("cat > drbd_model.py <<'FILE'\n{}FILE", include_str!("drbd_model.py")));
    let output = server.run(&format!("python3 drbd_model.py <<'PLAN'\n{plan}PLAN"));
    assert_eq!(output, format!("{} states match", plan.lines().count()));
}

fn play(operation: &str, own: &mut Drbd<u8>, other: &mut Drbd<u8>, data: u8) {
    let order = ReplicationOrder { is_primary: own.is_primary, ..ReplicationOrder::RELEASE };
    let peer = own.connection.map(|_| &mut *other);
    match operation {
        "write" => own.begin_write(data, peer),
        "partition" => own.lose_connection(),
        "dropped-write" => return own.begin_write(data, None),
        "fail-unnoticed" => return own.fail_disk(None),
        "handshake" => {
            while own.can_connect(other) {
                own.connect(other);
            }
        }
        "resync" => own.finish_resync(other),
        "fail" => own.fail_disk(peer),
        "reboot" => {
            // The real devices share a page cache that survives.
            own.synced = own.data;
            own.lose_power();
        }
        _ => _ = own.execute(order, parse_step(operation), peer),
    }

    if own.connection.is_none() {
        other.lose_connection();
    }
    own.finish_write(own.connection.map(|_| other));
}

fn parse_step(operation: &str) -> ReplicationStep {
    match operation {
        "connect" => ReplicationStep::Connect,
        "disconnect" => ReplicationStep::Disconnect,
        "promote" => ReplicationStep::Promote { is_alone: false },
        "promote-alone" => ReplicationStep::Promote { is_alone: true },
        "demote" => ReplicationStep::Demote,
        "resume" => ReplicationStep::Resume,
        _ => panic!("unknown operation {operation}"),
    }
}
