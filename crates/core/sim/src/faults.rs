//! All faults.
//!
//! Each kind of fault is one function: it chooses a machine at random, how the fault begins and how
//! it ends. To add a kind, write its function and its line in [`KINDS`]. `plan.rs` decides which
//! kinds exist in a world and when they happen.

use std::fmt;
use std::sync::Arc;

use conduct_node::{Command, ForceMajority};

use crate::disk::{Crash, DiskFault, Records};
use crate::fact::Fact;
use crate::history::{ClientKind, Outcome, Request};
use crate::machine::{Pause, address_of, index_of};
use crate::network::Conditions;
use crate::time::{Dice, Moment, PerMillion, millis, secs};
use crate::world::{Needs, Recovery, World};

/// A kind of fault, by its name on the command line.
#[derive(Clone, Copy)]
pub struct FaultKind {
    pub name: &'static str,
    draw: fn(&mut Target<'_>) -> Fault,
}

macro_rules! kinds {
    ($($name:ident),*) => { &[$(FaultKind { name: stringify!($name), draw: $name }),*] };
}

pub const KINDS: &[FaultKind] = kinds![
    cut, flap, weather, clog, kill, power, pause, clock, disk, rot, replace, instance, attack,
    drain, join, poison, secret, volume, rollout, policy, agent, duties, wan, leave, recovery,
    project, claim, mirror, outages
];

/// The choices for a fault.
struct Target<'a> {
    dice: &'a mut Dice,
    nodes: usize,
    node: usize,
    /// Another node.
    other: usize,
}

/// A fault of a plan.
#[derive(Clone)]
pub struct Fault {
    pub kind: &'static str,
    /// When the fault begins at the earliest.
    pub at: Moment,
    pub lasts: Moment,
    text: String,
    /// The affected machine, if it is one, and the activity that the fault waits for.
    node: Option<usize>,
    during: Option<&'static Activity>,
    /// The fault begins and ends again and again.
    every: Option<Moment>,
    begin: Action,
    end: Option<Action>,
}

type Action = Arc<dyn Fn(&mut World) + Send + Sync>;

