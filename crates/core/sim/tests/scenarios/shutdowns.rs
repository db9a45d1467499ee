//! A machine that shuts down stops its instances in order, and they return with it.

use conduct_model::{BundleId, Span};
use conduct_node::{Command, Reply};
use conduct_sim::{BundleSpec, DiskFault, Sim, bundle, secs};

/// A service of the project `shop` that needs 14 s to end, longer than a lease lasts.
fn service(name: &str, depends_on: &[&str]) -> BundleSpec {
    let spec = bundle(name).system("shop").program(|it| it.stops = Some(secs(14)..secs(15)));
    spec.describe(|it| {
        it.system.version = name.parse().expect("a name");
        it.depends_on = depends_on.iter().map(ToString::to_string).collect();
        it.stop_grace = Some(Span::secs(30));
    })
}

/// Shuts a node down. Its instances have to get their signals in this order, each after the end of the
/// one before, and all of their time.
fn shut_down(sim: &mut Sim, node: usize, order: &[BundleId]) {
    let instances: Vec<_> = order.iter().map(|it| sim.instances_on(&[node], *it)[0].1).collect();
    assert_eq!(sim.command(node, Command::Shutdown), Reply::Done);
    let mut before = secs(0);
    for id in instances {
        let instance = sim.instance(node, id).expect("it is not forgotten yet");
        let (signalled, ended) = instance.stopping.zip(instance.ended).expect("it has ended");
        assert!(before <= signalled && signalled + secs(14) <= ended, "{}", sim.timeline());
        before = ended;
    }
    sim.power_off(node);
}

#[test]
fn the_only_node_stops_dependants_first_and_runs_everything_again() {
    let mut sim = Sim::with_seed(5).nodes(1).start();
    let db = sim.load(service("db", &[]).volume("data"));
    let web = sim.load(service("web", &["api"]));
    // The way from `web` to `db` leads through a service without instances here.
    sim.load(service("api", &["db"]).scale(0));
    let circle = [sim.load(service("hen", &["egg"])), sim.load(service("egg", &["hen"]))];
    shut_down(&mut sim, 0, &[web, db]);
    sim.power_on(0);
    for bundle in [db, web].into_iter().chain(circle) {
        sim.until_ready(bundle, 1, secs(20));
    }
}

#[test]
fn a_database_serves_until_its_dependant_on_the_same_node_has_ended() {
    let mut sim = Sim::with_seed(5).start();
    let db = sim.load(service("db", &[]).volume("data"));
    let web = sim.load(service("web", &["db"]).scale(3));
    let home = sim.starts(db)[0];
    shut_down(&mut sim, home, &[web, db]);
    assert_eq!(sim.ready(web), 2);
    sim.run(secs(60));
    sim.power_on(home);
    sim.until_ready(db, 1, secs(20));
    sim.until_ready(web, 3, secs(20));
}

#[test]
fn a_node_with_a_slow_disk_reports_the_end_of_its_instance_before_it_goes() {
    let mut sim = Sim::with_seed(5).start();
    let db = sim.load(service("db", &[]).volume("data"));
    let home = sim.starts(db)[0];
    let id = sim.instances_on(&[home], db)[0].1;
    sim.begin_command(home, Command::Shutdown);
    sim.until(secs(70), "a signal", |world| {
        world.running_of(db).all(|(_, it)| it.stopping.is_some())
    });
    sim.run(secs(13));
    let until = sim.now + secs(3);
    sim.break_disk(home, DiskFault::Stalled(until));
    sim.until(secs(5), "the end of the daemon", |world| world.node(home).is_none());
    sim.run(secs(1));
    for node in sim.others(&[home]) {
        assert!(!sim.views.of(node).instances.contains_key(&id), "{}", sim.timeline());
    }
}
