//! A channel's shared prefetch window, or a consumer's link credit.
//!
//! The consumers of a full window take turns, by start-time fair queuing: each counts the slots
//! that it has taken, and the lowest count is resumed first. No slot is reserved for a resumed
//! consumer, so one whose queue is empty or gone delays no other.

use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::Waiter;

/// The maximum prefetch slots per grant. Batching avoids a request per message when many queues
/// feed one channel.
pub const PLACES_MAX: u32 = 32;

/// The callback with which a granted window requests more prefetch slots.
pub type Wanted = Box<dyn Fn() + Send + Sync>;

/// The prefetch window that all consumers of a channel share (basic.qos with global=true as RabbitMQ means it).
///
/// For a remote consumer it holds granted prefetch slots ([`Limiter::granted`]). Each allows one
/// delivery, and settling does not free it.
pub struct Limiter {
    limit: AtomicU32,
    used: AtomicU32,
    /// Each waiter with its [`Turn::taken`].
    waiters: Mutex<Vec<(u64, Waiter)>>,
    /// The highest [`Turn::taken`] so far.
    clock: AtomicU64,
    /// The number of consumers that waited when the window was last full.
    contenders: AtomicU32,
    wanted: Option<Wanted>,
    /// The link credit, which replaces `limit` and `used`.
    credit: Option<AtomicI64>,
    loans: Mutex<Loans>,
}

/// One consumer's position among those that share a window.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turn {
    /// The slots that it has taken, or would have taken while it had no messages.
    taken: u64,
}

/// The grants of a window that leaders have neither used nor returned yet.
#[derive(Default)]
struct Loans {
    open: u32,
    /// A request for slots waits for their outcome.
    is_awaited: bool,
}

impl std::fmt::Debug for Limiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Limiter({:?} of {:?})", self.used, self.limit)
    }
}

/// Takes up to `max` credits, and returns their number.
fn take_credit(credit: &AtomicI64, max: u32) -> u32 {
    let share = |left: i64| left.clamp(0, max.into());
    let take = |left| Some(left - share(left));
    let before = credit.try_update(Ordering::SeqCst, Ordering::SeqCst, take);
    before.map_or(0, |left| share(left) as u32)
}

impl Limiter {
    /// A window of `limit` unacknowledged messages; 0 means unlimited.
    pub fn new(limit: u32) -> Self {
        Limiter {
            limit: AtomicU32::new(limit),
            used: AtomicU32::new(0),
            waiters: Mutex::default(),
            clock: AtomicU64::new(0),
            contenders: AtomicU32::new(0),
            wanted: None,
            credit: None,
            loans: Mutex::default(),
        }
    }

    /// An empty window that requests prefetch slots on demand ([`crate::Machine::grant`]).
    pub fn granted(wanted: Wanted) -> Self {
        Limiter {
            wanted: Some(wanted),
            ..Limiter::new(0)
        }
    }

    /// A consumer's link credit, which starts at 0. Each delivery uses one, and settling does not
    /// return it.
    pub fn with_credit() -> Self {
        Limiter {
            credit: Some(AtomicI64::new(0)),
            ..Limiter::new(0)
        }
    }

    /// Whether this is link credit and not a window.
    pub fn is_credit(&self) -> bool {
        self.credit.is_some()
    }

    /// The link credit. It is negative after more was withdrawn than was left.
    pub fn credit(&self) -> i64 {
        self.credit
            .as_ref()
            .map_or(0, |it| it.load(Ordering::SeqCst))
    }

    /// Adds or withdraws link credit; the caller resumes [`Limiter::take_waiters`].
    pub fn add_credit(&self, change: i64) {
        if let Some(credit) = &self.credit {
            credit.fetch_add(change, Ordering::SeqCst);
        }
    }

    /// Whether the slots are granted by another window.
    pub(crate) fn is_granted(&self) -> bool {
        self.wanted.is_some()
    }

    /// Adds granted slots.
    pub(crate) fn grant(&self, places: u32) {
        self.limit.fetch_add(places, Ordering::SeqCst);
    }

    /// Takes back the unused granted slots.
    pub(crate) fn take_unused(&self) -> u32 {
        self.limit.swap(0, Ordering::SeqCst)
    }

    /// Takes up to `max` slots. If none is free, registers the waiter and returns 0.
    fn take_some(&self, max: u32, waiter: Waiter, turn: &mut Turn) -> u32 {
        if max == 0 || !self.try_take(waiter, turn) {
            return 0;
        }
        if let Some(credit) = &self.credit {
            return 1 + take_credit(credit, max - 1);
        }
        let more = (1..max).take_while(|_| self.take()).count() as u32;
        self.count(turn, more);
        1 + more
    }

    /// Grants up to `max` slots to another window. If none is free, registers the waiter and
    /// returns 0, or `None` while other grants are open, whose slots may come back unused. `is_new`
    /// says that the consumer has no open grant; a grant then stays open until
    /// [`Limiter::end_loan`].
    pub fn lend(&self, max: u32, is_new: bool, waiter: Waiter, turn: &mut Turn) -> Option<u32> {
        let mut loans = self.loans.lock().unwrap_or_else(PoisonError::into_inner);
        let places = self.take_some(max, waiter, turn);
        if places == 0 && loans.open > 0 {
            loans.is_awaited = true;
            return None;
        }
        loans.open += u32::from(places > 0 && is_new);
        Some(places)
    }

