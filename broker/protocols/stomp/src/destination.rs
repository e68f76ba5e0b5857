//! RabbitMQ's destinations, and the queues that they declare.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use leveret_node::session::{QueueSpec, random_name};
use leveret_topology::Name;
use md5::{Digest, Md5};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

use crate::error::{Result, fatal, invalid_header, shown};
use crate::frame::Frame;
use crate::headers::queue_arguments;

/// The prefix of a `reply-to` that asks for a private queue.
pub(crate) const TEMP_QUEUE: &[u8] = b"/temp-queue/";
const SUBSCRIPTION_PREFIX: &str = "stomp-subscription-";
const NAME_BYTES_MAX: usize = 255;
const ESCAPED: &AsciiSet = &CONTROLS.add(b'/').add(b'%');

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A queue that is declared if it is missing.
    Queue,
    /// A queue that is never declared.
    ExistingQueue,
    Topic,
    Exchange,
}

const PREFIXES: [(&str, Kind); 5] = [
    ("/queue", Kind::Queue),
    ("/topic", Kind::Topic),
    ("/exchange", Kind::Exchange),
    ("/amq/queue", Kind::ExistingQueue),
    ("/reply-queue", Kind::ExistingQueue),
];

/// An exchange and a key. A queue is a key of the default exchange.
#[derive(Debug)]
pub(crate) struct Destination {
    pub kind: Kind,
    pub exchange: String,
    pub key: String,
}

/// Splits a destination into its prefix, its kind and the rest.
fn split(text: &str) -> Option<(&'static str, Kind, &str)> {
    PREFIXES.into_iter().find_map(|(prefix, kind)| {
        let rest = text.strip_prefix(prefix)?;
        (rest.is_empty() || rest.starts_with('/')).then_some((prefix, kind, rest))
    })
}

/// Decodes the escapes that [`name_of`] writes. Any other `%` is part of the name.
fn unescape(part: &str) -> String {
    let decoded = percent_decode_str(part).decode_utf8_lossy();
    if decoded == part || percent_encode(decoded.as_bytes(), ESCAPED).to_string() == part {
        decoded.into_owned()
    } else {
        part.replace("%2F", "/")
    }
}

impl Destination {
    /// Reads the `destination` header.
    pub fn of(frame: &Frame, topic_exchange: &str) -> Result<Destination> {
        let raw = frame.required("destination", "Missing destination")?;
        let text = str::from_utf8(raw).map_err(|_| invalid_header("destination", "UTF-8"))?;
        let bare = (!text.contains('/')).then_some(("/queue", Kind::Queue, text));
        let Some((prefix, kind, rest)) = split(text).or(bare) else {
            let name = shown(raw);
            if raw.starts_with(TEMP_QUEUE) {
                let detail = format!(
                    "'{name}' is not a valid destination for '{}'\n",
                    frame.command
                );
                return Err(fatal("Invalid destination", detail));
            }
            let detail = format!(
                "'{name}' is not a valid destination.\nValid destination types are: /temp-queue, \
                 /exchange, /topic, /queue, /amq/queue, /reply-queue/.\n"
            );
            return Err(fatal("Unknown destination", detail));
        };
        if text.is_empty() {
            return Err(fatal("Invalid destination", "Destination cannot be blank"));
        }
        let path = rest.strip_prefix('/').unwrap_or(rest);
        let names = match (kind, path.split_once('/')) {
            _ if path.is_empty() => None,
            _ if prefix == "/reply-queue" => Some((String::new(), path.to_owned())),
            (Kind::Exchange, None) => Some((unescape(path), String::new())),
            (Kind::Exchange, Some((name, key))) if !name.is_empty() && !key.contains('/') => {
                Some((unescape(name), unescape(key)))
            }
            (_, Some(_)) => None,
            (Kind::Topic, None) => Some((topic_exchange.to_owned(), unescape(path))),
            (_, None) => Some((String::new(), unescape(path))),
        };
        match names.filter(|(exchange, key)| exchange.len().max(key.len()) <= NAME_BYTES_MAX) {
            Some((exchange, key)) => Ok(Destination {
                kind,
                exchange,
                key,
            }),
            None => {
                let (rest, kind) = (shown(rest.as_bytes()), prefix.replace('/', ""));
                let detail = format!("'{rest}' is not a valid {kind} destination\n");
                Err(fatal("Invalid destination", detail))
            }
        }
    }

