//! The audit trail of a cluster.
//!
//! The trail is not in the metadata, because it must also record the requests of a node that has no
//! majority. A node sends its new entries once to each reachable peer, and a listing merges the
//! trails of all reachable nodes.

use std::sync::Arc;
use std::time::Duration;

use leveret_audit::{Entry, Query};

use super::Peers;
use crate::Base;
use crate::replicas::rpc::NodeQuery;

/// The pause between two rounds of copies, during which entries collect.
const COPY_INTERVAL: Duration = Duration::from_millis(20);

/// Lists and copies the audit trails of all nodes.
pub struct ClusterAudit {
    base: Arc<Base>,
    peers: Arc<Peers>,
}

impl ClusterAudit {
    pub(super) fn new(base: Arc<Base>, peers: Arc<Peers>) -> ClusterAudit {
        ClusterAudit { base, peers }
    }

    fn ask_peers(&self, request: &NodeQuery) -> Vec<Entry> {
        let lists = self.peers.ask_all::<Vec<Entry>>(request);
        lists.into_values().flatten().collect()
    }

    /// The matching entries of the cluster, oldest first. Blocks.
    pub fn list(&self, query: &Query) -> Vec<Entry> {
        let others = self.ask_peers(&NodeQuery::AuditList(query.clone()));
        query.select(self.own_list(query).iter().chain(&others))
    }

    /// The matching entries of this node.
    pub(crate) fn own_list(&self, query: &Query) -> Vec<Entry> {
        self.base.audit().list(query)
    }

    /// Stores a peer's entries. Returns the answer for the peer, which expects a list.
    pub(crate) fn accept_copies(&self, entries: Vec<Entry>) -> Vec<Entry> {
        self.base.audit().add_copies(entries);
        Vec::new()
    }

    /// Sends this node's new entries to its peers. Returns at once on a standalone node.
    pub async fn copy_to_peers(self: Arc<Self>) {
        while self.peers.own_id().is_some() {
            let request = NodeQuery::AuditCopy(self.base.audit().next_recorded().await);
            let this = Arc::clone(&self);
            // A listing still finds an entry that was not copied, while this node runs.
            let _ = leveret_host::spawn_blocking(move || this.ask_peers(&request)).await;
            tokio::time::sleep(COPY_INTERVAL).await;
        }
    }
}
