//! Encodes the broker's frames, and keeps what they refer to: subscriptions and receipts.
//!
//! Receipts leave in the order of their frames, each after the confirms of all earlier messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use leveret_config::Protocols;
use leveret_node::session::{Content, Encoder, Outgoing, Output, Recipient, random_name};
use leveret_topology::{Compatibility, Name};

use crate::error::{Result, fatal, shown};
use crate::frame::{Version, parse, put_header};
use crate::{destination, headers};

/// The start of the consumer tag of a subscription with an `id`.
pub(crate) const ID_TAG: &[u8] = b"T_";
const FIRST_DELIVERY: &[u8] = b"MESSAGE\nredelivered:false\n";
/// A heartbeat pads this to the length of [`FIRST_DELIVERY`], so that it can replace that in place.
const REDELIVERY: &[u8] = b"\nMESSAGE\nredelivered:true\n";
/// The memory of waiting receipts at which input waits.
const RECEIPT_BYTES_MAX: usize = 1 << 20;
const RECEIPT_OVERHEAD: usize = size_of::<(u64, Vec<u8>)>();

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum AckMode {
    #[default]
    Auto,
    Cumulative,
    Individual,
}

/// A subscription. One that has ended stays until its deliveries are settled.
#[derive(Debug, Default)]
pub(crate) struct Subscription {
    pub queue: Name,
    pub mode: AckMode,
    /// The queue exists for this subscription alone.
    pub owns_queue: bool,
    pub has_ended: bool,
    /// Lower delivery tags belong to an earlier subscription with the same id.
    pub first_tag: u64,
    /// The highest tag that the broker has requeued, until an ACK or NACK covers it.
    last_late: Option<u64>,
    pub unacked: BTreeSet<u64>,
}

#[derive(Debug)]
pub(crate) struct Writer {
    pub output: Output,
    pub version: Version,
    /// The mode of `leveret.compatibility`.
    pub mode: &'static Compatibility,
    pub session_id: String,
    pub settings: Arc<Protocols>,
    /// By consumer tag.
    pub subscriptions: BTreeMap<Vec<u8>, Subscription>,
    /// The number of the last publish.
    pub published: u64,
    /// The number of the last publish that was confirmed or rejected.
    answered: u64,
    first_rejected: Option<u64>,
    /// Each waiting receipt's id, with the number of the publish before it.
    receipts: VecDeque<(u64, Vec<u8>)>,
    receipt_bytes: usize,
    /// Each frame needs a WebSocket message of its own.
    pub is_web: bool,
}

impl Writer {
    pub fn new(settings: Arc<Protocols>, is_web: bool) -> Writer {
        Writer {
            output: Output::default(),
            version: Version::default(),
            mode: Compatibility::RABBITMQ_3,
            session_id: random_name("session-"),
            settings,
            subscriptions: BTreeMap::new(),
            published: 0,
            answered: 0,
            first_rejected: None,
            receipts: VecDeque::new(),
            receipt_bytes: 0,
            is_web,
        }
    }

    pub fn frame(&mut self, command: &str, headers: &[(&str, &[u8])], body: &[u8]) {
        let before = self.output.len();
        let out = self.output.buffer();
        out.extend(command.bytes().chain(*b"\n"));
        for (name, value) in headers {
            put_header(out, self.version, name.as_bytes(), value);
        }
        out.push(b'\n');
        out.extend(body);
        self.end_frame(before, self.terminator());
    }

