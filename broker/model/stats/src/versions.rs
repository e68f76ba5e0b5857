//! The builds of the nodes and the state of an upgrade.

use serde::Serialize;

/// The cluster version and the nodes' builds, as one node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct VersionReport {
    /// The version whose features may be used.
    pub cluster_version: u16,
    /// The newest version that the reporting node supports.
    pub newest_version: u16,
    /// All nodes run a build that supports a newer version, so `finalize_upgrade` would raise it.
    pub finalize_due: bool,
    /// The state of the upgrade and the next step, as a sentence for the operator.
    pub upgrade_status: String,
    /// All nodes, including the reporting one.
    pub nodes: Vec<NodeVersion>,
}

/// A node's build and versions. They are those of its last process if it is not running, and absent
/// if the reporting node has not reached it since its own start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct NodeVersion {
    /// The node's name.
    pub name: String,
    /// Whether the reporting node reaches it.
    pub running: bool,
    /// Its release, followed by `+` and the commit if that is known.
    pub build: Option<String>,
    /// The version of its data directory, which is the oldest protocol version that it accepts.
    pub data_version: Option<u16>,
    /// The newest version that its build supports.
    pub newest_version: Option<u16>,
}

impl VersionReport {
    /// The description of the flags that [`VersionReport::flags`] returns.
    pub const FLAG_DESCRIPTION: &str =
        "Leveret's cluster version; enabling it finalizes the upgrade and rules out a rollback";

    /// The name and state of one feature flag for each version after the first.
    pub fn flags(&self) -> impl Iterator<Item = (String, &'static str)> {
        (2..=self.newest_version).map(|version| {
            let is_enabled = version <= self.cluster_version;
            let state = if is_enabled { "enabled" } else { "disabled" };
            (format!("leveret_cluster_version_{version}"), state)
        })
    }
}
