//! How resource alarms and slowness affect a node.

/// The effects of alarms and slowness on one node, as the answering node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeCondition {
    /// The node's name.
    pub name: String,
    /// Publishers that are connected to the node are blocked.
    pub publishers_blocked: bool,
    /// The node has an alarm, and the other nodes store new messages without it.
    pub replicas_paused: bool,
    /// The node's disk is much slower than its peers' disks, so it accepts no leadership.
    pub slow_disk: bool,
    /// The node's network link is much slower than its peers' links, so it accepts no leadership.
    pub slow_link: bool,
}
