//! Checks the voters in a queue group's log against the current metadata, before this node votes or
//! leads there. The log may be an older copy, whose voters are no majority of the group any more.
//!
//! Each member is checked once after its start, and has a [`Hold`] until it passes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{admission_of, node_of};
use leveret_cluster::repair::message::Report;
use leveret_cluster::repair::table::{Action, Finding, Logged, Reports, Voters, decide};
use leveret_cluster::repair::{Hold, Standing};
use leveret_cluster::{METADATA_GROUP, is_durable, is_placed};
use leveret_topology::{NodeInfo, NodeState, PlacementChange, Topology};

use crate::recovery::peer_repair::Repair;

type Nodes = BTreeSet<NodeId>;

fn logged_voters(raft: &NodeGroup) -> Nodes {
    raft.membership().voter_ids().map(node_of).collect()
}

/// Stands for each voter whose replica was deleted before its node was added to the group again.
const FORMER_VOTER: NodeId = NodeId(u64::MAX);

/// The node that runs `voter`, or [`FORMER_VOTER`] if that node has a later admission. `admission`
/// returns the admission of a node's current replica.
fn holder_of(voter: MemberId, admission: impl Fn(NodeId) -> Option<u16>) -> NodeId {
    let node = node_of(voter);
    if admission(node) > Some(admission_of(voter)) {
        FORMER_VOTER
    } else {
        node
    }
}

/// What is known of a member that the metadata list.
#[derive(Clone, Default)]
struct Facts {
    own: NodeId,
    /// The voters according to this node's log.
    logged: Nodes,
    /// The nodes that vote and stay according to the metadata. Every electable log has them.
    voters: Nodes,
    /// The other holders, except those that were forgotten and are down.
    others: Nodes,
    /// The group is placed, and no other node holds it.
    is_only_replica: bool,
    /// The log is an older copy, or damage may have destroyed its last entries.
    may_lack_entries: bool,
    /// While this node is recovering: the voters according to each peer that has reported.
    reported: Option<BTreeMap<NodeId, Nodes>>,
    /// The peer with the most recent log, if that is more recent than this node's.
    ahead: Option<NodeId>,
    /// The holders of a placed group that have started their replicas. Empty for a base group.
    started: Nodes,
}

impl Facts {
    fn gather(own: NodeId, raft: &NodeGroup, topology: &Topology, standing: &Standing) -> Facts {
        let group = raft.group();
        let members = topology.nodes().filter(|n| n.state == NodeState::Member);
        let is_lost = |node: &NodeInfo| node.state == NodeState::Leaving && !node.up;
        let mut others = topology.holders_of(group);
        let replica = |id: NodeId| topology.placed_group(group)?.replica(id);
        let holder = |voter| holder_of(voter, |id| Some(replica(id)?.admission));
        let mut started = others.clone();
        started.retain(|id| replica(*id).is_some_and(|replica| replica.started));
        others.remove(&own);
        let is_only_replica = is_placed(group) && others.is_empty();
        others.retain(|id| !topology.node(*id).is_none_or(is_lost));
        Facts {
            own,
            logged: raft.membership().voter_ids().map(holder).collect(),
            voters: match topology.placed_group(group) {
                Some(placed) => placed.voters().collect(),
                None => members.map(|node| node.id).collect(),
            },
            others,
            is_only_replica,
            may_lack_entries: standing.is_older_copy() || standing.has_unknown_tail(group),
            reported: standing
                .is_recovering()
                .then(|| standing.reported_voters(group, holder)),
            // Read after the voters, so that it covers every peer that has reported those.
            ahead: standing.peer_ahead_of(&Report::of(raft)),
            started,
        }
    }

    fn is_alone(&self, voters: &Nodes) -> bool {
        voters.iter().eq([&self.own])
    }

    /// An older log can name voters that have left the group since. They return nothing.
    fn names_other_holder(&self, voters: &Nodes) -> bool {
        !voters.is_disjoint(&self.others)
    }

