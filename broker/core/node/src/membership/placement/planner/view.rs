//! The nodes and the placed groups as the planner sees them.

use std::collections::BTreeMap;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::is_durable;
use leveret_topology::{
    ADMISSIONS_MAX, Name, NodeInfo, NodePlacement, NodeState, PlacedGroup, ReplicaState, Topology,
};

use super::Conditions;

/// A node.
pub(super) struct Host {
    pub(super) id: NodeId,
    name: Name,
    state: NodeState,
    settings: NodePlacement,
    /// It is reachable and not marked down.
    pub(super) is_live: bool,
    /// It is unreachable and marked down. A node may be neither live nor down for a few seconds.
    pub(super) is_down: bool,
    pub(super) is_drained: bool,
    pub(super) is_full: bool,
    /// The groups whose messages do not fit on its disk.
    pub(super) too_large: Vec<GroupId>,
    /// The numbers of its replicas of non-durable and of durable groups.
    load: [isize; 2],
}

impl Host {
    pub(super) fn is_leaving(&self) -> bool {
        self.state == NodeState::Leaving
    }

    /// Whether it is absent, and no operator has asked to remove its replicas.
    pub(super) fn is_only_absent(&self) -> bool {
        self.settings.absent && !self.settings.vacated && !self.is_leaving()
    }

    pub(super) fn total_load(&self) -> isize {
        self.load.iter().sum()
    }

    /// A node without a zone is a zone of its own, so zones can be configured one node at a time.
    fn shares_zone(&self, other: &Host) -> bool {
        let zone = &self.settings.zone;
        self.id != other.id && !zone.is_empty() && *zone == other.settings.zone
    }

    fn can_receive(&self) -> bool {
        self.state == NodeState::Member && self.is_live && !self.is_drained && !self.is_full
    }
}

pub(super) type Hosts = BTreeMap<NodeId, Host>;

/// All nodes, by id.
pub(super) fn hosts(topology: &Topology, conditions: &Conditions) -> Hosts {
    let host = |info: &NodeInfo| {
        let is_reachable = conditions.reachable.contains(&info.id);
        Host {
            id: info.id,
            name: info.name.clone(),
            state: info.state,
            settings: topology.node_placement(info.id),
            is_live: info.up && is_reachable,
            is_down: !info.up && !is_reachable,
            is_drained: info.maintenance,
            is_full: conditions.full.contains(&info.id),
            too_large: Vec::new(),
            load: [0; 2],
        }
    };
    let mut hosts: Hosts = topology.nodes().map(|info| (info.id, host(info))).collect();
    for (group, placed) in topology.placed_groups() {
        for node in placed.targets() {
            if let Some(host) = hosts.get_mut(&node) {
                host.load[usize::from(is_durable(group))] += 1;
            }
        }
    }
    hosts
}

/// How badly a node suits a group. Zones weigh more than any difference in load.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    /// The group's other members in the node's zone.
    pub(super) zone: isize,
    /// The node's replicas of groups of this durability.
    pub(super) load: isize,
}

/// A placed group.
pub(super) struct Group<'a> {
    pub(super) id: GroupId,
    pub(super) placed: &'a PlacedGroup,
    pub(super) voters: Vec<&'a Host>,
    hosts: &'a Hosts,
}

/// All placed groups.
pub(super) fn groups<'a>(topology: &'a Topology, hosts: &'a Hosts) -> Vec<Group<'a>> {
    let group = |(id, placed): (GroupId, &'a PlacedGroup)| Group {
        id,
        placed,
        voters: placed.voters().filter_map(|id| hosts.get(&id)).collect(),
        hosts,
    };
    topology.placed_groups().map(group).collect()
}

