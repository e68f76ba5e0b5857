//! Keeps slow disks, slow links and busy nodes from causing elections.
//!
//! openraft's timers are fixed, but they only start a pre-vote, which needs a majority. A member
//! therefore lengthens the election timeout by refusing pre-votes: while its leader or candidate is
//! reachable, and has been out of touch for less than the measurements explain. A refused pre-vote
//! changes no state, so this module cannot affect safety.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use openraft::Raft;
use openraft::errors::Fatal;
use openraft::rt::{AsyncRuntime, Instant, Watch, WatchReceiver};
use parking_lot::Mutex;

use crate::pace::{TimingSource, Timings};
use crate::raft::state_machine::{ReplicatedState, StateMachine};
use crate::raft::types::{LeaderId, Term, Types, Vote, node_of};

use super::quiet::Quiet;
use super::{RaftGroup, Role};

/// Interval at which a leader checks whether a majority answers it.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// From this round trip on, a leader renews its waiting heartbeat at every check.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(75);

/// One member's view of the elections of its group.
pub(super) struct Elections<I> {
    source: OnceLock<TimingSource>,
    /// When the member started. The vote that it loaded then shows no living leader.
    started: I,
    state: Mutex<State<I>>,
    pub(super) quiet: Quiet<I>,
}

struct State<I> {
    /// The first candidate of the latest term that this member backed or was asked to vote for.
    candidate: Option<(LeaderId, I)>,
    /// The vote of a leader that has exited or has transferred its leadership.
    ended: Option<Vote>,
}

impl<I: Instant> Elections<I> {
    pub(super) fn new(lease: Duration, may_elect: bool) -> Self {
        Elections {
            source: OnceLock::new(),
            started: I::now(),
            quiet: Quiet::new(lease, may_elect),
            state: Mutex::new(State {
                candidate: None,
                ended: None,
            }),
        }
    }

    /// The current measurements; empty if the group has no source.
    pub(super) fn timings(&self) -> Timings {
        self.source.get().map(|read| read()).unwrap_or_default()
    }

    /// Records that the leader with this vote has exited or is transferring its leadership.
    pub(super) fn leadership_ended(&self, vote: Vote) {
        let ended = &mut self.state.lock().ended;
        if ended.is_none_or(|known| known.leader_id.term <= vote.leader_id.term) {
            *ended = Some(vote);
        }
    }

    /// The vote of the latest leader that has exited or is transferring its leadership.
    pub(super) fn ended(&self) -> Option<Vote> {
        self.state.lock().ended
    }

    /// Whether the extended lease of a quiet group forbids elections.
    pub(super) fn is_lease_extended(&self) -> bool {
        self.quiet.is_bound(self.ended())
    }

    /// Records a candidate. Only the first of a term counts, so that retries delay nobody.
    pub(super) fn note_candidate(&self, candidate: LeaderId) {
        self.state.lock().note_candidate(candidate, I::now());
    }

    /// Decides whether a pre-vote that openraft would grant is granted. `vote` is this member's,
    /// and `last_contact` the last sign of life of that leader or candidate.
    fn admits(&self, candidate: LeaderId, vote: Vote, last_contact: Option<I>, now: I) -> bool {
        let timings = self.timings();
        let is_awaited = |leader: LeaderId, since: I, allowance: Duration| {
            timings.nodes.contains_key(&node_of(leader.voted_for))
                && now.saturating_duration_since(since) < allowance
        };
        let allowance = if vote.committed {
            timings.leader_allowance()
        } else {
            timings.allowance()
        };
        let mut state = self.state.lock();
        let last_contact =
            last_contact.filter(|at| *at > self.started && state.ended != Some(vote));
        // The vote covers a candidate from the moment at which this member has stored it.
        let rival = state
            .candidate
            .filter(|(known, _)| *known != candidate && known.term > vote.leader_id.term);
        if last_contact.is_some_and(|at| is_awaited(vote.leader_id, at, allowance))
            || rival.is_some_and(|(known, at)| is_awaited(known, at, timings.allowance()))
        {
            return false;
        }
        state.note_candidate(candidate, now);
        true
    }
}

