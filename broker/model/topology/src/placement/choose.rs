//! Picks or creates the placed group of a new queue.
//!
//! This runs in the state machine, so its results must be the same in all releases that can share
//! a cluster.

use std::collections::BTreeMap;

use leveret_bytes::{ClusterFeature, GroupId, NodeId};

use super::{
    InitialMember, MemberRules, PLACED_DURABLE, PLACED_TRANSIENT, PlacedGroup, PlacedReplica,
    PlacementChange, ReplicaClass, ReplicaRequest, ReplicaState,
};
use crate::command::DeclareQueue;
use crate::model::{Marks, NodeInfo};
use crate::policy::QueueClass;
use crate::state::Topology;

/// The least number of groups that a class without named nodes grows to.
const GROUPS_MIN: usize = 8;

impl Topology {
    /// The number of groups, for each durability, over which a class spreads its queues.
    pub fn groups_wanted(&self, class: &ReplicaClass) -> usize {
        match class.nodes.len() {
            0 => GROUPS_MIN.max(2 * self.eligible_nodes().count()),
            named => named,
        }
    }

    /// The class that a declared queue would have; `None` if it would be in a base group.
    pub fn declared_class(&self, declare: &DeclareQueue) -> Option<ReplicaClass> {
        self.requested_class(declare, Marks::default())
    }

    /// The class that a declare asks for, once the choices of its proposer have given `marks`.
    pub(super) fn requested_class(
        &self,
        declare: &DeclareQueue,
        marks: Marks,
    ) -> Option<ReplicaClass> {
        let vhost = self
            .vhost(&declare.vhost)
            .filter(|_| self.has_placement())?;
        let kind = vhost.declared_type(declare);
        if self.has_moves() {
            let policies = vhost.replica_policies(&declare.name, QueueClass::of(kind, marks));
            return self.class_for(self.request_under(policies, &declare.arguments, marks));
        }
        // No marks are passed, so that `ha-mode` chooses the replicas of every type of queue.
        let policies = vhost.whole_policies(&declare.name, QueueClass::of(kind, Marks::default()));
        let ha_mode = policies.ha_mode();
        self.class_for(ReplicaRequest::of(
            &declare.arguments,
            marks,
            ha_mode.as_ref(),
        ))
    }

