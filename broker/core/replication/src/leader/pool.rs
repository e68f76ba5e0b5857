//! The leader's side of the [credit pools](crate::credit). All calls are made under the group's
//! lock.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use leveret_queue::Waiter;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::credit::POOL_BYTES;
use crate::protocol::SessionId;

/// Pools that have credit again while consumers wait.
type Refilled = Mutex<Vec<Weak<Pool>>>;

/// The pools of all sessions.
#[derive(Default)]
pub(super) struct Pools {
    by_number: FxHashMap<(SessionId, u32), Weak<Pool>>,
    /// The size of `by_number` at which unused pools are removed from it.
    prune_at: usize,
    refilled: Arc<Refilled>,
}

#[derive(Default)]
struct Pool {
    used: AtomicUsize,
    waiters: Mutex<Waiters>,
    refilled: Arc<Refilled>,
}

/// Consumers in arrival order, each once.
#[derive(Default)]
struct Waiters {
    order: VecDeque<Waiter>,
    known: FxHashSet<Waiter>,
}

/// One consumer's part of a pool.
pub(super) struct Member {
    pool: Arc<Pool>,
    used: AtomicUsize,
}

impl Pools {
    pub(super) fn join(&mut self, session: SessionId, number: u32) -> Member {
        if self.by_number.len() >= self.prune_at {
            self.by_number.retain(|_, pool| pool.strong_count() > 0);
            self.prune_at = 2 * self.by_number.len() + 64;
        }
        let known = self.by_number.entry((session, number)).or_default();
        let pool = known.upgrade().unwrap_or_else(|| {
            Arc::new(Pool {
                refilled: Arc::clone(&self.refilled),
                ..Pool::default()
            })
        });
        *known = Arc::downgrade(&pool);
        Member {
            pool,
            used: AtomicUsize::new(0),
        }
    }

    /// Whether [`Pools::next_waiter`] may have a consumer.
    pub(super) fn is_refilled(&self) -> bool {
        !self.refilled.lock().is_empty()
    }

    /// The next consumer to resume. The caller resumes it before it asks again, because it may use
    /// up its pool.
    pub(super) fn next_waiter(&self) -> Option<Waiter> {
        let mut refilled = self.refilled.lock();
        loop {
            let pool = refilled.last()?.upgrade();
            if let Some(pool) = pool.filter(|pool| pool.used.load(Relaxed) < POOL_BYTES) {
                let mut waiters = pool.waiters.lock();
                if let Some(waiter) = waiters.order.pop_front() {
                    waiters.known.remove(&waiter);
                    return Some(waiter);
                }
            }
            refilled.pop();
        }
    }
}

impl Member {
    /// The bytes that the consumer may get before it asks again. A queue asks several consumers
    /// before it charges any, so each is promised only its fraction.
    pub(super) fn credit(&self) -> usize {
        let free = POOL_BYTES.saturating_sub(self.pool.used.load(Relaxed));
        free.div_ceil(Arc::strong_count(&self.pool))
    }

    pub(super) fn charge(&self, bytes: usize) {
        self.used.fetch_add(bytes, Relaxed);
        self.pool.used.fetch_add(bytes, Relaxed);
    }

    /// Gives back up to `bytes` of what the consumer was charged.
    pub(super) fn refund(&self, bytes: usize) {
        let bytes = bytes.min(self.used.load(Relaxed));
        self.used.fetch_sub(bytes, Relaxed);
        let before = self.pool.used.fetch_sub(bytes, Relaxed);
        if before >= POOL_BYTES && before - bytes < POOL_BYTES {
            self.pool.refilled.lock().push(Arc::downgrade(&self.pool));
        }
    }

    /// Queues the consumer for [`Pools::next_waiter`].
    pub(super) fn wait(&self, waiter: Waiter) {
        let mut waiters = self.pool.waiters.lock();
        if waiters.known.insert(waiter) {
            waiters.order.push_back(waiter);
        }
    }
}
