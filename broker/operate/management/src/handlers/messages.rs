//! Publishing a message and fetching some.

use std::sync::Arc;

use leveret_amqp_codec::method::{
    BasicAck, BasicGet, BasicNack, BasicPublish, BasicReject, ConfirmSelect, Method,
};
use leveret_amqp_codec::{BasicProperties, ShortStr};
use leveret_topology::{Permission, Resource};
use serde_json::{Value, json};

use super::amqp::{refused_in_full, short};
use super::message_fates::{DuplicateWatch, Settlement, plan_get};
use crate::amqp::{Channel, Closed, Content};
use crate::call::Call;
use crate::json;
use crate::reply::{Failure, Reply, Result};
use crate::waiting::{Peek, Shown};

/// Limits on the messages and body bytes that one request fetches.
const COUNT_MAX: i64 = 10_000;
const BYTES_MAX: usize = 128 << 20;
/// Limit on the messages of one peek, which blocks their queue.
const PEEKED_MAX: u64 = 1_000;

pub fn publish(call: &Call) -> Result {
    let topology = call.topology();
    let exists = topology.vhost(call.vhost()).is_some();
    drop(topology);
    if !exists {
        return Err(Failure::not_found("vhost_not_found"));
    }
    let body = call.json()?;
    let given = json::fields(
        &body,
        ["routing_key", "properties", "payload", "payload_encoding"],
    )?;
    let [key, properties, payload, encoding] = given;
    let payload = payload
        .as_str()
        .ok_or_else(|| Failure::bad_request("payload_not_string"))?;
    let payload = json::payload(payload, json::text(encoding, "payload_encoding")?)?;
    let properties = json::properties(properties)?;
    let publish = BasicPublish {
        exchange: short(call.exchange("exchange"))?,
        routing_key: short(json::text(key, "routing_key")?)?,
        mandatory: true,
        ..Default::default()
    };
    if let Some(reason) = call.api.messages.vhost_blocked_reason(call.vhost()) {
        return Err(Failure::new(429, "publishers_blocked", reason));
    }
    let key = publish.routing_key.as_bytes();
    let watch = call
        .is_set("report")
        .then(|| DuplicateWatch::start(call, key, &properties));
    let routed = call.channel(async |channel| {
        let routed = confirmed(channel, publish, &properties, &payload).await;
        routed.map_err(|closed| match closed {
            // As in RabbitMQ, a missing write permission also gives 400.
            Closed::ByServer(code, text) => Failure::bad_request(format!("{code} {text}")),
            lost => refused_in_full(lost),
        })
    })?;
    match routed {
        Some(routed) => Ok(Reply::Json(match watch.flatten() {
            Some(watch) => json!({"routed": routed, "duplicates": watch.finish(call)}),
            None => json!({"routed": routed}),
        })),
        None => Err(Failure::bad_request(
            "rejected Unable to publish message. Check queue limits.",
        )),
    }
}

/// Whether a message was routed; `None` if a queue refused it.
async fn confirmed(
    channel: &mut Channel,
    publish: BasicPublish,
    properties: &BasicProperties,
    payload: &[u8],
) -> Result<Option<bool>, Closed> {
    channel.call(ConfirmSelect::default()).await?;
    channel.publish(publish, properties, payload).await?;
    let mut routed = true;
    loop {
        match channel.next(1).await?.0 {
            Method::BasicReturn(_) => routed = false,
            Method::BasicAck(_) => return Ok(Some(routed)),
            Method::BasicNack(_) => return Ok(None),
            _ => {}
        }
    }
}

/// How fetched messages are settled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AckMode {
    AckRequeueTrue,
    AckRequeueFalse,
    RejectRequeueTrue,
    RejectRequeueFalse,
}

fn ack_mode(text: &str) -> Result<AckMode> {
    match text {
        "ack_requeue_true" => Ok(AckMode::AckRequeueTrue),
        "ack_requeue_false" => Ok(AckMode::AckRequeueFalse),
        "reject_requeue_true" => Ok(AckMode::RejectRequeueTrue),
        "reject_requeue_false" => Ok(AckMode::RejectRequeueFalse),
        other => Err(Failure::bad_request(json!(["unknown_ackmode", other]))),
    }
}

/// Whether UTF-8 bodies are returned as text rather than base64.
fn is_auto(encoding: &str) -> Result<bool> {
    match encoding {
        "auto" => Ok(true),
        "base64" => Ok(false),
        _ => Err(Failure::bad_request(
            "Unsupported encoding. Please use auto or base64.",
        )),
    }
}

