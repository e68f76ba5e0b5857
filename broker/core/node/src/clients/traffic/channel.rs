//! A channel's message statistics: in total, per exchange and per queue.
//!
//! A channel counts in plain fields. A message with the same route or queue as the previous one
//! costs a comparison and an addition; any other costs a lookup in a small table. Counters that
//! other threads read ([`FlowTotals`]) or write ([`ExchangeFlow`]) are updated per run of messages
//! and at the end of a poll.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_amqp_codec::FieldTable;
use leveret_bytes::QueueId;
use leveret_stats::{Look, MessageStats, Numbers, Series, Window};
use leveret_topology::{QueueInfo, QueueType};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::by_type::ByType;
use super::routed::Routed;
use crate::{Counters, ExchangeFlow, ExchangeFlows};

/// The queues that a message is routed to.
pub type Route = Arc<[Arc<QueueInfo>]>;

/// Maximum number of exchanges, and of queues, with their own statistics per channel. Further ones
/// count only in the totals.
const TRACKED_MAX: usize = 256;
/// Number of single-queue runs that a channel buffers before it adds them to the exchange's
/// statistics.
const SINGLE_MAX: usize = 1024;
const STATS: usize = MessageStats::NAMES.len();
/// The counters kept per channel and exchange.
const OF_EXCHANGE: [&str; 4] = ["publish", "confirm", "drop_unroutable", "return_unroutable"];

/// Counters with their history. Only one connection writes them; any thread may read them.
#[derive(Debug)]
pub struct Tally<const N: usize> {
    values: [AtomicU64; N],
    series: Mutex<Series<N>>,
}

impl<const N: usize> Default for Tally<N> {
    fn default() -> Self {
        Tally {
            values: std::array::from_fn(|_| AtomicU64::new(0)),
            series: Mutex::default(),
        }
    }
}

impl<const N: usize> Tally<N> {
    /// Always inlined, so that additions of a constant 0 are compiled away.
    #[inline(always)]
    fn add(&self, values: [u64; N]) {
        for (counter, value) in self.values.iter().zip(values) {
            if value > 0 {
                let sum = counter.load(Ordering::Relaxed) + value;
                counter.store(sum, Ordering::Relaxed);
            }
        }
    }

    fn values(&self) -> [u64; N] {
        std::array::from_fn(|at| self.values[at].load(Ordering::Relaxed))
    }

    fn sample(&self, look: &mut Look) {
        self.series.lock().look(look, self.values());
    }

    /// Returns the non-zero counters by name.
    fn named(&self, names: &[&'static str], window: Option<Window>) -> Numbers {
        let (values, series) = (self.values(), self.series.lock());
        let names = names.iter().zip(values).enumerate();
        let names = names.filter(|(_, (_, value))| *value > 0);
        names
            .map(|(at, (name, value))| ((*name).into(), series.counted(at, value, window)))
            .collect()
    }
}

impl Tally<STATS> {
    /// Returns the non-zero counters by name.
    pub fn numbers(&self, window: Option<Window>) -> Numbers {
        self.named(MessageStats::NAMES, window)
    }

    /// The current values, without history.
    pub fn stats(&self) -> MessageStats {
        MessageStats::of(self.values())
    }
}

/// The statistics of a channel's publishes to one exchange.
#[derive(Debug)]
pub struct ToExchange {
    exchange: Arc<ExchangeFlow>,
    tally: Tally<{ OF_EXCHANGE.len() }>,
}

impl ToExchange {
    /// The exchange's name.
    pub fn name(&self) -> &[u8] {
        self.exchange.name()
    }

