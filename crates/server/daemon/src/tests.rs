//! Golden tests that detect changes to serialization formats. They cover the replicated objects,
//! peer requests and secrets of all daemon features.

use conduct_access::identity::{JoinRequest, JoinResponse};
use conduct_access::keys::{Admission, FormerAgent, ReportKeys, Rotation};
use conduct_access::oidc::{SsoProvider, TrustRule};
use conduct_access::secrets::{CreateSecret, DecryptSecret};
use conduct_access::with_secret::WithSecret;
use conduct_admin::backups::offsite::RunBackup;
use conduct_admin::nodes::admin::DrainSender;
use conduct_admin::nodes::faults::InjectFault;
use conduct_admin::nodes::firewall::AnnounceSource;
use conduct_admin::nodes::joining::{JoinTokenUse, StoredJoinToken};
use conduct_admin::nodes::key_rotation::FetchKeys;
use conduct_admin::nodes::machine::{ReadBoot, RebootMachine};
use conduct_admin::nodes::reboots::Reboot;
use conduct_admin::nodes::recovery::ReadStateSummary;
use conduct_admin::upgrades::files::History;
use conduct_admin::upgrades::keeper::{ABSTAINS, AwaitRestart, DOWN, WAITS};
use conduct_admin::upgrades::trial::{HANDOVER_VARIABLE, Handover, LIVENESS_PATH, TRIAL_VARIABLE};
use conduct_admin::upgrades::{ReadVersion, StartUpgrade};
use conduct_api::{
    AcmeSettings, AllowedVersions, BackupDestination, SessionFrame, SnapshotEvent, TerminalSize,
    Upgrade, paths,
};
use conduct_base::audit::files::Chunk;
use conduct_base::audit::log::{ListAudit, ReadAudit};
use conduct_base::history::HistoryRequest;
use conduct_base::members::FloatingIpConfig;
use conduct_base::peers::{PeerRequest, StreamRequest};
use conduct_base::previews::{Preview, PreviewRemoval};
use conduct_base::sockets::{CONTROL_SOCKET, SOCKETS_VARIABLE};
use conduct_node::{Event, Object};
use conduct_observe::alerts::AlertLog;
use conduct_observe::event_replication::StoreEvents;
use conduct_observe::event_store::EventRequest;
use conduct_observe::log_targets::progress::ReadProgress;
use conduct_observe::log_targets::relay::{Batch, LogBatch, Outcome};
use conduct_observe::log_targets::routes::LogTarget;
use conduct_observe::notifiers::{Notifier, NotifierStatus};
use conduct_observe::support::Diagnostics;
use conduct_state::golden::{Golden, Rules};
use conduct_storage::images::access::PushedImage;
use conduct_storage::images::disks::MeasureDisk;
use conduct_storage::images::unpack::{Unpack, VerifyLayers};
use conduct_storage::snapshots::bucket::UseBucket;
use conduct_storage::snapshots::credentials::CredentialsRequest;
use conduct_storage::snapshots::offsite_status::{OffsiteRecord, OffsiteSettings};
use conduct_storage::snapshots::releases::CaptureVolumes;
use conduct_storage::snapshots::replicas::UseReplica;
use conduct_storage::snapshots::schedule::RecordSnapshots;
use conduct_storage::snapshots::status::SnapshotStatus;
use conduct_storage::snapshots::take::TakeSnapshot;
use conduct_storage::transfers::TakeArchive;
use conduct_storage::volumes::bind_mounts::{FindPaths, ReadLastSync};
use conduct_storage::volumes::routes::ReceiveVolume;
use conduct_storage::volumes::tar::{ExportVolume, ImportVolume};
use conduct_traffic::domains::acme::{PendingOrder, StoredAccount};
use conduct_traffic::domains::ca::InternalCa;
use conduct_traffic::domains::failover::{DomainAddresses, IsServing};
use conduct_traffic::domains::issuance::{IssuanceProblem, PreviewCertificates};
use conduct_traffic::domains::store::{Certificate, CertificatesRequest, DomainAgent, Thumbprint};
use conduct_traffic::floating_ips::FloatingIpStatusRequest;
use conduct_traffic::services::network::LinksRequest;
use conduct_traffic::services::proxies::PortsInUseRequest;
use conduct_workloads::automation::webhooks::{Trigger, TriggerCall, TriggerStatus};
use conduct_workloads::instances::checks::ReadChecks;
use conduct_workloads::instances::logs::ReadLogs;
use conduct_workloads::instances::replica_files::PurgeReplicaFiles;
use conduct_workloads::instances::sessions::OpenSession;
use conduct_workloads::instances::usage::ReadUsage;

const TIME: &str = "2017-06-29T18:41:05.657Z";
const AUDIT_FILE: &str =
    "changes-1-0202020202020202020202020202020202020202020202020202020202020202-00000003.jsonl";

