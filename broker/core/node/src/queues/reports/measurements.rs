//! The measurements of each queue that cost more than its stats snapshot.

use std::time::Duration;

use leveret_amqp_codec::PropertiesRef;
use leveret_bytes::QueueId;
use leveret_host::Age;
use leveret_queue::{Machine, Measurements, Message, Seq};
use leveret_stats::{QueueReport, ReportsByQueue, idle_since};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::ages::READ_TIME;
use crate::QueueReports;
use crate::queues::GroupHandle;

/// Messages that one hold of a group's lock looks at. A queue counts as [`QUEUE_COST`] messages.
const SLICE_MESSAGES: u64 = 64 * 1024;
const QUEUE_COST: u64 = 32;

/// The number and the timestamp of a message that had to be read from the disk.
type ColdHead = (Seq, Option<u64>);

/// The next ready and the oldest unacknowledged message of each queue, where they are cold.
#[derive(Default)]
pub(super) struct ColdHeads(Mutex<FxHashMap<(QueueId, usize), ColdHead>>);

fn timestamp_of(message: &Message) -> Option<u64> {
    // A listing does not unpack a large chunk of a stream.
    let readable = Some(message).filter(|message| !message.is_slow_to_unpack());
    let properties = readable.map(|message| PropertiesRef::new(message.properties()));
    properties.and_then(|properties| properties.timestamp())
}

/// Measures some of `queues`, and removes those from the list. Each also comes with its disk reads
/// and writes, and its stored size.
fn measure_slice(
    machine: &Machine,
    queues: &mut Vec<QueueId>,
    now_ms: u64,
) -> Vec<(QueueId, Measurements, (u64, u64), u64)> {
    let (mut measured, mut cost) = (Vec::new(), 0);
    while cost < SLICE_MESSAGES
        && let Some(id) = queues.pop()
    {
        if let Some(queue) = machine.queue(id) {
            let measurements = queue.measure(now_ms);
            cost += QUEUE_COST + measurements.cost;
            measured.push((
                id,
                measurements,
                queue.disk_messages(),
                queue.stored_bytes(),
            ));
        }
    }
    measured
}

impl QueueReports {
    /// A report with only the measurements of each queue that this node serves, or of `only` one.
    /// Blocks, so runtime threads must not call it.
    pub fn measurements(&self, only: Option<QueueId>) -> ReportsByQueue {
        self.measurements_among(only.as_ref().map(std::slice::from_ref))
    }

    /// Like [`Self::measurements`], for several queues.
    pub(super) fn measurements_among(&self, only: Option<&[QueueId]>) -> ReportsByQueue {
        let (mut all, mut reading) = (ReportsByQueue::default(), Duration::ZERO);
        for group in self.queues.group_handles() {
            let ids = group.with_machine(|machine| super::selected::ids_in(machine, only));
            let mut ids = ids.unwrap_or_default();
            while !ids.is_empty() {
                let now_ms = self.base.now_ms();
                let slice = group.with_machine(|machine| measure_slice(machine, &mut ids, now_ms));
                let Some(slice) = slice else { break };
                for (id, measured, (disk_reads, disk_writes), stored_bytes) in slice {
                    let report = QueueReport {
                        disk_reads,
                        disk_writes,
                        head_timestamp: self.head_timestamp(group, id, &measured, &mut reading),
                        stored_bytes: Some(stored_bytes),
                        ..self.report_of(&measured, now_ms)
                    };
                    all.insert(id, Box::new(report));
                }
            }
        }
        if only.is_none() {
            self.heads
                .0
                .lock()
                .retain(|(id, _), _| all.contains_key(id));
        }
        all
    }

    fn report_of(&self, measured: &Measurements, now_ms: u64) -> QueueReport {
        let idle_ms = idle_since(measured.active_ms, now_ms);
        QueueReport {
            // Further digits would show only the rounding errors of the average.
            consumer_capacity: (f64::from(measured.consumer_capacity) * 1e4).round() / 1e4,
            memory: measured.memory,
            ready_in_memory: measured.ready_in_memory,
            unacked_in_memory: measured.unacked_in_memory,
            persistent_bytes: measured.journaled_bytes,
            dead_letter_bytes: measured.dead_letter_bytes,
            high_and_returned: measured.high_and_returned,
            by_priority: measured.ready_by_priority(),
            has_sole_consumer: measured.has_sole_consumer,
            idle_since_ms: idle_ms.map(|ms| self.base.queue_time.steady_to_wall(ms)),
            ..QueueReport::default()
        }
    }

    /// Reads cold messages until `reading` has reached [`READ_TIME`]. The next query continues.
    fn head_timestamp(
        &self,
        group: GroupHandle<'_>,
        id: QueueId,
        measured: &Measurements,
        reading: &mut Duration,
    ) -> Option<u64> {
        let cold = measured.cold_heads.into_iter().enumerate();
        let cold = cold.filter_map(|(which, seq)| {
            let (seq, cached) = (seq?, self.heads.0.lock().get(&(id, which)).copied());
            if let Some((_, head)) = cached.filter(|head| head.0 == seq) {
                return Some(head);
            }
            if *reading >= READ_TIME {
                return None;
            }
            let started = leveret_host::now();
            let head = self.read_message(group, id, seq, timestamp_of);
            *reading += started.age();
            self.heads.0.lock().insert((id, which), head?);
            Some(head?.1)
        });
        let loaded = measured.heads.iter().flatten().map(timestamp_of);
        loaded.chain(cold).flatten().min()
    }

    /// The messages that this node's queues have read from disk, and have written, since its start.
    pub fn disk_messages(&self) -> (u64, u64) {
        let totals = super::activity::ActivityReports(self).queue_totals();
        (totals.disk_reads, totals.disk_writes)
    }
}
