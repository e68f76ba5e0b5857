//! Raft's invariants, checked before a group's log or state machine changes.
//!
//! A broken one is a bug in Leveret or in openraft. The change is not made, and the error stops the
//! group, so the replica neither stores nor applies anything that differs from the others. The
//! checks compare a few integers, and run in release builds.

use super::log_index::LogIndex;
use super::types::{Entry, LogId, Vote};
use crate::raft::types::Term;

/// What was broken.
pub(super) type Checked = Result<(), String>;

fn require(holds: bool, what: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(what()) }
}

/// Each of `entries` follows the one before it, the first follows `last`, and no term falls.
pub(super) fn consecutive(mut last: Option<LogId>, entries: &[Entry]) -> Checked {
    for Entry { log_id: id, .. } in entries {
        let next = last.map_or(0, |last| last.index + 1);
        let follows = id.index == next && last < Some(*id);
        require(follows, || format!("entry {id} does not follow {last:?}"))?;
        last = Some(*id);
    }
    Ok(())
}

/// Appended entries continue the log, and the vote for their term is stored before them.
pub(super) fn append(log: &LogIndex, entries: &[Entry]) -> Checked {
    consecutive(log.last(), entries)?;
    let voted = log.vote().map_or(Term(0), |vote| vote.leader_id.term);
    let term = entries
        .last()
        .map_or(Term(0), |entry| entry.log_id.leader_id.term);
    require(term <= voted, || {
        format!("an entry of term {term} precedes that term's vote; the vote has term {voted}")
    })
}

/// The term never falls, and a member votes for one candidate in a term.
pub(super) fn vote(stored: Option<Vote>, new: Vote) -> Checked {
    let Some(old) = stored else { return Ok(()) };
    let is_later = new.leader_id.term > old.leader_id.term;
    let names_the_winner = new.leader_id.term == old.leader_id.term && new.committed;
    require(is_later || names_the_winner || new == old, || {
        format!("the vote {new} replaces {old}")
    })
}

/// The commit index never falls, and names an entry that this log has or had.
pub(super) fn commit(log: &LogIndex, new: Option<LogId>) -> Checked {
    let old = log.committed();
    require(new >= old, || {
        format!("the commit falls from {old:?} to {new:?}")
    })?;
    let is_logged = new <= log.purged() || new.is_some_and(|id| log.id_of(id.index) == Some(id));
    require(is_logged, || {
        format!("the committed entry {new:?} is not in the log")
    })
}

/// Entries are applied in the log's order, each once, and only after their commit.
pub(super) fn apply(log: &LogIndex, applied: Option<LogId>, entries: &[Entry]) -> Checked {
    consecutive(applied, entries)?;
    let last = entries.last().map(|entry| entry.log_id);
    require(last <= log.committed, || {
        format!(
            "entry {last:?} is applied, but only {:?} is committed",
            log.committed
        )
    })
}

/// Only applied entries are purged.
pub(super) fn purge(applied: u64, id: LogId) -> Checked {
    require(id.index <= applied, || {
        format!("entry {id} is purged, but only index {applied} is applied")
    })
}

/// A read for replication starts at the index that the request's previous entry promises.
pub(super) fn read(start: u64, entries: &[Entry]) -> Checked {
    let first = entries.first().map_or(start, |entry| entry.log_id.index);
    require(first == start, || {
        format!("a read from index {start} starts at {first}")
    })
}

/// A snapshot never takes the state machine back.
pub(super) fn install(applied: Option<LogId>, last: Option<LogId>) -> Checked {
    require(last >= applied, || {
        format!("a snapshot up to {last:?} replaces the state at {applied:?}")
    })
}

#[cfg(test)]
mod tests {
    use leveret_bytes::{Location, MemberId};
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::raft::types::{Body, Term, log_id};

    fn entries(ids: &[(u64, u64)]) -> Vec<Entry> {
        let entry =
            |(term, index): &(u64, u64)| Entry::new(log_id(Term(*term), *index), Body::Blank);
        ids.iter().map(entry).collect()
    }

    /// A log that has purged entry 4, has entry 5 of term 2, and has voted in term 3.
    fn log() -> LogIndex {
        let mut log = LogIndex::restored(
            None,
            Some(Vote::new(Term(3), MemberId(1))),
            Some(log_id(Term(1), 4)),
        );
        log.push(log_id(Term(2), 5), Location::new(1, 4096), 1);
        log
    }

    #[test]
    fn log_has_no_gap_and_no_falling_or_unvoted_term() {
        let appends = |ids: &[(u64, u64)]| append(&log(), &entries(ids)).is_ok();
        assert!(appends(&[]) && appends(&[(2, 6), (3, 7)]));
        for broken in [
            &[(2, 7)][..],
            &[(2, 5)],
            &[(1, 6)],
            &[(3, 6), (2, 7)],
            &[(4, 6)],
        ] {
            assert!(!appends(broken), "{broken:?}");
        }
        assert!(read(5, &entries(&[(2, 5)])).is_ok() && read(4, &entries(&[(2, 5)])).is_err());
    }

    #[test]
    fn member_votes_once_in_a_term() {
        let replaces = |old, new| vote(Some(old), new).is_ok();
        assert!(replaces(
            Vote::new(Term(3), MemberId(1)),
            Vote::new(Term(4), MemberId(2))
        ));
        assert!(replaces(
            Vote::new(Term(3), MemberId(1)),
            Vote::new_committed(Term(3), MemberId(2))
        ));
        assert!(!replaces(
            Vote::new(Term(3), MemberId(1)),
            Vote::new(Term(3), MemberId(2))
        ));
        assert!(!replaces(
            Vote::new(Term(3), MemberId(1)),
            Vote::new_committed(Term(2), MemberId(1))
        ));
        assert!(!replaces(
            Vote::new_committed(Term(3), MemberId(1)),
            Vote::new(Term(3), MemberId(1))
        ));
    }

    #[test]
    fn entry_is_logged_committed_applied_and_purged_in_this_order() {
        let (mut log, before, next) = (log(), Some(log_id(Term(1), 4)), entries(&[(2, 5)]));
        assert!(commit(&log, Some(log_id(Term(2), 5))).is_ok());
        assert!(commit(&log, Some(log_id(Term(3), 5))).is_err());
        assert!(apply(&log, before, &next).is_err(), "it is not committed");
        log.committed = Some(log_id(Term(2), 5));
        assert!(apply(&log, before, &next).is_ok());
        assert!(apply(&log, log.committed, &next).is_err(), "it is applied");
        assert!(commit(&log, before).is_err() && install(log.committed, before).is_err());
        assert!(purge(5, log_id(Term(2), 5)).is_ok() && purge(4, log_id(Term(2), 5)).is_err());
    }
}
