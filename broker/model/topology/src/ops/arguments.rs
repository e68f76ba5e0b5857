//! Validates the `x-` arguments of queues and consumers, with RabbitMQ's error texts, and checks
//! the equivalence of redeclarations.

use leveret_amqp_codec::field_table::compare_args;
use leveret_amqp_codec::{FieldTable, FieldValue};

use crate::model::{Arguments, QueueInfo, QueueType, Resource};
use crate::policy::parse_max_age;
use crate::refusal::Refusal;
use crate::setting::{self, Redeclare, Setting, Subject, Tag, Type};
use crate::term;

/// The check of a consumer's argument; the error is an Erlang term.
type Check = fn(&FieldValue) -> Result<(), String>;

/// Whether a classic or quorum queue supports this argument, or can safely ignore it.
pub fn takes_queue_argument(name: &str) -> bool {
    Setting::of_argument(name.as_bytes())
        .is_some_and(|row| row.types.include(QueueType::Classic) && !row.has(Tag::Remarked))
}

/// Returns the queue type that the arguments request.
///
/// # Errors
/// 406 if `x-queue-type` is not `classic`, `quorum` or `stream`.
pub(crate) fn queue_type(arguments: &Arguments, queue: Resource<'_>) -> Result<QueueType, Refusal> {
    let Some(value) = arguments.get(setting::QUEUE_TYPE.argument) else {
        return Ok(QueueType::Classic);
    };
    let found = match value.as_longstr() {
        None => Err(unacceptable(value)),
        Some(name) => std::str::from_utf8(name)
            .ok()
            .and_then(QueueType::from_name)
            .ok_or_else(|| {
                format!(
                    "\"unsupported queue type '{}'\"",
                    String::from_utf8_lossy(name)
                )
            }),
    };
    found.map_err(|error| invalid(setting::QUEUE_TYPE.argument, queue, &error))
}

/// Checks the arguments of a new queue of type `kind`.
///
/// # Errors
/// 406 with RabbitMQ's text for the first invalid argument.
pub(crate) fn check_queue_arguments(
    arguments: &Arguments,
    kind: QueueType,
    queue: Resource<'_>,
) -> Result<(), Refusal> {
    for row in Setting::arguments() {
        if row.checked.is_some_and(|types| types.include(kind))
            && let Some(value) = arguments.get(row.argument)
        {
            check_value(row, value, arguments)
                .map_err(|error| invalid(row.argument, queue, &error))?;
        }
    }
    let is_misplaced = |row: &Setting| !row.types.include(kind) && row.subject != Subject::Dispatch;
    for (name, _) in arguments.iter() {
        if Setting::of_argument(name.as_bytes()).is_some_and(is_misplaced) {
            let module = kind.module();
            let text = format!("invalid arg '{name}' for {queue} of queue type {module}");
            return Err(Refusal::precondition(text));
        }
    }
    Ok(())
}

/// Compares a queue's arguments with those of a redeclaration of type `kind`.
///
/// # Errors
/// 406 with RabbitMQ's text for the first mismatch.
pub(crate) fn check_equivalent_arguments(
    current: &QueueInfo,
    received: &Arguments,
    kind: QueueType,
) -> Result<(), Refusal> {
    let rules: &[Redeclare] = match (current.kind, kind) {
        (QueueType::Stream, QueueType::Stream) => &[Redeclare::Always],
        (QueueType::Stream, _) | (_, QueueType::Stream)
            if crate::wording::either(false, true)
                && compare_args(&current.arguments, received, setting::QUEUE_TYPE.argument)
                    .is_some() =>
        {
            let [received, own] = [kind, current.kind].map(|kind| format!("'{}'", kind.as_str()));
            return Err(inequivalent(
                setting::QUEUE_TYPE.argument,
                current.resource(),
                &received,
                &own,
            ));
        }
        (QueueType::Stream, _) | (_, QueueType::Stream) => &[Redeclare::OneStream],
        (QueueType::Classic, QueueType::Classic) => &[Redeclare::Always, Redeclare::BothClassic],
        (QueueType::Quorum, QueueType::Quorum) => &[Redeclare::Always, Redeclare::BothQuorum],
        _ => &[Redeclare::Always],
    };
    let rows = rules
        .iter()
        .flat_map(|rule| Setting::arguments().filter(|row| row.redeclare == *rule));
    let names = rows
        .filter(|row| row.types.include(kind))
        .map(|row| row.argument);
    check_equivalent(&current.arguments, received, current.resource(), names)
}

/// Compares the arguments `names` of a queue or exchange with those of a redeclaration.
///
/// # Errors
/// 406 with RabbitMQ's text for the first mismatch.
pub(crate) fn check_equivalent<'a>(
    current: &FieldTable,
    received: &FieldTable,
    resource: Resource<'_>,
    names: impl IntoIterator<Item = &'a str>,
) -> Result<(), Refusal> {
    for name in names {
        if let Some(mismatch) = compare_args(current, received, name) {
            return Err(inequivalent(
                name,
                resource,
                &mismatch.received,
                &mismatch.current,
            ));
        }
    }
    Ok(())
}

/// 406 for a mismatched property or argument. The caller quotes both values.
pub(crate) fn inequivalent(
    name: &str,
    resource: Resource<'_>,
    received: &str,
    current: &str,
) -> Refusal {
    Refusal::precondition(format!(
        "inequivalent arg '{name}' for {resource}: received {received} but current is {current}"
    ))
}

