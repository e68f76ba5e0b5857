//! What a mirrored group replicates: its queues' live messages, and how far each session has come.
//!
//! Every mirror has a [`Replica`] and applies the group's committed entries to it, in order. It is the same on all mirrors
//! at the same index but for the locations, which are those of the mirror's own journal: [`Replica::digest`] is equal.
//! The leader makes its [`crate::Machine`] from it. Owned by the group's state machine.
//!
//! Deliberately absent: settings but the priority levels and which TTL a message came under, time, bodies, consumers.

use std::collections::BTreeMap;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use crate::checkpoint::{Cursor, Format, Load, Sections, StateReader};
use crate::dedup::SeenKeys;
use crate::entry::batch::{self, Part, SessionId};
use crate::entry::{EntryBuf, EntryError, EntryReader};
use crate::state::{self, Keeps, Target, Targets};
use crate::{Location, QueueId, QueueState, Run, RunSet, Seq};

/// What became of a part of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartOutcome {
    /// It was applied.
    Applied,
    /// Its number was applied before: skipped.
    Repeated,
    /// An earlier number of its session is missing, or the original of a duplicate in it: skipped. Only a leader with a fault proposes this: it has to step down, and the
    /// session sends everything from `last + 1` on to the next leader.
    Gap {
        /// The session's last applied number.
        last: u64,
    },
}

/// What an entry did.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// The parts of the batch and what became of each, in order.
    pub parts: Vec<(Part, PartOutcome)>,
}

impl Applied {
    /// Whether the leader that proposed the entry must step down.
    pub fn has_gap(&self) -> bool {
        let gap = |outcome: &PartOutcome| matches!(outcome, PartOutcome::Gap { .. });
        self.parts.iter().any(|(_, outcome)| gap(outcome))
    }
}

/// A mirrored queue.
#[derive(Clone, Debug)]
struct Mirrored {
    max_priority: u8,
    /// It has had a consumer ([`Part::Used`]).
    used: bool,
    /// It is to be deleted ([`Part::Leaving`]), and whether as it is empty.
    leaving: Option<bool>,
    state: QueueState,
}

const FLAG_USED: u32 = 1;
const FLAG_LEAVING: u32 = 2;
const FLAG_EMPTY: u32 = 4;

impl Mirrored {
    fn flags(&self) -> u32 {
        let leaving = match self.leaving {
            None => 0,
            Some(false) => FLAG_LEAVING,
            Some(true) => FLAG_LEAVING | FLAG_EMPTY,
        };
        (u32::from(self.used) * FLAG_USED) | leaving
    }
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    queues: FxHashMap<QueueId, Mirrored>,
    sessions: BTreeMap<SessionId, u64>,
    keys: SeenKeys,
    /// Runs that begin before it came with a checkpoint: what the log between held is not known, so they are not extended.
    floor: Location,
    /// The copy that [`Replica::start_capture`] made.
    capture: Option<Box<Replica>>,
    /// This replica is such a copy.
    keeps_settled: bool,
}

/// The queues, and whether their settled messages stay live.
struct Queues<'a>(&'a mut FxHashMap<QueueId, Mirrored>, bool);

impl Targets for Queues<'_> {
    #[inline]
    fn target(&mut self, id: QueueId) -> Option<Target<'_>> {
        let queue = self.0.get_mut(&id)?;
        Some(Target {
            state: &mut queue.state,
            max_priority: queue.max_priority,
            keeps: Keeps::All,
        })
    }

    fn keeps_settled(&self) -> bool {
        self.1
    }
}

/// `LVRP` in front of a replica's checkpoint.
const MAGIC: u32 = u32::from_le_bytes(*b"LVRP");

impl Replica {
    /// A group without queues and sessions.
    pub fn new() -> Self {
        Replica::default()
    }

