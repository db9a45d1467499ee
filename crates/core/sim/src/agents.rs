//! Agents, and one whose program was changed: beside its honest work it sends each kind of message
//! and record, full of lies.

use conduct_node::Duty;

use crate::machine::address_of;
use crate::network::Class;
use crate::world::World;

impl World {
    /// What the certificate of a machine says.
    pub fn is_agent(&self, node: usize) -> bool {
        !self.machines[node].config.duty.is_core()
    }

    /// A new agent joins the cluster. Returns its number.
    pub fn add_agent(&mut self) -> usize {
        let cores = self.everyone().into_iter().filter(|node| !self.is_agent(*node));
        let seeds = cores.take(3).map(address_of).collect();
        let node = self.add_machine();
        let config = &mut self.machines[node].config;
        (config.duty, config.seeds) = (Duty::Agent, seeds);
        self.start_daemon(node);
        node
    }

    /// The agent sends its lies to every other node, each time about another one.
    pub fn attack_from(&mut self, agent: usize) {
        for to in self.others(&[agent]) {
            let victims = self.others(&[agent, to]);
            let victim = self.machines[agent].dice.pick(&victims).copied().unwrap_or(to);
            let (receiver, victim) = (self.machines[to].key(), self.machines[victim].key());
            let machine = &mut self.machines[agent];
            let Some(daemon) = machine.daemon.as_mut().filter(|_| machine.pause.is_none()) else {
                return;
            };
            for packet in daemon.node.forged_packets(receiver, victim) {
                self.send(agent, to, Class::Frame, packet);
            }
        }
    }

    /// The first time two agents join. From then on the first of them attacks.
    pub(crate) fn operate_agents(&mut self) {
        match self.everyone().into_iter().find(|node| self.is_agent(*node)) {
            Some(agent) => self.attack_from(agent),
            None => (0..2).for_each(|_| _ = self.add_agent()),
        }
    }
}
