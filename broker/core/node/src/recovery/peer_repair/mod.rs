//! Carries the requests of [`leveret_cluster::repair`] between the members of a cluster.
//!
//! - `start` repairs a store that does not open.
//! - `status` exchanges the nodes' statuses, and lets a recovering node vote again.
//! - `lineage` keeps this node apart from older copies that have formed a majority.
//! - `voters` checks the voters in the logs against the current metadata.
//! - `fetch` gets log entries and messages from peers, and serves theirs.
//! - `messages` uses that to replace the messages that the scrubber cannot read.

mod fetch;
mod lineage;
mod messages;
mod start;
mod status;
mod voters;

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::raft::codec::Malformed;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::repair::{Hold, Salvage, Salvaged, Standing};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Base;
use crate::recovery::local_damage::Damage;
use crate::replicas::groups::directory::Directory;
use crate::replicas::groups::{Groups, Holders};
use crate::replicas::rpc::PeerRpc;

pub(crate) use start::repair_store;

/// The repair of this node's store at its start, and what it did.
pub(crate) type Repaired = (Arc<Salvage>, Salvaged);

/// What the start has found out about this node's disk, and the state of the tasks that act on it.
pub(crate) struct State {
    standing: Arc<Standing>,
    repaired: Option<Repaired>,
    /// `force_standalone_boot` has made this node the only voter, whatever the metadata say.
    is_forced: bool,
    /// Wakes the task that exchanges statuses.
    review_due: Notify,
    /// The peers that have announced a leadership which the sessions did not follow.
    ignored: Mutex<BTreeSet<NodeId>>,
    /// The members of base groups that were held only because the metadata had yet to catch up.
    resumed: Mutex<BTreeSet<(GroupId, MemberId)>>,
    /// Wakes the task that fetches log entries.
    wanted: Arc<Notify>,
}

impl State {
    pub(crate) fn new(
        standing: Arc<Standing>,
        repaired: Option<Repaired>,
        is_forced: bool,
    ) -> State {
        State {
            standing,
            repaired,
            is_forced,
            review_due: Notify::new(),
            ignored: Mutex::default(),
            resumed: Mutex::default(),
            wanted: Arc::default(),
        }
    }
}

/// Repairs this member's logs and messages from its peers, and keeps it from voting meanwhile.
pub(crate) struct Repair {
    base: Arc<Base>,
    groups: Arc<Groups>,
    holders: Arc<Holders>,
    directory: Arc<Directory>,
    rpc: Arc<PeerRpc>,
    damage: Arc<Damage>,
    state: State,
}

impl Repair {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        holders: Arc<Holders>,
        directory: Arc<Directory>,
        rpc: Arc<PeerRpc>,
        damage: Arc<Damage>,
        state: State,
    ) -> Arc<Repair> {
        Arc::new(Repair {
            state,
            base,
            groups,
            holders,
            directory,
            rpc,
            damage,
        })
    }

    /// Makes this node recovering. Returns whether that is on disk.
    pub(crate) fn require_recovery(&self) -> bool {
        self.review();
        self.state.standing.require_recovery()
    }

    /// Subjects a group that has just started to this node's standing.
    pub(crate) fn guard(&self, raft: &NodeGroup) {
        let state = &self.state;
        if raft.group() == METADATA_GROUP {
            self.begin_lineage(raft);
        }
        let key = (raft.group(), raft.member());
        if !state.is_forced && self.needs_check(raft, &state.standing) {
            state.standing.set_hold(key, Some(Hold::Votes));
        } else if !state.is_forced && self.awaits_metadata(raft) {
            state.resumed.lock().insert(key);
            state.standing.set_hold(key, Some(Hold::Elections));
        }
        let wanted = Arc::clone(&state.wanted);
        raft.guard(&state.standing, move || wanted.notify_one());
        self.review();
    }

    /// Reports what the repair at the start did, and has the live messages in the damaged records
    /// fetched. Call once the groups run.
    fn report_repair(&self, salvaged: &Salvaged) {
        let mut what = format!(
            "the store at the start, with {} log entries from replicas",
            salvaged.entries
        );
        if !salvaged.cut.is_empty() {
            what += &format!("; the leaders of groups {:?} send the rest", salvaged.cut);
        }
        if salvaged.damage.is_empty() {
            self.damage
                .note_found("damage in a checkpoint, or at the end of the journal");
        }
        self.damage.note_repaired(&what, 0);
        for range in &salvaged.damage {
            self.base.store().journal().damage().report(range.clone());
        }
    }

    /// Has the groups' restrictions reviewed at once.
    pub(crate) fn review(&self) {
        self.state.review_due.notify_one();
    }
}

/// Why this node cannot answer a peer's request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AnswerError {
    #[error("group {0} is not running")]
    GroupNotRunning(GroupId),
    #[error("the group has no queues")]
    NoQueues,
    #[error("the replica of group {0} is being replaced")]
    BeingReplaced(GroupId),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
