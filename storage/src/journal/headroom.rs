//! Predicts how much the journal can take before the free space falls to a limit.

use std::io;

use super::Journal;

/// This share of a segment stays free above the limit, for checkpoints and other small files.
const FILES_SHARE: u64 = 16;

impl Journal {
    /// The bytes that can be appended while `limit_bytes` of the disk stay free. The journal takes
    /// its space in whole segments, one segment ahead of the writer.
    ///
    /// # Errors
    /// The free space cannot be read.
    pub fn headroom(&self, limit_bytes: u64) -> io::Result<u64> {
        let supply = &self.shared.supply;
        let segment_bytes = u64::from(self.shared.config.segment_size_bytes);
        let (end, capacity) = self.shared.tail.lock().place();
        // The writer asks for a further segment when it reaches the one that has the end.
        let wanted = 1 + u64::from(end.segment().saturating_sub(self.written().segment()));
        let held = supply.unused_files() * segment_bytes;
        let limit_bytes = limit_bytes.saturating_add(segment_bytes / FILES_SHARE);
        let free = (self.space()?.available_bytes.saturating_add(held)).saturating_sub(limit_bytes);
        if supply.copies_on_write() {
            // A write can need space besides that of its preallocated segment.
            return Ok(free.saturating_sub((wanted + 1) * segment_bytes) / 2);
        }
        let rest = u64::from(capacity.saturating_sub(end.offset()));
        let whole = free / segment_bytes * segment_bytes;
        Ok(whole
            .saturating_add(rest)
            .saturating_sub(wanted * segment_bytes))
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::Location;

    use crate::disk::sim::SimDisk;
    use crate::journal::shrink::tests::{MIB, append, open};

    #[test]
    fn used_up_headroom_leaves_space_for_a_checkpoint() {
        const LIMIT_BYTES: u64 = 100 * MIB;
        let disk = SimDisk::new();
        disk.set_capacity(1 << 40);
        let (journal, _) = open(&disk, Location::ZERO);
        assert!(append(&journal, 1, 2 * MIB));
        let free_bytes = || journal.space().expect("no fault").available_bytes;
        // Two further segments fit above the limit, and only a block besides.
        disk.set_capacity((1 << 40) - free_bytes() + LIMIT_BYTES + 18 * MIB + 4096);
        let mut index = 1;
        while journal.headroom(LIMIT_BYTES).expect("no fault") > 2 * MIB {
            index += 1;
            assert!(append(&journal, index, MIB));
            journal.step(true);
        }
        assert!(index > 9, "the journal took only {index} entries");
        assert!(free_bytes() >= LIMIT_BYTES + MIB / 2);
    }
}
