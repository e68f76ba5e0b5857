//! The cluster runtime of a node: its Raft groups, its peers, and the traffic between its sessions
//! and the group leaders. [`ClusterNode`] holds the state, and each module adds its methods.
//!
//! | Topic | Modules |
//! |---|---|
//! | Startup | [`start`], [`config`], `listener` |
//! | Traffic between nodes | [`rpc`], `relay`, `clocks` |
//! | Full and slow nodes | [`health`] |
//! | Failures | `failure_detector`, `quorum`, `majorities`, `reachability`, `lease_renewal`, `disk_watchdog`, `repair` |
//! | Leaders | `leadership`, `rounds`, `lag`, `failover_log` |
//! | Upkeep | `tick`, `checkpoint`, [`compare`], `stats` |
//!
//! Each node sends its traffic over the `session` connection that it dialled, so frames arrive in
//! order. A leader announces itself. A session sends to the leader that announced itself last, and
//! resynchronises when that leader announces itself again.

mod assignment;
mod checkpoint;
mod clocks;
pub mod compare;
mod compat;
pub mod config;
pub mod delivery_lease;
pub(crate) mod directory;
mod disk_watchdog;
mod failover_log;
mod failure_detector;
pub(crate) mod generations;
pub(crate) mod handover;
pub mod health;
mod holders;
mod lag;
mod leadership;
mod lease_renewal;
pub(crate) mod listener;
pub(crate) mod log_reports;
mod majorities;
pub(crate) mod member_ids;
mod placed;
mod quorum;
pub(crate) mod raft_slot;
mod reachability;
mod relay;
mod repair;
mod rounds;
pub mod rpc;
mod runtime;
pub mod start;
mod stats;
#[cfg(test)]
mod tests;
mod tick;

pub use assignment::Assignment;
pub use rpc::frames::SessionService;
pub use runtime::{ClusterNode, Mirrored};

/// Builds a `NodeUp` command for tests.
#[cfg(test)]
pub(crate) fn node_up(node: u64, epoch: u16) -> leveret_topology::Command {
    leveret_topology::Command::NodeUp(leveret_topology::NodeUp {
        node,
        name: format!("n{node}@h").as_str().into(),
        incarnation: 1,
        disk: node,
        address: "".into(),
        epoch,
        founders: Default::default(),
    })
}
