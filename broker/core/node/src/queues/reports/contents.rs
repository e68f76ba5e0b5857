//! Counts all messages of queues, also of those that have no leader.

use std::collections::BTreeMap;

use leveret_bytes::QueueId;
use leveret_queue::QueueView;
use leveret_stats::plan::Extent;
use leveret_stats::{RetryReport, StuckReport};
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;

use super::peers::ReplicaLengths;
use crate::QueueReports;

/// The message counts of all queues of the cluster, from their leaders.
#[derive(Default)]
pub struct QueueCensus {
    views: FxHashMap<QueueId, QueueView>,
    retrying: FxHashMap<QueueId, RetryReport>,
    stuck: BTreeMap<QueueId, StuckReport>,
}

/// One queue of a [`QueueCensus`].
pub struct QueueCounts<'a> {
    /// The queue's stats snapshot.
    pub view: &'a QueueView,
    /// The messages that wait for a delayed retry.
    pub retrying: u64,
    /// The stuck dead letters or due messages.
    pub stuck: u64,
    /// The messages in any state.
    pub all: u64,
}

impl QueueCensus {
    /// Asks all nodes. Blocks, so runtime threads must not call it.
    pub fn take(reports: &QueueReports) -> Self {
        let views = reports.views_everywhere().into_iter();
        Self {
            views: views.map(|view| (view.id, view)).collect(),
            retrying: reports.retry_reports_everywhere(),
            stuck: reports.stuck_reports_everywhere(),
        }
    }

    /// A census that has at least these queues. It asks only their leaders if that is cheaper.
    pub fn among<'a>(reports: &QueueReports, queues: impl Iterator<Item = &'a QueueInfo>) -> Self {
        let queues = Vec::from_iter(queues);
        if queues.len() > 1 && reports.queues.is_replicated() {
            return Self::take(reports);
        }
        let views = queues
            .iter()
            .filter_map(|queue| reports.view_everywhere(queue));
        let views = FxHashMap::from_iter(views.map(|view| (view.id, view)));
        if views.is_empty() {
            return Self::default();
        }
        Self {
            views,
            retrying: reports.retry_reports_everywhere(),
            stuck: reports.stuck_reports_everywhere(),
        }
    }

    /// A queue's counts, or `None` if no leader has answered.
    pub fn of(&self, queue: &QueueInfo) -> Option<QueueCounts<'_>> {
        let id = &queue.id;
        let view = self.views.get(id)?;
        let retrying = self.retrying.get(id).map_or(0, |report| report.messages);
        let stuck = self.stuck.get(id).map_or(0, |report| report.messages);
        // The stuck messages of a delay queue count as ready.
        let aside = retrying + queue.delayed_exchange().map_or(stuck, |_| 0);
        Some(QueueCounts {
            view,
            retrying,
            stuck,
            all: view.depth.ready + view.depth.unacked + aside,
        })
    }
}

/// The numbers of a queue's messages.
pub(crate) struct Content {
    /// The messages that are ready or wait for a retry. Without a leader, these are all messages.
    pub(crate) waiting: u64,
    /// The messages that are not in the journal.
    pub(crate) transient: u64,
    pub(crate) all: u64,
}

impl Content {
    /// The messages of an extent. For [`Extent::Unreplicated`], that is the most that it can have.
    pub(crate) fn of(&self, extent: Extent) -> u64 {
        match extent {
            Extent::Waiting => self.waiting,
            Extent::Transient => self.transient,
            Extent::All | Extent::Unreplicated => self.all,
        }
    }
}

impl QueueReports {
    /// The content of each queue, from the census or else from its longest reachable replica.
    /// Blocks, so runtime threads must not call it.
    pub(crate) fn contents<'a>(
        &self,
        census: &QueueCensus,
        queues: impl Iterator<Item = &'a QueueInfo>,
    ) -> Vec<Option<Content>> {
        let replicas = std::cell::LazyCell::new(|| self.longest_replicas());
        let content = |queue: &QueueInfo| {
            let Some(counts) = census.of(queue) else {
                return replicas.get(&queue.id).map(|&all| Content {
                    waiting: all,
                    transient: 0,
                    all,
                });
            };
            Some(Content {
                waiting: counts.view.depth.ready + counts.retrying,
                transient: counts.all.saturating_sub(counts.view.journaled_messages),
                all: counts.all,
            })
        };
        queues.map(content).collect()
    }

    fn longest_replicas(&self) -> BTreeMap<QueueId, u64> {
        let mut longest = BTreeMap::<QueueId, u64>::new();
        for lengths in self.ask_all(&ReplicaLengths).values() {
            for (queue, length) in lengths {
                let known = longest.entry(queue).or_default();
                *known = length.max(*known);
            }
        }
        longest
    }

    /// The number of messages in each queue of which this node has a replica.
    pub(super) fn replica_lengths(&self) -> BTreeMap<QueueId, u64> {
        let mut lengths = BTreeMap::new();
        let cluster = self.queues.cluster();
        let groups = cluster.iter().flat_map(|parts| parts.groups.all_groups());
        for hosted in groups.filter(|hosted| hosted.raft.get().is_some()) {
            hosted.group.inspect_replica(|replica| {
                for (id, queue) in replica.queues() {
                    // A moving queue is in two groups.
                    let length: &mut u64 = lengths.entry(id).or_default();
                    *length = queue.messages().max(*length);
                }
            });
        }
        lengths
    }
}
