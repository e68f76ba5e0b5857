//! Counts the AMQP 1.0 links that send messages, and tells them when their queues are deleted.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_topology::QueueInfo;

use crate::session::ClientSession;

impl ClientSession {
    /// Counts a link among the node's publishers until the result is dropped.
    pub fn count_sending_link(&self) -> Option<Arc<()>> {
        Some(Arc::clone(&self.info()?.traffic.sending_links))
    }

    /// Makes the deletion of a queue wake the connection, and set [`Self::take_lost_target`].
    /// Returns `None` if the queue is gone already.
    pub fn watch_target(&self, name: &str) -> Option<Arc<QueueInfo>> {
        // The lock keeps a deletion from coming between the lookup and the entry.
        let topology = self.base.topology();
        let queue = topology.queue(&self.principal.vhost, name)?;
        let senders = &self.base.connections().senders;
        senders.lock().add(queue.id, self.id);
        Some(Arc::clone(queue))
    }

    /// Whether a watched queue was deleted since the last call.
    #[inline]
    pub fn take_lost_target(&self) -> bool {
        let flag = self.info().map(|info| &info.traffic.has_lost_target);
        flag.is_some_and(|flag| flag.load(Ordering::Relaxed) && flag.swap(false, Ordering::Acquire))
    }
}
