//! Decides which leadership of a placed group moves next. It is pure.
//!
//! A leader can hand over only to a voter of its group, so the busiest node and the least busy one
//! may share no group. The search therefore looks for a chain of handovers between two nodes whose
//! counts differ by at least two, and returns the last link of the shortest chain. That link makes
//! the chain shorter, so the handovers come to an end.

use std::collections::BTreeSet;

use leveret_bytes::{GroupId, NodeId};
use litemap::LiteMap;

/// A group with a leader.
pub(crate) struct LedGroup {
    pub(crate) group: GroupId,
    pub(crate) leader: NodeId,
    /// The nodes that may lead the group.
    pub(crate) successors: Vec<NodeId>,
}

/// A leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Handover {
    pub(crate) group: GroupId,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
}

/// The next transfer, or `None` if no series of transfers evens out the leaders further.
pub(crate) fn next_handover(groups: &[LedGroup]) -> Option<Handover> {
    let mut led: LiteMap<NodeId, Vec<&LedGroup>> = LiteMap::new();
    for group in groups {
        led.entry(group.leader).or_default().push(group);
    }
    let count = |node: NodeId| led.get(&node).map_or(0, Vec::len);
    let levels: BTreeSet<usize> = led.values().map(Vec::len).collect();
    levels.into_iter().rev().find_map(|level| {
        let nodes = led.keys().copied();
        let mut frontier: Vec<NodeId> = nodes.filter(|node| count(*node) >= level).collect();
        let mut seen: BTreeSet<NodeId> = frontier.iter().copied().collect();
        while !frontier.is_empty() {
            let mut links: Vec<Handover> = Vec::new();
            for led_group in frontier.iter().filter_map(|node| led.get(node)).flatten() {
                let (group, from) = (led_group.group, led_group.leader);
                let successors = led_group.successors.iter();
                links.extend(successors.map(|&to| Handover { group, from, to }));
            }
            let last = links.iter().min_by_key(|link| (count(link.to), **link))?;
            if count(last.to) + 2 <= level {
                return Some(*last);
            }
            frontier = links.iter().map(|link| link.to).collect();
            frontier.retain(|node| seen.insert(*node));
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Balances groups that start with their first voter as leader. Returns each node's count.
    fn ids(nodes: Vec<u64>) -> Vec<NodeId> {
        nodes.into_iter().map(NodeId).collect()
    }

    fn balance(voters: &[Vec<NodeId>], nodes: u64) -> Vec<usize> {
        let group = |(group, voters): (GroupId, &Vec<NodeId>)| LedGroup {
            group,
            leader: voters[0],
            successors: voters.clone(),
        };
        let mut groups: Vec<LedGroup> = (0..).map(GroupId).zip(voters).map(group).collect();
        for _ in 0..1000 {
            let Some(handover) = next_handover(&groups) else {
                let count = |node| groups.iter().filter(|g| g.leader == node).count();
                return (0..nodes).map(NodeId).map(count).collect();
            };
            let group = &mut groups[handover.group.0 as usize];
            assert!(group.leader == handover.from && group.successors.contains(&handover.to));
            group.leader = handover.to;
        }
        panic!("the handovers do not come to an end");
    }

    #[test]
    fn leadership_travels_between_nodes_that_share_no_group() {
        let voters = [vec![0, 1], vec![0, 1], vec![1, 2], vec![2, 3]].map(ids);
        assert_eq!(balance(&voters, 4), [1, 1, 1, 1]);
    }

    /// The least sum of squared counts over all choices of leaders.
    fn best_possible(voters: &[Vec<NodeId>], counts: &mut [usize]) -> usize {
        let Some((first, rest)) = voters.split_first() else {
            return counts.iter().map(|count| count * count).sum();
        };
        let with_leader = |leader: &NodeId| {
            counts[leader.0 as usize] += 1;
            let best = best_possible(rest, counts);
            counts[leader.0 as usize] -= 1;
            best
        };
        first.iter().map(with_leader).min().expect("a voter")
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn no_choice_of_leaders_is_more_even(
            voters in prop::collection::vec(prop::collection::vec(0..6_u64, 1..4), 0..10),
        ) {
            let squares: usize = balance(&Vec::from_iter(voters.iter().cloned().map(ids)), 6).iter().map(|count| count * count).sum();
            prop_assert_eq!(squares, best_possible(&Vec::from_iter(voters.iter().cloned().map(ids)), &mut [0; 6]));
        }
    }
}
