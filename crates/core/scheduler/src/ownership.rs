//! Who owns a system: one voter at a time, by the promises of a quorum.
//!
//! Hashing over the voters says who should try; promises say who may. A voter that promised an epoch
//! confirms nothing of an earlier one, and sends the candidate the latest assignment that it has. So a
//! new owner receives everything that was confirmed under earlier epochs, and nothing more can be
//! confirmed under them. While voters receive messages from the present owner they refuse others, so
//! neither a new member nor a wrong suspicion moves a system.
//!
//! Nobody is elected while the voters change. The change is committed only when a quorum of the new
//! voters has all assignments that the previous ones confirmed.

use std::mem::{replace, take};
use std::sync::Arc;

use conduct_model::runtime::VolumeOrder;
use conduct_model::{
    BundleId, NodeKey, SortedMap, SortedSet, Span, SystemName, Time, Traffic, Voters,
};
use serde::{Deserialize, Serialize};

use crate::assignment::{Assignment, Epoch, Version, hash_of_node, mix};
use crate::cluster_view::{Order, Updates};
use crate::requests::LoadSample;

/// A voter that received a message from an owner within this time refuses others.
const OWNER_SPAN: Span = Span::secs(3);

/// How long the voter that comes first by hashing is left to try alone, and each after it.
const STAGGER: Span = Span::secs(2);

/// How often voters that have not answered are asked again.
const ASK_AGAIN_SPAN: Span = Span::secs(1);

/// How long a promise is respected before there is an assignment of its epoch.
const PROOF_SPAN_MAX: Span = Span::secs(6);

/// How long a claim is kept up before it is given up and made anew.
const CLAIM_SPAN_MAX: Span = Span::secs(5);

/// At most this many epochs that were given up are remembered per system; only the latest matter.
const RELEASED_EPOCHS_MAX: usize = 16;

/// At most this many claims, votes or releases per message.
const BATCH_ITEMS_MAX: usize = 256;

/// Messages between the schedulers of voters, and between owners and the nodes that run instances.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SchedulerMessage {
    /// From a candidate to the voters.
    Claims {
        /// The epoch of the voters, as the candidate knows them.
        voters: u64,
        claims: Vec<Claim>,
    },
    /// From a voter to a candidate.
    Votes {
        /// The epoch of the voters, as the voter knows them.
        voters: u64,
        /// Only the last one can have an assignment.
        votes: Vec<Vote>,
    },
    /// From an owner that gives systems up to the voters.
    Releases(Vec<(SystemName, Epoch)>),
    /// From a voter: it has these releases on disk.
    Released(Vec<(SystemName, Epoch)>),
    /// From an owner to a node that runs instances, perhaps its own.
    Orders(Vec<Order>),
    /// From a node that runs instances to an owner.
    Updates(Updates),
    /// From an owner to a node that has or gets a volume. The node answers with its report.
    VolumeOrder(Version, VolumeOrder),
    /// From a node with a proxy to an owner: the requests to bundles of one system since its last
    /// message. They come together, so that two releases are compared over the same time.
    Traffic(Vec<(BundleId, Traffic)>),
    /// From any node to the owner of an autoscaled bundle.
    Load(BundleId, LoadSample),
}

/// A claim to own a system.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    pub system: SystemName,
    /// Its owner is the candidate.
    pub epoch: Epoch,
    /// The assignment that the candidate has: voters answer only with a later one.
    pub known: Option<Version>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Vote {
    pub system: SystemName,
    /// The claimed epoch.
    pub epoch: Epoch,
    pub answer: Answer,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The voter confirms nothing of an earlier epoch any more, and has that on disk.
    Promised {
        /// The latest assignment, if the candidate does not have it.
        latest: Option<Arc<Assignment>>,
    },
    /// The voter promised as much or more to another, or the present owner still sends messages.
    Refused {
        /// The highest epoch that it knows.
        highest: Epoch,
        /// Not before is it worth asking again.
        wait: Span,
    },
}

/// What this node takes part in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Participation {
    /// It owns what falls to it.
    Full,
    /// It is quarantined: it decides nothing, and gives up nothing that it may still own.
    Suspended,
    /// It leaves, or its disk fails: it gives everything up.
    Retired,
}

/// What a voter has on disk of a system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Promise {
    /// Nothing of an earlier epoch is confirmed.
    pub epoch: Epoch,
    /// Its owner gave it up.
    pub released: bool,
}

/// What a voter finds on its disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoredPromises {
    pub promises: Vec<(SystemName, Promise)>,
    /// The highest epoch of all systems that were forgotten. A node that was away may remember it,
    /// so a system that begins anew begins above.
    pub forgotten: u64,
}

/// To be written to disk, all together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PromiseWrites {
    /// `None` removes one.
    pub promises: Vec<(SystemName, Option<Promise>)>,
    /// As in [`StoredPromises::forgotten`], if it rose.
    pub forgotten: Option<u64>,
    pub then: PromisesStored,
}

/// What follows once promises are on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PromisesStored(Vec<AfterPromise>);

#[derive(Clone, PartialEq, Eq, Debug)]
enum AfterPromise {
    /// The promise may be sent to the candidate.
    Vote { to: NodeKey, claim: Claim, is_repeated: bool },
    /// This node's own promise counts for its claim.
    CountOwn { system: SystemName, epoch: Epoch },
    /// The release may be acknowledged to the owner that gave the epoch up.
    Released { to: NodeKey, system: SystemName, epoch: Epoch },
}

