//! The path of a routed message from publish to confirm, in reading order.
//!
//! 1. [`ClientSession::enqueue`] adds the message to the batch of the current read.
//! 2. [`ClientSession::flush`] submits the batch at the end of the read, one part for each queue group.
//! 3. `confirm_batch` queues each channel's confirm tags behind the batch's commit points.
//! 4. [`ClientSession::send_confirms`] confirms or rejects the publishes of batches that have committed.
//!
//! The node's `Publisher` decides what a commit is and wakes the connection when one happens.
//! Confirms leave in publish order, unless the protocol asks for `Publisher::confirm_by_group`.
//! Only step 1 runs for every message. A large message for several groups takes an extra step before
//! step 2: see `large_fanout.rs`.

use std::borrow::BorrowMut;
use std::sync::Arc;

use leveret_bytes::{GroupId, Location, QueueId};
use leveret_queue::{EntryBuilder, NewMessage, SettleRange};
use leveret_topology::QueueInfo;

use super::{ENTRY_BYTES_MAX, GroupScan, Mark, Pending};
use crate::queues::route_entries::enqueue_by_group;
use crate::session::{Channels, ClientSession, Encoder, SessionChannel, generations};
use crate::{DuplicateChecks, EntrySink, Submission, enqueue_route};

/// The connection's batch, for one publish.
struct BatchSink<'a> {
    client: &'a mut ClientSession,
    mark: Option<(u16, u64)>,
}

impl EntrySink for BatchSink<'_> {
    #[inline]
    fn entry_for(&mut self, group: GroupId, queues: &[QueueId]) -> &mut EntryBuilder {
        let client = &mut *self.client;
        let is_full = |e: &EntryBuilder| e.len() >= ENTRY_BYTES_MAX || !e.has_slots(queues.len());
        if client
            .publisher
            .batch
            .part(group)
            .entry
            .as_ref()
            .is_some_and(is_full)
        {
            client.submit_full_entry(group);
        }
        let part = client.publisher.batch.group(group);
        if let Some((channel, tag)) = self.mark {
            let op = part.entry.as_ref().map_or(0, EntryBuilder::ops);
            part.marks.push(Mark { op, channel, tag });
        }
        part.entry(client.base.bodies().gauge())
    }
}

impl ClientSession {
    /// Adds a routed message to the batch. `mark` is the channel and tag of a publish in confirm
    /// mode.
    #[inline]
    pub fn enqueue(
        &mut self,
        queues: &[Arc<QueueInfo>],
        message: &NewMessage<'_>,
        mark: Option<(u16, u64)>,
    ) {
        self.enqueue_checked(queues, None, message, mark);
    }

    /// Like [`ClientSession::enqueue`], with the route's checks for duplicates.
    #[inline(always)]
    pub(super) fn enqueue_checked(
        &mut self,
        queues: &[Arc<QueueInfo>],
        checks: Option<&DuplicateChecks>,
        message: &NewMessage<'_>,
        mark: Option<(u16, u64)>,
    ) {
        if queues.len() > 1 || checks.is_some() {
            self.flow.count_fan_out(queues.len());
        }
        enqueue_route(
            &mut BatchSink { client: self, mark },
            queues,
            checks,
            message,
        );
    }

    /// Like [`ClientSession::enqueue_checked`], for some of the groups of a route.
    pub(super) fn enqueue_part(
        &mut self,
        queues: &[Arc<QueueInfo>],
        checks: Option<&DuplicateChecks>,
        message: &NewMessage<'_>,
        mark: Option<(u16, u64)>,
    ) {
        self.flow.count_fan_out(queues.len());
        enqueue_by_group(
            &mut BatchSink { client: self, mark },
            queues,
            checks,
            message,
            true,
        );
    }

