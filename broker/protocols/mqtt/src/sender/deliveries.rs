//! Sends messages within the client's window, and follows their acknowledgements (section 4.3).
//!
//! The packet id of a message from the session's queue follows from its sequence number. A resend
//! through any node therefore has the same id, and QoS 1 stores nothing besides the queue.

use std::collections::VecDeque;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_node::session::{Outgoing, Recipient};
use leveret_queue::{Message, Settle};
use leveret_topology::StoredMessage;
use rustc_hash::FxHashMap;

use super::Sender;
use super::retained::Replays;
use crate::failure::{Failure, Reason, ensure};
use crate::message::{self, Envelope};
use crate::packet::properties::{self, MESSAGE_EXPIRY, TOPIC_ALIAS, Value};
use crate::packet::wire::{VARINT_MAX, put_binary, put_varint, varint_len};
use crate::packet::{DUP, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL};
use crate::progress::RELEASED;
use crate::subscriptions::{Grant, Source};

/// The packet ids up to this one belong to the session's queue, and the rest to shared queues.
const OWN_IDS: u16 = 49_152;
/// The largest window. It leaves a free id for a shared queue.
const WINDOW_MAX: u16 = u16::MAX - OWN_IDS;
/// The size of the waiting messages at which further ones stay in the outbox.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// The most retained messages that one poll sends.
const RETAINED_PER_POLL: usize = 512;
/// The tests of a message against a topic filter after which other connections get a turn.
const FILTER_TESTS_PER_POLL: usize = 32 << 10;
/// Stands for the delivery tag of a retained message that no queue has.
const NO_TAG: u64 = 0;

/// The parts of a PUBLISH that come from its message.
struct Payload<'a> {
    key: &'a [u8],
    properties: &'a [u8],
    body: &'a [u8],
    /// The time until the message expires.
    left_ms: Option<u64>,
    /// The queued message that holds `body`.
    queued: Option<&'a Message>,
}

/// A delivery, without its message.
#[derive(Debug)]
struct Delivery {
    source: Source,
    tag: u64,
    /// The sequence number in the session's queue for QoS 1 and 2, or else 0.
    seq: u64,
    redelivered: bool,
    is_leased: bool,
    /// The delivery could not be sent when it arrived.
    has_waited: bool,
}

/// A packet id that awaits the client's acknowledgement.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    awaits: u8,
    tag: u64,
    seq: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Deliveries {
    /// The queue time of the current poll.
    pub now_ms: u64,
    /// The delivery tags to settle once the progress is stored.
    pub settles: Vec<(u64, Settle)>,
    /// The client's Maximum Packet Size.
    pub packet_bytes_max: usize,
    /// The most packet ids in flight.
    pub window: u16,
    aliases_max: u16,
    aliases: FxHashMap<Box<[u8]>, u16>,
    in_flight: FxHashMap<u16, InFlight>,
    /// The deliveries that wait for the window or for their packet ids.
    waiting: VecDeque<(Delivery, Message)>,
    waiting_bytes: usize,
    /// A delivery with QoS 0 is among them, behind retained messages.
    is_qos_0_waiting: bool,
    pub replays: Replays,
    last_shared: u16,
    /// The parts of the packet that is being encoded.
    topic: Vec<u8>,
    properties: Vec<u8>,
}

impl Deliveries {
    pub fn new(window: u32, packet_bytes_max: u32, aliases_max: u16) -> Deliveries {
        Deliveries {
            window: window.min(WINDOW_MAX.into()) as u16,
            packet_bytes_max: VARINT_MAX.min(packet_bytes_max as usize),
            aliases_max,
            ..Deliveries::default()
        }
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.waiting_bytes >= WAITING_BYTES_MAX
    }

    /// Whether a waiting delivery counts as a first one only while the node's lease holds.
    #[inline]
    pub fn has_leased(&self) -> bool {
        self.waiting.iter().any(|(it, _)| it.is_leased)
    }

    pub fn mark_redelivered(&mut self) {
        for (delivery, _) in &mut self.waiting {
            (delivery.redelivered, delivery.is_leased) = (true, false);
        }
    }

    /// Whether a delivery with one of the ascending `tags` is unsent.
    pub fn is_any_waiting(&self, tags: &[u64]) -> bool {
        let mut waiting = self.waiting.iter();
        waiting.any(|(it, _)| tags.binary_search(&it.tag).is_ok())
    }