/// What the node does for the elections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ElectionEffect {
    /// Never to this node itself.
    Send {
        to: NodeKey,
        message: SchedulerMessage,
    },
    Persist(PromiseWrites),
    /// This node owns the system from now on, and begins with this assignment.
    Won {
        system: SystemName,
        epoch: Epoch,
        assignment: Option<Arc<Assignment>>,
    },
    Lost {
        system: SystemName,
    },
}

/// This node as voter and as candidate, for all systems.
#[derive(Clone, Debug)]
pub(crate) struct Elections {
    systems: SortedMap<SystemName, Election>,
    shared: Shared,
}

/// What all elections read, and the messages and writes of the present step.
#[derive(Clone, Debug)]
struct Shared {
    me: NodeKey,
    now: Time,
    began: Time,
    voters: Voters,
    /// The previous voters still count.
    are_voters_changing: bool,
    participation: Participation,
    unreachable: SortedSet<NodeKey>,
    /// When the last message of each voter came.
    last_messages: SortedMap<NodeKey, Time>,
    due: SortedSet<(Time, SystemName)>,
    forgotten: u64,
    /// Owners have higher epochs than this.
    floor: u64,
    effects: Vec<ElectionEffect>,
    outboxes: SortedMap<NodeKey, Outbox>,
    promises: Vec<(SystemName, Option<Promise>)>,
    after_write: Vec<AfterPromise>,
    forgotten_rose: bool,
}

/// What is sent to one node at the end of a step.
#[derive(Clone, Debug, Default)]
struct Outbox {
    claims: Vec<Claim>,
    votes: Vec<Vote>,
    releases: Vec<(SystemName, Epoch)>,
    released: Vec<(SystemName, Epoch)>,
}

