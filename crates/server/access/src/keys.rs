//! The keys of the cluster: which nodes are admitted, and the rotation of the authority and of the key
//! for secrets. This file has the records and the decisions; `key_rotation.rs` carries them out.
//!
//! Each phase of a rotation is a record of its own that never changes, and the furthest one counts. So
//! a node that writes late cannot take a rotation back.

use std::net::IpAddr;
use std::time::Duration;

use axum::Json;
use axum::http::HeaderValue;
use axum::response::Response;
use conduct_api::{AUTHORITIES_HEADER, JoinDuty, KeyStatus, KeyedNode, RotationPhase, paths};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::peer_access::Need;
use conduct_base::peers::PeerRequest;
use conduct_base::route::Route;
use conduct_model::{Digest, NodeKey, SortedMap, SortedSet, Voters};
use conduct_net::Sender;
use conduct_node::{Command, Object, Objects, Status, View};
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::identity::{Keyring, NodeKeys};

const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
/// Nodes that are asked at a time.
const REQUESTS_MAX: usize = 64;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::Admin,
            paths::KEYS,
            status,
            "Says whether a removed node has the keys of the cluster, and how far their rotation is.",
        ),
        Route::post(
            Role::Admin,
            paths::KEY_ROTATION,
            rotate,
            "Begins to replace the authority and the key for secrets, unless that is under way. The \
             cluster finishes it by itself.",
        ),
    ]
}

/// The cluster has let a node in, with this duty. Its name is the node's key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Admission {
    pub duty: JoinDuty,
    /// From where it has joined.
    pub address: IpAddr,
    /// Those of all certificates of an agent. A core node signs its own.
    pub names: Vec<String>,
}

impl Object for Admission {
    const KIND: &'static str = "admission";
}

impl Admission {
    /// Without removed nodes.
    pub fn all(objects: &Objects) -> SortedMap<NodeKey, Admission> {
        let revoked = objects.revoked_nodes();
        let all = objects.iter().filter_map(|(name, it)| Some((name.parse().ok()?, it)));
        all.filter(|(node, _)| !revoked.contains(node)).collect()
    }

    pub fn is_core(&self) -> bool {
        self.duty == JoinDuty::Core
    }
}

/// Admits the members that have joined without a token, such as the first one. This has to precede a
/// removal and a rotation, after which other keys are refused.
pub async fn admit_members(app: &App) -> Result<(), ApiError> {
    app.send(Command::ReadQuorum).await?;
    let view = app.view().await?;
    if Rotations::of(&view.objects).is_closed() {
        return Ok(());
    }
    for (node, member) in view.members.iter().filter(|(_, it)| it.status != Status::Left) {
        let name = node.to_string();
        if let (Some(duty), Some(address)) = (member.duty, member.address)
            && view.objects.version::<Admission>(&name).is_none()
        {
            let duty = if duty.is_core() { JoinDuty::Core } else { JoinDuty::Agent };
            let (address, names) =
                (address.ip(), vec![address.ip().to_string(), "localhost".into()]);
            app.send(Command::set(&name, &Admission { duty, address, names })).await?;
        }
    }
    Ok(())
}

/// A phase of a rotation. Of two records the greater one counts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Rotation {
    pub number: u64,
    pub phase: RotationPhase,
    /// The new authority, once a node has created it.
    pub authority: Option<Digest>,
    /// The nodes that were removed before that. They never get it.
    pub removed: SortedSet<NodeKey>,
}

impl Object for Rotation {
    const KIND: &'static str = "key-rotation";
}

impl Rotation {
    pub fn name(&self) -> String {
        let authority = self.authority.map(|it| format!("/{}", it.short()));
        format!("{}/{}{}", self.number, self.phase as u8, authority.unwrap_or_default())
    }

    pub fn command(&self) -> Command {
        Command::set(&self.name(), self)
    }

    /// Whether the phase cannot end before this node has done its part.
    fn awaits(&self, node: &Participant) -> bool {
        let keys = node.keys.as_ref().zip(self.authority);
        match self.phase {
            RotationPhase::Requested | RotationPhase::Done => false,
            RotationPhase::Distributing => {
                node.is_core && !keys.is_some_and(|(keys, new)| keys.held.contains(&new))
            }
            RotationPhase::Switching | RotationPhase::Encrypting => {
                keys.is_none_or(|(keys, new)| keys.authority != new)
            }
        }
    }
}

