//! The arguments and policy keys of deduplication. Those that begin with `x-` and their error texts
//! are the ones of the plugin `rabbitmq_message_deduplication`, where a policy overrides an
//! argument.

use leveret_amqp_codec::FieldValue;
use leveret_bytes::QueueId;

use super::{DedupBy, DedupRule};
use crate::command::{Command, DeclareExchange};
use crate::model::{ExchangeInfo, ExchangePlugin, QueueInfo, QueueType, Resource};
use crate::policy::Effective;
use crate::refusal::Refusal;
use crate::setting::{self, CACHE_PERSISTENCE, CACHE_SIZE, CACHE_TTL, Setting};
use crate::state::Topology;

/// The keys that a queue keeps for each of its own rules, without `deduplication-size`.
const SIZE_DEFAULT: u64 = 1_000_000;

fn capacity(size: u64) -> u32 {
    u32::try_from(size).unwrap_or(u32::MAX)
}

/// An argument that is a positive integer, or the text of one.
fn positive(value: &FieldValue) -> Option<u64> {
    let number = value.as_integer();
    let number = number.or_else(|| value.as_text()?.parse().ok())?;
    u64::try_from(number).ok().filter(|number| *number > 0)
}

/// An argument that is a boolean, an integer from 0, or the text of either.
fn switch(value: &FieldValue) -> Option<bool> {
    let text = value.as_text();
    let number = value.as_integer().or_else(|| text?.parse().ok());
    match number {
        Some(number) => (number >= 0).then_some(number > 0),
        None => value.as_bool().or_else(|| text?.parse().ok()),
    }
}

impl Command {
    /// Checks `x-message-deduplication` of a new queue. A log or a backup can hold any value, so
    /// this runs before a proposal, and not for a restored queue.
    ///
    /// # Errors
    /// 406 for a value that is neither on nor off.
    pub fn check_deduplication(&self, topology: &Topology) -> Result<(), Refusal> {
        let Command::DeclareQueue(declare) = self else {
            return Ok(());
        };
        let name = setting::MESSAGE_DEDUPLICATION.argument;
        let Some(value) = declare.arguments.get(name) else {
            return Ok(());
        };
        if switch(value).is_some()
            || declare.is_restored()
            || topology.queue(&declare.vhost, &declare.name).is_some()
        {
            return Ok(());
        }
        let queue = Resource::queue(&declare.vhost, &declare.name);
        Err(Refusal::precondition(format!(
            "invalid arg '{name}' for {queue}: expected true or false, got {}",
            value.to_term()
        )))
    }
}

/// Checks the arguments of a new exchange, if it has the type `x-message-deduplication`.
pub(crate) fn check_exchange(declare: &DeclareExchange) -> Result<(), Refusal> {
    if ExchangePlugin::from_name(&declare.kind) != Some(ExchangePlugin::Deduplication) {
        return Ok(());
    }
    let get = |row: &Setting| declare.arguments.get(row.argument);
    let is_persistence = |text: &str| CACHE_PERSISTENCE.accepts_text(text);
    let text = if get(CACHE_SIZE).and_then(positive).is_none() {
        "Missing or invalid argument, 'x-cache-size' must be an integer greater than 0"
    } else if get(CACHE_TTL).is_some_and(|ttl| positive(ttl).is_none()) {
        "Invalid argument, 'x-cache-ttl' must be an integer greater than 0"
    } else if get(CACHE_PERSISTENCE)
        .is_some_and(|value| !value.as_text().is_some_and(is_persistence))
    {
        "Invalid argument, 'x-cache-persistence' must be either 'disk' or 'memory'"
    } else {
        return Ok(());
    };
    Err(Refusal::precondition(text))
}

/// The rule that the exchange with this id puts on a queue behind it.
pub(super) fn exchange_rule(
    exchange: &ExchangeInfo,
    id: u64,
    policies: Effective<'_>,
) -> impl Fn(QueueId) -> DedupRule + use<> {
    let number = |row: &Setting| {
        let argument = exchange.arguments.get(row.argument).and_then(positive);
        row.merge(argument, policies.number(row))
    };
    let (size, ttl_ms) = (number(CACHE_SIZE).unwrap_or(1), number(CACHE_TTL));
    move |queue| DedupRule {
        queue,
        by: DedupBy::Exchange(id),
        capacity: capacity(size),
        ttl_ms,
    }
}

/// How a queue deduplicates, whichever exchange its messages come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QueueRule {
    by_header: bool,
    window_ms: Option<u64>,
    capacity: u32,
}

impl QueueRule {
    /// Returns `None` for a queue that does not deduplicate.
    pub fn of(queue: &QueueInfo, policies: Effective<'_>) -> Option<QueueRule> {
        // A stored queue can have an invalid value.
        let is_on = |value: &FieldValue| switch(value) == Some(true);
        let row = setting::MESSAGE_DEDUPLICATION;
        let argument = queue.arguments.get(row.argument).map(is_on);
        let by_header = row.merge(argument, policies.get(row).map(|value| value == true));
        // A stream's messages stay after they are consumed.
        let by_header = by_header == Some(true) && queue.kind != QueueType::Stream;
        let window_ms = policies.number(setting::DEDUPLICATION_WINDOW);
        let size = policies.number(setting::DEDUPLICATION_SIZE);
        (by_header || window_ms.is_some()).then(|| QueueRule {
            by_header,
            window_ms,
            capacity: capacity(size.unwrap_or(SIZE_DEFAULT)),
        })
    }

    pub fn add_to(self, queue: &QueueInfo, rules: &mut Vec<DedupRule>) {
        let rule = |by, ttl_ms| DedupRule {
            queue: queue.id,
            by,
            capacity: self.capacity,
            ttl_ms,
        };
        if self.window_ms.is_some() {
            rules.push(rule(DedupBy::MessageId, self.window_ms));
        }
        if self.by_header {
            rules.push(rule(DedupBy::Queued, queue.settings.message_ttl_ms));
        }
    }
}
