//! A session's delivery lease: the time for which its consumers are known to hold their messages.
//!
//! The node renews the lease by polling its peers. That is enough only while the leader stays the
//! same and the renewals have no gap. Otherwise a leader may have given the messages to other
//! consumers, so the session first sends the leader a *probe*. A leader that has dropped the
//! session makes it reattach before it answers. The answer therefore follows every report of a lost
//! message.
//!
//! Connections encode deliveries only while the lease is valid.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::GroupSession;
use super::state::SessionState;
use crate::protocol::ToLeader;
use crate::{QueueReply, Reply};

/// A period in which a leader's node and a majority have answered this node's polls without a gap.
/// Times are milliseconds of this node's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeasePeriod {
    /// The start, which identifies the period.
    pub since_ms: u64,
    /// The end, unless the period is extended before it.
    pub until_ms: u64,
}

/// The part of the lease that connections read without the session's lock.
#[derive(Default)]
pub(super) struct Validity {
    until_ms: AtomicU64,
    /// The session has not lost or changed its leader since `until_ms` was set.
    is_verified: AtomicBool,
}

impl Validity {
    #[inline]
    pub(super) fn is_verified(&self) -> bool {
        self.is_verified.load(Ordering::Acquire)
    }
}

/// Whether the current leader has answered a probe in the period that began at `since_ms`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Probe {
    #[default]
    Unsent,
    InFlight {
        request: u64,
        since_ms: u64,
    },
    Answered {
        since_ms: u64,
    },
}

/// The part of the lease behind the session's lock.
#[derive(Default)]
pub(super) struct Verification {
    probe: Probe,
    /// The connections that wait for a valid lease.
    waiting: Vec<Arc<dyn Reply>>,
}

impl Verification {
    /// Makes the waiting connections check the lease again.
    pub(super) fn wake_all(&mut self) {
        for reply in std::mem::take(&mut self.waiting) {
            reply.complete(QueueReply::Ended);
        }
    }
}

impl GroupSession {
    /// Whether [`GroupSession::unacked_seq`] is right about which messages the consumers hold.
    #[inline]
    pub fn has_lease(&self, now_ms: u64) -> bool {
        !self.has_lease_expired(now_ms) && self.validity.is_verified()
    }

    /// Whether other consumers may have got the messages of this session's consumers by now.
    #[inline]
    pub fn has_lease_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.validity.until_ms.load(Ordering::Acquire)
    }

    /// Completes `reply` once the lease is valid.
    pub fn await_lease(&self, reply: Arc<dyn Reply>) {
        let mut inner = self.inner.lock();
        inner.verification.waiting.push(reply);
        self.advance_lease(&mut inner);
        self.pump(inner);
    }

    /// Extends the lease, or sends a probe. The node calls this when a peer has answered a poll.
    pub fn renew_lease(&self) {
        let mut inner = self.inner.lock();
        let is_wanted = |reply: &Arc<dyn Reply>| Arc::strong_count(reply) > 1;
        inner.verification.waiting.retain(is_wanted);
        // The first consumer starts the lease, so a group that never had one costs little.
        if inner.had_consumer || !inner.verification.waiting.is_empty() {
            self.advance_lease(&mut inner);
            self.pump(inner);
        }
    }

    /// Extends the lease if the leader has answered a probe in this period, or else sends one.
    pub(super) fn advance_lease(&self, inner: &mut SessionState) {
        let Some(leader) = inner.leader else { return };
        let until_ms = match self.transport.lease_period(leader.node) {
            None => u64::MAX,
            Some(period) if period.until_ms <= self.transport.now_ms() => return,
            Some(LeasePeriod { since_ms, until_ms }) => {
                if !inner.has_consumers() {
                    inner.verification.probe = Probe::Answered { since_ms };
                }
                if inner.verification.probe != (Probe::Answered { since_ms }) {
                    return inner.send_probe(since_ms);
                }
                until_ms
            }
        };
        self.validity.until_ms.store(until_ms, Ordering::Release);
        self.validity.is_verified.store(true, Ordering::Release);
        inner.verification.wake_all();
    }

    /// Limits the suspended lease to that of `source`, before its consumers move to this session.
    pub(super) fn inherit_lease(&self, inner: &SessionState, source: &GroupSession) {
        debug_assert!(
            !self.validity.is_verified() && !source.validity.is_verified(),
            "consumers move from group {} to {} while a delivery lease is not suspended",
            source.group,
            self.group
        );
        let until_ms = source.validity.until_ms.load(Ordering::Acquire);
        if inner.has_consumers() {
            self.validity.until_ms.fetch_min(until_ms, Ordering::AcqRel);
        } else {
            self.validity.until_ms.store(until_ms, Ordering::Release);
        }
    }

    /// Handles the answer to `request`, if that is the probe.
    pub(super) fn probe_answered(&self, inner: &mut SessionState, answered: u64) {
        if let Probe::InFlight { request, since_ms } = inner.verification.probe
            && request == answered
        {
            inner.verification.probe = Probe::Answered { since_ms };
            self.advance_lease(inner);
        }
    }

    /// Suspends the lease, because the session loses or changes its leader.
    pub(super) fn suspend_lease(&self, inner: &mut SessionState) {
        inner.verification.probe = Probe::Unsent;
        self.validity.is_verified.store(false, Ordering::Release);
    }
}

impl SessionState {
    fn has_consumers(&self) -> bool {
        self.free_cells.len() < self.consumers.len()
    }

    fn send_probe(&mut self, since_ms: u64) {
        if matches!(self.verification.probe, Probe::InFlight { .. }) {
            return;
        }
        self.last_request += 1;
        let request = self.last_request;
        self.verification.probe = Probe::InFlight { request, since_ms };
        self.send(ToLeader::LeaseProbe { request });
    }
}
