//! How the owner of a system gets a share of its quotas.
//!
//! The owner of a system under a quota starts only instances, and creates only volumes, for which its
//! assignment has a share. Restarts, replacements and moves stay within the share, so they never wait
//! for a quota, also after it was lowered.
//!
//! The systems of one quota have different owners. An owner that needs more writes a *claim* into its
//! assignment, reads a quorum once the claim is confirmed, and keeps only what still fits beside the
//! shares and claims of the others. Of two owners that claim at once, at least one sees the other.

use conduct_model::{BundleId, SortedMap, Span, SystemName, Time, VolumeName};

use super::interface::{Controller, Effect, Notice};
use super::volumes::requested_sizes;
use crate::assignment::{Assignment, Content, Desired, DesiredState, Dice, Version};
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::quotas::{Amounts, Excess, Ledger, Quota, QuotaState, Shares};
use crate::requests::{Requests, VolumeRequests};
use crate::slots::Slots;

impl Shares {
    /// What exists. An instance that moves and its successor count as one.
    fn held(assignment: &Assignment) -> Shares {
        let mut held = Shares::default();
        for (id, slot) in assignment.slots() {
            if slot.content != Content::Completed && !slot.assigned().is_some_and(|it| it.moving) {
                *held.instances.entry(id.bundle).or_default() += 1;
            }
        }
        for (name, volume) in assignment.volumes.iter().filter(|(_, it)| it.future().is_some()) {
            let next = volume.operation.as_ref().and_then(|it| it.size_bytes);
            let next = next.max(volume.mirror.as_ref().and_then(|it| it.next_size_bytes));
            held.volumes.insert(name.clone(), volume.size_bytes.max(next).unwrap_or(0));
        }
        held
    }

    /// `requested` are the volumes that operators ask for.
    fn wanted(
        desired: &DesiredState,
        assignment: &Assignment,
        requested: SortedMap<VolumeName, u64>,
    ) -> Shares {
        let mut wanted = Shares { instances: SortedMap::new(), volumes: requested };
        for (bundle, desired) in desired {
            let slots = assignment.bundles.get(bundle).into_iter().flat_map(|it| it.slots.values());
            let completed = slots.filter(|it| it.content == Content::Completed).count() as u32;
            if desired.scale > completed {
                wanted.instances.insert(*bundle, desired.scale - completed);
            }
            for volume in desired.requirements.volumes.iter().filter(|_| desired.scale > 0) {
                let size = wanted.volumes.entry(volume.name.clone()).or_default();
                *size = volume.size_bytes.unwrap_or(0).max(*size);
            }
        }
        wanted
    }

    pub(crate) fn instances_of(&self, bundle: &BundleId) -> u32 {
        self.instances.get(bundle).copied().unwrap_or(0)
    }

    fn raise_to(&mut self, other: &Shares) {
        fn raise<K: Ord + Clone, V: Ord + Copy>(own: &mut SortedMap<K, V>, to: &SortedMap<K, V>) {
            for (key, &value) in to {
                own.entry(key.clone()).and_modify(|it| *it = value.max(*it)).or_insert(value);
            }
        }
        raise(&mut self.instances, &other.instances);
        raise(&mut self.volumes, &other.volumes);
    }

    fn lower_to(&mut self, other: &Shares) {
        fn lower<K: Ord, V: Ord + Copy>(own: &mut SortedMap<K, V>, to: &SortedMap<K, V>) {
            own.retain(|key, it| to.get(key).map(|&value| *it = value.min(*it)).is_some());
        }
        lower(&mut self.instances, &other.instances);
        lower(&mut self.volumes, &other.volumes);
    }

    fn amounts(&self, desired: &DesiredState) -> Amounts {
        let instances = self.instances.iter().map(|(it, count)| cost(desired, it).times(*count));
        instances.chain(self.volumes.values().map(|size| Amounts::of_volume(*size))).sum()
    }

    fn len(&self) -> usize {
        self.instances.len() + self.volumes.len()
    }
}

/// Of one instance. Nobody knows the resources of a bundle that is not loaded any more.
fn cost(desired: &DesiredState, bundle: &BundleId) -> Amounts {
    let most = |it: &Desired| it.requirements.resources.plus(&it.burst);
    Amounts::of_instance(desired.get(bundle).map(most).unwrap_or_default())
}

/// What other systems cannot get: all that a system has, may have, or claims.
pub fn reserved(desired: &DesiredState, assignment: &Assignment) -> Amounts {
    let mut all = Shares::held(assignment);
    for shares in assignment.quota.iter().flat_map(|it| it.claim.iter().chain([&it.granted])) {
        all.raise_to(shares);
    }
    all.amounts(desired)
}

impl QuotaState {
    /// An assignment has slots for no more bundles.
    const BUNDLES_MAX: usize = Assignment::SLOTS_MAX / 4;
    const WAITING_MAX: usize = 64;

