//! Golden tests for the binary encoding of all messages, records and disk entries.

use conduct_membership::{DiskKey, DiskRecord};
use conduct_model::RateLimit;
use conduct_scheduler::{
    Apply, Assignment, Autoscaling, Promise, Quota, RolloutCommand, RolloutRequest, Schedule,
    ScheduleControl, Version, VolumeRequest,
};
use conduct_state::golden::{Golden, Rules};

use super::*;
use crate::cluster::{
    AccessToken, ArchivePage, Claim, DesiredScale, Drain, FinishedRollout, InstancePage,
    LateChanges, NodeReport, ObjectRecord, PendingClaim, Rebalancing, Recovery, RemovedVolume,
    Revocation, Secret, SharedNetwork, Unloads,
};
use crate::features::FEATURES;
use crate::persistence::{Entry, InstanceRecord, PendingRecovery, RequestRecord, to_disk};
use crate::subnets::{PendingSubnet, SubnetGrant};

#[test]
fn messages_records_and_disk_entries_match_their_golden_bytes() {
    let rules = Rules {
        texts: &[
            ("scope.Range.0.", "10.0.0.0/8"),
            (".per_client.", "10/s"),
            (".per_service.", "600/m"),
        ],
        // An assignment is always the last value in its message, even though it is nested in a list
        // of votes.
        empty: &[".Promised.latest."],
    };
    let mut golden = Golden::for_crate(env!("CARGO_MANIFEST_DIR"), rules);
    golden.add::<Message>("message");

    golden.add::<LoadedBundle>("record load");
    golden.add::<DesiredScale>("record scale");
    golden.add::<NodeReport>("record report");
    golden.add::<Unloads>("record unloads");
    golden.add::<InstancePage>("record instances");
    golden.add::<ArchivePage>("record archives");
    golden.add::<Assignment>("record assignment");
    golden.add::<ObjectRecord>("record object");
    macro_rules! objects {
        ($($object:ident)*) => { $(golden.add::<$object>($object::KIND);)* };
    }
    objects! {
        AccessToken Apply Autoscaling Claim Drain FinishedRollout LateChanges PendingClaim
        PendingSubnet Quota RateLimit Rebalancing Recovery RemovedVolume Revocation RolloutCommand
        RolloutRequest Schedule ScheduleControl Secret SharedNetwork SubnetGrant VolumeRequest
    }

    add_disk_entries(&mut golden);
    for (level, feature) in (1..).zip(FEATURES) {
        golden.add_fixed(&format!("feature {level}"), feature.name.as_bytes());
    }
    golden.check();
}

fn add_disk_entries(golden: &mut Golden) {
    let system = descriptor("shop").system.name.clone();
    golden.add_fixed("disk format", &to_disk(&()));
    golden.add::<[DiskKey; 1]>("disk key of membership");

    for entry in [
        Entry::Record(b"name"),
        Entry::Damaged(b"name"),
        Entry::Membership(&DiskKey::Voters),
        Entry::Instance(InstanceId::from_u128(1)),
        Entry::AcceptedVersion(&system),
        Entry::Promise(&system),
        Entry::ForgottenPromises,
        Entry::Request(RequestId::from_u128(2)),
        Entry::Recovery,
        Entry::Writes,
    ] {
        let name = format!("disk {}", char::from(entry.key()[0]));
        golden.add_fixed(&format!("{name} key"), &entry.key());
        match entry {
            // Replicated records are covered by the golden tests in `conduct-state`.
            Entry::Record(_) | Entry::Damaged(_) => {}
            Entry::Membership(_) => golden.add::<DiskRecord>(&name),
            Entry::Instance(_) => golden.add::<InstanceRecord>(&name),
            Entry::AcceptedVersion(_) => golden.add::<Version>(&name),
            Entry::Promise(_) => golden.add::<Promise>(&name),
            Entry::ForgottenPromises | Entry::Writes => golden.add::<u64>(&name),
            Entry::Request(_) => golden.add::<RequestRecord>(&name),
            Entry::Recovery => golden.add::<PendingRecovery>(&name),
        }
    }
}
