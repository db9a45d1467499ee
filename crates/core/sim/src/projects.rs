//! Simulated workload for projects. An operator deploys working and broken releases of five
//! interdependent services, and teams race to claim the same service name.

use conduct_model::runtime::{ClaimedName, ExitStatus};
use conduct_model::{
    BundleId, OnQuarantine, RequestId, Restart, RolloutPlan, SecretId, SecretUse, SortedMap,
    SortedSet, SystemName, TimeSpan, WallTime,
};
use conduct_node::{
    ApplyKind, ApplyRequest, ApplyResult, ApplyStage, Command, ProjectChange, ProjectService,
    Secret, ServiceChange, View, rollout_name,
};

use crate::bugs::Bug;
use crate::history::{ClientKind, Request, SentClaim, descriptor};
use crate::instance::{Behavior, ExitKind, Start};
use crate::time::{SimRng, SimTime, millis, secs};
use crate::world::World;

pub const PROJECT: &str = "store";

/// The project's services, each with its dependencies.
pub const SERVICES: [(&str, &[&str]); 5] =
    [("db", &[]), (JOB, &["db"]), ("api", &["db", JOB]), ("front", &["api"]), (OPTIONAL, &["db"])];
const JOB: &str = "migrate";
const OPTIONAL: &str = "worker";

/// Deployment timeout. Kept short, so that deployments finish soon after fault injection ends.
const DEADLINE: TimeSpan = TimeSpan::secs(20);
const MONITOR: TimeSpan = TimeSpan::secs(15);
/// Time a client needs to load its releases on a healthy cluster.
const LOAD_TIME: SimTime = millis(1_500);

pub(crate) fn system() -> SystemName {
    PROJECT.parse().expect("valid name")
}

pub(crate) fn secret() -> SecretId {
    format!("{PROJECT}/password").parse().expect("valid name")
}

/// Returns whether a node's history agrees with the owner's progress, which the API ensures with a
/// quorum read, and no failed deployment has left the project partly deployed.
fn has_consistent_release(view: &View) -> bool {
    let applies = view.objects.applies(&system());
    let Some(state) = view.projects.get(&system()) else { return false };
    let is_known = applies.0.range(state.apply..).all(|(id, apply)| {
        apply.finished.is_none()
            || *id == state.apply && matches!(state.stage, ApplyStage::Ended(_))
    });
    let definition =
        applies.0.values().rfind(|apply| apply.changes_definition && apply.is_in_effect());
    is_known
        && applies.0.contains_key(&state.apply)
        && definition
            .is_some_and(|apply| !matches!(apply.finished, Some((_, ApplyResult::Failed(_)))))
}

impl World {
    /// Creates a new release of `service` and starts loading it through `node`.
    pub fn publish_service(&mut self, node: usize, service: &str, is_broken: bool) -> BundleId {
        let (_, needs) = SERVICES.iter().find(|(name, _)| *name == service).expect("a service");
        let mut spec = descriptor(&format!("{PROJECT}-{service}"), PROJECT);
        spec.system.version = service.parse().expect("valid name");
        spec.service = Some(conduct_model::ServiceInfo {
            keeps_anonymous_volumes: service == "db",
            ..conduct_model::ServiceInfo::named(service)
        });
        spec.max_per_node = 4;
        spec.on_quarantine = OnQuarantine::Keep;
        spec.can_overlap = service != "db";
        if !self.bugs.has(Bug::NoDependencies) {
            spec.depends_on = needs.iter().map(ToString::to_string).collect();
        }
        if ["db", "api"].contains(&service) {
            let id = secret();
            let (on_change, signal) = Default::default();
            spec.secrets.push(SecretUse {
                file: id.name.clone(),
                id,
                env: None,
                on_change,
                signal,
            });
        }

        let mut behavior = Behavior { archive_bytes: 64 << 10, ..Behavior::default() };
        if service == JOB {
            spec.restart = Restart::Never;
            spec.on_quarantine = OnQuarantine::Stop;
            behavior.exits = Some((millis(100)..secs(1), ExitKind::Code(is_broken.into())));
        } else if is_broken {
            behavior.start = Start::Exits(millis(10)..millis(900), ExitStatus::Code(1));
        }

        self.history.managed.insert(spec.name.clone());
        let release = self.publish(spec, behavior);
        self.request(node, release, Request::Load);
        release
    }

