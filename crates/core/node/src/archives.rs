//! Spec archives: tracks those stored locally, fetches missing ones, and replicates each archive to
//! enough core nodes.

use conduct_membership::Delivery;
use conduct_model::{Digest, NodeKey, SortedMap, SortedSet, SpecId, Time, TimeSpan};
use conduct_state::WriteId;

use crate::cluster::{ARCHIVES_MAX, NodeState};
use crate::driver::{ArchiveOrder, Effect, FetchFailure, GoneReason};
use crate::event::EventKind;
use crate::messages::{ConfirmResponse, ConfirmResult, ConfirmationId, CopyRequest, Message};
use crate::shared::{Shared, rendezvous_hash};

/// Delay before an archive download is retried, once every node that has the archive has been tried
/// without success.
const FETCH_RETRY_DELAY: TimeSpan = TimeSpan::secs(2);
const DELETION_RETRY_DELAY: TimeSpan = TimeSpan::secs(60);

/// Minimum free disk space required to accept more archives.
const RESERVE_BYTES: u64 = 256 << 20;

/// Maximum number of writes that can wait for archive downloads. This node only acknowledges such a
/// write once it has the spec's archives. At the limit, the oldest acknowledgment request is
/// dropped and its sender has to retry.
const WAITING_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Archives {
    /// Size in bytes of each locally stored archive.
    stored: SortedMap<Digest, u64>,
    fetches: SortedMap<Digest, Fetch>,
    /// Scheduled deletion time of each archive that no loaded spec references.
    unreferenced: SortedMap<Digest, Time>,
    /// Incoming archive uploads that this node forwards while receiving them, each mapped to the
    /// destination peer.
    forwarded: SortedMap<Digest, NodeKey>,
    is_full: bool,
    has_changed: bool,
    waiting: Vec<ArchiveWaiter>,
}

#[derive(Debug)]
struct Fetch {
    bytes: u64,
    from: Option<NodeKey>,
    /// Nodes from which downloading the archive has failed.
    failed: SortedSet<NodeKey>,
    /// When to retry the archive download. Ignored while a transfer is in flight.
    retry_at: Time,
}

/// A peer's write that refers to spec archives that this voter does not have yet. The voter
/// acknowledges the write after downloading them.
#[derive(Debug)]
struct ArchiveWaiter {
    node: NodeKey,
    confirmation: ConfirmationId,
    write: WriteId,
    archives: Vec<(Digest, u64)>,
}

