//! Decides from the logs of a non-durable group whether it can still elect a leader. It is pure.
//!
//! The metadata do not say whether a joining or leaving node votes in a group. Only the logs do.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::raft::types::{LogId, Membership, node_of};
use leveret_topology::Topology;

use super::log_reports::is_gone;
use super::member_ids::member;

/// The last entry of a node's log, and the latest members in it.
pub(crate) type LogEnd = (Option<LogId>, Membership);

/// Whether some voter can win an election (Raft paper, section 5.4.1). `logs` has the nodes that
/// have answered. Any other node may return with its log, unless it is forgotten and down.
pub(crate) fn can_elect(
    topology: &Topology,
    group: GroupId,
    logs: &BTreeMap<NodeId, LogEnd>,
) -> bool {
    let holders = topology.holders_of(group);
    let end_of = |id: MemberId| logs.get(&node_of(id)).map(|(last, _)| *last);
    let has_log = |id: MemberId| {
        let node = topology.node(node_of(id));
        node.is_some_and(|node| !is_gone(node) && member(topology, group, node) == id)
            && holders.contains(&node_of(id))
            && end_of(id) != Some(None)
    };
    let is_majority = |voters: &BTreeSet<MemberId>, grants: &dyn Fn(MemberId) -> bool| {
        voters.iter().filter(|id| grants(**id)).count() * 2 > voters.len()
    };
    logs.iter().any(|(node, (last, members))| {
        let configs = members.get_joint_config();
        let grants = |id| has_log(id) && end_of(id).is_none_or(|end| end <= *last);
        let is_voter = members
            .voter_ids()
            .any(|id| node_of(id) == *node && has_log(id));
        // A voter that has not answered may have the entry that completes a change.
        let other_may_win = configs.last().is_some_and(|voters| {
            let is_absent = |id: &MemberId| has_log(*id) && end_of(*id).is_none();
            voters.iter().any(is_absent) && is_majority(voters, &has_log)
        });
        other_may_win || (is_voter && configs.iter().all(|voters| is_majority(voters, &grants)))
    })
}

#[cfg(test)]
mod tests {
    use leveret_cluster::MIRRORED_TRANSIENT;
    use leveret_cluster::raft::types::{LeaderId, Term, member_of};
    use leveret_topology::{AdmitNode, ChangeNode, Command, NodeDown};
    use openraft::vote::RaftLeaderId;

    use super::*;
    use crate::replicas::groups::node_up;

    type Configs = &'static [&'static [u64]];
    const OLD: Configs = &[&[1, 2]];
    const JOINT: Configs = &[&[1, 2], &[1, 2, 3]];
    const NEW: Configs = &[&[1, 2, 3]];

    /// Node 2 of two members is down and forgotten, and node 3 is joining. Each log is given by its
    /// node, its last index and its voters.
    fn elects(logs: &[(NodeId, u64, Configs)], epoch_of_first: u16) -> bool {
        let commands = [
            node_up(NodeId(1), epoch_of_first),
            node_up(NodeId(2), 0),
            Command::AdmitNode(AdmitNode {
                node: NodeId(3),
                name: "n3@h".into(),
                address: "".into(),
                disk: 3,
            }),
            Command::NodeDown(NodeDown {
                node: NodeId(2),
                boot: 1,
            }),
            Command::ForgetNode(ChangeNode { node: NodeId(2) }),
        ];
        let mut topology = Topology::new();
        for (index, command) in (1..).zip(&commands) {
            command.apply(&mut topology, index).unwrap();
        }
        let logs = logs.iter().map(|(node, index, configs)| {
            let voters = |nodes: &&[u64]| {
                nodes
                    .iter()
                    .map(|id| member_of(0, NodeId(*id), 0))
                    .collect()
            };
            let members = Membership::new_with_defaults(configs.iter().map(voters).collect(), []);
            let last = LogId::new(LeaderId::new(Term(1), MemberId(1)).to_committed(), *index);
            (*node, (Some(last), members))
        });
        can_elect(&topology, MIRRORED_TRANSIENT, &logs.collect())
    }

    #[test]
    fn joining_voter_keeps_a_group_whose_other_half_is_forgotten() {
        assert!(elects(&[(NodeId(1), 9, NEW), (NodeId(3), 9, NEW)], 0));
        assert!(elects(&[(NodeId(1), 8, JOINT), (NodeId(3), 9, NEW)], 0));
        assert!(elects(&[(NodeId(1), 9, NEW), (NodeId(3), 7, OLD)], 0));
        assert!(elects(&[(NodeId(1), 8, JOINT)], 0), "node 3 may have more");
    }

    #[test]
    fn group_is_lost_if_every_election_needs_a_lost_log() {
        assert!(!elects(&[(NodeId(1), 7, OLD), (NodeId(3), 7, OLD)], 0));
        assert!(!elects(&[(NodeId(1), 7, OLD)], 0));
        assert!(!elects(&[(NodeId(1), 8, JOINT), (NodeId(3), 8, JOINT)], 0));
        assert!(!elects(&[(NodeId(3), 9, NEW)], 1), "node 1 has lost power");
    }
}
