//! Floating addresses: one core node with an ingress has each on its interface.
//!
//! `conduct-node` decides which node holds the lease of an address. This file gives the address a lifetime
//! that ends with the lease, so the kernel removes it also when the daemon has died.

use std::io;
use std::net::IpAddr;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use axum::Json;
use axum::extract::Path;
use conduct_api as api;
use conduct_api::{Done, paths, quoted};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::first_voter::retry_delay;
use conduct_base::members::{FloatingAddress, floating_addresses};
use conduct_base::openapi::List;
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_nodes, reachable};
use conduct_base::route::Route;
use conduct_base::setup::Setup;
use conduct_base::{clock, hooks};
use conduct_io::tasks::{spawn_blocking, spawn_once, supervise};
use conduct_model::{SortedMap, SortedSet, Time};
use conduct_net::Sender;
use conduct_network::FloatingIp;
use conduct_node::{Command, Duty, HeldLease, LeaseWish, QuarantineReason};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::services::network::PublicPorts;

const ADDRESSES_MAX: usize = 16;
/// How long open connections get for their last requests before the address moves. New callers repeat their
/// first packet after a second, and reach the next holder.
const HANDOVER_TIME: Duration = Duration::from_millis(600);
const STOP_TIME_MAX: Duration = Duration::from_secs(2);
/// The pauses before each announcement. A packet can be lost, and a switch can be slow to learn.
const ANNOUNCEMENT_PAUSES_MILLIS: [u64; 5] = [0, 200, 800, 2_000, 5_000];
const HOOK_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The addresses as this node has them.
#[derive(Default)]
pub(crate) struct Addresses {
    held: watch::Sender<SortedMap<IpAddr, HeldLease>>,
    /// Those that it gives up in a moment.
    pub(crate) leaving: watch::Sender<SortedSet<IpAddr>>,
    problems: Mutex<SortedMap<IpAddr, String>>,
    is_stopping: watch::Sender<bool>,
}

impl Addresses {
    fn problems(&self) -> MutexGuard<'_, SortedMap<IpAddr, String>> {
        self.problems.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, ip: IpAddr, problem: Option<String>) {
        match problem {
            Some(why) if self.problems().insert(ip, why.clone()).as_ref() != Some(&why) => {
                tracing::error!(address = %ip, why, "a floating address does not work on this node");
            }
            Some(_) => {}
            None => _ = self.problems().remove(&ip),
        }
    }
}

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.keep(Arc::new(Addresses::default()));
    setup.peers.answer::<HeldAddresses>();
    if setup.app.settings.duty.is_core() && setup.app.settings.ingress.is_some() {
        setup.task("floating-addresses", follow_addresses);
    }
    Ok(())
}

/// Before the daemon stops, other nodes get the addresses that they can take.
pub async fn hand_over(app: &App) {
    let addresses = app.part::<Addresses>();
    addresses.is_stopping.send_replace(true);
    let mut held = addresses.held.subscribe();
    if timeout(STOP_TIME_MAX, held.wait_for(|all| all.values().all(|it| !it.has_rival)))
        .await
        .is_err()
    {
        tracing::warn!("a floating address was not handed over, and moves when its lease ends");
    }
}

async fn follow_addresses(app: App) {
    let (mut views, mut tasks) = (app.node.views(), SortedMap::<IpAddr, JoinHandle<()>>::new());
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        tasks.retain(|_, task| !task.is_finished());
        for (ip, _) in floating_addresses(&view) {
            tasks.entry(ip).or_insert_with(|| {
                supervise("floating-address", app.clone(), move |app| keep(app, ip))
            });
        }
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = sleep(RETRY_PAUSE), if !tasks.is_empty() => {}
        }
    }
}

