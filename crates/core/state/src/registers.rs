//! Requests of operators: loads, the desired number of instances, and named objects.
//!
//! A request about a bundle refers to the loads that it applies to, and ends with them. So an
//! unload also ends requests that its node did not know, and a new load starts without old
//! requests.

use std::sync::Arc;

use conduct_model::{BundleId, RequestId, SortedSet, Span, Wall};
use serde::Serialize;

use crate::StateError;
use crate::clock::{Reading, Stamp, WriteId, WriterId};
use crate::delta::REMOVES_MAX;
use crate::record::{Draft, OfBundle, RECORD_LOADS_MAX, Rank, Record, RecordKey};
use crate::state::{State, Written};

/// Another load of a bundle with this many loads removes the oldest one.
pub(crate) const LOADS_MAX: usize = 32;

/// At most this many offsets of one bundle are kept one by one.
const OFFSETS_MAX: usize = 1024;

/// A node adds up its older offsets of a bundle when it has more than this many.
pub(crate) const OFFSETS_KEPT: usize = 64;

/// Only offsets older than this are added up: until then a client may repeat the request elsewhere.
const OFFSET_REPEATED_WITHIN: Span = Span::secs(600);

const _: () = assert!(LOADS_MAX <= RECORD_LOADS_MAX && OFFSETS_MAX * 2 < REMOVES_MAX);

/// How many instances of a bundle should run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scale {
    /// The last absolute number plus all later offsets, at least 0.
    pub desired: u32,
    /// The sum of the offsets.
    pub offsets: i64,
    /// The record of the absolute number, unless there are only offsets.
    pub record: Option<Arc<Record>>,
}

impl State {
    /// The loads of a bundle.
    pub fn loads(&self, bundle: BundleId) -> &[Arc<Record>] {
        self.store.about(&RecordKey::Bundle(bundle, OfBundle::Load))
    }

