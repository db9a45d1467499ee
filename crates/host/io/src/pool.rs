//! Admission to shared resources, such as handshakes, uploads and streams. A [`Pool`] gives each
//! [`Source`] a share, and keeps a reserve that less trusted sources cannot take.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use conduct_model::previews;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::tasks::lock;

/// Who a slot is counted against.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Source {
    /// Cluster members and administrators, who may use every slot.
    Trusted,
    /// A project, or the tokens that have the same scopes.
    Team(String),
    /// The previews of a project, or the tokens that can deploy only those.
    Previews(String),
    /// An unauthenticated client. Create it with [`Source::stranger`].
    Stranger(IpAddr),
}

impl Source {
    /// Counts IPv6 clients by /64 prefix, because one host can use every address in it.
    pub fn stranger(ip: IpAddr) -> Source {
        Source::Stranger(match ip.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            ip => ip,
        })
    }

    pub fn project(name: &str) -> Source {
        match previews::split(name) {
            Some((parent, _)) => Source::Previews(parent.to_owned()),
            None => Source::Team(name.to_owned()),
        }
    }

    /// Returns how many reserves the source must leave to others.
    const fn rank(&self) -> usize {
        match self {
            Source::Trusted => 0,
            Source::Team(_) => 1,
            Source::Previews(_) | Source::Stranger(_) => 2,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct PoolLimits {
    pub slots: usize,
    /// Maximum number of slots of one source that is not trusted.
    pub share: usize,
    /// Number of slots that only trusted sources can take. Previews and strangers leave as many
    /// again to teams.
    pub reserve: usize,
}

/// A limited number of slots. Clones share them.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limits: PoolLimits,
    slots: Mutex<Slots>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Slots {
    /// The slots of each source, oldest first, with the signal that displaces their holder.
    held: BTreeMap<Source, BTreeMap<u64, CancellationToken>>,
    used: usize,
    last_id: u64,
}

impl Slots {
    fn count(&self, source: &Source) -> usize {
        self.held.get(source).map_or(0, BTreeMap::len)
    }

    fn remove(&mut self, source: &Source, id: u64) -> Option<CancellationToken> {
        let own = self.held.get_mut(source)?;
        let displaced = own.remove(&id)?;
        if own.is_empty() {
            self.held.remove(source);
        }
        self.used -= 1;
        Some(displaced)
    }

    /// Returns the oldest slot of the largest source that is less trusted than `source`, or equally
    /// trusted and clearly larger. Equal sources would displace each other endlessly, so only a
    /// source without any slot may displace an equal.
    fn find_victim(&self, source: &Source) -> Option<(Source, u64)> {
        let count = self.count(source);
        let own = (source.rank(), count + usize::from(count > 0));
        let largest = self
            .held
            .iter()
            .max_by_key(|(other, slots)| (other.rank(), slots.len(), Reverse(slots.keys().next())));
        let (other, slots) = largest.filter(|(other, slots)| (other.rank(), slots.len()) > own)?;
        Some((other.clone(), *slots.keys().next()?))
    }
}

/// A slot, which is released on drop.
#[derive(Debug)]
pub struct Permit {
    pool: Pool,
    source: Source,
    id: u64,
    displaced: CancellationToken,
}

impl Permit {
    /// Runs `work` in this slot. Returns `None` if [`Pool::displace`] takes the slot first.
    pub async fn run<F: Future>(&self, work: F) -> Option<F::Output> {
        self.displaced.run_until_cancelled(work).await
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        lock(&self.pool.0.slots).remove(&self.source, self.id);
        self.pool.0.released.notify_waiters();
    }
}

impl Pool {
    pub fn new(limits: PoolLimits) -> Pool {
        Pool(Arc::new(Shared { limits, slots: Mutex::default(), released: Notify::new() }))
    }

    pub fn used(&self) -> usize {
        lock(&self.0.slots).used
    }

    /// Returns whether `source` holds its whole share.
    pub fn is_at_share(&self, source: &Source) -> bool {
        self.exceeds_share(&lock(&self.0.slots), source)
    }

    pub fn try_acquire(&self, source: &Source) -> Option<Permit> {
        let mut slots = lock(&self.0.slots);
        let is_admitted = !self.exceeds_share(&slots, source) && self.has_space(&slots, source);
        is_admitted.then(|| self.insert(&mut slots, source))
    }

    pub async fn acquire(&self, source: &Source) -> Permit {
        loop {
            let released = self.0.released.notified();
            if let Some(permit) = self.try_acquire(source) {
                return permit;
            }
            released.await;
        }
    }

    /// Like [`Pool::try_acquire`], but if the pool is full, takes the slot of a larger source. Many
    /// addresses together then cannot lock out another. All holders must use [`Permit::run`].
    pub fn displace(&self, source: &Source) -> Option<Permit> {
        let mut slots = lock(&self.0.slots);
        if self.exceeds_share(&slots, source) {
            return None;
        }
        if !self.has_space(&slots, source) {
            let (victim, id) = slots.find_victim(source)?;
            slots.remove(&victim, id)?.cancel();
        }
        Some(self.insert(&mut slots, source))
    }

    fn exceeds_share(&self, slots: &Slots, source: &Source) -> bool {
        *source != Source::Trusted && slots.count(source) >= self.0.limits.share
    }

    fn has_space(&self, slots: &Slots, source: &Source) -> bool {
        slots.used + self.0.limits.reserve * source.rank() < self.0.limits.slots
    }

    fn insert(&self, slots: &mut Slots, source: &Source) -> Permit {
        slots.used += 1;
        slots.last_id += 1;
        let id = slots.last_id;
        let displaced = CancellationToken::new();
        slots.held.entry(source.clone()).or_default().insert(id, displaced.clone());
        Permit { pool: self.clone(), source: source.clone(), id, displaced }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(pool: &Pool, source: &Source) -> Vec<Permit> {
        std::iter::from_fn(|| pool.try_acquire(source)).collect()
    }

    fn stranger(number: u8) -> Source {
        Source::stranger([192, 0, 2, number].into())
    }

    #[test]
    fn previews_leave_slots_to_teams_and_teams_leave_slots_to_administrators() {
        let pool = Pool::new(PoolLimits { slots: 10, share: 4, reserve: 2 });
        let projects = ["shop~pr-1", "shop~pr-2", "blog~pr-1", "wiki~pr-1", "shop", "blog"];
        let sources = projects.map(Source::project).into_iter().chain([Source::Trusted]);
        let held: Vec<_> = sources.map(|source| fill(&pool, &source)).collect();
        assert_eq!(Vec::from_iter(held.iter().map(Vec::len)), [4, 0, 2, 0, 2, 0, 2]);

        drop(held);
        assert_eq!(fill(&pool, &Source::Trusted).len(), 10);
    }

    #[test]
    fn one_ipv6_network_is_one_source() {
        let [one, same, other] = ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"]
            .map(|ip| Source::stranger(ip.parse().unwrap()));
        assert!(one == same && one != other);
    }

    #[tokio::test]
    async fn a_newcomer_displaces_the_oldest_slot_of_the_largest_source() {
        let pool = Pool::new(PoolLimits { slots: 4, share: 3, reserve: 0 });
        let large = fill(&pool, &stranger(1));
        let _small = fill(&pool, &stranger(2));

        let _new = pool.displace(&stranger(3)).unwrap();
        assert!(large[0].run(std::future::pending::<()>()).await.is_none());
        assert!(large[1].run(async {}).await.is_some());
        assert!((1..=3).all(|number| pool.displace(&stranger(number)).is_none()));

        let _member = pool.displace(&Source::Trusted).unwrap();
        drop(large);
        assert_eq!(pool.used(), 3);
    }

    #[tokio::test]
    async fn many_addresses_with_one_slot_each_cannot_lock_out_another() {
        let pool = Pool::new(PoolLimits { slots: 3, share: 1, reserve: 0 });
        let held = [2, 1, 3].map(|number| pool.try_acquire(&stranger(number)).unwrap());
        assert!(pool.displace(&stranger(4)).is_some());
        assert!(held[0].run(std::future::pending::<()>()).await.is_none());
    }

    #[tokio::test]
    async fn a_waiting_source_gets_a_released_slot() {
        let pool = Pool::new(PoolLimits { slots: 1, share: 1, reserve: 0 });
        let held = fill(&pool, &stranger(1));
        tokio::join!(biased; pool.acquire(&Source::Trusted), async { drop(held) });
    }
}
