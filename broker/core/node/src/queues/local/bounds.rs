//! Journals the delivery bounds of a local group's queues, and reports when they are durable.

use leveret_queue::BoundLog;
use leveret_storage::AppendError;

use super::{QueueGroup, State};

/// Whether a full disk has kept settles from the journal. A crash would bring their messages back.
/// New bounds could spare those the redelivered flag, so the queues log none meanwhile.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DroppedSettles {
    None,
    InMemory,
    /// The checkpoint that is being written has them all.
    InSnapshot,
}

impl State {
    #[cold]
    pub(super) fn note_dropped_settles(&mut self) {
        let before = std::mem::replace(&mut self.dropped_settles, DroppedSettles::InMemory);
        if before == DroppedSettles::None {
            self.machine.withdraw_bounds(&mut self.effects);
        }
    }

    /// Lets the queues use the bounds that have become durable.
    #[inline]
    pub(super) fn follow_durable_bounds(&mut self) {
        if let Some(end) = &mut BoundLog::of(&mut self.effects).streams.durable_end {
            end.0 = self.log.journal().durable().0;
        }
        while let Some(&(location, record)) = self.unsynced_bounds.front()
            && location < self.log.journal().durable()
        {
            BoundLog::of(&mut self.effects).durable = record;
            self.unsynced_bounds.pop_front();
        }
    }

    #[cold]
    fn append_bounds(&mut self) -> Result<(), AppendError> {
        let entries = BoundLog::of(&mut self.effects).entries.iter();
        if !self
            .log
            .journal()
            .has_room(entries.map(|entry| entry.len() as u64).sum())
        {
            // Consumers must be able to drain a full disk. The journal's reserve takes this record.
            self.machine.withdraw_bounds(&mut self.effects);
        }
        let (bounds, mut last) = (BoundLog::of(&mut self.effects), None);
        for entry in bounds.entries.drain(..) {
            leveret_host::reached("a standalone queue logs its delivery bounds");
            last = Some(self.log.append(entry.finish(None).to_bytes(), false)?);
        }
        self.unsynced_bounds
            .extend(last.map(|location| (location, bounds.latest)));
        Ok(())
    }
}

impl QueueGroup {
    /// Lets the queues log bounds. A queue waits for one by its timer, so the timers must run.
    pub(in crate::queues) fn start_bounds(&self) {
        let mut state = self.state.lock();
        state.has_timers = true;
        if leveret_host::is_simulated() {
            // The simulation's backlogs are short.
            BoundLog::of(&mut state.effects).step_min = 4;
        }
        self.log_bounds(&mut state);
    }

    #[inline]
    pub(super) fn log_bounds(&self, state: &mut State) {
        state.follow_durable_bounds();
        let (bounds, journal) = (BoundLog::of(&mut state.effects), self.store.journal());
        bounds.is_enabled = bounds.is_enabled
            || state.has_timers
                && state.dropped_settles == DroppedSettles::None
                && journal.has_room(0);
        let wants_sync = std::mem::take(&mut bounds.wants_sync);
        if !bounds.entries.is_empty()
            && let Err(error) = state.append_bounds()
        {
            // The journal has failed or is closed, so the node is stopping.
            tracing::debug!(%error, "delivery bounds were not logged");
            state.has_lost_bounds = true;
        }
        if wants_sync && !state.unsynced_bounds.is_empty() {
            journal.request_sync();
        }
    }

    /// Blocks until the logged bounds are durable. Returns `false` if they never will be.
    pub(super) fn await_bounds(&self) -> bool {
        let state = self.state.lock();
        let (is_synced, has_failed) = (state.unsynced_bounds.is_empty(), state.has_lost_bounds);
        drop(state);
        let journal = self.store.journal();
        !has_failed && (is_synced || journal.wait_durable(journal.end()).is_ok())
    }
}
