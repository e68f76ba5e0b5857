//! The task that runs the queue groups' timers, such as message and queue expiry.

use std::sync::Arc;
use std::time::Duration;

use crate::Queues;
use crate::resources::allocator::release_thread_pages;

/// The longest sleep of the task. Each wake-up lets an idle worker return its free pages.
const WAIT_MS_MAX: u64 = 5_000;

impl Queues {
    /// Runs the queue groups' timers until the node stops.
    pub async fn run_timers(self: Arc<Self>) {
        // A queue retries a deferred read by its timer.
        if let Err(error) = self.base.bodies().start_readers(release_thread_pages) {
            self.base
                .stop()
                .request(&format!("cannot start the reader threads: {error}"));
        }
        loop {
            let mut next = u64::MAX;
            let mut now_ms = self.base.now_ms();
            let groups: Vec<_> = self.group_handles().collect();
            for group in groups {
                if group.next_timer_ms() <= now_ms {
                    group.tick(now_ms);
                    // Connections get the thread between the slices of different groups.
                    tokio::task::yield_now().await;
                    now_ms = self.base.now_ms();
                }
                next = next.min(group.next_timer_ms());
            }
            // `Notify` stores a permit, so a timer that was set since the scan is not missed.
            let wait = next.saturating_sub(self.base.now_ms()).min(WAIT_MS_MAX);
            if wait == 0 {
                tokio::task::yield_now().await;
                continue;
            }
            let sleep = tokio::time::sleep(Duration::from_millis(wait));
            tokio::select! {
                () = sleep => {}
                () = self.base.timer.notified() => {}
            }
        }
    }
}
