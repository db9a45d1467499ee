//! The router process, which owns the network namespace that routes a node's container traffic. It
//! connects instances to the network and applies the desired network state from the daemon. While
//! the daemon is down, it keeps using the last state.
//!
//! If the router dies, the daemon starts a new one, which reconnects the running instances.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use conduct_helper::channel::Channel;
use conduct_helper::isolation::enter_user_namespace;
use conduct_helper::process;
use conduct_helper::socket::{self, SocketKind};
use conduct_helper::subprocess::open_pidfd;
use conduct_io::tasks::{lock, spawn_blocking};
use conduct_model::{InstanceId, SortedMap, SortedSet, Subnet, Transport};
use futures_util::future::OptionFuture;
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{UdpSocket, UnixListener};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::conntrack::{delete_stale_flows, limit_flows};
use crate::delta::PlanDelta;
use crate::directory::Directory;
use crate::instance::{NetworkSpec, allow_large_packets};
use crate::ipv6;
use crate::links::{LIVENESS_PROBE_BYTES, Link, Links, MTU_BYTES_MAX, TICK_INTERVAL};
use crate::namespace::{
    HostThread, bind_port, ip, namespace_of, nft, reset_sysctls, run_in_namespace, sysctl,
};
use crate::plan::{ENTRY_PORT, PROBE_PORT, Peer, Plan, Readiness, Setup, Uplink};
use crate::protocol::{MESSAGE_BYTES_MAX, Request, RouterFiles, log};
use crate::relay::{Listener, Supervisor};
use crate::replication::ReplicaEndpoint;
use crate::replication_proxy::ReplicationProxy;
use crate::rules::{LOCAL_MARK, Routes, build_rules};
use crate::ruleset::{DENY_ALL, Ruleset, has_rules};
use crate::sockets::reset_connections;
use crate::tcp::close_listener;
use crate::tunnel::{Tunnel, disable_fragmentation, known_mtu_bytes};
use crate::uplink::{Pasta, Veth, add_veth_pair, remove_veth_pair, veth_pair_commands};

/// Process name of the router.
pub const ROUTER_NAME: &CStr = c"conduct-router";

/// How often the router process checks whether it should exit while no daemon is connected.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long the router waits for a daemon before exiting, if the cluster has no instances.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the router checks whether its nftables rules on the host were flushed.
const FIREWALL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Combined size of the IP and UDP headers.
const PROBE_HEADER_BYTES: u16 = 28;
const FRAGMENT_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a message that asks the router for a socket. Kept small because these messages
/// have no payload and come from the untrusted ingress process.
const SOCKET_REQUEST_BYTES_MAX: usize = 16;

#[derive(Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) uplink: Uplink,
    pub(crate) links: Vec<Link>,
    /// Error that prevents the WireGuard tunnel to other nodes from working, if any.
    pub(crate) tunnel_problem: Option<String>,
    /// Ports that could not be bound, each with its error message.
    pub(crate) closed_ports: Vec<(Transport, SocketAddr, String)>,
}

/// Callbacks that let the router process find running instances even while the daemon is down. Both
/// take the directory that contains the instances' run directories.
#[derive(Clone, Copy)]
pub struct InstanceLookup {
    pub list: fn(&Path) -> io::Result<Vec<InstanceId>>,
    /// Looks up a running instance by ID. Fails if the instance has exited or uses the host
    /// network.
    pub find: fn(&Path, InstanceId) -> io::Result<RunningInstance>,
}

pub struct RunningInstance {
    pub spec: NetworkSpec,
    /// PID of the instance's shim (its supervisor process), which keeps the network namespace
    /// alive.
    pub shim: u32,
}

/// Entry point of the router process. Reads its settings and the initial network state from stdin,
/// and reports the startup result on stdout.
pub fn router_main(dir: PathBuf, lookup: InstanceLookup) -> ExitCode {
    let report = |result: Result<(), String>| process::report(&result);
    // Abort on panic so that the daemon starts a new router. With a dead task, this one would only
    // appear to work.
    std::panic::set_hook(Box::new(|panic| {
        log(&io::Error::other(panic.to_string()));
        std::process::abort();
    }));

    let run = || {
        process::detach()?;
        let (setup, plan): (Setup, Plan) = serde_json::from_reader(io::stdin().lock())?;
        let files = RouterFiles(dir);
        // Wait for the previous router to exit, because it still holds the ports.
        process::lock_directory(&files.socket())?;
        let mut pasta = (setup.uplink == Uplink::Pasta).then(Pasta::prepare).transpose()?;
        let host = enter_namespace(&setup, lookup)?;
        pasta.as_mut().map_or(Ok(()), Pasta::start)?;

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(async {
            let (router, listener) = Router::start(files, setup, plan, host, lookup).await?;
            report(Ok(()));
            let result = Arc::clone(&router).run(listener, pasta).await;
            result.and(router.relay.stop())
        });
        // Dropping the runtime would wait for its blocking tasks.
        std::mem::forget(runtime);
        result
    };

    let Err(error) = run() else { return ExitCode::SUCCESS };
    log(&error);
    report(Err(error.to_string()));
    ExitCode::FAILURE
}

