//! Runs random, overlapping commands on a project, and compares the result with a reference model of
//! the rules in `docs/concepts/releases.md`.
//!
//! The cluster decides only the order of the commands, and whether one finishes before the next. The
//! model predicts everything else. `CONDUCT_SEQUENCES=1..100001` selects the seeds.

use std::panic::catch_unwind;

use conduct_model::{
    InstanceId, ProjectName, RequestId, RolloutPlan, SortedMap, SpecId, Strategy, TimeSpan,
};
use conduct_node::{
    Autoscaling, Command, DeploymentResult, ProjectChange, Release, RolloutAction, RolloutCommand,
    View, rollout_name,
};
use conduct_sim::projects::{PROJECT, SERVICES};
use conduct_sim::{ExitKind, Sim, SimRng, SimTime, millis, secs};

const JOB: &str = "migrate";
const JOB_TIME: SimTime = secs(4);
const AUTOSCALING: Autoscaling = Autoscaling {
    min: 2,
    max: 4,
    cpu_percent: None,
    request_millis: Some(10_000),
    cooldown: TimeSpan::secs(10),
};
/// Fewer than the releases that the history keeps.
const COMMANDS_MAX: usize = 7;

// The model.

#[derive(Clone, Copy, PartialEq, Debug)]
struct Version {
    spec: SpecId,
    is_broken: bool,
    is_canary: bool,
    is_autoscaled: bool,
}

#[derive(Clone, Copy, Debug)]
struct Service {
    version: Version,
    declared: u32,
    manual: Option<u32>,
    is_stopped: bool,
}

impl Service {
    fn count(&self) -> u32 {
        if self.is_stopped { 0 } else { self.manual.unwrap_or(self.declared) }
    }
}

type Services = SortedMap<&'static str, Service>;

#[derive(Clone, Debug, Default)]
struct Project {
    services: Services,
    secret: Option<RequestId>,
}

