//! A consumer of one queue or stream. Each of its connections has other habits.

use std::collections::VecDeque;

use leveret_amqp_codec::method::{
    BasicAck, BasicCancel, BasicConsume, BasicGet, BasicNack, BasicQos, BasicReject, TxCommit,
    TxSelect,
};
use leveret_amqp_codec::{FieldTable, Method, ReplyCode};
use leveret_client::amqp::{Closed, Event, Incoming};

use super::amqp10::Amqp10;
use super::connection::{Connection, Result};
use super::features::Feature;
use super::methods::short;
use super::stomp::Stomp;
use super::topology::{Outlet, Queue, QueueIndex, Stage, VHOST, queue_name};
use super::{Context, content};
use crate::checks::{Check, Delivery, Period, Settlement, Subscription, Verdict};

pub(super) const REFUSED_COMMIT: &str = "client: refused transaction with acks";
const TAG: &str = "consumer";
/// How often an idle consumer checks whether it should end.
const POLL_MS: u64 = 500;

#[derive(Debug, Default)]
struct Habits {
    /// The consumer runs after the faults, and acks everything at once.
    drains: bool,
    gets: bool,
    auto_ack: bool,
    transactional: bool,
    cancels_on_failover: bool,
    /// The consumer has room for all messages, and stays for long.
    is_idle: bool,
    prefetch: u16,
    /// The longest pause between two rounds of settling.
    hold_ms: u64,
    /// The consumer settles nothing for this long after it has subscribed.
    hang_ms: u64,
}

impl Habits {
    fn draw(cx: &Context, id: QueueIndex, drains: bool) -> Habits {
        let queue = &cx.topology().queues[id];
        let is_worker = queue.outlet == Some(Outlet::Worker);
        if drains {
            // A transaction with more messages than its target's limit never succeeds.
            let is_limited = is_worker && cx.topology().queues[id + 1].may_refuse();
            return Habits {
                drains,
                transactional: is_worker,
                prefetch: if is_limited { 1 } else { 200 },
                hold_ms: 10,
                ..Habits::default()
            };
        }
        let is_plain = !queue.is_stream() && !is_worker;
        let auto_ack = is_plain && cx.uses(Feature::AutoAck, 6);
        let is_idle = cx.uses(Feature::IdleConsumers, 3);
        Habits {
            drains,
            is_idle,
            hang_ms: 0,
            gets: is_plain
                && !is_idle
                && !queue.has_single_active_consumer
                && cx.uses(Feature::Gets, 4),
            auto_ack,
            transactional: is_worker
                || (is_plain && !auto_ack && cx.uses(Feature::Transactions, 5)),
            cancels_on_failover: is_plain && cx.uses(Feature::ConsumerArguments, 8),
            prefetch: if is_idle {
                1000
            } else if queue.may(|it| it.has_limit()) && cx.uses(Feature::TightRules, 1) {
                // A queue reaches its limit only beside consumers that are full.
                cx.between(1, 3) as u16
            } else {
                cx.skewed(1, 60) as u16
            },
            hold_ms: if cx.uses(Feature::SlowConsumers, 4) {
                if queue.may(|it| it.timeout.is_some()) {
                    5000
                } else {
                    3000
                }
            } else {
                cx.skewed(20, 3000)
            },
        }
    }
}

struct Consumer<'a> {
    cx: &'a Context,
    id: QueueIndex,
    queue: &'a Queue,
    habits: Habits,
    is_steady: bool,
    /// The consumer requeues single messages with a delivery time that is this far away.
    wait_ms: Option<u64>,
    connection: Connection,
    /// The unsettled deliveries: their tags, and their indexes in the history unless they are probes.
    held: VecDeque<(u64, Option<usize>)>,
    is_cancelled: bool,
    /// A `basic.get` awaits its reply, or a `basic.consume` is not yet followed by `cancel-ok`.
    expects_deliveries: bool,
}

/// Consumes until the faults end or, if `drains` is set, until the run does.
pub(super) async fn run(cx: Context, id: QueueIndex, drains: bool) {
    while drains || !cx.world.has_faults_ended() {
        let result = use_connection(&cx, id, Habits::draw(&cx, id, drains)).await;
        cx.recover(cx.topology().locate(id).0, result).await;
        if !drains && (cx.one_in(3) || cx.uses(Feature::BriefConsumers, 2)) {
            cx.world.sleep(cx.skewed(100, 2000)).await;
        }
    }
}

/// Runs a worker that hangs on each of its connections, and then resumes or leaves.
pub(super) async fn run_hung(cx: Context, id: QueueIndex) {
    while !cx.world.has_faults_ended() {
        let habits = Habits {
            hang_ms: cx.between(3000, 20_000),
            auto_ack: false,
            ..Habits::draw(&cx, id, false)
        };
        let result = use_connection(&cx, id, habits).await;
        cx.recover(cx.topology().locate(id).0, result).await;
    }
}

