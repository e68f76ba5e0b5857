//! Changes to the messages of an entry that is already filled: verdicts, times and marks.

use std::sync::Arc;

use leveret_bytes::QueueId;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::{EntryBuilder, SLOTS_MAX, Slot};
use crate::entry::keys::{KeyAction, KeyRecord};
use crate::entry::{
    COUNTS_OVERHEAD, DUPLICATE, EntryBuf, EntryError, EntryReader, FLAG_AGAIN, FLAGS_HAND_ON,
    HAS_REFUSED, HAS_STATES, HEADER, HandOn, KIND_CHUNK, KIND_ENQUEUE, MESSAGE_HEADER, Op,
    REFUSABLE, REFUSED, RESTORES, chunk, u16_at, u32_at,
};
use crate::{Seq, overhead};

/// A queue's decision on a message at admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Take,
    /// The publish is nacked.
    Refuse,
    /// The publish is nacked, and the queue stores the message as a dead letter.
    PassOn,
    /// The message is dropped, and the publish is confirmed.
    Duplicate,
}

/// The messages of an op that a queue decides on. Only a chunk op has several.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Offer {
    pub messages: u32,
    /// The size of their bodies.
    pub bytes: u32,
    /// What a stream's size limit counts besides the body of a single message.
    pub overhead: u32,
}

impl EntryBuilder {
    /// Reopens a finished entry from a session, so that [`crate::Machine::admit`] can assign
    /// sequence numbers. The entry may contain only enqueues, and the states of restored messages.
    ///
    /// # Errors
    /// The entry is malformed, or has other ops.
    pub fn reopen(entry: Vec<u8>) -> Result<EntryBuilder, EntryError> {
        Self::reopen_with(EntryBuf::owned(entry, None), EntryBuf::into_vec)
    }

    /// Checks the entry, and then gets the buffer from `take`.
    pub(super) fn reopen_with(
        entry: Arc<EntryBuf>,
        take: impl FnOnce(Arc<EntryBuf>) -> Vec<u8>,
    ) -> Result<EntryBuilder, EntryError> {
        let reader = EntryReader::new(&entry)?;
        let restores = entry[1] & (RESTORES | HAS_STATES);
        let slots = reader.queues().map(|(queue, position)| Slot {
            queue,
            enqueues: 0,
            seq_first: if restores != 0 || position == REFUSABLE {
                position
            } else {
                0
            },
            has_default_priority: false,
        });
        let mut slots: SmallVec<Slot, 1> = slots.collect();
        if slots.len() > SLOTS_MAX {
            return Err(EntryError::Malformed(2));
        }
        for op in reader.stored_ops() {
            let op = op?;
            if restores == RESTORES | HAS_STATES
                && (matches!(op.op, Op::Return(_)) || op.notes().is_some())
            {
                continue;
            }
            if op.op != Op::Enqueue {
                return Err(EntryError::Malformed(op.at as usize));
            }
            for slot in op.slots() {
                if let Some(slot) = slots.get_mut(usize::from(slot)) {
                    slot.enqueues = slot.enqueues.saturating_add(op.messages());
                }
            }
        }
        let (ops, table) = (reader.ops_len(), reader.table());
        let keys: Vec<KeyRecord> = reader.keys().collect();
        if keys.iter().any(|key| key.action != KeyAction::Check) {
            return Err(EntryError::Malformed(12));
        }
        let flags = restores | entry[1] & COUNTS_OVERHEAD;
        let mut buf = take(entry);
        buf.truncate(table);
        buf[..HEADER].fill(0);
        buf[1] = flags;
        Ok(EntryBuilder {
            buf,
            slots,
            keys,
            is_committed: false,
            index: FxHashMap::default(),
            ops,
            durable: true,
            last: None,
            open_settle: None,
            open_chunk: None,
            chunk_messages: 0,
            ahead_ms: None,
            omitted: None,
        })
    }

    /// Calls `refuse` with (op, offset, slot, offer) for each target of every Enqueue, in
    /// order. Marks the slot as refused if it returns true.
    pub(crate) fn refuse_where(
        &mut self,
        mut refuse: impl FnMut(u32, usize, usize, Offer) -> bool,
    ) {
        self.judge(|op, at, slot, offer| {
            if refuse(op, at, slot, offer) {
                Verdict::Refuse
            } else {
                Verdict::Take
            }
        });
    }

