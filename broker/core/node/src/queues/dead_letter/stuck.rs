//! Watches the queues whose dead letters or due messages are stuck: logs and reports them, and wakes
//! them when their routes change.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leveret_cluster::GroupId;
use leveret_host::Age;
use leveret_queue::{Obstacle, QueueId, QueueRef};
use leveret_stats::StuckReport;
use leveret_topology::QueueInfo;
use parking_lot::Mutex;
use tokio::sync::Notify;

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

/// The obstacle of letters whose routing takes too much work. It names no queue. As after a refusal,
/// their source retries only one of them at a time.
pub(super) const OVER_BUDGET: Obstacle = Obstacle::Refused(QueueId::MAX);

/// The queues of this node that have met an obstacle, until they have no stuck letters.
#[derive(Default)]
pub(crate) struct StuckQueues {
    queues: Mutex<BTreeMap<QueueId, Source>>,
    wakeup: Notify,
}

#[derive(Clone, Copy)]
struct Source {
    group: GroupId,
    /// The latest obstacle, and when it was met.
    obstacle: Obstacle,
    met_at: Instant,
    warn_at: Instant,
    /// The oldest version of the topology by which a letter is known to be unroutable.
    unroutable_in: Option<u64>,
    /// The letters that it has dropped since the last error in the log.
    dropped: Dropped,
    error_at: Instant,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Dropped {
    for_length: u64,
    for_space: u64,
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
    topology.queue_by_id(leveret_topology::QueueId(id)).cloned()
}

impl Source {
    /// Reads the queue's machine, if this node serves it.
    fn read<R>(&self, groups: &Queues, id: QueueId, read: impl Fn(QueueRef<'_>) -> R) -> Option<R> {
        let group = groups.group_handle(self.group)?;
        group.with_machine(|machine| machine.queue(id).map(read))?
    }

    /// The number of the queue's letters, if any is stuck.
    fn stuck_letters(&self, groups: &Queues, id: QueueId) -> u64 {
        // The letters in flight to a stalled group have not come back to their source.
        let is_stalled =
            matches!(self.obstacle, Obstacle::Unavailable(_)) && self.met_at.age() < LOG_AFTER;
        let count = |queue: QueueRef<'_>| {
            let is_stuck = is_stalled || queue.stuck_dead_letters() > 0;
            if is_stuck { queue.dead_letters() } else { 0 }
        };
        self.read(groups, id, count).unwrap_or(0)
    }

    fn expendable_bytes(&self, groups: &Queues, queue: &QueueInfo) -> u64 {
        let settings = &queue.settings;
        let is_limited = settings.max_length.is_some() || settings.max_length_bytes.is_some();
        if is_limited && settings.prefers_backpressure() {
            return 0;
        }
        let bytes = self.read(groups, queue.id.0, |queue| queue.expendable_bytes());
        bytes.unwrap_or(0)
    }

    fn next_work(&self) -> Instant {
        if self.dropped == Dropped::default() {
            self.warn_at
        } else {
            self.warn_at.min(self.error_at)
        }
    }
}

impl StuckQueues {
    /// The stuck dead letters and due messages of each queue that this node serves and that has any.
    pub(crate) fn reports(&self, groups: &Queues) -> BTreeMap<QueueId, StuckReport> {
        let queues = self.queues.lock().clone();
        let report = |(id, source): (QueueId, Source)| {
            let queue = info(groups, id)?;
            let messages = source.stuck_letters(groups, id);
            let report = StuckReport {
                messages,
                cause: describe(groups, &queue, source.obstacle),
                expendable_bytes: source.expendable_bytes(groups, &queue),
            };
            (messages > 0).then_some((id, report))
        };
        queues.into_iter().filter_map(report).collect()
    }

    /// Records that a letter of `queue` has met an obstacle. `unroutable_in` is the version of the
    /// topology that has no route for it. The queue has just dropped `dropped` others for its length
    /// limit. It takes no other lock.
    pub(super) fn note(
        &self,
        queue: &QueueInfo,
        obstacle: Obstacle,
        unroutable_in: Option<u64>,
        dropped: u64,
    ) {
        let now = leveret_host::now();
        let mut queues = self.queues.lock();
        let mut has_work = false;
        let source = queues.entry(queue.id.0).or_insert_with(|| {
            has_work = true;
            Source {
                group: queue.group,
                obstacle,
                met_at: now,
                warn_at: now + LOG_AFTER,
                unroutable_in: None,
                dropped: Dropped::default(),
                error_at: now,
            }
        });
        source.group = queue.group;
        source.obstacle = obstacle;
        source.met_at = now;
        if let Some(version) = unroutable_in
            && source.unroutable_in.is_none_or(|known| version < known)
        {
            source.unroutable_in = Some(version);
            has_work = true;
        }
        has_work |= dropped > 0 && source.dropped == Dropped::default();
        source.dropped.for_length += dropped;
        drop(queues);
        if has_work {
            self.wakeup.notify_one();
        }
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
                self.serve(groups, *id, &mut log).await;
                if at % 256 == 255 {
                    tokio::task::yield_now().await;
                }
            }
            let count = u32::try_from(ids.len()).unwrap_or(u32::MAX);
            if count > 0 {
                tokio::time::sleep(ROUND_PAUSE.max(ROUND_PAUSE_PER_QUEUE * count)).await;
            }
            let next = self.queues.lock().values().map(Source::next_work).min();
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

