//! The state of a captured queue that a restore cannot compute from its messages.

use std::ops::Range;

use super::{Piece, QueueCapture};
use crate::Seq;
use crate::dedup::{Key, Scope};

impl QueueCapture {
    /// The keys of the messages that have left a queue, each with its scope and the queue time at
    /// which it expires. The keys of one scope are consecutive, and the oldest is first. A stream
    /// has none.
    pub fn consumed_keys(&self) -> impl Iterator<Item = (Scope, Key, u64)> {
        let mut live: Vec<Range<Seq>> = Vec::new();
        let has_keys = !self.is_stream && self.keys.lasting().next().is_some();
        for level in self.levels.iter().filter(|_| has_keys) {
            live.extend(level.runs.ranges());
            live.extend(level.pieces.iter().map(|(piece, _)| match piece {
                Piece::Disk(run) => run.first..run.end(),
                Piece::Memory(seq, _) => *seq..seq + 1,
            }));
        }
        live.sort_unstable_by_key(|range| range.start);
        self.keys
            .lasting()
            .filter_map(move |(scope, seq, key, expires_ms)| {
                let next = live.get(live.partition_point(|range| range.end <= seq));
                (has_keys && next.is_none_or(|range| seq < range.start))
                    .then_some((scope, key, expires_ms))
            })
    }

    /// The tokens of a queue's delivery rates, in pieces of at most 64 KiB. Most queues have none.
    pub fn rates(&self) -> &[Vec<u8>] {
        &self.rates
    }
}
