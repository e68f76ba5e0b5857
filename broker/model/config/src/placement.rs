//! The settings of replica placement.

/// Where replicas go, and when they move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementSettings {
    /// The node's failure domain; empty if it has none.
    pub zone: String,
    /// The replica count of a queue that asks for none. `None` means every node.
    pub default_replicas: Option<u8>,
    /// Milliseconds for which a node is down before its replicas are rebuilt. `None` means never.
    pub replace_after_ms: Option<u64>,
    /// Milliseconds from the end of one move to the start of a move that only evens out the nodes.
    pub move_interval_ms: u64,
}

impl Default for PlacementSettings {
    fn default() -> Self {
        PlacementSettings {
            zone: String::new(),
            default_replicas: None,
            replace_after_ms: None,
            move_interval_ms: 1000,
        }
    }
}
