//! Checks that deployments are all-or-nothing and start services in dependency order. Also checks
//! that no two projects reserve the same cluster-wide name, and that a crash never leaves a stale
//! reservation behind.

use conduct_model::runtime::ExitStatus;
use conduct_model::{BundleId, InstanceId, RequestId, SortedMap, SortedSet};
use conduct_node::{
    Apply, ApplyKind, ApplyResult, ApplyStage, Decision, EventKind, PendingClaim, Reply, Secret,
    Verdict, View,
};

use super::instances::BACKOFF_MAX;
use super::rules::Rules;
use crate::fact::Fact;
use crate::history::Request;
use crate::projects::{SERVICES, secret, system};
use crate::time::secs;
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("every deployment results in the new or the old release", AllOrNothing::default());
    rules.always("release numbers are unique", UniqueNumbers);
    rules.always("a container has one node and one spec", OneContainer::default());
    rules.always("a service starts after its dependencies", DependencyOrder::default());
    rules.after_faults("every deployment finishes", |_| secs(75), check_deployments_complete);
    rules.always("a name is granted to one system", OneOwner::default());
    rules.after_faults("no claim stays pending", |_| secs(40), check_no_pending_claim);
}

#[derive(Default)]
struct OneContainer(SortedMap<InstanceId, (usize, BundleId)>);

impl Checker for OneContainer {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Forked(id) = fact else { return None };
        let instance = world.instance(node, *id)?;
        let container = instance.replica?.container;
        let first = *self.0.entry(container).or_insert((node, instance.bundle));
        world
            .counted(first != (node, instance.bundle))
            .then(|| format!("{id} continues the container {container} of another node or spec"))
    }
}

#[derive(Default)]
struct AllOrNothing {
    /// Release numbers of the deployments that a scheduler reported as successful. Some may be
    /// missing from the cluster's own history, because the scheduler can be replaced before its
    /// result reaches a quorum.
    succeeded: SortedSet<u64>,
    /// Release numbers that failed without a rollback.
    failed: SortedSet<u64>,
}

impl Checker for AllOrNothing {
    fn on_fact(&mut self, _: &World, _: usize, fact: &Fact<'_>) -> Option<String> {
        if let Fact::Published(event) = fact
            && let EventKind::Scheduling(Decision::Apply { number, stage, .. }) = &event.kind
        {
            match **stage {
                ApplyStage::Ended(ApplyResult::Succeeded) => _ = self.succeeded.insert(*number),
                ApplyStage::Ended(ApplyResult::Failed(_)) => _ = self.failed.insert(*number),
                _ => {}
            }
        }
        None
    }

    fn on_tick(&mut self, world: &World) -> Option<String> {
        if world.history.applies.is_empty() || !world.ticks.is_multiple_of(10) {
            return None;
        }
        let view = world.view((world.ticks / 10) as usize % world.machines.len())?;
        self.check(world, &view, false).or_else(|| check_automatic_rollbacks(&view))
    }

    fn finish(&mut self, world: &World) -> Option<String> {
        world.history.applies.first()?;
        let core = world
            .recovery
            .as_ref()
            .map_or_else(|| world.remaining_nodes(), |recovery| recovery.healed.clone());
        core.into_iter().find_map(|node| self.check(world, &world.view(node)?, true))
    }
}

impl AllOrNothing {
    /// Returns whether deployment `number` has no release to roll back to, because none has
    /// started its services since the project was created or taken down.
    fn is_first(&self, world: &World, view: &View, number: u64) -> bool {
        let applies = view.objects.applies(&system());
        let last_success = applies
            .succeeded()
            .filter(|(_, apply)| apply.changes_definition || apply.kind == ApplyKind::Start)
            .filter(|(_, apply)| {
                apply.services.is_empty() || apply.services.values().any(|spec| !spec.is_stopped)
            })
            .map(|(id, _)| id.number)
            .find(|last| *last < number);
        last_success.is_none_or(|last| {
            world.history.applies.iter().any(|(_, apply)| {
                apply.services.is_empty()
                    && (last..number).contains(&apply.number)
                    && (apply.number == last || self.succeeded.contains(&apply.number))
            })
        })
    }

