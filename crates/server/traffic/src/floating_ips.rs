//! Floating IPs. Each is assigned to the network interface of one core node that runs an ingress.
//!
//! `conduct-node` decides which node holds the lease for an IP. This module assigns the IP with a
//! lifetime that expires with the lease, so the kernel removes it even if the daemon crashes.

use std::io;
use std::net::IpAddr;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use axum::Json;
use axum::extract::Path;
use conduct_api as api;
use conduct_api::{Done, paths, quoted};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::audit::changes::change;
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::first_voter::retry_delay;
use conduct_base::members::{FloatingIpConfig, floating_ips};
use conduct_base::openapi::List;
use conduct_base::peers::{PeerRequest, query_nodes, reachable};
use conduct_base::route::Route;
use conduct_base::setup::Setup;
use conduct_base::{clock, hooks};
use conduct_io::tasks::{lock, spawn_blocking, spawn_once, supervise};
use conduct_model::errors::shorten;
use conduct_model::{SortedMap, SortedSet, Time};
use conduct_net::Sender;
use conduct_network::FloatingIp;
use conduct_node::{Command, HeldLease, LeasePriority, NodeType, QuarantineReason, View};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::services::network::PublicPorts;

const FLOATING_IPS_MAX: usize = 16;
/// How long open connections may drain before a floating IP moves to another node. This is less
/// than the one-second SYN retransmission delay, so a client that tries to connect in the meantime
/// reaches the new node on its retry.
const HANDOVER_DELAY: Duration = Duration::from_millis(600);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before each announcement of a newly acquired floating IP to the local network.
/// Announcements are repeated because packets can be lost and switches can be slow to update.
const ANNOUNCEMENT_DELAYS_MILLIS: [u64; 5] = [0, 200, 800, 2_000, 5_000];
const HOOK_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// State of the floating IPs on this node.
#[derive(Default)]
pub(crate) struct FloatingIpState {
    leases: watch::Sender<SortedMap<IpAddr, HeldLease>>,
    /// Floating IPs that this node is about to release.
    pub(crate) leaving: watch::Sender<SortedSet<IpAddr>>,
    problems: Mutex<SortedMap<IpAddr, String>>,
    is_stopping: watch::Sender<bool>,
}

/// Hands floating IPs over to other nodes, where possible, before the daemon stops.
///
/// This waits for the new holders, because they may need this node's vote: a voter that has just
/// restarted grants no new lease.
pub async fn hand_over(app: &App) {
    let state = app.extension::<FloatingIpState>();
    let leases = state.leases.borrow().clone();
    state.is_stopping.send_replace(true);

    let own_host = host_of(&app.node.latest_view(), app.node_key);
    let handed_over = async {
        for (ip, _) in leases.iter().filter(|(_, lease)| lease.is_contended) {
            let has_moved = |info: &api::FloatingIpInfo| {
                info.id == ip.to_string()
                    && info.holder.as_ref().is_some_and(|host| *host != own_host)
            };
            while !describe_all(app, &app.node.latest_view()).await.iter().any(has_moved) {
                sleep(HANDOVER_POLL_INTERVAL).await;
            }
        }
    };
    if timeout(HANDOVER_TIMEOUT, handed_over).await.is_err() {
        tracing::warn!("a floating IP was not handed over; it will move when its lease expires");
    }
}

/// Competes for floating IPs again, if the daemon keeps running after a handover.
pub fn resume(app: &App) {
    app.extension::<FloatingIpState>().is_stopping.send_replace(false);
}

impl FloatingIpState {
    fn set_problem(&self, ip: IpAddr, problem: Option<String>) {
        match problem {
            Some(reason)
                if lock(&self.problems).insert(ip, reason.clone()).as_ref() != Some(&reason) =>
            {
                tracing::error!(address = %ip, reason, "floating IP failed on this node");
            }
            Some(_) => {}
            None => _ = lock(&self.problems).remove(&ip),
        }
    }
}

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.add_extension(Arc::new(FloatingIpState::default()));
    setup.peers.register::<FloatingIpStatusRequest>();
    if setup.app.settings.node_type.is_core() && setup.app.settings.ingress.is_some() {
        setup.task("floating-addresses", watch_floating_ips);
    }
    Ok(())
}