    /// Makes a queue; one that is there stays as it is. [`Part::Create`] does this in the order of the log, which is what
    /// keeps mirrors equal: a queue that is made by other means has to be there before the first entry that names it.
    pub fn create(&mut self, id: QueueId, max_priority: u8) {
        self.queues.entry(id).or_insert_with(|| Mirrored {
            max_priority,
            used: false,
            leaving: None,
            state: QueueState::fresh(),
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

    /// The deduplication keys of all queues.
    pub fn seen_keys(&self) -> &SeenKeys {
        &self.keys
    }

    /// Takes a queue away; says whether it was there. [`Part::Remove`] does this in the order of the log.
    pub fn remove(&mut self, id: QueueId) -> bool {
        self.keys.remove_queue(id);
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

    /// Whether a queue that goes with its last consumer has had one.
    pub fn was_used(&self, id: QueueId) -> bool {
        self.queues.get(&id).is_some_and(|q| q.used)
    }

    /// Queues that are to be deleted, in no order, and whether as they are empty.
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

    /// Applies a committed entry's payload. `location`: its record in this node's journal. `barrier`:
    /// where the journal ended when the group's log was truncated last before that record; no run goes across it.
    ///
    /// A part whose number was applied before, or comes too early, is skipped; only the numbers that its messages were
    /// given are used up. Ops of unknown queues are skipped.
    ///
    /// # Errors
    /// The batch is malformed; it has been applied up to there, on every mirror alike.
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
        for part in batch::parts(payload)? {
            let outcome = match &part {
                Part::Entry {
                    session,
                    number,
                    entry,
                } => self.apply_part(*session, *number, entry, location, barrier)?,
                Part::Forget(session) => {
                    self.sessions.remove(session);
                    PartOutcome::Applied
                }
                Part::Create {
                    queue,
                    max_priority,
                } => {
                    self.create(*queue, *max_priority);
                    PartOutcome::Applied
                }
                Part::Remove(queue) => {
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
                Part::Leaving { queue, is_empty } => {
                    if let Some(queue) = self.queues.get_mut(queue) {
                        queue.leaving = Some(*is_empty);
                    }
                    PartOutcome::Applied
                }
                // Whoever keeps the mirror looks at it.
                Part::Check { .. } => PartOutcome::Applied,
            };
            applied.parts.push((part, outcome));
        }
        Ok(applied)
    }

    /// Whether a part's duplicates may be confirmed. See [`SessionId::FILLER`] for the exception.
    fn has_originals(&mut self, reader: &EntryReader<'_>) -> bool {
        if !reader.has_duplicates() {
            return true;
        }
        let Some(unchecked) = self.sessions.remove(&SessionId::FILLER) else {
            return self.keys.has_originals(reader);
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
        let mut queues = Queues(&mut self.queues, self.keeps_settled);
        match outcome {
            PartOutcome::Applied => state::apply(&reader, location, barrier, &mut queues)?,
            PartOutcome::Repeated | PartOutcome::Gap { .. } => {
                state::use_up(&reader, &mut queues)?;
            }
        }
        Ok(outcome)
    }

    /// Points to where a message is in this node's journal now. `barrier`: as for [`Replica::apply`].
    pub fn relocated(&mut self, id: QueueId, seq: Seq, to: Location, barrier: Location) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.state.relocate(seq, to, barrier.max(self.floor));
        }
    }

    /// Takes the places of its messages from `find`: it came from another mirror, whose locations mean nothing in this node's journal. `find` is
    /// asked for each run, with its queue and level, and answers runs of the same messages in their order; what it leaves out is not there any more.
    pub fn place(&mut self, mut find: impl FnMut(QueueId, usize, &Run) -> Vec<Run>) {
        self.floor = Location::START;
        for (id, queue) in &mut self.queues {
            for (at, level) in queue.state.levels.iter_mut().enumerate() {
                let mut placed = RunSet::default();
                for run in level.iter().flat_map(|run| find(*id, at, &run)) {
                    self.floor = self.floor.max(run.location.next());
                    placed.push_run(run);
                }
                *level = placed;
            }
        }
    }

    fn sorted(&self) -> Vec<(QueueId, &Mirrored)> {
        let mut queues: Vec<_> = self.queues.iter().map(|(id, q)| (*id, q)).collect();
        queues.sort_unstable_by_key(|(id, _)| *id);
        queues
    }

    /// What is equal on all mirrors at the same index: everything but the locations. 24 bytes for each range of live messages with
    /// neighbouring numbers, 16 for each message that came back and each change of the TTL.
    pub fn digest(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.digest_words(|word| out.extend_from_slice(&word.to_le_bytes()));
        out
    }

    /// The words of [`Replica::digest`] one by one.
    pub fn digest_words(&self, mut put: impl FnMut(u64)) {
        put(self.sessions.len() as u64);
        for (session, last) in &self.sessions {
            [session.node, session.incarnation, *last]
                .into_iter()
                .for_each(&mut put);
        }
        for (id, queue) in self.sorted() {
            let state = &queue.state;
            let head = [
                id,
                u64::from(queue.max_priority),
                u64::from(queue.flags()),
                state.next_seq,
                state.delivered_end,
                state.bytes,
            ];
            head.into_iter().for_each(&mut put);
            for (level, set) in state.levels.iter().enumerate() {
                // Where one run ends and the next begins is a matter of the journal.
                for range in set.ranges() {
                    [level as u64, range.start, range.end]
                        .into_iter()
                        .for_each(&mut put);
                }
            }
            for (seq, count) in &state.returns {
                put(*seq);
                put(u64::from(*count));
            }
            for (first, ttl) in state.ttls.words() {
                put(first);
                put(ttl);
            }
            put(u64::MAX);
        }
        self.keys.digest_words(put);
    }

    /// The bytes of a checkpoint. Little-endian:
    /// ```text
    /// magic u32 = "LVRP" | version u32 = 1 | sessions u32 | queues u32
    /// sessions × { node u64, incarnation u64, last u64 }                     ascending
    /// queues × { queue_id u64, max_priority u32, flags u32, state }           ascending; state: see crate::checkpoint
    /// sections                                                               see crate::checkpoint
    /// flags: 1 it has had a consumer, 2 it is to be deleted, 4 (with 2) as it is empty
    /// ```
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as(Format::Plain)
    }

    /// Like [`Replica::encode`], with the version and the states of `format`.
    pub fn encode_as(&self, format: Format<'_>) -> Vec<u8> {
        let mut out = Vec::with_capacity(64 + self.queues.len() * 80);
        for word in [
            MAGIC,
            format.version(),
            self.sessions.len() as u32,
            self.queues.len() as u32,
        ] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        for (session, last) in &self.sessions {
            for word in [session.node, session.incarnation, *last] {
                out.extend_from_slice(&word.to_le_bytes());
            }
        }
        for (id, queue) in self.sorted() {
            out.extend_from_slice(&id.to_le_bytes());
            out.extend_from_slice(&u32::from(queue.max_priority).to_le_bytes());
            out.extend_from_slice(&queue.flags().to_le_bytes());
            format.encode_state(&queue.state, &mut out);
        }
        crate::checkpoint::append_keys(&self.keys, &mut out);
        out
    }

    /// Decodes a checkpoint that names no index file.
    ///
    /// # Errors
    /// An unknown version, or lengths that do not add up.
    pub fn decode(bytes: &[u8]) -> Result<Self, EntryError> {
        Replica::decode_with(bytes, &mut |_| None)
    }

    /// Decodes what [`Replica::encode_as`] wrote. `load` supplies the blocks that are not embedded.
    ///
    /// # Errors
    /// An unknown version, lengths that do not add up, or a missing block.
    pub fn decode_with(bytes: &[u8], load: Load<'_>) -> Result<Self, EntryError> {
        let mut c = Cursor::new(bytes);
        if c.u32()? != MAGIC {
            return Err(EntryError::Malformed(0));
        }
        let mut states = StateReader::new(c.u32()?, load)?;
        let sessions = c.count(24)?;
        let queues = c.count(16 + states.bytes_min())?;
        let mut replica = Replica::new();
        for _ in 0..sessions {
            let session = SessionId {
                node: c.u64()?,
                incarnation: c.u64()?,
            };
            let known = replica.sessions.last_key_value();
            if known.is_some_and(|(last, _)| *last >= session) {
                return c.malformed();
            }
            replica.sessions.insert(session, c.u64()?);
        }
        let mut next = Some(0);
        for _ in 0..queues {
            let id = c.u64()?;
            let (max_priority, flags) = (u8::try_from(c.u32()?), c.u32()?);
            let leaving = match flags & !FLAG_USED {
                0 => None,
                FLAG_LEAVING => Some(false),
                both if both == FLAG_LEAVING | FLAG_EMPTY => Some(true),
                _ => return c.malformed(),
            };
            let (Ok(max_priority), true) = (max_priority, next.is_some_and(|n| id >= n)) else {
                return c.malformed();
            };
            next = id.checked_add(1);
            let state = states.read(&mut c)?;
            let last = state.levels.iter().filter_map(RunSet::location_max).max();
            replica.floor = replica
                .floor
                .max(last.map_or(Location::START, Location::next));
            replica.queues.insert(
                id,
                Mirrored {
                    max_priority,
                    used: flags & FLAG_USED != 0,
                    leaving,
                    state,
                },
            );
        }
        replica.keys = Sections::read(&mut c)?.keys;
        Ok(replica)
    }
}
