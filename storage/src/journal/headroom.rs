//! Predicts how much the journal can take before the free space falls to a limit.

use std::io;

use super::Journal;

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