/// What the records say about the keys of the cluster.
#[derive(Debug)]
pub struct Rotations {
    /// In ascending order.
    records: Vec<Rotation>,
    /// The removed nodes that may have been core nodes.
    removed_cores: SortedSet<NodeKey>,
}

/// What the first voter does next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RotationStep {
    Wait,
    /// Create new keys, and write the phase `Distributing` with this number.
    CreateKeys(u64),
    Write(Rotation),
    /// Encrypt all secrets with the new key, then write this.
    EncryptAndWrite(Rotation),
}

/// An admitted node that is not down.
#[derive(Clone, Debug)]
pub struct Participant {
    pub is_core: bool,
    /// `None` if it does not answer.
    keys: Option<NodeKeys>,
}

impl Rotations {
    pub fn of(objects: &Objects) -> Rotations {
        let mut records: Vec<Rotation> = objects.iter().map(|(_, it)| it).collect();
        records.sort();
        let mut removed_cores = objects.revoked_nodes();
        removed_cores.retain(|node| {
            objects.get::<Admission>(&node.to_string()).is_none_or(|it| it.is_core())
        });
        Rotations { records, removed_cores }
    }

    pub fn latest(&self) -> Option<&Rotation> {
        self.records.last()
    }

    /// Of the latest rotation; 0 before the first.
    pub fn number(&self) -> u64 {
        self.latest().map_or(0, |it| it.number)
    }

    pub fn running(&self) -> Option<&Rotation> {
        self.latest().filter(|it| it.phase != RotationPhase::Done)
    }

    /// The authority that nodes use. `None` while it is the one that the cluster began with.
    pub fn in_use(&self) -> Option<Digest> {
        self.records.iter().rfind(|it| it.phase >= RotationPhase::Switching)?.authority
    }

    /// The records before the last finished rotation.
    pub fn outdated(&self) -> &[Rotation] {
        &self.records[..self.records.iter().rposition(is_done).unwrap_or(0)]
    }

    pub fn finished(&self) -> Option<&Rotation> {
        self.records.iter().rfind(|it| is_done(it))
    }

    /// Whether a removed node has the keys that the cluster relies on.
    pub(crate) fn is_exposed(&self) -> bool {
        let finished = self.finished();
        self.removed_cores.iter().any(|node| finished.is_none_or(|it| !it.removed.contains(node)))
    }

    /// Whether only admitted nodes are accepted, because others may be able to sign certificates.
    pub fn is_closed(&self) -> bool {
        self.is_exposed() || self.running().is_some()
    }

    /// Whether some nodes may not have certificates of this authority yet.
    fn is_unfinished(&self, authority: Digest) -> bool {
        let mut unfinished = self.records.iter().rev().take_while(|it| !is_done(it));
        unfinished.any(|it| it.authority == Some(authority))
    }

    pub fn next_step(
        &self,
        nodes: &SortedMap<NodeKey, Participant>,
        voters: &Voters,
    ) -> RotationStep {
        let Some(rotation) = self.running() else {
            return RotationStep::Wait;
        };
        let Some(new) = rotation.authority else {
            return RotationStep::CreateKeys(rotation.number);
        };
        let holds = |node: &Participant| node.keys.as_ref().map(|it| it.held.contains(&new));
        // The node that has created the keys was lost before another one had them.
        if nodes.values().filter(|it| it.is_core).all(|it| holds(it) == Some(false)) {
            return RotationStep::CreateKeys(rotation.number + 1);
        }
        let is_durable = voters.is_quorum_of(|it| nodes.get(it).and_then(holds) == Some(true));
        if !is_durable || nodes.values().any(|node| rotation.awaits(node)) {
            return RotationStep::Wait;
        }
        let next = |phase| Rotation { phase, ..rotation.clone() };
        match rotation.phase {
            RotationPhase::Distributing => RotationStep::Write(next(RotationPhase::Switching)),
            RotationPhase::Switching => RotationStep::Write(next(RotationPhase::Encrypting)),
            // A core node that was removed meanwhile may have the new keys.
            _ if !self.removed_cores.is_subset(&rotation.removed) => {
                RotationStep::CreateKeys(rotation.number + 1)
            }
            _ => RotationStep::EncryptAndWrite(next(RotationPhase::Done)),
        }
    }
}

