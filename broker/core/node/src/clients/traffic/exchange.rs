//! Message counters for each exchange on this node, in total and per target queue.
//!
//! Channels add their counts at the end of each poll. An exchange gets an entry on first use, and a
//! deleted exchange loses it at the next sample.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use leveret_bytes::QueueId;
use leveret_stats::{Counted, ExchangeReport, Exchanges, Look, MessageStats, Series, Window};
use leveret_topology::{Name, QueueInfo, Topology};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// The maximum number of queues with their own counter per exchange. Further queues count only in
/// the totals.
const QUEUES_MAX: usize = 4096;
/// A route to more queues than this counts only in the totals.
const ROUTE_MAX: usize = 256;
/// The maximum number of tracked exchanges.
const EXCHANGES_MAX: usize = 16 * 1024;
/// The maximum number of deleted exchanges whose unroutable messages are remembered.
const DELETED_MAX: usize = 256;
/// The maximum number of routing keys of unroutable messages that are remembered per exchange.
const UNROUTABLE_KEYS_MAX: usize = 8;

/// The messages that one exchange routed to one queue.
#[derive(Debug, Default)]
struct ToQueue {
    count: u64,
    series: Series<1>,
}

/// The message counters of one exchange.
#[derive(Debug)]
pub struct ExchangeFlow {
    vhost: Name,
    name: Box<[u8]>,
    /// The exchange was deleted, and these counters are not reported any more.
    gone: AtomicBool,
    incoming: AtomicU64,
    outgoing: AtomicU64,
    confirmed: AtomicU64,
    /// Unroutable messages, as (dropped, returned).
    unroutable: [AtomicU64; 2],
    unroutable_series: Mutex<Series<2>>,
    /// The latest routing keys of unroutable messages, each with the time of its last use.
    unroutable_keys: Mutex<Vec<(Vec<u8>, u64)>>,
    /// Samples of `incoming` and `outgoing`.
    series: Mutex<Series<2>>,
    queues: Mutex<FxHashMap<QueueId, ToQueue>>,
}

