//! Counts leader changes and leaderless periods as this node's clients experience them.

use std::time::{Duration, Instant};

use leveret_bytes::NodeId;
use leveret_cluster::raft::types::LastingTerm;
use leveret_storage::{Histogram, HistogramCell};
use parking_lot::Mutex;

#[derive(Default)]
struct State {
    /// Node and term of the last leader.
    leader: Option<(NodeId, LastingTerm)>,
    /// Since when no leader is known.
    leaderless_since: Option<Instant>,
    count: u64,
}

/// The leader changes of one group. A leader that announces itself again after a broken connection
/// does not count as a change.
#[derive(Default)]
pub struct Changes {
    state: Mutex<State>,
    /// Milliseconds from the loss of a leader to the next one's announcement.
    pauses_ms: HistogramCell,
}

impl Changes {
    /// Records that the leader was lost.
    pub fn lost(&self, now: Instant) {
        self.state.lock().leaderless_since.get_or_insert(now);
    }

    /// Records that `node` leads in `term`.
    pub fn led(&self, node: NodeId, term: LastingTerm, now: Instant) {
        let mut state = self.state.lock();
        let leaderless_since = state.leaderless_since.take();
        let before = state.leader.replace((node, term));
        if before.is_none() || before == Some((node, term)) {
            return;
        }
        state.count += 1;
        let pause =
            leaderless_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        let ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        self.pauses_ms.record(ms);
    }

    /// The number of changes, and a histogram of the leaderless periods in milliseconds.
    pub fn read(&self) -> (u64, Histogram) {
        (self.state.lock().count, self.pauses_ms.read())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_counts_once_and_pause_starts_at_first_loss() {
        let changes = Changes::default();
        let at = |base: Instant, ms| base + Duration::from_millis(ms);
        let base = Instant::now();
        // Neither the first leader nor a repeated announcement is a change.
        changes.led(NodeId(1), LastingTerm(3), base);
        changes.lost(at(base, 10));
        changes.led(NodeId(1), LastingTerm(3), at(base, 20));
        assert_eq!(changes.read().0, 0);
        changes.lost(at(base, 100));
        changes.lost(at(base, 150));
        changes.led(NodeId(2), LastingTerm(4), at(base, 300));
        let (count, pauses) = changes.read();
        assert_eq!((count, pauses.count(), pauses.sum), (1, 1, 200));
        // A leadership transfer has no leaderless period.
        changes.led(NodeId(3), LastingTerm(5), at(base, 900));
        let (count, pauses) = changes.read();
        assert_eq!((count, pauses.count(), pauses.sum), (2, 2, 200));
    }
}
