//! A floating address moves to another node, and is never on two.

use conduct_node::LeaseWish;
use conduct_sim::run::run;
use conduct_sim::{Moment, Plan, Recording, Sim, millis, mins, secs};

/// Waits until another machine than `old` has the address. Returns it.
fn next_holder(sim: &mut Sim, old: Option<usize>, limit: Moment) -> usize {
    let is_new = |it: &usize| Some(*it) != old;
    sim.until(limit, "another holder", |world| world.address_holders().iter().any(is_new));
    sim.address_holders()[0]
}

fn with_holder(seed: u64, nodes: usize) -> (Sim, usize) {
    let mut sim = Sim::with_seed(seed).nodes(nodes).start();
    sim.add_address();
    let holder = next_holder(&mut sim, None, secs(15));
    sim.run(secs(10) + millis(seed * 137));
    assert_eq!(sim.address_holders(), [holder], "it stays");
    (sim, holder)
}

#[test]
fn the_address_of_a_lost_node_is_on_another_within_nine_seconds() {
    for seed in 0..30 {
        let (mut sim, holder) = with_holder(seed, 3 + seed as usize % 3);
        match seed % 5 {
            0 => _ = sim.kill_daemon(holder),
            1 => {
                let others = sim.others(&[holder]);
                sim.cut(&[holder], &others);
            }
            _ => sim.power_off(holder),
        }
        next_holder(&mut sim, Some(holder), secs(9));
    }
}

#[test]
fn two_candidates_do_not_block_each_other_while_the_third_voter_is_down() {
    for seed in 0..20 {
        let (mut sim, holder) = with_holder(seed, 3);
        let others = sim.others(&[holder]);
        sim.power_off(others[0]);
        sim.run(secs(10));
        sim.cut(&[holder], &others);
        sim.run(secs(8));
        assert_eq!(sim.address_holders(), [0; 0]);

        sim.heal();
        next_holder(&mut sim, None, secs(4));
    }
}

#[test]
fn the_loss_of_another_node_does_not_move_the_address() {
    for seed in 0..10 {
        let (mut sim, holder) = with_holder(seed, 3 + seed as usize % 3);
        let other = sim.others(&[holder])[0];
        sim.power_off(other);
        for step in 0..600 {
            if step == 300 {
                sim.power_on(other);
            }
            sim.run(millis(100));
            assert_eq!(sim.address_holders(), [holder], "seed {seed}");
        }
    }
}

#[test]
fn a_holder_knows_that_others_wait_and_hands_over_within_a_second() {
    for seed in 0..20 {
        let (mut sim, holder) = with_holder(seed, 3);
        assert!(sim.address_of_holder(holder).is_some_and(|it| it.has_rival));
        sim.set_address_wish(holder, None);
        sim.run(millis(1));
        sim.set_address_wish(holder, Some(LeaseWish::Reluctant));
        next_holder(&mut sim, Some(holder), millis(600));
    }
}

#[test]
fn the_only_node_keeps_its_address_without_a_daemon_until_a_second_node_comes() {
    let (mut sim, holder) = with_holder(1, 1);
    sim.kill_daemon(holder);
    sim.run(mins(1));
    assert_eq!(sim.address_holders(), [holder]);
    sim.start_daemon(holder);
    sim.run(secs(10));
    sim.join_any();
    sim.join_any();
    sim.run(secs(20));
    assert_eq!(sim.address_holders(), [holder]);
    sim.kill_daemon(holder);
    next_holder(&mut sim, Some(holder), secs(9));
}

#[test]
fn no_mix_of_faults_gives_the_address_two_holders() {
    let seeds = std::env::var("CONDUCT_SEEDS").map_or(25, |it| it.parse().expect("a number"));
    for seed in 1..=seeds {
        let plan = Plan::draw(seed, 3 + seed as usize % 5, mins(1), None);
        let report = run(&Plan { has_address: true, ..plan }, Recording::Nothing, None);
        assert_eq!(report.violations, [], "seed {seed}");
    }
}