    /// The batch's entry for the next ops of one queue. A full entry is submitted first.
    #[inline]
    pub(in crate::session) fn entry_of(&mut self, queue: &QueueInfo) -> &mut EntryBuilder {
        let group = queue.group;
        // The second slot is for the check that each op makes.
        let is_full = |entry: &EntryBuilder| entry.len() >= ENTRY_BYTES_MAX || !entry.has_slots(2);
        if self
            .publisher
            .batch
            .group(group)
            .entry
            .as_ref()
            .is_some_and(is_full)
        {
            self.submit_full_entry(group);
        }
        self.publisher
            .batch
            .part(group)
            .entry(self.base.bodies().gauge())
    }

    /// Submits a group's full entry ahead of the rest of the batch. Its confirms are queued with
    /// the rest.
    pub(super) fn submit_full_entry(&mut self, group: GroupId) {
        let part = self.publisher.batch.group(group);
        let (entry, marks) = (part.entry.take(), std::mem::take(&mut part.marks));
        self.submit_part(group, entry, &marks, &[]);
    }

    /// Submits the batch at the end of a read. A large message for several groups is left to
    /// [`ClientSession::advance`].
    #[inline]
    pub fn end_read<C: BorrowMut<SessionChannel>>(&mut self, channels: &Channels<C>) {
        match self.publisher.large_fanout {
            Some(_) => self.publisher.wake_at_commit(),
            None => self.flush(generations(channels)),
        }
    }

    /// Submits the batch. Called at the end of a read, and before any method that must see its
    /// effects. `generation_of` returns the generation of an open channel.
    pub fn flush(&mut self, generation_of: impl Fn(u16) -> u32) {
        self.finish_fanout();
        // A bind may copy a history once the batch is submitted.
        let _passes = std::mem::take(&mut self.publisher.history_passes);
        if self.publisher.batch.is_empty() {
            return;
        }
        self.publisher.regroup_settles();
        let mut touched = std::mem::take(&mut self.publisher.batch.touched);
        if touched.len() > 1 {
            // Submit groups without messages first. A confirm also waits for the acknowledgements
            // in its batch, and this order shortens that wait.
            touched.sort_by_key(|group| self.publisher.batch.part(*group).entry.is_some());
        }
        for group in touched.drain(..) {
            let part = self.publisher.batch.part(group);
            let entry = part.entry.take();
            let bytes = entry.as_ref().map_or(0, EntryBuilder::len);
            if bytes > 0 {
                part.update_size_hint(bytes);
            }
            let marks = std::mem::take(&mut part.marks);
            let settles = std::mem::take(&mut part.settles);
            if entry.is_none() && settles.is_empty() {
                continue;
            }
            self.submit_part(group, entry, &marks, &settles);
            self.publisher.batch.recycle(group, marks, settles);
        }
        self.publisher.batch.touched = touched;
        self.confirm_batch(generation_of);
    }

    /// Submits one group's part, and records in the batch what its confirms have to wait for.
    fn submit_part(
        &mut self,
        group: GroupId,
        entry: Option<EntryBuilder>,
        marks: &[Mark],
        settles: &[SettleRange],
    ) {
        let bytes = entry.as_ref().map_or(0, EntryBuilder::len);
        let sync = !self.publisher.batch.confirms.is_empty();
        let is_awaited = match &entry {
            Some(entry) => entry.ops() as usize <= marks.len(),
            // The confirm of a message in another group may wait for these settlements.
            None => sync,
        };
        let submission = Submission {
            entry,
            settles,
            sync,
            is_awaited,
        };
        let is_first = self.publisher.batch.bytes == 0;
        self.flow
            .note_part(group, &submission, is_first, self.now_ms);
        let queues = &self.parts.queues;
        match queues.submit(group, submission, &self.outbox, self.now_ms) {
            Ok(receipt) => {
                self.publisher.batch.bytes += self.flow.note_receipt(receipt.congested, bytes);
                self.publisher.batch.record(receipt, bytes, marks);
                if let Some(part_bytes) = &mut self.publisher.part_bytes {
                    part_bytes.resize(self.publisher.batch.sessions.len(), bytes);
                }
            }
            Err(_) => self.publisher.batch.failed = true,
        }
    }

