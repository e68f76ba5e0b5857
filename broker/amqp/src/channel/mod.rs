//! The state machine of an AMQP channel (AMQP 0-9-1 section 2.2.5).
//!
//! A connection owns its channels and passes each the frames with its number. A channel does no
//! I/O: it appends frames to the connection's output ([`Core::out`]), adds publishes and
//! settlements to the connection's batch, and calls the node for everything else.

mod audit;
mod consume;
mod content;
mod declare;
mod deliver;
mod mover;
mod publish;
mod reply_to;
mod report;
mod settle;
mod stream;
mod tap;
mod tx;

use std::sync::Arc;

use leveret_protocol::method::{
    AccessRequestOk, BasicAck, BasicNack, BasicQosOk, BasicRecoverOk, BasicReject, ChannelFlowOk,
    ConfirmSelectOk,
};
use leveret_protocol::{Method, ReplyCode};
use leveret_queue::{ConsumerSlot, Limiter, QueueId, Settle, Tags};
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;

use crate::connection::{Core, Fault};
use consume::Consumers;
use content::Incoming;
use leveret_node::traffic::channel::Flow;
use settle::Unacked;

pub use content::METHOD_EXPECTED;
pub use publish::{Publish, put_return};

/// The passive consumer that holds a channel's basic.get deliveries from one queue.
#[derive(Clone, Copy, Debug)]
struct Getter {
    group: u32,
    slot: ConsumerSlot,
}

/// One channel of a connection: its consumers, unacknowledged deliveries, and confirm or
/// transaction state.
#[derive(Debug)]
pub struct Channel {
    number: u16,
    generation: u32,
    /// The broker has closed the channel and ignores all frames but channel.close and close-ok.
    closing: bool,
    released: bool,
    incoming: Option<Box<Incoming>>,
    /// The tag of the last publish; `None` unless the channel is in confirm mode.
    confirm: Option<u64>,
    tx: Option<Box<tx::Tx>>,
    consumers: Consumers,
    tags: Tags<Unacked>,
    /// Keyed by queue and the `no_ack` flag.
    getters: FxHashMap<(QueueId, bool), Getter>,
    /// The prefetch count for consumers created from now on.
    prefetch: u32,
    /// The prefetch window that all consumers share (basic.qos with global=true).
    limiter: Option<Arc<Limiter>>,
    last_queue: Option<leveret_topology::Name>,
    reply_to: Option<reply_to::ReplyTo>,
    /// The reserved index and the queue of a basic.consume that waits for an answer.
    attaching: Option<(u32, Arc<QueueInfo>)>,
    /// The queue of a basic.get that waits for an answer.
    fetching: Option<Arc<QueueInfo>>,
    /// The generated name of a queue.declare that waits for an answer.
    declaring: Option<leveret_topology::Name>,
    /// The audit entry of a queue.purge or queue.delete that waits for an answer.
    discarding: Option<Box<leveret_audit::Pending>>,
    /// The route that was computed last may have delay queues.
    may_delay: bool,
    flow: Flow,
}

/// Whether the outcome of a method depends on which queues and exchanges exist.
fn reads_metadata(method: &Method) -> bool {
    const EXCHANGE: u16 = 40;
    const QUEUE: u16 = 50;
    matches!(method, Method::BasicConsume(_) | Method::BasicGet(_))
        || matches!(method.id().0, EXCHANGE | QUEUE)
}

impl Channel {
    /// Creates a newly opened channel.
    pub fn new(number: u16, generation: u32) -> Channel {
        Channel {
            number,
            generation,
            closing: false,
            released: false,
            incoming: None,
            confirm: None,
            tx: None,
            consumers: Consumers::default(),
            tags: Tags::default(),
            getters: FxHashMap::default(),
            prefetch: 0,
            limiter: None,
            last_queue: None,
            reply_to: None,
            attaching: None,
            fetching: None,
            declaring: None,
            discarding: None,
            may_delay: false,
            flow: Flow::default(),
        }
    }

    /// The channel's message statistics.
    pub fn stats(&self) -> &Flow {
        &self.flow
    }

    /// The channel's message statistics, for updating.
    #[inline]
    pub fn stats_mut(&mut self) -> &mut Flow {
        &mut self.flow
    }

    /// Schedules the channel's statistics for the end of the poll, if this is their `first` change
    /// in it.
    #[inline]
    fn schedule_stats(&self, core: &mut Core, first: bool) {
        if first {
            core.counted.push(self.number);
        }
    }

