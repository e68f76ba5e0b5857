//! Reads the calls that use `reply_to` and `correlation_id`, with Celery's additions.

use leveret_amqp_codec::{FieldValue, PropertiesRef};

use super::{Reading, Request, Status, celery, reply_key, text_header, timeout_us};

/// Returns `None` if the message has no `correlation_id`.
pub(super) fn read<'a>(
    properties: &PropertiesRef<'a>,
    routing_key: &[u8],
    body: &[u8],
) -> Option<Reading<'a>> {
    let id = properties.correlation_id()?.into();
    // Some services copy all properties of a request into its reply.
    let is_other_address =
        |address: &&[u8]| !address.is_empty() && reply_key(address) != reply_key(routing_key);
    let reply_to = properties.reply_to().filter(is_other_address);
    let task = text_header(properties, b"task");
    let Some(reply_to) = reply_to else {
        let status = celery::status(body).unwrap_or(Status::Done);
        return Some(Reading::Reply { id, status });
    };
    let method = task
        .or_else(|| properties.kind())
        .unwrap_or_default()
        .into();
    if task.is_some() && ignores_result(properties) {
        return Some(Reading::Cast { method });
    }
    // Celery's `expires` sets the expiration too, but limits only the start of the task.
    let has_timeout = task.is_none() || text_header(properties, b"expires").is_none();
    Some(Reading::Request(Request {
        id,
        reply_to: reply_to.into(),
        method,
        timeout_us: timeout_us(properties).filter(|_| has_timeout),
        has_unique_id: task.is_some(),
        may_reply_elsewhere: task.is_some(),
        is_retry: task.is_some() && is_retry(properties),
        ..Request::default()
    }))
}

fn ignores_result(properties: &PropertiesRef<'_>) -> bool {
    let header = properties
        .headers()
        .and_then(|headers| headers.get(b"ignore_result"));
    header.is_some_and(|header| matches!(header.value(), Ok(FieldValue::Bool(true))))
}

fn is_retry(properties: &PropertiesRef<'_>) -> bool {
    let header = properties
        .headers()
        .and_then(|headers| headers.get(b"retries"));
    header.and_then(|header| header.value().ok()?.as_integer()) > Some(0)
}
