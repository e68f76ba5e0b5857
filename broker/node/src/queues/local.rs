//! A local queue group: one lock, one log and one queue state machine.
//!
//! `submit` is the hot path. Under the group's lock it admits an entry, logs it, applies it and
//! logs the settlements that the apply caused. Follow-up work (dead letters, consumers of other
//! groups, unused queues) is returned to the caller, which runs it after the lock is released.

mod compaction;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_cluster::log::compactor::Compactable;
use leveret_cluster::reclaim::{Reclaim, ReclaimError, Snapshot};
use leveret_cluster::{GroupId, GroupLog};
use leveret_queue::capture::QueueCapture;
use leveret_queue::entry::MemoryGauge;
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, ConsumerView, DeadReason, Effects, EntryBuf, EntryBuilder,
    GetResult, Limiter, Location, Machine, QueueId, QueueView, Seq, Settings, StoreError, Waiter,
};
use leveret_replication::blocking::{LONG_BYTES, run_blocking};
use leveret_replication::slices::{TimedGuard, TimedMutex};
use leveret_replication::{BodyStore, relocate_segments};
use leveret_storage::{AppendError, Journal, Record};
use leveret_topology::{QueueInfo, Refusal};
use leveret_trace::Tracing;
use parking_lot::{MappedMutexGuard, MutexGuard};

pub(crate) use self::compaction::Pages;
use super::follow_up::FollowUp;
use super::settle_slices;
use super::transaction::{Committed, Part};
use crate::Node;

use leveret_queue::{PEEK_BYTES_MAX, SettleRange};

/// The result of submitting an entry to a local group.
#[derive(Debug, Default)]
pub struct Submitted {
    /// The journal record to wait for, or `None` if no message was journaled.
    pub location: Option<leveret_storage::Location>,
    /// The journal record of the settlements. It precedes the record of the messages.
    pub settled: Option<leveret_storage::Location>,
    /// Indexes of the entry's operations that a queue refused.
    pub refused: Vec<u32>,
    /// A target queue is congested: its consumers lag behind.
    pub crowded: bool,
}

struct State {
    machine: Machine,
    log: GroupLog,
    effects: Effects,
}

/// A group of unreplicated queues that share one lock and one log.
pub struct QueueGroup {
    id: GroupId,
    state: TimedMutex<State>,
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
            state: TimedMutex::new(
                id,
                State {
                    machine,
                    log,
                    effects,
                },
            ),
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
    fn log_settles(state: &mut State) -> Option<leveret_storage::Location> {
        let mut last = None;
        for entry in state.effects.take_journal() {
            let entry = entry.finish(None).to_bytes();
            if !state.log.journal().has_last_room(entry.len() as u64) {
                // The disk is full. The next checkpoint records the settlement; a crash before then
                // brings the messages back.
                continue;
            }
            let logged = state.log.append(entry, false);
            last = logged
                .inspect_err(|error| tracing::debug!(%error, "settles were not logged"))
                .ok();
        }
        last
    }

    /// Logs the settlements that the machine made itself, unlocks, and returns the follow-up work.
    fn finish(&self, mut guard: TimedGuard<'_, State>) -> FollowUp {
        let state = &mut *guard;
        Self::log_settles(state);
        if let Some(failure) = state.effects.failure.take() {
            self.store.read_failures().report(self.id, failure);
        }
        let next = state.machine.next_timer_ms().unwrap_or(u64::MAX);
        let before = self.next_timer_ms.swap(next, Ordering::Relaxed);
        let effects = &mut state.effects;
        let follow_up = FollowUp {
            dead: std::mem::take(&mut effects.dead),
            unused: std::mem::take(&mut effects.unused),
            wakes: std::mem::take(&mut effects.wakes),
            timer: next < before,
        };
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

    /// Reports an applied entry to message tracing.
    fn trace_entry(&self, entry: Option<Arc<EntryBuf>>, now_ms: u64) {
        if let Some(entry) = entry {
            self.tracing.entry(self.id, None, &entry, now_ms);
        }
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
        let result = f(&mut state.machine, &self.store, &mut state.effects);
        (result, self.finish(guard))
    }

    /// Locks the group, so that its queues do not change until the guard is dropped.
    pub(crate) fn lock_machine(&self) -> MappedMutexGuard<'_, Machine> {
        MutexGuard::map(self.state.lock_untimed(), |state| &mut state.machine)
    }

