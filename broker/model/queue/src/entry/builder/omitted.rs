//! Admits a large message without a copy of its content.
//!
//! Admission changes only the header and the slots of a message. The content therefore stays in the
//! session's buffer until it is copied into the Raft entry.

use std::sync::Arc;

use bytes::Bytes;

use super::EntryBuilder;
use crate::entry::{EntryBuf, EntryError, HEADER, MESSAGE_HEADER, pad8, u16_at, u32_at};

/// The content of a smaller entry is copied.
const ENTRY_BYTES_MIN: usize = 16 << 10;
/// The offsets in an entry of the table's offset, and of the first op's length.
const TABLE_AT: usize = 8;
const LENGTH_AT: usize = HEADER + 4;

/// Adds the size of `omitted` to the `u32` at `at`.
pub(super) fn lengthen(buf: &mut [u8], at: usize, omitted: &[u8]) {
    let sum = u32_at(buf, at).unwrap_or(0) + omitted.len() as u32;
    buf[at..at + 4].copy_from_slice(&sum.to_le_bytes());
}

fn first_op_end(entry: &[u8]) -> usize {
    HEADER + u32_at(entry, LENGTH_AT).unwrap_or(0) as usize
}

/// Appends `entry` to `out`, with `omitted` at the end of its first op.
fn join(entry: &[u8], omitted: &[u8], out: &mut Vec<u8>) {
    let (start, (before, after)) = (out.len(), entry.split_at(first_op_end(entry)));
    out.reserve(entry.len() + omitted.len());
    for part in [before, omitted, after] {
        out.extend_from_slice(part);
    }
    lengthen(out, start + LENGTH_AT, omitted);
}

impl EntryBuilder {
    /// Whether [`EntryBuilder::reopen_shared`] copies only the header of this entry's message.
    pub fn is_one_large_message(entry: &[u8]) -> bool {
        entry.len() >= ENTRY_BYTES_MIN && u32_at(entry, 4) == Some(1)
    }

    /// Like [`EntryBuilder::reopen`], for bytes that the session keeps. The caller adds no message.
    ///
    /// # Errors
    /// As [`EntryBuilder::reopen`].
    pub fn reopen_shared(entry: Bytes) -> Result<EntryBuilder, EntryError> {
        if !Self::is_one_large_message(&entry) {
            return Self::reopen(entry.into());
        }
        let slots = usize::from(u16_at(&entry, HEADER + 2).unwrap_or(0));
        let length = pad8(MESSAGE_HEADER + 2 * slots);
        let head = |checked: Arc<EntryBuf>| checked[..HEADER + length].to_vec();
        let mut builder = Self::reopen_with(EntryBuf::shared(entry.clone()), head)?;
        builder.buf[LENGTH_AT..LENGTH_AT + 4].copy_from_slice(&(length as u32).to_le_bytes());
        builder.omitted = Some(entry.slice(HEADER + length..first_op_end(&entry)));
        Ok(builder)
    }

    #[inline]
    pub(super) fn omitted(&self) -> &[u8] {
        self.omitted.as_deref().unwrap_or_default()
    }

    /// Makes the buffer complete.
    pub(super) fn insert_omitted(&mut self) {
        if let Some(omitted) = self.omitted.take() {
            join(&std::mem::take(&mut self.buf), &omitted, &mut self.buf);
        }
    }

    /// Appends the bytes that [`EntryBuilder::finish`] would return.
    pub(crate) fn finish_into(mut self, out: &mut Vec<u8>) {
        let start = out.len();
        self.complete();
        let Some(omitted) = self.omitted else {
            return out.extend_from_slice(&self.buf);
        };
        join(&self.buf, &omitted, out);
        lengthen(out, start + TABLE_AT, &omitted);
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::QueueId;

    use super::*;
    use crate::entry::BatchBuilder;
    use crate::{NewMessage, SessionId};

    fn sent(queues: &[QueueId]) -> Bytes {
        let body: Vec<u8> = (0..20_001).map(|at| (at % 251) as u8).collect();
        let message = NewMessage {
            exchange: b"e",
            routing_key: b"key",
            properties: &[0, 0],
            body: &[&body],
            persistent: true,
            expiration_ms: None,
            priority: 0,
            time_ms: 1,
        };
        let mut entry = EntryBuilder::default();
        entry.enqueue(queues, &message, true);
        entry.finish(None).to_bytes()
    }

    #[test]
    fn admission_without_the_content_gives_the_same_batch() {
        for (count, passes_on) in (1..=5).flat_map(|count| [(count, false), (count, true)]) {
            let sent = sent(&[1, 2, 3, 4, 5].map(QueueId)[..count]);
            let mut whole = EntryBuilder::reopen(sent.to_vec()).unwrap();
            let mut shared = EntryBuilder::reopen_shared(sent).unwrap();
            assert!(shared.buf.len() <= 64 && shared.len() == whole.len());
            for entry in [&mut whole, &mut shared] {
                entry.date(9);
                entry.refuse_where(|_, _, slot, _| slot == 1);
                if passes_on {
                    entry.record_passed_on(&[(0, 0)]);
                }
                entry.ttl(QueueId(1), 1, Some(5));
            }
            let [mut expected, mut batch] = [(); 2].map(|()| BatchBuilder::default());
            expected.entry(SessionId::FILLER, 1, &whole.finish(None));
            batch.admitted(SessionId::FILLER, 1, shared);
            assert!(batch.finish(None) == expected.finish(None));
        }
    }

    #[test]
    fn malformed_entry_is_refused_as_a_copied_one_is() {
        let sent = sent(&[QueueId(1)]);
        for at in 0..64 {
            let mut bytes = sent.to_vec();
            bytes[at] ^= 0xf8;
            let finish = |entry: EntryBuilder| entry.finish(None).to_vec();
            let shared = EntryBuilder::reopen_shared(bytes.clone().into());
            assert!(shared.ok().map(finish) == EntryBuilder::reopen(bytes).ok().map(finish));
        }
    }
}
