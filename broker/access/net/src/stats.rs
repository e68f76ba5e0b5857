//! Counts of connections, and the limit on them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Connection counts since startup. Every count only grows, except `open`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Connections that are open now, those still in their TLS handshake included.
    pub open: u64,
    /// Sockets accepted.
    pub accepted: u64,
    /// Sockets closed because of `connection_max`.
    pub over_limit: u64,
    /// Sockets closed in the PROXY or TLS phase: malformed, not trusted, too slow.
    pub failed: u64,
    /// Errors of `accept`.
    pub accept_errors: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Stats {
    /// Includes `of_others`.
    open: AtomicU64,
    /// The open connections of other listeners that share this limit.
    of_others: AtomicU64,
    /// The limit on `open`.
    max: AtomicU64,
    pub(crate) accepted: AtomicU64,
    over_limit: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) accept_errors: AtomicU64,
}

impl Stats {
    pub(crate) fn counters(&self) -> Counters {
        Counters {
            open: self.open.load(Ordering::Relaxed),
            accepted: self.accepted.load(Ordering::Relaxed),
            over_limit: self.over_limit.load(Ordering::Relaxed),
            failed: self.failed.load(Ordering::Relaxed),
            accept_errors: self.accept_errors.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn max(&self) -> u64 {
        self.max.load(Ordering::Relaxed)
    }

    /// Sets the limit. Connections beyond a lowered one stay open.
    pub(crate) fn set_max(&self, max: Option<u64>) {
        self.max.store(max.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn of_others(&self) -> u64 {
        self.of_others.load(Ordering::Relaxed)
    }

    /// Takes a connection slot, unless `max` connections are open.
    pub(crate) fn open(self: &Arc<Self>, max: u64) -> Option<ConnectionSlot> {
        if self.open.fetch_add(1, Ordering::Relaxed) >= max {
            self.open.fetch_sub(1, Ordering::Relaxed);
            self.over_limit.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(ConnectionSlot {
            stats: Arc::clone(self),
            outer: None,
            descriptor: None,
            is_released: AtomicBool::new(false),
        })
    }
}

/// One of the `connection_max` connection slots, released on drop.
#[derive(Debug)]
pub struct ConnectionSlot {
    stats: Arc<Stats>,
    /// The slot of an outer limit.
    outer: Option<Box<ConnectionSlot>>,
    descriptor: Option<(u64, u64)>,
    is_released: AtomicBool,
}

/// The `connection_max` of some listeners, for others to share.
#[derive(Debug, Clone)]
pub struct ConnectionLimit(pub(crate) Arc<Stats>);

impl ConnectionSlot {
    /// The number of the socket's file descriptor, and the first number that is not for connections.
    pub fn descriptor(&self) -> Option<(u64, u64)> {
        self.descriptor
    }

    /// Frees the slot while the socket is still closing.
    pub fn release(&self) {
        if !self.is_released.swap(true, Ordering::Relaxed) {
            self.stats.open.fetch_sub(1, Ordering::Relaxed);
            if let Some(outer) = &self.outer {
                outer.release();
                outer.stats.of_others.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn with_descriptor(mut self, descriptor: u64, limit: u64) -> Self {
        self.descriptor = Some((descriptor, limit));
        self
    }

    /// Also takes a slot of `limit`, if one is free.
    pub(crate) fn within(mut self, limit: Option<&ConnectionLimit>) -> Option<Self> {
        if let Some(ConnectionLimit(stats)) = limit {
            self.outer = Some(Box::new(stats.open(stats.max())?));
            stats.of_others.fetch_add(1, Ordering::Relaxed);
        }
        Some(self)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.release();
    }
}
