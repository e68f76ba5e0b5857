//! Cluster-wide queries for the HTTP API and the CLI, sent as JSON over the inter-node connections.
//!
//! A node that is down or does not answer in time is omitted from lists. In the list of nodes it
//! appears by name, without statistics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_management::{
    Channels, Exchanges, LoginReport, NodeReport, Peek, Samples, Shown, TraceQuestion, Traces,
    Window,
};
use leveret_node::Node;
use leveret_node::admin::RequestKind;
use leveret_node::outbox::Event;
use leveret_node::trace::TracePoll;
use leveret_protocol::{BasicProperties, FieldValue};
use leveret_queue::GetResult;
use leveret_topology::{OwnerId, QueueInfo};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::report;

/// Minimum interval between warnings about undecodable reports. The management page polls every few
/// seconds.
const WARNING_INTERVAL_MS: u64 = 600_000;
/// The time of the last such warning, on the node's clock.
static LAST_WARNING_MS: AtomicU64 = AtomicU64::new(0);

/// A query about one node's local state. The variant names are part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Returns a [`NodeReport`].
    Node,
    /// Returns a list of `ConnectionReport`, with time series for the selected connections.
    Connections(Option<Samples>),
    /// Returns a list of `DetailedChannel`, with time series for the window.
    Channels(Channels, Option<Window>),
    /// Returns a list of `ExchangeReport`, with time series for the window.
    Exchanges(Exchanges, Option<Window>),
    /// Returns a list of `VhostReport`, with time series of bytes and of messages.
    Vhosts {
        /// The window of the byte series.
        bytes: Option<Window>,
        /// The window of the message series.
        messages: Option<Window>,
    },
    /// Renews a message watch and returns the node's trace events.
    Trace(TracePoll),
    /// Closes this connection with this reason. Returns whether the node has the connection.
    Close(OwnerId, String),
    /// Returns a list of `ShovelReport`.
    Shovels,
    /// Restarts the shovel with this virtual host and name. Returns whether the node runs it.
    RestartShovel(String, String),
    /// Returns a list of [`LoginReport`].
    Logins {
        /// Whether to break the counts down by address and user.
        by_source: bool,
    },
    /// Resets the login counts. Returns nothing.
    ForgetLogins,
    /// Resets the samples from which rates are computed. Returns nothing.
    ForgetSamples,
    /// A request to the node's trace files. Returns the result or an error text.
    Traces(TraceQuestion),
    /// Peeks at ready messages, by group and queue id. Returns them in the API's format, or nothing
    /// if the node is not the leader.
    Peek(u32, u64, Peek),
}

/// Answers a peer's query in JSON, or returns `None` if it cannot be decoded. This blocks, so it
/// must not run on a thread that serves connections.
pub(crate) fn answer(node: &Node, body: &[u8]) -> Option<Vec<u8>> {
    let answer = match serde_json::from_slice(body).ok()? {
        Ask::Node => serde_json::to_vec(&report::own(node)),
        Ask::Connections(samples) => {
            serde_json::to_vec(&report::connections(node, samples.as_ref()))
        }
        Ask::Channels(which, window) => {
            serde_json::to_vec(&report::detailed_channels(node, &which, window))
        }
        Ask::Exchanges(which, window) => {
            serde_json::to_vec(&node.exchange_flows().reports(&which, window))
        }
        Ask::Vhosts { bytes, messages } => {
            serde_json::to_vec(&node.connections().vhosts(bytes, messages))
        }
        Ask::Trace(look) => serde_json::to_vec(&look.execute(node)),
        Ask::Shovels => serde_json::to_vec(&crate::shovels::reports(node)),
        Ask::RestartShovel(vhost, name) => {
            serde_json::to_vec(&crate::shovels::of(node).restart(&vhost, &name))
        }
        Ask::Close(id, reason) => serde_json::to_vec(&close_local(node, id, &reason)),
        Ask::Logins { by_source } => serde_json::to_vec(&node.logins().report(by_source)),
        Ask::Peek(group, queue, peek) => {
            serde_json::to_vec(&peek_local(node, group, queue, &peek)?)
        }
        Ask::Traces(question) => serde_json::to_vec(&Traces::answer(
            &node.extension::<leveret_management::ApiSlot>().get()?,
            question,
        )),
        Ask::ForgetSamples => {
            node.admin().sample_resets().fetch_add(1, Ordering::Relaxed);
            serde_json::to_vec(&())
        }
        Ask::ForgetLogins => {
            node.logins().reset();
            serde_json::to_vec(&())
        }
    };
    answer.ok()
}

/// Sends a query to all peers and returns their answers by node id.
pub fn ask_all<T: DeserializeOwned>(node: &Node, ask: &Ask) -> BTreeMap<u64, T> {
    let peers = node.admin().peers();
    let answers = peers.request_all(RequestKind::Report, ask).into_iter();
    let read = |(id, bytes): (u64, bytes::Bytes)| match serde_json::from_slice(&bytes) {
        Ok(answer) => Some((id, answer)),
        Err(error) => {
            // The peer runs another version. Its reports are omitted until the versions match.
            let now_ms = node.now_ms();
            let last_ms = LAST_WARNING_MS.load(Ordering::Relaxed);
            if now_ms.saturating_sub(last_ms) >= WARNING_INTERVAL_MS {
                LAST_WARNING_MS.store(now_ms, Ordering::Relaxed);
                tracing::warn!(
                    peer = %peers.name_of(id),
                    %error,
                    "cannot decode a peer's statistics; the HTTP API and the CLI omit them. \
                     Check that all nodes run the same version"
                );
            }
            None
        }
    };
    answers.filter_map(read).collect()
}

