//! Computes the desired state of this node's ingress: routes, ports, and the health status for load
//! balancers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use conduct_access::claims::{domains_of, running_specs};
use conduct_base::app::App;
use conduct_base::members::floating_ips;
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::per_spec::{ChangedItems, PerSpec};
use conduct_base::settings::{INGRESS_ROLE, IngressSettings, machine_addresses};
use conduct_ingress::{Backend, DesiredPorts, ListenerKind, NodeRouting, Tracer};
use conduct_model::{SortedMap, SortedSet, SpecId, SpecName};
use conduct_node::{
    Command, InstanceState, MemberView, QuarantineReason, QuarantineStatus, SpecView, Status, View,
};
use conduct_routing::{EndpointId, ExposedEndpoint, RouteConflict, RoutingTable, TableSources};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::domains::store::thumbprint;
use crate::floating_ips::FloatingIpState;
use crate::ingress::metrics::RequestMetrics;
use crate::ingress::route_set::RouteSet;
use crate::ingress::startup::STARTUP_TIMEOUT;
use crate::services::network::{PublicPorts, is_host_unreachable, public_ips};
use crate::services::network_routes::host_tcp_ports;
use crate::services::proxies::{
    describe_conflict, endpoint_address, exposed_endpoints_of, node_ports,
};
use crate::services::stranded::{Survivors, backend_of, with_survivors};

/// How long the ingress keeps queuing requests when a service has no ready instance and none
/// appears to be on the way. A service can briefly look like this between the steps of replacing an
/// instance.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
const AWAITED_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often to refresh the host's IP addresses, which can change at runtime.
const ADDRESSES_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Collects trace spans from the ingress and the daemon.
#[derive(Default)]
pub struct Traces {
    pub tracer: Arc<Tracer>,
    /// Percentage of new traces to sample, or `None` if no log target receives traces.
    pub percent: watch::Sender<Option<u8>>,
}

pub(super) struct DesiredState {
    pub(super) routes: RouteSet,
    pub(super) ports: DesiredPorts,
}

/// Publishes the desired ingress state once the node knows its instances, and again after every
/// change.
pub(super) async fn publish_desired_state(
    app: App,
    desired: watch::Sender<Option<Arc<DesiredState>>>,
    first_version: u64,
) {
    let Some(settings) = &app.settings.ingress else { return };
    app.node.settled().await;
    let mut public_ports = app.extension::<PublicPorts>().subscribe();
    let mut views = app.node.views();
    let is_ready = async {
        // On a slow disk, the node adopts its instances late. The previous routes serve them meanwhile.
        let has_adopted =
            |view: &Arc<View>| view.members.get(&view.node).is_some_and(|own| !own.adopting);
        views.wait_for(has_adopted).await.is_ok()
            && public_ports.wait_for(|are_open| *are_open).await.is_ok()
    };
    // Bound the wait: clients of the always-open ports sit in the listen backlog until the first
    // routes arrive.
    let _ = timeout(STARTUP_TIMEOUT, is_ready).await;

    publish_changes(&app, settings, &desired, first_version).await;
}