    pub(super) fn free(&mut self) {
        (self.topic, self.properties) = Default::default();
        self.settles.shrink_to_fit();
        self.in_flight.shrink_to_fit();
        self.waiting.shrink_to_fit();
    }

    /// Returns `None` while the message must wait.
    #[inline]
    fn free_id(&mut self, seq: u64) -> Option<u16> {
        if self.in_flight.len() >= usize::from(self.window) {
            return None;
        }
        let is_free = |id: &u16| !self.in_flight.contains_key(id);
        if seq != 0 {
            return Some(own_id(seq)).filter(is_free);
        }
        let next = || {
            self.last_shared = self.last_shared % WINDOW_MAX + 1;
            OWN_IDS + self.last_shared
        };
        std::iter::repeat_with(next).find(is_free)
    }
}

#[inline]
fn own_id(seq: u64) -> u16 {
    ((seq - 1) % u64::from(OWN_IDS)) as u16 + 1
}

impl Sender {
    /// Whether further deliveries wait for the next poll. A session can have 10,000 filters.
    #[inline]
    pub fn should_yield(&self) -> bool {
        self.filter_tests >= FILTER_TESTS_PER_POLL
    }

    #[inline]
    pub(super) fn accept(&mut self, outgoing: &Outgoing<'_>) {
        let Recipient::Consumer(tag) = outgoing.recipient else {
            return;
        };
        let source = Source::of_tag(tag);
        let is_next = self.deliveries.waiting.is_empty()
            || source == Source::Own(0) && !self.deliveries.is_qos_0_waiting;
        let delivery = Delivery {
            seq: if source == Source::Own(1) {
                outgoing.seq
            } else {
                0
            },
            source,
            tag: outgoing.delivery_tag,
            redelivered: outgoing.redelivered,
            is_leased: outgoing.is_leased,
            has_waited: false,
        };
        if !(is_next && self.try_send(&delivery, outgoing.message)) {
            self.deliveries.is_qos_0_waiting |= delivery.source == Source::Own(0);
            self.deliveries.waiting_bytes += outgoing.message.encoded_len();
            let delivery = Delivery {
                has_waited: true,
                ..delivery
            };
            self.deliveries
                .waiting
                .push_back((delivery, outgoing.message.clone()));
        }
    }

    /// Sends the deliveries whose wait is over.
    #[inline]
    pub fn send_waiting(&mut self) {
        while let Some((delivery, message)) = self.deliveries.waiting.pop_front() {
            if self.should_yield() || !self.try_send(&delivery, &message) {
                return self.deliveries.waiting.push_front((delivery, message));
            }
            self.deliveries.waiting_bytes -= message.encoded_len();
        }
        self.deliveries.is_qos_0_waiting = false;
    }

    /// Sends retained messages while the window and the output have room. Returns `true` if it has
    /// only stopped so that other connections get a turn.
    pub fn send_retained(&mut self) -> bool {
        for _ in 0..RETAINED_PER_POLL {
            let Some((replay, message)) = self.deliveries.replays.front() else {
                return false;
            };
            let (source, key, message) = (
                Source::Own(replay.queue),
                replay.key.clone(),
                Arc::clone(message),
            );
            if self.output.is_full() || !self.try_send_retained(source, &key, &message) {
                return false;
            }
            self.deliveries.replays.pop_front();
            if self.should_yield() {
                break;
            }
        }
        true
    }

    /// Returns `false` if the message must wait for the window.
    fn try_send_retained(
        &mut self,
        source: Source,
        binding: &str,
        message: &StoredMessage,
    ) -> bool {
        let envelope = Envelope {
            retained_for: Some(binding.as_bytes()),
            ..Envelope::of(message.key.as_bytes(), &message.properties)
        };
        self.filter_tests += self.subscriptions.tested_filters(&envelope);
        self.deliveries.properties.clear();
        let grant = self
            .subscriptions
            .grant(&source, &envelope, &mut self.deliveries.properties);
        let left_ms = message.remaining_ms(self.deliveries.now_ms);
        let Some(grant) = grant.filter(|_| left_ms != Some(0)) else {
            return true;
        };
        let id = match grant.qos {
            0 => Some(0),
            _ => self.deliveries.free_id(0),
        };
        let Some(id) = id else {
            return false;
        };
        let delivery = Delivery {
            source,
            tag: NO_TAG,
            seq: 0,
            redelivered: false,
            is_leased: false,
            has_waited: false,
        };
        let payload = Payload {
            key: envelope.key,
            properties: &message.properties,
            body: &message.body,
            left_ms,
            queued: None,
        };
        if self.put_publish(&delivery, &payload, grant, id) && grant.qos > 0 {
            self.deliveries.replays.in_flight += 1;
            // With the sequence number of a released id, a resumed session completes the transfer.
            self.await_ack(id, grant.qos, NO_TAG, RELEASED);
        }
        true
    }

