//! A service that is autoscaled and rebalanced, and a job on a schedule.

use conduct_model::{BundleId, Restart, Span, Traffic, Wall};
use conduct_node::{Autoscaling, Command, Rebalancing, Schedule};

use crate::history::{Request, descriptor};
use crate::instance::{Ending, Program};
use crate::machine::EPOCH_MILLIS;
use crate::time::{Dice, millis, secs};
use crate::world::World;

/// The name of the autoscaled service, and of its system.
pub(crate) const SERVICE: &str = "auto";
/// The same for the job and its schedule.
pub(crate) const JOB: &str = "job";

/// Requests to the service come only during the faults.
pub(crate) const AUTOSCALING: Autoscaling = Autoscaling {
    min: 2,
    max: 5,
    cpu_percent: None,
    request_millis: Some(10_000),
    query: None,
    calm: Span::secs(10),
};

impl World {
    /// A schedule with the defaults of the command line.
    pub fn schedule(job: BundleId) -> Schedule {
        Schedule {
            job,
            cron: String::new(),
            time_zone: String::new(),
            since: Wall::default(),
            is_paused: false,
            may_overlap: false,
            catches_up: false,
            retries: 0,
            time_limit: None,
            triggered_at: Wall::default(),
            cancelled_at: Wall::default(),
        }
    }

    /// The time of a clock that never jumps.
    pub fn true_wall(&self) -> Wall {
        Wall::from_millis(EPOCH_MILLIS as u64 + self.now.as_millis())
    }

    /// All daemons report a time of the schedule `job/job`.
    pub fn report_due(&mut self, at: Wall) {
        for node in self.everyone() {
            let (system, name) = (JOB.parse().expect("a name"), JOB.to_owned());
            self.send_report(node, Command::ReportDue { system, name, at });
        }
    }

    fn publish_policies(&mut self) {
        let (mut service, mut job) = (descriptor(SERVICE, SERVICE), descriptor(JOB, JOB));
        service.max_per_node = AUTOSCALING.max;
        (job.restart, job.exclusive) = (Restart::Never, true);
        let exits = Some((millis(100)..secs(9), Ending::Code(0)));
        for (descriptor, program) in
            [(service, Program::default()), (job, Program { exits, ..Program::default() })]
        {
            self.history.deployed.insert(descriptor.name.clone());
            let bundle = self.publish(descriptor, program);
            self.request(0, bundle, Request::Load);
        }
    }

    pub(crate) fn bundle_called(&self, name: &str) -> Option<BundleId> {
        self.history.bundles.iter().find(|(_, it)| it.descriptor.name == name).map(|(id, _)| *id)
    }

    /// An operator sets what is missing and moves an instance. Daemons report requests and a due time.
    pub(crate) fn operate_policies(&mut self) {
        let Some((service, job)) = self.bundle_called(SERVICE).zip(self.bundle_called(JOB)) else {
            return self.publish_policies();
        };
        let mut dice = Dice::of(self.clients.dice.bits(), "policy", 0);
        let node = dice.below(self.machines.len() as u64) as usize;
        let Some(view) = self.view(node) else { return };
        let Some(bundle) = view.bundles.get(&service) else { return };
        if bundle.desired.is_none() {
            self.request(node, service, Request::Scale(1));
            self.send_change(node, Command::set("auto/auto", &AUTOSCALING));
            let schedule = Schedule { catches_up: true, ..World::schedule(job) };
            self.send_change(node, Command::set("job/job", &schedule));
        }
        let instances: Vec<_> = bundle.instances.keys().copied().collect();
        if let Some(instance) = dice.pick(&instances).filter(|_| dice.below(2) == 0) {
            let moves = [(*instance, self.machines[node].key())].into();
            self.send_change(node, Command::set(SERVICE, &Rebalancing { moves }));
        }
        let traffic = Traffic { requests: dice.below(600), ..Traffic::default() };
        self.send_report(node, Command::Traffic(vec![(service, traffic)]));
        // Daemons repeat a time, also to a new owner.
        let wall = self.true_wall().as_millis();
        self.report_due(Wall::from_millis(wall - wall % 12_000));
    }
}
