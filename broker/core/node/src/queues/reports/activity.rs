//! This node's part of the queues' waits, publishers and symptoms, and its lifetime counters.

use leveret_bytes::QueueId;
use leveret_queue::{QueueRef, Totals, WaitTimes};
use leveret_stats::{NodeTotals, QueueActivity, WaitReport};
use leveret_topology::Name;

use crate::QueueReports;
use crate::queues::GroupHandle;

/// Reads the activity of the queues on this node.
pub struct ActivityReports<'a>(pub &'a QueueReports);

fn report(waits: &WaitTimes) -> WaitReport {
    WaitReport {
        buckets: waits.buckets().collect(),
        sum_ms: waits.sum_ms,
        max_ms: waits.max_ms,
    }
}

impl ActivityReports<'_> {
    /// Collects the channels' publishes, and forgets idle queues. Call it every few seconds.
    pub fn sample(&self) {
        let (base, connections) = (&self.0.base, self.0.base.connections());
        connections.collect_publishes();
        let topology = base.topology();
        connections
            .publishers
            .lock()
            .prune(base.now_ms(), &topology);
    }

    /// The publishers of each of these queues on this node, and its waits if this node leads it.
    pub fn of_queues(&self, ids: &[QueueId]) -> Vec<QueueActivity> {
        let (base, connections) = (&self.0.base, self.0.base.connections());
        connections.collect_publishes();
        let of_queue = |id: &QueueId| {
            let waits = self.waits_of(*id).map(|waits| report(&waits));
            let is_open = |client| connections.is_open(client);
            let publishers =
                connections
                    .publishers
                    .lock()
                    .report(*id, base.name(), base.now_ms(), is_open);
            QueueActivity {
                waits,
                ..publishers
            }
        };
        ids.iter().map(of_queue).collect()
    }

    fn waits_of(&self, id: QueueId) -> Option<WaitTimes> {
        let group = self.0.base.topology().queue_by_id(id)?.group;
        let group = self.0.queues.group_handle(group)?;
        group
            .with_machine(|machine| Some(machine.queue(id)?.waits().cloned().unwrap_or_default()))?
    }

    /// The results of `read` for the queues that this node leads.
    pub fn survey<T>(&self, read: impl Fn(&QueueRef<'_>) -> Option<T>) -> Vec<(QueueId, T)> {
        let mut found = Vec::new();
        for group in self.0.queues.group_handles() {
            group.with_machine(|machine| {
                found.extend(
                    machine
                        .queues()
                        .filter_map(|queue| Some((queue.id(), read(&queue)?))),
                );
            });
        }
        found
    }

    /// The waits of the queues that this node leads and that have delivered a message.
    pub fn waits(&self) -> Vec<(QueueId, WaitReport)> {
        self.survey(|queue| queue.waits().map(report))
    }

    /// The messages that the busiest users of each queue have published through this node.
    pub fn users(&self) -> Vec<(QueueId, Name, u64)> {
        let connections = self.0.base.connections();
        connections.collect_publishes();
        connections.publishers.lock().users()
    }

    pub(super) fn queue_totals(&self) -> Totals {
        let mut sum = Totals::default();
        for group in self.0.queues.group_handles() {
            match group {
                GroupHandle::Local(_, group) => {
                    group.with_machine(|machine| sum.add(machine.totals()))
                }
                GroupHandle::Replicated(group) => sum.add(&group.replica().totals()),
            }
        }
        sum
    }

    /// The node's counters since its start. They never fall.
    pub fn totals(&self) -> NodeTotals {
        let queues = self.queue_totals();
        NodeTotals {
            published: queues.published,
            expired: queues.expired,
            dropped: queues.dropped,
            disk_reads: queues.disk_reads,
            disk_writes: queues.disk_writes,
            waits: report(&queues.waits),
            sockets: self.0.base.connections().socket_totals(),
        }
    }
}
