//! The operations on the queues and consumers of a local group, other than publishes and settles.

use std::ops::ControlFlow;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, DeadReason, GetResult, Limiter, Seq, Settings, Waiter,
};
use leveret_topology::QueueInfo;

use super::QueueGroup;
use crate::Queues;
use crate::queues::follow_up::FollowUp;

impl QueueGroup {
    /// Subjects a consumer to its channel's shared prefetch window.
    pub(crate) fn set_limiter(&self, id: QueueId, slot: ConsumerSlot, limiter: &Arc<Limiter>) {
        self.state.lock().machine.share_window(id, slot, limiter);
    }

    /// Creates a queue.
    pub fn create(&self, id: QueueId, settings: Settings, now_ms: u64) -> FollowUp {
        self.with(|machine, _, _| machine.create(id, settings, now_ms))
            .1
    }

    /// Applies changed queue settings.
    pub fn update(&self, id: QueueId, settings: Settings, now_ms: u64) -> FollowUp {
        self.with(|machine, _, _| machine.update(id, settings, now_ms))
            .1
    }

    /// Removes a queue and returns how many ready messages it held.
    pub fn remove(&self, id: QueueId) -> (u64, FollowUp) {
        let (removed, mut follow_up) =
            self.slice("delete", id, |machine, store, _| machine.remove(id, store));
        let Some(removed) = removed else {
            return (0, follow_up);
        };
        follow_up.wakes.extend(removed.wakes);
        (removed.depth.ready, follow_up)
    }

    /// Attaches a consumer. Returns `None` if exclusivity forbids it or the queue is gone.
    /// Deliveries start with [`QueueGroup::run`].
    pub fn consume(&self, id: QueueId, spec: ConsumerSpec, now_ms: u64) -> Option<ConsumerSlot> {
        self.state.lock().machine.consume(id, spec, now_ms)
    }

    /// Delivers a queue's ready messages to its consumers.
    pub fn run(&self, id: QueueId, now_ms: u64) -> FollowUp {
        self.slice("deliver", id, |machine, store, effects| {
            machine.run(id, now_ms, store, effects)
        })
        .1
    }

    /// Cancels a consumer (`basic.cancel`).
    pub fn cancel(&self, id: QueueId, slot: ConsumerSlot, now_ms: u64) -> FollowUp {
        self.with(|machine, store, effects| machine.cancel(id, slot, now_ms, store, effects))
            .1
    }

    /// Stops deliveries to a consumer whose channel is closing.
    pub(crate) fn stop_deliveries(&self, id: QueueId, slot: ConsumerSlot, now_ms: u64) -> FollowUp {
        self.with(|machine, store, effects| {
            machine.stop_deliveries(id, slot, now_ms, store, effects)
        })
        .1
    }

    /// Removes a consumer whose channel has closed, and requeues its unacknowledged messages.
    pub fn release(&self, id: QueueId, slot: ConsumerSlot, now_ms: u64) -> FollowUp {
        self.slice("requeue", id, |machine, store, effects| {
            machine.release(id, slot, now_ms, store, effects)
        })
        .1
    }

    /// Fetches one message (`basic.get`). `Break` carries the result. `Continue` means that the
    /// call must be repeated, because it waits for the disk or has used up its slice.
    pub fn get(
        &self,
        id: QueueId,
        holder: Option<ConsumerSlot>,
        now_ms: u64,
    ) -> (ControlFlow<Option<GetResult>>, FollowUp) {
        self.slice("get", id, |machine, store, effects| {
            let got = machine.get(id, holder, now_ms, store, effects);
            if std::mem::take(&mut effects.is_unfinished) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(got)
            }
        })
    }

    /// Removes a queue's ready messages and returns their number.
    pub fn purge(&self, id: QueueId, now_ms: u64) -> (u64, FollowUp) {
        self.slice("purge", id, |machine, store, effects| {
            machine.purge(id, now_ms, store, effects)
        })
    }

    /// Restarts a queue's `x-expires` timer after a declare.
    pub(crate) fn touch(&self, id: QueueId, now_ms: u64) {
        self.state.lock().machine.touch(id, now_ms);
    }

    /// Resumes deliveries to a consumer that was waiting.
    pub fn resume(&self, waiter: Waiter, now_ms: u64) -> FollowUp {
        self.slice("deliver", waiter.queue, |machine, store, effects| {
            machine.resume(waiter, now_ms, store, effects)
        })
        .1
    }

    /// Settles a dead letter that has reached its target queues.
    pub(crate) fn dead_lettered(
        &self,
        id: QueueId,
        seq: Seq,
        reason: DeadReason,
        now_ms: u64,
    ) -> FollowUp {
        self.with(|m, store, effects| m.dead_lettered(id, seq, reason, now_ms, store, effects))
            .1
    }

    /// Runs the timers that are due.
    pub fn tick(&self, now_ms: u64) -> FollowUp {
        /// The maximum number of queues handled per lock acquisition.
        const TIMERS_MAX: usize = 256;
        let guard = self.state.lock_for("timers");
        self.with_guard(guard, |machine, store, effects| {
            machine.tick(now_ms, TIMERS_MAX, store, effects)
        })
        .1
    }
}

impl Queues {
    fn resolves_failed_read(&self, failures: u64) -> bool {
        let repair = || self.read_repair.upgrade();
        self.base.bodies.read_failures().count() != failures
            && repair().is_some_and(|repair| repair.resolves_failed_read(failures))
    }

    /// Fetches one message from a local queue, dropping any number of expired ones before it.
    pub(in crate::queues) fn get_local(
        &self,
        group: &QueueGroup,
        id: QueueId,
        holder: Option<ConsumerSlot>,
        now_ms: u64,
    ) -> Option<GetResult> {
        let get = |now_ms| {
            let failures = self.base.bodies.read_failures().count();
            let (got, follow_up) = group.get(id, holder, now_ms);
            self.run_follow_up(follow_up, now_ms);
            match got {
                ControlFlow::Break(None) if self.resolves_failed_read(failures) => {
                    ControlFlow::Continue(())
                }
                got => got,
            }
        };
        match get(now_ms) {
            ControlFlow::Break(got) => got,
            // The disk, or dropping millions of expired messages, can take seconds.
            ControlFlow::Continue(()) => run_blocking(LONG_BYTES, || {
                loop {
                    group.store.wait_for_read(id);
                    if !group.await_bounds() {
                        break None;
                    }
                    if let ControlFlow::Break(got) = get(self.base.now_ms()) {
                        break got;
                    }
                }
            }),
        }
    }

    /// Restarts the `x-expires` timer of a local queue after a declare. A caller that holds the
    /// topology lock keeps the queue from expiring first.
    pub(crate) fn touch(&self, queue: &QueueInfo, now_ms: u64) {
        if let Some(group) = self.group(queue.group) {
            group.touch(queue.id, now_ms);
        }
    }
}
