//! Says where the memory of the process is.

use leveret_host::machine::process_memory;
use leveret_queue::memory::Area;

use crate::Storage;

impl Storage {
    /// The node's memory by use, in bytes. The sum is the resident size.
    ///
    /// The named uses count capacity, which need not be resident, so each is capped at the measured
    /// memory that the earlier ones leave. Takes each group's lock once.
    pub fn memory_breakdown(&self) -> Vec<(&'static str, u64)> {
        let groups = self.queues.group_handles();
        let machines = groups.filter_map(|group| group.with_machine(|m| m.memory_bytes()));
        let bodies = usize::try_from(self.base.bodies().gauge().bytes()).unwrap_or(0);
        let counted = [
            ("queues", machines.sum()),
            ("queue_index", Area::Index.bytes()),
            ("deduplication", Area::Deduplication.bytes()),
            ("message_keys", Area::MessageKeys.bytes()),
            ("message_bodies", bodies),
            ("read_ahead", Area::ReadAhead.bytes()),
            ("remote_deliveries", Area::RemoteDeliveries.bytes()),
            ("transactions", Area::Transactions.bytes()),
            ("connections", Area::Connections.bytes()),
            ("other", usize::MAX),
        ];
        let memory = process_memory();
        let mut left = memory.anonymous_bytes;
        let mut parts = Vec::from(counted.map(|(name, bytes)| {
            let bytes = left.min(bytes as u64);
            left -= bytes;
            (name, bytes)
        }));
        let mapped = memory.resident_bytes.saturating_sub(memory.anonymous_bytes);
        parts.push(("mapped_files", mapped));
        parts
    }
}
