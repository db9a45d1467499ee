//! The router: the process that holds the network of a node. It connects instances, applies the plans of
//! the daemon, and goes on with the last one while the daemon is away.
//!
//! If it dies, the daemon starts another one, which connects the running instances again.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use conduct_helper::channel::Channel;
use conduct_helper::isolation::enter_user_namespace;
use conduct_helper::process;
use conduct_helper::programs::end_of;
use conduct_helper::socket::{self, SocketKind};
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
use tokio::time::{sleep, timeout};

use crate::conntrack::forget_flows;
use crate::directory::Directory;
use crate::dns;
use crate::forward::{Forwarder, OpenPort, Port};
use crate::instance::{NetworkSpec, allow_large_packets};
use crate::ipv6::Ipv6;
use crate::links::{Link, Links, MTU_BYTES_MAX, SMALL_BYTES, TICK_INTERVAL};
use crate::mirrors::MirrorEnd;
use crate::namespace::{Outside, ip, namespace_of, nft, reset_settings, sysctl, within};
use crate::plan::{PROBE_PORT, Peer, Plan, Readiness, Setup, Uplink};
use crate::protocol::{Files, MESSAGE_BYTES_MAX, Request};
use crate::rules::{LOCAL_MARK, Routes, rules};
use crate::ruleset::{CLOSED, Ruleset, has_rules};
use crate::sockets::end_connections;
use crate::tunnel::{Tunnel, forbid_fragments, known_mtu_bytes};
use crate::uplink::{Pasta, Veth, add_veth_pair, remove_veth_pair, veth_pair};

/// The name of the process.
pub const ROUTER_NAME: &CStr = c"conduct-router";

/// How often a router without a daemon looks whether it should end.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long it waits for a daemon while the cluster has no instances.
const IDLE_TIME_MAX: Duration = Duration::from_secs(3);
/// How long flushed nftables rules can stay unnoticed.
const FIREWALL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The headers of IP and UDP.
const PROBE_HEADER_BYTES: u16 = 28;
const FRAGMENT_BYTES_MAX: usize = 64 << 20;
/// These requests are empty, and come from the untrusted ingress worker.
const SOCKET_REQUEST_BYTES_MAX: usize = 16;

#[derive(Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) uplink: Uplink,
    pub(crate) links: Vec<Link>,
    /// Why the node has no tunnel.
    pub(crate) tunnel_problem: Option<String>,
    /// The ports that could not be opened, each with the reason.
    pub(crate) closed_ports: Vec<(Transport, SocketAddr, String)>,
}

/// How the router finds instances, even while no daemon is running. Both functions take the parent of the
/// run directories.
#[derive(Clone, Copy)]
pub struct InstanceLookup {
    pub list: fn(&Path) -> io::Result<Vec<InstanceId>>,
    /// Fails if the instance has exited or uses the host network.
    pub find: fn(&Path, InstanceId) -> io::Result<RunningInstance>,
}

pub struct RunningInstance {
    pub spec: NetworkSpec,
    /// The PID of the shim, which holds the network namespace.
    pub shim: u32,
}

/// Standard input has the setup and the first plan. Standard output gets the result of the start.
pub fn router_main(folder: PathBuf, lookup: InstanceLookup) -> ExitCode {
    let report = |result: Result<(), String>| process::report(&result);
    // The daemon starts another router. One that has lost a task would only seem to work.
    std::panic::set_hook(Box::new(|panic| {
        log(&io::Error::other(panic.to_string()));
        std::process::abort();
    }));
    let run = || {
        process::detach()?;
        let (setup, plan): (Setup, Plan) = serde_json::from_reader(io::stdin().lock())?;
        let files = Files(folder);
        // The router before this one still has its ports.
        process::lock_directory(&files.socket())?;
        let mut pasta = (setup.uplink == Uplink::Pasta).then(Pasta::prepare).transpose()?;
        let outside = enter_namespace(&setup, lookup)?;
        pasta.as_mut().map_or(Ok(()), Pasta::start)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let served = runtime.block_on(async {
            let (router, listener) = Router::start(files, setup, plan, outside, lookup).await?;
            report(Ok(()));
            router.run(listener, pasta).await
        });
        // Dropping the runtime would wait for its blocking tasks.
        std::mem::forget(runtime);
        served
    };
    let Err(why) = run() else { return ExitCode::SUCCESS };
    log(&why);
    report(Err(why.to_string()));
    ExitCode::FAILURE
}

