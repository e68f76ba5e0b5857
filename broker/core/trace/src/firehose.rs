//! Builds the headers of the messages that the firehose tracer, a RabbitMQ extension, publishes to
//! [`EXCHANGE`].
//!
//! Header names, order and types follow `rabbit_trace.erl` of RabbitMQ 3.10: numeric properties are
//! 32-bit integers, even the timestamp. Content that would not fit into a frame is omitted.

use leveret_amqp_codec::{BasicProperties, FieldTable, FieldValue, PropertiesRef};

/// The exchange that the firehose publishes to, a topic exchange in each virtual host.
pub const EXCHANGE: &str = "amq.rabbitmq.trace";

/// Limit in bytes on the list of queue names, and on the properties whose headers are repeated. The
/// trace message's properties must fit into one frame.
const LISTED_BYTES_MAX: usize = 40 << 10;
/// Limit on the routing keys listed.
const KEYS_MAX: usize = 128;
/// Limit on the length of a routing key, in bytes.
const KEY_BYTES_MAX: usize = 255;

/// The node and channel on which a message was published or delivered.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    /// The node name.
    pub node: &'a str,
    /// The connection's virtual host.
    pub vhost: &'a str,
    /// The connection's name, `peer -> local`.
    pub connection: &'a str,
    /// The channel number.
    pub channel: u16,
    /// The name of the connection's user.
    pub user: &'a str,
}

/// The routing data and properties of a traced message.
#[derive(Debug, Clone, Copy)]
pub struct Content<'a> {
    /// The exchange that it was published to.
    pub exchange: &'a [u8],
    /// The routing key.
    pub routing_key: &'a [u8],
    /// Additional routing keys from the `CC` and `BCC` headers.
    pub more_keys: &'a [&'a [u8]],
    /// The encoded AMQP properties: flags, then the property list.
    pub properties: &'a [u8],
}

fn text(value: impl AsRef<[u8]>) -> FieldValue {
    FieldValue::LongStr(value.as_ref().to_vec())
}

/// Builds `publish.EXCHANGE` or `deliver.QUEUE`, truncated to the longest valid routing key.
pub fn routing_key(kind: &str, name: &[u8]) -> Vec<u8> {
    let mut key = [kind.as_bytes(), b".", name].concat();
    key.truncate(KEY_BYTES_MAX);
    key
}

/// Builds the headers of a `publish.*` trace message. `queues` names the queues that the message
/// was routed to.
pub fn published<'q>(
    content: &Content<'_>,
    origin: &Origin<'_>,
    queues: impl Iterator<Item = &'q [u8]>,
) -> FieldTable {
    let mut headers = common_headers(content, origin);
    insert_origin(&mut headers, origin);
    let mut names: Vec<FieldValue> = Vec::new();
    let mut left = LISTED_BYTES_MAX;
    for name in queues {
        // Each name also takes a type byte and a 4-byte length.
        let Some(rest) = left.checked_sub(name.len() + 5) else {
            break;
        };
        left = rest;
        names.push(text(name));
    }
    headers.insert("routed_queues", names);
    headers
}

/// Builds the headers of a `deliver.*` trace message.
pub fn delivered(content: &Content<'_>, origin: &Origin<'_>, redelivered: bool) -> FieldTable {
    let mut headers = common_headers(content, origin);
    headers.insert("redelivered", FieldValue::Int(i32::from(redelivered)));
    insert_origin(&mut headers, origin);
    headers
}

fn common_headers(content: &Content<'_>, origin: &Origin<'_>) -> FieldTable {
    let keys = std::iter::once(&content.routing_key).chain(content.more_keys);
    let mut headers = FieldTable::new();
    headers.insert("exchange_name", text(content.exchange));
    headers.insert(
        "routing_keys",
        keys.take(KEYS_MAX).map(text).collect::<Vec<_>>(),
    );
    headers.insert("properties", properties(content.properties));
    headers.insert("node", text(origin.node));
    headers
}

fn insert_origin(headers: &mut FieldTable, origin: &Origin<'_>) {
    headers.insert("vhost", text(origin.vhost));
    headers.insert("connection", text(origin.connection));
    headers.insert("channel", FieldValue::Int(i32::from(origin.channel)));
    headers.insert("user", text(origin.user));
}

