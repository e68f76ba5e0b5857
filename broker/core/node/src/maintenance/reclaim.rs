//! Frees disk space: decides when a checkpoint round runs, and compacts the pager.

use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::Location;
use leveret_cluster::log::reclaim::RELOCATE_BYTES_MAX;
use leveret_host::Age;
use leveret_storage::SegmentInfo;

use super::idle::{IdleWatch, sealed_bytes};
use super::moved::{MoveWatch, unreserved_bytes};
use crate::recovery::local_damage::Damage;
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
/// A backlog is being drained while it falls by this many bytes between two polls.
const DRAIN_BYTES: u64 = 1 << 20;
/// The interval between rounds while disk space is low.
const LOW_DISK_INTERVAL: Duration = Duration::from_secs(1);

/// The approximate bytes of a queue, exchange or binding in the checkpoints.
const OBJECT_BYTES: u64 = 200;
/// The bytes of metadata that rounds may write in each interval, on average, without traffic.
const METADATA_BYTES_PER_INTERVAL: u64 = 512 << 10;
/// The most intervals for which large metadata postpones a round.
const INTERVALS_MAX: u64 = 120;
/// How often the objects are counted while a round is postponed.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(1);
/// A round pays off once it can free this many times the bytes of the metadata.
const PAYOFF_FACTOR: u64 = 4;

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
    /// Disk space was low at the start of the last round.
    was_disk_low: bool,
    /// Rounds that are to run soon, even if nothing is written.
    owed: u32,
    /// While a round is postponed: when the metadata objects were counted, and their number.
    objects: Option<(Instant, usize)>,
    /// The backlog at the last poll, while rounds are owed.
    backlog_bytes: Option<u64>,
    /// Since when the next start would replay damage.
    damaged_since: Option<Instant>,
    /// Since when an idle node's logs hold more segments than it is to keep.
    unpurged_since: Option<Instant>,
    idle: IdleWatch,
    moves: MoveWatch,
}