/// Returns the running instances that have a network namespace, each with its shim's PID. Must be
/// called from the host network namespace.
fn running_instances(setup: &Setup, lookup: InstanceLookup) -> io::Result<Vec<(InstanceId, u32)>> {
    let host_namespace = fs::read_link("/proc/thread-self/ns/net")?;
    // A starting shim has no namespace yet, and will send its own attach request.
    let has_namespace = |pid: u32| {
        fs::read_link(format!("/proc/{pid}/ns/net"))
            .is_ok_and(|namespace| namespace != host_namespace)
    };
    let with_shim = |instance| {
        let shim = (lookup.find)(&setup.runs, instance).ok()?.shim;
        has_namespace(shim).then_some((instance, shim))
    };
    Ok((lookup.list)(&setup.runs)?.into_iter().filter_map(with_shim).collect())
}

fn enter_namespace(setup: &Setup, lookup: InstanceLookup) -> io::Result<HostThread> {
    process::mark_critical(ROUTER_NAME)?;
    if !geteuid().is_root() {
        match running_instances(setup, lookup)?.first() {
            Some((_, shim)) => setns(namespace_of(*shim, "user")?, CloneFlags::CLONE_NEWUSER)?,
            None => enter_user_namespace()?,
        }
    }

    let host_thread = HostThread::start()?;
    unshare(CloneFlags::CLONE_NEWNET)?;
    reset_sysctls(setup.host_ip.is_loopback())?;
    nft(DENY_ALL)?;
    sysctl("net.ipv4.ip_forward", "1")?;
    // All instances share the memory for fragment reassembly. Older kernels only expose these
    // settings to root.
    let _ = sysctl("net.ipv4.ipfrag_time", "2");
    let _ = sysctl("net.ipv4.ipfrag_high_thresh", &FRAGMENT_BYTES_MAX.to_string());
    // Send an ICMP error for every rejected datagram.
    sysctl("net.ipv4.icmp_ratelimit", "0")?;

    let Setup { range, subnet, .. } = setup;
    let gateway = subnet.gateway();
    let probe = subnet.probe();
    let host = subnet.host();
    // The rules reject what is routed to the loopback interface.
    ip(&format!(
        "link set lo up
         address add {gateway} dev lo
         address add {probe} dev lo
         address add {host} dev lo
         route add {range} dev lo src {gateway}
         route add local default dev lo table {LOCAL_MARK}
         rule add fwmark {LOCAL_MARK} table {LOCAL_MARK}\n"
    ))?;
    Ok(host_thread)
}

struct Router {
    files: RouterFiles,
    setup: Setup,
    host: HostThread,
    lookup: InstanceLookup,
    relay: Arc<Supervisor>,
    replication: ReplicationProxy,
    /// Host end of the egress veth pair.
    uplink: Option<Veth>,
    tunnel_error: Mutex<Option<String>>,
    links: Mutex<Links>,
    started_at: Instant,
    /// Notified when the set of peer nodes changes, so that the router probes them immediately.
    peers_changed: Notify,
    directory: watch::Sender<Arc<Directory>>,
    /// Every instance address that this router has created a veth interface for. This includes
    /// exited instances, because an interface can remain until its last connection is closed.
    interfaces: Mutex<SortedSet<Ipv4Addr>>,
    desired: Mutex<DesiredState>,
    applied: tokio::sync::Mutex<AppliedState>,
    /// Number of daemons connected to the router process. This watch channel also fires when the
    /// router is about to exit and removes its control socket.
    daemons: watch::Sender<usize>,
}

struct DesiredState {
    plan: Plan,
    /// Attached instances and their network namespaces, keyed by address.
    instances: SortedMap<Ipv4Addr, (NetworkSpec, Arc<File>)>,
    /// Subnets of the peer nodes that are reachable neither directly nor through a relay.
    lost: SortedSet<Subnet>,
    version: u64,
}

