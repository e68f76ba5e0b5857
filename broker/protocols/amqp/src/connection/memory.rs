//! The memory of a connection: counts and frees its buffers, and reserves memory for large bodies.

use leveret_protocol::content::ContentHeaderRef;
use leveret_protocol::frame::BODY;
use leveret_protocol::parse_frame;

use super::Connection;

/// A body of this size or larger needs a reservation.
const RESERVED_BYTES_MIN: u64 = 256 << 10;

impl Connection {
    /// Updates the connection's part of the memory breakdown. The task calls this before it sleeps,
    /// with the capacity of its own `input_bytes`. A memory alarm wakes every connection, and each
    /// then frees its empty buffers.
    #[inline]
    pub fn account(&mut self, input_bytes: usize) {
        if self.core.client.alarms().memory() {
            self.free_buffers();
        }
        let buffers = input_bytes + self.core.out.capacity() + self.core.client.buffer_bytes();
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
        if size < RESERVED_BYTES_MIN || self.core.client.check_body_size(size).is_err() {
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
                self.core.client.outbox().wake();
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
            match self.core.client.reserve_body(size, may_wait) {
                Some(reservation) => channel.keep_reservation(reservation),
                None => return,
            }
        }
        self.awaited_body = None;
    }

    /// Whether `input` continues a body that may complete during the current alarm, because its
    /// memory is reserved and only its completion can free that memory.
    pub(super) fn completes_reserved_body(&self, input: &[u8]) -> bool {
        let alarms = self.core.client.alarms();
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
        core.client.free_buffers();
    }
}
