//! Counts and logs the dead letters that are not routed because they would form a cycle.

use std::sync::Arc;

use leveret_topology::QueueInfo;
use parking_lot::Mutex;

/// Log lines per second. The `total` of the next line includes the messages that got no line.
const LINES_PER_SECOND_MAX: u32 = 100;

/// The node's dead-letter cycles since its start.
#[derive(Default)]
pub(crate) struct Cycles(Mutex<Tally>);

#[derive(Default)]
struct Tally {
    total: u64,
    /// The second of the last log line, and the lines in that second.
    second: u64,
    lines: u32,
}

impl Cycles {
    pub(crate) fn total(&self) -> u64 {
        self.0.lock().total
    }

    pub(super) fn report(&self, source: &QueueInfo, targets: &[Arc<QueueInfo>], now_ms: u64) {
        let Some(target) = targets.first() else {
            return;
        };
        let mut tally = self.0.lock();
        tally.total += 1;
        if tally.second != now_ms / 1000 {
            (tally.second, tally.lines) = (now_ms / 1000, 0);
        }
        if tally.lines >= LINES_PER_SECOND_MAX {
            return;
        }
        tally.lines += 1;
        let total = tally.total;
        drop(tally);
        tracing::warn!(
            vhost = source.vhost.as_str(),
            queue = source.name.as_str(),
            target = target.name.as_str(),
            total,
            "dead-letter cycle: a message of `queue` would return to `target`, which has \
             dead-lettered it before, so it is not delivered there. If it reaches no other queue, \
             a durable `queue` keeps it as stuck, unless its dead-letter-strategy is \
             at-most-once; otherwise it is lost. Change the dead-letter exchange of one of these \
             queues"
        );
    }
}
