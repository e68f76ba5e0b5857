//! Counts the messages that wait for a delayed retry.

use std::sync::atomic::Ordering;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::{Cursor, Machine, QueueRef};
use leveret_stats::RetryReport;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::peers::Retries;
use crate::QueueReports;
use crate::queues::changes::changed_in;

/// The queues of each group that had waiting messages at its cursor. A report visits only these and
/// the queues that have changed. The lock is taken after the group's.
#[derive(Default)]
pub(super) struct RetryingQueues(Mutex<FxHashMap<GroupId, (Cursor, Vec<QueueId>)>>);

impl RetryingQueues {
    fn of(&self, group: GroupId, machine: &mut Machine) -> Vec<QueueId> {
        let (mut cursor, known) = self.0.lock().remove(&group).unwrap_or_default();
        let mut ids = changed_in(machine, &mut cursor).ids;
        ids.extend(known);
        ids.retain(|id| machine.queue(*id).is_some_and(|queue| queue.retrying() > 0));
        ids.sort_unstable();
        ids.dedup();
        self.0.lock().insert(group, (cursor, ids.clone()));
        ids
    }
}

impl QueueReports {
    /// The messages that wait for a retry, in each queue that this node serves and that has any.
    pub fn retry_reports(&self) -> FxHashMap<QueueId, RetryReport> {
        let report = |queue: QueueRef<'_>| {
            let (next_ms, last_ms) = queue.retry_span_ms()?;
            let report = RetryReport {
                messages: queue.retrying(),
                next_ms: self.base.queue_time.to_wall(next_ms),
                last_ms: self.base.queue_time.to_wall(last_ms),
            };
            Some((queue.id(), report))
        };
        let mut reports = FxHashMap::default();
        if self.may_have_retries() {
            for group in self.queues.group_handles() {
                group.with_machine(|machine| {
                    let ids = self.retrying.of(group.id(), machine).into_iter();
                    reports.extend(ids.filter_map(|id| report(machine.queue(id)?)));
                });
            }
        }
        reports
    }

    /// A consumer can delay a message in any queue with the rules of RabbitMQ 4.3, in every mode.
    fn may_have_retries(&self) -> bool {
        self.base.bodies.retries().was_used()
            || self.base.has_seen_rabbitmq_43_queue.load(Ordering::Acquire)
    }

    /// Like [`Self::retry_reports`], for all queues of the cluster. Blocks, so runtime threads must
    /// not call it.
    pub fn retry_reports_everywhere(&self) -> FxHashMap<QueueId, RetryReport> {
        if self.may_have_retries() {
            self.ask_all(&Retries).concat()
        } else {
            FxHashMap::default()
        }
    }
}