/// Checks the arguments of basic.consume.
///
/// # Errors
/// 406 with RabbitMQ's text for the first invalid argument.
pub fn check_consume_arguments(queue: &QueueInfo, arguments: &FieldTable) -> Result<(), Refusal> {
    check_consumer_of(queue.resource(), queue.kind, arguments)
}

/// Like [`check_consume_arguments`], for a queue that need not exist.
///
/// # Errors
/// 406 with RabbitMQ's text for the first invalid argument.
pub fn check_consumer_of(
    resource: Resource<'_>,
    kind: QueueType,
    arguments: &FieldTable,
) -> Result<(), Refusal> {
    let is_stream = kind == QueueType::Stream;
    let checks: &[(&str, Check)] = if is_stream {
        &[
            ("x-stream-offset", stream_offset),
            ("x-stream-filter", filter_values),
            ("x-consumer-timeout", milliseconds),
        ]
    } else {
        &[
            ("x-priority", |value| number(value).map(drop)),
            ("x-cancel-on-ha-failover", boolean),
            ("x-consumer-timeout", milliseconds),
        ]
    };
    for (name, check) in checks {
        if let Some(value) = arguments.get(name) {
            check(value).map_err(|error| invalid(name, resource, &error))?;
        }
    }
    for name in SELECTOR_ARGUMENTS {
        let selector = arguments.get(name).and_then(FieldValue::as_longstr);
        if selector.is_some_and(|text| !text.trim_ascii().is_empty()) {
            return Err(invalid(name, resource, "selectors are not supported"));
        }
    }
    let misplaced: &[&[u8]] = if is_stream {
        &[b"x-priority", b"x-cancel-on-ha-failover"]
    } else {
        &[b"x-stream-offset", b"x-stream-filter"]
    };
    for (name, _) in arguments {
        if misplaced.contains(&name.as_bytes()) {
            let module = kind.module();
            let text = format!("invalid arg '{name}' for {resource} of queue type {module}");
            return Err(Refusal::precondition(text));
        }
    }
    Ok(())
}

/// The consumer arguments in which the clients of other brokers send a JMS selector.
const SELECTOR_ARGUMENTS: [&str; 2] = ["x-filter-jms-selector", "x-apache-selector"];

/// Accepts a string or an array of strings.
fn filter_values(value: &FieldValue) -> Result<(), String> {
    let values = value.as_array().unwrap_or(std::slice::from_ref(value));
    let other = values.iter().find(|value| value.as_longstr().is_none());
    other.map_or(Ok(()), |value| Err(unacceptable(value)))
}

fn invalid(name: &str, queue: Resource<'_>, error: &str) -> Refusal {
    Refusal::precondition(format!("invalid arg '{name}' for {queue}: {error}"))
}

fn unacceptable(value: &FieldValue) -> String {
    format!("{{unacceptable_type,{}}}", value.type_name())
}

fn number(value: &FieldValue) -> Result<i64, String> {
    let type_name = value.type_name();
    value
        .as_integer()
        .ok_or_else(|| format!("\"expected integer, got {type_name}\""))
}

/// Accepts an integer from 0, or its digits in a string, as STOMP sends it.
fn milliseconds(value: &FieldValue) -> Result<(), String> {
    let text = value.as_text();
    if text.is_some_and(|digits| digits.parse::<u64>().is_ok()) || number(value)? >= 0 {
        return Ok(());
    }
    Err(format!("{{value_negative,{}}}", value.to_term()))
}

fn boolean(value: &FieldValue) -> Result<(), String> {
    value.as_bool().map(drop).ok_or_else(|| unacceptable(value))
}

/// Checks one of the `arguments` of a queue. The error is an Erlang term.
fn check_value(row: &Setting, value: &FieldValue, arguments: &FieldTable) -> Result<(), String> {
    let term = match row.argument_type {
        Type::Boolean => return boolean(value),
        Type::Signed => return number(value).map(drop),
        Type::Range(min, max) => match u64::try_from(number(value)?) {
            Ok(number) if (min..=max).contains(&number) => return Ok(()),
            Ok(0) => row.term.unwrap_or("{value_zero,0}"),
            Ok(number) if number < min => row.term.unwrap_or("{value_too_small,$value}"),
            Ok(_) => row.term.unwrap_or("{value_too_large,$value}"),
            Err(_) => "{value_negative,$value}",
        },
        _ if value.as_longstr().is_none() => return Err(unacceptable(value)),
        _ if row.argument == setting::DEAD_LETTER_ROUTING_KEY.argument
            && !arguments.contains(setting::DEAD_LETTER_EXCHANGE.argument) =>
        {
            "routing_key_but_no_dlx_defined"
        }
        // Any octets are valid, also those that are not UTF-8.
        Type::Text => return Ok(()),
        _ if value.as_text().is_some_and(|text| row.accepts_text(text)) => return Ok(()),
        _ => row.term.unwrap_or("{invalid_value,$value}"),
    };
    Err(term.replace("$value", &value.to_term()))
}

fn stream_offset(value: &FieldValue) -> Result<(), String> {
    let known =
        |name: &str| ["first", "last", "next"].contains(&name) || parse_max_age(name).is_some();
    let is_valid = match value {
        FieldValue::Timestamp(_) => true,
        value => value.as_integer().is_some() || value.as_text().is_some_and(known),
    };
    if is_valid {
        Ok(())
    } else {
        let term = match value.as_longstr() {
            Some(octets) => term::binary(octets),
            None => value.to_term(),
        };
        Err(format!(
            "{{invalid_stream_offset_arg,{{{},{term}}}}}",
            value.type_name()
        ))
    }
}
