//! Reports a channel's publishes, deliveries and settlements to tracing: the firehose, and watches
//! of single messages.
//!
//! Called only while [`ClientSession::tap`] is set. Firehose messages join the connection's batch like its
//! own publishes, without a confirm.

use std::sync::Arc;

use leveret_amqp_codec::{BasicProperties, FieldTable, PropertiesRef};
use leveret_amqp10_codec::hidden_keys;
use leveret_queue::{ConsumerSlot, Message, NewMessage, Seq, Settle};
use leveret_topology::QueueInfo;
use leveret_trace::event::{Client, EventKind, QUEUES_MAX};
use leveret_trace::firehose::{self, Content, EXCHANGE, Origin};

use super::SessionChannel;
use super::settle::Unacked;
use crate::Attributes;
use crate::session::ClientSession;

/// A message sent to a client by basic.deliver or basic.get-ok.
#[derive(Debug)]
pub(in crate::session) struct SentMessage<'a> {
    pub queue: &'a QueueInfo,
    /// The consumer tag; `None` for basic.get.
    pub tag: Option<&'a [u8]>,
    /// The slot that holds the message and its number there; `None` if it needs no acknowledgement.
    pub held: Option<(ConsumerSlot, u64)>,
    pub seq: Seq,
    pub redelivered: bool,
    pub message: &'a Message,
    /// The properties as sent to the client.
    pub properties: &'a [u8],
}

fn text(bytes: impl AsRef<[u8]>) -> String {
    String::from_utf8_lossy(bytes.as_ref()).into_owned()
}

fn traced_client(client: &ClientSession, channel: u16) -> Client {
    Client {
        connection: client
            .tap
            .as_ref()
            .map(|tap| tap.connection.to_string())
            .unwrap_or_default(),
        channel,
        user: client.principal.user.to_string(),
        vhost: client.principal.vhost.to_string(),
    }
}

