//! Converts a stored message of any protocol to sections.

use std::borrow::Cow;

use leveret_amqp_codec::field_table::{FieldRef, TableRef};
use leveret_amqp_codec::properties::Property;
use leveret_amqp_codec::{FieldValue, PropertiesRef};

use super::added::Added;
use super::table::{put_converted, text, timestamp};
use super::{ENCODED_TYPE, Original, Sections, UUID_PREFIX};
use crate::Value::{self, Binary, Bool, Encoded, Null, Symbol, Uint};
use crate::descriptor::{APPLICATION_PROPERTIES, HEADER, MESSAGE_ANNOTATIONS, PROPERTIES};
use crate::encode::{
    self, MAP, STRING, put, put_composite, put_compound, put_data_prefix, put_descriptor,
};
use crate::name::{escape, of_queue};

/// A message's exchange, routing key, encoded properties and body.
pub type Content<'a> = (&'a [u8], &'a [u8], &'a [u8], &'a [u8]);

/// The encoding of `false`, which replaces a `first-acquirer` that no longer holds.
pub const FALSE: u8 = 0x42;

/// The headers that the broker may add to or change in a stored message.
pub(super) const BROKER_HEADERS: [&[u8]; 18] = [
    b"x-death",
    b"x-first-death-reason",
    b"x-first-death-queue",
    b"x-first-death-exchange",
    b"x-last-death-reason",
    b"x-last-death-queue",
    b"x-last-death-exchange",
    b"x-delivery-count",
    b"x-acquired-count",
    b"x-stream-offset",
    b"x-delay",
    b"x-routed-by",
    b"x-received-from",
    b"x-original-exchange",
    b"x-original-routing-key",
    b"x-shovelled",
    b"x-shovelled-timestamp",
    b"timestamp_in_ms",
];

/// The parts of a message that follow those in the buffer.
pub struct Rest<'a> {
    /// The whole stored body, or nothing if it was copied into the buffer.
    pub body: &'a [u8],
    /// The encoded footer.
    pub footer: &'a [u8],
    /// The offset of `first-acquirer` in the buffer, if it is true.
    pub first_acquirer_at: Option<usize>,
}

/// Appends a message up to its body. `stored` are its properties with the original.
pub fn convert<'a>(
    content: Content<'a>,
    stored: &'a [u8],
    redelivered: bool,
    out: &mut Vec<u8>,
) -> Rest<'a> {
    let (exchange, _, properties, body) = content;
    let properties = PropertiesRef::new(properties);
    let added = Added::of(stored);
    let first_acquirer_at = put_header(properties, redelivered, added.failures, out);
    let original = Original::of(added).filter(|original| original.fits(body));
    put_descriptor(out, MESSAGE_ANNOTATIONS);
    put_compound(out, MAP, |out| {
        2 * put_annotations(content, original.as_ref(), added, out)
    });
    let Some(original) = original else {
        put_bare_head(properties, exchange, out);
        let is_only_body =
            |it: Sections<'_>| it.is_encoded && it.body.len() + it.footer.len() == body.len();
        if properties.kind() != Some(ENCODED_TYPE) || !Sections::parse(body).is_ok_and(is_only_body)
        {
            put_data_prefix(out, body.len());
        }
        return Rest {
            body,
            footer: &[],
            first_acquirer_at,
        };
    };
    Rest {
        body: original.put_bare_message(body, out),
        footer: original.footer,
        first_acquirer_at,
    }
}

/// The sections with the properties and application properties of a stored message.
pub fn bare_head(stored: &[u8]) -> Cow<'_, [u8]> {
    match Original::of(Added::of(stored)) {
        Some(original) => original.bare_head.into(),
        None => encode::to_vec(|out| put_bare_head(PropertiesRef::new(stored), b"", out)).into(),
    }
}

fn headers(properties: PropertiesRef<'_>) -> TableRef<'_> {
    properties.headers().unwrap_or(TableRef::new(&[]))
}

fn integer(field: FieldRef<'_>) -> Option<i64> {
    field.value().ok()?.as_integer()
}

fn ttl(digits: Option<&[u8]>) -> Value<'static> {
    let ms = digits.and_then(|it| std::str::from_utf8(it).ok()?.parse::<u64>().ok());
    ms.map_or(Null, |ms| Uint(u32::try_from(ms).unwrap_or(u32::MAX)))
}

