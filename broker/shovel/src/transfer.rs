//! Moves messages from one client to another, in order.
//!
//! With [`AckMode::OnConfirm`], a message is acked at the source once the destination confirms it,
//! so at least one side always has it. After an interruption, the source redelivers the messages in
//! flight. With [`AckMode::OnPublish`], a message is acked once written to the destination's
//! connection, and may be lost with that connection.
//!
//! Messages in flight are bounded by the prefetch count, [`UNCONFIRMED_MAX`], and the destination's
//! write backlog.

mod in_flight;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use leveret_client::amqp::{BACKLOG_BYTES, Client, Closed, Content, Delivery, Event, short};
use leveret_protocol::method::{
    BasicAck, BasicConsume, BasicPublish, BasicQos, BasicReject, ChannelOpen, ConfirmSelect,
};
use leveret_protocol::{FieldTable, Method, ReplyCode};
use tokio::time::{Instant, sleep_until};

use self::in_flight::{InFlight, Kept, Stall, State};
use crate::definition::{AckMode, Forward};

/// The limit on unconfirmed messages.
pub const UNCONFIRMED_MAX: usize = 65_536;
/// The pause in consuming after the destination nacks a message.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// The pause doubles up to this for an exchange, whose other queues get a copy with each retry.
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(32);
/// Bytes of unacknowledged messages from which no more are taken.
const KEPT_BYTES_MAX: usize = 64 << 20;
/// The time without progress after which a destination is reported as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The consumer's tag.
pub(crate) const CONSUMER_TAG: &str = "shovel";

/// The options of a transfer.
#[derive(Debug)]
pub struct Plan<'a> {
    /// The queue; empty: the one that was declared last.
    pub queue: &'a str,
    /// Arguments of the consumer.
    pub arguments: &'a FieldTable,
    /// When messages are acknowledged.
    pub ack_mode: AckMode,
    /// The limit on messages in flight; 0 sets no prefetch limit at the source.
    pub prefetch: u16,
    /// The number of messages to move; `None` means unlimited.
    pub limit: Option<u64>,
    /// A destination that refuses a message is a failure; else the message is published again.
    pub refusal_fails: bool,
    /// Timeout for an expected delivery; `None` waits forever.
    pub patience: Option<Duration>,
}

/// The reason why a transfer failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The source's channel or connection is closed.
    Source(Closed),
    /// The source cancelled the consumer, because the queue was deleted or lost its leader.
    Cancelled,
    /// The destination's channel or connection is closed.
    Destination(Closed),
    /// The destination returned a message as unroutable.
    Unroutable(String),
    /// The destination refused a message.
    Refused,
    /// No message arrived within [`Plan::patience`].
    Silent,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Failure::Source(closed) => write!(f, "source: {closed}"),
            Failure::Cancelled => f.write_str("source: the consumer was cancelled"),
            Failure::Destination(closed) => write!(f, "destination: {closed}"),
            Failure::Unroutable(text) => write!(f, "destination: a message was returned: {text}"),
            Failure::Refused => f.write_str("destination: a message was refused"),
            Failure::Silent => f.write_str("source: timed out waiting for a message"),
        }
    }
}

/// The caller's hooks for routing messages and observing progress.
pub trait Watch {
    /// Where a message goes, and with which properties.
    ///
    /// # Errors
    /// The message cannot be forwarded.
    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed>;
    /// Reports more messages that reached the destination and were acked at the source.
    fn moved(&mut self, messages: u64);
    /// Reports that the destination blocked or unblocked the connection.
    fn blocked(&mut self, blocked: bool);
    /// Why messages do not arrive; `None` once they do again.
    fn stalled(&mut self, _reason: Option<&str>) {}
    /// The destination exchange has routed a message to no queue. It also counts as moved.
    fn dropped(&mut self) {}
    /// Whether a message waits if the queue that it names is missing, or its exchange has no
    /// bindings. Otherwise it is dropped.
    fn waits_for_routes(&self) -> bool {
        false
    }
    /// Every delivery up to this tag is acknowledged.
    fn acknowledged(&mut self, _tag: u64) {}
    /// Whether a message is acknowledged at the source without being published.
    fn skips(&mut self, _delivery: &Delivery) -> bool {
        false
    }
    /// Names the consumer of the next delivery, for an owner that starts several.
    fn delivered_to(&mut self, _consumer_tag: &[u8]) {}
    /// Offers a method from the source. A `basic.cancel` ends the transfer unless it is handled.
    fn handles(&mut self, _method: &Method) -> bool {
        false
    }
}

