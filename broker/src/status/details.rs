//! Collects the details of queues, channels and virtual hosts, here and from the peers.
//!
//! A node of an earlier release cannot decode these queries, and gives no answer.

use std::collections::{BTreeMap, BTreeSet};

use leveret_node::Node;
use leveret_stats::{ChannelTotals, Counted, QueueDetails, SoleConsumer, Window};
use rustc_hash::FxHashMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A query about one node. Each answer is a list. The variant names are part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
enum Query {
    /// The details of the queues that the node leads, or of one of them, with their ids.
    QueueDetails(Option<u64>),
    /// The node's exclusive or single active consumers of these queues, with the queues' ids.
    SoleConsumers(BTreeSet<u64>),
    /// The name and the message counters of each virtual host.
    VhostMessages(Option<Window>),
}

/// Answers a peer's query in JSON. Returns `None` for any other request. Blocks.
pub(crate) fn answer(node: &Node, body: &[u8]) -> Option<Vec<u8>> {
    let answer = match serde_json::from_slice(body).ok()? {
        Query::QueueDetails(only) => {
            serde_json::to_vec(&Vec::from_iter(node.queue_reports().details(only)))
        }
        Query::SoleConsumers(queues) => serde_json::to_vec(&own_sole_consumers(node, &queues)),
        Query::VhostMessages(window) => {
            serde_json::to_vec(&node.connections().vhost_messages(window))
        }
    };
    answer.ok()
}

/// The items of all peers' answers.
fn of_peers<T: DeserializeOwned>(node: &Node, query: &Query) -> impl Iterator<Item = T> + use<T> {
    let answers: BTreeMap<u64, Vec<T>> = node.admin().peers().ask_all(query);
    answers.into_values().flatten()
}

/// The details of all queues of the cluster, or of `only` one, by id.
pub(crate) fn queues(node: &Node, only: Option<u64>) -> FxHashMap<u64, QueueDetails> {
    let mut all = node.queue_reports().details(only);
    if only.is_none() || all.is_empty() {
        all.extend(of_peers::<(u64, QueueDetails)>(
            node,
            &Query::QueueDetails(only),
        ));
    }
    all
}

/// The exclusive or single active consumer of each of these queues. Only a consumer's own node
/// knows its tag, so this asks every connection, unless no queue has such a consumer.
pub(crate) fn sole_consumers(
    node: &Node,
    queues: &FxHashMap<u64, QueueDetails>,
) -> FxHashMap<u64, SoleConsumer> {
    let queues = queues
        .iter()
        .filter(|(_, details)| details.has_sole_consumer);
    let queues: BTreeSet<u64> = queues.map(|(id, _)| *id).collect();
    if queues.is_empty() {
        return FxHashMap::default();
    }
    let own = own_sole_consumers(node, &queues).into_iter();
    own.chain(of_peers(node, &Query::SoleConsumers(queues)))
        .collect()
}

fn own_sole_consumers(node: &Node, queues: &BTreeSet<u64>) -> Vec<(u64, SoleConsumer)> {
    let connections = node.connections().channels();
    let view_of = node.admin().overview().consumer_views();
    let mut found = Vec::new();
    for (connection, channels) in &connections {
        for channel in channels {
            for consumer in &channel.consumers {
                let id = consumer.queue.id.0;
                if queues.contains(&id)
                    && let Some(view) = view_of(consumer).filter(|view| view.active)
                {
                    let mut sole = SoleConsumer::default();
                    sole.tag = String::from_utf8_lossy(&consumer.tag).into_owned();
                    sole.channel_pid =
                        leveret_node::events::pid(node.name(), connection.id, channel.number);
                    sole.is_exclusive = view.exclusive;
                    found.push((id, sole));
                }
            }
        }
    }
    found
}

/// Sums up this node's channels. It asks every connection that has one.
pub(crate) fn channel_totals(node: &Node) -> ChannelTotals {
    let mut sum = ChannelTotals::default();
    let connections = node.connections();
    for (connection, channels) in
        connections.channels_where(|connection| !connection.flows.lock().is_empty())
    {
        let protocol = connection.protocol().label().to_owned();
        let consumers = channels
            .iter()
            .map(|channel| channel.consumers.len() as u64);
        *sum.consumers.entry(protocol).or_default() += consumers.sum::<u64>();
        for channel in channels {
            sum.unacknowledged += channel.unacknowledged as u64;
            sum.unconfirmed += channel.unconfirmed;
            sum.uncommitted.0 += channel.uncommitted.0;
            sum.uncommitted.1 += channel.uncommitted.1;
            sum.prefetch.0 += u64::from(channel.prefetch_count);
            sum.prefetch.1 += u64::from(channel.global_prefetch_count);
        }
    }
    sum
}

/// The message counters of each virtual host, once for each node on which it has had a connection.
pub(crate) fn vhost_messages(node: &Node, window: Option<Window>) -> Vec<(String, Vec<Counted>)> {
    let own = node.connections().vhost_messages(window).into_iter();
    own.chain(of_peers(node, &Query::VhostMessages(window)))
        .collect()
}
