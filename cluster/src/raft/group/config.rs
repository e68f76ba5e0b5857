//! Settings of a group.

use std::time::Duration;

use leveret_bytes::{GroupId, MemberId};
use openraft::{Config, SnapshotPolicy};

use crate::timeouts::FailureTimeout;

/// The heartbeat interval and election timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Milliseconds between heartbeats. Rounding up to a tick of [`crate::ticks`] makes the default
    /// 200 ms in effect.
    pub heartbeat_ms: u64,
    /// The minimum random delay for which a follower waits after the lease expires.
    pub election_min_ms: u64,
    /// The maximum random delay, which is also the length of the lease.
    pub election_max_ms: u64,
    /// Milliseconds between successive candidates after a leader fails.
    pub candidate_step_ms: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Timing::of(FailureTimeout::SHORTEST)
    }
}

impl Timing {
    /// Derives the timers from the failure-detection timeout. A longer timeout suggests a slow
    /// network, so candidates are also spaced further apart.
    pub fn of(silence: FailureTimeout) -> Timing {
        let lease_ms = silence.lease().as_millis() as u64;
        Timing {
            heartbeat_ms: 150,
            election_min_ms: lease_ms / 2,
            election_max_ms: lease_ms,
            candidate_step_ms: lease_ms / 8,
        }
    }

    /// The poll interval of waiting candidates after a leader fails. It also bounds how much later
    /// than a candidate a voter may detect the failure.
    pub(super) fn candidate_tick(&self) -> Duration {
        Duration::from_millis(self.candidate_step_ms) / 5
    }
}

/// Settings of a group.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The group id.
    pub group: GroupId,
    /// This node's member id.
    pub member: MemberId,
    /// Entries in this many trailing bytes of the shared journal are kept after a checkpoint, so
    /// that returning members can catch up from the log.
    pub log_keep_bytes: u64,
    /// Maximum proposals in flight.
    pub in_flight_max: u64,
    /// Maximum payload bytes in flight.
    pub in_flight_bytes_max: u64,
    /// Timers.
    pub timing: Timing,
}

impl GroupConfig {
    /// The defaults: 256 MiB of retained log, and 65,536 proposals or 16 GiB in flight. Proposers
    /// must apply their own, lower limits.
    pub fn new(group: GroupId, member: MemberId) -> Self {
        GroupConfig {
            group,
            member,
            log_keep_bytes: 256 << 20,
            in_flight_max: 65_536,
            in_flight_bytes_max: 16 << 30,
            timing: Timing::default(),
        }
    }

    pub(super) fn openraft(&self) -> Config {
        Config {
            cluster_name: format!("group-{}", self.group),
            heartbeat_interval: self.timing.heartbeat_ms,
            // Only a recent reply may replace a heartbeat. The leader lease needs a reply from the
            // last 500 ms, and must hold even if the first heartbeat after traffic is late.
            heartbeat_min_interval: Some(self.timing.heartbeat_ms / 3),
            election_timeout_min: self.timing.election_min_ms,
            election_timeout_max: self.timing.election_max_ms,
            enable_pre_vote: Some(true),
            // `elections` silences a leader without a majority, and knows when it is only slow.
            quorum_loss_probe_interval: None,
            enable_leader_restore: Some(false),
            max_payload_entries: 256,
            max_append_entries: Some(4096),
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            // Resend missing entries to a member restored from an older copy of its data directory.
            // Otherwise it would never catch up, and would block all metadata changes.
            allow_log_reversion: Some(true),
            ..Config::default()
        }
    }
}
