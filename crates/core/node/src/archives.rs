//! The archives of bundles: which ones are on this node's disk, how the node fetches missing ones,
//! and how enough core nodes get a copy.

use conduct_membership::Delivery;
use conduct_model::{BundleId, Digest, NodeKey, SortedMap, SortedSet, Span, Time};
use conduct_state::WriteId;

use crate::cluster::{ARCHIVES_MAX, NodeState};
use crate::driver::{ArchiveOrder, Effect, FetchFailure, GoneWhy};
use crate::event::EventKind;
use crate::messages::{Answer, ConfirmAnswer, ConfirmationId, Copy, Message};
use crate::shared::{Shared, preference};

/// An archive that no node could provide is tried again after this span.
const LOOK_AGAIN_SPAN: Span = Span::secs(2);

/// A disk with less free space than this takes no more archives.
const RESERVE_BYTES: u64 = 256 << 20;

/// At most this many waiting nodes are remembered. Beyond that, the one that waited longest asks
/// again.
const WAITING_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Archives {
    /// With their sizes.
    here: SortedMap<Digest, u64>,
    fetches: SortedMap<Digest, Fetch>,
    /// When archives without a loaded bundle are deleted.
    unneeded: SortedMap<Digest, Time>,
    /// Uploads that this node forwards to another one while they arrive.
    forwarded: SortedMap<Digest, NodeKey>,
    is_full: bool,
    has_changed: bool,
    waiting: Vec<Waiting>,
}

#[derive(Debug)]
struct Fetch {
    bytes: u64,
    from: Option<NodeKey>,
    /// Nodes that could not provide the archive.
    failed: SortedSet<NodeKey>,
    /// When the node tries again, if no fetch is under way.
    retry_at: Time,
}

/// A node that asked this one, as a voter, to keep archives.
#[derive(Debug)]
struct Waiting {
    node: NodeKey,
    confirmation: ConfirmationId,
    write: WriteId,
    archives: Vec<(Digest, u64)>,
}

