//! A shovel's parsed parameter: its endpoints, options and message rewriting.

use std::time::Duration;

use leveret_amqp_codec::method::BasicPublish;
use leveret_amqp_codec::properties::{PropertiesEdit, PropertiesRef, Property};
use leveret_amqp_codec::{FieldTable, FieldValue, Method, ShortStr};
use leveret_amqp10_codec::message::added;
use leveret_amqp10_codec::{Value as Amqp10Value, encode};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Closed, Content, Delivery, Link, short};
use leveret_client::link::shovel::{PROPERTIES, validate};
use leveret_client::link::webhook::Webhook;
use leveret_topology::arguments_from_json;
use leveret_transfer::{AckMode, Forward, without_bcc};
use serde_json::{Map, Value};

/// The default limit on messages in flight.
pub(crate) const PREFETCH: u16 = 1000;
/// The default reconnect delay in seconds, as in RabbitMQ.
const RECONNECT_S: f64 = 5.0;
/// The maximum reconnect delay in seconds.
const RECONNECT_S_MAX: f64 = 86_400.0;
/// The shortest `src-delete-after-duration` in seconds, as in RabbitMQ.
const LIFETIME_S_MIN: u64 = 60;
/// The header that lists the shovels that a message has passed through.
const FORWARD_HEADER: &str = "x-shovelled";
/// The header with the time at which a message was shovelled.
const TIMESTAMP_HEADER: &str = "x-shovelled-timestamp";

/// When a shovel ends by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeleteAfter {
    /// Never.
    Never,
    /// After as many messages as the queue had when the shovel began.
    QueueLength,
    /// After this many messages.
    Count(u64),
}

/// A source or destination queue, declared if it is missing.
#[derive(Debug, Clone)]
pub struct Queue {
    /// Its name.
    pub name: String,
    /// The arguments to declare it with.
    pub arguments: FieldTable,
    /// The queue must already exist and is never created.
    pub predeclared: bool,
}

/// Where messages come from.
#[derive(Debug, Clone)]
pub enum Source {
    /// A queue.
    Queue(Queue),
    /// An exchange, through a queue bound with this key.
    Exchange(String, String),
}

/// Where messages are published.
#[derive(Debug, Clone)]
pub enum Target {
    /// A queue, through the default exchange.
    Queue(Queue),
    /// An exchange and a routing key, each defaulting to the message's own.
    Exchange(Option<String>, Option<String>),
    /// A URL, which gets one request for each message.
    Url(Box<Webhook>),
}

/// A shovel.
#[derive(Debug, Clone)]
pub struct Definition {
    /// The virtual host that the parameter is in; empty for a static shovel.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// Sources, in the order in which they are tried.
    pub src_uris: Vec<Uri>,
    /// Where messages come from.
    pub source: Source,
    /// Arguments of the consumer.
    pub consumer_arguments: FieldTable,
    /// The limit on messages in flight; 0 sets no prefetch limit at the source.
    pub prefetch: u16,
    /// When it ends.
    pub delete_after: DeleteAfter,
    /// Destinations, in the order in which they are tried. A [`Target::Url`] has none.
    pub dest_uris: Vec<Uri>,
    /// Where messages go.
    pub target: Target,
    /// When a message is acknowledged.
    pub ack_mode: AckMode,
    /// A message that reaches no queue is dropped, instead of staying at the source.
    pub drops_unroutable: bool,
    /// The delay before retrying after a failure; `None` disables retries.
    pub reconnect: Option<Duration>,
    /// Whether to add the `x-shovelled` header.
    pub forward_headers: bool,
    /// Whether to add the `x-shovelled-timestamp` header.
    pub timestamp_header: bool,
    properties: Map<String, Value>,
    /// The methods that a static shovel sends to its source after it connects.
    pub src_declarations: Vec<Method>,
    /// The same for its destination.
    pub dest_declarations: Vec<Method>,
    pub(crate) consumer_tag: String,
    /// The time after which the shovel ends.
    pub(crate) lifetime: Option<Duration>,
    /// The address of an AMQP 1.0 source. `source` is then a queue of this name.
    src_address: Option<String>,
    /// The address of an AMQP 1.0 destination. `target` then names nothing.
    dest_address: Option<String>,
    /// The source has the protocol `local`.
    has_local_source: bool,
    /// The destination has the protocol `local`.
    has_local_destination: bool,
    /// The parameter has fields that would change the bare message of an AMQP 1.0 destination.
    pub(crate) has_ignored_fields: bool,
}