    /// The bytes after a frame's body.
    #[inline]
    fn terminator(&self) -> &'static [u8] {
        if self.settings.stomp.ends_frames_with_lf {
            b"\0\n"
        } else {
            b"\0"
        }
    }

    pub fn error(&mut self, message: &str, detail: &str, about: Option<(&str, &[u8])>) {
        let length = detail.len().to_string();
        let mut headers = vec![
            ("message", message.as_bytes()),
            ("content-type", b"text/plain"),
            ("version", b"1.0,1.1,1.2"),
            ("content-length", length.as_bytes()),
        ];
        headers.extend(about);
        self.frame("ERROR", &headers, detail.as_bytes());
    }

    pub fn heartbeat(&mut self) {
        self.end_frame(self.output.len(), b"\n");
    }

    /// `before` is the size of the output without the frame.
    fn end_frame(&mut self, before: usize, end: &[u8]) {
        self.output.buffer().extend(end);
        if self.is_web {
            let size = self.output.len() - before;
            self.output.parts_mut().1.end_frame(size);
        }
    }

    /// Whether the client's input should wait.
    #[inline]
    pub fn has_too_many_receipts(&self) -> bool {
        self.receipt_bytes >= RECEIPT_BYTES_MAX
    }

    pub fn awaits_confirms(&self) -> bool {
        self.answered < self.published
    }

    pub fn receipt(&mut self, id: Vec<u8>) {
        self.receipt_bytes += id.len() + RECEIPT_OVERHEAD;
        self.receipts.push_back((self.published, id));
        self.send_receipts();
    }

    fn send_receipts(&mut self) {
        let confirmed = self.first_rejected.map_or(self.answered, |it| it - 1);
        while self.receipts.front().is_some_and(|it| it.0 <= confirmed)
            && let Some((_, id)) = self.receipts.pop_front()
        {
            self.receipt_bytes -= id.len() + RECEIPT_OVERHEAD;
            self.frame("RECEIPT", &[("receipt-id", &id)], b"");
        }
    }

    /// The id of the first receipt that cannot be given, because a message before it was refused.
    pub fn refused_receipt(&self) -> Option<&[u8]> {
        self.first_rejected
            .and(self.receipts.front())
            .map(|it| &*it.1)
    }

    /// The subscription with this tag, unless it has ended.
    pub fn active(&self, tag: &[u8]) -> Option<&Subscription> {
        self.subscriptions.get(tag).filter(|it| !it.has_ended)
    }

    pub fn end_subscription(&mut self, tag: &[u8]) {
        match self.subscriptions.get_mut(tag) {
            Some(it) if !it.unacked.is_empty() => it.has_ended = true,
            _ => drop(self.subscriptions.remove(tag)),
        }
    }

    /// Forgets deliveries of one subscription that the broker has requeued.
    pub fn forget(&mut self, tags: &[u64]) {
        self.subscriptions.retain(|_, it| {
            if tags.first().is_some_and(|tag| it.unacked.contains(tag)) {
                it.last_late = it.last_late.max(tags.last().copied());
                it.unacked.retain(|tag| tags.binary_search(tag).is_err());
            }
            !(it.has_ended && it.unacked.is_empty())
        });
    }

    /// The header in which an ACK or NACK names its message.
    pub fn ack_header(&self) -> &'static str {
        match self.version {
            Version::V1_2 => "id",
            _ => "message-id",
        }
    }

    /// Removes and returns the delivery tags that an ACK or NACK of `id` settles. There are none if
    /// the message is already settled.
    pub fn take_unacked(&mut self, command: &str, id: &[u8]) -> Result<Vec<u64>> {
        let Some((tag, last)) = self.split_message_id(id) else {
            if self.mode.stomp_parses_unknown_ids && id.split(|byte| *byte == b'@').count() == 5 {
                let detail = format!("Message with id {:?} has no subscription", shown(id));
                return Err(fatal("Subscription not found", detail));
            }
            let detail = format!(
                "{command:?} must include a valid {:?} header\n",
                self.ack_header()
            );
            return Err(fatal("Invalid header", detail));
        };
        let Some(subscription) = self.subscriptions.get_mut(tag) else {
            return Ok(Vec::new());
        };
        let unacked = &mut subscription.unacked;
        let is_cumulative = subscription.mode == AckMode::Cumulative && unacked.contains(&last);
        let first = if is_cumulative {
            subscription.first_tag.min(last)
        } else {
            last
        };
        // The channel ignores a late tag, except that it fails a transaction.
        let covers_earlier = subscription.mode == AckMode::Cumulative;
        let late = (subscription.last_late).take_if(|late| covers_earlier && *late <= last);
        let taken = Vec::from_iter(late.iter().chain(unacked.range(first..=last)).copied());
        for number in &taken {
            unacked.remove(number);
        }
        if subscription.has_ended {
            self.end_subscription(tag);
        }
        Ok(taken)
    }

    /// Reads `consumer tag@@session@@delivery tag`.
    pub fn split_message_id<'a>(&self, id: &'a [u8]) -> Option<(&'a [u8], u64)> {
        let mut parts = id.rsplitn(5, |it| *it == b'@').step_by(2);
        let (number, session, tag) = (parts.next()?, parts.next()?, parts.next()?);
        (session == self.session_id.as_bytes()).then_some((tag, parse(number)?))
    }
}

