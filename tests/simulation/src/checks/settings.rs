//! Which rules a queue had at a time, and when it lacked its route.
//!
//! A client knows only when it asked for a change and when it got the reply. In between, and on a
//! node that a fault keeps from the metadata, both the old and the new rules are possible.

use super::faults::TRANSIT_MS;
use super::{Checker, PolicyChange};
use crate::workload::rules::Rules;
use crate::workload::topology::{QueueIndex, Stage};

impl Checker<'_> {
    /// The rules that `queue` may have had at some time in this period.
    pub(super) fn rules(&self, queue: QueueIndex, from_ms: u64, until_ms: u64) -> Vec<Rules> {
        let all = self.history.policy_changes.iter();
        let changes = Vec::from_iter(all.filter(|it| it.queue == queue));
        let queue = &self.topology.queues[queue];
        if changes.is_empty() {
            return vec![queue.rules(0)];
        }
        let is_possible = |(at, old): &(usize, &&PolicyChange)| {
            let mut later = changes[at + 1..].iter();
            old.requested_ms <= until_ms && !later.any(|new| self.replaces(new, old, from_ms))
        };
        let possible = changes.iter().enumerate().filter(is_possible);
        possible.map(|(_, it)| queue.rules(it.policy)).collect()
    }

    /// The setting that `read` selects, if `queue` had the same one throughout this period.
    pub(super) fn constant<T: PartialEq>(
        &self,
        queue: QueueIndex,
        from_ms: u64,
        until_ms: u64,
        read: impl Fn(Rules) -> Option<T>,
    ) -> Option<T> {
        let mut values = self.rules(queue, from_ms, until_ms).into_iter().map(read);
        let first = values.next()?;
        if values.all(|it| it == first) {
            first
        } else {
            None
        }
    }

    /// Whether `new` has taken the place of `old` on every node by `at_ms`.
    fn replaces(&self, new: &PolicyChange, old: &PolicyChange, at_ms: u64) -> bool {
        let (Some((replied_ms, true)), Some((old_ms, has_succeeded))) = (new.reply, old.reply)
        else {
            return false;
        };
        let is_quiet = |ms| ms < self.faults.standalone_until_ms || self.faults.is_planned(ms, ms);
        // A command that has failed can still commit, until its fault is over.
        let is_later = old_ms <= new.requested_ms && (has_succeeded || is_quiet(new.requested_ms));
        is_later && replied_ms + TRANSIT_MS < at_ms && (is_quiet(replied_ms) || is_quiet(at_ms))
    }

    /// Whether `stage` may have lacked its queue or a binding at some time in this period.
    pub(super) fn is_absent(&self, stage: Stage, from_ms: u64, until_ms: u64) -> bool {
        let mut absences = self.history.absences.iter();
        absences.any(|it| it.stage == stage && it.overlaps(from_ms, until_ms))
    }

    /// Whether a queue on the way to `queue`, or one beside it in the route, was ever absent.
    pub(super) fn is_rewired(&self, queue: QueueIndex) -> bool {
        let route = self.topology.locate(queue).0;
        let mut absences = self.history.absences.iter();
        absences.any(|it| self.topology.route_of(it.stage) == route)
    }
}
