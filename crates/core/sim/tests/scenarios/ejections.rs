//! Tests that all nodes learn of an ejection, and that an instance that stays ejected is replaced.

use conduct_model::{Ejection, InstanceId, SpecId, Traffic};
use conduct_node::Command;
use conduct_sim::{Request, Sim, new_spec, secs};

fn running(seed: u64) -> (Sim, SpecId, Vec<InstanceId>) {
    let mut sim = Sim::with_seed(seed).start();
    let web = sim.load(new_spec("web").scale(3).kept_in_quarantine());
    sim.until_ready(web, 3, secs(10));
    let instances = sim.running_of(web).map(|(id, _)| id).collect();
    (sim, web, instances)
}

fn eject(sim: &mut Sim, spec: SpecId, instances: &[InstanceId], seconds: u64) {
    for _ in 0..seconds / 2 {
        let ejected = instances.iter().map(|id| (*id, Ejection::Errors)).collect();
        for node in sim.all_nodes() {
            let traffic = Traffic { ejected: Clone::clone(&ejected), ..Traffic::default() };
            sim.send_report(node, Command::Traffic(vec![(spec, traffic)]));
        }
        sim.run(secs(2));
    }
}

#[test]
fn an_ejection_is_known_everywhere_and_ends_without_reports() {
    let (mut sim, web, instances) = running(1);
    let ejected =
        |sim: &Sim| [0, 1, 2].map(|node| sim.view(node).unwrap().specs[&web].ejected.len());
    eject(&mut sim, web, &instances[..1], 2);
    assert_eq!(ejected(&sim), [1; 3]);
    sim.run(secs(90));
    assert_eq!((ejected(&sim), sim.starts(web).len()), ([0; 3], 3));
}

#[test]
fn an_instance_that_stays_ejected_is_replaced_once_even_if_a_daemon_restarts() {
    for node in 0..3 {
        let (mut sim, web, instances) = running(2);
        eject(&mut sim, web, &instances[..1], 30);
        sim.kill_daemon(node);
        sim.start_daemon(node);
        eject(&mut sim, web, &instances[..1], 80);
        assert!(sim.running_of(web).all(|(id, _)| id != instances[0]), "{}", sim.timeline());

        eject(&mut sim, web, &instances[1..2], 120);
        assert_eq!((sim.starts(web).len(), sim.ready(web)), (4, 3), "{}", sim.timeline());
    }
}

#[test]
fn nothing_is_replaced_while_most_instances_are_ejected() {
    let (mut sim, web, instances) = running(3);
    eject(&mut sim, web, &instances[..2], 120);
    assert_eq!(sim.starts(web).len(), 3);
}

#[test]
fn scaling_down_stops_an_ejected_instance_first() {
    for victim in 0..3 {
        let (mut sim, web, instances) = running(4);
        eject(&mut sim, web, &instances[victim..=victim], 2);
        sim.ok(0, web, Request::Scale(2));
        sim.run(secs(5));
        assert!(sim.running_of(web).all(|(id, _)| id != instances[victim]), "{}", sim.timeline());
    }
}
