//! Simulated instances and the behavior of their processes.

use std::ops::Range;
use std::sync::Arc;

use conduct_model::runtime::{Adopted, Descriptor, Exit, ExitStatus, Ports};
use conduct_model::{Replica, RequestId, SortedMap, SpecId, Time, VolumeCopy};

use crate::time::{PerMillion, SimRng, SimTime, millis};

/// Describes how the simulated instances of a spec start, run and exit.
#[derive(Clone, PartialEq, Debug)]
pub struct Behavior {
    /// Time it takes to unpack the archive.
    pub unpack_time: Range<SimTime>,
    pub start: Start,
    /// Time from readiness until the instance exits on its own, and how it exits. `None` if it
    /// keeps running.
    pub exits: Option<(Range<SimTime>, ExitKind)>,
    /// Time the instance takes to exit after SIGTERM, or `None` if it runs until SIGKILL.
    pub stop_time: Option<Range<SimTime>>,
    /// Whether the runtime detects readiness with a health check. Otherwise the instance itself
    /// tells the daemon that it is ready, retrying while the daemon is unavailable.
    pub has_health_check: bool,
    /// Probability that an instance fails to start, regardless of the behavior configured in
    /// `start`.
    pub start_failure_rate: PerMillion,
    pub archive_bytes: u64,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Start {
    /// The instance becomes ready after a delay in the given range.
    Ready(Range<SimTime>),
    /// The instance exits before it becomes ready.
    Exits(Range<SimTime>, ExitStatus),
    NeverReady,
    /// The binary cannot be executed.
    Fails,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExitKind {
    Code(i32),
    OutOfMemory,
}

impl Default for Behavior {
    fn default() -> Behavior {
        Behavior {
            unpack_time: millis(20)..millis(60),
            start: Start::Ready(millis(200)..millis(600)),
            exits: None,
            stop_time: Some(millis(5)..millis(200)),
            has_health_check: false,
            start_failure_rate: PerMillion::NEVER,
            archive_bytes: 2 << 20,
        }
    }
}

impl Behavior {
    /// Randomly picks when an instance becomes ready, and when and how it exits on its own. Both
    /// times are relative to its launch.
    pub(crate) fn sample_lifecycle(
        &self,
        rng: &mut SimRng,
    ) -> (Option<SimTime>, Option<(SimTime, ExitInfo)>) {
        if rng.chance(self.start_failure_rate) {
            let after = millis(rng.in_range(1..500));
            return (
                None,
                Some((after, ExitInfo { status: ExitStatus::Code(1), out_of_memory: false })),
            );
        }

        let ready = match &self.start {
            Start::Ready(after) => rng.duration(after),
            Start::Exits(after, status) => {
                return (
                    None,
                    Some((rng.duration(after), ExitInfo { status: *status, out_of_memory: false })),
                );
            }
            Start::NeverReady | Start::Fails => return (None, None),
        };

        let exit = self.exits.as_ref().map(|(after, kind)| {
            let exited = match kind {
                ExitKind::Code(code) => {
                    ExitInfo { status: ExitStatus::Code(*code), out_of_memory: false }
                }
                ExitKind::OutOfMemory => {
                    ExitInfo { status: ExitStatus::Signal(9), out_of_memory: true }
                }
            };
            (ready + rng.duration(after), exited)
        });
        (Some(ready), exit)
    }

    /// Whether instances become ready and stay ready.
    pub fn is_reliable(&self) -> bool {
        let is_ready = matches!(self.start, Start::Ready(_));
        is_ready && self.exits.is_none() && self.start_failure_rate == PerMillion::NEVER
    }
}

/// An instance's exit status, and whether it was OOM-killed.
#[derive(Clone, Copy)]
pub(crate) struct ExitInfo {
    pub(crate) status: ExitStatus,
    pub(crate) out_of_memory: bool,
}

/// A simulated instance on a machine. Exited instances are retained for a few minutes for the
/// checkers.
#[derive(Clone, Debug)]
pub struct Instance {
    pub node: usize,
    pub spec: SpecId,
    pub descriptor: Arc<Descriptor>,
    pub phase: Phase,
    /// Volume copies that the instance writes to.
    pub volumes: Vec<VolumeCopy>,
    /// Time of the last lease renewal, or `None` without a lease. The supervisor stops the instance
    /// when the lease expires.
    pub lease: Option<Time>,
    /// When to send SIGKILL. Set when the instance's lease expires and the supervisor sends
    /// SIGTERM. Renewing the lease after that does not cancel the kill.
    pub(crate) kill_at: Option<Time>,
    pub(crate) ports: SortedMap<String, Ports>,
    /// PID of the instance's current or most recent process.
    pub(crate) pid: u32,
    /// Generation of the daemon that is preparing the instance. The preparation is aborted if that
    /// daemon exits.
    pub(crate) prepared_by: u32,
    /// Whether the node restarted the instance locally under the same ID.
    pub(crate) is_restarted: bool,
    /// Whether the instance exited because its machine lost power.
    pub(crate) has_lost_power: bool,
    pub forked_at: SimTime,
    pub ready_at: Option<SimTime>,
    /// Whether the instance's supervisor knows that it has started.
    pub(crate) is_ready_known: bool,
    /// Whether one of the instance's secrets has changed since it started.
    pub(crate) is_outdated: bool,
    /// The version of its first secret that the instance was started with.
    pub secret: Option<RequestId>,
    pub replica: Option<Replica>,
    /// Time at which the node's disk lost the instance's record or reverted it to an older version.
    pub(crate) record_lost_at: Option<SimTime>,
    /// Time at which the instance was sent SIGTERM.
    pub stopping_since: Option<SimTime>,
    /// Time at which the instance's last process exited.
    pub exited_at: Option<SimTime>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    Preparing,
    Prepared,
    Launching,
    /// The instance's processes are running. `is_supervised` is false if the supervisor was killed.
    Running {
        is_supervised: bool,
    },
    Exited(Exit),
    /// The runtime no longer tracks the instance. The simulator keeps it only so that the checkers
    /// can inspect it.
    Forgotten,
}

impl Instance {
    pub(crate) fn new(
        node: usize,
        spec: SpecId,
        descriptor: Arc<Descriptor>,
        prepared_by: u32,
    ) -> Instance {
        Instance {
            node,
            spec,
            descriptor,
            phase: Phase::Preparing,
            volumes: Vec::new(),
            lease: None,
            kill_at: None,
            ports: SortedMap::new(),
            pid: 0,
            prepared_by,
            is_restarted: false,
            has_lost_power: false,
            forked_at: SimTime::ZERO,
            ready_at: None,
            is_ready_known: false,
            is_outdated: false,
            secret: None,
            replica: None,
            record_lost_at: None,
            stopping_since: None,
            exited_at: None,
        }
    }

    pub const fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running { .. })
    }

