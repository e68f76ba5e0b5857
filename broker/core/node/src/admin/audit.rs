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
use crate::replicas::rpc::query::LIST_TIMEOUT;

/// The pause between two rounds of copies, during which entries collect.
const COPY_INTERVAL: Duration = Duration::from_millis(20);

/// Lists and copies the audit trails of all nodes.
pub struct ClusterAudit {
    base: Arc<Base>,
    peers: Arc<Peers>,
}

crate::queries! {
    /// The matching entries of the node's trail.
    pub(crate) struct AuditList(Query);
    fn answer(&self, audit: &ClusterAudit) -> Option<Vec<Entry>> {
        Some(audit.base.audit().list(&self.0))
    }

    /// Adds the sender's entries to the node's trail. The answer is an empty list.
    pub(crate) struct AuditCopy(Vec<Entry>);
    fn answer(&self, audit: &ClusterAudit) -> Option<[(); 0]> {
        audit.base.audit().add_copies(self.0.clone());
        Some([])
    }
}

impl ClusterAudit {
    pub(super) fn new(base: Arc<Base>, peers: Arc<Peers>) -> ClusterAudit {
        ClusterAudit { base, peers }
    }

    /// The matching entries of the cluster, oldest first. Blocks.
    pub fn list(&self, query: &Query) -> Vec<Entry> {
        let list = AuditList(query.clone());
        let entries = self
            .peers
            .nodes()
            .ask_all(self, &list, LIST_TIMEOUT)
            .concat();
        query.select(entries.iter())
    }

    /// Sends this node's new entries to its peers. Returns at once on a standalone node.
    pub async fn copy_to_peers(self: Arc<Self>) {
        while self.peers.own_id().is_some() {
            let copy = AuditCopy(self.base.audit().next_recorded().await);
            let peers = Arc::clone(&self.peers);
            let send = move || peers.nodes().send_to_peers(&copy).wait(LIST_TIMEOUT);
            // A listing still finds an entry that was not copied, while this node runs.
            let _ = leveret_host::spawn_blocking(send).await;
            tokio::time::sleep(COPY_INTERVAL).await;
        }
    }
}
