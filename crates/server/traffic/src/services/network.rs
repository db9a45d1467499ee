//! Joins the network of containers with its node: makes the plan for the router from the view, asks for
//! the subnets of new members, and reports the paths to other nodes.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use conduct_access::claims::read_acls;
use conduct_api::NetworkLink;
use conduct_base::app::{App, host_of, loaded_at};
use conduct_base::node::random_id;
use conduct_base::peer_access::Need;
use conduct_base::peer_server::PeerServer;
use conduct_base::peers::PeerRequest;
use conduct_base::settings::{Settings, machine_addresses};
use conduct_model::runtime::{ClaimedName, Descriptor};
use conduct_model::{
    AddressRange, BundleId, NetworkKind, Networking, NodeKey, PortScope, PublishedPort, SortedMap,
    SortedSet, Subnet, Transport, TunnelEnd, VolumeCopy, VolumeId,
};
use conduct_net::{OtherAddresses, Sender};
use conduct_network::{
    Link, MirrorEnd, MirrorPath, NetworkMode, Peer, Plan, PlannedEndpoint, PlannedInstance,
    Readiness, Release, host_name, tunnel_key,
};
use conduct_node::{
    BundleView, Command, InstanceState, MemberView, Owners, SharedNetwork, Status, View, VolumeView,
};
use conduct_runtime::Hook;
use nix::ifaddrs::getifaddrs;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::services::proxies::{Proxies, reserved_ports};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The machine can get new addresses, which instances must not reach.
const ADDRESSES_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a check waits for paths that are not known yet. A request to a peer may take five seconds.
const CHECK_TIME_MAX: Duration = Duration::from_millis(3500);
/// How long metrics and alerts wait for the router.
const LINKS_TIME_MAX: Duration = Duration::from_secs(1);
/// How long a daemon on a busy machine may take after its start to hear from its peers.
const EARLY_TIME: Duration = Duration::from_secs(10);
const CHECK_PAUSE: Duration = Duration::from_millis(100);

/// Whether the node accepts public traffic. After a boot it waits until it can reach instances.
pub(crate) struct PublicPorts(watch::Sender<bool>);

impl PublicPorts {
    pub(crate) fn new(are_open: bool) -> PublicPorts {
        PublicPorts(watch::Sender::new(are_open))
    }

    pub(crate) fn are_open(&self) -> bool {
        *self.0.borrow()
    }

    pub(crate) fn open(&self) {
        self.0.send_replace(true);
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }
}

/// A cluster without containers and mirrors has no routers.
fn needs_router(view: &View) -> bool {
    view.volumes.values().any(|it| it.mirror().is_some())
        || view
            .bundles
            .values()
            .any(|it| it.descriptor.as_ref().is_some_and(|it| it.has_own_network))
}

/// Keeps the router running and up to date. Like a proxy, it has to let go of an instance before the
/// instance is stopped.
pub(super) async fn follow_view(app: App) {
    app.settled.cancelled().await;
    let (network, mut views, mut problem) = (app.runtime.network(), app.node.views(), None);
    let (mut is_needed, mut addresses) = (false, app.net.other_addresses());
    let mut public_ports = app.part::<PublicPorts>().subscribe();
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        is_needed = is_needed || needs_router(&view) || network.is_running();
        let is_needed = is_needed && app.settings.network_mode != NetworkMode::Host;
        let result = if is_needed { network.refresh().await } else { Ok(()) };
        // A router that has not taken the plan still leads connections to the instances of the old one.
        if is_needed && (result.is_ok() || !network.is_running()) {
            app.part::<Proxies>().applied_in_daemon("network", view.routing_version);
        }
        let has_subnet = subnet_of(&view, view.node, app.settings.network_range).is_some();
        let before =
            std::mem::replace(&mut problem, result.as_ref().err().map(ToString::to_string));
        if let Some(why) = problem.as_ref().filter(|it| has_subnet && before.as_ref() != Some(it)) {
            tracing::error!(why, "the network of containers does not work");
        }
        let is_lasting = result.as_ref().is_err_and(|it| it.kind() == ErrorKind::Unsupported);
        if result.is_err() && has_subnet {
            sleep(if is_lasting { RETRY_PAUSE * 5 } else { RETRY_PAUSE }).await;
            continue;
        }
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            Ok(()) = addresses.changed() => {}
            Ok(()) = public_ports.changed() => {}
            () = sleep(ADDRESSES_CHECK_INTERVAL), if is_needed => {}
            () = network.ended(), if is_needed && result.is_ok() => {
                tracing::warn!("the router has ended, and starts again");
                sleep(CHECK_PAUSE).await;
            }
        }
    }
}

