//! Collects the details of queues, channels and virtual hosts, here and from the peers.

use std::collections::BTreeSet;

use leveret_management::Reach;
use leveret_node::Node;
use leveret_stats::{ChannelTotals, Counted, QueueDetails, SoleConsumer, Window};
use rustc_hash::FxHashMap;

use super::queries::gather;
use super::query::StatusQuery;

/// The details of the queues whose leaders are within `reach`, or of `only` one, by id.
pub(crate) fn queues(node: &Node, reach: Reach, only: Option<u64>) -> FxHashMap<u64, QueueDetails> {
    let mut all = node.queue_reports().details(only);
    if only.is_none() || all.is_empty() {
        let query = StatusQuery::QueueDetails(only);
        all.extend(gather::<(u64, QueueDetails)>(
            node,
            reach,
            &query,
            Vec::new(),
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
    let own = own_sole_consumers(node, &queues);
    let query = StatusQuery::SoleConsumers(queues);
    FxHashMap::from_iter(gather(node, Reach::Everywhere, &query, own))
}

pub(crate) fn own_sole_consumers(node: &Node, queues: &BTreeSet<u64>) -> Vec<(u64, SoleConsumer)> {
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
                    sole.channel_pid = leveret_node::event_backlog::pid(
                        node.name(),
                        connection.id,
                        channel.number,
                    );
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
    let own = node.connections().vhost_messages(window);
    gather(
        node,
        Reach::Everywhere,
        &StatusQuery::VhostMessages(window),
        own,
    )
}
