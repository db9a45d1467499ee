//! Service names, paths and ports belong to the system that runs them first.
//!
//! Before the first run of a bundle, a node puts a [`PendingClaim`] on a quorum, reads a quorum, and
//! grants the [`Claim`] only if it then knows no rival. Of two nodes that do this at once, at least one
//! sees the claim of the other, so no clock decides. A pending claim counts only as long as the process
//! that made it, so a crash blocks no name.
//!
//! The claim to a subnet has the same stages. Its rules are in `subnets.rs`.

use conduct_model::runtime::{ClaimedName, Descriptor};
use conduct_model::{BundleId, RequestId, Span, Time};
use conduct_state::codec;

use crate::cluster::{Claim, Declared, Object, Objects, PendingClaim};
use crate::confirmations::Purpose;
use crate::driver::{ClientHandle, Refusal, Reply};
use crate::node::{Claimed, Claiming, ClaimingStage, Node, Pending};
use crate::quorum_reads::Reader;
use crate::shared::is_there;
use crate::subnets::{PendingSubnet, SubnetDecision};
use crate::view::View;

/// How long a node waits for another node to grant or withdraw a pending claim.
const RIVAL_SPAN_MAX: Span = Span::secs(3);
const LOOK_SPAN: Span = Span::millis(50);
/// For each of the reads and the write.
const QUORUM_SPAN_MAX: Span = Span::secs(6);
const CLAIMS_MAX: usize = 256;

/// For each name, the latest bundle that was granted it. The name belongs to the system of that bundle.
pub struct Owners<'a> {
    objects: &'a Objects,
    declared: &'a Declared,
}

impl<'a> Owners<'a> {
    pub fn of(&self, name: &ClaimedName) -> Option<&'a Descriptor> {
        let granted = self.declared.by(name)?.iter().filter_map(|(id, it)| {
            Some(((self.objects.get::<Claim>(&id.to_string())?.epoch, id), it))
        });
        granted.max_by_key(|(order, _)| *order).map(|(_, it)| &**it)
    }

    /// Whether requests for the name may go to this bundle.
    pub fn allow(&self, name: &ClaimedName, bundle: &Descriptor) -> bool {
        let is_own = |other: &Descriptor| other.system.name == bundle.system.name;
        // Most names have no rival, and need no look at the claims.
        self.declared.by(name).is_none_or(|all| all.values().all(|it| is_own(it)))
            || self.of(name).is_none_or(is_own)
    }

    /// What a bundle declares and other systems own, in sentences, with those owners.
    pub fn conflicts(&self, bundle: &Descriptor) -> Vec<(&'a Descriptor, String)> {
        let taken = bundle.names.iter().filter(|name| !self.allow(name, bundle));
        let described = taken.filter_map(|name| {
            let (owner, own) = (self.of(name)?, &bundle.system.name);
            Some((owner, format!("{name} belongs to {}, not to {own}", owner.system.name)))
        });
        described.collect()
    }
}

impl View {
    pub const fn owners(&self) -> Owners<'_> {
        Owners { objects: &self.objects, declared: &self.declared }
    }
}

impl Node {
    pub(crate) fn begin_claim(
        &mut self,
        (client, id): (ClientHandle, RequestId),
        subject: Claimed,
    ) -> Option<Reply> {
        if self.claims.len() >= CLAIMS_MAX || self.claims.contains_key(&id) {
            return Some(Reply::Refused(Refusal::Busy { waiting: self.claims.len() }));
        }
        let refused = self.refuses_changes();
        let refused = refused.or_else(|| self.reads.begin(&mut self.shared, Reader::Claim(id)));
        if refused.is_none() {
            let (stage, until) = (ClaimingStage::Reading, self.shared.now.time + QUORUM_SPAN_MAX);
            self.claims.insert(id, Claiming { client, subject, stage, until, due: until });
        }
        refused
    }

    /// The read or the write that a claim has waited for is done.
    pub(crate) fn continue_claim(&mut self, id: RequestId) {
        let Some(claiming) = self.claims.get(&id).copied() else { return };
        let next = match claiming.stage {
            ClaimingStage::Reading => self.write_pending(id, claiming),
            ClaimingStage::Writing(pending) => {
                match self.reads.begin(&mut self.shared, Reader::Claim(id)) {
                    Some(refused) => Err(refused),
                    None => Ok(Some((ClaimingStage::ReadingRivals(pending), QUORUM_SPAN_MAX))),
                }
            }
            ClaimingStage::ReadingRivals(pending) => {
                Ok(Some((ClaimingStage::Waiting(pending), RIVAL_SPAN_MAX)))
            }
            ClaimingStage::Waiting(_) => return,
        };
        match next {
            Ok(Some((stage, span))) => {
                let until = self.shared.now.time + span;
                self.claims.insert(id, Claiming { stage, until, due: until, ..claiming });
                self.look_at_claim(id);
            }
            Ok(None) => self.end_claim(id, None),
            Err(reply) => self.end_claim(id, Some(reply)),
        }
    }

