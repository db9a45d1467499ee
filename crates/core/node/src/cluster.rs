//! Payload types of the replicated records, and the indexes that a node builds over them.
//!
//! To add a kind of record that operators can set, implement [`Object`].
//!
//! The encoding is positional and shared with nodes of other versions. A new field may therefore
//! only be appended to a *top-level payload* or object, or to [`Descriptor`], which is the last
//! field of [`LoadedSpec`]. Older nodes ignore the field, and a missing field decodes as `None`,
//! `false`, 0 or empty. A field that older nodes must not ignore also needs an entry in
//! `features.rs`. The golden bytes in `tests/formats.txt` catch misplaced fields. See "Versions" in
//! `docs/internals/protocol.md`.

use std::cell::LazyCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Bound;
use std::sync::Arc;

use conduct_model::runtime::{ClaimedName, ComponentKind, Descriptor};
use conduct_model::{
    AccessRole, Digest, InstanceId, NodeKey, ProjectName, RateLimit, Replica, RequestId, SecretId,
    SecretName, SortedMap, SortedSet, SpecId, TimeSpan, TunnelEndpoint, VersionedProject, VolumeId,
    WallTime, object_kinds,
};
use conduct_scheduler::{
    Assignment, Autoscaling, DeploymentResult, InstanceState, Offer, ProjectRequests, Release,
    ReleaseId, ReleaseKind, ReportedInstance, Requests, Requirements, Rollout, RolloutCommand,
    RolloutRequest, RolloutResult, Schedule, ScheduleControl, Volume, VolumeRequest,
};
use conduct_state::{NodeRecordKind, PayloadError, Record, RecordKey, WriteId, codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::policies::ProjectPolicies;

/// Maximum number of instances per spec.
pub(crate) const SCALE_MAX: u32 = 1_000;

/// Number of recent unload requests that each node retains for deduplication.
pub(crate) const UNLOADS_MAX: usize = 16;

/// Maximum number of archives per node.
pub(crate) const ARCHIVES_MAX: usize = 16_384;

/// Number of pages that a node's instance and archive lists are split into. The first four bits of
/// an entry's ID select its page. Each non-empty page is a separate replicated record, so a change
/// rewrites only a sixteenth of the list.
pub(crate) const PAGES: u8 = 16;

/// Extra time added to the default start timeout for containers. A busy machine can take this long
/// just to launch the container's process.
const CONTAINER_CREATION_TIMEOUT: TimeSpan = TimeSpan::secs(60);

/// Object types that represent requests to a project's scheduler. Each object's name starts with
/// the project name.
pub(crate) const REQUEST_KINDS: [&str; 6] = [
    Release::KIND,
    VolumeRequest::KIND,
    RolloutRequest::KIND,
    RolloutCommand::KIND,
    FinishedRollout::KIND,
    ScheduleControl::KIND,
];

/// The requests that may have to wait while the project's scheduler skips one of its specs.
pub(crate) const HELD_KINDS: [&str; 4] =
    [Release::KIND, RolloutRequest::KIND, RolloutCommand::KIND, ScheduleControl::KIND];

/// Returns the project that an object belongs to, if the object is a request to its scheduler.
pub(crate) fn project_of_request(kind: &str, name: &str) -> Option<ProjectName> {
    if !REQUEST_KINDS.contains(&kind) {
        return None;
    }
    name.split('/').next()?.parse().ok()
}

/// The replicated record that is written when a spec is loaded into the cluster. Loading the same
/// spec again creates a separate record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LoadedSpec {
    /// The node through which the client loaded the spec.
    pub by: NodeKey,
    pub request: RequestId,
    /// When the spec was loaded, according to the loading node's clock.
    pub at: WallTime,
    pub archive_bytes: u64,
    pub configuration_bytes: u64,
    /// Minimum feature level that a node's binary must support to run the spec. It is stored rather
    /// than computed from the descriptor, because an older binary would not recognize the newer
    /// features in it.
    pub feature_level: u16,
    pub descriptor: Arc<Descriptor>,
}

/// Whether a node is a core node, an agent, or both.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum NodeType {
    /// A node that runs no instances. It stores the cluster state and archives, serves the API, and
    /// can vote and make scheduling decisions for projects.
    Core,
    /// A node that only runs instances, and stores only the archives that they need.
    Agent,
    /// A core node that also runs instances. Most nodes have this type.
    Both,
}

/// The replicated record in which a node publishes its own status and capacity. It is written after
/// the records that list the node's instances.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    pub address: SocketAddr,
    pub node_type: NodeType,
    /// Version of the node's binary.
    pub build: String,
    /// Whether a stopping instance must wait until this node has withdrawn its routes.
    pub has_proxy: bool,
    /// The resources and placement roles that the node offers to the scheduler, and the kinds of
    /// components that it can run. The node's instances are listed in separate records.
    pub offer: Offer,
    pub tunnel: Option<TunnelEndpoint>,
    /// The feature level that the node's binary supports.
    pub feature_level: u16,
    /// The specs whose records the node skips, because they crash it.
    pub skipped_specs: SortedSet<SpecId>,
}

/// One page of a node's instance list. A terminated instance stays listed until the scheduler no
/// longer assigns it to the node.
pub(crate) type InstancePage = Vec<ListedInstance>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ListedInstance {
    /// The part of the instance's state that the scheduler uses for its decisions.
    pub scheduled: ReportedInstance,
    pub pid: Option<u32>,
    /// When the instance's processes were started.
    pub started_at: WallTime,
    /// The port that the process binds for each endpoint, where it differs from the host port.
    pub bind_ports: SortedMap<String, u16>,
    /// Whether the health check is failing. The instance then receives no traffic, even before it
    /// reaches the failure threshold.
    pub is_check_failing: bool,
    /// The instance's container IP address, or `None` if it uses host networking.
    pub address: Option<Ipv4Addr>,
    /// Bitmask with one bit for each service name that has its own health check, such as
    /// `db-primary`. A bit is set while the instance passes that check. See
    /// [`RuntimeEvent::Names`](conduct_model::runtime::RuntimeEvent::Names).
    pub passed_names: u8,
    pub replica: Option<Replica>,
}

/// One page of the sorted list of archives that a node stores.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ArchivePage {
    archives: Vec<ArchivePrefix>,
    /// Whether the node's disk is too full for more archives. Only set on the first page of the
    /// node's archive list.
    full: bool,
}

/// A truncated archive digest. Twelve bytes make collisions negligible, and keep a list of ten
/// thousand archives small enough to replicate to every node.
type ArchivePrefix = [u8; 12];

/// The latest unload requests that a node has handled, oldest first. Unloading deletes all of a
/// spec's records, so this separate list is needed to recognize a retried request.
pub(crate) type Unloads = Vec<UnloadEntry>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct UnloadEntry {
    pub request: RequestId,
    pub spec: SpecId,
    /// The load requests that it has undone. Another attempt of one may still be on a partitioned node.
    pub loads: SortedSet<RequestId>,
    pub at: WallTime,
}

/// A kind of named, replicated record that operators can set, such as an access token. Conflicting
/// writes to the same name are resolved by last-writer-wins.
///
/// Use `Command::set` and `Command::delete` to modify objects, and [`Objects`] to look them up.
pub trait Object: Serialize + DeserializeOwned {
    /// Identifier of the object kind. It is part of the record key on disk and on the wire, so it
    /// must never be changed or reused.
    const KIND: &'static str;
}

/// A token that grants access to the control API, keyed by the name of its user or application.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessToken {
    /// Digest of the token's secret. The secret itself is known only to the token holder.
    pub digest: Digest,
    pub role: AccessRole,
    /// Name patterns of the specs that the token may read and modify, such as `shop-*`. An empty
    /// list allows all specs.
    pub scopes: Vec<String>,
    pub created_at: WallTime,
    pub created_by: String,
    pub expires_at: WallTime,
}

impl Object for AccessToken {
    const KIND: &'static str = object_kinds::TOKEN;
}

