//! Chooses the instance for a lookup at the locator.

/// An instance on the caller's node has capacity until its load is this much above that of others.
const NEAR_LEAD_MAX: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// Whether it runs on the caller's node.
    pub is_near: bool,
    /// Its open connections or recent lookups, as the caller's node counts them.
    pub load: usize,
}

/// The index of the best candidate. `turn` chooses among equally good ones.
pub fn balance(candidates: &[Candidate], turn: usize) -> Option<usize> {
    let cost = |it: &Candidate| it.load.saturating_add(if it.is_near { 0 } else { NEAR_LEAD_MAX });
    let lowest = candidates.iter().map(cost).min()?;
    let best = || (0..candidates.len()).filter(|at| cost(&candidates[*at]) == lowest);
    best().nth(turn % best().count())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loads_after(connections: usize) -> [usize; 3] {
        let mut all = [false, true, false].map(|is_near| Candidate { is_near, load: 0 });
        for turn in 0..connections {
            all[balance(&all, turn).unwrap()].load += 1;
        }
        all.map(|it| it.load)
    }

    #[test]
    fn a_near_instance_gets_the_first_connections_and_an_equal_share_of_the_rest() {
        assert_eq!(loads_after(4), [0, 4, 0]);
        assert_eq!(loads_after(304), [100, 104, 100]);
    }

    #[test]
    fn idle_instances_alternate() {
        let far = [Candidate { is_near: false, load: 0 }; 2];
        assert_eq!([0, 1, 2].map(|turn| balance(&far, turn)), [Some(0), Some(1), Some(0)]);
        assert_eq!(balance(&[], 0), None);
    }
}
