//! Runs the streams of a standalone node again when the messages that their consumers wait for have
//! become durable.

use std::sync::Arc;

use leveret_bytes::{Location, QueueId};
use leveret_cluster::Notify;
use leveret_queue::BoundLog;

use super::{QueueGroup, State};
use crate::Queues;

/// Wakes the task when a stream begins to wait, and after an fsync.
#[derive(Default)]
pub(super) struct SyncWakeup(tokio::sync::Notify);

impl Notify for SyncWakeup {
    fn notify(&self) {
        self.0.notify_one();
    }
}

impl State {
    /// Requests the fsync for which a stream has begun to wait.
    #[inline]
    pub(super) fn sync_for_streams(&mut self) {
        if std::mem::take(&mut BoundLog::of(&mut self.effects).streams.has_new_wait)
            && let Some(wakeup) = &self.sync_wakeup
        {
            self.log.journal().request_sync();
            wakeup.notify();
        }
    }
}

impl QueueGroup {
    /// Returns the waiting streams that can continue, and whether others remain.
    fn take_synced_streams(&self, durable_end: Location) -> (Vec<QueueId>, bool) {
        let (mut state, mut synced) = (self.state.lock(), Vec::new());
        let syncs = &mut BoundLog::of(&mut state.effects).streams;
        syncs.durable_end = syncs.durable_end.max(Some(durable_end));
        syncs.waiting.retain(|stream, record| {
            synced.extend((*record < durable_end).then_some(*stream));
            *record >= durable_end
        });
        (synced, !syncs.waiting.is_empty())
    }
}

impl Queues {
    /// Runs until the node stops. Streams wait for their fsyncs only once it has started.
    pub(in crate::queues) async fn deliver_synced_streams(&self) {
        let (wakeup, mut watched) = (Arc::<SyncWakeup>::default(), None);
        for group in self.groups() {
            group.state.lock().sync_wakeup = Some(Arc::clone(&wakeup));
        }
        loop {
            let (durable, mut waits) = (self.base.durable(), false);
            for group in self.groups() {
                let (synced, has_more) = group.take_synced_streams(durable);
                waits |= has_more;
                for stream in synced {
                    let now_ms = self.base.now_ms();
                    self.run_follow_up(group.run(stream, now_ms), now_ms);
                    tokio::task::consume_budget().await;
                }
            }
            if waits && watched.replace(durable) != Some(durable) {
                self.base.wait_durable(durable, wakeup.clone());
            }
            if waits && self.base.durable() > durable {
                wakeup.notify();
            }
            // A busy stream always leaves a wakeup, so the connections get the thread here.
            tokio::task::yield_now().await;
            wakeup.0.notified().await;
        }
    }
}
