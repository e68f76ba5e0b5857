//! The message counters of each queue and exchange. Unlike those of channels, they outlast the
//! clients.

use leveret_stats::{ExchangeReport, MessageStats, QueueReport};
use leveret_topology::QueueId;

use super::objects::{Family, write_series};
use super::text::{Text, labels};
use crate::api::Api;

/// RabbitMQ's family `queue_delivery_metrics`.
pub(super) const DELIVERIES: &[Family<QueueReport>] = &[
    (
        "queue_get_ack_total",
        "counter",
        "Messages fetched with basic.get in manual acknowledgement mode",
        |q| q.stats.get,
    ),
    (
        "queue_get_total",
        "counter",
        "Messages fetched with basic.get in automatic acknowledgement mode",
        |q| q.stats.get_no_ack,
    ),
    (
        "queue_messages_delivered_ack_total",
        "counter",
        "Messages delivered to consumers in manual acknowledgement mode",
        |q| q.stats.deliver,
    ),
    (
        "queue_messages_delivered_total",
        "counter",
        "Messages delivered to consumers in automatic acknowledgement mode",
        |q| q.stats.deliver_no_ack,
    ),
    (
        "queue_messages_redelivered_total",
        "counter",
        "Messages delivered again",
        |q| q.stats.redeliver,
    ),
    (
        "queue_messages_acked_total",
        "counter",
        "Messages that consumers acknowledged",
        |q| q.stats.ack,
    ),
    (
        "queue_get_empty_total",
        "counter",
        "basic.get requests that found no message",
        |q| q.stats.get_empty,
    ),
];

const PUBLISHES: &[Family<MessageStats>] = &[
    (
        "exchange_messages_published_total",
        "counter",
        "Messages published to an exchange",
        |it| it.publish,
    ),
    (
        "exchange_messages_confirmed_total",
        "counter",
        "Messages published to an exchange and confirmed",
        |it| it.confirm,
    ),
    (
        "exchange_messages_unroutable_returned_total",
        "counter",
        "Unroutable messages that were returned to their publishers",
        |it| it.return_unroutable,
    ),
    (
        "exchange_messages_unroutable_dropped_total",
        "counter",
        "Unroutable messages that were dropped",
        |it| it.drop_unroutable,
    ),
];

const ROUTED: &[Family<u64>] = &[(
    "queue_exchange_messages_published_total",
    "counter",
    "Messages that an exchange routed to a queue",
    |count| *count,
)];

/// The exchanges to which clients of this node have published.
pub(super) fn own_exchanges(api: &Api, vhosts: &[&str]) -> Vec<(ExchangeReport, MessageStats)> {
    let mut all = api.broker().own_exchanges();
    all.retain(|(it, _)| vhosts.is_empty() || vhosts.contains(&it.vhost.as_str()));
    all
}

/// Writes RabbitMQ's family `exchange_metrics`.
pub(super) fn publishes(text: &mut Text, all: &[(ExchangeReport, MessageStats)]) {
    let named = |it: &ExchangeReport| labels(&[("vhost", &it.vhost), ("exchange", &it.name)]);
    write_series(
        text,
        PUBLISHES,
        all.iter().map(|(it, stats)| (named(it), stats)),
    );
}

/// Writes RabbitMQ's family `queue_exchange_metrics`.
pub(super) fn routed(text: &mut Text, api: &Api, all: &[(ExchangeReport, MessageStats)]) {
    let mut series = Vec::new();
    for (exchange, _) in all {
        let topology = api.broker().topology();
        series.extend(exchange.queues.iter().filter_map(|(id, counted)| {
            let labels = labels(&[
                ("vhost", &exchange.vhost),
                ("queue", &topology.queue_by_id(QueueId(*id))?.name),
                ("exchange", &exchange.name),
            ]);
            Some((labels, &counted.count))
        }));
    }
    write_series(text, ROUTED, series.into_iter());
}
