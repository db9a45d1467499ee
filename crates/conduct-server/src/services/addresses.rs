//! Leads connections to service addresses to an instance on any node. [`targets`] decides which
//! instances a caller may reach by a name.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use conduct_model::{InstanceId, NodeKey, SystemName};
use conduct_net::{Net, Sender};
use conduct_node::{BundleView, Descriptor, Endpoint, InstanceState, InstanceView, Status, View};
use conduct_routing::{Candidate, balance};
use conduct_runtime::{DOMAIN, Destination, Runtime, ServiceCall, ServiceListener, ServiceRequest};
use conduct_tasks::{spawn_once, supervise};
use nix::libc::linger;
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{setsockopt, sockopt};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use crate::base::app::App;
use crate::base::node::{NodeHandle, random_id};
use crate::base::peer_access::Need;
use crate::base::peers::{ByteStream, StreamRequest, open_stream};
use crate::services::locator::service_endpoints;

/// How long a connection waits for an instance that accepts it. A lost one is replaced in this time.
const WAIT_TIME_MAX: Duration = Duration::from_secs(10);
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(5);
/// The pause after all instances have been tried doubles from the first to the second of these.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
const BUFFER_BYTES: usize = 32 * 1024;
/// A connection takes up to three of the daemon's files. The rest is left for its other work.
const FILES_PER_CONNECTION: u64 = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Target {
    instance: InstanceId,
    node: NodeKey,
    /// The port that the program binds.
    port: u16,
}

fn find_instance(view: &View, id: InstanceId) -> Option<(&Descriptor, &InstanceView)> {
    view.bundles.values().find_map(|it| it.descriptor.as_deref().zip(it.instances.get(&id)))
}

/// The bundles of the caller's system with this host name.
fn hosts<'v>(view: &'v View, caller: &Descriptor, name: &str) -> Vec<&'v BundleView> {
    let is_meant = |it: &Descriptor| {
        it.system.name == caller.system.name
            && it.hostnames.iter().any(|own| own.eq_ignore_ascii_case(name))
    };
    view.serving_bundles().filter(|it| it.descriptor.as_deref().is_some_and(is_meant)).collect()
}

/// The endpoints that a caller means by a service name.
fn services<'v>(
    view: &'v View,
    caller: &Descriptor,
    name: &str,
) -> Vec<(&'v BundleView, &'v str, &'v Endpoint)> {
    if let Some(name) = name.strip_suffix(DOMAIN) {
        return service_endpoints(view, name);
    }
    // Without these limits any bundle could be `example.com` for all, or the `db` of a system that has
    // not loaded its own at the moment.
    let is_meant = |it: &Descriptor| {
        !name.contains('.') && (caller.hostnames.is_empty() || it.system.name == caller.system.name)
    };
    let mut endpoints = service_endpoints(view, name);
    endpoints.retain(|(bundle, ..)| bundle.descriptor.as_deref().is_some_and(is_meant));
    endpoints
}

fn name_exists(view: &View, caller: &Descriptor, name: &str) -> bool {
    !hosts(view, caller, name).is_empty() || !services(view, caller, name).is_empty()
}

/// `None` if the caller may reach nothing there, even when more instances run.
fn targets(view: &View, caller: &Descriptor, destination: &Destination) -> Option<Vec<Target>> {
    let target = |(id, it): (&InstanceId, &InstanceView), port| Target {
        instance: *id,
        node: it.node,
        port,
    };
    let (name, port) = match destination {
        Destination::Name { name, port } => (name, *port),
        Destination::HostPort(address) => {
            let all = view.bundles.values().flat_map(|it| &it.instances);
            return all.filter(|(_, it)| it.host == Some(address.ip())).find_map(|(id, it)| {
                let ports = it.endpoints.values().find(|ports| ports.host == address.port())?;
                (ports.host != 0).then(|| vec![target((id, it), ports.bind)])
            });
        }
    };
    let hosts = hosts(view, caller, name);
    if !hosts.is_empty() {
        let all = || hosts.iter().flat_map(|it| &it.instances);
        // Some programs become ready only after they, or a job of their system, have called them.
        let has_ready = all().any(|(_, it)| it.active);
        let usable = all()
            .filter(|(_, it)| it.active || (!has_ready && it.state == InstanceState::Starting));
        return Some(usable.map(|it| target(it, port)).collect());
    }
    let mut endpoints = services(view, caller, name);
    endpoints.retain(|(_, _, it)| it.protocol != "udp" && [0, port].contains(&it.bind_port));
    let ready = endpoints.iter().flat_map(|(bundle, endpoint, _)| {
        let ready = bundle.instances.iter().filter(|(_, it)| it.active);
        ready.filter_map(|(id, it)| Some(target((id, it), it.endpoints.get(*endpoint)?.bind)))
    });
    (!endpoints.is_empty()).then(|| ready.collect())
}

