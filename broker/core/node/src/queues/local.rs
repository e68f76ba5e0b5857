//! A local queue group: one lock, one log and one queue state machine.
//!
//! Follow-up work (dead letters, consumers of other groups, unused queues) is returned to the
//! caller, which runs it after the lock is released.

mod bounds;
mod checkpoint;
mod commit;
mod compaction;
pub(super) mod dead_letters;
mod operations;
mod stream_syncs;
mod submit;
mod views;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_body_store::BodyStore;
use leveret_bytes::{GroupId, Location, QueueId};
use leveret_cluster::GroupLog;
use leveret_queue::entry::MemoryGauge;
use leveret_queue::{Effects, Machine, Seq};
use leveret_replication::slices::{TimedGuard, TimedMutex};
use leveret_storage::AppendError;
use leveret_trace::Tracing;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

pub(crate) use self::checkpoint::replay;
pub(crate) use self::compaction::Pages;
use super::follow_up::FollowUp;

struct State {
    machine: Machine,
    log: GroupLog,
    effects: Effects,
    /// The location and number of each record of delivery bounds that may not be durable.
    unsynced_bounds: VecDeque<(Location, u64)>,
    /// The journal has refused such a record.
    has_lost_bounds: bool,
    dropped_settles: bounds::DroppedSettles,
    /// A task runs the group's timers.
    has_timers: bool,
    /// Wakes the task that runs streams after their fsyncs.
    sync_wakeup: Option<Arc<stream_syncs::SyncWakeup>>,
}

/// A group of unreplicated queues that share one lock and one log.
pub struct QueueGroup {
    id: GroupId,
    state: TimedMutex<State>,
    /// Held while a transaction's logged settles are applied in slices, because a checkpoint must
    /// not cover a part of them. It is taken before `state`.
    sliced_commit: Mutex<()>,
    letters: Option<dead_letters::OrderedLetters>,
    store: Arc<BodyStore>,
    gauge: Arc<MemoryGauge>,
    tracing: Arc<Tracing>,
    next_timer_ms: AtomicU64,
}

impl std::fmt::Debug for QueueGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "QueueGroup({})", self.id)
    }
}

impl QueueGroup {
    /// Creates a group from a recovered machine. `effects` is the work that recovery left; the
    /// first [`QueueGroup::tick`] returns it.
    pub fn new(
        machine: Machine,
        id: GroupId,
        log: GroupLog,
        store: Arc<BodyStore>,
        effects: Effects,
        tracing: Arc<Tracing>,
    ) -> Self {
        let gauge = store.gauge().clone();
        let next = machine.next_timer_ms().unwrap_or(u64::MAX);
        QueueGroup {
            id,
            state: TimedMutex::with_names(
                &store,
                id,
                State {
                    machine,
                    log,
                    effects,
                    unsynced_bounds: VecDeque::new(),
                    has_lost_bounds: false,
                    dropped_settles: bounds::DroppedSettles::None,
                    has_timers: false,
                    sync_wakeup: None,
                },
            ),
            sliced_commit: Mutex::new(()),
            letters: None,
            store,
            gauge,
            tracing,
            next_timer_ms: AtomicU64::new(next),
        }
    }

    /// The group's id.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// The time at which [`QueueGroup::tick`] is due, or `u64::MAX` without a timer.
    pub fn next_timer_ms(&self) -> u64 {
        self.next_timer_ms.load(Ordering::Relaxed)
    }

    /// Appends the pending settlements to the log and returns the last record's location.
    fn log_settles(state: &mut State) -> Option<Location> {
        let (mut last, mut has_dropped) = (None, false);
        for entry in state.effects.take_journal() {
            let entry = entry.finish(None).to_bytes();
            if !state.log.journal().has_last_room(entry.len() as u64) {
                // The disk is full. The next checkpoint records the settlement; a crash before then
                // brings the messages back.
                has_dropped = true;
                continue;
            }
            let logged = state.log.append(entry, false);
            last = logged
                .inspect_err(|error| tracing::debug!(%error, "settles were not logged"))
                .ok();
        }
        if has_dropped {
            state.note_dropped_settles();
        }
        last
    }

