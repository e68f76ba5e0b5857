//! Decides from the reports of the nodes when a transient group must be recreated. It is pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::is_placed;
use leveret_cluster::raft::types::{GENERATION_MAX, member_of};
use leveret_cluster::timeouts::FailureTimeout;
use leveret_topology::{FormGroup, NodeInfo, NodeState, PlacedGroup, ReplicaState, Topology};
use litemap::LiteMap;

use crate::replicas::groups::member_ids::generation;

/// How long a group must be leaderless, with a majority lacking its log, before it is recreated.
/// This must outlast several elections, so it is scaled with the lease.
const RECREATE_DELAY: Duration = Duration::from_secs(5);

/// How long a node's report about a group stays valid.
const REPORT_TTL: Duration = Duration::from_secs(2);

/// How long a report of a lost log explains the recreation of its group.
const LOSS_TTL: Duration = Duration::from_secs(30);

/// A node's report about a group: its content, the generation and the time of receipt.
type TimedReport = (LogReport, u32, Instant);

/// What a node reports about a transient group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogReport {
    /// The node has no usable log of the group.
    Nothing,
    /// The node leads the group, and a majority follows it.
    Led,
}

/// Collects the nodes' reports and decides when a group must be recreated.
#[derive(Default)]
pub struct LossReports {
    reports: BTreeMap<(GroupId, NodeId), TimedReport>,
    /// Per group, generation and node, the last report of a missing log.
    lacked: BTreeMap<(GroupId, u32, NodeId), Instant>,
    /// Per group, since when a majority has lacked its log.
    since: LiteMap<GroupId, Instant>,
}

impl LossReports {
    /// Records a node's report about one generation of a group.
    pub fn record(&mut self, group: GroupId, node: NodeId, of: (u32, LogReport), now: Instant) {
        let (generation, report) = of;
        if report == LogReport::Nothing
            && self.lacked.insert((group, generation, node), now).is_none()
        {
            self.lacked
                .retain(|_, at| now.saturating_duration_since(*at) < LOSS_TTL);
        }
        self.reports
            .insert((group, node), (report, generation, now));
    }

    /// Whether any node recently reported that it lacks the group's log.
    pub fn any_lost(&self, group: GroupId, now: Instant) -> bool {
        let mut reports = self
            .reports
            .range((group, NodeId(0))..=(group, NodeId::MAX));
        reports.any(|(_, (report, _, at))| {
            *report == LogReport::Nothing && now.saturating_duration_since(*at) < REPORT_TTL
        })
    }

    /// Whether any node counts as lost in [`Self::recreation_due`]. The group's leader must then
    /// report that it leads, or the group may be recreated although it works.
    pub(crate) fn needs_leader_report(
        &self,
        topology: &Topology,
        group: GroupId,
        now: Instant,
    ) -> bool {
        self.any_lost(group, now) || (!is_placed(group) && topology.nodes().any(is_gone))
    }

    /// The nodes that lacked the log of a generation until it ended. Such a node repeats its report,
    /// so one that stopped long before the others had got the log.
    pub(crate) fn lost_by(&self, group: GroupId, generation: u32, now: Instant) -> Vec<NodeId> {
        let lacked = self
            .lacked
            .range((group, generation, NodeId(0))..=(group, generation, NodeId::MAX));
        let last = lacked.clone().map(|(_, at)| *at).max();
        let last = last.filter(|at| now.saturating_duration_since(*at) < LOSS_TTL);
        let lost = lacked.filter(|(_, at)| last.is_some_and(|last| last - **at < RECREATE_DELAY));
        lost.map(|((.., node), _)| *node).collect()
    }