    #[inline]
    fn await_ack(&mut self, id: u16, qos: u8, tag: u64, seq: u64) {
        let awaits = if qos == 1 { PUBACK } else { PUBREC };
        self.deliveries
            .in_flight
            .insert(id, InFlight { awaits, tag, seq });
        if qos == 2 {
            self.progress.sent.insert(id, seq);
            self.progress.is_changed = true;
        }
    }

    /// Returns `false` if the delivery must wait.
    fn try_send(&mut self, delivery: &Delivery, message: &Message) -> bool {
        let Delivery { seq, tag, .. } = *delivery;
        let (_, key, properties, body) = message.content();
        let envelope = Envelope::of(key, properties);
        let replays = &self.deliveries.replays;
        self.filter_tests += replays.filter_count() + self.subscriptions.tested_filters(&envelope);
        if !replays.is_empty() && replays.precede(envelope.key, message.time_ms()) {
            return false;
        }
        self.deliveries.properties.clear();
        let mut grant =
            self.subscriptions
                .grant(&delivery.source, &envelope, &mut self.deliveries.properties);
        if seq != 0 && envelope.qos == 2 {
            if delivery.redelivered && self.progress.is_settled(seq) {
                grant = None;
            } else if self.progress.sent.get(&own_id(seq)) == Some(&seq) {
                // A transfer that has begun is completed, even if its subscription has changed.
                grant.get_or_insert_default().qos = 2;
            }
        }
        let Some(grant) = grant else {
            self.settle(delivery, Settle::Ack);
            return true;
        };
        let age_ms = self.deliveries.now_ms.saturating_sub(message.time_ms());
        if (delivery.has_waited || delivery.redelivered)
            && message.expiration_ms().is_some_and(|ms| ms < age_ms)
            && !self.may_have_sent(delivery, grant)
        {
            self.settle(delivery, Settle::Drop);
            return true;
        }
        let mut id = 0;
        if grant.qos > 0 {
            let Some(free) = self.deliveries.free_id(seq) else {
                return false;
            };
            id = free;
            if self
                .progress
                .sent
                .get(&id)
                .is_some_and(|other| *other != seq)
            {
                // The earlier message with this id left the queue while the client was away.
                self.release(id);
                return false;
            }
        }
        let payload = Payload {
            key: envelope.key,
            properties,
            body,
            left_ms: message.expiration_ms().map(|ms| ms.saturating_sub(age_ms)),
            queued: Some(message),
        };
        if !self.put_publish(delivery, &payload, grant, id) {
            self.settle(delivery, Settle::Drop);
        } else if grant.qos == 0 {
            self.settle(delivery, Settle::Ack);
        } else {
            self.await_ack(id, grant.qos, tag, seq);
        }
        true
    }

    /// Whether an earlier connection may have begun this transfer. A message then does not expire
    /// (sections 3.3.2.3.3 and 4.4).
    fn may_have_sent(&self, delivery: &Delivery, grant: Grant) -> bool {
        match (grant.qos, delivery.seq) {
            (0, _) => false,
            (2, seq @ 1..) => self.progress.sent.get(&own_id(seq)) == Some(&seq),
            _ => delivery.redelivered,
        }
    }

    #[inline]
    fn settle(&mut self, delivery: &Delivery, how: Settle) {
        if delivery.source != Source::Own(0) {
            self.deliveries.settles.push((delivery.tag, how));
            self.progress.settle(delivery.seq);
        }
    }