/// Sends a query to the named peer. Returns `None` if the peer is unknown or does not answer.
fn ask_one<T: DeserializeOwned>(node: &Node, name: &str, ask: &Ask) -> Option<T> {
    node.admin().peers().ask(name, ask)
}

/// Appends the peers' answers to this node's own list.
pub fn gather<T: DeserializeOwned>(node: &Node, what: &Ask, own: Vec<T>) -> Vec<T> {
    let others: BTreeMap<u64, Vec<T>> = ask_all(node, what);
    own.into_iter()
        .chain(others.into_values().flatten())
        .collect()
}

/// A report for each node, sorted by name. A node that does not answer has no statistics.
pub fn nodes(node: &Node) -> Vec<NodeReport> {
    let mut others: BTreeMap<u64, NodeReport> = ask_all(node, &Ask::Node);
    // A node of release 0.1.0 reports an unknown lag as the length of the log.
    for group in others.values_mut().flat_map(|other| &mut other.groups) {
        group.drop_unknown_lags();
    }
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
    let found = node.connections().get(id);
    found
        .inspect(|connection| connection.outbox.push(Event::Close(reason.to_owned())))
        .is_some()
}

/// Closes a connection on whichever node has it.
pub fn close(node: &Node, id: OwnerId, reason: &str) {
    if !close_local(node, id, reason) {
        let _: BTreeMap<u64, bool> = ask_all(node, &Ask::Close(id, reason.to_owned()));
    }
}

/// Restarts a shovel on whichever node runs it. Returns false if no reachable node does.
pub fn restart_shovel(node: &Node, vhost: &str, name: &str) -> bool {
    if crate::shovels::of(node).restart(vhost, name) {
        return true;
    }
    let question = Ask::RestartShovel(vhost.to_owned(), name.to_owned());
    let answers: BTreeMap<u64, bool> = ask_all(node, &question);
    answers.into_values().any(|found| found)
}

/// Peeks at the ready messages of a queue that this node leads. A failed read gives `Some(None)`.
fn peek_local(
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
    let is_delay_queue = info.is_some_and(|info| info.delayed_exchange().is_some());
    let value = |got: &GetResult| {
        let mut properties = BasicProperties::decode(got.message.properties()).unwrap_or_default();
        if let Some(count) = got.delivery_count {
            let headers = properties.headers.get_or_insert_default();
            headers.insert("x-delivery-count", FieldValue::Long(i64::from(count)));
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
    let ask = Ask::Peek(queue.group, queue.id.0, *peek);
    node.queues()
        .ask_leader(queue, TIMEOUT, |peer| match peer {
            None => peek_local(node, queue.group, queue.id.0, peek),
            Some(peer) => ask_one(node, &node.admin().peers().name_of(peer), &ask),
        })?
}

/// The named node's login counts, or `None` if it does not answer.
pub fn logins_of(node: &Node, name: &str, by_source: bool) -> Option<Vec<LoginReport>> {
    match name == node.name() {
        true => Some(node.logins().report(by_source)),
        false => ask_one(node, name, &Ask::Logins { by_source }),
    }
}

/// Sends a request about trace files to the named peer. Returns `None` if it does not answer.
pub fn traces_of(
    node: &Node,
    name: &str,
    question: TraceQuestion,
) -> Option<Result<serde_json::Value, String>> {
    ask_one(node, name, &Ask::Traces(question))
}

/// Resets the named node's login counts. Returns false if it does not answer.
pub fn forget_logins(node: &Node, name: &str) -> bool {
    if name != node.name() {
        return ask_one(node, name, &Ask::ForgetLogins) == Some(());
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
        (None, _) => drop(ask_all::<()>(node, &Ask::ForgetSamples)),
        (_, Some(other)) => drop(ask_one::<()>(node, other, &Ask::ForgetSamples)),
        (Some(_), None) => {}
    }
}

/// The shovels of all nodes.
pub fn shovels(node: &Node) -> Vec<leveret_management::ShovelReport> {
    gather(node, &Ask::Shovels, crate::shovels::reports(node))
}

#[cfg(test)]
mod tests {
    use leveret_management::{
        ChannelReport, ConnectionReport, GroupReport, Histogram, MessageStats,
    };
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

    #[test]
    fn queries_round_trip_through_json() {
        let id = OwnerId(u128::MAX - 5);
        let bytes = serde_json::to_vec(&Ask::Close(id, "why".to_owned())).expect("writes");
        let Ok(Ask::Close(read, reason)) = serde_json::from_slice(&bytes) else {
            panic!("another question");
        };
        assert_eq!((read, reason.as_str()), (id, "why"));
        let none: Vec<ConnectionReport> = serde_json::from_slice(b"[]").expect("reads");
        assert!(none.is_empty());
    }
}
