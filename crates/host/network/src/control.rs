//! Daemon-side control of the container network: starts the node's router process, sends it the
//! desired network state (the plan), allocates instance addresses, and connects to instances.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use boringtun::x25519::{PublicKey, StaticSecret};
use conduct_helper::channel::Channel;
use conduct_helper::process::{self, Startup};
use conduct_helper::subprocess::memory_file;
use conduct_io::tasks::{lock, spawn_blocking};
use conduct_model::runtime::{Ports, StartInstance};
use conduct_model::{
    AddressRange, BindProtocol, InstanceId, ServiceSpec, SortedMap, SortedSet, Subnet, Transport,
};
use futures_util::future::BoxFuture;
use socket2::Socket;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::sleep;

use crate::delta::PlanDelta;
use crate::instance::NetworkSpec;
use crate::links::Link;
use crate::plan::{Plan, Setup, Uplink, host_name};
use crate::protocol::{Request, RouterFiles, exchange};
use crate::router::Status;
use crate::tcp::connect_as;
use crate::uplink::{NetworkMode, NetworkSupport, detect_network_support};

/// How long a starting instance waits for the node to get a subnet and for the router to come up.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Result of updating the router process: its startup settings, and the address that `host-gateway`
/// resolves to.
type RefreshResult = (Setup, Option<Ipv4Addr>);

pub struct NetworkConfig {
    /// Parent of the instances' run directories. The router stores its files in a sibling
    /// directory.
    pub runs: PathBuf,
    /// Binary that runs [`router_main`](crate::router_main) when invoked with the argument
    /// `router`, and [`relay_main`](crate::relay_main) with `relay`.
    pub binary: PathBuf,
    pub mode: NetworkMode,
    pub range: AddressRange,
    pub host_ip: IpAddr,
    pub host_ports: RangeInclusive<u16>,
    /// UDP port of the WireGuard tunnel.
    pub tunnel_port: u16,
    /// Node-local services that instances can reach at their gateway address.
    pub node_services: [SocketAddr; 2],
    /// Computes the desired network state to send to the router process.
    pub plan: Box<dyn Fn() -> BoxFuture<'static, Result<Plan, String>> + Send + Sync>,
}

pub struct Network {
    config: NetworkConfig,
    files: RouterFiles,
    session: tokio::sync::Mutex<Option<Session>>,
    /// Result of the last attempt to update the router process, or `None` if it failed. Can be read
    /// without waiting for an update in progress.
    last_refresh: Mutex<Option<RefreshResult>>,
    addresses: Mutex<SortedMap<InstanceId, Ipv4Addr>>,
}

/// A connection to the router, and what the router has applied through it.
struct Session {
    channel: Channel,
    setup: Setup,
    plan: Plan,
}

impl Session {
    /// Sends the changes that lead to `plan`. Returns `None` if the router has closed the
    /// connection.
    async fn send_changes(self, plan: &Plan) -> io::Result<Option<Channel>> {
        use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        if self.plan == *plan {
            return Ok(Some(self.channel));
        }
        match exchange::<()>(&self.channel, &PlanDelta::between(&self.plan, plan), None).await {
            Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => {
                Ok(None)
            }
            result => result.map(|_| Some(self.channel)),
        }
    }
}

impl Network {
    pub fn new(config: NetworkConfig) -> Network {
        let files = RouterFiles::beside(&config.runs);
        let (session, last_refresh, addresses) = Default::default();
        Network { config, files, session, last_refresh, addresses }
    }

    /// Sends the desired network state to the router process and waits until it is applied in the
    /// kernel. Starts the router if it is not running.
    pub async fn refresh(&self) -> io::Result<()> {
        self.refresh_plan(None).await.map(drop)
    }

    /// Updates the router's network state just before starting an instance whose network was set up
    /// in advance. Fails if the instance's `address` is no longer in the node's subnet.
    pub async fn refresh_for_start(&self, address: Ipv4Addr) -> io::Result<()> {
        if self.refresh_with_retries(None).await?.0.subnet == Subnet::of(address) {
            Ok(())
        } else {
            Err(io::Error::other("the node's subnet has changed in the meantime"))
        }
    }

