//! Whether a request for a rollout or an apply is accepted, and the record that it becomes.
//!
//! The caller reads a quorum first. Two requests through different nodes may both be admitted: then the
//! owner lets one rollout fail, and the later apply take over.

use conduct_membership::Status;
use conduct_model::runtime::Descriptor;
use conduct_model::{
    BundleId, RequestId, RolloutPlan, SecretId, SecretName, SortedMap, SortedSet, Span, Strategy,
    SystemName, Wall,
};
use conduct_scheduler::{
    Amounts, Apply, ApplyKind, Excess, ProjectService, RolloutRequest, ServiceChange,
};

use crate::cluster::{Applies, KeptRollout, SCALE_MAX, Secret};
use crate::features::feature_name;
use crate::view::{MemberView, View};

/// Rollouts of a system that have not ended.
const QUEUE_MAX: usize = 8;

/// How long a rolling update watches the last instance of a release that gets requests from the ingress.
/// The ingress needs five seconds to tell that an instance hangs.
const PUBLIC_WATCH_MILLIS: u64 = 8_000;

/// Old ones leave the history only while none is open.
const APPLIES_MAX: usize = 30;

/// Each takes room in the assignment of its project.
const SERVICES_MAX: usize = 200;
const SECRETS_MAX: usize = 200;

