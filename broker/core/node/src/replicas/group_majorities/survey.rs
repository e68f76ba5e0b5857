//! Builds the [`GroupView`]s, from this node's knowledge and from a survey of its peers.
//!
//! In a survey each node reports how far its replicas have applied their logs. The highest index of
//! the first round is a group's *mark*. A replica is current once it has reached the mark, which
//! also works while clients publish. A node that does not answer has no current replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{generation_of, node_of};
use leveret_host::Age;
use leveret_topology::{NodeInfo, NodeState, ReplicaState, Topology};
use litemap::LiteMap;
use serde::{Deserialize, Serialize};

use super::Majorities;
use super::view::{GroupView, Obstacle};
use crate::replicas::groups::member_ids::{METADATA_VOTERS_MAX, member};

/// The pause between two rounds.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The bounds on the time for which a round waits for a peer.
const ROUND_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const ROUND_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// The state of one replica.
#[derive(Serialize, Deserialize)]
struct Progress {
    member: MemberId,
    applied: u64,
    configs: Vec<BTreeSet<MemberId>>,
}

impl Progress {
    fn position(&self) -> (u32, u64) {
        (generation_of(self.member), self.applied)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Answer {
    /// The replicas that can vote.
    replicas: BTreeMap<GroupId, Progress>,
    /// The node is waiting in `prepare_stop`.
    is_stopping: bool,
    /// The node stops if its peers do.
    is_ready_to_stop: bool,
}

crate::queries! {
    /// How far the node's replicas have applied their logs.
    pub(crate) struct SurveyRound;
    fn answer(&self, majorities: &Majorities) -> Option<Answer> {
        Some(majorities.own_answer())
    }
}

/// The answers of the last round by node, and each group's mark.
#[derive(Default)]
pub(super) struct Survey {
    answers: BTreeMap<NodeId, Answer>,
    marks: LiteMap<GroupId, (u32, u64)>,
}

impl Survey {
    /// Whether a node was in `prepare_stop` a moment before the last round.
    pub(super) fn is_waiting_to_stop(&self, node: NodeId) -> bool {
        self.answers
            .get(&node)
            .is_some_and(|answer| answer.is_stopping)
    }

    /// Whether a node has said in the last round that it stops if its peers do.
    pub(super) fn is_ready_to_stop(&self, node: NodeId) -> bool {
        self.answers
            .get(&node)
            .is_some_and(|answer| answer.is_ready_to_stop)
    }

    /// The most advanced replica of a group.
    fn foremost(&self, group: GroupId) -> Option<&Progress> {
        let answers = self.answers.values();
        let replicas = answers.filter_map(|answer| answer.replicas.get(&group));
        replicas.max_by_key(|replica| replica.position())
    }

    /// Whether a member has reached its group's mark.
    fn is_current(&self, group: GroupId, member: MemberId) -> bool {
        let answer = self.answers.get(&node_of(member));
        let replica = answer.and_then(|answer| answer.replicas.get(&group));
        replica.is_some_and(|replica| {
            replica.member == member && Some(&replica.position()) >= self.marks.get(&group)
        })
    }
}

/// The parts of a group's view that the metadata determine. `configs` are its Raft voters.
fn planned_view(topology: &Topology, id: GroupId, configs: &[BTreeSet<MemberId>]) -> GroupView {
    let placed = topology.placed_group(id);
    let state = |node: &NodeInfo| Some(placed?.replica(node.id)?.state);
    let must_go = |node: &NodeInfo| {
        node.state == NodeState::Leaving
            || placed.is_some_and(|placed| {
                placed.rules.excluded.contains(&node.id)
                    || topology.node_placement(node.id).is_evacuated()
            })
    };
    let departs = |node: &&NodeInfo| must_go(node) || state(node) == Some(ReplicaState::Removing);
    let arrives = |node: &&NodeInfo| match placed {
        Some(_) => state(node) == Some(ReplicaState::Adding),
        None => id != METADATA_GROUP && node.state == NodeState::Joining,
    };
    let asked = match placed {
        Some(placed) => placed.replicas_wanted(),
        None if id == METADATA_GROUP => METADATA_VOTERS_MAX,
        None => usize::MAX,
    };
    let nodes_of = |voters: &BTreeSet<MemberId>| voters.iter().copied().map(node_of).collect();
    GroupView {
        id,
        configs: configs.iter().map(nodes_of).collect(),
        arriving: topology.nodes().filter(arrives).map(|n| n.id).collect(),
        departing: topology.nodes().filter(departs).map(|n| n.id).collect(),
        wanted: asked.min(topology.nodes().filter(|node| !must_go(node)).count()),
        is_unused: placed.is_some()
            && topology.queues_in(id) == 0
            && topology.moves().of_group(id).is_none(),
        is_unreplicated: asked == 1,
        ..GroupView::default()
    }
}

/// The voters of a group by the metadata.
fn listed_voters(topology: &Topology, group: GroupId) -> BTreeSet<MemberId> {
    let votes = |node: &&NodeInfo| match topology.placed_group(group) {
        Some(placed) => placed.voters().any(|id| id == node.id),
        None => node.state != NodeState::Joining,
    };
    let voters = topology.nodes().filter(votes);
    voters.map(|node| member(topology, group, node)).collect()
}

fn configs_of(raft: &NodeGroup) -> Vec<BTreeSet<MemberId>> {
    raft.with_membership(|membership| membership.get_joint_config().clone())
}

impl Majorities {
    /// Whether this node has lost data, and has yet to record that it has caught up. Until then,
    /// it needs all other nodes after a restart.
    pub(crate) fn is_recovering(&self) -> bool {
        let raft = self.groups.metadata_raft();
        raft.is_some_and(|raft| raft.would_restart_recovering())
    }

    fn can_vote(&self) -> bool {
        self.groups.is_ready() && !self.groups.is_shutting_down() && !self.is_recovering()
    }

    fn own_answer(&self) -> Answer {
        let can_vote = self.can_vote();
        let replicas = self.groups.rafts().filter(|_| can_vote).map(|raft| {
            let progress = Progress {
                member: raft.member(),
                applied: raft.figures().applied_index,
                configs: configs_of(&raft),
            };
            (raft.group(), progress)
        });
        Answer {
            replicas: replicas.collect(),
            is_stopping: self.stopping.is_waiting(),
            is_ready_to_stop: self.stopping.is_ready(),
        }
    }

    /// Surveys the peers until `is_final` accepts the views or `timeout` has passed, and returns
    /// the last views. Blocks: do not call on a runtime thread.
    pub(crate) fn survey(
        &self,
        timeout: Duration,
        is_final: impl Fn(&[GroupView]) -> bool,
    ) -> Vec<GroupView> {
        self.survey_until(timeout, |_, views| is_final(views))
    }

    /// Like [`Self::survey`], for a condition that also reads the peers' answers.
    pub(super) fn survey_until(
        &self,
        timeout: Duration,
        is_final: impl Fn(&Survey, &[GroupView]) -> bool,
    ) -> Vec<GroupView> {
        let (begun, mut survey) = (leveret_host::now(), Survey::default());
        loop {
            let left = timeout.saturating_sub(begun.age());
            let asked = self.rpc.nodes().send_to_peers(&SurveyRound);
            let answers = asked.wait((left / 2).clamp(ROUND_TIMEOUT_MIN, ROUND_TIMEOUT_MAX));
            // This node answers last, so that it has had the time to reach the peers' marks.
            let own = (self.groups.id(), self.own_answer());
            survey.answers = answers.0.into_iter().chain([own]).collect();
            for group in self.group_ids() {
                if let Some(mark) = survey.foremost(group).map(Progress::position) {
                    survey.marks.entry(group).or_insert(mark);
                }
            }
            let views = self.views(Some(&survey));
            // Outdated metadata may lack a drain or a removal.
            let own = self.groups.own_member(METADATA_GROUP, 0);
            let is_outdated = !survey.is_current(METADATA_GROUP, own)
                && self.can_vote()
                && self.detector.has_majority();
            let is_over = begun.age() >= timeout || self.base.stop().is_exiting();
            if (!is_outdated && is_final(&survey, &views)) || is_over {
                return views;
            }
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The ids of all groups of the cluster: the metadata group, the base groups, and the rest.
    pub(crate) fn group_ids(&self) -> Vec<GroupId> {
        let base = self.groups.base_groups().iter().map(|m| m.group.id());
        let mut ids: Vec<GroupId> = std::iter::once(METADATA_GROUP).chain(base).collect();
        ids.extend(self.base.topology().placed_groups().map(|(id, _)| id));
        ids
    }

    /// The views of all groups. Without a survey, a replica is current unless it is reported to lag.
    pub(super) fn views(&self, survey: Option<&Survey>) -> Vec<GroupView> {
        let (up, alarmed) = (
            self.detector.up_nodes(),
            self.base.alarms().pausable_peers(),
        );
        let rafts = self.groups.rafts();
        let mut own: LiteMap<_, _> = rafts
            .map(|raft| (raft.group(), configs_of(&raft)))
            .collect();
        let ids = self.group_ids();
        let topology = self.base.topology();
        let view = |id: GroupId| {
            let surveyed = survey.and_then(|survey| Some(survey.foremost(id)?.configs.clone()));
            let logged = surveyed.or_else(|| own.remove(&id));
            let logged = logged.filter(|configs| !configs.is_empty());
            let configs = logged.unwrap_or_else(|| vec![listed_voters(&topology, id)]);
            let mut view = planned_view(&topology, id, &configs);
            for &voter in configs.iter().flatten() {
                let node = node_of(voter);
                let Some(info) = topology.node(node).filter(|_| up.contains(&node)) else {
                    view.obstacles.insert(node, Obstacle::Unreachable);
                    continue;
                };
                let (lags, is_back) = (self.is_lagging(id, voter), self.has_just_returned(node));
                let proof = survey.map(|survey| survey.is_current(id, voter));
                // A node that lost a log in a power cut votes again under a new member id.
                let has_log = member(&topology, id, info) == voter;
                let is_current = has_log && proof.unwrap_or(!lags && !is_back);
                view.lost_logs.extend((!has_log).then_some(node));
                view.behind.extend((!is_current).then_some(node));
                let obstacle = if alarmed.contains(&node) {
                    Obstacle::Alarm
                } else if !is_current || lags {
                    // A node that restarts after a drain is about to end that drain.
                    Obstacle::Behind
                } else if info.maintenance {
                    Obstacle::Drained
                } else {
                    continue;
                };
                view.obstacles.insert(node, obstacle);
            }
            view
        };
        ids.into_iter().map(view).collect()
    }
}
