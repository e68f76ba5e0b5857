//! One group's log as it is pieced together from a damaged journal and from the peers' copies.
//!
//! The pieces are entries with links to their predecessors. The log is the chain of links from the
//! highest log id down to the checkpoint. By Raft's log matching property, that chain is a prefix
//! of some leader's log, even if the damage hides a truncation.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use leveret_bytes::Location;
use leveret_storage::{RecordHeader, RecordKind};

use super::entries::{peers_have_all_commits, previous_in_term};
use super::message::Offered;
use super::standing::vote_rank;
use super::table::{Action, Cover, Finding, Gap, decide};
use crate::is_placed;
use crate::raft::checkpoint::Head;
use crate::raft::codec::{self, Reader};
use crate::raft::types::{Body, LogId, Membership, Term, body_kind, generation_of, log_id};

/// Where the payload of an entry is.
#[derive(Clone, Debug, Default)]
pub(super) enum Payload {
    #[default]
    Missing,
    Stored(Location),
    Fetched(Bytes),
}

#[derive(Debug, Default)]
struct Piece {
    payload: Payload,
    previous: Option<LogId>,
}

#[derive(Debug, Default)]
pub(super) struct PiecedLog {
    /// The head of the checkpoint, with the latest vote that was found.
    pub(super) head: Head,
    /// The state machine's part of the checkpoint.
    pub(super) state: Bytes,
    /// The checkpoint stands for the records below this location.
    pub(super) from: Location,
    /// The checkpoint is damaged or missing, and has not been given up.
    pub(super) lacks_checkpoint: bool,
    /// A checkpoint or entries were given up.
    pub(super) was_cut: bool,
    /// The node discards the log when it starts, because its host has lost power.
    pub(super) will_be_discarded: bool,
    /// The entries after the checkpoint may have made this member the only voter.
    may_have_shrunk: bool,
    /// Unknown records are lost after the last entry that was found.
    pub(super) has_unknown_tail: bool,
    pieces: BTreeMap<LogId, Piece>,
    /// The last entry of the log during replay, unless damage came after it.
    tail: Option<LogId>,
    /// The latest purge that was replayed. A checkpoint had applied that entry.
    purged: Option<LogId>,
    /// The entries from this id on were given up.
    limit: Option<LogId>,
}

impl PiecedLog {
    pub(super) fn new(head: Head, state: Bytes, from: Location, lacks_checkpoint: bool) -> Self {
        PiecedLog {
            head,
            state,
            from,
            lacks_checkpoint,
            ..PiecedLog::default()
        }
    }

    pub(super) fn generation(&self) -> u32 {
        generation_of(self.head.member)
    }

    /// The index of the first entry that the checkpoint does not cover.
    pub(super) fn first(&self) -> u64 {
        self.head.applied.map_or(0, |id| id.index + 1)
    }

    /// Replays a record; `payload` is `None` if it is damaged. Returns `false` if the record's
    /// meaning is lost.
    pub(super) fn replay(
        &mut self,
        header: &RecordHeader,
        location: Location,
        payload: Option<&[u8]>,
    ) -> bool {
        let id = log_id(Term(header.term), header.index);
        match (header.kind, payload) {
            _ if location < self.from => {}
            (RecordKind::Entry, _) => {
                // Damage can hide the change of a placed group. Only the peers' logs can then
                // permit the cut.
                self.may_have_shrunk |= is_placed(header.group) && !self.lacks_checkpoint
                    || payload.is_some_and(|payload| self.leaves_only_self(payload));
                self.has_unknown_tail = false;
                let follows = |tail: &LogId| tail.index + 1 == id.index && *tail < id;
                let previous = self.tail.replace(id).filter(follows);
                let piece = self.pieces.entry(id).or_default();
                piece.previous = piece.previous.or(previous);
                if payload.is_some() {
                    piece.payload = Payload::Stored(location);
                }
            }
            (RecordKind::Truncate, Some(payload)) => {
                self.tail = payload.is_empty().then_some(id);
                let kept = self.tail.map(|id| id.index);
                self.pieces.retain(|id, _| Some(id.index) <= kept);
            }
            (RecordKind::Vote, Some(payload)) => {
                let Ok(vote) = codec::take_vote(&mut Reader::new(payload)) else {
                    return false;
                };
                let votes = self.head.vote.into_iter().chain([vote]);
                self.head.vote = votes.max_by_key(vote_rank);
            }
            (RecordKind::Purge, _) => self.purged = self.purged.max(Some(id)),
            (RecordKind::GroupCreated, Some(payload)) => {
                let member = Reader::new(payload).member("member");
                self.head.member = member.unwrap_or(self.head.member);
            }
            (RecordKind::GroupDropped, _) => {
                let head = Head {
                    member: self.head.member,
                    ..Head::default()
                };
                *self = PiecedLog::new(head, Bytes::new(), location, self.lacks_checkpoint);
            }
            (RecordKind::Truncate | RecordKind::Vote | RecordKind::GroupCreated, None) => {
                self.interrupt();
                return false;
            }
            _ => {}
        }
        true
    }

