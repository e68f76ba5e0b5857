//! Describes a session and its links for the HTTP API, under the names of RabbitMQ's fields.

use std::collections::BTreeMap;

use leveret_amqp10_codec::Value as Amqp;
use leveret_node::outbox::ChannelReport;
use serde_json::{Value, json};

use crate::link::{Link, consumer_tag};
use crate::session::Session;

/// The most bytes of a link's name or address that a listing shows.
const TEXT_BYTES_MAX: usize = 255;
/// The names of the sender's settle modes, by number.
const SETTLE_MODES: [&str; 3] = ["unsettled", "settled", "mixed"];

/// What an attach said about its link. Only listings need it.
#[derive(Debug)]
pub struct LinkLabel {
    name: Box<str>,
    address: Option<Box<str>>,
    send_mode: u8,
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
        }
    }
}

impl Session {
    /// Describes the session. `channel` is the report of its channel.
    pub fn describe(&self, channel: &ChannelReport, link_max: u32) -> Value {
        let (mut incoming, mut outgoing) = (Vec::new(), Vec::new());
        let consumers: BTreeMap<_, _> = channel.consumers.iter().map(|it| (&*it.tag, it)).collect();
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
                        "queue_name": consumer.map(|it| &it.queue.name),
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
            "outgoing_unsettled_deliveries": self.unsettled.len(),
            "incoming_links": incoming, "outgoing_links": outgoing,
        })
    }
}
