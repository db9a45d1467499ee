//! The bytes of the objects, requests and secrets that the features of the daemon define.

use conduct_api::{
    AcmeSettings, AllowedVersions, SessionFrame, SnapshotDestination, SnapshotEvent, TerminalSize,
    Upgrade, paths,
};
use conduct_node::{Event, Object};
use conduct_state::golden::{Golden, Rules};

use crate::access::secrets::DecryptSecret;
use crate::access::with_secret::WithSecret;
use crate::addresses::HeldAddresses;
use crate::audit::files::Chunk;
use crate::audit::log::{ListAudit, ReadAudit};
use crate::automation::notifiers::{Notifier, NotifierStatus};
use crate::automation::webhooks::{Trigger, TriggerCall, TriggerStatus};
use crate::base::members::FloatingAddress;
use crate::base::peers::{PeerRequest, StreamRequest};
use crate::base::sockets::{CONTROL_SOCKET, SOCKETS_VARIABLE};
use crate::bundles::transfers::TakeArchive;
use crate::domains::acme::{PendingOrder, StoredAccount};
use crate::domains::authority::Authority;
use crate::domains::orders::OrderProblem;
use crate::domains::store::{Certificate, DomainAgent, ShareCertificates, Thumbprint};
use crate::images::disks::MeasureDisk;
use crate::images::rights::PushedImage;
use crate::images::unpack::Unpack;
use crate::instances::checks::ReadChecks;
use crate::instances::history::HistoryRequest;
use crate::instances::logs::ReadLogs;
use crate::instances::sessions::OpenSession;
use crate::instances::usage::ReadUsage;
use crate::nodes::admin::DrainSender;
use crate::nodes::identity::{JoinRequest, Welcome};
use crate::nodes::joining::{JoinTokenUse, KnownJoinToken};
use crate::nodes::key_rotation::FetchKeys;
use crate::nodes::keys::{Admission, ReportKeys, Rotation};
use crate::nodes::recovery::AskKnowledge;
use crate::observe::alerts::AlertLog;
use crate::observe::event_copies::StoreEvents;
use crate::observe::event_store::EventRequest;
use crate::observe::log_targets::progress::ReadProgress;
use crate::observe::log_targets::relay::{Batch, LogBatch, Outcome};
use crate::observe::log_targets::routes::LogTarget;
use crate::observe::support::Diagnostics;
use crate::services::network::Links;
use crate::services::proxies::HeldPorts;
use crate::upgrades::files::History;
use crate::upgrades::keeper::{ABSTAINS, AwaitRestart, DOWN, WAITS};
use crate::upgrades::trial::{ALIVE, HANDOVER_VARIABLE, Handover, TRIAL_VARIABLE};
use crate::upgrades::{ReadVersion, StartUpgrade};
use crate::volumes::folders::FindPaths;
use crate::volumes::routes::ReceiveVolume;
use crate::volumes::snapshots::bucket::UseBucket;
use crate::volumes::snapshots::credentials::AskCredentials;
use crate::volumes::snapshots::replicas::UseReplica;
use crate::volumes::snapshots::schedule::RecordSnapshots;
use crate::volumes::snapshots::status::SnapshotStatus;
use crate::volumes::snapshots::take::TakeSnapshot;

pub(crate) mod views;

const TIME: &str = "2017-06-29T18:41:05.657Z";
const AUDIT_FILE: &str =
    "changes-1-0202020202020202020202020202020202020202020202020202020202020202-00000003.jsonl";

