//! Answers "what happens if I lose a node?". [`Layout::of`] reads what is where, and [`Layout::loss`]
//! computes the answer for one node. `conduct status`, the console and an alert show it.

use std::net::IpAddr;

use conduct_api::{NodeLoss, Timestamp, VolumeLoss, paths};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::{
    Constraint, NodeKey, Resources, Restart, Roles, SortedMap, SortedSet, VolumeId, Voters,
};
use conduct_node::{Duty, Status, View};
use conduct_storage::snapshots::status::{NewestSnapshot, answers, interval, newest};
use conduct_storage::volumes::mirrors::describe_mirror;

pub fn routes() -> Vec<Route> {
    vec![Route::get(
        Role::View,
        paths::NODE_LOSSES,
        list,
        "Says for each node that answers what its loss would cost now: the quorum, services, and \
             the data of volumes.",
    )]
}

async fn list(app: App, caller: Caller) -> Result<List<NodeLoss>, ApiError> {
    let layout = Layout::of(&*app.view().await?);
    let visible = |node: &NodeKey| {
        let mut loss = layout.loss(*node);
        loss.stopped.retain(|it| caller.sees(it));
        loss.interrupted.retain(|it| caller.sees(it));
        let is_theirs = |(system, _): (&str, &str)| caller.check_system(system).is_ok();
        loss.volumes.retain(|it| it.id.split_once('/').is_some_and(is_theirs));
        loss
    };
    Ok(List(layout.nodes.keys().map(visible).collect()))
}

/// What a node's loss would cost although the cluster could be set up to survive it, by the node's address.
pub fn risks(view: &View) -> Vec<(String, Risk)> {
    let layout = Layout::of(view);
    let of_node = |(key, node): (&NodeKey, &Node)| {
        layout.risks(*key).into_iter().map(|it| (node.host.clone(), it)).collect::<Vec<_>>()
    };
    layout.nodes.iter().flat_map(of_node).collect()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Risk {
    Quorum,
    Data,
    Replicas,
}

impl Risk {
    const ALL: [Risk; 3] = [Risk::Quorum, Risk::Data, Risk::Replicas];

    pub const fn label(self) -> &'static str {
        match self {
            Risk::Quorum => "quorum",
            Risk::Data => "data",
            Risk::Replicas => "replicas",
        }
    }

    pub const fn cost(self) -> &'static str {
        match self {
            Risk::Quorum => "the quorum",
            Risk::Data => "all data of a volume",
            Risk::Replicas => "all replicas of a service",
        }
    }
}

struct Layout {
    /// Those that answer.
    nodes: SortedMap<NodeKey, Node>,
    voters: Voters,
    /// Those that have instances, by name and system.
    services: SortedMap<(String, String), Service>,
    volumes: Vec<Volume>,
}

#[derive(Default)]
struct Node {
    host: String,
    address: Option<IpAddr>,
    roles: Roles,
    /// Its instances serve, and it cannot vote.
    lacks_daemon: bool,
    /// `None` if it takes no instances.
    free: Option<Resources>,
}

#[derive(Default)]
struct Service {
    /// The node of each instance, and whether the instance keeps running without a quorum.
    instances: Vec<(NodeKey, bool)>,
    /// `None` if no other node can start it: it has a volume, is a job, or is global.
    replacement: Option<Replacement>,
    /// The node that has a current mirror of each of its volumes.
    standby: Option<NodeKey>,
}

#[derive(Default)]
struct Replacement {
    needs: Resources,
    constraints: Vec<Constraint>,
    /// The nodes that have its archives.
    archives: Vec<NodeKey>,
}

struct Volume {
    id: String,
    node: NodeKey,
    /// The node of its mirror, if that is current.
    standby: Option<NodeKey>,
    /// What its mirror is otherwise.
    mirror: Option<String>,
    newest: Option<NewestSnapshot>,
    /// It is in use, and has not opted out of snapshots.
    wants_snapshots: bool,
}

impl Layout {
    fn of(view: &View) -> Layout {
        let members = view.members.iter().filter(|(key, _)| answers(view, key));
        let nodes = members.map(|(key, it)| {
            let is_open = !it.draining && it.duty.is_some_and(Duty::runs_instances);
            let node = Node {
                host: host_of(view, *key),
                address: it.address.map(|it| it.ip()),
                roles: it.roles.clone(),
                lacks_daemon: it.status != Status::Alive,
                free: is_open.then_some(it.free),
            };
            (*key, node)
        });
        let mut services: SortedMap<(String, String), Service> = SortedMap::new();
        for bundle in view.bundles.values() {
            let Some(it) = &bundle.descriptor else { continue };
            let is_job = it.restart == Restart::Never;
            let is_kept = it.keeps_running();
            for instance in bundle.instances.values().filter(|it| it.active) {
                let key = (it.name.clone(), it.system.name.to_string());
                let service = services.entry(key).or_default();
                service.instances.push((instance.node, is_kept));
                let standbys = it.volumes.iter().map(|used| {
                    let id = VolumeId { system: it.system.name.clone(), name: used.name.clone() };
                    Some(view.volumes.get(&id)?.current_mirror()?.node)
                });
                service.standby =
                    standbys.reduce(|one, other| one.filter(|_| one == other)).flatten();
                if service.replacement.is_none()
                    && it.volumes.is_empty()
                    && !is_job
                    && !it.spread.is_global
                {
                    service.replacement = Some(Replacement {
                        needs: it.needs,
                        constraints: it.constraints.clone(),
                        archives: bundle.installations.clone(),
                    });
                }
            }
        }
        let volumes = view.volumes.iter().filter_map(|(id, volume)| {
            Some(Volume {
                id: id.to_string(),
                node: volume.present()?.node,
                standby: volume.current_mirror().map(|it| it.node),
                mirror: describe_mirror(view, volume).map(|it| it.to_string()),
                newest: newest(view, id),
                wants_snapshots: interval(view, id).is_some(),
            })
        });
        let voters =
            Voters { epoch: view.voters_epoch, keys: view.voters.iter().copied().collect() };
        Layout { nodes: nodes.collect(), voters, services, volumes: volumes.collect() }
    }