    /// Loads a bundle. Each load is a record of its own, so an unload keeps loads that its node
    /// does not know.
    pub fn load<T: Serialize + Send + Sync + 'static>(
        &mut self,
        clock: Reading,
        bundle: BundleId,
        details: T,
    ) -> Result<Written, StateError> {
        let key = RecordKey::Bundle(bundle, OfBundle::Load);
        let oldest = self.surplus_load(bundle)?;
        let rank = self.stamped(clock, &key);
        let draft = Draft::new(key, rank, details);
        self.write(Some(draft), oldest.into_iter().collect())
    }

    /// The load that the next one replaces: the oldest, but not the only load of a request.
    /// Otherwise loading a bundle again and again would one day stop its instances.
    fn surplus_load(&self, bundle: BundleId) -> Result<Option<WriteId>, StateError> {
        let loads = self.loads(bundle);
        if loads.len() < LOADS_MAX {
            return Ok(None);
        }
        let needs = |load: WriteId, request: &Arc<Record>| {
            let mut others = request.loads().iter().filter(|other| **other != load);
            !others.any(|other| self.store.contains(*other))
        };
        let is_needed = |load: WriteId| {
            let requests = self.store.dependents(load);
            let mut requests = requests.filter_map(|id| self.store.get(id));
            requests.any(|request| needs(load, request))
        };
        let unneeded = loads.iter().filter(|load| !is_needed(load.id()));
        let oldest = unneeded.min_by_key(|load| (load.rank(), load.id()));
        match oldest {
            None if loads.len() >= RECORD_LOADS_MAX => {
                Err(StateError::Full("loads", RECORD_LOADS_MAX))
            }
            oldest => Ok(oldest.map(|load| load.id())),
        }
    }

    /// Removes the loads that this node knows, and the requests that apply only to them.
    pub fn unload(&mut self, bundle: BundleId) -> Result<Written, StateError> {
        self.remove(&RecordKey::Bundle(bundle, OfBundle::Load))?
            .ok_or(StateError::NotLoaded(bundle))
    }

    /// Sets the desired number of instances. This replaces the known offsets, and offsets that are
    /// still unknown here will not count.
    pub fn set_scale<T: Serialize + Send + Sync + 'static>(
        &mut self,
        clock: Reading,
        bundle: BundleId,
        desired: u32,
        details: T,
    ) -> Result<Written, StateError> {
        let mut draft = self.request(clock, bundle, OfBundle::Scale, details)?;
        draft.amount = i64::from(desired);
        let known = self.store.about(&draft.key).iter();
        let replaced = known.chain(self.offsets(bundle)).take(REMOVES_MAX);
        let replaced = replaced.map(|record| record.id()).collect();
        self.write(Some(draft), replaced)
    }

    /// Changes the desired number of instances. `None` if this request was counted before.
    pub fn offset(
        &mut self,
        clock: Reading,
        bundle: BundleId,
        request: RequestId,
        by: i32,
    ) -> Result<Option<Written>, StateError> {
        let part = OfBundle::Offset(request);
        if self.get(&RecordKey::Bundle(bundle, part)).is_some() {
            return Ok(None);
        }
        if self.offsets(bundle).count() >= OFFSETS_MAX {
            return Err(StateError::Full("offsets", OFFSETS_MAX));
        }
        let mut draft = self.request(clock, bundle, part, ())?;
        draft.amount = i64::from(by);
        draft.base = self.scale_stamp(bundle);
        self.put(draft).map(Some)
    }

    /// The requests that changed the desired number of instances, one by one.
    pub fn offset_requests(&self, bundle: BundleId) -> impl Iterator<Item = RequestId> {
        self.offsets(bundle).filter_map(|offset| match offset.key() {
            RecordKey::Bundle(_, OfBundle::Offset(request)) => Some(*request),
            _ => None,
        })
    }

    /// `None` if no instances were requested, or the bundle is not loaded.
    pub fn scale(&self, bundle: BundleId) -> Option<Scale> {
        let record = self.get(&RecordKey::Bundle(bundle, OfBundle::Scale)).cloned();
        let stamp = record.as_ref().and_then(|record| record.stamp());
        let mut asked = record.is_some();
        let mut offsets = 0i64;
        for offset in self.offsets(bundle) {
            // A client may have sent the same request through two nodes: it counts once.
            let counts = match offset.key() {
                RecordKey::Bundle(_, OfBundle::OffsetSum(_)) => self.store.counts(offset),
                key => self.get(key) == Some(offset),
            };
            if counts && offset.base() == stamp {
                offsets = offsets.saturating_add(offset.amount());
                asked = true;
            }
        }
        let absolute = record.as_ref().map_or(0, |record| record.amount());
        let desired = absolute.saturating_add(offsets).clamp(0, i64::from(u32::MAX));
        asked.then_some(Scale { desired: desired as u32, offsets, record })
    }

    /// Whether a request counts: one of its loads exists, and no concurrent request replaced it.
    pub fn is_in_force(&self, request: &Record) -> bool {
        match request.key() {
            RecordKey::Bundle(bundle, OfBundle::Offset(_) | OfBundle::OffsetSum(_)) => {
                self.store.counts(request) && request.base() == self.scale_stamp(*bundle)
            }
            key => self.get(key).is_some_and(|read| **read == *request),
        }
    }

    /// Replaces older offsets that were requested through this node by their sum. `None` if there
    /// are few. Only their own writer sums them up, so none is lost and none counts twice.
    pub fn add_up_offsets(
        &mut self,
        now: Wall,
        bundle: BundleId,
    ) -> Result<Option<Written>, StateError> {
        let base = self.scale_stamp(bundle);
        let own = |r: &&Arc<Record>| r.id().writer == self.writer && r.base() == base;
        let own: Vec<&Arc<Record>> = self.offsets(bundle).filter(own).collect();
        let is_sum = |r: &Record| matches!(r.key(), RecordKey::Bundle(_, OfBundle::OffsetSum(_)));
        if own.iter().filter(|record| !is_sum(record)).count() <= OFFSETS_KEPT {
            return Ok(None);
        }
        let is_old = |stamp: Stamp| {
            let age = now.as_millis().saturating_sub(stamp.hlc.wall().as_millis());
            age > OFFSET_REPEATED_WITHIN.as_millis()
        };
        let is_ripe = |r: &Record| {
            !is_sum(r) && r.stamp().is_some_and(is_old) && self.store.about(r.key()).len() == 1
        };
        let Some(first) = own.iter().find(|record| is_ripe(record)) else {
            return Ok(None);
        };
        // Requests for other loads end with those loads, so they are not part of this sum.
        let together =
            own.iter().filter(|r| r.loads() == first.loads() && (is_sum(r) || is_ripe(r)));
        let loads = first.loads().to_vec();
        let (mut amount, mut replaced) = (0i64, SortedSet::new());
        for record in together {
            amount = amount.saturating_add(record.amount());
            replaced.insert(record.id());
        }
        let key = RecordKey::Bundle(bundle, OfBundle::OffsetSum(self.writer));
        let rank = self.stamped(Reading::Own(now), &key);
        let draft = Draft { amount, base, loads, ..Draft::new(key, rank, ()) };
        self.write(Some(draft), replaced).map(Some)
    }

    /// Sets a value. Of all values the latest counts, whichever node set it.
    pub fn set<T: Serialize + Send + Sync + 'static>(
        &mut self,
        clock: Reading,
        key: RecordKey,
        value: T,
    ) -> Result<Written, StateError> {
        let rank = self.stamped(clock, &key);
        self.put(Draft::new(key, rank, value))
    }

    /// Replaces the record that counts for a key by one with the same meaning. It keeps its stamp, so
    /// a value that another node sets at the same moment wins. `None` if the key has no record.
    pub fn recode<T: Serialize + Send + Sync + 'static>(
        &mut self,
        key: RecordKey,
        value: T,
    ) -> Result<Option<Written>, StateError> {
        let rank = self.get(&key).map(|record| record.rank());
        rank.map(|rank| self.put(Draft::new(key, rank, value))).transpose()
    }

    /// Removes a request that a concurrent one replaced. Otherwise it could return when a node with
    /// a slow clock replaces the winner. A request that may outlive the winner, because of a load
    /// that only the request applies to, stays.
    pub fn withdraw(
        &mut self,
        lost: WriteId,
        winner: WriteId,
    ) -> Result<Option<Written>, StateError> {
        let (Some(lost), Some(winner)) = (self.record(lost), self.record(winner)) else {
            return Ok(None);
        };
        let mut loads = lost.loads().iter();
        if !loads.all(|load| winner.loads().contains(load)) {
            return Ok(None);
        }
        let lost = SortedSet::from([lost.id()]);
        self.write(None, lost).map(Some)
    }

    /// A request for all loads of a bundle that this node knows.
    fn request<T: Serialize + Send + Sync + 'static>(
        &mut self,
        clock: Reading,
        bundle: BundleId,
        part: OfBundle,
        details: T,
    ) -> Result<Draft, StateError> {
        let loads = self.loads(bundle).iter().take(RECORD_LOADS_MAX);
        let loads: Vec<WriteId> = loads.map(|load| load.id()).collect();
        if loads.is_empty() {
            return Err(StateError::NotLoaded(bundle));
        }
        let key = RecordKey::Bundle(bundle, part);
        let rank = self.stamped(clock, &key);
        Ok(Draft { loads, ..Draft::new(key, rank, details) })
    }

    /// A stamp later than all known stamps of a key.
    fn stamped(&mut self, clock: Reading, key: &RecordKey) -> Rank {
        let known = self.store.about(key).iter();
        let replaces = known.filter_map(|record| record.stamp()).map(|s| s.hlc).max();
        let salt = self.version() + 1;
        let hlc = self.clock.issue(clock, replaces, salt);
        Rank::Stamped(Stamp { hlc, node: self.me })
    }

    /// All offsets of a bundle, whichever absolute number they belong to.
    pub(crate) fn offsets(&self, bundle: BundleId) -> impl Iterator<Item = &Arc<Record>> {
        let first = OfBundle::Offset(RequestId::from_u128(0));
        let last = OfBundle::OffsetSum(WriterId::from_u64(u64::MAX));
        let of = |part| RecordKey::Bundle(bundle, part);
        self.store.between(&of(first), &of(last)).iter()
    }

    fn scale_stamp(&self, bundle: BundleId) -> Option<Stamp> {
        let scale = self.get(&RecordKey::Bundle(bundle, OfBundle::Scale));
        scale.and_then(|record| record.stamp())
    }
}
