//! Backpressure for large bodies that are still arriving from publishers.
//!
//! A half-received body can be neither delivered nor paged out. If many of them raised the memory
//! alarm, the alarm would stop the very input that completes them, and never end. A large body
//! therefore reserves its size first, and its connection waits while the reservations are used up.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::held::Held;
use crate::Base;
use crate::clients::outbox::Outbox;

/// The interval at which one waiting body is admitted beyond the limit. Without this, a publisher
/// that stalls in the middle of a body would block all other large messages.
const OVERDUE_INTERVAL: Duration = Duration::from_secs(1);

/// The reservations of a node.
#[derive(Debug, Default)]
pub(crate) struct IncomingBodies(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    reserved: u64,
    /// The connections that wait for a reservation.
    waiters: Vec<Arc<Outbox>>,
    /// The time of the first refusal since a body was last admitted beyond the limit.
    refused_at: Option<Instant>,
}

/// The memory that is reserved for one body. Dropping it releases the memory.
#[derive(Debug)]
pub struct Reservation {
    of: Arc<IncomingBodies>,
    bytes: u64,
    is_within_limit: bool,
    /// The same bytes, counted for the virtual host.
    held: Held,
}

impl Reservation {
    /// Reserves for a virtual host whose reservations have `own` bytes. Its first body does not wait,
    /// whatever the others have reserved.
    pub(crate) fn for_vhost<'a>(
        own: &Arc<AtomicU64>,
        waiter: Option<&'a Arc<Outbox>>,
        reserve: impl FnOnce(Option<&'a Arc<Outbox>>) -> Option<Reservation>,
    ) -> Option<Reservation> {
        let mut reservation = reserve(waiter.filter(|_| own.load(Ordering::Relaxed) > 0))?;
        reservation.held.set(own, reservation.bytes);
        Some(reservation)
    }

    /// Whether the body fitted into the limit. Such a body may complete during a memory alarm.
    pub fn is_within_limit(&self) -> bool {
        self.is_within_limit
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.held = Held::default();
        self.of.0.lock().reserved -= self.bytes;
        self.of.wake_waiters();
    }
}

impl IncomingBodies {
    fn reserve(
        self: &Arc<Self>,
        (bytes, limit): (u64, u64),
        waiter: Option<&Arc<Outbox>>,
        now: Instant,
    ) -> Option<Reservation> {
        let mut state = self.0.lock();
        let is_within_limit = state.reserved == 0 || state.reserved + bytes <= limit;
        if state.reserved == 0 && state.waiters.is_empty() {
            state.refused_at = None;
        }
        if !is_within_limit && let Some(waiter) = waiter {
            if now < *state.refused_at.get_or_insert(now) + OVERDUE_INTERVAL {
                if !state.waiters.iter().any(|known| Arc::ptr_eq(known, waiter)) {
                    state.waiters.push(Arc::clone(waiter));
                }
                return None;
            }
            state.refused_at = None;
        }
        state.reserved += bytes;
        Some(Reservation {
            of: Arc::clone(self),
            bytes,
            is_within_limit,
            held: Held::default(),
        })
    }

    /// Makes the waiting connections try again.
    pub(crate) fn wake_waiters(&self) {
        let waiters = std::mem::take(&mut self.0.lock().waiters);
        waiters.iter().for_each(|outbox| outbox.wake());
    }
}

impl IncomingBodies {
    /// Reserves memory for a body of `bytes` bytes. All reservations together may have half of the
    /// memory budget. Returns `None` if `waiter` must wait; it is woken when it should try again.
    /// Without a `waiter` the reservation always succeeds.
    pub(crate) fn reserve_body(
        self: &Arc<Self>,
        base: &Base,
        bytes: u64,
        waiter: Option<&Arc<Outbox>>,
    ) -> Option<Reservation> {
        /// The limit under a very small budget.
        const LIMIT_MIN: u64 = 8 << 20;
        let limit = LIMIT_MIN.max(base.bodies().budget() / 2);
        self.reserve((bytes, limit), waiter, leveret_host::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_body_of_a_virtual_host_does_not_wait() {
        let (all, outbox) = (Arc::<IncomingBodies>::default(), Arc::<Outbox>::default());
        let (now, [first, second]) = (Instant::now(), Default::default());
        let reserve =
            |own| Reservation::for_vhost(own, Some(&outbox), |it| all.reserve((60, 100), it, now));
        let _stalled = reserve(&first).unwrap();
        assert!(reserve(&first).is_none());
        let admitted = reserve(&second).unwrap();
        assert!(reserve(&second).is_none());
        drop(admitted);
        assert!(reserve(&second).is_some());
    }

    #[test]
    fn body_over_the_limit_waits_for_a_release_or_until_it_is_overdue() {
        let (all, outbox) = (Arc::<IncomingBodies>::default(), Arc::<Outbox>::default());
        let start = Instant::now();
        let reserve = |bytes, at| all.reserve((bytes, 100), Some(&outbox), at);
        let only = reserve(500, start).unwrap();
        assert!(only.is_within_limit() && reserve(1, start).is_none());
        drop(only);
        assert!(outbox.take_pending());
        let stalled = reserve(60, start).unwrap();
        assert!(reserve(60, start).is_none());
        let overdue = reserve(60, start + OVERDUE_INTERVAL).unwrap();
        assert!(!overdue.is_within_limit());
        assert!(reserve(60, start + OVERDUE_INTERVAL).is_none());
        drop((stalled, overdue));
        assert_eq!(all.0.lock().reserved, 0);
    }
}
