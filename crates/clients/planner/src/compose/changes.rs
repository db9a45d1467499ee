//! Describes what a plan changes, and the consequences for running instances and stored data.

use conduct_api::{ProjectService, ReleaseState, ServiceAction, ServiceState, VolumeUser};
use conduct_compose::Project;
use conduct_model::{DataUse, OnChange, Restart, Volume, display_name, may_migrate_data};
use serde::Serialize;

use super::plan::{Plan, Step, fetch_spec};
use crate::errors::Error;
use crate::pluralize;
use crate::session::Session;

const WAITS_FOR_JOB: &str = "waits for the run that is in progress";

/// One entry in the output of `conduct diff -o json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ComposeChange {
    /// Planned action: `create`, `replace`, `restart`, `scale`, `retry`, `update`, `remove`, `set`,
    /// `orphan` or `snapshot`.
    pub action: String,
    /// Kind of resource: `service`, `secret`, `volume` or `project`.
    pub kind: String,
    pub name: String,
    pub details: Vec<String>,
    /// Effects on running instances and stored data.
    pub consequences: Vec<String>,
    /// Whether the change causes downtime or separates a service from its data.
    pub is_disruptive: bool,
}

pub async fn list_changes(
    project: &Project,
    plan: &Plan<'_>,
    session: &mut Session<'_>,
) -> Result<Vec<ComposeChange>, Error> {
    let secrets = plan.secrets.keys().map(|name| format!("{}/{name}", project.name));
    let mut changes: Vec<_> = secrets.map(|id| new_change("set", "secret", &id)).collect();
    for name in plan.generated_secrets.keys() {
        changes.push(new_change("create", "secret", &format!("{}/{name}", project.name)));
    }

    for old in deployed(plan).filter(|old| plan.pruned.contains(&old.name)) {
        let mut change = new_change("remove", "service", &old.name);
        if old.is_job && is_running(old) {
            change.consequences.push(WAITS_FOR_JOB.to_owned());
        } else if old.ready > 0 {
            change.is_disruptive = true;
            change.consequences.push(format!("stops {}", instances(old.ready)));
        }
        changes.push(change);
    }
    for step in &plan.steps {
        changes.extend(service_change(plan, step, session).await?);
    }
    for old in deployed(plan).filter(|old| is_left_alone(plan, old)) {
        let details = secret_restarts(plan, old, session).await?;
        if !details.is_empty() {
            let mut change =
                ComposeChange { details, ..new_change("restart", "service", &old.name) };
            let stops_first = !fetch_spec(&old.spec_id, session).await?.can_overlap();
            add_restart(&mut change, old.ready, stops_first.into());
            changes.push(change);
        }
    }

    changes.extend(snapshot_change(&project.name, plan));
    changes.extend(volume_changes(&project.name, plan, session));
    changes.extend(plan.deletions.iter().map(|deletion| ComposeChange {
        consequences: vec![deletion.description.clone()],
        is_disruptive: true,
        ..new_change("update", "volume", &deletion.volume)
    }));
    Ok(changes)
}

/// Says which volumes a rollback with data could restore, if the deployment may migrate them.
fn snapshot_change(project: &str, plan: &Plan<'_>) -> Option<ComposeChange> {
    let users = plan.volumes.0.values().flat_map(|volume| &volume.users);
    let services = deployed(plan).filter(|old| is_left_alone(plan, old)).map(|old| DataUse {
        service: &old.name,
        runs_new_code: false,
        is_job: old.is_job,
        has_volume: users.clone().any(|user| user.spec_id == old.spec_id),
        depends_on: Vec::new(),
    });
    let services = services.chain(plan.steps.iter().map(|Step { service, action, .. }| {
        let is_new = matches!(action, ServiceAction::Create | ServiceAction::Replace);
        DataUse {
            service: &service.name,
            runs_new_code: service.replicas > 0
                && (is_new || service.is_job && *action != ServiceAction::Keep),
            is_job: service.is_job,
            has_volume: !service.volumes.is_empty(),
            depends_on: service.depends_on.iter().map(String::as_str).collect(),
        }
    }));

    let mut releases = plan.current.iter().flat_map(|current| &current.releases);
    let used = plan.volumes.0.iter().filter(|(name, volume)| {
        !name.starts_with(Volume::HOST_PREFIX) && volume.users.iter().any(|user| !user.is_spare)
    });
    let details = Vec::from_iter(used.map(|(name, volume)| {
        if volume.has_release_snapshots {
            format!("volume {name}: included, so conduct rollback --with-data can restore it")
        } else {
            format!("volume {name}: no snapshot, unless you add --snapshot")
        }
    }));
    let is_due = releases.any(|release| release.state == ReleaseState::Succeeded)
        && may_migrate_data(&Vec::from_iter(services));
    (is_due && !details.is_empty())
        .then(|| ComposeChange { details, ..new_change("snapshot", "project", project) })
}