pub fn get(call: &Call) -> Result {
    let body = call.json()?;
    let [mode, count, encoding] = json::fields(&body, ["ackmode", "count", "encoding"])?;
    let mode = ack_mode(json::text(mode, "ackmode")?)?;
    let count = json::integer(count)?;
    let auto = is_auto(json::text(encoding, "encoding")?)?;
    let truncate = match body.get("truncate") {
        None | Some(Value::Null) => usize::MAX,
        Some(value) => usize::try_from(json::integer(value)?).unwrap_or(0),
    };
    if !(0..=COUNT_MAX).contains(&count) {
        return Err(Failure::bad_request(json!(["count_out_of_range", count])));
    }
    let no_ack = {
        let topology = call.topology();
        if topology.vhost(call.vhost()).is_none() {
            return Err(Failure::not_found("vhost_not_found"));
        }
        let Some(queue) = topology.queue(call.vhost(), call.param("queue")) else {
            return Err(Failure::not_found("queue_not_found"));
        };
        // With `key-concurrency`, the request holds the keys of its messages until it ends.
        mode == AckMode::AckRequeueFalse && topology.dispatch(queue).key_concurrency.is_none()
    };
    if let Some(rehearsal) = &call.rehearsal {
        let settlement = match mode {
            AckMode::AckRequeueFalse => Settlement::Ack,
            AckMode::RejectRequeueFalse => Settlement::Reject,
            AckMode::AckRequeueTrue | AckMode::RejectRequeueTrue => Settlement::Requeue,
        };
        return plan_get(call, &**rehearsal, settlement, count as u64);
    }
    let queue = short(call.param("queue"))?;
    let messages = call.channel(async |channel| {
        let fetched = fetch(channel, queue, mode, no_ack, count as usize).await;
        fetched.map_err(refused_in_full)
    })?;
    let value = |(method, content): &(Method, Content)| message(method, content, auto, truncate);
    Ok(Reply::Json(messages.iter().map(value).collect()))
}

async fn fetch(
    channel: &mut Channel,
    queue: ShortStr,
    mode: AckMode,
    no_ack: bool,
    count: usize,
) -> Result<Vec<(Method, Content)>, Closed> {
    let get = BasicGet {
        queue,
        no_ack,
        ..Default::default()
    };
    let mut messages = Vec::new();
    let mut bytes = 0;
    while messages.len() < count && bytes < BYTES_MAX {
        match channel.call(get.clone()).await? {
            (method @ Method::BasicGetOk(_), Some(content)) => {
                bytes += content.body.len();
                messages.push((method, content));
            }
            _ => break,
        }
    }
    // Settle only after the last fetch, or requeued messages would be fetched again.
    for (method, _) in &messages {
        let Method::BasicGetOk(got) = method else {
            continue;
        };
        let delivery_tag = got.delivery_tag;
        match mode {
            AckMode::AckRequeueFalse if no_ack => {}
            AckMode::AckRequeueFalse => {
                let ack = BasicAck {
                    delivery_tag,
                    multiple: false,
                };
                channel.send(ack).await?;
            }
            AckMode::AckRequeueTrue => {
                let nack = BasicNack {
                    delivery_tag,
                    multiple: false,
                    requeue: true,
                };
                channel.send(nack).await?;
            }
            AckMode::RejectRequeueTrue | AckMode::RejectRequeueFalse => {
                let reject = BasicReject {
                    delivery_tag,
                    requeue: mode == AckMode::RejectRequeueTrue,
                };
                channel.send(reject).await?;
            }
        }
    }
    Ok(messages)
}

fn message(method: &Method, content: &Content, auto: bool, truncate: usize) -> Value {
    let Method::BasicGetOk(got) = method else {
        return Value::Null;
    };
    let shown = Shown {
        exchange: got.exchange.as_bytes(),
        routing_key: got.routing_key.as_bytes(),
        properties: &content.properties,
        body: &content.body,
        redelivered: got.redelivered,
        remaining: u64::from(got.message_count),
    };
    shown.value(truncate, auto)
}

/// A numeric query parameter, or `default` if it is absent.
pub(super) fn number(call: &Call, name: &str, default: u64, least: u64) -> Result<u64> {
    let Some(text) = call.query(name) else {
        return Ok(default);
    };
    let number = text.parse().ok().filter(|number| *number >= least);
    number.ok_or_else(|| Failure::bad_request(json!(["bad_number", name, text])))
}

/// Reads ready messages without changing them. This Leveret extension requires read permission.
pub fn peek(call: &Call) -> Result {
    let peek = Peek {
        skip: number(call, "position", 1, 1)? - 1,
        count: number(call, "count", 1, 0)?.min(PEEKED_MAX) as usize,
        truncate: usize::try_from(number(call, "truncate", u64::MAX, 0)?).unwrap_or(usize::MAX),
        auto: is_auto(call.query("encoding").unwrap_or("auto"))?,
    };
    let queue = {
        let topology = call.topology();
        if topology.vhost(call.vhost()).is_none() {
            return Err(Failure::not_found("vhost_not_found"));
        }
        let queue = topology.queue(call.vhost(), call.param("queue"));
        let queue = queue.ok_or_else(|| Failure::not_found("queue_not_found"))?;
        let actor = call.caller.actor();
        let resource = Resource::queue(call.vhost(), &queue.name);
        topology
            .check_permission(&actor, resource, Permission::Read)
            .map_err(|refusal| Failure::not_authorised(refusal.text))?;
        Arc::clone(queue)
    };
    match call.api.messages.peek(&queue, &peek) {
        Some(messages) => Ok(Reply::Json(Value::Array(messages))),
        None => Err(Failure::new(
            503,
            "service_unavailable",
            "the queue has no leader",
        )),
    }
}
