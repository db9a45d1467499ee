//! Every apply ends as the new or the old project, and its services start in the order of their
//! dependencies. A name belongs to one system, and a crash blocks none.

use conduct_model::runtime::ExitStatus;
use conduct_model::{BundleId, RequestId, SortedMap, SortedSet};
use conduct_node::{
    Apply, ApplyResult, ApplyStage, Decision, EventKind, PendingClaim, Reply, Secret, View,
};

use super::instances::BACK_OFF_MAX;
use super::rules::Rules;
use crate::fact::Fact;
use crate::history::Request;
use crate::projects::{SERVICES, secret, system};
use crate::time::secs;
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("every apply ends as the new or the old project", AllOrNothing::default());
    rules.always("a service starts after those that it depends on", InOrder::default());
    rules.after_faults("every apply ends", |_| secs(75), unfinished);
    rules.always("a name is granted to one system", OneOwner::default());
    rules.after_faults("no claim stays pending", |_| secs(40), pending_claim);
}

#[derive(Default)]
struct AllOrNothing {
    /// The numbers of the applies that an owner has called a success. It may have lost its post before
    /// a quorum knew that.
    succeeded: SortedSet<u64>,
}

impl Checker for AllOrNothing {
    fn fact(&mut self, _: &World, _: usize, fact: &Fact<'_>) -> Option<String> {
        if let Fact::Published(event) = fact
            && let EventKind::Scheduling(Decision::Apply { number, stage, .. }) = &event.kind
            && **stage == ApplyStage::Ended(ApplyResult::Succeeded)
        {
            self.succeeded.insert(*number);
        }
        None
    }

    fn look(&mut self, world: &World) -> Option<String> {
        if world.history.applies.is_empty() || !world.looks.is_multiple_of(10) {
            return None;
        }
        let view = world.view((world.looks / 10) as usize % world.machines.len())?;
        self.check(world, &view, false)
    }

    fn finish(&mut self, world: &World) -> Option<String> {
        world.history.applies.first()?;
        let core = world.recovery.as_ref().map_or_else(|| world.staying(), |it| it.core.clone());
        core.into_iter().find_map(|node| self.check(world, &world.view(node)?, true))
    }
}

impl AllOrNothing {
    /// The scales are in one record with the result. The secret is in another, so it may arrive later.
    fn check(&self, world: &World, view: &View, with_secret: bool) -> Option<String> {
        let project = view.projects.get(&system())?;
        let ApplyStage::Ended(result) = &project.stage else { return None };
        let asked = &world.history.applies;
        let position = |id: RequestId| asked.iter().position(|(it, _)| *it == id);
        let candidates: Vec<Option<&Apply>> = match result {
            ApplyResult::Succeeded => vec![Some(&asked[position(project.apply.request)?].1)],
            ApplyResult::RolledBack(_) => {
                let applies = view.objects.applies(&system());
                let sure = applies.succeeded().find(|(id, _)| **id < project.apply);
                let sure = sure.and_then(|(id, _)| position(id.request));
                let later = asked[sure.unwrap_or(0)..].iter().map(|(_, it)| it);
                let later = later.filter(|it| self.succeeded.contains(&it.number)).map(Some);
                later.chain(sure.is_none().then_some(None)).collect()
            }
            ApplyResult::Failed(_) | ApplyResult::Superseded => {
                return Some(format!("apply {} has ended as {result:?}", project.apply.number));
            }
        };
        let mut running: SortedMap<&str, Vec<(BundleId, u32)>> = SortedMap::new();
        for (release, planned) in project.releases.iter().filter(|(_, it)| it.scale > 0) {
            let service = world.history.bundles[release].descriptor.service()?;
            running.entry(service).or_default().push((*release, planned.scale));
        }
        let version = view.objects.version::<Secret>(&secret().to_string());
        // Then the project forgets its own scale.
        let is_scaled_by_client = |release| {
            let mut operations = world.history.operations.iter().filter(|it| it.bundle == release);
            operations.any(|it| matches!(it.request, Request::Scale(_) | Request::Offset(_)))
        };
        let is_whole = |apply: &Option<&Apply>| {
            let services = || apply.iter().flat_map(|it| &it.services);
            let wanted = apply.and_then(|it| it.secrets.values().next());
            running.keys().all(|name| services().any(|it| it.0 == name))
                && services().all(|(name, it)| match running.get(name.as_str()) {
                    found if it.is_kept => found.is_none_or(|it| it.len() == 1),
                    None => it.replicas == 0 || is_scaled_by_client(it.release),
                    found => found == Some(&vec![(it.release, it.replicas)]),
                })
                && (!with_secret || wanted.is_none() || version.as_ref() == wanted)
        };
        (!candidates.iter().any(is_whole)).then(|| {
            let number = project.apply.number;
            format!("apply {number} has ended as {result:?}, with {running:?} and the secret {version:?}")
        })
    }
}