impl Archives {
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.here.contains_key(digest)
    }

    pub(crate) fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.here.keys()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether the list of archives changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub(crate) fn due(&self) -> Time {
        let retries = self.fetches.values().map(|fetch| fetch.retry_at);
        let dues = self.unneeded.values().copied().chain(retries);
        dues.min().unwrap_or(Time::NEVER)
    }

    /// An archive is on the disk, verified. Returns whether it is new. Its client probably loads a
    /// bundle soon, so the time until it is deleted begins anew.
    pub(crate) fn add(&mut self, shared: &mut Shared, digest: Digest, bytes: u64) -> bool {
        self.fetches.remove(&digest);
        self.unneeded.remove(&digest);
        let is_new = self.here.insert(digest, bytes).is_none();
        self.has_changed |= is_new;
        self.check_need(shared, digest);
        is_new
    }

    /// The store has listed all archives on the disk.
    pub(crate) fn listed(&mut self) {
        self.has_changed = true;
    }

    pub(crate) fn gone(&mut self, shared: &mut Shared, digest: Digest, why: GoneWhy) {
        let Some(bytes) = self.remove(&digest) else {
            return;
        };
        if why != GoneWhy::Deleted {
            publish(shared, &digest, EventKind::ArchiveLost { archive: digest });
        }
        if shared.cluster.is_needed(&digest) && shared.config.duty.is_core() {
            self.want(shared, digest, bytes, None);
        }
    }

    fn remove(&mut self, digest: &Digest) -> Option<u64> {
        self.unneeded.remove(digest);
        self.forwarded.remove(digest);
        let bytes = self.here.remove(digest);
        self.has_changed |= bytes.is_some();
        bytes
    }

    pub(crate) fn set_free(&mut self, bytes: u64) {
        let is_full = bytes < RESERVE_BYTES;
        self.has_changed |= is_full != self.is_full;
        self.is_full = is_full;
    }

    /// A bundle that needs an archive was loaded or unloaded.
    pub(crate) fn check_need(&mut self, shared: &mut Shared, digest: Digest) {
        let is_needed = shared.cluster.is_needed(&digest);
        if is_needed || !self.has(&digest) {
            self.unneeded.remove(&digest);
        } else {
            let goes_at = shared.now.time + shared.config.retain;
            self.unneeded.entry(digest).or_insert(goes_at);
        }
        let is_fetching = |fetch: Fetch| fetch.from.is_some();
        if !is_needed && self.fetches.remove(&digest).is_some_and(is_fetching) {
            order(shared, ArchiveOrder::Cancel { digest });
        }
    }

    /// Fetches an archive from `source`, or from another node that has it.
    pub(crate) fn want(
        &mut self,
        shared: &mut Shared,
        digest: Digest,
        bytes: u64,
        source: Option<NodeKey>,
    ) {
        let is_known = self.has(&digest) || self.fetches.contains_key(&digest);
        if is_known || self.here.len() >= ARCHIVES_MAX {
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
        let replicas = nodes.filter(|(node, known)| known.has(&digest) && shared.serves(node));
        let mut sources: Vec<NodeKey> = replicas.map(|(node, _)| *node).collect();
        // An agent may only pretend to have it. It is the last resort, and only for a core node.
        sources.retain(|node| shared.config.duty.is_core() || !shared.is_other_agent(node));
        sources.sort_by_key(|node| {
            (shared.is_other_agent(node), preference([node.digest(), &digest, me.digest()]))
        });
        let mut sources = source.into_iter().chain(sources);
        match sources.find(|source| *source != me && !fetch.failed.contains(source)) {
            Some(from) => {
                (fetch.from, fetch.retry_at) = (Some(from), Time::NEVER);
                let bytes = fetch.bytes;
                order(shared, ArchiveOrder::Fetch { digest, bytes, from });
            }
            None => {
                // Nodes that failed may have the archive by then.
                fetch.failed.clear();
                fetch.retry_at = shared.now.time + LOOK_AGAIN_SPAN;
            }
        }
    }

    /// Returns whether this node has no room for the archive, whatever the source.
    pub(crate) fn fetch_failed(
        &mut self,
        shared: &mut Shared,
        digest: Digest,
        from: NodeKey,
        why: FetchFailure,
    ) -> bool {
        if !self.fetches.contains_key(&digest) {
            return false;
        }
        let failed = EventKind::ReplicationFailed { archive: digest, from, why: why.to_string() };
        publish(shared, &digest, failed);
        if matches!(why, FetchFailure::NoSpace | FetchFailure::Disk) {
            self.fetches.remove(&digest);
            let needs = |it: &Waiting| it.archives.iter().any(|(needed, _)| *needed == digest);
            answer(shared, &mut self.waiting, needs, &Answer::NoArchive);
            return true;
        }
        if let Some(fetch) = self.fetches.get_mut(&digest) {
            fetch.failed.insert(from);
            (fetch.from, fetch.retry_at) = (None, shared.now.time);
        }
        self.fetch(shared, digest, None);
        false
    }

    /// An upload begins: this node forwards it to a second node while it arrives, which is faster
    /// than copying it afterwards.
    pub(crate) fn forward(&mut self, shared: &mut Shared, digest: Digest) {
        let takes = |node: &NodeKey| {
            let known = shared.cluster.nodes.get(node);
            *node != shared.me
                && known.is_none_or(|known| !known.is_full() && !known.has(&digest))
                && shared.serves(node)
        };
        let voters = shared.membership.voters().keys.iter().copied();
        let to = voters.filter(takes).min_by_key(|node| preference([node.digest(), &digest]));
        if let Some(to) = to {
            self.forwarded.insert(digest, to);
            order(shared, ArchiveOrder::Forward { digest, to });
        }
    }

    pub(crate) fn upload_aborted(&mut self, digest: &Digest) {
        self.forwarded.remove(digest);
    }

    /// Whether a node has these archives, or gets them from this node.
    pub(crate) fn has_node(
        &self,
        shared: &Shared,
        node: &NodeKey,
        archives: &[(Digest, u64)],
    ) -> bool {
        let known = shared.cluster.nodes.get(node);
        archives.iter().all(|(digest, _)| {
            self.forwarded.get(digest) == Some(node) || known.is_some_and(|it| it.has(digest))
        })
    }

    /// Returns whether this node has all archives that another node asks it to keep. If not, it
    /// fetches them, and answers once more when they are here.
    pub(crate) fn keep_for(
        &mut self,
        shared: &mut Shared,
        node: NodeKey,
        (confirmation, write): (ConfirmationId, WriteId),
        archives: Vec<(Digest, u64)>,
    ) -> bool {
        if archives.iter().all(|(digest, _)| self.has(digest)) {
            return true;
        }
        self.waiting.retain(|it| (it.node, it.confirmation) != (node, confirmation));
        if self.waiting.len() == WAITING_MAX {
            self.waiting.remove(0);
        }
        self.waiting.push(Waiting { node, confirmation, write, archives: archives.clone() });
        for (digest, bytes) in archives {
            self.want(shared, digest, bytes, Some(node));
        }
        false
    }

    /// Answers nodes whose archives are all here by now.
    pub(crate) fn answer_waiting(&mut self, shared: &mut Shared) {
        let Archives { here, waiting, .. } = self;
        let is_here = |(digest, _): &(Digest, u64)| here.contains_key(digest);
        let is_ready = |it: &Waiting| it.archives.iter().all(is_here);
        answer(shared, waiting, is_ready, &Answer::Stored { archives: true });
    }

    /// `is_used` returns whether an instance waits for an archive.
    pub(crate) fn tick(&mut self, shared: &mut Shared, is_used: impl Fn(&Digest) -> bool) {
        let now = shared.now.time;
        if self.due() > now {
            return;
        }
        let retries = self.fetches.iter().filter(|(_, it)| it.retry_at <= now);
        for digest in retries.map(|(digest, _)| *digest).collect::<Vec<_>>() {
            self.fetch(shared, digest, None);
        }
        let unneeded = self.unneeded.extract_if(.., |_, goes_at| *goes_at <= now);
        for digest in unneeded.map(|(digest, _)| digest).collect::<Vec<_>>() {
            if !is_used(&digest) && !shared.cluster.is_needed(&digest) {
                // The archive no longer counts, whenever the disk deletes it.
                self.remove(&digest);
                self.has_changed = true;
                order(shared, ArchiveOrder::Delete { digest });
                shared.publish(EventKind::ArchiveDeleted { archive: digest });
            }
        }
    }
}

