//! The state machine of a connection (part 2.4).
//!
//! A frame whose request waits for the node stays in the input, and is handled again from its start.
//! A handler therefore changes its session only after its last request, or records its [`Steps`].

mod attach;
mod consume;
mod dispatch;
mod endpoints;
mod handshake;
mod held;
mod intake;
mod late;
mod publish;

use std::sync::Arc;

use leveret_amqp10_codec::descriptor::{DISPOSITION, TRANSFER};
use leveret_amqp10_codec::{Frame, HEARTBEAT, Value};
use leveret_bytes::Location;
use leveret_node::session::driver::{ClientProtocol, Notice, Parsed, Reaction, Skimmed, Status};
use leveret_node::session::{
    ClientSession, Heartbeats, Lifecycle, Peer, SessionChannel, Sessions, generations,
};
use leveret_topology::Name;

use crate::error::{Error, ILLEGAL_STATE, Result};
use crate::session::channel_number;
use crate::wire::Wire;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    SaslHeader,
    SaslInit,
    /// The client chose PLAIN without an initial response.
    SaslResponse,
    AmqpHeader,
    Open,
    Running,
    /// The client has sent its close, and waits for the deletion of its exclusive queues.
    Finishing,
    /// The broker has sent its close, and ignores all frames until the client's.
    Closing,
    Closed,
}

/// The completed steps of the frame that is being handled.
#[derive(Debug, Default)]
struct Steps {
    /// The queue that an attach has declared or found.
    queue: Option<Name>,
    is_temporary: bool,
    is_declaring: bool,
    is_bound: bool,
    is_stream: Option<bool>,
    request: crate::management::Request,
    response: Option<Vec<u8>>,
}

/// One AMQP 1.0 connection. Its first input is the protocol header.
#[derive(Debug)]
pub struct Connection {
    phase: Phase,
    client: ClientSession,
    /// The sessions' channels, by [`channel_number`].
    channels: Vec<Option<Box<SessionChannel>>>,
    wire: Wire,
    /// The size of the largest frame that the client may send.
    frame_max: usize,
    /// The same for the broker.
    remote_frame_max: usize,
    heartbeats: Heartbeats,
    /// The client's container id, if it is short enough for the names of dynamic queues.
    container: Option<Box<str>>,
    /// The first unconsumed frame has been handled in part.
    is_suspended: bool,
    steps: Option<Box<Steps>>,
    /// The journal record that must be durable before the frame continues.
    hold: Option<Location>,
    /// The batch may hold a requeue.
    has_requeued: bool,
    intake: intake::Intake,
}

/// The channel of a session that has not ended.
#[inline]
fn channel_of(
    channels: &mut [Option<Box<SessionChannel>>],
    channel: u16,
) -> Result<&mut SessionChannel> {
    let found = channels
        .get_mut(usize::from(channel_number(channel)))
        .and_then(Option::as_deref_mut);
    found.ok_or_else(|| Error::connection(ILLEGAL_STATE, "the session has ended"))
}

impl Connection {
    /// Creates the state machine for an accepted socket.
    pub fn new(sessions: &Arc<Sessions>, peer: Peer) -> Connection {
        let client = ClientSession::new(sessions, "AMQP 1-0", peer);
        Connection {
            phase: Phase::SaslHeader,
            frame_max: handshake::initial_frame_max(&client),
            remote_frame_max: 0,
            client,
            channels: Vec::new(),
            wire: Wire::default(),
            heartbeats: Heartbeats::default(),
            container: None,
            is_suspended: false,
            steps: None,
            hold: None,
            has_requeued: false,
            intake: intake::Intake::default(),
        }
    }

    fn steps(&mut self) -> &mut Steps {
        self.steps.get_or_insert_default()
    }

    /// Ends one of a frame's requests, and waits until its journal record is durable.
    fn end_step(&mut self, at: Option<Location>) -> Result {
        self.client.end_request();
        self.hold = at.filter(|at| !self.client.is_durable(*at));
        if self.hold.is_some() {
            Err(Error::wait())
        } else {
            Ok(())
        }
    }

    /// Submits the batch, and sends the confirms that are ready.
    fn flush(&mut self) {
        self.acknowledge_presettled();
        self.client.flush(generations(&self.channels));
        self.client
            .send_confirms(&mut self.channels, &mut self.wire);
    }

    /// Releases the session, and keeps the phase.
    fn release(&mut self) {
        self.flush();
        (self.hold, self.is_suspended) = (None, false);
        let held = self.incoming_links(crate::link::Incoming::holds_settled);
        self.client.note_dropped_publishes(held.len() as u64);
        self.intake = intake::Intake::default();
        self.wire.sessions.clear();
        self.client.release(&mut self.channels);
    }
}

