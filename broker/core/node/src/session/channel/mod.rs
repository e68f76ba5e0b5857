//! A session's channel: the scope of consumers, delivery tags, prefetch, confirms and a transaction.

mod automatic_acks;
mod cancelling;
mod consume;
mod credit;
pub(super) mod deadlines;
mod deliver;
mod get;
mod inspect;
mod intercept;
mod late;
mod mover;
mod publish;
mod reply_to;
mod report;
mod settle;
pub(super) mod stream;
pub(super) mod tap;
mod tx;

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use leveret_host::blocking::run_blocking;
use leveret_queue::{ConsumerSlot, Limiter, Tags};
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;

use crate::clients::traffic::channel::Flow;
use crate::session::streams::Inbox;
use crate::session::{ClientSession, Fault};
use consume::Consumers;
use settle::Unacked;

pub use consume::Subscribe;
pub use credit::MessageFilter;
pub use publish::Publish;
pub(super) use publish::stored_key;
pub use reply_to::PSEUDO_QUEUE;
pub use settle::Modified;
pub use tx::TransactionSize;

/// The size of a copy that takes about as long as settling one delivery.
const DELIVERY_BYTES: usize = 128;
/// The same for releasing one consumer, which may delete its queue.
const CONSUMER_BYTES: usize = 16 << 10;

/// The passive consumer that holds a channel's basic.get deliveries from one queue.
#[derive(Clone, Copy, Debug)]
struct Getter {
    group: GroupId,
    slot: ConsumerSlot,
}

/// One channel of a connection: its consumers, unacknowledged deliveries, and confirm or
/// transaction state.
#[derive(Debug)]
pub struct SessionChannel {
    pub(super) number: u16,
    generation: u32,
    /// The channel gets no more deliveries or confirms.
    closing: bool,
    /// The tag of the last publish; `None` unless the channel is in confirm mode.
    confirm: Option<u64>,
    tx: Option<Box<tx::Tx>>,
    pub(super) consumers: Consumers,
    tags: Tags<Unacked>,
    deadlines: deadlines::Deadlines,
    late: late::LateConsumers,
    /// See [`SessionChannel::set_automatic_acks`].
    automatic_acks: Option<bool>,
    /// Keyed by queue and the `no_ack` flag.
    getters: FxHashMap<(QueueId, bool), Getter>,
    /// The prefetch count for consumers created from now on.
    prefetch: u32,
    /// The prefetch window that all consumers share (basic.qos with global=true).
    limiter: Option<Arc<Limiter>>,
    reply_to: Vec<reply_to::ReplyTo>,
    /// The reserved index and the queue of a basic.consume that waits for an answer.
    pub(super) attaching: Option<(u32, Arc<QueueInfo>)>,
    /// The link credit of the consumer in `attaching`.
    attaching_credit: Option<Box<credit::Credit>>,
    /// Its inbox, if it is a consumer of the stream protocol.
    pub(super) attaching_inbox: Option<Arc<Inbox>>,
    /// The queue of a basic.get that waits for an answer.
    fetching: Option<Arc<QueueInfo>>,
    /// The queue of the last peek, and the sequence number at which the next one starts.
    peeked: (QueueId, u64),
    /// Routing keys may exceed 255 bytes.
    takes_long_keys: bool,
    pub(super) flow: Flow,
}

impl SessionChannel {
    pub(crate) fn new(number: u16, generation: u32) -> SessionChannel {
        SessionChannel {
            number,
            generation,
            closing: false,
            confirm: None,
            tx: None,
            consumers: Consumers::default(),
            tags: Tags::default(),
            deadlines: Default::default(),
            late: Default::default(),
            automatic_acks: None,
            getters: FxHashMap::default(),
            prefetch: 0,
            limiter: None,
            reply_to: Vec::new(),
            attaching: None,
            attaching_credit: None,
            attaching_inbox: None,
            fetching: None,
            peeked: (QueueId(0), 0),
            takes_long_keys: false,
            flow: Flow::default(),
        }
    }

    /// The channel's message statistics.
    pub fn stats(&self) -> &Flow {
        &self.flow
    }

    /// The channel's message statistics, for updating.
    #[inline]
    pub(crate) fn stats_mut(&mut self) -> &mut Flow {
        &mut self.flow
    }

    /// Schedules the channel's statistics for the end of the poll, if this is their `first` change
    /// in it.
    #[inline]
    pub(super) fn schedule_stats(&self, client: &mut ClientSession, first: bool) {
        if first {
            client.stats.changed_channels.push(self.number);
        }
    }

    /// The channel's number.
    #[inline]
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Distinguishes this channel from earlier and later channels with the same number.
    #[inline]
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Whether the channel gets no more deliveries or confirms.
    #[inline]
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    /// Whether the channel has a consumer or an unacknowledged delivery that other clients may be
    /// waiting for.
    pub(crate) fn has_consumers_or_unacked(&self) -> bool {
        self.consumers.count() > 0 || self.tags.oldest().is_some()
    }

    /// The unacknowledged deliveries, and those whose settlement awaits a commit.
    pub(crate) fn held_deliveries(&self) -> usize {
        let settled = self.tx.as_ref().map_or(0, |tx| tx.uncommitted().1);
        self.tags.len() + settled as usize
    }

    /// The number of deliveries that await their acknowledgement.
    pub(crate) fn unacked_deliveries(&self) -> usize {
        self.tags.len()
    }

