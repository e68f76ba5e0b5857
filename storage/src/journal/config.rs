//! Settings of a journal.

use std::path::PathBuf;

use super::segment::SEGMENT_HEADER_BYTES;
use crate::error::JournalError;
use crate::record::HEADER_BYTES;

/// The minimum segment size, which is meant for tests.
const SEGMENT_SIZE_BYTES_MIN: u32 = 16 << 10;
/// The maximum segment size. Offsets must not overflow with one more record beyond it.
const SEGMENT_SIZE_BYTES_MAX: u32 = 1 << 30;

const _: () = assert!(SEGMENT_SIZE_BYTES_MIN > SEGMENT_HEADER_BYTES + 2 * HEADER_BYTES as u32);

/// When written bytes are made durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncPolicy {
    /// Sync immediately if a caller waits, and otherwise after `interval_ms`.
    Always {
        /// Milliseconds that an append without a waiter may stay unsynced.
        interval_ms: u64,
    },
    /// Never sync, as in a pager. Opening removes the segments of an earlier pager, and `durable`
    /// follows `written`.
    Never,
}

/// Settings of a journal.
#[derive(Debug, Clone)]
pub struct JournalConfig {
    /// The directory of the segments, created if missing. It should hold no unrelated files.
    pub dir: PathBuf,
    /// The size of a segment file, a multiple of 4096. A larger record gets its own segment. The
    /// first segment has at most 8 MiB unless free space is low, and that of a pager at most 64
    /// KiB.
    pub segment_size_bytes: u32,
    /// When to sync.
    pub sync: SyncPolicy,
    /// The limit on unwritten bytes at which appends block, except for `Journal::append_all`. This
    /// is a last resort: callers should apply backpressure much earlier, using
    /// `Journal::pending_bytes`.
    pub tail_bytes_max: u64,
    /// How many files of removed segments are kept for reuse. A new file must be zero-filled and
    /// synced, and takes fresh page cache. A busy journal therefore needs as many spares as it
    /// removes segments at once.
    pub spare_segments_max: usize,
    /// Identity of a new journal; random when `None`. An existing journal keeps its own.
    pub uuid: Option<[u8; 16]>,
}

impl JournalConfig {
    /// The defaults for a durable journal in `dir`: segments of 64 MiB, a sync interval of 100 ms,
    /// a tail of 256 MiB and six spare files.
    pub fn new(dir: impl Into<PathBuf>) -> JournalConfig {
        JournalConfig {
            dir: dir.into(),
            segment_size_bytes: 64 << 20,
            sync: SyncPolicy::Always { interval_ms: 100 },
            tail_bytes_max: 256 << 20,
            spare_segments_max: 6,
            uuid: None,
        }
    }

    pub(crate) fn check(&self) -> Result<(), JournalError> {
        let size = self.segment_size_bytes;
        if !(SEGMENT_SIZE_BYTES_MIN..=SEGMENT_SIZE_BYTES_MAX).contains(&size)
            || !size.is_multiple_of(4096)
        {
            return Err(JournalError::Config(format!(
                "segment_size_bytes = {size} must be a multiple of 4096 from {SEGMENT_SIZE_BYTES_MIN} to \
                 {SEGMENT_SIZE_BYTES_MAX}"
            )));
        }
        if matches!(self.sync, SyncPolicy::Always { interval_ms: 0 }) {
            return Err(JournalError::Config("interval_ms must not be 0".into()));
        }
        if self.tail_bytes_max == 0 {
            return Err(JournalError::Config("tail_bytes_max must not be 0".into()));
        }
        Ok(())
    }

    pub(crate) fn syncs(&self) -> bool {
        self.sync != SyncPolicy::Never
    }
}