/// A spec's exclusive reservation of its service names, paths and ports, keyed by spec ID. The
/// reservation lasts from the spec's first run until the spec is unloaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// Resolves conflicts when several projects reserve the same service name, path or port. The
    /// highest epoch wins.
    pub epoch: u64,
}

impl Object for Claim {
    const KIND: &'static str = "claim";
}

/// A tentative reservation of a spec's service names, paths and ports. It exists while a node
/// checks whether another project is competing for them. Keyed by request ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingClaim {
    pub spec: SpecId,
    pub node: NodeKey,
    pub generation: u64,
    pub epoch: u64,
}

impl Object for PendingClaim {
    const KIND: &'static str = "pending-claim";
}

/// A network that an administrator created for use by several projects. Keyed by network name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SharedNetwork {
    /// The projects that may join the network.
    pub projects: Vec<String>,
    /// Whether the network is internal, meaning that it provides no egress.
    pub is_internal: bool,
}

impl Object for SharedNetwork {
    const KIND: &'static str = object_kinds::NETWORK;
}

/// An encrypted secret value, keyed by `PROJECT/NAME`. Only core nodes have the decryption key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Secret {
    pub encrypted: Vec<u8>,
    pub changed_at: WallTime,
    pub changed_by: String,
}

impl Secret {
    /// Returns the name of the cluster object that stores one version of a secret. Old versions are
    /// kept for rollbacks.
    pub fn versioned_name(id: &SecretId, version: RequestId) -> String {
        format!("{id}@{version}")
    }

    /// Parses the name under which a secret is stored. Returns the secret ID, plus the version if
    /// the name refers to a version that is retained for rollbacks.
    pub fn parse_name(name: &str) -> Option<(SecretId, Option<RequestId>)> {
        match name.split_once('@') {
            Some((id, version)) => Some((id.parse().ok()?, Some(version.parse().ok()?))),
            None => Some((name.parse().ok()?, None)),
        }
    }
}

impl Object for Secret {
    const KIND: &'static str = object_kinds::SECRET;
}

/// Tombstone that marks a volume as removed, so that its snapshots are deleted after a retention
/// period. Keyed by `PROJECT/NAME`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemovedVolume {
    pub at: WallTime,
}

impl Object for RemovedVolume {
    const KIND: &'static str = "removed-volume";
}

/// Marks a node as draining: its instances move to other nodes, and it receives no new ones. Stored
/// under the node's ID.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Drain {
    /// Whether to stop instances even if no other node can run them.
    pub is_forced: bool,
}

impl Object for Drain {
    const KIND: &'static str = "drain";
}

/// Stores requested volume operations as replicated objects, keyed by the volume ID `PROJECT/NAME`.
impl Object for VolumeRequest {
    const KIND: &'static str = "volume-request";
}

/// Stores rollout requests as replicated objects, keyed by [`rollout_name`]. The same key is used
/// for the rollout's result and for commands that an operator sends to it.
impl Object for RolloutRequest {
    const KIND: &'static str = "rollout";
}

impl Object for RolloutCommand {
    const KIND: &'static str = "rollout-command";
}

/// Stores releases as replicated objects, keyed by `PROJECT/RECORD`.
impl Object for Release {
    const KIND: &'static str = object_kinds::RELEASE;
}

/// A project's deployment history, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReleaseHistory(pub SortedMap<ReleaseId, Release>);

impl ReleaseHistory {
    const RETAINED_MAX: usize = 10;
    /// How many distinct versions of the code and configuration are retained regardless of age.
    const DEFINITIONS_MIN: usize = 3;

    /// Returns the project's current deployment, which determines the services that should run. The
    /// deployment may still be in progress.
    pub fn current(&self) -> Option<(&ReleaseId, &Release)> {
        self.0.iter().rfind(|(_, release)| release.is_in_effect())
    }

    /// Returns the release that a client's request has created.
    pub fn find(&self, request: RequestId) -> Option<(&ReleaseId, &Release)> {
        self.0.iter().rfind(|(_, release)| release.request == request)
    }

    /// Returns the successful deployments, newest first.
    pub fn succeeded(&self) -> impl Iterator<Item = (&ReleaseId, &Release)> {
        self.0.iter().rev().filter(|(_, release)| {
            matches!(release.finished, Some((_, DeploymentResult::Succeeded)))
        })
    }

    pub fn specs(&self) -> impl Iterator<Item = SpecId> {
        self.0.values().flat_map(|release| release.services.values()).map(|service| service.spec)
    }

    /// Returns whether the latest release has removed the project along with its history.
    pub fn is_purged(&self) -> bool {
        let last = self.succeeded().next().filter(|entry| Some(entry.0) == self.0.keys().last());
        last.is_some_and(|(_, release)| release.kind == ReleaseKind::Purge)
    }

    /// Returns the releases that a rollback can choose by default, newest first.
    pub(crate) fn definitions(&self) -> impl Iterator<Item = (&ReleaseId, &Release)> {
        self.succeeded()
            .filter(|(_, release)| release.changes_definition && !release.kind.is_down())
    }

    /// Returns the deployments to prune from the history. A rollback remains possible after any
    /// number of releases that failed or only scaled.
    pub(crate) fn prunable(&self) -> Vec<ReleaseId> {
        if self.is_purged() {
            return self.0.keys().copied().collect();
        }
        let mut definitions: Vec<_> =
            self.definitions().filter(|(_, release)| !self.is_bad(release)).collect();
        definitions.dedup_by_key(|&mut (_, release)| {
            let services =
                release.services.values().map(|service| (service.spec, &service.policies));
            (services.collect::<Vec<_>>(), &release.secrets)
        });
        definitions.truncate(ReleaseHistory::DEFINITIONS_MIN);
        let needed: Vec<_> =
            definitions.into_iter().chain(self.current()).map(|entry| entry.0).collect();
        let oldest = self.0.keys().take(self.0.len().saturating_sub(ReleaseHistory::RETAINED_MAX));
        let monitored = self.needed_for_monitoring();
        oldest
            .filter(|id| !needed.contains(id) && !monitored.contains(&id.number))
            .copied()
            .collect()
    }
}

/// Stores the operator commands for a schedule that a release declares, keyed by `PROJECT/SERVICE`.
impl Object for ScheduleControl {
    const KIND: &'static str = "schedule-control";
}

/// The result of a finished rollout, written by the project's owner node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinishedRollout {
    pub result: RolloutResult,
    pub at: WallTime,
    /// The spec that the rollout actually replaced. If the rollout was queued behind another one,
    /// `old` and `new` can differ from the specs that the client requested.
    pub old: Option<SpecId>,
    pub new: SpecId,
}

impl Object for FinishedRollout {
    const KIND: &'static str = "rollout-result";
}

/// A rollout in the history: its request and, once finished, its result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RolloutHistoryEntry {
    pub project: ProjectName,
    pub id: RequestId,
    pub request: RolloutRequest,
    pub finished: Option<FinishedRollout>,
}

impl RolloutHistoryEntry {
    pub fn new_spec(&self) -> SpecId {
        self.finished.as_ref().map_or(self.request.new, |ended| ended.new)
    }

    pub fn old_spec(&self) -> Option<SpecId> {
        self.finished.as_ref().map_or(self.request.old, |ended| ended.old)
    }

    pub fn has_succeeded(&self) -> bool {
        self.finished.as_ref().is_some_and(|ended| ended.result == RolloutResult::Succeeded)
    }
}

pub fn rollout_name(project: &ProjectName, id: RequestId) -> String {
    format!("{project}/{id}")
}

/// Marks a node as removed from the cluster, so that no member communicates with it again. The
/// object is named after the node's ID.
///
/// Revocations are kept even after the node's certificate expires, because a node that holds the CA
/// key could issue itself a new one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Revocation {}

impl Object for Revocation {
    const KIND: &'static str = "revocation";
}

