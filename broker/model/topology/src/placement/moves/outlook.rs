//! The placement as it will be once the moves that have a target have ended.

use leveret_bytes::GroupId;

use super::MoveTarget;
use super::change::is_durable;
use crate::placement::{GroupTable, PlacementChange, ReplicaClass};
use crate::state::Topology;

/// A copy of the nodes and the groups, in which a planner tries out changes. It has the number of
/// queues of each group, but no queue and no move.
#[derive(Debug)]
pub struct Outlook(Topology);

impl Outlook {
    /// The outlook of `topology`. Its cost follows the groups and the moving queues.
    pub fn of(topology: &Topology) -> Outlook {
        let (table, moves) = (&topology.table, topology.moves());
        let mut copy = GroupTable {
            groups: table.groups.clone(),
            nodes: table.nodes.clone(),
            queues: table.queues.clone(),
            ..GroupTable::default()
        };
        for (id, wish) in &moves.wishes {
            let running = moves.of_queue(*id).map(|open| open.target);
            if let Some(target) = running.or(wish.group).or(wish.target)
                && let Some(queue) = topology.queue_by_id(*id)
            {
                copy.count_queue(queue.group, -1);
                copy.count_queue(target, 1);
            }
        }
        Outlook(Topology {
            global_parameters: topology.global_parameters.clone(),
            nodes: topology.nodes.clone(),
            formed: topology.formed.clone(),
            table: copy,
            ..Topology::default()
        })
    }

    /// The input of the planners.
    pub fn topology(&self) -> &Topology {
        &self.0
    }

    /// Moves this many queues of `source` to a group of `class`. Returns the group, or `None` if it
    /// cannot be created.
    pub fn move_queues(
        &mut self,
        source: GroupId,
        queues: usize,
        class: Option<&ReplicaClass>,
        target: &MoveTarget,
    ) -> Option<GroupId> {
        let group = self.0.group_for(0, class, is_durable(source), target)?;
        self.0.table.count_queue(source, -(queues as i64));
        self.0.table.count_queue(group, queues as i64);
        Some(group)
    }

    /// Returns whether the change was accepted.
    pub fn apply(&mut self, change: PlacementChange) -> bool {
        self.0.apply_placement_change(0, change).is_ok()
    }
}
