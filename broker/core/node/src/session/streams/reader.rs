//! A consumer of a stream that sends no acks. The protocol takes its messages when it has credit.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;

use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::{Message, Seq};
use leveret_topology::QueueInfo;

use super::replay::Replay;
use super::{Inbox, OffsetSpec};
use crate::Subscription;
use crate::queues::streams::{last_seq, skip_replayed};
use crate::session::channel::tap::{self, SentMessage};
use crate::session::{ClientSession, Fault, SessionChannel};

/// A new reader replays if it is this many messages behind.
const NEW_LAG_MIN: u64 = 8;
/// Any other reader replays if it is this many bytes behind. A replay wastes the deliveries in flight.
const LAG_BYTES_MIN: u64 = 4 << 20;
/// The delivered bytes between two attempts to start a replay.
const RETRY_BYTES: u64 = 1 << 20;
/// The same after a replay of a sparse stream.
const BACKOFF_BYTES: u64 = 16 << 20;
/// A single message of this size starts no replay, because its delivery needs no copy.
const LARGE_BYTES: usize = 64 << 10;

/// A single message of a stream, or a whole stored chunk.
#[derive(Clone, Copy, Debug)]
pub struct StreamMessage<'a> {
    /// The offset of its first message.
    pub offset: u64,
    /// When it was published, in milliseconds since the Unix epoch.
    pub timestamp_ms: u64,
    /// The message as it is stored, with any original.
    pub message: &'a Message,
}

/// The numbers of the messages that a delivery or an item of a block stands for.
#[inline]
fn seqs_of((last, message): &(Seq, Message)) -> Range<Seq> {
    (last + 1).saturating_sub(message.message_count())..last + 1
}

/// A consumer of a channel, which [`SessionChannel::release_consumer`] ends.
#[derive(Debug)]
pub struct StreamReader {
    consumer: Subscription,
    tag: Box<[u8]>,
    inbox: Arc<Inbox>,
    /// The rest of the last block, or of the last deliveries that have left the inbox.
    unread: VecDeque<(Seq, Message)>,
    /// A larger chunk is split into its messages.
    chunk_bytes_max: usize,
    /// A chunk with a compressed batch is split too.
    unpacks_batches: bool,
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
            unread: VecDeque::new(),
            chunk_bytes_max: 0,
            unpacks_batches: false,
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

    /// Whether [`StreamReader::fill`] may find messages. Only new ones wake the connection.
    pub fn has_messages(&self) -> bool {
        match &self.replay {
            Some(replay) => !replay.is_loading(),
            None => !self.unread.is_empty() || self.inbox.last_seq().is_some(),
        }
    }

    /// The stream's highest offset that this node knows, from its replica or from the waiting messages.
    pub fn last_offset(&self, client: &ClientSession) -> Option<u64> {
        let unread = self.unread.back().map(|(seq, _)| *seq);
        let stored = last_seq(&client.parts.queues, self.stream());
        stored
            .max(unread)
            .max(self.inbox.last_seq())?
            .checked_sub(1)
    }

    /// Sets whether a chunk with a compressed batch comes as single messages.
    pub fn unpack_batches(&mut self, unpacks: bool) {
        self.unpacks_batches = unpacks;
    }

    /// Gets the next messages, if all others are read. A chunk with more than `chunk_bytes_max`
    /// comes as single messages. `is_member` is set for the reader of a single active consumer.
    pub fn fill(
        &mut self,
        channel: &SessionChannel,
        client: &ClientSession,
        chunk_bytes_max: usize,
        is_member: bool,
    ) {
        // A trace needs each message by itself.
        self.chunk_bytes_max = if client.tap.is_some() {
            0
        } else {
            chunk_bytes_max
        };
        if self.unread.is_empty() {
            self.try_replay(client, is_member);
            match self.replay.as_mut().map(|replay| replay.next_block(client)) {
                Some(Poll::Pending) => {}
                Some(Poll::Ready(Some(messages))) => self.unread = messages.into(),
                Some(Poll::Ready(None)) | None => self.take_deliveries(channel, client),
            }
        }
        if self
            .unread
            .front()
            .is_some_and(|(_, first)| self.needs_split(first))
        {
            self.split_first();
        }
        if let Some((_, first)) = self.unread.front()
            && first.is_slow_to_unpack()
        {
            run_blocking(LONG_BYTES, || {
                first.unpack_counted(client.base.bodies().gauge())
            });
        }
    }

