//! A project of five dependent services, an operator who applies good and bad releases of it, and teams
//! that claim the same name.

use conduct_model::runtime::{ClaimedName, ExitStatus};
use conduct_model::{
    BundleId, OnQuarantine, RequestId, Restart, RolloutPlan, SecretId, SecretUse, SortedMap,
    SortedSet, Span, SystemName, Wall,
};
use conduct_node::{
    AdmittedRollout, ApplyAsk, ApplyKind, Command, ProjectService, RolloutAsk, Secret,
    ServiceChange, rollout_name,
};

use crate::bugs::Bug;
use crate::history::{ClientKind, Request, SentClaim, descriptor};
use crate::instance::{Ending, Program, Start};
use crate::time::{Dice, Moment, millis, secs};
use crate::world::World;

pub const PROJECT: &str = "store";

/// Each with those that it depends on.
pub const SERVICES: [(&str, &[&str]); 5] =
    [("db", &[]), (JOB, &["db"]), ("api", &["db", JOB]), ("front", &["api"]), (OPTIONAL, &["db"])];
const JOB: &str = "migrate";
const OPTIONAL: &str = "worker";

/// Short, so that applies end soon after the faults.
const DEADLINE: Span = Span::secs(20);
/// A client has loaded its releases after this, if all is well.
const LOAD_TIME: Moment = millis(1_500);

pub(crate) fn system() -> SystemName {
    PROJECT.parse().expect("a name")
}

pub(crate) fn secret() -> SecretId {
    format!("{PROJECT}/password").parse().expect("a name")
}

impl World {
    /// A new release of a service of the project, which a client begins to load.
    pub fn publish_service(&mut self, node: usize, service: &str, is_broken: bool) -> BundleId {
        let (_, needs) = SERVICES.iter().find(|(name, _)| *name == service).expect("a service");
        let mut it = descriptor(&format!("{PROJECT}-{service}"), PROJECT);
        it.system.version = service.parse().expect("a name");
        (it.max_per_node, it.on_quarantine, it.can_overlap) =
            (4, OnQuarantine::Keep, service != "db");
        if !self.bugs.has(Bug::NoDependencies) {
            it.depends_on = needs.iter().map(ToString::to_string).collect();
        }
        if ["db", "api"].contains(&service) {
            let (id, (on_change, signal)) = (secret(), Default::default());
            it.secrets.push(SecretUse { file: id.name.clone(), id, env: None, on_change, signal });
        }
        let mut program = Program { archive_bytes: 64 << 10, ..Program::default() };
        if service == JOB {
            (it.restart, it.on_quarantine) = (Restart::Never, OnQuarantine::Stop);
            program.exits = Some((millis(100)..secs(1), Ending::Code(is_broken.into())));
        } else if is_broken {
            program.start = Start::Exits(millis(10)..millis(900), ExitStatus::Code(1));
        }
        self.history.deployed.insert(it.name.clone());
        let release = self.publish(it, program);
        self.request(node, release, Request::Load);
        release
    }

    /// A new value for the secret of the project. Returns its version.
    pub fn keep_secret(&mut self, node: usize) -> RequestId {
        let (version, (changed_at, changed_by)) =
            (self.clients.draw_request_id(), Default::default());
        let value = Secret { encrypted: version.to_string().into(), changed_at, changed_by };
        self.send_change(node, Command::set(&Secret::kept_name(&secret(), version), &value));
        version
    }

    /// What `conduct apply --prune` asks for.
    pub fn apply_ask(
        &self,
        releases: &SortedMap<&str, (BundleId, u32)>,
        version: RequestId,
    ) -> ApplyAsk {
        let service = |(name, &(release, replicas)): (&&str, &(BundleId, u32))| {
            let service = ProjectService {
                release,
                replicas,
                is_job: *name == JOB,
                is_kept: false,
                plan: RolloutPlan {
                    deadline: DEADLINE,
                    monitor: Span::millis(500),
                    ..Default::default()
                },
                image: None,
                change: ServiceChange::default(),
                changes: Vec::new(),
            };
            (name.to_string(), (service, true))
        };
        ApplyAsk {
            kind: if releases.is_empty() { ApplyKind::Down } else { ApplyKind::Files },
            services: releases.iter().map(service).collect(),
            keeps: Some(SortedSet::new()),
            secrets: releases.keys().take(1).map(|_| (secret().name, version)).collect(),
            rolls_back: true,
            deadline: DEADLINE,
            by: "operator".to_owned(),
            at: Wall::default(),
            commit: None,
        }
    }