fn answer(
    shared: &mut Shared,
    waiting: &mut Vec<Waiting>,
    whom: impl Fn(&Waiting) -> bool,
    answer: &Answer,
) {
    for it in waiting.extract_if(.., |it| whom(it)) {
        let (id, write, answer) = (it.confirmation, it.write, answer.clone());
        shared.send_after_writes(
            it.node,
            Message::ConfirmAnswer(ConfirmAnswer {
                id,
                write,
                answer,
                voters: shared.membership.written_epoch(),
            }),
        );
    }
}

fn order(shared: &mut Shared, order: ArchiveOrder) {
    shared.effects.push(Effect::Archive(order));
}

/// Publishes an event about an archive, with a bundle that needs it.
pub(crate) fn publish(shared: &mut Shared, archive: &Digest, kind: EventKind) {
    let bundle = shared.cluster.needing_archive(archive).next();
    match bundle {
        Some(bundle) => shared.publish_about(bundle, kind),
        None => shared.publish(kind),
    }
}

/// How often the node checks bundles with too few copies.
const LOOK_SPAN: Span = Span::secs(1);

/// After a change of a bundle the node waits this long before it checks the copies: some may be on
/// their way.
const SETTLE_SPAN: Span = Span::secs(2);

/// If a copy takes longer than this, the node asks another one.
const COPY_SPAN_MAX: Span = Span::secs(300);

/// A node that should have a copy is asked again after this span: the message or its disk may have
/// been lost.
const REPEAT_SPAN: Span = Span::secs(5);

/// A node that had no room for a copy is not asked again within this span.
const DECLINED_SPAN: Span = Span::secs(60);

/// At most this many copies are under way at the request of one node.
const COPIES_MAX: usize = 8;

/// A node leaves when so many others have each of its archives. More copies can be made later.
const HANDED_OVER_COPIES: usize = 2;

