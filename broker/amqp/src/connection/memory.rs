//! Counts the buffers of a connection, and frees those that are empty.

use leveret_queue::Delivery;

use super::{Connection, RouteCache};

impl Connection {
    /// Updates the connection's part of the memory breakdown. The task calls this before it sleeps,
    /// with the capacity of its own `input_bytes`. A memory alarm wakes every connection, and each
    /// then frees its empty buffers.
    #[inline]
    pub fn account(&mut self, input_bytes: usize) {
        let core = &mut self.core;
        if core.node.alarms().memory() {
            core.routes = RouteCache::default();
            self.free_buffers();
        }
        let core = &self.core;
        let deliveries = core.deliveries.capacity() * size_of::<Delivery>();
        let buffers = input_bytes + core.out.capacity() + deliveries;
        self.charge.set(size_of::<Connection>() + buffers);
    }

    /// Frees the buffers that are empty. They grow again with the next traffic.
    pub fn free_buffers(&mut self) {
        let core = &mut self.core;
        if core.out.is_empty() {
            core.out = Vec::new();
        }
        if core.deliveries.is_empty() {
            core.deliveries = Vec::new();
        }
        core.outbox.free_buffers();
    }
}
