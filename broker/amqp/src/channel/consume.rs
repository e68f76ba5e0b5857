//! Handlers of basic.consume, basic.cancel and basic.get, and the channel's consumer table.

use std::sync::Arc;

use leveret_node::Subscription;
use leveret_node::pending_reply::{Answer, Question};
use leveret_protocol::encode::GetOk;
use leveret_protocol::method::{
    BasicCancel, BasicCancelOk, BasicConsume, BasicConsumeOk, BasicGet, BasicGetEmpty,
};
use leveret_protocol::properties::PropertiesEdit;
use leveret_protocol::{FieldTable, FieldValue, PropertiesRef, ReplyCode};
use leveret_queue::{ConsumerSlot, ConsumerSpec, Limiter, Link};
use leveret_topology::{QueueInfo, Refusal};
use rustc_hash::FxHashMap;

use super::settle::Unacked;
use super::tap::{self, SentMessage};
use super::{Channel, Getter, reply_to, stream};
use crate::connection::{Core, Fault};

/// Number of getters at which a channel starts to drop those of deleted queues.
const GETTERS_SWEEP_MIN: usize = 256;

/// A consumer of this channel.
#[derive(Debug)]
pub struct Consumer {
    /// The consumer tag.
    pub tag: Box<[u8]>,
    /// Its queue, and its slot there.
    pub subscription: Subscription,
    /// Deliveries are acknowledged automatically when they are sent.
    pub no_ack: bool,
    /// The queue is a stream.
    pub is_stream: bool,
}

impl Consumer {
    pub(super) fn emit_deleted(&self, core: &Core, channel: u16) {
        crate::events::consumer_deleted(core, channel, &self.tag, &self.subscription.queue);
    }
}

/// The consumers of a channel, by index and by tag.
#[derive(Debug, Default)]
pub struct Consumers {
    entries: Vec<Option<Consumer>>,
    by_tag: FxHashMap<Box<[u8]>, u32>,
    /// The number of stream consumers.
    streams: usize,
}

impl Consumers {
    fn reserve(&mut self) -> u32 {
        // An index is reused only after its consumer has left the queue and no delivery to it is in
        // flight.
        match self.entries.iter().position(Option::is_none) {
            Some(free) => free as u32,
            None => {
                self.entries.push(None);
                (self.entries.len() - 1) as u32
            }
        }
    }

    fn put(&mut self, index: u32, consumer: Consumer) {
        self.by_tag.insert(consumer.tag.clone(), index);
        self.streams += usize::from(consumer.is_stream);
        if let Some(entry) = self.entries.get_mut(index as usize) {
            *entry = Some(consumer);
        }
    }

    /// Returns the consumer with the index from a delivery's handle.
    #[inline]
    pub fn get(&self, index: u32) -> Option<&Consumer> {
        self.entries.get(index as usize)?.as_ref()
    }

    pub(super) fn by_tag(&self, tag: &[u8]) -> Option<u32> {
        self.by_tag.get(tag).copied()
    }

    /// Removes a consumer.
    pub fn remove(&mut self, index: u32) -> Option<Consumer> {
        let consumer = self.entries.get_mut(index as usize)?.take()?;
        self.by_tag.remove(&consumer.tag);
        self.streams -= usize::from(consumer.is_stream);
        Some(consumer)
    }

    /// Removes all consumers.
    pub fn drain(&mut self) -> Vec<Consumer> {
        self.by_tag.clear();
        self.streams = 0;
        self.entries.drain(..).flatten().collect()
    }

    /// Whether any consumer reads a stream.
    pub(super) fn has_streams(&self) -> bool {
        self.streams > 0
    }

    /// Iterates over the consumers.
    pub fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.entries.iter().flatten()
    }
}

impl Channel {
    /// The handle that identifies a consumer in its deliveries: channel number (16 bits),
    /// generation (16 bits), index (32 bits).
    fn handle_of(&self, index: u32) -> u64 {
        u64::from(self.number) << 48 | u64::from(self.generation as u16) << 32 | u64::from(index)
    }

    /// Splits a handle into channel number, generation and consumer index.
    pub fn split_handle(handle: u64) -> (u16, u16, u32) {
        ((handle >> 48) as u16, (handle >> 32) as u16, handle as u32)
    }

