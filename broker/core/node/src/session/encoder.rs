//! The interface through which a session sends to its client.

use leveret_queue::Message;

/// A message's exchange, routing key, encoded properties and body.
pub type Content<'a> = (&'a [u8], &'a [u8], &'a [u8], &'a [u8]);

/// The reason why a client gets a message.
#[derive(Clone, Copy, Debug)]
pub enum Recipient<'a> {
    /// The consumer with this tag.
    Consumer(&'a [u8]),
    /// A get, after which the queue has this many ready messages.
    Get(u64),
}

/// A message for the client.
#[derive(Debug)]
pub struct Outgoing<'a> {
    /// The channel's number.
    pub channel: u16,
    /// The consumer or the get.
    pub recipient: Recipient<'a>,
    /// The number by which the channel settles the delivery.
    pub delivery_tag: u64,
    /// The message's number in its queue, which a redelivery has too; 0 for a direct reply.
    pub seq: u64,
    /// Another consumer may have had the message.
    pub redelivered: bool,
    /// `redelivered` is false only while the delivery lease holds: see
    /// [`Deliveries::take_lost`](super::Deliveries::take_lost).
    pub is_leased: bool,
    /// The content, with the headers that the broker adds.
    pub content: Content<'a>,
    /// The owner of the body. A clone keeps the body without copying it.
    pub message: &'a Message,
}

/// A protocol's output. Publishes of a channel in confirm mode are numbered from 1, and each is
/// confirmed or rejected once, in that order.
pub trait Encoder {
    /// Whether further deliveries should wait until the output is written.
    fn is_full(&self) -> bool;

    /// Sends a message.
    fn deliver(&mut self, outgoing: &Outgoing<'_>);

    /// Confirms the publishes from `first` to `last`.
    fn confirm(&mut self, channel: u16, first: u64, last: u64);

    /// Reports that a queue refused the publishes from `first` to `last`.
    fn reject(&mut self, channel: u16, first: u64, last: u64);

    /// Returns a mandatory message that reached no queue. Its confirm follows.
    fn unroutable(&mut self, channel: u16, reason: &str, content: Content<'_>);
}

impl<E: Encoder> Encoder for &mut E {
    #[inline]
    fn is_full(&self) -> bool {
        E::is_full(self)
    }

    #[inline]
    fn deliver(&mut self, outgoing: &Outgoing<'_>) {
        E::deliver(self, outgoing);
    }

    fn confirm(&mut self, channel: u16, first: u64, last: u64) {
        E::confirm(self, channel, first, last);
    }

    fn reject(&mut self, channel: u16, first: u64, last: u64) {
        E::reject(self, channel, first, last);
    }

    fn unroutable(&mut self, channel: u16, reason: &str, content: Content<'_>) {
        E::unroutable(self, channel, reason, content);
    }
}
