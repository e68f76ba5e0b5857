//! Deduplication: the keys that each queue has seen. See `docs/internals/deduplication.md`.
//!
//! A publisher's node adds a [`KeyCheck`] to an entry for each key of a message. Admission drops
//! the duplicates and rewrites the checks into records that every replica applies.
//!
//! `log`: keys in the order of their messages; `seen`: the replicated state; `index`: the leader's
//! lookup by key, in a `table`.

mod index;
mod log;
pub(crate) mod receipt;
mod seen;
mod table;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering};

use leveret_bytes::QueueId;

pub(crate) use self::index::QueueKeys;
pub use self::seen::SeenKeys;

/// The bytes that one [`KeyCheck`] takes in an entry.
pub const CHECK_BYTES: usize = crate::entry::keys::RECORD_BYTES;

/// A digest of the value that identifies a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Key(pub [u64; 2]);

/// Names one of a queue's sets of keys. Any value but the two constants is the id of an exchange,
/// or names the receipts of a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope(pub u64);

impl Scope {
    /// The keys of the messages that are in the queue. A key leaves with its message, and a
    /// duplicate is refused. In every other scope a key outlives its message, and a duplicate is
    /// dropped and confirmed.
    pub const QUEUED: Scope = Scope(u64::MAX);
    /// The `message-id` properties of a time window.
    pub const MESSAGE_ID: Scope = Scope(u64::MAX - 1);

    /// The id of the exchange whose keys these are.
    pub fn exchange(self) -> Option<u64> {
        (self < Scope::MESSAGE_ID).then_some(self.0)
    }
}

/// Asks a queue to take a message only if it has not seen its key.
#[derive(Clone, Copy, Debug)]
pub struct KeyCheck {
    /// The set to search, and to add the key to.
    pub scope: Scope,
    /// The message's key.
    pub key: Key,
    /// The most keys that the set may hold. The oldest are evicted.
    pub capacity: u32,
    /// How long the key counts as seen, or `None` without a time limit.
    pub ttl_ms: Option<u64>,
}

/// The state of one set of keys at its queue's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyStats {
    /// The queue.
    pub queue: QueueId,
    /// The set.
    pub scope: Scope,
    /// The keys in it.
    pub keys: u64,
    /// The duplicates that this leader has found.
    pub duplicates: u64,
    /// The keys that this leader has evicted before they expired.
    pub evicted: u64,
}

static DUPLICATES: AtomicU64 = AtomicU64::new(0);
static EVICTED: AtomicU64 = AtomicU64::new(0);

/// The duplicates that this process has found, counted once for each queue.
pub fn duplicates_total() -> u64 {
    DUPLICATES.load(Ordering::Relaxed)
}

/// The keys that this process has evicted before they expired.
pub fn evicted_total() -> u64 {
    EVICTED.load(Ordering::Relaxed)
}