#[derive(Default)]
struct AppliedState {
    version: u64,
    /// The nftables rules currently loaded in the kernel, or `None` if they are unknown.
    rules: Option<Ruleset>,
    routes: Routes,
    replication_ports: SortedMap<ReplicaEndpoint, JoinHandle<()>>,
    closed_ports: SortedMap<(Transport, SocketAddr), String>,
    /// Whether a stalled relay may still use an older directory, or hold ports that were closed.
    is_relay_behind: bool,
    /// IP addresses of former instances whose node is unreachable. Connections to these addresses
    /// are reset.
    dead_addresses: SortedSet<Ipv4Addr>,
    /// The most recent backends of each health-checked hostname, such as `db-primary`, keyed by
    /// virtual IP. Used to detect failovers. An entry keeps its value while the hostname has no
    /// backends.
    last_targets: SortedMap<Ipv4Addr, SortedSet<Ipv4Addr>>,
}

impl AppliedState {
    /// Returns the virtual IPs whose backend instances have all been replaced, so that connections
    /// to these IPs can be reset. Otherwise a client waiting for a database primary on a dead node
    /// would never notice the failover.
    fn detect_failovers(&mut self, addresses: &SortedSet<Ipv4Addr>) -> SortedSet<Ipv4Addr> {
        self.last_targets.retain(|address, _| addresses.contains(address));
        let mut moved = addresses.clone();
        moved.retain(|address| {
            let routes = self.routes.iter().filter(|(from, _)| from == address);
            let targets: SortedSet<_> = routes.map(|(_, to)| *to).collect();
            !targets.is_empty()
                && self
                    .last_targets
                    .insert(*address, targets.clone())
                    .is_some_and(|previous| previous.is_disjoint(&targets))
        });
        moved
    }
}

impl Router {
    async fn start(
        files: RouterFiles,
        setup: Setup,
        plan: Plan,
        host: HostThread,
        lookup: InstanceLookup,
    ) -> io::Result<(Arc<Router>, UnixListener)> {
        let mut uplink = None;
        if setup.uplink == Uplink::Veth {
            let (veth, commands) = host.run(add_veth_pair).await?;
            ip(&commands)?;
            uplink = Some(veth);
        }

        // If the file is missing, service addresses are derived from the name hashes again.
        let known = fs::read(files.service_addresses()).unwrap_or_default();
        let known = serde_json::from_slice(&known).unwrap_or_default();
        let directory = Directory::new(setup.clone(), plan.clone(), SortedMap::new(), &known);
        let directory = watch::Sender::new(Arc::new(directory));
        let router = Arc::new(Router {
            relay: Supervisor::start(directory.subscribe(), host.clone()).await?,
            replication: ReplicationProxy::start(directory.subscribe(), host.clone())?,
            files,
            setup,
            host,
            lookup,
            uplink,
            tunnel_error: Mutex::default(),
            links: Mutex::default(),
            started_at: Instant::now(),
            peers_changed: Notify::new(),
            directory,
            interfaces: Mutex::default(),
            desired: Mutex::new(DesiredState {
                plan,
                instances: SortedMap::new(),
                lost: SortedSet::new(),
                version: 1,
            }),
            applied: tokio::sync::Mutex::default(),
            daemons: watch::Sender::new(0),
        });

        let bind =
            |transport, port| bind_port(transport, (router.setup.subnet.gateway(), port).into());
        router
            .relay
            .add_listener(Listener::Dns, [bind(Transport::Udp, 53)?, bind(Transport::Tcp, 53)?]);
        router.relay.add_listener(Listener::Entry, [bind(Transport::Tcp, ENTRY_PORT)?]);

        let setup = router.setup.clone();
        for (instance, _) in router.host.run(move || running_instances(&setup, lookup)).await? {
            match router.connect(instance).await {
                Ok((spec, namespace)) => router.add_ipv6(&spec, namespace).await,
                Err(error) => log(&error),
            }
        }
        router.apply().await?;
        // The rules have loaded conntrack by now, but a minimal kernel may lack `nft_connlimit`.
        if let Err(error) = limit_flows(router.setup.subnet.gateway()) {
            log(&io::Error::other(format!("instances have no connection limit: {error}")));
        }
        tokio::spawn(Arc::clone(&router).watch_links(router.open_probe_sockets()?));

        let listener = socket::listen(&router.files.socket(), SocketKind::Stream)?;
        Ok((router, UnixListener::from_std(listener)?))
    }

