//! The periodic tasks of the cluster runtime.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::NodeId;
use leveret_cluster::peers::{PeerEvents, Peers};
use leveret_cluster::ticks::{BEAT, next_beat, next_tick};
use leveret_cluster::timeouts::{CONNECTION_ENDS_AFTER, METADATA_LEASE};
use leveret_host::Age;

use crate::replicas::degraded_nodes::DiskWatchdog;
use crate::replicas::failover::LostNodes;
use crate::replicas::failure_detector::{CUT_OFF_TIMEOUT, RelaySelector};
use crate::replicas::group_majorities::lag::LagWatch;
use crate::replicas::lease::AppliedHistory;
use crate::wiring::cluster_node::ClusterNode;
use crate::wiring::cluster_node::parts::Parts;

/// Interval between checks of the leader balance.
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);

/// How long the checks are retried between beats after the reachable nodes have changed.
const FAILOVER_PERIOD: Duration = Duration::from_secs(3);

// Disconnected clients move to other nodes. By then their requests must not still be in a socket,
// from where they would arrive once the partition heals.
const _: () =
    assert!(BEAT.as_millis() + CONNECTION_ENDS_AFTER.as_millis() < CUT_OFF_TIMEOUT.as_millis());

/// Whether nothing needs a retry before the next beat: the metadata are idle and leased, all groups
/// have leaders, and the nodes agree on who is reachable. `seen` is that set, and when it changed.
fn is_calm(parts: &Parts, seen: &mut (BTreeSet<NodeId>, Instant)) -> bool {
    let (groups, detector) = (&parts.groups, &parts.detector);
    let up = detector.up_nodes();
    if up != seen.0 {
        *seen = (up, leveret_host::now());
        return false;
    }
    let agrees = |node: &NodeId| *node == groups.id() || detector.direct_reach(*node) == up;
    seen.1.age() >= FAILOVER_PERIOD
        && !groups.proposals().has_entries_in_flight()
        && parts.leases.has_metadata_lease(parts.base.now_ms())
        && groups.knows_all_leaders()
        && up.iter().all(agrees)
}

/// Waits for the next retry. With `events`, it waits for `beat` instead, unless an event occurs.
async fn wait(parts: &Parts, events: Option<&mut PeerEvents>, beat: tokio::time::Instant) {
    if let Some(events) = events {
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(beat) => return,
            _ = events.next() => {}
            () = parts.groups.lease_expired.notified() => {}
        }
    }
    tokio::time::sleep_until(next_tick()).await;
}

/// Sends the beats. It has a task of its own, because the checks can wait for a transfer.
pub(super) async fn send_beats(cluster: Arc<ClusterNode>) {
    let parts = &cluster.parts;
    loop {
        tokio::time::sleep_until(next_beat()).await;
        parts.beats.collect_offers();
        parts.leases.renew_lease();
    }
}

/// Runs the periodic checks: lease, majority, group retries, relays, disk and leader balance.
pub(super) async fn run(cluster: Arc<ClusterNode>, peers: Peers) {
    let parts = &cluster.parts;
    let mut watchdog = DiskWatchdog::default();
    let mut balanced_at = leveret_host::now();
    let mut lost = LostNodes::default();
    let mut relays = RelaySelector::default();
    let mut was_stalled = false;
    let mut beat = next_beat();
    let mut events = peers.subscribe();
    let mut history = AppliedHistory::default();
    let mut lagging = LagWatch::default();
    let mut seen = (BTreeSet::new(), leveret_host::now());
    loop {
        let awaited = is_calm(parts, &mut seen).then_some(&mut events);
        wait(parts, awaited, beat).await;
        let is_beat = tokio::time::Instant::now() >= beat;
        if is_beat {
            beat = next_beat();
        }
        if !is_beat && !parts.leases.has_metadata_lease(parts.base.now_ms()) {
            parts.leases.renew_lease();
        }
        history.advance(&*parts.leases);
        parts.groups.proposals().flush();
        if parts.detector.review_majority() {
            parts.failover.release_unreachable(&peers, &mut lost);
        } else if parts.base.serving_state.is_listening() {
            parts.base.serving_state.review();
        }
        parts.groups.tick();
        parts.sessions.announce_stream_address();
        parts.leadership.review_reachability(&peers);
        parts.detector.select_relays(&peers, &mut relays);
        if is_beat {
            parts.roles.ask_for_leaders();
            parts.majorities.report_lagging(&mut lagging);
            parts.replicas.report_transient_logs();
            parts.endpoints.queues.watch_dead_letters();
            parts.degraded.watch_disk(&mut watchdog);
            parts.leadership.transfer_unreadable_groups().await;
        }
        parts.failover.log_failover_end();
        let stalled = parts.detector.without_majority() >= METADATA_LEASE;
        if std::mem::replace(&mut was_stalled, stalled) != stalled {
            parts.base.blocker.set_minority(stalled);
        }
        parts.failover.propose_nodes_down(&peers, &mut lost);
        parts.roles.recover_refused_commands();
        if balanced_at.age() >= BALANCE_INTERVAL {
            balanced_at = leveret_host::now();
            parts.groups.worker_load.sample();
            peers.set_loaded(parts.groups.worker_load.fills_a_worker());
            parts.leadership.balance_step(false).await;
        }
    }
}