pub(crate) struct ServiceAddresses {
    node: NodeHandle,
    net: Net,
    runtime: Runtime,
    connections: Arc<Semaphore>,
    /// One system gets half of the connections, so that it cannot lock out the others.
    share_max: usize,
    shares: Mutex<BTreeMap<SystemName, Arc<Semaphore>>>,
    /// Open connections from this node to each instance.
    loads: Mutex<BTreeMap<InstanceId, usize>>,
}

enum Connection {
    Local(TcpStream),
    Remote(NodeKey, ByteStream),
}

/// Counts as a connection to its target until it is dropped.
struct Reservation<'a>(&'a ServiceAddresses, Target);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut loads = self.0.loads();
        if let Some(load @ 2..) = loads.remove(&self.1.instance) {
            loads.insert(self.1.instance, load - 1);
        }
    }
}

impl ServiceAddresses {
    pub(crate) fn start(
        listener: ServiceListener,
        node: NodeHandle,
        net: Net,
        runtime: Runtime,
    ) -> anyhow::Result<Arc<ServiceAddresses>> {
        let (files_max, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
        let connections = Arc::new(Semaphore::new((files_max / FILES_PER_CONNECTION) as usize));
        let addresses = Arc::new(ServiceAddresses {
            node,
            net,
            runtime,
            share_max: connections.available_permits() / 2,
            shares: Mutex::default(),
            connections,
            loads: Mutex::default(),
        });
        let state = (Arc::clone(&addresses), Arc::new(listener));
        supervise("service-addresses", state, |(it, listener)| it.accept_calls(listener));
        Ok(addresses)
    }

    async fn accept_calls(self: Arc<Self>, listener: Arc<ServiceListener>) {
        self.node.settled().await;
        while let Ok(permit) = Arc::clone(&self.connections).acquire_owned().await {
            let (call, addresses) = (listener.accept().await, Arc::clone(&self));
            if self.connections.available_permits() == 0 {
                tracing::warn!(
                    "connections to services have to wait; raise the daemon's limit of open files"
                );
            }
            spawn_once("service-call", async move {
                if let Err(error) = addresses.serve_call(call).await {
                    tracing::debug!("connection to a service ended early: {error:#}");
                }
                drop(permit);
            });
        }
    }

    async fn serve_call(&self, call: ServiceCall) -> anyhow::Result<()> {
        let (caller, request) = call.request().await?;
        let (destination, socket, share) = {
            let view = self.node.latest_view();
            let (bundle, _) =
                find_instance(&view, caller).context("the caller is not known yet")?;
            match request {
                ServiceRequest::Resolve(name) => {
                    return Ok(call.resolve(name_exists(&view, bundle, &name))?);
                }
                ServiceRequest::Connect(destination, socket) => {
                    (destination, socket, self.take_share(bundle))
                }
            }
        };
        let Some(_share) = share else { return Ok(call.refuse()?) };
        match self.connect(caller, &destination).await {
            Ok((Connection::Local(target), _reservation)) => {
                drop(socket);
                Ok(call.hand_over(target).await?)
            }
            Ok((Connection::Remote(peer, stream), _reservation)) => {
                call.take_over()?;
                self.copy(TcpStream::from_std(socket)?, peer, stream).await
            }
            Err(error) => {
                call.refuse()?;
                Err(error
                    .context(format!("could not connect {} to {destination:?}", caller.short())))
            }
        }
    }

    fn take_share(&self, caller: &Descriptor) -> Option<OwnedSemaphorePermit> {
        let system = &caller.system.name;
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        shares.retain(|_, share| share.available_permits() < self.share_max);
        let share = shares
            .entry(system.clone())
            .or_insert_with(|| Arc::new(Semaphore::new(self.share_max)));
        let permit = Arc::clone(share).try_acquire_owned().ok()?;
        if share.available_permits() == 0 {
            tracing::warn!(%system, "more connections to services are refused; raise the daemon's limit of open files");
        }
        Some(permit)
    }

    /// No byte has been sent yet, so every instance can be tried.
    async fn connect(
        &self,
        caller: InstanceId,
        destination: &Destination,
    ) -> anyhow::Result<(Connection, Reservation<'_>)> {
        let (deadline, mut pause) = (Instant::now() + WAIT_TIME_MAX, RETRY_PAUSE_MIN);
        let (mut tried, mut last_error) = (Vec::new(), anyhow::anyhow!("no instance is ready"));
        while Instant::now() < deadline {
            let view = self.node.latest_view();
            let (bundle, _) = find_instance(&view, caller).context("the caller has ended")?;
            let mut targets = targets(&view, bundle, destination)
                .context("no service has this address and port")?;
            targets.retain(|it| !tried.contains(it));
            let Some(reservation) = self.reserve(view.node, &targets) else {
                tried.clear();
                sleep(pause).await;
                pause = (pause * 2).min(RETRY_PAUSE_MAX);
                continue;
            };
            tried.push(reservation.1);
            match self.connect_to(reservation.1, caller, destination).await {
                Ok(connection) => return Ok((connection, reservation)),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    fn reserve(&self, here: NodeKey, targets: &[Target]) -> Option<Reservation<'_>> {
        // With one counter for all services, calls that alternate between two would not be spread.
        let turn = random_id().as_u128() as usize;
        let mut loads = self.loads();
        let candidate = |it: &Target| Candidate {
            is_near: it.node == here,
            load: loads.get(&it.instance).copied().unwrap_or(0),
        };
        let target = targets[balance(&targets.iter().map(candidate).collect::<Vec<_>>(), turn)?];
        *loads.entry(target.instance).or_default() += 1;
        Some(Reservation(self, target))
    }

    async fn connect_to(
        &self,
        target: Target,
        caller: InstanceId,
        destination: &Destination,
    ) -> anyhow::Result<Connection> {
        let Target { instance, node, port } = target;
        if node == self.node.latest_view().node {
            return Ok(Connection::Local(self.runtime.connect_from_outside(instance, port).await?));
        }
        let request =
            ConnectInstance { caller, destination: destination.clone(), target: instance };
        let open = async {
            let mut stream = open_stream(&self.net, node, &request).await?;
            stream.read_u8().await.context("the instance refused")?;
            Ok(Connection::Remote(node, stream))
        };
        tokio::select! {
            opened = timeout(ATTEMPT_TIME_MAX, open) => {
                opened.with_context(|| format!("no connection within {ATTEMPT_TIME_MAX:?}"))?
            }
            () = self.wait_while(node, &[Status::Alive, Status::Restarting]) => bail!("the node is unreachable"),
        }
    }

    /// Checks the choice of the other node again, so that it reaches only what its instances may reach.
    async fn serve_peer(
        &self,
        peer: NodeKey,
        caller: InstanceId,
        destination: &Destination,
        target: InstanceId,
        mut stream: ByteStream,
    ) -> anyhow::Result<()> {
        let _permit = self.connections.try_acquire().context("too many connections")?;
        let _share;
        let target = {
            let view = self.node.latest_view();
            let (bundle, instance) =
                find_instance(&view, caller).context("the caller is not known")?;
            ensure!(instance.node == peer, "the caller runs on another node");
            _share = self.take_share(bundle).context("too many connections of the system")?;
            let mut allowed = targets(&view, bundle, destination).into_iter().flatten();
            allowed
                .find(|it| it.instance == target)
                .context("the instance does not serve this address")?
        };
        let socket = self.runtime.connect_from_outside(target.instance, target.port).await?;
        stream.write_u8(0).await?;
        stream.flush().await?;
        self.copy(socket, peer, stream).await
    }

    async fn copy(
        &self,
        mut socket: TcpStream,
        peer: NodeKey,
        mut stream: ByteStream,
    ) -> anyhow::Result<()> {
        // The program must not take a broken connection for a complete one, even if this daemon is killed.
        reset_on_close(&socket, true)?;
        tokio::select! {
            copied = copy_bidirectional_with_sizes(&mut socket, &mut stream, BUFFER_BYTES, BUFFER_BYTES) => copied?,
            () = self.wait_while(peer, &[Status::Alive, Status::Restarting, Status::Unreachable]) => bail!("the node is down"),
        };
        Ok(reset_on_close(&socket, false)?)
    }

    async fn wait_while(&self, node: NodeKey, statuses: &[Status]) {
        let has_changed = |view: &Arc<View>| {
            view.members.get(&node).is_none_or(|it| !statuses.contains(&it.status))
        };
        // Fails only when the daemon ends.
        let _ = self.node.views().wait_for(has_changed).await;
    }

    fn loads(&self) -> MutexGuard<'_, BTreeMap<InstanceId, usize>> {
        self.loads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn reset_on_close(socket: &TcpStream, is_on: bool) -> nix::Result<()> {
    setsockopt(socket, sockopt::Linger, &linger { l_onoff: is_on.into(), l_linger: 0 })
}

/// Connects an instance of the sender with one of the receiver. One byte confirms that.
#[derive(Serialize, Deserialize)]
pub(crate) struct ConnectInstance {
    caller: InstanceId,
    destination: Destination,
    target: InstanceId,
}

impl StreamRequest for ConnectInstance {
    const NAME: &'static str = "service";

    fn need(&self) -> Need<'_> {
        // `serve_peer` checks every sender: the caller must run there and be allowed to call.
        Need::Membership
    }

    async fn serve(self, app: &App, from: Sender, stream: ByteStream) -> anyhow::Result<()> {
        let ConnectInstance { caller, destination, target } = self;
        app.part::<ServiceAddresses>()
            .serve_peer(from.key, caller, &destination, target, stream)
            .await
    }
}
