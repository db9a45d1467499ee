//! Connects instances to the container network: which of them get a network namespace, their `hosts` and
//! `resolv.conf`, and how the router finds their shims.

use std::fs::{self, Permissions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use conduct_bundle::conf::capabilities;
use conduct_model::{Descriptor, FileSystemType, InstanceId, Networking};
use conduct_network::{
    CONNECT_TIME_MAX, InstanceLookup, Network, NetworkSpec, NetworkSupport, RESOLV_CONF,
    RunningInstance, Uplink, detect_network_support, forwarded_instance, read_node_file,
};
use conduct_volumes::ids::container_ids;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::config::RuntimeConfig;
use crate::error::RuntimeError;
use crate::folder::{Record, RunFolder, Stage, read_json};
use crate::processes::{shim_of, socket_owner};
use crate::protocol::ShimSpec;

const HOSTS: &str = "/etc/hosts";
/// Instances see their own version of these files: [`RunFolder::name_file`].
pub(crate) const NAME_FILES: &[&str] = &[RESOLV_CONF, HOSTS];

pub(crate) const INSTANCE_LOOKUP: InstanceLookup =
    InstanceLookup { list: list_instances, find: find_instance };

fn list_instances(runs: &Path) -> io::Result<Vec<InstanceId>> {
    let all = RunFolder::all(runs).map_err(io::Error::other)?;
    Ok(all.into_iter().map(|(instance, _)| instance).collect())
}

fn find_instance(runs: &Path, instance: InstanceId) -> io::Result<RunningInstance> {
    let directory = RunFolder::for_instance(runs, instance);
    let shim_spec = read_json(&directory.shim_spec()).map_err(io::Error::other)?;
    let Some(ShimSpec { network: Some(mut spec), hold, .. }) = shim_spec else {
        return Err(io::Error::other("the instance has no own network"));
    };
    spec.is_held = hold.is_some();

    let shim = shim_of(&directory).ok_or_else(|| io::Error::other("the instance has ended"))?;
    Ok(RunningInstance { spec, shim })
}

/// `None`: the instance uses the node's network. A service of a scoped token never falls back to it.
pub(crate) async fn choose_uplink(
    config: &RuntimeConfig,
    descriptor: &Descriptor,
    is_scoped: bool,
) -> Result<Option<Uplink>, RuntimeError> {
    if !conduct_bundle::conf::wants_own_network(descriptor) {
        return Ok(None);
    }
    let is_needed = is_scoped
        || descriptor.network.is_some()
        || !descriptor.hostnames.is_empty()
        || descriptor.networking != Networking::default();
    let (mode, host_ip, bundle) = (config.network, config.host_ip, descriptor.name.as_str());
    let support =
        conduct_io::tasks::spawn_blocking(move || detect_network_support(mode, host_ip)).await;
    match support.map_err(|error| RuntimeError::Network(error.into()))? {
        NetworkSupport::Full(uplink) => Ok(Some(uplink)),
        NetworkSupport::Missing(why) if is_needed => {
            Err(RuntimeError::Network(io::Error::other(why)))
        }
        NetworkSupport::NoUplink(why) if is_needed => {
            tracing::warn!(bundle, why, "instance reaches only services of the cluster");
            Ok(Some(Uplink::None))
        }
        NetworkSupport::Missing(why) | NetworkSupport::NoUplink(why) => {
            tracing::warn!(bundle, why, "instance uses the node's network");
            Ok(None)
        }
    }
}

/// See [`NetworkSpec::owner`].
pub(crate) fn namespace_owner(
    config: &RuntimeConfig,
    descriptor: &Descriptor,
) -> io::Result<Option<(u32, u32)>> {
    // Each container keeps its own capabilities in that user namespace.
    let components = || descriptor.main_components().map(|(_, it)| it);
    let needs = |capability| {
        components().all(|it| it.file_system_type != FileSystemType::Universal)
            && components().any(|it| capabilities(&it.container).contains(&capability))
    };
    // Older kernels hide these settings from such a network.
    let has_core_settings =
        descriptor.networking.sysctls.keys().any(|it| it.starts_with("net.core."));
    if !needs("NET_ADMIN") && (has_core_settings || !needs("NET_RAW")) {
        return Ok(None);
    }
    let ids = container_ids(&config.state, &descriptor.system.name).map_err(io::Error::other)?;
    Ok((ids.count > 1).then_some((ids.first, ids.count)))
}

/// Writes the instance's versions of [`NAME_FILES`].
pub(crate) fn write_name_files(
    folder: &RunFolder,
    descriptor: &Descriptor,
    network: Option<&NetworkSpec>,
) -> Result<(), RuntimeError> {
    let read = |path| read_node_file(path).map_err(RuntimeError::file("read", path));
    let (mut hosts, mut resolver) = (String::new(), read(RESOLV_CONF)?);
    let (own_ip, node_ip) =
        network.map_or((Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST), |it| (it.address, it.node_ip));
    for container in descriptor.components.values().map(|component| &component.container) {
        hosts.extend(container.extra_hosts.iter().map(|(name, ip)| format!("{ip} {name}\n")));
        hosts.extend(container.hostname.iter().map(|name| format!("{own_ip} {name}\n")));
    }
    let networking = &descriptor.networking;
    hosts.extend(networking.host_gateways.iter().map(|name| format!("{node_ip} {name}\n")));
    if let Some(network) = network {
        // Plain processes keep the host name of the node. A program can bind to all its names.
        let node = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
        let has_process = descriptor
            .main_components()
            .any(|(_, it)| it.file_system_type == FileSystemType::Universal);
        let node = Some(node).filter(|it| has_process && it != "localhost");
        let names = [network.host_name.clone()].into_iter().chain(node);
        let names = names.chain(descriptor.hostnames.iter().map(ToString::to_string));
        hosts.extend(names.map(|name| format!("{own_ip} {name}\n")));
        hosts.insert_str(0, "127.0.0.1 localhost\n::1 ip6-localhost ip6-loopback\n");
        let search = match networking.dns_search.as_slice() {
            [] => {
                resolver.lines().rfind(|it| it.starts_with("search")).unwrap_or_default().to_owned()
            }
            domains => format!("search {}", domains.join(" ")),
        };
        // With ndots:0, `db` is tried before `db.example.com`.
        resolver = format!("nameserver {}\noptions ndots:0\n{search}\n", network.gateway());
    } else {
        hosts = format!("{}\n{hosts}", read(HOSTS)?);
    }
    [(HOSTS, hosts), (RESOLV_CONF, resolver)].into_iter().try_for_each(|(file, text)| {
        let path = folder.name_file(file);
        fs::write(&path, text)
            .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o644)))
            .map_err(RuntimeError::file("write", &path))
    })
}

