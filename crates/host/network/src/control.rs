//! The daemon's side of the network: it starts the router, keeps its plan up to date, gives instances
//! their addresses, and connects to them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use boringtun::x25519::{PublicKey, StaticSecret};
use conduct_helper::process::{self, Startup};
use conduct_helper::programs::memory_file;
use conduct_io::tasks::{lock, spawn_blocking};
use conduct_model::runtime::{Ports, StartInstance};
use conduct_model::{
    AddressRange, BindProtocol, Descriptor, InstanceId, SortedMap, Subnet, Transport,
};
use futures_util::future::BoxFuture;
use socket2::Socket;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::sleep;

use crate::forward::connect_as;
use crate::instance::NetworkSpec;
use crate::links::Link;
use crate::plan::{Plan, Setup, Uplink, host_name};
use crate::protocol::{Files, Request};
use crate::router::Status;
use crate::uplink::{NetworkMode, NetworkSupport, detect_network_support};

/// How long an instance waits for the subnet of its node, and for the router.
const START_TIME_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The setup of the router, and the address for `host-gateway`.
type Refreshed = (Setup, Option<Ipv4Addr>);

pub struct NetworkConfig {
    /// The parent of the run directories. The router keeps its files next to it.
    pub runs: PathBuf,
    /// The binary that calls [`router_main`](crate::router_main) for the argument `router`.
    pub program: PathBuf,
    pub mode: NetworkMode,
    pub range: AddressRange,
    pub host_ip: IpAddr,
    pub host_ports: RangeInclusive<u16>,
    /// The UDP port of WireGuard.
    pub tunnel_port: u16,
    /// Services of the node that instances reach at their gateway.
    pub node_services: [SocketAddr; 2],
    /// Computes the current plan for the router.
    pub plan: Box<dyn Fn() -> BoxFuture<'static, Result<Plan, String>> + Send + Sync>,
}

pub struct Network {
    config: NetworkConfig,
    files: Files,
    /// What the router has, as far as this daemon knows.
    sent: tokio::sync::Mutex<Option<(Setup, Plan)>>,
    /// The result of the last refresh, unless it failed. Reading it does not wait for the next one.
    refreshed: Mutex<Option<Refreshed>>,
    addresses: Mutex<SortedMap<InstanceId, Ipv4Addr>>,
}

impl Network {
    pub fn new(config: NetworkConfig) -> Network {
        let files = Files::beside(&config.runs);
        let (sent, refreshed, addresses) = Default::default();
        Network { config, files, sent, refreshed, addresses }
    }

    /// Returns when the kernel follows the present plan. Starts the router if none runs.
    pub async fn refresh(&self) -> io::Result<()> {
        self.refresh_plan(None).await.map(drop)
    }

    /// The same for a held instance, which was set up under an earlier plan.
    pub async fn refresh_for_start(&self, address: Ipv4Addr) -> io::Result<()> {
        match self.refresh_patiently(None).await?.0.subnet == Subnet::of(address) {
            true => Ok(()),
            false => Err(io::Error::other("the node has got another subnet meanwhile")),
        }
    }

    /// Waits for the subnet of the node, and for a new router.
    async fn refresh_patiently(&self, uplink: Option<Uplink>) -> io::Result<Refreshed> {
        let deadline = Instant::now() + START_TIME_MAX;
        loop {
            match self.refresh_plan(uplink).await {
                Err(why) if why.kind() != ErrorKind::Unsupported && Instant::now() < deadline => {
                    sleep(RETRY_PAUSE).await;
                }
                refreshed => return refreshed,
            }
        }
    }

    async fn refresh_plan(&self, uplink: Option<Uplink>) -> io::Result<Refreshed> {
        let mut sent = self.sent.lock().await;
        let refreshed = self.send_plan(&mut sent, uplink).await;
        *lock(&self.refreshed) = refreshed.as_ref().ok().cloned();
        refreshed
    }

