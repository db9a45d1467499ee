//! Components of the types `oci-image` and `oci-bundle`, run as containers by `runc` or `crun`.
//!
//! The shim runs the component's start script in the instance's isolation, and beside it the daemon's
//! own binary in the mode `container`. This helper reads the expanded command from the script, writes
//! the container's `config.json`, creates the container and starts it. The container's first process
//! is then a child of the shim.

mod config;
mod devices;
mod granted_mounts;
mod layers;
mod mounts;
mod oci_mounts;
mod plan;
mod prepare;
mod remote;
mod rootfs;
mod runc;
mod smoke_test;

pub use devices::has_named_device;
pub use runc::{ComponentSupport, can_run, detect_component_support};
pub use smoke_test::test_container;

pub(crate) use layers::{Pins, UnpackedLayers};
pub(crate) use plan::{ContainerRoot, Plan};
pub(crate) use prepare::{plan_container, prepare_containers, unpack_images};
pub(crate) use rootfs::test_layers_main;
pub(crate) use runc::{CREATE_MAX, Runc, container_main, exec_process, pre_stop_main};
pub(crate) use smoke_test::test_container_main;
