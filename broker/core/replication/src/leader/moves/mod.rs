//! A group's part in moving queues; see `docs/internals/moves.md`.
//!
//! This module fences a group and follows the metadata. `size` measures the queues, `source`
//! reads the copy, and `target` commits it.

mod size;
mod source;
mod target;

use std::collections::BTreeSet;

use leveret_bytes::QueueId;
use leveret_queue::{Machine, MoveMark, Seq};

pub use self::size::Bundle;
pub use self::source::{CopyRound, Outgoing};
pub use self::target::{Step, StepState};
use super::state::LeaderState;
use super::{ReplicatedGroup, State};
use crate::slices::TimedGuard;

/// The lower bits of an era count the node's eras, and the upper ones the group's switches.
const ERA_BITS: u32 = 32;

/// The number of its group's switches that a leader had applied when it began `era`.
pub(crate) fn switches_of(era: u64) -> u32 {
    (era >> ERA_BITS) as u32
}

/// What the local metadata say about a group's moves.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct GroupMoves {
    /// The number of switches that the group has taken part in.
    pub switches: u32,
    /// The id of the open move that has the group as its source or target.
    pub open: Option<u64>,
    /// The queues that this move copies into the group.
    pub incoming: BTreeSet<QueueId>,
    /// The auto-delete queues that have arrived in the group's current generation.
    pub arrived: Vec<QueueId>,
    /// The range of 2^40 sequence numbers with which that generation began.
    pub first_range: u32,
}

/// A group's state for moves.
#[derive(Default)]
pub(super) struct Moving {
    pub(super) known: GroupMoves,
    /// Set while this node copies queues out of the group.
    pub(super) watch: Option<source::Watch>,
}

impl GroupMoves {
    pub(super) fn era(&self, count: u64) -> u64 {
        u64::from(self.switches) << ERA_BITS | count
    }

    pub(super) fn first_seq(&self) -> u64 {
        u64::from(self.first_range) << 40 | 1
    }

    pub(super) fn restore_uses(&self, machine: &mut Machine) {
        self.arrived
            .iter()
            .for_each(|queue| machine.trust_recorded_use(*queue));
    }

    /// Gives `group` this view. The caller holds the metadata lock.
    pub fn apply_to(self, group: &ReplicatedGroup) {
        let mut state = group.state.lock();
        let (open, switches) = (self.open, self.switches);
        let before = std::mem::replace(&mut state.moving.known, self);
        let fence = state.leading.as_ref().and_then(|leading| leading.fence);
        drop(state);
        if before.switches != switches || fence.is_some() && fence != open {
            group.step_down();
        } else if before.open != open {
            group.discard_copies(&before.incoming);
        }
    }
}

impl LeaderState {
    fn is_serving(&self) -> bool {
        !self.machine.is_armed() && !self.is_frozen
    }
}

impl ReplicatedGroup {
    /// Adds the counts that the group has of a deleted queue to its total. The queue may have left it
    /// earlier.
    pub fn close_account(&self, queue: QueueId) {
        self.state.lock().accounts.remove(queue);
    }

    /// The queues in the group's replica, each with the number of its next message.
    pub fn stored_queues(&self) -> Vec<(QueueId, Seq)> {
        let replica = &self.state.lock().replica;
        replica
            .queues()
            .map(|(id, queue)| (id, queue.next_seq))
            .collect()
    }

    /// The metadata index that a leader must have applied, or it would not know which of the
    /// replica's queues are the group's.
    pub fn required_metadata(&self) -> u64 {
        let replica = &self.state.lock().replica;
        MoveMark::Fence
            .get(replica)
            .max(MoveMark::Incoming.get(replica))
    }

    /// Whether the group's log has a fence of its open move.
    pub fn is_fenced(&self) -> bool {
        let state = self.state.lock();
        state.moving.known.open == Some(MoveMark::Fence.get(&state.replica))
    }

    /// Logs the leader's own state. Then it proposes the era's last entry, with the parts that
    /// `add_parts` adds and the fence of move `id`.
    fn fence(
        &self,
        mut guard: TimedGuard<'_, State>,
        id: u64,
        now_ms: u64,
        add_parts: impl FnOnce(&mut LeaderState),
    ) {
        let Some(leading) = self.hand_over(&mut guard, now_ms) else {
            return;
        };
        add_parts(leading);
        MoveMark::Fence.set(&mut leading.batch, id);
        let action = leading.take_batch(&self.gauge);
        self.actions.lock().push_back(action);
        leading.fence = Some(id);
        // The lock was free between the slices of the notes.
        let is_aborted = guard.moving.known.open != Some(id);
        self.unlock_and_flush(guard, now_ms);
        if is_aborted {
            self.step_down();
        }
    }
}
