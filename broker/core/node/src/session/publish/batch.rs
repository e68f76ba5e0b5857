//! The publishes and settlements parsed from one socket read, collected per queue group so that
//! each group is locked once.

use std::sync::Arc;

use leveret_bytes::{GroupId, Location, QueueId};
use leveret_queue::entry::MemoryGauge;
use leveret_queue::{EntryBuilder, Settle, SettleRange, UnackedRange};
use leveret_replication::session::Refused;
use smallvec::SmallVec;

use super::SentReply;
use crate::{CommitPoint, Receipt};

/// Size at which an entry is submitted without waiting for the end of the read.
pub(crate) const ENTRY_BYTES_MAX: usize = 1 << 20;

/// Maps an operation of an entry to its confirm tag, so that a rejected publish can be nacked.
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    /// The index of the operation in its group's entry.
    pub op: u32,
    /// The channel of the publish.
    pub channel: u16,
    /// The confirm tag of the publish.
    pub tag: u64,
}

impl Mark {
    /// Finds the marks of an operation among marks in operation order. A chunk has several.
    pub(super) fn find(marks: &[Mark], op: u32) -> impl Iterator<Item = &Mark> {
        let later = &marks[marks.partition_point(|mark| mark.op < op)..];
        later.iter().take_while(move |mark| mark.op == op)
    }
}

/// The part of a batch that was submitted to one replicated group.
#[derive(Clone, Debug)]
pub struct InSession {
    /// The queue group.
    pub group: GroupId,
    /// The submission number. The part is committed once the group's commit number reaches it.
    pub number: u64,
    /// The publishes that need a confirm, in operation order.
    pub marks: Arc<[Mark]>,
    /// The operations that queues rejected; complete once the part is committed.
    pub refused: Refused,
}

/// The parts of a batch that were submitted to replicated groups. Most batches have one.
pub type Parts = SmallVec<InSession, 1>;

/// The part of a batch that goes to one queue group.
#[derive(Debug, Default)]
pub struct GroupBatch {
    /// The published messages.
    pub entry: Option<EntryBuilder>,
    /// The publishes in `entry` that need a confirm, in operation order.
    pub marks: Vec<Mark>,
    /// Acknowledged, rejected and requeued deliveries.
    pub settles: Vec<SettleRange>,
    size_hint: usize,
}

impl GroupBatch {
    /// Returns the entry, and starts one if there is none.
    #[inline]
    pub fn entry(&mut self, gauge: &MemoryGauge) -> &mut EntryBuilder {
        let hint = self.size_hint;
        self.entry
            .get_or_insert_with(|| EntryBuilder::with_buffer(gauge.take_buffer(hint)))
    }

    /// Records the size of a submitted entry as the buffer size for the next one.
    #[inline]
    pub fn update_size_hint(&mut self, bytes: usize) {
        /// Room for the queue table, and for the padding that an enqueue reserves.
        const SLACK_BYTES: usize = 32;
        // The hint grows at once and shrinks by at most a quarter.
        self.size_hint = (bytes + SLACK_BYTES)
            .max(self.size_hint - self.size_hint / 4)
            .min(ENTRY_BYTES_MAX);
    }
}

/// The range of confirm tags that one channel has in a batch.
#[derive(Clone, Copy, Debug)]
pub struct Confirmed {
    /// The channel number.
    pub channel: u16,
    /// The first tag.
    pub first: u64,
    /// The last tag.
    pub tag: u64,
}

/// The publishes and settlements of one socket read, and the results of submitting them.
#[derive(Debug, Default)]
pub(crate) struct ReadBatch {
    /// One part for each group that the connection has used, in order of first use. There are only
    /// a few.
    groups: Vec<(GroupId, GroupBatch)>,
    /// The groups that have something to submit.
    pub touched: Vec<GroupId>,
    /// The tags to confirm once the batch is durable or committed.
    pub confirms: Vec<Confirmed>,
    /// Direct replies that were sent to other nodes.
    pub replies: Vec<SentReply>,
    /// Publishes that a queue rejected, as (channel, tag).
    pub nacks: Vec<(u16, u64)>,
    /// The last journal record with messages of this batch.
    pub at: Option<Location>,
    /// The parts that were submitted to replicated groups.
    pub sessions: Parts,
    /// The last journal record with settlements of this batch.
    pub settled: Option<Location>,
    /// The submitted bytes that count against the in-flight limit.
    pub bytes: usize,
    /// An append to the journal failed.
    pub failed: bool,
}

