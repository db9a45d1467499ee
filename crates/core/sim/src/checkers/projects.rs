//! Checks that deployments are all-or-nothing and start services in dependency order. Also checks
//! that no two projects reserve the same cluster-wide name, and that a crash never leaves a stale
//! reservation behind.

use conduct_model::runtime::ExitStatus;
use conduct_model::{InstanceId, RequestId, SortedMap, SortedSet, SpecId};
use conduct_node::{
    Decision, DeploymentResult, DeploymentStage, EventKind, PendingClaim, Release, ReleaseKind,
    Reply, Secret, Verdict, View,
};

use super::instances::BACKOFF_MAX;
use super::rules::Rules;
use crate::fact::Fact;
use crate::history::Request;
use crate::projects::{SERVICES, project_name, secret};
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
struct OneContainer(SortedMap<InstanceId, (usize, SpecId)>);

impl Checker for OneContainer {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Forked(id) = fact else { return None };
        let instance = world.instance(node, *id)?;
        let container = instance.replica?.container;
        let first = *self.0.entry(container).or_insert((node, instance.spec));
        world
            .counted(first != (node, instance.spec))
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
            && let EventKind::Scheduling(Decision::Deployment { project, number, stage, .. }) =
                &event.kind
            && *project == project_name()
        {
            match **stage {
                DeploymentStage::Ended(DeploymentResult::Succeeded) => {
                    _ = self.succeeded.insert(*number);
                }
                DeploymentStage::Ended(DeploymentResult::Failed(_)) => {
                    _ = self.failed.insert(*number);
                }
                _ => {}
            }
        }
        None
    }

    fn on_tick(&mut self, world: &World) -> Option<String> {
        if world.history.releases.is_empty() || !world.ticks.is_multiple_of(10) {
            return None;
        }
        let view = world.view((world.ticks / 10) as usize % world.machines.len())?;
        self.check(world, &view, false).or_else(|| check_automatic_rollbacks(&view))
    }

    fn finish(&mut self, world: &World) -> Option<String> {
        world.history.releases.first()?;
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
        let releases = view.objects.releases(&project_name());
        let last_success = releases
            .succeeded()
            .filter(|(_, release)| release.changes_definition || release.kind == ReleaseKind::Start)
            .filter(|(_, release)| {
                release.services.is_empty()
                    || release.services.values().any(|builder| !builder.is_stopped)
            })
            .map(|(id, _)| id.number)
            .find(|last| *last < number);
        last_success.is_none_or(|last| {
            world.history.releases.iter().any(|(_, release)| {
                release.services.is_empty()
                    && (last..number).contains(&release.number)
                    && (release.number == last || self.succeeded.contains(&release.number))
            })
        })
    }

    /// Checks that a finished deployment left the project entirely on the new or the old release.
    ///
    /// Replica counts are always checked, because they are stored together with the deployment's
    /// result. The project's secret is replicated separately and may arrive later, so it is checked
    /// only if `with_secret` is set.
    fn check(&self, world: &World, view: &View, with_secret: bool) -> Option<String> {
        let deployment = view.deployments.get(&project_name())?;
        let DeploymentStage::Ended(result) = &deployment.stage else { return None };
        let submitted = &world.history.releases;
        let assigned = &view.assignments.get(&project_name())?.specs;
        let counts =
            deployment.specs.keys().filter_map(|id| Some((id, assigned.get(id)?.scale?.count)));
        let counts = Vec::from_iter(counts.filter(|(_, count)| *count > 0));
        let position = |id: RequestId| submitted.iter().position(|(request, _)| *request == id);
        // A failed scale, stop, start or restart is not rolled back. It leaves the replica counts
        // open, but never changes what a service runs.
        let mut has_exact_scales = true;
        let candidates: Vec<Option<&Release>> = match result {
            DeploymentResult::Failed(_)
                if !submitted[position(deployment.release.record)?].1.changes_definition =>
            {
                has_exact_scales = false;
                vec![Some(&submitted[position(deployment.release.record)?].1)]
            }
            DeploymentResult::Succeeded => {
                vec![Some(&submitted[position(deployment.release.record)?].1)]
            }
            DeploymentResult::RolledBack(_) => {
                let releases = view.objects.releases(&project_name());
                let last_success = releases.succeeded().find(|(id, _)| **id < deployment.release);
                let last_success = last_success.and_then(|(id, _)| position(id.record));
                let later =
                    submitted[last_success.unwrap_or(0)..].iter().map(|(_, release)| release);
                has_exact_scales = !later.clone().any(|release| {
                    !release.changes_definition && self.failed.contains(&release.number)
                });
                let later =
                    later.filter(|release| self.succeeded.contains(&release.number)).map(Some);
                later.chain(last_success.is_none().then_some(None)).collect()
            }
            DeploymentResult::Failed(_)
                if self.is_first(world, view, deployment.release.number) =>
            {
                let mut services = counts
                    .iter()
                    .map(|(spec_id, _)| &world.history.specs[*spec_id])
                    .filter(|spec| spec.behavior.exits.is_none());
                let mut names = SortedSet::new();
                let duplicate =
                    services.find(|spec| !names.insert(spec.descriptor.name.clone()))?;
                return Some(format!("{} runs two releases", duplicate.descriptor.name));
            }
            DeploymentResult::Failed(_) | DeploymentResult::Superseded => {
                return Some(format!(
                    "deployment {} finished as {result:?}",
                    deployment.release.number
                ));
            }
        };

        // A scale request from a client overrides the project's scale.
        let is_scaled_by_client = |spec_id| {
            let mut operations =
                world.history.operations.iter().filter(|operation| operation.spec == spec_id);
            operations.any(|operation| {
                matches!(operation.request, Request::Scale(_) | Request::Offset(_))
            })
        };
        let mut running: SortedMap<&str, Vec<(SpecId, u32)>> = SortedMap::new();
        for &(spec_id, count) in counts.iter().filter(|(id, _)| !is_scaled_by_client(**id)) {
            let service = world.history.specs[spec_id].descriptor.service()?;
            running.entry(service).or_default().push((*spec_id, count));
        }

        let version = view.objects.version::<Secret>(&secret().to_string());
        let is_fully_applied = |release: &Option<&Release>| {
            let services = || release.iter().flat_map(|release| &release.services);
            let is_operation = release.is_some_and(|release| release.kind.is_operation());
            let wanted = release.and_then(|release| release.secrets.values().next());
            running.keys().all(|name| services().any(|service| service.0 == name))
                && services().all(|(name, service)| match running.get(name.as_str()) {
                    found
                        if !has_exact_scales && !service.is_kept
                            || service.is_kept && is_operation =>
                    {
                        found.is_none_or(|specs| {
                            specs.iter().all(|(spec_id, _)| *spec_id == service.spec)
                        })
                    }
                    found if service.is_kept => found.is_none_or(|specs| specs.len() == 1),
                    None => service.scale() == 0 || is_scaled_by_client(service.spec),
                    found => found == Some(&vec![(service.spec, service.scale())]),
                })
                && (!with_secret || wanted.is_none() || version.as_ref() == wanted)
        };

        world.counted(!candidates.iter().any(is_fully_applied)).then(|| {
            let number = deployment.release.number;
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
    let releases = view.objects.releases(&project_name());
    let succeeded: Vec<_> = releases.succeeded().map(|(_, release)| release).collect();
    let find = |number| succeeded.iter().copied().find(|release| release.number == number);
    succeeded.iter().find_map(|rollback| {
        let ReleaseKind::Rollback(to) = rollback.kind else { return None };
        let failed = find(rollback.reverts?)?;
        let target = find(to)?;
        let latest = find(rollback.number - 1)?;
        let is_correct = |(name, _): &(&str, &[&str])| {
            let builder =
                |release: &Release| release.services.get(*name).map(|service| service.spec);
            let is_replaced = (failed.number..rollback.number)
                .filter_map(find)
                .filter(|later| {
                    let mut undone = (later.number + 1..rollback.number).filter_map(find);
                    !undone.any(|undo| {
                        undo.reverts
                            .is_some_and(|first| failed.number < first && first <= later.number)
                    })
                })
                .any(|later| builder(later) != builder(failed));
            builder(rollback) == builder(if is_replaced { latest } else { target })
        };

        let is_valid = matches!(failed.verdict.as_ref()?.1, Verdict::Failed { .. })
            && failed.rolls_back
            && !matches!(failed.kind, ReleaseKind::Rollback(_))
            && succeeded.iter().filter(|other| other.reverts == rollback.reverts).count() == 1
            && SERVICES.iter().all(is_correct);
        (!is_valid).then(|| format!("{rollback:?} is not a valid rollback of {failed:?}"))
    })
}

/// Checks that no two releases with the same number get a result. Numbers restart after a purge.
struct UniqueNumbers;

impl Checker for UniqueNumbers {
    fn on_tick(&mut self, world: &World) -> Option<String> {
        if world.history.releases.is_empty() || !world.ticks.is_multiple_of(10) {
            return None;
        }
        let view = world.view((world.ticks / 10) as usize % world.machines.len())?;
        let known = view.objects.releases(&project_name()).0;
        let mut numbers = SortedSet::new();
        for (request, release) in &world.history.releases {
            let has_result =
                known.iter().any(|(id, known)| id.record == *request && known.finished.is_some());
            if release.kind == ReleaseKind::Purge {
                numbers.clear();
            } else if has_result && world.counted(!numbers.insert(release.number)) {
                return Some(format!("two releases have the number {}", release.number));
            }
        }
        None
    }
}

/// Checks that a deployment starts a service only after its dependencies are ready. A job counts as
/// ready once it has completed, and any other dependency once it has a ready instance.
#[derive(Default)]
struct DependencyOrder {
    started: SortedSet<SpecId>,
    served: SortedSet<SpecId>,
}

impl Checker for DependencyOrder {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let (Fact::Forked(id) | Fact::Ready(id) | Fact::Exited(id, _)) = fact else { return None };
        world.history.releases.first()?;
        let spec = world.instance(node, *id)?.spec;
        let service = world.history.specs[&spec].descriptor.service()?;
        let is_job = world.history.specs[&spec].behavior.exits.is_some();

        match fact {
            Fact::Ready(_) if !is_job => _ = self.served.insert(spec),
            Fact::Exited(_, exit) if is_job && exit.status == ExitStatus::Code(0) => {
                self.served.insert(spec);
            }
            Fact::Forked(_) if self.started.insert(spec) => {
                let (_, needs) = SERVICES.iter().find(|(name, _)| *name == service)?;
                let is_in_order = |(_, release): &(RequestId, Release)| {
                    let mut needed =
                        needs.iter().filter_map(|dependency| release.services.get(*dependency));
                    release.services.get(service).is_some_and(|planned| planned.spec == spec)
                        && needed.all(|dependency| {
                            dependency.is_kept
                                || dependency.scale() == 0
                                || self.served.contains(&dependency.spec)
                        })
                };
                return world
                    .counted(!world.history.releases.iter().any(is_in_order))
                    .then(|| format!("{service} {} starts before {needs:?}", spec.short()));
            }
            _ => {}
        }
        None
    }
}

/// Checks that every deployment has a result and that exactly the project's desired instances are
/// running.
fn check_deployments_complete(world: &World, recovery: &Recovery) -> Option<String> {
    world.history.releases.first()?;
    let view = world.view(*recovery.healed.first()?)?;
    let deployment = view.deployments.get(&project_name());
    let releases = view.objects.releases(&project_name());
    world.count_check();
    if let Some((id, _)) = releases.0.iter().find(|(_, release)| release.finished.is_none()) {
        return Some(format!("deployment {} has no result: {deployment:?}", id.number));
    }
    if releases.is_purged() {
        return Some("the records of a removed project were not deleted".to_owned());
    }

    let is_drained = |node| world.history.may_be_drained(node, world.now, secs(0));
    if recovery.healed != world.remaining_nodes() || world.all_nodes().into_iter().any(is_drained) {
        return None;
    }

    let specs = world
        .history
        .specs
        .iter()
        .filter(|(_, spec)| spec.descriptor.project.name == project_name());
    specs.filter(|(id, _)| !world.is_lost(**id)).find_map(|(id, spec)| {
        let wanted = view.specs.get(id).map_or(0, |known| known.remaining_scale()) as usize;
        let running = world.running_of(*id).filter(|(id, _)| !world.moving.contains(id)).count();
        // A failed first deployment leaves its broken service in a crash loop, which is retried only
        // every few minutes.
        let is_broken = !spec.behavior.is_reliable()
            && deployment.is_some_and(|deployment| !deployment.has_served)
            && view.specs.get(id).is_some_and(|known| known.is_crash_loop);
        let is_backing_off =
            is_broken || world.failed_at(*id).is_some_and(|at| world.now.since(at) < BACKOFF_MAX);
        let is_moving = world.running_of(*id).any(|(id, _)| world.moving.contains(&id));
        (running > wanted || running < wanted && !is_backing_off && !is_moving).then(|| {
            format!(
                "{running} instances of {} {} are running, expected {wanted}",
                spec.descriptor.name,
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
    granted: Vec<SpecId>,
}

impl Checker for OneOwner {
    fn on_tick(&mut self, world: &World) -> Option<String> {
        for (number, claim) in world.history.claims.iter().enumerate() {
            let Some(reply) = world.clients.reply_to(claim.client) else { continue };
            if self.completed.insert(number) && matches!(reply, Reply::Acknowledged { .. }) {
                world.count_check();
                let names = |spec| &world.history.specs[spec].descriptor.names;
                if self.granted.iter().any(|granted| names(granted) == names(&claim.spec)) {
                    return Some(format!("{} was granted twice", names(&claim.spec)[0]));
                }
                self.granted.push(claim.spec);
            }
        }
        None
    }
}

fn check_no_pending_claim(world: &World, recovery: &Recovery) -> Option<String> {
    if world.history.claims.is_empty() || recovery.healed != world.remaining_nodes() {
        return None;
    }
    let view = world.view(*recovery.healed.first()?)?;
    world.count_check();
    let (_, claim) = view.objects.iter::<PendingClaim>().next()?;
    Some(format!("{claim:?}"))
}
