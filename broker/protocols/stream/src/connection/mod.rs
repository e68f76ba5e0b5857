//! The state of a connection: its input, the changes that it follows, and its end.
//!
//! A frame that has to wait is handled again, so a handler must be safe to repeat. It stays in the
//! input, unless it waits for one stream: see `parked`.

mod dispatch;
mod groups;
mod handshake;
mod lookup;
mod metadata;
mod outages;
mod parked;
mod publish;
mod subscribe;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::Location;
use leveret_config::StreamSettings;
use leveret_node::Reservation;
use leveret_node::session::driver::{
    ClientProtocol, Notice, Parsed, RESERVED_BYTES_MIN, Skimmed, Status,
};
use leveret_node::session::{
    ClientSession, Ending, Heartbeats, Lifecycle, Peer, Refused, SessionChannel, Sessions,
    generations,
};
use leveret_node::streams::StreamMonitor;
use leveret_stream_codec::{ClientFrame, Code, Key, Publish, SIZE_BYTES, ServerFrame, next_frame};
use leveret_topology::QueueInfo;

use crate::error::{Error, Result};
use crate::subscription::Subscription;
use crate::writer::Writer;

/// The number of the connection's one channel, which is also its index in [`ChannelSlots`].
const CHANNEL: u16 = 1;
/// The offset of the publisher's id in a Publish frame, after the size, the key and the version.
const PUBLISHER_AT: usize = SIZE_BYTES + 4;

type ChannelSlots = [Option<Box<SessionChannel>>; 2];

fn channel_of(slots: &mut ChannelSlots) -> Result<&mut SessionChannel> {
    slots[usize::from(CHANNEL)]
        .as_deref_mut()
        .ok_or(Error::Routine(Code::INTERNAL_ERROR))
}

/// One client of the stream protocol.
pub struct Connection {
    client: ClientSession,
    channels: ChannelSlots,
    writer: Writer,
    lifecycle: Lifecycle,
    heartbeats: Heartbeats,
    handshake: handshake::Handshake,
    publishers: BTreeMap<u8, publish::Publisher>,
    subscriptions: BTreeMap<u8, Subscription>,
    /// The largest frame that the client may send.
    input_frame_max: usize,
    frame: FrameProgress,
    parked: parked::ParkedFrames,
    outages: outages::Outages,
    /// The bytes that the current read has published.
    published_bytes: usize,
    /// The subscription that delivers first in the next poll.
    next_subscription: u8,
    /// The correlation id of the broker's latest request.
    last_correlation: u32,
    streams: StreamMonitor,
}

/// How far a frame has been handled.
#[derive(Default)]
struct FrameProgress {
    is_repeated: bool,
    /// The frame has had to wait for the end of an alarm, or for memory.
    was_held: bool,
    /// The memory of a large frame.
    reservation: Option<Reservation>,
    /// The entries of a Publish that are published or refused.
    published: usize,
    /// The length of the remaining entries, once the Publish has had to wait.
    unread_bytes: Option<usize>,
    has_batches: bool,
    plan: Option<topology::Plan>,
    awaited_record: Option<Location>,
    awaits_confirms: bool,
    /// The frame has stopped waiting for an unavailable stream.
    is_given_up: bool,
}

impl Connection {
    /// Creates the state machine for an accepted socket.
    pub fn new(sessions: &Arc<Sessions>, peer: Peer) -> Connection {
        let client = ClientSession::new(sessions, "stream", peer);
        Connection {
            input_frame_max: handshake::initial_frame_max(&client),
            client,
            channels: [None, None],
            writer: Writer::default(),
            lifecycle: Lifecycle::Handshake,
            heartbeats: Heartbeats::default(),
            handshake: Default::default(),
            publishers: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            frame: FrameProgress::default(),
            parked: Default::default(),
            outages: Default::default(),
            published_bytes: 0,
            next_subscription: 0,
            last_correlation: 0,
            streams: StreamMonitor::new(sessions),
        }
    }

    fn settings(&self) -> &StreamSettings {
        &self.client.protocols().stream
    }

    fn flush(&mut self) {
        self.client.flush(generations(&self.channels));
    }

