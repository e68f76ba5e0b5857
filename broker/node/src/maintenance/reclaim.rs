//! Frees disk space: decides when a checkpoint round runs, and compacts the pager.

use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_cluster::reclaim::RELOCATE_BYTES_MAX;
use leveret_host::Age;
use leveret_storage::Location;

use super::idle::IdleWatch;
use crate::damage::Damage;
use crate::{Base, ResourceMonitor, Storage};

/// Journal bytes after which a checkpoint round runs, regardless of the interval.
const ROUND_BYTES: u64 = 256 << 20;
/// The lower threshold that applies while rounds are cheap. It is one segment, so that the writer
/// gets recycled segments, on which fsync is faster than on new ones.
const CHEAP_ROUND_BYTES: u64 = 64 << 20;
/// Rounds count as cheap once the time since the last one is this many times its duration.
const CHEAP_ROUND_FACTOR: u32 = 8;
/// A round that is owed runs after this fraction of the checkpoint interval.
const OWED_DIVISOR: u32 = 30;
/// The interval between rounds while disk space is low.
const LOW_DISK_INTERVAL: Duration = Duration::from_secs(1);

/// Schedules checkpoint rounds by the time and the bytes written since the last one.
pub(super) struct Reclaimer {
    base: Arc<Base>,
    storage: Arc<Storage>,
    damage: Arc<Damage>,
    last_round: Instant,
    last_duration: Duration,
    last_end: Location,
    last_bytes: u64,
    last_failed: bool,
    /// A backup pinned segments during the last round.
    last_pinned: bool,
    /// Rounds that are to run soon, even if nothing is written.
    owed: u32,
    idle: IdleWatch,
}

impl Reclaimer {
    pub(super) fn new(
        storage: &Arc<Storage>,
        monitor: &Arc<ResourceMonitor>,
        damage: &Arc<Damage>,
    ) -> Self {
        let base = Arc::clone(&storage.base);
        let last_end = base.store().journal().end();
        // Also check at every new segment, because the journal can fill the disk between two
        // periodic checks.
        let weak = Arc::downgrade(monitor);
        base.store().journal().on_segment(move || {
            if let Some(monitor) = weak.upgrade() {
                monitor.check_disk();
            }
        });
        Reclaimer {
            owed: 0,
            idle: IdleWatch::new(storage, monitor),
            base,
            storage: Arc::clone(storage),
            damage: Arc::clone(damage),
            last_round: leveret_host::now(),
            last_duration: Duration::ZERO,
            last_end,
            last_bytes: 0,
            last_failed: false,
            last_pinned: false,
        }
    }

    /// Runs a checkpoint round if enough bytes were written, if the interval has passed since a
    /// write, or if a round can free space.
    pub(super) fn run_if_due(&mut self) {
        if self.idle.poll(&self.base) {
            // A cluster node checkpoints, then purges its logs, and then checkpoints the purge.
            self.owed = if self.storage.is_replicated() { 3 } else { 1 };
        }
        let mut interval = Duration::from_millis(self.base.config().journal.checkpoint_interval_ms);
        let elapsed = self.last_round.age();
        let is_owed = self.damage.take_checkpoint_request()
            || self.owed > 0 && elapsed >= self.last_duration.max(interval / OWED_DIVISOR);
        let journal = self.base.store().journal();
        let end = journal.end();
        let is_new = end != self.last_end;
        let is_disk_low = self.base.alarms().disk() || journal.is_starved();
        // Without new writes, run only if disk space is low or the last round failed. Blocked
        // publishers write nothing, but a failed checkpoint may fit by now, and a snapshot transfer
        // that pinned segments may have ended.
        let is_pinned = !self.base.bodies().pins().is_empty();
        let is_unpinned = self.last_pinned && !is_pinned;
        if !is_new && !is_disk_low && !self.last_failed && !is_unpinned && !is_owed {
            return;
        }
        let bytes = journal.stats().append_bytes;
        if is_disk_low && is_new {
            // Publishers are waiting for the space that a round may free.
            interval = interval.min(LOW_DISK_INTERVAL);
        }
        let due = match elapsed >= self.last_duration * CHEAP_ROUND_FACTOR {
            true => CHEAP_ROUND_BYTES,
            false => ROUND_BYTES,
        };
        let written = bytes - self.last_bytes;
        let is_early = elapsed < interval && !is_owed;
        if written < due && is_early {
            return;
        }
        self.last_end = end;
        self.last_pinned = is_pinned;
        let started = leveret_host::now();
        // A budget of one byte for each byte written keeps up with any traffic, because compaction
        // frees more than twice what it writes.
        let relocate_bytes_max = match is_early {
            true => written,
            false => written.max(RELOCATE_BYTES_MAX),
        };
        let done = self
            .storage
            .run_round(relocate_bytes_max, self.idle.log_keep_bytes(&self.base));
        self.last_failed = done.is_err();
        let is_unfinished = done.is_ok() && self.base.bodies().compactor().is_unfinished();
        self.owed = self.owed.saturating_sub(1).max(is_unfinished.into());
        if let Err(error) = done {
            tracing::error!(
                %error,
                "checkpoint failed; the journal grows until one succeeds. Check the free disk \
                 space and the open-file limit"
            );
        }
        self.last_round = leveret_host::now();
        self.last_duration = self.last_round - started;
        // The round's own writes do not count towards the next one.
        self.last_bytes = self.base.store().journal().stats().append_bytes;
    }
}
