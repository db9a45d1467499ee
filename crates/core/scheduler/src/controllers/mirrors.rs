//! How the owner of a system keeps two copies of a volume. DRBD moves the bytes; the owner decides which
//! copy is the *primary* (the present one), and whether the other one, the *mirror*, has every acknowledged
//! write. `mirror_copy.rs` has what nodes do with these decisions.
//!
//! ```text
//! Blank ──created──▶ Outdated ──in sync──▶ Joining ──still in sync──▶ Current
//!                       ▲                     │                          │
//!                       └────── the primary has lost the mirror ─────────┘
//! ```
//!
//! The primary writes alone only while the mirror is blank or outdated. The copies change places only while
//! the mirror is current. A quorum has each decision before a node learns of it, so the two never overlap.
//! A failover is two decisions: the copies change places, and the new primary reports that it is whole and
//! has no peer. Only then is the old one outdated. So a copy that turns out unusable costs nothing.
//! In a planned switch, the copies change places only when the primary has unmounted, and is still in sync.
//!
//! A primary that has rebooted yields to a current replica that has not. Otherwise it waits until the replica
//! confirms that it has no newer data: [`Standing::Compared`].

use std::sync::Arc;

use conduct_model::runtime::{Disk, MirrorState, Peer, Standing, VolumeOrder};
use conduct_model::{
    NodeKey, SortedMap, SortedSet, Span, Time, VolumeCopy, VolumeEpoch, VolumeId, VolumeName,
};

use super::interface::{Controller, Effect, Notice};
use super::volumes::{
    Repeater, has_running_job, highest_number, instances_using, make_obsolete, note_decision,
    publish, stop_users,
};
use crate::assignment::{
    Dice, Location, Mirror, Switch, Version, Volume, VolumeDecision, VolumeFailure, shortened,
};
use crate::cluster_view::{ClusterView, CopyState, Rejection};
use crate::placement::{NewInstance, place_mirror, rejection};
use crate::slots::Slots;
use crate::volume_access::{Pair, changes_copies, group, users};

/// A mirror that is out of reach for so long is replaced. Most nodes are back sooner, and then get only
/// what has changed.
const REBUILD_SPAN: Span = Span::secs(600);

/// The same for a node that is no member. A new owner may only lack the news of it.
const REMOVED_SPAN: Span = Span::secs(30);

/// How long a new primary may wait for the old one to step down, fail to set up its device, or lack the
/// room for its instance.
const TAKEOVER_SPAN: Span = Span::secs(5);

/// How long a node that could not keep a copy gets no other.
const REJECTION_SPAN: Span = Span::secs(60);

/// Conditions that have an effect only when they last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Wait {
    Rebuild,
    Removed,
    Takeover,
    Room,
}

#[derive(Debug)]
pub(crate) struct Mirrors {
    dice: Dice,
    /// When each condition that held in the last step will have lasted long enough.
    deadlines: SortedMap<(Location, Wait), Time>,
    /// The conditions that hold in this step.
    holding: SortedSet<(Location, Wait)>,
    rejections: Vec<(NodeKey, Rejection, Time)>,
    orders: Repeater,
    follows_recovery: bool,
}

impl Controller for Mirrors {
    fn notify(&mut self, _: &mut Slots, notice: &Notice<'_>) {
        self.follows_recovery |= matches!(notice, Notice::Recovery);
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let follows_recovery = std::mem::take(&mut self.follows_recovery);
        if slots.assignment.volumes.is_empty() {
            return;
        }
        let before = slots.assignment.volumes.clone();
        self.rejections.retain(|(.., until)| *until > slots.now);
        for name in before.keys() {
            if follows_recovery {
                self.part_from_lost_copy(slots, cluster, name);
            }
            self.follow_declarations(slots, cluster, name);
            self.follow_link(slots, cluster, name);
            follow_size(slots, cluster, name);
        }
        for members in groups(slots) {
            self.fail_over(slots, cluster, &members);
            for name in &members {
                self.compare_after_reboot(slots, cluster, name);
            }
            self.place(slots, cluster, &members);
            let is_crowded_out = self.is_crowded_out(slots, cluster, &members);
            switch(slots, cluster, &members, is_crowded_out);
        }
        let holding = std::mem::take(&mut self.holding);
        self.deadlines.retain(|key, _| holding.contains(key));
        note_decision(slots, &before);
    }

