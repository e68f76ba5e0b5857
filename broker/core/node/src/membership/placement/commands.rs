//! The operator's commands on replicas: `grow`, `shrink`, `add_member` and `delete_member`.
//!
//! Each records what the operator wants in the table, and waits until the mover has done it. They
//! act on whole groups, and not on queues that are on every node. All block: do not call them on a
//! runtime thread.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, NodeId};
use leveret_host::Age;
use leveret_topology::{
    NodeInfo, NodeState, Pattern, PlacedGroup, PlacementChange, QueueInfo, Topology,
};

use super::planner::next_move;
use crate::Base;
use crate::membership::placement::Placement;
use crate::replicas::group_majorities::risk::name_queues;
use crate::replicas::mode::MemberPart;

/// Poll interval while a command waits for the mover.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a command on replicas did not complete.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The command was refused.
    #[error("{0}")]
    Refused(String),
    /// The command is recorded, and replicas are still moving.
    #[error("{0}")]
    Unfinished(String),
}

/// The outcome of a command, in words for the operator.
type Reply = Result<String, ReplicaError>;

/// The groups that `grow` acts on.
#[derive(Debug, Default)]
pub struct GrowSelection {
    /// Only groups with an even number of replicas.
    pub only_even: bool,
    /// Only groups with a queue in a matching virtual host.
    pub vhosts: Option<Pattern>,
    /// Only groups with a queue of a matching name.
    pub queues: Option<Pattern>,
}

fn refused(reason: &str) -> ReplicaError {
    ReplicaError::Refused(format!("nothing was done: {reason}"))
}

fn on_every_node(name: &str) -> ReplicaError {
    refused(&format!(
        "a queue without a replica count is on every node. 'forget_cluster_node {name}' removes a \
         node with all its replicas"
    ))
}

/// "2 groups with 14 queues".
fn describe(topology: &Topology, groups: &BTreeSet<GroupId>) -> String {
    let queues: u64 = groups.iter().map(|group| topology.queues_in(*group)).sum();
    let plural = |count: u64| if count == 1 { "" } else { "s" };
    let count = groups.len() as u64;
    let (s, t) = (plural(count), plural(queues));
    format!("{count} group{s} with {queues} queue{t}")
}

/// The placed groups of which a node has a replica.
fn groups_on(topology: &Topology, node: NodeId) -> BTreeSet<GroupId> {
    let groups = topology.placed_groups();
    let held = groups.filter(|(_, placed)| placed.replica(node).is_some());
    held.map(|(group, _)| group).collect()
}

/// Names those of `groups` whose majority is marked down, and the holders that they wait for.
fn without_majority(
    topology: &Topology,
    groups: &BTreeSet<GroupId>,
    is_awaited: impl Fn(&NodeInfo) -> bool,
) -> Option<String> {
    let (mut stuck, mut names) = (BTreeSet::new(), BTreeSet::new());
    for (group, placed) in topology.placed_groups().filter(|(g, _)| groups.contains(g)) {
        let holders = placed.holders().filter_map(|node| topology.node(node));
        let down: Vec<&NodeInfo> = holders.filter(|node| !node.up).collect();
        let voters_down = placed
            .voters()
            .filter(|id| down.iter().any(|n| n.id == *id));
        let mut awaited = down.iter().filter(|node| is_awaited(node)).peekable();
        if voters_down.count() * 2 >= placed.voters().count() && awaited.peek().is_some() {
            stuck.insert(group);
            names.extend(awaited.map(|node| node.name.as_str()));
        }
    }
    let names = names.into_iter().collect::<Vec<_>>().join(", ");
    let stuck = (!stuck.is_empty()).then(|| describe(topology, &stuck))?;
    Some(format!("{stuck} cannot change without {names}"))
}

/// The operator's commands on replicas, on a standalone node and in a cluster.
pub struct ReplicaCommands {
    base: Arc<Base>,
    placement: MemberPart<Placement>,
}

impl ReplicaCommands {
    pub(crate) fn new(base: Arc<Base>, placement: MemberPart<Placement>) -> Arc<ReplicaCommands> {
        Arc::new(ReplicaCommands { base, placement })
    }

    /// The node id of a member of the cluster; 0 for a standalone node's own name.
    fn node_id(&self, name: &str) -> Option<NodeId> {
        match (self.placement)() {
            Some(placement) => placement.rpc.node_named(name).map(|info| info.id),
            None => (self.base.name() == name).then_some(NodeId(0)),
        }
    }

