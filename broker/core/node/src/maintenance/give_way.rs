//! Asks for the space of expendable dead letters, before they fill the disk or a virtual host.
//!
//! A letter is *expendable* if a TTL or a length limit has removed it from its queue, and no target
//! takes it. The queue's owner has bounded the queue, so such letters must not block publishers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_cluster::GroupId;
use leveret_cluster::log::reclaim::RELOCATE_BYTES_MAX;
use leveret_host::Age;
use leveret_stats::StuckReport;
use leveret_topology::{Name, QueueId, QueueInfo};

use crate::queues::Yielding;
use crate::replicas::rpc::kind;
use crate::{Base, QueueReports, ResourceMonitor, Storage, VhostBytes};

/// The time that it may take to drop letters and to free their segments.
const LEAD_TIME: Duration = Duration::from_secs(2);
/// The pause after a check that has found the disk short for other reasons.
const IDLE_PAUSE: Duration = Duration::from_secs(1);

/// Runs on the maintenance thread.
pub(super) struct GiveWay {
    base: Arc<Base>,
    storage: Arc<Storage>,
    monitor: Arc<ResourceMonitor>,
    reports: Arc<QueueReports>,
    vhost_bytes: Arc<VhostBytes>,
    /// A time and the bytes that the journal had written by then.
    sample: (Instant, u64),
    /// The bytes that the journal writes in [`LEAD_TIME`].
    lead_bytes: u64,
    /// Letters were dropped, and their segments may still be on the disk.
    has_asked: bool,
    idle_since: Option<Instant>,
}

/// `wanted` in thousandths of `all`, rounded up.
fn share(wanted: u64, all: u64) -> u16 {
    wanted.div_ceil((all / 1000).max(1)).min(1000) as u16
}

impl GiveWay {
    pub(super) fn new(
        storage: &Arc<Storage>,
        monitor: &Arc<ResourceMonitor>,
        reports: &Arc<QueueReports>,
        vhost_bytes: &Arc<VhostBytes>,
    ) -> GiveWay {
        GiveWay {
            base: Arc::clone(&storage.base),
            storage: Arc::clone(storage),
            monitor: Arc::clone(monitor),
            reports: Arc::clone(reports),
            vhost_bytes: Arc::clone(vhost_bytes),
            sample: (leveret_host::now(), written_bytes(&storage.base)),
            lead_bytes: 0,
            has_asked: false,
            idle_since: None,
        }
    }

    /// Blocks.
    pub(super) fn run(&mut self) {
        self.relieve_vhosts();
        self.measure_writes();
        let is_short = self.base.is_disk_short(self.lead_bytes);
        // A backup's pins keep the segments, whatever is dropped.
        let may_help = self.base.bodies().pins().is_empty();
        // Fast writes would use up the margin during a pause.
        let is_due = self.lead_bytes > self.base.disk_margin_bytes()
            || self.idle_since.is_none_or(|at| at.age() >= IDLE_PAUSE);
        if is_short && may_help && is_due {
            self.relieve_disk();
        }
    }

    fn measure_writes(&mut self) {
        let (sampled_at, before) = self.sample;
        let elapsed = sampled_at.age();
        if elapsed >= LEAD_TIME / 8 {
            let written = written_bytes(&self.base);
            let rate = written.saturating_sub(before) as f64 / elapsed.as_secs_f64();
            self.lead_bytes = (rate * LEAD_TIME.as_secs_f64()) as u64;
            self.sample = (leveret_host::now(), written);
        }
    }

    fn margin_bytes(&self) -> u64 {
        self.base.disk_margin_bytes() + self.lead_bytes
    }

    /// Adds up the expendable bytes of `reports` by `key`.
    fn expendable_by<K: Ord>(
        &self,
        reports: BTreeMap<u64, StuckReport>,
        key: impl Fn(&QueueInfo) -> K,
    ) -> BTreeMap<K, u64> {
        let mut sums = BTreeMap::new();
        for (id, report) in reports {
            if report.expendable_bytes > 0
                && let Some(queue) = self.base.topology().queue_by_id(QueueId(id))
            {
                *sums.entry(key(queue)).or_default() += report.expendable_bytes;
            }
        }
        sums
    }

