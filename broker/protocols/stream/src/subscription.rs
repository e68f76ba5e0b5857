//! One subscription: its credit, and the reader from which it takes a stream's messages.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp10_codec::internal::StreamFilter;
use leveret_node::internal::ListedSubscription;
use leveret_node::internal::streams::{GroupMember, GroupRole, OffsetSpec, StreamReader};
use leveret_node::session::{ClientSession, SessionChannel};
use leveret_topology::QueueInfo;

use crate::chunks::{CHUNK_BYTES_MAX, Chunks, encode_block};
use crate::timer::Timer;
use crate::writer::Writer;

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
        if !self.start_delay.is_over() || !reader.has_messages() {
            return false;
        }
        // A member of a group gets only deliveries, which end when the leader replaces the member.
        if self.credit > 0
            && self.filter.is_none()
            && role.is_none()
            && writer.frame_max >= CHUNK_BYTES_MAX
        {
            reader.try_replay(client, encode_block);
        }
        let committed = writer
            .sends_committed_offset
            .then(|| reader.last_offset(client).unwrap_or(0));
        let mut chunks = Chunks::new(self.id, committed, &mut self.credit, writer);
        let (mut sent, mut next_offset) = (0, None);
        let is_replaying = reader.replay(channel, client, |block, chunk| {
            let is_taken = chunks.add_encoded(block, chunk);
            if is_taken {
                sent += chunk.offsets.end - chunk.offsets.start;
                next_offset = Some(chunk.offsets.end);
            }
            is_taken
        });
        if !is_replaying {
            reader.read(channel, client, |message| {
                let is_wanted = self
                    .filter
                    .as_ref()
                    .is_none_or(|filter| filter.matches(message.message.content().2));
                let is_taken = !is_wanted || chunks.add(message);
                sent += u64::from(is_wanted && is_taken);
                next_offset = Some(message.offset + u64::from(is_taken));
                is_taken
            });
        }
        chunks.finish();
        self.listed.add_consumed(sent);
        self.listed.set_credits(self.credit.into());
        if next_offset.is_some() {
            self.listed.set_next_offset(next_offset);
        }
        !is_replaying && self.credit > 0 && reader.has_messages()
    }
}
