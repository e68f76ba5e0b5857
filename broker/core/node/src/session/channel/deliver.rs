//! Assigns delivery tags and adds the headers of a delivery.

use std::borrow::Cow;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp10_codec::without_hidden_keys;
use leveret_queue::{Delivery, Message, Settle, UnackedRange};
use leveret_topology::QueueInfo;

use super::consume::with_header;
use super::settle::Unacked;
use super::tap::{self, SentMessage};
use super::{SessionChannel, deadlines, intercept, mover, stream};
use crate::Subscription;
use crate::clients::outbox::Outbox;
use crate::queues::amended::with_counts;
use crate::session::{ClientSession, Content, Encoder, Outgoing, Recipient, amended_properties};

/// The parts of a delivery that differ between a stream and a queue.
struct Prepared<'a> {
    properties: Cow<'a, [u8]>,
    redelivered: bool,
    is_leased: bool,
}

impl<'a> Prepared<'a> {
    #[inline]
    fn from_stream(client: &ClientSession, delivery: &'a Delivery, content: Content<'a>) -> Self {
        let visible = visible_properties(client, &delivery.message, content.2);
        let offset = stream::offset(delivery.seq);
        let mut properties = Cow::Owned(with_header(&visible, stream::OFFSET, offset));
        stamp(client, &mut properties);
        Prepared {
            properties,
            // Every consumer of a stream gets its own copy, whatever happens to this node.
            redelivered: delivery.message.may_be_again(),
            is_leased: false,
        }
    }

    /// Also adds the delivery to the allowance of a client whose virtual host is full.
    #[inline]
    fn from_queue(
        client: &mut ClientSession,
        queue: &QueueInfo,
        delivery: &'a Delivery,
        content: Content<'a>,
    ) -> Self {
        let (exchange, routing_key, stored, body) = content;
        let message = &delivery.message;
        let mut properties = visible_properties(client, message, stored);
        if let Some(counted) = with_counts(&properties, queue, message, delivery.delivery_count) {
            properties = Cow::Owned(counted);
        }
        if client.principal.is_mover
            && let Some(counted) = mover::count_move(client, queue, &properties)
        {
            properties = Cow::Owned(counted);
        }
        stamp(client, &mut properties);
        client
            .flow
            .earn_allowance(exchange.len() + routing_key.len() + properties.len() + body.len());
        Prepared {
            properties,
            redelivered: delivery.redelivered,
            // Only a cluster member can lose its hold on a delivery.
            is_leased: !delivery.redelivered && client.parts.queues.is_replicated(),
        }
    }
}

/// A message's `stored` properties with its amendments, and without what the client may not see.
#[inline(always)]
fn visible_properties<'a>(
    client: &ClientSession,
    message: &'a Message,
    stored: &'a [u8],
) -> Cow<'a, [u8]> {
    let mut properties = Cow::Borrowed(stored);
    if message.amendment().is_some() {
        properties = amended_properties(message);
    }
    if client.deliveries.gets_hidden_keys
        && let Some(revealed) = mover::with_bcc(&properties)
    {
        properties = Cow::Owned(revealed);
    }
    let plain = if client.deliveries.gets_originals {
        without_hidden_keys(&properties)
    } else {
        PropertiesRef::new(&properties).without_original()
    };
    plain.map_or(properties, Cow::Owned)
}

/// Adds the time of the delivery, if the node is configured to.
#[inline]
fn stamp(client: &ClientSession, properties: &mut Cow<'_, [u8]>) {
    if client.base.config.interceptors.stamps_deliveries
        && let Some(stamped) = intercept::with_sent_time(client, properties)
    {
        *properties = Cow::Owned(stamped);
    }
}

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
        let content = delivery.message.content();
        let prepared = if consumer.is_stream {
            let is_excluded = self.consumers.filters_out(client, index, content.2);
            if is_excluded != Some(false) {
                self.skip_filtered(client, index, delivery, is_excluded.is_none());
                return;
            }
            Prepared::from_stream(client, delivery, content)
        } else {
            if client.deliveries.withholds(queue, *slot, delivery) {
                return;
            }
            // A session that loses a message marks the unsent deliveries of its connection.
            let needs_check = consumer.no_ack || delivery.redelivered || client.outbox.is_marked();
            if needs_check && !client.still_holds(queue, *slot, delivery.number, consumer.no_ack) {
                return self.refund_credit(index);
            }
            Prepared::from_queue(client, queue, delivery, content)
        };
        let (exchange, routing_key, _, body) = content;
        let properties = &*prepared.properties;
        let redelivered = prepared.redelivered;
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
                queue: queue.id,
                slot: *slot,
                number: delivery.number,
                group: queue.group,
                at_s: deadlines::start_s(client, properties),
            })
        };
        out.deliver(&Outgoing {
            channel: self.number,
            seq: delivery.seq,
            recipient: Recipient::Consumer(&consumer.tag),
            delivery_tag,
            redelivered,
            is_leased: prepared.is_leased,
            content: (exchange, routing_key, properties, body),
            message: &delivery.message,
        });
        client.stats.counts.delivered(consumer.no_ack, redelivered);
        if self.flow.delivered(queue, consumer.no_ack, redelivered) {
            client.stats.changed_channels.push(self.number);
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

    /// Drops a stream's message that the consumer's filter excludes, or has failed on.
    fn skip_filtered(
        &mut self,
        client: &mut ClientSession,
        index: u32,
        delivery: &Delivery,
        has_failed: bool,
    ) {
        let Some(consumer) = self.consumers.get(index) else {
            return;
        };
        let Subscription { queue, slot } = &consumer.subscription;
        // The ack only frees the prefetch slot.
        let range = UnackedRange {
            slot: *slot,
            first: delivery.number,
            count: 1,
        };
        client
            .publisher
            .batch
            .settle(queue.group, queue.id, Settle::Ack, range);
        client.deliveries.has_filtered = true;
        self.refund_credit(index);
        if has_failed {
            self.fail_filter(client, index, stream::offset(delivery.seq));
        }
    }

    /// Returns the credit of a delivery that is not sent, if the consumer has credit.
    fn refund_credit(&self, index: u32) {
        if let Some(credit) = self.consumers.credits.get(&index) {
            credit.limiter.add_credit(1);
        }
    }

    /// Encodes this channel's deliveries from the outbox now. Those of other channels stay queued,
    /// and so do those that wait for their lease.
    pub(super) fn drain_deliveries(&mut self, client: &mut ClientSession, out: &mut impl Encoder) {
        client.deliveries.take_outbox();
        client.deliveries.begin_run();
        let number = self.number;
        let mut rest = Vec::new();
        let mut bytes = 0;
        for delivery in std::mem::take(&mut client.deliveries.pending) {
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
        client.deliveries.pending = rest;
        client.deliveries.return_credit(bytes, client.now_ms);
    }
}
