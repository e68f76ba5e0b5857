//! The arguments and policy keys that decide when a queue hands out a message: message keys, rates,
//! the action at a consumer timeout, and the backoff of retries.

use std::fmt;

use leveret_bytes::internal::ClusterFeature;
use leveret_protocol::FieldValue;
use serde_json::{Map, Value};

use crate::command::{Command, DeclareQueue};
use crate::model::{Arguments, QueueInfo, QueueType, Resource};
use crate::ops::arguments::inequivalent;
use crate::ops::plugin_version::needs_version;
use crate::refusal::Refusal;
use crate::state::Topology;

const MESSAGE_KEY: &str = "message-key";
const CONCURRENCY: &str = "key-concurrency";
const ORDER: &str = "key-order";
const RATE: &str = "delivery-rate";
const KEY_RATE: &str = "key-delivery-rate";
const TIMEOUT_ACTION: &str = "consumer-timeout-action";
const BACKOFF: &str = "delayed-retry-backoff";

/// The policy keys. Each is also a queue argument with the prefix `x-`.
pub(crate) const KEYS: &[&str] = &[
    MESSAGE_KEY,
    CONCURRENCY,
    ORDER,
    RATE,
    KEY_RATE,
    TIMEOUT_ACTION,
    BACKOFF,
];

/// The part of a message that is its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MessageKey {
    /// The routing key.
    RoutingKey,
    /// The header with this name.
    Header(String),
    /// The property `correlation-id`.
    CorrelationId,
    /// The property `user-id`.
    UserId,
    /// The property `app-id`.
    AppId,
    /// AMQP 1.0's `group-id`, which is stored as `app-id`.
    GroupId,
}

impl MessageKey {
    fn parse(value: &Value) -> Option<MessageKey> {
        Some(match value.as_str()? {
            "routing-key" => Self::RoutingKey,
            "correlation-id" => Self::CorrelationId,
            "user-id" => Self::UserId,
            "app-id" => Self::AppId,
            "group-id" => Self::GroupId,
            other => {
                let is_name = |name: &&str| (1..=255).contains(&name.len()) && name.trim() == *name;
                Self::Header(other.strip_prefix("header:").filter(is_name)?.to_owned())
            }
        })
    }
}

impl fmt::Display for MessageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Header(name) => return write!(f, "header:{name}"),
            Self::RoutingKey => "routing-key",
            Self::CorrelationId => "correlation-id",
            Self::UserId => "user-id",
            Self::AppId => "app-id",
            Self::GroupId => "group-id",
        })
    }
}

/// The result of a delivery that is not settled within the consumer timeout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TimeoutAction {
    /// The channel is closed.
    #[default]
    Close,
    /// The consumer is cancelled.
    Cancel,
    /// The late message is requeued, and the consumer stays.
    Requeue,
}

/// A queue's settings for handing out messages, merged from its arguments and policies.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Dispatch {
    /// `message-key`. Without it, the other settings for keys are unset too.
    pub message_key: Option<MessageKey>,
    /// `key-concurrency`: the most unsettled messages of one key.
    pub key_concurrency: Option<u32>,
    /// `key-order` is `fair`.
    pub is_fair: bool,
    /// `delivery-rate`, in deliveries a second.
    pub delivery_rate: Option<f64>,
    /// `key-delivery-rate`, in deliveries a second.
    pub key_delivery_rate: Option<f64>,
    /// `consumer-timeout-action`.
    pub timeout_action: TimeoutAction,
    /// An argument or a policy sets `timeout_action`.
    pub(crate) has_timeout_action: bool,
    /// `delayed-retry-backoff` is `exponential`.
    pub is_backoff_exponential: bool,
}

fn concurrency(value: &Value) -> Option<u32> {
    u32::try_from(value.as_u64()?)
        .ok()
        .filter(|count| *count > 0)
}

fn rate(value: &Value) -> Option<f64> {
    value.as_f64().filter(|rate| (1e-6..=1e9).contains(rate))
}

/// The arguments among [`KEYS`], in the form of a policy's definition. A number may be given as
/// text, because STOMP has no other type, and pika cannot encode a float.
fn definition_of(arguments: &Arguments) -> Map<String, Value> {
    let known = arguments.iter().filter_map(|(name, value)| {
        let name = name.as_bytes().strip_prefix(b"x-")?;
        let key = KEYS.iter().find(|key| key.as_bytes() == name)?;
        let parse = |text: &str| text.parse().map_or_else(|_| text.into(), Value::Number);
        let value = match (value, value.as_text()) {
            (_, Some(text)) => parse(text),
            (FieldValue::Float(number), _) => parse(&number.to_string()),
            (FieldValue::Double(number), _) => parse(&number.to_string()),
            (FieldValue::Decimal { scale, value }, _) => parse(&format!("{value}e-{scale}")),
            (other, _) => other
                .as_integer()
                .map_or_else(|| other.to_term().into(), Value::from),
        };
        Some(((*key).to_owned(), value))
    });
    known.collect()
}

/// Whether a policy's definition has one of [`KEYS`].
pub(crate) fn has_keys(definition: &Map<String, Value>) -> bool {
    KEYS.iter().any(|key| definition.contains_key(*key))
}

