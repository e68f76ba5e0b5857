//! Read-only queries of a local group: counts, stats snapshots, peeks and captures for backups.

use leveret_bytes::QueueId;
use leveret_queue::capture::QueueCapture;
use leveret_queue::{GetResult, PEEK_BYTES_MAX, QueueView, StoreError};

use super::QueueGroup;

impl QueueGroup {
    /// The stats snapshot of one queue.
    pub fn view(&self, id: QueueId) -> Option<QueueView> {
        self.state.lock().machine.queue(id).map(|q| q.view())
    }

    /// Reads ready messages without removing them, skipping the first `skip`.
    pub fn peek(
        &self,
        id: QueueId,
        skip: u64,
        count: usize,
    ) -> Option<Result<Vec<GetResult>, StoreError>> {
        let state = self.state.lock_queue("peek", id);
        let runs = state.machine.queue(id)?.runs_to_peek(skip, count);
        drop(state);
        self.store.load_for_peek(id, &runs);
        let state = self.state.lock_queue("peek", id);
        let queue = state.machine.queue(id)?;
        Some(queue.peek(skip, count, PEEK_BYTES_MAX, &*self.store))
    }

    /// Returns a function that captures a queue for a backup, and keeps the group locked until it
    /// is dropped. The caller must have pinned the journal and the pager.
    pub(crate) fn lock_for_capture(&self) -> impl Fn(QueueId) -> Option<QueueCapture> {
        let state = self.state.lock();
        move |id| state.machine.capture(id)
    }

    /// The numbers of ready messages and consumers of a queue, for `queue.declare-ok`.
    pub fn counts(&self, id: QueueId) -> (u64, u32) {
        self.state.lock().machine.queue(id).map_or((0, 0), |q| {
            let depth = q.depth();
            (depth.ready, depth.consumers)
        })
    }

    /// The stats snapshots of all queues.
    pub fn views(&self) -> Vec<QueueView> {
        self.state
            .lock()
            .machine
            .queues()
            .map(|q| q.view())
            .collect()
    }
}
