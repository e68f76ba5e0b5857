//! The machine's part in the message tools: listing messages, and reserving and removing listed ones.

use std::ops::Range;

use leveret_bytes::QueueId;

use super::{Effects, Machine, QueueRef};
use crate::account::Reason;
use crate::listing::{Listing, Pick, State};
use crate::queue::{Ctx, Queue};
use crate::{ConsumerSlot, Message, Seq, Store};

impl QueueRef<'_> {
    /// A number above those of all its messages.
    pub fn next_seq(&self) -> Seq {
        self.0.next_seq
    }

    /// The number after a stream's last applied message, or 1 if it is empty. A later leader can
    /// use the numbers from here to [`Self::next_seq`] again.
    pub fn stream_end(&self) -> Option<Seq> {
        self.0.stream.as_ref()?;
        Some(self.0.ready.last_seq().unwrap_or(0).saturating_add(1))
    }

    /// The number of the oldest message, and its time if it is in memory. Of a consumer's unacked
    /// messages, only the first delivery counts.
    pub fn oldest(&self) -> Option<(Seq, Option<u64>)> {
        let queue = self.0;
        let holders = queue.consumers.iter().filter(|_| queue.stream.is_none());
        let others = holders
            .filter_map(|(_, consumer)| consumer.held().next())
            .chain(queue.parked.iter().filter_map(|it| it.hot().next()))
            .chain(queue.reserved.iter().filter_map(|it| it.hot().next()));
        let stuck = queue.dead.as_ref().and_then(|dead| dead.first_stuck());
        let all = queue
            .ready
            .firsts()
            .chain(others.map(|hot| (hot.seq, Some(hot))))
            .chain(stuck.map(|seq| (seq, None)));
        let (seq, hot) = all.min_by_key(|(seq, _)| *seq)?;
        Some((
            seq,
            hot.and_then(|hot| hot.message.as_ref())
                .map(Message::time_ms),
        ))
    }
}

impl Machine {
    fn listable(&self, id: QueueId) -> Option<&Queue> {
        let queue = self.queues.get(&id)?;
        (!self.is_armed() && !queue.awaits_reattach && !queue.is_rearranging()).then_some(queue)
    }

    /// Lists the waiting messages at the start of `seqs`, in up to twice `pieces_max` single messages
    /// or runs. The numbers in `unacked` are also listed if a consumer has them.
    ///
    /// Returns `None` if the queue is unknown, or while it is unsettled which messages wait.
    pub fn list(
        &self,
        id: QueueId,
        seqs: Range<Seq>,
        pieces_max: usize,
        unacked: Range<Seq>,
    ) -> Option<Listing> {
        let queue = self.listable(id)?;
        let mut listing = Listing::new(id, seqs, pieces_max, queue.inherited.clone());
        queue.list(&mut listing);
        if !unacked.is_empty() && queue.stream.is_none() {
            let held = queue
                .consumers
                .iter()
                .flat_map(|(_, consumer)| consumer.held());
            for hot in held.filter(|hot| unacked.contains(&hot.seq)) {
                listing.add_hot(hot, State::Unacked);
            }
        }
        Some(listing)
    }

    /// The sequence number of a consumer's unacked delivery.
    pub fn unacked_seq(&mut self, id: QueueId, slot: ConsumerSlot, number: u64) -> Option<Seq> {
        let consumer = self.queues.get_mut(&id)?.consumers.find(slot)?;
        consumer
            .held_in(number, number.checked_add(1)?)
            .next()
            .map(|hot| hot.seq)
    }

    /// Keeps the ascending `picks` from consumers until `until_ms`, in place of the earlier ones of
    /// `job`. Returns the numbers of those that still waited.
    ///
    /// Returns `None` if the caller must list them again: another job has one, or it was relocated.
    pub fn reserve(
        &mut self,
        (id, job): (QueueId, u64),
        picks: &[Pick],
        until_ms: u64,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> Option<Vec<Seq>> {
        self.reserve_unread((id, job), (picks, &[]), until_ms, now_ms, store, effects)
    }

    /// Like [`Machine::reserve`], with the overhead of each pick, so that the queue reads none.
    pub fn reserve_unread(
        &mut self,
        (id, job): (QueueId, u64),
        (picks, overheads): (&[Pick], &[u32]),
        until_ms: u64,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> Option<Vec<Seq>> {
        self.with_picks(id, picks, now_ms, store, effects, |queue, ctx| {
            queue.reserve(job, picks, overheads, until_ms, ctx)
        })?
    }

    /// Removes those of the ascending `picks` that wait, reserved or not, and ends the reservations
    /// of `job`. Returns `false` if the call must be repeated.
    pub fn remove_picks(
        &mut self,
        (id, job): (QueueId, u64),
        picks: &[Pick],
        reason: Reason,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> bool {
        let is_done = self.with_picks(id, picks, now_ms, store, effects, |queue, ctx| {
            queue.remove_picks(job, picks, reason, ctx)
        });
        is_done == Some(true)
    }

    /// Whether a purge would take at most `messages`, all with numbers below `end`. `None` as for
    /// [`Machine::list`].
    pub fn purge_stays_within(&self, id: QueueId, messages: u64, end: Seq) -> Option<bool> {
        let queue = self.listable(id)?;
        Some(queue.next_seq <= end && queue.depth().ready + queue.retrying().0 <= messages)
    }

    fn with_picks<R>(
        &mut self,
        id: QueueId,
        picks: &[Pick],
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
        change: impl FnOnce(&mut Queue, &mut Ctx<'_>) -> R,
    ) -> Option<R> {
        if self.listable(id)?.stream.is_some() || !picks.is_sorted_by(|a, b| a.seq < b.seq) {
            return None;
        }
        self.with(id, now_ms, store, effects, |queue, ctx| {
            let result = change(queue, ctx);
            queue.used(now_ms);
            queue.run(ctx);
            result
        })
    }
}
