//! A floating address, which all core nodes want. The kernel of its holder removes it when the lease
//! has ended, whether a daemon runs or not.

use conduct_model::Time;
use conduct_node::{Command, HeldLease, LeaseWish};

use crate::bugs::Bug;
use crate::time::{Moment, secs};
use crate::world::World;

/// How late Linux may notice that the lifetime of an address is over.
const KERNEL_DELAY: Moment = secs(1);

impl World {
    pub fn add_address(&mut self) {
        self.has_address = true;
        self.everyone().into_iter().for_each(|node| self.wish_address(node));
    }

    pub(crate) fn wish_address(&mut self, node: usize) {
        if self.has_address {
            self.set_address_wish(node, Some(LeaseWish::Eager));
        }
    }

    pub fn set_address_wish(&mut self, node: usize, wish: Option<LeaseWish>) {
        self.send_report(node, Command::WishLease { name: "address".to_owned(), wish });
    }

    pub(crate) fn hold_address(&mut self, node: usize, held: Option<HeldLease>) {
        let machine = &mut self.machines[node];
        let end = |until| match until == Time::NEVER || self.bugs.has(Bug::LastingAddress) {
            true => Moment::NEVER,
            false => machine.clock.when(until) + KERNEL_DELAY,
        };
        machine.address = held.map(|it| (machine.boot, end(it.until), it));
    }

    /// The lease of a machine that answers for the address now.
    pub fn address_of_holder(&self, node: usize) -> Option<HeldLease> {
        let machine = &self.machines[node];
        let (boot, end, held) = machine.address?;
        (machine.is_powered && boot == machine.boot && self.now < end).then_some(held)
    }

    pub fn address_holders(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|node| self.address_of_holder(*node).is_some()).collect()
    }
}