impl Archives {
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.stored.contains_key(digest)
    }

    pub(crate) fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.stored.keys()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Returns whether the list of locally stored archives has changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub(crate) fn due(&self) -> Time {
        let retries = self.fetches.values().map(|fetch| fetch.retry_at);
        let deadlines = self.unreferenced.values().copied().chain(retries);
        deadlines.min().unwrap_or(Time::NEVER)
    }

    /// Registers a verified archive on the local disk and returns whether it is new. Restarts the
    /// timer that deletes unused archives, since a client is probably about to load a spec that
    /// uses this one.
    pub(crate) fn add(&mut self, shared: &mut Shared, digest: Digest, bytes: u64) -> bool {
        self.fetches.remove(&digest);
        self.unreferenced.remove(&digest);
        let is_new = self.stored.insert(digest, bytes).is_none();
        self.has_changed |= is_new;
        self.update_retention(shared, digest);
        is_new
    }

    /// Marks the list of local archives as changed, once the archive store has finished scanning
    /// the disk at startup.
    pub(crate) fn handle_scan_complete(&mut self) {
        self.has_changed = true;
    }

    pub(crate) fn handle_removal(
        &mut self,
        shared: &mut Shared,
        digest: Digest,
        reason: GoneReason,
    ) {
        let Some(bytes) = self.remove(&digest) else {
            return;
        };
        if reason != GoneReason::Deleted {
            publish(shared, &digest, EventKind::ArchiveLost { archive: digest });
        }
        if shared.cluster.is_needed(&digest) && shared.config.node_type.is_core() {
            self.ensure_fetched(shared, digest, bytes, None);
        }
    }

    fn remove(&mut self, digest: &Digest) -> Option<u64> {
        self.unreferenced.remove(digest);
        self.forwarded.remove(digest);
        let bytes = self.stored.remove(digest);
        self.has_changed |= bytes.is_some();
        bytes
    }

    pub(crate) fn set_free(&mut self, bytes: u64) {
        let is_full = bytes < RESERVE_BYTES;
        self.has_changed |= is_full != self.is_full;
        self.is_full = is_full;
    }

    /// Updates an archive's retention after a spec is loaded or unloaded. If the archive is no
    /// longer needed, schedules its deletion and cancels any download. If it is needed again,
    /// cancels the deletion.
    pub(crate) fn update_retention(&mut self, shared: &mut Shared, digest: Digest) {
        let is_needed = shared.cluster.is_needed(&digest);
        if is_needed || !self.has(&digest) {
            self.unreferenced.remove(&digest);
        } else {
            let delete_at = shared.now.time + shared.config.archive_retention;
            self.unreferenced.entry(digest).or_insert(delete_at);
        }
        let is_fetching = |fetch: Fetch| fetch.from.is_some();
        if !is_needed && self.fetches.remove(&digest).is_some_and(is_fetching) {
            send_order(shared, ArchiveOrder::Cancel { digest });
        }
    }

    /// Starts fetching an archive, preferably from `source`, unless it is already stored or being
    /// fetched.
    pub(crate) fn ensure_fetched(
        &mut self,
        shared: &mut Shared,
        digest: Digest,
        bytes: u64,
        source: Option<NodeKey>,
    ) {
        let is_known = self.has(&digest) || self.fetches.contains_key(&digest);
        if is_known || self.stored.len() >= ARCHIVES_MAX {
            return;
        }
        let fetch =
            Fetch { bytes, from: None, failed: SortedSet::new(), retry_at: shared.now.time };
        self.fetches.insert(digest, fetch);
        self.fetch(shared, digest, source);
    }

    fn fetch(&mut self, shared: &mut Shared, digest: Digest, source: Option<NodeKey>) {
        let fetch = self.fetches.get_mut(&digest);
        let Some(fetch) = fetch.filter(|fetch| fetch.from.is_none()) else {
            return;
        };

        let me = shared.me;
        let nodes = shared.cluster.nodes.iter();
        let replicas = nodes.filter(|(node, known)| known.has(&digest) && shared.is_routable(node));
        let mut sources: Vec<NodeKey> = replicas.map(|(node, _)| *node).collect();
        // An agent may lie about having the archive, so only core nodes try agents, and only as a
        // last resort.
        sources.retain(|node| shared.config.node_type.is_core() || !shared.is_other_agent(node));
        sources.sort_by_key(|node| {
            (shared.is_other_agent(node), rendezvous_hash([node.digest(), &digest, me.digest()]))
        });

        let mut sources = source.into_iter().chain(sources);
        match sources.find(|source| *source != me && !fetch.failed.contains(source)) {
            Some(from) => {
                fetch.from = Some(from);
                fetch.retry_at = Time::NEVER;
                let bytes = fetch.bytes;
                send_order(shared, ArchiveOrder::Fetch { digest, bytes, from });
            }
            None => {
                // Sources that failed may have the archive by the next attempt.
                fetch.failed.clear();
                fetch.retry_at =
                    shared.now.time + FETCH_RETRY_DELAY.times(shared.membership.overload_factor());
            }
        }
    }

    /// Handles a failed archive download by trying the next node that has the archive. Returns true
    /// if the local disk is full or failing, in which case trying another node would not help.
    pub(crate) fn handle_fetch_failure(
        &mut self,
        shared: &mut Shared,
        digest: Digest,
        from: NodeKey,
        reason: FetchFailure,
    ) -> bool {
        if !self.fetches.contains_key(&digest) {
            return false;
        }

        let failed =
            EventKind::ReplicationFailed { archive: digest, from, reason: reason.to_string() };
        publish(shared, &digest, failed);

        if matches!(reason, FetchFailure::NoSpace | FetchFailure::Disk) {
            self.fetches.remove(&digest);
            let needs = |waiter: &ArchiveWaiter| {
                waiter.archives.iter().any(|(needed, _)| *needed == digest)
            };
            respond_to_waiters(shared, &mut self.waiting, needs, &ConfirmResult::NoArchive);
            return true;
        }

        if let Some(fetch) = self.fetches.get_mut(&digest) {
            fetch.failed.insert(from);
            fetch.from = None;
            fetch.retry_at = shared.now.time;
        }
        self.fetch(shared, digest, None);
        false
    }

    /// Forwards an incoming upload to a second node as it arrives, which is faster than replicating
    /// it afterwards.
    pub(crate) fn forward_upload(&mut self, shared: &mut Shared, digest: Digest) {
        let is_eligible = |node: &NodeKey| {
            let known = shared.cluster.nodes.get(node);
            *node != shared.me
                && known.is_none_or(|known| !known.is_full() && !known.has(&digest))
                && shared.is_routable(node)
        };
        let voters = shared.membership.voters().keys.iter().copied();
        let to =
            voters.filter(is_eligible).min_by_key(|node| rendezvous_hash([node.digest(), &digest]));
        if let Some(to) = to {
            self.forwarded.insert(digest, to);
            send_order(shared, ArchiveOrder::Forward { digest, to });
        }
    }

    pub(crate) fn handle_upload_aborted(&mut self, digest: &Digest) {
        self.forwarded.remove(digest);
    }

    /// Returns whether `node` already has all these archives or is receiving them from this node.
    pub(crate) fn are_available_on(
        &self,
        shared: &Shared,
        node: &NodeKey,
        archives: &[(Digest, u64)],
    ) -> bool {
        let known = shared.cluster.nodes.get(node);
        archives.iter().all(|(digest, _)| {
            self.forwarded.get(digest) == Some(node) || known.is_some_and(|state| state.has(digest))
        })
    }

    /// Handles a peer's request to store archives, and returns whether all of them are already
    /// present. Missing archives are fetched, and a second response is sent once they arrive.
    pub(crate) fn store_for_peer(
        &mut self,
        shared: &mut Shared,
        node: NodeKey,
        confirmation: ConfirmationId,
        write: WriteId,
        archives: Vec<(Digest, u64)>,
    ) -> bool {
        if archives.iter().all(|(digest, _)| self.has(digest)) {
            return true;
        }

        self.waiting.retain(|waiter| (waiter.node, waiter.confirmation) != (node, confirmation));
        if self.waiting.len() == WAITING_MAX {
            self.waiting.remove(0);
        }
        self.waiting.push(ArchiveWaiter { node, confirmation, write, archives: archives.clone() });

        for (digest, bytes) in archives {
            self.ensure_fetched(shared, digest, bytes, Some(node));
        }
        false
    }

    /// Acknowledges peers' writes that were waiting for archive downloads. A write is acknowledged
    /// once this node has all the archives that it references.
    pub(crate) fn notify_waiters(&mut self, shared: &mut Shared) {
        let Archives { stored: here, waiting, .. } = self;
        let is_stored = |(digest, _): &(Digest, u64)| here.contains_key(digest);
        let is_ready = |waiter: &ArchiveWaiter| waiter.archives.iter().all(is_stored);
        respond_to_waiters(shared, waiting, is_ready, &ConfirmResult::Stored { archives: true });
    }

    /// Retries the archive downloads that are due, and deletes expired archives. An archive is kept
    /// if `is_used` reports that an instance is waiting for it.
    pub(crate) fn tick(&mut self, shared: &mut Shared, is_used: impl Fn(&Digest) -> bool) {
        let now = shared.now.time;
        if self.due() > now {
            return;
        }

        let retries = self.fetches.iter().filter(|(_, fetch)| fetch.retry_at <= now);
        for digest in retries.map(|(digest, _)| *digest).collect::<Vec<_>>() {
            self.fetch(shared, digest, None);
        }

        let unneeded = self.unreferenced.extract_if(.., |_, delete_at| *delete_at <= now);
        for digest in unneeded.map(|(digest, _)| digest).collect::<Vec<_>>() {
            if shared.cluster.unreadable_specs().next().is_some() {
                // That spec may need the archive.
                self.unreferenced.insert(digest, now + DELETION_RETRY_DELAY);
            } else if !is_used(&digest) && !shared.cluster.is_needed(&digest) {
                // Treat the archive as gone immediately, regardless of when the store deletes it.
                self.remove(&digest);
                self.has_changed = true;
                send_order(shared, ArchiveOrder::Delete { digest });
                shared.publish(EventKind::ArchiveDeleted { archive: digest });
            }
        }
    }
}

