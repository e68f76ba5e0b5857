//! Spreads the partitions of a super stream over the nodes, and over each node's groups.

use std::hash::BuildHasher;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::MIRRORED_DURABLE;
use leveret_topology::{Command, DeclareQueue, Destination, Name, PARTITION_ORDER};
use litemap::LiteMap;
use rustc_hash::FxBuildHasher;

use crate::Queues;
use crate::base::scaling::local_groups;

impl Queues {
    /// Chooses the group of the partition with the number `order`. Consecutive partitions get
    /// different leaders, whatever the leader locator says.
    pub fn place_partition(&self, super_stream: &str, order: usize, declare: &mut DeclareQueue) {
        let position = order.wrapping_add((FxBuildHasher.hash_one(super_stream) >> 48) as usize);
        let Some(cluster) = self.cluster() else {
            let group = GroupId(1 + position as u32 % local_groups(&self.base.config));
            (declare.placement.local, declare.placement.mirrored) = (group, group);
            return;
        };
        let leader_of = |group| Some(cluster.groups.session(group)?.leader()?.node);
        let topology = self.base.topology();
        let class = topology.declared_class(declare);
        let placed = class
            .iter()
            .flat_map(|class| topology.groups_of(class, true));
        let placed = Vec::from_iter(placed.map(|(group, _)| group));
        drop(topology);
        let base = cluster.groups.groups_of_class(true);
        declare.placement.local = rotate(base, leader_of, position).unwrap_or(MIRRORED_DURABLE);
        // While a class lacks some of its groups, the metadata gives each partition a new one
        // instead.
        declare.placement.mirrored =
            rotate(placed, leader_of, position).unwrap_or(declare.placement.local);
    }
}

/// If a command binds a partition: its vhost and name, and its super stream and number.
pub(crate) fn bound_partition(command: &Command) -> Option<((Name, Name), (Name, usize))> {
    let Command::Bind(bind) = command else {
        return None;
    };
    let Destination::Queue(stream) = &bind.destination else {
        return None;
    };
    let order = bind
        .arguments
        .get(PARTITION_ORDER)?
        .as_integer()?
        .try_into()
        .ok()?;
    Some((
        (bind.vhost.clone(), stream.clone()),
        (bind.source.clone(), order),
    ))
}

/// The group at `position` of an endless sequence that takes one group of each leader in turn.
fn rotate(
    groups: impl IntoIterator<Item = GroupId>,
    leader_of: impl Fn(GroupId) -> Option<NodeId>,
    position: usize,
) -> Option<GroupId> {
    let mut led: LiteMap<Option<NodeId>, Vec<GroupId>> = LiteMap::new();
    for group in groups {
        led.entry(leader_of(group)).or_default().push(group);
    }
    let groups = led.values().nth(position.checked_rem(led.len())?)?;
    groups.get(position / led.len() % groups.len()).copied()
}
