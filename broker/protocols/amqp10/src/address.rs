//! RabbitMQ's addresses, in the format of version 4 and in the older one.

use std::borrow::Cow;

pub use leveret_amqp10_codec::name::{NAME_BYTES_MAX, escape, of_queue, unescape};

use crate::error::{Error, INVALID_FIELD, Result};

/// The address of the management node.
pub const MANAGEMENT: &str = "/management";

/// An exchange and a routing key. A queue's address has the default exchange.
#[derive(Debug, PartialEq, Eq)]
pub struct Address<'a> {
    pub exchange: Cow<'a, str>,
    /// `None` stands for each message's subject.
    pub key: Option<Cow<'a, str>>,
    /// The address declares a queue for its link if there is none.
    pub declares: bool,
}

pub fn invalid(address: &str) -> Error {
    let forms = "a source is /queues/QUEUE; a target is that, /exchanges/EXCHANGE or \
                 /exchanges/EXCHANGE/KEY, with percent-encoded names of up to 255 bytes";
    Error::link(
        INVALID_FIELD,
        format!("invalid address {address:?}: {forms}"),
    )
}

impl<'a> Address<'a> {
    pub fn parse(address: &'a str, permits_v1: bool) -> Result<Address<'a>> {
        let parsed = if let Some(queue) = address.strip_prefix("/queues/") {
            Address::for_queue(unescape(queue), false)
        } else if let Some(path) = address.strip_prefix("/exchanges/") {
            let (exchange, key) = path.split_once('/').unwrap_or((path, ""));
            Address::for_exchange(exchange, Some(key), false).filter(|_| !key.contains('/'))
        } else {
            Address::parse_v1(address).filter(|_| permits_v1)
        };
        parsed.ok_or_else(|| invalid(address))
    }

    fn parse_v1(address: &'a str) -> Option<Address<'a>> {
        match address.splitn(5, '/').collect::<Vec<_>>()[..] {
            ["", "exchange", name] => Address::for_exchange(name, None, true),
            ["", "exchange", name, key] => Address::for_exchange(name, Some(key), true),
            ["", "topic", key] => Address::for_exchange("amq.topic", Some(key), true),
            ["", "amq", "queue", name] => Address::for_queue(unescape(name), false),
            ["", "queue", name] => Address::for_queue(unescape(name), true),
            ["", "queue"] => Some(Address {
                exchange: "".into(),
                key: None,
                declares: false,
            }),
            [name] => Address::for_queue(unescape(name), true),
            _ => None,
        }
    }

    fn for_queue(name: Option<Cow<'a, str>>, declares: bool) -> Option<Address<'a>> {
        let key = Some(name.filter(|it| !it.is_empty())?);
        Some(Address {
            exchange: "".into(),
            key,
            declares,
        })
    }

    fn for_exchange(name: &'a str, key: Option<&'a str>, declares: bool) -> Option<Address<'a>> {
        let exchange = unescape(name).filter(|it| !matches!(&**it, "" | "amq.default"))?;
        let key = key.map_or(Some(None), |key| unescape(key).map(Some))?;
        Some(Address {
            exchange,
            key,
            declares,
        })
    }

    /// The queue that the address names.
    pub fn queue(&self) -> Option<&str> {
        self.key.as_deref().filter(|_| self.exchange.is_empty())
    }

    pub fn into_owned(self) -> Address<'static> {
        Address {
            exchange: self.exchange.into_owned().into(),
            key: self.key.map(|key| key.into_owned().into()),
            declares: self.declares,
        }
    }
}

/// Whether a queue's name is a direct reply-to address.
#[inline]
pub fn is_reply_queue(name: &[u8]) -> bool {
    name.starts_with(leveret_node::session::PSEUDO_QUEUE)
}
