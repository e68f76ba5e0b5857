//! Delayed exchanges, and the settings of delayed retry.
//!
//! A delayed exchange keeps its waiting messages in a *delay queue*, which is created and deleted
//! with it. Routing ends at that queue for a message with a positive `x-delay`. Clients cannot
//! publish to the queue, bind it, consume from it or delete it, and no policy applies to it.

mod retry;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use leveret_amqp_codec::{FieldValue, ReplyCode};
use leveret_bytes::GroupId;

pub use self::retry::DelayedRetry;
pub(crate) use self::retry::validate_retry;
use crate::codec::arguments::{delay_choices, pass_on_given};
use crate::command::{DeclareExchange, DeclareQueue};
use crate::model::{ExchangeInfo, ExchangePlugin, ExchangeType, Name, QueueInfo, Resource};
use crate::ops::exchanges::exchange_type;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::Topology;
use crate::{history, setting};

/// The header with a message's delay in milliseconds.
pub const DELAY_HEADER: &str = "x-delay";
/// The argument that says how a delayed exchange routes.
pub(crate) const TYPE_ARGUMENT: &str = "x-delayed-type";
/// The argument of the exchange that sets the number of its delay queue's replicas.
const REPLICAS_ARGUMENT: &str = setting::QUORUM_INITIAL_GROUP_SIZE.argument;
/// The start of a delay queue's name. The exchange's name follows.
const QUEUE_PREFIX: &str = "amq.delayed.";
/// The longest name of a delayed exchange, so that its queue's name is a short string.
const NAME_BYTES_MAX: usize = 255 - QUEUE_PREFIX.len();
/// The group that every standalone node has.
const FIRST_LOCAL_GROUP: GroupId = GroupId(1);

/// The delay in milliseconds that a value of [`DELAY_HEADER`] asks for. As in RabbitMQ's plugin, it
/// may be an integer, a float or a string, and a value below 1 means no delay. The plugin also routes
/// a message with a delay of 2³² or more at once, which is early; here it waits.
pub fn delay_ms(value: &FieldValue) -> Option<u64> {
    let number = match value {
        FieldValue::Float(number) => *number as i64,
        FieldValue::Double(number) => *number as i64,
        FieldValue::LongStr(text) | FieldValue::Binary(text) => {
            std::str::from_utf8(text).ok()?.parse().ok()?
        }
        other => other.as_integer()?,
    };
    u64::try_from(number).ok().filter(|ms| *ms > 0)
}

/// Whether `name` is that of a delay queue or a history queue.
#[inline]
pub fn belongs_to_exchange(name: &str) -> bool {
    name.starts_with(QUEUE_PREFIX) || history::is_history_queue(name)
}

/// Refuses an operation that would take messages from an exchange's own queue or add others.
pub(crate) fn check_not_of_exchange(queue: Resource<'_>) -> Result<(), Refusal> {
    let content = match queue.name {
        name if name.starts_with(QUEUE_PREFIX) => "waiting messages of a delayed exchange",
        name if history::is_history_queue(name) => "last messages of a recent-history exchange",
        _ => return Ok(()),
    };
    Err(Refusal::access(format!(
        "{queue} holds the {content}. It can be listed and purged, and is deleted with its exchange"
    )))
}

impl QueueInfo {
    /// The name of the delayed exchange whose delay queue this is.
    #[inline]
    pub fn delayed_exchange(&self) -> Option<&str> {
        self.name.strip_prefix(QUEUE_PREFIX)
    }

    /// Whether the queue has a dead-letter exchange or is a delay queue.
    pub fn passes_messages_on(&self) -> bool {
        self.settings.dead_letter_exchange.is_some() || self.delayed_exchange().is_some()
    }

    /// Checks that clients may consume from the queue.
    ///
    /// # Errors
    /// Refuses with 403 for a delay queue.
    pub fn check_consumable(&self) -> Result<(), Refusal> {
        check_not_of_exchange(self.resource())
    }
}

impl ExchangeInfo {
    /// The name of its delay queue or history queue.
    pub(crate) fn own_queue(&self) -> Option<Name> {
        self.delay_queue().or_else(|| self.history_queue())
    }