    /// The holder of the most recent log, from which a group continues if it went back.
    fn heir(&self) -> NodeId {
        let ahead = self.ahead.filter(|_| !self.is_only_replica);
        ahead.unwrap_or(self.own)
    }

    fn reports(&self) -> Reports {
        let Some(reported) = &self.reported else {
            return Reports::NotNeeded;
        };
        // Recovery asks the voters of the latest log that it knows, so that log must be current.
        let is_current =
            |voters: &Nodes| voters.is_superset(&self.voters) && self.names_other_holder(voters);
        let has_all = self.others.iter().all(|id| reported.contains_key(id));
        if !has_all && !reported.values().chain([&self.logged]).any(is_current) {
            return Reports::NoCurrentLog;
        }
        // If the other holders are learners, no leader can return what this node has lost.
        let latest = self
            .ahead
            .map_or(Some(&self.logged), |peer| reported.get(&peer));
        let names_no_other = latest.is_some_and(|voters| !self.names_other_holder(voters));
        let is_only_voter = has_all && self.is_alone(&self.voters) && names_no_other;
        let has_lost = self.may_lack_entries || self.ahead.is_some() || self.logged.is_empty();
        if !(is_only_voter && has_lost && self.started.contains(&self.own)) {
            Reports::Enough
        } else if self.started.contains(&self.heir()) {
            Reports::OnlyVoterWentBack
        } else {
            Reports::HeirNotStarted
        }
    }

    fn action(&self) -> Action {
        let logged = if self.logged.is_superset(&self.voters) {
            Logged::AllVoters
        } else if self.is_alone(&self.logged) {
            Logged::OnlyItself
        } else {
            Logged::TooFew
        };
        let went_back = self.may_lack_entries || !self.is_alone(&self.logged);
        decide(Finding::Voters(Voters {
            only_replica_went_back: self.is_only_replica && went_back,
            reports: self.reports(),
            logged,
        }))
    }
}

/// The check of this node's held members.
#[derive(Default)]
pub(super) struct VoterCheck {
    /// The members whose loss is on record.
    noted: BTreeSet<(GroupId, MemberId)>,
}

impl Repair {
    /// Whether a member that has just started has its voters from stored state that may be
    /// outdated.
    pub(super) fn needs_check(&self, raft: &NodeGroup, standing: &Standing) -> bool {
        let (group, own, logged) = (raft.group(), self.groups.id(), logged_voters(raft));
        let is_resumed = !self.groups.is_ready();
        if !is_placed(group) {
            // Other voters would return their marks before an election, as in the metadata group.
            let is_alone = logged.iter().eq([&own]) && logged != self.groups.voters();
            return group != METADATA_GROUP && is_resumed && is_alone;
        }
        let has_run_before = {
            let topology = self.base.topology();
            let replica = topology.placed_group(group).and_then(|g| g.replica(own));
            replica.is_some_and(|replica| replica.started)
        };
        if !logged.is_empty() {
            is_resumed || has_run_before
        } else if is_resumed && is_durable(group) {
            // The disk may be a copy from before the first snapshot, which only a peer can reveal.
            true
        } else {
            // Damage may have taken the whole log. No leader would refill that of an only replica.
            (is_resumed || has_run_before) && standing.is_recovering()
        }
    }

    /// Whether a member of a base group starts no election until the metadata have caught up. Older
    /// copies then fork in the metadata group first, where a roster can prove it.
    pub(super) fn awaits_metadata(&self, raft: &NodeGroup) -> bool {
        let is_base = raft.group() != METADATA_GROUP && !is_placed(raft.group());
        is_base && !self.groups.is_ready() && logged_voters(raft).len() > 1
    }

