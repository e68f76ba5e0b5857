//! Tracks members that lag far behind in a group's log. A quorum that needs such a member stalls
//! until it has caught up.
//!
//! Only the group's leader knows the lag. It broadcasts it, so that no node is drained whose vote a
//! lagging member would have to replace.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use leveret_cluster::GroupId;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::types::{MemberId, node_of};
use parking_lot::Mutex;

use crate::cluster::ClusterNode;
use crate::cluster::rpc::frames::kind;

/// How long a leader's report stays valid.
const SAID: Duration = Duration::from_secs(1);

type Member = (GroupId, MemberId);

/// When each member was last reported as lagging.
#[derive(Default)]
pub(crate) struct Behind(Mutex<BTreeMap<Member, Instant>>);

impl Behind {
    /// Records a leader's report that a member lags.
    pub(crate) fn heard(&self, member: Member) {
        let mut said = self.0.lock();
        said.retain(|_, at| at.elapsed() < SAID);
        said.insert(member, Instant::now());
    }

    fn has(&self, member: Member) -> bool {
        let said = self.0.lock();
        said.get(&member).is_some_and(|at| at.elapsed() < SAID)
    }
}

impl ClusterNode {
    /// Whether the group's leader recently reported that a member lags.
    pub(crate) fn is_behind(&self, group: GroupId, member: MemberId) -> bool {
        self.behind.has((group, member))
    }

    /// Broadcasts the reachable voters that lag in the groups that this node leads. `before` holds
    /// those that lagged at the previous call.
    pub(crate) fn tell_behind(&self, before: &mut BTreeSet<Member>) {
        let up = self.up_nodes();
        let mut now = BTreeSet::new();
        for raft in self.rafts() {
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let lacks = |member: &MemberId| {
                let is_there = *member != raft.member() && up.contains(&node_of(*member));
                is_there && !raft.is_near(*member)
            };
            let membership = raft.membership();
            let behind = membership.voter_ids().filter(lacks);
            now.extend(behind.map(|member| (raft.group(), member)));
        }
        // Require two observations in a row: a new leader does not know its followers' progress
        // yet.
        for (group, member) in now.intersection(before) {
            self.behind.heard((*group, *member));
            self.broadcast(kind::IS_BEHIND, *group, &member.to_le_bytes());
        }
        *before = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_report_expires() {
        let behind = Behind::default();
        behind.heard((256, 1));
        assert!(behind.has((256, 1)) && !behind.has((257, 1)));
        let long_ago = Instant::now().checked_sub(SAID).expect("a clock");
        behind.0.lock().insert((256, 1), long_ago);
        assert!(!behind.has((256, 1)));
        behind.heard((256, 2));
        assert_eq!(behind.0.lock().len(), 1);
    }
}
