//! Decides whether listeners take another connection. The accept loop, the readiness checks and
//! `doctor` all ask here.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::Instant;

use crate::descriptors;
use crate::stats::{ConnectionSlot, Stats};

/// The limit that makes listeners refuse connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Full {
    /// This many connections are open, including those that have not logged in.
    Connections(u64),
    /// Only reserved file descriptors are left.
    Descriptors,
}

/// The TLS or PROXY handshakes that have failed since one succeeded.
#[derive(Debug, Clone)]
pub struct FailedHandshakes {
    /// Their number.
    pub count: u64,
    /// The time of the first.
    pub first: Instant,
    /// The time of the latest.
    pub last: Instant,
    /// The address and the error of the latest.
    pub reason: String,
}

/// The admission state of a set of listeners.
#[derive(Debug, Clone)]
pub struct Gate {
    stats: Arc<Stats>,
    /// Returns the first file descriptor that is not for connections.
    pub(crate) descriptors: fn() -> u64,
    /// For plain listeners and for those with TLS.
    failed: Arc<Mutex<[Option<FailedHandshakes>; 2]>>,
}

impl Gate {
    pub(crate) fn new(stats: &Arc<Stats>) -> Gate {
        descriptors::raise_limit();
        Gate {
            stats: Arc::clone(stats),
            descriptors: descriptors::for_connections,
            failed: Arc::default(),
        }
    }

    /// The limit on open connections for a socket with this descriptor. The system assigns the
    /// lowest free number, so all lower descriptors are in use.
    fn limit(&self, descriptor: u64) -> (u64, Full) {
        let max = self.stats.max();
        let share = descriptors::SHARE + self.stats.of_others();
        if max > share && descriptor >= (self.descriptors)() {
            (share, Full::Descriptors)
        } else {
            (max, Full::Connections(max))
        }
    }

    pub(crate) fn admit(&self, descriptor: u64) -> Option<ConnectionSlot> {
        let slot = self.stats.open(self.limit(descriptor).0)?;
        Some(slot.with_descriptor(descriptor, (self.descriptors)()))
    }

    /// Why a connection would be refused now.
    pub fn full(&self) -> Option<Full> {
        let (max, full) = descriptors::next().map_or((0, Full::Descriptors), |it| self.limit(it));
        (self.stats.counters().open >= max).then_some(full)
    }

    /// Records a handshake, with the reason if it failed.
    pub(crate) fn note_handshake(&self, tls: bool, failure: Option<String>) {
        let mut both = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        let (failed, last) = (&mut both[usize::from(tls)], Instant::now());
        let (count, first) = failed
            .take()
            .map_or((1, last), |it| (it.count + 1, it.first));
        *failed = failure.map(|reason| FailedHandshakes {
            count,
            first,
            last,
            reason,
        });
    }

    /// The current runs of failed handshakes.
    pub fn failed_handshakes(&self) -> Vec<FailedHandshakes> {
        let both = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        both.iter().flatten().cloned().collect()
    }
}