/// An occasional activity of a machine, during which a fault should happen.
type Activity = (&'static str, fn(&World, usize) -> bool);

static ACTIVITIES: [Activity; 7] = [
    ("copying a volume", World::is_copying_volume),
    ("writing", is_writing),
    ("writing", is_writing),
    ("starting an instance", |world, node| {
        world.machines[node].running().any(|(_, instance)| instance.is_starting())
    }),
    ("stopping an instance", |world, node| {
        world.machines[node].running().any(|(_, instance)| instance.stopping.is_some())
    }),
    ("receiving an archive", |world, node| !world.machines[node].transfers.is_empty()),
    ("answering a client", |world, node| world.clients.is_any_at(node)),
];

/// A fault waits at most this long for the activity of its machine, and then begins anyway.
const ACTIVITY_TIMEOUT: Moment = secs(4);
const ACTIVITY_CHECK: Moment = millis(5);

// The kinds.

fn cut(target: &mut Target<'_>) -> Fault {
    let (node, other) = (target.node, target.other);
    match target.dice.below(10) {
        0 | 1 => Fault::new(format!("n{other} gets no packets of n{node}"))
            .begin(move |world| world.cut_one_way(&[node], &[other]))
            .end(move |world| world.join(&[node], &[other])),
        2 => Fault::new(format!("n{node} and n{other} cannot reach each other"))
            .begin(move |world| world.cut(&[node], &[other]))
            .end(move |world| world.join(&[node], &[other])),
        3 if target.nodes >= 5 => Fault::new("each node reaches only its neighbours in a ring")
            .begin(cut_ring)
            .end(|world| world.join(&world.everyone(), &world.everyone())),
        4 => Fault::new("every node is cut off from every other")
            .begin(|world| world.cut(&world.everyone(), &world.everyone()))
            .end(|world| world.join(&world.everyone(), &world.everyone())),
        _ => target.cut_off("is cut off"),
    }
}

fn flap(target: &mut Target<'_>) -> Fault {
    let period = secs([1, 1, 3, 10][target.dice.below(4) as usize]);
    let mut fault = target.cut_off(&format!("is cut off and joined every {period} s"));
    fault.every = Some(period);
    fault
}

fn weather(target: &mut Target<'_>) -> Fault {
    let conditions = draw_conditions(target.dice);
    Fault::new(format!("the network is bad: {conditions}"))
        .begin(move |world| world.set_conditions(conditions))
        .end(|world| world.set_conditions(Conditions::LAN))
}

/// Packets are delayed instead of lost.
fn clog(target: &mut Target<'_>) -> Fault {
    let side = target.side();
    let set = |side: Vec<usize>, is_clogged: bool| {
        move |world: &mut World| {
            let others = world.others(&side);
            world.clog(&side, &others, is_clogged);
            world.clog(&others, &side, is_clogged);
        }
    };
    Fault::new(format!("packets of {} wait", names(&side)))
        .at_most(secs(10))
        .begin(set(side.clone(), true))
        .end(set(side, false))
}

fn kill(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    Fault::new(format!("the daemon of n{node} is killed"))
        .on(node)
        .begin(move |world| _ = world.kill_daemon(node))
        .end(move |world| world.start_daemon(node))
}

fn power(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    if target.dice.below(6) == 0 {
        return Fault::new("most nodes lose power")
            .begin(|world| {
                let nodes = world.machines.len();
                (nodes - (nodes / 2 + 1)..nodes).for_each(|node| world.power_off(node));
            })
            .end(on_all(World::power_on));
    }
    Fault::new(format!("n{node} loses power"))
        .on(node)
        .begin(move |world| world.power_off(node))
        .end(move |world| world.power_on(node))
}

/// A second node fails when the first has been declared down, and only then does the first return.
fn outages(target: &mut Target<'_>) -> Fault {
    let first = target.node;
    let second = target.other;
    let text = format!("n{first} loses power, and returns when n{second} loses power");
    Fault::new(text).begin(move |world| {
        let outage = secs(14) + world.profile_delay();
        world.power_off(first);
        world.fault_event_at(world.now + outage, move |world| {
            world.power_off(second);
            world.power_on(first);
        });
        world.fault_event_at(world.now + outage + outage, move |world| {
            if world.machines.len() == 3 {
                world.coverage.count("two of three nodes failed in turn");
            }
            world.power_on(second);
        });
    })
}

fn pause(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    let (text, pause) = match target.dice.below(8) {
        0 => {
            return Fault::new("all nodes are suspended")
                .begin(on_all(|world, node| world.pause(node, Pause::Machine)))
                .end(on_all(World::resume));
        }
        1 | 2 => (format!("n{node} is suspended"), Pause::Machine),
        _ => (format!("the daemon of n{node} pauses"), Pause::Daemon),
    };
    Fault::new(text)
        .on(node)
        .begin(move |world| world.pause(node, pause))
        .end(move |world| world.resume(node))
}

fn clock(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    let by = [3_600_000, -3_600_000, 60_000, -60_000, 4_000][target.dice.below(5) as usize];
    Fault::new(format!("the wall clock of n{node} jumps by {} s", by / 1_000))
        .on(node)
        .begin(move |world| world.set_wall_clock(node, by))
        .end(move |world| world.set_wall_clock(node, -by))
}

fn disk(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    let (what, fault) = match target.dice.below(4) {
        0 => ("is full", DiskFault::Full),
        1 => ("fails", DiskFault::Broken),
        _ => ("stalls", DiskFault::Stalled(Moment::NEVER)),
    };
    Fault::new(format!("the disk of n{node} {what}"))
        .on(node)
        .begin(move |world| world.break_disk(node, fault))
        .end(move |world| world.break_disk(node, DiskFault::None))
}

/// Stored data gets damaged.
fn rot(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    match target.dice.below(3) {
        0 => Fault::new(format!("a record of n{node} rots")).on(node).begin(move |world| {
            // The record may be that of the voters. Then the node needs another core node, unless it
            // founds a cluster.
            let founds = world.machines[node].config.seeds.is_empty();
            if founds || world.is_remembered_without(node) {
                world.rot_record(node);
            }
        }),
        _ => Fault::new(format!("an archive of n{node} rots"))
            .on(node)
            .begin(move |world| world.rot_archive(node)),
    }
}

/// A node continues without its state, or with an old copy of it.
fn replace(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    let fault = match target.dice.below(3) {
        2 => Fault::new(format!("the disk of n{node} is rolled back"))
            .begin(move |world| world.back_up(node))
            .end(move |world| {
                let is_noticed = world.would_notice_older_disk(node);
                if world.kill_daemon(node) {
                    if is_noticed {
                        world.roll_back(node);
                    } else {
                        world.restore_backup(node);
                    }
                    world.start_daemon(node);
                }
            }),
        0 => Fault::new(format!("n{node} gets an empty disk"))
            .begin(move |world| {
                if world.is_remembered_without(node) && world.kill_daemon(node) {
                    world.wipe_disk(node);
                }
            })
            .end(move |world| world.start_daemon(node)),
        _ => Fault::new(format!("the state of n{node} is copied, and the copy is put back"))
            .begin(move |world| world.back_up(node))
            .end(move |world| {
                if world.kill_daemon(node) {
                    world.restore_backup(node);
                    world.start_daemon_in(node, millis(500));
                }
            }),
    };
    fault.on(node).at_most(secs(20))
}

fn instance(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    let (what, kill): (_, fn(&mut World, usize, _)) = match target.dice.below(4) {
        0 => ("a supervisor", World::kill_supervisor),
        _ => ("an instance", World::kill_instance),
    };
    Fault::new(format!("{what} on n{node} is killed")).on(node).begin(move |world| {
        let machine = &mut world.machines[node];
        let instances: Vec<_> = machine.running().map(|(id, _)| id).collect();
        if let Some(&victim) = machine.dice.pick(&instances) {
            kill(world, node, victim);
        }
    })
}

fn secret(_: &mut Target<'_>) -> Fault {
    Fault::new("the secrets of all instances change").begin(World::change_secrets)
}

/// Only worlds with this kind have bundles with volumes.
fn volume(_: &mut Target<'_>) -> Fault {
    Fault::new("an operator moves or restores a volume").begin(World::operate_volumes)
}

/// Only worlds with this kind have mirrored volumes.
fn mirror(target: &mut Target<'_>) -> Fault {
    let (node, other) = (target.node, target.other);
    match target.dice.below(4) {
        0 => Fault::new("the primary of a mirrored volume loses power")
            .begin(|world| world.primaries().into_iter().take(1).for_each(|it| world.power_off(it)))
            .end(on_all(World::power_on)),
        _ => Fault::new(format!("the copies on n{node} and n{other} cannot reach each other"))
            .begin(move |world| world.split_copies(node, other, true))
            .end(move |world| world.split_copies(node, other, false)),
    }
}

fn rollout(_: &mut Target<'_>) -> Fault {
    Fault::new("an operator deploys, or changes a rollout").begin(World::operate_rollouts)
}

fn project(_: &mut Target<'_>) -> Fault {
    Fault::new("an operator applies a project, or takes it back").begin(World::operate_project)
}

fn claim(_: &mut Target<'_>) -> Fault {
    Fault::new("two teams claim the same name").begin(World::claim_twice)
}

fn policy(_: &mut Target<'_>) -> Fault {
    Fault::new("a service gets requests and is moved, and a job is due")
        .begin(World::operate_policies)
}

fn agent(_: &mut Target<'_>) -> Fault {
    Fault::new("two agents join, or one of them sends lies").begin(World::operate_agents)
}

/// In worlds with this kind, a third of the nodes are agents from the beginning.
fn duties(target: &mut Target<'_>) -> Fault {
    target.cut_off("is cut off")
}

/// In worlds with this kind, all nodes have the profile `wan`.
fn wan(target: &mut Target<'_>) -> Fault {
    let latency = millis(target.dice.within(20..200));
    let conditions = Conditions { latency, jitter: millis(20), ..Conditions::LAN };
    Fault::new(format!("the network is slow: {conditions}"))
        .begin(move |world| world.set_conditions(conditions))
        .end(|world| world.set_conditions(Conditions::LAN))
}

fn leave(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    Fault::new(format!("n{node} leaves, and a new node joins")).begin(move |world| {
        let bundle = world.history.bundles.keys().next().copied();
        let has_spare = world.views.newest_voters().keys.len() >= 3
            && !world.is_any_leaving()
            && world.survivor.is_none();
        if let Some(bundle) = bundle.filter(|_| has_spare && !world.machines[node].has_left) {
            world.request(node, bundle, Request::Leave);
            world.join_any();
        }
    })
}

fn recovery(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    Fault::new(format!("all core nodes but n{node} are lost, and an operator recovers"))
        .begin(move |world| world.lose_all_but(node))
}

fn attack(_: &mut Target<'_>) -> Fault {
    Fault::new("an attacker sends recorded packets again")
        .begin(|world| world.attack(true))
        .end(|world| world.attack(false))
}

fn drain(target: &mut Target<'_>) -> Fault {
    let node = target.node;
    let ask = move |request: Request| {
        move |world: &mut World| {
            if let Some(bundle) = world.history.bundles.keys().next().copied() {
                world.request((node + 1) % world.machines.len(), bundle, request);
            }
        }
    };
    Fault::new(format!("n{node} is drained"))
        .on(node)
        .begin(ask(Request::Drain(node)))
        .end(ask(Request::Undrain(node)))
}

fn join(_: &mut Target<'_>) -> Fault {
    Fault::new("a new node joins").begin(World::join_any)
}

fn poison(_: &mut Target<'_>) -> Fault {
    Fault::new("the record of a bundle crashes nodes").begin(|world| world.poison("poison"))
}

// Parts of the kinds.

impl Target<'_> {
    /// Some machines, but not all.
    fn side(&mut self) -> Vec<usize> {
        let mut side: Vec<usize> = (0..self.nodes).collect();
        self.dice.shuffle(&mut side);
        side.truncate(self.dice.within(1..self.nodes.max(2) as u64) as usize);
        side.sort_unstable();
        side
    }

    fn cut_off(&mut self, what: &str) -> Fault {
        let side = self.side();
        let end = side.clone();
        Fault::new(format!("{} {what}", names(&side)))
            .begin(move |world| world.cut(&side, &world.others(&side)))
            .end(move |world| world.join(&end, &world.others(&end)))
    }
}

