//! Bounds, by time, the bulk work that is in flight ahead of a quiet client of a cluster.
//!
//! There is one rule. **The bulk publishers of a node together have only as many bytes in flight as
//! they commit in the time of one unloaded commit.** That keeps the disks and links busy, and builds
//! no queue. Publishers take turns while the window is full, and each commit lets the next one read.
//!
//! The window is the commit rate times that time, like TCP's bandwidth-delay product. It grows while
//! commits are faster than that, and shrinks while they are slower.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use super::pacing::PAUSE_MS_MAX;
use crate::clients::outbox::Outbox;

/// Bytes that have seen no commit for this long stop counting. Their group may have no leader, which
/// must not hold up the publishers of other groups.
pub(super) const STALL_MS: u64 = 50;
/// The period over which the commit rate is measured.
const PERIOD_MS: u64 = 50;
/// The smallest window for each worker: somewhat more than one read of a socket.
const BYTES_MIN: usize = 192 << 10;

/// The uncommitted publishes of a connection.
#[derive(Clone, Copy, Debug)]
pub(in crate::session) struct InFlight {
    pub(in crate::session) bytes: usize,
    pub(in crate::session) batches: usize,
}

/// The window that the bulk publishers of a node share.
#[derive(Debug, Default)]
pub(super) struct BulkWindow {
    workers: usize,
    /// The size that the last period has measured.
    bytes: usize,
    period_began_ms: u64,
    /// The bytes committed in this period, each multiplied by the milliseconds that it may take.
    period_byte_ms: f64,
    /// What each publisher has in flight, and when that stops counting.
    in_flight: BTreeMap<u64, (InFlight, u64)>,
    /// The publishers that wait for their next read, in order.
    waiting: VecDeque<(u64, Arc<Outbox>)>,
    last_id: u64,
}

impl BulkWindow {
    pub(super) fn new(workers: usize) -> Arc<Mutex<BulkWindow>> {
        Arc::new(Mutex::new(BulkWindow {
            workers,
            ..BulkWindow::default()
        }))
    }

    /// However large the messages are, each active worker may have one batch while the next is read.
    fn is_full(&mut self, now_ms: u64) -> bool {
        self.in_flight.retain(|_, (_, end_ms)| now_ms < *end_ms);
        let workers = leveret_host::active_workers().unwrap_or(self.workers);
        let window = self.bytes.max(workers * BYTES_MIN);
        let (mut bytes, mut batches) = (0, 0);
        self.in_flight.values().any(|(publisher, _)| {
            bytes += publisher.bytes;
            batches += publisher.batches;
            bytes >= window && batches > workers
        })
    }

    fn measure(&mut self, byte_ms: f64, now_ms: u64) {
        self.period_byte_ms += byte_ms;
        let elapsed_ms = now_ms.saturating_sub(self.period_began_ms);
        if elapsed_ms >= PERIOD_MS {
            self.bytes = (std::mem::take(&mut self.period_byte_ms) / elapsed_ms as f64) as usize;
            self.period_began_ms = now_ms;
        }
    }

    fn wake_next(&mut self, now_ms: u64) {
        if !self.is_full(now_ms)
            && let Some((_, next)) = self.waiting.front()
        {
            next.wake();
        }
    }

    fn stop_waiting(&mut self, id: u64) {
        if let Some(at) = self.waiting.iter().position(|(other, _)| *other == id) {
            self.waiting.remove(at);
        }
    }
}

/// One connection's use of the [`BulkWindow`].
#[derive(Debug)]
pub(super) struct BulkPublisher {
    window: Arc<Mutex<BulkWindow>>,
    id: u64,
    /// The time that the commit of its last batch may take.
    allowed_ms: f64,
    /// When its bytes in flight stop counting, if it has any.
    stalls_ms: Option<u64>,
    /// The latest end of its wait for a turn.
    waits_until_ms: Option<u64>,
}

impl BulkPublisher {
    pub(super) fn new(window: &Arc<Mutex<BulkWindow>>) -> BulkPublisher {
        let mut shared = window.lock();
        shared.last_id += 1;
        BulkPublisher {
            window: Arc::clone(window),
            id: shared.last_id,
            allowed_ms: 0.0,
            stalls_ms: None,
            waits_until_ms: None,
        }
    }

    /// Records a batch, which `in_flight` includes. `outbox` is woken for the next turn.
    pub(super) fn submitted(
        &mut self,
        in_flight: InFlight,
        allowed_ms: f64,
        outbox: &Arc<Outbox>,
        now_ms: u64,
    ) {
        self.allowed_ms = allowed_ms;
        let mut window = self.window.lock();
        let stalls_ms = *self.stalls_ms.get_or_insert(now_ms + STALL_MS);
        window.in_flight.insert(self.id, (in_flight, stalls_ms));
        if !self.is_waiting() && (!window.waiting.is_empty() || window.is_full(now_ms)) {
            leveret_host::reached("bulk publishers take turns beside a quiet client");
            window.waiting.push_back((self.id, Arc::clone(outbox)));
            self.waits_until_ms = Some(now_ms + PAUSE_MS_MAX);
        }
    }

