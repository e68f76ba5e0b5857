//! The periodic task of the cluster runtime.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::ticks::next_tick;
use leveret_cluster::timeouts::{CONNECTION_ENDS_AFTER, METADATA_LEASE};
use leveret_host::Age;

use crate::cluster::ClusterNode;
use crate::failover::LostNodes;
use crate::failure_detector::{CUT_OFF_TIMEOUT, RelaySelector};
use crate::health::DiskWatchdog;
use crate::lease::AppliedHistory;

/// Interval of the slower checks: unknown leaders, lagging members, lost logs and the disk.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between renewals of the metadata lease. An expired lease is polled on every tick.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks of the leader balance.
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);

// Disconnected clients move to other nodes. By then their requests must not still be in a socket,
// from where they would arrive once the partition heals.
const _: () = assert!(
    LEASE_RENEWAL_INTERVAL.as_millis() + CONNECTION_ENDS_AFTER.as_millis()
        < CUT_OFF_TIMEOUT.as_millis()
);

/// Runs the periodic checks: lease, majority, group retries, relays, disk and leader balance.
pub(super) async fn run(cluster: Arc<ClusterNode>) {
    let parts = cluster.parts();
    let mut watchdog = DiskWatchdog::default();
    let mut balanced_at = leveret_host::now();
    let mut lost = LostNodes::default();
    let mut relays = RelaySelector::default();
    let mut was_stalled = false;
    let mut checked_at = leveret_host::now();
    let mut renewed_at = leveret_host::now();
    let mut history = AppliedHistory::default();
    let mut lagging = BTreeSet::new();
    loop {
        tokio::time::sleep_until(next_tick()).await;
        if renewed_at.age() >= LEASE_RENEWAL_INTERVAL
            || !parts.leases.has_metadata_lease(parts.base.now_ms())
        {
            renewed_at = leveret_host::now();
            parts.leases.renew_lease();
        }
        history.advance(&*parts.leases);
        parts.groups.proposals().flush();
        if parts.detector.review_majority() {
            parts.failover.release_unreachable(&mut lost);
        }
        parts.groups.tick();
        parts.leadership.review_reachability();
        parts.detector.select_relays(&mut relays);
        if checked_at.age() >= SLOW_CHECK_INTERVAL {
            checked_at = leveret_host::now();
            parts.roles.ask_for_leaders();
            parts.majorities.report_lagging(&mut lagging);
            parts.replicas.report_transient_logs();
            parts.endpoints.queues.watch_dead_letters();
            parts.health.watch_disk(&mut watchdog);
            parts.leadership.transfer_unreadable_groups().await;
        }
        parts.failover.log_failover_end();
        let stalled = parts.detector.without_majority() >= METADATA_LEASE;
        if std::mem::replace(&mut was_stalled, stalled) != stalled {
            parts.base.blocker.set_minority(stalled);
        }
        parts.failover.propose_nodes_down(&mut lost);
        parts.roles.recover_refused_commands();
        if balanced_at.age() >= BALANCE_INTERVAL {
            balanced_at = leveret_host::now();
            parts.leadership.balance_step(false).await;
        }
    }
}