fn is_done(rotation: &Rotation) -> bool {
    rotation.phase == RotationPhase::Done
}

fn is_down(view: &View, node: NodeKey) -> bool {
    view.members.get(&node).is_none_or(|it| matches!(it.status, Status::Down | Status::Left))
}

pub async fn ask_participants(app: &App, view: &View) -> SortedMap<NodeKey, Participant> {
    let mut nodes = Admission::all(&view.objects);
    nodes.retain(|node, _| !is_down(view, *node));
    let ask = |(node, admission): (NodeKey, Admission)| async move {
        let answer = tokio::time::timeout(ANSWER_TIME_MAX, app.call(node, ReportKeys)).await;
        (node, Participant { is_core: admission.is_core(), keys: answer.ok().and_then(Result::ok) })
    };
    stream::iter(nodes).map(ask).buffer_unordered(REQUESTS_MAX).collect().await
}

/// The authority that logins name, then its predecessors. A new one is named only when all nodes have
/// certificates of it.
fn published(app: &App) -> Vec<(Digest, String)> {
    let mut authorities = app.part::<Keyring>().authorities();
    if authorities.len() > 1 {
        let rotations = Rotations::of(&app.node.views().borrow().objects);
        let unfinished = authorities.iter().take_while(|(it, _)| rotations.is_unfinished(*it));
        authorities.drain(..unfinished.count().min(authorities.len() - 1));
    }
    authorities
}

/// Its digest and its certificate.
pub fn published_authority(app: &App) -> (Digest, String) {
    published(app).swap_remove(0)
}

/// Tells clients with an old fingerprint of the new one.
pub async fn name_authorities(app: App, mut response: Response) -> Response {
    let digests: Vec<String> = published(&app).iter().map(|(it, _)| it.to_string()).collect();
    if digests.len() > 1 {
        let value = HeaderValue::try_from(digests.join(" ")).expect("digits fit into a header");
        response.headers_mut().insert(AUTHORITIES_HEADER, value);
    }
    response
}

async fn status(app: App) -> Result<Json<KeyStatus>, ApiError> {
    let view = app.view().await?;
    let rotations = Rotations::of(&view.objects);
    let mut awaited = SortedMap::new();
    if let Some(rotation) = rotations.running() {
        awaited = ask_participants(&app, &view).await;
        awaited.retain(|_, node| rotation.awaits(node));
    }
    let mut duties: SortedMap<NodeKey, (JoinDuty, String)> = SortedMap::new();
    for (node, Admission { duty, address, .. }) in Admission::all(&view.objects) {
        let is_member = view.members.contains_key(&node);
        let host = if is_member { host_of(&view, node) } else { address.to_string() };
        duties.insert(node, (duty, host));
    }
    // A rotation admits these first.
    for (node, member) in view.members.iter().filter(|_| !rotations.is_closed()) {
        if let Some(duty) = member.duty.filter(|_| member.status != Status::Left) {
            let duty = if duty.is_core() { JoinDuty::Core } else { JoinDuty::Agent };
            duties.entry(*node).or_insert_with(|| (duty, host_of(&view, *node)));
        }
    }
    let nodes = duties.into_iter().map(|(node, (duty, host))| KeyedNode {
        key: node.to_string(),
        host,
        duty,
        is_down: is_down(&view, node),
        is_awaited: awaited.contains_key(&node),
    });
    let mut nodes: Vec<KeyedNode> = nodes.collect();
    nodes.sort_by_key(|it| it.host.parse::<IpAddr>().ok());
    Ok(Json(KeyStatus {
        authority: published_authority(&app).0.to_string(),
        is_exposed: rotations.is_exposed(),
        rotation: rotations.number(),
        phase: rotations.latest().map_or(RotationPhase::Done, |it| it.phase),
        nodes,
    }))
}

