//! Quiet groups: an idle group stops its timers and heartbeats, and its node extends its lease.
//!
//! The leader's node offers each member a [`LeaseOffer`] on every beat. A member that accepts it
//! withholds its vote for another lease, exactly as after a heartbeat, but openraft does not run.
//! openraft's own lease then expires, so this module enforces the extended one.
//! `docs/internals/quiet.md` has the safety argument.
//!
//! # Invariants
//! - A follower extends only an unexpired lease that began with a heartbeat which openraft
//!   accepted.
//! - During an extended lease, a member neither votes nor starts an election, unless the leader has
//!   exited or transfers its leadership.
//! - A member extends no lease once it has passed a vote request of a later term to openraft.

use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_bytes::MemberId;
use litemap::LiteMap;
use openraft::rt::{AsyncRuntime, Instant, WatchReceiver};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{BoxFuture, RaftGroup, Role};
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::{LogId, Term, Vote};

/// The beats without a new entry after which a leader makes offers.
const IDLE_BEATS: u32 = 5;
/// A group goes quiet only if all members accept within this time, because waking it takes a round
/// trip.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(50);
/// A quiet leader wakes if a member's latest accepted offer is this old: it has missed a beat.
const OFFER_AGE_MAX: Duration = Duration::from_millis(300);

/// A leader's statement that it still leads, and that its log ends at a committed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseOffer {
    /// The leader's vote.
    pub vote: Vote,
    /// The last entry of its log.
    pub last: LogId,
}

/// One member's extended lease.
pub(super) struct Quiet<I> {
    state: Mutex<State<I>>,
    lease: Duration,
    /// Notified when a quiet member wakes.
    pub(super) woken: Notify,
}

struct State<I> {
    /// openraft's timers are stopped.
    is_quiet: bool,
    /// The node's standing lets this member start elections.
    may_elect: bool,
    /// The leader whose lease is extended, and the start of the extension. That is the arrival of
    /// the offer on a follower, and the sending of an offer that a majority accepted on the leader.
    extended: Option<(Vote, I)>,
    /// The highest term of a vote request that was passed to openraft.
    contested: Term,
    /// On a follower: the offer that it may accept, and the start of the lease to extend.
    expected: Option<(LeaseOffer, I)>,
    /// On the leader: its offer, and the beats for which that has not changed.
    offer: Option<(LeaseOffer, u32)>,
    /// On the leader: when it sent the latest copy of `offer` that each member accepted.
    accepted: LiteMap<MemberId, I>,
    /// On the leader: it has been quiet since its last proposal.
    was_quiet: bool,
}

impl<I: Instant> State<I> {
    fn bound_to(&self, lease: Duration, ended: Option<Vote>) -> Option<Vote> {
        let (vote, since) = self.extended?;
        (since.elapsed() <= lease && ended != Some(vote)).then_some(vote)
    }
}

impl<I: Instant> Quiet<I> {
    pub(super) fn new(lease: Duration, may_elect: bool) -> Self {
        let state = Mutex::new(State {
            is_quiet: false,
            may_elect,
            extended: None,
            contested: Term(0),
            expected: None,
            offer: None,
            accepted: LiteMap::new(),
            was_quiet: false,
        });
        let woken = Notify::new();
        Quiet {
            state,
            lease,
            woken,
        }
    }

    /// Records an accepted heartbeat that committed the last entry that it named.
    pub(super) fn expect(&self, offer: LeaseOffer, received: I) {
        self.state.lock().expected = Some((offer, received));
    }

    /// When the lease of the leader with this vote was last extended.
    pub(super) fn extended_at(&self, vote: Vote) -> Option<I> {
        let (of, since) = self.state.lock().extended?;
        (of == vote).then_some(since)
    }

    /// Whether an extended lease forbids elections. `ended` is the vote of a leader that has exited
    /// or transfers its leadership.
    pub(super) fn is_bound(&self, ended: Option<Vote>) -> bool {
        self.state.lock().bound_to(self.lease, ended).is_some()
    }
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// Whether this member has stopped its timers and heartbeats, because the group is idle.
    pub fn is_quiet(&self) -> bool {
        self.elections.quiet.state.lock().is_quiet
    }

    /// Whether an extended lease forbids this member to start an election.
    pub(crate) fn is_lease_extended(&self) -> bool {
        self.elections.is_lease_extended()
    }

