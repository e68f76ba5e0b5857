//! Assigns delivery tags and adds the headers of a delivery.

use leveret_amqp10_codec::without_hidden_keys;
use leveret_protocol::PropertiesRef;
use leveret_queue::{Delivery, Settle, UnackedRange};

use super::consume::with_header;
use super::settle::Unacked;
use super::tap::{self, SentMessage};
use super::{SessionChannel, stream};
use crate::Subscription;
use crate::clients::outbox::Outbox;
use crate::queues::amended::with_counts;
use crate::session::{ClientSession, Encoder, Outgoing, Recipient, amended_properties};

impl SessionChannel {
    /// Encodes one delivery for the consumer at `index`. Drops it if the consumer is gone: the
    /// queue requeued the message when the consumer was released.
    #[inline]
    pub fn deliver(
        &mut self,
        client: &mut ClientSession,
        index: u32,
        delivery: &Delivery,
        out: &mut impl Encoder,
    ) {
        if index == super::reply_to::REPLY_INDEX {
            return self.deliver_reply(client, delivery, out);
        }
        let Some(consumer) = self.consumers.get(index) else {
            return;
        };
        let Subscription { queue, slot } = &consumer.subscription;
        if !consumer.is_stream {
            if client.withholds(queue, *slot, delivery) {
                return;
            }
            // A session that loses a message marks the unsent deliveries of its connection.
            let needs_check = consumer.no_ack || delivery.redelivered || client.outbox.is_marked();
            if needs_check && !client.still_holds(queue, *slot, delivery.number, consumer.no_ack) {
                if let Some(credit) = self.consumers.credits.get(&index) {
                    credit.limiter.add_credit(1);
                }
                return;
            }
        }
        let (exchange, routing_key, properties, body) = delivery.message.content();
        if consumer.is_stream
            && let excluded @ (Some(true) | None) =
                self.consumers.filters_out(client, index, properties)
        {
            // The ack only frees the prefetch slot.
            let range = UnackedRange {
                slot: *slot,
                first: delivery.number,
                count: 1,
            };
            client
                .batch
                .settle(queue.group, queue.id.0, Settle::Ack, range);
            client.has_filtered = true;
            if let Some(credit) = self.consumers.credits.get(&index) {
                credit.limiter.add_credit(1);
            }
            if excluded.is_none() {
                self.fail_filter(client, index, stream::offset(delivery.seq));
            }
            return;
        }
        let amended = (delivery.message.amendment()).map(|_| amended_properties(&delivery.message));
        let properties = amended.as_deref().unwrap_or(properties);
        let revealed = client
            .gets_hidden_keys
            .then(|| super::mover::with_bcc(properties));
        let revealed = revealed.flatten();
        let properties = revealed.as_deref().unwrap_or(properties);
        let plain = if client.gets_originals {
            without_hidden_keys(properties)
        } else {
            PropertiesRef::new(properties).without_original()
        };
        let properties = plain.as_deref().unwrap_or(properties);
        let delivery_tag = if consumer.no_ack {
            self.tags.skip()
        } else {
            debug_assert!(
                delivery.number > 0,
                "message {} of queue {} gets a delivery tag, but no consumer holds it",
                delivery.seq,
                queue.id.0
            );
            self.tags.add(Unacked {
                queue: queue.id.0,
                slot: *slot,
                number: delivery.number,
                group: queue.group,
                at_s: client.uptime_s,
            })
        };
        let mut counted = match consumer.is_stream {
            true => Some(with_header(
                properties,
                stream::OFFSET,
                stream::offset(delivery.seq),
            )),
            false => with_counts(
                properties,
                queue,
                &delivery.message,
                delivery.delivery_count,
            ),
        };
        if client.is_mover && !consumer.is_stream {
            let so_far = counted.as_deref().unwrap_or(properties);
            counted = super::mover::count_move(client, queue, so_far).or(counted);
        }
        if client.base.config.interceptors.stamps_deliveries {
            let so_far = counted.as_deref().unwrap_or(properties);
            counted = super::intercept::with_sent_time(client, so_far).or(counted);
        }
        // Every consumer of a stream gets its own copy, whatever happens to this node.
        let redelivered = match consumer.is_stream {
            true => delivery.message.may_be_again(),
            false => delivery.redelivered,
        };
        let properties = counted.as_deref().unwrap_or(properties);
        out.deliver(&Outgoing {
            channel: self.number,
            seq: delivery.seq,
            recipient: Recipient::Consumer(&consumer.tag),
            delivery_tag,
            redelivered,
            // Only a cluster member can lose its hold on a delivery.
            is_leased: !redelivered && !consumer.is_stream && client.parts.queues.is_replicated(),
            content: (exchange, routing_key, properties, body),
            message: &delivery.message,
        });
        if !consumer.is_stream {
            let names = exchange.len() + routing_key.len();
            client.earn_allowance(names + properties.len() + body.len());
        }
        client.counts.delivered(consumer.no_ack, redelivered);
        if self.flow.delivered(queue, consumer.no_ack, redelivered) {
            client.counted.push(self.number);
        }
        if let Some(calls) = &mut client.calls {
            calls.delivered(&queue.name, (exchange, routing_key, properties, body));
        }
        if client.tap.is_some() {
            let sent = SentMessage {
                queue,
                tag: Some(&consumer.tag),
                held: (!consumer.no_ack).then_some((*slot, delivery.number)),
                seq: delivery.seq,
                redelivered,
                message: &delivery.message,
                properties,
            };
            tap::delivered(client, self.number, &sent);
        }
        if let Some(credit) = self.consumers.credits.get_mut(&index) {
            credit.left -= 1;
        }
    }

    /// Encodes this channel's deliveries from the outbox now. Those of other channels stay queued,
    /// and so do those that wait for their lease.
    pub(super) fn drain_deliveries(&mut self, client: &mut ClientSession, out: &mut impl Encoder) {
        client.take_outbox();
        client.begin_deliveries();
        let number = self.number;
        let mut rest = Vec::new();
        let mut bytes = 0;
        for delivery in std::mem::take(&mut client.deliveries) {
            let (channel, generation, index) = SessionChannel::split_handle(delivery.handle);
            if channel != number {
                rest.push(delivery);
                continue;
            }
            bytes += Outbox::weight(&delivery);
            if generation == self.generation as u16 {
                self.deliver(client, index, &delivery, out);
            }
        }
        client.deliveries = rest;
        client.return_credit(bytes);
    }
}
