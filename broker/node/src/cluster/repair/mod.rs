//! Carries the requests of [`leveret_cluster::repair`] between the members of a cluster.
//!
//! - `start` repairs a store that does not open.
//! - `status` exchanges the nodes' statuses, and lets a recovering node vote again.
//! - `voters` checks the voters in the logs against the current metadata.
//! - `fetch` gets log entries and messages from peers, and serves theirs.

mod fetch;
mod start;
mod status;
mod voters;

use std::sync::Arc;

use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::repair::{Hold, Salvage, Salvaged, Standing};
use tokio::sync::Notify;

use crate::cluster::ClusterNode;

pub(crate) use start::repair_store;

/// The repair of this node's store at its start, and what it did.
pub(crate) type Repaired = (Arc<Salvage>, Salvaged);

/// A member's state for repairs.
pub(crate) struct Repair {
    standing: Arc<Standing>,
    repaired: Option<Repaired>,
    /// `force_standalone_boot` has made this node the only voter, whatever the metadata say.
    is_forced: bool,
    /// Wakes the task that exchanges statuses.
    heard: Notify,
    /// Wakes the task that fetches log entries.
    wanted: Arc<Notify>,
}

impl Repair {
    /// Has the groups' restrictions reviewed at once.
    pub(super) fn review(&self) {
        self.heard.notify_one();
    }
}

impl ClusterNode {
    /// Sets the state for repairs. Called once, before the groups start.
    pub(crate) fn begin_repairs(
        &self,
        standing: Arc<Standing>,
        repaired: Option<Repaired>,
        is_forced: bool,
    ) {
        let _ = self.repair.set(Repair {
            standing,
            repaired,
            is_forced,
            heard: Notify::new(),
            wanted: Arc::default(),
        });
    }

    /// Makes this node recovering. Returns whether that is on disk.
    pub(crate) fn require_recovery(&self) -> bool {
        self.repair.get().is_none_or(|repair| {
            repair.heard.notify_one();
            repair.standing.require_recovery()
        })
    }

    /// Whether [`Self::guard`] decides when a group may start elections.
    pub(crate) fn guards_elections(&self) -> bool {
        self.repair.get().is_some()
    }

    /// Subjects a group that has just started to this node's standing.
    pub(crate) fn guard(&self, raft: &NodeGroup) {
        if let Some(repair) = self.repair.get() {
            if !repair.is_forced && voters::needs_check(self, raft) {
                let key = (raft.group(), raft.member());
                repair.standing.set_hold(key, Some(Hold::Votes));
            }
            let wanted = Arc::clone(&repair.wanted);
            raft.guard(&repair.standing, move || wanted.notify_one());
            repair.heard.notify_one();
        }
    }
}

/// Reports what the repair at the start did, and has the live messages in the damaged records
/// fetched. Call once the groups run.
fn report_repair(node: &crate::Node, salvaged: &Salvaged) {
    let mut what = format!(
        "the store at the start, with {} log entries from replicas",
        salvaged.entries
    );
    if !salvaged.cut.is_empty() {
        what += &format!("; the leaders of groups {:?} send the rest", salvaged.cut);
    }
    if salvaged.damage.is_empty() {
        node.damage()
            .note_found("damage in a checkpoint, or at the end of the journal");
    }
    node.damage().note_repaired(&what, 0);
    for range in &salvaged.damage {
        node.store().journal().damage().report(range.clone());
    }
}