    /// Returns the non-zero counters by name.
    pub fn numbers(&self, window: Option<Window>) -> Numbers {
        self.tally.named(&OF_EXCHANGE, window)
    }
}

/// The statistics of a channel's deliveries from one queue.
#[derive(Debug)]
pub struct OfQueue {
    /// The queue.
    pub queue: Arc<QueueInfo>,
    /// The counters.
    pub tally: Tally<STATS>,
}

/// A channel's statistics, readable without involving its connection.
#[derive(Debug, Default)]
pub struct FlowTotals {
    /// The totals over all exchanges and queues.
    pub all: Tally<STATS>,
    exchanges: Mutex<Vec<Arc<ToExchange>>>,
    queues: Mutex<Vec<Arc<OfQueue>>>,
    /// When the channel was opened or last counted a message, on the node's clock.
    active_ms: AtomicU64,
    notes: Mutex<Option<Box<ChannelNotes>>>,
    pub(crate) routed: Mutex<Option<Box<Routed>>>,
}

/// What a channel has added to its latest report. Most channels have nothing to add.
#[derive(Debug, Clone, Default)]
pub struct ChannelNotes {
    /// The tag and the arguments of each consumer that has any.
    pub arguments: Vec<(Box<[u8]>, FieldTable)>,
    /// The state of an AMQP 1.0 session, as the HTTP API shows it.
    pub session: Option<serde_json::Value>,
}

impl FlowTotals {
    /// When the channel was opened or last moved a message, on the node's clock.
    pub fn active_ms(&self) -> u64 {
        self.active_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn set_active(&self, now_ms: u64) {
        self.active_ms.store(now_ms, Ordering::Relaxed);
    }

    /// The notes of the latest report.
    pub fn notes(&self) -> ChannelNotes {
        self.notes.lock().as_deref().cloned().unwrap_or_default()
    }

    /// Changes the notes. A channel calls this before it reports.
    pub fn edit_notes(&self, edit: impl FnOnce(&mut ChannelNotes)) {
        let mut stored = self.notes.lock();
        let mut notes = stored.take().map(|it| *it).unwrap_or_default();
        edit(&mut notes);
        if !notes.arguments.is_empty() || notes.session.is_some() {
            *stored = Some(Box::new(notes));
        }
    }

    /// Records a sample of every counter in its history.
    pub fn sample(&self, look: &mut Look) {
        self.all.sample(look);
        for exchange in self.exchanges.lock().iter() {
            exchange.tally.sample(look);
        }
        for queue in self.queues.lock().iter() {
            queue.tally.sample(look);
        }
    }

    /// The current totals, without history.
    pub fn stats(&self) -> MessageStats {
        self.all.stats()
    }

    /// The statistics per exchange.
    pub fn exchanges(&self) -> Vec<Arc<ToExchange>> {
        self.exchanges.lock().clone()
    }

    /// The statistics per queue.
    pub fn queues(&self) -> Vec<Arc<OfQueue>> {
        self.queues.lock().clone()
    }
}

/// Consecutive publishes to one exchange.
#[derive(Debug)]
struct Publishes {
    exchange: Arc<ExchangeFlow>,
    /// The per-exchange statistics; `None` if the channel has too many exchanges.
    tracked: Option<Arc<ToExchange>>,
    /// The route of the last publish; `run` counts the consecutive publishes that took it.
    route: Route,
    run: u64,
    /// Publishes of earlier runs since the last flush.
    count: u64,
    /// The earlier runs that went to a single queue, as (queue, count).
    single: Vec<(QueueId, u64)>,
}

impl Publishes {
    fn end_run(&mut self, totals: &FlowTotals) {
        let run = std::mem::take(&mut self.run);
        self.count += run;
        match &*self.route {
            _ if run == 0 => {}
            [] => {}
            [queue] => {
                self.single.push((queue.id, run));
                if self.single.len() == SINGLE_MAX {
                    self.add_single(totals);
                }
            }
            queues => {
                self.exchange.add_several(run, queues);
                totals
                    .routed
                    .lock()
                    .get_or_insert_default()
                    .add_route(&self.route, run);
            }
        }
    }

