//! Encodes everything that the client gets, and keeps the acknowledgements of its publishes in
//! their order (section 4.6).

mod deliveries;
mod retained;

use std::collections::VecDeque;

use leveret_node::session::{Content, Encoder, Outgoing, Output};

pub(crate) use self::deliveries::Deliveries;
use crate::failure::Reason;
use crate::packet::wire::{put_varint, varint_len};
use crate::packet::{PUBACK, PUBREC, Version};
use crate::progress::{Progress, ROUTED, WITHHELD};
use crate::subscriptions::Subscriptions;
use crate::topic::Mapping;

/// The PUBACK or PUBREC that a publish is owed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Receipt {
    /// With QoS 0, nothing is sent.
    pub qos: u8,
    pub id: u16,
    /// The message's token in [`Progress::received`].
    pub token: u64,
}

#[derive(Debug)]
struct Owed {
    receipt: Receipt,
    reason: Reason,
    awaits_confirm: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Sender {
    pub output: Output,
    pub version: Version,
    pub mapping: Mapping,
    pub subscriptions: Subscriptions,
    pub progress: Progress,
    pub deliveries: Deliveries,
    /// The exchange of all topics.
    pub exchange: String,
    /// A publish was refused since the connection last took this flag.
    pub has_refusals: bool,
    /// The topic filters that the deliveries of this poll were tested against.
    pub filter_tests: usize,
    /// The first one awaits its confirm.
    owed: VecDeque<Owed>,
    /// The current publish has reached no queue.
    is_unroutable: bool,
}

impl Sender {
    #[inline]
    pub fn is_v5(&self) -> bool {
        self.version == Version::V5
    }

    /// Appends a packet. Only version 5 has the `properties` between `head` and `tail`. A packet
    /// above the client's Maximum Packet Size is not sent (MQTT-3.1.2-24).
    pub fn put(&mut self, kind: u8, head: &[u8], properties: &[u8], tail: &[u8]) {
        let properties = self.is_v5().then_some(properties);
        let between = properties.map_or(0, |it| varint_len(it.len()) + it.len());
        let size = head.len() + between + tail.len();
        // The limit is 0 until the CONNECT is parsed.
        if (1..=varint_len(size) + size).contains(&self.deliveries.packet_bytes_max) {
            return;
        }
        let out = self.output.buffer();
        out.push(kind);
        put_varint(out, size);
        out.extend_from_slice(head);
        if let Some(properties) = properties {
            put_varint(out, properties.len());
            out.extend_from_slice(properties);
        }
        out.extend_from_slice(tail);
    }

    #[inline]
    pub fn put_ack(&mut self, kind: u8, id: u16, reason: Reason) {
        let [high, low] = id.to_be_bytes();
        let out = self.output.buffer();
        if reason != Reason::Success && self.version == Version::V5 {
            out.extend_from_slice(&[kind, 3, high, low, reason as u8]);
        } else {
            out.extend_from_slice(&[kind, 2, high, low]);
        }
    }

    /// Acknowledges the channel's latest publish once it is confirmed.
    #[inline]
    pub fn await_confirm(&mut self, receipt: Receipt) {
        let reason = if std::mem::take(&mut self.is_unroutable) {
            Reason::NoMatchingSubscribers
        } else {
            Reason::Success
        };
        self.owed.push_back(Owed {
            receipt,
            reason,
            awaits_confirm: true,
        });
    }

    /// Acknowledges a publish that was not passed on, after the earlier ones.
    pub fn answer(&mut self, receipt: Receipt, reason: Reason) {
        self.owed.push_back(Owed {
            receipt,
            reason,
            awaits_confirm: false,
        });
        self.send_receipts();
    }

    /// Refuses a publish that was not passed on. Version 3 has no negative acknowledgement, and gets
    /// none. Its resend counts as a new message, unless an earlier attempt `may_be_routed`.
    pub fn refuse(&mut self, receipt: Receipt, may_be_routed: bool) {
        self.has_refusals |= receipt.qos > 0;
        if receipt.qos == 2 && (self.is_v5() || !may_be_routed) {
            self.progress.is_changed |= self.progress.received.remove(&receipt.id).is_some();
        }
        if self.is_v5() {
            self.answer(receipt, Reason::QuotaExceeded);
        }
    }

    /// The number of publishes that are not acknowledged yet.
    #[inline]
    pub fn owed(&self) -> usize {
        self.owed.len()
    }

    #[inline]
    fn send_receipts(&mut self) {
        while let Some(&Owed {
            receipt,
            reason,
            awaits_confirm: false,
        }) = self.owed.front()
        {
            self.owed.pop_front();
            if receipt.qos > 0 {
                self.put_ack(
                    if receipt.qos == 1 { PUBACK } else { PUBREC },
                    receipt.id,
                    reason,
                );
            }
        }
    }

    #[inline]
    fn complete(&mut self, is_accepted: bool) {
        let Some(owed) = self.owed.front_mut() else {
            return;
        };
        owed.awaits_confirm = false;
        let Receipt { qos, id, token } = owed.receipt;
        let received = &mut self.progress.received;
        let is_open = qos == 2 && received.get(&id) == Some(&token);
        let is_refused = qos > 0 && !is_accepted;
        self.has_refusals |= is_refused;
        if !is_refused {
            received.extend(is_open.then_some((id, ROUTED)));
        } else if self.version == Version::V5 {
            owed.reason = Reason::QuotaExceeded;
            // The client's next message with this id is a new one, and needs a new token.
            if is_open {
                received.remove(&id);
                self.progress.is_changed = true;
            }
        } else {
            // Version 3 has no negative acknowledgement, so none is sent. The client resends after
            // its next connect, and a token lets that reach only the queues that lack the message.
            // A resend that arrived before this confirm shares the refusal.
            let same = self.owed.iter_mut().filter(|it| !it.awaits_confirm);
            same.filter(|it| (it.receipt.id, it.receipt.qos) == (id, qos))
                .for_each(|it| it.receipt.qos = 0);
            received.extend((is_open && token == ROUTED).then_some((id, WITHHELD)));
        }
        self.send_receipts();
    }

    /// Frees the buffers that are empty.
    pub fn free(&mut self) {
        self.owed.shrink_to_fit();
        self.deliveries.free();
    }
}

impl Encoder for Sender {
    #[inline]
    fn is_full(&self) -> bool {
        self.output.is_full() || self.deliveries.is_full() || self.should_yield()
    }

    #[inline]
    fn deliver(&mut self, outgoing: &Outgoing<'_>) {
        self.accept(outgoing);
    }

    fn confirm(&mut self, _: u16, first: u64, last: u64) {
        (first..=last).for_each(|_| self.complete(true));
    }

    fn reject(&mut self, _: u16, first: u64, last: u64) {
        (first..=last).for_each(|_| self.complete(false));
    }

    fn unroutable(&mut self, _: u16, _: &str, _: Content<'_>) {
        self.is_unroutable = true;
    }
}
