//! Who may ask this node for what. Core nodes may ask for everything. An agent may run a changed
//! program, so it gets only what the work that is assigned to it needs.
//!
//! The duty of a peer is that of its certificate. Each request names its [`Need`], and there is no
//! default, so that a new request needs a decision.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use conduct_model::{BundleId, Digest, NodeKey, SecretId, SortedMap, VolumeCopy, VolumeId};
use conduct_net::Sender;
use conduct_node::{BundleView, Location, OperationKind, Status, View};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

/// The order of an owner can reach an agent before its assignment reaches this node.
const ASSIGNMENT_WAIT_MAX: Duration = Duration::from_millis(1_500);

/// What an agent may have stored here, on average and at once. Each request counts as at least
/// [`STORED_BYTES_MIN`].
const STORED_BYTES_PER_SECOND: u64 = 16 << 10;
const STORED_BURST: Duration = Duration::from_secs(240);
const STORED_BYTES_MIN: usize = 512;

/// Streams of one agent whose content this node holds in memory.
const RELAYS_MAX: usize = 8;

/// What an agent needs for a request.
pub enum Need<'a> {
    /// No agent may ask for this.
    CoreDuty,
    /// It is about the sender itself.
    Membership,
    /// The same, and this node stores it.
    Room,
    /// An assigned bundle with this archive or layer, or another release of its service with it.
    Archive(Digest),
    /// An assigned bundle with this secret.
    Secret(&'a SecretId),
    /// The volume is on the sender, or is being restored there.
    Volume(&'a VolumeId),
    /// The volume is on the sender.
    PresentVolume(&'a VolumeId),
    /// The same, and this node stores the request.
    RoomForVolume(&'a VolumeId),
    /// The volume moves from the sender to this node, as this copy.
    Move(&'a VolumeCopy),
}

impl Need<'_> {
    fn is_met(&self, view: &View, agent: NodeKey) -> bool {
        let is_member = |status| !matches!(status, Status::Down | Status::Left);
        let is_assigned = |wanted: &dyn Fn(&BundleId, &BundleView) -> bool| {
            view.bundles.iter().any(|(id, it)| it.assigned.contains(&agent) && wanted(id, it))
        };
        // What the agent itself reports of volumes does not count.
        let places = |volume| {
            let decided = view.volumes.get(volume).and_then(|it| it.decided.as_ref());
            decided.map_or((None, None), |it| (it.present, it.future()))
        };
        let is_on_agent = |place: Option<Location>| place.is_some_and(|it| it.node == agent);
        match *self {
            Need::CoreDuty => false,
            // A node that was away tells why.
            Need::Membership | Need::Room => view.members.contains_key(&agent),
            _ if !view.members.get(&agent).is_some_and(|it| is_member(it.status)) => false,
            Need::Archive(digest) => {
                let has_it = |(id, bundle): &(&BundleId, &BundleView)| {
                    let mut layers = bundle.descriptor.iter().flat_map(|it| &it.layers);
                    id.bundle == digest
                        || id.configuration == Some(digest)
                        || layers.any(|it| it.digest == digest)
                };
                let mut changes =
                    view.volumes.values().filter_map(|it| it.decided.as_ref()?.operation.as_ref());
                let fills_volume = changes.any(|it| {
                    let is_meant = matches!(&it.kind, OperationKind::Restore { snapshot } if first_files(snapshot) == Some(digest));
                    is_meant && it.target.node == agent
                });
                fills_volume
                    || view.bundles.iter().map(|(id, it)| (id, &**it)).filter(has_it).any(
                        |(id, user)| is_assigned(&|own, it| own == id || is_same_service(it, user)),
                    )
            }
            Need::Secret(id) => is_assigned(&|_, bundle| {
                bundle.descriptor.iter().flat_map(|it| &it.secrets).any(|it| it.id == *id)
            }),
            Need::Volume(volume) => <[_; 2]>::from(places(volume)).into_iter().any(is_on_agent),
            Need::PresentVolume(volume) | Need::RoomForVolume(volume) => {
                is_on_agent(places(volume).0)
            }
            Need::Move(VolumeCopy { volume, epoch }) => {
                let (present, future) = places(volume);
                is_on_agent(present) && future == Some(Location { node: view.node, epoch: *epoch })
            }
        }
    }

    const fn refusal(&self) -> &'static str {
        match self {
            Need::CoreDuty => "only a core node may ask for this: use one with --host",
            Need::Membership | Need::Room => "the node is no member",
            Need::Archive(_) => "no bundle with this archive is assigned to the node",
            Need::Secret(_) => "no bundle with this secret is assigned to the node",
            Need::Volume(_) | Need::PresentVolume(_) | Need::RoomForVolume(_) => {
                "the volume is not on the node"
            }
            Need::Move(_) => "no such volume moves from the node to this one",
        }
    }
}

/// In the place of a snapshot's id, this and a digest name a tar with the first files of a volume.
pub const FIRST_FILES: &str = "files-";

pub fn first_files(snapshot: &str) -> Option<Digest> {
    snapshot.strip_prefix(FIRST_FILES)?.parse().ok()
}

pub fn is_same_service(one: &BundleView, other: &BundleView) -> bool {
    let both = one.descriptor.as_ref().zip(other.descriptor.as_ref());
    both.is_some_and(|(one, other)| {
        (&one.name, &one.system.name) == (&other.name, &other.system.name)
    })
}

/// Clones share the limits.
#[derive(Clone)]
pub struct PeerAccess {
    views: watch::Receiver<Arc<View>>,
    shares: Arc<Mutex<SortedMap<NodeKey, Share>>>,
}

/// What one agent uses of this node.
struct Share {
    /// What it has stored takes its share until then.
    stored_until: Instant,
    relays: Arc<Semaphore>,
}

impl PeerAccess {
    pub fn new(views: watch::Receiver<Arc<View>>) -> PeerAccess {
        PeerAccess { views, shares: Arc::default() }
    }

    /// `bytes` is the size of the request.
    pub async fn check(&self, sender: Sender, need: &Need<'_>, bytes: usize) -> Result<(), String> {
        if sender.is_core {
            return Ok(());
        }
        let mut views = self.views.clone();
        let met = async { views.wait_for(|view| need.is_met(view, sender.key)).await.is_ok() };
        if matches!(need, Need::CoreDuty) || timeout(ASSIGNMENT_WAIT_MAX, met).await != Ok(true) {
            tracing::debug!(agent = %sender.key.short(), why = need.refusal(), "request refused");
            return Err(need.refusal().to_owned());
        }
        if matches!(need, Need::Room | Need::RoomForVolume(_)) && !self.take_room(sender.key, bytes)
        {
            return Err("the node sends too much, try again later".to_owned());
        }
        Ok(())
    }

    /// Waits until this node has room for one more stream that it passes on for a peer.
    pub async fn begin_relay(&self, peer: NodeKey) -> anyhow::Result<OwnedSemaphorePermit> {
        let relays = Arc::clone(&self.shares().entry(peer).or_default().relays);
        Ok(relays.acquire_owned().await?)
    }

    fn take_room(&self, agent: NodeKey, bytes: usize) -> bool {
        let (now, mut shares) = (Instant::now(), self.shares());
        let until = &mut shares.entry(agent).or_default().stored_until;
        let has_room = *until < now + STORED_BURST;
        if has_room {
            let millis = bytes.max(STORED_BYTES_MIN) as u64 * 1_000 / STORED_BYTES_PER_SECOND;
            *until = now.max(*until) + Duration::from_millis(millis);
        }
        has_room
    }

    /// Without those of former members.
    fn shares(&self) -> MutexGuard<'_, SortedMap<NodeKey, Share>> {
        let view = Arc::clone(&self.views.borrow());
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if shares.len() > view.members.len() {
            shares.retain(|node, _| view.members.contains_key(node));
        }
        shares
    }
}

impl Default for Share {
    fn default() -> Share {
        Share { stored_until: Instant::now(), relays: Arc::new(Semaphore::new(RELAYS_MAX)) }
    }
}
