//! Tests that the cluster rolls back a release that fails after its deployment, and no other.
//! `front` has the routes and never changes, like nginx in front of `api`.

use conduct_model::{ProjectName, RequestCounts, RequestId, SpecId, TimeSpan, Traffic};
use conduct_node::{
    Command, Definition, DeploymentResult, Measure, ProjectChange, Quota, Release, ReleaseKind,
    Secret, Verdict, View,
};
use conduct_sim::projects::{PROJECT, operator_edit};
use conduct_sim::{ExitKind, Sim, millis, secs};

use super::projects::{PreparedProject, prepare};

struct Shop {
    sim: Sim,
    project: PreparedProject,
    monitor: TimeSpan,
    /// The node that clients use.
    node: usize,
    /// Requests to `/…` fail while one of these specs has a ready instance.
    broken: Vec<SpecId>,
    /// Whether these requests fail regardless of the spec.
    has_outage: bool,
}

fn name() -> ProjectName {
    PROJECT.parse().expect("valid name")
}

impl Shop {
    fn start(seed: u64, monitor: TimeSpan) -> Shop {
        let mut sim = Sim::with_seed(seed).start();
        let project = prepare(&mut sim, "");
        let mut shop =
            Shop { sim, project, monitor, node: 0, broken: Vec::new(), has_outage: false };
        shop.up(|_| ());
        shop.node = (shop.owner() + 1) % 3;
        shop.serve(5);
        shop
    }

    fn view(&self) -> View {
        self.sim.view(self.node).expect("the node is running")
    }

    fn owner(&self) -> usize {
        *self.sim.events("owning").last().expect("an owner")
    }

    fn history(&self) -> Vec<Release> {
        self.view().objects.releases(&name()).0.into_values().collect()
    }

    fn verdict(&self, number: u64) -> Option<Verdict> {
        Some(self.history().into_iter().find(|release| release.number == number)?.verdict?.1)
    }

    fn running(&self, service: &str) -> SpecId {
        self.view().services(&name())[service]
    }

    /// Reports traffic once per second. A busy route is always healthy.
    fn serve(&mut self, seconds: u64) {
        for _ in 0..seconds {
            let fails = self.has_outage || self.broken.iter().any(|id| self.sim.ready(*id) > 0);
            let errors = if fails { 10 } else { 0 };
            let routes = [
                ("/static…".to_owned(), RequestCounts { requests: 990, errors: 0 }),
                ("/…".to_owned(), RequestCounts { requests: 10, errors }),
            ];
            let traffic =
                Traffic { requests: 1_000, errors, routes: routes.into(), ..Traffic::default() };
            let report = vec![(self.project.specs["front"].0, traffic)];
            self.sim.send_report(self.node, Command::Traffic(report));
            self.sim.run(secs(1));
        }
    }

    #[track_caller]
    fn serve_until(&mut self, seconds: u64, is_done: impl Fn(&Shop) -> bool) {
        for _ in 0..seconds {
            self.serve(1);
            if is_done(self) {
                return;
            }
        }
        panic!("{}\n{:?}", self.sim.timeline(), self.history());
    }

    fn change(&mut self, service: &'static str, is_broken: bool) -> SpecId {
        let spec = self.sim.publish_service(self.node, service, false);
        self.project.specs.insert(service, (spec, 2));
        self.broken.extend(is_broken.then_some(spec));
        self.serve(2);
        spec
    }

    #[track_caller]
    fn operate(&mut self, change: &ProjectChange) {
        let id = self.sim.change_project(self.node, change).expect("the release is admitted");
        self.serve_until(60, |shop| {
            shop.view().objects.releases(&name()).succeeded().any(|(_, done)| done.request == id)
        });
    }

    #[track_caller]
    fn up(&mut self, adjust: impl FnOnce(&mut Definition)) {
        let mut request = self.sim.release_request(&self.project.specs, self.project.secret);
        request.services.values_mut().for_each(|service| service.monitor = self.monitor);
        adjust(&mut request);
        self.operate(&ProjectChange::Up(Box::new(request)));
    }

