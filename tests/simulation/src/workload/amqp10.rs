//! An AMQP 1.0 client with one link. A consumer grants the credit that its prefetch count leaves,
//! so the check of that count covers link credit. A publisher does not wait for credit.

use std::collections::BTreeSet;

use leveret_amqp_codec::method::{
    BasicAck, BasicCancel, BasicConsume, BasicDeliver, BasicNack, BasicQosOk,
};
use leveret_amqp_codec::{BasicProperties, FieldTable, FieldValue, Method, ReplyCode};
use leveret_amqp10_codec::Value::{self, Binary, Bool, Encoded, Null, Symbol, Ubyte, Uint};
use leveret_amqp10_codec::descriptor::*;
use leveret_amqp10_codec::encode::{self, composite};
use leveret_amqp10_codec::{AMQP_HEADER, Frame, SASL_HEADER, begin_frame, end_frame, put_frame};
use leveret_client::amqp::{Closed, Content, Incoming};

use super::connection::Result;
use super::dialect::Dialect;
use super::methods::short;
use super::topology::Address;
use crate::host::START_UNIX_MS;
use crate::kernel;

const FRAME_BYTES: usize = 64 << 10;
/// The incoming window in frames. A large message or a burst exceeds it.
const WINDOW: u32 = 16;

#[derive(Default)]
pub(super) struct Amqp10 {
    /// The consumer has a large window, and never drains its credit.
    is_steady: bool,
    /// A `modified` outcome names a delivery time that is this far away.
    wait_ms: Option<u64>,
    has_confirms: bool,
    published: u32,
    prefetch: u32,
    is_consumer: bool,
    /// A method without a frame awaits its reply.
    owes_reply: bool,
    frames: u32,
    delivery_count: u32,
    /// The ids of the unsettled deliveries. A delivery tag is one higher.
    unsettled: BTreeSet<u32>,
    partial: Vec<u8>,
}

/// The callers read no field of a reply.
fn reply() -> Method {
    BasicQosOk {}.into()
}

fn fields<const N: usize>(list: Value<'_>) -> [Value<'_>; N] {
    list.fields().expect("a list")
}

fn number(value: Value<'_>) -> u32 {
    value.number().expect("a number")
}

fn to_value(value: &FieldValue) -> Value<'_> {
    value
        .as_integer()
        .map(Value::Long)
        .or(value.as_text().map(Value::from))
        .expect("a text or a number")
}

fn to_table(map: Value<'_>) -> impl Iterator<Item = (leveret_amqp_codec::ShortStr, FieldValue)> {
    map.pairs()
        .map(|(key, value)| match key.text().expect("a name") {
            "x-opt-deaths" => (short("x-death"), to_field(value)),
            name => (short(name), to_field(value)),
        })
}

fn to_field(value: Value<'_>) -> FieldValue {
    match value {
        Value::Array(items) => FieldValue::Array(items.map(to_field).collect()),
        Value::Map(_) => FieldValue::Table(to_table(value).collect()),
        _ => value
            .text()
            .map(FieldValue::from)
            .or(value.number().ok().map(FieldValue::Long))
            .unwrap_or_default(),
    }
}

fn encode_message(content: &Content) -> Vec<u8> {
    let given = BasicProperties::decode(&content.properties).expect("valid properties");
    let ttl = given
        .expiration
        .map(|it| it.to_string().parse().unwrap_or(u32::MAX));
    let header = [
        Bool(given.delivery_mode == Some(2)),
        given.priority.map_or(Null, Ubyte),
        ttl.map_or(Null, Uint),
    ];
    let (mut message, headers) = (
        composite(HEADER, &header),
        given.headers.unwrap_or_default(),
    );
    encode::put_descriptor(&mut message, MESSAGE_ANNOTATIONS);
    message.extend(encode::map(
        headers
            .iter()
            .map(|(name, value)| (Symbol(name.as_bytes()), to_value(value))),
    ));
    let id = given
        .message_id
        .as_ref()
        .map_or(Null, |id| Value::Str(id.as_bytes()));
    encode::put_composite(&mut message, PROPERTIES, &[id]);
    encode::put_data_prefix(&mut message, content.body.len());
    message.extend(&content.body);
    message
}

