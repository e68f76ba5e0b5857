//! The states of restored messages. Needs cluster version 8.
//!
//! Return ops with one item each follow the Enqueue op of their message, so a message and its state
//! are stored together or not at all. Admission writes the message's sequence number into them. The
//! number stays 0, which no message has, if the queue does not take the message.

use leveret_bytes::{ByteReader, QueueId};

use super::EntryBuilder;
use crate::amendment::Amendment;
use crate::dedup::KeyCheck;
use crate::delay::RETRY_TIME;
use crate::entry::keys::NO_MESSAGE;
use crate::entry::{
    HAS_STATES, HEADER, KIND_ENQUEUE, KIND_RETURN, MESSAGE_HEADER, RESTORES, u16_at, u32_at, u64_at,
};
use crate::handover::{Notes, records};
use crate::message_state::{MessageState, Standing};
use crate::queue::stream::number_after_loss;
use crate::streams::tracking::Change;
use crate::{NewMessage, Seq};

/// The offsets of a Return op's slot and first sequence number, and of an Enqueue op's deaths.
const SLOT_AT: usize = 8;
const SEQ_AT: usize = 16;
const DEATHS_AT: usize = 19;

impl MessageState {
    /// Like [`EntryBuilder::restore`], for a message that has this state in all its queues. A retry
    /// counts from the message's time. `add_keys` must add the message's key checks.
    #[must_use]
    pub fn restore(
        &self,
        entry: &mut EntryBuilder,
        positions: &[(QueueId, u64)],
        message: &NewMessage<'_>,
        redelivered: bool,
        add_keys: impl FnOnce(&mut EntryBuilder),
    ) -> bool {
        let MessageState {
            standing,
            failures,
            requeues,
            deaths,
        } = *self;
        let at = entry.buf.len();
        if !entry.restore(positions, message, redelivered) {
            return false;
        }
        add_keys(entry);
        entry.buf[at + DEATHS_AT] = deaths;
        let (count, retry_ms) = match standing {
            Standing::Deliverable { returns, retry_ms } => (returns, retry_ms),
            Standing::DeadLetter { mark, hand_on } => {
                entry.buf[at + 1] |= hand_on;
                (mark, 0)
            }
        };
        let due_s = message.time_ms.saturating_add(retry_ms).div_ceil(1000);
        let mut amendment = Amendment::default();
        (amendment.failures, amendment.requeues) = (failures, requeues);
        let ops = entry.ops;
        for &(queue, _) in positions {
            if count > 0 {
                entry.returned(queue, &[(0, count)]);
            }
            if retry_ms > 0 {
                entry.returned(
                    queue,
                    &[(RETRY_TIME, u32::try_from(due_s).unwrap_or(u32::MAX))],
                );
            }
            if amendment != Amendment::default() {
                entry.amended(queue, 0, amendment);
            }
        }
        if entry.ops > ops {
            entry.buf[1] |= HAS_STATES;
        }
        true
    }
}

impl EntryBuilder {
    /// An entry that gives a queue the tokens in a piece of a backup. Returns `None` if that is
    /// malformed.
    pub fn restore_rates(queue: QueueId, piece: &[u8]) -> Option<EntryBuilder> {
        let mut entry = EntryBuilder::without_messages();
        for checked in Notes::decode(&mut ByteReader::new(piece))
            .ok()?
            .backup_pieces()
        {
            entry.notes(queue, &checked);
        }
        Some(entry)
    }

    /// An entry with which a restored stream skips the offsets that its original may have used after
    /// the backup. `now_ms` is the Unix time.
    pub fn skip_lost_offsets(stream: QueueId, next_offset: u64, now_ms: u64) -> EntryBuilder {
        let floor = number_after_loss(next_offset.saturating_add(1), now_ms);
        let mut entry = EntryBuilder::without_messages();
        entry.notes(stream, &records::tracking(Change::Floor(floor)));
        entry
    }

    /// An entry that gives a queue the deduplication keys of messages that had left it before its
    /// backup. The queue must not be a stream, because each key uses up a sequence number.
    pub fn restore_keys(queue: QueueId, checks: &[KeyCheck]) -> EntryBuilder {
        let mut entry = EntryBuilder::without_messages();
        checks
            .iter()
            .for_each(|check| entry.check_key(queue, check, true));
        for (record, number) in entry.keys.iter_mut().zip(NO_MESSAGE..) {
            record.number = number;
        }
        entry
    }

    /// An entry of a restore with a message for no queue, because sessions send only publishes.
    fn without_messages() -> EntryBuilder {
        let placeholder = NewMessage {
            exchange: &[],
            routing_key: &[],
            properties: &[0, 0],
            body: &[],
            persistent: true,
            expiration_ms: None,
            priority: 0,
            time_ms: 0,
        };
        let mut entry = EntryBuilder::default();
        entry.enqueue(&[], &placeholder, true);
        entry.buf[1] |= RESTORES | HAS_STATES;
        entry
    }

    pub(crate) fn has_states(&self) -> bool {
        self.buf[1] & HAS_STATES != 0
    }

    /// Writes the sequence numbers of the admitted messages into their states.
    #[cold]
    pub(crate) fn number_states(&mut self) -> Option<()> {
        // For each slot: the next sequence number, and the last Enqueue op that has used one.
        let mut slots: Vec<(Seq, usize)> =
            self.slots.iter().map(|slot| (slot.seq_first, 0)).collect();
        let (mut at, mut message_at) = (HEADER, usize::MAX);
        for _ in 0..self.ops {
            let length = u32_at(&self.buf, at + 4)? as usize;
            let op = self.buf.get_mut(at..at + length)?;
            if op.first() == Some(&KIND_ENQUEUE) {
                message_at = at;
                for target in 0..usize::from(u16_at(op, 2)?) {
                    let slot = u16_at(op, MESSAGE_HEADER + 2 * target)?;
                    if let Some(slot) = slots.get_mut(usize::from(slot)) {
                        *slot = (slot.0.saturating_add(1), at);
                    }
                }
            } else if op.first() == Some(&KIND_RETURN) {
                let (next, last_at) = *slots.get(usize::from(u16_at(op, SLOT_AT)?))?;
                let seq = if last_at == message_at { next - 1 } else { 0 };
                let key = u64_at(op, SEQ_AT)? & RETRY_TIME | seq;
                op[SEQ_AT..SEQ_AT + 8].copy_from_slice(&key.to_le_bytes());
            }
            at += length;
        }
        Some(())
    }
}
