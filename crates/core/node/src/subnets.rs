//! Each member gets a subnet number that no other member has. See "Subnets" in `docs/protocol.md`.
//!
//! `claims.rs` has the stages: a node puts a [`PendingSubnet`] on a quorum, reads a quorum, and writes
//! the [`SubnetGrant`] only if it then knows no rival.
//!
//! Only the process that wrote a pending record removes it. A process that has crashed may have
//! written the grant, and that grant can still arrive. So its pending record keeps the number for the
//! same member, and the next command for that member takes this number.

use conduct_model::{NodeKey, RequestId, SortedMap, SortedSet};
use conduct_state::codec;
use serde::{Deserialize, Serialize};

use crate::cluster::{Object, Objects};
use crate::confirmations::Purpose;
use crate::driver::{ClientHandle, Refusal, Reply};
use crate::node::Node;

/// Its name is `NUMBER/NODE`. It is never deleted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct SubnetGrant {
    // Of the grants of one number, the highest in the order of these fields counts.
    number: u16,
    /// After a recovery, the grants of the survivors win.
    voters_epoch: u64,
    /// How many grants of the number came before.
    reuses: u32,
    node: NodeKey,
}

impl Object for SubnetGrant {
    const KIND: &'static str = "subnet";
}

/// A core node checks whether another member is getting the same number. Its name is random, so that
/// no two processes share a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PendingSubnet {
    number: u16,
    node: NodeKey,
}

impl Object for PendingSubnet {
    const KIND: &'static str = "pending-subnet";
}

pub(crate) enum SubnetDecision {
    /// Without a reply, the client gets one when a quorum has the grant.
    Ended(Option<Reply>),
    /// A rival for this number is expected to give up.
    Contested(u16),
}

impl Objects {
    /// Ascending. Each number is in one list only.
    pub(crate) fn subnets_by_node(&self) -> SortedMap<NodeKey, Vec<u16>> {
        let grants: SortedSet<SubnetGrant> = self.iter().map(|(_, it)| it).collect();
        let holders: SortedMap<u16, NodeKey> =
            grants.iter().map(|it| (it.number, it.node)).collect();
        let mut subnets: SortedMap<NodeKey, Vec<u16>> = SortedMap::new();
        for (number, node) in holders {
            subnets.entry(node).or_default().push(number);
        }
        subnets
    }
}

impl Node {
    /// Returns the name of the record, or the reply that ends the claim.
    pub(crate) fn write_pending_subnet(
        &mut self,
        id: RequestId,
        node: NodeKey,
        subnets: u16,
    ) -> Result<u64, Reply> {
        self.check_needs_subnet(node)?;
        let number = self.choose_subnet(node, subnets);
        let number = number.ok_or(Reply::Refused(Refusal::NoSubnetLeft(subnets)))?;
        let (name, value) = (self.shared.random.bits(), PendingSubnet { number, node });
        let value = Some(codec::encode(&value));
        let change = self.set_object(id, PendingSubnet::KIND, &name.to_string(), value);
        self.confirm(change.map_err(Reply::Refused)?, Purpose::Claim(id));
        Ok(name)
    }

    /// Call it after the second read. Of two rivals that know each other, the one for the higher key
    /// gives up.
    pub(crate) fn decide_subnet(
        &mut self,
        (client, id): (ClientHandle, RequestId),
        name: u64,
    ) -> SubnetDecision {
        let cluster = &self.shared.cluster;
        let refused = |refusal| SubnetDecision::Ended(Some(Reply::Refused(refusal)));
        let Some(PendingSubnet { number, node }) = cluster.objects.get(&name.to_string()) else {
            return refused(Refusal::QuorumSilent);
        };
        if let Err(reply) = self.check_needs_subnet(node) {
            return SubnetDecision::Ended(Some(reply));
        }
        let is_rival = |other: &NodeKey| *other != node && !cluster.is_revoked(other);
        let grants = cluster.objects.iter::<SubnetGrant>().map(|(_, it)| it);
        let grants: Vec<_> = grants.filter(|it| it.number == number).collect();
        if grants.iter().any(|it| is_rival(&it.node)) {
            return refused(Refusal::SubnetContested(number));
        }
        let pending = cluster.objects.iter::<PendingSubnet>().map(|(_, it)| it);
        match pending.filter(|it| it.number == number).map(|it| it.node).filter(is_rival).min() {
            Some(rival) if rival < node => return refused(Refusal::SubnetContested(number)),
            Some(_) => return SubnetDecision::Contested(number),
            None => {}
        }
        let reuses = grants.iter().map(|it| it.reuses.saturating_add(1)).max().unwrap_or(0);
        let voters_epoch = self.shared.membership.voters().epoch;
        let value = Some(codec::encode(&SubnetGrant { number, voters_epoch, reuses, node }));
        let what = format!("grant subnet {number} to node {}", node.short());
        SubnetDecision::Ended(self.change((client, id), (what, None), |it| {
            it.set_object(id, SubnetGrant::KIND, &format!("{number}/{node}"), value)
        }))
    }

    fn check_needs_subnet(&self, node: NodeKey) -> Result<(), Reply> {
        let cluster = &self.shared.cluster;
        if self.shared.membership.status(&node).is_none() || cluster.is_revoked(&node) {
            return Err(Reply::Refused(Refusal::NoSuchNode(node)));
        }
        match cluster.objects.subnets_by_node().contains_key(&node) {
            true => Err(Reply::Done),
            false => Ok(()),
        }
    }

    /// A number that is pending for this node already, or else one that was never used, or else one
    /// of a removed node. Other nodes may still have routes to a removed node.
    fn choose_subnet(&self, node: NodeKey, subnets: u16) -> Option<u16> {
        let cluster = &self.shared.cluster;
        let granted = cluster.objects.iter::<SubnetGrant>().map(|(_, it)| (it.number, it.node));
        let pending = cluster.objects.iter::<PendingSubnet>().map(|(_, it)| (it.number, it.node));
        let mut users: SortedMap<u16, Vec<NodeKey>> = SortedMap::new();
        for (number, user) in granted.chain(pending) {
            users.entry(number).or_default().push(user);
        }
        let is_free =
            |users: &[NodeKey]| users.iter().all(|it| *it == node || cluster.is_revoked(it));
        let mut free = users.range(..subnets).filter(|(_, users)| is_free(users));
        let own = free.clone().find(|(_, users)| users.contains(&node)).map(|(number, _)| *number);
        own.or_else(|| (0..subnets).find(|number| !users.contains_key(number)))
            .or_else(|| free.next().map(|(number, _)| *number))
    }
}