impl<I> State<I> {
    fn note_candidate(&mut self, candidate: LeaderId, now: I) {
        let known = self.candidate.as_ref();
        if known.is_none_or(|(known, _)| known.term < candidate.term) {
            self.candidate = Some((candidate, now));
        }
    }
}

/// Whether a pre-vote for `candidate`, which openraft would grant, is granted.
pub(super) async fn admits<R: AsyncRuntime, M: ReplicatedState>(
    elections: &Elections<R::Instant>,
    raft: &Raft<Types<R>, StateMachine<R, M>>,
    candidate: LeaderId,
) -> Result<bool, Fatal<Types<R>>> {
    let read = raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified()));
    let (vote, last_contact) = read.await?;
    // A leader's sign of life is the last reply of a majority.
    let acked = raft.data_metrics().borrow_watched().last_quorum_acked;
    let last_contact = last_contact.max(acked.map(|acked| *acked));
    let last_contact = last_contact.max(elections.quiet.extended_at(vote));
    Ok(elections.admits(candidate, vote, last_contact, R::Instant::now()))
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// Makes the group's timeouts follow these measurements. Only the first call counts.
    pub(crate) fn follow_timings(&self, source: TimingSource) {
        let _ = self.elections.source.set(source);
    }
}

/// Whether a leader that no majority has answered for `age` withholds its heartbeats
/// (*CheckQuorum*).
///
/// Its heartbeats would renew the leases of the followers that it still reaches, whose votes the
/// others need. It alternates between silence and probing, because the majority may return.
fn withholds_heartbeats(age: Duration, lease: Duration, timings: &Timings) -> bool {
    let Some(overdue) = age.checked_sub(lease + timings.leader_allowance()) else {
        return false;
    };
    let period = lease * 2 + timings.allowance();
    (overdue.as_millis() / period.as_millis().max(1)).is_multiple_of(2)
}

/// Switches openraft's heartbeats. Each use of the switch wakes the group's task, so it is read first.
fn allow_heartbeats<R: AsyncRuntime, M: ReplicatedState>(
    raft: &Raft<Types<R>, StateMachine<R, M>>,
    allowed: bool,
) {
    let switches = raft.runtime_config();
    if switches.is_heartbeat_enabled() != allowed {
        switches.heartbeat(allowed);
    }
}