    fn crash(&mut self, spec: SpecId) {
        let (node, instance) = self.sim.instances_on(&self.sim.all_nodes(), spec)[0];
        self.sim.kill_instance(node, instance);
    }

    /// Returns the releases that were rolled back automatically.
    fn reverted(&self) -> Vec<u64> {
        let succeeded =
            |release: &Release| matches!(release.finished, Some((_, DeploymentResult::Succeeded)));
        self.history().into_iter().filter(succeeded).filter_map(|release| release.reverts).collect()
    }
}

#[test]
fn errors_on_a_route_of_an_unchanged_service_roll_back_code_and_secrets() {
    let mut shop = Shop::start(1, Release::MONITOR);
    let good = shop.change("api", false);
    shop.up(|_| ());
    let secret = shop.project.secret;
    shop.project.secret = shop.sim.store_secret(0);
    shop.change("api", true);
    shop.up(|_| ());

    shop.serve_until(10, |shop| shop.history().len() == 4);
    shop.serve_until(20, |shop| shop.reverted() == [3]);
    assert_eq!(shop.running("api"), good);
    assert_eq!(shop.view().objects.version::<Secret>("store/password"), Some(secret));
    let rollback = operator_edit(ProjectChange::Rollback { service: None, to: None });
    let plain = shop.view().edit(&name(), RequestId::from_u128(1), &rollback);
    assert_eq!(plain.expect("an earlier release").kind, ReleaseKind::Rollback(1));

    shop.serve_until(130, |shop| shop.verdict(2) == Some(Verdict::Passed));
    shop.has_outage = true;
    shop.serve(20);
    assert_eq!(shop.history().len(), 4, "a rollback is not monitored");
}

#[test]
fn crash_every_30_seconds_rolls_back_despite_scaling_and_owner_failover() {
    let mut shop = Shop::start(2, Release::MONITOR);
    let good = shop.running("api");
    let bad = shop.change("api", false);
    shop.up(|_| ());
    shop.operate(&ProjectChange::Scale([("api".to_owned(), 3)].into()));

    for crashes in 0..3 {
        shop.serve(8);
        if crashes == 1 {
            let owner = shop.owner();
            shop.sim.power_off(owner);
        }
        shop.serve(22);
        assert_eq!(shop.verdict(2), None);
        shop.crash(bad);
    }
    shop.serve_until(20, |shop| shop.reverted() == [2]);
    assert_eq!((shop.sim.ready(good), shop.sim.ready(bad)), (3, 0));
}

#[test]
fn quota_does_not_block_an_automatic_rollback() {
    let mut shop = Shop::start(1, Release::MONITOR);
    let good = shop.running("api");
    let bad = shop.change("api", false);
    shop.project.specs.insert("api", (bad, 1));
    shop.up(|_| ());
    let quota = Quota { limits: [(Measure::Instances, 1)].into() };
    shop.sim.command(shop.node, Command::set(PROJECT, &quota));

    shop.broken.push(bad);
    shop.serve_until(60, |shop| shop.reverted() == [2]);
    assert_eq!((shop.sim.ready(good), shop.sim.ready(bad)), (2, 0));
}

#[test]
fn rollback_happens_once_whenever_the_owner_fails() {
    for step in 0..10 {
        let mut shop = Shop::start(step, Release::MONITOR);
        let good = shop.running("api");
        shop.change("api", true);
        shop.up(|_| ());
        shop.serve(step);
        shop.sim.run(millis(step * 70));
        let owner = shop.owner();
        shop.sim.power_off(owner);

        shop.serve_until(60, |shop| shop.reverted() == [2]);
        shop.serve(10);
        assert_eq!((shop.history().len(), shop.running("api")), (3, good));
    }
}

#[test]
fn rollback_reverts_only_the_broken_one_of_two_releases() {
    for (broken, other, number) in [("api", "worker", 2), ("worker", "api", 3)] {
        let mut shop = Shop::start(3, Release::MONITOR);
        let good = shop.running(broken);
        for service in ["api", "worker"] {
            shop.change(service, service == broken);
            shop.up(|_| ());
        }

        shop.serve(30);
        assert_eq!(shop.reverted(), [number]);
        assert_eq!(shop.running(broken), good);
        assert_eq!(shop.running(other), shop.project.specs[other].0);
    }
}