    pub(super) fn consume(&mut self, core: &mut Core, m: BasicConsume) -> Result<(), Fault> {
        let open = self.consumers.by_tag.len() + usize::from(self.reply_to.is_some());
        let limit = core.node.restrictions().counts.consumers;
        if let Some(limit) = limit.filter(|limit| open as u64 >= *limit) {
            let text = format!("reached maximum ({limit}) of consumers per channel");
            return Err(Fault::new(ReplyCode::NotAllowed, text));
        }
        if m.queue.as_bytes() == reply_to::PSEUDO_QUEUE {
            return self.consume_replies(core, &m);
        }
        if self.has_consumer(m.consumer_tag.as_bytes()) {
            return Err(tag_in_use(m.consumer_tag.as_bytes()));
        }
        let tag: Box<[u8]> = if m.consumer_tag.is_empty() {
            core.node.new_name("amq.ctag-").into_bytes().into()
        } else {
            m.consumer_tag.as_bytes().into()
        };
        let name = self.queue_name(&m.queue)?;
        // A rerun keeps the index and the queue of the first run, because the name may refer to
        // another queue by now.
        let (index, queue) = match self.attaching.take() {
            Some(attaching) => attaching,
            None => {
                let queue = core
                    .authorized(|core| core.node.queue_to_consume(&core.session, core.id, &name))?;
                (self.consumers.reserve(), queue)
            }
        };
        leveret_topology::check_consume_arguments(&queue, &m.arguments)?;
        let priority = priority(&m.arguments);
        let failover = cancel_on_failover(&m.arguments);
        let start = self.start(&queue, &m, core.node.queue_time())?;
        let spec = ConsumerSpec {
            link: core.outbox.clone() as Arc<dyn Link>,
            handle: self.handle_of(index),
            no_ack: m.no_ack,
            // RabbitMQ ignores the exclusive flag for streams.
            exclusive: m.exclusive && start.is_none(),
            priority,
            prefetch: self.prefetch,
            limiter: self.limiter.clone().filter(|_| start.is_none()),
            passive: false,
            start,
        };
        let now_ms = core.now_ms;
        let attached = core.ask(Question::Attach, |node, reply| {
            Subscription::attach(node, &queue, spec, failover, now_ms, reply)
        });
        if let Err(fault) = &attached
            && fault.waits
        {
            self.attaching = Some((index, queue));
            return Err(fault.clone());
        }
        if let Ok(Answer::Ended) = attached {
            // The queue is gone and may have been redeclared. Start over; this repeats until the
            // local metadata shows the deletion.
            core.asked.clear();
            return self.handle(core, m.into());
        }
        let Some(slot) = slot_of(attached?)? else {
            // Report 404 instead if the queue was deleted in the meantime.
            core.authorized(|core| core.node.queue_to_consume(&core.session, core.id, &name))?;
            return Err(Fault::from(Refusal::access(format!(
                "{} in exclusive use",
                queue.resource()
            ))));
        };
        crate::events::consumer_created(core, self.number, &tag, &queue, &m, self.prefetch);
        let subscription = Subscription { queue, slot };
        self.consumers.put(
            index,
            Consumer {
                tag: tag.clone(),
                subscription: subscription.clone(),
                no_ack: m.no_ack,
                is_stream: start.is_some(),
            },
        );
        if !m.no_wait {
            core.send(
                self.number,
                BasicConsumeOk {
                    consumer_tag: leveret_protocol::ShortStr::truncated(&tag),
                },
            );
        }
        subscription.start(&core.node, now_ms);
        Ok(())
    }

    /// Whether a consumer of this channel has the tag.
    pub(super) fn has_consumer(&self, tag: &[u8]) -> bool {
        self.consumers.by_tag(tag).is_some() || self.is_reply_consumer(tag)
    }

