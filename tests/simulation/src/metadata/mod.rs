//! Level three: group 0, the metadata, with clients that declare, bind and delete through every node.
//!
//! Real: the state machine with its checkpoints and snapshots (`MetadataMachine`), what makes a command count once and its answer wait for all who serve
//! (`Proposals`), whether a node may route (`Fence`), and the topology itself. By docs/internals/{metadata,failover}.md: what goes between nodes, who is heard, who
//! counts as down ([`host`]); connections ([`client`]). What clients were told must be there, and nothing else ([`truth`]).

mod chains;
pub mod client;
pub mod host;
pub mod machine;
pub(crate) mod releases;
pub mod truth;
