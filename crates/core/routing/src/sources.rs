//! [`TableSources`] keeps a table current, and builds only the part that a change can reach.

use std::net::SocketAddr;
use std::num::NonZeroU16;

use conduct_model::{BundleName, EndpointName, SortedMap, SortedSet, System};

use crate::table::{ExposedEndpoint, HttpRoute, Precedence, RoutingTable};

/// The endpoints that a table was built from.
#[derive(Default)]
pub struct TableSources {
    /// Those of all releases of a bundle.
    endpoints: SortedMap<BundleName, Vec<ExposedEndpoint>>,
    users: SortedMap<Subject, SortedSet<BundleName>>,
    reserved_ports: SortedSet<NonZeroU16>,
}

/// The routes of a bundle depend on another bundle only if both have one of these.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Identity(System, EndpointName),
    Requests(Precedence),
    Port(NonZeroU16),
    Instance(SocketAddr),
}

fn subjects(endpoints: &[ExposedEndpoint]) -> impl Iterator<Item = Subject> {
    endpoints.iter().flat_map(|exposed| {
        let rules = exposed.acls.iter().flat_map(|it| &it.http);
        let ports = exposed.acls.iter().flat_map(|it| &it.tcp);
        std::iter::once(Subject::Identity(exposed.system.clone(), exposed.id.endpoint.clone()))
            .chain(rules.map(Precedence::of).map(Subject::Requests))
            .chain(ports.copied().map(Subject::Port))
            .chain(exposed.instances.iter().copied().map(Subject::Instance))
    })
}

impl TableSources {
    pub fn endpoints_of(&self, bundle: &BundleName) -> &[ExposedEndpoint] {
        self.endpoints.get(bundle).map_or(&[], Vec::as_slice)
    }

    /// Gives bundles new endpoints. After that `table` is what [`RoutingTable::new`] would make of all
    /// endpoints, except for the order of its clashes. Returns whether any part was built again.
    pub fn update(
        &mut self,
        table: &mut RoutingTable,
        changes: SortedMap<BundleName, Vec<ExposedEndpoint>>,
        reserved_ports: &SortedSet<NonZeroU16>,
    ) -> bool {
        let ports = self.reserved_ports.symmetric_difference(reserved_ports);
        let mut open: Vec<Subject> = ports.copied().map(Subject::Port).collect();
        self.reserved_ports.clone_from(reserved_ports);
        let mut reached = SortedSet::new();
        for (bundle, now) in changes {
            if self.endpoints_of(&bundle) != now {
                // The rivals that it leaves can get what it had.
                open.extend(subjects(self.endpoints_of(&bundle)).chain(subjects(&now)));
                self.replace(&bundle, now);
                reached.insert(bundle);
            }
        }
        let mut visited = SortedSet::new();
        while let Some(subject) = open.pop() {
            let users = self.users.get(&subject);
            for bundle in users.filter(|_| visited.insert(subject)).into_iter().flatten() {
                if reached.insert(bundle.clone()) {
                    open.extend(subjects(self.endpoints_of(bundle)));
                }
            }
        }
        if reached.is_empty() {
            return false;
        }
        let endpoints = reached.iter().flat_map(|it| self.endpoints_of(it));
        replace_part(table, &reached, RoutingTable::new(endpoints, reserved_ports));
        true
    }

    fn replace(&mut self, bundle: &BundleName, now: Vec<ExposedEndpoint>) {
        for subject in subjects(&self.endpoints.remove(bundle).unwrap_or_default()) {
            if let Some(users) = self.users.get_mut(&subject)
                && users.remove(bundle)
                && users.is_empty()
            {
                self.users.remove(&subject);
            }
        }
        for subject in subjects(&now) {
            self.users.entry(subject).or_default().insert(bundle.clone());
        }
        if !now.is_empty() {
            self.endpoints.insert(bundle.clone(), now);
        }
    }
}

/// `part` is the table of `bundles`, which share nothing with the others.
fn replace_part(table: &mut RoutingTable, bundles: &SortedSet<BundleName>, part: RoutingTable) {
    let RoutingTable { http, tcp, clashes, endpoints, awaited, releases, rate_limits, .. } = table;
    let stays = |bundle: &BundleName| !bundles.contains(bundle);
    http.retain(|it| stays(&it.endpoint.bundle));
    *http = merge(std::mem::take(http), part.http);
    tcp.retain(|_, it| stays(&it.endpoint.bundle));
    tcp.extend(part.tcp);
    clashes.retain(|clash| !bundles.iter().any(|it| clash.affects(it.as_str())));
    clashes.extend(part.clashes);
    for (ids, new) in [(endpoints, part.endpoints), (awaited, part.awaited)] {
        ids.retain(|it| stays(&it.bundle));
        ids.extend(new);
    }
    table.bundles.retain(|_, (bundle, _)| stays(bundle));
    releases.retain(|address, _| table.bundles.contains_key(address));
    table.bundles.extend(part.bundles);
    releases.extend(part.releases);
    rate_limits.retain(|bundle, _| stays(bundle));
    rate_limits.extend(part.rate_limits);
}

/// Both are in the order of a table.
fn merge(old: Vec<HttpRoute>, new: Vec<HttpRoute>) -> Vec<HttpRoute> {
    let (mut all, mut old) = (Vec::with_capacity(old.len() + new.len()), old.into_iter());
    for route in new {
        let precedence = Precedence::of(&route.rule);
        let before = old.as_slice().partition_point(|it| Precedence::of(&it.rule) < precedence);
        all.extend(old.by_ref().take(before));
        all.push(route);
    }
    all.extend(old);
    all
}
