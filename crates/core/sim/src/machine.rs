//! A machine with its clocks, disk, archives and instances, and the daemon on it.

use std::net::{Ipv4Addr, SocketAddr};

use conduct_model::runtime::ComponentKind;
use conduct_model::{Digest, InstanceId, NodeKey, Now, SortedMap, Time, Wall};
use conduct_node::{Config, Crash, Node, Restored, Settled};
use conduct_state::Summary;

use crate::disk::{Disk, Records};
use crate::folders::VolumeStore;
use crate::instance::{Instance, Phase};
use crate::time::{Dice, Moment, micros};

pub struct Machine {
    /// The settings of every daemon that starts on this machine.
    pub config: Config,
    pub clock: Clock,
    pub disk: Disk,
    pub archives: SortedMap<Digest, Archive>,
    pub(crate) transfers: SortedMap<Digest, Transfer>,
    pub instances: SortedMap<InstanceId, Instance>,
    pub volumes: VolumeStore,
    /// How often the machine was switched on.
    pub(crate) boot: u32,
    pub(crate) last_pid: u32,
    pub is_powered: bool,
    pub daemon: Option<Daemon>,
    /// How many daemons were started here.
    pub generation: u32,
    pub pause: Option<Pause>,
    /// Since when the daemon runs without a pause.
    pub awake_since: Option<Moment>,
    /// When the last fault or request affected the machine or one of its links.
    pub disturbed: Moment,
    /// Whether the node may not know that there is a cluster: it was not in the majority since its
    /// disk was empty.
    pub(crate) is_blank: bool,
    /// The machine has left the cluster for good.
    pub has_left: bool,
    /// How many disks the machine has had.
    pub disks: u32,
    /// When its disk was last replaced, damaged or set back, and the records that it had before.
    pub(crate) lost_records: Option<(Moment, Records)>,
    /// The node has not left quarantine since that loss.
    pub(crate) has_forgotten: bool,
    pub(crate) backup: Option<Records>,
    /// When the disk was first written after the backup.
    pub(crate) written_since_backup: Option<Moment>,
    /// Crashes that the next daemon gets with its start.
    pub(crate) crashes: Vec<Crash>,
    /// The cluster that the first daemon is a member of from its start.
    pub(crate) settled: Option<Settled>,
    /// Bytes on the wire, except archives.
    pub sent_bytes: u64,
    pub(crate) is_lease_check_planned: bool,
    /// The floating address: the boot that has added it, its end, and its lease.
    pub(crate) address: Option<(u32, Moment, conduct_node::HeldLease)>,
    pub(crate) next_port: u16,
    pub(crate) dice: Dice,
}

pub struct Daemon {
    pub node: Node,
    /// When the node's timer is due.
    pub(crate) timer: Moment,
    /// The earliest timer event that is planned.
    pub(crate) planned: Moment,
    pub(crate) since: Moment,
    /// The node skips the record that crashes its readers.
    pub(crate) skips_poison: bool,
    /// The state in which no such record was found.
    pub(crate) harmless: Option<Summary>,
    /// The last view that was made from changes.
    pub(crate) view: Option<Box<conduct_node::View>>,
}

/// The paused part: the daemon alone (SIGSTOP), or the machine with all processes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pause {
    Daemon,
    Machine,
}

/// An archive that was verified when it was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Archive {
    pub bytes: u64,
    pub is_damaged: bool,
}

/// An archive that is being copied to a machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Transfer {
    pub(crate) id: u64,
    /// `None` for a client.
    pub(crate) from: Option<usize>,
}

const CLUSTER_PORT: u16 = 9004;

impl Machine {
    pub(crate) fn new(seed: u64, index: usize) -> Machine {
        let mut dice = Dice::of(seed, "machine", index as u64);
        let mut config = Config::local(key_of(seed, index), address_of(index));
        config.kinds.insert(ComponentKind::Mirror);
        Machine {
            config,
            clock: Clock::new(&mut dice),
            disk: Disk::default(),
            archives: SortedMap::new(),
            transfers: SortedMap::new(),
            instances: SortedMap::new(),
            volumes: VolumeStore::default(),
            boot: 1,
            last_pid: 0,
            is_powered: true,
            daemon: None,
            generation: 0,
            pause: None,
            awake_since: None,
            disturbed: Moment::ZERO,
            is_blank: true,
            has_left: false,
            disks: 1,
            lost_records: None,
            has_forgotten: false,
            backup: None,
            written_since_backup: None,
            crashes: Vec::new(),
            settled: None,
            sent_bytes: 0,
            is_lease_check_planned: false,
            address: None,
            next_port: 0,
            dice,
        }
    }

    pub const fn key(&self) -> NodeKey {
        self.config.key
    }

    /// Whether the daemon runs and is not paused.
    pub const fn is_awake(&self) -> bool {
        self.daemon.is_some() && self.pause.is_none()
    }

    pub fn was_awake_since(&self, since: Moment) -> bool {
        self.awake_since.is_some_and(|awake| awake <= since)
    }

    /// Whether the machine is suspended: its processes exist, but none runs.
    pub fn is_suspended(&self) -> bool {
        self.pause == Some(Pause::Machine)
    }

    pub fn has_good_archive(&self, digest: Digest) -> bool {
        let archive = self.archives.get(&digest);
        archive.is_some_and(|archive| !archive.is_damaged)
    }

    /// Notes that an archive begins to arrive, unless it is already under way.
    pub(crate) fn begin_transfer(&mut self, digest: Digest, transfer: Transfer) -> bool {
        let is_new = !self.transfers.contains_key(&digest);
        if is_new {
            self.transfers.insert(digest, transfer);
        }
        is_new
    }

