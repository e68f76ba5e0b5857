//! Listings: where some of a queue's messages are, so that they can be read without the group's lock.
//!
//! A listing covers a range of sequence numbers and changes nothing in the queue. The caller keeps
//! segments from being removed from before it takes the listing until it has read it.

use std::ops::{ControlFlow, Range};

use leveret_bytes::{Location, QueueId};
use rustc_hash::FxHashMap;

use crate::handover::Delivered;
use crate::ready::{Hot, read_run};
use crate::{DeadReason, Message, Obstacle, Run, Seq, Store, StoreError};

/// Approximate limit on the bytes of one read from the store.
const READ_BYTES: usize = 512 << 10;

/// The state of a listed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It waits for a consumer, or for its due time in a delay queue.
    Ready,
    /// It waits for a delayed retry.
    Retrying,
    /// It is a dead letter or a due message that cannot enter a target.
    Stuck {
        /// Why it has left its queue.
        reason: DeadReason,
        /// Its first obstacle.
        cause: Obstacle,
    },
    /// A consumer has it.
    Unacked,
}

/// Identifies a listed message, so that it can be reserved or removed without another read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pick {
    /// Its sequence number.
    pub seq: Seq,
    /// The bytes of its body.
    pub size: u32,
    /// Its record on this node. Only a reservation needs this and `redelivered`.
    pub location: Location,
    /// It may have been delivered before.
    pub redelivered: bool,
}

/// Consecutive messages with the same state.
#[derive(Debug)]
struct Piece {
    run: Run,
    /// The piece's only message, if that is in memory.
    message: Option<Message>,
    state: State,
    /// `None` for the messages of a run, whose flags follow from their numbers.
    redelivered: Option<bool>,
}

/// The messages of one queue in a range of sequence numbers.
#[derive(Debug)]
pub struct Listing {
    queue: QueueId,
    /// Shrinks when more than `pieces_max` pieces are added.
    seqs: Range<Seq>,
    pieces: Vec<Piece>,
    pieces_max: usize,
    inherited: Delivered,
}

/// The last message that was read in each segment. The parts of a split run all point to its start,
/// so a read would otherwise walk the segment again.
#[derive(Debug, Default)]
pub struct ReadHints(FxHashMap<u32, (Seq, Location)>);

impl Listing {
    pub(crate) fn new(
        queue: QueueId,
        seqs: Range<Seq>,
        pieces_max: usize,
        inherited: Delivered,
    ) -> Listing {
        Listing {
            queue,
            seqs: seqs.start..seqs.end.max(seqs.start),
            pieces: Vec::new(),
            pieces_max: pieces_max.max(1),
            inherited,
        }
    }

    /// The sequence numbers that the listing covers.
    pub fn seqs(&self) -> Range<Seq> {
        self.seqs.clone()
    }

    /// Adds a message if it is in the range, and returns whether it is.
    pub(crate) fn add_hot(&mut self, hot: &Hot, state: State) -> bool {
        let is_inside = self.seqs.contains(&hot.seq);
        if is_inside {
            self.push(Piece {
                run: Run {
                    first: hot.seq,
                    location: hot.location,
                    count: 1,
                    span: 0,
                },
                message: hot.message.clone(),
                state,
                redelivered: Some(hot.redelivered),
            });
        }
        is_inside
    }

    /// Adds messages that ascend from the start of the range, until its end.
    pub(crate) fn add_ascending<'a>(
        &mut self,
        mut hot: impl Iterator<Item = &'a Hot>,
        state: State,
    ) {
        while hot.next().is_some_and(|hot| self.add_hot(hot, state)) {}
    }

    /// Like [`Listing::add_ascending`], for runs.
    pub(crate) fn add_runs(&mut self, runs: impl Iterator<Item = Run>, state: State) {
        for run in runs {
            let first = run.first.max(self.seqs.start);
            let count = run.end().min(self.seqs.end).saturating_sub(first) as u32;
            if count == 0 {
                return;
            }
            let run = Run {
                first,
                count,
                ..run
            };
            self.push(Piece {
                run,
                message: None,
                state,
                redelivered: None,
            });
        }
    }

    fn push(&mut self, piece: Piece) {
        self.pieces.push(piece);
        if self.pieces.len() > 2 * self.pieces_max {
            let (_, first_cut, _) = self
                .pieces
                .select_nth_unstable_by_key(self.pieces_max, |it| it.run.first);
            self.seqs.end = first_cut.run.first;
            self.pieces.truncate(self.pieces_max);
        }
    }

    /// Passes the messages to `visit` in the order of their numbers, until it breaks. Returns the
    /// number at which the next listing starts. Blocks on the disk.
    ///
    /// # Errors
    /// A message cannot be read.
    pub fn read(
        mut self,
        store: &dyn Store,
        hints: &mut ReadHints,
        visit: &mut dyn FnMut(Pick, State, &Message) -> ControlFlow<()>,
    ) -> Result<Seq, StoreError> {
        self.pieces.sort_unstable_by_key(|piece| piece.run.first);
        let mut read_max = 1;
        for Piece {
            mut run,
            message,
            state,
            redelivered,
        } in self.pieces
        {
            let mut is_last = |seq, location, message: &Message| {
                let redelivered =
                    redelivered.unwrap_or(self.inherited.contains(seq) || message.may_be_again());
                let pick = Pick {
                    seq,
                    size: message.body_len(),
                    location,
                    redelivered,
                };
                visit(pick, state, message).is_break()
            };
            if let Some(message) = message {
                if is_last(run.first, run.location, &message) {
                    return Ok(run.end());
                }
                continue;
            }
            let hint = hints
                .0
                .entry(run.location.segment())
                .or_insert((0, Location::NONE));
            while run.count > 0 {
                let near = if hint.0 <= run.first {
                    hint.1
                } else {
                    Location::NONE
                };
                let mut largest = 1;
                for stored in read_run(store, self.queue, &run, near, read_max as u32)? {
                    *hint = (stored.seq, stored.location);
                    (run.first, run.count) = (run.first + 1, run.count - 1);
                    largest = largest.max(stored.message.encoded_len());
                    if is_last(stored.seq, stored.location, &stored.message) {
                        return Ok(run.first);
                    }
                }
                read_max = (READ_BYTES / largest).clamp(1, 8 * read_max);
            }
        }
        Ok(self.seqs.end)
    }
}