impl ReadBatch {
    /// Whether there is nothing to submit or confirm.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.touched.is_empty() && self.confirms.is_empty()
    }

    /// Returns a group's part, and marks the group for submission.
    #[inline(always)]
    pub fn group(&mut self, id: GroupId) -> &mut GroupBatch {
        let at = self.index_of(id);
        let group = &mut self.groups[at].1;
        if group.entry.is_none() && group.settles.is_empty() {
            Self::touch(&mut self.touched, id);
        }
        group
    }

    fn touch(touched: &mut Vec<GroupId>, id: GroupId) {
        if !touched.contains(&id) {
            touched.push(id);
        }
    }

    /// Returns a group's part without marking the group for submission.
    #[inline]
    pub fn part(&mut self, id: GroupId) -> &mut GroupBatch {
        let at = self.index_of(id);
        &mut self.groups[at].1
    }

    #[inline]
    fn index_of(&mut self, id: GroupId) -> usize {
        let found = self.groups.iter().position(|(group, _)| *group == id);
        found.unwrap_or_else(|| self.add_group(id))
    }

    #[cold]
    fn add_group(&mut self, id: GroupId) -> usize {
        self.groups.push((id, GroupBatch::default()));
        self.groups.len() - 1
    }

    /// Keeps the vectors of a submitted part for reuse, unless they hold more than 1024 items.
    #[inline]
    pub fn recycle(&mut self, id: GroupId, mut marks: Vec<Mark>, mut settles: Vec<SettleRange>) {
        marks.clear();
        settles.clear();
        let group = self.part(id);
        if marks.capacity() <= 1024 {
            group.marks = marks;
        }
        if settles.capacity() <= 1024 {
            group.settles = settles;
        }
    }

    /// Records the receipt for a submitted part: what its confirms wait for, and which publishes
    /// were rejected. `bytes` is the size of the part's entry.
    pub fn record(&mut self, receipt: Receipt, bytes: usize, marks: &[Mark]) {
        let rejected = receipt.refused.iter().flat_map(|op| Mark::find(marks, *op));
        self.nacks
            .extend(rejected.map(|mark| (mark.channel, mark.tag)));
        self.settled = self.settled.max(receipt.settled);
        match receipt.commit {
            CommitPoint::Now => {}
            CommitPoint::Journal(at) => self.record_append(at, bytes),
            // The leader may hold these acks, which must not hold up the publishes of their read.
            CommitPoint::Group { .. } if bytes == 0 && self.confirms.is_empty() => {}
            CommitPoint::Group { id, number } => {
                self.bytes += bytes;
                self.sessions.push(InSession {
                    group: id,
                    number,
                    marks: marks.into(),
                    refused: receipt.refused_later.unwrap_or_default(),
                });
            }
        }
    }

    /// Records that `bytes` of the batch were appended to the journal at `at`.
    pub fn record_append(&mut self, at: Location, bytes: usize) {
        self.at = self.at.max(Some(at));
        self.bytes += bytes;
    }

    /// Adds a settled delivery, and merges it into the previous range if it is adjacent.
    #[inline(always)]
    pub fn settle(&mut self, group: GroupId, queue: QueueId, how: Settle, range: UnackedRange) {
        let settles = &mut self.group(group).settles;
        if let Some(last) = settles.last_mut()
            && last.queue == queue
            && last.how == how
            && last.range.slot == range.slot
            && last.range.first + u64::from(last.range.count) == range.first
        {
            last.range.count += range.count;
            return;
        }
        settles.push(SettleRange { queue, how, range });
    }

    /// Records a publish on a channel in confirm mode.
    #[inline]
    pub fn confirm(&mut self, channel: u16, tag: u64) {
        match self
            .confirms
            .iter_mut()
            .rev()
            .find(|c| c.channel == channel)
        {
            Some(confirmed) => {
                debug_assert_eq!(
                    tag,
                    confirmed.tag + 1,
                    "the confirm tags of channel {channel} are not consecutive"
                );
                confirmed.tag = tag;
            }
            None => self.confirms.push(Confirmed {
                channel,
                first: tag,
                tag,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use leveret_queue::{ConsumerSlot, ConsumerSpec, Machine, Settings};

    use super::*;

    fn slots<const N: usize>() -> [ConsumerSlot; N] {
        let mut machine = Machine::new(GroupId(1));
        machine.create(QueueId(1), Settings::default(), 0);
        std::array::from_fn(|_| {
            let spec = ConsumerSpec {
                passive: true,
                ..ConsumerSpec::new(Arc::new(()), 0)
            };
            machine
                .consume(QueueId(1), spec, 0)
                .expect("the queue is there")
        })
    }

    fn range(slot: ConsumerSlot, first: u64) -> UnackedRange {
        UnackedRange {
            slot,
            first,
            count: 1,
        }
    }

    #[test]
    fn adjacent_settlements_with_the_same_outcome_merge() {
        let [a, b] = slots();
        let mut batch = ReadBatch::default();
        for (queue, how, slot, number) in [
            (1, Settle::Ack, a, 1),
            (1, Settle::Ack, a, 2),
            (1, Settle::Ack, a, 3),
            // A gap, another consumer, another outcome, another queue.
            (1, Settle::Ack, a, 5),
            (1, Settle::Ack, b, 6),
            (1, Settle::Drop, b, 7),
            (2, Settle::Drop, b, 8),
        ] {
            batch.settle(GroupId(3), QueueId(queue), how, range(slot, number));
        }
        let settles = &batch.group(GroupId(3)).settles;
        let ranges: Vec<_> = settles
            .iter()
            .map(|s| (s.range.first, s.range.count))
            .collect();
        assert_eq!(ranges, [(1, 3), (5, 1), (6, 1), (7, 1), (8, 1)]);
        assert_eq!(batch.touched, [GroupId(3)]);
    }

    #[test]
    fn group_is_submitted_once_per_batch() {
        let [slot] = slots();
        let gauge = MemoryGauge::default();
        let mut batch = ReadBatch::default();
        assert!(batch.is_empty());
        batch.group(GroupId(2)).entry(&gauge);
        batch.settle(GroupId(2), QueueId(1), Settle::Ack, range(slot, 1));
        batch.settle(GroupId(1), QueueId(1), Settle::Ack, range(slot, 1));
        batch.group(GroupId(2)).entry(&gauge);
        // The group's full entry is submitted ahead of the rest of the batch.
        batch.group(GroupId(2)).entry.take();
        batch.group(GroupId(2)).settles.clear();
        batch.group(GroupId(2)).entry(&gauge);
        assert_eq!(batch.touched, [2, 1].map(GroupId));
        assert!(!batch.is_empty());
    }

    #[test]
    fn only_used_groups_are_allocated() {
        let gauge = MemoryGauge::default();
        let mut batch = ReadBatch::default();
        for group in [767, 256, 767, 511].map(GroupId) {
            batch.group(group).entry(&gauge);
        }
        assert_eq!(batch.groups.len(), 3);
        assert_eq!(batch.touched, [767, 256, 511].map(GroupId));
    }

    #[test]
    fn confirm_tags_of_a_channel_form_one_range() {
        let mut batch = ReadBatch::default();
        for (channel, tag) in [(1, 1), (1, 2), (2, 9), (1, 3), (2, 10)] {
            batch.confirm(channel, tag);
        }
        let ranges: Vec<_> = batch
            .confirms
            .iter()
            .map(|c| (c.channel, c.first, c.tag))
            .collect();
        assert_eq!(ranges, [(1, 1, 3), (2, 9, 10)]);
    }

    #[test]
    fn batch_waits_for_its_latest_record() {
        let mut batch = ReadBatch::default();
        let (early, late) = (Location::new(1, 64), Location::new(2, 64));
        batch.record_append(late, 10);
        batch.record_append(early, 5);
        assert_eq!((batch.at, batch.bytes), (Some(late), 15));
    }
}