    /// An instance that the runtime knows.
    pub(crate) fn instance(&self, id: InstanceId) -> Option<&Instance> {
        let instance = self.instances.get(&id);
        instance.filter(|instance| instance.phase != Phase::Forgotten)
    }

    pub(crate) fn instance_mut(&mut self, id: InstanceId) -> Option<&mut Instance> {
        let instance = self.instances.get_mut(&id);
        instance.filter(|instance| instance.phase != Phase::Forgotten)
    }

    pub fn running(&self) -> impl Iterator<Item = (InstanceId, &Instance)> {
        let running = self.instances.iter().filter(|(_, instance)| instance.is_running());
        running.map(|(id, instance)| (*id, instance))
    }

    /// The seed of the next daemon.
    pub(crate) fn next_seed(&self) -> u64 {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&self.key().digest().as_bytes()[8..16]);
        let generation = u64::from(self.generation + 1);
        u64::from_be_bytes(bytes) ^ generation.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// The content of the disk for a daemon that starts now.
    pub(crate) fn restore(&mut self) -> Restored {
        Restored {
            records: self.disk.copy().into_iter().collect(),
            is_incomplete: self.disk.is_marked,
            crashes: self.crashes.clone(),
            settled: self.settled.take(),
        }
    }
}

/// The clocks of a machine. The steady clock starts at any time and is a little fast or slow; the
/// wall clock can show any time.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    offset_millis: u64,
    drift_ppm: i64,
    /// The error of the wall clock.
    pub wall_skew_millis: i64,
}

/// 2026-01-01, when every simulation begins.
pub(crate) const EPOCH_MILLIS: i64 = 1_767_225_600_000;

const MILLION: u64 = 1_000_000;

impl Clock {
    fn new(dice: &mut Dice) -> Clock {
        Clock {
            offset_millis: dice.within(1_000..100_000_000),
            drift_ppm: dice.below(201) as i64 - 100,
            wall_skew_millis: dice.below(21) as i64 - 10,
        }
    }

    pub fn read(&self, now: Moment) -> Now {
        Now { time: self.time(now), wall: self.wall(now) }
    }

    pub(crate) fn time(&self, now: Moment) -> Time {
        Time::from_millis(self.offset_millis + self.counted_millis(now))
    }

    pub(crate) fn wall(&self, now: Moment) -> Wall {
        let millis = EPOCH_MILLIS + self.counted_millis(now) as i64 + self.wall_skew_millis;
        Wall::from_millis(millis.max(0) as u64)
    }

    /// The first moment at which the steady clock shows `time` or more.
    pub(crate) fn when(&self, time: Time) -> Moment {
        if time == Time::NEVER {
            return Moment::NEVER;
        }
        let counted_micros = time.as_millis().saturating_sub(self.offset_millis) * 1_000;
        micros((counted_micros * MILLION).div_ceil(self.rate()))
    }

    /// Exact for simulations of up to two hundred days.
    const fn counted_millis(&self, now: Moment) -> u64 {
        now.as_micros() * self.rate() / MILLION / 1_000
    }

    const fn rate(&self) -> u64 {
        MILLION.saturating_add_signed(self.drift_ppm)
    }
}

/// The key of machine number `index`. Its first two bytes are the number, so that the order of keys
/// is the order of machines.
pub(crate) fn key_of(seed: u64, index: usize) -> NodeKey {
    let mut dice = Dice::of(seed, "key", index as u64);
    let mut bytes = [0; 32];
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&dice.bits().to_be_bytes());
    }
    bytes[..2].copy_from_slice(&(index as u16).to_be_bytes());
    NodeKey::from_digest(Digest::from_bytes(bytes))
}

/// The machine that has this key.
pub(crate) fn index_of(key: NodeKey) -> usize {
    let bytes = key.digest().as_bytes();
    usize::from(u16::from_be_bytes([bytes[0], bytes[1]]))
}

pub fn address_of(index: usize) -> SocketAddr {
    let [_, b, c, d] = (index as u32 + 1).to_be_bytes();
    SocketAddr::from((Ipv4Addr::new(10, b, c, d), CLUSTER_PORT))
}

/// The machine that has this address.
pub(crate) fn index_at(address: SocketAddr) -> Option<usize> {
    let SocketAddr::V4(address) = address else {
        return None;
    };
    match address.ip().octets() {
        [10, b, c, d] => (u32::from_be_bytes([0, b, c, d]) as usize).checked_sub(1),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::mins;

    #[test]
    fn keys_and_addresses_lead_back_to_their_machine() {
        for index in [0, 1, 254, 255, 4_999] {
            assert_eq!(index_of(key_of(7, index)), index);
            assert_eq!(index_at(address_of(index)), Some(index));
        }
        assert!(key_of(7, 1) < key_of(7, 2));
    }

    #[test]
    fn a_timer_is_due_when_the_clock_shows_its_time_and_not_before() {
        for seed in 0..50 {
            let mut dice = Dice::of(seed, "clock", 0);
            let clock = Clock::new(&mut dice);
            for _ in 0..50 {
                let at = micros(dice.below(mins(60).as_micros()));
                let time = Time::from_millis(clock.time(at).as_millis() + dice.below(5_000));
                let due = clock.when(time);
                assert!(clock.time(due) >= time);
                assert!(due == Moment::ZERO || clock.time(due - micros(1)) < time);
            }
        }
    }
}