/// Checks the [`KEYS`] of a definition. An error names them with `prefix`.
pub(crate) fn validate(
    definition: &Map<String, Value>,
    prefix: &str,
    is_stream: bool,
) -> Result<(), String> {
    for (key, value) in definition {
        let is_any = |words: &[&str]| words.iter().any(|word| value == word);
        let (is_valid, expected) = match key.as_str() {
            MESSAGE_KEY => (
                MessageKey::parse(value).is_some(),
                "routing-key, header:NAME, correlation-id, user-id, app-id or group-id",
            ),
            CONCURRENCY => (
                concurrency(value).is_some(),
                "an integer from 1 to 4294967295",
            ),
            ORDER => (is_any(&["fifo", "fair"]), "fifo or fair"),
            RATE | KEY_RATE => (
                rate(value).is_some(),
                "a number from 0.000001 to 1000000000",
            ),
            TIMEOUT_ACTION => (
                is_any(&["close", "cancel", "requeue"]),
                "close, cancel or requeue",
            ),
            BACKOFF => (is_any(&["linear", "exponential"]), "linear or exponential"),
            _ => continue,
        };
        if is_stream {
            return Err(format!(
                "{prefix}{key} does not work on a stream; use a classic or quorum queue"
            ));
        }
        if !is_valid {
            return Err(format!("{prefix}{key} must be {expected}, got {value}"));
        }
        let needs_key = key == CONCURRENCY || key == KEY_RATE || value == "fair";
        if needs_key && !definition.contains_key(MESSAGE_KEY) {
            return Err(format!(
                "{prefix}{key} needs {prefix}{MESSAGE_KEY}, which says where a message's key is"
            ));
        }
    }
    Ok(())
}

/// Refuses a client's redeclare that asks for a value which the queue was not declared with. A
/// redeclare may omit these arguments.
pub(crate) fn check_redeclare(queue: &QueueInfo, declare: &DeclareQueue) -> Result<(), Refusal> {
    let current = definition_of(&queue.arguments);
    for (key, received) in definition_of(&declare.arguments) {
        let own = current.get(&key);
        let is_same =
            |own: &Value| *own == received || rate(own).is_some_and(|rate| received == rate);
        if !own.is_some_and(is_same) {
            let own = own.map_or("none".to_owned(), Value::to_string);
            return Err(inequivalent(
                &format!("x-{key}"),
                queue.resource(),
                &received.to_string(),
                &own,
            ));
        }
    }
    Ok(())
}

impl Command {
    /// Checks the arguments of a new queue that [`Topology::dispatch`] reads. Earlier releases take
    /// them with any value, so this runs before a proposal, and not for a queue in a backup.
    ///
    /// # Errors
    /// 406 for an invalid argument, and for any of them in a cluster at an older `version`.
    pub fn check_dispatch(&self, topology: &Topology, version: u16) -> Result<(), Refusal> {
        let Command::DeclareQueue(declare) = self else {
            return Ok(());
        };
        let definition = definition_of(&declare.arguments);
        let (Some(key), Some(vhost)) = (definition.keys().next(), topology.vhost(&declare.vhost))
        else {
            return Ok(());
        };
        if declare.is_restored() || topology.queue(&declare.vhost, &declare.name).is_some() {
            return Ok(());
        }
        let checked = match !ClusterFeature::MessageKeys.is_in(version) {
            true => Err(format!(
                "x-{key} {}",
                needs_version(ClusterFeature::MessageKeys, version)
            )),
            false => validate(
                &definition,
                "x-",
                vhost.declared_type(declare) == QueueType::Stream,
            ),
        };
        let queue = Resource::queue(&declare.vhost, &declare.name);
        checked.map_err(|error| Refusal::precondition(format!("invalid arg for {queue}: {error}")))
    }
}

impl Topology {
    /// The settings of a queue. Of several numbers the smallest counts. For a text, the argument
    /// comes first, then the operator policy. An invalid argument from an earlier release has
    /// no effect of its own.
    pub fn dispatch(&self, queue: &QueueInfo) -> Dispatch {
        let Some(vhost) = self
            .vhost(&queue.vhost)
            .filter(|_| queue.kind != QueueType::Stream)
        else {
            return Dispatch::default();
        };
        let arguments = definition_of(&queue.arguments);
        let policies = [
            (queue.operator_policy.as_ref()).and_then(|name| vhost.operator_policies.get(name)),
            (queue.policy.as_ref()).and_then(|name| vhost.policies.get(name)),
        ];
        let values = |key: &'static str| {
            let of_policies = policies.iter().flatten().map(|policy| &policy.definition);
            std::iter::once(&arguments)
                .chain(of_policies)
                .filter_map(move |definition| definition.get(key))
        };
        let word = |key| values(key).find_map(Value::as_str);
        let lowest_rate = |key| values(key).filter_map(rate).reduce(f64::min);
        let message_key = values(MESSAGE_KEY).find_map(MessageKey::parse);
        let has_key = message_key.is_some();
        Dispatch {
            message_key,
            key_concurrency: values(CONCURRENCY)
                .filter_map(concurrency)
                .min()
                .filter(|_| has_key),
            is_fair: has_key && word(ORDER) == Some("fair"),
            delivery_rate: lowest_rate(RATE),
            key_delivery_rate: lowest_rate(KEY_RATE).filter(|_| has_key),
            timeout_action: match word(TIMEOUT_ACTION) {
                Some("cancel") => TimeoutAction::Cancel,
                Some("requeue") => TimeoutAction::Requeue,
                _ => TimeoutAction::Close,
            },
            has_timeout_action: word(TIMEOUT_ACTION).is_some(),
            is_backoff_exponential: word(BACKOFF) == Some("exponential"),
        }
    }
}
