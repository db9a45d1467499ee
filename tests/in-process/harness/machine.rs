//! A simulated machine, which tests control through files in the node's state directory.

use std::fs;
use std::path::PathBuf;

use conduct_daemon::Machine;

/// The file with the boot ID. Without it, the machine cannot be rebooted.
pub(crate) const BOOT_ID_FILE: &str = "boot-id";
/// The file that the machine creates instead of rebooting.
pub(crate) const REBOOTING_FILE: &str = "rebooting";

pub(super) struct SimulatedMachine(pub(super) PathBuf);

impl Machine for SimulatedMachine {
    fn boot_id(&self) -> Result<String, String> {
        fs::read_to_string(self.0.join(BOOT_ID_FILE)).map_err(|error| error.to_string())
    }

    fn reboot(&self) -> Result<(), String> {
        fs::write(self.0.join(REBOOTING_FILE), "").map_err(|error| error.to_string())
    }
}
