//! What consumers have added to a live message of a quorum queue: the number of its failed
//! deliveries, and the annotations of AMQP 1.0's `modified` outcome. Needs cluster version 7.
//!
//! A stored message never changes. Its amendment is replicated beside it, and each delivery or dead
//! letter is a copy of the message that [carries](crate::Message::amendment) the amendment.
//!
//! ```text
//! amendment   := failures u32, length u32, annotations, [requeues u32]
//! annotations := { name length u8, name, value length u32, value }*      names are distinct
//! section     := { queue id u64, sequence number u64, amendment }*       ascending
//! ```
//!
//! From cluster version 8, bit 31 of `length` says that `requeues` follows.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{ByteReader, QueueId};

use crate::entry::EntryError;
use crate::{QueueState, Seq};

/// The limit on the encoded annotations of one message.
pub(crate) const MESSAGE_BYTES_MAX: usize = 32 << 10;
/// The limit on those of one queue, which every replica keeps in memory.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The sequence numbers that one [`Chunk`] covers.
const CHUNK_SEQS: u64 = 1024;
/// Set in the length of the annotations if a number of requeues follows them.
const HAS_REQUEUES: u32 = 1 << 31;

/// The amendment of one message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amendment<'a> {
    /// The deliveries from this queue that have failed.
    pub failures: u32,
    /// The requeues that the delivery count omits, in a queue with the rules of RabbitMQ 4.3.
    pub(crate) requeues: u32,
    annotations: &'a [u8],
}

impl<'a> Amendment<'a> {
    /// The name and the value of each annotation. The queue does not interpret a value.
    pub fn annotations(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        pairs(self.annotations)
    }

    pub(crate) fn read(input: &mut ByteReader<'a>) -> Option<Amendment<'a>> {
        let (failures, length) = (input.u32().ok()?, input.u32().ok()?);
        let annotations = input.bytes((length & !HAS_REQUEUES) as usize).ok()?;
        let requeues = match length & HAS_REQUEUES {
            0 => 0,
            _ => input.u32().ok().filter(|count| *count > 0)?,
        };
        Some(Amendment {
            failures,
            requeues,
            annotations,
        })
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.failures.to_le_bytes());
        let flag = if self.requeues > 0 { HAS_REQUEUES } else { 0 };
        out.extend_from_slice(&(self.annotations.len() as u32 | flag).to_le_bytes());
        out.extend_from_slice(self.annotations);
        if self.requeues > 0 {
            out.extend_from_slice(&self.requeues.to_le_bytes());
        }
    }
}

/// Appends an annotation for [`crate::Machine::annotate`], unless its name exceeds 255 bytes.
pub fn put_annotation(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    if let (Ok(name_len), Ok(value_len)) = (u8::try_from(name.len()), u32::try_from(value.len())) {
        out.push(name_len);
        out.extend_from_slice(name);
        out.extend_from_slice(&value_len.to_le_bytes());
        out.extend_from_slice(value);
    }
}

fn pairs(annotations: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut input = ByteReader::new(annotations);
    std::iter::from_fn(move || {
        let length = input.u8().ok()?;
        let name = input.bytes(length.into()).ok()?;
        let length = input.u32().ok()?;
        Some((name, input.bytes(length as usize).ok()?))
    })
}

/// The amendments of neighbouring messages.
#[derive(Clone, Debug, Default)]
struct Chunk {
    /// The failures, the requeues and the annotations of each message.
    messages: BTreeMap<Seq, (u32, u32, Bytes)>,
    /// The size of its annotations.
    bytes: usize,
}

/// The amendments of one queue. Backups and checkpoints clone them under the group's lock, so a
/// clone shares the chunks, and a later change copies only its own chunk.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueAmendments {
    /// The chunks that are not empty, by sequence number divided by [`CHUNK_SEQS`].
    chunks: BTreeMap<u64, Arc<Chunk>>,
    /// The size of all annotations.
    bytes: usize,
}

