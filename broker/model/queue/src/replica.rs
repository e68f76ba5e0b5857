//! A group's replicated state: its queues' live messages and each session's progress.
//!
//! On every member, the group's state machine owns a [`Replica`] and applies committed entries to
//! it in order. At the same index, replicas differ only in locations, which refer to each node's
//! own journal, so [`Replica::digest`] is equal. The leader builds its [`crate::Machine`] from it.
//!
//! A replica holds no time, bodies or consumers, and no settings except priority levels and the TTL
//! history.

mod encoding;
pub(crate) mod whole;

use std::collections::BTreeMap;

use bytes::Bytes;
use leveret_bytes::{ByteReader, Location, QueueId};

use crate::amendment::Amendments;
use crate::dedup::SeenKeys;
use crate::entry::batch::{self, Part, SessionId};
use crate::entry::{EntryBuf, EntryError, EntryReader, tracking};
use crate::handover::Notes;
use crate::state::{self, Keeps, Target, Targets};
use crate::table::{QueueTable, Tracked};
use crate::transaction::{HeldSettles, Record, TransactionId, Transactions};
use crate::{QueueState, Run, RunSet, Seq};

/// The result of applying one part of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartOutcome {
    /// It was applied.
    Applied,
    /// Its number was applied before: skipped.
    Repeated,
    /// Skipped, because an earlier part of the session or the original of a duplicate is missing.
    /// Only a faulty leader proposes this. It must step down, and the session resends from `last +
    /// 1` to the next leader.
    Gap {
        /// The session's last applied number.
        last: u64,
    },
}

/// The result of applying a batch.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// The queues that the entry has removed after a conditional delete.
    pub conditional_deletes: Vec<QueueId>,
    /// The holds whose transactions the entry has committed.
    pub committed_holds: Vec<(QueueId, TransactionId)>,
    /// The batch's parts and their outcomes, in order.
    pub parts: Vec<(Part, PartOutcome)>,
}

impl Applied {
    /// Whether the leader that proposed the entry must step down.
    pub fn has_gap(&self) -> bool {
        let gap = |outcome: &PartOutcome| matches!(outcome, PartOutcome::Gap { .. });
        self.parts.iter().any(|(_, outcome)| gap(outcome))
    }
}

/// A replicated queue.
#[derive(Clone, Debug)]
struct QueueReplica {
    /// See [`Tracked`]. It is local to this node.
    changed_in: u64,
    max_priority: u8,
    /// It has had a consumer ([`Part::Used`]).
    used: bool,
    /// Set if the queue is marked for deletion ([`Part::Leaving`]); true for a conditional delete.
    leaving: Option<bool>,
    state: QueueState,
    notes: Option<Box<Notes>>,
}

/// One node's copy of a queue group's replicated state.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    queues: QueueTable<QueueReplica>,
    sessions: BTreeMap<SessionId, u64>,
    keys: SeenKeys,
    amendments: Amendments,
    transactions: Transactions,
    /// Runs that begin before this location came from a checkpoint. They are not extended, because
    /// the records in between are unknown.
    floor: Location,
    /// The copy that [`Replica::start_capture`] made.
    capture: Option<Box<Replica>>,
    /// This replica is such a copy.
    keeps_settled: bool,
}

/// The queues, whether their settled messages stay live, and their amendments.
struct Queues<'a>(&'a mut QueueTable<QueueReplica>, bool, &'a mut Amendments);

impl Targets for Queues<'_> {
    #[inline]
    fn target(&mut self, id: QueueId) -> Option<Target<'_>> {
        let queue = self.0.get_mut(&id)?;
        Some(Target {
            state: &mut queue.state,
            max_priority: queue.max_priority,
            keeps: Keeps::All,
            overhead: queue
                .notes
                .as_mut()
                .and_then(|notes| notes.overhead.as_mut()),
        })
    }

    fn amendments(&mut self) -> &mut Amendments {
        self.2
    }

    fn notes(&mut self, id: QueueId) -> Option<&mut Notes> {
        self.0.get_mut(&id)?.notes.as_deref_mut()
    }

    fn notes_or_default(&mut self, id: QueueId) -> Option<&mut Notes> {
        Some(self.0.get_mut(&id)?.notes.get_or_insert_default().as_mut())
    }

    fn keeps_settled(&self) -> bool {
        self.1
    }
}

impl Tracked for QueueReplica {
    #[inline]
    fn changed_in(&mut self) -> &mut u64 {
        &mut self.changed_in
    }

