//! Runs the queue groups' timers, such as message and queue expiry.
//!
//! One task watches all groups. With several workers, a group whose work takes more than one slice
//! gets a task of its own until it has caught up.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::GroupId;
use parking_lot::{Mutex, RwLock};

use crate::Queues;
use crate::base::resources::allocator::release_thread_pages;

/// The longest sleep of the task. Each wake-up lets an idle worker return its free pages.
const WAIT_MS_MAX: u64 = 5_000;

/// The groups that have a task of their own.
#[derive(Default)]
struct BusyGroups {
    ids: Mutex<BTreeSet<GroupId>>,
    /// Each slice holds the read lock, so none runs once this is set.
    is_stopped: RwLock<bool>,
}

/// Ends the tasks of busy groups together with the task that started them.
#[derive(Default)]
struct StopOnDrop(Arc<BusyGroups>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        *self.0.is_stopped.write() = true;
    }
}

impl Queues {
    /// Runs the queue groups' timers until the node stops.
    pub async fn run_timers(self: Arc<Self>) {
        // A queue retries a deferred read by its timer.
        if let Err(error) = self.base.bodies().start_readers(release_thread_pages) {
            self.base
                .stop()
                .request(&format!("cannot start the reader threads: {error}"));
        }
        for group in self.groups() {
            group.start_bounds();
        }
        tokio::join!(
            self.watch_timers(),
            self.dead_letters.run(&self),
            self.forward_transactions(),
            self.deliver_synced_streams()
        );
    }

    /// Runs one group's timers until none is due.
    async fn catch_up(self: Arc<Self>, id: GroupId, busy: Arc<BusyGroups>) {
        let run_slice = || {
            let (is_stopped, now_ms) = (busy.is_stopped.read(), self.base.now_ms());
            let due = self
                .group_handle(id)
                .filter(|group| !*is_stopped && group.next_timer_ms() <= now_ms);
            due.map(|group| group.tick(now_ms)).is_some()
        };
        while run_slice() {
            tokio::task::yield_now().await;
        }
        busy.ids.lock().remove(&id);
        self.base.timer.notify_one();
    }

    async fn watch_timers(self: &Arc<Self>) {
        let has_workers = tokio::runtime::Handle::current().metrics().num_workers() > 1;
        let busy = StopOnDrop::default();
        loop {
            let mut next = u64::MAX;
            let mut now_ms = self.base.now_ms();
            let groups: Vec<_> = self.group_handles().collect();
            for group in groups {
                if group.next_timer_ms() <= now_ms {
                    if busy.0.ids.lock().contains(&group.id()) {
                        continue;
                    }
                    group.tick(now_ms);
                    if has_workers && group.next_timer_ms() <= self.base.now_ms() {
                        busy.0.ids.lock().insert(group.id());
                        leveret_host::spawn(
                            Arc::clone(self).catch_up(group.id(), Arc::clone(&busy.0)),
                        );
                    }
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
