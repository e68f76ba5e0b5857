//! One subscription: its credit, and the reader from which it takes a stream's messages.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp10_codec::StreamFilter;
use leveret_node::ListedSubscription;
use leveret_node::session::{ClientSession, SessionChannel};
use leveret_node::streams::{GroupMember, OffsetSpec, StreamMessage, StreamReader};
use leveret_queue::GroupRole;
use leveret_topology::QueueInfo;

use crate::chunks::Chunks;
use crate::timer::Timer;
use crate::writer::Writer;

/// The size of a Deliver frame without its entries.
const DELIVER_HEAD_BYTES: usize = 65;
/// The most single messages that a filtered reader gets without wanting them, between two wanted ones.
const BRIDGED_MAX: usize = 64;

/// A pause between the response to Subscribe and the subscription's first chunk. If one read has
/// both, the JavaScript client calls the application's handler before it has returned the consumer.
pub(crate) const START_DELAY: Duration = Duration::from_millis(10);

/// The state of a single active consumer.
pub(crate) struct Member {
    pub group: GroupMember,
    /// The start that Subscribe gave.
    pub start: OffsetSpec,
    /// The latest ConsumerUpdate has activated the client.
    pub is_activated: bool,
    /// The correlation id of that ConsumerUpdate and its deadline, until the client answers.
    pub unanswered: Option<(u32, u64)>,
}

pub(crate) struct Subscription {
    pub id: u8,
    pub stream: Arc<QueueInfo>,
    /// A single active consumer has a reader only while it is active.
    pub reader: Option<StreamReader>,
    pub member: Option<Member>,
    pub filter: Option<StreamFilter>,
    /// The chunks that the client accepts.
    pub credit: u32,
    pub start_delay: Timer,
    pub listed: Arc<ListedSubscription>,
}

/// The consumer tag of a subscription's reader, as RabbitMQ lists it.
pub(crate) fn reader_tag(id: u8) -> Vec<u8> {
    format!("stream.subid-{id}").into_bytes()
}

/// The tag of the hidden consumer that is a subscription's member of its group.
pub(crate) fn member_tag(id: u8) -> Vec<u8> {
    format!("stream.member-{id}").into_bytes()
}

/// Whether a reader with this filter wants a message, or any message of a chunk.
#[inline]
fn is_wanted(filter: &StreamFilter, next: StreamMessage<'_>) -> bool {
    match next.message.as_chunk() {
        Some(chunk) => chunk
            .filter_values()
            .any(|value| filter.matches_value(value)),
        None => filter.matches(next.message.content().2),
    }
}

/// How many of the messages, of which the first is unwanted, join the open chunk so that it can take
/// the next wanted one. Each message of a stream with mixed values would otherwise cost a credit.
fn bridge<'a>(
    messages: impl Iterator<Item = StreamMessage<'a>> + Clone,
    filter: &StreamFilter,
    chunks: &Chunks<'_>,
) -> Option<usize> {
    let first = messages.clone().next()?;
    let mut bytes = 0;
    for (next, offset) in messages.take(BRIDGED_MAX).zip(first.offset..) {
        bytes += next.message.encoded_len();
        let is_neighbour = (next.offset, next.timestamp_ms) == (offset, first.timestamp_ms);
        if !is_neighbour || !chunks.continues_with(first, BRIDGED_MAX as u16, bytes) {
            return None;
        }
        if is_wanted(filter, next) {
            return Some((offset - first.offset) as usize);
        }
        if next.message.message_count() > 1 {
            return None;
        }
    }
    None
}

impl Subscription {
    pub fn start_reading(&mut self, reader: StreamReader, start: OffsetSpec) {
        self.reader = Some(reader);
        self.listed.set_next_offset(match start {
            OffsetSpec::First => Some(0),
            OffsetSpec::Offset(offset) => Some(offset),
            _ => None,
        });
    }

    pub fn add_credit(&mut self, chunks: u16) {
        self.credit = self.credit.saturating_add(chunks.into());
        self.listed.set_credits(self.credit.into());
    }

    /// Writes chunks until the credit, the output's space or the messages of one read are used up.
    /// Returns whether the subscription could send more.
    pub fn deliver(
        &mut self,
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        writer: &mut Writer,
    ) -> bool {
        let role = self.member.as_ref().map(|member| member.group.role());
        let (Some(reader), None | Some(GroupRole::Active)) = (&mut self.reader, role) else {
            return false;
        };
        if self.credit == 0 || !self.start_delay.is_over() || !reader.has_messages() {
            return false;
        }
        let chunk_bytes_max = writer.frame_max.saturating_sub(DELIVER_HEAD_BYTES);
        reader.unpack_batches(writer.unpacks_batches);
        reader.fill(channel, client, chunk_bytes_max, role.is_some());
        let committed = writer
            .sends_committed_offset
            .then(|| reader.last_offset(client).unwrap_or(0));
        let mut chunks = Chunks::new(self.id, committed, &mut self.credit, writer);
        let (mut taken, mut sent, mut bridged, mut next_offset) = (0, 0, 0, None);
        let mut unread = reader.unread(client);
        while let (from_next, Some(next)) = (unread.clone(), unread.next()) {
            let is_sent = self.filter.as_ref().is_none_or(|filter| {
                if bridged == 0 && !is_wanted(filter, next) {
                    let Some(count) = bridge(from_next, filter, &chunks) else {
                        return false;
                    };
                    bridged = count;
                }
                bridged = bridged.saturating_sub(1);
                true
            });
            next_offset = Some(next.offset);
            if is_sent && !chunks.add(next) {
                break;
            }
            let count = next.message.message_count();
            (taken, sent) = (taken + 1, sent + u64::from(is_sent) * count);
            next_offset = Some(next.offset + count);
        }
        drop(unread);
        chunks.finish();
        reader.finish(channel, client, taken);
        self.listed.add_consumed(sent);
        self.listed.set_credits(self.credit.into());
        if next_offset.is_some() {
            self.listed.set_next_offset(next_offset);
        }
        self.credit > 0 && reader.has_messages()
    }
}