    /// Whether the instance is running but neither ready nor stopping.
    pub const fn is_starting(&self) -> bool {
        self.is_running() && self.ready_at.is_none() && self.stopping_since.is_none()
    }

    pub const fn is_ready(&self) -> bool {
        self.is_running() && self.ready_at.is_some() && self.stopping_since.is_none()
    }

    pub fn has_lease(&self) -> bool {
        self.lease.is_some_and(|stamp| stamp != Time::NEVER)
    }

    pub const fn has_supervisor(&self) -> bool {
        matches!(self.phase, Phase::Running { is_supervised: true })
    }

    /// Returns the state that a restarted daemon learns from the instance's supervisor.
    pub(crate) fn adoption_state(&self) -> Option<Adopted> {
        match self.phase {
            Phase::Preparing | Phase::Forgotten => None,
            Phase::Prepared | Phase::Launching => Some(Adopted::Prepared),
            Phase::Running { .. } => Some(Adopted::Alive {
                pid: self.pid,
                ports: self.ports.clone(),
                started: self.is_ready_known,
                address: None,
            }),
            Phase::Exited(exit) => Some(Adopted::Ended(exit)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_becomes_ready_unless_it_exits_early() {
        let mut rng = SimRng::new(1, "program", 0);
        let mut behavior = Behavior::default();
        let (ready, exit) = behavior.sample_lifecycle(&mut rng);
        assert!(ready.is_some() && exit.is_none() && behavior.is_reliable());

        behavior.start = Start::Exits(millis(1)..millis(2), ExitStatus::Code(0));
        let (ready, exit) = behavior.sample_lifecycle(&mut rng);
        assert!(ready.is_none() && exit.is_some() && !behavior.is_reliable());
    }
}