/// Adapts the heartbeats of a group while this member leads it. Ends with the group.
pub(super) async fn pace_heartbeats<R: AsyncRuntime, M: ReplicatedState>(
    group: Weak<RaftGroup<R, M>>,
    mut roles: <R::Watch as Watch>::Receiver<Role>,
) {
    let mut elected = (Term(0), R::Instant::now());
    let mut was_quiet = false;
    loop {
        let role = *roles.borrow_and_update();
        let Some(group) = group.upgrade().filter(|_| role != Role::Stopped) else {
            return;
        };
        group.review_extension();
        let (Role::Elected { term } | Role::Leading { term, .. }) = role else {
            allow_heartbeats(&group.raft, true);
            drop(group);
            match roles.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        };
        if elected.0 != term {
            elected = (term, R::Instant::now());
        }
        if group.is_quiet() {
            was_quiet = true;
            let elections = Arc::clone(&group.elections);
            drop(group);
            match R::select2(roles.changed(), elections.quiet.woken.notified()).await {
                openraft::rt::Select2::First(Err(_)) => return,
                _ => continue,
            }
        }
        let age = group.reply_age().unwrap_or_else(|| elected.1.elapsed());
        let lease = Duration::from_millis(group.config.timing.election_max_ms);
        let timings = group.elections.timings();
        let sends = !withholds_heartbeats(age, lease, &timings);
        let raft = group.raft.clone();
        drop(group);
        allow_heartbeats(&raft, sends);
        // A follower has one heartbeat in flight. The next one counts from when it was made, not
        // sent, so a stale one would shorten the leader lease.
        let renews = sends && timings.majority_round_trip() >= SLOW_ROUND_TRIP;
        let has_woken = std::mem::take(&mut was_quiet) && sends;
        if (renews || has_woken) && raft.trigger().heartbeat().await.is_err() {
            return;
        }
        drop(raft);
        if renews {
            R::sleep(CHECK_INTERVAL).await
        } else {
            R::sleep_until(R::Instant::now() + CHECK_INTERVAL).await
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use leveret_bytes::NodeId;

    use super::*;
    use crate::pace::NodeTiming;
    use crate::raft::types::Term;
    use crate::raft::types::member_id;

    type Clock = std::time::Instant;

    fn timings(reachable: &[u64], sync_ms: u64, is_busy: bool) -> Timings {
        let node = NodeTiming {
            sync: Duration::from_millis(sync_ms),
            is_busy,
            ..NodeTiming::default()
        };
        let nodes = reachable.iter().map(|id| (NodeId(*id), node)).collect();
        Timings { nodes, members: 3 }
    }

    fn member(timings: Timings) -> Elections<Clock> {
        let elections = Elections::new(Duration::ZERO, true);
        let _ = elections.source.set(Arc::new(move || timings.clone()));
        elections
    }

    fn leader() -> Vote {
        Vote::new_committed(Term(1), member_id(NodeId(1), 0))
    }

    /// Asks for a pre-vote for `node` in `term`, `ms` after the leader's last message.
    fn asks(elections: &Elections<Clock>, term: Term, node: NodeId, ms: u64) -> bool {
        let last_contact = elections.started + Duration::from_millis(1);
        let candidate = Vote::new(term, member_id(node, 0)).leader_id;
        let now = last_contact + Duration::from_millis(ms);
        elections.admits(candidate, leader(), Some(last_contact), now)
    }

    #[test]
    fn busy_leader_keeps_its_term_until_it_is_stuck_or_unreachable() {
        let busy = || member(timings(&[1, 2, 3], 1, true));
        assert!(!asks(&busy(), Term(2), NodeId(2), 9999));
        assert!(asks(&busy(), Term(2), NodeId(2), 10_000));
        assert!(asks(
            &member(timings(&[2, 3], 1, true)),
            Term(2),
            NodeId(2),
            900
        ));
        assert!(asks(
            &member(timings(&[1, 2, 3], 1, false)),
            Term(2),
            NodeId(2),
            900
        ));
        let transferred = busy();
        transferred.leadership_ended(leader());
        assert!(asks(&transferred, Term(2), NodeId(2), 0));
    }

    #[test]
    fn first_candidate_of_a_term_gets_time_for_its_syncs_once() {
        let slow = member(timings(&[2, 3], 1000, false));
        assert!(asks(&slow, Term(2), NodeId(2), 0));
        assert!(!asks(&slow, Term(2), NodeId(3), 100));
        assert!(!asks(&slow, Term(3), NodeId(2), 2000));
        assert!(asks(&slow, Term(2), NodeId(2), 4000));
        assert!(asks(&slow, Term(2), NodeId(3), 5000));
        let fast = member(timings(&[2, 3], 1, true));
        assert!(asks(&fast, Term(2), NodeId(2), 0) && asks(&fast, Term(2), NodeId(3), 0));
    }

    #[test]
    fn leader_without_majority_alternates_between_silence_and_probing() {
        let lease = Duration::from_millis(800);
        let quiet = |ms, is_busy| {
            let age = Duration::from_millis(ms);
            withholds_heartbeats(age, lease, &timings(&[1, 2], 1, is_busy))
        };
        let seen = [799, 800, 2399, 2400, 4000].map(|ms| quiet(ms, false));
        assert_eq!(seen, [false, true, true, false, true]);
        assert_eq!([quiet(800, true), quiet(10_800, true)], [false, true]);
    }
}
