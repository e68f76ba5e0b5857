//! One direction of a bridge: a single [`Transfer`] with a consumer for each forwarded queue.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use leveret_client::amqp::{Client, Closed, Delivery, short};
use leveret_protocol::method::{BasicCancel, BasicConsume, BasicPublish};
use leveret_protocol::{FieldTable, Method, ReplyCode};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::broker::Broker;
use super::listing::TAP_PREFIX;
use super::report::Report;
use crate::definition::{AckMode, Forward};
use crate::migrate::headers::properties;
use crate::migrate::mover::Outcome;
use crate::transfer::{Failure, Plan, Transfer, Watch};

/// The limit on one queue's messages in flight, and so on its duplicates after a failure.
const PREFETCH: u16 = 50;
/// The priority of the link's consumers, so that a client that arrives is served first.
const PRIORITY: i32 = -1000;
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// The time for which a queue that refused a consumer is left out. Each refusal closes the channel
/// of all queues.
const REFUSED_DELAY: Duration = Duration::from_secs(30);
/// Timeout for the last confirms when the link stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    Active,
    Cancelling,
}

/// The state that a [`Link`] shares with its task.
#[derive(Default)]
struct Shared {
    wanted: RefCell<BTreeSet<String>>,
    /// The number and phase of each queue's consumer. Its tag is the number, a space and the queue.
    consumers: RefCell<BTreeMap<String, (u32, Phase)>>,
    changed: Notify,
    is_connected: Cell<bool>,
    stops: Cell<bool>,
    moved: Cell<u64>,
}

pub struct Link {
    shared: Rc<Shared>,
    task: JoinHandle<()>,
}

impl Link {
    pub fn start(vhost: &str, from: &Rc<Broker>, to: &Rc<Broker>, report: &Rc<Report>) -> Link {
        let shared = Rc::new(Shared::default());
        let forwarder = Forwarder {
            vhost: vhost.to_owned(),
            from: from.clone(),
            to: to.clone(),
            report: report.clone(),
            shared: shared.clone(),
            refused: BTreeMap::new(),
            number: 0,
            queue: String::new(),
        };
        Link {
            shared,
            task: tokio::task::spawn_local(forwarder.run()),
        }
    }

    /// Sets the queues to consume from.
    pub fn forward(&self, queues: BTreeSet<String>) {
        self.shared.wanted.replace(queues);
        self.shared.changed.notify_one();
    }

    /// The number of the link's consumers on a queue; `None` while it changes.
    pub fn consumers(&self, queue: &str) -> Option<u32> {
        match self.shared.consumers.borrow().get(queue) {
            Some((_, phase)) => (*phase == Phase::Active).then_some(1),
            None => Some(0),
        }
    }

    pub fn is_connected(&self) -> bool {
        self.shared.is_connected.get()
    }

    pub fn moved(&self) -> u64 {
        self.shared.moved.get()
    }

    /// Cancels the consumers, and waits for the messages in flight.
    pub async fn stop(&mut self) {
        if !self.shared.stops.replace(true) {
            self.forward(BTreeSet::new());
            // After the timeout, the broker requeues the unacked messages.
            let _ = timeout(STOP_TIMEOUT, &mut self.task).await;
            self.task.abort();
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Forwarder {
    vhost: String,
    from: Rc<Broker>,
    to: Rc<Broker>,
    report: Rc<Report>,
    shared: Rc<Shared>,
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

impl Forwarder {
    fn warn(&self, why: &str) {
        self.report.warn(format!(
            "virtual host {}: messages for the {} wait: {why}",
            self.vhost, self.to.role
        ));
    }

    async fn run(mut self) {
        while !self.shared.stops.get() {
            if let Err(why) = self.connect().await {
                self.warn(&format!("{why}; reconnecting"));
                sleep(RECONNECT_DELAY).await;
            }
        }
    }

    async fn connect(&mut self) -> Result<(), String> {
        let (mut source, mut destination) =
            tokio::try_join!(self.from.connect(&self.vhost), self.to.connect(&self.vhost))?;
        self.shared.is_connected.set(true);
        let result = self.transfer(&mut source, &mut destination).await;
        self.shared.is_connected.set(false);
        // An orderly close makes the last acks count.
        let _ = tokio::join!(
            source.close_within(CLOSE_TIMEOUT),
            destination.close_within(CLOSE_TIMEOUT)
        );
        let consumers = self.shared.consumers.take();
        if let Err(Failure::Source(why @ Closed::Refused(..))) = &result
            && !why.is(ReplyCode::ConnectionForced)
        {
            // Replies come in order, so the oldest consumer without one was refused.
            let starting = consumers
                .into_iter()
                .filter(|(_, it)| it.1 == Phase::Starting);
            self.refused.extend(
                starting
                    .min_by_key(|(_, it)| it.0)
                    .map(|(queue, _)| (queue, Instant::now())),
            );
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
        // This message routes nowhere. Without write permission it closes the channel before any
        // consumer starts, so the retries do not use up the source's delivery limits.
        destination.publish(BasicPublish::default(), &[0, 0], &[]);
        let mut transfer = Transfer::open(source, destination, &plan, self).await?;
        shared.changed.notify_one();
        while !shared.stops.get()
            || !shared.consumers.borrow().is_empty()
            || transfer.awaits_confirms()
        {
            tokio::select! {
                biased;
                () = shared.changed.notified() => {}
                stepped = transfer.step() => {
                    stepped?;
                    continue;
                }
            }
            for method in transfer.watch().adjust().map_err(Failure::Source)? {
                transfer.source().put(method);
            }
            transfer.requeue_waiting(|queue| {
                let (wanted, queue) = (shared.wanted.borrow(), String::from_utf8_lossy(queue));
                !wanted.contains(&*queue) && !wanted.contains(&format!("{TAP_PREFIX}{queue}"))
            });
        }
        Ok(())
    }

    /// The methods that start and cancel consumers to match the wanted queues.
    fn adjust(&mut self) -> Result<Vec<Method>, Closed> {
        let (wanted, mut consumers) = (
            self.shared.wanted.borrow(),
            self.shared.consumers.borrow_mut(),
        );
        self.refused
            .retain(|queue, at| wanted.contains(queue) && at.elapsed() < REFUSED_DELAY);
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

impl Watch for Forwarder {
    fn delivered_to(&mut self, consumer_tag: &[u8]) {
        parse_tag(consumer_tag)
            .unwrap_or_default()
            .1
            .clone_into(&mut self.queue);
    }

    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed> {
        let queue = self.queue.strip_prefix(TAP_PREFIX).unwrap_or(&self.queue);
        let only_user = (!self.to.may_impersonate.get()).then(|| self.to.first.login().0);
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

    fn waits_for_routes(&self) -> bool {
        true
    }
}