/// Standard error is the router's log file.
fn log(error: &io::Error) {
    let _ = writeln!(io::stderr(), "{error}");
}

/// Those with an own network, each with its shim. This thread has to be in the node's network.
fn running_instances(setup: &Setup, lookup: InstanceLookup) -> io::Result<Vec<(InstanceId, u32)>> {
    let own = fs::read_link("/proc/thread-self/ns/net")?;
    // A shim that is starting has no namespace yet, and will ask by itself.
    let has_namespace = |pid: u32| {
        fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|namespace| namespace != own)
    };
    let with_shim = |instance| {
        let shim = (lookup.find)(&setup.runs, instance).ok()?.shim;
        has_namespace(shim).then_some((instance, shim))
    };
    Ok((lookup.list)(&setup.runs)?.into_iter().filter_map(with_shim).collect())
}

fn enter_namespace(setup: &Setup, lookup: InstanceLookup) -> io::Result<Outside> {
    process::mark_critical(ROUTER_NAME)?;
    if !geteuid().is_root() {
        match running_instances(setup, lookup)?.first() {
            Some((_, shim)) => setns(namespace_of(*shim, "user")?, CloneFlags::CLONE_NEWUSER)?,
            None => enter_user_namespace()?,
        }
    }
    let outside = Outside::start()?;
    unshare(CloneFlags::CLONE_NEWNET)?;
    reset_settings(setup.host_ip.is_loopback())?;
    nft(CLOSED)?;
    sysctl("net.ipv4.ip_forward", "1")?;
    // Incomplete datagrams of all instances share one memory. Older kernels show only root its settings.
    let _ = sysctl("net.ipv4.ipfrag_time", "2");
    let _ = sysctl("net.ipv4.ipfrag_high_thresh", &FRAGMENT_BYTES_MAX.to_string());
    // Each refused datagram is reported to its sender.
    sysctl("net.ipv4.icmp_ratelimit", "0")?;
    let Setup { range, subnet, .. } = setup;
    let (gateway, probe, host) = (subnet.gateway(), subnet.probe(), subnet.host());
    // The rules refuse what is routed to the loopback interface.
    ip(&format!(
        "link set lo up
         address add {gateway} dev lo
         address add {probe} dev lo
         address add {host} dev lo
         route add {range} dev lo src {gateway}
         route add local default dev lo table {LOCAL_MARK}
         rule add fwmark {LOCAL_MARK} table {LOCAL_MARK}\n"
    ))?;
    Ok(outside)
}

struct Router {
    files: Files,
    setup: Setup,
    outside: Outside,
    lookup: InstanceLookup,
    forwarder: Arc<Forwarder>,
    ipv6: Arc<Ipv6>,
    /// The node's end of the veth pair to the outside.
    uplink: Option<Veth>,
    tunnel_problem: Mutex<Option<String>>,
    links: Mutex<Links>,
    started_at: Instant,
    /// Makes the router send its probes before their time.
    peers_changed: Notify,
    directory: watch::Sender<Arc<Directory>>,
    /// The addresses that have had an interface. It lasts until the last connection of its instance ends.
    interfaces: Mutex<SortedSet<Ipv4Addr>>,
    wanted: Mutex<Wanted>,
    applied: tokio::sync::Mutex<Applied>,
    /// How many daemons watch the router. Also announces that the socket was removed.
    daemons: watch::Sender<usize>,
}

struct Wanted {
    plan: Plan,
    /// By address, with the network namespace.
    instances: SortedMap<Ipv4Addr, (NetworkSpec, Arc<File>)>,
    /// The peers to which no path works.
    lost: SortedSet<Subnet>,
    version: u64,
}

#[derive(Default)]
struct Applied {
    version: u64,
    /// `None` if it is not known what the kernel has.
    rules: Option<Ruleset>,
    routes: Routes,
    ports: SortedMap<Port, OpenPort>,
    closed_ports: SortedMap<Port, String>,
    /// The addresses on lost nodes that no instance has any more.
    gone: SortedSet<Ipv4Addr>,
    /// For the address of each name with a check: the last instances that it has led to.
    followed: SortedMap<Ipv4Addr, SortedSet<Ipv4Addr>>,
}