    /// Whether an entry is a membership, or half of a joint one, in which only this member votes.
    fn leaves_only_self(&self, payload: &[u8]) -> bool {
        let Some(encoded) = payload.strip_prefix(&[body_kind::MEMBERSHIP]) else {
            return false;
        };
        codec::take_membership(&mut Reader::new(encoded)).is_ok_and(|membership| {
            let target = membership.get_joint_config().last();
            target.is_some_and(|voters| voters.iter().eq([&self.head.member]))
        })
    }

    /// Records that unknown records are lost at this point of the replay.
    pub(super) fn interrupt(&mut self) {
        self.tail = None;
    }

    /// Whether the journal lacks the last entry that the checkpoint, or a lost later one, applied.
    pub(super) fn ends_before_checkpoint(&self) -> bool {
        let last = self.pieces.keys().next_back().copied();
        last.max(self.head.purged) < self.head.applied.max(self.purged)
    }

    pub(super) fn previous(&self, id: LogId) -> Option<LogId> {
        let linked = self.pieces.get(&id).and_then(|piece| piece.previous);
        let earlier = self.pieces.range(..id).next_back().map(|(id, _)| *id);
        let mut earlier = earlier.into_iter().chain(self.head.applied);
        linked.or_else(|| earlier.find_map(|earlier| previous_in_term(id, earlier)))
    }

    pub(super) fn payload(&self, id: LogId) -> &Payload {
        static MISSING: Payload = Payload::Missing;
        self.pieces
            .get(&id)
            .map_or(&MISSING, |piece| &piece.payload)
    }

    /// The highest log id that is known and was not given up.
    pub(super) fn last(&self) -> Option<LogId> {
        let end = self.limit.map_or(Bound::Unbounded, Bound::Excluded);
        let mut ids = self
            .pieces
            .range((Bound::Unbounded, end))
            .map(|(id, _)| *id);
        let last = ids.rfind(|id| id.index >= self.first());
        last.max(self.head.applied)
    }

    /// The entries after the checkpoint in ascending order, or the highest entry whose payload or
    /// predecessor is missing.
    pub(super) fn chain(&self) -> Result<Vec<LogId>, LogId> {
        let mut chain = Vec::new();
        let mut next = self.last();
        while let Some(id) = next.filter(|id| id.index >= self.first()) {
            next = self.previous(id);
            let is_linked = next.is_some() || id.index == self.first();
            if !is_linked || matches!(self.payload(id), Payload::Missing) {
                return Err(id);
            }
            chain.push(id);
        }
        if next.is_some() && next != self.head.applied {
            // A leader whose log conflicts with a committed entry wrote them.
            chain.clear();
        }
        chain.reverse();
        Ok(chain)
    }

    /// The entry to ask the peers for, unless the log is complete.
    pub(super) fn wanted(&self) -> Option<LogId> {
        if self.lacks_checkpoint {
            Some(log_id(Term(0), 0))
        } else {
            self.chain().err()
        }
    }

    /// Adds the entries of a peer's answer. Returns how many payloads were missing.
    pub(super) fn add(&mut self, offered: &Offered) -> u64 {
        if self.lacks_checkpoint || offered.generation != self.generation() {
            return 0;
        }
        let mut added = 0;
        for (at, (id, payload)) in offered.entries.iter().enumerate() {
            let previous = offered.entries.get(at + 1).map(|(id, _)| *id);
            let piece = self.pieces.entry(*id).or_default();
            piece.previous = piece.previous.or(previous);
            if let (Payload::Missing, Some(payload)) = (&piece.payload, payload) {
                piece.payload = Payload::Fetched(Bytes::copy_from_slice(payload));
                added += 1;
            }
        }
        added
    }

    /// What to do about the log's gap, which the `answers` have not filled. `all_answered` says that
    /// they are those of all peers, and `may_lose` that the operator permits a loss.
    pub(super) fn action(&self, answers: &[Offered], all_answered: bool, may_lose: bool) -> Action {
        decide(Finding::Gap(Gap {
            cover: self.cover(answers),
            all_answered,
            may_lose,
        }))
    }

    /// Which peers have every committed entry that a cut would discard.
    fn cover(&self, answers: &[Offered]) -> Cover {
        let own = (self.generation(), self.last());
        let has_all = |peer: &Offered| peer.is_whole && (peer.generation, peer.last) >= own;
        // A committed entry is on a majority, so on at least one peer, unless this node votes
        // alone.
        let voters = self.head.membership.voter_ids();
        let has_other_voter =
            !answers.is_empty() && !voters.eq([self.head.member]) && !self.may_have_shrunk;
        if self.will_be_discarded {
            Cover::NotNeeded
        } else if answers.iter().any(|peer| peer.leads && has_all(peer)) {
            Cover::Leader
        } else if answers.iter().any(has_all)
            || has_other_voter && answers.iter().all(|peer| peer.is_whole)
            || peers_have_all_commits(self.head.member, answers)
        {
            Cover::Peers
        } else {
            Cover::None
        }
    }