    /// Distinguishes this channel from earlier and later channels with the same number.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Whether the broker has closed the channel and waits for close-ok.
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    /// Marks the channel as closed by the client.
    pub fn set_released(&mut self) {
        self.released = true;
    }

    /// Whether the client has closed the channel, which frees its number.
    pub fn is_released(&self) -> bool {
        self.released
    }

    /// Encodes a delivery from a queue, or a direct reply.
    #[inline]
    pub fn deliver_any(&mut self, core: &mut Core, index: u32, delivery: &leveret_queue::Delivery) {
        if index == reply_to::REPLY_INDEX {
            self.deliver_reply(core, delivery);
        } else {
            self.deliver(core, index, delivery);
        }
    }

    /// Whether the channel has a consumer or an unacknowledged delivery that other clients may be
    /// waiting for.
    pub fn has_consumers_or_unacked(&self) -> bool {
        self.consumers.iter().next().is_some() || self.tags.oldest().is_some()
    }

    /// The queue of each consumer.
    pub(crate) fn consumed_queues(&self) -> impl Iterator<Item = &QueueInfo> {
        self.consumers
            .iter()
            .map(|consumer| &*consumer.subscription.queue)
    }

    /// The number of unacknowledged deliveries, or 0 if a prefetch limit bounds them.
    pub(crate) fn unlimited_unacked(&self) -> usize {
        let is_limited = self.prefetch > 0 || self.limiter.as_ref().is_some_and(|l| l.limit() > 0);
        if is_limited { 0 } else { self.tags.len() }
    }

    /// Marks the channel as closed by the broker.
    pub fn set_closing(&mut self) {
        self.closing = true;
        self.incoming = None;
    }

    /// Handles a method other than publish, ack, nack and reject.
    ///
    /// # Errors
    /// A channel or connection exception. The caller closes the channel or the connection.
    pub fn handle(&mut self, core: &mut Core, method: Method) -> Result<(), Fault> {
        if reads_metadata(&method) {
            core.await_metadata()?;
        }
        match method {
            Method::ChannelFlow(flow) => self.channel_flow(core, flow.active),
            Method::ChannelFlowOk(_) => Ok(()),
            Method::AccessRequest(_) => {
                core.send(self.number, AccessRequestOk { ticket: 1 });
                Ok(())
            }
            Method::ExchangeDeclare(m) => self.exchange_declare(core, m),
            Method::ExchangeDelete(m) => self.exchange_delete(core, m),
            Method::ExchangeBind(m) => self.exchange_bind(core, m),
            Method::ExchangeUnbind(m) => self.exchange_unbind(core, m),
            Method::QueueDeclare(m) => self.queue_declare(core, m),
            Method::QueueDelete(m) => self.queue_delete(core, m),
            Method::QueueBind(m) => self.queue_bind(core, m),
            Method::QueueUnbind(m) => self.queue_unbind(core, m),
            Method::QueuePurge(m) => self.queue_purge(core, m),
            Method::BasicQos(m) => {
                self.qos(core, m.prefetch_size, m.prefetch_count, m.global)?;
                core.send(self.number, BasicQosOk {});
                Ok(())
            }
            Method::BasicConsume(m) => self.consume(core, m),
            Method::BasicCancel(m) => self.cancel(core, m),
            Method::BasicGet(m) => self.get(core, m),
            Method::BasicRecover(m) => {
                self.recover(core, m.requeue)?;
                core.send(self.number, BasicRecoverOk {});
                Ok(())
            }
            Method::BasicRecoverAsync(m) => self.recover(core, m.requeue),
            Method::ConfirmSelect(m) => {
                if self.tx.is_some() {
                    return Err(Fault::precondition("cannot switch from tx to confirm mode"));
                }
                if self.confirm.is_none() {
                    self.confirm = Some(0);
                    self.flow.select_confirms();
                }
                if !m.no_wait {
                    core.send(self.number, ConfirmSelectOk {});
                }
                Ok(())
            }
            Method::TxSelect(_) => self.tx_select(core),
            Method::TxCommit(_) => self.tx_commit(core),
            Method::TxRollback(_) => self.tx_rollback(core),
            other => Err(Fault::new(
                ReplyCode::CommandInvalid,
                format!("unimplemented method {}", other.name()),
            )),
        }
    }

    /// Handles basic.ack.
    pub fn ack(&mut self, core: &mut Core, m: BasicAck) -> Result<(), Fault> {
        self.settle(core, m.delivery_tag, m.multiple, Settle::Ack)
    }

