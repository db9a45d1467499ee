//! What the servers in the relay share: the directory, and access to the router.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use conduct_helper::channel::{Channel, unpack};
use conduct_io::tasks::lock;
use conduct_model::Transport;
use socket2::Socket;
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

use crate::directory::{Directory, DirectoryDelta};
use crate::plan::Setup;
use crate::relay::lookups::FailedLookups;
use crate::relay::protocol::FileRequest;

pub(crate) struct Context {
    /// The connections and queries that must finish before a replaced relay exits.
    pub(crate) tasks: TaskTracker,
    pub(crate) failed_lookups: Mutex<FailedLookups>,
    directory: Mutex<Arc<Directory>>,
    router: Channel,
    /// Requests that await the router's response, oldest first. The socket buffers limit their
    /// number.
    pending: Mutex<VecDeque<oneshot::Sender<io::Result<File>>>>,
}

impl Context {
    pub(crate) fn new(setup: Setup, router: Channel) -> Context {
        let directory = Mutex::new(Arc::new(Directory::empty(setup)));
        let (tasks, failed_lookups, pending) = Default::default();
        Context { tasks, failed_lookups, directory, router, pending }
    }

    pub(crate) fn directory(&self) -> Arc<Directory> {
        Arc::clone(&lock(&self.directory))
    }

    pub(crate) fn update_directory(&self, delta: DirectoryDelta) {
        Arc::make_mut(&mut lock(&self.directory)).apply(delta);
    }

    /// Returns a socket in the container network, whose peer sees `source` if that is given. The
    /// sockets that the relay creates itself are in the host network namespace.
    pub(crate) async fn container_socket(
        &self,
        transport: Transport,
        source: Option<SocketAddr>,
    ) -> io::Result<Socket> {
        let file = self.request(FileRequest::Socket(transport, source)).await?;
        Ok(OwnedFd::from(file).into())
    }

    pub(crate) async fn resolv_conf(&self) -> io::Result<String> {
        unpack(self.request(FileRequest::ResolvConf).await?)
    }

    async fn request(&self, request: FileRequest) -> io::Result<File> {
        let (reply, response) = oneshot::channel();
        self.router.send(&request, None).await?;
        // The relay has one thread, so no other task runs between sending and queueing.
        lock(&self.pending).push_back(reply);
        response.await.map_err(io::Error::other)?
    }

    /// Delivers the router's responses to the waiting requests, until the router exits.
    pub(crate) async fn deliver_responses(&self) {
        loop {
            // At the open file limit, a response loses its descriptor. That fails only its request.
            let received = self.router.receive::<Result<(), String>>().await;
            let Some(reply) = lock(&self.pending).pop_front() else { return };
            let file = received.and_then(|(result, file)| {
                result.map_err(io::Error::other)?;
                Ok(file.ok_or(ErrorKind::InvalidData)?)
            });
            // Sending only fails if the request was canceled.
            let _ = reply.send(file);
        }
    }
}
