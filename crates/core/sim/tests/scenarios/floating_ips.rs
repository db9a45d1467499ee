//! Tests that a floating IP fails over to another node and never has two holders.

use conduct_node::LeasePriority;
use conduct_sim::{Sim, SimTime, millis, mins, secs};

/// Waits until a machine other than `old` holds the floating IP, and returns that machine.
fn next_holder(sim: &mut Sim, old: Option<usize>, limit: SimTime) -> usize {
    let is_new = |holder: &usize| Some(*holder) != old;
    sim.until(limit, "another holder", |world| world.floating_ip_holders().iter().any(is_new));
    sim.floating_ip_holders()[0]
}

fn with_holder(seed: u64, nodes: usize) -> (Sim, usize) {
    let mut sim = Sim::with_seed(seed).nodes(nodes).start();
    sim.add_floating_ip();
    let holder = next_holder(&mut sim, None, secs(15));
    sim.run(secs(10) + millis(seed * 137));
    assert_eq!(sim.floating_ip_holders(), [holder], "the floating IP must not move");
    (sim, holder)
}

#[test]
fn floating_ip_fails_over_within_nine_seconds() {
    for seed in 0..30 {
        let (mut sim, holder) = with_holder(seed, 3 + seed as usize % 3);
        match seed % 5 {
            0 => _ = sim.kill_daemon(holder),
            1 => {
                let others = sim.others(&[holder]);
                sim.partition(&[holder], &others);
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
        sim.partition(&[holder], &others);
        sim.run(secs(8));
        assert_eq!(sim.floating_ip_holders(), [0; 0]);

        sim.heal();
        next_holder(&mut sim, None, secs(4));
    }
}

#[test]
fn losing_another_node_does_not_move_floating_ip() {
    for seed in 0..10 {
        let (mut sim, holder) = with_holder(seed, 3 + seed as usize % 3);
        let other = sim.others(&[holder])[0];
        sim.power_off(other);
        for step in 0..600 {
            if step == 300 {
                sim.power_on(other);
            }
            sim.run(millis(100));
            assert_eq!(sim.floating_ip_holders(), [holder], "seed {seed}");
        }
    }
}

#[test]
fn holder_sees_waiting_candidates_and_hands_over_within_a_second() {
    for seed in 0..20 {
        let (mut sim, holder) = with_holder(seed, 3);
        assert!(sim.floating_ip_lease(holder).is_some_and(|lease| lease.is_contended));
        sim.set_lease_preference(holder, None);
        sim.run(millis(1));
        sim.set_lease_preference(holder, Some(LeasePriority::Low));
        next_holder(&mut sim, Some(holder), millis(600));
    }
}

#[test]
fn single_node_keeps_floating_ip_without_daemon_until_another_joins() {
    let (mut sim, holder) = with_holder(1, 1);
    sim.kill_daemon(holder);
    sim.run(mins(1));
    assert_eq!(sim.floating_ip_holders(), [holder]);

    sim.start_daemon(holder);
    sim.run(secs(10));
    sim.join_new_node();
    sim.join_new_node();
    sim.run(secs(20));
    assert_eq!(sim.floating_ip_holders(), [holder]);

    sim.kill_daemon(holder);
    next_holder(&mut sim, Some(holder), secs(9));
}