fn text(fields: &Map<String, Value>, name: &str) -> Option<String> {
    fields.get(name).and_then(Value::as_str).map(str::to_owned)
}

fn flag(fields: &Map<String, Value>, names: [&str; 2]) -> bool {
    names
        .iter()
        .any(|name| fields.get(*name) == Some(&Value::Bool(true)))
}

fn arguments(fields: &Map<String, Value>, name: &str) -> Result<FieldTable, String> {
    match fields.get(name).and_then(Value::as_object) {
        Some(fields) => arguments_from_json(fields).map(|arguments| (*arguments).clone()),
        None => Ok(FieldTable::new()),
    }
}

fn uris(fields: &Map<String, Value>, name: &str) -> Result<Vec<Uri>, String> {
    match fields.get(name) {
        Some(Value::String(text)) => Ok(vec![Uri::parse(text)?]),
        Some(Value::Array(items)) => {
            let texts = items.iter().filter_map(Value::as_str);
            texts.map(Uri::parse).collect()
        }
        _ => Ok(Vec::new()),
    }
}

fn is_local(fields: &Map<String, Value>, side: &str) -> bool {
    text(fields, &format!("{side}-protocol")).as_deref() == Some("local")
}

/// The URIs of one side. The protocol `local` means this broker, whichever host a URI names.
fn uris_of(fields: &Map<String, Value>, side: &str) -> Result<Vec<Uri>, String> {
    let mut uris = uris(fields, &format!("{side}-uri"))?;
    if is_local(fields, side) {
        for uri in uris.iter_mut().filter(|uri| uri.host.is_some()) {
            if !uri.allows_loopback {
                return Err(format!(
                    "{side}-uri: only an administrator's link may log in as a local client. Use \
                     amqp:// without a host"
                ));
            }
            // Validation checks access only for URIs without a host, so this one needs a password.
            let (user, password) = uri.login();
            (uri.user, uri.password) = (Some(user.to_owned()), Some(password.to_owned()));
            uri.host = None;
        }
    }
    Ok(uris)
}