    fn act(&mut self, slots: &Slots, cluster: &ClusterView, confirmed: Version) -> Vec<Effect> {
        self.orders.send(slots, cluster, confirmed, || orders(slots, cluster))
    }

    fn due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        let rejections = self.rejections.iter().map(|(.., until)| *until);
        slots.next_of(self.deadlines.values().copied().chain(rejections).chain(self.orders.due()))
    }

    fn waits_for_change(&self, slots: &Slots) -> bool {
        let mut mirrors = slots.assignment.volumes.values().filter_map(|it| it.mirror.as_ref());
        mirrors.any(|it| it.standing != Standing::Current)
    }
}

impl Mirrors {
    /// No other owner may have the same `seed`.
    pub(crate) fn new(seed: u64) -> Mirrors {
        let (deadlines, holding, rejections, orders) = Default::default();
        Mirrors {
            dice: Dice(!seed),
            deadlines,
            holding,
            rejections,
            orders,
            follows_recovery: false,
        }
    }

    /// Call it in each step while a condition holds. Returns whether that has lasted long enough.
    fn has_lasted(&mut self, now: Time, copy: Location, wait: Wait) -> bool {
        let span = match wait {
            Wait::Rebuild => REBUILD_SPAN,
            Wait::Removed => REMOVED_SPAN,
            Wait::Takeover | Wait::Room => TAKEOVER_SPAN,
        };
        self.holding.insert((copy, wait));
        *self.deadlines.entry((copy, wait)).or_insert(now + span) <= now
    }

    /// After a recovery, a copy that does not confirm its order may have written alone under a later one. So
    /// the other copy neither overwrites it, nor takes over from it.
    fn part_from_lost_copy(&mut self, slots: &mut Slots, cluster: &ClusterView, name: &VolumeName) {
        let Some(pair) = pair(slots, cluster, name) else { return };
        let Some(copy) = pair.mirror.copy else { return };
        let is_survivor = cluster.is_reachable(&copy.node) && !cluster.is_agent(&copy.node);
        if pair.second().is_none() && !is_survivor {
            // It stays on its disk, for the operator.
            mirror_mut(slots, name).take_copy();
        } else if pair.primary().is_none() && pair.mirror.standing != Standing::Blank {
            let (link, mirror) = (self.dice.draw(), mirror_mut(slots, name));
            (mirror.standing, mirror.link) = (Standing::Outdated, link);
        } else {
            return;
        }
        publish(slots, name, VolumeDecision::Outdated(copy.node));
    }

    /// The file system is mounted anew when a volume gets or loses its mirror.
    fn follow_declarations(&mut self, slots: &mut Slots, cluster: &ClusterView, name: &VolumeName) {
        if !changes_copies(cluster, (&slots.desired, &slots.assignment), name)
            || has_running_job(slots, cluster, name)
            || !stop_users(slots, cluster, name)
        {
            return;
        }
        if slots.assignment.volumes[name].mirror.is_none() {
            let seed = Some(self.dice.draw());
            volume_mut(slots, name).mirror = Some(Mirror { seed, ..Mirror::default() });
        } else {
            drop_copy(slots, cluster, name);
            let volume = volume_mut(slots, name);
            (volume.mirror, volume.has_had_mirror) = (None, false);
            publish(slots, name, VolumeDecision::Unmirrored);
        }
    }

    /// Takes the steps of the picture above.
    fn follow_link(&mut self, slots: &mut Slots, cluster: &ClusterView, name: &VolumeName) {
        let Some(pair) = pair(slots, cluster, name) else { return };
        let (Some(copy), primary, second) = (pair.mirror.copy, pair.primary(), pair.second())
        else {
            return;
        };
        let primary = primary.filter(|it| it.device.disk == Disk::Whole);
        let is_in_sync = primary.is_some_and(|it| it.device.peer == Peer::InSync);
        let has_lost_peer = primary.is_some_and(|it| match it.device.peer {
            _ if it.is_stuck() || it.device.is_stalled => false,
            Peer::InSync => {
                !it.device.is_primary && self.has_lasted(slots.now, pair.present, Wait::Takeover)
            }
            Peer::Apart | Peer::Copying { .. } => true,
        });
        let next = match pair.mirror.standing {
            Standing::Blank if second.is_some_and(|it| it.problem.is_none()) => Standing::Outdated,
            Standing::Compared if primary.is_some() => Standing::Outdated,
            Standing::Outdated if is_in_sync => Standing::Joining,
            Standing::Joining | Standing::Current if has_lost_peer => Standing::Outdated,
            Standing::Joining if is_in_sync && pair.is_second_whole() => Standing::Current,
            _ => return,
        };
        let (link, mirror) = (self.dice.draw(), mirror_mut(slots, name));
        match (std::mem::replace(&mut mirror.standing, next), next) {
            (Standing::Blank, _) => mirror.link = link,
            (_, Standing::Outdated) => {
                mirror.link = link;
                publish(slots, name, VolumeDecision::Outdated(copy.node));
            }
            (_, Standing::Current) => {
                (mirror.seed, mirror.failure) = (None, None);
                volume_mut(slots, name).has_had_mirror = true;
                publish(slots, name, VolumeDecision::InSync(copy.node));
            }
            _ => {}
        }
    }

