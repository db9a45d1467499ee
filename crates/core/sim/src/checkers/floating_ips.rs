//! Checks that two nodes never hold the same floating IP, and that one node holds it whenever the
//! cluster has a healthy quorum.

use super::rules::Rules;
use crate::time::secs;
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("a floating IP has at most one holder", OneHolder);
    // The voter set may change after the faults, in which case a candidate waits for earlier leases
    // to expire.
    rules.after_faults("a floating IP has a holder", |_| secs(40), check_has_holder);
}

struct OneHolder;

impl Checker for OneHolder {
    fn on_tick(&mut self, world: &World) -> Option<String> {
        let holders = world.has_floating_ip.then(|| world.floating_ip_holders())?;
        (!holders.is_empty() && world.counted(holders.len() > 1))
            .then(|| format!("machines {holders:?} all hold the floating IP"))
    }
}

fn check_has_holder(world: &World, _: &Recovery) -> Option<String> {
    (world.has_floating_ip && world.counted(world.floating_ip_holders().is_empty()))
        .then(|| "no machine holds the floating IP".to_owned())
}