/// For each bundle one node, chosen by hashing, keeps enough copies of the archives on core nodes.
#[derive(Debug)]
pub(crate) struct Copies {
    /// Bundles to check, and since when.
    changed: SortedMap<BundleId, Time>,
    newly_changed: SortedSet<BundleId>,
    has_all_changed: bool,
    next_look: Time,
    running: SortedMap<BundleId, Running>,
    declined: SortedMap<(BundleId, NodeKey), Time>,
}

#[derive(Debug)]
struct Running {
    to: NodeKey,
    since: Time,
    asked: Time,
}

impl Default for Copies {
    fn default() -> Copies {
        Copies {
            changed: SortedMap::new(),
            newly_changed: SortedSet::new(),
            has_all_changed: true,
            next_look: Time::ZERO,
            running: SortedMap::new(),
            declined: SortedMap::new(),
        }
    }
}

impl Copies {
    pub(crate) fn bundle_changed(&mut self, bundle: BundleId) {
        self.newly_changed.insert(bundle);
    }

    /// A change that may concern all bundles.
    pub(crate) fn nodes_changed(&mut self) {
        self.has_all_changed = true;
    }

    pub(crate) fn due(&self) -> Time {
        let has_changed =
            self.has_all_changed || !self.changed.is_empty() || !self.newly_changed.is_empty();
        match has_changed {
            true => self.next_look,
            false => Time::NEVER,
        }
    }

    /// Returns whether any bundle was checked.
    pub(crate) fn tick(&mut self, shared: &mut Shared, archives: &mut Archives) -> bool {
        let now = shared.now.time;
        if self.due() > now {
            return false;
        }
        self.next_look = now + LOOK_SPAN;
        self.declined.retain(|_, at| now.since(*at) < DECLINED_SPAN);
        if std::mem::take(&mut self.has_all_changed) {
            self.newly_changed.extend(shared.cluster.bundles.keys());
        }
        for bundle in std::mem::take(&mut self.newly_changed) {
            self.changed.entry(bundle).or_insert(now);
        }
        let is_settled = |since: &Time| now.since(*since) >= SETTLE_SPAN;
        let settled = self.changed.iter().filter(|(_, since)| is_settled(since));
        let bundles: Vec<BundleId> = settled.map(|(bundle, _)| *bundle).collect();
        if shared.is_quarantined() || bundles.is_empty() {
            return false;
        }
        let cores: Vec<NodeKey> = shared.answering_cores().collect();
        for bundle in bundles {
            if !self.see_to(shared, archives, bundle, &cores) {
                self.changed.remove(&bundle);
                self.running.remove(&bundle);
            }
        }
        true
    }

    /// Returns whether this node is still responsible for the bundle.
    fn see_to(
        &mut self,
        shared: &mut Shared,
        archives: &mut Archives,
        bundle: BundleId,
        cores: &[NodeKey],
    ) -> bool {
        let Some(known) = shared.cluster.bundles.get(&bundle) else {
            return false;
        };
        let needed = known.loaded.archives(&bundle);
        let archive = bundle.bundle;
        // If two nodes do this for a moment, both choose the same node for the copy.
        let voters = shared.answering_voters();
        if voters.min_by_key(|voter| preference([&archive, voter.digest()])) != Some(&shared.me) {
            return false;
        }
        let is_core = |node: &NodeKey| shared.membership.member(node).is_some_and(|it| it.is_core);
        let replicas = shared.cluster.nodes_with_archives(&bundle);
        let replicas: Vec<NodeKey> =
            replicas.filter(|node| shared.counts(node) && is_core(node)).collect();
        let has_room = |node: &NodeKey| {
            let known = shared.cluster.nodes.get(node);
            !known.is_some_and(NodeState::is_full) && !self.declined.contains_key(&(bundle, *node))
        };
        let takers = cores.iter().copied();
        let takers: Vec<NodeKey> =
            takers.filter(|node| !replicas.contains(node) && has_room(node)).collect();
        if replicas.len() >= shared.config.nr_of_replicas as usize || takers.is_empty() {
            return false;
        }
        let turn = |node: &NodeKey| preference([node.digest(), &archive]);
        let sources = replicas.into_iter().filter(|node| shared.serves(node));
        let Some(from) = sources.min_by_key(turn) else {
            return true;
        };
        let copy = Copy { bundle, archives: needed, from };
        let now = shared.now.time;
        let goes_on = |it: &Running| now.since(it.since) < COPY_SPAN_MAX && takers.contains(&it.to);
        match self.running.get_mut(&bundle).filter(|it| goes_on(it)) {
            Some(running) => {
                if now.since(running.asked) >= REPEAT_SPAN {
                    running.asked = now;
                    ask(shared, archives, running.to, copy);
                }
            }
            None => {
                self.running.remove(&bundle);
                let to = takers.iter().copied().min_by_key(turn);
                if let Some(to) = to.filter(|_| self.running.len() < COPIES_MAX) {
                    let (since, asked) = (now, now);
                    self.running.insert(bundle, Running { to, since, asked });
                    shared.publish_about(bundle, EventKind::ReplicationStarted { archive, to });
                    ask(shared, archives, to, copy);
                }
            }
        }
        true
    }