    async fn run(self: Arc<Self>, listener: UnixListener, pasta: Option<Pasta>) -> io::Result<()> {
        let router = Arc::clone(&self);
        tokio::spawn(async move {
            loop {
                match Channel::accept(&listener).await {
                    Ok(channel) => _ = tokio::spawn(Arc::clone(&router).serve(channel)),
                    Err(_) => sleep(CHECK_INTERVAL).await,
                }
            }
        });

        let pasta_exit = pasta.as_ref().map(|pasta| watch_exit(pasta.pid())).transpose()?;
        let mut needed_at = Instant::now();
        let mut daemons = self.daemons.subscribe();
        let mut has_restore_failed = false;
        while self.files.socket().exists() {
            let is_used = |state: &DesiredState| {
                !state.instances.is_empty()
                    || !state.plan.replication.is_empty()
                    || state.plan.specs.iter().any(|spec| !spec.instances.is_empty())
                    // The ingress may route to instances on a node that was declared down.
                    || !state.plan.silent.is_empty()
                        && state.plan.specs.iter().any(|spec| spec.replicas > 0)
            };
            let is_watched = *daemons.borrow_and_update() > 0;
            let is_needed = is_watched || is_used(&lock(&self.desired));
            if !is_needed && needed_at.elapsed() >= IDLE_TIMEOUT {
                break;
            }

            tokio::select! {
                _ = daemons.changed() => {}
                () = sleep(if is_watched { FIREWALL_CHECK_INTERVAL } else { CHECK_INTERVAL }) => {}
                Some(_) = OptionFuture::from(pasta_exit.as_ref().map(AsyncFd::readable)) => {
                    return Err(io::Error::other("pasta has exited"));
                }
            }
            if is_needed {
                needed_at = Instant::now();
            }

            let restored = self.restore_host_rules().await;
            if let Err(error) = &restored
                && !has_restore_failed
            {
                log(&io::Error::other(format!("could not restore nftables rules: {error}")));
            }
            has_restore_failed = restored.is_err();
        }

        match self.uplink.clone() {
            Some(veth) => self.host.run(move || remove_veth_pair(&veth.interface)).await,
            None => Ok(()),
        }
    }

    /// Restores conduct's nftables rules on the host after a firewall reload has flushed them.
    async fn restore_host_rules(&self) -> io::Result<()> {
        let veth = self.uplink.clone();
        let has_replicas = !lock(&self.desired).plan.replication.is_empty();
        let restore = move || {
            veth.iter().try_for_each(Veth::restore_rules)?;
            if has_replicas && !has_rules("mirrors")? {
                ReplicaEndpoint::restrict_to_root()?;
            }
            Ok(())
        };
        self.host.run(restore).await
    }

