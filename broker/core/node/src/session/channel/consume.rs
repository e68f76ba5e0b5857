//! Subscribes and cancels, and keeps the channel's consumer table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_amqp_codec::field_table::{decode_table, encode_table_body};
use leveret_amqp_codec::properties::PropertiesEdit;
use leveret_amqp_codec::{FieldTable, FieldValue, PropertiesRef, ReplyCode};
use leveret_queue::{ConsumerSlot, ConsumerSpec, Limiter, Link};
use leveret_topology::{Name, Refusal};
use rustc_hash::FxHashMap;

use super::cancelling::Cancelling;
use super::credit::Credit;
use super::deadlines::{Holder, own_timeout_ms};
use super::{SessionChannel, automatic_acks, stream};
use crate::clients::outbox::ConsumerCheck;
use crate::clients::pending_reply::{Answer, Question};
use crate::queues::streams::attach_member;
use crate::queues::subscription::{self, Subscription};
use crate::session::login::permissions::queue_to_consume;
use crate::session::streams::{Inbox, check_stream};
use crate::session::{ClientSession, Encoder, Fault};

/// Listings show only the priority of a consumer with larger arguments.
const ARGUMENTS_BYTES_MAX: usize = 4096;

/// A request for a consumer.
#[derive(Debug)]
pub struct Subscribe<'a> {
    /// The queue's name.
    pub queue: Name,
    /// The consumer's tag; if it is empty, the broker chooses one.
    pub tag: &'a [u8],
    /// Deliveries are settled when they are sent.
    pub no_ack: bool,
    /// The queue may have no other consumer.
    pub exclusive: bool,
    /// Arguments such as `x-priority` and `x-stream-offset`.
    pub arguments: &'a FieldTable,
}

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
    /// The client sends no acks, so `key-concurrency` forbids the consumer.
    pub(super) is_automatic: bool,
    /// The consumer has `x-cancel-on-ha-failover`.
    pub(super) cancels_on_failover: bool,
}

impl Consumer {
    pub(super) fn holder(&self) -> Holder {
        (self.subscription.queue.id, self.subscription.slot.key())
    }

    pub(super) fn emit_deleted(&self, client: &ClientSession, channel: u16) {
        crate::session::diagnostics::events::consumer_deleted(
            client,
            channel,
            &self.tag,
            &self.subscription.queue,
        );
    }
}

/// The consumers of a channel, by index and by tag.
#[derive(Debug, Default)]
pub struct Consumers {
    entries: Vec<Option<Consumer>>,
    /// The indexes of the empty `entries`.
    free: BTreeSet<u32>,
    by_tag: FxHashMap<Box<[u8]>, u32>,
    /// The filters of stream consumers, by index.
    filters: FxHashMap<u32, stream::Filter>,
    /// The encoded arguments of the consumers that have any, by index, for listings.
    arguments: FxHashMap<u32, Box<[u8]>>,
    /// The link credit of the consumers that have one, by index.
    pub(super) credits: FxHashMap<u32, Credit>,
    /// The consumers that the session is cancelling, by index.
    pub(super) cancelling: BTreeMap<u32, Cancelling>,
}

impl Consumers {
    fn next_index(&self) -> u32 {
        // An index is reused only after its consumer has left the queue and no delivery to it is in
        // flight.
        let free = self.free.first().copied();
        free.unwrap_or(self.entries.len() as u32)
    }

    /// Keeps [`Self::next_index`] from returning `index` again, until [`Self::unreserve`].
    pub(in crate::session) fn reserve(&mut self, index: u32) {
        if !self.free.remove(&index) {
            self.entries.push(None);
        }
    }

    pub(in crate::session) fn unreserve(&mut self, index: u32) {
        self.free.insert(index);
    }

    fn put(&mut self, index: u32, consumer: Consumer) {
        self.by_tag.insert(consumer.tag.clone(), index);
        self.free.remove(&index);
        match self.entries.get_mut(index as usize) {
            Some(entry) => *entry = Some(consumer),
            None => self.entries.push(Some(consumer)),
        }
    }

