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
pub mod generations;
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
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use leveret_cluster::GroupId;
use leveret_cluster::identity::Identity;
use leveret_cluster::peers::Peer;
use leveret_cluster::wire::hello::Cookie;
use leveret_config::Config;
use parking_lot::Mutex;
use tokio::sync::Notify;

use driver::Proposed;

pub use addresses::AddressSources;
pub use admit::ClusterHost;
pub use forget::FORGOTTEN;
pub use plan::{completion, current_change, must_not_lead, target_members};

/// Loads the configured cookie, without which a node cannot talk to another.
pub(crate) fn load_cookie(config: &Config) -> Result<Cookie, String> {
    let cluster = config.section("cluster");
    let second = cluster.get("second_cookie").map(str::trim);
    let second = second.filter(|it| !it.is_empty()).map(Cookie::new);
    match &config.cluster.cookie_file {
        Some(path) => Cookie::watch(path, second).map_err(|e| format!("cookie file {e}")),
        None => Err("cluster.cookie_file: a cluster needs a secret. Set this key to a file with the same content on all nodes".to_owned()),
    }
}

/// This node's state for membership changes.
#[derive(Default)]
pub struct Membership {
    sources: OnceLock<AddressSources>,
    identity: OnceLock<Identity>,
    /// The members in the last roster that was later than this node's log.
    learned: Mutex<Vec<Peer>>,
    changed: Notify,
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

impl Membership {
    /// The cluster's uuid, once this node's identity is known.
    pub(crate) fn cluster_uuid(&self) -> Option<[u8; 16]> {
        self.identity.get().map(|identity| identity.cluster)
    }

    /// Sets the address sources and this node's identity. Called once at startup.
    pub fn begin(&self, sources: AddressSources, identity: Identity) {
        let _ = self.sources.set(sources);
        let _ = self.identity.set(identity);
    }

    /// Wakes the membership driver because the nodes in the metadata may have changed.
    pub fn changed(&self) {
        self.changed.notify_one();
    }
}
