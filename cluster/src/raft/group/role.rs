//! Leadership state, failover elections and leadership transfer.

use std::collections::BTreeSet;
use std::time::Duration;

use leveret_bytes::{MemberId, NodeId};
use openraft::ServerState;
use openraft::raft::{TransferLeaderRequest, VoteProgress};
use openraft::rt::{AsyncRuntime, Select2, Watch, WatchReceiver, WatchSender};

use crate::peers::PeerState;
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::{LogId, Term, Types, Vote, node_of, rank};

use super::{GroupError, RaftGroup, stopped};

/// This member's view of the group's leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// No leader is known.
    NoLeader {
        /// The highest term that was seen.
        term: Term,
    },
    /// Another member leads.
    Following {
        /// Its term.
        term: Term,
        /// The leader's member id.
        leader: MemberId,
    },
    /// This member was elected; what was committed before may not all be applied yet.
    Elected {
        /// Its term.
        term: Term,
    },
    /// This member leads: its first own entry, and so everything committed before, is applied.
    Leading {
        /// Its term.
        term: Term,
        /// Index of its first own entry.
        since: u64,
    },
    /// The group has stopped.
    Stopped,
}

/// This member's slot in a failover election; see [`RaftGroup::replace_leader`].
struct Turn {
    /// The failed leader's term.
    term: Term,
    place: u32,
    /// The delay before starting an election, or `None` if this member is not eligible.
    at: Option<Duration>,
    seen: Vote,
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// This member's current role.
    pub fn role(&self) -> Role {
        *self.role.borrow_watched()
    }

    /// Watches the role. A receiver can miss a brief change, but can detect it by the term.
    pub fn watch_role(&self) -> <R::Watch as Watch>::Receiver<Role> {
        self.role.clone()
    }

    /// Reports that `node` is lost. `alive` has the nodes known to be running, including this one.
    /// If `node` was the leader, the surviving voters start staggered elections until one wins.
    ///
    /// If the `state` of `node` is [`PeerState::Gone`], its process has exited, and its lease is
    /// revoked locally. If it is [`PeerState::Silent`], the node has been unreachable for longer
    /// than a lease but may still run. No member then campaigns or votes before its lease expires.
    /// The regular timers would start elections later, and sometimes two at once.
    ///
    /// Call this on every surviving node. It returns once there is a new leader, or after
    /// [`super::Timing::election_max_ms`] plus four round trips. The regular election timers then
    /// take over. Once the node `is_back`, an election that has begun is completed, and the node
    /// keeps any leadership that it gets afterwards.
    ///
    /// A wrong report costs an election at worst: a vote needs a majority and an up-to-date log.
    ///
    /// # Errors
    /// The group has stopped.
    pub async fn replace_leader(
        &self,
        node: NodeId,
        state: PeerState,
        alive: &BTreeSet<NodeId>,
        is_back: impl Fn() -> bool,
    ) -> Result<(), GroupError> {
        // A candidate needs one round trip for the pre-vote and one for the vote.
        let travel = self.elections.timings().bounded_round_trip() * 2;
        let step = Duration::from_millis(self.config.timing.candidate_step_ms) + travel;
        let tick = self.config.timing.candidate_tick();
        let limit = Duration::from_millis(self.config.timing.election_max_ms) + travel * 2;
        // A member with a more recent log than an earlier candidate skips its delay.
        let mut ahead = self.ahead.lock().subscribe();
        let mut waited = Duration::ZERO;
        let mut turn: Option<Turn> = None;
        let mut is_first_pass = true;
        while waited < limit {
            let (vote, leads) = {
                let metrics = self.raft.server_metrics();
                let metrics = metrics.borrow_watched();
                (metrics.vote, metrics.current_leader)
            };
            let leader = vote.leader_id;
            let (led, term) = (
                vote.committed && node_of(leader.voted_for) == node,
                leader.term,
            );
            // A node that restarts quickly can be back before its exit is reported.
            let is_new_term = turn.as_ref().is_none_or(|turn| turn.term < term);
            if !std::mem::take(&mut is_first_pass) && led && is_new_term && is_back() {
                return Ok(());
            }
            if led && state == PeerState::Gone {
                // Revoke on every pass, because a late message from the dead node can renew the
                // lease. A simulated transfer to another member ends the local lease and has no
                // other effect.
                let request = TransferLeaderRequest::new(vote, leader.voted_for, None);
                let handed = self.raft.handle_transfer_leader(request).await;
                let _ended = handed.map_err(stopped)?;
                self.elections.leadership_ended(vote);
                self.gone.lock().send_if_different(Some(vote));
            }
            if led && is_new_term {
                let place = self.place(node, term, alive);
                let at = place.map(|place| waited + step * place);
                turn = Some(Turn {
                    term,
                    place: place.unwrap_or(0),
                    at,
                    seen: vote,
                });
            }
            if let Some(turn) = &mut turn {
                if leads.is_some_and(|id| node_of(id) != node) && term > turn.term {
                    return Ok(());
                }
                if vote != turn.seen {
                    // An election is in progress, here or elsewhere. Do not disrupt it.
                    turn.seen = vote;
                    turn.at = turn.at.map(|_| waited + step * (turn.place + 1));
                } else if turn.at.is_some_and(|at| at <= waited)
                    && self.may_campaign()
                    && !self.is_lease_extended()
                {
                    // A pre-vote changes no term, so it is safe to retry. Voters reject it if they
                    // have not yet detected the failure or have a more recent log.
                    self.raft.trigger().elect(true).await.map_err(stopped)?;
                    turn.at = Some(waited + tick * (turn.place + 1));
                }
            }
            let woken = R::select2(ahead.changed(), R::sleep(tick)).await;
            match (woken, &mut turn) {
                (Select2::First(Ok(())), Some(turn)) => {
                    turn.at = turn.at.map(|at| at.min(waited));
                }
                _ => waited += tick,
            }
        }
        Ok(())
    }

