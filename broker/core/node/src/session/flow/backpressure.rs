//! The rules for when a connection's input waits, and the state that listings show for it.

use leveret_stats::Flow;

use super::read_ahead::ReadAhead;
use crate::Reservation;
use crate::session::driver::{ClientProtocol, Status};
use crate::session::{ClientSession, Lifecycle, Reading};

/// A body of this size or larger needs a reservation of memory.
pub const RESERVED_BYTES_MIN: usize = 256 << 10;

/// A large body whose reservation was refused at first.
#[derive(Debug)]
pub(in crate::session) enum AwaitedBody {
    /// Each poll tries to reserve this many bytes.
    Refused(u64),
    /// The reservation is kept until the end of the next input.
    Granted(Box<Reservation>),
}

impl ClientSession {
    /// The reason for the resource alarm, or the virtual host's limit `max-bytes`, that applies to
    /// this client's publishes.
    #[inline]
    pub fn alarm(&self) -> Option<&str> {
        let of_vhost = || self.driver.vhost_block.as_ref()?.reason();
        self.driver.alarm.as_deref().or_else(of_vhost)
    }

    /// Whether a publish must wait for the end of an alarm. `reserved` is the memory of a body that
    /// has begun to arrive. That body may complete, which alone frees its memory, unless this node's
    /// disk is full. A publish also passes if the driver has admitted it for an ack behind it.
    #[inline]
    pub fn blocks_publish(&self, reserved: Option<&Reservation>) -> bool {
        self.alarm().is_some()
            && !reserved.is_some_and(|body| body.is_within_limit() && !self.alarms().disk())
            && !self
                .driver
                .read_ahead
                .as_deref()
                .is_some_and(ReadAhead::admits)
    }

    /// Reserves memory for a large body. After `None`, the driver stops the input until it has the
    /// reservation, and the next call returns that. A connection that already holds a reservation
    /// must pass `may_wait = false`, because only its own input releases that one.
    pub fn admit_body(&mut self, bytes: u64, may_wait: bool) -> Option<Reservation> {
        if let Some(AwaitedBody::Granted(reservation)) = self.driver.body.take() {
            return Some(*reservation);
        }
        let reservation = self.reserve_body(bytes, may_wait);
        self.driver.body = reservation.is_none().then_some(AwaitedBody::Refused(bytes));
        reservation
    }

    #[inline]
    pub(in crate::session) fn retry_awaited_body(&mut self) {
        if let Some(AwaitedBody::Refused(bytes)) = self.driver.body
            && let Some(reservation) = self.reserve_body(bytes, true)
        {
            self.driver.body = Some(AwaitedBody::Granted(Box::new(reservation)));
        }
    }

    /// Starts (`Some`) or ends (`None`) an alarm. The next publish is judged again in both cases,
    /// because the alarm may be of another kind.
    pub(in crate::session) fn set_alarm(&mut self, reason: Option<String>) {
        self.driver.alarm = reason.filter(|_| !self.principal.ignores_alarms);
        if self.driver.alarm.is_none() {
            self.driver.read_ahead = None;
        }
        self.retry_blocked_publish();
    }

    pub(super) fn retry_blocked_publish(&mut self) {
        self.driver.is_blocked &= self.alarm().is_some();
        self.driver.retries_blocked = self.driver.is_blocked;
    }
}

/// Whether a frame is unfinished, and so needs its channel and consumers.
#[inline]
pub(in crate::session) fn is_suspended(protocol: &impl ClientProtocol) -> bool {
    let (status, client) = (protocol.status(), protocol.parts().0);
    awaits_node(&status, client) || status.repeats_frame || client.has_open_request()
}

#[inline]
fn awaits_node(status: &Status, client: &ClientSession) -> bool {
    status.has_steps || status.awaited_record.is_some() || client.is_waiting()
}

/// Whether the client leaves too many replies unread.
#[inline]
fn is_backlogged(protocol: &impl ClientProtocol) -> bool {
    let (buffer, progress) = protocol.parts().2;
    progress.is_backlogged(buffer) || protocol.status().is_backlogged
}

/// Whether the next frame of a read must wait. This reads nothing that other threads write.
#[inline]
pub(in crate::session) fn stops_frames(protocol: &impl ClientProtocol) -> bool {
    let client = protocol.parts().0;
    awaits_node(&protocol.status(), client)
        || is_backlogged(protocol)
        || matches!(client.driver.body, Some(AwaitedBody::Refused(_)))
}

/// Whether a publish waits for the end of an alarm.
#[inline]
pub(in crate::session) fn is_blocked(protocol: &impl ClientProtocol) -> bool {
    protocol.parts().0.driver.is_blocked && protocol.status().lifecycle == Lifecycle::Open
}

#[inline]
pub(in crate::session) fn reading(protocol: &impl ClientProtocol) -> Reading {
    let client = protocol.parts().0;
    // Events wait for the deliveries before them. If those wait for acks or for the end of a frame,
    // only further input ends the congestion. A much higher limit bounds that exception.
    let is_congested = || {
        let needs_input = || client.driver.awaits_acks || is_suspended(protocol);
        client.outbox().is_congested() && (!needs_input() || client.outbox().is_overflowing())
    };
    if protocol.status().lifecycle == Lifecycle::Closed {
        Reading::Over
    } else if stops_frames(protocol)
        || is_blocked(protocol) && !client.driver.retries_blocked
        || client.is_in_flight_full()
        || is_congested()
    {
        Reading::No
    } else {
        Reading::Yes
    }
}

#[inline]
pub(in crate::session) fn flow(protocol: &impl ClientProtocol) -> Flow {
    let client = protocol.parts().0;
    // A client whose input waits for another reason does not count as blocked.
    let lacks_credit = || reading(protocol) == Reading::Yes && protocol.withholds_credit();
    match client.alarm() {
        Some(_) if is_blocked(protocol) || lacks_credit() => Flow::Blocked,
        Some(_) => Flow::Blocking,
        None if client.is_in_flight_full() || is_backlogged(protocol) => Flow::Flow,
        None => Flow::Running,
    }
}
