//! Authorization of peer requests. Core nodes may request anything. Agents are not trusted, since
//! they may be running a modified binary, so they may only request what their assigned work needs.
//!
//! A peer's node type comes from its certificate. Every request type must declare its
//! [`PeerPermission`]. There is no default, so the permission of a new request type cannot be
//! overlooked.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use conduct_model::{BundleId, Digest, NodeKey, SecretId, SortedMap, Volume, VolumeCopy, VolumeId};
use conduct_net::Sender;
use conduct_node::{BundleView, Location, OperationKind, Status, View};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

/// How long to wait before rejecting an agent's request because the instance does not appear to be
/// assigned to that agent. The assignment may be new and still on its way to this node.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Maximum rate at which one agent may store data on this node. Unused allowance accumulates for up
/// to [`STORED_BURST`], which permits bursts. Each request counts as at least [`STORED_BYTES_MIN`]
/// bytes.
const STORED_BYTES_PER_SECOND: u64 = 16 << 10;
const STORED_BURST: Duration = Duration::from_secs(240);
const STORED_BYTES_MIN: usize = 512;

/// Maximum number of concurrent streams relayed for one agent. Their content is buffered in memory.
const RELAYS_MAX: usize = 8;

/// The condition that an agent must meet to make a peer request. Core nodes are always allowed.
pub enum PeerPermission<'a> {
    /// Only core nodes may make the request.
    CoreOnly,
    /// Any member may make the request, because it concerns only the sender.
    Membership,
    /// Any member may make the request. A rate limit applies, because this node stores the
    /// request's data.
    MemberWrite,
    /// The agent may fetch this archive or layer only if it is scheduled to run a service that uses
    /// it. Any release of that service counts.
    Archive(Digest),
    /// The requesting agent must be assigned to run a bundle that uses this secret.
    Secret(&'a SecretId),
    /// The requesting agent must host the volume, or be the target of its restore or clone.
    Volume(&'a VolumeId),
    /// The requesting agent must currently host the volume.
    CurrentVolume(&'a VolumeId),
    /// The requesting agent must host the volume. These requests store data on this node, so they
    /// are also rate limited.
    VolumeWrite(&'a VolumeId),
    /// Allows the request only if the volume is being moved from the requesting agent to this node,
    /// with the given copy as the destination.
    Move(&'a VolumeCopy),
}

impl PeerPermission<'_> {
    fn is_met(&self, view: &View, agent: NodeKey) -> bool {
        let is_member = |status| !matches!(status, Status::Down | Status::Left);
        let is_assigned = |predicate: &dyn Fn(&BundleId, &BundleView) -> bool| {
            view.bundles
                .iter()
                .any(|(id, bundle)| bundle.assigned.contains(&agent) && predicate(id, bundle))
        };
        // Trust only the owner's placement decisions, not what the agent reports about volumes.
        let locations = |volume| {
            let decided = view.volumes.get(volume).and_then(|state| state.decided.as_ref());
            decided.map_or((None, None), |record| (record.current, record.target_location()))
        };
        let is_on_agent =
            |place: Option<Location>| place.is_some_and(|location| location.node == agent);
        let restores = |is_wanted: &dyn Fn(&str) -> bool| {
            let records = view.volumes.values().filter_map(|volume| volume.decided.as_ref());
            records.filter_map(|record| record.operation.as_ref()).any(|operation| {
                operation.target.node == agent
                    && matches!(&operation.kind, OperationKind::Restore { snapshot } if is_wanted(snapshot))
            })
        };

        match *self {
            PeerPermission::CoreOnly => false,
            // Accept even members that are down, so that a returning node can report what happened.
            PeerPermission::Membership | PeerPermission::MemberWrite => {
                view.members.contains_key(&agent)
            }
            _ if !view.members.get(&agent).is_some_and(|member| is_member(member.status)) => false,
            PeerPermission::Archive(digest) => {
                let uses_archive = |(id, bundle): &(&BundleId, &BundleView)| {
                    let mut layers =
                        bundle.descriptor.iter().flat_map(|descriptor| &descriptor.layers);
                    id.bundle == digest
                        || id.configuration == Some(digest)
                        || layers.any(|layer| layer.digest == digest)
                };
                restores(&|snapshot| initial_files_digest(snapshot) == Some(digest))
                    || view
                        .bundles
                        .iter()
                        .map(|(id, bundle)| (id, &**bundle))
                        .filter(uses_archive)
                        .any(|(id, user)| {
                            is_assigned(&|own, assigned| {
                                own == id || is_same_service(assigned, user)
                            })
                        })
            }
            PeerPermission::Secret(id) => is_assigned(&|_, bundle| {
                bundle
                    .descriptor
                    .iter()
                    .flat_map(|descriptor| &descriptor.secrets)
                    .any(|secret| secret.id == *id)
            }),
            PeerPermission::Volume(volume) => {
                <[_; 2]>::from(locations(volume)).into_iter().any(is_on_agent)
                    || restores(&|snapshot| {
                        Volume::clone_source(snapshot).is_some_and(|(source, _)| source == *volume)
                    })
            }
            PeerPermission::CurrentVolume(volume) | PeerPermission::VolumeWrite(volume) => {
                is_on_agent(locations(volume).0)
            }
            PeerPermission::Move(VolumeCopy { volume, epoch }) => {
                let (current, target) = locations(volume);
                is_on_agent(current) && target == Some(Location { node: view.node, epoch: *epoch })
            }
        }
    }

    const fn rejection_reason(&self) -> &'static str {
        match self {
            PeerPermission::CoreOnly => {
                "only a core node may make this request: use one with --host"
            }
            PeerPermission::Membership | PeerPermission::MemberWrite => "the node is not a member",
            PeerPermission::Archive(_) => "no bundle with this archive is assigned to the node",
            PeerPermission::Secret(_) => "no bundle with this secret is assigned to the node",
            PeerPermission::Volume(_)
            | PeerPermission::CurrentVolume(_)
            | PeerPermission::VolumeWrite(_) => "the volume is not on the node",
            PeerPermission::Move(_) => "the volume is not moving from the node to this one",
        }
    }
}

pub fn initial_files_digest(snapshot: &str) -> Option<Digest> {
    snapshot.strip_prefix(Volume::INITIAL_FILES_PREFIX)?.parse().ok()
}

pub fn is_same_service(one: &BundleView, other: &BundleView) -> bool {
    let both = one.descriptor.as_ref().zip(other.descriptor.as_ref());
    both.is_some_and(|(one, other)| {
        (&one.name, &one.system.name) == (&other.name, &other.system.name)
    })
}

/// Authorizes and rate-limits peer requests. Clones share the same limits.
#[derive(Clone)]
pub struct PeerAccess {
    views: watch::Receiver<Arc<View>>,
    limits: Arc<Mutex<SortedMap<NodeKey, AgentLimits>>>,
}

/// Rate and concurrency limits for one agent.
struct AgentLimits {
    /// The time at which the leaky bucket that rate-limits the agent's writes will be empty.
    drained_at: Instant,
    relays: Arc<Semaphore>,
}

impl PeerAccess {
    pub fn new(views: watch::Receiver<Arc<View>>) -> PeerAccess {
        PeerAccess { views, limits: Arc::default() }
    }

    /// Checks that the sender has the required permission. `bytes` is the request size, used for
    /// rate limiting.
    pub async fn check(
        &self,
        sender: Sender,
        permission: &PeerPermission<'_>,
        bytes: usize,
    ) -> Result<(), String> {
        if sender.is_core {
            return Ok(());
        }

        let mut views = self.views.clone();
        let met =
            async { views.wait_for(|view| permission.is_met(view, sender.key)).await.is_ok() };
        if matches!(permission, PeerPermission::CoreOnly)
            || timeout(ASSIGNMENT_TIMEOUT, met).await != Ok(true)
        {
            tracing::debug!(agent = %sender.key.short(), reason = permission.rejection_reason(), "request rejected");
            return Err(permission.rejection_reason().to_owned());
        }

        if matches!(permission, PeerPermission::MemberWrite | PeerPermission::VolumeWrite(_))
            && !self.try_charge_write(sender.key, bytes)
        {
            return Err("the node has exceeded its rate limit, try again later".to_owned());
        }
        Ok(())
    }

    /// Waits for a permit to relay one more stream on behalf of `peer`.
    pub async fn acquire_relay_permit(
        &self,
        peer: NodeKey,
    ) -> anyhow::Result<OwnedSemaphorePermit> {
        let relays = Arc::clone(&self.limits().entry(peer).or_default().relays);
        Ok(relays.acquire_owned().await?)
    }

    fn try_charge_write(&self, agent: NodeKey, bytes: usize) -> bool {
        let now = Instant::now();
        let mut limits = self.limits();
        let until = &mut limits.entry(agent).or_default().drained_at;
        let is_allowed = *until < now + STORED_BURST;
        if is_allowed {
            let millis = bytes.max(STORED_BYTES_MIN) as u64 * 1_000 / STORED_BYTES_PER_SECOND;
            *until = now.max(*until) + Duration::from_millis(millis);
        }
        is_allowed
    }

    /// Locks the per-agent limits, pruning the entries of former members.
    fn limits(&self) -> MutexGuard<'_, SortedMap<NodeKey, AgentLimits>> {
        let view = Arc::clone(&self.views.borrow());
        let mut limits = self.limits.lock().unwrap_or_else(PoisonError::into_inner);
        if limits.len() > view.members.len() {
            limits.retain(|node, _| view.members.contains_key(node));
        }
        limits
    }
}

impl Default for AgentLimits {
    fn default() -> AgentLimits {
        AgentLimits { drained_at: Instant::now(), relays: Arc::new(Semaphore::new(RELAYS_MAX)) }
    }
}
