//! Serves log entries to peers, and fetches those that a running group cannot read.
//!
//! A term and an index identify an entry on all members of a generation, so any copy is the right
//! one, whether it is committed or not.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use leveret_storage::{ReadError, RecordKind};
use openraft::rt::{AsyncRuntime, WatchReceiver};

use super::Salvage;
use super::message::{Fetch, Offered, WantedEntries};
use crate::raft::group::RaftGroup;
use crate::raft::log_storage::{READ_BYTES_MAX, RaftLog};
use crate::raft::state_machine::Machine;
use crate::raft::types::{LogId, MemberId, Membership, generation_of, log_id, node_of};
use crate::timeouts::LEADER_LEASE;
use crate::wire::hello::NodeId;
use crate::{GroupId, is_placed};

/// Limit on the entries of one answer.
const ENTRIES_MAX: usize = 4096;

/// A place where entries can be looked up by their ids.
pub(super) trait Source {
    /// The entry before `id` in every log that has `id`, if this source can tell.
    fn previous(&mut self, id: LogId) -> Option<LogId>;

    /// The payload of the entry `id`, if this source can read it.
    fn payload(&mut self, id: LogId) -> Option<Bytes>;
}

/// The entry before `id`, given that the entry `earlier` exists. One leader wrote all entries of a
/// term, without a gap.
pub(super) fn previous_in_term(id: LogId, earlier: LogId) -> Option<LogId> {
    let is_same_term = earlier.leader_id == id.leader_id && earlier.index < id.index;
    is_same_term.then(|| log_id(id.leader_id.term, id.index - 1))
}

impl Source for &RaftLog {
    fn previous(&mut self, id: LogId) -> Option<LogId> {
        self.with_index(|log| match log.id_of(id.index) == Some(id) {
            true => log.id_of(id.index.checked_sub(1)?),
            false => previous_in_term(id, log.last()?),
        })
    }

    fn payload(&mut self, id: LogId) -> Option<Bytes> {
        let record = self.with_index(|log| log.location_of(id.index));
        let record = self.journal().read(record?).ok()?;
        let header = record.header;
        let found = (header.kind, header.group, log_id(header.term, header.index));
        (found == (RecordKind::Entry, self.group(), id)).then_some(record.payload)
    }
}

/// The anchor and its predecessors, as far as `sources` know them and one answer holds them.
pub(super) fn collect(
    wanted: &WantedEntries,
    sources: &mut [&mut dyn Source],
) -> Vec<(LogId, Option<Bytes>)> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    let mut next = Some(wanted.anchor);
    while let Some(id) = next.filter(|id| id.index >= wanted.first) {
        if bytes >= READ_BYTES_MAX || entries.len() >= ENTRIES_MAX {
            // The id alone lets the peer continue from here.
            entries.push((id, None));
            break;
        }
        let payload = sources.iter_mut().find_map(|source| source.payload(id));
        bytes += payload.as_ref().map_or(0, Bytes::len) as u64;
        entries.push((id, payload));
        next = sources.iter_mut().find_map(|source| source.previous(id));
    }
    entries
}

/// Answers a peer from a running group. `salvage` is what repaired this node's store at its start:
/// it still finds the entries that the repair purged. Blocks.
pub fn answer_entries<R: AsyncRuntime, M: Machine>(
    raft: &RaftGroup<R, M>,
    salvage: Option<&Salvage>,
    wanted: &WantedEntries,
) -> Vec<u8> {
    let mut log = &**raft.log();
    let (first, last) = log.with_index(|log| (log.first_index(), log.last()));
    let mut offered = Offered {
        is_whole: true,
        leads: raft.quorum_age().is_some_and(|age| age < LEADER_LEASE),
        generation: generation_of(raft.member()),
        first,
        last,
        entries: Vec::new(),
    };
    if offered.generation == wanted.generation {
        offered.entries = match salvage.and_then(|salvage| salvage.source(wanted)) {
            Some(mut salvaged) => collect(wanted, &mut [&mut log, &mut salvaged]),
            None => collect(wanted, &mut [&mut log]),
        };
    }
    offered.encode()
}

/// The answer of a node that is not in the group.
pub fn answer_as_outsider() -> Vec<u8> {
    Vec::new()
}

/// The answers of a group's other holders, and whether all of them have answered. `answers` are
/// those of the `peers` nodes that were asked, including nodes outside the group.
pub(super) fn holders_answers(answers: &[Bytes], peers: usize) -> (Vec<Offered>, bool) {
    let outsiders = answers.iter().filter(|answer| answer.is_empty()).count();
    let offered = answers.iter().filter_map(|a| Offered::decode(a).ok());
    let offered: Vec<Offered> = offered.collect();
    let is_everyone = offered.len() + outsiders >= peers;
    (offered, is_everyone)
}