fn is_writing(world: &World, node: usize) -> bool {
    world.machines[node].disk.is_writing()
}

fn on_all(act: fn(&mut World, usize)) -> impl Fn(&mut World) + Send + Sync {
    move |world| (0..world.machines.len()).for_each(|node| act(world, node))
}

fn cut_ring(world: &mut World) {
    let nodes = world.machines.len();
    let reach = nodes / 4 + 1;
    for one in 0..nodes {
        for other in 0..nodes {
            let distance = (one + nodes - other) % nodes;
            if distance.min(nodes - distance) > reach {
                world.cut_one_way(&[one], &[other]);
            }
        }
    }
}

fn draw_conditions(dice: &mut Dice) -> Conditions {
    let mut conditions = Conditions::LAN;
    let percent = |dice: &mut Dice| {
        let percents = [1, 5, 10, 20, 50];
        PerMillion::percent(percents[dice.below(5) as usize])
    };
    if dice.hits(PerMillion::percent(60)) {
        conditions.loss = percent(dice);
    }
    if dice.hits(PerMillion::percent(40)) {
        conditions.duplicates = percent(dice);
    }
    if dice.hits(PerMillion::percent(40)) {
        conditions.reorders = percent(dice);
        conditions.reorder_by = millis(dice.within(1..2_000));
    }
    if dice.hits(PerMillion::percent(30)) {
        conditions.corrupts = PerMillion(dice.within(100..20_000) as u32);
    }
    if dice.hits(PerMillion::percent(30)) {
        conditions.latency = millis(dice.within(1..50));
        conditions.jitter = millis(dice.within(1..20));
    }
    conditions
}