impl ClientProtocol for Connection {
    leveret_node::lend_parts!(client, channels, wire.output);

    #[inline(always)]
    fn status(&self) -> Status {
        Status {
            lifecycle: match self.phase {
                Phase::Running => Lifecycle::Open,
                Phase::Finishing => Lifecycle::Finishing,
                Phase::Closing => Lifecycle::Closing,
                Phase::Closed => Lifecycle::Closed,
                _ => Lifecycle::Handshake,
            },
            heartbeats: self.heartbeats,
            repeats_frame: self.is_suspended,
            awaited_record: self.hold,
            ..Status::default()
        }
    }

    fn parse(&mut self, bytes: &[u8]) -> Parsed {
        self.next_frame(bytes)
    }

    fn skim(&mut self, bytes: &[u8], _: bool) -> Option<(usize, Skimmed)> {
        let frame = Frame::parse(bytes, self.frame_max).ok()??;
        let kind = match (frame.code, frame.performative.fields()) {
            (Some(DISPOSITION), Ok([Value::Bool(true), _, _, _, _, _])) => Skimmed::Settlement,
            // The sixth field says that more frames of the message follow.
            (Some(TRANSFER), Ok([_, _, _, _, _, Value::Bool(true)])) => Skimmed::Other,
            (Some(TRANSFER), _) => Skimmed::Publishes(1),
            _ => Skimmed::Other,
        };
        Some((frame.size, kind))
    }

    fn announced_size(&self, partial: &[u8]) -> Option<usize> {
        Frame::size_of(partial).filter(|size| *size <= self.frame_max)
    }

    fn resume(&mut self) -> bool {
        self.hold.take_if(|at| self.client.is_durable(*at));
        self.intake.reserve(&mut self.client);
        if self.intake.are_held_due {
            self.publish_held();
        }
        true
    }

    fn after_input(&mut self) {
        self.detach_lost_senders();
    }

    fn after_deliveries(&mut self) {
        self.detach_lost_senders();
        if self.acknowledge_presettled() {
            self.flush();
        }
        self.serve_links();
    }

    fn notify(&mut self, notice: Notice) {
        match notice {
            Notice::Alarm => self.alarm_changed(),
            Notice::ConsumerCancelled(handle) => self.consumer_cancelled(handle, None),
            Notice::ConsumerFailed(handle, fault) => {
                self.consumer_cancelled(handle, Some(fault.into()))
            }
            Notice::ChannelFailed(number, fault) => self.end_sessions(vec![(number, fault)]),
            Notice::Close(fault) => self.close(&fault.into()),
            Notice::NoQuorum => self.finish_close(),
            Notice::HeartbeatDue => self.wire.output.buffer().extend_from_slice(&HEARTBEAT),
            Notice::FreeBuffers => (self.wire.scratch, self.intake.properties) = Default::default(),
            Notice::HungUp(_) | Notice::TimedOut(_) | Notice::Tick => {}
        }
    }

    fn timeout_reaction(&self, cancels: bool, _: &[u8]) -> Reaction {
        if cancels {
            Reaction::Suspend
        } else {
            Reaction::Requeue
        }
    }

    fn has_unsent(&self, number: u16, tags: &[u64]) -> bool {
        let session = self.wire.sessions.get(usize::from(number - 1));
        matches!(session, Some(Some(it)) if late::has_unsent(it, tags))
    }

    fn forget_late(&mut self, number: u16, tags: &[u64], reaction: Reaction) {
        if let Ok((session, out)) = self.wire.session(number - 1)
            && let Ok(open) = channel_of(&mut self.channels, number - 1)
        {
            let suspends = reaction == Reaction::Suspend;
            late::release(session, open, &self.client, out, tags, suspends);
        }
    }

    fn mark_redeliveries(&mut self) {
        if self.client.deliveries.take_lost(self.wire.has_leased()) {
            self.wire.mark_redelivered();
        }
    }

    fn before_report(&self) {
        let link_max = self.client.protocols().amqp10.link_max;
        for session in self.wire.sessions.iter().flatten() {
            let number = crate::session::channel_number(session.channel);
            if let Some(Some(channel)) = self.channels.get(usize::from(number)) {
                let report = channel.report(0);
                let described = session.describe(&report, link_max);
                report.flow.edit_notes(|it| it.session = Some(described));
            }
        }
    }

    fn own_bytes(&self) -> usize {
        self.wire.held_bytes() + self.intake.partial_bytes()
    }

    fn withholds_credit(&self) -> bool {
        self.has_publisher()
    }

    fn terminate(&mut self) {
        self.release();
        self.phase = Phase::Closed;
    }
}
