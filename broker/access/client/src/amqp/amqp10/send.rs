//! The sending end of a link: transfers within the peer's credit and window, and their outcomes.

use std::collections::VecDeque;

use leveret_amqp_codec::ReplyCode;
use leveret_amqp_codec::method::{BasicAck, BasicNack, BasicPublish};
use leveret_amqp10_codec::Value::{self, Binary, Bool, Uint};
use leveret_amqp10_codec::descriptor::{
    ACCEPTED, DISPOSITION, RECEIVED, REJECTED, RELEASED, TRANSFER,
};
use leveret_amqp10_codec::message::outbound;
use leveret_amqp10_codec::{begin_frame, end_frame, put_frame};

use super::{Connection, State, describe};
use crate::amqp::Closed;

/// An upper bound on the bytes of a transfer frame before its payload.
const TRANSFER_BYTES_MAX: usize = 48;

#[derive(Default)]
pub(super) struct Sender {
    /// The encoded messages that are not completely in the output.
    waiting: VecDeque<Vec<u8>>,
    pub waiting_bytes: usize,
    /// The bytes of the first of them that are.
    sent: usize,
    /// The size of the largest message that the peer accepts; 0 means any.
    pub size_max: u64,
    /// The transfers that the peer's session accepts.
    pub window: u32,
    pub next_outgoing_id: u32,
    pub delivery_count: u32,
    pub credit: u32,
    next_delivery_id: u32,
    /// The messages that were begun since the attach, which is the last one's confirm number.
    begun: u64,
    /// The delivery id and confirm number of each message without an outcome, in order.
    unsettled: VecDeque<(u32, u64)>,
}

/// What is left of a window or credit that the peer `granted` when it had `seen` so many of the
/// frames or deliveries that this side has `sent`.
fn remaining(granted: u32, seen: u32, sent: u32) -> u32 {
    granted.saturating_add_signed(seen.wrapping_sub(sent).cast_signed())
}

/// Whether the peer will always refuse the message that has caused this error.
pub(super) fn is_about_the_message(condition: &str) -> bool {
    matches!(
        condition,
        "amqp:decode-error"
            | "amqp:invalid-field"
            | "amqp:link:message-size-exceeded"
            | "amqp:precondition-failed"
            | "amqp:unauthorized-access"
    )
}

impl Sender {
    pub fn set_window(&mut self, granted: u32, seen: u32) {
        self.window = remaining(granted, seen, self.next_outgoing_id);
    }

    pub fn set_credit(&mut self, granted: u32, seen: u32) {
        self.credit = remaining(granted, seen, self.delivery_count);
    }

    /// The delivery count and the credit, which a drain uses up first.
    pub fn report(&mut self, drain: bool) -> [u32; 2] {
        if drain {
            let unused = std::mem::take(&mut self.credit);
            self.delivery_count = self.delivery_count.wrapping_add(unused);
        }
        [self.delivery_count, self.credit]
    }

    pub fn has_unsettled(&self) -> bool {
        !self.unsettled.is_empty()
    }

    /// Drops the messages of a link that ends. The owner publishes them again.
    pub fn forget_messages(&mut self) {
        self.waiting.clear();
        self.unsettled.clear();
        (self.waiting_bytes, self.sent, self.begun) = (0, 0, 0);
    }
}

/// Appends a message up to its body, and returns the body and the footer.
fn encode<'a>(
    publish: &'a BasicPublish,
    stored: &'a [u8],
    body: &'a [u8],
    out: &mut Vec<u8>,
) -> [&'a [u8]; 2] {
    let (exchange, key) = (publish.exchange.as_bytes(), publish.routing_key.as_bytes());
    let rest = outbound::convert((exchange, key, stored, body), stored, false, out);
    [rest.body, rest.footer]
}

impl Connection {
    /// Whether the peer accepts a message of this size. RabbitMQ would end the session.
    pub fn fits(&self, publish: &BasicPublish, stored: &[u8], body: &[u8]) -> bool {
        if self.sender.size_max == 0 {
            return true;
        }
        let mut head = Vec::new();
        let [body, footer] = encode(publish, stored, body, &mut head);
        let size = (head.len() + body.len() + footer.len()) as u64;
        size <= self.sender.size_max
    }