    /// Queues the confirms of the submitted batch, one range of tags for each channel.
    fn confirm_batch(&mut self, generation_of: impl Fn(u16) -> u32) {
        if self.publisher.batch.bytes > 0 && !self.publisher.batch.sessions.is_empty() {
            self.flow.count_bulk_batch(
                &self.publisher.batch,
                &self.publisher.confirms,
                self.now_ms,
            );
        }
        if let Some(part_bytes) = &mut self.publisher.part_bytes {
            for (part, bytes) in self
                .publisher
                .batch
                .sessions
                .drain(..)
                .zip(part_bytes.drain(..))
            {
                self.publisher
                    .confirms
                    .push_part(&part, bytes, &generation_of);
            }
            self.publisher.batch.confirms.clear();
            self.publisher.batch.bytes = 0;
            return;
        }
        let Some(mut sealed) = self.publisher.seal() else {
            return;
        };
        let mut replies = std::mem::take(&mut self.publisher.batch.replies);
        let mut nacks = std::mem::take(&mut self.publisher.batch.nacks);
        nacks.sort_unstable();
        nacks.dedup();
        for tags in self.publisher.batch.confirms.drain(..) {
            let channel = tags.channel;
            let mut pending = sealed.pending(tags, generation_of(channel));
            let rejected = nacks.iter().filter(|(c, _)| *c == channel);
            pending.nacks = rejected.map(|(_, tag)| *tag).collect();
            pending.replies = replies.extract_if(.., |r| r.channel == channel).collect();
            self.publisher.confirms.push(pending);
        }
        self.publisher.pace(sealed);
    }

    /// Continues a large message, and sends the confirms that are ready. Call this in each poll.
    #[inline]
    pub fn advance<C: BorrowMut<SessionChannel>>(
        &mut self,
        channels: &mut Channels<C>,
        out: &mut impl Encoder,
    ) {
        if self.publisher.large_fanout.is_some() && self.continue_fanout() {
            self.flush(generations(channels));
        }
        self.send_confirms(channels, out);
    }

    /// Sends the confirms that are ready, and counts them.
    pub fn send_confirms<C: BorrowMut<SessionChannel>>(
        &mut self,
        channels: &mut Channels<C>,
        out: &mut impl Encoder,
    ) {
        let confirmed = self.encode_confirms(generations(channels), out);
        self.stats.counts.messages_confirmed += confirmed;
        self.stats.update_channels(channels);
    }