    /// The groups whose letters are to give way, and the share of them. `None` if the disk is not
    /// short, or if dropping all of them would not keep the alarm off.
    fn plan(&self) -> Option<(Vec<GroupId>, u16)> {
        let limit_bytes = self.monitor.limits().disk_bytes();
        let available = self.base.store.journal().space().ok()?.available_bytes;
        if limit_bytes == 0 || available >= limit_bytes.saturating_add(self.margin_bytes()) {
            return None;
        }
        let reports = self.reports.stuck_reports_everywhere();
        let mut groups = self.expendable_by(reports, |queue| queue.group);
        groups.retain(|group, _| self.storage.has_replica(*group));
        let all: u64 = groups.values().sum();
        // The letters may always use half of the space that there would be without them.
        let room = available.saturating_add(all).checked_sub(limit_bytes)?;
        let wanted = (limit_bytes + self.margin_bytes().min(room / 2)).checked_sub(available)?;
        let helps = all >= self.base.config.journal.segment_size_bytes / 2;
        helps.then(|| (groups.into_keys().collect(), share(wanted, all)))
    }

    fn relieve_disk(&mut self) {
        if !std::mem::take(&mut self.has_asked) && self.plan().is_none() {
            self.idle_since = Some(leveret_host::now());
            return;
        }
        self.reclaim();
        let Some((groups, share)) = self.plan() else {
            return;
        };
        leveret_host::reached("expendable dead letters give way to a short disk");
        let queues = &self.storage.queues;
        for group in groups {
            let stuck = &queues.dead_letters().stuck;
            stuck.give_way(queues, Yielding::Group(group), share);
            if let Some(cluster) = queues.cluster() {
                (cluster.rpc).broadcast(kind::GIVE_WAY, group, &share.to_le_bytes());
            }
        }
        self.has_asked = true;
    }

    /// Frees the space that needs no further drop.
    fn reclaim(&self) {
        // A cluster node checkpoints, then purges its logs, and then checkpoints the purge.
        let rounds = if self.storage.queues.is_replicated() {
            3
        } else {
            1
        };
        let log_keep_bytes = self.base.store.journal().end().offset().into();
        for _ in 0..rounds {
            if let Err(error) = self.storage.run_round(RELOCATE_BYTES_MAX, log_keep_bytes) {
                // The regular round reports it.
                tracing::debug!(%error, "a checkpoint for a short disk failed");
            }
        }
        self.storage.trim_pager();
        self.monitor.remove_spares();
        self.monitor.check_disk();
    }

    /// Brings a virtual host that has used nine tenths of its `max-bytes` back to eight tenths, as
    /// far as this node's queues can.
    fn relieve_vhosts(&self) {
        if !self.vhost_bytes.has_limits() {
            return;
        }
        let reports = self.reports.stuck_reports();
        let vhosts: BTreeMap<Name, u64> = self.expendable_by(reports, |queue| queue.vhost.clone());
        for (name, all) in vhosts {
            let topology = self.base.topology();
            let vhost = topology.vhost(&name);
            let max_bytes = vhost.and_then(|vhost| vhost.limits().max_bytes());
            drop(topology);
            let Some((max_bytes, used)) = max_bytes.zip(self.vhost_bytes.used(&name)) else {
                continue;
            };
            let tenth = max_bytes / 10;
            if used > 9 * tenth && all >= tenth / 2 {
                let queues = &self.storage.queues;
                let stuck = &queues.dead_letters().stuck;
                stuck.give_way(queues, Yielding::Vhost(&name), share(used - 8 * tenth, all));
            }
        }
    }
}

fn written_bytes(base: &Base) -> u64 {
    base.store.journal().stats().append_bytes + base.store.pager().stats().append_bytes
}
