//! A single [`Transfer`] that serves many queues of one direction, and reconnects after failures.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use leveret_amqp_codec::method::{
    BasicCancel, BasicConsume, BasicGet, BasicPublish, TxRollback, TxSelect,
};
use leveret_amqp_codec::{FieldTable, Method, ReplyCode};
use leveret_client::amqp::{Client, CloseCause, Closed, Delivery, short};
use leveret_transfer::{AckMode, Failure, Forward, Plan, Transfer, Unroutable, Watch};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::broker::Broker;
use super::polls::Polls;
use super::report::Report;
use crate::headers::{mark_again, properties};
use crate::mover::Outcome;
use crate::queues::TAP_PREFIX;

/// The limit on one queue's messages in flight, and so on its duplicates after a failure.
pub const PREFETCH: u16 = 50;
/// The priority of the link's consumers, so that a client that arrives is served first.
const PRIORITY: i32 = -1000;
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// The time for which a queue that refused a consumer is left out. Each refusal closes the channel
/// of all queues.
const REFUSED_DELAY: Duration = Duration::from_secs(30);
/// The same time for a missing queue, which the next round may declare again.
const MISSING_DELAY: Duration = Duration::from_secs(1);
/// The time for which messages stay unacked while the destination is unreachable. A requeue counts
/// towards RabbitMQ's delivery limit, but a service that moves back needs the messages.
const HOLD: Duration = Duration::from_secs(5);
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Starting,
    Active,
    Cancelling,
}

/// The state that a link shares with a forwarder.
#[derive(Default)]
pub struct Shared {
    pub wanted: RefCell<BTreeSet<String>>,
    /// The number and phase of each queue's consumer. Its tag is the number, a space and the queue.
    pub consumers: RefCell<BTreeMap<String, (u32, Phase)>>,
    /// For each queue, the unacked messages at the last adjustment plus those taken since.
    pub held: RefCell<BTreeMap<Vec<u8>, usize>>,
    /// Whether the destination takes no messages, so deliveries may wait unread.
    pub is_stalled: Cell<bool>,
    pub changed: Notify,
    pub is_connected: Cell<bool>,
    pub stops: Cell<bool>,
    pub moved: Cell<u64>,
}

pub struct Forwarder {
    vhost: String,
    from: Rc<Broker>,
    to: Rc<Broker>,
    report: Rc<Report>,
    shared: Rc<Shared>,
    /// `None` if the forwarder consumes its queues.
    polls: Option<Polls>,
    /// The time until which each queue is left out.
    refused: BTreeMap<String, Instant>,
    /// The number of the newest consumer.
    number: u32,
    /// The queue of the current delivery.
    queue: String,
}

fn parse_tag(tag: &[u8]) -> Option<(u32, &str)> {
    let (number, queue) = str::from_utf8(tag).ok()?.split_once(' ')?;
    Some((number.parse().ok()?, queue))
}

/// Fails if the user may not publish, before any message is taken from the source. The trial
/// message is rolled back, so that the broker does not count it as unroutable.
async fn check_write_permission(destination: &mut Client) -> Result<(), Closed> {
    destination.call(TxSelect::default()).await?;
    destination.publish(BasicPublish::default(), &[0, 0], &[]);
    destination.call(TxRollback::default()).await?;
    // A transactional channel cannot get confirms.
    destination.reopen().await
}

impl Forwarder {
    pub fn new(
        vhost: &str,
        [from, to]: [&Rc<Broker>; 2],
        report: &Rc<Report>,
        shared: &Rc<Shared>,
        polls: Option<Polls>,
    ) -> Forwarder {
        Forwarder {
            vhost: vhost.to_owned(),
            from: from.clone(),
            to: to.clone(),
            report: report.clone(),
            shared: shared.clone(),
            polls,
            refused: BTreeMap::new(),
            number: 0,
            queue: String::new(),
        }
    }

    fn warn(&self, why: &str) {
        self.report.warn(format!(
            "virtual host {}: messages for the {} wait: {why}",
            self.vhost, self.to.role
        ));
    }

    pub async fn run(mut self) {
        while !self.shared.stops.get() {
            if self.polls.is_some() && self.shared.wanted.borrow().is_empty() {
                self.shared.changed.notified().await;
            } else if let Err(why) = self.connect().await {
                self.warn(&format!("{why}; reconnecting"));
                sleep(RECONNECT_DELAY).await;
            }
        }
    }

