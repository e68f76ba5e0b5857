//! Encodes deliveries as basic.deliver frames and assigns their delivery tags.

use leveret_node::Subscription;
use leveret_node::outbox::Outbox;
use leveret_protocol::encode::Deliver;
use leveret_queue::Delivery;

use super::consume::{DELIVERY_COUNT, with_header};
use super::settle::Unacked;
use super::tap::{self, SentMessage};
use super::{Channel, stream};
use crate::connection::Core;
use crate::connection::redelivery::deliver_flag;

impl Channel {
    /// Encodes one delivery for the consumer at `index`. Drops it if the consumer is gone: the
    /// queue requeued the message when the consumer was released.
    #[inline]
    pub fn deliver(&mut self, core: &mut Core, index: u32, delivery: &Delivery) {
        let Some(consumer) = self.consumers.get(index) else {
            return;
        };
        let Subscription { queue, slot } = &consumer.subscription;
        let delivery_tag = if consumer.no_ack {
            self.tags.skip()
        } else {
            self.tags.add(Unacked {
                queue: queue.id.0,
                slot: *slot,
                number: delivery.number,
                group: queue.group,
                at_s: core.uptime_s,
            })
        };
        let (exchange, routing_key, properties, body) = delivery.message.content();
        let counted = match consumer.is_stream {
            true => Some((stream::OFFSET, stream::offset(delivery.seq))),
            false => delivery.delivery_count.map(|n| (DELIVERY_COUNT, n.into())),
        };
        let mut counted = counted.map(|(name, number)| with_header(properties, name, number));
        if core.is_mover && !consumer.is_stream {
            let so_far = counted.as_deref().unwrap_or(properties);
            counted = super::mover::count_move(core, queue, so_far).or(counted);
        }
        // Every consumer of a stream gets its own copy, whatever happens to this node.
        let redelivered = match consumer.is_stream {
            true => delivery.message.may_be_again(),
            false => delivery.redelivered,
        };
        // Only a cluster member can lose its hold on a delivery.
        if !redelivered && !consumer.is_stream && core.node.cluster().is_some() {
            core.output
                .note_first_delivery(&core.out, deliver_flag(&consumer.tag));
        }
        core.output.put_content(
            &mut core.out,
            self.number,
            &Deliver {
                consumer_tag: &consumer.tag,
                delivery_tag,
                redelivered,
                exchange,
                routing_key,
            },
            (
                &delivery.message,
                counted.as_deref().unwrap_or(properties),
                body,
            ),
            core.frame_max,
        );
        core.counts.delivered(consumer.no_ack, redelivered);
        if self.flow.delivered(queue, consumer.no_ack, redelivered) {
            core.counted.push(self.number);
        }
        if core.tap.is_some() {
            let sent = SentMessage {
                queue,
                tag: Some(&consumer.tag),
                held: (!consumer.no_ack).then_some((*slot, delivery.number)),
                seq: delivery.seq,
                redelivered,
                message: &delivery.message,
                properties: counted.as_deref().unwrap_or(properties),
            };
            tap::delivered(core, self.number, &sent);
        }
    }

    /// Encodes this channel's deliveries from the outbox now. Those of other channels stay queued.
    pub(super) fn drain_deliveries(&mut self, core: &mut Core) {
        core.take_outbox();
        let number = self.number;
        let mut rest = Vec::new();
        let mut bytes = 0;
        for delivery in std::mem::take(&mut core.deliveries) {
            let (channel, generation, index) = Channel::split_handle(delivery.handle);
            if channel != number {
                rest.push(delivery);
                continue;
            }
            bytes += Outbox::weight(&delivery);
            if generation == self.generation as u16 {
                self.deliver_any(core, index, &delivery);
            }
        }
        core.deliveries = rest;
        core.return_credit(bytes);
    }
}
