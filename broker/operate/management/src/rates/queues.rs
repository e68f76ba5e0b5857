//! The history of each queue. A sampling visits only the queues that their leaders report as
//! changed. The series of another queue catches up when it is read.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::{GroupId, QueueId};
use leveret_stats::{DAY_SAMPLES_MAX, MessageStats, Series};
use rustc_hash::FxHashMap;

use super::{Messages, QUEUE_SAMPLES_MAX, QueueLoad, QueueSample, with_depths};
use crate::queue_figures::{Cursors, GroupChanges, SampledFigures};

/// The histories that one sampling thins although their queues may not have changed. They would
/// otherwise keep their part of [`QUEUE_SAMPLES_MAX`] for good.
const THINNED_MAX: usize = 64;

#[derive(Debug)]
struct History {
    series: Messages,
    /// The last sampling that the series has.
    sampled_ms: u64,
    /// The group that last reported the queue.
    group: GroupId,
}

impl History {
    fn last(&self) -> QueueSample {
        QueueSample::of(self.series.all_at(u64::MAX))
    }

    /// Repeats the last values for those of `samplings` that the series lacks.
    fn catch_up(&mut self, samplings: [u64; 2], samples_max: usize) {
        for ms in samplings {
            if self.sampled_ms < ms {
                self.sampled_ms = ms;
                self.series
                    .push(ms, self.series.all_at(u64::MAX), samples_max);
            }
        }
    }
}

/// The histories of all queues.
#[derive(Debug, Default)]
pub(super) struct Histories {
    by_queue: FxHashMap<QueueId, History>,
    /// The groups that the last sampling has reached.
    pub(super) cursors: Cursors,
    /// The queues that no leader reports any more, with the last sampling at which one did. They
    /// keep their values until they are deleted.
    unreported: FxHashMap<QueueId, u64>,
    /// The queues that have several samples, and the first one to be thinned next.
    changing: BTreeSet<QueueId>,
    next_thinned: QueueId,
    /// The times of the last two samplings, in order.
    samplings: [u64; 2],
    /// The ready and the unacknowledged messages of all queues.
    ready: u64,
    unacked: u64,
}

impl Histories {
    /// Precedes [`Histories::take`]. Returns the queues that may have been deleted.
    pub(super) fn find_unreported(
        &mut self,
        groups: &BTreeMap<GroupId, GroupChanges>,
    ) -> Vec<QueueId> {
        let [_, reported_ms] = self.samplings;
        let continues = |group: &GroupId| {
            groups
                .get(group)
                .is_some_and(|changes| !changes.is_complete)
        };
        if !self.cursors.keys().all(continues) {
            for (id, _) in self
                .by_queue
                .iter()
                .filter(|(_, queue)| !continues(&queue.group))
            {
                self.unreported.entry(*id).or_insert(reported_ms);
            }
        }
        for (group, changes) in groups {
            for (id, figures) in &changes.queues {
                match (self.by_queue.get_mut(id), figures) {
                    (Some(queue), Some(_)) => {
                        queue.group = *group;
                        self.unreported.remove(id);
                    }
                    (Some(queue), None) if queue.group == *group => {
                        self.unreported.entry(*id).or_insert(reported_ms);
                    }
                    _ => {}
                }
            }
        }
        self.unreported.keys().copied().collect()
    }

    /// Records a sampling, of which the first was at `since_ms`. Returns the ready and the
    /// unacknowledged messages of all queues.
    pub(super) fn take(
        &mut self,
        since_ms: u64,
        now_ms: u64,
        mut groups: BTreeMap<GroupId, GroupChanges>,
        deleted: &[QueueId],
    ) -> (u64, u64) {
        self.remove(deleted);
        // The samples may have been reset since the query.
        groups.retain(|group, changes| changes.is_complete || self.cursors.contains_key(group));
        self.cursors.clear();
        let ([_, sampled_ms], samples_max) = (self.samplings, self.samples_max());
        for (group, changes) in groups {
            self.cursors.insert(group, changes.cursor);
            for (id, figures) in changes.queues {
                let Some(SampledFigures(stats, ready, unacked)) = figures else {
                    continue;
                };
                // A queue that is first seen after the first sampling was empty until then.
                let queue = self.by_queue.entry(id).or_insert_with(|| History {
                    series: Series::zero(since_ms, sampled_ms),
                    sampled_ms,
                    group,
                });
                queue.catch_up(self.samplings, samples_max);
                let before = queue.last();
                self.ready = self.ready + ready - before.ready;
                self.unacked = self.unacked + unacked - before.unacked;
                queue
                    .series
                    .push(now_ms, with_depths(stats, ready, unacked), samples_max);
                queue.sampled_ms = now_ms;
                if queue.series.has_history() {
                    self.changing.insert(id);
                }
            }
        }
        self.samplings = [sampled_ms, now_ms];
        self.thin_some();
        (self.ready, self.unacked)
    }

