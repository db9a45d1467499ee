//! Differences between two plans, so that the size of an update depends on the change rather than
//! on the cluster.

use std::ops::Range;

use conduct_model::SortedMap;
use serde::{Deserialize, Serialize};

use crate::plan::{Peer, Plan, PlannedInstance, Release};

#[derive(Serialize, Deserialize)]
pub(crate) struct PlanDelta {
    /// The new plan without its peers and releases, if that part has changed.
    rest: Option<Box<Plan>>,
    peers: ListDelta<Peer>,
    releases: ListDelta<ReleaseDelta>,
}

#[derive(Serialize, Deserialize)]
struct ReleaseDelta {
    /// The new release without its instances.
    rest: Release,
    instances: ListDelta<PlannedInstance>,
}

impl PlanDelta {
    pub(crate) fn between(old: &Plan, new: &Plan) -> PlanDelta {
        let encode_release = |release: &Release| ReleaseDelta {
            rest: Release { instances: Vec::new(), ..release.clone() },
            instances: ListDelta::between(
                instances_of(old, release),
                &release.instances,
                |instance| (instance.address, &instance.host_name),
                Clone::clone,
            ),
        };

        let rest = rest_of(new);
        PlanDelta {
            rest: (rest != rest_of(old)).then(|| Box::new(rest)),
            peers: ListDelta::between(&old.peers, &new.peers, |peer| peer.subnet, Clone::clone),
            releases: ListDelta::between(
                &old.releases,
                &new.releases,
                |release| release.id,
                encode_release,
            ),
        }
    }

    /// Returns the new plan. `old` must be the plan that this delta was computed from.
    pub(crate) fn apply(self, old: &Plan) -> Plan {
        let decode_release = |ReleaseDelta { rest, instances }| Release {
            instances: instances.apply(instances_of(old, &rest), |instance| instance),
            ..rest
        };

        Plan {
            peers: self.peers.apply(&old.peers, |peer| peer),
            releases: self.releases.apply(&old.releases, decode_release),
            ..self.rest.map_or_else(|| rest_of(old), |rest| *rest)
        }
    }
}

fn rest_of(plan: &Plan) -> Plan {
    Plan {
        peers: Vec::new(),
        releases: Vec::new(),
        silent: plan.silent.clone(),
        node_ips: plan.node_ips.clone(),
        node_ipv6s: plan.node_ipv6s.clone(),
        machine_ips: plan.machine_ips.clone(),
        public_ips: plan.public_ips.clone(),
        public_ports: plan.public_ports.clone(),
        replication: plan.replication.clone(),
        ..*plan
    }
}

fn instances_of<'a>(plan: &'a Plan, release: &Release) -> &'a [PlannedInstance] {
    let found = plan.releases.iter().find(|other| other.id == release.id);
    found.map_or(&[], |release| &release.instances)
}

/// A list, expressed as parts of its previous version and new items. Unlike a map delta, it keeps
/// the order, which decides the priority of releases.
#[derive(Serialize, Deserialize)]
struct ListDelta<D>(Vec<Part<D>>);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Part<D> {
    Old(Range<usize>),
    New(D),
}

impl<D> ListDelta<D> {
    /// `key` locates an item in the old list. Duplicate keys only make the delta larger.
    fn between<'a, T: PartialEq, K: Ord>(
        old: &'a [T],
        new: &'a [T],
        key: impl Fn(&'a T) -> K,
        encode: impl Fn(&T) -> D,
    ) -> ListDelta<D> {
        let indexes: SortedMap<K, usize> = old.iter().map(&key).zip(0..).collect();
        let mut parts = Vec::new();
        for item in new {
            let index = indexes.get(&key(item)).copied().filter(|index| old[*index] == *item);
            match (index, parts.last_mut()) {
                (Some(index), Some(Part::Old(range))) if range.end == index => range.end += 1,
                (Some(index), _) => parts.push(Part::Old(index..index + 1)),
                (None, _) => parts.push(Part::New(encode(item))),
            }
        }
        ListDelta(parts)
    }

    fn apply<T: Clone>(self, old: &[T], decode: impl Fn(D) -> T) -> Vec<T> {
        let mut items = Vec::new();
        for part in self.0 {
            match part {
                Part::Old(range) => items.extend_from_slice(&old[range]),
                Part::New(item) => items.push(decode(item)),
            }
        }
        items
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::AddressRange;
    use serde_json::json;

    use super::*;
    use crate::plan::Readiness;

    fn release(number: u8) -> Release {
        let instances = (0..50).map(|node| {
            json!({
                "host_name": format!("web-{node}"), "readiness": "Ready", "ports": {},
                "address": format!("10.224.{node}.{number}"), "node_ip": "192.0.2.1",
            })
        });
        let release = json!({
            "id": format!("{number:064x}"), "system": "shop", "hostnames": [], "replicas": 50,
            "instances": Vec::from_iter(instances), "networks": {}, "links": {}, "subnets": [],
            "has_outside": true, "reaches_node": false, "name_servers": [], "endpoints": {},
            "published": [],
        });
        serde_json::from_str(&release.to_string()).unwrap()
    }

    #[test]
    fn a_small_change_among_1000_instances_takes_less_than_a_kilobyte() {
        let subnet = |index| AddressRange::DEFAULT.subnet(index).unwrap();
        let peers = (1..50).map(|index| Peer {
            public_key: [7; 32],
            endpoint: ([192, 0, 2, 1], 1).into(),
            subnet: subnet(index),
            is_core: false,
        });
        let mut plan = Plan {
            peers: peers.collect(),
            releases: (0..20).map(release).collect(),
            ..Plan::standalone(subnet(0))
        };

        let changes: [fn(&mut Plan); 8] = [
            |plan| plan.releases[3].instances[20].readiness = Readiness::Withdrawn,
            |plan| _ = plan.releases[4].instances.remove(0),
            |plan| plan.releases[5].instances.extend_from_within(7..8),
            |plan| plan.releases.swap(1, 18),
            |plan| _ = plan.releases.remove(9),
            |plan| plan.releases.insert(2, Release { instances: Vec::new(), ..release(99) }),
            |plan| plan.is_early = true,
            |plan| plan.peers[30].is_core = true,
        ];
        for change in changes {
            let old = plan.clone();
            change(&mut plan);
            let message = serde_json::to_string(&PlanDelta::between(&old, &plan)).unwrap();
            assert!(message.len() < 1000, "{message}");
            assert_eq!(serde_json::from_str::<PlanDelta>(&message).unwrap().apply(&old), plan);
        }
    }
}