/// A command. Without a service name, it applies to the whole project.
#[derive(Clone, Debug)]
enum Op {
    Up { files: Project, prunes: bool },
    Scale(&'static str, u32),
    Stop(Option<&'static str>),
    Start(Option<&'static str>),
    Restart(Option<&'static str>),
    Rollback(Option<&'static str>),
    Down,
}

#[derive(Debug)]
struct Entry {
    project: Project,
    /// False if the release only scales, stops, starts or restarts.
    is_definition: bool,
    result: DeploymentResult,
}

#[derive(Debug, Default)]
struct Model {
    history: Vec<Entry>,
    /// A value that makes its users crash soon after their deployment has succeeded.
    bad_secret: Option<RequestId>,
}

impl Model {
    fn succeeded(&self) -> impl Iterator<Item = &Entry> {
        self.history.iter().rev().filter(|entry| entry.result == DeploymentResult::Succeeded)
    }

    /// Returns the release that was still being deployed when the next command arrived.
    fn unfinished(&self) -> Option<&Entry> {
        self.history.last().filter(|entry| entry.result == DeploymentResult::Superseded)
    }

    fn stable(&self) -> Project {
        self.succeeded().next().map_or_default(|entry| entry.project.clone())
    }

    /// Returns the project after `op`, or `None` if the command must be rejected.
    fn apply(&self, op: &Op) -> Option<Project> {
        let mut project =
            self.unfinished().map_or_else(|| self.stable(), |open| open.project.clone());
        match op {
            Op::Up { files, prunes } => {
                project.services.retain(|_, _| !prunes);
                project.services.extend(files.services.clone());
                project.secret = files.secret.or(project.secret);
            }
            Op::Scale(name, count) => {
                let service = project.services.get_mut(name)?;
                if service.version.is_autoscaled && *count > 0 {
                    return None;
                }
                (service.manual, service.is_stopped) = (Some(*count), false);
            }
            Op::Stop(None) => project.services.values_mut().for_each(|all| all.is_stopped = true),
            Op::Stop(Some(name)) => project.services.get_mut(name)?.is_stopped = true,
            Op::Start(None) | Op::Restart(None) => {
                project.services.values_mut().for_each(|all| all.is_stopped = false);
            }
            Op::Start(Some(name)) | Op::Restart(Some(name)) => {
                let service = project.services.get_mut(name)?;
                service.is_stopped = false;
                service.manual = service.manual.map(|count| count.max(1));
            }
            Op::Rollback(name) => return self.roll_back(project, *name),
            Op::Down => return Some(Project { services: Services::new(), ..self.stable() }),
        }
        (!project.services.is_empty()).then_some(project)
    }

    fn roll_back(&self, mut project: Project, only: Option<&'static str>) -> Option<Project> {
        let version = |of: &Project, name| of.services.get(name).map(|service| service.version);
        let differs = |target: &Project| match only {
            Some(name) => {
                version(target, name).is_some_and(|old| Some(old) != version(&project, name))
            }
            None => {
                let mut names = SERVICES.iter().filter(|(name, _)| *name != JOB);
                self.unfinished().is_some_and(|open| open.is_definition)
                    || names.any(|(name, _)| version(target, name) != version(&project, name))
                    || target.secret != project.secret
            }
        };
        let is_good =
            |target: &Project| !target.services.is_empty() && target.secret != self.bad_secret;
        let definitions = self.succeeded().filter(|entry| entry.is_definition);
        let target =
            definitions.map(|entry| &entry.project).find(|old| is_good(old) && differs(old))?;

        let mut latest = project.services.clone();
        if latest.is_empty() {
            let before_down = self.succeeded().find(|entry| !entry.project.services.is_empty())?;
            latest.clone_from(&before_down.project.services);
        }
        if only.is_none() {
            project = Project { services: Services::new(), secret: target.secret };
        }
        for (name, old) in &target.services {
            if only.is_none_or(|only| only == *name) {
                let manual = latest.get(name).and_then(|service| service.manual);
                let is_stopped = latest.get(name).unwrap_or(old).is_stopped;
                project.services.insert(name, Service { manual, is_stopped, ..*old });
            }
        }
        Some(project)
    }

    fn push(&mut self, op: &Op, result: DeploymentResult) -> &Project {
        let project = self.apply(op).unwrap_or_else(|| panic!("{op:?} should have been rejected"));
        let is_definition = matches!(op, Op::Up { .. } | Op::Rollback(_) | Op::Down)
            || self.unfinished().is_some_and(|open| open.is_definition);
        &self.history.push_mut(Entry { project, is_definition, result }).project
    }
}

// The driver.

struct Sequence {
    sim: Sim,
    rng: SimRng,
    model: Model,
    files: Project,
    ops: SortedMap<RequestId, Op>,
    log: Vec<String>,
    /// The running jobs, with their start times.
    jobs: SortedMap<InstanceId, SimTime>,
    /// The node that is powered off, and when it returns.
    outage: Option<(usize, SimTime)>,
    // What has happened since the project was last at rest.
    may_fail: bool,
    may_stop_job: bool,
    may_be_down: bool,
}

fn name() -> ProjectName {
    PROJECT.parse().expect("valid name")
}

impl Sequence {
    fn start(seed: u64) -> Sequence {
        let mut sequence = Sequence {
            sim: Sim::with_seed(seed).start(),
            rng: SimRng::new(seed, "sequence", 0),
            model: Model::default(),
            files: Project::default(),
            ops: SortedMap::new(),
            log: Vec::new(),
            jobs: SortedMap::new(),
            outage: None,
            may_fail: false,
            may_stop_job: false,
            may_be_down: true,
        };
        sequence.up(None);
        sequence.settle();
        sequence
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.rng.below(count) == 0
    }

    fn node(&mut self) -> usize {
        let node = self.rng.below(3) as usize;
        if self.outage.is_some_and(|(off, _)| off == node) { (node + 1) % 3 } else { node }
    }

    fn view(&self) -> View {
        let mut views = (0..3).filter_map(|node| self.sim.view(node));
        views.find(|view| view.quarantine.is_none()).expect("a node has a quorum")
    }

    #[track_caller]
    fn check(&self, holds: bool, problem: impl FnOnce() -> String) {
        assert!(holds, "{}\n{}", problem(), self.log.join("\n"));
    }

    fn note(&mut self, text: &str) {
        self.log.push(format!("{} {text}", self.sim.now));
    }

    /// Lets time pass, and checks that no job is interrupted or overlapped.
    fn wait(&mut self, duration: SimTime) {
        let end = self.sim.now + duration;
        while self.sim.now < end {
            self.sim.run(millis(100));
            let now = self.sim.now;
            if let Some((node, _)) = self.outage.take_if(|(_, until)| *until <= now) {
                self.sim.power_on(node);
            }

            let running = self.sim.running();
            let jobs = running.filter(|(_, instance)| instance.descriptor.service() == Some(JOB));
            let jobs = SortedMap::from_iter(jobs.map(|(id, job)| (id, job.forked_at)));
            self.check(jobs.len() <= 1, || format!("two migrations overlap at {now}"));
            let was_killed = |(id, started_at): (&InstanceId, &SimTime)| {
                !jobs.contains_key(id) && now < *started_at + JOB_TIME
            };
            let is_allowed = self.may_stop_job || !self.jobs.iter().any(was_killed);
            self.check(is_allowed, || format!("a migration was killed at {now}"));
            self.jobs = jobs;

            let secret = self.model.bad_secret;
            let crashing = self.sim.running().find(|(_, instance)| {
                secret.is_some() && instance.secret == secret && now > instance.forked_at + secs(15)
            });
            if let Some((id, node)) = crashing.map(|(id, instance)| (id, instance.node)) {
                self.sim.kill_instance(node, id);
            }
        }
    }

    /// Changes some of the services in the files, and deploys one of them or all.
    fn up(&mut self, only: Option<&'static str>) {
        let node = self.node();
        let broken =
            if self.may_be_down { None } else { SERVICES.get(self.rng.below(16) as usize) };
        for (name, _) in
            SERVICES.into_iter().filter(|entry| only.is_none_or(|only| only == entry.0))
        {
            let is_broken = broken.is_some_and(|broken| broken.0 == name);
            let old = self.files.services.get(name).map(|service| service.version);
            let version = match old {
                Some(old) if !old.is_broken && !is_broken && self.one_in(2) => old,
                _ => self.publish(node, name, is_broken),
            };
            let declared = if ["db", JOB].contains(&name) { 1 } else { self.rng.in_range(1..3) };
            let service =
                Service { version, declared: declared as u32, manual: None, is_stopped: false };
            self.files.services.insert(name, service);
        }
        if only.is_none() && self.one_in(5) {
            self.files.services.remove("worker");
        }
        if only.is_none() && (self.files.secret.is_none() || self.one_in(3)) {
            self.files.secret = Some(self.sim.store_secret(node));
        }
        self.wait(secs(1));

        let mut files = self.files.clone();
        files.services.retain(|name, _| only.is_none_or(|only| only == *name));
        files.secret.take_if(|_| only.is_some());
        self.submit(Op::Up { files, prunes: only.is_none() });
    }

    fn publish(&mut self, node: usize, name: &str, is_broken: bool) -> Version {
        let spec = self.sim.publish_service(node, name, is_broken);
        if name == JOB {
            let exit = (JOB_TIME..JOB_TIME + secs(2), ExitKind::Code(is_broken.into()));
            self.sim.history.specs.get_mut(&spec).expect("a spec").behavior.exits = Some(exit);
        }
        let is_canary = name == "front" && self.one_in(3);
        Version { spec, is_broken, is_canary, is_autoscaled: name == "worker" && self.one_in(3) }
    }

    fn submit(&mut self, op: Op) {
        let node = self.node();
        let names = |name: &Option<&str>| Vec::from_iter(name.map(str::to_owned));
        let id = match &op {
            Op::Up { files, prunes } => self.deploy(node, files, *prunes),
            Op::Scale(name, count) => {
                let counts = [((*name).to_owned(), *count)].into();
                self.sim.change_project(node, &ProjectChange::Scale(counts))
            }
            Op::Stop(name) => self.sim.change_project(node, &ProjectChange::Stop(names(name))),
            Op::Start(name) => self.sim.change_project(node, &ProjectChange::Start(names(name))),
            Op::Restart(name) => {
                self.sim.change_project(node, &ProjectChange::Restart(names(name)))
            }
            Op::Rollback(name) => {
                let service = name.map(str::to_owned);
                self.sim.change_project(node, &ProjectChange::Rollback { service, to: None })
            }
            Op::Down => self.sim.change_project(node, &ProjectChange::Down),
        };

        self.may_stop_job |= matches!(op, Op::Stop(None) | Op::Down);
        self.may_be_down |= matches!(op, Op::Down);
        self.note(&format!("{op:?}: {id:?}"));
        self.ops.extend(id.map(|id| (id, op)));
    }

    fn deploy(&mut self, node: usize, files: &Project, prunes: bool) -> Option<RequestId> {
        let specs = files.services.iter();
        let specs = specs.map(|(name, service)| (*name, (service.version.spec, service.declared)));
        let secret = files.secret.unwrap_or(RequestId::from_u128(0));
        let mut request = self.sim.release_request(&specs.collect(), secret);
        request.secrets.retain(|_, _| files.secret.is_some());
        request.retained_services.take_if(|_| !prunes);

        let strategy =
            Strategy::Canary { steps: vec![50], interval: TimeSpan::secs(1), is_sticky: false };
        let canary = RolloutPlan { strategy, pause_after: Some(0), ..RolloutPlan::default() };
        for (name, service) in &mut request.services {
            let version = files.services[name.as_str()].version;
            service.monitor = Release::MONITOR;
            service.policies.rollout = version.is_canary.then(|| canary.clone());
            service.policies.autoscaling = version.is_autoscaled.then_some(AUTOSCALING);
        }
        self.sim.apply(node, request)
    }

    fn send_rollout_command(&mut self, action: RolloutAction) {
        let Some(release) = self.view().deployments.get(&name()).map(|state| state.release) else {
            return;
        };
        let node = self.node();
        let key = rollout_name(&name(), release.record);
        self.sim.begin_command(node, Command::set(&key, &RolloutCommand { number: 1, action }));
        self.note(&format!("{action:?} release {}", release.number));
        self.may_fail |= action == RolloutAction::Abort;
        self.may_stop_job |= action == RolloutAction::Abort;
    }

    fn run_random_command(&mut self) {
        let service = ["api", "front", "worker"][self.rng.below(3) as usize];
        let selected = (!self.may_be_down && self.one_in(2)).then_some(service);
        match self.rng.below(20) {
            0..7 => self.up(selected.filter(|name| *name != "api")),
            7..10 => {
                let count = self.rng.below(4) as u32;
                self.submit(Op::Scale(service, count));
            }
            10 => self.submit(Op::Stop(selected)),
            11 => self.submit(Op::Start(selected)),
            12 => self.submit(Op::Restart(selected)),
            13..17 => self.submit(Op::Rollback(selected)),
            17 => self.submit(Op::Down),
            18 if !self.may_be_down => self.send_rollout_command(RolloutAction::Abort),
            _ if self.outage.is_none() && !self.may_be_down => {
                let node = self.node();
                self.note(&format!("power off {node}"));
                self.sim.power_off(node);
                self.outage = Some((node, self.sim.now + secs(15)));
                (self.may_fail, self.may_stop_job) = (true, true);
            }
            _ => {}
        }
    }

    /// Deploys a secret that crashes its users later, while the releases before it are monitored.
    fn deploy_bad_secret(&mut self) {
        self.files = self.model.stable();
        for service in self.files.services.values_mut() {
            (service.manual, service.is_stopped) = (None, false);
        }
        self.submit(Op::Up { files: self.files.clone(), prunes: true });
        self.settle();

        let node = self.node();
        self.model.bad_secret = Some(self.sim.store_secret(node));
        self.wait(secs(1));
        let files = Project { secret: self.model.bad_secret, ..self.files.clone() };
        self.submit(Op::Up { files, prunes: true });
        self.wait(secs(90));
        self.settle();
        let secret = self.model.stable().secret;
        self.check(secret == self.files.secret, || "the bad secret was not rolled back".to_owned());
    }

    /// Waits until the project is at rest, and compares it with the model. Returns `false` if a fault
    /// has made a deployment fail in a way that the model does not predict.
    fn settle(&mut self) -> bool {
        let deadline = self.sim.now + secs(200);
        let mut idle_seconds = 0;
        while idle_seconds < if self.may_fail { 15 } else { 2 } {
            self.wait(secs(1));
            let view = self.view();
            if view.active_rollouts(&name()).any(|rollout| rollout.is_paused) {
                self.send_rollout_command(RolloutAction::Promote);
            }
            let releases = view.objects.releases(&name()).0;
            let mut instances = view.assignments.values().flat_map(|own| own.instances());
            let is_busy = releases.values().any(|release| release.finished.is_none())
                || instances.any(|(_, assigned)| assigned.moving);
            idle_seconds = if is_busy || self.outage.is_some() { 0 } else { idle_seconds + 1 };
            self.check(self.sim.now < deadline, || "the project never came to rest".to_owned());
        }

        let releases = self.view().objects.releases(&name()).0;
        if !releases.values().skip(self.model.history.len()).all(|release| self.replay(release)) {
            return false;
        }
        self.compare();
        self.may_be_down = self.model.stable().services.values().all(|service| service.is_stopped);
        (self.may_fail, self.may_stop_job) = (false, !self.jobs.is_empty() && self.may_stop_job);
        true
    }

    fn replay(&mut self, release: &Release) -> bool {
        let (_, result) = release.finished.clone().expect("the project is at rest");
        self.note(&format!("release {} ({:?}): {result:?}", release.number, release.kind));
        let Some(op) = self.ops.get(&release.request) else {
            // Monitoring reverts the release before this one, and nothing else.
            let secret = self.model.stable().secret;
            self.check(secret == self.model.bad_secret, || {
                "a good release was reverted".to_owned()
            });
            let project = self.files.clone();
            self.model.history.push(Entry { project, is_definition: true, result });
            return true;
        };

        self.check(self.model.apply(op).is_some(), || format!("{op:?} was not rejected"));
        let mut services = self.model.push(op, result.clone()).services.values();
        let is_broken = services.any(|service| service.version.is_broken && service.count() > 0);
        let is_expected = match result {
            DeploymentResult::Succeeded => !is_broken,
            DeploymentResult::RolledBack(_) => is_broken || self.may_fail,
            DeploymentResult::Failed(_) if self.may_fail || self.may_be_down => return false,
            DeploymentResult::Failed(_) => false,
            DeploymentResult::Superseded => true,
        };
        self.check(is_expected, || format!("release {} has the wrong result", release.number));
        true
    }

    fn compare(&self) {
        let expected = self.model.stable();
        for (name, _) in SERVICES.into_iter().filter(|(name, _)| *name != JOB) {
            let running = self.sim.running().map(|(_, instance)| instance);
            let running = running.filter(|instance| instance.descriptor.service() == Some(name));
            let running = Vec::from_iter(running.map(|instance| (instance.spec, instance.secret)));
            let service = expected.services.get(name);
            let counts = match service {
                Some(service) if service.version.is_autoscaled && service.count() > 0 => {
                    AUTOSCALING.min..=AUTOSCALING.max
                }
                _ => service.map_or(0..=0, |service| service.count()..=service.count()),
            };
            let is_current = |(spec, secret): &(SpecId, Option<RequestId>)| {
                Some(*spec) == service.map(|service| service.version.spec)
                    && (secret.is_none() || *secret == expected.secret)
            };
            self.check(counts.contains(&(running.len() as u32)), || {
                format!("{name} has the wrong count: {running:?} instead of {service:?}")
            });
            self.check(running.iter().all(is_current), || {
                format!("{name} has the wrong version: {running:?} instead of {expected:?}")
            });
        }
    }
}

/// Returns whether the model could follow the sequence to its end.
fn run_sequence(seed: u64) -> bool {
    let mut sequence = Sequence::start(seed);
    let has_bad_secret = sequence.one_in(8);
    for _ in 0..COMMANDS_MAX - if has_bad_secret { 3 } else { 0 } {
        sequence.run_random_command();
        match sequence.rng.below(6) {
            0 => {}
            1..4 => {
                let pause = sequence.rng.duration(&(millis(100)..secs(10)));
                sequence.wait(pause);
            }
            _ if sequence.settle() => {}
            _ => return false,
        }
    }

    if !sequence.settle() {
        return false;
    }
    if has_bad_secret && !sequence.may_be_down {
        sequence.deploy_bad_secret();
    }
    true
}

#[test]
fn overlapping_commands_end_in_the_state_that_the_model_predicts() {
    let range = std::env::var("CONDUCT_SEQUENCES").unwrap_or_else(|_| "0..40".to_owned());
    let (first, end) = range.split_once("..").expect("a range such as 1..1001");
    let seeds = first.parse::<u64>().unwrap()..end.parse().unwrap();

    let results = Vec::from_iter(seeds.map(|seed| {
        let result = catch_unwind(|| run_sequence(seed));
        result.map_err(|_| eprintln!("CONDUCT_SEQUENCES={seed}..{} fails\n", seed + 1))
    }));
    let count = |result| results.iter().filter(|other| **other == result).count();
    println!("{} of {} sequences agreed to the end", count(Ok(true)), results.len());
    assert_eq!(count(Err(())), 0);
    assert!(count(Ok(false)) <= results.len().div_ceil(10), "too many sequences ended early");
}

#[test]
fn no_instance_keeps_the_secret_of_a_failed_or_superseded_release() {
    for seed in [2640, 2778, 2874, 3522, 3885] {
        assert!(run_sequence(seed));
    }
}