    async fn send_plan(
        &self,
        sent: &mut Option<(Setup, Plan)>,
        uplink: Option<Uplink>,
    ) -> io::Result<Refreshed> {
        let plan = (self.config.plan)().await.map_err(io::Error::other)?;
        let node_ip = plan.machine_ips.first().copied();
        let before = sent.take().filter(|_| self.is_running());
        let uplink = match (uplink, &before) {
            (Some(uplink), _) | (None, &Some((Setup { uplink, .. }, _))) => uplink,
            (None, None) => self.detect_uplink().await?,
        };
        // A way to the outside that is missing for a moment is no reason for a new router.
        let uplink = match (uplink, self.config.mode) {
            (Uplink::None, NetworkMode::Auto) => self.status().await.map_or(uplink, |it| it.uplink),
            _ => uplink,
        };
        let config = &self.config;
        let setup = Setup {
            range: config.range,
            subnet: plan.subnet,
            uplink,
            host_ip: config.host_ip,
            tunnel_port: config.tunnel_port,
            host_ports: config.host_ports.clone(),
            node_services: config.node_services,
            runs: config.runs.clone(),
        };
        let wanted = (setup.clone(), plan);
        if before.as_ref() != Some(&wanted) {
            match self.files.ask::<()>(&Request::Apply(Box::new(wanted.clone()))).await {
                Err(_) if !self.is_running() => self.start_router(&wanted).await?,
                applied => applied.map(drop)?,
            }
        }
        *sent = Some(wanted);
        Ok((setup, node_ip))
    }

    async fn detect_uplink(&self) -> io::Result<Uplink> {
        let (mode, host_ip) = (self.config.mode, self.config.host_ip);
        match spawn_blocking(move || detect_network_support(mode, host_ip)).await? {
            NetworkSupport::Full(uplink) => Ok(uplink),
            NetworkSupport::NoUplink(_) => Ok(Uplink::None),
            NetworkSupport::Missing(why) => Err(io::Error::new(ErrorKind::Unsupported, why)),
        }
    }

    pub fn is_running(&self) -> bool {
        self.files.connect().map_or_else(|error| error.kind() == ErrorKind::WouldBlock, |_| true)
    }

