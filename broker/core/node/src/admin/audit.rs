//! The audit trail of a cluster.
//!
//! The trail is not in the metadata, because it must also record the requests of a node that has no
//! majority. A node sends its new entries once to each reachable peer, and a listing merges the
//! trails of all reachable nodes. Both need version 6.

use std::sync::Arc;
use std::time::Duration;

use leveret_audit::{Entry, Query, Trail};
use leveret_bytes::internal::{ClusterFeature, DataFeature};
use leveret_cluster::LogStore;
use leveret_config::internal::Configuration;
use serde::{Deserialize, Serialize};

use super::Peers;
use crate::Base;

/// The pause between two rounds of copies, during which entries collect.
const COPY_INTERVAL: Duration = Duration::from_millis(20);

/// A request to a peer. The answer is a list of entries. The names are part of the wire format.
#[derive(Serialize, Deserialize)]
enum Request {
    AuditList(Query),
    AuditCopy(Vec<Entry>),
}

pub(crate) fn open(name: &str, config: &Configuration, store: &Arc<LogStore>) -> Trail {
    let store = Arc::downgrade(store);
    let may_write = move || {
        store
            .upgrade()
            .is_some_and(|store| DataFeature::AuditFile.is_on(&store))
    };
    Trail::open(name, &config.node.data_dir, may_write)
}

/// Lists and copies the audit trails of all nodes.
pub struct ClusterAudit {
    base: Arc<Base>,
    peers: Arc<Peers>,
}

impl ClusterAudit {
    pub(super) fn new(base: Arc<Base>, peers: Arc<Peers>) -> ClusterAudit {
        ClusterAudit { base, peers }
    }

    fn ask_peers(&self, request: &Request) -> Vec<Entry> {
        if !ClusterFeature::AuditTrail.is_on(&self.base) {
            return Vec::new();
        }
        let lists = self.peers.ask_all::<Vec<Entry>>(request);
        lists.into_values().flatten().collect()
    }

    /// The matching entries of the cluster, oldest first. Blocks.
    pub fn list(&self, query: &Query) -> Vec<Entry> {
        let others = self.ask_peers(&Request::AuditList(query.clone()));
        query.select(self.base.audit().list(query).iter().chain(&others))
    }

    /// Answers a peer. Returns `None` if the request is not about the audit trail.
    pub fn answer_request(&self, body: &[u8]) -> Option<Vec<u8>> {
        let entries = match serde_json::from_slice(body).ok()? {
            Request::AuditList(query) => self.base.audit().list(&query),
            Request::AuditCopy(entries) => {
                self.base.audit().add_copies(entries);
                Vec::new()
            }
        };
        serde_json::to_vec(&entries).ok()
    }

    /// Sends this node's new entries to its peers. Returns at once on a standalone node.
    pub async fn copy_to_peers(self: Arc<Self>) {
        while self.peers.own_id().is_some() {
            let request = Request::AuditCopy(self.base.audit().next_recorded().await);
            let this = Arc::clone(&self);
            // A listing still finds an entry that was not copied, while this node runs.
            let _ = leveret_host::spawn_blocking(move || this.ask_peers(&request)).await;
            tokio::time::sleep(COPY_INTERVAL).await;
        }
    }
}
