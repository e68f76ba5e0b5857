//! The replicated keys of a group's queues, and what an entry does to them.
//!
//! One implementation serves the replicas of a cluster and the replay of a standalone node. Neither
//! looks a key up or reads a clock: the entry says what the leader decided.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use leveret_bytes::{ByteReader, QueueId};

use super::log::{KeyLog, Seen};
use super::{Key, Scope};
use crate::entry::keys::{KeyAction, KeyRecord};
use crate::entry::tracking::PUBLISHES;
use crate::entry::{EntryError, EntryReader, Op};
use crate::{QueueState, RunSet, Seq};

/// The encoded sizes of a set's header and of a key.
const SET_BYTES: usize = 20;
const KEY_BYTES: usize = 32;

/// The keys of a group's queues. A clone shares their memory.
#[derive(Clone, Debug, Default)]
pub struct SeenKeys {
    /// No set is empty.
    sets: BTreeMap<(QueueId, Scope), KeyLog>,
}

fn sets_of(queue: QueueId) -> RangeInclusive<(QueueId, Scope)> {
    (queue, Scope(0))..=(queue, Scope(u64::MAX))
}

impl SeenKeys {
    /// The number of keys.
    pub fn count(&self) -> usize {
        self.sets.values().map(KeyLog::len).sum()
    }

    /// The queues that have keys, ascending.
    pub(crate) fn queues(&self) -> Vec<QueueId> {
        let mut queues: Vec<QueueId> = self.sets.keys().map(|(queue, _)| *queue).collect();
        queues.dedup();
        queues
    }

    pub(super) fn of(&self, queue: QueueId) -> impl Iterator<Item = (Scope, &KeyLog)> {
        let sets = self.sets.range(sets_of(queue));
        sets.map(|((_, scope), log)| (*scope, log))
    }

    /// The scope, sequence number, key and expiry of each key that outlives its message.
    pub(crate) fn lasting(&self) -> impl Iterator<Item = (Scope, Seq, Key, u64)> {
        let sets = self.sets.iter().map(|((_, scope), log)| (*scope, log));
        let sets = sets.filter(|(scope, _)| *scope != Scope::QUEUED && !scope.has_receipts());
        sets.flat_map(|(scope, log)| {
            log.iter()
                .map(move |seen| (scope, seen.seq, seen.key, seen.expires_ms()))
        })
    }

    pub(super) fn set(&mut self, queue: QueueId, scope: Scope, log: KeyLog) {
        if log.is_empty() {
            self.sets.remove(&(queue, scope))
        } else {
            self.sets.insert((queue, scope), log)
        };
    }

    pub(crate) fn remove_queue(&mut self, queue: QueueId) {
        let scopes: Vec<Scope> = self.of(queue).map(|(scope, _)| scope).collect();
        for scope in scopes {
            self.sets.remove(&(queue, scope));
        }
    }

    /// Copies a queue's keys for a replicated group, which journals transient messages too.
    pub(crate) fn adopt(&mut self, queue: QueueId, from: &SeenKeys) {
        let journaled = |seen: &Seen| Seen::new(seen.seq, seen.key, seen.expires_ms(), false);
        for (scope, log) in from.of(queue) {
            self.set(queue, scope, log.iter().map(journaled).collect());
        }
    }

    /// The keys of one queue.
    pub(crate) fn only(&self, queue: QueueId) -> SeenKeys {
        let sets = self
            .of(queue)
            .map(|(scope, log)| ((queue, scope), log.clone()));
        SeenKeys {
            sets: sets.collect(),
        }
    }

    /// Each key with its scope.
    pub(crate) fn words(&self) -> impl Iterator<Item = [u64; 5]> {
        self.sets.iter().flat_map(|((_, scope), log)| {
            log.iter()
                .map(Seen::words)
                .map(move |[seq, expires_ms, low, high]| [scope.0, seq, expires_ms, low, high])
        })
    }

    /// Reads and adds an item of [`SeenKeys::words`].
    pub(crate) fn add_words(
        &mut self,
        queue: QueueId,
        input: &mut ByteReader<'_>,
    ) -> Result<(), EntryError> {
        let (scope, seq, expires_ms) = (Scope(input.u64()?), input.u64()?, input.u64()?);
        let seen = Seen::new(seq, Key([input.u64()?, input.u64()?]), expires_ms, false);
        self.sets.entry((queue, scope)).or_default().push(seen);
        Ok(())
    }

    /// Removes the keys in [`Scope::QUEUED`] whose messages `state` lacks.
    pub(crate) fn keep_live(&mut self, queue: QueueId, state: &QueueState) {
        let Some(log) = self.sets.get(&(queue, Scope::QUEUED)) else {
            return;
        };
        let mut live: Vec<Range<Seq>> = state.levels.iter().flat_map(RunSet::ranges).collect();
        live.sort_unstable_by_key(|range| range.start);
        let is_live = |seen: &Seen| {
            let range = live.get(live.partition_point(|range| range.end <= seen.seq));
            range.is_some_and(|range| range.contains(&seen.seq))
        };
        let kept = log.iter().copied().filter(is_live).collect();
        self.set(queue, Scope::QUEUED, kept);
    }

