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
use leveret_host::Age;
use parking_lot::Mutex;

use crate::replicas::group_majorities::Majorities;
use crate::replicas::rpc::kind;

/// How long a leader's report stays valid.
const REPORT_TTL: Duration = Duration::from_secs(1);

type Member = (GroupId, MemberId);

/// When each member was last reported as lagging.
#[derive(Default)]
pub(crate) struct LagReports(Mutex<BTreeMap<Member, Instant>>);

impl LagReports {
    fn record(&self, member: Member) {
        let mut reports = self.0.lock();
        reports.retain(|_, at| at.age() < REPORT_TTL);
        reports.insert(member, leveret_host::now());
    }

    fn has(&self, member: Member) -> bool {
        let reports = self.0.lock();
        reports.get(&member).is_some_and(|at| at.age() < REPORT_TTL)
    }
}

impl Majorities {
    /// Records a leader's report that a member lags.
    pub(crate) fn record_lagging(&self, group: GroupId, member: MemberId) {
        self.lagging.record((group, member));
    }

    /// Whether the group's leader recently reported that a member lags.
    pub(crate) fn is_lagging(&self, group: GroupId, member: MemberId) -> bool {
        self.lagging.has((group, member))
    }

    /// Broadcasts the reachable voters that lag in the groups that this node leads. `before` holds
    /// those that lagged at the previous call.
    pub(crate) fn report_lagging(&self, before: &mut BTreeSet<Member>) {
        let up = self.detector.up_nodes();
        let mut now = BTreeSet::new();
        for raft in self.groups.rafts() {
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let lacks = |member: &MemberId| {
                let is_there = *member != raft.member() && up.contains(&node_of(*member));
                is_there && !raft.is_near(*member)
            };
            raft.with_membership(|membership| {
                let voters = membership.get_joint_config().iter().flatten().copied();
                now.extend(voters.filter(lacks).map(|member| (raft.group(), member)));
            });
        }
        // Require two observations in a row: a new leader does not know its followers' progress
        // yet.
        for (group, member) in now.intersection(before) {
            self.lagging.record((*group, *member));
            self.rpc
                .broadcast(kind::IS_LAGGING, *group, &member.to_le_bytes());
        }
        *before = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_report_expires() {
        let lagging = LagReports::default();
        lagging.record((256, 1));
        assert!(lagging.has((256, 1)) && !lagging.has((257, 1)));
        let long_ago = Instant::now().checked_sub(REPORT_TTL).expect("a clock");
        lagging.0.lock().insert((256, 1), long_ago);
        assert!(!lagging.has((256, 1)));
        lagging.record((256, 2));
        assert_eq!(lagging.0.lock().len(), 1);
    }
}