    /// It takes no more bytes than so many slots.
    pub(crate) fn slots_taken(&self) -> usize {
        let shares = self.claim.as_ref().unwrap_or(&self.granted);
        shares.len() + shares.volumes.len() + self.waiting.len()
    }
}

impl Assignment {
    /// Whether the system may create this volume, or give it this size.
    pub(crate) fn has_share_for(&self, volume: &VolumeName, size_bytes: Option<u64>) -> bool {
        let granted = |it: &QuotaState| it.granted.volumes.get(volume).copied();
        self.quota.as_ref().is_none_or(|it| granted(it) >= Some(size_bytes.unwrap_or(0)))
    }
}

/// As much of `wanted` as the quotas have room for.
struct Fit {
    shares: Shares,
    bundles: SortedMap<BundleId, Excess>,
    volumes: SortedMap<VolumeName, Excess>,
}

impl Fit {
    /// Volumes come first. Then the bundles get one instance each in turn, beginning with `first`.
    fn new(
        room: &[(&str, &Quota, Amounts)],
        desired: &DesiredState,
        (granted, wanted): (&Shares, &Shares),
        first: &[BundleId],
    ) -> Fit {
        let (shares, mut own) = (granted.clone(), granted.amounts(desired));
        let mut fit = Fit { shares, bundles: SortedMap::new(), volumes: SortedMap::new() };
        let mut take = |more: Amounts| {
            let mut quotas = room.iter();
            let excess =
                quotas.find_map(|(name, it, others)| it.excess(name, others.plus(own), more));
            excess.map_or_else(
                || {
                    own = own.plus(more);
                    Ok(())
                },
                Err,
            )
        };
        for (name, &size) in &wanted.volumes {
            let before = granted.volumes.get(name).copied();
            let is_too_many =
                before.is_none() && fit.shares.volumes.len() >= Assignment::VOLUMES_MAX;
            if before >= Some(size) || is_too_many {
                continue;
            }
            match take(
                Amounts::of_volume(size).minus(before.map(Amounts::of_volume).unwrap_or_default()),
            ) {
                Ok(()) => _ = fit.shares.volumes.insert(name.clone(), size),
                Err(excess) => _ = fit.volumes.insert(name.clone(), excess),
            }
        }
        let mut open: Vec<_> = wanted.instances.iter().collect();
        open.sort_by_key(|(bundle, _)| !first.contains(bundle));
        while !open.is_empty() {
            open.retain(|&(bundle, wanted)| {
                let count = fit.shares.instances_of(bundle);
                if count >= *wanted
                    || count == 0 && fit.shares.instances.len() >= QuotaState::BUNDLES_MAX
                {
                    return false;
                }
                let volumes =
                    desired.get(bundle).into_iter().flat_map(|it| &it.requirements.volumes);
                let mut new = volumes.filter(|it| !fit.shares.volumes.contains_key(&it.name));
                let lacking = new.find_map(|it| fit.volumes.get(&it.name).cloned());
                match lacking.map_or_else(|| take(cost(desired, bundle)), Err) {
                    Ok(()) => _ = fit.shares.instances.insert(*bundle, count + 1),
                    Err(excess) => _ = fit.bundles.insert(*bundle, excess),
                }
                !fit.bundles.contains_key(bundle)
            });
        }
        fit
    }
}

/// A quorum read without an answer is repeated after this time. An owner that has lost a claim waits
/// up to this long, so that two owners do not claim together again.
const RETRY_SPAN: Span = Span::secs(1);

/// What an owner remembers of its claim.
#[derive(Clone, Copy, Debug)]
enum Claiming {
    /// There is none, and the next one waits until then.
    NotBefore(Time),
    /// It is part of this decision. A quorum was last read for it at this time.
    Written(Version, Option<Time>),
    /// The ledger has everything that a quorum had after the claim was confirmed.
    Read,
}

/// The owner's side of the quotas of one system.
#[derive(Clone, Debug)]
pub(crate) struct QuotaOwner {
    system: SystemName,
    volume_requests: VolumeRequests,
    claiming: Claiming,
    dice: Dice,
}

impl QuotaOwner {
    /// No other owner may have the same `seed`.
    pub(crate) const fn new(system: SystemName, seed: u64) -> QuotaOwner {
        QuotaOwner {
            system,
            volume_requests: VolumeRequests::new(),
            claiming: Claiming::NotBefore(Time::ZERO),
            dice: Dice(seed),
        }
    }