/// Converts properties to a table, in reverse order. Omits the message's headers if the properties
/// exceed [`LISTED_BYTES_MAX`].
fn properties(raw: &[u8]) -> FieldTable {
    let mut table = FieldTable::new();
    let mut properties = match BasicProperties::decode(raw) {
        Ok(properties) => properties,
        // Channels reject malformed properties, but do not validate headers that they need not
        // read.
        Err(_) => return table,
    };
    if raw.len() > LISTED_BYTES_MAX {
        properties.headers = None;
    }
    let octet = |value: u8| FieldValue::Int(i32::from(value));
    let fields = [
        ("cluster_id", properties.cluster_id.map(text)),
        ("app_id", properties.app_id.map(text)),
        ("user_id", properties.user_id.map(text)),
        ("type", properties.kind.map(text)),
        // Truncated to the lower 32 bits, as in RabbitMQ.
        (
            "timestamp",
            properties.timestamp.map(|t| FieldValue::Int(t as i32)),
        ),
        ("message_id", properties.message_id.map(text)),
        ("expiration", properties.expiration.map(text)),
        ("reply_to", properties.reply_to.map(text)),
        ("correlation_id", properties.correlation_id.map(text)),
        ("priority", properties.priority.map(octet)),
        ("delivery_mode", properties.delivery_mode.map(octet)),
        ("headers", properties.headers.map(FieldValue::Table)),
        ("content_encoding", properties.content_encoding.map(text)),
        ("content_type", properties.content_type.map(text)),
    ];
    for (name, value) in fields {
        if let Some(value) = value {
            table.insert(name, value);
        }
    }
    table
}

/// Returns the routing keys in a message's `CC` header.
pub fn carbon_copies(raw: &[u8]) -> Vec<Vec<u8>> {
    let properties = PropertiesRef::new(raw);
    let has = properties
        .headers()
        .is_some_and(|headers| headers.get(b"CC").is_some());
    if !has {
        return Vec::new();
    }
    let headers = properties.decode_headers().unwrap_or_default();
    let keys = headers.get("CC").and_then(FieldValue::as_array);
    let keys = keys.unwrap_or_default().iter();
    keys.filter_map(FieldValue::as_longstr)
        .map(<[u8]>::to_vec)
        .collect()
}

#[cfg(test)]
mod tests {
    use leveret_amqp_codec::ShortStr;

    use super::*;

    const ORIGIN: Origin<'_> = Origin {
        node: "n@h",
        vhost: "/",
        connection: "1.2.3.4:5 -> 6.7.8.9:10",
        channel: 3,
        user: "u",
    };

    fn names(table: &FieldTable) -> Vec<String> {
        let names = table.iter();
        names
            .map(|(name, _)| name.to_string_lossy().into_owned())
            .collect()
    }

    #[test]
    fn headers_come_in_rabbitmqs_order_and_types() {
        let raw = BasicProperties {
            content_type: Some(ShortStr::try_from("text/plain").unwrap()),
            timestamp: Some(u64::from(u32::MAX)),
            delivery_mode: Some(2),
            ..BasicProperties::default()
        }
        .to_bytes();
        let content = Content {
            exchange: b"x",
            routing_key: b"k",
            more_keys: &[b"cc"],
            properties: &raw,
        };
        let headers = published(&content, &ORIGIN, [&b"q"[..]].into_iter());
        assert_eq!(
            names(&headers),
            [
                "exchange_name",
                "routing_keys",
                "properties",
                "node",
                "vhost",
                "connection",
                "channel",
                "user",
                "routed_queues"
            ]
        );
        let Some(FieldValue::Table(properties)) = headers.get("properties") else {
            panic!("no table");
        };
        assert_eq!(
            names(properties),
            ["timestamp", "delivery_mode", "content_type"]
        );
        assert_eq!(properties.get("timestamp"), Some(&FieldValue::Int(-1)));
        let headers = delivered(&content, &ORIGIN, true);
        assert_eq!(headers.get("redelivered"), Some(&FieldValue::Int(1)));
        assert_eq!(names(&headers)[4], "redelivered");
    }

    #[test]
    fn headers_fit_into_a_frame() {
        let queue = [b'q'; 255];
        let content = Content {
            exchange: b"",
            routing_key: &queue,
            more_keys: &[],
            properties: &[0, 0],
        };
        let headers = published(&content, &ORIGIN, std::iter::repeat_n(&queue[..], 10_000));
        let listed = headers.get("routed_queues").and_then(FieldValue::as_array);
        let listed = listed.unwrap_or_default().len();
        assert!(listed > 100 && listed * 260 <= LISTED_BYTES_MAX);
        assert_eq!(routing_key("deliver", &queue).len(), KEY_BYTES_MAX);
    }
}
