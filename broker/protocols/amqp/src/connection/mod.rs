//! The state machine of an AMQP connection (AMQP 0-9-1 section 2.2.4).
//!
//! [`Connection`] has no socket. The node's [driver](leveret_node::session::driver) passes it the
//! client's bytes, and polls it for deliveries, events and confirms.

mod core;
mod dispatch;
mod driven;
mod frames;
mod handshake;

use std::sync::Arc;

use leveret_amqp_codec::ShortStr;
use leveret_amqp_codec::method::{
    ConnectionBlocked, ConnectionClose, ConnectionCloseOk, ConnectionUnblocked,
};
use leveret_node::session::{
    ClientSession, Fault, Peer, ProtocolConnection, SessionChannel, Sessions, WriteProgress,
    generations,
};
use leveret_topology::Name;

use crate::channel::Channel;

pub use self::core::{Core, Hold};

/// Unwritten output bytes at which the broker stops reading from the socket.
pub const OUTPUT_BYTES_MAX: usize = WriteProgress::BACKLOG_BYTES_MAX;

/// Converts a short string from the wire to a name, replacing invalid UTF-8.
pub fn name(text: &ShortStr) -> Name {
    Name::from(text.to_string_lossy().as_ref())
}

/// A fault for the log. The reply text that the client gets is cut at 255 bytes.
fn described(fault: &Fault) -> String {
    format!("{} - {}", fault.code.name(), fault.text)
}

/// The lifecycle state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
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
    pub(crate) phase: Phase,
    pub(crate) core: Core,
    channels: Vec<Option<Box<Channel>>>,
    channel_max: u16,
    heartbeat_s: u16,
    handshake: Option<Box<handshake::Handshake>>,
    /// The client was sent connection.blocked for the current alarm.
    blocked_sent: bool,
    /// Frame boundaries are lost, so all further input is discarded.
    discards_input: bool,
}

impl Connection {
    /// Creates the state machine for an accepted socket.
    pub fn new(sessions: &Arc<Sessions>, peer: Peer) -> Connection {
        let client = ClientSession::new(sessions, "AMQP 0-9-1", peer);
        let frame_max = handshake::initial_frame_max(&client);
        let core = Core::of(client, frame_max);
        Connection {
            phase: Phase::Header,
            core,
            channels: Vec::new(),
            channel_max: 0,
            heartbeat_s: 0,
            handshake: Some(Box::default()),
            blocked_sent: false,
            discards_input: false,
        }
    }

    /// Whether the handshake is over.
    pub fn is_open(&self) -> bool {
        !matches!(
            self.phase,
            Phase::Header | Phase::Start | Phase::Tune | Phase::Open
        )
    }

    /// Submits the batch and sends the confirms that are ready.
    fn flush(&mut self) {
        self.core.client.flush(generations(&self.channels));
        let (client, mut frames) = self.core.split();
        client.send_confirms(&mut self.channels, &mut frames);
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

    /// Sends connection.unblocked at the end of an alarm, if the client was sent connection.blocked.
    fn alarm_changed(&mut self) {
        if self.core.client.flow.alarm().is_none() {
            self.notify_unblocked();
        }
    }

    fn notify_unblocked(&mut self) {
        self.core.published = false;
        if std::mem::take(&mut self.blocked_sent) {
            self.core.send(0, ConnectionUnblocked {});
        }
    }

    /// Sends connection.blocked (RabbitMQ extension), once per alarm. As in RabbitMQ, only
    /// connections that publish during the alarm are blocked: the acknowledgements of the others
    /// free resources.
    fn notify_blocked(&mut self) {
        self.core.published = true;
        let client = &self.core.client;
        if let Some(reason) = client.flow.alarm()
            && client.principal().blocked_notify
            && !std::mem::replace(&mut self.blocked_sent, true)
        {
            let reason = ShortStr::truncated(reason.as_bytes());
            // The confirms of earlier publishes go first.
            self.flush();
            self.core.send(0, ConnectionBlocked { reason });
        }
    }

    fn close_channels(&mut self, failed: Vec<(u16, Fault)>) {
        for (number, fault) in failed {
            self.close_channel(number, &fault, 0, 0);
        }
    }

    /// Closes the socket without a reply, because of an error in the handshake.
    fn refuse_handshake(&mut self, reason: &str) {
        self.core.client.log_close(reason, None);
        self.abort(reason);
    }

    /// Sends connection.close with an error and waits for close-ok.
    fn close(&mut self, fault: Fault, class_id: u16, method_id: u16) {
        if matches!(self.phase, Phase::Closing | Phase::Closed) {
            return;
        }
        let text = fault.code.text(&fault.text);
        self.core.client.log_close(&described(&fault), None);
        self.core.send_waiting_returns(0..=u16::MAX);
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
            self.core.send_waiting_returns(0..=u16::MAX);
        }
        self.core.client.close(&mut self.channels)?;
        self.finish_close();
        Ok(())
    }

    /// Sends close-ok.
    pub(crate) fn finish_close(&mut self) {
        self.core.client.end_request();
        self.core.send(0, ConnectionCloseOk {});
        self.phase = Phase::Closed;
    }
}