    fn remove(&mut self, deleted: &[QueueId]) {
        for id in deleted {
            if let Some(last) = self.by_queue.remove(id).map(|queue| queue.last()) {
                self.ready -= last.ready;
                self.unacked -= last.unacked;
            }
            self.unreported.remove(id);
            self.changing.remove(id);
        }
        self.unreported.shrink_to_fit();
        if self.by_queue.capacity() > 4 * self.by_queue.len().max(8) {
            self.by_queue.shrink_to(2 * self.by_queue.len());
        }
    }

    fn samples_max(&self) -> usize {
        (QUEUE_SAMPLES_MAX / self.changing.len().max(1)).min(DAY_SAMPLES_MAX)
    }

    fn thin_some(&mut self) {
        let mut rest = self.changing.range(self.next_thinned..).copied();
        let ids: Vec<QueueId> = rest.by_ref().take(THINNED_MAX).collect();
        self.next_thinned = rest.next().unwrap_or(QueueId(0));
        for id in ids {
            if !self.current(id).is_some_and(Series::has_history) {
                self.changing.remove(&id);
            }
        }
    }

    /// A queue's series, up to the last sampling.
    pub(super) fn current(&mut self, id: QueueId) -> Option<&Messages> {
        let samples_max = self.samples_max();
        let queue = self.by_queue.get_mut(&id)?;
        queue.catch_up(self.samplings, samples_max);
        Some(&queue.series)
    }

    /// The series of these queues, up to the last sampling.
    pub(super) fn current_of(
        &mut self,
        ids: &[QueueId],
    ) -> impl Iterator<Item = &Messages> + Clone {
        for id in ids {
            self.current(*id);
        }
        let all = &self.by_queue;
        ids.iter().filter_map(move |id| Some(&all.get(id)?.series))
    }

    /// All series. Their values are valid, but their rates may be those of an earlier sampling.
    pub(super) fn iter(&self) -> impl Iterator<Item = (QueueId, &Messages)> {
        self.by_queue.iter().map(|(id, queue)| (*id, &queue.series))
    }

    /// The load of each queue that had messages or traffic at the last sampling.
    pub(super) fn loads(&self) -> FxHashMap<QueueId, QueueLoad> {
        let [_, sampled_ms] = self.samplings;
        let index = |name| MessageStats::NAMES.iter().position(|known| *known == name);
        let counters = ["publish", "deliver_get", "ack"].map(index);
        let load = |queue: &History| {
            // The last sampling has visited every queue that has changed.
            let is_current = queue.sampled_ms == sampled_ms;
            let rate = |at: Option<usize>| {
                at.filter(|_| is_current)
                    .map_or(0.0, |at| queue.series.rate(at).max(0.0))
            };
            let QueueSample { ready, unacked, .. } = queue.last();
            QueueLoad {
                ready,
                unacked,
                rates: counters.map(rate),
            }
        };
        let all = self.by_queue.iter().map(|(id, queue)| (*id, load(queue)));
        all.filter(|(_, load)| *load != QueueLoad::default())
            .collect()
    }

    /// A queue's last reported values, and the time of that report.
    pub(super) fn last_reported(&self, id: QueueId) -> Option<(QueueSample, u64)> {
        let [_, sampled_ms] = self.samplings;
        let reported_ms = self.unreported.get(&id).copied().unwrap_or(sampled_ms);
        Some((self.by_queue.get(&id)?.last(), reported_ms))
    }
}
