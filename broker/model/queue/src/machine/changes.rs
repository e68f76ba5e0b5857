//! Lets periodic work skip the queues that have not [changed](crate::table).

use super::Machine;
use super::export::OVERHEAD_BYTES;
use crate::queue::Queue;
use crate::table::{Changed, Cursor, Tracked};

impl Tracked for Box<Queue> {
    #[inline]
    fn changed_in(&mut self) -> &mut u64 {
        &mut self.changed_in
    }

    fn backlog_bytes(&self) -> u64 {
        self.journaled_bytes + self.journaled_messages * OVERHEAD_BYTES
    }
}

impl Machine {
    /// The queues that may have changed since `cursor`, which it advances. `new_id` gives the
    /// machine a number that no other machine of its group has.
    pub fn changed_queues(&mut self, cursor: &mut Cursor, new_id: impl FnOnce() -> u64) -> Changed {
        self.queues.changed(cursor, new_id)
    }

    /// Frees the capacity that deleted queues left behind.
    pub fn shrink_tables(&mut self) {
        let count = self.queues.len();
        if self.queues.capacity() > 4 * count.max(16) {
            self.queues.shrink_to(2 * count);
            self.timers.shrink_to_fit();
        }
    }

    /// An estimate of the bytes of the journaled messages, counted once for each queue. It visits
    /// the queues that have changed since the last call.
    pub fn backlog_bytes(&mut self) -> u64 {
        self.queues.backlog_bytes()
    }
}