#[test]
fn two_broken_versions_in_a_row_are_both_rolled_back() {
    let mut shop = Shop::start(8, Release::MONITOR);
    let good = shop.running("api");
    for _ in 0..2 {
        shop.change("api", true);
        shop.up(|_| ());
    }

    shop.serve_until(40, |shop| shop.reverted() == [3, 2]);
    assert_eq!((shop.verdict(1), shop.running("api")), (None, good));
}

#[test]
fn server_that_exits_with_status_0_is_rolled_back() {
    let mut shop = Shop::start(9, Release::MONITOR);
    let bad = shop.change("worker", false);
    let published = shop.sim.history.specs.get_mut(&bad).expect("a spec");
    published.behavior.exits = Some((secs(30)..secs(31), ExitKind::Code(0)));
    shop.up(|_| ());
    shop.serve_until(50, |shop| shop.reverted() == [2]);
}

#[test]
fn fifty_good_releases_pass_despite_errors_from_deployments_and_node_failures() {
    let mut shop = Shop::start(4, TimeSpan::secs(10));
    for number in 2..52 {
        shop.change("api", false);
        shop.has_outage = true;
        shop.up(|_| ());
        shop.has_outage = false;
        shop.serve(2);

        let db = shop.running("db");
        let (victim, _) = shop.sim.instances_on(&shop.sim.all_nodes(), db)[0];
        if number % 10 == 0 {
            shop.node = (victim + 1) % 3;
            shop.sim.power_off(victim);
            shop.has_outage = true;
            shop.serve_until(60, |shop| shop.sim.ready(db) == 1);
            shop.serve(8);
            shop.has_outage = false;
            shop.sim.power_on(victim);
        }
        shop.serve_until(60, |shop| shop.verdict(number).is_some());
        assert_eq!(shop.verdict(number), Some(Verdict::Passed), "release {number}");
    }
}

#[test]
fn earlier_errors_and_a_stopped_service_do_not_count_against_a_release() {
    let mut shop = Shop::start(5, TimeSpan::secs(15));
    shop.has_outage = true;
    shop.serve(10);
    assert!(matches!(shop.verdict(1), Some(Verdict::Failed { obstacle: Some(_), .. })));
    shop.change("api", false);
    shop.up(|_| ());
    shop.serve_until(40, |shop| shop.verdict(2) == Some(Verdict::Passed));

    let mut shop = Shop::start(6, TimeSpan::secs(15));
    shop.change("api", false);
    shop.up(|_| ());
    shop.operate(&ProjectChange::Stop(vec!["db".to_owned()]));
    shop.has_outage = true;
    shop.serve_until(40, |shop| shop.verdict(2) == Some(Verdict::Cancelled));
}

#[test]
fn broken_release_stays_if_rollback_or_monitoring_is_disabled() {
    for monitor in [Release::MONITOR, TimeSpan::ZERO] {
        let mut shop = Shop::start(7, Release::MONITOR);
        let bad = shop.change("api", true);
        shop.monitor = monitor;
        shop.up(|request| request.rolls_back = monitor == TimeSpan::ZERO);
        shop.serve(20);

        let has_failed = matches!(shop.verdict(2), Some(Verdict::Failed { .. }));
        assert_eq!(has_failed, monitor > TimeSpan::ZERO);
        assert_eq!((shop.verdict(1), shop.running("api")), (None, bad));
    }
}

#[test]
fn repeating_a_broken_release_that_was_not_rolled_back_fails_again() {
    let mut shop = Shop::start(10, TimeSpan::secs(15));
    shop.serve_until(20, |shop| shop.verdict(1) == Some(Verdict::Passed));
    shop.change("api", true);
    for number in [2, 3] {
        shop.up(|request| request.rolls_back = false);
        shop.serve(20);
        assert!(matches!(shop.verdict(number), Some(Verdict::Failed { .. })), "release {number}");
    }
}