/// Each member with a tunnel gets a subnet.
pub(super) async fn grant_subnets(app: App) {
    let mut views = app.node.views();
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let waiting =
            view.members.iter().filter(|(_, it)| it.subnets.is_empty() && it.tunnel.is_some());
        let (subnets, mut has_failed) = (app.settings.network_range.subnets(), false);
        for (&node, _) in waiting.filter(|_| view.is_first_voter()) {
            let request = random_id();
            let Ok(outcome) =
                app.node.command(request, Command::GrantSubnet { node, subnets }).await
            else {
                return;
            };
            if let Err(error) = app.outcome(request, outcome) {
                tracing::info!(node = host_of(&view, node), ?error, "node got no subnet yet");
                has_failed = true;
            }
        }
        if has_failed {
            sleep(RETRY_PAUSE).await;
        } else if views.changed().await.is_err() {
            return;
        }
    }
}

/// A member with another range is not in the same network.
fn subnet_of(view: &View, node: NodeKey, range: AddressRange) -> Option<Subnet> {
    let member = view.members.get(&node)?;
    let is_same = node == view.node || member.tunnel?.range == range;
    range.subnet(*member.subnets.first()?).filter(|_| is_same)
}

/// The tunnel takes the path that the daemons have found.
fn tunnel_endpoint(
    (key, member): (&NodeKey, &MemberView),
    others: &OtherAddresses,
) -> Option<SocketAddr> {
    let address = others.get(key).copied().or(member.address)?;
    Some(SocketAddr::new(address.ip().to_canonical(), member.tunnel?.port))
}

/// Whether not even the kernel of its machine answers.
pub(crate) fn is_silent(member: &MemberView) -> bool {
    matches!(member.status, Status::Unreachable | Status::Down)
}

/// A node whose key cannot be written, as on a full disk, still starts.
pub fn tunnel_end(settings: &Settings) -> Option<TunnelEnd> {
    if settings.network_mode == NetworkMode::Host {
        return None;
    }
    let public_key = tunnel_key(&settings.state_dir.join("runs")).inspect_err(
        |error| tracing::error!(%error, "could not create the WireGuard key; restart the daemon"),
    );
    Some(TunnelEnd {
        public_key: public_key.ok()?,
        port: settings.tunnel_port,
        range: settings.network_range,
    })
}

/// Until the view is settled, a running router is better off with the plan that it has.
pub fn planner(peer_server: PeerServer) -> Box<dyn Fn() -> Hook<Plan> + Send + Sync> {
    let started_at = Instant::now();
    Box::new(move || {
        let peer_server = peer_server.clone();
        Box::pin(async move {
            let app = peer_server.app().await;
            app.settled.cancelled().await;
            let others = app.net.other_addresses().borrow().clone();
            let is_early = started_at.elapsed() < EARLY_TIME;
            let mut plan = plan(&app.node.latest_view(), &app.settings, &others, is_early)?;
            if !app.part::<PublicPorts>().are_open() {
                // The router serves published TCP ports over IPv6, the ingress over IPv4.
                plan.public_ips.retain(IpAddr::is_ipv4);
            }
            Ok(plan)
        })
    })
}

