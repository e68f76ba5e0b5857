//! The pieces that were read recently or ahead of a consumer.
//!
//! Records never change and locations are never reused, so a piece cannot become stale.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use leveret_bytes::{Location, QueueId};
use leveret_queue::memory::{Area, Charge};
use rustc_hash::FxHashMap;

use super::piece::Piece;

/// Bytes of pieces that have been used. The levels of a priority queue return to the same records.
const USED_BYTES_MAX: usize = 8 << 20;
/// Bytes of pieces that were read ahead and have not been used, for all queues.
const AHEAD_BYTES_MAX: usize = 16 << 20;
/// The same for one queue.
const QUEUE_AHEAD_BYTES_MAX: usize = 2 << 20;
/// All three limits are divided by this while memory is tight.
const TIGHT_DIVISOR: usize = 8;

pub(super) type Key = (QueueId, Location);

struct Cached {
    piece: Arc<Piece>,
    /// It was read ahead and has not been used.
    is_ahead: bool,
    /// It was inserted or used since the last sweep.
    is_recent: bool,
    charge: usize,
}

/// Pieces by queue and start.
pub(super) struct Cache {
    pieces: BTreeMap<Key, Cached>,
    /// The used pieces, in the order of their first use.
    used: VecDeque<Key>,
    used_bytes: usize,
    ahead_bytes: usize,
    ahead_by_queue: FxHashMap<QueueId, usize>,
    charge: Charge,
    pub is_tight: bool,
}

impl Default for Cache {
    fn default() -> Cache {
        Cache {
            pieces: BTreeMap::new(),
            used: VecDeque::new(),
            used_bytes: 0,
            ahead_bytes: 0,
            ahead_by_queue: FxHashMap::default(),
            charge: Charge::new(Area::ReadAhead, 0),
            is_tight: false,
        }
    }
}

impl Cache {
    fn limit(&self, bytes: usize) -> usize {
        if self.is_tight {
            bytes / TIGHT_DIVISOR
        } else {
            bytes
        }
    }

    /// Whether a sweep has nothing to do.
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.used.is_empty()
    }

    /// Whether more may be read ahead for a queue.
    pub fn has_room_ahead(&self, queue: QueueId) -> bool {
        let own = self.ahead_by_queue.get(&queue).copied().unwrap_or(0);
        own < self.limit(QUEUE_AHEAD_BYTES_MAX) && self.ahead_bytes < self.limit(AHEAD_BYTES_MAX)
    }

    /// The piece that covers the record at `position`. Read-ahead passes `is_use = false`.
    pub fn get(&mut self, queue: QueueId, position: Location, is_use: bool) -> Option<Arc<Piece>> {
        let (&key, cached) = self.pieces.range_mut(..=(queue, position)).next_back()?;
        if key.0 != queue || position >= cached.piece.next {
            return None;
        }
        cached.is_recent = true;
        let piece = Arc::clone(&cached.piece);
        if is_use && cached.is_ahead {
            self.insert(queue, Arc::clone(&piece), false);
        }
        Some(piece)
    }

    /// Adds a piece, and evicts the oldest used ones that exceed their limit. The newest one stays
    /// unless it exceeds the limit for ample memory by itself.
    pub fn insert(&mut self, queue: QueueId, piece: Arc<Piece>, is_ahead: bool) {
        let (key, charge) = ((queue, piece.from), piece.bytes());
        self.remove(key);
        if is_ahead {
            self.ahead_bytes += charge;
            *self.ahead_by_queue.entry(queue).or_default() += charge;
        } else if charge <= USED_BYTES_MAX {
            while self.used_bytes + charge > self.limit(USED_BYTES_MAX)
                && let Some(oldest) = self.used.pop_front()
            {
                if self.pieces.get(&oldest).is_some_and(|old| !old.is_ahead) {
                    self.remove(oldest);
                }
            }
            self.used_bytes += charge;
            self.used.push_back(key);
        } else {
            return;
        }
        let cached = Cached {
            piece,
            is_ahead,
            is_recent: true,
            charge,
        };
        self.pieces.insert(key, cached);
        self.charge.set(self.used_bytes + self.ahead_bytes);
    }

    /// Removes the unused pieces that lie within `passed`. Their queue has read those records itself.
    pub fn remove_passed(&mut self, queue: QueueId, passed: Range<Location>) {
        let within = self
            .pieces
            .range((queue, passed.start)..(queue, passed.end));
        let unused =
            within.filter(|(_, cached)| cached.is_ahead && cached.piece.next <= passed.end);
        for key in unused.map(|(key, _)| *key).collect::<Vec<Key>>() {
            self.remove(key);
        }
    }

    pub fn remove(&mut self, key: Key) {
        let Some(cached) = self.pieces.remove(&key) else {
            return;
        };
        if !cached.is_ahead {
            self.used_bytes -= cached.charge;
        } else if let Some(own) = self.ahead_by_queue.get_mut(&key.0) {
            self.ahead_bytes -= cached.charge;
            *own -= cached.charge;
            if *own == 0 {
                self.ahead_by_queue.remove(&key.0);
            }
        }
        self.charge.set(self.used_bytes + self.ahead_bytes);
    }

    /// Removes the pieces that were not touched since the last sweep.
    pub fn sweep(&mut self) {
        let mut old = Vec::new();
        for (key, cached) in &mut self.pieces {
            if !std::mem::take(&mut cached.is_recent) {
                old.push(*key);
            }
        }
        old.into_iter().for_each(|key| self.remove(key));
        self.used.retain(|key| self.pieces.contains_key(key));
        self.used.shrink_to_fit();
    }
}