    fn add_single(&mut self, totals: &FlowTotals) {
        if self.single.is_empty() {
            return;
        }
        self.exchange.add_single(&self.single);
        let mut routed = totals.routed.lock();
        let routed = routed.get_or_insert_default();
        for &(queue, messages) in &self.single {
            routed.add(queue, messages);
        }
        self.single.clear();
    }
}

/// Consecutive deliveries and acknowledgements of one queue.
#[derive(Debug, Default)]
struct Deliveries {
    queue: QueueId,
    kind: QueueType,
    /// The per-queue statistics; `None` if the channel has too many queues.
    tracked: Option<Arc<OfQueue>>,
    /// This counter and the following ones cover the time since the last flush.
    delivered: u64,
    delivered_no_ack: u64,
    redelivered: u64,
    acked: u64,
}

/// Collects a channel's message statistics. Each counting method returns whether it made the first
/// change since the last flush.
#[derive(Debug, Default)]
pub struct Flow {
    /// Counts since the last flush, apart from those still in `publishes` and `deliveries`.
    stats: MessageStats,
    totals: Arc<FlowTotals>,
    publishes: Option<Publishes>,
    deliveries: Option<Deliveries>,
    /// In confirm mode, the exchanges of the unconfirmed publishes in tag order, as (exchange,
    /// count). The exchange is `None` if it has no statistics of its own.
    unconfirmed: Option<VecDeque<(Option<Arc<ToExchange>>, u64)>>,
    /// The current publishes get no confirm, even in confirm mode.
    skips_confirms: bool,
    exchanges: FxHashMap<Box<[u8]>, Arc<ToExchange>>,
    queues: FxHashMap<QueueId, Arc<OfQueue>>,
    /// Allocated once the channel has used a queue that is not classic.
    by_type: Option<Box<ByType>>,
    /// Something was counted since the last flush.
    dirty: bool,
}

impl Flow {
    /// The statistics that other threads read.
    pub fn totals(&self) -> &Arc<FlowTotals> {
        &self.totals
    }

    /// Whether the channel has published a message.
    pub(crate) fn has_published(&self) -> bool {
        self.publishes.is_some() || self.stats.publish > 0 || self.totals.stats().publish > 0
    }

    /// Marks the statistics as changed, and returns whether they were unchanged before.
    #[inline]
    fn mark(&mut self) -> bool {
        !std::mem::replace(&mut self.dirty, true)
    }

    /// Counts a publish with this route.
    #[inline]
    pub(crate) fn count_publish(
        &mut self,
        flows: &ExchangeFlows,
        vhost: &str,
        exchange: &[u8],
        route: &Route,
    ) -> bool {
        match &mut self.publishes {
            Some(last) if Arc::ptr_eq(&last.route, route) => last.run += 1,
            _ => self.switch_route(flows, vhost, exchange, route),
        }
        self.mark()
    }

    fn switch_route(&mut self, flows: &ExchangeFlows, vhost: &str, exchange: &[u8], route: &Route) {
        match &mut self.publishes {
            Some(last) if last.exchange.name() == exchange && !last.exchange.is_gone() => {
                last.end_run(&self.totals);
                last.route = Arc::clone(route);
                last.run = 1;
            }
            _ => self.switch_exchange(flows, vhost, exchange, route),
        }
    }

    #[cold]
    fn switch_exchange(
        &mut self,
        flows: &ExchangeFlows,
        vhost: &str,
        exchange: &[u8],
        route: &Route,
    ) {
        self.end_publishes();
        let known = self.exchanges.get(exchange);
        let is_known = known.is_some();
        let mut tracked = known.filter(|tracked| !tracked.exchange.is_gone()).cloned();
        let flow = match &tracked {
            Some(tracked) => Arc::clone(&tracked.exchange),
            // This is the first publish to the exchange, or it was deleted and redeclared.
            None => flows.of(vhost, exchange),
        };
        if tracked.is_none() && (is_known || self.exchanges.len() < TRACKED_MAX) {
            let to = Arc::new(ToExchange {
                exchange: Arc::clone(&flow),
                tally: Tally::default(),
            });
            self.exchanges.insert(exchange.into(), Arc::clone(&to));
            let mut all = self.totals.exchanges.lock();
            all.retain(|to| to.name() != exchange);
            all.push(Arc::clone(&to));
            drop(all);
            tracked = Some(to);
        }
        self.publishes = Some(Publishes {
            exchange: flow,
            tracked,
            route: Arc::clone(route),
            run: 1,
            count: 0,
            single: Vec::new(),
        });
    }