/// Record of the most recent recovery, in which an operator forced a new voter set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Recovery {
    pub at: WallTime,
    pub voters_epoch: u64,
    /// Lower bound for owner election epochs after the recovery. It is higher than any epoch that
    /// the lost voters could have reached, so new owners supersede the old ones.
    pub epoch_floor: u64,
    /// The writes that the surviving nodes had at the time of the recovery, given as the latest
    /// write ID from each writer.
    pub known: Vec<WriteId>,
}

impl Recovery {
    pub const NAME: &str = "latest";
}

impl Object for Recovery {
    const KIND: &'static str = "recovery";
}

/// Changes that were missed during recovery from quorum loss, because the only node that had them
/// was unavailable. They are discovered when that node rejoins.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LateChanges {
    pub node: NodeKey,
    pub recovered_at: WallTime,
    /// The changes that only the rejoining node had, oldest first.
    pub changes: Vec<LateChange>,
    pub may_lack_older: bool,
}

impl Object for LateChanges {
    const KIND: &'static str = "late-changes";
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LateChange {
    pub at: WallTime,
    pub what: String,
    pub outcome: LateOutcome,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LateOutcome {
    Merged,
    /// The rejoining node's change was overridden by a later write to the same record.
    Overridden,
    /// The change was lost because the node was offline for so long that it had to discard its
    /// state.
    Dropped,
}

/// Payload of a replicated record that stores one [`Object`], such as an access token or a secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ObjectRecord {
    pub request: RequestId,
    /// The encoded object, or `None` for a tombstone.
    pub value: Option<Vec<u8>>,
}

/// All replicated objects, indexed by kind and name. Each kind is copy-on-write, so clones are
/// cheap.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Objects(
    SortedMap<Arc<str>, Arc<ObjectsOfKind>>,
    /// Index over the [`Release`] objects, so that a lookup does not decode a project's history.
    Arc<SortedMap<ProjectName, ProjectPolicies>>,
);

type ObjectsOfKind = SortedMap<Arc<str>, Arc<ObjectRecord>>;

/// Returns the keys that differ between two maps, including keys that only one map has. Values are
/// compared by pointer, not by content.
pub(crate) fn unshared_keys<'a, K: Ord, V>(
    left: &'a SortedMap<K, Arc<V>>,
    right: &'a SortedMap<K, Arc<V>>,
) -> Vec<&'a K> {
    let mut left = left.iter().peekable();
    let mut right = right.iter().peekable();
    let mut keys = vec![];
    loop {
        let next = match (left.peek(), right.peek()) {
            (Some(a), Some(b)) if Arc::ptr_eq(a.1, b.1) => left.next().and(right.next()).and(None),
            (Some(a), Some(b)) if a.0 == b.0 => left.next().and(right.next()),
            (Some(a), Some(b)) if a.0 > b.0 => right.next(),
            (Some(_), _) => left.next(),
            (None, Some(_)) => right.next(),
            (None, None) => return keys,
        };
        keys.extend(next.map(|(key, _)| key));
    }
}

impl Objects {
    /// Returns the named replicated object, or `None` if it does not exist or this binary cannot
    /// decode it.
    pub fn get<T: Object>(&self, name: &str) -> Option<T> {
        read_object(self.0.get(T::KIND)?.get(name)?)
    }

    /// Returns the ID of the request that set the object's current value.
    pub fn version<T: Object>(&self, name: &str) -> Option<RequestId> {
        Some(self.0.get(T::KIND)?.get(name)?.request)
    }

    pub fn count<T: Object>(&self) -> usize {
        self.0.get(T::KIND).map_or(0, |objects| objects.len())
    }

    /// Iterates over the names and values of all objects of type `T`.
    pub fn iter<T: Object>(&self) -> impl Iterator<Item = (&str, T)> {
        let objects = self.0.get(T::KIND).into_iter().flat_map(|objects| objects.iter());
        objects.filter_map(|(name, object)| Some((&**name, read_object(object)?)))
    }

    /// Iterates over the objects keyed by `PROJECT/NAME`, yielding the project, name and value of
    /// each.
    pub fn by_project<T: Object>(&self) -> impl Iterator<Item = (ProjectName, &str, T)> {
        self.iter().filter_map(|(name, object)| {
            let (project, name) = name.split_once('/')?;
            Some((project.parse().ok()?, name, object))
        })
    }