    /// Handles one control connection. On error, the client only sees the connection close.
    async fn serve(self: Arc<Self>, channel: Channel) -> io::Result<()> {
        fn to_response<T>(result: io::Result<T>) -> Result<T, String> {
            result.map_err(|error| error.to_string())
        }

        let channel = channel.with_limit(MESSAGE_BYTES_MAX);
        let (request, file) = channel.receive().await?;
        match request {
            Request::Apply(desired) if desired.0 != self.setup => {
                fs::remove_file(self.files.socket()).map(|()| self.daemons.send_modify(|_| {}))
            }
            Request::Apply(desired) => {
                if let Some(binary) = file {
                    self.relay.set_binary(binary)?;
                }
                let mut plan = desired.1;
                loop {
                    self.change(|state| {
                        let previous = std::mem::replace(&mut state.plan, plan.clone());
                        state.plan.keep_orphans(&previous);
                    });
                    channel.send(&to_response(self.apply().await), None).await?;
                    plan = channel.receive::<PlanDelta>().await?.0.apply(&plan);
                }
            }
            Request::Attach(instance) => {
                channel.send(&to_response(self.attach(instance).await), None).await
            }
            Request::Socket(instance) => {
                let socket = self.in_instance(instance, tcp_socket);
                let result = socket.as_ref().map(drop).map_err(ToString::to_string);
                channel.send(&result, socket.as_ref().ok().map(AsFd::as_fd)).await
            }
            Request::Sockets => {
                let channel = channel.with_limit(SOCKET_REQUEST_BYTES_MAX);
                loop {
                    channel.receive::<()>().await?;
                    let socket = tcp_socket();
                    let result = socket.as_ref().map(drop).map_err(ToString::to_string);
                    channel.send(&result, socket.as_ref().ok().map(AsFd::as_fd)).await?;
                }
            }
            Request::Client(source, target) => {
                let instance = match self.relay.find_client(source, target).await {
                    Some(IpAddr::V4(ip)) => {
                        self.directory.borrow().attached(ip).map(|spec| spec.instance)
                    }
                    _ => None,
                };
                channel.send(&to_response(Ok(instance)), None).await
            }
            Request::FailedLookups(spec) => {
                channel.send(&to_response(Ok(self.relay.failed_lookups(spec).await)), None).await
            }
            Request::ResetConnections(instance) => {
                let result = self.in_instance(instance, || reset_connections(|_| true));
                channel.send(&to_response(result), None).await
            }
            Request::Status => channel.send(&to_response(Ok(self.status().await)), None).await,
            Request::Watch => {
                self.daemons.send_modify(|count| *count += 1);
                channel.closed().await;
                self.daemons.send_modify(|count| *count -= 1);
                Ok(())
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut DesiredState)) {
        let mut desired = lock(&self.desired);
        change(&mut desired);
        desired.version += 1;
    }

    async fn status(&self) -> Status {
        // Include peers that have not been probed yet.
        lock(&self.links).set_peers(&self.directory.borrow().plan.peers, self.started_at.elapsed());
        let applied = self.applied.lock().await;
        let closed = applied
            .closed_ports
            .iter()
            .map(|(&(transport, address), reason)| (transport, address, reason.clone()));
        Status {
            uplink: self.setup.uplink,
            links: lock(&self.links).links(self.started_at.elapsed()),
            tunnel_problem: lock(&self.tunnel_error).clone(),
            closed_ports: closed.collect(),
        }
    }

    /// Runs `work` in the network namespace of an instance.
    fn in_instance<T: Send>(
        &self,
        instance: InstanceId,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let desired = lock(&self.desired);
        let found = desired.instances.values().find(|(spec, _)| spec.instance == instance);
        let (_, namespace) =
            found.ok_or_else(|| io::Error::other("the instance is not running on this node"))?;
        run_in_namespace(namespace, work)
    }

    async fn attach(self: &Arc<Self>, instance: InstanceId) -> io::Result<()> {
        let (spec, namespace) = self.connect(instance).await?;
        tokio::join!(self.apply(), self.add_ipv6(&spec, namespace)).0?;

        // The relay must not mistake the instance for an earlier one with the same address.
        let is_relay_behind = self.applied.lock().await.is_relay_behind;
        if is_relay_behind {
            self.relay.sync().await;
            self.open_ports(&mut *self.applied.lock().await).await;
        }

        let applied = self.applied.lock().await;
        spec.host_ports().try_for_each(|(transport, port, _)| {
            let address = SocketAddr::new(self.setup.host_ip, port);
            match applied.closed_ports.get(&(transport, address)) {
                Some(reason) => {
                    Err(io::Error::other(format!("could not open port {port}: {reason}")))
                }
                None => Ok(()),
            }
        })
    }

    /// Creates the veth pair for an instance's network namespace, and tracks the instance until its
    /// shim exits.
    async fn connect(
        self: &Arc<Self>,
        instance: InstanceId,
    ) -> io::Result<(NetworkSpec, Arc<File>)> {
        let RunningInstance { spec, shim } = (self.lookup.find)(&self.setup.runs, instance)?;
        let address = spec.address;
        if Subnet::of(address) != self.setup.subnet {
            return Err(io::Error::other(format!("{address} is not in the subnet of this node")));
        }

        let shim_exit = watch_exit(shim)?;
        let namespace = Arc::new(namespace_of(shim, "net")?);
        let is_reused = !lock(&self.interfaces).insert(address);
        let setup = self.setup.clone();
        let instance_namespace = Arc::clone(&namespace);
        let instance_spec = spec.clone();
        let connect = move || {
            let name = instance_spec.interface();
            if is_reused {
                // Fails if the kernel has removed it already.
                let _ = ip(&format!("link delete {name}\n"));
            }
            let commands = veth_pair_commands(&name, address, shim);
            ip(&commands).or_else(|_| {
                // The kernel may not have removed the previous router's interface yet.
                let _ = run_in_namespace(&instance_namespace, || ip("link delete eth0\n"));
                ip(&commands)
            })?;
            allow_large_packets(&name)?;
            run_in_namespace(&instance_namespace, || instance_spec.configure(&setup))
        };
        spawn_blocking(connect).await??;

        self.change(|state| {
            _ = state.instances.insert(address, (spec.clone(), Arc::clone(&namespace)));
        });
        let router = Arc::clone(self);
        let instance_namespace = Arc::clone(&namespace);
        tokio::spawn(async move {
            // Polling only fails while this process is shutting down.
            let _ = shim_exit.readable().await;
            router.change(|state| {
                state.instances.retain(|_, (_, other)| !Arc::ptr_eq(other, &namespace));
            });
            router.apply().await.unwrap_or_else(|error| log(&error));
        });
        Ok((spec, instance_namespace))
    }

    async fn add_ipv6(&self, spec: &NetworkSpec, namespace: Arc<File>) {
        if self.setup.uplink == Uplink::None || !ipv6::is_available(spec, &self.host).await {
            return;
        }

        let connect = async {
            if !self.relay.has_listener(Listener::Ipv6) {
                self.relay.add_listener(Listener::Ipv6, ipv6::divert_traffic(spec.gateway())?);
                self.relay.sync().await;
            }
            ipv6::connect(spec, namespace).await
        };
        if let Err(error) = connect.await {
            log(&io::Error::other(format!("{} has no IPv6: {error}", spec.host_name)));
        }
    }

    /// Applies the desired network state to the kernel. Changes that arrive during the update are
    /// batched into the next nftables transaction.
    async fn apply(&self) -> io::Result<()> {
        let mut applied = self.applied.lock().await;
        let (plan, instances, dead_addresses, version) = {
            let desired = lock(&self.desired);
            if desired.version == applied.version {
                return Ok(());
            }
            let instances = desired.instances.iter().map(|(ip, (spec, _))| (*ip, spec.clone()));
            let mut plan = desired.plan.clone();
            let mut dead_addresses: SortedSet<_> =
                desired.lost.iter().flat_map(|subnet| subnet.instance_addresses()).collect();
            for instance in plan.specs.iter_mut().flat_map(|spec| &mut spec.instances) {
                if desired.lost.contains(&Subnet::of(instance.address)) {
                    dead_addresses.remove(&instance.address);
                    instance.readiness = Readiness::Withdrawn;
                }
            }
            (plan, instances.collect(), dead_addresses, desired.version)
        };

        let previous = Arc::clone(&self.directory.borrow());
        let directory =
            Arc::new(Directory::new(self.setup.clone(), plan, instances, &previous.services));
        let (rules, routes) = build_rules(&directory);
        let old = applied.rules.take();
        let stale: Routes = applied.routes.difference(&routes).copied().collect();
        let load_rules = move || {
            rules.load(old.as_ref())?;
            if !stale.is_empty() {
                delete_stale_flows(|destination, target| stale.contains(&(destination, target)))
                    .unwrap_or_else(|error| log(&error));
            }
            io::Result::Ok(rules)
        };
        applied.rules = Some(spawn_blocking(load_rules).await??);
        applied.routes = routes;

        self.directory.send_replace(Arc::clone(&directory));
        self.open_ports(&mut applied).await;
        if !dead_addresses.is_subset(&applied.dead_addresses) {
            self.reset_connections_to(dead_addresses.clone());
        }
        let moved = applied.detect_failovers(&directory.checked_addresses());
        if !moved.is_empty() {
            self.reset_connections_to(moved);
        }
        applied.dead_addresses = dead_addresses;

        if directory.plan.peers != previous.plan.peers {
            self.peers_changed.notify_one();
        }
        if directory.services != previous.services {
            // A full disk must not stop the network.
            fs::write(self.files.service_addresses(), serde_json::to_vec(&directory.services)?)
                .unwrap_or_else(|error| log(&error));
        }
        applied.version = version;
        Ok(())
    }

    fn reset_connections_to(&self, addresses: SortedSet<Ipv4Addr>) {
        let instances: Vec<_> = lock(&self.desired).instances.values().cloned().collect();
        spawn_blocking(move || {
            for (spec, namespace) in instances {
                if let Err(error) =
                    run_in_namespace(&namespace, || reset_connections(|ip| addresses.contains(&ip)))
                {
                    let name = spec.host_name;
                    log(&io::Error::other(format!(
                        "could not reset dead connections of {name}: {error}"
                    )));
                }
            }
        });
    }

    /// Opens and closes ports to match the directory, and updates the relay. Does not wait for a
    /// stalled relay, which would delay all later network changes.
    async fn open_ports(&self, applied: &mut AppliedState) {
        applied.closed_ports.clear();
        self.open_replication_ports(applied).await;

        // A port cannot be reopened until the relay has closed it.
        if applied.is_relay_behind {
            applied.is_relay_behind = !self.relay.try_sync().await;
        }

        let desired = self.directory.borrow().ports();
        self.relay.retain_listeners(|listener| match listener {
            Listener::Port(port) => desired.contains_key(port),
            Listener::Dns | Listener::Entry | Listener::Ipv6 => true,
        });
        for (port, (_, is_required)) in desired {
            if self.relay.has_listener(Listener::Port(port)) {
                continue;
            }
            let bind = move || bind_port(port.transport, port.address);
            let bound = if port.is_on_host { self.host.run(bind).await } else { bind() };
            match bound {
                Ok(socket) => self.relay.add_listener(Listener::Port(port), [socket]),
                Err(error) if is_required => {
                    applied.closed_ports.insert((port.transport, port.address), error.to_string());
                }
                Err(_) => {}
            }
        }
        if !self.relay.try_sync().await {
            applied.is_relay_behind = true;
        }
    }

    async fn open_replication_ports(&self, applied: &mut AppliedState) {
        let paths = self.directory.borrow().plan.replication.clone();
        let mut obsolete = std::mem::take(&mut applied.replication_ports);
        for path in paths.into_iter().filter(|path| path.own < path.other) {
            let opened = match obsolete.remove(&path.own) {
                Some(task) => Ok(task),
                None => self.replication.open_port(path.own).await,
            };
            match opened {
                Ok(task) => _ = applied.replication_ports.insert(path.own, task),
                Err(error) => {
                    applied
                        .closed_ports
                        .insert((Transport::Tcp, path.own.relay()), error.to_string());
                }
            }
        }

        for task in obsolete.into_values() {
            close_listener(task).await;
        }
    }

    /// Opens two UDP sockets for probing peer nodes. The first always sends directly. The second
    /// follows the current route, which may go through a relay.
    fn open_probe_sockets(&self) -> io::Result<[Arc<UdpSocket>; 2]> {
        let open = |ip| {
            let socket = std::net::UdpSocket::bind((ip, PROBE_PORT))?;
            disable_fragmentation(&socket)?;
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket).map(Arc::new)
        };
        Ok([open(self.setup.subnet.probe())?, open(self.setup.subnet.gateway())?])
    }