impl Definition {
    /// Reads a parameter.
    ///
    /// # Errors
    /// The errors from [`validate`], which contain no password.
    pub fn parse(vhost: &str, name: &str, value: &Value) -> Result<Definition, String> {
        let wrong = validate(name, value, &|_| Ok(()));
        let (true, Some(fields)) = (wrong.is_empty(), value.as_object()) else {
            return Err(wrong.join("; "));
        };
        let queue = |side: &str| -> Result<Option<Queue>, String> {
            let field = |name| text(fields, &format!("{side}-{name}"));
            let Some(name) = field("queue").or(field("address").filter(|_| side == "src")) else {
                return Ok(None);
            };
            let predeclared = format!("{side}-predeclared");
            Ok(Some(Queue {
                name,
                arguments: arguments(fields, &format!("{side}-queue-args"))?,
                predeclared: flag(fields, [&predeclared, &predeclared]),
            }))
        };
        let source = match queue("src")? {
            Some(queue) => Source::Queue(queue),
            None => Source::Exchange(
                text(fields, "src-exchange").unwrap_or_default(),
                text(fields, "src-exchange-key").unwrap_or_default(),
            ),
        };
        let target = match (Webhook::of(value)?, queue("dest")?) {
            (Some(webhook), _) => Target::Url(Box::new(webhook)),
            (None, Some(queue)) => Target::Queue(queue),
            (None, None) => Target::Exchange(
                text(fields, "dest-exchange"),
                text(fields, "dest-exchange-key"),
            ),
        };
        let prefetch = fields
            .get("src-prefetch-count")
            .or(fields.get("prefetch-count"))
            .and_then(Value::as_f64)
            .map_or(PREFETCH, |n| n.clamp(0.0, f64::from(u16::MAX)) as u16);
        let after = fields
            .get("src-delete-after")
            .or(fields.get("delete-after"));
        let delete_after = match after {
            Some(Value::Number(count)) => DeleteAfter::Count(count.as_u64().unwrap_or_default()),
            Some(Value::String(word)) if word == "queue-length" => DeleteAfter::QueueLength,
            _ => DeleteAfter::Never,
        };
        let delay = fields.get("reconnect-delay").and_then(Value::as_f64);
        let delay = delay.unwrap_or(RECONNECT_S).clamp(0.0, RECONNECT_S_MAX);
        let ack_mode = match text(fields, "ack-mode").as_deref() {
            Some("no-ack") => AckMode::NoAck,
            Some("on-publish") => AckMode::OnPublish,
            _ => AckMode::OnConfirm,
        };
        let properties = fields
            .get("dest-publish-properties")
            .or(fields.get("publish-properties"));
        Ok(Definition {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            src_uris: uris_of(fields, "src")?,
            src_declarations: Vec::new(),
            dest_declarations: Vec::new(),
            consumer_tag: text(fields, "src-consumer-name")
                .filter(|tag| !tag.is_empty())
                .unwrap_or_else(|| "shovel".to_owned()),
            lifetime: fields
                .get("src-delete-after-duration")
                .and_then(Value::as_u64)
                .map(|seconds| Duration::from_secs(seconds.max(LIFETIME_S_MIN))),
            src_address: text(fields, "src-address"),
            dest_address: text(fields, "dest-address"),
            has_local_source: is_local(fields, "src"),
            has_local_destination: is_local(fields, "dest"),
            has_ignored_fields: [
                "properties",
                "application-properties",
                "message-annotations",
            ]
            .iter()
            .filter_map(|name| fields.get(&format!("dest-{name}"))?.as_object())
            .any(|given| !given.is_empty()),
            source,
            consumer_arguments: arguments(fields, "src-consumer-args")?,
            prefetch,
            delete_after,
            dest_uris: match target {
                Target::Url(_) => Vec::new(),
                _ => uris_of(fields, "dest")?,
            },
            target,
            ack_mode,
            drops_unroutable: text(fields, "dest-unroutable").as_deref() == Some("drop"),
            reconnect: (delay > 0.0).then(|| Duration::from_secs_f64(delay)),
            forward_headers: flag(fields, ["add-forward-headers", "dest-add-forward-headers"]),
            timestamp_header: flag(
                fields,
                ["add-timestamp-header", "dest-add-timestamp-header"],
            ),
            properties: properties
                .and_then(Value::as_object)
                .cloned()
                .unwrap_or_default(),
        })
    }

    /// When a message is acknowledged. Deliveries beyond a limit must be requeued, which needs acks.
    /// So does a stream, which a `local` source may be with any mode.
    pub(crate) fn effective_ack_mode(&self) -> AckMode {
        match self.ack_mode {
            AckMode::NoAck if self.delete_after != DeleteAfter::Never => AckMode::OnPublish,
            AckMode::NoAck if self.has_local_source => AckMode::OnPublish,
            ack_mode => ack_mode,
        }
    }

    /// Whether the destination is a URL.
    pub(crate) fn posts(&self) -> bool {
        matches!(self.target, Target::Url(_))
    }