    fn backlog_bytes(&self) -> u64 {
        /// Estimated journal bytes of a message besides its body.
        const OVERHEAD_BYTES: u64 = 128;
        let counted = self.notes.as_ref().and_then(|notes| notes.overhead);
        let estimate = self.state.messages() * OVERHEAD_BYTES;
        self.state.bytes + estimate.max(counted.map_or(0, |count| count.bytes))
    }
}

impl Replica {
    /// An estimate of the bytes of the journaled messages, counted once for each queue. It visits
    /// the queues that have changed since the last call.
    pub fn backlog_bytes(&mut self) -> u64 {
        self.queues.backlog_bytes()
    }

    /// The stored size of a queue's messages. Those from before the count of their overhead have
    /// the size of their bodies, and the annotations of consumers are left out.
    pub fn stored_bytes(&self, id: QueueId) -> Option<u64> {
        let count = self.notes(id).and_then(|notes| notes.overhead);
        let overhead = count.map_or(0, |count| count.bytes);
        Some(self.queue(id)?.bytes.saturating_add(overhead))
    }

    /// A group without queues and sessions.
    pub fn new() -> Self {
        Replica::default()
    }

    /// Creates a queue unless it exists. [`Part::Create`] does this in log order, which keeps
    /// replicas equal. A queue created otherwise must exist before the first entry that refers to
    /// it.
    pub fn create(&mut self, id: QueueId, max_priority: u8) {
        self.queues.entry(id).or_insert_with(|| QueueReplica {
            changed_in: 0,
            max_priority,
            used: false,
            leaving: None,
            state: QueueState::fresh(),
            notes: None,
        });
    }

