//! Assembles the daemon. `daemon` starts the node and the features, `routes` combines their routes
//! into one table, and `servers` serves them.

mod daemon;
#[doc(hidden)]
pub mod fuzz;
mod routes;
mod runtime;
mod servers;
#[cfg(test)]
mod tests;

pub use crate::runtime::{
    copy_on_write_unavailable_reason, isolation_warning, replication_unavailable_reason,
};
pub use conduct_access::identity::{
    JoinRequest, JoinResponse, Keys, KeysError, check_node_type, missing_names_hint,
};
pub use conduct_access::initial_admin::{create_initial_credentials, is_initial_token_pending};
pub use conduct_admin::nodes::admin::{AdminRequest, Outcome, send_admin_request, wait_for_exit};
pub use conduct_admin::nodes::joining::BootstrapPermit;
pub use conduct_admin::nodes::machine::Machine;
pub use conduct_base::clock::{set_clock_source, wall};
pub use conduct_base::log::{start_log, write_fatal_error};
pub use conduct_base::node_loop::{LoopExit, OrderHandler};
pub use conduct_base::process::{
    EXIT_CONFIG, StopReason, disable_core_dumps, notify_service_manager, stdout,
};
pub use conduct_base::settings::{
    Capacity, ExternalAddress, INGRESS_ROLE, IngressSettings, IsolationMode, LogFormat,
    RESTART_REQUIRED, RemoteUpgrades, Settings, changed_settings,
};
pub use conduct_base::sockets::{CONTROL_SOCKET, Sockets, get_from_daemon};
pub use conduct_base::state_dir::{
    as_owner, create_private_dir, daemon_pid, ensure_not_left, free_bytes, mark_left, read_seeds,
    write_seeds,
};
pub use conduct_storage::images::pull::pull_main;
pub use conduct_traffic::ingress::run_ingress_process;
pub use daemon::{PermanentError, RuntimeFactory, run_embedded_node, run_node};

pub use conduct_admin::upgrades::Upgrades;
pub use conduct_admin::upgrades::files::UpgradeDir;
pub use conduct_admin::upgrades::trial::{
    Handover, LIVENESS_PATH, probe_daemon, report_error, restore_binary, restored_settings,
    roll_back_after_crash,
};
pub use conduct_storage::snapshots::restic::find_restic;
