//! Decides in which groups this node may follow, vote and start elections.
//!
//! Every node tells its peers how far its journal is durable, and they remember it. A node whose
//! disk lacks what a peer remembers is *recovering*; so is one that [`Salvage`](super::Salvage)
//! could not make whole. In each group, a recovering node goes through three states:
//!
//! 1. It refuses all Raft requests until enough peers have reported their votes and logs.
//! 2. It adopts the highest vote, and follows. It acts as if its log ended at the *floor*, the
//!    voters' highest log id: it starts no election, and refuses candidates below the floor.
//! 3. Its log has reached the floor, and nothing is restricted.
//!
//! After any start, a node refuses the Raft requests of a peer until that peer has said what it
//! remembers. The node can also [`Hold`] a member whose log may name outdated voters.
//! It also refuses a peer that lacks a committed membership: see the module `lineage`.

mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_bytes::{GroupId, Location, MemberId, NodeId};
use leveret_storage::Journal;
use leveret_storage::disk::Disk;
use litemap::LiteMap;
use openraft::rt::AsyncRuntime;
use parking_lot::RwLock;

use super::lineage::{Lineage, Position};
use super::message::{Mark, Report, Status};
use super::progress::Progress;
use super::table::{Action, Finding, Log, Member, Peer, decide};
use crate::METADATA_GROUP;
use crate::ids::{Boot, DiskId};
use crate::raft::codec::Malformed;
use crate::raft::group::RaftGroup;
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::{LeaderId, LogId, Membership, Term, Vote, generation_of, node_of};

/// A member of a group. A recreated group has new members, which recover separately.
type Key = (GroupId, MemberId);

/// The state of a recovering member that has adopted its peers' vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Floor {
    At(Option<LogId>),
    Reached,
}

/// A restriction of a member whose voters the current metadata have not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// The member neither votes nor starts elections, and its recovery does not advance.
    Votes,
    /// The member starts no elections.
    Elections,
}

#[derive(Default)]
struct State {
    /// A peer remembers more of this node than its disk has.
    is_older_copy: bool,
    holds: LiteMap<Key, Hold>,
    progress: Progress,
    /// The content of the file, once this process has written it.
    saved: Option<Progress>,
    /// The number of recoveries that this process has finished.
    finished: u64,
    /// That number for the content of the file.
    saved_finished: u64,
    /// The peers that have said what they remember of this node.
    status_received: BTreeSet<NodeId>,
    /// The last mark that each peer has received.
    sent_marks: BTreeMap<NodeId, Mark>,
    reports: LiteMap<NodeId, Vec<Report>>,
    floors: LiteMap<Key, Floor>,
    /// The end of the journal when all groups had reached their floors.
    caught_up_at: Option<Location>,
    lineage: Lineage,
    /// This node was outdated, and has no report yet from a current peer that is not recovering.
    /// The logs of the others may end before the members changed, and so name too few voters.
    lacks_whole_report: bool,
}

impl State {
    fn has_unsaved_finish(&self) -> bool {
        self.saved_finished < self.finished
    }

    /// Whether the file says that the node is recovering, and no write in flight can undo that.
    fn is_recovery_saved(&self) -> bool {
        self.saved.as_ref().is_some_and(|saved| saved.is_recovering) && !self.has_unsaved_finish()
    }

    fn action(&self, key: Key, peer: Peer, is_confirmed: bool) -> Action {
        let log = match self.floors.get(&key) {
            _ if !self.progress.is_recovering => Log::Whole,
            None => Log::AwaitsReports,
            Some(Floor::At(_)) => Log::BelowFloor,
            Some(Floor::Reached) => Log::Whole,
        };
        decide(Finding::Member(Member {
            peer,
            log,
            hold: self.holds.get(&key).copied(),
            is_confirmed,
        }))
    }
}

/// This node's knowledge of whether its disk has all that it acknowledged.
pub struct Standing {
    node: NodeId,
    boot: Boot,
    /// The node has a record of an earlier boot, so its peers may remember more than its disk has.
    awaits_peers: bool,
    /// The node has run before, even if it has no record of a boot. Its disk may be a copy from a
    /// release that kept none. The requests of a peer are then refused until its status arrives.
    has_run: bool,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    state: RwLock<State>,
}

/// Changes of a [`Standing`] that are not on disk yet.
pub struct Unsaved(Arc<Standing>, Progress, u64);

