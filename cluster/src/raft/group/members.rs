//! Membership changes, made by a group's leader.
//!
//! Every change of voters goes through a joint configuration, although openraft would make most in
//! one entry. A majority of the old voters therefore has each change, and so the peers of a node
//! that has lost its log can tell it who votes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_bytes::MemberId;
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::{ClientWriteResponse, Precondition};
use openraft::rt::{AsyncRuntime, WatchReceiver};

use crate::raft::reconcile::{self, Present, Step, Wanted};
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::{Body, LogId, Membership, Types};

use super::{GroupError, RaftGroup, stopped};

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// Adds a learner. Returns once the change is committed, without waiting for it to catch up.
    ///
    /// # Errors
    /// This member is not the leader, another change is in progress, or the group has stopped.
    pub async fn add_learner(&self, member: MemberId) -> Result<LogId, GroupError> {
        let _one = openraft::rt::Mutex::lock(&self.changing).await;
        self.wake_for_change().await;
        done(self.raft.add_learner(member, (), false).await)
    }

    /// Promotes a learner to voter.
    ///
    /// # Errors
    /// As [`RaftGroup::add_learner`].
    pub async fn promote(&self, member: MemberId) -> Result<LogId, GroupError> {
        self.change_voters(Some(member), None, false).await
    }

    /// Promotes the learner `new` and removes the voter `old` in one change.
    ///
    /// # Errors
    /// As [`RaftGroup::add_learner`].
    pub async fn replace(&self, old: MemberId, new: MemberId) -> Result<LogId, GroupError> {
        self.change_voters(Some(new), Some(old), false).await
    }

    /// Removes a voter or learner.
    ///
    /// # Errors
    /// As [`RaftGroup::add_learner`].
    pub async fn remove(&self, member: MemberId) -> Result<LogId, GroupError> {
        if self.membership().voter_ids().any(|id| id == member) {
            return self.change_voters(None, Some(member), false).await;
        }
        let _one = openraft::rt::Mutex::lock(&self.changing).await;
        self.wake_for_change().await;
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([member]));
        done(self.raft.change_membership(change, false).await)
    }

    /// Turns a voter into a learner.
    ///
    /// # Errors
    /// As [`RaftGroup::add_learner`].
    pub async fn demote(&self, member: MemberId) -> Result<LogId, GroupError> {
        self.change_voters(None, Some(member), true).await
    }

    /// Completes a joint-consensus change that an earlier leader left unfinished.
    ///
    /// # Errors
    /// As [`RaftGroup::add_learner`].
    pub async fn flatten(&self) -> Result<LogId, GroupError> {
        self.change_voters(None, None, false).await
    }

    /// The committed membership, or `None` while a later change is uncommitted.
    pub fn committed_membership(&self) -> Option<Membership> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        (committed.log_id() == metrics.membership_config.log_id())
            .then(|| committed.membership().clone())
    }

    /// The log indexes of the last membership that is known to be committed, and of the last one.
    /// They are 0 without a membership.
    pub fn membership_indexes(&self) -> (u64, u64) {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        (
            index(metrics.committed_membership_config.log_id()),
            index(metrics.membership_config.log_id()),
        )
    }

    /// The log's last membership with its id, and whether it is known to be committed. Unlike
    /// [`RaftGroup::membership`], this never lags behind the state machine. `None` if the group has
    /// no membership or has stopped.
    pub async fn last_membership(&self) -> Option<(LogId, Membership, bool)> {
        let read = self.raft.with_raft_state(|state| {
            let last = state.membership_state.effective();
            let is_committed = state.membership_state.committed().log_id() == last.log_id();
            Some(((*last.log_id())?, last.membership().clone(), is_committed))
        });
        read.await.ok()?
    }

    /// Whether a member has answered this leader recently.
    fn is_responsive(&self, member: MemberId) -> bool {
        /// Five heartbeats.
        const CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
        if self.is_quiet() {
            // A leader is quiet only while all members answer.
            return true;
        }
        self.has_replied_within(member, CONTACT_TIMEOUT)
    }

    /// Whether a member has answered a request that this leader sent less than `age_max` ago.
    fn has_replied_within(&self, member: MemberId, age_max: Duration) -> bool {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let last_contact = metrics
            .heartbeat
            .as_ref()
            .and_then(|contacts| contacts.get(&member)?.as_ref());
        last_contact.is_some_and(|at| openraft::Instant::elapsed(&**at) < age_max)
    }

    /// Waits for up to one lease until a majority of `voters` has replied recently.
    ///
    /// openraft derives its lease from the new voters as soon as their membership is appended, and
    /// refuses proposals without one. After a quiet period, only some members may have replied.
    async fn await_replies(&self, voters: &BTreeSet<MemberId>) {
        let lease = Duration::from_millis(self.config.timing.election_max_ms);
        let has_replied =
            |id: &&MemberId| **id == self.config.member || self.has_replied_within(**id, lease / 2);
        let mut metrics = self.raft.data_metrics();
        let replied = async {
            loop {
                let leads = metrics.borrow_and_update().heartbeat.is_some();
                if !leads
                    || voters.iter().filter(has_replied).count() * 2 > voters.len()
                    || metrics.changed().await.is_err()
                {
                    return;
                }
            }
        };
        let _ = R::timeout(lease, replied).await;
    }

    /// The leader's next step towards `wanted`. An unresponsive learner is not promoted, and no
    /// voter is removed if the remaining majority would need an unresponsive one.
    pub fn next_step(&self, wanted: &Wanted) -> Step {
        let membership = self.membership();
        let members = membership.nodes().map(|(member, ())| *member);
        let members = members.filter(|member| self.is_responsive(*member));
        // A paused member answers heartbeats, although its lag may be unknown.
        let lag = members.map(|member| (member, self.lag(member).unwrap_or(u64::MAX)));
        reconcile::next(
            &Present {
                me: self.config.member,
                membership: &membership,
                committed: self.committed_membership().is_some(),
                lag: &lag.collect(),
            },
            wanted,
        )
    }

    /// Executes `step`. A membership change is committed when this returns.
    ///
    /// # Errors
    /// As [`RaftGroup::add_learner`].
    pub async fn take_step(&self, step: Step) -> Result<(), GroupError> {
        match step {
            Step::Done | Step::Wait => return Ok(()),
            Step::HandOver(to) => return self.transfer_leader(to).await,
            Step::Flatten => self.flatten().await,
            Step::Add(member) => self.add_learner(member).await,
            Step::Promote(member) => self.promote(member).await,
            Step::Replace(old, new) => self.replace(old, new).await,
            Step::Remove(member) => self.remove(member).await,
        }
        .map(drop)
    }

    async fn wake_for_change(&self) {
        if self.wake() {
            self.lease_renewal().await;
        }
    }

    /// Adds a learner to the latest set of voters, and removes a voter from it. The members that
    /// lose their vote leave the group, unless they `stay` as learners.
    async fn change_voters(
        &self,
        added: Option<MemberId>,
        removed: Option<MemberId>,
        stay: bool,
    ) -> Result<LogId, GroupError> {
        let _one = openraft::rt::Mutex::lock(&self.changing).await;
        self.wake_for_change().await;
        let Some((mut last_id, current, _)) = self.last_membership().await else {
            return Err(GroupError::NotLeader { leader: None });
        };
        let before = current.get_joint_config().last().cloned();
        let before = before.unwrap_or_default();
        let kept = before.iter().copied().filter(|id| Some(*id) != removed);
        let after: BTreeSet<MemberId> = kept.chain(added).collect();
        let mut members: BTreeMap<MemberId, ()> =
            current.nodes().map(|(id, ())| (*id, ())).collect();
        if after != before {
            self.await_replies(&after).await;
            let joint = vec![before, after.clone()];
            last_id = self.append_membership(last_id, joint, &members).await?;
        }
        if !stay {
            members.retain(|id, ()| after.contains(id) || current.voter_ids().all(|v| v != *id));
        }
        self.append_membership(last_id, vec![after], &members).await
    }

    /// Commits a membership, unless another has followed the one at `last_id`.
    async fn append_membership(
        &self,
        last_id: LogId,
        voters: Vec<BTreeSet<MemberId>>,
        members: &BTreeMap<MemberId, ()>,
    ) -> Result<LogId, GroupError> {
        let membership = Membership::new(voters, members.clone())
            .map_err(|refused| GroupError::Refused(refused.to_string()))?;
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: Some(last_id),
        };
        let raft = &self.raft;
        done(
            raft.append_membership(membership, Body::Blank, [unchanged])
                .await,
        )
    }
}

type WriteError<R> = RaftError<Types<R>, ClientWriteError<Types<R>>>;

fn done<R: AsyncRuntime>(
    result: Result<ClientWriteResponse<Types<R>>, WriteError<R>>,
) -> Result<LogId, GroupError> {
    match result {
        Ok(response) => Ok(response.log_id),
        Err(RaftError::Fatal(fatal)) => Err(stopped(fatal)),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
            let leader = to.leader_id;
            Err(GroupError::NotLeader { leader })
        }
        Err(RaftError::APIError(refused)) => Err(GroupError::Refused(refused.to_string())),
    }
}