    /// Lets an unverified primary continue if the replica has no newer data. Reports can be late, so only one
    /// counts that the replica made while it was disconnected and not allowed to connect.
    fn compare_after_reboot(
        &mut self,
        slots: &mut Slots,
        cluster: &ClusterView,
        name: &VolumeName,
    ) {
        let Some(pair) = pair(slots, cluster, name) else { return };
        let (Some(primary), Some(second)) = (pair.primary(), pair.second()) else { return };
        if primary.device.disk != Disk::Unverified
            || primary.is_stuck()
            || second.device.has_newer_data
            || second.device.has_disk_fault()
        {
            return;
        }

        let standing = match (pair.mirror.standing, second.device.link) {
            (Standing::Blank | Standing::Compared, _) => return,
            // It may be a former primary that wrote alone. The volume fails over to it instead.
            (Standing::Current, _) if second.device.disk == Disk::Whole => return,
            (Standing::Outdated, _) => Standing::Joining,
            (_, None) => Standing::Compared,
            // The new link disconnects it.
            (standing, Some(link)) if link == pair.mirror.link => standing,
            (_, Some(_)) => return,
        };
        let mirror = mirror_mut(slots, name);
        mirror.standing = standing;
        mirror.link = self.dice.draw();
    }

    /// The mirrors take over from a node that is down, or that cannot use a copy.
    fn fail_over(&mut self, slots: &mut Slots, cluster: &ClusterView, members: &[VolumeName]) {
        let pairs = pairs(slots, cluster, members);
        let mut is_broken = false;
        for pair in &pairs {
            is_broken |= pair.is_primary_lost()
                || pair.is_primary_stalled()
                || pair.primary().is_some_and(MirrorState::is_stuck)
                    && self.has_lasted(slots.now, pair.present, Wait::Takeover);
        }
        let is_gone = cluster.is_gone(&pairs[0].present.node);
        if !(is_gone || is_broken) || !can_take_over(&pairs) {
            return;
        }
        // An instance with a lease loses its slot when that has ended. One that waits for a held write
        // ends only when its node learns of the failover.
        let has_no_lease = |name: &VolumeName| {
            let mut all = instances_using(&slots.desired, &slots.assignment, name);
            all.any(|(id, _)| {
                slots.desired.get(&id.bundle).is_some_and(|it| it.requirements.keeps_running)
            })
        };
        if !is_gone || members.iter().any(has_no_lease) {
            members.iter().for_each(|name| _ = stop_users(slots, cluster, name));
        }
        if is_gone && is_used(slots, members) {
            return;
        }
        for name in members {
            // The old primary must not find the new one before it has stepped down.
            mirror_mut(slots, name).link = self.dice.draw();
            change_places(slots, name);
        }
    }

