//! Publishes and settles of a local group.
//!
//! `publish_and_settle` is the hot path. Under the group's lock it admits an entry, logs it, applies
//! it and logs the settlements that the apply caused.

use std::sync::Arc;

use leveret_body_store::BodyStore;
use leveret_bytes::Location;
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::{EntryBuf, EntryBuilder, SettleRange};
use leveret_replication::slices::TimedGuard;
use leveret_storage::AppendError;

use super::{QueueGroup, State};
use crate::clients::outbox::Outbox;
use crate::queues::follow_up::FollowUp;
use crate::queues::settle_slices;
use crate::{CommitPoint, Queues, Receipt, Submission};

impl QueueGroup {
    /// Whether the disk has space for `entry`, or no part of it would be journaled.
    #[inline]
    pub(in crate::queues) fn has_room(&self, entry: &EntryBuilder) -> bool {
        self.store.journal().has_room(entry.len() as u64) || !self.state.lock().machine.keeps(entry)
    }

    /// Applies the settlements, then admits, logs and applies the entry.
    ///
    /// # Errors
    /// Returns an error if the journal is poisoned. The entry was not applied.
    pub fn publish_and_settle(
        &self,
        submission: Submission<'_>,
        now_ms: u64,
    ) -> Result<(Receipt, FollowUp), AppendError> {
        let settles = submission.settles;
        let mut guard = self.state.lock_for("publish_and_settle");
        let mut receipt = Receipt::default();
        let mut watched = None;
        // Settlements are logged first, so that a publisher confirm also covers the client's earlier
        // acks.
        if settle_slices::are_many(settles) {
            let settle = || self.settle_in_slices(&mut guard, settles, now_ms);
            receipt.settled = run_blocking(LONG_BYTES, settle);
        } else if !settles.is_empty() {
            Self::settle(&mut guard, &self.store, settles, now_ms);
            receipt.settled = Self::log_settles(&mut guard);
        }
        let state = &mut *guard;
        if let Some(mut entry) = submission.entry {
            self.store.report_refused_references(&mut state.effects);
            let outcome = state
                .machine
                .admit(&mut entry, now_ms, &*self.store, &mut state.effects);
            receipt.refused = outcome.refused;
            let durable = entry.is_durable();
            let entry = entry.finish(Some(self.gauge.clone()));
            let mut location = Location::NONE;
            if durable {
                let at = state.log.append(entry.to_bytes(), submission.sync)?;
                receipt.commit = CommitPoint::Journal(at);
                location = at;
            }
            Self::apply(state, &self.store, &entry, location, now_ms);
            receipt.congested = std::mem::take(&mut state.effects.crowded);
            watched = self.tracing.has_watches().then_some(entry);
        }
        // Trace the enqueues before `finish` traces the messages that have already left.
        self.trace_entry(watched, now_ms);
        Ok((receipt, self.finish(guard)))
    }

    pub(super) fn apply(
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

    /// Applies settlements. Consecutive requeues of a queue go together, because it would otherwise
    /// deliver newer messages before the later ones are back.
    pub(super) fn settle(
        state: &mut State,
        store: &BodyStore,
        settles: &[SettleRange],
        now_ms: u64,
    ) {
        let (machine, effects) = (&mut state.machine, &mut state.effects);
        let go_together = |a: &SettleRange, b: &SettleRange| {
            a.how == leveret_queue::Settle::Requeue && (a.how, a.queue) == (b.how, b.queue)
        };
        for chunk in settles.chunk_by(go_together) {
            match chunk {
                [one] => machine.settle(one.queue, &[one.range], one.how, now_ms, store, effects),
                [first, ..] => {
                    let ranges: Vec<_> = chunk.iter().map(|settle| settle.range).collect();
                    machine.settle(first.queue, &ranges, first.how, now_ms, store, effects);
                }
                [] => {}
            }
        }
    }

    /// Applies and logs many settlements, and lets other threads take the lock in between. Returns
    /// the location of the last record.
    #[cold]
    fn settle_in_slices(
        &self,
        guard: &mut TimedGuard<'_, State>,
        settles: &[SettleRange],
        now_ms: u64,
    ) -> Option<Location> {
        // The machine slices a large requeue itself, so that the messages keep their order.
        let is_requeue = |range: &SettleRange| range.how == leveret_queue::Settle::Requeue;
        let mut last = None;
        for slice in settle_slices::split(settles, is_requeue) {
            TimedGuard::yield_lock(guard);
            Self::settle(guard, &self.store, &slice, now_ms);
            last = Self::log_settles(guard).or(last);
        }
        last
    }

    /// Reports an applied entry to message tracing.
    pub(super) fn trace_entry(&self, entry: Option<Arc<EntryBuf>>, now_ms: u64) {
        if let Some(entry) = entry {
            self.tracing.entry(self.id, None, &entry, now_ms);
        }
    }
}

impl Queues {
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
        mut submission: Submission<'_>,
        publisher: Option<&Arc<Outbox>>,
        now_ms: u64,
    ) -> Result<Receipt, AppendError> {
        let journal = self.base.store.journal();
        let refused = submission.entry.take_if(|entry| !group.has_room(entry));
        let (mut receipt, mut follow_up) = group.publish_and_settle(submission, now_ms)?;
        if let Some(mut refused) = refused {
            let (offsets, more) =
                group.with(|machine, _, effects| machine.store_offsets_of(&mut refused, effects));
            follow_up.merge(more);
            if offsets < refused.ops() && !journal.is_starved() {
                // A starved journal has already logged the cause.
                let tenants = leveret_body_store::Tenants::of(&self.base.bodies);
                let (vhost, queue) = refused.queues().find_map(|id| tenants.names(id)).unzip();
                let client = publisher.and_then(|outbox| self.base.connections.owner_of(outbox));
                tracing::warn!(
                    connection = client.as_ref().map(|client| client.name.as_str()),
                    user = client.as_ref().map(|client| client.user.as_str()),
                    vhost = vhost.as_deref(),
                    queue = queue.as_deref(),
                    bytes = refused.len(),
                    "refused a publish because the disk is full; its messages are not stored. \
                     Free disk space"
                );
            }
            group.with_machine(|machine| machine.count_refused(&refused));
            receipt.refused = (0..refused.ops()).collect();
        }
        self.run_follow_up(follow_up, now_ms);
        Ok(receipt)
    }
}