    /// The queue of each consumer.
    pub(crate) fn consumed_queues(&self) -> impl Iterator<Item = &QueueInfo> {
        self.consumers
            .iter()
            .map(|consumer| &*consumer.subscription.queue)
    }

    /// The names on which the consumers need the read permission.
    pub(crate) fn read_names(&self) -> impl Iterator<Item = &str> {
        let queues = self.consumed_queues().map(|queue| queue.name.as_str());
        queues.chain(self.reply_to.iter().filter_map(|reply| reply.queue_name()))
    }

    /// The queues of its unacknowledged deliveries, including those of an open transaction.
    pub(crate) fn held_queues(&self) -> BTreeSet<QueueId> {
        let open = self.tags.iter().map(|(_, unacked)| unacked);
        let all = self.tx.iter().flat_map(|tx| tx.unacked()).chain(open);
        all.map(|unacked| unacked.queue).collect()
    }

    /// The number of unacknowledged deliveries, or 0 if a prefetch limit bounds them.
    pub(crate) fn unlimited_unacked(&self) -> usize {
        let is_limited = self.prefetch > 0 || self.limiter.as_ref().is_some_and(|l| l.limit() > 0);
        if is_limited { 0 } else { self.tags.len() }
    }

    /// Marks the channel as closed by the broker.
    pub fn set_closing(&mut self) {
        self.closing = true;
    }

    /// Has all later publishes confirmed. A second call changes nothing.
    pub fn select_confirms(&mut self) -> Result<(), Fault> {
        if self.tx.is_some() {
            return Err(Fault::precondition("cannot switch from tx to confirm mode"));
        }
        if self.confirm.is_none() {
            self.confirm = Some(0);
            self.flow.select_confirms();
        }
        Ok(())
    }

    /// Limits unacknowledged deliveries; 0 means no limit. As in RabbitMQ, `global` sets the window
    /// that the channel's consumers share. Without it, this sets the prefetch of each new consumer
    /// and lifts the shared window.
    pub fn set_prefetch(&mut self, client: &mut ClientSession, count: u32, global: bool) {
        let mut shared = count;
        if !global {
            self.prefetch = std::mem::take(&mut shared);
        }
        match &self.limiter {
            Some(limiter) => {
                limiter.set_limit(shared);
                let waiters = limiter.take_waiters();
                client.parts.queues.resume(waiters, client.now_ms);
            }
            None if shared > 0 => {
                let limiter = Arc::new(Limiter::new(shared));
                self.set_shared_limiter(client, limiter);
            }
            None => {}
        }
    }

    /// Stops deliveries to all consumers: the first step of [`SessionChannel::release`]. They keep their
    /// unacknowledged messages, so that those do not pass from one closing consumer to the next.
    pub(crate) fn stop_deliveries(&self, client: &ClientSession) {
        for consumer in self.consumers.iter() {
            crate::queues::subscription::stop_deliveries(
                &client.parts.queues,
                &consumer.subscription,
                client.now_ms,
            );
        }
    }

    /// The size of a copy that takes about as long as [`SessionChannel::release`].
    pub(super) fn release_bytes(&self) -> usize {
        (1 + self.consumers.count() + self.getters.len()) * CONSUMER_BYTES
            + self.tags.len() * DELIVERY_BYTES
    }

    /// Ends the channel: removes its consumers and requeues all unacknowledged deliveries.
    pub fn release(&mut self, client: &mut ClientSession) {
        self.closing = true;
        if let Some(tx) = self.tx.take() {
            // Uncommitted acknowledgements have no effect.
            tx.restore_settled(&mut self.tags);
        }
        run_blocking(self.release_bytes(), || self.release_consumers(client));
    }

    fn release_consumers(&mut self, client: &mut ClientSession) {
        let counters = client
            .stats
            .counters
            .as_deref()
            .unwrap_or(client.base.counters());
        self.flow.flush_to(counters, client.now_ms);
        for reply_to in self.reply_to.drain(..) {
            client.parts.reply_routes.remove(reply_to.token());
        }
        self.stop_deliveries(client);
        let now_ms = client.now_ms;
        // The last unacknowledged delivery of each consumer.
        let mut sent = FxHashMap::default();
        for (_, it) in self.tags.iter() {
            sent.insert((it.group, it.queue, it.slot), it.number);
        }
        for consumer in self.consumers.drain() {
            consumer.emit_deleted(client, self.number);
            let own = &consumer.subscription;
            let last = sent.remove(&(own.queue.group, own.queue.id, own.slot));
            let unsent = last.map_or(0, |n| n + 1);
            crate::queues::subscription::release(&client.parts.queues, own, unsent, now_ms);
        }
        for ((queue, _), getter) in self.getters.drain() {
            sent.remove(&(getter.group, queue, getter.slot));
            client
                .parts
                .queues
                .release(getter.group, queue, getter.slot, now_ms);
        }
        if client.tap.is_some() {
            for (_, unacked) in self.tags.iter() {
                tap::settled(client, self.number, "returned", unacked);
            }
        }
        // Cancelled consumers still hold their unacknowledged deliveries.
        let mut holders: Vec<_> = sent.into_keys().collect();
        holders.sort_unstable_by_key(|(g, q, s)| (*g, *q, s.key()));
        for (group, queue, slot) in holders {
            client.parts.queues.release(group, queue, slot, now_ms);
        }
        self.tags = Tags::default();
    }
}
