//! The state of a connection: its input, its backpressure and its end.

mod commands;
mod login;
mod steps;

use std::collections::{BTreeMap, VecDeque};
use std::io::IoSlice;
use std::sync::Arc;

use leveret_config::Protocol;
use leveret_node::Reservation;
use leveret_node::outbox::Event;
use leveret_node::session::{
    Area, Charge, ClientSession, Fault, Flow, Heartbeats, Lifecycle, Peer, ProtocolConnection,
    Reading, SessionChannel, Sessions, generations,
};

use crate::error::{Error, Result, fatal, shown};
use crate::frame::{Frame, padding};
use crate::writer::{ID_TAG, Writer, mark_redelivered};
use commands::Transaction;
use steps::Step;

/// The number of the connection's one channel.
const CHANNEL: u16 = 1;
/// A body of this size or larger needs a reservation.
const RESERVED_BYTES_MIN: usize = 256 << 10;

/// One STOMP client.
pub struct Connection {
    client: ClientSession,
    channels: [Option<Box<SessionChannel>>; 2],
    writer: Writer,
    lifecycle: Lifecycle,
    heartbeats: Heartbeats,
    /// The user and the password of the WebSocket request.
    http_login: Option<(String, Vec<u8>)>,
    /// The frame whose body is arriving.
    incoming: Option<Frame>,
    reservation: Option<Reservation>,
    /// The body of `incoming` waits for the end of an alarm, or for a reservation.
    is_body_held: bool,
    /// The remaining work of the last frame. The next frame waits for it.
    steps: VecDeque<Step>,
    /// The receipt id of that frame, which an error names.
    receipt: Option<Vec<u8>>,
    transactions: BTreeMap<Vec<u8>, Transaction>,
    /// The steps of a COMMIT are running.
    is_committing: bool,
    has_alarm: bool,
    input_deferred: bool,
    charge: Charge,
}

impl Connection {
    /// Creates the state machine for an accepted socket. `http_login` is the user and the password
    /// of a WebSocket request.
    pub fn new(
        sessions: &Arc<Sessions>,
        peer: Peer,
        protocol: Protocol,
        http_login: Option<(String, Vec<u8>)>,
    ) -> Connection {
        let writer = Writer::new(Arc::clone(sessions.protocols()), protocol.is_web());
        Connection {
            client: ClientSession::new(sessions, login::protocol_name(&writer), peer),
            channels: [None, None],
            http_login: http_login.filter(|_| writer.settings.stomp.use_http_auth),
            writer,
            lifecycle: Lifecycle::Handshake,
            heartbeats: Heartbeats::default(),
            incoming: None,
            reservation: None,
            is_body_held: false,
            steps: VecDeque::new(),
            receipt: None,
            transactions: BTreeMap::new(),
            is_committing: false,
            has_alarm: false,
            input_deferred: false,
            charge: Charge::new(Area::Connections, 0),
        }
    }

    /// Reads the next part of a frame. Returns the bytes consumed, or `None` if it needs more.
    fn read(&mut self, bytes: &[u8]) -> Result<Option<usize>> {
        if let Some(frame) = &mut self.incoming {
            let (used, is_complete) = frame.read_body(bytes)?;
            if let Some(frame) = self.incoming.take_if(|_| is_complete) {
                self.reservation = None;
                self.translate(frame)?;
            }
            return Ok(Some(used));
        }
        if let skipped @ 1.. = padding(bytes) {
            return Ok(Some(skipped));
        }
        let settings = &self.writer.settings.stomp;
        let bytes_max = match self.lifecycle {
            Lifecycle::Handshake => settings.max_frame_size_unauthenticated,
            _ => settings.max_frame_size,
        };
        self.receipt = None;
        let Some((frame, size)) =
            Frame::parse_head(bytes, self.writer.version, bytes_max as usize)?
        else {
            return Ok(None);
        };
        self.receipt = frame.get("receipt").map(Vec::from);
        if self.lifecycle == Lifecycle::Handshake && !matches!(frame.command, "CONNECT" | "STOMP") {
            if !settings.implicit_connect {
                return Err(fatal(
                    "Illegal command",
                    "You must log in using CONNECT first",
                ));
            }
            self.connect(&Frame::default())?;
            return Ok(Some(0));
        }
        self.client
            .check_body_size(frame.content_length.unwrap_or(0) as u64)?;
        self.incoming = Some(frame);
        Ok(Some(size))
    }

