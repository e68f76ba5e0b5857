//! Finds the queues of a group that have changed, so that periodic work skips the idle ones.

use leveret_queue::{Changed, Cursor, Machine};

use crate::base::random;
use crate::queues::GroupHandle;

/// The queues that may have changed since `cursor`, which it advances. `None` if this node does not
/// serve the group.
pub(crate) fn changed_queues(group: GroupHandle<'_>, cursor: &mut Cursor) -> Option<Changed> {
    group.with_machine(|machine| changed_in(machine, cursor))
}

/// Like [`changed_queues`], for a caller that holds the group's lock.
pub(crate) fn changed_in(machine: &mut Machine, cursor: &mut Cursor) -> Changed {
    machine.changed_queues(cursor, || u64::from_le_bytes(random::bytes()))
}