/// Returns [`Rest::first_acquirer_at`].
fn put_header(
    properties: PropertiesRef<'_>,
    redelivered: bool,
    failures: u32,
    out: &mut Vec<u8>,
) -> Option<usize> {
    let is_first = !redelivered && failures == 0 && headers(properties).get(b"x-death").is_none();
    let fields = [
        Bool(properties.is_persistent()),
        properties.priority().map_or(Null, Value::Ubyte),
        ttl(properties.expiration()),
        Bool(is_first),
        Uint(failures),
    ];
    put_composite(out, HEADER, &fields);
    // The count of a first delivery takes one byte.
    is_first.then_some(out.len() - 2)
}

fn put_field(out: &mut Vec<u8>, field: FieldRef<'_>) {
    match field.as_longstr() {
        Some(bytes) => put(out, text(bytes)),
        None => put_converted(out, &field.value().unwrap_or_default()),
    }
}

/// Appends the entries of the message annotations, and returns their number.
fn put_annotations(
    content: Content<'_>,
    original: Option<&Original<'_>>,
    added: Added<'_>,
    out: &mut Vec<u8>,
) -> usize {
    let (exchange, routing_key, properties, _) = content;
    let properties = PropertiesRef::new(properties);
    let mut count = 0;
    let mut add = |key: Value<'_>, write: &dyn Fn(&mut Vec<u8>)| {
        put(out, key);
        write(out);
        count += 1;
    };
    add(Symbol(b"x-exchange"), &|out| put(out, text(exchange)));
    add(Symbol(b"x-routing-key"), &|out| put(out, text(routing_key)));
    // The annotations of the broker and of consumers replace the publisher's.
    let mut replaced: Vec<&[u8]> = Vec::new();
    for (key, value) in added.annotations.pairs() {
        replaced.extend(key.bytes());
        add(key, &|out| put(out, value));
    }
    for field in headers(properties).iter() {
        let name: &[u8] = match field.name {
            b"x-death" => b"x-opt-deaths",
            b"timestamp_in_ms" => b"x-opt-rabbitmq-received-time",
            b"CC" => b"x-cc",
            // A shovel has taken the further routing keys from the message.
            b"x-original-cc" if original.is_some() && headers(properties).get(b"CC").is_none() => {
                replaced.push(b"x-cc");
                continue;
            }
            b"x-exchange" | b"x-routing-key" | b"x-basic-type" | b"x-opt-deaths" => continue,
            name if name.starts_with(b"x-") && name.is_ascii() => name,
            _ => continue,
        };
        if replaced.contains(&name) {
            continue;
        }
        if BROKER_HEADERS.contains(&field.name) {
            replaced.push(name);
        } else if original.is_some() {
            continue;
        }
        add(Symbol(name), &|out| match field.name {
            b"x-death" => out.extend(encode::array(
                MAP,
                &Vec::from_iter(field.elements().filter_map(|it| death(it, added))),
            )),
            b"timestamp_in_ms" => put(out, integer(field).map_or(Null, Value::Timestamp)),
            _ => put_field(out, field),
        });
    }
    match (original.map(|it| it.annotations), properties.kind()) {
        (Some(Value::Map(mut items)), _) => {
            while let Some((key, value)) = items.next().zip(items.next_encoded()) {
                let name = key.bytes().unwrap_or_default();
                if !super::is_per_delivery(name) && !replaced.contains(&name) {
                    add(key, &|out| put(out, value));
                }
            }
        }
        (None, Some(kind)) => add(Symbol(b"x-basic-type"), &|out| put(out, text(kind))),
        _ => {}
    }
    count
}