async fn watch_floating_ips(app: App) {
    let mut views = app.node.views();
    let mut tasks = SortedMap::<IpAddr, JoinHandle<()>>::new();
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        tasks.retain(|_, task| !task.is_finished());
        for (ip, _) in floating_ips(&view) {
            tasks.entry(ip).or_insert_with(|| {
                supervise("floating-address", app.clone(), move |app| manage_ip(app, ip))
            });
        }

        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = sleep(RETRY_DELAY), if !tasks.is_empty() => {}
        }
    }
}

/// Manages one floating IP on this node until the IP is removed from the cluster.
async fn manage_ip(app: App, ip: IpAddr) {
    let state = app.extension::<FloatingIpState>();
    let lease = format!("address/{ip}");
    while let Some(address) =
        app.node.latest_view().objects.get::<FloatingIpConfig>(&ip.to_string())
    {
        let found = FloatingIp::find(ip, address.interface.as_deref(), app.settings.ip);
        let result = match &found {
            Ok(floating) => hold_ip(&app, ip, &address, floating, &lease).await,
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };

        let removal = found.map_or(Ok(()), |floating| floating.remove());
        // If the IP could not be removed, do not release the lease: it must outlast the IP.
        if removal.is_ok() || !state.leases.borrow().contains_key(&ip) {
            app.node.request_lease(&lease, None).await;
        }
        state.leases.send_modify(|leases| _ = leases.remove(&ip));
        state.leaving.send_if_modified(|leaving| leaving.remove(&ip));

        if let Err(error) = result.and(removal) {
            let hint = if error.kind() == io::ErrorKind::PermissionDenied {
                "; the daemon must run as root"
            } else {
                ""
            };
            state.set_problem(ip, Some(format!("{error}{hint}")));
            sleep(RETRY_DELAY).await;
        }
    }

    app.node.request_lease(&lease, None).await;
    state.set_problem(ip, None);
}

/// Keeps a floating IP on the network interface whenever this node holds the IP's lease. Returns
/// when the IP should be released.
async fn hold_ip(
    app: &App,
    ip: IpAddr,
    address: &FloatingIpConfig,
    floating: &FloatingIp,
    lease: &str,
) -> io::Result<()> {
    let state = app.extension::<FloatingIpState>();
    let mut views = app.node.views();
    let mut leases = app.node.leases();
    let mut is_stopping = state.is_stopping.subscribe();
    let mut public_ports = app.extension::<PublicPorts>().subscribe();
    let mut last_request = None;
    let mut last_lease = None;
    let mut holder_task = None;
    let mut is_cleared = false;

    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let held_lease = leases.borrow_and_update().get(lease).copied();
        // In a single-node cluster, keep the IP left by the previous daemon. It has an infinite
        // lifetime.
        if !is_cleared && held_lease.is_none() && view.members.len() > 1 {
            floating.remove()?;
            is_cleared = true;
        }

        let is_booting = !*public_ports.borrow_and_update();
        let should_yield = *is_stopping.borrow_and_update()
            || is_booting
            || view.members.get(&view.node).is_some_and(|member| member.draining)
            || view.quarantine.as_ref().is_some_and(|quarantine| {
                matches!(quarantine.reason, QuarantineReason::Leaving | QuarantineReason::Left)
            });
        let request = Some(if should_yield { LeasePriority::Low } else { LeasePriority::Normal });
        if std::mem::replace(&mut last_request, request) != request {
            app.node.request_lease(lease, request).await;
        }

        if std::mem::replace(&mut last_lease, held_lease) != held_lease {
            let floating = floating.clone();
            spawn_blocking(move || apply_lease(&floating, held_lease)).await??;
            state.leases.send_modify(|all| {
                _ = if let Some(held) = held_lease { all.insert(ip, held) } else { all.remove(&ip) }
            });
        }

        if held_lease.is_some() != holder_task.is_some() {
            tracing::info!(address = %ip, is_held = held_lease.is_some(), "floating IP ownership changed");
            let activate = || activate_ip(app.clone(), ip, floating.clone(), address.hook.clone());
            holder_task = held_lease
                .map(|_| AbortOnDropHandle::new(spawn_once("floating-address", activate())));
        }

        if view.objects.get(&ip.to_string()).as_ref() != Some(address) {
            return Ok(());
        }
        if should_yield && held_lease.is_some_and(|current| current.is_contended) {
            state.leaving.send_modify(|leaving| _ = leaving.insert(ip));
            sleep(HANDOVER_DELAY).await;
            return Ok(());
        }

        tokio::select! {
            Ok(()) = views.changed() => {}
            Ok(()) = leases.changed() => {}
            _ = is_stopping.changed() => {}
            Ok(()) = public_ports.changed() => {}
        }
    }
}

