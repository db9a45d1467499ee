//! Errors of preparing, starting and stopping instances. Users see them as the reason of a failure.

use std::io;
use std::path::PathBuf;

use conduct_volumes::VolumeError;

pub(crate) type ImageFailure = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    #[error("the archive {0} is not on this node")]
    NoArchive(String),
    #[error("could not unpack the release")]
    Unpack(#[source] ImageFailure),
    #[error("the release cannot be used: {0}")]
    Descriptor(String),
    #[error("this node does not allow {0}: conduct.isolation.host-access is off")]
    HostAccess(String),
    #[error("could not {what} {path}")]
    File { what: &'static str, path: PathBuf, source: io::Error },
    #[error("no port from {first} to {last} is free on {ip}")]
    NoPort { first: u16, last: u16, ip: std::net::IpAddr },
    #[error(
        "port {port} for endpoint {endpoint} is taken by another program; with network = own in bundle.conf, fixed ports never collide"
    )]
    PortTaken { port: u16, endpoint: String },
    #[error(
        "port {port} for endpoint {endpoint} belongs to the daemon; choose another port, or set network = own in bundle.conf"
    )]
    DaemonPort { port: u16, endpoint: String },
    #[error("could not open port {port} for endpoint {endpoint}")]
    PortClosed { port: u16, endpoint: String, source: io::Error },
    #[error("this node cannot run components of type {0}")]
    Kind(&'static str),
    #[error("could not prepare the image of component {component}")]
    Image { component: String, source: ImageFailure },
    #[error("could not start component {component}: {why}")]
    Component { component: String, why: String },
    #[error("{0}; conductd doctor on the node says what isolation needs")]
    Isolation(io::Error),
    #[error(
        "could not create the instance's own network: {0}; run conductd doctor on the node, or set network = host"
    )]
    Network(io::Error),
    #[error("could not set the limits of the instance: {0}; run conductd doctor on the node")]
    Limits(io::Error),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error("{0}")]
    DiskSpace(String),
    #[error("{0}")]
    Secret(String),
    #[error("could not start the instance: {0}")]
    Shim(String),
}

impl RuntimeError {
    pub(crate) fn file(
        what: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| RuntimeError::File { what, path, source }
    }

    pub(crate) fn with_causes(&self) -> String {
        with_causes(self)
    }
}

/// The error and its causes in one line.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut with_causes = error.to_string();
    let mut cause = error.source();
    while let Some(why) = cause {
        with_causes = format!("{with_causes}: {why}");
        cause = why.source();
    }
    with_causes
}
