//! Messages between the daemon and a shim: one JSON document per line, over the shim's socket.
//! Until the start is complete, the daemon writes to the shim's standard input instead.
//!
//! The shim can be older or newer than the daemon. So fields are only ever added, and unknown
//! messages are ignored.

use std::path::{Path, PathBuf};
use std::time::Duration;

use conduct_helper::isolation::IsolationSpec;
use conduct_model::runtime::{ExitStatus, Health, StopStage};
use conduct_model::{ReloadSignal, SortedMap};
use conduct_network::NetworkSpec;
use conduct_volumes::VolumeLock;
use serde::{Deserialize, Serialize};

use crate::container::Runc;
use crate::docker::remove;
use crate::error::with_causes;
use crate::health::Probing;

/// Time limit for a running shim to send its status. A new daemon renews no lease meanwhile, so a shim
/// that hangs must not take all the time of the others.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of a shim, in `shim.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ShimSpec {
    pub(crate) components: Vec<ComponentSpec>,
    pub(crate) environment: SortedMap<String, String>,
    /// `None`: the components have the daemon's rights.
    pub(crate) isolation: Option<IsolationSpec>,
    /// `None`: the components use the node's network.
    #[serde(default)]
    pub(crate) network: Option<NetworkSpec>,
    #[serde(default)]
    pub(crate) volume_locks: Vec<VolumeLock>,
    /// Control groups that hold all components.
    pub(crate) cgroups: Vec<PathBuf>,
    /// Groups that runc creates in other hierarchies.
    #[serde(default)]
    pub(crate) cgroups_aside: Vec<PathBuf>,
    /// The enforced memory limit, for messages.
    #[serde(default)]
    pub(crate) memory_limit_bytes: Option<u64>,
    /// Last contact with a quorum, in milliseconds since boot. `None`: no lease.
    pub(crate) lease_millis: Option<u64>,
    /// Time for the other components to end after a main component has ended.
    pub(crate) grace_millis: u64,
    /// The instance is ready when its start checks have passed, without a start signal.
    #[serde(default)]
    pub(crate) is_ready_without_signal: bool,
    /// Where the shim waits for [`ToShim::Start`]. `None`: the instance has the start gate already.
    #[serde(default)]
    pub(crate) hold: Option<Hold>,
}

/// How far an instance is set up before it gets the start gate. None of its programs runs until then.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Hold {
    /// It has its network and its isolation. Its variables can still change.
    BeforeComponents,
    /// Its containers are created too.
    AfterCreation,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ComponentSpec {
    pub(crate) name: String,
    pub(crate) script: PathBuf,
    /// The start command of a container, if the script has nothing to expand and need not run.
    #[serde(default)]
    pub(crate) fixed_command: Option<Vec<String>>,
    /// The instance ends with this component. `false` for checks.
    pub(crate) main: bool,
    #[serde(default)]
    pub(crate) container: Option<ContainerSpec>,
    /// `None`: SIGTERM.
    #[serde(default)]
    pub(crate) stop_signal: Option<i32>,
    #[serde(default)]
    pub(crate) probers: Vec<ProberSpec>,
    /// It starts when these components run and have passed their start checks.
    #[serde(default)]
    pub(crate) after: Vec<String>,
    /// Hooks run before its stop signal.
    #[serde(default)]
    pub(crate) has_pre_stop: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ProberSpec {
    /// Starts the prober in the isolation. `None`: it needs the daemon's rights to enter a container.
    pub(crate) script: Option<PathBuf>,
    pub(crate) probing: Probing,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ContainerSpec {
    pub(crate) id: String,
    pub(crate) engine: Engine,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Engine {
    /// The helper ends when the container runs. The container's first process becomes a
    /// child of the shim.
    Runc(Runc),
    /// The helper becomes `docker run`, which represents the container.
    Docker(PathBuf),
}

impl ContainerSpec {
    /// Words in front of a command that run it in the container, with its user and variables.
    pub(crate) fn exec_prefix(&self) -> Vec<String> {
        let engine: &[&Path] = match &self.engine {
            Engine::Runc(runc) => &[&runc.program, "--root".as_ref(), &runc.states],
            Engine::Docker(docker) => &[docker],
        };
        let engine = engine.iter().map(|word| word.display().to_string());
        // Behind the dashes, no word of the bundle can be an option of the engine.
        engine.chain(["exec", "--", &self.id].map(str::to_owned)).collect()
    }

    /// Removes the container in any state.
    pub(crate) fn delete(&self) {
        let deleted = match &self.engine {
            Engine::Runc(runc) => runc.delete(&self.id).map_err(|why| with_causes(&why)),
            Engine::Docker(docker) => remove(docker, &self.id).map_err(|why| why.with_causes()),
        };
        if let Err(why) = deleted {
            tracing::warn!(container = self.id, why, "could not remove a container");
        }
    }
}

/// Messages to the shim.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ToShim {
    /// The daemon had contact with a quorum at this time, in milliseconds since boot.
    Lease(u64),
    /// Carries the file with all further renewals: [`Stamps`](crate::lease::Stamps).
    Stamps,
    /// The [`Hold`] is over. `shim.json` has the final variables and the lease now.
    Start,
    /// Stop the instance: its stop signal, then SIGKILL after this many milliseconds.
    Stop(u64),
    /// The instance has sent its start signal. The shim tells the next daemon.
    Started,
    /// Kill the instance because of its `disk-space`, and log this reason.
    OutOfDisk(String),
    /// The file of a secret has changed.
    Reload(ReloadSignal),
    /// Stop all processes for at most this many milliseconds, or until a connection closes.
    Pause(u64),
    /// The machine shuts down, and no daemon has stopped the instance. It gets its own grace period.
    Shutdown,
}

/// Messages to the daemon.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FromShim {
    /// First message on every connection.
    Status {
        pid: u32,
        started: bool,
    },
    Stopping(StopStage),
    ChildOutOfMemory,
    /// The instance is ready without a start signal.
    Started,
    Health(Health),
    /// The names whose checks it passes, as bits.
    Names(u8),
    /// All processes stand still.
    Paused,
}

/// The lines on the shim's standard output.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ShimStart {
    /// The shim has reached its [`Hold`].
    Held,
    Ready {
        pid: u32,
    },
    Failed(String),
}

/// How an instance ended, in `exit.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    pub(crate) status: ExitStatus,
    pub(crate) out_of_memory: bool,
    #[serde(default)]
    pub(crate) out_of_disk: bool,
    pub(crate) at_millis: u64,
    pub(crate) by_lease: bool,
    #[serde(default)]
    pub(crate) by_shutdown: bool,
    /// The instance became ready without a start signal. A short job ends before the daemon connects.
    #[serde(default)]
    pub(crate) was_ready: bool,
    /// Bytes of output that were dropped because of the rate limit or a failed write.
    pub(crate) output_dropped_bytes: u64,
}