    fn end_publishes(&mut self) {
        let Some(last) = &mut self.publishes else {
            return;
        };
        last.end_run(&self.totals);
        let count = std::mem::take(&mut last.count);
        if count == 0 {
            return;
        }
        self.stats.publish += count;
        last.exchange.add(count);
        last.add_single(&self.totals);
        if let Some(tracked) = &last.tracked {
            tracked.tally.add([count, 0, 0, 0]);
        }
        if let Some(unconfirmed) = self.unconfirmed.as_mut().filter(|_| !self.skips_confirms) {
            let of = |tracked: &Option<Arc<ToExchange>>| tracked.as_ref().map(Arc::as_ptr);
            match unconfirmed.back_mut() {
                Some((tracked, sum)) if of(tracked) == of(&last.tracked) => *sum += count,
                _ => unconfirmed.push_back((last.tracked.clone(), count)),
            }
        }
    }

    /// Records whether the next publishes get no confirm.
    #[inline]
    pub(crate) fn skip_confirms(&mut self, skips: bool) {
        if skips != self.skips_confirms {
            self.end_publishes();
            self.skips_confirms = skips;
        }
    }

    /// Records that the channel has entered confirm mode.
    pub fn select_confirms(&mut self) {
        // Earlier publishes get no confirm.
        self.end_publishes();
        self.unconfirmed.get_or_insert_default();
    }

    /// Counts the confirms of the oldest `count` unconfirmed publishes: acks if `confirmed`,
    /// otherwise nacks.
    pub(crate) fn answered(&mut self, count: u64, confirmed: bool) -> bool {
        self.end_publishes();
        self.stats.confirm += if confirmed { count } else { 0 };
        let mut left = count;
        while left > 0
            && let Some(unconfirmed) = &mut self.unconfirmed
            && let Some((tracked, waiting)) = unconfirmed.front_mut()
        {
            let part = left.min(*waiting);
            if let Some(tracked) = tracked.as_ref().filter(|_| confirmed) {
                tracked.tally.add([0, part, 0, 0]);
                tracked.exchange.add_confirmed(part);
            }
            left -= part;
            *waiting -= part;
            if *waiting == 0 {
                unconfirmed.pop_front();
            }
        }
        self.mark()
    }

    /// Remembers the routing key of the last publish, which was unroutable.
    pub(crate) fn note_unroutable_key(&self, key: &[u8], now_ms: u64) {
        if let Some(last) = &self.publishes {
            last.exchange.note_unroutable_key(key, now_ms);
        }
    }

    /// Counts the last publish as unroutable.
    pub(crate) fn unroutable(&mut self, returned: bool) -> bool {
        if let Some(last) = &self.publishes {
            last.exchange.add_unroutable(returned);
            if let Some(tracked) = &last.tracked {
                let returned = u64::from(returned);
                tracked.tally.add([0, 0, 1 - returned, returned]);
            }
        }
        if returned {
            self.stats.return_unroutable += 1
        } else {
            self.stats.drop_unroutable += 1
        }
        self.mark()
    }

    #[inline]
    fn of_queue(&mut self, queue: &Arc<QueueInfo>) -> &mut Deliveries {
        match &mut self.deliveries {
            Some(last) if last.queue == queue.id => {}
            _ => self.switch_queue(queue),
        }
        self.deliveries.get_or_insert_with(Deliveries::default)
    }

    fn switch_queue(&mut self, queue: &Arc<QueueInfo>) {
        self.end_deliveries();
        let id = queue.id;
        let mut tracked = self.queues.get(&id).cloned();
        if tracked.is_none() && self.queues.len() < TRACKED_MAX {
            let of_queue = Arc::new(OfQueue {
                queue: Arc::clone(queue),
                tally: Tally::default(),
            });
            self.queues.insert(id, Arc::clone(&of_queue));
            self.totals.queues.lock().push(Arc::clone(&of_queue));
            tracked = Some(of_queue);
        }
        if tracked.is_none() && queue.kind != QueueType::Classic {
            let by_type = self.by_type.get_or_insert_default();
            by_type.remember(id, queue.kind);
        }
        self.deliveries = Some(Deliveries {
            queue: id,
            kind: queue.kind,
            tracked,
            ..Deliveries::default()
        });
    }

    /// Counts a delivery.
    #[inline]
    pub fn delivered(&mut self, queue: &Arc<QueueInfo>, no_ack: bool, redelivered: bool) -> bool {
        let last = self.of_queue(queue);
        last.delivered += u64::from(!no_ack);
        last.delivered_no_ack += u64::from(no_ack);
        last.redelivered += u64::from(redelivered);
        self.mark()
    }

