//! The routing tables, which match a message against an exchange's bindings. Each exchange type has
//! a module, and `walk` follows the routes between exchanges.
//!
//! The tables are derived from the bindings, and refer to queues and exchanges by slot.

mod direct;
mod fanout;
mod hash;
mod headers;
mod hops;
mod jms;
mod message;
mod targets;
mod topic;
mod walk;

use leveret_amqp_codec::FieldTable;

pub(crate) use self::message::Message;
pub(crate) use self::targets::Targets;
use crate::budget::{Budget, Interruption};
use crate::model::{Binding, ExchangeInfo, ExchangePlugin, ExchangeType};
use crate::registry::Slot;

pub(crate) use hash::weight as binding_weight;
pub(crate) use headers::hash_value;
pub use hops::{HopLimit, RECEIVED_FROM, has_visited};
pub(crate) use jms::check_selector;
pub use walk::Routing;
pub(crate) use walk::{Exchanges, Queues};

/// The destination of a binding, by slot in the vhost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Target {
    Queue(Slot),
    Exchange(Slot),
}

/// The message properties that some exchanges route by. An implementation decodes them lazily.
pub trait MessageAttributes {
    /// The headers, when the message has any.
    fn headers(&self) -> Option<&FieldTable> {
        None
    }

    /// The property `correlation-id`.
    fn correlation_id(&self) -> Option<&[u8]> {
        None
    }

    /// The property `message-id`.
    fn message_id(&self) -> Option<&[u8]> {
        None
    }

    /// The property `timestamp`.
    fn timestamp(&self) -> Option<u64> {
        None
    }

    /// The delay that the header `x-delay` asks for, in milliseconds.
    fn delay_ms(&self) -> Option<u64> {
        crate::delay_ms(self.headers()?.get(crate::DELAY_HEADER)?)
    }

    /// A new random number for each message, used by `x-random`.
    fn random(&self) -> u64 {
        0
    }
}

/// A message without properties.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoAttributes;

impl MessageAttributes for NoAttributes {}

/// A message to route.
#[derive(Clone, Copy)]
pub struct Publication<'a> {
    /// The routing key of basic.publish, then those of the headers CC and BCC.
    pub routing_keys: &'a [&'a [u8]],
    /// The message's properties and headers.
    pub attributes: &'a dyn MessageAttributes,
}

/// The position in an exchange's table at which a paused routing continues.
#[derive(Default)]
pub(crate) struct Cursor {
    /// The number of routing keys, or of header keys, that are done.
    done: usize,
    /// The text of the next JMS selector.
    selector: String,
}

impl Cursor {
    /// Runs one unit of work for each item that is not done.
    #[inline]
    fn for_each<T: Copy>(
        &mut self,
        items: &[T],
        budget: &mut Budget,
        mut unit: impl FnMut(T, &mut Budget) -> Result<(), Interruption>,
    ) -> Result<(), Interruption> {
        while let Some(item) = items.get(self.done) {
            budget.begin_unit(1)?;
            unit(*item, budget)?;
            self.done += 1;
        }
        Ok(())
    }
}

/// The table of one exchange.
#[derive(Debug)]
pub(crate) enum Matcher {
    Direct(direct::Direct),
    Fanout(fanout::Fanout),
    /// A fanout for the messages that may cross a federation link.
    Federation(fanout::Fanout, Box<HopLimit>),
    Topic(topic::Topic),
    Headers(headers::Headers),
    Jms(jms::JmsTopic),
    ConsistentHash(hash::ConsistentHash),
    ModulusHash(hash::Choice),
    Random(hash::Choice),
}