    pub(super) fn cancel(&mut self, core: &mut Core, m: BasicCancel) -> Result<(), Fault> {
        let tag = m.consumer_tag.as_bytes();
        if let Some(index) = self.consumers.by_tag(tag)
            && let Some(consumer) = self.consumers.get(index)
        {
            let now_ms = core.now_ms;
            core.ask(Question::Cancel, |node, reply| {
                consumer.subscription.cancel(node, now_ms, reply)
            })?;
            // Deliveries in flight to the consumer precede cancel-ok.
            self.drain_deliveries(core);
            core.forget_cancelled(self.handle_of(index));
            if let Some(consumer) = self.consumers.remove(index) {
                consumer.emit_deleted(core, self.number);
            }
        } else if self.is_reply_consumer(tag)
            && let Some(reply_to) = self.reply_to.take()
        {
            core.node.reply_routes().remove(reply_to.token());
        }
        if !m.no_wait {
            core.send(
                self.number,
                BasicCancelOk {
                    consumer_tag: m.consumer_tag,
                },
            );
        }
        Ok(())
    }

    /// Removes a consumer that the broker has cancelled, and sends basic.cancel if the client
    /// accepts it (RabbitMQ extension).
    pub fn cancel_by_broker(&mut self, core: &mut Core, index: u32) {
        let Some(consumer) = self.consumers.remove(index) else {
            return;
        };
        consumer.emit_deleted(core, self.number);
        self.flow.forget_queue(consumer.subscription.queue.id.0);
        if core.session.cancel_notify {
            let tag = leveret_protocol::ShortStr::truncated(&consumer.tag);
            core.send(
                self.number,
                BasicCancel {
                    consumer_tag: tag,
                    no_wait: true,
                },
            );
        }
    }

    pub(super) fn get(&mut self, core: &mut Core, m: BasicGet) -> Result<(), Fault> {
        // A rerun keeps the queue of the first run, because the name may refer to another queue by
        // now.
        let queue = match &self.fetching {
            Some(queue) => Arc::clone(queue),
            None => {
                let name = self.queue_name(&m.queue)?;
                core.authorized(|core| core.node.queue_to_consume(&core.session, core.id, &name))?
            }
        };
        stream::refuse("basic.get", &queue)?;
        self.fetching = Some(Arc::clone(&queue));
        let now_ms = core.now_ms;
        let holder = match Subscription::get_needs_holder(&core.node, m.no_ack) {
            true => self.getter(core, &queue, m.no_ack)?,
            false => None,
        };
        let got = match core.ask(Question::Get, |node, reply| {
            Subscription::get(node, &queue, holder, now_ms, reply)
        })? {
            Answer::Got(got) => got,
            Answer::Ended => {
                // The queue is gone and may have been redeclared. Start over, as for basic.consume.
                self.fetching = None;
                core.asked.clear();
                return self.handle(core, m.into());
            }
            other => return Err(Fault::unexpected_answer(&other)),
        };
        self.fetching = None;
        let Some(got) = got else {
            core.counts.get_empty();
            let first = self.flow.got_nothing(&queue);
            self.schedule_stats(core, first);
            core.send(self.number, BasicGetEmpty::default());
            return Ok(());
        };
        core.counts.got(m.no_ack, got.redelivered);
        let first = self.flow.got(&queue, m.no_ack, got.redelivered);
        self.schedule_stats(core, first);
        let holder = holder.filter(|_| !m.no_ack);
        let delivery_tag = match holder {
            None => self.tags.skip(),
            Some(slot) => self.tags.add(Unacked {
                queue: queue.id.0,
                slot,
                number: got.number,
                group: queue.group,
                at_s: core.node.uptime_s(),
            }),
        };
        let (exchange, routing_key, properties, body) = got.message.content();
        let counted = got
            .delivery_count
            .map(|n| with_header(properties, DELIVERY_COUNT, n.into()));
        if !got.redelivered {
            core.output
                .note_first_delivery(&core.out, crate::connection::redelivery::GET_OK_FLAG);
        }
        core.output.put_content(
            &mut core.out,
            self.number,
            &GetOk {
                delivery_tag,
                redelivered: got.redelivered,
                exchange,
                routing_key,
                message_count: u32::try_from(got.remaining).unwrap_or(u32::MAX),
            },
            (&got.message, counted.as_deref().unwrap_or(properties), body),
            core.frame_max,
        );
        if core.tap.is_some() {
            let sent = SentMessage {
                queue: &queue,
                tag: None,
                held: holder.map(|slot| (slot, got.number)),
                seq: got.seq,
                redelivered: got.redelivered,
                message: &got.message,
                properties: counted.as_deref().unwrap_or(properties),
            };
            tap::delivered(core, self.number, &sent);
        }
        Ok(())
    }

