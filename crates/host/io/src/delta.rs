//! Differences between two versions of a map, so that a process can update another process's copy
//! without sending all of it.

use conduct_model::SortedMap;
use serde::{Deserialize, Serialize};

/// The changes that turn one map into another. The delta from an empty map holds the full state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapDelta<K, V> {
    /// Entries that are new or have a new value.
    pub changed: Vec<(K, V)>,
    pub removed: Vec<K>,
}

impl<K: Ord + Clone, V: PartialEq + Clone> MapDelta<K, V> {
    pub fn between(old: &SortedMap<K, V>, new: &SortedMap<K, V>) -> Self {
        let changed = new.iter().filter(|(key, value)| old.get(*key) != Some(*value));
        MapDelta {
            changed: changed.map(|(key, value)| (key.clone(), value.clone())).collect(),
            removed: old.keys().filter(|key| !new.contains_key(*key)).cloned().collect(),
        }
    }

    /// Updates `map`, which must equal the old map that this delta was computed from.
    pub fn apply(self, map: &mut SortedMap<K, V>) {
        for key in &self.removed {
            map.remove(key);
        }
        map.extend(self.changed);
    }

    pub fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delta_holds_only_the_differences_and_reproduces_the_new_map() {
        let mut map = SortedMap::from([("kept", 1), ("changed", 2), ("removed", 3)]);
        let new = SortedMap::from([("kept", 1), ("changed", 4), ("added", 5)]);

        let delta = MapDelta::between(&map, &new);
        assert_eq!(delta.changed, [("added", 5), ("changed", 4)]);
        assert_eq!(delta.removed, ["removed"]);

        delta.apply(&mut map);
        assert_eq!(map, new);
        assert!(MapDelta::between(&map, &new).is_empty());
    }
}