impl QueueAmendments {
    pub fn get(&self, seq: Seq) -> Option<Amendment<'_>> {
        let chunk = self.chunks.get(&(seq / CHUNK_SEQS))?;
        let (failures, requeues, annotations) = chunk.messages.get(&seq)?;
        Some(Amendment {
            failures: *failures,
            requeues: *requeues,
            annotations,
        })
    }

    /// A message's amendment without its failures, if it has annotations.
    pub fn annotations_of(&self, seq: Seq) -> Option<Amendment<'_>> {
        let annotations = self.get(seq)?.annotations;
        (!annotations.is_empty()).then_some(Amendment {
            failures: 0,
            requeues: 0,
            annotations,
        })
    }

    fn iter(&self) -> impl Iterator<Item = (&Seq, &(u32, u32, Bytes))> {
        self.chunks.values().flat_map(|chunk| &chunk.messages)
    }

    /// The size of the annotations of the messages from `from` on. Visits only earlier amendments,
    /// and at most one chunk of those one by one.
    pub fn bytes_from(&self, from: Seq) -> u64 {
        let key = from / CHUNK_SEQS;
        let whole = self.chunks.range(..key).map(|(_, chunk)| chunk.bytes);
        let split = self.chunks.get(&key).into_iter();
        let split = split.flat_map(|chunk| chunk.messages.range(..from));
        let earlier = whole.chain(split.map(|(_, (.., annotations))| annotations.len()));
        (self.bytes - earlier.sum::<usize>()) as u64
    }

    fn chunk_mut(&mut self, seq: Seq) -> &mut Chunk {
        Arc::make_mut(self.chunks.entry(seq / CHUNK_SEQS).or_default())
    }

    pub fn set(&mut self, seq: Seq, amendment: Amendment<'_>) {
        let annotations = Bytes::copy_from_slice(amendment.annotations);
        let added = annotations.len();
        let chunk = self.chunk_mut(seq);
        let value = (amendment.failures, amendment.requeues, annotations);
        let replaced = chunk.messages.insert(seq, value);
        let removed = replaced.map_or(0, |(.., annotations)| annotations.len());
        chunk.bytes = chunk.bytes + added - removed;
        self.bytes = self.bytes + added - removed;
    }

    pub fn count_failure(&mut self, seq: Seq) {
        let (failures, ..) = self.chunk_mut(seq).messages.entry(seq).or_default();
        *failures = failures.saturating_add(1);
    }

    pub fn count_requeue(&mut self, seq: Seq) {
        let (_, requeues, _) = self.chunk_mut(seq).messages.entry(seq).or_default();
        *requeues = requeues.saturating_add(1);
    }

    /// Adds annotations, which replace those of the same names. Beyond a limit it changes nothing,
    /// and returns `false`.
    pub fn annotate(&mut self, seq: Seq, added: &[u8]) -> bool {
        let before = self.get(seq).unwrap_or_default();
        let merged: BTreeMap<_, _> = before.annotations().chain(pairs(added)).collect();
        let mut annotations = Vec::new();
        for (name, value) in merged {
            put_annotation(&mut annotations, name, value);
        }
        let total = self.bytes - before.annotations.len() + annotations.len();
        let fits = annotations.len() <= MESSAGE_BYTES_MAX && total <= QUEUE_BYTES_MAX;
        if fits {
            let amendment = Amendment {
                failures: before.failures,
                requeues: before.requeues,
                annotations: &annotations,
            };
            self.set(seq, amendment);
        }
        fits
    }

    /// Removes the amendments of messages that have left. Returns whether none is left.
    pub fn remove(&mut self, seqs: Range<Seq>) -> bool {
        let mut keys = seqs.start / CHUNK_SEQS..seqs.end.div_ceil(CHUNK_SEQS);
        while let Some((&key, chunk)) = self.chunks.range_mut(keys.clone()).next() {
            while let Some((&seq, (.., annotations))) = chunk.messages.range(seqs.clone()).next() {
                let removed = annotations.len();
                let chunk = Arc::make_mut(chunk);
                chunk.messages.remove(&seq);
                chunk.bytes -= removed;
                self.bytes -= removed;
            }
            if chunk.messages.is_empty() {
                self.chunks.remove(&key);
            }
            keys.start = key + 1;
        }
        self.chunks.is_empty()
    }

    /// The amendments of the messages that are live, if there are any.
    pub fn only(&self, is_live: impl Fn(Seq) -> bool) -> Option<Box<QueueAmendments>> {
        let mut kept = self.clone();
        for (&seq, _) in self.iter().filter(|(seq, _)| !is_live(**seq)) {
            kept.remove(seq..seq.saturating_add(1));
        }
        (!kept.chunks.is_empty()).then(|| Box::new(kept))
    }
}

