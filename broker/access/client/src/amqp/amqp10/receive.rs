//! The receiving end of a link: credit, transfers, and their settlement.

use std::collections::BTreeMap;

use leveret_amqp_codec::method::BasicDeliver;
use leveret_amqp_codec::properties::PropertiesEdit;
use leveret_amqp_codec::{FieldTable, FieldValue, PropertiesRef, ShortStr};
use leveret_amqp10_codec::Value::{self, Bool, Encoded, Symbol, Uint};
use leveret_amqp10_codec::descriptor::{ACCEPTED, DISPOSITION, RELEASED};
use leveret_amqp10_codec::message::{Sections, inbound};
use leveret_amqp10_codec::{Frame, Malformed, encode, put_frame};

use super::{Connection, State};
use crate::amqp::STREAM_OFFSET;
use crate::amqp::{Closed, Content, MESSAGE_BYTES_MAX};

/// The window of a consumer without a prefetch count.
const WINDOW_DEFAULT: u32 = 1000;

#[derive(Default)]
pub(super) struct Receiver {
    prefetch: Option<u32>,
    /// The limit on credit plus unsettled deliveries.
    window: u32,
    /// The offset at which a stream is resumed.
    offset: Option<i64>,
    /// Without an offset, the time in seconds at which a stream is resumed.
    since_s: Option<u64>,
    /// The peer has offered the filters that only a stream has.
    is_stream: bool,
    delivery_count: u32,
    credit: u32,
    last_tag: u64,
    /// The delivery id of each unsettled delivery, by its tag.
    unsettled: BTreeMap<u64, u32>,
    /// The delivery whose last frame has not arrived: its id unless it is settled, its message
    /// format, and its bytes.
    partial: Option<(Option<u32>, u32, Vec<u8>)>,
}

impl Receiver {
    pub fn set_prefetch(&mut self, count: u16) {
        self.prefetch = (count > 0).then_some(count.into());
    }

    /// Takes the offset from a consumer's arguments. Only a number shows that the source is a
    /// stream; other sources may refuse the filter.
    pub fn start_at(&mut self, arguments: &FieldTable) {
        (self.offset, self.since_s) = match arguments.get(STREAM_OFFSET) {
            Some(FieldValue::Timestamp(since_s)) => (None, Some(*since_s)),
            offset => (offset.and_then(FieldValue::as_integer), None),
        };
    }

    /// Notes the capabilities in the peer's attach. Returns whether the link must attach again,
    /// because its source is a stream and the filter lacked the time.
    pub fn lacked_filter(&mut self, offered: Value<'_>) -> bool {
        let is_filter = |it: Value<'_>| it.text().is_some_and(|it| it.starts_with("AMQP_FILTEX_"));
        let is_stream = match offered {
            Value::Array(mut all) => all.any(is_filter),
            one => is_filter(one),
        };
        let was_known = std::mem::replace(&mut self.is_stream, is_stream);
        is_stream && !was_known && self.since_s.is_some()
    }

    /// The encoded filter set of the source.
    pub fn filter(&self) -> Option<Vec<u8>> {
        let name = Symbol(b"rabbitmq:stream-offset-spec");
        let start = match self.since_s.filter(|_| self.is_stream) {
            Some(since_s) => Value::Timestamp(since_s.saturating_mul(1000).try_into().ok()?),
            None => Value::Long(self.offset?),
        };
        let mut described = vec![0];
        encode::put(&mut described, name);
        encode::put(&mut described, start);
        Some(encode::map([(name, Encoded(&described))]))
    }

    pub fn attached(&mut self, delivery_count: u32) {
        self.window = self.prefetch.unwrap_or(WINDOW_DEFAULT);
        (self.delivery_count, self.credit, self.partial) = (delivery_count, 0, None);
        self.unsettled.clear();
    }
}

/// Converts a message to a delivery, with its exchange and routing key if it names them.
fn delivery(message: &[u8]) -> Result<(BasicDeliver, Content), Malformed> {
    let (sections, mut properties) = (Sections::parse(message)?, Vec::new());
    let body = inbound::convert(&sections, true, &mut properties)?.into_owned();
    let annotation = |name: &str| sections.annotations.get(name);
    if let Some(offset) = annotation(STREAM_OFFSET).and_then(|it| it.number::<i64>().ok())
        && let Ok(mut headers) = PropertiesRef::new(&properties).decode_headers()
    {
        headers.insert(STREAM_OFFSET, offset);
        properties = PropertiesEdit::new(&properties)
            .headers(&headers)
            .to_bytes();
    }
    let [_, _, _, subject] = sections.properties.fields()?;
    let short = |value: Value<'_>| ShortStr::truncated(value.bytes().unwrap_or_default());
    let method = BasicDeliver {
        exchange: short(annotation("x-exchange").unwrap_or_default()),
        routing_key: short(annotation("x-routing-key").unwrap_or(subject)),
        ..Default::default()
    };
    Ok((method, Content { properties, body }))
}

