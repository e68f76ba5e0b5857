//! The arguments and policy keys of delayed retry, as in RabbitMQ 4.3.

use serde_json::{Map, Value};

use crate::model::QueueInfo;
use crate::policy::Effective;
use crate::state::Topology;
use crate::term;

const TYPE: &str = "delayed-retry-type";
const MIN: &str = "delayed-retry-min";
const MAX: &str = "delayed-retry-max";
/// The default of [`MAX`] with exponential backoff.
const EXPONENTIAL_MAX_MS: u64 = 3_600_000;

/// A queue's delayed retry, after the merge of its arguments and policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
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
        let vhost = self.vhost(&queue.vhost)?;
        let (policy, operator) = (queue.policy.as_ref(), queue.operator_policy.as_ref());
        let policies = Effective {
            policy: policy.and_then(|name| vhost.policies.get(name)),
            operator: operator.and_then(|name| vhost.operator_policies.get(name)),
        };
        let of_policy = policies.get(TYPE);
        let kind = match &of_policy {
            Some(kind) => kind.as_str()?,
            None => queue.arguments.text("x-delayed-retry-type")?,
        };
        let (delays_failed, delays_returned) = match kind {
            "all" => (true, true),
            "failed" => (true, false),
            "returned" => (false, true),
            _ => return None,
        };
        let smallest = |key: &str| {
            let argument = queue.arguments.get(format!("x-{key}"));
            let argument = argument.and_then(|value| u64::try_from(value.as_integer()?).ok());
            let of_policy = policies.get(key).and_then(|value| value.as_u64());
            let numbers = argument.into_iter().chain(of_policy);
            numbers.filter(|ms| *ms > 0).min()
        };
        let min_ms = smallest(MIN)?;
        Some(DelayedRetry {
            delays_failed,
            delays_returned,
            min_ms,
            max_ms: smallest(MAX).unwrap_or_else(|| {
                match self.dispatch(queue).is_backoff_exponential {
                    true => min_ms.max(EXPONENTIAL_MAX_MS),
                    false => min_ms,
                }
            }),
        })
    }
}

/// Whether a policy's definition has a key of delayed retry.
pub(crate) fn has_retry_keys(definition: &Map<String, Value>) -> bool {
    [TYPE, MIN, MAX]
        .iter()
        .any(|key| definition.contains_key(*key))
}

/// Checks the keys of delayed retry in a policy's definition, with RabbitMQ's texts.
pub(crate) fn validate_retry(definition: &Map<String, Value>) -> Result<(), String> {
    let number =
        |key: &str, what: &str| {
            match definition.get(key) {
        None => Ok(None),
        Some(value) => value.as_u64().filter(|ms| *ms > 0).map(Some).ok_or_else(|| {
            let value = term::json(value);
            format!("{value} is not a valid delayed retry {what} delay. Must be a positive integer")
        }),
    }
        };
    let (min, max) = (number(MIN, "minimum")?, number(MAX, "maximum")?);
    if let Some(kind) = definition.get(TYPE) {
        match kind.as_str() {
            Some(kind @ ("all" | "failed" | "returned")) if min.is_none() => {
                return Err(format!("{MIN} is required when {TYPE} is {kind}"));
            }
            Some("all" | "failed" | "returned" | "disabled") => {}
            _ => {
                return Err(format!(
                    "{} is not a valid delayed retry type. Must be one of: all, failed, returned, \
                     disabled",
                    term::json(kind)
                ));
            }
        }
    }
    match min.zip(max) {
        Some((min, max)) if max < min => Err(format!(
            "{MAX} ({max}) must not be smaller than {MIN} ({min})"
        )),
        _ => Ok(()),
    }
}