fn respond_to_waiters(
    shared: &mut Shared,
    waiting: &mut Vec<ArchiveWaiter>,
    predicate: impl Fn(&ArchiveWaiter) -> bool,
    result: &ConfirmResult,
) {
    for waiter in waiting.extract_if(.., |waiter| predicate(waiter)) {
        let id = waiter.confirmation;
        let write = waiter.write;
        let result = result.clone();
        shared.send_after_writes(
            waiter.node,
            Message::ConfirmResponse(ConfirmResponse {
                id,
                write,
                result,
                voters: shared.membership.written_epoch(),
            }),
        );
    }
}

fn send_order(shared: &mut Shared, order: ArchiveOrder) {
    shared.effects.push(Effect::Archive(order));
}

/// Publishes an archive event, attributed to a spec that references the archive if there is one.
pub(crate) fn publish(shared: &mut Shared, archive: &Digest, kind: EventKind) {
    let spec = shared.cluster.specs_using_archive(archive).next();
    match spec {
        Some(spec) => shared.publish_about(spec, kind),
        None => shared.publish(kind),
    }
}

/// Interval between checks for under-replicated specs.
const CHECK_INTERVAL: TimeSpan = TimeSpan::secs(1);

/// Delay after a spec changes before checking that enough nodes store its archives. The delay lets
/// in-flight transfers finish.
const SETTLE_DELAY: TimeSpan = TimeSpan::secs(2);