/// Marks the unwritten MESSAGE at the start of `bytes` as redelivered.
pub(crate) fn mark_redelivered(bytes: &mut [u8]) {
    if let Some(start) = bytes.get_mut(..REDELIVERY.len()) {
        start.copy_from_slice(REDELIVERY);
    }
}

const _: () = assert!(REDELIVERY.len() == FIRST_DELIVERY.len());

impl Encoder for Writer {
    #[inline]
    fn is_full(&self) -> bool {
        self.output.is_full()
    }

    fn deliver(&mut self, outgoing: &Outgoing<'_>) {
        let Recipient::Consumer(tag) = outgoing.recipient else {
            return;
        };
        let (exchange, key, properties, body) = outgoing.content;
        let (before, at) = (self.output.len(), self.output.buffer().len());
        if outgoing.is_leased {
            self.output.note_first_delivery(at);
        }
        let out = self.output.buffer();
        out.extend(if outgoing.redelivered {
            REDELIVERY.trim_ascii_start()
        } else {
            FIRST_DELIVERY
        });
        let mut put = |name: &[u8], value: &[u8]| put_header(out, self.version, name, value);
        if let Some(id) = tag.strip_prefix(ID_TAG) {
            put(b"subscription", id);
        }
        let destination = destination::name_of(exchange, key, &self.settings.stomp.topic_exchange);
        put(b"destination", destination.as_bytes());
        let id = format!("@@{}@@{}", self.session_id, outgoing.delivery_tag);
        let id = [tag, id.as_bytes()].concat();
        put(b"message-id", &id);
        if let Some(it) = self
            .subscriptions
            .get_mut(tag)
            .filter(|it| it.mode != AckMode::Auto)
        {
            it.unacked.insert(outgoing.delivery_tag);
            if self.version == Version::V1_2 {
                put(b"ack", &id);
            }
        }
        put(b"content-length", body.len().to_string().as_bytes());
        headers::of_properties(properties, self.mode.stomp_has_raw_delivery_mode, put);
        out.push(b'\n');
        self.output.put_body(outgoing.message, body);
        self.end_frame(before, self.terminator());
    }

    fn confirm(&mut self, _: u16, _: u64, last: u64) {
        self.answered = last;
        self.send_receipts();
    }

    fn reject(&mut self, _: u16, first: u64, last: u64) {
        self.answered = last;
        self.first_rejected.get_or_insert(first);
    }

    /// No message is mandatory.
    fn unroutable(&mut self, _: u16, _: &str, _: Content<'_>) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cumulative_ack_covers_an_earlier_late_delivery_and_only_once() {
        for (mode, expected) in [
            (AckMode::Cumulative, [vec![1, 2], vec![3]]),
            (AckMode::Individual, [vec![2], vec![3]]),
        ] {
            let mut writer = Writer::new(Arc::default(), false);
            let subscription = Subscription {
                mode,
                unacked: [1, 2, 3].into(),
                ..Subscription::default()
            };
            writer.subscriptions.insert(b"s".to_vec(), subscription);
            writer.forget(&[1]);
            let taken = [2, 3].map(|tag| {
                let id = format!("s@@{}@@{tag}", writer.session_id);
                writer.take_unacked("ACK", id.as_bytes()).ok()
            });
            assert_eq!(taken, expected.map(Some));
        }
    }
}