/// Whether logs that start at `start` hold a segment beyond the last `keep_bytes` of the journal.
fn holds_old_segment(segments: &[SegmentInfo], start: Location, keep_bytes: u64) -> bool {
    let later = || {
        segments
            .iter()
            .filter(|segment| segment.id > start.segment())
    };
    later().next().is_some() && later().map(|segment| segment.bytes_used).sum::<u64>() >= keep_bytes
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
            objects: None,
            backlog_bytes: None,
            damaged_since: None,
            unpurged_since: None,
            idle: IdleWatch::new(storage, monitor),
            moves: MoveWatch::default(),
            base,
            storage: Arc::clone(storage),
            damage: Arc::clone(damage),
            last_round: leveret_host::now(),
            last_duration: Duration::ZERO,
            last_end,
            last_bytes: 0,
            last_failed: false,
            last_pinned: false,
            was_disk_low: false,
        }
    }

    /// Whether a round that can free `gain` bytes is worth writing all metadata. Until then, the
    /// journal holds the changes.
    fn pays_off(&mut self, gain: u64, interval: Duration) -> bool {
        let (counted_at, objects) = match self.objects {
            Some(known) if known.0.age() < RECOUNT_INTERVAL => known,
            _ => (leveret_host::now(), self.base.topology().object_count()),
        };
        let cost = objects as u64 * OBJECT_BYTES;
        let intervals = (cost / METADATA_BYTES_PER_INTERVAL).min(INTERVALS_MAX) as u32;
        let pays = intervals < 2
            || gain >= (PAYOFF_FACTOR * cost).min(ROUND_BYTES)
            || self.last_round.age() >= interval.saturating_mul(intervals);
        self.objects = (!pays).then_some((counted_at, objects));
        pays
    }

    /// Whether an owed round may run. A node that drains a backlog writes little and looks idle, but
    /// a round would read and relocate the messages that are consumed next.
    fn owes_round(&mut self) -> bool {
        let backlog = (self.owed > 0).then(|| self.storage.backlog_bytes());
        let earlier = std::mem::replace(&mut self.backlog_bytes, backlog);
        backlog.is_some_and(|now| {
            now < DRAIN_BYTES || earlier.is_some_and(|it| it < now + DRAIN_BYTES)
        })
    }

    /// Whether a round is due because the next start would replay damage. Moving the replay takes
    /// three rounds, or more while a group cannot purge. Their pauses grow up to `interval`.
    fn must_skip_damage(&mut self, interval: Duration) -> bool {
        let replayed = &self.damage.replayed;
        if let Some(start) = replayed.end().and_then(|_| self.storage.replay_start()) {
            replayed.note_replay_start(start);
        }
        // While a member is down, the others may depend on this log for their own repairs.
        if replayed.end().is_none() || !self.storage.are_all_connected() {
            self.damaged_since = None;
            return false;
        }
        let since = self.damaged_since.get_or_insert_with(leveret_host::now);
        self.last_round.age() >= interval.min(since.age() / 4)
    }

    /// Whether a round is due because an idle node's logs are not purged yet. No number of rounds
    /// is always enough: a leader postpones a purge while it sends the entries, and an entry may be
    /// applied long after the last write. The pauses between these rounds grow up to `interval`.
    fn must_purge_logs(&mut self, interval: Duration) -> bool {
        let start = self.idle.is_idle().then(|| self.storage.replay_start());
        let is_unpurged = start.flatten().is_some_and(|start| {
            let configured = self.base.config.cluster.log_keep_bytes;
            let keep_bytes = self.idle.log_keep_bytes(&self.base).min(configured);
            holds_old_segment(&self.base.store().journal().segments(), start, keep_bytes)
        });
        if !is_unpurged {
            self.unpurged_since = None;
            return false;
        }
        let since = self.unpurged_since.get_or_insert_with(leveret_host::now);
        self.last_round.age() >= interval.min(since.age() / 2)
    }

    /// Runs a checkpoint round if enough bytes were written, if the interval has passed since a
    /// write, or if a round can free space.
    pub(super) fn run_if_due(&mut self) {
        let mut interval = Duration::from_millis(self.base.config.journal.checkpoint_interval_ms);
        if self.idle.poll(&self.base) {
            // A cluster node checkpoints, then purges its logs, and then checkpoints the purge.
            let is_replicated = self.storage.queues.is_replicated();
            self.owed = if is_replicated { 3 } else { 1 };
        }
        self.owed = self.owed.max(self.moves.poll(&self.base));
        if self.owed == 0
            && self.last_round.age() >= interval / OWED_DIVISOR
            && self.must_purge_logs(interval)
        {
            self.owed = 1;
        }
        let elapsed = self.last_round.age();
        let skips_damage = self.must_skip_damage(interval);
        let is_requested = self.damage.take_checkpoint_request() || skips_damage;
        let is_owed = is_requested
            || self.owes_round() && elapsed >= self.last_duration.max(interval / OWED_DIVISOR);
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
        if is_disk_low && (is_new || !self.was_disk_low) {
            // Publishers are waiting for the space that a round may free.
            interval = interval.min(LOW_DISK_INTERVAL);
        }
        let due = if elapsed >= self.last_duration * CHEAP_ROUND_FACTOR {
            CHEAP_ROUND_BYTES
        } else {
            ROUND_BYTES
        };
        let written = bytes - self.last_bytes;
        let is_early = elapsed < interval && !is_owed;
        if written < due && is_early {
            return;
        }
        let is_urgent = is_requested || is_disk_low || self.last_failed;
        let gain = if is_owed || is_unpinned {
            written.max(sealed_bytes(journal))
        } else {
            written
        };
        if !is_urgent && !self.pays_off(gain, interval) {
            return;
        }
        self.last_end = end;
        self.last_pinned = is_pinned;
        self.was_disk_low = is_disk_low;
        let started = leveret_host::now();
        // A budget of one byte for each byte written keeps up with any traffic, because compaction
        // frees more than twice what it writes, except near the disk limit.
        let relocate_bytes_max = if is_early {
            written
        } else {
            written.max(RELOCATE_BYTES_MAX)
        };
        let mut log_keep_bytes = self.idle.log_keep_bytes(&self.base);
        if self.moves.awaits_space(self.owed > 0) {
            log_keep_bytes = log_keep_bytes.min(end.offset().into());
        }
        if self.damaged_since.is_some() {
            let journal = self.base.store().journal();
            log_keep_bytes = log_keep_bytes.min(self.damage.replayed.log_keep_bytes(journal));
        }
        self.base
            .bodies()
            .compactor()
            .set_room(unreserved_bytes(&self.base));
        let done = self.storage.run_round(relocate_bytes_max, log_keep_bytes);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_holds_an_old_segment_only_if_the_later_ones_have_all_that_is_kept() {
        let segments = [3, 4, 5].map(|id| SegmentInfo {
            id,
            bytes_used: 100,
            file_bytes: 100,
            sealed: id < 5,
        });
        let holds = |start, keep| holds_old_segment(&segments, Location::new(start, 8), keep);
        assert!(holds(4, 100) && holds(3, 200));
        assert!(!holds(4, 101) && !holds(3, 201) && !holds(5, 0));
    }
}
