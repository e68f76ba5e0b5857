//! Raises and clears the node's alarms by its use of memory and disk.

use leveret_config::Limit;

use super::allocator;
use crate::{Limits, Node};
use leveret_host::machine::anonymous_bytes;

impl Node {
    /// The current alarm thresholds.
    pub fn limits(&self) -> Limits {
        *self.alarms.limits()
    }

    /// Changes the memory alarm threshold until the node stops. As in RabbitMQ, 0 blocks all
    /// publishers.
    pub fn set_memory_high_watermark(&self, limit: Limit) {
        self.alarms.limits().memory = limit;
        let resources = &self.config.resources;
        if resources.memory_budget_bytes.is_none() {
            let bytes =
                Limit::Relative(resources.memory_paging_ratio).bytes(self.limits().memory_bytes());
            self.bodies.set_budget(bytes);
        }
        self.check_memory();
    }

    /// Changes the disk alarm threshold until the node stops.
    pub fn set_disk_free_limit(&self, limit: Limit) {
        self.alarms.limits().disk = limit;
        self.check_disk();
    }

    /// Raises or clears the memory alarm according to current use.
    pub(super) fn check_memory(&self) {
        let mut used = anonymous_bytes();
        if used > self.limits().memory_bytes() {
            // Memory that is free already must not raise the alarm, or keep it raised.
            allocator::release_all();
            used = anonymous_bytes();
        }
        self.blocker
            .set_alarms(|limits| (used > limits.memory_bytes(), self.alarms.disk()));
    }

    /// Raises or clears the disk alarm according to current free space. Blocks on a stalled disk.
    pub(crate) fn check_disk(&self) {
        let _guard = self.alarms.lock_disk_check();
        self.store.journal().reserve_if_space_is_low();
        let limit_bytes = self.limits().disk_bytes();
        let disk = self.is_disk_low(limit_bytes) && {
            // Spare segments that are kept for reuse can be freed first.
            self.remove_spares();
            self.is_disk_low(limit_bytes)
        };
        let disk = disk && {
            self.bodies.remove_locators();
            self.is_disk_low(limit_bytes)
        };
        self.blocker.set_alarms(|_| (self.alarms.memory(), disk));
    }

    fn is_disk_low(&self, limit_bytes: u64) -> bool {
        let journal = self.store.journal();
        match journal.space() {
            // A limit of 0 disables the alarm. With any other limit, space for less than one
            // segment raises it too.
            Ok(space) => {
                let starved = limit_bytes > 0 && journal.is_starved();
                starved || space.available_bytes < limit_bytes
            }
            Err(_) => self.alarms.disk(),
        }
    }
}