async fn publish_changes(
    app: &App,
    settings: &IngressSettings,
    desired: &watch::Sender<Option<Arc<DesiredState>>>,
    first_version: u64,
) {
    let mut public_ports = app.extension::<PublicPorts>().subscribe();
    let mut views = app.node.views();
    let mut survivors = app.extension::<Survivors>().subscribe().await;
    let mut percents = app.extension::<Traces>().percent.subscribe();
    let mut leaving = app.extension::<FloatingIpState>().leaving.subscribe();
    let mut endpoints = PerSpec::new(|view, id| exposed_endpoints_of(view, id, true));
    let mut backends = PerSpec::new(backends_of);
    let mut domains = PerSpec::new(domains_of);
    let mut sources = TableSources::default();
    let mut table = RoutingTable::default();
    let mut routes = RouteSet::default();
    let mut tracker = EndpointTracker::default();
    let mut cached_ips = None;

    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let view = with_survivors(view, &survivors.borrow_and_update());
        let is_booting = !*public_ports.borrow_and_update();
        let leaving_ips = leaving.borrow_and_update().clone();
        let floating: SortedMap<_, _> =
            floating_ips(&view).map(|(ip, _)| (ip, leaving_ips.contains(&ip))).collect();
        let machine_ips: &Vec<_> = cached_ips.get_or_insert_with(|| machine_addresses().collect());
        domains.update(&view);

        routes.version = first_version + view.routing_version;
        routes.node = NodeRouting {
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
        };

        routes.reserved_ports = node_ports(&app.settings, !routes.node.domains.is_empty());
        let ChangedItems { before, after } = backends.update(&view);
        if before != after {
            routes.backends = backends.iter().copied().collect();
            let routed = backends.iter().map(|(_, backend)| backend.process.instance);
            app.extension::<RequestMetrics>().sync_instances(routed);
        }

        let known_conflicts = table.conflicts.clone();
        let mut changes = endpoints_by_name(&sources, endpoints.update(&view), &tracker.awaited);
        for (service, changed) in &mut changes {
            tracker.update(&view, service, changed);
            if changed.is_empty() {
                routes.services.remove(service);
            } else {
                routes.services.insert(service.clone(), Arc::new(changed.clone()));
            }
        }
        if sources.update(&mut table, changes, &routes.reserved_ports) {
            app.extension::<RequestMetrics>().sync_specs(&view, &table);
        }

        let mut ports = desired_ports(&view, settings, &table, &routes.node);
        if is_booting {
            ports.sockets.retain(|address, kind| {
                settings.reserved_ports().contains(&(address.port(), *kind))
            });
        }

        if desired
            .borrow()
            .as_ref()
            .is_none_or(|state| state.routes != routes || state.ports != ports)
        {
            desired.send_replace(Some(Arc::new(DesiredState { routes: routes.clone(), ports })));
        }

        for conflict in
            table.conflicts.iter().filter(|conflict| !known_conflicts.contains(conflict))
        {
            report_conflict(&app.node, &view, conflict).await;
        }

        let is_pending = !tracker.awaited.is_empty();
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            _ = survivors.changed() => {}
            _ = percents.changed() => {}
            _ = public_ports.changed() => {}
            _ = leaving.changed() => {}
            () = sleep(AWAITED_CHECK_INTERVAL), if is_pending => {}
            () = sleep(ADDRESSES_CHECK_INTERVAL) => cached_ips = None,
        }
    }
}

/// Returns the process behind each routed address of a spec.
fn backends_of(view: &View, spec: SpecId) -> Vec<(SocketAddr, Backend)> {
    let Some(descriptor) = &view.specs[&spec].descriptor else { return Vec::new() };
    let mut backends = Vec::new();
    for (name, _) in descriptor.endpoints.iter().filter(|(_, endpoint)| !endpoint.acls.is_empty()) {
        backends.extend(view.serving_instances(spec).filter_map(|(id, instance)| {
            endpoint_address(instance, name, true).zip(backend_of(view, *id, instance))
        }));
    }
    backends
}

/// Returns the complete, updated list of endpoints for each spec whose endpoints changed. The specs
/// in `others` are included even if they did not change.
fn endpoints_by_name(
    sources: &TableSources,
    ChangedItems { before, after: now }: ChangedItems<ExposedEndpoint>,
    others: &SortedSet<SpecName>,
) -> SortedMap<SpecName, Vec<ExposedEndpoint>> {
    let replaced_ids: SortedSet<&str> =
        before.iter().map(|endpoint| endpoint.spec_id.as_str()).collect();
    let unchanged = |service: &SpecName| {
        let endpoints = sources.endpoints_of(service).iter();
        (
            service.clone(),
            endpoints
                .filter(|endpoint| !replaced_ids.contains(endpoint.spec_id.as_str()))
                .cloned()
                .collect(),
        )
    };

    let mut changes: SortedMap<_, Vec<_>> = others.iter().map(unchanged).collect();
    changes.extend(before.iter().chain(&now).map(|endpoint| unchanged(&endpoint.id.service)));
    for endpoint in now {
        changes.entry(endpoint.id.service.clone()).or_default().push(endpoint);
    }
    changes
}

