//! Frees disk space: decides when a checkpoint round runs, and compacts the pager.

use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_cluster::reclaim::{self, RELOCATE_BYTES_MAX, Reclaim};
use leveret_storage::Location;

use crate::Node;

/// Journal bytes after which a checkpoint round runs, regardless of the interval.
const ROUND_BYTES: u64 = 256 << 20;
/// The lower threshold that applies while rounds are cheap. It is one segment, so that the writer
/// gets recycled segments, on which fsync is faster than on new ones.
const CHEAP_ROUND_BYTES: u64 = 64 << 20;
/// Rounds count as cheap once the time since the last one is this many times its duration.
const CHEAP_ROUND_FACTOR: u32 = 8;
/// A round that runs before its interval relocates at most one byte for this many bytes written
/// since the last round. Its purpose is only to free segments for the writer.
const RELOCATE_DIVISOR: u64 = 2;
/// The interval between rounds while disk space is low.
const LOW_DISK_INTERVAL: Duration = Duration::from_secs(1);

/// Schedules checkpoint rounds by the time and the bytes written since the last one.
pub(super) struct Reclaimer {
    node: Arc<Node>,
    last_round: Instant,
    last_duration: Duration,
    last_end: Location,
    last_bytes: u64,
    last_failed: bool,
    /// A backup pinned segments during the last round.
    last_pinned: bool,
}

impl Reclaimer {
    pub(super) fn new(node: Arc<Node>) -> Self {
        let last_end = node.store().journal().end();
        // Also check at every new segment, because the journal can fill the disk between two
        // periodic checks.
        let weak = Arc::downgrade(&node);
        node.store().journal().on_segment(move || {
            if let Some(node) = weak.upgrade() {
                node.check_disk();
            }
        });
        Reclaimer {
            node,
            last_round: Instant::now(),
            last_duration: Duration::ZERO,
            last_end,
            last_bytes: 0,
            last_failed: false,
            last_pinned: false,
        }
    }

    /// Runs a checkpoint round if enough bytes were written, or if the interval has passed since a
    /// write.
    pub(super) fn run_if_due(&mut self) {
        let journal = self.node.store().journal();
        let end = journal.end();
        let is_new = end != self.last_end;
        let is_disk_low = self.node.alarms().disk() || journal.is_starved();
        // Without new writes, run only if disk space is low or the last round failed. Blocked
        // publishers write nothing, but a failed checkpoint may fit by now, and a snapshot transfer
        // that pinned segments may have ended.
        let is_pinned = !self.node.bodies().pins().is_empty();
        let is_unpinned = self.last_pinned && !is_pinned;
        let is_requested = self.node.damage().take_checkpoint_request();
        if !is_requested && !is_new && !is_disk_low && !self.last_failed && !is_unpinned {
            return;
        }
        let bytes = journal.stats().append_bytes;
        let mut interval = Duration::from_millis(self.node.config().journal.checkpoint_interval_ms);
        if is_disk_low && is_new {
            // Publishers are waiting for the space that a round may free.
            interval = interval.min(LOW_DISK_INTERVAL);
        }
        let elapsed = self.last_round.elapsed();
        let due = match elapsed >= self.last_duration * CHEAP_ROUND_FACTOR {
            true => CHEAP_ROUND_BYTES,
            false => ROUND_BYTES,
        };
        let written = bytes - self.last_bytes;
        if !is_requested && written < due && elapsed < interval {
            return;
        }
        self.last_end = end;
        self.last_pinned = is_pinned;
        let started = Instant::now();
        let relocate_bytes_max = match elapsed < interval {
            true => RELOCATE_BYTES_MAX.min(written / RELOCATE_DIVISOR),
            false => RELOCATE_BYTES_MAX,
        };
        let done = match self.node.cluster() {
            Some(cluster) => cluster
                .reclaim(relocate_bytes_max)
                .map(|removed| tracing::debug!(removed, "checkpoint")),
            None => self
                .node
                .reclaim(relocate_bytes_max)
                .map(|round| tracing::debug!(?round, "checkpoint"))
                .map_err(|error| error.to_string()),
        };
        self.last_failed = done.is_err();
        if let Err(error) = done {
            tracing::error!(
                %error,
                "checkpoint failed; the journal grows until one succeeds. Check the free disk \
                 space and the open-file limit"
            );
        }
        self.last_round = Instant::now();
        self.last_duration = self.last_round - started;
        // The round's own writes do not count towards the next one.
        self.last_bytes = self.node.store().journal().stats().append_bytes;
    }
}

impl Node {
    /// Removes empty pager segments and compacts part of the sparse ones. A queue without consumers
    /// can keep one message in every segment.
    pub fn trim_pager(&self) {
        self.bodies.trim_pager();
        let sparse = self.bodies.sparse_pages();
        if !sparse.is_empty() {
            self.groups
                .iter()
                .for_each(|group| group.compact_pages(&sparse));
        }
    }

    /// Checkpoints the metadata and every local group, and removes the segments that are not
    /// needed.
    ///
    /// # Errors
    /// Returns the I/O error that ended the round.
    pub fn checkpoint(&self) -> Result<reclaim::Round, reclaim::ReclaimError> {
        self.reclaim(RELOCATE_BYTES_MAX)
    }

    /// Like [`Self::checkpoint`], but relocates at most about `relocate_bytes_max` bytes of
    /// messages.
    fn reclaim(&self, relocate_bytes_max: u64) -> Result<reclaim::Round, reclaim::ReclaimError> {
        let mut groups: Vec<&dyn Reclaim> = vec![self];
        groups.extend(self.groups.iter().map(|g| &**g as &dyn Reclaim));
        reclaim::round(&self.store, &groups, relocate_bytes_max)
    }
}