/// Timeout for copying an archive to another node. After it expires, the destination is chosen
/// again.
const COPY_TIMEOUT: TimeSpan = TimeSpan::secs(300);

/// How often to repeat the request that a node store a copy of an archive. The earlier request may
/// have been lost, or the node may have lost its disk since.
const RESEND_INTERVAL: TimeSpan = TimeSpan::secs(5);

/// How long to stop replicating archives to a node after it rejects one for lack of free space.
const DECLINE_BACKOFF: TimeSpan = TimeSpan::secs(60);

/// Maximum number of concurrent archive transfers that one node initiates.
const COPIES_MAX: usize = 8;

/// Number of other nodes that must store each of this node's archives before this node leaves the
/// cluster. Further copies can be made after it has left.
const HANDOVER_COPIES: usize = 2;

/// Maintains the configured number of archive copies on core nodes. One voter, chosen by rendezvous
/// hashing, is responsible for each spec.
#[derive(Debug)]
pub(crate) struct ArchiveReplicator {
    /// Specs whose number of archive copies must be checked, and when each was queued.
    changed: SortedMap<SpecId, Time>,
    newly_changed: SortedSet<SpecId>,
    needs_full_check: bool,
    next_check: Time,
    transfers: SortedMap<SpecId, Transfer>,
    declined: SortedMap<(SpecId, NodeKey), Time>,
}

#[derive(Debug)]
struct Transfer {
    to: NodeKey,
    started_at: Time,
    requested_at: Time,
}

impl Default for ArchiveReplicator {
    fn default() -> ArchiveReplicator {
        ArchiveReplicator {
            changed: SortedMap::new(),
            newly_changed: SortedSet::new(),
            needs_full_check: true,
            next_check: Time::ZERO,
            transfers: SortedMap::new(),
            declined: SortedMap::new(),
        }
    }
}

impl ArchiveReplicator {
    pub(crate) fn schedule_check(&mut self, spec: SpecId) {
        self.newly_changed.insert(spec);
    }

    /// Schedules a check that every spec has enough archive copies, for example after a membership
    /// change.
    pub(crate) fn schedule_full_check(&mut self) {
        self.needs_full_check = true;
    }

    pub(crate) fn due(&self) -> Time {
        let has_changed =
            self.needs_full_check || !self.changed.is_empty() || !self.newly_changed.is_empty();
        if has_changed { self.next_check } else { Time::NEVER }
    }

