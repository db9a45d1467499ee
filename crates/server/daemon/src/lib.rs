//! Assembles the daemon: `daemon` starts the node and the features, `routes` joins their routes into one
//! table, and `servers` listens.

mod daemon;
#[doc(hidden)]
pub mod fuzz;
mod routes;
mod runtime;
mod servers;
#[cfg(test)]
mod tests;

pub use crate::runtime::{isolation_gap, mirror_gap};
pub use conduct_access::first_login::{create_first_login, is_first_login_pending};
pub use conduct_access::identity::{
    JoinRequest, Keys, KeysError, Welcome, advise_on_names, check_duty,
};
pub use conduct_admin::nodes::admin::{AdminRequest, Outcome, ask_daemon, wait_for_end};
pub use conduct_admin::nodes::joining::BootstrapPermit;
pub use conduct_base::clock::{set_clock_source, wall};
pub use conduct_base::log::{start_log, write_last_error};
pub use conduct_base::node_loop::{Ended, OrderHandler};
pub use conduct_base::process::{
    EXIT_CONFIG, StopReason, forbid_core_dumps, notify_service_manager, stdout,
};
pub use conduct_base::settings::{
    Capacity, ExternalAddress, INGRESS_ROLE, IngressSettings, IsolationMode, LogFormat,
    NEED_RESTART, RemoteUpgrades, Settings, changed_settings,
};
pub use conduct_base::sockets::{CONTROL_SOCKET, Sockets, get_from_daemon};
pub use conduct_base::state_dir::{
    as_owner, create_folder, daemon_pid, free_bytes, mark_left, read_seeds, refuse_left,
    write_seeds,
};
pub use conduct_storage::images::pull::pull_main;
pub use conduct_traffic::ingress::run_ingress_process;
pub use daemon::{Lasting, RuntimeFactory, run_embedded_node, run_node};

pub use conduct_admin::upgrades::Upgrades;
pub use conduct_admin::upgrades::files::ProgramFolder;
pub use conduct_admin::upgrades::trial::{
    ALIVE, Handover, answers, go_back_after_crash, report_error,
};
pub use conduct_storage::snapshots::restic::find_restic;
