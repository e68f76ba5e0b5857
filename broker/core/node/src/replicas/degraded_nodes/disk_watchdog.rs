//! Stops the node if its disk stalls, or has no space for the metadata, while the rest of the
//! cluster makes progress.
//!
//! Unwritten data piles up in memory until the memory alarm pauses this node's replicas. A
//! member must also persist a new leader's term before it continues, so this node would apply no
//! metadata, and metadata changes wait for every reachable node. The process therefore exits, as it
//! does after a failed write.
//!
//! The same holds if the disk has no space to checkpoint a metadata snapshot: the metadata group
//! applies nothing until that is written.

use leveret_bytes::Location;

use crate::replicas::degraded_nodes::DegradedNodes;

/// Interval between two checks.
const CHECK_INTERVAL_MS: u64 = 250;
/// Consecutive checks without progress after which the node stops. Counting checks instead of time
/// excludes periods in which the process was paused.
const CHECKS_MAX: u32 = 80;

/// Counts for how long the disk has made no progress on pending writes.
#[derive(Default)]
pub(crate) struct DiskWatchdog {
    durable: Location,
    checks: u32,
    /// The commit count halfway through the stall. If it has not grown since, the peers' disks may
    /// be stalled too.
    committed: u64,
    /// Consecutive checks at which the metadata group waited for free space.
    full: u32,
}

impl DiskWatchdog {
    /// Records one check, and returns whether the wait for free space has lasted too long. `waits`:
    /// the metadata group waits for space, and the peers are a majority without this node.
    fn is_full(&mut self, waits: bool) -> bool {
        self.full = if waits { self.full + 1 } else { 0 };
        self.full >= CHECKS_MAX
    }

    /// Records one check, and returns whether the disk has stalled for too long. `end` is the end
    /// of the pending writes and `committed` the sum over all groups. `sync_checks` is the number
    /// of checks in one background sync interval, during which no progress is expected.
    fn is_stalled(
        &mut self,
        durable: Location,
        end: Location,
        committed: u64,
        sync_checks: u32,
    ) -> bool {
        let is_stuck = durable < end && durable == self.durable;
        self.durable = durable;
        self.checks = if is_stuck { self.checks + 1 } else { 0 };
        if self.checks <= sync_checks + CHECKS_MAX / 2 {
            self.committed = committed;
        }
        self.checks >= sync_checks + CHECKS_MAX && committed > self.committed
    }
}

impl DegradedNodes {
    /// Runs one check. Call every 250 ms.
    pub(crate) fn watch_disk(&self, watchdog: &mut DiskWatchdog) {
        let journal = self.base.store().journal();
        let committed = self.groups.rafts().map(|raft| raft.known_committed()).sum();
        let sync_checks = (self.base.config.journal.sync_interval_ms / CHECK_INTERVAL_MS) as u32;
        if watchdog.is_stalled(journal.durable(), journal.end(), committed, sync_checks) {
            self.base.stop().request(
                "the disk has completed no write for 20 s while the other nodes made \
                     progress. Check the storage, then restart the node",
            );
        }
        let metadata = self.groups.metadata_raft();
        let waits =
            metadata.is_some_and(|raft| raft.waits_for_room()) && self.has_majority_without_self();
        if watchdog.is_full(waits) {
            self.base.stop().request(
                "the disk has had no free space for the metadata for 20 s, which blocks the \
                 other nodes. Free space, then restart the node",
            );
        }
    }

    /// Whether the connected peers are a majority without this node.
    fn has_majority_without_self(&self) -> bool {
        let (voters, mut others) = (self.groups.voters(), self.detector.up_nodes());
        others.remove(&self.groups.id());
        voters.intersection(&others).count() > voters.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_tolerated_until_timeout() {
        let mut disk = DiskWatchdog::default();
        assert!(!(1..CHECKS_MAX).any(|_| disk.is_full(true)));
        assert!(!disk.is_full(false));
        assert!(!(1..CHECKS_MAX).any(|_| disk.is_full(true)));
        assert!(disk.is_full(true));
    }

    #[test]
    fn stall_is_fatal_only_if_peers_make_progress() {
        let mut disk = DiskWatchdog::default();
        let mut checks = |count: u32, durable: fn(u32) -> u32, end, committed: fn(u32) -> u64| {
            (0..count).any(|check| {
                let (durable, end) = (Location::new(1, durable(check)), Location::new(1, end));
                disk.is_stalled(durable, end, committed(check), 1)
            })
        };
        // The disk is idle, then merely slow.
        assert!(!checks(1000, |_| 64, 64, u64::from));
        assert!(!checks(1000, |check| 128 + check / 70, 4096, u64::from));
        // All nodes share one disk, and it has stalled.
        assert!(!checks(1000, |_| 1024, 4096, |_| 9));
        assert!(checks(1, |_| 1024, 4096, |_| 10));
        assert!(!checks(1 + CHECKS_MAX, |_| 2048, 4096, u64::from));
        assert!(checks(1, |_| 2048, 4096, |_| 1000));
    }
}