    /// Gives the volumes mirrors on one node: the one that an operator wants, or that has a good one already.
    fn place(&mut self, slots: &mut Slots, cluster: &ClusterView, members: &[VolumeName]) {
        let pairs = pairs(slots, cluster, members);
        let primary = pairs[0].present;
        let requested = pairs.iter().find_map(|it| it.mirror.switch).map(|it| it.to);
        // A failover of one volume waits until the others have replicas on the same node.
        let failing = pairs.iter().filter(|pair| !pair.is_primary_whole());
        let targets: Vec<_> = failing.filter_map(|pair| Some(pair.mirror.copy?.node)).collect();
        let required = targets.first().copied().or(requested);
        let has_good_copy = |pair: &Pair<'_>| pair.is_primary_whole() || pair.can_take_over();
        if !pairs.iter().all(|pair| has_good_copy(pair) && pair.volume.operation.is_none())
            || targets.iter().any(|node| Some(*node) != required)
        {
            return;
        }
        let (mut kept, mut failed, mut avoided) = (SortedMap::new(), Vec::new(), Vec::new());
        for (name, pair) in members.iter().zip(&pairs) {
            let Some(copy) = pair.mirror.copy else { continue };
            if let Some(why) = pair.second_failure() {
                failed.push((name, copy.node, why));
            } else if self.is_given_up(slots.now, cluster, pair, copy) {
                avoided.push(copy.node);
            } else {
                kept.insert(name, copy.node);
            }
        }
        let node = required.or(kept.values().next().copied());
        let all =
            members.iter().zip(&pairs).map(|(name, it)| (name.clone(), Some(it.size_bytes())));
        let all: SortedMap<_, _> = all.collect();
        let mut sizes = all.clone();
        sizes.retain(|name, _| node.is_none() || kept.get(name) != node.as_ref());
        for (name, node, why) in failed {
            drop_copy(slots, cluster, name);
            if let Some(why) = why {
                let rejection = Rejection::VolumeFailed { why: Arc::clone(&why) };
                self.rejections.push((node, rejection, slots.now + REJECTION_SPAN));
                let failure = Some((node, shortened(&why, Mirror::WHY_BYTES_MAX)));
                mirror_mut(slots, name).failure = failure;
            }
        }
        if sizes.is_empty() {
            return;
        }
        let excluded = self.rejections.iter().map(|(node, why, _)| (*node, why.clone()));
        let excluded: Vec<_> = excluded.collect();
        let system = (&slots.desired, &slots.assignment);
        let place = |sizes, node| {
            let found =
                place_mirror(cluster, system, sizes, (node, &excluded), (primary.node, &avoided));
            found.map(|node| (sizes, node))
        };
        // A service can only take over where all its volumes are. So a good copy gives way to a node for all.
        let found = place(&sizes, node)
            .or_else(|why| if node == required { Err(why) } else { place(&all, None) });
        match found {
            Ok((sizes, node)) => {
                for name in sizes.keys().filter(|name| kept.get(name) != Some(&node)) {
                    self.begin_copy(slots, cluster, name, node);
                }
            }
            Err(rejections) => {
                let failure = VolumeFailure::no_node(rejections);
                if requested.is_some() {
                    end_switch(slots, members, &failure);
                }
                // The next try is with the sizes that the volumes have.
                for name in members {
                    if mirror_mut(slots, name).next_size_bytes.take().is_some() {
                        fail(slots, name, failure.clone());
                    }
                }
            }
        }
    }

    /// Whether the node of the primary cannot run what uses the volumes. It may have filled up as a mirror.
    fn is_crowded_out(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        members: &[VolumeName],
    ) -> bool {
        let primary = pairs(slots, cluster, members)[0].present;
        !is_used(slots, members)
            && obstacle(slots, cluster, members, primary.node).is_some()
            && self.has_lasted(slots.now, primary, Wait::Room)
    }

    /// Whether a new copy is the faster way to a second one.
    fn is_given_up(
        &mut self,
        now: Time,
        cluster: &ClusterView,
        pair: &Pair<'_>,
        copy: Location,
    ) -> bool {
        let is_apart = pair.primary().is_none_or(|it| it.device.peer == Peer::Apart);
        if !is_apart
            || pair.is_second_newer()
            || matches!(pair.mirror.standing, Standing::Joining | Standing::Current)
        {
            return false;
        }
        let is_worthless = pair.mirror.standing == Standing::Blank || pair.mirror.seed.is_some();
        self.has_lasted(now, copy, Wait::Rebuild)
            | (cluster.status(&copy.node).is_none() && self.has_lasted(now, copy, Wait::Removed))
            | (is_worthless && cluster.is_gone(&copy.node))
    }

    fn begin_copy(
        &mut self,
        slots: &mut Slots,
        cluster: &ClusterView,
        name: &VolumeName,
        node: NodeKey,
    ) {
        drop_copy(slots, cluster, name);
        let volume = slots.assignment.volumes.get(name);
        let number = highest_number(cluster, (&slots.system, name), volume).saturating_add(1);
        let epoch = VolumeEpoch { number, nonce: self.dice.draw() as u32 };
        volume_mut(slots, name).last_number = number;
        mirror_mut(slots, name).copy = Some(Location { node, epoch });
        publish(slots, name, VolumeDecision::Mirroring(node));
    }
}