    pub(crate) fn claims_due(&self) -> Time {
        self.claims.values().map(|it| it.due).min().unwrap_or(Time::NEVER)
    }

    pub(crate) fn tick_claims(&mut self) {
        let due = self.claims.iter().filter(|(_, it)| it.due <= self.shared.now.time);
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.look_at_claim(id);
        }
    }

    /// Removes the pending claims that nobody works on.
    pub(crate) fn remove_dead_claims(&mut self) {
        let is_dead = |(name, it): &(&str, PendingClaim)| match it.node == self.shared.me {
            true => !name.parse().is_ok_and(|id| self.claims.contains_key(&id)),
            false => self.may_tidy() && self.is_claim_alive(it) != Some(true),
        };
        let dead = self.shared.cluster.objects.iter().filter(is_dead);
        let dead: Vec<String> = dead.map(|(name, _)| name.to_owned()).collect();
        if self.refuses_changes().is_none() {
            dead.iter().for_each(|name| self.remove_object::<PendingClaim>(name));
        }
    }

    /// `None` if its node is unknown here.
    fn is_claim_alive(&self, claim: &PendingClaim) -> Option<bool> {
        let member = self.shared.membership.member(&claim.node)?;
        Some(member.generation.number <= claim.generation && is_there(member.status()))
    }

    fn check_free(&self, bundle: BundleId, takes_over: bool) -> Result<&Descriptor, Reply> {
        let cluster = &self.shared.cluster;
        let descriptor =
            cluster.descriptor(&bundle).ok_or(Reply::Refused(Refusal::NotLoaded(bundle)))?;
        let conflicts = self.owners().conflicts(descriptor);
        let sentences: Vec<String> = conflicts.into_iter().map(|(_, sentence)| sentence).collect();
        match sentences.is_empty() || takes_over {
            true => Ok(descriptor),
            false => Err(Reply::Refused(Refusal::NameTaken(sentences.join("\n")))),
        }
    }

    const fn owners(&self) -> Owners<'_> {
        Owners { objects: &self.shared.cluster.objects, declared: &self.shared.cluster.declared }
    }

    fn write_pending(
        &mut self,
        id: RequestId,
        Claiming { client, subject, .. }: Claiming,
    ) -> Result<Option<(ClaimingStage, Span)>, Reply> {
        self.refuses_changes().map_or(Ok(()), Err)?;
        let pending = match subject {
            Claimed::Names { bundle, takes_over } => {
                self.write_pending_names((client, id), (bundle, takes_over))?
            }
            Claimed::Subnet { node, subnets } => {
                Some(Pending::Subnet(self.write_pending_subnet(id, node, subnets)?))
            }
        };
        Ok(pending.map(|it| (ClaimingStage::Writing(it), QUORUM_SPAN_MAX)))
    }

    /// The epoch is above those of pending claims too: if a node that counts as down grants its claim
    /// after all, it loses.
    fn write_pending_names(
        &mut self,
        (client, id): (ClientHandle, RequestId),
        (bundle, takes_over): (BundleId, bool),
    ) -> Result<Option<Pending>, Reply> {
        self.check_free(bundle, takes_over)?;
        let objects = &self.shared.cluster.objects;
        let epoch = self.next_claim_epoch(id);
        if takes_over {
            self.grant((client, id), bundle, epoch);
            return Ok(None);
        }
        // Its node may not have put it on a quorum, so it is written again.
        let epoch = objects.get::<Claim>(&bundle.to_string()).map_or(epoch, |it| it.epoch);
        let (node, generation) = (self.shared.me, self.shared.membership.generation().number);
        let value = Some(codec::encode(&PendingClaim { bundle, node, generation, epoch }));
        let change = self.set_object(id, PendingClaim::KIND, &id.to_string(), value);
        let change = change.map_err(Reply::Refused)?;
        self.confirm(change, Purpose::Claim(id));
        Ok(Some(Pending::Names { bundle, epoch }))
    }

    fn next_claim_epoch(&self, id: RequestId) -> u64 {
        let (objects, own) = (&self.shared.cluster.objects, id.to_string());
        let pending = objects.iter::<PendingClaim>().filter(|(name, _)| *name != own);
        let granted = objects.iter::<Claim>().map(|(_, it)| it.epoch);
        granted.chain(pending.map(|(_, it)| it.epoch)).max().unwrap_or(0).saturating_add(1)
    }

    fn look_at_claim(&mut self, id: RequestId) {
        let (claiming, now) = (self.claims[&id], self.shared.now.time);
        match claiming.stage {
            ClaimingStage::Waiting(Pending::Names { bundle, epoch }) => {
                self.look_at_names(id, claiming, (bundle, epoch));
            }
            _ if claiming.until <= now => {
                self.end_claim(id, Some(Reply::Refused(Refusal::QuorumSilent)));
            }
            ClaimingStage::Waiting(Pending::Subnet(name)) => {
                match self.decide_subnet((claiming.client, id), name) {
                    SubnetDecision::Ended(reply) => self.end_claim(id, reply),
                    SubnetDecision::Contested(number) if claiming.until <= now + LOOK_SPAN => {
                        self.end_claim(id, Some(Reply::Refused(Refusal::SubnetContested(number))));
                    }
                    SubnetDecision::Contested(_) => {
                        self.claims.insert(id, Claiming { due: now + LOOK_SPAN, ..claiming });
                    }
                }
            }
            _ => {}
        }
    }

    /// Of two pending claims that know each other, the one with the higher bundle id gives up.
    fn look_at_names(
        &mut self,
        id: RequestId,
        claiming: Claiming,
        (bundle, epoch): (BundleId, u64),
    ) {
        let (Claiming { client, until, .. }, now) = (claiming, self.shared.now.time);
        // Others may have taken this node for down, and ignored its claim.
        let pending = self.shared.cluster.objects.get::<PendingClaim>(&id.to_string());
        if pending.is_none_or(|it| self.is_claim_alive(&it) != Some(true)) {
            return self.end_claim(id, Some(Reply::Refused(Refusal::QuorumSilent)));
        }
        match self.check_free(bundle, false).map(|it| self.find_rival(it)) {
            Err(reply) => self.end_claim(id, Some(reply)),
            Ok(Some((rival, refusal))) if rival < bundle || until <= now => {
                self.end_claim(id, Some(Reply::Refused(refusal)));
            }
            Ok(Some(_)) => {
                self.claims.insert(id, Claiming { due: now + LOOK_SPAN, ..claiming });
            }
            Ok(None) => {
                self.grant((client, id), bundle, epoch);
                self.end_claim(id, None);
            }
        }
    }

    /// The first bundle of another system with a pending claim to a free name of this bundle.
    fn find_rival(&self, own: &Descriptor) -> Option<(BundleId, Refusal)> {
        let (cluster, owners) = (&self.shared.cluster, self.owners());
        let pending = cluster.objects.iter::<PendingClaim>().map(|(_, it)| it);
        let rivals = pending.filter(|it| self.is_claim_alive(it) != Some(false)).filter_map(|it| {
            let other =
                cluster.descriptor(&it.bundle).filter(|it| it.system.name != own.system.name)?;
            let name =
                other.names.iter().find(|it| own.names.contains(it) && owners.of(it).is_none())?;
            let reason = format!("{name} is being claimed by {}", other.system.name);
            Some((it.bundle, Refusal::NameTaken(reason)))
        });
        rivals.min_by_key(|(bundle, _)| *bundle)
    }

    /// The client gets its answer when a quorum has the claim.
    fn grant(&mut self, (client, id): (ClientHandle, RequestId), bundle: BundleId, epoch: u64) {
        let value = Some(codec::encode(&Claim { epoch }));
        let reply = self.change((client, id), ("claim its names".to_owned(), None), |node| {
            node.set_object(id, Claim::KIND, &bundle.to_string(), value)
        });
        reply.into_iter().for_each(|reply| self.shared.reply(client, id, reply));
    }

    /// A node that knows the removal of the pending claim also knows the grant before it.
    fn end_claim(&mut self, id: RequestId, reply: Option<Reply>) {
        let Some(Claiming { client, stage, .. }) = self.claims.remove(&id) else { return };
        match stage {
            ClaimingStage::Writing(Pending::Subnet(name))
            | ClaimingStage::ReadingRivals(Pending::Subnet(name))
            | ClaimingStage::Waiting(Pending::Subnet(name)) => {
                self.remove_object::<PendingSubnet>(&name.to_string());
            }
            _ => self.remove_object::<PendingClaim>(&id.to_string()),
        }
        reply.into_iter().for_each(|reply| self.shared.reply(client, id, reply));
    }
}
