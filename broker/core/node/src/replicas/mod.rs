//! This node's replicas of the Raft groups, and what it knows about its peers. A standalone node
//! runs none of this; `mode` says which kind of node this is.
//!
//! Four neighbours deal with trouble in a cluster:
//!
//! | module | question |
//! |---|---|
//! | `failure_detector` | Which nodes are reachable? |
//! | `group_majorities` | Which groups have a reachable majority? |
//! | `failover` | What must happen after a node is lost? |
//! | `degraded_nodes` | Which nodes are reachable but full or slow, and must not lead? |
//!
//! This folder may use `base` and `clients`.

pub(crate) mod beat;
pub(crate) mod checkpoints;
pub(crate) mod degraded_nodes;
pub(crate) mod failover;
pub(crate) mod failure_detector;
pub(crate) mod group_majorities;
pub(crate) mod groups;
pub(crate) mod ids;
pub(crate) mod leadership;
pub mod lease;
pub(crate) mod mirror_check;
pub(crate) mod mode;
pub(crate) mod peer_clocks;
pub(crate) mod rpc;
pub(crate) mod state_machines;
