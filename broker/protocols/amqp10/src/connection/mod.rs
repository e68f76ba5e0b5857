//! The state machine of a connection (part 2.4).
//!
//! A frame whose request waits for the node stays in the input, and is handled again from its start.
//! A handler therefore changes its session only after its last request, or records its [`Steps`].

mod attach;
mod consume;
mod dispatch;
mod endpoints;
mod handshake;
mod publish;

use std::io::IoSlice;
use std::sync::Arc;

use leveret_amqp10_codec::{Frame, HEARTBEAT};
use leveret_node::outbox::Event;
use leveret_node::session::{
    Area, Charge, ClientSession, Flow, Heartbeats, Lifecycle, Location, Peer, ProtocolConnection,
    Reading, SessionChannel, Sessions, generations,
};
use leveret_topology::Name;

use crate::error::{Error, FORCED, ILLEGAL_STATE, Result};
use crate::message::outbound::FALSE;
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
    /// The first unconsumed frame has been handled in part.
    is_suspended: bool,
    steps: Option<Box<Steps>>,
    /// The journal record that must be durable before the frame continues.
    hold: Option<Location>,
    input_deferred: bool,
    /// The batch may hold a requeue.
    has_requeued: bool,
    intake: publish::Intake,
    charge: Charge,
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
            is_suspended: false,
            steps: None,
            hold: None,
            input_deferred: false,
            has_requeued: false,
            intake: publish::Intake::default(),
            charge: Charge::new(Area::Connections, 0),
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

    #[inline]
    fn must_wait(&self) -> bool {
        self.hold.is_some()
            || self.client.is_waiting()
            || self.wire.output.is_backlogged()
            || self.intake.is_stopped()
    }

    fn take_events(&mut self) {
        // A detach follows the deliveries of its link, and interrupts no frame.
        let (mut events, only_urgent) = (
            Vec::new(),
            self.is_suspended || self.client.has_deliveries(),
        );
        self.client.take_events(&mut events, only_urgent);
        for event in events {
            match event {
                Event::ConsumerCancelled { handle } => self.consumer_cancelled(handle),
                Event::Blocked(reason) => self.set_alarm(reason.is_some()),
                Event::Close(text) => self.close(&Error::connection(FORCED, text)),
                Event::Report(requester) => self.client.report(&self.channels, &requester),
            }
        }
    }

    fn free_buffers(&mut self) {
        self.wire.output.free();
        self.wire.scratch = Vec::new();
        self.intake.properties = Vec::new();
        self.client.free_buffers();
    }
}

impl ProtocolConnection for Connection {
    fn client(&self) -> &ClientSession {
        &self.client
    }

    fn client_mut(&mut self) -> &mut ClientSession {
        &mut self.client
    }

    fn input(&mut self, bytes: &[u8]) -> usize {
        self.client.begin_read();
        let mut used = 0;
        while used < bytes.len() && self.phase != Phase::Closed {
            if self.must_wait() || self.client.should_yield() {
                self.input_deferred = true;
                break;
            }
            match self.next_frame(&bytes[used..]) {
                0 => break,
                size => used += size,
            }
        }
        self.client.end_read(&self.channels);
        self.client
            .send_confirms(&mut self.channels, &mut self.wire);
        self.client.end_poll(&mut self.channels);
        used
    }

    fn take_input_deferred(&mut self) -> bool {
        std::mem::take(&mut self.input_deferred)
    }

    fn frame_size(&self, partial: &[u8]) -> Option<usize> {
        Frame::size_of(partial).filter(|size| *size <= self.frame_max)
    }

