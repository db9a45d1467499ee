//! What the ingress of this node should do: its routes, its ports, and whether load balancers should use it.

use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use conduct_access::claims::{domains_of, running};
use conduct_base::app::App;
use conduct_base::members::floating_addresses;
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::per_bundle::{PerBundle, Replaced};
use conduct_base::settings::{INGRESS_ROLE, IngressSettings, machine_addresses};
use conduct_helper::channel::pack;
use conduct_ingress::{Purpose, Routing, Tracer, WantedPorts};
use conduct_model::{BundleId, BundleName, SortedMap, SortedSet};
use conduct_node::{
    BundleView, Command, InstanceState, MemberView, QuarantineReason, Quarantined, Status, View,
};
use conduct_routing::{Clash, EndpointId, ExposedEndpoint, TableSources};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::addresses::Addresses;
use crate::domains::store::thumbprint;
use crate::ingress::metrics::RequestMetrics;
use crate::ingress::startup::STARTUP_TIMEOUT;
use crate::services::network::{PublicPorts, is_silent, public_ips};
use crate::services::network_routes::machine_ports;
use crate::services::proxies::{exposed_endpoints_of, ports_of_node};

/// How long callers wait for a service that has lost its last instance, while no next one is in sight. The
/// steps of a replacement have short pauses between them.
const GRACE_TIME: Duration = Duration::from_secs(3);
const AWAITED_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The machine can get new addresses.
const ADDRESSES_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The spans of the ingress and of the daemon.
#[derive(Default)]
pub struct Traces {
    pub tracer: Arc<Tracer>,
    /// The share of new traces that is recorded, if a log target wants traces.
    pub percent: watch::Sender<Option<u8>>,
}

pub(super) struct Wanted {
    /// A packed [`Routing`].
    pub(super) routes: File,
    pub(super) has_instances: bool,
    pub(super) ports: WantedPorts,
}

/// Says what is wanted as soon as the node knows its instances, and after each change.
pub(super) async fn follow_view(
    app: App,
    wanted: watch::Sender<Option<Arc<Wanted>>>,
    first_version: u64,
) {
    let Some(settings) = &app.settings.ingress else { return };
    app.node.settled().await;
    let mut public_ports = app.part::<PublicPorts>().subscribe();
    // Clients of the ports that are always open wait in the kernel for the first routes, but not forever.
    let _ = timeout(STARTUP_TIMEOUT, public_ports.wait_for(|are_open| *are_open)).await;
    let (mut views, mut percents) = (app.node.views(), app.part::<Traces>().percent.subscribe());
    let mut leaving = app.part::<Addresses>().leaving.subscribe();
    let mut endpoints = PerBundle::new(|view, id| exposed_endpoints_of(view, id, true));
    let (mut domains, mut sources) = (PerBundle::new(domains_of), TableSources::default());
    let (mut routing, mut served, mut machine) = (Routing::default(), Served::default(), None);
    let mut is_sent = false;
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let is_booting = !*public_ports.borrow_and_update();
        let is_leaving = leaving.borrow_and_update().clone();
        let floating: SortedMap<_, _> =
            floating_addresses(&view).map(|(ip, _)| (ip, is_leaving.contains(&ip))).collect();
        let machine_ips: &Vec<_> = machine.get_or_insert_with(|| machine_addresses().collect());
        domains.follow(&view);
        let next = Routing {
            version: first_version + view.routing_version,
            problem: find_problem(&view)
                .or_else(|| is_booting.then(|| "the node is starting".to_owned())),
            acme_thumbprint: thumbprint(&view).unwrap_or_default(),
            domains: domains.iter().cloned().map(String::from).collect(),
            own_ips: public_ips(settings.ip, machine_ips)
                .into_iter()
                .chain(floating.keys().copied())
                .collect(),
            floating,
            trace_percent: *percents.borrow_and_update(),
            ..Routing::default()
        };
        let mut table = std::mem::take(&mut routing.table);
        is_sent &= routing == next;
        let known_clashes = table.clashes.clone();
        let mut changes = endpoints_by_name(&sources, endpoints.follow(&view), &served.awaited);
        changes.iter_mut().for_each(|(bundle, all)| served.follow(&view, bundle, all));
        let reserved = ports_of_node(&app.settings, !next.domains.is_empty());
        if sources.update(&mut table, changes, &reserved) {
            app.part::<RequestMetrics>().follow(&table);
            is_sent = false;
        }
        routing = Routing { table, ..next };
        let mut ports = wanted_ports(&view, settings, &routing);
        if is_booting {
            ports.sockets.retain(|address, purpose| {
                settings.own_ports().contains(&(address.port(), *purpose))
            });
        }
        if !is_sent || wanted.borrow().as_ref().is_none_or(|it| it.ports != ports) {
            let has_instances = !routing.table.endpoints.is_empty();
            let packed = pack(&routing).map(|routes| Wanted { routes, has_instances, ports });
            is_sent = packed.is_ok();
            match packed {
                Ok(packed) => _ = wanted.send_replace(Some(Arc::new(packed))),
                Err(error) => tracing::error!(%error, "could not pass routes to the ingress"),
            }
        }
        for clash in routing.table.clashes.iter().filter(|it| !known_clashes.contains(it)) {
            report_clash(&app.node, &view, clash).await;
        }
        let is_pending = !is_sent || !served.awaited.is_empty();
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            _ = percents.changed() => {}
            _ = public_ports.changed() => {}
            _ = leaving.changed() => {}
            () = sleep(AWAITED_CHECK_INTERVAL), if is_pending => {}
            () = sleep(ADDRESSES_CHECK_INTERVAL) => machine = None,
        }
    }
}