    /// The link from the source, if that speaks AMQP 1.0.
    pub(crate) fn src_link(&self) -> Option<Link<'_>> {
        Some(Link {
            address: self.src_address.as_deref()?,
            receives: true,
            is_presettled: self.effective_ack_mode() == AckMode::NoAck,
        })
    }

    /// The link to the destination, if that speaks AMQP 1.0.
    pub(crate) fn dest_link(&self) -> Option<Link<'_>> {
        Some(Link {
            address: self.dest_address.as_deref()?,
            receives: false,
            is_presettled: self.ack_mode != AckMode::OnConfirm,
        })
    }

    /// The source and destination as fields of RabbitMQ's shovel status.
    pub(crate) fn ends(&self) -> Vec<(&'static str, String)> {
        let mut ends = match &self.source {
            Source::Queue(queue) if self.src_address.is_some() => vec![
                ("src_protocol", "amqp10".to_owned()),
                ("src_address", queue.name.clone()),
            ],
            Source::Queue(queue) => vec![("src_queue", queue.name.clone())],
            Source::Exchange(name, key) => vec![
                ("src_exchange", name.clone()),
                ("src_exchange_key", key.clone()),
            ],
        };
        match &self.target {
            Target::Queue(queue) => ends.push(("dest_queue", queue.name.clone())),
            Target::Url(_) => ends.push(("dest_protocol", "http".to_owned())),
            Target::Exchange(name, key) => {
                let named = [("dest_exchange", name), ("dest_exchange_key", key)];
                let given = named.into_iter();
                ends.extend(given.filter_map(|(key, value)| Some((key, value.clone()?))));
            }
        }
        if let Some(address) = self.dest_address.clone() {
            ends.extend([
                ("dest_protocol", "amqp10".to_owned()),
                ("dest_address", address),
            ]);
        }
        for (name, is_local) in [
            ("src_protocol", self.has_local_source),
            ("dest_protocol", self.has_local_destination),
        ] {
            ends.extend(is_local.then(|| (name, "local".to_owned())));
        }
        ends
    }

    /// Where a message goes, and with which properties. A `local` destination gets annotations if
    /// its host stores them.
    ///
    /// # Errors
    /// A name of the parameter is too long.
    pub(crate) fn forward(&self, delivery: &Delivery, way: &Way<'_>) -> Result<Forward, Closed> {
        let mut publish = BasicPublish {
            exchange: delivery.exchange.clone(),
            routing_key: delivery.routing_key.clone(),
            ..Default::default()
        };
        match &self.target {
            Target::Queue(queue) => {
                publish.exchange = ShortStr::default();
                publish.routing_key = short(&queue.name)?;
                // If the queue was deleted, the return restarts the shovel, which redeclares it.
                // RabbitMQ drops the message instead.
                publish.mandatory = true;
            }
            Target::Exchange(exchange, key) => {
                if let Some(exchange) = exchange {
                    publish.exchange = short(exchange)?;
                }
                if let Some(key) = key {
                    publish.routing_key = short(key)?;
                }
            }
            Target::Url(_) => {
                let properties = self.properties(&delivery.content, way);
                let so_far = properties.as_ref().unwrap_or(&delivery.content.properties);
                return Ok((publish, without_bcc(so_far).or(properties)));
            }
        }
        let (mut properties, names_queue) = match &self.dest_address {
            Some(address) => (
                self.annotated(&delivery.content.properties, way),
                !address.starts_with("/exchange") && !address.starts_with("/topic/"),
            ),
            None => (
                self.properties(&delivery.content, way),
                publish.exchange.is_empty() && !matches!(self.target, Target::Exchange(_, None)),
            ),
        };
        if self.has_local_destination {
            let so_far = properties
                .as_deref()
                .unwrap_or(&delivery.content.properties);
            properties = self.annotated(so_far, way).or(properties);
        }
        let mut edit = |edit: fn(&[u8]) -> Option<Vec<u8>>| {
            let so_far = properties.as_deref();
            if let Some(edited) = edit(so_far.unwrap_or(&delivery.content.properties)) {
                properties = Some(edited);
            }
        };
        edit(added::without_failures);
        if names_queue {
            edit(without_extra_keys);
        } else if self.dest_address.is_some() || matches!(self.target, Target::Exchange(_, Some(_)))
        {
            // A new routing key replaces those of `BCC`, and AMQP 1.0 has no place for them.
            edit(without_bcc);
        }
        if !self.properties.is_empty() {
            // An AMQP 1.0 consumer would get the original's properties instead of the new ones.
            edit(|stored| PropertiesRef::new(stored).without_original());
        }
        Ok((publish, properties))
    }

    /// The properties of a message for an AMQP 1.0 or `local` destination, if it gets annotations.
    fn annotated(&self, stored: &[u8], way: &Way<'_>) -> Option<Vec<u8>> {
        let mut values: Vec<(&[u8], Amqp10Value<'_>)> = Vec::new();
        if self.forward_headers {
            values.push((b"x-opt-shovelled-by", way.cluster.into()));
            values.push((b"x-opt-shovel-type", self.kind().into()));
            values.push((b"x-opt-shovel-name", self.name.as_str().into()));
        }
        if self.timestamp_header {
            let now = Amqp10Value::Long(way.now_ms.cast_signed());
            values.push((b"x-opt-shovelled-timestamp", now));
        }
        let encoded = |value| encode::to_vec(|out| encode::put(out, value));
        let values = Vec::from_iter(values.iter().map(|(name, value)| (*name, encoded(*value))));
        let pairs = Vec::from_iter(values.iter().map(|(name, value)| (*name, &value[..])));
        (!pairs.is_empty()).then(|| added::amend(stored, 0, &pairs))
    }

    fn kind(&self) -> &'static str {
        if self.vhost.is_empty() {
            "static"
        } else {
            "dynamic"
        }
    }

    /// The properties of a message, if they change.
    fn properties(&self, content: &Content, way: &Way<'_>) -> Option<Vec<u8>> {
        if self.properties.is_empty() && !self.forward_headers && !self.timestamp_header {
            return None;
        }
        let mut edit = PropertiesEdit::new(&content.properties);
        for (name, property, _) in PROPERTIES {
            let Some(value) = self.properties.get(*name) else {
                continue;
            };
            edit = match (value.as_str(), value.as_u64()) {
                (Some(text), _) => edit.set(*property, text.as_bytes().to_vec()),
                (_, Some(number)) if *property == Property::Timestamp => {
                    edit.set(*property, number.to_be_bytes().to_vec())
                }
                (_, Some(number)) => edit.set(*property, vec![number.min(255) as u8]),
                _ => edit,
            };
        }
        if self.forward_headers || self.timestamp_header {
            let headers = PropertiesRef::new(&content.properties).decode_headers();
            // Headers that cannot be read stay as they are.
            if let Ok(mut headers) = headers {
                if self.forward_headers {
                    self.put_way(&mut headers, way);
                }
                if self.timestamp_header {
                    let seconds = i64::try_from(way.now_ms / 1000).unwrap_or(i64::MAX);
                    headers.insert(TIMESTAMP_HEADER, seconds);
                }
                edit = edit.headers(&headers);
            }
        }
        Some(edit.to_bytes())
    }

    /// Prepends this hop to the `x-shovelled` header.
    fn put_way(&self, headers: &mut FieldTable, way: &Way<'_>) {
        let mut table = FieldTable::new();
        table.insert("shovelled-by", way.cluster);
        table.insert("shovel-type", self.kind());
        table.insert("shovel-name", self.name.as_str());
        table.insert("shovel-vhost", self.vhost.as_str());
        table.insert("src-uri", way.src_uri);
        table.insert("dest-uri", way.dest_uri);
        for (name, value) in self.ends() {
            table.insert(name.replace('_', "-"), value);
        }
        let mut ways = vec![FieldValue::Table(table)];
        if let Some(FieldValue::Array(before)) = headers.remove(FORWARD_HEADER) {
            ways.extend(before);
        }
        headers.insert(FORWARD_HEADER, ways);
    }
}

