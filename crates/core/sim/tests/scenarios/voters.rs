//! What a quorum has stays, when voters forget and when they change.

use conduct_node::{Command, Duty, Reply, Status};
use conduct_sim::{Moment, Outcome, Request, Sim, address_of, bundle, millis, secs};

#[test]
fn a_voter_that_has_forgotten_makes_no_quorum_until_the_others_have_taken_it_in_again() {
    type Loss = fn(&mut Sim);
    let losses: [(&str, Loss); 4] = [
        ("empty", |sim| sim.wipe_disk(1)),
        ("copied", |sim| sim.restore_backup(1)),
        ("older", |sim| sim.roll_back(1)),
        ("damaged", |sim| sim.rot_record(1)),
    ];
    let mut wrong = Vec::new();
    for (how, lose) in losses {
        let mut sim = Sim::with_seed(1).start();
        sim.back_up(1);
        let web = sim.load(bundle("web").per_node(3));
        sim.run(secs(3));
        // Only n0 and n1 have this change.
        sim.cut(&[2], &[0, 1]);
        sim.ok(0, web, Request::Scale(2));
        sim.heal();
        sim.cut(&[0], &[1, 2]);
        sim.kill_daemon(1);
        lose(&mut sim);
        sim.machines[1].config.seeds = vec![address_of(2)];
        sim.start_daemon(1);
        sim.run(secs(20));
        if !sim.is_quarantined(1) || !sim.is_quarantined(2) {
            wrong.push(how);
            continue;
        }
        sim.heal();
        sim.until_gathered(secs(10));
        sim.until_ready(web, 2, secs(30));
        // It votes again.
        sim.power_off(0);
        sim.run(secs(5));
        sim.ok(2, web, Request::Scale(1));
    }
    assert_eq!(wrong, [""; 0], "these disks made a quorum");
}

#[test]
fn voters_that_have_all_forgotten_something_go_on_once_all_are_there() {
    let mut sim = Sim::with_seed(2).start();
    let web = sim.load(bundle("web"));
    sim.run(secs(3));
    (0..3).for_each(|node| sim.rot_record(node));
    sim.run(secs(1));
    sim.until_gathered(secs(15));
    sim.ok(1, web, Request::Scale(2));
}

/// n0 has the lowest key, and joins n1, n2 and n3. So n1 and n2 are a quorum before, and n0 and n3
/// afterwards. n1 gets requests until n2 knows the new voters. `delay` later the two pairs are cut apart.
/// Returns whether n0 and n3 go on without the last change that was acknowledged.
fn is_lost_by_new_voters(seed: u64, delay: Moment) -> bool {
    let mut sim = Sim::with_seed(seed).nodes(4).stopped();
    for node in [0, 2, 3] {
        sim.machines[node].config.seeds = vec![address_of(2 - usize::from(node == 2))];
    }
    (1..4).for_each(|node| sim.start_daemon(node));
    sim.until(secs(20), "three voters", |world| world.views.newest_voters().keys.len() == 3);
    sim.run(secs(2));
    sim.cut(&[1], &[0, 3]);
    sim.start_daemon(0);
    sim.until(secs(5), "a new member", |world| !world.views.of(0).quarantined);
    let mut last = None;
    for _ in 0..500 {
        if sim.views.of(2).voters.keys.len() == 4 {
            break;
        }
        let mail = sim.add_bundle(bundle("mail").program(|it| it.archive_bytes = 1));
        let request = sim.request(1, mail, Request::Load);
        sim.run(millis(15));
        last = Some(mail).filter(|_| sim.outcome(request) == Outcome::Ok).or(last);
    }
    sim.run(delay);
    sim.cut(&[2], &[0, 3]);
    sim.run(secs(6));
    !sim.is_quarantined(3) && !sim.knows(3, last.expect("some were acknowledged"))
}

#[test]
fn new_voters_count_alone_only_when_they_have_what_the_previous_ones_confirmed() {
    let cases = (5..7).flat_map(|seed| [0, 50].map(|delay| (seed, millis(delay))));
    let lost: Vec<_> = cases.filter(|(seed, delay)| is_lost_by_new_voters(*seed, *delay)).collect();
    assert_eq!(lost, []);
}

#[test]
fn no_node_stops_an_instance_on_a_decision_without_a_quorum() {
    let mut sim = Sim::with_seed(4).nodes(5).start();
    let web = sim.load(bundle("web").scale(5).kept_in_quarantine());
    let owner = *sim.events("owning").last().expect("the system has an owner");
    let minority = [owner, (owner + 1) % 5];
    let others = sim.others(&minority);
    sim.cut(&minority, &others);
    let stop = Command::Scale { bundle: web, scale: 0, affinity: None };
    sim.command(owner, stop);
    sim.run(secs(12));
    assert_eq!(sim.ready_on(&minority, web), 2, "{}", sim.timeline());
}

