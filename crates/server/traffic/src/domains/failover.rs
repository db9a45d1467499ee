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
use conduct_api::{AcmeSettings, DnsProvider};
use conduct_base::app::{App, current_view};
use conduct_base::peers::PeerRequest;
use conduct_io::tasks::lock;
use conduct_model::{HostPattern, SortedMap};
use conduct_net::Sender;
use conduct_node::{MemberView, Status, View};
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

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum NodeState {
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

/// Returns the changes for a domain's addresses, given the states of their nodes.
fn plan(states: &SortedMap<IpAddr, NodeState>) -> Vec<Change> {
    let with = |wanted| states.iter().filter(move |(_, state)| **state == wanted).map(|(ip, _)| ip);
    let has_substitute =
        |gone: &&IpAddr| with(NodeState::Serving).any(|ip| ip.is_ipv4() == gone.is_ipv4());
    let added = with(NodeState::Serving).map(|ip| Change::Add(ip.to_string()));
    let removed = with(NodeState::Gone).filter(has_substitute);
    added.chain(removed.map(|ip| Change::Remove(ip.to_string()))).collect()
}

pub(super) async fn follow_nodes(app: App) {
    let mut views = app.node.views();
    loop {
        let is_due = |view: &View| {
            view.is_first_voter() && !load_acme_settings(&app, view).failover.is_empty()
        };
        if is_due(&app.node.latest_view()) {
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
    loop {
        let view = app.node.latest_view();
        let AcmeSettings { dns: Some(provider), failover, .. } = load_acme_settings(app, &view)
        else {
            return;
        };
        if failover.is_empty() {
            return;
        }
        lock(updates).retain(|name, _| failover.contains_key(name));

        let nodes = failover.values().flat_map(SortedMap::values);
        let mut states = read_states(app, &view, nodes.copied()).await;
        serving_since.retain(|node, _| states.get(node) == Some(&NodeState::Serving));
        for (node, state) in states.iter_mut().filter(|(_, state)| **state == NodeState::Serving) {
            if serving_since.entry(*node).or_insert_with(Instant::now).elapsed() < STABLE_AFTER {
                *state = NodeState::Unknown;
            }
        }

        let update = async |(name, addresses): (&String, &SortedMap<IpAddr, IpAddr>)| {
            let changes = plan(&addresses.iter().map(|(ip, node)| (*ip, states[node])).collect());
            let is_done =
                |last: &Update| last.changes == changes && last.repeat_at > Instant::now();
            if changes.is_empty() || lock(updates).get(name).is_some_and(is_done) {
                return;
            }
            let failure =
                apply(app, &provider, name, &changes).await.err().map(|error| format!("{error:#}"));
            tracing::info!(domain = name, ?changes, failure, "updating DNS records");
            let repeat_at =
                Instant::now() + if failure.is_some() { RETRY_DELAY } else { REPAIR_INTERVAL };
            lock(updates).insert(name.clone(), Update { changes, repeat_at, failure });
        };
        join_all(failover.iter().map(update)).await;
        sleep(INTERVAL).await;
    }
}

async fn apply(
    app: &App,
    provider: &DnsProvider,
    name: &str,
    changes: &[Change],
) -> anyhow::Result<()> {
    current_view(app).await.map_err(|error| anyhow!(error.text))?;
    let update = change_record(&app.settings, provider, name, changes);
    timeout(UPDATE_TIMEOUT, update).await.context("the DNS provider has timed out")?
}

fn is_at(member: &MemberView, ip: IpAddr) -> bool {
    member.address.is_some_and(|address| address.ip() == ip)
}

/// An ingress outlives its daemon, so only its status port tells whether such a node still serves.
async fn has_lost_ingress(app: &App, node: IpAddr) -> bool {
    let Some(ingress) = &app.settings.ingress else { return false };
    let connected =
        timeout(QUERY_TIMEOUT, TcpStream::connect((node, ingress.proxy.status_port))).await;
    matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

async fn read_states(
    app: &App,
    view: &View,
    nodes: impl Iterator<Item = IpAddr>,
) -> SortedMap<IpAddr, NodeState> {
    let mut states = SortedMap::from_iter(nodes.map(|ip| (ip, NodeState::Gone)));
    let members = view.members.iter().filter_map(|(key, member)| {
        Some((*key, member, *states.keys().find(|ip| is_at(member, **ip))?))
    });
    let queries = members.map(|(key, member, ip)| async move {
        let state = match member.status {
            Status::Down | Status::Left => NodeState::Gone,
            _ if member.draining => NodeState::Gone,
            Status::Restarting if has_lost_ingress(app, ip).await => NodeState::Gone,
            Status::Unreachable | Status::Restarting => NodeState::Unknown,
            Status::Alive => match timeout(QUERY_TIMEOUT, app.call(key, IsServing)).await {
                Ok(Ok(true)) => NodeState::Serving,
                _ => NodeState::Unknown,
            },
        };
        (ip, state)
    });

    // A machine that has rejoined is a member twice.
    for (ip, state) in join_all(queries).await {
        states.entry(ip).and_modify(|best| *best = state.max(*best));
    }
    states
}

/// Checks new settings. Adds the serving nodes of each changed domain, which tests the provider.
pub(super) async fn check_settings(
    app: &App,
    view: &View,
    old: &AcmeSettings,
    new: &AcmeSettings,
) -> anyhow::Result<()> {
    for (name, addresses) in &new.failover {
        let provider = new.dns.as_ref().filter(|dns| !matches!(dns, DnsProvider::Lego { .. }));
        let provider = provider.with_context(|| {
            format!("the DNS failover of {name} needs: conduct domain acme --rfc2136 or --hook")
        })?;
        if old.failover.get(name) == Some(addresses) && old.dns == new.dns {
            continue;
        }

        ensure!(name.parse::<HostPattern>().is_ok(), "{name} is not a valid domain");
        ensure!(addresses.len() <= ADDRESSES_MAX, "a domain has at most {ADDRESSES_MAX} addresses");
        for node in addresses.values() {
            let is_member = view.members.values().any(|member| is_at(member, *node));
            ensure!(is_member, "no node has the address {node}\nsee all: conduct node list");
        }
        let states = read_states(app, view, addresses.values().copied()).await;
        let serving = addresses.iter().filter(|(_, node)| states[node] == NodeState::Serving);
        let changes = Vec::from_iter(serving.map(|(ip, _)| Change::Add(ip.to_string())));
        ensure!(!changes.is_empty(), "none of the nodes of {name} runs a working ingress");
        apply(app, provider, name, &changes).await?;
    }
    Ok(())
}

/// Asks whether a node's ingress accepts public traffic.
#[derive(Serialize, Deserialize)]
pub struct IsServing;

impl PeerRequest for IsServing {
    const NAME: &'static str = "isServing";
    type Response = bool;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<bool> {
        Ok(app.settings.ingress.is_some()
            && app.extension::<PublicPorts>().are_open()
            && app.node.latest_view().quarantine.is_none())
    }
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