    /// Allows or forbids this member to start elections on its own timer.
    pub(crate) fn allow_elections(&self, allowed: bool) {
        let mut state = self.elections.quiet.state.lock();
        if std::mem::replace(&mut state.may_elect, allowed) != allowed {
            self.raft.runtime_config().elect(allowed && !state.is_quiet);
        }
    }

    fn set_quiet(&self, state: &mut State<R::Instant>, is_quiet: bool) {
        debug_assert!(
            !is_quiet || state.extended.is_some(),
            "group {} stops its timers without an extended leader lease",
            self.config.group
        );
        if std::mem::replace(&mut state.is_quiet, is_quiet) != is_quiet {
            let switches = self.raft.runtime_config();
            switches.tick(!is_quiet);
            switches.elect(!is_quiet && state.may_elect);
            if !is_quiet {
                self.elections.quiet.woken.notify_one();
            }
        }
    }

    /// The offer that matches this member's vote and log, unless that leadership is ending.
    fn matching_offer(&self) -> Option<LeaseOffer> {
        let (vote, last) = self.log.with_index(|log| log.vote().zip(log.last()))?;
        let is_valid = vote.committed && self.elections.ended() != Some(vote);
        (is_valid && !self.is_recovering()).then_some(LeaseOffer { vote, last })
    }

    /// Decides whether a vote request for `term` may reach openraft. The error is the vote of the
    /// leader whose extended lease forbids it.
    pub(super) fn admit_vote(&self, term: Term, is_transfer: bool) -> Result<(), Vote> {
        let (quiet, ended) = (&self.elections.quiet, self.elections.ended());
        let mut state = quiet.state.lock();
        if !is_transfer && let Some(leader) = state.bound_to(quiet.lease, ended) {
            return Err(leader);
        }
        state.contested = state.contested.max(term);
        Ok(())
    }

    /// A follower's answer to an offer.
    pub(super) fn accept_offer(&self, offer: LeaseOffer) -> bool {
        let follows = matches!(self.role(), Role::Following { .. })
            && self.matching_offer() == Some(offer)
            && self.gate().follows(&offer.vote);
        let quiet = &self.elections.quiet;
        let mut state = quiet.state.lock();
        let now = R::Instant::now();
        let continues = state.expected.is_some_and(|(expected, since)| {
            expected == offer && now.saturating_duration_since(since) < quiet.lease
        });
        if !follows || !continues || state.contested > offer.vote.leader_id.term {
            return false;
        }
        state.expected = Some((offer, now));
        state.extended = Some((offer.vote, now));
        self.set_quiet(&mut state, true);
        true
    }

    /// Restarts the timers if the vote has changed, or if the earliest election timeout has passed
    /// without an extension.
    pub(super) fn review_extension(&self) {
        let quiet = &self.elections.quiet;
        let timeout = quiet.lease + Duration::from_millis(self.config.timing.election_min_ms);
        let mut state = quiet.state.lock();
        let vote = self.log.with_index(|log| log.vote());
        state.extended.take_if(|(of, _)| Some(*of) != vote);
        if state.extended.is_none_or(|(_, at)| at.elapsed() > timeout) {
            self.set_quiet(&mut state, false);
        }
    }

    /// Runs on every beat. An idle leader returns its offer, and the members to send it to.
    pub(crate) fn beat(&self) -> Option<(LeaseOffer, Vec<MemberId>)> {
        self.log.release_if_idle();
        self.review_extension();
        let own = self.config.member;
        let offer = matches!(self.role(), Role::Leading { .. })
            .then(|| self.matching_offer())?
            .filter(|offer| offer.vote.leader_id.voted_for == own && self.paused().is_empty());
        // A leader without a majority must not keep the votes of the members that it still reaches.
        let lease = self.elections.quiet.lease;
        let offer = offer.filter(|_| self.quorum_age().is_some_and(|age| age < lease));
        let mut state = self.elections.quiet.state.lock();
        match &mut state.offer {
            Some((known, beats)) if Some(*known) == offer => *beats = beats.saturating_add(1),
            _ => {
                self.withdraw_offer(&mut state);
                state.offer = offer.map(|offer| (offer, 0));
            }
        }
        let (offer, _) = state.offer.filter(|(_, beats)| *beats >= IDLE_BEATS)?;
        let is_missed = |sent: &R::Instant| sent.elapsed() > OFFER_AGE_MAX;
        if state.accepted.values().any(is_missed) {
            self.set_quiet(&mut state, false);
        }
        drop(state);
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.nodes().map(|(id, ())| *id);
        Some((offer, members.filter(|id| *id != own).collect()))
    }

