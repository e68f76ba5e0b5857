//! Sets the redelivered flag of deliveries that other consumers may have got meanwhile.
//!
//! The flag must be true as of the write, so this also changes frames that are already encoded.

use super::Connection;

/// The offset of the redelivered flag in a basic.get-ok frame: after the frame header, the method
/// id and the delivery tag.
pub(crate) const GET_OK_FLAG: usize = 7 + 4 + 8;

/// The same in a basic.deliver frame, where the consumer tag precedes the delivery tag.
pub(crate) fn deliver_flag(consumer_tag: &[u8]) -> usize {
    GET_OK_FLAG + 1 + consumer_tag.len()
}

impl Connection {
    /// Marks the unwritten deliveries if this node has lost its hold on them. The task calls this
    /// directly before it writes.
    #[inline]
    pub fn mark_lost_deliveries(&mut self) {
        let core = &mut self.core;
        // The lease is read first: the outbox is marked before an expired lease is restored.
        let has_expired = core.output.has_first_deliveries() && core.node.has_lost_deliveries();
        if core.outbox.take_marked() || has_expired {
            core.output.mark_redelivered(&mut core.out);
            for delivery in &mut core.deliveries {
                delivery.redelivered = true;
            }
        }
    }
}
