//! The cluster version of a node: which features it may use, and how an operator raises it.
//!
//! `leveret_cluster::version` has the rules. A standalone node's cluster version is its data
//! version. A cluster member takes it from the metadata, and `member` carries a finalize through.
//! `migration` brings the data of earlier releases to the oldest version at which a node serves.

mod member;
pub(crate) mod migration;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leveret_cluster::version::{NEWEST, OLDEST_SERVED, Version, VersionRange, supported_by_all};
use leveret_stats::{NodeVersion, VersionReport};
use leveret_storage::checkpoint::CheckpointError;
use leveret_topology::Refusal;

use crate::replicas::mode::Mode;
use crate::{Base, MetadataLog};

/// How long a finalize waits for all members to store the new version.
const FINALIZE_TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval while waiting for the cluster version.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

static BUILD: OnceLock<&str> = OnceLock::new();

/// Sets the build that the nodes of this process report. Only the first call counts.
pub fn set_build(build: &'static str) {
    BUILD.get_or_init(|| build);
}

fn build() -> &'static str {
    BUILD.get().copied().unwrap_or(env!("CARGO_PKG_VERSION"))
}

/// The range of a node in a report, if it is known.
fn range(node: &NodeVersion) -> Option<VersionRange> {
    let (min, max) = node.data_version.zip(node.newest_version)?;
    Some(VersionRange { min, max })
}

/// The version to which a finalize could raise the cluster now.
fn finalize_target(nodes: &[NodeVersion]) -> Version {
    // A node that is down may come back with any build.
    let running = nodes.iter().map(|n| range(n).filter(|_| n.running));
    supported_by_all(&running.collect::<Vec<_>>())
}

/// Lists the nodes that keep the cluster from the newest version, each with the reason.
fn obstacles(nodes: &[NodeVersion]) -> String {
    let obstacle = |node: &NodeVersion| match (&node.build, node.newest_version) {
        (Some(build), Some(newest)) if newest < NEWEST => Some(format!(
            "{} has build {build}, whose newest version is {newest}",
            node.name
        )),
        _ if !node.running => Some(format!("{} is not running", node.name)),
        _ => None,
    };
    let obstacles: Vec<String> = nodes.iter().filter_map(obstacle).collect();
    obstacles.join("; ")
}

fn report(cluster_version: Version, nodes: Vec<NodeVersion>) -> VersionReport {
    let is_finalizing = nodes.iter().any(|n| n.data_version > Some(cluster_version));
    let finalize_due = finalize_target(&nodes) > cluster_version;
    let obstacles = obstacles(&nodes);
    let upgrade_status = if cluster_version >= NEWEST {
        "No upgrade is in progress".to_owned()
    } else if is_finalizing && finalize_due {
        "The upgrade is being finalized, and no node can be rolled back".to_owned()
    } else if is_finalizing {
        format!(
            "The upgrade is being finalized, and no node can be rolled back. It completes when all nodes run the new build: {obstacles}"
        )
    } else if finalize_due {
        "A finalize is due: run `leveret ctl finalize_upgrade`. Until then any node can be rolled back".to_owned()
    } else {
        format!("The upgrade cannot be finalized yet: {obstacles}")
    };
    VersionReport {
        upgrade_status,
        cluster_version,
        newest_version: NEWEST,
        finalize_due,
        nodes,
    }
}

/// Why the cluster version was not raised.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum UpgradeError {
    #[error("{0}")]
    NotDue(String),
    #[error("{0}")]
    Unfinished(String),
    #[error("{}", .0.text)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Journal(#[from] leveret_storage::AppendError),
    #[error(transparent)]
    Store(#[from] CheckpointError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Reports and raises the cluster version.
pub struct Upgrade {
    base: Arc<Base>,
    metadata: Arc<MetadataLog>,
    mode: Arc<Mode>,
}

impl Upgrade {
    pub(crate) fn new(
        base: Arc<Base>,
        mode: Arc<Mode>,
        metadata: Arc<MetadataLog>,
    ) -> Arc<Upgrade> {
        Arc::new(Upgrade {
            mode,
            base,
            metadata,
        })
    }

    /// The cluster version and each node's build. Sends no request.
    pub fn version_report(&self) -> VersionReport {
        let was_ready = self.base.readiness.not_ready_reason().is_none();
        let mut nodes = self.node_versions();
        if nodes.is_empty() {
            nodes.push(self.own_version());
        }
        let mut report = report(self.base.cluster_version(), nodes);
        // Until a member has caught up, its metadata may lack the nodes that run an older build.
        if !was_ready && (report.finalize_due || report.cluster_version < OLDEST_SERVED) {
            report.finalize_due = false;
            report.upgrade_status = format!(
                "The upgrade cannot be finalized yet: {} has not finished starting",
                self.base.name()
            );
        }
        report
    }

    /// Raises the cluster version to the newest that all nodes support, and returns it. Afterwards
    /// older builds refuse the nodes' data. Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// This node is starting, or a node is down or runs an older build, in which case nothing has
    /// changed. Or a node has not stored the version in time, in which case the cluster finishes
    /// when it has.
    pub fn finalize_upgrade(&self) -> Result<Version, UpgradeError> {
        let report = self.version_report();
        if report.cluster_version >= NEWEST {
            return Ok(report.cluster_version);
        }
        if !report.finalize_due {
            return Err(UpgradeError::NotDue(report.upgrade_status));
        }
        let target = finalize_target(&report.nodes);
        self.raise_data_version(target)?;
        self.metadata.record_standalone_version()?;
        let deadline = leveret_host::now() + FINALIZE_TIMEOUT;
        while self.base.cluster_version() < target {
            if leveret_host::now() >= deadline {
                return Err(UpgradeError::Unfinished(
                    self.version_report().upgrade_status,
                ));
            }
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
        // Return once the other nodes allow the new features too.
        while self.metadata.unpropagated_command(None).is_some() && leveret_host::now() < deadline {
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
        Ok(target)
    }

    fn own_version(&self) -> NodeVersion {
        NodeVersion {
            name: self.base.name().to_owned(),
            running: true,
            build: Some(build().to_owned()),
            data_version: Some(self.base.store.data_version()),
            newest_version: Some(NEWEST),
        }
    }

    /// Stores a higher data version. Blocks.
    fn raise_data_version(&self, version: Version) -> Result<(), UpgradeError> {
        let before = self.base.store.data_version();
        if version > before {
            self.base.store.raise_data_version(version)?;
            self.metadata.follow_data_version(before);
            tracing::info!(
                version,
                "raised the data version; older builds refuse this data directory"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, running: bool, (min, max): (Version, Version)) -> NodeVersion {
        NodeVersion {
            name: name.to_owned(),
            running,
            build: Some(format!("0.{max}.0")),
            data_version: Some(min),
            newest_version: Some(max),
        }
    }

    #[test]
    fn finalize_is_due_only_while_all_nodes_run_the_new_build() {
        let with = |other| report(10, vec![node("a", true, (10, NEWEST)), other]);
        assert!(with(node("b", true, (10, NEWEST))).finalize_due);
        for (other, status) in [
            (node("b", true, (10, 10)), "yet: b has build 0.10.0"),
            (node("b", false, (10, NEWEST)), "yet: b is not running"),
            (
                node("b", false, (NEWEST, NEWEST)),
                "no node can be rolled back",
            ),
        ] {
            let report = with(other);
            assert!(!report.finalize_due);
            assert!(report.upgrade_status.contains(status), "{report:?}");
        }
        assert!(!report(NEWEST, vec![node("a", true, (NEWEST, NEWEST))]).finalize_due);
    }
}