    /// Returns the command that recreates a group, if one is due. That requires that the nodes with
    /// the log are no majority, either of all nodes or of those that stay, and that the group has
    /// had no leader for `RECREATE_DELAY`. `leads`: the caller leads the metadata group.
    pub fn recreation_due(
        &mut self,
        topology: &Topology,
        group: GroupId,
        leads: bool,
        silence: FailureTimeout,
        now: Instant,
    ) -> Option<FormGroup> {
        if !leads {
            self.since.remove(&group);
            return None;
        }
        let current = generation(topology, group);
        let placed = topology.placed_group(group);
        // A joining node that has lost its logs may have voted before, so it counts.
        let counts = |n: &&NodeInfo| n.state != NodeState::Joining || n.epoch > 0;
        let nodes: Vec<&NodeInfo> = topology.nodes().filter(counts).collect();
        let has_reported = |n: &NodeInfo, report: LogReport| {
            let reports = self.reports.get(&(group, n.id));
            reports.is_some_and(|(what, of, at)| {
                *what == report && *of == current && now.saturating_duration_since(*at) < REPORT_TTL
            })
        };
        let lacks = |n: &&&NodeInfo| has_reported(n, LogReport::Nothing) || is_gone(n);
        // Exactly half is too many as well: lost members count as voters until a majority removes
        // them.
        let too_many = |nodes: &[&NodeInfo]| {
            let lost = nodes.iter().filter(lacks).count();
            lost > 0 && lost * 2 >= nodes.len()
        };
        let stays = |n: &&NodeInfo| n.state != NodeState::Leaving;
        let stay: Vec<&NodeInfo> = nodes.iter().copied().filter(stays).collect();
        let too_many = match placed {
            // Removing a member needs a majority of both the old and the new configuration.
            None => too_many(&nodes) || too_many(&stay),
            Some(placed) => has_lost_majority(topology, placed, |id| {
                let node = topology.node(id);
                node.is_some_and(|node| has_reported(node, LogReport::Nothing))
            }),
        };
        // A joining node can lead too.
        let led = topology.nodes().any(|n| has_reported(n, LogReport::Led));
        if led || !too_many || current >= GENERATION_MAX {
            self.since.remove(&group);
            return None;
        }
        let since = *self.since.entry(group).or_insert(now);
        let slower = silence
            .lease()
            .div_duration_f64(FailureTimeout::SHORTEST.lease());
        if now.saturating_duration_since(since) < RECREATE_DELAY.mul_f64(slower) {
            return None;
        }
        let votes = |n: &NodeInfo| placed.is_none_or(|placed| placed.voters().any(|id| id == n.id));
        let stay = nodes
            .iter()
            .filter(|n| n.state == NodeState::Member && votes(n));
        Some(FormGroup {
            group,
            generation: current + 1,
            members: stay
                .map(|n| member_of(current + 1, n.id, n.epoch))
                .collect(),
        })
    }
}

/// A leaving node that is down will not return.
pub(super) fn is_gone(node: &NodeInfo) -> bool {
    node.state == NodeState::Leaving && !node.up
}

/// Whether a non-durable placed group can never commit again. `lacks_log` says whether a node
/// reports that it is no voter by its own log.
///
/// That is normal for a holder that is being added or removed, so its report counts only after a
/// power cut. A forgotten node that is down counts only beside a lost log, as it may be restarting.
pub(crate) fn has_lost_majority(
    topology: &Topology,
    placed: &PlacedGroup,
    lacks_log: impl Fn(NodeId) -> bool,
) -> bool {
    // Whether each voter is lost, and each member that is being removed.
    let (mut staying, mut removing, mut any_report) = (Vec::new(), Vec::new(), false);
    for node in topology.nodes() {
        let Some(replica) = placed.replica(node.id) else {
            continue;
        };
        let may_have_voted = replica.state == ReplicaState::Voter || node.epoch != replica.epoch;
        let has_lost_log = may_have_voted && lacks_log(node.id);
        any_report |= has_lost_log;
        let is_lost = has_lost_log || is_gone(node);
        match replica.state {
            ReplicaState::Removing => removing.push(is_lost),
            ReplicaState::Adding if !is_lost => {}
            _ => staying.push(is_lost),
        }
    }
    let is_half = |all: &[bool]| all.iter().filter(|lost| **lost).count() * 2 >= all.len();
    // A removal needs a majority of both the old and the new voters.
    any_report && (is_half(&staying) || is_half(&[staying, removing].concat()))
}

#[cfg(test)]
mod tests {
    use leveret_cluster::MIRRORED_TRANSIENT;
    use leveret_topology::{AdmitNode, ChangeNode, Command, NodeDown};

    use super::*;
    use crate::replicas::groups::node_up as up;

    const GROUP: GroupId = MIRRORED_TRANSIENT;

    fn topology(nodes: u64, more: &[Command]) -> Topology {
        let mut topology = Topology::new();
        let ups = (1..=nodes).map(|node| up(NodeId(node), 0));
        for (index, command) in (1..).zip(ups.chain(more.iter().cloned())) {
            command.apply(&mut topology, index).expect("applied");
        }
        topology
    }

