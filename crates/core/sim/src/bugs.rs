//! Bugs for tests of the checkers. They are in the driver of the nodes, never in the product, and
//! each breaks a promise that a checker must notice.

use conduct_model::SortedSet;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Bug {
    /// An instance is started on two machines.
    DoubleInstance,
    /// Writes are reported as synced before they are.
    LostWrite,
    /// Two instances of a system are started at once.
    BrokenGate,
    /// The end of an instance is not published.
    StaleEndpoint,
    /// A bundle that was unloaded is loaded again.
    DroppedRemoval,
    /// States are merged in a way that depends on the order.
    OneSidedMerge,
    /// Supervisors ignore their leases.
    EndlessLease,
    /// Supervisors send SIGTERM when a lease ends, and no SIGKILL.
    NoKill,
    /// A command is acknowledged and thrown away.
    LostCommand,
    /// A node sets a higher scale than was asked for.
    WrongScale,
    /// An event is lost on its way to a stream.
    StreamGap,
    /// Instances are reported as ready before they are.
    EarlyReady,
    /// Timeouts use the wall clock.
    WallClockTimeouts,
    /// A machine cannot be reached, although the simulator reports all its links as working.
    SecretCut,
    /// A node without a majority acknowledges commands.
    TwoMajorities,
    /// The final pass of a move copies nothing.
    SkippedFinalPass,
    /// A daemon that starts erases the copies that a restore has replaced.
    ReplacedCopyErased,
    /// The runtime reports the end of an instance when it sends SIGTERM.
    EarlyEnd,
    /// The transport takes the certificate of an agent for that of a core node.
    TrustedAgent,
    /// The runtime sends SIGTERM to every instance that has been ready for 10 s.
    UnaskedStop,
    /// The releases of a project are loaded without their dependencies.
    NoDependencies,
    /// A failed apply stays as it is.
    NoRollback,
    /// A claim ignores the claims of others.
    ForcedClaim,
    /// A floating address has no lifetime, so only its daemon removes it.
    LastingAddress,
    /// A primary that has lost its mirror goes on writing.
    NoFencing,
    /// A mirror confirms writes before they are on its disk.
    UnsyncedMirror,
    /// A mirror counts as in sync as soon as it is connected.
    SkippedResync,
    /// A copy counts as up to date after a reboot.
    UnverifiedPrimary,
}

/// The planted bugs of one simulation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bugs {
    planted: SortedSet<Bug>,
    has_struck: bool,
}

impl Bugs {
    pub(crate) fn plant(&mut self, bug: Bug) {
        self.planted.insert(bug);
    }

    pub(crate) fn has(&self, bug: Bug) -> bool {
        self.planted.contains(&bug)
    }

    /// The same, but true only once.
    pub(crate) fn strikes_once(&mut self, bug: Bug) -> bool {
        self.has(bug) && !std::mem::replace(&mut self.has_struck, true)
    }
}