    /// Journals an entry with new copies of `messages`, and points the group to it.
    pub(crate) fn store_copies(
        &self,
        entry: bytes::Bytes,
        messages: &[(QueueId, Seq)],
    ) -> Result<(), AppendError> {
        let mut state = self.state.lock();
        let at = state.log.append(entry, true)?;
        state.machine.relocated(messages, Location(at.to_u64()));
        Ok(())
    }

    /// Whether any part of `entry` would be journaled.
    pub(super) fn keeps(&self, entry: &EntryBuilder) -> bool {
        self.state.lock().machine.keeps(entry)
    }

    /// Applies `settles`, then admits, logs and applies `entry`. `sync` requests an fsync because a
    /// client waits for durability.
    ///
    /// # Errors
    /// Returns an error if the journal is poisoned. The entry was not applied.
    pub fn submit(
        &self,
        entry: Option<EntryBuilder>,
        settles: &[SettleRange],
        sync: bool,
        now_ms: u64,
    ) -> Result<(Submitted, FollowUp), AppendError> {
        let mut guard = self.state.lock_for("publish_and_settle");
        let mut submitted = Submitted::default();
        let mut watched = None;
        // Settlements are logged first, so that a publisher confirm also covers the client's earlier
        // acks.
        if settle_slices::are_many(settles) {
            let settle = || self.settle_in_slices(&mut guard, settles, now_ms);
            submitted.settled = run_blocking(LONG_BYTES, settle);
        } else if !settles.is_empty() {
            for range in settles {
                Self::settle(&mut guard, &self.store, range, now_ms);
            }
            submitted.settled = Self::log_settles(&mut guard);
        }
        let state = &mut *guard;
        if let Some(mut entry) = entry {
            let outcome = state
                .machine
                .admit(&mut entry, now_ms, &*self.store, &mut state.effects);
            submitted.refused = outcome.refused;
            let durable = entry.is_durable();
            let entry = entry.finish(Some(self.gauge.clone()));
            let mut location = Location::NONE;
            if durable {
                let at = state.log.append(entry.to_bytes(), sync)?;
                submitted.location = Some(at);
                location = Location(at.to_u64());
            }
            Self::apply(state, &self.store, &entry, location, now_ms);
            submitted.crowded = std::mem::take(&mut state.effects.crowded);
            watched = self.tracing.has_watches().then_some(entry);
        }
        // Trace the enqueues before `finish` traces the messages that have already left.
        self.trace_entry(watched, now_ms);
        Ok((submitted, self.finish(guard)))
    }

    fn apply(
        state: &mut State,
        store: &BodyStore,
        entry: &Arc<EntryBuf>,
        location: Location,
        now_ms: u64,
    ) {
        let applied = state
            .machine
            .apply(entry, location, now_ms, store, &mut state.effects);
        if let Err(error) = applied {
            // The entry was built a moment ago, so this is memory corruption or a bug. Stop the
            // node.
            store.failed(&leveret_queue::StoreError(error.to_string()));
        }
    }

    fn settle(state: &mut State, store: &BodyStore, range: &SettleRange, now_ms: u64) {
        let (machine, effects) = (&mut state.machine, &mut state.effects);
        let SettleRange { queue, how, range } = *range;
        machine.settle(queue, &[range], how, now_ms, store, effects);
    }

