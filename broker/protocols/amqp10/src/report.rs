//! Describes a session and its links for the HTTP API, under the names of RabbitMQ's fields.

use std::collections::BTreeMap;

use leveret_amqp10_codec::Value as Amqp;
use leveret_node::outbox::ChannelReport;
use serde_json::{Value, json};

use crate::link::{Link, consumer_tag};
use crate::session::Session;

/// The most bytes of a link's name or address that a listing shows.
const TEXT_BYTES_MAX: usize = 255;
/// The largest source whose filters a listing shows.
const SOURCE_BYTES_MAX: usize = 4096;
/// The most items of a filter's list or map that a listing shows.
const ITEMS_MAX: usize = 256;
/// The names of the sender's settle modes, by number.
const SETTLE_MODES: [&str; 3] = ["unsettled", "settled", "mixed"];

/// What an attach said about its link. Only listings need it.
#[derive(Debug)]
pub struct LinkLabel {
    name: Box<str>,
    address: Option<Box<str>>,
    send_mode: u8,
    /// The broker's encoded source, if the link has filters. It is empty if it is too large.
    filtered_source: Option<Box<[u8]>>,
}

/// The filter set of an encoded source.
fn filter_set(mut source: &[u8]) -> Option<Amqp<'_>> {
    let (_, fields) = Amqp::read_described(&mut source).ok()?;
    let [.., set] = fields.fields::<8>().ok()?;
    (!set.is_null()).then_some(set)
}

fn scalar(value: Amqp<'_>) -> Value {
    match value {
        Amqp::Bool(flag) => json!(flag),
        Amqp::Float(number) => json!(number),
        Amqp::Double(number) => json!(number),
        Amqp::Timestamp(ms) => json!(ms),
        Amqp::Ulong(number) => json!(number),
        _ => match value.bytes() {
            Some(bytes) => json!(String::from_utf8_lossy(bytes)),
            None => json!(value.number::<i64>().ok()),
        },
    }
}

fn describe_filter((name, filter): (Amqp<'_>, Amqp<'_>)) -> Value {
    let (descriptor, value) = filter.described().unwrap_or((name, filter));
    let value = match value {
        Amqp::List(items) | Amqp::Array(items) => items.take(ITEMS_MAX).map(scalar).collect(),
        Amqp::Map(_) => (value.pairs().take(ITEMS_MAX))
            .map(|(key, value)| json!({"key": scalar(key), "value": scalar(value)}))
            .collect(),
        _ => scalar(value),
    };
    json!({"name": scalar(name), "descriptor": scalar(descriptor), "value": value})
}

impl LinkLabel {
    /// `terminus` is the source of an outgoing link, or the target of an incoming one.
    pub fn new(name: &[u8], terminus: Amqp<'_>, send_mode: u8) -> LinkLabel {
        let text = |bytes: &[u8]| {
            let shown = bytes.get(..TEXT_BYTES_MAX).unwrap_or(bytes);
            String::from_utf8_lossy(shown).into()
        };
        let fields = terminus
            .composite()
            .and_then(|(_, it)| it.fields::<1>().ok());
        LinkLabel {
            name: text(name),
            address: fields.and_then(|[address]| address.bytes()).map(text),
            send_mode,
            filtered_source: None,
        }
    }

    /// Keeps the filters in effect. `source` is the encoded source of the broker's attach.
    pub fn keep_filters(&mut self, source: &[u8]) {
        let is_shown = source.len() <= SOURCE_BYTES_MAX;
        self.filtered_source = filter_set(source).map(|_| {
            if is_shown {
                source.into()
            } else {
                Box::default()
            }
        });
    }

    /// The link's filters, or null if they are too large to show.
    fn filters(&self) -> Value {
        let Some(source) = &self.filtered_source else {
            return json!([]);
        };
        filter_set(source).map_or(Value::Null, |set| {
            set.pairs().map(describe_filter).collect()
        })
    }
}

impl Session {
    /// The transfer frames that the client may still send by its own window (part 2.5.6).
    fn remote_outgoing_window(&self) -> u32 {
        let (window, first_id) = self.remote_outgoing;
        window.saturating_sub(self.next_incoming_id.wrapping_sub(first_id))
    }

    /// Describes the session. `channel` is the report of its channel.
    pub fn describe(&self, channel: &ChannelReport, link_max: u32) -> Value {
        let (mut incoming, mut outgoing) = (Vec::new(), Vec::new());
        let consumers: BTreeMap<_, _> = channel.consumers.iter().map(|it| (&*it.tag, it)).collect();
        let mut unconfirmed = BTreeMap::new();
        for publish in self.unconfirmed.iter().flatten() {
            *unconfirmed.entry(publish.handle).or_insert(0u64) += 1;
        }
        for (handle, link) in &self.links {
            let Some(label) = self.labels.get(handle) else {
                continue;
            };
            match link {
                Link::Incoming(link) => incoming.push(json!({
                    "handle": handle, "link_name": label.name, "target_address": label.address,
                    "snd_settle_mode": SETTLE_MODES.get(usize::from(label.send_mode)),
                    "max_message_size": link.size_max,
                    "delivery_count": link.delivery_count, "credit": link.credit,
                    "unconfirmed_messages": unconfirmed.get(handle).unwrap_or(&0),
                })),
                Link::Outgoing(link) => {
                    let tag = consumer_tag(*handle);
                    let consumer = consumers.get(&*tag);
                    let size_max = match link.size_max {
                        0 => json!("unlimited"),
                        bytes => json!(bytes),
                    };
                    outgoing.push(json!({
                        "handle": handle, "link_name": label.name, "source_address": label.address,
                        "queue_name": consumer.map_or("", |consumer| &consumer.queue.name),
                        "filter": label.filters(),
                        "send_settled": link.is_presettled, "max_message_size": size_max,
                        "delivery_count": link.delivery_count, "credit": link.credit,
                    }));
                }
                _ => {}
            }
        }
        json!({
            "channel_number": self.channel, "handle_max": link_max.saturating_sub(1),
            "next_incoming_id": self.next_incoming_id, "next_outgoing_id": self.next_outgoing_id,
            "incoming_window": self.window.saturating_sub(self.window_used),
            "remote_incoming_window": self.remote_window,
            "remote_outgoing_window": self.remote_outgoing_window(),
            "outgoing_unsettled_deliveries": self.unsettled.len(),
            "incoming_links": incoming, "outgoing_links": outgoing,
        })
    }
}
