//! The quota controller, which reserves a project's share of each quota that applies to it.
//!
//! The share is stored in the project's placement record (assignment). New instances and volumes
//! must fit within it. Restarts, replacements and moves need no extra share, so they never wait for
//! quota, even after the quota is lowered.
//!
//! Projects under the same quota can be scheduled by different nodes. To increase a share, a node
//! first writes a tentative reservation (a *claim*) to a quorum. It then reads the other projects'
//! shares and claims from a quorum, and keeps only what still fits. If two nodes do this
//! concurrently, at least one sees the other's claim.

use conduct_model::{BundleId, SortedMap, SystemName, Time, TimeSpan, VolumeName};

use super::interface::{Controller, Effect, Notification};
use super::volumes::requested_sizes;
use crate::assignment::{Assignment, DesiredBundle, DesiredState, Prng, SlotContent, Version};
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::quotas::{Amounts, Excess, Ledger, Quota, QuotaState, Shares};
use crate::requests::{Requests, VolumeRequests};
use crate::slots::Slots;

impl Shares {
    /// Returns how much quota the existing instances and volumes use. An instance that is moving to
    /// another node counts only once.
    fn in_use(assignment: &Assignment) -> Shares {
        let mut used = Shares::default();
        for (id, slot) in assignment.slots() {
            if slot.content != SlotContent::Completed
                && !slot.assigned().is_some_and(|assigned| assigned.moving)
            {
                *used.instances.entry(id.bundle).or_default() += 1;
            }
        }

        for (name, volume) in
            assignment.volumes.iter().filter(|(_, volume)| volume.target_location().is_some())
        {
            let next = volume.operation.as_ref().and_then(|operation| operation.size_bytes);
            let next =
                next.max(volume.replica.as_ref().and_then(|replica| replica.next_size_bytes));
            used.volumes.insert(name.clone(), volume.size_bytes.max(next).unwrap_or(0));
        }
        used
    }

    /// Returns how much quota the project needs to reach its desired state. `requested` holds the
    /// volume sizes that operators have requested.
    fn required(
        desired: &DesiredState,
        assignment: &Assignment,
        requested: SortedMap<VolumeName, u64>,
    ) -> Shares {
        let mut wanted = Shares { instances: SortedMap::new(), volumes: requested };
        for (bundle, desired) in desired {
            let slots =
                assignment.bundles.get(bundle).into_iter().flat_map(|entry| entry.slots.values());
            let completed =
                slots.filter(|slot| slot.content == SlotContent::Completed).count() as u32;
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
                own.entry(key.clone())
                    .and_modify(|current| *current = value.max(*current))
                    .or_insert(value);
            }
        }
        raise(&mut self.instances, &other.instances);
        raise(&mut self.volumes, &other.volumes);
    }

    fn lower_to(&mut self, other: &Shares) {
        fn lower<K: Ord, V: Ord + Copy>(own: &mut SortedMap<K, V>, to: &SortedMap<K, V>) {
            own.retain(|key, current| {
                to.get(key).map(|&value| *current = value.min(*current)).is_some()
            });
        }
        lower(&mut self.instances, &other.instances);
        lower(&mut self.volumes, &other.volumes);
    }

    fn amounts(&self, desired: &DesiredState) -> Amounts {
        let instances = self
            .instances
            .iter()
            .map(|(bundle, count)| instance_cost(desired, bundle).times(*count));
        instances.chain(self.volumes.values().map(|size| Amounts::of_volume(*size))).sum()
    }

    fn len(&self) -> usize {
        self.instances.len() + self.volumes.len()
    }
}

/// Returns the quota cost of one instance. The resources of an unloaded bundle are unknown and
/// count as zero.
fn instance_cost(desired: &DesiredState, bundle: &BundleId) -> Amounts {
    let limit = |entry: &DesiredBundle| entry.requirements.resources.saturating_add(&entry.burst);
    Amounts::of_instance(desired.get(bundle).map(limit).unwrap_or_default())
}

/// Returns how much of a quota is reserved for a project and unavailable to other projects. Covers
/// current usage as well as approved and pending reservations.
pub fn reserved_amounts(desired: &DesiredState, assignment: &Assignment) -> Amounts {
    let mut all = Shares::in_use(assignment);
    for shares in
        assignment.quota.iter().flat_map(|quota| quota.claim.iter().chain([&quota.granted]))
    {
        all.raise_to(shares);
    }
    all.amounts(desired)
}

impl QuotaState {
    /// Maximum number of bundles with a quota share, bounded by the size of an assignment.
    const BUNDLES_MAX: usize = Assignment::SLOTS_MAX / 4;
    const WAITING_MAX: usize = 64;

    /// Estimates how much space the quota state takes in the project's placement record. The result
    /// is an upper bound in slots, where one slot is the size of one instance's entry.
    pub(crate) fn size_in_slots(&self) -> usize {
        let shares = self.claim.as_ref().unwrap_or(&self.granted);
        shares.len() + shares.volumes.len() + self.waiting.len()
    }
}

