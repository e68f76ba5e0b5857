//! One subscription: its credit, and the chunks that it builds from a stream's messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_amqp10_codec::internal::{StreamFilter, restore_verbatim};
use leveret_node::internal::ListedSubscription;
use leveret_node::internal::streams::{
    GroupMember, GroupRole, OffsetSpec, StreamMessage, StreamReader,
};
use leveret_node::session::{ClientSession, SessionChannel};
use leveret_stream_codec::internal::ChunkWriter;
use leveret_topology::QueueInfo;

use crate::writer::Writer;

/// A chunk takes no further message beyond this size.
const CHUNK_BYTES_MAX: usize = 120 << 10;
/// A body of this size ends its chunk, and is written without a copy.
const SHARED_BODY_BYTES_MIN: usize = 64 << 10;
/// A bound on the header and the annotations that a message of another protocol gains.
const CONVERSION_BYTES: usize = 1024;

/// A pause between the response to Subscribe and the subscription's first chunk. If one read has
/// both, the JavaScript client calls the application's handler before it has returned the consumer.
pub(crate) struct StartDelay(Arc<AtomicBool>);

impl StartDelay {
    const LENGTH: Duration = Duration::from_millis(10);

    /// Starts the pause, whose end wakes the connection.
    pub fn begin(client: &ClientSession) -> StartDelay {
        let delay = StartDelay(Arc::default());
        let (is_over, outbox) = (Arc::clone(&delay.0), Arc::clone(client.outbox()));
        leveret_host::spawn(async move {
            tokio::time::sleep(Self::LENGTH).await;
            is_over.store(true, Ordering::Release);
            outbox.wake();
        });
        delay
    }

    pub fn is_over(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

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
    pub start_delay: StartDelay,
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
        let mut chunks = Chunks {
            subscription: self.id,
            committed: writer
                .sends_committed_offset
                .then(|| reader.last_offset(client).unwrap_or(0)),
            credit: &mut self.credit,
            writer,
            open: None,
        };
        let (mut sent, mut next_offset) = (0, None);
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
        chunks.finish();
        self.listed.add_consumed(sent);
        self.listed.set_credits(self.credit.into());
        self.listed.set_next_offset(next_offset);
        self.credit > 0 && reader.has_messages()
    }
}

/// The chunk at the end of the output.
struct OpenChunk {
    frame: ChunkWriter,
    timestamp_ms: u64,
    /// The length of the output that further messages must not exceed.
    end_max: usize,
}

/// Divides messages into chunks. Clients derive a message's offset and time from its chunk, so a
/// chunk ends at each gap in the offsets and at each change of the time.
struct Chunks<'a> {
    subscription: u8,
    committed: Option<u64>,
    credit: &'a mut u32,
    writer: &'a mut Writer,
    open: Option<OpenChunk>,
}

impl Chunks<'_> {
    /// Returns `false` if the message needs a new chunk that has to wait.
    #[inline]
    fn add(&mut self, next: StreamMessage<'_>) -> bool {
        let content @ (_, _, properties, body) = next.message.content();
        let end = self.writer.output.buffer().len()
            + body.len()
            + 2 * properties.len()
            + CONVERSION_BYTES;
        let continues = |open: &OpenChunk| {
            open.frame.continues_at(next.offset)
                && open.timestamp_ms == next.timestamp_ms
                && end <= open.end_max
        };
        if !self.open.as_ref().is_some_and(continues) {
            self.begin(next);
        }
        let Some(open) = &mut self.open else {
            return false;
        };
        let output = &mut self.writer.output;
        let mut shared = None;
        open.frame.push(output.buffer(), |out| {
            match restore_verbatim(content, out) {
                tail @ [body, _] if body.len() >= SHARED_BODY_BYTES_MIN => shared = Some(tail),
                [body, footer] => {
                    out.extend_from_slice(body);
                    out.extend_from_slice(footer);
                }
            }
        });
        if let Some(tail) = shared
            && let Some(open) = self.open.take()
        {
            open.frame
                .finish_before(output.buffer(), open.timestamp_ms.cast_signed(), &tail);
            for part in tail {
                output.put_body(next.message, part);
            }
        }
        true
    }

    /// Ends the open chunk, and starts another if the credit and the output allow it.
    fn begin(&mut self, first: StreamMessage<'_>) {
        self.finish();
        if *self.credit == 0 || self.writer.output.is_full() {
            return;
        }
        *self.credit -= 1;
        let out = self.writer.output.buffer();
        let committed = self.committed.map(|offset| offset.max(first.offset));
        self.open = Some(OpenChunk {
            end_max: out.len() + CHUNK_BYTES_MAX.min(self.writer.frame_max),
            frame: ChunkWriter::begin(out, self.subscription, committed, first.offset),
            timestamp_ms: first.timestamp_ms,
        });
    }

    fn finish(&mut self) {
        if let Some(open) = self.open.take() {
            open.frame
                .finish(self.writer.output.buffer(), open.timestamp_ms.cast_signed());
        }
    }
}
