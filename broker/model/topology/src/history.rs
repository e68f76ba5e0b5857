//! Exchanges of the type `x-recent-history`.
//!
//! Such an exchange is a fanout that also routes to its *history queue*, whose length limit keeps
//! the last messages. That queue is created and deleted with the exchange, as a delay queue is. The
//! node that makes a binding copies the messages to the destination.

use std::sync::Arc;

use leveret_amqp_codec::FieldValue;

use crate::command::{DeclareExchange, DeclareQueue};
use crate::model::{ExchangeInfo, ExchangePlugin, Name, QueueInfo};
use crate::refusal::Refusal;
use crate::routing::MessageAttributes;
use crate::setting;
use crate::state::Topology;

/// The start of a history queue's name. The exchange's name follows.
const QUEUE_PREFIX: &str = "amq.history.";
/// The longest name of the exchange, so that its queue's name is a short string.
const NAME_BYTES_MAX: usize = 255 - QUEUE_PREFIX.len();
const LENGTH_ARGUMENT: &str = "x-recent-history-length";
const DEFAULT_LENGTH: i64 = 20;
/// The limits of one history. A bind copies all of it.
const LENGTH_MAX: i64 = 100_000;
const BODY_BYTES_MAX: i64 = 256 << 20;

/// Whether `name` is that of a history queue.
#[inline]
pub fn is_history_queue(name: &str) -> bool {
    name.starts_with(QUEUE_PREFIX)
}

/// The exchange whose history the queue with this name has.
pub(crate) fn exchange_of_history(queue: &str) -> Option<&str> {
    queue.strip_prefix(QUEUE_PREFIX)
}

impl Topology {
    /// The history queue of an exchange, if it has one.
    pub fn history_of(&self, vhost: &str, exchange: &str) -> Option<Arc<QueueInfo>> {
        let name = self.exchange(vhost, exchange)?.history_queue()?;
        self.queue(vhost, &name).cloned()
    }
}

/// Whether a message enters the history.
pub(crate) fn keeps(message: &dyn MessageAttributes) -> bool {
    let header = message
        .headers()
        .and_then(|all| all.get("x-recent-history-no-store"));
    header != Some(&FieldValue::Bool(true))
}

impl ExchangeInfo {
    pub(crate) fn history_queue(&self) -> Option<Name> {
        let has_history = self.plugin() == Some(ExchangePlugin::RecentHistory);
        has_history.then(|| format!("{QUEUE_PREFIX}{}", self.name).into())
    }
}

impl DeclareExchange {
    pub(crate) fn history_queue(&self) -> Option<Name> {
        let has_history = self.kind == ExchangePlugin::RecentHistory.as_str();
        has_history.then(|| format!("{QUEUE_PREFIX}{}", self.name).into())
    }
}

fn length(declare: &DeclareExchange) -> Result<i64, Refusal> {
    let Some(value) = declare.arguments.get(LENGTH_ARGUMENT) else {
        return Ok(DEFAULT_LENGTH);
    };
    let expected = match value.as_integer() {
        Some(length @ 1..=LENGTH_MAX) => return Ok(length),
        Some(length) if length > 0 => format!("at most {LENGTH_MAX}"),
        _ => "a positive integer".to_owned(),
    };
    let value = value
        .as_longstr()
        .map_or_else(|| value.to_term(), crate::term::binary);
    Err(Refusal::precondition(format!(
        "Invalid argument {value}, '{LENGTH_ARGUMENT}' must be {expected}"
    )))
}

/// Checks the name and the arguments of a new exchange.
pub(crate) fn check_declare(declare: &DeclareExchange) -> Result<(), Refusal> {
    if declare.name.len() > NAME_BYTES_MAX {
        return Err(Refusal::precondition(format!(
            "the name of a recent-history exchange may have at most {NAME_BYTES_MAX} bytes"
        )));
    }
    length(declare).map(drop)
}

/// Makes `queue` keep only the history of `exchange`.
pub(crate) fn add_limits(
    exchange: &DeclareExchange,
    queue: &mut DeclareQueue,
) -> Result<(), Refusal> {
    queue.auto_delete = false;
    queue
        .arguments
        .insert(setting::MAX_LENGTH.argument, length(exchange)?);
    queue
        .arguments
        .insert(setting::MAX_LENGTH_BYTES.argument, BODY_BYTES_MAX);
    Ok(())
}
