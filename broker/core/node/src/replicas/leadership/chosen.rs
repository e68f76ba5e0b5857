//! Moves the leadership of a group to the node that an operator has chosen.
//!
//! That node keeps the group, and balances by giving away others. The choice is only in its
//! memory. It ends with the leadership, or when an operator rebalances.

use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::raft::types::LastingTerm;
use leveret_host::Age;
use litemap::LiteMap;
use parking_lot::Mutex;

use super::Leadership;
use super::balance::BalanceStep;

/// The time that a leadership may take to arrive. Its handover can wait for dead letters.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The groups that this node was chosen to lead, each with the time of the choice.
#[derive(Default)]
pub(crate) struct ChosenGroups(Mutex<LiteMap<GroupId, Instant>>);

impl ChosenGroups {
    pub(crate) fn add(&self, group: GroupId) {
        self.0.lock().insert(group, leveret_host::now());
    }

    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.0.lock().contains_key(&group)
    }
}

impl Leadership {
    /// Forgets the choices that have ended, or `all`.
    pub(super) fn forget_choices(&self, all: bool) {
        self.chosen.0.lock().retain(|group, since| {
            let hosted = self.groups.hosted(*group);
            let leads = hosted.is_some_and(|hosted| hosted.group.leader_term() > LastingTerm(0));
            !all && (leads || since.age() < ARRIVAL_TIMEOUT)
        });
    }

    /// Starts to transfer a group to `node`. Returns `false` if this node does not lead the group,
    /// or if `node` lags or must not lead.
    pub(crate) async fn transfer_to_chosen(&self, group: GroupId, node: NodeId) -> bool {
        let led = self
            .groups
            .hosted(group)
            .filter(|hosted| hosted.group.leader_term() > LastingTerm(0));
        let Some(raft) = led.and_then(|hosted| hosted.raft.get()) else {
            return false;
        };
        !self.holders.must_not_lead_group(group, node)
            && matches!(
                self.start_transfer(&raft, node).await,
                BalanceStep::Transferred(_)
            )
    }
}