    /// Sends a message, or holds it until there is credit.
    pub fn publish(
        &mut self,
        publish: &BasicPublish,
        stored: &[u8],
        body: &[u8],
        out: &mut Vec<u8>,
    ) {
        let mut message = Vec::new();
        for part in encode(publish, stored, body, &mut message) {
            message.extend_from_slice(part);
        }
        self.sender.waiting_bytes += message.len();
        self.sender.waiting.push_back(message);
        self.send_waiting(out);
    }

    pub(super) fn send_waiting(&mut self, out: &mut Vec<u8>) {
        let sender = &mut self.sender;
        while self.state == State::Attached
            && sender.window > 0
            && (sender.credit > 0 || sender.sent > 0)
            && let Some(message) = sender.waiting.front()
        {
            if sender.sent == 0 {
                sender.credit -= 1;
                sender.delivery_count = sender.delivery_count.wrapping_add(1);
                sender.begun += 1;
                if !self.is_presettled {
                    let numbers = (sender.next_delivery_id, sender.begun);
                    sender.unsettled.push_back(numbers);
                }
                sender.next_delivery_id = sender.next_delivery_id.wrapping_add(1);
            }
            let id = sender.next_delivery_id.wrapping_sub(1);
            let part_max = self.handshake.remote_frame_max - TRANSFER_BYTES_MAX;
            let end = message.len().min(sender.sent + part_max);
            let fields = [
                Uint(0),
                Uint(id),
                Binary(&id.to_be_bytes()),
                Uint(0),
                Bool(self.is_presettled),
                Bool(end < message.len()),
            ];
            let start = begin_frame(out, 0, TRANSFER, &fields);
            out.extend_from_slice(&message[sender.sent..end]);
            end_frame(out, start, 0);
            sender.window -= 1;
            sender.next_outgoing_id = sender.next_outgoing_id.wrapping_add(1);
            sender.sent = end;
            if end == message.len() {
                (sender.waiting_bytes, sender.sent) = (sender.waiting_bytes - end, 0);
                sender.waiting.pop_front();
            }
        }
    }

    /// Turns the peer's outcomes into confirms.
    pub(super) fn disposition(&mut self, list: Value<'_>, out: &mut Vec<u8>) -> Result<(), Closed> {
        let [role, first, last, settled, state] = list.fields()?;
        let (first, is_settled): (u32, _) = (first.number()?, settled.flag()?);
        let last = last.number_or(first)?;
        let (outcome, details) = state.composite().unwrap_or((RECEIVED, Value::Null));
        if !role.flag()? || outcome == RECEIVED && !is_settled {
            return Ok(());
        }
        if !is_settled {
            let fields = [Bool(false), Uint(first), Uint(last), Bool(true)];
            put_frame(out, 0, DISPOSITION, &fields);
        }
        let unsettled = &mut self.sender.unsettled;
        // Ids are serial numbers (RFC 1982).
        let from = unsettled.partition_point(|it| it.0.wrapping_sub(first).cast_signed() < 0);
        let to = unsettled.partition_point(|it| it.0.wrapping_sub(last).cast_signed() <= 0);
        let numbers = Vec::from_iter(unsettled.drain(from..to.max(from)).map(|it| it.1));
        if outcome == REJECTED
            && !numbers.is_empty()
            && let Some((condition, text)) = describe(details.fields::<1>()?[0])
            && is_about_the_message(condition)
        {
            return Err(Closed::Refused(ReplyCode::PreconditionFailed.code(), text));
        }
        for delivery_tag in numbers {
            let confirm: leveret_amqp_codec::Method = match outcome {
                ACCEPTED => BasicAck {
                    delivery_tag,
                    multiple: false,
                }
                .into(),
                _ => BasicNack {
                    delivery_tag,
                    multiple: false,
                    requeue: outcome == RELEASED,
                }
                .into(),
            };
            self.emit(confirm, None);
        }
        Ok(())
    }
}
