//! Tracks members that lag far behind in a group's log. A quorum that needs such a member stalls
//! until it has caught up.
//!
//! Only the group's leader knows the lag. It broadcasts it, so that no node is drained whose vote a
//! lagging member would have to replace. A node that recovers from a loss of data reports itself.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::types::node_of;
use leveret_host::Age;
use litemap::LiteMap;
use parking_lot::Mutex;

use crate::replicas::group_majorities::Majorities;
use crate::replicas::groups::member_ids::member;
use crate::replicas::rpc::kind;

/// How long a leader's report stays valid.
const REPORT_TTL: Duration = Duration::from_secs(1);

pub(super) type Member = (GroupId, MemberId);

/// The keys that were recorded within [`REPORT_TTL`].
#[derive(Default)]
pub(super) struct Recent<K>(Mutex<LiteMap<K, Instant>>);

impl<K: Ord> Recent<K> {
    pub(super) fn record(&self, key: K) {
        let mut reports = self.0.lock();
        reports.retain(|_, at| at.age() < REPORT_TTL);
        reports.insert(key, leveret_host::now());
    }

    pub(super) fn has(&self, key: K) -> bool {
        let reports = self.0.lock();
        reports.get(&key).is_some_and(|at| at.age() < REPORT_TTL)
    }
}

/// A leader's state between two calls of [`Majorities::report_lagging`].
#[derive(Default)]
pub(crate) struct LagWatch {
    lagging: BTreeSet<Member>,
    /// For each voter that was unreachable, the end of the log at its return. It lags until it has
    /// come that far, because even a few entries can be large.
    missed: LiteMap<Member, u64>,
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

    /// Whether a peer has returned so recently that the leaders may not have reported its lag yet.
    pub(super) fn has_just_returned(&self, node: NodeId) -> bool {
        self.unreachable.has(node)
    }

    /// The voters of a group that are reachable, take new entries and are not reported to lag.
    pub(crate) fn synchronised_voters(&self, group: GroupId) -> BTreeSet<NodeId> {
        let (up, paused) = (
            self.detector.up_nodes(),
            self.base.alarms().pausable_peers(),
        );
        let is_own_current = self.groups.is_ready() && !self.base.alarms().pauses_own_replicas();
        let mut voters = self.holders.voters_of(group);
        voters.retain(|node| up.contains(node) && !paused.contains(node));
        voters.retain(|node| *node != self.groups.id() || is_own_current);
        let topology = self.base.topology();
        voters.retain(|node| {
            let member = topology
                .node(*node)
                .map(|info| member(&topology, group, info));
            member.is_some_and(|member| !self.is_lagging(group, member))
                && !self.has_just_returned(*node)
        });
        voters
    }

    /// Broadcasts the reachable voters that lag in the groups that this node leads.
    pub(crate) fn report_lagging(&self, before: &mut LagWatch) {
        let up = self.detector.up_nodes();
        for peer in self.rpc.others().into_iter().filter(|id| !up.contains(id)) {
            self.unreachable.record(peer);
        }
        let (mut now, is_recovering) = (LagWatch::default(), self.is_recovering());
        for raft in self.groups.rafts() {
            if is_recovering {
                now.lagging.insert((raft.group(), raft.member()));
            }
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let end = || raft.log().with_index(|index| index.next_index());
            let voters = raft.with_membership(|members| Vec::from_iter(members.voter_ids()));
            for voter in voters.into_iter().filter(|id| *id != raft.member()) {
                let key = (raft.group(), voter);
                if !up.contains(&node_of(voter)) {
                    now.missed.insert(key, end());
                    continue;
                }
                let lacks = |goal: &u64| raft.lag(voter).is_none_or(|lag| goal + lag > end());
                let missed = before.missed.get(&key).copied().filter(lacks);
                now.missed.extend(missed.map(|goal| (key, goal)));
                if missed.is_some() || !raft.is_near(voter) {
                    now.lagging.insert(key);
                }
            }
        }
        // Require two observations in a row: a new leader does not know its followers' progress
        // yet.
        for (group, member) in now.lagging.intersection(&before.lagging) {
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
        let lagging = Recent::<Member>::default();
        lagging.record((GroupId(256), MemberId(1)));
        assert!(
            lagging.has((GroupId(256), MemberId(1))) && !lagging.has((GroupId(257), MemberId(1)))
        );
        let long_ago = Instant::now().checked_sub(REPORT_TTL).expect("a clock");
        lagging
            .0
            .lock()
            .insert((GroupId(256), MemberId(1)), long_ago);
        assert!(!lagging.has((GroupId(256), MemberId(1))));
        lagging.record((GroupId(256), MemberId(2)));
        assert_eq!(lagging.0.lock().len(), 1);
    }
}
