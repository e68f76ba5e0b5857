//! Shares the worker threads between busy and quiet connections, and measures the scheduling delay.
//!
//! tokio polls the sockets only when a worker has no ready task, or after 61 tasks. Busy connections
//! therefore wait here, outside the run queue, and each worker admits one between two polls.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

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

/// The queue of a node's busy connections.
#[derive(Debug, Default)]
pub struct Scheduler {
    /// One permit for each worker.
    admissions: OnceLock<Semaphore>,
    /// A connection has run since the last sample.
    is_active: AtomicBool,
    activated: Notify,
    delays_us: HistogramCell,
}

impl Scheduler {
    /// Waits until a connection that has used up its time slice may have another.
    pub async fn next_slice(self: Arc<Self>) {
        let permits = || Semaphore::new(Handle::current().metrics().num_workers());
        // The permit passes on as the slice begins, so a slice that blocks holds up no other.
        let _permit = timeout(WAIT_MAX, self.admissions.get_or_init(permits).acquire()).await;
        // The first yield polls the sockets, but returns ahead of the tasks that the poll woke.
        yield_now().await;
        yield_now().await;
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
