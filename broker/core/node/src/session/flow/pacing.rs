//! Applies the flow control of replicated groups to one connection.

use leveret_bytes::{GroupId, QueueId};
use leveret_replication::session::BULK_BYTES;

use crate::Submission;
use crate::session::Sessions;
use crate::session::publish::Confirms;

/// The longest pause between two reads, so that heartbeats and methods still get through.
pub(super) const PAUSE_MS_MAX: u64 = 500;
/// How long after a settlement a connection counts as a consumer. A pause would delay its acks.
const CONSUMER_MS: u64 = 1000;

/// A connection's window and pause. A standalone node sets neither.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The sum of the windows of the groups in the last batch with publishes.
    window: Option<usize>,
    /// The queue that pauses the connection, and the latest end of that pause.
    paused: Option<(GroupId, QueueId, u64)>,
    consumes_until_ms: u64,
}

impl Pacing {
    /// Records one part of a batch. `is_first` says that no earlier part had publishes.
    #[inline]
    pub(super) fn note(
        &mut self,
        parts: &Sessions,
        group: GroupId,
        submission: &Submission<'_>,
        is_first: bool,
        now_ms: u64,
    ) {
        let Some(session) = parts.queues.session(group) else {
            return;
        };
        if !submission.settles.is_empty() {
            self.consumes_until_ms = now_ms + CONSUMER_MS;
        }
        let Some(entry) = &submission.entry else {
            return;
        };
        let others = self.window.filter(|_| !is_first).unwrap_or(0);
        self.window = Some(others.saturating_add(session.window()));
        if entry.len() >= BULK_BYTES
            && now_ms >= self.consumes_until_ms
            && let Some(queue) = session.paused_queue(entry.queues())
        {
            self.paused = Some((group, queue, now_ms + PAUSE_MS_MAX));
        }
    }

    /// Whether the connection has used its window.
    #[inline]
    pub(super) fn is_full(&self, confirms: &Confirms) -> bool {
        self.window.is_some_and(|window| confirms.fills(window))
    }

    /// Whether a queue still pauses the connection.
    #[inline]
    pub(super) fn is_paused(&mut self, parts: &Sessions) -> bool {
        self.paused = self.paused.filter(|&(group, queue, until_ms)| {
            let session = parts.queues.session(group);
            parts.base.now_ms() < until_ms
                && session.is_some_and(|it| it.paused_queue(std::iter::once(queue)).is_some())
        });
        self.paused.is_some()
    }
}
