//! The machine's calls for clients of the stream protocol.

use std::ops::Range;
use std::sync::Arc;

use leveret_bytes::QueueId;

use super::{Effects, Lead, Machine};
use crate::entry::tracking::CommandKind;
use crate::streams::groups::{MemberLink, Membership};
use crate::streams::query::{StreamAnswer, StreamQuery};
use crate::streams::tracking::Change;
use crate::{ConsumerSlot, EntryBuilder, Run, Seq, Store};

impl Machine {
    /// The number of a stream's newest message.
    pub fn last_seq(&self, id: QueueId) -> Option<Seq> {
        self.queues.get(&id)?.ready.last_seq()
    }

    /// Runs a query. See [`StreamQuery::awaits_commit`] for when its answer may be sent.
    pub fn query_stream(
        &mut self,
        id: QueueId,
        query: &StreamQuery,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> StreamAnswer {
        if self.lead != Lead::Local && query.awaits_commit() {
            self.announce(id, effects);
        }
        let answer = self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.answer(query, ctx)
        });
        answer.flatten().unwrap_or(StreamAnswer::NoStream)
    }

    /// Stores the offsets in an entry that a standalone node has no space for, and returns their
    /// number. They are logged as settles are, from the journal's reserve.
    pub fn store_offsets_of(&mut self, refused: &mut EntryBuilder, effects: &mut Effects) -> u32 {
        let mut count = 0;
        for command in refused.take_commands() {
            if let CommandKind::StoreOffset(offset) = command.kind
                && let Some(slot) = refused.slots.get(usize::from(command.slot))
                && let Some(queue) = self.queues.get_mut(&slot.queue)
                && let Some(stream) = &queue.stream
                && let change = Change::Offset(&command.reference, offset)
                && !change.is_refused(queue.id, &stream.tracking, &mut effects.full_tables)
            {
                queue.track(change, effects);
                count += 1;
            }
        }
        count
    }

    /// Whether a stream's consumer group takes this member.
    pub fn admits_member(&self, id: QueueId, member: &Membership) -> bool {
        let stream = self.queues.get(&id).and_then(|queue| queue.stream.as_ref());
        stream.is_none_or(|stream| stream.groups.admits(member))
    }

    /// Makes a passive consumer that has just attached a member of a consumer group.
    pub fn join_group(&mut self, id: QueueId, slot: ConsumerSlot, link: Arc<dyn MemberLink>) {
        if let Some(stream) = self
            .queues
            .get_mut(&id)
            .and_then(|queue| queue.stream.as_mut())
        {
            stream.groups.join(slot.index, link);
        }
    }

    /// The first run of a stream's readable messages that ends after `seq`.
    pub fn readable_run(&self, id: QueueId, seq: Seq) -> Option<Run> {
        self.queues.get(&id)?.readable_run(seq)
    }

    /// Moves a consumer past the messages that it has read from its own node's journal.
    pub fn skip_replayed(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        seqs: Range<Seq>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, _| {
            queue.skip_replayed(slot, seqs)
        });
    }

    /// Records that a deactivating member of a consumer group has stopped reading.
    pub fn end_deactivation(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            if let (Some(stream), Some(_)) = (&mut queue.stream, queue.consumers.peek(slot))
                && stream.groups.end_deactivation(slot.index)
            {
                queue.run(ctx);
            }
        });
    }
}