    /// Judges each held member, once the metadata have caught up.
    pub(super) async fn check_voters(&self, check: &mut VoterCheck) {
        let standing = &*self.state.standing;
        if !self.groups.is_ready() {
            return;
        }
        for key @ (group, member) in standing.held() {
            let raft = match self.groups.hosted(group).and_then(|m| m.raft.get()) {
                Some(raft) if raft.member() == member => raft,
                // The member may be starting.
                None if !self.holders.is_outside(group) => continue,
                _ => {
                    standing.set_hold(key, None);
                    continue;
                }
            };
            if self.state.resumed.lock().contains(&key) {
                // A transient group may have been recreated with fewer voters.
                let facts = Facts::gather(self.groups.id(), &raft, &self.base.topology(), standing);
                if !is_durable(group) || facts.logged.is_superset(&facts.voters) {
                    standing.set_hold(key, None);
                }
                continue;
            }
            let (facts, revision) = {
                let topology = self.base.topology();
                let is_holder = topology.holders_of(group).contains(&self.groups.id());
                if !is_holder || !self.groups.is_listed(&topology, &raft) {
                    // The node is about to stop this member.
                    continue;
                }
                let facts = Facts::gather(self.groups.id(), &raft, &topology, standing);
                let revision = topology.placed_group(group).map_or(0, |g| g.revision);
                (facts, revision)
            };
            match facts.action() {
                Action::Campaign => standing.set_hold(key, None),
                Action::Vote => standing.set_hold(key, Some(Hold::Elections)),
                Action::Follow => standing.set_hold(key, Some(Hold::Votes)),
                Action::Recover => {
                    standing.require_recovery();
                }
                // Sessions have seen terms and sequence numbers that this replica would use again.
                // The next generation has higher ones.
                Action::Inherit if self.note_loss(check, key).await => {
                    let node = facts.heir();
                    if node == facts.own || self.is_ahead_now(node, &raft).await {
                        self.holders.report_placement(PlacementChange::Inherit {
                            group,
                            revision,
                            node,
                        });
                    }
                }
                _ => {}
            }
        }
    }

    /// Records once that a member went back. Returns whether that is on disk.
    async fn note_loss(&self, check: &mut VoterCheck, key: (GroupId, MemberId)) -> bool {
        let (group, damage) = (key.0, Arc::clone(&self.damage));
        let queues = self.base.topology().queues_in(group);
        if queues == 0 || check.noted.contains(&key) {
            return true;
        }
        let cause = format!(
            "any later messages of group {group}: its only replica is an older copy or damaged"
        );
        let noted = leveret_host::spawn_blocking(move || damage.note_loss(cause)).await;
        if !matches!(noted, Ok(Ok(()))) {
            return false;
        }
        tracing::error!(
            group = group.0,
            queues,
            "the only replica of a group is an older copy or damaged; its queues continue with \
             the messages that can be recovered, and any later ones are lost. Run `leveret ctl \
             check_damage`"
        );
        check.noted.insert(key)
    }
}

#[cfg(test)]
mod tests {
    use leveret_cluster::raft::types::{member_id, with_admission};

    use super::*;

    fn facts(logged: &[NodeId], voters: &[NodeId]) -> Facts {
        Facts {
            own: NodeId(1),
            logged: logged.iter().copied().collect(),
            voters: voters.iter().copied().collect(),
            others: voters
                .iter()
                .copied()
                .filter(|id| *id != NodeId(1))
                .collect(),
            is_only_replica: voters == [NodeId(1)],
            ..Facts::default()
        }
    }

    fn assert_inherits(facts: &Facts, heir: u64) {
        assert_eq!(
            (facts.action(), facts.heir()),
            (Action::Inherit, NodeId(heir))
        );
    }

    #[test]
    fn only_a_log_with_all_current_voters_starts_elections() {
        assert_eq!(facts(&[NodeId(1)], &[NodeId(1)]).action(), Action::Campaign);
        assert_eq!(
            facts(&[1, 2, 3, 4].map(NodeId), &[1, 2, 3].map(NodeId)).action(),
            Action::Campaign
        );
        assert_eq!(
            facts(&[NodeId(1)], &[1, 2, 3].map(NodeId)).action(),
            Action::Recover
        );
        let lagging = facts(&[1, 2, 3].map(NodeId), &[1, 2, 4].map(NodeId));
        assert_eq!(lagging.action(), Action::Vote);
        assert_inherits(&facts(&[1, 2, 3].map(NodeId), &[NodeId(1)]), 1);
    }

