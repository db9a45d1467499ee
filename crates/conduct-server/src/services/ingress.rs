//! Joins the ingress with its node. The ingress gets the routes, and whether load balancers should use
//! it. The node gets what the ingress has applied and counted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use conduct_ingress::{Dialer, Ingress, Routing, TrafficCounter};
use conduct_model::BundleId;
use conduct_node::{
    BundleView, Command, InstanceState, MemberView, QuarantineReason, Quarantined, Status, View,
};
use conduct_routing::{Clash, RoutingTable};
use tokio::sync::watch;

use crate::base::app::App;
use crate::base::clock;
use crate::base::node::{NodeHandle, random_id};
use crate::base::settings::INGRESS_ROLE;
use crate::base::setup::Setup;
use crate::base::sockets::Sockets;
use crate::instances::history::History;
use crate::services::proxies::{Proxies, exposed_endpoints};

/// Starts the ingress, if this node has one.
pub(crate) fn start(setup: &mut Setup, sockets: &Sockets) -> anyhow::Result<()> {
    let (Some(settings), Some(sockets)) = (&setup.app.settings.ingress, &sockets.ingress) else {
        setup.keep(Arc::new(None::<Ingress>));
        return Ok(());
    };
    let (routing, received) = watch::channel(None);
    let runtime = setup.app.runtime.clone();
    let dialer = Dialer(Arc::new(move |address, client| {
        let runtime = runtime.clone();
        Box::pin(async move { runtime.network().dial(address, client).await })
    }));
    let ingress = conduct_ingress::serve(
        settings.proxy.clone(),
        sockets.open(dialer)?,
        received,
        &setup.app.stopping,
    )?;
    ingress.register_metrics(&mut setup.app.registry);
    let (applied, traffic) = (ingress.applied(), ingress.traffic());
    setup.keep(Arc::new(Some(ingress)));
    setup.server_task("ingress-routing", move |app| feed_ingress(app, routing.clone()));
    setup.server_task("ingress-applied", move |app| report_applied(app, applied.clone()));
    setup.server_task("ingress-traffic", move |app| report_traffic(app, Arc::clone(&traffic)));
    Ok(())
}

pub(crate) fn ingress_of(app: &App) -> Option<&Ingress> {
    Option::as_ref(app.part::<Option<Ingress>>())
}

/// Gives the ingress its routing as soon as the node knows its instances, and after each change.
async fn feed_ingress(app: App, routing: watch::Sender<Option<Arc<Routing>>>) {
    let (node, reserved_ports) = (app.node.clone(), app.settings.reserved_ports());
    node.settled().await;
    let mut views = node.views();
    let (mut last, mut clashes) = (None, Vec::new());
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let (version, problem) = (view.routing_version, find_problem(&view));
        // A scale can change while no instance does.
        let wanted = view.bundles.iter().filter(|(_, it)| it.scale() > 0).map(|(id, _)| *id);
        let inputs = Some((version, wanted.collect::<Vec<_>>(), problem.clone()));
        if last != inputs {
            last = inputs;
            let endpoints = exposed_endpoints(&view, true);
            let table = RoutingTable::new(&endpoints, &reserved_ports);
            let known = std::mem::replace(&mut clashes, table.clashes.clone());
            routing.send_replace(Some(Arc::new(Routing { version, table, problem })));
            for clash in clashes.iter().filter(|it| !known.contains(it)) {
                report_clash(&node, &view, clash).await;
            }
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Whether not even the kernel of its machine answers.
pub(super) fn is_silent(member: &MemberView) -> bool {
    matches!(member.status, Status::Unreachable | Status::Down)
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
    let public: BTreeSet<_> = public.map(|(it, _)| &it.system.name).collect();
    // Instances that have ended with their lease are still assigned, and the quorum replaces them.
    let has_worked = |bundle: &BundleView| match bundle.instances.is_empty() {
        true => !bundle.assigned.is_empty() && !bundle.is_crash_loop,
        false => bundle.instances.values().any(|it| it.state == InstanceState::Ready),
    };
    let mut missing = BTreeSet::new();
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

/// Instances are stopped only after the ingress sends no more requests to them.
async fn report_applied(app: App, mut applied: watch::Receiver<u64>) {
    loop {
        app.part::<Proxies>().applied_in_daemon("ingress", *applied.borrow_and_update());
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Tells the owners of systems how many requests their releases get, and how they answer.
async fn report_traffic(app: App, counter: Arc<TrafficCounter>) {
    const INTERVAL: Duration = Duration::from_millis(200);
    let (node, history) = (&app.node, app.part::<History>());
    loop {
        let mut counted = counter.take().await;
        let view = node.latest_view();
        let counts =
            view.bundles.keys().filter_map(|id| Some((*id, counted.remove(&id.to_string())?)));
        let counts: Vec<_> = counts.collect();
        history.add_traffic(clock::now().wall, &counts);
        if node.command(random_id(), Command::Traffic(counts)).await.is_err() {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
