//! Decides which connections use the node's [window for bulk publishers](super::bulk_window), and
//! how long their commits may take. The window applies while any node of a cluster has a quiet client.

use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::is_durable;
use leveret_replication::session::BULK_BYTES;
use parking_lot::Mutex;

use super::FlowControl;
use super::bulk_window::{BulkPublisher, BulkWindow};
use crate::session::publish::{Confirms, ReadBatch};

/// How often a node with bulk publishers reads the cluster's timings, and asks for quiet clients.
const POLL_INTERVAL_MS: u64 = 200;
/// How long a peer's answer holds.
const ANSWER_MS: u64 = 1000;
/// A connection is busy once it has published [`BURST_BYTES`] more than this rate allows.
const QUIET_BYTES_PER_MS: u64 = 256;
const BURST_BYTES: u64 = 256 << 10;

/// A leaky bucket of a connection's publishes, as the time at which it is empty. It keeps a quiet
/// client that sends one large message from waiting behind the bulk publishers.
#[derive(Debug, Default)]
pub(super) struct PublishMeter {
    empty_ms: u64,
}

impl PublishMeter {
    /// Adds a batch, and returns whether the connection was busy before it.
    fn add(&mut self, bytes: usize, now_ms: u64) -> bool {
        let level = self.empty_ms.saturating_sub(now_ms) * QUIET_BYTES_PER_MS;
        let raised = (level + bytes as u64).min(4 * BURST_BYTES);
        self.empty_ms = now_ms + raised.div_ceil(QUIET_BYTES_PER_MS);
        level > BURST_BYTES
    }
}

/// A node's state for its bulk publishers.
pub(crate) struct Fairness {
    window: Arc<Mutex<BulkWindow>>,
    cluster: Mutex<ClusterLoad>,
}

#[derive(Clone, Copy, Default)]
struct ClusterLoad {
    next_poll_ms: u64,
    has_quiet_peer_until_ms: u64,
    sync: Duration,
    round_trip: Duration,
}

impl ClusterLoad {
    /// The time of a commit that meets no queue. It takes up to two round trips, to the leader and
    /// to a follower, and two syncs, the one in progress and its own. A third one lets the window
    /// grow, and 2 ms are for the workers.
    fn allowed_ms(&self, is_durable: bool) -> f64 {
        let step = self.round_trip + self.sync * u32::from(is_durable);
        2.0 + 3.0 * step.as_secs_f64() * 1000.0
    }
}

impl Fairness {
    pub(in crate::session) fn new(workers: usize) -> Fairness {
        Fairness {
            window: BulkWindow::new(workers),
            cluster: Mutex::default(),
        }
    }

    /// Records that another node has a quiet client.
    pub(crate) fn note_quiet_peer(&self, now_ms: u64) {
        self.cluster.lock().has_quiet_peer_until_ms = now_ms + ANSWER_MS;
    }
}

impl FlowControl {
    /// Counts the submitted batch for replicated groups, before it joins the unconfirmed ones.
    pub(in crate::session) fn count_bulk_batch(
        &mut self,
        batch: &ReadBatch,
        confirms: &Confirms,
        now_ms: u64,
    ) {
        let mut in_flight = confirms.in_flight();
        in_flight.bytes += batch.bytes;
        in_flight.batches += 1;
        if in_flight.bytes < BULK_BYTES || !self.publish_meter.add(batch.bytes, now_ms) {
            return;
        }
        let load = self.cluster_load(now_ms);
        if now_ms >= load.has_quiet_peer_until_ms
            && !self.parts.base.scheduler().has_quiet_clients(now_ms)
        {
            self.bulk = None;
            return;
        }
        let waits_for_sync = batch.sessions.iter().any(|it| is_durable(it.group));
        let join = || Box::new(BulkPublisher::new(&self.parts.fairness.window));
        let publisher = self.bulk.get_or_insert_with(join);
        publisher.submitted(
            in_flight,
            load.allowed_ms(waits_for_sync),
            &self.outbox,
            now_ms,
        );
    }

    /// Frees the committed `bytes` in the window.
    #[inline]
    pub(in crate::session) fn count_bulk_commit(
        &mut self,
        bytes: usize,
        confirms: &Confirms,
        now_ms: u64,
    ) {
        if let Some(publisher) = &mut self.bulk {
            publisher.committed(bytes, confirms.in_flight(), now_ms);
        }
    }

    /// Whether other bulk publishers read before this connection does.
    #[inline]
    pub(super) fn awaits_bulk_turn(&mut self) -> bool {
        self.bulk.take_if(|publisher| publisher.is_idle());
        let publisher = self.bulk.as_mut();
        publisher.is_some_and(|it| !it.take_turn(self.parts.base.now_ms()))
    }

    fn cluster_load(&self, now_ms: u64) -> ClusterLoad {
        let mut load = self.parts.fairness.cluster.lock();
        if now_ms >= load.next_poll_ms {
            load.next_poll_ms = now_ms + POLL_INTERVAL_MS;
            let timings = self.parts.peers.timings();
            (load.sync, load.round_trip) = (timings.majority_sync(), timings.majority_round_trip());
            self.parts
                .in_flight_budget
                .follow_round_trip(load.round_trip);
            if !self.parts.base.scheduler().has_quiet_clients(now_ms) {
                self.parts.peers.ask_for_quiet_clients();
            }
        }
        *load
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occasional_large_messages_do_not_make_a_connection_busy() {
        let busy_batches = |apart_ms: u64| {
            let mut meter = PublishMeter::default();
            (0..100)
                .filter(|at| meter.add(100_000, at * apart_ms))
                .count()
        };
        assert_eq!((busy_batches(500), busy_batches(1)), (0, 97));
    }
}
