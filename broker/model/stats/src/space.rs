//! The disk space of a node's journal.

/// The size of a journal and the work of its compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JournalSpace {
    /// Bytes of the segments that hold records, without the next segment and the spare files.
    pub disk_bytes: u64,
    /// Bytes of the live messages in the segments that the last checkpoint round covered. A message
    /// counts once for each queue group that holds it.
    pub live_bytes: u64,
    /// Bytes that compaction has written since the node started.
    pub relocated_bytes: u64,
    /// Bytes that compaction has read to measure segments since the node started.
    pub surveyed_bytes: u64,
}
