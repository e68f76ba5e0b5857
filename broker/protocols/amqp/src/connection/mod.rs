//! The state machine of an AMQP connection (AMQP 0-9-1 section 2.2.4).
//!
//! [`Connection`] has no socket. The server's task passes the bytes that it reads to
//! [`Connection::input`], polls for deliveries, events and confirms, and writes
//! [`Connection::output_slices`] to the socket. Time comes from the node's clock, and the task calls
//! [`Connection::tick`] to enforce consumer timeouts.

mod core;
mod dispatch;
mod driven;
mod frames;
mod handshake;
mod memory;
mod output;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_node::Node;
use leveret_node::outbox::{Event, Outbox};
use leveret_node::session::{Area, Charge, ClientSession, SessionChannel, generations};
use leveret_protocol::method::{
    ConnectionBlocked, ConnectionClose, ConnectionCloseOk, ConnectionUnblocked,
};
use leveret_protocol::{ReplyCode, ShortStr};
use leveret_stats::Flow;
use leveret_topology::Name;

use crate::channel::Channel;

pub use self::core::{Core, Hold};
pub use leveret_node::session::{Fault, Peer, Reading, RouteCache};

/// Unwritten output bytes at which the broker stops reading from the socket.
pub const OUTPUT_BYTES_MAX: usize = 4 << 20;

/// Converts a short string from the wire to a name, replacing invalid UTF-8.
pub fn name(text: &ShortStr) -> Name {
    Name::from(text.to_string_lossy().as_ref())
}

/// The lifecycle state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Waiting for the protocol header.
    Header,
    /// Waiting for connection.start-ok.
    Start,
    /// Waiting for connection.tune-ok.
    Tune,
    /// Waiting for connection.open.
    Open,
    /// The handshake is complete.
    Running,
    /// The broker has sent connection.close and ignores all input until close-ok.
    Closing,
    /// The task writes the remaining output and closes the socket.
    Closed,
}

/// One client connection: turns input bytes into session requests, and deliveries and replies into
/// output bytes.
#[derive(Debug)]
pub struct Connection {
    phase: Phase,
    core: Core,
    channels: Vec<Option<Box<Channel>>>,
    channel_max: u16,
    heartbeat_s: u16,
    handshake: Option<Box<handshake::Handshake>>,
    /// The reason for the current resource alarm, if there is one.
    blocked: Option<String>,
    /// The client was sent connection.blocked for the current alarm.
    blocked_sent: bool,
    /// Frame boundaries are lost, so all further input is discarded.
    discards_input: bool,
    /// Input was left unprocessed because the connection had to wait.
    input_deferred: bool,
    /// The last input published a request or a reply, and added a confirm to the output.
    confirmed_rpc: bool,
    /// The last poll left deliveries in the outbox, if there were any.
    skipped_outbox: bool,
    /// Counts the connection's buffers in the memory breakdown.
    charge: Charge,
    /// The channel and size of a large body for which the connection awaits a reservation.
    awaited_body: Option<(u16, u64)>,
}

impl Connection {
    /// Creates the state machine for an accepted socket.
    pub fn new(node: Arc<Node>, peer: Peer) -> Connection {
        let client = ClientSession::new(node.sessions(), "AMQP 0-9-1", peer);
        let frame_max = handshake::initial_frame_max(&client);
        let core = Core::of(node, client, frame_max);
        Connection {
            phase: Phase::Header,
            core,
            channels: Vec::new(),
            channel_max: 0,
            heartbeat_s: 0,
            handshake: Some(Box::default()),
            blocked: None,
            blocked_sent: false,
            discards_input: false,
            input_deferred: false,
            confirmed_rpc: false,
            skipped_outbox: false,
            awaited_body: None,
            charge: Charge::new(Area::Connections, 0),
        }
    }

    /// The outbox through which other threads pass deliveries and events to this connection.
    pub fn outbox(&self) -> &Arc<Outbox> {
        self.core.client.outbox()
    }