    #[test]
    fn only_voter_that_went_back_leaves_the_group_to_the_most_recent_log() {
        let mut copy = facts(&[NodeId(1)], &[1, 2].map(NodeId));
        (copy.voters, copy.started) = ([1].map(NodeId).into(), [1].map(NodeId).into());
        (copy.may_lack_entries, copy.reported) =
            (true, Some([(NodeId(2), [1].map(NodeId).into())].into()));
        assert_inherits(&copy, 1);
        copy.ahead = Some(NodeId(2));
        assert_eq!(copy.action(), Action::Follow);
        copy.started.insert(NodeId(2));
        assert_inherits(&copy, 2);
        // A learner that was promoted can be elected.
        copy.reported = Some([(NodeId(2), [1, 2].map(NodeId).into())].into());
        assert_eq!(copy.action(), Action::Campaign);
    }

    #[test]
    fn only_voter_without_a_log_continues_beside_an_empty_learner() {
        let mut empty = facts(&[], &[1, 2].map(NodeId));
        (empty.voters, empty.started) = ([1].map(NodeId).into(), [1, 2].map(NodeId).into());
        empty.reported = Some(BTreeMap::new());
        assert_eq!(empty.action(), Action::Follow);
        empty.reported = Some([(NodeId(2), Nodes::new())].into());
        assert_inherits(&empty, 1);
    }

    #[test]
    fn only_voter_whose_copy_names_a_removed_node_continues_beside_a_learner() {
        let mut copy = facts(&[1, 2].map(NodeId), &[1, 3].map(NodeId));
        (copy.voters, copy.started) = ([1].map(NodeId).into(), [1, 3].map(NodeId).into());
        (copy.may_lack_entries, copy.reported) = (true, Some(BTreeMap::new()));
        assert_eq!(copy.action(), Action::Follow);
        copy.reported = Some([(NodeId(3), Nodes::new())].into());
        assert_inherits(&copy, 1);
    }

    /// Simulation seed 1025480. Node 2 was removed after the copy, and is being added again.
    #[test]
    fn only_voter_whose_copy_names_an_earlier_replica_of_a_learner_continues() {
        let admission = |node| Some(if node == NodeId(2) { 2 } else { 1 });
        let holder =
            |node, logged| holder_of(with_admission(member_id(node, 0), logged), admission);
        let mut copy = facts(
            &[holder(NodeId(1), 1), holder(NodeId(2), 1)],
            &[1, 2].map(NodeId),
        );
        (copy.voters, copy.started) = ([1].map(NodeId).into(), [1, 2].map(NodeId).into());
        (copy.may_lack_entries, copy.reported) = (true, Some([(NodeId(2), Nodes::new())].into()));
        assert_inherits(&copy, 1);
        // The new replica can be elected if it was promoted.
        copy.reported = Some(
            [(
                NodeId(2),
                [holder(NodeId(1), 1), holder(NodeId(2), 2)].into(),
            )]
            .into(),
        );
        copy.ahead = Some(NodeId(2));
        assert_eq!(copy.action(), Action::Campaign);
    }

    #[test]
    fn recovering_member_waits_for_a_current_log_or_for_all_holders() {
        let mut grown = facts(&[NodeId(1)], &[1, 2, 3].map(NodeId));
        grown.reported = Some([(NodeId(2), [1, 2].map(NodeId).into())].into());
        assert_eq!(grown.action(), Action::Follow);
        grown.reported = Some([(NodeId(2), [1, 2, 3].map(NodeId).into())].into());
        assert_eq!(grown.action(), Action::Vote);

        // Node 2 is being added, and may vote already.
        let mut growing = facts(&[NodeId(1)], &[1, 2].map(NodeId));
        growing.voters = [1].map(NodeId).into();
        growing.reported = Some(BTreeMap::new());
        assert_eq!(growing.action(), Action::Follow);
        growing.reported = Some([(NodeId(2), [1].map(NodeId).into())].into());
        assert_eq!(growing.action(), Action::Campaign);
    }
}
