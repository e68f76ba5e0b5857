//! Decides when a session returns credit to the leader.

use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_queue::{ConsumerSlot, Link, Waiter};
use rustc_hash::{FxHashMap, FxHashSet};

use super::CONSUMER_CREDIT_BYTES;
use super::consumer::Consumer;
use super::state::SessionState;
use crate::credit::POOL_BYTES;
use crate::protocol::{ConsumerKey, ToLeader};

/// The smallest amount of credit that one consumer returns by itself. Returning it per delivery
/// would wake the leader's node each time.
pub(super) const CREDIT_MIN_BYTES: u32 = CONSUMER_CREDIT_BYTES / 8;

/// The [pools](crate::credit) of a session, by the address of their connection's link.
#[derive(Default)]
pub(super) struct Pools {
    by_link: FxHashMap<usize, Pool>,
    last_number: u32,
}

#[derive(Default)]
struct Pool {
    number: u32,
    consumers: usize,
    /// Consumers that may owe less than [`CREDIT_MIN_BYTES`].
    owing: FxHashSet<ConsumerKey>,
    /// At least the sum of what they owe.
    bytes: usize,
}

fn address(link: &Arc<dyn Link>) -> usize {
    Arc::as_ptr(link).addr()
}

impl Pools {
    /// Adds a consumer to the pool of its connection, and returns the pool's number.
    pub(super) fn join(&mut self, link: &Arc<dyn Link>) -> u32 {
        let pool = self.by_link.entry(address(link)).or_default();
        if pool.consumers == 0 {
            self.last_number = self.last_number.wrapping_add(1);
            pool.number = self.last_number;
        }
        pool.consumers += 1;
        pool.number
    }

    pub(super) fn leave(&mut self, key: ConsumerKey, consumer: &Consumer) {
        let link = address(&consumer.spec.link);
        if let Some(pool) = consumer.pool.and(self.by_link.get_mut(&link)) {
            pool.owing.remove(&key);
            pool.consumers -= 1;
            if pool.consumers == 0 {
                self.by_link.remove(&link);
            }
        }
    }
}

impl SessionState {
    /// Records that a consumer has received `bytes`, and returns the credit that is due.
    pub(super) fn owe(&mut self, group: GroupId, key: ConsumerKey, bytes: u32) {
        let Some(consumer) = self.consumer(key) else {
            return;
        };
        consumer.owed = consumer.owed.saturating_add(bytes);
        if consumer.owed >= CREDIT_MIN_BYTES {
            return self.return_credit(group, key);
        }
        let link = address(&consumer.spec.link);
        let Some(pool) = self.pools.by_link.get_mut(&link) else {
            return;
        };
        pool.owing.insert(key);
        pool.bytes += bytes as usize;
        // Many small debts would otherwise use up the pool for good.
        if pool.bytes >= POOL_BYTES / 2 {
            pool.bytes = 0;
            for key in std::mem::take(&mut pool.owing) {
                self.return_credit(group, key);
            }
        }
    }

    /// Returns what a consumer owes, now or when its connection has drained.
    fn return_credit(&mut self, group: GroupId, key: ConsumerKey) {
        let Some(consumer) = self.consumer(key).filter(|consumer| consumer.owed > 0) else {
            return;
        };
        let waiter = Waiter {
            group,
            queue: consumer.queue,
            consumer: ConsumerSlot::from_key(key),
        };
        let link = &consumer.spec.link;
        consumer.is_stalled = link.room() == 0 && (consumer.is_stalled || link.wait_room(waiter));
        if !consumer.is_stalled {
            let bytes = std::mem::take(&mut consumer.owed);
            self.send(ToLeader::Credit { key, bytes });
        }
    }
}
