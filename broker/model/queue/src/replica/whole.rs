//! Carries one queue's replicated state to another group, apart from its messages.
//!
//! ```text
//! piece := kind u8, body
//! kind 1  next_seq, delivered_end, used, leaving (0 no, 1 yes, 2 if-empty), { first, ttl_ms }*
//!         it comes first, and removes what earlier pieces have added
//!      2  { seq, delivery count }*
//!      3  { queue id, seq, amendment }*
//!      4  { scope, seq, expires_ms, key, 16 bytes }*
//!      5  records of notes
//! ```
//! All numbers are u64.

use leveret_bytes::{ByteReader, QueueId};

use super::{QueueReplica, Replica};
use crate::amendment::{Amendment, Amendments};
use crate::dedup::SeenKeys;
use crate::delay::RETRY_TIME;
use crate::entry::{EntryError, EntryReader, Op};
use crate::{EntryBuilder, QueueState, TtlHistory};

const HEAD: u8 = 1;
const COUNTS: u8 = 2;
const AMENDMENTS: u8 = 3;
const KEYS: u8 = 4;
const NOTES: u8 = 5;

/// The size at which a piece takes no further item.
const PIECE_BYTES: usize = 64 << 10;

/// All that a replica knows of one queue.
#[derive(Clone, Debug)]
pub struct WholeQueue {
    queue: QueueReplica,
    amendments: Amendments,
    keys: SeenKeys,
}

#[derive(Default)]
struct Pieces(Vec<Vec<u8>>);

impl Pieces {
    fn add(&mut self, kind: u8, item: impl IntoIterator<Item = u8>) {
        match self.0.last_mut() {
            Some(piece) if piece[0] == kind && piece.len() < PIECE_BYTES => piece.extend(item),
            _ => self.0.push(std::iter::once(kind).chain(item).collect()),
        }
    }

    fn add_words(&mut self, kind: u8, words: &[u64]) {
        self.add(kind, words.iter().flat_map(|word| word.to_le_bytes()));
    }
}

impl WholeQueue {
    /// Copies a queue. The copy shares the index, the amendments and the keys with the replica.
    pub fn of_replica(replica: &Replica, id: QueueId) -> Option<WholeQueue> {
        let Replica {
            queues,
            keys,
            amendments,
            sessions: _,
            // The outbox stays with its group. A queue's holds are in its notes.
            transactions: _,
            floor: _,
            capture: _,
            keeps_settled: _,
        } = replica;
        let amendments = amendments.0.get(&id).map(|own| (id, own.clone()));
        Some(WholeQueue {
            queue: queues.get(&id)?.clone(),
            amendments: Amendments(amendments.into_iter().collect()),
            keys: keys.only(id),
        })
    }

    /// The queue's highest priority level.
    pub fn max_priority(&self) -> u8 {
        self.queue.max_priority
    }

    /// The queue's live messages.
    pub fn stored(&self) -> &QueueState {
        &self.queue.state
    }

    /// The pieces for [`EntryBuilder::install_piece`], of about 64 KiB each. The target needs the
    /// messages first, and then all pieces in order. It may start again from the first.
    pub fn pieces(&self) -> Vec<Vec<u8>> {
        let WholeQueue {
            queue,
            amendments,
            keys,
        } = self;
        // The caller creates the queue and copies its messages.
        let QueueReplica {
            changed_in: _,
            max_priority: _,
            used,
            leaving,
            state,
            notes,
        } = queue;
        let QueueState {
            levels: _,
            bytes: _,
            next_seq,
            delivered_end,
            returns,
            ttls,
        } = state;
        let mut pieces = Pieces::default();
        let leaving = leaving.map_or(0, |is_empty| 1 + u64::from(is_empty));
        pieces.add_words(
            HEAD,
            &[*next_seq, *delivered_end, u64::from(*used), leaving],
        );
        for (first, ttl) in ttls.words() {
            pieces.add_words(HEAD, &[first, ttl]);
        }
        for (seq, count) in returns {
            pieces.add_words(COUNTS, &[*seq, u64::from(*count)]);
        }
        let mut encoded = Vec::new();
        amendments.encode(&mut encoded);
        let (mut input, mut start) = (ByteReader::new(&encoded), 0);
        while input.bytes(16).is_ok() && Amendment::read(&mut input).is_some() {
            pieces.add(AMENDMENTS, encoded[start..input.offset()].iter().copied());
            start = input.offset();
        }
        keys.words()
            .for_each(|words| pieces.add_words(KEYS, &words));
        for record in notes.iter().flat_map(|notes| notes.records()) {
            pieces.add(NOTES, record);
        }
        pieces.0
    }
}

impl EntryBuilder {
    /// Adds one of [`WholeQueue::pieces`] to an entry of the target group's leader. Every replica
    /// applies it, and the queue's next machine starts from the result.
    ///
    /// # Errors
    /// The piece is malformed.
    pub fn install_piece(&mut self, queue: QueueId, piece: &[u8]) -> Result<(), EntryError> {
        // A malformed entry would stop every replica.
        let mut trial = Replica::new();
        trial.create(queue, 0);
        trial.install(queue, piece)?;
        self.piece(queue, piece);
        Ok(())
    }
}

impl Replica {
    #[cold]
    pub(super) fn install_pieces(&mut self, reader: &EntryReader<'_>) -> Result<(), EntryError> {
        for op in reader.ops() {
            let op = op?;
            if let (Op::Deliver(slot), Some(piece)) = (op.op, op.piece())
                && let Some(id) = reader.queue(slot)
            {
                self.install(id, piece)?;
            }
        }
        Ok(())
    }

    fn install(&mut self, id: QueueId, piece: &[u8]) -> Result<(), EntryError> {
        let Some(QueueReplica {
            changed_in: _,
            max_priority: _,
            used,
            leaving,
            state,
            notes,
        }) = self.queues.get_mut(&id)
        else {
            return Ok(());
        };
        let input = &mut ByteReader::new(piece);
        let kind = input.u8()?;
        if kind == HEAD {
            state.next_seq = state.next_seq.max(input.u64()?);
            state.delivered_end = input.u64()?;
            *used = input.u64()? != 0;
            *leaving = input.u64()?.checked_sub(1).map(|is_empty| is_empty != 0);
            (state.ttls, *notes) = (TtlHistory::default(), None);
            state.returns.clear();
            self.amendments.0.remove(&id);
            self.keys.remove_queue(id);
        }
        while !input.is_empty() {
            let is_valid = match kind {
                HEAD => state.ttls.add_words((input.u64()?, input.u64()?)),
                COUNTS => {
                    let (seq, count) = (input.u64()?, u32::try_from(input.u64()?));
                    if let Ok(count) = count
                        && state.contains(seq & !RETRY_TIME)
                    {
                        state.returns.insert(seq, count);
                    }
                    count.is_ok()
                }
                AMENDMENTS => {
                    let (_, seq, amendment) = (input.u64()?, input.u64()?, Amendment::read(input));
                    if let Some(amendment) = amendment.filter(|_| state.contains(seq)) {
                        self.amendments.set(id, seq, amendment);
                    }
                    amendment.is_some()
                }
                KEYS => self.keys.add_words(id, input).is_ok(),
                NOTES => notes.get_or_insert_default().apply(input).is_ok(),
                _ => false,
            };
            if !is_valid {
                return input.malformed();
            }
        }
        Ok(())
    }
}