    async fn connect(&mut self) -> Result<(), String> {
        let (mut source, mut destination) =
            tokio::try_join!(self.from.connect(&self.vhost), self.to.connect(&self.vhost))?;
        let result = self.transfer(&mut source, &mut destination).await;
        self.shared.is_connected.set(false);
        // An orderly close makes the last acks count.
        let _ = tokio::join!(
            source.close_within(CLOSE_TIMEOUT),
            destination.close_within(CLOSE_TIMEOUT)
        );
        self.shared.is_stalled.set(false);
        self.shared.held.take();
        let consumers = self.shared.consumers.take();
        let polls = self.polls.as_mut().map(std::mem::take).unwrap_or_default();
        if let Err(Failure::Source(why @ Closed::Refused(..))) = &result
            && !why.is(ReplyCode::ConnectionForced)
        {
            // Replies come in order, so the oldest consume or get without one was refused.
            let starting = consumers
                .into_iter()
                .filter(|(_, it)| it.1 == Phase::Starting);
            let oldest = starting.min_by_key(|(_, it)| it.0).map(|(queue, _)| queue);
            let delay = if why.cause() == Some(CloseCause::NoQueue) {
                MISSING_DELAY
            } else {
                REFUSED_DELAY
            };
            if let Some(queue) = oldest.or(polls.awaited().cloned()) {
                self.refused.insert(queue, Instant::now() + delay);
            }
        }
        result.map_err(|failure| match failure {
            Failure::Source(why) => format!("{}: {why}", self.from.role),
            Failure::Destination(why) => format!("{}: {why}", self.to.role),
            other => other.to_string(),
        })
    }

    async fn transfer(
        &mut self,
        source: &mut Client,
        destination: &mut Client,
    ) -> Result<(), Failure> {
        let plan = Plan {
            queue: "",
            arguments: &FieldTable::new(),
            ack_mode: AckMode::OnConfirm,
            prefetch: PREFETCH,
            limit: None,
            refusal_fails: false,
            patience: None,
        };
        let shared = self.shared.clone();
        let checked = check_write_permission(destination).await;
        checked.map_err(Failure::Destination)?;
        let mut transfer = Transfer::open(source, destination, &plan, self).await?;
        shared.is_connected.set(true);
        shared.changed.notify_one();
        while !shared.stops.get()
            || transfer.watch().expects_deliveries()
            || transfer.awaits_confirms()
        {
            let due = transfer.watch().polls.as_ref().and_then(Polls::due);
            tokio::select! {
                biased;
                () = shared.changed.notified() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                stepped = transfer.step() => match stepped {
                    Ok(()) => continue,
                    Err(Failure::Destination(why)) => replace_destination(&mut transfer, why).await?,
                    failed => return failed,
                }
            }
            let mut held = BTreeMap::new();
            for queue in transfer.held() {
                *held.entry(queue.to_vec()).or_default() += 1;
            }
            for method in transfer.watch().adjust(&held).map_err(Failure::Source)? {
                transfer.source().put(method);
            }
            shared.held.replace(held);
            shared.is_stalled.set(transfer.is_stalled());
            transfer.requeue_waiting(|queue| {
                let (wanted, queue) = (shared.wanted.borrow(), String::from_utf8_lossy(queue));
                !wanted.contains(&*queue) && !wanted.contains(&format!("{TAP_PREFIX}{queue}"))
            });
        }
        Ok(())
    }

    fn expects_deliveries(&self) -> bool {
        match &self.polls {
            Some(polls) => polls.awaited().is_some(),
            None => !self.shared.consumers.borrow().is_empty(),
        }
    }

    /// The methods to send to the source now. `held` counts the unacked messages of each queue.
    fn adjust(&mut self, held: &BTreeMap<Vec<u8>, usize>) -> Result<Vec<Method>, Closed> {
        let (shared, now) = (self.shared.clone(), Instant::now());
        let wanted = shared.wanted.borrow();
        self.refused
            .retain(|queue, until| wanted.contains(queue) && now < *until);
        let Some(polls) = &mut self.polls else {
            return self.adjust_consumers();
        };
        let credit = |queue: &str| {
            if self.refused.contains_key(queue) {
                0
            } else {
                usize::from(PREFETCH).saturating_sub(*held.get(queue.as_bytes()).unwrap_or(&0))
            }
        };
        let get = |queue: String| {
            Ok(Method::from(BasicGet {
                queue: short(&queue)?,
                ..Default::default()
            }))
        };
        polls.sweep(&wanted, credit).into_iter().map(get).collect()
    }

