//! The calls for dead letters that are stuck, for the end of their queue, and for a planned change
//! of leader.

use std::sync::Arc;

use super::{Effects, Machine, QueueRef};
use crate::queue::Queue;
use crate::{Obstacle, QueueId, Seq, Store, TargetFilter};

impl Machine {
    /// Takes back a dead letter that has met `obstacles`, to retry it. `done` are the queues that
    /// have it. The log records `lacking`.
    ///
    /// Returns the number of stuck letters that the queue has dropped for its length limit.
    pub fn dead_stuck(
        &mut self,
        (id, seq): (QueueId, Seq),
        (done, lacking): (Vec<QueueId>, TargetFilter),
        mut obstacles: Vec<Obstacle>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> u64 {
        obstacles.sort_unstable();
        obstacles.dedup();
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.dead_stuck(seq, done, lacking, &obstacles, ctx);
            queue.limit_stuck(ctx)
        })
        .unwrap_or(0)
    }

    /// Retries a queue's unroutable letters, because their routes may have changed. They have no
    /// timer.
    pub fn routes_changed(
        &mut self,
        id: QueueId,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, Queue::routes_changed);
    }

    /// Drops a slice of a queue's oldest [expendable](QueueRef::expendable_bytes) letters, while
    /// they have more than `keep_bytes`. Returns their number.
    pub fn give_way(
        &mut self,
        id: QueueId,
        keep_bytes: u64,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> u64 {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.give_way(keep_bytes, ctx)
        })
        .unwrap_or(0)
    }

    /// Prepares the deletion of an unused queue, and returns whether it would lose no dead letter.
    /// If so, the queue makes no further ones until [`Machine::reopen`]. Otherwise it is reported in
    /// [`Effects::unused`] again when they have arrived.
    pub fn close(
        &mut self,
        id: QueueId,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> bool {
        self.with(id, now_ms, store, effects, |queue, ctx| queue.close(ctx))
            .unwrap_or(true)
    }

    /// Stops the dead-lettering of ready messages in a queue whose deletion cannot be revoked.
    /// The deletion would not wait for those dead letters.
    pub fn close_permanently(&mut self, id: QueueId) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.close_permanently();
        }
    }

    /// Lets a queue dead-letter again after a deletion that did not happen.
    pub fn reopen(&mut self, id: QueueId) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.reopen();
        }
    }

    /// For a dead letter in flight: the sorted obstacles at which it must wait behind older letters,
    /// and the targets that lacked it under an earlier leader.
    pub fn dead_letter_state(
        &self,
        id: QueueId,
        seq: Seq,
    ) -> Option<(Vec<Obstacle>, TargetFilter)> {
        self.queues.get(&id)?.dead.as_ref()?.state_of(seq)
    }

    /// The number of dead letters in flight, or `None` if no queue has had one.
    pub fn dead_letters_in_flight(&self) -> Option<usize> {
        let all = self.queues.values().filter_map(|queue| queue.dead.as_ref());
        all.map(|dead| dead.in_flight()).reduce(|a, b| a + b)
    }
}

impl Effects {
    /// Keeps dead letters in their queues until all returned tokens are dropped.
    pub fn pause_dead_letters(&mut self) -> Arc<()> {
        let token = self.dead_letter_pause.upgrade().unwrap_or_default();
        self.dead_letter_pause = Arc::downgrade(&token);
        token
    }
}

impl QueueRef<'_> {
    /// The dead letters that have not reached all their targets. [`QueueRef::depth`] includes only
    /// the stuck ones of a delay queue.
    pub fn dead_letters(&self) -> u64 {
        self.0.dead.as_ref().map_or(0, |dead| dead.len())
    }

    /// The number of those dead letters that have met an [`Obstacle`].
    pub fn stuck_dead_letters(&self) -> u64 {
        self.0.dead.as_ref().map_or(0, |dead| dead.stuck().0)
    }

    /// The stored size of the stuck letters that a TTL or the length limit has removed, and that no
    /// target takes. It is 0 while stuck letters may be moving on: their copies in the target need
    /// space, and must not push out the letters that follow them.
    pub fn expendable_bytes(&self) -> u64 {
        let dead = self.0.dead.as_ref();
        dead.map_or(0, |dead| dead.expendable_bytes())
    }
}