/// A transfer that its owner drives step by step, and whose consumer the owner starts and cancels.
pub struct Transfer<'a, W> {
    source: &'a mut Client,
    destination: &'a mut Client,
    plan: &'a Plan<'a>,
    watch: &'a mut W,
    in_flight: InFlight,
    /// With [`AckMode::OnPublish`]: the last message that is not acknowledged yet, and how many there are.
    published: Option<(u64, u64)>,
    /// Messages that may still be taken.
    to_take: Option<u64>,
    /// Consuming is paused until this time.
    pause: Option<Instant>,
    heard: Instant,
    was_blocked: bool,
}

/// Moves messages until [`Plan::limit`] is reached. On return all are confirmed, and their acks are
/// in flight to the source. Both channels must be fresh. The future is safe to drop: unacked
/// messages stay at the source.
///
/// # Errors
/// See [`Failure`].
pub async fn transfer(
    source: &mut Client,
    destination: &mut Client,
    plan: &Plan<'_>,
    watch: &mut impl Watch,
) -> Result<(), Failure> {
    let mut transfer = Transfer::open(source, destination, plan, watch).await?;
    if plan.limit == Some(0) {
        return Ok(());
    }
    let consume = transfer.consume(CONSUMER_TAG)?;
    transfer
        .source
        .call(consume)
        .await
        .map_err(Failure::Source)?;
    transfer.heard = Instant::now();
    transfer.finish().await
}

impl<'a, W: Watch> Transfer<'a, W> {
    /// Turns on confirms and sets the prefetch count. The destination's channel must be fresh.
    ///
    /// # Errors
    /// A connection or a channel is closed.
    pub async fn open(
        source: &'a mut Client,
        destination: &'a mut Client,
        plan: &'a Plan<'a>,
        watch: &'a mut W,
    ) -> Result<Self, Failure> {
        if plan.ack_mode == AckMode::OnConfirm {
            let select = destination.call(ConfirmSelect { no_wait: false }).await;
            select.map_err(Failure::Destination)?;
        }
        if plan.ack_mode != AckMode::NoAck {
            let qos = BasicQos {
                prefetch_count: plan.prefetch,
                ..Default::default()
            };
            source.call(qos).await.map_err(Failure::Source)?;
        }
        Ok(Transfer {
            source,
            destination,
            plan,
            watch,
            in_flight: InFlight {
                messages: VecDeque::new(),
                first: 1,
                kept: Kept::default(),
                stall: Stall::default(),
            },
            published: None,
            to_take: plan.limit,
            pause: None,
            heard: Instant::now(),
            was_blocked: false,
        })
    }

    /// The method that starts the plan's consumer. The caller sends it to the source.
    ///
    /// # Errors
    /// The queue's name or the tag is too long.
    pub fn consume(&self, tag: &str) -> Result<BasicConsume, Failure> {
        Ok(BasicConsume {
            queue: short(self.plan.queue).map_err(Failure::Source)?,
            consumer_tag: short(tag).map_err(Failure::Source)?,
            no_ack: self.plan.ack_mode == AckMode::NoAck,
            arguments: self.plan.arguments.clone(),
            ..Default::default()
        })
    }

    /// The source's connection, for further methods. [`Transfer::step`] ignores their replies.
    pub fn source(&mut self) -> &mut Client {
        self.source
    }

    /// The transfer's observer.
    pub fn watch(&mut self) -> &mut W {
        self.watch
    }