    /// Whether the original of every duplicate that the entry dropped is here. One is missing if
    /// Raft dropped the proposal that had it.
    pub(crate) fn has_originals(&self, reader: &EntryReader<'_>) -> bool {
        let has_original = |record: KeyRecord| {
            let queue = reader.queue(record.slot);
            let log = queue.and_then(|queue| self.sets.get(&(queue, record.scope)));
            let original = log.and_then(|log| log.get(record.number));
            original.is_some_and(|seen| seen.key == record.key || record.scope.has_floor())
        };
        let mut duplicates = reader.keys().filter(|r| r.action == KeyAction::Duplicate);
        duplicates.all(|record| record.scope == PUBLISHES || has_original(record))
    }

    /// Applies an entry's key records and settles. Call it before the entry is applied to the
    /// queues. `next_seq` returns a queue's next sequence number, or `None` for an unknown queue.
    pub(crate) fn apply(
        &mut self,
        reader: &EntryReader<'_>,
        next_seq: impl Fn(QueueId) -> Option<Seq>,
    ) {
        for record in reader.keys() {
            let Some(queue) = reader.queue(record.slot) else {
                continue;
            };
            // A checkpoint may cover the record already.
            let is_new = next_seq(queue).is_some_and(|next| record.number >= next);
            match record.action {
                KeyAction::Insert if is_new && !record.is_transient => {
                    let log = self.sets.entry((queue, record.scope)).or_default();
                    log.push(Seen::of(&record));
                    log.evict(record.capacity.max(1), |_| {});
                }
                KeyAction::Trim => self.remove(queue, record.scope, 0..record.number),
                KeyAction::Insert | KeyAction::Check | KeyAction::Duplicate => {}
            }
        }
        let has_queued = |(queue, _)| self.sets.contains_key(&(queue, Scope::QUEUED));
        if !self.sets.is_empty() && reader.queues().any(has_queued) {
            self.settle(reader);
        }
    }

    fn settle(&mut self, reader: &EntryReader<'_>) {
        for op in reader.ops().map_while(Result::ok) {
            if let Op::Settle(slot, _) = op.op
                && let Some(queue) = reader.queue(slot)
            {
                for range in op.ranges() {
                    let end = range.first.saturating_add(range.count.into());
                    self.remove(queue, Scope::QUEUED, range.first..end);
                }
            }
        }
    }

    fn remove(&mut self, queue: QueueId, scope: Scope, seqs: Range<Seq>) {
        if let Some(log) = self.sets.get_mut(&(queue, scope)) {
            log.remove(seqs, |_| {});
            if log.is_empty() {
                self.sets.remove(&(queue, scope));
            }
        }
    }

    /// Passes the state to a replica's digest. Without keys it adds nothing.
    pub(crate) fn digest_words(&self, mut put: impl FnMut(u64)) {
        for ((queue, scope), log) in &self.sets {
            let head = [queue.0, scope.0, log.len() as u64];
            let words = head.into_iter().chain(log.iter().flat_map(Seen::words));
            words.for_each(&mut put);
        }
    }

    /// Encodes the keys of journaled messages. Without any, it writes nothing.
    /// ```text
    /// sets × { queue_id u64, scope u64, keys u32,         ascending
    ///          keys × { seq u64, expires_ms u64, key } }  ascending
    /// ```
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for ((queue, scope), log) in &self.sets {
            let journaled = || log.iter().filter(|seen| !seen.is_transient());
            let count = journaled().count();
            if count == 0 {
                continue;
            }
            out.reserve(SET_BYTES + count * KEY_BYTES);
            out.extend_from_slice(&queue.to_le_bytes());
            out.extend_from_slice(&scope.0.to_le_bytes());
            out.extend_from_slice(&(count as u32).to_le_bytes());
            for word in journaled().flat_map(Seen::words) {
                out.extend_from_slice(&word.to_le_bytes());
            }
        }
    }

    /// Decodes all bytes of the cursor.
    pub(crate) fn decode(c: &mut ByteReader<'_>) -> Result<SeenKeys, EntryError> {
        let mut keys = SeenKeys::default();
        while !c.is_empty() {
            let id = (QueueId(c.u64()?), Scope(c.u64()?));
            let mut log = KeyLog::default();
            for _ in 0..c.count(KEY_BYTES)? {
                let (seq, expires_ms) = (c.u64()?, c.u64()?);
                let key = Key([c.u64()?, c.u64()?]);
                if !log.push(Seen::new(seq, key, expires_ms, false)) {
                    return c.malformed();
                }
            }
            let last = keys.sets.last_key_value();
            if log.is_empty() || last.is_some_and(|(last, _)| *last >= id) {
                return c.malformed();
            }
            keys.sets.insert(id, log);
        }
        Ok(keys)
    }
}