    /// The groups of a class and durability.
    pub fn groups_of<'a>(
        &'a self,
        class: &'a ReplicaClass,
        durable: bool,
    ) -> impl Iterator<Item = (GroupId, &'a PlacedGroup)> {
        let ids = if durable {
            PLACED_DURABLE
        } else {
            PLACED_TRANSIENT
        };
        let groups = self.table.groups.range(ids);
        groups.filter_map(move |(id, group)| (group.class == *class).then_some((*id, group)))
    }

    /// Whether a majority of `nodes` is neither marked down nor drained, and so about to stop.
    fn are_most_up(&self, nodes: impl Iterator<Item = NodeId>) -> bool {
        let avoids_drained = ClusterFeature::UndrainedPlacement.is_on(self);
        let stays = |node: &NodeInfo| node.up && !(avoids_drained && node.maintenance);
        let is_up = |node| self.nodes.get(&node).is_some_and(stays);
        nodes
            .map(|node| if is_up(node) { 1 } else { -1 })
            .sum::<i32>()
            > 0
    }

    /// The group for the new queue that the command at `index` declares, unless the command's own
    /// choice stands. A proposer that prefers a placed group names it as `placement.mirrored`, and
    /// a base group as `placement.local`.
    pub(crate) fn place_queue(
        &mut self,
        index: u64,
        declare: &DeclareQueue,
        class: Option<ReplicaClass>,
    ) -> Option<GroupId> {
        let preferred = self.placed_group(declare.placement.mirrored);
        let base = preferred.map(|_| declare.placement.local);
        let durable = declare.durable && declare.exclusive_owner.is_none();
        let choose =
            |class| self.choose_placed_group(index, class, durable, declare.placement.mirrored);
        class.and_then(choose).or(base)
    }

    /// The placed group that a restored queue names, if it has the queue's class. The queue then
    /// shares its messages with the same queues as before its backup.
    pub(crate) fn restored_group(
        &self,
        declare: &DeclareQueue,
        class: Option<&ReplicaClass>,
    ) -> Option<GroupId> {
        let class = class.filter(|_| ClusterFeature::PlannedMoves.is_on(self))?;
        let mut ids = self.groups_of(class, declare.durable).map(|(id, _)| id);
        ids.find(|id| *id == declare.placement.mirrored)
    }

    /// The placed group for a new queue. `None` if its class has no group and all ids are used.
    ///
    /// A class gets another group once all that it has contain a queue, up to
    /// [`Topology::groups_wanted`], or if none of them has a majority. Otherwise the queue goes to
    /// the group that the proposer named, or to the one with the fewest queues.
    pub(super) fn choose_placed_group(
        &mut self,
        index: u64,
        class: ReplicaClass,
        durable: bool,
        preferred: GroupId,
    ) -> Option<GroupId> {
        self.choose_group_except(&[], index, class, durable, preferred)
    }

    /// Like [`Topology::choose_placed_group`], but returns none of the `excluded` groups.
    pub(super) fn choose_group_except(
        &mut self,
        excluded: &[GroupId],
        index: u64,
        class: ReplicaClass,
        durable: bool,
        preferred: GroupId,
    ) -> Option<GroupId> {
        let whole = || {
            let all = self.groups_of(&class, durable);
            all.filter(|(_, group)| !group.is_reduced())
        };
        let groups = || whole().filter(|(id, _)| !excluded.contains(id));
        let available = || groups().filter(|(_, group)| self.are_most_up(group.voters()));
        let is_complete = whole().count() >= self.groups_wanted(&class);
        if is_complete && available().any(|(id, _)| id == preferred) {
            return Some(preferred);
        }
        let by_queues = |id: &GroupId| self.queues_in(*id);
        let emptiest = available().map(|(id, _)| id).min_by_key(by_queues);
        if emptiest.is_some_and(|id| is_complete || self.queues_in(id) == 0) {
            return emptiest;
        }
        let existing = emptiest.or_else(|| groups().map(|(id, _)| id).min_by_key(by_queues));
        let nodes = self.initial_nodes(&class, durable);
        if existing.is_some() && !self.are_most_up(nodes.iter().copied()) {
            return existing;
        }
        self.add_group(index, class, durable, &nodes).or(existing)
    }

    /// Creates a group on `nodes`. Once all ids are used, it recreates a group without queues.
    pub(super) fn add_group(
        &mut self,
        index: u64,
        class: ReplicaClass,
        durable: bool,
        nodes: &[NodeId],
    ) -> Option<GroupId> {
        let ids = if durable {
            PLACED_DURABLE
        } else {
            PLACED_TRANSIENT
        };
        let last = self.table.groups.range(ids.clone()).next_back();
        let id = last.map_or(ids.start, |(last, _)| last.plus(1));
        if nodes.is_empty() {
            return None;
        }
        if !ids.contains(&id) {
            let group = self.unused_group(ids)?;
            let (revision, nodes) = (self.placed_group(group)?.revision, nodes.to_vec());
            self.apply_placement_change(
                index,
                PlacementChange::Recreate {
                    group,
                    revision,
                    nodes,
                },
            )
            .ok()?;
            let placed = self.table.groups.get_mut(&group)?;
            (placed.class, placed.rules) = (class, MemberRules::default());
            return Some(group);
        }
        let mut group = PlacedGroup {
            class,
            revision: index,
            replicas: BTreeMap::new(),
            initial: Vec::new(),
            is_inherited: false,
            rules: MemberRules::default(),
        };
        self.begin_generation(&mut group, nodes);
        self.table.groups.insert(id, group);
        Some(id)
    }

    pub(super) fn epoch_of(&self, node: NodeId) -> u16 {
        self.nodes.get(&node).map_or(0, |node| node.epoch)
    }

    /// Makes `nodes` the only voters of a group, each under a new admission.
    pub(super) fn begin_generation(&self, group: &mut PlacedGroup, nodes: &[NodeId]) {
        for replica in group.replicas.values_mut() {
            replica.state = ReplicaState::Removed;
        }
        group.initial.clear();
        group.is_inherited = false;
        for &node in nodes {
            let admission = group.replicas.get(&node).map_or(0, |r| r.admission) + 1;
            let epoch = self.epoch_of(node);
            let replica = PlacedReplica {
                admission,
                state: ReplicaState::Voter,
                started: false,
                epoch,
            };
            group.replicas.insert(node, replica);
            group.initial.push(InitialMember {
                node,
                admission,
                epoch,
            });
        }
    }

    /// The nodes of a new group, its first leader first. Named nodes come first, then running
    /// ones, then those in the zones that the group uses least, then those with the fewest
    /// replicas.
    pub(super) fn initial_nodes(&self, class: &ReplicaClass, durable: bool) -> Vec<NodeId> {
        self.ranked_nodes(class, durable, &|_| 0)
    }

    /// Like [`Topology::initial_nodes`]. Among the nodes without a name, `unfitness` counts first.
    pub(super) fn ranked_nodes(
        &self,
        class: &ReplicaClass,
        durable: bool,
        unfitness: &dyn Fn(NodeId) -> u8,
    ) -> Vec<NodeId> {
        let groups = || {
            let ids = if durable {
                PLACED_DURABLE
            } else {
                PLACED_TRANSIENT
            };
            self.table.groups.range(ids).map(|(_, group)| group)
        };
        let replicas = |node| groups().filter(|g| g.replica(node).is_some()).count();
        let firsts = || groups().filter_map(|group| group.initial.first());
        let led = |node| firsts().filter(|first| first.node == node).count();
        let zone = |node: &NodeInfo| self.node_placement(node.id).zone;
        let is_away = |node: &NodeInfo| (unfitness(node.id), !node.up || node.maintenance);
        let mut left: Vec<&NodeInfo> = self.eligible_nodes().collect();
        let mut chosen: Vec<&NodeInfo> = Vec::new();
        while chosen.len() < usize::from(class.count) {
            let rank = |node: &NodeInfo| {
                let own = zone(node);
                let shares_zone = |other: &&&NodeInfo| !own.is_empty() && zone(other) == own;
                let in_zone = chosen.iter().filter(shares_zone).count();
                let is_unnamed = !class.nodes.contains(&node.name);
                (is_unnamed, is_away(node), in_zone, replicas(node.id))
            };
            let Some(best) = left.iter().copied().min_by_key(|node| rank(node)) else {
                break;
            };
            left.retain(|node| node.id != best.id);
            chosen.push(best);
        }
        chosen.sort_by_key(|node| (is_away(node), led(node.id)));
        chosen.into_iter().map(|node| node.id).collect()
    }
}
