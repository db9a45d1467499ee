//! Keeps only the nodes that are serving in a domain's address records.
//!
//! The first reachable voter of the quorum does this. It removes an address only after a quorum read,
//! and only in an update that first adds a working one of the same family. So the records never
//! become empty, whatever earlier updates have done.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use axum::Json;
use axum::extract::Path;
use conduct_api::{DnsFailover, DnsProvider, Done, paths};
use conduct_base::app::{App, current_view};
use conduct_base::audit::changes::change;
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::peers::PeerRequest;
use conduct_base::route::Route;
use conduct_io::tasks::lock;
use conduct_model::{HostPattern, SortedMap, SortedSet};
use conduct_net::Sender;
use conduct_node::{Command, MemberView, Object, Status, View};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use crate::domains::acme::load_acme_settings;
use crate::domains::dns::{Change, change_record};
use crate::services::network::PublicPorts;

const INTERVAL: Duration = Duration::from_secs(1);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node must have served before its address returns, so that a flapping one stays out.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// How often an update is repeated, in case one from an earlier voter has overtaken it.
const REPAIR_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(10);
const ADDRESSES_MAX: usize = 64;

/// The public addresses of a domain, each with the address of its node. Keyed by the domain.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DomainAddresses(SortedMap<IpAddr, IpAddr>);

