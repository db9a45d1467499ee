//! The types of all records, and the indexes that a node needs over them.
//!
//! A new kind of record that operators set only needs an [`Object`].
//!
//! Nodes of other versions read these records by the position of each field. So a new field may
//! only be added at the end of a *whole payload* or object, or at the end of [`Descriptor`], which
//! ends [`LoadedBundle`]. Older nodes ignore it. Where it is missing it is `None`, `false`, 0 or
//! empty. A field that they must not ignore also needs a row in `features.rs`. The golden bytes in
//! `tests/formats.txt` find a field in a wrong place. See "Versions" in `docs/protocol.md`.

use std::cell::LazyCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Bound;
use std::sync::Arc;

use conduct_model::runtime::{ClaimedName, ComponentKind, Descriptor};
use conduct_model::{
    AccessRole, BundleId, Digest, InstanceId, NodeKey, RateLimit, RequestId, SecretId, SecretName,
    SortedMap, SortedSet, Span, System, SystemName, TunnelEnd, VolumeId, Wall,
};
use conduct_scheduler::{
    Apply, ApplyId, ApplyKind, ApplyResult, Assignment, Autoscaling, InstanceState, Moves, Offer,
    ProjectRequests, ReportedInstance, Requests, Requirements, Rollout, RolloutCommand,
    RolloutRequest, RolloutResult, Schedule, Volume, VolumeRequest,
};
use conduct_state::{OfBundle, OfNode, Record, RecordKey, Unreadable, WriteId, codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The most instances that one bundle may have.
pub(crate) const SCALE_MAX: u32 = 1_000;

/// A desired scale remembers at most this many earlier requests.
pub(crate) const REPLACED_MAX: usize = 8;

/// A node recognises a repeated unload if it is among this many latest ones.
pub(crate) const UNLOADS_MAX: usize = 16;

/// At most this many archives per node.
pub(crate) const ARCHIVES_MAX: usize = 16_384;

/// Long lists are written in this many pages, by the first four bits of the ids of their items. A
/// change then costs a sixteenth of the list on every disk. An empty page has no record.
pub(crate) const PAGES: u8 = 16;

/// Added to the default time for a start. A busy machine needs this long before the program of a
/// container even runs.
const CONTAINER_CREATION_SPAN: Span = Span::secs(60);

/// Objects that owners act on. Their names begin with the system.
pub(crate) const REQUEST_KINDS: [&str; 8] = [
    Apply::KIND,
    VolumeRequest::KIND,
    RolloutRequest::KIND,
    RolloutCommand::KIND,
    EndedRollout::KIND,
    Autoscaling::KIND,
    Schedule::KIND,
    Rebalancing::KIND,
];

/// A load of a bundle. Each load of the same bundle has a record of its own.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LoadedBundle {
    /// The node that handled the command.
    pub by: NodeKey,
    pub request: RequestId,
    /// By that node's clock.
    pub at: Wall,
    pub bundle_bytes: u64,
    pub configuration_bytes: u64,
    /// What nodes must know to run it. An older node could not tell that from the descriptor.
    pub feature_level: u16,
    pub descriptor: Arc<Descriptor>,
}

/// The desired number of instances is in the header of the record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DesiredScale {
    pub request: RequestId,
    /// Only on nodes where this bundle runs.
    pub affinity: Option<BundleId>,
    /// The requests that this one replaced, the latest last. If a client repeats one of them, it
    /// has no second effect.
    pub replaced: Vec<RequestId>,
    /// Those of them that were made at the same moment. Their clients get an event.
    pub overtook: Vec<RequestId>,
    /// If this request stops the bundle, the scale that it had; else 0.
    pub scale_before_stop: u32,
}

/// The tasks of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Duty {
    /// Keeps state and archives, serves the API, may vote and own systems; runs nothing.
    Core,
    /// Runs instances; keeps no archives beyond those it runs.
    Agent,
    /// Both, as most nodes do.
    Both,
}

/// The node's description of itself. Only the node writes it, after the lists of its instances.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    pub address: SocketAddr,
    pub duty: Duty,
    /// The version of its program.
    pub build: String,
    /// The routes that its proxy has applied, if it has one.
    pub routing: Option<Routing>,
    /// The resources, roles and component kinds that it offers. The lists of its instances are
    /// records of their own.
    pub offer: Offer,
    pub tunnel: Option<TunnelEnd>,
    /// As images name it, such as `linux/amd64`.
    pub platform: String,
    /// How many features its program knows.
    pub feature_level: u16,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Routing {
    /// The routing version in the view of this node.
    pub version: u64,
    /// Stopping instances that get no requests in that version.
    pub withdrawn: Vec<InstanceId>,
}

/// A page of the instances of a node. Ended instances stay until their assignment drops them.
pub(crate) type InstancePage = Vec<ListedInstance>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ListedInstance {
    /// The part that owners need for their decisions.
    pub scheduled: ReportedInstance,
    pub pid: Option<u32>,
    /// When its processes were started.
    pub since: Wall,
    /// The ports that its program binds, if they differ from those for other hosts.
    pub bind_ports: SortedMap<String, u16>,
    /// Its health check fails, but not often enough yet to end it. It gets no requests.
    pub fails_check: bool,
    /// Its own address. `None` in the network of its node.
    pub address: Option<Ipv4Addr>,
    /// As in [`RuntimeEvent::Names`](conduct_model::runtime::RuntimeEvent::Names).
    pub passed_names: u8,
}

/// A page of the archives that a node has on its disk, in ascending order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ArchivePage {
    archives: Vec<ArchivePrefix>,
    /// The disk has no room for more. Set on the first page.
    full: bool,
}

/// Two archives with the same prefix practically never occur, and a list of ten thousand stays
/// short enough for all nodes.
type ArchivePrefix = [u8; 12];

/// The latest unloads of a node, the oldest first. With them the node recognises a repeated
/// request, although no other record of the bundle is left.
pub(crate) type Unloads = Vec<Unloaded>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Unloaded {
    pub request: RequestId,
    pub bundle: BundleId,
}

/// A kind of record that operators set and all nodes know, such as an access token. Each has a
/// name. Of two values for the same name the later one counts, whichever nodes handled them.
///
/// `Command::set` and `Command::delete` change an object, [`Objects`] finds it.
pub trait Object: Serialize + DeserializeOwned {
    /// Part of the key on disks and between nodes: never change it, and never use it for another
    /// kind.
    const KIND: &'static str;
}