    /// Whether a subscription has a queue of its own, which is bound to the exchange.
    pub fn is_bound(&self) -> bool {
        matches!(self.kind, Kind::Topic | Kind::Exchange)
    }

    /// The queue behind the destination, as the frame's headers describe it.
    pub fn queue(&self, frame: &Frame) -> Result<(Name, QueueSpec)> {
        let given = frame.get("x-queue-name");
        let durable = if self.is_bound() {
            is_durable(frame)
        } else {
            frame.flag("durable").unwrap_or(true)
        };
        let name = Name::from(match given {
            _ if !self.is_bound() => self.key.clone(),
            Some(name) => String::from_utf8(name.to_vec())
                .ok()
                .filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()))
                .ok_or_else(|| invalid_header("x-queue-name", "1 to 255 bytes of UTF-8"))?,
            None if durable => durable_name(&self.key, frame.required("id", "Missing Header")?),
            None => random_name(SUBSCRIPTION_PREFIX),
        });
        // Only the queue of a plain subscription ends by itself. Others may hold messages for later.
        let is_temporary = self.is_bound() && !durable;
        let is_shared = !is_temporary || self.kind == Kind::Topic && given.is_some();
        let spec = QueueSpec {
            name: Some(name.clone()),
            durable,
            exclusive: frame.flag("exclusive").unwrap_or(!is_shared),
            auto_delete: frame.flag("auto-delete").unwrap_or(is_temporary),
            arguments: queue_arguments(frame)?,
        };
        Ok((name, spec))
    }
}

/// Whether SUBSCRIBE or UNSUBSCRIBE concerns a durable subscription.
pub(crate) fn is_durable(frame: &Frame) -> bool {
    frame.flag("durable") == Some(true) || frame.flag("persistent") == Some(true)
}

/// RabbitMQ's name for the queue of a durable subscription, so that a client finds its queue after
/// a migration. It hashes the pair of strings in Erlang's external term format.
fn durable_name(key: &str, id: &[u8]) -> String {
    const PAIR: [u8; 3] = [131, 104, 2];
    const EMPTY_LIST: u8 = 106;
    const STRING: u8 = 107;
    let mut term = PAIR.to_vec();
    for text in [key.as_bytes(), id] {
        match (text.len() as u16).to_be_bytes() {
            [0, 0] => term.push(EMPTY_LIST),
            [high, low] => term.extend([STRING, high, low]),
        }
        term.extend(text);
    }
    format!(
        "{SUBSCRIPTION_PREFIX}{}",
        URL_SAFE_NO_PAD.encode(Md5::digest(term))
    )
}

/// The destination of a delivered message.
pub(crate) fn name_of(exchange: &[u8], key: &[u8], topic_exchange: &str) -> String {
    let [name, escaped] = [exchange, key].map(|it| percent_encode(it, ESCAPED));
    match exchange {
        [] => format!("/queue/{escaped}"),
        _ if exchange == topic_exchange.as_bytes() => format!("/topic/{escaped}"),
        _ if key.is_empty() => format!("/exchange/{name}"),
        _ => format!("/exchange/{name}/{escaped}"),
    }
}

/// The destination to which a receiver sends its reply.
pub(crate) fn reply_destination(reply_to: &[u8]) -> Vec<u8> {
    if PREFIXES
        .iter()
        .any(|it| reply_to.starts_with(it.0.as_bytes()))
    {
        reply_to.to_vec()
    } else {
        [b"/reply-queue/", reply_to].concat()
    }
}