/// Warns if a volume loses its last user while a new one is created, as when a volume is renamed.
pub fn warn_about_orphaned_volumes(project: &str, plan: &Plan<'_>, session: &mut Session<'_>) {
    let changes = volume_changes(project, plan, session);
    if changes.iter().any(|change| change.action == "create") {
        for change in changes.iter().filter(|change| change.is_disruptive) {
            let text = change.consequences.join("; ");
            session.output.warning(format_args!("volume {}: {text}", change.name));
        }
    }
}

fn new_change(action: &str, kind: &str, name: &str) -> ComposeChange {
    ComposeChange {
        action: action.to_owned(),
        kind: kind.to_owned(),
        name: name.to_owned(),
        details: Vec::new(),
        consequences: Vec::new(),
        is_disruptive: false,
    }
}

fn instances(count: u32) -> String {
    pluralize(count as usize, "instance", "instances")
}

fn deployed<'p>(plan: &'p Plan<'_>) -> std::slice::Iter<'p, ProjectService> {
    plan.current.as_ref().map_or_default(|project| project.services.iter())
}

/// Returns whether the plan neither deploys nor removes a service.
fn is_left_alone(plan: &Plan<'_>, old: &ProjectService) -> bool {
    !plan.pruned.contains(&old.name) && plan.steps.iter().all(|step| step.service.name != old.name)
}

async fn service_change(
    plan: &Plan<'_>,
    step: &Step<'_>,
    session: &mut Session<'_>,
) -> Result<Option<ComposeChange>, Error> {
    let service = step.service;
    let old = deployed(plan).find(|old| old.name == service.name);
    let secrets = match old {
        Some(old) => secret_restarts(plan, old, session).await?,
        None => Vec::new(),
    };
    let is_replaced = |step: &Step<'_>| step.action == ServiceAction::Replace || step.recreates;
    let follows_dependency = !is_replaced(step)
        && !service.is_job
        && plan.steps.iter().any(|other| {
            is_replaced(other)
                && old.is_some_and(|old| old.restarts_with.contains(&other.service.name))
        });
    let restarts = is_replaced(step) || follows_dependency || !secrets.is_empty();
    let is_rerun = plan.steps.iter().any(|parent| {
        parent.action == ServiceAction::Replace
            && service.policies.pre_start_of.as_ref() == Some(&parent.service.name)
    });

    let action = match step.action {
        ServiceAction::Keep if restarts || is_rerun => "restart".to_owned(),
        ServiceAction::Keep => return Ok(None),
        action => action.to_string(),
    };
    let details = [step.differences.clone(), secrets].concat();
    let mut change = ComposeChange { details, ..new_change(&action, "service", &service.name) };

    if step.renews_volumes && old.is_some_and(|old| old.has_anonymous_volumes) {
        change.consequences.push("resets its anonymous volumes".to_owned());
        change.is_disruptive = true;
    }

    if let Some(conflict) = find_volume_conflict(plan, step, session).await? {
        change.consequences.push(conflict);
        change.is_disruptive = true;
        return Ok(Some(change));
    }

    let serving = old.filter(|old| old.ready > 0 && old.policies.schedule.is_none());
    let latest = plan.current.as_ref().and_then(|project| project.releases.last());
    let is_underway = latest.is_some_and(|release| {
        release.state == ReleaseState::Deploying
            && release.services.iter().any(|pending| pending.spec_id == step.id)
    });
    match serving {
        _ if is_underway && step.action == ServiceAction::Replace && plan.secrets.is_empty() => {
            change.consequences.push("continues the deployment in progress".to_owned());
        }
        _ if service.is_job && service.replicas > 0 && step.action != ServiceAction::Update => {
            if old.is_some_and(is_running) {
                change.consequences.push(WAITS_FOR_JOB.to_owned());
            }
            change.consequences.push("runs to completion".to_owned());
        }
        Some(old) if service.replicas == 0 => {
            change.consequences.push(format!("stops {}", instances(old.ready)));
            change.is_disruptive = true;
        }
        Some(old) if restarts => {
            let can_overlap = !service.update.stops_first
                && !follows_dependency
                && step.configuration.read_spec()?.can_overlap()
                && fetch_spec(&old.spec_id, session).await?.can_overlap();
            let unavailable = match service.update.parallelism {
                _ if can_overlap => 0,
                0 => old.ready,
                batch => batch,
            };
            // `ready` includes the extra instances of a canary.
            add_restart(&mut change, old.ready.min(old.scale.max(1)), unavailable);
        }
        _ => {}
    }
    Ok(Some(change))
}