fn plan(
    view: &View,
    settings: &Settings,
    others: &OtherAddresses,
    is_early: bool,
) -> Result<Plan, String> {
    let range = settings.network_range;
    let subnet = subnet_of(view, view.node, range).ok_or_else(|| {
        format!(
            "the node has no subnet in {range}; it gets one from a quorum, if the range has room"
        )
    })?;
    let subnets = view.members.keys().filter_map(|it| Some((*it, subnet_of(view, *it, range)?)));
    let subnets: SortedMap<NodeKey, Subnet> = subnets.collect();
    let peer = |(key, it): (&NodeKey, &MemberView)| {
        let subnet = *subnets.get(key).filter(|_| *key != view.node)?;
        Some(Peer {
            public_key: it.tunnel?.public_key,
            endpoint: tunnel_endpoint((key, it), others)?,
            subnet,
            is_core: it.counts_as_core(),
        })
    };
    let v4 = |ip: IpAddr| match ip.to_canonical() {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    };
    let machine: Vec<IpAddr> = machine_addresses().collect();
    let own = [settings.ip].into_iter().chain(machine.iter().copied());
    let broadcasts = getifaddrs().into_iter().flatten().filter_map(|it| {
        let (ip, mask) = (it.address?.as_sockaddr_in()?.ip(), it.netmask?.as_sockaddr_in()?.ip());
        // A link between two addresses has none.
        (mask.to_bits().count_zeros() > 1).then(|| ip | !mask)
    });
    // The releases of a project's history must not hide the names of others, or those outside.
    let spare = view.spare_releases();
    let is_history = |id, it: &BundleView| {
        spare.contains(id) && it.assigned.is_empty() && it.instances.is_empty()
    };
    let mut bundles: Vec<_> = view.bundles.iter().filter(|(id, it)| !is_history(*id, it)).collect();
    // Of two systems that publish the same port, the one that was loaded first keeps it.
    bundles.sort_by_key(|(_, it)| loaded_at(it));
    let planner = Planner {
        view,
        settings,
        subnets: &subnets,
        owners: view.owners(),
        reserved: reserved_ports(view, settings),
    };
    let releases =
        bundles.iter().filter_map(|(id, it)| Some(planner.release(**id, it.descriptor.as_ref()?)));
    let releases: Vec<Release> = releases.collect();

    let ingress = settings
        .ingress
        .iter()
        .flat_map(|it| [it.port, it.https_port])
        .chain(settings.public_ports());
    let mut public_ports: SortedSet<_> = ingress.map(|it| (Transport::Tcp, it)).collect();
    for descriptor in view
        .bundles
        .values()
        .filter(|it| it.instances.values().any(|it| it.active))
        .flat_map(|it| &it.descriptor)
    {
        public_ports.extend(descriptor.names.iter().filter_map(|it| match it {
            ClaimedName::Port(port) => Some((Transport::Tcp, port.get())),
            _ => None,
        }));
        let published =
            descriptor.networking.ports.iter().filter(|it| it.scope != PortScope::Loopback);
        public_ports.extend(published.map(|it| (it.transport, it.published)));
    }
    // Otherwise a service could open the way to a port of the daemon by publishing its number.
    let ingress = settings.ingress.as_ref();
    let is_ingress = |port| ingress.is_some_and(|it| it.port == port || it.https_port == port);
    let own_ports = settings.own_ports();
    public_ports.retain(|(_, port)| {
        is_ingress(*port) || !(own_ports.contains(port) || settings.endpoint_ports.contains(port))
    });
    let node_ips = view.members.iter().flat_map(|(key, it)| {
        // An agent chooses the address that it binds, and must not close a public one to all instances.
        let bound =
            it.address.map(|it| it.ip()).filter(|it| v4(*it).is_some_and(|it| it.is_private()));
        [it.seen_at, others.get(key).map(SocketAddr::ip), bound].into_iter().flatten()
    });
    let node_ips = node_ips.chain(settings.control_names.iter().filter_map(|it| it.parse().ok()));
    Ok(Plan {
        subnet,
        is_core: settings.duty.is_core(),
        peers: view.members.iter().filter_map(peer).collect(),
        silent: subnets
            .iter()
            .filter(|(it, _)| is_silent(&view.members[it]))
            .map(|(_, it)| *it)
            .collect(),
        is_early,
        node_ips: node_ips.clone().filter_map(v4).chain(broadcasts).collect(),
        node_ipv6s: node_ips
            .filter_map(|it| match it {
                IpAddr::V6(ip) => Some(ip),
                IpAddr::V4(_) => None,
            })
            .collect(),
        machine_ips: own.filter_map(v4).filter(|it| !it.is_loopback()).collect(),
        public_ips: public_ips(ingress.map_or(settings.ip, |it| it.ip), &machine),
        public_ports,
        releases,
        mirrors: mirror_paths(view, &subnets),
    })
}

fn mirror_paths(view: &View, subnets: &SortedMap<NodeKey, Subnet>) -> Vec<MirrorPath> {
    let path = |(id, volume): (&VolumeId, &VolumeView)| {
        let (one, two) = (volume.present()?, volume.mirror()?.copy?);
        let (own, other) =
            [(one, two), (two, one)].into_iter().find(|it| it.0.node == view.node)?;
        let end = |epoch| MirrorEnd::of(&VolumeCopy { volume: id.clone(), epoch });
        let other_subnet = *subnets.get(&other.node)?;
        Some(MirrorPath { own: end(own.epoch), other: end(other.epoch), other_subnet })
    };
    view.volumes.iter().filter_map(path).collect()
}

