//! The part of [`Overview`] that describes Raft groups. A standalone node has none, and leads all of
//! its queues.

use std::collections::BTreeSet;
use std::ops::Range;

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::raft::figures::Figures;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{Term, epoch_of, generation_of, node_of, raft_term};
use leveret_stats::{GroupCondition, GroupReport, Place};
use leveret_storage::Histogram;
use leveret_topology::{PlacedGroup, ReplicaState};

use super::Overview;
use crate::replicas::groups::member_ids::{generation, member};
use crate::replicas::mode::ClusterParts;

/// This node's view of a Raft group.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// The group's id.
    pub number: GroupId,
    /// The leader's node. `None` also while the group has no majority.
    pub leader: Option<NodeId>,
    /// The Raft term.
    pub term: Term,
    /// How often the group was recreated.
    pub generation: u32,
    /// The range of entry indexes in the local log, which is empty outside the group.
    pub log: Range<u64>,
    /// The voters and learners.
    pub members: Vec<ReplicaStatus>,
    /// The group is in joint consensus: it needs a majority of both the old and the new voters.
    pub is_changing: bool,
}

/// A member of a Raft group.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The member's node.
    pub node: NodeId,
    /// The member's log epoch.
    pub epoch: u16,
    /// False for a learner.
    pub votes: bool,
    /// Entries behind the leader. Known only on the leader.
    pub lag: Option<u64>,
}

/// The role of this node's replica of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRole {
    /// It serves the group's queues.
    Leader,
    /// It follows a leader and votes.
    Follower,
    /// It follows a leader without a vote.
    Learner,
    /// It knows no leader.
    Candidate,
}

impl Overview {
    /// The leader and the members of every group, by id.
    pub fn groups(&self) -> Vec<GroupStatus> {
        let Some(cluster) = self.mode.member() else {
            return Vec::new();
        };
        let mut groups = Vec::from_iter(cluster.groups.rafts().map(|raft| cluster.status(&raft)));
        groups.extend(self.groups_elsewhere(&groups));
        groups.sort_by_key(|group| group.number);
        groups
    }

    /// The placed groups that this node has no replica of, by the group table.
    fn groups_elsewhere(&self, held: &[GroupStatus]) -> Vec<GroupStatus> {
        let topology = self.base.topology();
        let status = |(number, placed): (GroupId, &PlacedGroup)| {
            let one = |id| ReplicaStatus {
                node: id,
                epoch: topology
                    .node(id)
                    .map_or(0, |info| epoch_of(member(&topology, number, info))),
                votes: placed
                    .replica(id)
                    .is_some_and(|r| r.state != ReplicaState::Adding),
                lag: None,
            };
            let last = self.queues.session(number).and_then(|s| s.last_leader());
            GroupStatus {
                number,
                leader: self.leader_id(number),
                term: last.map_or(Term(0), |leader| raft_term(leader.term)),
                generation: generation(&topology, number),
                log: 0..0,
                members: placed.holders().map(one).collect(),
                is_changing: !placed.is_settled(),
            }
        };
        let is_elsewhere = |(id, _): &(GroupId, _)| held.iter().all(|group| group.number != *id);
        topology
            .placed_groups()
            .filter(is_elsewhere)
            .map(status)
            .collect()
    }

    fn leader_id(&self, group: GroupId) -> Option<NodeId> {
        self.queues.replicated_group(group)?.leader()
    }

    /// The majority and the placement of every group, by id.
    pub fn group_conditions(&self) -> Vec<GroupCondition> {
        self.mode
            .member()
            .map_or_else(Vec::new, |cluster| cluster.majorities.group_conditions())
    }

    /// A report for each replica on this node, and their commit latencies in microseconds.
    pub fn group_reports(&self) -> (Vec<GroupReport>, Histogram) {
        let (mut reports, mut commit_us) = (Vec::new(), Histogram::default());
        if let Some(cluster) = self.mode.member() {
            let up = cluster.detector.up_nodes();
            for (number, figures) in cluster.groups.raft_stats() {
                if number == leveret_cluster::METADATA_GROUP {
                    commit_us.add(&figures.commit_us);
                }
                reports.push(cluster.report(&up, number, &figures));
            }
            for group in cluster.groups.all_groups() {
                group.raft.add_commit_us(&mut commit_us);
            }
        }
        (reports, commit_us)
    }