    /// The methods that start and cancel consumers to match the wanted queues.
    fn adjust_consumers(&mut self) -> Result<Vec<Method>, Closed> {
        let (wanted, mut consumers) = (
            self.shared.wanted.borrow(),
            self.shared.consumers.borrow_mut(),
        );
        let mut methods = Vec::new();
        for (queue, (number, phase)) in consumers.iter_mut() {
            if *phase != Phase::Cancelling && !wanted.contains(queue) {
                *phase = Phase::Cancelling;
                methods.push(Method::from(BasicCancel {
                    consumer_tag: short(&format!("{number} {queue}"))?,
                    no_wait: false,
                }));
            }
        }
        for queue in wanted.iter() {
            if consumers.contains_key(queue) || self.refused.contains_key(queue) {
                continue;
            }
            self.number = (self.number + 1) % 1_000_000_000;
            consumers.insert(queue.clone(), (self.number, Phase::Starting));
            let mut arguments = FieldTable::new();
            arguments.insert("x-priority", PRIORITY);
            methods.push(Method::from(BasicConsume {
                queue: short(queue)?,
                consumer_tag: short(&format!("{} {queue}", self.number))?,
                arguments,
                ..Default::default()
            }));
        }
        Ok(methods)
    }
}

/// Connects to the destination again, while the source's messages stay unacked.
async fn replace_destination(
    transfer: &mut Transfer<'_, Forwarder>,
    why: Closed,
) -> Result<(), Failure> {
    let forwarder = transfer.watch();
    let (to, vhost) = (forwarder.to.clone(), forwarder.vhost.clone());
    forwarder.warn(&format!("{}: {why}; reconnecting", to.role));
    forwarder.shared.is_connected.set(false);
    let deadline = Instant::now() + HOLD;
    let mut connecting = std::pin::pin!(async {
        loop {
            sleep(RECONNECT_DELAY).await;
            match to.connect(&vhost).await {
                Err(_) if Instant::now() < deadline => {}
                result => return result.map_err(|_| Failure::Destination(why.clone())),
            }
        }
    });
    let client = loop {
        tokio::select! {
            client = &mut connecting => break client?,
            // The source still needs acks and heartbeats.
            sent = transfer.source().step(false) => drop(sent.map_err(Failure::Source)?),
        }
    };
    leveret_host::reached("bridge keeps its messages while it reconnects");
    transfer.resume(client, &why, mark_again);
    transfer.watch().shared.is_connected.set(true);
    Ok(())
}

impl Watch for Forwarder {
    fn delivered_to(&mut self, consumer_tag: &[u8]) {
        match &mut self.polls {
            Some(polls) => self.queue = polls.answered(true),
            None => parse_tag(consumer_tag)
                .unwrap_or_default()
                .1
                .clone_into(&mut self.queue),
        }
    }

    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed> {
        let queue = self.queue.strip_prefix(TAP_PREFIX).unwrap_or(&self.queue);
        let only_user = self.to.only_user();
        let mut held = self.shared.held.borrow_mut();
        *held.entry(queue.as_bytes().to_vec()).or_default() += 1;
        let publish = BasicPublish {
            routing_key: short(queue)?,
            ..Default::default()
        };
        Ok((
            publish,
            properties(delivery, queue, true, only_user, &mut Outcome::default()),
        ))
    }

    fn handles(&mut self, method: &Method) -> bool {
        let (tag, has_ended) = match method {
            Method::BasicConsumeOk(it) => (&it.consumer_tag, false),
            Method::BasicCancelOk(it) => (&it.consumer_tag, true),
            Method::BasicCancel(it) => (&it.consumer_tag, true),
            Method::BasicGetEmpty(_) => {
                return self.polls.as_mut().map(|it| it.answered(false)).is_some();
            }
            _ => return false,
        };
        let mut consumers = self.shared.consumers.borrow_mut();
        if let Some((number, queue)) = parse_tag(tag.as_bytes())
            && let Some((_, phase)) = consumers.get_mut(queue).filter(|it| it.0 == number)
        {
            if has_ended {
                consumers.remove(queue);
            } else if *phase == Phase::Starting {
                *phase = Phase::Active;
            }
        }
        true
    }

    fn moved(&mut self, messages: u64) {
        self.shared.moved.update(|moved| moved + messages);
    }

    fn blocked(&mut self, blocked: bool) {
        self.stalled(blocked.then_some("it has a memory or disk alarm"));
    }

    fn stalled(&mut self, reason: Option<&str>) {
        if let Some(reason) = reason {
            self.warn(reason);
        }
    }

    fn unroutable(&self) -> Unroutable {
        Unroutable::KeepIfUnbound
    }
}