/// Returns the content, and whether the message may have been delivered before.
fn decode_message(mut message: &[u8]) -> (Content, bool) {
    let (mut properties, mut headers, mut body) =
        (BasicProperties::default(), Vec::new(), Vec::new());
    let mut redelivered = true;
    while !message.is_empty() {
        match Value::read_described(&mut message).expect("a section") {
            (HEADER, header) => {
                let [durable, priority, _, first_acquirer] = fields(header);
                properties.delivery_mode = Some(1 + u8::from(durable == Bool(true)));
                properties.priority = priority.number().ok();
                redelivered = first_acquirer != Bool(true);
            }
            (PROPERTIES, list) => properties.message_id = fields::<1>(list)[0].text().map(short),
            (DATA, data) => body.extend(data.bytes().expect("a binary")),
            (_, map) => headers.extend(to_table(map)),
        }
    }
    properties.headers = Some(FieldTable::from(headers));
    (
        Content {
            properties: properties.to_bytes(),
            body,
        },
        redelivered,
    )
}

fn closed(error: Value<'_>) -> Closed {
    let [condition, text] =
        fields(error.described().unwrap_or_default().1).map(|it| it.text().unwrap_or_default());
    match condition {
        "amqp:not-found" => Closed::Refused(ReplyCode::NotFound.code(), text.to_owned()),
        "amqp:not-allowed" => Closed::Refused(ReplyCode::NotAllowed.code(), text.to_owned()),
        _ => Closed::Lost(format!("{condition}: {text}")),
    }
}

impl Amqp10 {
    pub(super) fn new(is_steady: bool, wait_ms: Option<u64>) -> Amqp10 {
        Amqp10 {
            is_steady,
            wait_ms,
            ..Amqp10::default()
        }
    }

    fn window(&self) -> u32 {
        if self.is_steady { 1 << 16 } else { WINDOW }
    }

    fn flow(&self, out: &mut Vec<u8>, link: &[Value<'_>]) {
        put_frame(
            out,
            0,
            FLOW,
            &[&[self.frames, self.window(), 0, 0].map(Uint), link].concat(),
        );
    }

    /// Grants credit, unless the consumer is cancelled.
    fn grant(&self, out: &mut Vec<u8>, drain: bool) {
        if self.prefetch > 0 {
            let credit = self.prefetch.saturating_sub(self.unsettled.len() as u32);
            self.flow(
                out,
                &[
                    Uint(0),
                    Uint(self.delivery_count),
                    Uint(credit),
                    Null,
                    Bool(drain),
                ],
            );
        }
    }

    fn subscribe(&mut self, request: &BasicConsume, out: &mut Vec<u8>) {
        let entry = |argument, name: &'static str| {
            encode::map(
                request
                    .arguments
                    .get(argument)
                    .map(|it| (Symbol(name.as_bytes()), to_value(it))),
            )
        };
        let filter = entry("x-stream-offset", "rabbitmq:stream-offset-spec");
        let properties = entry("x-priority", "rabbitmq:priority");
        let address = format!("/queues/{}", request.queue);
        let source = composite(
            SOURCE,
            &[
                address.as_str().into(),
                Null,
                Null,
                Null,
                Null,
                Null,
                Null,
                Encoded(&filter),
            ],
        );
        let first = [
            "link".into(),
            Uint(0),
            Bool(true),
            Ubyte(request.no_ack.into()),
            Null,
            Encoded(&source),
        ];
        put_frame(
            out,
            0,
            ATTACH,
            &[&first[..], &[Null; 7], &[Encoded(&properties)]].concat(),
        );
        self.is_consumer = true;
        self.grant(out, false);
    }