impl Assignment {
    /// Returns whether the system's quota share covers `volume` at the given size.
    pub(crate) fn has_share_for(&self, volume: &VolumeName, size_bytes: Option<u64>) -> bool {
        let granted = |quota: &QuotaState| quota.granted.volumes.get(volume).copied();
        self.quota.as_ref().is_none_or(|quota| granted(quota) >= Some(size_bytes.unwrap_or(0)))
    }
}

/// The result of allocating quota. Lists the instances and volumes that fit. For each bundle or
/// volume that does not fit, records which limit it exceeds.
struct Allocation {
    shares: Shares,
    bundles: SortedMap<BundleId, Excess>,
    volumes: SortedMap<VolumeName, Excess>,
}

impl Allocation {
    /// Allocates quota to volumes first, then to instances in round-robin order, starting with the
    /// `prioritized` bundles.
    fn new(
        usage: &[(&str, &Quota, Amounts)],
        desired: &DesiredState,
        granted: &Shares,
        wanted: &Shares,
        prioritized: &[BundleId],
    ) -> Allocation {
        let shares = granted.clone();
        let mut own = granted.amounts(desired);
        let mut allocation =
            Allocation { shares, bundles: SortedMap::new(), volumes: SortedMap::new() };
        let mut try_allocate = |additional: Amounts| {
            let mut quotas = usage.iter();
            let excess = quotas
                .find_map(|(name, quota, others)| quota.excess(name, others.plus(own), additional));
            excess.map_or_else(
                || {
                    own = own.plus(additional);
                    Ok(())
                },
                Err,
            )
        };

        for (name, &size) in &wanted.volumes {
            let before = granted.volumes.get(name).copied();
            let is_too_many =
                before.is_none() && allocation.shares.volumes.len() >= Assignment::VOLUMES_MAX;
            if before >= Some(size) || is_too_many {
                continue;
            }
            match try_allocate(
                Amounts::of_volume(size).minus(before.map(Amounts::of_volume).unwrap_or_default()),
            ) {
                Ok(()) => _ = allocation.shares.volumes.insert(name.clone(), size),
                Err(excess) => _ = allocation.volumes.insert(name.clone(), excess),
            }
        }

        let mut pending: Vec<_> = wanted.instances.iter().collect();
        pending.sort_by_key(|(bundle, _)| !prioritized.contains(bundle));
        while !pending.is_empty() {
            pending.retain(|&(bundle, wanted)| {
                let count = allocation.shares.instances_of(bundle);
                if count >= *wanted
                    || count == 0 && allocation.shares.instances.len() >= QuotaState::BUNDLES_MAX
                {
                    return false;
                }

                let volumes =
                    desired.get(bundle).into_iter().flat_map(|entry| &entry.requirements.volumes);
                let mut new =
                    volumes.filter(|volume| !allocation.shares.volumes.contains_key(&volume.name));
                let volume_excess =
                    new.find_map(|volume| allocation.volumes.get(&volume.name).cloned());
                match volume_excess
                    .map_or_else(|| try_allocate(instance_cost(desired, bundle)), Err)
                {
                    Ok(()) => _ = allocation.shares.instances.insert(*bundle, count + 1),
                    Err(excess) => _ = allocation.bundles.insert(*bundle, excess),
                }
                !allocation.bundles.contains_key(bundle)
            });
        }
        allocation
    }
}

/// Retry interval for a quorum read that gets no response. Also the maximum random backoff when two
/// projects try to reserve quota at once, so that they do not collide again.
const RETRY_INTERVAL: TimeSpan = TimeSpan::secs(1);

/// Progress of an owner's attempt to reserve more quota for its system.
#[derive(Clone, Copy, Debug)]
enum ClaimState {
    /// No quota claim is in flight, and the next one must wait until the given time.
    NotBefore(Time),
    /// The request for more quota has been written to the project's placement record. Holds the
    /// version of that record and the time of the last quorum read attempt.
    Written(Version, Option<Time>),
    /// The quota reservation was persisted, and a quorum read then completed. This node therefore
    /// knows how much of the quota the other projects use.
    Read,
}

/// Claims and releases quota shares for one system.
#[derive(Clone, Debug)]
pub(crate) struct QuotaController {
    system: SystemName,
    volume_requests: VolumeRequests,
    claim_state: ClaimState,
    rng: Prng,
}

impl QuotaController {
    /// Creates the controller. `seed` must be unique across owners.
    pub(crate) const fn new(system: SystemName, seed: u64) -> QuotaController {
        QuotaController {
            system,
            volume_requests: VolumeRequests::new(),
            claim_state: ClaimState::NotBefore(Time::ZERO),
            rng: Prng(seed),
        }
    }

