//! Shares the worker threads between busy and quiet connections, and measures the scheduling delay.
//!
//! tokio polls the sockets only when a worker has no ready task, or after 61 tasks. Busy connections
//! therefore wait here, outside the run queue, and each worker admits one between two polls.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leveret_host::active_workers;
use leveret_storage::{Histogram, HistogramCell};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout};

/// The longest wait for admission. Thousands of quiet connections must not starve the busy ones.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// The interval between samples of the scheduling delay.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// An idle runtime fires a timer up to this late, because it rounds to milliseconds twice.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// How long after its last input a quiet client counts as active.
const QUIET_ACTIVE_MS: u64 = 2000;
/// A connection is busy if it reads and writes at this rate, measured over [`METER_MS`] or more.
const BUSY_BYTES_PER_MS: u64 = 256;
const METER_MS: u64 = 100;
/// The size of an AMQP heartbeat, for which no client waits.
const HEARTBEAT_BYTES: u64 = 8;

/// Tells from a connection's traffic whether it is busy or quiet.
#[derive(Debug, Default)]
pub struct TrafficMeter {
    /// The start of the period, and the bytes received and sent until then.
    began: Option<(u64, u64, u64)>,
    is_busy: Option<bool>,
}

impl TrafficMeter {
    /// Records the connection's totals after a poll.
    #[inline]
    pub fn update(&mut self, scheduler: &Scheduler, received: u64, sent: u64, now_ms: u64) {
        let now = (now_ms, received, sent);
        let (began_ms, received_before, sent_before) = *self.began.get_or_insert(now);
        if now_ms < began_ms + METER_MS {
            return;
        }
        self.began = Some(now);
        // The first period has the login, after which a bulk client may wait for its start.
        let is_first = self.is_busy.is_none();
        let input = received - received_before;
        let is_busy = input + sent - sent_before >= (now_ms - began_ms) * BUSY_BYTES_PER_MS;
        self.is_busy = Some(is_busy);
        if !is_busy && input > HEARTBEAT_BYTES && !is_first {
            let until_ms = now_ms + QUIET_ACTIVE_MS;
            scheduler.quiet_until_ms.store(until_ms, Ordering::Relaxed);
        }
    }

    /// Whether the connection joins the queue of busy ones when it is woken. One slice of a fanout
    /// can wake many busy consumers, and a quiet client would wait for all of them.
    #[inline]
    pub fn must_queue(&self, scheduler: &Scheduler, now_ms: u64) -> bool {
        let is_full =
            |(permits, workers): &(Semaphore, usize)| permits.available_permits() < share(*workers);
        self.is_busy == Some(true)
            && scheduler.has_quiet_clients(now_ms)
            && scheduler.admissions.get().is_some_and(is_full)
    }
}

/// The permits that one admission takes, so that only the active workers admit a connection.
fn share(workers: usize) -> usize {
    (workers / active_workers().unwrap_or(workers)).max(1)
}

/// The queue of a node's busy connections.
#[derive(Debug, Default)]
pub struct Scheduler {
    /// One permit for each worker, and their number. Empty until the first wait, because a node
    /// may be built outside the runtime that has the workers.
    admissions: OnceLock<(Semaphore, usize)>,
    /// A connection has run since the last sample.
    is_active: AtomicBool,
    activated: Notify,
    quiet_until_ms: AtomicU64,
    delays_us: HistogramCell,
}

impl Scheduler {
    /// Waits until a connection that has used up its time slice may have another.
    pub async fn next_slice(self: Arc<Self>) {
        let (permits, workers) = self.admissions.get_or_init(|| {
            let workers = Handle::current().metrics().num_workers();
            (Semaphore::new(workers), workers)
        });
        // The permit passes on as the slice begins, so a slice that blocks holds up no other.
        let _permit = timeout(WAIT_MAX, permits.acquire_many(share(*workers) as u32)).await;
        // The first yield polls the sockets, but returns ahead of the tasks that the poll woke.
        yield_now().await;
        yield_now().await;
    }

    /// Whether a quiet client is active. Otherwise busy connections are served in larger steps.
    #[inline]
    pub(crate) fn has_quiet_clients(&self, now_ms: u64) -> bool {
        now_ms < self.quiet_until_ms.load(Ordering::Relaxed)
    }

    /// Records that a connection runs. An idle node takes no samples.
    #[inline]
    pub fn note_activity(&self) {
        if !self.is_active.load(Ordering::Relaxed) {
            self.is_active.store(true, Ordering::Relaxed);
            self.activated.notify_one();
        }
    }

    /// Samples how late a timer's task runs. The runtime checks timers and sockets together, so
    /// input waits as long. Never returns.
    pub async fn sample_delays(self: Arc<Self>) {
        loop {
            self.activated.notified().await;
            let due = Instant::now() + SAMPLE_INTERVAL;
            sleep_until(due).await;
            let delay = due.elapsed().saturating_sub(TIMER_SLACK);
            self.delays_us.record(delay.as_micros() as u64);
            self.is_active.store(false, Ordering::Relaxed);
        }
    }

    /// The sampled delays, in microseconds.
    pub fn delays_us(&self) -> Histogram {
        self.delays_us.read()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn quiet_task_waits_for_one_slice_of_many_busy_tasks() {
        let (scheduler, slices) = (
            Arc::new(Scheduler::default()),
            Arc::new(AtomicUsize::new(0)),
        );
        for _ in 0..50 {
            let (scheduler, slices) = (scheduler.clone(), slices.clone());
            leveret_host::spawn(async move {
                loop {
                    scheduler.clone().next_slice().await;
                    slices.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut before = 0;
        while before < 200 {
            // A yield lasts until the next poll of the sockets.
            yield_now().await;
            let now = slices.load(Ordering::Relaxed);
            assert!(now <= before + 1, "{before} to {now}");
            before = now;
        }
    }

    #[test]
    fn woken_busy_connection_queues_only_beside_a_quiet_client() {
        let scheduler = Scheduler::default();
        scheduler.admissions.get_or_init(|| (Semaphore::new(0), 1));
        let meter_of = |input: u64, output: u64| {
            let mut meter = TrafficMeter::default();
            (0..3).for_each(|at| meter.update(&scheduler, at * input, at * output, at * METER_MS));
            meter
        };
        let (busy, _idle) = (meter_of(21, 1 << 20), meter_of(HEARTBEAT_BYTES, 0));
        assert!(!busy.must_queue(&scheduler, 200));
        let quiet = meter_of(500, 500);
        assert!(busy.must_queue(&scheduler, 200) && !quiet.must_queue(&scheduler, 200));
        assert!(!busy.must_queue(&scheduler, 200 + QUIET_ACTIVE_MS));
    }

    #[tokio::test(start_paused = true)]
    async fn stall_is_sampled_and_idle_time_is_not() {
        let scheduler = Arc::new(Scheduler::default());
        leveret_host::spawn(scheduler.clone().sample_delays());
        scheduler.note_activity();
        yield_now().await;
        tokio::time::advance(SAMPLE_INTERVAL + TIMER_SLACK + Duration::from_secs(1)).await;
        tokio::time::sleep(100 * SAMPLE_INTERVAL).await;
        let delays = scheduler.delays_us();
        assert_eq!((delays.count(), delays.sum), (1, 1_000_000));
    }
}