    /// This member's position in the order of candidates, if it is eligible.
    fn place(&self, dead: NodeId, term: Term, alive: &BTreeSet<NodeId>) -> Option<u32> {
        let mut candidates: Vec<MemberId> = self
            .membership()
            .voter_ids()
            .filter(|id| node_of(*id) != dead && alive.contains(&node_of(*id)))
            .collect();
        candidates.sort_unstable_by_key(|id| (rank(self.config.group, *id, term), *id));
        let place = candidates.iter().position(|id| *id == self.config.member)?;
        u32::try_from(place).ok()
    }

    /// Starts a leadership transfer to another voter, without waiting for it to complete.
    ///
    /// # Errors
    /// The group has stopped.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), GroupError> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        if vote.leader_id.voted_for == self.config.member {
            self.elections.leadership_ended(vote);
            self.wake();
        }
        let trigger = self.raft.trigger();
        trigger.transfer_leader(to).await.map_err(stopped)
    }

    /// The time since this leader sent the latest request that a majority answered. `None` if it is
    /// not the leader, has no such reply, or has begun a transfer, whose target waits for no lease.
    /// No other leader can exist while this is below the election timeout, unless the followers
    /// have taken this member for exited. It is zero for a sole voter.
    pub fn quorum_age(&self) -> Option<Duration> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        self.reply_age()
            .filter(|_| self.elections.ended() != Some(vote))
    }

    /// As [`Self::quorum_age`], but also during a transfer.
    pub(super) fn reply_age(&self) -> Option<Duration> {
        let leads = matches!(self.role(), Role::Elected { .. } | Role::Leading { .. });
        let own = self.config.member;
        if leads && self.membership().voter_ids().all(|id| id == own) {
            return Some(Duration::ZERO);
        }
        let metrics = self.raft.data_metrics();
        let acked = metrics.borrow_watched().last_quorum_acked?;
        let vote = self.log.with_index(|log| log.vote());
        let vote = vote.filter(|vote| vote.leader_id.voted_for == own);
        let extended = vote.and_then(|vote| self.elections.quiet.extended_at(vote));
        let latest = extended.map_or(*acked, |extended| extended.max(*acked));
        Some(openraft::Instant::elapsed(&latest))
    }
}

type ServerMetrics<R> = openraft::metrics::RaftServerMetrics<Types<R>>;

/// Derives the role from openraft's metrics and publishes each change.
pub(super) async fn watch_role<R: AsyncRuntime>(
    mut metrics: <R::Watch as Watch>::Receiver<ServerMetrics<R>>,
    mut votes: VoteProgress<Types<R>>,
    mut terms: <R::Watch as Watch>::Receiver<Option<LogId>>,
    roles: <R::Watch as Watch>::Sender<Role>,
) {
    loop {
        let (role, vote) = {
            let seen = metrics.borrow_and_update();
            let applied = *terms.borrow_and_update();
            (role_of::<R>(&seen, applied), seen.vote)
        };
        roles.send_if_different(role);
        if role == Role::Stopped {
            return;
        }
        let ended = if matches!(role, Role::Following { .. }) && votes.get() == Some(vote) {
            // A follower's metrics change with every append, but its role only with its vote.
            votes.wait_until(|new| *new != Some(vote)).await.is_err()
        } else {
            let (Select2::First(changed) | Select2::Second(changed)) =
                R::select2(metrics.changed(), terms.changed()).await;
            changed.is_err()
        };
        if ended {
            roles.send_if_different(Role::Stopped);
            return;
        }
    }
}

fn role_of<R: AsyncRuntime>(metrics: &ServerMetrics<R>, applied: Option<LogId>) -> Role {
    let term = metrics.vote.leader_id.term;
    match (metrics.state, metrics.current_leader) {
        (ServerState::Shutdown, _) => Role::Stopped,
        (ServerState::Leader, _) => match applied {
            Some(first) if first.leader_id.term == term => Role::Leading {
                term,
                since: first.index,
            },
            _ => Role::Elected { term },
        },
        (_, Some(leader)) if leader != metrics.id => Role::Following { term, leader },
        _ => Role::NoLeader { term },
    }
}
