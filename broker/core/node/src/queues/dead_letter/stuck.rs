//! Watches the queues of this node that have stuck dead letters: reports and logs them, and retries
//! them when their routes change.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, QueueId};
use leveret_host::Age;
use leveret_queue::{Machine, Obstacle, QueueRef};
use leveret_stats::StuckReport;
use leveret_topology::QueueInfo;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cause::{Miss, Misses, exchange_of};
use crate::Queues;
use crate::base::topology::changes::Changed;

/// A failover or a burst ends within this time, and is not logged.
const LOG_AFTER: Duration = Duration::from_secs(2);
/// In this time the node logs at most one warning and one error for a queue, and `LINES_MAX` in all.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const LINES_MAX: u32 = 100;
/// The shortest pause between two rounds over the queues.
const ROUND_PAUSE: Duration = Duration::from_millis(20);
/// That pause is at least this long for each queue.
const ROUND_PAUSE_PER_QUEUE: Duration = Duration::from_micros(50);

/// The queues of this node that have met an obstacle, until they have no stuck letters.
#[derive(Default)]
pub(crate) struct StuckQueues {
    queues: Mutex<BTreeMap<QueueId, Source>>,
    wakeup: Notify,
}

#[derive(Clone)]
struct Source {
    group: GroupId,
    /// The latest obstacle, and when it was met.
    obstacle: Obstacle,
    met_at: Instant,
    warn_at: Instant,
    /// The oldest version of the topology by which a letter is known to be unroutable.
    unroutable_in: Option<u64>,
    /// An earlier leader or process has found letters unroutable, by routes that are unknown here.
    is_unswept: bool,
    /// The misses since letters could last leave.
    misses: Misses,
}

/// The lines that the node has logged in the current [`LOG_INTERVAL`].
struct LogBudget {
    since: Instant,
    lines: u32,
}

impl LogBudget {
    fn take(&mut self) -> bool {
        if self.since.age() >= LOG_INTERVAL {
            self.since = leveret_host::now();
            self.lines = 0;
        }
        self.lines = self.lines.saturating_add(1);
        self.lines <= LINES_MAX
    }
}

fn info(groups: &Queues, id: QueueId) -> Option<std::sync::Arc<QueueInfo>> {
    let topology = groups.base.topology();
    topology.queue_by_id(id).cloned()
}

/// The obstacle of most of a queue's stuck letters.
fn main_cause(queue: &QueueRef<'_>) -> Option<Obstacle> {
    Some(
        queue
            .stuck_letters()
            .max_by_key(|stuck| stuck.messages)?
            .cause,
    )
}

impl Source {
    /// Whether letters in flight wait for a stalled group, so that their queue knows no obstacle.
    fn is_stalled(&self) -> bool {
        matches!(self.obstacle, Obstacle::Unavailable(_)) && self.met_at.age() < LOG_AFTER
    }

    /// The number of the queue's letters and their main obstacle, if any is stuck.
    fn stuck(&self, groups: &Queues, id: QueueId) -> Option<(u64, Obstacle)> {
        let read = |machine: &mut Machine| {
            let queue = machine.queue(id).filter(|queue| queue.dead_letters() > 0)?;
            let cause = main_cause(&queue).or(self.is_stalled().then_some(self.obstacle))?;
            Some((queue.dead_letters(), cause))
        };
        groups.group_handle(self.group)?.with_machine(read)?
    }
}

