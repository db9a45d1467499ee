//! Workload that exercises policies: an autoscaled service and a scheduled job. Each is the only
//! service of its project.

use conduct_model::{
    OnQuarantine, ProjectName, RequestId, Restart, ServiceInfo, SortedMap, SpecId, TimeSpan,
    Traffic, WallTime,
};
use conduct_node::{Autoscaling, Command, CronPolicy, Policies, ProjectChange, View};

use crate::history::{Request, descriptor};
use crate::instance::{Behavior, ExitKind};
use crate::machine::EPOCH_MILLIS;
use crate::projects::operator_edit;
use crate::time::{SimRng, millis, secs};
use crate::world::World;

/// Spec name of the autoscaled service, `auto/web`.
pub(crate) const SERVICE: &str = "auto-web";
/// Spec name of the scheduled job, `job/report`.
pub(crate) const JOB: &str = "job-report";

/// How far ahead of the true time the job's due times are. A schedule ignores the times before its
/// release finished, so without this lead, a clock fault would change which runs start.
const DUE_LEAD_MILLIS: u64 = 24 * 3_600_000;

/// Autoscaling policy of the simulated service, which receives traffic only during the fault phase.
pub(crate) const AUTOSCALING: Autoscaling = Autoscaling {
    min: 2,
    max: 5,
    cpu_percent: None,
    request_millis: Some(10_000),
    cooldown: TimeSpan::secs(10),
};

fn is_deploying(view: &View, project: &ProjectName) -> bool {
    view.objects.releases(project).0.values().any(|release| release.finished.is_none())
}

impl World {
    /// Submits a release with `builder` as the only service of its project. Returns its ID, or
    /// `None` if the node does not admit it.
    pub fn deploy_service(
        &mut self,
        node: usize,
        builder: SpecId,
        replicas: u32,
        policies: Policies,
    ) -> Option<RequestId> {
        let descriptor = &self.history.specs[&builder].descriptor;
        let project = descriptor.project.name.clone();
        let name = descriptor.service()?.to_owned();
        let services = SortedMap::from([(name.as_str(), (builder, replicas))]);
        let mut request = self.release_request(&services, RequestId::from_u128(0));
        request.secrets.clear();
        request.services.get_mut(&name)?.policies = policies;

        self.submit_edit(node, project, operator_edit(ProjectChange::Up(Box::new(request))))
    }

    /// Returns the true wall time, unaffected by any machine's skew.
    pub fn true_wall_time(&self) -> WallTime {
        WallTime::from_millis(EPOCH_MILLIS as u64 + self.now.as_millis())
    }

    /// Makes every daemon report that the schedule `job/report` is due at `at`.
    pub fn report_due(&mut self, at: WallTime) {
        for node in self.all_nodes() {
            let project = "job".parse().expect("valid name");
            let name = "job/report".to_owned();
            self.send_report(node, Command::ReportDue { project, name, at });
        }
    }

    fn publish_policies(&mut self) {
        let mut service = descriptor(SERVICE, "auto");
        let mut job = descriptor(JOB, "job");
        service.service = Some(ServiceInfo::named("web"));
        service.on_quarantine = OnQuarantine::Keep;
        service.max_per_node = AUTOSCALING.max;
        job.service = Some(ServiceInfo::named("report"));
        job.lifecycle.restart = Restart::Never;
        job.exclusive = true;
        let exits = Some((millis(100)..secs(9), ExitKind::Code(0)));
        for (descriptor, behavior) in
            [(service, Behavior::default()), (job, Behavior { exits, ..Behavior::default() })]
        {
            self.history.managed.insert(descriptor.name.clone());
            let spec = self.publish(descriptor, behavior);
            self.request(0, spec, Request::Load);
        }
    }

    pub(crate) fn find_spec(&self, name: &str) -> Option<SpecId> {
        self.history.specs.iter().find(|(_, spec)| spec.descriptor.name == name).map(|(id, _)| *id)
    }

    /// Runs one round of the autoscaling and cron workload. Deploys any missing policies, reports
    /// traffic, and reports the scheduled job as due.
    pub(crate) fn operate_policies(&mut self) {
        let Some((service, job)) = self.find_spec(SERVICE).zip(self.find_spec(JOB)) else {
            return self.publish_policies();
        };

        let mut rng = SimRng::new(self.clients.rng.next_u64(), "policy", 0);
        let node = rng.below(self.machines.len() as u64) as usize;
        let Some(view) = self.view(node) else { return };
        let Some(spec) = view.specs.get(&service) else { return };
        let [service_project, job_project] = [service, job]
            .map(|builder| self.history.specs[&builder].descriptor.project.name.clone());
        let is_autoscaled = spec.scale() > 0 && view.objects.autoscalers().next().is_some();
        if !is_autoscaled && !is_deploying(&view, &service_project) {
            let policies = Policies { autoscaling: Some(AUTOSCALING), ..Policies::default() };
            self.deploy_service(node, service, 1, policies);
        }
        if view.objects.schedules().next().is_none() && !is_deploying(&view, &job_project) {
            let policies =
                Policies { schedule: Some(CronPolicy::default()), ..Policies::default() };
            self.deploy_service(node, job, 0, policies);
        }

        let traffic = Traffic { requests: rng.below(600), ..Traffic::default() };
        self.send_report(node, Command::Traffic(vec![(service, traffic)]));
        // Daemons report the same due time repeatedly, including to a new owner.
        let wall = self.true_wall_time().as_millis() + DUE_LEAD_MILLIS;
        self.report_due(WallTime::from_millis(wall - wall % 12_000));
    }
}