    /// Checks that a finished deployment left the project entirely on the new or the old release.
    ///
    /// Replica counts are always checked, because they are stored together with the deployment's
    /// result. The project's secret is replicated separately and may arrive later, so it is checked
    /// only if `with_secret` is set.
    fn check(&self, world: &World, view: &View, with_secret: bool) -> Option<String> {
        let project = view.projects.get(&system())?;
        let ApplyStage::Ended(result) = &project.stage else { return None };
        let submitted = &world.history.applies;
        let position = |id: RequestId| submitted.iter().position(|(request, _)| *request == id);
        // A failed scale, stop, start or restart is not rolled back. It leaves the replica counts
        // open, but never changes what a service runs.
        let mut has_exact_scales = true;
        let candidates: Vec<Option<&Apply>> = match result {
            ApplyResult::Failed(_)
                if !submitted[position(project.apply.request)?].1.changes_definition =>
            {
                has_exact_scales = false;
                vec![Some(&submitted[position(project.apply.request)?].1)]
            }
            ApplyResult::Succeeded => vec![Some(&submitted[position(project.apply.request)?].1)],
            ApplyResult::RolledBack(_) => {
                let applies = view.objects.applies(&system());
                let last_success = applies.succeeded().find(|(id, _)| **id < project.apply);
                let last_success = last_success.and_then(|(id, _)| position(id.request));
                let later = submitted[last_success.unwrap_or(0)..].iter().map(|(_, apply)| apply);
                has_exact_scales = !later
                    .clone()
                    .any(|apply| !apply.changes_definition && self.failed.contains(&apply.number));
                let later = later.filter(|apply| self.succeeded.contains(&apply.number)).map(Some);
                later.chain(last_success.is_none().then_some(None)).collect()
            }
            ApplyResult::Failed(_) if self.is_first(world, view, project.apply.number) => {
                let scaled = project.releases.iter().filter(|(_, planned)| planned.scale > 0);
                let mut services = scaled
                    .map(|(release, _)| &world.history.bundles[release])
                    .filter(|bundle| bundle.behavior.exits.is_none());
                let mut names = SortedSet::new();
                let duplicate =
                    services.find(|bundle| !names.insert(bundle.descriptor.name.clone()))?;
                return Some(format!("{} runs two releases", duplicate.descriptor.name));
            }
            ApplyResult::Failed(_) | ApplyResult::Superseded => {
                return Some(format!("deployment {} finished as {result:?}", project.apply.number));
            }
        };

        let mut running: SortedMap<&str, Vec<(BundleId, u32)>> = SortedMap::new();
        for (release, planned) in project.releases.iter().filter(|(_, planned)| planned.scale > 0) {
            let service = world.history.bundles[release].descriptor.service()?;
            running.entry(service).or_default().push((*release, planned.scale));
        }

        let version = view.objects.version::<Secret>(&secret().to_string());
        // A scale request from a client overrides the project's scale.
        let is_scaled_by_client = |release| {
            let mut operations =
                world.history.operations.iter().filter(|operation| operation.bundle == release);
            operations.any(|operation| {
                matches!(operation.request, Request::Scale(_) | Request::Offset(_))
            })
        };
        let is_fully_applied = |apply: &Option<&Apply>| {
            let services = || apply.iter().flat_map(|apply| &apply.services);
            let is_operation =
                apply.is_some_and(|apply| apply.kind.is_operation() && apply.inherits.is_none());
            let wanted = apply.and_then(|apply| apply.secrets.values().next());
            running.keys().all(|name| services().any(|service| service.0 == name))
                && services().all(|(name, service)| match running.get(name.as_str()) {
                    found
                        if !has_exact_scales && !service.is_kept
                            || service.is_kept && is_operation =>
                    {
                        found.is_none_or(|releases| {
                            releases.iter().all(|(release, _)| *release == service.release)
                        })
                    }
                    found if service.is_kept => found.is_none_or(|releases| releases.len() == 1),
                    None => service.scale() == 0 || is_scaled_by_client(service.release),
                    found => found == Some(&vec![(service.release, service.scale())]),
                })
                && (!with_secret || wanted.is_none() || version.as_ref() == wanted)
        };

        world.counted(!candidates.iter().any(is_fully_applied)).then(|| {
            let number = project.apply.number;
            format!(
                "deployment {number} finished as {result:?}, with {running:?} and secret \
                 version {version:?}"
            )
        })
    }
}