    /// The name of its delay queue, if it is a delayed exchange.
    pub fn delay_queue(&self) -> Option<Name> {
        let is_delayed = self.plugin() == Some(ExchangePlugin::Delayed);
        is_delayed.then(|| format!("{QUEUE_PREFIX}{}", self.name).into())
    }
}

impl DeclareExchange {
    /// The name of the delay queue or history queue that a declare creates.
    pub fn own_queue(&self) -> Option<Name> {
        self.delay_queue().or_else(|| self.history_queue())
    }

    /// The name of its delay queue, if it declares a delayed exchange.
    pub fn delay_queue(&self) -> Option<Name> {
        let is_delayed = self.kind == ExchangePlugin::Delayed.as_str();
        is_delayed.then(|| format!("{QUEUE_PREFIX}{}", self.name).into())
    }
}

/// How a delayed exchange routes.
///
/// # Errors
/// Refuses with the plugin's texts if `x-delayed-type` is missing or invalid.
pub(crate) fn routing_type(declare: &DeclareExchange) -> Result<ExchangeType, Refusal> {
    use ExchangePlugin::{Deduplication, Delayed, FederationUpstream};
    // The other plugin types are refused as unknown.
    let is_forbidden = |name: &str| {
        matches!(
            ExchangePlugin::from_name(name),
            Some(Delayed | Deduplication | FederationUpstream)
        )
    };
    match declare.arguments.text(TYPE_ARGUMENT) {
        Some(name) if is_forbidden(name) => Err(Refusal::precondition(format!(
            "Invalid argument, '{name}' can't be used for '{TYPE_ARGUMENT}'"
        ))),
        Some(name) => exchange_type(name),
        None => Err(Refusal::precondition(format!(
            "Invalid argument, '{TYPE_ARGUMENT}' must be an existing exchange type"
        ))),
    }
}

/// Checks the name of a new delayed exchange.
pub(crate) fn check_name(exchange: Resource<'_>) -> Result<(), Refusal> {
    if exchange.name.len() <= NAME_BYTES_MAX {
        Ok(())
    } else {
        Err(Refusal::precondition(format!(
            "the name of a delayed exchange may have at most {NAME_BYTES_MAX} bytes"
        )))
    }
}

impl Topology {
    /// Creates the own queue `name` for the exchange that the command at `index` declares. The
    /// queue is always durable, so that a confirm means the same for every delayed message.
    ///
    /// # Errors
    /// A refusal changes nothing.
    pub(crate) fn create_own_queue(
        &mut self,
        index: u64,
        name: &Name,
        exchange: &DeclareExchange,
    ) -> Result<Outcome, Refusal> {
        let choices = delay_choices(exchange);
        let Some(group) = choices
            .group
            .or(self.nodes.is_empty().then_some(FIRST_LOCAL_GROUP))
        else {
            let text = "the declare of a delayed exchange names no queue group";
            return Err(Refusal::new(ReplyCode::InternalError, text));
        };
        let mut declare = DeclareQueue::new(&exchange.vhost, name);
        (declare.server_named, declare.durable) = (true, true);
        (declare.placement.local, declare.placement.mirrored) = (group, group);
        declare.user.clone_from(&exchange.user);
        declare.auto_delete =
            exchange.auto_delete && choices.outlives_bindings && self.has_ending_queues();
        // The virtual host's default type could make it a stream.
        declare
            .arguments
            .insert(setting::QUEUE_TYPE.argument, "classic");
        if history::is_history_queue(name) {
            history::add_limits(exchange, &mut declare)?;
        }
        if let Some(replicas) = exchange.arguments.get(REPLICAS_ARGUMENT) {
            declare
                .arguments
                .insert(REPLICAS_ARGUMENT, replicas.clone());
        }
        if exchange.keep_existing && self.keeps_given() {
            pass_on_given(exchange, &mut declare);
        }
        let mut outcome = self.apply_declare_queue(index, Cow::Owned(declare))?;
        outcome.queue = None;
        Ok(outcome)
    }
}
