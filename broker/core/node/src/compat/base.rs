//! The methods of [`Node`] that moved to the bottom row of its parts.

use std::sync::Arc;

use leveret_cluster::GroupId;
use leveret_cluster::version::Version;
use leveret_storage::Location;
use leveret_topology::Refusal;

use crate::Node;
use crate::base::topology::GroupMetadata;

forward! {
    Node => .base.topology;
    pub fn metadata_index() -> u64;
    pub fn latest_command() -> u64;
}

forward! {
    Node => .base.blocker;
    pub fn set_minority(minority: bool);
    pub fn set_peer_alarms(node: u64, memory: bool, disk: bool);
    pub fn is_group_blocked(group: GroupId) -> bool;
}

forward! {
    Node => .base.readiness;
    pub fn not_ready_reason() -> Option<String>;
    pub fn set_not_ready_reason(why: Option<String>);
    pub fn set_awaits_initial_members(why: String);
    pub fn awaits_initial_members() -> bool;
}

forward! {
    Node => .base;
    pub fn cluster_name() -> String;
    pub fn uptime_s() -> u32;
    pub fn uptime_s_at(now_ms: u64) -> u32;
    pub fn durable() -> Location;
    pub fn wait_durable(at: Location, notify: Arc<dyn leveret_cluster::Notify>);
    pub fn cluster_version() -> Version;
    pub fn require_version(version: Version, feature: &str) -> Result<(), Refusal>;
    pub fn wake_timers();
}

#[doc(hidden)]
impl Node {
    pub fn with_group_metadata<R>(
        &self,
        group: GroupId,
        lead: impl FnOnce(GroupMetadata) -> R,
    ) -> R {
        let version = || self.base.store.data_version();
        self.base.topology.with_group_metadata(group, version, lead)
    }
}