/// Checks that an automatic rollback succeeds at most once, and only for a release that has failed
/// monitoring. It must restore that release's services, and leave those of later releases alone.
fn check_automatic_rollbacks(view: &View) -> Option<String> {
    let applies = view.objects.applies(&system());
    let succeeded: Vec<_> = applies.succeeded().map(|(_, apply)| apply).collect();
    let find = |number| succeeded.iter().copied().find(|apply| apply.number == number);
    succeeded.iter().find_map(|rollback| {
        let ApplyKind::Rollback(to) = rollback.kind else { return None };
        let failed = find(rollback.reverts?)?;
        let target = find(to)?;
        let latest = find(rollback.number - 1)?;
        let is_correct = |(name, _): &(&str, &[&str])| {
            let spec = |apply: &Apply| apply.services.get(*name).map(|service| service.release);
            let is_replaced = (failed.number..rollback.number)
                .filter_map(find)
                .filter(|later| {
                    let mut undone = (later.number + 1..rollback.number).filter_map(find);
                    !undone.any(|undo| {
                        undo.reverts
                            .is_some_and(|first| failed.number < first && first <= later.number)
                    })
                })
                .any(|later| spec(later) != spec(failed));
            spec(rollback) == spec(if is_replaced { latest } else { target })
        };

        let is_valid = matches!(failed.verdict.as_ref()?.1, Verdict::Failed { .. })
            && failed.rolls_back
            && failed.reverts.is_none()
            && succeeded.iter().filter(|other| other.reverts == rollback.reverts).count() == 1
            && SERVICES.iter().all(is_correct);
        (!is_valid).then(|| format!("{rollback:?} is not a valid rollback of {failed:?}"))
    })
}

/// Checks that no two releases with the same number get a result. Numbers restart after a purge.
struct UniqueNumbers;

impl Checker for UniqueNumbers {
    fn on_tick(&mut self, world: &World) -> Option<String> {
        if world.history.applies.is_empty() || !world.ticks.is_multiple_of(10) {
            return None;
        }
        let view = world.view((world.ticks / 10) as usize % world.machines.len())?;
        let known = view.objects.applies(&system()).0;
        let mut numbers = SortedSet::new();
        for (request, apply) in &world.history.applies {
            let has_result =
                known.iter().any(|(id, known)| id.request == *request && known.finished.is_some());
            if apply.kind == ApplyKind::Purge {
                numbers.clear();
            } else if has_result && world.counted(!numbers.insert(apply.number)) {
                return Some(format!("two releases have the number {}", apply.number));
            }
        }
        None
    }
}

/// Checks that a deployment starts a service only after its dependencies are ready. A job counts as
/// ready once it has completed, and any other dependency once it has a ready instance.
#[derive(Default)]
struct DependencyOrder {
    started: SortedSet<BundleId>,
    served: SortedSet<BundleId>,
}

impl Checker for DependencyOrder {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let (Fact::Forked(id) | Fact::Ready(id) | Fact::Exited(id, _)) = fact else { return None };
        world.history.applies.first()?;
        let release = world.instance(node, *id)?.bundle;
        let service = world.history.bundles[&release].descriptor.service()?;
        let is_job = world.history.bundles[&release].behavior.exits.is_some();