    /// Like [`EntryBuilder::refuse_where`], and may also drop a message as a duplicate.
    pub(crate) fn judge(&mut self, mut judge: impl FnMut(u32, usize, usize, Offer) -> Verdict) {
        let mut at = HEADER;
        for op in 0..self.ops {
            let (Some(slots), Some(length)) =
                (u16_at(&self.buf, at + 2), u32_at(&self.buf, at + 4))
            else {
                return;
            };
            if chunk::enqueues(self.buf[at]) {
                let bytes = u32_at(&self.buf, at + 8).unwrap_or(0);
                let offer = match self.buf[at] {
                    KIND_CHUNK => self.offer_of_chunk(at, bytes),
                    _ => Offer {
                        messages: 1,
                        bytes,
                        overhead: overhead::of_op(&self.buf[at..]),
                    },
                };
                for i in 0..slots as usize {
                    let place = at + MESSAGE_HEADER + i * 2;
                    let Some(slot) = u16_at(&self.buf, place) else {
                        return;
                    };
                    if slot >= DUPLICATE {
                        continue;
                    }
                    let (mark, flag) = match judge(op, at, slot as usize, offer) {
                        Verdict::Take => continue,
                        Verdict::PassOn => {
                            self.buf[1] |= HAS_REFUSED;
                            continue;
                        }
                        Verdict::Refuse => (REFUSED, HAS_REFUSED),
                        Verdict::Duplicate => (DUPLICATE, 0),
                    };
                    self.buf[place..place + 2].copy_from_slice(&mark.to_le_bytes());
                    self.buf[1] |= flag;
                    self.slots[slot as usize].enqueues -= offer.messages;
                }
            }
            at += length as usize;
        }
    }

    /// The offer of the chunk op at `at`, whose entries have `data_bytes`.
    #[inline(never)]
    fn offer_of_chunk(&self, at: usize, data_bytes: u32) -> Offer {
        let op = &self.buf[at..at + u32_at(&self.buf, at + 4).unwrap_or(0) as usize];
        let names = usize::from(op[16]) + usize::from(op[17]);
        let content = op.iter().chain(self.omitted());
        let descriptor = content.skip(MESSAGE_HEADER + 2 + names);
        let records = descriptor
            .take(2)
            .fold(0, |sum, byte| sum << 8 | u32::from(*byte));
        let bytes_before = |index: u16| {
            let (index, records) = (u32::from(index), records.max(1));
            data_bytes / records * index + index.min(data_bytes % records)
        };
        let window = chunk::window(op);
        Offer {
            messages: window.len() as u32,
            bytes: bytes_before(window.end) - bytes_before(window.start),
            overhead: 0,
        }
    }

    /// Drops the first messages of chunk ops as duplicates. `counts` ascend by their ops, and each
    /// is below the number of its op's messages.
    #[cold]
    pub(crate) fn drop_from_chunks(&mut self, counts: &[(u32, u16)]) {
        let mut found = Vec::new();
        self.refuse_where(|op, at, slot, offer| {
            let index = counts.binary_search_by_key(&op, |(op, _)| *op).ok();
            let count = index.map(|index| counts[index].1);
            let count = count.filter(|count| u32::from(*count) < offer.messages);
            found.extend(count.map(|count| (at, slot, count)));
            false
        });
        for (at, slot, count) in found {
            let window = chunk::window(&self.buf[at..]);
            chunk::set_window(&mut self.buf[at..], window.start + count..window.end);
            self.slots[slot].enqueues -= u32::from(count);
        }
    }

    /// Records that this node's clock is `ahead_ms` ahead of the one that timestamped the messages.
    pub fn dated_by(&mut self, ahead_ms: i64) {
        self.ahead_ms = Some(ahead_ms);
    }

    /// Converts the publish times to this node's clock, capped at `now_ms`. Uses `now_ms` if the
    /// clock offset is unknown.
    pub fn date(&mut self, now_ms: u64) {
        let ahead_ms = self.ahead_ms;
        self.each_message(|head| {
            if let Some(time) = head.last_chunk_mut::<8>() {
                let then_ms = ahead_ms.map_or(now_ms, |ahead_ms| {
                    u64::from_le_bytes(*time).saturating_add_signed(ahead_ms)
                });
                *time = then_ms.min(now_ms).to_le_bytes();
            }
        });
    }

    /// Converts the times of its messages from steady time to queue time.
    pub(crate) fn convert_times(&mut self, clock: &crate::QueueClock) {
        if clock.shift_ms != 0 {
            self.each_message(|head| {
                if let Some(time) = head.last_chunk_mut::<8>() {
                    *time = clock.to_queue(u64::from_le_bytes(*time)).to_le_bytes();
                }
            });
        }
    }

    /// Makes the queues that `is_meant` accepts refuse those of its messages for which they would
    /// drop or dead-letter any. Needs cluster version 11.
    pub fn make_refusable(&mut self, is_meant: impl Fn(QueueId) -> bool) {
        for slot in self.slots.iter_mut().filter(|slot| is_meant(slot.queue)) {
            slot.seq_first = REFUSABLE;
        }
    }