    /// Returns the slot that holds this channel's basic.get deliveries from a queue, and attaches
    /// it on first use. `None` if the queue is gone.
    fn getter(
        &mut self,
        core: &mut Core,
        queue: &QueueInfo,
        no_ack: bool,
    ) -> Result<Option<ConsumerSlot>, Fault> {
        if let Some(getter) = self.getters.get(&(queue.id.0, no_ack)) {
            return Ok(Some(getter.slot));
        }
        let spec = ConsumerSpec {
            no_ack,
            passive: true,
            ..ConsumerSpec::new(core.outbox.clone(), self.handle_of(u32::MAX))
        };
        let now_ms = core.now_ms;
        let attached = core.ask(Question::Attach, |node, reply| {
            Subscription::attach(node, queue, spec, false, now_ms, reply)
        })?;
        let Some(slot) = slot_of(attached)? else {
            return Ok(None);
        };
        if self.getters.len() >= GETTERS_SWEEP_MIN && self.getters.len().is_power_of_two() {
            // Getters of deleted queues hold nothing.
            let topology = core.node.topology();
            self.getters.retain(|(id, _), _| {
                let exists = topology
                    .queue_by_id(leveret_topology::QueueId(*id))
                    .is_some();
                if !exists {
                    self.flow.forget_queue(*id);
                }
                exists
            });
        }
        self.getters.insert(
            (queue.id.0, no_ack),
            Getter {
                group: queue.group,
                slot,
            },
        );
        Ok(Some(slot))
    }

    /// Puts the existing consumers under the window of basic.qos with global=true.
    pub(super) fn set_shared_limiter(&mut self, core: &mut Core, limiter: Arc<Limiter>) {
        for consumer in self.consumers.iter().filter(|c| !c.is_stream) {
            consumer.subscription.set_limiter(&core.node, &limiter);
        }
        self.limiter = Some(limiter);
    }

    /// The named queue, or the one declared last on this channel if the name is empty.
    pub(super) fn queue_name(
        &self,
        name: &leveret_protocol::ShortStr,
    ) -> Result<leveret_topology::Name, Fault> {
        if name.is_empty() {
            return self
                .last_queue
                .clone()
                .ok_or_else(|| Fault::new(ReplyCode::NotFound, "no previously declared queue"));
        }
        Ok(crate::connection::name(name))
    }
}

fn slot_of(answer: Answer) -> Result<Option<ConsumerSlot>, Fault> {
    match answer {
        Answer::Attached(slot) => Ok(slot),
        Answer::Ended => Ok(None),
        other => Err(Fault::unexpected_answer(&other)),
    }
}

/// The header that counts how often a message was returned to its queue.
pub(super) const DELIVERY_COUNT: &str = "x-delivery-count";

/// Returns `properties` with an integer header added.
pub(super) fn with_header(properties: &[u8], name: &str, number: i64) -> Vec<u8> {
    let raw = PropertiesRef::new(properties);
    let mut headers = raw.decode_headers().unwrap_or_else(|_| FieldTable::new());
    headers.insert(name, FieldValue::Long(number));
    PropertiesEdit::new(properties).headers(&headers).to_bytes()
}

/// 530 NOT_ALLOWED for a consumer tag that is already in use on the channel.
#[cold]
pub(super) fn tag_in_use(tag: &[u8]) -> Fault {
    Fault::new(
        ReplyCode::NotAllowed,
        format!(
            "attempt to reuse consumer tag '{}'",
            String::from_utf8_lossy(tag)
        ),
    )
}

/// Reads `x-cancel-on-ha-failover` (RabbitMQ extension): on a leader change the consumer gets
/// basic.cancel instead of moving to the new leader.
fn cancel_on_failover(arguments: &FieldTable) -> bool {
    arguments.get("x-cancel-on-ha-failover") == Some(&FieldValue::Bool(true))
}

/// Reads `x-priority` (RabbitMQ extension); the default is 0.
fn priority(arguments: &FieldTable) -> i32 {
    let asked = arguments
        .get("x-priority")
        .and_then(FieldValue::as_integer)
        .unwrap_or(0);
    asked.clamp(i64::from(i32::MIN), i64::from(i32::MAX)) as i32
}