    /// Adds a queue with the state that [`crate::Machine::export`] returned.
    pub fn adopt(&mut self, id: QueueId, max_priority: u8, state: QueueState) {
        self.create(id, max_priority);
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.state = state;
        }
    }

    /// Adds a queue's deduplication keys, from [`crate::Machine::seen_keys`].
    pub fn adopt_keys(&mut self, id: QueueId, keys: &SeenKeys) {
        self.keys.adopt(id, keys);
    }

    /// Adds the amendments of an adopted queue, from [`crate::Machine::amendments`].
    pub fn adopt_amendments(&mut self, id: QueueId, all: &Amendments) {
        let live = self.queue(id).and_then(|state| all.live(id, state));
        self.amendments.0.extend(live.map(|live| (id, live)));
    }

    /// Adds the notes of an adopted queue.
    pub(crate) fn adopt_notes(&mut self, id: QueueId, notes: Notes) {
        if let Some(queue) = self.queues.get_mut(&id) {
            if let Some(planned) = &notes.planned {
                queue.state.delivered_end = planned.delivered_below;
            }
            queue.notes = Some(Box::new(notes));
        }
    }

    pub(crate) fn notes(&self, id: QueueId) -> Option<&Notes> {
        self.queues.get(&id)?.notes.as_deref()
    }

    /// Allows for a lost entry, which may have marked any message as delivered.
    fn doubt_notes(&mut self) {
        for QueueReplica { state, notes, .. } in self.queues.values_mut() {
            if let Some(notes) = notes {
                (notes.planned, notes.horizon_ms) = (None, None);
                state.delivered_end = state.delivered_end.max(state.next_seq);
            }
        }
    }

    pub(crate) fn amendments(&self) -> &Amendments {
        &self.amendments
    }

    /// The group's outbox, and what else it knows of transactions.
    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// The settles that the queues hold for transactions.
    pub(crate) fn holds(&self) -> impl Iterator<Item = (QueueId, TransactionId, &HeldSettles)> {
        self.queues.iter().flat_map(|(queue, stored)| {
            let holds = stored.notes.iter().flat_map(|notes| &notes.holds);
            holds.map(|(id, settles)| (*queue, *id, settles))
        })
    }

    /// The deduplication keys of all queues.
    pub fn seen_keys(&self) -> &SeenKeys {
        &self.keys
    }

    /// Removes a queue and returns whether it existed. [`Part::Remove`] does this in log order.
    pub fn remove(&mut self, id: QueueId) -> bool {
        self.keys.remove_queue(id);
        self.amendments.0.remove(&id);
        if self.queues.capacity() > 4 * self.queues.len().max(8) {
            self.queues.shrink_to(2 * self.queues.len());
        }
        self.queues.remove(&id).is_some()
    }

    /// Starts a capture: a copy that applies the same entries, but keeps settled messages.
    pub fn start_capture(&mut self) {
        self.capture = None;
        let mut capture = self.clone();
        capture.keeps_settled = true;
        self.capture = Some(Box::new(capture));
    }

    /// Ends the capture. It has every message that was live at any time since its start.
    pub fn finish_capture(&mut self) -> Option<Replica> {
        self.capture.take().map(|capture| *capture)
    }

    /// A queue's state.
    pub fn queue(&self, id: QueueId) -> Option<&QueueState> {
        self.queues.get(&id).map(|q| &q.state)
    }

    /// A queue's highest priority level.
    pub fn max_priority(&self, id: QueueId) -> Option<u8> {
        self.queues.get(&id).map(|q| q.max_priority)
    }

    /// Whether an auto-delete queue has had a consumer.
    pub fn was_used(&self, id: QueueId) -> bool {
        self.queues.get(&id).is_some_and(|q| q.used)
    }

    /// The queues marked for deletion, unordered, each with whether its delete is conditional.
    pub fn leaving(&self) -> impl Iterator<Item = (QueueId, bool)> {
        let queues = self.queues.iter();
        queues.filter_map(|(id, queue)| Some((*id, queue.leaving?)))
    }

    /// All queues, in no order.
    pub fn queues(&self) -> impl Iterator<Item = (QueueId, &QueueState)> {
        self.queues.iter().map(|(id, q)| (*id, &q.state))
    }

    /// The last number of a session that was applied; 0 if it is not known.
    pub fn last_number(&self, session: SessionId) -> u64 {
        self.sessions.get(&session).copied().unwrap_or(0)
    }

    /// All sessions and their last applied numbers, ascending.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, u64)> {
        self.sessions.iter().map(|(id, last)| (*id, *last))
    }

    /// Applies a committed entry's payload, whose record is at `location` in this node's journal.
    /// `barrier` is the journal's end at the group's last log truncation before that record. No run
    /// crosses it.
    ///
    /// A repeated or out-of-order part is skipped, but its sequence numbers are consumed. Ops of
    /// unknown queues are skipped.
    ///
    /// # Errors
    /// The batch is malformed. Every replica has applied it up to the same point.
    pub fn apply(
        &mut self,
        payload: &Bytes,
        location: Location,
        barrier: Location,
    ) -> Result<Applied, EntryError> {
        if let Some(capture) = &mut self.capture {
            capture.apply(payload, location, barrier)?;
        }
        let barrier = barrier.max(self.floor);
        let mut applied = Applied::default();
        let parts = batch::parts(payload)?;
        applied.parts.reserve_exact(parts.len());
        for part in parts {
            let outcome = match &part {
                Part::Entry {
                    session,
                    number,
                    entry,
                } => self.apply_part(*session, *number, entry, location, barrier)?,
                Part::Forget(session) => {
                    self.sessions.remove(session);
                    self.transactions.forget_failures(*session, u64::MAX);
                    if *session == SessionId::FILLER {
                        self.doubt_notes();
                    }
                    PartOutcome::Applied
                }
                Part::Create {
                    queue,
                    max_priority,
                } => {
                    self.create(*queue, *max_priority);
                    if let Some(queue) = self.queues.get_mut(queue) {
                        queue.used = false;
                    }
                    PartOutcome::Applied
                }
                Part::Remove(queue) => {
                    let leaving = self.queues.get(queue).and_then(|stored| stored.leaving);
                    if leaving == Some(true) {
                        applied.conditional_deletes.push(*queue);
                    }
                    self.remove(*queue);
                    PartOutcome::Applied
                }
                Part::Begin { session, number } => {
                    self.sessions.entry(*session).or_insert(*number);
                    PartOutcome::Applied
                }
                Part::Used(queue) => {
                    if let Some(queue) = self.queues.get_mut(queue) {
                        queue.used = true;
                    }
                    PartOutcome::Applied
                }
                Part::Leaving {
                    queue,
                    is_conditional,
                } => {
                    if let Some(queue) = self.queues.get_mut(queue) {
                        queue.leaving = Some(*is_conditional);
                    }
                    PartOutcome::Applied
                }
                Part::Records {
                    session, records, ..
                } => {
                    let outcome = match applied.parts.last() {
                        Some((_, of_entry)) if *session != SessionId::LEADER => *of_entry,
                        _ => PartOutcome::Applied,
                    };
                    if outcome == PartOutcome::Applied {
                        self.apply_records(records, &mut applied.committed_holds)?;
                    }
                    outcome
                }
                // The replica's owner handles this part.
                Part::Check { .. } => PartOutcome::Applied,
            };
            applied.parts.push((part, outcome));
        }
        Ok(applied)
    }

    /// Applies the records of transactions, and adds the holds that they commit to `committed`.
    fn apply_records(
        &mut self,
        records: &[u8],
        committed: &mut Vec<(QueueId, TransactionId)>,
    ) -> Result<(), EntryError> {
        let input = &mut ByteReader::new(records);
        while let Some(record) = Record::decode(input)? {
            match record {
                Record::Held { id, queue, settles } => {
                    committed.extend(settles.is_committed.then_some((queue, id)));
                    if let Some(stored) = self.queues.get_mut(&queue) {
                        let notes = stored.notes.get_or_insert_default();
                        notes.holds.insert(id, settles);
                    }
                }
                Record::Decided { id, queue } => {
                    let stored = self.queues.get_mut(&queue);
                    let notes = stored.and_then(|stored| stored.notes.as_mut());
                    if let Some(settles) = notes.and_then(|notes| notes.holds.get_mut(&id)) {
                        settles.is_committed = true;
                        committed.push((queue, id));
                    }
                }
                other => self.transactions.apply(other),
            }
        }
        Ok(())
    }

    /// Whether a part's duplicates may be confirmed. See [`SessionId::FILLER`] for the exception.
    fn has_originals(&mut self, reader: &EntryReader<'_>) -> bool {
        if !reader.has_duplicates() {
            return true;
        }
        let Some(unchecked) = self.sessions.remove(&SessionId::FILLER) else {
            let sequence_of =
                |id, name: &[u8]| self.notes(id)?.tracking.as_ref()?.sequences.get(name);
            return self.keys.has_originals(reader) && tracking::has_originals(reader, sequence_of);
        };
        if unchecked > 1 {
            self.sessions.insert(SessionId::FILLER, unchecked - 1);
        }
        true
    }

    fn apply_part(
        &mut self,
        session: SessionId,
        number: u64,
        entry: &std::sync::Arc<EntryBuf>,
        location: Location,
        barrier: Location,
    ) -> Result<PartOutcome, EntryError> {
        let reader = EntryReader::new(entry)?;
        let (last, has_originals) = (self.last_number(session), self.has_originals(&reader));
        let outcome = match number.checked_sub(last) {
            _ if session == SessionId::LEADER => PartOutcome::Applied,
            None | Some(0) => PartOutcome::Repeated,
            Some(1) if has_originals => {
                self.sessions.insert(session, number);
                PartOutcome::Applied
            }
            Some(_) => PartOutcome::Gap { last },
        };
        if outcome == PartOutcome::Applied {
            let next_seq = |id| self.queues.get(&id).map(|queue| queue.state.next_seq);
            self.keys.apply(&reader, next_seq);
        }
        let mut queues = Queues(&mut self.queues, self.keeps_settled, &mut self.amendments);
        match outcome {
            PartOutcome::Applied if crate::moves::CopyEntry::is(entry) => {
                crate::moves::apply_copies(&reader, location, &mut queues)?;
            }
            PartOutcome::Applied => state::apply(&reader, location, barrier, &mut queues)?,
            PartOutcome::Repeated | PartOutcome::Gap { .. } => {
                state::use_up(&reader, &mut queues)?;
            }
        }
        if outcome == PartOutcome::Applied && reader.has_pieces() {
            self.install_pieces(&reader)?;
        }
        Ok(outcome)
    }

    /// Updates a relocated message's location. `barrier` is as for [`Replica::apply`].
    pub fn relocated(&mut self, id: QueueId, seq: Seq, to: Location, barrier: Location) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.state.relocate(seq, to, barrier.max(self.floor));
        }
    }

    /// Replaces the locations in a replica received from another node with local ones. `find` is
    /// called with each run and its queue and level, and returns local runs of the same messages in
    /// order. Messages that it omits are removed.
    pub fn place(&mut self, mut find: impl FnMut(QueueId, usize, &Run) -> Vec<Run>) {
        self.floor = Location::ZERO;
        for (id, queue) in &mut self.queues {
            for (at, level) in queue.state.levels.iter_mut().enumerate() {
                let mut placed = RunSet::default();
                for run in level.iter().flat_map(|run| find(*id, at, &run)) {
                    self.floor = self.floor.max(run.location.next());
                    placed.push_run(run);
                }
                *level = placed;
            }
            queue.state.limit_bytes();
        }
    }
}