/// Who may use the control API, and for what. Its name is that of the person or program.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessToken {
    /// Of the secret text that only its owner has.
    pub digest: Digest,
    pub role: AccessRole,
    /// Patterns for the names of the bundles that it may see and change, such as `shop-*`. None means
    /// all bundles.
    pub scopes: Vec<String>,
    pub created_at: Wall,
    pub created_by: String,
    pub expires_at: Wall,
}

impl Object for AccessToken {
    const KIND: &'static str = "access-token";
}

/// The claim of a bundle to its service names, paths and ports, from its first run until it is
/// unloaded. Its name is the id of the bundle.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// Of two claims to the same name, the one with the higher epoch has taken it over.
    pub epoch: u64,
}

impl Object for Claim {
    const KIND: &'static str = "claim";
}

/// A node checks whether another system claims the same. Its name is the id of the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingClaim {
    pub bundle: BundleId,
    pub node: NodeKey,
    pub generation: u64,
    pub epoch: u64,
}

impl Object for PendingClaim {
    const KIND: &'static str = "pending-claim";
}

/// A network that an administrator has created for several systems. Its name is that of the network.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SharedNetwork {
    /// The systems that may join.
    pub projects: Vec<String>,
    /// It does not lead to the outside.
    pub is_internal: bool,
}

impl Object for SharedNetwork {
    const KIND: &'static str = "network";
}

/// The value of a secret. Its name is `SYSTEM/NAME`. Only core nodes have the key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Secret {
    pub encrypted: Vec<u8>,
    pub changed_at: Wall,
    pub changed_by: String,
}

impl Secret {
    /// The name under which the value of one version is kept, so that a project can go back to it.
    pub fn kept_name(id: &SecretId, version: RequestId) -> String {
        format!("{id}@{version}")
    }

    /// The secret that an object belongs to, and the version if the object only keeps a value.
    pub fn parse_name(name: &str) -> Option<(SecretId, Option<RequestId>)> {
        match name.split_once('@') {
            Some((id, version)) => Some((id.parse().ok()?, Some(version.parse().ok()?))),
            None => Some((name.parse().ok()?, None)),
        }
    }
}

impl Object for Secret {
    const KIND: &'static str = "secret";
}

/// A volume whose snapshots are deleted after a while. Its name is `SYSTEM/NAME`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemovedVolume {
    pub at: Wall,
}

impl Object for RemovedVolume {
    const KIND: &'static str = "removed-volume";
}

/// A node whose instances move to other nodes, and that gets no new ones. Its name is the node's
/// key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Drain {
    /// Instances stop even if they can run nowhere else.
    pub is_forced: bool,
}

impl Object for Drain {
    const KIND: &'static str = "drain";
}

/// Its name is that of the volume: `SYSTEM/NAME`.
impl Object for VolumeRequest {
    const KIND: &'static str = "volume-request";
}

/// The three objects of a rollout have the same name: [`rollout_name`].
impl Object for RolloutRequest {
    const KIND: &'static str = "rollout";
}

impl Object for RolloutCommand {
    const KIND: &'static str = "rollout-command";
}

/// Its name is `SYSTEM/REQUEST`.
impl Object for Apply {
    const KIND: &'static str = "apply";
}

/// The applies of one project, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Applies(pub SortedMap<ApplyId, Apply>);

impl Applies {
    const KEPT_MAX: usize = 10;

    /// The one that says which services the project has, or will have.
    pub fn current(&self) -> Option<(&ApplyId, &Apply)> {
        self.0.iter().rfind(|(_, it)| {
            matches!(it.ended, None | Some((_, ApplyResult::Succeeded | ApplyResult::Failed(_))))
        })
    }

    /// Those that have succeeded, the latest first.
    pub fn succeeded(&self) -> impl Iterator<Item = (&ApplyId, &Apply)> {
        self.0.iter().rev().filter(|(_, it)| matches!(it.ended, Some((_, ApplyResult::Succeeded))))
    }

    pub fn releases(&self) -> impl Iterator<Item = BundleId> {
        self.0.values().flat_map(|it| it.services.values()).map(|it| it.release)
    }

    /// Whether the project was removed, and only its records are left.
    pub fn is_down(&self) -> bool {
        let last = self.succeeded().next().filter(|it| Some(it.0) == self.0.keys().last());
        last.is_some_and(|(_, it)| it.kind == ApplyKind::Down)
    }

    /// Those that leave the history. A rollback stays possible after any number of failures.
    pub(crate) fn surplus(&self) -> Vec<ApplyId> {
        if self.is_down() {
            return self.0.keys().copied().collect();
        }
        let needed: Vec<_> =
            self.succeeded().take(2).chain(self.current()).map(|it| it.0).collect();
        let oldest = self.0.keys().take(self.0.len().saturating_sub(Applies::KEPT_MAX));
        oldest.filter(|it| !needed.contains(it)).copied().collect()
    }
}

/// Its name is `SYSTEM/SERVICE`.
impl Object for Autoscaling {
    const KIND: &'static str = "autoscaling";
}

/// Its name is `SYSTEM/NAME`.
impl Object for Schedule {
    const KIND: &'static str = "schedule";
}

/// Its name is that of the service.
impl Object for RateLimit {
    const KIND: &'static str = "rate-limit";
}

/// The instances of a system that an operator moves. Its name is that of the system.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rebalancing {
    pub moves: Moves,
}

impl Object for Rebalancing {
    const KIND: &'static str = "rebalancing";
}

/// How a rollout has ended. The owner of its system writes it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EndedRollout {
    pub result: RolloutResult,
    pub at: Wall,
    /// In a queue, the two releases can differ from those of the request.
    pub old: Option<BundleId>,
    pub new: BundleId,
}

impl Object for EndedRollout {
    const KIND: &'static str = "rollout-result";
}

/// A request for a rollout, with its result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeptRollout {
    pub system: SystemName,
    pub id: RequestId,
    pub request: RolloutRequest,
    pub ended: Option<EndedRollout>,
}

impl KeptRollout {
    /// The new release.
    pub fn release(&self) -> BundleId {
        self.ended.as_ref().map_or(self.request.new, |it| it.new)
    }

    /// The old release.
    pub fn replaced(&self) -> Option<BundleId> {
        self.ended.as_ref().map_or(self.request.old, |it| it.old)
    }

    pub fn has_succeeded(&self) -> bool {
        self.ended.as_ref().is_some_and(|it| it.result == RolloutResult::Succeeded)
    }
}

pub fn rollout_name(system: &SystemName, id: RequestId) -> String {
    format!("{system}/{id}")
}

/// A node that was removed from the cluster: no member talks to it again. Its name is the node's
/// key. It is never deleted, because a node with the authority renews its own certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Revocation {}