    fn loss(&self, lost: NodeKey) -> NodeLoss {
        let is_left = |node: &NodeKey| *node != lost && self.nodes.contains_key(node);
        let mut loss = NodeLoss {
            node: lost.to_string(),
            host: self.nodes[&lost].host.clone(),
            keeps_quorum: self
                .voters
                .is_quorum_of(|it| is_left(it) && !self.nodes[it].lacks_daemon),
            ..NodeLoss::default()
        };
        let (keeps_quorum, mut taken) = (loss.keeps_quorum, SortedMap::new());
        for ((name, _), service) in &self.services {
            let goes_on = |(node, is_kept): &(_, bool)| is_left(node) && (keeps_quorum || *is_kept);
            if service.instances.iter().any(goes_on) {
                continue;
            }
            let replacement = service.replacement.as_ref().filter(|_| keeps_quorum);
            let has_standby = keeps_quorum && service.standby.is_some_and(|it| is_left(&it));
            match has_standby || replacement.is_some_and(|it| self.place(it, &is_left, &mut taken))
            {
                true => loss.interrupted.push(name.clone()),
                false => loss.stopped.push(name.clone()),
            }
        }
        for Volume { id, node, standby, mirror, newest, .. } in &self.volumes {
            let left = newest.as_ref().filter(|it| it.survives(is_left));
            // The snapshot is all that is left of a volume whose node is away.
            let is_last_keeper = !is_left(node)
                && left.is_none()
                && newest.as_ref().is_some_and(|it| it.survives(|node| *node == lost));
            let has_last_copy = !is_left(node) && *standby == Some(lost);
            if *node == lost || has_last_copy || is_last_keeper {
                let snapshot_at = left.map(|it| Timestamp(it.taken_at));
                let kept_on = standby.filter(is_left).map(|it| self.nodes[&it].host.clone());
                let mirror = mirror.clone().filter(|_| kept_on.is_none() && !has_last_copy);
                loss.volumes.push(VolumeLoss { id: id.clone(), snapshot_at, kept_on, mirror });
            }
        }
        loss
    }

    /// Whether a node that is left has room for one instance. `taken` has the room of those before it.
    fn place(
        &self,
        Replacement { needs, constraints, archives }: &Replacement,
        is_left: &dyn Fn(&NodeKey) -> bool,
        taken: &mut SortedMap<NodeKey, Resources>,
    ) -> bool {
        let found = self.nodes.iter().find(|(key, node)| {
            let wanted = taken.get(*key).map_or(*needs, |it| it.plus(needs));
            is_left(key)
                && node.free.is_some_and(|it| it.covers(&wanted))
                && constraints.iter().all(|it| it.allows(node.address, &node.roles))
        });
        let Some((key, _)) = found.filter(|_| archives.iter().any(is_left)) else { return false };
        let used = taken.entry(*key).or_default();
        *used = used.plus(needs);
        true
    }

