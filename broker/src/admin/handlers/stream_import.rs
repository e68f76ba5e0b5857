//! The requests with which `leveret migrate` copies a stream to this broker.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_amqp10_codec::message::Sections;
use leveret_amqp10_codec::{UNKNOWN_FILTER_VALUE, store_verbatim};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_host::sync::WaitMutex;
use leveret_node::{Node, StreamImport};
use leveret_queue::{NewMessage, StreamTracking};
use leveret_stats::StreamTrackingReport;
use leveret_stream_codec::CopiedMessage;
use serde_json::{Value, json};

use super::streams::find;
use super::{Result, arg};

/// A repeated command waits here for the last request of an interrupted one.
static RUNNING: WaitMutex<()> = WaitMutex::new(());

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(exit::UNAVAILABLE, error.to_string())
}

fn reply(value: Value) -> Result {
    Ok(Output::Report {
        text: String::new(),
        value,
    }
    .into())
}

/// Returns the offset at which the copy continues. In a dry run, the stream may not exist yet.
pub fn position(node: &Node, request: &Request) -> Result {
    let (name, _running) = (arg(request, 0)?, RUNNING.lock());
    if node.topology().queue(request.vhost(), name).is_none() {
        return reply(json!({"next": 0}));
    }
    let stream =
        find(node, request, name).map_err(|_| failed("its queue of this name is not a stream"))?;
    let import = StreamImport::open(node.backup(), &stream).map_err(failed)?;
    let obstacle = import.check().err().map(|error| error.to_string());
    reply(json!({"next": import.next_offset(), "obstacle": obstacle}))
}

/// A copied message in the form in which a stream stores it.
struct Converted<'a> {
    exchange: &'a [u8],
    routing_key: &'a [u8],
    properties: Vec<u8>,
    body: Cow<'a, [u8]>,
}

/// A message that came to the source by AMQP has its route and its filter value in annotations.
fn convert<'a>(copied: &CopiedMessage<'a>, stream: &'a str) -> Converted<'a> {
    let annotations = Sections::parse(copied.content)
        .unwrap_or_default()
        .annotations;
    let annotation = |name: &str| {
        let text = annotations.get(name)?.bytes();
        text.filter(|text| text.len() <= usize::from(u8::MAX))
    };
    let filter = copied
        .may_have_filter
        .then(|| annotation("x-stream-filter-value").unwrap_or(UNKNOWN_FILTER_VALUE));
    let mut properties = Vec::new();
    Converted {
        exchange: annotation("x-exchange").unwrap_or_default(),
        routing_key: annotation("x-routing-key").unwrap_or(stream.as_bytes()),
        body: store_verbatim(copied.content, filter, &mut properties),
        properties,
    }
}

/// Appends the messages in `data`. While publishers are blocked, it returns the reason instead.
pub fn write(node: &Node, request: &Request) -> Result {
    let (stream, _running) = (find(node, request, arg(request, 0)?)?, RUNNING.lock());
    if node.alarms().any() || node.backup().is_group_blocked(stream.group) {
        return reply(json!("it has a memory or disk alarm, or no majority"));
    }
    if let Some(reason) = node.backup().vhost_block(&stream) {
        return reply(json!(reason));
    }
    let data = STANDARD
        .decode(request.option("data").unwrap_or_default())
        .map_err(failed)?;
    let copies = CopiedMessage::decode_all(&data).map_err(failed)?;
    let converted = Vec::from_iter(copies.iter().map(|copied| convert(copied, &stream.name)));
    let bodies = Vec::from_iter(converted.iter().map(|stored| [&*stored.body]));
    let (time, mut time_ms) = (node.queue_time(), 0);
    let (now_ms, from_wall_ms) = (time.now_ms(), time.wall_offset_ms().saturating_neg());
    let messages = copies
        .iter()
        .zip(&converted)
        .zip(&bodies)
        .map(|((copied, stored), body)| {
            // The times in a stream must not fall, also for the messages that clients publish next.
            time_ms = copied
                .timestamp_ms
                .saturating_add_signed(from_wall_ms)
                .clamp(time_ms, now_ms);
            let message = NewMessage {
                exchange: stored.exchange,
                routing_key: stored.routing_key,
                properties: &stored.properties,
                body,
                persistent: true,
                expiration_ms: None,
                priority: 0,
                time_ms,
            };
            (copied.offset, message)
        });
    let import = StreamImport::open(node.backup(), &stream).map_err(failed)?;
    import.append(messages).map_err(failed)?;
    reply(Value::Null)
}

/// Takes over the stored offsets and publisher sequences in `data`, and returns remarks on them.
pub fn finish(node: &Node, request: &Request) -> Result {
    let (stream, _running) = (find(node, request, arg(request, 0)?)?, RUNNING.lock());
    let given: StreamTrackingReport =
        serde_json::from_str(request.option("data").unwrap_or_default()).map_err(failed)?;
    let tracking = StreamTracking {
        offsets: given.offsets.into_iter().collect(),
        sequences: given.writers.into_iter().collect(),
    };
    let import = StreamImport::open(node.backup(), &stream).map_err(failed)?;
    reply(import.finish(tracking).map_err(failed)?.into())
}