    /// Echoes probes from peers and records the replies to this router's probes. A probe consists
    /// of a 1-byte reply flag, a 2-byte size and an 8-byte timestamp.
    async fn handle_probes(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let mut probe = [0; 11];
        loop {
            let Ok((11, SocketAddr::V4(from))) = socket.recv_from(&mut probe).await else {
                continue;
            };
            let [is_reply, high, low, time @ ..] = probe;
            if is_reply == 1 {
                let bytes = u16::from_be_bytes([high, low]);
                let sent_at = Duration::from_micros(u64::from_be_bytes(time));
                lock(&self.links).record_reply(
                    *from.ip(),
                    bytes,
                    sent_at,
                    self.started_at.elapsed(),
                );
                if lock(&self.desired).lost.contains(&Subnet::of(*from.ip()))
                    && bytes == LIVENESS_PROBE_BYTES
                    && !lock(&self.links)
                        .lost_peers(self.started_at.elapsed())
                        .contains(&Subnet::of(*from.ip()))
                {
                    self.peers_changed.notify_one();
                }
            } else {
                probe[0] = 1;
                // The sender detects a lost reply.
                let _ = socket.send_to(&probe, from).await;
            }
        }
    }

    /// Probes the peer nodes, and updates the WireGuard tunnel and its routes to use a working
    /// direct or relayed path to each. Also retries failed nftables updates and port binds.
    async fn watch_links(self: Arc<Self>, [direct, routed]: [Arc<UdpSocket>; 2]) {
        for socket in [&direct, &routed] {
            tokio::spawn(Arc::clone(&self).handle_probes(Arc::clone(socket)));
        }

        let mut tunnel = None;
        let mut routes = SortedMap::new();
        loop {
            let peers = self.directory.borrow().plan.peers.clone();
            let sync = async {
                let tunnel = match &mut tunnel {
                    Some(tunnel) => tunnel,
                    None if peers.is_empty() => return Ok(()),
                    None => {
                        let key = fs::read(self.files.key())?
                            .try_into()
                            .map_err(|_| io::ErrorKind::InvalidData)?;
                        tunnel.insert(Tunnel::open(&self.setup, key, &self.host).await?)
                    }
                };

                let now = self.started_at.elapsed();
                let wall = SystemTime::UNIX_EPOCH.elapsed();
                lock(&self.links).set_peers(&peers, now);
                let probes = lock(&self.links).tick(now, wall.unwrap_or_default());
                let links = lock(&self.links).links(now);
                self.sync_routes(&mut routes, &links).await?;
                tunnel.sync_peers(&peers, &links)?;
                let lost = lock(&self.links).lost_peers(now);
                if lost != lock(&self.desired).lost {
                    self.change(|state| state.lost = lost);
                }

                for (to, bytes) in probes {
                    let socket = if to == Subnet::of(to).probe() { &direct } else { &routed };
                    let via = links
                        .iter()
                        .find(|link| link.to == Subnet::of(to))
                        .and_then(|link| link.via);
                    let next_hop =
                        peers.iter().find(|peer| peer.subnet == via.unwrap_or(Subnet::of(to)));
                    self.send_probe(socket, to, bytes, next_hop).await;
                }
                io::Result::Ok(())
            };
            let problem = sync.await.err().map(|error| error.to_string());
            *lock(&self.tunnel_error) = problem;

            // Probes must not wait for the rules. The daemon gets the same error with its next plan.
            if self
                .applied
                .try_lock()
                .is_ok_and(|applied| applied.version != lock(&self.desired).version)
            {
                let router = Arc::clone(&self);
                tokio::spawn(async move { router.apply().await });
            }
            if timeout(TICK_INTERVAL, self.peers_changed.notified()).await.is_err()
                && self.applied.try_lock().is_ok_and(|applied| {
                    applied.is_relay_behind || !applied.closed_ports.is_empty()
                })
            {
                // Nor must they wait for the relay, which may be stuck.
                let router = Arc::clone(&self);
                tokio::spawn(
                    async move { router.open_ports(&mut *router.applied.lock().await).await },
                );
            }
        }
    }

