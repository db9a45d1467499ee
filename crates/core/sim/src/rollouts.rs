//! A service with several releases, an operator who deploys them, and proxies that report how they
//! answer.

use conduct_model::runtime::ExitStatus;
use conduct_model::{BundleId, RequestId, RolloutPlan, Span, Strategy, SystemName, Traffic, Wall};
use conduct_node::{Command, RolloutAction, RolloutCommand, RolloutRequest, View, rollout_name};

use crate::history::{Request, descriptor};
use crate::instance::{Program, Start};
use crate::time::{Dice, PerMillion, millis};
use crate::world::World;

/// The name of all releases, and of their system.
const SERVICE: &str = "app";

/// Of a rollout. Short, so that rollouts end soon after the faults.
const DEADLINE: Span = Span::secs(12);

impl World {
    fn publish_releases(&mut self) {
        let dice = &mut self.clients.dice;
        let mut descriptor = descriptor(SERVICE, SERVICE);
        descriptor.max_per_node = 4;
        descriptor.exclusive = dice.hits(PerMillion::percent(20));
        self.releases.scale = dice.within(1..5) as u32;
        let sound = Program::default();
        let with = |start| Program { start, ..sound.clone() };
        let crashes = with(Start::Exits(millis(10)..millis(900), ExitStatus::Code(1)));
        for program in [sound.clone(), sound.clone(), crashes, with(Start::NeverReady), sound] {
            let release = self.publish(descriptor.clone(), program);
            self.request(0, release, Request::Load);
            self.releases.all.push(release);
        }
        self.releases.failing = self.releases.all.last().copied();
    }

    /// The command that asks for a rollout, based on what a node knows, and the id of the rollout.
    pub fn rollout_command(
        &mut self,
        view: &View,
        new: BundleId,
        change: impl FnOnce(&mut RolloutRequest),
    ) -> (Command, RequestId) {
        let descriptor = &self.history.bundles[&new].descriptor;
        let releases = self.history.bundles.iter();
        let releases = releases.filter(|(_, it)| it.descriptor.name == descriptor.name);
        let releases: Vec<BundleId> = releases.map(|(id, _)| *id).collect();
        let runs = |id: &&BundleId| {
            view.bundles.get(id).and_then(|it| it.desired).is_some_and(|it| it.scale > 0)
        };
        let mut request = RolloutRequest {
            service: descriptor.name.clone(),
            old: releases.iter().find(runs).copied(),
            new,
            successors: releases,
            scale: None,
            plan: RolloutPlan::default(),
            is_queued: false,
            number: view.objects.count::<RolloutRequest>() as u64,
            by: "operator".to_owned(),
            at: Wall::default(),
            is_step: false,
        };
        change(&mut request);
        self.history.deployed.insert(descriptor.name.clone());
        let id = self.clients.draw_request_id();
        (Command::set(&rollout_name(&descriptor.system.name, id), &request), id)
    }

    /// An operator asks any node for a rollout, or to change the present one.
    pub(crate) fn operate_rollouts(&mut self) {
        if self.releases.all.is_empty() {
            return self.publish_releases();
        }
        let mut dice = Dice::of(self.clients.dice.bits(), "rollout", 0);
        let node = dice.below(self.machines.len() as u64) as usize;
        let Some(view) = self.view(node) else { return };
        let system: SystemName = SERVICE.parse().expect("a name");
        let running = view.rollouts.get(&system).filter(|it| !it.has_ended());
        let (scale, mut commands) = (self.releases.scale, Vec::new());
        if let Some(rollout) = running {
            let counts = rollout.old.into_iter().chain([rollout.new]).map(|bundle| {
                let errors = if Some(bundle) == self.releases.failing { 20 } else { 0 };
                (bundle, Traffic { requests: 40, errors, ..Traffic::default() })
            });
            commands.push(Command::Traffic(counts.collect()));
        }
        match running.filter(|_| dice.below(4) > 0) {
            Some(rollout) => {
                use RolloutAction::{Abort, Pause, Promote, Resume};
                let action =
                    *dice.pick(&[Pause, Resume, Resume, Resume, Abort, Promote]).expect("some");
                let command = RolloutCommand { number: rollout.commands + 1, action };
                commands.push(Command::set(&rollout_name(&system, rollout.id), &command));
            }
            None => {
                let new = self.releases.all[dice.below(7) as usize % 5];
                let can_overlap = !self.history.bundles[&new].descriptor.exclusive;
                let (command, _) = self.rollout_command(&view, new, |request| {
                    request.plan = draw_plan(&mut dice, can_overlap);
                    (request.scale, request.is_queued) = (Some(scale), dice.below(2) == 0);
                });
                commands.push(command);
            }
        }
        commands.into_iter().for_each(|command| self.send_change(node, command));
    }
}

fn draw_plan(dice: &mut Dice, can_overlap: bool) -> RolloutPlan {
    let rolling = RolloutPlan {
        deadline: DEADLINE,
        min_ready: Span::millis(dice.below(3) * 400),
        pause_after: (dice.below(6) == 0).then_some(1),
        ..RolloutPlan::default()
    };
    let canary = Strategy::Canary { steps: vec![5, 50], interval: Span::secs(2), is_sticky: false };
    match dice.below(6) {
        _ if !can_overlap => RolloutPlan { max_surge: 0, max_unavailable: 1, ..rolling },
        0 => RolloutPlan { strategy: Strategy::BlueGreen, ..rolling },
        1 => RolloutPlan { strategy: canary, ..rolling },
        2 => RolloutPlan { max_surge: 2, max_unavailable: 1, ..rolling },
        _ => rolling,
    }
}