    /// Applies and logs many settlements, and lets other threads take the lock in between. Returns
    /// the location of the last record.
    #[cold]
    fn settle_in_slices(
        &self,
        guard: &mut TimedGuard<'_, State>,
        settles: &[SettleRange],
        now_ms: u64,
    ) -> Option<leveret_storage::Location> {
        // The machine slices a large requeue itself, so that the messages keep their order.
        let is_requeue = |range: &SettleRange| range.how == leveret_queue::Settle::Requeue;
        let mut last = None;
        for slice in settle_slices::split(settles, is_requeue) {
            TimedGuard::yield_lock(guard);
            for range in &slice {
                Self::settle(guard, &self.store, range, now_ms);
            }
            last = Self::log_settles(guard).or(last);
        }
        last
    }

    /// Commits a transaction across groups. `parts` must be in ascending order of group id.
    ///
    /// # Errors
    /// Returns an error if the journal is poisoned. No publish was applied.
    pub(super) fn commit(
        parts: Vec<(&QueueGroup, Part)>,
        journal: &Journal,
        now_ms: u64,
    ) -> Result<(Committed, FollowUp), AppendError> {
        let mut committed = Committed::default();
        // On a full disk, a transaction that only settles is left to the next checkpoint, like
        // settlements outside a transaction.
        let publishes = parts.iter().any(|(_, part)| part.entry.is_some());
        let is_logged = publishes || journal.has_last_room(0);
        let mut records = Vec::new();
        let mut ready = Vec::with_capacity(parts.len());
        for (group, part) in parts {
            let mut guard = group.state.lock_for("transaction");
            let state = &mut *guard;
            for range in &part.settles {
                Self::settle(state, &group.store, range, now_ms);
            }
            let mut entry = part.entry.unwrap_or_default();
            let outcome =
                state
                    .machine
                    .admit(&mut entry, now_ms, &*group.store, &mut state.effects);
            committed.refused |= !outcome.refused.is_empty();
            // The settlements are part of the same atomic journal unit.
            for settled in state.effects.take_journal().filter(|_| is_logged) {
                let settled = settled.finish(None).to_bytes();
                records.push((group.id, state.log.take_index(), settled));
            }
            let record = entry.is_durable().then_some(records.len());
            let entry = entry.finish(Some(group.gauge.clone()));
            if record.is_some() {
                records.push((group.id, state.log.take_index(), entry.to_bytes()));
            }
            ready.push((group, guard, entry, record));
        }
        let locations = journal.append_unit(records, true)?;
        committed.at = locations.last().copied();
        let mut follow_up = FollowUp::default();
        for (group, mut guard, entry, record) in ready {
            let at = record.and_then(|record| locations.get(record));
            let location = at.map_or(Location::NONE, |at| Location(at.to_u64()));
            Self::apply(&mut guard, &group.store, &entry, location, now_ms);
            group.trace_entry(group.tracing.has_watches().then_some(entry), now_ms);
            follow_up.merge(group.finish(guard));
        }
        Ok((committed, follow_up))
    }

