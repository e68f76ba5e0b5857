//! A disk that takes nothing any more, or has no room for the metadata, while the others go on without it.
//!
//! What it does not take waits in memory, until the memory alarm blocks publishers on all nodes. And whoever hears of a new leader has to write that down before it
//! goes on: of group 0 it would apply nothing, and changes of the metadata wait for every node that is heard. So the process ends, as it does after a
//! write that failed.
//!
//! It is the same with a disk that has no room for the checkpoint of a snapshot of the metadata: group 0 applies nothing before that is written.

use leveret_storage::Location;

use super::Mirror;

/// Milliseconds between two looks.
const LOOK_MS: u64 = 250;
/// Looks in a row at which nothing has become durable. A process that was stopped did not look.
const LOOKS_MAX: u32 = 80;

/// How long a disk has taken nothing that waits for it.
#[derive(Default)]
pub(crate) struct Standstill {
    durable: Location,
    looks: u32,
    /// What was committed in the middle of that time. If nothing comes after it, the others' disks may stand still, too.
    committed: u64,
    /// Looks in a row at which the metadata waited for room.
    full: u32,
}

impl Standstill {
    /// `waits`: for room for the metadata, and the others can do without this node.
    fn is_full(&mut self, waits: bool) -> bool {
        self.full = if waits { self.full + 1 } else { 0 };
        self.full >= LOOKS_MAX
    }

    /// `end`: of what waits. `committed`: entries, of all groups together. `rest`: looks that may pass before anything is synced for which nobody waits.
    fn is_over(&mut self, durable: Location, end: Location, committed: u64, rest: u32) -> bool {
        let stands = durable < end && durable == self.durable;
        self.durable = durable;
        self.looks = if stands { self.looks + 1 } else { 0 };
        if self.looks <= rest + LOOKS_MAX / 2 {
            self.committed = committed;
        }
        self.looks >= rest + LOOKS_MAX && committed > self.committed
    }
}

impl Mirror {
    /// To be called every quarter of a second.
    pub(crate) fn watch_disk(&self, standstill: &mut Standstill) {
        let Some(node) = self.node() else { return };
        let journal = node.store().journal();
        let committed = self.rafts().map(|raft| raft.known_committed()).sum();
        let rest = (node.config().journal.sync_interval_ms / LOOK_MS) as u32;
        if standstill.is_over(journal.durable(), journal.end(), committed, rest) {
            node.stop()
                .now("the disk has taken nothing for 20 s, and the other nodes go on");
        }
        let metadata = self.metadata.get();
        let waits = metadata.is_some_and(|raft| raft.waits_for_room()) && self.is_dispensable();
        if standstill.is_full(waits) {
            node.stop().now(
                "the disk has had no room for the metadata for 20 s, and the other nodes wait for it",
            );
        }
    }

    /// Whether the nodes that are heard are a majority without this one.
    fn is_dispensable(&self) -> bool {
        let (voters, mut others) = (self.voters(), self.up_nodes());
        others.remove(&self.id);
        voters.intersection(&others).count() > voters.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metadata_may_wait_for_room_for_a_while() {
        let mut disk = Standstill::default();
        assert!(!(1..LOOKS_MAX).any(|_| disk.is_full(true)));
        assert!(!disk.is_full(false));
        assert!(!(1..LOOKS_MAX).any(|_| disk.is_full(true)));
        assert!(disk.is_full(true));
    }

    #[test]
    fn a_disk_stands_still_if_others_go_on_without_it() {
        let mut disk = Standstill::default();
        let mut looks = |count: u32, durable: fn(u32) -> u32, end, committed: fn(u32) -> u64| {
            (0..count).any(|look| {
                let (durable, end) = (Location::new(1, durable(look)), Location::new(1, end));
                disk.is_over(durable, end, committed(look), 1)
            })
        };
        // There is nothing to be written, or the disk is slow.
        assert!(!looks(1000, |_| 64, 64, u64::from));
        assert!(!looks(1000, |look| 128 + look / 70, 4096, u64::from));
        // All nodes have one disk, and that is away.
        assert!(!looks(1000, |_| 1024, 4096, |_| 9));
        assert!(looks(1, |_| 1024, 4096, |_| 10));
        assert!(!looks(1 + LOOKS_MAX, |_| 2048, 4096, u64::from));
        assert!(looks(1, |_| 2048, 4096, |_| 1000));
    }
}