/// A volume has its next size when its file system has grown, and keeps the old one if a node has no room.
fn follow_size(slots: &mut Slots, cluster: &ClusterView, name: &VolumeName) {
    let Some(pair) = pair(slots, cluster, name) else { return };
    let Some(size) = pair.mirror.next_size_bytes else { return };
    let states = [(Some(pair.present), pair.primary()), (pair.mirror.copy, pair.second())];
    let failure = states.into_iter().find_map(|(copy, state)| {
        let state = state.filter(|it| it.device.reserved_bytes < size)?;
        Some(VolumeFailure::Node(copy?.node, state.problem.clone()?))
    });
    if pair.primary().is_some_and(|it| it.device.size_bytes >= size) {
        mirror_mut(slots, name).next_size_bytes = None;
        volume_mut(slots, name).size_bytes = Some(size);
        publish(slots, name, VolumeDecision::Grown);
    } else if let Some(failure) = failure {
        mirror_mut(slots, name).next_size_bytes = None;
        fail(slots, name, failure);
    }
}

/// The copies change places because an operator wants that, or because the primary's node is drained or full.
fn switch(slots: &mut Slots, cluster: &ClusterView, members: &[VolumeName], is_crowded_out: bool) {
    let pairs = pairs(slots, cluster, members);
    let requested = pairs.iter().find_map(|it| it.mirror.switch).map(|it| it.to);
    let second = pairs[0].mirror.copy.map(|it| it.node);
    let must_leave = is_crowded_out || cluster.is_drained(&pairs[0].present.node);
    let Some(to) = requested.or(second.filter(|it| must_leave && !cluster.is_drained(it))) else {
        return;
    };
    if pairs.iter().any(|it| it.mirror.is_unmounting() && it.primary().is_none()) {
        return;
    }
    let has_unmounted = pairs.iter().all(|it| {
        it.mirror.is_unmounting() && it.primary().is_some_and(|it| !it.device.is_mounted)
    });
    let is_in_sync = |it: &Pair<'_>| it.primary().is_some_and(|it| it.device.peer == Peer::InSync);
    let is_ready = second == Some(to)
        && can_take_over(&pairs)
        && pairs.iter().all(is_in_sync)
        && !members.iter().any(|name| has_running_job(slots, cluster, name));
    match (requested, obstacle(slots, cluster, members, to)) {
        (Some(_), _) if cluster.is_gone(&to) => {
            end_switch(slots, members, &VolumeFailure::NodeDown(to));
        }
        (Some(_), Some(why)) if is_ready => {
            end_switch(slots, members, &VolumeFailure::no_node(vec![(to, why)]));
        }
        (None, obstacle) if !is_ready || obstacle.is_some() => {}
        _ => {
            let mut is_unmounting = is_ready;
            for name in members {
                is_unmounting &= is_ready && stop_users(slots, cluster, name);
            }
            for name in members {
                mirror_mut(slots, name).switch =
                    Some(Switch { to, is_final: is_ready, is_unmounting });
                if is_unmounting && has_unmounted {
                    change_places(slots, name);
                }
            }
        }
    }
}

/// Why a node cannot run one of the bundles that should run with the volumes.
fn obstacle(
    slots: &Slots,
    cluster: &ClusterView,
    members: &[VolumeName],
    node: NodeKey,
) -> Option<Rejection> {
    let running = members.iter().flat_map(|name| users(&slots.desired, name));
    running.filter(|(_, it)| it.scale > 0).find_map(|(bundle, desired)| {
        rejection(cluster, cluster.node(&node)?, &NewInstance::first(bundle, desired))
    })
}

fn is_used(slots: &Slots, members: &[VolumeName]) -> bool {
    let mut all =
        members.iter().flat_map(|it| instances_using(&slots.desired, &slots.assignment, it));
    all.next().is_some()
}

fn end_switch(slots: &mut Slots, members: &[VolumeName], failure: &VolumeFailure) {
    for name in members {
        mirror_mut(slots, name).switch = None;
        fail(slots, name, failure.clone());
    }
}

fn fail(slots: &mut Slots, name: &VolumeName, failure: VolumeFailure) {
    volume_mut(slots, name).failure = Some(failure.clone());
    publish(slots, name, VolumeDecision::Failed(failure));
}

