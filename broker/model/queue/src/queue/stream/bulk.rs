//! Deliveries to a stream's consumers that send no acks. Only their link's credit limits them, so
//! the stream keeps nothing for each delivery.

use super::{Cursor, SLICE_MESSAGES};
use crate::Delivery;
use crate::history::{Event, report};
use crate::queue::deliver::DELIVERY_OVERHEAD;
use crate::queue::{Ctx, Queue};

impl Queue {
    /// Delivers cached messages from `cursor` on, at least one, and returns their number.
    pub(super) fn pass_on_many(
        &mut self,
        index: u32,
        cursor: Cursor,
        ctx: &mut Ctx<'_>,
    ) -> Option<u32> {
        let (stream, consumer) = (self.stream.as_mut()?, self.consumers.get(index)?);
        let stage = ctx.staging.of(&mut consumer.stage, &consumer.spec.link)?;
        let (mut cursor, mut count) = (cursor, 0);
        let end = stream.readable_end();
        for stored in stream
            .in_memory(cursor.next)
            .iter()
            .take(SLICE_MESSAGES as usize)
            .take_while(|stored| stored.seq < end)
        {
            report(self.id, || Event::Delivered(stored.seq));
            let redelivered = stored.message.may_be_again();
            self.counters.redelivered += u64::from(redelivered);
            self.turn += 1;
            stage.deliveries.push(Delivery {
                handle: consumer.spec.handle,
                // A session recognises a lost delivery by the numbers.
                number: if ctx.is_mirrored {
                    consumer.skip_number()
                } else {
                    0
                },
                seq: stored.seq,
                message: stored.message.clone(),
                redelivered,
                delivery_count: None,
                turn: self.turn,
            });
            (cursor.next, cursor.near) = (stored.seq.saturating_add(1), stored.location);
            count += 1;
            stage.room -= DELIVERY_OVERHEAD + stored.message.encoded_len() as isize;
            if stage.room <= 0 {
                break;
            }
        }
        self.counters.delivered_no_ack += u64::from(count);
        self.delivered_end = self.delivered_end.max(cursor.next);
        stream.place(index, Some(cursor));
        Some(count)
    }
}