/// Describes why the deployment fails if a service that keeps running holds a volume of `step`, as
/// it does after a service was renamed.
async fn find_volume_conflict(
    plan: &Plan<'_>,
    step: &Step<'_>,
    session: &mut Session<'_>,
) -> Result<Option<String>, Error> {
    if step.service.volumes.is_empty() || step.service.replicas == 0 {
        return Ok(None);
    }

    let new = step.configuration.read_spec()?;
    for old in deployed(plan).filter(|old| is_left_alone(plan, old) && !old.is_job && old.ready > 0)
    {
        let running = fetch_spec(&old.spec_id, session).await?;
        for (name, held) in running.volumes() {
            if step.service.volumes.contains_key(name.as_str())
                && let Some(own) = new.volumes().get(name)
                && !own.access.is_compatible(new.name.as_str(), &held.access, running.name.as_str())
            {
                return Ok(Some(format!(
                    "fails, because {} still uses the volume {name}; if it was renamed, add --prune",
                    old.name
                )));
            }
        }
    }
    Ok(None)
}

/// Returns a line for each changed secret that makes a deployed service restart.
async fn secret_restarts(
    plan: &Plan<'_>,
    old: &ProjectService,
    session: &mut Session<'_>,
) -> Result<Vec<String>, Error> {
    if plan.secrets.is_empty() || old.ready == 0 || old.is_job {
        return Ok(Vec::new());
    }

    let spec = fetch_spec(&old.spec_id, session).await?;
    let changed = spec.secrets.iter().filter(|secret| {
        plan.secrets.contains_key(secret.id.name.as_str())
            && secret.on_change == OnChange::Restart
            && spec.restart != Restart::Never
    });
    Ok(changed.map(|secret| format!("secret {}: changed", secret.id.name)).collect())
}

/// Describes the restart of `ready` instances, of which `unavailable` stop at a time before their
/// replacements start.
fn add_restart(change: &mut ComposeChange, ready: u32, unavailable: u32) {
    change.is_disruptive = unavailable >= ready;
    let impact = match unavailable {
        0 => " without downtime".to_owned(),
        _ if change.is_disruptive => "; unavailable until a new instance is ready".to_owned(),
        _ => format!(", stopping {unavailable} at a time"),
    };
    change.consequences.push(format!("restarts {}{impact}", instances(ready)));
}

/// Lists the volumes that lose their last user, followed by the new ones.
fn volume_changes(project: &str, plan: &Plan<'_>, session: &Session<'_>) -> Vec<ComposeChange> {
    let existing = &plan.volumes.0;
    let planned = |name: &str| plan.steps.iter().find_map(|step| step.service.volumes.get(name));
    let is_named = |user: &VolumeUser, name: &str| user.name == display_name(project, name);
    let stays = |user: &VolumeUser| {
        deployed(plan).any(|old| old.spec_id == user.spec_id && is_left_alone(plan, old))
    };
    // Past releases are listed as users too. They count only for a service that is down.
    let is_current = |user: &VolumeUser| match deployed(plan).find(|old| is_named(user, &old.name))
    {
        Some(old) => old.spec_id == user.spec_id,
        None => plan.steps.iter().any(|step| is_named(user, &step.service.name)),
    };
    let describe = |action: &str, name: &str, text: &str, is_disruptive: bool| ComposeChange {
        consequences: vec![text.to_owned()],
        is_disruptive,
        ..new_change(action, "volume", &format!("{project}/{name}"))
    };

    let orphans = existing.iter().filter(|(name, volume)| {
        !name.starts_with(Volume::HOST_PREFIX)
            && planned(name).is_none()
            && volume.users.iter().any(is_current)
            && !volume.users.iter().any(stays)
    });
    let text = "keeps its data, but no service uses it anymore";
    let mut changes: Vec<_> =
        orphans.map(|(name, _)| describe("orphan", name, text, true)).collect();

    let has_orphans = !changes.is_empty();
    let old = match &changes[..] {
        [only] => only.name.clone(),
        _ => format!("{project}/OLD"),
    };
    for name in plan.volume_names().into_iter().filter(|name| !existing.contains_key(*name)) {
        let is_mounted = |step: &Step<'_>| {
            step.action != ServiceAction::Keep && step.service.volumes.contains_key(name)
        };
        if plan.steps.iter().any(is_mounted) {
            let text = match planned(name).and_then(|volume| volume.seed.as_ref()) {
                Some(seed) => format!("starts with a copy of {}", seed.source),
                None if has_orphans && !name.starts_with(Volume::HOST_PREFIX) => {
                    let rename = session.command(&format!("volume rename {old} {project}/{name}"));
                    format!(
                        "starts empty; to keep the old data, stop its services and run: {rename}"
                    )
                }
                None => "starts empty".to_owned(),
            };
            changes.push(describe("create", name, &text, has_orphans));
        }
    }
    changes
}

fn is_running(job: &ProjectService) -> bool {
    matches!(job.state, ServiceState::Running | ServiceState::Starting)
}