    /// Starts a replay if the reader is behind.
    fn try_replay(&mut self, client: &ClientSession, is_member: bool) {
        if self.replay.is_none()
            && self.delivered_bytes >= self.next_attempt_bytes
            && let Some(first) = self.inbox.first()
            && (first.1.is_chunk() || first.1.encoded_len() < LARGE_BYTES)
        {
            self.next_attempt_bytes = self.delivered_bytes + RETRY_BYTES;
            let (seqs, bytes) = (seqs_of(&first), first.1.encoded_len() as u64);
            let last = last_seq(&client.parts.queues, self.stream());
            let lag = last.unwrap_or(0).saturating_sub(first.0);
            if self.delivered_bytes == 0 && lag >= NEW_LAG_MIN
                || lag.saturating_mul(bytes) >= LAG_BYTES_MIN * (seqs.end - seqs.start)
            {
                self.replay = Some(Replay::new(&self.consumer, seqs.start, is_member));
            }
        }
    }

    /// Ends any replay, and takes the deliveries that it has not sent.
    fn take_deliveries(&mut self, channel: &SessionChannel, client: &ClientSession) {
        if let Some(replay) = self.replay.take() {
            if replay.is_sparse() {
                self.next_attempt_bytes = self.delivered_bytes + BACKOFF_BYTES;
            }
            self.replayed = replay.seqs;
        }
        let deliveries = self.inbox.take(channel, client).into_iter();
        self.unread = deliveries
            .map(|delivery| (delivery.seq, delivery.message))
            .collect();
        while let Some(seqs) = self.unread.front().map(seqs_of) {
            if !self.replayed.contains(&seqs.start) {
                self.replayed = 0..0;
                return;
            }
            if seqs.end > self.replayed.end {
                self.split_first();
            } else {
                self.replayed.start = seqs.end;
                self.unread.pop_front();
            }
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

    /// Whether `message` is a chunk that the reader cannot get as it is stored.
    #[inline]
    fn needs_split(&self, message: &Message) -> bool {
        message.is_chunk()
            && message.as_chunk().is_none_or(|chunk| {
                chunk.data.len() > self.chunk_bytes_max || self.unpacks_batches && chunk.has_batch()
            })
    }

    /// Replaces the first unread chunk by its messages.
    #[cold]
    fn split_first(&mut self) {
        if let Some(first) = self.unread.pop_front() {
            let views = Vec::from_iter(seqs_of(&first).zip(first.1.views()));
            views
                .into_iter()
                .rev()
                .for_each(|view| self.unread.push_front(view));
        }
    }

    /// The next messages, in order.
    #[inline]
    pub fn unread<'a>(
        &'a self,
        client: &ClientSession,
    ) -> impl Iterator<Item = StreamMessage<'a>> + Clone + use<'a> {
        let wall_offset_ms = client.base.queue_time().wall_offset_ms();
        let readable = self
            .unread
            .iter()
            .take_while(|(_, message)| !self.needs_split(message) && !message.is_slow_to_unpack());
        readable.map(move |next @ (_, message)| StreamMessage {
            offset: seqs_of(next).start.saturating_sub(1),
            timestamp_ms: message.time_ms().saturating_add_signed(wall_offset_ms),
            message,
        })
    }

    /// Counts, traces and drops the first `count` of [`StreamReader::unread`].
    pub fn finish(
        &mut self,
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        count: usize,
    ) {
        let mut messages = 0;
        for (seq, message) in self.unread.drain(..count) {
            messages += message.message_count();
            match &mut self.replay {
                Some(replay) => replay.seqs.end = seq + 1,
                None => self.delivered_bytes += message.encoded_len() as u64,
            }
            if client.tap.is_some() {
                let sent = SentMessage {
                    queue: &self.consumer.queue,
                    tag: Some(&self.tag),
                    held: None,
                    seq,
                    redelivered: false,
                    message: &message,
                    properties: message.content().2,
                };
                tap::delivered(client, channel.number, &sent);
                // The next poll submits the firehose's messages.
                client.outbox.wake();
            }
        }
        if messages > 0 {
            client.stats.counts.messages_delivered_auto_ack += messages;
            let is_first = channel.flow.streamed(self.stream(), messages);
            channel.schedule_stats(client, is_first);
        }
        // The chunk of a view would have to be unpacked again.
        let is_unpacked = |(_, first): &(Seq, Message)| first.chunk_of_view().is_some();
        if self.unread.is_empty()
            || !self.unread.front().is_some_and(is_unpacked)
                && self
                    .replay
                    .as_mut()
                    .is_some_and(|replay| replay.gives_up_block(client))
        {
            self.unread = VecDeque::new();
        }
    }
}
