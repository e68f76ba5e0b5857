//! The arguments and policy keys that decide when a queue hands out a message: message keys, rates,
//! the action at a consumer timeout, and the backoff of retries.

use std::fmt;

use leveret_amqp_codec::FieldValue;
use serde_json::{Map, Value};

use crate::command::{Command, DeclareQueue};
use crate::model::{Arguments, QueueInfo, QueueType, Resource};
use crate::ops::arguments::inequivalent;
use crate::refusal::Refusal;
use crate::setting::{self, Setting, Subject, Type};
use crate::state::Topology;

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
    /// The forms that [`MessageKey::parse`] takes.
    pub(crate) const FORMS: &[&str] = &[
        "routing-key",
        "header:NAME",
        "correlation-id",
        "user-id",
        "app-id",
        "group-id",
    ];

    pub(crate) fn parse(text: &str) -> Option<MessageKey> {
        Some(match text {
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

fn rate(value: &Value) -> Option<f64> {
    value.as_f64().filter(|_| Type::Rate.accepts(value))
}

/// The arguments of this module, in the form of a policy's definition. A number may be given as
/// text, because STOMP has no other type, and pika cannot encode a float.
fn definition_of(arguments: &Arguments) -> Map<String, Value> {
    let known = arguments.iter().filter_map(|(name, value)| {
        let row = Subject::Dispatch
            .rows()
            .find(|row| row.argument.as_bytes() == name.as_bytes())?;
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
        Some((row.key.to_owned(), value))
    });
    known.collect()
}

/// Checks this module's keys in a definition. An error names them with `prefix`.
pub(crate) fn validate(
    definition: &Map<String, Value>,
    prefix: &str,
    is_stream: bool,
) -> Result<(), String> {
    let message_key = setting::MESSAGE_KEY.key;
    for (row, value) in Setting::in_policy(definition) {
        if row.subject != Subject::Dispatch {
            continue;
        }
        let key = row.key;
        if is_stream && !row.types.include(QueueType::Stream) {
            return Err(format!(
                "{prefix}{key} does not work on a stream; use a classic or quorum queue"
            ));
        }
        if !row.key_type.accepts(value) {
            let expected = row.key_type.describe("");
            return Err(format!("{prefix}{key} must be {expected}, got {value}"));
        }
        let needs_key = key == setting::KEY_CONCURRENCY.key
            || key == setting::KEY_DELIVERY_RATE.key
            || value == "fair";
        if needs_key && !definition.contains_key(message_key) {
            return Err(format!(
                "{prefix}{key} needs {prefix}{message_key}, which says where a message's key is"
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
    /// 406 for an invalid argument.
    pub fn check_dispatch(&self, topology: &Topology) -> Result<(), Refusal> {
        let Command::DeclareQueue(declare) = self else {
            return Ok(());
        };
        let definition = definition_of(&declare.arguments);
        let Some(vhost) = topology
            .vhost(&declare.vhost)
            .filter(|_| !definition.is_empty())
        else {
            return Ok(());
        };
        if declare.is_restored() || topology.queue(&declare.vhost, &declare.name).is_some() {
            return Ok(());
        }
        let is_stream = vhost.declared_type(declare) == QueueType::Stream;
        let checked = validate(&definition, "x-", is_stream);
        let queue = Resource::queue(&declare.vhost, &declare.name);
        checked.map_err(|error| Refusal::precondition(format!("invalid arg for {queue}: {error}")))
    }
}

impl Topology {
    /// The settings of a queue. An invalid argument from an earlier release has no effect of its
    /// own.
    pub fn dispatch(&self, queue: &QueueInfo) -> Dispatch {
        let Some(vhost) = self
            .vhost(&queue.vhost)
            .filter(|_| queue.kind != QueueType::Stream)
        else {
            return Dispatch::default();
        };
        let arguments = definition_of(&queue.arguments);
        let policies = vhost.policies_of_queue(queue);
        let valid = |row: &Setting| {
            let argument = arguments.get(row.key);
            argument.filter(|value| row.argument_type.accepts(value))
        };
        let number = |row: &Setting| {
            let policy = policies.get(row).and_then(Value::as_f64);
            row.merge(valid(row).and_then(Value::as_f64), policy)
        };
        // Unlike an invalid number, an invalid word hides the policies' word.
        let word = |row: &Setting| {
            let argument = arguments.get(row.key).and_then(Value::as_str);
            row.merge(argument, policies.text(row))
        };
        let row = setting::MESSAGE_KEY;
        let message_key = row.merge(valid(row).and_then(Value::as_str), policies.text(row));
        let has_key = message_key.is_some();
        Dispatch {
            message_key: message_key.and_then(MessageKey::parse),
            // The row's range makes the cast exact.
            key_concurrency: number(setting::KEY_CONCURRENCY)
                .filter(|_| has_key)
                .map(|count| count as u32),
            is_fair: has_key && word(setting::KEY_ORDER) == Some("fair"),
            delivery_rate: number(setting::DELIVERY_RATE),
            key_delivery_rate: number(setting::KEY_DELIVERY_RATE).filter(|_| has_key),
            timeout_action: match word(setting::CONSUMER_TIMEOUT_ACTION) {
                Some("cancel") => TimeoutAction::Cancel,
                Some("requeue") => TimeoutAction::Requeue,
                _ => TimeoutAction::Close,
            },
            has_timeout_action: word(setting::CONSUMER_TIMEOUT_ACTION).is_some(),
            is_backoff_exponential: word(setting::DELAYED_RETRY_BACKOFF) == Some("exponential"),
        }
    }
}
