//! Simulated workload for projects. An operator deploys working and broken releases of five
//! interdependent services, and teams race to claim the same service name.

use conduct_model::runtime::{ClaimedName, ExitStatus};
use conduct_model::{
    OnQuarantine, ProjectName, RequestId, Restart, RolloutPlan, SecretId, SecretUse, SortedMap,
    SortedSet, SpecId, TimeSpan, WallTime,
};
use conduct_node::{
    Command, Definition, DeploymentResult, Edit, ProjectChange, ProjectService, Release, ReleaseId,
    Secret, ServiceChange, SnapshotChoice, View,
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
/// Time a client needs to load its specs on a healthy cluster.
const LOAD_TIME: SimTime = millis(1_500);

pub(crate) fn project_name() -> ProjectName {
    PROJECT.parse().expect("valid name")
}

pub(crate) fn secret() -> SecretId {
    format!("{PROJECT}/password").parse().expect("valid name")
}

pub fn operator_edit(change: ProjectChange) -> Edit {
    Edit {
        change,
        stop_timeout: None,
        by: "operator".to_owned(),
        at: WallTime::default(),
        checked_specs: Vec::new(),
    }
}

/// Returns whether no failed deployment has left the project partly deployed.
fn is_fully_deployed(view: &View) -> bool {
    let releases = view.objects.releases(&project_name());
    let mut definitions = releases.0.values().filter(|release| release.changes_definition);
    definitions
        .rfind(|release| release.is_in_effect())
        .is_some_and(|release| !matches!(release.finished, Some((_, DeploymentResult::Failed(_)))))
}

impl World {
    /// Creates a new spec of `service` and starts loading it through `node`.
    pub fn publish_service(&mut self, node: usize, service: &str, is_broken: bool) -> SpecId {
        let (_, needs) = SERVICES.iter().find(|(name, _)| *name == service).expect("a service");
        let mut builder = descriptor(&format!("{PROJECT}-{service}"), PROJECT);
        builder.project.version = service.parse().expect("valid name");
        builder.service = Some(conduct_model::ServiceInfo {
            keeps_anonymous_volumes: service == "db",
            ..conduct_model::ServiceInfo::named(service)
        });
        builder.max_per_node = 4;
        builder.on_quarantine = OnQuarantine::Keep;
        builder.lifecycle.can_overlap = service != "db";
        if !self.bugs.has(Bug::NoDependencies) {
            builder.depends_on = needs.iter().map(ToString::to_string).collect();
        }
        if ["db", "api"].contains(&service) {
            let id = secret();
            let (on_change, signal) = Default::default();
            builder.secrets.push(SecretUse {
                file: id.name.clone(),
                id,
                env: None,
                on_change,
                signal,
            });
        }

        let mut behavior = Behavior { archive_bytes: 64 << 10, ..Behavior::default() };
        if service == JOB {
            builder.lifecycle.restart = Restart::Never;
            builder.on_quarantine = OnQuarantine::Stop;
            behavior.exits = Some((millis(100)..secs(1), ExitKind::Code(is_broken.into())));
        } else if is_broken {
            behavior.start = Start::Exits(millis(10)..millis(900), ExitStatus::Code(1));
        }

        self.history.managed.insert(builder.name.clone());
        let spec = self.publish(builder, behavior);
        self.request(node, spec, Request::Load);
        spec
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
    pub fn release_request(
        &self,
        specs: &SortedMap<&str, (SpecId, u32)>,
        version: RequestId,
    ) -> Definition {
        let service = |(name, &(spec, replicas)): (&&str, &(SpecId, u32))| {
            let service = ProjectService {
                policies: conduct_node::Policies::default(),
                monitor: TimeSpan::ZERO,
                spec,
                replicas,
                declared_replicas: replicas,
                is_staged: false,
                is_job: *name == JOB,
                is_kept: false,
                is_scaled_manually: false,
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

        Definition {
            services: specs.iter().map(service).collect(),
            retained_services: Some(SortedSet::new()),
            secrets: specs.keys().take(1).map(|_| (secret().name, version)).collect(),
            rolls_back: true,
            deadline: DEADLINE,
            commit: None,
            env_files: None,
            snapshot: SnapshotChoice::Auto,
        }
    }

    /// Submits a deployment and returns its request ID, or `None` if the node does not admit it.
    pub fn apply(&mut self, node: usize, mut definition: Definition) -> Option<RequestId> {
        let view = self.view(node)?;
        let stored_secret = |version: &RequestId| {
            view.objects.get::<Secret>(&Secret::versioned_name(&secret(), *version))
        };
        definition.secrets.values().try_for_each(|version| stored_secret(version).map(drop))?;

        definition.rolls_back &= !self.bugs.has(Bug::NoRollback);
        self.change_project(node, &ProjectChange::Up(Box::new(definition)))
    }

    /// Submits a change and returns its request ID, or `None` if the node does not admit it.
    pub fn change_project(&mut self, node: usize, change: &ProjectChange) -> Option<RequestId> {
        self.submit_edit(node, project_name(), operator_edit(change.clone()))
    }

    /// Checks an edit against what `node` knows, as the API does, and sends it without retries.
    pub fn submit_edit(
        &mut self,
        node: usize,
        project: ProjectName,
        mut edit: Edit,
    ) -> Option<RequestId> {
        let request = self.clients.random_request_id();
        let preview = self.view(node)?.edit(&project, request, &edit).ok()?;
        edit.checked_specs = edit.change.started_specs(&preview);
        self.send_request_once(node, request, Command::Edit { project, edit: Box::new(edit) });
        Some(request)
    }

    /// Returns the release that `request` has created, preferring a node that knows its result.
    pub fn release_of(&self, request: RequestId) -> Option<(ReleaseId, Release)> {
        let views = (0..self.machines.len()).filter_map(|node| self.view(node));
        let found = views.filter_map(|view| {
            let history = view.objects.releases(&project_name());
            history.find(request).map(|(id, release)| (*id, release.clone()))
        });
        found.max_by_key(|(_, release)| release.finished.is_some())
    }

    /// Records the releases that the owner `node` has written.
    pub(crate) fn record_releases(&mut self, node: usize) {
        let Some(view) = self.view(node) else { return };
        for (id, mut release) in view.objects.releases(&project_name()).0 {
            if self.history.releases.iter().all(|known| known.0 != id.record) {
                if self.bugs.has(Bug::RepeatedReleaseNumber) {
                    release.number = 1;
                }
                self.history.releases.push((id.record, release));
            }
        }
    }

    /// Makes a random change to the project through a random node, without waiting for earlier
    /// changes to finish.
    pub(crate) fn operate_project(&mut self) {
        let mut rng = SimRng::new(self.clients.rng.next_u64(), "project", 0);
        let node = rng.below(self.machines.len() as u64) as usize;
        let Some(view) = self.view(node) else { return };
        let running = view.services(&project_name());

        match rng.below(22) {
            0 | 1 => {
                self.change_project(node, &ProjectChange::Rollback { service: None, to: None });
            }
            2 => {
                let change =
                    if rng.below(2) == 0 { ProjectChange::Down } else { ProjectChange::Purge };
                self.change_project(node, &change);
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
                        let spec = self.publish_service(node, service, false);
                        ProjectChange::Deploy { service: service.to_owned(), spec, replaces: None }
                    }
                };
                self.schedule_fault_event(self.now + LOAD_TIME, move |world| {
                    if world.view(node).is_some_and(|view| is_fully_deployed(&view)) {
                        world.change_project(node, &change);
                    }
                });
            }
            _ => {
                let broken = rng.below(12) as usize;
                let mut specs = SortedMap::new();
                for (number, (service, _)) in SERVICES.into_iter().enumerate() {
                    let is_reliable = |spec: &&SpecId| {
                        let behavior = &self.history.specs[*spec].behavior;
                        behavior.is_reliable()
                            || matches!(behavior.exits, Some((_, ExitKind::Code(0))))
                    };
                    let spec = match running.get(service).filter(is_reliable) {
                        _ if service == OPTIONAL && rng.below(3) == 0 => continue,
                        Some(spec) if number != broken && rng.below(2) == 0 => *spec,
                        _ => self.publish_service(node, service, number == broken),
                    };
                    let replicas =
                        if ["db", JOB].contains(&service) { 1 } else { rng.in_range(1..3) };
                    specs.insert(service, (spec, replicas as u32));
                }

                let current = view.objects.version::<Secret>(&secret().to_string());
                let version = match current {
                    Some(version) if rng.below(3) > 0 => version,
                    _ => self.store_secret(node),
                };
                let mut request = self.release_request(&specs, version);
                request.services.values_mut().for_each(|service| service.monitor = MONITOR);
                self.schedule_fault_event(self.now + LOAD_TIME, move |world| {
                    _ = world.apply(node, request);
                });
            }
        }
    }

    /// Loads two specs that declare the same service name. Both then try to reserve the name at the
    /// same time, through different nodes.
    pub fn race_claims(&mut self) {
        let mut rng = SimRng::new(self.clients.rng.next_u64(), "claim", 0);
        let first = rng.below(self.machines.len() as u64) as usize;
        let round = self.history.specs.len();
        for team in 0..2 {
            let node = (first + team) % self.machines.len();
            let name = format!("team{team}-{round}");
            let mut builder = descriptor(&name, &name);
            builder.names = vec![ClaimedName::for_service(&format!("pay-{round}"))];
            self.history.managed.insert(name);
            let spec =
                self.publish(builder, Behavior { archive_bytes: 64 << 10, ..Behavior::default() });
            self.request(node, spec, Request::Load);

            self.schedule_fault_event(self.now + LOAD_TIME + millis(rng.below(20)), move |world| {
                if world.node(node).is_none() {
                    return;
                }
                let claim = Command::Claim { spec, takes_over: world.bugs.has(Bug::ForcedClaim) };
                world.record_disruption(node);
                world.record_clock_skew();
                let client = world.send_command(node, SimTime::ZERO, ClientKind::Scenario, claim);
                world.history.claims.push(SentClaim { client, spec });
            });
        }
    }
}