fn apply_lease(floating: &FloatingIp, lease: Option<HeldLease>) -> io::Result<()> {
    let Some(HeldLease { expires_at: until, .. }) = lease else { return floating.remove() };
    match until.since(clock::time()).as_millis() / 1000 {
        _ if until == Time::NEVER => floating.assign(None),
        0 => floating.remove(),
        seconds => {
            floating.assign(Some(seconds as u32))?;
            // If this thread was delayed, the lifetime started late and would outlast the lease.
            let is_too_long = clock::time().as_millis() + seconds * 1000 > until.as_millis() + 200;
            if is_too_long { apply_lease(floating, lease) } else { Ok(()) }
        }
    }
}

async fn activate_ip(app: App, ip: IpAddr, floating: FloatingIp, hook: Option<String>) {
    let state = app.extension::<FloatingIpState>();
    state.set_problem(ip, None);

    let announce = async {
        for millis in ANNOUNCEMENT_DELAYS_MILLIS {
            sleep(Duration::from_millis(millis)).await;
            if let Err(error) = floating.announce() {
                state.set_problem(ip, Some(format!("could not announce the IP: {error}")));
            }
        }
    };

    let call_hook = async {
        let Some(hook) = &hook else { return };
        for failures in 1.. {
            let failure = run_hook(&app, hook, ip).await.err();
            state.set_problem(
                ip,
                failure.as_ref().map(|error| format!("hook {hook} failed: {error:#}")),
            );
            match failure {
                Some(_) => sleep(retry_delay(failures)).await,
                None => return,
            }
        }
    };

    tokio::join!(announce, call_hook);
}

async fn run_hook(app: &App, hook: &str, ip: IpAddr) -> anyhow::Result<()> {
    let mut command = hooks::command(&app.settings, hook)?;
    command
        .arg("present")
        .args([ip, app.settings.ip].map(|address| address.to_string()))
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .kill_on_drop(true);

    let output = timeout(HOOK_TIMEOUT, command.output()).await.context("timed out")??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let last_line = shorten(stderr.lines().last().unwrap_or_default(), 300);
    anyhow::ensure!(output.status.success(), "{}: {last_line}", output.status);
    Ok(())
}

/// Requests the floating IPs that a node holds, and its current error for each failing IP.
#[derive(Serialize, Deserialize)]
pub struct FloatingIpStatusRequest;

impl PeerRequest for FloatingIpStatusRequest {
    const NAME: &'static str = "heldAddresses";
    /// The floating IPs that the node holds, and the error for each failing IP. `None` if the node
    /// runs no ingress.
    type Response = Option<(Vec<IpAddr>, SortedMap<IpAddr, String>)>;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let state = app.extension::<FloatingIpState>();
        let held_ips = state.leases.borrow().keys().copied().collect();
        Ok(app.settings.ingress.is_some().then(|| (held_ips, lock(&state.problems).clone())))
    }
}

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::FLOATING_IPS,
            list,
            "Lists floating IPs and the node that holds each.",
        ),
        Route::put(
            Role::Admin,
            paths::FLOATING_IP,
            set,
            "Adds a floating IP, or updates its network interface and hook. The hook is an \
             executable that a node runs after acquiring the IP.",
        )
        .error(400, "The address cannot be used as a floating IP")
        .error(409, "The address belongs to a node"),
        Route::delete(Role::Admin, paths::FLOATING_IP, remove, "Removes a floating IP.")
            .error(404, "Floating IP not found"),
    ]
}

