//! Frames that wait beside the input, so that one stream does not hold up the connection.
//!
//! A frame is parked if it waits for a stream's leader or for confirms. A later frame is parked
//! behind it only if the two concern the same subscription or publisher, or a stream that the first
//! deletes. Responses carry correlation ids, so they may leave in any order.

use leveret_node::session::Lifecycle;
use leveret_node::streams::SuspendedRequest;
use leveret_stream_codec::{ClientFrame, Request};
use leveret_topology::Name;

use super::outages::TIMEOUT_TICKS;
use super::{Connection, FrameProgress, channel_of};
use crate::error::{Error, Result};

/// The input stops while this many frames, or this many bytes of frames, are parked.
const FRAMES_MAX: usize = 1024;
const BYTES_MAX: usize = 1 << 20;

/// What a frame concerns.
#[derive(Default)]
struct Subjects {
    subscription: Option<u8>,
    publisher: Option<u8>,
    /// A stream or a super stream.
    stream: Option<Name>,
    deletes_stream: bool,
    closes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// The frame has not run yet.
    EarlierFrame,
    Leader,
    Confirms,
    /// The metadata, the journal or an authentication backend, which all streams need alike. The
    /// input and the other parked frames wait too.
    Node,
}

struct Parked {
    bytes: Box<[u8]>,
    subjects: Subjects,
    wait: Wait,
    /// The ticks for which the current wait has lasted.
    ticks: u32,
    progress: FrameProgress,
    request: SuspendedRequest,
}

impl Parked {
    fn precedes(&self, later: &Subjects) -> bool {
        let own = &self.subjects;
        let orders_stream = own.deletes_stream || self.wait == Wait::EarlierFrame;
        later.closes
            || own.subscription.is_some() && own.subscription == later.subscription
            || own.publisher.is_some() && own.publisher == later.publisher
            || orders_stream && own.stream.is_some() && own.stream == later.stream
    }
}

/// The parked frames of a connection, in the order of their arrival.
#[derive(Default)]
pub(super) struct ParkedFrames {
    frames: Vec<Parked>,
    /// The first frame of the input is a Publish that must follow a parked frame.
    holds_publish: bool,
}

impl ParkedFrames {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.frames.iter().map(|frame| frame.bytes.len()).sum()
    }

    #[inline]
    pub fn stops_input(&self) -> bool {
        let stops = |frame: &Parked| frame.subjects.closes || frame.wait == Wait::Node;
        !self.is_empty()
            && (self.holds_publish
                || self.frames.len() >= FRAMES_MAX
                || self.bytes() >= BYTES_MAX
                || self.frames.iter().any(stops))
    }

    /// Whether the frame at this position can make progress.
    fn is_ready(&self, at: usize) -> bool {
        let frame = &self.frames[at];
        match frame.wait {
            Wait::EarlierFrame => {
                let mut earlier = self.frames[..at].iter().rev();
                !earlier.any(|earlier| earlier.precedes(&frame.subjects))
            }
            _ => !frame.request.is_waiting(),
        }
    }
}

/// The stream or super stream that a request names.
pub(super) fn stream_of<'a>(request: &Request<'a>) -> Option<&'a str> {
    match *request {
        Request::DeclarePublisher { stream, .. }
        | Request::QueryPublisherSequence { stream, .. }
        | Request::Subscribe { stream, .. }
        | Request::QueryOffset { stream, .. }
        | Request::StreamStats { stream }
        | Request::ResolveOffsetSpec { stream, .. }
        | Request::Create { stream, .. }
        | Request::Delete { stream } => Some(stream),
        Request::Route { super_stream, .. } | Request::Partitions { super_stream } => {
            Some(super_stream)
        }
        Request::CreateSuperStream { name, .. } | Request::DeleteSuperStream { name } => Some(name),
        _ => None,
    }
}

impl Connection {
    fn subjects_of(&self, frame: &ClientFrame<'_>) -> Subjects {
        let mut subjects = Subjects::default();
        match frame {
            ClientFrame::Request { request, .. } => {
                subjects.stream = stream_of(request).map(Name::from);
                match *request {
                    Request::Subscribe { subscription, .. } => {
                        subjects.subscription = Some(subscription)
                    }
                    Request::Unsubscribe { subscription } => {
                        // The next member of its group must find the offset that it has stored.
                        let known = self.subscriptions.get(&subscription);
                        subjects.stream = known.map(|known| known.stream.name.clone());
                        subjects.subscription = Some(subscription);
                    }
                    Request::DeclarePublisher { publisher, .. }
                    | Request::DeletePublisher { publisher } => {
                        subjects.publisher = Some(publisher)
                    }
                    Request::Delete { .. } | Request::DeleteSuperStream { .. } => {
                        subjects.deletes_stream = true;
                    }
                    Request::Close { .. } => subjects.closes = true,
                    _ => {}
                }
            }
            ClientFrame::Publish(publish) => subjects.publisher = Some(publish.publisher),
            ClientFrame::Credit { subscription, .. } => subjects.subscription = Some(*subscription),
            ClientFrame::StoreOffset { stream, .. } => subjects.stream = Some(Name::from(*stream)),
            ClientFrame::ConsumerUpdateResponse { correlation, .. } => {
                if let Some(asked) = self.subscription_asked(*correlation) {
                    subjects.subscription = Some(asked.id);
                    subjects.stream = Some(asked.stream.name.clone());
                }
            }
            _ => {}
        }
        subjects
    }

