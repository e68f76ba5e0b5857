//! Settings of a group.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use crate::GroupId;
use crate::raft::types::MemberId;
use crate::silence::Silence;

/// How often a leader is heard, and when it is taken for gone.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Milliseconds between heartbeats; a node sends them with its next look, see [`crate::grid`]: each 200 ms by default.
    pub heartbeat_ms: u64,
    /// The shortest random time that a follower waits behind the lease.
    pub election_min_ms: u64,
    /// The longest, and the lease.
    pub election_max_ms: u64,
    /// Milliseconds between the candidates that follow the first after a leader's death.
    pub candidate_step_ms: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Timing::of(Silence::SHORTEST)
    }
}

impl Timing {
    /// Those of a node that gives others up after this silence. Who sets a longer one may have a slow network: candidates leave each other more time, too.
    pub fn of(silence: Silence) -> Timing {
        let lease_ms = silence.lease().as_millis() as u64;
        Timing {
            heartbeat_ms: 150,
            election_min_ms: lease_ms / 2,
            election_max_ms: lease_ms,
            candidate_step_ms: lease_ms / 8,
        }
    }

    /// How often members look whether it is their turn after a leader's death; and how much later than a candidate a voter may notice that death.
    pub(super) fn candidate_tick(&self) -> Duration {
        Duration::from_millis(self.candidate_step_ms) / 5
    }
}

/// Settings of a group.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// Which.
    pub group: GroupId,
    /// Who this node is in it.
    pub member: MemberId,
    /// Log that stays behind a checkpoint, for members that were away: what lies in the last so many bytes of the journal, which all
    /// groups share.
    pub log_keep_bytes: u64,
    /// Proposals in flight.
    pub in_flight_max: u64,
    /// Payload bytes of those.
    pub in_flight_bytes_max: u64,
    /// Timers.
    pub timing: Timing,
}

impl GroupConfig {
    /// The defaults: 256 MiB of log; 65,536 proposals, 16 GiB. Who proposes has a bound of his own, and must not meet these.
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
            // An answer to something else takes a heartbeat's place only if it is new: what a leader gives away counts on one of the last 500 ms, and has to
            // go on if the first heartbeat after the traffic is late.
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
            // A member whose data directory was put back from an older copy gets again what it lacks. Asked for ever what it has no more, it would hold up
            // all changes of the metadata.
            allow_log_reversion: Some(true),
            ..Config::default()
        }
    }
}
