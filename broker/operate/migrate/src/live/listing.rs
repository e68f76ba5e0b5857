//! The queues, exchanges and bindings of one virtual host, and the methods that declare them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_amqp_codec::method::{
    ExchangeBind, ExchangeDeclare, ExchangeUnbind, QueueBind, QueueDeclare, QueueUnbind,
};
use leveret_amqp_codec::{FieldTable, Method};
use leveret_client::amqp::{Closed, short};
use leveret_topology::setting::{self, Setting, Tag};
use leveret_topology::{PIN_EXCHANGE, table_from_json};
use serde_json::{Value, json};

use super::broker::Broker;
use crate::http::quote;
use crate::queues::{SPARE_PREFIX, TAP_PREFIX};
use crate::state::Binding;
use crate::text;

/// The longest queue name that leaves room for [`TAP_PREFIX`] and the number in a consumer tag.
const NAME_BYTES_MAX: usize = 225;
const POLICY: &str = "effective_policy_definition";

pub fn spare_name(queue: &str) -> String {
    format!("{SPARE_PREFIX}{queue}")
}

/// A queue or an exchange, as the HTTP API lists it.
#[derive(Clone)]
pub struct Object(Value);

impl Object {
    pub fn tap(stream: &str) -> Object {
        let name = format!("{TAP_PREFIX}{stream}");
        Object(json!({"name": name, "durable": true, "arguments": quorum_arguments()}))
    }

    /// The spare of this queue, with the same type, durability and message TTL.
    pub fn spare(&self) -> Object {
        let mut arguments = match text(&self.0, "type") {
            "quorum" => quorum_arguments(),
            _ => json!({setting::QUEUE_TYPE.argument: "classic"}),
        };
        if let Some(ttl) = self.setting(setting::MESSAGE_TTL) {
            arguments[setting::MESSAGE_TTL.argument] = ttl.into();
        }
        let (name, durable) = (spare_name(self.name()), self.flag("durable"));
        Object(json!({"name": name, "durable": durable, "arguments": arguments}))
    }

    /// The lower of a queue's argument and its policy's value.
    fn setting(&self, row: &Setting) -> Option<u64> {
        let argument = self.0["arguments"][row.argument].as_u64();
        argument
            .into_iter()
            .chain(self.0[POLICY][row.key].as_u64())
            .min()
    }

    /// The time after its last consumer at which a broker deletes the queue; `None` if it stays.
    pub fn unused_lifetime(&self) -> Option<Duration> {
        if self.flag("auto_delete") {
            Some(Duration::ZERO)
        } else if self.is_stream() {
            None
        } else {
            self.setting(setting::EXPIRES).map(Duration::from_millis)
        }
    }

    /// Whether a policy can delete the queue, limit it or dead-letter its messages.
    pub fn has_lossy_policy(&self) -> bool {
        Setting::tagged(Tag::Lossy).any(|row| !self.0[POLICY][row.key].is_null())
    }

    pub fn has_priorities(&self) -> bool {
        self.setting(setting::MAX_PRIORITY).is_some()
    }

    pub fn has_exclusive_consumer(&self) -> bool {
        !text(&self.0, "exclusive_consumer_tag").is_empty()
    }

    /// Whether a further binding takes no messages from the other bindings of this exchange.
    pub fn routes_to_every_match(&self) -> bool {
        let kind = match text(&self.0, "type") {
            "x-delayed-message" => text(&self.0["arguments"], "x-delayed-type"),
            kind => kind,
        };
        matches!(kind, "direct" | "fanout" | "topic" | "headers")
    }

    /// Whether the statistics, which may be late or missing, show no message.
    pub fn is_listed_empty(&self) -> bool {
        self.0["messages"] == 0
    }

    /// The unacked messages in the statistics.
    pub fn unacked(&self) -> u64 {
        self.0["messages_unacknowledged"].as_u64().unwrap_or(0)
    }

    pub fn name(&self) -> &str {
        text(&self.0, "name")
    }

    pub fn flag(&self, name: &str) -> bool {
        self.0[name] == true
    }

    /// The consumer count of the statistics, which may be late or missing.
    pub fn consumers(&self) -> Option<u64> {
        self.0["consumers"].as_u64()
    }

    /// Whether the statistics show deliveries that may yet be requeued.
    pub fn has_unacked(&self) -> bool {
        !self.is_stream() && self.unacked() > 0
    }

    pub fn is_stream(&self) -> bool {
        self.0["type"] == "stream"
    }

    /// Whether oslo.messaging named the queue for one run of one process.
    pub fn is_per_process(&self) -> bool {
        self.name().rsplit_once('_').is_some_and(|(kind, id)| {
            (kind == "reply" || kind.ends_with("_fanout"))
                && id.len() == 32
                && id.bytes().all(|b| b.is_ascii_hexdigit())
        })
    }

    /// Whether the queue and its messages are meant to go when its consumers have gone.
    pub fn is_temporary(&self) -> bool {
        self.flag("auto_delete")
            || self.is_per_process()
            || !self.0["arguments"][setting::EXPIRES.argument].is_null()
    }

