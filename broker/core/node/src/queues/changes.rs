//! Finds the queues of a group that have changed, so that periodic work skips the idle ones.

use leveret_queue::internal::{Changed, ChangedQueues, Cursor};

use crate::base::random;
use crate::queues::GroupHandle;

/// The queues that may have changed since `cursor`, which it advances. `None` if this node does not
/// serve the group.
pub(crate) fn changed_queues(group: GroupHandle<'_>, cursor: &mut Cursor) -> Option<Changed> {
    let new_id = || u64::from_le_bytes(random::bytes());
    group.with_machine(|machine| machine.changed_queues(cursor, new_id))
}
