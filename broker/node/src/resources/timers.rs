//! The task that runs the queue groups' timers, such as message and queue expiry.

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

use super::allocator::release_thread_pages;
use crate::Node;

/// The longest sleep of the task. Each wake-up lets an idle worker return its free pages.
const WAIT_MS_MAX: u64 = 5_000;

impl Node {
    /// Wakes the timer task because a group's next timer moved earlier.
    pub fn wake_timers(&self) {
        self.timer.notify_one();
    }

    /// Wakes the timer task unless it wakes by `at_ms` anyway. A busy leader sets a timer for each
    /// ack, and clears it with the next publish.
    pub(crate) fn wake_timers_by(&self, at_ms: u64) {
        // Pairs with the fence before the scan: the scan sees the new timer, or this sees the scan.
        fence(Ordering::SeqCst);
        if at_ms < self.timer_due_ms.load(Ordering::Relaxed) {
            self.wake_timers();
        }
    }

    /// Runs the queue groups' timers until the node stops.
    pub async fn run_timers(self: Arc<Self>) {
        // A queue retries a deferred read by its timer.
        if let Err(error) = self.bodies().start_readers(release_thread_pages) {
            self.stop()
                .request(&format!("cannot start the reader threads: {error}"));
        }
        loop {
            self.timer_due_ms.store(u64::MAX, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            let mut next = u64::MAX;
            let mut now_ms = self.now_ms();
            let groups: Vec<_> = self.group_handles().collect();
            for group in groups {
                if group.next_timer_ms() <= now_ms {
                    group.tick(now_ms);
                    // Connections get the thread between the slices of different groups.
                    tokio::task::yield_now().await;
                    now_ms = self.now_ms();
                }
                next = next.min(group.next_timer_ms());
            }
            // `Notify` stores a permit, so a timer that was set since the scan is not missed.
            let wait = next.saturating_sub(self.now_ms()).min(WAIT_MS_MAX);
            if wait == 0 {
                tokio::task::yield_now().await;
                continue;
            }
            self.timer_due_ms.store(next, Ordering::Relaxed);
            let sleep = tokio::time::sleep(Duration::from_millis(wait));
            tokio::select! {
                () = sleep => {}
                () = self.timer.notified() => {}
            }
        }
    }
}
