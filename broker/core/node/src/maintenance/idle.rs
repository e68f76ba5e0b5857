//! Gives disk space back without waiting for traffic: after a backlog is deleted, and when the node
//! becomes idle.

use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_host::Age;
use leveret_storage::Journal;

use crate::{Base, ResourceMonitor, Storage};

/// The node's traffic is judged in windows of this fraction of the checkpoint interval.
const WINDOW_DIVISOR: u32 = 6;
const WINDOW_MIN: Duration = Duration::from_secs(1);
/// A window is idle if less than this fraction of a segment is written in it.
const IDLE_DIVISOR: u64 = 16;
/// Idle windows after which the files that only speed up a busy node are removed.
const RELEASE_WINDOWS: u32 = 2;
/// A journal counts as empty below this many bytes of messages.
const EMPTY_BYTES: u64 = 1 << 20;

/// Watches the traffic and the backlog, and says when a checkpoint round would free space.
pub(super) struct IdleWatch {
    storage: Arc<Storage>,
    monitor: Arc<ResourceMonitor>,
    window_start: Instant,
    /// The result of [`traffic_bytes`] at `window_start`.
    traffic_bytes: u64,
    /// Idle windows in a row.
    idle_windows: u32,
    /// Idle windows in a row at whose end all nodes were connected and without an alarm.
    calm_windows: u32,
    /// The journal's last segment, whether the cluster was calm and whether the log blocked
    /// publishers, when an idle node last asked for rounds.
    settled: Option<(u32, bool, bool)>,
    /// The result of [`Storage::backlog_bytes`] at `window_start`.
    backlog_bytes: u64,
    /// The bytes of busy windows since the journal was last shrunk, or of its largest backlog.
    burst_bytes: u64,
}

/// The bytes that clients have caused in the journal and the pager.
fn traffic_bytes(base: &Base) -> u64 {
    let (journal, pager) = (base.store().journal(), base.store().pager());
    let appended = journal.stats().append_bytes + pager.stats().append_bytes;
    appended.saturating_sub(base.bodies().compactor().relocated_bytes())
}

pub(super) fn sealed_bytes(journal: &Journal) -> u64 {
    let segments = journal.segments();
    let sealed = segments.iter().filter(|segment| segment.sealed);
    sealed.map(|segment| segment.file_bytes).sum()
}

impl IdleWatch {
    pub(super) fn new(storage: &Arc<Storage>, monitor: &Arc<ResourceMonitor>) -> Self {
        IdleWatch {
            storage: Arc::clone(storage),
            monitor: Arc::clone(monitor),
            window_start: leveret_host::now(),
            traffic_bytes: traffic_bytes(&storage.base),
            idle_windows: 0,
            calm_windows: 0,
            settled: None,
            backlog_bytes: storage.backlog_bytes(),
            burst_bytes: 0,
        }
    }

    /// Returns whether rounds are due now.
    pub(super) fn poll(&mut self, base: &Base) -> bool {
        let interval = Duration::from_millis(base.config.journal.checkpoint_interval_ms);
        if self.window_start.age() < WINDOW_MIN.max(interval / WINDOW_DIVISOR) {
            return false;
        }
        self.end_window(base);
        let journal = base.store().journal();
        let segment_bytes = base.config.journal.segment_size_bytes;
        let (sealed, backlog) = (sealed_bytes(journal), self.storage.backlog_bytes());
        let earlier = std::mem::replace(&mut self.backlog_bytes, backlog);
        self.burst_bytes = self.burst_bytes.max(sealed.min(earlier));
        // A backlog that filled a part of a segment has halved, and has left dead segments.
        let mut is_due =
            earlier >= segment_bytes / 4 && backlog <= earlier / 2 && sealed / 2 > backlog;
        if self.idle_windows >= RELEASE_WINDOWS {
            self.monitor.remove_spares();
            if backlog < EMPTY_BYTES && self.burst_bytes >= segment_bytes {
                self.shrink(base);
            }
        }
        if self.idle_windows > 0 {
            let (is_calm, is_blocked) = (self.calm_windows > 0, self.is_blocked_by_log(base));
            let now = Some((journal.end().segment(), is_calm, is_blocked));
            let has_sealed = sealed > 0 || journal.end().segment() > journal.written().segment();
            is_due |= std::mem::replace(&mut self.settled, now) != now && has_sealed;
        }
        is_due
    }

    /// Whether the last window was idle.
    pub(super) fn is_idle(&self) -> bool {
        self.idle_windows > 0
    }

    fn end_window(&mut self, base: &Base) {
        self.window_start = leveret_host::now();
        let traffic = traffic_bytes(base);
        let written = traffic.saturating_sub(std::mem::replace(&mut self.traffic_bytes, traffic));
        let is_idle = written < base.config.journal.segment_size_bytes / IDLE_DIVISOR;
        let is_whole = self.storage.are_all_connected();
        let is_calm = is_idle && is_whole && base.alarms().others().is_empty();
        let count = |windows: u32, holds: bool| if holds { windows.saturating_add(1) } else { 0 };
        self.idle_windows = count(self.idle_windows, is_idle);
        self.calm_windows = count(self.calm_windows, is_calm);
        if !is_idle {
            self.burst_bytes += written;
        }
    }

    /// Continues the journal and the pager in short segments, as on a new node.
    fn shrink(&mut self, base: &Base) {
        self.burst_bytes = 0;
        base.store().journal().shrink();
        base.store().pager().shrink();
    }

    /// Whether this node's disk alarm blocks publishers although a segment's worth of the journal,
    /// or most of it, is dead. No further write would then move the log that is kept for followers.
    fn is_blocked_by_log(&self, base: &Base) -> bool {
        let has_dead_part = || {
            let sealed = sealed_bytes(base.store().journal());
            let dead_min = base.config.journal.segment_size_bytes.min(sealed / 2);
            self.backlog_bytes < sealed - dead_min
        };
        base.alarms().disk()
            && !base.alarms().is_contained()
            && self.idle_windows > 0
            && has_dead_part()
    }

    /// How much of the journal a cluster node keeps for followers that are behind. While no node is
    /// away or busy, or if that log blocks publishers, that is only the current segment.
    pub(super) fn log_keep_bytes(&self, base: &Base) -> u64 {
        let is_whole = self.storage.are_all_connected();
        if self.calm_windows > 0 && is_whole || self.is_blocked_by_log(base) {
            base.store().journal().end().offset().into()
        } else {
            u64::MAX
        }
    }
}