    /// Gives back what is not needed, and claims what is. `next` is the decision that the changes become
    /// part of, and `requested` are the volumes that operators ask for. Returns the volumes that do
    /// not fit.
    fn share(
        &mut self,
        (now, next): (Time, Version),
        ledger: &Ledger,
        (desired, requested): (&DesiredState, SortedMap<VolumeName, u64>),
        assignment: &mut Assignment,
    ) -> SortedMap<VolumeName, Excess> {
        let room = ledger.room(&self.system);
        if room.is_empty() {
            (assignment.quota, self.claiming) = (None, Claiming::NotBefore(Time::ZERO));
            return SortedMap::new();
        }
        let wanted = Shares::wanted(desired, assignment, requested);
        let mut state = assignment.quota.take().unwrap_or_else(|| {
            // The quota is new. An instance that moves needs a share for its successor.
            let mut state = QuotaState::default();
            for (id, _) in assignment.instances() {
                *state.granted.instances.entry(id.bundle).or_default() += 1;
            }
            state
        });
        state.granted.lower_to(&wanted);
        state.granted.raise_to(&Shares::held(assignment));
        // What one release of a rollout gives back is meant for the other.
        let rollout = assignment.rollout.iter().filter(|it| !it.has_ended());
        let first: Vec<_> = rollout.flat_map(|it| it.old.into_iter().chain([it.new])).collect();
        if !matches!(self.claiming, Claiming::Written(..))
            && let Some(mut claim) = state.claim.take()
            // The claim of an earlier owner is dropped.
            && matches!(self.claiming, Claiming::Read)
        {
            claim.lower_to(&wanted);
            let fit = Fit::new(&room, desired, (&state.granted, &claim), &first);
            let has_lost = !fit.bundles.is_empty() || !fit.volumes.is_empty();
            let pause = if has_lost { 1 + self.dice.draw() % RETRY_SPAN.as_millis() } else { 0 };
            (state.granted, self.claiming) =
                (fit.shares, Claiming::NotBefore(now + Span::millis(pause)));
        }
        let Fit { shares, bundles, volumes } =
            Fit::new(&room, desired, (&state.granted, &wanted), &first);
        let waiting = bundles.into_iter().take(QuotaState::WAITING_MAX).map(|(bundle, excess)| {
            (bundle, (wanted.instances_of(&bundle) - shares.instances_of(&bundle), excess))
        });
        state.waiting = waiting.collect();
        if shares != state.granted && matches!(self.claiming, Claiming::NotBefore(at) if at <= now)
        {
            (state.claim, self.claiming) = (Some(shares), Claiming::Written(next, None));
        }
        assignment.quota = Some(state);
        volumes
    }
}

impl Controller for QuotaOwner {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.volume_requests.clone_from(&requests.volumes);
    }

    fn notify(&mut self, _: &mut Slots, notice: &Notice<'_>) {
        if let Notice::QuorumRead(version) = *notice
            && matches!(self.claiming, Claiming::Written(own, Some(_)) if own == version)
        {
            self.claiming = Claiming::Read;
        }
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let before = slots.assignment.quota.clone();
        let wanted = (
            &slots.desired,
            requested_sizes(&self.volume_requests, &slots.desired, &slots.assignment),
        );
        let time = (slots.now, slots.next_version);
        slots.obstacles.volumes_over_quota =
            self.share(time, &cluster.ledger, wanted, &mut slots.assignment);
        if slots.assignment.quota == before {
            return;
        }
        (slots.has_changed, slots.replan) = (true, true);
        let waiting = |state: Option<QuotaState>| state.map(|it| it.waiting).unwrap_or_default();
        let (before, now) = (waiting(before), waiting(slots.assignment.quota.clone()));
        for bundle in before.keys().filter(|it| !now.contains_key(it)) {
            if !slots.obstacles.unplaced.contains(bundle) {
                slots.publish_about_bundle(*bundle, Decision::AllPlaced);
            }
        }
        for (bundle, (_, excess)) in now.into_iter().filter(|(it, _)| !before.contains_key(it)) {
            slots.publish_about_bundle(bundle, Decision::WaitsForQuota(excess));
        }
    }

    /// Reads a quorum once the claim is confirmed.
    fn act(&mut self, slots: &Slots, _: &ClusterView, confirmed: Version) -> Vec<Effect> {
        match &mut self.claiming {
            Claiming::Written(version, read_at)
                if *version <= confirmed
                    && read_at.is_none_or(|at| slots.now.since(at) >= RETRY_SPAN) =>
            {
                *read_at = Some(slots.now);
                vec![Effect::ReadQuorum(*version)]
            }
            _ => Vec::new(),
        }
    }

    fn due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        slots.next_of(match self.claiming {
            Claiming::NotBefore(at) => Some(at),
            Claiming::Written(_, read_at) => read_at.map(|at| at + RETRY_SPAN),
            Claiming::Read => None,
        })
    }

    fn waits_for_change(&self, slots: &Slots) -> bool {
        !slots.obstacles.volumes_over_quota.is_empty()
            || slots.assignment.quota.as_ref().is_some_and(|it| !it.waiting.is_empty())
    }
}