    /// The bytes to write to the socket. The caller removes those that it has written.
    ///
    /// This copies large bodies into the buffer; [`Connection::output_slices`] does not.
    pub fn output(&mut self) -> &mut Vec<u8> {
        self.core.output.flatten(&mut self.core.out);
        &mut self.core.out
    }

    /// Whether input was left unprocessed because of a pending reply, an alarm, or too much output
    /// or work. Clears the flag.
    pub fn take_input_deferred(&mut self) -> bool {
        std::mem::take(&mut self.input_deferred)
    }

    /// Whether the client publishes faster than consumers receive, and should be throttled. Clears
    /// the flag.
    pub fn take_congested(&mut self) -> bool {
        self.core.client.take_congested()
    }

    /// Whether the last [`Connection::input`] published a request or a reply, and added a
    /// confirm to the output.
    #[inline]
    pub fn has_confirmed_rpc(&self) -> bool {
        self.confirmed_rpc
    }

    /// The node's time at the last input or poll, in milliseconds since the Unix epoch.
    #[inline]
    pub fn polled_ms(&self) -> u64 {
        self.core.client.polled_ms()
    }

    /// The negotiated heartbeat in seconds; 0 means disabled.
    pub fn heartbeat_s(&self) -> u16 {
        self.heartbeat_s
    }

    /// Whether the handshake is over.
    pub fn is_open(&self) -> bool {
        !matches!(
            self.phase,
            Phase::Header | Phase::Start | Phase::Tune | Phase::Open
        )
    }

    /// Whether the connection has ended. Output may remain to be written.
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Whether the broker has sent connection.close and waits for close-ok or a disconnect.
    pub fn is_closing(&self) -> bool {
        self.phase == Phase::Closing
    }

    /// Whether the client has sent connection.close and waits for its exclusive queues to be
    /// deleted.
    pub fn is_closing_by_client(&self) -> bool {
        self.phase == Phase::Running && !self.core.client.is_open()
    }

    /// Whether a resource alarm blocks the client from publishing.
    pub fn is_blocked(&self) -> bool {
        self.blocked.is_some() && self.core.published && self.phase == Phase::Running
    }

    /// Whether the connection is blocked by an alarm and has no consumers or unacknowledged
    /// deliveries.
    pub fn is_blocked_and_idle(&self) -> bool {
        let mut channels = self.channels.iter().flatten();
        self.is_blocked() && !channels.any(|channel| channel.state.has_consumers_or_unacked())
    }

    /// The flow-control state that the management API reports.
    #[inline]
    fn flow(&self) -> Flow {
        let held_back =
            self.core.client.is_in_flight_full() || self.core.output_bytes() >= OUTPUT_BYTES_MAX;
        match self.blocked {
            Some(_) if self.core.published => Flow::Blocked,
            Some(_) => Flow::Blocking,
            None if held_back => Flow::Flow,
            None => Flow::Running,
        }
    }

    /// Publishes the socket totals for the management API: (bytes, reads) received and (bytes,
    /// writes) sent. Does nothing until the connection is open.
    #[inline]
    pub fn set_traffic(&self, received: (u64, u64), sent: (u64, u64)) {
        if let Some(info) = self.core.client.info() {
            let now_ms = self.core.client.polled_ms();
            info.traffic.set(received, sent, self.flow(), now_ms);
        }
    }