    /// This node has no room for an archive: the nodes that asked it for a copy ask another one.
    pub(crate) fn decline(&mut self, shared: &mut Shared, digest: &Digest) {
        let bundles: Vec<BundleId> = shared.cluster.needing_archive(digest).collect();
        for voter in shared.membership.voters().keys.clone() {
            for bundle in &bundles {
                match voter == shared.me {
                    true => self.declined(shared.now.time, voter, *bundle),
                    false => shared.send(voter, Delivery::Stream, &Message::Declined(*bundle)),
                }
            }
        }
    }

    /// A node cannot take a copy.
    pub(crate) fn declined(&mut self, now: Time, node: NodeKey, bundle: BundleId) {
        self.declined.insert((bundle, node), now);
        if self.running.get(&bundle).is_some_and(|it| it.to == node) {
            self.running.remove(&bundle);
        }
        self.bundle_changed(bundle);
    }
}

fn ask(shared: &mut Shared, archives: &mut Archives, to: NodeKey, copy: Copy) {
    match to == shared.me {
        true => handle_copy_request(shared, archives, copy),
        false => shared.send(to, Delivery::Stream, &Message::Copy(copy)),
    }
}

/// A core node that leaves asks others for copies of the archives that would be scarce without it.
/// Returns whether it has to wait for any.
pub(crate) fn hand_over(shared: &mut Shared, archives: &Archives) -> bool {
    let me = shared.me;
    let others: Vec<NodeKey> =
        shared.answering_cores().filter(|it| *it != me && shared.stays(it)).collect();
    let wanted = HANDED_OVER_COPIES.min(shared.config.nr_of_replicas as usize);
    let requests = shared.cluster.bundles.iter().filter_map(|(&bundle, known)| {
        let needed = known.loaded.archives(&bundle);
        let replicas = shared.cluster.nodes_with_archives(&bundle);
        let replicas: Vec<NodeKey> = replicas.filter(|it| others.contains(it)).collect();
        if replicas.len() >= wanted || !needed.iter().all(|(digest, _)| archives.has(digest)) {
            return None;
        }
        let is_full = |node| shared.cluster.nodes.get(node).is_some_and(NodeState::is_full);
        let takers = others.iter().filter(|it| !replicas.contains(it) && !is_full(it));
        let to = takers.min_by_key(|node| preference([node.digest(), &bundle.bundle]))?;
        Some((*to, Copy { bundle, archives: needed, from: me }))
    });
    let requests: Vec<_> = requests.take(COPIES_MAX).collect();
    let waits = !requests.is_empty();
    for (to, copy) in requests {
        shared.send(to, Delivery::Stream, &Message::Copy(copy));
    }
    waits
}

/// Another node asks this one to keep a copy.
pub(crate) fn handle_copy_request(shared: &mut Shared, archives: &mut Archives, copy: Copy) {
    if shared.cluster.bundles.contains_key(&copy.bundle) {
        for (digest, bytes) in copy.archives {
            archives.want(shared, digest, bytes, Some(copy.from));
        }
    }
}