    /// Iterates over one project's replicated objects of type `T`, with the project prefix stripped
    /// from their names.
    pub fn of_project<T: Object>(
        &self,
        project: &ProjectName,
    ) -> impl Iterator<Item = (&str, T)> + use<'_, T> {
        let prefix = format!("{project}/");
        let from = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        let objects =
            self.0.get(T::KIND).map(|objects| objects.range::<str, _>(from)).into_iter().flatten();
        let objects =
            objects.map_while(move |(name, object)| Some((name.strip_prefix(&prefix)?, object)));
        objects.filter_map(|(name, object)| Some((name, read_object(object)?)))
    }

    pub(crate) fn without_claims(&self) -> impl Iterator<Item = impl PartialEq> {
        self.0.iter().filter(|(kind, _)| ![Claim::KIND, PendingClaim::KIND].contains(&&***kind))
    }

    /// Compares two sets of replicated objects, and returns the keys of the ownership records that
    /// differ. These records say who owns a service name, path or port.
    pub(crate) fn changed_claims(&self, other: &Objects) -> Vec<Arc<str>> {
        let none = Arc::default();
        let [own, other] = [self, other].map(|objects| objects.0.get(Claim::KIND).unwrap_or(&none));
        let names = if Arc::ptr_eq(own, other) { Vec::new() } else { unshared_keys(own, other) };
        names.into_iter().cloned().collect()
    }

    /// Returns the names of all projects that have a deployment history.
    pub fn projects(&self) -> SortedSet<ProjectName> {
        let names = self.0.get(Release::KIND).into_iter().flat_map(|objects| objects.keys());
        names.filter_map(|name| name.split_once('/')?.0.parse().ok()).collect()
    }

    pub fn releases(&self, project: &ProjectName) -> ReleaseHistory {
        let releases = self.of_project::<Release>(project).filter_map(|(record, release)| {
            Some((ReleaseId { number: release.number, record: record.parse().ok()? }, release))
        });
        ReleaseHistory(releases.collect())
    }

    /// Lists a project's secret values as tuples of name, version and a flag. The flag is true for
    /// a copy that is retained for rollbacks, and false for the current value.
    pub fn secret_versions(&self, project: &ProjectName) -> Vec<(SecretName, RequestId, bool)> {
        let secrets = self.of_project::<Secret>(project).filter_map(|(name, _)| {
            let name = format!("{project}/{name}");
            let (id, retained) = Secret::parse_name(&name)?;
            Some((id.name, retained.or(self.version::<Secret>(&name))?, retained.is_some()))
        });
        secrets.collect()
    }

    fn project_requests(&self, project: &ProjectName) -> ProjectRequests {
        let releases = self.releases(project);
        let mut requests = ProjectRequests {
            has_history: true,
            needs_pruning: !releases.prunable().is_empty(),
            releases: releases
                .0
                .into_iter()
                .filter(|(_, release)| release.finished.is_none())
                .collect(),
            ..ProjectRequests::default()
        };

        if !requests.releases.is_empty() {
            for (name, version, is_retained) in self.secret_versions(project) {
                if is_retained {
                    requests.kept_secrets.insert((name, version));
                } else {
                    requests.secrets.insert(name, version);
                }
            }
        }
        requests
    }

    /// Iterates over the kind, name and encoded value of every replicated object, including kinds
    /// that this binary does not know.
    pub fn encoded(&self) -> impl Iterator<Item = (&str, &str, &[u8])> {
        self.0.iter().flat_map(|(kind, objects)| {
            objects
                .iter()
                .filter_map(|(name, object)| Some((&**kind, &**name, object.value.as_deref()?)))
        })
    }

    pub fn encode<T: Object>(object: &T) -> Vec<u8> {
        codec::encode(object)
    }

    pub fn decode<T: Object>(value: &[u8]) -> Option<T> {
        codec::decode_any_version(value).ok()
    }

    /// Returns all recorded rollouts, oldest first.
    pub fn rollouts(&self) -> Vec<RolloutHistoryEntry> {
        let rollouts = self.by_project().filter_map(|(project, id, request)| {
            let id = id.parse().ok()?;
            let finished = self.get(&rollout_name(&project, id));
            Some(RolloutHistoryEntry { project, id, request, finished })
        });
        let mut rollouts: Vec<_> = rollouts.collect();
        rollouts.sort_by_key(|rollout| (rollout.request.number, rollout.id));
        rollouts
    }

    /// Returns the specs that the rollout and deployment histories reference.
    pub fn specs_in_histories(&self) -> SortedSet<SpecId> {
        let rollouts = self.rollouts();
        let deployed = rollouts
            .iter()
            .flat_map(|rollout| rollout.old_spec().into_iter().chain([rollout.new_spec()]));
        let applied =
            self.iter::<Release>().flat_map(|(_, release)| release.services.into_values());
        deployed.chain(applied.map(|service| service.spec)).collect()
    }

    /// Returns the nodes that were removed from the cluster.
    pub fn revoked_nodes(&self) -> SortedSet<NodeKey> {
        self.iter::<Revocation>().filter_map(|(name, _)| name.parse().ok()).collect()
    }

    /// Inserts, replaces or removes an object. Returns whether it existed before.
    fn put(&mut self, kind: &Arc<str>, name: &Arc<str>, object: Option<Arc<ObjectRecord>>) -> bool {
        let objects = Arc::make_mut(self.0.entry(Arc::clone(kind)).or_default());
        let before = match object.filter(|object| object.value.is_some()) {
            Some(object) => objects.insert(Arc::clone(name), object),
            None => objects.remove(name),
        };
        if objects.is_empty() {
            self.0.remove(kind);
        }
        if **kind == *Release::KIND
            && let Some(Ok(project)) = name.split('/').next().map(str::parse)
        {
            self.index_policies(project);
        }
        before.is_some()
    }

    fn index_policies(&mut self, project: ProjectName) {
        let releases = self.releases(&project);
        let policies =
            ProjectPolicies::derive(&project, &Vec::from_iter(releases.0.values().rev()));
        if policies == ProjectPolicies::default() {
            Arc::make_mut(&mut self.1).remove(&project);
        } else {
            Arc::make_mut(&mut self.1).insert(project, policies);
        }
    }

    /// Iterates over all schedules, with their project and their name, `PROJECT/SERVICE`.
    pub fn schedules(&self) -> impl Iterator<Item = (ProjectName, &str, Schedule)> {
        self.1.iter().flat_map(move |(project, policies)| {
            policies.schedules.iter().map(move |(name, declared)| {
                let mut schedule = declared.clone();
                if declared.control != ScheduleControl::STOPPED {
                    schedule.control = self.get(name).unwrap_or_default();
                    schedule.control.since = schedule.control.since.max(declared.control.since);
                }
                (project.clone(), name.as_str(), schedule)
            })
        })
    }

    /// Iterates over all autoscaling policies, with their project and spec name.
    pub fn autoscalers(&self) -> impl Iterator<Item = (ProjectName, &str, Autoscaling)> {
        self.1.iter().flat_map(|(project, policies)| {
            let all = policies.autoscaling.iter();
            all.map(move |(name, policy)| (project.clone(), name.as_str(), policy.clone()))
        })
    }

    /// Returns `None` for a plain bundle, even if it has the spec name of a service.
    pub fn autoscaling(&self, service: &Descriptor) -> Option<Autoscaling> {
        service.service()?;
        self.1.get(&service.project.name)?.autoscaling.get(&service.name).cloned()
    }

    /// Iterates over all rate limits, with their spec name.
    pub fn rate_limits(&self) -> impl Iterator<Item = (&str, RateLimit)> {
        let declared = self.1.values().flat_map(|policies| &policies.rate_limits);
        declared.map(|(name, limit)| (name.as_str(), *limit))
    }

    pub fn rate_limit(&self, service: &Descriptor) -> Option<RateLimit> {
        self.1.get(&service.project.name)?.rate_limits.get(&service.name).copied()
    }
}

fn read_object<T: Object>(object: &ObjectRecord) -> Option<T> {
    Objects::decode(object.value.as_ref()?)
}

/// Checks that a stored operator request, such as a rollout, can be decoded. An undecodable request
/// must not be skipped silently, or the node would schedule the project as if the operator had
/// never made it.
fn check_request(kind: &str, value: &[u8]) -> Result<(), PayloadError> {
    fn check<T: Object>(value: &[u8]) -> Result<(), PayloadError> {
        codec::decode_any_version::<T>(value).map(drop).map_err(PayloadError::Payload)
    }

    match kind {
        Release::KIND => check::<Release>(value),
        VolumeRequest::KIND => check::<VolumeRequest>(value),
        RolloutRequest::KIND => check::<RolloutRequest>(value),
        RolloutCommand::KIND => check::<RolloutCommand>(value),
        ScheduleControl::KIND => check::<ScheduleControl>(value),
        _ => Ok(()),
    }
}

impl LoadedSpec {
    /// Returns the digest and size of each archive and image layer in the spec.
    pub(crate) fn archives(&self, spec: &SpecId) -> Vec<(Digest, u64)> {
        let own = digests(spec, None).zip([self.archive_bytes, self.configuration_bytes]);
        own.chain(self.descriptor.layers.iter().map(|layer| (layer.digest, layer.bytes))).collect()
    }
}

/// Returns the digests of a spec's archives, plus those of its image layers if `descriptor` is
/// given.
pub(crate) fn digests<'d>(
    spec: &SpecId,
    descriptor: Option<&'d Descriptor>,
) -> impl Iterator<Item = Digest> + use<'d> {
    let layers =
        descriptor.into_iter().flat_map(|descriptor| &descriptor.layers).map(|layer| layer.digest);
    std::iter::once(spec.archive).chain(spec.configuration).chain(layers)
}

impl ListedInstance {
    pub(crate) fn id(&self) -> InstanceId {
        self.scheduled.id
    }

    /// Returns whether the instance can receive traffic, according to its node.
    pub(crate) fn is_ready(&self) -> bool {
        self.scheduled.state == InstanceState::Ready && !self.is_check_failing
    }

    /// Returns which page of a node's instance list holds `instance`.
    pub(crate) fn page(instance: InstanceId) -> u8 {
        (instance.as_u128() >> 124) as u8
    }
}

impl ArchivePage {
    /// Splits an archive list into pages, keyed by page number.
    pub(crate) fn pages<'a>(
        archives: impl Iterator<Item = &'a Digest>,
        full: bool,
    ) -> SortedMap<u8, ArchivePage> {
        let mut pages: SortedMap<u8, ArchivePage> = SortedMap::new();
        if full {
            pages.entry(0).or_default().full = true;
        }
        let prefixes: SortedSet<ArchivePrefix> = archives.map(prefix).collect();
        for prefix in prefixes {
            let page = pages.entry(prefix[0] >> 4).or_default();
            page.archives.push(prefix);
        }
        pages
    }

    fn has(&self, digest: &Digest) -> bool {
        self.archives.binary_search(&prefix(digest)).is_ok()
    }
}

fn prefix(digest: &Digest) -> ArchivePrefix {
    let mut prefix = [0; 12];
    prefix.copy_from_slice(&digest.as_bytes()[..12]);
    prefix
}

/// Returns the keys of all replicated records that describe `node`, including those that a voter
/// writes on its behalf.
pub(crate) fn node_record_keys(node: NodeKey) -> impl Iterator<Item = RecordKey> {
    let pages = |of: fn(u8) -> NodeRecordKind| (0..PAGES).map(of);
    [NodeRecordKind::Report, NodeRecordKind::Unloads]
        .into_iter()
        .chain(pages(NodeRecordKind::Instances))
        .chain(pages(NodeRecordKind::Archives))
        .map(move |part| RecordKey::Node(node, part))
        .chain([drain_key(node)])
}

