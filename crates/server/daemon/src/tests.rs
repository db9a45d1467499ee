//! The bytes of the objects, requests and secrets that the features of the daemon define.

use conduct_access::identity::{JoinRequest, Welcome};
use conduct_access::keys::{Admission, ReportKeys, Rotation};
use conduct_access::secrets::DecryptSecret;
use conduct_access::with_secret::WithSecret;
use conduct_admin::nodes::admin::DrainSender;
use conduct_admin::nodes::joining::{JoinTokenUse, KnownJoinToken};
use conduct_admin::nodes::key_rotation::FetchKeys;
use conduct_admin::nodes::recovery::AskKnowledge;
use conduct_admin::upgrades::files::History;
use conduct_admin::upgrades::keeper::{ABSTAINS, AwaitRestart, DOWN, WAITS};
use conduct_admin::upgrades::trial::{ALIVE, HANDOVER_VARIABLE, Handover, TRIAL_VARIABLE};
use conduct_admin::upgrades::{ReadVersion, StartUpgrade};
use conduct_api::{
    AcmeSettings, AllowedVersions, SessionFrame, SnapshotDestination, SnapshotEvent, TerminalSize,
    Upgrade, paths,
};
use conduct_base::audit::files::Chunk;
use conduct_base::audit::log::{ListAudit, ReadAudit};
use conduct_base::history::HistoryRequest;
use conduct_base::members::FloatingAddress;
use conduct_base::peers::{PeerRequest, StreamRequest};
use conduct_base::sockets::{CONTROL_SOCKET, SOCKETS_VARIABLE};
use conduct_node::{Event, Object};
use conduct_observe::alerts::AlertLog;
use conduct_observe::event_copies::StoreEvents;
use conduct_observe::event_store::EventRequest;
use conduct_observe::log_targets::progress::ReadProgress;
use conduct_observe::log_targets::relay::{Batch, LogBatch, Outcome};
use conduct_observe::log_targets::routes::LogTarget;
use conduct_observe::notifiers::{Notifier, NotifierStatus};
use conduct_observe::support::Diagnostics;
use conduct_state::golden::{Golden, Rules};
use conduct_storage::images::disks::MeasureDisk;
use conduct_storage::images::rights::PushedImage;
use conduct_storage::images::unpack::Unpack;
use conduct_storage::snapshots::bucket::UseBucket;
use conduct_storage::snapshots::credentials::AskCredentials;
use conduct_storage::snapshots::replicas::UseReplica;
use conduct_storage::snapshots::schedule::RecordSnapshots;
use conduct_storage::snapshots::status::SnapshotStatus;
use conduct_storage::snapshots::take::TakeSnapshot;
use conduct_storage::transfers::TakeArchive;
use conduct_storage::volumes::folders::FindPaths;
use conduct_storage::volumes::routes::ReceiveVolume;
use conduct_traffic::addresses::HeldAddresses;
use conduct_traffic::domains::acme::{PendingOrder, StoredAccount};
use conduct_traffic::domains::authority::Authority;
use conduct_traffic::domains::orders::OrderProblem;
use conduct_traffic::domains::store::{Certificate, DomainAgent, ShareCertificates, Thumbprint};
use conduct_traffic::services::network::Links;
use conduct_traffic::services::proxies::HeldPorts;
use conduct_workloads::automation::webhooks::{Trigger, TriggerCall, TriggerStatus};
use conduct_workloads::instances::checks::ReadChecks;
use conduct_workloads::instances::logs::ReadLogs;
use conduct_workloads::instances::sessions::OpenSession;
use conduct_workloads::instances::usage::ReadUsage;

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
    let mut golden = Golden::of_crate(env!("CARGO_MANIFEST_DIR"), rules)
        .with_sources(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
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

/// `replicas.rs` and `conduct-volumes` have the bytes that follow the requests for snapshot files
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
