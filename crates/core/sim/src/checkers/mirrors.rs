//! A mirrored volume loses no acknowledged write, has one primary that can acknowledge any, and gets its
//! second copy back.

use conduct_model::VolumeCopy;

use super::rules::Rules;
use super::volumes::is_whole;
use crate::folders::{Data, VolumeHistory};
use crate::machine::index_of;
use crate::time::{Moment, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("two primaries never can both acknowledge a write", OnePrimary);
    rules.always(
        "a promoted copy has every acknowledged write",
        HasAll { list: |it| &it.promotions, checked: 0 },
    );
    rules.always(
        "only a copy with every acknowledged write acknowledges the next",
        HasAll { list: |it| &it.acknowledgements, checked: 0 },
    );
    rules.after_faults("a mirrored volume has two current copies", |_| secs(90), lacks_mirror);
}

struct OnePrimary;

impl Checker for OnePrimary {
    fn look(&mut self, world: &World) -> Option<String> {
        let all = world.machines.iter().enumerate().flat_map(|(node, machine)| {
            machine.volumes.replicas.iter().map(move |(copy, it)| (node, copy, it.family))
        });
        let able: Vec<_> =
            all.filter(|(node, copy, _)| world.can_acknowledge(*node, copy)).collect();
        able.iter().find_map(|(node, copy, family)| {
            let (other, ..) = able.iter().find(|it| it.2 == *family && it.0 != *node)?;
            Some(format!("n{node} and n{other} both write to {}", copy.volume))
        })
    }
}

/// Each entry of its list has what a copy had, and the last acknowledged write at that moment.
struct HasAll {
    list: fn(&VolumeHistory) -> &Vec<(VolumeCopy, Data, Data)>,
    checked: usize,
}

impl Checker for HasAll {
    fn look(&mut self, world: &World) -> Option<String> {
        let all = (self.list)(&world.volumes);
        let mut unchecked = all[std::mem::replace(&mut self.checked, all.len())..].iter();
        let (copy, data, latest) = unchecked.find(|(_, data, latest)| data != latest)?;
        Some(format!("the copy {} of {} has {data:?}, not {latest:?}", copy.epoch, copy.volume))
    }
}

fn lacks_mirror(world: &World, recovery: &Recovery) -> Option<String> {
    if !world.volumes.is_ticking || !is_whole(world, recovery) {
        return None;
    }
    let is_open = |node: &&usize| !world.history.may_be_drained(**node, world.now, Moment::ZERO);
    let view = world.view(recovery.core[0])?;
    view.volumes.iter().find_map(|(id, volume)| {
        let (mirror, primary) = (volume.mirror()?, index_of(volume.present()?.node));
        // Both copies can be lost one after the other, and a new one needs a node.
        let is_excused = volume.primary().is_none() && world.volumes.lost.contains(id)
            || world.machines[primary].has_left
            || !recovery
                .core
                .iter()
                .filter(is_open)
                .any(|it| *it != primary && world.is_agent(*it) == world.is_agent(primary));
        (!is_excused && volume.current_mirror().is_none())
            .then(|| format!("{id} has {mirror:?} and {:?}", volume.copies))
    })
}