impl Object for DomainAddresses {
    const KIND: &'static str = "dns-failover";
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NodeState {
    Gone,
    Unknown,
    Serving,
}

/// The last update of each domain's records, on the node that makes them.
#[derive(Default)]
pub(super) struct Updates(Mutex<SortedMap<String, Update>>);

struct Update {
    changes: Vec<Change>,
    repeat_at: Instant,
    failure: Option<String>,
}

impl Updates {
    pub(super) fn failures(&self) -> Vec<(String, String)> {
        let updates = lock(&self.0);
        updates
            .iter()
            .filter_map(|(name, own)| Some((name.clone(), own.failure.clone()?)))
            .collect()
    }
}

/// Returns the changes for a domain's addresses, given the states of their nodes. One serving address
/// of each family comes first. The others follow the removals, because a hook is slow.
fn plan(states: &SortedMap<IpAddr, NodeState>) -> Vec<Change> {
    let with = |wanted| states.iter().filter(move |(_, state)| **state == wanted).map(|(ip, _)| ip);
    let substitute = |of: &IpAddr| with(NodeState::Serving).find(|ip| ip.is_ipv4() == of.is_ipv4());
    let (first, later): (Vec<_>, Vec<_>) =
        with(NodeState::Serving).partition(|ip| substitute(ip) == Some(ip));

    let add = |ip: &IpAddr| Change::Add(ip.to_string());
    let removed = with(NodeState::Gone).filter(|ip| substitute(ip).is_some());
    let removed = removed.map(|ip| Change::Remove(ip.to_string()));
    first.into_iter().map(add).chain(removed).chain(later.into_iter().map(add)).collect()
}

pub(super) async fn follow_nodes(app: App) {
    let mut views = app.node.views();
    loop {
        if app.node.latest_view().is_first_voter() {
            tokio::select! {
                () = update_records(&app) => {}
                _ = views.wait_for(|view| !view.is_first_voter()) => {}
            }
            lock(&app.extension::<Updates>().0).clear();
        }

        sleep(INTERVAL).await;
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Runs until no domain has failover.
async fn update_records(app: &App) {
    let updates = &app.extension::<Updates>().0;
    let mut serving_since = SortedMap::new();
    let mut probes = Probes::default();
    loop {
        let view = app.node.latest_view();
        let domains = SortedMap::from_iter(view.objects.iter::<DomainAddresses>());
        if domains.is_empty() {
            return;
        }
        lock(updates).retain(|name, _| domains.contains_key(name.as_str()));

        let nodes = domains.values().flat_map(|addresses| addresses.0.values());
        let mut states = probes.read_states(app, &view, nodes.copied()).await;
        serving_since.retain(|node, _| states.get(node) == Some(&NodeState::Serving));
        for (node, state) in states.iter_mut().filter(|(_, state)| **state == NodeState::Serving) {
            if serving_since.entry(*node).or_insert_with(Instant::now).elapsed() < STABLE_AFTER {
                *state = NodeState::Unknown;
            }
        }

        let update = async |(name, addresses): (String, DomainAddresses)| {
            let changes = plan(&addresses.0.iter().map(|(ip, node)| (*ip, states[node])).collect());
            let is_done =
                |last: &Update| last.changes == changes && last.repeat_at > Instant::now();
            if changes.is_empty() || lock(updates).get(&name).is_some_and(is_done) {
                return;
            }
            let failure = apply(app, &name, &changes).await.err().map(|error| format!("{error:#}"));
            tracing::info!(domain = name, ?changes, failure, "updating DNS records");
            let repeat_at =
                Instant::now() + if failure.is_some() { RETRY_DELAY } else { REPAIR_INTERVAL };
            lock(updates).insert(name, Update { changes, repeat_at, failure });
        };
        join_all(
            domains.into_iter().map(|(name, addresses)| (name.to_owned(), addresses)).map(update),
        )
        .await;
        sleep(INTERVAL).await;
    }
}

async fn apply(app: &App, name: &str, changes: &[Change]) -> anyhow::Result<()> {
    let view = current_view(app).await.map_err(|error| anyhow!(error.text))?;
    let provider = load_acme_settings(app, &view).dns;
    let provider = provider.filter(|provider| !matches!(provider, DnsProvider::Lego { .. }));
    let provider =
        provider.context("DNS failover needs: conduct domain acme --rfc2136 or --hook")?;
    let update = change_record(&app.settings, &provider, name, changes);
    timeout(UPDATE_TIMEOUT, update).await.context("the DNS provider has timed out")?
}

fn is_at(member: &MemberView, ip: IpAddr) -> bool {
    member.address.is_some_and(|address| address.ip() == ip)
}

/// Returns whether the status port of an ingress accepts connections, or `None` if that is unknown.
async fn is_listening(app: &App, ip: IpAddr) -> Option<bool> {
    let port = app.settings.ingress.as_ref()?.proxy.status_port;
    match timeout(QUERY_TIMEOUT, TcpStream::connect((ip, port))).await.ok()? {
        Ok(_) => Some(true),
        Err(error) => (error.kind() == ErrorKind::ConnectionRefused).then_some(false),
    }
}

/// Finds out which nodes are serving. An ingress outlives its daemon, so while the daemon is away,
/// only the status port tells.
#[derive(Default)]
struct Probes {
    /// The nodes whose status port was reachable when they last served. Others listen elsewhere.
    reachable: SortedSet<IpAddr>,
}

impl Probes {
    async fn read_states(
        &mut self,
        app: &App,
        view: &View,
        nodes: impl Iterator<Item = IpAddr>,
    ) -> SortedMap<IpAddr, NodeState> {
        let mut states = SortedMap::from_iter(nodes.map(|ip| (ip, NodeState::Gone)));
        let members = view.members.iter().filter_map(|(key, member)| {
            Some((*key, member, *states.keys().find(|ip| is_at(member, **ip))?))
        });
        let queries = members.map(|(key, member, ip)| async move {
            let ask = async {
                match member.status {
                    Status::Down | Status::Left => NodeState::Gone,
                    _ if member.draining => NodeState::Gone,
                    Status::Unreachable | Status::Restarting => NodeState::Unknown,
                    Status::Alive => match timeout(QUERY_TIMEOUT, app.call(key, IsServing)).await {
                        Ok(Ok(state)) => state,
                        _ => NodeState::Unknown,
                    },
                }
            };
            let probe = async {
                let may_respond = matches!(member.status, Status::Alive | Status::Restarting);
                if may_respond { is_listening(app, ip).await } else { None }
            };
            (ip, tokio::join!(ask, probe))
        });

        for (ip, (mut state, is_listening)) in join_all(queries).await {
            match (state, is_listening) {
                (NodeState::Serving, Some(true)) => _ = self.reachable.insert(ip),
                (NodeState::Serving, _) => _ = self.reachable.remove(&ip),
                (_, Some(false)) if self.reachable.contains(&ip) => state = NodeState::Gone,
                _ => {}
            }
            // A machine that has rejoined is a member twice.
            states.entry(ip).and_modify(|best| *best = state.max(*best));
        }
        states
    }
}

/// Asks whether a node's ingress accepts public traffic.
#[derive(Serialize, Deserialize)]
pub struct IsServing;

impl PeerRequest for IsServing {
    const NAME: &'static str = "isServing";
    type Response = NodeState;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<NodeState> {
        let Some(ingress) = &app.settings.ingress else { return Ok(NodeState::Gone) };
        Ok(match is_listening(app, ingress.ip).await {
            Some(false) => NodeState::Gone,
            _ if !app.extension::<PublicPorts>().are_open() => NodeState::Gone,
            Some(true) if app.node.latest_view().quarantine.is_none() => NodeState::Serving,
            _ => NodeState::Unknown,
        })
    }
}

pub fn routes() -> Vec<Route> {
    let enable_purpose = "Keeps only the nodes that are serving in a domain's address records. \
        Uses the DNS provider of the ACME settings.";
    vec![
        Route::get(Role::Admin, paths::DNS_FAILOVERS, list, "Lists the domains with DNS failover."),
        Route::put(Role::Admin, paths::DNS_FAILOVER, enable, enable_purpose),
        Route::delete(
            Role::Admin,
            paths::DNS_FAILOVER,
            disable,
            "Stops changing a domain's records.",
        )
        .error(404, "The domain has no DNS failover"),
    ]
}

async fn list(app: App, client: Client) -> Result<List<DnsFailover>, ApiError> {
    client.check_unscoped()?;
    let view = app.view().await?;
    let all = view.objects.iter::<DomainAddresses>();
    Ok(List(
        all.map(|(name, own)| DnsFailover { name: name.to_owned(), addresses: own.0 }).collect(),
    ))
}

async fn enable(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(DnsFailover { addresses, .. }): Json<DnsFailover>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let name = name.to_ascii_lowercase();
    let view = current_view(&app).await?;
    let updated = update_first(&app, &view, &name, &addresses).await;
    updated.map_err(|error| ApiError::malformed(format!("{error:#}")))?;
    let command = Command::set(&name, &DomainAddresses(addresses));
    change(&app, client, "enable DNS failover for", &name, command).await
}

/// Checks a domain's new addresses and makes the first update, which tests the provider and removes
/// the addresses that are no longer listed.
async fn update_first(
    app: &App,
    view: &View,
    name: &str,
    addresses: &SortedMap<IpAddr, IpAddr>,
) -> anyhow::Result<()> {
    ensure!(name.parse::<HostPattern>().is_ok(), "{name} is not a valid domain");
    ensure!(addresses.len() <= ADDRESSES_MAX, "a domain has at most {ADDRESSES_MAX} addresses");
    for node in addresses.values() {
        let is_member = view.members.values().any(|member| is_at(member, *node));
        ensure!(is_member, "no node has the address {node}\nsee all: conduct node list");
    }

    let states = Probes::default().read_states(app, view, addresses.values().copied()).await;
    let mut changes = plan(&addresses.iter().map(|(ip, node)| (*ip, states[node])).collect());
    ensure!(!changes.is_empty(), "none of the nodes of {name} runs a working ingress");
    let earlier = view.objects.get::<DomainAddresses>(name).into_iter().flat_map(|own| own.0);
    let unlisted = earlier.filter(|(ip, _)| !addresses.contains_key(ip));
    changes.extend(unlisted.map(|(ip, _)| Change::Remove(ip.to_string())));
    apply(app, name, &changes).await
}

async fn disable(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let name = name.to_ascii_lowercase();
    if current_view(&app).await?.objects.version::<DomainAddresses>(&name).is_none() {
        return Err(ApiError::not_found(format!("{name} has no DNS failover")));
    }
    let command = Command::delete::<DomainAddresses>(&name);
    change(&app, client, "disable DNS failover for", &name, command).await
}

#[cfg(test)]
mod tests {
    use super::NodeState::{Gone, Serving, Unknown};
    use super::*;

    #[test]
    fn an_address_is_removed_only_after_one_of_its_family_is_added() {
        let changes = |states: [NodeState; 3]| {
            let addresses = ["10.0.0.1", "10.0.0.2", "fd00::1"].map(|ip| ip.parse().unwrap());
            plan(&addresses.into_iter().zip(states).collect())
        };
        let add = |ip: &str| Change::Add(ip.to_owned());
        assert_eq!(
            changes([Gone, Serving, Gone]),
            [add("10.0.0.2"), Change::Remove("10.0.0.1".into())]
        );
        assert_eq!(changes([Gone, Unknown, Serving]), [add("fd00::1")]);
        assert_eq!(changes([Gone; 3]), []);
    }
}
