//! The queues, exchanges and bindings of one virtual host, and the methods that declare them.

use std::collections::{BTreeMap, BTreeSet};

use leveret_client::amqp::{Closed, short};
use leveret_protocol::method::{
    ExchangeBind, ExchangeDeclare, ExchangeUnbind, QueueBind, QueueDeclare, QueueUnbind,
};
use leveret_protocol::{FieldTable, Method};
use leveret_topology::table_from_json;
use serde_json::{Value, json};

use super::broker::Broker;
use crate::migrate::http::quote;
use crate::migrate::queues::TAP_PREFIX;
use crate::migrate::state::Binding;
use crate::migrate::text;

/// The longest queue name that leaves room for [`TAP_PREFIX`] and the number in a consumer tag.
const NAME_BYTES_MAX: usize = 225;

/// A queue or an exchange, as the HTTP API lists it.
#[derive(Clone)]
pub struct Object(Value);

impl Object {
    pub fn tap(stream: &str) -> Object {
        let name = format!("{TAP_PREFIX}{stream}");
        // RabbitMQ 4 drops a message after 20 requeues by default, and 3.10 refuses a limit of -1.
        let arguments = json!({"x-queue-type": "quorum", "x-delivery-limit": 1_000_000});
        Object(json!({"name": name, "durable": true, "arguments": arguments}))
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
        !self.is_stream() && self.0["messages_unacknowledged"].as_u64() > Some(0)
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
            || !self.0["arguments"]["x-expires"].is_null()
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

fn table(arguments: &Value) -> Result<FieldTable, Closed> {
    match arguments.as_object().map(table_from_json) {
        Some(Ok(table)) => Ok((*table).clone()),
        Some(Err(why)) => Err(Closed::Refused(
            leveret_protocol::ReplyCode::PreconditionFailed.code(),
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
        Ok(Listing {
            bindings: bindings.filter(|it| !it.source.is_empty()).collect(),
            exchanges: objects("exchanges", "internal&disable_stats=true").await?,
            queues: objects("queues", "exclusive,consumers,messages_unacknowledged").await?,
        })
    }
}
