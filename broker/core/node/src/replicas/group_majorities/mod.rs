//! Judges the majority of each queue group by itself. While a group has none, its queues *wait* and
//! the other groups go on.

pub(crate) mod lag;
pub(crate) mod risk;
pub(crate) mod stop_verdict;
pub(crate) mod survey;
pub(crate) mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::{METADATA_GROUP, is_placed};
use leveret_host::Age;
use leveret_stats::GroupCondition;
use leveret_topology::{Name, PlacedGroup, ReplicaState, Topology};
use parking_lot::Mutex;

use crate::Base;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::groups::member_ids::METADATA_VOTERS_MAX;
use crate::replicas::groups::{Groups, Holders, HostedGroup};
use crate::replicas::rpc::PeerRpc;

/// A change of the waiting groups is logged once it has lasted this long.
const LOG_DELAY: Duration = Duration::from_secs(1);
/// Limit on the queues that a log line names.
const LOGGED_QUEUES_MAX: usize = 10;

/// What the log has said of the waiting groups.
#[derive(Default)]
pub(crate) struct WaitingLog {
    logged: BTreeSet<GroupId>,
    changed_at: Option<Instant>,
}

fn is_majority(voters: &BTreeSet<NodeId>, nodes: &BTreeSet<NodeId>) -> bool {
    voters.intersection(nodes).count() * 2 > voters.len()
}

/// A zone that has at least half of the voters of a group of three or more.
fn critical_zone(zones: &[Name]) -> Option<&Name> {
    let has_half = |zone: &&Name| zones.iter().filter(|z| z == zone).count() * 2 >= zones.len();
    let mut named = zones.iter().filter(|zone| !zone.is_empty());
    named.find(has_half).filter(|_| zones.len() >= 3)
}

/// Knows which groups lack a majority, and which would lack one without this node.
pub struct Majorities {
    base: Arc<Base>,
    groups: Arc<Groups>,
    holders: Arc<Holders>,
    rpc: Arc<PeerRpc>,
    detector: Arc<FailureDetector>,
    /// The queue groups without a reachable majority. It is empty while this node lacks the majority
    /// of the metadata group, because then nothing is served.
    waiting: Mutex<BTreeSet<GroupId>>,
    lagging: lag::Recent<lag::Member>,
    /// The peers that were unreachable a moment ago.
    unreachable: lag::Recent<NodeId>,
    stopping: stop_verdict::StopProgress,
}