async fn rotate(app: App, caller: Caller) -> Result<Json<KeyStatus>, ApiError> {
    admit_members(&app).await?;
    let rotations = Rotations::of(&app.view().await?.objects);
    if rotations.running().is_none() {
        let request = Rotation {
            number: rotations.number() + 1,
            phase: RotationPhase::Requested,
            authority: None,
            removed: SortedSet::new(),
        };
        app.change(caller, "rotate", "the keys of the cluster", request.command()).await?;
    }
    status(app).await
}

/// Asks which authorities a node has and uses.
#[derive(Serialize, Deserialize)]
pub struct ReportKeys;

impl PeerRequest for ReportKeys {
    const NAME: &'static str = "keyReport";
    type Response = NodeKeys;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        Ok(app.part::<Keyring>().report())
    }
}

#[cfg(test)]
mod tests {
    use RotationPhase::{Distributing, Done, Encrypting, Requested, Switching};

    use super::*;

    fn key(number: u8) -> NodeKey {
        NodeKey::from_digest(Digest::of(&[number]))
    }

    fn record(phase: RotationPhase) -> Rotation {
        let authority = (phase != Requested).then(|| Digest::of(b"new"));
        Rotation { number: 1, phase, authority, removed: SortedSet::from([key(9)]) }
    }

    fn rotations(phases: &[RotationPhase], removed: &[u8]) -> Rotations {
        let records = phases.iter().copied().map(record).collect();
        Rotations { records, removed_cores: removed.iter().copied().map(key).collect() }
    }

    /// Three voters and an agent: `o` has the old keys, `h` holds the new ones, `s` has switched, `?`
    /// does not answer, `-` is down.
    fn step(phase: RotationPhase, nodes: &str, removed: &[u8]) -> RotationStep {
        let (old, new) = (Digest::of(b"old"), Digest::of(b"new"));
        let nodes = (0..).zip(nodes.chars()).filter(|(_, it)| *it != '-').map(|(number, state)| {
            let held = SortedSet::from([if state == 'o' || number == 3 { old } else { new }]);
            let keys = NodeKeys { authority: if state == 's' { new } else { old }, held };
            (key(number), Participant { is_core: number < 3, keys: (state != '?').then_some(keys) })
        });
        let voters = Voters { epoch: 1, keys: (0..3).map(key).collect() };
        rotations(&[phase], removed).next_step(&nodes.collect(), &voters)
    }

    #[test]
    fn a_phase_ends_when_all_nodes_that_are_not_down_have_done_their_part() {
        use RotationStep::{CreateKeys, EncryptAndWrite, Wait, Write};
        for (phase, nodes, expected) in [
            (Requested, "oooo", CreateKeys(1)),
            (Distributing, "hhoo", Wait),
            (Distributing, "hh?o", Wait),
            (Distributing, "h--o", Wait),
            (Distributing, "hh-?", Write(record(Switching))),
            (Distributing, "?ooo", Wait),
            (Distributing, "-ooo", CreateKeys(2)),
            (Switching, "ssso", Wait),
            (Switching, "ss--", Write(record(Encrypting))),
            (Encrypting, "ssos", Wait),
            (Encrypting, "ssss", EncryptAndWrite(record(Done))),
            (Done, "ssos", Wait),
        ] {
            assert_eq!(step(phase, nodes, &[9]), expected, "{phase:?} {nodes}");
        }
        assert_eq!(step(Encrypting, "ss-s", &[9, 2]), CreateKeys(2));
    }

    #[test]
    fn a_cluster_is_closed_from_the_removal_of_a_core_node_to_the_end_of_a_later_rotation() {
        assert!(!rotations(&[], &[]).is_closed());
        assert!(rotations(&[], &[9]).is_closed());
        assert!(rotations(&[Requested], &[]).is_closed());
        assert!(!rotations(&[Requested, Switching, Done], &[9]).is_closed());
        assert!(rotations(&[Requested, Switching, Done], &[9, 2]).is_closed());
        let new = Digest::of(b"new");
        assert!(rotations(&[Switching], &[]).is_unfinished(new));
        assert!(!rotations(&[Switching, Done], &[]).is_unfinished(new));
    }
}
