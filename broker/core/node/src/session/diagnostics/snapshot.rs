//! What each session waits for and what it holds, for `doctor`. A session reads this from the state
//! that holds its client, so a wait shows whatever its cause is.

use std::borrow::BorrowMut;
use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::{Location, QueueId};
use leveret_topology::OwnerId;
use parking_lot::Mutex;

use crate::ConnectionInfo;
use crate::clients::outbox::ChannelReport;
use crate::session::channels::each;
use crate::session::{Channels, ClientSession, SessionChannel, Sessions};

/// Limit on the unacknowledged deliveries of a channel that are examined, oldest first.
const EXAMINED_MAX: usize = 16 * 1024;

/// The node's times at which a session's waits began, or last made progress.
#[derive(Debug, Default)]
pub(in crate::session) struct Waits {
    pub answer_ms: u64,
    pub confirm_ms: u64,
    pub journal_ms: u64,
}

/// A snapshot of one session.
#[derive(Debug, Clone, Default)]
pub struct SessionSnapshot {
    /// The longest wait for the node: its milliseconds without progress, and what it waits for.
    pub wait: Option<(u64, &'static str)>,
    /// Deliveries have left their queues and are not written to the client yet.
    pub has_unsent: bool,
    /// The number of unacknowledged deliveries, by channel, queue id and age in seconds.
    pub unacked: BTreeMap<(u16, QueueId, u32), u64>,
}

/// The number of surveys that run, and the snapshots that they have collected.
#[derive(Default)]
pub(in crate::session) struct Surveys(Mutex<(usize, BTreeMap<OwnerId, SessionSnapshot>)>);

impl Sessions {
    /// Asks every session for its channels and its [`SessionSnapshot`]. Blocks.
    pub fn survey(&self) -> Vec<(Arc<ConnectionInfo>, Vec<ChannelReport>, SessionSnapshot)> {
        self.surveys.0.lock().0 += 1;
        let answers = self.base.connections().channels().into_iter();
        let mut snapshots = {
            let (running, snapshots) = &mut *self.surveys.0.lock();
            *running -= 1;
            match running {
                0 => std::mem::take(snapshots),
                _ => snapshots.clone(),
            }
        };
        answers
            .filter_map(|(info, channels)| {
                snapshots.remove(&info.id).map(|it| (info, channels, it))
            })
            .collect()
    }
}

impl ClientSession {
    /// Adds this session's snapshot to the surveys, if any runs.
    pub(in crate::session) fn answer_survey<C: BorrowMut<SessionChannel>>(
        &self,
        channels: &Channels<C>,
        has_unconfirmed: bool,
    ) {
        if self.parts.surveys.0.lock().0 == 0 {
            return;
        }
        let mut snapshot = SessionSnapshot {
            wait: self.longest_wait(has_unconfirmed),
            has_unsent: self.deliveries.has_pending() || self.outbox.queued_bytes() > 0,
            unacked: BTreeMap::new(),
        };
        for channel in each(channels) {
            for (queue, at_s) in channel.delivery_times().take(EXAMINED_MAX) {
                let key = (channel.number(), queue, self.uptime_s.saturating_sub(at_s));
                *snapshot.unacked.entry(key).or_default() += 1;
            }
        }
        if let (1.., snapshots) = &mut *self.parts.surveys.0.lock() {
            snapshots.insert(self.id, snapshot);
        }
    }

    fn longest_wait(&self, has_unconfirmed: bool) -> Option<(u64, &'static str)> {
        let (waits, memory_ms) = (&self.waits, self.flow.memory_wait_ms());
        let awaits_commit = has_unconfirmed || self.is_in_flight_full();
        // Publishes without confirms are in flight until the periodic sync, and hold no client.
        let awaits_sync = (awaits_commit || !self.publisher.has_in_flight())
            && self.publisher.wakeup_at != Location::ZERO
            && !self.is_durable(self.publisher.wakeup_at);
        let all = [
            (awaits_sync, waits.journal_ms, "a sync of the disk"),
            (
                awaits_commit || self.publisher.large_fanout.is_some(),
                waits.confirm_ms,
                "the commit of a publish",
            ),
            (
                self.request.asked.is_waiting(),
                waits.answer_ms,
                "the answer to a request",
            ),
            (
                memory_ms.is_some(),
                memory_ms.unwrap_or(0),
                "memory that other large messages have reserved",
            ),
        ];
        let (_, since_ms, what) = all.into_iter().filter(|it| it.0).min_by_key(|it| it.1)?;
        Some((self.now_ms.saturating_sub(since_ms), what))
    }
}