    /// Stores a new value for the project's secret and returns its version.
    pub fn store_secret(&mut self, node: usize) -> RequestId {
        let version = self.clients.random_request_id();
        let (changed_at, changed_by) = Default::default();
        let value = Secret { encrypted: version.to_string().into(), changed_at, changed_by };
        self.send_change(node, Command::set(&Secret::versioned_name(&secret(), version), &value));
        version
    }

    /// Builds the request that `conduct up --prune` would send.
    pub fn apply_request(
        &self,
        releases: &SortedMap<&str, (BundleId, u32)>,
        version: RequestId,
    ) -> ApplyRequest {
        let service = |(name, &(release, replicas)): (&&str, &(BundleId, u32))| {
            let service = ProjectService {
                policies: conduct_node::Policies::default(),
                monitor: TimeSpan::ZERO,
                release,
                replicas,
                is_job: *name == JOB,
                is_kept: false,
                is_scaled: false,
                is_stopped: false,
                restart: 0,
                recreate: None,
                plan: RolloutPlan {
                    deadline: DEADLINE,
                    monitor: TimeSpan::millis(500),
                    ..Default::default()
                },
                image: None,
                change: ServiceChange::default(),
                changes: Vec::new(),
            };
            (name.to_string(), service)
        };

        ApplyRequest {
            kind: if releases.is_empty() { ApplyKind::Purge } else { ApplyKind::Files },
            services: releases.iter().map(service).collect(),
            retained_services: Some(SortedSet::new()),
            secrets: releases.keys().take(1).map(|_| (secret().name, version)).collect(),
            rolls_back: true,
            deadline: DEADLINE,
            by: "operator".to_owned(),
            at: WallTime::default(),
            commit: None,
            env_files: None,
            stop_timeout: None,
        }
    }

    /// Submits a deployment and returns its ID, or `None` if the node does not admit it.
    pub fn apply(&mut self, node: usize, request: ApplyRequest) -> Option<RequestId> {
        let view = self.view(node)?;
        let stored_secret = |version: &RequestId| {
            view.objects.get::<Secret>(&Secret::versioned_name(&secret(), *version))
        };
        request.secrets.values().try_for_each(|version| stored_secret(version).map(drop))?;

        let mut apply = view.admit_apply(&system(), request).ok()?;
        let id = self.clients.random_request_id();
        let mut recorded = apply.clone();
        if self.bugs.has(Bug::RepeatedReleaseNumber) {
            recorded.number = 1;
        }
        self.history.applies.push((id, recorded));
        apply.rolls_back &= !self.bugs.has(Bug::NoRollback);
        self.send_change(node, Command::set(&rollout_name(&system(), id), &apply));
        Some(id)
    }

    /// Adds the releases that the owner `node` has written to those that clients have submitted.
    pub(crate) fn record_automatic_rollbacks(&mut self, node: usize) {
        let Some(view) = self.view(node) else { return };
        for (id, apply) in view.objects.applies(&system()).0 {
            if apply.reverts.is_some()
                && self.history.applies.iter().all(|known| known.0 != id.request)
            {
                self.history.applies.push((id.request, apply));
            }
        }
    }

    /// Submits a change to some services and returns its ID, or `None` if the node does not admit it.
    pub fn change_project(&mut self, node: usize, change: &ProjectChange) -> Option<RequestId> {
        let request = self.view(node)?.change_request(
            &system(),
            change,
            "operator".to_owned(),
            WallTime::default(),
        );
        self.apply(node, ApplyRequest { deadline: DEADLINE, ..request.ok()? })
    }