impl Applied {
    /// The addresses whose names have left all their instances for others. A caller that waits for the
    /// primary of a database on a dead node would never learn that there is a new one.
    fn follow_names(&mut self, addresses: &SortedSet<Ipv4Addr>) -> SortedSet<Ipv4Addr> {
        self.followed.retain(|address, _| addresses.contains(address));
        let mut moved = addresses.clone();
        moved.retain(|address| {
            let routes = self.routes.iter().filter(|(from, _)| from == address);
            let targets: SortedSet<_> = routes.map(|(_, to)| *to).collect();
            !targets.is_empty()
                && self
                    .followed
                    .insert(*address, targets.clone())
                    .is_some_and(|it| it.is_disjoint(&targets))
        });
        moved
    }
}

impl Router {
    async fn start(
        files: Files,
        setup: Setup,
        plan: Plan,
        outside: Outside,
        lookup: InstanceLookup,
    ) -> io::Result<(Arc<Router>, UnixListener)> {
        let mut uplink = None;
        if setup.uplink == Uplink::Veth {
            let (veth, commands) = outside.run(add_veth_pair).await?;
            ip(&commands)?;
            uplink = Some(veth);
        }
        // Without the file, services get the addresses of their hashes again.
        let known = fs::read(files.service_addresses()).unwrap_or_default();
        let known = serde_json::from_slice(&known).unwrap_or_default();
        let directory = Directory::new(setup.clone(), plan.clone(), SortedMap::new(), &known);
        let directory = watch::Sender::new(Arc::new(directory));
        let forwarder = Forwarder::new(setup.range, setup.subnet, outside.clone());
        let router = Arc::new(Router {
            ipv6: Ipv6::new(directory.subscribe(), Arc::clone(&forwarder)),
            forwarder,
            files,
            setup,
            outside,
            lookup,
            uplink,
            tunnel_problem: Mutex::default(),
            links: Mutex::default(),
            started_at: Instant::now(),
            peers_changed: Notify::new(),
            directory,
            interfaces: Mutex::default(),
            wanted: Mutex::new(Wanted {
                plan,
                instances: SortedMap::new(),
                lost: SortedSet::new(),
                version: 1,
            }),
            applied: tokio::sync::Mutex::default(),
            daemons: watch::Sender::new(0),
        });
        dns::start(router.directory.subscribe(), Arc::clone(&router.forwarder))?;
        let directory = router.directory.subscribe();
        router.forwarder.open_entry(move |it| {
            directory.borrow().public_targets.contains(&(*it.ip(), Transport::Tcp, it.port()))
        })?;
        let directory = router.directory.subscribe();
        router.forwarder.open_mirror_entry(move |copy, caller| {
            let paths = &directory.borrow().plan.mirrors;
            paths.iter().any(|it| it.own == copy && it.other_subnet.gateway() == caller)
        })?;
        let setup = router.setup.clone();
        for (instance, _) in router.outside.run(move || running_instances(&setup, lookup)).await? {
            match router.connect(instance).await {
                Ok((spec, inside)) => router.add_ipv6(&spec, inside).await,
                Err(why) => log(&why),
            }
        }
        router.apply().await?;
        tokio::spawn(Arc::clone(&router).watch_links(router.open_probe_sockets()?));

        let listener = socket::listen(&router.files.socket(), SocketKind::Stream)?;
        Ok((router, UnixListener::from_std(listener)?))
    }