pub(crate) fn drain_key(node: NodeKey) -> RecordKey {
    RecordKey::Object(Drain::KIND.into(), node.to_string().into())
}

/// The decoded and indexed contents of all replicated records. Nothing is stored for nodes without
/// instances, which saves memory in simulations with thousands of nodes.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    /// Default start timeout for specs that do not set one.
    start_timeout: TimeSpan,
    stop_grace: TimeSpan,
    /// The feature level that this node supports.
    feature_level: u16,
    /// Loaded specs that require a higher feature level than this node supports.
    pub(crate) unsupported_specs: SortedSet<SpecId>,
    pub(crate) specs: SortedMap<SpecId, SpecState>,
    pub(crate) specs_with_volumes: SortedSet<SpecId>,
    pub(crate) projects: SortedMap<ProjectName, SortedSet<SpecId>>,
    /// Index from each archive digest to the loaded specs that reference it.
    archive_refs: SortedSet<(Digest, SpecId)>,
    pub(crate) nodes: SortedMap<NodeKey, NodeState>,
    pub(crate) assignments: SortedMap<ProjectName, Arc<Assignment>>,
    /// Projects whose assignment also tracks a rollout, a deployment, job schedules or volumes.
    pub(crate) projects_with_controller_state: SortedSet<ProjectName>,
    /// The agents that have reported instances of each project. Their reports are revalidated when
    /// the project changes.
    agents: SortedMap<ProjectName, SortedSet<NodeKey>>,
    pub(crate) objects: Objects,
    /// Replicated records that this binary cannot decode, or that are skipped because they crashed
    /// the node.
    pub(crate) unreadable: SortedSet<RecordKey>,
    pub(crate) declared: DeclaredNames,
    /// Specs that have changed since the last cluster view was built for clients. `None` means all
    /// specs.
    pub(crate) changed: Option<SortedSet<SpecId>>,
}

/// Index from each service name, path and port to the loaded specs that declare it. Successive
/// cluster views share the index instead of copying it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeclaredNames(Arc<SortedMap<Arc<ClaimedName>, Arc<Declarers>>>);

pub(crate) type Declarers = SortedMap<SpecId, Arc<Descriptor>>;

impl DeclaredNames {
    pub(crate) fn declarers(&self, name: &ClaimedName) -> Option<&Declarers> {
        self.0.get(name).map(Arc::as_ref)
    }

    fn update(&mut self, names: &[ClaimedName], change: impl Fn(&mut Declarers)) {
        for name in names {
            let all = Arc::make_mut(&mut self.0);
            let declarers = Arc::make_mut(all.entry(Arc::new(name.clone())).or_default());
            change(declarers);
            if declarers.is_empty() {
                all.remove(name);
            }
        }
    }
}

/// A loaded spec.
#[derive(Clone, Debug)]
pub(crate) struct SpecState {
    pub(crate) loaded: Arc<LoadedSpec>,
    /// The spec's scheduling requirements.
    pub(crate) requirements: Arc<Requirements>,
}

/// The instances, archives and routing state that one node has reported.
#[derive(Debug, Default)]
pub(crate) struct NodeState {
    /// The node's reported instance list, keyed by page number. Agents are untrusted, so their
    /// lists are filtered to the instances that the scheduler assigned to them.
    instances: SortedMap<u8, Arc<InstancePage>>,
    /// An agent's instance list exactly as reported, including instances that are not assigned to
    /// the agent. `None` for core nodes.
    unfiltered: Option<SortedMap<u8, Arc<InstancePage>>>,
    archives: SortedMap<u8, Arc<ArchivePage>>,
    pub(crate) has_proxy: bool,
}

/// Describes how a record update changed the decoded cluster state.
#[derive(Debug)]
pub(crate) enum Change {
    /// A spec was loaded, unloaded, or reloaded with a different descriptor.
    Spec {
        spec: SpecId,
        before: Option<Arc<LoadedSpec>>,
    },
    Report(NodeKey),
    Instances {
        node: NodeKey,
        page: u8,
        before: Arc<InstancePage>,
    },
    /// The set of specs stored on a node has changed. A spec counts as stored if the node has all
    /// of its archives.
    Archives {
        node: NodeKey,
        gained: Vec<SpecId>,
        lost: Vec<SpecId>,
    },
    Assignment(ProjectName),
    Object {
        kind: Arc<str>,
        name: Arc<str>,
        was_set: bool,
    },
    /// The change to the replicated record needs no follow-up action.
    Other,
}

impl NodeType {
    /// Returns whether nodes of this type are core nodes, which store the cluster state and
    /// archives, and can vote and make scheduling decisions for projects.
    pub const fn is_core(self) -> bool {
        matches!(self, NodeType::Core | NodeType::Both)
    }

    pub const fn runs_instances(self) -> bool {
        matches!(self, NodeType::Agent | NodeType::Both)
    }
}

/// See [`Assignment::is_initializing`], which does not depend on timeouts.
pub(crate) fn is_initializing(
    assignment: &Assignment,
    spec: SpecId,
    descriptor: &Descriptor,
) -> bool {
    assignment.is_initializing(spec, &requirements(descriptor, TimeSpan::ZERO, TimeSpan::ZERO))
}

/// Derives a spec's scheduling requirements from its descriptor and the default timeouts.
fn requirements(
    descriptor: &Descriptor,
    start_timeout: TimeSpan,
    stop_grace: TimeSpan,
) -> Requirements {
    let has_containers = descriptor.kinds.iter().any(|kind| *kind != ComponentKind::Universal);
    let start_timeout =
        if has_containers { start_timeout + CONTAINER_CREATION_TIMEOUT } else { start_timeout };
    let replication = descriptor.has_replicated_volume().then_some(ComponentKind::Replica);

    Requirements {
        name: descriptor.name.as_str().into(),
        service: descriptor.service().map(Into::into),
        project: descriptor.project.clone(),
        resources: descriptor.needs,
        placement: descriptor.placement.clone(),
        kinds: descriptor.kinds.iter().copied().chain(replication).collect(),
        max_per_node: if descriptor.placement.spread.is_global {
            1
        } else {
            descriptor.max_per_node.max(1)
        },
        exclusive: descriptor.is_exclusive(),
        start_timeout: descriptor.start_timeout.unwrap_or(start_timeout),
        stop_grace: descriptor.stop_grace.unwrap_or(stop_grace),
        lifecycle: descriptor.lifecycle.clone(),
        volumes: descriptor.volumes.clone(),
        keeps_running: descriptor.keeps_running(),
        hardware: descriptor.hardware.clone(),
        has_anonymous_volumes: descriptor
            .service
            .as_ref()
            .is_some_and(|service| service.keeps_anonymous_volumes),
    }
}

impl NodeState {
    pub(crate) fn instances(&self) -> impl Iterator<Item = &ListedInstance> {
        self.instances.values().flat_map(|page| page.iter())
    }

    pub(crate) fn has(&self, digest: &Digest) -> bool {
        let page = self.archives.get(&(digest.as_bytes()[0] >> 4));
        page.is_some_and(|page| page.has(digest))
    }

    /// Returns whether the node's disk is too full for more archives.
    pub(crate) fn is_full(&self) -> bool {
        self.archives.get(&0).is_some_and(|page| page.full)
    }

    fn is_empty(&self) -> bool {
        self.instances.is_empty()
            && self.unfiltered.as_ref().is_none_or(SortedMap::is_empty)
            && self.archives.is_empty()
            && !self.has_proxy
    }
}

