//! The failure-detection timeout, and the leases that a paused or partitioned node may rely on.
//!
//! The timeout is a per-node setting. The leader lease and the metadata lease are constants that
//! expire before the shortest allowed timeout. Nodes may therefore use different timeouts, and the
//! setting can be changed one node at a time.

use std::time::Duration;

/// The leader lease. It runs from the time at which the leader sent a request that a majority then
/// answered (Ongaro's dissertation, section 6.4.1).
pub const LEADER_LEASE: Duration = Duration::from_millis(500);
/// The metadata lease: how long a node may route by its own copy of the metadata. It runs from the
/// time at which the node sent a request that a majority then answered.
pub const METADATA_LEASE: Duration = Duration::from_millis(800);

/// A connection on which nothing is acknowledged is closed this long after the failure-detection
/// timeout. Data still queued in the kernel is then never delivered.
pub const CONNECTION_ENDS_AFTER: Duration = Duration::from_secs(1);

/// The timeout of a heartbeat. The next one follows before the follower's lease of 800 ms expires.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(600);
/// The timeout of a vote request. The voter may need four syncs, and a late vote does no harm.
pub(crate) const VOTE_TIMEOUT: Duration = Duration::from_secs(30);

/// A follower's lease expires this long before its leader counts as unreachable, so that the first
/// candidate finds it expired on every voter.
const LEASE_ENDS_BEFORE: Duration = Duration::from_millis(100);

/// The failure-detection timeout: the time without traffic after which a peer is unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailureTimeout(Duration);

impl FailureTimeout {
    /// The minimum and the default. Including the election, publishers pause for under a second.
    pub const SHORTEST: FailureTimeout = FailureTimeout(Duration::from_millis(900));

    /// A timeout of `ms` milliseconds, but at least [`FailureTimeout::SHORTEST`].
    pub fn from_millis(ms: u64) -> FailureTimeout {
        FailureTimeout(Duration::from_millis(ms).max(Self::SHORTEST.0))
    }

    /// The timeout as a duration.
    pub(crate) const fn duration(self) -> Duration {
        self.0
    }

    /// How long a follower refuses to vote for another member after a message from its leader.
    pub const fn lease(self) -> Duration {
        self.0.saturating_sub(LEASE_ENDS_BEFORE)
    }
}

const _: () = {
    let lease = FailureTimeout::SHORTEST.lease().as_millis();
    assert!(LEADER_LEASE.as_millis() < lease);
    assert!(METADATA_LEASE.as_millis() < FailureTimeout::SHORTEST.duration().as_millis());
};