    /// Whether the next bytes of the arriving body must wait. Reserves memory for a large one.
    fn must_hold_body(&mut self) -> bool {
        let Some(frame) = self
            .incoming
            .as_ref()
            .filter(|_| self.reservation.is_none())
        else {
            // Only the rest of a reserved body can free its memory.
            return false;
        };
        if self.has_alarm && frame.command == "SEND" {
            return true;
        }
        if frame.content_length.unwrap_or(frame.body.len()) < RESERVED_BYTES_MIN {
            return false;
        }
        let size = frame.content_length.unwrap_or(frame.body_bytes_max);
        self.reservation = self.client.reserve_body(size as u64, true);
        self.reservation.is_none()
    }

    fn flush(&mut self) {
        self.client.flush(generations(&self.channels));
        self.client
            .send_confirms(&mut self.channels, &mut self.writer);
    }

    fn handle_events(&mut self) {
        let mut events = Vec::new();
        let is_held = !self.steps.is_empty() || self.client.has_deliveries();
        self.client.take_events(&mut events, is_held);
        for event in events {
            match event {
                Event::ConsumerCancelled { handle } => self.consumer_cancelled(handle),
                Event::Blocked(reason) => self.has_alarm = reason.is_some(),
                Event::Close(text) => self.interrupt(fatal("connection_forced", text)),
                Event::Report(requester) => self.client.report(&self.channels, &requester),
            }
        }
    }

    /// As in RabbitMQ, this ERROR leaves the connection and its other subscriptions open.
    fn consumer_cancelled(&mut self, handle: u64) {
        let (_, _, index) = SessionChannel::split_handle(handle);
        if let [_, Some(channel)] = &mut self.channels
            && let Some(tag) = channel.cancel_by_broker(&self.client, index)
        {
            self.writer.end_subscription(&tag);
            let id = tag.get(ID_TAG.len()..).unwrap_or_default();
            let detail = format!("The broker has ended the subscription '{}'.\n", shown(id));
            self.writer.error(
                "Server cancelled subscription",
                &detail,
                Some(("subscription", id)),
            );
        }
    }

    fn close_channel(&mut self, mut failed: Vec<(u16, Fault)>) {
        if let Some((_, fault)) = failed.pop() {
            self.interrupt(fault.into());
        }
    }

    /// Ends the connection for a reason that no frame gave.
    fn interrupt(&mut self, error: Error) {
        self.receipt = None;
        self.end(Some(error));
    }

    /// Ends the connection. The ERROR of a refused message takes precedence over `error`.
    fn end(&mut self, mut error: Option<Error>) {
        if self.lifecycle == Lifecycle::Closed {
            return;
        }
        self.flush();
        if let Some(Error::Refused(fault)) = &error {
            self.client.note_refusal(fault);
            error = Some(fatal(&fault.code.name().to_lowercase(), &fault.text));
        }
        if let Some(id) = self.writer.refused_receipt() {
            self.receipt = Some(id.to_vec());
            let detail = "A queue has refused a message that was sent since the last receipt.\n";
            error = Some(fatal("Message refused", detail));
        }
        if let Some(Error::Fatal(message, detail)) = error {
            let (connection, text) = (self.client.log_name(), detail.trim_end());
            tracing::info!(
                connection,
                error = message,
                text,
                "closing a STOMP connection"
            );
            self.writer.error(
                &message,
                &detail,
                self.receipt.as_deref().map(|id| ("receipt-id", id)),
            );
        }
        self.release();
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
        while let Some(rest) = bytes.get(used..).filter(|rest| !rest.is_empty()) {
            self.is_body_held = self.must_hold_body();
            if self.reading() != Reading::Yes || self.client.should_yield() {
                self.input_deferred = true;
                break;
            }
            match self.read(rest) {
                Ok(None) => break,
                Ok(Some(count)) => used += count,
                Err(error) => self.fail(error),
            }
            self.run_steps();
        }
        self.client.end_read(&self.channels);
        self.client.end_poll(&mut self.channels);
        used
    }

    fn take_input_deferred(&mut self) -> bool {
        std::mem::take(&mut self.input_deferred)
    }

    /// The connection collects a body itself, because a frame need not give its length.
    fn frame_size(&self, _: &[u8]) -> Option<usize> {
        None
    }

