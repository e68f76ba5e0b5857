//! Answers with code 6 for a stream that is unavailable: it lacks a majority, or it is stalled.
//!
//! An election is no outage. The stream's commands then wait for the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_bytes::GroupId;
use leveret_node::streams::{SuspendedRequest, read_metadata, store_offset};
use leveret_stream_codec::{Code, Publish, Request};
use leveret_topology::Permission;

use super::Connection;
use super::lookup::expect_stream;
use super::parked::stream_of;
use crate::error::{Error, Result};
use crate::timer::Timer;

/// The interval of the checks while something waits for a stream.
const TICK: Duration = Duration::from_millis(250);
/// A stream has 8 s for an answer. RabbitMQ's clients give up a request after 10 s.
pub(super) const TIMEOUT_TICKS: u32 = 32;
/// The part of a reference that the log shows.
const LOGGED_BYTES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Outages {
    next_tick: Option<Timer>,

    /// The publishers that an outage has ended. Their frames in flight get its code too.
    pub ended_publishers: BTreeSet<u8>,
    /// The publisher whose stream was last found available, and the time of that check.
    checked: Option<(u8, u64)>,
    /// The connection has dropped an offset, and has logged that.
    has_dropped_offset: bool,
}

impl Connection {
    /// Fails a request that an unavailable stream would have to answer.
    pub(super) fn check_available(&mut self, request: &Request<'_>) -> Result {
        // A repeated request is given up where it waits.
        let is_new = !SuspendedRequest::is_for_leader(&self.client);
        let Some(name) = stream_of(request).filter(|_| is_new) else {
            return Ok(());
        };
        let permission = match request {
            Request::DeclarePublisher { .. } => {
                let stream = self.streams.find(&self.client, name);
                if !stream
                    .is_some_and(|stream| self.streams.refuses_publishes(&self.client, &stream))
                {
                    return Ok(());
                }
                Permission::Write
            }
            Request::Subscribe { .. }
            | Request::QueryOffset { .. }
            | Request::QueryPublisherSequence { .. }
            | Request::StreamStats { .. }
            | Request::ResolveOffsetSpec { .. }
                if self.streams.is_unavailable(&self.client, name) =>
            {
                Permission::Read
            }
            _ => return Ok(()),
        };
        read_metadata(&mut self.client, |view| {
            view.check(name, permission)?;
            expect_stream(view, name)
        })?;
        Err(Error::Routine(Code::STREAM_NOT_AVAILABLE))
    }

    /// Stores an offset, unless its stream is unavailable. The node would have to keep it.
    pub(super) fn store_offset(&mut self, stream: &str, reference: &str, offset: u64) -> Result {
        if self.streams.is_unavailable(&self.client, stream) {
            if !std::mem::replace(&mut self.outages.has_dropped_offset, true) {
                tracing::info!(
                    stream,
                    reference = &reference[..reference.floor_char_boundary(LOGGED_BYTES_MAX)],
                    "dropped an offset of an unavailable stream; its reader resumes at an earlier \
                     one unless it stores another"
                );
            }
            return Err(Error::Routine(Code::STREAM_NOT_AVAILABLE));
        }
        Ok(store_offset(&mut self.client, stream, reference, offset)?)
    }

    /// Publishes a frame, or refuses all its entries if its stream is unavailable.
    pub(super) fn publish_if_available(&mut self, frame: Publish<'_>) -> Result {
        let check = Some((frame.publisher, self.client.polled_ms()));
        if self.streams.is_replicated() && self.outages.checked != check {
            match self.publishers.get(&frame.publisher) {
                Some(known) if self.streams.refuses_publishes(&self.client, known.stream()) => {
                    self.end_unavailable_publishers();
                }
                _ => self.outages.checked = check,
            }
        }
        if !self.outages.ended_publishers.contains(&frame.publisher) {
            return self.publish(frame);
        }
        let (ids, code) = (
            Vec::from_iter(frame.entries().map(|entry| entry.id)),
            Code::STREAM_NOT_AVAILABLE,
        );
        self.writer.send_outcomes(frame.publisher, &ids, code);
        Err(Error::Routine(code))
    }

    /// Clients resend after a MetadataUpdate, but pass a PublishError on to the application. The
    /// update therefore precedes the errors.
    fn end_unavailable_publishers(&mut self) {
        let streams = self.publishers.iter().map(|(id, one)| (*id, one.stream()));
        let ended =
            streams.filter(|(_, stream)| self.streams.refuses_publishes(&self.client, stream));
        let ended = BTreeMap::from_iter(ended.map(|(id, stream)| (id, stream.name.clone())));
        self.outages.ended_publishers.extend(ended.keys());
        for stream in BTreeSet::from_iter(ended.into_values()) {
            self.fail_stream(&stream, "the stream has no majority, or does not commit");
        }
    }

    /// Gives up what waits for an unavailable stream. Each poll calls this.
    pub(super) fn follow_outages(&mut self) {
        if !self.streams.is_replicated() {
            return;
        }
        let is_tick = self.outages.next_tick.take_if(|tick| tick.is_over());
        // In a minority, all streams wait alike, and the node decides whether its clients stay.
        if is_tick.is_some() && self.client.has_quorum() {
            let stalled = self.stalled_group();
            if self.streams.give_up_publishes(&mut self.client, stalled) {
                self.end_unavailable_publishers();
            }
            self.age_parked();
        }
        let waits = self.client.publisher.has_in_flight() || !self.parked.is_empty();
        if waits && self.outages.next_tick.is_none() {
            self.outages.next_tick = Some(Timer::start(TICK, &self.client));
        }
    }

    /// The group that has not committed in time, if its backpressure holds up a stream of
    /// another group. Giving up would not help the streams of the same group.
    fn stalled_group(&mut self) -> Option<GroupId> {
        let (group, ticks) = self.streams.age_oldest_batch(&self.client)?;
        let mut streams = self.used_streams();
        let is_stalled = ticks >= TIMEOUT_TICKS
            && self.client.is_in_flight_full()
            && streams.any(|stream| self.streams.group_of(stream) != group);
        is_stalled.then_some(group)
    }
}