    async fn run(self: Arc<Self>, listener: UnixListener, pasta: Option<Pasta>) -> io::Result<()> {
        let router = Arc::clone(&self);
        tokio::spawn(async move {
            loop {
                match Channel::accept(&listener).await {
                    Ok(call) => _ = tokio::spawn(Arc::clone(&router).serve(call)),
                    Err(_) => sleep(CHECK_INTERVAL).await,
                }
            }
        });
        let pasta_end = pasta.as_ref().map(|it| watch_end(it.pid())).transpose()?;
        let (mut needed_at, mut daemons) = (Instant::now(), self.daemons.subscribe());
        let mut has_restore_failed = false;
        while self.files.socket().exists() {
            let is_used = |it: &Wanted| {
                !it.instances.is_empty()
                    || !it.plan.mirrors.is_empty()
                    || it.plan.releases.iter().any(|it| !it.instances.is_empty())
            };
            let is_watched = *daemons.borrow_and_update() > 0;
            let is_needed = is_watched || is_used(&lock(&self.wanted));
            if !is_needed && needed_at.elapsed() >= IDLE_TIME_MAX {
                break;
            }
            tokio::select! {
                _ = daemons.changed() => {}
                () = sleep(if is_watched { FIREWALL_CHECK_INTERVAL } else { CHECK_INTERVAL }) => {}
                Some(_) = OptionFuture::from(pasta_end.as_ref().map(AsyncFd::readable)) => {
                    return Err(io::Error::other("pasta has ended"));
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
            Some(veth) => self.outside.run(move || remove_veth_pair(&veth.interface)).await,
            None => Ok(()),
        }
    }

    /// Reloads our rules in the host's network after a firewall reload has flushed them.
    async fn restore_host_rules(&self) -> io::Result<()> {
        let veth = self.uplink.clone();
        let has_replicas = !lock(&self.wanted).plan.mirrors.is_empty();
        let restore = move || {
            veth.iter().try_for_each(Veth::restore_rules)?;
            if has_replicas && !has_rules("mirrors")? {
                MirrorEnd::keep_users_out()?;
            }
            Ok(())
        };
        self.outside.run(restore).await
    }

    /// After an error the caller sees the end of its call.
    async fn serve(self: Arc<Self>, call: Channel) -> io::Result<()> {
        fn reason<T>(result: io::Result<T>) -> Result<T, String> {
            result.map_err(|it| it.to_string())
        }
        let call = call.with_limit(MESSAGE_BYTES_MAX);
        let (request, _) = call.receive().await?;
        match request {
            Request::Apply(wanted) if wanted.0 != self.setup => {
                fs::remove_file(self.files.socket()).map(|()| self.daemons.send_modify(|_| {}))
            }
            Request::Apply(wanted) => {
                let mut plan = wanted.1;
                self.change(|it| {
                    plan.keep_orphans(&it.plan);
                    it.plan = plan;
                });
                call.send(&reason(self.apply().await), None).await
            }
            Request::Attach(instance) => {
                call.send(&reason(self.attach(instance).await), None).await
            }
            Request::Socket(instance) => {
                let socket = self.in_instance(instance, tcp_socket);
                let result = socket.as_ref().map(drop).map_err(ToString::to_string);
                call.send(&result, socket.as_ref().ok().map(AsFd::as_fd)).await
            }
            Request::Sockets => {
                let call = call.with_limit(SOCKET_REQUEST_BYTES_MAX);
                loop {
                    call.receive::<()>().await?;
                    let socket = tcp_socket();
                    let result = socket.as_ref().map(drop).map_err(ToString::to_string);
                    call.send(&result, socket.as_ref().ok().map(AsFd::as_fd)).await?;
                }
            }
            Request::Caller(source, target) => {
                let instance = match self.forwarder.caller((source, target)) {
                    Some(IpAddr::V4(ip)) => {
                        self.directory.borrow().attached(ip).map(|it| it.instance)
                    }
                    _ => None,
                };
                call.send(&reason(Ok(instance)), None).await
            }
            Request::ResetConnections(instance) => {
                let result = self.in_instance(instance, || end_connections(|_| true));
                call.send(&reason(result), None).await
            }
            Request::Status => call.send(&reason(Ok(self.status().await)), None).await,
            Request::Watch => {
                self.daemons.send_modify(|it| *it += 1);
                call.closed().await;
                self.daemons.send_modify(|it| *it -= 1);
                Ok(())
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut Wanted)) {
        let mut wanted = lock(&self.wanted);
        change(&mut wanted);
        wanted.version += 1;
    }

    async fn status(&self) -> Status {
        // A peer that is not probed yet must be listed too.
        lock(&self.links).set_peers(&self.directory.borrow().plan.peers, self.started_at.elapsed());
        let applied = self.applied.lock().await;
        let closed =
            applied.closed_ports.iter().map(|(it, why)| (it.transport, it.address, why.clone()));
        Status {
            uplink: self.setup.uplink,
            links: lock(&self.links).links(self.started_at.elapsed()),
            tunnel_problem: lock(&self.tunnel_problem).clone(),
            closed_ports: closed.collect(),
        }
    }

    /// Runs `work` in the network namespace of an instance.
    fn in_instance<T: Send>(
        &self,
        instance: InstanceId,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let wanted = lock(&self.wanted);
        let found = wanted.instances.values().find(|(spec, _)| spec.instance == instance);
        let (_, namespace) =
            found.ok_or_else(|| io::Error::other("the instance does not run on this node"))?;
        within(namespace, work)
    }

    async fn attach(self: &Arc<Self>, instance: InstanceId) -> io::Result<()> {
        let (spec, inside) = self.connect(instance).await?;
        tokio::join!(self.apply(), self.add_ipv6(&spec, inside)).0?;
        let applied = self.applied.lock().await;
        spec.host_ports().try_for_each(|(transport, port, _)| {
            let address = SocketAddr::new(self.setup.host_ip, port);
            match applied.closed_ports.get(&Port {
                is_outside: true,
                transport,
                address,
                mirror: None,
            }) {
                Some(why) => Err(io::Error::other(format!("could not open port {port}: {why}"))),
                None => Ok(()),
            }
        })
    }

    /// Gives the namespace of an instance's shim its interface, and keeps it known until the shim ends.
    async fn connect(
        self: &Arc<Self>,
        instance: InstanceId,
    ) -> io::Result<(NetworkSpec, Arc<File>)> {
        let RunningInstance { spec, shim } = (self.lookup.find)(&self.setup.runs, instance)?;
        let address = spec.address;
        if Subnet::of(address) != self.setup.subnet {
            return Err(io::Error::other(format!("{address} is not in the subnet of this node")));
        }
        let (end, namespace) = (watch_end(shim)?, Arc::new(namespace_of(shim, "net")?));
        let is_reused = !lock(&self.interfaces).insert(address);
        let (setup, inside, own) = (self.setup.clone(), Arc::clone(&namespace), spec.clone());
        let connect = move || {
            let name = own.interface();
            if is_reused {
                // Fails if the kernel has removed it already.
                let _ = ip(&format!("link delete {name}\n"));
            }
            let commands = veth_pair(&name, address, shim);
            ip(&commands).or_else(|_| {
                // The kernel takes a moment to remove the interface of the router before this one.
                let _ = within(&inside, || ip("link delete eth0\n"));
                ip(&commands)
            })?;
            allow_large_packets(&name)?;
            within(&inside, || own.configure(&setup))
        };
        spawn_blocking(connect).await??;
        self.change(|it| _ = it.instances.insert(address, (spec.clone(), Arc::clone(&namespace))));
        let (router, inside) = (Arc::clone(self), Arc::clone(&namespace));
        tokio::spawn(async move {
            // The descriptor fails only when this process ends.
            let _ = end.readable().await;
            router.change(|it| it.instances.retain(|_, (_, it)| !Arc::ptr_eq(it, &namespace)));
            router.apply().await.unwrap_or_else(|it| log(&it));
        });
        Ok((spec, inside))
    }

    async fn add_ipv6(&self, spec: &NetworkSpec, inside: Arc<File>) {
        if self.setup.uplink != Uplink::None
            && let Err(why) = self.ipv6.connect(spec, inside).await
        {
            log(&io::Error::other(format!("{} has no IPv6: {why}", spec.host_name)));
        }
    }

    /// Makes the kernel follow what is wanted. Changes that come meanwhile share the next transaction.
    async fn apply(&self) -> io::Result<()> {
        let mut applied = self.applied.lock().await;
        let (plan, instances, gone, version) = {
            let wanted = lock(&self.wanted);
            if wanted.version == applied.version {
                return Ok(());
            }
            let instances = wanted.instances.iter().map(|(ip, (it, _))| (*ip, it.clone()));
            let mut plan = wanted.plan.clone();
            let mut gone: SortedSet<_> =
                wanted.lost.iter().flat_map(|it| it.instance_addresses()).collect();
            for instance in plan.releases.iter_mut().flat_map(|it| &mut it.instances) {
                if wanted.lost.contains(&Subnet::of(instance.address)) {
                    gone.remove(&instance.address);
                    instance.readiness = Readiness::Withdrawn;
                }
            }
            (plan, instances.collect(), gone, wanted.version)
        };
        let before = Arc::clone(&self.directory.borrow());
        let directory =
            Arc::new(Directory::new(self.setup.clone(), plan, instances, &before.services));
        let (rules, routes) = rules(&directory);
        let old = applied.rules.take();
        let stale: Routes = applied.routes.difference(&routes).copied().collect();
        let change = move || {
            rules.load(old.as_ref())?;
            if !stale.is_empty() {
                forget_flows(|called, target| stale.contains(&(called, target)))
                    .unwrap_or_else(|it| log(&it));
            }
            io::Result::Ok(rules)
        };
        (applied.rules, applied.routes) = (Some(spawn_blocking(change).await??), routes);
        self.directory.send_replace(Arc::clone(&directory));
        self.open_ports(&mut applied).await;
        if !gone.is_subset(&applied.gone) {
            self.end_connections_with(gone.clone());
        }
        let moved = applied.follow_names(&directory.checked_addresses());
        if !moved.is_empty() {
            self.end_connections_with(moved);
        }
        applied.gone = gone;
        if directory.plan.peers != before.plan.peers {
            self.peers_changed.notify_one();
        }
        if directory.services != before.services {
            // A full disk must not stop the network.
            fs::write(self.files.service_addresses(), serde_json::to_vec(&directory.services)?)
                .unwrap_or_else(|it| log(&it));
        }
        applied.version = version;
        Ok(())
    }

    fn end_connections_with(&self, gone: SortedSet<Ipv4Addr>) {
        let instances: Vec<_> = lock(&self.wanted).instances.values().cloned().collect();
        spawn_blocking(move || {
            for (spec, namespace) in instances {
                if let Err(why) = within(&namespace, || end_connections(|it| gone.contains(&it))) {
                    let name = spec.host_name;
                    log(&io::Error::other(format!("{name} keeps dead connections: {why}")));
                }
            }
        });
    }

    async fn open_ports(&self, applied: &mut Applied) {
        let wanted = self.directory.borrow().ports();
        let unwanted: Vec<_> =
            applied.ports.extract_if(.., |port, _| !wanted.contains_key(port)).collect();
        for (_, port) in unwanted {
            port.close().await;
        }
        applied.closed_ports.clear();
        for (port, (targets, is_needed)) in wanted {
            if let Some(open) = applied.ports.get(&port) {
                open.lead_to(&targets);
                continue;
            }
            match self.forwarder.open(port, &targets).await {
                Ok(open) => _ = applied.ports.insert(port, open),
                Err(why) if is_needed => _ = applied.closed_ports.insert(port, why.to_string()),
                Err(_) => {}
            }
        }
    }

    /// For probes that never take a detour, and for those that take the chosen path.
    fn open_probe_sockets(&self) -> io::Result<[Arc<UdpSocket>; 2]> {
        let open = |ip| {
            let socket = std::net::UdpSocket::bind((ip, PROBE_PORT))?;
            forbid_fragments(&socket)?;
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket).map(Arc::new)
        };
        Ok([open(self.setup.subnet.probe())?, open(self.setup.subnet.gateway())?])
    }

    /// A probe has one byte that says whether it is an answer, two with its size, and eight with its time.
    async fn answer_probes(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let mut probe = [0; 11];
        loop {
            let Ok((11, SocketAddr::V4(from))) = socket.recv_from(&mut probe).await else {
                continue;
            };
            let [is_answer, high, low, time @ ..] = probe;
            if is_answer == 1 {
                let (bytes, sent_at) = (
                    u16::from_be_bytes([high, low]),
                    Duration::from_micros(u64::from_be_bytes(time)),
                );
                lock(&self.links).add_answer(*from.ip(), bytes, sent_at, self.started_at.elapsed());
                if lock(&self.wanted).lost.contains(&Subnet::of(*from.ip()))
                    && bytes == SMALL_BYTES
                    && !lock(&self.links)
                        .lost(self.started_at.elapsed())
                        .contains(&Subnet::of(*from.ip()))
                {
                    self.peers_changed.notify_one();
                }
            } else {
                probe[0] = 1;
                // The sender notices a lost answer.
                let _ = socket.send_to(&probe, from).await;
            }
        }
    }

    /// Keeps the tunnel and its routes as the paths are. Also tries again what has failed.
    async fn watch_links(self: Arc<Self>, [direct, routed]: [Arc<UdpSocket>; 2]) {
        for socket in [&direct, &routed] {
            tokio::spawn(Arc::clone(&self).answer_probes(Arc::clone(socket)));
        }
        let (mut tunnel, mut routes) = (None, SortedMap::new());
        loop {
            let peers = self.directory.borrow().plan.peers.clone();
            let follow = async {
                let tunnel = match &mut tunnel {
                    Some(tunnel) => tunnel,
                    None if peers.is_empty() => return Ok(()),
                    None => {
                        let key = fs::read(self.files.key())?
                            .try_into()
                            .map_err(|_| io::ErrorKind::InvalidData)?;
                        tunnel.insert(Tunnel::open(&self.setup, key, &self.outside).await?)
                    }
                };
                let (now, wall) = (self.started_at.elapsed(), SystemTime::UNIX_EPOCH.elapsed());
                lock(&self.links).set_peers(&peers, now);
                let probes = lock(&self.links).tick(now, wall.unwrap_or_default());
                let links = lock(&self.links).links(now);
                self.route(&mut routes, &links).await?;
                tunnel.follow(&peers, &links)?;
                let lost = lock(&self.links).lost(now);
                if lost != lock(&self.wanted).lost {
                    self.change(|it| it.lost = lost);
                }
                for (to, bytes) in probes {
                    let socket = if to == Subnet::of(to).probe() { &direct } else { &routed };
                    let via = links.iter().find(|it| it.to == Subnet::of(to)).and_then(|it| it.via);
                    let next = peers.iter().find(|it| it.subnet == via.unwrap_or(Subnet::of(to)));
                    self.send_probe(socket, (to, bytes), next).await;
                }
                io::Result::Ok(())
            };
            let problem = follow.await.err().map(|it| it.to_string());
            *lock(&self.tunnel_problem) = problem;
            // Probes must not wait for the rules. The daemon gets the same error with its next plan.
            if self.applied.try_lock().is_ok_and(|it| it.version != lock(&self.wanted).version) {
                let router = Arc::clone(&self);
                tokio::spawn(async move { router.apply().await });
            }
            if timeout(TICK_INTERVAL, self.peers_changed.notified()).await.is_err()
                && let Ok(mut applied) = self.applied.try_lock()
                && !applied.closed_ports.is_empty()
            {
                self.open_ports(&mut applied).await;
            }
        }
    }

    /// `next` is the first peer on its way. A probe that cannot be sent gets no answer.
    async fn send_probe(
        &self,
        socket: &UdpSocket,
        (to, bytes): (Ipv4Addr, u16),
        next: Option<&Peer>,
    ) {
        if bytes > SMALL_BYTES
            && let Some(&Peer { endpoint, .. }) = next
            && self.outside.run(move || known_mtu_bytes(endpoint)).await.is_ok_and(|it| it < bytes)
        {
            return;
        }
        let time = (self.started_at.elapsed().as_micros() as u64).to_be_bytes();
        let mut probe = [&[0][..], &bytes.to_be_bytes(), &time].concat();
        probe.resize((bytes - PROBE_HEADER_BYTES).into(), 0);
        let _ = socket.send_to(&probe, (to, PROBE_PORT)).await;
    }

    /// `routes` has the MTU of each subnet that the kernel has a route to.
    async fn route(&self, routes: &mut SortedMap<Subnet, u16>, links: &[Link]) -> io::Result<()> {
        let wanted: SortedMap<_, _> =
            links.iter().map(|it| (it.to, it.usable_mtu_bytes())).collect();
        if wanted != *routes {
            let gateway = self.setup.subnet.gateway();
            // One frame of tiny segments must not keep the tunnel busy.
            let mut commands =
                format!("link set wg0 mtu {MTU_BYTES_MAX} gso_max_segs 64 txqueuelen 2000 up\n");
            let changed = wanted.iter().filter(|(to, mtu)| routes.get(to) != Some(mtu));
            commands.extend(
                changed.map(|(to, mtu)| {
                    format!("route replace {to} dev wg0 src {gateway} mtu {mtu}\n")
                }),
            );
            let gone = routes.keys().filter(|it| !wanted.contains_key(it));
            commands.extend(gone.map(|to| format!("route flush {to}\n")));
            spawn_blocking(move || ip(&commands)).await??;
            *routes = wanted;
        }
        Ok(())
    }
}

fn tcp_socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)
}

#[expect(unsafe_code, reason = "the runtime has to know the descriptor as long as it is open")]
fn watch_end(pid: u32) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the descriptor is open until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(end_of(pid)?, Interest::READABLE) }?)
}
