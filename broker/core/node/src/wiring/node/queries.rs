//! Passes a peer's query to the part of the node that answers it.

use serde_json::to_vec;

use crate::Node;
use crate::replicas::rpc::NodeQuery;

impl Node {
    /// Answers a peer in JSON. Blocks.
    pub fn answer_query(&self, query: NodeQuery) -> Option<Vec<u8>> {
        let (accounts, audit) = (self.admin().accounts(), self.admin().audit());
        let answer = match query {
            NodeQuery::Damage { acknowledge } => to_vec(&self.scrubber().own_report(acknowledge)),
            NodeQuery::Deduplication { vhost } => {
                to_vec(&self.queue_reports().own_dedup_reports(&vhost))
            }
            NodeQuery::Calls(query) => return self.calls.answer(query),
            NodeQuery::TotalAccount => to_vec(&accounts.node_total()),
            NodeQuery::OldPasswordClients(user) => {
                to_vec(&self.admin().own_old_password_clients(user.as_deref()))
            }
            NodeQuery::QueueAccount(group, queue) => to_vec(&accounts.node_queue(group, queue)),
            NodeQuery::WaitingParts => to_vec(&self.queues().own_stalled_parts()),
            NodeQuery::AuditList(query) => to_vec(&audit.own_list(&query)),
            NodeQuery::AuditCopy(entries) => to_vec(&audit.accept_copies(entries)),
        };
        answer.ok()
    }
}
