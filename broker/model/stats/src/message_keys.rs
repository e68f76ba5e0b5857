//! The statistics of a queue's message keys.

use serde::{Deserialize, Serialize};

/// The totals of a queue that has a `message-key`. They reveal no key.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct KeyTotals {
    /// The keys in the index.
    pub keys: u64,
    /// The keys that are at their concurrency limit and have messages waiting.
    pub blocked_keys: u64,
    /// The ready messages that are not in the index yet.
    pub messages_unindexed: u64,
    /// The index is at its memory limit, and takes messages only as others leave.
    pub index_full: bool,
}