    async fn start_router(&self, first: &(Setup, Plan)) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.files.0)?;
        let log = self.files.log();
        let mut command = Command::new(&self.config.program);
        command.arg("router").arg(&self.files.0);
        command.stdin(memory_file(&serde_json::to_vec(first)?)?).stderr(File::create(&log)?);

        let why = match process::start("router", command).await? {
            Startup::Ready => return Ok(()),
            Startup::Failed(why) => why,
            Startup::NoResponse => "it did not respond".to_owned(),
        };
        Err(io::Error::other(format!("the router did not start: {why}; see {}", log.display())))
    }

    /// Returns when the router has ended, or at once if none runs.
    pub async fn ended(&self) {
        if let Ok(call) = self.files.connect()
            && call.send(&Request::Watch, None).await.is_ok()
        {
            call.closed().await;
        }
    }

    async fn status(&self) -> io::Result<Status> {
        Ok(self.files.ask(&Request::Status).await?.0)
    }

    /// The paths to the other nodes, or why this node has no tunnel.
    pub async fn links(&self) -> io::Result<Result<Vec<Link>, String>> {
        let Status { links, tunnel_problem, .. } = self.status().await?;
        Ok(tunnel_problem.map_or(Ok(links), Err))
    }

    /// The ports that the router could not open, each with the reason.
    pub async fn closed_ports(&self) -> io::Result<Vec<(Transport, SocketAddr, String)>> {
        Ok(self.status().await?.closed_ports)
    }

    /// Reserves an address for an instance. The same instance nearly always gets the same one. With
    /// another `uplink` than before, as after a firewall was switched on, a new router takes over.
    ///
    /// An instance that `is_held` runs nothing yet, so it is set up while the rules still change. The
    /// caller refreshes them before the hold ends.
    pub async fn prepare(
        &self,
        start: &StartInstance,
        descriptor: &Descriptor,
        ports: &SortedMap<String, Ports>,
        uplink: Uplink,
        is_held: bool,
        owner: Option<(u32, u32)>,
    ) -> io::Result<NetworkSpec> {
        let last = lock(&self.refreshed).clone();
        let (setup, node_ip) = match last {
            Some(last) if is_held && last.0.uplink == uplink && self.is_running() => last,
            _ => self.refresh_patiently(Some(uplink)).await?,
        };
        let (all, mut taken) = (setup.subnet.instance_addresses(), lock(&self.addresses));
        let count = all.clone().count();
        // Other nodes may still know an instance that has ended, so its address should not return soon.
        let mut free =
            all.cycle().skip((start.instance.as_u128() % count as u128) as usize).take(count);
        let address = free.find(|it| taken.values().all(|taken| taken != it)).ok_or_else(|| {
            io::Error::other(format!("all {count} addresses of the node are in use; add a node"))
        })?;
        taken.insert(start.instance, address);
        let ports = descriptor.endpoints().map(|(name, it)| {
            let transport =
                if it.bind_protocol == BindProtocol::Udp { Transport::Udp } else { Transport::Tcp };
            (name.to_string(), (transport, ports[name.as_str()]))
        });
        Ok(NetworkSpec {
            is_held: false,
            instance: start.instance,
            bundle: start.bundle,
            address,
            host_name: host_name(
                start.descriptor.service().unwrap_or(&start.descriptor.name),
                start.instance,
            ),
            ports: ports.collect(),
            sysctls: descriptor.networking.sysctls.clone(),
            fixed_addresses: descriptor.networking.addresses.clone(),
            node_ip: node_ip.unwrap_or(setup.subnet.gateway()),
            is_node_on_loopback: setup.host_ip.is_loopback(),
            owner,
        })
    }

    /// For an instance of an earlier daemon.
    pub fn mark_used(&self, instance: InstanceId, address: Option<Ipv4Addr>) {
        lock(&self.addresses).extend(address.map(|it| (instance, it)));
    }

    pub fn release(&self, instance: InstanceId) {
        lock(&self.addresses).remove(&instance);
    }

    /// Resets all TCP connections in the network namespace of an instance.
    pub async fn reset_connections(&self, instance: InstanceId) -> io::Result<()> {
        self.files.ask::<()>(&Request::ResetConnections(instance)).await.map(drop)
    }

    /// Connects to a port inside the network namespace of an instance: on loopback, or else at its
    /// `address`. The caller sets the timeout.
    pub async fn connect(
        &self,
        instance: InstanceId,
        address: Ipv4Addr,
        port: u16,
    ) -> io::Result<TcpStream> {
        let to = async |ip: Ipv4Addr| {
            connect_as(self.socket(instance).await?, (ip, port).into(), None).await
        };
        match to(Ipv4Addr::LOCALHOST).await {
            Err(_) => to(address).await,
            connected => connected,
        }
    }

    async fn socket(&self, inside: InstanceId) -> io::Result<Socket> {
        let ((), socket) = self.files.ask(&Request::Socket(inside)).await?;
        Ok(socket.ok_or(ErrorKind::InvalidData)?.into())
    }
}

/// The instance on whose behalf the router has connected from `remote` to `local`. Blocks.
pub fn forwarded_instance(
    runs: &Path,
    remote: SocketAddr,
    local: SocketAddr,
) -> io::Result<Option<InstanceId>> {
    Files::beside(runs).ask_blocking(&Request::Caller(remote, local))
}

/// Ends the router of the node with this folder of runs, and with it all that the network has in the kernel.
pub fn end_router(runs: &Path) -> io::Result<()> {
    process::stop(&Files::beside(runs).socket())
}

/// The public WireGuard key of the node with this folder of runs. The first call creates the private one.
pub fn tunnel_key(runs: &Path) -> io::Result<[u8; 32]> {
    let files = Files::beside(runs);
    let key: [u8; 32] = match fs::read(files.key()).map(TryInto::try_into) {
        Ok(Ok(key)) => key,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        // A crash can leave an empty file. The peers get the new key with the node's next report.
        _ => {
            let mut key = [0; 32];
            File::open("/dev/urandom")?.read_exact(&mut key)?;
            DirBuilder::new().recursive(true).mode(0o700).create(&files.0)?;
            File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(files.key())?
                .write_all(&key)?;
            key
        }
    };
    Ok(PublicKey::from(&StaticSecret::from(key)).to_bytes())
}
