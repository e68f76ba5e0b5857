//! Serves log entries to peers, and fetches those that a running group cannot read.
//!
//! A term and an index identify an entry on all members of a generation, so any copy is the right
//! one, whether it is committed or not.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_storage::{ReadError, RecordKind};
use openraft::rt::{AsyncRuntime, WatchReceiver};

use super::message::{Fetch, Offered, WantedEntries, mark_in};
use super::table::{Action, Finding, UnreadableEntry, decide};
use super::{Salvage, Standing};
use crate::is_placed;
use crate::raft::group::RaftGroup;
use crate::raft::log_storage::{READ_BYTES_MAX, RaftLog};
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::{LogId, Membership, Term, generation_of, log_id, node_of};
use crate::timeouts::LEADER_LEASE;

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
        self.with_index(|log| {
            if log.id_of(id.index) == Some(id) {
                log.id_of(id.index.checked_sub(1)?)
            } else {
                previous_in_term(id, log.last()?)
            }
        })
    }

    fn payload(&mut self, id: LogId) -> Option<Bytes> {
        let record = self.with_index(|log| log.location_of(id.index));
        let record = self.journal().read(record?).ok()?;
        let header = record.header;
        let found = (
            header.kind,
            header.group,
            log_id(Term(header.term), header.index),
        );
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

impl Standing {
    /// Answers a peer from a running group. `salvage` is what repaired this node's store at its
    /// start: it still finds the entries that the repair purged. Blocks.
    ///
    /// If the encoded `request` shows that this node is an older copy, the answer does not let the
    /// peer cut its log, which may have the only copies of later entries.
    pub fn answer_entries<R: AsyncRuntime, M: ReplicatedState>(
        &self,
        raft: &RaftGroup<R, M>,
        salvage: Option<&Salvage>,
        (wanted, request): (&WantedEntries, &[u8]),
    ) -> Vec<u8> {
        let mut offered = offer(raft, salvage, wanted);
        let mark = mark_in(request, node_of(raft.member()));
        if mark.is_some_and(|mark| self.contradicts(&mark, raft.log().journal())) {
            (offered.is_whole, offered.members) = (false, None);
        }
        offered.encode()
    }
}

fn offer<R: AsyncRuntime, M: ReplicatedState>(
    raft: &RaftGroup<R, M>,
    salvage: Option<&Salvage>,
    wanted: &WantedEntries,
) -> Offered {
    let mut log = &**raft.log();
    let (first, last) = log.with_index(|log| (log.first_index(), log.last()));
    let members = {
        let metrics = raft.raft().metrics();
        let metrics = metrics.borrow_watched();
        // The metrics follow the log, so they may lack its last membership.
        let is_current = metrics.last_log_index == last.map(|id| id.index);
        is_current.then(|| {
            (
                raft.member(),
                metrics.membership_config.membership().clone(),
            )
        })
    };
    let mut offered = Offered {
        members,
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
    offered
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

/// Whether the `answers` prove that nothing is committed beyond the most recent of their logs,
/// whatever the log of the member `own` holds.
///
/// The next entry needs a majority of that log's last membership, even if it changes the voters.
/// A voter whose node answers under a later member id has discarded its log, and may have had that
/// entry. If `own` and such voters are no majority, and all other voters have answered, each
/// majority includes a voter that has answered.
pub(super) fn peers_have_all_commits(own: MemberId, answers: &[Offered]) -> bool {
    let current = || {
        let answers = answers.iter();
        answers.filter(move |peer| peer.generation == generation_of(own))
    };
    let latest = current().max_by_key(|peer| peer.last);
    let Some((_, membership)) = latest.and_then(|peer| peer.members.as_ref()) else {
        return false;
    };
    let senders = || current().filter_map(|peer| Some(peer.members.as_ref()?.0));
    let has_answered = |id: MemberId| senders().any(|sender| sender == id);
    let is_replaced = |id| senders().any(|sender| node_of(sender) == node_of(id) && sender > id);
    let has_lost_log = |id: MemberId| id == own || is_replaced(id);
    let is_enough = |voters: &BTreeSet<MemberId>| {
        let lost = voters.iter().filter(|id| has_lost_log(**id)).count();
        lost * 2 <= voters.len()
            && voters
                .iter()
                .all(|&id| has_lost_log(id) || has_answered(id))
    };
    let configs = membership.get_joint_config();
    !configs.is_empty() && configs.iter().all(is_enough)
}

/// The indexes of the unapplied entries that the ids of `committed` entries prove to be committed
/// too. One leader wrote all entries of a term in order, so an entry precedes each later one of its
/// term, and so does the log before it.
pub fn proven_entries(log: &RaftLog, committed: &[LogId]) -> Range<u64> {
    let applied = log.applied_index();
    log.with_index(|log| {
        let unapplied = log.first_index().max(applied + 1)..log.next_index();
        let is_proven = |index: &u64| {
            let own = log.id_of(*index).map(|id| id.leader_id);
            committed
                .iter()
                .any(|id| Some(id.leader_id) == own && *index <= id.index)
        };
        let last = unapplied.clone().rev().find(is_proven);
        unapplied.start..last.map_or(unapplied.start, |last| last + 1)
    })
}

/// Whether the next start of the member `own` can cut an entry that the nodes in `lacking` have not
/// received. The entry is uncommitted if all other voters lack it. The start of a placed
/// group cannot trust its own log to name the voters. It needs the proof of
/// [`peers_have_all_commits`], or a leader, for which the other voters must be a majority.
pub(super) fn can_cut_uncommitted(
    (group, own): (GroupId, MemberId),
    membership: &Membership,
    (lacking, has_proof): (&BTreeSet<NodeId>, bool),
) -> bool {
    let voters_min = if is_placed(group) && !has_proof { 3 } else { 2 };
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
    PurgedBy(MemberId),
    /// This node has yet to apply the entries, and a peer has purged them or no other voter has
    /// received them. Only a restart, which cuts the log before them, lets the group continue here.
    NeedsRestart,
}

impl Unread {
    /// Takes the entries that were wanted since the last call and are still in the log.
    pub fn take<R: AsyncRuntime, M: ReplicatedState>(raft: &RaftGroup<R, M>) -> Option<Unread> {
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
    pub fn supply<R: AsyncRuntime, M: ReplicatedState>(
        self,
        raft: &RaftGroup<R, M>,
        answers: &[(NodeId, Bytes)],
    ) -> Supplied {
        let offers = answers.iter().filter_map(|(peer, answer)| {
            let offered = Offered::decode(answer).ok()?;
            (offered.generation == self.wanted.generation).then_some((*peer, offered))
        });
        let (peers, offers): (Vec<NodeId>, Vec<Offered>) = offers.unzip();
        let entries = offers.iter().flat_map(|offered| &offered.entries);
        let copies: BTreeMap<LogId, Bytes> = entries
            .filter(|(id, _)| self.ids.contains(id))
            .filter_map(|(id, payload)| Some((*id, Bytes::copy_from_slice(payload.as_ref()?))))
            .collect();
        let whole_peers = |has: &dyn Fn(&Offered) -> bool| -> BTreeSet<NodeId> {
            let found = peers.iter().zip(&offers);
            let found = found.filter(|(_, offered)| offered.is_whole && has(offered));
            found.map(|(peer, _)| *peer).collect()
        };
        let (first, anchor) = (self.ids.first().copied(), self.wanted.anchor);
        let purged_by = whole_peers(&|offered| offered.first > anchor.index);
        let lacking = whole_peers(&|offered| offered.last < first);
        let applied = raft.raft().data_metrics().borrow_watched().last_applied;
        let membership = raft.membership();
        let evidence = (&lacking, peers_have_all_commits(raft.member(), &offers));
        let is_uncommitted = applied < first
            && can_cut_uncommitted((raft.group(), raft.member()), &membership, evidence)
            && is_damaged(raft.log(), self.wanted.first);
        let mut voters = membership.voter_ids();
        let successor = voters.find(|id| purged_by.contains(&node_of(*id)) && raft.is_near(*id));
        let facts = UnreadableEntry {
            is_supplied: !copies.is_empty(),
            is_applied: applied >= Some(anchor),
            can_cut: is_uncommitted || !purged_by.is_empty(),
            has_successor: successor.is_some(),
        };
        match (decide(Finding::UnreadableEntry(facts)), successor) {
            (Action::Continue, _) => {
                let count = copies.len();
                raft.log().fetched().put(copies);
                Supplied::Entries(count)
            }
            (Action::Restart, _) => Supplied::NeedsRestart,
            (Action::HandOver, Some(voter)) => Supplied::PurgedBy(voter),
            (Action::Purge, _) => Supplied::Applied(anchor.index),
            _ => Supplied::Nothing,
        }
    }
}