/// What a client asks of a rollout, but for its plan.
#[derive(Clone, Debug)]
pub struct RolloutAsk {
    pub id: RequestId,
    pub new: BundleId,
    /// `None` means the running release with the same name and compatibility version.
    pub replace: Option<BundleId>,
    pub scale: Option<u32>,
    pub is_queued: bool,
    /// The client has chosen how long the new release is watched.
    pub has_monitor: bool,
    pub by: String,
    pub at: Wall,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdmittedRollout {
    /// The same rollout was requested before.
    Known(RequestId),
    New(Box<RolloutRequest>),
}

/// What a client asks of a project.
#[derive(Clone, Debug)]
pub struct ApplyAsk {
    pub kind: ApplyKind,
    /// With whether the client has chosen how long a new release is watched.
    pub services: SortedMap<String, (ProjectService, bool)>,
    /// The other services that stay in the project. `None` keeps all.
    pub keeps: Option<SortedSet<String>>,
    pub secrets: SortedMap<SecretName, RequestId>,
    pub rolls_back: bool,
    pub deadline: Span,
    pub by: String,
    pub at: Wall,
    pub commit: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NotAdmitted {
    Malformed(String),
    Conflict(String),
    /// Another change of the system has to end first.
    Running(String),
    Unchanged(String),
    /// Several releases with this name could be replaced.
    Ambiguous(String, Vec<BundleId>),
    /// With advice, if there is a particular one.
    OverQuota(Excess, Option<&'static str>),
}

impl View {
    /// `plan` is told whether an old and a new instance may run at the same time.
    pub fn admit_rollout(
        &self,
        ask: RolloutAsk,
        plan: impl FnOnce(bool) -> Result<RolloutPlan, &'static str>,
    ) -> Result<AdmittedRollout, NotAdmitted> {
        let (new, descriptor) = (ask.new, self.readable(ask.new)?);
        let (service, system) = (&descriptor.name, &descriptor.system.name);
        let kept = self.objects.rollouts();
        let open: Vec<_> =
            kept.iter().filter(|it| it.system == *system && it.ended.is_none()).collect();
        let is_repeated = kept.iter().find(|it| it.id == ask.id);
        let is_same = |it: &&&KeptRollout| it.request.new == new && it.request.old != Some(new);
        if let Some(same) = is_repeated.or(open.last().filter(is_same).copied()) {
            return Ok(AdmittedRollout::Known(same.id));
        }
        if let Some(other) = open.first().filter(|_| !ask.is_queued || open.len() >= QUEUE_MAX) {
            let advice =
                if ask.is_queued { "the queue is full" } else { "to wait for it, add --queue" };
            return Err(rollout_runs(other, advice));
        }
        if self.objects.applies(system).0.values().any(|it| it.ended.is_none()) && !ask.is_queued {
            return Err(NotAdmitted::Running(format!(
                "the project {system} is being applied\nto wait for that, add --queue"
            )));
        }
        let old =
            ask.replace.map_or_else(|| self.only_predecessor(descriptor), |it| Ok(Some(it)))?;
        let mut can_overlap = descriptor.can_overlap;
        if let Some(old) = old {
            can_overlap &= self.check_predecessor(old, descriptor)?.can_overlap;
        }
        let is_restart = old == Some(new) && open.is_empty();
        if is_restart && ask.replace.is_none() {
            return Err(NotAdmitted::Unchanged(format!("{service} {} runs already", new.short())));
        }
        let mut plan = plan(can_overlap).map_err(|it| NotAdmitted::Malformed(it.to_owned()))?;
        if is_restart && (ask.scale.is_some() || plan.strategy != Strategy::Rolling) {
            let text = "a restart keeps the scale, and has no other strategy than rolling";
            return Err(NotAdmitted::Malformed(text.to_owned()));
        }
        // A rollback must not keep the bad release for longer.
        let has_served = kept.iter().any(|it| it.has_succeeded() && it.replaced() == Some(new));
        if !ask.has_monitor && old.is_some_and(|old| old != new) && !has_served {
            watch_if_public(descriptor, &mut plan);
        }
        let is_successor =
            |it: &BundleId| self.readable(*it).is_ok_and(|it| is_compatible(it, descriptor));
        let request = RolloutRequest {
            service: service.clone(),
            old,
            new,
            successors: open.iter().map(|it| it.request.new).filter(is_successor).collect(),
            scale: ask.scale,
            plan,
            is_queued: ask.is_queued,
            number: kept.iter().map(|it| it.request.number.saturating_add(1)).max().unwrap_or(0),
            by: ask.by,
            at: ask.at,
            is_step: false,
        };
        // What a rollout in a queue needs is known only when it begins.
        if open.is_empty() {
            self.check_rollout_quota(&request)?;
        }
        Ok(AdmittedRollout::New(Box::new(request)))
    }

    /// The whole project, with the services that the client has not named.
    pub fn admit_apply(&self, project: &SystemName, ask: ApplyAsk) -> Result<Apply, NotAdmitted> {
        let rollouts = self.objects.rollouts();
        if let Some(open) = rollouts.iter().find(|it| it.system == *project && it.ended.is_none()) {
            return Err(rollout_runs(open, "wait for it, or abort it"));
        }
        let (applies, running) = (self.objects.applies(project), self.services(project));
        let is_down = ask.kind == ApplyKind::Down;
        if applies.0.len() >= APPLIES_MAX * if is_down { 2 } else { 1 } {
            let text =
                format!("too many releases of {project} have taken over; let one of them end");
            return Err(NotAdmitted::Running(text));
        }
        let current = applies.current().map(|(_, it)| it).filter(|it| it.kind != ApplyKind::Down);
        let last = applies.0.keys().last().max(self.projects.get(project).map(|it| &it.apply));
        let mut apply = Apply {
            number: last.map_or(0, |it| it.number).saturating_add(1),
            kind: ask.kind,
            services: SortedMap::new(),
            removed: SortedSet::new(),
            secrets: ask.secrets,
            changed_secrets: Vec::new(),
            rolls_back: ask.rolls_back,
            deadline: ask.deadline,
            by: ask.by,
            at: ask.at,
            commit: ask.commit,
            ended: None,
        };
        for (name, (mut service, has_monitor)) in ask.services {
            let descriptor = self.check_service(project, &name, &service)?;
            let has_served = applies.succeeded().any(|(_, it)| {
                it.services.get(&name).is_some_and(|it| it.release == service.release)
            });
            if !has_monitor && !has_served {
                watch_if_public(descriptor, &mut service.plan);
            }
            service.change = match running.get(&name).map(|it| (*it, &self.bundles[it])) {
                Some((release, it)) if release == service.release => match it.scale() {
                    _ if it.last_failure.is_some() && it.error.is_some() => ServiceChange::Retry,
                    1.. if it.autoscaled.is_some() && service.replicas > 0 => ServiceChange::Keep,
                    scale if scale == service.replicas => ServiceChange::Keep,
                    _ => ServiceChange::Scale,
                },
                Some((_, it)) if it.scale() > 0 => ServiceChange::Replace,
                _ => ServiceChange::Create,
            };
            apply.services.insert(name, service);
        }
        // What an unfinished apply has begun is finished by the one that takes over.
        let is_open = current.is_some_and(|it| it.ended.is_none());
        for (name, before) in current.iter().flat_map(|it| &it.services) {
            let is_kept = ask.keeps.as_ref().is_none_or(|it| it.contains(name));
            if is_kept && !apply.services.contains_key(name) {
                let runs = running.get(name).filter(|_| !is_open);
                let service = match runs.map(|it| (*it, self.bundles[it].scale())) {
                    None if is_open => before.clone(),
                    None => continue,
                    Some((release, replicas)) => ProjectService {
                        image: before.image.clone().filter(|_| release == before.release),
                        change: ServiceChange::Keep,
                        changes: Vec::new(),
                        is_kept: true,
                        release,
                        replicas,
                        ..before.clone()
                    },
                };
                apply.services.insert(name.clone(), service);
            }
        }
        if let Some(open) = current.filter(|_| is_open) {
            apply.removed.clone_from(&open.removed);
            for (name, version) in &open.secrets {
                apply.secrets.entry(name.clone()).or_insert(*version);
            }
        }
        let changed = apply.secrets.iter().filter(|(name, version)| {
            let id = SecretId { system: project.clone(), name: (*name).clone() };
            self.objects.version::<Secret>(&id.to_string()) != Some(**version)
        });
        apply.changed_secrets = changed.map(|(name, _)| name.clone()).collect();
        apply.removed.extend(running.into_keys().filter(|_| current.is_some() || is_down));
        apply.removed.retain(|it| !apply.services.contains_key(it));
        if apply.services.len() > SERVICES_MAX || apply.secrets.len() > SECRETS_MAX {
            return Err(NotAdmitted::Malformed(format!(
                "a project has at most {SERVICES_MAX} services and {SECRETS_MAX} secrets"
            )));
        }
        self.check_apply_quota(project, &apply)?;
        Ok(apply)
    }

    /// What the project, or one of its services, was at the apply with the number `to`: by default the
    /// last one that differs from what runs. A job that has run does not run again. The secrets are those
    /// of that apply, and their values may be gone.
    pub fn rollback_ask(
        &self,
        project: &SystemName,
        (service, to): (Option<&str>, Option<u64>),
        (by, at): (String, Wall),
    ) -> Result<ApplyAsk, NotAdmitted> {
        let (applies, running) = (self.objects.applies(project), self.services(project));
        let target = rollback_target(&applies, &running, service, to).ok_or_else(|| {
            let subject = service.map_or_else(|| project.to_string(), str::to_owned);
            NotAdmitted::Conflict(match to {
                Some(to) => {
                    format!("release {to} is not in the history of {subject}, or has not succeeded")
                }
                None => format!("{subject} has no earlier release to go back to"),
            })
        })?;
        let mut services = SortedMap::new();
        let mut keeps = SortedSet::new();
        for (name, it) in
            target.services.iter().filter(|it| service.is_none_or(|name| name == it.0))
        {
            let has_run = it.is_job && service.is_none() && running.contains_key(name);
            if has_run && running[name] == it.release {
                keeps.insert(name.clone());
                continue;
            }
            let monitor = it.plan.monitor.min(RolloutPlan::default().monitor);
            let plan = RolloutPlan { monitor, ..it.plan.clone() };
            // Going back is about releases. A service that was scaled since keeps its size.
            let scale =
                running.get(name).map(|it| &self.bundles[it]).filter(|it| it.autoscaled.is_none());
            let last = applies.current().and_then(|(_, it)| it.services.get(name));
            let scaled = scale
                .map(|it| it.scale())
                .filter(|scale| *scale > 0 && last.is_some_and(|it| it.replicas != *scale));
            let replicas = if has_run { 0 } else { scaled.unwrap_or(it.replicas) };
            let changes = Vec::new();
            let back = ProjectService { is_kept: false, plan, replicas, changes, ..it.clone() };
            services.insert(name.clone(), (back, true));
        }
        Ok(ApplyAsk {
            kind: ApplyKind::Rollback(target.number),
            services,
            keeps: Some(keeps).filter(|_| service.is_none()),
            secrets: if service.is_none() { target.secrets.clone() } else { SortedMap::new() },
            rolls_back: true,
            deadline: target.deadline,
            commit: target.commit.clone().filter(|_| service.is_none()),
            by,
            at,
        })
    }

    /// The running releases with the same name and compatibility version.
    pub fn predecessors<'v>(
        &'v self,
        new: &'v Descriptor,
    ) -> impl Iterator<Item = (BundleId, &'v Descriptor)> {
        let running = self.bundles.iter().filter(|(_, it)| it.scale() > 0);
        let running = running.filter_map(|(id, it)| Some((*id, it.descriptor.as_deref()?)));
        running.filter(|(_, it)| is_compatible(it, new))
    }

    fn readable(&self, bundle: BundleId) -> Result<&Descriptor, NotAdmitted> {
        let descriptor = self.bundles.get(&bundle).and_then(|it| it.descriptor.as_deref());
        descriptor.ok_or_else(|| {
            NotAdmitted::Conflict(format!("this node cannot read the record of {}", bundle.short()))
        })
    }

    fn only_predecessor(&self, new: &Descriptor) -> Result<Option<BundleId>, NotAdmitted> {
        let candidates: Vec<BundleId> = self.predecessors(new).map(|(id, _)| id).collect();
        match candidates[..] {
            [] | [_] => Ok(candidates.first().copied()),
            _ => Err(NotAdmitted::Ambiguous(new.name.clone(), candidates)),
        }
    }

    fn check_predecessor(
        &self,
        id: BundleId,
        new: &Descriptor,
    ) -> Result<&Descriptor, NotAdmitted> {
        let old = self.readable(id)?;
        let problem = match () {
            () if self.bundles[&id].scale() == 0 => {
                format!("does not run\nstart it: conduct run {}", id.short())
            }
            () if old.name != new.name => {
                format!("cannot be replaced by a bundle called {}", new.name)
            }
            () if old.system.name != new.system.name => format!(
                "belongs to the system {}, and the new release to {}\nkeep the system, or run the new release and stop the old one",
                old.system.name, new.system.name
            ),
            () => return Ok(old),
        };
        Err(NotAdmitted::Conflict(format!("{} {} {problem}", old.name, id.short())))
    }

    fn check_service(
        &self,
        project: &SystemName,
        name: &str,
        service: &ProjectService,
    ) -> Result<&Descriptor, NotAdmitted> {
        let release = service.release;
        if !self.bundles.contains_key(&release) {
            let text =
                format!("the cluster does not have the release {} of {name}", release.short());
            return Err(NotAdmitted::Conflict(text));
        }
        let descriptor = self.readable(release)?;
        if descriptor.system.name != *project || descriptor.service() != Some(name) {
            let text = format!("{} is no release of {name} in {project}", release.short());
            return Err(NotAdmitted::Malformed(text));
        }
        if service.replicas > SCALE_MAX {
            return Err(NotAdmitted::Malformed(format!(
                "{name} has more than {SCALE_MAX} replicas"
            )));
        }
        check_members(name, self.bundles[&release].feature_level, self.members.values())
            .map_err(NotAdmitted::Conflict)?;
        Ok(descriptor)
    }

    /// Refuses a rollout that a quota has no room for, at its end or while both releases run.
    fn check_rollout_quota(&self, request: &RolloutRequest) -> Result<(), NotAdmitted> {
        let new = self.readable(request.new)?;
        let (old_cost, old_scale) = match request.old {
            Some(old) => (Amounts::of_descriptor(self.readable(old)?), self.bundles[&old].scale()),
            None => Default::default(),
        };
        let scale = request.scale.unwrap_or(old_scale).max(1);
        let (before, after) = (old_cost.times(old_scale), Amounts::of_descriptor(new).times(scale));
        let (system, volumes) = (&new.system.name, self.missing_volumes(new));
        self.check_quota(system, after.minus(before).plus(volumes), None)?;
        let surge = match &request.plan.strategy {
            Strategy::Rolling => 0,
            Strategy::BlueGreen => scale,
            Strategy::Canary { steps, .. } => {
                scale.saturating_mul(steps.last().copied().unwrap_or(0).into()).div_ceil(100)
            }
        };
        let surge = surge.max(request.plan.max_surge).min(scale);
        // The first new instances run beside all old ones, and the last old one beside all new ones.
        let last_old = old_cost.times(surge.min(1));
        let more =
            Amounts::of_descriptor(new).times(surge).at_least(after.plus(last_old).minus(before));
        let advice =
            "old and new instances run side by side; to stop an old one first, add --max-surge 0";
        self.check_quota(system, more.plus(volumes), Some(advice))
    }

    /// Refuses an apply whose end a quota has no room for. A step that has none makes it go back.
    fn check_apply_quota(&self, project: &SystemName, apply: &Apply) -> Result<(), NotAdmitted> {
        let (mut before, mut after) = (Amounts::default(), Amounts::default());
        let mut volumes = SortedMap::new();
        for (name, release) in self.services(project) {
            if apply.services.get(&name).is_none_or(|it| !it.is_kept) {
                let cost = Amounts::of_descriptor(self.readable(release)?);
                before = before.plus(cost.times(self.bundles[&release].wanted()));
            }
        }
        for it in apply.services.values().filter(|it| !it.is_kept && it.replicas > 0) {
            let descriptor = self.readable(it.release)?;
            after = after.plus(Amounts::of_descriptor(descriptor).times(if it.is_job {
                0
            } else {
                it.replicas
            }));
            // Services that share their volumes need them once.
            let names: Vec<_> = descriptor.volumes.iter().map(|it| &it.name).collect();
            volumes.insert(names, self.missing_volumes(descriptor));
        }
        self.check_quota(project, after.minus(before).plus(volumes.into_values().sum()), None)
    }

    fn check_quota(
        &self,
        system: &SystemName,
        more: Amounts,
        advice: Option<&'static str>,
    ) -> Result<(), NotAdmitted> {
        self.quota_excess(system, more).map_or(Ok(()), |it| Err(NotAdmitted::OverQuota(it, advice)))
    }
}

/// Refuses a release until all members have reported the feature level that it needs. A member that
/// is down counts, because it may return, unless it has never reported.
pub(crate) fn check_members<'m>(
    release: &str,
    level: u16,
    mut members: impl Iterator<Item = &'m MemberView>,
) -> Result<(), String> {
    let lacks_it = |member: &&MemberView| match (member.status, member.feature_level) {
        (Status::Left, _) | (Status::Down, None) => false,
        (_, known) => known.unwrap_or(0) < level,
    };
    let Some(member) = members.find(lacks_it) else { return Ok(()) };
    let node = member.address.map_or_else(|| member.uid.to_string(), |it| it.ip().to_string());
    let problem = match member.feature_level {
        None => "has not reported its version yet\ntry again in a moment".to_owned(),
        Some(_) => format!(
            "is too old for that (version {})\n\
             upgrade it: conduct cluster upgrade {node} --to RELEASE",
            member.build
        ),
    };
    Err(format!(
        "{release} needs {}, and the node {node} {problem}\n\
         if the node is gone for good: conduct node remove {node}",
        feature_name(level)
    ))
}

fn rollback_target<'a>(
    applies: &'a Applies,
    running: &SortedMap<String, BundleId>,
    service: Option<&str>,
    to: Option<u64>,
) -> Option<&'a Apply> {
    let secrets = applies.current().map(|(_, it)| &it.secrets);
    let is_unfinished =
        applies.current().map(|it| it.0) != applies.succeeded().next().map(|it| it.0);
    let differs = |apply: &Apply| {
        let is_other =
            |(name, it): (&String, &ProjectService)| running.get(name) != Some(&it.release);
        match service {
            Some(service) => apply.services.get_key_value(service).is_some_and(is_other),
            None => {
                is_unfinished
                    || apply.services.iter().filter(|(_, it)| !it.is_job).any(is_other)
                    || running.keys().any(|it| !apply.services.contains_key(it))
                    || secrets.is_some_and(|all| {
                        apply
                            .secrets
                            .iter()
                            .any(|(name, it)| all.get(name).is_some_and(|now| now != it))
                    })
            }
        }
    };
    let succeeded = applies.succeeded().map(|(_, it)| it).filter(|it| it.kind != ApplyKind::Down);
    let mut candidates =
        succeeded.filter(|it| service.is_none_or(|name| it.services.contains_key(name)));
    candidates.find(|it| to.map_or_else(|| differs(it), |to| it.number == to))
}

fn rollout_runs(other: &KeptRollout, advice: &str) -> NotAdmitted {
    let (service, system) = (&other.request.service, &other.system);
    NotAdmitted::Running(format!(
        "a rollout of {service} is running in {system}\n{advice}\nsee it: conduct rollout show {service}"
    ))
}

fn is_compatible(one: &Descriptor, other: &Descriptor) -> bool {
    one.name == other.name && one.compatibility_version == other.compatibility_version
}

fn watch_if_public(release: &Descriptor, plan: &mut RolloutPlan) {
    if plan.strategy == Strategy::Rolling
        && release.endpoints.values().any(|it| !it.acls.is_empty())
    {
        let rest = PUBLIC_WATCH_MILLIS.saturating_sub(plan.min_ready.as_millis());
        plan.monitor = plan.monitor.max(Span::millis(rest));
    }
}
