//! The lease of an instance: [`Lease`] in its shim, and the [`Stamps`] that the daemon shares with all
//! shims. A renewal is one write, and wakes no process.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use conduct_helper::programs::memory_file;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

/// Time from the last contact with a quorum to SIGTERM, and to SIGKILL. Replacements can start
/// earlier, except those of exclusive bundles.
pub(crate) const TERM_MILLIS: u64 = 12_000;
const KILL_MILLIS: u64 = 15_000;

/// A suspended lease can be resumed at any time, and must then end in time.
const LOOK_MILLIS_MAX: u64 = 8_000;

/// A read can meet a write.
const READS_MAX: usize = 3;

/// A file in memory with the last contact of the node with a quorum, in milliseconds since boot. It
/// outlives the daemon.
#[derive(Debug)]
pub(crate) struct Stamps(pub(crate) File);

impl Stamps {
    pub(crate) fn new() -> io::Result<Stamps> {
        memory_file(&[0; 16]).map(Stamps)
    }

    /// The complement shows a reader that it has no parts of two stamps.
    pub(crate) fn write(&self, stamp: u64) -> io::Result<()> {
        self.0.write_all_at([stamp, !stamp].map(u64::to_ne_bytes).as_flattened(), 0)
    }

    /// `None` before the first contact.
    fn read(&self) -> Option<u64> {
        (0..READS_MAX).find_map(|_| {
            let mut halves = [[0; 8]; 2];
            self.0.read_exact_at(halves.as_flattened_mut(), 0).ok()?;
            let [stamp, complement] = halves.map(u64::from_ne_bytes);
            (stamp == !complement).then_some(stamp)
        })
    }
}

#[derive(Debug)]
pub(crate) struct Lease {
    stamp: u64,
    /// Of the latest daemon.
    stamps: Option<Stamps>,
    /// Unlike the time limit of `poll`, it counts the time in which the machine is suspended.
    alarm: TimerFd,
}

impl Lease {
    pub(crate) fn new(stamp: u64) -> nix::Result<Lease> {
        let alarm = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?;
        Ok(Lease { stamp, stamps: None, alarm })
    }

    /// It becomes readable at the [due](Lease::due) time.
    pub(crate) fn alarm(&self, now: u64) -> Option<BorrowedFd<'_>> {
        let at = Expiration::OneShot(Duration::from_millis(self.due(now)).into());
        self.alarm.set(at, TimerSetTimeFlags::TFD_TIMER_ABSTIME).ok()?;
        Some(self.alarm.as_fd())
    }

    /// Ignores older stamps, which can arrive late. The highest number suspends the lease until the next
    /// stamp comes.
    pub(crate) fn renew(&mut self, stamp: u64) {
        self.stamp = if self.stamp == u64::MAX { stamp } else { self.stamp.max(stamp) };
    }

    pub(crate) fn follow(&mut self, stamps: Stamps) {
        self.read_stamps();
        self.stamps = Some(stamps);
    }

    fn read_stamps(&mut self) {
        if let Some(stamp) = self.stamps.as_ref().and_then(Stamps::read) {
            self.renew(stamp);
        }
    }

    pub(crate) fn has_ended(&mut self, now: u64) -> bool {
        self.read_stamps();
        now >= self.stamp.saturating_add(TERM_MILLIS)
    }

    /// When [`Lease::has_ended`] must be called next.
    pub(crate) fn due(&self, now: u64) -> u64 {
        match self.stamp {
            u64::MAX => now + LOOK_MILLIS_MAX,
            stamp => stamp.saturating_add(TERM_MILLIS),
        }
    }

    pub(crate) const fn kill_at(&self) -> u64 {
        self.stamp.saturating_add(KILL_MILLIS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A lease from 1,000 that follows new stamps, as it gets them from a daemon.
    fn following() -> (Stamps, Lease) {
        let stamps = Stamps::new().unwrap();
        let mut lease = Lease::new(1_000).unwrap();
        lease.follow(Stamps(stamps.0.try_clone().unwrap()));
        (stamps, lease)
    }

    #[test]
    fn a_lease_ends_after_the_last_stamp_of_a_daemon_that_is_gone() {
        let (stamps, mut lease) = following();
        assert!(!lease.has_ended(12_999) && lease.has_ended(13_000));
        stamps.write(5_000).unwrap();
        drop(stamps);
        // The next daemon has had no contact yet.
        lease.follow(Stamps::new().unwrap());
        assert!(!lease.has_ended(16_999) && lease.has_ended(17_000));
        assert_eq!(lease.kill_at(), 20_000);
    }

    #[test]
    fn a_suspended_lease_is_looked_at_before_a_resumed_one_can_end() {
        let (stamps, mut lease) = following();
        stamps.write(u64::MAX).unwrap();
        assert!(!lease.has_ended(100_000));
        let next_look = lease.due(100_000);
        stamps.write(99_500).unwrap();
        assert!(!lease.has_ended(next_look));
        assert_eq!(lease.due(next_look), 111_500);
    }
}