/// Converts an entry of `x-death` to one of `x-opt-deaths`.
fn death(entry: FieldRef<'_>, added: Added<'_>) -> Option<Vec<u8>> {
    let entry = entry.as_table()?;
    let bytes = |name: &[u8]| entry.get(name)?.as_longstr();
    let FieldValue::Timestamp(seconds) = entry.get(b"time")?.value().ok()? else {
        return None;
    };
    let keys = entry.get(b"routing-keys")?.elements();
    let keys = Vec::from_iter(keys.map(|key| String::from_utf8_lossy(key.raw).into_owned()));
    let keys = encode::array(STRING, &keys);
    let times = added.death_times(bytes(b"queue")?, bytes(b"reason")?);
    let [first_time, last_time] = times.unwrap_or([timestamp(seconds); 2]);
    let pairs = [
        (Symbol(b"ttl"), ttl(bytes(b"original-expiration"))),
        (Symbol(b"queue"), text(bytes(b"queue")?)),
        (
            Symbol(b"reason"),
            Symbol(bytes(b"reason").filter(|it| it.is_ascii())?),
        ),
        (
            Symbol(b"count"),
            Value::Ulong(integer(entry.get(b"count")?)?.cast_unsigned()),
        ),
        (Symbol(b"first-time"), first_time),
        (Symbol(b"last-time"), last_time),
        (Symbol(b"exchange"), text(bytes(b"exchange")?)),
        (Symbol(b"routing-keys"), Encoded(&keys)),
    ];
    Some(encode::map(
        pairs.into_iter().filter(|(_, value)| !value.is_null()),
    ))
}

fn uuid(id: &[u8]) -> Option<[u8; 16]> {
    let digits = std::str::from_utf8(id.strip_prefix(UUID_PREFIX.as_bytes())?).ok()?;
    let uuid = u128::from_str_radix(&digits.replace('-', ""), 16)
        .ok()?
        .to_be_bytes();
    super::table::urn(&uuid)
        .as_bytes()
        .eq_ignore_ascii_case(id)
        .then_some(uuid)
}

/// The address of an MQTT message's response topic. `exchange` has routed the message last.
fn response_address(headers: TableRef<'_>, exchange: &[u8]) -> Option<String> {
    let header = |name: &[u8]| headers.get(name)?.as_longstr();
    let key = escape(header(b"x-reply-to-topic")?);
    let exchange = header(b"x-first-death-exchange").unwrap_or(exchange);
    (!exchange.is_empty()).then(|| format!("/exchanges/{}/{key}", escape(exchange)))
}

/// Appends the properties and application properties of a message from another protocol.
fn put_bare_head(properties: PropertiesRef<'_>, exchange: &[u8], out: &mut Vec<u8>) {
    if properties.flags() & !Property::DeliveryMode.flag() == 0 {
        return;
    }
    let headers = headers(properties);
    let ids = [properties.message_id(), properties.correlation_id()];
    let uuids = ids.map(|id| uuid(id?));
    let [id, correlation] =
        [0, 1].map(|at| uuids[at].as_ref().map(Value::Uuid).or(ids[at].map(text)));
    // MQTT's correlation data is in this header if it is no short string.
    let correlation = correlation.or_else(|| Some(Binary(headers.get(b"x-correlation-id")?.raw)));
    let reply_to = properties.reply_to().map(of_queue);
    let reply_to = reply_to.or_else(|| response_address(headers, exchange));
    let fields = [
        id,
        properties.user_id().map(Binary),
        None,
        None,
        reply_to.as_deref().map(Value::from),
        correlation,
        properties
            .content_type()
            .filter(|it| it.is_ascii())
            .map(Symbol),
        properties
            .content_encoding()
            .filter(|it| it.is_ascii())
            .map(Symbol),
        None,
        properties.timestamp().map(timestamp),
        properties
            .app_id()
            .and_then(|it| std::str::from_utf8(it).ok())
            .map(Value::from),
    ];
    if fields.iter().any(Option::is_some) {
        put_composite(out, PROPERTIES, &fields.map(Option::unwrap_or_default));
    }
    let is_application = |it: &FieldRef<'_>| {
        !it.name.starts_with(b"x-")
            && !matches!(it.tag, b'A' | b'F')
            && std::str::from_utf8(it.name).is_ok()
    };
    let mut application = headers.iter().filter(is_application).peekable();
    if application.peek().is_some() {
        put_descriptor(out, APPLICATION_PROPERTIES);
        put_compound(out, MAP, |out| {
            application.fold(0, |count, field| {
                put(out, Value::Str(field.name));
                put_field(out, field);
                count + 2
            })
        });
    }
}
