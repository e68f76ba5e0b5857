//! The queries behind the HTTP API, the metrics, the CLI and `doctor`. All of them block.
//!
//! A node that is down or does not answer in time is omitted from lists. In the list of nodes it
//! appears by name, without statistics.

use std::collections::BTreeMap;

use leveret_amqp_codec::{BasicProperties, FieldValue};
use leveret_bytes::{GroupId, QueueId};
use leveret_management::{Peek, Reach, Shown};
use leveret_node::Node;
use leveret_node::outbox::{CloseCause, Event};
use leveret_node::query::{Answers, Query};
use leveret_queue::GetResult;
use leveret_stats::NodeReport;
use leveret_topology::{OwnerId, QueueInfo};

use super::query;

/// The rows of the nodes within `reach`. This node's come first.
pub(crate) fn rows<Row>(
    node: &Node,
    reach: Reach,
    query: &impl Query<Part = Node, Answer = Vec<Row>>,
) -> Vec<Row> {
    match reach {
        Reach::Here => query.answer(node).unwrap_or_default(),
        Reach::Everywhere => node.ask_all(query).concat(),
    }
}

/// The answers of all reachable nodes, by their names.
pub(crate) fn by_node<Q: Query<Part = Node>>(
    node: &Node,
    query: &Q,
) -> BTreeMap<String, Q::Answer> {
    let mut answers = BTreeMap::new();
    for (id, answer) in node.ask_all(query).0 {
        answers.insert(node.admin().peers().name_of(id), answer);
    }
    answers
}

/// A report for each node, sorted by name. A node that does not answer has no statistics.
pub fn nodes(node: &Node) -> Vec<NodeReport> {
    with_absent_nodes(node, node.ask_all(&query::NodeStatus))
}

/// The answers, and a report without statistics for each other member, sorted by name.
pub(crate) fn with_absent_nodes(node: &Node, mut answers: Answers<NodeReport>) -> Vec<NodeReport> {
    let (view, own_id) = (node.admin().overview(), node.admin().peers().own_id());
    let mut all = Vec::from_iter(answers.remove(node.nodes().own_id()));
    let members = view.nodes().into_iter();
    for peer in members.filter(|info| own_id.is_some_and(|own| own != info.id)) {
        all.push(answers.remove(peer.id).unwrap_or_else(|| NodeReport {
            name: peer.name,
            silent: view.may_be_running(peer.id),
            maintenance: peer.maintenance,
            ..NodeReport::default()
        }));
    }
    all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    all
}

pub(crate) fn close_local(node: &Node, id: OwnerId, reason: &str) -> bool {
    let close = Event::Close(reason.to_owned(), CloseCause::Requested);
    let found = node.connections().get(id);
    found
        .inspect(|connection| connection.outbox.push(close))
        .is_some()
}

/// Peeks at the ready messages of a queue that this node leads. A failed read gives `Some(None)`.
pub(super) fn peek_local(
    node: &Node,
    group: GroupId,
    queue: QueueId,
    peek: &Peek,
) -> Option<Option<Vec<serde_json::Value>>> {
    let found = match node
        .queue_reports()
        .peek(group, queue, peek.skip, peek.count)?
    {
        Ok(found) => found,
        Err(error) => {
            let id = queue;
            let info = node.topology().queue_by_id(id).cloned();
            tracing::warn!(
                vhost = info.as_ref().map(|info| &*info.vhost),
                queue = info.as_ref().map(|info| &*info.name),
                error = error.0,
                "cannot read the messages of a queue for a peek; the queue is unchanged. Check \
                 the disk"
            );
            return Some(None);
        }
    };
    let info = node.topology().queue_by_id(queue).cloned();
    let is_delay_queue = info
        .as_ref()
        .is_some_and(|info| info.delayed_exchange().is_some());
    let value = |got: &GetResult| {
        let mut properties = BasicProperties::decode(got.message.properties()).unwrap_or_default();
        let counts = info
            .iter()
            .flat_map(|info| leveret_node::count_headers(info, &got.message, got.delivery_count));
        for (name, count) in counts {
            let headers = properties.headers.get_or_insert_default();
            headers.insert(name, FieldValue::Long(count));
        }
        let shown = Shown {
            exchange: got.message.exchange(),
            routing_key: got.message.routing_key(),
            properties: &properties,
            body: got.message.body(),
            redelivered: got.redelivered,
            remaining: got.remaining,
        };
        let mut value = shown.value(peek.truncate, peek.auto);
        if is_delay_queue {
            value["due_at"] = node.queue_time().to_wall(got.message.due_ms()).into();
        }
        value
    };
    Some(Some(found.iter().map(value).collect()))
}

/// Returns ready messages without consuming them, or `None` if no leader answers or the read fails.
pub fn peek(node: &Node, queue: &QueueInfo, peek: &Peek) -> Option<Vec<serde_json::Value>> {
    /// The time for which a peek waits for a new leader.
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
    node.ask_leader(queue, &query::Peek(queue.group, queue.id, *peek), TIMEOUT)?
}

#[cfg(test)]
mod tests {
    use leveret_stats::{ChannelReport, GroupReport, Histogram, MessageStats};
    use serde_json::json;

    use super::*;

    #[test]
    fn node_report_round_trips_through_json() {
        let report = NodeReport {
            name: "node@host".to_owned(),
            running: true,
            mem_used: 7,
            stats: MessageStats {
                publish: 3,
                ..MessageStats::default()
            },
            groups: vec![GroupReport {
                group: GroupId(256),
                lags: vec![("other@host".to_owned(), 2)],
                ..GroupReport::default()
            }],
            // JSON cannot encode infinity, so this histogram is not sent to peers.
            journal_sync_seconds: Histogram {
                buckets: vec![(f64::INFINITY, 1)],
                sum: 1.0,
            },
            ..NodeReport::default()
        };
        let bytes = serde_json::to_vec(&report).expect("writes");
        let read: NodeReport = serde_json::from_slice(&bytes).expect("reads");
        assert_eq!(
            (read.name, read.running, read.mem_used),
            (report.name, true, 7)
        );
        assert_eq!(read.stats, report.stats);
        assert_eq!(read.groups[0].lags, report.groups[0].lags);
    }

    #[test]
    fn channel_report_of_an_older_node_decodes() {
        let old = json!([{
            "number": 1, "connection": "a -> b", "node": "old@host", "user": "guest", "vhost": "/", "peer": "127.0.0.1:5",
            "confirm": true, "transactional": false, "prefetch_count": 0, "global_prefetch_count": 0, "unacknowledged": 0,
            "consumers": [], "numbers": [], "publishes": [["amq.topic", {"count": 3, "rate": 0.0}]], "deliveries": [],
        }]);
        let read: Vec<ChannelReport> = serde_json::from_value(old).expect("reads");
        assert_eq!((read.len(), read[0].publishes.len()), (1, 0));
    }
}