/// All endpoints of the bundles of which some were replaced, and of `others`.
fn endpoints_by_name(
    sources: &TableSources,
    Replaced { before, now }: Replaced<ExposedEndpoint>,
    others: &SortedSet<BundleName>,
) -> SortedMap<BundleName, Vec<ExposedEndpoint>> {
    let gone: SortedSet<&str> = before.iter().map(|it| it.bundle_id.as_str()).collect();
    let kept = |bundle: &BundleName| {
        let all = sources.endpoints_of(bundle).iter();
        (bundle.clone(), all.filter(|it| !gone.contains(it.bundle_id.as_str())).cloned().collect())
    };
    let mut changes: SortedMap<_, Vec<_>> = others.iter().map(kept).collect();
    changes.extend(before.iter().chain(&now).map(|it| kept(&it.id.bundle)));
    for endpoint in now {
        changes.entry(endpoint.id.bundle.clone()).or_default().push(endpoint);
    }
    changes
}

/// Every node listens at the floating addresses all the time, so none refuses a caller when it gets one.
fn wanted_ports(view: &View, settings: &IngressSettings, routing: &Routing) -> WantedPorts {
    let tcp = routing.table.tcp.keys().map(|port| (port.get(), Purpose::Tcp));
    let own = tcp
        .chain(settings.own_ports())
        .map(|(port, purpose)| (SocketAddr::new(settings.ip, port), purpose));
    let mut public = settings.public_ports();
    if routing.domains.is_empty() && !public.is_empty() {
        let published: SortedSet<u16> = running(view).flat_map(machine_ports).collect();
        public.retain(|(at, _)| !published.contains(&at.port()));
    }
    let mut sockets: SortedMap<_, _> = public.into_iter().chain(own).collect();
    for (address, purpose) in
        sockets.clone().into_iter().filter(|(at, _)| !at.ip().is_unspecified())
    {
        sockets.extend(
            routing.floating.keys().map(|ip| (SocketAddr::new(*ip, address.port()), purpose)),
        );
    }
    let leaving = routing.floating.iter().filter(|(_, is_leaving)| **is_leaving).map(|(ip, _)| *ip);
    WantedPorts {
        sockets,
        floating: routing.floating.keys().copied().collect::<SortedSet<IpAddr>>(),
        leaving: leaving.collect(),
    }
}

/// The endpoints that have a ready instance, and those that are awaited, with when the next one was last in sight.
#[derive(Default)]
struct Served {
    endpoints: SortedMap<BundleName, SortedMap<EndpointId, Option<Instant>>>,
    awaited: SortedSet<BundleName>,
}

impl Served {
    /// Marks those endpoints of a bundle that are awaited. Callers of a service that has never worked do
    /// not wait.
    fn follow(&mut self, view: &View, bundle: &BundleName, endpoints: &mut [ExposedEndpoint]) {
        let before = self.endpoints.remove(bundle).unwrap_or_default();
        let ready = endpoints.iter().filter(|it| !it.instances.is_empty());
        let mut now: SortedMap<_, _> = ready.map(|it| (it.id.clone(), None)).collect();
        let wanted = endpoints.iter().filter(|it| it.is_wanted).map(|it| &it.id);
        for (id, seen_at) in wanted.filter_map(|id| Some((id, before.get(id)?))) {
            if !now.contains_key(id) {
                let seen_at = seen_at.filter(|_| !is_coming(view, id)).unwrap_or_else(Instant::now);
                now.extend((seen_at.elapsed() < GRACE_TIME).then(|| (id.clone(), Some(seen_at))));
            }
        }
        for endpoint in endpoints {
            endpoint.is_awaited = matches!(now.get(&endpoint.id), Some(Some(_)));
        }
        match now.values().any(Option::is_some) {
            true => self.awaited.insert(bundle.clone()),
            false => self.awaited.remove(bundle),
        };
        self.endpoints.extend((!now.is_empty()).then(|| (bundle.clone(), now)));
    }
}

