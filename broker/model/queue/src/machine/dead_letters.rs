//! The calls for dead letters that are stuck, for the end of their queue, and for a planned change
//! of leader.

use std::sync::Arc;

use leveret_bytes::QueueId;

use super::{Effects, Machine, QueueRef};
use crate::queue::Queue;
use crate::{Obstacle, Progress, Seq, Store, StuckLetters};

impl Machine {
    /// Takes back a dead letter that has met `obstacles`, to retry it.
    ///
    /// Returns `true` if the queue has unroutable letters of an earlier leader or process, for which
    /// the caller is to call [`Machine::routes_changed`] unless none of them can have a route.
    pub fn dead_stuck(
        &mut self,
        (id, seq): (QueueId, Seq),
        progress: Progress,
        mut obstacles: Vec<Obstacle>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> bool {
        obstacles.sort_unstable();
        obstacles.dedup();
        self.stuck.insert(id);
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.dead_stuck(seq, progress, obstacles, ctx)
        })
        .unwrap_or(false)
    }

    /// Logs a queue's letters in flight, because their target has stalled.
    pub fn mark_in_flight(
        &mut self,
        id: QueueId,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, Queue::mark_in_flight);
    }

    pub(super) fn find_adopted_letters(&mut self) {
        for queue in self
            .queues
            .values_mut()
            .filter(|queue| queue.dead.is_some())
        {
            queue.release_letter_keys();
            self.stuck.insert(queue.id);
        }
    }

    /// The queues that have stuck letters.
    pub fn stuck_queues(&mut self) -> impl Iterator<Item = QueueRef<'_>> {
        let queues = &self.queues;
        let queue = |id: &QueueId| queues.get(id).map(|queue| QueueRef(queue));
        self.stuck
            .retain(|id| queue(id).is_some_and(|queue| queue.stuck_dead_letters() > 0));
        self.stuck.iter().filter_map(queue)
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

    /// The overflowed letters that a `drop-head` queue has dropped since the last call.
    pub fn take_dropped_letters(&mut self, id: QueueId) -> u64 {
        let dead = self
            .queues
            .get_unrecorded(id)
            .and_then(|queue| queue.dead.as_mut());
        dead.map_or(0, |dead| dead.take_dropped())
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

    /// The sorted obstacles at which a dead letter in flight must wait behind older letters.
    pub fn obstacles_ahead(&self, id: QueueId, seq: Seq) -> Vec<Obstacle> {
        let dead = self.queues.get(&id).and_then(|queue| queue.dead.as_ref());
        dead.map(|dead| dead.obstacles_ahead(seq))
            .unwrap_or_default()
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
        self.0.letters().messages
    }

    /// The number of those dead letters that have met an [`Obstacle`].
    pub fn stuck_dead_letters(&self) -> u64 {
        self.0.dead.as_ref().map_or(0, |dead| dead.stuck().messages)
    }

    /// Those letters by their reason and their cause. Several items may have the same of both.
    pub fn stuck_letters(&self) -> impl Iterator<Item = StuckLetters> {
        self.0.dead.iter().flat_map(|dead| dead.stuck_letters())
    }
}