fn names(side: &[usize]) -> String {
    let names: Vec<String> = side.iter().map(|node| format!("n{node}")).collect();
    names.join(" ")
}

impl FaultKind {
    pub fn named(name: &str) -> Result<FaultKind, String> {
        let kind = KINDS.iter().find(|kind| kind.name == name);
        kind.copied().ok_or_else(|| {
            let names: Vec<&str> = KINDS.iter().map(|kind| kind.name).collect();
            format!("no kind of fault is called {name:?}; there are {}", names.join(", "))
        })
    }

    /// Makes a fault of this kind. It ends after `left` at the latest.
    pub(crate) fn draw(self, dice: &mut Dice, nodes: usize, at: Moment, left: Moment) -> Fault {
        let node = dice.below(nodes as u64) as usize;
        let other = (node + 1 + dice.below(nodes as u64 - 1) as usize) % nodes;
        let lasts = draw_length(dice).min(left);
        let mut target = Target { dice, nodes, node, other };
        let mut fault = (self.draw)(&mut target);
        fault.kind = self.name;
        fault.at = at;
        fault.lasts = match fault.end {
            Some(_) => lasts.min(fault.lasts),
            None => Moment::ZERO,
        };
        // Most faults of one machine wait for a critical activity.
        if fault.node.is_some() && dice.hits(PerMillion::percent(60)) {
            fault.during = dice.pick(&ACTIVITIES);
        }
        fault
    }

