//! Lets a leader finish its dead letters and commit its delivery counts before a planned change of
//! leader. The next leader sends every dead letter again whose settlement is not committed, and
//! knows only the committed counts.

use std::sync::Arc;

use super::ReplicatedGroup;
use super::state::AfterCommit;
use crate::protocol::SessionId;

/// Keeps a leader from sending dead letters and due messages until it is dropped.
#[derive(Debug)]
pub struct DeadLetterPause {
    group: Arc<ReplicatedGroup>,
    _token: Arc<()>,
    /// Shared with the leader until the last settlement has committed.
    barrier: Option<Arc<()>>,
}

impl DeadLetterPause {
    /// Returns `None` if this node does not lead the group.
    pub fn begin(group: &Arc<ReplicatedGroup>) -> Option<DeadLetterPause> {
        let mut state = group.state.lock();
        let leading = state.leading.as_mut()?;
        let has_sent_none = leading.machine.dead_letters_in_flight().is_none();
        Some(DeadLetterPause {
            group: Arc::clone(group),
            _token: leading.effects.pause_dead_letters(),
            barrier: has_sent_none.then(Arc::default),
        })
    }

    /// The dead letters in flight, plus one until all their outcomes are committed. It is 0 if this
    /// node has stopped leading. The caller polls this.
    pub fn outstanding(&mut self) -> usize {
        let mut state = self.group.state.lock();
        let Some(leading) = state.leading.as_mut() else {
            return 0;
        };
        if self.barrier.is_none() {
            if let Some(in_flight @ 1..) = leading.machine.dead_letters_in_flight() {
                return in_flight + 1;
            }
            let barrier = AfterCommit::Release(Arc::clone(self.barrier.insert(Arc::default())));
            if !leading.batch.is_empty() {
                leading.after_batch.push((SessionId::LEADER, barrier));
            } else if leading.proposals > 0 {
                let step = (leading.proposals, SessionId::LEADER, barrier);
                leading.after_proposed.push(step);
            }
        }
        self.barrier
            .as_ref()
            .map_or(0, |pause| Arc::strong_count(pause) - 1)
    }
}

/// Keeps a leader's queues with a delivery limit from delivering until it is dropped.
#[derive(Debug)]
pub struct DeliveryPause {
    _token: Arc<()>,
    /// Shared with the leader until the last delivery count has committed.
    barrier: Arc<()>,
}

impl DeliveryPause {
    /// Returns `None` if this node does not lead the group.
    pub fn begin(group: &ReplicatedGroup) -> Option<DeliveryPause> {
        let mut state = group.state.lock();
        let leading = state.leading.as_mut()?;
        let barrier = Arc::default();
        let has_limit = leading
            .machine
            .queues()
            .any(|queue| queue.settings().delivery_limit.is_some());
        if has_limit {
            let release = AfterCommit::Release(Arc::clone(&barrier));
            // A batch with the count of a delivery is always due at once.
            if !leading.batch.is_empty() && leading.due_ms == 0 {
                leading.after_batch.push((SessionId::LEADER, release));
            } else if leading.proposals > 0 {
                let step = (leading.proposals, SessionId::LEADER, release);
                leading.after_proposed.push(step);
            }
        }
        Some(DeliveryPause {
            _token: leading.effects.pause_counted_deliveries(),
            barrier,
        })
    }

    /// Whether all delivery counts are committed, or this node has stopped leading.
    pub fn is_drained(&self) -> bool {
        Arc::strong_count(&self.barrier) == 1
    }
}
