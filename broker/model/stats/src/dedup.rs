//! The deduplication keys of a queue.

use serde::{Deserialize, Serialize};

/// One of a queue's sets of keys, as its leader reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DedupReport {
    /// The queue's name.
    pub queue: String,
    /// What is compared: `queue`, `message-id` or `exchange`.
    pub by: String,
    /// The exchange whose keys these are.
    pub exchange: Option<String>,
    /// The number of keys.
    pub keys: u64,
    /// The duplicates that the current leader has found.
    pub duplicates: u64,
    /// The keys that the current leader has evicted before they expired.
    pub evicted: u64,
}

/// What a node's leaders have done since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DedupTotals {
    /// The keys of the queues that the node leads now.
    pub keys: u64,
    /// The duplicates that were found, once for each queue.
    pub duplicates: u64,
    /// The keys that were evicted before they expired.
    pub evicted: u64,
}
