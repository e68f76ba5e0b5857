//! The rules for when a connection's input waits, and the state that listings show for it.

use leveret_stats::Flow;

use super::FlowControl;
use super::read_ahead::ReadAhead;
use crate::Reservation;
use crate::session::driver::{ClientProtocol, Status};
use crate::session::{ClientSession, Lifecycle, Principal, Reading};

/// A body of this size or larger needs a reservation of memory.
pub const RESERVED_BYTES_MIN: usize = 256 << 10;

/// A large body whose reservation was refused at first.
#[derive(Debug)]
pub(super) enum AwaitedBody {
    /// Each poll tries to reserve this many bytes.
    Refused(u64),
    /// The reservation is kept until the end of the next input.
    Granted(Box<Reservation>),
}

impl FlowControl {
    /// The reason for the resource alarm, or the virtual host's limit `max-bytes`, that applies to
    /// this client's publishes.
    #[inline]
    pub fn alarm(&self) -> Option<&str> {
        let of_vhost = || self.vhost_block.as_ref()?.reason();
        self.alarm.as_deref().or_else(of_vhost)
    }

    /// Whether a publish must wait for the end of an alarm. `reserved` is the memory of a body that
    /// has begun to arrive. That body may complete, which alone frees its memory, unless this node's
    /// disk is full. A publish also passes if the driver has admitted it for an ack behind it.
    #[inline]
    pub fn blocks_publish(&self, reserved: Option<&Reservation>) -> bool {
        self.alarm().is_some()
            && !reserved
                .is_some_and(|body| body.is_within_limit() && !self.parts.base.alarms().disk())
            && !self.read_ahead.as_deref().is_some_and(ReadAhead::admits)
    }

    /// Reserves memory for a large body. After `None`, the driver stops the input until it has the
    /// reservation, and the next call returns that. A connection that already holds a reservation
    /// must pass `may_wait = false`, because only its own input releases that one.
    pub fn admit_body(&mut self, bytes: u64, may_wait: bool) -> Option<Reservation> {
        if let Some(AwaitedBody::Granted(reservation)) = self.body.take() {
            return Some(*reservation);
        }
        let reservation = self.reserve_body(bytes, may_wait);
        self.body = reservation.is_none().then_some(AwaitedBody::Refused(bytes));
        reservation
    }

    /// Reserves memory for a large body that is arriving. Returns `None`, only if `may_wait`, while
    /// the reservations are used up; the outbox then wakes the protocol to try again.
    fn reserve_body(&mut self, bytes: u64, may_wait: bool) -> Option<Reservation> {
        let waiter = may_wait.then_some(&self.outbox);
        let (incoming, base) = (&self.parts.incoming, &self.parts.base);
        let reserve = |waiter| incoming.reserve_body(base, bytes, waiter);
        let reservation = match &self.usage {
            Some(usage) => Reservation::for_vhost(&usage.bodies, waiter, reserve),
            None => reserve(waiter),
        };
        let since_ms = || self.memory_wait_ms.unwrap_or_else(|| base.now_ms());
        self.memory_wait_ms = reservation.is_none().then(since_ms);
        reservation
    }

    /// The time since which a large body waits for memory, if one does.
    pub(in crate::session) fn memory_wait_ms(&self) -> Option<u64> {
        self.memory_wait_ms
    }

    /// Gives up the large body that the connection waits for, because its channel or session ends.
    pub(in crate::session) fn give_up_body(&mut self) {
        (self.body, self.memory_wait_ms) = (None, None);
    }

    #[inline]
    pub(in crate::session) fn retry_awaited_body(&mut self) {
        if let Some(AwaitedBody::Refused(bytes)) = self.body
            && let Some(reservation) = self.reserve_body(bytes, true)
        {
            self.body = Some(AwaitedBody::Granted(Box::new(reservation)));
        }
    }

    /// Starts (`Some`) or ends (`None`) an alarm. The next publish is judged again in both cases,
    /// because the alarm may be of another kind.
    pub(in crate::session) fn set_alarm(&mut self, principal: &Principal, reason: Option<String>) {
        self.alarm = reason.filter(|_| !principal.ignores_alarms);
        if self.alarm.is_none() {
            self.read_ahead = None;
        }
        self.retry_blocked_publish();
    }

    /// Starts to handle input. A blocked publish is judged again if the alarm has changed.
    #[inline]
    pub(in crate::session) fn begin_input(&mut self) {
        self.is_blocked &= !std::mem::take(&mut self.retries_blocked);
    }

    /// Records that the protocol has parsed `bytes` of the input.
    #[inline]
    pub(in crate::session) fn note_parsed(&mut self, bytes: usize) {
        if let Some(read_ahead) = &mut self.read_ahead {
            read_ahead.advance(bytes);
        }
    }

    /// Records whether the next frame is a publish that the alarm blocks.
    pub(in crate::session) fn set_blocked(&mut self, is_blocked: bool) {
        self.is_blocked = is_blocked;
    }

    /// Drops an unclaimed reservation. The frame that asked for it was refused, or is blocked now.
    #[inline]
    pub(in crate::session) fn end_input(&mut self) {
        self.body
            .take_if(|body| matches!(body, AwaitedBody::Granted(_)));
    }

    pub(super) fn retry_blocked_publish(&mut self) {
        self.is_blocked &= self.alarm().is_some();
        self.retries_blocked = self.is_blocked;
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
        || matches!(client.flow.body, Some(AwaitedBody::Refused(_)))
}

/// Whether a publish waits for the end of an alarm.
#[inline]
pub(in crate::session) fn is_blocked(protocol: &impl ClientProtocol) -> bool {
    protocol.parts().0.flow.is_blocked && protocol.status().lifecycle == Lifecycle::Open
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
        || is_blocked(protocol) && !client.flow.retries_blocked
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
    match client.flow.alarm() {
        Some(_) if is_blocked(protocol) || lacks_credit() => Flow::Blocked,
        Some(_) => Flow::Blocking,
        None if client.is_in_flight_full() || is_backlogged(protocol) => Flow::Flow,
        None => Flow::Running,
    }
}