/// A node that is open to the internet is so over IPv6 too. One with a private address stays private.
pub(crate) fn public_ips(chosen: IpAddr, machine: &[IpAddr]) -> Vec<IpAddr> {
    let others = machine.iter().copied();
    match chosen {
        // A response over UDP has to come from the address that was called, so each has its own socket.
        _ if chosen.is_unspecified() => others.collect(),
        IpAddr::V4(ip) if !ip.is_private() && !ip.is_loopback() && ip.octets()[0] != 100 => {
            [chosen].into_iter().chain(others.filter(IpAddr::is_ipv6)).collect()
        }
        _ => vec![chosen],
    }
}

struct Planner<'a> {
    view: &'a View,
    settings: &'a Settings,
    subnets: &'a SortedMap<NodeKey, Subnet>,
    owners: Owners<'a>,
    reserved: SortedSet<std::num::NonZeroU16>,
}

impl Planner<'_> {
    fn release(&self, id: BundleId, descriptor: &Descriptor) -> Release {
        let (bundle, system) = (&self.view.bundles[&id], descriptor.system.name.as_str());
        let Networking { networks, dns, host_gateways, .. } = &descriptor.networking;
        let default =
            SortedMap::from([(Networking::DEFAULT_NETWORK.to_owned(), NetworkKind::Normal)]);
        // Each with whether it leads to the outside.
        let joined = if networks.is_empty() { &default } else { networks }.iter().filter_map(
            |(name, kind)| {
                if *kind != NetworkKind::External {
                    return Some((format!("{system}/{name}"), *kind == NetworkKind::Normal));
                }
                let shared = self.view.objects.get::<SharedNetwork>(name)?;
                shared
                    .projects
                    .iter()
                    .any(|it| it == system)
                    .then(|| (format!("/{name}"), !shared.is_internal))
            },
        );
        let joined: SortedMap<String, bool> = joined.collect();
        let endpoints = descriptor.endpoints.iter().map(|(name, it)| {
            let service_name = it.service_name.as_ref();
            let service_name = service_name
                .filter(|it| self.owners.allow(&ClaimedName::of_service(it), descriptor));
            let planned = PlannedEndpoint {
                transport: if it.protocol == "udp" { Transport::Udp } else { Transport::Tcp },
                bind_port: it.bind_port,
                service_name: service_name.map(|it| it.to_ascii_lowercase()),
                is_exposed: !it.acls.is_empty(),
            };
            (name.clone(), planned)
        });
        let is_serving = self.view.traffic_percent(id) != Some(0);
        let instances =
            bundle.instances.iter().filter(|(_, it)| it.pid.is_some()).filter_map(|(id, it)| {
                let subnet = *self.subnets.get(&it.node)?;
                Some(PlannedInstance {
                    host_name: host_name(descriptor.service().unwrap_or(&descriptor.name), *id),
                    address: it.address.unwrap_or(subnet.host()),
                    node_ip: self.view.members.get(&it.node)?.seen_at?,
                    readiness: match it.state {
                        _ if is_serving && it.active => Readiness::Ready,
                        InstanceState::Starting if is_serving => Readiness::Starting,
                        _ => Readiness::Withdrawn,
                    },
                    passed_names: it.passed_names,
                    ports: it.endpoints.clone(),
                })
            });
        let nodes = bundle.assigned.iter().chain(bundle.instances.values().map(|it| &it.node));
        Release {
            id,
            system: system.to_owned(),
            has_outside: joined.values().any(|it| *it),
            networks: joined.into_keys().collect(),
            hostnames: descriptor.hostnames.iter().map(|it| it.to_ascii_lowercase()).collect(),
            checked_names: descriptor
                .checked_names
                .iter()
                .map(|it| it.to_ascii_lowercase())
                .collect(),
            addresses: descriptor.networking.addresses.clone(),
            reaches_node: !host_gateways.is_empty(),
            name_servers: dns.clone(),
            endpoints: endpoints.collect(),
            published: self.published(descriptor),
            subnets: nodes.filter_map(|it| self.subnets.get(it).copied()).collect(),
            instances: instances.collect(),
        }
    }

    /// Ports for everybody are open where the ingress runs. Its TCP ports are named too, for IPv6.
    fn published(&self, descriptor: &Descriptor) -> Vec<PublishedPort> {
        let ingress = self.settings.ingress.as_ref();
        let mut ports = descriptor.networking.ports.clone();
        ports.retain(|it| ingress.is_some() || it.scope != PortScope::Cluster);
        let Some(ingress) = ingress.filter(|it| it.ip.is_ipv4() && !it.proxy.accept_proxy) else {
            return ports;
        };
        if descriptor.has_own_network
            && descriptor.names.iter().any(|it| matches!(it, ClaimedName::Port(_)))
        {
            for endpoint in descriptor.endpoints.values().filter(|it| it.bind_port != 0) {
                let public = read_acls(endpoint).into_iter().flatten().flat_map(|it| it.tcp);
                let public = public.filter(|it| {
                    !ingress.proxy.send_proxy.contains(it)
                        && !self.reserved.contains(it)
                        && self.owners.allow(&ClaimedName::Port(*it), descriptor)
                });
                ports.extend(public.map(|it| PublishedPort {
                    transport: Transport::Tcp,
                    published: it.get(),
                    target: endpoint.bind_port,
                    scope: PortScope::Cluster,
                }));
            }
        }
        ports
    }
}