    /// An operator who acts from the beginning to the end, so that other faults meet that.
    pub(crate) fn draw_lasting_operator(self, dice: &mut Dice, lasts: Moment) -> Fault {
        let every = secs(dice.within(3..12));
        let fault = self.draw(dice, 2, secs(4), lasts);
        Fault { lasts, every: Some(every), ..fault }
    }

    /// A bad network from the beginning to the end.
    pub(crate) fn draw_lasting_weather(dice: &mut Dice, lasts: Moment) -> Fault {
        let mut target = Target { dice, nodes: 0, node: 0, other: 0 };
        Fault { kind: "weather", at: secs(1), lasts, ..weather(&mut target) }
    }
}

/// From a moment to longer than any timeout.
fn draw_length(dice: &mut Dice) -> Moment {
    let range = match dice.below(5) {
        0 => 200..1_500,
        1 => 1_500..4_000,
        2 => 4_000..10_000,
        3 => 10_000..20_000,
        _ => 20_000..45_000,
    };
    millis(dice.within(range))
}

impl Fault {
    fn new(text: impl Into<String>) -> Fault {
        Fault {
            kind: "",
            at: Moment::ZERO,
            lasts: Moment::NEVER,
            text: text.into(),
            node: None,
            during: None,
            every: None,
            begin: Arc::new(|_| {}),
            end: None,
        }
    }

    /// The fault affects only this machine.
    fn on(mut self, node: usize) -> Fault {
        self.node = Some(node);
        self
    }

    fn at_most(mut self, lasts: Moment) -> Fault {
        self.lasts = lasts;
        self
    }

    fn begin(mut self, action: impl Fn(&mut World) + Send + Sync + 'static) -> Fault {
        self.begin = Arc::new(action);
        self
    }

    /// The action that ends the fault. Without it the fault is over as soon as it has begun.
    fn end(mut self, action: impl Fn(&mut World) + Send + Sync + 'static) -> Fault {
        self.end = Some(Arc::new(action));
        self
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>8} s  {}", self.at.to_string(), self.text)?;
        if self.lasts != Moment::ZERO {
            write!(f, ", for {} s", self.lasts)?;
        }
        match self.during {
            Some((activity, _)) => write!(f, ", while it is {activity}"),
            None => Ok(()),
        }
    }
}