    /// Checks the number of archive copies of each spec whose check is due. Returns whether any
    /// spec was checked.
    pub(crate) fn tick(&mut self, shared: &mut Shared, archives: &mut Archives) -> bool {
        let now = shared.now.time;
        if self.due() > now {
            return false;
        }

        self.next_check = now + CHECK_INTERVAL;
        self.declined.retain(|_, at| now.since(*at) < DECLINE_BACKOFF);
        if std::mem::take(&mut self.needs_full_check) {
            self.newly_changed.extend(shared.cluster.specs.keys());
        }
        for spec in std::mem::take(&mut self.newly_changed) {
            self.changed.entry(spec).or_insert(now);
        }

        let is_settled = |since: &Time| now.since(*since) >= SETTLE_DELAY;
        let settled = self.changed.iter().filter(|(_, since)| is_settled(since));
        let specs: Vec<SpecId> = settled.map(|(spec, _)| *spec).collect();
        if shared.is_quarantined() || specs.is_empty() {
            return false;
        }

        let cores: Vec<NodeKey> = shared.reachable_cores().collect();
        for spec in specs {
            if !self.reconcile_spec(shared, archives, spec, &cores) {
                self.changed.remove(&spec);
                self.transfers.remove(&spec);
            }
        }
        true
    }

    /// Requests another copy of a spec's archives if they are under-replicated. Returns whether
    /// this node needs to check the spec again.
    fn reconcile_spec(
        &mut self,
        shared: &mut Shared,
        archives: &mut Archives,
        spec: SpecId,
        cores: &[NodeKey],
    ) -> bool {
        let Some(known) = shared.cluster.specs.get(&spec) else {
            return false;
        };
        let needed = known.loaded.archives(&spec);
        let archive = spec.archive;

        // Two voters may briefly both consider themselves responsible, but they pick the same
        // target.
        let voters = shared.reachable_voters();
        if voters.min_by_key(|voter| rendezvous_hash([&archive, voter.digest()]))
            != Some(&shared.me)
        {
            return false;
        }

        let is_core =
            |node: &NodeKey| shared.membership.member(node).is_some_and(|member| member.is_core);
        let replicas = shared.cluster.nodes_with_archives(&spec);
        let replicas: Vec<NodeKey> =
            replicas.filter(|node| shared.is_live(node) && is_core(node)).collect();
        let has_free_space = |node: &NodeKey| {
            let known = shared.cluster.nodes.get(node);
            !known.is_some_and(NodeState::is_full) && !self.declined.contains_key(&(spec, *node))
        };
        let targets = cores.iter().copied();
        let targets: Vec<NodeKey> =
            targets.filter(|node| !replicas.contains(node) && has_free_space(node)).collect();
        if replicas.len() >= shared.config.nr_of_replicas as usize || targets.is_empty() {
            return false;
        }

        let rank = |node: &NodeKey| rendezvous_hash([node.digest(), &archive]);
        // After a forced recovery, only an agent may be left with a copy.
        let sources = shared.cluster.nodes_with_archives(&spec);
        let sources = sources.filter(|node| shared.is_routable(node));
        let Some(from) = sources.min_by_key(|node| (!is_core(node), rank(node))) else {
            return true;
        };

        let copy = CopyRequest { spec, archives: needed, from };
        let now = shared.now.time;
        let is_active = |transfer: &Transfer| {
            now.since(transfer.started_at) < COPY_TIMEOUT && targets.contains(&transfer.to)
        };
        match self.transfers.get_mut(&spec).filter(|transfer| is_active(transfer)) {
            Some(transfer) => {
                if now.since(transfer.requested_at) >= RESEND_INTERVAL {
                    transfer.requested_at = now;
                    request_copy(shared, archives, transfer.to, copy);
                }
            }
            None => {
                self.transfers.remove(&spec);
                let to = targets.iter().copied().min_by_key(rank);
                if let Some(to) = to
                    && self.transfers.len() < COPIES_MAX
                {
                    let started_at = now;
                    let requested_at = now;
                    self.transfers.insert(spec, Transfer { to, started_at, requested_at });
                    shared.publish_about(spec, EventKind::ReplicationStarted { archive, to });
                    request_copy(shared, archives, to, copy);
                }
            }
        }
        true
    }

