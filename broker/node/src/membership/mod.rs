//! Cluster membership: how nodes join, leave and recover.
//!
//! The metadata holds the desired state: a node is joining, a member, or leaving. One change runs
//! at a time, joins before removals.
//!
//! - `plan` derives each group's target members from the metadata, and `driver` carries that out.
//! - `addresses` keeps the peer list and the address book.
//! - `admit` and `forget` add and remove other nodes.
//! - [`join`], `leave` and [`reset`] are the commands with which this node enters or leaves.
//! - [`grow`] turns a standalone node into the first member of a cluster.
//! - [`generations`], [`replaced`] and [`force_standalone`] recover from a lost log, a lost disk
//!   and a lost majority.
//! - `roster` finds members that this node has missed, and [`rejoin`] sets aside an older copy that
//!   could commit without them. `fork` protects a node from a majority of older copies.

mod addresses;
mod admit;
mod driver;
pub mod force_standalone;
mod forget;
pub(crate) mod fork;
pub mod grow;
pub mod join;
mod join_target;
mod leave;
mod plan;
pub mod rejoin;
pub mod replaced;
pub mod reset;
pub(crate) mod roster;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use driver::Proposed;
use leveret_cluster::GroupId;
use parking_lot::Mutex;

pub use crate::groups::directory::{AddressSources, Directory as Membership};
pub use crate::groups::member_ids::{current_change, must_not_lead};
pub use admit::ClusterHost;
pub use forget::FORGOTTEN;
pub use plan::{completion, target_members};

/// This node's state for membership changes.
#[derive(Default)]
pub(crate) struct Changes {
    /// Groups with a reconciliation step in flight.
    busy: Mutex<BTreeSet<GroupId>>,
    proposed: Proposed,
    forgotten: AtomicBool,
    /// This node is leaving at its own request, so it does not stop as soon as it is forgotten.
    pub(crate) is_leaving: AtomicBool,
    /// This node is drained.
    pub(crate) drained: AtomicBool,
    /// The nodes, possibly including this one, that are known to have been forced standalone.
    pub(crate) forced_standalone: Mutex<BTreeSet<u64>>,
}

/// Log epochs, group generations and the member ids that follow from them.
pub mod generations {
    pub use crate::groups::generations::Generations;
    pub use crate::groups::log_reports::{LogReport, LossReports};
    pub use crate::groups::member_ids::{generation, global_term, lacks_log, member};
    pub use crate::groups::raft_slot::RaftSlot;
}