/// Replaces one page of a node's instance or archive list, or removes the page if `new` is `None`.
/// Returns the previous contents.
fn replace_page<T: Default>(
    pages: &mut SortedMap<u8, Arc<T>>,
    page: u8,
    new: Option<Arc<T>>,
) -> Arc<T> {
    let before = match new {
        Some(new) => pages.insert(page, new),
        None => pages.remove(&page),
    };
    before.unwrap_or_default()
}

impl Cluster {
    /// Creates an empty cluster state. The timeouts are defaults for specs that do not set their
    /// own.
    pub(crate) fn new(
        start_timeout: TimeSpan,
        stop_grace: TimeSpan,
        feature_level: u16,
    ) -> Cluster {
        Cluster { start_timeout, stop_grace, feature_level, ..Cluster::default() }
    }

    /// Returns an empty cluster state with the same settings.
    pub(crate) fn clone_empty(&self) -> Cluster {
        Cluster::new(self.start_timeout, self.stop_grace, self.feature_level)
    }

    /// Updates the decoded cluster state and its indexes after the record for `key` was replaced or
    /// removed.
    pub(crate) fn update(
        &mut self,
        key: &RecordKey,
        record: Option<&Record>,
    ) -> Result<Change, PayloadError> {
        let change = self.read(key, record)?;
        self.unreadable.remove(key);
        Ok(change)
    }

    fn read(&mut self, key: &RecordKey, record: Option<&Record>) -> Result<Change, PayloadError> {
        fn payload<T: DeserializeOwned + Send + Sync + 'static>(
            record: Option<&Record>,
        ) -> Result<Option<Arc<T>>, PayloadError> {
            record.map(Record::read).transpose()
        }

