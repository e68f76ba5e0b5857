//! The audit trail of a cluster.
//!
//! The trail is not in the metadata, because it must also record the requests of a node that has no
//! majority. A node sends its new entries once to each reachable peer, and a listing merges the
//! trails of all reachable nodes. Both need version 6.

use std::sync::Arc;
use std::time::Duration;

use leveret_audit::{Entry, Query, Trail};
use leveret_cluster::LogStore;
use leveret_cluster::version::V6;
use leveret_config::Config;
use serde::{Deserialize, Serialize};

use crate::Node;
use crate::rpc::RequestKind;

/// The pause between two rounds of copies, during which entries collect.
const COPY_INTERVAL: Duration = Duration::from_millis(20);

/// A request to a peer. The answer is a list of entries. The names are part of the wire format.
#[derive(Serialize, Deserialize)]
enum Request {
    AuditList(Query),
    AuditCopy(Vec<Entry>),
}

pub(crate) fn open(name: &str, config: &Config, store: &Arc<LogStore>) -> Trail {
    let store = Arc::downgrade(store);
    let may_write = move || store.upgrade().is_some_and(|it| it.data_version() >= V6);
    Trail::open(name, &config.node.data_dir, may_write)
}

fn ask_peers(node: &Node, request: &Request) -> Vec<Entry> {
    let Some(cluster) = node.cluster().filter(|_| node.cluster_version() >= V6) else {
        return Vec::new();
    };
    let body = serde_json::to_vec(request).unwrap_or_default();
    let answers = cluster.request_all(RequestKind::Report, &body).into_iter();
    let lists = answers.filter_map(|(_, json)| serde_json::from_slice::<Vec<Entry>>(&json).ok());
    lists.flatten().collect()
}

/// The matching entries of the cluster, oldest first. Blocks.
pub fn list(node: &Node, query: &Query) -> Vec<Entry> {
    let others = ask_peers(node, &Request::AuditList(query.clone()));
    query.select(node.audit().list(query).iter().chain(&others))
}

/// Answers a peer. Returns `None` if the request is not about the audit trail.
pub fn answer_request(node: &Node, body: &[u8]) -> Option<Vec<u8>> {
    let entries = match serde_json::from_slice(body).ok()? {
        Request::AuditList(query) => node.audit().list(&query),
        Request::AuditCopy(entries) => {
            node.audit().add_copies(entries);
            Vec::new()
        }
    };
    serde_json::to_vec(&entries).ok()
}

/// Sends this node's new entries to its peers. Returns at once on a standalone node.
pub async fn copy_to_peers(node: Arc<Node>) {
    while node.cluster().is_some() {
        let request = Request::AuditCopy(node.audit().next_recorded().await);
        let node = Arc::clone(&node);
        // A listing still finds an entry that was not copied, while this node runs.
        let _ = leveret_host::spawn_blocking(move || ask_peers(&node, &request)).await;
        tokio::time::sleep(COPY_INTERVAL).await;
    }
}