/// Connects to any port in the own network of an instance on this node, also on its loopback. Without
/// an own network, the port must be the bind port of an endpoint.
pub(crate) async fn connect(
    config: &RuntimeConfig,
    network: &Network,
    instance: InstanceId,
    port: u16,
) -> io::Result<TcpStream> {
    let folder = RunFolder::for_instance(&config.runs, instance);
    let record =
        Record::read(&folder).map_err(io::Error::other)?.filter(|_| !folder.exit().exists());
    let Some(Record { stage: Stage::Started { ports, address, .. }, .. }) = record else {
        return Err(io::Error::other("the instance does not run on this node"));
    };
    let connect = async {
        let Some(address) = address else {
            // All other ports of the node belong to others.
            let ports = ports.values().find(|it| it.bind == port).ok_or_else(|| {
                io::Error::other(format!(
                    "the instance has no own network, and no endpoint with port {port}"
                ))
            })?;
            return TcpStream::connect((config.host_ip, ports.host)).await;
        };
        network.connect(instance, address, port).await
    };
    let socket = timeout(CONNECT_TIME_MAX, connect).await??;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Which of some instances in `runs` has connected from `remote` to `local`, by itself or through the
/// router. `None` also if the connection is closed already.
pub fn connection_owner(
    runs: &Path,
    remote: SocketAddr,
    local: SocketAddr,
    among: &[InstanceId],
) -> Option<InstanceId> {
    match forwarded_instance(runs, remote, local) {
        Ok(Some(instance)) => Some(instance).filter(|it| among.contains(it)),
        // Without a router no instance calls through one.
        Ok(None) | Err(_) => socket_owner(runs, remote, local, among),
    }
}