    /// A single node, a single instance, and the writes since the last snapshot are no risks: their
    /// owner has chosen them.
    fn risks(&self, lost: NodeKey) -> Vec<Risk> {
        if self.nodes.len() == 1 {
            return Vec::new();
        }
        let loss = self.loss(lost);
        let unsaved =
            loss.volumes.iter().filter(|it| it.snapshot_at.is_none() && it.kept_on.is_none());
        let unsaved: SortedSet<&String> = unsaved.map(|it| &it.id).collect();
        let applies = |risk: &Risk| match risk {
            Risk::Quorum => !loss.keeps_quorum,
            Risk::Data => {
                self.volumes.iter().any(|it| it.wants_snapshots && unsaved.contains(&it.id))
            }
            Risk::Replicas => self.services.iter().any(|((name, _), service)| {
                service.instances.len() > 1 && loss.interrupted.contains(name)
            }),
        };
        Risk::ALL.into_iter().filter(applies).collect()
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::{Digest, Wall};

    use super::*;

    const ONE_CPU: Resources = Resources { cpu_millis: 1000, memory_bytes: 0, disk_bytes: 0 };

    /// In the order of their numbers.
    fn key(number: u8) -> NodeKey {
        NodeKey::from_digest(Digest::from_bytes([number; 32]))
    }

    /// Each node votes, and has room for one more instance.
    fn cluster(nodes: u8) -> Layout {
        let node = |number| (key(number), Node { free: Some(ONE_CPU), ..Node::default() });
        Layout {
            nodes: (0..nodes).map(node).collect(),
            voters: Voters { epoch: 1, keys: (0..nodes).map(key).collect() },
            services: SortedMap::new(),
            volumes: Vec::new(),
        }
    }

    impl Layout {
        fn run(&mut self, name: &str, nodes: &[u8], is_kept: bool) -> &mut Service {
            let archives = self.nodes.keys().copied().collect();
            self.services.entry((name.to_owned(), String::new())).or_insert(Service {
                instances: nodes.iter().map(|it| (key(*it), is_kept)).collect(),
                replacement: Some(Replacement { needs: ONE_CPU, archives, constraints: vec![] }),
                standby: None,
            })
        }

        /// With a snapshot on these nodes.
        fn store(&mut self, id: &str, node: u8, keepers: &[u8]) {
            let newest = Some(NewestSnapshot {
                id: String::new(),
                taken_at: Wall::from_millis(7),
                nodes: Some(keepers.iter().copied().map(key).collect()),
                copy: None,
                was_in_use: true,
            });
            let (id, node) = (id.to_owned(), key(node));
            let (standby, mirror) = (None, None);
            self.volumes.push(Volume { id, node, standby, mirror, newest, wants_snapshots: true });
        }

        fn summary(&self, lost: u8) -> String {
            let NodeLoss { stopped, interrupted, volumes, .. } = self.loss(key(lost));
            let volumes = volumes.iter().map(|it| (&it.id, it.snapshot_at.is_some()));
            let (volumes, risks) = (Vec::from_iter(volumes), self.risks(key(lost)));
            format!("{stopped:?} {interrupted:?} {volumes:?} {risks:?}").replace('"', "")
        }
    }

    #[test]
    fn a_healthy_cluster_loses_only_the_latest_writes_and_has_no_risk() {
        let mut layout = cluster(3);
        layout.run("web", &[0, 1, 2], true);
        layout.run("cache", &[1], true);
        layout.run("db", &[0], true).replacement = None;
        layout.store("data", 0, &[1, 2]);
        assert_eq!(layout.summary(0), "[db] [] [(data, true)] []");
        assert_eq!(layout.summary(1), "[] [cache] [] []");
        assert_eq!(layout.summary(2), "[] [] [] []");
    }

    #[test]
    fn a_current_mirror_keeps_the_data_and_the_service() {
        let mut layout = cluster(3);
        let db = layout.run("db", &[0], false);
        (db.replacement, db.standby) = (None, Some(key(1)));
        layout.store("data", 0, &[]);
        assert_eq!(layout.summary(0), "[] [db] [(data, false)] [Data]");
        layout.volumes[0].standby = Some(key(1));
        assert_eq!(layout.summary(0), "[] [db] [(data, false)] []");
        layout.nodes.remove(&key(1));
        assert_eq!(layout.summary(0), "[db] [] [(data, false)] [Quorum, Data]");
    }

    #[test]
    fn during_a_failover_the_replica_is_the_last_copy() {
        let mut layout = cluster(5);
        layout.store("data", 0, &[2]);
        layout.volumes[0].standby = Some(key(1));
        layout.nodes.remove(&key(0));
        assert_eq!(layout.summary(1), "[] [] [(data, true)] []");
    }

    #[test]
    fn of_two_nodes_only_the_first_keeps_the_quorum_alone() {
        let mut layout = cluster(2);
        layout.run("web", &[0, 1], true);
        layout.run("leased", &[0, 1], false);
        layout.run("single", &[0], true);
        assert_eq!(layout.summary(0), "[leased, single] [] [] [Quorum]");
        assert_eq!(layout.summary(1), "[] [] [] []");
    }

    #[test]
    fn replacements_need_room_and_replicas_on_one_node_are_a_risk() {
        let mut layout = cluster(3);
        for name in ["a", "b", "c"] {
            layout.run(name, &[0, 0], true);
        }
        assert_eq!(layout.summary(0), "[c] [a, b] [] [Replicas]");
    }

    #[test]
    fn a_snapshot_counts_only_on_another_node_that_answers() {
        let mut layout = cluster(5);
        layout.store("beside", 0, &[0]);
        layout.store("stranded", 4, &[1]);
        layout.store("unkept", 2, &[4]);
        layout.nodes.remove(&key(4));
        for (lost, id) in [(0, "beside"), (1, "stranded"), (2, "unkept")] {
            assert_eq!(layout.summary(lost), format!("[] [] [({id}, false)] [Data]"));
        }
        let mut alone = cluster(1);
        alone.store("data", 0, &[0]);
        assert_eq!(alone.summary(0), "[] [] [(data, false)] []");
    }
}
