//! The moves of queues between groups; see `docs/internals/moves.md`.
//!
//! - `wishes` decides which queues are to move.
//! - `change` has the commands that start, switch and abort a move.
//! - `plan` checks the target that a planner has chosen.
//! - `outlook` is the copy of the placement in which a planner tries out moves.
//! - `recovery` finds moved queues after a forced recovery.

mod change;
mod outlook;
mod plan;
mod recovery;
mod wishes;

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::{GroupId, NodeId, QueueId};
use serde::{Deserialize, Serialize};

pub use self::change::MoveChange;
pub use self::outlook::Outlook;
pub use self::plan::{MovePlan, MoveTarget};
pub use self::wishes::{Destination, ReplicaChoice};
use crate::state::Topology;

/// The most queues that one move carries.
pub const MOVE_QUEUES_MAX: usize = 1024;
/// The same for a planned move of queues that share their messages.
pub const SHARING_QUEUES_MAX: usize = 16 * MOVE_QUEUES_MAX;

fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

/// A queue's request to move. It lasts until the queue has moved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Wish {
    /// The group that `rebalance` has chosen, or the durable group of a queue that is to become
    /// durable. Otherwise any group of the requested class will do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupId>,
    /// The group that the metadata leader has planned. It holds while that group has the requested
    /// class. The queue's own group stands for none: the source's leader then chooses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<GroupId>,
    /// Why the move cannot start, or why its last attempt was aborted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<MoveObstacle>,
}

/// Why a move waits or was aborted. The source's leader tries again later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum MoveObstacle {
    /// The node with this name lacks disk space, or has an alarm.
    #[error("{0} has no room for the messages: its disk is too full, or it has an alarm")]
    NoRoom(String),
    /// The target did not commit a step, or needs a node that is drained or stopping.
    #[error("the target group is not available")]
    Unavailable,
    /// The source's leader could not read a message.
    #[error("a message cannot be read")]
    Unreadable,
    /// The target did not end up with the source's messages.
    #[error("the copy was incomplete")]
    Incomplete,
    /// The source changed its leader, or the switch took too long.
    #[error("the move was interrupted")]
    Interrupted,
}

/// A move that has started, and is neither switched nor aborted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenMove {
    /// The index of the command that started it.
    pub id: u64,
    /// The group that serves the queues.
    pub source: GroupId,
    /// The group that gets the copy.
    pub target: GroupId,
    /// A random number by which the proposer recognises its move.
    pub token: u64,
    /// The queues, in ascending order. Some may have been deleted since.
    pub queues: Vec<QueueId>,
    /// The share of the messages that the target has.
    pub percent: u8,
    /// The disk space that the move has reserved on each node of the target.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bytes: u64,
}

/// What past switches have left behind in one group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupHistory {
    /// The number of switches with this group as source or target.
    pub switches: u32,
    /// By node: its boot number, and its last batch that the group applied before queues left.
    pub cut: BTreeMap<NodeId, (u64, u64)>,
    /// The auto-delete queues that have arrived in the group's current generation.
    pub arrived: BTreeSet<QueueId>,
    /// The range of 2^40 sequence numbers with which the current generation began.
    pub first_range: u32,
    /// The highest range that any of the group's queues may use.
    pub highest_range: u32,
}

/// All moves of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Moves {
    /// Counts the changes of `groups`, and the moves that open or close.
    pub revision: u64,
    /// The queues that are to move.
    pub wishes: BTreeMap<QueueId, Wish>,
    /// A group takes part in at most one of these.
    pub open: Vec<OpenMove>,
    /// The sum of [`OpenMove::bytes`] over all closed moves. Each has left a copy to reclaim.
    #[serde(skip_serializing_if = "is_zero")]
    pub released_bytes: u64,
    /// The groups that have taken part in a move.
    pub groups: BTreeMap<GroupId, GroupHistory>,
    /// The replicas that an operator has chosen for single queues.
    choices: BTreeMap<QueueId, ReplicaChoice>,
}

impl Topology {
    /// The moves of queues between groups.
    pub fn moves(&self) -> &Moves {
        &self.table.moves
    }
}

impl Moves {
    pub(super) fn is_empty(&self) -> bool {
        *self == Moves::default()
    }

    /// The open move that has `group` as its source or target.
    pub fn of_group(&self, group: GroupId) -> Option<&OpenMove> {
        self.open
            .iter()
            .find(|open| open.source == group || open.target == group)
    }

    /// The open move that carries a queue.
    pub fn of_queue(&self, queue: QueueId) -> Option<&OpenMove> {
        self.open
            .iter()
            .find(|open| open.queues.binary_search(&queue).is_ok())
    }

    /// The progress of a queue's move in words, or `None` if it is not to move.
    pub fn status(&self, queue: QueueId) -> Option<String> {
        Some(
            match (&self.wishes.get(&queue)?.obstacle, self.of_queue(queue)) {
                (Some(obstacle), _) => format!("waiting: {obstacle}"),
                (None, Some(open)) => format!("copying: {} %", open.percent),
                (None, None) => "waiting".to_owned(),
            },
        )
    }

    /// Sets or clears the obstacle of each queue of a move.
    fn set_obstacle(&mut self, queues: &[QueueId], obstacle: Option<&MoveObstacle>) {
        for queue in queues {
            if let Some(wish) = self.wishes.get_mut(queue) {
                wish.obstacle = obstacle.cloned();
            }
        }
    }

    /// The number of switches that a group has taken part in.
    pub fn switches(&self, group: GroupId) -> u32 {
        self.groups
            .get(&group)
            .map_or(0, |history| history.switches)
    }

    fn close(&mut self, id: u64) -> Option<OpenMove> {
        let at = self.open.iter().position(|open| open.id == id)?;
        self.revision += 1;
        let open = self.open.remove(at);
        self.released_bytes = self.released_bytes.wrapping_add(open.bytes);
        Some(open)
    }

    pub(crate) fn forget_queue(&mut self, queue: QueueId, group: GroupId) {
        self.wishes.remove(&queue);
        self.choices.remove(&queue);
        if let Some(history) = self.groups.get_mut(&group) {
            history.arrived.remove(&queue);
        }
    }

    /// Aborts the move of a group that starts a new generation: its fence or its copy may be lost.
    pub(crate) fn group_recreated(&mut self, group: GroupId) {
        if let Some(id) = self.of_group(group).map(|open| open.id) {
            self.close(id);
        }
        if let Some(history) = self.groups.get_mut(&group) {
            history.arrived.clear();
            history.highest_range += 1;
            history.first_range = history.highest_range;
            self.revision += 1;
        }
    }
}
