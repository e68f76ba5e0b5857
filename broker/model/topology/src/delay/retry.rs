//! The arguments and policy keys of delayed retry, as in RabbitMQ 4.3.

use serde_json::{Map, Value};

use crate::model::QueueInfo;
use crate::setting::{DELAYED_RETRY_MAX, DELAYED_RETRY_MIN, DELAYED_RETRY_TYPE, Setting};
use crate::state::Topology;
use crate::term;

const TYPE: &str = DELAYED_RETRY_TYPE.key;
const MIN: &str = DELAYED_RETRY_MIN.key;
const MAX: &str = DELAYED_RETRY_MAX.key;
/// The default of [`MAX`] with exponential backoff.
const EXPONENTIAL_MAX_MS: u64 = 3_600_000;

/// A queue's delayed retry, after the merge of its arguments and policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DelayedRetry {
    /// A message waits after `basic.reject`, and after its channel closes.
    pub delays_failed: bool,
    /// A message waits after `basic.nack` and `basic.recover`.
    pub delays_returned: bool,
    /// The delay for each failed delivery, in milliseconds.
    pub min_ms: u64,
    /// The longest delay, in milliseconds.
    pub max_ms: u64,
}

impl std::fmt::Display for DelayedRetry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = match (self.delays_failed, self.delays_returned) {
            (true, true) => "all",
            (true, false) => "failed",
            (false, _) => "returned",
        };
        write!(f, "{kind} (min: {}ms, max: {}ms)", self.min_ms, self.max_ms)
    }
}

impl Topology {
    /// The delayed retry of a queue. A policy's type comes before the argument's, and of two numbers
    /// the smaller counts. An invalid argument turns it off, as in RabbitMQ.
    pub fn delayed_retry(&self, queue: &QueueInfo) -> Option<DelayedRetry> {
        let policies = self.vhost(&queue.vhost)?.policies_of_queue(queue);
        let argument = queue.arguments.text(DELAYED_RETRY_TYPE.argument);
        let kind = DELAYED_RETRY_TYPE.merge(argument, policies.text(DELAYED_RETRY_TYPE))?;
        let (delays_failed, delays_returned) = match kind {
            "all" => (true, true),
            "failed" => (true, false),
            "returned" => (false, true),
            _ => return None,
        };
        let delay_ms = |row: &Setting| {
            let argument = queue.arguments.get(row.argument);
            let argument = argument.and_then(|value| u64::try_from(value.as_integer()?).ok());
            row.merge(argument.filter(|ms| *ms > 0), policies.number(row))
        };
        let min_ms = delay_ms(DELAYED_RETRY_MIN)?;
        Some(DelayedRetry {
            delays_failed,
            delays_returned,
            min_ms,
            max_ms: delay_ms(DELAYED_RETRY_MAX).unwrap_or_else(|| {
                if self.dispatch(queue).is_backoff_exponential {
                    min_ms.max(EXPONENTIAL_MAX_MS)
                } else {
                    min_ms
                }
            }),
        })
    }
}

/// Checks the keys of delayed retry in a policy's definition, with RabbitMQ's texts.
pub(crate) fn validate_retry(definition: &Map<String, Value>) -> Result<(), String> {
    let number = |row: &Setting, what: &str| match definition.get(row.key) {
        Some(value) if !row.key_type.accepts(value) => Err(format!(
            "{} is not a valid delayed retry {what} delay. Must be a positive integer",
            term::json(value)
        )),
        value => Ok(value.and_then(Value::as_u64)),
    };
    let min = number(DELAYED_RETRY_MIN, "minimum")?;
    let max = number(DELAYED_RETRY_MAX, "maximum")?;
    if let Some(kind) = definition.get(TYPE) {
        if !DELAYED_RETRY_TYPE.key_type.accepts(kind) {
            return Err(format!(
                "{} is not a valid delayed retry type. Must be one of: all, failed, returned, \
                 disabled",
                term::json(kind)
            ));
        }
        if let Some(kind) = kind
            .as_str()
            .filter(|kind| *kind != "disabled" && min.is_none())
        {
            return Err(format!("{MIN} is required when {TYPE} is {kind}"));
        }
    }
    match min.zip(max) {
        Some((min, max)) if max < min => Err(format!(
            "{MAX} ({max}) must not be smaller than {MIN} ({min})"
        )),
        _ => Ok(()),
    }
}