    /// Adjusts the project's quota reservation to its current needs. Returns the volumes that
    /// exceed a quota.
    ///
    /// `next` is the version of the placement record that will contain the changes. `requested`
    /// holds the volume sizes that operators have requested.
    fn reconcile_shares(
        &mut self,
        now: Time,
        next: Version,
        ledger: &Ledger,
        desired: &DesiredState,
        requested: SortedMap<VolumeName, u64>,
        assignment: &mut Assignment,
    ) -> SortedMap<VolumeName, Excess> {
        let usage = ledger.usage_by_others(&self.system);
        if usage.is_empty() {
            assignment.quota = None;
            self.claim_state = ClaimState::NotBefore(Time::ZERO);
            return SortedMap::new();
        }

        let wanted = Shares::required(desired, assignment, requested);
        let mut state = assignment.quota.take().unwrap_or_else(|| {
            // The quota is new, so grant all existing instances. A moving instance also needs a
            // share for its replacement.
            let mut state = QuotaState::default();
            for (id, _) in assignment.instances() {
                *state.granted.instances.entry(id.bundle).or_default() += 1;
            }
            state
        });
        state.granted.lower_to(&wanted);
        state.granted.raise_to(&Shares::in_use(assignment));

        // Quota that one release in a rollout frees goes to the other release first.
        let rollout = assignment.active_rollouts();
        let prioritized: Vec<_> =
            rollout.flat_map(|rollout| rollout.old.into_iter().chain([rollout.new])).collect();
        if !matches!(self.claim_state, ClaimState::Written(..))
            && let Some(mut claim) = state.claim.take()
            // Discard claims made by a previous owner.
            && matches!(self.claim_state, ClaimState::Read)
        {
            claim.lower_to(&wanted);
            let allocation = Allocation::new(&usage, desired, &state.granted, &claim, &prioritized);
            let has_lost = !allocation.bundles.is_empty() || !allocation.volumes.is_empty();
            let backoff =
                if has_lost { 1 + self.rng.next_u64() % RETRY_INTERVAL.as_millis() } else { 0 };
            state.granted = allocation.shares;
            self.claim_state = ClaimState::NotBefore(now + TimeSpan::millis(backoff));
        }

        let Allocation { shares, bundles, volumes } =
            Allocation::new(&usage, desired, &state.granted, &wanted, &prioritized);
        let waiting = bundles.into_iter().take(QuotaState::WAITING_MAX).map(|(bundle, excess)| {
            (bundle, (wanted.instances_of(&bundle) - shares.instances_of(&bundle), excess))
        });
        state.waiting = waiting.collect();

        if shares != state.granted
            && matches!(self.claim_state, ClaimState::NotBefore(at) if at <= now)
        {
            state.claim = Some(shares);
            self.claim_state = ClaimState::Written(next, None);
        }
        assignment.quota = Some(state);
        volumes
    }
}

impl Controller for QuotaController {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.volume_requests.clone_from(&requests.volumes);
    }

    fn notify(&mut self, _: &mut Slots, notice: &Notification<'_>) {
        if let Notification::QuorumRead(version) = *notice
            && matches!(self.claim_state, ClaimState::Written(own, Some(_)) if own == version)
        {
            self.claim_state = ClaimState::Read;
        }
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let before = slots.assignment.quota.clone();
        let requested = requested_sizes(&self.volume_requests, &slots.desired, &slots.assignment);
        slots.obstacles.volumes_over_quota = self.reconcile_shares(
            slots.now,
            slots.next_version,
            &cluster.ledger,
            &slots.desired,
            requested,
            &mut slots.assignment,
        );
        if slots.assignment.quota == before {
            return;
        }

        slots.has_changed = true;
        slots.replan = true;
        let waiting =
            |state: Option<QuotaState>| state.map(|quota| quota.waiting).unwrap_or_default();
        let before = waiting(before);
        let after = waiting(slots.assignment.quota.clone());
        for bundle in before.keys().filter(|bundle| !after.contains_key(bundle)) {
            if !slots.obstacles.unplaced.contains(bundle) {
                slots.publish_bundle_event(*bundle, Decision::AllPlaced);
            }
        }
        for (bundle, (_, excess)) in
            after.into_iter().filter(|(bundle, _)| !before.contains_key(bundle))
        {
            slots.publish_bundle_event(bundle, Decision::WaitsForQuota(excess));
        }
    }

    /// Requests a quorum read once a quorum has persisted the quota claim.
    fn collect_effects(
        &mut self,
        slots: &Slots,
        _: &ClusterView,
        confirmed: Version,
    ) -> Vec<Effect> {
        match &mut self.claim_state {
            ClaimState::Written(version, read_at)
                if *version <= confirmed
                    && read_at.is_none_or(|at| slots.now.since(at) >= RETRY_INTERVAL) =>
            {
                *read_at = Some(slots.now);
                vec![Effect::ReadQuorum(*version)]
            }
            _ => Vec::new(),
        }
    }

    fn next_due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        slots.next_deadline(match self.claim_state {
            ClaimState::NotBefore(at) => Some(at),
            ClaimState::Written(_, read_at) => read_at.map(|at| at + RETRY_INTERVAL),
            ClaimState::Read => None,
        })
    }

    fn waits_for_change(&self, slots: &Slots) -> bool {
        !slots.obstacles.volumes_over_quota.is_empty()
            || slots.assignment.quota.as_ref().is_some_and(|quota| !quota.waiting.is_empty())
    }
}
