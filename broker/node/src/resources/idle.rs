//! Gives disk space back without waiting for traffic: after a backlog is deleted, and when the node
//! becomes idle.

use std::time::{Duration, Instant};

use leveret_host::Age;
use leveret_storage::Journal;

use crate::Node;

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
    window_start: Instant,
    /// The result of [`traffic_bytes`] at `window_start`.
    traffic_bytes: u64,
    /// Idle windows in a row.
    idle_windows: u32,
    /// Idle windows in a row at whose end all nodes were connected and without an alarm.
    calm_windows: u32,
    /// The journal's last segment, and whether the cluster was calm, when an idle node last asked
    /// for rounds.
    settled: Option<(u32, bool)>,
    /// The result of [`backlog_bytes`] at `window_start`.
    backlog_bytes: u64,
    /// The bytes of busy windows since the journal was last shrunk, or of its largest backlog.
    burst_bytes: u64,
}

/// The bytes that clients have caused in the journal and the pager.
fn traffic_bytes(node: &Node) -> u64 {
    let (journal, pager) = (node.store().journal(), node.store().pager());
    let appended = journal.stats().append_bytes + pager.stats().append_bytes;
    appended.saturating_sub(node.bodies().compactor().relocated_bytes())
}

fn sealed_bytes(journal: &Journal) -> u64 {
    let segments = journal.segments();
    let sealed = segments.iter().filter(|segment| segment.sealed);
    sealed.map(|segment| segment.file_bytes).sum()
}

/// An estimate of the bytes of all journaled messages, counted once for each queue.
pub(super) fn backlog_bytes(node: &Node) -> u64 {
    let replicated = node.cluster().into_iter().flat_map(|c| c.all_groups());
    let replicated = replicated.map(|member| member.group.journaled_bytes());
    let local = node.groups().iter().map(|group| group.journaled_bytes());
    local.chain(replicated).sum()
}

impl IdleWatch {
    pub(super) fn new(node: &Node) -> Self {
        IdleWatch {
            window_start: leveret_host::now(),
            traffic_bytes: traffic_bytes(node),
            idle_windows: 0,
            calm_windows: 0,
            settled: None,
            backlog_bytes: backlog_bytes(node),
            burst_bytes: 0,
        }
    }

    /// Returns whether rounds are due now.
    pub(super) fn poll(&mut self, node: &Node) -> bool {
        let interval = Duration::from_millis(node.config().journal.checkpoint_interval_ms);
        if self.window_start.age() < WINDOW_MIN.max(interval / WINDOW_DIVISOR) {
            return false;
        }
        self.end_window(node);
        let journal = node.store().journal();
        let segment_bytes = node.config().journal.segment_size_bytes;
        let (sealed, backlog) = (sealed_bytes(journal), backlog_bytes(node));
        let earlier = std::mem::replace(&mut self.backlog_bytes, backlog);
        self.burst_bytes = self.burst_bytes.max(sealed.min(earlier));
        // A backlog that filled a part of a segment has halved, and has left dead segments.
        let mut is_due =
            earlier >= segment_bytes / 4 && backlog <= earlier / 2 && sealed / 2 > backlog;
        if self.idle_windows >= RELEASE_WINDOWS {
            node.remove_spares();
            if backlog < EMPTY_BYTES && self.burst_bytes >= segment_bytes {
                self.shrink(node);
            }
        }
        if self.idle_windows > 0 {
            let now = Some((journal.end().segment(), self.calm_windows > 0));
            let has_sealed = sealed > 0 || journal.end().segment() > journal.written().segment();
            is_due |= std::mem::replace(&mut self.settled, now) != now && has_sealed;
        }
        is_due
    }

    fn end_window(&mut self, node: &Node) {
        self.window_start = leveret_host::now();
        let traffic = traffic_bytes(node);
        let written = traffic.saturating_sub(std::mem::replace(&mut self.traffic_bytes, traffic));
        let is_idle = written < node.config().journal.segment_size_bytes / IDLE_DIVISOR;
        let is_whole = node
            .cluster()
            .is_none_or(|c| c.detector().are_all_connected());
        let is_calm = is_idle && is_whole && node.alarms().others().is_empty();
        let count = |windows: u32, holds: bool| if holds { windows.saturating_add(1) } else { 0 };
        self.idle_windows = count(self.idle_windows, is_idle);
        self.calm_windows = count(self.calm_windows, is_calm);
        if !is_idle {
            self.burst_bytes += written;
        }
    }

    /// Continues the journal and the pager in short segments, as on a new node.
    fn shrink(&mut self, node: &Node) {
        self.burst_bytes = 0;
        node.store().journal().shrink();
        node.store().pager().shrink();
    }

    /// How much of the journal a cluster node keeps for followers that are behind. While no node is
    /// away or busy, that is only the current segment.
    pub(super) fn log_keep_bytes(&self, node: &Node) -> u64 {
        let is_whole = node
            .cluster()
            .is_some_and(|c| c.detector().are_all_connected());
        match self.calm_windows > 0 && is_whole {
            true => node.store().journal().end().offset().into(),
            false => u64::MAX,
        }
    }
}
