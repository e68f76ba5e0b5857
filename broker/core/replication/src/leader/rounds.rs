//! A leader's part in the node's rounds of proposals: it keeps filling a small entry until the
//! host releases it.

use leveret_bytes::{NodeId, QueueId};
use leveret_queue::{EntryBuilder, SessionId};

use super::ReplicatedGroup;
use super::state::LeaderState;

/// An entry of this size is proposed at once. Its bytes cost more than the entry itself.
const HELD_BYTES_MAX: usize = 64 << 10;
/// The number of flows from which a load counts as concurrent.
pub const CONCURRENT_FLOWS: usize = 3;

/// The publishes of one node to one queue. A leader does not know connections, so it takes
/// different flows for different clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The id of the publishers' node.
    pub node: NodeId,
    /// The first queue that a batch names.
    pub queue: QueueId,
}

impl LeaderState {
    /// Records the flow of a session's entry, if it has publishes.
    pub(super) fn note_flow(&mut self, session: SessionId, entry: &EntryBuilder) {
        if self.flows.len() < CONCURRENT_FLOWS
            && let Some(queue) = entry.queues().next()
        {
            let node = session.node;
            let flow = Flow { node, queue };
            if !self.flows.contains(&flow) {
                self.flows.push(flow);
            }
        }
    }
}

impl ReplicatedGroup {
    /// Returns whether the entry that is due waits for [`ReplicatedGroup::propose_held`].
    pub(super) fn hold_for_round(&self, leading: &mut LeaderState) -> bool {
        match leading.flows.first() {
            Some(flow) if leading.batch.len() < HELD_BYTES_MAX => {
                leading.is_held = leading.is_held || self.host.holds_proposal(self.id, *flow);
                leading.is_held
            }
            _ => false,
        }
    }

    /// Proposes the entry that the host held, and returns the number of its flows, up to
    /// [`CONCURRENT_FLOWS`]. Returns `None` if the entry grew large or this node stepped down.
    pub fn propose_held(&self, now_ms: u64) -> Option<usize> {
        let mut guard = self.state.lock();
        let leading = guard.leading.as_mut().filter(|leading| leading.is_held)?;
        let flows = leading.flows.len();
        let action = leading.take_batch(&self.gauge);
        self.actions.lock().push_back(action);
        self.unlock_and_flush(guard, now_ms);
        Some(flows)
    }
}