    /// Sends the desired network state to the router process. Retries until the node has a subnet
    /// and the router is up, or until `START_TIMEOUT` elapses.
    async fn refresh_with_retries(&self, uplink: Option<Uplink>) -> io::Result<RefreshResult> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match self.refresh_plan(uplink).await {
                Err(error)
                    if error.kind() != ErrorKind::Unsupported && Instant::now() < deadline =>
                {
                    sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn refresh_plan(&self, uplink: Option<Uplink>) -> io::Result<RefreshResult> {
        let mut session = self.session.lock().await;
        let result = self.send_plan(&mut session, uplink).await;
        *lock(&self.last_refresh) = result.as_ref().ok().cloned();
        result
    }

    async fn send_plan(
        &self,
        session: &mut Option<Session>,
        uplink: Option<Uplink>,
    ) -> io::Result<RefreshResult> {
        let plan = (self.config.plan)().await.map_err(io::Error::other)?;
        let node_ip = plan.machine_ips.first().copied();
        // Take the session out, so that it is not reused after an error or a cancellation.
        let previous = match session.take() {
            Some(previous) if self.is_running() => Some(previous),
            _ => None,
        };
        let uplink = match (uplink, &previous) {
            (Some(uplink), _) => uplink,
            (None, Some(previous)) => previous.setup.uplink,
            (None, None) => self.detect_uplink().await?,
        };
        // Do not replace the router just because the uplink is briefly unavailable.
        let uplink = match (uplink, self.config.mode) {
            (Uplink::None, NetworkMode::Auto) => {
                self.status().await.map_or(uplink, |status| status.uplink)
            }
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

        let channel = match previous {
            Some(previous) if previous.setup == setup => previous.send_changes(&plan).await?,
            _ => None,
        };
        let channel = match channel {
            Some(channel) => channel,
            None => self.send_full_plan(&setup, &plan).await?,
        };

        *session = Some(Session { channel, setup: setup.clone(), plan });
        Ok((setup, node_ip))
    }

    /// Sends the whole plan on a new connection. Starts the router if it is not running.
    async fn send_full_plan(&self, setup: &Setup, plan: &Plan) -> io::Result<Channel> {
        let binary = File::open(&self.config.binary)?;
        let request = Request::Apply(Box::new((setup.clone(), plan.clone())));
        let send = || async {
            let channel = self.files.connect()?;
            exchange::<()>(&channel, &request, Some(binary.as_fd())).await?;
            Ok(channel)
        };

        match send().await {
            Err(_) if !self.is_running() => {
                self.start_router(setup, plan).await?;
                send().await
            }
            result => result,
        }
    }

    async fn detect_uplink(&self) -> io::Result<Uplink> {
        let mode = self.config.mode;
        let host_ip = self.config.host_ip;
        match spawn_blocking(move || detect_network_support(mode, host_ip)).await? {
            NetworkSupport::Full(uplink) => Ok(uplink),
            NetworkSupport::NoUplink(_) => Ok(Uplink::None),
            NetworkSupport::Missing(reason) => Err(io::Error::new(ErrorKind::Unsupported, reason)),
        }
    }

    pub fn is_running(&self) -> bool {
        self.files.connect().map_or_else(|error| error.kind() == ErrorKind::WouldBlock, |_| true)
    }

    async fn start_router(&self, setup: &Setup, plan: &Plan) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.files.0)?;
        let log = self.files.log();
        let mut command = Command::new(&self.config.binary);
        command.arg0("conductd").arg("router").arg(&self.files.0);
        command
            .stdin(memory_file(&serde_json::to_vec(&(setup, plan))?)?)
            .stderr(File::create(&log)?);

        let reason = match process::start("router", command).await? {
            Startup::Ready => return Ok(()),
            Startup::Failed(reason) => reason,
            Startup::NoResponse => "it did not respond".to_owned(),
        };
        Err(io::Error::other(format!("the router did not start: {reason}; see {}", log.display())))
    }

    /// Waits until the router exits. Returns immediately if it is not running.
    pub async fn wait_for_router_exit(&self) {
        if let Ok(channel) = self.files.connect()
            && channel.send(&Request::Watch, None).await.is_ok()
        {
            channel.closed().await;
        }
    }

    async fn status(&self) -> io::Result<Status> {
        Ok(self.files.request(&Request::Status).await?.0)
    }

    /// Returns the state of the tunnel links to other nodes, or the reason why this node has no
    /// tunnel.
    pub async fn links(&self) -> io::Result<Result<Vec<Link>, String>> {
        let Status { links, tunnel_problem, .. } = self.status().await?;
        Ok(tunnel_problem.map_or(Ok(links), Err))
    }

    /// Returns the names that a spec has recently failed to resolve on this node.
    pub async fn failed_lookups(&self, spec: conduct_model::SpecId) -> io::Result<Vec<String>> {
        Ok(self.files.request(&Request::FailedLookups(spec)).await?.0)
    }

    /// Returns the ports that the router failed to bind, each with its error message.
    pub async fn closed_ports(&self) -> io::Result<Vec<(Transport, SocketAddr, String)>> {
        Ok(self.status().await?.closed_ports)
    }

    /// Allocates an IP address for an instance. The address is derived from the instance ID, so it
    /// stays the same unless it is already taken.
    ///
    /// `uplink` selects how outbound traffic leaves the node. If it has changed, for example
    /// because a firewall was enabled, the router process is restarted.
    ///
    /// Set `is_held` if the instance will only start later. This call then does not wait for the
    /// firewall rules to be updated, so the caller must refresh them before the start.
    pub async fn prepare(
        &self,
        start: &StartInstance,
        descriptor: &ServiceSpec,
        ports: &SortedMap<String, Ports>,
        uplink: Uplink,
        is_held: bool,
        owner: Option<(u32, u32)>,
    ) -> io::Result<NetworkSpec> {
        let last = lock(&self.last_refresh).clone();
        let (setup, node_ip) = match last {
            Some(last) if is_held && last.0.uplink == uplink && self.is_running() => last,
            _ => self.refresh_with_retries(Some(uplink)).await?,
        };

        let all = setup.subnet.instance_addresses();
        let mut taken = lock(&self.addresses);
        let count = all.clone().count();
        // Other nodes may still route to an instance that has exited, so avoid reusing its address
        // soon.
        let mut candidates =
            all.cycle().skip((start.instance.as_u128() % count as u128) as usize).take(count);
        let address = candidates
            .find(|candidate| taken.values().all(|taken| taken != candidate))
            .ok_or_else(|| {
            io::Error::other(format!("all {count} addresses of the node are in use; add a node"))
        })?;
        taken.insert(start.instance, address);

        let ports = descriptor.endpoints().map(|(name, endpoint)| {
            let transport = if endpoint.bind_protocol == BindProtocol::Udp {
                Transport::Udp
            } else {
                Transport::Tcp
            };
            (name.to_string(), (transport, ports[name.as_str()]))
        });
        Ok(NetworkSpec {
            is_held: false,
            instance: start.instance,
            spec: start.spec,
            address,
            host_name: host_name(
                &start.descriptor,
                start.replica.map_or(start.instance, |replica| replica.container),
            ),
            number: start.replica.as_ref().map(|replica| replica.number),
            ports: ports.collect(),
            restricted_endpoints: SortedSet::new(),
            sysctls: descriptor.networking.sysctls.clone(),
            fixed_addresses: descriptor.networking.addresses.clone(),
            node_ip: node_ip.unwrap_or(setup.subnet.gateway()),
            is_node_on_loopback: setup.host_ip.is_loopback(),
            owner,
        })
    }

    /// Reserves the address of an instance that was started by a previous daemon process.
    pub fn mark_used(&self, instance: InstanceId, address: Option<Ipv4Addr>) {
        lock(&self.addresses).extend(address.map(|address| (instance, address)));
    }

    pub fn release(&self, instance: InstanceId) {
        lock(&self.addresses).remove(&instance);
    }

    /// Resets all TCP connections in the network namespace of an instance.
    pub async fn reset_connections(&self, instance: InstanceId) -> io::Result<()> {
        self.files.request::<()>(&Request::ResetConnections(instance)).await.map(drop)
    }

    /// Connects to a port inside an instance's network namespace, trying loopback first and then
    /// `address`. The caller is responsible for the timeout.
    pub async fn connect(
        &self,
        instance: InstanceId,
        address: Ipv4Addr,
        port: u16,
    ) -> io::Result<TcpStream> {
        let connect_to = async |ip: Ipv4Addr| {
            connect_as(self.socket(instance).await?, (ip, port).into(), None).await
        };
        match connect_to(Ipv4Addr::LOCALHOST).await {
            Err(_) => connect_to(address).await,
            connected => connected,
        }
    }

    async fn socket(&self, instance: InstanceId) -> io::Result<Socket> {
        let ((), socket) = self.files.request(&Request::Socket(instance)).await?;
        Ok(socket.ok_or(ErrorKind::InvalidData)?.into())
    }
}

/// Asks the router process which instance opened a proxied connection. `remote` and `local` are the
/// connection's two addresses. This call blocks.
pub fn forwarded_instance(
    runs: &Path,
    remote: SocketAddr,
    local: SocketAddr,
) -> io::Result<Option<InstanceId>> {
    RouterFiles::beside(runs).request_blocking(&Request::Client(remote, local))
}

/// Stops a node's router process, which also removes all kernel state of the container network. The
/// node is identified by its `runs` directory.
pub fn stop_router(runs: &Path) -> io::Result<()> {
    process::stop(&RouterFiles::beside(runs).socket())
}

/// Returns a node's WireGuard public key, generating the private key on first use. The node is
/// identified by its `runs` directory.
pub fn tunnel_key(runs: &Path) -> io::Result<[u8; 32]> {
    let files = RouterFiles::beside(runs);
    let key: [u8; 32] = match fs::read(files.key()).map(TryInto::try_into) {
        Ok(Ok(key)) => key,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        // A crash can leave the file empty. Peers learn the new key from the node's next report.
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