/// Whether the cluster is busy replacing an instance of this endpoint.
fn is_coming(view: &View, endpoint: &EndpointId) -> bool {
    view.bundles.iter().any(|(id, bundle)| {
        let Some(release) =
            bundle.descriptor.as_ref().filter(|it| it.name == endpoint.bundle.as_str())
        else {
            return false;
        };
        let is_changing = |it: &conduct_node::InstanceView| {
            it.state != InstanceState::Ready
                && view.members.get(&it.node).is_some_and(|it| !is_silent(it))
        };
        let is_moving = |(id, volume): (&conduct_model::VolumeId, &conduct_node::VolumeView)| {
            id.system == release.system.name
                && release.volumes.iter().any(|it| it.name == id.name)
                && volume.decided.as_ref().is_some_and(|it| it.operation.is_some())
        };
        !bundle.is_crash_loop
            && (view.rollout_of(*id).is_some()
                || bundle.instances.values().any(is_changing)
                || view.volumes.iter().any(is_moving))
    })
}

/// Why load balancers should use other nodes. A problem that all nodes have is no reason, because a load
/// balancer would then have no node for the services that work.
fn find_problem(view: &View) -> Option<String> {
    match view.quarantine.as_ref().map(|it| it.reason) {
        Some(QuarantineReason::Leaving) => return Some("the node is shutting down".to_owned()),
        Some(QuarantineReason::Starting | QuarantineReason::Joining) if view.bundles.is_empty() => {
            return Some("the node does not know the services of the cluster yet".to_owned());
        }
        _ => {}
    }
    if is_drained_in_favour_of_others(view) {
        return Some("the node is drained".to_owned());
    }
    // With a quorum, this node reaches the same instances as the others.
    view.quarantine.as_ref().filter(|it| may_be_cut_off(view, it))?;
    let missing = missing_services(view).join(", ");
    (!missing.is_empty())
        .then(|| format!("the node has no quorum, and reaches no ready instance of {missing}"))
}

fn is_drained_in_favour_of_others(view: &View) -> bool {
    let Some(me) = view.members.get(&view.node).filter(|it| it.draining) else { return false };
    // Either the role switches the ingress on, or a setting that the nodes probably share.
    let has_role = |member: &MemberView| member.roles.iter().any(|it| it.as_str() == INGRESS_ROLE);
    let mut others = view.members.values().filter(|it| it.status == Status::Alive && !it.draining);
    others.any(|it| has_role(it) || !has_role(me))
}

/// Whether the silent voters could be a quorum that goes on without this node. Voters whose machines
/// answer without a daemon cannot be part of one.
fn may_be_cut_off(view: &View, quarantine: &Quarantined) -> bool {
    let others = view.voters.iter().filter(|it| **it != view.node);
    let silent = others.filter(|it| view.members.get(*it).is_none_or(is_silent));
    silent.count() * 2 >= quarantine.voters as usize
}

/// The public services, and the services of their projects that they may call, which have worked and of
/// which this node reaches no ready instance now.
fn missing_services(view: &View) -> Vec<&str> {
    let wanted = || {
        let wanted = view.bundles.values().filter(|it| it.scale() > it.completed);
        wanted.filter_map(|it| Some((it.descriptor.as_deref()?, it)))
    };
    let public = wanted().filter(|(it, _)| it.endpoints.values().any(|it| !it.acls.is_empty()));
    let public: SortedSet<_> = public.map(|(it, _)| &it.system.name).collect();
    // Instances that have ended with their lease are still assigned, and the quorum replaces them.
    let has_worked = |bundle: &BundleView| match bundle.instances.is_empty() {
        true => !bundle.assigned.is_empty() && !bundle.is_crash_loop,
        false => bundle.instances.values().any(|it| it.state == InstanceState::Ready),
    };
    let mut missing = SortedSet::new();
    for (service, bundle) in wanted() {
        if public.contains(&service.system.name)
            && !service.endpoints.is_empty()
            && has_worked(bundle)
        {
            missing.insert(service.name.as_str());
        }
    }
    for bundle in view.serving_bundles().filter(|it| it.instances.values().any(|it| it.active)) {
        if let Some(service) = &bundle.descriptor {
            missing.remove(service.name.as_str());
        }
    }
    missing.into_iter().collect()
}

/// Adds an event to those bundles that do not get what they ask for.
async fn report_clash(node: &NodeHandle, view: &View, clash: &Clash) {
    tracing::warn!("{clash}");
    let is_concerned = |bundle: &BundleView| {
        let descriptor = bundle.descriptor.as_deref();
        descriptor.is_some_and(|descriptor| clash.affects(&descriptor.name))
    };
    let concerned = view.bundles.iter().filter(|(_, it)| is_concerned(it));
    let concerned: Vec<BundleId> = concerned.map(|(id, _)| *id).collect();
    for bundle in concerned {
        let what = clash.to_string();
        // Fails only when the daemon ends.
        let _ = node.command(random_id(), Command::Note { bundle, what }).await;
    }
}