    /// Why the frame with which `input` starts must wait. Reserves memory for a large one.
    fn hold(&mut self, input: &[u8]) -> Option<Parsed> {
        let (size, key) = (
            self.announced_size(input)?,
            input.get(SIZE_BYTES..)?.first_chunk()?,
        );
        // Batches can unpack to much more than the frame has reserved.
        let arriving = self
            .frame
            .reservation
            .as_ref()
            .filter(|_| !self.frame.has_batches);
        if Key(u16::from_be_bytes(*key)) == Key::PUBLISH
            && (self.client.flow.blocks_publish(arriving) || self.is_abandoned(input))
        {
            self.client.end_request();
            self.frame.is_repeated = false;
            return Some(Parsed::Blocked);
        }
        if size >= RESERVED_BYTES_MIN && input.len() < size && self.frame.reservation.is_none() {
            self.frame.reservation = self.client.flow.admit_body(size as u64, true);
            return self.frame.reservation.is_none().then_some(Parsed::Deferred);
        }
        None
    }

    /// Whether this frame of a named publisher is left behind in an alarm. That publisher may have
    /// continued on another node, where the stream would take its new messages for duplicates.
    fn is_abandoned(&self, publish: &[u8]) -> bool {
        self.client.flow.has_hung_up()
            && self.client.flow.alarm().is_some()
            && (publish.get(PUBLISHER_AT))
                .and_then(|id| self.publishers.get(id))
                .is_some_and(publish::Publisher::is_named)
    }

    /// The stream of each publisher and subscription.
    fn used_streams(&self) -> impl Iterator<Item = &Arc<QueueInfo>> {
        let written = self.publishers.values().map(publish::Publisher::stream);
        written.chain(
            self.subscriptions
                .values()
                .map(|subscription| &subscription.stream),
        )
    }

    fn end_deleted_streams(&mut self) {
        if self.streams.take_metadata_change() {
            let deleted = self
                .used_streams()
                .filter(|stream| self.client.is_deleted(stream));
            for stream in BTreeSet::from_iter(deleted.map(|stream| stream.name.clone())) {
                self.fail_stream(&stream, "the stream was deleted");
            }
        }
    }

    /// Like [`Self::end_stream`], for a reason that the log does not have yet.
    fn fail_stream(&mut self, stream: &str, reason: &str) {
        self.client.log(Refused {
            queue: Some(stream.to_owned()),
            ..self.client.refused(Ending::Link, reason)
        });
        self.end_stream(stream);
    }

    /// Ends all publishers and subscriptions of a stream. The protocol cannot end only one of them.
    fn end_stream(&mut self, stream: &str) {
        self.publishers
            .retain(|_, publisher| publisher.stream().name.as_str() != stream);
        let ended = self
            .subscriptions
            .values()
            .filter(|subscription| subscription.stream.name.as_str() == stream);
        for id in Vec::from_iter(ended.map(|subscription| subscription.id)) {
            self.remove_subscription(id);
        }
        let code = Code::STREAM_NOT_AVAILABLE;
        self.streams.count_error(code.0);
        self.writer
            .send(&ServerFrame::MetadataUpdate { code, stream });
    }

    /// Acts on deleted streams, rejected publishes and the roles in consumer groups.
    fn follow_changes(&mut self) {
        self.end_deleted_streams();
        self.end_rejected_publishers();
        self.follow_groups();
    }

    /// Ends the connection with a Close frame. A client that has not logged in gets none.
    fn close_with(&mut self, code: Code, reason: &str) {
        self.streams.count_error(code.0);
        if self.lifecycle == Lifecycle::Open {
            let correlation = self.last_correlation.wrapping_add(1);
            self.writer.send(&ServerFrame::Close {
                correlation,
                code,
                reason,
            });
        }
        self.end(reason);
    }

    fn end(&mut self, reason: &str) {
        if self.lifecycle != Lifecycle::Closed {
            self.client.log_close(reason, None);
            self.terminate();
        }
    }
}

impl ClientProtocol for Connection {
    leveret_node::lend_parts!(client, channels, writer.output);

    #[inline]
    fn status(&self) -> Status {
        Status {
            lifecycle: self.lifecycle,
            heartbeats: self.heartbeats,
            repeats_frame: self.frame.is_repeated,
            is_backlogged: self.parked.stops_input(),
            awaited_record: self.frame.awaited_record,
            ..Status::default()
        }
    }

    fn announced_size(&self, partial: &[u8]) -> Option<usize> {
        let size = u32::from_be_bytes(*partial.first_chunk()?) as usize;
        // The task collects a large frame without a further `parse`, so `hold` needs the key first.
        let has_key = partial.len() >= SIZE_BYTES + size_of::<Key>();
        (has_key && size <= self.input_frame_max).then_some(SIZE_BYTES + size)
    }