impl Object for Revocation {
    const KIND: &'static str = "revocation";
}

/// The latest time that an operator forced new voters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Recovery {
    pub at: Wall,
    pub voters_epoch: u64,
    /// Owners of systems have higher epochs than this from now on.
    pub epoch_floor: u64,
    /// The latest write of each writer that the survivors had.
    pub known: Vec<WriteId>,
}

impl Recovery {
    pub const NAME: &str = "latest";
}

impl Object for Recovery {
    const KIND: &'static str = "recovery";
}

/// The changes that a node had and the survivors of a recovery did not.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LateChanges {
    pub node: NodeKey,
    pub recovered_at: Wall,
    /// Oldest first.
    pub changes: Vec<LateChange>,
    pub may_lack_older: bool,
}

impl Object for LateChanges {
    const KIND: &'static str = "late-changes";
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LateChange {
    pub at: Wall,
    pub what: String,
    pub outcome: LateOutcome,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LateOutcome {
    Merged,
    /// A later change of the same thing counts.
    Overridden,
    /// The node was away for so long that it had to drop its records.
    Dropped,
}

/// The record of an object.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SetObject {
    pub request: RequestId,
    /// Encoded. `None` if the object was deleted.
    pub value: Option<Vec<u8>>,
}

/// All objects, by kind and name. A copy shares the kinds that do not change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Objects(SortedMap<Arc<str>, Arc<ObjectsOfKind>>);

type ObjectsOfKind = SortedMap<Arc<str>, Arc<SetObject>>;

/// The keys that do not lead to the same allocation in both maps. It reads no value.
pub(crate) fn unshared_keys<'a, K: Ord, V>(
    one: &'a SortedMap<K, Arc<V>>,
    other: &'a SortedMap<K, Arc<V>>,
) -> Vec<&'a K> {
    let (mut one, mut other, mut keys) = (one.iter().peekable(), other.iter().peekable(), vec![]);
    loop {
        let next = match (one.peek(), other.peek()) {
            (Some(a), Some(b)) if Arc::ptr_eq(a.1, b.1) => one.next().and(other.next()).and(None),
            (Some(a), Some(b)) if a.0 == b.0 => one.next().and(other.next()),
            (Some(a), Some(b)) if a.0 > b.0 => other.next(),
            (Some(_), _) => one.next(),
            (None, Some(_)) => other.next(),
            (None, None) => return keys,
        };
        keys.extend(next.map(|(key, _)| key));
    }
}

impl Objects {
    /// `None` if there is no such object, or this version cannot read it.
    pub fn get<T: Object>(&self, name: &str) -> Option<T> {
        read_object(self.0.get(T::KIND)?.get(name)?)
    }

    /// The request that has set the present value of an object.
    pub fn version<T: Object>(&self, name: &str) -> Option<RequestId> {
        Some(self.0.get(T::KIND)?.get(name)?.request)
    }

    pub fn count<T: Object>(&self) -> usize {
        self.0.get(T::KIND).map_or(0, |it| it.len())
    }

    /// With their names.
    pub fn iter<T: Object>(&self) -> impl Iterator<Item = (&str, T)> {
        let objects = self.0.get(T::KIND).into_iter().flat_map(|it| it.iter());
        objects.filter_map(|(name, object)| Some((&**name, read_object(object)?)))
    }

    /// The objects whose names are `SYSTEM/NAME`.
    pub fn by_system<T: Object>(&self) -> impl Iterator<Item = (SystemName, &str, T)> {
        self.iter().filter_map(|(name, object)| {
            let (system, name) = name.split_once('/')?;
            Some((system.parse().ok()?, name, object))
        })
    }

    /// The objects of one system, without the system in their names.
    pub fn of_system<T: Object>(
        &self,
        system: &SystemName,
    ) -> impl Iterator<Item = (&str, T)> + use<'_, T> {
        let prefix = format!("{system}/");
        let from = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        let objects = self.0.get(T::KIND).map(|it| it.range::<str, _>(from)).into_iter().flatten();
        let objects = objects.map_while(move |(name, it)| Some((name.strip_prefix(&prefix)?, it)));
        objects.filter_map(|(name, object)| Some((name, read_object(object)?)))
    }

    pub(crate) fn without_claims(&self) -> impl Iterator<Item = impl PartialEq> {
        self.0.iter().filter(|(kind, _)| ![Claim::KIND, PendingClaim::KIND].contains(&&***kind))
    }

    /// The names of the claims that differ.
    pub(crate) fn changed_claims(&self, other: &Objects) -> Vec<Arc<str>> {
        let none = Arc::default();
        let [own, other] = [self, other].map(|it| it.0.get(Claim::KIND).unwrap_or(&none));
        let names = if Arc::ptr_eq(own, other) { Vec::new() } else { unshared_keys(own, other) };
        names.into_iter().cloned().collect()
    }

    /// The systems that have applies.
    pub fn projects(&self) -> SortedSet<SystemName> {
        let names = self.0.get(Apply::KIND).into_iter().flat_map(|it| it.keys());
        names.filter_map(|it| it.split_once('/')?.0.parse().ok()).collect()
    }

    pub fn applies(&self, project: &SystemName) -> Applies {
        let applies = self.of_system::<Apply>(project).filter_map(|(request, it)| {
            Some((ApplyId { number: it.number, request: request.parse().ok()? }, it))
        });
        Applies(applies.collect())
    }

    /// Each secret of a system and each kept value, with its version. The flag says which it is.
    pub fn secret_versions(&self, system: &SystemName) -> Vec<(SecretName, RequestId, bool)> {
        let secrets = self.of_system::<Secret>(system).filter_map(|(name, _)| {
            let name = format!("{system}/{name}");
            let (id, kept) = Secret::parse_name(&name)?;
            Some((id.name, kept.or(self.version::<Secret>(&name))?, kept.is_some()))
        });
        secrets.collect()
    }

    fn project_requests(&self, project: &SystemName) -> ProjectRequests {
        let applies = self.applies(project);
        let mut requests = ProjectRequests {
            has_history: true,
            is_untidy: !applies.surplus().is_empty(),
            applies: applies.0.into_iter().filter(|(_, it)| it.ended.is_none()).collect(),
            ..ProjectRequests::default()
        };
        if !requests.applies.is_empty() {
            for (name, version, is_kept) in self.secret_versions(project) {
                if is_kept {
                    requests.kept_secrets.insert((name, version));
                } else {
                    requests.secrets.insert(name, version);
                }
            }
        }
        requests
    }

    /// Kind, name and encoded value of all objects, also of kinds that this version does not know.
    pub fn encoded(&self) -> impl Iterator<Item = (&str, &str, &[u8])> {
        self.0.iter().flat_map(|(kind, objects)| {
            objects.iter().filter_map(|(name, it)| Some((&**kind, &**name, it.value.as_deref()?)))
        })
    }

    pub fn encode<T: Object>(object: &T) -> Vec<u8> {
        codec::encode(object)
    }

    pub fn decode<T: Object>(value: &[u8]) -> Option<T> {
        codec::decode_any_version(value).ok()
    }

    /// Oldest first.
    pub fn rollouts(&self) -> Vec<KeptRollout> {
        let kept = self.by_system().filter_map(|(system, id, request)| {
            let id = id.parse().ok()?;
            let ended = self.get(&rollout_name(&system, id));
            Some(KeptRollout { system, id, request, ended })
        });
        let mut kept: Vec<_> = kept.collect();
        kept.sort_by_key(|it| (it.request.number, it.id));
        kept
    }

    /// The releases that the kept rollouts and applies name.
    pub fn releases_in_histories(&self) -> SortedSet<BundleId> {
        let rollouts = self.rollouts();
        let deployed =
            rollouts.iter().flat_map(|it| it.replaced().into_iter().chain([it.release()]));
        let applied = self.iter::<Apply>().flat_map(|(_, it)| it.services.into_values());
        deployed.chain(applied.map(|it| it.release)).collect()
    }

    /// The nodes that were removed from the cluster.
    pub fn revoked_nodes(&self) -> SortedSet<NodeKey> {
        self.iter::<Revocation>().filter_map(|(name, _)| name.parse().ok()).collect()
    }

    /// Returns whether the object was there before.
    fn put(&mut self, kind: &Arc<str>, name: &Arc<str>, object: Option<Arc<SetObject>>) -> bool {
        let objects = Arc::make_mut(self.0.entry(Arc::clone(kind)).or_default());
        let before = match object.filter(|object| object.value.is_some()) {
            Some(object) => objects.insert(Arc::clone(name), object),
            None => objects.remove(name),
        };
        if objects.is_empty() {
            self.0.remove(kind);
        }
        before.is_some()
    }
}

