//! Remembers which publishes of applied batches a queue refused (`reject-publish`).
//!
//! If a leader fails before it reports a batch, the next leader reports it from this record. Every
//! replica builds the record from the entries that it applies. Checkpoints and snapshots do not
//! contain it.

use std::collections::VecDeque;

use leveret_queue::entry::{EntryReader, Part};
use leveret_queue::{Applied, PartOutcome, Replica, SessionId};
use rustc_hash::FxHashMap;

use crate::protocol::RefusedPublishes;

/// Limit on refused publishes remembered per session. The session has long since been told of older
/// ones.
const MESSAGES_MAX: usize = 1 << 16;

/// The refused publishes of one session's batches.
pub(super) type ByBatch = Vec<RefusedPublishes>;

#[derive(Debug, Default)]
struct SessionRefusals {
    /// Refusals are unknown for batches up to and including this number.
    unknown_up_to: u64,
    /// Refused publishes, as (batch number, op indexes), in ascending order.
    refused: VecDeque<(u64, Vec<u32>)>,
    messages: usize,
}

/// The recently refused publishes of each session.
#[derive(Debug, Default)]
pub(super) struct Refusals(FxHashMap<SessionId, SessionRefusals>);

impl Refusals {
    /// Starts from a checkpoint or snapshot. The refusals of the batches that it covers are
    /// unknown.
    pub(super) fn from_checkpoint(replica: &Replica) -> Refusals {
        let known = |(session, unknown_up_to)| {
            let known = SessionRefusals {
                unknown_up_to,
                ..SessionRefusals::default()
            };
            (session, known)
        };
        Refusals(replica.sessions().map(known).collect())
    }

    /// Records the refused publishes of an applied entry, and returns them by session.
    pub(super) fn note(&mut self, applied: &Applied) -> FxHashMap<SessionId, ByBatch> {
        let mut by_session: FxHashMap<SessionId, ByBatch> = FxHashMap::default();
        for (part, outcome) in &applied.parts {
            match part {
                Part::Entry {
                    session,
                    number,
                    entry,
                } if *outcome == PartOutcome::Applied && *session != SessionId::LEADER => {
                    let refused = EntryReader::new(entry).map(|reader| reader.refused());
                    if let Some(ops) = refused.ok().filter(|ops| !ops.is_empty()) {
                        let of_session = by_session.entry(*session).or_default();
                        of_session.push(RefusedPublishes {
                            batch: *number,
                            ops: ops.clone(),
                            is_outcome_unknown: false,
                        });
                        self.0.entry(*session).or_default().add(*number, ops);
                    }
                }
                Part::Forget(session) => {
                    self.0.remove(session);
                }
                _ => {}
            }
        }
        by_session
    }

    /// Returns the refused ops of an applied batch, or `None` if they are unknown.
    pub(super) fn of(&self, session: SessionId, number: u64) -> Option<Vec<u32>> {
        let Some(known) = self.0.get(&session) else {
            return Some(Vec::new());
        };
        if number <= known.unknown_up_to {
            return None;
        }
        let at = known.refused.binary_search_by_key(&number, |(n, _)| *n);
        Some(at.map_or_else(|_| Vec::new(), |at| known.refused[at].1.clone()))
    }
}

impl SessionRefusals {
    fn add(&mut self, number: u64, ops: Vec<u32>) {
        self.messages += ops.len();
        self.refused.push_back((number, ops));
        while self.messages > MESSAGES_MAX
            && let Some((number, ops)) = self.refused.pop_front()
        {
            self.messages -= ops.len();
            self.unknown_up_to = number;
        }
    }
}