/// One system.
#[derive(Clone, Debug)]
struct Election {
    system: SystemName,
    hash: u64,
    role: Role,
    /// What this node promised.
    promised: Option<Promise>,
    /// The highest epoch in any message.
    seen: Option<Epoch>,
    /// Since when the highest epoch is known.
    since: Time,
    assignment: Option<Arc<Assignment>>,
    /// Whether there is anything to decide.
    wanted: bool,
    /// Whether this node leaves the system to others.
    barred: bool,
    /// Since when nobody that answers owns it.
    vacant_since: Option<Time>,
    /// The next claim is not made before.
    retry_at: Option<Time>,
    /// When this node's turn to claim comes, as things stand: the owner may give up before.
    turn_at: Option<Time>,
    /// No number is claimed twice.
    last_claimed: Option<Epoch>,
    /// The latest epochs that their owners are known to have given up.
    released: SortedSet<Epoch>,
    /// This node owned it, and another epoch took its place.
    was_replaced: bool,
    /// The epoch that this node gave up, and the voters that have not acknowledged that yet.
    releasing: Option<(Epoch, SortedSet<NodeKey>)>,
    /// When the release was sent to them last.
    release_sent: Option<Time>,
    /// Nothing of the system is left; the election goes once every voter knows of the release.
    is_over: bool,
    due: Option<Time>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Role {
    /// Leaves the system to others, or waits for its turn.
    Follower,
    Candidate(Campaign),
    Owner(Epoch),
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Campaign {
    epoch: Epoch,
    since: Time,
    /// When the voters were asked last.
    asked: Time,
    /// The own promise is on its way to disk. It comes last, so that a claim that others refuse
    /// leaves nothing behind here.
    is_promising: bool,
    promised: SortedSet<NodeKey>,
    refused: SortedSet<NodeKey>,
    /// The longest that any of them wants to be left alone.
    wait: Span,
    /// The latest assignment of those that promised.
    latest: Option<Arc<Assignment>>,
}

impl Elections {
    pub(crate) fn new(now: Time, me: NodeKey, stored: StoredPromises) -> Elections {
        let shared = Shared {
            me,
            now,
            began: now,
            voters: Voters::default(),
            are_voters_changing: false,
            participation: Participation::Suspended,
            unreachable: SortedSet::new(),
            last_messages: SortedMap::new(),
            due: SortedSet::new(),
            forgotten: stored.forgotten,
            floor: 0,
            effects: Vec::new(),
            outboxes: SortedMap::new(),
            promises: Vec::new(),
            after_write: Vec::new(),
            forgotten_rose: false,
        };
        let elections = stored.promises.into_iter().map(|(system, promise)| {
            let mut election = Election::new(&system);
            election.learn(now, |election| election.promised = Some(promise));
            (system, election)
        });
        Elections { systems: elections.collect(), shared }
    }

    /// A message came from `node`. Only voters matter.
    pub(crate) fn message_received(&mut self, now: Time, node: NodeKey) {
        self.shared.last_messages.insert(node, now);
    }

    /// Whether this voter may confirm a write of `epoch`.
    pub(crate) fn may_confirm(&self, system: &SystemName, epoch: Epoch) -> bool {
        // A new voter has promised nothing, and knows of the owner only from its assignment.
        self.systems.get(system).is_none_or(|election| {
            election.promised.map(|it| it.epoch).max(election.assigned_epoch()) <= Some(epoch)
        })
    }

    pub(crate) fn highest_epoch(&self, system: &SystemName) -> Option<Epoch> {
        self.systems.get(system).and_then(Election::highest)
    }

    pub(crate) fn highest_number(&self) -> u64 {
        let highest = self.systems.values().filter_map(Election::highest).map(|it| it.number);
        highest.fold(self.shared.forgotten.max(self.shared.floor), u64::max)
    }

    /// No epoch from before the last recovery has a higher number.
    pub(crate) const fn floor(&self) -> u64 {
        self.shared.floor
    }

    /// Owners below the floor claim their systems again.
    pub(crate) fn set_floor(&mut self, now: Time, floor: u64) -> Vec<ElectionEffect> {
        self.shared.now = now;
        self.shared.floor = self.shared.floor.max(floor.min(Epoch::NUMBER_MAX / 2));
        self.evaluate_all();
        self.finish()
    }

    pub(crate) fn owner(&self, system: &SystemName) -> Option<NodeKey> {
        self.systems.get(system).and_then(Election::owner)
    }

    pub(crate) fn next_due(&self) -> Option<Time> {
        self.shared.due.first().map(|(at, _)| *at)
    }

    pub(crate) fn set_voters(
        &mut self,
        now: Time,
        voters: Voters,
        are_changing: bool,
    ) -> Vec<ElectionEffect> {
        self.shared.now = now;
        let is_same =
            voters == self.shared.voters && are_changing == self.shared.are_voters_changing;
        if voters.epoch < self.shared.voters.epoch || is_same {
            return Vec::new();
        }
        self.shared.are_voters_changing = are_changing;
        self.shared.last_messages.retain(|node, _| voters.contains(node));
        let added = voters.keys.difference(&self.shared.voters.keys).copied();
        let added: Vec<NodeKey> = added.filter(|voter| *voter != self.shared.me).collect();
        self.shared.voters = voters;
        for election in self.systems.values_mut() {
            election.release_to(&added, self.shared.me);
            // Promises of other voters do not count.
            if matches!(election.role, Role::Candidate(_)) {
                election.give_up(&mut self.shared);
            }
        }
        self.evaluate_all();
        self.finish()
    }

    pub(crate) fn set_reachable(
        &mut self,
        now: Time,
        node: NodeKey,
        answers: bool,
    ) -> Vec<ElectionEffect> {
        self.shared.now = now;
        let changed = match answers {
            true => self.shared.unreachable.remove(&node),
            false => self.shared.unreachable.insert(node),
        };
        if changed && self.shared.voters.contains(&node) {
            self.evaluate_all();
        }
        self.finish()
    }

    pub(crate) fn set_participation(
        &mut self,
        now: Time,
        participation: Participation,
    ) -> Vec<ElectionEffect> {
        self.shared.now = now;
        if self.shared.participation == participation {
            return Vec::new();
        }
        self.shared.participation = participation;
        if participation == Participation::Suspended {
            for election in self.systems.values_mut() {
                election.suspend(&mut self.shared);
            }
        }
        self.evaluate_all();
        self.finish()
    }

    /// Sets whether there is anything to decide for a system, and whether this node must leave that
    /// to others.
    pub(crate) fn set_wanted(
        &mut self,
        now: Time,
        system: &SystemName,
        (wanted, barred): (bool, bool),
    ) -> Vec<ElectionEffect> {
        if !wanted && !self.systems.contains_key(system) {
            return Vec::new();
        }
        let (election, shared) = self.election(now, system);
        if (election.wanted, election.barred) != (wanted, barred) {
            election.is_over &= !wanted;
            (election.wanted, election.barred) = (wanted, barred);
            election.evaluate(shared);
        }
        self.finish()
    }

    /// This node holds an assignment, whoever wrote it. It need not be on disk yet.
    pub(crate) fn handle_assignment(
        &mut self,
        now: Time,
        system: &SystemName,
        assignment: Arc<Assignment>,
    ) -> Vec<ElectionEffect> {
        let (election, shared) = self.election(now, system);
        let known = election.assignment.as_ref();
        let is_known = known.is_some_and(|known| known.version >= assignment.version);
        if is_known || !assignment.version.is_sound() {
            return Vec::new();
        }
        let epoch = assignment.version.epoch;
        election.learn(now, |election| election.assignment = Some(assignment));
        election.see(shared, epoch);
        self.finish()
    }

    /// A node obeys an owner of `epoch`, or a voter promised it.
    pub(crate) fn handle_epoch(
        &mut self,
        now: Time,
        system: &SystemName,
        epoch: Epoch,
    ) -> Vec<ElectionEffect> {
        if self.systems.contains_key(system) {
            let (election, shared) = self.election(now, system);
            let followed = epoch.followed(election.highest(), shared.me);
            election.see(shared, followed);
        }
        self.finish()
    }

    /// This node cannot go on with its epoch, and claims a later one.
    pub(crate) fn claim_again(&mut self, now: Time, system: &SystemName) -> Vec<ElectionEffect> {
        if self.systems.contains_key(system) {
            let (election, shared) = self.election(now, system);
            if matches!(election.role, Role::Owner(_)) {
                election.lose(shared);
            }
            election.evaluate(shared);
        }
        self.finish()
    }

    pub(crate) fn receive(
        &mut self,
        now: Time,
        from: NodeKey,
        message: SchedulerMessage,
    ) -> Vec<ElectionEffect> {
        self.shared.now = now;
        match message {
            SchedulerMessage::Claims { claims, .. } => {
                for claim in claims {
                    self.handle_claim(from, claim);
                }
            }
            SchedulerMessage::Votes { voters, votes } => {
                // Counted over voters that are out of date, a quorum would be none: these votes are
                // asked for again when the later voters are known.
                let is_current = voters <= self.shared.voters.epoch;
                for vote in votes.into_iter().filter(|_| is_current) {
                    self.count_vote(from, vote);
                }
            }
            SchedulerMessage::Releases(releases) => {
                for (system, epoch) in releases.into_iter().filter(|(_, it)| it.owner == from) {
                    match self.systems.get_mut(&system) {
                        Some(election) => election.handle_release(&mut self.shared, epoch),
                        None => self.shared.to(from).released.push((system, epoch)),
                    }
                }
            }
            SchedulerMessage::Released(released) => {
                for (system, epoch) in released {
                    if let Some(election) = self.systems.get_mut(&system)
                        && let Some((releasing, left)) = &mut election.releasing
                        && *releasing == epoch
                    {
                        left.remove(&from);
                    }
                    self.remove_if_over(&system);
                }
            }
            SchedulerMessage::Orders(_)
            | SchedulerMessage::Updates(_)
            | SchedulerMessage::VolumeOrder(..)
            | SchedulerMessage::Traffic(_)
            | SchedulerMessage::Load(..) => {}
        }
        self.finish()
    }

    /// Promises are on disk.
    pub(crate) fn stored(&mut self, now: Time, stored: PromisesStored) -> Vec<ElectionEffect> {
        self.shared.now = now;
        for after in stored.0 {
            match after {
                AfterPromise::Vote { to, claim, is_repeated } => {
                    // A candidate that has won without this vote does not need its own assignment
                    // back. One that has forgotten its win claims again.
                    let has_won = |it: &Arc<Assignment>| it.version.epoch == claim.epoch;
                    if let Some(election) = self.systems.get(&claim.system)
                        && (is_repeated || !election.assignment.as_ref().is_some_and(has_won))
                    {
                        election.send_promise(&mut self.shared, to, claim);
                    }
                }
                AfterPromise::CountOwn { system, epoch } => {
                    if let Some(election) = self.systems.get_mut(&system) {
                        election.count_own_promise(&mut self.shared, epoch);
                    }
                }
                AfterPromise::Released { to, system, epoch } => {
                    self.shared.to(to).released.push((system, epoch));
                }
            }
        }
        self.finish()
    }

    pub(crate) fn tick(&mut self, now: Time) -> Vec<ElectionEffect> {
        self.shared.now = now;
        while self.shared.due.first().is_some_and(|(at, _)| *at <= now) {
            if let Some((_, system)) = self.shared.due.pop_first()
                && let Some(election) = self.systems.get_mut(&system)
            {
                election.due = None;
                election.evaluate(&mut self.shared);
            }
        }
        self.finish()
    }

    /// Nothing of a system is left anywhere.
    pub(crate) fn forget(&mut self, system: &SystemName) -> Vec<ElectionEffect> {
        if let Some(election) = self.systems.get_mut(system) {
            election.is_over = true;
        }
        self.remove_if_over(system);
        self.finish()
    }

    fn election(&mut self, now: Time, system: &SystemName) -> (&mut Election, &mut Shared) {
        self.shared.now = now;
        let election = self.systems.entry(system.clone());
        (election.or_insert_with(|| Election::new(system)), &mut self.shared)
    }

    fn evaluate_all(&mut self) {
        for election in self.systems.values_mut() {
            election.evaluate(&mut self.shared);
        }
    }

    /// Forgets a system once every reachable voter has acknowledged the release.
    fn remove_if_over(&mut self, system: &SystemName) {
        let Some(election) = self.systems.get(system) else {
            return;
        };
        let shared = &mut self.shared;
        let is_acknowledged = !shared.awaits_acknowledgement(&election.releasing);
        if !election.is_over || !is_acknowledged || election.role != Role::Follower {
            return;
        }
        if let Some(at) = election.due {
            shared.due.remove(&(at, system.clone()));
        }
        if election.promised.is_some() {
            shared.promises.push((system.clone(), None));
        }
        let last = election.highest().max(election.last_claimed);
        if let Some(last) = last.filter(|last| last.number > shared.forgotten) {
            shared.forgotten = last.number;
            shared.forgotten_rose = true;
        }
        self.systems.remove(system);
    }

    /// The voter's side: promises the epoch, or refuses.
    fn handle_claim(&mut self, from: NodeKey, claim: Claim) {
        let (epoch, me) = (claim.epoch, self.shared.me);
        if epoch.owner != from || from == me || !self.shared.voters.contains(&me) {
            return;
        }
        let highest = self.highest_epoch(&claim.system);
        let is_likely = epoch.is_likely(highest, Epoch::JUMP_MAX);
        if epoch.number > Epoch::NUMBER_MAX {
            return;
        }
        let (election, shared) = self.election(self.shared.now, &claim.system);
        election.step_aside(shared, epoch);
        let claimed = match &election.role {
            Role::Candidate(campaign) => Some(campaign.epoch),
            Role::Owner(_) | Role::Follower => None,
        };
        let highest = election.highest().max(claimed);
        if highest.is_none() && epoch.number <= shared.forgotten {
            // The candidate knows less than this voter does of what was decided once.
            let number = shared.forgotten;
            let forgotten = Epoch { number, owner: from };
            return shared.refuse(from, claim, forgotten, Span::ZERO);
        }
        // A number is never won twice: records are ordered by it.
        let late = highest.filter(|highest| *highest != epoch && highest.number >= epoch.number);
        if let Some(highest) = late {
            return shared.refuse(from, claim, highest, Span::ZERO);
        }
        let is_repeated = election.promised.is_some_and(|promise| promise.epoch == epoch);
        if let Some(wait) = election.owner_protection(shared, from).filter(|_| !is_repeated) {
            return shared.refuse(from, claim, highest.unwrap_or(epoch), wait);
        }
        if !is_likely {
            let furthest = Epoch::furthest(election.highest(), Epoch::JUMP_MAX, from);
            election.learn(shared.now, |it| it.seen = it.seen.max(Some(furthest)));
            return;
        }
        election.promise(shared, epoch, AfterPromise::Vote { to: from, claim, is_repeated });
        election.see(shared, epoch);
    }

    /// The candidate's side: counts an answer.
    fn count_vote(&mut self, from: NodeKey, vote: Vote) {
        let Vote { system, epoch, answer } = vote;
        let answer = self.checked(&system, epoch, answer);
        let Some(election) = self.systems.get_mut(&system) else {
            return;
        };
        let shared = &mut self.shared;
        if let Answer::Refused { highest, wait } = &answer
            && *highest != epoch
        {
            return election.handle_refusal(shared, epoch, (*highest, *wait));
        }
        let Role::Candidate(campaign) = &mut election.role else {
            return;
        };
        if campaign.epoch != epoch {
            return;
        }
        match answer {
            Answer::Promised { latest } => {
                campaign.refused.remove(&from);
                campaign.promised.insert(from);
                campaign.latest = later(campaign.latest.take(), latest);
            }
            Answer::Refused { wait, .. } => {
                campaign.refused.insert(from);
                campaign.wait = campaign.wait.max(wait);
            }
        }
        election.win_with_quorum(shared);
        election.retreat_without_quorum(shared);
        election.send_releases(shared);
        election.schedule(shared);
    }

    /// An answer without what no voter can have meant: it stays an answer, so that the claim does
    /// not wait for another.
    fn checked(&mut self, system: &SystemName, epoch: Epoch, answer: Answer) -> Answer {
        match answer {
            Answer::Refused { highest, wait } => {
                let followed = highest.followed(self.highest_epoch(system), self.shared.me);
                let wait = wait.min(OWNER_SPAN);
                Answer::Refused { highest: followed, wait }
            }
            // Whoever promised this epoch has seen nothing of a later one.
            Answer::Promised { latest: Some(latest) }
                if latest.version.epoch > epoch || !latest.version.is_sound() =>
            {
                Answer::Refused { highest: epoch, wait: Span::ZERO }
            }
            promised @ Answer::Promised { .. } => promised,
        }
    }

    /// Collects the writes and messages of this step, of all systems together.
    fn finish(&mut self) -> Vec<ElectionEffect> {
        let shared = &mut self.shared;
        let mut effects = take(&mut shared.effects);
        let forgotten = take(&mut shared.forgotten_rose).then_some(shared.forgotten);
        if forgotten.is_some() || !shared.promises.is_empty() {
            effects.push(ElectionEffect::Persist(PromiseWrites {
                promises: take(&mut shared.promises),
                forgotten,
                then: PromisesStored(take(&mut shared.after_write)),
            }));
        }
        let voters = shared.voters.epoch;
        for (to, outbox) in take(&mut shared.outboxes) {
            let mut send = |message| effects.push(ElectionEffect::Send { to, message });
            for claims in outbox.claims.chunks(BATCH_ITEMS_MAX) {
                let claims = claims.to_vec();
                send(SchedulerMessage::Claims { voters, claims });
            }
            for votes in batches(&outbox.votes) {
                send(SchedulerMessage::Votes { voters, votes });
            }
            for releases in outbox.releases.chunks(BATCH_ITEMS_MAX) {
                send(SchedulerMessage::Releases(releases.to_vec()));
            }
            for released in outbox.released.chunks(BATCH_ITEMS_MAX) {
                send(SchedulerMessage::Released(released.to_vec()));
            }
        }
        effects
    }
}

impl Shared {
    fn to(&mut self, node: NodeKey) -> &mut Outbox {
        self.outboxes.entry(node).or_default()
    }

    fn refuse(&mut self, to: NodeKey, claim: Claim, highest: Epoch, wait: Span) {
        self.to(to).votes.push(Vote {
            system: claim.system,
            epoch: claim.epoch,
            answer: Answer::Refused { highest, wait },
        });
    }

    /// Whether a reachable voter has not acknowledged a release.
    fn awaits_acknowledgement(&self, releasing: &Option<(Epoch, SortedSet<NodeKey>)>) -> bool {
        let is_left =
            |left: &SortedSet<NodeKey>| left.iter().any(|it| !self.unreachable.contains(it));
        releasing.as_ref().is_some_and(|(_, left)| is_left(left))
    }
}

impl Election {
    fn new(system: &SystemName) -> Election {
        Election {
            system: system.clone(),
            hash: hash_of_system(system),
            role: Role::Follower,
            promised: None,
            seen: None,
            since: Time::ZERO,
            assignment: None,
            wanted: false,
            barred: false,
            vacant_since: None,
            retry_at: None,
            turn_at: None,
            last_claimed: None,
            released: SortedSet::new(),
            was_replaced: false,
            releasing: None,
            release_sent: None,
            is_over: false,
            due: None,
        }
    }

    fn assigned_epoch(&self) -> Option<Epoch> {
        self.assignment.as_ref().map(|assignment| assignment.version.epoch)
    }

    /// The highest epoch known.
    fn highest(&self) -> Option<Epoch> {
        let promised = self.promised.map(|promise| promise.epoch);
        promised.max(self.seen).max(self.assigned_epoch())
    }

    /// Who owns the system, unless that node has given it up.
    fn owner(&self) -> Option<NodeKey> {
        let highest = self.highest()?;
        let released = Promise { epoch: highest, released: true };
        let is_released = self.promised == Some(released) || self.released.contains(&highest);
        (!is_released).then_some(highest.owner)
    }

    /// From then on the highest epoch is taken for one that nobody owns: whoever wins an epoch
    /// writes an assignment at once, so without one the claim failed, and its release was lost.
    fn doubtful_from(&self) -> Option<Time> {
        (self.highest() > self.assigned_epoch()).then(|| self.since + PROOF_SPAN_MAX)
    }

    /// Changes what is known, and notes when that brings a higher epoch.
    fn learn(&mut self, now: Time, learn: impl FnOnce(&mut Election)) {
        let before = self.highest();
        learn(self);
        if self.highest() > before {
            self.since = now;
        }
    }

    /// Notes an epoch; one that is later than its own ends claim and ownership.
    fn see(&mut self, shared: &mut Shared, epoch: Epoch) {
        self.learn(shared.now, |election| {
            election.seen = election.seen.max(Some(epoch));
        });
        match &self.role {
            Role::Owner(own) if *own < epoch => {
                self.lose(shared);
                self.was_replaced = true;
            }
            Role::Candidate(campaign) if campaign.epoch < epoch => self.retreat(shared),
            _ => {}
        }
        self.evaluate(shared);
    }

    /// Claims the system, asks again, gives it up, or waits.
    fn evaluate(&mut self, shared: &mut Shared) {
        let participation = shared.participation;
        let is_useless = participation == Participation::Retired
            || !shared.voters.contains(&shared.me)
            || self.barred
            || !self.wanted;
        if matches!(self.role, Role::Owner(own) if own.number <= shared.floor && !is_useless) {
            self.lose(shared);
        }
        match &self.role {
            Role::Owner(_) if is_useless => {
                let system = self.system.clone();
                shared.effects.push(ElectionEffect::Lost { system });
                self.give_up(shared);
            }
            Role::Candidate(_) if is_useless => self.give_up(shared),
            Role::Follower if is_useless && participation != Participation::Suspended => {
                (self.vacant_since, self.retry_at, self.turn_at) = (None, None, None);
                if self.owner() == Some(shared.me) {
                    self.give_up(shared);
                }
            }
            Role::Follower if participation == Participation::Full && !is_useless => {
                self.claim_in_turn(shared);
            }
            Role::Candidate(campaign) => {
                let (since, asked) = (campaign.since, campaign.asked);
                if shared.now.since(since) >= CLAIM_SPAN_MAX {
                    self.retreat(shared);
                } else if shared.now.since(asked) >= ASK_AGAIN_SPAN {
                    self.send_claim(shared);
                }
            }
            Role::Owner(_) | Role::Follower => {}
        }
        self.send_releases(shared);
        self.schedule(shared);
    }

    fn claim_in_turn(&mut self, shared: &mut Shared) {
        let (me, now, owner) = (shared.me, shared.now, self.owner());
        let is_doubtful = self.doubtful_from().is_some_and(|from| self.was_replaced || from <= now);
        let answers =
            |node: &NodeKey| shared.voters.contains(node) && !shared.unreachable.contains(node);
        let is_owned = !is_doubtful && owner.is_some_and(|owner| owner != me && answers(&owner));
        // It was ours before this node was restarted, cut off or wrongly replaced, or until there
        // was nothing to decide. Voters that did not receive the release promise it to nobody else.
        let was_ours = owner == Some(me)
            || self.was_replaced
            || self.assigned_epoch().is_some_and(|epoch| epoch.owner == me);
        let turn = match was_ours {
            true => Span::ZERO,
            false => STAGGER.times(self.rank(shared)),
        };
        // This node's own promise follows the rule as well.
        let protection = self.owner_protection(shared, me).unwrap_or_default();
        self.turn_at = None;
        if is_owned {
            // The pause between claims stays: the other may be a candidate that yields, too.
            (self.vacant_since, self.was_replaced) = (None, false);
            return;
        }
        let since = *self.vacant_since.get_or_insert(now);
        let at = (since + turn).max(self.retry_at.unwrap_or_default()).max(now + protection);
        match at <= now {
            true if shared.are_voters_changing => {}
            true => self.claim(shared),
            false => self.turn_at = Some(at),
        }
    }

    /// How many of the voters that answer come before this node.
    fn rank(&self, shared: &Shared) -> u64 {
        let weight = |node: &NodeKey| (mix(self.hash ^ hash_of_node(node)), *node);
        let mine = weight(&shared.me);
        let voters = shared.voters.keys.iter().filter(|voter| !shared.unreachable.contains(voter));
        voters.filter(|voter| weight(voter) > mine).count() as u64
    }

    /// How long a candidate has to wait for the present owner: one that sent a message lately, released
    /// nothing, and did not merely claim the system.
    fn owner_protection(&self, shared: &Shared, candidate: NodeKey) -> Option<Span> {
        let owner = self.owner().filter(|owner| *owner != candidate)?;
        let owns = matches!(self.role, Role::Owner(_));
        if !owns && self.doubtful_from().is_some_and(|from| from <= shared.now) {
            return None;
        }
        let last_message = match owner == shared.me {
            true => shared.now,
            false => {
                shared.last_messages.get(&owner).copied().unwrap_or_default().max(shared.began)
            }
        };
        let wait = OWNER_SPAN.less(shared.now.since(last_message));
        (wait > Span::ZERO).then_some(wait)
    }

    /// Asks the voters for a new epoch.
    fn claim(&mut self, shared: &mut Shared) {
        let forgotten = Epoch { number: shared.forgotten, owner: shared.me };
        let known = self.highest().max(self.last_claimed).unwrap_or(forgotten);
        let known = known.max(Epoch { number: shared.floor, owner: shared.me });
        let epoch = Epoch::after(Some(known), shared.me);
        (self.retry_at, self.releasing, self.was_replaced) = (None, None, false);
        self.last_claimed = Some(epoch);
        self.role = Role::Candidate(Campaign {
            epoch,
            since: shared.now,
            asked: shared.now,
            is_promising: false,
            promised: SortedSet::new(),
            refused: SortedSet::new(),
            wait: Span::ZERO,
            latest: None,
        });
        self.send_claim(shared);
        self.win_with_quorum(shared);
    }

    /// Asks every other voter that has not promised.
    fn send_claim(&mut self, shared: &mut Shared) {
        let Role::Candidate(campaign) = &mut self.role else {
            return;
        };
        campaign.asked = shared.now;
        let claim = Claim {
            system: self.system.clone(),
            epoch: campaign.epoch,
            known: self.assignment.as_ref().map(|assignment| assignment.version),
        };
        let others = shared.voters.keys.iter().filter(|voter| **voter != shared.me);
        let left = others.filter(|voter| !campaign.promised.contains(voter));
        for voter in left.copied().collect::<Vec<_>>() {
            shared.to(voter).claims.push(claim.clone());
        }
    }

    fn promise(&mut self, shared: &mut Shared, epoch: Epoch, after: AfterPromise) {
        let promise = Promise { epoch, released: false };
        self.learn(shared.now, |election| election.promised = Some(promise));
        shared.promises.push((self.system.clone(), Some(promise)));
        shared.after_write.push(after);
    }

    /// Promises to itself if that makes a quorum, and owns the system once it does.
    fn win_with_quorum(&mut self, shared: &mut Shared) {
        let me = shared.me;
        let Role::Candidate(campaign) = &mut self.role else {
            return;
        };
        let epoch = campaign.epoch;
        if !shared.voters.is_quorum(campaign.promised.iter().chain([&me])) {
            return;
        }
        if !campaign.promised.contains(&me) {
            if !replace(&mut campaign.is_promising, true) {
                let system = self.system.clone();
                self.promise(shared, epoch, AfterPromise::CountOwn { system, epoch });
            }
            return;
        }
        let assignment = later(self.assignment.clone(), campaign.latest.take());
        self.role = Role::Owner(epoch);
        self.vacant_since = None;
        let system = self.system.clone();
        shared.effects.push(ElectionEffect::Won { system, epoch, assignment });
    }

    /// The own promise is on disk, the last that was missing.
    fn count_own_promise(&mut self, shared: &mut Shared, epoch: Epoch) {
        let stands = self.promised.is_some_and(|promise| promise.epoch == epoch);
        if let Role::Candidate(campaign) = &mut self.role
            && campaign.epoch == epoch
            && stands
        {
            campaign.promised.insert(shared.me);
            self.win_with_quorum(shared);
            self.schedule(shared);
        }
    }

    /// Sends a promise that is on disk, with the latest assignment as it is now.
    fn send_promise(&self, shared: &mut Shared, to: NodeKey, claim: Claim) {
        let Claim { system, epoch, known } = claim;
        // It may have been promised to another meanwhile.
        if self.promised.is_some_and(|promise| promise.epoch == epoch) {
            let is_later = |it: &&Arc<Assignment>| known.is_none_or(|known| known < it.version);
            let latest = self.assignment.as_ref().filter(is_later).cloned();
            let answer = Answer::Promised { latest };
            shared.to(to).votes.push(Vote { system, epoch, answer });
        }
    }

    /// A voter knows another epoch, or received a message from its owner: the claim is over. If that
    /// owner is unreachable, the next claim goes above its epoch.
    fn handle_refusal(
        &mut self,
        shared: &mut Shared,
        epoch: Epoch,
        (highest, wait): (Epoch, Span),
    ) {
        if matches!(&self.role, Role::Candidate(campaign) if campaign.epoch == epoch) {
            self.retry_at = Some(shared.now + self.pause(shared.me, epoch).max(wait));
            self.give_up(shared);
        }
        self.see(shared, highest);
    }

    fn retreat_without_quorum(&mut self, shared: &mut Shared) {
        if let Role::Candidate(campaign) = &self.role {
            let voters = shared.voters.keys.iter();
            let left = voters.filter(|voter| !campaign.refused.contains(voter));
            if !shared.voters.is_quorum(left) {
                self.retreat(shared);
            }
        }
    }

    /// Gives a claim up for now: whoever promised may promise another.
    fn retreat(&mut self, shared: &mut Shared) {
        if let Role::Candidate(campaign) = &self.role {
            let pause = self.pause(shared.me, campaign.epoch);
            self.retry_at = Some(shared.now + campaign.wait.max(pause));
            self.give_up(shared);
        }
    }

    /// Between claims, so that two candidates do not meet again and again: 0.3 s to 1 s.
    fn pause(&self, me: NodeKey, epoch: Epoch) -> Span {
        Span::millis(300 + mix(self.hash ^ hash_of_node(&me) ^ epoch.number) % 700)
    }

    /// A claim that has not won yields to a higher one: two that had divided the voters between
    /// them would else wait for each other. And what this node cannot use it gives up.
    fn step_aside(&mut self, shared: &mut Shared, claimed: Epoch) {
        let is_unused = match &self.role {
            Role::Owner(_) => false,
            Role::Candidate(campaign) => campaign.epoch < claimed,
            Role::Follower => {
                self.barred || !self.wanted || shared.participation != Participation::Full
            }
        };
        match self.role {
            _ if !is_unused || self.owner() != Some(shared.me) => {}
            Role::Candidate(_) => self.retreat(shared),
            Role::Owner(_) | Role::Follower => self.give_up(shared),
        }
    }

    /// Decides no more. What is owned stays promised; what is only claimed is given up.
    fn suspend(&mut self, shared: &mut Shared) {
        match &self.role {
            Role::Owner(_) => self.lose(shared),
            Role::Candidate(_) => self.give_up(shared),
            Role::Follower => {}
        }
    }

    fn lose(&mut self, shared: &mut Shared) {
        let system = self.system.clone();
        shared.effects.push(ElectionEffect::Lost { system });
        self.role = Role::Follower;
    }

    // Releases: without them, voters would refuse others until the owner was silent for some seconds.

    /// Releases what this node claimed or owned. The release is sent until every voter acknowledges it.
    fn give_up(&mut self, shared: &mut Shared) {
        let epoch = match replace(&mut self.role, Role::Follower) {
            Role::Candidate(campaign) => Some(campaign.epoch),
            Role::Owner(epoch) => Some(epoch),
            Role::Follower => self.highest().filter(|highest| highest.owner == shared.me),
        };
        let Some(epoch) = epoch else { return };
        let others = shared.voters.keys.iter().copied().filter(|voter| *voter != shared.me);
        self.releasing = Some((epoch, others.collect()));
        self.release_sent = None;
        self.note_release(shared, epoch);
    }

    /// Returns whether that has to be written first.
    fn note_release(&mut self, shared: &mut Shared, epoch: Epoch) -> bool {
        self.released.insert(epoch);
        while self.released.len() > RELEASED_EPOCHS_MAX {
            self.released.pop_first();
        }
        let is_promised = self.promised == Some(Promise { epoch, released: false });
        if is_promised {
            let promise = Promise { epoch, released: true };
            self.promised = Some(promise);
            shared.promises.push((self.system.clone(), Some(promise)));
        }
        is_promised
    }

    /// Voters that were none yet when this node gave the system up: what it decided before would
    /// look to them as if it still owned it, and they would keep everybody else away.
    fn release_to(&mut self, added: &[NodeKey], me: NodeKey) {
        // They may know only the assignment, and not the claims that came after it.
        let mut known = self.highest().into_iter().chain(self.assigned_epoch());
        if let Some(epoch) = known.find(|it| it.owner == me && self.released.contains(it)) {
            let (_, left) = self.releasing.get_or_insert_with(|| (epoch, SortedSet::new()));
            left.extend(added);
            self.release_sent = None;
        }
    }

    /// Sends the release to the voters that have not acknowledged it.
    fn send_releases(&mut self, shared: &mut Shared) {
        self.releasing.take_if(|(_, left)| left.is_empty());
        let Some((epoch, left)) = &self.releasing else {
            return;
        };
        if self.release_sent.is_some_and(|sent| shared.now.since(sent) < STAGGER) {
            return;
        }
        self.release_sent = Some(shared.now);
        let reachable = left.iter().filter(|voter| !shared.unreachable.contains(voter));
        for voter in reachable.copied().collect::<Vec<_>>() {
            shared.to(voter).releases.push((self.system.clone(), *epoch));
        }
    }

    /// An owner, or a candidate, gave the epoch up.
    fn handle_release(&mut self, shared: &mut Shared, epoch: Epoch) {
        let (to, system) = (epoch.owner, self.system.clone());
        match self.note_release(shared, epoch) {
            true => shared.after_write.push(AfterPromise::Released { to, system, epoch }),
            false => shared.to(to).released.push((system, epoch)),
        }
        self.evaluate(shared);
    }

    /// Notes when to look at the system again.
    fn schedule(&mut self, shared: &mut Shared) {
        let next = match &self.role {
            Role::Candidate(campaign) => Some(campaign.asked + ASK_AGAIN_SPAN),
            Role::Follower if shared.participation == Participation::Full && self.wanted => {
                let turn = self.turn_at.or(self.retry_at);
                let due = turn.into_iter().chain(self.doubtful_from());
                due.filter(|at| *at > shared.now).min()
            }
            Role::Follower | Role::Owner(_) => None,
        };
        let sent = self.release_sent.filter(|_| shared.awaits_acknowledgement(&self.releasing));
        let next = next.into_iter().chain(sent.map(|sent| sent + STAGGER)).min();
        if next != self.due {
            if let Some(at) = replace(&mut self.due, next) {
                shared.due.remove(&(at, self.system.clone()));
            }
            shared.due.extend(next.map(|at| (at, self.system.clone())));
        }
    }
}

/// Each assignment is complete, so the later one has everything that was decided before it.
fn later(one: Option<Arc<Assignment>>, other: Option<Arc<Assignment>>) -> Option<Arc<Assignment>> {
    one.into_iter().chain(other).max_by_key(|assignment| assignment.version)
}

/// Cuts votes into messages. An assignment ends its message, because only there can it have more or
/// fewer fields than the receiver knows.
fn batches(votes: &[Vote]) -> impl Iterator<Item = Vec<Vote>> {
    let has_assignment = |vote: &Vote| matches!(vote.answer, Answer::Promised { latest: Some(_) });
    let runs = votes.split_inclusive(has_assignment);
    runs.flat_map(|run| run.chunks(BATCH_ITEMS_MAX)).map(<[Vote]>::to_vec)
}

fn hash_of_system(system: &SystemName) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in system.as_str().bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    mix(hash)
}