fn read_object<T: Object>(object: &SetObject) -> Option<T> {
    Objects::decode(object.value.as_ref()?)
}

/// An owner that overlooked a request would decide against it.
fn check_request(kind: &str, value: &[u8]) -> Result<(), Unreadable> {
    fn check<T: Object>(value: &[u8]) -> Result<(), Unreadable> {
        codec::decode_any_version::<T>(value).map(drop).map_err(Unreadable::Payload)
    }
    match kind {
        Apply::KIND => check::<Apply>(value),
        VolumeRequest::KIND => check::<VolumeRequest>(value),
        RolloutRequest::KIND => check::<RolloutRequest>(value),
        RolloutCommand::KIND => check::<RolloutCommand>(value),
        Autoscaling::KIND => check::<Autoscaling>(value),
        Schedule::KIND => check::<Schedule>(value),
        Rebalancing::KIND => check::<Rebalancing>(value),
        _ => Ok(()),
    }
}

impl LoadedBundle {
    /// The archives and layers of the bundle, with their sizes.
    pub(crate) fn archives(&self, bundle: &BundleId) -> Vec<(Digest, u64)> {
        let own = digests(bundle, None).zip([self.bundle_bytes, self.configuration_bytes]);
        own.chain(self.descriptor.layers.iter().map(|it| (it.digest, it.bytes))).collect()
    }
}

/// The archives of a bundle. Its layers count too, where its descriptor is known.
pub(crate) fn digests<'d>(
    bundle: &BundleId,
    descriptor: Option<&'d Descriptor>,
) -> impl Iterator<Item = Digest> + use<'d> {
    let layers = descriptor.into_iter().flat_map(|it| &it.layers).map(|it| it.digest);
    std::iter::once(bundle.bundle).chain(bundle.configuration).chain(layers)
}

impl ListedInstance {
    pub(crate) fn id(&self) -> InstanceId {
        self.scheduled.id
    }

    /// Whether the instance can get requests, as far as its node knows.
    pub(crate) fn is_ready(&self) -> bool {
        self.scheduled.state == InstanceState::Ready && !self.fails_check
    }

    /// The page of the list that has this instance.
    pub(crate) fn page(instance: InstanceId) -> u8 {
        (instance.as_u128() >> 124) as u8
    }
}

impl ArchivePage {
    /// The pages of the list, by number.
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

/// The records that a node writes about itself, or others for it.
pub(crate) fn keys_of(node: NodeKey) -> impl Iterator<Item = RecordKey> {
    let pages = |of: fn(u8) -> OfNode| (0..PAGES).map(of);
    [OfNode::Report, OfNode::Unloads]
        .into_iter()
        .chain(pages(OfNode::Instances))
        .chain(pages(OfNode::Archives))
        .map(move |part| RecordKey::Node(node, part))
        .chain([drain_key(node)])
}

pub(crate) fn drain_key(node: NodeKey) -> RecordKey {
    RecordKey::Object(Drain::KIND.into(), node.to_string().into())
}

/// The record of the desired number of instances of a bundle.
pub(crate) const fn scale_key(bundle: BundleId) -> RecordKey {
    RecordKey::Bundle(bundle, OfBundle::Scale)
}

/// The content of all records. Simulations have thousands of nodes, so a running node without
/// instances takes no memory here.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    /// For bundles without their own timeout.
    start_timeout: Span,
    stop_grace: Span,
    /// That of this node.
    feature_level: u16,
    /// The loaded bundles that need a higher one.
    pub(crate) too_new: SortedSet<BundleId>,
    pub(crate) bundles: SortedMap<BundleId, Bundle>,
    pub(crate) with_volumes: SortedSet<BundleId>,
    pub(crate) systems: SortedMap<SystemName, SortedSet<BundleId>>,
    /// Each archive with the loaded bundles that need it.
    needed: SortedSet<(Digest, BundleId)>,
    pub(crate) nodes: SortedMap<NodeKey, NodeState>,
    pub(crate) assignments: SortedMap<SystemName, Arc<Assignment>>,
    /// The systems whose assignment has a rollout, a project, schedules or volumes.
    pub(crate) beyond_slots: SortedSet<SystemName>,
    /// The agents on which instances of a system count, or did at its last change.
    agents: SortedMap<SystemName, SortedSet<NodeKey>>,
    pub(crate) objects: Objects,
    /// Records that this version cannot read, or must not read.
    pub(crate) unreadable: SortedSet<RecordKey>,
    pub(crate) declared: Declared,
    /// The bundles that have changed since the last view. `None` stands for all.
    pub(crate) changed: Option<SortedSet<BundleId>>,
}

