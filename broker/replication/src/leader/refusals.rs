//! What queues refused (`reject-publish`) of batches that are applied: a session whose leader went before it said so hears it from
//! the next one.
//!
//! Every mirror reads it off the entries that it applies. What it got as a checkpoint or a snapshot does not say it.

use std::collections::VecDeque;

use leveret_queue::entry::{EntryReader, Part};
use leveret_queue::{Applied, PartOutcome, Replica, SessionId};
use rustc_hash::FxHashMap;

/// Refused messages that are remembered of a session; it has heard of earlier ones long ago.
const MESSAGES_MAX: usize = 1 << 16;

/// Ops that were refused, by number of their batch.
pub(super) type ByBatch = Vec<(u64, Vec<u32>)>;

#[derive(Debug, Default)]
struct Known {
    /// Nothing is known of batches up to this number.
    until: u64,
    /// Numbers of batches, and the ops that were refused.
    refused: VecDeque<(u64, Vec<u32>)>,
    messages: usize,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Refusals(FxHashMap<SessionId, Known>);

impl Refusals {
    /// Begins with what a checkpoint had: how far the sessions were.
    pub(super) fn behind(replica: &Replica) -> Refusals {
        let known = |(session, until)| {
            let known = Known {
                until,
                ..Known::default()
            };
            (session, known)
        };
        Refusals(replica.sessions().map(known).collect())
    }

    /// Remembers what was refused of an entry that is applied, and answers it.
    pub(super) fn note(&mut self, applied: &Applied) -> FxHashMap<SessionId, ByBatch> {
        let mut noted: FxHashMap<SessionId, ByBatch> = FxHashMap::default();
        for (part, outcome) in &applied.parts {
            match part {
                Part::Entry {
                    session,
                    number,
                    entry,
                } if *outcome == PartOutcome::Applied && *session != SessionId::LEADER => {
                    let refused = EntryReader::new(entry).map(|reader| reader.refused());
                    if let Some(ops) = refused.ok().filter(|ops| !ops.is_empty()) {
                        let of_session = noted.entry(*session).or_default();
                        of_session.push((*number, ops.clone()));
                        self.0.entry(*session).or_default().add(*number, ops);
                    }
                }
                Part::Forget(session) => {
                    self.0.remove(session);
                }
                _ => {}
            }
        }
        noted
    }

    /// The ops that were refused of a batch that is applied; `None`: it is not known.
    pub(super) fn of(&self, session: SessionId, number: u64) -> Option<Vec<u32>> {
        let Some(known) = self.0.get(&session) else {
            return Some(Vec::new());
        };
        if number <= known.until {
            return None;
        }
        let at = known.refused.binary_search_by_key(&number, |(n, _)| *n);
        Some(at.map_or_else(|_| Vec::new(), |at| known.refused[at].1.clone()))
    }
}

impl Known {
    fn add(&mut self, number: u64, ops: Vec<u32>) {
        self.messages += ops.len();
        self.refused.push_back((number, ops));
        while self.messages > MESSAGES_MAX
            && let Some((number, ops)) = self.refused.pop_front()
        {
            self.messages -= ops.len();
            self.until = number;
        }
    }
}