/// Runs until the address is removed from the cluster.
async fn keep(app: App, ip: IpAddr) {
    let (addresses, lease) = (app.part::<Addresses>(), format!("address/{ip}"));
    while let Some(address) = app.node.latest_view().objects.get::<FloatingAddress>(&ip.to_string())
    {
        let found = FloatingIp::find(ip, address.interface.as_deref(), app.settings.ip);
        let held = match &found {
            Ok(floating) => hold(&app, (ip, &address, floating), &lease).await,
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        let removed = found.map_or(Ok(()), |it| it.remove());
        // Otherwise the lease runs out after the address.
        if removed.is_ok() || !addresses.held.borrow().contains_key(&ip) {
            app.node.wish_lease(&lease, None).await;
        }
        addresses.held.send_modify(|it| _ = it.remove(&ip));
        addresses.leaving.send_if_modified(|it| it.remove(&ip));
        if let Err(error) = held.and(removed) {
            let advice = if error.kind() == io::ErrorKind::PermissionDenied {
                "; the daemon needs root for it"
            } else {
                ""
            };
            addresses.note(ip, Some(format!("{error}{advice}")));
            sleep(RETRY_PAUSE).await;
        }
    }
    app.node.wish_lease(&lease, None).await;
    addresses.note(ip, None);
}

/// Has the address whenever the node has its lease. Returns when it should be given up.
async fn hold(
    app: &App,
    (ip, address, floating): (IpAddr, &FloatingAddress, &FloatingIp),
    lease: &str,
) -> io::Result<()> {
    let addresses = app.part::<Addresses>();
    let (mut views, mut leases, mut is_stopping) =
        (app.node.views(), app.node.leases(), addresses.is_stopping.subscribe());
    let mut public_ports = app.part::<PublicPorts>().subscribe();
    let (mut wish, mut known, mut duties, mut is_cleared) = (None, None, None, false);
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let held = leases.borrow_and_update().get(lease).copied();
        // The only node keeps what the daemon before has left, which has no lifetime.
        if !is_cleared && held.is_none() && view.members.len() > 1 {
            floating.remove()?;
            is_cleared = true;
        }
        let is_booting = !*public_ports.borrow_and_update();
        let is_reluctant = *is_stopping.borrow_and_update()
            || is_booting
            || view.members.get(&view.node).is_some_and(|it| it.draining)
            || view.quarantine.as_ref().is_some_and(|it| it.reason == QuarantineReason::Leaving);
        let now = Some(if is_reluctant { LeaseWish::Reluctant } else { LeaseWish::Eager });
        if std::mem::replace(&mut wish, now) != now {
            app.node.wish_lease(lease, now).await;
        }
        if std::mem::replace(&mut known, held) != held {
            let floating = floating.clone();
            spawn_blocking(move || follow_lease(&floating, held)).await??;
            addresses.held.send_modify(|all| {
                _ = if let Some(held) = held { all.insert(ip, held) } else { all.remove(&ip) }
            });
        }
        if held.is_some() != duties.is_some() {
            tracing::info!(address = %ip, is_held = held.is_some(), "floating address");
            let begin = || begin_to_hold(app.clone(), ip, floating.clone(), address.hook.clone());
            duties = held.map(|_| AbortOnDropHandle::new(spawn_once("floating-address", begin())));
        }
        if view.objects.get(&ip.to_string()).as_ref() != Some(address) {
            return Ok(());
        }
        if is_reluctant && held.is_some_and(|it| it.has_rival) {
            addresses.leaving.send_modify(|it| _ = it.insert(ip));
            sleep(HANDOVER_TIME).await;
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

fn follow_lease(floating: &FloatingIp, held: Option<HeldLease>) -> io::Result<()> {
    let Some(HeldLease { until, .. }) = held else { return floating.remove() };
    match until.since(clock::time()).as_millis() / 1000 {
        _ if until == Time::NEVER => floating.hold(None),
        0 => floating.remove(),
        seconds => {
            floating.hold(Some(seconds as u32))?;
            // The lifetime began later than it was meant to, if this thread was held up.
            let is_too_long = clock::time().as_millis() + seconds * 1000 > until.as_millis() + 200;
            if is_too_long { follow_lease(floating, held) } else { Ok(()) }
        }
    }
}

async fn begin_to_hold(app: App, ip: IpAddr, floating: FloatingIp, hook: Option<String>) {
    let addresses = app.part::<Addresses>();
    addresses.note(ip, None);
    let announce = async {
        for millis in ANNOUNCEMENT_PAUSES_MILLIS {
            sleep(Duration::from_millis(millis)).await;
            if let Err(error) = floating.announce() {
                addresses.note(ip, Some(format!("could not announce it: {error}")));
            }
        }
    };
    let call_hook = async {
        let Some(hook) = &hook else { return };
        for failures in 1.. {
            let failure = run_hook(&app, hook, ip).await.err();
            addresses
                .note(ip, failure.as_ref().map(|it| format!("the hook {hook} has failed: {it:#}")));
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
        .args([ip, app.settings.ip].map(|it| it.to_string()))
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(HOOK_TIME_MAX, command.output()).await.context("it did not end")??;
    let last_line =
        String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or_default().to_owned();
    anyhow::ensure!(output.status.success(), "{}: {last_line:.300}", output.status);
    Ok(())
}

/// Asks a node which addresses it has, and what keeps it from having others.
#[derive(Serialize, Deserialize)]
pub struct HeldAddresses;

impl PeerRequest for HeldAddresses {
    const NAME: &'static str = "heldAddresses";
    /// `None` from a node without an ingress.
    type Response = Option<(Vec<IpAddr>, SortedMap<IpAddr, String>)>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let addresses = app.part::<Addresses>();
        let held = addresses.held.borrow().keys().copied().collect();
        Ok(app.settings.ingress.is_some().then(|| (held, addresses.problems().clone())))
    }
}

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::ADDRESSES,
            list,
            "Lists the floating addresses, and the node that holds each.",
        ),
        Route::put(
            Role::Admin,
            paths::ADDRESS,
            set,
            "Adds a floating address, or replaces its interface and its hook.",
        )
        .error(400, "No node can hold this address")
        .error(409, "A node has this address as its own"),
        Route::delete(Role::Admin, paths::ADDRESS, remove, "Removes a floating address.")
            .error(404, "There is no such address"),
    ]
}

async fn list(app: App) -> Result<List<api::FloatingAddress>, ApiError> {
    let view = app.view().await?;
    let is_asked = view.objects.count::<FloatingAddress>() > 0;
    let nodes = reachable(&view, |_, it| is_asked && it.duty.is_some_and(Duty::is_core));
    let answers = ask_nodes(nodes, |node| app.call(node, HeldAddresses)).await;
    let answers: Vec<_> = answers
        .into_iter()
        .filter_map(|(node, it)| Some((host_of(&view, node), it.ok()??)))
        .collect();
    let describe = |(ip, FloatingAddress { interface, hook }): (IpAddr, _)| {
        let problems = answers
            .iter()
            .filter_map(|(host, (_, problems))| Some(format!("{host}: {}", problems.get(&ip)?)));
        let nobody = answers.is_empty().then(|| "no core node with an ingress answers".to_owned());
        api::FloatingAddress {
            id: ip.to_string(),
            interface,
            hook,
            holder: answers
                .iter()
                .find(|(_, (held, _))| held.contains(&ip))
                .map(|(host, _)| host.clone()),
            problems: problems.chain(nobody).collect(),
        }
    };
    Ok(List(floating_addresses(&view).map(describe).collect()))
}

fn parse(address: &str) -> Result<IpAddr, ApiError> {
    let wrong = |_| {
        ApiError::malformed(format!(
            "{} is no IP address; write it without a prefix length",
            quoted(address)
        ))
    };
    Ok(address.parse::<IpAddr>().map_err(wrong)?.to_canonical())
}

async fn set(
    app: App,
    caller: Caller,
    Path(address): Path<String>,
    Json(asked): Json<api::FloatingAddress>,
) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    let (ip, view, api::FloatingAddress { interface, hook, .. }) =
        (parse(&address)?, current_view(&app).await?, asked);
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_broadcast() || app.settings.network_range.contains(ip),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    if is_special || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified() {
        return Err(ApiError::malformed(format!(
            "no node can hold {ip}; choose a free address in the network of the nodes"
        )));
    } else if view
        .members
        .values()
        .any(|it| it.address.is_some_and(|it| it.ip() == ip) || it.seen_at == Some(ip))
    {
        return Err(ApiError::conflict(format!(
            "{ip} is the address of a node; choose a free one"
        )));
    } else if interface.as_ref().is_some_and(|it| !(1..16).contains(&it.len())) {
        return Err(ApiError::malformed("the name of an interface has 1 to 15 characters"));
    } else if let Some(Err(error)) = hook.as_deref().map(hooks::check_name) {
        return Err(ApiError::malformed(error));
    } else if floating_addresses(&view).filter(|it| it.0 != ip).count() >= ADDRESSES_MAX {
        return Err(ApiError::conflict(format!(
            "a cluster has at most {ADDRESSES_MAX} floating addresses"
        )));
    }
    let subject = hook.as_ref().map_or(ip.to_string(), |hook| format!("{ip} with the hook {hook}"));
    change(
        &app,
        caller,
        "add floating address",
        &subject,
        Command::set(&ip.to_string(), &FloatingAddress { interface, hook }),
    )
    .await
}

async fn remove(
    app: App,
    caller: Caller,
    Path(address): Path<String>,
) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    let name = parse(&address)?.to_string();
    if current_view(&app).await?.objects.version::<FloatingAddress>(&name).is_none() {
        return Err(ApiError::not_found(format!(
            "there is no floating address {name}\nsee all: conduct address list"
        )));
    }
    change(
        &app,
        caller,
        "remove floating address",
        &name,
        Command::delete::<FloatingAddress>(&name),
    )
    .await
}