    /// Records that the peer has disconnected while its remaining input is still being processed. A
    /// client that wants one of its exclusive queues then waits for the queue to be deleted.
    pub fn set_hung_up(&self) {
        if let Some(info) = self.core.client.info() {
            info.hung_up.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a reply waits for the journal, a method waits for an answer from the node, or a large
    /// message is still being submitted.
    #[inline]
    fn is_held(&self) -> bool {
        self.core.hold.is_some() || self.core.client.is_waiting()
    }

    /// Whether the socket should be read.
    pub fn reading(&self) -> Reading {
        if self.phase == Phase::Closed {
            Reading::Over
        } else if self.is_held()
            || self.core.output_bytes() >= OUTPUT_BYTES_MAX
            || self.core.client.is_in_flight_full()
            || self.awaited_body.is_some()
            // A method that has its answer must finish, because deliveries wait for it.
            || (self.is_blocked() || self.core.client.outbox().is_congested()) && !self.core.client.has_open_request()
        {
            Reading::No
        } else {
            Reading::Yes
        }
    }

    /// Submits the batch and sends the confirms that are ready.
    fn flush(&mut self) {
        self.core.client.flush(generations(&self.channels));
        self.send_committed();
    }

    /// Sends the confirms and held replies that have become durable or committed.
    fn send_committed(&mut self) {
        let (client, mut frames) = self.core.split();
        client.send_confirms(&mut self.channels, &mut frames);
        self.core.send_held();
    }

    /// Registers a wakeup for the earliest journal record that a confirm or a held reply waits for.
    fn await_journal(&mut self) {
        let held = |core: &Core| core.hold.as_ref().map(|hold| hold.at);
        while self.core.client.await_journal(held(&self.core)) {
            self.send_committed();
        }
    }

    /// Does the work of [`Connection::poll`] for a connection whose outbox has not woken it since
    /// the last poll. Usually nothing is left to do, and this takes no lock and reads no clock.
    #[inline]
    pub fn poll_unwoken(&mut self) {
        let has_backlog = self.core.client.has_deliveries() || self.core.client.has_events();
        if has_backlog || self.skipped_outbox || self.reading() != Reading::Yes {
            self.poll();
        } else if self.core.client.has_in_flight() {
            self.await_journal();
            self.core.client.end_poll(&mut self.channels);
        }
    }

    /// Handles deliveries, events and commit progress. The task calls this or
    /// [`Connection::poll_unwoken`] after each input.
    pub fn poll(&mut self) {
        let (client, mut frames) = self.core.split();
        client.begin_poll();
        client.advance(&mut self.channels, &mut frames);
        self.core.send_held();
        self.retry_awaited_body();
        if self.core.client.has_rechecks() {
            let holds_reply = self.core.hold.is_some();
            match self.core.client.poll_rechecks(&self.channels, holds_reply) {
                Ok(refused) => self.close_channels(refused),
                Err(fault) => self.close(fault, 0, 0),
            }
        }
        let (client, mut frames) = self.core.split();
        self.skipped_outbox = !client.deliver(&mut self.channels, &mut frames);
        if client.has_events() {
            self.take_events();
        }
        self.await_journal();
        self.core.client.end_poll(&mut self.channels);
    }

    fn take_events(&mut self) {
        // A cancel notification follows the reply to the method that caused it, and the consumer's
        // deliveries.
        let mut events = Vec::new();
        let held = self.is_held() || self.core.client.has_deliveries();
        self.core.client.take_events(&mut events, held);
        for event in events {
            match event {
                Event::ConsumerCancelled { handle } => self.consumer_cancelled(handle),
                Event::Blocked(reason) => self.set_blocked(reason),
                Event::Close(text) => {
                    self.close(Fault::hard(ReplyCode::ConnectionForced, text), 0, 0);
                }
                Event::Report(requester) => self.core.client.report(&self.channels, &requester),
            }
        }
    }

    fn consumer_cancelled(&mut self, handle: u64) {
        let (number, generation, index) = SessionChannel::split_handle(handle);
        if let Some(Some(channel)) = self.channels.get_mut(usize::from(number))
            && channel.generation() as u16 == generation
            && !channel.is_closing()
        {
            channel.cancel_by_broker(&mut self.core, index);
        }
    }

    /// Handles the start (`Some`) or end (`None`) of a resource alarm.
    fn set_blocked(&mut self, reason: Option<String>) {
        if self.core.client.principal().ignores_alarms {
            return;
        }
        self.blocked = reason;
        if self.blocked.is_some() {
            return self.notify_blocked();
        }
        self.core.published = false;
        if std::mem::take(&mut self.blocked_sent) && self.phase == Phase::Running {
            self.core.send(0, ConnectionUnblocked {});
        }
    }

    /// Sends connection.blocked (RabbitMQ extension), once per alarm. As in RabbitMQ, only
    /// connections that publish during the alarm are blocked: the acknowledgements of the others
    /// free resources.
    fn notify_blocked(&mut self) {
        if !self.is_blocked() || self.blocked_sent || !self.core.client.principal().blocked_notify {
            return;
        }
        if let Some(reason) = &self.blocked {
            let reason = ShortStr::truncated(reason.as_bytes());
            self.core.send(0, ConnectionBlocked { reason });
            self.blocked_sent = true;
        }
    }

    /// Closes channels that have exceeded the consumer timeout. Checks at most once a second.
    pub fn tick(&mut self) {
        let timed_out = self.core.client.timed_out_channels(&self.channels);
        self.close_channels(timed_out);
    }

    fn close_channels(&mut self, failed: Vec<(u16, Fault)>) {
        for (number, fault) in failed {
            self.close_channel(number, &fault, 0, 0);
        }
    }

    /// The connection's name in log lines.
    pub fn log_name(&self) -> String {
        self.core.client.log_name()
    }

    /// Sends connection.close with an error and waits for close-ok.
    fn close(&mut self, fault: Fault, class_id: u16, method_id: u16) {
        if matches!(self.phase, Phase::Closing | Phase::Closed) {
            return;
        }
        let text = fault.code.text(&fault.text);
        if self.phase == Phase::Running && fault.code == ReplyCode::ConnectionForced {
            // An operator or the node's state is the cause, and that has its own line.
            tracing::info!(connection = self.log_name(), %text, "closing a client connection");
        } else if self.phase == Phase::Running {
            tracing::warn!(
                connection = self.log_name(),
                %text,
                "closing a client connection because of an error; its unacknowledged messages \
                 are requeued"
            );
        } else {
            tracing::info!(connection = self.log_name(), %text, "handshake failed");
        }
        self.release();
        let close = ConnectionClose {
            reply_code: fault.code.code(),
            reply_text: text,
            class_id,
            method_id,
        };
        self.core.send(0, close);
        self.phase = Phase::Closing;
    }

    /// Releases the connection's channels, consumers and exclusive queues. Keeps the unwritten
    /// output.
    pub fn release(&mut self) {
        self.core.hold = None;
        self.core.client.release(&mut self.channels);
    }

    /// Handles the client's connection.close. Sends close-ok once its exclusive queues are deleted
    /// on every node, or earlier if the node has no quorum.
    fn close_for_client(&mut self) -> Result<(), Fault> {
        if self.core.client.is_open() {
            self.flush();
        }
        self.core.client.close(&mut self.channels)?;
        self.core.send(0, ConnectionCloseOk {});
        self.phase = Phase::Closed;
        Ok(())
    }

    /// Sends close-ok to a client that waits for the deletion of its exclusive queues while the
    /// node has no quorum. The deletion is already proposed and completes without the client.
    /// Returns whether close-ok was sent.
    pub fn finish_close_without_quorum(&mut self) -> bool {
        if !self.is_closing_by_client() || self.core.client.has_quorum() {
            return false;
        }
        self.core.client.end_request();
        self.core.send(0, ConnectionCloseOk {});
        self.phase = Phase::Closed;
        true
    }

    /// Ends the connection without a close handshake, for example after a disconnect or missed
    /// heartbeats.
    pub fn abort(&mut self, why: &str) {
        if self.phase == Phase::Running {
            tracing::info!(connection = self.log_name(), "{why}");
        }
        self.release();
        self.phase = Phase::Closed;
    }
}
