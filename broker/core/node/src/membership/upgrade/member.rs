//! A cluster member's part in raising the version: it follows the data versions of its peers and,
//! as the metadata leader, commits the cluster version once all members have stored it.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::NodeId;
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::{PeerState, Peers};
use leveret_cluster::ticks::{next_beat, next_tick};
use leveret_cluster::version::{
    NEWEST, OLDEST_SERVED, Version, VersionRange, required_data_version, stored_by_all,
    supported_by_all,
};
use leveret_cluster::wire::hello::ClusterId;
use leveret_stats::NodeVersion;
use leveret_topology::Command;

use super::{POLL_INTERVAL, build, range};
use crate::replicas::groups::Groups;
use crate::replicas::mode::ClusterParts;
use crate::{Upgrade, UpgradeError};

/// Timeout for committing the cluster version.
pub(super) const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay after a failed step.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long an initial member delays its first clients for the new cluster's version.
const INITIAL_VERSION_TIMEOUT: Duration = Duration::from_secs(5);

impl Upgrade {
    fn own_range(&self) -> VersionRange {
        VersionRange {
            min: self.base.store.data_version(),
            max: NEWEST,
        }
    }

    /// The data version that this node must have, given the ranges of other members.
    fn required_data_version(&self, members: &[Option<VersionRange>]) -> Version {
        required_data_version(self.own_range(), self.base.cluster_version(), members)
    }

    /// Stores a data version, then announces it to the peers.
    async fn store_and_announce(
        self: &Arc<Self>,
        peers: &Peers,
        version: Version,
    ) -> Result<(), UpgradeError> {
        if version > self.base.store.data_version() {
            let this = Arc::clone(self);
            let raised = leveret_host::spawn_blocking(move || this.raise_data_version(version));
            raised.await??;
        }
        peers.set_data_version(self.base.store.data_version());
        Ok(())
    }

    /// The builds and versions of the nodes in the metadata, including those that join or leave.
    pub(super) fn node_versions(&self) -> Vec<NodeVersion> {
        let Some(ClusterParts { groups, rpc, .. }) = self.mode.member() else {
            return Vec::new();
        };
        let members: Vec<_> = self.base.topology().nodes().cloned().collect();
        let version_of = |id: NodeId, name: &str| {
            let mut version = NodeVersion {
                name: name.to_owned(),
                ..NodeVersion::default()
            };
            let peers = rpc.peers();
            if let Some(release) = peers.release(id) {
                let (state, process) = peers.state(id);
                version.running =
                    state == PeerState::Up && process.is_some_and(|p| p.boot == release.boot);
                version.build = Some(release.build).filter(|build| !build.is_empty());
                version.data_version = Some(release.versions.min);
                version.newest_version = Some(release.versions.max);
            }
            version
        };
        let versions = members.iter().map(|member| {
            if member.id == groups.id() {
                self.own_version()
            } else {
                version_of(member.id, &member.name)
            }
        });
        versions.collect()
    }

    fn member_ranges(&self) -> Vec<Option<VersionRange>> {
        self.node_versions().iter().map(range).collect()
    }

    /// Carries a finalize through, whichever node began it. Ends at the newest version.
    pub(crate) async fn follow_versions(self: Arc<Self>, groups: Arc<Groups>, peers: Peers) {
        while !groups.is_stopping() {
            // A cluster can run for weeks before its upgrade is finalized.
            let is_finalizing = !groups.is_ready() || self.base.store().data_version() == NEWEST;
            tokio::time::sleep_until(if is_finalizing {
                next_tick()
            } else {
                next_beat()
            })
            .await;
            let is_last_step = self.base.cluster_version() == NEWEST;
            match self.advance_version(&groups, &peers).await {
                Ok(()) if is_last_step => return,
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot finalize the upgrade; retrying. Check the disk and the other nodes");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn advance_version(
        self: &Arc<Self>,
        groups: &Groups,
        peers: &Peers,
    ) -> Result<(), UpgradeError> {
        let required = self.required_data_version(&self.member_ranges());
        self.store_and_announce(peers, required).await?;
        // Only the leader is certain to know all members. A migration commits its own version,
        // after its marks.
        if groups.metadata_leader().is_none() || self.base.cluster_version() < OLDEST_SERVED {
            return Ok(());
        }
        let version = stored_by_all(&self.member_ranges());
        if version > self.base.cluster_version() {
            let raise = Command::SetClusterVersion(version);
            groups.submit(&raise, COMMIT_TIMEOUT).await?;
            tracing::info!(version, "committed the cluster version");
        }
        Ok(())
    }

    /// Settles this node's data version after bootstrap, before it receives any log entry.
    ///
    /// The node that creates a cluster (`is_creator`) takes the newest version that all `seeds`
    /// support. A node that has just been admitted takes the version of the members of `cluster`
    /// that it contacted. Other seeds do not count: a standalone node's version would finalize the
    /// cluster.
    pub(crate) async fn adopt_version(
        self: &Arc<Self>,
        peers: &Peers,
        seeds: &[NodeAddress],
        cluster: ClusterId,
        is_creator: bool,
    ) -> Result<(), UpgradeError> {
        let range_of = |seed: &NodeAddress| {
            if seed.name.as_str() == self.base.name() {
                Some(self.own_range())
            } else if is_creator {
                peers.versions_of(&seed.name)
            } else {
                peers.versions_of_member(&seed.name, cluster)
            }
        };
        let ranges: Vec<_> = seeds.iter().map(range_of).collect();
        let version = if is_creator {
            supported_by_all(&ranges).min(leveret_cluster::version::initial())
        } else {
            self.required_data_version(&ranges)
        };
        peers.set_build(build());
        self.store_and_announce(peers, version).await
    }

    /// Waits until a new cluster has committed the version that its creator chose. Gives up after a
    /// few seconds, because an initial member may have failed: the cluster then serves at
    /// [`OLDEST_SERVED`] until that member is back.
    pub(crate) async fn await_initial_version(&self) {
        let deadline = tokio::time::Instant::now() + INITIAL_VERSION_TIMEOUT;
        while self.required_data_version(&self.member_ranges()) > self.base.cluster_version()
            && tokio::time::Instant::now() < deadline
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