    /// Logs the settlements that the machine made itself, unlocks, and returns the follow-up work.
    fn finish(&self, mut guard: TimedGuard<'_, State>) -> FollowUp {
        let state = &mut *guard;
        if leveret_host::is_simulated() {
            state.machine.check_step();
        }
        Self::log_settles(state);
        self.log_bounds(state);
        state.sync_for_streams();
        if let Some(failure) = state.effects.failure.take() {
            self.store.read_failures().report(self.id, failure);
        }
        let next = state.machine.next_timer_ms().unwrap_or(u64::MAX);
        let before = self.next_timer_ms.swap(next, Ordering::Relaxed);
        let effects = &mut state.effects;
        self.store.count_discards(effects);
        let mut follow_up = FollowUp {
            dead: std::mem::take(&mut effects.dead),
            unused: std::mem::take(&mut effects.unused),
            wakes: std::mem::take(&mut effects.wakes),
            timer: next < before,
        };
        if !follow_up.dead.is_empty() {
            self.collect_dead_letters(&mut follow_up);
        }
        effects.watched = self.tracing.has_watches();
        if !effects.gone.is_empty() {
            let gone = std::mem::take(&mut effects.gone);
            drop(guard);
            for gone in gone {
                let range = (gone.first, gone.count);
                self.tracing
                    .removed(gone.queue, range, gone.reason, None, gone.at_ms);
            }
        }
        follow_up
    }

    pub(crate) fn with<R>(
        &self,
        f: impl FnOnce(&mut Machine, &BodyStore, &mut Effects) -> R,
    ) -> (R, FollowUp) {
        self.with_guard(self.state.lock(), f)
    }

    /// Like [`QueueGroup::with`], for an operation on a backlog. A long slice is reported by name.
    fn slice<R>(
        &self,
        operation: &'static str,
        queue: QueueId,
        f: impl FnOnce(&mut Machine, &BodyStore, &mut Effects) -> R,
    ) -> (R, FollowUp) {
        self.with_guard(self.state.lock_queue(operation, queue), f)
    }

    fn with_guard<R>(
        &self,
        mut guard: TimedGuard<'_, State>,
        f: impl FnOnce(&mut Machine, &BodyStore, &mut Effects) -> R,
    ) -> (R, FollowUp) {
        let state = &mut *guard;
        state.follow_durable_bounds();
        let result = f(&mut state.machine, &self.store, &mut state.effects);
        (result, self.finish(guard))
    }

    /// Locks the group, so that its queues do not change until the guard is dropped.
    pub(crate) fn lock_machine(&self) -> MappedMutexGuard<'_, Machine> {
        MutexGuard::map(self.state.lock_untimed(), |state| &mut state.machine)
    }

    /// Like [`QueueGroup::lock_machine`], for a stopping node that syncs files under the lock.
    pub(crate) fn lock_machine_across_syncs(&self) -> MappedMutexGuard<'_, Machine> {
        self.state.allow_blocking();
        self.lock_machine()
    }

    /// Journals an entry with new copies of `messages`, and points the group to it.
    pub(crate) fn store_copies(
        &self,
        entry: bytes::Bytes,
        messages: &[(QueueId, Seq)],
    ) -> Result<(), AppendError> {
        let mut state = self.state.lock();
        let at = state.log.append(entry, true)?;
        state.machine.relocated(messages, at);
        Ok(())
    }

    /// Runs `work` on the queue machine under the group's lock.
    pub(crate) fn with_machine<R>(&self, work: impl FnOnce(&mut Machine) -> R) -> R {
        work(&mut self.state.lock().machine)
    }
}
