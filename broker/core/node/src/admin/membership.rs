//! The procedures that change which cluster a node belongs to.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::plan::nodes::DryRun;
use super::{Admin, AdminError};
use crate::Presence;
use crate::base::data_dir::{DataDirError, is_member_dir, reset};
use crate::membership::formation::Prepared;
use crate::membership::members::{Membership, MembershipError};
use crate::replicas::group_majorities::risk::name_queues;

/// Timeout for removing a node from all groups. The client's timeout is longer.
const FORGET_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the cluster to remove this node.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// What the removal of a node does if it would lose messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnLoss {
    /// It changes nothing, and names the queues.
    Refuse,
    /// It continues, because the operator has said `--force`.
    Proceed,
}

impl Admin {
    /// Requests a restart as a member of the cluster of `target`, whose name may omit `port`.
    /// Returns false, and changes nothing, if this node is already a member of it.
    ///
    /// # Errors
    /// This node has data, or the target does not admit it.
    pub fn join(&self, target: &str, port: Option<u16>) -> Result<bool, AdminError> {
        let Prepared::Member(member) = self.formation.prepare_join(target, port)? else {
            return Ok(false);
        };
        let state = self.base.serving_state();
        let before = state.presence();
        // No drain: it would outlast a refusal, if an earlier join completes now.
        state.set(Presence::Stopped);
        self.await_disconnects()
            .and_then(|()| Ok(self.formation.begin_join(member)?))
            .inspect_err(|_| state.set(before))?;
        self.base.stop().request_restart(Presence::Here);
        Ok(true)
    }

    /// Removes another node from the cluster. Adds a line to `losses` for the data that is lost with
    /// it, even if a later step fails.
    ///
    /// # Errors
    /// The node is unknown, messages would be lost, or the cluster cannot remove it in time.
    pub fn forget(
        &self,
        name: &str,
        on_loss: OnLoss,
        losses: &mut Vec<String>,
    ) -> Result<(), AdminError> {
        let membership = self.member_part()?;
        let may_give_up = |node| {
            let Some(cluster) = self.mode.member().filter(|_| on_loss == OnLoss::Refuse) else {
                return Ok(());
            };
            let losses = DryRun(self).without_replicas_of(cluster, node);
            let losses = losses.iter().filter(|loss| loss.needs_force());
            let ids = BTreeSet::from_iter(losses.map(|loss| loss.queue.id));
            if ids.is_empty() {
                return Ok(());
            }
            let queues = name_queues(&self.base.topology(), |queue| ids.contains(&queue.id));
            Err(MembershipError::WouldLoseMessages(queues))
        };
        Ok(membership.forget_reporting(name, FORGET_TIMEOUT, &may_give_up, losses)?)
    }

    /// The part that changes the members, or the reason why this node has none.
    pub(super) fn member_part(&self) -> Result<Arc<Membership>, AdminError> {
        (self.membership)().ok_or_else(|| {
            let waiting = self.base.readiness().not_ready_reason();
            let waiting = waiting.filter(|_| !self.mode.is_standalone());
            waiting.map_or(AdminError::Standalone, AdminError::Starting)
        })
    }

    /// Requests a restart as a cluster of one.
    ///
    /// # Errors
    /// That is unsafe, or cannot be recorded.
    pub fn force_standalone(&self) -> Result<(), AdminError> {
        self.formation.force_standalone()?;
        self.base.stop().request_restart(Presence::Here);
        Ok(())
    }

    /// Requests a restart that deletes all data. With `leave_cluster`, the cluster must remove this
    /// node first. A node that has served in place of a member sets its data aside instead.
    ///
    /// # Errors
    /// The node still serves, the cluster cannot remove it, or its directory cannot be changed.
    pub fn reset(&self, leave_cluster: bool) -> Result<(), AdminError> {
        let starting = self.base.readiness().not_ready_reason();
        if starting.is_none() && self.base.serving_state().presence() != Presence::Stopped {
            return Err(AdminError::NotStopped);
        }
        let dir = &self.base.config.node.data_dir;
        reset::check(dir)?;
        let membership = (self.membership)();
        match (leave_cluster, starting, &membership) {
            (true, None, Some(membership)) => membership.leave(LEAVE_TIMEOUT)?,
            (true, Some(why), _) if is_member_dir(dir)? => {
                return Err(AdminError::CannotLeave(why));
            }
            (false, ..) if self.base.stop().is_exiting() => return Err(AdminError::Exiting),
            // A node that has never joined a cluster has nothing to leave.
            _ => {}
        }
        if let Err(error) = self
            .formation
            .note_set_aside()
            .and_then(|()| reset::order(dir))
        {
            if let Some(membership) = membership.filter(|membership| membership.was_forgotten()) {
                membership.stop_as_forgotten();
            }
            return Err(DataDirError::io(dir, error).into());
        }
        self.base.stop().request_restart(Presence::Stopped);
        Ok(())
    }
}