async fn list(app: App) -> Result<List<api::FloatingIpInfo>, ApiError> {
    Ok(List(describe_all(&app, &*app.view().await?).await))
}

/// Asks the core nodes which floating IPs they hold.
async fn describe_all(app: &App, view: &View) -> Vec<api::FloatingIpInfo> {
    let has_floating_ips = view.objects.count::<FloatingIpConfig>() > 0;
    let nodes = reachable(view, |_, member| {
        has_floating_ips && member.node_type.is_some_and(NodeType::is_core)
    });
    let results = query_nodes(nodes, |node| app.call(node, FloatingIpStatusRequest)).await;
    let responses: Vec<_> = results
        .into_iter()
        .filter_map(|(node, result)| Some((host_of(view, node), result.ok()??)))
        .collect();

    let describe = |(ip, FloatingIpConfig { interface, hook }): (IpAddr, _)| {
        let problems = responses
            .iter()
            .filter_map(|(host, (_, problems))| Some(format!("{host}: {}", problems.get(&ip)?)));
        let no_response =
            responses.is_empty().then(|| "no core node with an ingress is responding".to_owned());
        api::FloatingIpInfo {
            id: ip.to_string(),
            interface,
            hook,
            holder: responses
                .iter()
                .find(|(_, (held_ips, _))| held_ips.contains(&ip))
                .map(|(host, _)| host.clone()),
            problems: problems.chain(no_response).collect(),
        }
    };
    floating_ips(view).map(describe).collect()
}

fn parse_ip(address: &str) -> Result<IpAddr, ApiError> {
    let invalid = |_| {
        ApiError::malformed(format!(
            "{} is not an IP address; omit any prefix length",
            quoted(address)
        ))
    };
    Ok(address.parse::<IpAddr>().map_err(invalid)?.to_canonical())
}

pub fn is_node_address(view: &View, ip: IpAddr) -> bool {
    view.members.values().any(|member| {
        member.address.is_some_and(|socket| socket.ip() == ip) || member.source_ip == Some(ip)
    })
}

async fn set(
    app: App,
    client: Client,
    Path(address): Path<String>,
    Json(request): Json<api::FloatingIpInfo>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let ip = parse_ip(&address)?;
    let view = current_view(&app).await?;
    let api::FloatingIpInfo { interface, hook, .. } = request;

    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_broadcast() || app.settings.network_range.contains(ip),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    if is_special || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified() {
        return Err(ApiError::malformed(format!(
            "{ip} cannot be a floating IP; choose an unused address in the node network"
        )));
    } else if is_node_address(&view, ip) {
        return Err(ApiError::conflict(format!(
            "{ip} belongs to a node; choose an unused address"
        )));
    } else if interface.as_ref().is_some_and(|name| !(1..16).contains(&name.len())) {
        return Err(ApiError::malformed("an interface name must have 1 to 15 characters"));
    } else if let Some(Err(error)) = hook.as_deref().map(hooks::check_name) {
        return Err(ApiError::malformed(error));
    } else if floating_ips(&view).filter(|entry| entry.0 != ip).count() >= FLOATING_IPS_MAX {
        return Err(ApiError::conflict(format!(
            "a cluster can have at most {FLOATING_IPS_MAX} floating IPs"
        )));
    }

    let subject = hook.as_ref().map_or(ip.to_string(), |hook| format!("{ip} with hook {hook}"));
    change(
        &app,
        client,
        "add floating IP",
        &subject,
        Command::set(&ip.to_string(), &FloatingIpConfig { interface, hook }),
    )
    .await
}

async fn remove(
    app: App,
    client: Client,
    Path(address): Path<String>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let name = parse_ip(&address)?.to_string();
    if current_view(&app).await?.objects.version::<FloatingIpConfig>(&name).is_none() {
        return Err(ApiError::not_found(format!(
            "there is no floating IP {name}\nsee all: conduct floating-ip list"
        )));
    }

    change(&app, client, "remove floating IP", &name, Command::delete::<FloatingIpConfig>(&name))
        .await
}