async fn use_connection(cx: &Context, id: QueueIndex, habits: Habits) -> Result<()> {
    let queue = &cx.topology().queues[id];
    let may_be_refused = habits.auto_ack && queue.may(|it| it.key_concurrency().is_some());
    let needs_amqp = habits.drains
        || may_be_refused
        || habits.gets
        || habits.cancels_on_failover
        || queue.outlet == Some(Outlet::Worker);
    let dialect = (!needs_amqp && cx.uses(Feature::Stomp, 3)).then(|| Box::<Stomp>::default() as _);
    let is_amqp10 = || !needs_amqp && !habits.transactional && cx.uses(Feature::Amqp10, 2);
    let is_amqp10 = dialect.is_none() && is_amqp10();
    let may_name_times =
        is_amqp10 && queue.follows_delivery_times && cx.workload.has_true_clocks.get();
    let wait_ms = (may_name_times && !cx.one_in(3)).then(|| cx.skewed(100, 3000));
    let dialect =
        dialect.or(is_amqp10.then(|| Box::new(Amqp10::new(habits.is_idle, wait_ms)) as _));
    let connection = Connection::open_with(cx, cx.any_node(), VHOST, dialect).await?;
    cx.history().connections[connection.id].reads = Some(id);
    cx.history().connections[connection.id].has_automatic_acks = habits.auto_ack;
    cx.history().connections[connection.id].is_amqp10 = is_amqp10;
    cx.world.note(format_args!(
        "connection {} reads q{id} with {habits:?}",
        connection.id
    ));
    let mut consumer = Consumer {
        cx,
        id,
        queue,
        is_steady: habits.is_idle || !is_amqp10,
        wait_ms,
        habits,
        connection,
        held: VecDeque::new(),
        is_cancelled: false,
        expects_deliveries: false,
    };
    let result = consumer.consume().await;
    consumer.accept_deferred();
    if result.is_err() && consumer.habits.auto_ack && consumer.expects_deliveries {
        consumer.record_break();
    }
    match result {
        Err(error) if may_be_refused && error.is(ReplyCode::PreconditionFailed) => {
            cx.history().connections[consumer.connection.id].is_refused = true;
            Ok(())
        }
        result => result,
    }
}

