//! Passes a peer's query to the part of the node that answers it.

use serde_json::to_vec;

use crate::Node;
use crate::replicas::rpc::{AdminRequest, NodeQuery};
use crate::tools::messages;

/// Answers a peer in JSON. Blocks.
pub fn answer_node_query(node: &Node, query: NodeQuery) -> Option<Vec<u8>> {
    let (accounts, audit) = (node.admin().accounts(), node.admin().audit());
    let answer = match query {
        NodeQuery::Damage { acknowledge } => to_vec(&node.scrubber().own_report(acknowledge)),
        NodeQuery::Deduplication { vhost } => {
            to_vec(&node.queue_reports().own_dedup_reports(&vhost))
        }
        NodeQuery::Calls(query) => return node.calls.answer(query),
        NodeQuery::TotalAccount => to_vec(&accounts.node_total()),
        NodeQuery::QueueAccount(group, queue) => to_vec(&accounts.node_queue(group, queue)),
        NodeQuery::AuditList(query) => to_vec(&audit.own_list(&query)),
        NodeQuery::AuditCopy(entries) => to_vec(&audit.accept_copies(entries)),
    };
    answer.ok()
}

/// Answers a request of a peer's message tools. Returns `None` for any other request. Blocks.
pub fn answer_message_tools(node: &Node, request: AdminRequest<'_>) -> Option<Vec<u8>> {
    messages::answer_peer(node.messages(), request)
}