    /// Encodes the confirms of all publishes that have become durable or committed, and returns how
    /// many were acked. `generation_of` returns the generation of an open channel.
    pub(crate) fn encode_confirms(
        &mut self,
        generation_of: impl Fn(u16) -> u32,
        out: &mut impl Encoder,
    ) -> u64 {
        if self.publisher.confirms.is_empty() {
            return 0;
        }
        let durable = self.base.durable();
        let mut confirmed = 0;
        // Consecutive batches of one channel share one ack: (channel, first tag, last tag).
        let mut unsent: Option<(u16, u64, u64)> = None;
        let mut scan = self
            .publisher
            .part_bytes
            .as_ref()
            .map(|_| GroupScan::default());
        loop {
            let committed = |group| self.parts.queues.committed(group);
            let next = match &mut scan {
                Some(scan) => self.publisher.confirms.pop_by_group(scan, committed),
                None => self.publisher.confirms.pop(durable, committed),
            };
            let Some(mut pending) = next else {
                break;
            };
            self.waits.confirm_ms = self.now_ms;
            self.flow
                .count_bulk_commit(pending.bytes, &self.publisher.confirms, self.now_ms);
            let channel = pending.channel;
            if generation_of(channel) != pending.generation {
                continue;
            }
            pending.collect_rejections();
            if scan.is_some() {
                // Several runs of tags share one part and its rejections.
                let tags = pending.first..=pending.tag;
                pending.nacks.retain(|tag| tags.contains(tag));
                if let Some((channel, first, last)) =
                    unsent.take_if(|(.., last)| *last + 1 != pending.first)
                {
                    self.publisher.returns.confirm(channel, first, last, out);
                }
            }
            if !pending.replies.is_empty() {
                self.settle_replies(&mut pending);
            }
            debug_assert!(
                unsent.is_none_or(|(earlier, _, last)| earlier != channel || last < pending.first),
                "channel {channel} confirms tag {} out of order, after {unsent:?}",
                pending.first
            );
            debug_assert!(
                pending
                    .nacks
                    .first()
                    .is_none_or(|tag| *tag >= pending.first),
                "channel {channel} nacks {:?}, but has answered all tags below {}",
                pending.nacks,
                pending.first
            );
            confirmed += self.count_confirms(&pending);
            let mut first = match unsent.take() {
                Some((c, first, _)) if c == channel => first,
                Some((c, first, last)) => {
                    self.publisher.returns.confirm(c, first, last, out);
                    pending.first
                }
                None => pending.first,
            };
            let mut nacks = pending.nacks.iter().copied().peekable();
            while let Some(tag) = nacks.next() {
                if tag > first {
                    self.publisher.returns.confirm(channel, first, tag - 1, out);
                }
                first = tag + 1;
                while nacks.next_if_eq(&first).is_some() {
                    first += 1;
                }
                out.reject(channel, tag, first - 1);
            }
            if first <= pending.tag {
                unsent = Some((channel, first, pending.tag));
            }
        }
        if let Some((channel, first, last)) = unsent {
            self.publisher.returns.confirm(channel, first, last, out);
        }
        confirmed
    }

    /// Records the acks and nacks of `pending` for the channel's statistics, and returns the number
    /// of acks.
    fn count_confirms(&mut self, pending: &Pending) -> u64 {
        let mut count = |count: u64, ok: bool| match self.stats.sent_confirms.last_mut() {
            Some((last, sum, was_ok)) if (*last, *was_ok) == (pending.channel, ok) => *sum += count,
            _ => self.stats.sent_confirms.push((pending.channel, count, ok)),
        };
        let (mut next, mut confirmed) = (pending.first, 0);
        let end = pending.tag + 1;
        for nack in pending.nacks.iter().copied().chain([end]) {
            let acks = nack.saturating_sub(next);
            if acks > 0 {
                count(acks, true);
                confirmed += acks;
            }
            if nack < end {
                count(1, false);
            }
            next = nack + 1;
        }
        let is_nacked = confirmed == 0 && !pending.nacks.is_empty();
        if is_nacked || self.publisher.is_nacked && confirmed > 0 {
            self.note_nacks(is_nacked);
        }
        confirmed
    }

    /// Whether the journal record at `at` is durable.
    #[inline]
    pub fn is_durable(&self, at: Location) -> bool {
        at < self.base.durable()
    }

    /// Registers a wakeup for the earliest journal record that a confirm or the protocol's held
    /// `reply` waits for. Returns `true` if that record is durable already: the caller then sends
    /// what is ready and calls this again.
    #[inline]
    pub fn await_journal(&mut self, reply: Option<Location>) -> bool {
        let at = match (self.publisher.confirms.waits_for(), reply) {
            (Some(a), Some(b)) => a.min(b),
            (Some(at), None) | (None, Some(at)) => at,
            (None, None) => return false,
        };
        if at != self.publisher.wakeup_at {
            self.publisher.wakeup_at = at;
            self.waits.journal_ms = self.now_ms;
            self.base.wait_durable(at, self.outbox.clone());
        }
        self.is_durable(at)
    }
}
