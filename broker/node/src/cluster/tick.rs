//! The periodic task of the cluster runtime.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_cluster::METADATA_GROUP;
use leveret_cluster::grid::next_line;
use leveret_cluster::silence::FENCE;
use leveret_host::Age;

use crate::cluster::ClusterNode;
use crate::cluster::disk_watchdog::DiskWatchdog;
use crate::cluster::failure_detector::DetectorState;
use crate::cluster::log_reports::LogReport;
use crate::cluster::rpc::frames::kind;
use crate::lease::AppliedHistory;

/// Poll interval for conditions that should hold soon.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval of the slower checks: unknown leaders, lagging members, lost logs and the disk.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between renewals of the metadata lease. An expired lease is polled on every tick.
pub(super) const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks of the leader balance.
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);

impl ClusterNode {
    /// Runs the periodic checks: lease, majority, group retries, relays, disk and leader balance.
    pub(crate) async fn run_ticks(self: Arc<Self>) {
        let mut watchdog = DiskWatchdog::default();
        let mut balanced_at = leveret_host::now();
        let mut detector = DetectorState::default();
        let mut checked_at = leveret_host::now();
        let mut renewed_at = leveret_host::now();
        let mut history = AppliedHistory::default();
        let mut lagging = BTreeSet::new();
        loop {
            tokio::time::sleep_until(next_line()).await;
            if renewed_at.age() >= LEASE_RENEWAL_INTERVAL || !self.has_metadata_lease(self.now_ms())
            {
                renewed_at = leveret_host::now();
                self.renew_lease();
            }
            history.advance(&*self);
            self.proposals.flush();
            if self.has_majority() {
                *self.minority_since.lock() = None;
                self.release_unreachable(&mut detector);
            } else {
                self.minority_since
                    .lock()
                    .get_or_insert_with(leveret_host::now);
            }
            for mirrored in self.all_groups() {
                mirrored.group.retry_blocked_actions();
            }
            for (group, slot) in self.orphans.take() {
                if let Some(session) = self.session(group) {
                    session.release(slot);
                }
            }
            self.review_reachability(&mut detector);
            self.select_relays(&mut detector.relays);
            if checked_at.age() >= SLOW_CHECK_INTERVAL {
                checked_at = leveret_host::now();
                self.ask_for_leaders();
                self.report_lagging(&mut lagging);
                self.report_transient_logs(|group, generation, report| {
                    let kind = match report {
                        LogReport::Nothing => kind::LACKS_LOG,
                        LogReport::Led => kind::LEADS_MAJORITY,
                    };
                    self.broadcast(kind, group, &u64::from(generation).to_le_bytes());
                });
                if let Some(node) = self.node() {
                    node.queues().watch_dead_letters();
                }
                self.watch_disk(&mut watchdog);
                self.transfer_unreadable_groups().await;
            }
            self.log_failover_end();
            let without = self.without_majority();
            let stalled = without >= FENCE;
            if self.stalled.swap(stalled, Ordering::AcqRel) != stalled
                && let Some(node) = self.node()
            {
                node.set_minority(stalled);
            }
            self.propose_nodes_down(&mut detector);
            if let Some(leader) = self.metadata_leader()
                && self.refused.swap(false, Ordering::AcqRel)
            {
                self.announce(METADATA_GROUP, leader);
                self.handle_announcement(METADATA_GROUP, leader, 0);
            }
            if balanced_at.age() >= BALANCE_INTERVAL {
                balanced_at = leveret_host::now();
                self.balance_step(false).await;
            }
        }
    }
}