    /// Closes a grant whose slots are used or released. Returns the consumers to resume.
    pub fn end_loan(&self) -> Vec<Waiter> {
        let mut loans = self.loans.lock().unwrap_or_else(PoisonError::into_inner);
        loans.open = loans.open.saturating_sub(1);
        if loans.open == 0 && std::mem::take(&mut loans.is_awaited) {
            self.take_waiters()
        } else {
            Vec::new()
        }
    }

    /// The free slots, or `None` if another window grants them.
    pub(crate) fn free(&self) -> Option<u64> {
        if self.is_credit() {
            return Some(self.credit().try_into().unwrap_or(0));
        }
        (!self.is_granted()).then(|| match self.limit() {
            0 => u64::MAX,
            limit => limit
                .saturating_sub(self.used.load(Ordering::SeqCst))
                .into(),
        })
    }

    /// The limit; 0 means unlimited.
    pub fn limit(&self) -> u32 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Sets a new limit; the caller resumes [`Limiter::take_waiters`].
    pub fn set_limit(&self, limit: u32) {
        self.limit.store(limit, Ordering::SeqCst);
    }

    /// Takes one slot. If none is free, registers the waiter or requests a grant, and returns
    /// `false`.
    pub(crate) fn try_take(&self, waiter: Waiter, turn: &mut Turn) -> bool {
        if self.take() {
            self.count(turn, 1);
            return true;
        }
        if let Some(wanted) = &self.wanted {
            // Grants take the lock that the caller holds, so none can be missed.
            wanted();
            return false;
        }
        self.lock().push((turn.taken, waiter));
        // A slot may have been freed before the waiter was registered. Retry to avoid a lost
        // wakeup.
        if self.take() {
            self.lock().retain(|(_, it)| *it != waiter);
            self.count(turn, 1);
            return true;
        }
        false
    }

    /// Counts `slots` that a consumer has taken. One that was idle catches up by one window at most.
    #[inline]
    fn count(&self, turn: &mut Turn, slots: u32) {
        if self.contenders.load(Ordering::Relaxed) > 1 {
            let floor = self
                .clock
                .load(Ordering::Relaxed)
                .saturating_sub(self.limit().into());
            turn.taken = turn.taken.max(floor) + u64::from(slots);
            self.clock.fetch_max(turn.taken, Ordering::Relaxed);
        }
    }

    /// The slots that a resumed consumer may take before the next one gets its turn. `None` unless
    /// several consumers have waited.
    #[inline]
    pub fn turn_length(&self) -> Option<u32> {
        let contenders = self.contenders.load(Ordering::Relaxed);
        (contenders > 1).then(|| match self.limit() {
            0 => PLACES_MAX,
            limit => (limit / contenders).clamp(1, PLACES_MAX),
        })
    }

    /// Whether this is a shared window that has been full, and has a free slot now.
    pub(crate) fn is_contested(&self) -> bool {
        self.contenders.load(Ordering::Relaxed) > 0 && self.free().is_some_and(|free| free > 0)
    }

    fn take(&self) -> bool {
        if let Some(credit) = &self.credit {
            return take_credit(credit, 1) == 1;
        }
        if self.wanted.is_some() {
            let one_less = |left: u32| left.checked_sub(1);
            let taken = self
                .limit
                .try_update(Ordering::SeqCst, Ordering::SeqCst, one_less);
            return taken.is_ok();
        }
        self.used
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |used| {
                let limit = self.limit.load(Ordering::SeqCst);
                (limit == 0 || used < limit).then_some(used + 1)
            })
            .is_ok()
    }

    /// Takes `n` slots regardless of the limit, for deliveries made before it was set.
    pub fn occupy(&self, n: u32) {
        self.add_credit(-i64::from(n));
        self.used.fetch_add(n, Ordering::SeqCst);
    }

    /// Frees `n` slots.
    pub fn release(&self, n: u32) {
        self.add_credit(n.into());
        let _ = self
            .used
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |used| {
                Some(used.saturating_sub(n))
            });
    }

    /// Frees the slots of `n` settled deliveries and returns the waiters. Does nothing in a granted
    /// window, whose grantor counts the settles, or for link credit.
    pub(crate) fn settled(&self, n: u32) -> Vec<Waiter> {
        if self.wanted.is_some() || self.is_credit() {
            return Vec::new();
        }
        self.release(n);
        self.take_waiters()
    }

    /// Returns an unused slot.
    pub(crate) fn give_back(&self) {
        match self.wanted {
            Some(_) => self.grant(1),
            None => self.release(1),
        }
    }

    /// Takes the consumers that wait for a slot. The caller must resume them in this order, outside
    /// any group lock.
    pub fn take_waiters(&self) -> Vec<Waiter> {
        let mut waiters = std::mem::take(&mut *self.lock());
        if !waiters.is_empty() && !self.is_credit() {
            self.contenders
                .store(waiters.len() as u32, Ordering::Relaxed);
            waiters.sort_by_key(|(taken, _)| *taken);
        }
        waiters.into_iter().map(|(_, waiter)| waiter).collect()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<(u64, Waiter)>> {
        self.waiters
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}
