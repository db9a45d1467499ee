//! A floating address never has two holders, and has one while a quorum is well.

use super::rules::Rules;
use crate::time::secs;
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("a floating address has at most one holder", OneHolder);
    // The voters may change after the faults, and a candidate then waits for earlier leases.
    rules.after_faults("a floating address has a holder", |_| secs(40), no_holder);
}

struct OneHolder;

impl Checker for OneHolder {
    fn look(&mut self, world: &World) -> Option<String> {
        let holders = world.has_address.then(|| world.address_holders())?;
        (holders.len() > 1).then(|| format!("the machines {holders:?} have the address"))
    }
}

fn no_holder(world: &World, _: &Recovery) -> Option<String> {
    (world.has_address && world.address_holders().is_empty())
        .then(|| "no machine has it".to_owned())
}
