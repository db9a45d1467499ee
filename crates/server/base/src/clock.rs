//! The clocks of this machine, as the node reads them, and a timer that follows them.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use conduct_model::{Now, Time, Wall};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::time::clock_gettime;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;

static SOURCE: OnceLock<fn() -> Now> = OnceLock::new();

/// Replaces the kernel's clocks for all nodes in this process. `source` must advance together with
/// Tokio's clock. Call it at most once, before the first node starts.
pub fn set_clock_source(source: fn() -> Now) {
    SOURCE.set(source).expect("the clock source is set only once");
}

/// The time since the machine was started, including the time that it was suspended: a node notices
/// that it was away. The leases of instances are measured by the same clock.
pub fn time() -> Time {
    if let Some(source) = SOURCE.get() {
        return source().time;
    }
    let since_boot = clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
    let since_boot = since_boot.expect("every Linux has this clock");
    let millis = since_boot.tv_sec() as u64 * 1000 + since_boot.tv_nsec() as u64 / 1_000_000;
    Time::from_millis(millis)
}

/// The date.
pub fn wall() -> Wall {
    if let Some(source) = SOURCE.get() {
        return source().wall;
    }
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH);
    Wall::from_millis(since_1970.unwrap_or_default().as_millis() as u64)
}

pub fn now() -> Now {
    Now { time: time(), wall: wall() }
}

struct Timer(TimerFd);

impl AsRawFd for Timer {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

/// A timer of the kernel. The timers of tokio also wake an idle daemon whenever they are sorted anew.
pub struct Alarm {
    timer: AsyncFd<Timer>,
    set_to: Time,
}

impl Alarm {
    /// For a task of this runtime.
    pub fn new(runtime: &Handle) -> io::Result<Alarm> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let timer = Timer(TimerFd::new(ClockId::CLOCK_BOOTTIME, flags)?);
        let _entered = runtime.enter();
        #[expect(
            unsafe_code,
            reason = "the runtime has to know the descriptor as long as it is open"
        )]
        // SAFETY: a timer has one descriptor from its creation until it is dropped.
        let timer = unsafe { AsyncFd::register_with_interest(timer, Interest::READABLE) }?;
        Ok(Alarm { timer, set_to: Time::NEVER })
    }

    /// Waits until `at`, which may be another time with each call.
    pub async fn wait(&mut self, at: Time) {
        while time() < at {
            if SOURCE.get().is_some() {
                let millis = at.as_millis().saturating_sub(time().as_millis());
                tokio::time::sleep(Duration::from_millis(millis)).await;
                continue;
            }
            if self.set_to != at {
                self.set_to = at;
                self.set();
            }
            let ready = self.timer.readable().await;
            // It may have expired for an earlier time. The count is not read: the next one is reported
            // all the same.
            ready.expect("the runtime lives longer than its tasks").clear_ready();
        }
    }

    fn set(&self) {
        let millis = self.set_to.as_millis();
        let at = TimeSpec::new((millis / 1000) as i64, (millis % 1000) as i64 * 1_000_000);
        let set = self
            .timer
            .get_ref()
            .0
            .set(Expiration::OneShot(at), TimerSetTimeFlags::TFD_TIMER_ABSTIME);
        set.expect("the kernel accepts every time");
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Span;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn an_alarm_ends_at_its_time_and_not_at_one_that_was_given_up() {
        let mut alarm = Alarm::new(&Handle::current()).unwrap();
        let begun = time();
        let early = alarm.wait(begun + Span::millis(20));
        let is_given_up = timeout(Duration::ZERO, early).await.is_err();
        // On a busy machine the time may be over already.
        assert!(is_given_up || time() >= begun + Span::millis(20));
        while time() < begun + Span::millis(40) {
            tokio::task::yield_now().await;
        }
        let late = begun + Span::millis(100);
        alarm.wait(late).await;
        assert!(time() >= late);
        alarm.wait(begun).await;
    }
}
