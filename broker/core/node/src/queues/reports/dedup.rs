//! The numbers of keys and duplicates, for operators.

use leveret_queue::dedup::{self, KeyStats, Scope};
use leveret_stats::{DedupReport, DedupTotals};
use leveret_topology::VHost;

use super::peers::Deduplication;
use crate::QueueReports;

impl QueueReports {
    /// The sets of keys of the queues that this node leads.
    fn key_stats(&self) -> Vec<KeyStats> {
        let groups = self.queues.group_handles();
        let stats = groups.filter_map(|group| group.with_machine(|machine| machine.key_stats()));
        stats.flatten().collect()
    }

    /// The totals of this node's leaders.
    pub fn dedup_totals(&self) -> DedupTotals {
        DedupTotals {
            keys: self.key_stats().iter().map(|set| set.keys).sum(),
            duplicates: dedup::duplicates_total(),
            evicted: dedup::evicted_total(),
        }
    }

    pub(super) fn own_dedup_reports(&self, vhost: &str) -> Vec<DedupReport> {
        let stats = self.key_stats();
        let topology = self.base.topology();
        let report = |set: KeyStats| {
            let queue = topology.queue_by_id(set.queue);
            let queue = queue.filter(|queue| queue.vhost.as_str() == vhost)?;
            let (by, exchange) = match set.scope {
                Scope::QUEUED => ("queue", None),
                Scope::MESSAGE_ID => ("message-id", None),
                Scope(id) => {
                    let name = topology.vhost(vhost)?.dedup_exchanges().get(&id)?;
                    ("exchange", Some(name.to_string()))
                }
            };
            Some(DedupReport {
                queue: queue.name.to_string(),
                by: by.to_owned(),
                exchange,
                keys: set.keys,
                duplicates: set.duplicates,
                evicted: set.evicted,
            })
        };
        stats.into_iter().filter_map(report).collect()
    }

    /// The sets of keys in a virtual host, sorted by queue. Those whose leader does not answer are
    /// missing. Blocks, so runtime threads must not call it.
    pub fn dedup_reports(&self, vhost: &str) -> Vec<DedupReport> {
        let is_used = self
            .base
            .topology()
            .vhost(vhost)
            .is_some_and(VHost::deduplicates);
        if !is_used {
            return Vec::new();
        }
        let vhost = vhost.to_owned();
        let mut reports = self.ask_all(&Deduplication { vhost }).concat();
        reports.sort_unstable();
        // During a leader change, two nodes may report one queue.
        reports.dedup_by(|a, b| (&a.queue, &a.by, &a.exchange) == (&b.queue, &b.by, &b.exchange));
        reports
    }
}
