//! The queries behind the HTTP API, the metrics, the CLI and `doctor`. All of them block.
//!
//! A node that is down or does not answer in time is omitted from lists. In the list of nodes it
//! appears by name, without statistics.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use leveret_amqp_codec::{BasicProperties, FieldValue};
use leveret_management::{LogLine, LogQuery, Peek, Reach, Shown, TraceRequest};
use leveret_node::Node;
use leveret_node::outbox::{CloseCause, Event};
use leveret_queue::GetResult;
use leveret_stats::wire::{SentChannel, SentConnection};
use leveret_stats::{
    ChannelReport, Channels, ConnectionReport, Counted, ExchangeReport, Exchanges, LoginReport,
    NodeReport, Samples, VhostReport, Window,
};
use leveret_topology::{OwnerId, QueueInfo};
use litemap::LiteMap;
use serde::de::DeserializeOwned;

use super::query::StatusQuery;
use super::report;

/// Sends a query to all peers and returns their answers by node id.
pub(crate) fn ask_all<T: DeserializeOwned>(node: &Node, query: &StatusQuery) -> LiteMap<u64, T> {
    node.admin().peers().query_all(query)
}

/// Sends a query to the named peer. Returns `None` if the peer is unknown or does not answer.
fn ask_one<T: DeserializeOwned>(node: &Node, name: &str, query: &StatusQuery) -> Option<T> {
    node.admin().peers().ask(name, query)
}

/// Appends the lists of the peers within `reach` to this node's `own` list.
pub(super) fn gather<T: DeserializeOwned>(
    node: &Node,
    reach: Reach,
    query: &StatusQuery,
    mut own: Vec<T>,
) -> Vec<T> {
    if reach == Reach::Everywhere {
        for (_, list) in ask_all::<Vec<T>>(node, query) {
            own.extend(list);
        }
    }
    own
}

/// This node's `own` answer and those of its peers, by node name.
pub(crate) fn by_node<T: DeserializeOwned>(
    node: &Node,
    query: &StatusQuery,
    own: T,
) -> BTreeMap<String, T> {
    let mut answers = BTreeMap::from([(node.name().to_owned(), own)]);
    for (id, answer) in ask_all(node, query) {
        answers.insert(node.admin().peers().name_of(id), answer);
    }
    answers
}

/// The open connections, with time series for those that `samples` names. This node's come first,
/// and are built as they are taken.
pub(crate) fn connections(
    node: &Node,
    reach: Reach,
    samples: Option<Samples>,
) -> impl Iterator<Item = ConnectionReport> {
    let query = StatusQuery::Connections(samples.clone());
    let others = gather::<SentConnection>(node, reach, &query, Vec::new());
    let own = node.connections().sorted().into_iter().map(move |info| {
        let wanted = samples
            .as_ref()
            .filter(|samples| samples.of.contains(&info.name));
        let window = wanted.map(|samples| samples.window);
        node.base().connection_report(&info, window)
    });
    own.chain(others.into_iter().map(ConnectionReport::from))
}

/// The channels that match `which`, with their consumers.
pub(crate) fn channels(
    node: &Node,
    reach: Reach,
    which: Channels,
    window: Option<Window>,
) -> Vec<ChannelReport> {
    let mut all = report::channels(node, &which, window);
    let query = StatusQuery::Channels(which, window);
    let others = gather::<SentChannel>(node, reach, &query, Vec::new());
    all.extend(others.into_iter().map(ChannelReport::from));
    all
}

/// The traffic of the exchanges that match `which`, once for each node that has used them.
pub(crate) fn exchanges(
    node: &Node,
    reach: Reach,
    which: Exchanges,
    window: Option<Window>,
) -> Vec<ExchangeReport> {
    let own = node.exchange_flows().reports(&which, window);
    gather(node, reach, &StatusQuery::Exchanges(which, window), own)
}

/// The traffic of each virtual host, once for each node on which it has had a connection.
pub(crate) fn vhosts(
    node: &Node,
    reach: Reach,
    bytes: Option<Window>,
    messages: Option<Window>,
) -> Vec<VhostReport> {
    let own = node.connections().vhosts(bytes, messages);
    gather(node, reach, &StatusQuery::Vhosts { bytes, messages }, own)
}

/// The message counters of each virtual host, once for each node on which it has had a connection.
pub(crate) fn vhost_messages(node: &Node, window: Option<Window>) -> Vec<(String, Vec<Counted>)> {
    let own = node.connections().vhost_messages(window);
    let query = StatusQuery::VhostMessages(window);
    gather(node, Reach::Everywhere, &query, own)
}

