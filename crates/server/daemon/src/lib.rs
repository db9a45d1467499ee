//! The daemon of a node. Each folder is one feature, with its routes, its tasks and its requests to peers;
//! its `mod.rs` names them in `start`. `base` is below all features. Above them, `daemon` starts them,
//! `routes` joins their routes into one table, and `servers` listens.

mod access;
mod addresses;
mod audit;
mod automation;
mod backups;
mod base;
mod bundles;
mod console;
mod daemon;
mod domains;
#[doc(hidden)]
pub mod fuzz;
mod images;
mod ingress;
mod instances;
mod nodes;
mod observe;

mod projects;
mod rollouts;
mod routes;
mod servers;
mod services;
#[cfg(test)]
mod tests;
mod upgrades;
mod volumes;

pub use access::first_login::{create_first_login, is_first_login_pending};
pub use base::clock::wall;
pub use base::log::{start_log, write_last_error};
pub use base::node_loop::Ended;
pub use base::process::{
    EXIT_CONFIG, StopReason, forbid_core_dumps, notify_service_manager, stdout,
};
pub use base::settings::{
    Capacity, ExternalAddress, INGRESS_ROLE, IngressSettings, IsolationMode, LogFormat,
    NEED_RESTART, RemoteUpgrades, Settings, changed_settings,
};
pub use base::sockets::{CONTROL_SOCKET, Sockets, get_from_daemon};
pub use base::state_dir::{
    as_owner, create_folder, daemon_pid, free_bytes, mark_left, read_seeds, refuse_left,
    write_seeds,
};
pub use daemon::{Lasting, run_node};
pub use images::pull::pull_main;
pub use ingress::run_ingress_process;
pub use instances::runtime::{isolation_gap, mirror_gap};
pub use nodes::admin::{AdminRequest, Outcome, ask_daemon, wait_for_end};
pub use nodes::identity::{JoinRequest, Keys, KeysError, Welcome, advise_on_names, check_duty};
pub use nodes::joining::BootstrapPermit;

pub use upgrades::Upgrades;
pub use upgrades::files::ProgramFolder;
pub use upgrades::trial::{ALIVE, Handover, answers, go_back_after_crash, report_error};
pub use volumes::snapshots::restic::find_restic;