impl ExchangeFlow {
    /// The exchange's name.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Whether the exchange was deleted. A redeclared exchange gets new counters.
    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    /// Counts messages published to the exchange.
    pub fn add(&self, count: u64) {
        self.incoming.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts publishes that were confirmed.
    pub(crate) fn add_confirmed(&self, count: u64) {
        self.confirmed.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts a publish that reached no queue.
    pub(crate) fn add_unroutable(&self, returned: bool) {
        self.unroutable[usize::from(returned)].fetch_add(1, Ordering::Relaxed);
    }

    /// Remembers the routing key of an unroutable publish, in place of the least recent one.
    pub(crate) fn note_unroutable_key(&self, key: &[u8], now_ms: u64) {
        // The keys are a sample, so no publisher waits for another.
        let Some(mut keys) = self.unroutable_keys.try_lock() else {
            return;
        };
        if let Some((_, used_ms)) = keys.iter_mut().find(|(known, _)| known == key) {
            *used_ms = now_ms;
        } else if keys.len() < UNROUTABLE_KEYS_MAX {
            keys.push((key.to_vec(), now_ms));
        } else if let Some((oldest, used_ms)) = keys.iter_mut().min_by_key(|(_, ms)| *ms) {
            key.clone_into(oldest);
            *used_ms = now_ms;
        }
    }

    /// Counts messages that were each routed to a single queue, given as (queue, count).
    pub fn add_single(&self, queues: &[(QueueId, u64)]) {
        if !queues.is_empty() {
            let count = queues.iter().map(|(_, count)| count).sum();
            self.outgoing.fetch_add(count, Ordering::Relaxed);
            self.add_to(queues.iter().copied());
        }
    }

    /// Counts `count` messages that were routed to all of `queues`.
    pub(crate) fn add_several(&self, count: u64, queues: &[Arc<QueueInfo>]) {
        let out = count.saturating_mul(queues.len() as u64);
        self.outgoing.fetch_add(out, Ordering::Relaxed);
        if queues.len() <= ROUTE_MAX {
            self.add_to(queues.iter().map(|queue| (queue.id, count)));
        }
    }

    fn add_to(&self, queues: impl Iterator<Item = (QueueId, u64)>) {
        let mut counters = self.queues.lock();
        for (id, count) in queues {
            let is_full = counters.len() >= QUEUES_MAX;
            match counters.get_mut(&id) {
                Some(queue) => queue.count += count,
                None if is_full => {}
                None => drop(counters.insert(
                    id,
                    ToQueue {
                        count,
                        ..ToQueue::default()
                    },
                )),
            }
        }
    }

    fn totals(&self) -> [u64; 2] {
        [&self.incoming, &self.outgoing].map(|count| count.load(Ordering::Relaxed))
    }

    fn unroutable(&self) -> [u64; 2] {
        (self.unroutable.each_ref()).map(|count| count.load(Ordering::Relaxed))
    }

    fn sample(&self, look: &mut Look, exists: impl Fn(QueueId) -> bool) {
        self.series.lock().look(look, self.totals());
        self.unroutable_series.lock().look(look, self.unroutable());
        let mut queues = self.queues.lock();
        queues.retain(|id, _| exists(*id));
        for queue in queues.values_mut() {
            queue.series.look(look, [queue.count]);
        }
    }

    /// Reports the totals, and the counters of the `listed` queues.
    fn report(&self, listed: Listed, window: Option<Window>) -> ExchangeReport {
        let [incoming, outgoing] = self.totals();
        let series = self.series.lock();
        let queues = self.queues.lock();
        let of = |(id, queue): (&QueueId, &ToQueue)| -> (QueueId, Counted) {
            (*id, queue.series.counted(0, queue.count, window))
        };
        ExchangeReport {
            vhost: self.vhost.to_string(),
            name: String::from_utf8_lossy(&self.name).into_owned(),
            incoming: series.counted(0, incoming, window),
            outgoing: series.counted(1, outgoing, window),
            queues: match listed {
                Listed::None => Vec::new(),
                Listed::One(id) => Vec::from_iter(queues.get_key_value(&id).map(of)),
                Listed::All => queues.iter().map(of).collect(),
            },
        }
    }
}

/// The queues whose counters an exchange's report has.
#[derive(Clone, Copy)]
enum Listed {
    None,
    One(QueueId),
    All,
}

/// Exchange counters by virtual host and exchange name.
type FlowsByName = FxHashMap<(Name, Box<[u8]>), Arc<ExchangeFlow>>;

/// The counters of all exchanges that were published to on this node.
#[derive(Debug, Default)]
pub struct ExchangeFlows {
    existing: Mutex<FlowsByName>,
    /// The latest deleted exchanges that had unroutable messages.
    deleted: Mutex<VecDeque<Arc<ExchangeFlow>>>,
}

impl ExchangeFlows {
    /// Returns an exchange's counters, creating them on first use.
    pub fn of(&self, vhost: &str, name: &[u8]) -> Arc<ExchangeFlow> {
        let mut flows = self.existing.lock();
        let key = (Name::from(vhost), Box::from(name));
        if let Some(flow) = flows.get(&key) {
            return Arc::clone(flow);
        }
        let flow = Arc::new(ExchangeFlow {
            vhost: key.0.clone(),
            name: key.1.clone(),
            gone: AtomicBool::new(false),
            incoming: AtomicU64::new(0),
            outgoing: AtomicU64::new(0),
            confirmed: AtomicU64::new(0),
            unroutable: Default::default(),
            unroutable_series: Mutex::default(),
            unroutable_keys: Mutex::default(),
            series: Mutex::default(),
            queues: Mutex::default(),
        });
        if flows.len() < EXCHANGES_MAX {
            flows.insert(key, Arc::clone(&flow));
        }
        flow
    }

    /// Samples all counters, and drops those of deleted exchanges and queues.
    pub fn sample(&self, look: &mut Look, topology: &Topology) {
        let mut flows = self.existing.lock();
        flows.retain(|(vhost, name), flow| {
            let name = String::from_utf8_lossy(name);
            let exists = topology.exchange(vhost, &name).is_some();
            flow.gone.store(!exists, Ordering::Relaxed);
            if !exists && flow.unroutable() != [0, 0] {
                flow.sample(look, |_| false);
                let mut deleted = self.deleted.lock();
                deleted.push_front(Arc::clone(flow));
                deleted.truncate(DELETED_MAX);
            }
            exists
        });
        let exists = |id| topology.queue_by_id(id).is_some();
        for flow in flows.values() {
            flow.sample(look, exists);
        }
    }

    /// Reports each exchange with the counters of all its queues, and with the outcomes of its
    /// publishes.
    pub fn details(&self) -> Vec<(ExchangeReport, MessageStats)> {
        let flows: Vec<_> = self.existing.lock().values().cloned().collect();
        let of = |flow: &Arc<ExchangeFlow>| {
            let [dropped, returned] = flow.unroutable();
            let stats = MessageStats {
                publish: flow.incoming.load(Ordering::Relaxed),
                confirm: flow.confirmed.load(Ordering::Relaxed),
                drop_unroutable: dropped,
                return_unroutable: returned,
                ..MessageStats::default()
            };
            (flow.report(Listed::All, None), stats)
        };
        flows.iter().map(of).collect()
    }

    /// The virtual host and the name of each exchange at which messages were unroutable after
    /// `since_ms`, with the numbers of dropped and returned ones, and their latest routing keys. A
    /// deleted exchange counts.
    pub fn unroutable_since(&self, since_ms: u64) -> Vec<(String, String, [u64; 2], Vec<String>)> {
        let mut flows = Vec::from_iter(self.existing.lock().values().cloned());
        flows.extend(self.deleted.lock().iter().cloned());
        let of = |flow: &Arc<ExchangeFlow>| {
            let before = flow.unroutable_series.lock().all_at(since_ms);
            let now = flow.unroutable();
            let counts = [0, 1].map(|at| now[at].saturating_sub(before[at]));
            (counts != [0, 0]).then(|| {
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                let keys = flow.unroutable_keys.lock();
                let recent = keys.iter().filter(|(_, used_ms)| *used_ms >= since_ms);
                let keys = recent.map(|(key, _)| text(key)).collect();
                (flow.vhost.to_string(), text(&flow.name), counts, keys)
            })
        };
        flows.iter().filter_map(of).collect()
    }

    /// Reports the counters of the exchanges that `which` selects.
    pub fn reports(&self, which: &Exchanges, window: Option<Window>) -> Vec<ExchangeReport> {
        let flows: Vec<_> = self.existing.lock().values().cloned().collect();
        let flows = flows.iter();
        match which {
            Exchanges::All => flows
                .map(|flow| flow.report(Listed::None, window))
                .collect(),
            Exchanges::Named(vhost, name) => flows
                .filter(|flow| *flow.vhost == **vhost && *flow.name == *name.as_bytes())
                .map(|flow| flow.report(Listed::All, window))
                .collect(),
            Exchanges::ToQueue(queue) => flows
                .filter(|flow| flow.queues.lock().contains_key(queue))
                .map(|flow| flow.report(Listed::One(*queue), window))
                .collect(),
        }
    }
}
