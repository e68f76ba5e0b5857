//! The released modules of `cluster`, whose items are now with the parts.

/// The results of `check_mirrors`.
pub mod compare {
    pub use crate::replicas::mirror_check::{CheckState, GroupCheck, ReplicaCheck, Verdict};
}

/// The cluster settings in the node's configuration.
pub mod config {
    pub use crate::compat::config::{founders, port_between_nodes};
}

/// The delivery lease.
pub mod delivery_lease {
    pub use crate::replicas::lease::delivery::{DeliveryLease, Peers};
}

/// The decisions about full and slow nodes.
pub mod health {
    pub use crate::replicas::degraded_nodes::{policy, slow};
}

/// Requests between nodes.
pub mod rpc {
    pub use crate::compat::requests::RequestKind;
    pub use crate::replicas::rpc::{OnResponse, PendingRequests, REQUEST_TIMEOUT};
}

/// The start of a cluster member.
pub mod start {
    pub use crate::compat::assembly::start_groups;
    pub use crate::startup::member::{Member, Members, Services, announce_and_catch_up};
}
