//! The arguments and policy keys of deduplication. Those that begin with `x-` and their error texts
//! are the ones of the plugin `rabbitmq_message_deduplication`, where a policy overrides an
//! argument.

use leveret_protocol::FieldValue;
use serde_json::Value;

use super::{DedupBy, DedupRule};
use crate::command::DeclareExchange;
use crate::model::{ExchangeInfo, ExchangePlugin, QueueId, QueueInfo, QueueType};
use crate::policy::{Effective, Policy};
use crate::refusal::Refusal;
use crate::term;

pub(crate) const QUEUE_ARGUMENT: &str = "x-message-deduplication";
const CACHE_SIZE: &str = "x-cache-size";
const CACHE_TTL: &str = "x-cache-ttl";
const PERSISTENCE: &str = "x-cache-persistence";
const WINDOW: &str = "deduplication-window";
const SIZE: &str = "deduplication-size";

/// The keys that a queue keeps for each of its own rules, without [`SIZE`].
const SIZE_DEFAULT: u64 = 1_000_000;

fn is_persistence(text: &str) -> bool {
    matches!(text, "disk" | "memory")
}

fn capacity(size: u64) -> u32 {
    u32::try_from(size).unwrap_or(u32::MAX)
}

/// An argument that is a positive integer, or the text of one.
fn positive(value: &FieldValue) -> Option<u64> {
    let number = value.as_integer();
    let number = number.or_else(|| value.as_text()?.parse().ok())?;
    u64::try_from(number).ok().filter(|number| *number > 0)
}

/// Checks a policy's value. Returns `None` if the key is not one of deduplication.
pub(crate) fn validate_key(key: &str, value: &Value) -> Option<Result<(), String>> {
    let (is_valid, expected) = match key {
        QUEUE_ARGUMENT => (value.is_boolean(), "a boolean"),
        CACHE_SIZE | CACHE_TTL | WINDOW | SIZE => (
            value.as_u64().is_some_and(|number| number > 0),
            "an integer greater than 0",
        ),
        PERSISTENCE => (
            value.as_str().is_some_and(is_persistence),
            "either \"disk\" or \"memory\"",
        ),
        _ => return None,
    };
    let error = || format!("\"{key}\" must be {expected}, got {}", term::json(value));
    Some(is_valid.then_some(()).ok_or_else(error))
}

/// Whether a policy has a key of deduplication.
pub(crate) fn has_keys(policy: &Policy) -> bool {
    let mut keys = policy.definition.iter();
    keys.any(|(key, value)| validate_key(key, value).is_some())
}

/// Checks the arguments of a new exchange, if it has the type `x-message-deduplication`.
pub(crate) fn check_exchange(declare: &DeclareExchange) -> Result<(), Refusal> {
    if ExchangePlugin::from_name(&declare.kind) != Some(ExchangePlugin::Deduplication) {
        return Ok(());
    }
    let get = |key: &str| declare.arguments.get(key);
    let text = if get(CACHE_SIZE).and_then(positive).is_none() {
        "Missing or invalid argument, 'x-cache-size' must be an integer greater than 0"
    } else if get(CACHE_TTL).is_some_and(|ttl| positive(ttl).is_none()) {
        "Invalid argument, 'x-cache-ttl' must be an integer greater than 0"
    } else if get(PERSISTENCE).is_some_and(|value| !value.as_text().is_some_and(is_persistence)) {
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
    let number = |key: &str| {
        let of_policy = policies.get(key).and_then(|value| value.as_u64());
        of_policy.or_else(|| positive(exchange.arguments.get(key)?))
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
        let number = |key: &str| policies.get(key)?.as_u64();
        // Earlier releases took the argument with any value, so none is refused.
        let is_on = |value: &FieldValue| {
            value.as_bool() == Some(true)
                || value.as_text() == Some("true")
                || positive(value).is_some()
        };
        let by_header = match policies.get(QUEUE_ARGUMENT) {
            Some(value) => value.as_bool() == Some(true),
            None => queue.arguments.get(QUEUE_ARGUMENT).is_some_and(is_on),
        };
        // A stream's messages stay after they are consumed.
        let by_header = by_header && queue.kind != QueueType::Stream;
        let window_ms = number(WINDOW);
        (by_header || window_ms.is_some()).then(|| QueueRule {
            by_header,
            window_ms,
            capacity: capacity(number(SIZE).unwrap_or(SIZE_DEFAULT)),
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
