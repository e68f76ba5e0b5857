//! Keeps a standalone node's stream from delivering messages that a crash can still lose. Their
//! publisher would resend them, and a consumer would then get them at two offsets.

use leveret_bytes::{Location, QueueId};

use super::Stream;
use crate::Seq;
use crate::queue::{Ctx, Queue};

/// The most records that a stream tells apart. Further ones join the last.
const RECORDS_MAX: usize = 256;

impl Queue {
    /// The number from which retention spares messages, because consumers wait for their fsync.
    #[inline]
    pub(in crate::queue) fn awaited_from(&self) -> Seq {
        match self
            .stream
            .as_ref()
            .and_then(|stream| stream.unsynced.front())
        {
            Some((end, _)) if self.consumers.attached > 0 && !self.is_paused => *end,
            _ => Seq::MAX,
        }
    }
}

impl Stream {
    /// One past the number of the last message that consumers may get.
    #[inline]
    pub(super) fn readable_end(&self) -> Seq {
        self.unsynced.front().map_or(self.end, |(end, _)| *end)
    }

    /// Notes the record of a new message. Call it before `end` rises.
    #[inline]
    pub(super) fn note_record(&mut self, location: Location) {
        let is_full = self.unsynced.len() >= RECORDS_MAX;
        match self.unsynced.back_mut() {
            _ if !location.is_journaled() => {}
            Some((_, last)) if is_full || *last == location => *last = location,
            _ => self.unsynced.push_back((self.end, location)),
        }
    }

    /// Makes the durable messages readable. If consumers wait for others, it asks for a further run.
    pub(super) fn follow_syncs(&mut self, id: QueueId, has_consumers: bool, ctx: &mut Ctx<'_>) {
        let syncs = &mut ctx.effects.bounds.streams;
        while let Some(&(_, location)) = self.unsynced.front() {
            if syncs.durable_end.is_some_and(|end| location >= end) {
                syncs.has_new_wait |=
                    has_consumers && syncs.waiting.insert(id, location) != Some(location);
                return;
            }
            self.unsynced.pop_front();
        }
    }
}