/// The rules that hold after an operator has forced voters. The others assume that no acknowledged change
/// is missing.
const AFTER_RECOVERY: &[&str] = &[
    "the events of a node add up to its state",
    "no two generations of nodes have the same uid",
    "every instance runs once and is known to its daemon",
    "no node crashes again and again for one cause",
    "states merge to the same in any order",
    "nodes that know the same writes hold the same records",
    "a node that reaches a quorum leaves quarantine",
    "all nodes see the same members",
    "every start ends in time",
];

impl World {
    // Executing faults.

    /// Begins a fault that was due at `due`, when its machine has the right activity.
    pub(crate) fn begin_fault(&mut self, fault: Fault, due: Moment) {
        let is_time = match (fault.node, fault.during) {
            (Some(node), Some((_, is_so))) => is_so(self, node),
            _ => true,
        };
        if !is_time && self.now.since(due) < ACTIVITY_TIMEOUT {
            let again = self.now + ACTIVITY_CHECK;
            return self.fault_event_at(again, move |world| world.begin_fault(fault, due));
        }
        self.fact(0, &Fact::Fault(&fault.text));
        (fault.begin)(self);
        let ends_at = self.now + fault.lasts;
        if let Some(period) = fault.every {
            self.flip_fault_in(period, fault.clone(), ends_at, false);
        }
        self.fault_event_at(ends_at, move |world| {
            world.fact(0, &Fact::Fault(&format!("over: {}", fault.text)));
            if let Some(end) = &fault.end {
                end(world);
            }
        });
    }

    fn flip_fault_in(&mut self, period: Moment, fault: Fault, ends_at: Moment, begins: bool) {
        self.fault_event_at(self.now + period, move |world| {
            if world.now >= ends_at {
                return;
            }
            let end = fault.end.as_ref().filter(|_| !begins);
            end.unwrap_or(&fault.begin)(world);
            world.flip_fault_in(period, fault, ends_at, !begins);
        });
    }

    /// Plans an event that is dropped once all faults have ended.
    pub(crate) fn fault_event_at(&mut self, at: Moment, act: impl FnOnce(&mut World) + 'static) {
        self.plan(at, 0, Needs::Nothing, |world, _| {
            if world.recovery.is_none() {
                act(world);
            }
        });
    }

    /// Ends all faults. From now on the machines of the core run and are connected to each other.
    /// The others stay as they are, unless `all` are healed.
    pub(crate) fn end_all_faults(&mut self, core: &[usize], all: bool) {
        self.attack(false);
        self.volumes.split.clear();
        self.network.conditions = Conditions::LAN;
        let everyone = self.everyone();
        if all {
            self.heal();
        } else {
            self.join(core, core);
            self.clog(&everyone, &everyone, false);
        }
        let healed = everyone.into_iter().filter(|node| all || core.contains(node));
        for node in healed.filter(|node| !self.machines[*node].has_left).collect::<Vec<_>>() {
            self.break_disk(node, DiskFault::None);
            let skew = self.machines[node].clock.wall_skew_millis;
            if skew.abs() > 1_000 {
                self.set_wall_clock(node, -skew);
            }
            self.resume(node);
            self.power_on(node);
        }
        let text = format!("all faults are over; the core is {}", names(core));
        self.fact(0, &Fact::Fault(&text));
        let (core, since) = (core.to_vec(), self.now);
        self.recovery = Some(Recovery { core, since });
    }

    // Faults of machines.

    /// Every machine that is not among these.
    pub fn others(&self, side: &[usize]) -> Vec<usize> {
        let mut others = self.everyone();
        others.retain(|node| !side.contains(node));
        others
    }

    pub fn power_off(&mut self, node: usize) {
        if self.machines[node].is_powered {
            self.end_daemon(node, Crash::Power);
            self.machines[node].is_powered = false;
            self.lose_instances(node);
            self.lose_devices(node);
            self.disturb(node);
            self.fact(node, &Fact::PowerLost);
        }
    }