/// The details of one hop, for the forwarding headers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Way<'a> {
    /// The cluster's name.
    pub cluster: &'a str,
    /// The source, without its password.
    pub src_uri: &'a str,
    /// The destination, without its password.
    pub dest_uri: &'a str,
    /// Milliseconds since 1970.
    pub now_ms: u64,
}

/// Renames `CC` and removes `BCC`, which would route copies to other queues and hide that the
/// destination is missing. `None` if the message has neither.
fn without_extra_keys(properties: &[u8]) -> Option<Vec<u8>> {
    let raw = PropertiesRef::new(properties).headers()?;
    raw.get(b"CC").or_else(|| raw.get(b"BCC"))?;
    let mut headers = raw.decode().ok()?;
    while let Some(keys) = headers.remove("CC") {
        headers.insert("x-original-cc", keys);
    }
    while headers.remove("BCC").is_some() {}
    Some(PropertiesEdit::new(properties).headers(&headers).to_bytes())
}

#[cfg(test)]
mod tests {
    use leveret_amqp_codec::BasicProperties;
    use serde_json::json;

    use super::*;

    const WAY: Way<'static> = Way {
        cluster: "c",
        src_uri: "amqp://a",
        dest_uri: "amqp://b",
        now_ms: 5_000,
    };

    fn shovel(more: Value) -> Definition {
        let mut value = json!({"src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": "a"});
        let fields = value.as_object_mut().unwrap();
        fields.extend(more.as_object().unwrap().clone());
        Definition::parse("/", "s", &value).unwrap()
    }

    fn delivery(properties: &BasicProperties) -> Delivery {
        Delivery {
            tag: 1,
            redelivered: false,
            exchange: short("x").unwrap(),
            routing_key: short("k").unwrap(),
            content: Content {
                properties: properties.to_bytes(),
                body: Vec::new(),
            },
        }
    }

    #[test]
    fn defaults_match_rabbitmq() {
        let shovel = shovel(json!({}));
        assert_eq!(shovel.ack_mode, AckMode::OnConfirm);
        assert_eq!(shovel.delete_after, DeleteAfter::Never);
        assert_eq!(
            (shovel.prefetch, shovel.reconnect),
            (1000, Some(Duration::from_secs(5)))
        );
        let (publish, properties) = shovel
            .forward(&delivery(&BasicProperties::default()), &WAY)
            .unwrap();
        // The exchange, routing key and property bytes are unchanged.
        assert_eq!(
            (publish.exchange, publish.routing_key),
            (short("x").unwrap(), short("k").unwrap())
        );
        assert_eq!(properties, None);
    }

    #[test]
    fn a_queue_is_reached_by_the_default_exchange() {
        let (publish, _) = shovel(json!({"dest-queue": "b"}))
            .forward(&delivery(&BasicProperties::default()), &WAY)
            .unwrap();
        assert_eq!(
            (publish.exchange.len(), publish.routing_key),
            (0, short("b").unwrap())
        );
        assert!(publish.mandatory);
    }

    #[test]
    fn configured_properties_and_headers_merge_with_existing_ones() {
        let shovel = shovel(json!({
            "dest-exchange": "y", "dest-publish-properties": {"delivery_mode": 2, "app_id": "me", "timestamp": 9},
            "add-forward-headers": true, "add-timestamp-header": true,
        }));
        let mut headers = FieldTable::new();
        headers.insert("mine", 1);
        headers.insert(FORWARD_HEADER, vec![FieldValue::Table(FieldTable::new())]);
        let before = BasicProperties {
            headers: Some(headers),
            message_id: Some(short("id").unwrap()),
            ..Default::default()
        };
        let (publish, properties) = shovel.forward(&delivery(&before), &WAY).unwrap();
        assert_eq!(publish.exchange, short("y").unwrap());
        let after = BasicProperties::decode(&properties.unwrap()).unwrap();
        assert_eq!((after.delivery_mode, after.timestamp), (Some(2), Some(9)));
        assert_eq!(
            (after.message_id, after.app_id),
            (before.message_id, Some(short("me").unwrap()))
        );
        let headers = after.headers.unwrap();
        assert_eq!(
            headers.get(TIMESTAMP_HEADER).and_then(|v| v.as_integer()),
            Some(5)
        );
        assert_eq!(headers.get("mine").and_then(|v| v.as_integer()), Some(1));
        let ways = headers
            .get(FORWARD_HEADER)
            .and_then(FieldValue::as_array)
            .unwrap();
        let FieldValue::Table(last) = &ways[0] else {
            panic!("no table")
        };
        assert_eq!(
            last.get("src-queue").and_then(FieldValue::as_text),
            Some("a")
        );
        assert_eq!(
            last.get("dest-exchange").and_then(FieldValue::as_text),
            Some("y")
        );
        assert_eq!(ways.len(), 2);
    }
}