impl Unsaved {
    /// Writes the changes durably. Blocks. Call it for one value at a time.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(self) -> io::Result<()> {
        let Unsaved(standing, progress, finished) = self;
        progress.write(&*standing.disk, &standing.dir)?;
        let mut state = standing.state.write();
        state.saved = Some(progress);
        state.saved_finished = finished;
        Ok(())
    }
}

impl Report {
    /// The current report of a member.
    pub fn of<R: AsyncRuntime, M: ReplicatedState>(raft: &RaftGroup<R, M>) -> Report {
        let (vote, last) = raft.log().with_index(|log| (log.vote(), log.last()));
        let leader_id = LeaderId {
            term: Term(0),
            voted_for: MemberId(0),
        };
        Report {
            group: raft.group(),
            generation: generation_of(raft.member()),
            vote: vote.unwrap_or(Vote {
                leader_id,
                committed: false,
            }),
            last,
            membership: raft.membership(),
        }
    }

    /// Whether this log is of the same generation as `other`, and more recent.
    pub fn is_ahead_of(&self, other: &Report) -> bool {
        self.generation == other.generation && self.last > other.last
    }
}

/// Orders votes by term, and a leader's before a candidate's.
pub(super) fn vote_rank(vote: &Vote) -> (u64, bool) {
    (vote.leader_id.term.0, vote.committed)
}

/// The vote and the floor that a recovering member must adopt, once enough peers have reported.
///
/// Enough are all other voters. Enough are also the latest leader and so many other voters that
/// every majority with this node includes one of them. `peers` stands in for the voters while no
/// report names any.
pub(super) fn demand(
    node: NodeId,
    own: &Report,
    reports: &LiteMap<NodeId, Vec<Report>>,
    peers: &[NodeId],
) -> Option<(Vote, Option<LogId>)> {
    let mut answered = BTreeSet::new();
    let mut current = vec![(node, own)];
    for (peer, reports) in reports {
        let Some(report) = reports.iter().find(|report| report.group == own.group) else {
            continue;
        };
        if report.generation > own.generation {
            return None;
        }
        answered.insert(*peer);
        current.extend((report.generation == own.generation).then_some((*peer, report)));
    }
    let vote = current.iter().map(|(_, r)| r.vote).max_by_key(vote_rank)?;
    let (_, latest) = current.iter().max_by_key(|(_, report)| report.last)?;
    let has_leader = vote.committed && answered.contains(&node_of(vote.leader_id.voted_for));
    let is_enough = |voters: &BTreeSet<MemberId>| {
        let others = voters.iter().map(|id| node_of(*id));
        let missing = others.filter(|other| *other != node && !answered.contains(other));
        // A majority with this node has `len / 2` other voters.
        match missing.count() {
            0 => true,
            missing => has_leader && missing < voters.len() / 2,
        }
    };
    let is_enough = match latest.membership.get_joint_config().as_slice() {
        [] => peers.iter().all(|peer| answered.contains(peer)),
        configs => configs.iter().all(is_enough),
    };
    is_enough.then(|| (vote, floor_of(node, latest, &current)))
}

/// The highest log id that may be committed with the help of `node`. `latest` has the most recent of
/// the `logs`.
///
/// An entry that only a learner has is uncommitted, unless `node` could commit alone or a majority
/// has lost it. No candidate would pass a floor at that entry.
fn floor_of(node: NodeId, latest: &Report, logs: &[(NodeId, &Report)]) -> Option<LogId> {
    let configs = latest.membership.get_joint_config();
    let is_sole_voter = |voters: &BTreeSet<MemberId>| voters.iter().all(|id| node_of(*id) == node);
    if configs.is_empty() || configs.iter().any(is_sole_voter) {
        return latest.last;
    }
    let counted = logs.iter().filter(|(holder, report)| {
        // A leader that has removed itself can still commit.
        let leads = report.vote.committed && node_of(report.vote.leader_id.voted_for) == *holder;
        leads || configs.iter().flatten().any(|id| node_of(*id) == *holder)
    });
    counted.filter_map(|(_, report)| report.last).max()
}

