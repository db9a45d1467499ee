//! Reads `bundle.conf` into a [`conduct_model::Descriptor`] and reports all mistakes at once.
//!
//! The texts of a bundle and of its configuration are merged ([`Conf`]), old spellings of keys are
//! replaced, and then the values are read key by key. A wrong value is reported with its place, and
//! reading goes on.

mod container;
mod descriptor;
mod docker;
mod document;
mod endpoints;
mod networking;
mod values;
mod volumes;

pub use container::{
    MEMORY_LIMIT_BYTES_MIN, bind_mounts, capabilities, extra_privilege, is_ipc_sysctl,
    is_time_zone_mount, needs_node_users, wants_own_network,
};
pub use docker::{DOCKER_ARGS, docker_host_options};
pub use document::{CONF_SOURCE, CONFIGURATION_SOURCE, Conf, ConfTexts, read};
pub use networking::check_network_name;
pub use values::{ConfKind, Reading, Rules, SECRET_KEYS};
pub use volumes::{IMAGE_VOLUME_PREFIX, VOLUME_KEYS, host_volume_name, volume_name};
