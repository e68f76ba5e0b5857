//! Answers with code 6 for a stream that is unavailable: it lacks a majority, or it is stalled.
//!
//! An election is no outage. The stream's commands then wait for the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_node::streams::SuspendedRequest;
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

#[derive(Default)]
pub(super) struct Outages {
    next_tick: Option<Timer>,
    /// The oldest unconfirmed batch, by group and number, and the ticks for which it has been that.
    oldest: Option<((u32, u64), u32)>,
    /// The publishers that an outage has ended. Their frames in flight get its code too.
    pub ended_publishers: BTreeSet<u8>,
    /// The publisher whose stream was last found available, and the time of that check.
    checked: Option<(u8, u64)>,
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
                let stream = self.client.stream_named(name);
                if !stream.is_some_and(|stream| self.client.refuses_publishes(&stream)) {
                    return Ok(());
                }
                Permission::Write
            }
            Request::Subscribe { .. }
            | Request::QueryOffset { .. }
            | Request::QueryPublisherSequence { .. }
            | Request::StreamStats { .. }
            | Request::ResolveOffsetSpec { .. }
                if self.client.is_stream_unavailable(name) =>
            {
                Permission::Read
            }
            _ => return Ok(()),
        };
        self.client.read_metadata(|view| {
            view.check(name, permission)?;
            expect_stream(view, name)
        })?;
        Err(Error::Routine(Code::STREAM_NOT_AVAILABLE))
    }

    /// Stores an offset, unless its stream is unavailable. The node would have to keep it.
    pub(super) fn store_offset(&mut self, stream: &str, reference: &str, offset: u64) -> Result {
        if self.client.is_stream_unavailable(stream) {
            return Err(Error::Routine(Code::STREAM_NOT_AVAILABLE));
        }
        Ok(self.client.store_offset(stream, reference, offset)?)
    }

    /// Publishes a frame, or refuses all its entries if its stream is unavailable.
    pub(super) fn publish_if_available(&mut self, frame: Publish<'_>) -> Result {
        let check = Some((frame.publisher, self.client.polled_ms()));
        if self.client.is_replicated() && self.outages.checked != check {
            match self.publishers.get(&frame.publisher) {
                Some(known) if self.client.refuses_publishes(known.stream()) => {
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
        let ended = streams.filter(|(_, stream)| self.client.refuses_publishes(stream));
        let ended = BTreeMap::from_iter(ended.map(|(id, stream)| (id, stream.name.clone())));
        self.outages.ended_publishers.extend(ended.keys());
        for stream in BTreeSet::from_iter(ended.into_values()) {
            self.fail_stream(&stream, "the stream has no majority, or does not commit");
        }
    }

    /// Gives up what waits for an unavailable stream. Each poll calls this.
    pub(super) fn follow_outages(&mut self) {
        if !self.client.is_replicated() {
            return;
        }
        let is_tick = self.outages.next_tick.take_if(|tick| tick.is_over());
        // In a minority, all streams wait alike, and the node decides whether its clients stay.
        if is_tick.is_some() && self.client.has_quorum() {
            let stalled = self.stalled_group();
            if self.client.give_up_publishes(stalled) {
                self.end_unavailable_publishers();
            }
            self.age_parked();
        }
        let waits = self.client.has_in_flight() || !self.parked.is_empty();
        if waits && self.outages.next_tick.is_none() {
            self.outages.next_tick = Some(Timer::start(TICK, &self.client));
        }
    }

    /// The group that has not committed in time, if its backpressure holds up a stream of
    /// another group. Giving up would not help the streams of the same group.
    fn stalled_group(&mut self) -> Option<u32> {
        let batch = self.client.oldest_unconfirmed()?;
        let earlier = self.outages.oldest.filter(|(known, _)| *known == batch);
        let ticks = earlier.map_or(0, |(_, ticks)| ticks.saturating_add(1));
        self.outages.oldest = Some((batch, ticks));
        let mut streams = self.used_streams();
        let is_stalled = ticks >= TIMEOUT_TICKS
            && self.client.is_in_flight_full()
            && streams.any(|stream| self.client.group_of_stream(stream) != batch.0);
        is_stalled.then_some(batch.0)
    }
}