    /// Tells all voters that this node cannot store an archive, so that they replicate it to
    /// another node.
    pub(crate) fn decline(&mut self, shared: &mut Shared, digest: &Digest) {
        let specs: Vec<SpecId> = shared.cluster.specs_using_archive(digest).collect();
        for voter in shared.membership.voters().keys.clone() {
            for spec in &specs {
                if voter == shared.me {
                    self.handle_declined(shared.now.time, voter, *spec);
                } else {
                    shared.send(voter, Delivery::Stream, &Message::Declined(*spec));
                }
            }
        }
    }

    /// Records that `node` declined to store a copy of a spec's archives, and schedules another
    /// replication check for the spec.
    pub(crate) fn handle_declined(&mut self, now: Time, node: NodeKey, spec: SpecId) {
        self.declined.insert((spec, node), now);
        if self.transfers.get(&spec).is_some_and(|transfer| transfer.to == node) {
            self.transfers.remove(&spec);
        }
        self.schedule_check(spec);
    }
}

fn request_copy(shared: &mut Shared, archives: &mut Archives, to: NodeKey, copy: CopyRequest) {
    if to == shared.me {
        handle_copy_request(shared, archives, copy);
    } else {
        shared.send(to, Delivery::Stream, &Message::Copy(copy));
    }
}

/// Returns the other core nodes that are reachable and not about to leave or shut down.
fn remaining_cores(shared: &Shared) -> Vec<NodeKey> {
    shared.reachable_cores().filter(|node| *node != shared.me && shared.is_staying(node)).collect()
}

/// Returns the name of a spec that this core node stores and no remaining one does.
pub(crate) fn find_last_copy(shared: &Shared, archives: &Archives) -> Option<String> {
    let others = remaining_cores(shared);
    shared.cluster.specs.iter().find_map(|(spec, known)| {
        let is_last = known.loaded.archives(spec).iter().all(|(digest, _)| archives.has(digest))
            && !shared.cluster.nodes_with_archives(spec).any(|node| others.contains(&node));
        is_last.then(|| format!("{} {}", known.loaded.descriptor.display_name(), spec.short()))
    })
}

/// Asks other nodes to copy the archives that would have too few replicas once this core node
/// leaves. Returns whether any archive still has to be copied.
pub(crate) fn hand_over(shared: &mut Shared, archives: &Archives) -> bool {
    let me = shared.me;
    let others = remaining_cores(shared);
    let wanted = HANDOVER_COPIES.min(shared.config.nr_of_replicas as usize);

    let requests = shared.cluster.specs.iter().filter_map(|(&spec, known)| {
        let needed = known.loaded.archives(&spec);
        let replicas = shared.cluster.nodes_with_archives(&spec);
        let replicas: Vec<NodeKey> = replicas.filter(|node| others.contains(node)).collect();
        if replicas.len() >= wanted || !needed.iter().all(|(digest, _)| archives.has(digest)) {
            return None;
        }
        let is_full = |node| shared.cluster.nodes.get(node).is_some_and(NodeState::is_full);
        let targets = others.iter().filter(|node| !replicas.contains(node) && !is_full(node));
        let to = targets.min_by_key(|node| rendezvous_hash([node.digest(), &spec.archive]))?;
        Some((*to, CopyRequest { spec, archives: needed, from: me }))
    });

    let requests: Vec<_> = requests.take(COPIES_MAX).collect();
    let has_pending = !requests.is_empty();
    for (to, copy) in requests {
        shared.send(to, Delivery::Stream, &Message::Copy(copy));
    }
    has_pending
}

/// Handles a request to store a copy of a spec's archives.
pub(crate) fn handle_copy_request(shared: &mut Shared, archives: &mut Archives, copy: CopyRequest) {
    if shared.cluster.specs.contains_key(&copy.spec) {
        for (digest, bytes) in copy.archives {
            archives.ensure_fetched(shared, digest, bytes, Some(copy.from));
        }
    }
}
