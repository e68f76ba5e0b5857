//! The messages of a snapshot that have no good copy on any member.
//!
//! Only a committed entry removes them, and the majority for that commit may need the snapshot. The
//! snapshot therefore lists their numbers, and the receiver holds them as unreadable messages.
//!
//! A chunk is `upper bound on the body bytes u32`, then `queue u64 | number u64` for each message.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::{BufMut, BytesMut};
use leveret_body_store::damage::Unreadable;
use leveret_body_store::live::Reference;
use leveret_bytes::{ByteReader, Invalid, QueueId};
use leveret_queue::{QueueState, Seq};

/// Limit on the messages of one chunk.
const CHUNK_MESSAGES_MAX: usize = 4096;

/// The messages without a good copy, by the segment in which they are damaged.
pub(crate) type LostBySegment = BTreeMap<u32, Vec<Unreadable>>;

/// Messages to list in a snapshot.
#[derive(Default)]
pub(super) struct Lost {
    ranges: VecDeque<(QueueId, Range<Seq>)>,
    /// An upper bound on their body bytes.
    bytes_max: u32,
}

impl Lost {
    /// The messages of `known` that `queues`, which is sorted by id, still has in `segment`.
    pub(super) fn new(
        known: &LostBySegment,
        segment: u32,
        queues: &[(QueueId, QueueState)],
    ) -> Lost {
        let mut lost = Lost::default();
        for Unreadable {
            queue,
            seqs,
            bytes_max,
        } in known.get(&segment).into_iter().flatten()
        {
            let at = queues.binary_search_by_key(queue, |(id, _)| *id);
            for level in at.iter().flat_map(|at| &queues[*at].1.levels) {
                let mut from = seqs.start;
                while let Some(run) = level.first_in(from, seqs.end) {
                    from = run.end();
                    if run.location.segment() == segment {
                        lost.ranges.push_back((*queue, run.first..from));
                        lost.bytes_max = *bytes_max;
                    }
                }
            }
        }
        lost
    }

    pub(super) fn count(&self) -> u64 {
        self.ranges
            .iter()
            .map(|(_, seqs)| seqs.end - seqs.start)
            .sum()
    }

    pub(super) fn append(&mut self, other: Lost) {
        self.ranges.extend(other.ranges);
        self.bytes_max = self.bytes_max.saturating_add(other.bytes_max);
    }

    /// Moves the messages of one chunk to `out`, and returns whether there were any.
    pub(super) fn encode_next(&mut self, out: &mut BytesMut) -> bool {
        let has_messages = !self.ranges.is_empty();
        out.put_u32_le(self.bytes_max);
        for _ in 0..CHUNK_MESSAGES_MAX {
            let Some((queue, seqs)) = self.ranges.front_mut() else {
                break;
            };
            out.put_u64_le(queue.0);
            out.put_u64_le(seqs.start);
            seqs.start += 1;
            if seqs.is_empty() {
                self.ranges.pop_front();
            }
        }
        has_messages
    }
}

/// Decodes the output of [`Lost::encode_next`].
pub(super) fn decode(bytes: &[u8]) -> Result<(u32, Vec<Reference>), Invalid> {
    let mut input = ByteReader::new(bytes);
    let (bytes_max, mut references) = (input.u32()?, Vec::new());
    while !input.is_empty() {
        references.push((QueueId(input.u64()?), input.u64()?));
    }
    Ok((bytes_max, references))
}