/// A report for each node, sorted by name. A node that does not answer has no statistics.
pub fn nodes(node: &Node) -> Vec<NodeReport> {
    let mut others = ask_all::<NodeReport>(node, &StatusQuery::Node);
    let own = report::own(node);
    let (view, own_id) = (node.admin().overview(), node.admin().peers().own_id());
    let rest = view
        .nodes()
        .into_iter()
        .filter(|info| own_id.is_some_and(|own| own != info.id));
    let rest = rest.map(|info| {
        let answered = others.remove(&info.id);
        answered.unwrap_or_else(|| NodeReport {
            name: info.name,
            silent: view.may_be_running(info.id),
            maintenance: info.maintenance,
            ..NodeReport::default()
        })
    });
    let mut all: Vec<NodeReport> = std::iter::once(own).chain(rest).collect();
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

/// Closes a connection on whichever node has it.
pub fn close(node: &Node, id: OwnerId, reason: &str) {
    if !close_local(node, id, reason) {
        ask_all::<bool>(node, &StatusQuery::CloseConnection(id, reason.to_owned()));
    }
}

/// Restarts a shovel on whichever node runs it. Returns false if no reachable node does.
pub fn restart_shovel(node: &Node, vhost: &str, name: &str) -> bool {
    if crate::shovels::of(node).restart(vhost, name) {
        return true;
    }
    let question = StatusQuery::RestartShovel(vhost.to_owned(), name.to_owned());
    ask_all(node, &question).values().any(|found| *found)
}

/// Peeks at the ready messages of a queue that this node leads. A failed read gives `Some(None)`.
pub(crate) fn peek_local(
    node: &Node,
    group: u32,
    queue: u64,
    peek: &Peek,
) -> Option<Option<Vec<serde_json::Value>>> {
    let found = match node
        .queue_reports()
        .peek(group, queue, peek.skip, peek.count)?
    {
        Ok(found) => found,
        Err(error) => {
            let id = leveret_topology::QueueId(queue);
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
    let info = node
        .topology()
        .queue_by_id(leveret_topology::QueueId(queue))
        .cloned();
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
    let ask = StatusQuery::Peek(queue.group, queue.id.0, *peek);
    node.queues()
        .ask_leader(queue, TIMEOUT, |peer| match peer {
            None => peek_local(node, queue.group, queue.id.0, peek),
            Some(peer) => ask_one(node, &node.admin().peers().name_of(peer), &ask),
        })?
}

/// The named node's login counts, or `None` if it does not answer.
pub fn logins_of(node: &Node, name: &str, by_source: bool) -> Option<Vec<LoginReport>> {
    if name == node.name() {
        Some(node.logins().report(by_source))
    } else {
        ask_one(node, name, &StatusQuery::Logins { by_source })
    }
}

/// The matching lines of the named node's recent log, or `None` if it does not answer.
pub(crate) fn recent_log(node: &Node, name: &str, query: &LogQuery) -> Option<Vec<LogLine>> {
    if name == node.name() {
        Some(crate::logging::recent::lines(query))
    } else {
        ask_one(node, name, &StatusQuery::RecentLog(query.clone()))
    }
}

/// Sends a request about trace files to the named peer. Returns `None` if it does not answer.
pub fn traces_of(
    node: &Node,
    name: &str,
    question: TraceRequest,
) -> Option<Result<serde_json::Value, String>> {
    ask_one(node, name, &StatusQuery::Traces(question))
}

/// Resets the named node's login counts. Returns false if it does not answer.
pub fn forget_logins(node: &Node, name: &str) -> bool {
    if name != node.name() {
        return ask_one(node, name, &StatusQuery::ForgetLogins) == Some(());
    }
    node.logins().reset();
    true
}

/// Resets the rate samples of the named node, or of all reachable nodes if `name` is `None`.
pub fn forget_samples(node: &Node, name: Option<&str>) {
    let other = name.filter(|name| *name != node.name());
    if other.is_none() {
        node.admin().sample_resets().fetch_add(1, Ordering::Relaxed);
    }
    // Failures are ignored: a node that is down has no samples.
    match (name, other) {
        (None, _) => drop(ask_all::<()>(node, &StatusQuery::ForgetSamples)),
        (_, Some(other)) => drop(ask_one::<()>(node, other, &StatusQuery::ForgetSamples)),
        (Some(_), None) => {}
    }
}

/// The shovels of the nodes within `reach`.
pub fn shovels(node: &Node, reach: Reach) -> Vec<leveret_stats::ShovelReport> {
    let own = crate::shovels::reports(node);
    gather(node, reach, &StatusQuery::Shovels, own)
}

#[cfg(test)]
mod tests {
    use leveret_stats::{GroupReport, Histogram, MessageStats};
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
                group: 256,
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