    /// Keeps a new frame behind a parked one if their order matters. Returns `None` if the frame
    /// can run now, and otherwise whether it has left the input. A Publish is too large for that.
    pub(super) fn park_if_preceded(
        &mut self,
        frame: &ClientFrame<'_>,
        bytes: &[u8],
    ) -> Option<bool> {
        if self.parked.is_empty() {
            return None;
        }
        let subjects = self.subjects_of(frame);
        let mut parked = self.parked.frames.iter().rev();
        parked.find(|earlier| earlier.precedes(&subjects))?;
        if matches!(frame, ClientFrame::Publish(_)) {
            self.parked.holds_publish = true;
            return Some(false);
        }
        self.parked.frames.push(Parked {
            bytes: bytes.into(),
            subjects,
            wait: Wait::EarlierFrame,
            ticks: 0,
            progress: FrameProgress::default(),
            request: SuspendedRequest::default(),
        });
        Some(true)
    }

    /// Why the current frame waits.
    fn wait(&self) -> Wait {
        if self.frame.awaits_confirms {
            Wait::Confirms
        } else if SuspendedRequest::is_for_leader(&self.client) {
            Wait::Leader
        } else {
            Wait::Node
        }
    }

    /// Parks the current frame if it waits for one stream. Returns whether it has done so.
    pub(super) fn park_if_for_stream(&mut self, bytes: &[u8]) -> bool {
        if self.wait() == Wait::Node {
            return false;
        }
        let Ok(frame) = ClientFrame::parse(bytes) else {
            return false;
        };
        let subjects = self.subjects_of(&frame);
        self.park(self.parked.frames.len(), bytes.into(), subjects, 0);
        true
    }

    fn park(&mut self, at: usize, bytes: Box<[u8]>, subjects: Subjects, ticks: u32) {
        let wait = self.wait();
        let Ok(channel) = channel_of(&mut self.channels) else {
            return;
        };
        let mut frame = Parked {
            bytes,
            subjects,
            wait,
            // Only the wait for confirms continues from one run to the next.
            ticks: if wait == Wait::Confirms { ticks } else { 0 },
            progress: std::mem::take(&mut self.frame),
            request: SuspendedRequest::take(channel, &mut self.client),
        };
        frame.progress.is_repeated = true;
        if let Some(record) = frame.progress.awaited_record
            && self.client.await_journal(Some(record))
        {
            self.client.outbox().wake();
        }
        self.parked.frames.insert(at, frame);
        if self.give_up_if_hopeless(at) {
            self.client.outbox().wake();
        }
    }

    /// Ends the wait of a frame whose stream is unavailable or has not answered in time.
    fn give_up_if_hopeless(&mut self, at: usize) -> bool {
        let frame = &mut self.parked.frames[at];
        let planned = frame.progress.plan.as_ref().and_then(|plan| plan.stream());
        let stream = planned.or(frame.subjects.stream.as_ref());
        let is_hopeless = frame.ticks >= TIMEOUT_TICKS
            || frame.wait == Wait::Leader
                && stream.is_some_and(|name| self.streams.is_unavailable(&self.client, name));
        if is_hopeless {
            frame.progress.is_given_up = true;
            frame.request.give_up();
        }
        is_hopeless
    }

    /// Counts one tick for the frames that wait for a stream.
    pub(super) fn age_parked(&mut self) {
        for at in 0..self.parked.frames.len() {
            let frame = &mut self.parked.frames[at];
            if matches!(frame.wait, Wait::Leader | Wait::Confirms) {
                frame.ticks += 1;
                self.give_up_if_hopeless(at);
            }
        }
    }

    /// Runs the parked frames that can make progress.
    pub(super) fn run_parked(&mut self) {
        // A session can ask an authentication backend only one question at a time.
        let awaits_node = |frame: &Parked| frame.wait == Wait::Node && frame.request.is_waiting();
        if self.parked.is_empty()
            || self.client.has_open_request()
            || self.parked.frames.iter().any(awaits_node)
        {
            return;
        }
        let (first_of_input, mut at) = (std::mem::take(&mut self.frame), 0);
        while at < self.parked.frames.len() {
            if self.parked.is_ready(at) && self.run_parked_at(at) {
                self.parked.holds_publish = false;
            } else if self.parked.frames.get(at).is_some_and(awaits_node) {
                break;
            } else {
                at += 1;
            }
        }
        if self.lifecycle == Lifecycle::Open {
            self.frame = first_of_input;
            self.flush();
        }
    }

    /// Returns whether the frame has ended.
    fn run_parked_at(&mut self, at: usize) -> bool {
        let parked = self.parked.frames.remove(at);
        let Ok(channel) = channel_of(&mut self.channels) else {
            return true;
        };
        parked.request.resume(channel, &mut self.client);
        self.frame = parked.progress;
        self.client.begin_request();
        let result = ClientFrame::parse(&parked.bytes).map_or(Ok(()), |frame| self.handle(frame));
        if let Err(Error::Waits) = result {
            self.park(at, parked.bytes, parked.subjects, parked.ticks);
            return false;
        }
        self.conclude(result);
        if let Ok(channel) = channel_of(&mut self.channels) {
            SuspendedRequest::end(channel, &mut self.client);
        }
        self.frame = FrameProgress::default();
        true
    }

    /// Parks the current frame until the confirms are sent, if that `is_needed`.
    pub(super) fn await_confirms_if(&mut self, is_needed: bool) -> Result {
        self.frame.awaits_confirms = is_needed && !self.frame.is_given_up;
        if self.frame.awaits_confirms {
            return Err(Error::Waits);
        }
        Ok(())
    }
}