    async fn serve(&self, groups: &Queues, id: QueueId, log: &mut LogBudget) {
        let Some(queue) = info(groups, id) else {
            self.queues.lock().remove(&id);
            return;
        };
        let version = groups.base.topology.version();
        let taken = self.change(id, |source| {
            let before = *source;
            source.unroutable_in = before.unroutable_in.map(|known| known.max(version));
            before
        });
        let Some((source, group)) = taken.zip(groups.group_handle(queue.group)) else {
            self.queues.lock().remove(&id);
            return;
        };
        let store = &**groups.base.bodies();
        if let Some(known) = source.unroutable_in.filter(|known| *known < version)
            && may_have_new_routes(groups, &queue, known, version)
        {
            let now_ms = groups.base.now_ms();
            group.change(now_ms, |machine, effects| {
                machine.routes_changed(id, now_ms, store, effects);
            });
        }
        self.log(groups, &queue, log);
    }

    /// Logs what is due, and forgets a queue that has nothing stuck.
    fn log(&self, groups: &Queues, queue: &QueueInfo, budget: &mut LogBudget) {
        let id = queue.id.0;
        let now = leveret_host::now();
        let Some(source) = self.change(id, |source| *source) else {
            return;
        };
        let cause = || describe(groups, queue, source.obstacle);
        if source.dropped != Dropped::default() && now >= source.error_at && budget.take() {
            let dropped = self.change(id, |source| {
                source.error_at = now + LOG_INTERVAL;
                std::mem::take(&mut source.dropped)
            });
            let dropped = dropped.unwrap_or_default();
            tracing::error!(
                vhost = queue.vhost.as_str(),
                queue = queue.name.as_str(),
                over_length_limit = dropped.for_length,
                for_space = dropped.for_space,
                cause = cause().as_str(),
                "dropped the oldest stuck dead letters of this queue, and they are lost. They \
                 exceeded its length limit, or had expired or overflowed and were about to fill \
                 the disk or the virtual host. Bind a queue for them, or make room in their target"
            );
        }
        if now < source.warn_at {
            return;
        }
        if source.stuck_letters(groups, id) == 0 {
            let mut queues = self.queues.lock();
            // A letter may have met an obstacle since the count.
            let is_over = |latest: &Source| {
                latest.met_at.age() >= LOG_AFTER / 2 && latest.dropped == Dropped::default()
            };
            if queues.get(&id).is_some_and(is_over) {
                queues.remove(&id);
            }
            return;
        }
        self.change(id, |source| source.warn_at = now + LOG_INTERVAL);
        if budget.take() {
            tracing::warn!(
                vhost = queue.vhost.as_str(),
                queue = queue.name.as_str(),
                cause = cause().as_str(),
                "dead letters or due messages are stuck; they stay in this queue and are retried. \
                 Check the bindings and the target queues, or run `leveret ctl doctor`"
            );
        }
    }
}

/// Whether the versions of the topology after `from` may have changed a route of the queue's letters.
fn may_have_new_routes(groups: &Queues, queue: &QueueInfo, from: u64, to: u64) -> bool {
    let settings = &queue.settings;
    let exchange = (queue.delayed_exchange()).or(settings.dead_letter_exchange.as_deref());
    let key = settings.dead_letter_routing_key.as_ref();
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

fn describe(groups: &Queues, source: &QueueInfo, obstacle: Obstacle) -> String {
    match obstacle {
        Obstacle::Unroutable if source.passes_messages_on() => {
            let text = "no route to a queue that can take them";
            match groups.base.topology().limited_author(source) {
                Some(user) => format!(
                    "{text}, or the topic permissions of user '{}' refuse their keys",
                    user.escape_debug()
                ),
                None => text.to_owned(),
            }
        }
        Obstacle::Unroutable if source.settings.has_default_delivery_limit => {
            "they exceed the default delivery limit, and the queue has no dead-letter exchange"
                .to_owned()
        }
        Obstacle::Unroutable => "the queue has no dead-letter exchange".to_owned(),
        OVER_BUDGET => "routing them takes too much work".to_owned(),
        Obstacle::Refused(id) => match info(groups, id) {
            Some(target) => format!(
                "queue '{}' refuses them",
                target.name.as_str().escape_debug()
            ),
            None => "a queue refused them".to_owned(),
        },
        Obstacle::Unavailable(group) => format!("a target queue in group {group} is unavailable"),
        Obstacle::Node => "the node lacks disk space or current metadata".to_owned(),
    }
}