/// The first process of a release comes after a ready instance, or the completed job, of each release
/// that it is applied with.
#[derive(Default)]
struct InOrder {
    started: SortedSet<BundleId>,
    served: SortedSet<BundleId>,
}

impl Checker for InOrder {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let (Fact::Forked(id) | Fact::Ready(id) | Fact::Ended(id, _)) = fact else { return None };
        world.history.applies.first()?;
        let release = world.instance(node, *id)?.bundle;
        let service = world.history.bundles[&release].descriptor.service()?;
        let is_job = world.history.bundles[&release].program.exits.is_some();
        match fact {
            Fact::Ready(_) if !is_job => _ = self.served.insert(release),
            Fact::Ended(_, exit) if is_job && exit.status == ExitStatus::Code(0) => {
                self.served.insert(release);
            }
            Fact::Forked(_) if self.started.insert(release) => {
                let (_, needs) = SERVICES.iter().find(|(name, _)| *name == service)?;
                let is_in_order = |(_, apply): &(RequestId, Apply)| {
                    let mut needed = needs.iter().filter_map(|it| apply.services.get(*it));
                    apply.services.get(service).is_some_and(|it| it.release == release)
                        && needed.all(|it| it.is_kept || self.served.contains(&it.release))
                };
                return (!world.history.applies.iter().any(is_in_order))
                    .then(|| format!("{service} {} starts before {needs:?}", release.short()));
            }
            _ => {}
        }
        None
    }
}

/// Every apply has a result, and then exactly the instances of the project's releases run.
fn unfinished(world: &World, recovery: &Recovery) -> Option<String> {
    world.history.applies.first()?;
    let view = world.view(*recovery.core.first()?)?;
    let (project, applies) = (view.projects.get(&system()), view.objects.applies(&system()));
    if let Some((id, _)) = applies.0.iter().find(|(_, it)| it.ended.is_none()) {
        return Some(format!("apply {} has no result: {project:?}", id.number));
    }
    if applies.is_down() {
        return Some("the records of a removed project stay".to_owned());
    }
    let is_drained = |node| world.history.may_be_drained(node, world.now, secs(0));
    if recovery.core != world.staying() || world.everyone().into_iter().any(is_drained) {
        return None;
    }
    let releases =
        world.history.bundles.iter().filter(|(_, it)| it.descriptor.system.name == system());
    releases.filter(|(id, _)| !world.is_lost(**id)).find_map(|(id, it)| {
        let wanted = view.bundles.get(id).map_or(0, |it| it.wanted()) as usize;
        let running = world.running_of(*id).filter(|(id, _)| !world.moving.contains(id)).count();
        let is_backing_off =
            world.failed_at(*id).is_some_and(|at| world.now.since(at) < BACK_OFF_MAX);
        let is_moving = world.running_of(*id).any(|(id, _)| world.moving.contains(&id));
        (running > wanted || running < wanted && !is_backing_off && !is_moving).then(|| {
            format!("{running} of {} {} run, not {wanted}", it.descriptor.name, id.short())
        })
    })
}

/// A node that was declared down during its claim may get it acknowledged, and lose the name.
#[derive(Default)]
struct OneOwner {
    answered: SortedSet<usize>,
    granted: Vec<BundleId>,
}

impl Checker for OneOwner {
    fn look(&mut self, world: &World) -> Option<String> {
        for (number, claim) in world.history.claims.iter().enumerate() {
            let Some(reply) = world.clients.reply_to(claim.client) else { continue };
            let is_same_life = world.node(claim.node).is_some_and(|it| it.uid() == claim.uid);
            if self.answered.insert(number)
                && matches!(reply, Reply::Acknowledged { .. })
                && is_same_life
            {
                let names = |bundle| &world.history.bundles[bundle].descriptor.names;
                if self.granted.iter().any(|it| names(it) == names(&claim.bundle)) {
                    return Some(format!("{} was granted twice", names(&claim.bundle)[0]));
                }
                self.granted.push(claim.bundle);
            }
        }
        None
    }
}

fn pending_claim(world: &World, recovery: &Recovery) -> Option<String> {
    world.history.claims.first().filter(|_| recovery.core == world.staying())?;
    let view = world.view(*recovery.core.first()?)?;
    let (_, claim) = view.objects.iter::<PendingClaim>().next()?;
    Some(format!("{claim:?}"))
}
