//! Which nodes count for a quorum.

use serde::{Deserialize, Serialize};

use crate::{NodeKey, SortedSet};

/// The nodes whose votes count. A later epoch replaces an earlier one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Voters {
    /// Rises by one with each voter that is added or removed.
    pub epoch: u64,
    pub keys: SortedSet<NodeKey>,
}

impl Voters {
    pub fn contains(&self, node: &NodeKey) -> bool {
        self.keys.contains(node)
    }

    /// A quorum is more than half of the voters, or exactly half with the voter that has the lowest key.
    /// Other nodes do not count.
    pub fn is_quorum<'a>(&self, agreeing: impl IntoIterator<Item = &'a NodeKey>) -> bool {
        let agreeing: SortedSet<&NodeKey> = agreeing.into_iter().collect();
        self.is_quorum_of(|key| agreeing.contains(key))
    }

    /// As [`Voters::is_quorum`], where `agrees` says it of each voter.
    pub fn is_quorum_of(&self, agrees: impl Fn(&NodeKey) -> bool) -> bool {
        let agreeing = self.keys.iter().filter(|key| agrees(key)).count();
        match (agreeing * 2).cmp(&self.keys.len()) {
            std::cmp::Ordering::Greater => true,
            std::cmp::Ordering::Less => false,
            std::cmp::Ordering::Equal => self.keys.first().is_some_and(agrees),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Digest;

    fn voters(count: u8) -> (Voters, Vec<NodeKey>) {
        let keys: SortedSet<NodeKey> =
            (0..count).map(|n| NodeKey::from_digest(Digest::of(&[n]))).collect();
        (Voters { epoch: 1, keys: keys.clone() }, keys.into_iter().collect())
    }

    #[test]
    fn of_the_two_sides_of_a_partition_exactly_one_is_a_quorum() {
        for count in 1..=9_u8 {
            let (voters, keys) = voters(count);
            for side in 0..1_u32 << count {
                let here = keys.iter().enumerate().filter(|(i, _)| side >> i & 1 == 1);
                let there = keys.iter().enumerate().filter(|(i, _)| side >> i & 1 == 0);
                let here = voters.is_quorum(here.map(|(_, key)| key));
                let there = voters.is_quorum(there.map(|(_, key)| key));
                assert!(here != there, "{count} voters, cut {side:b}");
            }
        }
    }

    #[test]
    fn other_nodes_and_repetitions_do_not_count() {
        let (voters, keys) = voters(3);
        let stranger = NodeKey::from_digest(Digest::of(b"stranger"));
        assert!(!voters.is_quorum([&keys[0], &keys[0], &stranger]));
        assert!(voters.is_quorum([&keys[0], &keys[2]]));
        assert!(!Voters::default().is_quorum([&stranger]));
    }
}
