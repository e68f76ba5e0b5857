//! Deliveries to a stream's consumers that send no acks. Only their link's credit limits them, so
//! the stream keeps nothing for each delivery. A stored chunk is one delivery, which has the number
//! of its last message.

use super::{Cursor, SLICE_MESSAGES};
use crate::Delivery;
use crate::history::{Event, is_observed, report};
use crate::queue::deliver::DELIVERY_OVERHEAD;
use crate::queue::{Ctx, Queue};

impl Queue {
    /// Delivers cached messages from `cursor` on, at least one. Returns the number of deliveries.
    pub(super) fn pass_on_many(
        &mut self,
        index: u32,
        cursor: Cursor,
        ctx: &mut Ctx<'_>,
    ) -> Option<u32> {
        let (stream, consumer) = (self.stream.as_mut()?, self.consumers.get(index)?);
        let stage = ctx.staging.of(&mut consumer.stage, &consumer.spec.link)?;
        let (mut cursor, mut count) = (cursor, 0);
        let (end, mut rest) = (stream.readable_end(), stream.in_memory(cursor.next));
        while let Some(stored) = rest.first().filter(|stored| stored.seq < end)
            && count < SLICE_MESSAGES
        {
            let chunk = stored.message.whole_chunk();
            let chunk = chunk.filter(|chunk| stored.seq + chunk.message_count() <= end);
            if count > 0 && chunk.is_none() && stored.message.is_slow_to_unpack() {
                break;
            }
            let message = chunk.map_or_else(|| stored.message.clone().unpacked(), Clone::clone);
            let (messages, bytes) = (message.message_count(), message.encoded_len());
            rest = rest.get(messages as usize..).unwrap_or_default();
            (cursor.next, cursor.near) = (stored.seq.saturating_add(messages), stored.location);
            if is_observed() {
                (stored.seq..cursor.next).for_each(|seq| report(self.id, || Event::Delivered(seq)));
            }
            let redelivered = message.may_be_again();
            self.counters.redelivered += u64::from(redelivered) * messages;
            self.counters.delivered_no_ack += messages;
            self.turn += 1;
            stage.deliveries.push(Delivery {
                handle: consumer.spec.handle,
                // A session recognises a lost delivery by the numbers.
                number: if ctx.is_mirrored {
                    consumer.skip_number()
                } else {
                    0
                },
                seq: cursor.next - 1,
                message,
                redelivered,
                delivery_count: None,
                turn: self.turn,
            });
            count += 1;
            stage.room -= DELIVERY_OVERHEAD + bytes as isize;
            if stage.room <= 0 {
                break;
            }
        }
        self.delivered_end = self.delivered_end.max(cursor.next);
        stream.place(index, Some(cursor));
        Some(count)
    }
}
