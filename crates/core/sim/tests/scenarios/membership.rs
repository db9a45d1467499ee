//! Members and voters, when more goes wrong than a cut.

use conduct_node::{Config, Duty, Status};
use conduct_sim::{
    Conditions, DiskFault, Pause, PerMillion, Request, Sim, address_of, bundle, millis, mins, secs,
};

fn all_say(sim: &Sim, hosts: &[usize], of: usize, verdict: Status) -> bool {
    hosts.iter().all(|host| sim.verdict(*host, of) == Some(verdict))
}

fn voters(sim: &Sim, host: usize) -> usize {
    sim.views.of(host).voters.keys.len()
}

/// Waits until these nodes reach each other, and accept changes.
fn are_one(sim: &mut Sim, limit: u64, hosts: &[usize]) {
    let hosts = hosts.to_vec();
    sim.until(secs(limit), "one cluster", |world| {
        let views = &world.views;
        hosts.iter().all(|host| {
            let view = views.of(*host);
            let sees = |other| {
                let seen = view.members.get(other);
                seen.is_some_and(|(_, verdict)| *verdict == Status::Alive)
            };
            !view.quarantined && hosts.iter().all(sees)
        })
    });
}

#[test]
fn a_killed_daemon_has_fifteen_seconds_to_come_back_before_its_node_is_down() {
    let mut sim = Sim::with_seed(1).nodes(5).start();
    sim.kill_daemon(3);
    sim.run(millis(1_500));
    assert!(all_say(&sim, &[0, 1, 2, 4], 3, Status::Restarting));
    sim.run(secs(12));
    assert_eq!(sim.events("memberDown").len(), 0);
    sim.run(secs(4));
    assert!(all_say(&sim, &[0, 1, 2, 4], 3, Status::Down));
}

#[test]
fn only_a_node_that_was_declared_down_comes_back_with_a_new_uid() {
    for (seconds, is_new) in [(6, false), (30, true)] {
        let mut sim = Sim::with_seed(2).nodes(5).start();
        let uid = |sim: &Sim| sim.views.of(0).members[&4].0;
        let before = uid(&sim);
        sim.cut(&[4], &[0, 1, 2, 3]);
        sim.run(secs(seconds));
        assert_eq!(sim.verdict(0, 4) == Some(Status::Down), is_new);
        sim.heal();
        sim.until_gathered(secs(20));
        assert_eq!(uid(&sim) != before, is_new);
    }
}

#[test]
fn two_of_three_go_on_though_one_was_declared_down_and_the_other_voter_against_it_is_gone() {
    for seed in 0..5 {
        let mut sim = Sim::with_seed(seed).nodes(3).start();
        sim.pause(0, Pause::Daemon);
        sim.until(secs(15), "its end", |world| {
            let views = &world.views;
            [1, 2].iter().all(|host| views.of(*host).members[&0].1 == Status::Down)
        });
        sim.power_off(2);
        sim.run(secs(3));
        sim.resume(0);
        are_one(&mut sim, 8, &[0, 1]);
    }
}

#[test]
fn a_node_with_an_empty_disk_is_found_by_members_that_remember_it() {
    let mut sim = Sim::with_seed(4).nodes(5).start();
    sim.power_off(0);
    sim.power_off(2);
    sim.wipe_disk(2);
    sim.run(secs(20));
    assert!(all_say(&sim, &[1, 3, 4], 2, Status::Down));
    // Its only seed is gone.
    sim.machines[2].config.seeds = vec![address_of(0)];
    sim.power_on(2);
    are_one(&mut sim, 10, &[1, 2, 3, 4]);
}

#[test]
fn nodes_that_only_know_each_other_make_no_cluster_of_their_own() {
    let mut sim = Sim::with_seed(5).nodes(3).stopped();
    for host in 0..3 {
        sim.machines[host].config.seeds = vec![address_of((host + 1) % 3)];
        sim.start_daemon(host);
    }
    sim.run(mins(1));
    assert!((0..3).all(|host| sim.is_quarantined(host) && voters(&sim, host) == 0));
}

#[test]
fn voters_are_replaced_one_by_one_until_all_are_others() {
    let mut sim = Sim::with_seed(6).nodes(12).start();
    let first = sim.views.of(0).voters.keys.clone();
    assert_eq!(first.len(), 9);
    let away: Vec<usize> =
        (0..12).filter(|host| first.contains(&sim.machines[*host].key())).take(3).collect();
    let stays = (0..12).find(|host| !away.contains(host)).expect("nine stay");
    for gone in away {
        let key = sim.machines[gone].key();
        sim.power_off(gone);
        sim.until(mins(1), "another voter", |world| {
            let voters = &world.views.of(stays).voters;
            !voters.contains(&key) && voters.keys.len() == 9
        });
    }
    assert!(!sim.is_quarantined(stays));
}

#[test]
fn nodes_that_only_run_instances_never_vote() {
    let only_agent = |host: usize, config: &mut Config| {
        if host == 3 {
            config.duty = Duty::Agent;
        }
    };
    let mut sim = Sim::with_seed(7).nodes(4).config(only_agent).stopped();
    for host in 0..4 {
        if host > 0 {
            sim.machines[host].config.seeds = vec![address_of(0)];
        }
        sim.start_daemon(host);
    }
    are_one(&mut sim, 20, &[0, 1, 2, 3]);
    sim.run(secs(10));
    assert_eq!(voters(&sim, 0), 3);
}

#[test]
fn the_voters_are_complete_again_after_loss_crashes_and_stalling_disks() {
    for seed in 0..3 {
        let mut sim = Sim::with_seed(seed).nodes(7).start();
        let losing = Conditions::losing(PerMillion::percent(10));
        sim.set_conditions(losing);
        for victim in [3, 5, 1, 3] {
            sim.power_off(victim);
            let stalled = DiskFault::Stalled(sim.now + millis(800));
            sim.break_disk((victim + 1) % 7, stalled);
            sim.run(secs(10));
            sim.power_on(victim);
            sim.run(secs(4));
        }
        sim.heal();
        sim.until_gathered(secs(40));
        assert_eq!(voters(&sim, 0), 7);
    }
}

/// Every cut in two of four nodes, while one joins, leaves or crashes on either side. The rules that are
/// checked all the while say that never two sides accept changes.
#[test]
fn changes_of_membership_during_a_cut_never_make_two_majorities() {
    for side in 1..8_usize {
        let (one, two): (Vec<usize>, Vec<usize>) = (0..4).partition(|host| side & 1 << host != 0);
        for change in 0..6 {
            let mut sim = Sim::with_seed(side as u64).nodes(4).start();
            let web = sim.add_bundle(bundle("web"));
            sim.cut(&one, &two);
            sim.run(millis(1_500));
            match change {
                0 => sim.power_off(one[0]),
                1 => sim.power_off(two[0]),
                2 => _ = sim.request(one[0], web, Request::Leave),
                3 => _ = sim.request(two[0], web, Request::Leave),
                side => {
                    let (near, far) = if side == 4 { (&one, &two) } else { (&two, &one) };
                    let newcomer = sim.join_by(near);
                    sim.cut(&[newcomer], far);
                }
            }
            sim.run(secs(16));
            let free = |side: &[usize]| side.iter().any(|host| !sim.is_quarantined(*host));
            let is_up = |host: &usize| sim.machines[*host].daemon.is_some();
            let (one, two): (Vec<usize>, Vec<usize>) = (
                one.iter().copied().filter(is_up).collect(),
                two.iter().copied().filter(is_up).collect(),
            );
            assert!(!(free(&one) && free(&two)), "cut {side:b}, change {change}");
        }
    }
}