    fn skim(&mut self, bytes: &[u8], _: bool) -> Option<(usize, Skimmed)> {
        let size = self.announced_size(bytes)?;
        let key = Key(u16::from_be_bytes(*bytes.get(SIZE_BYTES..)?.first_chunk()?));
        if key != Key::PUBLISH {
            return Some((size, Skimmed::Other));
        }
        let entries = u32::from_be_bytes(*bytes.get(PUBLISHER_AT + 1..)?.first_chunk()?);
        // An entry has an id of 8 bytes, which bounds a wrong count.
        let entries_max = u32::try_from(size / 8).unwrap_or(u32::MAX);
        Some((size, Skimmed::Publishes(entries.min(entries_max))))
    }

    fn parse(&mut self, input: &[u8]) -> Parsed {
        if let Some(held) = self.hold(input) {
            self.frame.was_held = true;
            return held;
        }
        let bytes = match next_frame(input, self.input_frame_max) {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return Parsed::Incomplete,
            Err(error) => {
                self.refuse_frame(Code::FRAME_TOO_LARGE, &error.to_string());
                return Parsed::Consumed(input.len());
            }
        };
        let was_repeated = self.frame.is_repeated;
        if !was_repeated {
            self.end_deleted_streams();
        }
        self.client.begin_request();
        let frame = match self.frame.unread_bytes {
            Some(unread) => Publish::resume(bytes, unread).map(ClientFrame::Publish),
            None => ClientFrame::parse(bytes),
        };
        let frame = frame.map_err(|error| Error::Fatal(Code::UNKNOWN_FRAME, error.to_string()));
        let preceded = frame.as_ref().ok().filter(|_| !was_repeated);
        let result = match preceded.and_then(|frame| self.park_if_preceded(frame, bytes)) {
            Some(false) => return Parsed::Deferred,
            Some(true) => Ok(()),
            None => frame.and_then(|frame| self.handle(frame)),
        };
        if !matches!(result, Err(Error::Waits)) {
            self.conclude(result);
        } else if !self.park_if_for_stream(bytes) {
            self.frame.is_repeated = true;
            return Parsed::Deferred;
        }
        self.client.end_request();
        if self.frame.was_held {
            self.restart_answer_timeouts();
        }
        self.frame = FrameProgress::default();
        if was_repeated {
            // A client that pipelines requests has an unfinished frame at every poll.
            self.run_parked();
            self.follow_changes();
        }
        Parsed::Consumed(SIZE_BYTES + bytes.len())
    }

    fn after_input(&mut self) {
        self.published_bytes = 0;
    }

    fn resume(&mut self) -> bool {
        self.frame
            .awaited_record
            .take_if(|at| self.client.is_durable(*at));
        true
    }

    fn after_deliveries(&mut self) {
        self.follow_outages();
        self.run_parked();
        if !self.frame.is_repeated {
            self.follow_changes();
        }
        self.deliver_chunks();
    }

    fn notify(&mut self, notice: Notice) {
        match notice {
            Notice::ConsumerCancelled(handle) | Notice::ConsumerFailed(handle, _) => {
                self.consumer_cancelled(handle)
            }
            // As in RabbitMQ, only the socket closes. Clients reconnect after that.
            Notice::Close(fault) if fault.code == ReplyCode::ConnectionForced => {
                self.end(&fault.text)
            }
            // The user has lost a permission.
            Notice::Close(fault) | Notice::ChannelFailed(_, fault) => {
                self.close_with(Code::ACCESS_REFUSED, &fault.text)
            }
            Notice::HeartbeatDue => self.writer.send(&ServerFrame::Heartbeat),
            Notice::Tick => self.check_unanswered_updates(),
            Notice::FreeBuffers => self.writer.free_buffers(),
            Notice::Alarm | Notice::NoQuorum | Notice::HungUp(_) | Notice::TimedOut(_) => {}
        }
    }

    /// The protocol has no mark for a redelivery.
    fn mark_redeliveries(&mut self) {}

    fn own_bytes(&self) -> usize {
        self.writer.own_bytes() + self.parked.bytes()
    }

    fn terminate(&mut self) {
        self.lifecycle = Lifecycle::Closed;
        self.frame = FrameProgress::default();
        self.parked = Default::default();
        self.publishers.clear();
        self.subscriptions.clear();
        self.client.flush(|_| 0);
        self.client.release(&mut self.channels);
    }
}