    /// The command proposed when `nothing` of `nodes` keep reporting a lost log and, with `led`,
    /// one reports that it leads.
    fn formed(nodes: u64, nothing: u64, led: bool, more: &[Command]) -> Option<FormGroup> {
        let (topology, start) = (topology(nodes, more), Instant::now());
        let mut losses = LossReports::default();
        for tick in 0..=RECREATE_DELAY.as_millis() as u64 / 250 {
            let now = start + Duration::from_millis(tick * 250);
            for node in 1..=nothing {
                losses.record(GROUP, NodeId(node), (0, LogReport::Nothing), now);
            }
            if led {
                losses.record(GROUP, NodeId(nodes), (0, LogReport::Led), now);
            }
            let slowly = losses.recreation_due(
                &topology,
                GROUP,
                true,
                FailureTimeout::from_millis(1000),
                now,
            );
            assert!(slowly.is_none(), "elections take longer there");
            let form = losses.recreation_due(&topology, GROUP, true, FailureTimeout::SHORTEST, now);
            if form.is_some() {
                assert_eq!(now, start + RECREATE_DELAY);
                return form;
            }
        }
        None
    }

    #[test]
    fn group_is_recreated_when_no_majority_has_its_log() {
        let (nothing, all) = (0..=5, 1..=5);
        for (nodes, lost) in all.flat_map(|n| nothing.clone().map(move |l| (n, l))) {
            if lost > nodes {
                continue;
            }
            let rest_is_majority = (nodes - lost) * 2 > nodes;
            let form = formed(nodes, lost, false, &[]);
            assert_eq!(form.is_none(), rest_is_majority, "{lost} of {nodes}");
            if let Some(form) = form {
                assert_eq!((form.generation, form.members.len() as u64), (1, nodes));
            }
            let led = formed(nodes, lost, true, &[]);
            assert_eq!(led, None, "{lost} of {nodes}, and led");
        }
    }

    #[test]
    fn joining_and_leaving_nodes_count_only_if_they_may_vote() {
        let forget = |node| Command::ForgetNode(ChangeNode { node });
        let down = |node| {
            let boot = 1;
            Command::NodeDown(NodeDown { node, boot })
        };
        let admit = Command::AdmitNode(AdmitNode {
            node: NodeId(9),
            name: "n9@h".into(),
            address: "".into(),
            disk: 9,
        });
        let formed = |nodes, more: &[Command]| formed(nodes, 1, false, more).is_some();
        // A node whose disk is gone cannot report it. It counts as lost once it is being removed.
        assert!(!formed(4, &[down(NodeId(4))]));
        assert!(formed(4, &[down(NodeId(4)), forget(NodeId(4))]));
        // A removal cannot commit if half of the remaining nodes lack the log.
        assert!(formed(3, &[forget(NodeId(3))]));
        assert!(!formed(4, &[forget(NodeId(4))]));
        // A joining node counts only if it may have voted before it lost its logs.
        assert!(formed(2, std::slice::from_ref(&admit)));
        assert!(!formed(2, &[admit, up(NodeId(9), 1)]));
    }

    #[test]
    fn group_with_a_leader_is_not_recreated_while_half_of_the_members_are_being_forgotten() {
        let changes = [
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
        let (topology, start) = (topology(2, &changes), Instant::now());
        let is_recreated = |leader: Option<NodeId>| {
            let mut reports = LossReports::default();
            [start, start + RECREATE_DELAY].into_iter().any(|now| {
                if let Some(leader) = leader
                    && reports.needs_leader_report(&topology, GROUP, now)
                {
                    reports.record(GROUP, leader, (0, LogReport::Led), now);
                }
                let silence = FailureTimeout::SHORTEST;
                reports
                    .recreation_due(&topology, GROUP, true, silence, now)
                    .is_some()
            })
        };
        assert!(is_recreated(None));
        assert!(!is_recreated(Some(NodeId(1))), "the remaining member leads");
        assert!(!is_recreated(Some(NodeId(3))), "the joining node leads");
    }

    #[test]
    fn loss_outlasts_reports_of_the_next_generation_and_omits_a_node_that_recovered() {
        let (mut reports, start) = (LossReports::default(), Instant::now());
        let end = start + 2 * RECREATE_DELAY;
        reports.record(GroupId(512), NodeId(1), (0, LogReport::Nothing), start);
        reports.record(GroupId(512), NodeId(2), (0, LogReport::Nothing), end);
        reports.record(GroupId(512), NodeId(2), (1, LogReport::Led), end);
        reports.record(GroupId(512), NodeId(3), (1, LogReport::Nothing), end);
        assert_eq!(reports.lost_by(GroupId(512), 0, end), [NodeId(2)]);
        assert!(reports.lost_by(GroupId(512), 0, end + LOSS_TTL).is_empty());
    }
}
