//! Workload that exercises policies: an autoscaled, rebalanced service and a scheduled job.

use conduct_model::{BundleId, Restart, TimeSpan, Traffic, WallTime};
use conduct_node::{Autoscaling, Command, CronPolicy, Rebalancing, Schedule, ScheduleControl};

use crate::history::{Request, descriptor};
use crate::instance::{Behavior, ExitKind};
use crate::machine::EPOCH_MILLIS;
use crate::time::{SimRng, millis, secs};
use crate::world::World;

/// Name of the autoscaled service and its system.
pub(crate) const SERVICE: &str = "auto";
/// The name shared by the scheduled job, its system and its schedule.
pub(crate) const JOB: &str = "job";

/// Autoscaling policy of the simulated service, which receives traffic only during the fault phase.
pub(crate) const AUTOSCALING: Autoscaling = Autoscaling {
    min: 2,
    max: 5,
    cpu_percent: None,
    request_millis: Some(10_000),
    query: None,
    cooldown: TimeSpan::secs(10),
};

impl World {
    /// Returns a schedule for `job` with the CLI's default settings.
    pub fn default_schedule(job: BundleId) -> Schedule {
        Schedule { job, policy: CronPolicy::default(), control: ScheduleControl::default() }
    }

    /// Returns the true wall time, unaffected by any machine's skew.
    pub fn true_wall_time(&self) -> WallTime {
        WallTime::from_millis(EPOCH_MILLIS as u64 + self.now.as_millis())
    }

    /// Makes every daemon report that the schedule `job/job` is due at `at`.
    pub fn report_due(&mut self, at: WallTime) {
        for node in self.all_nodes() {
            let system = JOB.parse().expect("valid name");
            let name = JOB.to_owned();
            self.send_report(node, Command::ReportDue { system, name, at });
        }
    }

    fn publish_policies(&mut self) {
        let mut service = descriptor(SERVICE, SERVICE);
        let mut job = descriptor(JOB, JOB);
        service.max_per_node = AUTOSCALING.max;
        job.restart = Restart::Never;
        job.exclusive = true;
        let exits = Some((millis(100)..secs(9), ExitKind::Code(0)));
        for (descriptor, behavior) in
            [(service, Behavior::default()), (job, Behavior { exits, ..Behavior::default() })]
        {
            self.history.managed.insert(descriptor.name.clone());
            let bundle = self.publish(descriptor, behavior);
            self.request(0, bundle, Request::Load);
        }
    }

    pub(crate) fn find_bundle(&self, name: &str) -> Option<BundleId> {
        self.history
            .bundles
            .iter()
            .find(|(_, bundle)| bundle.descriptor.name == name)
            .map(|(id, _)| *id)
    }

    /// Runs one round of the autoscaling and cron workload. Creates any missing policies, sometimes
    /// moves an instance, reports traffic, and reports the scheduled job as due.
    pub(crate) fn operate_policies(&mut self) {
        let Some((service, job)) = self.find_bundle(SERVICE).zip(self.find_bundle(JOB)) else {
            return self.publish_policies();
        };

        let mut rng = SimRng::new(self.clients.rng.next_u64(), "policy", 0);
        let node = rng.below(self.machines.len() as u64) as usize;
        let Some(view) = self.view(node) else { return };
        let Some(bundle) = view.bundles.get(&service) else { return };
        if bundle.desired.is_none() {
            self.request(node, service, Request::Scale(1));
            self.send_change(node, Command::set("auto/auto", &AUTOSCALING));
            let mut schedule = World::default_schedule(job);
            schedule.policy.catches_up = true;
            self.send_change(node, Command::set("job/job", &schedule));
        }

        let instances: Vec<_> = bundle.instances.keys().copied().collect();
        if let Some(instance) = rng.pick(&instances).filter(|_| rng.below(2) == 0) {
            let moves = [(*instance, self.machines[node].key())].into();
            self.send_change(node, Command::set(SERVICE, &Rebalancing { moves }));
        }

        let traffic = Traffic { requests: rng.below(600), ..Traffic::default() };
        self.send_report(node, Command::Traffic(vec![(service, traffic)]));
        // Daemons report the same due time repeatedly, including to a new owner.
        let wall = self.true_wall_time().as_millis();
        self.report_due(WallTime::from_millis(wall - wall % 12_000));
    }
}