    fn settle(&mut self, out: &mut Vec<u8>, tag: u64, multiple: bool, outcome: u64) {
        let last = tag as u32 - 1;
        let first = if multiple { 0 } else { last };
        self.unsettled.retain(|id| !(first..=last).contains(id));
        let time = self.wait_ms.map(|wait_ms| {
            let unix_ms = START_UNIX_MS + kernel::now_ms() + wait_ms;
            (
                Symbol(b"x-opt-delivery-time"),
                Value::Timestamp(unix_ms as i64),
            )
        });
        let returned = (Symbol(b"x-opt-returned"), Uint(last));
        let annotations = encode::map([returned].into_iter().chain(time));
        let outcome = match outcome {
            MODIFIED => composite(outcome, &[Bool(true), Null, Encoded(&annotations)]),
            _ => composite(outcome, &[Null]),
        };
        put_frame(
            out,
            0,
            DISPOSITION,
            &[
                Bool(true),
                Uint(first),
                Uint(last),
                Bool(true),
                Encoded(&outcome),
            ],
        );
        self.grant(out, !self.is_steady && tag.is_multiple_of(3));
    }

    fn transfer(
        &mut self,
        frame: &Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Option<(Method, Option<Content>)> {
        let [_, id, _, _, settled, more] = fields(frame.performative);
        self.partial.extend(frame.payload);
        self.frames += 1;
        if self.frames.is_multiple_of(WINDOW / 2) {
            self.flow(out, &[]);
        }
        if more == Bool(true) {
            return None;
        }
        self.delivery_count += 1;
        match settled {
            Bool(true) => self.grant(out, false),
            _ => drop(self.unsettled.insert(number(id))),
        }
        let (content, redelivered) = decode_message(&std::mem::take(&mut self.partial));
        let deliver = BasicDeliver {
            delivery_tag: u64::from(number(id)) + 1,
            redelivered,
            ..Default::default()
        };
        Some((deliver.into(), Some(content)))
    }

    /// Returns the method that a frame other than a transfer stands for.
    fn control(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) -> Result<Option<Method>> {
        Ok(
            match (frame.code.unwrap_or(0), fields::<9>(frame.performative)) {
                (BEGIN, _) | (CLOSE, [Null, ..]) => Some(reply()),
                (ATTACH, [_, _, _, _, _, Encoded(_), ..]) if self.is_consumer => Some(reply()),
                (FLOW, [.., count, _, _, Bool(true)]) => {
                    self.delivery_count = number(count);
                    self.grant(out, false);
                    None
                }
                // The echo of a cancel, after which no delivery may come.
                (FLOW, [.., Uint(0), _, Bool(false)]) if self.prefetch == 0 => Some(reply()),
                // The consumer ignores that a delivery has timed out, and settles it late.
                (DISPOSITION, _) if self.is_consumer => None,
                (DISPOSITION, [_, first, last, _, state, ..]) => {
                    let (delivery_tag, multiple) = (
                        u64::from(number(if last.is_null() { first } else { last })) + 1,
                        true,
                    );
                    match state.composite().map(|(code, list)| (code, fields(list))) {
                        Some((ACCEPTED, _)) => Some(
                            BasicAck {
                                delivery_tag,
                                multiple,
                            }
                            .into(),
                        ),
                        Some((REJECTED, [Null])) => Some(
                            BasicNack {
                                delivery_tag,
                                multiple,
                                requeue: false,
                            }
                            .into(),
                        ),
                        Some((REJECTED, [error])) => return Err(closed(error)),
                        _ => {
                            return Err(Closed::Refused(
                                ReplyCode::NotFound.code(),
                                "a publish was released".into(),
                            ));
                        }
                    }
                }
                (DETACH, [_, _, error, ..]) => match closed(error) {
                    Closed::Lost(text) if text.starts_with("amqp:resource-deleted") => {
                        if self.is_consumer {
                            Some(BasicCancel::default().into())
                        } else {
                            return Err(Closed::Refused(ReplyCode::NotFound.code(), text));
                        }
                    }
                    other => return Err(other),
                },
                (END | CLOSE, [error, ..]) => return Err(closed(error)),
                _ => None,
            },
        )
    }
}

impl Dialect for Amqp10 {
    fn port(&self) -> u16 {
        5672
    }

