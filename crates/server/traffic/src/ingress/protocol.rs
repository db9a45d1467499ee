//! Messages between the daemon, the supervisor of the ingress, and its workers.
//!
//! Each message is one packet of a Unix socket, and can carry one file. What may be large is in such a file,
//! in memory, so the supervisor passes it on without reading it. The three can be of different versions, so
//! messages are only ever added, and unknown ones are skipped.

use std::net::SocketAddr;
use std::path::PathBuf;

use conduct_ingress::{NewCounts, Purpose, TraceSpan};
use conduct_model::{AddressRange, SortedMap, Traffic};
use serde::{Deserialize, Serialize};

/// What a supervisor and its workers are started with. For another one, a new supervisor takes over.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Launch {
    /// Tells builds of `conductd` apart.
    pub(super) program: String,
    pub(super) runs: PathBuf,
    pub(super) range: AddressRange,
    pub(super) settings: conduct_ingress::Settings,
    /// It does not start without these.
    pub(super) ports: SortedMap<SocketAddr, Purpose>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Message {
    /// The first message of a supervisor to whoever connects: the digest of its [`Launch`].
    Hello(String),
    /// The daemon will send routes and take reports from now on.
    Attend,
    /// With a `Routing`. Without instances, the ingress does not wait long for a daemon.
    Routes {
        has_instances: bool,
    },
    /// With a map from names to PEM.
    Certificates,
    /// With `WantedPorts`.
    WantedPorts,
    /// With a listening socket.
    Socket(SocketAddr, Purpose),
    /// With [`OpenPorts`]. It follows the new sockets.
    Ports,
    /// With the file to write to.
    AccessLog,
    Attended(bool),
    /// The worker accepts no more connections, and ends with its last one.
    Retire,
    /// The version of the routes. A worker repeats it as its sign of life.
    Applied(u64),
    /// With a [`Report`].
    Report,
    /// A worker asks for a link to the router. The answer has it, if the router runs.
    RouterLink,
    /// A new supervisor asks for sockets, routes and certificates, which end with `Ports`.
    Inherit,
    /// Then it asks for the workers, and the old one ends.
    TakeOver,
    /// With its channel.
    Worker {
        is_retired: bool,
    },
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct OpenPorts {
    pub(super) open: SortedMap<SocketAddr, Purpose>,
    pub(super) failed: SortedMap<SocketAddr, String>,
}

/// What a worker has seen since its last report.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) counts: NewCounts,
    /// By the id of the bundle.
    pub(super) traffic: SortedMap<String, Traffic>,
    pub(super) spans: Vec<TraceSpan>,
}
