//! The instances on machines, and the behaviour of their programs.

use std::ops::Range;
use std::sync::Arc;

use conduct_model::runtime::{Adopted, Descriptor, Exit, ExitStatus, Ports};
use conduct_model::{BundleId, SortedMap, Time, VolumeCopy};

use crate::time::{Dice, Moment, PerMillion, millis};

/// How the instances of a bundle behave.
#[derive(Clone, PartialEq, Debug)]
pub struct Program {
    /// How long unpacking takes.
    pub unpacks: Range<Moment>,
    pub start: Start,
    /// When and how an instance ends by itself after it became ready.
    pub exits: Option<(Range<Moment>, Ending)>,
    /// How long an instance runs on after SIGTERM. `None`: until SIGKILL.
    pub stops: Option<Range<Moment>>,
    /// Whether the runtime checks that an instance is ready. Otherwise the instance reports it to
    /// its node, again and again while the node is away.
    pub is_checked: bool,
    /// The chance that a start fails, whatever `start` says.
    pub start_failures: PerMillion,
    pub archive_bytes: u64,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Start {
    /// The instance is ready after this time.
    Ready(Range<Moment>),
    /// The instance ends before it is ready.
    Exits(Range<Moment>, ExitStatus),
    NeverReady,
    /// The program cannot be executed.
    Fails,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    Code(i32),
    OutOfMemory,
}

impl Default for Program {
    fn default() -> Program {
        Program {
            unpacks: millis(20)..millis(60),
            start: Start::Ready(millis(200)..millis(600)),
            exits: None,
            stops: Some(millis(5)..millis(200)),
            is_checked: false,
            start_failures: PerMillion::NEVER,
            archive_bytes: 2 << 20,
        }
    }
}

impl Program {
    /// When an instance becomes ready, and when and how it ends by itself, both counted from its
    /// launch.
    pub(crate) fn draw_fate(&self, dice: &mut Dice) -> (Option<Moment>, Option<(Moment, Exited)>) {
        if dice.hits(self.start_failures) {
            let after = millis(dice.within(1..500));
            return (None, Some((after, (ExitStatus::Code(1), false))));
        }
        let ready = match &self.start {
            Start::Ready(after) => dice.moment(after),
            Start::Exits(after, status) => {
                return (None, Some((dice.moment(after), (*status, false))));
            }
            Start::NeverReady | Start::Fails => return (None, None),
        };
        let ends = self.exits.as_ref().map(|(after, ending)| {
            let exited = match ending {
                Ending::Code(code) => (ExitStatus::Code(*code), false),
                Ending::OutOfMemory => (ExitStatus::Signal(9), true),
            };
            (ready + dice.moment(after), exited)
        });
        (Some(ready), ends)
    }

    /// Whether instances become ready and stay ready.
    pub fn is_sound(&self) -> bool {
        let is_ready = matches!(self.start, Start::Ready(_));
        is_ready && self.exits.is_none() && self.start_failures == PerMillion::NEVER
    }
}

/// How an instance ended, and whether its memory had run out.
pub(crate) type Exited = (ExitStatus, bool);

/// An instance on a machine. Ended instances are kept for some minutes.
#[derive(Clone, Debug)]
pub struct Instance {
    pub node: usize,
    pub bundle: BundleId,
    pub descriptor: Arc<Descriptor>,
    pub phase: Phase,
    /// The folders that it writes to.
    pub volumes: Vec<VolumeCopy>,
    /// The supervisor ends the instance some time after this stamp. `None`: it has no lease.
    pub lease: Option<Time>,
    /// When the supervisor sends SIGKILL, after it has sent SIGTERM because the lease ran out. A
    /// later stamp does not change that.
    pub(crate) kill_at: Option<Time>,
    pub(crate) ports: SortedMap<String, Ports>,
    /// The pid that the instance has or had.
    pub(crate) pid: u32,
    /// The generation of the daemon that prepares the instance: a preparation ends with its daemon.
    pub(crate) prepared_by: u32,
    /// Its node has started it again by itself.
    pub(crate) is_restarted: bool,
    pub forked: Moment,
    /// When the instance became ready.
    pub ready: Option<Moment>,
    /// Whether the node knows that.
    pub(crate) is_ready_known: bool,
    /// One of its secrets has changed since its start.
    pub(crate) is_outdated: bool,
    /// When the disk of its node lost its record, or got an older one.
    pub(crate) lost_record: Option<Moment>,
    /// When SIGTERM was sent.
    pub stopping: Option<Moment>,
    /// When all processes had ended.
    pub ended: Option<Moment>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    Preparing,
    Prepared,
    Launching,
    /// The instance has processes, and a supervisor unless that was killed.
    Running {
        is_supervised: bool,
    },
    Ended(Exit),
    /// The runtime has forgotten the instance.
    Forgotten,
}

impl Instance {
    pub(crate) fn new(
        node: usize,
        bundle: BundleId,
        descriptor: Arc<Descriptor>,
        prepared_by: u32,
    ) -> Instance {
        Instance {
            node,
            bundle,
            descriptor,
            phase: Phase::Preparing,
            volumes: Vec::new(),
            lease: None,
            kill_at: None,
            ports: SortedMap::new(),
            pid: 0,
            prepared_by,
            is_restarted: false,
            forked: Moment::ZERO,
            ready: None,
            is_ready_known: false,
            is_outdated: false,
            lost_record: None,
            stopping: None,
            ended: None,
        }
    }

    pub const fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running { .. })
    }

    /// Whether the instance has a process, is not ready yet, and was not stopped.
    pub const fn is_starting(&self) -> bool {
        self.is_running() && self.ready.is_none() && self.stopping.is_none()
    }

    pub const fn is_ready(&self) -> bool {
        self.is_running() && self.ready.is_some() && self.stopping.is_none()
    }

    pub fn has_lease(&self) -> bool {
        self.lease.is_some_and(|stamp| stamp != Time::NEVER)
    }

    pub const fn has_supervisor(&self) -> bool {
        matches!(self.phase, Phase::Running { is_supervised: true })
    }

    /// What a daemon learns from the supervisor.
    pub(crate) fn adopted(&self) -> Option<Adopted> {
        match self.phase {
            Phase::Preparing | Phase::Forgotten => None,
            Phase::Prepared | Phase::Launching => Some(Adopted::Prepared),
            Phase::Running { .. } => Some(Adopted::Alive {
                pid: self.pid,
                ports: self.ports.clone(),
                started: self.is_ready_known,
                address: None,
            }),
            Phase::Ended(exit) => Some(Adopted::Ended(exit)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sound_program_becomes_ready_and_one_that_exits_early_does_not() {
        let mut dice = Dice::of(1, "program", 0);
        let mut program = Program::default();
        let (ready, ends) = program.draw_fate(&mut dice);
        assert!(ready.is_some() && ends.is_none() && program.is_sound());
        program.start = Start::Exits(millis(1)..millis(2), ExitStatus::Code(0));
        let (ready, ends) = program.draw_fate(&mut dice);
        assert!(ready.is_none() && ends.is_some() && !program.is_sound());
    }
}