    /// The power comes back, and with it the daemon.
    pub fn power_on(&mut self, node: usize) {
        self.machines[node].is_powered |= !self.machines[node].has_left;
        self.disturb(node);
        self.start_daemon(node);
    }

    pub fn set_wall_clock(&mut self, node: usize, by_millis: i64) {
        self.machines[node].clock.wall_skew_millis += by_millis;
        self.fact(node, &Fact::WallClockSet(by_millis));
    }

    /// A record rots, and the daemon restarts, which finds the damage.
    pub fn rot_record(&mut self, node: usize) {
        if self.kill_daemon(node) {
            let machine = &mut self.machines[node];
            let before = machine.disk.copy();
            if machine.disk.rot(&mut machine.dice) {
                self.note_loss(node, before);
                self.coverage.count("record rotted");
            }
            self.start_daemon_in(node, millis(500));
        }
    }

    /// A machine whose daemon is not running gets a new, empty disk.
    pub fn wipe_disk(&mut self, node: usize) {
        self.replace_lost_seeds(node);
        let machine = &mut self.machines[node];
        let before = machine.disk.copy();
        machine.disk.wipe();
        machine.is_blank = true;
        machine.crashes.clear();
        machine.disks += 1;
        for (digest, archive) in std::mem::take(&mut machine.archives) {
            if !archive.is_damaged {
                self.lose_copy(digest);
            }
        }
        self.note_loss(node, before);
        self.lose_volumes(node);
        self.disturb(node);
        self.fact(node, &Fact::DiskReplaced);
    }

    /// A node without its state knows only its seeds. If all are gone for good, the operator names others.
    fn replace_lost_seeds(&mut self, node: usize) {
        let cores = self.staying().into_iter().filter(|it| *it != node && !self.is_agent(*it));
        let cores: Vec<_> = cores.map(address_of).collect();
        let seeds = &mut self.machines[node].config.seeds;
        if !seeds.is_empty() && !seeds.iter().any(|seed| cores.contains(seed)) {
            seeds.extend(cores);
        }
    }

    /// A disk lacks some of the records that it had `before`.
    fn note_loss(&mut self, node: usize, before: Records) {
        let machine = &mut self.machines[node];
        let after = machine.disk.copy();
        for (id, instance) in &mut machine.instances {
            let key = conduct_node::key_of(*id);
            if before.get(&key) != after.get(&key) {
                instance.lost_record = Some(self.now);
            }
        }
        (machine.lost_records, machine.has_forgotten) = (Some((self.now, before)), true);
        let voters = &self.views.newest_voters().keys;
        let forgotten = voters.iter().filter(|key| self.machines[index_of(**key)].has_forgotten);
        if forgotten.count() > voters.len() / 2 {
            self.majority_forgot = Some(self.now);
        }
    }

    /// Whether another machine knows the cluster. A cluster that every disk lost cannot return.
    fn is_remembered_without(&self, node: usize) -> bool {
        let mut others = self.staying().into_iter().filter(|other| *other != node);
        others.any(|other| {
            let other = &self.machines[other];
            other.generation > 0 && !other.is_blank && other.config.duty.is_core()
        })
    }

    /// Makes a backup of the state of a node.
    pub fn back_up(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        // A copy of a damaged store is damaged too.
        machine.backup = Some(machine.disk.copy()).filter(|_| !machine.disk.is_marked);
        machine.written_since_backup = None;
    }

    /// Puts the files of the last backup in the place of the state. The store notices that they are copies.
    pub fn restore_backup(&mut self, node: usize) {
        self.put_back(node, true);
    }

    /// Sets the whole disk back to the last backup, as a hypervisor does. Only other nodes can notice that.
    pub fn roll_back(&mut self, node: usize) {
        self.put_back(node, false);
    }

    fn put_back(&mut self, node: usize, is_copy: bool) {
        let machine = &mut self.machines[node];
        if let Some(backup) = machine.backup.take() {
            let before = machine.disk.copy();
            machine.disk.replace(backup);
            machine.disk.is_marked = is_copy;
            // For the other nodes this counts as another disk, because it lacks the latest writes.
            machine.disks += 1;
            self.note_loss(node, before);
            self.coverage.count(if is_copy { "old state put back" } else { "disk rolled back" });
        }
        self.disturb(node);
    }