/// The nodes whose daemons answer while the tunnel to them is broken, each with its UDP port.
/// The error says why this node has no tunnel at all.
pub async fn broken_tunnels(app: &App, view: &View) -> Result<Vec<(String, u16)>, String> {
    let links = match timeout(LINKS_TIME_MAX, app.runtime.network().links()).await {
        Ok(Ok(links)) if needs_router(view) => links?,
        // If this node lacks a router that it needs, the others report that.
        _ => Vec::new(),
    };
    let broken: SortedSet<Subnet> =
        links.iter().filter(|it| it.round_trip.is_none()).map(|it| it.to).collect();
    let describe = |(key, member): (&NodeKey, &MemberView)| {
        let subnet = subnet_of(view, *key, app.settings.network_range)?;
        (member.status == Status::Alive && broken.contains(&subnet))
            .then_some((host_of(view, *key), member.tunnel?.port))
    };
    Ok(view.members.iter().filter_map(describe).collect())
}

/// Asks a node for its paths to all others.
#[derive(Serialize, Deserialize)]
pub struct Links;

impl PeerRequest for Links {
    const NAME: &'static str = "links";
    type Response = Vec<NetworkLink>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let (network, begun) = (app.runtime.network(), Instant::now());
        // A router that has just started for this check would otherwise end before the others have asked.
        let measure = async {
            loop {
                let waited = begun.elapsed();
                let links = network.links().await?.map_err(std::io::Error::other)?;
                // An answer from before the check could be the last one of a dead machine.
                let is_known = |it: &Link| {
                    it.round_trip.is_some() && it.silence < waited && it.mtu_bytes.is_some()
                };
                if links.iter().all(is_known) || waited > CHECK_TIME_MAX {
                    return std::io::Result::Ok(links);
                }
                sleep(CHECK_PAUSE).await;
            }
        };
        network.refresh().await.context("the network of containers does not work")?;
        let links = tokio::select! {
            links = measure => links.context("the node has no tunnel")?,
            () = network.ended() => anyhow::bail!("its router has ended"),
        };
        let (view, range) = (app.node.latest_view(), app.settings.network_range);
        let node_with =
            |subnet| view.members.keys().find(|it| subnet_of(&view, **it, range) == Some(subnet));
        let others = view.members.iter().filter(|(key, _)| **key != view.node);
        let addresses = app.net.other_addresses().borrow().clone();
        let describe = |(key, member): (&NodeKey, &MemberView)| {
            let link = links.iter().find(|it| node_with(it.to) == Some(key));
            let (to, works) = (host_of(&view, *key), link.filter(|it| it.round_trip.is_some()));
            let problem = match member.tunnel {
                None => {
                    Some(format!("{to} has no network for containers; run there: conductd doctor"))
                }
                Some(it) if it.range != range => Some(format!(
                    "{to} has the range {}, and not {range}; give all nodes the same conduct.network.range",
                    it.range
                )),
                Some(_) if member.subnets.is_empty() => {
                    Some(format!("{to} has no subnet yet; it gets one from a quorum"))
                }
                Some(it) if works.is_none() && is_silent(member) => Some(format!(
                    "the daemon of {to} does not answer either; if it runs, open UDP port {} and the port of the cluster there",
                    it.port
                )),
                Some(_) => None,
            };
            NetworkLink {
                from: host_of(&view, view.node),
                endpoint: tunnel_endpoint((key, member), &addresses)
                    .map(|it| it.to_string())
                    .unwrap_or_default(),
                to,
                via: works.and_then(|it| node_with(it.via?)).map(|it| host_of(&view, *it)),
                round_trip_micros: works
                    .and_then(|it| it.round_trip)
                    .map(|it| it.as_micros() as u64),
                mtu_bytes: works.and_then(|it| it.mtu_bytes),
                problem,
            }
        };
        Ok(others.map(describe).collect())
    }
}