/// Returns the sockets that the ingress should listen on. These include floating IPs that the node
/// does not currently hold, so that it can accept connections as soon as it acquires one.
fn desired_ports(
    view: &View,
    settings: &IngressSettings,
    table: &RoutingTable,
    routing: &NodeRouting,
) -> DesiredPorts {
    let tcp = table.tcp.keys().map(|port| (port.get(), ListenerKind::Tcp));
    let node_sockets = tcp
        .chain(settings.reserved_ports())
        .map(|(port, kind)| (SocketAddr::new(settings.ip, port), kind));
    let mut public = settings.public_ports();
    if routing.domains.is_empty() && !public.is_empty() {
        let published: SortedSet<u16> = running_specs(view).flat_map(host_tcp_ports).collect();
        public.retain(|(address, _)| !published.contains(&address.port()));
    }

    let mut sockets: SortedMap<_, _> = public.into_iter().chain(node_sockets).collect();
    for (address, kind) in
        sockets.clone().into_iter().filter(|(address, _)| !address.ip().is_unspecified())
    {
        sockets
            .extend(routing.floating.keys().map(|ip| (SocketAddr::new(*ip, address.port()), kind)));
    }

    let leaving = routing.floating.iter().filter(|(_, is_leaving)| **is_leaving).map(|(ip, _)| *ip);
    DesiredPorts {
        sockets,
        floating: routing.floating.keys().copied().collect::<SortedSet<IpAddr>>(),
        leaving: leaving.collect(),
    }
}

/// Tracks the endpoints that have no ready instance and whose requests are queued until one is
/// ready. Each maps to the last time that one of its instances was seen being replaced. An endpoint
/// that has a ready instance maps to `None`.
#[derive(Default)]
struct EndpointTracker {
    endpoints: SortedMap<SpecName, SortedMap<EndpointId, Option<Instant>>>,
    awaited: SortedSet<SpecName>,
}

impl EndpointTracker {
    /// Marks which of a spec's endpoints should queue requests until an instance is ready. A
    /// service that has never been ready does not queue requests.
    fn update(&mut self, view: &View, service: &SpecName, endpoints: &mut [ExposedEndpoint]) {
        let previous = self.endpoints.remove(service).unwrap_or_default();
        let ready = endpoints.iter().filter(|endpoint| !endpoint.instances.is_empty());
        let mut current: SortedMap<_, _> =
            ready.map(|endpoint| (endpoint.id.clone(), None)).collect();
        let desired =
            endpoints.iter().filter(|endpoint| endpoint.is_wanted).map(|endpoint| &endpoint.id);
        for (id, seen_at) in desired.filter_map(|id| Some((id, previous.get(id)?))) {
            if !current.contains_key(id) {
                let seen_at = match *seen_at {
                    Some(seen_at) if !is_being_replaced(view, id) => seen_at,
                    _ => Instant::now(),
                };
                current.extend(
                    (seen_at.elapsed() < GRACE_PERIOD).then(|| (id.clone(), Some(seen_at))),
                );
            }
        }

        for endpoint in endpoints {
            endpoint.is_awaited = matches!(current.get(&endpoint.id), Some(Some(_)));
        }
        if current.values().any(Option::is_some) {
            self.awaited.insert(service.clone())
        } else {
            self.awaited.remove(service)
        };
        self.endpoints.extend((!current.is_empty()).then(|| (service.clone(), current)));
    }
}

/// Returns whether the cluster is currently replacing an instance of the endpoint.
fn is_being_replaced(view: &View, endpoint: &EndpointId) -> bool {
    view.specs.iter().any(|(id, spec)| {
        let Some(service) = spec
            .descriptor
            .as_ref()
            .filter(|descriptor| descriptor.name == endpoint.service.as_str())
        else {
            return false;
        };

        let is_changing = |instance: &conduct_node::InstanceView| {
            instance.state != InstanceState::Ready
                && view
                    .members
                    .get(&instance.node)
                    .is_some_and(|member| !is_host_unreachable(member))
        };
        let is_moving = |(id, volume): (&conduct_model::VolumeId, &conduct_node::VolumeView)| {
            id.project == service.project.name
                && service.volumes.local.iter().any(|mount| mount.name == id.name)
                && volume.decided.as_ref().is_some_and(|state| state.operation.is_some())
        };

        !spec.is_crash_loop
            && (view.rollout_of(*id).is_some()
                || spec.instances.values().any(is_changing)
                || view.volumes.iter().any(is_moving))
    })
}