    /// Sends a reachability probe through the peer node `next_hop`. A send failure is treated as
    /// packet loss.
    async fn send_probe(
        &self,
        socket: &UdpSocket,
        to: Ipv4Addr,
        bytes: u16,
        next_hop: Option<&Peer>,
    ) {
        if bytes > LIVENESS_PROBE_BYTES
            && let Some(&Peer { endpoint, .. }) = next_hop
            && self.host.run(move || known_mtu_bytes(endpoint)).await.is_ok_and(|mtu| mtu < bytes)
        {
            return;
        }

        let time = (self.started_at.elapsed().as_micros() as u64).to_be_bytes();
        let mut probe = [&[0][..], &bytes.to_be_bytes(), &time].concat();
        probe.resize((bytes - PROBE_HEADER_BYTES).into(), 0);
        let _ = socket.send_to(&probe, (to, PROBE_PORT)).await;
    }

    /// Updates the kernel's routes to the peers. `routes` holds the installed routes as a map from
    /// subnet to MTU.
    async fn sync_routes(
        &self,
        routes: &mut SortedMap<Subnet, u16>,
        links: &[Link],
    ) -> io::Result<()> {
        let desired: SortedMap<_, _> =
            links.iter().map(|link| (link.to, link.usable_mtu_bytes())).collect();
        if desired != *routes {
            let gateway = self.setup.subnet.gateway();
            // Limit the segment count so that one GSO frame of tiny segments cannot monopolize the
            // tunnel.
            let mut commands =
                format!("link set wg0 mtu {MTU_BYTES_MAX} gso_max_segs 64 txqueuelen 2000 up\n");
            let changed = desired.iter().filter(|(to, mtu)| routes.get(to) != Some(mtu));
            commands.extend(
                changed.map(|(to, mtu)| {
                    format!("route replace {to} dev wg0 src {gateway} mtu {mtu}\n")
                }),
            );
            let removed = routes.keys().filter(|subnet| !desired.contains_key(subnet));
            commands.extend(removed.map(|to| format!("route flush {to}\n")));
            spawn_blocking(move || ip(&commands)).await??;
            *routes = desired;
        }
        Ok(())
    }
}

fn tcp_socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)
}

#[expect(
    unsafe_code,
    reason = "the descriptor must stay open while it is registered with the runtime"
)]
fn watch_exit(pid: u32) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the descriptor is open until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(open_pidfd(pid)?, Interest::READABLE) }?)
}
