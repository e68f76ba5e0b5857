//! The checks that wait for replicas to be added or to catch up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_bytes::{GroupId, QueueId};
use leveret_host::Age;

use super::{Admin, GroupCheck, StopRisk, Verdict};

/// The interval at which a check looks whether queues have moved.
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time that the wait for moves leaves to the comparison, unless that is over half the timeout.
const COMPARE_TIME: Duration = Duration::from_secs(5);
/// The queues that one hold of the topology's lock examines.
const SLICE_QUEUES: usize = 1024;

/// The result of [`Admin::check_mirrors`].
#[derive(Debug, Default)]
pub struct MirrorReport {
    /// The comparison of each group's replicas.
    pub groups: Vec<GroupCheck>,
    /// The groups whose replicas are equal, but which still wait for a further one.
    pub incomplete: BTreeSet<GroupId>,
    /// The queues whose groups have fewer replicas than they ask for.
    pub lacking: BTreeSet<QueueId>,
    /// The nodes that cannot stop although all groups are complete, by name, with the reason.
    pub needed_nodes: BTreeMap<String, String>,
}

impl Admin {
    /// Compares the replicas of every group, and waits up to `timeout` until no group lacks one.
    /// Returns `None` if nothing is replicated.
    pub fn check_mirrors(&self, timeout: Duration) -> Option<MirrorReport> {
        let cluster = self.mode.member()?;
        let begun = leveret_host::now();
        let majorities = &cluster.majorities;
        let left = || timeout.saturating_sub(begun.age());
        let are_equal =
            |groups: &[GroupCheck]| groups.iter().all(|g| g.verdict() == Verdict::Equal);
        let mut report = MirrorReport {
            lacking: self.await_requested_replicas(timeout - COMPARE_TIME.min(timeout / 2)),
            groups: cluster.mirror_check.compare(left()),
            ..MirrorReport::default()
        };
        if !are_equal(&report.groups) {
            return Some(report);
        }
        let (incomplete, mut views) = majorities.await_synchronised(|_| true, left());
        if !incomplete.is_empty() {
            report.incomplete = incomplete;
            return Some(report);
        }
        let has_new_voters = views.iter().any(|view| {
            let check = report.groups.iter().find(|check| check.group == view.id);
            let mut voters = view.configs.iter().flatten();
            check.is_none_or(|check| voters.any(|node| !check.members.contains_key(node)))
        });
        if has_new_voters {
            report.groups = cluster.mirror_check.compare(left());
            // A peer may have hung during the comparison.
            (report.incomplete, views) = majorities.await_synchronised(|_| true, left());
        }
        report.needed_nodes = majorities.needed_nodes(&views);
        Some(report)
    }

    /// Returns the queues that lack replicas, after waiting up to `timeout` for those that move.
    fn await_requested_replicas(&self, timeout: Duration) -> BTreeSet<QueueId> {
        let begun = leveret_host::now();
        let mut lacking = Vec::from_iter(self.base.topology().queues().map(|queue| queue.id));
        loop {
            let mut is_moving = false;
            for slice in std::mem::take(&mut lacking).chunks(SLICE_QUEUES) {
                let topology = self.base.topology();
                let queues = slice.iter().filter_map(|id| topology.queue_by_id(*id));
                for queue in queues.filter(|queue| topology.lacks_replicas(queue)) {
                    is_moving |= topology.moves().wishes.contains_key(&queue.id);
                    lacking.push(queue.id);
                }
            }
            if !is_moving || begun.age() >= timeout || self.base.stop().is_exiting() {
                return lacking.into_iter().collect();
            }
            leveret_host::thread::sleep(MOVE_POLL_INTERVAL);
        }
    }

    /// Asks the peers, and returns the nodes that cannot stop now, by name, with the reason.
    pub fn needed_nodes(&self) -> BTreeMap<String, String> {
        let majorities = self.mode.member().map(|cluster| &cluster.majorities);
        majorities.map_or_else(BTreeMap::new, |majorities| majorities.survey_needed_nodes())
    }

    /// Waits up to `timeout` until a group has all its replicas, and those on reachable nodes are
    /// current and a majority. Returns whether that is so.
    pub fn synchronise(&self, group: GroupId, timeout: Duration) -> bool {
        self.mode.member().is_none_or(|cluster| {
            let majorities = &cluster.majorities;
            let (open, _) = majorities.await_synchronised(|id| id == group, timeout);
            open.is_empty()
        })
    }

    /// Whether this node can stop, after waiting up to `timeout` for peers that are catching up.
    pub fn await_stop_risk(&self, timeout: Duration) -> StopRisk {
        self.overview.stop_risk_within(timeout)
    }
}