/// Returns the reason why load balancers should avoid this node, if any. Cluster-wide problems are
/// ignored: every node would report them, so load balancers would drop all nodes and take healthy
/// services offline too.
fn find_problem(view: &View) -> Option<String> {
    match view.quarantine.as_ref().map(|quarantine| quarantine.reason) {
        Some(QuarantineReason::Leaving | QuarantineReason::Left) => {
            return Some("the node is shutting down".to_owned());
        }
        Some(QuarantineReason::Starting | QuarantineReason::Joining) if view.specs.is_empty() => {
            return Some("the node has not synced the cluster's services yet".to_owned());
        }
        _ => {}
    }
    if is_drained_with_other_ingress(view) {
        return Some("the node is drained".to_owned());
    }

    // With a quorum, this node reaches the same instances as the others.
    view.quarantine.as_ref().filter(|quarantine| may_be_partitioned(view, quarantine))?;
    let missing = missing_services(view).join(", ");
    (!missing.is_empty())
        .then(|| format!("the node has no quorum and cannot reach a ready instance of {missing}"))
}

fn is_drained_with_other_ingress(view: &View) -> bool {
    let Some(local) = view.members.get(&view.node).filter(|member| member.draining) else {
        return false;
    };
    // The ingress is enabled either by the role or by a setting that all nodes probably share.
    let has_role =
        |member: &MemberView| member.roles.iter().any(|role| role.as_str() == INGRESS_ROLE);
    let mut others =
        view.members.values().filter(|member| member.status == Status::Alive && !member.draining);
    others.any(|member| has_role(member) || !has_role(local))
}

/// Returns whether this node may be cut off by a network partition, because at least half of the
/// voters are unreachable. A voter whose host responds counts as reachable, even if its daemon is
/// stopped.
fn may_be_partitioned(view: &View, quarantine: &QuarantineStatus) -> bool {
    let others = view.voters.iter().filter(|voter| **voter != view.node);
    let unreachable =
        others.filter(|voter| view.members.get(*voter).is_none_or(is_host_unreachable));
    unreachable.count() * 2 >= quarantine.voters as usize
}

/// Returns the services that were ready earlier, but for which this node can no longer reach a
/// ready instance. Only considers projects with a public service. Their internal services count
/// too, because the public one may depend on them.
fn missing_services(view: &View) -> Vec<&str> {
    let desired_services = || {
        let specs = view.specs.values().filter(|spec| spec.scale() > spec.completed);
        specs.filter_map(|spec| Some((spec.descriptor.as_deref()?, spec)))
    };
    let public = desired_services().filter(|(service, _)| {
        service.endpoints.values().any(|endpoint| !endpoint.acls.is_empty())
            && !conduct_model::previews::is_preview(service.project.name.as_str())
    });
    let public: SortedSet<_> = public.map(|(service, _)| &service.project.name).collect();

    // Instances that stopped when their lease expired are still assigned, and the majority replaces
    // them.
    let was_ready = |spec: &SpecView| {
        if spec.instances.is_empty() {
            !spec.assigned.is_empty() && !spec.is_crash_loop
        } else {
            spec.instances.values().any(|instance| instance.state == InstanceState::Ready)
        }
    };

    let mut missing = SortedSet::new();
    for (service, spec) in desired_services() {
        if public.contains(&service.project.name)
            && !service.endpoints.is_empty()
            && was_ready(spec)
        {
            missing.insert(service.name.as_str());
        }
    }

    for spec in
        view.serving_specs().filter(|spec| spec.instances.values().any(|instance| instance.active))
    {
        if let Some(service) = &spec.descriptor {
            missing.remove(service.name.as_str());
        }
    }
    missing.into_iter().collect()
}

/// Logs a route conflict and records an event on each affected spec.
async fn report_conflict(node: &NodeHandle, view: &View, conflict: &RouteConflict) {
    let message = describe_conflict(view, conflict);
    tracing::warn!("{message}");
    let is_affected = |spec: &SpecView| {
        let descriptor = spec.descriptor.as_deref();
        descriptor.is_some_and(|descriptor| conflict.affects(&descriptor.name))
    };
    let affected = view.specs.iter().filter(|(_, spec)| is_affected(spec));
    let affected_ids: Vec<SpecId> = affected.map(|(id, _)| *id).collect();

    for spec in affected_ids {
        // Fails only during daemon shutdown.
        let _ = node.command(random_id(), Command::Note { spec, message: message.clone() }).await;
    }
}
