//! Finds the messages of a leader's [references](crate::protocol::packed) in a follower's replica.
//! The caller never waits for the disk.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use leveret_body_store::sharing::ReceivedBodies;
use leveret_bytes::{Location, QueueId};
use leveret_queue::entry::batch::read_messages;
use leveret_queue::{Run, Seq, Stored};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::ReplicatedGroup;
use super::repair::first_run;
use crate::protocol::packed::References;

/// Limit on the queues of a group that have a cursor.
const CURSORS_MAX: usize = 1024;
/// The bytes that one attempt examines in the journal before it leaves the rest to the next one.
const ATTEMPT_BYTES_MAX: usize = 2 << 20;

/// The last message that was found of each queue. A run can span a segment, and the next read
/// starts here instead of at its beginning.
#[derive(Default)]
pub(super) struct Cursors(Mutex<FxHashMap<QueueId, (Seq, Location)>>);

impl Cursors {
    fn note(&self, queue: QueueId, found: &[Stored]) {
        let mut cursors = self.0.lock();
        if cursors.len() >= CURSORS_MAX {
            cursors.clear();
        }
        cursors.extend(found.last().map(|last| (queue, (last.seq, last.location))));
    }

    fn start_of(&self, queue: QueueId, run: &Run) -> Location {
        match self.0.lock().get(&queue) {
            Some(&(seq, location)) if seq < run.first && run.covers(location) => location,
            _ => run.location,
        }
    }
}

/// The result of [`Lookup::attempt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupState {
    /// All messages are found.
    Found,
    /// The replica has not received a message yet.
    Lagging,
    /// A read from the journal is not finished.
    Reading,
    /// The replica no longer has a message, cannot read it, or has other content.
    Missing,
}

/// The search for the references of one frame.
#[derive(Debug)]
pub struct Lookup {
    group: Arc<ReplicatedGroup>,
    queue: QueueId,
    /// The result of a read on a reader thread.
    read: Option<Arc<OnceLock<Vec<Stored>>>>,
}

impl Lookup {
    /// Starts a search among the messages of `queue`.
    pub fn new(group: Arc<ReplicatedGroup>, queue: QueueId) -> Lookup {
        let read = None;
        Lookup { group, queue, read }
    }

    /// Finds as many messages as it can now. `unapplied` has the log's entries in memory. They must
    /// be of the leader's term, because an uncommitted entry of another can reuse sequence numbers.
    pub fn attempt(
        &mut self,
        references: &mut References,
        unapplied: &[(Location, Bytes)],
        received: &ReceivedBodies,
    ) -> LookupState {
        let mut examined = 0;
        while let Some(wanted) = references.wanted() {
            let found = match self.read_first(&wanted, unapplied, &mut examined) {
                Ok(found) => found,
                Err(state) => return state,
            };
            self.group.cursors.note(self.queue, &found);
            for stored in &found {
                references.offer(stored.seq, &stored.message, received);
            }
            if references.wanted() == Some(wanted) {
                return LookupState::Missing;
            }
        }
        LookupState::Found
    }

    /// Reads the first wanted message, and some of those that follow it.
    fn read_first(
        &mut self,
        wanted: &Range<Seq>,
        unapplied: &[(Location, Bytes)],
        examined: &mut usize,
    ) -> Result<Vec<Stored>, LookupState> {
        if let Some(read) = self.read.take_if(|read| read.get().is_some()) {
            return read.get().cloned().ok_or(LookupState::Missing);
        }
        if self.read.is_some() || *examined >= ATTEMPT_BYTES_MAX {
            return Err(LookupState::Reading);
        }
        let (group, queue, mut found) = (&self.group, self.queue, Vec::new());
        if wanted.start >= group.received(queue) {
            for (location, payload) in unapplied {
                let max = usize::try_from(wanted.end - wanted.start).unwrap_or(usize::MAX);
                read_messages(payload, *location, queue, wanted, max, &mut found)
                    .or(Err(LookupState::Missing))?;
            }
            let has_first = found
                .first()
                .is_some_and(|stored| stored.seq == wanted.start);
            return has_first.then_some(found).ok_or(LookupState::Lagging);
        }
        let run = group.inspect_replica(|replica| first_run(replica.queue(queue)?, wanted.clone()));
        let run = run.filter(|run| run.first == wanted.start);
        let mut run = run.ok_or(LookupState::Missing)?;
        run.location = group.cursors.start_of(queue, &run);
        match group
            .store
            .reader()
            .read_run(group.id, queue, run, false, &mut found)
        {
            Ok(bytes) => *examined += bytes,
            Err(error) if error.is_deferred() => {
                self.read_in_background(run);
                return Err(LookupState::Reading);
            }
            Err(_) => return Err(LookupState::Missing),
        }
        Ok(found)
    }

    fn read_in_background(&mut self, run: Run) {
        let result = Arc::downgrade(self.read.insert(Arc::default()));
        let (group, queue) = (Arc::downgrade(&self.group), self.queue);
        self.group.store.reader().spawn(Box::new(move || {
            if let (Some(result), Some(group)) = (result.upgrade(), group.upgrade()) {
                let mut found = Vec::new();
                // The journal reports damage itself, and the leader sends what is not found.
                let _ = group
                    .store
                    .reader()
                    .read_run(group.id, queue, run, true, &mut found);
                // The search may have timed out. The next one then starts from here.
                group.cursors.note(queue, &found);
                result.get_or_init(|| found);
            }
        }));
    }
}
