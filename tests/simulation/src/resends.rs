//! Publishers that give each message a deduplication key, and resend recent messages through any
//! node. The judge demands, as in every run, that a confirmed message is enqueued exactly once.

use std::collections::{BTreeMap, BTreeSet};

use leveret_queue::dedup::{Key, KeyCheck, Scope};
use leveret_queue::{EntryBuilder, QueueId};
use parking_lot::Mutex;

use crate::random::Random;

/// The messages of all nodes' clients.
#[derive(Default)]
pub(crate) struct Resends {
    /// The ids of each queue's publishes, in order.
    published: Mutex<BTreeMap<QueueId, Vec<u64>>>,
    resent: Mutex<BTreeSet<u64>>,
}

impl Resends {
    /// Chooses a message to resend, for one publish in three. Most are still in flight.
    pub fn pick(&self, queue: QueueId, random: &mut Random) -> Option<u64> {
        let published = self.published.lock();
        let ids = published.get(&queue).filter(|_| random.one_in(3))?;
        let age = random.skewed(1, 200) as usize;
        let id = *ids.get(ids.len().saturating_sub(age))?;
        self.resent.lock().insert(id);
        Some(id)
    }

    /// Gives the message that was just added to `entry` a key that never expires.
    pub fn add_key(&self, entry: &mut EntryBuilder, queue: QueueId, id: u64) {
        self.published.lock().entry(queue).or_default().push(id);
        let check = KeyCheck {
            scope: Scope::MESSAGE_ID,
            key: Key([id, 0]),
            capacity: u32::MAX,
            ttl_ms: None,
        };
        entry.check_key(queue, &check, true);
    }

    /// Whether a message was resent.
    pub fn has(&self, id: u64) -> bool {
        self.resent.lock().contains(&id)
    }

    /// The number of messages that were resent.
    pub fn count(&self) -> usize {
        self.resent.lock().len()
    }
}
