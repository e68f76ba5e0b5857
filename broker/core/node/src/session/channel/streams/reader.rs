//! A consumer of a stream that sends no acks. The protocol takes its messages when it has credit.

use std::ops::Range;
use std::sync::Arc;

use leveret_queue::{Delivery, Message, Seq};
use leveret_topology::QueueInfo;

use super::replay::Replay;
use super::{Inbox, OffsetSpec};
use crate::Subscription;
use crate::queues::replay_blocks::{BlockChunk, BlockEncoder, StreamMessage};
use crate::queues::streams::{last_seq, skip_replayed};
use crate::session::channel::tap::{self, SentMessage};
use crate::session::{ClientSession, Fault, SessionChannel};

/// A new reader replays if it is this many messages behind.
const NEW_LAG_MIN: u64 = 8;
/// Any other reader replays if it is this many bytes behind. A replay wastes the deliveries in flight.
const LAG_BYTES_MIN: u64 = 4 << 20;
/// The delivered bytes between two attempts to start a replay.
const RETRY_BYTES: u64 = 1 << 20;
/// The delivered bytes between the end of a replay and the next attempt.
const BACKOFF_BYTES: u64 = 16 << 20;
/// A message of this size starts no replay, because its delivery needs no copy.
const LARGE_BYTES: usize = 64 << 10;

/// A consumer of a channel, which [`SessionChannel::release_consumer`] ends.
#[derive(Debug)]
pub struct StreamReader {
    consumer: Subscription,
    tag: Box<[u8]>,
    inbox: Arc<Inbox>,
    /// The deliveries that have left the inbox and were not read yet.
    unread: std::vec::IntoIter<Delivery>,
    replay: Option<Replay>,
    /// The messages of the last replay whose deliveries may still arrive.
    replayed: Range<Seq>,
    /// The stored bytes of the deliveries that were read.
    delivered_bytes: u64,
    /// No replay starts until `delivered_bytes` reaches this.
    next_attempt_bytes: u64,
}

impl StreamReader {
    /// Starts a reader. This is a request, and needs the read permission.
    pub fn subscribe(
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        stream: &str,
        tag: &[u8],
        start: OffsetSpec,
    ) -> Result<StreamReader, Fault> {
        let start = start.start(client);
        let (inbox, subscription) = Inbox::attach(channel, client, (stream, tag), start, None)?;
        Ok(StreamReader {
            consumer: subscription,
            tag: tag.into(),
            inbox,
            unread: Default::default(),
            replay: None,
            replayed: 0..0,
            delivered_bytes: 0,
            next_attempt_bytes: 0,
        })
    }

    /// The stream.
    pub fn stream(&self) -> &Arc<QueueInfo> {
        &self.consumer.queue
    }

    /// Whether deliveries wait, as they do throughout a replay. Only new ones wake the connection.
    pub fn has_messages(&self) -> bool {
        self.unread.len() > 0 || self.inbox.last_seq().is_some()
    }

    /// The stream's highest offset that this node knows, from its replica or from the waiting messages.
    pub fn last_offset(&self, client: &ClientSession) -> Option<u64> {
        let unread = self.unread.as_slice().last().map(|delivery| delivery.seq);
        let stored = last_seq(&client.parts.queues, self.stream());
        stored
            .max(unread)
            .max(self.inbox.last_seq())?
            .checked_sub(1)
    }

    /// Starts a replay if the reader is behind, and this node has its next messages.
    pub fn try_replay(&mut self, client: &ClientSession, encode: BlockEncoder) {
        if self.delivered_bytes >= self.next_attempt_bytes
            && self.unread.len() == 0
            && let Some((seq, bytes @ ..LARGE_BYTES)) = self.inbox.first()
        {
            self.next_attempt_bytes = self.delivered_bytes + RETRY_BYTES;
            let last = last_seq(&client.parts.queues, self.stream());
            let lag = last.unwrap_or(0).saturating_sub(seq);
            if self.delivered_bytes == 0 && lag >= NEW_LAG_MIN
                || lag.saturating_mul(bytes as u64) >= LAG_BYTES_MIN
            {
                self.replay = Replay::start(client, &self.consumer, seq, encode);
            }
        }
    }

    /// Offers the chunks of a replay in order, until `take` declines one. A chunk's bytes are in the
    /// body of the given message. Returns whether the replay continues.
    pub fn replay(
        &mut self,
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        mut take: impl FnMut(&Message, &BlockChunk) -> bool,
    ) -> bool {
        let Some(replay) = &mut self.replay else {
            return false;
        };
        let mut count = 0;
        let continues = replay.offer(client, |encoded, chunk| {
            let is_taken = take(encoded, chunk);
            count += u64::from(is_taken) * (chunk.offsets.end - chunk.offsets.start);
            is_taken
        });
        if !continues {
            self.replayed = replay.seqs.clone();
            self.replay = None;
            self.next_attempt_bytes = self.delivered_bytes + BACKOFF_BYTES;
        }
        self.count(channel, client, count);
        continues
    }

    /// Offers waiting messages in order, until `take` declines one. Returns how many it has taken.
    /// The caller must not call this during a replay.
    #[inline]
    pub fn read(
        &mut self,
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        mut take: impl FnMut(StreamMessage<'_>) -> bool,
    ) -> usize {
        if self.unread.len() == 0 {
            self.unread = self.inbox.take(channel, client).into_iter();
            self.drop_replayed(client);
        }
        let wall_offset_ms = client.base.queue_time().wall_offset_ms();
        let taken = self.unread.as_slice().iter().take_while(|delivery| {
            take(StreamMessage::new(
                delivery.seq,
                &delivery.message,
                wall_offset_ms,
            ))
        });
        let count = taken.count();
        self.finish(channel, client, count);
        count
    }

    /// Drops the unread messages that the last replay has sent.
    fn drop_replayed(&mut self, client: &ClientSession) {
        while let Some(delivery) = self.unread.as_slice().first() {
            if !self.replayed.contains(&delivery.seq) {
                self.replayed = 0..0;
                return;
            }
            self.replayed.start = delivery.seq + 1;
            self.unread.next();
        }
        if !self.replayed.is_empty() {
            // A change of leader may have lost the replay's own report.
            skip_replayed(
                &client.parts.queues,
                &self.consumer,
                self.replayed.clone(),
                client.now_ms,
            );
        }
    }

    fn count(&self, channel: &mut SessionChannel, client: &mut ClientSession, messages: u64) {
        if messages > 0 {
            client.counts.messages_delivered_auto_ack += messages;
            let is_first = channel.flow.streamed(self.stream(), messages);
            channel.schedule_stats(client, is_first);
        }
    }

    /// Counts, traces and drops the first `count` unread messages.
    fn finish(&mut self, channel: &mut SessionChannel, client: &mut ClientSession, count: usize) {
        self.count(channel, client, count as u64);
        for delivery in self.unread.by_ref().take(count) {
            self.delivered_bytes += delivery.message.encoded_len() as u64;
            if client.tap.is_some() {
                let sent = SentMessage {
                    queue: &self.consumer.queue,
                    tag: Some(&self.tag),
                    held: None,
                    seq: delivery.seq,
                    redelivered: false,
                    message: &delivery.message,
                    properties: delivery.message.content().2,
                };
                tap::delivered(client, channel.number, &sent);
                // The next poll submits the firehose's messages.
                client.outbox.wake();
            }
        }
        if self.unread.len() == 0 {
            self.unread = Default::default();
        }
    }
}