/// Publishes a firehose message with the headers that the callback builds.
fn publish(
    client: &mut ClientSession,
    channel: u16,
    key: &[u8],
    body: &[&[u8]],
    build_headers: impl FnOnce(&Origin<'_>) -> FieldTable,
) {
    let Some(tap) = &client.tap else { return };
    let headers = build_headers(&Origin {
        node: client.base.name(),
        vhost: client.principal.vhost.as_str(),
        connection: &tap.connection,
        channel,
        user: client.principal.user.as_str(),
    });
    let properties = BasicProperties {
        headers: Some(headers),
        ..BasicProperties::default()
    };
    let properties = properties.to_bytes();
    let encoded = PropertiesRef::new(&properties);
    let attributes = Attributes::new(&encoded);
    let vhost = client.principal.vhost.as_str();
    let (queues, _) =
        crate::queues::route_own_checked(&client.base, vhost, EXCHANGE, &[key], &attributes);
    if queues.is_empty() {
        return;
    }
    let message = NewMessage {
        exchange: EXCHANGE.as_bytes(),
        routing_key: key,
        properties: &properties,
        body,
        persistent: false,
        expiration_ms: None,
        priority: 0,
        time_ms: client.now_ms,
    };
    // Without a mark, no confirm waits for the message and its rejection is not reported.
    client.enqueue(&queues, &message, None);
}

impl SessionChannel {
    /// Traces a publish that was routed to `queues`. `more_keys` are the keys from the CC and BCC
    /// headers.
    #[cold]
    pub(in crate::session) fn tap_publish(
        &self,
        client: &mut ClientSession,
        queues: &[Arc<QueueInfo>],
        message: &NewMessage<'_>,
        more_keys: &[&[u8]],
    ) {
        let Some(tap) = &client.tap else { return };
        let is_routed_to = |name: &str| queues.iter().any(|q| q.name.as_str() == name);
        let watched = tap.wants(client.now_ms, message.properties, is_routed_to);
        let firehose = tap.firehose && message.exchange != EXCHANGE.as_bytes();
        if watched {
            self.record_publish(client, queues, message, more_keys);
        }
        if !firehose {
            return;
        }
        let content = Content {
            exchange: message.exchange,
            routing_key: message.routing_key,
            more_keys,
            properties: message.properties,
        };
        let key = firehose::routing_key("publish", message.exchange);
        let names_replies = client.base.compatibility().treats_replies_as_deliveries;
        publish(client, self.number, &key, message.body, |place| {
            if message.exchange.is_empty() {
                // As in RabbitMQ, the default exchange reports queue names whether or not the
                // queues exist.
                let names = default_route(message.routing_key, more_keys, names_replies);
                return firehose::published(&content, place, names.into_iter());
            }
            let names = queues.iter().map(|queue| queue.name.as_bytes());
            firehose::published(&content, place, names)
        });
    }

    fn record_publish(
        &self,
        client: &ClientSession,
        queues: &[Arc<QueueInfo>],
        message: &NewMessage<'_>,
        more_keys: &[&[u8]],
    ) {
        let keys = std::iter::once(&message.routing_key).chain(more_keys);
        let names = queues
            .iter()
            .take(QUEUES_MAX)
            .map(|queue| queue.name.to_string());
        let what = EventKind::Published {
            client: traced_client(client, self.number),
            exchange: text(message.exchange),
            routing_keys: keys.take(QUEUES_MAX).map(text).collect(),
            queues: names.collect(),
            more_queues: queues.len().saturating_sub(QUEUES_MAX),
            bytes: message.body.iter().map(|part| part.len()).sum(),
            transaction: self.tx.is_some(),
        };
        let ids = client.base.tracing().ids_of(message.properties);
        client.base.tracing().record(client.now_ms, ids, what);
    }
}

/// The sorted queue names that the default exchange routes to. RabbitMQ 4 counts a direct reply's
/// address as one.
fn default_route<'a>(
    routing_key: &'a [u8],
    more_keys: &[&'a [u8]],
    names_replies: bool,
) -> Vec<&'a [u8]> {
    let keys = std::iter::once(routing_key).chain(more_keys.iter().copied());
    let mut names: Vec<&[u8]> = keys
        .filter(|key| names_replies || !key.starts_with(super::reply_to::PSEUDO_QUEUE))
        .collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// Traces a message that was sent to a client.
#[cold]
pub(in crate::session) fn delivered(
    client: &mut ClientSession,
    channel: u16,
    sent: &SentMessage<'_>,
) {
    let Some(tap) = &client.tap else { return };
    let is_source = |name: &str| sent.queue.name.as_str() == name;
    if tap.wants(client.now_ms, sent.properties, is_source) {
        record_delivery(client, channel, sent);
    }
    let (queue, message) = (sent.queue.name.as_bytes(), (sent.message, sent.properties));
    firehose_delivery(client, channel, queue, message, sent.redelivered);
}

/// Publishes the firehose's copy of a message that `queue` has delivered with these properties.
#[cold]
pub(super) fn firehose_delivery(
    client: &mut ClientSession,
    channel: u16,
    queue: &[u8],
    (message, properties): (&leveret_queue::Message, &[u8]),
    redelivered: bool,
) {
    let (exchange, routing_key, _, body) = message.content();
    if client.tap.as_ref().is_none_or(|tap| !tap.firehose) || exchange == EXCHANGE.as_bytes() {
        return;
    }
    let copies = firehose::carbon_copies(properties);
    let hidden = hidden_keys(message.properties());
    let copies: Vec<&[u8]> = copies.iter().map(Vec::as_slice).chain(hidden).collect();
    let content = Content {
        exchange,
        routing_key,
        more_keys: &copies,
        properties,
    };
    let key = firehose::routing_key("deliver", queue);
    publish(client, channel, &key, &[body], |place| {
        firehose::delivered(&content, place, redelivered)
    });
}

fn record_delivery(client: &mut ClientSession, channel: u16, sent: &SentMessage<'_>) {
    let ids = client.base.tracing().ids_of(sent.properties);
    let what = EventKind::Delivered {
        client: traced_client(client, channel),
        consumer_tag: sent.tag.map(text),
        queue: sent.queue.id,
        seq: sent.seq,
        redelivered: sent.redelivered,
        no_ack: sent.held.is_none(),
    };
    client
        .base
        .tracing()
        .record(client.now_ms, ids.clone(), what);
    if let (Some((slot, number)), Some(tap)) = (sent.held, client.tap.as_mut()) {
        tap.hold((sent.queue.id, slot.key(), number), sent.seq, ids);
    }
}

/// The name of a settlement in a trace event.
pub(super) fn settlement_name(how: Settle) -> &'static str {
    match how {
        Settle::Ack => "acked",
        Settle::Drop => "rejected",
        Settle::Requeue => "requeued",
    }
}

/// Traces the settlement of a watched delivery. `how` names the outcome.
#[cold]
pub(super) fn settled(client: &mut ClientSession, channel: u16, how: &str, unacked: &Unacked) {
    let key = (unacked.queue, unacked.slot.key(), unacked.number);
    let Some((seq, ids)) = client.tap.as_mut().and_then(|tap| tap.take(key)) else {
        return;
    };
    let what = EventKind::Settled {
        client: traced_client(client, channel),
        how: how.to_owned(),
        queue: unacked.queue,
        seq,
    };
    client.base.tracing().record(client.now_ms, ids, what);
}