    /// Makes a random change to the project through a random node, without waiting for earlier
    /// changes to finish.
    pub(crate) fn operate_project(&mut self) {
        let mut rng = SimRng::new(self.clients.rng.next_u64(), "project", 0);
        let node = rng.below(self.machines.len() as u64) as usize;
        let Some(view) = self.view(node) else { return };
        let running = view.services(&system());

        match rng.below(22) {
            0 | 1 => {
                if let Ok(request) = view.rollback_request(
                    &system(),
                    None,
                    None,
                    "operator".to_owned(),
                    WallTime::default(),
                ) {
                    self.apply(node, request);
                }
            }
            2 => {
                let mut request = self.apply_request(&SortedMap::new(), RequestId::from_u128(0));
                if rng.below(2) == 0 {
                    request.kind = ApplyKind::Down;
                }
                self.apply(node, request);
            }
            3..10 => {
                let service = ["api", "front", OPTIONAL][rng.below(3) as usize];
                let names = Vec::from_iter((rng.below(3) > 0).then(|| service.to_owned()));
                let change = match rng.below(5) {
                    0 => ProjectChange::Stop(names),
                    1 => ProjectChange::Start(names),
                    2 => ProjectChange::Restart(names),
                    3 => ProjectChange::Scale([(service.to_owned(), rng.below(4) as u32)].into()),
                    _ => {
                        let release = self.publish_service(node, service, false);
                        ProjectChange::Deploy([(service.to_owned(), release)].into())
                    }
                };
                self.schedule_fault_event(self.now + LOAD_TIME, move |world| {
                    if world.view(node).is_some_and(|view| has_consistent_release(&view)) {
                        world.change_project(node, &change);
                    }
                });
            }
            _ => {
                let broken = rng.below(12) as usize;
                let mut releases = SortedMap::new();
                for (number, (service, _)) in SERVICES.into_iter().enumerate() {
                    let is_reliable = |release: &&BundleId| {
                        let behavior = &self.history.bundles[*release].behavior;
                        behavior.is_reliable()
                            || matches!(behavior.exits, Some((_, ExitKind::Code(0))))
                    };
                    let release = match running.get(service).filter(is_reliable) {
                        _ if service == OPTIONAL && rng.below(3) == 0 => continue,
                        Some(release) if number != broken && rng.below(2) == 0 => *release,
                        _ => self.publish_service(node, service, number == broken),
                    };
                    let replicas =
                        if ["db", JOB].contains(&service) { 1 } else { rng.in_range(1..3) };
                    releases.insert(service, (release, replicas as u32));
                }

                let current = view.objects.version::<Secret>(&secret().to_string());
                let version = current.filter(|_| rng.below(3) > 0);
                let version = version.unwrap_or_else(|| self.store_secret(node));
                let mut request = self.apply_request(&releases, version);
                request.services.values_mut().for_each(|service| service.monitor = MONITOR);
                self.schedule_fault_event(self.now + LOAD_TIME, move |world| {
                    _ = world.apply(node, request);
                });
            }
        }
    }

    /// Loads two bundles that declare the same service name. Both then try to reserve the name at
    /// the same time, through different nodes.
    pub fn race_claims(&mut self) {
        let mut rng = SimRng::new(self.clients.rng.next_u64(), "claim", 0);
        let first = rng.below(self.machines.len() as u64) as usize;
        let round = self.history.bundles.len();
        for team in 0..2 {
            let node = (first + team) % self.machines.len();
            let name = format!("team{team}-{round}");
            let mut spec = descriptor(&name, &name);
            spec.names = vec![ClaimedName::for_service(&format!("pay-{round}"))];
            self.history.managed.insert(name);
            let bundle =
                self.publish(spec, Behavior { archive_bytes: 64 << 10, ..Behavior::default() });
            self.request(node, bundle, Request::Load);

            self.schedule_fault_event(self.now + LOAD_TIME + millis(rng.below(20)), move |world| {
                if world.node(node).is_none() {
                    return;
                }
                let claim = Command::Claim { bundle, takes_over: world.bugs.has(Bug::ForcedClaim) };
                world.record_disruption(node);
                world.record_clock_skew();
                let client = world.send_command(node, SimTime::ZERO, ClientKind::Scenario, claim);
                world.history.claims.push(SentClaim { client, bundle });
            });
        }
    }
}
