//! A hash table from keys to their newest messages. A large one is split into shards, so that
//! growing it moves only a few keys at a time.

use rustc_hash::FxHashMap;

use super::Key;
use super::log::Seen;
use crate::Seq;

const SHARDS: usize = 256;
/// The size at which a single table is split.
const SPLIT_KEYS: usize = 4096;

type Shard = FxHashMap<Key, Seq>;

#[derive(Debug, Default)]
pub(super) struct KeyTable {
    /// None, one or [`SHARDS`].
    shards: Vec<Shard>,
    /// The sum of the shards' capacities.
    capacity: usize,
}

impl KeyTable {
    /// The shard of a key. The last shard gets twice as many keys as the first, so the shards do
    /// not all grow at the same time.
    fn position(&self, key: Key) -> usize {
        if self.shards.len() < SHARDS {
            return 0;
        }
        let bits = key.0[0] & 0xFFFF;
        ((bits * (0x4_0000 - bits) / 3) >> 24) as usize
    }

    fn change(&mut self, key: Key, change: impl FnOnce(&mut Shard)) {
        let at = self.position(key);
        if let Some(shard) = self.shards.get_mut(at) {
            self.capacity -= shard.capacity();
            change(shard);
            self.capacity += shard.capacity();
        }
    }

    pub fn get(&self, key: Key) -> Option<Seq> {
        self.shards.get(self.position(key))?.get(&key).copied()
    }

    /// Adds a message's key, unless a later message has it.
    pub fn add(&mut self, key: Key, seq: Seq) {
        match self.shards.as_slice() {
            [] => self.shards = vec![Shard::default()],
            [only] if only.len() >= SPLIT_KEYS => self.split(),
            _ => {}
        }
        self.change(key, |shard| {
            let newest = shard.entry(key).or_insert(seq);
            *newest = seq.max(*newest);
        });
    }

    #[cold]
    fn split(&mut self) {
        let single = std::mem::take(self).shards;
        self.shards = vec![Shard::default(); SHARDS];
        for (key, seq) in single.into_iter().flatten() {
            self.add(key, seq);
        }
    }

    /// Removes a message's key. Returns `false`, and keeps the key, if a later message has it.
    pub fn remove(&mut self, seen: &Seen) -> bool {
        let newest = self.get(seen.key);
        if newest == Some(seen.seq) {
            self.change(seen.key, |shard| {
                shard.remove(&seen.key);
                if shard.len() * 8 + 16 < shard.capacity() {
                    shard.shrink_to(shard.len() * 2);
                }
            });
        }
        newest <= Some(seen.seq)
    }

    pub fn memory_bytes(&self) -> usize {
        // A shard is at most 7/8 full, and has one control byte for each bucket.
        let buckets = self.capacity * 8 / 7;
        self.shards.len() * size_of::<Shard>() + buckets * (size_of::<(Key, Seq)>() + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_table_has_small_shards_and_returns_its_memory() {
        let key = |seq: Seq| Key([seq.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32, seq]);
        let (mut table, seqs) = (KeyTable::default(), 1..2 * SPLIT_KEYS as Seq);
        seqs.clone().for_each(|seq| table.add(key(seq), seq));
        assert!(table.shards.iter().all(|it| (8..64).contains(&it.len())));
        let full_bytes = table.memory_bytes();
        for seq in seqs {
            assert_eq!(table.get(key(seq)), Some(seq));
            assert!(table.remove(&Seen::new(seq, key(seq), 0, false)));
        }
        assert!(table.shards.iter().all(Shard::is_empty));
        assert!(table.memory_bytes() < full_bytes / 2);
    }
}
