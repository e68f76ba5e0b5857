//! The replication driver: one journal write for all groups of a node in a cycle.
//!
//! Each group appends on its own task. A group is *expected* from the moment that it is given a
//! proposal or a leader's entries until it appends them. It leaves its write to the cycle while
//! another group is expected, and the last group requests the write and the sync for all.
//!
//! An expected group may never append, so a task ends the cycle once the ready tasks have run.
//! The driver only decides when the journal is asked to flush. A group still learns from the
//! journal's watermarks that its entries are written or durable.

use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_storage::{Journal, Wait};
use parking_lot::Mutex;

/// The current cycle of a node's queue groups.
#[derive(Default)]
pub(crate) struct Driver(Mutex<Cycle>);

#[derive(Default)]
struct Cycle {
    expected: Vec<GroupId>,
    /// The flush that earlier appends have left to this cycle.
    owed: Option<Wait>,
}

impl Cycle {
    /// Takes the flush that covers the earlier appends and one that needs `wait`.
    fn take_flush(&mut self, wait: Wait) -> Wait {
        match self.owed.take() {
            Some(Wait::Durable) => Wait::Durable,
            _ => wait,
        }
    }
}

impl Driver {
    /// Records that `group` is about to append. Returns whether another group is too.
    pub(crate) fn expect(&self, group: GroupId) -> bool {
        let mut cycle = self.0.lock();
        if !cycle.expected.contains(&group) {
            cycle.expected.push(group);
        }
        cycle.expected.len() > 1
    }

    /// Whether a group has yet to append, and so to send its entries.
    pub(crate) fn expects_more(&self) -> bool {
        !self.0.lock().expected.is_empty()
    }

    /// Returns the flush that an append of `group` must request instead of `wait`. After `None`,
    /// the group appends without one and then calls [`Driver::defer`].
    pub(crate) fn arrive(&self, group: GroupId, wait: Wait) -> Option<Wait> {
        let mut cycle = self.0.lock();
        cycle.expected.retain(|other| *other != group);
        cycle.expected.is_empty().then(|| cycle.take_flush(wait))
    }

    /// Leaves the flush of appended records to the cycle.
    pub(crate) fn defer(self: &Arc<Self>, journal: &Arc<Journal>, wait: Wait) {
        if !self.owe(wait) {
            return;
        }
        leveret_host::reached("groups share a journal write");
        let (driver, journal) = (Arc::clone(self), Arc::clone(journal));
        leveret_host::spawn(async move {
            tokio::task::yield_now().await;
            match driver.end_cycle() {
                Some(Wait::Durable) => journal.request_sync(),
                Some(_) => journal.write_soon(),
                None => {}
            }
        });
    }

    /// Returns whether the cycle owed no flush before.
    fn owe(&self, wait: Wait) -> bool {
        let mut cycle = self.0.lock();
        let is_first = cycle.owed.is_none();
        cycle.owed = Some(cycle.take_flush(wait));
        is_first
    }

    /// Stops waiting for the expected groups if a flush is owed, and returns that flush.
    fn end_cycle(&self) -> Option<Wait> {
        let mut cycle = self.0.lock();
        cycle.owed.take().inspect(|_| cycle.expected.clear())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_group_of_a_cycle_requests_the_strongest_flush() {
        let driver = Driver::default();
        assert_eq!(
            [256, 512, 513].map(|it| driver.expect(GroupId(it))),
            [false, true, true]
        );
        assert_eq!(driver.arrive(GroupId(256), Wait::Durable), None);
        assert!(driver.owe(Wait::Durable));
        assert_eq!(driver.arrive(GroupId(513), Wait::Written), None);
        assert!(!driver.owe(Wait::Written));
        assert_eq!(
            driver.arrive(GroupId(512), Wait::Written),
            Some(Wait::Durable)
        );
        assert_eq!(driver.end_cycle(), None);
        assert_eq!(
            driver.arrive(GroupId(512), Wait::Written),
            Some(Wait::Written)
        );
    }

    #[test]
    fn group_that_never_appends_delays_one_cycle() {
        let driver = Driver::default();
        driver.expect(GroupId(257));
        assert_eq!(driver.arrive(GroupId(256), Wait::Durable), None);
        assert!(driver.owe(Wait::Durable));
        assert_eq!(driver.end_cycle(), Some(Wait::Durable));
        assert_eq!(
            driver.arrive(GroupId(256), Wait::Durable),
            Some(Wait::Durable)
        );
    }
}
