//! The token buckets of a queue's delivery rates, in queue time.

use std::collections::BTreeMap;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::dispatch::Bucket;

const SHARDS: usize = 16;
/// The buckets that each insert examines. About one in so many stays stored although it is full.
const SWEPT: usize = 4;

/// The buckets of a queue and of its keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tokens {
    pub queue: Bucket,
    /// No key has more tokens than this bucket. It stands for the keys that `keys` has no room for.
    pub any_key: Bucket,
    pub keys: KeyBuckets,
}

/// Buckets by the digests of their keys. A clone shares the shards until they change.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyBuckets([Arc<BTreeMap<u64, Bucket>>; SHARDS]);

impl KeyBuckets {
    /// A key's bucket, which is full if the key is unknown.
    pub fn get(&self, digest: u64) -> Bucket {
        self.0[digest as usize % SHARDS]
            .get(&digest)
            .copied()
            .unwrap_or_default()
    }

    /// Sets a key's bucket, and forgets the neighbouring ones that were full before `now_ms`.
    pub fn set(&mut self, digest: u64, bucket: Bucket, now_ms: u64) {
        let shard = Arc::make_mut(&mut self.0[digest as usize % SHARDS]);
        let neighbours = shard
            .range(digest..)
            .chain(shard.range(..digest))
            .take(SWEPT);
        let full = neighbours.filter(|(_, bucket)| bucket.full_ms() < now_ms);
        let full: SmallVec<u64, SWEPT> = full.map(|(digest, _)| *digest).collect();
        for digest in full {
            shard.remove(&digest);
        }
        shard.insert(digest, bucket);
    }

    pub fn len(&self) -> usize {
        self.0.iter().map(|shard| shard.len()).sum()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, Bucket)> {
        let all = self.0.iter().flat_map(|shard| shard.iter());
        all.map(|(digest, bucket)| (*digest, *bucket))
    }
}
