//! Fetches single messages for `basic.get`, and keeps the slots that hold them until their acks.

use std::sync::Arc;

use leveret_amqp_codec::PropertiesRef;
use leveret_queue::{ConsumerSlot, ConsumerSpec};
use leveret_topology::{Name, QueueInfo};

use super::consume::slot_of;
use super::settle::Unacked;
use super::tap::{self, SentMessage};
use super::{Getter, SessionChannel, automatic_acks, stream};
use crate::clients::pending_reply::{Answer, Question};
use crate::queues::amended::with_counts;
use crate::queues::subscription;
use crate::session::login::permissions::queue_to_consume;
use crate::session::{ClientSession, Encoder, Fault, Outgoing, Recipient};

/// Number of getters at which a channel starts to drop those of deleted queues.
const GETTERS_SWEEP_MIN: usize = 256;

impl SessionChannel {
    /// Sends one message of a queue to `out`. Returns `false` if the queue is empty.
    pub fn get(
        &mut self,
        client: &mut ClientSession,
        name: &Name,
        no_ack: bool,
        out: &mut dyn Encoder,
    ) -> Result<bool, Fault> {
        client.await_metadata()?;
        if let Some(name) = name
            .strip_prefix(super::inspect::PEEK_PREFIX)
            .filter(|_| no_ack)
        {
            return self.peek(client, name, out);
        }
        // A rerun keeps the queue of the first run, because the name may refer to another queue by
        // now.
        let queue = match &self.fetching {
            Some(queue) => Arc::clone(queue),
            None => client.authorized(|client| queue_to_consume(client, name))?,
        };
        stream::refuse("basic.get", &queue)?;
        if no_ack
            && self.fetching.is_none()
            && let Some(fault) = automatic_acks::refusal(client, &queue)
        {
            return Err(fault);
        }
        self.fetching = Some(Arc::clone(&queue));
        let now_ms = client.now_ms;
        let holder = if subscription::get_needs_holder(&client.parts.queues, no_ack) {
            self.getter(client, &queue, no_ack)?
        } else {
            None
        };
        if !client.request.asked.was_asked(Question::Get) {
            client.deliveries.withheld.is_get_marked = false;
        }
        let mut got = match client.ask(Question::Get, |parts, reply| {
            subscription::get(&parts.queues, &queue, holder, now_ms, reply)
        })? {
            Answer::Got(got) => got,
            Answer::Ended => {
                // The queue is gone and may have been redeclared. Start over, as for basic.consume.
                self.fetching = None;
                client.request.asked.clear();
                return self.get(client, name, no_ack, out);
            }
            other => return Err(Fault::unexpected_answer(&other)),
        };
        if let Some((got, slot)) = got.as_mut().zip(holder) {
            client.await_lease(client.parts.queues.group_of_consumer(&queue, slot))?;
            if !client.still_holds(&queue, slot, got.number, no_ack) {
                self.fetching = None;
                client.request.asked.clear();
                return self.get(client, name, no_ack, out);
            }
            got.redelivered |= client.deliveries.withheld.is_get_marked;
        }
        self.fetching = None;
        client.deliveries.note_reader(&queue, client.id);
        let Some(got) = got else {
            client.stats.counts.get_empty();
            let first = self.flow.got_nothing(&queue);
            self.schedule_stats(client, first);
            return Ok(false);
        };
        client.stats.counts.got(no_ack, got.redelivered);
        let first = self.flow.got(&queue, no_ack, got.redelivered);
        self.schedule_stats(client, first);
        let holder = holder.filter(|_| !no_ack);
        let delivery_tag = match holder {
            None => self.tags.skip(),
            Some(slot) => self.tags.add(Unacked {
                queue: queue.id,
                slot,
                number: got.number,
                group: queue.group,
                at_s: client.base.uptime_s(),
            }),
        };
        let (exchange, routing_key, stored, body) = got.message.content();
        client
            .flow
            .earn_allowance(exchange.len() + routing_key.len() + stored.len() + body.len());
        let properties = &*crate::session::amended_properties(&got.message);
        let plain = PropertiesRef::new(properties).without_original();
        let properties = plain.as_deref().unwrap_or(properties);
        let mut counted = with_counts(properties, &queue, &got.message, got.delivery_count);
        if client.base.config.interceptors.stamps_deliveries {
            let so_far = counted.as_deref().unwrap_or(properties);
            counted = super::intercept::with_sent_time(client, so_far).or(counted);
        }
        let properties = counted.as_deref().unwrap_or(properties);
        out.deliver(&Outgoing {
            channel: self.number,
            seq: got.seq,
            recipient: Recipient::Get(got.remaining),
            delivery_tag,
            redelivered: got.redelivered,
            is_leased: !got.redelivered,
            content: (exchange, routing_key, properties, body),
            message: &got.message,
        });
        if let Some(calls) = &mut client.calls {
            calls.delivered(&queue.name, (exchange, routing_key, properties, body));
        }
        if client.tap.is_some() {
            let sent = SentMessage {
                queue: &queue,
                tag: None,
                held: holder.map(|slot| (slot, got.number)),
                seq: got.seq,
                redelivered: got.redelivered,
                message: &got.message,
                properties,
            };
            tap::delivered(client, self.number, &sent);
        }
        Ok(true)
    }

    /// Returns the slot that holds this channel's basic.get deliveries from a queue, and attaches
    /// it on first use. `None` if the queue is gone.
    fn getter(
        &mut self,
        client: &mut ClientSession,
        queue: &QueueInfo,
        no_ack: bool,
    ) -> Result<Option<ConsumerSlot>, Fault> {
        if let Some(getter) = self.getters.get(&(queue.id, no_ack)) {
            return Ok(Some(getter.slot));
        }
        let spec = ConsumerSpec {
            no_ack,
            passive: true,
            ..ConsumerSpec::new(client.outbox.clone(), self.handle_of(u32::MAX))
        };
        let now_ms = client.now_ms;
        let attached = client.ask(Question::Attach, |parts, reply| {
            subscription::attach(&parts.queues, queue, spec, false, now_ms, reply)
        })?;
        let Some(slot) = slot_of(attached)? else {
            return Ok(None);
        };
        if self.getters.len() >= GETTERS_SWEEP_MIN && self.getters.len().is_power_of_two() {
            // Getters of deleted queues hold nothing.
            let topology = client.base.topology();
            self.getters.retain(|(id, _), _| {
                let exists = topology.queue_by_id(*id).is_some();
                if !exists {
                    self.flow.forget_queue(*id);
                }
                exists
            });
        }
        self.getters.insert(
            (queue.id, no_ack),
            Getter {
                group: queue.group,
                slot,
            },
        );
        if !no_ack {
            client.deliveries.note_reader(queue, client.id);
            self.watch(client, (queue.id, slot.key()), None);
        }
        Ok(Some(slot))
    }
}