#[test]
fn one_voter_cannot_renew_the_lease_of_a_node_that_a_quorum_has_declared_down() {
    let mut sim = Sim::with_seed(5).nodes(5).config(|_, it| it.duty = Duty::Core).start();
    let agents = [sim.add_agent(), sim.add_agent()];
    sim.until_gathered(secs(10));
    let db = sim.load(bundle("db").exclusive());
    let (lost, _) = sim.instances_on(&agents, db)[0];
    let (others, but_last) = (sim.others(&[lost]), sim.others(&[4]));
    sim.cut(&[lost], &others);
    sim.until(secs(5), "a silent agent", |it| it.views.of(0).verdict(lost) != Some(Status::Alive));
    sim.run(millis(4_500));
    // n4 misses the vote, hears of the agent again, and then of the vote from n3 alone.
    sim.cut(&[4], &but_last);
    sim.until(secs(5), "a vote", |it| it.views.of(3).verdict(lost) == Some(Status::Down));
    sim.join(&[4], &[lost]);
    sim.until(secs(3), "a return", |it| it.views.of(4).verdict(lost) == Some(Status::Alive));
    sim.join(&[4], &[3]);
    sim.run(secs(25));
    assert_eq!((sim.ready(db), sim.processes_on(&[lost], db)), (1, 0), "{}", sim.timeline());
}

/// Every ordered pair of three nodes, with the remaining node.
const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

fn voters(sim: &Sim) -> Vec<usize> {
    let mut nodes = sim.everyone();
    nodes.retain(|node| sim.views.newest_voters().contains(&sim.machines[*node].key()));
    nodes
}

#[test]
fn any_two_of_three_nodes_form_a_quorum_whatever_the_order_of_failures() {
    let failures: [fn(&mut Sim, usize); 3] = [
        |sim, node| sim.power_off(node),
        |sim, node| assert_eq!(sim.command(node, Command::Shutdown), Reply::Done),
        |sim, node| {
            let others = sim.others(&[node]);
            sim.cut(&[node], &others);
        },
    ];
    for fail in failures {
        for [first, second, survivor] in ORDERS {
            let mut sim = Sim::with_seed(6).start();
            let db = sim.load(bundle("db").exclusive());
            fail(&mut sim, first);
            sim.run(secs(25));
            assert_eq!(sim.verdict(survivor, first), Some(Status::Down));
            let web = sim.add_bundle(bundle("web"));
            sim.ok(second, web, Request::Load);

            sim.power_off(second);
            sim.run(secs(20));
            assert!(sim.is_quarantined(survivor));

            sim.heal();
            sim.power_on(first);
            sim.run(secs(5));
            sim.ok(first, web, Request::Scale(2));
            sim.until_ready(web, 2, secs(30));
            sim.until_ready(db, 1, secs(30));
        }
    }
}

#[test]
fn the_voter_set_shrinks_to_three_and_a_new_core_node_replaces_a_dead_voter() {
    let mut sim = Sim::with_seed(7).nodes(5).start();
    for node in 0..3 {
        sim.power_off(node);
        sim.run(secs(15));
    }
    assert_eq!(voters(&sim), [2, 3, 4]);

    let new = sim.join_by(&[3]);
    sim.run(secs(10));
    assert_eq!(voters(&sim), [3, 4, new]);
}

#[test]
fn a_dead_voter_stays_down_across_restarts_and_keeps_its_vote_until_it_is_removed() {
    for nodes in [2, 3] {
        let mut sim = Sim::with_seed(8).nodes(nodes).start();
        let dead = nodes - 1;
        sim.power_off(dead);
        sim.run(secs(15));
        for node in 0..dead {
            sim.kill_daemon(node);
            sim.start_daemon(node);
        }
        sim.run(secs(4));
        assert_eq!(sim.verdict(0, dead), Some(Status::Down));
        assert_eq!(voters(&sim), sim.everyone());

        let node = sim.machines[dead].key();
        sim.command(0, Command::RemoveNode { node });
        sim.run(secs(5));
        assert_eq!(voters(&sim), sim.others(&[dead]));
    }
}

#[test]
fn the_last_node_keeps_the_quorum_if_one_of_three_is_down_and_another_leaves() {
    for [dead, leaving, survivor] in ORDERS {
        let mut sim = Sim::with_seed(9).start();
        let web = sim.load(bundle("web").scale(0));
        sim.power_off(dead);
        sim.run(secs(15));

        sim.request(leaving, web, Request::Leave);
        sim.until(secs(10), "the node has left", |world| world.machines[leaving].has_left);
        sim.run(secs(10));
        sim.ok(survivor, web, Request::Scale(1));
    }
}
