//! Finds the first message of a consumer that starts at a time.

use super::{Cursor, SLICE_MESSAGES};
use crate::queue::{Ctx, Queue};
use crate::ready::{ByTime, Seek};
use crate::{ConsumerSlot, Seq, StoreError};

impl Queue {
    /// The next offset of a stream consumer. `None` if the queue is not a stream, or if the
    /// search for its start time continues in later slices.
    pub fn goes_on_with(
        &mut self,
        slot: ConsumerSlot,
        ctx: &mut Ctx<'_>,
    ) -> Result<Option<Seq>, StoreError> {
        if self.consumers.find(slot).is_none() {
            return Ok(None);
        }
        let (found, _) = self.bounded(ctx, |queue, ctx| queue.find_start(slot.index, ctx));
        match found {
            Err(error) if error.is_deferred() => return Ok(None),
            found => found?,
        }
        Ok(self.cursor(slot.index).map(|cursor| cursor.next))
    }

    /// Runs a consumer's pending timestamp seek.
    pub(super) fn find_start(&mut self, index: u32, ctx: &Ctx<'_>) -> Result<(), StoreError> {
        let Some(cursor) = self.cursor(index) else {
            return Ok(());
        };
        let Some(since_ms) = cursor.since_ms else {
            return Ok(());
        };
        let known = self.stream.as_ref().and_then(|stream| stream.by_time);
        let begun = self.stream.as_mut().and_then(|s| s.seeks.remove(&index));
        let mut seek = begun.unwrap_or_else(|| Seek::new(since_ms, known));
        let (ready, refill, _) = self.refill(ctx.store);
        if let Err(error) = ready.seek(&refill, &mut seek) {
            if let Some(stream) = &mut self.stream {
                stream.seeks.insert(index, seek);
            }
            return Err(error);
        }
        let found = seek.found;
        let is_there = ready.last_seq().is_some_and(|last| found.next <= last);
        if let Some(stream) = &mut self.stream {
            // Keep a nearby earlier result, since the next seek may be for a slightly earlier time.
            let is_near = |known: ByTime| {
                known.since_ms <= since_ms
                    && found.next.saturating_sub(known.next) < u64::from(SLICE_MESSAGES)
            };
            if !known.is_some_and(is_near) {
                stream.by_time = Some(found);
            }
            let cursor = if is_there {
                Cursor {
                    near: found.near,
                    ..Cursor::at(found.next)
                }
            } else {
                // No message is that recent, so start where the stream ended when the consumer
                // attached.
                Cursor::at(cursor.next)
            };
            stream.place(index, Some(cursor));
        }
        Ok(())
    }
}