    /// Returns `false`, and sends nothing, if the packet is too large for the client.
    #[inline]
    fn put_publish(
        &mut self,
        delivery: &Delivery,
        payload: &Payload<'_>,
        grant: Grant,
        id: u16,
    ) -> bool {
        let is_v5 = self.is_v5();
        let (state, key, body) = (&mut self.deliveries, payload.key, payload.body);
        let known = state.aliases.get(key).copied();
        let has_room = state.aliases.len() < usize::from(state.aliases_max);
        // As in RabbitMQ, a topic of one byte gets no alias, which would only lengthen its packets.
        let is_new = known.is_none() && has_room && key.len() > 1;
        let new = is_new.then(|| state.aliases.len() as u16 + 1);
        state.topic.clear();
        if known.is_none() {
            self.mapping.put_topic(&mut state.topic, key);
        }
        let mut size = 2 + state.topic.len() + if id == 0 { 0 } else { 2 } + body.len();
        if is_v5 {
            message::put_forwarded(
                &mut state.properties,
                payload.properties,
                self.mapping,
                &self.exchange,
            );
            if let Some(left_ms) = payload.left_ms {
                properties::put(
                    &mut state.properties,
                    MESSAGE_EXPIRY,
                    Value::Number(left_ms.div_ceil(1000) as u32),
                );
            }
            if let Some(alias) = known.or(new) {
                properties::put(
                    &mut state.properties,
                    TOPIC_ALIAS,
                    Value::Number(alias.into()),
                );
            }
            size += varint_len(state.properties.len()) + state.properties.len();
        }
        if 1 + varint_len(size) + size > state.packet_bytes_max {
            return false;
        }
        if let Some(alias) = new {
            state.aliases.insert(key.into(), alias);
        }
        if id != 0 && delivery.is_leased {
            let at = self.output.buffer().len();
            self.output.note_first_delivery(at);
        }
        let dup = if id != 0 && delivery.redelivered {
            DUP
        } else {
            0
        };
        let out = self.output.buffer();
        out.push(PUBLISH | dup | grant.qos << 1 | u8::from(grant.retain));
        put_varint(out, size);
        put_binary(out, &state.topic);
        if id != 0 {
            out.extend_from_slice(&id.to_be_bytes());
        }
        if is_v5 {
            put_varint(out, state.properties.len());
            out.extend_from_slice(&state.properties);
        }
        match payload.queued {
            Some(message) => self.output.put_body(message, body),
            None => out.extend_from_slice(body),
        }
        true
    }

    fn release(&mut self, id: u16) {
        self.progress.is_changed |= self.progress.sent.insert(id, RELEASED) != Some(RELEASED);
        self.deliveries.in_flight.insert(
            id,
            InFlight {
                awaits: PUBCOMP,
                tag: NO_TAG,
                seq: 0,
            },
        );
        self.put_ack(PUBREL, id, Reason::Success);
    }

    /// Continues the transfers of an earlier connection. `queue` is the id of the session's queue.
    pub fn resume(&mut self, queue: QueueId) {
        let is_gone = self.progress.follow_queue(queue);
        let open = self.progress.sent.iter().filter(|(id, seq)| {
            (is_gone || **seq == RELEASED) && !self.deliveries.in_flight.contains_key(id)
        });
        let mut ids: Vec<u16> = open.map(|(id, _)| *id).collect();
        // The ids wrap around, so the oldest one follows a wide gap.
        let gap = ids
            .windows(2)
            .position(|pair| pair[1] - pair[0] > OWN_IDS / 2);
        ids.rotate_left(gap.map_or(0, |at| at + 1));
        ids.into_iter().for_each(|id| self.release(id));
    }

    /// Handles a PUBACK, PUBREC or PUBCOMP. One for an unknown id may belong to an earlier
    /// connection, and is no error.
    #[inline]
    pub fn acknowledge(&mut self, kind: u8, id: u16, is_error: bool) -> Result<(), Failure> {
        if let Some(InFlight { awaits, tag, seq }) = self.deliveries.in_flight.remove(&id) {
            let fits = kind == awaits || (kind, awaits) == (PUBREC, PUBCOMP);
            ensure(
                fits,
                Reason::ProtocolError,
                "an acknowledgement does not fit the QoS of its message",
            )?;
            if awaits != PUBCOMP && tag == NO_TAG {
                self.deliveries.replays.in_flight -= 1;
            } else if awaits != PUBCOMP {
                self.deliveries
                    .settles
                    .push((tag, if is_error { Settle::Drop } else { Settle::Ack }));
                self.progress.settle(seq);
            }
        }
        match (kind, self.progress.sent.get(&id).copied()) {
            (PUBREC, None) if !is_error => self.put_ack(PUBREL, id, Reason::Success),
            (PUBREC, Some(seq)) if !is_error => {
                self.progress.settle_exact(seq);
                self.release(id);
            }
            (PUBREC, Some(seq)) | (PUBCOMP, Some(seq @ RELEASED)) => {
                self.progress.settle_exact(seq);
                self.progress.sent.remove(&id);
                self.progress.is_changed = true;
            }
            _ => {}
        }
        Ok(())
    }
}
