//! The message counters of each exchange. Unlike those of channels, they outlast the
//! clients.

use leveret_stats::{ExchangeReport, MessageStats};

use super::objects::{Family, write_series};
use super::text::{Text, labels};
use crate::api::Api;

pub(super) const PUBLISHES: &[Family<MessageStats>] = &[
    (
        "exchange_messages_published_total",
        "counter",
        "Messages published to an exchange",
        |stats| stats.publish,
    ),
    (
        "exchange_messages_confirmed_total",
        "counter",
        "Messages published to an exchange and confirmed",
        |stats| stats.confirm,
    ),
    (
        "exchange_messages_unroutable_returned_total",
        "counter",
        "Unroutable messages that were returned to their publishers",
        |stats| stats.return_unroutable,
    ),
    (
        "exchange_messages_unroutable_dropped_total",
        "counter",
        "Unroutable messages that were dropped",
        |stats| stats.drop_unroutable,
    ),
];

pub(super) const ROUTED: &[Family<u64>] = &[(
    "queue_exchange_messages_published_total",
    "counter",
    "Messages that an exchange routed to a queue",
    |count| *count,
)];

/// The exchanges to which clients of this node have published.
pub(super) fn own_exchanges(api: &Api, vhosts: &[&str]) -> Vec<(ExchangeReport, MessageStats)> {
    let mut all = api.traffic.own_exchanges();
    all.retain(|(exchange, _)| vhosts.is_empty() || vhosts.contains(&exchange.vhost.as_str()));
    all
}

/// Writes RabbitMQ's family `exchange_metrics`.
pub(super) fn publishes(text: &mut Text, all: &[(ExchangeReport, MessageStats)]) {
    let named = |exchange: &ExchangeReport| {
        labels(&[("vhost", &exchange.vhost), ("exchange", &exchange.name)])
    };
    write_series(
        text,
        PUBLISHES,
        all.iter().map(|(exchange, stats)| (named(exchange), stats)),
    );
}

/// Writes RabbitMQ's family `queue_exchange_metrics`.
pub(super) fn routed(text: &mut Text, api: &Api, all: &[(ExchangeReport, MessageStats)]) {
    let named = |vhost: &str, queue: &str, exchange: &str| {
        labels(&[("vhost", vhost), ("queue", queue), ("exchange", exchange)])
    };
    write_series(text, ROUTED, pairs(api, all, named).into_iter());
}

/// Writes RabbitMQ's family `channel_queue_exchange_metrics`, summed over the channels.
pub(super) fn routed_of_channels(
    text: &mut Text,
    api: &Api,
    all: &[(ExchangeReport, MessageStats)],
) {
    let named = |vhost: &str, queue: &str, exchange: &str| {
        labels(&[
            ("queue_vhost", vhost),
            ("queue", queue),
            ("exchange_vhost", vhost),
            ("exchange", exchange),
        ])
    };
    let (name, kind, help, _) = super::queues::PUBLISHED[0];
    let family: Family<u64> = (name, kind, help, |count| *count);
    write_series(text, &[family], pairs(api, all, named).into_iter());
}

/// The number of messages that each exchange routed to each queue, with the labels of `named`.
fn pairs<'a>(
    api: &Api,
    all: &'a [(ExchangeReport, MessageStats)],
    named: impl Fn(&str, &str, &str) -> String,
) -> Vec<(String, &'a u64)> {
    let mut series = Vec::new();
    for (exchange, _) in all {
        let topology = api.metadata.topology();
        series.extend(exchange.queues.iter().filter_map(|(id, counted)| {
            let queue = topology.queue_by_id(*id)?;
            Some((
                named(&exchange.vhost, &queue.name, &exchange.name),
                &counted.count,
            ))
        }));
    }
    series
}