/// The amendments of a group's queues, as a replica or a checkpoint has them.
#[derive(Clone, Debug, Default)]
pub struct Amendments(pub(crate) BTreeMap<QueueId, Box<QueueAmendments>>);

impl Amendments {
    pub(crate) fn set(&mut self, queue: QueueId, seq: Seq, amendment: Amendment<'_>) {
        self.0.entry(queue).or_default().set(seq, amendment);
    }

    #[inline]
    pub(crate) fn remove(&mut self, queue: QueueId, seqs: Range<Seq>) {
        if self.0.get_mut(&queue).is_some_and(|it| it.remove(seqs)) {
            self.0.remove(&queue);
        }
    }

    /// The amendments of the messages that a queue's state has.
    pub(crate) fn live(&self, queue: QueueId, state: &QueueState) -> Option<Box<QueueAmendments>> {
        self.0.get(&queue)?.only(|seq| state.contains(seq))
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for (queue, all) in &self.0 {
            for (seq, (failures, requeues, annotations)) in all.iter() {
                out.extend_from_slice(&queue.to_le_bytes());
                out.extend_from_slice(&seq.to_le_bytes());
                let amendment = Amendment {
                    failures: *failures,
                    requeues: *requeues,
                    annotations,
                };
                amendment.encode(out);
            }
        }
    }

    pub(crate) fn decode(input: &mut ByteReader<'_>) -> Result<Amendments, EntryError> {
        let (mut all, mut last) = (Amendments::default(), None);
        while !input.is_empty() {
            let key = (QueueId(input.u64()?), input.u64()?);
            match Amendment::read(input).filter(|_| last.replace(key) < Some(key)) {
                Some(amendment) => all.set(key.0, key.1, amendment),
                None => return input.malformed(),
            }
        }
        Ok(all)
    }

    pub(crate) fn digest_words(&self, put: &mut impl FnMut(u64)) {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        for word in bytes.chunks(size_of::<u64>()) {
            put(word.iter().fold(0, |sum, it| sum << 8 | u64::from(*it)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANNOTATION: &[u8] = b"\x01a\x01\0\0\0b";

    fn annotated(seqs: Range<Seq>) -> QueueAmendments {
        let mut all = QueueAmendments::default();
        seqs.for_each(|seq| assert!(all.annotate(seq, ANNOTATION)));
        all
    }

    #[test]
    fn change_after_a_clone_copies_one_chunk_and_leaves_the_clone_alone() {
        let mut all = annotated(1..5 * CHUNK_SEQS);
        let captured = all.clone();
        all.count_failure(1);
        all.remove(2..CHUNK_SEQS);
        let copied = all.chunks.values().filter(|it| Arc::strong_count(it) == 1);
        assert_eq!(copied.count(), 1);
        let failures = |of: &QueueAmendments| [1, 2].map(|seq| of.get(seq).map(|it| it.failures));
        assert_eq!(failures(&all), [Some(1), None]);
        assert_eq!(failures(&captured), [Some(0), Some(0)]);
    }

    #[test]
    fn earlier_amendments_do_not_hide_the_annotations_that_count() {
        let end = 3 * CHUNK_SEQS;
        let mut all = annotated(1..end);
        assert!(all.annotate(1, ANNOTATION));
        all.remove(2..5);
        for from in [5, CHUNK_SEQS, CHUNK_SEQS + 7, end] {
            assert_eq!(all.bytes_from(from), (end - from) * ANNOTATION.len() as u64);
        }
    }

    #[test]
    fn removal_spans_chunks() {
        let last = 3 * CHUNK_SEQS + 1;
        let mut all = annotated(1..last + 1);
        assert!(!all.remove(2..last));
        assert_eq!(Vec::from_iter(all.iter().map(|it| *it.0)), [1, last]);
        assert_eq!(all.only(|seq| seq == last).unwrap().bytes, ANNOTATION.len());
        assert!(all.remove(0..Seq::MAX) && all.bytes == 0);
    }
}