    /// Returns the consumer with the index from a delivery's handle.
    #[inline]
    pub fn get(&self, index: u32) -> Option<&Consumer> {
        self.entries.get(index as usize)?.as_ref()
    }

    pub(in crate::session) fn by_tag(&self, tag: &[u8]) -> Option<u32> {
        self.by_tag.get(tag).copied()
    }

    pub(super) fn with_credit(&mut self, tag: &[u8]) -> Option<(&Consumer, &mut Credit)> {
        let index = self.by_tag(tag)?;
        let consumer = self.entries.get(index as usize)?.as_ref();
        consumer.zip(self.credits.get_mut(&index))
    }

    /// Removes a consumer.
    pub fn remove(&mut self, index: u32) -> Option<Consumer> {
        let consumer = self.entries.get_mut(index as usize)?.take()?;
        self.by_tag.remove(&consumer.tag);
        self.free.insert(index);
        self.filters.remove(&index);
        self.arguments.remove(&index);
        self.credits.remove(&index);
        self.cancelling.remove(&index);
        Some(consumer)
    }

    /// Removes all consumers.
    pub fn drain(&mut self) -> Vec<Consumer> {
        self.by_tag.clear();
        self.free.clear();
        self.filters.clear();
        self.arguments.clear();
        self.credits.clear();
        self.cancelling.clear();
        self.entries.drain(..).flatten().collect()
    }

    /// Whether a consumer's stream filters exclude a message, or `None` if they are over budget.
    pub(super) fn filters_out(
        &self,
        client: &mut ClientSession,
        index: u32,
        properties: &[u8],
    ) -> Option<bool> {
        let by_value = self.filters.get(&index);
        if by_value.is_some_and(|filter| !filter.matches(properties)) {
            return Some(true);
        }
        let credit = self.credits.get(&index);
        credit.map_or(Some(false), |credit| credit.filters_out(client, properties))
    }

    /// The tag and the arguments of each consumer that has any.
    pub(super) fn arguments(&self) -> Vec<(Box<[u8]>, FieldTable)> {
        let all = self.arguments.iter();
        all.filter_map(|(at, bytes)| Some((self.get(*at)?.tag.clone(), decode_table(bytes).ok()?)))
            .collect()
    }

    pub(in crate::session) fn count(&self) -> usize {
        self.by_tag.len()
    }

    /// Iterates over the consumers and their indexes.
    pub(super) fn indexed(&self) -> impl Iterator<Item = (u32, &Consumer)> {
        (0..)
            .zip(&self.entries)
            .filter_map(|(index, it)| Some((index, it.as_ref()?)))
    }

    /// Iterates over the consumers.
    pub fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.entries.iter().flatten()
    }
}

impl SessionChannel {
    /// The handle that identifies a consumer in its deliveries: channel number (16 bits),
    /// generation (16 bits), index (32 bits).
    pub(super) fn handle_of(&self, index: u32) -> u64 {
        u64::from(self.number) << 48 | u64::from(self.generation as u16) << 32 | u64::from(index)
    }

    /// Splits a handle into channel number, generation and consumer index.
    #[inline]
    pub fn split_handle(handle: u64) -> (u16, u16, u32) {
        ((handle >> 48) as u16, (handle >> 32) as u16, handle as u32)
    }

    /// Checks that the channel may have one more consumer, and returns the tag that it would get.
    pub fn admit_consumer(
        &self,
        client: &mut ClientSession,
        tag: &[u8],
    ) -> Result<Box<[u8]>, Fault> {
        client.await_metadata()?;
        let open = self.consumers.by_tag.len() + self.reply_to.len();
        let limit = client.parts.rules.restrictions().counts.consumers;
        if let Some(limit) = limit.filter(|limit| open as u64 >= *limit) {
            let text = format!("reached maximum ({limit}) of consumers per channel");
            return Err(Fault::new(ReplyCode::NotAllowed, text));
        }
        if self.consumers.by_tag(tag).is_some() || self.is_reply_consumer(tag) {
            return Err(tag_in_use(tag));
        }
        Ok(match tag {
            [] => crate::base::random::name("amq.ctag-").into_bytes().into(),
            tag => tag.into(),
        })
    }