const TEXTS: &[(&str, &str)] = &[
    (".since.", TIME),
    (".until.", TIME),
    (".timestamp.", TIME),
    ("_until.", TIME),
    (".takenAt.", TIME),
    (".expiresAt.", TIME),
    (".file.", AUDIT_FILE),
    ("listAudit.Ok.0.0.", AUDIT_FILE),
    (".stream.", "stdout"),
    ("destination.", r#"{"kind":"directory","path":"/t1"}"#),
    (".dns.", r#"{"type":"hook","program":"t1","environment":{"t2":"t3"}}"#),
    (".credentials.", "{}"),
];

/// Adds golden samples for the listed types, and fails the test if any implementor of the trait is
/// missing from the list.
macro_rules! add_all {
    ($golden:ident, $add:ident, $of_trait:ident: $($name:ident)*) => {
        $($add::<$name>($golden);)*
        $golden.require_all(stringify!($of_trait), &[$(stringify!($name)),*]);
    };
}

#[test]
fn objects_requests_and_secrets_match_their_golden_bytes() {
    let rules = Rules { texts: TEXTS, empty: &[] };
    let mut golden = Golden::for_crate(env!("CARGO_MANIFEST_DIR"), rules)
        .with_sources(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    macro_rules! objects {
        ($($object:ident)*) => { $(golden.add::<$object>($object::KIND);)* };
    }
    objects! {
        Admission AlertLog DomainAddresses DomainAgent FloatingIpConfig JoinTokenUse StoredJoinToken LogTarget
        Notifier NotifierStatus IssuanceProblem PreviewCertificates PushedImage Rotation SnapshotStatus Thumbprint Trigger
        TriggerCall TriggerStatus OffsiteRecord OffsiteSettings Reboot FormerAgent
        Preview PreviewRemoval SsoProvider TrustRule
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

    // An enum's variants are sampled under the first value that contains it.
    golden.add_json::<Event>("event");
    add_all! {
        golden, add, PeerRequest:
        AlertLog CredentialsRequest ReadStateSummary Chunk CreateSecret DecryptSecret Diagnostics DrainSender
        EventRequest FetchKeys FindPaths FloatingIpStatusRequest PortsInUseRequest HistoryRequest LinksRequest ListAudit
        ReadLastSync PurgeReplicaFiles ReadBoot RebootMachine AnnounceSource InjectFault
        ReadLogs MeasureDisk ReadAudit ReadChecks ReadProgress ReadUsage ReadVersion
        RecordSnapshots IsServing ReportKeys CertificatesRequest StoreEvents TakeArchive Unpack
        VerifyLayers
    }
    golden.add_json::<JoinRequest>("request to join");
    golden.add_json::<Result<JoinResponse, String>>("response to join");
}

/// Adds golden samples for stream requests. The payloads of snapshot and volume transfers are
/// covered in `replicas.rs` and `conduct-volumes`.
fn add_streams(golden: &mut Golden) {
    fn add<R: StreamRequest>(golden: &mut Golden) {
        golden.add_json::<R>(&format!("stream {}", R::NAME));
    }

    add_all! {
        golden, add, StreamRequest:
        AwaitRestart LogBatch OpenSession TakeSnapshot StartUpgrade UseBucket UseReplica
        ReceiveVolume RunBackup CaptureVolumes ImportVolume ExportVolume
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
    golden.add_fixed("stream session frames", &frames.map(|frame| frame.encode()).concat());
}

/// Adds golden samples for the plaintext of the cluster's internal secrets.
fn add_secrets(golden: &mut Golden) {
    fn add<T: WithSecret>(golden: &mut Golden) {
        let id = T::secret_id("name").to_string();
        golden.add_fixed(&format!("secret {} id", T::KIND), id.as_bytes());
        golden.add_json::<T::Secret>(&format!("secret {}", T::KIND));
    }
    add_all! { golden, add, WithSecret: LogTarget Notifier Trigger SsoProvider }
    golden.add_json::<AcmeSettings>("secret acme settings");
    golden.add_json::<StoredAccount>("secret acme account");
    golden.add_json::<PendingOrder>("secret acme order");
    golden.add_json::<InternalCa>("secret domain authority");
    golden.add_json::<Certificate>("secret certificate");
    golden.add_json::<BackupDestination>("secret snapshot destination");
}

/// Adds golden samples for the data that the old and new daemons exchange during an upgrade.
/// The file names and the socket list that both daemons rely on are tested separately, in
/// `upgrades/files.rs` and `base/sockets.rs`.
fn add_handover(golden: &mut Golden) {
    golden.add_json::<History>("upgrade history");
    golden.add_json::<AllowedVersions>("upgrade allowed versions");
    golden.add_json::<Handover>("upgrade handover");
    let variables = [HANDOVER_VARIABLE, TRIAL_VARIABLE, SOCKETS_VARIABLE];
    golden.add_fixed("upgrade variables", variables.join(" ").as_bytes());
    golden.add_fixed(
        "upgrade probes",
        [CONTROL_SOCKET, LIVENESS_PATH, paths::READY].join(" ").as_bytes(),
    );
}
