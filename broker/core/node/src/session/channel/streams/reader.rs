//! A consumer of a stream that sends no acks. The protocol takes its messages when it has credit.

use std::sync::Arc;

use leveret_queue::{Delivery, Message};
use leveret_topology::QueueInfo;

use super::{Inbox, OffsetSpec};
use crate::session::channel::tap::{self, SentMessage};
use crate::session::{ClientSession, Fault, SessionChannel};

/// A message of a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamMessage<'a> {
    /// Its offset.
    pub offset: u64,
    /// When it was published, in milliseconds since the Unix epoch.
    pub timestamp_ms: u64,
    /// The message as it is stored, with any original.
    pub message: &'a Message,
}

/// A consumer of a channel, which [`SessionChannel::release_consumer`] ends.
#[derive(Debug)]
pub struct StreamReader {
    stream: Arc<QueueInfo>,
    tag: Box<[u8]>,
    inbox: Arc<Inbox>,
    /// The deliveries that have left the inbox and were not read yet.
    unread: std::vec::IntoIter<Delivery>,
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
            stream: subscription.queue,
            tag: tag.into(),
            inbox,
            unread: Default::default(),
        })
    }

    /// The stream.
    pub fn stream(&self) -> &Arc<QueueInfo> {
        &self.stream
    }

    /// Whether [`StreamReader::read`] would offer a message. Only new messages wake the connection.
    pub fn has_messages(&self) -> bool {
        self.unread.len() > 0 || self.inbox.last_seq().is_some()
    }

    /// The stream's highest offset that this node knows, from its replica or from the waiting messages.
    pub fn last_offset(&self, client: &ClientSession) -> Option<u64> {
        let unread = self.unread.as_slice().last().map(|delivery| delivery.seq);
        let stored = crate::queues::streams::last_seq(&client.parts.queues, &self.stream);
        stored
            .max(unread)
            .max(self.inbox.last_seq())?
            .checked_sub(1)
    }

    /// Offers waiting messages in order, until `take` declines one. Returns how many it has taken.
    #[inline]
    pub fn read(
        &mut self,
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        mut take: impl FnMut(StreamMessage<'_>) -> bool,
    ) -> usize {
        if self.unread.len() == 0 {
            self.unread = self.inbox.take(channel, client).into_iter();
        }
        let wall_offset_ms = client.base.queue_time().wall_offset_ms();
        let taken = self.unread.as_slice().iter().take_while(|delivery| {
            take(StreamMessage {
                offset: delivery.seq.saturating_sub(1),
                timestamp_ms: delivery
                    .message
                    .time_ms()
                    .saturating_add_signed(wall_offset_ms),
                message: &delivery.message,
            })
        });
        let count = taken.count();
        self.finish(channel, client, count);
        count
    }

    /// Counts, traces and drops the first `count` unread messages.
    fn finish(&mut self, channel: &mut SessionChannel, client: &mut ClientSession, count: usize) {
        for delivery in self.unread.by_ref().take(count) {
            client.counts.delivered(true, false);
            let is_first = channel.flow.delivered(&self.stream, true, false);
            channel.schedule_stats(client, is_first);
            if client.tap.is_some() {
                let sent = SentMessage {
                    queue: &self.stream,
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
