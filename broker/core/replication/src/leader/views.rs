//! Read-only views of the group's queues, for the CLI, the management API and stream readers.

use leveret_bytes::{NodeId, QueueId};
use leveret_queue::{ConsumerSlot, GetResult, PEEK_BYTES_MAX, QueueView, Run, Seq, StoreError};

use super::ReplicatedGroup;

impl ReplicatedGroup {
    /// Returns stats for all queues of the group, or nothing if this node does not lead.
    pub fn views(&self) -> Vec<QueueView> {
        let state = self.state.lock_for("listing");
        let machine = state.leading.as_ref().map(|leading| &leading.machine);
        let queues = machine.into_iter().flat_map(|machine| machine.queues());
        queues.map(|queue| queue.view()).collect()
    }

    /// Returns stats for one queue, if this node leads.
    pub fn view(&self, queue: QueueId) -> Option<QueueView> {
        let state = self.state.lock();
        let machine = &state.leading.as_ref()?.machine;
        machine.queue(queue).map(|queue| queue.view())
    }

    /// The node of the consumer that has `slot` and `handle` in this leader's queue machine, and the
    /// consumer's slot in that node's session. `None` if the consumer has left.
    pub fn locate_consumer(
        &self,
        queue: QueueId,
        slot: ConsumerSlot,
        handle: u64,
    ) -> Option<(NodeId, ConsumerSlot)> {
        let state = self.state.lock();
        let (session, _) = state.leading.as_ref()?.peers.iter().find(|(_, peer)| {
            let consumer = peer.consumers.get(&handle);
            consumer.is_some_and(|consumer| consumer.queue == queue && consumer.slot == slot)
        })?;
        Some((session.node, ConsumerSlot::from_key(handle)))
    }

    /// Reads up to `count` ready messages after the first `skip`, without removing them. Returns
    /// `None` if this node does not lead or the queue is unknown.
    pub fn peek(
        &self,
        queue: QueueId,
        skip: u64,
        count: usize,
    ) -> Option<Result<Vec<GetResult>, StoreError>> {
        let state = self.state.lock_queue("peek", queue);
        let machine = &state.leading.as_ref()?.machine;
        let runs = machine.queue(queue)?.runs_to_peek(skip, count);
        drop(state);
        self.store.load_for_peek(queue, &runs);
        let state = self.state.lock_queue("peek", queue);
        let machine = &state.leading.as_ref()?.machine;
        let queue = machine.queue(queue)?;
        Some(queue.peek(skip, count, PEEK_BYTES_MAX, &*self.store))
    }

    /// The first run of a stream that ends after `seq`, in this node's replica. It never waits
    /// for the disk.
    pub fn run_after(&self, stream: QueueId, seq: Seq) -> Option<Run> {
        let state = self.state.lock();
        state
            .replica
            .queue(stream)?
            .levels
            .first()?
            .cached_run_after(seq)
    }

    /// The number of a stream's newest message in this node's replica.
    pub fn last_seq(&self, stream: QueueId) -> Option<Seq> {
        let state = self.state.lock();
        Some(state.replica.queue(stream)?.levels.first()?.last()?.end() - 1)
    }
}