impl Matcher {
    /// The empty table of an exchange.
    pub fn new(exchange: &ExchangeInfo) -> Matcher {
        let (plugin, arguments) = (exchange.plugin(), &exchange.arguments);
        match exchange.kind {
            _ if plugin == Some(ExchangePlugin::JmsTopic) => Matcher::Jms(Default::default()),
            _ if plugin == Some(ExchangePlugin::FederationUpstream) => {
                let limit = HopLimit::from_arguments(arguments);
                Matcher::Federation(Default::default(), Box::new(limit))
            }
            ExchangeType::Direct => Matcher::Direct(Default::default()),
            ExchangeType::Fanout => Matcher::Fanout(Default::default()),
            ExchangeType::Topic => Matcher::Topic(Default::default()),
            ExchangeType::Headers => Matcher::Headers(Default::default()),
            ExchangeType::ConsistentHash => {
                Matcher::ConsistentHash(hash::ConsistentHash::new(arguments))
            }
            ExchangeType::ModulusHash => Matcher::ModulusHash(Default::default()),
            ExchangeType::Random | ExchangeType::LocalRandom => Matcher::Random(Default::default()),
        }
    }

    /// Whether routing depends only on the routing keys.
    pub fn goes_by_key(&self) -> bool {
        matches!(
            self,
            Matcher::Direct(_) | Matcher::Fanout(_) | Matcher::Topic(_)
        )
    }

    /// Whether the table chooses among its bindings, instead of matching each by itself.
    pub fn chooses_one(&self) -> bool {
        matches!(
            self,
            Matcher::ConsistentHash(_) | Matcher::ModulusHash(_) | Matcher::Random(_)
        )
    }

    /// Adds a binding, which must not be in the table yet.
    pub fn add(&mut self, binding: &Binding, target: Target) {
        let key = binding.id.routing_key.as_bytes();
        match self {
            Matcher::Direct(table) => table.add(key, target),
            Matcher::Fanout(table) | Matcher::Federation(table, _) => table.add(target),
            Matcher::Topic(table) => table.add(key, target),
            Matcher::Headers(table) => table.add(&binding.id.arguments, target),
            Matcher::Jms(table) => table.add(&binding.id.arguments, target),
            Matcher::ConsistentHash(table) => table.add(binding, target),
            Matcher::ModulusHash(table) | Matcher::Random(table) => table.add(binding, target),
        }
    }

    /// Removes a binding that was added with the same target.
    pub fn remove(&mut self, binding: &Binding, target: Target) {
        let key = binding.id.routing_key.as_bytes();
        match self {
            Matcher::Direct(table) => table.remove(key, target),
            Matcher::Fanout(table) | Matcher::Federation(table, _) => table.remove(target),
            Matcher::Topic(table) => table.remove(key, target),
            Matcher::Headers(table) => table.remove(&binding.id.arguments, target),
            Matcher::Jms(table) => table.remove(&binding.id.arguments, target),
            Matcher::ConsistentHash(table) => table.remove(binding, target),
            Matcher::ModulusHash(table) | Matcher::Random(table) => table.remove(binding, target),
        }
    }

    /// Calls `found` for each target of a message, from `cursor` on. A target may be reported more
    /// than once.
    pub fn route(
        &self,
        message: &Message<'_>,
        cursor: &mut Cursor,
        budget: &mut Budget,
        mut found: impl FnMut(Target),
    ) -> Result<(), Interruption> {
        let Publication {
            routing_keys,
            attributes,
        } = message.publication;
        let found = &mut found;
        match self {
            Matcher::Direct(table) => table.route(routing_keys, cursor, budget, found),
            Matcher::Fanout(table) => table.route(budget, found),
            Matcher::Federation(table, limit) => {
                let path = message.header(RECEIVED_FROM.as_bytes());
                budget.spend(path.map_or(0, headers::value_steps))?;
                if limit.allows(path) {
                    table.route(budget, found)?;
                }
                Ok(())
            }
            Matcher::Topic(table) => table.route(routing_keys, cursor, budget, found),
            Matcher::Headers(table) => table.route(message, cursor, budget, found),
            Matcher::Jms(table) => table.route(message, cursor, budget, found),
            Matcher::ConsistentHash(table) => {
                budget.spend(table.steps(message))?;
                table.route(&message.publication, found);
                Ok(())
            }
            Matcher::ModulusHash(table) => {
                budget.spend(routing_keys.iter().map(|key| hash::steps(key)).sum())?;
                table.route_by_keys(routing_keys, found);
                Ok(())
            }
            Matcher::Random(table) => {
                table.route_by(attributes.random(), found);
                Ok(())
            }
        }
    }
}