impl Standing {
    /// Reads the file `progress` in the cluster folder `dir`. `journal_end` is where this start
    /// found the journal to end. `has_run` says that it found the metadata group, and
    /// `has_all_groups` that it found every group.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        (node, disk_id, boot): (NodeId, u64, u64),
        journal_end: Location,
        has_run: bool,
        has_all_groups: bool,
    ) -> Arc<Standing> {
        let (disk_id, boot) = (DiskId(disk_id), Boot(boot));
        let mut progress = Progress::read(&*disk, dir, disk_id);
        // A boot is recorded only after all groups have a checkpoint.
        let awaits_peers = progress.has_boots();
        progress.is_recovering |= awaits_peers && !has_all_groups;
        progress.end_boot(journal_end);
        progress.begin_boot(boot);
        Arc::new(Standing {
            node,
            boot,
            awaits_peers,
            has_run: has_run || awaits_peers,
            disk,
            dir: dir.to_path_buf(),
            state: RwLock::new(State {
                progress,
                ..State::default()
            }),
        })
    }

    /// Whether this node may lack entries or votes that it acknowledged.
    pub fn is_recovering(&self) -> bool {
        self.state.read().progress.is_recovering
    }

    /// Whether this node is recovering, or would be after a restart because the end of its
    /// recovery is not on disk yet.
    pub fn would_restart_recovering(&self) -> bool {
        let state = self.state.read();
        state.progress.is_recovering || state.has_unsaved_finish()
    }

    /// Whether this node is recovering because a peer remembers more than its disk has.
    pub fn is_older_copy(&self) -> bool {
        self.state.read().is_older_copy
    }

    /// Whether this node is recovering from damage that may have destroyed a group's last entries.
    pub fn has_unknown_tail(&self, group: GroupId) -> bool {
        self.state.read().progress.unknown_tails.contains(&group)
    }

    /// Restricts a member of a group, or releases it. Call [`Standing::review`] afterwards.
    pub fn set_hold(&self, key: (GroupId, MemberId), hold: Option<Hold>) {
        let holds = &mut self.state.write().holds;
        match hold {
            Some(hold) => holds.insert(key, hold),
            None => holds.remove(&key),
        };
    }

    /// The members that have a [`Hold`].
    pub fn held(&self) -> Vec<(GroupId, MemberId)> {
        self.state.read().holds.keys().copied().collect()
    }

    pub(crate) fn hold(&self, key: Key) -> Option<Hold> {
        self.state.read().holds.get(&key).copied()
    }

    /// The nodes that vote in a group, according to each peer that has reported during this recovery.
    /// `to_node` maps a member id to its node.
    pub fn reported_voters(
        &self,
        group: GroupId,
        to_node: impl Fn(MemberId) -> NodeId,
    ) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
        let state = self.state.read();
        let reported = state.reports.iter().filter_map(|(peer, reports)| {
            let report = reports.iter().find(|report| report.group == group)?;
            Some((*peer, report.membership.voter_ids().map(&to_node).collect()))
        });
        reported.collect()
    }

    /// The peer that has reported the most recent log of a group, if that is more recent than `own`.
    pub fn peer_ahead_of(&self, own: &Report) -> Option<NodeId> {
        let state = self.state.read();
        let ahead = state.reports.iter().filter_map(|(peer, reports)| {
            let report = reports.iter().find(|report| report.group == own.group)?;
            report.is_ahead_of(own).then_some((report.last, *peer))
        });
        ahead.max().map(|(_, peer)| peer)
    }

    /// Makes this node recovering, because it lacks a log that it had. Returns whether that is on
    /// disk; the member may start again only then.
    pub fn require_recovery(&self) -> bool {
        let mut state = self.state.write();
        state.progress.is_recovering = true;
        state.caught_up_at = None;
        state.is_recovery_saved()
    }

    /// Whether this node once made durable what its disk does not have, according to a peer's `mark`.
    pub(super) fn contradicts(&self, mark: &Mark, journal: &Journal) -> bool {
        self.state
            .read()
            .progress
            .contradicts(mark, journal.durable())
    }

    /// Whether `peer` has said what it remembers of this node.
    pub fn has_heard(&self, peer: NodeId) -> bool {
        self.state.read().status_received.contains(&peer)
    }

    /// The changes that must be written. Call only after all groups have started.
    pub fn unsaved(self: &Arc<Self>) -> Option<Unsaved> {
        let state = self.state.read();
        let is_saved = state.saved.as_ref() == Some(&state.progress) && !state.has_unsaved_finish();
        (!is_saved).then(|| Unsaved(Arc::clone(self), state.progress.clone(), state.finished))
    }

    /// The mark to send to `peer`. It replaces what the peer remembers, so there is none until the
    /// peer has sent its status and the consequences are on disk.
    fn mark_for(&self, state: &State, peer: NodeId, durable: Location) -> Option<Mark> {
        if state.is_older_copy && !state.holds.is_empty() {
            // After a restart, the old mark must show again that the held members have gone back.
            return None;
        }
        let is_recorded = if state.progress.is_recovering {
            state.is_recovery_saved()
        } else {
            state.saved.is_some()
        };
        (is_recorded && state.status_received.contains(&peer)).then_some(Mark {
            disk: state.progress.disk,
            boot: self.boot,
            durable,
        })
    }

    fn status_for(&self, state: &State, peer: NodeId, journal: &Journal) -> Status {
        Status {
            witnessed: state.progress.marks.get(&peer).copied(),
            own: self.mark_for(state, peer, journal.durable()),
            wants_reports: state.progress.is_recovering,
            reports: Vec::new(),
            position: state.exchanges_positions().then(|| Position {
                logged: state.lineage.logged,
                applied: state.progress.applied.clone(),
            }),
        }
    }

    fn record_status(state: &mut State, peer: NodeId, status: &Status, journal: &Journal) {
        let progress = &mut state.progress;
        let is_lost = |mark: &Mark| progress.contradicts(mark, journal.durable());
        state.is_older_copy |= status.witnessed.as_ref().is_some_and(is_lost);
        progress.is_recovering |= state.is_older_copy;
        if let Some(mark) = status.own {
            progress.witness(peer, mark);
        }
        state.status_received.insert(peer);
        let position = status.position.clone().map(|position| (peer, position));
        state.lineage.peers.extend(position);
        match status.witnessed {
            Some(mark) => state.sent_marks.insert(peer, mark),
            None => state.sent_marks.remove(&peer),
        };
    }

    /// The request to send to `peer`, unless there is nothing to tell or to learn.
    pub fn request(&self, peer: NodeId, journal: &Journal) -> Option<Vec<u8>> {
        let state = self.state.read();
        let status = self.status_for(&state, peer, journal);
        let is_news = status.own.is_some() && status.own.as_ref() != state.sent_marks.get(&peer);
        let is_awaited = !state.status_received.contains(&peer) || state.refuses(self.node, peer);
        (is_news || status.wants_reports || is_awaited).then(|| status.encode())
    }

    /// Answers a peer's request. `reports` returns one for each group that runs.
    ///
    /// # Errors
    /// The request is malformed.
    pub fn answer(
        &self,
        peer: NodeId,
        request: &[u8],
        journal: &Journal,
        reports: impl FnOnce() -> Vec<Report>,
    ) -> Result<Vec<u8>, Malformed> {
        let request = Status::decode(request)?;
        let reports = request.wants_reports.then(reports).unwrap_or_default();
        let mut state = self.state.write();
        Standing::record_status(&mut state, peer, &request, journal);
        let status = self.status_for(&state, peer, journal);
        Ok(Status { reports, ..status }.encode())
    }

    /// Takes a peer's answer to [`Standing::request`].
    ///
    /// # Errors
    /// The answer is malformed.
    pub fn answered(
        &self,
        peer: NodeId,
        answer: &[u8],
        journal: &Journal,
    ) -> Result<(), Malformed> {
        let mut answer = Status::decode(answer)?;
        let mut state = self.state.write();
        Standing::record_status(&mut state, peer, &answer, journal);
        if state.progress.is_recovering && !answer.reports.is_empty() {
            if state.lineage.is_peer_outdated(peer) {
                // The peer may have forked. Its term counts, so that the metadata group can elect
                // a leader. The other groups wait until that leader has reached the peer.
                answer
                    .reports
                    .retain(|report| report.group == METADATA_GROUP);
                for report in &mut answer.reports {
                    report.vote.committed = false;
                    (report.last, report.membership) = (None, Membership::default());
                }
            } else if !answer.wants_reports {
                state.lacks_whole_report = false;
            }
            state.reports.insert(peer, answer.reports);
        }
        Ok(())
    }

    /// Moves a group's member towards voting, and allows or forbids its elections. Call after each
    /// exchange with a peer. `peers` lists the other members of the cluster.
    pub async fn review<R: AsyncRuntime, M: ReplicatedState>(
        &self,
        raft: &RaftGroup<R, M>,
        peers: &[NodeId],
    ) {
        let key = (raft.group(), raft.member());
        if self.is_restricted(key) && self.hold(key) != Some(Hold::Votes) {
            raft.allow_elections(false);
            let own = Report::of(raft);
            let (demanded, mut floor) = {
                let state = self.state.read();
                let has_all = peers.iter().all(|peer| state.reports.contains_key(peer));
                let demanded = demand(self.node, &own, &state.reports, peers)
                    .filter(|_| has_all || !state.lacks_whole_report);
                (demanded, state.floors.get(&key).copied())
            };
            match (demanded, floor) {
                // Each floor is safe. The lower one is reached even while the log grows.
                (Some((_, new)), Some(Floor::At(old))) => floor = Some(Floor::At(old.min(new))),
                (Some((vote, new)), None) => {
                    floor = raft.adopt_vote(vote).await.then_some(Floor::At(new));
                }
                _ => {}
            }
            if matches!(floor, Some(Floor::At(floor)) if own.last >= floor) {
                floor = Some(Floor::Reached);
            }
            let floor = floor.map(|floor| (key, floor));
            self.state.write().floors.extend(floor);
        }
        raft.allow_elections(raft.may_campaign());
    }

    /// Ends the recovery once all of `members`, one for each group, have durably reached their
    /// floors. Returns `true` when it does so.
    pub fn finish_recovery(&self, members: &[(GroupId, MemberId)], journal: &Journal) -> bool {
        if !self.is_recovering() || members.iter().any(|key| self.is_restricted(*key)) {
            return false;
        }
        let mut state = self.state.write();
        let end = *state.caught_up_at.get_or_insert_with(|| journal.end());
        if journal.durable() < end {
            journal.request_sync();
            return false;
        }
        state.progress.is_recovering = false;
        state.finished += 1;
        state.progress.unknown_tails.clear();
        state.is_older_copy = false;
        // This recovery covers all that earlier boots lost, whichever peer remembers it.
        state.progress.keep_boots(1);
        state.caught_up_at = None;
        state.floors.clear();
        state.reports.clear();
        true
    }

    /// Whether a member has yet to reach its floor.
    pub(crate) fn is_restricted(&self, key: Key) -> bool {
        let state = self.state.read();
        state.progress.is_recovering && state.floors.get(&key) != Some(&Floor::Reached)
    }

    /// Whether a member may process a request from `sender`. For a request for a vote,
    /// `candidate_last` is the candidate's last log id.
    pub(crate) fn admits(
        &self,
        key: Key,
        sender: MemberId,
        candidate_last: Option<Option<LogId>>,
    ) -> bool {
        let (sender, mut state) = (node_of(sender), self.state.read());
        let mut is_unheard = !state.status_received.contains(&sender);
        if is_unheard {
            drop(state);
            is_unheard = self.has_run;
            state = self.state.read();
        }
        let peer = if is_unheard {
            Peer::Unheard
        } else if state.refuses(self.node, sender) {
            Peer::Outdated
        } else {
            Peer::Trusted
        };
        match (state.action(key, peer, false), candidate_last) {
            (Action::Refuse, _) | (Action::Follow, Some(_)) => false,
            (Action::VoteAboveFloor, Some(last)) => {
                matches!(state.floors.get(&key), Some(Floor::At(floor)) if last >= *floor)
            }
            _ => true,
        }
    }

    /// Whether a member with this membership may start an election.
    pub(crate) fn may_campaign(&self, key: Key, membership: &Membership) -> bool {
        let mut configs = membership.get_joint_config().iter();
        let is_confirmed =
            configs.all(|voters| self.has_status_from_majority(voters)) && !self.is_outdated();
        self.state.read().action(key, Peer::Trusted, is_confirmed) == Action::Campaign
    }

    /// Whether this node has the status of a majority of `voters`, counting itself.
    pub(crate) fn has_status_from_majority(&self, voters: &BTreeSet<MemberId>) -> bool {
        let state = self.state.read();
        let nodes = voters.iter().map(|id| node_of(*id));
        let status_received =
            nodes.filter(|node| *node == self.node || state.status_received.contains(node));
        !self.awaits_peers || status_received.count() * 2 > voters.len()
    }
}