    /// Records the commit of `bytes`, after which `in_flight` is left.
    pub(super) fn committed(&mut self, bytes: usize, in_flight: InFlight, now_ms: u64) {
        let mut window = self.window.lock();
        window.measure(bytes as f64 * self.allowed_ms, now_ms);
        self.stalls_ms = (in_flight.batches > 0).then_some(now_ms + STALL_MS);
        match self.stalls_ms {
            Some(stalls_ms) => window.in_flight.insert(self.id, (in_flight, stalls_ms)),
            None => window.in_flight.remove(&self.id),
        };
        window.wake_next(now_ms);
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waits_until_ms.is_some()
    }

    /// Whether the connection has nothing in flight and does not wait.
    pub(super) fn is_idle(&self) -> bool {
        self.stalls_ms.is_none() && !self.is_waiting()
    }

    /// Returns whether the connection may read, and ends its wait if so.
    pub(super) fn take_turn(&mut self, now_ms: u64) -> bool {
        let Some(until_ms) = self.waits_until_ms else {
            return true;
        };
        let mut window = self.window.lock();
        let is_first = window.waiting.front().is_some_and(|(id, _)| *id == self.id);
        if now_ms >= until_ms || is_first && !window.is_full(now_ms) {
            self.waits_until_ms = None;
            window.stop_waiting(self.id);
            // This connection may have no input, so the next one checks the window too.
            window.wake_next(now_ms);
        }
        !self.is_waiting()
    }
}

impl Drop for BulkPublisher {
    fn drop(&mut self) {
        if !self.is_idle() {
            let mut window = self.window.lock();
            window.in_flight.remove(&self.id);
            window.stop_waiting(self.id);
            window.wake_next(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH_BYTES: usize = 128 << 10;

    fn batches(batches: usize) -> InFlight {
        let bytes = batches * BATCH_BYTES;
        InFlight { bytes, batches }
    }

    /// Twenty publishers send over a path that takes one batch a millisecond, and commits it
    /// `path_ms` later. The first `stalled` of them get no commit, and stop at eight batches.
    /// Returns each publisher's commits in the third second, and the longest queue before the path.
    fn run(path_ms: u64, stalled: usize) -> ([usize; 20], u64) {
        let (window, outbox) = (BulkWindow::new(1), Arc::default());
        let mut publishers = [0; 20].map(|count| (BulkPublisher::new(&window), count));
        let (mut path, mut free_ms) = (BTreeMap::<u64, usize>::new(), 0);
        let (mut commits, mut longest_ms) = ([0; 20], 0);
        for now_ms in 0..3000 {
            if now_ms == 2000 {
                (commits, longest_ms) = ([0; 20], 0);
            }
            if let Some(at) = path.remove(&now_ms) {
                let (publisher, count) = &mut publishers[at];
                *count -= 1;
                publisher.committed(BATCH_BYTES, batches(*count), now_ms);
                commits[at] += 1;
            }
            for (at, (publisher, count)) in publishers.iter_mut().enumerate() {
                if publisher.take_turn(now_ms) && *count < 8 {
                    *count += 1;
                    publisher.submitted(
                        batches(*count),
                        1.0 + 1.25 * path_ms as f64,
                        &outbox,
                        now_ms,
                    );
                    if at >= stalled {
                        free_ms = now_ms.max(free_ms + 1);
                        path.insert(free_ms + path_ms, at);
                        longest_ms = longest_ms.max(free_ms - now_ms);
                    }
                }
            }
        }
        (commits, longest_ms)
    }

    #[test]
    fn publishers_share_the_full_rate_without_a_queue() {
        for path_ms in [1, 4, 20] {
            let (commits, longest_ms) = run(path_ms, 0);
            assert_eq!(commits, [50; 20], "{path_ms} ms");
            assert!(
                longest_ms <= 2 + path_ms / 4,
                "{longest_ms} of {path_ms} ms"
            );
        }
    }

    #[test]
    fn stalled_group_does_not_hold_up_other_publishers() {
        assert_eq!(run(4, 10).0[10..], [100; 10]);
    }

    #[test]
    fn closed_connection_passes_its_turn_on() {
        let (window, outbox) = (BulkWindow::new(1), Arc::<Outbox>::default());
        let [mut first, mut second] = [(); 2].map(|()| BulkPublisher::new(&window));
        first.submitted(batches(2), 1.0, &Arc::default(), 0);
        second.submitted(batches(1), 1.0, &outbox, 0);
        assert!(!second.take_turn(1) && !outbox.is_pending());
        drop(first);
        assert!(outbox.is_pending() && second.take_turn(1));
    }
}