    /// Like [`Self::member_id`], for a node that may be given replicas.
    fn receiver_id(&self, name: &str) -> Result<NodeId, ReplicaError> {
        let stays = |id: &NodeId| {
            let state = self.base.topology().node(*id).map(|node| node.state);
            state != Some(NodeState::Leaving)
        };
        let id = self.node_id(name).filter(stays);
        id.ok_or_else(|| refused(&format!("{name} is not a member of this cluster")))
    }

    fn change_placement(&self, change: PlacementChange) -> Result<(), ReplicaError> {
        let placement = (self.placement)();
        let placement = placement.ok_or_else(|| refused("this node is not in a cluster"))?;
        let changed = placement.change_placement(change);
        changed.map_err(|refusal| ReplicaError::Refused(refusal.text))
    }

    /// Waits until `is_done` holds for all `groups`.
    fn await_groups(
        &self,
        groups: &BTreeSet<GroupId>,
        timeout: Duration,
        is_done: impl Fn(&PlacedGroup) -> bool,
    ) -> Result<(), ReplicaError> {
        let begun = leveret_host::now();
        loop {
            let topology = self.base.topology();
            let mut open = groups.clone();
            open.retain(|group| !topology.placed_group(*group).is_none_or(&is_done));
            if open.is_empty() {
                return Ok(());
            }
            let stuck = without_majority(&topology, &open, |_| true);
            if stuck.is_some() || begun.age() >= timeout || self.base.stop().is_exiting() {
                let moving = || format!("waiting for {}", describe(&topology, &open));
                return Err(ReplicaError::Unfinished(format!(
                    "{}. The change is recorded and continues in the background; a node must be \
                     running, not drained and without an alarm to receive a replica{}",
                    stuck.unwrap_or_else(moving),
                    name_queues(&topology, |queue| open.contains(&queue.group))
                )));
            }
            drop(topology);
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Gives a node a replica of each of `groups`, and ends the effect of an earlier `shrink`.
    fn add_replicas(&self, mut groups: BTreeSet<GroupId>, name: &str, timeout: Duration) -> Reply {
        let node = self.receiver_id(name)?;
        let is_vacated = self.base.topology().node_placement(node).vacated;
        let votes = |placed: &PlacedGroup| placed.voters().any(|voter| voter == node);
        let keeps = |placed: &PlacedGroup| votes(placed) && !placed.rules.excluded.contains(&node);
        let topology = self.base.topology();
        groups.retain(|group| !topology.placed_group(*group).is_some_and(keeps));
        let text = match (groups.is_empty(), is_vacated) {
            (true, false) => format!("Nothing to do: node {name} needs no further replica"),
            (true, true) => format!("Node {name} takes its share of the replicas again"),
            _ => format!(
                "Node {name} got a replica of {}",
                describe(&topology, &groups)
            ),
        };
        drop(topology);
        for &group in &groups {
            self.change_placement(PlacementChange::Pin { group, node })?;
        }
        if is_vacated {
            let vacated = false;
            self.change_placement(PlacementChange::Vacate { node, vacated })?;
        }
        // A group that only lacked a replica may have found another node meanwhile.
        let is_complete = |placed: &PlacedGroup| {
            let is_full =
                placed.is_settled() && placed.voters().count() >= placed.replicas_wanted();
            votes(placed) || (is_full && !placed.rules.pinned.contains(&node))
        };
        self.await_groups(&groups, timeout, is_complete)?;
        Ok(text)
    }

    /// `grow`: gives a node a replica of each selected group.
    ///
    /// # Errors
    /// The node is not a member, or the replicas are not complete within `timeout`.
    pub fn grow_replicas(&self, name: &str, which: &GrowSelection, timeout: Duration) -> Reply {
        let matches = |pattern: &Option<Pattern>, text: &str| {
            pattern.as_ref().is_none_or(|p| p.is_match(text))
        };
        // The patterns are the operator's, so they run without the lock.
        let queues: Vec<_> = self.base.topology().queues().cloned().collect();
        let mut groups = BTreeSet::new();
        for queue in queues {
            if !groups.contains(&queue.group)
                && matches(&which.vhosts, &queue.vhost)
                && matches(&which.queues, &queue.name)
            {
                groups.insert(queue.group);
            }
        }
        let is_selected = |placed: &PlacedGroup| {
            // A group that is in the middle of a move has one replica more than it keeps.
            let replicas = placed.targets().count().min(placed.replicas_wanted());
            !which.only_even || replicas.is_multiple_of(2)
        };
        let topology = self.base.topology();
        groups.retain(|group| topology.placed_group(*group).is_some_and(is_selected));
        drop(topology);
        self.add_replicas(groups, name, timeout)
    }

    /// `add_member`: gives a node a replica of a queue's group.
    ///
    /// # Errors
    /// As for [`Self::grow_replicas`].
    pub fn add_replica(&self, queue: &QueueInfo, name: &str, timeout: Duration) -> Reply {
        if self.base.topology().placed_group(queue.group).is_some() {
            return self.add_replicas([queue.group].into(), name, timeout);
        }
        self.receiver_id(name)?;
        Ok(format!(
            "Nothing to do: the queue is on every node, including {name}"
        ))
    }

    /// `shrink`: moves all placed replicas off a node, and keeps new ones away.
    ///
    /// # Errors
    /// No queue has a replica count, no other node can hold replicas, or the node still has some
    /// after `timeout`.
    pub fn shrink_replicas(&self, name: &str, timeout: Duration) -> Reply {
        let Some(node) = self.node_id(name) else {
            return Ok(format!("Node {name} has no queues of this cluster"));
        };
        if self.base.topology().placed_groups().next().is_none() {
            return Err(on_every_node(name));
        }
        let mut groups = groups_on(&self.base.topology(), node);
        let vacated = true;
        self.change_placement(PlacementChange::Vacate { node, vacated })?;
        groups.extend(groups_on(&self.base.topology(), node));
        self.await_groups(&groups, timeout, |placed| placed.replica(node).is_none())?;
        let topology = self.base.topology();
        let queues = topology.queues();
        let kept = queues.filter(|queue| !leveret_cluster::is_placed(queue.group));
        let is_short = |placed: &PlacedGroup| placed.voters().count() < placed.class.count.into();
        let mut short = name_queues(&topology, |queue| {
            groups.contains(&queue.group)
                && topology.placed_group(queue.group).is_some_and(is_short)
        });
        if !short.is_empty() {
            short.insert_str(
                0,
                "\nThese queues now have fewer replicas than they asked for:",
            );
        }
        Ok(format!(
            "Node {name} gave up its replicas of {}, and gets no new ones until 'grow {name} even'. \
             Queues that it keeps because they are on every node: {}{short}",
            describe(&topology, &groups),
            kept.count()
        ))
    }

    /// `delete_member`: takes a node out of a queue's group.
    ///
    /// # Errors
    /// The queue is on every node, the group cannot do without the replica, or the node still has
    /// it after `timeout`.
    pub fn delete_replica(&self, queue: &QueueInfo, name: &str, timeout: Duration) -> Reply {
        let (group, id) = (queue.group, self.node_id(name));
        let topology = self.base.topology();
        let Some(placed) = topology.placed_group(group) else {
            return Err(on_every_node(name));
        };
        let is_member =
            |id: &NodeId| placed.replica(*id).is_some() || placed.rules.pinned.contains(id);
        let Some(node) = id.filter(is_member) else {
            return Ok(format!(
                "Nothing to do: node {name} has no replica of the queue"
            ));
        };
        let others = topology.eligible_nodes().map(|other| other.id);
        let others = others.filter(|id| *id != node && !placed.rules.excluded.contains(id));
        let (others, queues) = (others.count(), topology.queues_in(group));
        if others == 0 {
            return Err(refused("no other node can hold the queue"));
        }
        if others < usize::from(placed.class.count) && queues > 1 {
            return Err(refused(&format!(
                "{queues} queues share this group and ask for {} replicas, and no other node can \
                 take this one. Add a node, or use 'shrink {name}'",
                placed.class.count
            )));
        }
        let groups = BTreeSet::from([group]);
        let text = format!(
            "Node {name} gave up its replica of {}",
            describe(&topology, &groups)
        );
        drop(topology);
        self.change_placement(PlacementChange::Exclude { group, node })?;
        self.await_groups(&groups, timeout, |placed| placed.replica(node).is_none())?;
        Ok(text)
    }

    /// Whether replicas are moving, or are about to.
    pub fn are_replicas_moving(&self) -> bool {
        (self.placement)().is_some_and(|placement| {
            let conditions = placement.placement_conditions();
            let topology = self.base.topology();
            let is_settled = topology
                .placed_groups()
                .all(|(_, group)| group.is_settled());
            !is_settled || next_move(&topology, &conditions).is_some()
        })
    }
}

/// Why the forgotten node `id` cannot leave its placed groups without a further step by the
/// operator; `None` if it can. `rescues`: the caller continues groups without the forgotten nodes.
pub(crate) fn removal_obstacle(topology: &Topology, id: NodeId, rescues: bool) -> Option<String> {
    let is_awaited = |node: &NodeInfo| !(rescues && node.state == NodeState::Leaving);
    without_majority(topology, &groups_on(topology, id), is_awaited)
}