impl Majorities {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        holders: Arc<Holders>,
        rpc: Arc<PeerRpc>,
        detector: Arc<FailureDetector>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            holders,
            rpc,
            detector,
            waiting: Mutex::default(),
            lagging: lag::Recent::default(),
            unreachable: lag::Recent::default(),
            stopping: stop_verdict::StopProgress::default(),
        })
    }

    /// Whether a queue group waits for a majority although this node has that of the metadata
    /// group. The answer is up to 250 ms old. The caller may hold any lock of the node.
    pub fn is_waiting(&self, group: GroupId) -> bool {
        self.waiting.lock().contains(&group)
    }

    /// Whether any queue group [waits](Self::is_waiting).
    pub(crate) fn has_waiting_groups(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    pub(crate) fn is_led_or_waiting(&self, hosted: &HostedGroup) -> bool {
        hosted.session.leader().is_some() || self.is_waiting(hosted.group.id())
    }

    /// Whether this node may accept clients again after it had none: it knows the leaders of the
    /// metadata group and of the base groups that do not wait.
    pub fn knows_base_leaders(&self) -> bool {
        self.groups.proposals().leader().is_some()
            && self
                .groups
                .base_groups()
                .iter()
                .all(|m| self.is_led_or_waiting(m))
    }

    /// The voters of a group that this node cannot reach, if the others are no majority.
    pub(crate) fn missing_voters(&self, group: GroupId) -> Option<BTreeSet<NodeId>> {
        let (voters, up) = (self.holders.voters_of(group), self.detector.up_nodes());
        (!is_majority(&voters, &up)).then(|| &voters - &up)
    }

    /// The queue groups that can lack a majority while the metadata group has one. There are none
    /// while all nodes are reachable, so an idle node does no work for each group.
    fn groups_at_risk(&self, topology: &Topology, up: &BTreeSet<NodeId>) -> Vec<GroupId> {
        if !topology.has_placement() || topology.nodes().all(|node| up.contains(&node.id)) {
            return Vec::new();
        }
        let has_learners = topology.nodes().count() > METADATA_VOTERS_MAX;
        let base = self.groups.base_groups().iter().filter(|_| has_learners);
        let placed = topology.placed_groups().map(|(id, _)| id);
        base.map(|m| m.group.id()).chain(placed).collect()
    }

    /// Updates the waiting groups, and logs a lasting change. Call every 250 ms.
    pub(crate) fn review_majorities(&self, log: &mut WaitingLog) {
        let up = self.detector.up_nodes();
        let mut groups = self.groups_at_risk(&self.base.topology(), &up);
        let is_in_minority = !groups.is_empty() && !self.groups.are_majority(&up);
        groups
            .retain(|group| !is_in_minority && !is_majority(&self.holders.voters_of(*group), &up));
        let mut waiting = BTreeSet::from_iter(groups);
        let before = std::mem::replace(&mut *self.waiting.lock(), waiting.clone());
        let serves = self.groups.is_ready() && !is_in_minority;
        if before != waiting || !serves {
            log.changed_at = Some(leveret_host::now());
        }
        let has_lasted = log.changed_at.is_some_and(|at| at.age() >= LOG_DELAY);
        waiting.retain(|group| {
            let topology = self.base.topology();
            topology.placed_group(*group).is_none() || topology.queues_in(*group) > 0
        });
        if has_lasted && log.logged != waiting {
            self.log_waiting(&waiting, &up);
            log.logged = waiting;
        }
    }

    fn log_waiting(&self, waiting: &BTreeSet<GroupId>, up: &BTreeSet<NodeId>) {
        if waiting.is_empty() {
            return tracing::info!("every group has a majority again");
        }
        let voters = waiting
            .iter()
            .flat_map(|group| self.holders.voters_of(*group));
        let missing = self
            .rpc
            .names_of(&voters.collect::<BTreeSet<NodeId>>() - up);
        let topology = self.base.topology();
        let queues = || topology.queues().filter(|q| waiting.contains(&q.group));
        let named = queues().take(LOGGED_QUEUES_MAX);
        let named: Vec<(&str, &str)> = named.map(|q| (&*q.vhost, &*q.name)).collect();
        tracing::warn!(
            groups = ?waiting,
            queues = queues().count(),
            including = ?named,
            nodes = %missing,
            "some groups have no majority; their queues wait and keep their messages, and all \
             other queues work. Start these nodes, or repair the network"
        );
    }

    /// The node that serves a queue group; `None` without a leader or a majority.
    pub(crate) fn leader_id(&self, group: GroupId) -> Option<NodeId> {
        let leader = self.groups.session(group)?.leader()?;
        (!self.detector.is_cut_off() && !self.is_waiting(group)).then_some(leader.node)
    }

    /// All Raft groups of the cluster, by id. Sends no request.
    pub fn group_conditions(&self) -> Vec<GroupCondition> {
        let base = self.groups.base_groups().iter().map(|m| m.group.id());
        let everywhere = std::iter::once(METADATA_GROUP).chain(base);
        let mut queues: BTreeMap<GroupId, u64> = everywhere.map(|id| (id, 0)).collect();
        {
            let topology = self.base.topology();
            let placed = topology.placed_groups();
            queues.extend(placed.map(|(id, _)| (id, topology.queues_in(id))));
            for queue in topology.queues().filter(|queue| !is_placed(queue.group)) {
                queues.entry(queue.group).and_modify(|count| *count += 1);
            }
        }
        let up = self.detector.up_nodes();
        let condition = |(group, queues): (GroupId, u64)| {
            let mut condition = self.condition_of(group, &up);
            condition.queues = queues;
            condition
        };
        queues.into_iter().map(condition).collect()
    }

    fn condition_of(&self, group: GroupId, up: &BTreeSet<NodeId>) -> GroupCondition {
        let names = |ids: &BTreeSet<NodeId>| ids.iter().map(|id| self.rpc.name_of(*id)).collect();
        let voters = self.holders.voters_of(group);
        let leader = match group {
            METADATA_GROUP => self.groups.proposals().leader().map(|leader| leader.node),
            _ => self.leader_id(group),
        };
        let has_majority = is_majority(&voters, up);
        let leader = leader.filter(|id| up.contains(id) && has_majority);
        let mut condition = GroupCondition {
            group,
            has_majority,
            leader: leader.map(|id| self.rpc.name_of(id)),
            voters: names(&voters),
            unreachable: names(&(&voters - up)),
            publishers_blocked: self.base.alarms().groups.contains(group),
            ..GroupCondition::default()
        };
        let placed = self.base.topology().placed_group(group).cloned();
        if let Some(placed) = placed {
            condition.replicas_asked = Some(placed.class.count);
            condition.adding = names(&nodes_in(&placed, ReplicaState::Adding));
            condition.removing = names(&nodes_in(&placed, ReplicaState::Removing));
            let topology = self.base.topology();
            let zones = placed.targets().map(|id| topology.node_placement(id).zone);
            let zones: Vec<Name> = zones.collect();
            condition.critical_zone = critical_zone(&zones).map(ToString::to_string);
        }
        condition
    }
}

fn nodes_in(placed: &PlacedGroup, state: ReplicaState) -> BTreeSet<NodeId> {
    let replicas = placed.replicas.iter();
    let matching = replicas.filter(|(_, replica)| replica.state == state);
    matching.map(|(node, _)| *node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_is_critical_if_the_other_zones_have_no_majority() {
        let critical = |zones: &[&str]| {
            let zones: Vec<Name> = zones.iter().map(|zone| Name::from(*zone)).collect();
            critical_zone(&zones).map(ToString::to_string)
        };
        assert_eq!(critical(&["a", "b", "c"]), None);
        assert_eq!(critical(&["a", "b", "b"]).as_deref(), Some("b"));
        assert_eq!(critical(&["a", "a", "b", "c"]).as_deref(), Some("a"));
        assert_eq!(critical(&["a", "a", "b", "b", "c"]), None);
        assert_eq!(critical(&["", "", ""]), None, "the nodes have no zones");
        assert_eq!(critical(&["a"]), None, "the queues asked for one replica");
    }
}
