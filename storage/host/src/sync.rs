//! Blocking waits between threads.

use std::pin::pin;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::Age;
use crate::task::block_at_most;

/// A condition variable.
#[derive(Debug, Default)]
pub struct Condvar {
    real: parking_lot::Condvar,
    simulated: Notify,
}

impl Condvar {
    /// Wakes at least one waiter.
    #[inline]
    pub fn notify_one(&self) {
        if crate::is_simulated() {
            self.simulated.notify_waiters();
        } else {
            self.real.notify_one();
        }
    }

    /// Wakes all waiters.
    #[inline]
    pub fn notify_all(&self) {
        if crate::is_simulated() {
            self.simulated.notify_waiters();
        } else {
            self.real.notify_all();
        }
    }

    /// Releases the lock and blocks until a notification.
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        match crate::current() {
            Some(host) => {
                MutexGuard::unlocked(guard, || host.block_on(pin!(self.simulated.notified())))
            }
            None => self.real.wait(guard),
        }
    }

    /// Like [`Condvar::wait`], for at most `limit`. Returns whether a notification came.
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, limit: Duration) -> bool {
        match crate::current() {
            Some(host) => MutexGuard::unlocked(guard, || {
                block_at_most(&*host, limit, self.simulated.notified())
            }),
            None => !self.real.wait_for(guard, limit).timed_out(),
        }
    }

    /// Blocks while `waits` is true, for at most `limit`. Returns whether it became false.
    pub fn wait_while_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        mut waits: impl FnMut(&mut T) -> bool,
        limit: Duration,
    ) -> bool {
        let start = crate::now();
        while waits(guard) && self.wait_for(guard, limit.saturating_sub(start.age())) {}
        !waits(guard)
    }
}

/// A mutex whose holder may block. An ordinary one would stop the simulation's only thread.
#[derive(Debug, Default)]
pub struct WaitMutex<T>(Mutex<T>);

impl<T> WaitMutex<T> {
    /// An unlocked mutex.
    pub const fn new(value: T) -> Self {
        WaitMutex(Mutex::new(value))
    }

    /// Blocks until it has the lock.
    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        if crate::is_simulated() {
            poll(Duration::MAX, &mut || !self.0.is_locked());
        }
        self.0.lock()
    }

    /// Takes the lock if it is free.
    #[inline]
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock()
    }
}

/// Blocks until `receiver` has a value. Returns `None` after `limit`, or if all senders are gone.
pub fn receive<T>(receiver: &crossbeam_channel::Receiver<T>, limit: Duration) -> Option<T> {
    if !crate::is_simulated() {
        return receiver.recv_timeout(limit).ok();
    }
    let mut result = Err(crossbeam_channel::TryRecvError::Empty);
    poll(limit, &mut || {
        result = receiver.try_recv();
        !result.as_ref().is_err_and(|error| error.is_empty())
    });
    result.ok()
}

/// Like [`receive`], for a channel of the standard library.
///
/// # Errors
/// The time has passed, or all senders are gone.
pub fn recv_timeout<T>(receiver: &Receiver<T>, limit: Duration) -> Result<T, RecvTimeoutError> {
    if !crate::is_simulated() {
        return receiver.recv_timeout(limit);
    }
    let mut result = Err(RecvTimeoutError::Timeout);
    poll(limit, &mut || match receiver.try_recv() {
        Err(TryRecvError::Empty) => false,
        received => {
            result = received.map_err(|_| RecvTimeoutError::Disconnected);
            true
        }
    });
    result
}

/// Polls in simulated time until `is_done`, for at most `limit`. The interval grows with the wait.
#[cold]
fn poll(limit: Duration, is_done: &mut dyn FnMut() -> bool) {
    let start = crate::now();
    while !is_done() && start.age() < limit {
        let interval = (start.age() / 4).clamp(Duration::from_micros(1), Duration::from_millis(50));
        crate::thread::sleep(interval.min(limit - start.age()));
    }
}
