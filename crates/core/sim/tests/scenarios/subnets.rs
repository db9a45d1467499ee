//! No two members have the same subnet, whichever core nodes grant them.

use conduct_model::{AddressRange, NodeKey, SortedMap, TunnelEnd};
use conduct_node::{Command, Refusal, Reply};
use conduct_sim::{Dice, Moment, Sim, micros, millis, secs};

const SEEDS: u64 = 40;
const SUBNETS: u16 = 32;

fn keys(sim: &Sim) -> Vec<NodeKey> {
    sim.machines.iter().map(|it| it.config.key).collect()
}

fn subnets(sim: &Sim, viewer: usize, node: NodeKey) -> Vec<u16> {
    let member = sim.view(viewer).and_then(|mut view| view.members.remove(&node));
    member.map(|it| it.subnets).unwrap_or_default()
}

struct Race {
    sim: Sim,
    seed: u64,
    dice: Dice,
    cores: Vec<usize>,
    /// Each number that any node has ever shown, with its member.
    holders: SortedMap<u16, NodeKey>,
}

impl Race {
    fn run(&mut self, long: Moment) {
        self.sim.run(long);
        let views = self.sim.everyone().into_iter().filter_map(|node| self.sim.view(node));
        for (key, member) in views.flat_map(|view| view.members) {
            for number in member.subnets {
                let holder = *self.holders.entry(number).or_insert(key);
                assert_eq!(holder, key, "seed {}: two nodes have subnet {number}", self.seed);
            }
        }
    }

    /// Each core node asks in an order of its own, so that they choose the same number for different
    /// members.
    fn ask(&mut self, members_max: usize) {
        for core in self.cores.clone() {
            let Some(view) = self.sim.view(core) else { continue };
            let lacking = view.members.into_iter().filter(|(_, it)| it.subnets.is_empty());
            let mut lacking: Vec<NodeKey> = lacking.map(|(key, _)| key).collect();
            self.dice.shuffle(&mut lacking);
            for node in lacking.into_iter().take(members_max) {
                self.sim.begin_command(core, Command::GrantSubnet { node, subnets: SUBNETS });
            }
        }
    }

    fn strike(&mut self) {
        let mut cores = self.cores.clone();
        self.dice.shuffle(&mut cores);
        let (victim, minority) = (cores[0], &cores[..cores.len() / 2]);
        let others = self.sim.others(minority);
        match self.dice.below(5) {
            0 => self.sim.cut(minority, &others),
            1 => self.sim.cut_one_way(minority, &others),
            2 => self.sim.cut(&[victim], &cores[1..2]),
            3 => self.sim.power_off(victim),
            _ => _ = self.sim.kill_daemon(victim),
        }
    }

    fn repair(&mut self) {
        self.sim.heal();
        for core in self.cores.clone() {
            self.sim.power_on(core);
        }
        self.sim.until_gathered(secs(60));
    }
}

#[test]
fn core_nodes_that_grant_at_once_never_give_one_subnet_to_two_members() {
    for seed in 0..SEEDS {
        let mut sim = Sim::with_seed(seed).nodes([3, 5][seed as usize % 2]).start();
        let cores = sim.everyone();
        (0..3).for_each(|_| _ = sim.add_agent());
        sim.until_gathered(secs(20));
        let dice = Dice::of(seed, "subnets", 0);
        let mut race = Race { sim, seed, dice, cores, holders: SortedMap::new() };
        for _ in 0..3 {
            race.ask(2);
            // The fault comes while the commands are under way.
            for _ in 0..race.dice.below(20) {
                race.run(micros(700));
            }
            race.strike();
            // The longer waits let the others declare a node down, and change the voters.
            for long in [millis(20), millis(500), secs(race.dice.within(1..15))] {
                race.run(long);
                race.ask(1);
            }
            race.run(millis(100));
            race.repair();
        }
        for _ in 0..10 {
            race.ask(usize::MAX);
            race.run(secs(1));
        }
        for node in keys(&race.sim) {
            for viewer in race.sim.everyone() {
                let numbers = subnets(&race.sim, viewer, node);
                assert!(!numbers.is_empty(), "seed {seed}: n{viewer} knows no subnet of {node}");
            }
        }
    }
}

#[test]
fn the_subnet_of_a_removed_node_is_taken_last() {
    let mut sim = Sim::with_seed(1).start();
    let agents = [sim.add_agent(), sim.add_agent()];
    sim.until_gathered(secs(20));
    let keys = keys(&sim);
    let grant = |node: usize| Command::GrantSubnet { node: keys[node], subnets: 3 };
    assert!(matches!(sim.command(agents[0], grant(3)), Reply::Refused(Refusal::NoCore(_))));
    for node in [4, 0] {
        assert!(matches!(sim.command(0, grant(node)), Reply::Acknowledged { .. }));
    }
    assert_eq!(sim.command(1, grant(0)), Reply::Done);
    sim.power_off(4);
    sim.command(0, Command::RemoveNode { node: keys[4] });
    for node in [1, 2] {
        assert!(matches!(sim.command(node, grant(node)), Reply::Acknowledged { .. }));
    }
    assert_eq!(sim.command(0, grant(3)), Reply::Refused(Refusal::NoSubnetLeft(3)));
    sim.run(secs(3));
    assert_eq!([0, 1, 2].map(|node| subnets(&sim, agents[0], keys[node])), [[1], [2], [0]]);
}

#[test]
fn all_nodes_know_the_tunnel_of_each_member() {
    let tunnel = |node: usize| {
        Some(TunnelEnd { public_key: [node as u8; 32], port: 9, range: AddressRange::DEFAULT })
    };
    let mut sim = Sim::with_seed(2).start();
    let agent = sim.add_agent();
    sim.until_gathered(secs(20));
    for node in [1, agent] {
        sim.kill_daemon(node);
        sim.machines[node].config.tunnel = tunnel(node);
        sim.start_daemon(node);
    }
    sim.run(secs(5));
    let keys = keys(&sim);
    for view in sim.everyone().into_iter().map(|node| sim.view(node).unwrap()) {
        let known = [0, 1, agent].map(|node| view.members[&keys[node]].tunnel);
        assert_eq!(known, [None, tunnel(1), tunnel(agent)]);
    }
}