const TEXTS: &[(&str, &str)] = &[
    (".since.", TIME),
    (".timestamp.", TIME),
    (".takenAt.", TIME),
    (".expiresAt.", TIME),
    (".file.", AUDIT_FILE),
    ("listAudit.Ok.0.0.", AUDIT_FILE),
    (".stream.", "stdout"),
    ("destination.", r#"{"kind":"nodes"}"#),
    (".dns.", r#"{"type":"hook","program":"t1","environment":{"t2":"t3"}}"#),
    (".credentials.", "{}"),
];

/// Adds these types. The test fails if another type implements the trait.
macro_rules! add_all {
    ($golden:ident, $add:ident, $of_trait:ident: $($name:ident)*) => {
        $($add::<$name>($golden);)*
        $golden.require_all(stringify!($of_trait), &[$(stringify!($name)),*]);
    };
}

#[test]
fn objects_requests_and_secrets_have_their_golden_bytes() {
    let rules = Rules { texts: TEXTS, empty: &[] };
    let mut golden = Golden::of_crate(env!("CARGO_MANIFEST_DIR"), rules);
    macro_rules! objects {
        ($($object:ident)*) => { $(golden.add::<$object>($object::KIND);)* };
    }
    objects! {
        Admission AlertLog DomainAgent FloatingAddress JoinTokenUse KnownJoinToken LogTarget
        Notifier NotifierStatus OrderProblem PushedImage Rotation SnapshotStatus Thumbprint Trigger
        TriggerCall TriggerStatus
    }
    add_requests(&mut golden);
    add_streams(&mut golden);
    add_secrets(&mut golden);
    add_handover(&mut golden);
    golden.check();
}

fn add_requests(golden: &mut Golden) {
    fn add<R: PeerRequest>(golden: &mut Golden) {
        golden.add_json::<R>(&format!("request {}", R::NAME));
        golden.add_json::<Result<R::Response, String>>(&format!("response {}", R::NAME));
    }
    // The first value with an enum gets the samples of its variants.
    golden.add_json::<Event>("event");
    add_all! {
        golden, add, PeerRequest:
        AlertLog AskCredentials AskKnowledge Chunk DecryptSecret Diagnostics DrainSender
        EventRequest FetchKeys FindPaths HeldAddresses HeldPorts HistoryRequest Links ListAudit
        ReadLogs MeasureDisk ReadAudit ReadChecks ReadProgress ReadUsage ReadVersion
        RecordSnapshots ReportKeys ShareCertificates StoreEvents TakeArchive Unpack
    }
    golden.add_json::<JoinRequest>("request to join");
    golden.add_json::<Result<Welcome, String>>("response to join");
}

/// `replicas.rs` and `conduct-runtime` have the bytes that follow the requests for snapshot files
/// and for the copy of a volume.
fn add_streams(golden: &mut Golden) {
    fn add<R: StreamRequest>(golden: &mut Golden) {
        golden.add_json::<R>(&format!("stream {}", R::NAME));
    }
    add_all! {
        golden, add, StreamRequest:
        AwaitRestart LogBatch OpenSession TakeSnapshot StartUpgrade UseBucket UseReplica
        ReceiveVolume
    }
    golden.add_fixed("stream awaitRestart response", &[WAITS, ABSTAINS, DOWN]);
    golden.add_json::<Batch>("stream logBatch content");
    golden.add_json::<Outcome>("stream logBatch response");
    golden.add_json::<SnapshotEvent>("stream snapshot response");
    golden.add_json::<Result<Option<Upgrade>, String>>("stream upgrade response");
    let frames = [
        SessionFrame::Data(vec![1]),
        SessionFrame::Stderr(vec![2]),
        SessionFrame::Resize(TerminalSize { rows: 3, columns: 4 }),
        SessionFrame::Heartbeat,
        SessionFrame::Exit(5),
        SessionFrame::Failed("t6".to_owned()),
    ];
    golden.add_fixed("stream session frames", &frames.map(|it| it.encode()).concat());
}

/// The secrets that the cluster keeps for itself, before they are encrypted.
fn add_secrets(golden: &mut Golden) {
    fn add<T: WithSecret>(golden: &mut Golden) {
        let id = T::secret_id("name").to_string();
        golden.add_fixed(&format!("secret {} id", T::KIND), id.as_bytes());
        golden.add_json::<T::Secret>(&format!("secret {}", T::KIND));
    }
    add_all! { golden, add, WithSecret: LogTarget Notifier Trigger }
    golden.add_json::<AcmeSettings>("secret acme settings");
    golden.add_json::<StoredAccount>("secret acme account");
    golden.add_json::<PendingOrder>("secret acme order");
    golden.add_json::<Authority>("secret domain authority");
    golden.add_json::<Certificate>("secret certificate");
    golden.add_json::<SnapshotDestination>("secret snapshot destination");
}

/// What the old and the new program of an upgrade tell each other. `upgrades/files.rs` has the
/// names of the files, and `base/sockets.rs` the list of sockets.
fn add_handover(golden: &mut Golden) {
    golden.add_json::<History>("upgrade history");
    golden.add_json::<AllowedVersions>("upgrade allowed versions");
    golden.add_json::<Handover>("upgrade handover");
    let variables = [HANDOVER_VARIABLE, TRIAL_VARIABLE, SOCKETS_VARIABLE];
    golden.add_fixed("upgrade variables", variables.join(" ").as_bytes());
    golden.add_fixed("upgrade probes", [CONTROL_SOCKET, ALIVE, paths::READY].join(" ").as_bytes());
}