impl<'a> Group<'a> {
    pub(super) fn hosts_in(&self, state: ReplicaState) -> impl Iterator<Item = &'a Host> {
        let replicas = self.placed.replicas.iter();
        let found = replicas.filter(move |(_, replica)| replica.state == state);
        found.filter_map(|(node, _)| self.hosts.get(node))
    }

    pub(super) fn has_majority(&self) -> bool {
        self.voters.iter().filter(|host| host.is_live).count() * 2 > self.voters.len()
    }

    /// Whether a node is not to hold a replica of this group.
    pub(super) fn must_go(&self, host: &Host) -> bool {
        host.is_leaving()
            || host.settings.is_evacuated()
            || self.placed.rules.excluded.contains(&host.id)
    }

    /// Whether a policy or an operator wants a replica on this node.
    pub(super) fn is_named(&self, host: &Host) -> bool {
        let is_pinned = self.placed.rules.pinned.contains(&host.id);
        (is_pinned || self.placed.class.nodes.contains(&host.name)) && !self.must_go(host)
    }

    /// The number of replicas to aim for.
    pub(super) fn wanted(&self) -> usize {
        let named = self.hosts.values().filter(|host| self.is_named(host));
        self.placed.replicas_wanted().max(named.count())
    }

    pub(super) fn cost(&self, host: &Host, members: &[&Host]) -> Cost {
        let neighbours = members.iter().filter(|other| host.shares_zone(other));
        Cost {
            zone: neighbours.count() as isize,
            load: host.load[usize::from(is_durable(self.id))],
        }
    }

    /// The nodes that the table would admit to this group once more.
    fn admissible(&self) -> impl Iterator<Item = &'a Host> {
        self.hosts.values().filter(|host| {
            let last = self.placed.replicas.get(&host.id);
            last.is_none_or(|replica| replica.admission < ADMISSIONS_MAX)
        })
    }

    fn outsiders(&self) -> impl Iterator<Item = &'a Host> {
        let admissible = self.admissible();
        admissible.filter(|host| self.placed.replica(host.id).is_none())
    }

    /// The nodes that can get a replica now.
    pub(super) fn candidates(&self) -> impl Iterator<Item = &'a Host> {
        let outsiders = self.outsiders();
        let fitting = outsiders.filter(|host| !host.too_large.contains(&self.id));
        fitting.filter(|host| host.can_receive() && !self.must_go(host))
    }

    /// Whether a node outside the group may get a replica, now or once it is available.
    pub(super) fn awaits_a_node(&self) -> bool {
        self.outsiders().any(|host| !self.must_go(host))
    }

    /// Whether all voters are leaving and no node may take their place.
    pub(super) fn needs_refuge(&self) -> bool {
        self.voters.iter().all(|host| host.is_leaving()) && !self.awaits_a_node()
    }

    /// A vacated or excluded node that keeps the group when [`Self::needs_refuge`].
    pub(super) fn refuge(&self) -> Option<&'a Host> {
        let mut outsiders = self.outsiders().filter(|_| self.needs_refuge());
        outsiders.find(|host| host.can_receive() && !host.too_large.contains(&self.id))
    }

    /// The node among `choices` that best completes `members`.
    pub(super) fn best_of(
        &self,
        choices: impl Iterator<Item = &'a Host>,
        members: &[&Host],
    ) -> Option<&'a Host> {
        choices.min_by_key(|host| {
            let is_unnamed = !self.is_named(host);
            (is_unnamed, self.cost(host, members), host.total_load())
        })
    }

    /// The members with which the group would start again. Empty if no node can take it.
    pub(super) fn new_members(&self) -> Vec<&'a Host> {
        let mut left: Vec<&'a Host> = self.admissible().filter(|h| h.can_receive()).collect();
        if left.iter().all(|host| self.must_go(host)) {
            left.truncate(1)
        } else {
            left.retain(|host| !self.must_go(host))
        }
        let mut members = Vec::new();
        while members.len() < self.wanted()
            && let Some(best) = self.best_of(left.iter().copied(), &members)
        {
            left.retain(|host| host.id != best.id);
            members.push(best);
        }
        members
    }
}
