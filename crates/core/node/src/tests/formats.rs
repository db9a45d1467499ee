//! Golden tests for the binary encoding of all messages, records and disk entries.

use conduct_membership::{DiskKey, DiskRecord};
use conduct_model::runtime::{Lifecycle, VolumeUses};
use conduct_model::{PlacementRules, RouteOptions};
use conduct_scheduler::{
    Assignment, Promise, Quota, Release, RolloutCommand, RolloutRequest, ScheduleControl, Version,
    VolumeRequest,
};
use conduct_state::golden::{Golden, Rules};

use super::*;
use crate::cluster::{
    AccessToken, ArchivePage, Claim, Drain, FinishedRollout, InstancePage, LateChanges, NodeReport,
    ObjectRecord, PendingClaim, Recovery, RemovedVolume, Revocation, Secret, SharedNetwork,
    Unloads,
};
use crate::features::FEATURES;
use crate::persistence::{Entry, InstanceRecord, PendingRecovery, RequestRecord, to_disk};
use crate::subnets::{PendingSubnet, SubnetGrant};

const BASIC_AUTH_USER: &str = "user:$2y$04$.....................................................";

#[test]
fn messages_records_and_disk_entries_match_their_golden_bytes() {
    let rules = Rules {
        texts: &[
            ("scope.Range.0.", "10.0.0.0/8"),
            (".per_client.", "10/s"),
            (".per_service.", "600/m"),
            (".matcher.Exact.0.", "/a"),
            (".matcher.Prefix.0.", "/b"),
            (".http.0.method.", "GET"),
            (".http.0.rewrite.", "/c"),
            (".basicAuth.0.", BASIC_AUTH_USER),
            (".allow.0.", "10.0.0.0/8"),
            (".forwardAuth.path.", "/d"),
        ],
        empty: &[
            // An assignment is always the last value in its message, even though it is nested in a
            // list of votes.
            ".Promised.latest.",
            // Extensible structs have samples of their own.
            ".http.0.options.",
            ".descriptor.volumes.",
            ".requirements.volumes.",
            ".lifecycle.",
            ".placement.",
        ],
    };
    let mut golden = Golden::for_crate(env!("CARGO_MANIFEST_DIR"), rules);
    golden.add::<Message>("message");

    golden.add::<PlacementRules>("placement rules");
    golden.add::<Lifecycle>("lifecycle");
    golden.add::<RouteOptions>("route options");
    golden.add::<VolumeUses>("volume uses");

    golden.add::<LoadedSpec>("record load");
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
        AccessToken Release Claim Drain FinishedRollout LateChanges PendingClaim PendingSubnet Quota
        Recovery RemovedVolume Revocation RolloutCommand RolloutRequest
        ScheduleControl Secret SharedNetwork SubnetGrant VolumeRequest
    }

    add_disk_entries(&mut golden);
    let (_for_tests, features) = FEATURES.split_last().unwrap();
    for (level, feature) in (1..).zip(features) {
        golden.add_fixed(&format!("feature {level}"), feature.name.as_bytes());
    }
    golden.check();
}

fn add_disk_entries(golden: &mut Golden) {
    let project = descriptor("shop").project.name.clone();
    golden.add_fixed("disk format", &to_disk(&()));
    golden.add::<[DiskKey; 1]>("disk key of membership");

    for entry in [
        Entry::Record(b"name"),
        Entry::Damaged(b"name"),
        Entry::Membership(&DiskKey::Voters),
        Entry::Instance(InstanceId::from_u128(1)),
        Entry::AcceptedVersion(&project),
        Entry::Promise(&project),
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