    /// The number of failovers, and their pauses in milliseconds.
    pub fn leader_changes(&self) -> (u64, Histogram) {
        let changes = self
            .mode
            .member()
            .map(|cluster| cluster.groups.leader_changes());
        changes.unwrap_or_default()
    }

    /// A group's leader and voters. An unreachable leader is reported as no leader.
    pub fn place(&self, group: GroupId) -> Place {
        let own = || self.base.name().to_owned();
        let (Some(cluster), Some(_)) = (self.mode.member(), self.queues.session(group)) else {
            return Place {
                leader: Some(own()),
                members: vec![own()],
                online: vec![own()],
                synchronised: vec![own()],
            };
        };
        let up = cluster.detector.up_nodes();
        let voters = cluster.holders.voters_of(group);
        let name = |id: &NodeId| cluster.rpc.name_of(*id);
        Place {
            leader: self.leader_id(group).and_then(|id| up.get(&id)).map(name),
            members: voters.iter().map(name).collect(),
            online: voters.intersection(&up).map(name).collect(),
            synchronised: cluster
                .majorities
                .synchronised_voters(group)
                .iter()
                .map(name)
                .collect(),
        }
    }

    /// This node's replica of a group, if it has one. A standalone node has no Raft indexes.
    pub fn own_replica(&self, group: GroupId) -> Option<(ReplicaRole, Option<Figures>)> {
        let Some(cluster) = self.mode.member() else {
            return Some((ReplicaRole::Leader, None));
        };
        let raft = cluster.groups.hosted(group)?.raft.get()?;
        let figures = raft.figures();
        let role = match figures.leader {
            Some(leader) if leader == raft.member() => ReplicaRole::Leader,
            Some(_) if figures.voters.contains(&raft.member()) => ReplicaRole::Follower,
            Some(_) => ReplicaRole::Learner,
            None => ReplicaRole::Candidate,
        };
        Some((role, Some(figures)))
    }
}

impl ClusterParts {
    fn status(&self, raft: &NodeGroup) -> GroupStatus {
        let (leader, term) = match raft.role() {
            Role::Leading { term, .. } | Role::Elected { term } => (Some(self.groups.id()), term),
            Role::Following { term, leader } => (Some(node_of(leader)), term),
            Role::NoLeader { term } => (None, term),
            Role::Stopped => (None, Term(0)),
        };
        let leads = leader == Some(self.groups.id());
        let membership = raft.membership();
        let voters: Vec<MemberId> = membership.voter_ids().collect();
        let members = membership.nodes().map(|(member, ())| ReplicaStatus {
            node: node_of(*member),
            epoch: epoch_of(*member),
            votes: voters.contains(member),
            lag: raft.lag(*member).filter(|_| leads),
        });
        let number = raft.group();
        GroupStatus {
            number,
            leader: leader
                .filter(|_| !self.detector.is_cut_off() && !self.majorities.is_waiting(number)),
            term,
            generation: generation_of(raft.member()),
            log: raft
                .log()
                .with_index(|index| index.first_index()..index.next_index()),
            members: members.collect(),
            is_changing: membership.get_joint_config().len() > 1,
        }
    }

    fn report(&self, up: &BTreeSet<NodeId>, number: GroupId, figures: &Figures) -> GroupReport {
        let voters = figures.voters.len();
        let raft = self
            .groups
            .hosted(number)
            .and_then(|group| group.raft.get());
        let paused = raft.map(|raft| raft.paused()).unwrap_or_default();
        let live = figures
            .voters
            .iter()
            .filter(|m| up.contains(&node_of(**m)) && !paused.contains(*m));
        let leader = figures.leader.map(node_of).filter(|id| {
            up.contains(id) && !self.detector.is_cut_off() && !self.majorities.is_waiting(number)
        });
        let lags = figures.lags.iter();
        let mut report = GroupReport {
            group: number,
            leader: leader.map(|id| self.rpc.name_of(id)),
            leads: leader == Some(self.groups.id()),
            term: figures.term.0,
            last_log_index: figures.last_log_index,
            commit_index: figures.committed_index,
            applied_index: figures.applied_index,
            snapshot_index: figures.snapshot_index,
            commit_recent_us: figures.commit_recent_us,
            lags: lags
                .map(|(member, lag)| (self.rpc.name_of(node_of(*member)), *lag))
                .collect(),
            own_lag: figures.own_lag,
            spare: live.count().saturating_sub(voters / 2 + 1),
        };
        report.drop_unknown_lags();
        report
    }
}
