//! [`Node`](crate::Node) and [`ClusterNode`](cluster_node::ClusterNode), which build the parts and
//! hand them out. No part refers back to either.
//!
//! This folder may use every other, except `startup`.

pub mod cluster_node;
mod extensions;
pub(crate) mod node;
pub mod trace;
