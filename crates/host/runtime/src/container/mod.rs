//! Runs `oci-image` and `oci-bundle` components as containers with `runc` or `crun`.
//!
//! The instance's shim starts two processes: the component's sandboxed start script, and the daemon
//! binary as the `container` helper. The script expands the start command and passes it to the
//! helper. The helper writes `config.json`, then creates and starts the container. The container's
//! init process is then reparented to the shim.

mod config;
mod devices;
mod granted_mounts;
mod joined;
mod layers;
mod mounts;
mod oci_mounts;
mod plan;
mod prepare;
mod remote;
mod rootfs;
mod runc;
mod smoke_test;

pub use devices::has_device;
pub use runc::{ComponentSupport, can_run, detect_component_support};
pub use smoke_test::test_container;

pub(crate) use layers::{LayerPins, UnpackedLayers};
pub(crate) use plan::{ContainerRoot, Plan};
pub(crate) use prepare::{plan_container, prepare_containers, unpack_images};
pub(crate) use rootfs::test_layers_main;
pub(crate) use runc::{
    CONSOLE_SOCKET, CREATE_TIMEOUT, LOG_VARIABLE, Runc, STDIN_VARIABLE, container_main,
    exec_process, pre_stop_main,
};
pub(crate) use smoke_test::test_container_main;