impl Connection {
    pub(super) fn grant(&self, out: &mut Vec<u8>) {
        let link = [0, self.receiver.delivery_count, self.receiver.credit];
        self.put_flow(&link.map(Uint), out);
    }

    /// Grants credit for the free part of the window, once that at least doubles the credit.
    pub(super) fn renew_credit(&mut self, out: &mut Vec<u8>) {
        let receiver = &mut self.receiver;
        let unsettled = u32::try_from(receiver.unsettled.len()).unwrap_or(u32::MAX);
        let free = receiver.window.saturating_sub(unsettled);
        if self.state == State::Attached && free > 0 && free / 2 >= receiver.credit {
            receiver.credit = free;
            self.grant(out);
        }
    }

    /// Adds the prefetch window of a further consumer, which replaces the earlier one.
    pub(super) fn add_window(&mut self, out: &mut Vec<u8>) {
        let receiver = &mut self.receiver;
        let unsettled = u32::try_from(receiver.unsettled.len()).unwrap_or(u32::MAX);
        receiver.window = unsettled.saturating_add(receiver.prefetch.unwrap_or(WINDOW_DEFAULT));
        self.renew_credit(out);
    }

    pub(super) fn transfer(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) -> Result<(), Closed> {
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        if self.state != State::Attached || !self.receives {
            return Ok(());
        }
        let [_, id, _, format, settled, more, _, _, _, aborted] = frame.performative.fields()?;
        let receiver = &mut self.receiver;
        let (id, format, mut message) = match receiver.partial.take() {
            Some(partial) => partial,
            None => (Some(id.number()?), format.number_or(0)?, Vec::new()),
        };
        let (is_settled, is_aborted) = (settled.flag()?, aborted.flag()?);
        let id = id.filter(|_| !is_settled);
        message.extend_from_slice(frame.payload);
        let unmovable = |why: &str| Closed::Lost(format!("a message cannot be moved: {why}"));
        if message.len() as u64 > MESSAGE_BYTES_MAX {
            return Err(unmovable("it is larger than 512 MiB"));
        } else if more.flag()? && !is_aborted {
            receiver.partial = Some((id, format, message));
            return Ok(());
        }
        receiver.delivery_count = receiver.delivery_count.wrapping_add(1);
        receiver.credit = receiver.credit.saturating_sub(1);
        let converted = match format {
            _ if is_aborted => None,
            0 => Some(delivery(&message)),
            _ => Some(Err(Malformed("its message format is not 0"))),
        };
        match converted {
            None => {}
            Some(Ok((mut method, content))) => {
                receiver.last_tag += 1;
                method.delivery_tag = receiver.last_tag;
                let unsettled = id.map(|id| (method.delivery_tag, id));
                receiver.unsettled.extend(unsettled);
                self.emit(method, Some(content));
            }
            // A stream's stored offset would pass the message, so only a queue can keep it.
            Some(Err(why)) if id.is_some() && !receiver.is_stream => tracing::warn!(
                vhost = self.shovel.as_ref().map(|(vhost, _)| vhost.as_str()),
                name = self.shovel.as_ref().map(|(_, name)| name.as_str()),
                address = ?self.address,
                reason = why.0,
                "a shovel cannot convert an AMQP 1.0 message. The message stays unsettled at the \
                 source, and later messages pass it"
            ),
            Some(Err(why)) => return Err(unmovable(why.0)),
        }
        self.renew_credit(out);
        Ok(())
    }

    /// Accepts one delivery, or with `multiple` all up to it.
    pub(super) fn accept(&mut self, tag: u64, multiple: bool, out: &mut Vec<u8>) {
        self.settle(if multiple { 0 } else { tag }..=tag, ACCEPTED, out);
    }

    pub(super) fn release(&mut self, tag: u64, out: &mut Vec<u8>) {
        self.settle(tag..=tag, RELEASED, out);
    }

    /// Sends one disposition for each run of delivery ids.
    fn settle(&mut self, tags: std::ops::RangeInclusive<u64>, outcome: u64, out: &mut Vec<u8>) {
        let (unsettled, mut ids) = (&mut self.receiver.unsettled, Vec::new());
        while let Some((&tag, &id)) = unsettled.range(tags.clone()).next() {
            unsettled.remove(&tag);
            ids.push(id);
        }
        let outcome = encode::composite(outcome, &[]);
        for run in ids.chunk_by(|a, b| a.checked_add(1) == Some(*b)) {
            let [first, last] = [run[0], run[run.len() - 1]].map(Uint);
            let fields = [Bool(true), first, last, Bool(true), Encoded(&outcome)];
            put_frame(out, 0, DISPOSITION, &fields);
        }
        self.renew_credit(out);
    }
}
