//! Reads oslo.messaging's envelope, `{"oslo.version": "2.0", "oslo.message": "JSON"}`.

use leveret_amqp_codec::PropertiesRef;
use memchr::memmem;

use super::json::{Object, Value};
use super::{Depth, Field, Reading, Request, Status, error_class, timeout_us};
use crate::SECOND;

/// Returns `None` if the body starts like an envelope and cannot be read.
pub(super) fn read<'a>(
    body: &'a [u8],
    properties: &PropertiesRef<'_>,
    depth: Depth,
) -> Option<Reading<'a>> {
    let members = body
        .trim_ascii_start()
        .strip_prefix(b"{")
        .unwrap_or_default();
    if !members.trim_ascii_start().starts_with(b"\"oslo.") {
        return Some(Reading::Unrelated);
    }
    let message = Object::open(body, 0)?
        .seek(b"oslo.message")?
        .enter_string()?;
    skip_payload(message, properties, depth)
        .or_else(|| read_members(message, None, properties, depth))
}

/// Reads a call or a reply whose members are in oslo.messaging's own order. A substring search
/// passes its arguments or its result much faster than the scanner. Returns `None` in any doubt.
fn skip_payload<'a>(
    mut message: Object<'a>,
    properties: &PropertiesRef<'_>,
    depth: Depth,
) -> Option<Reading<'a>> {
    const ID: &[u8] = br#"\"_msg_id\""#;
    match message.name()?? {
        b"method" => {
            let method = message.value()?;
            // Every other member of interest starts with an underscore.
            let tail = message.skip(memmem::find(message.rest(), br#"\"_"#)?)?;
            let is_only_id = memmem::find(tail.rest().strip_prefix(ID)?, ID).is_none();
            is_only_id.then(|| read_members(tail, message.text(method), properties, depth))?
        }
        b"result" => {
            let tail = message.skip(memmem::rfind(message.rest(), br#"\"failure\""#)?)?;
            let reading = read_members(tail, None, properties, Depth::Full)?;
            // A reply whose `ending` was skipped looks like a heartbeat.
            let is_last =
                matches!(&reading, Reading::Reply { status, .. } if *status != Status::Heartbeat);
            is_last.then_some(reading)
        }
        _ => None,
    }
}

fn read_members<'a>(
    mut message: Object<'a>,
    mut method: Option<Field<'a>>,
    properties: &PropertiesRef<'_>,
    depth: Depth,
) -> Option<Reading<'a>> {
    let (mut id, mut reply_to, mut request_id) = (None, None, None);
    let (mut heartbeat_timeout_us, mut failure, mut is_ending) = (None, None, false);
    while depth == Depth::Full || id.is_none() || reply_to.is_none() {
        let Some(name) = message.name()? else {
            // Only the outermost object ends where the envelope's string does.
            message.rest().strip_prefix(b"\"")?;
            break;
        };
        let value = message.value()?;
        match name {
            b"_msg_id" if id.is_none() => id = message.text(value),
            b"_reply_q" if reply_to.is_none() => reply_to = message.text(value),
            b"method" => method = message.text(value),
            b"_context_request_id" => request_id = message.text(value),
            b"_timeout" => heartbeat_timeout_us = seconds_in_us(value),
            b"failure" => failure = failed(value),
            b"ending" => is_ending = matches!(value, Value::Other(b"true")),
            // Only a notification has this member.
            b"event_type" => return Some(Reading::Unrelated),
            _ => {}
        }
    }
    Some(match (id, reply_to, method) {
        (Some(id), Some(reply_to), method) => Reading::Request(Request {
            id,
            reply_to,
            method: method.unwrap_or_default(),
            request_id,
            timeout_us: timeout_us(properties),
            heartbeat_timeout_us,
            has_unique_id: true,
            may_reply_elsewhere: false,
            is_retry: false,
        }),
        (None, _, Some(method)) => Reading::Cast { method },
        (Some(id), None, None) => {
            let status = failure.unwrap_or(if is_ending {
                Status::Done
            } else {
                Status::Heartbeat
            });
            Reading::Reply { id, status }
        }
        _ => return None,
    })
}

fn seconds_in_us(value: Value<'_>) -> Option<u64> {
    let Value::Other(number) = value else {
        return None;
    };
    let seconds: f64 = std::str::from_utf8(number).ok()?.parse().ok()?;
    (seconds > 0.0).then_some((seconds * SECOND as f64) as u64)
}

fn failed(failure: Value<'_>) -> Option<Status> {
    let exception = match failure {
        Value::Other(b"null" | b"false") | Value::Text(b"") => return None,
        Value::Other(source) => Object::open(source, 1),
        Value::Text(content) => Object::open(content, 2),
    };
    Some(Status::Failed(error_class(exception, b"class")))
}