    /// Whether the other voters have heard of a write after the backup. A rollback that nobody can
    /// notice is outside of what the product promises.
    fn would_notice_older_disk(&self, node: usize) -> bool {
        let (machine, heard) = (&self.machines[node], self.now.since(self.noticed_within(secs(3))));
        let voters = self.views.newest_voters();
        self.disturbed <= heard
            && machine.written_since_backup.is_some_and(|at| at <= heard)
            && voters.contains(&machine.key())
            && voters.keys.len() > 1
    }

    pub(crate) fn is_any_leaving(&self) -> bool {
        let mut operations = self.history.operations.iter();
        operations.any(|it| it.request == Request::Leave && it.outcome == Outcome::Pending)
            || (0..self.machines.len()).any(|node| self.is_leaving(node))
    }

    fn is_leaving(&self, node: usize) -> bool {
        self.node(node).is_some_and(conduct_node::Node::is_departing)
    }

    pub fn join_any(&mut self) {
        let cores = self.staying().into_iter().filter(|node| !self.is_agent(*node));
        self.join_by(&cores.take(3).collect::<Vec<_>>());
    }

    /// All other core nodes are lost for good, unless this one could not go on without them.
    fn lose_all_but(&mut self, node: usize) {
        let machine = &self.machines[node];
        let is_able =
            machine.is_awake() && !self.views.of(node).quarantined && !self.is_agent(node);
        if !is_able || self.is_any_leaving() || self.survivor.is_some() {
            return;
        }
        self.keep_rules(AFTER_RECOVERY);
        for other in self.others(&[node]) {
            // An agent that has not joined knows only nodes that are lost.
            if !self.is_agent(other) || self.views.of(node).verdict(other).is_none() {
                self.power_off(other);
                self.machines[other].has_left = true;
            }
        }
        self.survivor = Some(node);
        self.force_voters_later(node);
    }

    /// The operator tries again until the survivor accepts changes.
    fn force_voters_later(&mut self, node: usize) {
        self.plan(self.now + self.noticed_within(secs(5)), node, Needs::Nothing, |world, node| {
            if let Some(view) = world.view(node).filter(|_| world.machines[node].is_awake()) {
                if view.quarantine.is_none() {
                    return world.survivor = None;
                }
                // An empty folder was put back, so no machine has a state to recover.
                if view.voters_epoch == 0 && world.machines[node].has_forgotten {
                    return world.survivor = None;
                }
                let force =
                    ForceMajority { epoch: view.voters_epoch, survivors: [view.node].into() };
                world.send_command(
                    node,
                    millis(1),
                    ClientKind::Changer,
                    Command::ForceMajority(force),
                );
                // An earlier state knows only the lost voters, and would need another recovery.
                world.machines[node].backup = None;
                world.coverage.count("voters forced");
            }
            world.force_voters_later(node);
        });
    }

    /// Starts or stops an attacker that sends recorded packets again.
    pub fn attack(&mut self, is_active: bool) {
        self.network.attacker.is_active = is_active;
    }

    /// From now on nodes crash on the record of a bundle that contains this text, until they skip
    /// it.
    pub fn poison(&mut self, text: &'static str) {
        self.poison = Some(text);
    }

    /// A new machine joins the cluster through these. Returns its number.
    pub fn join_by(&mut self, seeds: &[usize]) -> usize {
        let node = self.add_machine();
        let seeds = seeds.iter().map(|seed| address_of(*seed)).collect();
        self.machines[node].config.seeds = seeds;
        self.start_daemon(node);
        node
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_found_by_its_name_and_an_unknown_name_is_told_which_there_are() {
        for kind in KINDS {
            assert!(FaultKind::named(kind.name).is_ok_and(|found| found.name == kind.name));
        }
        let error = FaultKind::named("rain").err().unwrap_or_default();
        assert!(error.contains("weather"), "{error}");
    }
}