        self.mark_key_changed(key);
        Ok(match key {
            RecordKey::Spec(spec) => {
                let loaded = payload::<LoadedSpec>(record)?;
                let loaded = loaded.map(|loaded| SpecState {
                    requirements: Arc::new(requirements(
                        &loaded.descriptor,
                        self.start_timeout,
                        self.stop_grace,
                    )),
                    loaded,
                });
                self.set_spec(*spec, loaded)
            }
            RecordKey::Node(node, NodeRecordKind::Report) => {
                let report = payload::<NodeReport>(record)?;
                self.set_has_proxy(*node, report.is_some_and(|report| report.has_proxy))
            }
            RecordKey::Node(node, NodeRecordKind::Instances(page)) => {
                let instances = payload::<InstancePage>(record)?;
                let mut listed = instances.iter().flat_map(|page| page.iter());
                if listed.any(|instance| ListedInstance::page(instance.id()) != *page) {
                    return Err(PayloadError::Contradictory);
                }
                self.set_instances(*node, *page, instances)
            }
            RecordKey::Node(node, NodeRecordKind::Archives(page)) => {
                let archives = payload::<ArchivePage>(record)?;
                let mut listed = archives.iter().map(|page| &page.archives);
                if !listed.all(|listed| listed.is_sorted()) {
                    return Err(PayloadError::Contradictory);
                }
                self.set_archives(*node, *page, archives)
            }
            RecordKey::Assignment(project) => {
                match payload::<Assignment>(record)? {
                    Some(assignment) if !assignment.version.is_valid() => {
                        return Err(PayloadError::Contradictory);
                    }
                    Some(assignment) => self.set_assignment(project, assignment),
                    None => {
                        self.assignments.remove(project);
                        self.projects_with_controller_state.remove(project);
                    }
                }
                Change::Assignment(project.clone())
            }
            RecordKey::Object(kind, name) => {
                let object = payload::<ObjectRecord>(record)?;
                if let Some(value) = object.as_ref().and_then(|object| object.value.as_ref()) {
                    check_request(kind, value)?;
                }
                let was_set = self.objects.put(kind, name, object);
                Change::Object { kind: Arc::clone(kind), name: Arc::clone(name), was_set }
            }
            RecordKey::Node(_, NodeRecordKind::Unloads)
            | RecordKey::Forgotten
            | RecordKey::Unknown(_) => Change::Other,
        })
    }

    /// Marks the specs affected by the record `key` as changed. Ignores a node's instance and
    /// archive lists, because the code that stores those lists marks the affected specs itself.
    fn mark_key_changed(&mut self, key: &RecordKey) {
        let Some(changed) = &mut self.changed else { return };
        match key {
            RecordKey::Spec(spec) => _ = changed.insert(*spec),
            RecordKey::Assignment(project) => {
                changed.extend(self.projects.get(project).into_iter().flatten());
            }
            _ => {}
        }
    }

    fn mark_specs_changed(&mut self, specs: impl Iterator<Item = SpecId>) {
        if let Some(changed) = &mut self.changed {
            changed.extend(specs);
        }
    }

    /// Stores a project's decoded assignment. The node that wrote it already has the decoded value,
    /// so it calls this directly.
    pub(crate) fn set_assignment(&mut self, project: &ProjectName, assignment: Arc<Assignment>) {
        self.mark_key_changed(&RecordKey::Assignment(project.clone()));
        let Assignment { rollouts, deployment, schedules, volumes, .. } = &*assignment;
        if assignment.replicas().next().is_none()
            && rollouts.is_empty()
            && deployment.is_none()
            && schedules.is_empty()
            && volumes.is_empty()
        {
            self.projects_with_controller_state.remove(project)
        } else {
            self.projects_with_controller_state.insert(project.clone())
        };
        self.assignments.insert(project.clone(), assignment);
    }

    /// Marks a replicated record as unreadable, and clears any spec or node state that was derived
    /// from it. A record is unreadable if it cannot be decoded, or if processing it has crashed
    /// this node before.
    pub(crate) fn mark_unreadable(&mut self, key: &RecordKey) -> Change {
        self.mark_key_changed(key);
        self.unreadable.insert(key.clone());
        match key {
            RecordKey::Spec(spec) => self.set_spec(*spec, None),
            RecordKey::Node(node, NodeRecordKind::Report) => self.set_has_proxy(*node, false),
            RecordKey::Node(node, NodeRecordKind::Instances(page)) => {
                self.set_instances(*node, *page, None)
            }
            RecordKey::Node(node, NodeRecordKind::Archives(page)) => {
                self.set_archives(*node, *page, None)
            }
            // The previous assignment stays in effect until a readable one arrives.
            RecordKey::Assignment(project) => Change::Assignment(project.clone()),
            _ => Change::Other,
        }
    }

    pub(crate) fn drain(&self, node: &NodeKey) -> Option<Drain> {
        self.objects.get::<Drain>(&node.to_string())
    }

    pub(crate) fn volume(&self, id: &VolumeId) -> Option<&Volume> {
        self.assignments.get(&id.project)?.volumes.get(&id.name)
    }

    /// Returns the rollout that involves `spec`, even if it has finished.
    pub(crate) fn rollout_of(&self, spec: &SpecId) -> Option<&Rollout> {
        let assignment = self.assignment_of(spec)?;
        assignment.rollouts.iter().rfind(|rollout| rollout.involves(*spec))
    }

    /// Returns the projects that may have pending operator requests, such as rollouts or volume
    /// operations.
    pub(crate) fn projects_with_requests(&self) -> SortedSet<ProjectName> {
        let objects = REQUEST_KINDS.iter().filter_map(|kind| self.objects.0.get(*kind));
        let names = objects.flat_map(|objects| objects.keys());
        names.filter_map(|name| name.split('/').next()?.parse().ok()).collect()
    }

    /// Collects a project's pending operator requests, such as rollouts and volume operations. A
    /// finished rollout still counts as pending while the record of its result could be lost.
    /// `may_be_undone` tests for that.
    pub(crate) fn requests(
        &self,
        project: &ProjectName,
        may_be_undone: impl Fn(&str) -> bool,
    ) -> Requests {
        let objects = &self.objects;
        let mut requests = Requests::default();
        for (name, request) in objects.of_project::<VolumeRequest>(project) {
            let id = objects.version::<VolumeRequest>(&format!("{project}/{name}"));
            if let Some((name, id)) = name.parse().ok().zip(id) {
                requests.volumes.insert(name, (id, request));
            }
        }

        let commands = objects.of_project::<RolloutCommand>(project);
        requests.step_commands =
            commands.filter_map(|(id, command)| Some((id.parse().ok()?, command))).collect();
        for (id, request) in objects.of_project::<RolloutRequest>(project) {
            let Ok(id) = id.parse() else { continue };
            let command = requests.step_commands.remove(&id);
            let name = rollout_name(project, id);
            if objects.version::<FinishedRollout>(&name).is_none() || may_be_undone(&name) {
                requests.rollouts.insert(id, (request, command));
            }
        }

        for (_, name, policy) in objects.autoscalers().filter(|entry| entry.0 == *project) {
            requests.autoscaling.insert(name.to_owned(), policy);
        }
        for (_, name, schedule) in objects.schedules().filter(|entry| entry.0 == *project) {
            requests.schedules.insert(name.to_owned(), schedule);
        }
        if objects.of_project::<Release>(project).next().is_some() {
            requests.project = objects.project_requests(project);
            objects.releases(project).request_monitoring(&mut requests.project, |spec, name| {
                self.descriptor(&spec).is_some_and(|descriptor| {
                    descriptor.secrets.iter().any(|used| used.id.name == *name)
                })
            });
        }
        requests
    }

    pub(crate) fn is_revoked(&self, node: &NodeKey) -> bool {
        // This runs for every packet, so avoid formatting the key if there are no revocations.
        let revocations = self.objects.0.get(Revocation::KIND);
        revocations.is_some_and(|all| all.contains_key(node.to_string().as_str()))
    }

    fn set_spec(&mut self, spec: SpecId, new: Option<SpecState>) -> Change {
        let before = self.specs.remove(&spec).map(|before| before.loaded);
        self.unsupported_specs.remove(&spec);
        self.specs_with_volumes.remove(&spec);
        if let Some(before) = &before {
            let project = &before.descriptor.project.name;
            if let Some(specs) = self.projects.get_mut(project) {
                specs.remove(&spec);
                if specs.is_empty() {
                    self.projects.remove(project);
                }
            }
            for digest in digests(&spec, Some(&before.descriptor)) {
                self.archive_refs.remove(&(digest, spec));
            }
            self.declared.update(&before.descriptor.names, |declarers| _ = declarers.remove(&spec));
        }

        if let Some(entry) = new {
            if entry.loaded.feature_level > self.feature_level {
                self.unsupported_specs.insert(spec);
            }
            let project = entry.loaded.descriptor.project.name.clone();
            self.projects.entry(project).or_default().insert(spec);
            let needed = digests(&spec, Some(&entry.loaded.descriptor));
            self.archive_refs.extend(needed.map(|digest| (digest, spec)));
            let descriptor = &entry.loaded.descriptor;
            self.specs_with_volumes.extend(descriptor.has_local_volumes().then_some(spec));
            self.declared.update(&descriptor.names, |declarers| {
                _ = declarers.insert(spec, Arc::clone(descriptor));
            });
            self.specs.insert(spec, entry);
        }

        Change::Spec { spec, before }
    }

    fn update_node<T>(&mut self, node: NodeKey, change: impl FnOnce(&mut NodeState) -> T) -> T {
        let state = self.nodes.entry(node).or_default();
        let result = change(state);
        if state.is_empty() {
            self.nodes.remove(&node);
        }
        result
    }

    fn set_has_proxy(&mut self, node: NodeKey, has_proxy: bool) -> Change {
        self.update_node(node, |state| state.has_proxy = has_proxy);
        Change::Report(node)
    }

    pub(crate) fn set_instances(
        &mut self,
        node: NodeKey,
        page: u8,
        new: Option<Arc<InstancePage>>,
    ) -> Change {
        let unfiltered = self.nodes.get_mut(&node).and_then(|state| state.unfiltered.as_mut());
        let new = match unfiltered {
            Some(unfiltered) => {
                replace_page(unfiltered, page, new.clone());
                new.and_then(|now| self.filter_assigned(node, &now))
            }
            None => new,
        };
        self.replace_instances(node, page, new)
    }

    fn replace_instances(
        &mut self,
        node: NodeKey,
        page: u8,
        new: Option<Arc<InstancePage>>,
    ) -> Change {
        let after = new.clone().unwrap_or_default();
        let before = self.update_node(node, |state| replace_page(&mut state.instances, page, new));
        for (these, others) in [(&before, &after), (&after, &before)] {
            let changed = these.iter().filter(|instance| !others.contains(instance));
            self.mark_specs_changed(changed.map(|instance| instance.scheduled.spec));
        }
        Change::Instances { node, page, before }
    }

    /// Removes the instances that are not assigned to `node` from one page of its reported instance
    /// list. Returns `None` if none remain.
    fn filter_assigned(&mut self, node: NodeKey, page: &InstancePage) -> Option<Arc<InstancePage>> {
        // Instances of an unloaded spec stay in their assignment until they have exited.
        let project_by_spec = LazyCell::new(|| {
            let all = self.assignments.iter();
            let all = all.flat_map(|(project, assignment)| {
                assignment.specs.keys().map(move |id| (id, project))
            });
            all.collect::<SortedMap<_, _>>()
        });

        let mut seen = SortedSet::new();
        let mut projects = SortedSet::new();
        let is_assigned = |listed: &&ListedInstance| {
            let spec = listed.scheduled.spec;
            let loaded = self.descriptor(&spec).map(|descriptor| &descriptor.project.name);
            let Some(project) = loaded.or_else(|| project_by_spec.get(&spec).copied()) else {
                return false;
            };
            let placement = self
                .assignments
                .get(project)
                .and_then(|assignment| assignment.locate_instance(listed.id()));
            let is_assigned = placement == Some((spec, node)) && seen.insert(listed.id());
            projects.extend(is_assigned.then(|| project.clone()));
            is_assigned
        };
        let assigned: InstancePage = page.iter().filter(is_assigned).cloned().collect();
        drop(project_by_spec);

        for project in projects {
            self.agents.entry(project).or_default().insert(node);
        }
        (!assigned.is_empty()).then(|| Arc::new(assigned))
    }

    /// Looks up the project of a loaded spec and returns its assignment.
    pub(crate) fn assignment_of(&self, spec: &SpecId) -> Option<&Arc<Assignment>> {
        self.assignments.get(&self.descriptor(spec)?.project.name)
    }

    /// Marks `node` as an agent. Agents are not trusted, so from now on any instance that the node
    /// reports is ignored unless the scheduler placed it there.
    pub(crate) fn mark_as_agent(&mut self, node: NodeKey) {
        let state = self.nodes.entry(node).or_default();
        state.unfiltered.get_or_insert_with(|| state.instances.clone());
    }

    /// Returns and clears the set of agents affected by a change to `project`. The caller must
    /// recheck the instances that these agents have reported.
    pub(crate) fn take_agents_of(&mut self, project: &ProjectName) -> SortedSet<NodeKey> {
        let mut agents = self.agents.remove(project).unwrap_or_default();
        let assigned =
            self.assignments.get(project).into_iter().flat_map(|assignment| assignment.instances());
        let is_agent =
            |node: &NodeKey| self.nodes.get(node).is_some_and(|state| state.unfiltered.is_some());
        agents.extend(assigned.map(|(_, assigned)| assigned.node).filter(is_agent));
        agents
    }

    /// Revalidates the instances that a node has reported. Agents are not trusted, so their
    /// instances are only accepted if the scheduler placed them there. A node reports its instances
    /// in pages, and this returns one change per affected page.
    pub(crate) fn revalidate_instances(&mut self, node: NodeKey, is_agent: bool) -> Vec<Change> {
        let Some(state) = self.nodes.get_mut(&node) else {
            return Vec::new();
        };
        let unfiltered = if is_agent {
            state.unfiltered.get_or_insert_with(|| state.instances.clone()).clone()
        } else {
            state.unfiltered.take().unwrap_or_default()
        };

        let mut changes = Vec::new();
        for (page, reported) in unfiltered {
            let new = if is_agent { self.filter_assigned(node, &reported) } else { Some(reported) };
            if self.nodes.get(&node).and_then(|known| known.instances.get(&page)) != new.as_ref() {
                changes.push(self.replace_instances(node, page, new));
            }
        }
        changes
    }

    fn set_archives(&mut self, node: NodeKey, page: u8, new: Option<Arc<ArchivePage>>) -> Change {
        // Specs with an unreadable record may need any of these archives.
        let mut specs: SortedSet<SpecId> = self.unreadable_specs().collect();
        let before = self.nodes.get(&node).and_then(|known| known.archives.get(&page));
        let before = before.map_or(&[][..], |page| &page.archives);
        let after = new.as_ref().map_or(&[][..], |page| &page.archives);
        let only_in = |these: &[ArchivePrefix], others: &[ArchivePrefix]| {
            let missing = |archive: &&ArchivePrefix| others.binary_search(archive).is_err();
            these.iter().filter(missing).copied().collect::<Vec<_>>()
        };
        for changed in [only_in(before, after), only_in(after, before)].concat() {
            specs.extend(self.specs_using_prefix(changed));
        }

        let has = |cluster: &Cluster| {
            let known = cluster.nodes.get(&node);
            let has =
                |spec: &&SpecId| known.is_some_and(|state| cluster.has_all_archives(state, spec));
            specs.iter().filter(has).copied().collect::<SortedSet<_>>()
        };
        let had = has(self);
        self.update_node(node, |known| replace_page(&mut known.archives, page, new));
        let has = has(self);

        self.mark_specs_changed(has.symmetric_difference(&had).copied());
        Change::Archives {
            node,
            gained: has.difference(&had).copied().collect(),
            lost: had.difference(&has).copied().collect(),
        }
    }

    /// Returns the loaded specs that reference an archive with the given digest prefix.
    fn specs_using_prefix(&self, prefix: ArchivePrefix) -> impl Iterator<Item = SpecId> {
        let bound = |rest: u8| {
            let mut bytes = [rest; 32];
            bytes[..prefix.len()].copy_from_slice(&prefix);
            Digest::from_bytes(bytes)
        };
        let last = bound(0xff);
        let from = (bound(0), SpecId::plain(Digest::from_bytes([0; 32])));
        let needed = self.archive_refs.range(from..);
        needed.take_while(move |(digest, _)| *digest <= last).map(|(_, spec)| *spec)
    }

    /// Returns the loaded specs that reference an archive.
    pub(crate) fn specs_using_archive(&self, digest: &Digest) -> impl Iterator<Item = SpecId> {
        let digest = *digest;
        let needed = self.specs_using_prefix(prefix(&digest));
        needed.filter(move |spec| self.archive_refs.contains(&(digest, *spec)))
    }

    pub(crate) fn is_needed(&self, digest: &Digest) -> bool {
        self.specs_using_archive(digest).next().is_some()
    }

    pub(crate) fn descriptor(&self, spec: &SpecId) -> Option<&Arc<Descriptor>> {
        let spec = self.specs.get(spec)?;
        Some(&spec.loaded.descriptor)
    }

    /// Returns a service's transitive dependencies. Returns an empty set for a service in a
    /// dependency cycle, because stopping services in dependency order would otherwise deadlock.
    pub(crate) fn dependencies(&self, service: &VersionedProject) -> SortedSet<&VersionedProject> {
        let specs = self.projects.get(&service.name).into_iter().flatten();
        let project: Vec<_> = specs.filter_map(|spec| self.descriptor(spec)).collect();

        let mut found = SortedSet::new();
        let mut dependents = vec![service.clone()];
        while let Some(dependent) = dependents.pop() {
            let specs = project.iter().filter(|spec| spec.project == dependent);
            for name in specs.flat_map(|spec| &spec.depends_on) {
                let dependency = project.iter().find(|spec| spec.service() == Some(name));
                let dependency = dependency.map(|spec| &spec.project);
                dependents.extend(dependency.filter(|project| found.insert(*project)).cloned());
            }
        }

        if found.contains(service) { SortedSet::new() } else { found }
    }

    /// Returns whether a spec is loaded, even if its record is unreadable.
    pub(crate) fn is_loaded(&self, spec: &SpecId) -> bool {
        self.specs.contains_key(spec) || self.unreadable.contains(&RecordKey::Spec(*spec))
    }

    pub(crate) fn loaded_specs(&self) -> impl Iterator<Item = SpecId> {
        self.specs.keys().copied().chain(self.unreadable_specs())
    }

    pub(crate) fn unreadable_specs(&self) -> impl Iterator<Item = SpecId> {
        self.unreadable.iter().filter_map(|key| match key {
            RecordKey::Spec(spec) => Some(*spec),
            _ => None,
        })
    }

    pub(crate) fn instances_on(&self, node: &NodeKey) -> impl Iterator<Item = &ListedInstance> {
        self.nodes.get(node).into_iter().flat_map(NodeState::instances)
    }

    /// Returns an instance's start time, if its node has reported the instance.
    pub(crate) fn started_at(&self, node: &NodeKey, instance: InstanceId) -> Option<WallTime> {
        let reported = self.instances_on(node).find(|reported| reported.id() == instance);
        reported.map(|reported| reported.started_at)
    }

    pub(crate) fn instances_on_page(
        &self,
        node: &NodeKey,
        page: u8,
    ) -> impl Iterator<Item = &ListedInstance> {
        let known = self.nodes.get(node);
        let page = known.and_then(|known| known.instances.get(&page));
        page.into_iter().flat_map(|page| page.iter())
    }

    /// Iterates over the reported instances of all nodes.
    pub(crate) fn instances(&self) -> impl Iterator<Item = (NodeKey, &ListedInstance)> {
        let nodes = self.nodes.iter();
        nodes.flat_map(|(node, known)| known.instances().map(move |instance| (*node, instance)))
    }

    /// Returns the nodes that store all of a spec's archives.
    pub(crate) fn nodes_with_archives(&self, spec: &SpecId) -> impl Iterator<Item = NodeKey> {
        let nodes = self.nodes.iter();
        let replicas = nodes.filter(|(_, known)| self.has_all_archives(known, spec));
        replicas.map(|(node, _)| *node)
    }

    /// Returns whether a node stores all of a spec's archives and image layers.
    pub(crate) fn has_all_archives(&self, node: &NodeState, spec: &SpecId) -> bool {
        digests(spec, self.descriptor(spec).map(Arc::as_ref)).all(|digest| node.has(&digest))
    }

    /// Returns the projects for which this node must not make scheduling decisions, because one of
    /// their records is unreadable or requires a newer binary. Ignores the specs in
    /// `skipped_everywhere`.
    pub(crate) fn unsupported_projects(
        &self,
        skipped_everywhere: &SortedSet<SpecId>,
    ) -> SortedSet<ProjectName> {
        let unreadable = self.unreadable.iter().filter_map(|key| match key {
            RecordKey::Spec(spec) if skipped_everywhere.contains(spec) => None,
            RecordKey::Assignment(project) => Some(project.clone()),
            RecordKey::Spec(spec) => self.project_of(spec),
            RecordKey::Object(kind, name) => project_of_request(kind, name),
            _ => None,
        });
        unreadable
            .chain(self.unsupported_specs.iter().filter_map(|spec| self.project_of(spec)))
            .collect()
    }

    /// Returns the project that a spec belongs to. If the spec's record is unreadable, searches
    /// each project's instance assignments for the spec.
    pub(crate) fn project_of(&self, spec: &SpecId) -> Option<ProjectName> {
        if let Some(descriptor) = self.descriptor(spec) {
            return Some(descriptor.project.name.clone());
        }
        let found =
            self.assignments.iter().find(|(_, assignment)| assignment.specs.contains_key(spec));
        found.map(|(project, _)| project.clone())
    }
}
