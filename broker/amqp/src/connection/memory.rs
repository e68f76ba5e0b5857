//! The memory of a connection: counts and frees its buffers, reserves memory for large bodies, and
//! limits its unacknowledged deliveries.

use leveret_protocol::content::ContentHeaderRef;
use leveret_protocol::frame::BODY;
use leveret_protocol::parse_frame;
use leveret_queue::Delivery;

use super::{Connection, RouteCache};

/// A body of this size or larger needs a reservation.
const RESERVED_BYTES_MIN: u64 = 256 << 10;
/// Unacknowledged deliveries without a prefetch limit at which a connection gets no more, while
/// memory is critical.
const UNACKED_MAX: usize = 16 * 1024;

impl Connection {
    /// Whether deliveries must wait for acknowledgements or free memory. Each unacknowledged
    /// message takes memory that cannot move to disk, so one consumer could exhaust it.
    #[inline]
    pub(super) fn holds_too_many(&mut self) -> bool {
        if !self.core.node.bodies().memory_budget().is_critical() {
            return false;
        }
        let channels = self.channels.iter().flatten();
        let unacked: usize = channels.map(|channel| channel.unlimited_unacked()).sum();
        if unacked >= UNACKED_MAX && !std::mem::replace(&mut self.is_pause_logged, true) {
            tracing::warn!(
                connection = self.log_name(),
                unacked,
                "pausing deliveries to a connection with many unacknowledged messages, because \
                 memory is low. Set a prefetch count for its consumers"
            );
        }
        unacked >= UNACKED_MAX
    }

    /// Updates the connection's part of the memory breakdown. The task calls this before it sleeps,
    /// with the capacity of its own `input_bytes`. A memory alarm wakes every connection, and each
    /// then frees its empty buffers.
    #[inline]
    pub fn account(&mut self, input_bytes: usize) {
        let core = &mut self.core;
        if core.node.alarms().memory() {
            core.routes = RouteCache::default();
            self.free_buffers();
        }
        let core = &self.core;
        let deliveries = core.deliveries.capacity() * size_of::<Delivery>();
        let buffers = input_bytes + core.out.capacity() + deliveries;
        self.charge.set(size_of::<Connection>() + buffers);
    }

    /// Reserves memory if `input` starts with the header frame of a large body. Returns `false` if
    /// the connection must wait. A malformed frame passes, and is refused when it is handled.
    pub(super) fn admit_header(&mut self, input: &[u8]) -> bool {
        let Ok(Some((frame, _))) = parse_frame(
            input,
            self.core.frame_max.saturating_add(self.core.frame_slack),
        ) else {
            return true;
        };
        let size = ContentHeaderRef::parse(frame.payload).map_or(0, |header| header.body_size);
        if size < RESERVED_BYTES_MIN || size > self.core.node.message_bytes_max() {
            return true;
        }
        self.awaited_body = Some((frame.channel, size));
        self.reserve_awaited_body();
        self.awaited_body.is_none()
    }

    /// Tries again to reserve the body that the connection waits for, and resumes its input.
    #[inline]
    pub(super) fn retry_awaited_body(&mut self) {
        if self.awaited_body.is_some() {
            self.reserve_awaited_body();
            if self.awaited_body.is_none() {
                self.core.outbox.wake();
            }
        }
    }

    fn reserve_awaited_body(&mut self) {
        let Some((number, size)) = self.awaited_body else {
            return;
        };
        // A connection that holds a reservation must not wait: only its own input releases that.
        let mut channels = self.channels.iter().flatten();
        let may_wait = !channels.any(|channel| channel.reservation().is_some());
        if let Some(Some(channel)) = self.channels.get_mut(usize::from(number))
            && channel.expects_content()
            && channel.reservation().is_none()
        {
            let waiter = may_wait.then_some(&self.core.outbox);
            match self.core.node.reserve_body(size, waiter) {
                Some(reservation) => channel.keep_reservation(reservation),
                None => return,
            }
        }
        self.awaited_body = None;
    }

    /// Whether `input` continues a body that may complete during the current alarm, because its
    /// memory is reserved and only its completion can free that memory.
    pub(super) fn completes_reserved_body(&self, input: &[u8]) -> bool {
        let alarms = self.core.node.alarms();
        let channel = match *input {
            [BODY, high, low, ..] => self
                .channels
                .get(usize::from(u16::from_be_bytes([high, low]))),
            // The channel number has not arrived yet.
            [BODY, ..] => return true,
            _ => None,
        };
        let reservation = channel.and_then(|channel| channel.as_ref()?.reservation());
        alarms.memory() && !alarms.disk() && reservation.is_some_and(|r| r.is_within_limit())
    }

    /// Frees the buffers that are empty. They grow again with the next traffic.
    pub fn free_buffers(&mut self) {
        let core = &mut self.core;
        if core.out.is_empty() {
            core.out = Vec::new();
        }
        if core.deliveries.is_empty() {
            core.deliveries = Vec::new();
        }
        core.outbox.free_buffers();
    }
}