/// Whether the next start of the member `own` can cut an entry that the nodes in `lacking` have not
/// received. The entry is uncommitted if all other voters lack it. In a placed group, the cut also
/// needs a leader, so those voters must be a majority.
pub(super) fn can_cut_uncommitted(
    (group, own): (GroupId, MemberId),
    membership: &Membership,
    lacking: &BTreeSet<NodeId>,
) -> bool {
    let voters_min = if is_placed(group) { 3 } else { 2 };
    let sizes = membership.get_joint_config().iter().map(BTreeSet::len);
    let mut others = membership.voter_ids().filter(|id| *id != own);
    sizes.min() >= Some(voters_min) && others.all(|id| lacking.contains(&node_of(id)))
}

/// Whether reading an entry fails because of damage, and not for a transient reason.
fn is_damaged(log: &RaftLog, index: u64) -> bool {
    let location = log.with_index(|log| log.location_of(index));
    location.is_some_and(|at| matches!(log.journal().read(at), Err(ReadError::Damaged(_))))
}

/// The entries that the readers of a running group wait for.
#[derive(Debug)]
pub struct Unread {
    ids: BTreeSet<LogId>,
    wanted: WantedEntries,
}

/// The outcome of asking the peers for [`Unread`] entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Supplied {
    /// This many entries were fetched.
    Entries(usize),
    /// No peer has supplied them so far.
    Nothing,
    /// No peer has supplied them, and this node has applied them up to this index. It should
    /// [purge](RaftGroup::purge_for_snapshot) its log, so that a follower gets a snapshot instead.
    Applied(u64),
    /// This node has applied the entries, and the given voter has purged them. If this node leads,
    /// the voter should take over, because it sends a snapshot to a follower that needs them.
    PurgedBy(u64),
    /// This node has yet to apply the entries, and a peer has purged them or no other voter has
    /// received them. Only a restart, which cuts the log before them, lets the group continue here.
    NeedsRestart,
}

impl Unread {
    /// Takes the entries that were wanted since the last call and are still in the log.
    pub fn take<R: AsyncRuntime, M: Machine>(raft: &RaftGroup<R, M>) -> Option<Unread> {
        let mut ids = raft.log().fetched().take_wanted();
        raft.log().with_index(|log| {
            ids.retain(|id| id.index >= log.first_index() && log.id_of(id.index) == Some(*id));
        });
        let (first, anchor) = (ids.first()?.index, *ids.last()?);
        let wanted = WantedEntries {
            group: raft.group(),
            generation: generation_of(raft.member()),
            anchor,
            first,
        };
        Some(Unread { ids, wanted })
    }

    /// The request to send to all peers.
    pub fn request(&self) -> Vec<u8> {
        Fetch::Entries(self.wanted).encode()
    }

    /// Hands the entries in the peers' answers to the group's readers.
    pub fn supply<R: AsyncRuntime, M: Machine>(
        self,
        raft: &RaftGroup<R, M>,
        answers: &[(NodeId, Bytes)],
    ) -> Supplied {
        let mut copies = BTreeMap::new();
        let mut purged_by = None;
        let (first, mut lacking) = (self.ids.first().copied(), BTreeSet::new());
        for (peer, answer) in answers {
            let offered = Offered::decode(answer).ok();
            let Some(offered) = offered.filter(|o| o.generation == self.wanted.generation) else {
                continue;
            };
            if offered.is_whole && offered.first > self.wanted.anchor.index {
                purged_by = Some(*peer);
            }
            if offered.is_whole && offered.last < first {
                lacking.insert(*peer);
            }
            let entries = offered.entries.into_iter();
            let entries = entries.filter(|(id, _)| self.ids.contains(id));
            copies.extend(entries.filter_map(|(id, p)| Some((id, Bytes::copy_from_slice(&p?)))));
        }
        if !copies.is_empty() {
            let count = copies.len();
            raft.log().fetched().put(copies);
            return Supplied::Entries(count);
        }
        let applied = raft.raft().data_metrics().borrow_watched().last_applied;
        let membership = raft.membership();
        if applied < first
            && can_cut_uncommitted((raft.group(), raft.member()), &membership, &lacking)
            && is_damaged(raft.log(), self.wanted.first)
        {
            return Supplied::NeedsRestart;
        }
        if applied < Some(self.wanted.anchor) {
            return purged_by.map_or(Supplied::Nothing, |_| Supplied::NeedsRestart);
        }
        let mut voters = membership.voter_ids();
        let voter = voters.find(|id| Some(node_of(*id)) == purged_by && raft.is_near(*id));
        voter.map_or(
            Supplied::Applied(self.wanted.anchor.index),
            Supplied::PurgedBy,
        )
    }
}