impl Consumer<'_> {
    /// Records that automatic acks may lose messages until the node drops the broken connection.
    fn record_break(&self) {
        let (cx, remote_end) = (self.cx.clone(), self.connection.remote_end);
        let (mut history, stage) = (self.cx.history(), Stage::Queue(self.id));
        let opened_ms = history.connections[self.connection.id].opened_ms;
        let period = Period::open(&mut history.broken_automatic_acks, stage, opened_ms);
        self.cx.world.spawn(async move {
            remote_end.released().await;
            cx.history().broken_automatic_acks[period].until_ms = cx.now();
        });
    }

    async fn consume(&mut self) -> Result<()> {
        let cx = self.cx;
        if self.habits.transactional {
            self.connection.call(TxSelect {}).await?;
        }
        if !self.habits.gets {
            self.subscribe().await?;
        }
        let hung_until_ms = cx.now() + self.habits.hang_ms;
        cx.history().connections[self.connection.id].hung_until_ms = hung_until_ms;
        let until_ms = hung_until_ms
            + (if self.habits.is_idle {
                cx.skewed(3000, 40_000)
            } else if cx.uses(Feature::BriefConsumers, 2) {
                cx.skewed(200, 1500)
            } else {
                cx.skewed(500, 40_000)
            });
        let mut settle_ms = hung_until_ms;
        while !self.is_cancelled
            && (self.habits.drains || (cx.now() < until_ms && !cx.world.has_faults_ended()))
        {
            if self.habits.gets {
                self.get().await?;
            }
            self.accept_deferred();
            let was_idle = self.held.is_empty();
            let wake_ms = if was_idle { u64::MAX } else { settle_ms };
            if let Some(incoming) = self
                .connection
                .receive(wake_ms.min(cx.now() + POLL_MS))
                .await?
            {
                self.accept(cx.now(), incoming);
            }
            if was_idle || cx.now() >= settle_ms {
                if !was_idle {
                    self.settle().await?;
                }
                settle_ms = hung_until_ms.max(cx.now() + cx.between(1, self.habits.hold_ms));
            }
        }
        self.leave().await
    }

    async fn subscribe(&mut self) -> Result<()> {
        let (cx, habits) = (self.cx, &self.habits);
        let mut arguments = FieldTable::new();
        let mut subscription = Subscription {
            queue: self.id,
            prefetch: habits.prefetch.into(),
            is_steady: self.is_steady,
            is_transactional: habits.transactional,
            ..Subscription::default()
        };
        let is_plain = !self.queue.is_stream() && !habits.drains;
        if self.queue.is_stream() {
            let latest = cx
                .history()
                .deliveries
                .iter()
                .rfind(|it| it.queue == self.id)
                .and_then(|it| it.offset);
            match (cx.between(0, 4), latest) {
                (0, _) if !habits.drains => arguments.insert("x-stream-offset", "next"),
                (1, _) if !habits.drains => arguments.insert("x-stream-offset", "last"),
                (2 | 3, Some(offset)) if !habits.drains => {
                    arguments.insert("x-stream-offset", offset as i64);
                    subscription.from_offset = Some(offset);
                }
                _ => {
                    arguments.insert("x-stream-offset", "first");
                    subscription.from_offset = Some(0);
                }
            }
        }
        if is_plain
            && !self.queue.has_single_active_consumer
            && cx.uses(Feature::ConsumerArguments, 3)
        {
            arguments.insert("x-priority", cx.between(0, 2) as i64);
        }
        if habits.cancels_on_failover {
            arguments.insert("x-cancel-on-ha-failover", true);
            cx.history().connections[self.connection.id].cancels_on_failover = true;
        }
        cx.history().connections[self.connection.id].subscription = Some(subscription);
        let global = is_plain && cx.uses(Feature::ChannelPrefetch, 3);
        self.connection
            .call(BasicQos {
                prefetch_size: 0,
                prefetch_count: habits.prefetch,
                global,
            })
            .await?;
        let consume = BasicConsume {
            queue: short(&queue_name(self.id)),
            consumer_tag: short(TAG),
            no_ack: habits.auto_ack,
            arguments,
            ..Default::default()
        };
        self.expects_deliveries = true;
        self.connection.call(consume).await?;
        if let Some(it) = &mut cx.history().connections[self.connection.id].subscription {
            it.started_ms = Some(cx.now());
        }
        Ok(())
    }

    async fn get(&mut self) -> Result<()> {
        for _ in self.held.len()..self.habits.prefetch.min(8).into() {
            let get = BasicGet {
                ticket: 0,
                queue: short(&queue_name(self.id)),
                no_ack: self.habits.auto_ack,
            };
            self.expects_deliveries = true;
            let from_ms = self.cx.now();
            let reply = self.connection.call(get).await?;
            self.expects_deliveries = false;
            if reply.content.is_none() {
                if !crate::faults::may_have_failed_reads() {
                    self.cx.history().empty_gets.push(Period {
                        stage: Stage::Queue(self.id),
                        from_ms,
                        until_ms: self.cx.now(),
                    });
                }
                break;
            }
            self.accept(self.cx.now(), reply);
        }
        Ok(())
    }

    fn accept_deferred(&mut self) {
        while let Some((at_ms, incoming)) = self.connection.deferred.pop_front() {
            self.accept(at_ms, incoming);
        }
    }

    fn accept(&mut self, at_ms: u64, incoming: Incoming) {
        let delivery = match Event::from(incoming) {
            Event::Delivery(delivery) => delivery,
            Event::Method(Method::BasicCancel(_)) => {
                let record = &mut self.cx.history().connections[self.connection.id];
                record.is_cancelled = true;
                record.left_ms.get_or_insert(at_ms);
                return self.is_cancelled = true;
            }
            other => panic!("a consumer received {other:?}"),
        };
        let (world, mut history) = (&self.cx.world, self.cx.history());
        let decoded = content::decode(&delivery.content, &history.messages);
        let error = decoded.as_ref().err();
        Check::Intact.enforce(error.is_none(), || format!("q{}: {error:?}", self.id));
        let decoded = decoded.ok().flatten();
        history.connections[self.connection.id].probes += usize::from(decoded.is_none());
        let index = decoded.map(|decoded| {
            let automatic = Settlement {
                at_ms,
                verdict: Verdict::Ack,
                committed_ms: None,
            };
            let record = Delivery {
                message: decoded.id,
                queue: self.id,
                connection: self.connection.id,
                at_ms,
                is_redelivered: delivery.redelivered,
                is_drained: self.habits.drains,
                unsettled: self.held.len(),
                offset: decoded.offset.filter(|_| self.queue.is_stream()),
                deaths: decoded.deaths,
                settlement: self.habits.auto_ack.then_some(automatic),
                is_refused: false,
                has_failed: false,
                wait_ms: None,
            };
            world.note(format_args!("{record}"));
            history.deliver(record)
        });
        if !self.habits.auto_ack {
            self.held.push_back((delivery.tag, index));
        }
    }

    fn verdict(&self) -> Verdict {
        let may_return = !self.habits.drains && !self.queue.is_stream();
        if may_return
            && self.cx.uses(
                Feature::Requeues,
                if self.queue.may(|it| it.delivery_limit.is_some()) {
                    2
                } else {
                    6
                },
            )
        {
            Verdict::Requeue
        } else if may_return
            && self.cx.uses(
                Feature::Rejects,
                if self.queue.has_dead_letters() { 2 } else { 20 },
            )
        {
            Verdict::Reject
        } else if self.queue.outlet == Some(Outlet::Worker) {
            Verdict::Forward
        } else {
            Verdict::Ack
        }
    }

    /// Settles most of the held deliveries, singly in any order or several at once.
    async fn settle(&mut self) -> Result<()> {
        let (cx, mut settled) = (self.cx, Vec::new());
        let keep = usize::from(!self.habits.drains && self.held.len() > 1 && cx.one_in(3));
        while self.held.len() > keep {
            let last = cx.between(0, self.held.len() as u64 - 1) as usize;
            let (delivery_tag, multiple, verdict) =
                (self.held[last].0, cx.one_in(2), self.verdict());
            let first = if multiple { 0 } else { last };
            for index in self.held.drain(first..=last).filter_map(|(_, index)| index) {
                let mut history = cx.history();
                history.deliveries[index].settlement = Some(Settlement {
                    at_ms: cx.now(),
                    verdict,
                    committed_ms: None,
                });
                history.deliveries[index].has_failed =
                    verdict == Verdict::Requeue && !multiple && !self.connection.is_translated();
                if verdict == Verdict::Requeue && !multiple && self.wait_ms.is_some() {
                    history.deliveries[index].wait_ms = self.wait_ms;
                    history.timed.insert(self.id);
                }
                let id = history.deliveries[index].message;
                cx.world.note(format_args!(
                    "connection {} settles message {id}: {verdict:?}",
                    self.connection.id
                ));
                if verdict == Verdict::Forward {
                    let content = content::encode_forwarded(id, &history.messages[id]);
                    self.connection.publish(
                        &cx.topology().inlet_address(self.id + 1),
                        &content,
                        false,
                    );
                }
                settled.push(index);
            }
            let requeue = verdict == Verdict::Requeue;
            match verdict {
                Verdict::Ack | Verdict::Forward => self.connection.send(BasicAck {
                    delivery_tag,
                    multiple,
                }),
                _ if multiple => self.connection.send(BasicNack {
                    delivery_tag,
                    multiple,
                    requeue,
                }),
                _ => self.connection.send(BasicReject {
                    delivery_tag,
                    requeue,
                }),
            }
        }
        if self.habits.transactional {
            self.commit(&settled).await?;
        }
        Ok(())
    }

    async fn commit(&mut self, settled: &[usize]) -> Result<()> {
        match self.connection.call(TxCommit {}).await {
            Err(error) if error.is(ReplyCode::PreconditionFailed) => {
                let is_worker = self.queue.outlet == Some(Outlet::Worker);
                let may_be_full = is_worker && self.cx.topology().queues[self.id + 1].may_refuse();
                if !may_be_full && !self.queue.may(|rules| rules.timeout.is_some()) {
                    self.connection.failed(Closed::Lost(error.to_string()));
                }
                // A STOMP client cannot tell a refusal from the end of its connection.
                if self.connection.is_translated() {
                    return Err(Closed::Lost(error.to_string()));
                }
                self.cx.world.reached(REFUSED_COMMIT);
                for &index in settled {
                    self.cx.history().deliveries[index].is_refused = true;
                }
                return Err(Closed::Lost(error.to_string()));
            }
            result => result?,
        };
        for &index in settled {
            if let Some(settlement) = &mut self.cx.history().deliveries[index].settlement {
                settlement.committed_ms = Some(self.cx.now());
            }
        }
        Ok(())
    }

    async fn leave(&mut self) -> Result<()> {
        let id = self.connection.id;
        (self.cx.history().connections[id].left_ms).get_or_insert(self.cx.now());
        if self.is_cancelled && !self.habits.cancels_on_failover {
            return Err(self
                .connection
                .failed(Closed::Lost("the broker cancelled the consumer".to_owned())));
        }
        if !self.habits.auto_ack && self.cx.uses(Feature::Disconnects, 3) {
            return Ok(());
        }
        if !self.habits.gets && (self.habits.auto_ack || self.cx.uses(Feature::Cancels, 2)) {
            self.connection
                .call(BasicCancel {
                    consumer_tag: short(TAG),
                    no_wait: false,
                })
                .await?;
            self.expects_deliveries = false;
            self.accept_deferred();
            self.settle().await?;
        }
        self.connection.close().await
    }
}