    /// Records a member's answer to the offer that this leader sent at `sent`.
    pub(crate) fn offer_answered(
        &self,
        (offer, sent): (LeaseOffer, R::Instant),
        member: MemberId,
        is_accepted: bool,
    ) {
        let metrics = self.raft.server_metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        let (membership, own) = (stored.membership(), self.config.member);
        // Checked after the membership is read, which is therefore the one at the offer's entry.
        let is_current = self.matching_offer() == Some(offer);
        let mut state = self.elections.quiet.state.lock();
        if state.offer.is_none_or(|(known, _)| known != offer) {
            return;
        }
        let is_contested = state.contested > offer.vote.leader_id.term;
        let [voters] = &membership.get_joint_config()[..] else {
            return self.withdraw_offer(&mut state);
        };
        if !is_current || is_contested || !voters.contains(&own) {
            return self.withdraw_offer(&mut state);
        }
        if !is_accepted {
            state.accepted.remove(&member);
            return self.set_quiet(&mut state, false);
        }
        let latest = state.accepted.entry(member).or_insert(sent);
        *latest = sent.max(*latest);
        let has_accepted = |id: &MemberId| *id == own || state.accepted.get(id) >= Some(&sent);
        let has_majority = voters.iter().filter(|id| has_accepted(id)).count() > voters.len() / 2;
        let has_all = membership.nodes().all(|(id, ())| has_accepted(id));
        if has_majority && state.extended.is_none_or(|(_, since)| since < sent) {
            debug_assert!(
                offer.vote.committed && offer.vote.leader_id.voted_for == own,
                "member {own} extends its leader lease under the vote {}",
                offer.vote
            );
            state.extended = Some((offer.vote, sent));
        }
        let is_idle = self.flight.count.load(Ordering::Acquire) == 0;
        if has_all && is_idle && !state.is_quiet && sent.elapsed() <= ROUND_TRIP_MAX {
            leveret_host::reached("an idle group goes quiet");
            state.was_quiet = true;
            self.set_quiet(&mut state, true);
        }
    }

    /// Makes a leader send heartbeats again. A quiet follower stays quiet.
    fn withdraw_offer(&self, state: &mut State<R::Instant>) {
        state.offer = None;
        state.accepted.clear();
        let is_own = |(vote, _): (Vote, _)| vote.leader_id.voted_for == self.config.member;
        if state.extended.is_none_or(is_own) {
            self.set_quiet(state, false);
        }
    }

    /// Wakes a leader before it proposes. If it has been quiet, the proposal must wait for the
    /// returned future, because openraft refuses proposals until a heartbeat renews its own lease.
    pub(super) fn wake_to_propose(&self) -> Option<BoxFuture<'static, ()>> {
        let mut state = self.elections.quiet.state.lock();
        self.withdraw_offer(&mut state);
        std::mem::take(&mut state.was_quiet).then(|| self.lease_renewal())
    }

    /// Wakes a leader. Returns whether it has been quiet since its last proposal.
    pub(super) fn wake(&self) -> bool {
        let mut state = self.elections.quiet.state.lock();
        self.withdraw_offer(&mut state);
        state.was_quiet
    }

    /// Completes when openraft's lease is fresh or this member does not lead, or after one lease.
    pub(super) fn lease_renewal(&self) -> BoxFuture<'static, ()> {
        leveret_host::reached("a proposal wakes a quiet group");
        let (mut metrics, lease) = (self.raft.data_metrics(), self.elections.quiet.lease);
        let renewed = async move {
            loop {
                let acked = metrics.borrow_and_update().last_quorum_acked;
                if acked.is_none_or(|at| Instant::elapsed(&*at) < lease / 2)
                    || metrics.changed().await.is_err()
                {
                    return;
                }
            }
        };
        Box::pin(async move {
            // Without a majority, openraft refuses the proposal as it does in any other group.
            let _ = R::timeout(lease, renewed).await;
        })
    }
}
