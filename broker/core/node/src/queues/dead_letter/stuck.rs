//! Logs and reports the queues whose dead letters or due messages are stuck.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leveret_cluster::GroupId;
use leveret_host::Age;
use leveret_queue::{Obstacle, QueueId};
use leveret_stats::StuckReport;
use leveret_topology::QueueInfo;
use parking_lot::Mutex;

use crate::Queues;

/// A queue that has met no obstacle for this long is forgotten. Retries are more frequent.
const FORGET_AFTER: Duration = Duration::from_secs(10);
/// A failover or a burst ends within this time, and is not logged.
const LOG_AFTER: Duration = Duration::from_secs(2);
/// In this time the node logs at most one line for a queue, and `LINES_MAX` in all.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const LINES_MAX: u32 = 100;

/// The obstacle of letters whose routing takes too much work. It names no queue. As after a refusal,
/// their source retries only one of them at a time.
pub(super) const OVER_BUDGET: Obstacle = Obstacle::Refused(QueueId::MAX);

/// The queues of this node that have recently met an obstacle.
#[derive(Default)]
pub(crate) struct StuckQueues(Mutex<State>);

#[derive(Default)]
struct State {
    queues: BTreeMap<QueueId, Source>,
    /// The start of the current [`LOG_INTERVAL`], and the lines in it.
    interval: Option<Instant>,
    lines: u32,
}

#[derive(Clone, Copy)]
struct Source {
    group: GroupId,
    /// The latest obstacle, and when it was met.
    obstacle: Obstacle,
    met_at: Instant,
    log_at: Instant,
}

impl StuckQueues {
    /// The stuck dead letters and due messages of each queue that this node serves and that has any.
    pub(crate) fn reports(&self, groups: &Queues) -> BTreeMap<QueueId, StuckReport> {
        let queues = self.0.lock().queues.clone();
        let report = |(id, source): (QueueId, Source)| {
            let messages = groups
                .group_handle(source.group)?
                .with_machine(|machine| {
                    let queue = machine.queue(id)?;
                    // The letters in flight to a stalled group have not come back to their source.
                    let is_stalled = matches!(source.obstacle, Obstacle::Unavailable(_))
                        && source.met_at.age() < LOG_AFTER;
                    (is_stalled || queue.stuck_dead_letters() > 0).then(|| queue.dead_letters())
                })??;
            (messages > 0).then(|| {
                (
                    id,
                    StuckReport::new(messages, describe(groups, source.obstacle)),
                )
            })
        };
        queues.into_iter().filter_map(report).collect()
    }

    /// Records that a letter of `queue` has met an obstacle.
    pub(super) fn note(&self, groups: &Queues, queue: &QueueInfo, obstacle: Obstacle) {
        if self.0.lock().note(queue, obstacle, leveret_host::now()) {
            tracing::warn!(
                vhost = queue.vhost.as_str(),
                queue = queue.name.as_str(),
                cause = describe(groups, obstacle).as_str(),
                "dead letters or due messages are stuck; they stay in this queue and are retried. \
                 Check the bindings and the target queues, or run `leveret ctl doctor`"
            );
        }
    }
}

impl State {
    /// Returns whether a log line is due.
    fn note(&mut self, queue: &QueueInfo, obstacle: Obstacle, now: Instant) -> bool {
        if self
            .interval
            .is_none_or(|start| now - start >= LOG_INTERVAL)
        {
            (self.interval, self.lines) = (Some(now), 0);
            self.queues
                .retain(|_, record| now - record.met_at < FORGET_AFTER);
        }
        let known = self.queues.get(&queue.id.0);
        let known = known.filter(|record| now - record.met_at < FORGET_AFTER);
        let mut log_at = known.map_or(now + LOG_AFTER, |record| record.log_at);
        let is_due = now >= log_at && self.lines < LINES_MAX;
        if is_due {
            (log_at, self.lines) = (now + LOG_INTERVAL, self.lines + 1);
        }
        let source = Source {
            group: queue.group,
            obstacle,
            met_at: now,
            log_at,
        };
        self.queues.insert(queue.id.0, source);
        is_due
    }
}

fn describe(groups: &Queues, obstacle: Obstacle) -> String {
    match obstacle {
        Obstacle::Unroutable => "no route to a queue that can take them".to_owned(),
        OVER_BUDGET => "routing them takes too much work".to_owned(),
        Obstacle::Refused(id) => match groups
            .base
            .topology()
            .queue_by_id(leveret_topology::QueueId(id))
        {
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
