//! The leader's side of the [credit pools](crate::credit). All calls are made under the group's
//! lock.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_body_store::MemoryBudget;
use leveret_queue::Waiter;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};

use super::loan::Loan;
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
    /// The bytes by which the pool, and each of its consumers, may overdraw its credit.
    lent: AtomicUsize,
    /// Set once the session has returned credit.
    loan: Mutex<Option<Box<Loan>>>,
    waiters: Mutex<Waiters>,
    refilled: Arc<Refilled>,
}

impl Pool {
    fn free(&self) -> usize {
        (POOL_BYTES + self.lent.load(Relaxed)).saturating_sub(self.used.load(Relaxed))
    }

    /// Adjusts the loan to a change of `used`, to at most `lent_max`.
    fn review_loan(&self, lent_max: usize) {
        if let Some(loan) = &mut *self.loan.lock() {
            let allowed = loan.review(self.used.load(Relaxed), self.lent.load(Relaxed));
            self.lent.store(allowed.min(lent_max), Relaxed);
        }
    }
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
            if let Some(pool) = pool.filter(|pool| pool.free() > 0) {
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
        // The budget for loans is checked with each charge, so a promise is small.
        let free = self.pool.free().min(POOL_BYTES);
        free.div_ceil(Arc::strong_count(&self.pool))
    }

    /// The bytes by which the consumer may overdraw its own credit.
    pub(super) fn lent(&self) -> usize {
        self.pool.lent.load(Relaxed)
    }

    pub(super) fn charge(&self, bytes: usize) {
        self.used.fetch_add(bytes, Relaxed);
        self.pool.used.fetch_add(bytes, Relaxed);
        // Only a refund raises the loan, because it also resumes the consumers.
        if let lent @ 1.. = self.lent() {
            self.pool.review_loan(lent);
        }
    }

    /// Records that the session returns `bytes`. The refund must follow.
    pub(super) fn measure(
        &self,
        bytes: usize,
        budget: &Arc<MemoryBudget>,
        round_trip: impl FnOnce() -> Duration,
    ) {
        let mut loan = self.pool.loan.lock();
        let loan = loan.get_or_insert_with(|| Box::new(Loan::new(budget)));
        loan.measure(bytes, leveret_host::now(), round_trip);
    }

    /// Gives back up to `bytes` of what the consumer was charged.
    pub(super) fn refund(&self, bytes: usize) {
        let (bytes, was_full) = (bytes.min(self.used.load(Relaxed)), self.pool.free() == 0);
        self.used.fetch_sub(bytes, Relaxed);
        self.pool.used.fetch_sub(bytes, Relaxed);
        self.pool.review_loan(usize::MAX);
        if was_full && self.pool.free() > 0 {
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