fn can_take_over(pairs: &[Pair<'_>]) -> bool {
    let node = |it: &Pair<'_>| it.mirror.copy.map(|it| it.node);
    pairs.iter().all(|it| it.can_take_over() && node(it) == node(&pairs[0]))
}

fn change_places(slots: &mut Slots, name: &VolumeName) {
    let Volume { present, mirror: Some(mirror), .. } = volume_mut(slots, name) else { return };
    assert_eq!(mirror.standing, Standing::Current, "only a current copy becomes the primary");
    std::mem::swap(present, &mut mirror.copy);
    mirror.switch = None;
    if let Some(Location { node, .. }) = *present {
        publish(slots, name, VolumeDecision::Promoted(node));
    }
}

/// The copy is deleted when the volume can do without it. One with newer data is kept for the operator.
fn drop_copy(slots: &mut Slots, cluster: &ClusterView, name: &VolumeName) {
    let is_newer = pair(slots, cluster, name).is_some_and(|pair| pair.is_second_newer());
    if let Some(copy) = mirror_mut(slots, name).take_copy().filter(|_| !is_newer) {
        let system = slots.system.clone();
        make_obsolete(cluster, (&system, name), volume_mut(slots, name), copy.epoch);
    }
}

/// The mirrored volumes that are on one node because bundles use them together.
fn groups(slots: &Slots) -> SortedSet<Vec<VolumeName>> {
    let node = |name: &VolumeName| {
        let volume = slots.assignment.volumes.get(name).filter(|it| it.mirror.is_some())?;
        Some(volume.present?.node)
    };
    let mirrored = slots.assignment.volumes.keys().filter(|name| node(name).is_some());
    let members =
        |name| group(&slots.desired, name).into_iter().filter(move |it| node(it) == node(name));
    mirrored.map(|name| members(name).collect()).collect()
}

fn orders(slots: &Slots, cluster: &ClusterView) -> Vec<(NodeKey, VolumeOrder)> {
    let mut orders = Vec::new();
    for (name, volume) in &slots.assignment.volumes {
        let copy = |at: Location| VolumeCopy {
            volume: VolumeId { system: slots.system.clone(), name: name.clone() },
            epoch: at.epoch,
        };
        let wanted = pair(slots, cluster, name).map(|it| it.orders()).unwrap_or_default();
        for &(at, order) in &wanted {
            let is_open = match cluster.copy(at, &slots.system, name) {
                Some(CopyState::Mirrored(state)) => state.order != Some(order),
                Some(CopyState::Complete { .. }) => true,
                None => !order.is_primary && order.standing == Standing::Blank,
                Some(_) => false,
            };
            orders
                .extend(is_open.then(|| (at.node, VolumeOrder::Mirror { copy: copy(at), order })));
        }
        // A copy with a higher number may belong to a pair that the voters have forgotten.
        let left = cluster.copies(&slots.system, name).filter(|(at, state)| {
            // A disk can fail in the middle of a rebuild. Only an operator may take that for a copy.
            state
                .mirrored()
                .is_some_and(|it| it.device.disk != Disk::Failed || volume.future() == Some(*at))
                && state.is_complete()
                && at.epoch.number <= volume.last_number
                && wanted.iter().all(|(own, _)| own != at)
        });
        orders.extend(left.map(|(at, _)| (at.node, VolumeOrder::Unmirror { copy: copy(at) })));
    }
    orders
}

fn pair<'a>(slots: &'a Slots, cluster: &'a ClusterView, name: &VolumeName) -> Option<Pair<'a>> {
    Pair::of(cluster, (&slots.system, name), slots.assignment.volumes.get(name)?)
}

fn pairs<'a>(slots: &'a Slots, cluster: &'a ClusterView, names: &[VolumeName]) -> Vec<Pair<'a>> {
    names.iter().map(|it| pair(slots, cluster, it).expect("its group is mirrored")).collect()
}

fn volume_mut<'a>(slots: &'a mut Slots, name: &VolumeName) -> &'a mut Volume {
    slots.assignment.volumes.get_mut(name).expect("the assignment has it")
}

fn mirror_mut<'a>(slots: &'a mut Slots, name: &VolumeName) -> &'a mut Mirror {
    volume_mut(slots, name).mirror.as_mut().expect("it is mirrored")
}