    fn poll(&mut self) {
        self.client.begin_poll();
        self.client.advance(&mut self.channels, &mut self.wire);
        self.intake.retry_reservation(&self.client);
        if self.client.has_rechecks() {
            match self.client.poll_rechecks(&self.channels, self.is_suspended) {
                Ok(refused) => self.end_sessions(refused),
                Err(fault) => self.close(&fault.into()),
            }
        }
        self.client.deliver(&mut self.channels, &mut self.wire);
        if self.acknowledge_presettled() {
            self.flush();
        }
        self.serve_links();
        if self.client.has_events() {
            self.take_events();
        }
        while self.client.await_journal(self.hold) {
            self.client
                .send_confirms(&mut self.channels, &mut self.wire);
            if self
                .hold
                .take_if(|at| self.client.is_durable(*at))
                .is_some()
            {
                self.client.outbox().wake();
            }
        }
        self.client.end_poll(&mut self.channels);
    }

    fn reading(&self) -> Reading {
        // A frame that has its answer must finish, because deliveries wait for it.
        let is_congested = self.client.outbox().is_congested() && !self.is_suspended;
        match self.phase {
            Phase::Closed => Reading::Over,
            _ if self.must_wait() || is_congested || self.client.is_in_flight_full() => Reading::No,
            _ => Reading::Yes,
        }
    }

    fn lifecycle(&self) -> Lifecycle {
        match self.phase {
            Phase::Running => Lifecycle::Open,
            Phase::Finishing => Lifecycle::Finishing,
            Phase::Closing => Lifecycle::Closing,
            Phase::Closed => Lifecycle::Closed,
            _ => Lifecycle::Handshake,
        }
    }

    fn flow(&self) -> Flow {
        match self.intake.alarm_allowance {
            Some(_) if self.intake.is_blocked => Flow::Blocked,
            // The transport drops the unread input of a blocked client that hangs up.
            Some(_) if matches!(self.reading(), Reading::Yes) && self.has_publisher() => {
                Flow::Blocked
            }
            Some(_) => Flow::Blocking,
            None if self.client.is_in_flight_full() || self.wire.output.is_backlogged() => {
                Flow::Flow
            }
            None => Flow::Running,
        }
    }

    fn mark_lost_deliveries(&mut self) {
        let mark =
            |from_flag: &mut [u8]| from_flag.iter_mut().take(1).for_each(|flag| *flag = FALSE);
        self.wire
            .output
            .mark_lost_deliveries(&mut self.client, mark);
    }

    fn has_output(&self) -> bool {
        !self.wire.output.is_empty()
    }

    fn output_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.wire.output.slices(slices)
    }

    fn advance_output(&mut self, count: usize) {
        self.wire.output.advance(count);
    }

    fn discard_output(&mut self) {
        self.wire.output.discard();
    }

    fn heartbeats(&self) -> Heartbeats {
        self.heartbeats
    }

    fn send_heartbeat(&mut self) {
        self.wire.output.buffer().extend_from_slice(&HEARTBEAT);
    }

    fn tick(&mut self) -> bool {
        if self.phase == Phase::Finishing && !self.client.has_quorum() {
            // The deletion is proposed, and completes without the client.
            self.finish_close();
        } else if !self.is_suspended {
            let timed_out = self.client.timed_out_channels(&self.channels);
            self.end_sessions(timed_out);
        }
        self.free_buffers();
        self.has_output()
    }

    fn account(&mut self, input_bytes: usize) {
        if self.client.alarms().memory() {
            self.free_buffers();
        }
        let held: usize = self
            .wire
            .sessions
            .iter()
            .flatten()
            .map(|it| it.held_bytes)
            .sum();
        let buffers = input_bytes + self.wire.output.capacity() + self.client.buffer_bytes();
        self.charge
            .set(size_of::<Connection>() + buffers + held + self.intake.partial_bytes());
    }

    fn abort(&mut self, why: &str) {
        if self.phase == Phase::Running {
            tracing::info!(connection = self.client.log_name(), "{why}");
        }
        self.release();
        self.phase = Phase::Closed;
    }

    fn release(&mut self) {
        self.flush();
        self.hold = None;
        self.intake = publish::Intake::default();
        self.wire.sessions.clear();
        self.client.release(&mut self.channels);
    }
}
