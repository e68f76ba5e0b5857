//! Removes the keys that have expired, or whose exchange is deleted, and completes a new leader's
//! index.

use leveret_queue::memory::Area;
use rustc_hash::FxHashSet;

use crate::Queues;

const INTERVAL_MS: u64 = 1000;
/// Limit on the slices of one group in one run: 2 million keys.
const SLICES_MAX: usize = 256;

/// Sweeps the groups that this node leads, once a second.
#[derive(Debug, Default)]
pub(crate) struct KeySweeper {
    last_ms: u64,
}

impl KeySweeper {
    /// Takes no lock while the node has no keys.
    pub(crate) fn run_if_due(&mut self, queues: &Queues) {
        let now_ms = queues.base.now_ms();
        if Area::Deduplication.bytes() == 0 || now_ms.abs_diff(self.last_ms) < INTERVAL_MS {
            return;
        }
        self.last_ms = now_ms;
        // An exchange's id is the index of its declare. One that this node has not applied yet is
        // new, not deleted.
        let next_index = queues.base.topology.metadata_index();
        let topology = queues.base.topology();
        let exchanges = topology
            .vhosts()
            .flat_map(|vhost| vhost.dedup_exchanges().keys());
        // The receipts of a job end with its task, whose id is a metadata index too.
        let tasks = topology.tasks().map(|task| task.id);
        let owners: FxHashSet<u64> = exchanges.copied().chain(tasks).collect();
        drop(topology);
        let is_deleted = |id: u64| id < next_index && !owners.contains(&id);
        for group in queues.group_handles() {
            for _ in 0..SLICES_MAX {
                if !group.sweep_keys(&is_deleted, now_ms) {
                    break;
                }
                // The group's clients get its lock between two slices.
                leveret_host::thread::yield_now();
            }
        }
    }
}