    /// The reason why the queue cannot have a twin, if any.
    pub fn why_not_bridged(&self) -> Option<&'static str> {
        if self.flag("exclusive") || self.name().starts_with("amq.") {
            Some("it is exclusive or server-named")
        } else if self.name().starts_with("federation: ") {
            Some("it belongs to a federation link")
        } else {
            (self.name().len() > NAME_BYTES_MAX).then_some("its name is too long")
        }
    }

    pub fn declare_queue(&self) -> Result<Method, Closed> {
        Ok(Method::from(QueueDeclare {
            queue: short(self.name())?,
            durable: self.flag("durable"),
            auto_delete: self.flag("auto_delete"),
            arguments: table(&self.0["arguments"])?,
            ..Default::default()
        }))
    }

    pub fn declare_exchange(&self) -> Result<Method, Closed> {
        Ok(Method::from(ExchangeDeclare {
            exchange: short(self.name())?,
            kind: short(text(&self.0, "type"))?,
            durable: self.flag("durable"),
            auto_delete: self.flag("auto_delete"),
            internal: self.flag("internal"),
            arguments: table(&self.0["arguments"])?,
            ..Default::default()
        }))
    }
}

fn quorum_arguments() -> Value {
    // RabbitMQ 4 drops a message after 20 requeues by default, and 3.10 refuses a limit of -1.
    json!({setting::QUEUE_TYPE.argument: "quorum", setting::DELIVERY_LIMIT.argument: 1_000_000})
}

fn table(arguments: &Value) -> Result<FieldTable, Closed> {
    match arguments.as_object().map(table_from_json) {
        Some(Ok(table)) => Ok((*table).clone()),
        Some(Err(why)) => Err(Closed::Refused(
            leveret_amqp_codec::ReplyCode::PreconditionFailed.code(),
            why,
        )),
        None => Ok(FieldTable::new()),
    }
}

/// The method that adds or removes a binding.
pub fn binding_method(binding: &Binding, adds: bool) -> Result<Method, Closed> {
    let (source, destination) = (short(&binding.source)?, short(&binding.destination)?);
    let routing_key = short(&binding.key)?;
    let arguments = table(&serde_json::from_str(&binding.arguments).unwrap_or_default())?;
    Ok(match (binding.to_queue, adds) {
        (true, true) => Method::from(QueueBind {
            queue: destination,
            exchange: source,
            routing_key,
            arguments,
            ..Default::default()
        }),
        (true, false) => Method::from(QueueUnbind {
            queue: destination,
            exchange: source,
            routing_key,
            arguments,
            ..Default::default()
        }),
        (false, true) => Method::from(ExchangeBind {
            destination,
            source,
            routing_key,
            arguments,
            ..Default::default()
        }),
        (false, false) => Method::from(ExchangeUnbind {
            destination,
            source,
            routing_key,
            arguments,
            ..Default::default()
        }),
    })
}

pub struct Listing {
    pub queues: BTreeMap<String, Object>,
    pub exchanges: BTreeMap<String, Object>,
    pub bindings: BTreeSet<Binding>,
    /// The queues that have a pin. `exchanges` and `bindings` omit the pins and their exchange.
    pub pinned: BTreeSet<String>,
    /// Whether the broker keeps pinned queues; `None` until it has the exchange of the pins.
    pub obeys_pins: Option<bool>,
}

impl Listing {
    pub async fn fetch(broker: &Broker, vhost: &str) -> Result<Listing, String> {
        let vhost = quote(vhost);
        let objects = async |kind: &str, more: &str| {
            let path =
                format!("/{kind}/{vhost}?columns=name,type,durable,auto_delete,arguments,{more}");
            let items = broker.list(&path).await?.into_iter().map(Object);
            Ok::<BTreeMap<_, _>, String>(items.map(|it| (it.name().to_owned(), it)).collect())
        };
        // Bindings come first, so that the lists after them have both ends of a new binding.
        let bindings = broker.list(&format!("/bindings/{vhost}")).await?;
        let bindings = bindings.into_iter().map(|mut item| {
            item.sort_all_objects();
            let arguments = item["arguments"].as_object().cloned().unwrap_or_default();
            Binding {
                source: text(&item, "source").to_owned(),
                destination: text(&item, "destination").to_owned(),
                to_queue: item["destination_type"] == "queue",
                key: text(&item, "routing_key").to_owned(),
                arguments: Value::Object(arguments).to_string(),
            }
        });
        let (pins, bindings): (BTreeSet<_>, _) = bindings
            .filter(|binding| !binding.source.is_empty())
            .partition(|binding| binding.source == PIN_EXCHANGE);
        let mut exchanges = objects("exchanges", "internal,pins_queues&disable_stats=true").await?;
        let columns = format!(
            "exclusive,exclusive_consumer_tag,consumers,messages,messages_unacknowledged,{POLICY}"
        );
        let queues = objects("queues", &columns).await?;
        let pinned = pins.into_iter().map(|pin| pin.destination);
        Ok(Listing {
            pinned: pinned.filter(|name| queues.contains_key(name)).collect(),
            obeys_pins: exchanges
                .remove(PIN_EXCHANGE)
                .map(|exchange| exchange.flag("pins_queues")),
            bindings,
            exchanges,
            queues,
        })
    }
}