/// Each service name, path and port with the loaded bundles that declare it. Views share it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Declared(Arc<SortedMap<Arc<ClaimedName>, Arc<Declarers>>>);

pub(crate) type Declarers = SortedMap<BundleId, Arc<Descriptor>>;

impl Declared {
    pub(crate) fn by(&self, name: &ClaimedName) -> Option<&Declarers> {
        self.0.get(name).map(Arc::as_ref)
    }

    fn change(&mut self, names: &[ClaimedName], change: impl Fn(&mut Declarers)) {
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

/// A loaded bundle.
#[derive(Clone, Debug)]
pub(crate) struct Bundle {
    pub(crate) loaded: Arc<LoadedBundle>,
    /// What the scheduler needs to know of it.
    pub(crate) requirements: Arc<Requirements>,
}

/// What a node has.
#[derive(Debug, Default)]
pub(crate) struct NodeState {
    /// Those that count: of an agent only the instances that are assigned to it.
    instances: SortedMap<u8, Arc<InstancePage>>,
    /// All that the node reports, if it is an agent.
    claimed: Option<SortedMap<u8, Arc<InstancePage>>>,
    archives: SortedMap<u8, Arc<ArchivePage>>,
    pub(crate) routing: Option<Routing>,
}

/// The meaning of a changed record for this node.
#[derive(Debug)]
pub(crate) enum Change {
    /// It was loaded, unloaded, or loaded with another descriptor.
    Bundle {
        bundle: BundleId,
        before: Option<Arc<LoadedBundle>>,
    },
    Scale(BundleId),
    Report(NodeKey),
    Instances {
        node: NodeKey,
        page: u8,
        before: Arc<InstancePage>,
    },
    /// A node has received, or lost, all archives of these bundles.
    Archives {
        node: NodeKey,
        got: Vec<BundleId>,
        lost: Vec<BundleId>,
    },
    Assignment(SystemName),
    Object {
        kind: Arc<str>,
        name: Arc<str>,
        was_set: bool,
    },
    /// Nothing.
    Other,
}

impl Duty {
    /// Whether such a node keeps state and archives, may vote and own systems.
    pub const fn is_core(self) -> bool {
        matches!(self, Duty::Core | Duty::Both)
    }

    pub const fn runs_instances(self) -> bool {
        matches!(self, Duty::Agent | Duty::Both)
    }
}

/// What the scheduler needs to know of a bundle.
fn requirements(bundle: &Descriptor, start_timeout: Span, stop_grace: Span) -> Requirements {
    let has_containers = bundle.kinds.iter().any(|kind| *kind != ComponentKind::Universal);
    let start_timeout =
        if has_containers { start_timeout + CONTAINER_CREATION_SPAN } else { start_timeout };
    let mirror = bundle.is_mirrored().then_some(ComponentKind::Mirror);
    Requirements {
        name: bundle.name.as_str().into(),
        system: bundle.system.clone(),
        resources: bundle.needs,
        roles: bundle.roles.clone(),
        kinds: bundle.kinds.iter().copied().chain(mirror).collect(),
        max_per_node: if bundle.spread.is_global { 1 } else { bundle.max_per_node.max(1) },
        exclusive: bundle.is_exclusive(),
        start_timeout: bundle.start_timeout.unwrap_or(start_timeout),
        stop_grace: bundle.stop_grace.unwrap_or(stop_grace),
        restart: bundle.restart,
        constraints: bundle.constraints.clone(),
        volumes: bundle.volumes.clone(),
        remote_volumes: bundle.remote_volumes.clone(),
        keeps_running: bundle.keeps_running(),
        can_overlap: bundle.can_overlap,
        spread: bundle.spread.clone(),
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

    /// Whether its disk has no room for more archives.
    pub(crate) fn is_full(&self) -> bool {
        self.archives.get(&0).is_some_and(|page| page.full)
    }

    fn is_empty(&self) -> bool {
        self.instances.is_empty()
            && self.claimed.as_ref().is_none_or(SortedMap::is_empty)
            && self.archives.is_empty()
            && self.routing.is_none()
    }
}

/// Replaces a page. An empty page is removed.
fn replace<T: Default>(pages: &mut SortedMap<u8, Arc<T>>, page: u8, now: Option<Arc<T>>) -> Arc<T> {
    let before = match now {
        Some(now) => pages.insert(page, now),
        None => pages.remove(&page),
    };
    before.unwrap_or_default()
}

impl Cluster {
    /// The times are for bundles without their own.
    pub(crate) fn new(start_timeout: Span, stop_grace: Span, feature_level: u16) -> Cluster {
        Cluster { start_timeout, stop_grace, feature_level, ..Cluster::default() }
    }

    /// An empty one with the same settings.
    pub(crate) fn emptied(&self) -> Cluster {
        Cluster::new(self.start_timeout, self.stop_grace, self.feature_level)
    }

    /// Another record counts for a key now, or none.
    pub(crate) fn update(
        &mut self,
        key: &RecordKey,
        record: Option<&Record>,
    ) -> Result<Change, Unreadable> {
        let change = self.read(key, record)?;
        self.unreadable.remove(key);
        Ok(change)
    }

    fn read(&mut self, key: &RecordKey, record: Option<&Record>) -> Result<Change, Unreadable> {
        fn payload<T: DeserializeOwned + Send + Sync + 'static>(
            record: Option<&Record>,
        ) -> Result<Option<Arc<T>>, Unreadable> {
            record.map(Record::read).transpose()
        }
        self.note_change(key);
        Ok(match key {
            RecordKey::Bundle(bundle, OfBundle::Load) => {
                let loaded = payload::<LoadedBundle>(record)?;
                let loaded = loaded.map(|loaded| Bundle {
                    requirements: Arc::new(requirements(
                        &loaded.descriptor,
                        self.start_timeout,
                        self.stop_grace,
                    )),
                    loaded,
                });
                self.set_bundle(*bundle, loaded)
            }
            RecordKey::Bundle(bundle, OfBundle::Scale) => {
                payload::<DesiredScale>(record)?;
                Change::Scale(*bundle)
            }
            RecordKey::Bundle(bundle, _) => Change::Scale(*bundle),
            RecordKey::Node(node, OfNode::Report) => {
                let report = payload::<NodeReport>(record)?;
                self.set_routing(*node, report.and_then(|report| report.routing.clone()))
            }
            RecordKey::Node(node, OfNode::Instances(page)) => {
                let instances = payload::<InstancePage>(record)?;
                let mut listed = instances.iter().flat_map(|page| page.iter());
                if listed.any(|instance| ListedInstance::page(instance.id()) != *page) {
                    return Err(Unreadable::Contradictory);
                }
                self.set_instances(*node, *page, instances)
            }
            RecordKey::Node(node, OfNode::Archives(page)) => {
                let archives = payload::<ArchivePage>(record)?;
                let mut listed = archives.iter().map(|page| &page.archives);
                if !listed.all(|listed| listed.is_sorted()) {
                    return Err(Unreadable::Contradictory);
                }
                self.set_archives(*node, *page, archives)
            }
            RecordKey::Assignment(system) => {
                match payload::<Assignment>(record)? {
                    Some(assignment) if !assignment.version.is_sound() => {
                        return Err(Unreadable::Contradictory);
                    }
                    Some(assignment) => self.set_assignment(system, assignment),
                    None => {
                        self.assignments.remove(system);
                        self.beyond_slots.remove(system);
                    }
                }
                Change::Assignment(system.clone())
            }
            RecordKey::Object(kind, name) => {
                let object = payload::<SetObject>(record)?;
                if let Some(value) = object.as_ref().and_then(|it| it.value.as_ref()) {
                    check_request(kind, value)?;
                }
                let was_set = self.objects.put(kind, name, object);
                Change::Object { kind: Arc::clone(kind), name: Arc::clone(name), was_set }
            }
            RecordKey::Node(_, OfNode::Unloads) | RecordKey::Forgotten | RecordKey::Unknown(_) => {
                Change::Other
            }
        })
    }

    /// Instances and archives note their bundles where they are set.
    fn note_change(&mut self, key: &RecordKey) {
        let Some(changed) = &mut self.changed else { return };
        match key {
            RecordKey::Bundle(bundle, _) => _ = changed.insert(*bundle),
            RecordKey::Assignment(system) => {
                changed.extend(self.systems.get(system).into_iter().flatten());
            }
            _ => {}
        }
    }

    fn note_changed(&mut self, bundles: impl Iterator<Item = BundleId>) {
        if let Some(changed) = &mut self.changed {
            changed.extend(bundles);
        }
    }

    /// A decision of this node comes here directly, and need not be read from the record.
    pub(crate) fn set_assignment(&mut self, system: &SystemName, assignment: Arc<Assignment>) {
        self.note_change(&RecordKey::Assignment(system.clone()));
        let Assignment { rollout, project, schedules, volumes, .. } = &*assignment;
        match rollout.is_none() && project.is_none() && schedules.is_empty() && volumes.is_empty() {
            true => self.beyond_slots.remove(system),
            false => self.beyond_slots.insert(system.clone()),
        };
        self.assignments.insert(system.clone(), assignment);
    }

    /// This version cannot read a record, or must not: the node knows nothing about its subject.
    pub(crate) fn leave_unread(&mut self, key: &RecordKey) -> Change {
        self.note_change(key);
        self.unreadable.insert(key.clone());
        match key {
            RecordKey::Bundle(bundle, OfBundle::Load) => self.set_bundle(*bundle, None),
            RecordKey::Bundle(bundle, _) => Change::Scale(*bundle),
            RecordKey::Node(node, OfNode::Report) => self.set_routing(*node, None),
            RecordKey::Node(node, OfNode::Instances(page)) => {
                self.set_instances(*node, *page, None)
            }
            RecordKey::Node(node, OfNode::Archives(page)) => self.set_archives(*node, *page, None),
            // The previous decision stays in force until the node can read the next one.
            RecordKey::Assignment(system) => Change::Assignment(system.clone()),
            _ => Change::Other,
        }
    }

    pub(crate) fn drain(&self, node: &NodeKey) -> Option<Drain> {
        self.objects.get::<Drain>(&node.to_string())
    }

    pub(crate) fn volume(&self, id: &VolumeId) -> Option<&Volume> {
        self.assignments.get(&id.system)?.volumes.get(&id.name)
    }

    /// The rollout that involves a bundle, also if it has ended.
    pub(crate) fn rollout_of(&self, bundle: &BundleId) -> Option<&Rollout> {
        let assignment = self.assignment_of(bundle)?;
        assignment.rollout.as_ref().filter(|it| it.new == *bundle || it.old == Some(*bundle))
    }

    /// The systems that may have open requests of operators.
    pub(crate) fn requested_systems(&self) -> SortedSet<SystemName> {
        let objects = REQUEST_KINDS.iter().filter_map(|kind| self.objects.0.get(*kind));
        let names = objects.flat_map(|it| it.keys());
        names.filter_map(|it| it.split('/').next()?.parse().ok()).collect()
    }

    /// The open requests of operators. A rollout is open while the record of its result `may_be_undone`.
    pub(crate) fn requests(
        &self,
        system: &SystemName,
        may_be_undone: impl Fn(&str) -> bool,
    ) -> Requests {
        let (objects, mut requests) = (&self.objects, Requests::default());
        for (name, request) in objects.of_system::<VolumeRequest>(system) {
            let id = objects.version::<VolumeRequest>(&format!("{system}/{name}"));
            if let Some((name, id)) = name.parse().ok().zip(id) {
                requests.volumes.insert(name, (id, request));
            }
        }
        let commands = objects.of_system::<RolloutCommand>(system);
        requests.step_commands =
            commands.filter_map(|(id, it)| Some((id.parse().ok()?, it))).collect();
        for (id, request) in objects.of_system::<RolloutRequest>(system) {
            let Ok(id) = id.parse() else { continue };
            let command = requests.step_commands.remove(&id);
            let name = rollout_name(system, id);
            if objects.version::<EndedRollout>(&name).is_none() || may_be_undone(&name) {
                requests.rollouts.insert(id, (request, command));
            }
        }
        requests.autoscaling =
            objects.of_system(system).map(|(name, it)| (name.to_owned(), it)).collect();
        requests.schedules =
            objects.of_system(system).map(|(name, it)| (name.to_owned(), it)).collect();
        requests.moves = objects.get::<Rebalancing>(system.as_str()).unwrap_or_default().moves;
        if objects.of_system::<Apply>(system).next().is_some() {
            requests.project = objects.project_requests(system);
        }
        requests
    }

    pub(crate) fn is_revoked(&self, node: &NodeKey) -> bool {
        // This runs for every packet, so a cluster without revocations formats no key.
        let revocations = self.objects.0.get(Revocation::KIND);
        revocations.is_some_and(|all| all.contains_key(node.to_string().as_str()))
    }

    fn set_bundle(&mut self, bundle: BundleId, now: Option<Bundle>) -> Change {
        let before = self.bundles.remove(&bundle).map(|before| before.loaded);
        self.too_new.remove(&bundle);
        self.with_volumes.remove(&bundle);
        if let Some(before) = &before {
            let system = &before.descriptor.system.name;
            if let Some(bundles) = self.systems.get_mut(system) {
                bundles.remove(&bundle);
                if bundles.is_empty() {
                    self.systems.remove(system);
                }
            }
            for digest in digests(&bundle, Some(&before.descriptor)) {
                self.needed.remove(&(digest, bundle));
            }
            self.declared.change(&before.descriptor.names, |it| _ = it.remove(&bundle));
        }
        if let Some(now) = now {
            if now.loaded.feature_level > self.feature_level {
                self.too_new.insert(bundle);
            }
            let system = now.loaded.descriptor.system.name.clone();
            self.systems.entry(system).or_default().insert(bundle);
            let needed = digests(&bundle, Some(&now.loaded.descriptor));
            self.needed.extend(needed.map(|digest| (digest, bundle)));
            let descriptor = &now.loaded.descriptor;
            self.with_volumes.extend((!descriptor.volumes.is_empty()).then_some(bundle));
            self.declared
                .change(&descriptor.names, |it| _ = it.insert(bundle, Arc::clone(descriptor)));
            self.bundles.insert(bundle, now);
        }
        Change::Bundle { bundle, before }
    }

    fn change_node<T>(&mut self, node: NodeKey, change: impl FnOnce(&mut NodeState) -> T) -> T {
        let known = self.nodes.entry(node).or_default();
        let result = change(known);
        if known.is_empty() {
            self.nodes.remove(&node);
        }
        result
    }

    fn set_routing(&mut self, node: NodeKey, routing: Option<Routing>) -> Change {
        self.change_node(node, |known| known.routing = routing);
        Change::Report(node)
    }

    pub(crate) fn set_instances(
        &mut self,
        node: NodeKey,
        page: u8,
        now: Option<Arc<InstancePage>>,
    ) -> Change {
        let claimed = self.nodes.get_mut(&node).and_then(|known| known.claimed.as_mut());
        let now = match claimed {
            Some(claimed) => {
                replace(claimed, page, now.clone());
                now.and_then(|now| self.only_assigned(node, &now))
            }
            None => now,
        };
        self.replace_instances(node, page, now)
    }

    fn replace_instances(
        &mut self,
        node: NodeKey,
        page: u8,
        now: Option<Arc<InstancePage>>,
    ) -> Change {
        let after = now.clone().unwrap_or_default();
        let before = self.change_node(node, |known| replace(&mut known.instances, page, now));
        for (these, others) in [(&before, &after), (&after, &before)] {
            let changed = these.iter().filter(|it| !others.contains(it));
            self.note_changed(changed.map(|it| it.scheduled.bundle));
        }
        Change::Instances { node, page, before }
    }

    /// `None` if no instance of the page is assigned to the node.
    fn only_assigned(&mut self, node: NodeKey, page: &InstancePage) -> Option<Arc<InstancePage>> {
        // An assignment keeps the instances of an unloaded bundle until they have ended.
        let by_assignments = LazyCell::new(|| {
            let all = self.assignments.iter();
            let all = all.flat_map(|(system, it)| it.bundles.keys().map(move |id| (id, system)));
            all.collect::<SortedMap<_, _>>()
        });
        let (mut seen, mut systems) = (SortedSet::new(), SortedSet::new());
        let is_assigned = |listed: &&ListedInstance| {
            let bundle = listed.scheduled.bundle;
            let loaded = self.descriptor(&bundle).map(|it| &it.system.name);
            let Some(system) = loaded.or_else(|| by_assignments.get(&bundle).copied()) else {
                return false;
            };
            let home = self.assignments.get(system).and_then(|it| it.home_of(listed.id()));
            let is_assigned = home == Some((bundle, node)) && seen.insert(listed.id());
            systems.extend(is_assigned.then(|| system.clone()));
            is_assigned
        };
        let assigned: InstancePage = page.iter().filter(is_assigned).cloned().collect();
        drop(by_assignments);
        for system in systems {
            self.agents.entry(system).or_default().insert(node);
        }
        (!assigned.is_empty()).then(|| Arc::new(assigned))
    }

    /// The assignment of the system of a loaded bundle.
    pub(crate) fn assignment_of(&self, bundle: &BundleId) -> Option<&Arc<Assignment>> {
        self.assignments.get(&self.descriptor(bundle)?.system.name)
    }

    /// From the next change of a page on, only the assigned instances of this node count.
    pub(crate) fn note_agent(&mut self, node: NodeKey) {
        let known = self.nodes.entry(node).or_default();
        known.claimed.get_or_insert_with(|| known.instances.clone());
    }

    /// The agents whose instances must be reviewed after a change of a system.
    pub(crate) fn take_agents_of(&mut self, system: &SystemName) -> SortedSet<NodeKey> {
        let mut agents = self.agents.remove(system).unwrap_or_default();
        let assigned = self.assignments.get(system).into_iter().flat_map(|it| it.instances());
        let is_agent = |node: &NodeKey| self.nodes.get(node).is_some_and(|it| it.claimed.is_some());
        agents.extend(assigned.map(|(_, assigned)| assigned.node).filter(is_agent));
        agents
    }

    /// Finds out again which instances of a node count. Returns the pages that have changed.
    pub(crate) fn review_instances(&mut self, node: NodeKey, is_agent: bool) -> Vec<Change> {
        let Some(known) = self.nodes.get_mut(&node) else {
            return Vec::new();
        };
        let claimed = match is_agent {
            true => known.claimed.get_or_insert_with(|| known.instances.clone()).clone(),
            false => known.claimed.take().unwrap_or_default(),
        };
        let mut changes = Vec::new();
        for (page, claimed) in claimed {
            let now = if is_agent { self.only_assigned(node, &claimed) } else { Some(claimed) };
            if self.nodes.get(&node).and_then(|known| known.instances.get(&page)) != now.as_ref() {
                changes.push(self.replace_instances(node, page, now));
            }
        }
        changes
    }

    fn set_archives(&mut self, node: NodeKey, page: u8, now: Option<Arc<ArchivePage>>) -> Change {
        // Bundles with an unreadable record may need any of these archives.
        let mut bundles: SortedSet<BundleId> = self.unread_bundles().collect();
        let before = self.nodes.get(&node).and_then(|known| known.archives.get(&page));
        let before = before.map_or(&[][..], |page| &page.archives);
        let after = now.as_ref().map_or(&[][..], |page| &page.archives);
        let only_in = |these: &[ArchivePrefix], others: &[ArchivePrefix]| {
            let missing = |archive: &&ArchivePrefix| others.binary_search(archive).is_err();
            these.iter().filter(missing).copied().collect::<Vec<_>>()
        };
        for changed in [only_in(before, after), only_in(after, before)].concat() {
            bundles.extend(self.needing(changed));
        }
        let has = |cluster: &Cluster| {
            let known = cluster.nodes.get(&node);
            let has = |bundle: &&BundleId| known.is_some_and(|it| cluster.has_all(it, bundle));
            bundles.iter().filter(has).copied().collect::<SortedSet<_>>()
        };
        let had = has(self);
        self.change_node(node, |known| replace(&mut known.archives, page, now));
        let has = has(self);
        self.note_changed(has.symmetric_difference(&had).copied());
        Change::Archives {
            node,
            got: has.difference(&had).copied().collect(),
            lost: had.difference(&has).copied().collect(),
        }
    }

    /// The loaded bundles that need an archive with this prefix.
    fn needing(&self, prefix: ArchivePrefix) -> impl Iterator<Item = BundleId> {
        let bound = |rest: u8| {
            let mut bytes = [rest; 32];
            bytes[..prefix.len()].copy_from_slice(&prefix);
            Digest::from_bytes(bytes)
        };
        let last = bound(0xff);
        let from = (bound(0), BundleId::plain(Digest::from_bytes([0; 32])));
        let needed = self.needed.range(from..);
        needed.take_while(move |(digest, _)| *digest <= last).map(|(_, bundle)| *bundle)
    }

    /// The loaded bundles that need an archive.
    pub(crate) fn needing_archive(&self, digest: &Digest) -> impl Iterator<Item = BundleId> {
        let digest = *digest;
        let needed = self.needing(prefix(&digest));
        needed.filter(move |bundle| self.needed.contains(&(digest, *bundle)))
    }

    pub(crate) fn is_needed(&self, digest: &Digest) -> bool {
        self.needing_archive(digest).next().is_some()
    }

    pub(crate) fn descriptor(&self, bundle: &BundleId) -> Option<&Arc<Descriptor>> {
        let bundle = self.bundles.get(bundle)?;
        Some(&bundle.loaded.descriptor)
    }

    /// The services that a service calls, directly or through others. None if it is part of a circle,
    /// in which no service could stop first.
    pub(crate) fn dependencies(&self, service: &System) -> SortedSet<&System> {
        let bundles = self.systems.get(&service.name).into_iter().flatten();
        let project: Vec<_> = bundles.filter_map(|bundle| self.descriptor(bundle)).collect();
        let (mut found, mut callers) = (SortedSet::new(), vec![service.clone()]);
        while let Some(caller) = callers.pop() {
            let releases = project.iter().filter(|it| it.system == caller);
            for name in releases.flat_map(|it| &it.depends_on) {
                let mut services = project.iter().map(|it| &it.system);
                let called = services.find(|it| it.version.as_str() == name);
                callers.extend(called.filter(|it| found.insert(*it)).cloned());
            }
        }
        if found.contains(service) { SortedSet::new() } else { found }
    }

    /// Whether a bundle is loaded, even if its record is unreadable.
    pub(crate) fn is_loaded(&self, bundle: &BundleId) -> bool {
        self.bundles.contains_key(bundle)
            || self.unreadable.contains(&RecordKey::Bundle(*bundle, OfBundle::Load))
    }

    pub(crate) fn loaded_bundles(&self) -> impl Iterator<Item = BundleId> {
        self.bundles.keys().copied().chain(self.unread_bundles())
    }

    fn unread_bundles(&self) -> impl Iterator<Item = BundleId> {
        self.unreadable.iter().filter_map(|key| match key {
            RecordKey::Bundle(bundle, OfBundle::Load) => Some(*bundle),
            _ => None,
        })
    }

    pub(crate) fn instances_on(&self, node: &NodeKey) -> impl Iterator<Item = &ListedInstance> {
        self.nodes.get(node).into_iter().flat_map(NodeState::instances)
    }

    /// When the processes of an instance were started, if its node has reported it.
    pub(crate) fn started_at(&self, node: &NodeKey, instance: InstanceId) -> Option<Wall> {
        let reported = self.instances_on(node).find(|reported| reported.id() == instance);
        reported.map(|reported| reported.since)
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

    /// All instances that nodes report.
    pub(crate) fn instances(&self) -> impl Iterator<Item = (NodeKey, &ListedInstance)> {
        let nodes = self.nodes.iter();
        nodes.flat_map(|(node, known)| known.instances().map(move |instance| (*node, instance)))
    }

    /// Nodes that have all archives of a bundle.
    pub(crate) fn nodes_with_archives(&self, bundle: &BundleId) -> impl Iterator<Item = NodeKey> {
        let nodes = self.nodes.iter();
        let replicas = nodes.filter(|(_, known)| self.has_all(known, bundle));
        replicas.map(|(node, _)| *node)
    }

    /// Whether a node has all archives and layers of a bundle.
    pub(crate) fn has_all(&self, node: &NodeState, bundle: &BundleId) -> bool {
        digests(bundle, self.descriptor(bundle).map(Arc::as_ref)).all(|digest| node.has(&digest))
    }

    /// The systems with a record that is unreadable or too new. Other nodes decide for them.
    pub(crate) fn barred_systems(&self) -> SortedSet<SystemName> {
        let unreadable = self.unreadable.iter().filter_map(|key| match key {
            RecordKey::Assignment(system) => Some(system.clone()),
            RecordKey::Bundle(bundle, _) => self.system_of(bundle),
            RecordKey::Object(kind, name) if REQUEST_KINDS.contains(&&**kind) => {
                name.split('/').next()?.parse().ok()
            }
            _ => None,
        });
        unreadable.chain(self.too_new.iter().filter_map(|it| self.system_of(it))).collect()
    }

    /// Only its assignment names the system of a bundle whose record is unreadable.
    fn system_of(&self, bundle: &BundleId) -> Option<SystemName> {
        if let Some(descriptor) = self.descriptor(bundle) {
            return Some(descriptor.system.name.clone());
        }
        let found = self.assignments.iter().find(|(_, it)| it.bundles.contains_key(bundle));
        found.map(|(system, _)| system.clone())
    }
}
