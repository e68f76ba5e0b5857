//! Raises and clears the node's alarms by its use of memory and disk.

use std::sync::Arc;

use leveret_config::{Config, Limit};
use leveret_host::machine::{anonymous_bytes, machine_memory_bytes};
use leveret_queue::memory::Area;
use leveret_stats::JournalSpace;
use leveret_storage::maintain_reserve;

use super::{allocator, disk_limit};
use crate::{Base, Limits};

/// Compares the node's use of memory and disk with its limits.
pub struct ResourceMonitor {
    base: Arc<Base>,
}

impl ResourceMonitor {
    pub(crate) fn new(base: Arc<Base>) -> Arc<ResourceMonitor> {
        Arc::new(ResourceMonitor { base })
    }

    /// The current alarm thresholds.
    pub fn limits(&self) -> Limits {
        *self.base.alarms.limits()
    }

    /// Applies the thresholds that a reload has changed. One that an operator has set stays unless
    /// its key has changed.
    pub(crate) fn follow_config(&self, previous: &Config) {
        let config = self.base.current_config();
        let (old, new) = (&previous.resources, &config.resources);
        if old == new && previous.explicit.disk_free_limit == config.explicit.disk_free_limit {
            return;
        }
        let space = self.base.store.journal().space().ok();
        let disk_bytes = space.map(|space| space.total_bytes);
        let disk = |config: &Config| disk_limit::initial(config, disk_bytes);
        let machine_bytes = new.total_memory_bytes.unwrap_or_else(machine_memory_bytes);
        let mut limits = self.base.alarms.limits();
        limits.machine_bytes = machine_bytes;
        if old.memory_high_watermark != new.memory_high_watermark {
            limits.memory = new.memory_high_watermark;
        }
        if disk(previous) != disk(&config) {
            limits.disk = disk(&config);
        }
        let memory = limits.memory;
        drop(limits);
        self.set_memory_high_watermark(memory);
        self.check_disk();
    }

    /// Changes the memory alarm threshold until the node stops. As in RabbitMQ, 0 blocks all
    /// publishers.
    pub fn set_memory_high_watermark(&self, limit: Limit) {
        self.base.alarms.limits().memory = limit;
        let resources = &self.base.current_config().resources;
        let of_watermark = Limit::Relative(resources.memory_paging_ratio);
        let of_watermark = of_watermark.bytes(self.limits().memory_bytes());
        let budget_bytes = resources.memory_budget_bytes.unwrap_or(of_watermark);
        self.base.bodies.set_budget(budget_bytes);
        self.update_memory_budget(anonymous_bytes());
        self.check_memory();
    }

    /// Passes the watermark and a sample of the process's memory to the limits that depend on them.
    pub(crate) fn update_memory_budget(&self, used_bytes: u64) {
        // The lock keeps a sample from restoring a watermark that an operator has just replaced.
        let limits = self.base.alarms.limits();
        let budget = self.base.bodies().memory_budget();
        let is_relieved = budget.compare(used_bytes, limits.memory_bytes());
        drop(limits);
        if is_relieved {
            for connection in self.base.connections().list() {
                connection.outbox.wake();
            }
        }
    }

    /// Changes the disk alarm threshold until the node stops.
    pub fn set_disk_free_limit(&self, limit: Limit) {
        self.base.alarms.limits().disk = limit;
        self.check_disk();
    }

    /// Raises or clears the memory alarm according to current use. Open transactions do not count.
    /// They have a limit of their own, and an alarm would block the commits that free them.
    pub(crate) fn check_memory(&self) {
        let measure = || anonymous_bytes().saturating_sub(Area::Transactions.bytes() as u64);
        let mut used = measure();
        if used > self.limits().memory_bytes() {
            // Memory that is free already must not raise the alarm, or keep it raised.
            allocator::release_all();
            used = measure();
        }
        self.base
            .blocker
            .set_alarms(|limits| (used > limits.memory_bytes(), self.base.alarms.disk()));
    }

    /// Raises or clears the disk alarm according to current free space. Blocks on a stalled disk.
    pub(crate) fn check_disk(&self) {
        let _guard = self.base.alarms.lock_disk_check();
        self.base.store.journal().reserve_if_space_is_low();
        let limit_bytes = self.limits().disk_bytes();
        let (store, dir) = (&self.base.store, &self.base.config.node.data_dir);
        if let Err(error) = maintain_reserve(dir, store.journal(), store.pager(), limit_bytes > 0) {
            tracing::debug!(%error, "the disk reserve is incomplete");
        }
        let disk = self.is_disk_low(limit_bytes) && {
            // Spare segments that are kept for reuse can be freed first.
            self.remove_spares();
            self.is_disk_low(limit_bytes)
        };
        let disk = disk && {
            self.base.bodies.remove_locators();
            self.is_disk_low(limit_bytes)
        };
        self.update_headroom(limit_bytes);
        self.base
            .blocker
            .set_alarms(|_| (self.base.alarms.memory(), disk));
    }

    /// Tells the compactor how much may be written until the alarm, or until writes are refused.
    fn update_headroom(&self, limit_bytes: u64) {
        let journal = self.base.store.journal();
        let compactor = self.base.bodies.compactor();
        if journal.is_starved() {
            compactor.set_headroom(0);
        } else if let Ok(space) = journal.space() {
            compactor.set_headroom(space.available_bytes.saturating_sub(limit_bytes));
        }
    }

    fn is_disk_low(&self, limit_bytes: u64) -> bool {
        let journal = self.base.store.journal();
        match journal.space() {
            // A limit of 0 disables the alarm. With any other limit, space for less than one
            // segment raises it too.
            Ok(space) => {
                let starved = limit_bytes > 0 && journal.is_starved();
                starved || space.available_bytes < limit_bytes
            }
            Err(_) => self.base.alarms.disk(),
        }
    }
}

impl ResourceMonitor {
    /// The journal's size, and how much of it is live.
    pub fn journal_space(&self) -> JournalSpace {
        let segments = self.base.store.journal().segments();
        let compactor = self.base.bodies.compactor();
        JournalSpace {
            disk_bytes: segments.iter().map(|segment| segment.file_bytes).sum(),
            live_bytes: compactor.live_bytes(),
            relocated_bytes: compactor.relocated_bytes(),
            surveyed_bytes: compactor.surveyed_bytes(),
        }
    }

    /// Removes the files that the journal and the pager keep for reuse.
    pub(crate) fn remove_spares(&self) {
        for journal in [self.base.store.journal(), self.base.store.pager()] {
            if let Err(error) = journal.remove_spares() {
                tracing::warn!(
                    %error,
                    "cannot remove spare journal segments; their disk space stays in use. Check \
                     the file system"
                );
            }
        }
    }
}
