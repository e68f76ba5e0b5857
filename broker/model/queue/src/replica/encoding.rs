//! A replica's digest and its checkpoint.

use leveret_bytes::{ByteReader, Location, NodeId, QueueId};

use super::{QueueReplica, Replica};
use crate::checkpoint::{COMPACT_VERSION, Load, Locate, Sections, StateReader, encode_state};
use crate::handover::Notes;
use crate::{EntryError, RunSet, SessionId};

/// `LVRP` in front of a replica's checkpoint.
const MAGIC: u32 = u32::from_le_bytes(*b"LVRP");

const FLAG_USED: u32 = 1;
const FLAG_LEAVING: u32 = 2;
const FLAG_EMPTY: u32 = 4;
const FLAG_NOTES: u32 = 8;

impl QueueReplica {
    fn flags(&self) -> u32 {
        let leaving = match self.leaving {
            None => 0,
            Some(false) => FLAG_LEAVING,
            Some(true) => FLAG_LEAVING | FLAG_EMPTY,
        };
        (u32::from(self.used) * FLAG_USED)
            | (u32::from(self.notes.is_some()) * FLAG_NOTES)
            | leaving
    }
}

impl Replica {
    fn sorted(&self) -> Vec<(QueueId, &QueueReplica)> {
        let mut queues: Vec<_> = self.queues.iter().map(|(id, q)| (*id, q)).collect();
        queues.sort_unstable_by_key(|(id, _)| *id);
        queues
    }

    /// The state without locations, which is equal on all replicas at the same index. It takes 24
    /// bytes per range of consecutive live messages, and 16 per requeued message or TTL change.
    pub fn digest(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.digest_words(|word| out.extend_from_slice(&word.to_le_bytes()));
        out
    }

    /// The words of [`Replica::digest`] one by one.
    pub fn digest_words(&self, mut put: impl FnMut(u64)) {
        put(self.sessions.len() as u64);
        for (session, last) in &self.sessions {
            [session.node.0, session.boot, *last]
                .into_iter()
                .for_each(&mut put);
        }
        for (id, queue) in self.sorted() {
            let state = &queue.state;
            let head = [
                id.0,
                u64::from(queue.max_priority),
                u64::from(queue.flags()),
                state.next_seq,
                state.delivered_end,
                state.bytes,
            ];
            head.into_iter().for_each(&mut put);
            for (level, set) in state.levels.iter().enumerate() {
                // Use ranges, because run boundaries depend on each node's journal.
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
            if let Some(notes) = &queue.notes {
                notes.digest_words(&mut put);
            }
            put(u64::MAX);
        }
        self.amendments.digest_words(&mut put);
        self.keys.digest_words(&mut put);
        let mut transactions = Vec::new();
        self.transactions.encode(&mut transactions);
        crate::handover::records::put_words(&transactions, &mut put);
    }

    /// The bytes of a checkpoint. Little-endian:
    /// ```text
    /// magic u32 = "LVRP" | version u32 = 3 | sessions u32 | queues u32
    /// sessions × { node u64, boot u64, last u64 }                     ascending
    /// queues × { queue_id u64, max_priority u32, flags u32, state }           ascending; state: see crate::checkpoint
    /// sections                                                               see crate::checkpoint
    /// flags: 1 it has had a consumer, 2 it is to be deleted, 4 (with 2) if-empty, 8 records of notes follow the state
    /// ```
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(&|_| None)
    }

    /// Like [`Replica::encode`], without the blocks for which `locate` has an address.
    pub fn encode_with(&self, locate: Locate<'_>) -> Vec<u8> {
        let mut out = Vec::with_capacity(64 + self.queues.len() * 80);
        for word in [
            MAGIC,
            COMPACT_VERSION,
            self.sessions.len() as u32,
            self.queues.len() as u32,
        ] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        for (session, last) in &self.sessions {
            for word in [session.node.0, session.boot, *last] {
                out.extend_from_slice(&word.to_le_bytes());
            }
        }
        for (id, queue) in self.sorted() {
            out.extend_from_slice(&id.to_le_bytes());
            out.extend_from_slice(&u32::from(queue.max_priority).to_le_bytes());
            out.extend_from_slice(&queue.flags().to_le_bytes());
            encode_state(&queue.state, locate, &mut out);
            if let Some(notes) = &queue.notes {
                notes.encode(&mut out);
            }
        }
        crate::checkpoint::append_keys(&self.keys, &mut out);
        crate::checkpoint::append_amendments(&self.amendments, &mut out);
        self.transactions.append_section(&mut out);
        out
    }

    /// Decodes a checkpoint that names no index file.
    ///
    /// # Errors
    /// An unknown version, or lengths that do not add up.
    pub fn decode(bytes: &[u8]) -> Result<Self, EntryError> {
        Replica::decode_with(bytes, &mut |_| None)
    }

    /// Decodes what [`Replica::encode_with`] wrote. `load` supplies the blocks that are not embedded.
    ///
    /// # Errors
    /// An unknown version, lengths that do not add up, or a missing block.
    pub fn decode_with(bytes: &[u8], load: Load<'_>) -> Result<Self, EntryError> {
        let mut c = ByteReader::new(bytes);
        if c.u32()? != MAGIC {
            return Err(EntryError::Malformed(0));
        }
        let mut states = StateReader::new(c.u32()?, load)?;
        let sessions = c.count(24)?;
        let queues = c.count(16 + states.bytes_min())?;
        let mut replica = Replica::new();
        for _ in 0..sessions {
            let session = SessionId {
                node: NodeId(c.u64()?),
                boot: c.u64()?,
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
            let leaving = match flags & !(FLAG_USED | FLAG_NOTES) {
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
            let notes = (flags & FLAG_NOTES != 0).then(|| Notes::decode(&mut c).map(Box::new));
            let last = state.levels.iter().filter_map(RunSet::location_max).max();
            replica.floor = replica
                .floor
                .max(last.map_or(Location::ZERO, Location::next));
            replica.queues.insert(
                QueueId(id),
                QueueReplica {
                    changed_in: 0,
                    max_priority,
                    used: flags & FLAG_USED != 0,
                    leaving,
                    state,
                    notes: notes.transpose()?,
                },
            );
        }
        let sections = Sections::read(&mut c)?;
        (replica.keys, replica.amendments) = (sections.keys, sections.amendments);
        replica.transactions = sections.transactions;
        Ok(replica)
    }
}