    /// Subjects a consumer to its channel's shared prefetch window.
    pub fn set_limiter(&self, id: QueueId, slot: ConsumerSlot, limiter: &Arc<Limiter>) {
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
    pub fn pause(&self, id: QueueId, slot: ConsumerSlot, now_ms: u64) -> FollowUp {
        self.with(|machine, store, effects| machine.silence(id, slot, now_ms, store, effects))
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
            match std::mem::take(&mut effects.is_unfinished) {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(got),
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
    pub fn touch(&self, id: QueueId, now_ms: u64) {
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
    pub fn dead_lettered(
        &self,
        id: QueueId,
        seq: Seq,
        reason: DeadReason,
        now_ms: u64,
    ) -> FollowUp {
        self.with(|m, store, effects| m.dead_lettered(id, seq, reason, now_ms, store, effects))
            .1
    }

    /// Records that an at-least-once dead letter reached only the queues in `done`.
    pub fn dead_refused(&self, id: QueueId, seq: Seq, done: Vec<QueueId>, now_ms: u64) -> FollowUp {
        self.with(|m, store, effects| m.dead_refused(id, seq, done, now_ms, store, effects))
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

    /// The stats snapshot of one queue.
    pub fn view(&self, id: QueueId) -> Option<QueueView> {
        self.state.lock().machine.queue(id).map(|q| q.view())
    }

    /// Reads ready messages without removing them, skipping the first `skip`.
    pub fn peek(
        &self,
        id: QueueId,
        skip: u64,
        count: usize,
    ) -> Option<Result<Vec<GetResult>, StoreError>> {
        let state = self.state.lock_queue("peek", id);
        let runs = state.machine.queue(id)?.runs_to_peek(skip, count);
        drop(state);
        self.store.load_for_peek(id, &runs);
        let state = self.state.lock_queue("peek", id);
        let queue = state.machine.queue(id)?;
        Some(queue.peek(skip, count, PEEK_BYTES_MAX, &*self.store))
    }

    /// Returns a function that captures a queue for a backup, and keeps the group locked until it
    /// is dropped. The caller must have pinned the journal and the pager.
    pub(crate) fn lock_for_capture(&self) -> impl Fn(QueueId) -> Option<QueueCapture> {
        let state = self.state.lock();
        move |id| state.machine.capture(id)
    }

    /// The consumers of all queues.
    pub fn consumers(&self) -> Vec<(QueueId, ConsumerView)> {
        let state = self.state.lock();
        let mut all = Vec::new();
        for queue in state.machine.queues() {
            all.extend(queue.consumers().map(|view| (queue.id(), view)));
        }
        all
    }

    /// The numbers of ready messages and consumers of a queue, for `queue.declare-ok`.
    pub fn counts(&self, id: QueueId) -> (u64, u32) {
        self.state.lock().machine.queue(id).map_or((0, 0), |q| {
            let depth = q.depth();
            (depth.ready, depth.consumers)
        })
    }

    /// Whether a queue that was reported as unused is still unused.
    pub fn is_still_unused(&self, id: QueueId) -> bool {
        self.state.lock().machine.is_still_unused(id)
    }

    /// The stats snapshots of all queues.
    pub fn views(&self) -> Vec<QueueView> {
        self.state
            .lock()
            .machine
            .queues()
            .map(|q| q.view())
            .collect()
    }

    /// Runs `work` on the queue machine under the group's lock.
    pub(crate) fn with_machine<R>(&self, work: impl FnOnce(&mut Machine) -> R) -> R {
        work(&mut self.state.lock().machine)
    }

    /// Releases entry buffers that only a few messages keep in memory.
    pub fn unpin(&self) {
        let mut queues: Vec<QueueId> = {
            let state = self.state.lock();
            state.machine.queues().map(|q| q.id()).collect()
        };
        while !queues.is_empty() {
            self.state.lock().machine.unpin(&mut queues);
        }
    }
}

impl Reclaim for QueueGroup {
    fn group(&self) -> GroupId {
        self.id
    }

    fn snapshot(&self) -> Snapshot {
        let state = self.state.lock();
        let frozen = state.machine.freeze();
        let covers = state.log.journal().end();
        let next_index = state.log.next_index();
        drop(state);
        let queues = frozen.into_states();
        let mut live = BTreeMap::new();
        for (id, queue) in &queues {
            self.store.add_live(*id, queue, &mut live);
        }
        self.store.add_pinned(&mut live);
        let states = queues.iter().map(|(_, queue)| queue);
        let state = self.store.index().encode(self.id, states, |format| {
            leveret_queue::checkpoint::encode_as(&queues, format)
        });
        Snapshot {
            live,
            state,
            covers,
            next_index,
        }
    }

    fn checkpointed(&self, state: &[u8]) {
        self.store.index().written(self.id, state);
    }

    fn relocate(&self, segments: &[u32], bytes_max: u64) -> Result<u64, ReclaimError> {
        relocate_segments(
            self.store.journal(),
            &mut *self.messages(),
            segments,
            bytes_max,
        )
    }

    fn compactable(&self) -> Option<&dyn Compactable> {
        Some(self)
    }
}

/// Replays a journal record into a machine during recovery.
pub(crate) fn replay(
    machine: &mut Machine,
    record: &Record,
) -> Result<(), leveret_queue::EntryError> {
    let entry = EntryBuf::shared(record.payload.clone());
    machine.replay(&entry, Location(record.location.to_u64()))
}

impl Node {
    /// The local group with this id.
    #[inline]
    pub(crate) fn group(&self, id: GroupId) -> Option<&Arc<QueueGroup>> {
        self.groups.get((id as usize).checked_sub(1)?)
    }

    /// All local queue groups.
    pub fn groups(&self) -> &[Arc<QueueGroup>] {
        &self.groups
    }

    /// Submits a connection's batch to one local group.
    ///
    /// If the disk has no space for the entry, its publishes are refused as a full queue would
    /// refuse them. This can happen before any alarm blocks the publisher.
    ///
    /// # Errors
    /// Returns an error if the journal is poisoned. The entry was not applied.
    #[inline]
    pub(crate) fn submit_local(
        &self,
        group: &QueueGroup,
        mut entry: Option<EntryBuilder>,
        settles: &[SettleRange],
        sync: bool,
        now_ms: u64,
    ) -> Result<Submitted, AppendError> {
        let journal = self.store.journal();
        let refused = entry.take_if(|e| !journal.has_room(e.len() as u64) && group.keeps(e));
        let (mut submitted, follow_up) = group.submit(entry, settles, sync, now_ms)?;
        if let Some(refused) = refused {
            if !journal.is_starved() {
                // A starved journal has already logged the cause.
                tracing::warn!(
                    bytes = refused.len(),
                    "refused a publish because the disk is full; its messages are not stored. \
                     Free disk space"
                );
            }
            submitted.refused = (0..refused.ops()).collect();
        }
        self.run_follow_up(follow_up, now_ms);
        Ok(submitted)
    }

    /// Fetches one message from a local queue, dropping any number of expired ones before it.
    pub(super) fn get_local(
        &self,
        group: &QueueGroup,
        id: QueueId,
        holder: Option<ConsumerSlot>,
        now_ms: u64,
    ) -> Option<GetResult> {
        let get = |now_ms| {
            let failures = self.bodies.read_failures().count();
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
                    if let ControlFlow::Break(got) = get(self.now_ms()) {
                        break got;
                    }
                }
            }),
        }
    }

    /// The numbers of ready messages and consumers of a local queue.
    pub fn counts(&self, queue: &QueueInfo) -> (u64, u32) {
        self.group(queue.group)
            .map_or((0, 0), |group| group.counts(queue.id.0))
    }

    /// Restarts the `x-expires` timer of a local queue after a declare. A caller that holds the
    /// topology lock keeps the queue from expiring first.
    pub fn touch(&self, queue: &QueueInfo, now_ms: u64) {
        if let Some(group) = self.group(queue.group) {
            group.touch(queue.id.0, now_ms);
        }
    }

    /// Deletes a local queue if `check` accepts its numbers of ready messages and consumers. The
    /// check and the delete are atomic.
    ///
    /// Returns the number of deleted messages and the location that must be durable before the
    /// client is answered.
    ///
    /// # Errors
    /// Returns the refusal of `check` or of the topology.
    pub fn delete_if(
        &self,
        queue: &QueueInfo,
        check: impl FnOnce(u64, u32) -> Result<(), Refusal>,
    ) -> Result<(u64, Option<leveret_storage::Location>), Refusal> {
        let Some((_, command)) = self.delete_command(queue.id.0) else {
            return Ok((0, None));
        };
        let mut messages = 0;
        let (_, at) = self.propose_if(&command, || {
            let (ready, consumers) = self.counts(queue);
            messages = ready;
            check(ready, consumers)
        })?;
        Ok((messages, at))
    }
}