    /// Whether the transfer can accept another delivery.
    fn takes(&self) -> bool {
        self.to_take != Some(0)
            && self.pause.is_none()
            && self.in_flight.kept.unsent.is_empty()
            && self.in_flight.kept.bytes < KEPT_BYTES_MAX
            && self.set_aside_count() < UNCONFIRMED_MAX
            && !self.destination.is_blocked()
            && self.destination.backlog() < BACKLOG_BYTES
            && self.source.backlog() < BACKLOG_BYTES
            && self.in_flight.messages.len() < UNCONFIRMED_MAX
    }

    /// The deadline for the next delivery. There is none while messages are in flight, since they
    /// may fill the prefetch window while the destination is slow.
    fn patient_until(&self, takes: bool) -> Option<Instant> {
        let patience = self.plan.patience?;
        let can_come = takes && self.in_flight.messages.is_empty();
        can_come.then(|| self.heard + patience)
    }

    /// Handles one event of either connection. Cancel-safe.
    ///
    /// # Errors
    /// See [`Failure`].
    pub async fn step(&mut self) -> Result<(), Failure> {
        let takes = self.takes();
        let wake = self.pause.or_else(|| self.patient_until(takes));
        let InFlight { kept, stall, .. } = &self.in_flight;
        let (reroute_at, stall_at) = (
            kept.reroute_at,
            stall.deadline.filter(|_| !stall.is_overdue),
        );
        let timer = |at| async move {
            match at {
                Some(at) => sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            event = self.destination.step(true) => {
                let event = event.or_else(|closed| self.recover(closed).map(|()| None))?;
                self.destination_says(event)?;
            }
            () = timer(reroute_at) => self.reroute(),
            event = self.source.step(takes) => {
                let event = event.map_err(Failure::Source)?;
                self.source_says(event)?;
            }
            () = timer(stall_at) => self.in_flight.stall.is_overdue = true,
            () = timer(wake) => match self.pause.take() {
                Some(_) => self.heard = Instant::now(),
                None => return Err(self.set_aside_failure().unwrap_or(Failure::Silent)),
            },
        }
        self.send_kept();
        self.ack_written();
        let blocked = self.destination.is_blocked();
        if blocked != self.was_blocked {
            self.was_blocked = blocked;
            self.watch.blocked(blocked);
            if let Some(reason) = self
                .in_flight
                .stall
                .reported
                .as_deref()
                .filter(|_| !blocked)
            {
                self.watch.stalled(Some(reason));
            }
        }
        self.report_stall();
        Ok(())
    }

    /// Reports why messages do not arrive, if that has changed.
    fn report_stall(&mut self) {
        let InFlight {
            messages,
            kept,
            stall,
            ..
        } = &mut self.in_flight;
        if self.was_blocked || messages.is_empty() && self.destination.is_written() {
            (stall.deadline, stall.is_overdue) = (None, false);
        } else if stall.deadline.is_none() {
            (stall.deadline, stall.is_overdue) = (Some(Instant::now() + STALL_TIMEOUT), false);
        }
        let reason = if stall.is_overdue {
            Some("the destination does not answer: messages have waited for 10 s")
        } else if kept.is_refused {
            Some("the destination refuses messages: a queue is full or has a duplicate")
        } else if !kept.unrouted.is_empty() {
            Some(kept.no_route.as_str())
        } else {
            kept.set_aside.as_deref()
        };
        if !self.was_blocked && reason != stall.reported.as_deref() {
            stall.reported = reason.map(str::to_owned);
            self.watch.stalled(reason);
        }
    }

    /// Handles a message that the destination routed to no queue. Only a filter may drop it.
    fn returned(&mut self, text: &str) {
        let returned = self.destination.take_returned().filter(|(method, _)| {
            match method.exchange.is_empty() {
                // The client that asked for a direct reply never returns under that name.
                true => !method
                    .routing_key
                    .as_bytes()
                    .starts_with(b"amq.rabbitmq.reply-to"),
                false => text == leveret_topology::NO_BINDINGS,
            }
        });
        let Some((method, content)) = returned.filter(|_| self.watch.waits_for_routes()) else {
            return self.watch.dropped();
        };
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        kept.no_route = match method.exchange.is_empty() {
            true => format!(
                "the destination has no queue {:?}",
                method.routing_key.to_string_lossy()
            ),
            false => format!(
                "the destination exchange {:?} has no bindings",
                method.exchange.to_string_lossy()
            ),
        };
        // A return has no sequence number, and a broker may have changed its properties. Unless a
        // message is equal to it, all that have its route and body are published again.
        let mut similar = Vec::new();
        for (tag, state) in messages.iter_mut().filter(|it| it.1 == State::Waits) {
            if let Some((publish, sent)) = kept.messages.get(tag)
                && (&publish.exchange, &publish.routing_key)
                    == (&method.exchange, &method.routing_key)
                && sent.body == content.body
            {
                if sent.properties == content.properties {
                    *state = State::Unrouted;
                    return;
                }
                similar.push(state);
            }
        }
        for state in similar {
            *state = State::Unrouted;
        }
    }

    /// Queues the messages that found no route for another attempt.
    fn reroute(&mut self) {
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        let in_flight: BTreeSet<u64> = messages.iter().map(|(tag, _)| *tag).collect();
        let due = kept.unrouted.difference(&in_flight).chain(&kept.unsent);
        let due: BTreeSet<u64> = due.copied().collect();
        (kept.unsent, kept.reroute_at) = (due.into_iter().collect(), None);
    }

    /// Requeues at the source the refused and unroutable messages whose routing key is obsolete.
    pub(crate) fn requeue_waiting(&mut self, is_obsolete: impl Fn(&[u8]) -> bool) {
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        let mut waiting = kept.unrouted.clone();
        if kept.is_refused {
            waiting.extend(&kept.unsent);
        }
        for (tag, _) in messages.iter() {
            waiting.remove(tag);
        }
        for tag in waiting {
            if let Some((publish, content)) = kept.messages.get(&tag)
                && is_obsolete(publish.routing_key.as_bytes())
            {
                kept.bytes -= content.properties.len() + content.body.len();
                kept.messages.remove(&tag);
                kept.unrouted.remove(&tag);
                self.source.put(BasicReject {
                    delivery_tag: tag,
                    requeue: true,
                });
            }
        }
        kept.unsent.retain(|tag| kept.messages.contains_key(tag));
    }

    /// Whether a published message awaits its confirm.
    pub(crate) fn awaits_confirms(&self) -> bool {
        !self.in_flight.messages.is_empty()
    }

    /// Whether the plan's limit is reached, and all messages are acknowledged.
    pub(crate) fn is_done(&self) -> bool {
        self.to_take == Some(0) && self.in_flight.kept.messages.is_empty()
    }

    pub(crate) async fn finish(mut self) -> Result<(), Failure> {
        while !self.is_done() {
            let is_idle =
                self.in_flight.messages.is_empty() && self.in_flight.kept.unsent.is_empty();
            let ends = self.plan.refusal_fails && self.to_take == Some(0) && is_idle;
            let stepped = match self.set_aside_failure().filter(|_| ends) {
                Some(failure) => Err(failure),
                None => self.step().await,
            };
            if stepped.is_err() {
                // Closing the channel makes the acknowledgements count, so no message comes twice.
                let _ = tokio::time::timeout(REFUSED_PAUSE, self.source.reopen()).await;
                return stepped;
            }
        }
        // Flush the publishes, then their acks. The caller waits for the rest when it closes the
        // connections.
        while !self.destination.is_written() {
            let event = self.destination.step(true).await;
            event.map_err(Failure::Destination)?;
        }
        self.ack_written();
        while self.source.backlog() > 0 {
            self.source.step(false).await.map_err(Failure::Source)?;
        }
        Ok(())
    }

    fn source_says(&mut self, event: Option<Event>) -> Result<(), Failure> {
        match event {
            Some(Event::Delivery(delivery)) => {
                self.watch
                    .delivered_to(self.source.consumer_tag().as_bytes());
                self.publish(&delivery)
            }
            Some(Event::Method(method)) if self.watch.handles(&method) => Ok(()),
            Some(Event::Method(Method::BasicCancel(_))) => Err(Failure::Cancelled),
            _ => Ok(()),
        }
    }

    fn publish(&mut self, delivery: &Delivery) -> Result<(), Failure> {
        self.heard = Instant::now();
        if self.watch.skips(delivery) {
            if self.plan.ack_mode != AckMode::NoAck {
                // Earlier messages may still await their confirms.
                self.source.put(BasicAck {
                    delivery_tag: delivery.tag,
                    multiple: false,
                });
            }
            return Ok(());
        }
        let (publish, properties) = self.watch.forward(delivery).map_err(Failure::Source)?;
        let properties = properties
            .as_deref()
            .unwrap_or(&delivery.content.properties);
        let body = &delivery.content.body;
        if self.plan.ack_mode != AckMode::OnConfirm {
            self.destination.publish(publish.clone(), properties, body);
            self.in_flight.stall.deadline = None;
        }
        if let Some(left) = &mut self.to_take {
            *left -= 1;
        }
        match self.plan.ack_mode {
            AckMode::OnConfirm => {
                let kept = &mut self.in_flight.kept;
                kept.needs_route = publish.mandatory;
                // A message keeps its place behind the last one that waits for the same route.
                let last = kept.unrouted.last().and_then(|tag| kept.messages.get(tag));
                let waits = kept.reroute_at.is_some()
                    && last.is_some_and(|(last, _)| {
                        last.exchange == publish.exchange
                            && (!last.exchange.is_empty()
                                || last.routing_key == publish.routing_key)
                    });
                kept.bytes += properties.len() + body.len();
                let content = Content {
                    properties: properties.to_vec(),
                    body: body.clone(),
                };
                kept.messages.insert(
                    delivery.tag,
                    (
                        BasicPublish {
                            mandatory: true,
                            ..publish
                        },
                        content,
                    ),
                );
                match self.destination.fits_header(properties) {
                    true if waits => {
                        kept.unrouted.insert(delivery.tag);
                    }
                    true => kept.unsent.push_back(delivery.tag),
                    false => self.set_aside(
                        delivery.tag,
                        "its headers exceed the destination's frame_max",
                    ),
                }
            }
            AckMode::OnPublish => {
                let before = self.published.map_or(0, |(_, count)| count);
                self.published = Some((delivery.tag, before + 1));
            }
            AckMode::NoAck => self.watch.moved(1),
        }
        Ok(())
    }

    fn set_aside(&mut self, tag: u64, why: &str) {
        let reason = format!("a message stays at the source: {why}");
        let kept = &mut self.in_flight.kept;
        kept.set_aside = Some(reason);
        kept.set_aside_count += 1;
        // The entry stays without its content, so that no multiple ack covers the tag.
        if let Some((_, content)) = kept.messages.get_mut(&tag) {
            let content = std::mem::take(content);
            kept.bytes -= content.properties.len() + content.body.len();
        }
    }

    /// The number of messages that the destination cannot take.
    pub(crate) fn set_aside_count(&self) -> usize {
        self.in_flight.kept.set_aside_count
    }

    fn set_aside_failure(&self) -> Option<Failure> {
        let reason = self.in_flight.kept.set_aside.clone()?;
        Some(Failure::Destination(Closed::Refused(
            ReplyCode::PreconditionFailed.code(),
            reason,
        )))
    }

    /// Reopens a channel that the destination has closed because of one message.
    fn recover(&mut self, closed: Closed) -> Result<(), Failure> {
        let way = &mut self.in_flight;
        if !closed.is(ReplyCode::PreconditionFailed) || way.messages.is_empty() {
            return Err(Failure::Destination(closed));
        }
        self.destination.put(ChannelOpen::default());
        self.destination.put(ConfirmSelect { no_wait: false });
        way.first = 1;
        let open = std::mem::take(&mut way.messages);
        for (tag, _) in &open {
            way.kept.unrouted.remove(tag);
        }
        if let (1, Some((tag, _))) = (open.len(), open.front()) {
            self.set_aside(*tag, &closed.to_string());
        } else {
            way.kept.unsent.extend(open.iter().map(|(tag, _)| tag));
            way.kept.unsent.make_contiguous().sort_unstable();
            way.kept.suspects = way.kept.unsent.len();
        }
        Ok(())
    }

    /// Publishes the kept messages that are due.
    fn send_kept(&mut self) {
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        while self.pause.is_none()
            && let Some(&tag) = kept.unsent.front()
            && let Some((publish, content)) = kept.messages.get(&tag)
        {
            let is_alone = kept.suspects > 0 || content.body.len() > kept.proven_bytes;
            if (is_alone || kept.is_alone) && !messages.is_empty() {
                return;
            }
            (kept.is_alone, kept.suspects) = (is_alone, kept.suspects.saturating_sub(1));
            kept.unsent.pop_front();
            self.destination
                .publish(publish.clone(), &content.properties, &content.body);
            messages.push_back((tag, State::Waits));
        }
    }

    /// Acknowledges everything up to this message.
    fn ack(&mut self, delivery_tag: u64) {
        self.watch.acknowledged(delivery_tag);
        self.source.put(BasicAck {
            delivery_tag,
            multiple: true,
        });
    }

    /// Acks the published messages once all have been written to the destination.
    fn ack_written(&mut self) {
        if self.destination.is_written()
            && let Some((tag, count)) = self.published.take()
        {
            self.ack(tag);
            self.watch.moved(count);
        }
    }

    fn destination_says(&mut self, event: Option<Event>) -> Result<(), Failure> {
        match event {
            Some(Event::Method(Method::BasicAck(ack))) => {
                let state = State::Confirmed;
                self.in_flight.settle(ack.delivery_tag, ack.multiple, state);
            }
            Some(Event::Method(Method::BasicNack(nack))) => {
                let state = State::Refused;
                self.in_flight
                    .settle(nack.delivery_tag, nack.multiple, state);
            }
            Some(Event::Returned(_, text)) if !self.in_flight.kept.needs_route => {
                self.returned(&text);
            }
            Some(Event::Returned(code, text)) => {
                return Err(Failure::Unroutable(format!("{code} {text}")));
            }
            _ => return Ok(()),
        }
        let (mut through, mut count) = (None, 0);
        while let Some((tag, state)) = self.in_flight.take() {
            self.in_flight.stall.deadline = None;
            let kept = &mut self.in_flight.kept;
            if let Some((_, content)) = kept.messages.get(&tag) {
                kept.proven_bytes = kept.proven_bytes.max(content.body.len());
            }
            kept.unrouted.remove(&tag);
            if state == State::Unrouted {
                kept.unrouted.insert(tag);
                kept.reroute_at
                    .get_or_insert_with(|| Instant::now() + REFUSED_PAUSE);
            } else if state == State::Refused {
                kept.unsent
                    .insert(kept.unsent.partition_point(|it| *it < tag), tag);
                if self.pause.is_none() {
                    kept.backoff = match kept.messages.get(&tag) {
                        Some((publish, _)) if publish.exchange.is_empty() => REFUSED_PAUSE,
                        _ => (kept.backoff * 2).clamp(REFUSED_PAUSE, REFUSED_PAUSE_MAX),
                    };
                    self.pause = Some(Instant::now() + kept.backoff);
                }
                kept.is_refused = true;
            } else if let Some((_, content)) = kept.messages.remove(&tag) {
                kept.bytes -= content.properties.len() + content.body.len();
                count += 1;
                kept.backoff = Duration::ZERO;
                match kept
                    .messages
                    .keys()
                    .next()
                    .is_some_and(|first| *first < tag)
                {
                    true => self.source.put(BasicAck {
                        delivery_tag: tag,
                        multiple: false,
                    }),
                    false => through = Some(tag),
                }
            }
        }
        if let Some(tag) = through {
            self.ack(tag);
        }
        if count > 0 {
            self.heard = Instant::now();
            self.watch.moved(count);
        }
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        if kept.is_refused && self.plan.refusal_fails && messages.is_empty() {
            return Err(Failure::Refused);
        }
        if kept.is_refused && kept.unsent.is_empty() && (through.is_some() || messages.is_empty()) {
            kept.is_refused = false;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