    /// The wanted entry, if this node is the one to replace it: no peer has applied it, and none
    /// has a longer log, on which the replacement depends. `answers` are those of all peers.
    pub(super) fn lost_entry(&self, answers: &[Offered]) -> Option<LogId> {
        let id = self.wanted().filter(|_| !self.lacks_checkpoint)?;
        let lacks_it = |peer: &Offered| {
            if peer.generation != self.generation() {
                peer.generation < self.generation()
            } else if peer.is_whole {
                peer.last < Some(id)
            } else {
                peer.last <= self.last() && peer.first <= id.index
            }
        };
        let is_missing = matches!(self.payload(id), Payload::Missing);
        (is_missing && answers.iter().all(lacks_it)).then_some(id)
    }

    /// Gives the wanted entry a predecessor, if damage hides where its term began. The lost entries
    /// get the latest term that any replica has before it. That is a guess, so it is made only if
    /// every peer's log ends before the wanted entry. `answers` are those of all peers.
    pub(super) fn link_across_terms(&mut self, answers: &[Offered]) -> bool {
        let Some(id) = self.wanted() else {
            return false;
        };
        let generation = self.generation();
        let current = answers.iter().filter(|peer| peer.generation == generation);
        let ends = current.filter_map(|peer| peer.last);
        answers.iter().all(|peer| peer.generation <= generation)
            && ends.clone().all(|end| end < id && end.index < id.index)
            && self.link_over(u64::MAX, ends.filter(|end| end.index >= self.first()).max())
    }

    /// Like [`Self::link_across_terms`], but only if at most `missing_max` indexes are missing.
    /// The gap begins no earlier than after `peers_last`, because that entry may be committed.
    pub(super) fn link_over(&mut self, missing_max: u64, peers_last: Option<LogId>) -> bool {
        let is_intact = |id: &LogId| !matches!(self.payload(*id), Payload::Missing);
        let wanted = self.wanted().filter(|_| !self.lacks_checkpoint);
        let Some(id) = wanted.filter(is_intact) else {
            return false;
        };
        let mut earlier = self.pieces.range(..id).map(|(id, _)| *id);
        let earlier = earlier.rfind(|earlier| earlier.index < id.index);
        let earlier = earlier.max(self.head.applied).max(peers_last);
        if id.index - earlier.map_or(0, |earlier| earlier.index + 1) > missing_max {
            return false;
        }
        let term = earlier.unwrap_or(id).leader_id.term;
        self.pieces.entry(id).or_default().previous = Some(log_id(term, id.index - 1));
        true
    }

    /// The entries after `id` in ascending order. Call only for the wanted entry.
    pub(super) fn after(&self, id: LogId) -> Vec<LogId> {
        let ids = std::iter::successors(self.last(), |later| self.previous(*later));
        let mut ids: Vec<LogId> = ids.take_while(|later| *later > id).collect();
        ids.reverse();
        ids
    }

    /// The known entries after the checkpoint, in ascending order.
    pub(super) fn known(&self) -> Vec<LogId> {
        self.chain().unwrap_or_else(|_| {
            let ids = self.pieces.keys().copied();
            ids.filter(|id| id.index >= self.first()).collect()
        })
    }

    pub(super) fn replace(&mut self, id: LogId, payload: Bytes) {
        self.pieces.entry(id).or_default().payload = Payload::Fetched(payload);
    }

    /// Appends the final membership if `latest`, the log's last one, is joint and leaves only this
    /// member. Call only if no other node has the group.
    pub(super) fn complete_shrink(&mut self, latest: &Membership) {
        let (Some(last), [_, target]) = (self.last(), latest.get_joint_config().as_slice()) else {
            return;
        };
        if target.iter().eq([&self.head.member]) {
            let members = Membership::new_with_defaults(vec![target.clone()], []);
            let id = log_id(last.leader_id.term, last.index + 1);
            self.replace(id, codec::encode_body(&Body::Membership(members)));
        }
    }

    /// Cuts the log before its first gap, or empties it if it has no checkpoint.
    pub(super) fn give_up(&mut self) {
        leveret_host::reached("a salvage cuts a log");
        self.was_cut = true;
        if std::mem::take(&mut self.lacks_checkpoint) {
            self.limit = Some(log_id(Term(0), 0));
        }
        while let Err(gap) = self.chain() {
            self.limit = Some(gap);
        }
    }
}