    fn send(&mut self, method: Method, out: &mut Vec<u8>) {
        match method {
            Method::ConnectionOpen(it) => {
                out.extend(SASL_HEADER);
                put_frame(
                    out,
                    0,
                    SASL_INIT,
                    &[Symbol(b"PLAIN"), Binary(b"\0guest\0guest")],
                );
                out.extend(AMQP_HEADER);
                let host = format!("vhost:{}", it.virtual_host);
                put_frame(
                    out,
                    0,
                    OPEN,
                    &[
                        "workload".into(),
                        host.as_str().into(),
                        Uint(FRAME_BYTES as u32),
                    ],
                );
                put_frame(
                    out,
                    0,
                    BEGIN,
                    &[Null, Uint(0), Uint(self.window()), Uint(u32::MAX)],
                );
            }
            Method::ConnectionClose(_) => put_frame(out, 0, CLOSE, &[]),
            Method::ConfirmSelect(_) => (self.has_confirms, self.owes_reply) = (true, true),
            Method::BasicQos(it) => {
                (self.prefetch, self.owes_reply) = (it.prefetch_count.into(), true)
            }
            Method::BasicConsume(it) => self.subscribe(&it, out),
            Method::BasicCancel(_) => {
                self.prefetch = 0;
                self.flow(
                    out,
                    &[
                        Uint(0),
                        Uint(self.delivery_count),
                        Uint(0),
                        Null,
                        Null,
                        Bool(true),
                    ],
                );
            }
            Method::BasicAck(it) => self.settle(out, it.delivery_tag, it.multiple, ACCEPTED),
            Method::BasicNack(it) => self.settle(
                out,
                it.delivery_tag,
                it.multiple,
                if it.requeue { RELEASED } else { REJECTED },
            ),
            Method::BasicReject(it) => self.settle(
                out,
                it.delivery_tag,
                false,
                if it.requeue { MODIFIED } else { REJECTED },
            ),
            other => panic!("AMQP 1.0 has no {}", other.name()),
        }
    }

    fn publish(&mut self, to: &Address, content: &Content, out: &mut Vec<u8>) {
        if self.published == 0 {
            let address = match to.exchange.as_str() {
                "" => format!("/queues/{}", to.key),
                name => format!("/exchanges/{name}/{}", to.key),
            };
            let target = composite(TARGET, &[address.as_str().into()]);
            put_frame(
                out,
                0,
                ATTACH,
                &[
                    "link".into(),
                    Uint(0),
                    Bool(false),
                    Null,
                    Null,
                    Null,
                    Encoded(&target),
                ],
            );
        }
        let (message, tag) = (encode_message(content), self.published.to_be_bytes());
        let mut parts = message.chunks(FRAME_BYTES);
        while let Some(part) = parts.next() {
            let fields = [
                Uint(0),
                Uint(self.published),
                Binary(&tag),
                Uint(0),
                Bool(!self.has_confirms),
                Bool(parts.len() > 0),
            ];
            let start = begin_frame(out, 0, TRANSFER, &fields);
            out.extend(part);
            end_frame(out, start, 0);
        }
        self.published += 1;
    }

    fn decode(&mut self, input: &mut Vec<u8>, out: &mut Vec<u8>) -> Result<Option<Incoming>> {
        let mut found = std::mem::take(&mut self.owes_reply).then(|| (reply(), None));
        while found.is_none() && input.len() >= AMQP_HEADER.len() {
            let mut size = AMQP_HEADER.len();
            if !input.starts_with(b"AMQP") {
                let Some(frame) = Frame::parse(input, FRAME_BYTES).expect("a valid frame") else {
                    break;
                };
                size = frame.size;
                found = match frame.code {
                    Some(TRANSFER) => self.transfer(&frame, out),
                    _ => self.control(&frame, out)?.map(|method| (method, None)),
                };
            }
            input.drain(..size);
        }
        Ok(found.map(|(method, content)| Incoming {
            channel: 1,
            method,
            content,
        }))
    }
}