    /// Handles basic.nack (RabbitMQ extension).
    pub fn nack(&mut self, core: &mut Core, m: BasicNack) -> Result<(), Fault> {
        self.settle(core, m.delivery_tag, m.multiple, Self::rejection(m.requeue))
    }

    /// Handles basic.reject.
    pub fn reject(&mut self, core: &mut Core, m: BasicReject) -> Result<(), Fault> {
        if m.requeue && core.node.bodies().retries().was_used() {
            return self.requeue_failed(core, m.delivery_tag);
        }
        self.settle(core, m.delivery_tag, false, Self::rejection(m.requeue))
    }

    fn rejection(requeue: bool) -> Settle {
        if requeue {
            Settle::Requeue
        } else {
            Settle::Drop
        }
    }

    /// Handles channel.flow. Like RabbitMQ, accepts active=true and refuses active=false.
    fn channel_flow(&mut self, core: &mut Core, active: bool) -> Result<(), Fault> {
        if !active {
            return Err(Fault::new(ReplyCode::NotImplemented, "active=false"));
        }
        core.send(self.number, ChannelFlowOk { active: true });
        Ok(())
    }

    /// Handles basic.qos with RabbitMQ's semantics. global=true sets the window that the channel's
    /// consumers share. global=false sets the prefetch of each new consumer and lifts the shared
    /// window.
    fn qos(&mut self, core: &mut Core, size: u32, count: u16, global: bool) -> Result<(), Fault> {
        if size != 0 {
            return Err(Fault::new(
                ReplyCode::NotImplemented,
                format!("prefetch_size!=0 ({size})"),
            ));
        }
        let mut shared = u32::from(count);
        if !global {
            self.prefetch = std::mem::take(&mut shared);
        }
        match &self.limiter {
            Some(limiter) => {
                limiter.set_limit(shared);
                let waiters = limiter.take_waiters();
                core.node.resume(waiters, core.now_ms);
            }
            None if shared > 0 => {
                let limiter = Arc::new(Limiter::new(shared));
                self.set_shared_limiter(core, limiter);
            }
            None => {}
        }
        Ok(())
    }

    /// Stops deliveries to all consumers: the first step of [`Channel::release`]. They keep their
    /// unacknowledged messages, so that those do not pass from one closing consumer to the next.
    pub fn pause_consumers(&mut self, core: &mut Core) {
        for consumer in self.consumers.iter() {
            consumer.subscription.pause(&core.node, core.now_ms);
        }
    }

    /// Ends the channel: removes its consumers and requeues all unacknowledged deliveries.
    pub fn release(&mut self, core: &mut Core) {
        self.closing = true;
        self.incoming = None;
        if let Some(tx) = self.tx.take() {
            // Uncommitted acknowledgements have no effect.
            tx.restore_settled(&mut self.tags);
        }
        self.flow.flush();
        if let Some(reply_to) = self.reply_to.take() {
            core.node.reply_routes().remove(reply_to.token());
        }
        self.pause_consumers(core);
        let now_ms = core.now_ms;
        for consumer in self.consumers.drain() {
            consumer.emit_deleted(core, self.number);
            consumer.subscription.release(&core.node, now_ms);
        }
        for ((queue, _), getter) in self.getters.drain() {
            core.node.release(getter.group, queue, getter.slot, now_ms);
        }
        if core.tap.is_some() {
            for (_, unacked) in self.tags.iter() {
                tap::settled(core, self.number, "returned", unacked);
            }
        }
        // Cancelled consumers still hold their unacknowledged deliveries.
        let mut holders: Vec<_> = self
            .tags
            .iter()
            .map(|(_, u)| (u.group, u.queue, u.slot))
            .collect();
        holders.sort_unstable_by_key(|(g, q, s)| (*g, *q, s.key()));
        holders.dedup();
        for (group, queue, slot) in holders {
            core.node.release(group, queue, slot, now_ms);
        }
        self.tags = Tags::default();
    }

    /// Returns the tag of the oldest unacknowledged delivery and the timeout, if it has exceeded
    /// `timeout_of` its queue (in milliseconds). Times are truncated to seconds, so their
    /// difference can be up to one second too large.
    pub fn timed_out_delivery(
        &self,
        now_s: u32,
        timeout_of: impl FnOnce(QueueId) -> Option<u64>,
    ) -> Option<(u64, u64)> {
        let (tag, oldest) = self.tags.oldest()?;
        let timeout_ms = timeout_of(oldest.queue)?;
        let waited_s = u64::from(now_s.saturating_sub(oldest.at_s));
        (waited_s > timeout_ms.div_ceil(1000)).then_some((tag, timeout_ms))
    }
}