    /// Starts a consumer with the channel's prefetch, and returns its tag.
    pub fn subscribe(
        &mut self,
        client: &mut ClientSession,
        request: &Subscribe<'_>,
    ) -> Result<Box<[u8]>, Fault> {
        self.attach(client, request, None, None)
    }

    /// Starts a consumer. Link `credit` replaces the channel's shared window, and `inbox` replaces
    /// the connection's outbox.
    pub(in crate::session) fn attach(
        &mut self,
        client: &mut ClientSession,
        request: &Subscribe<'_>,
        credit: Option<&Arc<Limiter>>,
        inbox: Option<&Arc<Inbox>>,
    ) -> Result<Box<[u8]>, Fault> {
        let (tag, name) = (self.admit_consumer(client, request.tag)?, &request.queue);
        let is_automatic = self.automatic_acks.unwrap_or(request.no_ack);
        // A rerun keeps the index and the queue of the first run, because the name may refer to
        // another queue by now.
        let (index, queue) = match self.attaching.take() {
            Some(attaching) => attaching,
            None => {
                let queue = client.authorized(|client| queue_to_consume(client, name))?;
                if is_automatic && let Some(fault) = automatic_acks::refusal(client, &queue) {
                    return Err(fault);
                }
                (self.consumers.next_index(), queue)
            }
        };
        leveret_topology::check_consume_arguments(&queue, request.arguments)?;
        let priority = priority(request.arguments);
        let failover = cancel_on_failover(request.arguments);
        let start = match inbox {
            Some(inbox) => check_stream(&queue).map(|()| Some(inbox.start))?,
            None => self.start(&queue, request, client.base.queue_time(), credit.is_some())?,
        };
        let member = inbox.and_then(|inbox| inbox.member.clone());
        let window = self.limiter.as_ref().filter(|_| start.is_none());
        let spec = ConsumerSpec {
            link: match inbox {
                Some(inbox) => inbox.clone() as Arc<dyn Link>,
                None => client.outbox.clone(),
            },
            handle: self.handle_of(index),
            no_ack: request.no_ack,
            // RabbitMQ ignores the exclusive flag for streams.
            exclusive: request.exclusive && start.is_none(),
            priority,
            prefetch: self.prefetch,
            limiter: credit.or(window).cloned(),
            passive: member.is_some(),
            start,
        };
        let now_ms = client.now_ms;
        let attached = client.ask(Question::Attach, |parts, reply| match member {
            Some(member) => attach_member(&parts.queues, &queue, spec, member, reply),
            None => subscription::attach(&parts.queues, &queue, spec, failover, now_ms, reply),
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
            client.request.asked.clear();
            return self.attach(client, request, credit, inbox);
        }
        let Some(slot) = slot_of(attached?)? else {
            // Report 404 instead if the queue was deleted in the meantime.
            client.authorized(|client| queue_to_consume(client, name))?;
            if inbox.is_some() {
                return Err(Fault::precondition(
                    "the members of a consumer group must all name the same super stream, or none",
                ));
            }
            return Err(Fault::from(Refusal::access(format!(
                "{} in exclusive use",
                queue.resource()
            ))));
        };
        crate::session::diagnostics::events::consumer_created(
            client,
            self.number,
            &tag,
            &queue,
            request,
            self.prefetch,
        );
        if let Some(filter) = start.and_then(|_| stream::Filter::of(request.arguments)) {
            self.consumers.filters.insert(index, filter);
        }
        let mut arguments = Vec::new();
        encode_table_body(request.arguments, &mut arguments);
        if (1..=ARGUMENTS_BYTES_MAX).contains(&arguments.len()) {
            self.consumers.arguments.insert(index, arguments.into());
        }
        client.deliveries.note_reader(&queue, client.id);
        if is_automatic && automatic_acks::refusal(client, &queue).is_some() {
            // The policy arrived while the consumer was attaching.
            client.outbox.request_consumer_check(ConsumerCheck::All);
        }
        if !request.no_ack {
            let own_ms = own_timeout_ms(request.arguments);
            self.watch(client, (queue.id, slot.key()), own_ms);
        }
        let subscription = Subscription { queue, slot };
        self.consumers.put(
            index,
            Consumer {
                tag: tag.clone(),
                subscription: subscription.clone(),
                no_ack: request.no_ack,
                is_stream: start.is_some(),
                is_automatic,
                cancels_on_failover: failover,
            },
        );
        subscription::start(&client.parts.queues, &subscription, now_ms);
        Ok(tag)
    }

    /// Cancels a consumer if it exists. `out` first gets its deliveries in flight.
    pub fn cancel(
        &mut self,
        client: &mut ClientSession,
        tag: &[u8],
        out: &mut impl Encoder,
    ) -> Result<(), Fault> {
        if let Some(index) = self.consumers.by_tag(tag)
            && let Some(consumer) = self.consumers.get(index)
        {
            let now_ms = client.now_ms;
            if !client.publisher.confirms.is_empty()
                && !client.request.asked.was_asked(Question::Cancel)
            {
                // The leader answers after the connection's publishes, which the consumer may get.
                client.ask(Question::Counts, |parts, reply| {
                    parts
                        .queues
                        .counts_for(&consumer.subscription.queue, false, now_ms, reply)
                })?;
            }
            client.ask(Question::Cancel, |parts, reply| {
                subscription::cancel(&parts.queues, &consumer.subscription, now_ms, reply)
            })?;
            // Deliveries in flight to the consumer precede cancel-ok.
            let (queue, known) = (
                consumer.subscription.queue.id,
                consumer.subscription.queue.group,
            );
            self.drain_deliveries(client, out);
            while client.deliveries.withheld.has(self.handle_of(index)) {
                let group = client.parts.queues.group_of(queue, known);
                client.await_lease(group)?;
                client.deliveries.recall_withheld();
                self.drain_deliveries(client, out);
            }
            client.deliveries.forget_cancelled(self.handle_of(index));
            if let Some(consumer) = self.consumers.remove(index) {
                consumer.emit_deleted(client, self.number);
            }
        } else {
            self.cancel_replies(client, tag);
        }
        Ok(())
    }

    /// Whether the client must not learn yet that the broker has cancelled the consumer at `index`.
    pub(in crate::session) fn withholds_cancellation(
        &self,
        client: &mut ClientSession,
        index: u32,
    ) -> bool {
        self.consumers.get(index).is_some_and(|consumer| {
            let deleted = (!consumer.cancels_on_failover).then_some(consumer.subscription.queue.id);
            client
                .deliveries
                .withholds_cancellation(self.handle_of(index), deleted)
        })
    }

    /// Removes a consumer that the broker has cancelled, and returns its tag.
    pub fn cancel_by_broker(&mut self, client: &ClientSession, index: u32) -> Option<Box<[u8]>> {
        let consumer = self.consumers.remove(index)?;
        consumer.emit_deleted(client, self.number);
        self.flow.forget_queue(consumer.subscription.queue.id);
        Some(consumer.tag)
    }

    /// Puts the existing consumers under the window of basic.qos with global=true.
    pub(super) fn set_shared_limiter(&mut self, client: &mut ClientSession, limiter: Arc<Limiter>) {
        for consumer in self.consumers.iter().filter(|c| !c.is_stream) {
            subscription::set_limiter(&client.parts.queues, &consumer.subscription, &limiter);
        }
        self.limiter = Some(limiter);
    }
}

pub(super) fn slot_of(answer: Answer) -> Result<Option<ConsumerSlot>, Fault> {
    match answer {
        Answer::Attached(slot) => Ok(slot),
        Answer::Ended => Ok(None),
        other => Err(Fault::unexpected_answer(&other)),
    }
}

/// Returns `properties` with an integer header added.
pub(super) fn with_header(properties: &[u8], name: &str, number: i64) -> Vec<u8> {
    let raw = PropertiesRef::new(properties);
    let mut headers = raw.decode_headers().unwrap_or_else(|_| FieldTable::new());
    headers.insert(name, FieldValue::Long(number));
    PropertiesEdit::new(properties).headers(&headers).to_bytes()
}

/// 530 NOT_ALLOWED for a consumer tag that is already in use on the channel.
#[cold]
fn tag_in_use(tag: &[u8]) -> Fault {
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