    /// Sends an apply if the node admits it, and returns its id.
    pub fn apply(&mut self, node: usize, ask: ApplyAsk) -> Option<RequestId> {
        let view = self.view(node)?;
        let is_kept =
            |it: &RequestId| view.objects.get::<Secret>(&Secret::kept_name(&secret(), *it));
        ask.secrets.values().try_for_each(|it| is_kept(it).map(drop))?;
        let mut apply = view.admit_apply(&system(), ask).ok()?;
        let id = self.clients.draw_request_id();
        self.history.applies.push((id, apply.clone()));
        apply.rolls_back &= !self.bugs.has(Bug::NoRollback);
        self.send_change(node, Command::set(&rollout_name(&system(), id), &apply));
        Some(id)
    }

    /// An operator changes the project through any node, and waits for no earlier change.
    pub(crate) fn operate_project(&mut self) {
        let mut dice = Dice::of(self.clients.dice.bits(), "project", 0);
        let node = dice.below(self.machines.len() as u64) as usize;
        let Some(view) = self.view(node) else { return };
        let running = view.services(&system());
        match dice.below(16) {
            0 | 1 => {
                let author = ("operator".to_owned(), Wall::default());
                if let Ok(ask) = view.rollback_ask(&system(), (None, None), author) {
                    self.apply(node, ask);
                }
            }
            2 => {
                let Some(&new) = running.get("front") else { return };
                let (id, by, at) = (self.clients.draw_request_id(), String::new(), Wall::default());
                let (replace, scale) = (Some(new), None);
                let ask = RolloutAsk {
                    id,
                    new,
                    replace,
                    scale,
                    is_queued: true,
                    has_monitor: true,
                    by,
                    at,
                };
                let plan = |_| Ok(RolloutPlan { deadline: DEADLINE, ..RolloutPlan::default() });
                if let Ok(AdmittedRollout::New(restart)) = view.admit_rollout(ask, plan) {
                    self.send_change(node, Command::set(&rollout_name(&system(), id), &*restart));
                }
            }
            3 => _ = self.apply(node, self.apply_ask(&SortedMap::new(), RequestId::from_u128(0))),
            _ => {
                let broken = dice.below(12) as usize;
                let mut releases = SortedMap::new();
                for (number, (service, _)) in SERVICES.into_iter().enumerate() {
                    let is_sound = |it: &&BundleId| {
                        let program = &self.history.bundles[*it].program;
                        program.is_sound() || matches!(program.exits, Some((_, Ending::Code(0))))
                    };
                    let release = match running.get(service).filter(is_sound) {
                        _ if service == OPTIONAL && dice.below(3) == 0 => continue,
                        Some(release) if number != broken && dice.below(2) == 0 => *release,
                        _ => self.publish_service(node, service, number == broken),
                    };
                    let replicas =
                        if ["db", JOB].contains(&service) { 1 } else { dice.within(1..3) };
                    releases.insert(service, (release, replicas as u32));
                }
                let present = view.objects.version::<Secret>(&secret().to_string());
                let version = present.filter(|_| dice.below(3) > 0);
                let version = version.unwrap_or_else(|| self.keep_secret(node));
                let ask = self.apply_ask(&releases, version);
                self.fault_event_at(self.now + LOAD_TIME, move |world| _ = world.apply(node, ask));
            }
        }
    }

    /// Two teams load a bundle with the same service name, and claim it at about the same time through
    /// different nodes.
    pub fn claim_twice(&mut self) {
        let mut dice = Dice::of(self.clients.dice.bits(), "claim", 0);
        let (first, round) =
            (dice.below(self.machines.len() as u64) as usize, self.history.bundles.len());
        for team in 0..2 {
            let (node, name) =
                ((first + team) % self.machines.len(), format!("team{team}-{round}"));
            let mut it = descriptor(&name, &name);
            it.names = vec![ClaimedName::of_service(&format!("pay-{round}"))];
            self.history.deployed.insert(name);
            let bundle =
                self.publish(it, Program { archive_bytes: 64 << 10, ..Program::default() });
            self.request(node, bundle, Request::Load);
            self.fault_event_at(self.now + LOAD_TIME + millis(dice.below(20)), move |world| {
                let Some(uid) = world.node(node).map(conduct_node::Node::uid) else { return };
                let claim = Command::Claim { bundle, takes_over: world.bugs.has(Bug::ForcedClaim) };
                world.disturb(node);
                world.compare_clocks();
                let client = world.send_command(node, Moment::ZERO, ClientKind::Driver, claim);
                world.history.claims.push(SentClaim { client, bundle, node, uid });
            });
        }
    }
}