        match fact {
            Fact::Ready(_) if !is_job => _ = self.served.insert(release),
            Fact::Exited(_, exit) if is_job && exit.status == ExitStatus::Code(0) => {
                self.served.insert(release);
            }
            Fact::Forked(_) if self.started.insert(release) => {
                let (_, needs) = SERVICES.iter().find(|(name, _)| *name == service)?;
                let is_in_order = |(_, apply): &(RequestId, Apply)| {
                    let mut needed =
                        needs.iter().filter_map(|dependency| apply.services.get(*dependency));
                    apply.services.get(service).is_some_and(|planned| planned.release == release)
                        && needed.all(|dependency| {
                            dependency.is_kept
                                || dependency.scale() == 0
                                || self.served.contains(&dependency.release)
                        })
                };
                return world
                    .counted(!world.history.applies.iter().any(is_in_order))
                    .then(|| format!("{service} {} starts before {needs:?}", release.short()));
            }
            _ => {}
        }
        None
    }
}

/// Checks that every deployment has a result and that exactly the project's desired instances are
/// running.
fn check_deployments_complete(world: &World, recovery: &Recovery) -> Option<String> {
    world.history.applies.first()?;
    let view = world.view(*recovery.healed.first()?)?;
    let project = view.projects.get(&system());
    let applies = view.objects.applies(&system());
    world.count_check();
    if let Some((id, _)) = applies.0.iter().find(|(_, apply)| apply.finished.is_none()) {
        return Some(format!("deployment {} has no result: {project:?}", id.number));
    }
    if applies.is_purged() {
        return Some("the records of a removed project were not deleted".to_owned());
    }

    let is_drained = |node| world.history.may_be_drained(node, world.now, secs(0));
    if recovery.healed != world.remaining_nodes() || world.all_nodes().into_iter().any(is_drained) {
        return None;
    }

    let releases = world
        .history
        .bundles
        .iter()
        .filter(|(_, bundle)| bundle.descriptor.system.name == system());
    releases.filter(|(id, _)| !world.is_lost(**id)).find_map(|(id, bundle)| {
        let wanted = view.bundles.get(id).map_or(0, |known| known.remaining_scale()) as usize;
        let running = world.running_of(*id).filter(|(id, _)| !world.moving.contains(id)).count();
        // A failed first deployment leaves its broken service in a crash loop, which is retried only
        // every few minutes.
        let is_broken = !bundle.behavior.is_reliable()
            && project.is_some_and(|project| !project.has_served)
            && view.bundles.get(id).is_some_and(|known| known.is_crash_loop);
        let is_backing_off =
            is_broken || world.failed_at(*id).is_some_and(|at| world.now.since(at) < BACKOFF_MAX);
        let is_moving = world.running_of(*id).any(|(id, _)| world.moving.contains(&id));
        (running > wanted || running < wanted && !is_backing_off && !is_moving).then(|| {
            format!(
                "{running} instances of {} {} are running, expected {wanted}",
                bundle.descriptor.name,
                id.short()
            )
        })
    })
}

/// Checks that when several requests try to reserve the same cluster-wide name, at most one
/// succeeds.
#[derive(Default)]
struct OneOwner {
    completed: SortedSet<usize>,
    granted: Vec<BundleId>,
}

impl Checker for OneOwner {
    fn on_tick(&mut self, world: &World) -> Option<String> {
        for (number, claim) in world.history.claims.iter().enumerate() {
            let Some(reply) = world.clients.reply_to(claim.client) else { continue };
            if self.completed.insert(number) && matches!(reply, Reply::Acknowledged { .. }) {
                world.count_check();
                let names = |bundle| &world.history.bundles[bundle].descriptor.names;
                if self.granted.iter().any(|granted| names(granted) == names(&claim.bundle)) {
                    return Some(format!("{} was granted twice", names(&claim.bundle)[0]));
                }
                self.granted.push(claim.bundle);
            }
        }
        None
    }
}

fn check_no_pending_claim(world: &World, recovery: &Recovery) -> Option<String> {
    world.history.claims.first().filter(|_| recovery.healed == world.remaining_nodes())?;
    let view = world.view(*recovery.healed.first()?)?;
    world.count_check();
    let (_, claim) = view.objects.iter::<PendingClaim>().next()?;
    Some(format!("{claim:?}"))
}