    /// Counts deliveries to a client of the stream protocol.
    pub(crate) fn streamed(&mut self, stream: &Arc<QueueInfo>, count: u64) -> bool {
        self.of_queue(stream).delivered_no_ack += count;
        self.mark()
    }

    /// Counts a basic.get that returned a message.
    pub(crate) fn got(&mut self, queue: &Arc<QueueInfo>, no_ack: bool, redelivered: bool) -> bool {
        let one = MessageStats {
            deliver_get: 1,
            get: u64::from(!no_ack),
            get_no_ack: u64::from(no_ack),
            redeliver: u64::from(redelivered),
            ..MessageStats::default()
        };
        self.fetched(queue, one)
    }

    /// Counts a basic.get on an empty queue.
    pub(crate) fn got_nothing(&mut self, queue: &Arc<QueueInfo>) -> bool {
        let one = MessageStats {
            get_empty: 1,
            ..MessageStats::default()
        };
        self.fetched(queue, one)
    }

    fn fetched(&mut self, queue: &Arc<QueueInfo>, one: MessageStats) -> bool {
        self.stats.add(&one);
        ByType::add(&mut self.by_type, queue.kind, &one);
        if let Some(tracked) = &self.of_queue(queue).tracked {
            tracked.tally.add(one.values());
        }
        self.mark()
    }

    /// Counts a direct reply. It has no queue, so the channel's own statistics lack it.
    pub(crate) fn replied(&mut self) -> bool {
        self.by_type.get_or_insert_default().add_reply();
        self.mark()
    }

    /// Counts an acknowledgement.
    #[inline]
    pub(crate) fn acked(&mut self, queue: QueueId) -> bool {
        match &mut self.deliveries {
            Some(last) if last.queue == queue => last.acked += 1,
            _ => self.acked_of_another(queue),
        }
        self.mark()
    }

    fn acked_of_another(&mut self, queue: QueueId) {
        self.stats.ack += 1;
        let one = MessageStats {
            ack: 1,
            ..MessageStats::default()
        };
        let kind = match self.queues.get(&queue) {
            Some(tracked) => {
                tracked.tally.add(one.values());
                Some(tracked.queue.kind)
            }
            None => self.by_type.as_ref().and_then(|it| it.recall(queue)),
        };
        ByType::add(&mut self.by_type, kind.unwrap_or_default(), &one);
    }

    fn end_deliveries(&mut self) {
        let Some(last) = &mut self.deliveries else {
            return;
        };
        let deliver = std::mem::take(&mut last.delivered);
        let deliver_no_ack = std::mem::take(&mut last.delivered_no_ack);
        let done = MessageStats {
            deliver,
            deliver_no_ack,
            deliver_get: deliver + deliver_no_ack,
            redeliver: std::mem::take(&mut last.redelivered),
            ack: std::mem::take(&mut last.acked),
            ..MessageStats::default()
        };
        self.stats.add(&done);
        ByType::add(&mut self.by_type, last.kind, &done);
        if let Some(tracked) = &last.tracked {
            tracked.tally.add(done.values());
        }
    }

    /// Drops the statistics of a deleted queue, which frees an entry for another queue.
    pub(crate) fn forget_queue(&mut self, queue: QueueId) {
        if self
            .deliveries
            .as_ref()
            .is_some_and(|last| last.queue == queue)
        {
            self.end_deliveries();
            self.deliveries = None;
        }
        if self.queues.remove(&queue).is_some() {
            self.totals.queues.lock().retain(|of| of.queue.id != queue);
        }
    }

    /// Adds the buffered counts to the shared statistics, and those by queue type to the node's
    /// `counters`. Called at the end of a poll.
    pub(crate) fn flush_to(&mut self, counters: &Counters, now_ms: u64) {
        if let Some(stats) = self.take_stats() {
            self.totals.set_active(now_ms);
            ByType::flush(&mut self.by_type, &stats, counters);
        }
    }

    #[inline]
    fn take_stats(&mut self) -> Option<MessageStats> {
        std::mem::take(&mut self.dirty).then(|| {
            self.end_publishes();
            self.end_deliveries();
            let stats = std::mem::take(&mut self.stats);
            self.totals.all.add(stats.values());
            stats
        })
    }
}