impl StuckQueues {
    /// The stuck dead letters and due messages of each queue that this node serves and that has any.
    pub(crate) fn reports(
        &self,
        groups: &Queues,
        only: Option<QueueId>,
    ) -> BTreeMap<QueueId, StuckReport> {
        let mut found = BTreeMap::new();
        let mut add = |queue: QueueRef<'_>| {
            // A letter also meets this obstacle during a bind, which is no cause for a report.
            let cause = main_cause(&queue).filter(|cause| *cause != Obstacle::Node);
            found.extend(cause.map(|cause| (queue.id(), (queue.dead_letters(), cause))));
        };
        let sources = if let Some(id) = only {
            if let Some(group) = info(groups, id).and_then(|queue| groups.group_handle(queue.group))
            {
                group.with_machine(|machine| machine.queue(id).map(&mut add));
            }
            BTreeMap::from_iter(self.change(id, |source| (id, source.clone())))
        } else {
            for group in groups.group_handles() {
                group.with_machine(|machine| machine.stuck_queues().for_each(&mut add));
            }
            self.queues.lock().clone()
        };
        for (id, source) in &sources {
            if !found.contains_key(id) {
                found.extend(source.stuck(groups, *id).map(|stuck| (*id, stuck)));
            }
        }
        let unknown = Misses::default();
        let report = |(id, (messages, cause))| {
            let topology = groups.base.topology();
            let misses = sources.get(&id).map_or(&unknown, |source| &source.misses);
            let cause = misses.describe(&topology, topology.queue_by_id(id)?, cause);
            Some((id, StuckReport { messages, cause }))
        };
        found.into_iter().filter_map(report).collect()
    }

    /// Records that a letter of `queue` has met an obstacle. `unroutable_in` is the version of the
    /// topology that has no route for it, and `is_unswept` the result of [`Machine::dead_stuck`]. It
    /// takes no other lock.
    pub(super) fn note(
        &self,
        queue: &QueueInfo,
        miss: Miss,
        unroutable_in: Option<u64>,
        is_unswept: bool,
    ) {
        let obstacle = miss.obstacle;
        let now = leveret_host::now();
        let mut queues = self.queues.lock();
        let mut has_work = is_unswept;
        let source = queues.entry(queue.id).or_insert_with(|| {
            has_work = true;
            Source {
                group: queue.group,
                obstacle,
                met_at: now,
                warn_at: now + LOG_AFTER,
                unroutable_in: None,
                is_unswept,
                misses: Misses::default(),
            }
        });
        source.group = queue.group;
        source.obstacle = obstacle;
        source.met_at = now;
        source.is_unswept |= is_unswept;
        source.misses.add(miss);
        if let Some(version) = unroutable_in
            && source.unroutable_in.is_none_or(|known| version < known)
        {
            source.unroutable_in = Some(version);
            has_work = true;
        }
        drop(queues);
        if has_work {
            self.wakeup.notify_one();
        }
    }

    /// Forgets the routing keys of a queue's letters, some of which may leave. The retries of the
    /// others name theirs again.
    pub(crate) fn forget_keys(&self, id: QueueId) {
        self.change(id, |source| source.misses = Misses::default());
    }

    fn change<R>(&self, id: QueueId, change: impl FnOnce(&mut Source) -> R) -> Option<R> {
        self.queues.lock().get_mut(&id).map(change)
    }

    /// Does the work for the stuck queues. It has no timer while there are none, and never returns.
    pub(super) async fn watch(&self, groups: &Queues) {
        let mut log = LogBudget {
            since: leveret_host::now(),
            lines: 0,
        };
        loop {
            let changed = groups.base.topology.changed.notified();
            let ids = Vec::from_iter(self.queues.lock().keys().copied());
            for (at, id) in ids.iter().enumerate() {
                self.serve(groups, *id, &mut log);
                if at % 256 == 255 {
                    tokio::task::yield_now().await;
                }
            }
            let count = u32::try_from(ids.len()).unwrap_or(u32::MAX);
            if count > 0 {
                tokio::time::sleep(ROUND_PAUSE.max(ROUND_PAUSE_PER_QUEUE * count)).await;
            }
            let next = self
                .queues
                .lock()
                .values()
                .map(|source| source.warn_at)
                .min();
            let Some(next) = next else {
                self.wakeup.notified().await;
                continue;
            };
            // Queues whose times differ by less than a second share a round.
            let pause = next.saturating_duration_since(leveret_host::now());
            tokio::select! {
                () = tokio::time::sleep(pause.max(LOG_AFTER / 2)) => {}
                () = changed => {}
                () = self.wakeup.notified() => {}
            }
        }
    }

    fn serve(&self, groups: &Queues, id: QueueId, log: &mut LogBudget) {
        let version = groups.base.topology.version();
        let taken = self.change(id, |source| {
            let before = source.clone();
            source.is_unswept = false;
            source.unroutable_in = before.unroutable_in.map(|known| known.max(version));
            before
        });
        let queue = info(groups, id);
        let group = queue
            .as_ref()
            .and_then(|queue| groups.group_handle(queue.group));
        let (Some(source), Some(queue), Some(group)) = (taken, queue, group) else {
            self.queues.lock().remove(&id);
            return;
        };
        let has_changed =
            |known| known < version && may_have_new_routes(groups, &queue, known, version);
        if (source.is_unswept || source.unroutable_in.is_some_and(has_changed))
            && !lacks_all_routes(groups, &queue)
        {
            self.forget_keys(id);
            let now_ms = groups.base.now_ms();
            group.change(now_ms, |machine, effects| {
                machine.routes_changed(id, now_ms, &**groups.base.bodies(), effects);
            });
        }
        if leveret_host::now() >= source.warn_at {
            let dropped = group.with_machine(|machine| machine.take_dropped_letters(id));
            self.log(groups, &queue, &source, dropped.unwrap_or(0), log);
        }
    }

    /// Logs a queue's stuck and `dropped` letters, and forgets a queue that has none.
    fn log(
        &self,
        groups: &Queues,
        queue: &QueueInfo,
        source: &Source,
        dropped: u64,
        budget: &mut LogBudget,
    ) {
        let id = queue.id;
        let stuck = source.stuck(groups, id);
        if stuck.is_none() && dropped == 0 {
            let mut queues = self.queues.lock();
            // A letter may have met an obstacle since the count.
            let is_over = |latest: &Source| latest.met_at.age() >= LOG_AFTER / 2;
            if queues.get(&id).is_some_and(is_over) {
                queues.remove(&id);
            }
            return;
        }
        self.change(id, |source| {
            source.warn_at = leveret_host::now() + LOG_INTERVAL
        });
        let obstacle = stuck.map_or(source.obstacle, |(_, cause)| cause);
        let cause = (source.misses).describe(&groups.base.topology(), queue, obstacle);
        if dropped > 0 && budget.take() {
            tracing::error!(
                vhost = queue.vhost.as_str(),
                queue = queue.name.as_str(),
                over_length_limit = dropped,
                cause = cause.as_str(),
                "dropped the oldest stuck dead letters of this queue, and they are lost. They had \
                 overflowed, and a drop-head queue keeps only as many of those as its length limit. \
                 Bind a queue for them, make room in their target, or set at-least-once"
            );
        }
        if stuck.is_some() && budget.take() {
            tracing::warn!(
                vhost = queue.vhost.as_str(),
                queue = queue.name.as_str(),
                cause = cause.as_str(),
                "dead letters or due messages are stuck; they stay in this queue and are retried. \
                 Check the bindings and the target queues, or run `leveret ctl doctor`"
            );
        }
    }
}