    /// Flags all messages as possible duplicates, so that they count as redelivered.
    pub fn may_be_again(&mut self) {
        self.each_message(|head| head[1] |= FLAG_AGAIN);
    }

    /// Sets [`Message::deaths`](crate::Message::deaths) of all its messages.
    pub fn set_deaths(&mut self, deaths: u8) {
        self.each_message(|head| head[19] = deaths);
    }

    /// Marks all its messages as coming from a queue. A target that passes one on does not report it
    /// as refused.
    pub fn set_hand_on(&mut self, hand_on: HandOn) {
        self.each_message(|head| head[1] = head[1] & !FLAGS_HAND_ON | hand_on as u8);
    }

    /// The mark of [`EntryBuilder::set_hand_on`].
    pub(crate) fn hand_on(&self) -> Option<HandOn> {
        HandOn::of(*self.buf.get(HEADER + 1)?)
    }

    /// Whether its messages are dead letters.
    pub(crate) fn has_deaths(&self) -> bool {
        let head = self.buf.get(HEADER..HEADER + MESSAGE_HEADER);
        head.is_some_and(|head| head[0] == KIND_ENQUEUE && head[19] > 0)
    }

    /// Records which messages are passed on, as the last step of admission. `passed_on` has their
    /// ops and slots, sorted.
    ///
    /// A message of another queue keeps its [`HandOn`] only if it is among them. Any other message
    /// among them gets one more slot, a refused one, from which every release reads the nack.
    #[cold]
    pub(crate) fn record_passed_on(&mut self, passed_on: &[(u32, usize)]) {
        self.insert_omitted();
        let is_passed_on = |op: u32| passed_on.binary_search_by_key(&op, |it| it.0).is_ok();
        let has_source = self.hand_on().is_some();
        let mut nacked = Vec::new();
        let mut at = HEADER;
        for op in 0..self.ops {
            let Some(length) = u32_at(&self.buf, at + 4) else {
                break;
            };
            match (has_source, is_passed_on(op)) {
                (true, false) => self.buf[at + 1] &= !FLAGS_HAND_ON,
                (false, true) => nacked.push(at..at + length as usize),
                _ => {}
            }
            at += length as usize;
        }
        if nacked.is_empty() {
            return;
        }
        let capacity = self.buf.len() + 8 * nacked.len() + self.tail_bytes();
        let old = std::mem::replace(&mut self.buf, Vec::with_capacity(capacity));
        let mut copied = 0;
        for range in nacked {
            self.buf.extend_from_slice(&old[copied..range.start]);
            copied = range.end;
            self.copy_with_refusal(&old[range]);
        }
        self.buf.extend_from_slice(&old[copied..]);
        self.open_settle = None;
    }

    /// Appends a valid Enqueue op with a further slot that is refused.
    fn copy_with_refusal(&mut self, op: &[u8]) {
        let (at, slots) = (self.buf.len(), u16_at(op, 2).unwrap_or(0));
        let (head, content) = op.split_at(MESSAGE_HEADER + 2 * usize::from(slots));
        let length = |at| u32_at(op, at).unwrap_or(0) as usize;
        let content_len = usize::from(op[16]) + usize::from(op[17]) + length(8) + length(12);
        self.buf.extend_from_slice(head);
        if let Some(slots) = slots.checked_add(1) {
            self.buf[at + 2..at + 4].copy_from_slice(&slots.to_le_bytes());
            self.buf.extend_from_slice(&REFUSED.to_le_bytes());
        }
        self.buf.extend_from_slice(&content[..content_len]);
        self.end(at);
    }

    /// Adds the dead-letter marks of the entry's own messages that `queue` passes on.
    pub(crate) fn mark_passed_on(&mut self, queue: QueueId, marks: &[(Seq, u32)]) {
        // The marks of transient messages need no journal.
        let durable = self.durable;
        self.returned(queue, marks);
        self.durable = durable;
    }

    /// Calls `change` on the header of each enqueued message.
    fn each_message(&mut self, mut change: impl FnMut(&mut [u8; MESSAGE_HEADER])) {
        let mut at = HEADER;
        for _ in 0..self.ops {
            let Some(length) = u32_at(&self.buf, at + 4) else {
                return;
            };
            let head = self.buf.get_mut(at..).and_then(|op| op.first_chunk_mut());
            if let Some(head) =
                head.filter(|head: &&mut [u8; MESSAGE_HEADER]| chunk::enqueues(head[0]))
            {
                change(head);
            }
            at += length as usize;
        }
    }
}