    fn poll(&mut self) {
        let was_held = self.reading() == Reading::No;
        self.client.begin_poll();
        loop {
            self.client.advance(&mut self.channels, &mut self.writer);
            if !self.steps.is_empty() {
                self.run_steps();
                self.client.end_read(&self.channels);
                self.client
                    .send_confirms(&mut self.channels, &mut self.writer);
            }
            if self.client.has_rechecks() {
                match self.client.poll_rechecks(&self.channels, false) {
                    Ok(refused) => self.close_channel(refused),
                    Err(fault) => self.interrupt(fault.into()),
                }
            }
            self.client.deliver(&mut self.channels, &mut self.writer);
            self.handle_events();
            if self.writer.refused_receipt().is_some() {
                self.end(None);
            }
            let is_ready = match self.steps.front() {
                Some(Step::AwaitConfirms) if !self.writer.awaits_confirms() => {
                    !self.client.is_waiting()
                }
                Some(Step::AwaitJournal(at)) => self.client.await_journal(Some(*at)),
                _ => self.client.await_journal(None),
            };
            if !is_ready {
                break;
            }
        }
        self.is_body_held = self.is_body_held && self.must_hold_body();
        if was_held && self.input_deferred && self.reading() == Reading::Yes {
            self.client.outbox().wake();
        }
        self.client.end_poll(&mut self.channels);
    }

    fn reading(&self) -> Reading {
        if self.lifecycle == Lifecycle::Closed {
            Reading::Over
        } else if !self.steps.is_empty()
            || self.is_body_held
            || self.writer.is_backlogged()
            || self.client.is_waiting()
            || self.client.is_in_flight_full()
            || self.client.outbox().is_congested()
        {
            Reading::No
        } else {
            Reading::Yes
        }
    }

    fn lifecycle(&self) -> Lifecycle {
        self.lifecycle
    }

    fn flow(&self) -> Flow {
        match self.has_alarm {
            true if self.is_body_held => Flow::Blocked,
            true => Flow::Blocking,
            false if self.client.is_in_flight_full() || self.writer.is_backlogged() => Flow::Flow,
            false => Flow::Running,
        }
    }

    fn is_blocked_and_idle(&self) -> bool {
        self.flow() == Flow::Blocked && self.writer.subscriptions.is_empty()
    }

    fn mark_lost_deliveries(&mut self) {
        self.writer
            .output
            .mark_lost_deliveries(&mut self.client, mark_redelivered);
    }

    fn has_output(&self) -> bool {
        !self.writer.output.is_empty()
    }

    fn output_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.writer.slices(slices)
    }

    fn advance_output(&mut self, count: usize) {
        self.writer.advance(count);
    }

    fn discard_output(&mut self) {
        self.writer.output.discard();
    }

    fn heartbeats(&self) -> Heartbeats {
        self.heartbeats
    }

    fn send_heartbeat(&mut self) {
        self.writer.heartbeat();
    }

    fn tick(&mut self) -> bool {
        if self.lifecycle == Lifecycle::Finishing && !self.client.has_quorum() {
            // The deletion of the exclusive queues is proposed, and completes without the client.
            self.client.end_request();
            self.steps
                .retain(|step| !matches!(step, Step::CloseSession));
        }
        let timed_out = self.client.timed_out_channels(&self.channels);
        self.close_channel(timed_out);
        self.writer.output.free();
        self.steps.shrink_to_fit();
        self.client.free_buffers();
        self.lifecycle != Lifecycle::Open
    }

    fn account(&mut self, input_bytes: usize) {
        if self.has_alarm {
            self.writer.output.free();
            self.client.free_buffers();
        }
        let incoming = self.incoming.as_ref().map_or(0, Frame::bytes);
        let buffers = self.writer.output.capacity() + self.client.buffer_bytes();
        self.charge
            .set(size_of::<Self>() + input_bytes + incoming + buffers);
    }

    fn abort(&mut self, why: &str) {
        if self.lifecycle == Lifecycle::Open {
            tracing::info!(connection = self.client.log_name(), "{why}");
        }
        self.release();
    }

    fn release(&mut self) {
        self.lifecycle = Lifecycle::Closed;
        self.steps.clear();
        self.transactions.clear();
        (self.incoming, self.reservation) = (None, None);
        self.client.flush(|_| 0);
        self.client.release(&mut self.channels);
    }
}