/// Whether no letter of the queue can have a route, so that a retry need not read them.
fn lacks_all_routes(groups: &Queues, queue: &QueueInfo) -> bool {
    let topology = groups.base.topology();
    let Some((name, vhost)) = exchange_of(queue).zip(topology.vhost(&queue.vhost)) else {
        return true;
    };
    if name.is_empty() {
        let key = queue.settings.dead_letter_routing_key.as_ref();
        let name = key.map(|key| String::from_utf8_lossy(key.as_bytes()));
        return name.is_some_and(|name| topology.queue(&queue.vhost, &name).is_none());
    }
    let exchange = topology.exchange(&queue.vhost, name);
    exchange.is_none_or(|exchange| exchange.alternate_exchange.is_none())
        && vhost.binding_count(name) == 0
}

/// Whether the versions of the topology after `from` may have changed a route of the queue's letters.
fn may_have_new_routes(groups: &Queues, queue: &QueueInfo, from: u64, to: u64) -> bool {
    let exchange = exchange_of(queue);
    let key = queue.settings.dead_letter_routing_key.as_ref();
    let is_on_route = |changed: &Changed| match changed {
        Changed::Exchange(name) => exchange == Some(name.as_str()),
        Changed::Queue(name) => {
            exchange == Some("") && key.is_none_or(|key| key.as_bytes() == name.as_bytes())
        }
    };
    let changes = groups.base.topology.route_changes();
    let known = changes.between(from, to);
    known.is_none_or(|mut changes| changes.any(is_on_route))
}
