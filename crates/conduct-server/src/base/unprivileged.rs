//! Programs that read what strangers have written, without the daemon's rights.

use std::fs::File;
use std::os::fd::AsRawFd as _;

use nix::unistd::geteuid;
use tokio::process::Command;

/// Their user and group, if the daemon is root. No account and no instance has this id.
pub(crate) const UNPRIVILEGED_ID: u32 = 65_533;

/// Through the open file, the other user needs no access to the folders above the program. It gets only
/// the variables for the network, and ends with its handle.
pub(crate) fn unprivileged(program: &File) -> Command {
    const VARIABLES: [&str; 4] = ["https_proxy", "no_proxy", "ssl_cert_file", "ssl_cert_dir"];
    let is_for_network = |name: &str| VARIABLES.contains(&name.to_lowercase().as_str());
    let variables =
        std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_for_network));
    let mut command = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
    command.env_clear().envs(variables).kill_on_drop(true);
    if geteuid().is_root() {
        command.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
    }
    command
}
